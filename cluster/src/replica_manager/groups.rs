//! The registry through which inbound Raft RPCs find the local member of each group.

use std::collections::HashMap;
use std::sync::Arc;

use openraft::Raft;
use parking_lot::RwLock;

use crate::metadata::MetadataStateMachine;
use crate::raft::group::{GroupId, TypeConfig};
use crate::raft::log_store::RaftLog;
use crate::replica::staleness::StalenessTracker;
use crate::replica::state_machine::ShardStateMachine;

/// The Raft handle of a local group member.
#[derive(Clone)]
pub(crate) enum GroupHandle {
    Metadata(Raft<TypeConfig, MetadataStateMachine>),
    Shard(Raft<TypeConfig, ShardStateMachine>),
}

/// A local group member that is registered for peer RPC.
#[derive(Clone)]
pub(crate) struct RegisteredGroup {
    pub(crate) handle: GroupHandle,
    pub(crate) log: Arc<RaftLog>,
    /// Tracks the commit indexes in the leader's heartbeats.
    pub(crate) staleness: Arc<StalenessTracker>,
}

/// The local members of all Raft groups.
#[derive(Default)]
pub(crate) struct GroupRegistry {
    groups: RwLock<HashMap<GroupId, RegisteredGroup>>,
}

impl GroupRegistry {
    pub(crate) fn register(&self, group: GroupId, handle: GroupHandle, log: Arc<RaftLog>) {
        self.groups.write().insert(
            group,
            RegisteredGroup {
                handle,
                log,
                staleness: Arc::default(),
            },
        );
    }

    pub(crate) fn unregister(&self, group: GroupId) {
        self.groups.write().remove(&group);
    }

    /// Returns the local member of a group.
    pub(crate) fn get(&self, group: GroupId) -> Option<RegisteredGroup> {
        self.groups.read().get(&group).cloned()
    }
}
