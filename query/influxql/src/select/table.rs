//! Reads the result of a generated SQL query as series.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, RecordBatch};
use arrow::compute::cast;
use arrow::datatypes::DataType;
use datafusion::common::DataFusionError;
use query::output::cells::{Cell, CellReader};
use query::{Result, ResultStream};

use super::sql::TableQuery;
use crate::series::{Row, Series, SeriesBatch, SeriesKey};
use crate::syntax::Value;

/// The rows of one table, sorted by series and time.
pub(super) struct TableReader {
    pub measurement: Arc<str>,
    pub query: TableQuery,
    pub results: ResultStream,
    /// The time of rows that have no time column.
    pub default_time: i64,
}

impl TableReader {
    /// Returns the series of the next batch, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<SeriesBatch>> {
        match self.results.next().await {
            Some(batch) => self.split(&batch?).map(Some),
            None => Ok(None),
        }
    }

    fn split(&self, batch: &RecordBatch) -> Result<SeriesBatch> {
        let readers: Result<Vec<CellReader>> = batch.columns().iter().map(to_reader).collect();
        let mut readers = readers?.into_iter();
        let mut next_if = |is_present: bool| if is_present { readers.next() } else { None };
        let tags = Vec::from_iter(self.query.has_tag.iter().map(|has_tag| next_if(*has_tag)));
        let times = next_if(self.query.has_time);

        let mut latest: Vec<Arc<str>> = vec![Arc::from(""); tags.len()];
        let mut series: Vec<(SeriesKey, Range<usize>)> = Vec::new();
        for row in 0..batch.num_rows() {
            let mut is_new = false;
            for (tag, latest) in tags.iter().zip(&mut latest) {
                is_new |= match tag.as_ref().map(|tag| tag.get(row)) {
                    Some(Cell::Text(text)) => replace_if_different(latest, text),
                    _ => replace_if_different(latest, ""),
                };
            }
            match series.last_mut() {
                Some((_, rows)) if !is_new => rows.end += 1,
                _ => {
                    let key = SeriesKey {
                        measurement: self.measurement.clone(),
                        tags: latest.clone(),
                    };
                    series.push((key, row..row + 1));
                }
            }
        }

        Ok(SeriesBatch {
            series,
            times,
            default_time: self.default_time,
            columns: readers.collect(),
        })
    }
}

/// Converts the columns of `batch` to rows.
pub(super) fn to_rows(mut batch: SeriesBatch) -> Vec<Series> {
    let series = std::mem::take(&mut batch.series);
    let mut texts: Vec<Arc<str>> = vec![Arc::from(""); batch.columns.len()];
    let mut to_row = |row: usize| {
        let columns = batch.columns.iter().zip(&mut texts);
        Row {
            time: batch.time(row),
            values: columns
                .map(|(column, text)| to_value(column.get(row), text))
                .collect(),
        }
    };
    let to_series = |(key, rows): (SeriesKey, Range<usize>)| Series {
        key,
        rows: rows.map(&mut to_row).collect(),
    };
    series.into_iter().map(to_series).collect()
}

/// Converts a column to values. Timestamps become integers.
pub(crate) fn decode(column: &ArrayRef) -> Result<Vec<Value>> {
    let reader = to_reader(column)?;
    let mut text = Arc::from("");
    let values = (0..column.len()).map(|row| to_value(reader.get(row), &mut text));
    Ok(values.collect())
}

/// Returns a reader with the types of InfluxQL. Timestamps become integers.
fn to_reader(column: &ArrayRef) -> Result<CellReader> {
    let data_type = match column.data_type() {
        same @ (DataType::Null | DataType::Boolean | DataType::Float64 | DataType::UInt64) => same,
        DataType::Int64 | DataType::Timestamp(..) => &DataType::Int64,
        _ => &DataType::Utf8View,
    };
    let column = cast(column, data_type).map_err(DataFusionError::from)?;
    Ok(CellReader::new(column.as_ref()).expect("each of these types has a reader"))
}

/// Converts a cell. Tags repeat, so a string shares the allocation of the `previous` one if it can.
#[inline]
fn to_value(cell: Cell<'_>, previous: &mut Arc<str>) -> Value {
    match cell {
        Cell::Null | Cell::Time { .. } => Value::Null,
        Cell::Boolean(value) => Value::Boolean(value),
        Cell::Integer(value) => Value::Integer(value),
        Cell::Unsigned(value) => Value::Unsigned(value),
        Cell::Float(value) => Value::Float(value),
        Cell::Text(text) => {
            replace_if_different(previous, text);
            Value::String(previous.clone())
        }
    }
}

/// Sets `shared` to `text`, and returns whether that has changed it.
fn replace_if_different(shared: &mut Arc<str>, text: &str) -> bool {
    let is_different = **shared != *text;
    if is_different {
        *shared = Arc::from(text);
    }
    is_different
}
