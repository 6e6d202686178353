//! The registry through which inbound Raft RPCs find the local member of each group.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use openraft::Raft;
use parking_lot::{Mutex, RwLock};

use crate::metadata::MetadataStateMachine;
use crate::raft::log_store::RaftLog;
use crate::raft::types::{GroupId, LogId, TypeConfig};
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
    pub(crate) admitted: Arc<Mutex<AdmittedEntries>>,
}

/// Append requests that were admitted but may not be appended yet, each as its last log id and its
/// size in bytes.
#[derive(Default)]
pub(crate) struct AdmittedEntries(VecDeque<(LogId, usize)>);

impl AdmittedEntries {
    /// Returns the bytes of admitted entries that are before index `first`, and not yet in a log
    /// that ends at `end`. Forgets all others, because a request from `first` on replaces them.
    pub(crate) fn bytes_between(&mut self, end: Option<LogId>, first: u64) -> usize {
        self.0
            .retain(|(last, _)| Some(*last) > end && last.index < first);
        self.0.iter().map(|(_, bytes)| bytes).sum()
    }

    pub(crate) fn push(&mut self, last: LogId, bytes: usize) {
        self.0.push_back((last, bytes));
    }
}

/// The local members of all Raft groups.
#[derive(Default)]
pub(crate) struct GroupRegistry {
    groups: RwLock<BTreeMap<GroupId, RegisteredGroup>>,
}

impl GroupRegistry {
    pub(crate) fn register(&self, group: GroupId, handle: GroupHandle, log: Arc<RaftLog>) {
        self.groups.write().insert(
            group,
            RegisteredGroup {
                handle,
                log,
                staleness: Arc::default(),
                admitted: Arc::default(),
            },
        );
    }

    pub(crate) fn unregister(&self, group: GroupId) {
        self.groups.write().remove(&group);
    }

    /// Calls `visit` for the local member of each group. It must not use the registry.
    pub(crate) fn for_each(&self, mut visit: impl FnMut(GroupId, &RegisteredGroup)) {
        for (group, member) in self.groups.read().iter() {
            visit(*group, member);
        }
    }

    /// Returns the local member of a group.
    pub(crate) fn get(&self, group: GroupId) -> Option<RegisteredGroup> {
        self.groups.read().get(&group).cloned()
    }
}

#[cfg(test)]
mod tests {
    use model::{LogIndex, Term};

    use super::*;
    use crate::raft::types::log_id;

    #[test]
    fn admitted_entries_are_counted_until_appended_or_replaced() {
        let id = |term, index| log_id(Term(term), LogIndex(index));
        let mut admitted = AdmittedEntries::default();
        admitted.push(id(2, 7), 30);
        admitted.push(id(2, 9), 20);
        // The log ends with entries from an earlier leader, which the admitted ones will replace.
        assert_eq!(admitted.bytes_between(Some(id(1, 12)), 10), 50);
        assert_eq!(admitted.bytes_between(Some(id(2, 7)), 10), 20);
        assert_eq!(admitted.bytes_between(Some(id(2, 9)), 10), 0);

        admitted.push(id(2, 11), 40);
        admitted.push(id(2, 13), 10);
        // The leader sends the entries from index 12 on again.
        assert_eq!(admitted.bytes_between(Some(id(2, 9)), 12), 40);
    }
}
