//! The scan of one row group: selects its rows, orders them and cuts them into batches.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    BooleanBufferBuilder, RecordBatch, RecordBatchOptions, TimestampNanosecondArray, make_array,
    new_null_array,
};
use arrow::datatypes::DataType;
use arrow_util::batch_size::VALUE_BYTES;
use hashbrown::HashMap;

use super::column::{ColumnReader, runs_of, values_of};
use super::{RowOrder, ScanContext};
use crate::Result;
use crate::merge::run_array;
use crate::page_cache::DecodedPage;
use crate::row_set::RowSet;
use crate::scan_request::{DeviceStarts, ScanColumn, select_values, widen_to};
use crate::sparse::NullColumns;
use crate::sst::batch_ranges::{self, BatchRange};
use crate::sst::pruning::{self, FieldPredicate, PruningPredicate};
use crate::sst::reader::corrupt;

/// Up to this many consecutive rows that fail a field filter are returned anyway. Copying them
/// costs less than another row range, and the caller filters again.
const MAX_FIELD_GAP_ROWS: usize = 16;

/// The batches of one row group.
pub(super) struct RowGroupScan {
    context: Arc<ScanContext>,
    group: usize,
    /// The position in the file of its first row.
    pub(super) first_row: usize,
    /// The readers by leaf.
    columns: BTreeMap<usize, ColumnReader>,
    /// The rows that remain to be returned, in output order.
    ranges: VecDeque<Range<usize>>,
    /// The output never returns to a row before the last multiple of this number.
    band_rows: usize,
    batch_sizes: Vec<BatchRange>,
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
        let request = &context.request;
        let metadata = file.arrow.metadata();
        let predicate = file
            .pruning_predicate(request)?
            .expect("the predicate was resolved before");

        let output_leaves: Vec<usize> = context.leaves.iter().copied().flatten().collect();
        // Columns added after the file was written are all null, but still take memory.
        let fixed_bytes = (request.projection.len() * VALUE_BYTES) as u64;
        let rows_in = |group: usize| metadata.row_group(group).num_rows() as usize;
        let first_row = (0..group).map(rows_in).sum();
        let mut scan = RowGroupScan {
            context: context.clone(),
            group,
            first_row,
            columns: BTreeMap::new(),
            ranges: VecDeque::new(),
            band_rows: 1,
            batch_sizes: batch_ranges::split_row_group(
                metadata,
                group,
                &output_leaves,
                fixed_bytes,
                request.batch_rows,
            ),
        };

        let mut candidates = pruning::prune_pages(metadata, group, &predicate);
        for skipped in skipped.iter().filter(|skipped| !skipped.is_empty()) {
            let kept = skipped.gaps_within(first_row..first_row + rows_in(group));
            let kept = kept
                .iter()
                .map(|rows| rows.start - first_row..rows.end - first_row);
            candidates = pruning::intersect(&candidates, &Vec::from_iter(kept));
        }

        let mut ranges = scan.apply_filters(candidates, &predicate)?;
        if ranges.is_empty() {
            return Ok(scan);
        }

        for &leaf in &output_leaves {
            scan.column(leaf)?.plan(&ranges);
        }
        if let Some(band_rows) = file.band_rows.filter(|_| order != RowOrder::Stored) {
            let keys = match order {
                RowOrder::Device => context.tag_leaves.len().min(1),
                _ => context.tag_leaves.len(),
            };
            ranges = scan.sort_by_tags(ranges, &context.tag_leaves[..keys])?;
            scan.band_rows = band_rows;
        }

        scan.columns.retain(|_, column| column.is_output());
        scan.ranges = ranges.into();
        Ok(scan)
    }

    fn column(&mut self, leaf: usize) -> Result<&mut ColumnReader> {
        Ok(match self.columns.entry(leaf) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert(ColumnReader::new(self.context.clone(), self.group, leaf)?)
            }
        })
    }

    /// Returns the parts of `ranges` that pass the filters, the cheapest filter first.
    fn apply_filters(
        &mut self,
        mut ranges: Vec<Range<usize>>,
        predicate: &PruningPredicate<'_>,
    ) -> Result<Vec<Range<usize>>> {
        for &(leaf, filter) in &predicate.tags {
            let evaluate = |page: &DecodedPage, rows: Range<usize>| {
                let mut passes = BooleanBufferBuilder::new(rows.len());
                for (run, value) in runs_of(page, rows) {
                    let found = filter.values.binary_search_by(|v| v.as_deref().cmp(&value));
                    passes.append_n(run.len(), found.is_ok());
                }
                passes.finish()
            };
            ranges = self.column(leaf)?.filter(&ranges, 0, |_| false, evaluate)?;
        }

        for &FieldPredicate { leaf, filter, .. } in &predicate.fields {
            let evaluate = |page: &DecodedPage, rows: Range<usize>| {
                let values = make_array(values_of(page).slice(rows.start, rows.len()));
                filter.evaluate(values.as_ref())
            };
            let column = self.column(leaf)?;
            ranges = column.filter(&ranges, MAX_FIELD_GAP_ROWS, |_| false, evaluate)?;
        }

        // Statistics have already pruned most pages by time, and integers compare more slowly.
        let file = self.context.file.clone();
        let group = self.group;
        let first = *predicate.times.start();
        let last = *predicate.times.end();
        if file.min_time < first || last < file.max_time {
            let is_within =
                |page| pruning::is_page_within_times(file.arrow.metadata(), group, page, predicate);
            let evaluate = |page: &DecodedPage, rows: Range<usize>| {
                let times = &values_of(page).buffer::<i64>(0)[rows];
                select_values(times, |time| (first <= time) & (time <= last))
            };
            let column = self.column(predicate.time_leaf)?;
            ranges = column.filter(&ranges, 0, is_within, evaluate)?;
        }

        let starts = self.context.request.starts.clone();
        match starts.filter(|starts| file.min_time < starts.latest()) {
            Some(starts) => self.apply_starts(ranges, &starts, predicate.time_leaf),
            None => Ok(ranges),
        }
    }

    /// Returns the parts of `ranges` that are not before the start of their device.
    fn apply_starts(
        &mut self,
        ranges: Vec<Range<usize>>,
        starts: &DeviceStarts,
        time_leaf: usize,
    ) -> Result<Vec<Range<usize>>> {
        let file = self.context.file.clone();
        let leaf = file.leaf_index(ScanColumn::Column(starts.tag()));
        let Some(leaf) = leaf.filter(|_| !ranges.is_empty()) else {
            return Ok(ranges);
        };

        let devices = self.column(leaf)?;
        devices.plan(&ranges);
        devices.load_before(usize::MAX)?;
        let runs = ranges.into_iter().flat_map(|rows| devices.runs(rows));
        let runs = Vec::from_iter(runs.map(|(rows, device)| (rows, starts.start_of(device))));

        let group = self.group;
        let unit = file.time_unit() as i64;
        let times_of = |page| {
            let stored = pruning::page_times(file.arrow.metadata(), group, page, time_leaf);
            let (min, max) = stored.unwrap_or(i64::MIN..=i64::MAX).into_inner();
            min.saturating_mul(unit)..=max.saturating_mul(unit)
        };
        self.column(time_leaf)?.filter_from(&runs, times_of)
    }

    /// Cuts ranges of a tiled file into runs that are equal in the tags at `leaves`, and sorts them by
    /// those. The sort is stable, and the runs of a series are stored in time order.
    fn sort_by_tags(
        &mut self,
        ranges: Vec<Range<usize>>,
        leaves: &[usize],
    ) -> Result<Vec<Range<usize>>> {
        for &leaf in leaves {
            let column = self.column(leaf)?;
            column.plan(&ranges);
            column.load_before(usize::MAX)?;
        }

        let tags = Vec::from_iter(leaves.iter().map(|leaf| &self.columns[leaf]));
        let mut sorted = Vec::new();
        sort_runs(&ranges, &tags, &mut sorted);
        Ok(sorted)
    }

    /// Returns whether a batch remains.
    pub(super) fn has_rows(&self) -> bool {
        !self.ranges.is_empty()
    }

    /// Removes and returns the rows of the next batch.
    pub(super) fn take_ranges(&mut self) -> Vec<Range<usize>> {
        let mut taken = Vec::new();
        let mut rows = 0;
        let mut max_rows = usize::MAX;
        while let Some(range) = self.ranges.front_mut() {
            let sizes = &self.batch_sizes;
            let size = &sizes[sizes.partition_point(|size| size.rows.end <= range.start)];
            max_rows = max_rows.min(size.batch_rows);
            if rows >= max_rows {
                break;
            }
            let end = (range.start + (max_rows - rows)).min(range.end.min(size.rows.end));
            taken.push(range.start..end);
            rows += end - range.start;
            range.start = end;
            if end == range.end {
                self.ranges.pop_front();
            }
        }
        taken
    }

    /// Reads the rows that were [taken](RowGroupScan::take_ranges) last.
    pub(super) fn read_ranges(&mut self, ranges: &[Range<usize>]) -> Result<RecordBatch> {
        self.context.ensure_not_cancelled()?;
        let rows: usize = ranges.iter().map(|range| range.len()).sum();
        let context = &self.context;
        let mut arrays = Vec::with_capacity(context.leaves.len());
        let mut null_columns = NullColumns::new(rows);
        for (leaf, field) in context.leaves.iter().zip(context.schema.fields()) {
            let column = leaf.and_then(|leaf| self.columns.get_mut(&leaf));
            arrays.push(match (column, field.data_type()) {
                (Some(column), DataType::RunEndEncoded(..)) => column.gather_runs(ranges)?,
                (Some(column), data_type) => {
                    widen_to(column.gather(ranges, rows, &mut null_columns)?, data_type)
                }
                (None, DataType::RunEndEncoded(_, values)) => {
                    let value = match values.data_type() {
                        DataType::Timestamp(..) => {
                            Arc::new(TimestampNanosecondArray::from(vec![context.file.min_time]))
                        }
                        tag_type => new_null_array(tag_type, 1),
                    };
                    run_array(vec![rows as i32], &value)
                }
                (None, data_type) => null_columns.get(data_type),
            });
        }

        let next_row = self.ranges.front().map_or(usize::MAX, |range| range.start);
        for column in self.columns.values_mut() {
            column.release_before(next_row - next_row % self.band_rows);
        }
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        RecordBatch::try_new_with_options(context.schema.clone(), arrays, &options)
            .map_err(|error| corrupt(&context.file.path, 0, error.to_string()))
    }
}

/// Appends the parts of `ranges` to `sorted`, in the order of `tags`.
fn sort_runs(ranges: &[Range<usize>], tags: &[&ColumnReader], sorted: &mut Vec<Range<usize>>) {
    let Some((tag, others)) = tags.split_first() else {
        return sorted.extend_from_slice(ranges);
    };
    // Each value has a run in every slice of its band, so grouping them saves most comparisons.
    let mut groups: HashMap<Option<&str>, Vec<Range<usize>>> = HashMap::new();
    for (rows, value) in ranges.iter().flat_map(|rows| tag.runs(rows.clone())) {
        groups.entry(value).or_default().push(rows);
    }

    let mut groups = Vec::from_iter(groups);
    groups.sort_unstable_by_key(|(value, _)| *value);
    for (_, ranges) in groups {
        sort_runs(&ranges, others, sorted);
    }
}

/// The caller must stop at the first error.
impl Iterator for RowGroupScan {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        let ranges = self.has_rows().then(|| self.take_ranges())?;
        Some(self.read_ranges(&ranges))
    }
}
