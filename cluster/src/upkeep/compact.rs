//! A shard's second thread: its files become fewer, and are read through for damage meanwhile.

use std::time::Duration;

use crossbeam::channel::Receiver;
use model::{LogIndex, TableId};
use storage::Scrub;
use storage::compaction::Eagerness;
use storage::entry::Outcome;
use tokio::time::Instant;

use super::{Ask, Chore, LOOK_EVERY, Retry, Unapplied, Work, tell, written};
use crate::{Error, Result};

/// A day that has got no file for so long, or up to twice as long, is at rest. One that is written to gets one every ten minutes.
const REST: Duration = Duration::from_secs(3600);

/// How far the files reached a while ago. No time of day is asked: devices write any day at any time.
struct Rest {
    noted: (Instant, LogIndex),
    before: Option<LogIndex>,
}

impl Rest {
    /// For merges that nobody asks for, now that the files reach to `flushed`.
    fn eagerness(&mut self, now: Instant, flushed: LogIndex) -> Eagerness {
        if now >= self.noted.0 + REST {
            self.before = Some(std::mem::replace(&mut self.noted, (now, flushed)).1);
        }
        self.before.map_or(Eagerness::WhenItPays, |since| Eagerness::AlsoDaysAtRest { since })
    }
}

impl Work {
    /// Compacts until it is told to end.
    pub(super) fn compact_until(&self, asks: &Receiver<Ask>) {
        let mut retry: Option<Retry> = None;
        let (mut scrub, mut scrubbed) = (Scrub::default(), Instant::now());
        let mut unapplied = None;
        let flushed = || self.replica.store().flushed().0.map_or(LogIndex(0), |(_, index)| index);
        let mut rest = Rest { noted: (Instant::now(), flushed()), before: None };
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
                let upto = flushed();
                // Files of a table that this node has not heard of yet would be left as they are.
                let result = self
                    .wait_for(self.metadata.refresh())
                    .and_then(|()| self.compact(table, Eagerness::UntilEachRowStandsOnce { upto }, &mut unapplied, || !done.is_closed()));
                failed = failed.or(result.as_ref().err().map(|error| self.failed(Chore::Compact, error, retry)));
                let _ = done.send(result);
            }
            // Who asks meanwhile does not wait until nothing pays any more.
            if let Err(error) = self.compact(None, rest.eagerness(Instant::now(), flushed()), &mut unapplied, || asks.is_empty()) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_flushed_an_hour_ago_is_at_rest() {
        let start = Instant::now();
        let mut rest = Rest { noted: (start, LogIndex(0)), before: None };
        let mut after = |minutes| rest.eagerness(start + Duration::from_secs(60 * minutes), LogIndex(minutes));
        assert_eq!(after(59), Eagerness::WhenItPays);
        assert_eq!([60, 119, 120].map(after), [0, 0, 60].map(|since| Eagerness::AlsoDaysAtRest { since: LogIndex(since) }));
    }
}
