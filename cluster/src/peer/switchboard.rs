//! What a peer's request is put through to: this node's groups, its metadata, its shards, as far as they are there.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use openraft::Raft;
use parking_lot::RwLock;

use super::Peers;
use crate::directory::room::Room;
use crate::group::{GroupId, LogId, RaftEntry, Types};
use crate::log_store::{Log, bytes_of};
use crate::metadata::{LOG_SLACK_BYTES, Metadata, MetadataMachine};
use crate::node::Cluster;
use crate::nodes::NodeInfo;
use crate::read_point::stale::Heard;
use crate::replica::LOG_SLACK_BYTES as SHARD_SLACK_BYTES;
use crate::start::bootstrap::{Hello, HelloAnswer, Introduction};
use crate::state_machine::ShardMachine;
use crate::{Error, Result};

/// A member of a group.
#[derive(Clone)]
pub(crate) enum GroupHandle {
    Metadata(Raft<Types, MetadataMachine>),
    Shard(Raft<Types, ShardMachine>),
}

/// This node's member of a group as its peers reach it.
#[derive(Clone)]
pub(crate) struct Connected {
    pub(crate) handle: GroupHandle,
    pub(crate) log: Arc<Log>,
    /// What leaders have told it.
    pub(crate) heard: Arc<Heard>,
}

/// Entries of one leader's stream that were admitted and may wait for their turn: the last one of each message, and its bytes.
#[derive(Default)]
pub(crate) struct Admitted(VecDeque<(LogId, usize)>);

impl Admitted {
    /// Bytes of those that are not in a log which ends here.
    fn beyond(&mut self, end: Option<LogId>) -> usize {
        while self.0.front().is_some_and(|(last, _)| Some(*last) <= end) {
            self.0.pop_front();
        }
        self.0.iter().map(|(_, bytes)| bytes).sum()
    }
}

/// What requests of peers reach.
pub(crate) struct Switchboard {
    pub(crate) introduction: Introduction,
    pub(crate) room: Arc<Room>,
    peers: Arc<Peers>,
    groups: RwLock<HashMap<GroupId, Connected>>,
    metadata: OnceLock<Arc<Metadata>>,
    cluster: OnceLock<Weak<Cluster>>,
}

impl Switchboard {
    pub(crate) fn new(introduction: Introduction, peers: Arc<Peers>, room: Arc<Room>) -> Arc<Switchboard> {
        Arc::new(Switchboard { introduction, room, peers, groups: RwLock::default(), metadata: OnceLock::new(), cluster: OnceLock::new() })
    }

    /// The way to the others.
    pub(crate) fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    pub(crate) fn connect_group(&self, group: GroupId, handle: GroupHandle, log: Arc<Log>) {
        self.groups.write().insert(group, Connected { handle, log, heard: Arc::default() });
    }

    pub(crate) fn disconnect_group(&self, group: GroupId) {
        self.groups.write().remove(&group);
    }

    pub(crate) fn connect_metadata(&self, metadata: Arc<Metadata>) {
        assert!(self.metadata.set(metadata).is_ok(), "once");
    }

    pub(crate) fn connect_cluster(&self, cluster: &Arc<Cluster>) {
        assert!(self.cluster.set(Arc::downgrade(cluster)).is_ok(), "once");
    }

    /// This node's member of a group.
    pub(crate) fn group(&self, group: GroupId) -> Option<Connected> {
        self.groups.read().get(&group).cloned()
    }

    /// Whether this node's member of a group can take these entries now, beside those that it was to take before: openraft takes
    /// an error of the log as the member's end, so a full disk is found out before.
    pub(crate) fn admit(&self, group: GroupId, entries: &[RaftEntry], before: &mut Admitted) -> Result<()> {
        let bytes = entries.iter().map(bytes_of).sum();
        let Some(last) = entries.last().filter(|_| bytes > 0) else { return Ok(()) };
        let admitted = match group {
            GroupId::Metadata => {
                let own = self.metadata.get().and_then(|m| m.own());
                own.map(|own| own.log.reserve(before.beyond(own.log.last()) + bytes + LOG_SLACK_BYTES))
            }
            GroupId::Shard(shard) => {
                let slot = self.cluster.get().and_then(Weak::upgrade).and_then(|cluster| cluster.residents.get(shard));
                match slot.as_ref().and_then(|slot| slot.replica().ok()) {
                    Some(replica) => Some(replica.may_follow(before.beyond(replica.log().last()) + bytes)),
                    // The node still opens its other shards.
                    None => self.group(group).map(|own| own.log.reserve(before.beyond(own.log.last()) + bytes + SHARD_SLACK_BYTES)),
                }
            }
        };
        admitted.unwrap_or(Ok(())).inspect_err(|error| tracing::debug!(%group, %error, "a leader's entries are not taken now"))?;
        before.0.push_back((last.log_id, bytes));
        Ok(())
    }

    /// The metadata group as this node reaches it, once it does.
    pub(crate) fn metadata(&self) -> Result<&Arc<Metadata>> {
        self.metadata.get().ok_or_else(|| Error::NoMetadataLeader { why: "this node is still starting".to_owned() })
    }

    /// The node, while it runs.
    pub(crate) fn cluster(&self) -> Result<Arc<Cluster>> {
        self.cluster.get().and_then(Weak::upgrade).ok_or(Error::ShuttingDown)
    }

    /// Answers who this node is.
    pub(crate) fn hello(&self, hello: &Hello) -> Result<HelloAnswer> {
        let state = self.metadata.get().map(|metadata| metadata.state().clone());
        let founded = state.as_ref().is_some_and(|state| state.cluster.is_some());
        let nodes = state.map(|state| state.nodes.values().cloned().collect()).unwrap_or_default();
        self.introduction.hello(hello, nodes, founded)
    }

    /// Takes a node into the cluster; gives the text of a [`Taken`](crate::start::bootstrap::Taken) in pieces.
    pub(crate) async fn take_in(&self, node: NodeInfo) -> Result<Vec<Bytes>> {
        let metadata = self.metadata()?;
        metadata.register(node, Some(&self.peers)).await?;
        let not_yet = || Error::NoMetadataLeader { why: "the cluster is not founded yet".to_owned() };
        let cluster = metadata.state().cluster.ok_or_else(not_yet)?;
        let shown = metadata.shown_after(0).await?.ok_or_else(not_yet)?;
        Ok(vec![format!("{{\"cluster\":{cluster},\"shown\":").into(), shown, Bytes::from_static(b"}")])
    }
}

#[cfg(test)]
mod tests {
    use model::{LogIndex, Term};

    use super::*;
    use crate::group::log_id;

    #[test]
    fn what_was_admitted_takes_room_until_the_log_has_it() {
        let id = |term, index| log_id(Term(term), LogIndex(index));
        let mut admitted = Admitted(VecDeque::from([(id(2, 7), 30), (id(2, 9), 20)]));
        // The log ends with what an earlier leader left, and these come in its place.
        assert_eq!(admitted.beyond(Some(id(1, 12))), 50);
        assert_eq!(admitted.beyond(Some(id(2, 7))), 20);
        assert_eq!(admitted.beyond(Some(id(2, 9))), 0);
    }
}
