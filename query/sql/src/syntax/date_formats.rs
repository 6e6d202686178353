//! Translates PostgreSQL's date formats into the `strftime` syntax that DataFusion expects.
//!
//! Without it, `to_char(time, 'YYYY-MM-DD')` returns the text `YYYY-MM-DD`. BI tools also write
//! their time filters as `to_timestamp('…', 'YYYY-MM-DD HH24:MI:SS.US')`.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Statement, Value,
};

use crate::Result;
use crate::error::Error;
use crate::walk::visit_expressions_mut;

const FUNCTIONS: [&str; 3] = ["to_char", "to_date", "to_timestamp"];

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

/// Translates each literal format that contains no `%`.
///
/// # Errors
///
/// Fails if such a format has an unsupported pattern.
pub fn translate_date_formats(statement: &mut Statement) -> Result<()> {
    let outcome = visit_expressions_mut(statement, |expr| {
        if let Some((format, is_output)) = literal_format(expr)
            && !format.contains('%')
        {
            match translate(format, is_output) {
                Ok(translated) => *format = translated,
                Err(error) => return ControlFlow::Break(error),
            }
        }
        ControlFlow::Continue(())
    });
    outcome.break_value().map_or(Ok(()), Err)
}

/// Returns the second argument of one of [`FUNCTIONS`], if it is a string literal, and whether the
/// function writes text.
fn literal_format(expr: &mut Expr) -> Option<(&mut String, bool)> {
    let Expr::Function(call) = expr else {
        return None;
    };
    let name = call.name.0.last()?.as_ident()?.value.to_ascii_lowercase();
    if FUNCTIONS.contains(&name.as_str())
        && let FunctionArguments::List(list) = &mut call.args
        && let [
            _,
            FunctionArg::Unnamed(FunctionArgExpr::Expr(Expr::Value(literal))),
        ] = &mut list.args[..]
        && let Value::SingleQuotedString(format) = &mut literal.value
    {
        return Some((format, name == "to_char"));
    }
    None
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
