//! The rows of a query, in batches that are worth a write. Each write waits for a disk sync.

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::compute::concat_batches;
use datafusion::arrow::datatypes::{Field, Schema, SchemaRef};
use datafusion::common::DataFusionError;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::execution::runtime_env::RuntimeEnv;
use datafusion::physical_plan::SpillManager;
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, SpillMetrics};
use futures::stream::Fuse;
use futures::{StreamExt, TryStreamExt};

use crate::Result;
use crate::options::BATCH_ROWS;

/// Memory use at which no more rows are added to a batch.
const MAX_BATCH_BYTES: usize = 16 << 20;

/// The remaining rows of a query.
pub(crate) struct SourceRows {
    /// The query's schema with every column nullable, which fits all of its batches.
    schema: SchemaRef,
    batches: Fuse<SendableRecordBatchStream>,
}

impl SourceRows {
    pub(crate) fn new(stream: SendableRecordBatchStream) -> SourceRows {
        let schema = stream.schema();
        let fields: Vec<Field> = schema
            .fields()
            .iter()
            .map(|field| field.as_ref().clone().with_nullable(true))
            .collect();
        SourceRows {
            schema: Arc::new(Schema::new(fields)),
            batches: stream.fuse(),
        }
    }

    /// Returns whether the query has ended and all of its rows were returned.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.batches.is_done()
    }

    /// Returns the next rows. The last batch may be empty.
    pub(crate) async fn next_batch(&mut self) -> Result<RecordBatch> {
        let mut batches = Vec::new();
        let mut rows = 0;
        let mut bytes = 0;
        while rows < BATCH_ROWS
            && bytes < MAX_BATCH_BYTES
            && let Some(batch) = self.batches.try_next().await?
        {
            rows += batch.num_rows();
            bytes += batch.get_array_memory_size();
            batches.push(batch);
        }
        Ok(concat_batches(&self.schema, &batches).map_err(DataFusionError::from)?)
    }

    /// Runs the query to its end, and keeps the remaining rows in a spill file.
    pub(super) async fn spool(&mut self, runtime: Arc<RuntimeEnv>) -> Result<()> {
        if self.is_exhausted() {
            return Ok(());
        }
        let metrics = SpillMetrics::new(&ExecutionPlanMetricsSet::new(), 0);
        let spills = SpillManager::new(runtime, metrics, self.schema.clone());
        let mut file = spills.create_in_progress_file("INSERT")?;
        while let Some(batch) = self.batches.try_next().await? {
            file.append_batch(&batch)?;
        }
        if let Some(file) = file.finish()? {
            self.batches = spills.read_spill_as_stream(file, None)?.fuse();
        }
        Ok(())
    }
}
