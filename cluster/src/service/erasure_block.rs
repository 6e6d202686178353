//! The check that keeps erased devices out of a database (docs/design/reasons.md#erasure).
//!
//! The write path checks each body against an [`ErasureBlock`], and sends the generation of that
//! block with the rows. A shard that has applied a later erasure refuses them.
//!
//! An erasure could instead wait until every node has seen it. It would then depend on nodes
//! without data, and still miss a write that is delayed in the network.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use model::device_tag::is_internal_table;
use model::point::KeyTags;
use model::policy::split_policy;
use model::schema::sql_name;
use model::{Catalog, DatabaseId, DatabaseSchema, PointBatch, TableSchema, Timestamp};

use super::erasure::ErasureService;
use crate::state::ClusterState;
use crate::state::command::Command;
use crate::state::erased_devices::ErasedDevices;
use crate::state::erasure_memory::{DatabaseMemory, ErasureMemory, RememberedDevice};
use crate::state::erasure_scope::ErasureScope;
use crate::state::erasures::ErasureCommand;
use crate::{Error, Result};

/// The position of a statement or task among the erasures. It writes no row of a device that is
/// erased later. The default is that of a statement which is checked like any other write.
#[derive(Clone, Debug, Default)]
pub struct StatementStart {
    /// The last erasure that precedes the statement.
    after_erasure: Option<u64>,
    /// The databases that it reads.
    sources: BTreeSet<DatabaseId>,
}

/// The decision of an [`ErasureBlock`] on one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowVerdict {
    /// The row is stored.
    Store,
    /// The row is not stored, and its sender receives [`ErasureBlock::REASON`].
    Reject,
    /// The row is left out without an error. Its statement began before the erasure of its device,
    /// which would have removed the row.
    Skip,
}

/// The erasures that a write to one database must honor, as of one version of the metadata.
#[derive(Clone, Debug)]
pub struct ErasureBlock {
    memory: Arc<ErasureMemory>,
    /// `None` if no erasure concerns the write.
    rules: Option<BlockRules>,
}

#[derive(Clone, Debug)]
struct BlockRules {
    catalog: Arc<Catalog>,
    /// The target as of `catalog`, whose device tags are those that the erasures have used.
    policy: Arc<DatabaseSchema>,
    /// Whether the write is parsed with that same schema.
    is_schema_current: bool,
    /// The routing tag of the database, if the target is another policy with another routing tag.
    inherited_tag: Option<Arc<str>>,
    memories: Vec<Arc<DatabaseMemory>>,
    /// The memories of the other databases that the statement reads.
    source_memories: Vec<Arc<DatabaseMemory>>,
    /// For a statement, the last erasure that precedes it.
    after_erasure: Option<u64>,
    /// Whether one of the memories has a later erasure than that.
    is_overtaken: bool,
    /// The time of the latest erasure in `memories`.
    latest: Timestamp,
}

impl ErasureService {
    /// Returns the start of a statement that is about to read `sources`. Refresh the metadata first,
    /// or an erasure that has already returned may count as a later one.
    pub fn start_statement(&self, sources: BTreeSet<DatabaseId>) -> StatementStart {
        let state = self.metadata.state();
        // A read may return the rows of an erasure until every shard has deleted them.
        let jobs = state.erasures.all();
        let preceding = jobs.take_while(|job| job.is_deleted || sources.is_empty());
        StatementStart {
            after_erasure: Some(preceding.last().map_or(0, |job| job.id)),
            sources,
        }
    }

    /// Returns the block for a write to `policy`, from the local copy of the metadata.
    pub fn block(&self, policy: &Arc<DatabaseSchema>) -> ErasureBlock {
        ErasureBlock::new(&self.metadata.state(), policy, &StatementStart::default())
    }

    /// Like [`block`](Self::block), for a write of the statement that began at `start`.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if the statement reads tables, and the devices of an erasure that
    /// followed its start are not known.
    pub fn statement_block(
        &self,
        policy: &Arc<DatabaseSchema>,
        start: &StatementStart,
    ) -> Result<ErasureBlock> {
        let state = self.metadata.state();
        if start.has_missed_erasure(&state) {
            return Err(Error::Unavailable(
                "a device was erased while the statement ran, and is not remembered because \
                 erasure_memory has passed or the cluster is being upgraded: run the statement again"
                    .to_owned(),
            ));
        }
        Ok(ErasureBlock::new(&state, policy, start))
    }

    /// Returns the [generation](ErasureBlock::generation) that a block would have now.
    pub fn generation(&self) -> u64 {
        self.metadata.state().erasure_memory.generation
    }

    /// Returns whether the local memory of erased devices has changed since `block` was taken.
    pub fn is_outdated(&self, block: &ErasureBlock) -> bool {
        !Arc::ptr_eq(&block.memory, &self.metadata.state().erasure_memory)
    }

    /// Lets `database` and its policies accept the earlier rows of `devices` again. An id that is
    /// not blocked has no effect.
    ///
    /// # Errors
    ///
    /// [`Error::DatabaseNotFound`], or [`Error::InvalidRequest`] if `database` names a policy, there
    /// are too many devices, or the block of one is that of the database's original.
    pub async fn allow(&self, database: &str, devices: &[String]) -> Result<()> {
        if database.contains('/') || devices.len() > super::erasure::MAX_DEVICES {
            return Err(Error::InvalidRequest(format!(
                "ALLOW DEVICE takes a database and at most {} ids: leave out the retention policy, \
                 or use several statements",
                super::erasure::MAX_DEVICES
            )));
        }

        self.metadata.refresh().await?;
        let state = self.metadata.state().clone();
        let mut policies = ErasureScope::new(&state.catalog, database).policies;
        // A restored copy keeps the blocks of its own erasures.
        policies.retain(|policy| policy.is_within(database));
        if policies.is_empty() {
            let name = database.to_owned();
            return Err(Error::DatabaseNotFound { name });
        }

        for policy in &policies {
            ensure_not_blocked_by_original(&state, policy, devices)?;
        }

        let memory = &state.erasure_memory;
        let memories = policies.into_iter().flat_map(|policy| memory.of(policy));
        let keys: BTreeSet<_> = memories.map(|(name, memory)| (name, memory.key)).collect();
        for (name, key) in keys {
            let command = ErasureCommand::Allow {
                name: name.clone(),
                devices: Arc::new(ErasedDevices::remembered(key, devices)),
                through: memory.last_erasure,
            };
            self.metadata.propose(Command::Erasure(command)).await?;
        }
        Ok(())
    }
}

/// Fails if the restored copy `policy` has the block of one of `devices` from an original that still
/// exists. They share it, so lifting it would also admit the erased rows there.
fn ensure_not_blocked_by_original(
    state: &ClusterState,
    policy: &DatabaseSchema,
    devices: &[String],
) -> Result<()> {
    for (name, memory) in state.erasure_memory.of(policy) {
        let original = split_policy(name).0;
        let is_shared = original != policy.base_name()
            && policy.is_copy_of(name, |_| false)
            && state.catalog.database(original).is_some();
        let mut remembered = devices.iter().filter_map(|id| memory.find(id));
        if is_shared && remembered.any(|device| !device.is_allowed) {
            return Err(Error::InvalidRequest(format!(
                "database '{}' shares the block of an erased device with its original \
                 '{original}': to lift it in both, run ALTER DATABASE {} ALLOW DEVICE",
                policy.base_name(),
                sql_name(original)
            )));
        }
    }
    Ok(())
}

impl StatementStart {
    /// Returns whether the statement may have read rows of an erasure that is not in the memory.
    fn has_missed_erasure(&self, state: &ClusterState) -> bool {
        let Some(after) = self.after_erasure.filter(|_| !self.sources.is_empty()) else {
            return false;
        };
        let memory = &state.erasure_memory;
        let is_source = |name: &str| {
            let mut policies = ErasureScope::new(&state.catalog, name).policies.into_iter();
            policies.any(|policy| self.sources.contains(&policy.id))
        };
        let known = after.max(memory.last_erasure);
        let mut unknown = state.erasures.all().filter(|job| job.id > known);
        after < memory.forgotten_through || unknown.any(|job| is_source(&job.request.database_name))
    }
}

impl ErasureBlock {
    /// The reason of a [rejection](RowVerdict::Reject). It names no device.
    pub const REASON: &str = "the row names an erased device, and is older than the erasure: \
                              discard it, or run ALTER DATABASE with ALLOW DEVICE and send it again";

    fn new(
        state: &ClusterState,
        policy: &Arc<DatabaseSchema>,
        start: &StatementStart,
    ) -> ErasureBlock {
        ErasureBlock {
            memory: state.erasure_memory.clone(),
            rules: BlockRules::new(state, policy, start),
        }
    }

    /// Returns the value for [`ShardWrite::erasure_generation`](crate::ShardWrite).
    pub fn generation(&self) -> u64 {
        self.memory.generation
    }

    /// Returns a value that changes whenever [`may_block_series`](Self::may_block_series) may
    /// return `true` for further series.
    pub fn version(&self) -> Option<(u64, u64)> {
        let rules = self.rules.as_ref()?;
        Some((self.memory.generation, rules.catalog.version))
    }

    /// Returns `false` if every row with this `time` is stored, whatever its device. The rows of
    /// attribute tables have no time.
    #[inline]
    pub fn may_block_time(&self, time: Option<Timestamp>) -> bool {
        self.rules
            .as_ref()
            .is_some_and(|rules| rules.is_overtaken || time.is_some_and(|time| time < rules.latest))
    }

    /// Returns whether only [`verdict`](Self::verdict) can decide on a row.
    #[inline]
    pub fn needs_whole_rows(&self) -> bool {
        let rules = self.rules.as_ref();
        rules.is_some_and(|rules| rules.is_overtaken || !rules.is_schema_current)
    }

    /// Returns `false` if every row of the series `key` is stored, unless the block
    /// [needs whole rows](Self::needs_whole_rows).
    pub fn may_block_series(&self, table: &TableSchema, key: &[u8]) -> bool {
        let Some(rules) = &self.rules else {
            return false;
        };
        let is_blocked = |id: Cow<'_, str>| find(&rules.memories, &id).any(|d| !d.is_allowed);
        let in_former_tags = rules
            .former_tags()
            .filter_map(|tag| tag_value(table, tag, key));
        let mut values = (0..=u16::MAX).zip(KeyTags::new(key));
        let is_in_erased_tag = values.any(|(position, value)| {
            let id = value.ok().flatten();
            id.is_some_and(|id| {
                rules
                    .find_in_tag(&id, table, position)
                    .any(|d| !d.is_allowed)
            })
        });
        let mut ids = rules.devices_of(table, key).chain(in_former_tags);
        is_in_erased_tag || ids.any(is_blocked)
    }

    /// Returns whether the device `id` was erased from the target after the statement began.
    pub fn was_erased_after_start(&self, id: &str) -> bool {
        self.rules.as_ref().is_some_and(|rules| {
            let after = rules.after_erasure.filter(|_| rules.is_overtaken);
            after.is_some_and(|after| is_erased_after(&rules.memories, id, after))
        })
    }

    /// Decides on a row of `table`, which need not exist. `tags` are its names and values, and
    /// `texts` the values of its string fields.
    pub fn verdict<'r>(
        &self,
        table: &str,
        time: Option<Timestamp>,
        tags: impl Iterator<Item = (&'r str, &'r str)> + Clone,
        texts: impl Iterator<Item = &'r str>,
    ) -> RowVerdict {
        let Some(rules) = &self.rules else {
            return RowVerdict::Store;
        };
        let value_of = |name: &Arc<str>| {
            let found = tags.clone().find(|(tag, _)| *tag == &**name);
            found.map(|(_, value)| value)
        };
        let ids = match rules.policy.tables.get(table) {
            Some(table) => [
                rules.policy.device_tag_in(table).and_then(value_of),
                rules.inherited_tag_in(table).and_then(value_of),
            ],
            None => [
                value_of(rules.policy.device_tag()).or_else(|| value_of(&rules.policy.routing_tag)),
                rules.inherited_tag.as_ref().and_then(value_of),
            ],
        };

        let lacks_device = ids == [None, None] && rules.may_have_devices(table);
        let former_tags = rules.former_tags().filter(|_| lacks_device);
        let in_former_tags = former_tags.filter_map(value_of);

        if let Some(after) = rules.after_erasure.filter(|_| rules.is_overtaken) {
            let in_source = |id: &str| is_erased_after(&rules.source_memories, id, after);
            let in_any = |id: &str| is_erased_after(&rules.memories, id, after) || in_source(id);
            if ids.into_iter().flatten().any(in_any) {
                return RowVerdict::Skip;
            }

            // The statement may have moved the id to a column in which no erasure would find it.
            let mut values = tags.clone().map(|(_, value)| value).chain(texts);
            if values.any(|value| in_source(value) || (lacks_device && in_any(value))) {
                return RowVerdict::Reject;
            }
        }

        let is_older = |device: &RememberedDevice| {
            !device.is_allowed && time.is_some_and(|time| time < device.erased_at)
        };
        let mut ids = ids.into_iter().flatten().chain(in_former_tags);
        let schema = rules.policy.tables.get(table);
        let schema = schema.filter(|_| rules.may_have_devices(table));
        let is_in_erased_tag = schema.is_some_and(|schema| {
            tags.clone().any(|(tag, id)| {
                let position = tag_position(schema, tag);
                position.is_some_and(|at| rules.find_in_tag(id, schema, at).any(is_older))
            })
        });
        if is_in_erased_tag || ids.any(|id| find(&rules.memories, id).any(is_older)) {
            RowVerdict::Reject
        } else {
            RowVerdict::Store
        }
    }

    /// Returns for each series of `batch`, which has passed the `earlier` block, whether its device
    /// has been erased since. Returns `None` if the rows need a new [`verdict`](Self::verdict).
    pub fn erased_since(&self, earlier: &ErasureBlock, batch: &PointBatch) -> Option<Vec<bool>> {
        let after = earlier.memory.last_erasure;
        let Some(rules) = self.rules.as_ref().filter(|rules| {
            has_erasure_after(&rules.memories, after)
                || has_erasure_after(&rules.source_memories, after)
        }) else {
            return Some(vec![false; batch.series()]);
        };
        if has_erasure_after(&rules.source_memories, after) {
            return None;
        }

        let (_, table) = rules.catalog.table(batch.table)?;
        let needs_device = rules.after_erasure.is_some() && rules.may_have_devices(&table.name);
        let is_erased = |series| {
            let key = batch.key(series);
            let mut ids = rules.devices_of(table, key).peekable();
            let is_known = ids.peek().is_some() || !needs_device;
            is_known.then(|| ids.any(|id| is_erased_after(&rules.memories, &id, after)))
        };
        (0..batch.series()).map(is_erased).collect()
    }
}

impl BlockRules {
    fn new(
        state: &ClusterState,
        target: &Arc<DatabaseSchema>,
        start: &StatementStart,
    ) -> Option<BlockRules> {
        let memory = &state.erasure_memory;
        let catalog = &state.catalog;
        let memories_of = |policy| memory.of(policy).map(|(_, memory)| memory.clone());
        let memories: Vec<_> = memories_of(target).collect();

        let mut source_memories = Vec::new();
        if start
            .after_erasure
            .is_some_and(|after| after < memory.last_erasure)
        {
            let sources = start.sources.iter();
            let sources = sources.filter_map(|&id| catalog.stored_database(id));
            source_memories.extend(sources.flat_map(|source| memories_of(source)));
            source_memories.retain(|source| !memories.iter().any(|own| Arc::ptr_eq(own, source)));
        }
        if memories.is_empty() && source_memories.is_empty() {
            return None;
        }

        let policy = catalog
            .database(&target.name)
            .filter(|policy| policy.id == target.id)
            .or_else(|| catalog.stored_database(target.id))
            .unwrap_or(target);
        let database = catalog.database(policy.base_name());
        let inherited_tag = database.map(|database| database.routing_tag.clone());
        let is_overtaken = start.after_erasure.is_some_and(|after| {
            has_erasure_after(&memories, after) || has_erasure_after(&source_memories, after)
        });
        let latest = memories.iter().map(|memory| memory.latest).max();
        Some(BlockRules {
            catalog: catalog.clone(),
            policy: policy.clone(),
            is_schema_current: Arc::ptr_eq(policy, target),
            inherited_tag: inherited_tag.filter(|tag| *tag != policy.routing_tag),
            memories,
            source_memories,
            after_erasure: start.after_erasure,
            is_overtaken,
            latest: latest.unwrap_or(Timestamp(i64::MIN)),
        })
    }

    /// Returns the further tag by which [`ErasureScope::tags`] selects the rows of `table`.
    fn inherited_tag_in(&self, table: &TableSchema) -> Option<&Arc<str>> {
        let tag = self.inherited_tag.as_ref();
        tag.filter(|_| table.device_tag.is_routing())
    }

    /// Returns the values in the series `key` by which an erasure selects rows of `table`.
    fn devices_of<'k>(
        &self,
        table: &TableSchema,
        key: &'k [u8],
    ) -> impl Iterator<Item = Cow<'k, str>> + use<'k> {
        let inherited = self.inherited_tag_in(table);
        let inherited = inherited.and_then(|tag| tag_value(table, tag, key));
        table.device_of(key).into_iter().chain(inherited)
    }

    /// Returns the tags that erasures have used, except the routing tag. They name the device of a
    /// row that has no other, for example after the restore of a backup from before their choice.
    fn former_tags(&self) -> impl Iterator<Item = &Arc<str>> {
        let names = self.memories.iter().flat_map(|memory| &memory.tag_names);
        names.filter(|name| **name != self.policy.routing_tag)
    }

    /// Returns the erasures of the device `id` that have removed the rows of `table` with that value
    /// in the tag at `position`. A restored table may have another device tag.
    fn find_in_tag<'m>(
        &'m self,
        id: &'m str,
        table: &'m TableSchema,
        position: u16,
    ) -> impl Iterator<Item = &'m RememberedDevice> {
        let memories = self.memories.iter();
        memories.filter_map(move |memory| memory.find_in_tag(id, table, position))
    }

    /// Returns whether a row of `table` without a device tag may belong to a device nevertheless.
    fn may_have_devices(&self, table: &str) -> bool {
        self.policy.device_tag_of(table).is_some() && !is_internal_table(table)
    }
}

/// Returns the value of `tag` in the series `key` of `table`.
fn tag_value<'k>(table: &TableSchema, tag: &str, key: &'k [u8]) -> Option<Cow<'k, str>> {
    let position = tag_position(table, tag)?;
    KeyTags::new(key).nth(usize::from(position))?.ok()?
}

/// Returns the position of `tag` in the series keys of `table`.
fn tag_position(table: &TableSchema, tag: &str) -> Option<u16> {
    match table.column(tag)?.kind {
        model::ColumnKind::Tag { position } => Some(position),
        model::ColumnKind::Field(_) => None,
    }
}

/// Returns the erasures of the device `id` in `memories`.
fn find<'m>(
    memories: &'m [Arc<DatabaseMemory>],
    id: &'m str,
) -> impl Iterator<Item = &'m RememberedDevice> {
    memories.iter().filter_map(move |memory| memory.find(id))
}

fn is_erased_after(memories: &[Arc<DatabaseMemory>], id: &str, erasure: u64) -> bool {
    find(memories, id).any(|device| device.erasure > erasure)
}

fn has_erasure_after(memories: &[Arc<DatabaseMemory>], erasure: u64) -> bool {
    memories.iter().any(|memory| memory.last_erasure > erasure)
}
