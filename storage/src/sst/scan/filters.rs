//! Evaluates the filters of a request on the rows of a row group.
//!
//! The lists of tag values and the times come first, because they carry the caller's scope. A
//! predicate therefore never sees another customer's value, not even as an entry of a dictionary.

use std::ops::Range;

use arrow::array::builder::make_view;
use arrow::array::{Array, StringViewArray};
use arrow_util::simd::select_values;

use super::batches::Batches;
use super::gather::MAX_INLINE_BYTES;
use super::row_group::RowGroupScan;
use super::{Columns, is_runs};
use crate::scan_request::{DeviceStarts, RowPredicate, ScanColumn, TagFilter};
use crate::sst::pruning::{self, PruningPredicate};
use crate::{Result, nonblocking};

/// Number of rows on which a predicate costs about as much as sorting one.
const EVALUATED_PER_SORTED_ROW: usize = 16;

/// The values of a tag filter, prepared for comparison with string views.
pub(super) struct TagValues {
    has_null: bool,
    /// The sorted views of the values that fit in one.
    short: Vec<u128>,
    /// The other values, sorted.
    long: Vec<String>,
}

impl TagValues {
    pub(super) fn new(filter: &TagFilter) -> TagValues {
        let mut values = TagValues {
            has_null: filter.values.contains(&None),
            short: Vec::new(),
            long: Vec::new(),
        };
        for value in filter.values.iter().flatten() {
            if value.len() <= MAX_INLINE_BYTES {
                values.short.push(make_view(value.as_bytes(), 0, 0));
            } else {
                values.long.push(value.clone());
            }
        }
        values.short.sort_unstable();
        values.long.sort_unstable();
        values
    }

    #[inline]
    fn contains(&self, strings: &StringViewArray, index: usize) -> bool {
        let view = strings.views()[index];
        if strings.is_null(index) {
            self.has_null
        } else if view as u32 as usize <= MAX_INLINE_BYTES {
            self.short.binary_search(&view).is_ok()
        } else {
            let value = strings.value(index);
            let found = self.long.binary_search_by(|long| long.as_str().cmp(value));
            found.is_ok()
        }
    }
}

impl RowGroupScan {
    /// Deselects the rows that fail the filters on tags and on the time.
    pub(super) fn apply_key_filters(&mut self, predicate: &PruningPredicate<'_>) -> Result<()> {
        let context = self.context.clone();
        for (leaf, values) in &context.tag_filters {
            self.apply_tag_filter(*leaf, values)?;
        }

        let file = &context.file;
        if file.min_time < *predicate.times.start() || *predicate.times.end() < file.max_time {
            self.apply_time_range(predicate)?;
        }
        match &context.request.starts {
            Some(starts) if file.min_time < starts.latest() => {
                self.apply_starts(starts, predicate.time_leaf)
            }
            _ => Ok(()),
        }
    }

    fn apply_tag_filter(&mut self, leaf: usize, accepted: &TagValues) -> Result<()> {
        self.load_selected(leaf)?;
        let column = &self.readers[&leaf];
        let ranges = self.batches.ranges.iter();
        for (pages, rows) in ranges.flat_map(|rows| column.loaded(rows.clone())) {
            let (_, values) = pages.runs();
            let runs = pages.runs_in(rows.clone());
            let passing = runs.filter(|(run, _)| accepted.contains(values, *run));
            self.mask.keep(rows, passing.map(|(_, rows)| rows));
        }
        Ok(())
    }

    /// Loads only the pages that a bound of the range divides.
    fn apply_time_range(&mut self, predicate: &PruningPredicate<'_>) -> Result<()> {
        let leaf = predicate.time_leaf;
        self.reader(leaf)?;
        let metadata = self.context.file.arrow.metadata();
        let ranges = self.batches.ranges.iter();
        let parts = ranges
            .flat_map(|rows| self.readers[&leaf].split(rows.clone()))
            .filter(|(page, _)| {
                !pruning::is_page_within_times(metadata, self.group, *page, predicate)
            });
        let first = *predicate.times.start();
        let last = *predicate.times.end();
        let divided = Vec::from_iter(parts.map(|(page, rows)| (page, rows, first)));
        self.retain_times(leaf, divided, last)
    }

    /// Deselects the rows that are before the start of their device.
    fn apply_starts(&mut self, starts: &DeviceStarts, time_leaf: usize) -> Result<()> {
        let file = self.context.file.clone();
        let Some(leaf) = file.leaf_index(ScanColumn::Column(starts.tag())) else {
            return Ok(());
        };
        self.load_selected(leaf)?;
        self.reader(time_leaf)?;

        let unit = file.time_unit() as i64;
        let mut divided = Vec::new();
        let ranges = self.batches.ranges.iter();
        for (rows, device) in ranges.flat_map(|rows| self.readers[&leaf].runs(rows.clone())) {
            let start = starts.start_of(device);
            for (page, rows) in self.readers[&time_leaf].split(rows) {
                let stored =
                    pruning::page_times(file.arrow.metadata(), self.group, page, time_leaf);
                let (min, max) = stored.unwrap_or(i64::MIN..=i64::MAX).into_inner();
                if start > max.saturating_mul(unit) {
                    self.mask.clear(rows);
                } else if start > min.saturating_mul(unit) {
                    divided.push((page, rows, start));
                }
            }
        }
        self.retain_times(time_leaf, divided, i64::MAX)
    }

    /// Deselects the rows of `parts` that are after `last`, or before the first time of their part.
    /// A part is a page of the time column, some of its rows, and that time.
    fn retain_times(
        &mut self,
        leaf: usize,
        mut parts: Vec<(usize, Range<usize>, i64)>,
        last: i64,
    ) -> Result<()> {
        parts.retain_mut(|(_, rows, _)| {
            let start = self.mask.first(rows.clone()).unwrap_or(rows.end);
            let last_row = self.mask.last(start..rows.end);
            *rows = start..last_row.map_or(start, |row| row + 1);
            start < rows.end
        });
        let column = self.reader(leaf)?;
        column.plan_pages(parts.iter().map(|(page, ..)| *page));
        column.load_before(usize::MAX)?;

        let column = &self.readers[&leaf];
        for (page, rows, first) in parts {
            if last < first {
                self.mask.clear(rows);
                continue;
            }
            let pages = column.page(page);
            if let Some(passing) = pages.find_times(&rows, first..=last) {
                self.mask.keep(rows, passing);
                continue;
            }
            let times = &pages.plain().buffer::<i64>(0)[pages.offsets(&rows)];
            let length = last.abs_diff(first);
            let is_within = |time: i64| time.wrapping_sub(first).cast_unsigned() <= length;
            self.mask
                .intersect(rows.start, &select_values(times, is_within));
        }
        Ok(())
    }

    /// Deselects the remaining rows that fail `predicate`, which reads `columns`.
    pub(super) fn apply_predicate(
        &mut self,
        predicate: &dyn RowPredicate,
        columns: &Columns,
    ) -> Result<()> {
        let mut ranges = self.batches.ranges.clone();
        ranges.make_contiguous().sort_by_key(|rows| rows.start);
        nonblocking::charge_rows(|| {
            let counts = ranges.iter().map(|rows| self.mask.count(rows.clone()));
            counts.sum::<usize>() / EVALUATED_PER_SORTED_ROW
        })?;
        self.plan(columns)?;

        let mut batches = Batches {
            ranges,
            sizes: self.context.batch_sizes(self.group, columns),
            span_rows: self.context.span_rows,
        };
        while let Some(batch) = batches.take(&self.mask) {
            let passes = predicate.evaluate(self.read_columns(columns, &batch)?, batch.rows)?;
            self.mask.retain(&batch.ranges, &passes);

            // The pages of a few numbers are small enough to wait for the output.
            for (leaf, field) in columns.leaves.iter().zip(columns.schema.fields()) {
                if let Some(column) = leaf.and_then(|leaf| self.readers.get_mut(&leaf))
                    && (self.context.is_wide || is_runs(field) || !column.is_output())
                {
                    column.release_before(batches.next_row());
                }
            }
        }
        Ok(())
    }
}
