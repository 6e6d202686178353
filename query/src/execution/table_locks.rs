//! Locks that order the statements of this node which read rows of a table and then change them.
//!
//! Without them, two statements such as `SET n = n + 1` could read the same value. Writes take no lock.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use model::TableId;
use parking_lot::Mutex;
use tokio::sync::RwLock;

/// The locks of the tables that statements are changing.
#[derive(Default)]
pub(crate) struct TableLocks(Mutex<HashMap<TableId, Weak<RwLock<()>>>>);

impl TableLocks {
    /// Returns the lock of `table`. Deletes share it, because their order does not matter.
    pub(crate) fn of(&self, table: TableId) -> Arc<RwLock<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let entry = locks.entry(table).or_default();
        let lock = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&lock);
        lock
    }
}
