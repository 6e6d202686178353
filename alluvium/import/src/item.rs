//! The interface between the readers of the input formats and the sender.
//!
//! A reader runs on its own thread and emits [`Item`]s in input order.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use ingest::mapping::Mapping;
use model::schema::DEFAULT_ROUTING_TAG;
use model::{ColumnType, DeclaredType, Timestamp};
use tokio::sync::mpsc;

use crate::batcher::LineBatcher;
use crate::constant_tags;
use crate::csv::SharedSpellings;
use crate::error::{Error, Result};
use crate::grammar::Grammar;
use crate::omitted::OmittedFields;
use crate::progress::ByteCounter;
use crate::summary::Summary;
use crate::text::{Encoding, Stream};

/// Number of records per request in the text formats, unless `--batch` is given.
pub(crate) const DEFAULT_BATCH_LINES: usize = 5_000;

/// One unit of a reader's output. A position is a one-based line number, or a row number in
/// Parquet and in a JSON array.
#[expect(clippy::large_enum_variant, reason = "nearly all items are batches")]
pub(crate) enum Item {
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
    /// A remark about the input.
    Note(String),
    /// The reader may refuse the input, so its first batches must be held back.
    Hold,
    /// The description of the rows, after the last of them.
    Summary(Summary),
}

/// Records that are sent in one request.
pub(crate) struct Batch {
    pub(crate) target: Target,
    pub(crate) body: Bytes,
    pub(crate) records: u64,
    pub(crate) positions: Positions,
}

/// The format of a request body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyFormat {
    /// Line protocol, to which CSV is also converted.
    LineProtocol,
    /// JSON objects.
    Json,
    /// An Arrow IPC stream, to which Parquet and some JSON are converted.
    Arrow,
}

/// The parameters of a write request. Empty ones are not sent.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) format: BodyFormat,
    pub(crate) database: String,
    pub(crate) precision: String,
    pub(crate) table: String,
    pub(crate) mapping: Mapping,
    /// The names of fields of `table`, and the units that have been removed from their numbers.
    pub(crate) units: Vec<(String, String)>,
    /// Whether the body has rows of an attribute table. [`ReadContext::emit`] sets it.
    pub(crate) has_attribute_rows: bool,
    /// Whether the body may have rows without any tag, which must not replace other values.
    /// [`ReadContext::emit`] sets it.
    pub(crate) may_overwrite: bool,
    /// Whether the body may have rows that must not replace the values of another file. These also
    /// include rows without a device, unless `--tags` is given. [`ReadContext::emit`] sets it.
    pub(crate) may_overwrite_files: bool,
}

impl Target {
    pub(crate) fn line_protocol(database: &str, precision: &str) -> Target {
        Target {
            format: BodyFormat::LineProtocol,
            database: database.to_owned(),
            precision: precision.to_owned(),
            table: String::new(),
            mapping: Mapping::default(),
            units: Vec::new(),
            has_attribute_rows: false,
            may_overwrite: false,
            may_overwrite_files: false,
        }
    }
}

/// Maps the line or record numbers in a server's response to positions in the input.
pub(crate) enum Positions {
    /// The body is a contiguous part of the input that starts at this position.
    StartingAt(u64),
    /// One position for each line or record of the body.
    Listed(Vec<u64>),
}

impl Positions {
    /// Returns the position for a one-based `number`, or 0 if the body has no such number.
    pub(crate) fn of(&self, number: u64) -> u64 {
        let index = number.saturating_sub(1);
        match self {
            Positions::StartingAt(first) => first.saturating_add(index),
            Positions::Listed(positions) => positions.get(index as usize).copied().unwrap_or(0),
        }
    }
}

/// The server's schema of the target table.
#[derive(Clone, Debug)]
pub(crate) struct ExistingTable {
    pub(crate) routing_tag: String,
    /// `None` if the table has no devices.
    pub(crate) device_tag: Option<String>,
    /// The type of each field, and `None` for each tag. Empty for a new table.
    pub(crate) columns: BTreeMap<String, Option<ColumnType>>,
    /// The `TIMESTAMP` and `DATE` fields. They are text in `columns`, which the server parses.
    pub(crate) temporal_fields: BTreeMap<String, DeclaredType>,
    /// The units that earlier imports have removed from the numbers of fields.
    pub(crate) units: BTreeMap<String, String>,
    /// The fields whose values the server sets, so that a file need not have them.
    pub(crate) since_columns: Vec<String>,
    pub(crate) is_attribute_table: bool,
}

impl ExistingTable {
    /// Returns whether `name` is a `TIMESTAMP` field.
    pub(crate) fn is_timestamp(&self, name: &str) -> bool {
        self.temporal_fields.get(name) == Some(&DeclaredType::Timestamp)
    }
}

impl Default for ExistingTable {
    fn default() -> ExistingTable {
        ExistingTable {
            routing_tag: DEFAULT_ROUTING_TAG.to_owned(),
            device_tag: Some(DEFAULT_ROUTING_TAG.to_owned()),
            columns: BTreeMap::new(),
            temporal_fields: BTreeMap::new(),
            units: BTreeMap::new(),
            since_columns: Vec::new(),
            is_attribute_table: false,
        }
    }
}

/// The decimal separator of numbers in CSV. The other character may separate thousands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decimal {
    /// `1,234.5`
    Point,
    /// `1.234,5`
    Comma,
}

/// The options that say where the table of a file is, and which columns it has.
#[derive(Clone, Debug, Default)]
pub struct Structure {
    /// The encoding of text that has no byte order mark.
    pub encoding: Encoding,
    /// The sheet of a workbook.
    pub sheet: Option<String>,
    /// The one-based number of the header's line, or 0 if there is none.
    pub header_line: Option<u64>,
    /// The names that replace those of the header. An empty one leaves its column out.
    pub columns: Option<Vec<String>>,
    /// The names, or the one-based numbers, of the columns that are left out.
    pub ignored: Vec<String>,
    /// The tags that all rows get.
    pub constant_tags: Vec<ConstantTag>,
}

/// A tag for all rows, from `--tag`.
#[derive(Clone, Debug)]
pub struct ConstantTag {
    pub(crate) name: String,
    pub(crate) value: String,
}

/// The options that decide how an input is read.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    /// Unit of numeric timestamps: `ns`, `us`, `ms`, `s` or `auto`. The default is `ns` for line
    /// protocol, and otherwise `auto`.
    pub precision: Option<String>,
    /// Table for the formats that name none.
    pub table: Option<String>,
    /// The options that files share with device messages. The time key is the time column, whose
    /// default is found by its name or its values.
    pub mapping: Mapping,
    /// Whether the tags of a new table are only those of `mapping`, even if it has none. Otherwise
    /// they are inferred.
    pub has_explicit_tags: bool,
    /// The table within the file.
    pub structure: Structure,
    /// Whether rows without any tag may replace other values, of an earlier file or of the table.
    pub allows_overwrite: bool,
    /// The decimal separator of the CSV columns that do not show theirs.
    pub decimal: Option<Decimal>,
    /// The names and the types of new fields, which are otherwise inferred.
    pub types: Vec<(String, ColumnType)>,
    /// Whether times that are numbers count days, as in a spreadsheet.
    pub has_day_numbers: bool,
    /// Whether rows without a time get their arrival time. Otherwise their file is refused.
    pub allows_arrival_time: bool,
    /// The time from which the time column counts, in the unit of `precision` or in seconds.
    pub start_time: Option<Timestamp>,
    /// The current time, which limits the plausible times.
    pub now: Timestamp,
    /// Maximum number of records per request. The default depends on the format.
    pub batch_records: Option<usize>,
}

/// The options and the output of a reader.
pub(crate) struct ReadContext {
    pub(crate) database: String,
    pub(crate) options: ReadOptions,
    pub(crate) existing: ExistingTable,
    /// Set for an attribute table.
    pub(crate) omitted: Option<OmittedFields>,
    /// The path of the input, if it can be read again.
    pub(crate) regular_file: Option<PathBuf>,
    pub(crate) bytes_read: ByteCounter,
    /// Number of records in emitted batches that the receiver has not taken yet.
    pub(crate) queued: Arc<AtomicU64>,
    /// Number of records that have been read but not batched yet.
    pub(crate) buffered: Arc<AtomicU64>,
    /// Whether a row so far has had its own time and no tag.
    pub(crate) has_untagged_rows: AtomicBool,
    /// Whether a row so far has had its own time and no device tag.
    pub(crate) has_deviceless_rows: AtomicBool,
    /// Set while the files of a command are compared, before their import.
    pub(crate) shared_spellings: Option<Arc<SharedSpellings>>,
    pub(crate) items: mpsc::Sender<Item>,
}

impl ReadContext {
    /// Passes an item to the sender, and blocks while that is busy. Fails if it has stopped.
    pub(crate) fn emit(&self, mut item: Item) -> Result<()> {
        if let Item::Batch(batch) = &mut item {
            batch.target.has_attribute_rows = self.existing.is_attribute_table;
            let tags = &self.options.structure.constant_tags;
            batch.target.may_overwrite = self.has_untagged_rows.load(Relaxed)
                && tags.is_empty()
                && !self.options.allows_overwrite;
            let device_tag = self.existing.device_tag.as_ref();
            let lacks_device = self.has_deviceless_rows.load(Relaxed)
                && tags.iter().all(|tag| Some(&tag.name) != device_tag);
            batch.target.may_overwrite_files = batch.target.may_overwrite
                || (lacks_device
                    && !self.options.has_explicit_tags
                    && !self.options.allows_overwrite);
            constant_tags::add_to_batch(tags, batch)?;
            if let Some(omitted) = &self.omitted {
                omitted.check(batch)?;
            }
            self.queued.fetch_add(batch.records, Relaxed);
        }
        let sent = self.items.blocking_send(item);
        sent.map_err(|_| Error::Cancelled)
    }

    /// Emits a remark about the input.
    pub(crate) fn note(&self, text: impl Into<String>) -> Result<()> {
        self.emit(Item::Note(text.into()))
    }

    /// Emits the rejection of one record.
    pub(crate) fn reject(&self, position: u64, reason: &str, text: &[u8]) -> Result<()> {
        self.emit(Item::Rejected {
            position,
            count: 1,
            reason: reason.to_owned(),
            text: String::from_utf8_lossy(text).into_owned(),
        })
    }

    pub(crate) fn batcher(&self, input: Stream, grammar: Grammar) -> LineBatcher {
        let max_lines = self.options.batch_records.unwrap_or(DEFAULT_BATCH_LINES);
        LineBatcher::new(input, grammar, max_lines, self.buffered.clone())
            .with_file(self.regular_file.clone(), self.options.structure.encoding)
    }

    /// Returns the value of `--table`. `format` names the input's format in the error.
    pub(crate) fn require_table(&self, format: &'static str) -> Result<&str> {
        self.options
            .table
            .as_deref()
            .ok_or(Error::MissingTable { format })
    }

    /// Returns whether neither `--tags` nor an existing table determines the tags.
    pub(crate) fn infers_tags(&self) -> bool {
        !self.options.has_explicit_tags && self.existing.columns.is_empty()
    }

    /// Returns the name that the column `name` has after `--device-key`: the device tag for that
    /// column, and another name for a column that is called like the device tag.
    pub(crate) fn rename_for_device<'a>(&'a self, name: &'a str) -> Cow<'a, str> {
        match (&self.options.mapping.device_key, &self.existing.device_tag) {
            (Some(key), Some(tag)) if name == key => tag.into(),
            (Some(_), Some(tag)) if name == tag => format!("{tag}_field").into(),
            _ => name.into(),
        }
    }

    /// Returns whether `--device-key`, `--tags` or the server's schema makes a column a tag.
    pub(crate) fn is_declared_tag(&self, name: &str) -> bool {
        let name = &*self.rename_for_device(name);
        name == self.existing.routing_tag
            || self.existing.device_tag.as_deref() == Some(name)
            || self.existing.columns.get(name) == Some(&None)
            || self.options.mapping.tags.iter().any(|tag| tag == name)
    }
}
