//! Converts CSV rows to line protocol with nanosecond timestamps.

use std::fmt::Write;

use model::escape::{push_name, push_string, push_table};
use model::schema::MAX_EXACT_INTEGER;
use model::{ColumnType, DeclaredType};

use super::numbers::{Number, find_literal, is_absent, overflows, standard_unit};
use super::records::{Cell, Record, trimmed};
use super::survey::{Survey, parse_bool};
use crate::error::{Error, Result};
use crate::item::{Batch, Decimal, Item, Positions, ReadContext, Target};
use crate::rows::{ColumnId, RowCheck};
use crate::text::trim;
use crate::times::push_time_part;
use crate::types::describe_rounding;

/// Maximum number of units in one request, whose URL is limited.
const MAX_REQUEST_UNITS: usize = 50;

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
    /// The decimal separator. Without one, numbers cannot have a comma.
    pub(super) decimal: Option<Decimal>,
    /// The unit that numbers may have.
    pub(super) unit: String,
    /// Whether `--type` sets the type, so that a number of another type rejects its row.
    pub(super) has_requested_type: bool,
    /// The field that takes the words of a numeric column. Without one, they reject their row.
    pub(super) words: Option<Box<Column>>,
    id: ColumnId,
    /// The name as line protocol, followed by `=`. It is empty if the name is invalid.
    key: String,
    /// The type with which the field was last added to the summary.
    listed_type: Option<ColumnType>,
}

impl Column {
    pub(super) fn new(name: String, role: Role) -> Column {
        let mut key = String::new();
        if push_name(&mut key, &name).is_ok() {
            key.push('=');
        }
        Column {
            id: ColumnId::of(&name),
            key,
            name,
            role,
            default: None,
            decimal: None,
            unit: String::new(),
            has_requested_type: false,
            words: None,
            listed_type: None,
        }
    }

    /// Returns the field that this [`Role::FieldValue`] column is in a row that has `name`.
    fn to_field(&self, name: Option<&str>, field: Option<ColumnType>) -> Box<Column> {
        Box::new(Column {
            // InfluxDB writes an empty string as an empty cell.
            default: Some(self.default.clone().unwrap_or_default()),
            ..Column::new(name.unwrap_or(&self.name).to_owned(), Role::Field(field))
        })
    }

    #[inline]
    fn value<'a>(&'a self, row: &'a [Cell<'_>], index: usize) -> Option<&'a str> {
        let cell = row.get(index).and_then(Option::as_deref);
        cell.or(self.default.as_deref())
    }

    #[inline]
    fn push_key(&self, out: &mut String, separator: char) -> Result<()> {
        if self.key.is_empty() {
            push_name(out, &self.name)?;
        }
        out.push(separator);
        out.push_str(&self.key);
        Ok(())
    }

    /// Appends the literal of a cell, without the suffix of its type. Returns that type, or `None`
    /// if the cell is absent. A number that its integer column cannot hold has a type that can, and
    /// the server resolves the conflict.
    #[inline]
    fn push_value(
        &self,
        out: &mut String,
        field: Option<ColumnType>,
        cell: &str,
    ) -> Result<Option<ColumnType>> {
        let text = trim(cell);
        let decimal = self.decimal.unwrap_or(Decimal::Point);
        let field = field.or_else(|| {
            let mut survey = Survey::default();
            survey.add(text);
            survey.column_type(decimal)
        });

        let stored = match field {
            None => return Ok(None),
            Some(ColumnType::Str) => {
                push_string(out, cell);
                field
            }
            Some(ColumnType::Bool) => parse_bool(text).map(|value| {
                out.push(if value { 't' } else { 'f' });
                ColumnType::Bool
            }),
            Some(field) => self
                .push_number(out, field, text)?
                .filter(|stored| *stored == field || !self.has_requested_type),
        };

        match field {
            Some(field) if stored.is_none() && !is_absent(text) && !overflows(text) => {
                Err(Error::invalid_input(format!(
                    "invalid {} '{text:.64}' in column '{}'",
                    field.name(),
                    self.name
                )))
            }
            _ => Ok(stored),
        }
    }

    #[inline]
    fn push_number(
        &self,
        out: &mut String,
        field: ColumnType,
        text: &str,
    ) -> Result<Option<ColumnType>> {
        if self.decimal != Some(Decimal::Comma)
            && field != ColumnType::U64
            && let Some((literal, has_fraction)) = find_literal(text)
        {
            out.push_str(literal);
            return Ok(Some(if has_fraction { ColumnType::F64 } else { field }));
        }

        let Some(number) = Number::parse(text) else {
            return Ok(None);
        };
        // The length avoids a second parse of nearly all numbers.
        if number.exponent.len() >= "e308".len() && overflows(text) {
            return Ok(None);
        }
        let is_synonym = || standard_unit(number.unit) == standard_unit(&self.unit);
        if !number.unit.is_empty() && number.unit != self.unit && !is_synonym() {
            return Err(Error::invalid_input(format!(
                "'{text:.64}' does not have the unit of column '{}': convert it",
                self.name
            )));
        }

        let start = out.len();
        let decimal = self.decimal.unwrap_or(Decimal::Point);
        if (self.decimal.is_none() && text.contains(',')) || !number.push(out, decimal) {
            return Ok(None);
        }

        let as_float = || {
            if number.is_rounded_by_float(decimal) {
                return Err(Error::invalid_input(describe_rounding(&self.name, text)));
            }
            Ok(Some(ColumnType::F64))
        };
        if field == ColumnType::F64 {
            return as_float();
        }
        if !number.exponent.is_empty() {
            let is_whole = |n: &f64| n.fract() == 0.0 && n.abs() < MAX_EXACT_INTEGER as f64;
            let Some(whole) = out[start..].parse().ok().filter(is_whole) else {
                return Ok((!number.is_code()).then_some(ColumnType::F64));
            };
            out.truncate(start);
            let _ = write!(out, "{whole}");
        }

        let literal = &out[start..];
        let is_signed = || literal.len() < 19 || literal.parse::<i64>().is_ok();
        let is_unsigned = || literal.parse::<u64>().is_ok();
        Ok(Some(match field {
            _ if literal.contains('.') => ColumnType::F64,
            ColumnType::I64 if is_signed() => ColumnType::I64,
            _ if is_unsigned() => ColumnType::U64,
            _ if is_signed() => ColumnType::I64,
            _ => return as_float(),
        }))
    }
}

/// The columns of the rows below one header.
pub(super) struct RowFormat {
    /// The columns of the header, followed by constants, which have no cells.
    pub(super) columns: Vec<Column>,
    /// Number of columns in the header.
    pub(super) width: usize,
    /// Number of cells that a row must have.
    pub(super) min_width: usize,
    /// The columns that are joined to the time. Without any, rows get their arrival time.
    pub(super) time: Vec<usize>,
}

impl RowFormat {
    /// Returns whether `row` has the cells of the header. Empty ones at the end do not count.
    #[inline]
    pub(super) fn fits(&self, row: &[Cell<'_>]) -> bool {
        let mut surplus = self.width..row.len();
        row.len() >= self.min_width && surplus.all(|index| trimmed(row, index).is_empty())
    }

    /// Returns the text of the time of `row`. `joined` holds it if it has several parts.
    #[inline]
    pub(super) fn time_text<'a>(&'a self, row: &'a [Cell<'_>], joined: &'a mut String) -> &'a str {
        let part = |index: usize| trim(self.columns[index].value(row, index).unwrap_or_default());
        if let [only] = self.time[..] {
            return part(only);
        }

        joined.clear();
        for &index in &self.time {
            if part(index).is_empty() {
                return "";
            }
            push_time_part(joined, part(index));
        }
        joined
    }

    #[inline]
    fn find<'a>(&'a self, role: Role, row: &'a [Cell<'_>]) -> Option<&'a str> {
        let index = self.columns.iter().position(|column| column.role == role)?;
        self.columns[index].value(row, index)
    }

    /// Appends the table and the tags of `row`. `table` applies if the row names none.
    fn push_series(
        &self,
        out: &mut String,
        row: &[Cell<'_>],
        table: Option<&str>,
        check: &mut RowCheck<'_>,
    ) -> Result<()> {
        let own_table = self.find(Role::Table, row);
        let Some(table) = own_table.or(table) else {
            return Err(Error::invalid_input(
                "the row names no measurement; specify --table NAME",
            ));
        };
        if is_verbatim(table) {
            out.push_str(table);
        } else {
            push_table(out, table)?;
        }
        check.tag(ColumnId::TABLE, table.as_bytes());

        for (index, column) in self.columns.iter().enumerate() {
            if column.role == Role::Tag
                && let Some(value) = column.value(row, index).filter(|value| !value.is_empty())
            {
                column.push_key(out, ',')?;
                if is_verbatim(value) {
                    out.push_str(value);
                } else {
                    push_name(out, value)?;
                }
                check.tag(column.id, value.as_bytes());
            }
        }
        Ok(())
    }

    /// Appends the fields of `row`, and returns whether it has any.
    fn push_fields(
        &mut self,
        out: &mut String,
        row: &[Cell<'_>],
        check: &mut RowCheck<'_>,
        context: &ReadContext,
    ) -> Result<bool> {
        let mut separator = ' ';
        for index in 0..self.columns.len() {
            let mut named_in_row = self.field_named_in_row(index, row);
            let mut column = named_in_row
                .as_deref_mut()
                .unwrap_or(&mut self.columns[index]);
            if column.words.is_some() && column.value(row, index).is_some_and(is_word) {
                column = column.words.as_deref_mut().expect("it was just checked");
            }
            let (Role::Field(field), Some(cell)) = (column.role, column.value(row, index)) else {
                continue;
            };

            let instant;
            let cell = match context.existing.temporal_fields.get(&column.name) {
                Some(_) if is_absent(cell.trim()) => continue,
                Some(DeclaredType::Timestamp) => {
                    instant = check.times.field_text(cell)?;
                    &instant
                }
                _ => cell,
            };

            let start = out.len();
            column.push_key(out, separator)?;
            let value_start = out.len();
            let Some(stored) = column.push_value(out, field, cell)? else {
                check.summary.absent_values += u64::from(!cell.trim().is_empty());
                out.truncate(start);
                continue;
            };

            check.field(column.id, &out.as_bytes()[value_start..]);
            match stored {
                ColumnType::I64 => out.push('i'),
                ColumnType::U64 => out.push('u'),
                _ => {}
            }
            if column.listed_type.replace(stored) != Some(stored) {
                check.summary.add_field(&column.name, stored);
            }
            separator = ',';
        }
        Ok(separator == ',')
    }

    /// Returns the field that a [`Role::FieldValue`] column is in this row.
    #[inline(always)]
    fn field_named_in_row(&self, index: usize, row: &[Cell<'_>]) -> Option<Box<Column>> {
        let column = &self.columns[index];
        let Role::FieldValue(field) = column.role else {
            return None;
        };
        Some(column.to_field(self.find(Role::FieldName, row), field))
    }

    /// Returns the names and the units of the fields whose units the table has not recorded.
    fn new_units(&self, context: &ReadContext) -> Vec<(String, String)> {
        let is_new = |column: &&Column| {
            !column.unit.is_empty() && !context.existing.units.contains_key(&column.name)
        };
        let describe = |column: &Column| (column.name.clone(), standard_unit(&column.unit));
        self.columns.iter().filter(is_new).map(describe).collect()
    }

    /// Returns the names and types of the fields of `row`.
    fn field_types(&self, row: &[Cell<'_>]) -> Vec<(String, ColumnType)> {
        let fields = (0..self.columns.len()).filter_map(|index| {
            let named_in_row = self.field_named_in_row(index, row);
            let column = named_in_row.as_deref().unwrap_or(&self.columns[index]);
            match column.role {
                Role::Field(field) => Some((column.name.clone(), field.unwrap_or(ColumnType::F64))),
                _ => None,
            }
        });
        fields.collect()
    }
}

/// Returns whether `name` is certainly valid in line protocol, and needs no escape.
#[inline]
fn is_verbatim(name: &str) -> bool {
    let is_plain = |byte: u8| matches!(byte, b'-'..=b':' | b'A'..=b'Z' | b'_' | b'a'..=b'z');
    !name.is_empty() && name.bytes().all(is_plain)
}

/// Returns whether `cell` is neither a number nor a placeholder.
pub(super) fn is_word(cell: &str) -> bool {
    Number::parse(cell.trim()).is_none() && !is_absent(cell.trim())
}

/// The lines of one request.
#[derive(Default)]
pub(super) struct LineBuffer {
    text: String,
    /// The position of the record that each line of `text` comes from. A string can span lines.
    positions: Vec<u64>,
    records: u64,
    /// The units that the request records.
    units: Vec<(String, String)>,
    joined_time: String,
}

impl LineBuffer {
    /// Creates a buffer with space for a little more than `bytes` of text.
    pub(super) fn for_about(bytes: usize) -> LineBuffer {
        LineBuffer {
            text: String::with_capacity(bytes + bytes / 8),
            ..LineBuffer::default()
        }
    }

    /// Returns the size of the text.
    pub(super) fn bytes(&self) -> usize {
        self.text.len()
    }

    /// Converts a record, skips it if it has no value, or emits its rejection.
    pub(super) fn push(
        &mut self,
        record: &Record<'_>,
        format: &mut RowFormat,
        check: &mut RowCheck<'_>,
        context: &ReadContext,
    ) -> Result<()> {
        let start = self.text.len();
        check.start_row(record.position);
        let converted = match record.cells {
            Ok(row) => self.push_line(row, format, check, context),
            Err(reason) => Err(Error::invalid_input(reason)),
        };

        if let Ok(true) = converted {
            let lines = memchr::memchr_iter(b'\n', &self.text.as_bytes()[start..]);
            self.positions.extend(lines.map(|_| record.position));
            if self.records == 0 {
                self.units = format.new_units(context);
            }
            self.records += 1;
            return Ok(());
        }

        self.text.truncate(start);
        match converted {
            Ok(_) => check.summary.empty_rows += 1,
            Err(refusal @ Error::Refused(_)) => return Err(refusal),
            Err(reason) => {
                context.reject(record.position, &reason.to_string(), record.text.as_bytes())?;
            }
        }
        Ok(())
    }

    /// Emits the lines, if there are any.
    pub(super) fn emit(self, context: &ReadContext) -> Result<()> {
        if self.records == 0 {
            return Ok(());
        }

        let target = |units: &[(String, String)]| {
            let table = context.options.table.clone();
            Target {
                table: table.filter(|_| !units.is_empty()).unwrap_or_default(),
                units: units.to_vec(),
                ..Target::line_protocol(&context.database, "ns")
            }
        };
        let mut units = self.units.chunks(MAX_REQUEST_UNITS);
        context.emit(Item::Batch(Batch {
            target: target(units.next().unwrap_or_default()),
            body: self.text.into(),
            records: self.records,
            positions: Positions::Listed(self.positions),
        }))?;

        // The other units follow in requests without rows.
        units.try_for_each(|units| {
            context.emit(Item::Batch(Batch {
                target: target(units),
                body: "#\n".into(),
                records: 0,
                positions: Positions::Listed(Vec::new()),
            }))
        })
    }

    /// Appends the line for `row`. Returns `false` if the row has no value.
    fn push_line(
        &mut self,
        row: &[Cell<'_>],
        format: &mut RowFormat,
        check: &mut RowCheck<'_>,
        context: &ReadContext,
    ) -> Result<bool> {
        if !format.fits(row) {
            return Err(Error::invalid_input(format!(
                "expected {} columns, found {}",
                format.width,
                row.len()
            )));
        }

        let out = &mut self.text;
        format.push_series(out, row, context.options.table.as_deref(), check)?;
        let time = match format.time_text(row, &mut self.joined_time) {
            "" => None,
            text => Some(check.text_time(text)?),
        };
        if !format.push_fields(out, row, check, context)? && !context.existing.is_attribute_table {
            return Ok(false);
        }

        if time.is_none() && !context.options.allows_arrival_time {
            return Err(Error::row_without_time());
        }
        if let Some(time) = check.finish_row(|| format.field_types(row))? {
            let _ = write!(out, " {}", time.0);
        }
        out.push('\n');
        Ok(true)
    }
}
