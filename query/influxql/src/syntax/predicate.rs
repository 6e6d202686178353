//! The predicates of InfluxDB 2's delete API: `key="value" AND (key!=007)`.
//!
//! Every value is text, exactly as written. InfluxQL's lexer would not do: it reads `007` as the
//! number 7, and `a--b` as `a` and a comment.

use super::ast::Operator;
use super::lexer::{check_escapes, check_limit, quoted};

/// Maximum number of terms in a predicate.
const MAX_TERMS: usize = 250;

/// One comparison of a predicate.
#[derive(Debug, PartialEq)]
pub(crate) struct PredicateTerm {
    pub key: String,
    /// `Equal` or `NotEqual`.
    pub operator: Operator,
    pub value: String,
}

/// Parses a predicate into its terms, all of which must hold. An empty predicate has none.
///
/// # Errors
///
/// Returns a message for the client if the predicate is invalid or too long.
pub(crate) fn parse_predicate(text: &str) -> Result<Vec<PredicateTerm>, String> {
    let mut scanner = Scanner { rest: text.trim() };
    let mut terms = Vec::new();
    if scanner.rest.is_empty() {
        return Ok(terms);
    }

    // `AND` is the only connective, so parentheses only have to be balanced.
    let mut depth = 0_usize;
    loop {
        while scanner.accept("(") {
            depth += 1;
        }
        terms.push(scanner.term()?);
        check_limit(terms.len(), MAX_TERMS, "terms", "max_terms")?;
        while depth > 0 && scanner.accept(")") {
            depth -= 1;
        }

        if scanner.rest.is_empty() && depth == 0 {
            return Ok(terms);
        }
        if !scanner.word().eq_ignore_ascii_case("AND") {
            return Err(scanner.unexpected(if depth == 0 { "AND" } else { "AND or )" }));
        }
        scanner.advance("AND".len());
    }
}

struct Scanner<'a> {
    /// The remaining text, without leading white space.
    rest: &'a str,
}

impl<'a> Scanner<'a> {
    fn advance(&mut self, bytes: usize) {
        self.rest = self.rest[bytes..].trim_start();
    }

    fn accept(&mut self, symbol: &str) -> bool {
        let is_present = self.rest.starts_with(symbol);
        if is_present {
            self.advance(symbol.len());
        }
        is_present
    }

    /// Returns the unquoted text that follows, which may be empty.
    fn word(&self) -> &'a str {
        let ends_word = |c: char| !c.is_alphanumeric() && !"_.-".contains(c);
        &self.rest[..self.rest.find(ends_word).unwrap_or(self.rest.len())]
    }

    /// Consumes a word, or text in one of `quotes`.
    fn text(&mut self, quotes: &str, expected: &str) -> Result<String, String> {
        let (text, length) = match self.rest.chars().next() {
            Some(quote) if quotes.contains(quote) => quoted(self.rest, quote)?,
            _ => (self.word().to_owned(), self.word().len()),
        };
        if length == 0 {
            return Err(self.unexpected(expected));
        }
        check_escapes(&self.rest[..length])?;
        self.advance(length);
        Ok(text)
    }

    fn term(&mut self) -> Result<PredicateTerm, String> {
        let key = self.text("\"", "a tag")?;
        let operator = if self.accept("=") {
            Operator::Equal
        } else if self.accept("!=") || self.accept("<>") {
            Operator::NotEqual
        } else {
            return Err(self.unexpected("= or !="));
        };
        Ok(PredicateTerm {
            key,
            operator,
            value: self.text("\"'", "a value")?,
        })
    }

    fn unexpected(&self, expected: &str) -> String {
        let found = if self.rest.is_empty() {
            "the end"
        } else {
            self.rest
        };
        format!(
            "found {found:.40}, expected {expected}: use terms like tag=\"value\" or \
             tag!=\"value\", joined by AND"
        )
    }
}
