//! Classifies statements, and parses those that control a session rather than the database.

use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};

use super::settings::{DEFAULT_READ_ONLY, TRANSACTION_READ_ONLY};
use crate::commands::syntax::kind::CommandKind;

/// Maximum number of tokens that are examined. Control statements are short.
const MAX_TOKENS: usize = 64;

/// The effect of a statement, which decides how a protocol runs it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum StatementKind {
    /// Nothing: the text has only whitespace, comments and semicolons.
    #[default]
    Empty,
    /// Returns rows.
    Query,
    /// Acts on the database or the node, and commits at once.
    Command(CommandKind),
    /// Acts on the session. The protocol executes it; the engine rejects it.
    Control(Control),
}

impl StatementKind {
    /// Returns whether the client needs the rows of the result: those of a query, or the id of an
    /// erasure.
    pub fn returns_rows(&self) -> bool {
        match self {
            StatementKind::Query => true,
            StatementKind::Command(kind) => kind.verb() == "ERASE",
            StatementKind::Empty | StatementKind::Control(_) => false,
        }
    }
}

/// A statement of PostgreSQL that acts on the session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Control {
    /// `SET`, or `RESET` of one setting.
    Set {
        /// The name of the setting.
        name: String,
        /// The new value; `None` for the default.
        value: Option<String>,
        /// Whether the value lasts only until the end of the transaction block.
        is_local: bool,
    },
    /// `RESET ALL`.
    ResetAll,
    /// `DISCARD ALL`.
    DiscardAll,
    /// `DEALLOCATE` of the named prepared statement, or of all.
    Deallocate(Option<String>),
    /// `BEGIN` or `START TRANSACTION`.
    Begin {
        /// The value of `transaction_read_only` that the statement specifies.
        read_only: Option<&'static str>,
    },
    /// `COMMIT` or `END`.
    Commit,
    /// `ROLLBACK` or `ABORT`.
    Rollback,
    /// `ROLLBACK TO SAVEPOINT`.
    RollbackToSavepoint,
    /// A statement that has nothing to act on, such as `UNLISTEN`, with its command tag.
    NoOp(&'static str),
}

/// Returns the text of the leading tokens. Unquoted words are in lower case, and quotes are
/// removed.
fn leading_words(tokens: &[TokenWithSpan]) -> Vec<String> {
    let words = tokens
        .iter()
        .take(MAX_TOKENS)
        .map(|token| match &token.token {
            Token::Word(word) if word.quote_style.is_none() => word.value.to_ascii_lowercase(),
            Token::Word(word) => word.value.clone(),
            Token::SingleQuotedString(text) | Token::EscapedStringLiteral(text) => text.clone(),
            other => other.to_string(),
        });
    words.collect()
}

/// Returns the kind of the statement `sql`, which consists of `tokens`.
pub(super) fn classify(sql: &str, tokens: &[TokenWithSpan]) -> StatementKind {
    let words = leading_words(tokens);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match (parse_control(&words), CommandKind::of(sql)) {
        (Some(control), _) => StatementKind::Control(control),
        (None, Some(kind)) if kind.verb() != "SHOW" => StatementKind::Command(kind),
        (None, _) => StatementKind::Query,
    }
}

fn parse_control(words: &[&str]) -> Option<Control> {
    Some(match words {
        ["begin", ..] | ["start", "transaction", ..] => Control::Begin {
            read_only: access_mode(words),
        },
        // Ending the block instead would drop its READ ONLY.
        ["commit" | "end" | "rollback" | "abort", .., "and", "chain"] => return None,
        ["commit" | "end", ..] => Control::Commit,
        ["rollback", rest @ ..] if rest.contains(&"to") => Control::RollbackToSavepoint,
        ["rollback" | "abort", ..] => Control::Rollback,
        ["savepoint", _] => Control::NoOp("SAVEPOINT"),
        ["release", ..] => Control::NoOp("RELEASE"),
        ["discard", "all"] => Control::DiscardAll,
        ["discard", _] => Control::NoOp("DISCARD"),
        ["deallocate", .., "all"] => Control::Deallocate(None),
        ["deallocate", .., name] => Control::Deallocate(Some((*name).to_owned())),
        // pandas sends this for the index of a data frame. An index changes no result.
        ["create", "index", ..] => Control::NoOp("CREATE INDEX"),
        ["unlisten", _] => Control::NoOp("UNLISTEN"),
        ["reset", "all"] => Control::ResetAll,
        ["reset", name @ ..] if !name.is_empty() => Control::Set {
            name: setting_name(name),
            value: None,
            is_local: false,
        },
        ["set", "local", rest @ ..] => parse_set(rest, true)?,
        ["set", "session", rest @ ..] | ["set", rest @ ..] => parse_set(rest, false)?,
        _ => return None,
    })
}

fn parse_set(words: &[&str], is_local: bool) -> Option<Control> {
    let (name, value) = match words {
        [scope @ ("transaction" | "characteristics"), modes @ ..]
            if let Some(mode) = access_mode(modes) =>
        {
            let name = match *scope {
                "transaction" => TRANSACTION_READ_ONLY,
                _ => DEFAULT_READ_ONLY,
            };
            return Some(Control::Set {
                name: name.to_owned(),
                value: Some(mode.to_owned()),
                is_local: false,
            });
        }
        ["transaction" | "characteristics" | "constraints", ..]
        | ["role", "none"]
        | ["authorization", "default"] => return Some(Control::NoOp("SET")),
        ["time", "zone", "local"] => ("timezone".to_owned(), &["default"][..]),
        // The fields that follow, as in `HOUR TO MINUTE`, are those of an offset anyway.
        ["time", "zone", "interval", _, ..] => ("timezone".to_owned(), &words[2..4]),
        ["time", "zone", value @ ..] => ("timezone".to_owned(), value),
        ["names", value @ ..] => ("client_encoding".to_owned(), value),
        ["schema", value @ ..] => ("search_path".to_owned(), value),
        _ => {
            let separator = words.iter().position(|word| matches!(*word, "=" | "to"))?;
            (setting_name(&words[..separator]), &words[separator + 1..])
        }
    };
    let value = (!matches!(value, ["default"])).then(|| value.concat());
    Some(Control::Set {
        name,
        value,
        is_local,
    })
}

/// Returns the value of `transaction_read_only` for a list of transaction modes, if it has one.
fn access_mode(modes: &[&str]) -> Option<&'static str> {
    modes.windows(2).rev().find_map(|mode| match mode {
        ["read", "only"] => Some("on"),
        ["read", "write"] => Some("off"),
        _ => None,
    })
}

fn setting_name(words: &[&str]) -> String {
    match words {
        ["transaction", "isolation", "level"] => "transaction_isolation".to_owned(),
        // This also turns `TIME ZONE` into `timezone`.
        _ => words.concat().to_ascii_lowercase(),
    }
}

/// Returns the query for PostgreSQL's `SHOW name`, or `None` for any other statement.
pub(super) fn show_setting_query(tokens: &[TokenWithSpan]) -> Option<String> {
    if leading_words(tokens.get(..1)?) != ["show"] {
        return None;
    }
    let words = leading_words(&tokens[1..]);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words[..] {
        []
        | [
            "databases" | "tables" | "columns" | "queries" | "functions" | "create",
            ..,
        ] => None,
        ["all"] => Some("SELECT name, setting FROM pg_settings ORDER BY name".to_owned()),
        _ => {
            let name = setting_name(&words).replace(['\'', '"'], "");
            let column = if name == "timezone" {
                "TimeZone"
            } else {
                &name
            };
            Some(format!("SELECT current_setting('{name}') AS \"{column}\""))
        }
    }
}
