//! The deadline and cancellation state of a query, and guards that stop work when dropped.
//!
//! `crate::cancellation` inserts the checks into plans.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use datafusion::common::{DataFusionError, Result};
use model::DatabaseId;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::error::{Error, QueryTimeout};
use crate::runtime::accounting::{self, MemoryAccount};

const RUNNING: u8 = 0;
const KILLED: u8 = 1;
const ABANDONED: u8 = 2;

/// The deadline and cancellation state of a query. Any thread can check it.
#[derive(Debug)]
pub struct QueryCancellation {
    id: u64,
    state: AtomicU8,
    deadline: Instant,
    timeout: QueryTimeout,
    /// The databases that the query reads. `None` stands for a table that concerns all of them.
    databases: Mutex<BTreeSet<Option<DatabaseId>>>,
}

impl QueryCancellation {
    /// Creates the state for query `id`, with a deadline of `timeout` from now.
    pub fn timeout(id: u64, timeout: impl Into<QueryTimeout>) -> Arc<QueryCancellation> {
        let timeout = timeout.into();
        Arc::new(QueryCancellation {
            id,
            state: AtomicU8::new(RUNNING),
            deadline: Instant::now() + timeout.duration,
            timeout,
            databases: Mutex::default(),
        })
    }

    /// Records that the query reads `database`, or with `None` a table that concerns all databases.
    pub fn record_database(&self, database: Option<DatabaseId>) {
        self.databases.lock().insert(database);
    }

    /// Returns the databases that the query reads, or `None` if they may be any.
    pub fn databases(&self) -> Option<BTreeSet<DatabaseId>> {
        self.databases.lock().iter().copied().collect()
    }

    /// Returns the deadline.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns the time until the deadline.
    pub fn time_remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the error for a query that has passed its deadline.
    pub fn deadline_error(&self) -> Error {
        Error::DeadlineExceeded {
            timeout: self.timeout,
        }
    }

    /// Returns the error for a query that was killed.
    pub fn killed_error(&self) -> Error {
        Error::Killed { id: self.id }
    }

    /// Marks the query as killed.
    pub fn kill(&self) {
        self.state.store(KILLED, Ordering::Relaxed);
    }

    /// Marks the query as abandoned by its client.
    pub fn abandon(&self) {
        // Do not overwrite a kill.
        let _ =
            self.state
                .compare_exchange(RUNNING, ABANDONED, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Fails if the query was killed or abandoned, has passed its deadline, or exceeds the memory
    /// limit.
    pub fn check(&self) -> std::result::Result<(), Error> {
        match self.state.load(Ordering::Relaxed) {
            KILLED => Err(self.killed_error()),
            ABANDONED => Err(Error::Abandoned),
            _ if Instant::now() >= self.deadline => Err(self.deadline_error()),
            _ => accounting::check().map_err(|message| Error::MemoryLimitExceeded { message }),
        }
    }
}

/// Checks the query that the current thread works for. For functions and rules, which have no query
/// context.
pub fn check_current() -> Result<()> {
    MemoryAccount::current()
        .cancellation()
        .map_or(Ok(()), QueryCancellation::check)
        .map_err(|e| match e {
            // This variant keeps its classification when it is sent to another node.
            Error::MemoryLimitExceeded { message } => DataFusionError::ResourcesExhausted(message),
            other => other.into_datafusion(),
        })
}

/// Calls [`check_current`], which reads the clock, once for many small pieces of work.
#[derive(Default)]
pub(crate) struct PeriodicCheck {
    unchecked_rows: usize,
}

impl PeriodicCheck {
    const INTERVAL_ROWS: usize = 4096;

    /// Announces a piece of work on this many rows.
    pub(crate) fn before(&mut self, rows: usize) -> Result<()> {
        self.unchecked_rows += 1 + rows;
        if self.unchecked_rows < PeriodicCheck::INTERVAL_ROWS {
            return Ok(());
        }
        self.unchecked_rows = 0;
        check_current()
    }
}

/// Cancels a query when dropped.
pub struct AbandonOnDrop(pub Arc<QueryCancellation>);

impl Drop for AbandonOnDrop {
    fn drop(&mut self) {
        // The task is aborted at its next yield. Operators that do not yield poll this flag.
        self.0.abandon();
    }
}

/// A task handle that aborts the task when dropped.
pub struct AbortOnDrop<T>(pub JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
