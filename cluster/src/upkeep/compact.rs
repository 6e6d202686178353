//! A shard's second thread: its files become fewer, and are read through for damage meanwhile.

use crossbeam::channel::Receiver;
use model::{LogIndex, TableId};
use storage::Scrub;
use storage::compaction::Eagerness;
use storage::entry::Outcome;
use tokio::time::Instant;

use super::{Ask, Chore, LOOK_EVERY, Retry, Unapplied, Work, tell, written};
use crate::{Error, Result};

impl Work {
    /// Compacts until it is told to end.
    pub(super) fn compact_until(&self, asks: &Receiver<Ask>) {
        let mut retry: Option<Retry> = None;
        let (mut scrub, mut scrubbed) = (Scrub::default(), Instant::now());
        let mut unapplied = None;
        while let Some(now) = self.wait(asks, retry.map_or(LOOK_EVERY * 12, |retry| retry.pause)) {
            let since = std::mem::replace(&mut scrubbed, Instant::now()).elapsed();
            self.replica.metrics().scrubbed_bytes.inc_by(scrub.step(self.replica.store(), since));
            let mut failed = None;
            if !self.replica.raft().is_leader() {
                unapplied = None;
                tell(now, &Err(self.replica.not_here()));
                retry = None;
                continue;
            }
            for (table, done) in now {
                let upto = self.replica.store().flushed().0.map_or(LogIndex(0), |(_, index)| index);
                // Files of a table that this node has not heard of yet would be left as they are.
                let result = self
                    .wait_for(self.metadata.refresh())
                    .and_then(|()| self.compact(table, Eagerness::UntilEachRowStandsOnce { upto }, &mut unapplied, || !done.is_closed()));
                failed = failed.or(result.as_ref().err().map(|error| self.failed(Chore::Compact, error, retry)));
                let _ = done.send(result);
            }
            // Who asks meanwhile does not wait until nothing pays any more.
            if let Err(error) = self.compact(None, Eagerness::WhenItPays, &mut unapplied, || asks.is_empty()) {
                failed = Some(self.failed(Chore::Compact, &error, retry));
            }
            retry = failed;
        }
    }

    /// Compacts until there is nothing left to do, or, after any step, until it is not to go on.
    fn compact(&self, table: Option<TableId>, eagerness: Eagerness, unapplied: &mut Unapplied, goes_on: impl Fn() -> bool) -> Result<()> {
        loop {
            self.replica.refuse_if_stopped()?;
            let permit = self.permit(Chore::Compact)?;
            self.replica.store().recall(&self.catalog(), &self.stopped);
            if self.is_stopping() {
                return Err(Error::ShuttingDown);
            }
            let started = Instant::now();
            let edit = self.take_unapplied(unapplied, || self.replica.store().compact(&self.catalog(), table, eagerness));
            drop(permit);
            let edit = edit.map_err(|error| if self.is_stopping() { Error::ShuttingDown } else { error.into() })?;
            let Some(edit) = edit else { return Ok(()) };
            let (rows, bytes) = written(&edit);
            if self.propose_edit(edit, unapplied)? == Outcome::Ignored {
                tracing::debug!(group = self.replica.name(), "a compaction came too late: an input is gone");
            }
            let metrics = self.replica.metrics();
            metrics.compaction_seconds.observe(started.elapsed().as_secs_f64());
            metrics.compaction_rows.inc_by(rows);
            metrics.compaction_bytes.inc_by(bytes);
            if !goes_on() {
                return Ok(());
            }
        }
    }
}
