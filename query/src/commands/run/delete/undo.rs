//! `UNDROP id` of a `DELETE` or an `UPDATE`: writes the saved values again, unless one of their rows
//! has been changed since.
//!
//! The entry stays listed until all rows are restored, so the statement can be repeated after a
//! failure.

use std::sync::Arc;

use cluster::LockMode;
use futures::TryStreamExt;
use model::schema::sql_name;
use model::{DroppedKind, DroppedObject, SavedRows, TableSchema};

use super::apply::Step;
use super::compare::Comparison;
use super::expired::Reach;
use super::layout::Layout;
use super::staged::StagedRows;
use crate::Result;
use crate::commands::run::CommandContext;
use crate::commands::run::preview::format_rows;
use crate::commands::run::undo::not_listed;
use crate::error::Error;
use crate::execution::side_effects::Progress;

impl CommandContext<'_> {
    /// Undoes the change of `entry`, whose permission has been checked, and returns a message.
    pub(in crate::commands::run) async fn undo_change(
        &self,
        entry: DroppedObject,
    ) -> Result<String> {
        self.ensure_complete_view("UNDROP").await?;
        let (saved, _) = self.find_saved_rows(entry.id)?;
        let restoring = Box::pin(self.restore_saved_rows(entry));
        let locks = &self.execution.executor.table_locks;
        locks
            .run(self.cluster, saved.source, LockMode::Exclusive, restoring)
            .await
    }

    fn find_saved_rows(&self, id: u64) -> Result<(SavedRows, Arc<TableSchema>)> {
        let change = self.cluster.catalog_service().saved_change(id);
        let found = change.and_then(|change| Some((change.table.saved.clone()?, change.table)));
        found.ok_or_else(|| not_listed(&format!("id {id}")))
    }

    async fn restore_saved_rows(&self, entry: DroppedObject) -> Result<String> {
        let id = entry.id;
        let service = self.cluster.catalog_service();
        let (saved, saved_table) = self.find_saved_rows(id)?;
        let catalog = self.cluster.catalog();
        let source = catalog.table(saved.source);
        let Some((database, source)) = source.filter(|_| catalog.is_visible(saved.source)) else {
            return Err(Error::sql(format!(
                "cannot undo change {id}, because its table or database is dropped: first bring \
                 that back with the statement in system.dropped"
            )));
        };

        let step = match entry.kind {
            DroppedKind::Update => Step::UndoUpdate,
            _ => Step::UndoDelete,
        };
        let assigned = saved.assigned.iter();
        let remaining = Vec::from_iter(assigned.filter_map(|&field| source.column_by_id(field)));
        let layout = Layout::new(source, remaining);
        let mut fields = layout.fields.clone();
        if step == Step::UndoUpdate {
            // The undo of a later resale leaves a new time, which this one does not replace.
            fields.retain(|field| {
                !source.is_since_column(&field.name) || layout.is_assigned(field.id)
            });
        }
        let session = self.new_session();
        let comparison = Comparison {
            session: &session,
            database,
            layout: &layout,
            fields,
            needs_row: step == Step::UndoUpdate,
            reach: Reach::of_undo(source),
        };

        let start = self.start_change(source).await;
        let rows = self.read_saved(&comparison, &saved_table).await?;
        let expired =
            Box::pin(self.check_expired_rows(entry, database, source, &saved_table)).await?;
        let changed = self.count_changed(&comparison, &rows).await?;
        if changed > 0 {
            return Err(Error::sql(format!(
                "nothing was undone, because a later write or statement has changed {} of the {} \
                 that entry {id} has saved: undo later statements first, or make the saved rows a \
                 table with {}",
                changed,
                format_rows(Some(rows.count)),
                entry.rename_statement(&catalog)
            )));
        }
        self.query_ctx.release();

        self.side_effects.set(Progress::Started);
        self.side_effects
            .set_remedy(format!("to restore the others, run UNDROP {id} again"));
        let has_nulls = self.apply_step(step, &layout, &rows, &start).await?;
        let recomputed = Box::pin(self.recompute_buckets(source, &rows)).await?;
        service.discard_change(id).await?;
        let restored = rows.count - recomputed;

        let mut message = format!(
            "restored {} of table {}",
            format_rows(Some(restored)),
            sql_name(&source.name)
        );
        message += &self.describe_expired_rows(source, saved.rows, restored, expired, recomputed);
        for pair in source.since_columns() {
            if layout.is_assigned(pair.customer)
                && let Some(since) = source.column_by_id(pair.since)
            {
                message += &format!(
                    "; a customer who gets a device back sees its rows from now on, unless an UPDATE \
                     sets an earlier {}",
                    sql_name(&since.name)
                );
            }
        }
        let targets = self.replication_targets(|found| found.covers(source));
        if let Some(targets) = targets.filter(|_| has_nulls) {
            message += &format!("; NULLs are not carried, so set them again in {targets}");
        }
        Ok(message)
    }

    async fn count_changed(&self, comparison: &Comparison<'_>, rows: &StagedRows) -> Result<usize> {
        let mut count = 0;
        let mut batches = rows.read()?;
        while let Some(batch) = batches.try_next().await? {
            let changed = self.find_changed(comparison, &batch).await?;
            count += changed.into_iter().filter(|&is_changed| is_changed).count();
        }
        Ok(count)
    }
}
