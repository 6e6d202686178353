//! Reads a Parquet file and sends its rows as Arrow IPC streams, so no value becomes text.
//!
//! Row groups are read independently. A corrupt one is rejected, and the others are still sent.

mod columns;
mod convert;
mod limits;
mod row_group;
mod thrift;
mod values;

use std::fs::File;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::ipc::writer::StreamWriter;
use ingest::mapping::{Duplicates, Mapping};
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ArrowReaderOptions};

use self::convert::{TimeValues, choose_layout, convert};
use self::row_group::{RowGroups, guard};
use self::values::TypedBatch;
use crate::batcher::MAX_BATCH_BYTES;
use crate::error::{Error, Result};
use crate::item::{Batch, BodyFormat, DEFAULT_BATCH_LINES, Item, Positions, ReadContext, Target};
use crate::layout::{Layout, stored_name};
use crate::rows::RowCheck;

/// Sends the rows of `file` to `table`. `progress` receives the fraction that has been read.
pub(crate) fn read(
    file: &File,
    table: &str,
    context: &ReadContext,
    progress: &dyn Fn(f64),
) -> Result<()> {
    limits::check_schema(file, &context.options.structure)?;
    let annotated = guard(|| Ok(ArrowReaderMetadata::load(file, ArrowReaderOptions::new())?))
        .map_err(|error| Error::invalid_input(format!("invalid Parquet file: {error}")))?;
    let source = RowGroups::new(file, &annotated, context)?;
    let schema = annotated.schema().project(&source.roots())?;
    let metadata = annotated.metadata();
    let total_rows = metadata.file_metadata().num_rows().max(1) as f64;

    let mut check = RowCheck::new(context);
    let mut layout = None;
    let mut position = 1_u64;
    for (index, row_group) in metadata.row_groups().iter().enumerate() {
        let end = position.saturating_add(row_group.num_rows().max(0) as u64);
        let mut reader = source.open(index)?;
        while position < end {
            let batch = match reader.next_batch() {
                Ok(batch) => TypedBatch::new(&batch, context)?,
                Err(refusal @ Error::Refused(_)) => return Err(refusal),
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
                none => none.insert(choose_layout(&batch.rows, &schema, &mut check, context)?),
            };

            let times = time_values(&batch.rows, layout)?;
            times.observe(&mut check);
            look_ahead(&source, index, layout, &mut check)?;
            check.times.decide()?;

            let converted = convert(&batch, &times, position, layout, &mut check, context)?;
            let target = target(table, &check, context);
            emit_rows(&converted.rows, &converted.positions, &target, context)?;
            position += batch.rows.num_rows() as u64;
            check.reserve((total_rows as u64).saturating_sub(position - 1));
            progress((position - 1) as f64 / total_rows);
        }
        position = end;
    }
    check.finish()
}

/// Observes the times from the row group `first` on, for as long as they are ambiguous.
fn look_ahead(
    source: &RowGroups<'_>,
    first: usize,
    layout: &Layout,
    check: &mut RowCheck<'_>,
) -> Result<()> {
    for index in first..source.count() {
        if !check.times.is_ambiguous() {
            break;
        }
        let mut reader = source.open(index)?;
        while check.times.is_ambiguous()
            && let Ok(batch) = reader.next_batch()
        {
            time_values(&batch, layout)?.observe(check);
        }
    }
    Ok(())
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
            allows_no_tags: true,
            // The other rules have been applied across the whole file. A node of release 0.3 rejects
            // this parameter, so it is sent only if it is needed.
            duplicates: context
                .options
                .mapping
                .duplicates
                .filter(|rule| *rule == Duplicates::Overwrite),
            ..Mapping::default()
        },
        ..Target::line_protocol(&context.database, "")
    }
}

/// Emits `rows`, if there are any. Splits them if their values are large, or if they create the table.
fn emit_rows(
    rows: &RecordBatch,
    positions: &[u64],
    target: &Target,
    context: &ReadContext,
) -> Result<()> {
    if positions.is_empty() {
        return Ok(());
    }

    let emit_parts = |first: usize| {
        emit_rows(&rows.slice(0, first), &positions[..first], target, context)?;
        let rest = rows.slice(first, rows.num_rows() - first);
        emit_rows(&rest, &positions[first..], target, context)
    };
    // The server decodes a request that changes the schema more than once.
    let creates_table = positions[0] == 1 && context.existing.columns.is_empty();
    if creates_table
        && context.options.batch_records.is_none()
        && rows.num_rows() > DEFAULT_BATCH_LINES
    {
        return emit_parts(DEFAULT_BATCH_LINES);
    }

    let buffer = Vec::with_capacity(rows.get_array_memory_size().min(MAX_BATCH_BYTES));
    let mut writer = StreamWriter::try_new(buffer, &rows.schema())?;
    writer.write(rows)?;
    let body = writer.into_inner()?;

    let half = rows.num_rows() / 2;
    if body.len() > MAX_BATCH_BYTES && half > 0 {
        drop(body);
        return emit_parts(half);
    }
    context.emit(Item::Batch(Batch {
        target: target.clone(),
        body: body.into(),
        records: rows.num_rows() as u64,
        positions: Positions::Listed(positions.to_vec()),
    }))
}
