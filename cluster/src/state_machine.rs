//! A shard's state machine for openraft: a committed entry goes to [`Shard::apply`], its outcomes go back.
//!
//! The snapshot is the state at the flushed index (docs/rules.md#5): what the manifest names, never what is only in
//! memory. Its files travel apart: they are here before it is installed (`files.rs`).
//!
//! An error while applying could differ between members: it stops this group, and the node's others go on.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use crossbeam::channel::Sender;
use futures::{Stream, TryStreamExt};
use model::{LogIndex, Term};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use prometheus_client::metrics::counter::Counter;
use storage::Shard;
use storage::entry::{Entry, Outcome};
use tokio::sync::Notify;

use crate::Result;
use crate::directory::blocking::beside;
use crate::group::{Answer, Content, LogId, RaftEntry, Snapshot, SnapshotMeta, StoredMembership, Types, log_id};
use crate::health::GroupHealth;
use crate::log_store::bytes_of;
use crate::log_store::log_record::{decode_membership, encode_membership};
use crate::residents::memtables::Share;
use crate::upkeep::Ask;

/// Bytes of entries that are applied before the thread's other tasks get their turn: a few milliseconds. After a restart there are
/// gigabytes to apply, and other groups' heartbeats to be sent and answered meanwhile.
const TURN_BYTES: usize = 256 << 10;
/// What an entry counts for at least.
const ENTRY_COST_BYTES: usize = 1 << 10;

/// What the state machine tells the shard's other parts after each entry.
#[derive(Debug)]
pub(crate) struct Progress {
    /// What the memtables hold, and may.
    pub(crate) memory: Share,
    /// Told when memtables have become fewer.
    pub(crate) freed: Notify,
    /// The last entry that brought files, of those that were applied since the start.
    pub(crate) newest_files: AtomicU64,
    /// Rows that were stored, of all shards.
    pub(crate) applied_rows: Counter,
    /// Wakes the thread that flushes.
    pub(crate) upkeep: OnceLock<Sender<Ask>>,
}

impl Progress {
    pub(crate) fn new(memory: Share, applied_rows: Counter) -> Progress {
        Progress { memory, freed: Notify::new(), newest_files: AtomicU64::new(0), applied_rows, upkeep: OnceLock::new() }
    }

    /// Has the thread that flushes look whether there is something to do.
    pub(crate) fn wake_upkeep(&self) {
        // Whatever waits there has the thread look, and the places behind it are for those who ask for a flush.
        if let Some(upkeep) = self.upkeep.get().filter(|upkeep| upkeep.is_empty()) {
            let _ = upkeep.try_send(Ask::Look);
        }
    }
}

/// Applies a shard's entries in the log's order.
pub(crate) struct ShardMachine {
    name: String,
    shard: Arc<Shard>,
    applied: Option<LogId>,
    membership: StoredMembership,
    progress: Arc<Progress>,
    health: Arc<GroupHealth>,
}

impl ShardMachine {
    /// Takes the shard as it stands at its flushed index; the log is replayed over it.
    pub(crate) fn open(name: String, shard: Arc<Shard>, progress: Arc<Progress>, health: Arc<GroupHealth>) -> Result<ShardMachine> {
        let meta = flushed(&shard).map_err(|e| crate::Error::Stopped { what: name.clone(), why: e.to_string() })?;
        Ok(ShardMachine { name, shard, applied: meta.last_log_id, membership: meta.last_membership, progress, health })
    }

    fn apply_one(&mut self, entry: &RaftEntry) -> io::Result<Answer> {
        let (term, index) = (Term(entry.log_id.leader_id.term), LogIndex(entry.log_id.index));
        let answer = match &entry.payload {
            EntryPayload::Normal(proposal) => match proposal.content() {
                Content::Shard(entry) => {
                    let apply = || self.shard.apply(term, index, entry);
                    // An edit may name files that an earlier process left, which are looked at, the last piece of a part stores all of
                    // it, and with a database thousands of tables go: the thread's other tasks, other groups' heartbeats among them, go on.
                    let takes_long = matches!(entry, Entry::Manifest(_) | Entry::Piece(_) | Entry::DropTables(_));
                    let outcomes = if takes_long { beside(apply) } else { apply() };
                    if matches!(entry, Entry::Manifest(_)) {
                        self.progress.newest_files.store(index.0, Ordering::Release);
                    }
                    let stored = outcomes.iter().map(|outcome| if let Outcome::Stored { rows } = outcome { u64::from(*rows) } else { 0 });
                    self.progress.applied_rows.inc_by(stored.sum());
                    self.tell(entry, &outcomes);
                    Answer::Shard(outcomes)
                }
                Content::Metadata(_) => return Err(io::Error::other("metadata commands in a shard's log")),
            },
            EntryPayload::Blank => {
                self.shard.apply_other(index, None);
                Answer::Other
            }
            EntryPayload::Membership(membership) => {
                let bytes = encode_membership(Some(&entry.log_id), membership);
                self.shard.apply_other(index, Some(bytes));
                self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                Answer::Other
            }
        };
        self.applied = Some(entry.log_id);
        Ok(answer)
    }

    fn tell(&self, entry: &Entry, outcomes: &[Outcome]) {
        if self.progress.memory.note(self.shard.memtable_bytes()) {
            self.progress.freed.notify_waiters();
        }
        let news = matches!((entry, outcomes), (Entry::Seal | Entry::Manifest(_), [Outcome::Done]));
        if news || self.shard.wants_seal(self.progress.memory.seal_at()) {
            self.progress.wake_upkeep();
        }
    }
}

impl RaftStateMachine<Types> for ShardMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = AtFlushedIndex;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut applied = 0;
        while let Some((entry, responder)) = entries.try_next().await? {
            if applied >= TURN_BYTES {
                tokio::task::yield_now().await;
                applied = 0;
            }
            applied += bytes_of(&entry).max(ENTRY_COST_BYTES);
            let answer = self.apply_one(&entry).inspect_err(|error| {
                self.health.stop(&self.name, format!("entry {} could not be applied: {error}", entry.log_id.index));
            })?;
            if let Some(responder) = responder {
                responder.send(answer);
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<AtFlushedIndex> {
        Some(AtFlushedIndex { shard: self.shard.clone() })
    }

    async fn get_snapshot_builder(&mut self) -> AtFlushedIndex {
        AtFlushedIndex { shard: self.shard.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        let installed = storage::Snapshot::decode(&snapshot).and_then(|snapshot| {
            let shard = self.shard.clone();
            beside(move || shard.install(snapshot))
        });
        // What was not installed changes nothing here; raft has to be told all the same, and takes it as the group's end.
        installed.map_err(|error| {
            self.health.stop(&self.name, format!("a snapshot could not be installed: {error}"));
            io::Error::other(error)
        })?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.progress.memory.note(self.shard.memtable_bytes());
        self.progress.freed.notify_waiters();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        // Its retry table may be large, and the thread has other groups' heartbeats to send.
        let snapshot = beside(|| taken(&self.shard))?;
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}

/// Where the shard's files have come, for openraft.
pub(crate) struct AtFlushedIndex {
    shard: Arc<Shard>,
}

impl RaftSnapshotBuilder<Types> for AtFlushedIndex {
    type SnapshotData = Bytes;

    /// Only where it is: what is in it is asked for when it is sent (`get_current_snapshot`).
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        Ok(Snapshot { meta: flushed(&self.shard)?, snapshot: Bytes::new() })
    }
}

/// The snapshot as openraft hands it on.
fn taken(shard: &Shard) -> io::Result<Snapshot> {
    let snapshot = shard.snapshot().map_err(io::Error::other)?;
    Ok(Snapshot { meta: meta_of(snapshot.flushed(), snapshot.membership())?, snapshot: snapshot.encode().into() })
}

fn flushed(shard: &Shard) -> io::Result<SnapshotMeta> {
    let (at, membership) = shard.flushed();
    meta_of(at, &membership)
}

fn meta_of(at: Option<(Term, LogIndex)>, membership: &[u8]) -> io::Result<SnapshotMeta> {
    let last_membership = if membership.is_empty() { StoredMembership::default() } else { decode_membership(membership)? };
    Ok(SnapshotMeta { last_log_id: at.map(|(term, index)| log_id(term, index)), last_membership })
}

#[cfg(test)]
mod tests {
    use model::{ColumnId, Epoch, FieldColumn, PointBatch, ReplicaId, SeriesKey, ShardId, TableId, Timestamp, Values};
    use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
    use storage::ShardOptions;
    use storage::disk::FaultyDisk;
    use storage::entry::{RetryWindow, WritePart};
    use storage::wal::{Syncer, WalOptions};

    use super::*;
    use crate::group::{GroupKind, Proposal};
    use crate::health::Health;
    use crate::log_store::{LogStore, ToldOfFailures};
    use crate::residents::memtables::Memtables;

    const ENTRIES: u64 = 100;

    fn open_log(disk: &FaultyDisk) -> LogStore {
        let (disk, dir) = (Arc::new(disk.clone()), "wal".into());
        let options = WalOptions { disk, syncer: Syncer::inline(), dir, first_segment_bytes: 1 << 20, max_segment_bytes: 4 << 20 };
        let told = ToldOfFailures { group: Arc::default(), node: Arc::new(Health::new()) };
        LogStore::open(GroupKind::Shard, "shard 0", options, (1, ReplicaId(1)), told).unwrap()
    }

    /// A write of some thousand points. A repeat of it has no effect.
    fn proposal() -> Proposal {
        const ROWS: i64 = 5_000;
        let mut batch = PointBatch::new(TableId(1), 1);
        let series = batch.push_series(SeriesKey::new([Some("phone-1")]).as_bytes());
        batch.row_series = vec![series; ROWS as usize].into();
        batch.times = (0..ROWS).collect();
        let values = Values::F64((0..ROWS).map(|row| (row as f64).sin()).collect());
        batch.columns = vec![FieldColumn { id: ColumnId(2), values, valid: None }];
        let (arrived, range_version) = (Timestamp(0), Epoch(1));
        let part = WritePart { origin: 1, sequence: 1, arrived, range_version, retry_window: RetryWindow::Day, batches: vec![batch] };
        let (entry, mut bytes) = (Entry::Write(vec![part]), Vec::new());
        entry.encode(&mut bytes);
        Proposal::shard(bytes.into(), entry)
    }

    #[test]
    fn a_long_log_is_applied_while_the_threads_other_tasks_get_their_turns() {
        let disk = FaultyDisk::new(1);
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let replay = async move {
            let (mut log, written) = (open_log(&disk), proposal());
            for index in 0..ENTRIES {
                let entry = RaftEntry { log_id: log_id(Term(1), LogIndex(index)), payload: EntryPayload::Normal(written.clone()) };
                log.append([entry], IOFlushed::noop()).await.unwrap();
            }
            drop(log);
            let options = ShardOptions {
                disk: Arc::new(disk.clone()),
                dir: "data".into(),
                shard: ShardId(0),
                replica: ReplicaId(1),
                last_rows_bytes: 0,
                merge_room: Default::default(),
            };
            let shard = Arc::new(Shard::open(options).unwrap());
            let progress = Progress::new(Memtables::new(1 << 30, 1 << 30, Default::default()).share(), Counter::default());
            let mut machine = ShardMachine::open("shard 0".to_owned(), shard.clone(), Arc::new(progress), Arc::default()).unwrap();

            let turns = Arc::new(AtomicU64::new(0));
            let counted = turns.clone();
            let other = tokio::spawn(async move {
                loop {
                    counted.fetch_add(1, Ordering::Relaxed);
                    tokio::task::yield_now().await;
                }
            });
            // Bytes that were applied since the other task had its last turn, and the most that ever were.
            let (mut seen, mut since, mut most) = (0, 0, 0);
            let mut log = open_log(&disk);
            let entries = log.entries_stream(0..ENTRIES).await.map_ok(|entry| {
                let now = turns.load(Ordering::Relaxed);
                since = if now == seen { since + bytes_of(&entry) } else { 0 };
                (seen, most) = (now, most.max(since));
                (entry, None)
            });
            machine.apply(Box::pin(entries)).await.unwrap();
            other.abort();
            assert_eq!(shard.stats().applied, Some(LogIndex(ENTRIES - 1)));
            (most, ENTRIES as usize * written.bytes().len())
        };
        let (most, all) = runtime.block_on(runtime.spawn(replay)).unwrap();
        assert!(all > 20 * TURN_BYTES, "{all} bytes are no long log");
        assert!(most <= 5 * TURN_BYTES, "{most} bytes were applied in one go");
    }
}
