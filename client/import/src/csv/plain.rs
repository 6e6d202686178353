//! Reads CSV that has a header row and no annotations.
//!
//! A field has the type of the server's column. The type of a new field is inferred from the first
//! batch in which it has a value.

use std::collections::HashSet;
use std::io::Read;

use ingest::line_protocol::Precision;
use ingest::parse_timestamp;
use model::ColumnType;

use super::convert::{Column, LineBuffer, Role, RowFormat, infer_type};
use super::records::{Record, split_records};
use crate::error::{Error, Result};
use crate::grammar::Grammar;
use crate::item::{Item, ReadContext};
use crate::keys::KeyCheck;
use crate::layout::{Content, Row, Sample};

pub(crate) fn read_plain(
    input: Box<dyn Read + Send>,
    delimiter: u8,
    context: &ReadContext,
) -> Result<()> {
    context.require_table("CSV")?;
    let mut batches = context.batcher(input, Grammar::Csv { delimiter });
    let mut header = None;
    let mut has_layout = false;
    let mut keys = context.infers_tags().then(KeyCheck::default);
    while let Some(batch) = batches.next_batch()? {
        let all_records = split_records(&batch, delimiter);
        let mut records = all_records.as_slice();
        // Comments are allowed only above the header, because a value may start with `#`.
        while header.is_none()
            && let [first, rest @ ..] = records
        {
            if !first.text.starts_with(b"#") {
                header = Some(parse_header(first, context)?);
            }
            records = rest;
        }

        let Some(format) = &mut header else { continue };
        let rows = records.iter().filter_map(|r| r.cells.as_ref().ok());
        let rows: Vec<&Row> = rows.filter(|row| row.len() == format.width).collect();
        infer_missing_types(format, &rows);
        if !has_layout && !rows.is_empty() {
            assign_time_and_tags(format, &rows, context)?;
            has_layout = true;
        }

        let mut lines = LineBuffer::default();
        for record in records {
            let converted = lines.records;
            lines.push(record, format, context)?;
            if let (Some(keys), Ok(row)) = (&mut keys, &record.cells)
                && lines.records > converted
            {
                check_key(keys, record.position, row, format, context)?;
            }
        }
        lines.emit(context)?;
    }
    Ok(())
}

/// Adds a valid row to `keys`, unless it gets its arrival time.
fn check_key(
    keys: &mut KeyCheck,
    position: u64,
    row: &Row,
    format: &RowFormat,
    context: &ReadContext,
) -> Result<()> {
    let mut key = Vec::new();
    let mut fields = Vec::new();
    let mut has_time = false;
    for (column, cell) in format.columns.iter().zip(row) {
        has_time |= column.role == Role::Time;
        match column.role {
            Role::Time | Role::Tag => key.push(cell.as_deref().unwrap_or_default()),
            Role::Ignored => {}
            _ => fields.push(cell),
        }
    }
    if has_time {
        keys.add(position, key, fields, context)
    } else {
        Ok(())
    }
}

/// Returns a format in which every named column is a field.
fn parse_header(record: &Record<'_>, context: &ReadContext) -> Result<RowFormat> {
    let cells = record
        .cells
        .as_ref()
        .map_err(|reason| Error::invalid_input(format!("invalid CSV header: {reason}")))?;

    let mut columns = Vec::new();
    let mut seen = HashSet::new();
    for cell in cells {
        let name = cell.as_deref().unwrap_or_default().trim();
        let role = if name.is_empty() {
            Role::Ignored
        } else if seen.insert(name) {
            Role::Field(context.existing.columns.get(name).copied().flatten())
        } else {
            return Err(Error::invalid_input(format!(
                "the CSV header has two columns called '{name}': rename one of them"
            )));
        };
        columns.push(Column {
            name: name.to_owned(),
            role,
            default: None,
        });
    }

    let width = columns.len();
    Ok(RowFormat { columns, width })
}

fn infer_missing_types(format: &mut RowFormat, rows: &[&Row]) {
    for (index, column) in format.columns.iter_mut().enumerate() {
        let mut cells = rows
            .iter()
            .filter_map(|row| row[index].as_deref())
            .peekable();
        if column.role == Role::Field(None) && cells.peek().is_some() {
            column.role = Role::Field(Some(infer_type(cells)));
        }
    }
}

fn assign_time_and_tags(
    format: &mut RowFormat,
    rows: &[&Row],
    context: &ReadContext,
) -> Result<()> {
    let mut names = Vec::new();
    let mut contents = Vec::new();
    for (index, column) in format.columns.iter().enumerate() {
        let first = rows[0][index].as_deref().unwrap_or_default();
        let is_date = first.contains('-') && parse_timestamp(first, Precision::Auto).is_some();
        names.push(column.name.clone());
        contents.push(match column.role {
            Role::Field(Some(ColumnType::Str)) if is_date => Content::Timestamp,
            // pandas writes its index first, without a name.
            Role::Ignored if index == 0 && is_date => Content::Timestamp,
            Role::Field(Some(ColumnType::Str) | None) => Content::Text,
            Role::Field(Some(ColumnType::F64)) => Content::Float,
            _ => Content::Other,
        });
    }

    let sample = Sample {
        names: &names,
        contents: &contents,
        rows,
    };
    let layout = sample.layout(context)?;
    for tag in layout.tags {
        format.columns[tag].role = Role::Tag;
    }
    if let Some(time) = layout.time {
        format.columns[time].role = Role::Time;
    }

    for (index, column) in format.columns.iter().enumerate() {
        if column.role == Role::Ignored {
            let note = format!("column {} has no name and is skipped", index + 1);
            context.emit(Item::Note(note))?;
        }
    }
    Ok(())
}
