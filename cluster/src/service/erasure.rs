//! `ERASE DEVICE`: records an erasure, and reports its progress. `controller::erasure` performs it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use model::point::routing_hash_of_tag;
use model::{ColumnId, ColumnKind, DatabaseSchema, Epoch, ShardId, TableId, Timestamp};

use crate::context::NodeContext;
use crate::controller::erasure::ErasureController;
use crate::metadata::MetadataClient;
use crate::replica_manager::ReplicaManager;
use crate::state::command::{Command, CommandResult};
use crate::state::erased_devices::{ErasedDevices, ErasureListener};
use crate::state::erasure_memory::MAX_REMEMBERED_DEVICES;
use crate::state::erasure_scope::ErasureScope;
use crate::state::erasures::{
    Erasure, ErasureCommand, ErasureRequest, ErasureTarget, MAX_PENDING_ERASURES,
};
use crate::state::shard_map::ShardMap;
use crate::{Error, Result};

/// Maximum number of devices in one erasure, which keeps its metadata entry small.
pub(super) const MAX_DEVICES: usize = 5_000;
/// Maximum product of the numbers of devices and targets, which keeps a delete within its size limit.
const MAX_HASHES_PER_DELETE: usize = 40_000;
/// Time for which a request waits until every shard has deleted the rows.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a request waits for the running rewrite if too many erasures are pending.
const ROOM_TIMEOUT: Duration = Duration::from_hours(1);

/// When the rewrite that removes the bytes of an erasure starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RewriteStart {
    /// By `erasure_deadline`, together with the other pending erasures.
    Deferred,
    /// At once, also for all earlier erasures.
    Immediate,
}

/// One row of `system.erasures`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErasureStatus {
    /// The id that [`ErasureService::erase`] returned.
    pub id: u64,
    /// The name of the database.
    pub database: Arc<str>,
    /// Number of devices.
    pub devices: u64,
    /// Time of the request.
    pub requested_at: Timestamp,
    /// Time by which the rewrite starts.
    pub deadline: Timestamp,
    /// Time of the completion; `None` while the erasure is pending.
    pub completed_at: Option<Timestamp>,
    /// The names of the nodes that may still hold bytes of the devices.
    pub pending_nodes: Vec<String>,
}

/// Erases devices from the cluster.
#[derive(Clone)]
pub struct ErasureService {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replicas: Arc<ReplicaManager>,
    pub(crate) controller: Arc<ErasureController>,
}

impl ErasureService {
    /// Deletes all rows of `database` whose device tag is one of `devices`. Their bytes are removed
    /// from `start` on. Returns the id of the erasure once the rows are invisible. `rows` has their
    /// number in each table, as far as the caller has counted them. Exports may lose that many.
    ///
    /// The erasure also covers the retention policies of `database`, and whatever was dropped
    /// under one of these names and is not purged yet.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if a shard does not respond. The erasure then continues in the
    /// background, as it does if this future is dropped.
    pub async fn erase(
        &self,
        database: &str,
        devices: &[String],
        mut rows: BTreeMap<TableId, u64>,
        start: RewriteStart,
    ) -> Result<u64> {
        self.metadata.refresh().await?;

        let room_deadline = tokio::time::Instant::now() + ROOM_TIMEOUT;
        let request_id = loop {
            self.wait_for_room(room_deadline).await?;
            let mut request = self.new_request(database, devices)?;
            self.locate(&request, devices).await;
            request.rows.clone_from(&rows);
            self.schedule_rewrite(&mut request, start);
            let request_id = request.request_id;
            let targets = request.targets.clone();
            let command = Command::Erasure(ErasureCommand::Request(request));
            let is_recorded = self.metadata.propose(command).await? == CommandResult::Done;
            // A table or tag that was added meanwhile may have rows, and needs a further erasure.
            if is_recorded && self.covers_all_tags(database, &targets) {
                break request_id;
            }
            if is_recorded {
                rows.clear();
            }
        };

        let erasures = self.metadata.state().erasures.clone();
        let recorded = erasures
            .all()
            .find(|job| job.request.request_id == request_id);
        let id = recorded.map(|job| job.id).ok_or_else(|| {
            Error::Unavailable("the erasure is not listed in system.erasures: retry".to_owned())
        })?;

        let deleted = self.wait_until(id, |job| job.is_deleted);
        match tokio::time::timeout(DELETE_TIMEOUT, deleted).await {
            Ok(result) => result.map(|()| id),
            Err(_) => Err(Error::Unavailable(format!(
                "erasure {id} is recorded, but a shard has not deleted its rows yet: it continues \
                 once all shards have a leader; see system.erasures"
            ))),
        }
    }

    /// Waits, without a time limit, until the erasure `id` is complete.
    pub async fn wait(&self, id: u64) -> Result<()> {
        self.wait_until(id, |job| job.completed_at.is_some()).await
    }

    /// Returns the pending erasures and the latest completed ones, oldest first, from the local
    /// copy of the metadata.
    pub fn list(&self) -> Vec<ErasureStatus> {
        let state = self.metadata.state();
        let status = |job: &Erasure| ErasureStatus {
            id: job.id,
            database: job.request.database_name.clone(),
            devices: job.device_count,
            requested_at: job.request.requested_at,
            deadline: job.request.deadline.unwrap_or(job.request.requested_at),
            completed_at: job.completed_at,
            pending_nodes: match job.completed_at {
                Some(_) => Vec::new(),
                None => state
                    .unconfirmed_nodes(job.id)
                    .map(|node| state.display_name(node))
                    .collect(),
            },
        };
        state.erasures.all().map(status).collect()
    }

    /// Registers a component of this node that takes part in every later erasure.
    pub fn add_listener(&self, listener: Weak<dyn ErasureListener>) {
        self.controller.listeners.lock().push(listener);
    }

    /// Returns whether `targets` include all those that an erasure in `database` would have now.
    fn covers_all_tags(&self, database: &str, targets: &[ErasureTarget]) -> bool {
        let tag = |target: &ErasureTarget| (target.database, target.table, target.position);
        let covered: BTreeSet<_> = targets.iter().map(tag).collect();
        let catalog = self.metadata.catalog();
        let current =
            ErasureScope::new(&catalog, database).targets(&self.metadata.shard_map(), &[]);
        current.iter().all(|target| covered.contains(&tag(target)))
    }

    /// Hashes the ids of an erasure in `database`, with the key of its memory.
    fn hash_devices(&self, database: &str, devices: &[String]) -> Result<ErasedDevices> {
        let state = self.metadata.state();
        let memory = &state.erasure_memory;
        if memory.device_count() + devices.len() > MAX_REMEMBERED_DEVICES {
            return Err(Error::InvalidRequest(format!(
                "too many erased devices: the cluster remembers at most {MAX_REMEMBERED_DEVICES} \
                 (limit max_remembered_devices, fixed); shorten the setting erasure_memory"
            )));
        }
        let key = memory.key_for(database, state.cluster.unwrap_or_default());
        Ok(ErasedDevices::remembered(key, devices))
    }

    fn new_request(&self, database: &str, devices: &[String]) -> Result<ErasureRequest> {
        let catalog = self.metadata.catalog();
        let scope = ErasureScope::new(&catalog, database);
        if scope.policies.is_empty() {
            let name = database.to_owned();
            return Err(Error::DatabaseNotFound { name });
        }
        let targets = scope.targets(&self.metadata.shard_map(), devices);
        if targets.is_empty() {
            return Err(Error::InvalidRequest(format!(
                "no table of database '{database}' has a device tag: name one with ALTER TABLE"
            )));
        }
        let limit = MAX_DEVICES.min(MAX_HASHES_PER_DELETE / targets.len());
        if devices.len() > limit {
            return Err(Error::InvalidRequest(format!(
                "too many devices in one erasure (limit {limit}): use several statements"
            )));
        }

        let next_id = self.context.id_generator.lock().next_id();
        // A node that restarts with the same seed must not repeat a request id.
        let request_id = next_id ^ u128::from(self.context.local_node.incarnation);
        Ok(ErasureRequest {
            request_id,
            database_name: database.into(),
            devices: Some(Arc::new(self.hash_devices(database, devices)?)),
            targets,
            requested_at: self.context.now(),
            deadline: None,
            is_deferred: false,
            rows: BTreeMap::new(),
        })
    }

    /// Sets the deadline of `request`.
    fn schedule_rewrite(&self, request: &mut ErasureRequest, start: RewriteStart) {
        let delay = self.context.options.erasure_deadline.as_nanos();
        let delay = i64::try_from(delay).unwrap_or(i64::MAX);
        request.deadline = Some(Timestamp(request.requested_at.0.saturating_add(delay)));
        request.is_deferred = start == RewriteStart::Deferred;
    }

    /// Waits until the list of pending erasures has room. Fails with [`Error::Busy`] from `deadline`
    /// on.
    async fn wait_for_room(&self, deadline: tokio::time::Instant) -> Result<()> {
        let mut changes = self.metadata.subscribe();
        while tokio::time::Instant::now() < deadline {
            if self.metadata.state().erasures.has_room() {
                return Ok(());
            }
            if let Ok(changed) = tokio::time::timeout_at(deadline, changes.changed()).await {
                changed.map_err(|_| Error::ShuttingDown)?;
            }
        }
        Err(Error::Busy {
            resource: "the list of pending erasures".to_owned(),
            limit: MAX_PENDING_ERASURES,
        })
    }

    /// Waits until `is_done` holds for the erasure `id`, or until it is too old to be listed.
    async fn wait_until(&self, id: u64, is_done: fn(&Erasure) -> bool) -> Result<()> {
        let mut changes = self.metadata.subscribe();
        loop {
            let erasures = self.metadata.state().erasures.clone();
            if erasures.all().all(|job| job.id != id || is_done(job)) {
                return Ok(());
            }
            changes.changed().await.map_err(|_| Error::ShuttingDown)?;
        }
    }
}

impl ErasureScope<'_> {
    fn targets(&self, shard_map: &ShardMap, devices: &[String]) -> Vec<ErasureTarget> {
        let mut targets = Vec::new();
        for policy in &self.policies {
            let unaffected = shards_without(policy, shard_map, devices);
            let target = |table, position| ErasureTarget {
                database: policy.id,
                table,
                position,
                // Only the routing tag decides the shard.
                unaffected_shards: match position {
                    0 => unaffected.clone(),
                    _ => BTreeSet::new(),
                },
            };

            // One target covers the routing tag of all tables, unless it names no device in one.
            let is_uniform = policy.stored_tables().all(|table| {
                table.device_tag.is_routing() || table.column_by_id(ColumnId(0)).is_none()
            });
            targets.extend(is_uniform.then(|| target(None, 0)));

            for table in policy.stored_tables() {
                for tag in self.tags(policy, table) {
                    if let ColumnKind::Tag { position } = tag.kind
                        && (position > 0 || !is_uniform)
                    {
                        let ids = table.views.iter().map(|view| view.id).chain([table.id]);
                        targets.extend(ids.map(|id| target(Some(id), position)));
                    }
                }
            }
        }
        targets
    }
}

/// Returns the shards that have never held a row whose routing tag is one of `devices`.
fn shards_without(
    database: &DatabaseSchema,
    shard_map: &ShardMap,
    devices: &[String],
) -> BTreeSet<ShardId> {
    let hashes: Vec<u64> = devices
        .iter()
        .map(|device| routing_hash_of_tag(database.id, device))
        .collect();
    // A shard that comes from a split may still have files with the rows of its sibling.
    let unaffected = shard_map.ranges.iter().filter(|range| {
        let is_owned = |hash: &u64| (range.start..=range.last).contains(hash);
        range.version == Epoch(1) && !hashes.iter().any(is_owned)
    });
    unaffected.map(|range| range.shard).collect()
}
