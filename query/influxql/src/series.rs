//! The result of a statement: series of rows that share their columns.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::timezone::Tz;
use query::output::cells::{Cell, CellReader};

use crate::syntax::{Kind, Value};

/// The description of all series of one result.
#[derive(Debug, Default)]
pub(crate) struct Shape {
    /// Name of the time column. The result of `SHOW` has none.
    pub time: Option<String>,
    /// The tags that distinguish series, sorted by name.
    pub tags: Vec<Arc<str>>,
    /// The columns after the time.
    pub columns: Vec<Column>,
    /// The zone in which times are displayed, instead of UTC.
    pub zone: Option<Tz>,
}

/// The name and type of a column.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Column {
    pub name: Arc<str>,
    /// `None` if the column does not exist, so that all its values are null.
    pub kind: Option<Kind>,
}

/// The identity of a series. Results are sorted by it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SeriesKey {
    pub measurement: Arc<str>,
    /// One value for each of [`Shape::tags`]. A missing tag is the empty string.
    pub tags: Vec<Arc<str>>,
}

/// Consecutive rows of one series. The next piece of a result may continue the same series.
#[derive(Debug)]
pub(crate) struct Series {
    pub key: SeriesKey,
    pub rows: Vec<Row>,
}

/// One row of a series.
#[derive(Debug)]
pub(crate) struct Row {
    /// Nanoseconds since the Unix epoch.
    pub time: i64,
    pub values: Vec<Value>,
}

/// Pieces of several series, whose rows are still in the columns of one batch.
pub(crate) struct SeriesBatch {
    /// The rows of each series. No range is empty.
    pub series: Vec<(SeriesKey, Range<usize>)>,
    /// Nanoseconds since the Unix epoch, as integers.
    pub times: Option<CellReader>,
    /// The time of a row that has none.
    pub default_time: i64,
    pub columns: Vec<CellReader>,
}

impl SeriesBatch {
    #[inline]
    pub(crate) fn time(&self, row: usize) -> i64 {
        match self.times.as_ref().map(|times| times.get(row)) {
            Some(Cell::Integer(time)) => time,
            _ => self.default_time,
        }
    }
}
