//! The columns of the tables that a statement mentions. They are found in its tokens, because it may
//! not parse.

use std::collections::HashSet;

use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use model::{Catalog, DatabaseSchema, TableSchema};

/// Maximum number of tokens that are recognized as one name.
const MAX_NAME_TOKENS: usize = 8;

/// The names of the columns that a statement may refer to.
pub(super) struct KnownColumns<'a> {
    names: HashSet<&'a str>,
    /// Whether any of them is more than one token.
    pub(super) has_compound_names: bool,
}

impl<'a> KnownColumns<'a> {
    pub(super) fn collect(
        tokens: &[&TokenWithSpan],
        catalog: &'a Catalog,
        database: &str,
    ) -> KnownColumns<'a> {
        let mut seen = HashSet::new();
        let tables = (1..=tokens.len())
            .filter_map(|end| table_at_end(&tokens[..end], catalog, database))
            .filter(|table| seen.insert(table.id));
        let columns = tables.flat_map(TableSchema::columns);
        let mut names: HashSet<&str> = columns.map(|column| &*column.name).collect();

        let views = (1..=tokens.len())
            .filter_map(|end| name_at_end(&tokens[..end], catalog, database))
            .filter_map(|(database, name)| database.plain_views.get(name));
        let mut seen = HashSet::new();
        for view in views.filter(|view| seen.insert(view.id)) {
            names.extend(view.columns.iter().map(|column| &*column.name));
        }

        let is_compound = |name: &&str| {
            name.starts_with(|c: char| c.is_ascii_digit())
                || name.contains(|c: char| !c.is_alphanumeric() && c != '_')
        };
        KnownColumns {
            has_compound_names: names.iter().any(is_compound),
            names,
        }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Returns whether `token` is a word that names a column.
    pub(super) fn contains_word(&self, token: &TokenWithSpan) -> bool {
        matches!(&token.token, Token::Word(word) if self.contains(&word.value))
    }
}

/// Returns the table that the last of `tokens` names, or the source of the view that it names.
fn table_at_end<'a>(
    tokens: &[&TokenWithSpan],
    catalog: &'a Catalog,
    database: &str,
) -> Option<&'a TableSchema> {
    let (database, name) = name_at_end(tokens, catalog, database)?;
    let view_source = || database.view(name).map(|(source, _)| source);
    let table = database.tables.get(name).or_else(view_source)?;
    Some(table)
}

/// Returns the name that the last of `tokens` may be, and the database to look it up in.
fn name_at_end<'a, 't>(
    tokens: &[&'t TokenWithSpan],
    catalog: &'a Catalog,
    database: &str,
) -> Option<(&'a DatabaseSchema, &'t str)> {
    let mut backwards = tokens.iter().rev().map(|token| &token.token);
    let (name, qualifier) = match (backwards.next()?, backwards.next(), backwards.next()) {
        (Token::Word(name), Some(Token::Period), Some(Token::Word(qualifier))) => {
            (&name.value, catalog.database(&qualifier.value))
        }
        (Token::Word(name), ..) => (&name.value, None),
        // The argument of a table function such as `latest`.
        (Token::SingleQuotedString(name), Some(Token::LParen), _) => (name, None),
        _ => return None,
    };

    let database = qualifier.or_else(|| catalog.database(database))?;
    Some((database, name))
}

/// Returns the longest name that two or more of the first `tokens` spell.
pub(super) fn longest_spelling(
    tokens: &[&TokenWithSpan],
    is_name: &dyn Fn(&str) -> bool,
) -> Option<String> {
    let mut text = tokens.first()?.token.to_string();
    let mut longest = None;
    for pair in tokens.windows(2).take(MAX_NAME_TOKENS - 1) {
        if pair[0].span.end != pair[1].span.start {
            text.push(' ');
        }
        text.push_str(&pair[1].token.to_string());
        if is_name(&text) {
            longest = Some(text.clone());
        }
    }
    longest
}
