//! Live subscriptions: the rows of a table as they are committed (decision 0063).
//!
//! A subscription has one tap (`feed`) in each shard that can hold its rows. `source` opens the taps
//! and detects their end, `remote` carries their rows between nodes, and `subscription` replaces
//! them and reports the gaps.

pub(crate) mod remote;
mod source;
mod subscription;

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::sync::{Semaphore, SetOnce};

pub use self::subscription::{LiveRows, Subscription};
use crate::context::NodeContext;
use crate::feed::filter::RowFilter;
use crate::feed::queue::QueueBudget;
use crate::metadata::MetadataClient;
use crate::replica_manager::ReplicaManager;
use crate::routing::ShardRouter;
use crate::{ClusterVersion, Error, Result};

/// Serves the live subscriptions of this node's clients, and the taps of other nodes.
pub struct LiveService {
    context: Arc<NodeContext>,
    metadata: Arc<MetadataClient>,
    replicas: Arc<ReplicaManager>,
    router: Arc<ShardRouter>,
    budget: Arc<QueueBudget>,
    slots: Arc<Semaphore>,
    shutdown: SetOnce<()>,
}

impl LiveService {
    pub(crate) fn new(
        context: Arc<NodeContext>,
        metadata: Arc<MetadataClient>,
        replicas: Arc<ReplicaManager>,
        router: Arc<ShardRouter>,
    ) -> Arc<LiveService> {
        let memory = context.options.memory;
        Arc::new(LiveService {
            budget: Arc::new(QueueBudget {
                limit_bytes: memory.live_queue_bytes,
                used_bytes: context.metrics.live_queue_bytes.clone(),
            }),
            slots: Arc::new(Semaphore::new(memory.max_live_subscriptions)),
            shutdown: SetOnce::new(),
            context,
            metadata,
            replicas,
            router,
        })
    }

    /// Starts a subscription. It yields every matching row that is written after the future
    /// completes, once, or a gap in its place. The caller checks the subscriber's permissions.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Busy`] at the limit of subscriptions, [`Error::UpgradeIncomplete`] during an
    /// upgrade from version 11, and a transient error if a shard is unavailable.
    pub fn subscribe(self: &Arc<Self>, filter: RowFilter) -> BoxFuture<'_, Result<Subscription>> {
        Box::pin(async move {
            let slot = self
                .slots
                .clone()
                .try_acquire_owned()
                .map_err(|_| Error::Busy {
                    resource: "this node's list of live subscriptions (setting memory_bytes)"
                        .to_owned(),
                    limit: self.context.options.memory.max_live_subscriptions,
                })?;

            self.metadata.refresh().await?;
            self.metadata
                .version()
                .ensure_at_least(ClusterVersion::LIVE_ROWS)?;

            let catalog = self.metadata.catalog();
            if let Some(database) = catalog.database(&filter.database)
                && let Some(name) = &filter.table
                && let Some((source, _)) = database.view(name)
            {
                return Err(Error::InvalidRequest(format!(
                    "materialized view '{name}' has no live rows: subscribe to its table '{}'",
                    source.name
                )));
            }

            if let Some(database) = catalog.database(&filter.database)
                && let Some(name) = &filter.table
                && database.plain_views.contains_key(&**name)
            {
                return Err(Error::InvalidRequest(format!(
                    "view '{name}' has no live rows: subscribe to one of its tables"
                )));
            }

            Subscription::start(self.clone(), filter, slot).await
        })
    }

    /// Ends all current and later subscriptions of this node's clients.
    pub fn shut_down(&self) {
        let _ = self.shutdown.set(());
    }
}
