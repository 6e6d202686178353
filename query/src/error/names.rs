//! A table, column or function that is not there: which ones are, and which may have been meant.

use datafusion::common::{Column, SchemaError};
use model::Catalog;

use crate::catalog::{CATALOG, SYSTEM};
use crate::system_tables;

/// Names that an error lists.
const MAX_LISTED: usize = 12;

/// Letters that are added, left out, changed or swapped by a slip.
const MAX_SLIPS: usize = 2;

/// What to tell instead of a `message` that a table is not found. `catalog` has no more than the asker may see.
pub(super) fn no_table(message: &str, catalog: &Catalog) -> Option<String> {
    let named = message.strip_prefix("table '")?.strip_suffix("' not found")?;
    let within = |database: &str, name| str::strip_prefix(name, database)?.strip_prefix('.');
    // Names may have dots, and DataFusion puts that of its catalog first.
    let named = within(CATALOG, named).filter(|rest| rest.contains('.')).unwrap_or(named);
    let databases = || catalog.databases.values().rev();
    let hint = if let Some(table) = within(SYSTEM, named) {
        meant_or_listed(table, &system_tables::NAMES, "tables")
    } else if let Some((database, table)) = databases().find_map(|database| Some((database, within(&database.name, named)?))) {
        let tables: Vec<&str> = database.tables.keys().map(|name| &**name).collect();
        elsewhere(table, catalog).unwrap_or_else(|| meant_or_listed(table, &tables, "tables"))
    } else {
        elsewhere(named.rsplit('.').next()?, catalog).unwrap_or_else(|| "SHOW DATABASES and SHOW TABLES tell what there is".to_owned())
    };
    Some(format!("table '{named}' not found: {hint}"))
}

fn elsewhere(table: &str, catalog: &Catalog) -> Option<String> {
    let database = catalog.databases.values().find(|database| database.tables.contains_key(table))?;
    Some(format!("database '{}' has one of that name, choose it with --db or ?db=", database.name))
}

/// What to tell of a column that is not there, or is in several tables.
pub(super) fn no_column(error: &SchemaError) -> Option<String> {
    match error {
        SchemaError::FieldNotFound { field, valid_fields } => {
            // Tables are named where the statement names one: it may be the table that is wrong.
            let written = |column: &Column| if field.relation.is_some() { column.flat_name() } else { column.name.clone() };
            let mut columns: Vec<String> = valid_fields.iter().map(written).collect();
            columns.sort_unstable();
            columns.dedup();
            let columns: Vec<&str> = columns.iter().map(String::as_str).collect();
            Some(format!("column '{}' not found: {}", written(field), meant_or_listed(&written(field), &columns, "columns")))
        }
        SchemaError::AmbiguousReference { field } if field.relation.is_none() => {
            Some(format!("column '{0}' is ambiguous: name its table, as in t.{0}", field.name))
        }
        SchemaError::DuplicateQualifiedField { qualifier, name } => {
            Some(format!("two columns are called {qualifier}.{name}: give their tables, or the columns, names of their own with AS"))
        }
        _ => None,
    }
}

/// What to tell instead of a `message` that a function is not known. DataFusion suggests one however unlike it is.
pub(super) fn no_function(message: &str) -> Option<String> {
    let (name, nearest) = message.strip_prefix("Invalid function '")?.strip_suffix("'?")?.split_once("'.\nDid you mean '")?;
    Some(match meant(name, &[nearest]) {
        Some(meant) => format!("there is no function {name}: did you mean {meant}?"),
        None => format!("there is no function {name}: SHOW FUNCTIONS tells which there are"),
    })
}

fn meant_or_listed(name: &str, known: &[&str], kind: &str) -> String {
    match (meant(name, known), known.len()) {
        (Some(meant), _) => format!("did you mean '{meant}'?"),
        (None, 0) => format!("there are no {kind} here"),
        (None, ..=MAX_LISTED) => format!("the {kind} here are {}", known.join(", ")),
        (None, all) => format!("the {kind} here are {} and {} more", known[..MAX_LISTED].join(", "), all - MAX_LISTED),
    }
}

/// The known name that differs least, if by case alone or by a slip in three letters at most.
fn meant<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    // Comparing takes the product of both lengths.
    const MAX_BYTES: usize = 64;
    let (lower, allowed) = (name.to_lowercase(), MAX_SLIPS.min(name.len() / 3));
    let alike = known.iter().filter(|known| **known != name && known.len() <= MAX_BYTES && known.len().abs_diff(name.len()) <= allowed);
    let (slips, nearest) = alike.map(|known| (strsim::osa_distance(&lower, &known.to_lowercase()), *known)).min()?;
    (slips <= allowed).then_some(nearest)
}
