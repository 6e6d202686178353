//! Offline inspection of one Parquet file: its contents and checksums.
//!
//! Every page is verified against the file's own checksum table, without relying on a manifest. If
//! a manifest in an ancestor directory references the file, the whole-file checksum is verified
//! too, which covers the footer and indexes. Files written by other tools have no checksum table,
//! so only their footer is checked.

use std::io::Cursor;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parquet::basic::{LogicalType, TimeUnit};
use parquet::errors::ParquetError;
use parquet::file::metadata::{PageIndexPolicy, ParquetMetaData, ParquetMetaDataReader};
use parquet::file::reader::{ChunkReader, Length};
use parquet::file::statistics::Statistics;
use parquet::schema::types::{ColumnDescPtr, ColumnDescriptor};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::reader::{catch_corruption, corrupt};
use super::{page_checksums, path};
use crate::file_meta::FileMeta;
use crate::fs::{FileSystem, ReadAt};
use crate::manifest::{self, Manifest};
use crate::{Error, Result};

/// A summary of one Parquet file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileReport {
    /// The file path.
    pub path: PathBuf,
    /// File size in bytes.
    pub bytes: u64,
    /// xxh3-64 of the entire file.
    pub checksum: u64,
    /// The file's manifest entry, or `None` if no manifest references it.
    pub manifest_entry: Option<FileMeta>,
    /// Number of rows.
    pub rows: u64,
    /// Number of row groups.
    pub row_groups: u64,
    /// Number of pages, all verified. `None` for a file written by another tool.
    pub pages: Option<u64>,
    /// Minimum and maximum timestamp in nanoseconds. `None` if the file has no rows or no time
    /// column.
    pub times: Option<(i64, i64)>,
    /// The footer's key-value metadata, such as `alluvium.database` and `alluvium.table`.
    pub key_values: Vec<(String, String)>,
    /// The columns in file order.
    pub columns: Vec<ColumnReport>,
}

/// The type, encoding and size of one column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnReport {
    /// The column name.
    pub name: String,
    /// The Parquet logical type, or the physical type if there is none.
    pub kind: String,
    /// The encodings of its pages.
    pub encodings: String,
    /// The compression codec.
    pub compression: String,
    /// Compressed size in bytes.
    pub bytes: u64,
    /// Uncompressed size in bytes.
    pub uncompressed_bytes: u64,
    /// Number of nulls.
    pub nulls: u64,
}

/// Reads and verifies a file.
///
/// # Errors
///
/// [`Error::Corrupt`] with the offset of the first failed check.
pub fn inspect(fs: &dyn FileSystem, path: &Path) -> Result<FileReport> {
    let raw = RawFile::open(fs, path)?;
    let bytes = raw.len;
    let metadata = catch_corruption(path, bytes, || {
        let parsed = ParquetMetaDataReader::new()
            .with_page_index_policy(PageIndexPolicy::Optional)
            .parse_and_finish(&raw);
        parsed.map_err(|e| format!("invalid footer: {e}"))
    })?;

    let key_values: Vec<(String, String)> = metadata
        .file_metadata()
        .key_value_metadata()
        .into_iter()
        .flatten()
        .map(|pair| (pair.key.clone(), pair.value.clone().unwrap_or_default()))
        .collect();

    // Tools that rewrite our files (pyarrow) copy the key-value metadata, which is then stale.
    // Identify our files by writer or name instead.
    let is_ours = metadata
        .file_metadata()
        .created_by()
        .is_some_and(|by| by.starts_with("alluvium "))
        || path::is_file_name(path);
    let (pages, pages_end) = if is_ours {
        verify_pages(&raw, &key_values).map(|(pages, end)| (Some(pages), end))?
    } else {
        (None, 0)
    };

    let checksum = raw.checksum()?;
    let manifest_entry = find_manifest_entry(fs, path)?;
    if let Some(meta) = &manifest_entry
        && (meta.bytes, meta.checksum) != (bytes, checksum)
    {
        return Err(corrupt(
            path,
            pages_end,
            "file checksum does not match the manifest",
        ));
    }

    Ok(FileReport {
        path: path.to_owned(),
        bytes,
        checksum,
        manifest_entry,
        rows: metadata.file_metadata().num_rows() as u64,
        row_groups: metadata.num_row_groups() as u64,
        pages,
        times: time_range(&metadata),
        key_values,
        columns: column_reports(&metadata),
    })
}

/// Verifies every page against the checksum table. Returns the page count and the end offset of the
/// last page.
fn verify_pages(raw: &RawFile, key_values: &[(String, String)]) -> Result<(u64, u64)> {
    let path = &*raw.path;
    let bytes = raw.len;
    let table_offset = key_values
        .iter()
        .find(|(key, _)| key == page_checksums::FOOTER_KEY)
        .and_then(|(_, offset)| offset.parse::<u64>().ok())
        .filter(|&offset| offset <= bytes)
        .ok_or_else(|| {
            corrupt(
                path,
                bytes,
                "the footer has no valid offset of the page checksum table",
            )
        })?;

    let table = page_checksums::decode(&raw.read(table_offset, (bytes - table_offset) as usize)?)
        .map_err(|error| error.into_error(path, table_offset))?;
    for page in &table {
        if page.offset + u64::from(page.len) > table_offset
            || xxh3_64(&raw.read(page.offset, page.len as usize)?) != page.checksum
        {
            return Err(corrupt(
                path,
                page.offset,
                format!("checksum mismatch in a page of {} bytes", page.len),
            ));
        }
    }

    Ok((table.len() as u64, table_offset))
}

fn time_range(metadata: &ParquetMetaData) -> Option<(i64, i64)> {
    let columns = metadata.file_metadata().schema_descr().columns();
    let leaf = columns
        .iter()
        .position(|c| c.name() == model::schema::TIME_COLUMN)?;
    let unit_ns = match columns[leaf].logical_type_ref() {
        Some(LogicalType::Timestamp(time)) => match time.unit {
            TimeUnit::MILLIS => 1_000_000,
            TimeUnit::MICROS => 1_000,
            TimeUnit::NANOS => 1,
        },
        _ => return None,
    };

    let ranges =
        metadata
            .row_groups()
            .iter()
            .filter_map(|group| match group.column(leaf).statistics() {
                Some(Statistics::Int64(s)) => Some((*s.min_opt()?, *s.max_opt()?)),
                _ => None,
            });
    let (first, last) = ranges.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))?;
    Some((first.checked_mul(unit_ns)?, last.checked_mul(unit_ns)?))
}

fn column_reports(metadata: &ParquetMetaData) -> Vec<ColumnReport> {
    let leaves = metadata.file_metadata().schema_descr().columns();
    let report = |(leaf, column): (usize, &ColumnDescPtr)| {
        let chunks = || {
            metadata
                .row_groups()
                .iter()
                .map(move |group| group.column(leaf))
        };
        let mut encodings: Vec<String> = chunks()
            .flat_map(|c| c.encodings())
            .map(|e| e.to_string())
            .collect();
        encodings.sort();
        encodings.dedup();

        ColumnReport {
            name: column.name().to_owned(),
            kind: type_name(column),
            encodings: encodings.join(" "),
            compression: chunks()
                .next()
                .map(|c| c.compression().to_string())
                .unwrap_or_default(),
            bytes: chunks().map(|c| c.compressed_size() as u64).sum(),
            uncompressed_bytes: chunks().map(|c| c.uncompressed_size() as u64).sum(),
            nulls: chunks()
                .filter_map(|c| c.statistics()?.null_count_opt())
                .sum(),
        }
    };

    leaves.iter().enumerate().map(report).collect()
}

fn type_name(column: &ColumnDescriptor) -> String {
    match column.logical_type_ref() {
        Some(LogicalType::Timestamp(time)) => format!("TIMESTAMP({:?})", time.unit),
        Some(other) => format!("{other:?}").to_uppercase(),
        None => column.physical_type().to_string(),
    }
}

/// Returns the file's entry in the manifest of the nearest ancestor directory.
fn find_manifest_entry(fs: &dyn FileSystem, path: &Path) -> Result<Option<FileMeta>> {
    for dir in path
        .ancestors()
        .skip(1)
        .filter(|dir| !dir.as_os_str().is_empty())
    {
        // An unreadable ancestor directory does not make this file corrupt.
        let names = fs.list(dir).unwrap_or_default();
        if names
            .iter()
            .any(|name| name.file_name().is_some_and(|n| n == manifest::FILE_NAME))
        {
            let loaded = Manifest::load(fs, dir)?.unwrap_or_default();
            let relative = path.strip_prefix(dir).ok().and_then(Path::to_str);
            return Ok(relative.and_then(|relative| loaded.files.get(relative).cloned()));
        }
    }
    Ok(None)
}

/// A file read without checksum verification.
struct RawFile {
    path: Arc<Path>,
    file: Arc<dyn ReadAt>,
    len: u64,
}

impl RawFile {
    fn open(fs: &dyn FileSystem, path: &Path) -> Result<RawFile> {
        let file = fs.open(path).map_err(|e| Error::io("open", path, e))?;
        let len = file
            .len()
            .map_err(|e| Error::io("read the length of", path, e))?;
        Ok(RawFile {
            path: path.into(),
            file,
            len,
        })
    }

    fn read(&self, offset: u64, len: usize) -> Result<Bytes> {
        let mut bytes = vec![0; len];
        self.file
            .read_exact_at(&mut bytes, offset)
            .map_err(|e| Error::io("read", &*self.path, e))?;
        Ok(bytes.into())
    }

    fn checksum(&self) -> Result<u64> {
        const CHUNK_BYTES: u64 = 1 << 20;
        let mut hash = Xxh3::new();
        for offset in (0..self.len).step_by(CHUNK_BYTES as usize) {
            hash.update(&self.read(offset, CHUNK_BYTES.min(self.len - offset) as usize)?);
        }
        Ok(hash.digest())
    }
}

impl Length for RawFile {
    fn len(&self) -> u64 {
        self.len
    }
}

impl ChunkReader for RawFile {
    type T = Cursor<Bytes>;

    fn get_read(&self, start: u64) -> std::result::Result<Self::T, ParquetError> {
        Ok(Cursor::new(self.get_bytes(
            start,
            self.len.saturating_sub(start) as usize,
        )?))
    }

    fn get_bytes(&self, start: u64, length: usize) -> std::result::Result<Bytes, ParquetError> {
        if start
            .checked_add(length as u64)
            .is_none_or(|end| end > self.len)
        {
            return Err(ParquetError::EOF(format!(
                "read of {length} bytes at offset {start} exceeds the file size of {}",
                self.len
            )));
        }
        self.read(start, length)
            .map_err(|e| ParquetError::General(e.to_string()))
    }
}
