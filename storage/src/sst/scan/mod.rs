//! The scan of one file, one row group at a time.
//!
//! Statistics prune row groups and pages. The filters then turn the remaining rows into row ranges,
//! and batches are assembled from those ranges of the decoded pages. Apart from decoding a page
//! that is not cached, the work per row is a copy.
//!
//! | Module | Contents |
//! |---|---|
//! | `row_group` | Selection and order of the rows of a row group, and their batches |
//! | `column` | The decoded pages of a column chunk: filtering and gathering |
//! | `decoder` | Reading, verifying and decoding pages |
//! | `keys` | The series, times and positions of rows |

mod column;
mod decoder;
mod keys;
mod row_group;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use model::Timestamp;

use self::row_group::RowGroupScan;
use super::{ParquetFile, pruning};
use crate::merge::{output_schema, run_field};
use crate::row_set::RowSet;
use crate::scan_request::{BatchIter, RunColumns, ScanColumn, ScanRequest, chain_streams};
use crate::{Error, Result};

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

/// The state that all columns and row groups of one file scan share.
struct ScanContext {
    file: Arc<ParquetFile>,
    /// The request, with the values of each tag filter sorted.
    request: ScanRequest,
    /// The schema of the batches, in which some columns may be runs.
    schema: SchemaRef,
    /// The leaf of each output column, or `None` if the file does not have it or it is not read.
    leaves: Vec<Option<usize>>,
    /// The leaves of the file's tags, in key order.
    tag_leaves: Vec<usize>,
    /// The scan's tick of the page cache.
    tick: u64,
}

impl ScanContext {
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
        let groups = self.scan_row_groups(request, part, skipped)?;
        Ok(chain_streams(
            groups.map(|rows| Ok(Box::new(rows?) as BatchIter)),
        ))
    }

    /// Returns the scans of the row groups that may have matching rows, and opens each on demand.
    fn scan_row_groups(
        self: &Arc<Self>,
        request: &ScanRequest,
        part: FilePart,
        skipped: Vec<RowSet>,
    ) -> Result<Box<dyn Iterator<Item = Result<RowGroupScan>> + Send>> {
        let leaf_of = |id| self.leaf_index(ScanColumn::Column(id));
        request.ensure_not_widened(|id| leaf_of(id).is_some_and(|leaf| self.has_floats(leaf)))?;

        let metadata = self.arrow.metadata();
        let mut groups = match self.pruning_predicate(request)? {
            Some(predicate) => pruning::prune_row_groups(metadata, &predicate),
            None => Vec::new(),
        };
        let total = groups.len();
        groups.truncate(total * (part.index + 1) / part.count);
        groups.drain(..total * part.index / part.count);
        if groups.is_empty() {
            return Ok(Box::new(std::iter::empty()));
        }

        let mut request = request.clone();
        for filter in &mut request.tags {
            filter.values.sort_unstable();
        }

        let tag_leaves = request
            .table
            .tags()
            .into_iter()
            .filter_map(|tag| leaf_of(tag.id))
            .collect();
        let schema = self.output_schema(&request, part.runs);
        let output_leaf = |(column, field): (&ScanColumn, &Arc<Field>)| match column {
            ScanColumn::Time if matches!(field.data_type(), DataType::RunEndEncoded(..)) => None,
            column => self.leaf_index(*column),
        };
        let columns = request.projection.iter().zip(schema.fields());
        let context = Arc::new(ScanContext {
            file: self.clone(),
            leaves: columns.map(output_leaf).collect(),
            schema,
            tag_leaves,
            tick: request
                .page_cache
                .as_ref()
                .map_or(0, |cache| cache.next_tick()),
            request,
        });

        Ok(Box::new(groups.into_iter().map(move |group| {
            RowGroupScan::new(context.clone(), group, &skipped, part.order)
        })))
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
