//! The scan of one row group: selects its rows, orders them and reads them in batches.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    ArrayRef, RecordBatch, RecordBatchOptions, TimestampNanosecondArray, new_null_array,
};
use arrow::datatypes::DataType;
use hashbrown::HashMap;

use super::batches::{Batches, Selection};
use super::column::ColumnReader;
use super::row_mask::RowMask;
use super::{Columns, RowOrder, ScanContext};
use crate::merge::run_array;
use crate::row_set::RowSet;
use crate::scan_request::widen_to;
use crate::sparse::NullColumns;
use crate::sst::pruning;
use crate::sst::reader::corrupt;
use crate::{Result, nonblocking};

/// Number of rows whose tags and times are filtered in the time that sorting one takes.
const FILTERED_PER_SORTED_ROW: usize = 256;

/// The batches of one row group.
pub(super) struct RowGroupScan {
    pub(super) context: Arc<ScanContext>,
    pub(super) group: usize,
    /// The position in the file of its first row.
    pub(super) first_row: usize,
    /// The readers by leaf.
    pub(super) readers: BTreeMap<usize, ColumnReader>,
    /// The rows that have passed all filters so far.
    pub(super) mask: RowMask,
    /// The rows that remain to be returned, as far as `mask` selects them.
    pub(super) batches: Batches,
    /// The indexes of the predicates that have not been applied, because they were not active.
    deferred: Vec<usize>,
    /// The output never returns to a row before the last multiple of this number.
    band_rows: usize,
}

impl RowGroupScan {
    /// Evaluates the filters. This decodes only the pages of filtered columns, and those of the
    /// tags if a tiled file must be sorted.
    pub(super) fn new(
        context: Arc<ScanContext>,
        group: usize,
        skipped: &[RowSet],
        order: RowOrder,
    ) -> Result<RowGroupScan> {
        context.ensure_not_cancelled()?;
        let file = &context.file;
        let metadata = file.arrow.metadata();
        let predicate = file
            .pruning_predicate(&context.request)?
            .expect("the predicate was resolved before");

        let rows_in = |group: usize| metadata.row_group(group).num_rows() as usize;
        let first_row = (0..group).map(rows_in).sum();
        let candidates = pruning::prune_pages(metadata, group, &predicate);
        nonblocking::charge_rows(|| {
            candidates.iter().map(Range::len).sum::<usize>() / FILTERED_PER_SORTED_ROW
        })?;
        let mut mask = RowMask::new(rows_in(group), &candidates);
        for skipped in skipped {
            for rows in skipped.within(first_row..first_row + rows_in(group)) {
                mask.clear(rows.start - first_row..rows.end - first_row);
            }
        }

        let mut scan = RowGroupScan {
            context: context.clone(),
            group,
            first_row,
            readers: BTreeMap::new(),
            mask,
            batches: Batches {
                ranges: candidates.into(),
                sizes: Vec::new(),
                span_rows: context.span_rows,
            },
            deferred: (0..context.predicates.len()).collect(),
            band_rows: 1,
        };
        if scan.has_rows() {
            scan.apply_key_filters(&predicate)?;
        }
        scan.apply_active_predicates()?;
        if !scan.has_rows() {
            return Ok(scan);
        }

        scan.plan_output()?;
        if let Some(band_rows) = file.band_rows.filter(|_| order != RowOrder::Stored) {
            let keys = match order {
                RowOrder::Device => context.tag_leaves.len().min(1),
                _ => context.tag_leaves.len(),
            };
            scan.sort_by_tags(&context.tag_leaves[..keys])?;
            scan.readers.retain(|_, column| column.is_output());
            scan.band_rows = band_rows;
        }
        scan.batches.sizes = context.batch_sizes(group, &context.output);
        Ok(scan)
    }

    /// Returns whether a selected row remains, and drops the leading ranges that have none.
    fn has_rows(&mut self) -> bool {
        let is_empty = |rows: &mut Range<usize>| self.mask.first(rows.clone()).is_none();
        while self.batches.ranges.pop_front_if(is_empty).is_some() {}
        !self.batches.ranges.is_empty()
    }

    /// Applies the deferred predicates that are active now. Returns whether there was one.
    fn apply_active_predicates(&mut self) -> Result<bool> {
        let context = self.context.clone();
        let is_active = |index: &usize| context.predicates[*index].0.is_active();
        let mut has_applied = false;
        while let Some(position) = self.deferred.iter().position(is_active) {
            let (predicate, columns) = &context.predicates[self.deferred[position]];
            if self.has_rows() {
                self.apply_predicate(predicate.as_ref(), columns)?;
            }
            self.deferred.remove(position);
            has_applied = true;
        }
        Ok(has_applied)
    }

    /// Returns the reader of `leaf`, which is created on first use.
    pub(super) fn reader(&mut self, leaf: usize) -> Result<&mut ColumnReader> {
        Ok(match self.readers.entry(leaf) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert(ColumnReader::new(self.context.clone(), self.group, leaf)?)
            }
        })
    }

    /// Declares that the remaining rows of `leaf` will be needed.
    fn plan_leaf(&mut self, leaf: usize) -> Result<&mut ColumnReader> {
        self.reader(leaf)?;
        let column = self.readers.get_mut(&leaf).expect("the reader exists");
        column.plan(&self.batches.ranges, &self.mask);
        Ok(column)
    }

    /// Declares that the remaining rows of `columns` will be needed.
    pub(super) fn plan(&mut self, columns: &Columns) -> Result<()> {
        for &leaf in columns.leaves.iter().flatten() {
            self.plan_leaf(leaf)?;
        }
        Ok(())
    }

    fn plan_output(&mut self) -> Result<()> {
        self.readers.retain(|_, column| column.is_output());
        self.plan(&self.context.clone().output)
    }

    /// Loads the pages of `leaf` that have remaining rows.
    pub(super) fn load_selected(&mut self, leaf: usize) -> Result<()> {
        self.plan_leaf(leaf)?.load_before(usize::MAX)
    }

    /// Cuts the ranges of a tiled file into runs that are equal in the tags at `leaves`, and sorts them
    /// by those. The sort is stable, and the runs of a series are stored in time order.
    fn sort_by_tags(&mut self, leaves: &[usize]) -> Result<()> {
        for &leaf in leaves {
            self.load_selected(leaf)?;
        }

        let tags = Vec::from_iter(leaves.iter().map(|leaf| &self.readers[leaf]));
        let mut sorted = Vec::new();
        let ranges = self.batches.ranges.make_contiguous();
        sort_runs(ranges, &self.mask, &tags, &mut sorted);
        self.batches.ranges = sorted.into();
        Ok(())
    }

    /// Returns the arrays of `columns`, which must be planned, for the rows of `batch`.
    pub(super) fn read_columns(
        &mut self,
        columns: &Columns,
        batch: &Selection,
    ) -> Result<Vec<ArrayRef>> {
        self.context.ensure_not_cancelled()?;
        let mut arrays = Vec::with_capacity(columns.leaves.len());
        let mut null_columns = NullColumns::new(batch.rows);
        for (leaf, field) in columns.leaves.iter().zip(columns.schema.fields()) {
            let column = leaf.map(|leaf| self.readers.get_mut(&leaf).expect("the leaf is planned"));
            let rows = column.map(|column| column.select(batch, &self.mask));
            arrays.push(match (rows.transpose()?, field.data_type()) {
                (Some(rows), DataType::RunEndEncoded(..)) => rows.runs(),
                (Some(rows), data_type) => widen_to(rows.values(&mut null_columns), data_type),
                (None, DataType::RunEndEncoded(_, values)) => {
                    let min_time = self.context.file.min_time;
                    let value = match values.data_type() {
                        DataType::Timestamp(..) => {
                            Arc::new(TimestampNanosecondArray::from(vec![min_time]))
                        }
                        string_type => new_null_array(string_type, 1),
                    };
                    run_array(vec![batch.rows as i32], &value)
                }
                (None, data_type) => null_columns.get(data_type),
            });
        }
        Ok(arrays)
    }

    /// Returns the next batch and its rows. After [`Error::WouldBlock`](crate::Error::WouldBlock), it
    /// can be called again, and after any other error it must not.
    pub(super) fn next_batch(&mut self) -> Result<Option<(RecordBatch, Selection)>> {
        if self.apply_active_predicates()? {
            self.plan_output()?;
        }
        let Some(batch) = self.batches.take(&self.mask) else {
            return Ok(None);
        };
        let context = self.context.clone();
        let arrays = match self.read_columns(&context.output, &batch) {
            Ok(arrays) => arrays,
            Err(error) => {
                self.batches.put_back(batch);
                return Err(error);
            }
        };

        let next_row = self.batches.next_row();
        for column in self.readers.values_mut() {
            column.release_before(next_row - next_row % self.band_rows);
        }
        let options = RecordBatchOptions::new().with_row_count(Some(batch.rows));
        let rows =
            RecordBatch::try_new_with_options(context.output.schema.clone(), arrays, &options)
                .map_err(|error| corrupt(&context.file.path, 0, error.to_string()))?;
        Ok(Some((rows, batch)))
    }
}

/// Appends the parts of `ranges` that have selected rows to `sorted`, in the order of `tags`.
fn sort_runs(
    ranges: &[Range<usize>],
    mask: &RowMask,
    tags: &[&ColumnReader],
    sorted: &mut Vec<Range<usize>>,
) {
    let Some((tag, others)) = tags.split_first() else {
        return sorted.extend_from_slice(ranges);
    };
    // Each value has a run in every slice of its band, so grouping them saves most comparisons.
    let mut groups: HashMap<Option<&str>, Vec<Range<usize>>> = HashMap::new();
    for (rows, value) in ranges.iter().flat_map(|rows| tag.runs(rows.clone())) {
        if let Some(start) = mask.first(rows.clone()) {
            groups.entry(value).or_default().push(start..rows.end);
        }
    }

    let mut groups = Vec::from_iter(groups);
    groups.sort_unstable_by_key(|(value, _)| *value);
    for (_, ranges) in groups {
        sort_runs(&ranges, mask, others, sorted);
    }
}

impl Iterator for RowGroupScan {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        let batch = self.next_batch().transpose()?;
        Some(batch.map(|(batch, _)| batch))
    }
}
