//! Reads line protocol, including the directives of `influx_inspect export`.
//!
//! ```text
//! # DDL
//! CREATE DATABASE home WITH NAME week
//! # DML
//! # CONTEXT-DATABASE:home
//! # CONTEXT-RETENTION-POLICY:week
//! air c=20 1000
//! ```
//!
//! As in `influx -import`, each context lasts until it is replaced or the input ends.

use std::io::Read;

use model::schema::policy_database;

use crate::batcher::TextBatch;
use crate::error::{Error, Result};
use crate::grammar::{Directive, Grammar};
use crate::item::{Batch, Item, Positions, ReadContext, Target};

/// The statements that an import executes. None of them can remove rows.
const ALLOWED_STATEMENTS: [&str; 2] = ["CREATE DATABASE ", "CREATE RETENTION POLICY "];

pub(crate) fn read(input: Box<dyn Read + Send>, context: &ReadContext) -> Result<()> {
    // One command can import line protocol together with files that need these options.
    if context.options.table.is_some() || context.options.has_explicit_tags {
        context.note("--table and --tags do not apply to line protocol")?;
    }

    let precision = context.options.precision.as_deref().unwrap_or("ns");
    let mut database = context.database.clone();
    let mut policy = String::new();
    let mut is_ddl = false;
    let mut batches = context.batcher(input, Grammar::LineProtocol);
    while let Some(batch) = batches.next_batch()? {
        let first_line = batch.text.split(|byte| *byte == b'\n').next();
        if let Some(directive) = first_line.and_then(Directive::parse) {
            let decode = |name: &[u8]| {
                String::from_utf8(name.to_vec()).map_err(|error| {
                    let line = batch.first_line;
                    Error::invalid_input(format!("invalid name in line {line}: {error}"))
                })
            };
            is_ddl = directive == Directive::Ddl;
            match directive {
                Directive::Database(name) => database = decode(name)?,
                Directive::Policy(name) => policy = decode(name)?,
                Directive::Ddl | Directive::Dml => {}
            }
        }

        if is_ddl {
            emit_statements(&batch, context)?;
        } else if batch.lines > 0 {
            context.emit(Item::Batch(Batch {
                target: Target::line_protocol(&policy_database(&database, &policy), precision),
                body: batch.text,
                records: batch.lines,
                positions: Positions::StartingAt(batch.first_line),
            }))?;
        }
    }
    Ok(())
}

fn emit_statements(batch: &TextBatch, context: &ReadContext) -> Result<()> {
    let lines = (batch.first_line..).zip(batch.text.split(|byte| *byte == b'\n'));
    for (position, line) in lines.filter(|(_, line)| Grammar::LineProtocol.is_record(line)) {
        let text = String::from_utf8_lossy(line);
        let text = text.trim().trim_end_matches(';').to_owned();
        let upper = text.to_ascii_uppercase();
        if ALLOWED_STATEMENTS
            .iter()
            .any(|start| upper.starts_with(start))
            && !text.contains(';')
        {
            context.emit(Item::Statement { position, text })?;
        } else {
            let reason = "expected one CREATE DATABASE or CREATE RETENTION POLICY before # DML";
            context.reject(position, reason, line)?;
        }
    }
    Ok(())
}
