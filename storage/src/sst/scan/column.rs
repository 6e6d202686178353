//! The decoded pages of one column chunk during a scan. Rows are numbered within the row group.
//!
//! The caller [plans](ColumnReader::plan) which rows it will need. Their pages are then loaded in
//! order, from the page cache or the file, and held until the caller releases them.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Float64Array, UInt32Array, make_array};
use arrow::compute::kernels::cmp::distinct;
use arrow::compute::{cast, take};
use arrow::datatypes::DataType;

use super::ScanContext;
use super::batches::Selection;
use super::decoder::{PageDecoder, page_locations};
use super::gather::ColumnRows;
use super::row_mask::RowMask;
use crate::merge::string_changes;
use crate::page_cache::{DecodedPages, DecodedValues, PageSlot};
use crate::sparse::{NullColumns, SparseColumn};
use crate::sst::packed_floats::with_exceptions;
use crate::sst::reader::{PackedLeaf, corrupt, count_chunk_values};
use crate::sst::time_unit;
use crate::{Result, nonblocking};

/// A wide scan drops the nulls of a page that has at least this many rows per value.
const MIN_SPARSE_RATIO: usize = 3;

/// Pages are decoded together only while their strings have at most this many bytes.
const MAX_SPAN_STRING_BYTES: i64 = 1 << 20;

/// Reads one column chunk.
pub(super) struct ColumnReader {
    context: Arc<ScanContext>,
    group: usize,
    leaf: usize,
    /// The first row of each page, followed by the row count.
    bounds: Vec<usize>,
    /// The values of each page that is loaded and not released.
    pages: Vec<Option<Arc<DecodedPages>>>,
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
        self.context.output.leaves.contains(&Some(self.leaf))
    }

    fn page_of(&self, row: usize) -> usize {
        self.bounds.partition_point(|&bound| bound <= row) - 1
    }

    /// Cuts `rows` at page boundaries, and returns each part with its page.
    pub(super) fn split(&self, rows: Range<usize>) -> impl Iterator<Item = (usize, Range<usize>)> {
        let Range { start, end } = rows;
        (self.page_of(start)..self.pages.len())
            .take_while(move |&page| self.bounds[page] < end)
            .map(move |page| {
                let rows = start.max(self.bounds[page])..end.min(self.bounds[page + 1]);
                (page, rows)
            })
    }

    /// Declares that the rows of `ranges` which `mask` selects will be needed, and drops the pages of
    /// all others.
    pub(super) fn plan<'a>(
        &mut self,
        ranges: impl IntoIterator<Item = &'a Range<usize>>,
        mask: &RowMask,
    ) {
        let parts = ranges.into_iter().flat_map(|rows| self.split(rows.clone()));
        let needed = parts.filter_map(|(page, rows)| mask.first(rows).map(|_| page));
        let needed = Vec::from_iter(needed);
        self.plan_pages(needed);
    }

    /// Declares that `pages` will be needed, and drops all others.
    pub(super) fn plan_pages(&mut self, pages: impl IntoIterator<Item = usize>) {
        let mut is_needed = vec![false; self.pages.len()];
        pages.into_iter().for_each(|page| is_needed[page] = true);
        self.pending.clear();
        self.decoder = None;
        self.released = 0;
        for (index, (page, is_needed)) in self.pages.iter_mut().zip(is_needed).enumerate() {
            if !is_needed {
                *page = None;
            } else if page.is_none() {
                self.pending.push_back(index);
            }
        }
    }

    /// Loads the planned pages that start before `row`. After
    /// [`Error::WouldBlock`](crate::Error::WouldBlock), it can be called again.
    pub(super) fn load_before(&mut self, row: usize) -> Result<()> {
        while let Some(&page) = self.pending.front()
            && self.bounds[page] < row
        {
            let context = &self.context.clone();
            let cache = context.request.page_cache.as_ref();
            let is_next = |decoder: &PageDecoder| decoder.next_page() == Some(page);
            let cached = cache
                .zip(self.slots.as_ref())
                .filter(|_| !self.decoder.as_ref().is_some_and(is_next))
                .and_then(|(cache, slots)| cache.get(slots, page, context.tick));
            let hits = cache.filter(|_| cached.is_some());
            let loaded = cached.map_or_else(|| self.decode(page), Ok)?;

            let count = self
                .pending
                .partition_point(|&page| page < loaded.pages.end);
            for page in self.pending.drain(..count) {
                self.pages[page] = Some(loaded.clone());
            }
            if let Some(cache) = hits {
                cache.record_hits(count);
            }
        }
        Ok(())
    }

    /// Decodes the span that starts with `page`, which is the first pending one.
    fn decode(&mut self, page: usize) -> Result<Arc<DecodedPages>> {
        nonblocking::ensure_may_block()?;
        let context = &self.context.clone();
        let mut decoder = match self.decoder.take_if(|d| d.next_page() == Some(page)) {
            Some(decoder) => decoder,
            None => {
                let spans = self.missing_spans();
                PageDecoder::new(context, self.group, self.leaf, &self.bounds, spans)?
            }
        };
        let (pages, values) = decoder.decode_next()?;
        self.decoder = decoder.next_page().map(|_| decoder);

        let rows = self.bounds[pages.start]..self.bounds[pages.end];
        let mut values = time_unit::unpack(values);
        if let Some(packing) = context.file.packing(self.leaf) {
            values = Arc::new(self.unpack(rows.clone(), packing, &values)?);
        }
        let decoded = DecodedPages::new(pages, rows.clone(), to_page_values(&values, rows.start));

        let cache = context.request.page_cache.as_ref().zip(self.slots.as_ref());
        let cached = cache.and_then(|(cache, slots)| cache.offer(slots, &decoded, context.tick));
        Ok(cached.unwrap_or_else(|| Arc::new(decoded)))
    }

    /// Joins the first pending page and the later ones that are not cached into spans, each of which
    /// is decoded into one array.
    fn missing_spans(&self) -> Vec<Range<usize>> {
        let offsets = self.context.file.arrow.metadata().offset_index();
        let string_bytes = offsets.and_then(|groups| {
            let index = groups.get(self.group)?.get(self.leaf)?;
            index.unencoded_byte_array_data_bytes()
        });
        let can_extend = |span: &Range<usize>, page: usize| {
            let is_same_span =
                |rows: usize| self.bounds[span.start] / rows == self.bounds[page] / rows;
            let bytes = string_bytes.and_then(|bytes| bytes.get(span.start..=page));
            let bytes = bytes.into_iter().flatten().copied();
            span.end == page
                && self.context.span_rows.is_some_and(is_same_span)
                && bytes.fold(0, i64::saturating_add) <= MAX_SPAN_STRING_BYTES
        };

        let mut spans: Vec<Range<usize>> = Vec::new();
        for &page in &self.pending {
            let is_cached = self.slots.as_ref().is_some_and(|s| s[page].is_filled());
            match spans.last_mut() {
                Some(_) if is_cached => {}
                Some(span) if can_extend(span, page) => span.end += 1,
                _ => spans.push(page..page + 1),
            }
        }
        spans
    }

    /// Returns the floats in `rows` of a packed field, with their exceptions.
    fn unpack(
        &mut self,
        rows: Range<usize>,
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
        let selection = Selection {
            rows: rows.len(),
            ranges: vec![rows.clone()],
        };
        let mask = RowMask::new(rows.end, &selection.ranges);
        reader.plan(&selection.ranges, &mask);
        let exceptions = reader.select(&selection, &mask)?;
        let exceptions = exceptions.values(&mut NullColumns::new(rows.len()));
        Ok(with_exceptions(floats, &exceptions))
    }

    /// Drops the pages that end at or before `row`.
    pub(super) fn release_before(&mut self, row: usize) {
        while self.released < self.pages.len() && self.bounds[self.released + 1] <= row {
            self.pages[self.released] = None;
            self.released += 1;
        }
    }

    /// Returns the values of `page`, which must be loaded.
    pub(super) fn page(&self, page: usize) -> &DecodedPages {
        self.pages[page].as_deref().expect("the page is loaded")
    }

    /// Returns the parts of `rows` that are loaded, each with its values.
    pub(super) fn loaded(
        &self,
        rows: Range<usize>,
    ) -> impl Iterator<Item = (&Arc<DecodedPages>, Range<usize>)> {
        let mut page = self.page_of(rows.start);
        std::iter::from_fn(move || {
            while self.bounds[page] < rows.end {
                let start = rows.start.max(self.bounds[page]);
                let Some(pages) = &self.pages[page] else {
                    page += 1;
                    continue;
                };
                page = pages.pages.end;
                return Some((pages, start..rows.end.min(pages.rows.end)));
            }
            None
        })
    }

    /// Returns the runs of a tag in the parts of `rows` that are loaded.
    pub(super) fn runs(
        &self,
        rows: Range<usize>,
    ) -> impl Iterator<Item = (Range<usize>, Option<&str>)> {
        self.loaded(rows).flat_map(|(pages, rows)| {
            let (_, values) = pages.runs();
            let runs = pages.runs_in(rows);
            runs.map(move |(run, rows)| (rows, values.is_valid(run).then(|| values.value(run))))
        })
    }

    /// Loads the rows of a batch, which must be planned.
    pub(super) fn select<'a>(
        &'a mut self,
        selection: &Selection,
        mask: &'a RowMask,
    ) -> Result<ColumnRows<'a>> {
        let ranges = selection.ranges.iter();
        self.load_before(ranges.clone().map(|rows| rows.end).max().unwrap_or(0))?;
        if self.context.is_wide {
            self.drop_nulls();
        }
        let reader = &*self;
        Ok(ColumnRows {
            parts: ranges
                .flat_map(|rows| reader.loaded(rows.clone()))
                .collect(),
            mask,
            rows: selection.rows,
        })
    }

    /// Keeps only the values of the loaded pages that are mostly null.
    fn drop_nulls(&mut self) {
        for page in self.released..self.pages.len() {
            if let Some(pages) = self.pages[page].clone()
                && let DecodedValues::Plain(data) = &pages.values
                && (data.len() - data.null_count()) * MIN_SPARSE_RATIO <= data.len()
            {
                let values = DecodedValues::Sparse(SparseColumn::new(&make_array(data.clone())));
                let sparse = DecodedPages::new(pages.pages.clone(), pages.rows.clone(), values);
                let sparse = Arc::new(sparse);
                for loaded in self.pages[pages.pages.clone()].iter_mut().flatten() {
                    *loaded = sparse.clone();
                }
                // The decompressor alone is far larger than such a page.
                self.decoder = None;
            }
        }
    }
}

/// Converts the decoded `values` of the rows from `start`.
fn to_page_values(values: &ArrayRef, start: usize) -> DecodedValues {
    let rows = values.len();
    let changes = if let Some(dictionary) = values.as_any_dictionary_opt() {
        let keys = dictionary.keys();
        let changes = distinct(&keys.slice(0, rows - 1), &keys.slice(1, rows - 1));
        changes.expect("keys are comparable").into_parts().0
    } else if let Some(strings) = values.as_string_view_opt() {
        string_changes(strings)
    } else {
        return DecodedValues::Plain(values.to_data());
    };

    let last_rows = changes.set_indices_u32().chain([rows as u32 - 1]);
    let last_rows = UInt32Array::from(Vec::from_iter(last_rows));
    let strings = take(values, &last_rows, None)
        .and_then(|strings| cast(&strings, &DataType::Utf8View))
        .expect("every run ends within the pages");
    let ends = last_rows.values().iter().map(|row| start as u32 + row + 1);
    DecodedValues::Runs(ends.collect(), strings.as_string_view().clone())
}
