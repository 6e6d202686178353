//! Statement fingerprints: a statement's tokens without the literals that can be substituted in a
//! cached plan.

use std::sync::Arc;

use chrono::Utc;
use datafusion::arrow::compute::kernels::cast_utils::{
    parse_interval_month_day_nano, string_to_datetime,
};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use model::Timestamp;
use model::schema::TIME_COLUMN;
use model::time::DAY;
use sql::session_zone::{TimeZone, parse_timestamp};

/// Maximum length in bytes of a statement that is worth caching.
pub(crate) const MAX_CACHED_SQL_BYTES: usize = 4_096;

/// A statement with the literals of `tag = 'value'` and `time >= 'value'` comparisons replaced by
/// placeholders.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Fingerprint {
    database: Arc<str>,
    /// The token's database restriction. A plan that reads other databases must not be served to a
    /// restricted client.
    only_database: Option<Arc<str>>,
    /// The time zone of a PostgreSQL session.
    time_zone: Option<TimeZone>,
    tokens: Vec<Token>,
}

/// The literals extracted from a statement, in order of appearance.
pub(crate) type LiteralValues = Vec<LiteralValue>;

/// A literal that a column is compared with.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum LiteralValue {
    Tag(String),
    /// A lower or upper time bound, given as a timestamp or relative to `now()`. The text is kept
    /// too, because a column named `time` need not be the time column.
    Time {
        timestamp: i64,
        is_lower_bound: bool,
        text: String,
        from_now: bool,
    },
}

/// Placeholder for an extracted literal. It cannot occur in a statement.
const PLACEHOLDER: &str = "\0";

impl Fingerprint {
    /// Returns the fingerprint and the literals of a statement, or `None` if it is too long to
    /// cache. `only_database` is the token's database restriction.
    pub(crate) fn from_statement(
        database: &Arc<str>,
        only_database: Option<&Arc<str>>,
        time_zone: Option<&TimeZone>,
        tokens: &[TokenWithSpan],
        sql: &str,
        now: Timestamp,
    ) -> Option<(Fingerprint, LiteralValues)> {
        if sql.len() > MAX_CACHED_SQL_BYTES {
            return None;
        }

        let mut fingerprint = Fingerprint {
            database: database.clone(),
            only_database: only_database.cloned(),
            time_zone: time_zone.cloned(),
            tokens: Vec::with_capacity(tokens.len()),
        };
        let mut values = LiteralValues::new();
        for token in tokens {
            let value = match &token.token {
                Token::SingleQuotedString(text) => {
                    LiteralValue::from_literal(&fingerprint.tokens, text, now, time_zone)
                }
                _ => None,
            };

            // Extract only one bound of each kind: which of two applies depends on both values.
            let value =
                value.filter(|value| !values.iter().any(|other| value.is_same_bound_kind(other)));
            fingerprint.tokens.push(if value.is_some() {
                Token::Placeholder(PLACEHOLDER.to_owned())
            } else {
                token.token.clone()
            });
            values.extend(value);
        }

        Some((fingerprint, values))
    }
}

impl LiteralValue {
    /// Classifies the string literal `text` that follows the tokens `before`. Returns `None` if it
    /// cannot be substituted.
    fn from_literal(
        before: &[Token],
        text: &str,
        now: Timestamp,
        zone: Option<&TimeZone>,
    ) -> Option<LiteralValue> {
        let (column, op, timestamp, from_now) = match before {
            [.., Token::Word(_), Token::Eq] => return Some(LiteralValue::Tag(text.to_owned())),
            [.., Token::Word(column), op] => (column, op, parse_time(text, zone)?, false),
            [
                ..,
                Token::Word(column),
                op,
                Token::Word(clock),
                Token::LParen,
                Token::RParen,
                Token::Minus,
                Token::Word(unit),
            ] if clock.value.eq_ignore_ascii_case("now") && unit.keyword == Keyword::INTERVAL => {
                (column, op, subtract_interval(now, text, zone)?, true)
            }
            _ => return None,
        };
        let is_lower_bound = match op {
            Token::Gt | Token::GtEq => true,
            Token::Lt | Token::LtEq => false,
            _ => return None,
        };
        (column.value == TIME_COLUMN).then(|| LiteralValue::Time {
            timestamp,
            is_lower_bound,
            text: text.to_owned(),
            from_now,
        })
    }

    pub(super) fn is_time(&self) -> bool {
        matches!(self, LiteralValue::Time { .. })
    }

    /// Returns whether both are lower time bounds or both are upper time bounds.
    fn is_same_bound_kind(&self, other: &LiteralValue) -> bool {
        matches!((self, other), (LiteralValue::Time { is_lower_bound: a, .. }, LiteralValue::Time { is_lower_bound: b, .. }) if a == b)
    }
}

/// Returns the time that a literal means, in nanoseconds.
fn parse_time(text: &str, zone: Option<&TimeZone>) -> Option<i64> {
    let time = match zone {
        Some(zone) => zone.instant_of(parse_timestamp(text)?)?.and_utc(),
        None => string_to_datetime(&Utc, text).ok()?,
    };
    time.timestamp_nanos_opt()
}

/// Returns `now` minus `interval`, in nanoseconds.
///
/// Returns `None` for months, whose length depends on the calendar, and for a number without a
/// unit, which the planner interprets as seconds or as the unit that follows the string.
fn subtract_interval(now: Timestamp, interval: &str, zone: Option<&TimeZone>) -> Option<i64> {
    if !interval.ends_with(char::is_alphabetic) {
        return None;
    }
    let interval = parse_interval_month_day_nano(interval)
        .ok()
        .filter(|interval| interval.months == 0)?;
    if let Some(zone) = zone {
        return zone.add_interval(now.0, interval.checked_neg()?);
    }
    let days = i64::from(interval.days).checked_mul(DAY)?;
    now.0.checked_sub(days.checked_add(interval.nanoseconds)?)
}
