//! The interface between the readers of the input formats and the sender.
//!
//! A reader runs on its own thread and emits [`Item`]s in input order.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::anyhow;
use bytes::Bytes;
use indicatif::ProgressBar;
use model::ColumnType;
use model::schema::DEFAULT_ROUTING_TAG;
use tokio::sync::mpsc;

use super::batcher::LineBatcher;
use super::grammar::Grammar;
use crate::exit::ExitError;

/// Number of records per request in the text formats, unless `--batch` is given.
const DEFAULT_BATCH_LINES: usize = 5_000;

/// One unit of a reader's output. A position is a one-based line number, or a row number in
/// Parquet and in a JSON array.
pub(super) enum Item {
    Batch(Batch),
    /// An InfluxQL statement of an InfluxDB export.
    Statement {
        position: u64,
        text: String,
    },
    /// Records that the reader cannot convert.
    Rejected {
        position: u64,
        count: u64,
        reason: String,
        text: String,
    },
    /// A remark about the input, which does not affect the exit code.
    Note(String),
}

/// Records that are sent in one request.
pub(super) struct Batch {
    pub(super) target: Target,
    pub(super) body: Bytes,
    pub(super) records: u64,
    pub(super) positions: Positions,
}

/// The format of a request body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BodyFormat {
    LineProtocol,
    Json,
    Arrow,
}

/// The parameters of a write request. Empty ones are not sent.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) format: BodyFormat,
    pub(super) database: String,
    pub(super) precision: String,
    pub(super) table: String,
    pub(super) tags: Vec<String>,
    pub(super) time_column: String,
}

impl Target {
    pub(super) fn line_protocol(database: &str, precision: &str) -> Target {
        Target {
            format: BodyFormat::LineProtocol,
            database: database.to_owned(),
            precision: precision.to_owned(),
            table: String::new(),
            tags: Vec::new(),
            time_column: String::new(),
        }
    }
}

/// Maps the line or record numbers in a server's response to positions in the input.
pub(super) enum Positions {
    /// The body is a contiguous part of the input that starts at this position.
    StartingAt(u64),
    /// One position for each line or record of the body.
    Listed(Vec<u64>),
}

impl Positions {
    /// Returns the position for a one-based `number`, or 0 if the body has no such number.
    pub(super) fn of(&self, number: u64) -> u64 {
        let index = number.saturating_sub(1);
        match self {
            Positions::StartingAt(first) => first.saturating_add(index),
            Positions::Listed(positions) => positions.get(index as usize).copied().unwrap_or(0),
        }
    }
}

/// The server's schema of the target table.
#[derive(Debug)]
pub(super) struct ExistingTable {
    pub(super) routing_tag: String,
    /// The type of each field, and `None` for each tag. Empty for a new table.
    pub(super) columns: BTreeMap<String, Option<ColumnType>>,
}

impl Default for ExistingTable {
    fn default() -> ExistingTable {
        ExistingTable {
            routing_tag: DEFAULT_ROUTING_TAG.to_owned(),
            columns: BTreeMap::new(),
        }
    }
}

/// The options and the output of a reader.
pub(super) struct ReadContext {
    pub(super) database: String,
    pub(super) precision: Option<String>,
    pub(super) table: Option<String>,
    pub(super) tags: Option<Vec<String>>,
    pub(super) time_column: Option<String>,
    pub(super) batch_records: Option<usize>,
    pub(super) existing: ExistingTable,
    pub(super) bar: ProgressBar,
    /// Number of records in emitted batches that the receiver has not taken yet.
    pub(super) queued: Arc<AtomicU64>,
    /// Number of records that have been read but not batched yet.
    pub(super) buffered: Arc<AtomicU64>,
    pub(super) items: mpsc::Sender<Item>,
}

impl ReadContext {
    /// Passes an item to the sender, and blocks while that is busy. Fails if it has stopped.
    pub(super) fn emit(&self, item: Item) -> anyhow::Result<()> {
        if let Item::Batch(batch) = &item {
            self.queued.fetch_add(batch.records, Relaxed);
        }
        let sent = self.items.blocking_send(item);
        sent.map_err(|_| anyhow!("the write has ended"))
    }

    /// Emits the rejection of one record.
    pub(super) fn reject(&self, position: u64, reason: &str, text: &[u8]) -> anyhow::Result<()> {
        self.emit(Item::Rejected {
            position,
            count: 1,
            reason: reason.to_owned(),
            text: String::from_utf8_lossy(text).into_owned(),
        })
    }

    pub(super) fn batcher(&self, input: Box<dyn Read + Send>, grammar: Grammar) -> LineBatcher {
        let max_lines = self.batch_records.unwrap_or(DEFAULT_BATCH_LINES);
        LineBatcher::new(input, grammar, max_lines, self.buffered.clone())
    }

    /// Returns the value of `--table`. `format` names the input's format in the error.
    pub(super) fn require_table(&self, format: &str) -> Result<&str, ExitError> {
        self.table.as_deref().ok_or_else(|| {
            ExitError::Usage(format!("{format} names no table: specify --table NAME"))
        })
    }

    /// Returns the precision of numeric times in the formats other than line protocol.
    pub(super) fn precision_or_auto(&self) -> &str {
        self.precision.as_deref().unwrap_or("auto")
    }

    /// Returns whether neither `--tags` nor an existing table determines the tags.
    pub(super) fn infers_tags(&self) -> bool {
        self.tags.is_none() && self.existing.columns.is_empty()
    }

    /// Returns whether `--tags` or the server's schema makes a column a tag.
    pub(super) fn is_declared_tag(&self, name: &str) -> bool {
        name == self.existing.routing_tag
            || self.existing.columns.get(name) == Some(&None)
            || self.tags.iter().flatten().any(|tag| tag == name)
    }
}
