//! Collects the rows of JSON that fit their table as Arrow columns, so that the server need not parse
//! them again.
//!
//! A row fits if the table has each of its columns, and each value has the type of its column. The
//! server then stores the same values as for the text. Any other row is sent as text.

use std::collections::HashMap;

use arrow::array::{
    ArrayBuilder, BooleanBuilder, Float64Builder, Int64Builder, RecordBatch, StringBuilder,
    TimestampNanosecondBuilder, UInt64Builder,
};
use arrow::ipc::writer::StreamWriter;
use ingest::formats::json::{Role, RowValue, ValueKind};
use model::schema::TIME_COLUMN;
use model::{ColumnType, Timestamp};

use crate::error::Result;
use crate::item::ExistingTable;
use crate::types::MAX_FLOAT_DIGITS;

/// Maximum number of cells per value. Text is smaller for sparser rows.
const MAX_CELLS_PER_VALUE: usize = 4;
/// Maximum size of the names and values of a row. The server limits a longer one by its text.
const MAX_ROW_BYTES: usize = 16 << 10;
/// Approximate size of the description of a column in a stream.
const COLUMN_HEADER_BYTES: usize = 256;

/// The rows of one request.
///
/// For each row, call [`start_row`](Self::start_row), [`stage`](Self::stage) its values, and then
/// call [`push_row`](Self::push_row) if it [fits](Self::fits). A row that is not pushed is dropped.
pub(crate) struct TypedRows<'a> {
    /// The index in `columns` of each name.
    indexes: HashMap<&'a str, usize>,
    columns: Vec<Column<'a>>,
    times: TimestampNanosecondBuilder,
    /// The indexes of the columns that have a value.
    used: Vec<usize>,
    values: usize,
    text_bytes: usize,
    /// The number of rows that have been started.
    started_rows: u64,
    staged: Vec<StagedValue>,
    /// The size of the names and the texts of `staged`.
    staged_bytes: usize,
    /// The number of columns that `staged` adds to `used`.
    staged_new_columns: usize,
}

/// A value of the current row.
#[derive(Clone, Copy)]
pub(crate) struct StagedValue {
    /// The caller's number of the value.
    pub(crate) member: usize,
    column: usize,
    /// `None` for a tag.
    pub(crate) kind: Option<ColumnType>,
    /// The bits of a number or a boolean.
    pub(crate) bits: u64,
}

struct Column<'a> {
    name: &'a str,
    /// `None` for a tag.
    kind: Option<ColumnType>,
    /// The value of `started_rows` when a value was last staged.
    staged_in: u64,
    /// The number of rows up to its last value.
    rows: usize,
    builder: Builder,
}

enum Builder {
    F64(Float64Builder),
    I64(Int64Builder),
    U64(UInt64Builder),
    Bool(BooleanBuilder),
    Text(StringBuilder),
}

impl<'a> TypedRows<'a> {
    pub(crate) fn new(table: &'a ExistingTable) -> TypedRows<'a> {
        let columns: Vec<Column<'a>> = table
            .columns
            .iter()
            .filter(|(name, _)| !table.temporal_fields.contains_key(*name))
            .map(|(name, &kind)| Column {
                name,
                kind,
                staged_in: 0,
                rows: 0,
                builder: Builder::new(kind, 0),
            })
            .collect();
        TypedRows {
            indexes: columns.iter().map(|column| column.name).zip(0..).collect(),
            columns,
            times: TimestampNanosecondBuilder::new(),
            used: Vec::new(),
            values: 0,
            text_bytes: 0,
            started_rows: 0,
            staged: Vec::new(),
            staged_bytes: 0,
            staged_new_columns: 0,
        }
    }

    /// Returns the index of the column `name`, if it can take values.
    pub(crate) fn find(&self, name: &str) -> Option<usize> {
        self.indexes.get(name).copied()
    }

    #[inline]
    pub(crate) fn start_row(&mut self) {
        self.started_rows += 1;
        self.staged.clear();
        self.staged_bytes = 0;
        self.staged_new_columns = 0;
    }

    /// Adds `value`, which is not null, to the column with `index`. Returns `None` if the server
    /// might not store it there as it is.
    #[inline]
    pub(crate) fn stage(
        &mut self,
        index: usize,
        member: usize,
        value: &RowValue<'_>,
    ) -> Option<()> {
        let column = &mut self.columns[index];
        let is_repeated = column.staged_in == self.started_rows;
        if is_repeated || (value.role == Role::Tag) != column.kind.is_none() {
            return None;
        }

        let bits = column.kind.map_or(Some(0), |kind| to_bits(value, kind))?;
        column.staged_in = self.started_rows;
        self.staged_bytes += value.name.len() + value.text.len();
        self.staged_new_columns += usize::from(column.rows == 0);
        self.staged.push(StagedValue {
            member,
            column: index,
            kind: column.kind,
            bits,
        });
        Some(())
    }

    /// Returns the values of the current row.
    #[inline]
    pub(crate) fn staged(&self) -> &[StagedValue] {
        &self.staged
    }

    /// Returns whether the current row has a field, is short, and keeps the columns dense.
    #[inline]
    pub(crate) fn fits(&self) -> bool {
        let cells = (self.used.len() + self.staged_new_columns) * (self.times.len() + 1);
        self.staged.iter().any(|value| value.kind.is_some())
            && self.staged_bytes <= MAX_ROW_BYTES
            && cells <= MAX_CELLS_PER_VALUE * (self.values + self.staged.len())
    }

    /// Appends the current row. `text_of` returns the text of a value by the caller's number.
    #[inline]
    pub(crate) fn push_row<'t>(
        &mut self,
        time: Option<Timestamp>,
        text_of: impl Fn(usize) -> &'t str,
    ) {
        let row = self.times.len();
        for value in &self.staged {
            let column = &mut self.columns[value.column];
            if column.rows == 0 {
                self.used.push(value.column);
            }
            if column.rows < row {
                column.builder.append_nulls(row - column.rows);
            }
            column.rows = row + 1;

            match &mut column.builder {
                // The server reads -0 in JSON as 0.
                Builder::F64(builder) => builder.append_value(f64::from_bits(value.bits) + 0.0),
                Builder::I64(builder) => builder.append_value(value.bits.cast_signed()),
                Builder::U64(builder) => builder.append_value(value.bits),
                Builder::Bool(builder) => builder.append_value(value.bits != 0),
                Builder::Text(builder) => {
                    let text = text_of(value.member);
                    self.text_bytes += text.len();
                    builder.append_value(text);
                }
            }
        }
        self.values += self.staged.len();
        self.times.append_option(time.map(|time| time.0));
    }

    /// Returns the approximate size of the rows in a stream.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        (self.used.len() + 1) * self.times.len() * size_of::<u64>() + self.text_bytes
    }

    /// Removes the rows, and returns them as an IPC stream whose time is the column `time`.
    pub(crate) fn take_stream(&mut self) -> Result<Vec<u8>> {
        let rows = self.times.len();
        let capacity = self.bytes() + (self.used.len() + 1) * (COLUMN_HEADER_BYTES + rows / 8);
        self.values = 0;
        self.text_bytes = 0;

        let mut arrays = vec![(TIME_COLUMN, ArrayBuilder::finish(&mut self.times), true)];
        for index in self.used.drain(..) {
            let column = &mut self.columns[index];
            let mut builder =
                std::mem::replace(&mut column.builder, Builder::new(column.kind, rows));
            if column.rows < rows {
                builder.append_nulls(rows - column.rows);
            }
            column.rows = 0;
            arrays.push((column.name, builder.as_dyn().finish(), true));
        }

        let batch = RecordBatch::try_from_iter_with_nullable(arrays)?;
        let mut writer = StreamWriter::try_new(Vec::with_capacity(capacity), &batch.schema())?;
        writer.write(&batch)?;
        Ok(writer.into_inner()?)
    }
}

impl Builder {
    fn new(kind: Option<ColumnType>, rows: usize) -> Builder {
        match kind {
            Some(ColumnType::F64) => Builder::F64(Float64Builder::with_capacity(rows)),
            Some(ColumnType::I64) => Builder::I64(Int64Builder::with_capacity(rows)),
            Some(ColumnType::U64) => Builder::U64(UInt64Builder::with_capacity(rows)),
            Some(ColumnType::Bool) => Builder::Bool(BooleanBuilder::with_capacity(rows)),
            Some(ColumnType::Str) | None => Builder::Text(StringBuilder::with_capacity(rows, rows)),
        }
    }

    fn append_nulls(&mut self, count: usize) {
        match self {
            Builder::F64(builder) => builder.append_nulls(count),
            Builder::I64(builder) => builder.append_nulls(count),
            Builder::U64(builder) => builder.append_nulls(count),
            Builder::Bool(builder) => builder.append_nulls(count),
            Builder::Text(builder) => builder.append_nulls(count),
        }
    }

    fn as_dyn(&mut self) -> &mut dyn ArrayBuilder {
        match self {
            Builder::F64(builder) => builder,
            Builder::I64(builder) => builder,
            Builder::U64(builder) => builder,
            Builder::Bool(builder) => builder,
            Builder::Text(builder) => builder,
        }
    }
}

/// Returns the bits of `value` in a field of type `kind`, which are 0 for text. Returns `None` if it
/// has another type, or may be an integer that a float would round.
#[inline]
fn to_bits(value: &RowValue<'_>, kind: ColumnType) -> Option<u64> {
    let text = value.text;
    match (kind, value.kind) {
        (_, ValueKind::Number { is_integer: true }) if text.len() > MAX_FLOAT_DIGITS => None,
        (ColumnType::F64, ValueKind::Number { .. }) => {
            let float = value.to_float()?;
            float.is_finite().then_some(float.to_bits())
        }
        (ColumnType::I64, ValueKind::Number { .. }) => text.parse().ok().map(i64::cast_unsigned),
        (ColumnType::U64, ValueKind::Number { .. }) => text.parse().ok(),
        (ColumnType::Bool, ValueKind::Bool(value)) => Some(value.into()),
        (ColumnType::Str, ValueKind::Text) => Some(0),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use arrow::util::display::array_value_to_string;
    use ingest::formats::arrow::read_batch;
    use ingest::formats::json::Rows;
    use ingest::mapping::Mapping;

    use super::*;

    fn table() -> ExistingTable {
        let columns = [
            ("id", None),
            ("f", Some(ColumnType::F64)),
            ("i", Some(ColumnType::I64)),
            ("u", Some(ColumnType::U64)),
            ("b", Some(ColumnType::Bool)),
            ("s", Some(ColumnType::Str)),
        ];
        ExistingTable {
            columns: columns.map(|(name, kind)| (name.to_owned(), kind)).into(),
            ..ExistingTable::default()
        }
    }

    /// Appends `object` if it fits.
    fn push(typed: &mut TypedRows<'_>, object: &str) -> Option<()> {
        let mapping = Mapping::default();
        let mut rows = Rows::new(object.as_bytes(), &mapping, ["id"], None, 1 << 20);
        assert!(rows.advance(&|_| false).unwrap().1.is_ok(), "{object}");
        let values: Vec<_> = rows.row().values().collect();

        typed.start_row();
        for (member, value) in values.iter().enumerate() {
            typed.stage(typed.find(value.name)?, member, value)?;
        }
        typed.fits().then_some(())?;
        typed.push_row(Some(Timestamp(1)), |member| values[member].text);
        Some(())
    }

    /// Describes each column but the time.
    fn take(typed: &mut TypedRows<'_>) -> Vec<String> {
        let batch = read_batch(&typed.take_stream().unwrap()).unwrap();
        let columns = batch.schema_ref().fields().iter().zip(batch.columns());
        let described = columns.skip(1).map(|(field, array)| {
            let rows = 0..batch.num_rows();
            let cells = rows.map(|row| array_value_to_string(array, row).unwrap());
            format!("{}={}", field.name(), Vec::from_iter(cells).join("|"))
        });
        described.collect()
    }

    #[test]
    fn missing_values_are_null_and_each_stream_starts_empty() {
        let table = table();
        let mut typed = TypedRows::new(&table);
        push(&mut typed, r#"{"id":7,"f":-0.0,"i":-3}"#).unwrap();
        push(&mut typed, r#"{"id":"a","s":"x\"","u":4,"b":true}"#).unwrap();
        push(&mut typed, r#"{"f":25e-1,"id":"b"}"#).unwrap();
        let expected = "id=7|a|b f=0.0||2.5 i=-3|| s=|x\"| u=|4| b=|true|";
        assert_eq!(take(&mut typed).join(" "), expected);

        push(&mut typed, r#"{"i":5}"#).unwrap();
        assert_eq!(take(&mut typed), ["i=5"]);
    }

    #[test]
    fn row_that_the_server_must_convert_leaves_no_trace() {
        let table = table();
        let mut typed = TypedRows::new(&table);
        for member in [
            r#""f":"1""#,
            r#""f":NaN"#,
            r#""f":1e999"#,
            r#""f":9007199254740993"#,
            r#""i":1.5"#,
            r#""u":-1"#,
            r#""s":1"#,
            r#""b":false"#,
            r#""new":1"#,
        ] {
            let object = format!(r#"{{"id":"a","b":true,{member}}}"#);
            assert_eq!(push(&mut typed, &object), None, "{object}");
        }
        assert_eq!(push(&mut typed, r#"{"id":"a"}"#), None);

        push(&mut typed, r#"{"f":1}"#).unwrap();
        assert_eq!(take(&mut typed), ["f=1.0"]);
    }
}
