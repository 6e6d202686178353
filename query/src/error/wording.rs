//! Common mistakes in a statement, in words that name the way out.
//!
//! DataFusion (55.2) tells these with the insides of its plan, or as internal errors. Each is known by how its message begins, where no value of
//! a statement stands; `tests/sql/mistakes.slt` notices when that changes. All others keep DataFusion's words.

/// What DataFusion puts before an error that it quotes in another.
const KINDS: [&str; 3] = ["Error during planning: ", "Execution error: ", "Internal error: "];

/// How a message begins, and what is said instead.
const MISPLACED: [(&str, &str); 7] = [
    (
        "Physical plan does not support logical expression WindowFunction",
        "a window function belongs after SELECT, QUALIFY or ORDER BY: QUALIFY chooses rows by it, anything else takes it from a subquery",
    ),
    (
        "Physical plan does not support logical expression AggregateFunction",
        "an aggregate belongs after SELECT, HAVING or ORDER BY: anything else takes it from a subquery",
    ),
    ("Physical plan does not support logical expression Wildcard", "* is no value, except in count(*): name a column"),
    ("Unsupported predicate type", "a join compares no aggregates, window functions or *: join a subquery that has the value"),
    ("Unnest should be rewritten", "unnest belongs after SELECT or FROM: array_has(list, value) tells whether a list has a value"),
    ("Unsupported LIMIT expression", "LIMIT takes a number that depends on no row"),
    ("Unsupported OFFSET expression", "OFFSET takes a number that depends on no row"),
];

/// Functions that DataFusion does not know without OVER.
const OF_WINDOWS: [&str; 8] = ["row_number", "rank", "dense_rank", "percent_rank", "cume_dist", "ntile", "lag", "lead"];

/// What to tell instead of a message of DataFusion, if it is about one of these mistakes.
pub(super) fn plain(message: &str) -> Option<String> {
    let line = without_kinds(message.lines().next()?);
    let misplaced = MISPLACED.iter().find(|(begins, _)| line.starts_with(begins)).map(|(_, instead)| (*instead).to_owned());
    misplaced.or_else(|| wrong_arguments(line)).or_else(|| not_grouped(line)).or_else(|| without_over(line)).or_else(|| no_time(line))
}

fn without_kinds(mut message: &str) -> &str {
    while let Some(rest) = KINDS.iter().find_map(|kind| message.strip_prefix(kind)) {
        message = rest;
    }
    message
}

fn wrong_arguments(line: &str) -> Option<String> {
    if let Some(rest) = line.strip_prefix("Failed to coerce arguments to satisfy a call to '") {
        let (function, rest) = rest.split_once("' function: coercion from ")?;
        let (given, _) = rest.split_once(" to the signature ")?;
        return Some(format!("there is no {function}({given}): check the number and order of its arguments, or cast them"));
    }
    let (function, rest) = line.strip_prefix("Function '")?.split_once("' ")?;
    if let Some(why) = rest.strip_prefix("user-defined coercion failed with: ") {
        let why = without_kinds(why.split(". No function matches").next()?);
        return Some(if why.contains(function) { why.to_owned() } else { format!("{function}: {why}") });
    }
    let reasons = rest.strip_prefix("failed to match any signature, errors: ")?;
    Some(match takes(reasons, "' requires ", ", but received ", &[" (DataType"]) {
        Some((wanted, given)) => {
            format!("{function} takes {wanted} where it is given {given}: check the order of its arguments, or cast them")
        }
        None => match takes(reasons, "' expects ", " arguments but received ", &[",", "."]) {
            Some((wanted, given)) => format!("{function} takes {wanted} arguments, not {given}"),
            None => format!("{function} does not take these arguments: check their number and order, or cast them"),
        },
    })
}

/// Each form of a function gives a reason: `before` what it wants, `between`, what it was given, one of `ends`. This is all that they want in the
/// place of what the first was given, and that.
fn takes<'a>(reasons: &'a str, before: &str, between: &str, ends: &[&str]) -> Option<(String, &'a str)> {
    let cut = |given: &'a str| &given[..ends.iter().filter_map(|end| given.find(end)).min().unwrap_or(given.len())];
    let pairs = reasons.split(before).skip(1).filter_map(|reason| reason.split_once(between)).map(|(wanted, given)| (wanted, cut(given)));
    let (_, first) = pairs.clone().next()?;
    let mut wanted: Vec<&str> = pairs.filter(|(_, given)| *given == first).map(|(wanted, _)| wanted).collect();
    wanted.sort_unstable();
    wanted.dedup();
    Some((wanted.join(" or "), first))
}

fn not_grouped(line: &str) -> Option<String> {
    let (clause, rest) = line.strip_prefix("Column in ")?.split_once(" must be in GROUP BY or an aggregate function: ")?;
    let (column, _) = rest.split_once("column \"")?.1.split_once("\" must appear in")?;
    Some(format!("{column} in {clause} must be in GROUP BY or an aggregate function, such as max({column})"))
}

fn without_over(line: &str) -> Option<String> {
    let (name, _) = line.strip_prefix("Invalid function '")?.split_once('\'')?;
    OF_WINDOWS.contains(&name).then(|| format!("{name} needs a window, such as {name}(…) OVER (PARTITION BY device_id ORDER BY time)"))
}

/// A time beside a number or a text that is meant as a span, or as a time.
fn no_time(line: &str) -> Option<String> {
    let is_beside = |start: &str, others: &[&str]| line.starts_with(start) && others.iter().any(|other| line.contains(other));
    if is_beside("Cannot coerce arithmetic expression Timestamp(", &["+ Int64", "- Int64", "+ Utf8", "- Utf8"]) {
        return Some("what is added to a time or taken from it is an interval, as in now() - INTERVAL '1 hour'".to_owned());
    }
    is_beside("Cannot infer common argument type for comparison operation Timestamp(", &["Int64", "Float64"]).then(|| {
        "a time is not compared with a number: write '2026-01-31T12:00:00Z', or name its unit as in to_timestamp_millis(1769860800000)"
            .to_owned()
    })
}
