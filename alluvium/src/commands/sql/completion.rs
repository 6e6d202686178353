//! What Tab offers: SQL words, functions, tables, columns and the shell's own commands.
//!
//! The names are read from the catalog when the shell opens, after `\c` and `\d`, and after each statement that may have changed them. Where
//! the server cannot be asked there are fewer suggestions, never an error.

use std::sync::{Arc, RwLock};
use std::time::Duration;

use arrow::array::AsArray;
use arrow::compute::cast;
use arrow::datatypes::DataType;
use reedline::{Completer, CompletionResult, Span, Suggestion};

use super::ask::rows_of;
use crate::client::Client;

const KEYWORDS: [&str; 58] = [
    "ALTER",
    "ANALYZE",
    "AND",
    "AS",
    "ASC",
    "BETWEEN",
    "BY",
    "CASE",
    "CAST",
    "COMPACT",
    "COUNT",
    "CREATE",
    "CROSS",
    "DATABASE",
    "DESC",
    "DESCRIBE",
    "DISTINCT",
    "DROP",
    "ELSE",
    "END",
    "EXCEPT",
    "EXISTS",
    "EXPLAIN",
    "FALSE",
    "FILTER",
    "FLUSH",
    "FROM",
    "FULL",
    "GROUP",
    "HAVING",
    "ILIKE",
    "IN",
    "INNER",
    "INTERSECT",
    "INTERVAL",
    "IS",
    "JOIN",
    "KILL",
    "LEFT",
    "LIKE",
    "LIMIT",
    "NOT",
    "NULL",
    "OFFSET",
    "ON",
    "OR",
    "ORDER",
    "OVER",
    "PARTITION",
    "QUERY",
    "SELECT",
    "SHOW",
    "TABLE",
    "THEN",
    "TRUE",
    "UNION",
    "WHEN",
    "WHERE",
];

const FUNCTIONS: [&str; 36] = [
    "abs",
    "approx_distinct",
    "approx_percentile_cont",
    "array_agg",
    "avg",
    "ceil",
    "coalesce",
    "count",
    "date_bin",
    "date_part",
    "date_trunc",
    "first_value",
    "floor",
    "greatest",
    "lag",
    "last_value",
    "latest",
    "lead",
    "least",
    "length",
    "lower",
    "max",
    "median",
    "min",
    "now",
    "nullif",
    "power",
    "rank",
    "round",
    "row_number",
    "sqrt",
    "stddev",
    "sum",
    "time_bucket",
    "to_timestamp",
    "upper",
];

pub(super) const META: [&str; 9] = ["\\?", "\\c", "\\d", "\\format", "\\l", "\\q", "\\timing", "\\watch", "\\x"];

/// Tables and columns by name, shared between the shell and its completer.
pub(super) type Names = Arc<RwLock<Vec<(String, &'static str)>>>;

/// The kind of names that need `system.` before them.
const SYSTEM_TABLE: &str = "system table";

/// The next line waits no longer for names.
const LONGEST_READ: Duration = Duration::from_secs(2);

/// Reads the names again; keeps the old ones where that fails or takes too long.
pub(super) async fn refresh(client: &Client, names: &Names) {
    if let Ok(Some(found)) = tokio::time::timeout(LONGEST_READ, read(client)).await
        && let Ok(mut names) = names.write()
    {
        *names = found;
    }
}

async fn read(client: &Client) -> Option<Vec<(String, &'static str)>> {
    let mut found = Vec::new();
    for (sql, kind) in [
        ("SELECT DISTINCT table_name FROM information_schema.tables WHERE table_schema <> 'system'", "table"),
        ("SELECT table_name FROM information_schema.tables WHERE table_schema = 'system'", SYSTEM_TABLE),
        ("SELECT DISTINCT table_schema FROM information_schema.tables", "database"),
        (
            "SELECT DISTINCT column_name FROM information_schema.columns WHERE table_schema NOT IN ('information_schema', 'system')",
            "column",
        ),
    ] {
        for batch in rows_of(client, sql).await.ok()? {
            let column = cast(batch.column(0), &DataType::Utf8).ok()?;
            found.extend(column.as_string::<i32>().iter().flatten().map(|name| (name.to_owned(), kind)));
        }
    }
    Some(found)
}

/// A name as SQL takes it: in quotes, unless it is small letters, digits and underscores.
fn as_sql(name: &str) -> String {
    let is_plain = name.starts_with(|c: char| c.is_ascii_lowercase() || c == '_')
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_');
    if is_plain { name.to_owned() } else { format!("\"{}\"", name.replace('"', "\"\"")) }
}

pub(super) struct Offer {
    pub(super) names: Names,
}

impl Completer for Offer {
    fn complete(&mut self, line: &str, position: usize) -> CompletionResult {
        let before = &line[..position];
        let start = before
            .rfind(|c: char| !(c.is_alphanumeric() || matches!(c, '_' | '\\' | '?')))
            .map_or(0, |at| at + before[at..].chars().next().map_or(1, char::len_utf8));
        let word = &before[start..];
        // What is offered has its own quotes.
        let span = Span::new(start - usize::from(before[..start].ends_with('"')), position);
        let suggest = |value: &str, kind: &str| Suggestion {
            value: value.to_owned(),
            description: Some(kind.to_owned()),
            span,
            append_whitespace: !matches!(kind, "function" | "database"),
            ..Suggestion::default()
        };
        if word.is_empty() {
            return CompletionResult::fresh(Vec::new());
        }
        let fits = |candidate: &str| {
            candidate.len() >= word.len() && candidate.is_char_boundary(word.len()) && candidate[..word.len()].eq_ignore_ascii_case(word)
        };
        let mut offers: Vec<Suggestion> = Vec::new();
        if word.starts_with('\\') {
            offers.extend(META.iter().filter(|m| fits(m)).map(|m| suggest(m, "shell")));
            return CompletionResult::fresh(offers);
        }
        if let Ok(names) = self.names.read() {
            let written = |name: &str, kind: &str| match kind {
                SYSTEM_TABLE if !before[..span.start].ends_with('.') => format!("system.{name}"),
                _ => as_sql(name),
            };
            offers.extend(names.iter().filter(|(name, _)| fits(name)).map(|(name, kind)| suggest(&written(name, kind), kind)));
        }
        offers.extend(FUNCTIONS.iter().filter(|f| fits(f)).map(|f| suggest(&format!("{f}("), "function")));
        let lower = word.chars().all(|c| c.is_lowercase());
        offers.extend(
            KEYWORDS.iter().filter(|k| fits(k)).map(|k| if lower { suggest(&k.to_lowercase(), "word") } else { suggest(k, "word") }),
        );
        CompletionResult::fresh(offers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn completed(line: &str) -> String {
        let names = Arc::new(RwLock::new(vec![("Table X".to_owned(), "table")]));
        let first = Offer { names }.complete(line, line.len()).suggestions()[0].clone();
        format!("{}{}{}", &line[..first.span.start], first.value, &line[first.span.end..])
    }

    fn offered(line: &str) -> Vec<String> {
        let names = [("phone", "table"), ("battery_pct", "column"), ("Table X", "table"), ("shards", SYSTEM_TABLE)]
            .map(|(name, kind)| (name.to_owned(), kind));
        let names = Arc::new(RwLock::new(names.to_vec()));
        Offer { names }.complete(line, line.len()).suggestions().iter().map(|s| s.value.clone()).collect()
    }

    #[test]
    fn tables_columns_functions_and_words_are_offered() {
        assert_eq!(offered("SELECT bat"), ["battery_pct"]);
        assert_eq!(offered("select * from pho"), ["phone"]);
        assert_eq!(offered("select time_b"), ["time_bucket("]);
        assert_eq!(offered("select * from tab"), ["\"Table X\"", "table"]);
        assert_eq!(offered("select * from \"tab")[0], "\"Table X\"");
        assert_eq!(completed("select * from \"tab"), "select * from \"Table X\"");
        assert_eq!(offered("from shar"), ["system.shards"]);
        assert_eq!(offered("from system.shar"), ["shards"]);
        assert_eq!(offered("SEL"), ["SELECT"]);
        assert_eq!(offered("sel"), ["select"]);
        assert_eq!(offered("\\wa"), ["\\watch"]);
        assert_eq!(offered("select avg(batt"), ["battery_pct"]);
        assert!(offered("select ").is_empty());
        assert!(offered("über").is_empty());
    }
}
