//! The types that `--type` gives new columns.

use ingest::formats::json::{RowValue, ValueKind};
use ingest::mapping::{QuotedNumbers, is_absent_text};
use model::ColumnType;
use model::schema::sql_name;
use model::text::shell_word;

use crate::error::{Error, Result};
use crate::item::ReadContext;

/// Number of digits up to which a float holds every integer.
pub(crate) const MAX_FLOAT_DIGITS: usize = 15;

/// Parses a value of `--type`. The type has its name in SQL or in `system.columns`.
///
/// # Errors
///
/// Returns the remedy if `text` is not `NAME=TYPE`.
pub fn parse_column_type(text: &str) -> Result<(String, ColumnType), &'static str> {
    const REMEDY: &str = "use NAME=TYPE with text, double, bigint, unsigned or boolean; a tag \
                          needs --tags, and another type CREATE TABLE";
    let (name, type_name) = text.rsplit_once('=').ok_or(REMEDY)?;
    let kind = match type_name.trim().to_ascii_lowercase().as_str() {
        "text" | "string" | "varchar" => ColumnType::Str,
        "double" | "double precision" | "float" | "real" => ColumnType::F64,
        "bigint" | "integer" | "int" => ColumnType::I64,
        "unsigned" | "bigint unsigned" => ColumnType::U64,
        "boolean" | "bool" => ColumnType::Bool,
        _ => return Err(REMEDY),
    };
    Ok((name.to_owned(), kind))
}

/// Returns the flag that gives the column `name` a type, quoted for a shell.
pub(crate) fn type_flag(name: &str, kind: ColumnType) -> String {
    let type_name = match kind {
        ColumnType::U64 => kind.name().to_owned(),
        _ => kind.sql_name().to_ascii_lowercase(),
    };
    format!("--type {}={type_name}", shell_word(name))
}

/// Returns whether the types are equal, or both are numeric.
pub(crate) fn is_same_family(a: ColumnType, b: ColumnType) -> bool {
    a == b || (is_number(a) && is_number(b))
}

pub(crate) fn is_number(kind: ColumnType) -> bool {
    kind == ColumnType::F64 || kind.is_integer()
}

/// Returns whether the integer `digits` is neither the value of a float nor its shortest spelling.
pub(crate) fn is_rounded_by_float(digits: &str) -> bool {
    let digits = digits.trim_start_matches(['-', '0']);
    let differs = |float: f64| format!("{float:.0}") != digits && float.to_string() != digits;
    digits.parse().is_ok_and(differs)
}

/// Returns the problem of an integer that the float column `name` would round, with the remedy.
pub(crate) fn describe_rounding(name: &str, text: &str) -> String {
    format!(
        "'{text:.64}' would be rounded in the float column '{name}': store it in a new column with {}",
        type_flag(name, ColumnType::Str)
    )
}

impl ReadContext {
    /// Returns the type that `--type` gives the column `name`.
    pub(crate) fn stated_type(&self, name: &str) -> Option<ColumnType> {
        let mut types = self.options.types.iter();
        types
            .rfind(|(column, _)| column == name)
            .map(|(_, kind)| *kind)
    }

    /// Fails if `--type` names a column that neither the file nor the table has, or contradicts the
    /// table. `names` are those under which the columns of the file are stored.
    pub(crate) fn check_stated_types(&self, names: &[&str]) -> Result<()> {
        for (name, kind) in &self.options.types {
            match self.existing.columns.get(name) {
                None if !names.contains(&name.as_str()) => {
                    return Err(Error::ColumnNotFound {
                        column: name.clone(),
                        available: names.iter().map(|name| (*name).to_owned()).collect(),
                    });
                }
                Some(Some(existing)) if !is_same_family(*existing, *kind) => {
                    let table = self.options.table.as_deref().unwrap_or_default();
                    return Err(Error::refused(format!(
                        "column '{name}' exists with the type {}, and --type applies only to a new \
                         column: leave it out. If an import that stopped has added the column, \
                         first run ALTER TABLE {} DROP COLUMN {}",
                        existing.sql_name(),
                        sql_name(table),
                        sql_name(name)
                    )));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Fails if `--type` contradicts the table, or names a type that JSON cannot give a new column.
    pub(crate) fn check_stated_json_types(&self) -> Result<()> {
        let types = &self.options.types;
        let names: Vec<&str> = types.iter().map(|(name, _)| name.as_str()).collect();
        self.check_stated_types(&names)?;

        let reads_quoted = self.options.mapping.quoted_numbers == Some(QuotedNumbers::Number);
        for (name, kind) in types {
            let is_possible = !kind.is_integer() && !(reads_quoted && *kind == ColumnType::Str);
            if !is_possible && !self.existing.columns.contains_key(name) {
                return Err(Error::refused(format!(
                    "{} does not apply to JSON, whose numbers start a DOUBLE column: declare the \
                     column first, with CREATE TABLE or ALTER TABLE … ADD COLUMN",
                    type_flag(name, *kind)
                )));
            }
        }
        Ok(())
    }
}

/// Returns a value of JSON with or without quotes, as the `stated` type needs. Fails if it is not of
/// that type.
#[inline(always)]
pub(crate) fn with_stated_type(
    value: RowValue<'_>,
    stated: Option<ColumnType>,
) -> Result<RowValue<'_>> {
    match stated {
        Some(stated) => convert_to_type(value, stated),
        None => Ok(value),
    }
}

fn convert_to_type(value: RowValue<'_>, stated: ColumnType) -> Result<RowValue<'_>> {
    let text = value.text;
    let kind = match (stated, value.kind) {
        (_, ValueKind::Null | ValueKind::Placeholder) => value.kind,
        (ColumnType::Str, _) => ValueKind::Text,
        _ if is_absent_text(text, Some(stated)) => ValueKind::Null,
        (ColumnType::Bool, _) if matches!(text, "true" | "false") => {
            ValueKind::Bool(text == "true")
        }
        _ if is_number(stated) && text.parse::<serde_json::Number>().is_ok() => ValueKind::Number {
            is_integer: !text.contains(['.', 'e', 'E']),
        },
        _ => {
            return Err(Error::invalid_input(format!(
                "invalid {} '{text:.64}' in column '{}'",
                stated.name(),
                value.name
            )));
        }
    };
    let text = if kind == ValueKind::Null {
        "null"
    } else {
        text
    };
    Ok(RowValue {
        kind,
        text,
        ..value
    })
}
