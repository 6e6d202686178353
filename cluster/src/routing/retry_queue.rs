//! Retry queue for requests whose shard has no known leader.
//!
//! There may be thousands of such requests, one per connected device, while the nodes that they
//! would contact are busy with an election. Requests therefore retry one at a time, every
//! [`RETRY_INTERVAL`] regardless of the queue length, and all resume as soon as one gets a
//! response.
//!
//! A request never waits for another's attempt to finish, since that attempt may hang or be slow.
//! The time spent in the queue is limited too; otherwise the head of the queue would always be a
//! request that is about to time out.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use model::ShardId;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Interval between two attempts on a leaderless shard.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum time in the queue. After it, a request retries regardless of its position.
const MAX_QUEUE_WAIT: Duration = Duration::from_secs(3);

/// Expected maximum time to replace a dead leader.
const ELECTION_DURATION: Duration = Duration::from_secs(1);

/// The retry queues of all shards.
#[derive(Default)]
pub(crate) struct RetryQueues {
    queues: Mutex<HashMap<ShardId, Weak<RetryQueue>>>,
}

/// The requests that are waiting for one shard's leader. Dropped with the last of them.
pub(crate) struct RetryQueue {
    attempts: Mutex<AttemptSeries>,
    /// A fair lock: the request that has waited longest retries next.
    retry_slot: tokio::sync::Mutex<()>,
    leader_found: Notify,
}

/// A series of consecutive failed attempts.
#[derive(Clone, Copy)]
struct AttemptSeries {
    first: Instant,
    last: Instant,
}

impl AttemptSeries {
    fn starting_at(now: Instant) -> AttemptSeries {
        AttemptSeries {
            first: now,
            last: now,
        }
    }

    /// Records a failed attempt. After a long gap between attempts, for example during one slow
    /// request, a new series starts.
    fn record_failure(&mut self, now: Instant) {
        if now > self.last + ELECTION_DURATION {
            *self = AttemptSeries::starting_at(now);
        }
    }
}

impl RetryQueues {
    /// Returns the shard's queue. The request holds it until it completes.
    pub(crate) fn join(&self, shard: ShardId) -> Arc<RetryQueue> {
        let mut queues = self.queues.lock();
        queues
            .get(&shard)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                let attempts = Mutex::new(AttemptSeries::starting_at(Instant::now()));
                let queue = Arc::new(RetryQueue {
                    attempts,
                    retry_slot: tokio::sync::Mutex::new(()),
                    leader_found: Notify::new(),
                });
                queues.insert(shard, Arc::downgrade(&queue));
                queue
            })
    }

    /// Returns whether any shard [is stalled](Self::is_stalled).
    pub(crate) fn has_stalled_shard(&self, now: Instant) -> bool {
        let shards: Vec<ShardId> = self
            .queues
            .lock()
            .iter()
            .filter(|(_, queue)| queue.strong_count() > 0)
            .map(|(shard, _)| *shard)
            .collect();
        shards.into_iter().any(|shard| self.is_stalled(shard, now))
    }

    /// Returns whether requests are still waiting for this shard's leader after more than an
    /// election's duration.
    pub(crate) fn is_stalled(&self, shard: ShardId, now: Instant) -> bool {
        let queue = self.queues.lock().get(&shard).and_then(Weak::upgrade);
        queue.is_some_and(|queue| {
            now > queue.attempts.lock().first + ELECTION_DURATION
                && queue.retry_slot.try_lock().is_err()
        })
    }
}

impl RetryQueue {
    /// Waits until the caller should retry, and counts it in the `waiting` gauge meanwhile.
    pub(crate) async fn wait_for_retry(&self, waiting: &Gauge) {
        let _gauge_guard = GaugeGuard::new(waiting);
        self.attempts.lock().record_failure(Instant::now());
        let queued_retry = async {
            let _slot = self.retry_slot.lock().await;
            // Measure from the last attempt rather than from now: requests ahead in the queue may
            // have been cancelled while they held the lock.
            let last = self.attempts.lock().last;
            tokio::time::sleep_until(last + RETRY_INTERVAL).await;
            self.attempts.lock().last = Instant::now();
        };
        tokio::select! {
            biased;
            () = self.leader_found.notified() => {}
            () = queued_retry => {}
            () = tokio::time::sleep(MAX_QUEUE_WAIT) => {}
        }
    }

    /// Wakes all waiters because the shard has a responsive leader again.
    pub(crate) fn notify_leader_found(&self) {
        *self.attempts.lock() = AttemptSeries::starting_at(Instant::now());
        self.leader_found.notify_waiters();
    }
}

/// Increments a gauge until dropped.
struct GaugeGuard<'a>(&'a Gauge);

impl GaugeGuard<'_> {
    fn new(gauge: &Gauge) -> GaugeGuard<'_> {
        gauge.inc();
        GaugeGuard(gauge)
    }
}

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[cfg(test)]
mod tests {
    use futures::stream::FuturesUnordered;
    use futures::{FutureExt, StreamExt, poll};

    use super::*;

    #[tokio::test]
    async fn retry_rate_is_independent_of_queue_length_and_first_response_wakes_all() {
        let started = Instant::now();
        let queue = RetryQueues::default().join(ShardId(0));
        let waiting = Gauge::default();
        let mut requests: FuturesUnordered<_> = (0..1_000)
            .map(|_| queue.wait_for_retry(&waiting).boxed())
            .collect();
        for attempts in 1..=5 {
            requests.next().await;
            assert!(started.elapsed() >= attempts * RETRY_INTERVAL);
        }
        assert_eq!(waiting.get(), 995);
        queue.notify_leader_found();
        assert!(
            requests
                .into_iter()
                .all(|request| request.now_or_never().is_some())
        );
        assert_eq!(waiting.get(), 0);
    }

    #[tokio::test]
    async fn retry_happens_even_if_every_waiter_times_out_early() {
        let queue = RetryQueues::default().join(ShardId(0));
        let waiting = Gauge::default();
        for _ in 0..10 {
            if tokio::time::timeout(RETRY_INTERVAL / 4, queue.wait_for_retry(&waiting))
                .await
                .is_ok()
            {
                return;
            }
        }
        panic!("no request was allowed to retry");
    }

    #[test]
    fn failure_after_a_long_gap_starts_a_new_series() {
        let started = Instant::now();
        let mut attempts = AttemptSeries::starting_at(started);
        attempts.record_failure(started + ELECTION_DURATION);
        assert_eq!(attempts.first, started);
        attempts.record_failure(started + 2 * ELECTION_DURATION);
        assert_eq!(attempts.first, started + 2 * ELECTION_DURATION);
    }

    #[tokio::test]
    async fn shard_is_stalled_while_requests_wait_longer_than_an_election() {
        let queues = RetryQueues::default();
        let waiting = Gauge::default();
        let started = Instant::now();
        let stalled = |now| [0, 1].map(|shard| queues.is_stalled(ShardId(shard), now));
        let queue = queues.join(ShardId(0));
        let retry_slot = queue.retry_slot.lock().await;
        let mut request = queue.wait_for_retry(&waiting).boxed();
        assert!(poll!(&mut request).is_pending());
        let later = Instant::now() + 2 * ELECTION_DURATION;
        assert_eq!(
            [started, later].map(stalled),
            [[false, false], [true, false]]
        );
        // The request is now executing, which may take long even on a healthy leader.
        drop(retry_slot);
        request.await;
        assert_eq!(stalled(later), [false, false]);
    }
}
