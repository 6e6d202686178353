//! FLUSH and COMPACT: runs a maintenance job on the leader of every shard.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use model::{ShardId, TableId};
use tokio::time::Instant;

use crate::context::NodeContext;
use crate::maintenance::{MaintenanceJob, RetryDelays};
use crate::metadata::MetadataClient;
use crate::replica_manager::ReplicaManager;
use crate::routing::probe::PeerProbe;
use crate::routing::{LeaderLocation, ShardRouter};
use crate::rpc::call::{Json, peer_calls};
use crate::tier::ObjectSweeper;
use crate::{Error, Result};

peer_calls! {
    /// Flushes one table, or all.
    FlushShard(ShardId): "shards/N/flush" on Requests, Option<Json<TableId>> => ();
    /// Compacts one table, or all.
    CompactShard(ShardId): "shards/N/compact" on Requests, Option<Json<TableId>> => ();
}

/// Time for which FLUSH and COMPACT retry after a split or move has interrupted them.
const INTERRUPTED_JOB_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which COMPACT waits for the deletion of the objects that it has replaced.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial and maximum backoff between those retries.
const MIN_JOB_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_JOB_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Flushes and compacts shards on request.
pub struct MaintenanceService {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replicas: Arc<ReplicaManager>,
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) probe: Arc<PeerProbe>,
    pub(crate) sweeper: Arc<ObjectSweeper>,
}

impl MaintenanceService {
    /// Flushes `table`, or all tables, on every shard. Returns once every write acknowledged before
    /// the call is in a file listed in the manifest.
    pub async fn flush(&self, table: Option<TableId>) -> Result<()> {
        // Some of those writes may be in a shard that this node does not know yet.
        self.metadata.refresh().await?;
        let jobs = self
            .metadata
            .shards()
            .into_iter()
            .map(|shard| self.run_job(shard, MaintenanceJob::Flush, table));
        try_join_all(jobs).await.map(|_| ())
    }

    /// Flushes `table`, or all tables, and then compacts until every row is stored only once.
    pub async fn compact(&self, table: Option<TableId>) -> Result<()> {
        self.flush(table).await?;
        let mut shards = self.metadata.shards();
        loop {
            try_join_all(
                shards
                    .iter()
                    .map(|&shard| self.run_job(shard, MaintenanceJob::Compact, table)),
            )
            .await?;
            // A shard that was split off meanwhile has inherited its parent's uncompacted files.
            self.metadata.refresh().await?;
            if std::mem::replace(&mut shards, self.metadata.shards()) == shards {
                break;
            }
        }
        // External readers of the object store should now see each row once. After a failure, the
        // background sweep retries and reports it.
        let _ = tokio::time::timeout(SWEEP_TIMEOUT, self.sweeper.clone().spawn_sweep()).await;
        Ok(())
    }

    /// Runs a job on the shard's leader, and retries if a split or move interrupts it. Jobs are
    /// idempotent.
    async fn run_job(
        &self,
        shard: ShardId,
        job: MaintenanceJob,
        table: Option<TableId>,
    ) -> Result<()> {
        let mut deadline = None;
        let mut delays = RetryDelays::new(MIN_JOB_RETRY_DELAY, MAX_JOB_RETRY_DELAY);
        loop {
            let Err(error) = self.run_job_on_leader(shard, job, table).await else {
                return Ok(());
            };
            if Instant::now() >= *deadline.get_or_insert(Instant::now() + INTERRUPTED_JOB_TIMEOUT)
                || !self.was_interrupted(shard, &error).await
            {
                return Err(error);
            }
            tracing::debug!(%shard, %error, job = job.name(), "retrying maintenance job");
            tokio::time::sleep(delays.next_delay()).await;
        }
    }

    /// Returns whether a job failed because its shard is being split or has a new, reachable
    /// leader. A shard without a leader does not count as interrupted.
    async fn was_interrupted(&self, shard: ShardId, error: &Error) -> bool {
        match error {
            Error::Storage(storage::Error::Splitting { .. }) => true,
            // A replica that is moved away shuts down.
            Error::NotLeader { .. }
            | Error::PeerFailed { .. }
            | Error::OutcomeUnknown { .. }
            | Error::ShuttingDown
                if self.context.peers.is_some() =>
            {
                match self.router.find_leader(shard).await {
                    Some(leader) => self.probe.is_reachable(leader).await,
                    None => false,
                }
            }
            _ => false,
        }
    }

    async fn run_job_on_leader(
        &self,
        shard: ShardId,
        job: MaintenanceJob,
        table: Option<TableId>,
    ) -> Result<()> {
        self.router
            .with_leader(shard, |location| async move {
                let LeaderLocation::Remote(node) = location else {
                    return self.run_job_locally(shard, job, table).await;
                };
                let peers = self.context.require_peers(node)?;
                match job {
                    MaintenanceJob::Flush => peers.request(node, FlushShard(shard), &table).await,
                    MaintenanceJob::Compact => {
                        peers.request(node, CompactShard(shard), &table).await
                    }
                }
            })
            .await
    }

    pub(crate) async fn run_job_locally(
        &self,
        shard: ShardId,
        job: MaintenanceJob,
        table: Option<TableId>,
    ) -> Result<()> {
        let slot = self.replicas.require(shard)?;
        let running = slot.running()?;
        // A newly elected leader may not have applied all acknowledged writes yet.
        running.replica.read().await?;
        let maintenance = running.maintenance.clone();
        match job {
            MaintenanceJob::Flush => maintenance.flush(table).await,
            MaintenanceJob::Compact => maintenance.compact(table).await,
        }
    }
}
