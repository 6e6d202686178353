//! Advances this node's disk history while its logs grow, and spreads the histories of all nodes
//! (`disk_history`).
//!
//! An idle cluster writes nothing. The first append after a pause advances the history at once.
//! Advances go to all nodes in turn. In between, a node exchanges only with its successors in the
//! order of ids, so that it keeps few connections open.

use std::sync::Arc;
use std::time::Duration;

use model::NodeId;
use tokio::time::Instant;

use crate::context::NodeContext;
use crate::disk_history::DiskHistories;
use crate::metadata::MetadataClient;
use crate::rpc::client::PeerGate;
use crate::state::node_info::NodeState;

/// Interval between checks for appends and for changed copies.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum interval between advances. A rollback by less than this may go unnoticed.
const ADVANCE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between exchanges in the absence of an advance.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of nodes to which an advance is sent. The others learn of it from them.
const FAN_OUT: usize = 4;
/// Number of successors among which the other exchanges alternate.
const SUCCESSORS: usize = 2;

/// Runs until the runtime shuts down.
pub(crate) async fn run_gossip(
    context: Arc<NodeContext>,
    metadata: Arc<MetadataClient>,
    histories: Arc<DiskHistories>,
) {
    let mut appended = 0;
    let mut advanced_at = None;
    let mut exchanged_at = None;
    let mut cursor = context.node_id().0 as usize;
    let is_due = |at: Option<Instant>, interval| at.is_none_or(|at| at.elapsed() >= interval);

    loop {
        let now_appended = context.syncer.metrics().appended_records();
        let advance = now_appended != appended && is_due(advanced_at, ADVANCE_INTERVAL);
        if advance {
            (appended, advanced_at) = (now_appended, Some(Instant::now()));
        }
        if let Err(error) = histories.save(advance).await {
            tracing::debug!(%error, "failed to save disk history");
        }

        if advance || is_due(exchanged_at, IDLE_INTERVAL) {
            exchanged_at = Some(Instant::now());
            let peers = live_storage_nodes(&context, &metadata, &histories);
            let successor = peers.partition_point(|peer| *peer < context.node_id());
            let (first, count) = if advance {
                (cursor, FAN_OUT)
            } else {
                (successor + cursor % SUCCESSORS, 1)
            };
            for (i, &peer) in peers
                .iter()
                .cycle()
                .skip(first % peers.len().max(1))
                .take(peers.len())
                .enumerate()
            {
                if i < count || !histories.is_verified(peer) {
                    drop(histories.start_exchange(peer));
                }
            }
            cursor = cursor.wrapping_add(count);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the other storage nodes that are not known to be dead. A dead node that returns starts an
/// exchange itself.
fn live_storage_nodes(
    context: &NodeContext,
    metadata: &MetadataClient,
    histories: &DiskHistories,
) -> Vec<NodeId> {
    let state = metadata.state();
    if metadata.is_state_fresh() || metadata.is_leader() {
        histories.retain_addresses(|node| {
            state
                .nodes
                .get(&node)
                .is_some_and(|node| !node.is_removed && !state.is_replaced(node.id))
        });
    }

    let mut nodes = histories.storage_nodes();
    nodes.extend(
        state
            .nodes
            .values()
            .filter(|node| node.roles.storage)
            .map(|node| node.id),
    );
    nodes.retain(|node| {
        *node != context.node_id()
            && state
                .nodes
                .get(node)
                .is_none_or(|node| node.state != NodeState::Gone)
    });

    nodes.sort_unstable();
    nodes.dedup();
    nodes
}
