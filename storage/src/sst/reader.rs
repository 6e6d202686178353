//! An open Parquet file: loads and verifies its tail, and reads its bytes. `scan` decodes the rows.
//!
//! Corruption is reported with the file and offset. A panic in the Parquet library is treated as
//! corruption.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Cursor};
use std::num::NonZeroUsize;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use arrow::datatypes::{DataType, Schema};
use bytes::Bytes;
use model::ColumnId;
use parking_lot::Mutex;
use parquet::arrow::PARQUET_FIELD_ID_META_KEY;
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ArrowReaderOptions};
use parquet::basic::Encoding;
use parquet::errors::ParquetError;
use parquet::file::metadata::{
    PageIndexPolicy, ParquetMetaData, ParquetMetaDataReader, RowGroupMetaData,
};
use parquet::file::reader::{ChunkReader, Length};
use rustix::io::Errno;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::deletion_vector::DeletionVector;
use super::packed_floats::{self, EXCEPTIONS_ID_OFFSET, FloatForm, VALUES_PER_EXCEPTION};
use super::page_checksums::{self, PageChecksum};
use super::pruning::{FieldPredicate, PruningPredicate};
use super::tiling;
use super::time_unit::TimeUnit;
use crate::file_meta::FileMeta;
use crate::fs::{FileSystem, ReadAt};
use crate::page_cache::PageSlot;
use crate::scan_request::{ScanColumn, ScanRequest};
use crate::series_keys::KeyColumns;
use crate::shared_rows::Comparisons;
use crate::tier::TieredFile;
use crate::{Error, Result};

/// The magic bytes at the start of every Parquet file.
const MAGIC: &[u8; 4] = b"PAR1";

/// An open Parquet file, with its footer and page checksums in memory.
pub struct ParquetFile {
    pub(super) path: Arc<Path>,
    handle: Mutex<FileHandle>,
    /// Used to reopen the file after its descriptor is released. If `None`, the descriptor is never
    /// released.
    pub(super) fs: Option<Arc<dyn FileSystem>>,
    /// The object from which pages are read, if the file is tiered.
    pub(super) object: Option<Arc<TieredFile>>,
    pub(super) len: u64,
    pages: Arc<[PageChecksum]>,
    pub(super) arrow: ArrowReaderMetadata,
    /// The column stored in each leaf; `None` is the time column. The leaves of exceptions follow.
    leaves: Vec<Option<ColumnId>>,
    /// The packed fields, by leaf.
    packed: BTreeMap<usize, PackedLeaf>,
    /// The rows per band, if the file is [tiled](tiling).
    pub(super) band_rows: Option<usize>,
    /// For each column chunk that a scan has read through the page cache, the slots of its pages.
    page_slots: Box<[OnceLock<Arc<[PageSlot]>>]>,
    pub(super) min_time: i64,
    pub(super) max_time: i64,
    /// The deletion vector that was computed last.
    pub(super) deletion_vector: Mutex<DeletionVector>,
    /// The rows that it shares with older files.
    pub(crate) comparisons: Comparisons,
}

/// The form of a [packed](packed_floats) field, and the leaf of its exceptions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PackedLeaf {
    pub(super) form: FloatForm,
    pub(super) exceptions: usize,
}

/// Access to the file's bytes.
#[derive(Clone)]
enum FileHandle {
    Open(Arc<dyn ReadAt>),
    /// The descriptor was released, so each read reopens the file.
    Released(Arc<dyn FileSystem>),
}

impl fmt::Debug for ParquetFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ParquetFile")
            .field("path", &self.path)
            .field("pages", &self.pages.len())
            .finish_non_exhaustive()
    }
}

/// Creates an [`Error::Corrupt`].
pub(super) fn corrupt(path: &Path, offset: u64, reason: impl Into<String>) -> Error {
    Error::Corrupt {
        path: path.to_owned(),
        offset,
        reason: reason.into(),
    }
}

/// Converts an error from opening or reading a file. Unreadable, missing and truncated files count
/// as corrupt.
pub(crate) fn read_error(
    operation: &'static str,
    path: &Path,
    offset: u64,
    error: io::Error,
) -> Error {
    // The error of a tiered file has already been classified.
    let error = match error.downcast::<Error>() {
        Ok(classified) => return classified,
        Err(error) => error,
    };
    let damage = [
        Errno::IO,
        Errno::BADMSG,
        #[cfg(target_os = "linux")]
        Errno::UCLEAN,
    ];
    match Errno::from_io_error(&error) {
        Some(errno) if damage.contains(&errno) => {
            corrupt(path, offset, format!("unreadable data ({error})"))
        }
        _ if error.kind() == io::ErrorKind::NotFound => {
            corrupt(path, offset, "the file is missing")
        }
        _ if error.kind() == io::ErrorKind::UnexpectedEof => {
            corrupt(path, offset, "the file is truncated")
        }
        _ => Error::io(operation, path, error),
    }
}

thread_local! {
    static CATCHING_DECODE_PANICS: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether this thread is decoding possibly corrupt data, in which case a panic is caught
/// and reported as corruption. For use by panic hooks.
pub fn is_catching_decode_panics() -> bool {
    CATCHING_DECODE_PANICS.get()
}

/// Runs `decode` on data from disk, converting its errors and panics to [`Error::Corrupt`].
pub(super) fn catch_corruption<T>(
    path: &Path,
    offset: u64,
    decode: impl FnOnce() -> std::result::Result<T, String>,
) -> Result<T> {
    let previous = CATCHING_DECODE_PANICS.replace(true);
    let decoded = catch_unwind(AssertUnwindSafe(decode));
    CATCHING_DECODE_PANICS.set(previous);
    match decoded {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(reason)) => Err(corrupt(path, offset, reason)),
        Err(panic) => {
            let reason = panic
                .downcast_ref::<String>()
                .map(String::as_str)
                .or(panic.downcast_ref::<&str>().copied());
            Err(corrupt(
                path,
                offset,
                format!(
                    "decoding failed: {}",
                    reason.unwrap_or("the Parquet library panicked")
                ),
            ))
        }
    }
}

/// The tail of a file in memory, addressed by file offsets.
pub(super) struct FileTail {
    pub(super) bytes: Bytes,
    pub(super) start: u64,
}

impl Length for FileTail {
    fn len(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }
}

impl ChunkReader for FileTail {
    type T = Cursor<Bytes>;

    fn get_read(&self, start: u64) -> std::result::Result<Self::T, ParquetError> {
        let length = self.len().saturating_sub(start) as usize;
        Ok(Cursor::new(self.get_bytes(start, length)?))
    }

    fn get_bytes(&self, start: u64, length: usize) -> std::result::Result<Bytes, ParquetError> {
        let from = start.checked_sub(self.start).map(|s| s as usize);
        let range = from
            .and_then(|from| Some(from..from.checked_add(length)?))
            .filter(|r| r.end <= self.bytes.len());
        match range {
            Some(range) => Ok(self.bytes.slice(range)),
            None => Err(ParquetError::General(format!(
                "the footer references {length} bytes at offset {start}, outside the tail"
            ))),
        }
    }
}

impl FileTail {
    /// Parses the footer, page indexes and page checksums.
    pub(super) fn parse(&self, path: &Path) -> Result<(ParquetMetaData, Vec<PageChecksum>)> {
        let metadata = catch_corruption(path, self.start, || {
            ParquetMetaDataReader::new()
                .with_page_index_policy(PageIndexPolicy::Required)
                .parse_and_finish(self)
                .map_err(|e| format!("invalid footer: {e}"))
        })?;
        let at = footer_value(&metadata, page_checksums::FOOTER_KEY)
            .and_then(|v| v.parse::<u64>().ok())
            .and_then(|at| at.checked_sub(self.start));
        let table = at.and_then(|at| self.bytes.get(at as usize..));
        let table = table.ok_or_else(|| {
            corrupt(
                path,
                self.start,
                "the footer has no valid offset of the page checksum table",
            )
        })?;
        let pages =
            page_checksums::decode(table).map_err(|error| error.into_error(path, self.start))?;
        Ok((metadata, pages))
    }
}

impl ParquetFile {
    /// Opens a file and checks its length and tail against `meta`.
    pub(super) fn open(fs: &dyn FileSystem, path: PathBuf, meta: &FileMeta) -> Result<ParquetFile> {
        let file = fs
            .open(&path)
            .map_err(|e| read_error("open", &path, 0, e))?;
        ParquetFile::load(file, path, meta)
    }

    /// Opens a tiered file and checks its tail against `meta`.
    pub(super) fn open_tiered(object: Arc<TieredFile>, meta: &FileMeta) -> Result<ParquetFile> {
        let mut file = ParquetFile::load(object.clone(), object.url(), meta)?;
        file.object = Some(object);
        Ok(file)
    }

    fn load(file: Arc<dyn ReadAt>, path: PathBuf, meta: &FileMeta) -> Result<ParquetFile> {
        let len = file
            .len()
            .map_err(|e| Error::io("read the length of", &path, e))?;
        if len != meta.bytes || meta.tail_bytes > len {
            return Err(corrupt(
                &path,
                len,
                format!("file has {len} bytes, expected {}", meta.bytes),
            ));
        }

        let start = len - meta.tail_bytes;
        let mut bytes = vec![0; meta.tail_bytes as usize];
        file.read_exact_at(&mut bytes, start)
            .map_err(|e| read_error("read", &path, start, e))?;
        if xxh3_64(&bytes) != meta.tail_checksum {
            return Err(corrupt(&path, start, "checksum mismatch in the file tail"));
        }

        let (metadata, pages) = FileTail {
            bytes: bytes.into(),
            start,
        }
        .parse(&path)?;
        let arrow = catch_corruption(&path, start, || {
            load_arrow_metadata(metadata).map_err(|e| format!("invalid footer: {e}"))
        })?;

        let (leaves, packed) = catch_corruption(&path, start, || identify_leaves(&arrow))?;

        let band_rows = footer_value(arrow.metadata(), tiling::FOOTER_KEY)
            .map(|rows| rows.parse::<NonZeroUsize>().map(NonZeroUsize::get))
            .transpose()
            .map_err(|_| corrupt(&path, start, "the footer has an invalid band size"))?;

        let chunks = arrow.metadata().num_row_groups() * leaves.len();
        let min_time = meta.min_time;
        let max_time = meta.max_time;
        Ok(ParquetFile {
            path: path.into(),
            handle: Mutex::new(FileHandle::Open(file)),
            fs: None,
            object: None,
            len,
            pages: pages.into(),
            arrow,
            leaves,
            packed,
            band_rows,
            page_slots: (0..chunks).map(|_| OnceLock::new()).collect(),
            min_time,
            max_time,
            deletion_vector: Mutex::default(),
            comparisons: Comparisons::default(),
        })
    }

    /// Releases the file descriptor. Remaining readers have pinned the file on disk and reopen it
    /// for each page.
    pub(super) fn release_handle(&self) {
        if let Some(fs) = &self.fs {
            *self.handle.lock() = FileHandle::Released(fs.clone());
        }
    }

    pub(super) fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let handle = self.handle.lock().clone();
        match handle {
            FileHandle::Open(file) => file.read_exact_at(bytes, offset),
            FileHandle::Released(fs) => fs.open(&self.path)?.read_exact_at(bytes, offset),
        }
    }

    /// Returns the unit in which the times are stored.
    pub(super) fn time_unit(&self) -> TimeUnit {
        let leaf = self.leaf_index(ScanColumn::Time);
        let field = leaf.map(|leaf| self.arrow.schema().field(leaf));
        field.map_or_else(TimeUnit::default, |field| {
            TimeUnit::of_column(field.data_type())
        })
    }

    /// Returns how the field in `leaf` is packed, if it is.
    pub(super) fn packing(&self, leaf: usize) -> Option<PackedLeaf> {
        self.packed.get(&leaf).copied()
    }

    /// Returns whether `leaf` holds a float field, in any form.
    pub(super) fn has_floats(&self, leaf: usize) -> bool {
        self.packed.contains_key(&leaf)
            || *self.arrow.schema().field(leaf).data_type() == DataType::Float64
    }

    /// Returns the number of values that are stored in `leaf`, if the statistics have it.
    fn count_stored(&self, leaf: usize) -> Option<u64> {
        let groups = self.arrow.metadata().row_groups().iter();
        groups.map(|group| count_chunk_values(group, leaf)).sum()
    }

    /// Like [`count_stored`](ParquetFile::count_stored), including the exceptions.
    pub(super) fn count_values(&self, leaf: usize) -> Option<u64> {
        let exceptions = self.packing(leaf).map(|packed| packed.exceptions);
        let leaves = exceptions.into_iter().chain([leaf]);
        leaves.map(|leaf| self.count_stored(leaf)).sum()
    }

    /// Returns the tags and fields for whose leaf `is_selected` holds.
    fn columns_where(&self, is_selected: impl Fn(usize) -> bool) -> impl Iterator<Item = ColumnId> {
        let leaves = self.leaves.iter().enumerate();
        leaves.filter_map(move |(leaf, column)| column.filter(|_| is_selected(leaf)))
    }

    /// Returns the tags and fields that may have non-null values.
    pub(super) fn columns(&self) -> impl Iterator<Item = ColumnId> {
        self.columns_where(|leaf| self.count_values(leaf) != Some(0))
    }

    /// Returns the tags and fields for which every row has a value.
    pub(crate) fn columns_without_nulls(&self) -> impl Iterator<Item = ColumnId> {
        self.columns_where(|leaf| self.count_values(leaf) == Some(self.rows()))
    }

    /// Returns the packed fields that have too many exceptions.
    pub(super) fn misfit_fields(&self) -> impl Iterator<Item = ColumnId> {
        self.columns_where(|leaf| {
            let exceptions = self
                .packing(leaf)
                .and_then(|p| self.count_stored(p.exceptions));
            exceptions.map(|count| count * VALUES_PER_EXCEPTION as u64) > self.count_values(leaf)
        })
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> u64 {
        self.arrow.metadata().file_metadata().num_rows() as u64
    }

    /// Verifies the entire file: every page matches its checksum, the pages and the tail cover the
    /// file without gaps, every page in the offset index has a checksum, and the file checksum and
    /// row count match `meta`.
    pub(super) fn verify(&self, meta: &FileMeta) -> Result<()> {
        let corrupt = |at: u64, reason: &str| Err(corrupt(&self.path, at, reason));

        let mut hash = Xxh3::new();
        let mut bytes = Vec::new();
        let mut at = 0;
        let magic = PageChecksum {
            offset: 0,
            len: MAGIC.len() as u32,
            checksum: xxh3_64(MAGIC),
        };

        for page in std::iter::once(&magic).chain(&*self.pages) {
            if page.offset != at {
                return corrupt(at, "no page starts at this offset");
            }
            bytes.resize(page.len as usize, 0);
            self.read_at(&mut bytes, at)
                .map_err(|e| read_error("read", &self.path, at, e))?;
            if xxh3_64(&bytes) != page.checksum {
                return corrupt(at, "page checksum mismatch");
            }
            hash.update(&bytes);
            at += u64::from(page.len);
        }

        if at.checked_add(meta.tail_bytes) != Some(self.len) {
            return corrupt(at, "the tail does not start at the end of the last page");
        }
        bytes.resize(meta.tail_bytes as usize, 0);
        self.read_at(&mut bytes, at)
            .map_err(|e| read_error("read", &self.path, at, e))?;
        hash.update(&bytes);
        if hash.digest() != meta.checksum {
            return corrupt(0, "file checksum mismatch");
        }

        let metadata = self.arrow.metadata();
        for (group, indexes) in metadata
            .row_groups()
            .iter()
            .zip(metadata.offset_index().into_iter().flatten())
        {
            for (column, index) in group.columns().iter().zip(indexes) {
                let start = column.byte_range().0;
                let first = index.page_locations().first();
                let dictionary = first
                    .filter(|p| p.offset as u64 != start)
                    .map(|p| (start, p.offset as u64 - start));
                let pages = index
                    .page_locations()
                    .iter()
                    .map(|p| (p.offset as u64, p.compressed_page_size as u64));
                for (offset, len) in dictionary.into_iter().chain(pages) {
                    if self.find_page(offset, len as usize).is_none() {
                        return corrupt(
                            offset,
                            "the offset index references a page without a checksum",
                        );
                    }
                }
            }
        }

        if self.rows() == meta.rows {
            Ok(())
        } else {
            corrupt(
                self.len,
                &format!("file has {} rows, expected {}", self.rows(), meta.rows),
            )
        }
    }

    pub(super) fn find_page(&self, offset: u64, len: usize) -> Option<PageChecksum> {
        let found = self.pages.binary_search_by_key(&offset, |page| page.offset);
        found
            .ok()
            .map(|i| self.pages[i])
            .filter(|page| page.len as usize == len)
    }

    /// Returns the page cache's slots for a column chunk, which has `pages` data pages. Exceptions have
    /// none, because they are cached within the pages of their field.
    pub(super) fn page_slots(
        &self,
        group: usize,
        leaf: usize,
        pages: usize,
    ) -> Option<Arc<[PageSlot]>> {
        let slots = (leaf < self.leaves.len())
            .then(|| &self.page_slots[group * self.leaves.len() + leaf])?;
        Some(
            slots
                .get_or_init(|| (0..pages).map(|_| PageSlot::default()).collect())
                .clone(),
        )
    }

    /// Returns the approximate memory use of the open file in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.arrow.metadata().memory_size() + self.pages.len() * size_of::<PageChecksum>()
    }

    pub(super) fn leaf_index(&self, column: ScanColumn) -> Option<usize> {
        let id = match column {
            ScanColumn::Time => None,
            ScanColumn::Column(id) => Some(id),
        };
        self.leaves.iter().position(|leaf| *leaf == id)
    }

    /// Resolves the request's filters for this file. Returns `None` if a filter requires a column
    /// that the file does not have.
    pub(super) fn pruning_predicate<'a>(
        &self,
        request: &'a ScanRequest,
    ) -> Result<Option<PruningPredicate<'a>>> {
        let time_leaf = self
            .leaf_index(ScanColumn::Time)
            .ok_or_else(|| corrupt(&self.path, self.len, "the time column is missing"))?;

        let mut tags = Vec::new();
        for filter in &request.tags {
            match self.leaf_index(ScanColumn::Column(filter.column)) {
                Some(leaf) => tags.push((leaf, filter)),
                None if filter.values.iter().any(Option::is_none) => {}
                None => return Ok(None),
            }
        }

        let mut fields = Vec::new();
        for filter in &request.fields {
            match self.leaf_index(ScanColumn::Column(filter.column)) {
                Some(leaf) => fields.push(FieldPredicate {
                    leaf,
                    packing: self.packing(leaf),
                    filter,
                }),
                None => return Ok(None),
            }
        }

        let leading_tag = request.key_range.as_ref().and_then(|keys| {
            let leaf = self.leaf_index(ScanColumn::Column(request.table.tags().first()?.id))?;
            let value_in = |key| KeyColumns::for_table(&request.table).leading_tag(key);
            Some((leaf, value_in(keys.start())..=value_in(keys.end())))
        });

        Ok(Some(PruningPredicate {
            leading_tag,
            times: request.times.clone(),
            stored_times: self.time_unit().stored_range(&request.times),
            time_leaf,
            tags,
            fields,
        }))
    }
}

/// Returns the number of values in the chunk of `leaf`, if the statistics have it.
pub(super) fn count_chunk_values(group: &RowGroupMetaData, leaf: usize) -> Option<u64> {
    let nulls = group.column(leaf).statistics()?.null_count_opt()?;
    (group.num_rows() as u64).checked_sub(nulls)
}

/// The fields `leaves` and `packed` of a [`ParquetFile`].
type Leaves = (Vec<Option<ColumnId>>, BTreeMap<usize, PackedLeaf>);

/// Identifies the columns of a file by their field ids.
fn identify_leaves(arrow: &ArrowReaderMetadata) -> std::result::Result<Leaves, String> {
    let fields = arrow.schema().fields();
    let mut ids = Vec::with_capacity(fields.len());
    for field in fields {
        let id = field.metadata().get(PARQUET_FIELD_ID_META_KEY);
        let id = id.and_then(|id| id.parse::<u32>().ok());
        ids.push(id.ok_or_else(|| format!("column {} has no id", field.name()))?);
    }

    let (own, others) = ids.split_at(ids.partition_point(|id| *id < EXCEPTIONS_ID_OFFSET));
    let singles = footer_value(arrow.metadata(), packed_floats::FOOTER_KEY).unwrap_or_default();
    let mut exceptions = others.iter().zip(own.len()..);
    let mut packed = BTreeMap::new();
    for (leaf, id) in own.iter().enumerate() {
        let is_single = singles.split(',').any(|single| single.parse() == Ok(*id));
        let Some(form) = FloatForm::of_column(fields[leaf].data_type(), is_single) else {
            continue;
        };
        let found = exceptions.find(|(other, _)| **other == id + EXCEPTIONS_ID_OFFSET);
        let missing = || format!("column {} has no column of exceptions", fields[leaf].name());
        let exceptions = found.ok_or_else(missing)?.1;
        packed.insert(leaf, PackedLeaf { form, exceptions });
    }

    let column_of = |id: &u32| id.checked_sub(1).map(|id| ColumnId(id as u16));
    Ok((own.iter().map(column_of).collect(), packed))
}

/// Returns the value of a key in the footer.
fn footer_value<'a>(metadata: &'a ParquetMetaData, key: &str) -> Option<&'a str> {
    metadata
        .file_metadata()
        .key_value_metadata()?
        .iter()
        .find(|entry| entry.key == key)?
        .value
        .as_deref()
}

fn load_arrow_metadata(
    metadata: ParquetMetaData,
) -> std::result::Result<ArrowReaderMetadata, ParquetError> {
    let metadata = Arc::new(metadata);
    let options = ArrowReaderOptions::new()
        .with_skip_arrow_metadata(true)
        .with_page_index_policy(PageIndexPolicy::Required);
    let inferred = ArrowReaderMetadata::try_new(metadata.clone(), options.clone())?;
    let fields = inferred.schema().fields().iter().enumerate();
    let fields = fields.map(|(leaf, field)| {
        let data_type = match *field.data_type() {
            // The scan finds runs faster among keys than among strings.
            DataType::Utf8 if has_only_dictionary_pages(&metadata, leaf) => {
                DataType::Dictionary(Box::new(DataType::UInt32), Box::new(DataType::Utf8))
            }
            DataType::Utf8 => DataType::Utf8View,
            DataType::Decimal128(precision, scale) => DataType::Decimal64(precision, scale),
            _ => return field.clone(),
        };
        Arc::new(field.as_ref().clone().with_data_type(data_type))
    });
    let schema = Arc::new(Schema::new(fields.collect::<Vec<_>>()));
    ArrowReaderMetadata::try_new(metadata, options.with_schema(schema))
}

/// Returns whether every data page of `leaf` refers to a dictionary. The writer falls back to plain
/// values in a chunk whose dictionary grows too large.
fn has_only_dictionary_pages(metadata: &ParquetMetaData, leaf: usize) -> bool {
    metadata.row_groups().iter().all(|group| {
        let encodings = group.column(leaf).page_encoding_stats_mask();
        encodings.is_some_and(|encodings| encodings.is_only(Encoding::RLE_DICTIONARY))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_sector_is_corruption_but_fd_exhaustion_is_not() {
        let convert = |errno: Errno| read_error("read", Path::new("f"), 7, errno.into());
        assert!(matches!(
            convert(Errno::IO),
            Error::Corrupt { offset: 7, .. }
        ));
        assert!(matches!(convert(Errno::MFILE), Error::Io { .. }));
    }
}
