//! Leases on shard snapshots, which keep compaction from deleting the files of a running backup.
//!
//! The backup's record in the metadata is the lease. Each progress report renews it on all nodes,
//! and the final report releases it. A client that is killed stops reporting, so its lease expires.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use model::ShardId;
use parking_lot::Mutex;
use storage::Snapshot;
use tokio::time::Instant;

use crate::context::NodeContext;
use crate::metadata::MetadataClient;
use crate::state::backups::BackupState;

/// Time without a progress report after which a backup is considered failed.
pub const BACKUP_LEASE: Duration = Duration::from_secs(30);

/// A backup id and a shard.
type LeaseKey = (String, ShardId);

/// The snapshots that this node holds for running backups.
#[derive(Default)]
pub(super) struct SnapshotLeases {
    snapshots: Arc<Mutex<BTreeMap<LeaseKey, Snapshot>>>,
}

impl SnapshotLeases {
    /// Holds `snapshot` until the backup ends. It replaces the snapshot of an earlier attempt.
    pub(super) fn hold(
        &self,
        context: &NodeContext,
        metadata: Arc<MetadataClient>,
        key: LeaseKey,
        snapshot: Snapshot,
    ) {
        let replaced = self.snapshots.lock().insert(key.clone(), snapshot);
        if replaced.is_some() {
            return;
        }
        let snapshots = self.snapshots.clone();
        context.runtime.spawn(async move {
            wait_until_released(&metadata, &key.0).await;
            snapshots.lock().remove(&key);
        });
    }

    /// Returns the path of the file with `checksum` in a snapshot that is still held.
    pub(super) fn find_file(&self, key: &LeaseKey, checksum: u64) -> Option<String> {
        let snapshots = self.snapshots.lock();
        let files = snapshots.get(key)?.files();
        let position = files.iter().position(|file| file.checksum == checksum)?;
        Some(files[position].path.clone())
    }
}

/// Waits until the backup has finished, or its record has not changed for [`BACKUP_LEASE`].
async fn wait_until_released(metadata: &MetadataClient, id: &str) {
    let mut changes = metadata.subscribe();
    let mut last_record = None;
    let mut deadline = Instant::now() + BACKUP_LEASE;
    loop {
        // The record is missing while the local metadata lags.
        let record = metadata.state().backup(id).cloned();
        if record
            .as_ref()
            .is_some_and(|record| record.progress.state != BackupState::Running)
        {
            return;
        }
        if record != last_record {
            (last_record, deadline) = (record, Instant::now() + BACKUP_LEASE);
        }
        let changed = tokio::time::timeout_at(deadline, changes.changed()).await;
        if !matches!(changed, Ok(Ok(()))) {
            tracing::warn!(backup = id, "backup lease expired; releasing its files");
            return;
        }
    }
}
