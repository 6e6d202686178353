//! The replicated cluster state and the effect of each command on it. Pure: no I/O and no clock.
//!
//! Database and table ids are never reused, even after a drop, because records in shard logs refer
//! to them.

mod alert_history;
mod alter_table;
pub(crate) mod backups;
pub(crate) mod claims;
pub(crate) mod command;
mod devices;
mod dropped;
pub(crate) mod erasure_memory;
pub(crate) mod erasure_scope;
pub(crate) mod erasures;
pub(crate) mod export_history;
pub(crate) mod id_forms;
pub(crate) mod issuers;
pub(crate) mod move_slots;
pub(crate) mod operations;
pub(crate) mod placement_policy;
pub(crate) mod policies;
pub(crate) mod replication;
pub(crate) mod restores;
pub(crate) mod retention;
pub(crate) mod saved_changes;
mod schema;
mod scope_tables;
mod shards;
pub(crate) mod table_locks;
pub(crate) mod tasks;
pub(crate) mod views;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use command::{Command, CommandResult};
use model::schema::MAX_COLUMNS_PER_TABLE;
use model::{Catalog, Cutoffs, DatabaseId, Expiries, NodeId, ShardId, TableId, Timestamp};
use serde::{Deserialize, Serialize};

use self::erasure_memory::ErasureMemory;
use self::erasures::Erasures;
use self::export_history::ExportHistory;
use self::node_info::{NodeInfo, NodeState};
use self::schema::database_size;
pub(crate) use self::schema::{alterable_table, missing_columns, table_size};
use self::shard_map::ShardMap;
pub(crate) use self::shards::{PendingSplit, Placement};
use crate::ClusterVersion;
use crate::auth::{MAX_TOKENS, Token};
use crate::state::operations::{OperationHistory, OperationKind, OperationState};

/// Number of database and table ids to skip in recovery, when the last allocated id is unknown.
/// Fewer shard ids are skipped, because operators type them and splits happen at most a few times
/// per minute.
const SKIPPED_IDS: u32 = 1 << 20;
const SKIPPED_SHARD_IDS: u32 = 100;
/// Minimum number of a table's column ids to skip in recovery.
const MIN_SKIPPED_COLUMN_IDS: usize = 1_000;

/// The cluster state as of one entry of the metadata log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ClusterState {
    /// The cluster id; `None` before bootstrap.
    pub(crate) cluster: Option<u128>,
    /// The ids of the clusters from which this one descends through whole restores.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) ancestors: Arc<BTreeSet<u128>>,
    /// The version that all nodes use.
    pub(crate) version: ClusterVersion,
    /// The shard map; `None` before bootstrap.
    pub(crate) shards: Option<Arc<ShardMap>>,
    /// Databases, tables and columns.
    pub(crate) catalog: Arc<Catalog>,
    /// The retention cutoffs that the shards apply.
    pub(crate) expiries: Arc<Expiries>,
    /// The earliest timestamp that each database and table accepts.
    pub(crate) write_cutoffs: Arc<Cutoffs>,
    /// The databases whose cutoffs have yet to move back, each with the generation that requires it.
    pub(crate) lengthened: Arc<BTreeMap<DatabaseId, u64>>,
    /// Incremented on every change of a retention.
    pub(crate) retention_generation: u64,
    /// The times whose rows were removed before a table's retention was lengthened.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) retention_gaps: Arc<BTreeMap<TableId, retention::RetentionGap>>,
    /// The last persisted time of the retention clock (`clock`).
    pub(crate) persisted_time: Option<Timestamp>,
    /// Access tokens by name.
    pub(crate) tokens: Arc<BTreeMap<Arc<str>, Arc<Token>>>,
    /// The issuers of device tokens, and the denied devices.
    #[serde(default)]
    pub(crate) issuers: issuers::Issuers,
    /// All nodes, including dead ones.
    pub(crate) nodes: Arc<BTreeMap<NodeId, NodeInfo>>,
    /// The desired placement of each shard.
    pub(crate) placements: Arc<BTreeMap<ShardId, Placement>>,
    /// The replication factor, provided that there are enough storage nodes.
    pub(crate) replication: u32,
    /// Splits in progress, by parent shard.
    pub(crate) splits: Arc<BTreeMap<ShardId, PendingSplit>>,
    /// Running and completed moves and splits.
    pub(crate) operations: Arc<OperationHistory>,
    /// The most recent backups, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) backups: Arc<Vec<backups::BackupRecord>>,
    /// The restored databases whose cutoffs do not advance until an operator resumes retention.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) paused_retention: Arc<BTreeSet<DatabaseId>>,
    /// The databases that are being restored.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) restores: Arc<restores::Restores>,
    /// The claims on the object store. The first precedes the first upload.
    #[serde(default)]
    pub(crate) claims: Arc<claims::Claims>,
    /// Pending and recently completed erasures.
    #[serde(default, skip_serializing_if = "Erasures::is_empty")]
    pub(crate) erasures: Arc<Erasures>,
    /// The devices whose earlier rows are rejected.
    #[serde(default, skip_serializing_if = "ErasureMemory::is_unused")]
    pub(crate) erasure_memory: Arc<ErasureMemory>,
    /// The total number of rows that erasures have counted in each table.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) erased_rows: Arc<BTreeMap<TableId, u64>>,
    /// The marks that exports have left.
    #[serde(default, skip_serializing_if = "ExportHistory::is_empty")]
    pub(crate) export_history: Arc<ExportHistory>,
    /// Scheduled tasks, such as continuous queries.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) tasks: Arc<tasks::Tasks>,
    /// The replications to other clusters.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) replications: Arc<replication::Replications>,
    /// The latest updates with an idempotency key, oldest first.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    pub(crate) keyed_updates: Arc<VecDeque<saved_changes::KeyedUpdate>>,
    /// The statements that hold or await the lock of each table, oldest first.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    table_locks: Arc<BTreeMap<TableId, Vec<table_locks::LockRequest>>>,
    /// The most recent results of commands with a request id, oldest first.
    recent_results: Arc<VecDeque<(u128, CommandResult)>>,
    /// The id of the latest entry in the list of dropped objects.
    last_dropped: u64,
    next_database: u32,
    next_table: u32,
    /// The lower bound for new shard ids.
    next_shard: u32,
    /// Total size of the catalog's tables and columns, per [`database_size`]. Computed by
    /// [`after_load`](ClusterState::after_load) and updated on each change.
    #[serde(skip)]
    schema_bytes: usize,
}

impl Default for ClusterState {
    fn default() -> ClusterState {
        ClusterState {
            cluster: None,
            ancestors: Arc::default(),
            version: ClusterVersion::OLDEST,
            shards: None,
            catalog: Arc::new(Catalog {
                next_table: 1,
                ..Catalog::default()
            }),
            expiries: Arc::default(),
            write_cutoffs: Arc::default(),
            lengthened: Arc::default(),
            retention_generation: 0,
            retention_gaps: Arc::default(),
            persisted_time: None,
            tokens: Arc::default(),
            issuers: issuers::Issuers::default(),
            nodes: Arc::default(),
            placements: Arc::default(),
            replication: 1,
            splits: Arc::default(),
            operations: Arc::default(),
            backups: Arc::default(),
            paused_retention: Arc::default(),
            restores: Arc::default(),
            claims: Arc::default(),
            erasures: Arc::default(),
            erasure_memory: Arc::default(),
            erased_rows: Arc::default(),
            export_history: Arc::default(),
            tasks: Arc::default(),
            replications: Arc::default(),
            keyed_updates: Arc::default(),
            table_locks: Arc::default(),
            recent_results: Arc::default(),
            last_dropped: 0,
            next_database: 1,
            next_table: 1,
            next_shard: 0,
            schema_bytes: 0,
        }
    }
}

impl ClusterState {
    /// Finishes a state that was loaded from disk or received from a peer. Recomputes derived
    /// fields.
    pub(crate) fn after_load(mut self) -> ClusterState {
        self.schema_bytes = self
            .catalog
            .stored_databases()
            .map(|database| database_size(database))
            .sum();
        self
    }

    /// Returns a node's name for display. Removed and replaced nodes are marked, since another node
    /// may have the same name.
    pub(crate) fn display_name(&self, node: NodeId) -> String {
        match self.nodes.get(&node) {
            Some(node) if node.is_removed => format!("{} (removed)", node.name),
            Some(node) if self.is_replaced(node.id) => format!("{} (replaced)", node.name),
            Some(node) => node.name.clone(),
            None => node.to_string(),
        }
    }

    /// Returns the nodes that may hold replicas: storage nodes, and nodes that restarted without
    /// the storage role but still have replicas to move away.
    pub(crate) fn replica_holders(&self) -> BTreeSet<NodeId> {
        let storage = self
            .nodes
            .values()
            .filter(|node| node.roles.storage)
            .map(|node| node.id);
        let placed = self
            .placements
            .values()
            .flat_map(|placement| placement.replicas.iter().copied());
        let moving = self
            .operations
            .operations()
            .iter()
            .filter(|operation| operation.state != OperationState::Done)
            .flat_map(|operation| operation.from.iter().copied());
        storage.chain(placed).chain(moving).collect()
    }

    /// Returns whether a node has been permanently removed.
    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.is_removed)
    }

    /// Returns the other nodes with the name of `node`: earlier or later disks of the same machine.
    pub(crate) fn namesakes<'a>(
        &'a self,
        node: &'a NodeInfo,
    ) -> impl Iterator<Item = &'a NodeInfo> {
        self.nodes
            .values()
            .filter(|other| other.name == node.name && other.id != node.id)
    }

    /// Returns whether another node has taken the name of `node`. It can take the name back by
    /// registering while that node is down.
    pub(crate) fn is_replaced(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| {
            node.state == NodeState::Gone
                && self
                    .namesakes(node)
                    .any(|other| other.state != NodeState::Gone)
        })
    }

    /// Returns the shards that are placed on `node` or are being moved away from it.
    pub(crate) fn shards_held_by(&self, node: NodeId) -> impl Iterator<Item = ShardId> {
        let holds = move |(shard, placement): &(&ShardId, &Placement)| {
            placement.replicas.contains(&node)
                || self
                    .operations
                    .possible_holders(**shard)
                    .any(|holder| holder == node)
        };
        self.placements
            .iter()
            .filter(holds)
            .map(|(shard, _)| *shard)
    }

    /// Returns the id and incarnation of every node that is not dead, in id order.
    pub(crate) fn live_incarnations(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.nodes
            .values()
            .filter(|node| node.state != NodeState::Gone)
            .map(|node| (node.id, node.incarnation))
    }

    /// Returns the nodes that are being drained.
    pub(crate) fn draining(&self) -> impl Iterator<Item = NodeId> {
        self.nodes
            .values()
            .filter(|node| node.state == NodeState::Draining)
            .map(|node| node.id)
    }

    /// Applies one command.
    pub(crate) fn apply(&mut self, command: &Command) -> CommandResult {
        let result = self.apply_command(command);
        self.add_since_columns();
        result
    }

    /// Applies a command, or a part of one, without its consequences for scopes.
    fn apply_command(&mut self, command: &Command) -> CommandResult {
        match command {
            Command::Bootstrap {
                cluster,
                shards,
                replication,
                nodes,
                version,
            } => {
                if self.cluster.is_none() {
                    self.cluster = Some(*cluster);
                    self.version = *version;
                    self.replication = *replication;
                    let storage: Vec<NodeId> = nodes
                        .iter()
                        .filter(|n| n.roles.storage)
                        .map(|n| n.id)
                        .collect();
                    self.nodes =
                        Arc::new(nodes.iter().map(|node| (node.id, node.clone())).collect());
                    self.placements = Arc::new(placement_policy::initial_placements(
                        shards,
                        &self.nodes,
                        &storage,
                        *replication,
                    ));
                    self.shards = Some(Arc::new(shards.clone()));
                }
                CommandResult::Done
            }
            Command::SetVersion {
                version,
                incarnations,
            } => {
                if !self.live_incarnations().eq(incarnations.iter().copied()) {
                    return CommandResult::PreconditionFailed;
                }
                self.raise_version(*version);
                CommandResult::Done
            }
            Command::Register(node) => self.register(node),
            Command::SetNodeState {
                node,
                expected_draining: Some(expected_draining),
                ..
            } if self
                .draining()
                .any(|other| other != *node && !expected_draining.contains(&other)) =>
            {
                CommandResult::PreconditionFailed
            }
            Command::SetNodeState { node, state, .. } => {
                match Arc::make_mut(&mut self.nodes).get_mut(node) {
                    Some(info) if info.is_removed => CommandResult::PreconditionFailed,
                    Some(info) => {
                        info.state = *state;
                        self.prune_dead_nodes();
                        CommandResult::Done
                    }
                    None => CommandResult::PreconditionFailed,
                }
            }
            Command::RemoveNode { node } => match Arc::make_mut(&mut self.nodes).get_mut(node) {
                Some(info) => {
                    (info.state, info.is_removed) = (NodeState::Gone, true);
                    self.prune_dead_nodes();
                    CommandResult::Done
                }
                None => CommandResult::PreconditionFailed,
            },
            Command::SetPlacement {
                shard,
                expected,
                replicas,
                requested_at,
            } => self.set_placement(*shard, expected, replicas, *requested_at),
            Command::CompleteMove {
                shard,
                replicas,
                at,
            } => {
                if self
                    .placements
                    .get(shard)
                    .is_some_and(|placement| placement.replicas == *replicas)
                {
                    Arc::make_mut(&mut self.operations).finish(OperationKind::Move, *shard, *at);
                }
                CommandResult::Done
            }
            Command::StartSplit {
                shard,
                at,
                version,
                requested_at,
            } => self.start_split(*shard, None, *at, *version, *requested_at),
            // The proposer has not yet seen that the split is recorded.
            Command::RestoreSplit { shard, child, .. }
                if self.splits.contains_key(shard) || self.has_shard(*child) =>
            {
                CommandResult::Done
            }
            Command::RestoreSplit {
                shard,
                child,
                at,
                version,
                requested_at,
            } => self.start_split(*shard, Some(*child), *at, *version, *requested_at),
            Command::CompleteSplit { shard, child, at } => self.complete_split(*shard, *child, *at),
            Command::CreateDatabase {
                name,
                routing_tag,
                retention_ns,
            } => self.create_database(name, routing_tag.as_ref(), *retention_ns),
            Command::AddColumns {
                database,
                tables,
                column_limit,
            } => self.add_columns(database, tables, *column_limit),
            Command::AlterColumn { database, change } => self.alter_column(database, change),
            Command::DeclareColumnOrder {
                database,
                table,
                time_position,
            } => self.declare_column_order(database, table, *time_position),
            Command::CreateAttributeTable {
                database,
                table,
                columns,
            } => self.create_attribute_table(database, table, columns),
            Command::DeclareTypes {
                database,
                table,
                types,
                addition,
            } => self.declare_types(database, table, types, addition),
            Command::SetDatabaseOptions { database, options } => {
                self.set_database_options(database, options)
            }
            Command::SetDeviceTag { database, tag } => self.set_device_tag(database, tag),
            Command::DropDatabase {
                name,
                window,
                request_id,
            } => self.apply_once(*request_id, |state| state.drop_database(name, *window)),
            Command::DropTable {
                database,
                table,
                window,
                request_id,
            } => self.apply_once(*request_id, |state| {
                state.drop_table(database, table, *window)
            }),
            Command::DropView {
                id,
                window,
                request_id,
            } => self.apply_once(*request_id, |state| state.drop_view(*id, *window)),
            Command::Undrop {
                id,
                name,
                now,
                request_id,
            } => self.apply_once(*request_id, |state| state.undrop(*id, name.as_ref(), *now)),
            Command::Purge {
                id,
                now,
                request_id,
            } => self.apply_once(*request_id, |state| state.purge(*id, *now)),
            Command::Change(command) => self.apply_change(command),
            Command::Policy(command) => self.apply_policy(command),
            Command::Retention(command) => self.apply_retention(command),
            Command::AlterTable { table, change } => self.alter_table(*table, change),
            Command::CreateView { source, view } => self.create_view(*source, view),
            Command::ReplaceView {
                replacement,
                request_id,
            } => self.apply_once(*request_id, |state| state.replace_view(replacement)),
            Command::CreatePlainView {
                database,
                view,
                or_replace,
                request_id,
            } => self.apply_once(*request_id, |state| {
                state.create_plain_view(*database, view, *or_replace)
            }),
            Command::DropPlainView { database, id } => self.drop_plain_view(*database, *id),
            Command::RecordBackup { progress, at } => self.record_backup(progress, *at),
            Command::MarkExport { writer } => {
                Arc::make_mut(&mut self.export_history).add(*writer);
                CommandResult::Done
            }
            Command::RecordLoss => {
                Arc::make_mut(&mut self.export_history).record_loss();
                self.rewind_restores();
                CommandResult::Done
            }
            Command::RecordClaim(claim) => {
                Arc::make_mut(&mut self.claims).record(*claim);
                CommandResult::Done
            }
            Command::AcceptClaims { through } => {
                Arc::make_mut(&mut self.claims).accept_through(*through);
                CommandResult::Done
            }
            Command::ResumeRetention => self.resume_retention(|_| true),
            Command::ResumeRetentionOf { policies } => {
                self.resume_retention(|id| policies.contains(&id))
            }
            Command::Restore(command) => self.apply_restore(command),
            Command::Erasure(command) => self.apply_erasure(command),
            Command::Task(command) => self.apply_task_command(command),
            Command::Replication(command) => self.apply_replication(command),
            Command::CreateToken { token } => match self.tokens.get(&token.name) {
                Some(existing) if **existing == *token => CommandResult::Done,
                Some(_) => CommandResult::TokenExists,
                None => self.put_token(token),
            },
            Command::ResetToken { token } => self.put_token(token),
            Command::RevokeToken { name } => self.revoke_token(name),
            Command::CreateIssuer(issuer) => {
                let result = self.issuers.create(issuer).into();
                self.undeclare_scope_tags(&issuer.database);
                result
            }
            Command::ChangeIssuer {
                name,
                change,
                request_id,
            } => self.apply_once(*request_id, |state| {
                state.issuers.change(name, change).into()
            }),
        }
    }

    /// Raises the cluster version to at least `version`, and gives the schemas the same meaning in it.
    pub(crate) fn raise_version(&mut self, version: ClusterVersion) {
        if self.version < ClusterVersion::DEFAULTS && version >= ClusterVersion::DEFAULTS {
            self.keep_tables_as_one_series();
            self.let_histories_follow_retention();
        }
        self.version = self.version.max(version);
    }

    /// Prepares the state for unsafe recovery, in which later changes and the `lost` nodes are
    /// lost. Skips all ids that may have been allocated, because shard entries and files may refer
    /// to them.
    pub(crate) fn prepare_recovery(&mut self, lost: &[NodeId]) {
        Arc::make_mut(&mut self.claims).may_be_incomplete = true;
        self.next_database += SKIPPED_IDS;
        self.next_table += SKIPPED_IDS;
        self.last_dropped += u64::from(SKIPPED_IDS);
        self.retention_generation += u64::from(SKIPPED_IDS);
        if self.version >= ClusterVersion::FLEETS {
            Arc::make_mut(&mut self.erasure_memory).generation += u64::from(SKIPPED_IDS);
        }
        // Growth can add two shards per node within minutes.
        self.next_shard = self.next_shard_id() + SKIPPED_SHARD_IDS.max(2 * self.nodes.len() as u32);
        let next_table = self.next_table;
        let has_replications = self.version >= ClusterVersion::SERVERS;
        let skipped_versions = u64::from(has_replications) * u64::from(SKIPPED_IDS);
        let catalog = self.catalog_mut();
        catalog.next_table = next_table;
        // Versions are the ids of replications.
        catalog.version += skipped_versions;
        for database in catalog
            .databases
            .values_mut()
            .chain(catalog.hidden_databases.values_mut())
        {
            let database = Arc::make_mut(database);
            for table in database
                .tables
                .values_mut()
                .chain(database.hidden_tables.values_mut())
            {
                // The limit that other nodes were configured with is unknown.
                let limit =
                    MAX_COLUMNS_PER_TABLE.max(table.columns().len() + MIN_SKIPPED_COLUMN_IDS);
                let table = Arc::make_mut(table);
                table.skip_lost_column_ids(limit);
                table.assume_large_values();
            }
        }
        for &node in lost {
            self.apply(&Command::RemoveNode { node });
        }
    }

    fn put_token(&mut self, token: &Token) -> CommandResult {
        if self
            .tokens
            .keys()
            .filter(|name| **name != token.name)
            .count()
            >= MAX_TOKENS
        {
            return CommandResult::TooManyTokens;
        }
        let checked = self
            .check_scope_table(token)
            .and_then(|()| self.check_since_name(token));
        if let Err(error) = checked {
            return CommandResult::Schema(error);
        }
        Arc::make_mut(&mut self.tokens).insert(token.name.clone(), Arc::new(token.clone()));
        if let Some(database) = token.database.as_ref().filter(|_| token.scope.is_some()) {
            self.undeclare_scope_tags(database);
        }
        CommandResult::Done
    }

    /// Revokes a token, unless it is the last admin token for all databases, which is needed to
    /// create tokens.
    fn revoke_token(&mut self, name: &Arc<str>) -> CommandResult {
        let Some(token) = self.tokens.get(name) else {
            return CommandResult::Done;
        };
        if token.is_admin_of_all()
            && !self
                .tokens
                .values()
                .any(|other| other.name != *name && other.is_admin_of_all())
        {
            return CommandResult::LastAdminToken;
        }
        Arc::make_mut(&mut self.tokens).remove(name);
        CommandResult::Done
    }

    /// Registers a node or updates its addresses.
    ///
    /// Any other node with the same name is marked dead, so that its replicas are rebuilt
    /// (docs/design/guarantees.md#13). It may return with its disk. A removed node is rejected and
    /// replaces no other node.
    fn register(&mut self, node: &NodeInfo) -> CommandResult {
        if self.is_removed(node.id) || node.max_cluster_version < self.version {
            return CommandResult::PreconditionFailed;
        }

        let nodes = Arc::make_mut(&mut self.nodes);
        for other in nodes
            .values_mut()
            .filter(|other| other.name == node.name && other.id != node.id)
        {
            other.state = NodeState::Gone;
        }

        let state = match nodes.get(&node.id) {
            // A node marked as dead was only unreachable, and becomes active again.
            Some(info) if info.state != NodeState::Gone => info.state,
            _ => NodeState::Active,
        };
        nodes.insert(
            node.id,
            NodeInfo {
                state,
                is_removed: false,
                ..node.clone()
            },
        );
        self.prune_dead_nodes();
        CommandResult::Done
    }

    /// Deletes the records of dead nodes without the storage role. Storage nodes are retained
    /// because replicas may refer to them.
    fn prune_dead_nodes(&mut self) {
        Arc::make_mut(&mut self.nodes)
            .retain(|_, node| node.roles.storage || node.state != NodeState::Gone);
    }
}

pub(crate) mod erased_devices;
pub mod node_info;
pub mod shard_map;
#[cfg(test)]
mod tests;
