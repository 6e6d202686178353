//! Decodes selected pages of one column chunk with the Parquet library, verifying each page first.

use std::collections::VecDeque;
use std::io::Cursor;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef};
use arrow::compute::concat;
use bytes::Bytes;
use parking_lot::Mutex;
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{
    ParquetRecordBatchReader, ParquetRecordBatchReaderBuilder, RowSelection, RowSelectionPolicy,
};
use parquet::errors::ParquetError;
use parquet::file::page_index::offset_index::PageLocation;
use parquet::file::reader::{ChunkReader, Length};
use xxhash_rust::xxh3::xxh3_64;

use super::ScanContext;
use crate::sst::reader::{ParquetFile, catch_corruption, corrupt, read_error};
use crate::{Error, Result};

/// Adjacent pages of a local file are read together, up to this many bytes.
const MAX_READ_BYTES: u64 = 64 << 10;

/// Returns the data pages of a column chunk, or none if the file lacks their index.
pub(super) fn page_locations(file: &ParquetFile, group: usize, leaf: usize) -> &[PageLocation] {
    let groups = file.arrow.metadata().offset_index();
    match groups.and_then(|groups| groups.get(group)?.get(leaf)) {
        Some(index) => index.page_locations(),
        None => &[],
    }
}

/// Decodes a fixed list of spans, which are consecutive pages, in order. They share one decompressor
/// and one decoded dictionary.
pub(super) struct PageDecoder {
    context: Arc<ScanContext>,
    reader: ParquetRecordBatchReader,
    /// The pages and the row count of each remaining span.
    spans: VecDeque<(Range<usize>, usize)>,
    /// Decoded rows of the next span. The library's batches have one size, but spans may not.
    surplus: Option<ArrayRef>,
    first_error: Arc<Mutex<Option<Error>>>,
}

impl PageDecoder {
    /// Creates a decoder for the first of `spans`, and for as many of the others as have a similar
    /// row count. `bounds` has the first row of each page of the chunk, followed by its row count.
    pub(super) fn new(
        context: &Arc<ScanContext>,
        group: usize,
        leaf: usize,
        bounds: &[usize],
        mut spans: Vec<Range<usize>>,
    ) -> Result<PageDecoder> {
        let file = &context.file;
        let locations = page_locations(file, group, leaf);
        let rows_of = |pages: &Range<usize>| bounds[pages.start]..bounds[pages.end];
        let batch_rows = rows_of(&spans[0]).len();

        // A batch must not cover many spans, which have few rows if their strings are large.
        let is_similar = |pages: &&Range<usize>| {
            2 * rows_of(pages).len() >= batch_rows || pages.end == locations.len()
        };
        spans.truncate(spans.iter().take_while(is_similar).count());
        let bytes_of = |page: usize| {
            let start = locations[page].offset as u64;
            start..start.saturating_add(locations[page].compressed_page_size as u64)
        };

        let first_error = Arc::new(Mutex::new(None));
        let reader = catch_corruption(&file.path, 0, || {
            let (start, len) = file
                .arrow
                .metadata()
                .row_group(group)
                .column(leaf)
                .byte_range();
            let source = VerifyingReader {
                context: context.clone(),
                pages: spans.iter().cloned().flatten().map(bytes_of).collect(),
                chunk_end: start + len,
                last_read: Mutex::default(),
                first_error: first_error.clone(),
            };

            let selected = spans.iter().map(rows_of);
            let total_rows = bounds[locations.len()];
            ParquetRecordBatchReaderBuilder::new_with_metadata(source, file.arrow.clone())
                .with_projection(ProjectionMask::leaves(file.arrow.parquet_schema(), [leaf]))
                .with_row_groups(vec![group])
                .with_row_selection(RowSelection::from_consecutive_ranges(selected, total_rows))
                .with_row_selection_policy(RowSelectionPolicy::Selectors)
                .with_batch_size(batch_rows)
                .build()
                .map_err(|error| error.to_string())
        })?;

        Ok(PageDecoder {
            context: context.clone(),
            reader,
            spans: spans
                .iter()
                .map(|pages| (pages.clone(), rows_of(pages).len()))
                .collect(),
            surplus: None,
            first_error,
        })
    }

    /// Returns the first page that [`decode_next`](PageDecoder::decode_next) decodes.
    pub(super) fn next_page(&self) -> Option<usize> {
        self.spans.front().map(|(pages, _)| pages.start)
    }

    /// Returns the pages of the next span, and their values.
    pub(super) fn decode_next(&mut self) -> Result<(Range<usize>, ArrayRef)> {
        let (pages, mut missing) = self.spans.pop_front().expect("a span remains");
        let reader = &mut self.reader;
        let surplus = &mut self.surplus;
        let decoded = catch_corruption(&self.context.file.path, 0, || {
            let mut parts: Vec<ArrayRef> = Vec::new();
            while missing > 0 {
                let values = match surplus.take() {
                    Some(values) => values,
                    None => {
                        let batch = reader.next().ok_or("a page has too few rows")?;
                        batch.map_err(|error| error.to_string())?.column(0).clone()
                    }
                };
                let rows = values.len().min(missing);
                *surplus = (rows < values.len()).then(|| values.slice(rows, values.len() - rows));
                parts.push(values.slice(0, rows));
                missing -= rows;
            }

            let parts: Vec<&dyn Array> = parts.iter().map(|part| part.as_ref()).collect();
            concat(&parts).map_err(|error| error.to_string())
        });
        let values = decoded.map_err(|error| self.first_error.lock().take().unwrap_or(error))?;
        Ok((pages, values))
    }
}

/// Serves complete, checksum-verified pages to the Parquet library.
struct VerifyingReader {
    context: Arc<ScanContext>,
    /// The bytes of the data pages that will be requested, ascending.
    pages: Vec<Range<u64>>,
    /// The offset at which the column chunk ends.
    chunk_end: u64,
    /// The offset and the unverified bytes of the last read from a local file.
    last_read: Mutex<(u64, Bytes)>,
    /// The first error, preserved because the library converts errors to strings.
    first_error: Arc<Mutex<Option<Error>>>,
}

impl VerifyingReader {
    fn fail(&self, error: Error) -> ParquetError {
        let message = error.to_string();
        self.first_error.lock().get_or_insert(error);
        ParquetError::General(message)
    }

    /// Extends a read that ends at `end` by the needed pages that follow without a gap, up to the
    /// offset `limit`.
    fn extend_read(&self, mut end: u64, limit: u64) -> u64 {
        for page in &self.pages[self.pages.partition_point(|page| page.start < end)..] {
            if page.start != end || page.end > limit {
                break;
            }
            end = page.end;
        }
        end
    }

    fn read_page(&self, start: u64, length: usize) -> Result<Bytes> {
        self.context.ensure_not_cancelled()?;
        let file = &self.context.file;
        let Some(page) = file.find_page(start, length) else {
            let reason = format!("no page of {length} bytes starts at this offset");
            return Err(corrupt(&file.path, start, reason));
        };

        let end = start + length as u64;
        if let Some(object) = &file.object {
            // Requests are slow, so only a scan with a tag filter skips pages within a chunk.
            let read_ahead = |limit: u64| {
                if self.context.request.tags.is_empty() {
                    self.chunk_end.min(limit)
                } else {
                    self.extend_read(end, limit)
                }
            };
            return object.read_page(start..end, page.checksum, read_ahead);
        }

        let mut last_read = self.last_read.lock();
        if start < last_read.0 || end > last_read.0 + last_read.1.len() as u64 {
            let mut bytes =
                vec![0; (self.extend_read(end, start + MAX_READ_BYTES) - start) as usize];
            file.read_at(&mut bytes, start)
                .map_err(|error| read_error("read", &file.path, start, error))?;
            *last_read = (start, bytes.into());
        }

        let offset = (start - last_read.0) as usize;
        let bytes = last_read.1.slice(offset..offset + length);
        if offset + length == last_read.1.len() {
            *last_read = (0, Bytes::new());
        }

        if xxh3_64(&bytes) != page.checksum {
            let reason = format!("checksum mismatch in a page of {length} bytes");
            return Err(corrupt(&file.path, start, reason));
        }
        Ok(bytes)
    }
}

impl Length for VerifyingReader {
    fn len(&self) -> u64 {
        self.context.file.len
    }
}

impl ChunkReader for VerifyingReader {
    type T = Cursor<Bytes>;

    fn get_read(&self, start: u64) -> std::result::Result<Self::T, ParquetError> {
        let path = &self.context.file.path;
        Err(self.fail(corrupt(path, start, "the offset index is missing")))
    }

    fn get_bytes(&self, start: u64, length: usize) -> std::result::Result<Bytes, ParquetError> {
        self.read_page(start, length)
            .map_err(|error| self.fail(error))
    }
}
