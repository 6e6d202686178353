//! The erasures that the snapshots of a backup lack (docs/design/reasons.md#backups).
//!
//! An erasure may complete while the backup runs, or be requested afterwards. Both kinds become
//! pending in the index, and the restore appends every pending erasure to the shards that lack it.
//! The hashes of a completed erasure come from the memory of erased devices.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::time::DAY;
use model::{Catalog, Column, ColumnKind, DatabaseSchema, TableSchema, Timestamp};
use storage::tombstone::device_hash;

use super::index::BackupIndex;
use crate::Result;
use crate::state::ClusterState;
use crate::state::erased_devices::ErasedDevices;
use crate::state::erasure_memory::ErasedTags;
use crate::state::erasure_scope::ErasureScope;
use crate::state::erasures::{Erasure, ErasureRequest, ErasureTarget, MAX_PENDING_ERASURES};

/// The erasures that were requested after a backup.
#[derive(Clone, Copy, Debug)]
pub struct LaterErasures {
    /// The start of the restored backup.
    pub from: Timestamp,
    /// The start of the cluster's newest backup, which knows every erasure before that.
    pub until: Timestamp,
    /// Number of erasures that are applied.
    pub applied: usize,
    /// Number of hashed ids in them.
    pub devices: usize,
    /// Number of erasures whose devices the newest backup does not know.
    pub unknown: usize,
    /// The cluster's `erasure_memory` in nanoseconds.
    pub memory_ns: i64,
}

/// Completed erasures of one database that selected their rows by the same tags.
struct ErasureGroup {
    /// The id and the time of the latest one.
    last: (u64, Timestamp),
    devices: ErasedDevices,
}

impl BackupIndex {
    /// Makes the erasures pending again that have completed since the state was `earlier`, and that
    /// a snapshot lacks. If their devices are not known, removes those snapshots instead.
    pub(super) fn reconcile_erasures(&mut self, earlier: &ClusterState) -> Result<()> {
        let first = earlier.erasures.last_completed().unwrap_or(0) + 1;
        let erasures = self.metadata.erasures.clone();
        let is_new = |job: &&Erasure| job.id >= first && job.completed_at.is_some();
        let Some(last) = erasures.all().filter(is_new).last() else {
            return Ok(());
        };

        // A shard applies erasures in order, so one that has the last has them all.
        let mut outdated = BTreeSet::new();
        for snapshot in &self.shards {
            if !snapshot.manifest.has_erasure(last.request.request_id)? {
                outdated.insert(snapshot.shard);
            }
        }
        if outdated.is_empty() {
            return Ok(());
        }

        let memory = &self.metadata.erasure_memory;
        let is_known = |job: &&Erasure| memory.has_erasure(job.id);
        let known = erasures.all().filter(is_new).filter(is_known).count();
        let can_repeat = known == (first..=last.id).count()
            && erasures.last_id() - first < MAX_PENDING_ERASURES as u64;
        if !can_repeat {
            self.shards.retain(|s| !outdated.contains(&s.shard));
            return Ok(());
        }

        // Each keeps its request id, by which the shards that have applied it recognize it.
        let state = &self.metadata;
        let jobs = pending_again(state, first, &state.catalog, TombstoneScope::PerErasure);
        Arc::make_mut(&mut self.metadata.erasures).replace_from(first, jobs);
        Ok(())
    }

    /// Purges the saved changes that a pending erasure covers if a snapshot lacks it, and returns their
    /// number. They may have its ids in any tag or text field, where its hashes cannot select them.
    pub(super) fn purge_unchecked_changes(&mut self) -> Result<usize> {
        let erasures = self.metadata.erasures.clone();
        let mut count = 0;
        for job in erasures.pending() {
            for snapshot in &self.shards {
                if !snapshot.manifest.has_erasure(job.request.request_id)? {
                    count += self.metadata.purge_saved_changes(&job.request);
                    break;
                }
            }
        }
        Ok(count)
    }

    /// Adds the erasures that only `newest` knows, and takes over its memory of erased devices.
    /// `newest` is the latest backup of the same cluster, or `None` if this one is.
    pub fn add_later_erasures(&mut self, newest: Option<BackupIndex>) -> LaterErasures {
        let settings = newest.as_ref().unwrap_or(self);
        let mut summary = LaterErasures {
            from: self.started_at,
            until: settings.started_at,
            applied: 0,
            devices: 0,
            unknown: 0,
            memory_ns: settings.erasure_memory_ns.unwrap_or(DEFAULT_MEMORY_NS),
        };
        let known_through = self.metadata.erasures.last_id();
        let newest = newest.map(|index| index.metadata);
        let Some(newest) = newest.filter(|state| state.erasures.last_id() >= known_through) else {
            return summary;
        };

        let first = known_through + 1;
        let completed = first..=newest.erasures.last_completed().unwrap_or(0);
        let memory = &newest.erasure_memory;
        summary.unknown = completed.filter(|&id| !memory.has_erasure(id)).count();
        summary.applied = (newest.erasures.last_id() - known_through) as usize - summary.unknown;

        let state = &mut self.metadata;
        let mut jobs = pending_again(&newest, first, &state.catalog, TombstoneScope::PerDatabase);
        // Shards recognize only so many pending erasures. The last one determines the next id.
        if state.erasures.pending().count() + jobs.len() > MAX_PENDING_ERASURES {
            jobs.retain(|job| job.request.devices.is_some() || job.id == newest.erasures.last_id());
        }

        let devices = jobs.iter().filter_map(|job| job.request.devices.as_ref());
        summary.devices = devices.map(|devices| devices.hashes.len()).sum();
        // The records may have fields that the version of the restored backup lacks.
        if !jobs.is_empty() {
            state.raise_version(newest.version);
        }
        Arc::make_mut(&mut state.erasures).replace_from(first, jobs);
        state.erasure_memory = newest.erasure_memory;
        Arc::make_mut(&mut state.erasure_memory).adapt_to(&state.catalog);
        summary
    }
}

/// The default of `erasure_memory`, for backups that do not record the setting.
const DEFAULT_MEMORY_NS: i64 = 90 * DAY;

/// The number of tombstones that completed erasures get.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TombstoneScope {
    /// One each.
    PerErasure,
    /// One for all that have the same database and tags. It belongs to the latest of them.
    PerDatabase,
}

/// Returns the erasures of `source` from the id `first` on, as pending ones for the tables of
/// `catalog`. Those that were complete are due at once.
fn pending_again(
    source: &ClusterState,
    first: u64,
    catalog: &Catalog,
    tombstones: TombstoneScope,
) -> Vec<Erasure> {
    let targets =
        |name: &str, tags: &ErasedTags| find_targets(catalog, &source.catalog, name, tags);

    let mut jobs = BTreeMap::new();
    for job in source.erasures.all().filter(|job| job.id >= first) {
        let mut job = job.clone();
        // With the same catalog, the targets of a pending erasure are still exact.
        if job.completed_at.take().is_none() && tombstones == TombstoneScope::PerDatabase {
            job.request.targets = targets(&job.request.database_name, &job.request.tags());
        }
        jobs.insert(job.id, job);
    }

    let completed = first..=source.erasures.last_completed().unwrap_or(0);
    for (name, memory) in source.erasure_memory.all() {
        let mut groups: BTreeMap<(u64, Option<u64>), ErasureGroup> = BTreeMap::new();
        for device in memory.devices().filter(|d| completed.contains(&d.erasure)) {
            let tags_since = memory.tags_of(device.erasure).map_or(0, |(since, _)| since);
            let erasure = (tombstones == TombstoneScope::PerErasure).then_some(device.erasure);
            let group = groups.entry((tags_since, erasure));
            let group = group.or_insert_with(|| ErasureGroup {
                last: (device.erasure, device.erased_at),
                devices: ErasedDevices::new(memory.key, &[]),
            });
            group.last = group.last.max((device.erasure, device.erased_at));
            group.devices.hashes.insert(device.hash);
        }

        for ErasureGroup { last, devices } in groups.into_values() {
            let (id, requested_at) = last;
            // The oldest erasures are no longer listed.
            let job = jobs.entry(id).or_insert_with(|| Erasure {
                id,
                request: ErasureRequest {
                    request_id: device_hash(memory.key, &id.to_string()),
                    database_name: name.clone(),
                    devices: None,
                    targets: Vec::new(),
                    requested_at,
                    deadline: Some(requested_at),
                    is_deferred: false,
                    rows: BTreeMap::new(),
                },
                device_count: devices.hashes.len() as u64,
                is_deleted: true,
                completed_at: None,
            });
            job.request.devices = Some(Arc::new(devices));
            if let Some((_, tags)) = memory.tags_of(id) {
                job.request.targets = targets(name, tags);
            }
        }
    }
    jobs.into_values().collect()
}

/// Translates an erasure in the database `name`, which selected rows by `tags`, to the tables of
/// `catalog`. `later` is a catalog from after the erasure.
///
/// Ids and positions never change, so the result does not depend on later names or device tags. A
/// table that was purged since may have been missed, and is searched by its own device tag.
fn find_targets(
    catalog: &Catalog,
    later: &Catalog,
    name: &str,
    tags: &ErasedTags,
) -> Vec<ErasureTarget> {
    let scope = ErasureScope::new(catalog, name);
    let mut targets = Vec::new();
    for policy in catalog.stored_databases() {
        let recorded = |table| {
            let own = tags.range((policy.id, table, 0)..=(policy.id, table, u16::MAX));
            own.map(|&(.., position)| position)
        };
        let is_covered = tags.iter().any(|&(database, ..)| database == policy.id)
            || scope.policies.iter().any(|other| other.id == policy.id);
        if !is_covered {
            continue;
        }

        let mut selected: BTreeMap<u16, Vec<&TableSchema>> = BTreeMap::new();
        for table in policy.stored_tables() {
            let mut positions: BTreeSet<u16> = recorded(Some(table.id)).collect();
            if positions.is_empty() && later.table(table.id).is_none() {
                positions.extend(scope.tags(policy, table).into_iter().filter_map(position));
            } else {
                positions.extend(recorded(None));
            }
            for position in positions.into_iter().filter(|&p| has_tag_at(table, p)) {
                selected.entry(position).or_default().push(table);
            }
        }

        for (position, tables) in selected {
            targets.extend(targets_at(policy, position, &tables));
        }
    }
    targets
}

/// Returns the targets for the tag at `position` in `tables` of `policy`, and in their views.
fn targets_at(
    policy: &DatabaseSchema,
    position: u16,
    tables: &[&TableSchema],
) -> Vec<ErasureTarget> {
    let target = |table| ErasureTarget {
        database: policy.id,
        table,
        position,
        unaffected_shards: BTreeSet::new(),
    };

    // Each target repeats all hashes, so use one if no other table has such a tag.
    let candidates = policy.stored_tables().filter(|t| has_tag_at(t, position));
    if candidates.count() == tables.len() {
        return vec![target(None)];
    }
    tables
        .iter()
        .flat_map(|table| table.views.iter().map(|view| view.id).chain([table.id]))
        .map(|id| target(Some(id)))
        .collect()
}

fn position(column: &Column) -> Option<u16> {
    match column.kind {
        ColumnKind::Tag { position } => Some(position),
        ColumnKind::Field(_) => None,
    }
}

fn has_tag_at(table: &TableSchema, wanted: u16) -> bool {
    let mut columns = table.columns().iter();
    columns.any(|column| position(column) == Some(wanted))
}
