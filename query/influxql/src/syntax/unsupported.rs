//! The statements of InfluxDB that are rejected by name, and what to use instead.

use super::parser::Parser;

const TOKENS: &str = "access is granted by tokens; see `alluvium token --help`";
const SHARDS: &str = "query system.shards and system.files in SQL";
const NODES: &str = "query system.nodes and system.settings in SQL, or read /metrics";
const SUBSCRIPTIONS: &str = "let the writers send their points to each destination";
const EXPLAIN: &str = "find the generated SQL in system.queries, and explain that in SQL";

/// Names and remedies. A name precedes its prefixes.
const STATEMENTS: [(&str, &str); 23] = [
    ("CREATE USER", TOKENS),
    ("DROP USER", TOKENS),
    ("SHOW USERS", TOKENS),
    ("SET PASSWORD", TOKENS),
    ("GRANT", TOKENS),
    ("REVOKE", TOKENS),
    ("SHOW GRANTS", TOKENS),
    ("CREATE SUBSCRIPTION", SUBSCRIPTIONS),
    ("DROP SUBSCRIPTION", SUBSCRIPTIONS),
    ("SHOW SUBSCRIPTIONS", SUBSCRIPTIONS),
    ("SHOW SHARD GROUPS", SHARDS),
    ("SHOW SHARDS", SHARDS),
    ("DROP SHARD", "use DELETE with a condition on time"),
    ("SHOW STATS", NODES),
    ("SHOW DIAGNOSTICS", NODES),
    ("SHOW SERVERS", NODES),
    ("SHOW DATA NODES", NODES),
    ("SHOW META NODES", NODES),
    ("DROP SERVER", "see `alluvium --help` for managing nodes"),
    ("SHOW QUERIES", "query system.queries in SQL"),
    (
        "KILL QUERY",
        "send it as SQL, with an id from system.queries",
    ),
    ("EXPLAIN ANALYZE", EXPLAIN),
    ("EXPLAIN", EXPLAIN),
];

/// The first words of InfluxQL statements that have more words in their names.
const VERBS: [&str; 4] = ["ALTER", "CREATE", "DROP", "SHOW"];

impl Parser<'_> {
    /// Returns the error for a statement that is not supported, with its name if it has one.
    pub(super) fn unsupported_statement(&mut self) -> String {
        if let Some((name, remedy)) = STATEMENTS.into_iter().find(|(name, _)| self.accept(name)) {
            return format!("{name} is not supported in InfluxQL: {remedy}");
        }
        if self.accept("from") || self.accept("import") {
            return "Flux is not supported: use InfluxQL, or SQL at POST /sql?db=… or \
                    /api/v3/query_sql"
                .to_owned();
        }

        let expected = match VERBS.into_iter().find(|verb| self.accept(verb)) {
            Some(verb) => format!("the rest of a {verb} statement"),
            None => "SELECT, DELETE, SHOW, CREATE, DROP or ALTER".to_owned(),
        };
        let error = self.unexpected(&expected);
        format!("{error}: see docs/reference/influxql.md for the statements, or use SQL")
    }
}
