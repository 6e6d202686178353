//! The options of `CREATE DATABASE` and `ALTER DATABASE`.

use datafusion::sql::sqlparser::tokenizer::Token;
use model::DatabaseOption;
use model::time::{self, DurationError, Units};

use super::cursor::TokenCursor;
use crate::Result;
use crate::error::Error;

/// The options that a statement lists.
#[derive(Default)]
pub(super) struct DatabaseSettings {
    pub device_tag: Option<String>,
    /// The retention in nanoseconds, if it is listed. `Some(None)` is unlimited.
    pub retention_ns: Option<Option<i64>>,
    pub options: Vec<DatabaseOption>,
}

/// Parses `name = value, …`, optionally in parentheses. A database that `is_new` is routed by its
/// device tag, which may therefore be given as `routing_tag`.
pub(super) fn parse_settings(
    cursor: &mut TokenCursor<'_>,
    is_new: bool,
) -> Result<DatabaseSettings> {
    let mut settings = DatabaseSettings::default();
    let is_parenthesized = cursor.consume_token(&Token::LParen);
    cursor.parse_list(|cursor| {
        if consume_name(cursor, "device_tag")? || (is_new && consume_name(cursor, "routing_tag")?) {
            let tag = parse_tag_name(cursor)?;
            if settings
                .device_tag
                .as_ref()
                .is_some_and(|other| *other != tag)
            {
                return Err(Error::sql(
                    "two different device tags are given, since routing_tag is a synonym of \
                     device_tag: keep one, and name another later with ALTER DATABASE",
                ));
            }
            settings.device_tag = Some(tag);
        } else if consume_name(cursor, "retention")? {
            settings.retention_ns = Some(parse_retention_period(cursor)?);
        } else if consume_name(cursor, "strict_schema")? {
            let is_strict = parse_bool(cursor)?;
            settings
                .options
                .push(DatabaseOption::StrictSchema(is_strict));
        } else if consume_name(cursor, "future_limit")? {
            let limit_ns = parse_limit(cursor, "future_limit", Units::Standard)?;
            settings.options.push(DatabaseOption::FutureLimit(limit_ns));
        } else if consume_name(cursor, "tier_after")? {
            let age_ns = parse_limit(cursor, "tier_after", Units::Standard)?;
            settings.options.push(DatabaseOption::TierAfter(age_ns));
        } else {
            let options = "device_tag, retention, strict_schema, future_limit or tier_after";
            return Err(cursor.expected_error(options));
        }
        Ok(())
    })?;
    if is_parenthesized {
        cursor.expect_token(&Token::RParen)?;
    }

    Ok(settings)
}

/// Consumes `name =` if the next option is `name`.
pub(super) fn consume_name(cursor: &mut TokenCursor<'_>, name: &str) -> Result<bool> {
    let is_next = cursor.consume_keyword(name);
    if is_next {
        cursor.expect_token(&Token::Eq)?;
    }
    Ok(is_next)
}

pub(super) fn parse_tag_name(cursor: &mut TokenCursor<'_>) -> Result<String> {
    let tag = cursor.parse_literal();
    tag.ok_or_else(|| cursor.expected_error("a tag name as a string"))
}

fn parse_bool(cursor: &mut TokenCursor<'_>) -> Result<bool> {
    let error = cursor.expected_error("true or false");
    let text = cursor.next_word().or_else(|| cursor.parse_literal());
    text.and_then(|text| text.to_ascii_lowercase().parse().ok())
        .ok_or(error)
}

/// Parses a retention period in nanoseconds, where `None` is unlimited.
pub(super) fn parse_retention_period(cursor: &mut TokenCursor<'_>) -> Result<Option<i64>> {
    parse_limit(cursor, "retention", Units::Retention)
}

/// Parses the value of `option` in nanoseconds, where `None` is unlimited.
fn parse_limit(cursor: &mut TokenCursor<'_>, option: &str, units: Units) -> Result<Option<i64>> {
    let error = cursor.expected_error("a duration such as '90d', '6 months' or '1y', or none");
    let text = cursor
        .next_word()
        .or_else(|| cursor.parse_literal())
        .unwrap_or_default();
    time::parse_limit(&text, units).map_err(|reason| match reason {
        DurationError::Ambiguous(_) => Error::sql(format!("invalid {option} '{text}': {reason}")),
        DurationError::Invalid | DurationError::TooLong => error,
    })
}
