//! The wire format of Raft messages.
//!
//! ```text
//! vote             | term u64 | node u64 | committed u8 |
//! log id           | present u8 | term u64 | index u64 |
//! append request   | length u32 | vote | previous log id | commit log id | entries u32 | entry … |
//! entry            | kind u8 | term u64 | index u64 | length u32 | trace length u8 |
//!                  | trace … | payload … |
//! append response  | kind u8: 0 matched up to, 1 conflict at, 2 higher vote, 3 rejected |
//!                  | log id or vote, padded to 17 bytes |
//! vote request     | vote | last log id | leadership transfer u8 |      also used for pre-votes
//! vote response    | vote | last log id | granted u8 |
//! snapshot         | vote | last log id | length u32 | membership … | state … |
//! transfer         | vote | to node u64 | last log id |
//! node heartbeat   | shard u32 | replica u128 | term u64 | matched log id | commit log id |
//!                  | commit is current u8 | …      the response has one byte per shard: confirmed
//! ```
//!
//! Integers are little-endian. An entry's kind and payload, and a snapshot's membership, are
//! encoded as in the log (`raft::log_codec`). The trace is a `traceparent` value. The response to a
//! snapshot is a vote. Bytes from a peer are validated like any other external input.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::HeaderValue;
use model::{LogIndex, ReplicaId, ShardId, Term};
use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use openraft::vote::RaftLeaderId;
use storage::wal::Record;

use super::types::{GroupKind, LogId, RaftEntry, Snapshot, SnapshotMeta, TypeConfig, Vote, log_id};
use crate::raft::lease::ShardHeartbeat;
use crate::raft::log_codec::{decode_entry, decode_membership, encode_membership, encode_payload};
use crate::raft::log_store::entry_trace;

/// Maximum size of an append request. Valid ones carry at most a few megabytes of entries.
pub(crate) const MAX_APPEND_BYTES: usize = 64 << 20;
/// Payloads up to this size are copied into the message; larger ones are sent as separate chunks.
const MAX_COPY_BYTES: usize = 4 << 10;
const VOTE_BYTES: usize = 17;
const LOG_ID_BYTES: usize = 17;
/// Size of an entry's header, which precedes its trace and payload.
const ENTRY_HEADER_BYTES: usize = 22;
/// Size of one shard's part of a node heartbeat.
const HEARTBEAT_BYTES: usize = 29 + 2 * LOG_ID_BYTES;
/// Size of one response written by [`put_append_response`].
pub(crate) const APPEND_RESPONSE_BYTES: usize = 1 + VOTE_BYTES;

fn invalid(detail: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("malformed Raft message from peer: {detail}"),
    )
}

fn ensure_remaining(bytes: &impl Buf, count: usize, field: &str) -> io::Result<()> {
    if bytes.remaining() < count {
        Err(invalid(&format!("truncated {field}")))
    } else {
        Ok(())
    }
}

fn put_vote(out: &mut impl BufMut, vote: &Vote) {
    out.put_u64_le(vote.leader_id.term);
    out.put_u64_le(*vote.leader_id.node_id());
    out.put_u8(u8::from(vote.committed));
}

fn take_vote(bytes: &mut impl Buf) -> io::Result<Vote> {
    ensure_remaining(bytes, VOTE_BYTES, "vote")?;
    let term = bytes.get_u64_le();
    let node = bytes.get_u64_le();
    let committed = bytes.get_u8() != 0;
    Ok(if committed {
        Vote::new_committed(term, node)
    } else {
        Vote::new(term, node)
    })
}

fn put_log_id(out: &mut impl BufMut, id: Option<&LogId>) {
    out.put_u8(u8::from(id.is_some()));
    out.put_u64_le(id.map_or(0, |id| id.leader_id.term));
    out.put_u64_le(id.map_or(0, |id| id.index));
}

fn take_log_id(bytes: &mut impl Buf) -> io::Result<Option<LogId>> {
    ensure_remaining(bytes, LOG_ID_BYTES, "log id")?;
    let is_present = bytes.get_u8() != 0;
    let term = bytes.get_u64_le();
    let index = bytes.get_u64_le();
    Ok(is_present.then(|| log_id(Term(term), LogIndex(index))))
}

/// Encodes an append request as a sequence of chunks, without copying large payloads.
pub(crate) fn encode_append_request(request: &AppendEntriesRequest<TypeConfig>) -> Vec<Bytes> {
    let payloads: Vec<(u8, Bytes)> = request
        .entries
        .iter()
        .map(|entry| encode_payload(&entry.payload))
        .collect();
    let length = VOTE_BYTES
        + 2 * LOG_ID_BYTES
        + 4
        + payloads
            .iter()
            .map(|(_, payload)| ENTRY_HEADER_BYTES + payload.len())
            .sum::<usize>()
        + request
            .entries
            .iter()
            .map(|entry| trace_bytes(entry).len())
            .sum::<usize>();

    let mut chunks = Vec::new();
    let mut buffer = BytesMut::with_capacity(128);
    buffer.put_u32_le(length as u32);
    put_vote(&mut buffer, &request.vote);
    put_log_id(&mut buffer, request.prev_log_id.as_ref());
    put_log_id(&mut buffer, request.leader_commit.as_ref());
    buffer.put_u32_le(request.entries.len() as u32);

    for (entry, (kind, payload)) in request.entries.iter().zip(payloads) {
        buffer.put_u8(kind);
        buffer.put_u64_le(entry.log_id.leader_id.term);
        buffer.put_u64_le(entry.log_id.index);
        buffer.put_u32_le(payload.len() as u32);
        let trace = trace_bytes(entry);
        buffer.put_u8(trace.len() as u8);
        buffer.extend_from_slice(trace);
        if payload.len() <= MAX_COPY_BYTES {
            buffer.extend_from_slice(&payload);
        } else {
            chunks.push(buffer.split().freeze());
            chunks.push(payload);
        }
    }

    if !buffer.is_empty() {
        chunks.push(buffer.freeze());
    }
    chunks
}

/// Returns an entry's encoded trace context. One that is too long to be valid is omitted.
fn trace_bytes(entry: &RaftEntry) -> &[u8] {
    entry_trace(entry)
        .map(HeaderValue::as_bytes)
        .filter(|trace| u8::try_from(trace.len()).is_ok())
        .unwrap_or_default()
}

/// Removes and decodes the next append request from `bytes`. Returns `None` if it is incomplete.
pub(crate) fn take_append_request(
    kind: GroupKind,
    bytes: &mut BytesMut,
) -> io::Result<Option<AppendEntriesRequest<TypeConfig>>> {
    let Some(length) = bytes.get(..4) else {
        return Ok(None);
    };
    let length = u32::from_le_bytes(length.try_into().expect("four bytes")) as usize;
    if length > MAX_APPEND_BYTES {
        return Err(invalid("append request is too large"));
    }
    if bytes.len() < 4 + length {
        bytes.reserve(4 + length - bytes.len());
        return Ok(None);
    }

    bytes.advance(4);
    let mut message = bytes.split_to(length).freeze();
    let vote = take_vote(&mut message)?;
    let prev_log_id = take_log_id(&mut message)?;
    let leader_commit = take_log_id(&mut message)?;
    ensure_remaining(&message, 4, "entry count")?;
    let count = message.get_u32_le() as usize;

    let mut entries: Vec<RaftEntry> =
        Vec::with_capacity(count.min(message.remaining() / ENTRY_HEADER_BYTES));
    for _ in 0..count {
        ensure_remaining(&message, ENTRY_HEADER_BYTES, "entry")?;
        let record_kind = message.get_u8();
        let term = message.get_u64_le();
        let index = message.get_u64_le();
        let length = message.get_u32_le() as usize;
        let trace = usize::from(message.get_u8());
        ensure_remaining(&message, trace, "trace")?;
        let trace = message.split_to(trace);
        ensure_remaining(&message, length, "payload")?;

        let record = Record {
            kind: record_kind,
            term: Term(term),
            index: LogIndex(index),
            payload: message.split_to(length),
        };
        let mut entry = decode_entry(kind, record)?;
        if !trace.is_empty()
            && let EntryPayload::Normal(proposal) = entry.payload
        {
            let trace = HeaderValue::from_maybe_shared(trace)
                .map_err(|_| invalid("invalid trace context"))?;
            entry.payload = EntryPayload::Normal(proposal.with_trace(Some(trace)));
        }
        entries.push(entry);
    }

    if message.has_remaining() {
        return Err(invalid("trailing bytes in append request"));
    }
    Ok(Some(AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit,
    }))
}

/// Encodes a follower's response to one append request. `None` means that it accepts no more
/// entries, either for now or because its group has stopped.
pub(crate) fn put_append_response(out: &mut BytesMut, response: Option<&AppendResult<TypeConfig>>) {
    let end = out.len() + APPEND_RESPONSE_BYTES;
    match response {
        Some(Ok(upto)) => {
            out.put_u8(0);
            put_log_id(out, upto.as_ref());
        }
        Some(Err(AppendError::Conflict { log_id, .. })) => {
            out.put_u8(1);
            put_log_id(out, Some(log_id));
        }
        Some(Err(AppendError::HigherVote(vote))) => {
            out.put_u8(2);
            put_vote(out, vote);
        }
        None => {
            out.put_u8(3);
            out.put_bytes(0, VOTE_BYTES);
        }
    }
    debug_assert_eq!(out.len(), end, "responses have a fixed length");
}

/// Removes and decodes the next append response from `bytes`. Returns `None` if it is incomplete.
pub(crate) fn take_append_response(
    bytes: &mut BytesMut,
) -> io::Result<Option<AppendResult<TypeConfig>>> {
    if bytes.len() < APPEND_RESPONSE_BYTES {
        return Ok(None);
    }
    let mut response = bytes.split_to(APPEND_RESPONSE_BYTES);
    match response.get_u8() {
        0 => Ok(Some(Ok(take_log_id(&mut response)?))),
        1 => Ok(Some(Err(AppendError::Conflict {
            log_id: take_log_id(&mut response)?
                .ok_or_else(|| invalid("conflict without a log id"))?,
            hint: None,
        }))),
        2 => Ok(Some(Err(AppendError::HigherVote(take_vote(
            &mut response,
        )?)))),
        3 => Err(io::Error::other(
            "the peer is not accepting entries, or its group has stopped",
        )),
        _ => Err(invalid("unknown response kind")),
    }
}

pub(crate) fn encode_vote_request(request: &VoteRequest<TypeConfig>) -> Bytes {
    let mut out = BytesMut::with_capacity(VOTE_BYTES + LOG_ID_BYTES + 1);
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, request.last_log_id.as_ref());
    out.put_u8(u8::from(request.leadership_transfer_from.is_some()));
    out.freeze()
}

pub(crate) fn decode_vote_request(mut bytes: Bytes) -> io::Result<VoteRequest<TypeConfig>> {
    let mut request = VoteRequest::new(take_vote(&mut bytes)?, take_log_id(&mut bytes)?);
    ensure_remaining(&bytes, 1, "flags")?;
    // Only the presence of this vote is sent. The receiver replaces it with its own.
    request.leadership_transfer_from = (bytes.get_u8() != 0).then_some(request.vote);
    Ok(request)
}

pub(crate) fn encode_vote_response(response: &VoteResponse<TypeConfig>) -> Bytes {
    let mut out = BytesMut::with_capacity(VOTE_BYTES + LOG_ID_BYTES + 1);
    put_vote(&mut out, &response.vote);
    put_log_id(&mut out, response.last_log_id.as_ref());
    out.put_u8(u8::from(response.vote_granted));
    out.freeze()
}

pub(crate) fn decode_vote_response(mut bytes: Bytes) -> io::Result<VoteResponse<TypeConfig>> {
    let vote = take_vote(&mut bytes)?;
    let last_log_id = take_log_id(&mut bytes)?;
    ensure_remaining(&bytes, 1, "flags")?;
    Ok(VoteResponse {
        vote,
        vote_granted: bytes.get_u8() != 0,
        last_log_id,
    })
}

/// Encodes a snapshot with the sender's vote. The encoding is the concatenation of the results.
pub(crate) fn encode_snapshot(vote: &Vote, snapshot: &Snapshot) -> Vec<Bytes> {
    let meta = &snapshot.meta;
    let membership = encode_membership(
        meta.last_membership.log_id().as_ref(),
        meta.last_membership.membership(),
    );
    let mut out = BytesMut::with_capacity(VOTE_BYTES + LOG_ID_BYTES + 4 + membership.len());
    put_vote(&mut out, vote);
    put_log_id(&mut out, meta.last_log_id.as_ref());
    out.put_u32_le(membership.len() as u32);
    out.extend_from_slice(&membership);
    vec![out.freeze(), snapshot.snapshot.clone()]
}

pub(crate) fn decode_snapshot(mut bytes: Bytes) -> io::Result<(Vote, Snapshot)> {
    let vote = take_vote(&mut bytes)?;
    let last_log_id = take_log_id(&mut bytes)?;
    ensure_remaining(&bytes, 4, "membership")?;
    let length = bytes.get_u32_le() as usize;
    ensure_remaining(&bytes, length, "membership")?;
    let last_membership = decode_membership(&bytes.split_to(length))?;
    Ok((
        vote,
        Snapshot {
            meta: SnapshotMeta {
                last_log_id,
                last_membership,
            },
            snapshot: bytes,
        },
    ))
}

pub(crate) fn encode_transfer(request: &TransferLeaderRequest<TypeConfig>) -> Bytes {
    let mut out = BytesMut::with_capacity(VOTE_BYTES + 8 + LOG_ID_BYTES);
    put_vote(&mut out, request.from_leader());
    out.put_u64_le(*request.to_node_id());
    put_log_id(&mut out, request.last_log_id());
    out.freeze()
}

pub(crate) fn decode_transfer(mut bytes: Bytes) -> io::Result<TransferLeaderRequest<TypeConfig>> {
    let from = take_vote(&mut bytes)?;
    ensure_remaining(&bytes, 8, "node")?;
    let to = bytes.get_u64_le();
    Ok(TransferLeaderRequest::new(
        from,
        to,
        take_log_id(&mut bytes)?,
    ))
}

pub(crate) fn encode_heartbeats(heartbeats: &[ShardHeartbeat]) -> Bytes {
    let mut out = BytesMut::with_capacity(heartbeats.len() * HEARTBEAT_BYTES);
    for heartbeat in heartbeats {
        out.put_u32_le(heartbeat.shard.0);
        out.put_u128_le(heartbeat.replica.0);
        out.put_u64_le(heartbeat.term);
        put_log_id(&mut out, heartbeat.matched.as_ref());
        put_log_id(&mut out, heartbeat.commit.as_ref());
        out.put_u8(u8::from(heartbeat.is_commit_current));
    }
    out.freeze()
}

pub(crate) fn decode_heartbeats(mut bytes: &[u8]) -> io::Result<Vec<ShardHeartbeat>> {
    let mut heartbeats = Vec::with_capacity(bytes.len() / HEARTBEAT_BYTES);
    while bytes.has_remaining() {
        ensure_remaining(&bytes, HEARTBEAT_BYTES, "heartbeat")?;
        heartbeats.push(ShardHeartbeat {
            shard: ShardId(bytes.get_u32_le()),
            replica: ReplicaId(bytes.get_u128_le()),
            term: bytes.get_u64_le(),
            matched: take_log_id(&mut bytes)?,
            commit: take_log_id(&mut bytes)?,
            is_commit_current: bytes.get_u8() != 0,
        });
    }
    Ok(heartbeats)
}

/// Encodes a vote by itself, as the response to a vote query or a snapshot.
pub(crate) fn encode_vote(vote: &Vote) -> Bytes {
    let mut out = BytesMut::with_capacity(VOTE_BYTES);
    put_vote(&mut out, vote);
    out.freeze()
}

pub(crate) fn decode_vote(bytes: &mut Bytes) -> io::Result<Vote> {
    take_vote(bytes)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use model::ReplicaId;
    use storage::log_entry::Entry;

    use super::*;
    use crate::raft::types::{GroupMember, Membership, Proposal, StoredMembership};

    fn request(sizes: &[usize]) -> AppendEntriesRequest<TypeConfig> {
        let entry = |(i, &rows): (usize, &usize)| {
            let mut bytes = Vec::new();
            let entry = match rows {
                0 => Entry::Seal,
                _ => Entry::Write(vec![write_with_rows(rows)]),
            };
            entry.encode(&mut bytes);
            RaftEntry {
                log_id: log_id(Term(3), LogIndex(8 + i as u64)),
                payload: EntryPayload::Normal(
                    Proposal::shard(bytes.into(), entry)
                        .with_trace((i == 1).then(|| TRACE.clone())),
                ),
            }
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(3, 77),
            prev_log_id: Some(log_id(Term(2), LogIndex(7))),
            entries: sizes.iter().enumerate().map(entry).collect(),
            leader_commit: None,
        }
    }

    fn write_with_rows(rows: usize) -> storage::ShardWrite {
        let mut batch = model::PointBatch::new(model::TableId(1), 1);
        let series = batch.push_series(model::SeriesKey::new([Some("phone-1")]).as_bytes());
        batch.row_series = vec![series; rows].into();
        batch.times = (0..rows as i64).map(|i| i * 7919 % 1_000_003).collect();
        let values = model::Values::F64((0..rows).map(|i| (i * 31 % 97) as f64 / 7.0).collect());
        batch.columns = vec![model::FieldColumn {
            id: model::ColumnId(1),
            values,
            valid: None,
        }];
        storage::ShardWrite {
            producer_id: 1,
            sequence: 2,
            arrived_at: model::Timestamp(3),
            range_version: model::Epoch(1),
            erasure_generation: 0,
            retry_window: storage::log_entry::RetryWindow::Recent,
            batches: vec![batch],
        }
    }

    const TRACE: HeaderValue =
        HeaderValue::from_static("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01");

    fn comparable(entries: &[RaftEntry]) -> Vec<(LogId, Bytes, Option<HeaderValue>)> {
        entries
            .iter()
            .map(|e| {
                (
                    e.log_id,
                    encode_payload(&e.payload).1,
                    entry_trace(e).cloned(),
                )
            })
            .collect()
    }

    #[test]
    fn append_requests_round_trip_in_chunks_of_any_size() {
        for sizes in [vec![], vec![0, 0], vec![2_000, 0, 3_000], vec![1, 2, 3]] {
            let request = request(&sizes);
            let encoded: Vec<u8> = encode_append_request(&request).concat();
            for chunk_size in [1, 5, 1_000, encoded.len().max(1)] {
                let mut received = BytesMut::new();
                let mut decoded = None;
                for chunk in encoded.chunks(chunk_size) {
                    assert!(
                        decoded.is_none(),
                        "a message must not decode before its last byte"
                    );
                    received.extend_from_slice(chunk);
                    decoded = take_append_request(GroupKind::Shard, &mut received).unwrap();
                }
                let decoded = decoded.expect("the message is complete");
                assert_eq!(
                    (decoded.vote, decoded.prev_log_id, decoded.leader_commit),
                    (request.vote, request.prev_log_id, None)
                );
                assert_eq!(comparable(&decoded.entries), comparable(&request.entries));
            }
        }
    }

    #[test]
    fn malformed_messages_fail_without_panicking() {
        let encoded: Vec<u8> = encode_append_request(&request(&[3, 0])).concat();
        for cut in 4..encoded.len() {
            let mut bytes = BytesMut::from(&encoded[..cut]);
            bytes[..4].copy_from_slice(&(cut as u32 - 4).to_le_bytes());
            assert!(
                take_append_request(GroupKind::Shard, &mut bytes).is_err(),
                "cut at {cut}"
            );
        }
        let mut huge = BytesMut::from(&u32::MAX.to_le_bytes()[..]);
        assert!(take_append_request(GroupKind::Shard, &mut huge).is_err());
    }

    #[test]
    fn append_responses_round_trip() {
        let responses: Vec<AppendResult<TypeConfig>> = vec![
            Ok(None),
            Ok(Some(log_id(Term(1), LogIndex(2)))),
            Err(AppendError::Conflict {
                log_id: log_id(Term(1), LogIndex(2)),
                hint: None,
            }),
            Err(AppendError::HigherVote(Vote::new(9, 4))),
        ];
        let mut bytes = BytesMut::new();
        responses
            .iter()
            .for_each(|a| put_append_response(&mut bytes, Some(a)));
        for response in &responses {
            assert_eq!(
                take_append_response(&mut bytes).unwrap().as_ref(),
                Some(response)
            );
        }
        assert_eq!(take_append_response(&mut bytes).unwrap(), None);
        put_append_response(&mut bytes, None);
        assert!(take_append_response(&mut bytes).is_err());
    }

    #[test]
    fn vote_messages_round_trip() {
        let mut vote_request =
            VoteRequest::new(Vote::new(9, 4), Some(log_id(Term(1), LogIndex(2))));
        vote_request.leadership_transfer_from = Some(vote_request.vote);
        assert_eq!(
            decode_vote_request(encode_vote_request(&vote_request)).unwrap(),
            vote_request
        );
        let granted = VoteResponse {
            vote: Vote::new_committed(9, 4),
            vote_granted: true,
            last_log_id: None,
        };
        assert_eq!(
            decode_vote_response(encode_vote_response(&granted)).unwrap(),
            granted
        );
        assert!(decode_vote_response(Bytes::from_static(b"short")).is_err());
    }

    #[test]
    fn snapshots_and_transfers_round_trip() {
        let vote = Vote::new_committed(9, 4);
        let last = Some(log_id(Term(1), LogIndex(2)));
        let member = GroupMember {
            name: "n4".to_owned(),
            replica: ReplicaId(7),
            rpc: "n4:2559".to_owned(),
        };
        let membership =
            Membership::new(vec![BTreeSet::from([4])], BTreeMap::from([(4, member)])).unwrap();
        let meta = SnapshotMeta {
            last_log_id: last,
            last_membership: StoredMembership::new(last, membership),
        };
        let sent = Snapshot {
            meta,
            snapshot: Bytes::from_static(b"state"),
        };
        let bytes = Bytes::from(encode_snapshot(&vote, &sent).concat());
        for cut in 0..bytes.len() - sent.snapshot.len() {
            assert!(decode_snapshot(bytes.slice(..cut)).is_err(), "cut at {cut}");
        }
        let (decoded_vote, decoded) = decode_snapshot(bytes).unwrap();
        assert_eq!(
            (decoded_vote, decoded.meta, decoded.snapshot),
            (vote, sent.meta, sent.snapshot)
        );
        let transfer: TransferLeaderRequest<TypeConfig> = TransferLeaderRequest::new(vote, 5, last);
        assert_eq!(
            decode_transfer(encode_transfer(&transfer)).unwrap(),
            transfer
        );
    }

    #[test]
    fn node_heartbeat_round_trips_and_rejects_truncation() {
        let heartbeat = |shard, matched| ShardHeartbeat {
            shard: ShardId(shard),
            replica: ReplicaId(u128::MAX - 1),
            term: 9,
            matched,
            commit: Some(log_id(Term(9), LogIndex(40))),
            is_commit_current: shard == 1,
        };
        let sent = [
            heartbeat(1, Some(log_id(Term(8), LogIndex(30)))),
            heartbeat(2, None),
        ];
        let bytes = encode_heartbeats(&sent);
        assert_eq!(decode_heartbeats(&bytes).unwrap(), sent);
        assert!(decode_heartbeats(&bytes[..bytes.len() - 1]).is_err());
    }
}
