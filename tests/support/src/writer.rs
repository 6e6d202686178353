//! Connects the `INSERT` of a test node to its write path. The server's own connection is in a crate
//! above `query`.

use std::sync::Arc;

use arrow::array::RecordBatch;
use futures::FutureExt;
use futures::future::BoxFuture;
use ingest::{ArrowDecoder, AttributeRows, BatchOptions, Decoder, Ingest};
use query::options::batch_writer::{BatchWriter, TargetTable, UnstoredRows, WriteError};
use tokio::runtime::Handle;

type Outcome = BoxFuture<'static, Result<UnstoredRows, WriteError>>;

pub(crate) struct IngestWriter {
    ingest: Arc<Ingest>,
    /// The runtime of the test. That of the queries has no I/O driver.
    runtime: Handle,
}

impl IngestWriter {
    pub(crate) fn new(ingest: &Arc<Ingest>) -> IngestWriter {
        IngestWriter {
            ingest: ingest.clone(),
            runtime: Handle::current(),
        }
    }
}

impl BatchWriter for IngestWriter {
    fn write(&self, target: &TargetTable, batch: &RecordBatch) -> Outcome {
        let mut decoder: Arc<dyn Decoder> = Arc::new(ArrowDecoder {
            tag_columns: target.tags.clone(),
            ..ArrowDecoder::new(&target.table)
        });
        if target.is_attribute_table {
            decoder = Arc::new(AttributeRows(decoder));
        }
        let options = BatchOptions {
            access: target.access.clone(),
            accept_partial: false,
            may_create_database: true,
            statement: target.statement.clone(),
        };

        let ingest = self.ingest.clone();
        let database = target.database.clone();
        let batch = batch.clone();
        let write = self.runtime.spawn(async move {
            let written = ingest
                .write_batch(&database, decoder, &batch, options)
                .await;
            let summary = written.map_err(|e| WriteError::Failed(e.kind(), e.to_string()))?;
            match summary.rejected.first() {
                Some(first) => Err(WriteError::RowRejected {
                    row_number: first.line_number as u64,
                    reason: first.reason.clone(),
                }),
                None => Ok(UnstoredRows::default()),
            }
        });
        write.map(Result::unwrap).boxed()
    }

    fn write_valid_rows(&self, _: &TargetTable, _: &RecordBatch, _: usize) -> Outcome {
        panic!("only InfluxQL writes partial batches; test it in a script, through the binary")
    }
}
