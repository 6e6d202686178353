//! Reads a Parquet file and sends its rows as Arrow IPC streams, so no value becomes text.
//!
//! Row groups are read independently. A corrupt one is rejected, and the others are still sent.

mod convert;

use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};

use arrow::array::{ArrayRef, RecordBatch};
use arrow::ipc::writer::StreamWriter;
use ingest::mapping::Mapping;
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReader,
    ParquetRecordBatchReaderBuilder,
};

use self::convert::{TimeValues, choose_layout, convert};
use crate::batcher::MAX_BATCH_BYTES;
use crate::error::{Error, Result};
use crate::item::{Batch, BodyFormat, Item, Positions, ReadContext, Target};
use crate::layout::{Layout, stored_name};
use crate::rows::RowCheck;

/// Number of values per request, unless `--batch` is given. That is about 4 MiB.
const BATCH_CELLS: usize = 1 << 19;

/// Sends the rows of `file` to `table`. `progress` receives the fraction that has been read.
pub(crate) fn read(
    file: &File,
    table: &str,
    context: &ReadContext,
    progress: &dyn Fn(f64),
) -> Result<()> {
    let annotated = guard(|| Ok(ArrowReaderMetadata::load(file, ArrowReaderOptions::new())?))
        .map_err(|error| Error::invalid_input(format!("invalid Parquet file: {error}")))?;
    let source = Source::new(file, &annotated, context)?;
    let metadata = annotated.metadata();
    let total_rows = metadata.file_metadata().num_rows().max(1) as f64;

    let mut check = RowCheck::new(context);
    let mut layout = None;
    let mut position = 1_u64;
    for (index, row_group) in metadata.row_groups().iter().enumerate() {
        let end = position.saturating_add(row_group.num_rows().max(0) as u64);
        let mut reader = source.open_row_group(index)?;
        while position < end {
            let batch = match next_batch(&mut reader) {
                Ok(batch) => batch,
                Err(error) => {
                    context.emit(Item::Rejected {
                        position,
                        count: end - position,
                        reason: format!("corrupt row group, up to row {}: {error}", end - 1),
                        text: String::new(),
                    })?;
                    break;
                }
            };
            let layout = match &mut layout {
                Some(layout) => layout,
                none => none.insert(choose_layout(
                    &batch,
                    annotated.schema(),
                    &mut check,
                    context,
                )?),
            };

            let times = time_values(&batch, layout)?;
            times.observe(&mut check);
            source.look_ahead(index, layout, &mut check)?;
            check.times.decide()?;

            let converted = convert(&batch, &times, position, layout, &mut check, context)?;
            let target = target(table, &check, context);
            emit_rows(&converted.rows, &converted.positions, &target, context)?;
            position += batch.num_rows() as u64;
            progress((position - 1) as f64 / total_rows);
        }
        position = end;
    }
    check.finish()
}

/// The row groups of a file.
struct Source<'a> {
    file: &'a File,
    metadata: ArrowReaderMetadata,
    batch_rows: usize,
}

impl<'a> Source<'a> {
    fn new(file: &'a File, annotated: &ArrowReaderMetadata, context: &ReadContext) -> Result<Self> {
        // The writer's Arrow schema may ask for string views or dictionaries. Their buffers are
        // shared between batches, and would be sent whole with each one.
        let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
        let metadata = ArrowReaderMetadata::try_new(annotated.metadata().clone(), options)?;
        let columns = metadata.schema().fields().len().max(1);
        let batch_rows = context.options.batch_records;
        Ok(Source {
            file,
            metadata,
            batch_rows: batch_rows.unwrap_or(BATCH_CELLS.div_ceil(columns)),
        })
    }

    fn open_row_group(&self, index: usize) -> Result<ParquetRecordBatchReader> {
        let file = self.file.try_clone()?;
        let builder =
            ParquetRecordBatchReaderBuilder::new_with_metadata(file, self.metadata.clone())
                .with_row_groups(vec![index]);
        Ok(builder.with_batch_size(self.batch_rows).build()?)
    }

    /// Observes the times from the row group `first` on, for as long as they are ambiguous.
    fn look_ahead(&self, first: usize, layout: &Layout, check: &mut RowCheck<'_>) -> Result<()> {
        for index in first..self.metadata.metadata().num_row_groups() {
            if !check.times.is_ambiguous() {
                break;
            }
            let mut reader = self.open_row_group(index)?;
            while check.times.is_ambiguous()
                && let Ok(batch) = next_batch(&mut reader)
            {
                time_values(&batch, layout)?.observe(check);
            }
        }
        Ok(())
    }
}

fn next_batch(reader: &mut ParquetRecordBatchReader) -> Result<RecordBatch> {
    guard(|| match reader.next() {
        Some(rows) => Ok(rows?),
        None => Err(Error::invalid_input("its rows end early")),
    })
}

/// Runs a step of the Parquet reader, which panics on some corrupt files.
fn guard<T>(step: impl FnOnce() -> Result<T>) -> Result<T> {
    catch_unwind(AssertUnwindSafe(step))
        .unwrap_or_else(|_| Err(Error::invalid_input("the decoder failed")))
}

fn time_values(batch: &RecordBatch, layout: &Layout) -> Result<TimeValues> {
    let columns: Vec<&ArrayRef> = layout.time.iter().map(|c| batch.column(*c)).collect();
    TimeValues::new(&columns)
}

fn target(table: &str, check: &RowCheck<'_>, context: &ReadContext) -> Target {
    let tags = check
        .summary
        .tags
        .iter()
        .map(|tag| context.rename_for_device(tag));
    Target {
        format: BodyFormat::Arrow,
        table: table.to_owned(),
        mapping: Mapping {
            tags: tags.map(|tag| stored_name(&tag).to_owned()).collect(),
            ..Mapping::default()
        },
        ..Target::line_protocol(&context.database, "")
    }
}

/// Emits `rows`, if there are any. Splits them if their values are large.
fn emit_rows(
    rows: &RecordBatch,
    positions: &[u64],
    target: &Target,
    context: &ReadContext,
) -> Result<()> {
    if positions.is_empty() {
        return Ok(());
    }

    let buffer = Vec::with_capacity(rows.get_array_memory_size().min(MAX_BATCH_BYTES));
    let mut writer = StreamWriter::try_new(buffer, &rows.schema())?;
    writer.write(rows)?;
    let body = writer.into_inner()?;

    let half = rows.num_rows() / 2;
    if body.len() > MAX_BATCH_BYTES && half > 0 {
        drop(body);
        emit_rows(&rows.slice(0, half), &positions[..half], target, context)?;
        let rest = rows.slice(half, rows.num_rows() - half);
        return emit_rows(&rest, &positions[half..], target, context);
    }
    context.emit(Item::Batch(Batch {
        target: target.clone(),
        body: body.into(),
        records: rows.num_rows() as u64,
        positions: Positions::Listed(positions.to_vec()),
    }))
}
