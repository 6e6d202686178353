//! The rows of a live subscription as JSON, for HTTP and MQTT.
//!
//! A row looks like one of `SELECT *`. It is not encoded through Arrow, because most batches of a
//! single device have one row.

use std::borrow::Cow;

use arrow::temporal_conversions::date32_to_datetime;
use cluster::{Gap, LiveRows, Subscription};
use model::point::KeyTags;
use model::schema::TIME_COLUMN;
use model::{ColumnKind, ColumnType, DeclaredType, Timestamp, Values};
use serde::Serialize;

/// Size of the encoded rows after which a connection writes them, even if more are ready.
pub(crate) const WRITE_BYTES: usize = 32 << 10;

/// Reads a subscription row by row.
pub(crate) struct RowReader {
    subscription: Subscription,
    current: Option<BatchCursor>,
}

struct BatchCursor {
    rows: LiveRows,
    /// For each field of the table, its index among the columns of the batch.
    field_indexes: Vec<Option<usize>>,
    next_row: usize,
}

impl BatchCursor {
    fn new(rows: LiveRows) -> BatchCursor {
        let columns = &rows.batch.columns;
        let index_of = |id| columns.iter().position(|column| column.id == id);
        BatchCursor {
            field_indexes: rows
                .table
                .fields()
                .map(|field| index_of(field.id))
                .collect(),
            rows,
            next_row: 0,
        }
    }
}

impl RowReader {
    pub(crate) fn new(subscription: Subscription) -> RowReader {
        RowReader {
            subscription,
            current: None,
        }
    }

    /// Waits for the next row or gap. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Row<'_>, Gap> {
        let cursor = self.current.take();
        let cursor = match cursor.filter(|cursor| cursor.next_row < cursor.rows.batch.rows()) {
            Some(cursor) => cursor,
            None => BatchCursor::new(self.subscription.next().await?),
        };

        let cursor = self.current.insert(cursor);
        let index = cursor.next_row;
        cursor.next_row += 1;
        Ok(Row { cursor, index })
    }
}

/// One row of a subscription.
pub(crate) struct Row<'a> {
    cursor: &'a BatchCursor,
    index: usize,
}

impl Row<'_> {
    /// Returns the name of its table.
    pub(crate) fn table(&self) -> &str {
        &self.cursor.rows.table.name
    }

    /// Returns the value of its device tag.
    pub(crate) fn device(&self) -> Option<Cow<'_, str>> {
        self.cursor.rows.table.device_of(self.key())
    }

    /// Returns the tag values by position.
    fn tags(&self) -> impl Iterator<Item = Option<Cow<'_, str>>> {
        KeyTags::new(self.key()).map(|tag| tag.ok().flatten())
    }

    fn key(&self) -> &[u8] {
        let batch = &self.cursor.rows.batch;
        batch.key(batch.row_series[self.index] as usize)
    }

    /// Appends the row as a JSON object on one line. Columns that were not written are null.
    pub(crate) fn write_json(&self, out: &mut Vec<u8>) {
        let LiveRows { table, batch } = &self.cursor.rows;
        let row = self.index;

        out.push(b'{');
        if !table.is_attribute_table {
            write_member(out, TIME_COLUMN, Timestamp(batch.times[row]).to_rfc3339());
        }

        let tags: Vec<_> = self.tags().collect();
        for tag in table.tags() {
            if let ColumnKind::Tag { position } = tag.kind {
                write_member(out, &tag.name, tags.get(usize::from(position)));
            }
        }

        for (field, index) in table.fields().zip(&self.cursor.field_indexes) {
            let column = index
                .map(|index| &batch.columns[index])
                .filter(|column| column.is_valid(row));
            let is_float = field.kind == ColumnKind::Field(ColumnType::F64);
            let name = &field.name;
            match column.map(|column| &column.values) {
                None => write_member(out, name, ()),
                Some(Values::Bool(values)) => write_member(out, name, values.get(row)),
                Some(Values::Str(values)) => write_member(out, name, values.get(row)),
                Some(Values::I64(values)) if field.declared == Some(DeclaredType::Timestamp) => {
                    write_member(out, name, Timestamp(values[row]).to_rfc3339())
                }
                Some(Values::I64(values)) if field.declared == Some(DeclaredType::Date) => {
                    let date = i32::try_from(values[row]).ok().and_then(date32_to_datetime);
                    write_member(out, name, date.map(|date| date.date().to_string()))
                }
                Some(Values::I64(values)) if !is_float => write_member(out, name, values[row]),
                Some(Values::U64(values)) if !is_float => write_member(out, name, values[row]),
                Some(numbers) => write_member(out, name, numbers.float(row)),
            }
        }
        out.push(b'}');
    }
}

fn write_member(out: &mut Vec<u8>, name: &str, value: impl Serialize) {
    if out.last() != Some(&b'{') {
        out.push(b',');
    }
    serde_json::to_writer(&mut *out, name).expect("serializing to memory cannot fail");
    out.push(b':');
    serde_json::to_writer(out, &value).expect("serializing to memory cannot fail");
}
