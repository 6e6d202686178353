//! Clearer messages, with a remedy, for common mistakes in a statement.
//!
//! DataFusion 55.2 reports these with plan internals, or as internal errors. Each is recognized by
//! the start of its message, which contains no value from the statement; `tests/sql/errors.slt`
//! detects when that changes. All other errors keep DataFusion's message.

use std::sync::LazyLock;

use model::schema::sql_name;
use regex::Regex;

/// Prefixes that DataFusion adds when it nests one error in another.
const ERROR_PREFIXES: [&str; 3] = [
    "Error during planning: ",
    "Execution error: ",
    "Internal error: ",
];

/// Pairs of a message prefix and the replacement message.
const REPLACEMENTS: [(&str, &str); 10] = [
    (
        "Unsupported Interval Expression with",
        "an interval takes no precision or range of fields: write it as INTERVAL '1 day 2 hours'",
    ),
    (
        "Argument #",
        "an argument of the table function has the wrong type: use a BIGINT, a timestamp, a date or \
         an interval",
    ),
    (
        "Physical plan does not support logical expression WindowFunction",
        "window functions are only allowed in SELECT, QUALIFY and ORDER BY: filter on one with \
         QUALIFY, or compute it in a subquery",
    ),
    (
        "Physical plan does not support logical expression AggregateFunction",
        "aggregate functions are only allowed in SELECT, HAVING and ORDER BY: compute it in a \
         subquery",
    ),
    (
        "Physical plan does not support logical expression Wildcard",
        "* is not a value, except in count(*): name a column",
    ),
    (
        "Unsupported predicate type",
        "aggregates, window functions and * are not allowed in a join condition: join a subquery \
         that computes the value",
    ),
    (
        "Unnest should be rewritten",
        "unnest is only allowed in SELECT and FROM: use array_has(list, value) to test whether a \
         list contains a value",
    ),
    (
        "Unsupported LIMIT expression",
        "LIMIT requires a constant number",
    ),
    (
        "Unsupported OFFSET expression",
        "OFFSET requires a constant number",
    ),
    ("Plan: [\"SortPreservingMergeExec", COMPUTED_KEY_HINT),
];

/// The message for an aggregate whose key DataFusion cannot sort by (`workarounds::ordering`).
const COMPUTED_KEY_HINT: &str =
    "cannot sort by this expression: compute it in a subquery and refer to it by its alias";

/// Window functions, which DataFusion reports as unknown when `OVER` is missing.
const WINDOW_FUNCTIONS: [&str; 11] = [
    "row_number",
    "rank",
    "dense_rank",
    "percent_rank",
    "cume_dist",
    "ntile",
    "lag",
    "lead",
    "session_number",
    "state_number",
    "anomaly_score",
];

/// Returns the replacement for a DataFusion `message`, if it describes one of these mistakes.
pub(super) fn reword(message: &str) -> Option<String> {
    let line = strip_error_prefixes(message.lines().next()?);
    let replaced = REPLACEMENTS
        .iter()
        .find(|(prefix, _)| line.starts_with(prefix))
        .map(|(_, replacement)| (*replacement).to_owned());
    replaced
        .or_else(|| argument_mismatch_hint(line))
        .or_else(|| group_by_hint(line))
        .or_else(|| missing_over_hint(line))
        .or_else(|| timestamp_operand_hint(line))
}

/// Removes the syntax tree or plan that many of DataFusion's messages end with, in `Debug` format.
/// Only the name of its root remains, which is the kind of construct.
pub(super) fn without_syntax_tree(message: String) -> String {
    /// The start of a value in `Debug` format: `Name { field: ` or `Name(Name(`.
    static TREE: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r"([A-Z][a-z]\w*)(?:\(\[?[A-Z]\w*)*(?: \{ [a-z_]+: |\(\[?[A-Z]\w*\([\[A-Z\x22])")
            .expect("the pattern is valid")
    });

    let Some(root) = TREE.captures(&message).and_then(|tree| tree.get(1)) else {
        return message;
    };
    let is_tree = [" { ", "Span(", "Number("]
        .iter()
        .any(|sign| message[root.end()..].contains(sign));
    if !is_tree {
        return message;
    }
    let start = message[..root.start()]
        .replace("ast node in sqltorel", "expression")
        .replace("ast node", "table expression");
    format!(
        "{start}{}: see the SQL reference for the supported syntax",
        root.as_str()
    )
}

fn strip_error_prefixes(mut message: &str) -> &str {
    while let Some(rest) = ERROR_PREFIXES
        .iter()
        .find_map(|prefix| message.strip_prefix(prefix))
    {
        message = rest;
    }
    message
}

fn argument_mismatch_hint(line: &str) -> Option<String> {
    if let Some(rest) = line.strip_prefix("Failed to coerce arguments to satisfy a call to '") {
        let (function, rest) = rest.split_once("' function: coercion from ")?;
        let (actual, _) = rest.split_once(" to the signature ")?;
        return Some(format!(
            "no function matches {function}({actual}): check the number and order of the \
             arguments, or cast them"
        ));
    }

    let (function, rest) = line.strip_prefix("Function '")?.split_once("' ")?;
    if let Some(reason) = rest.strip_prefix("user-defined coercion failed with: ") {
        let reason = strip_error_prefixes(reason.split(". No function matches").next()?);
        return Some(if reason.contains(function) {
            reason.to_owned()
        } else {
            format!("{function}: {reason}")
        });
    }

    let reasons = rest.strip_prefix("failed to match any signature, errors: ")?;
    Some(
        match parse_mismatch(reasons, "' requires ", ", but received ", &[" (DataType"]) {
            Some((expected, actual)) => {
                format!(
                    "{function} expects {expected} but got {actual}: check the order of the \
                     arguments, or cast them"
                )
            }
            None => match parse_mismatch(
                reasons,
                "' expects ",
                " arguments but received ",
                &[",", "."],
            ) {
                Some((expected, actual)) => {
                    format!("{function} expects {expected} arguments but got {actual}")
                }
                None => format!(
                    "invalid arguments for {function}: check their number and order, or cast them"
                ),
            },
        },
    )
}

/// Parses DataFusion's list of signature mismatches, each of the form `before` expected `between`
/// actual, terminated by one of `ends`.
///
/// Returns the first actual value, preceded by all alternatives that were expected in its place.
fn parse_mismatch<'a>(
    reasons: &'a str,
    before: &str,
    between: &str,
    ends: &[&str],
) -> Option<(String, &'a str)> {
    let truncate = |actual: &'a str| {
        &actual[..ends
            .iter()
            .filter_map(|end| actual.find(end))
            .min()
            .unwrap_or(actual.len())]
    };
    let pairs = reasons
        .split(before)
        .skip(1)
        .filter_map(|reason| reason.split_once(between))
        .map(|(expected, actual)| (expected, truncate(actual)));
    let (_, first) = pairs.clone().next()?;
    let mut expected: Vec<&str> = pairs
        .filter(|(_, actual)| *actual == first)
        .map(|(expected, _)| expected)
        .collect();
    expected.sort_unstable();
    expected.dedup();
    Some((expected.join(" or "), first))
}

fn group_by_hint(line: &str) -> Option<String> {
    let (clause, rest) = line
        .strip_prefix("Column in ")?
        .split_once(" must be in GROUP BY or an aggregate function: ")?;
    let (column, _) = rest
        .split_once("column \"")?
        .1
        .split_once("\" must appear in")?;
    // DataFusion joins the table and the column without quotes, so other names cannot be shown as SQL.
    let is_plain = column.split('.').count() <= 2 && column.split('.').all(|p| sql_name(p) == p);
    let argument = if is_plain { column } else { "…" };
    Some(format!(
        "{column} in {clause} must be in GROUP BY or an aggregate function, such as max({argument})"
    ))
}

fn missing_over_hint(line: &str) -> Option<String> {
    let (name, _) = line.strip_prefix("Invalid function '")?.split_once('\'')?;
    WINDOW_FUNCTIONS.contains(&name).then(|| {
        format!(
            "{name} requires an OVER clause, such as {name}(…) OVER (PARTITION BY device_id \
                 ORDER BY time)"
        )
    })
}

/// Handles a timestamp combined with a number or string that was meant as an interval or a
/// timestamp.
fn timestamp_operand_hint(line: &str) -> Option<String> {
    let has_operand = |start: &str, others: &[&str]| {
        line.starts_with(start) && others.iter().any(|other| line.contains(other))
    };
    if has_operand(
        "Cannot coerce arithmetic expression Timestamp(",
        &["+ Int64", "- Int64", "+ Utf8", "- Utf8"],
    ) {
        return Some(
            "only an interval can be added to or subtracted from a timestamp, as in now() - \
             INTERVAL '1 hour'"
                .to_owned(),
        );
    }
    has_operand(
        "Cannot infer common argument type for comparison operation Timestamp(",
        &["Int64", "Float64"],
    )
    .then(|| {
        "cannot compare a timestamp with a number: write '2026-01-31T12:00:00Z', or specify the \
         unit as in to_timestamp_millis(1769860800000)"
            .to_owned()
    })
}
