//! Reads the result of a generated SQL query as series.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Float64Type, Int64Type, UInt64Type};
use datafusion::common::DataFusionError;
use query::{Result, ResultStream};

use super::sql::TableQuery;
use crate::series::{Row, Series, SeriesKey};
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
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Series>>> {
        match self.results.next().await {
            Some(batch) => self.split(&batch?).map(Some),
            None => Ok(None),
        }
    }

    fn split(&self, batch: &RecordBatch) -> Result<Vec<Series>> {
        let mut columns = Vec::with_capacity(batch.num_columns());
        for column in batch.columns() {
            columns.push(decode(column)?.into_iter());
        }

        let empty: Arc<str> = Arc::from("");
        let mut tags = Vec::new();
        let mut pieces: Vec<Series> = Vec::new();
        for _ in 0..batch.num_rows() {
            let mut cells = columns.iter_mut().map(|c| c.next().unwrap_or(Value::Null));
            tags.clear();
            for has_tag in &self.query.has_tag {
                let cell = if *has_tag { cells.next() } else { None };
                tags.push(match cell {
                    Some(Value::String(value)) => value,
                    _ => empty.clone(),
                });
            }

            let cell = if self.query.has_time {
                cells.next()
            } else {
                None
            };
            let row = Row {
                time: match cell {
                    Some(Value::Integer(time)) => time,
                    _ => self.default_time,
                },
                values: cells.collect(),
            };

            match pieces.last_mut() {
                Some(series) if series.key.tags == tags => series.rows.push(row),
                _ => pieces.push(Series {
                    key: SeriesKey {
                        measurement: self.measurement.clone(),
                        tags: tags.clone(),
                    },
                    rows: vec![row],
                }),
            }
        }

        Ok(pieces)
    }
}

/// Converts a column to values. Timestamps become integers.
pub(crate) fn decode(column: &ArrayRef) -> Result<Vec<Value>> {
    fn values<T>(
        cells: impl Iterator<Item = Option<T>>,
        mut wrap: impl FnMut(T) -> Value,
    ) -> Vec<Value> {
        cells
            .map(|cell| cell.map_or(Value::Null, &mut wrap))
            .collect()
    }

    let cast_to = |data_type: DataType| cast(column, &data_type).map_err(DataFusionError::from);
    Ok(match column.data_type() {
        DataType::Null => vec![Value::Null; column.len()],
        DataType::Boolean => values(column.as_boolean().iter(), Value::Boolean),
        DataType::Float64 => values(column.as_primitive::<Float64Type>().iter(), Value::Float),
        DataType::UInt64 => values(column.as_primitive::<UInt64Type>().iter(), Value::Unsigned),
        DataType::Int64 | DataType::Timestamp(..) => {
            let integers = cast_to(DataType::Int64)?;
            values(integers.as_primitive::<Int64Type>().iter(), Value::Integer)
        }
        _ => {
            let strings = cast_to(DataType::Utf8View)?;
            // Tags repeat, so consecutive equal strings share one allocation.
            let mut previous: Arc<str> = Arc::from("");
            values(strings.as_string_view().iter(), |text| {
                if *previous != *text {
                    previous = Arc::from(text);
                }
                Value::String(previous.clone())
            })
        }
    })
}
