//! `ALTER MATERIALIZED VIEW … LOAD FROM`: resolves the names, has the shards compute the frozen
//! buckets, and reports the rows that belong to none.

use std::sync::Arc;

use cluster::{LoadSummary, LockMode, ViewLoad};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::{Expr, ident, lit};
use model::schema::TIME_COLUMN;
use model::view::bucket_last;
use model::{DatabaseSchema, TableSchema, Timestamp};

use super::CommandContext;
use super::preview::format_rows;
use crate::Result;
use crate::commands::syntax::alter_table::LoadFrom;
use crate::commands::syntax::cursor::TableName;
use crate::error::Error;
use crate::execution::outcome::CommandOutcome;
use crate::execution::side_effects::Progress;
use crate::scan::table_provider::{ScanKind, ShardedTable};

/// The objects of a statement, and the times that it loads.
struct LoadTarget<'a> {
    database: &'a Arc<DatabaseSchema>,
    /// The state table of the view.
    states: Arc<TableSchema>,
    archive: &'a Arc<TableSchema>,
    plan: ViewLoad,
}

impl CommandContext<'_> {
    /// Runs `load` for the view `name`.
    pub(super) async fn load_view(
        &self,
        name: &TableName,
        if_exists: bool,
        load: &LoadFrom,
    ) -> Result<CommandOutcome> {
        let Some(target) = self.find_load_target(name, if_exists, load).await? else {
            let message = format!("materialized view {} does not exist", name.table);
            return Ok(message.into());
        };
        let (first, last) = target.plan.times.clone().into_inner();
        let later = time().gt(instant(last));
        let not_frozen = self.count_archive(&target, later).await?;
        let earlier = time().lt(instant(first)).and(time().lt_eq(instant(last)));
        let expired = self.count_archive(&target, earlier).await?;

        self.side_effects.set(Progress::Started);
        let service = self.cluster.row_service();
        let loading = async { Ok(Box::pin(service.load(&target.plan, load.replaces)).await?) };
        let locks = &self.execution.executor.table_locks;
        let summary = locks
            .run(self.cluster, target.states.id, LockMode::Exclusive, loading)
            .await?;

        let mut message = format!(
            "loaded {} into materialized view {}; skipped {} in buckets that are not frozen",
            format_rows(Some(summary.rows)),
            name.table,
            format_rows(Some(not_frozen))
        );
        if expired > 0 {
            let rows = format_rows(Some(expired));
            message += &format!(", and {rows} before the view's retention");
        }
        let notices = notices_of(&target, &summary);
        if notices.is_empty() {
            Ok(message.into())
        } else {
            Ok(CommandOutcome::MessageWithNotice(
                message,
                notices.join("; "),
            ))
        }
    }

    /// Describes what `load` would replace. Returns `None` if the view does not exist.
    pub(super) async fn replace_effect(
        &self,
        name: &TableName,
        if_exists: bool,
        load: &LoadFrom,
    ) -> Result<Option<String>> {
        let Some(target) = self.find_load_target(name, if_exists, load).await? else {
            return Ok(None);
        };
        let (first, last) = target.plan.times.clone().into_inner();
        let loaded = time().between(instant(first), instant(last));
        let rows = self.count_archive(&target, loaded).await;
        Ok(Some(format!(
            "REPLACE overwrites frozen buckets of {} with those of {} of {}",
            name.table,
            format_rows(rows.ok()),
            target.archive.name
        )))
    }

    /// Returns `None` if the view does not exist, and `if_exists` allows that.
    async fn find_load_target(
        &self,
        name: &TableName,
        if_exists: bool,
        load: &LoadFrom,
    ) -> Result<Option<LoadTarget<'_>>> {
        self.ensure_fresh_catalog().await?;
        let catalog = &self.query_ctx.catalog;
        let database_name = name.database.as_deref().unwrap_or(self.database);
        let database = catalog
            .database(database_name)
            .ok_or_else(|| Error::DatabaseNotFound {
                name: database_name.to_owned(),
            })?;

        let view_name = name.table.as_str();
        let states = match database.view(view_name) {
            Some((source, view)) => view.state_table(source),
            None if database.has_name(view_name) => {
                return Err(Error::sql(format!(
                    "{view_name} is not a materialized view: add rows to a table with INSERT"
                )));
            }
            None if if_exists => return Ok(None),
            None => return Err(Error::table_not_found(database_name, view_name)),
        };

        let archive_name = load.archive.table.as_str();
        let archive_database = load.archive.database.as_deref().unwrap_or(database_name);
        let archive = match database.tables.get(archive_name) {
            _ if archive_database != database_name => {
                return Err(Error::sql(format!(
                    "table {archive_database}.{archive_name} is not in database {database_name}: \
                     name a table in the database of the view"
                )));
            }
            Some(archive) => archive,
            None if database.has_name(archive_name) => {
                return Err(Error::sql(format!(
                    "{archive_name} is a view: copy its rows with CREATE TABLE … AS, and load those"
                )));
            }
            None => return Err(Error::table_not_found(database_name, archive_name)),
        };

        let plan = self.cluster.row_service().plan_load(&states, archive)?;
        Ok(Some(LoadTarget {
            database,
            states,
            archive,
            plan,
        }))
    }

    async fn count_archive(&self, target: &LoadTarget<'_>, filter: Expr) -> Result<u64> {
        let database = target.database.clone();
        let table = ShardedTable::new(database, target.archive.clone(), ScanKind::All);
        self.count_rows(table, filter).await
    }
}

/// Returns the reasons why the view may not show, or not keep, what was loaded.
fn notices_of(target: &LoadTarget<'_>, summary: &LoadSummary) -> Vec<String> {
    let mut notices = Vec::new();
    let Some(((source, view), (first, last))) = target.states.as_view().zip(summary.buckets) else {
        return notices;
    };

    if summary.has_erased_devices {
        notices.push("the buckets of erased devices were left out".to_owned());
    }
    for (name, aggregate) in view.definition.aggregates() {
        let since = view.complete_since(aggregate);
        if let Some(since) = since.filter(|&since| first < since) {
            notices.push(format!(
                "column {name} was added later, and stays NULL before {}: to fill it, create a \
                 second view with that column, and load that",
                Timestamp(since).to_rfc3339()
            ));
        }
    }
    if bucket_last(last, view.definition.width_ns) >= target.plan.removed_before {
        notices.push(format!(
            "the retention of table {} can still be undone, which would compute loaded buckets \
             from its rows again: keep table {} until system.dropped no longer lists that change",
            source.name, target.archive.name
        ));
    }
    notices
}

fn time() -> Expr {
    ident(TIME_COLUMN)
}

fn instant(time: i64) -> Expr {
    lit(ScalarValue::TimestampNanosecond(Some(time), None))
}
