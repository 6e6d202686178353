//! Mutual exclusion between backups and the deletion of unreferenced files.
//!
//! A running backup relies on files that no index refers to yet. Each side therefore writes a lock
//! object and then lists those of the other side, so that at least one of them sees the other.
//! Locks are renewed, and that of a killed process expires. restic locks its repository in the same
//! way.

use std::convert::Infallible;
use std::time::Duration;

use object_store::path::Path;

use crate::error::{Error, Result};
use crate::repository::Repository;

const LOCK_DIR: &str = "locks";
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// Age in seconds at which a lock has expired.
const LIFETIME_S: i64 = 60;
/// Maximum time for removing a lock. If the store is down, the lock expires instead.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The operation that holds a lock. Locks of the same kind do not conflict.
#[derive(Clone, Copy)]
pub(crate) enum LockKind {
    Backup,
    Prune,
}

/// A lock object of this process.
pub(crate) struct Lock<'a> {
    repository: &'a Repository,
    name: String,
    /// The name prefix of the conflicting locks.
    conflicting: &'static str,
}

impl<'a> Lock<'a> {
    /// Describes a lock, without writing it. `id` is the id of this process's backup.
    pub(crate) fn new(repository: &'a Repository, kind: LockKind, id: &str) -> Lock<'a> {
        let (own, conflicting) = match kind {
            LockKind::Backup => ("backup-", "prune-"),
            LockKind::Prune => ("prune-", "backup-"),
        };
        Lock {
            repository,
            name: format!("{own}{id}"),
            conflicting,
        }
    }

    fn key(&self) -> Path {
        Path::from(format!("{LOCK_DIR}/{}", self.name))
    }

    /// Writes the lock, and returns whether no conflicting one is held. Removes expired ones.
    pub(crate) async fn try_acquire(&self) -> Result<bool> {
        self.repository.put(&self.key(), Vec::new()).await?;
        let locks = self.repository.list(LOCK_DIR).await?;

        // Use the store's clock, on which all clients agree.
        let own = locks
            .get(&self.name)
            .ok_or_else(|| Error::InconsistentListing {
                url: self.repository.url.to_string(),
            })?;
        let expired_before = own.last_modified.timestamp() - LIFETIME_S;
        let mut is_free = true;
        let mut expired = Vec::new();
        for (name, lock) in &locks {
            if !name.starts_with(self.conflicting) {
                continue;
            }
            if lock.last_modified.timestamp() < expired_before {
                expired.push(lock.location.clone())
            } else {
                is_free = false;
            }
        }

        self.repository.delete(expired).await?;
        Ok(is_free)
    }

    /// Renews the lock until the future is dropped.
    pub(crate) async fn keep_alive(&self) -> Infallible {
        loop {
            tokio::time::sleep(RENEW_INTERVAL).await;
            // A lasting failure also fails the operation that holds the lock.
            let _ = self.repository.put(&self.key(), Vec::new()).await;
        }
    }

    /// Removes the lock if possible.
    pub(crate) async fn release(&self) {
        let deletion = self.repository.delete(vec![self.key()]);
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, deletion).await;
    }
}
