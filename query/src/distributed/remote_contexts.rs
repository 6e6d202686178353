//! Registry of the query contexts on this node: one per query attempt, whichever node coordinates
//! it (docs/design/guarantees.md#9).
//!
//! All tasks of one attempt on this node share its context, and so one read view per shard and one
//! cancellation state. The context lives as long as any of those tasks. The attempt ends when its
//! coordinator disconnects.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use cluster::Cluster;
use parking_lot::Mutex;

use crate::Result;
use crate::error::Error;
use crate::rpc::client::node_lost_error;
use crate::rpc::headers::QueryHeaders;
use crate::runtime::context::QueryContext;

/// Maximum number of query attempts with a context on this node.
const MAX_CONTEXTS: usize = 4_096;

/// Query contexts by attempt id.
pub(super) struct RemoteContexts {
    cluster: Arc<Cluster>,
    contexts: Mutex<HashMap<Arc<str>, Weak<QueryContext>>>,
}

impl RemoteContexts {
    /// Creates an empty registry.
    pub(super) fn new(cluster: Arc<Cluster>) -> RemoteContexts {
        RemoteContexts {
            cluster,
            contexts: Mutex::default(),
        }
    }

    /// Registers an attempt that this node coordinates, so that its local tasks share its read
    /// views.
    pub(super) fn register_local(&self, query_ctx: &Arc<QueryContext>) {
        let mut contexts = self.contexts.lock();
        contexts.retain(|_, query_ctx| query_ctx.strong_count() > 0);
        contexts.insert(query_ctx.attempt_id.clone(), Arc::downgrade(query_ctx));
    }

    /// Returns the context of an attempt, creating it for the attempt's first task on this node.
    /// Fails if the context was pinned here and has since been released.
    pub(super) async fn get_or_create(
        &self,
        query_headers: QueryHeaders,
    ) -> Result<Arc<QueryContext>> {
        query_headers.wait_for_catalog(&self.cluster).await?;

        let mut contexts = self.contexts.lock();
        if let Some(query_ctx) = contexts
            .get(&query_headers.attempt_id)
            .and_then(Weak::upgrade)
        {
            return Ok(query_ctx);
        }

        let local_node = self.cluster.node_id();
        if query_headers.pinned_nodes.contains(&local_node) {
            // New read views would contain rows that the attempt's earlier scans did not see.
            return Err(node_lost_error(
                &self.cluster,
                local_node,
                &"a connection broke and the query's read views on it were released",
            ));
        }

        contexts.retain(|_, query_ctx| query_ctx.strong_count() > 0);
        if contexts.len() >= MAX_CONTEXTS {
            return Err(Error::TooManyQueries {
                limit: MAX_CONTEXTS,
            });
        }

        let query_ctx = Arc::new(query_headers.to_context(&self.cluster));
        contexts.insert(query_headers.attempt_id, Arc::downgrade(&query_ctx));
        Ok(query_ctx)
    }

    /// Cancels an attempt that has no requests left, and releases its context.
    pub(super) fn finish(&self, query_ctx: &QueryContext) {
        query_ctx.cancellation.abandon();
        query_ctx.release();
        self.contexts.lock().remove(&query_ctx.attempt_id);
    }
}
