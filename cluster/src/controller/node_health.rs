//! Fitness of this node for leadership and new replicas. Fatal errors are in `health`.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::context::NodeContext;

/// Time for which a node stays cordoned after transferring its leaderships, unless it restarts
/// sooner.
const CORDON_DURATION: Duration = Duration::from_secs(60);

/// Determines from the disk, the network and a pending shutdown whether this node should lead.
pub(crate) struct NodeHealth {
    context: Arc<NodeContext>,
    /// The time at which this node last transferred its leaderships.
    leadership_transferred_at: Mutex<Option<Instant>>,
    /// See `controller::readiness`.
    unready_reason: Mutex<Option<String>>,
}

impl NodeHealth {
    pub(crate) fn new(context: Arc<NodeContext>) -> NodeHealth {
        NodeHealth {
            context,
            leadership_transferred_at: Mutex::default(),
            unready_reason: Mutex::default(),
        }
    }

    /// Returns what this node has yet to catch up on since it started, if anything.
    pub(crate) fn unready_reason(&self) -> Option<String> {
        self.unready_reason.lock().clone()
    }

    pub(crate) fn set_unready_reason(&self, reason: Option<String>) {
        *self.unready_reason.lock() = reason;
    }

    /// Cordons this node for [`CORDON_DURATION`].
    pub(crate) fn cordon(&self) {
        *self.leadership_transferred_at.lock() = Some(Instant::now());
    }

    /// Returns whether this node should receive neither leaderships nor replicas: it is about to
    /// shut down, or its disk is nearly full, failing or hung.
    pub(crate) fn is_cordoned(&self) -> bool {
        self.leadership_transferred_at
            .lock()
            .is_some_and(|at| at.elapsed() < CORDON_DURATION)
            || !self.context.disk_space.has_ample_space()
            || self.context.disk_space.is_unreliable()
            || self.context.watchdog.is_stalled()
    }

    /// Returns whether this node should transfer its leaderships to any other node.
    pub(crate) fn should_step_down(&self) -> bool {
        self.cannot_vote()
            || self.context.disk_space.ensure_reserve().is_err()
            || self.context.disk_space.is_unreliable()
    }

    /// Returns whether this node cannot act as a voter: its disk hangs, or no peer can connect to
    /// it, even though its outbound connections may work.
    pub(crate) fn cannot_vote(&self) -> bool {
        self.context
            .options
            .peers
            .as_ref()
            .is_some_and(|options| options.server.is_unreachable())
            || self.context.watchdog.is_stalled()
    }
}
