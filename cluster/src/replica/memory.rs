//! Whether a replica has memory for more points: those of a writer, who waits a little, and those of a leader that it follows.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{LOG_SLACK_BYTES, Replica};
use crate::group::LogId;
use crate::{Error, Result};

/// How long a write waits for a flush before it is refused.
const MEMORY_WAIT: Duration = Duration::from_secs(2);

/// Why a leader's entries were not taken. It holds until the log ends elsewhere.
pub(super) struct Refusal {
    log_end: Option<LogId>,
    why: String,
}

impl Replica {
    /// Whether its memtable is full.
    pub(crate) fn wants_seal(&self) -> bool {
        self.parts.store.wants_seal(self.parts.progress.memory.seal_at())
    }

    /// Waits a little where flushes are behind, so that a burst is slowed down before it is refused.
    pub(super) async fn wait_for_memory(&self) -> Result<()> {
        self.parts.room.check()?;
        let limit = self.parts.progress.memory.limit();
        let full = || self.holds_more_than(limit);
        if !full() {
            return Ok(());
        }
        // Its share may have shrunk, or it has come to lead, since the last entry. A flush that has failed keeps its pause.
        if self.wants_seal() {
            self.parts.progress.wake_upkeep();
        }
        let freed = async {
            loop {
                let freed = self.parts.progress.freed.notified();
                if !full() {
                    return;
                }
                freed.await;
            }
        };
        // Where flushes find no room, waiting does not help.
        self.refuse_if_flushes_fail()?;
        // Files that this replica had missed may free it too, and tell nobody.
        if tokio::time::timeout(MEMORY_WAIT, freed).await.is_ok() || !full() {
            return Ok(());
        }
        self.parts.metrics.refused.inc();
        self.refuse_if_flushes_fail()?;
        Err(Error::Overloaded { what: format!("the memory of {} (points not yet in files)", self.parts.name), limit })
    }

    /// Takes note of a flush that found no room, or of one that did.
    pub(crate) fn note_flush(&self, found_room: bool) {
        self.flushes_fail.store(!found_room, Ordering::Relaxed);
        if !found_room {
            self.parts.room.note_refusal();
        }
    }

    /// An error where flushes find no room, which is then why memory is full.
    pub(crate) fn refuse_if_flushes_fail(&self) -> Result<()> {
        match self.flushes_fail.load(Ordering::Relaxed) {
            true => Err(self.parts.room.full()),
            false => Ok(()),
        }
    }

    /// Whether this member can take so many bytes of a leader's entries: an error now, and the leader tries again in a
    /// moment, instead of the group's end here. One that cannot get files either has no end to what it holds in memory.
    pub(crate) fn may_follow(&self, bytes: usize) -> Result<()> {
        self.make_room_to_follow(bytes)
            .inspect_err(|error| *self.refusal.lock() = Some(Refusal { log_end: self.parts.log.last(), why: error.to_string() }))
    }

    /// Why its shard cannot count on it for writes, if so: its disk is full, or it takes no entries. That ends by itself with the cause.
    pub(crate) fn stalled(&self) -> Option<String> {
        let log_end = self.parts.log.last();
        let refused = || self.refusal.lock().as_ref().filter(|refusal| refusal.log_end == log_end).map(|refusal| refusal.why.clone());
        self.parts.room.check().err().map(|full| full.to_string()).or_else(refused)
    }

    fn make_room_to_follow(&self, bytes: usize) -> Result<()> {
        self.parts.log.reserve(bytes + LOG_SLACK_BYTES)?;
        let limit = self.parts.progress.memory.limit_without_files();
        if self.lacks_files.load(Ordering::Relaxed) && self.holds_more_than(limit) {
            return Err(Error::Overloaded { what: format!("the memory of {} (points whose files it lacks)", self.parts.name), limit });
        }
        Ok(())
    }

    /// Whether memtables hold more bytes than that. What is noted at each entry may be too much since: files that were missed came.
    fn holds_more_than(&self, bytes: u64) -> bool {
        self.parts.progress.memory.held() > bytes && self.parts.store.memtable_bytes() > bytes
    }

    /// Takes note whether there are files that this replica could not get when it last tried.
    pub(crate) fn note_lack(&self, lacks_files: bool) {
        self.lacks_files.store(lacks_files, Ordering::Relaxed);
    }
}
