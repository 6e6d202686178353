//! Connects `INSERT` and `SELECT INTO` to the write path, so that `query` and `ingest` need not
//! know each other.

use std::sync::Arc;

use arrow::array::RecordBatch;
use futures::future::BoxFuture;
use ingest::{ArrowDecoder, AttributeRows, BatchOptions, Decoder, Ingest, WriteSummary};
use model::ErrorKind;
use query::options::batch_writer::{
    BatchWriter, RejectedRows, TargetTable, UnstoredRows, WriteError,
};
use tokio::runtime::Handle;

/// Writes the batches of SQL statements through [`Ingest`].
pub(super) struct IngestWriter {
    pub(super) ingest: Arc<Ingest>,
    /// The runtime of the writes. That of the queries has no I/O driver, and would charge a
    /// query for the memory of the write path.
    pub(super) runtime: Handle,
}

impl IngestWriter {
    /// Starts to write `batch`. The future resolves to the summary of the write.
    fn start_write(
        &self,
        target: &TargetTable,
        batch: &RecordBatch,
        first_field: Option<usize>,
        options: BatchOptions,
    ) -> impl Future<Output = Result<WriteSummary, WriteError>> + use<> {
        let decoder = ArrowDecoder {
            tag_columns: target.tags.clone(),
            first_field,
            ..ArrowDecoder::new(&target.table)
        };
        let mut decoder: Arc<dyn Decoder> = Arc::new(decoder);
        if target.is_attribute_table {
            decoder = Arc::new(AttributeRows(decoder));
        }

        let ingest = self.ingest.clone();
        let database = target.database.clone();
        let write = write_batch(ingest, database, decoder, batch.clone(), options);
        let task = self.runtime.spawn(write);
        async move {
            task.await
                .map_err(|error| WriteError::Failed(ErrorKind::Internal, error.to_string()))?
        }
    }
}

impl BatchWriter for IngestWriter {
    fn write(
        &self,
        target: &TargetTable,
        batch: &RecordBatch,
    ) -> BoxFuture<'static, Result<UnstoredRows, WriteError>> {
        let options = BatchOptions {
            access: target.access.clone(),
            accept_partial: false,
            may_create_database: true,
            statement: target.statement.clone(),
        };
        let write = self.start_write(target, batch, None, options);
        Box::pin(async move {
            let summary = write.await?;
            match &summary.first_invalid {
                None => Ok(unstored_rows(&summary)),
                Some(first) => Err(WriteError::RowRejected {
                    row_number: first.line_number as u64,
                    reason: first.reason.clone(),
                }),
            }
        })
    }

    fn write_valid_rows(
        &self,
        target: &TargetTable,
        batch: &RecordBatch,
        first_field: usize,
    ) -> BoxFuture<'static, Result<UnstoredRows, WriteError>> {
        let options = BatchOptions {
            access: target.access.clone(),
            accept_partial: true,
            may_create_database: false,
            statement: target.statement.clone(),
        };
        let write = self.start_write(target, batch, Some(first_field), options);
        Box::pin(async move { Ok(unstored_rows(&write.await?)) })
    }
}

fn unstored_rows(summary: &WriteSummary) -> UnstoredRows {
    let first = summary.first_invalid.as_deref();
    let rejected = first.or(summary.rejected.first());
    UnstoredRows {
        rejected: rejected.map(|first| RejectedRows {
            count: summary.rejected_count,
            reason: first.reason.clone(),
        }),
        skipped: summary.skipped_rows,
    }
}

async fn write_batch(
    ingest: Arc<Ingest>,
    database: String,
    decoder: Arc<dyn Decoder>,
    batch: RecordBatch,
    options: BatchOptions,
) -> Result<WriteSummary, WriteError> {
    let written = ingest.write_batch(&database, decoder, &batch, options);
    let summary = written.await.map_err(to_write_error)?;
    if !summary.rejected.is_empty() {
        ingest.record_rejected_lines(&database, &summary, "");
    }
    Ok(summary)
}

fn to_write_error(error: ingest::Error) -> WriteError {
    let message = error.to_string();
    match error {
        _ if error.is_too_large() => WriteError::TooLarge(message),
        _ if error.is_overload() => WriteError::Overloaded(message),
        // As on the write routes, a sender keeps its rows until a stopped shard is repaired.
        _ if error.kind() == ErrorKind::Internal => {
            WriteError::Failed(ErrorKind::Unavailable, message)
        }
        _ => WriteError::Failed(error.kind(), message),
    }
}
