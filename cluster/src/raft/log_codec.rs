//! Encoding of Raft entries as WAL records, and of the hard state stored next to the log.
//!
//! ```text
//! kind 1 (normal)      the proposal's bytes: a shard entry or metadata commands
//! kind 2 (blank)       empty
//! kind 3 (membership)  | format u8 = 1 |
//!                      | JSON {"configs": [[node, …], …], "nodes": {node: {name, replica, rpc?}}} |
//!
//! hard state           | format u8 = 1 | flags u8: 1 voted, 2 vote committed, 4 purged |
//!                      | vote term u64 | vote node u64 | purged term u64 | purged index u64 |
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use model::{LogIndex, ReplicaId, Term};
use openraft::EntryPayload;
use openraft::vote::RaftLeaderId;
use serde::{Deserialize, Serialize};
use storage::wal::Record;

use super::types::{
    GroupKind, GroupMember, LogId, Membership, Proposal, RaftEntry, StoredMembership, Vote, log_id,
};

pub(crate) const NORMAL: u8 = 1;
pub(crate) const BLANK: u8 = 2;
pub(crate) const MEMBERSHIP: u8 = 3;

const MEMBERSHIP_FORMAT: u8 = 1;
const HARD_STATE_FORMAT: u8 = 1;
const HARD_STATE_BYTES: usize = 34;

#[derive(Serialize, Deserialize)]
struct MemberJson {
    name: String,
    replica: ReplicaId,
    #[serde(skip_serializing_if = "String::is_empty", default)]
    rpc: String,
}

#[derive(Serialize, Deserialize)]
struct MembershipJson {
    /// The log id of the membership. Omitted in a log record, whose own position provides it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    at: Option<(Term, LogIndex)>,
    configs: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, MemberJson>,
}

/// Encodes a membership. `at` is its log id, which is needed when it is stored outside the log.
pub(crate) fn encode_membership(at: Option<&LogId>, membership: &Membership) -> Vec<u8> {
    let json = MembershipJson {
        at: at.map(|id| (Term(id.leader_id.term), LogIndex(id.index))),
        configs: membership.get_joint_config().clone(),
        nodes: membership
            .nodes()
            .map(|(id, m)| {
                (
                    *id,
                    MemberJson {
                        name: m.name.clone(),
                        replica: m.replica,
                        rpc: m.rpc.clone(),
                    },
                )
            })
            .collect(),
    };
    let mut bytes = vec![MEMBERSHIP_FORMAT];
    serde_json::to_writer(&mut bytes, &json).expect("serializing to memory cannot fail");
    bytes
}

/// Decodes a membership.
pub(crate) fn decode_membership(bytes: &[u8]) -> io::Result<StoredMembership> {
    let parsed = match bytes {
        [MEMBERSHIP_FORMAT, json @ ..] => {
            serde_json::from_slice::<MembershipJson>(json).map_err(io::Error::other)?
        }
        _ => {
            return Err(unsupported_format(
                "membership",
                bytes.first().copied(),
                MEMBERSHIP_FORMAT,
            ));
        }
    };

    let nodes: BTreeMap<u64, GroupMember> = parsed
        .nodes
        .into_iter()
        .map(|(id, m)| {
            (
                id,
                GroupMember {
                    name: m.name,
                    replica: m.replica,
                    rpc: m.rpc,
                },
            )
        })
        .collect();

    let membership = if parsed.configs.is_empty() {
        Membership::default()
    } else {
        Membership::new(parsed.configs, nodes).map_err(io::Error::other)?
    };
    Ok(StoredMembership::new(
        parsed.at.map(|(term, index)| log_id(term, index)),
        membership,
    ))
}

/// Decodes a WAL record into a Raft entry.
pub(crate) fn decode_entry(kind: GroupKind, record: Record) -> io::Result<RaftEntry> {
    let payload = match record.kind {
        NORMAL => EntryPayload::Normal(Proposal::decode(kind, record.payload, record.index.0)?),
        BLANK => EntryPayload::Blank,
        MEMBERSHIP => {
            EntryPayload::Membership(decode_membership(&record.payload)?.membership().clone())
        }
        other => {
            let message = format!("log entry {} has unknown kind {other}", record.index);
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
    };
    Ok(RaftEntry {
        log_id: log_id(record.term, record.index),
        payload,
    })
}

/// Returns the record kind and bytes of an entry's payload.
pub(crate) fn encode_payload(payload: &EntryPayload<Proposal, Membership>) -> (u8, Bytes) {
    match payload {
        EntryPayload::Normal(proposal) => (NORMAL, proposal.bytes().clone()),
        EntryPayload::Blank => (BLANK, Bytes::new()),
        EntryPayload::Membership(membership) => {
            (MEMBERSHIP, encode_membership(None, membership).into())
        }
    }
}

/// Durable state stored next to the log: the Raft vote and the last purged log id, whose term Raft
/// still needs.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct HardState {
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<LogId>,
}

impl HardState {
    pub(crate) fn encode(&self) -> [u8; HARD_STATE_BYTES] {
        let mut bytes = [0; HARD_STATE_BYTES];
        bytes[0] = HARD_STATE_FORMAT;
        if let Some(vote) = &self.vote {
            bytes[1] |= 1 | if vote.committed { 2 } else { 0 };
            bytes[2..10].copy_from_slice(&vote.leader_id.term.to_le_bytes());
            bytes[10..18].copy_from_slice(&vote.leader_id.node_id().to_le_bytes());
        }
        if let Some(purged) = &self.purged {
            bytes[1] |= 4;
            bytes[18..26].copy_from_slice(&purged.leader_id.term.to_le_bytes());
            bytes[26..34].copy_from_slice(&purged.index.to_le_bytes());
        }
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> io::Result<HardState> {
        if bytes.first() != Some(&HARD_STATE_FORMAT) || bytes.len() != HARD_STATE_BYTES {
            return Err(unsupported_format(
                "hard state",
                bytes.first().copied(),
                HARD_STATE_FORMAT,
            ));
        }
        let read_u64 =
            |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        let flags = bytes[1];
        let vote = (flags & 1 != 0).then(|| {
            if flags & 2 != 0 {
                Vote::new_committed(read_u64(2), read_u64(10))
            } else {
                Vote::new(read_u64(2), read_u64(10))
            }
        });
        let purged = (flags & 4 != 0).then(|| log_id(Term(read_u64(18)), LogIndex(read_u64(26))));
        Ok(HardState { vote, purged })
    }
}

fn unsupported_format(object: &str, actual: Option<u8>, supported: u8) -> io::Error {
    let actual = actual.map_or_else(|| "none".to_owned(), |f| f.to_string());
    let message = format!(
        "unsupported {object} format {actual} (this version supports {supported}): upgrade alluvium"
    );
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one_voter() -> Membership {
        let member = GroupMember {
            name: "n1".to_owned(),
            replica: ReplicaId(u128::MAX - 7),
            rpc: "n1:2559".to_owned(),
        };
        Membership::new(vec![BTreeSet::from([3])], BTreeMap::from([(3, member)])).unwrap()
    }

    #[test]
    fn membership_round_trips() {
        let at = log_id(Term(4), LogIndex(9));
        let decoded = decode_membership(&encode_membership(Some(&at), &one_voter())).unwrap();
        assert_eq!(decoded, StoredMembership::new(Some(at), one_voter()));
        let none = decode_membership(&encode_membership(None, &Membership::default())).unwrap();
        assert_eq!(none, StoredMembership::default());
    }

    #[test]
    fn hard_state_round_trips() {
        let vote = Some(Vote::new_committed(7, 3));
        let purged = Some(log_id(Term(6), LogIndex(41)));
        for state in [
            HardState::default(),
            HardState { vote, purged: None },
            HardState {
                vote: Some(Vote::new(7, 3)),
                purged,
            },
            HardState { vote, purged },
        ] {
            assert_eq!(HardState::decode(&state.encode()).unwrap(), state);
        }
    }

    #[test]
    fn newer_format_is_rejected_with_its_version() {
        let mut bytes = HardState::default().encode();
        bytes[0] = 9;
        assert!(
            HardState::decode(&bytes)
                .unwrap_err()
                .to_string()
                .contains("format 9")
        );
        assert!(
            decode_membership(b"\x09{}")
                .unwrap_err()
                .to_string()
                .contains("format 9")
        );
        assert!(decode_membership(b"").is_err());
    }

    #[test]
    fn unknown_record_kind_is_rejected() {
        let record = Record {
            kind: 77,
            term: Term(1),
            index: LogIndex(5),
            payload: Bytes::new(),
        };
        assert!(
            decode_entry(GroupKind::Shard, record)
                .unwrap_err()
                .to_string()
                .contains("kind 77")
        );
    }
}
