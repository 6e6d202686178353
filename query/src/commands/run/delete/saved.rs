//! Saves the rows that a statement is about to change, and tells the client how to undo it.

use std::collections::BTreeSet;
use std::sync::Arc;

use cluster::{Removal, SavedChange, StatementStart};
use datafusion::logical_expr::Expr;
use futures::TryStreamExt;
use model::{Column, DatabaseSchema, DroppedObject, TableSchema};
use storage::{DeletePredicate, DeleteScope};

use super::apply::{RowWriter, altered};
use super::compare::scan_of;
use super::layout::{Layout, times};
use super::patches::RowList;
use super::staged::{Rows, StagedRows};
use super::{Change, Selection, terms};
use crate::Result;
use crate::commands::run::CommandContext;
use crate::commands::run::preview::{format_rows, preview_of, preview_with};
use crate::commands::run::undo::with_undo_hint;
use crate::error::Error;
use crate::execution::outcome::{ChangeReport, CommandOutcome};
use crate::execution::output::PlanOutput;
use crate::execution::side_effects::Progress;
use crate::scan::table_provider::ScanKind;

/// The reason why a statement saves nothing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unsaved {
    Purge,
    NoWindow,
    Upgrade,
    TooManyRows,
    NoRoom,
    LostObject,
    View,
}

impl Unsaved {
    fn describe(self) -> &'static str {
        match self {
            Unsaved::Purge => "the statement has PURGE",
            Unsaved::NoWindow => "undo_window is 0",
            Unsaved::Upgrade => "the cluster is being upgraded",
            Unsaved::TooManyRows => "more than undo_max_rows rows match",
            Unsaved::NoRoom => "a disk has no room for the rows",
            Unsaved::LostObject => "some rows are in a lost object",
            Unsaved::View => "the rows are frozen buckets",
        }
    }
}

/// The result of a statement, besides its number of rows.
#[derive(Default)]
pub(super) struct Findings {
    pub entry: Option<DroppedObject>,
    pub unsaved: Option<Unsaved>,
    /// Further notices, in ASCII.
    pub remarks: Vec<String>,
    /// The notice about replications, which is a column of the result.
    pub replication: Option<String>,
}

impl Findings {
    /// Returns the result of a statement that would change `rows` rows.
    pub(super) fn preview(&self, change: Change, rows: u64) -> PlanOutput {
        let verb = match change {
            Change::Delete => "removes",
            Change::Update => "changes",
        };
        let mut effect = format!("{} {verb} {}", change.keyword(), format_rows(Some(rows)));
        for remark in &self.remarks {
            effect += &format!(", but {remark}");
        }
        match self.unsaved.map(Unsaved::describe) {
            Some(reason) => preview_of(&format!("{effect}. Nothing is saved, because {reason}")),
            None => preview_with(format!("{effect}. UNDROP can undo this.")),
        }
    }

    /// Adds the entry of an `earlier` attempt of a `DELETE`, which has the rows that this one no longer
    /// finds. This one has matched `rows` rows.
    pub(super) fn add_earlier_attempt(&mut self, earlier: Option<DroppedObject>, rows: u64) {
        match earlier {
            Some(DroppedObject { id, .. }) if rows > 0 => {
                let remark = format!("an earlier attempt has saved its rows as entry {id}");
                self.remarks.push(remark);
            }
            _ => self.entry = self.entry.or(earlier),
        }
    }

    /// Returns the result of a statement that has changed `rows` rows.
    pub(super) fn into_output(mut self, rows: u64) -> PlanOutput {
        if self.entry.is_some() {
            let hint = with_undo_hint("the rows were saved".to_owned(), self.entry);
            self.remarks.insert(0, hint);
        } else if let Some(reason) = self.unsaved.filter(|_| rows > 0).map(Unsaved::describe) {
            let remark = format!("nothing was saved, because {reason}, so this cannot be undone");
            self.remarks.insert(0, remark);
        }

        // Flight SQL may pass the outcome to a node of release 0.3.
        let is_plain = self.remarks.is_empty() || self.unsaved == Some(Unsaved::Upgrade);
        let outcome = match self.replication {
            Some(notice) if is_plain => CommandOutcome::RowsWithNotice(rows, notice),
            None if is_plain => CommandOutcome::Rows(rows),
            notice => CommandOutcome::Change(ChangeReport {
                rows,
                undo_id: self.entry.map(|entry| entry.id),
                remark: self.remarks.join("; "),
                notice,
            }),
        };
        outcome.into()
    }
}

/// The rows that were written to a hidden table.
pub(super) struct CopiedRows {
    pub count: u64,
    /// The time of the latest one, or the minimum if there is none.
    pub last_time: i64,
}

/// Returns whether `error` means that a disk has no room.
pub(super) fn is_disk_full(error: &Error) -> bool {
    matches!(
        error,
        Error::Cluster(
            cluster::Error::DiskFull(_) | cluster::Error::Storage(storage::Error::DiskFull { .. })
        )
    )
}

impl CommandContext<'_> {
    /// Returns the findings that are known before any row of `selection` is read.
    pub(super) async fn first_findings(
        &self,
        selection: &Selection<'_>,
        removal: Removal,
    ) -> Result<Findings> {
        let mut findings = Findings {
            unsaved: self.unsaved_by_rule(selection.table, removal),
            ..Findings::default()
        };

        if Box::pin(self.reaches_frozen_buckets(selection)).await? {
            let remark = "the frozen buckets of materialized views stay as they are";
            findings.remarks.push(remark.to_owned());
        }
        Ok(findings)
    }

    /// Returns the reason to save nothing of `table` that does not depend on its rows, if any.
    pub(super) fn unsaved_by_rule(&self, table: &TableSchema, removal: Removal) -> Option<Unsaved> {
        let service = self.cluster.catalog_service();
        let obstacles = [
            (
                service.ensure_changes_can_be_saved().is_err(),
                Unsaved::Upgrade,
            ),
            (removal == Removal::Immediate, Unsaved::Purge),
            (!service.has_undo_window(), Unsaved::NoWindow),
            (table.as_view().is_some(), Unsaved::View),
        ];
        obstacles.iter().find(|(holds, _)| *holds).map(|o| o.1)
    }

    /// Returns whether the table has a view, and the times of `selection` start before its cutoff.
    async fn reaches_frozen_buckets(&self, selection: &Selection<'_>) -> Result<bool> {
        let table = selection.table;
        let metadata = self.cluster.metadata();
        let cutoff = metadata.hidden_before(table.database, table.id).0;
        if cutoff == i64::MIN || table.visible_views().next().is_none() {
            return Ok(false);
        }

        let mut on_time = selection.conjuncts.clone();
        on_time.retain(terms::depends_only_on_time);
        let condition = self.translate(selection, &on_time).await?;
        Ok(condition.is_none_or(|condition| *condition.time_bounds().start() < cutoff))
    }

    /// Returns the start of a statement that is about to read rows of `table` and write them again.
    pub(super) fn start_copying(&self, table: &TableSchema) -> StatementStart {
        let erasures = self.cluster.erasure_service();
        erasures.start_statement(BTreeSet::from([table.database]))
    }

    /// Lists a change of `rows` rows in `layout`, and returns its empty table.
    pub(super) async fn start_saving(&self, layout: &Layout<'_>, rows: u64) -> Result<SavedChange> {
        let table = layout.table;
        let assigned = layout.assigned.iter().map(|field| field.id).collect();
        let request = self.request_hash(table);
        let service = self.cluster.catalog_service();
        let change = service.save_change(table, rows, assigned, request).await?;

        // It has the columns that the table has now.
        let has_column = |column: &&Column| {
            let saved = change.table.saved_column(column.id);
            saved.is_some_and(|saved| saved.name == column.name && saved.kind == column.kind)
        };
        if change.table.tags().len() == layout.tags.len()
            && layout.tags.iter().chain(&layout.fields).all(has_column)
        {
            Ok(change)
        } else {
            self.discard(change.entry).await;
            Err(altered(table))
        }
    }

    /// Saves `rows`, and returns their entry.
    pub(super) async fn save_staged(
        &self,
        layout: &Layout<'_>,
        rows: &StagedRows,
        start: &StatementStart,
    ) -> Result<DroppedObject> {
        let batches = rows.read()?;
        let change = self.start_saving(layout, rows.count).await?;
        if let Err(error) = self.copy_rows(&change, batches, start).await {
            self.discard(change.entry).await;
            return Err(error);
        }
        Ok(change.entry)
    }

    /// Writes `rows` to the table of `change`.
    async fn copy_rows(
        &self,
        change: &SavedChange,
        mut rows: Rows<'_>,
        start: &StatementStart,
    ) -> Result<CopiedRows> {
        let mut writer = RowWriter::new(self, &change.table, start);
        let mut count = 0;
        let mut last_time = i64::MIN;
        while let Some(batch) = rows.try_next().await? {
            count += batch.num_rows() as u64;
            last_time = times(&batch).iter().copied().fold(last_time, i64::max);
            writer.push(&batch).await?;
        }
        writer.flush().await?;
        Ok(CopiedRows { count, last_time })
    }

    /// Writes the rows of `selection` to the table of `change`.
    pub(super) async fn copy_selection(
        &self,
        change: &SavedChange,
        selection: &Selection<'_>,
        layout: &Layout<'_>,
        start: &StatementStart,
    ) -> Result<CopiedRows> {
        let session = &selection.session;
        let plan = selection.projected(&selection.conjuncts, layout.select_list())?;
        let rows = self.read_in_layout(session, plan.build()?, layout).await?;
        self.copy_rows(change, rows, start).await
    }

    /// Purges the rows of a statement that has changed nothing. If that fails, they only use space.
    pub(super) async fn discard(&self, entry: DroppedObject) {
        let service = self.cluster.catalog_service();
        if let Err(error) = service.discard_change(entry.id).await {
            tracing::debug!(%error, "failed to purge the saved rows of a failed statement");
        }
    }

    /// Ends the retries of a statement that is about to change rows. Its errors then name the undo.
    pub(super) fn begin_change(&self, entry: Option<DroppedObject>) {
        self.query_ctx.release();
        let Some(DroppedObject { id, .. }) = entry else {
            self.side_effects
                .set_remedy("before you repeat it, check the table".to_owned());
            return self.side_effects.set(Progress::Started);
        };
        self.side_effects.set(Progress::Rows(0));
        self.side_effects
            .set_remedy(format!("before you repeat it, undo it with UNDROP {id}"));
    }

    /// Returns the entry that the latest earlier attempt of this keyed request has saved.
    pub(super) fn earlier_entry(&self, table: &TableSchema) -> Option<DroppedObject> {
        let request = self.request_hash(table)?;
        let catalog = self.cluster.catalog();
        let tables = catalog.stored_database(table.database)?.saved_tables();
        let own = tables.filter(|(_, saved)| saved.request == Some(request));
        let latest = own.map(|(table, _)| table.id).max()?;
        let mut entries = catalog.dropped.values();
        entries.find(|entry| entry.table == Some(latest)).copied()
    }

    /// Deletes the stored rows of the hidden `table` that pass `filter`, including the expired ones.
    /// Returns `false`, and deletes nothing, if they are too many to be listed.
    pub(in crate::commands::run) async fn delete_saved_rows(
        &self,
        database: &Arc<DatabaseSchema>,
        table: &TableSchema,
        filter: Expr,
    ) -> Result<bool> {
        let limit = self.execution.executor.options.max_delete_rows;
        let layout = Layout::with_fields(table, Vec::new(), Vec::new());
        let plan = scan_of(database, table, ScanKind::WithExpired)?
            .filter(filter)?
            .project(layout.select_list())?
            .limit(0, Some(limit + 1))?
            .build()?;

        let session = self.new_session();
        let rows = self.read_in_layout(&session, plan, &layout).await?;
        let rows = StagedRows::collect(rows, &layout, &session).await?;
        if rows.count == 0 || rows.count > limit as u64 {
            return Ok(rows.count == 0);
        }

        let list = RowList::of(&layout, &rows).await?;
        let predicate = DeletePredicate {
            database: table.database,
            table: Some(table.id),
            condition: list.into_condition(table),
            update: None,
        };
        let service = self.cluster.delete_service();
        let deleting = service.delete(None, DeleteScope::AllRows, vec![predicate]);
        match deleting.await {
            // The list exceeds the size of a request.
            Err(cluster::Error::InvalidRequest(_)) => Ok(false),
            result => Ok(result.map(|()| true)?),
        }
    }
}
