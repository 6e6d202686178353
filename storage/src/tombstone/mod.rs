//! Deletes and the tombstones that they leave until compaction has removed their rows
//! (docs/design/reasons.md#deletes).
//!
//! A [`Delete`] entry seals the memtable, so every memtable and file is entirely before or entirely
//! after it in the write order. Its [`Tombstone`] hides the matching rows of the earlier ones, like
//! a range tombstone in RocksDB. The flush of the sealed memtable omits those rows and moves the
//! tombstone into the manifest. Compaction removes the rows from older files and records that in
//! [`FileMeta::deletes_applied`]. A tombstone is discarded once no file needs it.
//!
//! An `UPDATE` is a delete whose predicate has a [`FieldUpdate`]. It sets fields in the matching rows
//! of the earlier sources instead of hiding those rows, and is otherwise treated alike
//! (docs/design/reasons.md#deletes).

mod condition;
pub(crate) mod filter;
mod list;
pub(crate) mod tag_filter;
mod update;

use std::sync::Arc;

use model::{DatabaseId, Epoch, LogIndex, TableId, Timestamp};
use serde::{Deserialize, Serialize};

use self::condition::TimeBounds;
pub use self::condition::{Condition, TagPattern, device_hash};
pub(crate) use self::filter::TombstoneFilter;
pub use self::list::HashedTag;
pub(crate) use self::list::{ErasureDigest, TombstoneList};
pub use self::update::FieldUpdate;
use crate::file_meta::FileMeta;
use crate::hash_range::HashRange;
pub use crate::time_set::TimeSet;

/// Number of pending tombstones at which a shard refuses deletes. Erasures are counted separately
/// from other deletes, here and in the next limit.
pub const MAX_PENDING_TOMBSTONES: usize = 1_000;
/// Total encoded size of the pending tombstones, in bytes, at which a shard refuses deletes.
pub const MAX_PENDING_TOMBSTONE_BYTES: usize = 16 << 20;
/// Maximum encoded size of the predicates of one delete, in bytes.
const MAX_DELETE_BYTES: usize = 8 << 20;
/// Maximum nesting of a condition. Each level takes two of the 128 that the JSON parser accepts.
const MAX_CONDITION_DEPTH: usize = 32;

/// The rows to delete from one table, or from all tables of a database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletePredicate {
    /// The database.
    pub database: DatabaseId,
    /// The table, or `None` for every table of the database.
    pub table: Option<TableId>,
    /// The condition that the rows meet.
    pub condition: Condition,
    /// If set, the rows remain and these fields are set in them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update: Option<FieldUpdate>,
}

impl DeletePredicate {
    /// Returns whether the predicate refers to this table.
    pub fn targets(&self, database: DatabaseId, table: TableId) -> bool {
        self.database == database && self.table.is_none_or(|target| target == table)
    }

    /// Returns whether the predicate erases devices.
    pub fn is_erasure(&self) -> bool {
        matches!(self.condition, Condition::DeviceHashes { .. }) && self.update.is_none()
    }

    /// Returns the part of the predicate for the shard with `range`, or `None` if no row of that
    /// shard can match.
    pub fn for_range(&self, range: HashRange) -> Option<DeletePredicate> {
        Some(DeletePredicate {
            database: self.database,
            table: self.table,
            condition: self.condition.restrict(self.database, range)?,
            update: self.update.clone(),
        })
    }
}

/// The rows that a delete can reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeleteScope {
    /// The rows that queries return. Those that retention hides may return, or be the only source
    /// of a view's history; see [`Shard::exclude_hidden_rows`](crate::Shard::exclude_hidden_rows).
    VisibleRows,
    /// All stored rows.
    AllRows,
}

/// The part of a delete request that belongs to one shard, as an entry of its log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delete {
    /// Identifies the request. A repeat within 24 hours, or any repeat of a pending erasure, has no
    /// effect, so that it does not remove rows that were written in between.
    pub id: u128,
    /// Arrival time of the request by the leader's clock. Determines when `id` is forgotten.
    pub arrived_at: Timestamp,
    /// The version of the shard's hash range that was used to route the request.
    pub range_version: Epoch,
    /// For an erasure, the lowest [`ShardWrite::erasure_generation`](crate::ShardWrite) that the
    /// shard accepts afterwards (docs/design/reasons.md#erasure).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub erasure_generation: u64,
    /// The rows that it can reach. The leader narrows the predicates to them.
    pub scope: DeleteScope,
    /// A row is deleted if it matches any of these.
    pub predicates: Vec<DeletePredicate>,
}

fn is_zero(value: &u64) -> bool {
    *value == 0
}

impl Delete {
    /// Checks that every replica will be able to store and decode the entry.
    ///
    /// # Errors
    ///
    /// Returns a message for the client if the predicates are too large or too deeply nested.
    pub fn validate(&self) -> Result<(), String> {
        let mut depths = self.predicates.iter().map(|p| p.condition.depth());
        if depths.any(|depth| depth > MAX_CONDITION_DEPTH) {
            return Err(format!(
                "the condition is nested more than {MAX_CONDITION_DEPTH} levels deep; simplify it"
            ));
        }
        match encoded_bytes(&self.predicates) {
            ..=MAX_DELETE_BYTES => Ok(()),
            bytes => Err(format!(
                "the statement is too large: its list of series and rows takes {bytes} bytes on one \
                 shard (limit {MAX_DELETE_BYTES}); change fewer rows at once, or select them by tags \
                 and time"
            )),
        }
    }
}

fn encoded_bytes(predicates: &[DeletePredicate]) -> usize {
    let json = serde_json::to_vec(predicates).expect("serializing to memory cannot fail");
    json.len()
}

/// An applied delete whose rows may still be in a memtable or file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredTombstone")]
pub struct Tombstone {
    /// The log index of the delete. Rows that were written later are unaffected.
    pub index: LogIndex,
    /// The id of the delete.
    pub id: u128,
    /// A row is deleted if it matches any of these.
    pub predicates: Vec<DeletePredicate>,
    /// The time bounds of each predicate.
    #[serde(skip_serializing)]
    bounds: Vec<TimeBounds>,
    #[serde(skip_serializing)]
    bytes: usize,
}

/// Returns whether `tombstones` together are known to hide every row of `file` from `cutoff` on.
pub fn is_file_deleted(tombstones: &[Arc<Tombstone>], file: &FileMeta, cutoff: Timestamp) -> bool {
    TombstoneFilter::without_erasures(tombstones, file).hides_all(file, &(cutoff.0..=i64::MAX))
}

/// Returns the updates of `table` among `tombstones`, oldest first.
pub(crate) fn updates_of(
    tombstones: &[Arc<Tombstone>],
    table: TableId,
) -> impl Iterator<Item = &FieldUpdate> {
    let predicates = tombstones
        .iter()
        .flat_map(|tombstone| &tombstone.predicates);
    predicates
        .filter(move |predicate| predicate.table == Some(table))
        .filter_map(|predicate| predicate.update.as_ref())
}

/// The fields of a [`Tombstone`] that are not derived from others.
#[derive(Deserialize)]
struct StoredTombstone {
    index: LogIndex,
    id: u128,
    predicates: Vec<DeletePredicate>,
}

impl From<StoredTombstone> for Tombstone {
    fn from(stored: StoredTombstone) -> Tombstone {
        Tombstone::new(stored.index, stored.id, stored.predicates)
    }
}

impl Tombstone {
    /// Creates the tombstone of the delete `id` at log index `index`.
    pub fn new(index: LogIndex, id: u128, predicates: Vec<DeletePredicate>) -> Tombstone {
        Tombstone {
            index,
            id,
            bounds: predicates.iter().map(|p| p.condition.bounds()).collect(),
            bytes: encoded_bytes(&predicates),
            predicates,
        }
    }

    /// Returns the encoded size of the predicates in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the tombstone erases devices.
    pub fn is_erasure(&self) -> bool {
        self.predicates.iter().any(DeletePredicate::is_erasure)
    }

    /// Returns whether `file` may contain rows that this tombstone hides or updates.
    pub fn applies_to(&self, file: &FileMeta) -> bool {
        self.predicates_for(file).next().is_some()
    }

    /// Returns the positions of the predicates that may hide rows of `file`.
    fn predicates_for(&self, file: &FileMeta) -> impl Iterator<Item = usize> {
        let is_older = file.to < self.index && file.deletes_applied < Some(self.index);
        let candidates = if is_older { self.predicates.len() } else { 0 };
        (0..candidates).filter(move |&position| {
            let predicate = &self.predicates[position];
            // A mask describes the earlier rows of its series too.
            let has_masks_to_update = file.has_field_masks && predicate.update.is_some();
            let first = if has_masks_to_update {
                i64::MIN
            } else {
                file.min_time
            };
            let times = first..=file.max_time;
            predicate.targets(file.database, file.table)
                && self.bounds[position].possible.overlaps(&times)
                && predicate
                    .condition
                    .may_match_keys(&file.min_key, &file.max_key)
        })
    }
}
