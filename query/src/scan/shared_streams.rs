//! The state of a scan that has more partitions than shards (docs/design/reasons.md#scans).
//!
//! Each partition then reads one of the streams of its shard. They share their tasks, so a partition
//! has whatever rows its stream happens to read.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use datafusion::common::{DataFusionError, Result, internal_datafusion_err};
use parking_lot::Mutex;
use sql::runtime::accounting::MemoryAccount;
use storage::scan::BatchIter;
use tokio::sync::OnceCell;

/// The streams of one shard in one execution. Dropping them signals the blocking threads to stop.
#[derive(Default)]
pub(crate) struct ShardStreams {
    /// Number of partitions that read the shard. A further stream would lose its rows.
    pub(super) partitions: usize,
    unread: OnceCell<Mutex<Vec<BatchIter>>>,
    pub(super) stopped: Arc<AtomicBool>,
}

impl ShardStreams {
    /// Returns a stream that no other partition reads, if one is left. The first caller runs `open`,
    /// on a blocking thread unless it `tries_inline` and nothing blocks.
    pub(super) async fn take(
        &self,
        open: impl Fn() -> Result<Vec<BatchIter>> + Send + 'static,
        tries_inline: bool,
    ) -> Result<Option<BatchIter>> {
        let unread = self.unread.get_or_try_init(async || {
            let inline = if tries_inline {
                storage::without_blocking(&open)
            } else {
                None
            };
            let streams = match inline {
                Some(opened) => opened?,
                None => {
                    let account = MemoryAccount::current();
                    let opened = tokio::task::spawn_blocking(move || account.charge(open)).await;
                    opened.map_err(|e| DataFusionError::ExecutionJoin(Box::new(e)))??
                }
            };
            assert!(streams.len() <= self.partitions, "each stream is read");
            Ok::<_, DataFusionError>(Mutex::new(streams))
        });
        Ok(unread.await?.lock().pop())
    }
}

impl Drop for ShardStreams {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
    }
}

/// The streams of each partition's shard, until the partition is executed.
pub(super) struct PartitionStreams(Mutex<Vec<Option<Arc<ShardStreams>>>>);

impl PartitionStreams {
    /// Assigns the shards to the partitions in turn. Returns `None` unless there are more partitions.
    pub(super) fn new(shards: usize, partitions: usize) -> Option<Arc<PartitionStreams>> {
        (1..partitions).contains(&shards).then(|| {
            let of_shard = |shard: usize| {
                Some(Arc::new(ShardStreams {
                    partitions: (partitions - shard).div_ceil(shards),
                    unread: OnceCell::new(),
                    stopped: Arc::default(),
                }))
            };
            let streams: Vec<_> = (0..shards).map(of_shard).collect();
            let assigned = streams.into_iter().cycle().take(partitions).collect();
            Arc::new(PartitionStreams(Mutex::new(assigned)))
        })
    }

    /// Returns the streams of `partition`. Fails the second time, because their rows are gone.
    pub(super) fn take(&self, partition: usize) -> Result<Arc<ShardStreams>> {
        let streams = self.0.lock().get_mut(partition).and_then(Option::take);
        streams.ok_or_else(|| internal_datafusion_err!("scan partition {partition} was run twice"))
    }
}
