//! Routing of a delete to the leaders of the shards that may have matching rows.
//!
//! Every attempt carries the id of the request, which a shard applies only once. A retry after a
//! leader change or a split therefore never removes rows that were written in between.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use model::{ShardId, TableId};
use storage::{Delete, DeletePredicate, DeleteScope, Entry, HashRange, WritePosition};

use super::{LeaderLocation, ShardRouter, with_deadline};
use crate::replica::late_rows::SavedPrefix;
use crate::rpc::call::{Json, peer_calls};
use crate::state::shard_map::ShardRange;
use crate::{Error, Result};

peer_calls! {
    /// Proposes an encoded log entry. The response is false if the hash range has changed.
    ForwardDelete(ShardId): "shards/N/delete" on Requests, Bytes => Json<bool>;
    /// Like [`ForwardDelete`], for a statement that has saved its rows.
    ForwardSavedDelete(ShardId): "shards/N/saved-delete" on Requests,
        Json<(Delete, SavedPrefix)> => Json<bool>;
    /// Returns the position after the rows of a table.
    GetWritePosition(ShardId): "shards/N/write-position" on Requests,
        Json<TableId> => Json<WritePosition>;
}

/// Maximum time to wait for the new shard map after a shard has reported a split.
pub(crate) const SPLIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to wait for the position of a shard, which the statement may not even need.
const POSITION_TIMEOUT: Duration = Duration::from_millis(250);

/// The position of one table in each shard, from before a statement has read it.
#[derive(Clone, Debug, Default)]
pub struct WritePositions(BTreeMap<ShardId, WritePosition>);

impl WritePositions {
    /// Returns the position in `shard`, or one before all rows.
    pub(crate) fn of(&self, shard: ShardId) -> WritePosition {
        self.0.get(&shard).copied().unwrap_or_default()
    }
}

/// The hidden table that has the rows of a delete, and the positions up to which it has them.
pub(crate) type SavedRows<'a> = (TableId, &'a WritePositions);

impl ShardRouter {
    /// Returns positions of `table` that every later linearizable read includes. A shard that does not
    /// respond in time has none, and would save all its matching rows again.
    pub(crate) async fn write_positions(&self, table: TableId) -> WritePositions {
        let position_in = |shard: ShardId| async move {
            let attempt = |location: LeaderLocation| async move {
                match location {
                    LeaderLocation::Local(replica) => Ok(replica.view().write_position(table)),
                    LeaderLocation::Remote(node) => {
                        let peers = self.context.require_peers(node)?;
                        peers.request(node, GetWritePosition(shard), &table).await
                    }
                }
            };
            let request = tokio::time::timeout(POSITION_TIMEOUT, self.with_leader(shard, attempt));
            Some((shard, request.await.ok()?.ok()?))
        };
        let positions = join_all(self.metadata.shards().into_iter().map(position_in)).await;
        WritePositions(positions.into_iter().flatten().collect())
    }

    /// Deletes the rows that match any of `predicates`, and returns once they are invisible.
    pub(crate) async fn delete(
        &self,
        id: u128,
        scope: DeleteScope,
        predicates: &[DeletePredicate],
    ) -> Result<()> {
        self.delete_saved(id, scope, predicates, None).await
    }

    /// Like [`delete`](Self::delete). Each shard first adds the matching rows that `saved` lacks.
    pub(crate) async fn delete_saved(
        &self,
        id: u128,
        scope: DeleteScope,
        predicates: &[DeletePredicate],
        saved: Option<SavedRows<'_>>,
    ) -> Result<()> {
        self.delete_in_ranges(id, scope, saved, |range: &ShardRange| {
            let range = HashRange {
                start: range.start,
                last: range.last,
                version: range.version,
            };
            let parts = predicates.iter().filter_map(|p| p.for_range(range));
            parts.collect()
        })
        .await
    }

    /// Like [`delete`](Self::delete), with the predicates that `predicates_for` returns for each
    /// shard. A shard without predicates is skipped.
    pub(crate) async fn delete_with(
        &self,
        id: u128,
        scope: DeleteScope,
        predicates_for: impl Fn(&ShardRange) -> Vec<DeletePredicate>,
    ) -> Result<()> {
        self.delete_in_ranges(id, scope, None, predicates_for).await
    }

    async fn delete_in_ranges(
        &self,
        id: u128,
        scope: DeleteScope,
        saved: Option<SavedRows<'_>>,
        predicates_for: impl Fn(&ShardRange) -> Vec<DeletePredicate>,
    ) -> Result<()> {
        let mut ranges = self.metadata.shard_map().ranges.clone();
        let generation = self.metadata.state().erasure_memory.generation;
        // Another round follows only a split that has completed meanwhile.
        while !ranges.is_empty() {
            // Validate all parts before the first is proposed (docs/design/guarantees.md#8).
            let mut requests = Vec::new();
            for range in ranges {
                let predicates = predicates_for(&range);
                let is_erasure = predicates.iter().any(DeletePredicate::is_erasure);
                let delete = Delete {
                    id,
                    arrived_at: self.context.now(),
                    range_version: range.version,
                    erasure_generation: if is_erasure { generation } else { 0 },
                    scope,
                    predicates,
                };
                delete.validate().map_err(Error::InvalidRequest)?;
                if !delete.predicates.is_empty() {
                    requests.push(self.delete_in_range(range, delete, saved));
                }
            }
            let remaining = join_all(requests).await.into_iter();
            ranges = remaining.collect::<Result<Vec<_>>>()?.concat();
        }
        Ok(())
    }

    /// Deletes from one shard. If it was split, returns the ranges to delete from instead.
    async fn delete_in_range(
        &self,
        range: ShardRange,
        delete: Delete,
        saved: Option<SavedRows<'_>>,
    ) -> Result<Vec<ShardRange>> {
        let shard = range.shard;
        let delete = &delete;
        // A partitioned leader may never respond.
        let deadline = self.leader_deadline();
        let attempt = |location| {
            with_deadline(
                shard,
                deadline,
                self.send_delete(shard, location, delete, saved),
            )
        };
        if self.with_leader(shard, attempt).await? {
            return Ok(Vec::new());
        }
        let stale = std::slice::from_ref(&range);
        if !self
            .metadata
            .wait_for_range_change(stale, SPLIT_TIMEOUT)
            .await
        {
            return Err(Error::RangeChanged { shard });
        }
        let mut parts = self.metadata.shard_map().ranges.clone();
        parts.retain(|part| part.start <= range.last && range.start <= part.last);
        Ok(parts)
    }

    async fn send_delete(
        &self,
        shard: ShardId,
        leader: LeaderLocation,
        delete: &Delete,
        saved: Option<SavedRows<'_>>,
    ) -> Result<bool> {
        let saved = saved.map(|(table, positions)| SavedPrefix {
            table,
            position: positions.of(shard),
            // Each attempt copies other rows.
            producer_id: self.context.new_id(),
        });
        let node = match leader {
            LeaderLocation::Local(replica) => return replica.delete(delete.clone(), saved).await,
            LeaderLocation::Remote(node) => node,
        };
        let peers = self.context.require_peers(node)?;
        if let Some(saved) = saved {
            let request = (delete.clone(), saved);
            return peers
                .request(node, ForwardSavedDelete(shard), &request)
                .await;
        }

        let mut entry = Vec::new();
        Entry::Delete(delete.clone()).encode(&mut entry);
        peers
            .request(node, ForwardDelete(shard), &entry.into())
            .await
    }

    /// Proposes a delete that another node has forwarded.
    pub(crate) async fn handle_delete(&self, shard: ShardId, body: Bytes) -> Result<bool> {
        let Ok(Entry::Delete(delete)) = Entry::decode(&body) else {
            return Err(Error::peer_failed("a peer", "invalid delete entry"));
        };
        let slot = self.replicas.require(shard)?;
        slot.replica()?.delete(delete, None).await
    }
}
