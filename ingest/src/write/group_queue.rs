//! The open group of small bodies of each database, and the rule for when it is submitted.
//!
//! A group costs a parse, a log entry and a sync per shard, and several thread wakeups. That is as
//! much as ten to twenty requests of one line. Under load, a group therefore waits until it has as
//! many bodies as are in flight, which each arrival and each completed group brings closer. Under
//! light load it does not wait. See decision 0044.

use std::time::Duration;

use hashbrown::HashMap;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Total body size at which a group is full. The next group can then be parsed on another core.
const MAX_GROUP_BYTES: usize = 128 << 10;
/// Number of bodies at which a group is full.
const MAX_GROUP_BODIES: usize = 256;
/// Number of bodies in flight from which a smaller group waits. Fewer do not saturate a core.
const BUSY_BODIES: usize = 8;
/// Maximum time for which a group waits. The bodies in flight may belong to a stalled shard.
const MAX_WAIT: Duration = Duration::from_millis(2);
/// Number of times that a group that need not wait yields to runnable tasks. This is more than
/// `YIELDS_BEFORE_GROUP` of the shard write queue, because a body that joins here also saves a
/// parse and its own shard writes.
const YIELDS_BEFORE_SUBMIT: usize = 4;

/// Groups of bodies of type `T`, by database. A database without bodies has no entry.
pub(super) struct GroupQueue<T> {
    databases: Mutex<HashMap<String, DatabaseGroups<T>>>,
}

struct DatabaseGroups<T> {
    open: Vec<T>,
    open_bytes: usize,
    /// Whether a task is responsible for taking the open group.
    has_submitter: bool,
    /// Wakes that task, if it is waiting.
    ready_tx: Option<oneshot::Sender<()>>,
    /// Number of bodies in the groups that were taken and are not complete.
    in_flight: usize,
}

/// The obligations of the caller of [`GroupQueue::push`].
pub(super) struct PushResult<T> {
    /// A group that has become full, to be submitted at once.
    pub(super) full: Option<Vec<T>>,
    /// Whether to start a task that calls [`GroupQueue::take_when_ready`].
    pub(super) needs_submitter: bool,
}

/// Counts the bodies of a group as in flight until it is dropped.
pub(super) struct InFlightGuard<'a, T> {
    queue: &'a GroupQueue<T>,
    database: &'a str,
    bodies: usize,
}

impl<T> Default for GroupQueue<T> {
    fn default() -> GroupQueue<T> {
        GroupQueue {
            databases: Mutex::new(HashMap::new()),
        }
    }
}

impl<T> GroupQueue<T> {
    /// Adds a body of `bytes` bytes to the open group of `database`.
    pub(super) fn push(&self, database: &str, body: T, bytes: usize) -> PushResult<T> {
        self.update(database, |groups| {
            groups.open.push(body);
            groups.open_bytes += bytes;
            let is_full =
                groups.open_bytes >= MAX_GROUP_BYTES || groups.open.len() >= MAX_GROUP_BODIES;
            PushResult {
                full: is_full.then(|| groups.take_open()),
                needs_submitter: !std::mem::replace(&mut groups.has_submitter, true),
            }
        })
    }

    /// Takes the open group of `database` once it is worth submitting. It may be empty.
    pub(super) async fn take_when_ready(&self, database: &str) -> Vec<T> {
        let ready_rx = self.update(database, |groups| {
            (!groups.is_ready()).then(|| {
                let (ready_tx, ready_rx) = oneshot::channel();
                groups.ready_tx = Some(ready_tx);
                ready_rx
            })
        });
        match ready_rx {
            Some(ready_rx) => {
                // After a timeout, the group is submitted as it is.
                let _ = tokio::time::timeout(MAX_WAIT, ready_rx).await;
            }
            None => {
                for _ in 0..YIELDS_BEFORE_SUBMIT {
                    tokio::task::yield_now().await;
                }
            }
        }
        self.update(database, |groups| {
            (groups.has_submitter, groups.ready_tx) = (false, None);
            groups.take_open()
        })
    }

    /// Counts `bodies` bodies of `database` as in flight.
    pub(super) fn track<'a>(&'a self, database: &'a str, bodies: usize) -> InFlightGuard<'a, T> {
        self.update(database, |groups| groups.in_flight += bodies);
        InFlightGuard {
            queue: self,
            database,
            bodies,
        }
    }

    /// Applies `change` to the groups of `database`, and wakes the submitter if it need not wait
    /// any longer.
    fn update<R>(&self, database: &str, change: impl FnOnce(&mut DatabaseGroups<T>) -> R) -> R {
        let mut databases = self.databases.lock();
        let groups = databases
            .entry_ref(database)
            .or_insert_with(DatabaseGroups::new);
        let result = change(groups);
        let ready_tx = groups.is_ready().then(|| groups.ready_tx.take()).flatten();
        if !groups.has_submitter && groups.in_flight == 0 {
            databases.remove(database);
        }
        drop(databases);
        if let Some(ready_tx) = ready_tx {
            // The wait may have timed out.
            let _ = ready_tx.send(());
        }
        result
    }
}

impl<T> DatabaseGroups<T> {
    fn new() -> DatabaseGroups<T> {
        DatabaseGroups {
            open: Vec::new(),
            open_bytes: 0,
            has_submitter: false,
            ready_tx: None,
            in_flight: 0,
        }
    }

    fn is_ready(&self) -> bool {
        self.in_flight < BUSY_BODIES || self.open.len() >= self.in_flight
    }

    fn take_open(&mut self) -> Vec<T> {
        self.open_bytes = 0;
        std::mem::take(&mut self.open)
    }
}

impl<T> Drop for InFlightGuard<'_, T> {
    fn drop(&mut self) {
        self.queue
            .update(self.database, |groups| groups.in_flight -= self.bodies);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    /// Returns whether the submitter of `database` is waiting and has not been woken.
    fn is_waiting(queue: &GroupQueue<usize>, database: &str) -> bool {
        queue.update(database, |groups| groups.ready_tx.is_some())
    }

    #[tokio::test]
    async fn group_waits_until_it_matches_the_bodies_in_flight() {
        let queue = GroupQueue::default();
        let _in_flight = queue.track("d", BUSY_BODIES);
        assert!(queue.push("d", 0, 1).needs_submitter);
        let mut group = pin!(queue.take_when_ready("d"));
        assert!(poll!(&mut group).is_pending());
        for body in 1..BUSY_BODIES {
            assert!(is_waiting(&queue, "d"));
            assert!(!queue.push("d", body, 1).needs_submitter);
        }
        assert!(!is_waiting(&queue, "d"));
        assert_eq!(group.await, Vec::from_iter(0..BUSY_BODIES));
        assert!(queue.push("d", 0, 1).needs_submitter);
    }

    #[tokio::test]
    async fn completed_group_ends_the_wait_and_leaves_no_entry() {
        let queue = GroupQueue::default();
        let in_flight = queue.track("d", 100);
        queue.push("d", 7, 1);
        let mut group = pin!(queue.take_when_ready("d"));
        assert!(poll!(&mut group).is_pending());
        assert!(is_waiting(&queue, "d"));
        drop(in_flight);
        assert!(!is_waiting(&queue, "d"));
        assert_eq!(group.await, [7]);
        assert!(queue.databases.lock().is_empty());
    }

    #[tokio::test]
    async fn light_load_and_other_databases_cause_no_wait() {
        let queue = GroupQueue::default();
        let _in_flight = (queue.track("d", BUSY_BODIES - 1), queue.track("other", 100));
        queue.push("d", 7, 1);
        let mut group = pin!(queue.take_when_ready("d"));
        assert!(poll!(&mut group).is_pending());
        assert!(!is_waiting(&queue, "d"));
        assert_eq!(group.await, [7]);
    }

    #[tokio::test]
    async fn stalled_group_does_not_block_the_next() {
        let queue = GroupQueue::<usize>::default();
        let _stalled = queue.track("d", 100);
        queue.push("d", 7, 1);
        assert_eq!(queue.take_when_ready("d").await, [7]);
    }
}
