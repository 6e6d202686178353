//! The types that all Raft groups share: openraft's type configuration, proposals and group ids.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use http::HeaderValue;
use model::{LogIndex, NodeId, ReplicaId, ShardId, Term};
use openraft::raft::responder::Responder;
use openraft::vote::leader_id_std::{CommittedLeaderId, LeaderId};
use openraft::{EntryPayload, OptionalSend, RaftTypeConfig};
use storage::log_entry::{ApplyOutcome, Entry};

use crate::state::command::{Command, CommandResult};

/// The openraft type configuration of all groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig {}

impl RaftTypeConfig for TypeConfig {
    type D = Proposal;
    type R = ApplyResponse;
    type NodeId = u64;
    type Node = GroupMember;
    type Term = u64;
    // At most one leader per term, so a log record needs only the term and not the leader's node
    // id.
    type LeaderId = LeaderId<u64, u64>;
    type Vote = openraft::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, GroupMember>;
    type Payload = EntryPayload<Proposal, Membership>;
    type Entry = openraft::Entry<CommittedLeaderId<u64>, Self::Payload>;
    // The type has moved to a separate crate, which openraft depends on but does not re-export.
    #[allow(deprecated)]
    type AsyncRuntime = openraft::TokioRuntime;
    type Responder<T>
        = ResponseCallback<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(crate) type LogId = openraft::LogId<CommittedLeaderId<u64>>;
pub(crate) type Vote = openraft::Vote<LeaderId<u64, u64>>;
pub(crate) type RaftEntry =
    openraft::Entry<CommittedLeaderId<u64>, EntryPayload<Proposal, Membership>>;
pub(crate) type Membership = openraft::Membership<u64, GroupMember>;
pub(crate) type StoredMembership = openraft::StoredMembership<CommittedLeaderId<u64>, Membership>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId<u64>, Membership>;
pub(crate) type Snapshot = openraft::Snapshot<CommittedLeaderId<u64>, Membership, Bytes>;

pub(crate) fn log_id(term: Term, index: LogIndex) -> LogId {
    LogId::new(CommittedLeaderId::new(term.0), index.0)
}

/// A member of a group. A replica on an empty disk is a different member, even if its node has the
/// same name (docs/design/guarantees.md#13).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupMember {
    /// The node's name.
    pub(crate) name: String,
    /// The replica id.
    pub(crate) replica: ReplicaId,
    /// The node's peer RPC address when it joined; empty for a standalone node.
    pub(crate) rpc: String,
}

/// A proposed log entry in both encoded and decoded form, so that a leader never has to decode it.
/// Clones share the data.
#[derive(Clone)]
pub(crate) struct Proposal(Arc<ProposalInner>);

struct ProposalInner {
    bytes: Bytes,
    content: ProposalContent,
    /// The trace context. It is replicated with the entry but not stored in the log.
    trace: Option<HeaderValue>,
}

/// The decoded content of a proposal.
pub(crate) enum ProposalContent {
    /// An entry for a shard.
    Shard(Entry),
    /// Commands for the metadata group, in order.
    Metadata(Vec<Command>),
}

impl Proposal {
    /// Creates a shard proposal. `bytes` must be the output of [`Entry::encode`] for `entry`.
    pub(crate) fn shard(bytes: Bytes, entry: Entry) -> Proposal {
        Proposal(Arc::new(ProposalInner {
            bytes,
            content: ProposalContent::Shard(entry),
            trace: None,
        }))
    }

    /// Creates a proposal for the metadata group.
    pub(crate) fn metadata(commands: Vec<Command>) -> Proposal {
        Proposal(Arc::new(ProposalInner {
            bytes: Command::encode(&commands),
            content: ProposalContent::Metadata(commands),
            trace: None,
        }))
    }

    /// Decodes a proposal that was read from the log.
    pub(crate) fn decode(kind: GroupKind, bytes: Bytes, index: u64) -> io::Result<Proposal> {
        let content = match kind {
            GroupKind::Shard => Entry::decode(&bytes).map(ProposalContent::Shard),
            GroupKind::Metadata => Command::decode(&bytes).map(ProposalContent::Metadata),
        };
        let content = content.map_err(|source| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                storage::Error::InvalidEntry { index, source },
            )
        })?;
        Ok(Proposal(Arc::new(ProposalInner {
            bytes,
            content,
            trace: None,
        })))
    }

    pub(crate) fn bytes(&self) -> &Bytes {
        &self.0.bytes
    }

    pub(crate) fn content(&self) -> &ProposalContent {
        &self.0.content
    }

    /// Attaches a trace context. Has no effect once the proposal has been cloned.
    pub(crate) fn with_trace(mut self, trace: Option<HeaderValue>) -> Proposal {
        if let Some(inner) = Arc::get_mut(&mut self.0) {
            inner.trace = trace;
        }
        self
    }

    /// Returns the trace context, if any.
    pub(crate) fn trace(&self) -> Option<&HeaderValue> {
        self.0.trace.as_ref()
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

// openraft prints entries when tracing, so print a summary instead of a megabyte of points.
impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = match self.content() {
            ProposalContent::Shard(Entry::Write(_)) => "write",
            ProposalContent::Shard(Entry::Chunk(_)) => "write chunk",
            ProposalContent::Shard(Entry::Seal) => "seal",
            ProposalContent::Shard(Entry::Manifest(_)) => "manifest edit",
            ProposalContent::Shard(_) => "shard entry",
            ProposalContent::Metadata(_) => "metadata commands",
        };
        write!(f, "{label} of {} bytes", self.bytes().len())
    }
}

/// The result of applying an entry.
#[derive(Debug)]
pub(crate) enum ApplyResponse {
    /// An internal openraft entry, which has no result.
    Empty,
    /// One outcome per shard write, or a single outcome for any other shard entry.
    Shard(Vec<ApplyOutcome>),
    /// One result per command.
    Metadata(Vec<CommandResult>),
}

/// The kind of group that a log belongs to, which determines how its records are decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupKind {
    Shard,
    Metadata,
}

/// A callback that receives a proposal's result on the task that applied it, so that no separate
/// task has to wait for it.
pub(crate) struct ResponseCallback<T>(Box<dyn FnOnce(T) + Send>);

impl<T> ResponseCallback<T> {
    pub(crate) fn new(callback: impl FnOnce(T) + Send + 'static) -> ResponseCallback<T> {
        ResponseCallback(Box::new(callback))
    }
}

impl<C: RaftTypeConfig, T: OptionalSend + 'static> Responder<C, T> for ResponseCallback<T> {
    fn on_complete(self, result: T) {
        (self.0)(result)
    }
}

/// The name of the metadata group in messages.
pub(crate) const METADATA_GROUP_NAME: &str = "the metadata group";

/// Identifies a Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum GroupId {
    /// The metadata group.
    Metadata,
    /// The group of a shard.
    Shard(ShardId),
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            GroupId::Metadata => f.write_str("metadata"),
            GroupId::Shard(shard) => shard.fmt(f),
        }
    }
}

impl FromStr for GroupId {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> std::result::Result<GroupId, Self::Err> {
        match text {
            "metadata" => Ok(GroupId::Metadata),
            shard => shard.parse().map(|id| GroupId::Shard(ShardId(id))),
        }
    }
}

impl GroupId {
    /// Returns the group's name for use in messages.
    pub(crate) fn name(self) -> String {
        match self {
            GroupId::Metadata => METADATA_GROUP_NAME.to_owned(),
            GroupId::Shard(shard) => format!("shard {shard}"),
        }
    }

    /// Returns the group's kind.
    pub(crate) fn kind(self) -> GroupKind {
        match self {
            GroupId::Metadata => GroupKind::Metadata,
            GroupId::Shard(_) => GroupKind::Shard,
        }
    }
}

/// A placeholder leader id for terms that a node injects into its own member. No real node has this
/// id.
pub(crate) const PLACEHOLDER_NODE_ID: u64 = u64::MAX;

/// Returns whether `members` form a quorum of every voter set in effect.
pub(crate) fn is_quorum(configs: &[BTreeSet<u64>], members: &BTreeSet<u64>) -> bool {
    configs
        .iter()
        .all(|voters| voters.intersection(members).count() * 2 > voters.len())
}

/// Returns the voter sets of a membership. During a change there are two, and a quorum of each is
/// required.
pub(crate) fn voter_sets(membership: &Membership) -> Vec<BTreeSet<NodeId>> {
    membership
        .get_joint_config()
        .iter()
        .map(|voters| voters.iter().copied().map(NodeId).collect())
        .collect()
}
