//! Splits a statement into its fingerprint, which is everything but its literals, and those literals.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster::Access;
use cluster::auth::ScopeShape;
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Location, Token, TokenWithSpan};
use sql::session_zone::TimeZone;

use crate::options::{Dialect, Parameter};

/// Maximum length in bytes of a statement that is worth caching, and of its literals.
pub(crate) const MAX_CACHED_SQL_BYTES: usize = 4_096;

/// A statement without the values of its strings, numbers and parameters.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Fingerprint {
    database: Arc<str>,
    /// The token's database restriction. A plan that reads other databases must not be served to a
    /// restricted client.
    only_database: Option<Arc<str>>,
    /// The shape of the token's scope, which decides what is hidden. The scan takes the scope's values
    /// and the device from each execution, so all customers and all devices share a plan.
    scope_shape: Option<ScopeShape>,
    has_device_limit: bool,
    dialect: Dialect,
    /// The time zone of a PostgreSQL session.
    time_zone: Option<TimeZone>,
    tokens: Vec<Token>,
}

impl Fingerprint {
    /// Returns whether the statement has a `WHERE` or a `HAVING` clause.
    pub(super) fn has_condition(&self) -> bool {
        let mut tokens = self.tokens.iter();
        tokens.any(|token| matches!(token, Token::Word(word) if matches!(word.keyword, Keyword::WHERE | Keyword::HAVING)))
    }
}

/// A string or a number without its sign, as the statement writes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Literal {
    Text(String),
    Number(String),
}

/// The key of a statement in the plan cache and the route cache.
pub(crate) struct CacheKey {
    pub fingerprint: Fingerprint,
    /// The literals and the values of the parameters, in order of appearance.
    pub literals: Vec<Literal>,
    /// The position of each literal in the text.
    locations: Vec<Location>,
}

impl CacheKey {
    /// Returns the key of a statement, or `None` if its literals are too long or a parameter has no
    /// value.
    pub(crate) fn new(
        database: &Arc<str>,
        access: &Access,
        dialect: Dialect,
        time_zone: Option<&TimeZone>,
        tokens: &[TokenWithSpan],
        parameters: &BTreeMap<String, Parameter>,
    ) -> Option<CacheKey> {
        let mut key = CacheKey {
            fingerprint: Fingerprint {
                database: database.clone(),
                only_database: access.only_database().cloned(),
                scope_shape: access.scope().map(|scope| scope.shape()),
                has_device_limit: access.device_limit.is_some(),
                dialect,
                time_zone: time_zone.cloned(),
                tokens: Vec::with_capacity(tokens.len()),
            },
            literals: Vec::new(),
            locations: Vec::new(),
        };

        let mut bytes = 0;
        for TokenWithSpan { token, span } in tokens {
            let Token::Placeholder(name) = token else {
                key.push(token.clone(), span.start);
                continue;
            };
            key.push(token.clone(), span.start);
            let number = match parameters.get(name.get(1..)?)? {
                Parameter::Text(text) => {
                    bytes += text.len();
                    if bytes > MAX_CACHED_SQL_BYTES {
                        return None;
                    }
                    key.push(Token::SingleQuotedString(text.clone()), span.start);
                    continue;
                }
                Parameter::Null => continue,
                Parameter::Bool(flag) => {
                    key.push(Token::Placeholder(format!("\0{flag}")), span.start);
                    continue;
                }
                Parameter::Int(number) => number.to_string(),
                Parameter::UInt(number) => number.to_string(),
                Parameter::Float(number) => format!("{number:?}"),
            };
            let digits = number.trim_start_matches('-');
            if digits != number {
                key.push(Token::Minus, span.start);
            }
            key.push(Token::Number(digits.to_owned(), false), span.start);
        }
        Some(key)
    }

    fn push(&mut self, mut token: Token, location: Location) {
        let literal = match &mut token {
            Token::SingleQuotedString(text) => Some(Literal::Text(std::mem::take(text))),
            Token::Number(digits, _) => Some(Literal::Number(std::mem::take(digits))),
            _ => None,
        };
        self.locations.extend(literal.as_ref().map(|_| location));
        self.literals.extend(literal);
        self.fingerprint.tokens.push(token);
    }

    /// Returns the number of the literal that starts at `location`.
    pub(super) fn literal_at(&self, location: Location) -> Option<usize> {
        self.locations.binary_search(&location).ok()
    }
}
