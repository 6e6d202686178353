//! The progress of an import: its events, its counts of records, and its position in the input.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::item::BodyFormat;
use crate::summary::Summary;

/// An occurrence during the import of one input.
///
/// A position is a one-based line number, or a row number in Parquet and in a JSON array.
#[derive(Debug)]
pub enum Event<'a> {
    /// A batch in this format is about to be sent or checked.
    Batch(BodyFormat),
    /// A record or a Parquet row group was rejected. [`Counts::rejected`] also includes the records
    /// that the server does not list.
    Rejected {
        /// Position of the record.
        position: u64,
        /// Reason for the rejection.
        reason: &'a str,
        /// Text of the record, which may be truncated or empty.
        text: &'a str,
    },
    /// The server rejected a statement of an InfluxDB export.
    StatementSkipped {
        /// Position of the statement.
        position: u64,
        /// The server's message.
        reason: &'a str,
        /// Text of the statement.
        text: &'a str,
    },
    /// A remark about the input, such as the tags that were inferred.
    Note(&'a str),
    /// All rows of a CSV, JSON or Parquet file have been sent or checked.
    Summary(&'a Summary),
    /// A dry run could not fetch the schema of the target table, and assumes that it is new.
    SchemaUnavailable {
        /// Name of the table.
        table: &'a str,
        /// The error of the request.
        error: &'a crate::Error,
    },
    /// A request is repeated after a transient error.
    Retry(client::RetryEvent<'a>),
}

/// The numbers of records by outcome, over all inputs so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Records that are stored, or in a dry run valid.
    pub stored: u64,
    /// Records that a reader or the server has rejected.
    pub rejected: u64,
    /// Records in the batch whose outcome is not known.
    pub in_flight: u64,
    /// Records that have been read but not sent.
    pub unsent: u64,
}

/// The receivers of the outcome of each batch.
pub(crate) struct Report<'a> {
    pub(crate) counts: &'a mut Counts,
    pub(crate) on_event: &'a mut dyn FnMut(Event<'_>),
}

impl Report<'_> {
    pub(crate) fn emit(&mut self, event: Event<'_>) {
        (self.on_event)(event);
    }

    /// Emits the rejection of a record. It does not count the record.
    pub(crate) fn emit_rejection(&mut self, position: u64, reason: &str, text: &str) {
        self.emit(Event::Rejected {
            position,
            reason,
            text,
        });
    }
}

/// The number of bytes read from all inputs, before decompression. Clones share the number.
#[derive(Clone)]
pub(crate) struct ByteCounter {
    bytes: Arc<AtomicU64>,
    on_change: Arc<dyn Fn(u64) + Send + Sync>,
}

impl ByteCounter {
    pub(crate) fn new(on_change: impl Fn(u64) + Send + Sync + 'static) -> ByteCounter {
        ByteCounter {
            bytes: Arc::default(),
            on_change: Arc::new(on_change),
        }
    }

    pub(crate) fn get(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    pub(crate) fn set(&self, bytes: u64) {
        self.bytes.store(bytes, Relaxed);
        (self.on_change)(bytes);
    }

    /// Returns a reader that adds the bytes of `input` to this counter.
    pub(crate) fn wrap(&self, input: Box<dyn Read + Send>) -> Box<dyn Read + Send> {
        Box::new(CountingReader {
            input,
            counter: self.clone(),
        })
    }
}

struct CountingReader {
    input: Box<dyn Read + Send>,
    counter: ByteCounter,
}

impl Read for CountingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(buffer)?;
        self.counter.set(self.counter.get() + length as u64);
        Ok(length)
    }
}
