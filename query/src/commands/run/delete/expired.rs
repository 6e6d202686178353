//! Saved rows that retention has reached between a statement and its undo.
//!
//! A table with views keeps such rows hidden while the statement can be undone. The undo restores them
//! too, and computes their frozen buckets again.

use std::sync::Arc;

use datafusion::logical_expr::{LogicalPlanBuilder, ident};
use futures::TryStreamExt;
use model::schema::{TIME_COLUMN, sql_name};
use model::{Catalog, DatabaseSchema, DroppedKind, DroppedObject, TableSchema};
use storage::DeleteScope;

use super::compare::scan_of;
use super::layout::{Layout, time_literal, times};
use super::staged::StagedRows;
use crate::Result;
use crate::commands::run::CommandContext;
use crate::commands::run::preview::format_rows;
use crate::error::Error;
use crate::scan::table_provider::ScanKind;

/// The rows that a step reads and changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    Visible,
    /// Also the expired rows that have not been removed.
    Hidden,
}

impl Reach {
    /// Returns the reach of an undo in `table`.
    pub(super) fn of_undo(table: &TableSchema) -> Reach {
        match table.visible_views().next() {
            Some(_) => Reach::Hidden,
            None => Reach::Visible,
        }
    }

    pub(super) fn delete_scope(self) -> DeleteScope {
        match self {
            Reach::Visible => DeleteScope::VisibleRows,
            Reach::Hidden => DeleteScope::AllRows,
        }
    }
}

impl CommandContext<'_> {
    /// Returns the time at which the rows of `table` within `reach` start.
    pub(super) fn first_time(&self, table: &TableSchema, reach: Reach) -> i64 {
        let metadata = self.cluster.metadata();
        match reach {
            Reach::Visible => metadata.hidden_before(table.database, table.id).0,
            Reach::Hidden => metadata.removed_before(table.database, table.id).0,
        }
    }

    /// Returns the plan of the rows of a visible or hidden `table` within `reach`.
    pub(super) fn scan_within(
        &self,
        database: &Arc<DatabaseSchema>,
        table: &TableSchema,
        reach: Reach,
    ) -> Result<LogicalPlanBuilder> {
        let first = self.first_time(table, reach);
        if reach == Reach::Visible || table.is_attribute_table {
            return scan_of(database, table, ScanKind::All);
        }
        let rows = scan_of(database, table, ScanKind::WithExpired)?;
        Ok(rows.filter(ident(TIME_COLUMN).gt_eq(time_literal(first)))?)
    }

    /// Computes the frozen buckets of the restored `rows` of `source` again. Returns the number of those
    /// rows that have expired.
    pub(super) async fn recompute_buckets(
        &self,
        source: &Arc<TableSchema>,
        rows: &StagedRows,
    ) -> Result<u64> {
        if Reach::of_undo(source) == Reach::Visible {
            return Ok(0);
        }
        // A bucket that freezes after this cutoff has the restored rows.
        self.cluster.metadata().refresh().await?;
        let cutoff = self.first_time(source, Reach::Visible);

        let mut expired = 0;
        let mut first = i64::MAX;
        let mut last = i64::MIN;
        let mut batches = rows.read()?;
        while let Some(batch) = batches.try_next().await? {
            for &time in times(&batch).iter().filter(|&&time| time < cutoff) {
                expired += 1;
                first = first.min(time);
                last = last.max(time);
            }
        }

        let views = Vec::from_iter(source.visible_views().filter(|_| expired > 0));
        for view in views {
            let states = view.state_table(source);
            Box::pin(self.cluster.row_service().recompute(&states, first..=last)).await?;
        }
        Ok(expired)
    }

    /// Returns the number of expired rows that the table `saved` of `entry` still stores.
    ///
    /// # Errors
    ///
    /// Fails if the undo of a shortened retention of `source` would show one of them again, because
    /// the undo of `entry` would discard it.
    pub(super) async fn check_expired_rows(
        &self,
        entry: DroppedObject,
        database: &Arc<DatabaseSchema>,
        source: &TableSchema,
        saved: &TableSchema,
    ) -> Result<u64> {
        let metadata = self.cluster.metadata();
        let cutoff = metadata.hidden_before(source.database, source.id).0;
        if cutoff == i64::MIN || source.is_attribute_table {
            return Ok(0);
        }

        let catalog = self.cluster.catalog();
        let shortenings = shortenings_of(&catalog, source);
        let now = self.query_ctx.now.0;
        let starts = shortenings
            .iter()
            .map(|(_, period_ns)| period_ns.map_or(i64::MIN, |period| now.saturating_sub(period)));
        let removed_before = metadata.removed_before(source.database, source.id).0;
        let returns_from = starts.min().unwrap_or(i64::MAX).max(removed_before);

        let layout = Layout::with_fields(saved, Vec::new(), Vec::new());
        let plan = scan_of(database, saved, ScanKind::WithExpired)?
            .filter(ident(TIME_COLUMN).lt(time_literal(cutoff)))?
            .project(layout.select_list())?
            .build()?;
        let session = self.new_session();
        let mut rows = self.read_in_layout(&session, plan, &layout).await?;
        let mut expired = 0;
        let mut hidden = 0;
        while let Some(batch) = rows.try_next().await? {
            expired += batch.num_rows() as u64;
            hidden += times(&batch)
                .iter()
                .filter(|&&time| time >= returns_from)
                .count() as u64;
        }

        match shortenings.last() {
            Some((id, _)) if hidden > 0 => Err(Error::sql(format!(
                "nothing was undone, because a shortened retention hides {} of entry {}, which would \
                 be lost: run UNDROP {id} first, or make the visible rows a table with {}",
                format_rows(Some(hidden)),
                entry.id,
                entry.rename_statement(&catalog)
            ))),
            _ => Ok(expired),
        }
    }

    /// Returns the remark on the rows that an undo in `source` has not restored, or an empty string.
    /// The statement has `counted` rows, and `expired` ones are still stored. The views have those that
    /// were `recomputed`.
    pub(super) fn describe_expired_rows(
        &self,
        source: &TableSchema,
        counted: u64,
        restored: u64,
        expired: u64,
        recomputed: u64,
    ) -> String {
        let cutoff = self.cluster.metadata().expired_before(source);
        let missing = counted.saturating_sub(restored).max(expired);
        if missing == 0 || cutoff.0 == i64::MIN || source.is_attribute_table {
            return String::new();
        }

        // A row that is no longer stored does not show what has removed it.
        let fate = if missing == expired.max(recomputed) {
            "had expired"
        } else {
            "had expired or been erased"
        };
        let total = format_rows(Some(restored + missing));
        let mut remark = format!("; {missing} of the {total} {fate}");

        let views = source.visible_views();
        let names = Vec::from_iter(views.map(|view| sql_name(&view.definition.name)));
        if let Some(first) = names.first().filter(|_| missing > recomputed) {
            remark += &format!(
                "; the buckets of {} before {} keep the statement's effect on expired rows: correct \
                 them with ALTER MATERIALIZED VIEW {first} LOAD FROM archive REPLACE",
                names.join(", "),
                cutoff.to_rfc3339()
            );
        }
        remark
    }
}

/// Returns the id and the earlier period of each shortened retention of `table` that can be undone,
/// oldest first.
fn shortenings_of(catalog: &Catalog, table: &TableSchema) -> Vec<(u64, Option<i64>)> {
    let follows_database = table.retention.is_none()
        || catalog.dropped.values().any(|entry| {
            entry.table == Some(table.id)
                && matches!(entry.kind, DroppedKind::Retention { previous: None, .. })
        });

    let mut shortenings = Vec::new();
    for entry in catalog.dropped.values() {
        if let DroppedKind::Retention { period_ns, .. } = entry.kind
            && entry.database == table.database
            && entry.table.map_or(follows_database, |id| id == table.id)
        {
            shortenings.push((entry.id, period_ns));
        }
    }
    shortenings
}
