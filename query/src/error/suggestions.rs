//! Suggestions for unknown tables, columns and functions: a similar name, or the list of valid
//! names.

use datafusion::common::{Column, SchemaError};
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use model::Catalog;
use model::schema::sql_name;

use crate::names::{CATALOG, SYSTEM, SYSTEM_TABLES};

/// Maximum number of names listed in an error.
const MAX_LISTED: usize = 12;

/// Maximum edit distance of a suggestion (insertions, deletions, substitutions and transpositions).
const MAX_EDIT_DISTANCE: usize = 2;

/// Returns the message for a missing table, with a suggestion. `catalog` must contain only what the
/// client may see.
pub(super) fn table_not_found(qualified_name: &str, catalog: &Catalog) -> String {
    let strip_qualifier =
        |database: &str, name| str::strip_prefix(name, database)?.strip_prefix('.');
    // Names may contain dots, and DataFusion prefixes them with the catalog name.
    let qualified_name = strip_qualifier(CATALOG, qualified_name)
        .filter(|rest| rest.contains('.'))
        .unwrap_or(qualified_name);

    let databases = || catalog.databases.values().rev();
    let hint = if let Some(table) = strip_qualifier(SYSTEM, qualified_name) {
        suggest_or_list(table, &SYSTEM_TABLES.map(|(name, _)| name), "tables")
    } else if let Some((database, table)) = databases()
        .find_map(|database| Some((database, strip_qualifier(&database.name, qualified_name)?)))
    {
        let tables: Vec<&str> = database.tables.keys().map(|name| &**name).collect();
        suggest_other_database(table, catalog)
            .unwrap_or_else(|| suggest_or_list(table, &tables, "tables"))
    } else {
        let table = qualified_name.rsplit('.').next().unwrap_or_default();
        suggest_other_database(table, catalog).unwrap_or_else(|| {
            "use SHOW DATABASES and SHOW TABLES to list the available names".to_owned()
        })
    };

    format!("table '{qualified_name}' not found: {hint}")
}

fn suggest_other_database(table: &str, catalog: &Catalog) -> Option<String> {
    let database = catalog
        .databases
        .values()
        .find(|database| database.tables.contains_key(table))?;
    Some(format!(
        "database '{}' has a table of that name; select it with --db or ?db=",
        database.name
    ))
}

/// Returns the message for an unknown, ambiguous or duplicate column.
pub(super) fn column_error(error: &SchemaError) -> Option<String> {
    match error {
        SchemaError::FieldNotFound {
            field,
            valid_fields,
        } => {
            // Qualify the candidates if the statement qualifies the column, because the table name
            // may be the mistake.
            let display_name = |column: &Column| {
                if field.relation.is_some() {
                    column.flat_name()
                } else {
                    column.name.clone()
                }
            };

            let mut columns: Vec<String> = valid_fields.iter().map(display_name).collect();
            columns.sort_unstable();
            columns.dedup();
            let columns: Vec<&str> = columns.iter().map(String::as_str).collect();
            Some(format!(
                "column '{}' not found: {}",
                display_name(field),
                suggest_or_list(&display_name(field), &columns, "columns")
            ))
        }
        SchemaError::AmbiguousReference { field } if field.relation.is_none() => Some(format!(
            "column '{0}' is ambiguous: qualify it with its table, as in t.{0}",
            field.name
        )),
        SchemaError::DuplicateQualifiedField { qualifier, name } => Some(format!(
            "duplicate column name {qualifier}.{name}: alias the tables or the columns with AS"
        )),
        _ => None,
    }
}

/// Rewrites an unknown-function `message`. DataFusion always suggests a function, however
/// dissimilar.
pub(super) fn unknown_function(message: &str) -> Option<String> {
    let (name, nearest) = message
        .strip_prefix("Invalid function '")?
        .strip_suffix("'?")?
        .split_once("'.\nDid you mean '")?;
    Some(match closest_name(name, &[nearest]) {
        Some(suggestion) => format!("unknown function {name}: did you mean {suggestion}?"),
        None => {
            format!("unknown function {name}: use SHOW FUNCTIONS to list the available functions")
        }
    })
}

fn suggest_or_list(name: &str, candidates: &[&str], kind: &str) -> String {
    match (closest_name(name, candidates), candidates.len()) {
        (Some(suggestion), _) => format!("did you mean '{suggestion}'?"),
        (None, 0) => format!("there are no {kind}"),
        (None, ..=MAX_LISTED) => format!("available {kind} are {}", candidates.join(", ")),
        (None, count) => format!(
            "available {kind} are {} and {} more",
            candidates[..MAX_LISTED].join(", "),
            count - MAX_LISTED
        ),
    }
}

/// Returns the closest candidate, ignoring case, if it has at most one edit per three characters.
fn closest_name<'a>(name: &str, candidates: &[&'a str]) -> Option<&'a str> {
    // The edit distance takes time proportional to the product of both lengths.
    const MAX_BYTES: usize = 64;
    let lower = name.to_lowercase();
    let max_distance = MAX_EDIT_DISTANCE.min(name.len() / 3);
    let similar = candidates.iter().filter(|candidates| {
        **candidates != name
            && candidates.len() <= MAX_BYTES
            && candidates.len().abs_diff(name.len()) <= max_distance
    });
    let (distance, nearest) = similar
        .map(|candidates| {
            (
                strsim::osa_distance(&lower, &candidates.to_lowercase()),
                *candidates,
            )
        })
        .min()?;
    (distance <= max_distance).then_some(nearest)
}

/// Returns the message for the missing `column`, if it is a tag that a call of `device_state` among
/// `tokens` leaves out. `database` is that of unqualified tables.
pub(super) fn omitted_tag(
    column: &str,
    tokens: &[TokenWithSpan],
    catalog: &Catalog,
    database: &str,
) -> Option<String> {
    let tokens: Vec<&Token> = tokens.iter().map(|token| &token.token).collect();
    (0..tokens.len()).find_map(|index| {
        let [Token::Word(function), Token::LParen, ref rest @ ..] = tokens[index..] else {
            return None;
        };
        let (database, table) = match rest {
            _ if !function.value.eq_ignore_ascii_case("device_state") => return None,
            [Token::Word(database), Token::Period, Token::Word(table), ..] => {
                (&*database.value, &*table.value)
            }
            [Token::Word(table), ..] => (database, &*table.value),
            _ => return None,
        };

        let table = catalog.database(database)?.tables.get(table)?;
        let unqualified = || table.column(column.split_once('.')?.1);
        let tag = table.column(column).or_else(unqualified)?;
        let device_tag = table.device_column()?;
        let is_argument =
            |token: &&Token| matches!(token, Token::Word(word) if *word.value == *tag.name);
        let mut arguments = rest
            .iter()
            .skip(1)
            .take_while(|token| ***token != Token::RParen);
        if !tag.is_tag() || tag == device_tag || arguments.any(is_argument) {
            return None;
        }

        let [table, tag, device_tag] =
            [&table.name, &tag.name, &device_tag.name].map(|name| sql_name(name));
        Some(format!(
            "tag {tag} is not a column of device_state({table}), because a device may have rows \
             with several values of it: use device_state({table}, {tag}) for one row per value, or \
             SELECT {device_tag}, last({tag}, time) FROM {table} GROUP BY {device_tag} for the \
             current one"
        ))
    })
}
