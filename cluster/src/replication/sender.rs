//! The sender of one replication in one shard, for one term of its leader.
//!
//! It has one request in flight, and repeats rows rather than skip any. A request that has failed may
//! still take effect for [`MAX_BODY_DELAY`], and would then overwrite newer values. A sender therefore
//! delays the rows that its own failed requests had, and all rows after a change of leader.

use std::collections::{HashSet, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use model::{Catalog, LogIndex, TableSchema, Timestamp};
use storage::manifest::ManifestEdit;
use storage::memory::is_wide;
use storage::replication::{Cursor, CursorEdit, CursorTable, PassBatch, PassReader, RowKey};
use storage::{ApplyOutcome, Entry, ReadView};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::{
    Definition, Failure, FailureClass, MAX_BODY_DELAY, POLL_INTERVAL, Receipt, Remotes,
    ReplicationService, Sink, with_timeout,
};
use crate::data_dir::blocking::run_blocking;
use crate::maintenance::RetryDelays;
use crate::raft::group::leader_term;
use crate::replica::Replica;
use crate::replica::senders::SenderReport;
use crate::state::replication::ReplicationCommand;

/// Interval at which progress is saved, unless a flush or a failure needs it earlier.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which the rows that retention keeps for the replication are checked.
const HOLD_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which one read view is used. It keeps files and memtables that the shard has replaced.
const MAX_READER_AGE: Duration = Duration::from_secs(30);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The limits on the passes that read files at the same time.
pub(super) struct ReadPermits {
    /// For the passes of one replication, so that a slow target delays no other.
    pub(super) narrow: Arc<Semaphore>,
    /// For all passes of the node that read a wide table. Each needs as much memory as a compaction.
    pub(super) wide: Arc<Semaphore>,
}

/// An open pass.
struct OpenReader {
    rows: PassReader,
    opened_at: Instant,
    /// Limits the passes that read files at the same time.
    _permit: Option<OwnedSemaphorePermit>,
}

/// The rows of a request whose outcome is unknown.
struct DoubtfulRows {
    hashes: HashSet<u64>,
    /// The pass that has sent them. It may repeat them at once, since their values are the same.
    pass_number: u64,
    until: Instant,
}

pub(super) struct ShardSender {
    service: Arc<ReplicationService>,
    remotes: Arc<dyn Remotes>,
    read_permits: ReadPermits,
    replica: Arc<Replica>,
    term: u64,
    definition: Arc<Definition>,
    /// The connection, once the target has identified itself.
    sink: Option<Box<dyn Sink>>,

    /// The saved cursor with the progress since.
    cursor: Cursor,
    /// Whether that progress includes rows.
    has_unsaved_rows: bool,
    /// Whether it must be saved at once.
    is_save_due: bool,
    saved_at: Instant,
    /// See [`SenderReport::handled`].
    handled: LogIndex,
    is_keeping_up: bool,
    /// The version of the catalog from which the cursor has its tables.
    catalog_version: Option<u64>,
    next_hold_check: Instant,

    reader: Option<OpenReader>,
    last_row: Option<RowKey>,
    pass_number: u64,
    /// A time, and the log index before which all rows were that had been acknowledged by then.
    next_catch_up: Option<(Timestamp, LogIndex)>,

    failure: Option<Failure>,
    retry_delays: Option<RetryDelays>,
    next_attempt: Instant,
    doubts: VecDeque<DoubtfulRows>,
}

impl ShardSender {
    /// Returns `None` if the shard has no cursor for the replication yet.
    pub(super) fn new(
        (service, remotes, read_permits): (Arc<ReplicationService>, Arc<dyn Remotes>, ReadPermits),
        replica: Arc<Replica>,
        term: u64,
        definition: &Arc<Definition>,
    ) -> Option<ShardSender> {
        let cursor = replica.view().cursors().get(definition.id)?.clone();
        let now = Instant::now();
        let has_predecessor = cursor.revision > 0;
        Some(ShardSender {
            service,
            remotes,
            read_permits,
            replica,
            term,
            definition: definition.clone(),
            sink: None,
            cursor,
            has_unsaved_rows: false,
            is_save_due: !has_predecessor,
            saved_at: now,
            handled: LogIndex(0),
            is_keeping_up: false,
            catalog_version: None,
            next_hold_check: now,
            reader: None,
            last_row: None,
            pass_number: 0,
            next_catch_up: None,
            failure: None,
            retry_delays: None,
            next_attempt: if has_predecessor {
                now + MAX_BODY_DELAY
            } else {
                now
            },
            doubts: VecDeque::new(),
        })
    }

    /// Runs until the replica no longer leads in this term, or the replication is dropped.
    pub(super) async fn run(mut self) {
        let mut requests = self.replica.senders().requested.subscribe();
        let mut next_poll = Instant::now() + POLL_INTERVAL;
        while self.follow_changes() {
            let requested = *requests.borrow_and_update();
            // A sender that only restarted would stall without a sign in the status.
            let step = AssertUnwindSafe(self.step()).catch_unwind().await;
            let panic = |_| {
                Err(Failure::new(
                    FailureClass::Source,
                    "internal error; see the log",
                ))
            };
            if let Err(failure) = step.unwrap_or_else(panic) {
                self.record_failure(failure).await;
            }
            self.save_if_due(requested).await;
            self.publish();

            // Rows are collected between passes, unless a flush has taken them or waits for them.
            let flushed = self.replica.view().flushed();
            let is_behind =
                self.cursor.pass.is_some() || self.cursor.sent.index < requested.max(flushed);
            if !is_behind || self.next_attempt > Instant::now() {
                let _ = tokio::time::timeout_at(next_poll, requests.changed()).await;
                next_poll = Instant::now() + POLL_INTERVAL;
            }
        }
    }

    /// Takes over the changes of the definition and of the saved cursor. Returns whether to go on.
    fn follow_changes(&mut self) -> bool {
        let id = self.definition.id;
        let view = self.replica.view();
        let definition = self.service.list().into_iter().find(|found| found.id == id);
        let (Some(definition), Some(saved)) = (definition, view.cursors().get(id)) else {
            return false;
        };

        if definition.generation != self.definition.generation {
            self.sink = None;
        }
        self.definition = definition;
        if !saved.has_same_revision(&self.cursor) {
            self.cursor = saved.clone();
            self.catalog_version = None;
            self.reader = None;
            self.next_catch_up = None;
            self.pass_number += 1;
        }
        self.replica.stop_reason().is_none() && leader_term(self.replica.raft()) == Some(self.term)
    }

    /// Maintains the cursor, and sends at most one request with rows.
    async fn step(&mut self) -> Result<(), Failure> {
        self.register_tables(&self.service.metadata.catalog());
        if Instant::now() >= self.next_hold_check {
            self.next_hold_check = Instant::now() + HOLD_CHECK_INTERVAL;
            self.release_overdue_rows().await?;
        }

        let now = self.service.context.now();
        let view = self.replica.view();
        self.reader.take_if(|reader| !reader.rows.is_current(&view));
        if self.reader.is_none() && self.unsent_tables(&view).await?.is_empty() {
            self.cursor.skip_to(view.position());
            self.cursor.caught_up_at = Some(now);
            self.next_catch_up = None;
            self.pass_number += 1;
            self.is_keeping_up = self.next_attempt <= Instant::now();
            self.failure = None;
            return Ok(());
        }
        drop(view);

        // The first save tells the next leader that requests may be in flight.
        let is_stopped = self.service.stop_reason(&self.definition).is_some();
        if is_stopped || self.cursor.revision == 0 {
            self.next_attempt = self.next_attempt.max(Instant::now() + POLL_INTERVAL / 4);
            self.is_save_due |= self.cursor.revision == 0;
        }
        if Instant::now() < self.next_attempt {
            self.reader = None;
            self.is_keeping_up = false;
            return Ok(());
        }

        let mut sink = self.connect().await?;
        self.send_next_rows(&mut *sink).await?;
        self.sink = Some(sink);
        Ok(())
    }

    async fn connect(&mut self) -> Result<Box<dyn Sink>, Failure> {
        if let Some(sink) = self.sink.take() {
            return Ok(sink);
        }
        let mut sink = self.remotes.connect(&self.definition);
        self.service
            .check_target(&self.definition, &mut *sink)
            .await?;
        Ok(sink)
    }

    /// Sends the next rows of the pass, which begins or ends if necessary.
    async fn send_next_rows(&mut self, sink: &mut dyn Sink) -> Result<(), Failure> {
        let Some(mut reader) = self.open_reader().await? else {
            return Ok(());
        };
        let (reader, mut rows) = run_blocking(move || {
            let rows = reader.rows.peek()?;
            Ok((reader, rows))
        })
        .await?;
        if rows.is_empty() {
            self.finish_pass();
            return Ok(());
        }
        let catalog = self.service.metadata.catalog();
        let is_live = |rows: &&PassBatch| catalog.is_visible(rows.table.id);
        match rows.iter().take_while(is_live).count() {
            0 => return self.discard(reader, &rows[0]).await,
            live => rows.truncate(live),
        }
        if let Some(until) = self.doubtful_until(&rows) {
            self.next_attempt = until;
            return Ok(());
        }

        // A deposed leader must not send, and nor may one that has applied a delete since it read.
        let view = self.replica.read().await?;
        if leader_term(self.replica.raft()) != Some(self.term) || !reader.rows.is_current(&view) {
            return Ok(());
        }
        drop(view);

        let receipt = self.deliver(sink, rows).await?;
        self.advance(reader, receipt.rows);
        self.record_receipt(&receipt);
        Ok(())
    }

    /// Skips the next `rows` if their table was dropped, because they could take the place of its
    /// successor at the target. They count as lost, unless the drop precedes the replication.
    async fn discard(&mut self, reader: OpenReader, rows: &PassBatch) -> Result<(), Failure> {
        self.service.metadata.refresh().await?;
        let catalog = self.service.metadata.catalog();
        let id = rows.table.id;
        let mut dropped = catalog.dropped.values();
        let dropped = dropped.find(|found| found.table == Some(id) && !found.kind.is_retention());
        let Some(dropped) = dropped else {
            // The table was restored or purged meanwhile, or its database was dropped.
            self.next_attempt = Instant::now() + POLL_INTERVAL;
            return Ok(());
        };

        let count = rows.batch.num_rows();
        if let Some(table) = self.cursor.tables.get_mut(&id)
            && dropped.window.dropped_at >= self.definition.started_at
        {
            table.lost_rows += count as u64;
        }
        self.advance(reader, count);
        Ok(())
    }

    /// Moves the bookmark past the next `rows` of `reader`.
    fn advance(&mut self, mut reader: OpenReader, rows: usize) {
        let pass = self.cursor.pass.as_mut().expect("the reader has a pass");
        self.last_row = reader.rows.advance(rows, pass).or(self.last_row.take());
        self.has_unsaved_rows = true;
        self.reader = Some(reader).filter(|reader| reader.opened_at.elapsed() < MAX_READER_AGE);
    }

    /// Returns the open reader or a new one, or `None` if too many passes are reading files.
    async fn open_reader(&mut self) -> Result<Option<OpenReader>, Failure> {
        if let Some(reader) = self.reader.take() {
            return Ok(Some(reader));
        }

        let has_files = self.cursor.backfill.is_some()
            || self.cursor.sent.index < self.replica.view().flushed();
        let mut permit = None;
        if has_files {
            self.is_keeping_up = false;
            let view = self.replica.view();
            let tables = self.unsent_tables(&view).await?;
            drop(view);
            let permits = if tables.iter().any(|table| is_wide(table.columns().len())) {
                &self.read_permits.wide
            } else {
                &self.read_permits.narrow
            };
            let acquired = permits.clone().acquire_owned();
            let Ok(acquired) = tokio::time::timeout(HOLD_CHECK_INTERVAL, acquired).await else {
                return Ok(None);
            };
            permit = acquired.ok();
        }

        let now = self.service.context.now();
        let view = self.replica.read().await?;
        if self.cursor.pass.is_none() {
            let pass = view.plan_pass(&self.cursor);
            let applied = view.position().index;
            if pass.upto.index == applied || self.next_catch_up.is_none() {
                self.next_catch_up = Some((now, applied));
            }
            self.cursor.pass = Some(pass);
            // Compaction must not merge the files of the pass with later ones.
            self.is_save_due |= has_files;
        }

        let tables = self.unsent_tables(&view).await?;
        let rows = view.read_pass(&self.cursor, tables, self.last_row.clone());
        Ok(rows.map(|rows| OpenReader {
            rows,
            opened_at: Instant::now(),
            _permit: permit,
        }))
    }

    /// Returns the replicated tables that have unsent rows in `view`, with schemas that cover them.
    async fn unsent_tables(&mut self, view: &ReadView) -> Result<Vec<Arc<TableSchema>>, Failure> {
        let ids = view.unsent_tables(&self.cursor);
        let mut catalog = self.service.metadata.catalog();
        if ids.last().is_some_and(|last| last.0 >= catalog.next_table) {
            self.service.metadata.refresh().await?;
            catalog = self.service.metadata.catalog();
        }

        let mut tables = Vec::new();
        for id in ids {
            match catalog.table(id) {
                Some((_, table)) if self.definition.covers(table) => tables.push(table.clone()),
                // The shard counts these rows as lost when it applies the purge.
                None if self.cursor.tables.contains_key(&id) => {
                    return Err(Failure::new(
                        FailureClass::Source,
                        "a table is being purged",
                    ));
                }
                _ => {}
            }
        }
        Ok(tables)
    }

    async fn deliver(
        &mut self,
        sink: &mut dyn Sink,
        rows: Vec<PassBatch>,
    ) -> Result<Receipt, Failure> {
        let until = Instant::now() + MAX_BODY_DELAY;
        let result = with_timeout(sink.send(rows.clone())).await;
        let class = result.as_ref().err().map(|failure| failure.class);
        if let Some(FailureClass::Unreachable | FailureClass::Unavailable) = class {
            self.doubts.push_back(DoubtfulRows {
                hashes: rows.iter().flat_map(PassBatch::row_hashes).collect(),
                pass_number: self.pass_number,
                until,
            });

            #[cfg(feature = "planted-bugs")]
            if storage::planted_bugs::Bug::CursorAdvancesEarly.is_planted() {
                self.finish_pass();
            }
        }
        result
    }

    /// Returns the time until which a failed request of an earlier pass may overwrite one of `rows`.
    fn doubtful_until(&mut self, rows: &[PassBatch]) -> Option<Instant> {
        self.doubts.retain(|doubt| doubt.until > Instant::now());
        let earlier = self
            .doubts
            .iter()
            .filter(|doubt| doubt.pass_number != self.pass_number);
        let mut latest_first = earlier.rev().peekable();
        latest_first.peek()?;

        let hashes: HashSet<u64> = rows.iter().flat_map(PassBatch::row_hashes).collect();
        let conflict = latest_first.find(|doubt| !doubt.hashes.is_disjoint(&hashes));
        conflict.map(|doubt| doubt.until)
    }

    fn record_receipt(&mut self, receipt: &Receipt) {
        for rejection in &receipt.rejected {
            let table = self.cursor.tables.get_mut(&rejection.table);
            let Some(table) = table else { continue };
            table.rejected_rows += 1;
            let first = table.first_rejected.get_or_insert(rejection.time);
            *first = rejection.time.min(*first);
        }

        self.service
            .metrics
            .count_sent(&self.definition, receipt.rows);
        self.retry_delays = None;
        if self.failure.take().is_some() {
            let replication = &*self.definition.name;
            tracing::info!(
                replication,
                group = self.replica.name(),
                "replication has resumed"
            );
        }
    }

    fn finish_pass(&mut self) {
        self.cursor.finish_pass();
        self.pass_number += 1;
        self.last_row = None;
        self.failure = None;

        let sent = self.cursor.sent.index;
        if let Some((time, _)) = self.next_catch_up.take_if(|(_, index)| *index <= sent) {
            self.cursor.caught_up_at = Some(time);
        }
        let view = self.replica.view();
        let saved = view.cursors().get(self.definition.id);
        self.is_keeping_up = sent > view.flushed();
        // The saved cursor keeps files from expiring and from being compacted.
        self.is_save_due |= saved
            .is_some_and(|saved| saved.backfill.is_some() || saved.sent.index < view.flushed());
    }

    async fn record_failure(&mut self, failure: Failure) {
        let replication = &*self.definition.name;
        if failure.class == FailureClass::Cycle {
            let generation = self.definition.generation;
            let command = ReplicationCommand::StopCycle { generation };
            // If this fails, the next attempt finds the cycle again.
            let _ = self.service.propose(command, replication).await;
        }
        if failure.class == FailureClass::Source {
            // The rows may have a column that the local catalog lacks.
            let _ = self.service.metadata.refresh().await;
        }
        if self.failure.as_ref().map(|last| last.class) != Some(failure.class) {
            tracing::warn!(replication, group = self.replica.name(), error = %failure, "replication failed; will retry");
        }

        self.service.metrics.count_failure(&self.definition);
        let delays = self
            .retry_delays
            .get_or_insert_with(|| RetryDelays::new(POLL_INTERVAL, MAX_RETRY_DELAY));
        self.next_attempt = self.next_attempt.max(Instant::now() + delays.next_delay());
        self.is_save_due |= self.has_unsaved_rows;
        self.is_keeping_up = false;
        self.reader = None;
        self.failure = Some(failure);
    }

    /// Records in the cursor which tables are replicated, so that retention keeps no others.
    fn register_tables(&mut self, catalog: &Catalog) {
        if self.catalog_version.replace(catalog.version) == Some(catalog.version) {
            return;
        }
        let database = catalog.stored_database(self.definition.database);
        let tables = database.into_iter().flat_map(|d| d.stored_tables());
        // Saved rows are not sent, but may become a table that is.
        for table in tables.filter(|table| table.saved.is_none()) {
            let name = self.definition.covers(table).then(|| table.name.clone());
            let views = table.views.iter().map(|view| (view.id, None));
            for (id, name) in views.chain([(table.id, name)]) {
                self.cursor.tables.entry(id).or_insert_with(|| {
                    self.is_save_due = true;
                    CursorTable {
                        name,
                        ..CursorTable::default()
                    }
                });
            }
        }
    }

    /// Lets retention remove the unsent rows that have been expired for `max_hold`, or all expired
    /// ones if the disk is nearly full, and counts them as lost.
    async fn release_overdue_rows(&mut self) -> Result<(), Failure> {
        let catalog = self.service.metadata.catalog();
        let expiries = self.replica.store().expiries();
        let has_space = self.replica.disk_space().has_ample_space();
        let max_hold = if has_space {
            self.definition.max_hold_ns
        } else {
            0
        };

        let view = self.replica.view();
        for id in view.unsent_tables(&self.cursor) {
            let table = catalog.table(id).map(|(_, table)| table.clone());
            let Some(table) = table.filter(|table| self.definition.covers(table)) else {
                continue;
            };
            let expiry = expiries.of(table.database, id);
            let overdue = Timestamp(expiry.hidden_before.0.saturating_sub(max_hold));
            let end = overdue.min(expiry.removed_before);
            if !self.cursor.tables.contains_key(&id)
                || !view.has_unsent_before(&self.cursor, &table, end)
            {
                continue;
            }

            let name = table.name.clone();
            let view = view.clone();
            let cursor = self.cursor.clone();
            let rows =
                run_blocking(move || Ok(view.count_unsent_before(&cursor, &table, end))).await?;
            let state = self.cursor.tables.get_mut(&id).expect("checked above");
            state.released_before = Some(end);
            state.lost_rows += rows;
            self.reader = None;
            self.is_save_due = true;
            if rows > 0 {
                tracing::warn!(
                    replication = &*self.definition.name,
                    table = &*name,
                    rows,
                    has_space,
                    "expired rows were released before they were sent"
                );
            }
        }
        Ok(())
    }

    /// Saves the cursor if that is due, or if it serves the request for the index `requested`.
    async fn save_if_due(&mut self, requested: LogIndex) {
        let can_reach = self.is_keeping_up && self.cursor.sent.index < requested;
        let serves_request = self.handled < requested && !can_reach;
        let is_old = self.has_unsaved_rows && self.saved_at.elapsed() >= SAVE_INTERVAL;
        if (self.is_save_due || is_old || serves_request) && !self.replica.store().freezes_cursors()
        {
            self.save().await;
        }
        if serves_request {
            self.handled = requested;
        }
    }

    async fn save(&mut self) {
        let edit = CursorEdit::Save {
            id: self.definition.id,
            cursor: Box::new(self.cursor.clone()),
        };
        // If the entry takes effect after an error, the sender continues from the saved cursor.
        match self
            .replica
            .propose(Entry::Manifest(ManifestEdit::Cursor(edit)))
            .await
        {
            Ok(ApplyOutcome::Applied) => {
                self.cursor.revision += 1;
                self.has_unsaved_rows = false;
                self.is_save_due = false;
                self.saved_at = Instant::now();
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(group = self.replica.name(), %error, "failed to save the cursor of a replication; will retry")
            }
        }
    }

    fn publish(&self) {
        let report = SenderReport {
            cursor: self.cursor.clone(),
            failure: self.failure.clone(),
            is_keeping_up: self.is_keeping_up,
            handled: self.handled,
        };
        let reports = &self.replica.senders().reports;
        reports.send_modify(|reports| drop(reports.insert(self.definition.id, report)));
    }
}

impl Drop for ShardSender {
    fn drop(&mut self) {
        let reports = &self.replica.senders().reports;
        reports.send_modify(|reports| drop(reports.remove(&self.definition.id)));
    }
}
