//! The interface through which statements store rows. The server implements it with the write path
//! that all other protocols use, so that this crate does not depend on ingestion.

use cluster::{Access, StatementStart};
use datafusion::arrow::array::RecordBatch;
use futures::future::BoxFuture;
use model::ErrorKind;

/// The table that a [`BatchWriter`] writes to.
#[derive(Clone, Debug)]
pub struct TargetTable {
    /// The sender of the statement, which has the permission `write` on the database.
    pub access: Access,
    /// Name of the database.
    pub database: String,
    /// Name of the table.
    pub table: String,
    /// The columns of the batches that are tags. All others but `time` are fields.
    pub tags: Vec<String>,
    /// Whether it is an attribute table. The batches then have no `time`.
    pub is_attribute_table: bool,
    /// The start of the statement, which writes no row of a device that is erased later.
    pub statement: StatementStart,
}

/// The reason why a batch was not acknowledged.
#[derive(Clone, Debug)]
pub enum WriteError {
    /// A row is invalid. Nothing was stored.
    RowRejected {
        /// Number of the row in the batch, from 1.
        row_number: u64,
        /// The reason for the rejection.
        reason: String,
    },
    /// The batch exceeds a size limit. Nothing was stored.
    TooLarge(String),
    /// Backpressure from any layer. Some rows may have been stored.
    Overloaded(String),
    /// Any other failure. Some rows may have been stored, unless the request was invalid.
    Failed(ErrorKind, String),
}

/// The invalid rows of a batch whose other rows were stored.
#[derive(Clone, Debug)]
pub struct RejectedRows {
    /// Number of rejected rows.
    pub count: u64,
    /// The reason for the first rejection.
    pub reason: String,
}

/// The rows of acknowledged batches that were not stored.
#[derive(Clone, Debug, Default)]
pub struct UnstoredRows {
    /// The rows that the client must be informed of.
    pub rejected: Option<RejectedRows>,
    /// Number of rows whose device was erased after the statement began. They are no error.
    pub skipped: u64,
}

impl UnstoredRows {
    /// Returns the number of rejected and skipped rows.
    pub fn count(&self) -> u64 {
        self.skipped + self.rejected.as_ref().map_or(0, |rejected| rejected.count)
    }

    /// Adds the rows of a later batch.
    pub fn extend(&mut self, later: UnstoredRows) {
        self.skipped += later.skipped;
        match (&mut self.rejected, later.rejected) {
            (Some(earlier), Some(later)) => earlier.count += later.count,
            (None, later) => self.rejected = later,
            (Some(_), None) => {}
        }
    }
}

/// Stores batches of rows.
pub trait BatchWriter: Send + Sync {
    /// Resolves once all rows of `batch` are durable and visible, except those of erased devices.
    /// It never waits for admission. No row gets its arrival time, so writing a batch again is
    /// harmless.
    fn write(
        &self,
        target: &TargetTable,
        batch: &RecordBatch,
    ) -> BoxFuture<'static, Result<UnstoredRows, WriteError>>;

    /// Like [`write`](Self::write), but an invalid row does not keep the others from being stored,
    /// and a missing database is not created.
    ///
    /// The columns from position `first_field` on are fields, even if a tag has the same name.
    fn write_valid_rows(
        &self,
        target: &TargetTable,
        batch: &RecordBatch,
        first_field: usize,
    ) -> BoxFuture<'static, Result<UnstoredRows, WriteError>>;
}
