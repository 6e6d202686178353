//! Locks that order the statements which read rows of a table and then change them.
//!
//! Without them, two statements such as `SET n = n + 1` could read the same value. Writes take no lock.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use cluster::{Cluster, LockMode};
use model::TableId;
use parking_lot::Mutex;
use tokio::sync::RwLock;

use crate::Result;

/// The locks of the tables that statements of this node are changing.
#[derive(Default)]
pub(crate) struct TableLocks(Mutex<HashMap<TableId, Weak<RwLock<()>>>>);

impl TableLocks {
    /// Runs `work` with the lock of `table` on this node, and then in the cluster.
    pub(crate) async fn run<T>(
        &self,
        cluster: &Cluster,
        table: TableId,
        mode: LockMode,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let lock = self.of(table);
        let _guards = match mode {
            LockMode::Shared => (Some(lock.read_owned().await), None),
            LockMode::Exclusive => (None, Some(lock.write_owned().await)),
        };
        let service = cluster.catalog_service();
        Box::pin(service.with_table_lock(table, mode, work)).await?
    }

    fn of(&self, table: TableId) -> Arc<RwLock<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let entry = locks.entry(table).or_default();
        let lock = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&lock);
        lock
    }
}
