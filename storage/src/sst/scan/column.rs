//! The decoded pages of one column chunk during a scan. Rows are numbered within the row group.
//!
//! The caller [plans](ColumnReader::plan) which rows it will need. Their pages are then loaded in
//! order, from the page cache or the file, and held until the caller releases them.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use arrow::array::{
    Array, ArrayData, ArrayRef, AsArray, Float64Array, MutableArrayData, UInt32Array, make_array,
};
use arrow::buffer::BooleanBuffer;
use arrow::compute::take;
use arrow_util::batch_size::compact_strings;

use super::ScanContext;
use super::decoder::{PageDecoder, page_locations};
use crate::memory::is_wide;
use crate::merge::{SeriesRuns, TagRunsBuilder};
use crate::page_cache::{DecodedPage, PageSlot};
use crate::scan_request::select_values;
use crate::sparse::{NullColumns, SparseColumn};
use crate::sst::packed_floats::with_exceptions;
use crate::sst::reader::{PackedLeaf, corrupt, count_chunk_values};
use crate::sst::time_unit;
use crate::{Result, nonblocking};

/// A filter is evaluated over gaps of up to this many rows, instead of starting again after them.
const MAX_EVALUATED_GAP_ROWS: usize = 256;

/// A wide scan drops the nulls of a page that has at least this many rows per value.
const MIN_SPARSE_RATIO: usize = 3;

/// Rows of one page: its index, and the rows counted from its start.
type PageRows = (usize, Range<usize>);

/// Reads one column chunk.
pub(super) struct ColumnReader {
    context: Arc<ScanContext>,
    group: usize,
    leaf: usize,
    /// The first row of each page, followed by the row count.
    bounds: Vec<usize>,
    /// The pages that are loaded and not released.
    pages: Vec<Option<Arc<DecodedPage>>>,
    /// Number of leading pages that have been released.
    released: usize,
    /// The planned pages that are not loaded yet, ascending.
    pending: VecDeque<usize>,
    decoder: Option<PageDecoder>,
    /// The chunk's slots in the page cache, if the scan uses it.
    slots: Option<Arc<[PageSlot]>>,
    /// The reader of the exceptions of a packed field, once a page has had one.
    exceptions: Option<Box<ColumnReader>>,
}

impl ColumnReader {
    /// Creates a reader without reading anything.
    pub(super) fn new(
        context: Arc<ScanContext>,
        group: usize,
        leaf: usize,
    ) -> Result<ColumnReader> {
        let file = &context.file;
        let locations = page_locations(file, group, leaf);
        let bounds: Vec<usize> = locations
            .iter()
            .map(|page| page.first_row_index)
            .chain([file.arrow.metadata().row_group(group).num_rows()])
            .map(|row| row as usize)
            .collect();
        if bounds[0] != 0 || !bounds.is_sorted_by(|a, b| a < b) {
            return Err(corrupt(&file.path, 0, "the offset index is invalid"));
        }

        let pages = vec![None; locations.len()];
        let cache = context.request.page_cache.as_ref();
        let slots = cache.and_then(|_| file.page_slots(group, leaf, locations.len()));
        Ok(ColumnReader {
            context,
            group,
            leaf,
            bounds,
            pages,
            released: 0,
            pending: VecDeque::new(),
            decoder: None,
            slots,
            exceptions: None,
        })
    }

    /// Returns whether the scan returns the column.
    pub(super) fn is_output(&self) -> bool {
        self.context.leaves.contains(&Some(self.leaf))
    }

    fn is_tag(&self) -> bool {
        self.context.tag_leaves.contains(&self.leaf)
    }

    /// Cuts `rows` at page boundaries.
    fn split(&self, rows: Range<usize>) -> impl Iterator<Item = PageRows> {
        let Range { start, end } = rows;
        let first = self.bounds.partition_point(|&bound| bound <= start) - 1;
        (first..self.pages.len())
            .take_while(move |&page| self.bounds[page] < end)
            .map(move |page| {
                let offset = self.bounds[page];
                let page_end = self.bounds[page + 1];
                (page, start.max(offset) - offset..end.min(page_end) - offset)
            })
    }

    /// Like [`split`](ColumnReader::split) for each range. Deletes and filters leave many short
    /// ranges, most of which lie in the page of their predecessor.
    fn split_all(&self, ranges: &[Range<usize>]) -> Vec<PageRows> {
        let mut parts: Vec<PageRows> = Vec::with_capacity(ranges.len());
        for rows in ranges {
            let page = parts.last().map_or(0, |(page, _)| *page);
            let offset = self.bounds[page];
            let end = self.bounds[page + 1];
            if offset <= rows.start && rows.start < end && rows.end <= end {
                parts.push((page, rows.start - offset..rows.end - offset))
            } else {
                parts.extend(self.split(rows.clone()))
            }
        }
        parts
    }

    /// Declares the rows that will be needed, and drops the pages of all others.
    pub(super) fn plan(&mut self, ranges: &[Range<usize>]) {
        let parts = self.split_all(ranges);
        self.plan_pages(parts.into_iter().map(|(page, _)| page));
    }

    fn plan_pages(&mut self, pages: impl Iterator<Item = usize>) {
        let mut is_needed = vec![false; self.pages.len()];
        pages.for_each(|page| is_needed[page] = true);
        self.pending.clear();
        self.decoder = None;
        for (index, (page, is_needed)) in self.pages.iter_mut().zip(is_needed).enumerate() {
            if !is_needed {
                *page = None;
            } else if page.is_none() {
                self.pending.push_back(index);
            }
        }
    }

    /// Loads the planned pages that start before `row`.
    pub(super) fn load_before(&mut self, row: usize) -> Result<()> {
        while let Some(&page) = self.pending.front()
            && self.bounds[page] < row
        {
            self.pages[page] = Some(self.load(page)?);
            self.pending.pop_front();
        }
        Ok(())
    }

    /// Loads `page`, which is the first pending one.
    fn load(&mut self, page: usize) -> Result<Arc<DecodedPage>> {
        let context = &self.context.clone();
        let slots = self.slots.clone();
        let cache = context.request.page_cache.as_ref().zip(slots.as_ref());
        let mut decoder = match self.decoder.take_if(|d| d.next_page() == Some(page)) {
            Some(decoder) => decoder,
            None => {
                let cached = cache.and_then(|(cache, slots)| cache.get(&slots[page], context.tick));
                if let Some(cached) = cached {
                    return Ok(cached);
                }
                let is_missing = |later: &usize| cache.is_none_or(|(_, s)| !s[*later].is_filled());
                let later = self.pending.iter().skip(1).copied().filter(is_missing);
                PageDecoder::new(context, self.group, self.leaf, &self.bounds, page, later)?
            }
        };

        nonblocking::ensure_may_block()?;
        let mut values = time_unit::unpack(decoder.decode_next()?);
        if decoder.next_page().is_some() {
            self.decoder = Some(decoder);
        }
        if let Some(packing) = context.file.packing(self.leaf) {
            values = Arc::new(self.unpack(page, packing, &values)?);
        }

        let decoded = match values.as_string_view_opt().filter(|_| self.is_tag()) {
            Some(strings) => {
                let runs = SeriesRuns::from_columns(&[strings], strings.len());
                let starts = (0..runs.len()).map(|run| runs.start(run) as u32);
                let values = take(strings, &UInt32Array::from_iter_values(starts), None)
                    .expect("every run starts within the page");
                let ends = (0..runs.len()).map(|run| runs.end(run) as u32);
                DecodedPage::Runs(ends.collect(), values.as_string_view().clone())
            }
            None => DecodedPage::Values(values.to_data()),
        };

        if let Some((cache, slots)) = cache {
            cache.offer(slots, page, &decoded, context.tick);
        }
        Ok(Arc::new(decoded))
    }

    /// Returns the floats of a page of a packed field, with its exceptions.
    fn unpack(
        &mut self,
        page: usize,
        packing: PackedLeaf,
        packed: &dyn Array,
    ) -> Result<Float64Array> {
        let floats = packing.form.unpack(packed);
        let group = self.context.file.arrow.metadata().row_group(self.group);
        if floats.null_count() == 0 || count_chunk_values(group, packing.exceptions) == Some(0) {
            return Ok(floats);
        }

        let reader = match self.exceptions.take() {
            Some(reader) => reader,
            None => Box::new(ColumnReader::new(
                self.context.clone(),
                self.group,
                packing.exceptions,
            )?),
        };
        let reader = self.exceptions.insert(reader);
        let rows = self.bounds[page]..self.bounds[page + 1];
        let rows = std::slice::from_ref(&rows);
        reader.plan(rows);
        let exceptions = reader.gather(rows, floats.len(), &mut NullColumns::new(floats.len()))?;
        Ok(with_exceptions(floats, &exceptions))
    }

    /// Drops the pages that end at or before `row`.
    pub(super) fn release_before(&mut self, row: usize) {
        while self.released < self.pages.len() && self.bounds[self.released + 1] <= row {
            self.pages[self.released] = None;
            self.released += 1;
        }
    }

    fn page(&self, page: usize) -> &DecodedPage {
        self.pages[page].as_deref().expect("the page is loaded")
    }

    /// Returns the parts of the ascending `ranges` whose rows pass a filter.
    ///
    /// `evaluate` returns one bit for each of the given rows of a page. A page for which
    /// `passes_entirely` holds is not loaded. Up to `max_gap` failing rows between passing ones are
    /// included.
    pub(super) fn filter(
        &mut self,
        ranges: &[Range<usize>],
        max_gap: usize,
        passes_entirely: impl Fn(usize) -> bool,
        evaluate: impl Fn(&DecodedPage, Range<usize>) -> BooleanBuffer,
    ) -> Result<Vec<Range<usize>>> {
        let parts = self.split_all(ranges);
        let groups =
            || parts.chunk_by(|a, b| a.0 == b.0 && b.1.start - a.1.end <= MAX_EVALUATED_GAP_ROWS);
        let pages = groups().map(|parts| parts[0].0);
        self.plan_pages(pages.filter(|&page| !passes_entirely(page)));
        self.load_before(usize::MAX)?;

        let mut passing: Vec<Range<usize>> = Vec::new();
        for parts in groups() {
            let page = parts[0].0;
            let first = parts[0].1.start;
            let hull = first..parts[parts.len() - 1].1.end;
            let bits = if passes_entirely(page) {
                BooleanBuffer::new_set(hull.len())
            } else {
                evaluate(self.page(page), hull)
            };

            for (_, rows) in parts {
                let offset = self.bounds[page] + rows.start;
                let bits = bits.slice(rows.start - first, rows.len());
                for (i, (start, end)) in bits.set_slices().enumerate() {
                    // The gap before a part may hold rows that another filter has excluded.
                    let max_gap = if i == 0 { 0 } else { max_gap };
                    match passing.last_mut() {
                        Some(last) if offset + start <= last.end + max_gap => {
                            last.end = offset + end
                        }
                        _ => passing.push(offset + start..offset + end),
                    }
                }
            }
        }

        Ok(passing)
    }

    /// Returns the rows of the ascending `runs` of the time column that are not before the start of
    /// their run. `times_of` bounds the times of a page, which is loaded only if a start divides it.
    pub(super) fn filter_from(
        &mut self,
        runs: &[(Range<usize>, i64)],
        times_of: impl Fn(usize) -> RangeInclusive<i64>,
    ) -> Result<Vec<Range<usize>>> {
        let mut parts: Vec<(PageRows, Option<i64>)> = Vec::with_capacity(runs.len());
        for (rows, start) in runs {
            for (page, rows) in self.split(rows.clone()) {
                let times = times_of(page);
                if start <= times.end() {
                    parts.push(((page, rows), (start > times.start()).then_some(*start)));
                }
            }
        }
        let divided = parts.iter().filter(|(_, start)| start.is_some());
        self.plan_pages(divided.map(|((page, _), _)| *page));
        self.load_before(usize::MAX)?;

        let mut passing: Vec<Range<usize>> = Vec::new();
        for ((page, rows), start) in parts {
            let offset = self.bounds[page] + rows.start;
            let mut add = |(first, end): (usize, usize)| match passing.last_mut() {
                Some(last) if last.end == offset + first => last.end = offset + end,
                _ => passing.push(offset + first..offset + end),
            };
            if let Some(start) = start {
                let times = &values_of(self.page(page)).buffer::<i64>(0)[rows];
                let passes = select_values(times, |time| time >= start);
                passes.set_slices().for_each(add);
            } else {
                add((0, rows.len()));
            }
        }
        Ok(passing)
    }

    /// Returns the runs of a tag within `rows`, whose pages must be loaded.
    pub(super) fn runs(
        &self,
        rows: Range<usize>,
    ) -> impl Iterator<Item = (Range<usize>, Option<&str>)> {
        self.split(rows).flat_map(move |(page, rows)| {
            let offset = self.bounds[page];
            runs_of(self.page(page), rows)
                .map(move |(run, value)| (offset + run.start..offset + run.end, value))
        })
    }

    /// Returns the values of `ranges`, which must be planned and have `rows` rows in total. No
    /// [filter](ColumnReader::filter) may follow.
    pub(super) fn gather(
        &mut self,
        ranges: &[Range<usize>],
        rows: usize,
        null_columns: &mut NullColumns,
    ) -> Result<ArrayRef> {
        self.load_before(ranges.iter().map(|range| range.end).max().unwrap_or(0))?;
        if is_wide(self.context.leaves.len()) {
            self.drop_nulls();
        }
        Ok(compact_strings(if self.is_tag() {
            self.tag_runs(ranges).expand()
        } else {
            self.gather_values(ranges, rows, null_columns)
        }))
    }

    /// Keeps only the values of the loaded pages that are mostly null.
    fn drop_nulls(&mut self) {
        for page in self.pages[self.released..].iter_mut().flatten() {
            if let DecodedPage::Values(data) = &**page
                && (data.len() - data.null_count()) * MIN_SPARSE_RATIO <= data.len()
            {
                let column = SparseColumn::new(&make_array(data.clone()));
                *page = Arc::new(DecodedPage::Sparse(column));
                // The decompressor alone is far larger than such a page.
                self.decoder = None;
            }
        }
    }

    /// Like [`gather`](ColumnReader::gather) for a tag, but returns its runs without expanding them.
    pub(super) fn gather_runs(&mut self, ranges: &[Range<usize>]) -> Result<ArrayRef> {
        self.load_before(ranges.iter().map(|range| range.end).max().unwrap_or(0))?;
        Ok(self.tag_runs(ranges).encode())
    }

    fn tag_runs(&self, ranges: &[Range<usize>]) -> TagRunsBuilder<'_> {
        let mut runs = TagRunsBuilder::default();
        for (page, rows) in self.split_all(ranges) {
            runs.push_all(runs_of(self.page(page), rows).map(|(run, value)| (value, run.len())));
        }
        runs
    }

    fn gather_values(
        &self,
        ranges: &[Range<usize>],
        rows: usize,
        null_columns: &mut NullColumns,
    ) -> ArrayRef {
        let parts = self.split_all(ranges);
        // A slice retains its page, so it must cover a good part of it.
        if let [(page, part)] = &parts[..]
            && let DecodedPage::Values(values) = self.page(*page)
            && 2 * rows >= values.len()
        {
            return make_array(values.slice(part.start, rows));
        }

        let sparse = |page: usize| match self.page(page) {
            DecodedPage::Sparse(column) => Some(column),
            _ => None,
        };
        let source_of = |page: usize| match sparse(page) {
            Some(column) => column.values(),
            None => values_of(self.page(page)),
        };
        let is_null = |(page, part): &PageRows| sparse(*page).is_some_and(|c| !c.has_values(part));
        if let Some((page, _)) = parts.first()
            && parts.iter().all(is_null)
        {
            return null_columns.get(source_of(*page).data_type());
        }

        let mut pages: Vec<usize> = parts.iter().map(|(page, _)| *page).collect();
        pages.sort_unstable();
        pages.dedup();
        let has_sparse_page = pages.iter().any(|&page| sparse(page).is_some());
        let sources = pages.iter().map(|&page| source_of(page));
        let mut values = MutableArrayData::new(sources.collect(), has_sparse_page, rows);
        for (page, part) in parts {
            let source = pages.partition_point(|&other| other < page);
            match sparse(page) {
                Some(column) => column.copy_rows(part, source, &mut values),
                None => values
                    .try_extend(source, part.start, part.end)
                    .expect("the values have a fixed width"),
            }
        }
        make_array(values.freeze())
    }
}

/// Returns the values of a page of the time or a field.
pub(super) fn values_of(page: &DecodedPage) -> &ArrayData {
    match page {
        DecodedPage::Values(values) => values,
        DecodedPage::Runs(..) => unreachable!("only a tag is decoded into runs"),
        DecodedPage::Sparse(_) => unreachable!("filters precede the removal of nulls"),
    }
}

/// Returns the runs within `rows` of a page of a tag.
pub(super) fn runs_of(
    page: &DecodedPage,
    rows: Range<usize>,
) -> impl Iterator<Item = (Range<usize>, Option<&str>)> {
    let DecodedPage::Runs(ends, values) = page else {
        unreachable!("a tag is decoded into runs")
    };
    let Range { mut start, end } = rows;
    let first = ends.partition_point(|&run_end| run_end as usize <= start);
    (first..ends.len()).map_while(move |run| {
        let rows = start..end.min(ends[run] as usize);
        start = rows.end;
        (!rows.is_empty()).then(|| (rows, values.is_valid(run).then(|| values.value(run))))
    })
}
