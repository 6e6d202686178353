//! This node's member of one shard's group.
//!
//! A write is let in where there is memory for it (`memory.rs`). Writes that wait together become one entry of the log (`queue.rs`);
//! an entry of upkeep is proposed alone, and both are answered (`write.rs`). Who leads and who belongs to the group is in
//! `membership.rs`. How much goes into one entry is in `together.rs`, what fits none in `pieces.rs`.

mod membership;
mod memory;
pub(crate) mod pieces;
mod queue;
pub(crate) mod together;
mod write;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use model::{LogIndex, ShardId};
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use storage::{Shard, View};
use tokio::runtime::Handle;
use tokio::sync::{Notify, RwLock};

pub(crate) use self::membership::CUT_OFF_AFTER;
use self::memory::Refusal;
use self::queue::Queue;
use crate::directory::room::Room;
use crate::files::Arriving;
use crate::forward::Has;
use crate::group::Types;
use crate::group::leadership::Leadership;
use crate::health::{GroupHealth, Health};
use crate::log_store::Log;
use crate::metrics::Metrics;
use crate::node::Clock;
use crate::state_machine::{Progress, ShardMachine};
use crate::{Error, Result};

/// Room that the log keeps for upkeep and for openraft's own entries when writes find none.
pub(crate) const LOG_SLACK_BYTES: usize = 1 << 20;

/// How a replica is put together.
pub(crate) struct ReplicaParts {
    pub(crate) shard: ShardId,
    pub(crate) name: String,
    pub(crate) store: Arc<Shard>,
    pub(crate) raft: Raft<Types, ShardMachine>,
    pub(crate) log: Arc<Log>,
    pub(crate) leadership: Leadership,
    pub(crate) progress: Arc<Progress>,
    pub(crate) health: Arc<GroupHealth>,
    pub(crate) node_health: Arc<Health>,
    pub(crate) room: Arc<Room>,
    pub(crate) runtime: Handle,
    pub(crate) metrics: Metrics,
    pub(crate) clock: Clock,
    pub(crate) max_waiting_bytes: usize,
}

/// One member of one shard's group.
pub(crate) struct Replica {
    parts: ReplicaParts,
    queue: Mutex<Queue>,
    /// Shared by the writes whose pieces are on their way: an entry that would end these waits for them, and later ones for it.
    pieces: RwLock<()>,
    /// Held by whoever leads while its group's members change, or its range does: never both.
    changing: tokio::sync::Mutex<()>,
    /// Held by whoever leads from the flush before a split until that is proposed.
    splitting: Arc<tokio::sync::Mutex<()>>,
    /// Tells the writer that forms the next group that there is a place for it.
    place: Notify,
    settled: Notify,
    lacks_files: AtomicBool,
    /// Whether its last flush found no room: other shards' may.
    flushes_fail: AtomicBool,
    /// The last time that it could not take a leader's entries.
    refusal: Mutex<Option<Refusal>>,
    arriving: Arc<Arriving>,
}

impl Replica {
    pub(crate) fn new(parts: ReplicaParts) -> Arc<Replica> {
        Arc::new(Replica {
            parts,
            queue: Mutex::default(),
            pieces: RwLock::default(),
            changing: tokio::sync::Mutex::default(),
            splitting: Arc::default(),
            place: Notify::new(),
            settled: Notify::new(),
            lacks_files: AtomicBool::new(false),
            flushes_fail: AtomicBool::new(false),
            refusal: Mutex::default(),
            arriving: Arc::default(),
        })
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.parts.shard
    }

    pub(crate) fn name(&self) -> &str {
        &self.parts.name
    }

    pub(crate) fn store(&self) -> &Arc<Shard> {
        &self.parts.store
    }

    pub(crate) fn log(&self) -> &Log {
        &self.parts.log
    }

    pub(crate) fn raft(&self) -> &Raft<Types, ShardMachine> {
        &self.parts.raft
    }

    pub(crate) fn leadership(&self) -> &Leadership {
        &self.parts.leadership
    }

    pub(crate) fn health(&self) -> &GroupHealth {
        &self.parts.health
    }

    pub(crate) fn room(&self) -> &Room {
        &self.parts.room
    }

    /// The groups' own threads.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.parts.runtime
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.parts.metrics
    }

    /// Why it takes no part any more, if so.
    pub(crate) fn stopped(&self) -> Option<String> {
        self.parts.health.stopped().map(str::to_owned).or_else(|| self.parts.node_health.stopped())
    }

    pub(crate) fn refuse_if_stopped(&self) -> Result<()> {
        match self.stopped() {
            Some(why) => Err(Error::Stopped { what: self.parts.name.clone(), why }),
            None => Ok(()),
        }
    }

    /// The files that it is receiving.
    pub(crate) fn arriving(&self) -> &Arc<Arriving> {
        &self.arriving
    }

    /// Held while the members of the group that it leads change, or its range does.
    pub(crate) fn changing(&self) -> &tokio::sync::Mutex<()> {
        &self.changing
    }

    /// Held while a split of the shard that it leads is begun.
    pub(crate) fn splitting(&self) -> &Arc<tokio::sync::Mutex<()>> {
        &self.splitting
    }

    /// How much of the shard this member has.
    pub(crate) fn has(&self) -> Has {
        let stats = self.parts.store.stats();
        Has { whole: stats.applied.filter(|_| stats.behind == 0), received: self.arriving.received() }
    }

    /// The last entry that brought files, as the one who leads knows it; `None`: there may be others, of earlier leaders, that
    /// are not applied here yet.
    pub(crate) fn newest_files(&self) -> Option<LogIndex> {
        let metrics = self.parts.raft.metrics().borrow_watched().clone();
        let knows = metrics.last_applied.is_some_and(|id| id.leader_id.term == metrics.current_term);
        let flushed = self.parts.store.stats().flushed.unwrap_or_default();
        knows.then(|| flushed.max(LogIndex(self.parts.progress.newest_files.load(Ordering::Acquire))))
    }

    /// What the shard holds now, without asking whether that is the newest: see `read_point/mod.rs`.
    pub(crate) fn view(&self) -> View {
        self.parts.store.view()
    }
}
