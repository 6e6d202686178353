//! The memory of the rows that a query has returned and its client has not received yet.
//!
//! They outlive the query in an idle cursor or an unread response, so they have their own
//! reservation in the pool, and in the share of a scoped token.

use std::sync::Arc;

use datafusion::arrow::array::{RecordBatch, UInt32Array};
use datafusion::arrow::compute::take_record_batch;
use datafusion::common::Result;
use datafusion::execution::memory_pool::{
    MemoryConsumer, MemoryLimit, MemoryPool, MemoryReservation,
};
use sql::arrays::compact::compact_batch;
use sql::arrays::row_size::retained_bytes;
use sql::runtime::accounting::MemoryAccount;
use sql::runtime::cancel::QueryCancellation;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::pool::{RESULT_CONSUMER, resize_when_free};
use crate::error::Error;

/// A query waits for its client once its rows take the pool size divided by this number.
const QUEUE_DIVISOR: usize = 8;
/// Bytes beyond its values that a batch may retain without being copied.
const MAX_SLACK_BYTES: usize = 256 << 10;

/// Returns `batch` without the buffers of other rows, so that it retains about the size of its own.
pub(crate) fn detach(batch: RecordBatch) -> Result<RecordBatch> {
    if batch.get_array_memory_size() <= MAX_SLACK_BYTES {
        return Ok(batch);
    }
    let batch = compact_batch(batch);
    if batch.get_array_memory_size() <= 2 * retained_bytes(&batch) + MAX_SLACK_BYTES {
        return Ok(batch);
    }
    let rows = UInt32Array::from_iter_values(0..batch.num_rows() as u32);
    Ok(take_record_batch(&batch, &rows)?)
}

/// The memory of one batch, which is released on drop.
pub(crate) struct BatchMemory {
    pub(crate) reservation: MemoryReservation,
    _room: OwnedSemaphorePermit,
}

/// Reserves memory for the batches of one result.
pub(crate) struct ResultMemory {
    pool: Arc<dyn MemoryPool>,
    cancellation: Arc<QueryCancellation>,
    /// The memory of the batches that have not been passed to [`admit`](Self::admit) yet.
    ahead: MemoryReservation,
    /// One permit for each byte that may wait for the client.
    room: Arc<Semaphore>,
    max_queued_bytes: u32,
}

impl ResultMemory {
    /// Reserves the `buffered_bytes` with which the result of a query starts.
    pub(crate) async fn new(
        pool: &Arc<dyn MemoryPool>,
        cancellation: &Arc<QueryCancellation>,
        buffered_bytes: usize,
    ) -> crate::Result<ResultMemory> {
        // The pool finds the token's share through the account.
        let account = MemoryAccount::current_or_new(&**pool, cancellation)?;
        let ahead = account.charge(|| MemoryConsumer::new(RESULT_CONSUMER).register(pool));
        let max_queued_bytes = match pool.memory_limit() {
            MemoryLimit::Finite(bytes) => u32::try_from(bytes / QUEUE_DIVISOR).unwrap_or(u32::MAX),
            _ => u32::MAX,
        };

        let memory = ResultMemory {
            pool: pool.clone(),
            cancellation: cancellation.clone(),
            ahead,
            room: Arc::new(Semaphore::new(max_queued_bytes as usize)),
            max_queued_bytes,
        };
        memory.reserve(buffered_bytes).await?;
        Ok(memory)
    }

    /// Reserves the next batch, and waits until the client has taken enough of the earlier ones.
    pub(crate) async fn admit(&self, batch: &RecordBatch) -> crate::Result<BatchMemory> {
        let bytes = retained_bytes(batch);
        if self.ahead.size() < bytes {
            self.reserve(bytes).await?;
        }
        let reservation = self.ahead.split(bytes);

        let permits = bytes.min(self.max_queued_bytes as usize) as u32;
        let room = self.room.clone().acquire_many_owned(permits).await;
        Ok(BatchMemory {
            reservation,
            _room: room.expect("the semaphore is never closed"),
        })
    }

    async fn reserve(&self, bytes: usize) -> crate::Result<()> {
        let time_remaining = self.cancellation.time_remaining();
        let reserved = resize_when_free(&*self.pool, &self.ahead, bytes, time_remaining).await;
        reserved.map_err(Error::from)
    }
}
