//! Deletion of rows by tags and time (docs/design/reasons.md#deletes).

use std::sync::Arc;

use model::TableId;
use storage::{DeletePredicate, DeleteScope};

use crate::Result;
use crate::context::NodeContext;
use crate::routing::ShardRouter;
use crate::routing::delete::WritePositions;

/// Deletes rows from all shards.
pub struct DeleteService {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) router: Arc<ShardRouter>,
}

impl DeleteService {
    /// Deletes or updates the rows that match `predicates`. Returns once that is durable on a
    /// quorum and applied on every shard that may have such rows. Later writes are unaffected.
    ///
    /// `id` identifies the request, and defaults to a random one. A shard ignores an id that it has
    /// applied within the last 24 hours.
    ///
    /// # Errors
    ///
    /// A delete is atomic per shard. After a retryable error, any of the shards may have applied
    /// it. [`Error::Busy`](crate::Error::Busy) means that too many earlier deletes await
    /// compaction.
    pub async fn delete(
        &self,
        id: Option<u128>,
        scope: DeleteScope,
        predicates: Vec<DeletePredicate>,
    ) -> Result<()> {
        let id = id.unwrap_or_else(|| self.context.new_id());
        self.router.delete(id, scope, &predicates).await
    }

    /// Returns the positions of `table`. A statement takes them before it reads the rows to save.
    pub async fn write_positions(&self, table: TableId) -> WritePositions {
        self.router.write_positions(table).await
    }

    /// Like [`delete`](Self::delete), for visible rows that the hidden table `saved` has up to
    /// `positions`. Each shard adds the later ones to that table before it deletes them.
    ///
    /// # Errors
    ///
    /// Also fails if such a row has a column that `saved` lacks. Its shard then deletes nothing.
    pub async fn delete_saved(
        &self,
        id: Option<u128>,
        predicate: DeletePredicate,
        saved: TableId,
        positions: &WritePositions,
    ) -> Result<()> {
        let id = id.unwrap_or_else(|| self.context.new_id());
        let saved = Some((saved, positions));
        self.router
            .delete_saved(id, DeleteScope::VisibleRows, &[predicate], saved)
            .await
    }
}
