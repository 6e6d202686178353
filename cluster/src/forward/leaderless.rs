//! Requests that have found no leader of their shard, and wait to try again.
//!
//! They come by the thousand, one for each device that is connected, and the nodes that they would ask are busy with an election. So
//! they try in turn, one every [`TRY_AGAIN`] however many wait, and all go on once one of them has had an answer. Nobody waits for
//! another's try to end: it may hang, or be long work. And nobody waits for its turn for long: else that would always be the turn of one whose
//! time is nearly up.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use model::ShardId;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Between two tries at a shard that nobody leads.
pub(crate) const TRY_AGAIN: Duration = Duration::from_millis(20);

/// A request tries after so long, whoever's turn it is.
const OUT_OF_TURN: Duration = Duration::from_secs(3);

/// A leader that has ended is replaced within this.
const ELECTION: Duration = Duration::from_secs(1);

/// Who waits, by shard.
#[derive(Default)]
pub(crate) struct Leaderless {
    queues: Mutex<HashMap<ShardId, Weak<Queue>>>,
}

/// Those that wait for one shard. It ends with the last of them.
pub(crate) struct Queue {
    tries: Mutex<Tries>,
    /// Fair: the one that has waited longest is next.
    turn: tokio::sync::Mutex<()>,
    answered: Notify,
}

/// Tries that follow each other without an answer.
#[derive(Clone, Copy)]
struct Tries {
    first: Instant,
    last: Instant,
}

impl Tries {
    fn from(now: Instant) -> Tries {
        Tries { first: now, last: now }
    }

    /// Takes note of one that has failed. After a while without any, such as during one request's long work, it is the first of others.
    fn note_failed(&mut self, now: Instant) {
        if now > self.last + ELECTION {
            *self = Tries::from(now);
        }
    }
}

impl Leaderless {
    /// The queue of a shard, for a request to keep until it ends.
    pub(crate) fn join(&self, shard: ShardId) -> Arc<Queue> {
        let mut queues = self.queues.lock();
        queues.get(&shard).and_then(Weak::upgrade).unwrap_or_else(|| {
            let tries = Mutex::new(Tries::from(Instant::now()));
            let queue = Arc::new(Queue { tries, turn: tokio::sync::Mutex::new(()), answered: Notify::new() });
            queues.insert(shard, Arc::downgrade(&queue));
            queue
        })
    }

    /// Whether requests have waited for a leader of this shard for longer than an election takes, and still do.
    pub(crate) fn is_stalled(&self, shard: ShardId, now: Instant) -> bool {
        let queue = self.queues.lock().get(&shard).and_then(Weak::upgrade);
        queue.is_some_and(|queue| now > queue.tries.lock().first + ELECTION && queue.turn.try_lock().is_err())
    }
}

impl Queue {
    /// Returns when the caller is to try again. It is counted in `waiting` for so long.
    pub(crate) async fn next_try(&self, waiting: &Gauge) {
        let _counted = Counted::new(waiting);
        self.tries.lock().note_failed(Instant::now());
        let in_turn = async {
            let _turn = self.turn.lock().await;
            // From the last try on, not from now: those before in the queue may have given up during their turns.
            let last = self.tries.lock().last;
            tokio::time::sleep_until(last + TRY_AGAIN).await;
            self.tries.lock().last = Instant::now();
        };
        tokio::select! {
            biased;
            () = self.answered.notified() => {}
            () = in_turn => {}
            () = tokio::time::sleep(OUT_OF_TURN) => {}
        }
    }

    /// Tells all who wait that somebody answers for the shard again.
    pub(crate) fn answered(&self) {
        *self.tries.lock() = Tries::from(Instant::now());
        self.answered.notify_waiters();
    }
}

/// One more in a gauge, until it is dropped.
struct Counted<'a>(&'a Gauge);

impl Counted<'_> {
    fn new(gauge: &Gauge) -> Counted<'_> {
        gauge.inc();
        Counted(gauge)
    }
}

impl Drop for Counted<'_> {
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
    async fn a_thousand_try_as_often_as_one_and_all_go_on_with_the_first_answer() {
        let (began, queue, waiting) = (Instant::now(), Leaderless::default().join(ShardId(0)), Gauge::default());
        let mut requests: FuturesUnordered<_> = (0..1_000).map(|_| queue.next_try(&waiting).boxed()).collect();
        for tries in 1..=5 {
            requests.next().await;
            assert!(began.elapsed() >= tries * TRY_AGAIN);
        }
        assert_eq!(waiting.get(), 995);
        queue.answered();
        assert!(requests.into_iter().all(|request| request.now_or_never().is_some()));
        assert_eq!(waiting.get(), 0);
    }

    #[tokio::test]
    async fn somebody_tries_though_each_gives_up_before_a_whole_turn_is_over() {
        let (queue, waiting) = (Leaderless::default().join(ShardId(0)), Gauge::default());
        for _ in 0..10 {
            if tokio::time::timeout(TRY_AGAIN / 4, queue.next_try(&waiting)).await.is_ok() {
                return;
            }
        }
        panic!("nobody has tried");
    }

    #[test]
    fn a_failure_long_after_the_last_try_is_the_first_of_others() {
        let began = Instant::now();
        let mut tries = Tries::from(began);
        tries.note_failed(began + ELECTION);
        assert_eq!(tries.first, began);
        tries.note_failed(began + 2 * ELECTION);
        assert_eq!(tries.first, began + 2 * ELECTION);
    }

    #[tokio::test]
    async fn a_shard_is_stalled_after_an_election_has_had_its_time_and_while_somebody_waits() {
        let (leaderless, waiting, began) = (Leaderless::default(), Gauge::default(), Instant::now());
        let stalled = |now| [0, 1].map(|shard| leaderless.is_stalled(ShardId(shard), now));
        let queue = leaderless.join(ShardId(0));
        let (turn, mut request) = (queue.turn.lock().await, queue.next_try(&waiting).boxed());
        assert!(poll!(&mut request).is_pending());
        let later = Instant::now() + 2 * ELECTION;
        assert_eq!([began, later].map(stalled), [[false, false], [true, false]]);
        // It is at its try, which may be long work of a leader.
        drop(turn);
        request.await;
        assert_eq!(stalled(later), [false, false]);
    }
}
