//! The behavior of InfluxDB 1 and 2 as targets.
//!
//! They acknowledge some names that they change, so rows with those are not sent.
//!
//! Their errors do not list the rejected rows. `dropped=N` counts those of one shard group only, and
//! InfluxDB 2 stores nothing of a body with a line that it cannot parse.

/// The start of the error for each line that cannot be parsed. The line and `': ` follow.
const UNPARSED_LINE: &str = "unable to parse '";

/// The start of the separator between a series and a field in InfluxDB's files. After a restart, it
/// ends a series there.
const KEY_SEPARATOR: &str = "#!~";
/// The tables for which a query returns InfluxDB's own metadata.
const SYSTEM_TABLES: [&str; 7] = [
    "_fieldKeys",
    "_measurements",
    "_name",
    "_series",
    "_tagKey",
    "_tagKeys",
    "_tags",
];

/// Returns whether InfluxDB keeps the name of a field. It drops a backslash before a delimiter or a
/// quote, or loses track of the delimiters.
pub(super) fn keeps_field(name: &str) -> bool {
    let mut after_backslashes = name.split('\\').skip(1);
    !after_backslashes.any(|rest| rest.starts_with([',', ' ', '=', '"']))
}

/// Returns whether InfluxDB keeps the name of a table.
pub(super) fn keeps_table(name: &str) -> bool {
    keeps_field(name) && !SYSTEM_TABLES.contains(&name)
}

/// Returns whether InfluxDB keeps the tags of `line`, which starts with the escaped `series`.
pub(super) fn keeps_series(series: &str, line: &str) -> bool {
    // Its search for the end of a line takes an escaped space after a backslash for the start of the
    // fields, and may then pair the wrong quotes.
    let has_ambiguous_quotes = series.contains(r"\\ ") && line.contains('"');
    !has_ambiguous_quotes && !series.contains(KEY_SEPARATOR)
}

/// Returns how many leading `lines` of a body the error `message` shows to be rejected, or `None`
/// if it is not about single lines.
pub(super) fn count_leading_rejections<'a>(
    message: &str,
    lines: impl ExactSizeIterator<Item = &'a str>,
) -> Option<usize> {
    let total = lines.len();
    let count = if let Some((_, errors)) = message.split_once(UNPARSED_LINE) {
        count_quoted_lines(errors, lines)
    } else if message.contains("partial write") {
        let are_all_dropped = count_dropped(message) == Some(total);
        if are_all_dropped { total } else { 0 }
    } else {
        return None;
    };
    Some(if total == 1 { 1 } else { count })
}

/// Counts the leading `lines` that `errors` quotes in order. It skips each quoted line as a whole,
/// because a string field can look like an error.
fn count_quoted_lines<'a>(mut errors: &str, lines: impl Iterator<Item = &'a str>) -> usize {
    let mut count = 0;
    for line in lines {
        let rest = errors.strip_prefix(line);
        let Some(reason) = rest.and_then(|rest| rest.strip_prefix("': ")) else {
            break;
        };
        count += 1;
        (_, errors) = reason.split_once(UNPARSED_LINE).unwrap_or_default();
    }
    count
}

fn count_dropped(message: &str) -> Option<usize> {
    let (_, rest) = message.rsplit_once(" dropped=")?;
    let digits = rest.split(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok()
}
