//! The Raft log, stored in `storage::wal`.
//!
//! `append` runs on the group's single Raft task. It copies the entries into the WAL and returns;
//! the disk's sync thread notifies openraft once they are durable. A vote, and everything appended
//! before it, is synced before the vote is acknowledged. The latest entries are cached in decoded
//! form, so applying them needs neither a disk read nor decoding.
//!
//! A failed sync stops the process. A full disk is detected before an entry is proposed
//! (`data_dir::disk_space`), because openraft treats any error from the log store as fatal for the
//! group.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::Stream;
use http::HeaderValue;
use model::{FieldColumn, LogIndex, PointBatch, ReplicaId, Term, Timestamp};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use storage::log_entry::{Entry, ShardWrite};
use storage::memory::BudgetShare;
use storage::wal::{NewRecord, Wal, WalOptions, WalReader, WalSpace};
use tokio::sync::watch;
use tracing::Span;

use super::election::ElectionTimer;
use super::lease::NodeLease;
use super::log_codec::{BLANK, HardState, NORMAL, decode_entry, encode_payload};
use super::types::{
    GroupKind, LogId, PLACEHOLDER_NODE_ID, ProposalContent, RaftEntry, TypeConfig, Vote, log_id,
};
use crate::data_dir::blocking::run_blocking_in_place;
use crate::health::{GroupHealth, Health};
use crate::{Error, Result, trace};

/// Maximum bytes of entries per read. Limits the memory used by one replication request or by
/// replay.
const MAX_READ_BYTES: usize = 4 << 20;
/// Maximum [`decoded_bytes`] in the entry cache. Larger than the in-flight limit, so that apply
/// hits the cache.
const CACHE_BYTES: usize = 8 << 20;
/// Maximum memory overhead of cached entries beyond their rows. For single-line writes, the
/// overhead is many times the size of the rows.
const CACHE_OVERHEAD_BYTES: usize = 2 << 20;
/// Number of entries cached regardless of their overhead, since they may not be applied yet.
const MIN_CACHED_ENTRIES: usize = 4;
/// Number of trailing entries searched for the last write. Elections and maintenance add fewer than
/// this between two writes.
const LAST_WRITE_SEARCH_ENTRIES: u64 = 64;

/// Limits of the log space that a shard's writes leave for maintenance and for openraft's own
/// entries.
const MIN_SLACK_BYTES: u64 = 64 << 10;
const MAX_SLACK_BYTES: u64 = 1 << 20;

/// The openraft log storage of a group. Clones share the same log.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: Arc<RaftLog>,
}

/// A group's log, shared with the other components of the node.
pub(crate) struct RaftLog {
    kind: GroupKind,
    wal: Mutex<Wal>,
    reader: WalReader,
    space: WalSpace,
    cache: Mutex<EntryCache>,
    hard_state: Mutex<HardState>,
    is_sole_voter: AtomicBool,
    /// The index of the most recently requested purge.
    purge_target: watch::Sender<u64>,
    lease: Arc<NodeLease>,
    election_timer: ElectionTimer,
    node: u64,
    replica: ReplicaId,
    failure_reporter: Arc<FailureReporter>,
}

/// The health states that are notified when a log fails.
pub(crate) struct HealthHandles {
    pub(crate) group: Arc<GroupHealth>,
    pub(crate) node: Arc<Health>,
}

/// Stops the group, or the node, on a log error.
struct FailureReporter {
    /// The group's name.
    name: String,
    health: HealthHandles,
}

impl FailureReporter {
    /// Stops the group, and also the process if the on-disk state is unknown. Ignores errors from a
    /// log that was closed because its replica was removed.
    fn report(&self, error: &storage::Error) {
        match error {
            storage::Error::Closed { .. } => return,
            storage::Error::Corrupt { .. } => self.health.group.mark_corrupt(),
            storage::Error::SyncFailed { .. } => self.health.node.stop(error.to_string()),
            _ => {}
        }
        self.health.group.stop(&self.name, error.to_string());
    }
}

/// A cache of the latest entries, and the id of the last entry in the log.
#[derive(Default)]
struct EntryCache {
    entries: VecDeque<RaftEntry>,
    bytes: usize,
    overhead: usize,
    /// A further limit on `bytes` and `overhead` together.
    share: Option<BudgetShare>,
    last: Option<LogId>,
}

impl EntryCache {
    fn push(&mut self, entry: RaftEntry) {
        if let Some(last) = &self.last {
            assert_eq!(
                entry.log_id.index,
                last.index + 1,
                "the log must have no gaps"
            );
        }
        self.last = Some(entry.log_id);
        self.bytes += decoded_bytes(&entry);
        self.overhead += overhead_bytes(&entry);
        self.entries.push_back(entry);

        let share = self.share.as_ref().map_or(usize::MAX, BudgetShare::bytes);
        while (self.bytes > CACHE_BYTES
            || self.bytes + self.overhead > share
            || (self.overhead > CACHE_OVERHEAD_BYTES && self.entries.len() > MIN_CACHED_ENTRIES))
            && let Some(oldest) = self.entries.pop_front()
        {
            self.subtract_size(&oldest);
        }
    }

    fn subtract_size(&mut self, entry: &RaftEntry) {
        self.bytes -= decoded_bytes(entry);
        self.overhead -= overhead_bytes(entry);
    }

    /// Returns the entries in `start..end`, or `None` if `start` is not cached.
    fn get(&self, start: u64, end: u64, max_bytes: usize) -> Option<Vec<RaftEntry>> {
        let first = self.entries.front()?.log_id.index;
        let skip = start.checked_sub(first)?;
        let mut bytes = 0;
        let mut entries = Vec::new();
        for entry in self
            .entries
            .iter()
            .skip(skip as usize)
            .take_while(|e| e.log_id.index < end)
        {
            bytes += payload_bytes(entry);
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Some(entries)
    }

    /// Evicts the entries before `index`. After a snapshot is installed, `index` may be past the
    /// end of the log, and the next entry is then not contiguous with the evicted ones.
    fn evict_before(&mut self, index: u64) {
        while let Some(oldest) = self
            .entries
            .pop_front_if(|oldest| oldest.log_id.index < index)
        {
            self.subtract_size(&oldest);
        }
    }

    fn evict_from(&mut self, from: u64) {
        while let Some(newest) = self
            .entries
            .pop_back_if(|newest| newest.log_id.index >= from)
        {
            self.subtract_size(&newest);
        }
    }
}

pub(crate) fn payload_bytes(entry: &RaftEntry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.bytes().len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

/// Returns the approximate size of an entry's content. Packed rows grow severalfold when decoded.
fn decoded_bytes(entry: &RaftEntry) -> usize {
    let EntryPayload::Normal(proposal) = &entry.payload else {
        return 0;
    };
    let writes = match proposal.content() {
        ProposalContent::Shard(Entry::Write(writes)) => writes.as_slice(),
        ProposalContent::Shard(Entry::Chunk(chunk)) => std::slice::from_ref(&*chunk.write),
        _ => return proposal.bytes().len(),
    };
    let batches = writes.iter().flat_map(|write| &write.batches);
    batches.map(PointBatch::encoded_len_bound).sum()
}

/// Returns the memory used by the containers of an entry's rows, which is independent of the row
/// count.
fn overhead_bytes(entry: &RaftEntry) -> usize {
    let EntryPayload::Normal(proposal) = &entry.payload else {
        return 0;
    };
    let ProposalContent::Shard(Entry::Write(writes)) = proposal.content() else {
        return 0;
    };
    let write_overhead = |write: &ShardWrite| {
        let columns: usize = write
            .batches
            .iter()
            .map(|batch| batch.columns.capacity())
            .sum();
        size_of::<ShardWrite>()
            + write.batches.capacity() * size_of::<PointBatch>()
            + columns * size_of::<FieldColumn>()
    };
    writes.iter().map(write_overhead).sum()
}

/// Returns the log id with the higher index. Terms are not compared, because a superseded tail may
/// have a higher term but end earlier.
fn max_by_index(a: Option<LogId>, b: Option<LogId>) -> Option<LogId> {
    [a, b].into_iter().flatten().max_by_key(|id| id.index)
}

/// Returns an entry's trace context, if any.
pub(crate) fn entry_trace(entry: &RaftEntry) -> Option<&HeaderValue> {
    match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.trace(),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}

impl LogStore {
    /// Opens or creates the log. `me` is the id of this node and of its replica.
    pub(crate) fn open(
        kind: GroupKind,
        name: &str,
        options: WalOptions,
        me: (u64, ReplicaId),
        health: HealthHandles,
    ) -> Result<LogStore> {
        let dir = options.dir.clone();
        let corrupt = |message: String| {
            Error::Storage(storage::Error::Corrupt {
                path: dir.clone(),
                offset: 0,
                reason: message,
            })
        };

        let (mut wal, opened) = Wal::open(options)?;
        let hard_state = match &opened.hard_state {
            None => HardState::default(),
            Some(bytes) => HardState::decode(bytes).map_err(|e| corrupt(e.to_string()))?,
        };

        // A purge removes only entire segments, so the log may retain purged records, but must
        // never miss later ones.
        if let Some((_, first)) = opened.first {
            let next = hard_state.purged.as_ref().map_or(0, |id| id.index + 1);
            if first.0 > next {
                return Err(corrupt(format!(
                    "the log starts at entry {first}, but only entries before {next} were purged"
                )));
            }
        }
        if opened.torn_bytes > 0 {
            tracing::warn!(
                dir = %dir.display(),
                bytes = opened.torn_bytes,
                "truncated unsynced log tail"
            );
        }

        // Complete a purge that a crash interrupted. A purge past the end empties the log, so that
        // the next entry can be appended.
        if let Some(purged) = &hard_state.purged {
            wal.purge(LogIndex(purged.index + 1))?;
        }
        let last = max_by_index(
            opened.last.map(|(term, index)| log_id(term, index)),
            hard_state.purged,
        );

        let reader = wal.reader();
        let space = wal.space();
        let cache = Mutex::new(EntryCache {
            last,
            ..EntryCache::default()
        });
        let log = RaftLog {
            kind,
            wal: Mutex::new(wal),
            reader,
            space,
            cache,
            hard_state: Mutex::new(hard_state),
            is_sole_voter: AtomicBool::new(false),
            purge_target: watch::Sender::new(0),
            lease: Arc::default(),
            election_timer: ElectionTimer::default(),
            node: me.0,
            replica: me.1,
            failure_reporter: Arc::new(FailureReporter {
                name: name.to_owned(),
                health,
            }),
        };
        Ok(LogStore { log: Arc::new(log) })
    }

    /// Returns the shared log.
    pub(crate) fn log(&self) -> Arc<RaftLog> {
        self.log.clone()
    }
}

impl RaftLog {
    /// Returns the total size of the log's records in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.reader.bytes()
    }

    /// Returns the channel that announces the index of each requested purge; see
    /// [`crate::raft::group::purge`].
    pub(crate) fn purge_target(&self) -> &watch::Sender<u64> {
        &self.purge_target
    }

    /// Returns the record of the member's node heartbeats.
    pub(crate) fn lease(&self) -> &Arc<NodeLease> {
        &self.lease
    }

    /// Returns the state of the member's elections.
    pub(crate) fn election_timer(&self) -> &ElectionTimer {
        &self.election_timer
    }

    /// Returns whether the group has stopped because of an error.
    pub(crate) fn is_stopped(&self) -> bool {
        self.failure_reporter.health.group.stop_reason().is_some()
    }

    /// Returns whether the Raft task is writing to the WAL, where a hung disk would block it.
    pub(crate) fn is_busy(&self) -> bool {
        self.wal.is_locked()
    }

    /// Limits the entry cache to a share of the node's budget.
    pub(crate) fn limit_cache(&self, share: BudgetShare) {
        self.cache.lock().share = Some(share);
    }

    /// Evicts the cached entries up to and including `index`.
    pub(crate) fn evict_through(&self, index: u64) {
        self.cache.lock().evict_before(index + 1);
    }

    /// Returns the group's name for use in messages.
    pub(crate) fn name(&self) -> &str {
        &self.failure_reporter.name
    }

    /// Returns the id of the local replica.
    pub(crate) fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Returns the last index known to be durable.
    pub(crate) fn durable_index(&self) -> Option<LogIndex> {
        self.reader.durable_index()
    }

    /// Returns the last purged index.
    pub(crate) fn purged_index(&self) -> Option<u64> {
        self.hard_state.lock().purged.as_ref().map(|id| id.index)
    }

    /// Returns the persisted vote: the last one that this member granted, or the leader that it has
    /// accepted since.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.hard_state.lock().vote
    }

    /// Returns the id of the last entry.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.cache.lock().last
    }

    /// Returns the arrival time of the last write, if there is one among the trailing entries.
    pub(crate) fn last_write_arrival(&self) -> Option<Timestamp> {
        let last = self.last()?.index;
        let first = self
            .hard_state
            .lock()
            .purged
            .as_ref()
            .map_or(0, |id| id.index + 1);
        (first.max(last.saturating_sub(LAST_WRITE_SEARCH_ENTRIES))..=last)
            .rev()
            .find_map(|index| {
                let entries = self.read(index, index + 1, MAX_READ_BYTES).ok()?;
                match &entries.first()?.payload {
                    EntryPayload::Normal(proposal) => match proposal.content() {
                        ProposalContent::Shard(Entry::Write(writes)) => {
                            writes.iter().map(|write| write.arrived_at).max()
                        }
                        _ => None,
                    },
                    _ => None,
                }
            })
    }

    /// Reserves space for `bytes` of entries. Failing here avoids a fatal append error later.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<()> {
        let bytes = bytes as u64;
        if self.space.is_available(bytes) {
            return Ok(());
        }
        // The caller may share its thread with other groups' heartbeats.
        Ok(run_blocking_in_place(|| self.space.reserve(bytes))?)
    }

    /// Like [`reserve`](Self::reserve), but leaves room for the entries that flush and purge a
    /// shard's log when the disk is full. Those are small if the log is.
    pub(crate) fn reserve_with_slack(&self, bytes: usize) -> Result<()> {
        let slack = (self.bytes() / 4).clamp(MIN_SLACK_BYTES, MAX_SLACK_BYTES);
        self.reserve(bytes + slack as usize)
    }

    /// Returns the handle to the log's disk space.
    pub(crate) fn space(&self) -> &WalSpace {
        &self.space
    }

    /// Releases the disk space of pooled, unused segments. Blocks.
    pub(crate) fn release_segment_pool(&self) {
        self.space.shrink_pool();
    }

    /// Writes an end marker to a fully synced log on clean shutdown, so that corruption of the last
    /// record is not mistaken for a torn tail.
    pub(crate) fn write_end_marker(&self) {
        if let Err(error) = self.wal.lock().write_mark() {
            tracing::warn!(group = self.name(), %error, "failed to write log end marker");
        }
    }

    /// Returns whether this node is the only voter in the latest membership in its log. The flag is
    /// updated before that entry takes effect, so `true` means that no other node can have
    /// acknowledged a write.
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.is_sole_voter.load(Ordering::Acquire)
    }

    /// Records the membership in effect.
    pub(crate) fn record_membership(&self, membership: &super::types::Membership) {
        let is_only_voter = membership
            .get_joint_config()
            .iter()
            .all(|voters| voters.len() == 1 && voters.contains(&self.node));
        self.is_sole_voter.store(
            is_only_voter
                && !membership.get_joint_config().is_empty()
                && self.is_in_membership(membership),
            Ordering::Release,
        );
    }

    /// Returns whether `membership` contains this replica, as opposed to an earlier replica of this
    /// node. A replica that receives the log from the start encounters such old memberships.
    pub(crate) fn is_in_membership(&self, membership: &super::types::Membership) -> bool {
        membership
            .get_node(&self.node)
            .is_some_and(|member| member.replica == self.replica)
    }

    /// Durably saves a vote. Blocks.
    pub(crate) fn save_vote(&self, vote: &Vote) -> io::Result<()> {
        // Only openraft's task writes the hard state, so its lock need not be held during I/O and
        // readers never wait for the disk.
        let new = HardState {
            vote: Some(*vote),
            purged: self.hard_state.lock().purged,
        };
        #[cfg(feature = "planted-bugs")]
        if storage::planted_bugs::Bug::VoteNotSynced.is_planted() {
            *self.hard_state.lock() = new;
            return Ok(());
        }
        let mut wal = self.wal.lock();
        // openraft treats a saved vote as proof that all earlier appends are durable, and reports
        // them to the leader.
        wal.sync().map_err(|e| self.report_failure(e))?;
        wal.save_hard_state(&new.encode())
            .map_err(|e| self.report_failure(e))?;
        *self.hard_state.lock() = new;
        Ok(())
    }

    fn purge(&self, upto: LogId) -> io::Result<()> {
        let new = HardState {
            vote: self.vote(),
            purged: Some(upto),
        };
        let mut wal = self.wal.lock();
        // Save the purge point first. After a crash between the two steps, the log has extra
        // entries rather than missing ones.
        wal.save_hard_state(&new.encode())
            .map_err(|e| self.report_failure(e))?;
        *self.hard_state.lock() = new;
        wal.purge(LogIndex(upto.index + 1))
            .map_err(|e| self.report_failure(e))?;
        let mut cache = self.cache.lock();
        cache.evict_before(upto.index + 1);
        cache.last = max_by_index(cache.last, Some(upto));
        Ok(())
    }

    fn read(&self, start: u64, end: u64, max_bytes: usize) -> io::Result<Vec<RaftEntry>> {
        if start >= end {
            return Ok(Vec::new());
        }

        {
            let mut cache = self.cache.lock();
            // A sole voter reads entries only to apply them in order, so earlier entries are
            // already applied. Evicting them promptly lets the next requests reuse their memory
            // while it is still in the CPU cache. Any other reader falls back to the disk.
            if self.is_sole_voter() {
                cache.evict_before(start);
            }
            if let Some(entries) = cache.get(start, end, max_bytes) {
                return Ok(entries);
            }
        }

        // Reading and decoding megabytes must not block the thread's other tasks, such as other
        // groups' heartbeats.
        run_blocking_in_place(|| {
            let records = self
                .reader
                .read(LogIndex(start), LogIndex(end), max_bytes)
                .map_err(|e| self.report_failure(e))?;
            records
                .into_iter()
                .map(|r| decode_entry(self.kind, r))
                .collect()
        })
    }

    /// Returns the first entries of `start..end`: at least one, and at most a few megabytes.
    pub(crate) fn read_committed(&self, start: u64, end: u64) -> io::Result<Vec<RaftEntry>> {
        let entries = self.read(start, end, MAX_READ_BYTES)?;
        if entries.is_empty() {
            return Err(missing_entry(start));
        }
        Ok(entries)
    }

    /// Like [`read_all`](Self::read_all), but with a blank entry in place of each proposal.
    fn read_without_proposals(&self, start: u64, end: u64) -> io::Result<Vec<RaftEntry>> {
        let cached = self.cache.lock().get(start, end, usize::MAX);
        if let Some(mut entries) = cached {
            for entry in &mut entries {
                if matches!(entry.payload, EntryPayload::Normal(_)) {
                    entry.payload = EntryPayload::Blank;
                }
            }
            return Ok(entries);
        }

        run_blocking_in_place(|| {
            let mut entries = Vec::new();
            while let next = start + entries.len() as u64
                && next < end
            {
                let records = self
                    .reader
                    .read(LogIndex(next), LogIndex(end), MAX_READ_BYTES)
                    .map_err(|e| self.report_failure(e))?;
                if records.is_empty() {
                    break;
                }
                for mut record in records {
                    if record.kind == NORMAL {
                        record.kind = BLANK;
                    }
                    entries.push(decode_entry(self.kind, record)?);
                }
            }
            Ok(entries)
        })
    }

    /// Returns all entries in `start..end` that the log contains.
    pub(crate) fn read_all(&self, mut start: u64, end: u64) -> io::Result<Vec<RaftEntry>> {
        let mut entries = Vec::new();
        loop {
            let batch = self.read(start, end, MAX_READ_BYTES)?;
            let Some(last) = batch.last() else {
                return Ok(entries);
            };
            start = last.log_id.index + 1;
            entries.extend(batch);
        }
    }

    /// Reports a log error and converts it for openraft, which treats it as fatal for the group.
    fn report_failure(&self, error: impl Into<Arc<storage::Error>>) -> io::Error {
        let error = error.into();
        self.failure_reporter.report(&error);
        io::Error::other(error)
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<RaftEntry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        self.log.read_all(start, end)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> io::Result<Vec<RaftEntry>> {
        self.log.read(start, end, MAX_READ_BYTES)
    }

    /// Returns the entries to apply. openraft collects all of them first, which may be gigabytes, so
    /// those of a shard lack their proposals. Its state machine reads the log itself.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<RaftEntry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        let entries = match self.log.kind {
            GroupKind::Metadata => self.log.read_all(start, end),
            GroupKind::Shard => self.log.read_without_proposals(start, end),
        };
        let complete = entries.and_then(|entries| match start + entries.len() as u64 {
            next if next < end => Err(missing_entry(next)),
            _ => Ok(entries),
        });

        futures::stream::iter(match complete {
            Ok(entries) => entries.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        })
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        // The process was killed in a term that it had injected itself
        // (`group::bootstrap_after_timeout`). Another node may be the real leader of that term and
        // must be followed.
        let is_injected = |vote: &Vote| {
            vote.leader_id.voted_for == PLACEHOLDER_NODE_ID
                && self
                    .log
                    .last()
                    .is_none_or(|last| last.leader_id.term < vote.leader_id.term)
        };
        Ok(self.log.vote().map(|vote| Vote {
            committed: vote.committed && !is_injected(&vote),
            ..vote
        }))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(LogState {
            last_purged_log_id: self.log.hard_state.lock().purged,
            last_log_id: self.log.cache.lock().last,
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        // A node failure triggers elections in many groups. Their vote syncs must not delay other
        // groups' heartbeats.
        run_blocking_in_place(|| self.log.save_vote(vote))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<RaftEntry> = entries.into_iter().collect();
        let payloads: Vec<(u8, Bytes)> =
            entries.iter().map(|e| encode_payload(&e.payload)).collect();
        let records: Vec<NewRecord<'_>> = entries
            .iter()
            .zip(&payloads)
            .map(|(entry, (kind, payload))| NewRecord {
                kind: *kind,
                term: Term(entry.log_id.leader_id.term),
                index: LogIndex(entry.log_id.index),
                payload,
            })
            .collect();

        let traced = entries
            .iter()
            .find_map(|entry| Some((entry_trace(entry)?, entry.log_id.index)));
        let span = traced.map_or_else(Span::none, |(trace, index)| {
            trace::log_sync_span(trace, self.log.name(), index)
        });

        let mut wal = self.log.wal.lock();
        // A follower that is catching up may receive entries faster than its disk can write them.
        let appended = if wal.append_may_block(&records) {
            run_blocking_in_place(|| wal.append(&records))
        } else {
            wal.append(&records)
        };
        let appended = appended.map_err(|e| self.log.report_failure(e))?;

        {
            let mut cache = self.log.cache.lock();
            for entry in entries {
                if let EntryPayload::Membership(membership) = &entry.payload {
                    self.log.record_membership(membership);
                }
                cache.push(entry);
            }
        }

        #[cfg(feature = "planted-bugs")]
        if storage::planted_bugs::Bug::AckBeforeSync.is_planted() {
            callback.io_completed(Ok(()));
            return Ok(());
        }

        let failure_reporter = self.log.failure_reporter.clone();
        wal.sync_async(
            appended,
            Box::new(move |synced| {
                drop(span);
                match synced {
                    Ok(_) => callback.io_completed(Ok(())),
                    Err(error) => {
                        failure_reporter.report(&error);
                        callback.io_completed(Err(io::Error::other(error.to_string())));
                    }
                }
            }),
        );
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = last.as_ref().map_or(0, |id| id.index + 1);
        // Truncation syncs several times and must not block the thread's other tasks, such as other
        // groups' heartbeats.
        run_blocking_in_place(|| self.log.wal.lock().truncate(LogIndex(from)))
            .map_err(|e| self.log.report_failure(e))?;
        // The truncated tail may have contained a membership. Until the next one, reads must be
        // confirmed by a quorum.
        self.log.is_sole_voter.store(false, Ordering::Release);
        let mut cache = self.log.cache.lock();
        cache.evict_from(from);
        cache.last = last;
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        run_blocking_in_place(|| self.log.purge(upto))
    }
}

fn missing_entry(index: u64) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("log entry {index} is missing"),
    )
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(&s) => s,
        Bound::Excluded(&s) => s + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&e) => e.saturating_add(1),
        Bound::Excluded(&e) => e,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use storage::fs::FaultInjectionFileSystem;
    use storage::wal::Syncer;

    use super::*;

    fn open(fs: &FaultInjectionFileSystem, syncer: Syncer) -> LogStore {
        let fs = Arc::new(fs.clone());
        let dir = "wal".into();
        let options = WalOptions {
            fs,
            syncer,
            dir,
            first_segment_bytes: 8 << 10,
            max_segment_bytes: 8 << 10,
        };
        let health = HealthHandles {
            group: Arc::default(),
            node: Arc::new(Health::new()),
        };
        LogStore::open(
            GroupKind::Shard,
            "shard 0",
            options,
            (1, ReplicaId(1)),
            health,
        )
        .unwrap()
    }

    /// openraft reports entries to the leader as durable as soon as a later vote is saved.
    #[tokio::test]
    async fn saved_vote_implies_earlier_entries_are_durable() {
        let fs = FaultInjectionFileSystem::new(1);
        let mut store = open(&fs, Syncer::start(1));
        // Block the thread that would sync the entry.
        let (release, released) = mpsc::sync_channel::<()>(0);
        {
            let mut wal = store.log.wal.lock();
            let nothing = wal.append(&[]).unwrap();
            wal.sync_async(
                nothing,
                Box::new(move |_| released.recv().unwrap_or_default()),
            );
        }
        let appended = log_id(Term(1), LogIndex(0));
        store
            .append(
                [RaftEntry {
                    log_id: appended,
                    payload: EntryPayload::Blank,
                }],
                IOFlushed::noop(),
            )
            .await
            .unwrap();
        store.log.save_vote(&Vote::new(2, 3)).unwrap();
        for seed in 0..20 {
            let reopened = open(&fs.power_loss(seed), Syncer::inline());
            assert_eq!(reopened.log.last(), Some(appended), "seed {seed}");
        }
        drop(release);
    }

    #[test]
    fn cache_accounts_for_the_overhead_of_small_writes() {
        let cached_count = |writes: usize| {
            let batches = vec![PointBatch::new(model::TableId(1), 1)];
            let arrived = Timestamp(0);
            let range_version = model::Epoch(0);
            let retry_window = storage::log_entry::RetryWindow::Recent;
            let write = ShardWrite {
                producer_id: 1,
                sequence: 1,
                arrived_at: arrived,
                range_version,
                erasure_generation: 0,
                retry_window,
                batches,
            };
            let proposal = crate::raft::types::Proposal::shard(
                Bytes::new(),
                Entry::Write(vec![write; writes]),
            );

            let mut cache = EntryCache::default();
            for index in 0..100 {
                cache.push(RaftEntry {
                    log_id: log_id(Term(1), LogIndex(index)),
                    payload: EntryPayload::Normal(proposal.clone()),
                });
            }

            let cached_count = cache.entries.len();
            cache.evict_from(99);
            cache.evict_before(99);
            assert_eq!(cache.overhead, 0);
            cached_count
        };

        let tenth = CACHE_OVERHEAD_BYTES / 10 / (size_of::<ShardWrite>() + size_of::<PointBatch>());
        assert_eq!(
            [1, tenth, 11 * tenth].map(cached_count),
            [100, 10, MIN_CACHED_ENTRIES]
        );
    }

    #[test]
    fn cache_has_no_gap_after_a_purge_past_the_end() {
        let mut cache = EntryCache::default();
        let entry = |index| RaftEntry {
            log_id: log_id(Term(1), LogIndex(index)),
            payload: EntryPayload::Blank,
        };
        (0..2).for_each(|index| cache.push(entry(index)));
        cache.evict_before(13);
        cache.last = Some(log_id(Term(1), LogIndex(12)));
        (13..15).for_each(|index| cache.push(entry(index)));
        let entries = cache.get(13, 15, 1_000).expect("the entries are cached");
        assert_eq!(
            entries.iter().map(|e| e.log_id.index).collect::<Vec<_>>(),
            [13, 14]
        );
        assert!(
            cache.get(1, 15, 1_000).is_none(),
            "uncached entries must be read from disk"
        );
    }
}
