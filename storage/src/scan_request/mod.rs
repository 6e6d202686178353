//! The parameters of a scan, and the columns and Arrow schema of its output.
//!
//! Memtables, files and the last-value cache all take a [`ScanRequest`] and return a [`BatchIter`].

mod device_starts;
mod field_filter;
mod key_filter;
mod predicate;
mod statistic;

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arrow::array::ArrayRef;
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, Schema, SchemaRef, TimeUnit};
use arrow::record_batch::RecordBatch;
use model::{ColumnId, ColumnKind, ColumnType, TableSchema};
use serde::{Deserialize, Serialize};

pub use self::device_starts::DeviceStarts;
pub use self::field_filter::FieldFilter;
pub(crate) use self::key_filter::KeyFilter;
pub use self::predicate::{RowPredicate, apply_predicates};
pub(crate) use self::statistic::count_array;
pub use self::statistic::{Statistic, summary_schema};
use crate::page_cache::PageCache;
use crate::{Error, Result};

/// An output column of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ScanColumn {
    /// The timestamp: Arrow `Timestamp(Nanosecond, None)`, UTC, never null.
    Time,
    /// A tag (`Utf8View`) or field (`Float64`, `Int64`, `UInt64`, `Boolean`, `Utf8View`). Null if
    /// the row has no value.
    Column(ColumnId),
}

/// Restricts a tag to a set of values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TagFilter {
    /// The tag column.
    pub column: ColumnId,
    /// The accepted values. `None` matches rows without the tag.
    pub values: Vec<Option<String>>,
}

/// The columns that the consumer of a scan accepts as Arrow `RunEndEncoded` arrays with `Int32`
/// ends. Only the batches that come directly from a file have those, so the schema can differ
/// between batches. In one batch, either all tags are runs or none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunColumns {
    /// All batches have the schema of the projection.
    None,
    /// The tags.
    Tags,
    /// The tags, and the time, of which the consumer needs only the UTC day. A file of one day then
    /// returns one of its times for all rows, and does not decode the others.
    TagsAndDay,
}

/// The parameters of a scan.
#[derive(Clone, Debug)]
pub struct ScanRequest {
    /// The table.
    pub table: Arc<TableSchema>,
    /// The output columns in order. May be empty, in which case only row counts are returned.
    pub projection: Vec<ScanColumn>,
    /// The time range to read, in nanoseconds since the Unix epoch.
    pub times: RangeInclusive<i64>,
    /// Tag filters, all of which must match.
    pub tags: Vec<TagFilter>,
    /// A later start of `times` for some of the devices that `tags` lists. Files and memtables apply
    /// it, but the last-value cache does not.
    pub starts: Option<Arc<DeviceStarts>>,
    /// The series keys that are of interest. A scan may omit other series, or only some versions of
    /// their rows, so the caller must ignore them.
    pub key_range: Option<RangeInclusive<Vec<u8>>>,
    /// Filters on fields that are [read](ScanRequest::columns). A scan may omit rows that fail one,
    /// and does so where it needs no merge (docs/design/guarantees.md#1). The caller must still filter
    /// the result, unless `predicates` imply them.
    pub fields: Vec<FieldFilter>,
    /// Conditions that all returned rows pass, in the order of their evaluation. Only the scans of
    /// all rows support them, and not those of latest rows, neighbors, buckets or summaries.
    pub predicates: Vec<Arc<dyn RowPredicate>>,
    /// Target number of rows per output batch.
    pub batch_rows: usize,
    /// Cancellation flag, shared by clones. Once it is set, the scan fails before reading another
    /// page.
    pub cancelled: Arc<AtomicBool>,
    /// The cache through which pages of files are read. Only queries use one.
    pub page_cache: Option<Arc<PageCache>>,
}

impl ScanRequest {
    /// Creates a request for all rows and columns of a table.
    pub fn full_table(table: &Arc<TableSchema>, batch_rows: usize) -> ScanRequest {
        ScanRequest {
            table: table.clone(),
            projection: full_layout(table),
            times: i64::MIN..=i64::MAX,
            tags: Vec::new(),
            fields: Vec::new(),
            predicates: Vec::new(),
            batch_rows,
            cancelled: Arc::default(),
            starts: None,
            key_range: None,
            page_cache: None,
        }
    }

    /// Returns the projection, followed by the other columns that the predicates read.
    pub(crate) fn columns(&self) -> Cow<'_, [ScanColumn]> {
        let mut columns = Cow::Borrowed(&self.projection[..]);
        for column in self.predicates.iter().flat_map(|p| p.columns()) {
            if !columns.contains(&column) {
                columns.to_mut().push(column);
            }
        }
        columns
    }

    /// Returns the request for all [columns](ScanRequest::columns), without the predicates.
    pub(crate) fn unfiltered(&self) -> ScanRequest {
        ScanRequest {
            projection: self.columns().into_owned(),
            predicates: Vec::new(),
            ..self.clone()
        }
    }

    /// Applies the predicates and the projection to the rows of the
    /// [unfiltered](ScanRequest::unfiltered) request.
    pub(crate) fn filter(&self, rows: BatchIter) -> BatchIter {
        if self.predicates.is_empty() {
            return rows;
        }
        let predicates = self.predicates.clone();
        let columns = self.columns().into_owned();
        let output = self.projection.clone();
        let rows = rows.map(move |batch| apply_predicates(&predicates, batch?, &columns, &output));
        Box::new(rows.filter(|batch| !matches!(batch, Ok(batch) if batch.num_rows() == 0)))
    }

    /// Checks that a source does not have floats where the request expects integers. `has_floats`
    /// returns whether it stores a column as floats. The opposite case is handled by [`widen_to`].
    ///
    /// # Errors
    ///
    /// [`Error::StaleSchema`] if a projected column was widened after the request was planned.
    pub(crate) fn ensure_not_widened(&self, has_floats: impl Fn(ColumnId) -> bool) -> Result<()> {
        let is_widened = |column: &ScanColumn| match *column {
            ScanColumn::Time => false,
            ScanColumn::Column(id) => {
                let kind = self.table.column_by_id(id).map(|column| column.kind);
                matches!(kind, Some(ColumnKind::Field(kind)) if kind.is_integer()) && has_floats(id)
            }
        };
        if self.columns().iter().any(is_widened) {
            Err(Error::StaleSchema {
                table: self.table.name.clone(),
                planned: self.table.version,
                newest: Some(self.table.version + 1),
            })
        } else {
            Ok(())
        }
    }

    /// Returns whether the request's time range overlaps `oldest..=newest`.
    pub(crate) fn overlaps_time(&self, oldest: i64, newest: i64) -> bool {
        oldest <= *self.times.end() && *self.times.start() <= newest
    }

    /// Returns whether the request's time range contains all of `oldest..=newest`.
    pub(crate) fn covers_time(&self, oldest: i64, newest: i64) -> bool {
        self.times.contains(&oldest) && self.times.contains(&newest)
    }

    /// Returns whether the request has a filter on the routing tag.
    pub fn selects_devices(&self) -> bool {
        self.estimate_matching_series(usize::MAX) < usize::MAX
    }

    /// Returns whether the request is for so few devices that one thread reads them quickly.
    pub fn selects_few_devices(&self) -> bool {
        const FEW_DEVICES: usize = 64;
        self.estimate_matching_series(usize::MAX) <= FEW_DEVICES
    }

    /// Estimates how many of `series` series match, assuming one series per routing tag value.
    /// Filters on other tags are assumed to match everything.
    pub(crate) fn estimate_matching_series(&self, series: usize) -> usize {
        let is_routing_tag = |tag: &&TagFilter| {
            self.table
                .column_by_id(tag.column)
                .is_some_and(|c| c.kind == ColumnKind::Tag { position: 0 })
        };
        self.tags
            .iter()
            .filter(is_routing_tag)
            .map(|tag| tag.values.len())
            .fold(series, usize::min)
    }
}

/// The output of a scan: batches sorted by (series key, time), unless the scan says otherwise.
/// Iterating blocks on disk I/O, so use a blocking thread.
pub type BatchIter = Box<dyn Iterator<Item = Result<RecordBatch>> + Send>;

/// Concatenates streams, opening each when the previous one ends. The result ends after the first
/// error, unless an open stream has [paused](crate::until_blocked).
pub(crate) fn chain_streams(
    mut streams: impl Iterator<Item = Result<BatchIter>> + Send + 'static,
) -> BatchIter {
    let mut current: Option<BatchIter> = None;
    let mut failed = false;
    Box::new(std::iter::from_fn(move || {
        while !failed {
            if let Some(batch) = current.as_mut().and_then(Iterator::next) {
                failed = !matches!(batch, Ok(_) | Err(Error::WouldBlock));
                return Some(batch);
            }
            current = None;
            match streams.next()? {
                Ok(rows) => current = Some(rows),
                Err(error) => {
                    failed = true;
                    return Some(Err(error));
                }
            }
        }
        None
    }))
}

/// Returns the stream that calls `open` when it is first read, and again after that has failed.
pub(crate) fn open_lazily(open: impl Fn() -> Result<BatchIter> + Send + 'static) -> BatchIter {
    let mut opened: Option<BatchIter> = None;
    Box::new(std::iter::from_fn(move || match &mut opened {
        Some(rows) => rows.next(),
        None => match open() {
            Ok(rows) => opened.insert(rows).next(),
            Err(error) => Some(Err(error)),
        },
    }))
}

/// Converts `stored` to floats if it was written before its column was widened.
pub(crate) fn widen_to(stored: ArrayRef, requested: &DataType) -> ArrayRef {
    if stored.data_type().is_integer() && *requested == DataType::Float64 {
        cast(&stored, requested).expect("integers can be cast to floats")
    } else {
        stored
    }
}

/// Returns the columns that merge sources must have: `time`, all tags in key order, then `fields`.
pub fn layout(table: &TableSchema, fields: impl IntoIterator<Item = ColumnId>) -> Vec<ScanColumn> {
    let tags = table.tags().into_iter().map(|c| c.id);
    std::iter::once(ScanColumn::Time)
        .chain(tags.chain(fields).map(ScanColumn::Column))
        .collect()
}

/// Returns the layout with all fields, which is also the column order of [`arrow_schema`] and
/// of files.
pub fn full_layout(table: &TableSchema) -> Vec<ScanColumn> {
    layout(table, table.fields().map(|c| c.id))
}

/// Returns the Arrow schema of a table as seen by SQL: `time`, tags in key order, then fields in
/// creation order.
pub fn arrow_schema(table: &TableSchema) -> SchemaRef {
    projected_schema(table, &full_layout(table))
}

/// Returns the Arrow schema of the given columns of a table.
pub(crate) fn projected_schema(table: &TableSchema, columns: &[ScanColumn]) -> SchemaRef {
    Arc::new(Schema::new(
        columns
            .iter()
            .map(|c| arrow_field(table, *c))
            .collect::<Vec<_>>(),
    ))
}

/// Returns the Arrow field of one column of a table.
pub(crate) fn arrow_field(table: &TableSchema, column: ScanColumn) -> Field {
    let ScanColumn::Column(id) = column else {
        return Field::new(
            model::schema::TIME_COLUMN,
            DataType::Timestamp(TimeUnit::Nanosecond, None),
            false,
        );
    };
    let column = table
        .column_by_id(id)
        .expect("a request refers only to columns of its table");
    let stored = match column.kind {
        ColumnKind::Tag { .. } => ColumnType::Str,
        ColumnKind::Field(stored) => stored,
    };
    Field::new(&*column.name, arrow_type(stored), true)
}

/// Returns the Arrow type in which scans return values of a type.
pub fn arrow_type(stored: ColumnType) -> DataType {
    match stored {
        ColumnType::Str => DataType::Utf8View,
        ColumnType::F64 => DataType::Float64,
        ColumnType::I64 => DataType::Int64,
        ColumnType::U64 => DataType::UInt64,
        ColumnType::Bool => DataType::Boolean,
    }
}
