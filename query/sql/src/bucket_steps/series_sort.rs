//! Sorts the input of the operator by series.
//!
//! Sorts in the plan would compare every row, and merge the partitions and the two inputs in further
//! passes. The rows of a series are mostly together already, so [`GroupOrder`] needs far less.

use std::sync::Arc;

use datafusion::arrow::array::{RecordBatch, UInt32Array};
use datafusion::arrow::compute::{concat_batches, take_record_batch};
use datafusion::common::Result;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{LexOrdering, PhysicalSortExpr};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::{StreamExt, TryStreamExt, stream};

use crate::arrays::compact::compact_batch;
use crate::arrays::group_sort::{GROUP_ORDER, GroupOrder, SORT_BYTES_PER_ROW};
use crate::arrays::row_size::retained_bytes;
use crate::runtime::started_stream::plan_of_stream;

/// Maximum reservation in bytes. It bounds the time without a yield, and the size of an array.
const MAX_SORT_BYTES: usize = 1 << 30;

/// Returns the rows of `input` in the order of the columns at `keys`. If they do not fit in memory,
/// DataFusion's sort takes over, which spills.
pub(super) fn sort_by_series(
    input: SendableRecordBatchStream,
    keys: &[usize],
    context: Arc<TaskContext>,
) -> SendableRecordBatchStream {
    if keys.is_empty() {
        return input;
    }
    let schema = input.schema();
    let rows = stream::once(sort(input, keys.to_vec(), context)).try_flatten();
    Box::pin(RecordBatchStreamAdapter::new(schema, rows))
}

async fn sort(
    mut input: SendableRecordBatchStream,
    keys: Vec<usize>,
    context: Arc<TaskContext>,
) -> Result<SendableRecordBatchStream> {
    let schema = input.schema();
    let memory = MemoryConsumer::new("BucketSteps")
        .with_can_spill(true)
        .register(context.memory_pool());

    let mut batches = Vec::new();
    while let Some(batch) = input.try_next().await? {
        // The concatenation is a second copy.
        let bytes = 2 * retained_bytes(&batch) + SORT_BYTES_PER_ROW * batch.num_rows();
        batches.push(batch);
        if memory.size() + bytes > MAX_SORT_BYTES || memory.try_grow(bytes).is_err() {
            drop(memory);
            return sort_with_spills(batches, input, &keys, context);
        }
    }
    drop(input);

    let rows = concat_batches(&schema, &batches)?;
    drop(batches);
    let batch_rows = context.session_config().batch_size();
    sort_in_memory(rows, &keys, batch_rows, memory)
}

fn sort_in_memory(
    rows: RecordBatch,
    keys: &[usize],
    batch_rows: usize,
    memory: MemoryReservation,
) -> Result<SendableRecordBatchStream> {
    let order = GroupOrder::new(rows.project(keys)?.columns(), rows.num_rows())?;
    let order = UInt32Array::from(order.rows);
    let held_bytes = retained_bytes(&rows) + order.values().inner().len();
    memory.resize(held_bytes.min(memory.size()));

    let schema = rows.schema();
    let batches = (0..order.len()).step_by(batch_rows).map(move |first| {
        let _memory = &memory;
        let indexes = order.slice(first, batch_rows.min(order.len() - first));
        Ok(compact_batch(take_record_batch(&rows, &indexes)?))
    });
    let batches = RecordBatchStreamAdapter::new(schema, stream::iter(batches));
    Ok(Box::pin(batches))
}

fn sort_with_spills(
    buffered: Vec<RecordBatch>,
    rest: SendableRecordBatchStream,
    keys: &[usize],
    context: Arc<TaskContext>,
) -> Result<SendableRecordBatchStream> {
    let schema = rest.schema();
    let order = LexOrdering::new(keys.iter().map(|&index| {
        let column = Column::new(schema.field(index).name(), index);
        PhysicalSortExpr::new(Arc::new(column), GROUP_ORDER)
    }));
    let rows = stream::iter(buffered).map(Ok).chain(rest);
    let rows = RecordBatchStreamAdapter::new(schema, rows.map_ok(compact_batch));
    let input = plan_of_stream(Box::pin(rows))?;
    SortExec::new(order.expect("there is a key"), input).execute(0, context)
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::{ArrayRef, AsArray, Int64Array};
    use datafusion::arrow::datatypes::Int64Type;
    use datafusion::execution::config::SessionConfig;
    use datafusion::execution::runtime_env::RuntimeEnvBuilder;

    use super::*;

    #[tokio::test]
    async fn input_is_sorted_whether_or_not_it_fits_in_memory() {
        const ROWS: i64 = 100_000;
        let keys = (0..ROWS).map(|row| row * 7919 % ROWS);
        let batch_of = |keys: &[i64]| {
            let keys: ArrayRef = Arc::new(Int64Array::from(keys.to_vec()));
            RecordBatch::try_from_iter([("series", keys)]).unwrap()
        };
        let batches = Vec::from_iter(Vec::from_iter(keys).chunks(1000).map(batch_of));

        for pool_bytes in [600 << 10, 64 << 20] {
            let runtime = RuntimeEnvBuilder::new().with_memory_limit(pool_bytes, 1.0);
            let config = SessionConfig::new()
                .with_batch_size(1000)
                .with_sort_spill_reservation_bytes(100 << 10);
            let context = TaskContext::default()
                .with_session_config(config)
                .with_runtime(runtime.build_arc().unwrap());
            let input = stream::iter(batches.clone()).map(Ok);
            let input = Box::pin(RecordBatchStreamAdapter::new(batches[0].schema(), input));

            let sorted = sort_by_series(input, &[0], Arc::new(context));
            let sorted: Vec<RecordBatch> = sorted.try_collect().await.unwrap();
            let columns = sorted.iter().map(|batch| batch.column(0));
            let keys = columns.flat_map(|keys| keys.as_primitive::<Int64Type>().values());
            assert!(keys.copied().eq(0..ROWS), "{pool_bytes} bytes");
        }
    }
}
