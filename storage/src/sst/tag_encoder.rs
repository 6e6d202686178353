//! A run-based Parquet encoder for one tag column of a row group.
//!
//! Rows are sorted by their tags, so tag values come in long runs. The Parquet library examines
//! every row's string three times (minimum, maximum, dictionary lookup), which took a quarter of
//! the flush time. This encoder examines a string only when it changes, and writes runs directly in
//! Parquet's run-length encoding.
//!
//! ```text
//! chunk     = | dictionary page: length u32, string … (PLAIN) | data page (version 1) × n |
//! data page = | length u32 | definition level runs | bit width u8 | dictionary index runs |
//! run       = | rows << 1 as varint | value in ceil(bit width / 8) bytes |
//! ```
//!
//! Pages are compressed like those of the other columns. The page index holds bounds, not exact
//! values: long strings are truncated to [`BOUND_BYTES`].

use std::cmp::Ordering;

use arrow::array::{Array, StringViewArray};
use bytes::Bytes;
use hashbrown::HashTable;
use model::keyed_hash;
use parquet::basic::{BoundaryOrder, Compression, Encoding, PageType, Type};
use parquet::column::page::{CompressedPage, Page, PageWriter};
use parquet::column::writer::ColumnCloseResult;
use parquet::data_type::ByteArray;
use parquet::errors::ParquetError;
use parquet::file::metadata::{
    ColumnChunkMetaData, ColumnIndexBuilder, OffsetIndexBuilder, PageEncodingStats,
};
use parquet::file::page_index::column_index::ColumnIndexMetaData;
use parquet::file::page_index::offset_index::OffsetIndexMetaData;
use parquet::file::statistics::{Statistics, ValueStatistics};
use parquet::file::writer::{SerializedPageWriter, TrackedWrite};
use parquet::schema::types::ColumnDescPtr;

use crate::codec::reader::push_varint;

type Result<T> = std::result::Result<T, ParquetError>;

/// Maximum length in bytes of a minimum or maximum in the page index and the footer.
const BOUND_BYTES: usize = 64;
/// The dictionary code for rows without the tag.
const NULL_CODE: u32 = u32::MAX;
/// Maximum length in bytes of a string that Arrow stores within its view.
const INLINE_VIEW_BYTES: u32 = 12;
/// Base-2 logarithm of the number of recent views that are cached.
const RECENT_VIEW_BITS: u32 = 8;

/// Encodes one tag column of the current row group.
pub(super) struct TagEncoder {
    descr: ColumnDescPtr,
    compression: Compression,
    page_rows: usize,
    /// The body of the dictionary page. `offsets` has the byte range of each string in it.
    dictionary: Vec<u8>,
    offsets: Vec<(u32, u32)>,
    /// The codes by string. It stays empty while the strings arrive in ascending order, as those of
    /// the routing tag do in a sorted file.
    lookup: HashTable<u32>,
    /// A direct-mapped cache from views that contain their whole string to codes. It spares the
    /// other tags a lookup for every series.
    recent_views: Vec<(u128, u32)>,
    page: PageRuns,
    pages: Vec<DataPage>,
    /// Total size of the page bodies in bytes.
    page_bytes: usize,
}

/// The runs of the current page: a dictionary code or [`NULL_CODE`], and a row count.
#[derive(Default)]
struct PageRuns {
    runs: Vec<(u32, u32)>,
    rows: u32,
}

/// A finished data page.
struct DataPage {
    body: Bytes,
    body_bytes: usize,
    rows: u32,
    null_count: u32,
    string_bytes: i64,
    /// Dictionary codes of the minimum and maximum string. `None` if all rows are null.
    bounds: Option<(u32, u32)>,
}

/// Lower and upper bound of a page's strings.
type Bounds = (Vec<u8>, Vec<u8>);

/// A serialized column chunk, starting with the dictionary page.
struct ColumnChunk {
    bytes: Bytes,
    offsets: Vec<i64>,
    sizes: Vec<u32>,
    /// Total uncompressed size of the pages in bytes.
    uncompressed: i64,
}

impl TagEncoder {
    /// Creates an empty encoder for a column.
    pub(super) fn new(
        descr: ColumnDescPtr,
        compression: Compression,
        page_rows: usize,
    ) -> TagEncoder {
        TagEncoder {
            descr,
            compression,
            page_rows,
            dictionary: Vec::new(),
            offsets: Vec::new(),
            lookup: HashTable::new(),
            recent_views: Vec::new(),
            page: PageRuns::default(),
            pages: Vec::new(),
            page_bytes: 0,
        }
    }

    /// Returns the size of the dictionary page in bytes.
    pub(super) fn dictionary_bytes(&self) -> usize {
        self.dictionary.len()
    }

    /// Returns the bytes buffered until the encoder is closed.
    pub(super) fn memory_bytes(&self) -> usize {
        self.dictionary.len() + self.page_bytes + self.page.runs.len() * size_of::<(u32, u32)>()
    }

    /// Appends rows.
    pub(super) fn append(&mut self, rows: &StringViewArray) -> Result<()> {
        let views = rows.views();
        let nulls = rows.nulls();
        let is_null = |row: usize| nulls.is_some_and(|nulls| nulls.is_null(row));

        let mut start = 0;
        while start < rows.len() {
            let mut end = start + 1;
            let code = if is_null(start) {
                while end < rows.len() && is_null(end) {
                    end += 1;
                }
                NULL_CODE
            } else {
                // Equal views imply equal strings. Different views rarely hold equal strings, and
                // the dictionary lookup handles that case.
                while end < rows.len() && views[end] == views[start] && !is_null(end) {
                    end += 1;
                }
                self.intern_view(views[start], rows.value(start))
            };

            self.append_run(code, end - start)?;
            start = end;
        }
        Ok(())
    }

    /// Like [`intern`](TagEncoder::intern), for a string whose Arrow view is `view`.
    fn intern_view(&mut self, view: u128, value: &str) -> u32 {
        // The lowest 32 bits of a view are its length.
        if self.lookup.is_empty() || view as u32 > INLINE_VIEW_BYTES {
            return self.intern(value.as_bytes());
        }
        if self.recent_views.is_empty() {
            // This is no inline view, so it matches nothing.
            self.recent_views = vec![(u128::MAX, NULL_CODE); 1 << RECENT_VIEW_BITS];
        }
        let folded = (view as u64) ^ ((view >> 64) as u64);
        let slot = (folded.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - RECENT_VIEW_BITS)) as usize;
        if self.recent_views[slot].0 != view {
            let code = self.intern(value.as_bytes());
            self.recent_views[slot] = (view, code);
        }
        self.recent_views[slot].1
    }

    /// Returns the dictionary code of a string, inserting it if needed.
    fn intern(&mut self, value: &[u8]) -> u32 {
        let next = self.offsets.len() as u32;
        if self.lookup.is_empty() {
            let last = next.checked_sub(1);
            match last.map(|last| value.cmp(self.dictionary_value(last))) {
                None | Some(Ordering::Greater) => return self.push_value(value),
                Some(Ordering::Equal) => return next - 1,
                Some(Ordering::Less) => {
                    for code in 0..next {
                        self.index_code(code, keyed_hash(self.dictionary_value(code)));
                    }
                }
            }
        }

        let hash = keyed_hash(value);
        if let Some(&code) = self
            .lookup
            .find(hash, |&n| self.dictionary_value(n) == value)
        {
            return code;
        }

        self.push_value(value);
        self.index_code(next, hash);
        next
    }

    /// Appends a string to the dictionary and returns its code.
    fn push_value(&mut self, value: &[u8]) -> u32 {
        self.dictionary
            .extend_from_slice(&(value.len() as u32).to_le_bytes());
        let start = self.dictionary.len() as u32;
        self.dictionary.extend_from_slice(value);
        self.offsets.push((start, self.dictionary.len() as u32));
        self.offsets.len() as u32 - 1
    }

    /// Adds `code`, whose string has the keyed hash `hash`, to the lookup table.
    fn index_code(&mut self, code: u32, hash: u64) {
        let dictionary = &self.dictionary;
        let offsets = &self.offsets;
        self.lookup.insert_unique(hash, code, |&n| {
            let (start, end) = offsets[n as usize];
            keyed_hash(&dictionary[start as usize..end as usize])
        });
    }

    fn dictionary_value(&self, code: u32) -> &[u8] {
        let (start, end) = self.offsets[code as usize];
        &self.dictionary[start as usize..end as usize]
    }

    fn append_run(&mut self, code: u32, rows: usize) -> Result<()> {
        let mut remaining = rows;
        while remaining > 0 {
            let n = remaining.min(self.page_rows - self.page.rows as usize) as u32;
            match self.page.runs.last_mut() {
                Some((last, rows)) if *last == code => *rows += n,
                _ => self.page.runs.push((code, n)),
            }
            self.page.rows += n;
            remaining -= n as usize;
            if self.page.rows as usize == self.page_rows {
                self.finish_page()?;
            }
        }
        Ok(())
    }

    fn finish_page(&mut self) -> Result<()> {
        let PageRuns { runs, rows } = std::mem::take(&mut self.page);
        let mut null_count = 0;
        let mut string_bytes = 0;
        let mut bounds: Option<(u32, u32)> = None;
        let mut is_compared = vec![false; self.lookup.len()];
        for &(code, rows) in &runs {
            if code == NULL_CODE {
                null_count += rows;
                continue;
            }

            let value = self.dictionary_value(code);
            string_bytes += i64::from(rows) * value.len() as i64;
            let (min, max) = bounds.unwrap_or((code, code));
            if self.lookup.is_empty() {
                // The dictionary is sorted.
                bounds = Some((min.min(code), max.max(code)));
                continue;
            }

            if std::mem::replace(&mut is_compared[code as usize], true) {
                continue;
            }
            bounds = Some((
                if value < self.dictionary_value(min) {
                    code
                } else {
                    min
                },
                if value > self.dictionary_value(max) {
                    code
                } else {
                    max
                },
            ));
        }

        let body = encode_page_body(&runs, rows, self.offsets.len());
        let body_bytes = body.len();
        let body = self.compress(body)?;
        self.page_bytes += body.len();
        self.pages.push(DataPage {
            body,
            body_bytes,
            rows,
            null_count,
            string_bytes,
            bounds,
        });
        Ok(())
    }

    fn compress(&self, body: Vec<u8>) -> Result<Bytes> {
        match self.compression {
            Compression::UNCOMPRESSED => Ok(body.into()),
            Compression::ZSTD(level) => {
                Ok(zstd::bulk::compress(&body, level.compression_level())?.into())
            }
            other => Err(ParquetError::NYI(format!("tag compression {other}"))),
        }
    }

    /// Returns the column chunk's bytes, its footer metadata, and the size of each page in order.
    pub(super) fn close(mut self) -> Result<(Bytes, ColumnCloseResult, Vec<u32>)> {
        if self.page.rows > 0 {
            self.finish_page()?;
        }
        let chunk = self.write_pages()?;

        let bound = |(min, max)| {
            (
                lower_bound(self.dictionary_value(min)),
                upper_bound(self.dictionary_value(max)),
            )
        };
        let bounds: Vec<Option<Bounds>> = self
            .pages
            .iter()
            .map(|page| page.bounds.map(bound))
            .collect();

        let close = ColumnCloseResult {
            bytes_written: chunk.bytes.len() as u64,
            rows_written: self.pages.iter().map(|page| u64::from(page.rows)).sum(),
            metadata: self.metadata(&chunk, &bounds)?,
            bloom_filter: None,
            column_index: Some(self.column_index(&bounds)?),
            offset_index: Some(self.offset_index(&chunk)),
        };
        Ok((chunk.bytes, close, chunk.sizes))
    }

    /// Serializes the dictionary page followed by the data pages.
    fn write_pages(&self) -> Result<ColumnChunk> {
        let dictionary = Page::DictionaryPage {
            buf: self.compress(self.dictionary.clone())?,
            num_values: self.offsets.len() as u32,
            encoding: Encoding::PLAIN,
            is_sorted: false,
        };
        let data = self.pages.iter().map(|page| {
            let data = Page::DataPage {
                buf: page.body.clone(),
                num_values: page.rows,
                encoding: Encoding::RLE_DICTIONARY,
                def_level_encoding: Encoding::RLE,
                rep_level_encoding: Encoding::RLE,
                statistics: None,
            };
            (data, page.body_bytes)
        });

        let mut sink = TrackedWrite::new(Vec::new());
        let mut writer = SerializedPageWriter::new(&mut sink);
        let mut offsets = Vec::new();
        let mut sizes = Vec::new();
        let mut uncompressed = 0;
        for (page, body_bytes) in std::iter::once((dictionary, self.dictionary.len())).chain(data) {
            let written = writer.write_page(CompressedPage::new(page, body_bytes))?;
            offsets.push(written.offset as i64);
            sizes.push(
                u32::try_from(written.bytes_written)
                    .map_err(|_| ParquetError::General("page size exceeds 4 GiB".to_owned()))?,
            );
            uncompressed += written.uncompressed_size as i64;
        }

        Ok(ColumnChunk {
            bytes: sink.into_inner()?.into(),
            offsets,
            sizes,
            uncompressed,
        })
    }

    /// Builds the column index, which readers use to prune pages.
    fn column_index(&self, bounds: &[Option<Bounds>]) -> Result<ColumnIndexMetaData> {
        let mut index = ColumnIndexBuilder::new(Type::BYTE_ARRAY);
        for (page, bounds) in self.pages.iter().zip(bounds) {
            let (min, max) = bounds.clone().unwrap_or_default();
            index.append(bounds.is_none(), min, max, i64::from(page.null_count));
        }
        // Readers can binary search only if both the minimums and the maximums of the non-null
        // pages ascend.
        let non_null_pages: Vec<&Bounds> = bounds.iter().flatten().collect();
        let ascending = non_null_pages
            .windows(2)
            .all(|pair| pair[0].0 <= pair[1].0 && pair[0].1 <= pair[1].1);
        index.set_boundary_order(if ascending {
            BoundaryOrder::ASCENDING
        } else {
            BoundaryOrder::UNORDERED
        });
        index.build()
    }

    /// Builds the offset index of the data pages.
    fn offset_index(&self, chunk: &ColumnChunk) -> OffsetIndexMetaData {
        let mut index = OffsetIndexBuilder::new();
        // Skip the dictionary page.
        for ((page, &offset), &size) in self
            .pages
            .iter()
            .zip(&chunk.offsets[1..])
            .zip(&chunk.sizes[1..])
        {
            index.append_row_count(i64::from(page.rows));
            index.append_unencoded_byte_array_data_bytes(Some(page.string_bytes));
            index.append_offset_and_size(offset, size as i32);
        }
        index.build()
    }

    /// Builds the column chunk's footer metadata.
    fn metadata(
        &self,
        chunk: &ColumnChunk,
        bounds: &[Option<Bounds>],
    ) -> Result<ColumnChunkMetaData> {
        let min = bounds.iter().flatten().map(|(min, _)| min).min().cloned();
        let max = bounds.iter().flatten().map(|(_, max)| max).max().cloned();
        let null_count = self
            .pages
            .iter()
            .map(|page| u64::from(page.null_count))
            .sum();

        // The bounds may be truncated, so they are not exact.
        let statistics = ValueStatistics::new(
            min.map(ByteArray::from),
            max.map(ByteArray::from),
            None,
            Some(null_count),
            false,
        )
        .with_min_is_exact(false)
        .with_max_is_exact(false);

        let stats = |page_type, encoding, count: usize| PageEncodingStats {
            page_type,
            encoding,
            count: count as i32,
        };
        ColumnChunkMetaData::builder(self.descr.clone())
            .set_compression(self.compression)
            .set_encodings(vec![
                Encoding::PLAIN,
                Encoding::RLE,
                Encoding::RLE_DICTIONARY,
            ])
            .set_page_encoding_stats(vec![
                stats(PageType::DICTIONARY_PAGE, Encoding::PLAIN, 1),
                stats(
                    PageType::DATA_PAGE,
                    Encoding::RLE_DICTIONARY,
                    self.pages.len(),
                ),
            ])
            .set_total_compressed_size(chunk.bytes.len() as i64)
            .set_total_uncompressed_size(chunk.uncompressed)
            .set_num_values(self.pages.iter().map(|page| i64::from(page.rows)).sum())
            .set_dictionary_page_offset(chunk.offsets.first().copied())
            .set_data_page_offset(chunk.offsets.get(1).copied().unwrap_or(0))
            .set_unencoded_byte_array_data_bytes(Some(
                self.pages.iter().map(|page| page.string_bytes).sum(),
            ))
            .set_statistics(Statistics::ByteArray(statistics))
            .build()
    }
}

/// Encodes the uncompressed body of a data page.
fn encode_page_body(runs: &[(u32, u32)], rows: u32, dictionary_len: usize) -> Vec<u8> {
    let mut body = vec![0; 4];
    let mut levels = RleEncoder::new(1);
    let mut indexes =
        RleEncoder::new(u32::BITS - (dictionary_len.max(2) as u32 - 1).leading_zeros());
    for &(code, rows) in runs {
        levels.push(u32::from(code != NULL_CODE), rows);
        if code != NULL_CODE {
            indexes.push(code, rows);
        }
    }
    debug_assert_eq!(runs.iter().map(|run| run.1).sum::<u32>(), rows);
    levels.finish(&mut body);
    let length = (body.len() - 4) as u32;
    body[..4].copy_from_slice(&length.to_le_bytes());
    body.push(indexes.width as u8);
    indexes.finish(&mut body);
    body
}

/// Coalesces equal values and writes them in Parquet's run-length encoding.
struct RleEncoder {
    width: u32,
    bytes: Vec<u8>,
    current_run: (u32, u32),
}

impl RleEncoder {
    fn new(width: u32) -> RleEncoder {
        RleEncoder {
            width,
            bytes: Vec::new(),
            current_run: (0, 0),
        }
    }

    fn push(&mut self, value: u32, rows: u32) {
        if self.current_run.0 == value {
            self.current_run.1 += rows;
        } else {
            self.write_run();
            self.current_run = (value, rows);
        }
    }

    fn write_run(&mut self) {
        let (value, rows) = self.current_run;
        if rows == 0 {
            return;
        }
        push_varint(&mut self.bytes, u64::from(rows << 1));
        self.bytes
            .extend_from_slice(&value.to_le_bytes()[..self.width.div_ceil(8) as usize]);
    }

    fn finish(&mut self, out: &mut Vec<u8>) {
        self.write_run();
        out.extend_from_slice(&self.bytes);
    }
}

/// Returns a short lower bound: the string or a prefix of it.
fn lower_bound(value: &[u8]) -> Vec<u8> {
    truncate_utf8(value).to_vec()
}

/// Returns a short upper bound, or the entire string if there is none.
fn upper_bound(value: &[u8]) -> Vec<u8> {
    let start = truncate_utf8(value);
    if start.len() == value.len() {
        return value.to_vec();
    }
    // Increment the last character that has a successor and drop the rest. The result is valid
    // UTF-8.
    let chars = std::str::from_utf8(start)
        .unwrap_or_default()
        .char_indices();
    match chars
        .rev()
        .find_map(|(at, ch)| Some((at, (ch..=char::MAX).nth(1)?)))
    {
        Some((at, next)) => [&start[..at], next.to_string().as_bytes()].concat(),
        None => value.to_vec(),
    }
}

/// Truncates a string to at most [`BOUND_BYTES`] at a character boundary.
fn truncate_utf8(value: &[u8]) -> &[u8] {
    let mut end = value.len().min(BOUND_BYTES);
    while end > 0 && end < value.len() && value[end] & 0xc0 == 0x80 {
        end -= 1;
    }
    &value[..end]
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{AsArray, RecordBatch};
    use arrow::datatypes::{DataType, Field, Schema};
    use parquet::arrow::ArrowSchemaConverter;
    use parquet::arrow::arrow_reader::{ArrowReaderOptions, ParquetRecordBatchReaderBuilder};
    use parquet::basic::ZstdLevel;
    use parquet::file::metadata::PageIndexPolicy;
    use parquet::file::properties::WriterProperties;
    use parquet::file::writer::SerializedFileWriter;
    use proptest::prelude::*;

    use super::*;
    use crate::sst::encoding::PAGE_ROWS;

    /// Writes a file with one tag column and one row group.
    fn file(batches: &[Vec<Option<String>>], compression: Compression) -> Bytes {
        let schema = Arc::new(Schema::new(vec![Field::new(
            "tag",
            DataType::Utf8View,
            true,
        )]));
        let parquet_schema = ArrowSchemaConverter::new().convert(&schema).unwrap();
        let mut tag = TagEncoder::new(parquet_schema.column(0), compression, PAGE_ROWS);
        batches.iter().for_each(|rows| {
            tag.append(&StringViewArray::from_iter(
                rows.iter().map(Option::as_deref),
            ))
            .unwrap()
        });
        let properties = Arc::new(
            WriterProperties::builder()
                .set_compression(compression)
                .build(),
        );
        let mut writer =
            SerializedFileWriter::new(Vec::new(), parquet_schema.root_schema_ptr(), properties)
                .unwrap();
        let mut group = writer.next_row_group().unwrap();
        let (bytes, close, sizes) = tag.close().unwrap();
        assert_eq!(
            sizes.iter().map(|&s| s as usize).sum::<usize>(),
            bytes.len()
        );
        group.append_column(&bytes, close).unwrap();
        group.close().unwrap();
        writer.into_inner().unwrap().into()
    }

    fn read(file: &Bytes) -> Vec<Option<String>> {
        let reader = ParquetRecordBatchReaderBuilder::try_new(file.clone())
            .unwrap()
            .build()
            .unwrap();
        let batches: Vec<RecordBatch> = reader.map(|batch| batch.unwrap()).collect();
        batches
            .iter()
            .flat_map(|b| {
                b.column(0)
                    .as_string::<i32>()
                    .iter()
                    .map(|v| v.map(str::to_owned))
                    .collect::<Vec<_>>()
            })
            .collect()
    }

    /// Checks each page's bounds and null count, and the declared boundary order.
    fn check_index(file: &Bytes, rows: &[Option<String>]) {
        let options = ArrowReaderOptions::new().with_page_index_policy(PageIndexPolicy::Required);
        let reader =
            ParquetRecordBatchReaderBuilder::try_new_with_options(file.clone(), options).unwrap();
        let metadata = reader.metadata();
        let ColumnIndexMetaData::BYTE_ARRAY(index) = &metadata.column_index().unwrap()[0][0] else {
            panic!("expected a byte array index")
        };

        let starts: Vec<usize> = metadata.offset_index().unwrap()[0][0]
            .page_locations()
            .iter()
            .map(|p| p.first_row_index as usize)
            .collect();
        for (page, &start) in starts.iter().enumerate() {
            let rows = &rows[start..starts.get(page + 1).copied().unwrap_or(rows.len())];
            assert_eq!(
                index.null_count(page),
                Some(rows.iter().filter(|r| r.is_none()).count() as i64)
            );
            for value in rows.iter().flatten() {
                assert!(
                    index.min_value(page).unwrap() <= value.as_bytes()
                        && value.as_bytes() <= index.max_value(page).unwrap()
                );
            }
        }

        let non_null_pages = || (0..starts.len()).filter(|&page| !index.is_null_page(page));
        let ascend = |bounds: Vec<&[u8]>| bounds.windows(2).all(|w| w[0] <= w[1]);
        let both = ascend(
            non_null_pages()
                .map(|p| index.min_value(p).unwrap())
                .collect(),
        ) && ascend(
            non_null_pages()
                .map(|p| index.max_value(p).unwrap())
                .collect(),
        );
        let order = metadata.column_index().unwrap()[0][0].get_boundary_order();
        assert_eq!(
            order,
            Some(if both {
                BoundaryOrder::ASCENDING
            } else {
                BoundaryOrder::UNORDERED
            })
        );

        let statistics = metadata.row_group(0).column(0).statistics().unwrap();
        for value in rows.iter().flatten() {
            assert!(
                statistics.min_bytes_opt().unwrap() <= value.as_bytes()
                    && value.as_bytes() <= statistics.max_bytes_opt().unwrap()
            );
        }
    }

    fn compression() -> impl Strategy<Value = Compression> {
        prop::sample::select(vec![
            Compression::UNCOMPRESSED,
            Compression::ZSTD(ZstdLevel::default()),
        ])
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn parquet_library_reads_encoded_values(
            runs in prop::collection::vec((prop::option::of("[a-cé]{0,3}|[x-z]{70}|é{40}|~{80}"), 1..40_000usize), 1..8),
            at in prop::collection::vec(any::<prop::sample::Index>(), 0..3),
            compression in compression(),
        ) {
            let rows: Vec<Option<String>> = runs.iter().flat_map(|(value, n)| std::iter::repeat_n(value.clone(), *n)).collect();
            let mut cuts: Vec<usize> = at.iter().map(|at| at.index(rows.len())).chain([0, rows.len()]).collect();
            cuts.sort_unstable();
            let batches: Vec<_> = cuts.windows(2).map(|w| rows[w[0]..w[1]].to_vec()).collect();
            let file = file(&batches, compression);
            prop_assert_eq!(&read(&file), &rows);
            check_index(&file, &rows);
        }
    }

    #[test]
    fn long_string_in_any_script_has_short_upper_bound() {
        for ch in ["a", "\u{7f}", "я", "語", "\u{d7ff}", "a\u{10ffff}"] {
            let value = ch.repeat(1_000);
            let bound = String::from_utf8(upper_bound(value.as_bytes())).unwrap();
            assert!(bound > value && bound.len() <= BOUND_BYTES + 1, "{bound:?}");
        }
    }

    #[test]
    fn pages_are_unordered_if_only_maximums_ascend() {
        let page = |first: &str, last: &str| {
            [
                vec![Some(first.to_owned()); PAGE_ROWS - 1],
                vec![Some(last.to_owned())],
            ]
            .concat()
        };
        for second in [
            page("a", "d"),
            page("c", "d"),
            page("c", "b"),
            vec![None; PAGE_ROWS],
        ] {
            let rows = [page("b", "c"), second, page("d", "e")].concat();
            check_index(
                &file(std::slice::from_ref(&rows), Compression::UNCOMPRESSED),
                &rows,
            );
        }
    }

    #[test]
    fn row_group_of_distinct_values_round_trips() {
        let rows: Vec<Option<String>> = (0..100_000)
            .map(|i| Some(format!("device-{i:06}")))
            .collect();
        for compression in [
            Compression::UNCOMPRESSED,
            Compression::ZSTD(ZstdLevel::default()),
        ] {
            let file = file(
                &[rows[..70_000].to_vec(), rows[70_000..].to_vec()],
                compression,
            );
            assert_eq!(read(&file), rows);
            check_index(&file, &rows);
        }
    }
}
