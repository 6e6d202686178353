//! The cluster's part of a backup: snapshots of all shards, their files, and the backup history.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use http_body_util::BodyExt;
use model::{ShardId, Timestamp};
use storage::file_meta::object_key;
use storage::manifest::Manifest;
use storage::{Entry, Snapshot};
use tokio::time::Instant;

use super::draft::ShardVersion;
use super::index::{BackupFile, BackupIndex, ShardBackup};
use super::lease::{BACKUP_LEASE, SnapshotLeases};
use crate::context::NodeContext;
use crate::data_dir::blocking::run_blocking;
use crate::metadata::MetadataClient;
use crate::replica::{Replica, file_transfer};
use crate::replica_manager::ReplicaManager;
use crate::routing::{LeaderLocation, ShardRouter};
use crate::rpc::call::{Json, peer_calls};
use crate::rpc::{PeerBody, PeerClient, streamed};
use crate::state::ClusterState;
use crate::state::backups::{BackupProgress, BackupRecord, BackupState};
use crate::state::command::Command;
use crate::{Error, Result};

peer_calls! {
    /// Takes a snapshot for the backup with this id, and returns the shard's portable manifest.
    BackupSnapshot(ShardId): "shards/N/backup-snapshot" on Files, Bytes => Bytes;
    /// Returns a file by backup id and checksum. It avoids the class `Files`, because a slow client
    /// must not use up the flow-control window that replication needs.
    GetBackupFile(ShardId): "shards/N/backup-file" on Plans, Json<(String, u64)> => Bytes;
}

/// Maximum length of a backup id in bytes.
const MAX_ID_BYTES: usize = 64;
/// Maximum time for which a snapshot waits for due compactions, and the interval between checks.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(20);
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Provides the snapshots and files of backups, and records their progress.
pub struct BackupService {
    context: Arc<NodeContext>,
    metadata: Arc<MetadataClient>,
    replicas: Arc<ReplicaManager>,
    router: Arc<ShardRouter>,
    leases: SnapshotLeases,
}

impl BackupService {
    pub(crate) fn new(
        context: Arc<NodeContext>,
        metadata: Arc<MetadataClient>,
        replicas: Arc<ReplicaManager>,
        router: Arc<ShardRouter>,
    ) -> BackupService {
        BackupService {
            context,
            metadata,
            replicas,
            router,
            leases: SnapshotLeases::default(),
        }
    }

    /// Records the progress of a backup. The first report starts it. While it runs, a report is
    /// needed at least every [`BACKUP_LEASE`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidRequest`] if the id is malformed.
    pub async fn report(&self, progress: BackupProgress) -> Result<()> {
        let id = progress.id.clone();
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        if !(1..=MAX_ID_BYTES).contains(&id.len()) || !id.bytes().all(is_allowed) {
            return Err(Error::InvalidRequest(format!(
                "invalid backup id: use 1 to {MAX_ID_BYTES} letters, digits and hyphens"
            )));
        }
        let at = self.context.now();
        let command = Command::RecordBackup { progress, at };
        self.metadata.propose(command).await?.into_result(&id, None)
    }

    /// Returns the recent backups, oldest first. One whose lease has expired counts as failed.
    pub fn history(&self) -> Vec<BackupRecord> {
        let lease_ns = BACKUP_LEASE.as_nanos() as i64;
        let expired_before = Timestamp(self.context.now().0.saturating_sub(lease_ns));
        let mut records = self.metadata.state().backups.to_vec();
        for record in &mut records {
            if record.progress.state == BackupState::Running && record.updated_at < expired_before {
                record.progress.state = BackupState::Failed;
            }
        }
        records
    }

    /// Flushes every shard and returns an index that contains every change acknowledged before the
    /// call. Its files can be [read](Self::read_file) until the running backup `id` ends.
    ///
    /// With `kept`, the index is a part for a [`BackupDraft`](super::BackupDraft). It omits those
    /// shards, and the ones that fail.
    ///
    /// # Errors
    ///
    /// Without `kept`, returns a retryable error if a shard fails or is split during the call.
    pub async fn snapshot(&self, id: &str, kept: Option<&[ShardVersion]>) -> Result<BackupIndex> {
        self.metadata.refresh().await?;
        let record = self.metadata.state().backup(id).cloned();
        let Some(record) = record.filter(|record| record.progress.state == BackupState::Running)
        else {
            return Err(Error::InvalidRequest(
                "the backup is not running: start a new one".to_owned(),
            ));
        };

        let earlier = ClusterState::clone(&self.metadata.state());
        let mut shard_ids = Vec::new();
        let mut snapshots = Vec::new();
        for range in earlier.shards.iter().flat_map(|map| &map.ranges) {
            if kept.is_none_or(|kept| !kept.contains(&(range.shard, range.version))) {
                shard_ids.push(range.shard);
                snapshots.push(self.snapshot_on_leader(id, range.shard));
            }
        }
        let results = join_all(snapshots).await;

        let mut shards = Vec::new();
        let mut failure = None;
        for (shard, result) in shard_ids.into_iter().zip(results) {
            match result {
                Ok(snapshot) => shards.push(snapshot),
                Err(error) if kept.is_none() => return Err(error),
                Err(error) => {
                    failure = Some(format!(
                        "could not take a snapshot of shard {shard}: {error}"
                    ));
                }
            }
        }

        // Read the metadata last, so that it has the schema of every row in the snapshots.
        self.metadata.refresh().await?;
        let mut metadata = ClusterState::clone(&self.metadata.state());
        metadata.backups = Arc::default();
        let memory = self.context.options.erasure_memory;
        let mut index = BackupIndex {
            started_at: record.started_at,
            erasure_memory_ns: Some(i64::try_from(memory.as_nanos()).unwrap_or(i64::MAX)),
            metadata,
            shards,
            failure,
        };
        index.reconcile(&earlier)?;
        if kept.is_none() {
            index.ensure_covers_shard_map()?;
        }
        Ok(index)
    }

    async fn snapshot_on_leader(&self, id: &str, shard: ShardId) -> Result<ShardBackup> {
        self.router
            .with_leader(shard, |location| async move {
                let (node, manifest) = match location {
                    LeaderLocation::Local(_) => (
                        self.context.node_id(),
                        self.snapshot_locally(id, shard).await?,
                    ),
                    LeaderLocation::Remote(node) => {
                        let id = Bytes::from(id.to_owned());
                        let body = self
                            .peers()?
                            .request_stream(node, BackupSnapshot(shard), &id)
                            .await?;
                        let bytes = streamed::receive(node, body).await?;
                        let decode = move || Ok(Manifest::decode(Path::new("a snapshot"), &bytes)?);
                        (node, run_blocking(decode).await?)
                    }
                };
                Ok(ShardBackup {
                    shard,
                    node,
                    manifest,
                })
            })
            .await
    }

    /// Flushes a shard that this node leads, leases its snapshot and returns its manifest.
    async fn snapshot_locally(&self, id: &str, shard: ShardId) -> Result<Manifest> {
        let snapshot = flush_and_snapshot(&self.replicas, shard).await?;

        let manifest = snapshot.to_portable();
        let key = (id.to_owned(), shard);
        self.leases
            .hold(&self.context, self.metadata.clone(), key, snapshot);
        Ok(manifest)
    }

    /// Streams a file of the latest [`snapshot`](Self::snapshot) of the backup `id`. The caller
    /// must verify its length and checksum.
    ///
    /// # Errors
    ///
    /// Fails with a retryable error if the file's node has lost the snapshot, for example in a
    /// restart. The caller then takes a new one. Returns [`Error::InvalidRequest`] if the file is a
    /// lost object.
    pub async fn read_file(&self, id: &str, file: BackupFile) -> Result<PeerBody> {
        if file.node == self.context.node_id() {
            return self.read_local_file(id, file.shard, file.checksum).await;
        }
        let request = (id.to_owned(), file.checksum);
        let body = self
            .peers()?
            .request_stream(file.node, GetBackupFile(file.shard), &request)
            .await?;
        Ok(body.map_err(io::Error::other).boxed_unsync())
    }

    /// Streams the file with `checksum` from a snapshot that this node holds.
    pub(crate) async fn read_local_file(
        &self,
        id: &str,
        shard: ShardId,
        checksum: u64,
    ) -> Result<PeerBody> {
        let Some(path) = self.leases.find_file(&(id.to_owned(), shard), checksum) else {
            return Err(snapshot_lost(shard));
        };
        let slot = self.replicas.require(shard)?;

        // An error in the stream would reach the client without its message.
        if object_key(&path).is_some() {
            let store = slot.replica()?.store().clone();
            let path = path.clone();
            match run_blocking(move || Ok(store.check_object(&path)?)).await {
                // The client retries after every server error, which cannot help here.
                Err(Error::Storage(lost @ storage::Error::ObjectLost { .. })) => {
                    return Err(Error::InvalidRequest(lost.to_string()));
                }
                checked => checked?,
            }
        }

        file_transfer::handle_get_file(slot.replica()?, &path, file_transfer::Pace::Unthrottled)
            .map_err(|error| match error {
                // The replica was moved away and back, or rebuilt.
                Error::Storage(storage::Error::NoSuchFile { .. }) => snapshot_lost(shard),
                other => other,
            })
    }

    /// Takes a snapshot at another node's request. `id` is the request body.
    pub(crate) async fn handle_snapshot(&self, shard: ShardId, id: &[u8]) -> Result<Bytes> {
        let id = String::from_utf8_lossy(id).into_owned();
        Ok(self.snapshot_locally(&id, shard).await?.encode().into())
    }

    fn peers(&self) -> Result<&Arc<PeerClient>> {
        self.context.peers.as_ref().ok_or_else(|| {
            Error::InvalidRequest("node not found: this is a standalone node".to_owned())
        })
    }
}

fn snapshot_lost(shard: ShardId) -> Error {
    Error::Unavailable(format!(
        "the backup's snapshot of shard {shard} is no longer held; retry the backup"
    ))
}

/// Returns a snapshot with every acknowledged change of a shard that this node leads.
pub(crate) async fn flush_and_snapshot(
    replicas: &ReplicaManager,
    shard: ShardId,
) -> Result<Snapshot> {
    let slot = replicas.require(shard)?;
    let running = slot.running()?;
    let replica = &running.replica;
    let store = running.replica.store().clone();

    let acknowledged = replica.read().await?.applied();
    running.maintenance.flush(None).await?;
    // A flush without rows seals nothing, and so leaves out entries of other kinds.
    if store.stats().flushed < acknowledged {
        replica.propose(Entry::Seal).await?;
        running.maintenance.flush(None).await?;
    }

    wait_for_compactions(replica).await?;
    let snapshot = run_blocking(move || Ok(store.snapshot()?)).await?;
    if snapshot.flushed().map(|(_, index)| index) < acknowledged {
        return Err(Error::Unavailable(format!(
            "shard {shard} has not flushed all acknowledged writes yet; try again"
        )));
    }
    Ok(snapshot)
}

/// Waits a while for the compactions that are due. A busy shard may never be without one.
async fn wait_for_compactions(replica: &Replica) -> Result<()> {
    let deadline = Instant::now() + COMPACTION_TIMEOUT;
    while Instant::now() < deadline && replica.raft().is_leader() {
        let store = replica.store().clone();
        if !run_blocking(move || Ok(store.has_due_compaction())).await? {
            break;
        }
        tokio::time::sleep(COMPACTION_POLL_INTERVAL).await;
    }
    Ok(())
}
