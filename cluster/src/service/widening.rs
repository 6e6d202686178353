//! Widening of integer columns to float, without changing any stored value (decision 0027).
//!
//! A writer commits [`Alteration::RecordLargeValue`] before it writes an integer beyond 2^53, and
//! the metadata group accepts either that or the widening, whichever comes first. This covers
//! concurrent writers. Values from before cluster version 7 were not recorded, so the shards are
//! searched for one before a widening is proposed.
//!
//! ```text
//! POST /peer/v1/shards/N/large-integer   [table id, column id] -> such an integer, or null
//! ```

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use model::schema::{Alteration, ColumnChange};
use model::{ColumnId, ShardId, TableId};

use super::catalog::CatalogService;
use crate::data_dir::blocking::run_blocking;
use crate::routing::{LEADER_TIMEOUT, LeaderLocation};
use crate::rpc::ConnectionClass;
use crate::state::alterable_column;
use crate::state::command::Command;
use crate::{ClusterVersion, Error, Result};

impl CatalogService {
    /// Returns whether the cluster version permits [`alter_columns`](Self::alter_columns).
    pub fn can_alter_columns(&self) -> bool {
        self.metadata.version() >= ClusterVersion::V7
    }

    /// Commits changes to integer columns. A change has no effect if another one came first, so the
    /// caller must read the outcome from the catalog.
    ///
    /// # Errors
    ///
    /// A widening fails with a retryable error while a shard has no leader.
    pub async fn alter_columns(&self, database: &str, changes: &[ColumnChange]) -> Result<()> {
        let _guard = self.alter_lock.lock().await;
        let alterations = changes
            .iter()
            .map(|change| self.alter_column(database, change));
        join_all(alterations).await.into_iter().collect()
    }

    async fn alter_column(&self, database: &str, change: &ColumnChange) -> Result<()> {
        let catalog = self.metadata.catalog();
        let target = catalog
            .database(database)
            .and_then(|schema| alterable_column(schema, change));
        let Some(target) = target else {
            return Ok(());
        };
        let mut change = change.clone();
        if change.alteration == Alteration::WidenToFloat
            && let Some(value) = self.find_large_integer(target).await?
        {
            change.alteration = Alteration::RecordLargeValue(value);
        }
        let command = Command::AlterColumn {
            database: database.into(),
            change: change.clone(),
        };
        self.metadata
            .propose(command)
            .await?
            .into_result(database, None)?;

        let catalog = self.metadata.catalog();
        let column = catalog
            .table(target.0)
            .and_then(|(_, table)| table.column_by_id(target.1));
        if change.alteration == Alteration::WidenToFloat
            && column.is_some_and(|column| column.large_value.is_none() && !column.can_widen())
        {
            let table = &*change.table;
            let column = &*change.column;
            tracing::info!(database, table, column, "widened integer column to float");
        }
        Ok(())
    }

    /// Searches all shards for an integer beyond 2^53 in a column.
    async fn find_large_integer(&self, target: (TableId, ColumnId)) -> Result<Option<i128>> {
        loop {
            let shards = self.metadata.shards();
            let found =
                try_join_all(shards.iter().map(|&shard| self.search_shard(shard, target))).await?;
            // Some rows may be in a shard that this node did not know.
            self.metadata.refresh().await?;
            if self.metadata.shards() == shards {
                return Ok(found.into_iter().flatten().next());
            }
        }
    }

    async fn search_shard(
        &self,
        shard: ShardId,
        target: (TableId, ColumnId),
    ) -> Result<Option<i128>> {
        let search = self.router.with_leader(shard, |location| async move {
            let (LeaderLocation::Remote(node), Some(peers)) = (location, &self.context.peers)
            else {
                return self.search_local_replica(shard, target).await;
            };
            let path = format!("/peer/v1/shards/{shard}/large-integer");
            let body = serde_json::to_vec(&target).expect("serializing to memory cannot fail");
            let response = peers
                .call(node, ConnectionClass::Requests, &path, Bytes::from(body))
                .await?;
            serde_json::from_slice::<Option<i128>>(&response)
                .map_err(|e| Error::peer_failed(node, format!("invalid response: {e}")))
        });
        // A partitioned leader may never respond.
        tokio::time::timeout(2 * LEADER_TIMEOUT, search)
            .await
            .unwrap_or(Err(Error::NoLeader { shard }))
    }

    /// Searches the local replica of a shard, which must be its leader.
    pub(crate) async fn search_local_replica(
        &self,
        shard: ShardId,
        (table, column): (TableId, ColumnId),
    ) -> Result<Option<i128>> {
        let view = self.router.read(shard).await?;
        run_blocking(move || view.large_integer(table, column).map_err(Error::from)).await
    }
}
