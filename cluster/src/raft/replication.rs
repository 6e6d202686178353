//! Pipelined replication of a shard's log to one follower over a link (`rpc::link`).
//!
//! Each append request is a call. The link keeps them in order and sends those of all shards
//! together.
//!
//! openraft follows each commit with a request that carries only the new commit index, which
//! doubles the messages of a write. For writes it is omitted: the next append or node heartbeat
//! carries the index, so a follower applies a write up to one heartbeat interval later.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use futures::future::OptionFuture;
use futures::{Stream, StreamExt};
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use storage::log_entry::Entry;

use super::codec;
use super::types::{ProposalContent, RaftEntry, TypeConfig};
use crate::rpc::link::LinkCall;
use crate::{Error, Result};

/// No further request is sent while this many bytes, or this many requests, are unacknowledged.
const WINDOW_BYTES: usize = 3 << 20;
const WINDOW_REQUESTS: usize = 64;

/// Sends the requests of one openraft replication session and returns their responses in order.
pub(super) struct AppendPipeline<S> {
    /// `None` once the requests have ended.
    requests: Option<S>,
    filter: CommitFilter,
    /// The unacknowledged calls and their sizes, oldest first.
    in_flight: VecDeque<(LinkCall, usize)>,
}

impl<S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin> AppendPipeline<S> {
    pub(super) fn new(requests: S) -> AppendPipeline<S> {
        AppendPipeline {
            requests: Some(requests),
            filter: CommitFilter::default(),
            in_flight: VecDeque::new(),
        }
    }

    /// Passes encoded requests to `send` until the next response arrives. Returns `None` when all
    /// requests are acknowledged and no more will come.
    pub(super) async fn next_response(
        &mut self,
        send: impl Fn(Vec<Bytes>) -> Result<LinkCall>,
    ) -> Result<Option<AppendResult<TypeConfig>>> {
        loop {
            let bytes: usize = self.in_flight.iter().map(|(_, bytes)| bytes).sum();
            let has_room = bytes < WINDOW_BYTES && self.in_flight.len() < WINDOW_REQUESTS;
            let requests = self.requests.as_mut().filter(|_| has_room);
            let next_request = requests.map(StreamExt::next);
            let oldest = self.in_flight.front_mut().map(|(call, _)| call);
            let request = tokio::select! {
                biased;
                Some(response) = OptionFuture::from(oldest) => {
                    self.in_flight.pop_front();
                    return decode_response(response?).map(Some);
                }
                Some(request) = OptionFuture::from(next_request) => request,
                else => return Ok(None),
            };

            match request {
                Some(request) if self.filter.should_send(&request) => {
                    let chunks = codec::encode_append_request(&request);
                    let bytes = chunks.iter().map(Bytes::len).sum();
                    self.in_flight.push_back((send(chunks)?, bytes));
                }
                Some(_) => {}
                None => self.requests = None,
            }
        }
    }
}

fn decode_response(response: Bytes) -> Result<AppendResult<TypeConfig>> {
    codec::take_append_response(&mut BytesMut::from(response))
        .map_err(|error| Error::peer_failed("a follower", error))?
        .ok_or_else(|| Error::peer_failed("a follower", "truncated response"))
}

/// Drops the requests that only announce the commit of writes.
#[derive(Default)]
struct CommitFilter {
    /// Whether the session has sent a write. Before that, an empty request may be a probe, which
    /// needs a response.
    has_sent_write: bool,
    /// The index of the last entry other than a write. Others may be waiting for a follower to apply
    /// it.
    last_urgent_index: Option<u64>,
    sent_commit_index: Option<u64>,
}

impl CommitFilter {
    fn should_send(&mut self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        if request.entries.is_empty()
            && self.has_sent_write
            && self.sent_commit_index >= self.last_urgent_index
        {
            return false;
        }
        for entry in &request.entries {
            if is_write(entry) {
                self.has_sent_write = true;
            } else {
                self.last_urgent_index = Some(entry.log_id.index);
            }
        }
        self.sent_commit_index = request.leader_commit.as_ref().map(|id| id.index);
        true
    }
}

fn is_write(entry: &RaftEntry) -> bool {
    let EntryPayload::Normal(proposal) = &entry.payload else {
        return false;
    };
    matches!(proposal.content(), ProposalContent::Shard(Entry::Write(_)))
}

#[cfg(test)]
mod tests {
    use model::{LogIndex, Term};

    use super::*;
    use crate::raft::types::{Proposal, Vote, log_id};

    #[test]
    fn only_commits_of_writes_are_left_to_the_heartbeat() {
        let id = |index| log_id(Term(1), LogIndex(index));
        let mut filter = CommitFilter::default();
        let mut is_sent = |entry: Option<(u64, Entry)>, commit| {
            let entries = entry.into_iter().map(|(index, entry)| RaftEntry {
                log_id: id(index),
                payload: EntryPayload::Normal(Proposal::shard(Bytes::new(), entry)),
            });
            filter.should_send(&AppendEntriesRequest {
                vote: Vote::new_committed(1, 1),
                prev_log_id: None,
                leader_commit: Some(id(commit)),
                entries: entries.collect(),
            })
        };
        assert!(is_sent(None, 1), "a probe");
        assert!(is_sent(Some((2, Entry::Write(Vec::new()))), 1));
        assert!(!is_sent(None, 2));
        assert!(is_sent(Some((3, Entry::Seal)), 2));
        assert!(is_sent(Some((4, Entry::Write(Vec::new()))), 2));
        assert!(is_sent(None, 3), "the commit of the seal");
        assert!(!is_sent(None, 4));
    }
}
