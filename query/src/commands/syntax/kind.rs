//! The properties of a command that are needed before it is parsed.
//!
//! Admission runs on an I/O thread, so they follow from the leading words alone.

/// The number of words in the longest name, `CREATE OR REPLACE MATERIALIZED VIEW`.
const MAX_WORDS: usize = 5;

/// The kind of a statement that is not a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandKind {
    /// The leading keywords in upper case, such as `DROP TABLE`.
    pub tag: String,
    /// Whether it changes data or schemas, which no `ROLLBACK` undoes.
    pub is_change: bool,
    /// Whether it may remove data.
    pub is_destructive: bool,
}

impl CommandKind {
    /// Returns the kind of the statement `sql`, or `None` if it may be a query.
    pub(crate) fn of(sql: &str) -> Option<CommandKind> {
        let words = Vec::from_iter(leading_words(sql).take(MAX_WORDS));
        let mut words = Vec::from_iter(words.iter().map(String::as_str));
        if words.starts_with(&["CREATE", "OR", "REPLACE"]) {
            words.drain(1..3);
        }
        if words.starts_with(&["CREATE", "ATTRIBUTE"]) {
            words.remove(1);
        }

        let (tag, is_change, is_destructive) = match words[..] {
            ["FLUSH" | "COMPACT", ..] => (&words[..1], false, false),
            ["KILL" | "SHOW", _, ..] => (&words[..2], false, false),
            ["INSERT" | "UNDROP", ..] => (&words[..1], true, false),
            ["COPY", ..] => (&["COPY FROM"][..], true, false),
            ["CREATE", "MATERIALIZED", _, ..] => (&words[..3], true, false),
            ["DROP" | "ALTER", "MATERIALIZED", _, ..] => (&words[..3], true, true),
            ["CREATE", _, ..] => (&words[..2], true, false),
            ["UPDATE" | "DELETE" | "ERASE" | "PURGE", ..] => (&words[..1], true, true),
            ["DROP" | "ALTER", _, ..] => (&words[..2], true, true),
            _ => return None,
        };
        Some(CommandKind {
            tag: tag.join(" "),
            is_change,
            is_destructive,
        })
    }

    /// Returns the first keyword.
    pub(crate) fn verb(&self) -> &str {
        self.tag.split(' ').next().unwrap_or_default()
    }

    /// Returns whether its duration can depend on the amount of data.
    pub(crate) fn is_maintenance(&self) -> bool {
        matches!(
            self.verb(),
            "FLUSH" | "COMPACT" | "DELETE" | "UPDATE" | "UNDROP" | "ERASE" | "ALTER" | "COPY"
        )
    }

    /// Returns whether administrators need it when the concurrency limit is reached.
    pub(crate) fn is_query_management(&self) -> bool {
        matches!(&*self.tag, "SHOW QUERIES" | "KILL QUERY")
    }
}

/// Returns the words before the first other token, in upper case.
fn leading_words(mut rest: &str) -> impl Iterator<Item = String> {
    std::iter::from_fn(move || {
        let is_boundary = |c: char| !c.is_alphanumeric() && !"_$#@".contains(c);
        let text = skip_comments(rest);
        let word = text.split(is_boundary).next()?;
        rest = &text[word.len()..];
        (!word.is_empty()).then(|| word.to_ascii_uppercase())
    })
}

/// Removes the leading whitespace and comments. Block comments nest.
fn skip_comments(text: &str) -> &str {
    let mut rest = text.chars();
    let mut depth = 0_usize;
    loop {
        let text = rest.as_str();
        match (rest.next(), rest.as_str().bytes().next()) {
            (Some('/'), Some(b'*')) => depth += 1,
            (Some('*'), Some(b'/')) if depth > 0 => depth -= 1,
            (Some('-'), Some(b'-')) if depth == 0 => {
                rest.find(|&c| c == '\n');
                continue;
            }
            (Some(c), _) if depth > 0 || c.is_whitespace() => continue,
            _ => return text,
        }
        rest.next();
    }
}

#[cfg(test)]
mod tests {
    use cluster::Permission;
    use proptest::prelude::*;
    use sql::limits::tokenize;

    use super::*;
    use crate::commands::syntax::parser::{self, Command};

    const COMMANDS: [&str; 36] = [
        "FLUSH",
        "COMPACT TABLE t",
        "CREATE DATABASE d",
        "CREATE TABLE t (time TIMESTAMP, v DOUBLE)",
        "CREATE ATTRIBUTE TABLE t (k TAG, v DOUBLE)",
        "CREATE TABLE t AS SELECT 1",
        "INSERT INTO t VALUES (1)",
        "COPY t FROM STDIN",
        "DROP DATABASE d",
        "DROP TABLE t",
        "ALTER DATABASE d SET retention = '1d'",
        "ALTER DATABASE d ALLOW DEVICE 'a'",
        "UNDROP TABLE t",
        "PURGE DROPPED 7",
        "ALTER TABLE t DROP COLUMN v",
        "ALTER MATERIALIZED VIEW v RENAME TO w",
        "DELETE FROM t",
        "UPDATE t SET v = 1",
        "ERASE DEVICE 'a'",
        "CREATE MATERIALIZED VIEW v AS SELECT 1",
        "DROP MATERIALIZED VIEW v",
        "CREATE VIEW v AS SELECT 1",
        "CREATE OR REPLACE VIEW v AS SELECT 1",
        "DROP VIEW v",
        "SHOW CREATE TABLE t",
        "CREATE ALERT a EVERY '30s' AS SELECT 1",
        "CREATE OR REPLACE ALERT a EVERY '30s' AS SELECT 1",
        "DROP ALERT a",
        "CREATE REPLICATION r FROM DATABASE d TO centre WITH (start = 'now')",
        "ALTER REPLICATION r RESEND FROM '2026-03-01'",
        "DROP REPLICATION r",
        "KILL QUERY 7",
        "SHOW QUERIES",
        "SHOW TABLES",
        "SHOW DATABASES",
        "SHOW COLUMNS FROM t",
    ];
    const SEPARATORS: [&str; 7] = [
        " ",
        "\r\n\t",
        "\u{a0}",
        "-- nightly; FLUSH /*\n",
        "/**/",
        "/* a /* SELECT */ -- b */",
        "/*! DELETE */",
    ];

    fn parse(sql: &str) -> Option<Command> {
        parser::parse(&tokenize(sql, usize::MAX).unwrap(), "d", None).unwrap()
    }

    /// Returns the tag, and whether `command` is a change and maintenance.
    fn expected_kind(command: &Command) -> (&'static str, bool, bool) {
        match command {
            Command::Flush { .. } | Command::Compact { .. } => (command.name(), false, true),
            Command::KillQuery { .. } | Command::Show { .. } | Command::ShowCreate { .. } => {
                (command.name(), false, false)
            }
            Command::Copy(_) => ("COPY FROM", true, true),
            Command::Erase(_) => ("ERASE", true, true),
            Command::AllowDevices { .. } => ("ALTER DATABASE", true, true),
            Command::PurgeDropped { .. } => ("PURGE", true, false),
            Command::Replication(_) => (command.name(), true, command.name().starts_with("ALTER")),
            Command::AlterDatabase { .. }
            | Command::AlterTable(_)
            | Command::Undrop(_)
            | Command::Delete(_)
            | Command::Update(_) => (command.name(), true, true),
            Command::CreateDatabase { .. }
            | Command::CreateTable { .. }
            | Command::Insert(_)
            | Command::DropDatabase { .. }
            | Command::DropTable { .. }
            | Command::CreateView(_)
            | Command::DropView { .. }
            | Command::CreatePlainView(_)
            | Command::DropPlainView { .. }
            | Command::CreateAlert(_)
            | Command::DropAlert { .. } => (command.name(), true, false),
        }
    }

    #[test]
    fn kind_agrees_with_the_parser_for_every_command() {
        for (text, separator) in COMMANDS.iter().flat_map(|c| SEPARATORS.map(|s| (c, s))) {
            let sql = format!(" {text};").replace(' ', separator).to_lowercase();
            let command = parse(&sql).unwrap_or_else(|| panic!("{sql}"));
            let kind = CommandKind::of(&sql).unwrap_or_else(|| panic!("{sql}"));

            let (tag, is_change, is_maintenance) = expected_kind(&command);
            assert!(kind.tag.starts_with(tag), "{sql}: {kind:?}");
            assert_eq!(kind.is_change, is_change, "{sql}");
            assert_eq!(kind.is_maintenance(), is_maintenance, "{sql}");
            assert_eq!(
                kind.is_query_management(),
                ["KILL QUERY 7", "SHOW QUERIES"].contains(text),
                "{sql}"
            );
            let needs_admin = command.required_permission("d", None).0 == Permission::Admin;
            assert!(needs_admin || !kind.is_destructive, "{sql}");
        }
    }

    proptest! {
        #[test]
        fn leading_words_are_those_of_the_tokenizer(
            sql in r#"(flush|é|_|\$|/\*|\*/|--|[-/*!";( \n\r]){0,12}"#
        ) {
            let Ok(tokens) = tokenize(&sql, usize::MAX) else {
                return Ok(());
            };
            let is_flush = tokens.first().is_some_and(|first| first.to_string() == "flush");
            prop_assert_eq!(CommandKind::of(&sql).is_some(), is_flush);
        }
    }
}
