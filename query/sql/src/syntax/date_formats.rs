//! Translates PostgreSQL's date formats into the `strftime` syntax that DataFusion expects.
//!
//! Without it, `to_char(time, 'YYYY-MM-DD')` returns the text `YYYY-MM-DD`. BI tools also write
//! their time filters as `to_timestamp('…', 'YYYY-MM-DD HH24:MI:SS.US')`.
//!
//! DataFusion drops the whole time of day unless a format has its hour and minute. The fields that
//! a format lacks are therefore added to it, and their first values to the text.

use std::collections::HashSet;
use std::ops::ControlFlow;

use chrono::format::{Fixed, Item, Numeric, StrftimeItems};
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Statement, Value,
};

use super::ast_util::{binary, take};
use crate::Result;
use crate::error::Error;
use crate::walk::visit_expressions_mut;

/// The fields that can be added to a format, each with its first value.
const DEFAULTS: [(&str, &str); 7] = [
    ("%m", "01"),
    ("%d", "01"),
    ("%H", "00"),
    ("%I", "12"),
    ("%p", "AM"),
    ("%M", "00"),
    ("%S", "00"),
];

/// The patterns and their translations. A pattern precedes its prefixes.
const PATTERNS: [(&str, &str); 23] = [
    ("YYYY", "%Y"),
    ("IYYY", "%G"),
    ("YY", "%y"),
    ("FMMonth", "%B"),
    ("FMDay", "%A"),
    ("Month", "%B"),
    ("Mon", "%b"),
    ("MM", "%m"),
    ("IW", "%V"),
    ("Day", "%A"),
    ("Dy", "%a"),
    ("DDD", "%j"),
    ("DD", "%d"),
    ("HH24", "%H"),
    ("HH12", "%I"),
    ("HH", "%I"),
    ("MI", "%M"),
    ("SS", "%S"),
    ("MS", "%3f"),
    ("US", "%6f"),
    ("AM", "%p"),
    ("PM", "%p"),
    ("TZH:TZM", "%:z"),
];

/// Translates each literal format that contains no `%`, and completes those that read text.
///
/// # Errors
///
/// Fails if such a format has an unsupported pattern, or if one that reads text is not a literal.
pub fn translate_date_formats(statement: &mut Statement) -> Result<()> {
    let outcome = visit_expressions_mut(statement, |expr| match rewrite_call(expr) {
        Ok(()) => ControlFlow::Continue(()),
        Err(error) => ControlFlow::Break(error),
    });
    outcome.break_value().map_or(Ok(()), Err)
}

fn rewrite_call(expr: &mut Expr) -> Result<()> {
    let Expr::Function(call) = expr else {
        return Ok(());
    };
    let name = call.name.0.last().and_then(|name| name.as_ident());
    let name = name.map_or_else(String::new, |name| name.value.to_ascii_lowercase());
    let is_output = name == "to_char";
    let reads_time = name.starts_with("to_timestamp") || name == "to_unixtime";
    let FunctionArguments::List(list) = &mut call.args else {
        return Ok(());
    };
    let mut arguments = list.args.iter_mut().filter_map(|argument| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) => Some(value),
        _ => None,
    });
    let Some(text) = arguments
        .next()
        .filter(|_| is_output || reads_time || name == "to_date")
    else {
        return Ok(());
    };

    let mut formats = Vec::new();
    for argument in arguments {
        match as_literal(argument) {
            Some(Value::SingleQuotedString(format) | Value::EscapedStringLiteral(format)) => {
                if !format.contains('%') {
                    *format = translate(format, is_output)?;
                }
                formats.push(format);
            }
            None if reads_time => {
                return Err(Error::sql(format!(
                    "the format of {name} must be a literal or a parameter: to try several \
                     formats, pass each as a further argument"
                )));
            }
            _ => {}
        }
    }
    if !is_output {
        complete(text, &mut formats);
    }
    Ok(())
}

/// Returns the literal that `expr` consists of, ignoring casts and parentheses.
fn as_literal(mut expr: &mut Expr) -> Option<&mut Value> {
    loop {
        match expr {
            Expr::Nested(inner) | Expr::Cast { expr: inner, .. } => expr = inner,
            Expr::Value(literal) => return Some(&mut literal.value),
            _ => return None,
        }
    }
}

/// Puts the fields that `formats` lack before each of them, and their values before `text`.
fn complete(text: &mut Expr, formats: &mut [&mut String]) {
    let missing = Vec::from_iter(formats.iter().map(|format| missing_fields(format)));
    let mut prefix = String::new();
    for (field, value) in DEFAULTS.into_iter().rev() {
        if missing.iter().any(|fields| fields.contains(&field)) {
            prefix = format!("{value} {prefix}");
            for (format, fields) in formats.iter_mut().zip(&missing) {
                let reader = if fields.contains(&field) {
                    field
                } else {
                    value
                };
                **format = format!("{reader} {format}");
            }
        }
    }

    if !prefix.is_empty() {
        let prefix = Expr::value(Value::SingleQuotedString(prefix));
        *text = binary(prefix, BinaryOperator::StringConcat, take(text));
    }
}

/// Returns the [`DEFAULTS`] without which `format` has no whole date, or loses its time of day.
fn missing_fields(format: &str) -> Vec<&'static str> {
    let mut fields = HashSet::<&str>::new();
    for item in StrftimeItems::new(format) {
        fields.extend(match item {
            Item::Numeric(Numeric::Timestamp, _) | Item::Fixed(Fixed::RFC3339) | Item::Error => {
                return Vec::new();
            }
            Item::Numeric(Numeric::Month, _)
            | Item::Fixed(Fixed::ShortMonthName | Fixed::LongMonthName) => &["%m"][..],
            Item::Numeric(Numeric::Day, _) => &["%d"],
            Item::Numeric(
                Numeric::Ordinal | Numeric::IsoWeek | Numeric::WeekFromMon | Numeric::WeekFromSun,
                _,
            ) => &["%m", "%d"],
            Item::Numeric(Numeric::Hour, _) => &["time", "%H"],
            Item::Numeric(Numeric::Hour12, _) => &["time", "%I"],
            Item::Fixed(Fixed::LowerAmPm | Fixed::UpperAmPm) => &["time", "%p"],
            Item::Numeric(Numeric::Minute, _) => &["time", "%M"],
            Item::Numeric(Numeric::Second, _) => &["time", "%S"],
            Item::Fixed(Fixed::ShortWeekdayName | Fixed::LongWeekdayName) => &[],
            // These are fractions of a second, and zones.
            Item::Numeric(Numeric::Nanosecond, _) | Item::Fixed(_) => &["time", "fraction"],
            _ => &[],
        });
    }

    let has = |field: &str| fields.contains(&field);
    let is_of_twelve_hours = !has("%H") && (has("%I") || has("%p"));
    let is_needed = |field: &str| match field {
        "%H" => has("time") && !is_of_twelve_hours,
        "%I" | "%p" => is_of_twelve_hours,
        "%M" => has("time"),
        "%S" => has("fraction"),
        _ => true,
    };
    let all = DEFAULTS.into_iter().map(|(field, _)| field);
    all.filter(|field| is_needed(field) && !has(field))
        .collect()
}

/// Returns whether `strftime` writes the same as PostgreSQL for `pattern`, which `text` starts with
/// in any case. PostgreSQL pads full names, and gives names the case of their pattern.
fn writes_same_text(pattern: &str, text: &str) -> bool {
    match pattern {
        "Month" | "Day" => false,
        "FMMonth" | "FMDay" | "Mon" | "Dy" | "AM" | "PM" => text.starts_with(pattern),
        // `SSSS` is the seconds since midnight.
        "SS" => !text[2..].starts_with(['S', 's']),
        _ => text.starts_with(pattern) || text.starts_with(&pattern.to_ascii_lowercase()),
    }
}

fn translate(format: &str, is_output: bool) -> Result<String> {
    let mut output = String::new();
    let mut rest = format;
    let mut is_quoted = false;
    while let Some(first) = rest.chars().next() {
        let mut length = first.len_utf8();
        if first == '"' {
            is_quoted = !is_quoted;
        } else if is_quoted || !first.is_ascii_alphabetic() {
            output.push(first);
        } else {
            let found = PATTERNS.iter().find(|(pattern, _)| {
                let start = rest.get(..pattern.len());
                start.is_some_and(|start| start.eq_ignore_ascii_case(pattern))
            });
            let found = found.filter(|(pattern, _)| !is_output || writes_same_text(pattern, rest));
            let (pattern, translation) = found.ok_or_else(|| {
                Error::sql(format!(
                    "unsupported date format at '{rest:.20}': use strftime syntax such as \
                     '%Y-%m-%d %H:%M', or put literal text in double quotes; names are written \
                     FMMonth, Mon, FMDay and Dy"
                ))
            })?;
            output.push_str(translation);
            length = pattern.len();
        }
        rest = &rest[length..];
    }

    Ok(output)
}
