//! `ALTER TABLE`: commits the change, then fences off the old schema in every shard (decision 0032).

use futures::future::join_all;
use model::{TableChange, TableSchema};
use storage::Entry;

use super::catalog::CatalogService;
use crate::Result;
use crate::state::command::Command;

impl CatalogService {
    /// Applies one change to a table. No data is rewritten.
    ///
    /// # Errors
    ///
    /// Fails if the table does not permit the change or has been dropped.
    pub async fn alter_table(&self, table: &TableSchema, change: TableChange) -> Result<()> {
        let is_retention = matches!(change, TableChange::Retention(_));
        let command = Command::AlterTable {
            table: table.id,
            change,
        };
        let result = self.metadata.propose(command).await?;
        result.into_result(&table.name, Some(&table.name))?;

        let catalog = self.metadata.catalog();
        let Some((database, table)) = catalog.table(table.id) else {
            return Ok(());
        };
        if is_retention {
            self.retention.advance(Some(&database.name)).await?;
        }
        // Do this first, so that few requests meet the fence.
        self.metadata.wait_for_propagation().await;
        if !is_retention {
            self.fence_old_schemas(table).await;
        }
        Ok(())
    }

    /// Proposes the table's schema fence to every shard. Failures are only logged, because the
    /// change is committed, and a shard that is unavailable now gets the entry from its next leader.
    async fn fence_old_schemas(&self, table: &TableSchema) {
        let proposals = self.replicas.running_shards().into_iter().map(|shard| {
            let fence = Entry::SchemaFence {
                table: table.id,
                version: table.min_version,
            };
            self.router.propose(shard, fence)
        });
        for error in join_all(proposals)
            .await
            .into_iter()
            .filter_map(Result::err)
        {
            tracing::warn!(%error, "failed to propagate schema change to shard; will retry later");
        }
    }
}
