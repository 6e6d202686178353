//! Group commit: concurrent writes share one log entry, and a multi-shard write waits for all its
//! shards at once.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};
use std::thread::{self, ThreadId};

use cluster::Error;
use futures::FutureExt;
use futures::future::join_all;
use futures::task::AtomicWaker;
use model::LogIndex;

use super::*;

fn applied_index(node: &Cluster) -> u64 {
    node.status_service().shard_status()[0]
        .applied
        .map_or(0, |LogIndex(index)| index)
}

#[tokio::test]
async fn concurrent_writes_share_one_log_entry() {
    let disk = FaultInjectionFileSystem::new(5);
    let (node, table) = start_with_table(&disk).await;
    let before = applied_index(&node);
    for written in join_all((0..20).map(|i| {
        node.router()
            .write(SHARD, shard_write(&table, i, "d", &[(i as i64, 1.0)]))
    }))
    .await
    {
        written.unwrap();
    }
    assert_eq!(applied_index(&node), before + 1);
    assert_eq!(read_rows(&node, &table).await.len(), 20);
}

#[tokio::test]
async fn cancelled_write_does_not_affect_the_rest_of_its_batch() {
    let disk = FaultInjectionFileSystem::new(6);
    let (node, table) = start_with_table(&disk).await;
    let mut first = Box::pin(
        node.router()
            .write(SHARD, shard_write(&table, 1, "d", &[(1, 1.0)])),
    );
    let mut second = Box::pin(
        node.router()
            .write(SHARD, shard_write(&table, 2, "d", &[(2, 2.0)])),
    );
    assert!((&mut first).now_or_never().is_none());
    assert!((&mut second).now_or_never().is_none());
    drop(first);
    second.await.unwrap();
    assert_eq!(
        read_rows(&node, &table).await.len(),
        2,
        "a queued write is stored even if it is cancelled"
    );
}

/// Waker that counts wakeups from threads other than the polling thread.
struct CountingWaker {
    poller: ThreadId,
    remote_wakeups: AtomicUsize,
    task: AtomicWaker,
}

impl Wake for CountingWaker {
    fn wake(self: Arc<Self>) {
        self.remote_wakeups.fetch_add(
            usize::from(thread::current().id() != self.poller),
            Ordering::Relaxed,
        );
        self.task.wake();
    }
}

#[tokio::test]
async fn multi_shard_write_is_woken_only_by_the_last_ack() {
    let disk = FaultInjectionFileSystem::new(7);
    let node = Cluster::start(ClusterOptions {
        shards: 2,
        ..options(&disk)
    })
    .await
    .unwrap();
    let table = create_table(&node).await;
    for i in 0..10 {
        let shard_writes = node
            .metadata()
            .shards()
            .into_iter()
            .map(|shard| (shard, shard_write(&table, i, "d", &[(i as i64, 1.0)])))
            .collect();
        let counter = Arc::new(CountingWaker {
            poller: thread::current().id(),
            remote_wakeups: AtomicUsize::new(0),
            task: AtomicWaker::new(),
        });
        let waker = Waker::from(counter.clone());
        let mut written = pin!(node.router().write_all(shard_writes));
        let results = poll_fn(|cx| {
            counter.task.register(cx.waker());
            written.as_mut().poll(&mut Context::from_waker(&waker))
        });
        assert!(matches!(results.await[..], [Ok(_), Ok(_)]));
        assert!(counter.remote_wakeups.load(Ordering::Relaxed) <= 1);
    }
}

#[tokio::test]
async fn rejection_by_one_shard_does_not_affect_others() {
    let disk = FaultInjectionFileSystem::new(8);
    let (node, table) = start_with_table(&disk).await;
    let shard_writes =
        [ShardId(9), SHARD].map(|shard| (shard, shard_write(&table, 1, "d", &[(1, 1.0)])));
    assert!(matches!(
        node.router().write_all(shard_writes.into()).await[..],
        [Err(Error::NotLeader { .. }), Ok(_)]
    ));
    assert_eq!(read_rows(&node, &table).await.len(), 1);
}
