//! What keeps a shard in shape off the acknowledgement path: seal, flush, let go of the log, compact.
//!
//! Only the leader does it: the others fetch the files that it made (`files.rs`), apply its edits, and let go of their logs.
//!
//! Each shard has two threads, one that flushes (`flush.rs`) and one that compacts (`compact.rs`), so that a long compaction never
//! holds up the flush that frees memory, and neither runs on the groups' runtime. The shards of a node take turns (`permits.rs`).
//! Both threads only propose; every replica applies. A flush that finds no room, or whose files the disk refuses, is tried again with
//! growing pauses. A damaged file is repaired (`repair.rs`) and left alone until then; any other damage stops this shard, and the
//! others go on.
//!
//! Which rows are too old is decided for whole databases, in `cutoffs.rs`.

mod compact;
pub(crate) mod cutoffs;
mod flush;
mod permits;
mod repair;
mod retry;

use std::cell::Cell;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use futures::future::try_join_all;
use model::{Catalog, ShardId, TableId};
use storage::entry::{Entry, Outcome};
use storage::manifest::ManifestEdit;
use storage::urgency::Urgency;
use tokio::runtime::Handle;
use tokio::sync::{SemaphorePermit, oneshot, watch};
use tokio::time::Instant;

use self::flush::Flushing;
pub(crate) use self::permits::Permits;
use self::retry::{RETRY_FIRST, RETRY_LONGEST, Retry};
use crate::files;
use crate::forward::At;
use crate::metadata::Metadata;
use crate::node::Cluster;
use crate::options::{ClusterOptions, KEPT_LOG_BYTES};
use crate::peer::Peers;
use crate::replica::Replica;
use crate::{Error, Result};

/// How long FLUSH and COMPACT wait for the end of a split or move that has interrupted them, and the pauses before they ask again.
const CHANGE_PATIENCE: Duration = Duration::from_secs(30);
const ASK_AGAIN_FIRST: Duration = Duration::from_millis(20);
const ASK_AGAIN_LONGEST: Duration = Duration::from_secs(1);
/// A log of this many times a memtable's bytes is let go of even if its memtable is small (retries, retention entries).
const SEAL_AT_LOGS: u64 = 4;
/// How often a thread looks by itself.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Requests that may wait for one thread.
const MAX_ASKS: usize = 1_000;
/// How long the threads may still wait for other nodes once this one stops.
const STOP_PATIENCE: Duration = Duration::from_secs(2);

/// What a shard's leader does with its rows beside taking more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Chore {
    /// Memtables become files.
    Flush,
    /// Files become fewer.
    Compact,
}

impl Chore {
    /// What peers and logs call it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Chore::Flush => "flush",
            Chore::Compact => "compact",
        }
    }
}

/// What a thread is asked to do.
#[derive(Debug)]
pub(crate) enum Ask {
    /// See whether there is something to do.
    Look,
    /// Do it now for this table (or all), and tell.
    Now(Option<TableId>, oneshot::Sender<Result<()>>),
    /// End.
    Stop,
}

/// A shard's two threads.
#[derive(Clone, Debug)]
pub(crate) struct Upkeep {
    flush: Arc<Worker>,
    compact: Arc<Worker>,
    stopping: Arc<watch::Sender<Option<Instant>>>,
    stopped: Arc<AtomicBool>,
}

#[derive(Debug)]
struct Worker {
    asks: Sender<Ask>,
    thread: parking_lot::Mutex<Option<JoinHandle<()>>>,
}

impl Worker {
    fn start(name: String, urgency: Urgency, run: impl FnOnce(Receiver<Ask>) + Send + 'static) -> Worker {
        let (asks, receiver) = bounded(MAX_ASKS);
        let run = move || {
            urgency.take();
            run(receiver)
        };
        let thread = std::thread::Builder::new().name(name).spawn(run).expect("a thread can be started");
        Worker { asks, thread: parking_lot::Mutex::new(Some(thread)) }
    }

    async fn now(&self, table: Option<TableId>) -> Result<()> {
        let (done, told) = oneshot::channel();
        match self.asks.try_send(Ask::Now(table, done)) {
            Ok(()) => told.await.unwrap_or(Err(Error::ShuttingDown)),
            Err(error) if error.is_full() => Err(Error::Busy { what: "the queue of flushes and compactions".to_owned(), limit: MAX_ASKS }),
            Err(_) => Err(Error::ShuttingDown),
        }
    }

    fn join(&self) {
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!("an upkeep thread panicked");
        }
    }
}

impl Upkeep {
    /// Starts the shard's threads.
    pub(crate) fn start(
        replica: Arc<Replica>,
        metadata: Arc<Metadata>,
        runtime: Handle,
        peers: Option<Arc<Peers>>,
        permits: Arc<Permits>,
        options: &ClusterOptions,
    ) -> Upkeep {
        let shard = replica.shard();
        let kept_log_bytes = options.peers.as_ref().map_or(KEPT_LOG_BYTES, |with| with.kept_log_bytes);
        let (stop, stopping) = watch::channel(None);
        let stopped = replica.store().closing().clone();
        let work = Work {
            stopping,
            stopped: stopped.clone(),
            replica,
            metadata,
            runtime,
            peers,
            permits,
            seal_log_bytes: (SEAL_AT_LOGS * options.flush_bytes as u64).max(kept_log_bytes),
            has_got_on: Cell::new(false),
        };
        let compacting = work.clone();
        let compact = Worker::start(format!("compact-{shard}"), Urgency::Whenever, move |asks| compacting.compact_until(&asks));
        let after_flush = compact.asks.clone();
        let flush = Worker::start(format!("flush-{shard}"), Urgency::OneAtATime, move |asks| Flushing::new(work).run(&asks, &after_flush));
        Upkeep { flush: Arc::new(flush), compact: Arc::new(compact), stopping: Arc::new(stop), stopped }
    }

    /// Where the state machine tells that a memtable is full.
    pub(crate) fn flush_asks(&self) -> Sender<Ask> {
        self.flush.asks.clone()
    }

    /// Whether the threads are to end, and with them whatever else reads the shard's files for long.
    pub(crate) fn stopped(&self) -> &Arc<AtomicBool> {
        &self.stopped
    }

    /// Returns when what was applied before the call is in files.
    pub(crate) async fn flush(&self, table: Option<TableId>) -> Result<()> {
        self.flush.now(table).await
    }

    /// Returns when each row that was in files before the call stands once.
    pub(crate) async fn compact(&self, table: Option<TableId>) -> Result<()> {
        self.compact.now(table).await
    }

    /// Ends the threads of all these shards after a flush that they are at, and in the middle of a merge; blocks.
    pub(crate) fn stop(all: &[Upkeep]) {
        for upkeep in all {
            upkeep.stopping.send_replace(Some(Instant::now() + STOP_PATIENCE));
            upkeep.stopped.store(true, Ordering::Relaxed);
            for worker in [&upkeep.flush, &upkeep.compact] {
                // A full queue wakes the thread as well.
                let _ = worker.asks.try_send(Ask::Stop);
            }
        }
        for upkeep in all {
            upkeep.flush.join();
            upkeep.compact.join();
        }
    }
}

impl Cluster {
    /// Returns when everything acknowledged before the call is in files named by the manifest.
    pub async fn flush(&self, table: Option<TableId>) -> Result<()> {
        // Some of it may be in a shard that this node has not heard of yet.
        self.refresh().await?;
        let all = self.shards().into_iter().map(|shard| self.upkeep(shard, Chore::Flush, table));
        try_join_all(all).await.map(|_| ())
    }

    /// Flushes, then merges until each row stands once.
    pub async fn compact(&self, table: Option<TableId>) -> Result<()> {
        self.flush(table).await?;
        let mut shards = self.shards();
        loop {
            try_join_all(shards.iter().map(|&shard| self.upkeep(shard, Chore::Compact, table))).await?;
            // A half that was split off meanwhile has the files that the whole had then.
            self.refresh().await?;
            if std::mem::replace(&mut shards, self.shards()) == shards {
                return Ok(());
            }
        }
    }

    /// Has a shard's leader do a chore, and again where a split or a move came between: done twice, a chore changes nothing.
    async fn upkeep(&self, shard: ShardId, chore: Chore, table: Option<TableId>) -> Result<()> {
        let (mut until, mut pause) = (None, ASK_AGAIN_FIRST);
        loop {
            let Err(error) = self.upkeep_at_leader(shard, chore, table).await else { return Ok(()) };
            if Instant::now() >= *until.get_or_insert(Instant::now() + CHANGE_PATIENCE) || !self.has_changed(shard, &error).await {
                return Err(error);
            }
            tracing::debug!(%shard, %error, chore = chore.name(), "it is asked for again");
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(ASK_AGAIN_LONGEST);
        }
    }

    /// Whether a chore failed because its shard is being split or has another leader, rather than none.
    async fn has_changed(&self, shard: ShardId, error: &Error) -> bool {
        match error {
            Error::Storage(storage::Error::Splitting { .. }) => true,
            // A replica that moves away shuts down.
            Error::NotHere { .. } | Error::PeerFailed { .. } | Error::Unknown { .. } | Error::ShuttingDown if self.peers.is_some() => {
                match self.find_leader(shard).await {
                    Some(leader) => self.in_reach(leader).await,
                    None => false,
                }
            }
            _ => false,
        }
    }

    async fn upkeep_at_leader(&self, shard: ShardId, chore: Chore, table: Option<TableId>) -> Result<()> {
        self.at_leader(shard, |at| async move {
            match at {
                At::Here(_) => self.upkeep_here(shard, chore, table).await,
                At::There(node) => {
                    let body = table.map_or_else(String::new, |table| table.to_string());
                    self.ask(node, shard, chore.name(), Bytes::from(body)).await
                }
            }
        })
        .await
    }

    async fn upkeep_here(&self, shard: ShardId, chore: Chore, table: Option<TableId>) -> Result<()> {
        let slot = self.residents.served(shard)?;
        let served = slot.running()?;
        // One that leads since a moment ago may have yet to apply what was acknowledged before.
        served.replica.read().await?;
        let upkeep = served.upkeep.clone();
        match chore {
            Chore::Flush => upkeep.flush(table).await,
            Chore::Compact => upkeep.compact(table).await,
        }
    }

    /// Does a shard's chore for another node.
    pub(crate) async fn upkeep_for_peer(&self, shard: ShardId, chore: Chore, table: &[u8]) -> Result<Bytes> {
        self.upkeep_here(shard, chore, table_of(table)?).await.map(|()| Bytes::new())
    }

    /// The threads of all shards that this node has.
    pub(crate) fn all_upkeep(&self) -> Vec<Upkeep> {
        self.residents.all().iter().filter_map(|slot| slot.served.as_ref().ok()).map(|served| served.upkeep.clone()).collect()
    }
}

/// The table that another node names, if it names one.
fn table_of(text: &[u8]) -> Result<Option<TableId>> {
    if text.is_empty() {
        return Ok(None);
    }
    let unreadable = || Error::PeerFailed { node: "a peer".to_owned(), why: "the table that it names is none".to_owned() };
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number.map(|id| Some(TableId(id))).ok_or_else(unreadable)
}

/// What both threads have at hand.
#[derive(Clone)]
struct Work {
    /// Until when it waits for others, once it is to end.
    stopping: watch::Receiver<Option<Instant>>,
    /// Whether it is to end, for reads of files that need not come to theirs.
    stopped: Arc<AtomicBool>,
    replica: Arc<Replica>,
    metadata: Arc<Metadata>,
    runtime: Handle,
    peers: Option<Arc<Peers>>,
    permits: Arc<Permits>,
    seal_log_bytes: u64,
    /// Whether this thread has had an edit applied since its last failure: the next one is a first one then.
    has_got_on: Cell<bool>,
}

/// What was made of rows and could not be given to a majority, or not be proposed, yet.
type Unapplied = Option<ManifestEdit>;
type Done = oneshot::Sender<Result<()>>;

impl Work {
    fn catalog(&self) -> Arc<Catalog> {
        self.metadata.state().catalog.clone()
    }

    /// The files that were made before and that no edit has named yet, or new ones: they are not made, and kept, twice.
    fn take_unapplied(
        &self,
        unapplied: &mut Unapplied,
        make: impl FnOnce() -> storage::Result<Option<ManifestEdit>>,
    ) -> storage::Result<Option<ManifestEdit>> {
        // What became of its rows meanwhile may have had the files removed.
        match unapplied.take().filter(|edit| self.replica.store().missing_files(edit.files()).is_empty()) {
            Some(edit) => Ok(Some(edit)),
            None => make(),
        }
    }

    /// Spreads the files of an edit and proposes it. Where that fails the edit is kept for the next try, and its files with it:
    /// they would pile up if each try made new ones. If it was written after all, the next one has no effect.
    fn propose_edit(&self, edit: ManifestEdit, unapplied: &mut Unapplied) -> Result<Outcome> {
        let proposed = self.wait_for(async {
            loop {
                let voters = self.replica.voters();
                files::spread(&self.replica, self.peers.as_ref(), &voters, edit.files()).await?;
                // Whoever had the files may have left meanwhile, and nobody leaves from here on until the edit is applied.
                let _members_stay = self.replica.changing().lock().await;
                if self.replica.voters() == voters {
                    return self.replica.propose(Entry::Manifest(edit.clone())).await;
                }
            }
        });
        match proposed {
            Ok(_) => self.has_got_on.set(true),
            Err(_) => *unapplied = Some(edit),
        }
        proposed
    }

    fn propose(&self, entry: Entry) -> Result<Outcome> {
        self.wait_for(self.replica.propose(entry))
    }

    /// Waits for others, but once the node stops not for long: a leader that is cut off from them would wait for ever.
    fn wait_for<T>(&self, others: impl Future<Output = Result<T>>) -> Result<T> {
        let mut stopping = self.stopping.clone();
        self.runtime.block_on(async {
            let late = async {
                let until = stopping.wait_for(Option::is_some).await.ok().and_then(|until| *until);
                tokio::time::sleep_until(until.unwrap_or_else(Instant::now)).await;
            };
            tokio::select! {
                biased;
                done = others => done,
                () = late => Err(Error::ShuttingDown),
            }
        })
    }

    /// Waits until it is this shard's turn.
    fn permit(&self, chore: Chore) -> Result<SemaphorePermit<'_>> {
        self.wait_for(async { Ok(self.permits.take(chore).await) })
    }

    fn is_stopping(&self) -> bool {
        self.stopping.borrow().is_some()
    }

    /// Waits for something to do; who asked to be told. `None`: end.
    fn wait(&self, asks: &Receiver<Ask>, pause: Duration) -> Option<Vec<(Option<TableId>, Done)>> {
        let first = match asks.recv_timeout(pause) {
            Ok(ask) => Some(ask),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return None,
        };
        let mut told = Vec::new();
        for ask in first.into_iter().chain(asks.try_iter()) {
            match ask {
                Ask::Look => {}
                Ask::Now(table, done) => told.push((table, done)),
                Ask::Stop => return None,
            }
        }
        (!self.is_stopping()).then_some(told)
    }

    /// Takes note of a failure; `before` is what this gave for the last try, if that was one too.
    fn failed(&self, chore: Chore, error: &Error, before: Option<Retry>) -> Retry {
        if matches!(error, Error::ShuttingDown | Error::Storage(storage::Error::Splitting { .. })) {
            return Retry { pause: RETRY_FIRST, refused_since: None };
        }
        match chore {
            Chore::Flush => self.replica.metrics().flush_failures.inc(),
            Chore::Compact => self.replica.metrics().compaction_failures.inc(),
        };
        let before = if self.has_got_on.take() { None } else { before };
        let retry = Retry::after(error, before, Instant::now());
        if retry.gives_up(error, self.replica.log().sole_voter(), Instant::now()) {
            self.replica.health().stop(self.replica.name(), error.to_string());
            return Retry { pause: RETRY_LONGEST, ..retry };
        }
        tracing::warn!(group = self.replica.name(), %error, pause = ?retry.pause, "a {} failed and is tried again", chore.name());
        retry
    }
}

/// Rows and bytes of the files that an edit brings.
fn written(edit: &ManifestEdit) -> (u64, u64) {
    edit.files().iter().fold((0, 0), |(rows, bytes), file| (rows + file.rows, bytes + file.bytes))
}

/// Tells all who asked.
fn tell(asked: Vec<(Option<TableId>, Done)>, result: &Result<()>) {
    for (_, done) in asked {
        let _ = done.send(match result {
            Ok(()) => Ok(()),
            Err(error) => Err(error.again()),
        });
    }
}
