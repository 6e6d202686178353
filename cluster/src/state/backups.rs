//! Backups in the cluster state: their history, and the state that a restored node starts with.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::Timestamp;
use serde::{Deserialize, Serialize};

use super::command::CommandResult;
use super::node_info::NodeInfo;
use super::{ClusterState, Placement};

/// Number of backups in the history.
const MAX_BACKUP_RECORDS: usize = 100;

/// The state of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackupState {
    /// Files are being copied.
    Running,
    /// The backup can be restored.
    Complete,
    /// The backup failed or was interrupted.
    Failed,
}

impl BackupState {
    /// Returns the name that `system.backups` shows.
    pub fn name(self) -> &'static str {
        match self {
            BackupState::Running => "running",
            BackupState::Complete => "complete",
            BackupState::Failed => "failed",
        }
    }
}

/// The progress of a backup, as reported by the client that writes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupProgress {
    /// The backup's id, which the client chooses.
    pub id: String,
    /// The backup's state.
    pub state: BackupState,
    /// Number of distinct data files in the backup.
    pub files: u64,
    /// Total size of those files in bytes.
    pub bytes: u64,
    /// Size in bytes of the files copied so far. It excludes those that the target already had.
    pub copied_bytes: u64,
}

/// An entry of the backup history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRecord {
    /// The latest report.
    pub progress: BackupProgress,
    /// The time of the first report, which precedes all snapshots.
    pub started_at: Timestamp,
    /// The time of the latest report.
    pub updated_at: Timestamp,
}

impl ClusterState {
    /// Returns the record of the backup `id`.
    pub(crate) fn backup(&self, id: &str) -> Option<&BackupRecord> {
        self.backups.iter().find(|record| record.progress.id == id)
    }

    /// Adds or updates the record of a backup. A finished backup does not change, because reports
    /// may arrive out of order.
    pub(super) fn record_backup(
        &mut self,
        progress: &BackupProgress,
        at: Timestamp,
    ) -> CommandResult {
        let records = Arc::make_mut(&mut self.backups);
        match records.iter().position(|r| r.progress.id == progress.id) {
            Some(position) if records[position].progress.state == BackupState::Running => {
                records[position].progress = progress.clone();
                records[position].updated_at = at;
            }
            Some(_) => {}
            None => records.push(BackupRecord {
                progress: progress.clone(),
                started_at: at,
                updated_at: at,
            }),
        }
        if records.len() > MAX_BACKUP_RECORDS {
            // Keep the last success, because alerts depend on its age.
            let last_success = records
                .iter()
                .rposition(|record| record.progress.state == BackupState::Complete);
            records.remove(usize::from(last_success == Some(0)));
        }
        CommandResult::Done
    }

    /// Returns the names of the databases whose retention is paused, and can be resumed.
    pub(crate) fn paused_databases(&self) -> Vec<Arc<str>> {
        let databases = self.catalog.stored_databases();
        databases
            .filter(|database| self.paused_retention.contains(&database.id))
            .filter(|database| !self.is_restoring(database.id))
            .map(|database| database.name.clone())
            .collect()
    }

    /// Converts a backed-up state into that of a new cluster, in which `node` holds all shards.
    ///
    /// Database, table and shard ids stay the same, because files and routing hashes depend on
    /// them. Retention is paused, or it would expire the rows of an old backup at startup, and
    /// purge its dropped objects. `has_objects` is whether the restore has written to the store.
    pub(crate) fn into_restored(
        mut self,
        cluster: u128,
        node: NodeInfo,
        has_objects: bool,
    ) -> ClusterState {
        // The groups exist already and must not be bootstrapped.
        let placement = Placement {
            initial_voters: vec![node.id],
            replicas: vec![node.id],
            has_moved: true,
            split_from: None,
        };
        let ranges = self.shards.iter().flat_map(|map| &map.ranges);
        let placements = ranges.map(|range| (range.shard, placement.clone()));
        self.placements = Arc::new(placements.collect());

        Arc::make_mut(&mut self.ancestors).extend(self.cluster);
        self.cluster = Some(cluster);
        self.nodes = Arc::new(BTreeMap::from([(node.id, node)]));
        self.splits = Arc::default();
        self.operations = Arc::default();
        self.backups = Arc::default();
        self.table_locks = Arc::default();
        self.claims = Arc::default();
        // The restore counts as the first claim, so that sweeps and erasures cover its objects.
        Arc::make_mut(&mut self.claims).accept_through(u64::from(has_objects));
        Arc::make_mut(&mut self.erasures).restart();
        // Their progress was read after the snapshots.
        self.rewind_restores();
        // The age of the backup is not downtime that the retention clock must catch up on.
        self.persisted_time = None;

        let databases = self.catalog.stored_databases();
        let expiring = databases.filter(|d| self.can_expire(d) || self.is_restoring(d.id));
        self.paused_retention = Arc::new(expiring.map(|database| database.id).collect());
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(state: &mut ClusterState, id: usize, backup_state: BackupState) {
        let progress = BackupProgress {
            id: id.to_string(),
            state: backup_state,
            files: 0,
            bytes: 0,
            copied_bytes: 0,
        };
        state.record_backup(&progress, Timestamp(id as i64));
    }

    #[test]
    fn last_success_survives_late_reports_and_many_failures() {
        let mut state = ClusterState::default();
        for backup_state in [
            BackupState::Running,
            BackupState::Complete,
            BackupState::Running,
        ] {
            report(&mut state, 0, backup_state);
        }
        for id in 1..=2 * MAX_BACKUP_RECORDS {
            report(&mut state, id, BackupState::Failed);
        }
        assert_eq!(state.backups.len(), MAX_BACKUP_RECORDS);
        assert_eq!(state.backups[0].progress.state, BackupState::Complete);
        assert!(state.backup("1").is_none());
    }
}
