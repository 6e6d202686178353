//! Read access to the local copy of the cluster metadata.
//!
//! The copy may lag the metadata group. Call `MetadataClient::refresh` first if every committed
//! change must be visible.

use std::sync::Arc;
use std::time::Duration;

use model::{Catalog, Cutoffs, DatabaseSchema, NodeId, ShardId, Timestamp};
use tokio::time::Instant;

use crate::ClusterVersion;
use crate::metadata::MetadataClient;
use crate::state::node_info::NodeInfo;
use crate::state::operations::ShardOperation;
use crate::state::shard_map::{ShardMap, ShardRange};

impl MetadataClient {
    /// Returns the current local catalog of databases, tables and columns. Cheap to call.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.state().catalog.clone()
    }

    /// Returns the current local shard map. Cheap to call.
    pub fn shard_map(&self) -> Arc<ShardMap> {
        self.state()
            .shards
            .clone()
            .expect("a node only starts in a bootstrapped cluster")
    }

    /// Returns the version that all nodes of the cluster use.
    pub fn version(&self) -> ClusterVersion {
        self.state().version
    }

    /// Returns all shards of the cluster.
    pub fn shards(&self) -> Vec<ShardId> {
        self.shard_map()
            .ranges
            .iter()
            .map(|range| range.shard)
            .collect()
    }

    /// Returns all nodes in the local metadata, including dead ones.
    pub fn nodes(&self) -> Vec<NodeInfo> {
        self.state().nodes.values().cloned().collect()
    }

    /// Returns a node's record from the local metadata.
    pub fn node(&self, node: NodeId) -> Option<NodeInfo> {
        self.state().nodes.get(&node).cloned()
    }

    /// Returns a node's name, with a suffix if it was removed or replaced.
    pub fn display_name(&self, node: NodeId) -> String {
        self.state().display_name(node)
    }

    /// Returns the nodes that are being drained.
    pub fn draining_nodes(&self) -> Vec<NodeId> {
        self.state().draining().collect()
    }

    /// Returns the nodes that should hold a shard's replicas. The first is the preferred leader.
    pub fn replicas(&self, shard: ShardId) -> Vec<NodeId> {
        self.state()
            .placements
            .get(&shard)
            .map(|placement| placement.replicas.clone())
            .unwrap_or_default()
    }

    /// Returns the running and completed replica moves and shard splits.
    pub fn operations(&self) -> Vec<ShardOperation> {
        self.state().operations.operations().to_vec()
    }

    /// Returns whether the total schema size has reached its limit, so that no tables or columns
    /// can be added.
    pub fn has_full_schema(&self) -> bool {
        self.state().has_full_schema()
    }

    /// Returns the retention cutoff of a database that has, or once had, a retention period. Older
    /// rows are rejected on write.
    pub fn retention_cutoff(&self, database: &DatabaseSchema) -> Option<Timestamp> {
        self.state().write_cutoffs.get(database.id, None)
    }

    /// Returns the time before which retention hides the rows of a table, or else the minimum.
    pub fn hidden_before(&self, database: model::DatabaseId, table: model::TableId) -> Timestamp {
        self.state().expiries.of(database, table).hidden_before
    }

    /// Returns the time before which no undo of a shortened retention shows rows of `table` again.
    pub fn removed_before(&self, database: model::DatabaseId, table: model::TableId) -> Timestamp {
        self.state().expiries.of(database, table).removed_before
    }

    /// Returns the time before which retention has hidden or removed rows of `table`, also under an
    /// earlier, shorter period, or else the minimum.
    pub fn expired_before(&self, table: &model::TableSchema) -> Timestamp {
        let state = self.state();
        let hidden_before = state.expiries.of(table.database, table.id).hidden_before;
        let gap = state.retention_gaps.get(&table.id);
        gap.map_or(hidden_before, |gap| gap.removed_before.max(hidden_before))
    }

    /// Returns the time before which the scheduler deletes rows of `table`, if that is an alert
    /// history with a retention.
    pub fn history_cutoff(&self, table: &model::TableSchema) -> Option<Timestamp> {
        self.state().history_cutoff(table)
    }

    /// Returns the retention cutoffs, if a table of `database` has its own.
    pub fn table_cutoffs(&self, database: &DatabaseSchema) -> Option<Arc<Cutoffs>> {
        let cutoffs = &self.state().write_cutoffs;
        cutoffs.has_tables_of(database.id).then(|| cutoffs.clone())
    }

    /// Returns the names of the databases whose retention a restore has paused.
    pub fn paused_databases(&self) -> Vec<Arc<str>> {
        self.state().paused_databases()
    }

    /// Fails with [`Error::Unavailable`](crate::Error::Unavailable) if the database of `name`, which is
    /// `D` or `D/P`, is being restored. The catalog lacks it until then.
    pub fn ensure_not_restoring(&self, name: &str) -> crate::Result<()> {
        self.state().ensure_not_restoring(name)
    }

    /// Waits until the local shard map contains none of `ranges` in their given versions. Returns
    /// `false` on timeout.
    pub async fn wait_for_range_change(&self, ranges: &[ShardRange], timeout: Duration) -> bool {
        let mut metadata_changes = self.subscribe();
        let is_unchanged = |range: &ShardRange| {
            self.shard_map()
                .range_of_shard(range.shard)
                .is_some_and(|latest| latest.version == range.version)
        };
        let deadline = Instant::now() + timeout;
        while ranges.iter().any(is_unchanged) {
            if tokio::time::timeout_at(deadline, metadata_changes.changed())
                .await
                .is_err()
            {
                return false;
            }
        }
        true
    }
}
