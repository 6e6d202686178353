//! Reads NDJSON and JSON arrays. The server decodes the records.

use std::io::Read;

use anyhow::{Context, ensure};
use model::schema::TIME_COLUMN;
use serde::de::IgnoredAny;

use super::grammar::Grammar;
use super::item::{Batch, BodyFormat, Item, Positions, ReadContext, Target};

/// Maximum size of a JSON array, which is sent in one request. It is the server's default limit.
const MAX_ARRAY_BYTES: usize = 64 << 20;

pub(super) fn read_lines(input: Box<dyn Read + Send>, context: &ReadContext) -> anyhow::Result<()> {
    let target = target(context)?;
    let mut batches = context.batcher(input, Grammar::JsonLines);
    while let Some(batch) = batches.next_batch()? {
        let (mut body, mut positions) = (Vec::with_capacity(batch.text.len()), Vec::new());
        for (position, line) in (batch.first_line..).zip(batch.text.split(|byte| *byte == b'\n')) {
            let line = line.trim_ascii();
            if line.is_empty() {
                continue;
            }
            // The server's record numbers match the lines only if each line is exactly one object.
            match serde_json::from_slice::<IgnoredAny>(line) {
                Ok(_) if line.starts_with(b"{") => {
                    body.extend_from_slice(line);
                    body.push(b'\n');
                    positions.push(position);
                }
                Ok(_) => context.reject(position, "expected a JSON object", line)?,
                Err(error) => {
                    let reason = format!(
                        "invalid JSON at column {}: expected one object per line",
                        error.column()
                    );
                    context.reject(position, &reason, line)?;
                }
            }
        }
        if !positions.is_empty() {
            context.emit(Item::Batch(Batch {
                target: target.clone(),
                body: body.into(),
                records: positions.len() as u64,
                positions: Positions::Listed(positions),
            }))?;
        }
    }
    Ok(())
}

pub(super) fn read_array(input: Box<dyn Read + Send>, context: &ReadContext) -> anyhow::Result<()> {
    let target = target(context)?;
    let mut body = Vec::new();
    input
        .take(MAX_ARRAY_BYTES as u64 + 1)
        .read_to_end(&mut body)?;
    ensure!(
        body.len() <= MAX_ARRAY_BYTES,
        "the JSON array is larger than {MAX_ARRAY_BYTES} bytes: convert it to one object per line, \
         for example with jq -c '.[]'"
    );
    let records: Vec<IgnoredAny> = serde_json::from_slice(&body).context("invalid JSON array")?;
    if records.is_empty() {
        return Ok(());
    }
    context.emit(Item::Batch(Batch {
        target,
        body: body.into(),
        records: records.len() as u64,
        positions: Positions::StartingAt(1),
    }))
}

fn target(context: &ReadContext) -> anyhow::Result<Target> {
    Ok(Target {
        format: BodyFormat::Json,
        database: context.database.clone(),
        precision: context.precision_or_auto().to_owned(),
        table: context.require_table("JSON")?.to_owned(),
        tags: context.tags.clone().unwrap_or_default(),
        time_column: context
            .time_column
            .as_deref()
            .unwrap_or(TIME_COLUMN)
            .to_owned(),
    })
}
