//! The SQL scripts in `query/tests/sql`. `query` runs them in its process, and `alluvium` through the
//! binary.
//!
//! A script is a list of directives, each a header line and a body up to the next blank line:
//!
//! ```text
//! write         line protocol without escapes, with times in nanoseconds
//! statement     a command that must succeed
//! query         a query, `----`, and its result as CSV; `(nothing)` stands for a
//!               single NULL column, which CSV writes as an empty line
//! influxql      like `query`, with the JSON of `/query`; only the binary runs it
//! error WORDS   a statement that must fail with a client error that contains WORDS
//! ```
//!
//! With `fixture` before its header, a directive needs the clock or the settings of a
//! [`TestNode`](crate::TestNode), and the binary skips it.

use std::path::{Path, PathBuf};

/// One step of a script.
#[derive(Debug, PartialEq)]
pub struct Directive {
    /// The number of its header line, from 1.
    pub line: usize,
    /// Whether only a test node has its result.
    pub needs_fixture: bool,
    /// What it does with `text`.
    pub action: Action,
    /// The lines to write, or the statement.
    pub text: String,
}

/// The kind of a [`Directive`], with the expected rows or words.
#[derive(Debug, PartialEq)]
#[allow(missing_docs, reason = "the module's header describes them")]
pub enum Action {
    Write,
    Statement,
    Query(String),
    InfluxQl(String),
    Error(String),
}

/// The reason why a statement has failed.
#[derive(Debug)]
pub struct Failure {
    /// Whether the request is to blame.
    pub is_client_error: bool,
    /// The message for the client.
    pub message: String,
}

impl Directive {
    /// Returns a description of the difference, unless `outcome` is the expected one.
    pub fn mismatch(&self, outcome: Result<String, Failure>) -> Option<String> {
        let (is_expected, expected) = match (&self.action, &outcome) {
            (Action::Write | Action::Statement, _) => (outcome.is_ok(), "success"),
            (Action::Query(rows) | Action::InfluxQl(rows), _) => (
                outcome
                    .as_ref()
                    .is_ok_and(|csv| csv.trim_end() == rows.trim_end()),
                &**rows,
            ),
            (Action::Error(words), Err(e)) => {
                (e.is_client_error && e.message.contains(words), &**words)
            }
            (Action::Error(words), Ok(_)) => (false, &**words),
        };
        let actual = outcome.unwrap_or_else(|failure| format!("{failure:?}"));
        let Directive { line, text, .. } = self;
        (!is_expected)
            .then(|| format!("line {line}\n{text}\nexpected:\n{expected}\ngot:\n{actual}"))
    }
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../query/tests/sql")
}

/// Returns the file names of all scripts, in order.
pub fn names() -> Vec<String> {
    let entries = std::fs::read_dir(directory()).unwrap();
    let mut names = Vec::from_iter(entries.map(|e| e.unwrap().file_name().into_string().unwrap()));
    names.sort();
    names
}

/// Reads the script in the file `name`.
pub fn read(name: &str) -> Vec<Directive> {
    let script = std::fs::read_to_string(directory().join(name)).unwrap();
    let mut directives = Vec::new();
    let mut lines = (1..).zip(script.lines());
    while let Some((line, header)) = lines.next() {
        if header.is_empty() || header.starts_with('#') {
            continue;
        }

        let body = lines
            .by_ref()
            .map(|(_, text)| text)
            .take_while(|text| !text.is_empty());
        let body = Vec::from_iter(body).join("\n");
        let (text, rows) = match body.split_once("\n----") {
            Some((text, rows)) => (
                text,
                Some(rows.trim_start_matches('\n').replace("(nothing)", "")),
            ),
            None => (&*body, None),
        };
        let plain = header.trim_start_matches("fixture ");
        let action = match (plain.split_once(' ').unwrap_or((plain, "")), rows) {
            (("write", ""), None) => Action::Write,
            (("statement", ""), None) => Action::Statement,
            (("query", ""), Some(rows)) => Action::Query(rows),
            (("influxql", ""), Some(rows)) => Action::InfluxQl(rows),
            (("error", words), None) => Action::Error(words.to_owned()),
            _ => panic!("{name}:{line}: invalid directive {header}"),
        };
        directives.push(Directive {
            line,
            needs_fixture: plain != header,
            action,
            text: text.to_owned(),
        });
    }
    directives
}

/// Returns the same points with different field values, for the real points to overwrite.
pub fn with_stale_values(lines: &str) -> String {
    let stale_field = |field: &str| {
        let (name, value) = field.split_once('=').unwrap();
        let stale = match value.split_at(value.len() - 1) {
            (_, "\"") => "\"stale\"".to_owned(),
            ("", "t") => "f".to_owned(),
            ("", "f") => "t".to_owned(),
            (digits, "i") => format!("{}i", digits.parse::<i64>().unwrap().wrapping_sub(77)),
            (digits, "u") => format!("{}u", digits.parse::<u64>().unwrap().wrapping_add(77)),
            _ => (value.parse::<f64>().unwrap() - 1_000.5).to_string(),
        };
        format!("{name}={stale}")
    };
    let stale_lines = lines.lines().filter_map(|line| {
        let [series, fields, time] = Vec::from_iter(line.split_whitespace()).try_into().ok()?;
        let fields = Vec::from_iter(fields.split(',').map(stale_field)).join(",");
        Some(format!("{series} {fields} {time}"))
    });
    Vec::from_iter(stale_lines).join("\n")
}
