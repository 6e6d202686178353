//! The cluster's part of `alluvium export`: the tables of a database, a fingerprint of each of their
//! days, and the erased devices (docs/design/reasons.md#exports). The client reads the rows with
//! queries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::try_join_all;
use model::device_tag::is_internal_table;
use model::{
    Column, ColumnKind, Cutoffs, DatabaseId, DatabaseSchema, DeviceTag, Epoch, ShardId, TableId,
    TableSchema, Timestamp,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use storage::manifest::Manifest;
use storage::tombstone::device_hash;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::backup::service::flush_and_snapshot;
use crate::context::NodeContext;
use crate::data_dir::blocking::run_blocking;
use crate::metadata::MetadataClient;
use crate::replica_manager::ReplicaManager;
use crate::routing::{LeaderLocation, ShardRouter};
use crate::rpc::call::{Json, peer_calls};
use crate::state::ClusterState;
use crate::state::command::Command;
use crate::state::erasure_memory::ErasedTags;
use crate::state::erasure_scope::ErasureScope;
use crate::state::erasures::Erasure;
pub use crate::state::export_history::{ExportHistory, ExportMark};
pub use crate::state::retention::RetentionGap;
use crate::{Error, Result};

peer_calls! {
    /// Flushes the shard, and describes the days of these tables.
    GetShardDays(ShardId): "shards/N/export-days" on Requests,
        Json<BTreeSet<TableId>> => Json<ShardDays>;
}

/// The tables of one retention policy, as an export needs to know them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExportPlan {
    /// The id of the cluster, as 32 hexadecimal digits.
    pub cluster: String,
    /// The id of the retention policy.
    pub policy: DatabaseId,
    /// The tables by name.
    pub tables: BTreeMap<String, TablePlan>,
    /// The names of all materialized views. They are not exported.
    pub materialized_views: BTreeSet<String>,
    /// The other retention policies of the database, as `DATABASE/POLICY`.
    #[serde(default)]
    pub other_policies: Vec<String>,
    /// The marks of all exports.
    #[serde(default)]
    pub history: ExportHistory,
    /// The state of the policy's erasures. A node of release 0.3 does not report it.
    #[serde(default)]
    pub erasures: Option<ErasureProgress>,
    /// The remembered devices of the erasures that the request has asked for.
    #[serde(default)]
    pub erased: Vec<ErasedGroup>,
}

/// The erasures that concern one retention policy. Their ids count those of the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureProgress {
    /// The id of the latest one, or 0.
    pub last: u64,
    /// No later query returns a row of the erasures up to this id.
    pub deleted_through: u64,
    /// Upper bounds for the id and the time of those whose devices are no longer remembered.
    pub last_forgotten: Option<(u64, Timestamp)>,
}

/// The devices of the erasures that selected their rows by the same tags.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ErasedGroup {
    /// The key of the hashes.
    key: u128,
    /// Sorted by hash.
    devices: Vec<ErasedDevice>,
    /// Those tags, for each table that is not purged yet.
    pub tables: BTreeMap<TableId, DeviceTags>,
    /// The names that device tags have had in any table.
    pub tag_names: BTreeSet<String>,
}

/// The latest erasure of one device.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ErasedDevice {
    hash: u128,
    /// The id of the erasure.
    pub erasure: u64,
    /// The time of its request.
    pub erased_at: Timestamp,
    /// Whether the database accepts the device's earlier rows again.
    pub is_allowed: bool,
}

impl ErasedGroup {
    /// Looks up the device `id`.
    pub fn find(&self, id: &str) -> Option<&ErasedDevice> {
        let hash = device_hash(self.key, id);
        let position = self.devices.binary_search_by_key(&hash, |d| d.hash);
        position.ok().map(|position| &self.devices[position])
    }

    /// Returns the id of the latest of the erasures.
    pub fn last_erasure(&self) -> u64 {
        self.devices.iter().map(|d| d.erasure).max().unwrap_or(0)
    }
}

/// The tags of a table in which an id makes an erasure remove the row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceTags {
    /// Those that the table has.
    pub columns: Vec<ExportColumn>,
    /// Whether an id in another column is of no concern, as with `device_tag = none`.
    pub ignores_other_columns: bool,
}

impl DeviceTags {
    fn new(table: &TableSchema, tags: Vec<&Column>) -> DeviceTags {
        DeviceTags {
            columns: tags.into_iter().map(ExportColumn::new).collect(),
            ignores_other_columns: table.device_tag == DeviceTag::None
                || is_internal_table(&table.name),
        }
    }
}

/// One table of an [`ExportPlan`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TablePlan {
    /// The id of the table, which is never reused.
    pub id: TableId,
    /// Whether the table has no `time`. All its rows are then in one day.
    pub is_attribute_table: bool,
    /// The tags in the order of the series key, and then the fields.
    pub columns: Vec<ExportColumn>,
    /// The cluster's time when the table was described.
    pub described_at: Timestamp,
    /// Queries may not return the rows before this time.
    pub expired_before: Timestamp,
    /// Increases when the table's retention changes.
    pub retention_generation: u64,
    /// The times whose rows were removed before the retention was lengthened.
    pub retention_gap: Option<RetentionGap>,
    /// The table's device tags. A node of release 0.3 does not report them.
    #[serde(default)]
    pub device_tags: Option<DeviceTags>,
    /// The total number of rows that erasures have counted in the table. The command of release 0.3
    /// lets it shrink by that many.
    #[serde(default)]
    pub erased_rows: u64,
    /// The part of `erased_rows` that queries may still return.
    #[serde(default)]
    pub erasing_rows: u64,
    /// The days that may have rows, in days since the Unix epoch. It is empty unless the plan is
    /// from [`ExportService::plan`].
    pub days: BTreeMap<i32, DaySummary>,
}

/// A tag or field of a [`TablePlan`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportColumn {
    /// The id of the column. One that is dropped and added again gets another.
    pub id: u16,
    /// The name of the column.
    pub name: String,
    /// `tag`, or the type of a field as in `system.columns`.
    pub kind: String,
}

impl ExportColumn {
    fn new(column: &Column) -> ExportColumn {
        ExportColumn {
            id: column.id.0,
            name: column.name.to_string(),
            kind: column.type_name().to_owned(),
        }
    }
}

/// The stored data of one UTC day of a table.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct DaySummary {
    /// A hash of the day's files and their tombstones. It changes whenever the rows do, and also
    /// in a compaction or a split.
    pub fingerprint: u64,
    /// The total size of those files in bytes.
    pub bytes: u64,
}

impl DaySummary {
    /// Adds data of this size, which `identity` distinguishes from any other.
    fn add(&mut self, identity: impl IntoIterator<Item = u64>, bytes: u64) {
        for number in identity {
            self.fingerprint = xxh3_64_with_seed(&number.to_le_bytes(), self.fingerprint);
        }
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

/// The days of some tables in one shard.
#[derive(Serialize, Deserialize)]
pub(crate) struct ShardDays {
    range_version: Epoch,
    hidden_before: Cutoffs,
    tables: BTreeMap<TableId, BTreeMap<i32, DaySummary>>,
}

impl ShardDays {
    fn new(manifest: &Manifest, selection: &BTreeSet<TableId>) -> ShardDays {
        let mut files: Vec<_> = manifest
            .files
            .values()
            .filter(|file| selection.contains(&file.table) && !file.is_last_values())
            .collect();
        // Paths are left out, so that a move to the object store changes nothing.
        files.sort_by_key(|file| (file.from, file.to, file.checksum));

        let mut tables = BTreeMap::<_, BTreeMap<_, DaySummary>>::new();
        for file in files {
            let mut identity = vec![file.from.0, file.to.0, file.checksum];
            let tombstones = manifest.tombstones.iter().filter(|t| t.applies_to(file));
            identity.extend(tombstones.map(|tombstone| tombstone.index.0));

            let days = tables.entry(file.table).or_default();
            for &day in file.days().iter() {
                let summary = days.entry(day).or_default();
                summary.add(identity.iter().copied(), file.bytes);
            }
        }

        ShardDays {
            range_version: manifest.range.version,
            hidden_before: manifest.cutoffs.hidden_before(),
            tables,
        }
    }

    /// Adds this shard's part of a table of `policy` to its plan.
    fn add_to(&self, plan: &mut TablePlan, policy: DatabaseId) {
        // A shard may still hide rows that the metadata shows again.
        let hidden_before = self.hidden_before.of(policy, plan.id);
        plan.expired_before = plan.expired_before.max(hidden_before);

        for (&day, part) in self.tables.get(&plan.id).into_iter().flatten() {
            let summary = plan.days.entry(day).or_default();
            summary.add([part.fingerprint], part.bytes);
        }
    }
}

/// Describes tables and their days for exports.
pub struct ExportService {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replicas: Arc<ReplicaManager>,
    pub(crate) router: Arc<ShardRouter>,
    /// The last mark that this process has added.
    pub(crate) last_mark: Mutex<Option<ExportMark>>,
}

impl ExportService {
    /// Describes the tables of `database` with these `names`, or all if there are none, without
    /// their days. A table that does not exist is left out. The result is linearizable. It lists
    /// the devices of the erasures after the id `erased_after`, if there is one.
    ///
    /// # Errors
    ///
    /// Fails if the database does not exist.
    pub async fn describe(
        &self,
        database: &str,
        names: &[String],
        erased_after: Option<u64>,
    ) -> Result<ExportPlan> {
        self.metadata.refresh().await?;
        let state = ClusterState::clone(&self.metadata.state());

        let not_found = || Error::DatabaseNotFound {
            name: database.to_owned(),
        };
        state.ensure_not_restoring(database)?;
        let policy = state.catalog.database(database).ok_or_else(not_found)?;
        let now = self.context.now();
        let scope = ErasureScope::new(&state.catalog, policy.base_name());
        let describe = |table: &TableSchema| {
            let device_tags = DeviceTags::new(table, scope.tags(policy, table));
            describe_table(&state, table, device_tags, now)
        };
        let tables = policy
            .tables
            .values()
            .filter(|table| names.is_empty() || names.iter().any(|name| **name == *table.name))
            .map(|table| (table.name.to_string(), describe(table)));
        let views = policy.views().map(|(_, view)| &view.definition.name);
        let policies = state.catalog.policies(policy.base_name()).into_iter();
        let other_policies = policies.filter(|other| other.id != policy.id);
        let erased = erased_after.map(|after| erased_groups(&state, &scope, policy, after));
        Ok(ExportPlan {
            erasures: Some(erasure_progress(&state, policy)),
            erased: erased.unwrap_or_default(),
            other_policies: other_policies.map(|other| other.qualified_name()).collect(),
            history: ExportHistory::clone(&state.export_history),
            cluster: format!("{:032x}", state.cluster.unwrap_or_default()),
            policy: policy.id,
            tables: tables.collect(),
            materialized_views: views.map(ToString::to_string).collect(),
        })
    }

    /// Adds a mark to the [history](ExportPlan::history).
    ///
    /// # Errors
    ///
    /// Fails if the metadata group has no leader.
    pub async fn mark(&self) -> Result<()> {
        self.metadata.refresh().await?;

        // A node without storage can outlive a rollback, and must not restore its lost marks.
        let history = self.metadata.state().export_history.clone();
        let last_mark = self.last_mark.lock().filter(|mark| history.contains(*mark));
        let new_writer = || self.context.id_generator.lock().next_id() as u64;
        let writer = last_mark.map_or_else(new_writer, |mark| mark.writer);

        self.metadata
            .propose(Command::MarkExport { writer })
            .await?;
        *self.last_mark.lock() = self.metadata.state().export_history.latest_of(writer);
        Ok(())
    }

    /// Like [`describe`](Self::describe), with the days. It flushes every shard, so the
    /// fingerprints cover every change that was acknowledged before the call.
    ///
    /// # Errors
    ///
    /// Also returns a retryable error if a shard fails or is split during the call.
    pub async fn plan(&self, database: &str, names: &[String]) -> Result<ExportPlan> {
        let mut plan = self.describe(database, names, None).await?;
        let selection = plan.tables.values().map(|table| table.id).collect();

        let map = self.metadata.shard_map();
        let requests = map.ranges.iter().map(|range| async {
            let shard = range.shard;
            let days = self.days_on_leader(shard, &selection).await?;
            if days.range_version != range.version {
                return Err(Error::Unavailable(format!(
                    "shard {shard} is being split; retry the export"
                )));
            }
            Ok(days)
        });

        for shard in try_join_all(requests).await? {
            for table in plan.tables.values_mut() {
                shard.add_to(table, plan.policy);
            }
        }
        Ok(plan)
    }

    async fn days_on_leader(
        &self,
        shard: ShardId,
        selection: &BTreeSet<TableId>,
    ) -> Result<ShardDays> {
        self.router
            .with_leader(shard, |location| async move {
                let LeaderLocation::Remote(node) = location else {
                    return self.local_days(shard, selection.clone()).await;
                };
                let peers = self.context.require_peers(node)?;
                peers.request(node, GetShardDays(shard), selection).await
            })
            .await
    }

    /// Flushes a shard that this node leads, and returns the days of the selected tables.
    pub(crate) async fn local_days(
        &self,
        shard: ShardId,
        selection: BTreeSet<TableId>,
    ) -> Result<ShardDays> {
        let snapshot = flush_and_snapshot(&self.replicas, shard).await?;
        run_blocking(move || Ok(ShardDays::new(&snapshot.to_portable(), &selection))).await
    }
}

fn erasure_progress(state: &ClusterState, policy: &DatabaseSchema) -> ErasureProgress {
    let memory = &state.erasure_memory;
    let is_forgotten = |job: &&Erasure| {
        let name = &job.request.database_name;
        let is_named = |other: &Arc<DatabaseSchema>| other.id == policy.id;
        !memory.has_erasure(job.id)
            && (policy.is_within(name)
                || state.catalog.database(name).is_some_and(is_named)
                || policy.is_copy_of(name, |_| false))
    };
    let listed = state.erasures.all().filter(is_forgotten).last();
    let listed = listed.map(|job| (job.id, job.request.requested_at));
    // The database of an erasure that is no longer listed is unknown.
    let unlisted = state.erasures.all().next().and_then(|oldest| {
        let id = memory.forgotten_through.min(oldest.id - 1);
        (id > 0).then_some((id, oldest.request.requested_at))
    });
    let last_forgotten = listed.or(unlisted);

    let remembered = memory.of(policy).map(|(_, memory)| memory.last_erasure);
    let last = remembered.chain(last_forgotten.map(|(id, _)| id)).max();
    let deleted = state.erasures.all().take_while(|job| job.is_deleted);
    ErasureProgress {
        last: last.unwrap_or(0),
        deleted_through: deleted.last().map_or(0, |job| job.id),
        last_forgotten,
    }
}

/// Returns the remembered devices of the erasures in `policy` whose id is above `after`.
fn erased_groups(
    state: &ClusterState,
    scope: &ErasureScope<'_>,
    policy: &DatabaseSchema,
    after: u64,
) -> Vec<ErasedGroup> {
    let mut groups = Vec::new();
    for (_, memory) in state.erasure_memory.of(policy) {
        let mut by_tags = BTreeMap::<Option<u64>, Vec<ErasedDevice>>::new();
        for device in memory.devices().filter(|device| device.erasure > after) {
            let tags_since = memory.tags_of(device.erasure).map(|(since, _)| since);
            by_tags.entry(tags_since).or_default().push(ErasedDevice {
                hash: device.hash,
                erasure: device.erasure,
                erased_at: device.erased_at,
                is_allowed: device.is_allowed,
            });
        }

        for (tags_since, mut devices) in by_tags {
            devices.sort_unstable_by_key(|device| device.hash);
            let recorded = tags_since.and_then(|id| memory.tags_of(id));
            let tables = policy.stored_tables().map(|table| {
                let tags = match recorded {
                    Some((_, tags)) => selected_tags(table, tags),
                    None => scope.tags(policy, table),
                };
                (table.id, DeviceTags::new(table, tags))
            });
            let defaults = [&policy.routing_tag, policy.device_tag()];
            let tag_names = memory.tag_names.iter().chain(defaults);
            groups.push(ErasedGroup {
                key: memory.key,
                devices,
                tables: tables.collect(),
                tag_names: tag_names.map(|name| name.to_string()).collect(),
            });
        }
    }
    groups
}

/// Returns the columns of `table` that are among `tags`.
fn selected_tags<'t>(table: &'t TableSchema, tags: &ErasedTags) -> Vec<&'t Column> {
    let mut columns = table.tags();
    columns.retain(|column| match column.kind {
        ColumnKind::Tag { position } => [Some(table.id), None]
            .into_iter()
            .any(|id| tags.contains(&(table.database, id, position))),
        ColumnKind::Field(_) => false,
    });
    columns
}

fn describe_table(
    state: &ClusterState,
    table: &TableSchema,
    device_tags: DeviceTags,
    now: Timestamp,
) -> TablePlan {
    let columns = table.tags().into_iter().chain(table.fields());
    let expiry = state.expiries.of(table.database, table.id);
    let erasing = state.erasures.pending().filter(|job| !job.is_deleted);
    TablePlan {
        id: table.id,
        is_attribute_table: table.is_attribute_table,
        columns: columns.map(ExportColumn::new).collect(),
        device_tags: Some(device_tags),
        described_at: now,
        expired_before: state
            .history_cutoff(table)
            .map_or(expiry.hidden_before, |time| time.max(expiry.hidden_before)),
        retention_generation: expiry.generation,
        retention_gap: state.retention_gaps.get(&table.id).copied(),
        erased_rows: state.erased_rows.get(&table.id).copied().unwrap_or(0),
        erasing_rows: erasing
            .filter_map(|job| job.request.rows.get(&table.id))
            .sum(),
        days: BTreeMap::new(),
    }
}
