//! Exposes streams that have already started as the input of an operator.

use std::fmt;
use std::sync::Arc;

use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::Result;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::streaming::{PartitionStream, StreamingTableExec};
use parking_lot::Mutex;

/// Returns a plan whose only partition is `rows`. It can be executed once.
pub fn plan_of_stream(rows: SendableRecordBatchStream) -> Result<Arc<dyn ExecutionPlan>> {
    plan_of_streams(rows.schema(), vec![rows])
}

/// Returns a plan with one partition for each of `streams`. It can be executed once.
pub fn plan_of_streams(
    schema: SchemaRef,
    streams: Vec<SendableRecordBatchStream>,
) -> Result<Arc<dyn ExecutionPlan>> {
    let partition = |rows: SendableRecordBatchStream| -> Arc<dyn PartitionStream> {
        Arc::new(StartedStream {
            schema: schema.clone(),
            rows: Mutex::new(Some(rows)),
        })
    };
    let partitions = streams.into_iter().map(partition).collect();
    let plan = StreamingTableExec::try_new(schema, partitions, None, None, false, None)?;
    Ok(Arc::new(plan))
}

struct StartedStream {
    schema: SchemaRef,
    rows: Mutex<Option<SendableRecordBatchStream>>,
}

impl PartitionStream for StartedStream {
    fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    fn execute(&self, _context: Arc<TaskContext>) -> SendableRecordBatchStream {
        self.rows
            .lock()
            .take()
            .expect("an operator executes its input only once")
    }
}

impl fmt::Debug for StartedStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StartedStream")
    }
}
