//! Reads a row group in batches that are limited in bytes as well as in rows.
//!
//! The library decodes strings as views, so that the rows that repeat a value of a dictionary share
//! it. They are measured before they are copied.

use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use arrow::array::{Array, AsArray, RecordBatch, RecordBatchOptions, StringViewArray};
use arrow::compute::{cast, concat_batches};
use arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReader,
    ParquetRecordBatchReaderBuilder,
};

use super::limits::{check_pages, unsupported_column, value_too_long};
use crate::batcher::MAX_BATCH_BYTES;
use crate::error::{Error, Result};
use crate::grammar::MAX_LINE_BYTES;

/// Number of values per request, unless `--batch` is given. That is about 4 MiB.
const BATCH_CELLS: usize = 1 << 19;
/// Approximate memory for the rows that are decoded at once.
const MAX_DECODED_BYTES: u64 = 64 << 20;
/// Maximum size of the copies of shared values in those rows, if the rows average more than
/// [`LARGE_ROW_BYTES`]. A file of kilobytes would otherwise send terabytes.
const MAX_REPEATED_BYTES: usize = 256 << 20;
const LARGE_ROW_BYTES: usize = 64 << 10;

/// The row groups of a file.
pub(super) struct RowGroups<'a> {
    file: &'a File,
    /// The metadata with which strings are decoded as views.
    metadata: ArrowReaderMetadata,
    /// The schema of the batches, which have plain strings.
    schema: SchemaRef,
    batch_rows: usize,
}

impl<'a> RowGroups<'a> {
    /// Creates a source of batches of up to `batch_rows` rows. Fails if a column is binary.
    pub(super) fn new(
        file: &'a File,
        annotated: &ArrowReaderMetadata,
        batch_rows: Option<usize>,
    ) -> Result<Self> {
        // The writer's Arrow schema may ask for string views or dictionaries. Their buffers are
        // shared between batches, and would be sent whole with each one.
        let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
        let plain = ArrowReaderMetadata::try_new(annotated.metadata().clone(), options.clone())?;
        let schema = plain.schema().clone();

        let to_view = |field: &FieldRef| match field.data_type() {
            DataType::Binary | DataType::FixedSizeBinary(_) => {
                Err(unsupported_column(field.name(), "is binary"))
            }
            DataType::Utf8 => Ok(Field::clone(field).with_data_type(DataType::Utf8View)),
            _ => Ok(Field::clone(field)),
        };
        let fields: Vec<Field> = schema.fields().iter().map(to_view).collect::<Result<_>>()?;
        let columns = fields.len().max(1);
        let options = options.with_schema(Arc::new(Schema::new(fields)));
        Ok(RowGroups {
            file,
            metadata: ArrowReaderMetadata::try_new(annotated.metadata().clone(), options)?,
            schema,
            batch_rows: batch_rows.unwrap_or(BATCH_CELLS.div_ceil(columns)),
        })
    }

    pub(super) fn count(&self) -> usize {
        self.metadata.metadata().num_row_groups()
    }

    /// Opens a row group. Fails if its pages exceed a limit.
    pub(super) fn open(&self, index: usize) -> Result<RowGroupReader> {
        let row_bytes = check_pages(self.file, self.metadata.metadata().row_group(index))?;
        let decoded_rows = (MAX_DECODED_BYTES / row_bytes.max(1)).max(1) as usize;

        let file = self.file.try_clone()?;
        let decoder =
            ParquetRecordBatchReaderBuilder::new_with_metadata(file, self.metadata.clone())
                .with_row_groups(vec![index])
                .with_batch_size(decoded_rows.min(self.batch_rows))
                .build()?;
        Ok(RowGroupReader {
            decoder,
            schema: self.schema.clone(),
            batch_rows: self.batch_rows,
            decoded: None,
        })
    }
}

/// The batches of one row group.
pub(super) struct RowGroupReader {
    decoder: ParquetRecordBatchReader,
    schema: SchemaRef,
    batch_rows: usize,
    /// The rows that are decoded, and not returned yet.
    decoded: Option<RecordBatch>,
}

impl RowGroupReader {
    /// Returns the next rows.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if their values exceed a limit. Any other error means that the row group
    /// is corrupt, or has no more rows.
    pub(super) fn next_batch(&mut self) -> Result<RecordBatch> {
        let mut parts = Vec::new();
        let mut rows = 0;
        let mut bytes = 0;
        while rows < self.batch_rows
            && bytes < MAX_BATCH_BYTES / 2
            && let Some(decoded) = self.take_decoded()?
        {
            let mut part = decoded.slice(0, decoded.num_rows().min(self.batch_rows - rows));
            let mut part_bytes = string_bytes(&part);
            while part_bytes > MAX_BATCH_BYTES && part.num_rows() > 1 {
                part = part.slice(0, part.num_rows() / 2);
                part_bytes = string_bytes(&part);
            }

            let rest = decoded.num_rows() - part.num_rows();
            self.decoded = (rest > 0).then(|| decoded.slice(part.num_rows(), rest));
            rows += part.num_rows();
            bytes += part_bytes;
            parts.push(self.copy_strings(&part)?);
        }

        if parts.is_empty() {
            return Err(Error::invalid_input("its rows end early"));
        }
        Ok(concat_batches(&self.schema, &parts)?)
    }

    fn take_decoded(&mut self) -> Result<Option<RecordBatch>> {
        if let Some(decoded) = self.decoded.take() {
            return Ok(Some(decoded));
        }
        let decoded = guard(|| Ok(self.decoder.next().transpose()?))?;
        decoded.iter().try_for_each(check_strings)?;
        Ok(decoded)
    }

    fn copy_strings(&self, rows: &RecordBatch) -> Result<RecordBatch> {
        let mut columns = Vec::with_capacity(rows.num_columns());
        for (column, field) in rows.columns().iter().zip(self.schema.fields()) {
            columns.push(cast(column, field.data_type())?);
        }
        let options = RecordBatchOptions::new().with_row_count(Some(rows.num_rows()));
        let rows = RecordBatch::try_new_with_options(self.schema.clone(), columns, &options);
        Ok(rows?)
    }
}

/// Runs a step of the Parquet reader, which panics on some corrupt files.
pub(super) fn guard<T>(step: impl FnOnce() -> Result<T>) -> Result<T> {
    catch_unwind(AssertUnwindSafe(step))
        .unwrap_or_else(|_| Err(Error::invalid_input("the decoder failed")))
}

fn lengths(strings: &StringViewArray) -> impl Iterator<Item = usize> {
    let lengths = strings.lengths().enumerate();
    lengths.filter_map(move |(row, length)| strings.is_valid(row).then_some(length as usize))
}

/// Returns the size of the strings of `rows`, with a shared one counted each time.
fn string_bytes(rows: &RecordBatch) -> usize {
    let columns = rows.columns().iter();
    let strings = columns.filter_map(|column| column.as_string_view_opt());
    strings.map(|strings| lengths(strings).sum::<usize>()).sum()
}

/// Fails if a string is too long for any server, or a large one is repeated too often.
fn check_strings(rows: &RecordBatch) -> Result<()> {
    let total = string_bytes(rows);
    if total <= MAX_LINE_BYTES {
        return Ok(());
    }

    let mut largest = (0, "");
    for (column, field) in rows.columns().iter().zip(rows.schema_ref().fields()) {
        let Some(strings) = column.as_string_view_opt() else {
            continue;
        };
        let longest = lengths(strings).max().unwrap_or(0);
        largest = largest.max((longest, field.name().as_str()));
    }
    let (longest, name) = largest;
    if longest > MAX_LINE_BYTES {
        return Err(value_too_long(name));
    }

    let repeated = total.saturating_sub(rows.get_array_memory_size());
    if repeated > MAX_REPEATED_BYTES && total / rows.num_rows() > LARGE_ROW_BYTES {
        return Err(Error::refused(format!(
            "column '{name:.255}' repeats values of up to {longest} bytes, whose copies in one batch \
             would take {} MiB, the limit is {} MiB: leave the column out, or specify --batch {}",
            repeated >> 20,
            MAX_REPEATED_BYTES >> 20,
            (MAX_BATCH_BYTES / longest).max(1),
        )));
    }
    Ok(())
}
