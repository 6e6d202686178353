//! Finds the table that a statement reads, for result formats that name the table and its tags.
//!
//! The search uses tokens, because a cached or forwarded statement is not planned on this node.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Token, Tokenizer};
use model::{Catalog, TableSchema};

use super::dialect::AlluviumDialect;

/// The table that the rows of a result come from.
#[derive(Debug)]
pub struct SourceTable {
    /// Name of the table.
    pub name: Arc<str>,
    /// The names of the table's tags, and the aliases that the statement gives them.
    pub tags: HashSet<String>,
}

/// Returns the table after `FROM` and `JOIN`, or `None` unless there is exactly one. `database` is
/// the database of unqualified names.
pub fn find_source_table(sql: &str, catalog: &Catalog, database: &str) -> Option<SourceTable> {
    let dialect = AlluviumDialect::default();
    let mut tokens = Tokenizer::new(&dialect, sql).tokenize().ok()?;
    tokens.retain(|token| !matches!(token, Token::Whitespace(_)));

    let mut tables = (0..tokens.len()).filter_map(|at| match &tokens[at..] {
        [Token::Word(word), rest @ ..] if matches!(word.keyword, Keyword::FROM | Keyword::JOIN) => {
            resolve(rest, catalog, database)
        }
        _ => None,
    });
    let table = tables.next()?;
    if tables.any(|other| other.id != table.id) {
        return None;
    }

    let mut tags: HashSet<String> = table.tags().iter().map(|c| c.name.to_string()).collect();
    for window in tokens.windows(3) {
        if let [Token::Word(column), Token::Word(word), Token::Word(alias)] = window
            && word.keyword == Keyword::AS
            && tags.contains(&column.value)
        {
            tags.insert(alias.value.clone());
        }
    }

    let name = table.name.clone();
    Some(SourceTable { name, tags })
}

/// Looks up the table at the start of `tokens`: `t`, `d.t` or `latest(t)`.
fn resolve<'a>(tokens: &[Token], catalog: &'a Catalog, database: &str) -> Option<&'a TableSchema> {
    let tokens = match tokens {
        [Token::Word(_), Token::LParen, argument @ ..] => argument,
        // The catalog has only one name.
        [_, Token::Period, _, Token::Period, ..] => &tokens[2..],
        _ => tokens,
    };
    let (database, table) = match tokens {
        [Token::Word(database), Token::Period, Token::Word(table), ..] => {
            (database.value.as_str(), table)
        }
        [Token::Word(table), ..] => (database, table),
        _ => return None,
    };
    let table = catalog
        .database(database)?
        .tables
        .get(table.value.as_str())?;
    Some(table.as_ref())
}
