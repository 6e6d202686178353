//! Connects `INSERT` to the write path, so that `query` and `ingest` need not know each other.

use std::sync::Arc;

use arrow::array::RecordBatch;
use futures::future::BoxFuture;
use ingest::{ArrowDecoder, Ingest};
use model::ErrorKind;
use query::options::batch_writer::{BatchWriter, TargetTable, WriteError};
use tokio::runtime::Handle;

/// Writes the batches of SQL statements through [`Ingest`].
pub(super) struct IngestWriter {
    pub(super) ingest: Arc<Ingest>,
    /// The runtime of the writes. That of the queries has no I/O driver, and would charge a
    /// query for the memory of the write path.
    pub(super) runtime: Handle,
}

impl BatchWriter for IngestWriter {
    fn write(
        &self,
        target: &TargetTable,
        batch: &RecordBatch,
    ) -> BoxFuture<'static, Result<(), WriteError>> {
        let write = write_batch(self.ingest.clone(), target.clone(), batch.clone());
        let task = self.runtime.spawn(write);
        Box::pin(async move {
            task.await
                .map_err(|error| WriteError::Failed(ErrorKind::Internal, error.to_string()))?
        })
    }
}

async fn write_batch(
    ingest: Arc<Ingest>,
    target: TargetTable,
    batch: RecordBatch,
) -> Result<(), WriteError> {
    let decoder = ArrowDecoder {
        tag_columns: target.tags,
        ..ArrowDecoder::new(&target.table)
    };
    let written = ingest.write_batch(&target.database, decoder, &batch, false);
    let summary = written.await.map_err(to_write_error)?;
    let Some(first) = summary.rejected.first() else {
        return Ok(());
    };
    ingest.record_rejected_lines(&target.database, &summary, "");
    Err(WriteError::RowRejected {
        row_number: first.line_number as u64,
        reason: first.reason.clone(),
    })
}

fn to_write_error(error: ingest::Error) -> WriteError {
    let message = error.to_string();
    match error {
        _ if error.is_too_large() => WriteError::TooLarge(message),
        _ if error.is_overload() => WriteError::Overloaded(message),
        _ => WriteError::Failed(error.kind(), message),
    }
}
