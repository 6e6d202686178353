//! The options of `CREATE DATABASE` and `ALTER DATABASE`.

use datafusion::sql::sqlparser::tokenizer::Token;
use model::{DatabaseOption, Timestamp};
use sql::functions::time_bucket::parse_duration_nanos;

use super::cursor::TokenCursor;
use crate::Result;

/// The options that a statement lists.
#[derive(Default)]
pub(super) struct DatabaseSettings {
    pub routing_tag: Option<String>,
    /// The retention in nanoseconds, if it is listed. `Some(None)` is unlimited.
    pub retention_ns: Option<Option<i64>>,
    pub options: Vec<DatabaseOption>,
}

/// Parses `name = value, …`, optionally in parentheses. Only a database that `is_new` can be given
/// a routing tag.
pub(super) fn parse_settings(
    cursor: &mut TokenCursor<'_>,
    is_new: bool,
) -> Result<DatabaseSettings> {
    let mut settings = DatabaseSettings::default();
    let is_parenthesized = cursor.consume_token(&Token::LParen);
    cursor.parse_list(|cursor| {
        if is_new && consume_name(cursor, "routing_tag")? {
            let tag = cursor.parse_literal();
            let tag = tag.ok_or_else(|| cursor.expected_error("a tag name as a string"))?;
            settings.routing_tag = Some(tag);
        } else if consume_name(cursor, "retention")? {
            settings.retention_ns = Some(parse_limit(cursor)?);
        } else if consume_name(cursor, "strict_schema")? {
            let is_strict = parse_bool(cursor)?;
            settings
                .options
                .push(DatabaseOption::StrictSchema(is_strict));
        } else if consume_name(cursor, "future_limit")? {
            let limit_ns = parse_limit(cursor)?;
            settings.options.push(DatabaseOption::FutureLimit(limit_ns));
        } else if consume_name(cursor, "tier_after")? {
            let age_ns = parse_limit(cursor)?;
            settings.options.push(DatabaseOption::TierAfter(age_ns));
        } else {
            return Err(cursor.expected_error(if is_new {
                "routing_tag, retention, strict_schema, future_limit or tier_after"
            } else {
                "retention, strict_schema, future_limit or tier_after"
            }));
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

/// Parses a word or a literal with `parse`.
fn parse_value<T>(
    cursor: &mut TokenCursor<'_>,
    expected: &str,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<T> {
    let error = cursor.expected_error(expected);
    let text = cursor.next_word().or_else(|| cursor.parse_literal());
    text.as_deref().and_then(parse).ok_or(error)
}

fn parse_bool(cursor: &mut TokenCursor<'_>) -> Result<bool> {
    parse_value(cursor, "true or false", |text| {
        text.to_ascii_lowercase().parse().ok()
    })
}

/// Parses a duration in nanoseconds. A year has 365 days. `none`, `NULL` and `'none'` mean
/// unlimited.
pub(super) fn parse_limit(cursor: &mut TokenCursor<'_>) -> Result<Option<i64>> {
    parse_value(
        cursor,
        "a duration such as '90d', or none",
        |text| match text.to_ascii_lowercase().as_str() {
            "none" | "null" | "inf" | "infinite" => Some(None),
            // `parse_duration_nanos` has no years, because buckets of a year follow the calendar.
            lowercase => match lowercase.strip_suffix('y') {
                Some(years) => {
                    let years = years.parse::<i64>().ok().filter(|years| *years > 0)?;
                    years.checked_mul(365 * Timestamp::DAY).map(Some)
                }
                None => parse_duration_nanos(text).map(Some),
            },
        },
    )
}
