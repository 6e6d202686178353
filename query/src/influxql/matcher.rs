//! Matchers for names and tag values in InfluxQL statements: literal lists, regular expressions and
//! their negations.
//!
//! InfluxDB treats a missing tag as an empty string, so `"host" != 'a'` and `"host" =~ /.*/` also
//! match rows without that tag.

use std::collections::BTreeSet;

use model::{ColumnKind, TableSchema};
use regex::{Regex, RegexBuilder};

/// Maximum size in bytes of a compiled regular expression, and separately of its DFA cache.
const MAX_PATTERN_BYTES: usize = 1 << 20;

/// A compiled regular expression.
#[derive(Clone, Debug)]
pub(super) struct Pattern(Regex);

impl Pattern {
    /// Compiles the text between the slashes of a regex literal.
    pub(super) fn new(text: &str) -> Result<Pattern, String> {
        let compiled = RegexBuilder::new(text)
            .size_limit(MAX_PATTERN_BYTES)
            .dfa_size_limit(MAX_PATTERN_BYTES)
            .build();
        compiled.map(Pattern).map_err(|error| {
            // Keep only the last line. The preceding ones point at the error position.
            let error = error.to_string();
            let reason = error.lines().last().unwrap_or_default();
            format!(
                "invalid regular expression: {}",
                reason.strip_prefix("error: ").unwrap_or(reason)
            )
        })
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Pattern) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

impl Eq for Pattern {}

/// Matches a set of names or tag values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NameMatcher {
    pub(super) listed: BTreeSet<String>,
    pub(super) patterns: Vec<Pattern>,
    /// Whether the match is inverted.
    pub(super) negated: bool,
}

impl NameMatcher {
    /// Matches every name.
    pub(super) fn all() -> NameMatcher {
        NameMatcher {
            negated: true,
            ..NameMatcher::default()
        }
    }

    /// Matches exactly `names`.
    pub(super) fn listed(names: impl IntoIterator<Item = String>) -> NameMatcher {
        NameMatcher {
            listed: names.into_iter().collect(),
            ..NameMatcher::default()
        }
    }

    /// Matches the names that match `pattern`.
    pub(super) fn matching(pattern: Pattern) -> NameMatcher {
        NameMatcher {
            patterns: vec![pattern],
            ..NameMatcher::default()
        }
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        (self.listed.contains(name) || self.patterns.iter().any(|pattern| pattern.0.is_match(name)))
            != self.negated
    }

    /// Returns the equivalent SQL predicate on a tag column.
    fn to_sql(&self, column: &str) -> String {
        let column = quote_identifier(column);
        let listed = self
            .listed
            .iter()
            .map(|value| format!("{column} = {}", quote_string(value)));
        let matching = self
            .patterns
            .iter()
            .map(|pattern| format!("{column} ~ {}", quote_string(pattern.0.as_str())));
        let any_match = listed.chain(matching).collect::<Vec<_>>().join(" OR ");
        let not = if self.negated { "NOT " } else { "" };
        let absent = if self.matches("") {
            format!(" OR {column} IS NULL")
        } else {
            String::new()
        };
        format!("({not}({any_match}){absent})")
    }
}

/// A `WHERE` condition on one tag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TagCondition {
    pub(super) tag: String,
    pub(super) values: NameMatcher,
}

/// A `WHERE` clause in disjunctive normal form: an OR of ANDs. An empty clause matches every row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WhereClause(pub(super) Vec<Vec<TagCondition>>);

impl WhereClause {
    /// Returns whether there are no conditions.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the equivalent SQL predicate for `table`, or `None` if no row of it can match.
    pub(super) fn to_sql(&self, table: &TableSchema) -> Option<String> {
        const ALWAYS_TRUE: &str = "true";
        if self.is_empty() {
            return Some(ALWAYS_TRUE.to_owned());
        }
        let mut disjuncts = Vec::new();
        for conjunction in &self.0 {
            let mut terms = vec![ALWAYS_TRUE.to_owned()];
            let mut satisfiable = true;
            for TagCondition { tag, values } in conjunction {
                match table.column(tag).map(|column| column.kind) {
                    Some(ColumnKind::Tag { .. }) => terms.push(values.to_sql(tag)),
                    // The table has no such tag, so it is empty in every row.
                    _ => satisfiable &= values.matches(""),
                }
            }
            if satisfiable {
                disjuncts.push(format!("({})", terms.join(" AND ")));
            }
        }
        (!disjuncts.is_empty()).then(|| format!("({})", disjuncts.join(" OR ")))
    }
}

/// Quotes a SQL identifier.
pub(super) fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes a SQL string literal.
fn quote_string(value: &str) -> String {
    format!("'{}'", value.replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use model::schema::NewColumn;
    use model::{ColumnType, DatabaseId, TableId};

    use super::*;

    fn matching(pattern: &str) -> NameMatcher {
        NameMatcher::matching(Pattern::new(pattern).unwrap())
    }

    #[test]
    fn matcher_supports_lists_patterns_and_negation() {
        let cpu = NameMatcher::listed(["cpu".to_owned()]);
        let others = NameMatcher {
            negated: true,
            ..cpu.clone()
        };
        let cases: [(NameMatcher, &[&str]); 7] = [
            (NameMatcher::all(), &["cpu", "Mem", ""]),
            (NameMatcher::default(), &[]),
            (cpu, &["cpu"]),
            (others, &["Mem", ""]),
            (matching("(?i)m"), &["Mem"]),
            (
                NameMatcher {
                    negated: true,
                    ..matching("(?i)m")
                },
                &["cpu", ""],
            ),
            (matching(".*"), &["cpu", "Mem", ""]),
        ];
        for (names, expected) in cases {
            let actual: Vec<&str> = ["cpu", "Mem", ""]
                .into_iter()
                .filter(|name| names.matches(name))
                .collect();
            assert_eq!(actual, expected, "{names:?}");
        }
    }

    #[test]
    fn invalid_or_oversized_pattern_is_rejected() {
        assert_eq!(
            Pattern::new("a[").unwrap_err(),
            "invalid regular expression: unclosed character class"
        );
        let error = Pattern::new(r"\w{500}{500}").unwrap_err();
        assert!(error.contains("exceeds size limit"), "{error}");
    }

    #[test]
    fn conditions_translate_to_sql_treating_missing_tags_as_empty() {
        let mut table = TableSchema::new(TableId(1), DatabaseId(1), "cpu".into());
        for (name, field) in [("host", None), ("usage", Some(ColumnType::F64))] {
            table
                .add(
                    &NewColumn {
                        name: name.into(),
                        field,
                    },
                    "device_id",
                    10,
                )
                .unwrap();
        }
        let condition = |tag: &str, values: NameMatcher| TagCondition {
            tag: tag.to_owned(),
            values,
        };
        let is = |value: &str| NameMatcher::listed([value.to_owned()]);
        let is_not = |value: &str| NameMatcher {
            negated: true,
            ..is(value)
        };
        let sql = |disjuncts: Vec<Vec<TagCondition>>| WhereClause(disjuncts).to_sql(&table);
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(sql(vec![]), some("true"));
        assert_eq!(
            sql(vec![vec![condition("host", is("it's"))]]),
            some(r#"((true AND (("host" = 'it''s'))))"#)
        );
        assert_eq!(
            sql(vec![vec![condition("host", is_not("a"))]]),
            some(r#"((true AND (NOT ("host" = 'a') OR "host" IS NULL)))"#)
        );
        assert_eq!(
            sql(vec![vec![condition("host", matching("^a"))]]),
            some(r#"((true AND (("host" ~ '^a'))))"#)
        );
        let either = vec![
            vec![condition("host", is("a")), condition("rack", is("b"))],
            vec![condition("rack", is_not("b"))],
        ];
        assert_eq!(sql(either), some("((true))"));
        for no_tag in ["rack", "usage"] {
            assert_eq!(sql(vec![vec![condition(no_tag, is("b"))]]), None);
        }
    }
}
