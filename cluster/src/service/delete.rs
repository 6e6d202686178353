//! Deletion of rows by tags and time (decision 0031).

use std::sync::Arc;

use model::Catalog;
use storage::DeletePredicate;

use crate::Result;
use crate::context::NodeContext;
use crate::metadata::MetadataClient;
use crate::routing::ShardRouter;

/// Deletes rows from all shards.
pub struct DeleteService {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) router: Arc<ShardRouter>,
}

impl DeleteService {
    /// Deletes the rows that match any of `predicates`. Returns once the delete is durable on a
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
    pub async fn delete(&self, id: Option<u128>, predicates: Vec<DeletePredicate>) -> Result<()> {
        let id = id.unwrap_or_else(|| self.new_id());
        // Another node may just have created a view.
        self.metadata.refresh().await?;
        let predicates = with_view_predicates(predicates, &self.metadata.catalog());
        self.router.delete(id, &predicates).await
    }

    fn new_id(&self) -> u128 {
        // The time separates the ids of processes that were started with the same seed.
        let now = u128::from(self.context.now().0.cast_unsigned());
        self.context.id_generator.lock().next_id() ^ now
    }
}

/// Adds the predicates that remove whole buckets from the materialized views of the tables. That is
/// the only way to reach frozen buckets, which cannot be recomputed.
fn with_view_predicates(
    mut predicates: Vec<DeletePredicate>,
    catalog: &Catalog,
) -> Vec<DeletePredicate> {
    let mut for_views = Vec::new();
    for predicate in &predicates {
        if let Some((_, table)) = predicate.table.and_then(|id| catalog.table(id)) {
            for_views.extend(
                table
                    .views
                    .iter()
                    .filter_map(|view| predicate.for_view(view)),
            );
        }
    }
    predicates.append(&mut for_views);
    predicates
}
