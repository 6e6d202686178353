//! Converts CSV rows to line protocol with nanosecond timestamps.

use ingest::line_protocol::Precision;
use ingest::parse_timestamp;
use model::ColumnType;
use model::escape::{push_name, push_string, push_table};

use super::records::Record;
use crate::error::{Error, Result};
use crate::item::{Batch, Item, Positions, ReadContext, Target};
use crate::layout::Row;

/// The meaning of a column. A field without a type has the type of each of its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Table,
    Tag,
    Time,
    Field(Option<ColumnType>),
    /// The name of the field whose value is in the [`Role::FieldValue`] column.
    FieldName,
    FieldValue(Option<ColumnType>),
    Ignored,
}

pub(super) struct Column {
    pub(super) name: String,
    pub(super) role: Role,
    /// The value of NULL cells.
    pub(super) default: Option<String>,
}

/// The columns of the rows below one header.
pub(super) struct RowFormat {
    /// The columns of the header, followed by constants, which have no cells.
    pub(super) columns: Vec<Column>,
    /// Number of cells in a row.
    pub(super) width: usize,
}

impl RowFormat {
    /// Appends the line for `row`. `table` applies if the row names none.
    fn push_line(
        &self,
        out: &mut String,
        row: &Row,
        table: Option<&str>,
        precision: Precision,
    ) -> Result<()> {
        let width = self.width;
        let found = row.len();
        if found != width {
            return Err(Error::invalid_input(format!(
                "expected {width} columns, found {found}"
            )));
        }

        let mut cells: Vec<(&Column, Option<&str>)> = Vec::with_capacity(self.columns.len());
        for (index, column) in self.columns.iter().enumerate() {
            let cell = row.get(index).and_then(Option::as_deref);
            cells.push((column, cell.or(column.default.as_deref())));
        }
        let find = |role: Role| {
            cells
                .iter()
                .find(|(c, _)| c.role == role)
                .map(|(_, cell)| *cell)
        };

        let Some(table) = find(Role::Table).flatten().or(table) else {
            return Err(Error::invalid_input(
                "the row names no measurement; specify --table NAME",
            ));
        };
        push_table(out, table)?;
        for &(column, cell) in cells.iter().filter(|(column, _)| column.role == Role::Tag) {
            if let Some(value) = cell.filter(|value| !value.is_empty()) {
                push_key(out, ',', &column.name)?;
                push_name(out, value)?;
            }
        }

        let mut separator = ' ';
        for &(column, cell) in &cells {
            let (name, field, cell) = match column.role {
                Role::Field(field) => (column.name.as_str(), field, cell),
                // InfluxDB writes an empty string as an empty cell.
                Role::FieldValue(field) => {
                    let name = find(Role::FieldName).flatten().unwrap_or(&column.name);
                    (name, field, cell.or(Some("")))
                }
                _ => continue,
            };

            let is_text = field == Some(ColumnType::Str);
            if let Some(cell) = cell.filter(|cell| is_text || !cell.trim().is_empty()) {
                let field = field.unwrap_or_else(|| infer_type([cell]));
                if field != ColumnType::Str && is_missing_value(cell.trim()) {
                    continue;
                }
                push_key(out, separator, name)?;
                push_value(out, name, field, cell)?;
                separator = ',';
            }
        }
        if separator != ',' {
            return Err(Error::invalid_input("the row has no field value"));
        }

        if let Some(cell) = find(Role::Time) {
            let text = cell.unwrap_or_default().trim();
            let Some(time) = parse_timestamp(text, precision) else {
                return Err(Error::invalid_input(format!(
                    "invalid time '{text:.64}': expected RFC 3339, or a number in the unit of \
                     --precision"
                )));
            };
            out.push(' ');
            out.push_str(&time.0.to_string());
        }
        out.push('\n');
        Ok(())
    }
}

/// The lines of one request.
#[derive(Default)]
pub(super) struct LineBuffer {
    text: String,
    /// The position of the record that each line of `text` comes from. A string can span lines.
    positions: Vec<u64>,
    /// Number of converted records.
    pub(super) records: u64,
}

impl LineBuffer {
    /// Converts a record, or emits its rejection.
    pub(super) fn push(
        &mut self,
        record: &Record<'_>,
        format: &RowFormat,
        context: &ReadContext,
    ) -> Result<()> {
        let start = self.text.len();
        let table = context.options.table.as_deref();
        let precision = Precision::from_name(context.precision_or_auto()).unwrap_or_default();
        let converted = match &record.cells {
            Ok(row) => format.push_line(&mut self.text, row, table, precision),
            Err(reason) => Err(Error::invalid_input(*reason)),
        };
        if let Err(reason) = converted {
            self.text.truncate(start);
            return context.reject(record.position, &reason.to_string(), record.text);
        }
        let lines = self.text[start..].matches('\n');
        self.positions.extend(lines.map(|_| record.position));
        self.records += 1;
        Ok(())
    }

    /// Emits the lines, if there are any.
    pub(super) fn emit(self, context: &ReadContext) -> Result<()> {
        if self.records == 0 {
            return Ok(());
        }
        context.emit(Item::Batch(Batch {
            target: Target::line_protocol(&context.database, "ns"),
            body: self.text.into(),
            records: self.records,
            positions: Positions::Listed(self.positions),
        }))
    }
}

fn push_key(out: &mut String, separator: char, name: &str) -> Result<()> {
    out.push(separator);
    push_name(out, name)?;
    out.push('=');
    Ok(())
}

/// Appends the value of the field `name`. A number that its integer column cannot hold is written
/// in a type that can, and the server resolves the conflict.
fn push_value(out: &mut String, name: &str, field: ColumnType, cell: &str) -> Result<()> {
    use ColumnType::{Bool, F64, I64, Str, U64};
    let text = cell.trim();
    let literal = match field {
        Str => {
            push_string(out, cell);
            return Ok(());
        }
        Bool => parse_bool(text).map(|value| value.to_string()),
        I64 if let Ok(value) = text.parse::<i64>() => Some(format!("{value}i")),
        I64 | U64 if let Ok(value) = text.parse::<u64>() => Some(format!("{value}u")),
        U64 if let Ok(value) = text.parse::<i64>() => Some(format!("{value}i")),
        I64 | U64 | F64 => {
            let value = text.parse::<f64>().ok().filter(|value| value.is_finite());
            value.map(|value| format!("{value:?}"))
        }
    };

    let Some(literal) = literal else {
        return Err(Error::invalid_input(format!(
            "invalid {} '{text:.64}' in column '{name}'",
            field.name()
        )));
    };
    out.push_str(&literal);
    Ok(())
}

fn parse_bool(text: &str) -> Option<bool> {
    let is = |word: &str| text.eq_ignore_ascii_case(word);
    (is("true") || is("false")).then(|| is("true"))
}

/// Returns whether `text` is a usual spelling of a missing number.
fn is_missing_value(text: &str) -> bool {
    let words = ["N/A", "NA", "null", "NaN"];
    words.iter().any(|word| text.eq_ignore_ascii_case(word))
}

/// Returns the type of a column. If most of its values are numbers, that is the narrowest type that
/// holds them without loss. Blank cells are ignored, and if there are no others the type is string.
pub(super) fn infer_type<'a>(cells: impl IntoIterator<Item = &'a str>) -> ColumnType {
    let cells = cells.into_iter().map(str::trim);
    let cells: Vec<&str> = cells.filter(|cell| !cell.is_empty()).collect();
    // NaN counts as a number, because only a float column has it.
    let (numbers, mut words): (Vec<&str>, Vec<&str>) = cells
        .iter()
        .copied()
        .partition(|cell| cell.parse::<f64>().is_ok());
    words.retain(|word| !is_missing_value(word));
    let all = |test: fn(&str) -> bool| numbers.iter().all(|cell| test(cell));
    if numbers.is_empty() && !words.is_empty() && words.iter().all(|w| parse_bool(w).is_some()) {
        ColumnType::Bool
    } else if numbers.len() <= words.len() || !all(|cell| !is_identifier(cell)) {
        ColumnType::Str
    } else if all(|cell| cell.parse::<i64>().is_ok()) {
        ColumnType::I64
    } else if all(|cell| cell.parse::<u64>().is_ok()) {
        ColumnType::U64
    } else {
        ColumnType::F64
    }
}

/// Returns whether `text` is digits that no integer reproduces, such as `007` or `+4930`.
fn is_identifier(text: &str) -> bool {
    let digits = text.strip_prefix('+').unwrap_or(text);
    digits.bytes().all(|byte| byte.is_ascii_digit())
        && !text
            .parse::<u64>()
            .is_ok_and(|value| value.to_string().len() == text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inferred_type_loses_no_value() {
        for (cells, expected) in [
            ("1, -2,0,", ColumnType::I64),
            ("1,18446744073709551615", ColumnType::U64),
            ("1,2.0,1e-7", ColumnType::F64),
            ("true,False", ColumnType::Bool),
            ("1,007", ColumnType::Str),
            ("+4930", ColumnType::Str),
            ("89490200001234567890", ColumnType::Str),
            ("1,true", ColumnType::Str),
            ("20.5,N/A,null", ColumnType::F64),
            ("1,2,warm", ColumnType::I64),
            ("NA,NA", ColumnType::Str),
        ] {
            assert_eq!(infer_type(cells.split(',')), expected, "{cells}");
        }
    }
}
