//! Removes the devices from a restore's rows that this cluster has erased since the backup.
//!
//! Such an erasure would have deleted all rows that the backup has of its devices, whatever their
//! times. The block of ordinary writes is weaker: it ends with `ALLOW DEVICE`, and spares attributes.

use std::sync::Arc;

use model::device_tag::is_internal_table;
use model::point::KeyTags;
use model::{ColumnKind, DatabaseId, DatabaseSchema, DeviceTag, PointBatch, TableId, TableSchema};

use crate::state::ClusterState;
use crate::state::erasure_memory::DatabaseMemory;
use crate::state::erasure_scope::ErasureScope;
use crate::state::restores::RestoreJob;

/// The erasures that the backup of one table or view lacks.
pub(super) struct ErasedSeries<'a> {
    /// The memories that have such an erasure.
    memories: Vec<&'a Arc<DatabaseMemory>>,
    known_erasure: u64,
    /// The table, or the table of the view.
    table: &'a TableSchema,
    /// The positions of the tags by which an erasure selects the rows of the copy.
    device_positions: Vec<u16>,
    /// The ids of its policy and of itself in the backup.
    original: (DatabaseId, TableId),
    /// Whether this cluster still has that table.
    has_original: bool,
}

impl<'a> ErasedSeries<'a> {
    /// Finds the erasures for `table` of `policy`, which `job` has copied from `original`.
    pub(super) fn new(
        state: &'a ClusterState,
        job: &RestoreJob,
        policy: &'a DatabaseSchema,
        table: &'a TableSchema,
        original: (DatabaseId, TableId),
    ) -> ErasedSeries<'a> {
        let memories = state.erasure_memory.of(policy).map(|(_, memory)| memory);
        let memories = Vec::from_iter(memories.filter(|m| m.last_erasure > job.known_erasure));
        let table = table.view_source.as_deref().unwrap_or(table);

        let mut device_positions = Vec::new();
        if !memories.is_empty() {
            for tag in ErasureScope::new(&state.catalog, &job.name).tags(policy, table) {
                if let ColumnKind::Tag { position } = tag.kind {
                    device_positions.push(position);
                }
            }
        }
        ErasedSeries {
            has_original: !memories.is_empty() && state.catalog.table(original.1).is_some(),
            memories,
            known_erasure: job.known_erasure,
            table,
            device_positions,
            original,
        }
    }

    /// Returns the rows of `batch` that remain, if there are any.
    pub(super) fn remove_from(&self, batch: PointBatch) -> Option<PointBatch> {
        if self.memories.is_empty() {
            return Some(batch);
        }
        let erased = (0..batch.series()).map(|series| u32::from(self.contains(batch.key(series))));
        let erased = Vec::from_iter(erased);
        if !erased.contains(&1) {
            return Some(batch);
        }
        let mut parts = batch.split(&erased).into_iter();
        parts.find_map(|(is_erased, rows)| (is_erased == 0).then_some(rows))
    }

    /// Returns whether one of the erasures has selected the series `key`.
    fn contains(&self, key: &[u8]) -> bool {
        let tags = || {
            let values = (0..=u16::MAX).zip(KeyTags::new(key));
            values.filter_map(|(position, value)| Some((position, value.ok()??)))
        };
        let has_device = tags().any(|(position, _)| self.device_positions.contains(&position));

        tags().any(|(position, id)| {
            self.memories.iter().any(|memory| {
                let erasure = memory.find(&id).map(|device| device.erasure);
                erasure.is_some_and(|erasure| {
                    erasure > self.known_erasure
                        && (self.device_positions.contains(&position)
                            || self.has_used_tag(memory, erasure, position)
                            || (!has_device && self.may_name_devices(memory, position)))
                })
            })
        })
    }

    /// Returns whether `erasure` has selected the rows of the original by the tag at `position`. The
    /// device tag may have changed since the backup.
    fn has_used_tag(&self, memory: &DatabaseMemory, erasure: u64, position: u16) -> bool {
        let (policy, table) = self.original;
        memory.tags_of(erasure).is_some_and(|(_, tags)| {
            tags.contains(&(policy, Some(table), position))
                || (self.has_original && tags.contains(&(policy, None, position)))
        })
    }

    /// Returns whether the tag at `position` has the name of one that an erasure has used.
    fn may_name_devices(&self, memory: &DatabaseMemory, position: u16) -> bool {
        let mut columns = self.table.columns().iter();
        let tag = columns.find(|column| column.kind == ColumnKind::Tag { position });
        self.table.device_tag != DeviceTag::None
            && !is_internal_table(&self.table.name)
            && tag.is_some_and(|tag| memory.tag_names.contains(&tag.name))
    }
}
