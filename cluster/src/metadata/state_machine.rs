//! The state machine of the metadata group. Committed commands update the in-memory state, which is
//! published to readers immediately.
//!
//! The full state is saved periodically to `meta/snapshot`, so that the log stays short:
//!
//! ```text
//! payload of meta/snapshot = JSON {"applied": [term, index], "membership": string, "state": …}
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use model::{LogIndex, Term};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use storage::fs::FileSystem;
use storage::wal;
use tokio::sync::watch;
use tokio::time::Instant;

use super::delta::{CommandCache, CommittedEntries, MetadataDelta};
use crate::data_dir::blocking::{run_blocking, run_blocking_in_place};
use crate::data_dir::state_file::{self, StateFileKind};
use crate::raft::log_codec::{MEMBERSHIP, NORMAL, decode_membership, encode_membership};
use crate::raft::types::{
    ApplyResponse, LogId, ProposalContent, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
    log_id,
};
use crate::state::ClusterState;
use crate::state::command::Command;
use crate::{ClusterVersion, Result};

/// The latest cluster state and its log position, as seen by readers.
#[derive(Default)]
pub(crate) struct PublishedState {
    pub(crate) state: ArcSwap<ClusterState>,
    /// The index after the last applied entry.
    pub(crate) next_index: watch::Sender<u64>,
    /// The index after the last entry covered by the saved snapshot.
    pub(crate) saved_next_index: AtomicU64,
    /// The last time at which the published state was known to match the leader's; `None` if never.
    pub(crate) confirmed_at: Mutex<Option<Instant>>,
    /// The recent commands that produced the published state. Updated together with `next_index`.
    command_cache: Mutex<CommandCache>,
}

impl PublishedState {
    /// Publishes `state` if it is newer than the current one.
    pub(crate) fn publish(&self, state: Arc<ClusterState>, next_index: u64) {
        self.next_index.send_if_modified(|current| {
            let is_newer = next_index > *current;
            if is_newer {
                self.command_cache.lock().reset_to(next_index);
                self.state.store(state);
                *current = next_index;
            }
            is_newer
        });
    }

    /// Publishes the state that results from the entry at `index`, if it is newer than the current
    /// one.
    pub(crate) fn publish_entry(&self, state: Arc<ClusterState>, index: u64, commands: &[Command]) {
        self.next_index.send_if_modified(|current| {
            let is_newer = index >= *current;
            if is_newer {
                let mut command_cache = self.command_cache.lock();
                if index > *current {
                    command_cache.reset_to(index);
                }
                command_cache.push(index, commands.into());
                self.state.store(state);
                *current = index + 1;
            }
            is_newer
        });
    }

    /// Applies a delta received from another node. The local state inherits the delta's age.
    pub(crate) fn apply_delta(&self, delta: MetadataDelta) {
        if let Some(snapshot) = delta.snapshot {
            self.publish(Arc::new(snapshot.state.after_load()), snapshot.next_index);
        }
        if let Some(committed) = delta.committed {
            self.apply_committed(committed);
        }
        *self.confirmed_at.lock() = Instant::now().checked_sub(Duration::from_millis(delta.age_ms));
    }

    /// Applies committed commands in the same way as the group's members did.
    fn apply_committed(&self, committed: CommittedEntries) {
        self.next_index.send_if_modified(|current| {
            // The local state may have advanced since the request was sent, but never regresses.
            let is_newer = committed.next_index > *current && committed.first_index <= *current;
            if is_newer {
                let mut state = ClusterState::clone(&self.state.load());
                let mut command_cache = self.command_cache.lock();
                for (index, commands) in committed
                    .entries
                    .into_iter()
                    .filter(|(index, _)| *index >= *current)
                {
                    commands
                        .iter()
                        .for_each(|command| drop(state.apply(command)));
                    command_cache.push(index, commands);
                }
                self.state.store(Arc::new(state));
                *current = committed.next_index;
            }
            is_newer
        });
    }

    /// Returns the commands of all entries from `first` on, if they are all cached.
    pub(crate) fn commands_since(&self, first: u64) -> Option<CommittedEntries> {
        // Hold the lock of `next_index`, so that the index and the entries are consistent.
        let next_index = self.next_index.borrow();
        self.command_cache
            .lock()
            .entries_since(first)
            .map(|entries| CommittedEntries {
                first_index: first,
                next_index: *next_index,
                entries,
            })
    }

    /// Returns the index after the last published entry.
    pub(crate) fn next_index(&self) -> u64 {
        *self.next_index.borrow()
    }
}

/// A full copy of the cluster state with the index after the last entry that it covers, as sent to
/// watchers.
#[derive(Serialize, Deserialize)]
pub(crate) struct MetadataSnapshot {
    pub(crate) next_index: u64,
    pub(crate) state: ClusterState,
}

/// The metadata found in the data directory of a stopped node.
pub(crate) struct OfflineMetadata {
    pub(crate) state: ClusterState,
    /// The latest membership.
    pub(crate) membership: StoredMembership,
    /// The index after the last entry.
    pub(crate) next_index: u64,
}

/// Applies metadata commands in log order.
pub(crate) struct MetadataStateMachine {
    fs: Arc<dyn FileSystem>,
    path: PathBuf,
    state: ClusterState,
    applied: Option<LogId>,
    membership: StoredMembership,
    snapshot_meta: Option<SnapshotMeta>,
    published: Arc<PublishedState>,
}

#[derive(Serialize, Deserialize)]
struct SnapshotJson {
    applied: Option<(Term, LogIndex)>,
    membership: String,
    state: ClusterState,
}

/// Returns the error for a snapshot that cannot be decoded. One that a later release has written
/// is not corrupt: a node discards corrupt metadata and rejoins its cluster.
fn snapshot_error(path: PathBuf, payload: &[u8], cause: io::Error) -> storage::Error {
    let json: serde_json::Value = serde_json::from_slice(payload).unwrap_or_default();
    match ClusterVersion::deserialize(&json["state"]["version"]) {
        Ok(version) if version > ClusterVersion::LATEST => storage::Error::NewerFormat {
            path,
            found: version.get(),
            supported: ClusterVersion::LATEST.get(),
        },
        _ => storage::Error::Corrupt {
            path,
            offset: 0,
            reason: cause.to_string(),
        },
    }
}

impl MetadataStateMachine {
    /// Loads the saved snapshot, if there is one. Raft then replays the log on top of it.
    pub(crate) fn open(
        fs: Arc<dyn FileSystem>,
        path: PathBuf,
    ) -> Result<(MetadataStateMachine, Arc<PublishedState>)> {
        let published = Arc::new(PublishedState::default());
        let mut machine = MetadataStateMachine {
            fs,
            path,
            state: ClusterState::default(),
            applied: None,
            membership: StoredMembership::default(),
            snapshot_meta: None,
            published: published.clone(),
        };

        if let Some(payload) =
            state_file::load_and_sync(&*machine.fs, &machine.path, StateFileKind::Metadata)?
        {
            machine
                .restore(&payload)
                .map_err(|e| snapshot_error(machine.path.clone(), &payload, e))?;
        }
        Ok((machine, published))
    }

    /// Reads the state from a stopped node's directory: the snapshot plus all later log entries,
    /// whether or not they were committed. Modifies nothing.
    pub(crate) fn read_offline(fs: &Arc<dyn FileSystem>, dir: &Path) -> Result<OfflineMetadata> {
        let (mut machine, _) = MetadataStateMachine::open(fs.clone(), dir.join("snapshot"))?;
        let log = wal::inspect(&**fs, &dir.join("wal"))?;

        let saved = machine.next_index();
        let mut next_index = saved;
        for record in log
            .records(&**fs)?
            .iter()
            .filter(|record| record.index.0 >= saved)
        {
            let corrupt = |message: String| storage::Error::Corrupt {
                path: dir.join("wal"),
                offset: 0,
                reason: message,
            };
            let bad_entry = |source| storage::Error::InvalidEntry {
                index: record.index.0,
                source,
            };

            match record.kind {
                NORMAL => Command::decode(&record.payload)
                    .map_err(bad_entry)?
                    .iter()
                    .for_each(|command| drop(machine.state.apply(command))),
                MEMBERSHIP => {
                    machine.membership =
                        decode_membership(&record.payload).map_err(|e| corrupt(e.to_string()))?
                }
                _ => {}
            }
            next_index = record.index.0 + 1;
        }

        Ok(OfflineMetadata {
            state: machine.state,
            membership: machine.membership,
            next_index,
        })
    }

    fn restore(&mut self, payload: &[u8]) -> io::Result<()> {
        let json: SnapshotJson = serde_json::from_slice(payload).map_err(io::Error::other)?;
        self.membership = decode_membership(json.membership.as_bytes())?;
        self.applied = json.applied.map(|(term, index)| log_id(term, index));
        self.state = json.state.after_load();
        self.snapshot_meta = Some(self.meta());
        self.publish();
        self.published
            .saved_next_index
            .store(self.next_index(), Ordering::Release);
        Ok(())
    }

    /// Fails if the snapshot has a later version. Decoding ignores its new keys, so the next
    /// snapshot would lack them.
    pub(crate) fn ensure_version_at_most(&self, supported: ClusterVersion) -> Result<()> {
        if self.state.version <= supported {
            return Ok(());
        }
        Err(storage::Error::NewerFormat {
            path: self.path.clone(),
            found: self.state.version.get(),
            supported: supported.get(),
        }
        .into())
    }

    /// Fails if the snapshot does not cover the last purged log entry.
    pub(crate) fn ensure_no_gap(&self, purged: Option<u64>) -> Result<()> {
        let Some(purged) = purged.filter(|purged| self.next_index() <= *purged) else {
            return Ok(());
        };
        let message = format!(
            "the metadata snapshot is missing or too old: the log starts after entry {purged}, \
             and there is no other record of the earlier databases and tables"
        );
        Err(storage::Error::Corrupt {
            path: self.path.clone(),
            offset: 0,
            reason: message,
        }
        .into())
    }

    fn next_index(&self) -> u64 {
        self.applied.as_ref().map_or(0, |id| id.index + 1)
    }

    fn publish(&self) {
        self.published
            .publish(Arc::new(self.state.clone()), self.next_index());
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        }
    }

    /// Encodes a snapshot for storage or transfer.
    pub(crate) fn encode(state: ClusterState, meta: &SnapshotMeta) -> Vec<u8> {
        let membership = encode_membership(
            meta.last_membership.log_id().as_ref(),
            meta.last_membership.membership(),
        );
        let json = SnapshotJson {
            applied: meta
                .last_log_id
                .as_ref()
                .map(|id| (Term(id.leader_id.term), LogIndex(id.index))),
            membership: String::from_utf8(membership)
                .expect("an ASCII format byte followed by JSON is valid UTF-8"),
            state,
        };
        serde_json::to_vec(&json).expect("serializing to memory cannot fail")
    }

    async fn save(&mut self, payload: Vec<u8>) -> Result<()> {
        let fs = self.fs.clone();
        let path = self.path.clone();
        run_blocking(move || state_file::save(&*fs, &path, StateFileKind::Metadata, &payload))
            .await?;
        self.snapshot_meta = Some(self.meta());
        self.published
            .saved_next_index
            .store(self.next_index(), Ordering::Release);
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for MetadataStateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = MetadataSnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let mut committed: &[Command] = &[];
            let response = match &entry.payload {
                EntryPayload::Normal(proposal) => match proposal.content() {
                    ProposalContent::Metadata(commands) => {
                        committed = commands;
                        ApplyResponse::Metadata(
                            commands.iter().map(|c| self.state.apply(c)).collect(),
                        )
                    }
                    ProposalContent::Shard(_) => {
                        return Err(io::Error::other(
                            "unexpected shard entry in the metadata log",
                        ));
                    }
                },
                EntryPayload::Blank => ApplyResponse::Empty,
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                    ApplyResponse::Empty
                }
            };

            self.applied = Some(entry.log_id);
            // Publish before responding, so that the proposer sees its own change.
            self.published.publish_entry(
                Arc::new(self.state.clone()),
                entry.log_id.index,
                committed,
            );
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }

    /// Saves a snapshot. If that fails, for example on a full disk, the log is retained and the
    /// save is retried later.
    async fn try_create_snapshot_builder(
        &mut self,
        force: bool,
    ) -> Option<MetadataSnapshotBuilder> {
        // Encoding a large state must not block the heartbeats of other groups on this thread.
        let payload = run_blocking_in_place(|| {
            MetadataStateMachine::encode(self.state.clone(), &self.meta())
        });
        if let Err(error) = self.save(payload.clone()).await {
            tracing::warn!(
                %error,
                path = %self.path.display(),
                "failed to save metadata snapshot; retaining the log"
            );
            if !force {
                return None;
            }
        }
        Some(MetadataSnapshotBuilder {
            meta: self.meta(),
            payload: payload.into(),
        })
    }

    async fn get_snapshot_builder(&mut self) -> MetadataSnapshotBuilder {
        self.try_create_snapshot_builder(true)
            .await
            .expect("a forced snapshot always has a builder")
    }

    async fn install_snapshot(&mut self, _meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        run_blocking_in_place(|| self.restore(&snapshot))?;
        self.save(snapshot.to_vec()).await.map_err(io::Error::other)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let Some(meta) = self.snapshot_meta.clone() else {
            return Ok(None);
        };
        let payload = run_blocking_in_place(|| {
            state_file::load(&*self.fs, &self.path, StateFileKind::Metadata)
        })
        .map_err(io::Error::other)?
        .ok_or_else(|| {
            io::Error::new(io::ErrorKind::NotFound, "the metadata snapshot is missing")
        })?;
        Ok(Some(Snapshot {
            meta,
            snapshot: payload.into(),
        }))
    }
}

/// A snapshot builder that returns an already encoded snapshot.
pub(crate) struct MetadataSnapshotBuilder {
    meta: SnapshotMeta,
    payload: Bytes,
}

impl RaftSnapshotBuilder<TypeConfig> for MetadataSnapshotBuilder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: self.payload.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undecodable_snapshot_is_corrupt_unless_its_version_is_newer() {
        let is_corrupt = |version: ClusterVersion| {
            let payload = format!(r#"{{"state": {{"version": {version}, "nodes": "unknown"}}}}"#);
            let cause = io::Error::other("invalid type");
            let error = snapshot_error("snapshot".into(), payload.as_bytes(), cause);
            crate::Error::from(error).is_corruption()
        };

        assert!(is_corrupt(ClusterVersion::LATEST));
        assert!(!is_corrupt(ClusterVersion::NEXT_FOR_TESTS));
    }
}
