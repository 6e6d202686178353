//! A shard's first thread: its memtables become files, and what these cover of its log is let go of.
//!
//! It does what else must not wait for a compaction, too: looks for files that this replica lacks or has damaged, and tells the shard
//! what the metadata group has decided. Where the replica follows, little more than that is left.

use std::time::Duration;

use crossbeam::channel::{Receiver, Sender};
use model::{Catalog, Epoch, LogIndex, NodeId, TableId};
use openraft::async_runtime::WatchReceiver;
use storage::Adopted;
use storage::entry::{Entry, Outcome};
use tokio::time::Instant;

use super::repair::Repairs;
use super::{Ask, Chore, Done, LOOK_EVERY, RETRY_FIRST, RETRY_LONGEST, Retry, Unapplied, Work, tell, written};
use crate::files::{self, Lacks};
use crate::metadata::State;
use crate::{Error, Result, group};

/// Points do not stay in memory alone for longer than this.
const SEAL_AFTER: Duration = Duration::from_secs(600);
/// A log that is sealed for its length and not let go of all the same is sealed again once it has grown by this part of that length.
const SEAL_AGAIN_PART: u64 = 4;
/// How long to wait for openraft to take note of a flush before the log is let go.
const NOTE_TIMEOUT: Duration = Duration::from_secs(10);

/// The thread, and what it remembers from one round to the next.
pub(super) struct Flushing {
    work: Work,
    repairs: Repairs,
    /// Who led when the log was last told.
    led_by: Option<NodeId>,
    lacks: Option<Lacking>,
    /// What was made in the place of files that nobody has.
    anew: Unapplied,
    /// What was made of memtables.
    unapplied: Unapplied,
    /// The versions of shard map and catalog that the shard was told of last.
    told: Option<(Option<Epoch>, u64)>,
    /// Since when rows may have been in memory alone.
    unflushed_since: Option<Instant>,
    /// The log's bytes when it was last sealed for its length, or the fewest since.
    sealed_at: u64,
    /// After the last flush, which has failed.
    retry: Option<Retry>,
}

/// A replica that lacks files: when it looks for them again, and how long it waits until then.
struct Lacking {
    pause: Duration,
    until: Instant,
}

impl Flushing {
    pub(super) fn new(work: Work) -> Flushing {
        Flushing {
            repairs: Repairs::new(work.replica.clone(), work.peers.clone(), work.runtime.clone()),
            work,
            led_by: None,
            lacks: None,
            anew: None,
            unapplied: None,
            told: None,
            unflushed_since: None,
            sealed_at: 0,
            retry: None,
        }
    }

    /// Goes round until it is told to end.
    pub(super) fn run(mut self, asks: &Receiver<Ask>, after_flush: &Sender<Ask>) {
        while let Some(now) = self.work.wait(asks, self.pause()) {
            self.make_room();
            self.repairs.look();
            self.tell_who_leads();
            self.look_for_files(!now.is_empty());
            if !self.work.replica.raft().is_leader() {
                self.follow();
            }
            if !self.work.replica.raft().is_leader() {
                tell(now, &Err(self.work.replica.not_here()));
                continue;
            }
            if self.told.is_none() {
                // It has just begun to lead: until the other thread has read the newest rows, `latest` reads all.
                let _ = after_flush.try_send(Ask::Look);
            }
            self.tell_what_is_new();
            let seal = self.must_seal(&now);
            let done = self.work.flush(seal, &mut self.unapplied);
            self.retry = match &done {
                Ok(flushed) => {
                    if *flushed {
                        self.unflushed_since = None;
                        let _ = after_flush.try_send(Ask::Look);
                    }
                    None
                }
                Err(error) => Some(self.work.failed(Chore::Flush, error, self.retry)),
            };
            tell(now, &done.map(|_| ()));
        }
    }

    /// How long it may wait for something to do.
    fn pause(&self) -> Duration {
        let lacks = self.lacks.as_ref().map(|lacks| lacks.until.saturating_duration_since(Instant::now()));
        self.retry.map(|retry| retry.pause).into_iter().chain(lacks).min().unwrap_or(LOOK_EVERY)
    }

    /// Has the log give up its spares where writes are refused for lack of room, or soon will be, or a flush has found none.
    fn make_room(&self) {
        let replica = &self.work.replica;
        if !replica.room().is_ample() || replica.refuse_if_flushes_fail().is_err() {
            replica.log().give_up_spares();
        }
    }

    /// Says in the log who leads the shard now, and when nobody does: for a moment while another is elected, else until a majority is back.
    fn tell_who_leads(&mut self) {
        if self.work.peers.is_none() {
            return;
        }
        let group = self.work.replica.name();
        let leader = self.work.replica.leader().filter(|_| !self.work.replica.is_cut_off());
        if self.led_by == leader {
            return;
        }
        self.led_by = leader;
        let state = self.work.metadata.state();
        match leader {
            Some(node) => {
                tracing::info!(group, node = state.nodes.get(&node).map(|node| &*node.name), "the group has a leader")
            }
            None => tracing::warn!(
                group,
                "nobody leads, so it can be neither written nor read: one is elected once a majority of its replicas answers"
            ),
        }
    }

    /// Looks for the files that this replica missed when their edits were applied, if there are any: at once where somebody waits, else
    /// with growing pauses. Each look asks others for all that a snapshot tells.
    fn look_for_files(&mut self, at_once: bool) {
        let store = self.work.replica.store();
        let is_behind = || store.stats().behind > 0;
        if is_behind() && self.lacks.as_ref().is_some_and(|lacks| !at_once && Instant::now() < lacks.until) {
            return;
        }
        let caught_up = if is_behind() { self.work.catch_up(&mut self.anew) } else { Ok(Lacks::Nothing) };
        // One that has its leader's files must take entries, whatever it holds: they are what brings these into effect.
        self.work.replica.note_lack(caught_up.is_err());
        let group = self.work.replica.name();
        match caught_up {
            Ok(Lacks::Nothing | Lacks::Entries) => {}
            Ok(Lacks::Files) => tracing::warn!(group, "this replica lacks files that nobody has; it is looked at again"),
            Err(error) => tracing::warn!(group, %error, "this replica lacks files and could not get them; it is tried again"),
        }
        self.lacks = is_behind().then(|| {
            let pause = self.lacks.as_ref().map_or(RETRY_FIRST, |lacks| (lacks.pause * 2).min(RETRY_LONGEST));
            Lacking { pause, until: Instant::now() + pause }
        });
    }

    /// Forgets what only a leader needs, and lets go of what a replica that follows needs no longer.
    fn follow(&mut self) {
        self.retry = None;
        self.unflushed_since = None;
        self.told = None;
        self.unapplied = None;
        if let Err(error) = self.work.follow(self.lacks.is_some()) {
            tracing::warn!(group = self.work.replica.name(), %error, "what is no longer needed was not let go of");
        }
    }

    /// Has the shard told what was decided since it was told last.
    fn tell_what_is_new(&mut self) {
        let state = self.work.metadata.state().clone();
        let decided = Some((state.shards.as_ref().map(|map| map.epoch), state.catalog.version));
        if self.told == decided {
            return;
        }
        match self.work.tell_what_was_decided(&state) {
            Ok(()) => self.told = decided,
            Err(error) => {
                tracing::warn!(group = self.work.replica.name(), %error, "could not drop rows that are forgotten or too old; tried again")
            }
        }
    }

    /// Whether to seal in this round; takes note of it.
    fn must_seal(&mut self, asked: &[(Option<TableId>, Done)]) -> bool {
        let (store, log_bytes) = (self.work.replica.store(), self.work.replica.log().bytes());
        let has_unflushed = store.has_unflushed(None);
        if !has_unflushed {
            self.unflushed_since = None;
        }
        let since = *self.unflushed_since.get_or_insert_with(Instant::now);
        self.sealed_at = log_bytes.min(self.sealed_at);
        let signs = Signs {
            is_asked_for: asked.iter().any(|(table, _)| store.has_unflushed(*table)) || self.work.replica.wants_seal(),
            unflushed_for: has_unflushed.then(|| since.elapsed()),
            log_bytes,
            sealed_at: self.sealed_at,
            seal_log_bytes: self.work.seal_log_bytes,
            is_stuck: self.retry.is_some() || self.lacks.is_some(),
        };
        let is_due = is_seal_due(&signs);
        if is_due && signs.is_log_long() {
            self.sealed_at = log_bytes;
        }
        is_due
    }
}

/// What speaks for a seal, and what against it.
#[derive(Clone, Copy, Debug)]
struct Signs {
    /// Somebody waits until rows are in files, or a memtable is full.
    is_asked_for: bool,
    /// How long rows have been in memory alone; `None`: there are none.
    unflushed_for: Option<Duration>,
    log_bytes: u64,
    /// As of [`Flushing`].
    sealed_at: u64,
    /// A log is long from here on.
    seal_log_bytes: u64,
    /// The last flush has failed, or cannot be: files are lacking.
    is_stuck: bool,
}

impl Signs {
    /// Each seal wakes the thread: one that makes the log no shorter must not bring the next.
    fn is_log_long(&self) -> bool {
        self.log_bytes >= self.seal_log_bytes.max(self.sealed_at + self.seal_log_bytes / SEAL_AGAIN_PART)
    }
}

/// Whether to seal now.
fn is_seal_due(signs: &Signs) -> bool {
    let is_time = signs.unflushed_for.is_some_and(|unflushed_for| unflushed_for >= SEAL_AFTER) || signs.is_log_long();
    // While flushes fail, what is due is sealed already: another seal would only make the log longer.
    signs.is_asked_for || (is_time && !signs.is_stuck)
}

impl Work {
    /// Fetches the files that this replica lacks. They may be here and not be in effect yet: then it is tried again when more of the
    /// log is applied. [`Lacks::Files`]: it has all of its leader's, and that is not enough.
    fn catch_up(&self, anew: &mut Unapplied) -> Result<Lacks> {
        let still = |why| Error::NoMajority { shard: self.replica.shard(), what: "has the files that this replica lacks".to_owned(), why };
        // They may be on this disk, which could not be read when the edit was applied.
        let store = self.replica.store();
        if store.adopt(store.snapshot()?)? == Adopted::Whole {
            return Ok(Lacks::Nothing);
        }
        // Whoever else had them is gone for ever, or there never was anybody. What the log has beyond is applied before: it may bring them.
        if group::term_led(self.replica.raft()).is_some() && self.replica.log().sole_voter() {
            return self.write_anew(anew).map(|()| Lacks::Nothing);
        }
        let Some(peers) = &self.peers else { return Err(still("they cannot be read here".to_owned())) };
        let leader = self.replica.leader().filter(|node| *node != peers.me());
        // A leader that lacks files asks those who may have them.
        let members = self.replica.raft().voter_ids().map(NodeId).filter(|node| *node != peers.me() && Some(*node) != leader);
        let (mut last, mut has_leaders) = (None, false);
        for node in leader.into_iter().chain(members) {
            match self.wait_for(files::heal(&self.replica, peers, node)) {
                Ok(Lacks::Files) => has_leaders |= Some(node) == leader,
                Ok(lacks) => return Ok(lacks),
                Err(error) => last = Some(error),
            }
        }
        if has_leaders {
            return Ok(Lacks::Files);
        }
        Err(still(last.map_or_else(|| "nobody has all of them".to_owned(), |error| error.to_string())))
    }

    /// Makes files of the rows that are here in the place of those that nobody has.
    fn write_anew(&self, unapplied: &mut Unapplied) -> Result<()> {
        let store = self.replica.store();
        let make = || store.write_anew(&self.catalog());
        loop {
            let mut edit = self.take_unapplied(unapplied, make);
            if matches!(&edit, Err(storage::Error::StaleSchema { .. })) {
                self.wait_for(self.metadata.refresh())?;
                edit = make();
            }
            let Some(edit) = edit? else { break };
            // What was decided meanwhile can have taken some of the files away: then it is looked at anew.
            self.propose_edit(edit, unapplied)?;
        }
        store.adopt(store.snapshot()?)?;
        Ok(())
    }

    /// What a replica that does not lead does: saves its manifest, removes files that nothing names, which may be the room that it
    /// lacks for others, and lets go of its log.
    fn follow(&self, lacks_files: bool) -> Result<()> {
        self.replica.refuse_if_stopped()?;
        self.replica.store().tidy()?;
        if !lacks_files {
            self.let_go_of_log();
        }
        Ok(())
    }

    /// Seals if asked to, turns all sealed memtables into files, and lets go of the log that files cover. Whether there was any memtable.
    fn flush(&self, seal: bool, unapplied: &mut Unapplied) -> Result<bool> {
        self.replica.refuse_if_stopped()?;
        let flushed = self.write_files(seal, unapplied);
        // Also after a failure, now or before: the log of one memtable may be the room for the files of the next.
        if self.replica.stopped().is_none() && self.replica.store().stats().behind == 0 {
            self.let_go_of_log();
        }
        flushed
    }

    /// The files of [`flush`](Work::flush).
    fn write_files(&self, seal: bool, unapplied: &mut Unapplied) -> Result<bool> {
        if seal {
            self.propose(Entry::Seal)?;
        }
        let mut flushed = false;
        loop {
            let started = Instant::now();
            let kept = unapplied.is_some();
            let mut make =
                || self.permit(Chore::Flush).map(|_held| self.take_unapplied(unapplied, || self.replica.store().flush(&self.catalog())));
            let mut edit = make()?;
            if matches!(&edit, Err(storage::Error::StaleSchema { .. })) {
                // Rows of a table, or a column, that was decided a moment ago, elsewhere.
                self.wait_for(self.metadata.refresh())?;
                edit = make()?;
            }
            self.replica.note_flush(!matches!(&edit, Err(storage::Error::DiskFull { .. })));
            let Some(edit) = edit? else { break };
            let (rows, bytes) = written(&edit);
            if self.propose_edit(edit, unapplied)? == Outcome::Ignored {
                if kept {
                    continue;
                }
                tracing::warn!(group = self.replica.name(), "a flush came too late: its memtable is in files already");
                break;
            }
            let metrics = self.replica.metrics();
            metrics.flush_seconds.observe(started.elapsed().as_secs_f64());
            metrics.flush_rows.inc_by(rows);
            metrics.flush_bytes.inc_by(bytes);
            flushed = true;
        }
        Ok(flushed)
    }

    /// Lets openraft take note of the flushed index, then let go of the log before it.
    fn let_go_of_log(&self) {
        let (Some((_, flushed)), _) = self.replica.store().flushed() else { return };
        let Some(LogIndex(keep)) = self.replica.store().purgeable() else { return };
        let Some(upto) = keep.checked_sub(1).map(|upto| upto.min(flushed.0)).map(|upto| self.kept_for_followers(upto)) else { return };
        let raft = self.replica.raft();
        if raft.metrics().borrow_watched().purged.as_ref().is_some_and(|purged| purged.index >= upto) {
            return;
        }
        let noted = self.runtime.block_on(async {
            raft.trigger().snapshot().await.map_err(|e| e.to_string())?;
            let covers = |m: &openraft::RaftMetrics<crate::group::Types>| m.snapshot.as_ref().is_some_and(|s| s.index >= upto);
            raft.wait(Some(NOTE_TIMEOUT)).metrics(covers, "the flushed index is noted").await.map_err(|e| e.to_string())?;
            group::purge(raft, self.replica.log(), upto).await
        });
        if let Err(why) = noted {
            // Not an error of the flush: the log only stays longer.
            tracing::warn!(group = self.replica.name(), why, "the log was not let go of");
        }
    }

    /// How much of the log may go: a member that lacks a little is spared a snapshot, one that lacks much is not.
    fn kept_for_followers(&self, upto: u64) -> u64 {
        if self.replica.log().bytes() >= self.seal_log_bytes {
            return upto;
        }
        let metrics = self.replica.raft().metrics().borrow_watched().clone();
        let slowest = metrics.replication.iter().flatten().map(|(_, matched)| matched.as_ref().map_or(0, |id| id.index)).min();
        slowest.map_or(upto, |slowest| upto.min(slowest))
    }

    /// What the metadata group has decided and this shard may not have been told: whoever decided it stopped before, or told
    /// the shard that this one was split from.
    fn tell_what_was_decided(&self, state: &State) -> Result<()> {
        self.drop_unknown_tables(&state.catalog)?;
        let here = self.replica.store().cutoffs();
        for (&database, &cutoff) in state.cutoffs.iter().filter(|(database, cutoff)| here.get(database).is_none_or(|here| here < cutoff)) {
            self.propose(Entry::Retention { database, cutoff })?;
        }
        Ok(())
    }

    /// Rows of tables that the catalog has forgotten.
    fn drop_unknown_tables(&self, catalog: &Catalog) -> Result<()> {
        let mut unknown: Vec<TableId> = self.replica.store().files().iter().map(|f| f.table).collect();
        unknown.sort_unstable();
        unknown.dedup();
        unknown.retain(|&table| catalog.has_forgotten(table));
        for entry in Entry::drops(&unknown) {
            self.propose(entry)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seal_is_due_for_old_rows_and_a_long_log_but_not_again_and_again() {
        let quiet = Signs { is_asked_for: false, unflushed_for: None, log_bytes: 99, sealed_at: 0, seal_log_bytes: 100, is_stuck: false };
        let (old, long) = (Signs { unflushed_for: Some(SEAL_AFTER), ..quiet }, Signs { log_bytes: 100, ..quiet });
        for (signs, is_due) in [
            (quiet, false),
            (Signs { unflushed_for: Some(SEAL_AFTER / 2), ..quiet }, false),
            (old, true),
            (long, true),
            // The log was sealed at this length, and is no shorter for it.
            (Signs { sealed_at: 100, ..long }, false),
            (Signs { sealed_at: 100, log_bytes: 125, ..quiet }, true),
            (Signs { is_stuck: true, ..old }, false),
            (Signs { is_stuck: true, ..long }, false),
            (Signs { is_stuck: true, is_asked_for: true, ..quiet }, true),
        ] {
            assert_eq!(is_seal_due(&signs), is_due, "{signs:?}");
        }
    }
}
