//! The scan of one file, one row group at a time.
//!
//! Statistics prune row groups and pages. The filters then clear the bits of the failing rows, and each
//! reads its columns only for the rows that are left. A batch of consecutive rows is a slice of the
//! decoded pages, and any other is copied from them.
//!
//! | Module | Contents |
//! |---|---|
//! | `row_group` | The stages of the scan of a row group |
//! | `filters`, `row_mask` | Evaluation of the filters, and the rows that have passed |
//! | `batches`, `gather` | The rows of each batch, and its arrays |
//! | `column` | The decoded pages of a column chunk |
//! | `decoder` | Reading, verifying and decoding pages |
//! | `keys` | The series, times and positions of rows |

mod batches;
mod column;
mod decoder;
mod filters;
mod gather;
mod keys;
mod row_group;
mod row_mask;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use arrow_util::batch_size::VALUE_BYTES;
use model::Timestamp;

use self::filters::TagValues;
use self::row_group::RowGroupScan;
use super::batch_ranges::{self, BatchRange};
use super::tiling::BAND_ROWS;
use super::{ParquetFile, pruning};
use crate::memory::is_wide;
use crate::merge::{output_schema, run_field};
use crate::row_set::RowSet;
use crate::scan_request::{
    BatchIter, RowPredicate, RunColumns, ScanColumn, ScanRequest, arrow_field, chain_streams,
    open_lazily,
};
use crate::{Error, Result};

/// Number of batches that are decoded into one array, up to a band.
const BATCHES_PER_SPAN: usize = 4;

/// The share of a file that a scan reads, and the order of its rows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FilePart {
    /// The scan reads part `index` of `count`, each with about equally many row groups.
    pub(crate) index: usize,
    pub(crate) count: usize,
    pub(crate) order: RowOrder,
    /// The columns that are returned as runs.
    pub(crate) runs: RunColumns,
}

/// The order in which the rows of a file are returned. In each, the rows of a series are in time
/// order. They differ only for a tiled file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowOrder {
    Stored,
    /// By the routing tag.
    Device,
    /// By series key.
    Series,
}

impl FilePart {
    /// The whole file, sorted.
    pub(crate) const SORTED: FilePart = FilePart {
        index: 0,
        count: 1,
        order: RowOrder::Series,
        runs: RunColumns::None,
    };
    /// The whole file in stored order.
    pub(crate) const STORED: FilePart = FilePart {
        order: RowOrder::Stored,
        ..FilePart::SORTED
    };
}

/// Columns that are read together.
struct Columns {
    /// Their fields, of which some may be runs.
    schema: SchemaRef,
    /// The leaf of each, or `None` if the file does not have it or it is not read.
    leaves: Vec<Option<usize>>,
}

/// The state that all columns and row groups of one file scan share.
struct ScanContext {
    file: Arc<ParquetFile>,
    request: ScanRequest,
    output: Columns,
    /// The leaf and the values of each filter on a tag that the file has.
    tag_filters: Vec<(usize, TagValues)>,
    /// The request's predicates, or else its field filters, each with its columns.
    predicates: Vec<(Arc<dyn RowPredicate>, Columns)>,
    /// The leaves of the file's tags, in key order.
    tag_leaves: Vec<usize>,
    /// Whether the scan reads [many](is_wide) columns.
    is_wide: bool,
    /// If set, consecutive pages that start between two multiples of this number of rows are decoded
    /// together. That is a span.
    span_rows: Option<usize>,
    /// The scan's tick of the page cache.
    tick: u64,
}

fn is_runs(field: &Field) -> bool {
    matches!(field.data_type(), DataType::RunEndEncoded(..))
}

impl ScanContext {
    /// Returns the sizes of the batches of `columns` in a row group.
    fn batch_sizes(&self, group: usize, columns: &Columns) -> Vec<BatchRange> {
        let leaves = Vec::from_iter(columns.leaves.iter().copied().flatten());
        // Columns added after the file was written are all null, but still take memory.
        let fixed_bytes = (columns.leaves.len() * VALUE_BYTES) as u64;
        let metadata = self.file.arrow.metadata();
        let max_rows = self.request.batch_rows;
        batch_ranges::split_row_group(metadata, group, &leaves, fixed_bytes, max_rows)
    }

    fn ensure_not_cancelled(&self) -> Result<()> {
        if self.request.cancelled.load(Ordering::Relaxed) {
            Err(Error::Closed {
                resource: format!("a scan of {}", self.file.path.display()),
            })
        } else {
            Ok(())
        }
    }
}

impl ParquetFile {
    /// Returns the matching rows, sorted by (series key, time). Columns missing from the file are
    /// null. The stream ends after the first error.
    ///
    /// For large rows, batches are smaller than requested, so that each takes at most about 4 MiB
    /// plus one page per column.
    pub fn scan(self: &Arc<Self>, request: &ScanRequest) -> Result<BatchIter> {
        self.scan_part(request, FilePart::SORTED, Vec::new())
    }

    /// Like [`scan`](ParquetFile::scan), but reads only `part` and skips the rows in `skipped`.
    pub(super) fn scan_part(
        self: &Arc<Self>,
        request: &ScanRequest,
        part: FilePart,
        skipped: Vec<RowSet>,
    ) -> Result<BatchIter> {
        let Some((context, groups)) = self.prepare_scan(request, part)? else {
            return Ok(Box::new(std::iter::empty()));
        };
        let skipped: Arc<[RowSet]> = skipped.into();
        Ok(chain_streams(groups.into_iter().map(move |group| {
            let context = context.clone();
            let skipped = skipped.clone();
            Ok(open_lazily(move || {
                let rows = RowGroupScan::new(context.clone(), group, &skipped, part.order)?;
                Ok(Box::new(rows) as BatchIter)
            }))
        })))
    }

    /// Returns the context of a scan and the row groups that may have matching rows, if there are any.
    fn prepare_scan(
        self: &Arc<Self>,
        request: &ScanRequest,
        part: FilePart,
    ) -> Result<Option<(Arc<ScanContext>, Vec<usize>)>> {
        let leaf_of = |id| self.leaf_index(ScanColumn::Column(id));
        request.ensure_not_widened(|id| leaf_of(id).is_some_and(|leaf| self.has_floats(leaf)))?;

        let Some(predicate) = self.pruning_predicate(request)? else {
            return Ok(None);
        };
        let mut groups = pruning::prune_row_groups(self.arrow.metadata(), &predicate);
        let total = groups.len();
        groups.truncate(total * (part.index + 1) / part.count);
        groups.drain(..total * part.index / part.count);
        if groups.is_empty() {
            return Ok(None);
        }

        let schema = self.output_schema(request, part.runs);
        let output_leaf = |(column, field): (&ScanColumn, &Arc<Field>)| match column {
            ScanColumn::Time if is_runs(field) => None,
            column => self.leaf_index(*column),
        };
        let columns = request.projection.iter().zip(schema.fields());
        let leaves = columns.map(output_leaf).collect();

        let tags = request.table.tags().into_iter();
        let tag_filters = predicate.tags.iter();
        let is_wide = is_wide(request.columns().len());
        let cache = request.page_cache.as_ref();
        let span_rows =
            request.batch_rows.clamp(1, BAND_ROWS / BATCHES_PER_SPAN) * BATCHES_PER_SPAN;
        let context = ScanContext {
            file: self.clone(),
            request: request.clone(),
            output: Columns { schema, leaves },
            tag_filters: Vec::from_iter(
                tag_filters.map(|(leaf, filter)| (*leaf, TagValues::new(filter))),
            ),
            predicates: self.resolve_predicates(request),
            tag_leaves: tags.filter_map(|tag| leaf_of(tag.id)).collect(),
            is_wide,
            span_rows: (cache.is_some() && !is_wide).then(|| span_rows.next_power_of_two()),
            tick: cache.map_or(0, |cache| cache.next_tick()),
        };
        Ok(Some((Arc::new(context), groups)))
    }

    /// Returns the [predicates](ScanContext::predicates) of `request`. They read strings as runs.
    fn resolve_predicates(&self, request: &ScanRequest) -> Vec<(Arc<dyn RowPredicate>, Columns)> {
        let mut predicates = request.predicates.clone();
        if predicates.is_empty() {
            let fields = request.fields.iter();
            predicates.extend(fields.map(|filter| Arc::new(*filter) as Arc<dyn RowPredicate>));
        }

        let field_of = |column: &ScanColumn| match arrow_field(&request.table, *column) {
            field if *field.data_type() == DataType::Utf8View => run_field(&field),
            field => Arc::new(field),
        };
        let with_columns = |predicate: Arc<dyn RowPredicate>| {
            let columns = predicate.columns();
            let columns = Columns {
                schema: Arc::new(Schema::new(Vec::from_iter(columns.iter().map(field_of)))),
                leaves: columns.iter().map(|c| self.leaf_index(*c)).collect(),
            };
            (predicate, columns)
        };
        predicates.into_iter().map(with_columns).collect()
    }

    /// Returns the schema of the projection, with the columns of `runs` encoded as such.
    fn output_schema(&self, request: &ScanRequest, runs: RunColumns) -> SchemaRef {
        let is_one_day = Timestamp(self.min_time).day() == Timestamp(self.max_time).day();
        let schema = output_schema(&request.table, &request.projection, runs);
        if runs != RunColumns::TagsAndDay || !is_one_day {
            return schema;
        }
        let encode = |(column, field): (&ScanColumn, &Arc<Field>)| match column {
            ScanColumn::Time => run_field(field),
            ScanColumn::Column(_) => field.clone(),
        };
        let fields = request.projection.iter().zip(schema.fields()).map(encode);
        Arc::new(Schema::new(fields.collect::<Vec<_>>()))
    }
}
