//! Reads NDJSON, JSON arrays and pretty-printed objects. The server decodes the records.

use std::io::Read;

use ingest::JsonDecoder;
use model::schema::TIME_COLUMN;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::error::{Error, Result};
use crate::grammar::Grammar;
use crate::item::{Batch, BodyFormat, Item, Positions, ReadContext, Target};
use crate::keys::KeyCheck;

/// Maximum size of a document, which is sent in one request. It is the server's default limit.
const MAX_DOCUMENT_BYTES: usize = 64 << 20;

pub(crate) fn read_lines(input: Box<dyn Read + Send>, context: &ReadContext) -> Result<()> {
    let target = target(context)?;
    let mut batches = context.batcher(input, Grammar::JsonLines);
    let mut keys = context.infers_tags().then(KeyCheck::default);

    while let Some(batch) = batches.next_batch()? {
        let mut body = Vec::with_capacity(batch.text.len());
        let mut positions = Vec::new();
        for (position, line) in (batch.first_line..).zip(batch.text.split(|byte| *byte == b'\n')) {
            let line = line.trim_ascii();
            if line.is_empty() {
                continue;
            }

            // The server's record numbers match the lines only if each line is exactly one object.
            match serde_json::from_slice::<IgnoredAny>(line) {
                Ok(_) if line.starts_with(b"{") => {
                    if let Some(keys) = &mut keys {
                        check_key(keys, position, line, &target, context)?;
                    }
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

/// Reads an array, or objects that span lines.
pub(crate) fn read_document(input: Box<dyn Read + Send>, context: &ReadContext) -> Result<()> {
    let target = target(context)?;
    let mut body = Vec::new();
    input
        .take(MAX_DOCUMENT_BYTES as u64 + 1)
        .read_to_end(&mut body)?;
    if body.len() > MAX_DOCUMENT_BYTES {
        return Err(Error::invalid_input(format!(
            "the JSON document is larger than {MAX_DOCUMENT_BYTES} bytes: convert it to one object \
             per line, for example with jq -c '.[]' for an array"
        )));
    }

    let mut keys = context.infers_tags().then(KeyCheck::default);
    let mut records = 0;
    for record in JsonDecoder::split_records(&body) {
        records += 1;
        if let Some(keys) = &mut keys {
            check_key(keys, records, record, &target, context)?;
        }
    }
    if records == 0 {
        return Ok(());
    }
    context.emit(Item::Batch(Batch {
        target,
        body: body.into(),
        records,
        positions: Positions::StartingAt(1),
    }))
}

/// Adds a record to `keys`, if it is valid and has a time. Its only tag is the routing tag.
fn check_key(
    keys: &mut KeyCheck,
    position: u64,
    text: &[u8],
    target: &Target,
    context: &ReadContext,
) -> Result<()> {
    let record: Value = serde_json::from_slice(text).unwrap_or_default();
    let Some(time) = member_text(
        &record,
        target.mapping.time_key.as_deref().unwrap_or(TIME_COLUMN),
    ) else {
        return Ok(());
    };
    let tag = member_text(&record, &context.existing.routing_tag).unwrap_or_default();
    keys.add(position, (time, tag), text, context)
}

/// Returns the value whose flattened key is `name`, unless it is null.
fn member_text(record: &Value, name: &str) -> Option<String> {
    match record.get(name) {
        Some(Value::Null) => None,
        Some(Value::String(text)) => Some(text.clone()),
        Some(value) => Some(value.to_string()),
        None => record.as_object()?.iter().find_map(|(key, inner)| {
            member_text(inner, name.strip_prefix(key.as_str())?.strip_prefix('_')?)
        }),
    }
}

fn target(context: &ReadContext) -> Result<Target> {
    Ok(Target {
        format: BodyFormat::Json,
        database: context.database.clone(),
        precision: context.precision_or_auto().to_owned(),
        table: context.require_table("JSON")?.to_owned(),
        mapping: context.options.mapping.clone(),
    })
}
