//! Responses to the metadata watch: the commands committed since the watcher's position if they are
//! cached, and a full snapshot otherwise.
//!
//! ```text
//! POST /peer/v1/metadata/after/N
//!   -> {"age_ms": 5, "snapshot": null,
//!       "committed": {"first_index": N, "next_index": M, "entries": [[N, [command, …]], …]}}
//!   or {"age_ms": 5, "snapshot": {"next_index": M, "state": …}}
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::state_machine::MetadataSnapshot;
use super::{MetadataClient, MetadataReplica, watch};
use crate::data_dir::blocking::run_blocking;
use crate::raft::group;
use crate::state::ClusterState;
use crate::state::command::{Command, OVERHEAD_BYTES, estimated_size};
use crate::{Error, Result};

/// Approximate size of the command cache. A watcher that is further behind receives a snapshot.
const COMMAND_CACHE_BYTES: usize = 4 << 20;

/// The response to a watch request.
#[derive(Serialize, Deserialize)]
pub(crate) struct MetadataDelta {
    /// Milliseconds since the leader last confirmed this state.
    pub(crate) age_ms: u64,
    /// The full state, if it is newer and the commands are no longer cached.
    pub(crate) snapshot: Option<MetadataSnapshot>,
    /// The commands that lead to the latest state.
    pub(crate) committed: Option<CommittedEntries>,
}

/// The commands of a contiguous range of log entries.
#[derive(Serialize, Deserialize)]
pub(crate) struct CommittedEntries {
    /// The index of the first entry.
    pub(crate) first_index: u64,
    /// The index after the last entry.
    pub(crate) next_index: u64,
    /// The entries in the range that contain commands.
    pub(crate) entries: Vec<CommandEntry>,
}

/// An entry's index and commands.
type CommandEntry = (u64, Arc<[Command]>);

impl MetadataClient {
    /// Returns a receiver that is notified of each state change with the new next index.
    pub(crate) fn subscribe(&self) -> tokio::sync::watch::Receiver<u64> {
        self.published.next_index.subscribe()
    }

    /// Returns a copy of the state with its log position.
    pub(crate) fn snapshot(&self) -> MetadataSnapshot {
        // Hold the lock of `next_index`, so that the index and the state are consistent.
        let next_index = self.published.next_index.borrow();
        MetadataSnapshot {
            next_index: *next_index,
            state: ClusterState::clone(&self.state()),
        }
    }

    /// Returns the encoded snapshot if it is newer than `after`. It may be large, so it is encoded
    /// on a blocking thread and shared by concurrent callers.
    pub(crate) async fn encoded_snapshot_after(&self, after: u64) -> Result<Option<Bytes>> {
        let mut encoded = self.encoded_snapshot.lock().await;
        let snapshot = self.snapshot();
        let next_index = snapshot.next_index;
        if next_index <= after {
            return Ok(None);
        }

        let cached = encoded
            .as_ref()
            .filter(|(index, _)| *index == next_index)
            .and_then(|(_, json)| json.upgrade());
        let json = match cached {
            Some(json) => json,
            None => {
                run_blocking(move || {
                    Ok(Arc::from(
                        serde_json::to_vec(&snapshot).expect("serializing to memory cannot fail"),
                    ))
                })
                .await?
            }
        };
        *encoded = Some((next_index, Arc::downgrade(&json)));
        Ok(Some(Bytes::from_owner(json)))
    }

    /// Serves a watch request: waits for state newer than `after` and returns the encoded delta.
    ///
    /// Fails if the leader has not confirmed this node's state recently. Otherwise nodes that watch
    /// each other would stay stale forever.
    pub(crate) async fn handle_watch(&self, after: u64) -> Result<Vec<Bytes>> {
        let too_old = || Error::NoMetadataLeader {
            reason: "this node has not received metadata updates for too long".to_owned(),
        };
        self.age().ok_or_else(too_old)?;
        let _ = tokio::time::timeout(
            watch::LONG_POLL_TIMEOUT,
            self.subscribe().wait_for(|&next_index| next_index > after),
        )
        .await;

        // Include the encoding time in the reported age.
        let age = self.age().ok_or_else(too_old)?;
        let started = Instant::now();
        let committed = self.published.commands_since(after);
        let snapshot = match &committed {
            Some(_) => None,
            None => self.encoded_snapshot_after(after).await?,
        };
        Ok(encode_delta(
            (age + started.elapsed()).as_millis() as u64,
            snapshot,
            committed,
        ))
    }

    /// Returns an upper bound on the age of the local state, or `None` if it is too old to serve.
    fn age(&self) -> Option<Duration> {
        // A removed or partitioned member still trusts its last leader. Only the leader itself
        // knows that its state is current, and only while a quorum acknowledges it.
        let leader_age =
            |member: &MetadataReplica| group::quorum_ack_age(&member.raft, &member.log);
        let watch_age = || {
            self.published
                .confirmed_at
                .lock()
                .map(|confirmed_at| confirmed_at.elapsed())
        };
        self.member
            .as_ref()
            .and_then(leader_age)
            .or_else(watch_age)
            .filter(|age| *age <= watch::MAX_STATE_AGE)
    }
}

/// Returns the chunks of an encoded [`MetadataDelta`]. `snapshot` is an encoded
/// [`MetadataSnapshot`].
fn encode_delta(
    age_ms: u64,
    snapshot: Option<Bytes>,
    committed: Option<CommittedEntries>,
) -> Vec<Bytes> {
    match snapshot {
        Some(snapshot) => vec![
            format!("{{\"age_ms\":{age_ms},\"snapshot\":").into(),
            snapshot,
            Bytes::from_static(b"}"),
        ],
        None => vec![
            serde_json::to_vec(&MetadataDelta {
                age_ms,
                snapshot: None,
                committed,
            })
            .expect("serializing to memory cannot fail")
            .into(),
        ],
    }
}

/// A cache of the most recently committed commands.
#[derive(Default)]
pub(crate) struct CommandCache {
    /// The commands of all entries from this index on are cached.
    first_index: u64,
    entries: VecDeque<CommandEntry>,
    bytes: usize,
}

impl CommandCache {
    /// Clears the cache after the state has jumped to `next_index` without the intervening
    /// commands.
    pub(crate) fn reset_to(&mut self, next_index: u64) {
        *self = CommandCache {
            first_index: next_index,
            ..CommandCache::default()
        };
    }

    pub(crate) fn push(&mut self, index: u64, commands: Arc<[Command]>) {
        if commands.is_empty() {
            return;
        }
        self.bytes += cached_size(&commands);
        self.entries.push_back((index, commands));
        while self.bytes > COMMAND_CACHE_BYTES
            && let Some((index, commands)) = self.entries.pop_front()
        {
            self.bytes -= cached_size(&commands);
            self.first_index = index + 1;
        }
    }

    /// Returns the entries from `first` on, or `None` if some have been evicted.
    pub(crate) fn entries_since(&self, first: u64) -> Option<Vec<CommandEntry>> {
        (first >= self.first_index).then(|| {
            self.entries
                .iter()
                .filter(|(index, _)| *index >= first)
                .cloned()
                .collect()
        })
    }
}

fn cached_size(commands: &[Command]) -> usize {
    OVERHEAD_BYTES + commands.iter().map(estimated_size).sum::<usize>()
}
