//! The queue of each scoped token, which keeps one customer from taking all query slots of a node.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use cluster::Access;
use model::Timestamp;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use sql::runtime::cancel::QueryCancellation;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::Result;
use crate::error::Error;
use crate::runtime::memory::pool::MemoryShare;

/// Maximum number of queries that one scoped token runs at a time.
const MAX_RUNNING: usize = 4;
/// Maximum number of its further queries that wait.
const MAX_WAITING: usize = 128;

/// The queues of the tokens that have a query. A token is known by its name and creation time.
pub(super) struct TokenQueues {
    queues: Mutex<HashMap<TokenKey, TokenState>>,
    max_running: usize,
    waiting: Gauge,
}

type TokenKey = (String, Option<Timestamp>);
/// The share outlives the queue while the token has unread results.
type TokenState = (Weak<TokenQueue>, Weak<MemoryShare>);

struct TokenQueue {
    /// One permit for each query that runs or waits.
    places: Arc<Semaphore>,
    /// One permit for each query that runs. They are granted in order of arrival.
    turns: Arc<Semaphore>,
    memory: Arc<MemoryShare>,
}

/// The right to run one query, which ends on drop.
pub(super) struct Turn {
    _turn: OwnedSemaphorePermit,
    _place: OwnedSemaphorePermit,
    queue: Arc<TokenQueue>,
}

impl Turn {
    pub(super) fn memory_share(&self) -> Arc<MemoryShare> {
        self.queue.memory.clone()
    }
}

impl TokenQueues {
    /// Creates the queues for a node on which any token may run `limit_per_token` queries.
    /// `waiting` counts the queries in them.
    pub(super) fn new(limit_per_token: usize, waiting: Gauge) -> TokenQueues {
        TokenQueues {
            queues: Mutex::default(),
            max_running: MAX_RUNNING.min(limit_per_token),
            waiting,
        }
    }

    /// Waits until the token of `access` may run another query. Fails if too many are waiting, or
    /// at the query's deadline.
    pub(super) async fn wait_for_turn(
        &self,
        access: &Access,
        cancellation: &QueryCancellation,
    ) -> Result<Turn> {
        let queue = self.queue_of(access);
        let Ok(place) = queue.places.clone().try_acquire_owned() else {
            return Err(Error::TokenQueueFull {
                token: access.name().to_owned(),
                running: self.max_running,
                waiting: MAX_WAITING,
            });
        };

        self.waiting.inc();
        let _counted = DecrementOnDrop(&self.waiting);
        let turn = queue.turns.clone().acquire_owned();
        match tokio::time::timeout(cancellation.time_remaining(), turn).await {
            Ok(turn) => Ok(Turn {
                _turn: turn.expect("the semaphore is never closed"),
                _place: place,
                queue,
            }),
            Err(_) => Err(Error::TokenQueueTimeout {
                token: access.name().to_owned(),
                running: self.max_running,
            }),
        }
    }

    fn queue_of(&self, access: &Access) -> Arc<TokenQueue> {
        let key = (access.name().to_owned(), access.created());
        let mut queues = self.queues.lock();
        let known = queues.get(&key);
        if let Some(queue) = known.and_then(|(queue, _)| queue.upgrade()) {
            return queue;
        }

        let queue = Arc::new(TokenQueue {
            places: Arc::new(Semaphore::new(self.max_running + MAX_WAITING)),
            turns: Arc::new(Semaphore::new(self.max_running)),
            memory: known
                .and_then(|(_, memory)| memory.upgrade())
                .unwrap_or_default(),
        });
        queues.retain(|_, (_, memory)| memory.strong_count() > 0);
        queues.insert(key, (Arc::downgrade(&queue), Arc::downgrade(&queue.memory)));
        queue
    }
}

struct DecrementOnDrop<'a>(&'a Gauge);

impl Drop for DecrementOnDrop<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}
