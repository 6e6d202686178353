//! Names that need double quotes: keywords such as `interval`, and names such as `pm2.5`.
//!
//! Devices choose the names, so users often write them without quotes. The parser then fails, or
//! reads something else: `interval - 1` as an interval, and `1h_rain` as `1 AS h_rain`. Before it
//! runs, each such name is therefore quoted or, if both readings are possible, rejected. Any other
//! error gets a [hint](quoting_hint) that shows the quotes.
//!
//! | Module | Contents |
//! |---|---|
//! | `operands` | finds the names among the operands of a statement |
//! | `keywords` | the keywords that the parser does not accept as a name |
//! | `known` | the columns of the tables that a statement mentions |

mod keywords;
mod known;
mod operands;

use std::collections::BTreeSet;

use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use model::Catalog;
use model::text::quote_identifier;

use self::known::{KnownColumns, longest_spelling};
use self::operands::find_operand_keywords;
use crate::Result;

/// Maximum number of names in a hint.
const MAX_HINTED_NAMES: usize = 3;

/// Quotes the keywords that a query uses as names. `database` is that of unqualified tables, and
/// `tokens` must contain no whitespace.
///
/// # Errors
///
/// Fails if the name of a column also has another meaning in its place, such as `current_time`.
pub fn quote_keyword_names(
    tokens: &mut [TokenWithSpan],
    catalog: &Catalog,
    database: &str,
) -> Result<()> {
    let read: Vec<&TokenWithSpan> = tokens.iter().collect();
    let columns = KnownColumns::collect(&read, catalog, database);
    for index in find_operand_keywords(&read, &columns)?.names {
        let token = &mut tokens[index].token;
        *token = Token::make_word(&token.to_string(), Some('"'));
    }
    Ok(())
}

/// Returns a hint for a failed statement, if it has the name of a column or table that was not read
/// as one. `tokens` must contain no whitespace.
pub fn quoting_hint(tokens: &[TokenWithSpan], catalog: &Catalog, database: &str) -> Option<String> {
    let tokens: Vec<&TokenWithSpan> = tokens.iter().collect();
    let columns = KnownColumns::collect(&tokens, catalog, database);
    let keywords = find_operand_keywords(&tokens, &columns).ok()?.others;
    let tables = catalog.database(database);
    let is_name = |text: &str| columns.contains(text) || tables.is_some_and(|d| d.has_name(text));

    let keywords = keywords
        .iter()
        .map(|&index| tokens[index].token.to_string());
    let spellings = (0..tokens.len()).filter_map(|at| longest_spelling(&tokens[at..], &is_name));
    let names: BTreeSet<String> = keywords
        .filter(|word| is_name(word))
        .chain(spellings)
        .collect();

    let names: Vec<String> = names
        .iter()
        .take(MAX_HINTED_NAMES)
        .map(|name| quote_identifier(name))
        .collect();
    (!names.is_empty()).then(|| format!("as a name, write {} in double quotes", names.join(" or ")))
}
