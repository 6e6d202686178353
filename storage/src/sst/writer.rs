//! The Parquet file writer. Turns sorted batches into a synced, verified file that no manifest
//! references yet.
//!
//! ```text
//! file = | "PAR1" | row group × n | tail |
//! tail = | page checksums | page indexes | footer | footer length u32 | "PAR1" |
//! ```
//!
//! The tail is loaded with a single read when the file is opened. The caller must supply rows
//! sorted by (series key, time) and deduplicated; debug builds check the order. A compacted file
//! may store them [tiled](tiling). Dropping an unfinished writer removes its file.

use std::io::{self, Write};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use arrow::array::{AsArray, RecordBatch};
use arrow::compute::concat_batches;
use arrow::datatypes::{DataType, Field, Schema, SchemaRef, TimestampNanosecondType};
use arrow_util::batch_size::{BATCH_BYTES, compact_batch, estimate_batch_bytes, rows_within};
use model::{ColumnKind, Epoch, LogIndex, TableSchema};
use parquet::arrow::{ArrowSchemaConverter, PARQUET_FIELD_ID_META_KEY};
use parquet::basic::Compression;
use parquet::errors::ParquetError;
use parquet::file::metadata::KeyValue;
use parquet::file::writer::SerializedFileWriter;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::column_writer::{ColumnFormats, ColumnWriter};
use super::encoding::{self, EncodingProfile, FileFormat, Packings, ROW_GROUP_ROWS, SAMPLE_ROWS};
use super::packed_floats::{self, EXCEPTIONS_ID_OFFSET, EXCEPTIONS_SUFFIX, FloatForm};
use super::page_checksums::{self, PageChecksum};
use super::survey::Survey;
use super::tag_encoder::TagEncoder;
use super::tiling::{self, TileShape, TilingPolicy};
use super::{ParquetFiles, path};
use crate::file_meta::{FileMeta, LAST_VALUES_EXTENSION};
use crate::fs::WriteFile;
use crate::memory::is_wide;
use crate::overlap::Overlap;
use crate::scan_request::{ScanColumn, arrow_field, full_layout};
use crate::series_keys::KeyColumns;
use crate::{Error, Result, parallel};

/// The parameters of a file to be written.
#[derive(Clone, Debug)]
pub struct FileSpec {
    /// The database name.
    pub database: Arc<str>,
    /// The table schema.
    pub table: Arc<TableSchema>,
    /// The day of its rows, or `None` for a multi-day file under `late/`.
    pub day: Option<i32>,
    /// Number of compactions its rows have been through.
    pub level: u8,
    /// First log index it may contain rows from.
    pub from: LogIndex,
    /// Last log index it may contain rows from.
    pub to: LogIndex,
    /// The version of the shard's hash range under which its rows were written or filtered.
    pub range_version: Epoch,
    /// The trade-off between encoding speed and file size.
    pub profile: EncodingProfile,
}

/// Returns the Arrow schema of a table's files, in the order of [`full_layout`]. The Parquet field
/// id is 0 for time and the column id + 1 otherwise; this crate's reader locates columns by it.
fn file_schema(table: &TableSchema) -> SchemaRef {
    let columns = full_layout(table).into_iter();
    let fields = columns.map(|column| with_id(arrow_field(table, column), field_id(column)));
    Arc::new(Schema::new(fields.collect::<Vec<_>>()))
}

fn field_id(column: ScanColumn) -> u32 {
    match column {
        ScanColumn::Time => 0,
        ScanColumn::Column(id) => u32::from(id.0) + 1,
    }
}

fn with_id(field: Field, id: u32) -> Field {
    field.with_metadata([(PARQUET_FIELD_ID_META_KEY.to_owned(), id.to_string())].into())
}

/// Returns the fields of `schema` with the types that they have in a file of `format`, and the fields
/// of the exceptions.
fn stored_fields(
    table: &TableSchema,
    schema: &Schema,
    format: &FileFormat,
) -> (Vec<Field>, Vec<Field>) {
    let columns = full_layout(table);
    let mut fields: Vec<Field> = schema.fields().iter().map(|f| Field::clone(f)).collect();
    fields[0].set_data_type(format.time_unit().data_type());

    let mut exceptions = Vec::new();
    for (leaf, form) in format.packed_columns() {
        fields[leaf].set_data_type(form.data_type());
        let name = format!("{}{EXCEPTIONS_SUFFIX}", fields[leaf].name());
        let id = field_id(columns[leaf]) + EXCEPTIONS_ID_OFFSET;
        exceptions.push(with_id(Field::new(name, DataType::Float64, true), id));
    }
    (fields, exceptions)
}

/// Buffers the library's output until a row group is complete, so that pages can be hashed in place
/// and written with a few large writes.
#[derive(Debug, Default)]
struct OutputBuffer(Vec<u8>);

impl Write for OutputBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Dictionary size of one tag, in bytes, at which a row group ends early. Readers hold the entire
/// dictionary in memory.
const MAX_TAG_BYTES: usize = 8 << 20;
/// Buffered size of a row group, in bytes, at which it ends early.
const ROW_GROUP_BYTES: usize = 64 << 20;
/// Maximum bytes of rows buffered before encodings are chosen.
const MAX_SAMPLE_BYTES: usize = 16 << 20;
/// Rows that a flush buffers before encodings are chosen.
const FAST_SAMPLE_ROWS: usize = 4_096;
/// Maximum number of bands in a row group of a tiled file.
const BANDS_PER_GROUP: usize = ROW_GROUP_ROWS / tiling::BAND_ROWS;
/// Size in bytes at which a band, and with it the row group, ends early. Readers that sort a tiled
/// file hold one band in memory.
const MAX_BAND_BYTES: usize = 2 * MAX_SAMPLE_BYTES;
/// Maximum length in bytes of a file's key bound in the manifest.
const MAX_BOUND_BYTES: usize = 256;
/// Maximum total bytes of the key bounds of all files in one flush.
const MAX_EDIT_BOUND_BYTES: usize = 2 << 20;
/// Maximum total number of days listed by the `late/` files of one flush.
const MAX_EDIT_DAYS: usize = 1 << 20;

/// The Parquet writer state, created once encodings are chosen.
struct Encoder {
    parquet: SerializedFileWriter<OutputBuffer>,
    formats: ColumnFormats,
    /// The column writers of the current row group. Empty between row groups.
    group: Vec<ColumnWriter>,
    group_rows: usize,
    /// The leaves that a [`TagEncoder`] writes.
    tags: RangeInclusive<usize>,
    tag_compression: Compression,
    tag_page_rows: usize,
    tiles: Option<TileShape>,
}

/// Rows that await encoding.
#[derive(Default)]
struct PendingRows {
    batches: Vec<RecordBatch>,
    rows: usize,
    bytes: usize,
}

impl PendingRows {
    fn push(&mut self, batch: RecordBatch) {
        self.rows += batch.num_rows();
        self.bytes += estimate_batch_bytes(&batch);
        // The batch may be a few rows of this day that retain the buffers of large rows of other
        // days.
        self.batches.push(compact_batch(batch));
    }
}

/// Writes one Parquet file.
pub struct FileWriter {
    files: Arc<ParquetFiles>,
    spec: FileSpec,
    schema: SchemaRef,
    relative_path: String,
    path: PathBuf,
    file: Option<Box<dyn WriteFile>>,
    tiling: TilingPolicy,
    /// `None` if no column may be packed.
    survey: Option<Arc<Survey>>,
    /// The sample until encodings are chosen, and then the current band of a tiled file.
    pending: PendingRows,
    encoder: Option<Encoder>,
    pages: Vec<PageChecksum>,
    hash: Xxh3,
    written: u64,
    rows: u64,
    time_range: (i64, i64),
    key_range: (Vec<u8>, Vec<u8>),
    days: Vec<i32>,
}

impl std::fmt::Debug for FileWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileWriter")
            .field("path", &self.path)
            .field("rows", &self.rows)
            .finish_non_exhaustive()
    }
}

impl FileWriter {
    pub(super) fn create(
        files: &Arc<ParquetFiles>,
        spec: FileSpec,
        is_last_values: bool,
    ) -> Result<FileWriter> {
        let partition = if is_last_values {
            path::last_values_dir(&spec.database, &spec.table.name)
        } else {
            path::partition_dir(&spec.database, &spec.table.name, spec.day)
        };
        let dir = files.dir.join(&partition);
        files
            .fs
            .create_dir_all(&dir)
            .map_err(|e| Error::io("create", &dir, e))?;

        // An existing file belongs to an earlier attempt whose edit may still be applied, so try
        // the next name.
        let (relative_path, path, file) = loop {
            let mut name = path::file_name(
                spec.level,
                spec.from,
                spec.to,
                files.replica,
                files.allocate_file_number(),
            );
            if is_last_values {
                name = name.replace(".parquet", LAST_VALUES_EXTENSION);
            }
            let path = dir.join(&name);
            match files.fs.create(&path) {
                Ok(file) => break (format!("{partition}/{name}"), path, file),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
                Err(error) => return Err(Error::io("create", path, error)),
            }
        };

        Ok(FileWriter {
            files: files.clone(),
            schema: file_schema(&spec.table),
            spec,
            relative_path,
            path,
            file: Some(file),
            tiling: *files.tiling.lock(),
            survey: (files.packs_columns() && !is_last_values).then(Arc::default),
            pending: PendingRows::default(),
            encoder: None,
            pages: Vec::new(),
            hash: Xxh3::new(),
            written: 0,
            rows: 0,
            time_range: (i64::MAX, i64::MIN),
            key_range: (Vec::new(), Vec::new()),
            days: Vec::new(),
        })
    }

    /// Lets the format depend on `survey`, which must cover all rows that will be written.
    pub(crate) fn with_survey(mut self, survey: &Arc<Survey>) -> FileWriter {
        self.survey = self.survey.take().map(|_| survey.clone());
        self
    }

    /// Returns the number of rows written so far.
    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// Returns the bytes buffered for the current row group.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.pending.bytes + self.encoder.as_ref().map_or(0, Encoder::group_bytes)
    }

    /// Ends the current row group early to release its memory.
    pub(crate) fn flush_row_group(&mut self) -> Result<()> {
        if self.encoder.is_none() && self.rows > 0 {
            self.choose_encodings()?;
        }
        self.encode_band()?;
        if self.encoder.as_ref().is_some_and(|e| e.group_rows > 0) {
            self.finish_row_group()?;
        }
        Ok(())
    }

    /// Appends rows. They must sort after all previous rows and have the table's columns in order:
    /// time, tags, fields.
    pub fn write(&mut self, batch: &RecordBatch) -> Result<()> {
        if batch.num_rows() == 0 {
            return Ok(());
        }
        assert_eq!(
            batch.num_columns(),
            self.schema.fields().len(),
            "a batch must have the table's columns"
        );

        self.update_stats(batch);
        match (&mut self.encoder, self.spec.profile) {
            (None, EncodingProfile::Compact) => {
                self.pending.push(batch.clone());
                let sample_rows = match self.tiling {
                    TilingPolicy::Auto => tiling::BAND_ROWS,
                    TilingPolicy::Off | TilingPolicy::Fixed(_) => SAMPLE_ROWS,
                };
                if self.pending.rows >= sample_rows || self.pending.bytes >= MAX_SAMPLE_BYTES {
                    self.choose_encodings()?;
                }
                Ok(())
            }
            (None, EncodingProfile::Fast) => {
                self.pending.push(batch.clone());
                if self.pending.rows >= FAST_SAMPLE_ROWS || self.pending.bytes >= BATCH_BYTES {
                    self.choose_encodings()?;
                }
                Ok(())
            }
            (Some(_), _) => self.encode(batch),
        }
    }

    /// Updates the statistics recorded in the manifest.
    fn update_stats(&mut self, batch: &RecordBatch) {
        let times = batch
            .column(0)
            .as_primitive::<TimestampNanosecondType>()
            .values();
        let (min, max) = times
            .iter()
            .fold(self.time_range, |(lo, hi), &t| (lo.min(t), hi.max(t)));
        self.time_range = (min, max);

        match self.spec.day {
            Some(day) => {
                let is_in_day = |t: i64| model::Timestamp(t).day() == day;
                assert!(
                    is_in_day(min) && is_in_day(max),
                    "all rows of a single-day file must be in that day"
                );
            }
            None => {
                for &time in times {
                    let day = model::Timestamp(time).day();
                    if let Err(position) = self.days.binary_search(&day) {
                        self.days.insert(position, day);
                    }
                }
            }
        }

        let tags = KeyColumns::for_table(&self.spec.table);
        let first = tags.key(batch, 0);
        let last = tags.key(batch, batch.num_rows() - 1);
        debug_assert!(
            first <= last && (self.rows == 0 || self.key_range.1 <= first),
            "rows must be sorted by series key"
        );
        if self.rows == 0 {
            self.key_range.0 = first;
        }
        self.key_range.1 = last;
        self.rows += batch.num_rows() as u64;
    }

    /// Chooses the encodings and encodes the buffered rows.
    fn choose_encodings(&mut self) -> Result<()> {
        let table = &self.spec.table;
        let sample = std::mem::take(&mut self.pending).batches;
        let packings = match &self.survey {
            Some(survey) => Packings::choose(table, &sample, survey),
            None => Packings::default(),
        };
        let format = match self.spec.profile {
            EncodingProfile::Fast if self.relative_path.ends_with(LAST_VALUES_EXTENSION) => {
                encoding::last_values_format(table)
            }
            EncodingProfile::Fast => encoding::fastest_format(table, &packings),
            EncodingProfile::Compact => {
                let may_tile = self.tiling == TilingPolicy::Auto;
                let mut format =
                    encoding::choose_by_sampling(table, &self.schema, &sample, &packings, may_tile)
                        .map_err(|e| self.encode_error(e))?;
                if let TilingPolicy::Fixed(shape) = self.tiling {
                    format.tiles = Some(shape);
                }
                format
            }
        };
        self.encoder = Some(
            self.create_encoder(&format)
                .map_err(|e| self.encode_error(e))?,
        );
        sample.iter().try_for_each(|batch| self.encode(batch))
    }

    fn create_encoder(&self, format: &FileFormat) -> std::result::Result<Encoder, ParquetError> {
        let table = &self.spec.table;
        let properties = Arc::new(encoding::writer_properties(table, &self.schema, format));
        let (fields, exceptions) = stored_fields(table, &self.schema, format);
        let schema = Schema::new([&fields[..], &exceptions[..]].concat());
        let mut parquet = SerializedFileWriter::new(
            OutputBuffer::default(),
            ArrowSchemaConverter::new()
                .convert(&schema)?
                .root_schema_ptr(),
            properties.clone(),
        )?;
        // Flush the library's internal buffer, so that all bytes are in the `OutputBuffer` that
        // offsets refer to.
        parquet.flush()?;

        let exception_properties = Arc::new(encoding::exception_properties(self.spec.profile));
        let tags = 1 + usize::from(format.has_short_runs)..=self.spec.table.tags().len();
        // With many devices, their ids are half of a flushed file, which every follower copies.
        let tag_profile = match self.survey {
            Some(_) => EncodingProfile::Compact,
            None => self.spec.profile,
        };
        let tag_compression =
            encoding::compression(tag_profile, Some(ColumnKind::Tag { position: 0 }));
        Ok(Encoder {
            parquet,
            formats: ColumnFormats {
                schema,
                packed: format.packed_columns().collect(),
                properties,
                exception_properties,
            },
            group: Vec::new(),
            group_rows: 0,
            tags,
            tag_compression,
            tag_page_rows: format.tag_page_rows(),
            tiles: format.tiles,
        })
    }

    fn encode(&mut self, batch: &RecordBatch) -> Result<()> {
        let mut start = 0;
        while start < batch.num_rows() {
            let encoder = self.encoder.as_mut().expect("encodings are chosen");
            let free_rows = match encoder.tiles {
                Some(shape) => shape.band_rows - self.pending.rows,
                None => ROW_GROUP_ROWS - encoder.group_rows,
            };
            let rows = free_rows.min(batch.num_rows() - start);
            let rows = rows_within(batch, start, rows, BATCH_BYTES);
            let part = batch.slice(start, rows);
            start += rows;

            if encoder.tiles.is_none() {
                let encoded = encoder.append(&[part]);
                encoded.map_err(|e| self.encode_error(e))?;
            } else {
                self.pending.push(part);
                if rows == free_rows {
                    self.encode_band()?;
                }
            }

            let is_full = self.encoder.as_ref().is_some_and(Encoder::is_full);
            if is_full || self.pending.bytes >= MAX_BAND_BYTES {
                self.flush_row_group()?;
            }
        }
        Ok(())
    }

    /// Encodes the pending rows of a tiled file as one band. If they are too few, the caller must
    /// end the row group.
    fn encode_band(&mut self) -> Result<()> {
        let batches = std::mem::take(&mut self.pending).batches;
        let (Some(first), Some(encoder)) = (batches.first(), &mut self.encoder) else {
            return Ok(());
        };
        let shape = encoder.tiles.expect("only a tiled file has pending rows");
        let band = concat_batches(&first.schema(), &batches).expect("the batches have one schema");
        let encoded = encoder.append(&tiling::slice_band(&band, shape.page_rows));
        encoded.map_err(|e| self.encode_error(e))
    }

    /// Closes the row group and writes it to the file.
    fn finish_row_group(&mut self) -> Result<()> {
        let encoder = self.encoder.as_mut().expect("encodings are chosen");
        // The library buffers some bytes, so only it knows the current offset.
        let start = encoder.parquet.bytes_written() as u64;
        let result = encoder.finish_row_group(start);
        let ranges = result.map_err(|e| self.encode_error(e))?;
        let buffer = self.take_buffer();
        for (offset, len) in ranges {
            let at = (offset - self.written) as usize;
            self.pages.push(PageChecksum {
                offset,
                len,
                checksum: xxh3_64(&buffer[at..at + len as usize]),
            });
        }
        self.write_out(&buffer)?;
        self.recycle_buffer(buffer);
        Ok(())
    }

    fn take_buffer(&mut self) -> Vec<u8> {
        self.encoder
            .as_mut()
            .map(|e| std::mem::take(&mut e.parquet.inner_mut().0))
            .unwrap_or_default()
    }

    /// Returns the buffer for reuse by the next row group.
    fn recycle_buffer(&mut self, mut buffer: Vec<u8>) {
        buffer.clear();
        if let Some(encoder) = &mut self.encoder {
            encoder.parquet.inner_mut().0 = buffer;
        }
    }

    fn write_out(&mut self, bytes: &[u8]) -> Result<()> {
        let file = self
            .file
            .as_mut()
            .expect("the file is open until it is finished");
        file.write_all(bytes)
            .map_err(|e| Error::io("write", &self.path, e))?;
        self.hash.update(bytes);
        self.written += bytes.len() as u64;
        Ok(())
    }

    fn encode_error(&self, error: ParquetError) -> Error {
        Error::Parquet {
            operation: "encode",
            path: self.path.clone(),
            message: error.to_string(),
        }
    }

    /// Finishes and syncs the file, then reads it back to verify it. The caller must still sync its
    /// directory with [`ParquetFiles::sync_dirs`].
    ///
    /// # Errors
    ///
    /// On any error, the file is removed.
    pub fn finish(mut self) -> Result<FileMeta> {
        assert!(self.rows > 0, "a file must have rows");
        self.flush_row_group()?;

        let tail_start = self.written;
        let table = page_checksums::encode(&self.pages);
        let encoder = self.encoder.as_mut().expect("encodings are chosen");
        let result = encoder.finish_file(&table, tail_start, &self.spec);
        result.map_err(|e| self.encode_error(e))?;
        let tail = self.take_buffer();
        let tail_checksum = xxh3_64(&tail);
        self.write_out(&tail)?;

        let mut file = self
            .file
            .take()
            .expect("the file is open until it is finished");
        #[cfg(feature = "planted-bugs")]
        crate::planted_bugs::skip_sync(&mut file);
        // A failed sync is not fatal here: nothing references the file yet, so it is removed and
        // rewritten.
        let synced = file.sync().map_err(|e| Error::io("sync", &self.path, e));
        drop(file);

        let meta = FileMeta {
            path: self.relative_path.clone(),
            database: self.spec.table.database,
            table: self.spec.table.id,
            day: self.spec.day,
            days: Some(std::mem::take(&mut self.days)),
            level: self.spec.level,
            from: self.spec.from,
            to: self.spec.to,
            rows: self.rows,
            bytes: self.written,
            checksum: self.hash.digest(),
            tail_bytes: tail.len() as u64,
            tail_checksum,
            min_time: self.time_range.0,
            max_time: self.time_range.1,
            min_key: lower_bound(std::mem::take(&mut self.key_range.0), MAX_BOUND_BYTES),
            max_key: upper_bound(std::mem::take(&mut self.key_range.1), MAX_BOUND_BYTES),
            schema_version: self.spec.table.version,
            range_version: self.spec.range_version,
            deletes_applied: None,
            overlap: Overlap::Unknown,
            has_field_masks: false,
        };

        let verified = synced.and_then(|()| self.files.verify(&meta));
        if let Err(error) = verified {
            self.remove();
            return Err(error);
        }

        // The caller now owns the file, so `drop` must not remove it.
        self.relative_path.clear();
        Ok(meta)
    }

    fn remove(&mut self) {
        drop(self.file.take());
        if !self.relative_path.is_empty() {
            self.relative_path.clear();
            if let Err(error) = self.files.fs.remove(&self.path) {
                tracing::warn!(
                    path = %self.path.display(),
                    %error,
                    "failed to remove unfinished file; will retry at next start"
                );
            }
        }
    }
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        self.remove();
    }
}

impl Encoder {
    fn append(&mut self, batches: &[RecordBatch]) -> std::result::Result<(), ParquetError> {
        if self.group.is_empty() {
            self.start_row_group()?;
        }

        let formats = &self.formats;
        parallel::map(self.group.iter_mut().enumerate(), |(leaf, writer)| {
            let mut arrays = batches.iter().map(|batch| batch.column(leaf));
            arrays.try_for_each(|array| writer.write(array, leaf, formats))
        })?;
        self.group_rows += batches.iter().map(RecordBatch::num_rows).sum::<usize>();
        Ok(())
    }

    fn start_row_group(&mut self) -> std::result::Result<(), ParquetError> {
        let schema = self.parquet.schema_descr();
        let columns = self.formats.table_columns();
        let writer_of = |leaf: usize| {
            if self.tags.contains(&leaf) {
                Ok(ColumnWriter::Tag(TagEncoder::new(
                    schema.column(leaf),
                    self.tag_compression,
                    self.tag_page_rows,
                )))
            } else if leaf > *self.tags.end() && is_wide(columns) && self.tiles.is_none() {
                Ok(ColumnWriter::deferred())
            } else {
                ColumnWriter::new(leaf, &self.formats)
            }
        };
        let group: std::result::Result<Vec<_>, _> = (0..columns).map(writer_of).collect();
        self.group = group?;
        Ok(())
    }

    /// Returns whether the row group has reached a size limit.
    fn is_full(&self) -> bool {
        let has_large_dictionary = |writer: &ColumnWriter| matches!(writer, ColumnWriter::Tag(tag) if tag.dictionary_bytes() >= MAX_TAG_BYTES);
        let max_rows = self
            .tiles
            .map_or(ROW_GROUP_ROWS, |shape| shape.band_rows * BANDS_PER_GROUP);
        self.group_rows == max_rows
            || self.group.iter().any(has_large_dictionary)
            || self.group_bytes() >= ROW_GROUP_BYTES
    }

    /// Returns the bytes buffered for the current row group.
    fn group_bytes(&self) -> usize {
        self.group.iter().map(ColumnWriter::memory_bytes).sum()
    }

    /// Closes the row group, which starts at file offset `start`. Returns the offset and length of
    /// each page.
    fn finish_row_group(
        &mut self,
        start: u64,
    ) -> std::result::Result<Vec<(u64, u32)>, ParquetError> {
        let formats = &self.formats;
        let closed = parallel::map(self.group.drain(..).enumerate(), |(leaf, writer)| {
            writer.close(leaf, formats)
        })?;
        let (values, exceptions): (Vec<_>, Vec<_>) = closed.into_iter().unzip();

        let mut ranges = Vec::new();
        let mut row_group = self.parquet.next_row_group()?;
        let mut at = start;
        for chunk in values.into_iter().chain(exceptions.into_iter().flatten()) {
            for size in chunk.append_to(&mut row_group)? {
                ranges.push((at, size));
                at += u64::from(size);
            }
        }

        row_group.close()?;
        self.parquet.flush()?;
        self.group_rows = 0;
        Ok(ranges)
    }

    fn finish_file(
        &mut self,
        table: &[u8],
        tail_start: u64,
        spec: &FileSpec,
    ) -> std::result::Result<(), ParquetError> {
        let key_values = [
            (page_checksums::FOOTER_KEY, tail_start.to_string()),
            ("alluvium.database", spec.database.to_string()),
            ("alluvium.table", spec.table.name.to_string()),
            ("alluvium.log", format!("{}..={}", spec.from, spec.to)),
        ];
        let bands = self
            .tiles
            .map(|shape| (tiling::FOOTER_KEY, shape.band_rows.to_string()));
        let columns = full_layout(&spec.table);
        let singles = self.formats.packed.iter();
        let singles = singles.filter(|(_, form)| matches!(form, FloatForm::DecimalAsSingle(_)));
        let ids = Vec::from_iter(singles.map(|(leaf, _)| field_id(columns[*leaf]).to_string()));
        let singles = (!ids.is_empty()).then(|| (packed_floats::FOOTER_KEY, ids.join(",")));
        for (key, value) in key_values.into_iter().chain(bands).chain(singles) {
            self.parquet
                .append_key_value_metadata(KeyValue::new(key.to_owned(), value));
        }
        self.parquet.write_all(table)?;
        self.parquet.finish()?;
        Ok(())
    }
}

/// Truncates the key bounds of an edit's files, and omits excess day lists, so that the edit fits
/// in one WAL record. With so many files each is small, so the weaker pruning costs little.
pub(crate) fn truncate_bounds(files: &mut [FileMeta]) {
    let bytes = (MAX_EDIT_BOUND_BYTES / (2 * files.len()).max(1)).max(1);
    let mut days_left = MAX_EDIT_DAYS;
    for file in files {
        match days_left.checked_sub(file.days.as_ref().map_or(0, Vec::len)) {
            Some(remaining) => days_left = remaining,
            None => file.days = None,
        }
        file.min_key = lower_bound(std::mem::take(&mut file.min_key), bytes);
        file.max_key = upper_bound(std::mem::take(&mut file.max_key), bytes);
    }
}

/// Returns a lower bound of at most `bytes` bytes, so that manifest size does not depend on the
/// length of tag values.
fn lower_bound(mut smallest: Vec<u8>, bytes: usize) -> Vec<u8> {
    smallest.truncate(bytes);
    smallest
}

/// Returns an upper bound of at most `bytes` bytes: the key itself, or the successor of its prefix.
fn upper_bound(mut largest: Vec<u8>, bytes: usize) -> Vec<u8> {
    if largest.len() > bytes {
        // Every key starts with a small marker byte, so there is always a byte to increment.
        let last = largest[..bytes]
            .iter()
            .rposition(|byte| *byte < u8::MAX)
            .unwrap_or(0);
        largest.truncate(last + 1);
        largest[last] = largest[last].saturating_add(1);
    }
    largest
}

#[cfg(test)]
mod tests {
    use model::time::DAY;

    use super::*;

    #[test]
    fn omitted_day_list_falls_back_to_the_full_time_range() {
        let days: Vec<i32> = (0..100_000).step_by(2).collect();
        let min_time = 0;
        let max_time = 99_998 * DAY;
        let mut files = vec![
            FileMeta {
                day: None,
                days: Some(days.clone()),
                min_time,
                max_time,
                ..crate::manifest::tests::file("f", 0, 1..=9)
            };
            30
        ];

        truncate_bounds(&mut files);
        assert!(
            files
                .iter()
                .flat_map(|file| &file.days)
                .map(Vec::len)
                .sum::<usize>()
                <= MAX_EDIT_DAYS
        );

        let json = serde_json::to_string(&files[29]).unwrap();
        assert!(
            json.contains(r#""days":null"#)
                && serde_json::from_str::<FileMeta>(&json).unwrap() == files[29],
            "{json}"
        );
        assert_eq!(
            (&*files[0].days(), files[29].days().len()),
            (&*days, 99_999)
        );
    }

    #[test]
    fn truncated_bounds_are_short_and_enclose_the_key() {
        for key in [
            vec![1, 7],
            [&[1u8][..], &[9; 5_000]].concat(),
            [&[1u8][..], &[255; 5_000]].concat(),
        ] {
            for bytes in [1, 20, MAX_BOUND_BYTES] {
                let min = lower_bound(key.clone(), bytes);
                let max = upper_bound(key.clone(), bytes);
                assert!(min <= key && key <= max, "{min:?} {max:?}");
                assert!(min.len() <= bytes && max.len() <= bytes);
            }
        }
        assert_eq!(
            (lower_bound(vec![1, 7], 2), upper_bound(vec![1, 7], 2)),
            (vec![1, 7], vec![1, 7])
        );
    }
}
