//! The leader's refresh of materialized views, which is part of the compaction task.
//!
//! Queries are exact without it. A refresh makes them fast, and lets retention remove source rows.
//! It therefore runs on a time budget, and a failure only postpones it. An error or a panic while one
//! view's files are built affects nothing else, and becomes the status of that view.

use std::collections::VecDeque;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;
use model::{Catalog, TableId};
use storage::manifest::ManifestEdit;
use storage::materialized::ViewSpec;
use storage::{Entry, Shard};
use tokio::time::Instant;

use super::{MaintenanceContext, MaintenanceJob, PendingEdit, edit_size};
use crate::{ClusterVersion, Error, Result};

/// Time after which a background refresh yields to compactions, once its current edit is applied.
const TIME_SLICE: Duration = Duration::from_secs(20);
/// The pause after a background refresh, in multiples of its duration. A day that is being written
/// to is dirty again after every flush, and refreshing it must not slow the writes.
const PAUSE_FACTOR: u32 = 19;
const MAX_PAUSE: Duration = Duration::from_secs(600);
const PANICKED: &str =
    "internal error: the refresh panicked; report this bug with the log of the shard's leader";

/// A view, and the time from which its refresh continues.
type RefreshCursor = (TableId, i64);

/// The state of the background refresh between rounds of the compaction task.
#[derive(Default)]
pub(super) struct RefreshSchedule {
    /// The rest of the current pass over all views.
    queue: VecDeque<RefreshCursor>,
    paused_until: Option<Instant>,
}

impl MaintenanceContext {
    /// Registers the views and revisions that the shard does not track yet. This must precede any retention
    /// cutoff, which would otherwise remove their source rows.
    pub(super) async fn propose_missed_views(&self, catalog: &Catalog) -> Result<()> {
        let tracked = self.replica.store().views();
        let missed: Vec<ViewSpec> = catalog
            .stored_databases()
            .flat_map(|database| database.stored_tables())
            .flat_map(|table| table.views.iter().map(move |view| (table, view)))
            .map(|(source, view)| ViewSpec::new(source, view))
            .filter(|spec| !tracked.tracks(spec))
            .collect();
        for spec in missed {
            self.propose(Entry::Manifest(ManifestEdit::AddView(spec)))
                .await?;
        }
        Ok(())
    }

    /// Refreshes the view `table`, the views of that table, or all views, until they are up to date
    /// or `should_continue` returns `false`.
    pub(super) async fn refresh_views(
        &self,
        table: Option<TableId>,
        pending_edit: &mut PendingEdit,
        should_continue: impl Fn() -> bool,
    ) -> Result<()> {
        self.propose_missed_views(&self.catalog()).await?;
        let mut queue = self.views_to_refresh(table);
        while let Some(cursor) = queue.pop_front().filter(|_| should_continue()) {
            queue.extend(self.refresh_step(cursor, pending_edit).await?);
        }
        Ok(())
    }

    /// Continues the background refresh, unless it is paused.
    pub(super) async fn refresh_views_in_background(
        &self,
        schedule: &mut RefreshSchedule,
        pending_edit: &mut PendingEdit,
    ) {
        let started = Instant::now();
        if schedule.paused_until.is_some_and(|until| started < until) {
            return;
        }

        if schedule.queue.is_empty() {
            schedule.queue = self.views_to_refresh(None);
        }
        while started.elapsed() < TIME_SLICE
            && let Some(cursor) = schedule.queue.pop_front()
        {
            match self.refresh_step(cursor, pending_edit).await {
                Ok(next) => schedule.queue.extend(next),
                Err(_) if self.is_stopping() => return,
                Err(error) => self.report_failed_refresh(cursor.0, &error),
            }
        }

        let pause = (started.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE);
        schedule.paused_until = Some(Instant::now() + pause);
    }

    fn views_to_refresh(&self, table: Option<TableId>) -> VecDeque<RefreshCursor> {
        let views = self.replica.store().views();
        let is_selected =
            |spec: &ViewSpec| table.is_none_or(|id| id == spec.id || id == spec.source);
        views
            .specs()
            .filter(is_selected)
            .map(|spec| (spec.id, i64::MIN))
            .collect()
    }

    /// Builds and applies one edit. Returns the cursor for the next, if the view has later days and
    /// has not failed.
    async fn refresh_step(
        &self,
        (view, from): RefreshCursor,
        pending_edit: &mut PendingEdit,
    ) -> Result<Option<RefreshCursor>> {
        self.replica.ensure_running()?;
        let started = Instant::now();
        let Some(spec) = self.replica.store().views().get(view).map(|view| view.spec) else {
            return Ok(None);
        };
        let cutoff = self.metadata.hidden_before(spec.database, spec.source);
        let allows_incomplete = self.metadata.version() >= ClusterVersion::DEFAULTS;
        let evaluator = self.evaluator;
        let build = move |store: &Shard, catalog: &Catalog| {
            store.refresh_view(catalog, view, from, cutoff, allows_incomplete, evaluator)
        };
        let built = self.reuse_or_build_edit(MaintenanceJob::Compact, pending_edit, build);
        let built = match AssertUnwindSafe(built).catch_unwind().await {
            Ok(Ok(edit)) => Ok(edit),
            Ok(Err(error)) if concerns_replica(&error) => return Err(error),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(PANICKED.to_owned()),
        };
        self.record_refresh(view, built.as_ref().err());
        let Ok(Some(edit)) = built else {
            return Ok(None);
        };

        let next = match &edit {
            ManifestEdit::Refresh(refresh)
                if refresh.view == view && *refresh.times.start() == from =>
            {
                refresh.times.end().checked_add(1)
            }
            // This edit is left over from an earlier attempt.
            _ => Some(from),
        };
        let rows = edit_size(&edit).rows;
        self.propose_edit(edit, pending_edit).await?;

        let metrics = self.replica.metrics();
        metrics.view_refresh_rows.inc_by(rows);
        let seconds = started.elapsed().as_secs_f64();
        metrics.view_refresh_seconds.observe(seconds);
        Ok(next.map(|from| (view, from)))
    }

    /// Records the latest attempt to build the files of `view`, which failed if there is an `error`.
    fn record_refresh(&self, view: TableId, error: Option<&String>) {
        let tracked = self.replica.store().views();
        let mut failures = self.replica.view_failures().lock();
        failures.retain(|id, _| *id != view && tracked.get(*id).is_some());
        if let Some(error) = error {
            failures.insert(view, error.clone());
            self.report_failed_refresh(view, error);
        }
    }

    fn report_failed_refresh(&self, view: TableId, error: &dyn Display) {
        self.replica.metrics().view_refresh_failures.inc();
        tracing::warn!(
            group = self.replica.name(),
            %view,
            %error,
            "failed to refresh materialized view; will retry"
        );
    }
}

/// Returns whether `error` is a condition of the whole replica, and says nothing about one view.
fn concerns_replica(error: &Error) -> bool {
    use storage::Error::{Behind, Closed, DiskFull, Splitting, StaleSchema, Stopped};
    match error {
        Error::Storage(error) => matches!(
            error,
            Behind { .. }
                | Closed { .. }
                | DiskFull { .. }
                | Splitting { .. }
                | StaleSchema { .. }
                | Stopped { .. }
        ),
        _ => true,
    }
}
