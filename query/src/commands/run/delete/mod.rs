//! `DELETE` and `UPDATE`, and their undo (docs/design/reasons.md#deletes).
//!
//! A statement is planned as the query for its rows, so its condition means what it means in a
//! `SELECT`. It saves those rows. A `DELETE` then sends the shards a condition on tags and time, and
//! they save the rows that have arrived meanwhile. Until its first change, a statement is retried like
//! any query, and never afterwards.
//!
//! | Module | Contents |
//! |---|---|
//! | `ambiguity` | conditions that are rejected, although a query may have them |
//! | `condition` | the exact translation of a filter on tags and time |
//! | `terms` | terms that a list of series or a time range can replace |
//! | `matches` | the count of the matching rows, and their list for any other filter |
//! | `microseconds` | times that a PostgreSQL client has cut, and that may thus mean other rows |
//! | `view` | the frozen buckets that a `DELETE` from a materialized view matches |
//! | `layout`, `staged` | the rows with their old and new values, while the statement runs |
//! | `saved` | their copy in a hidden table, and the notices |
//! | `update`, `new_values` | `UPDATE` |
//! | `undo`, `compare` | `UNDROP`, and the search for rows that were changed since |
//! | `apply`, `patches` | the writes and tombstones that store values |

mod ambiguity;
mod apply;
mod compare;
mod condition;
mod expired;
mod layout;
mod matches;
mod microseconds;
mod new_values;
mod patches;
mod saved;
mod staged;
mod terms;
mod undo;
mod update;
mod view;

use std::collections::{BTreeMap, BTreeSet};

use cluster::{LockMode, StatementStart, WritePositions};
use datafusion::common::ScalarValue;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::utils::{conjunction, split_conjunction};
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder, ident, lit};
use futures::TryStreamExt;
use model::schema::{TIME_COLUMN, sql_name};
use model::{ColumnId, DroppedObject, TableId, TableSchema, Timestamp};
use storage::{Condition, DeletePredicate, DeleteScope, FieldUpdate};
use xxhash_rust::xxh3::xxh3_128;

use self::layout::Layout;
pub(crate) use self::matches::Matches;
use self::patches::RowList;
use self::saved::{Findings, Unsaved, is_disk_full};
use self::staged::StagedRows;
use super::CommandContext;
use super::insert::lineage::reads_table;
use crate::Result;
use crate::commands::syntax::cursor::TableName;
use crate::commands::syntax::delete::Delete;
use crate::error::Error;
use crate::execution::describe::{describe_command, parameter_fields};
use crate::execution::outcome::CommandOutcome;
use crate::execution::output::PlanOutput;
use crate::execution::planner::finish_subquery;
use crate::options::{Consistency, PartialResults};

/// Number of rows up to which a `DELETE` lists the rows that it has saved, although its condition could
/// be stored. It then needs one scan.
const MAX_LISTED_ROWS: usize = 100;
/// Bytes of a disk that a saved value needs, in the log and then in a file.
const SAVED_VALUE_BYTES: u64 = 12;

/// The kind of a statement.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Delete,
    Update,
}

impl Change {
    fn keyword(self) -> &'static str {
        match self {
            Change::Delete => "DELETE",
            Change::Update => "UPDATE",
        }
    }

    /// Returns what the statement does to rows, for the words "nothing was …".
    fn outcome(self) -> &'static str {
        match self {
            Change::Delete => "deleted",
            Change::Update => "updated",
        }
    }
}

/// The rows that a statement selects.
#[derive(Clone)]
struct Selection<'a> {
    change: Change,
    /// The table, or the state table of the view.
    table: &'a TableSchema,
    session: SessionState,
    /// The plan of all rows of the table.
    scan: LogicalPlan,
    /// The terms of the condition, all of which must hold.
    conjuncts: Vec<Expr>,
}

impl Selection<'_> {
    /// Returns the plan of the rows that satisfy `conjuncts`.
    fn filtered(&self, conjuncts: &[Expr]) -> Result<LogicalPlan> {
        let scan = self.scan.clone();
        Ok(match conjunction(conjuncts.iter().cloned()) {
            Some(filter) => LogicalPlanBuilder::from(scan).filter(filter)?.build()?,
            None => scan,
        })
    }

    /// Like [`filtered`](Self::filtered), with these `columns`.
    fn projected(&self, conjuncts: &[Expr], columns: Vec<Expr>) -> Result<LogicalPlanBuilder> {
        Ok(LogicalPlanBuilder::from(self.filtered(conjuncts)?).project(columns)?)
    }
}

/// The rows that a tombstone is to reach.
struct Matched<'a> {
    selection: Selection<'a>,
    rows: u64,
    condition: Condition,
    /// The rows with all their fields, if the condition was made from them.
    staged: Option<StagedRows>,
}

impl<'a> Matched<'a> {
    fn counted(selection: Selection<'a>, (rows, condition): (u64, Condition)) -> Matched<'a> {
        Matched {
            selection,
            rows,
            condition,
            staged: None,
        }
    }

    /// Spares the rows after `time`.
    fn end_at(&mut self, time: i64) {
        let bound = Condition::Time(i64::MIN..=time);
        match &mut self.condition {
            Condition::And(parts) => parts.push(bound),
            other => *other = Condition::And(vec![other.clone(), bound]),
        }
    }
}

impl CommandContext<'_> {
    /// Runs or describes `delete`, whose permission has been checked. The result is the number of
    /// matching rows.
    pub(super) async fn run_delete(&self, delete: &Delete) -> Result<PlanOutput> {
        self.ensure_complete_view(Change::Delete.keyword()).await?;
        let session = self.new_session();
        let sql = delete.query_text(self.sql);
        let plan = self.plan_query(&session, &sql, None).await?;
        let selection = self.selection_of(Change::Delete, &delete.table, session, &plan)?;
        if self.options.describe_only {
            let parameters = parameter_fields(&selection.filtered(&selection.conjuncts)?)?;
            return Ok(describe_command(&CommandOutcome::Rows(0), parameters));
        }
        let selected = selection.filtered(&selection.conjuncts)?;
        ambiguity::check(&selected, &selection.session, Change::Delete.outcome())?;
        let table = selection.table.id;
        let deleting = Box::pin(self.delete_selection(selection, delete));
        if self.options.previews_irreversible {
            return deleting.await;
        }
        let locks = &self.execution.executor.table_locks;
        locks
            .run(self.cluster, table, LockMode::Shared, deleting)
            .await
    }

    /// Saves and deletes the rows of `selection`, or previews that.
    async fn delete_selection(
        &self,
        selection: Selection<'_>,
        delete: &Delete,
    ) -> Result<PlanOutput> {
        let table = selection.table;
        let start = self.start_copying(table);
        let positions = Box::pin(self.positions_before_reading(table, delete)).await;
        Box::pin(self.refuse_assigned_rows(&selection, &delete.table)).await?;
        let mut findings = self.first_findings(&selection, delete.removal()).await?;
        let mut matched = Box::pin(self.match_deleted(selection, &mut findings)).await?;
        if findings.unsaved.is_none() {
            findings.unsaved = Box::pin(self.find_obstacle(table, matched.rows)).await;
        }
        if self.options.previews_irreversible {
            return Ok(findings.preview(Change::Delete, matched.rows));
        }

        let earlier = self.earlier_entry(table);
        if findings.unsaved.is_none() {
            match Box::pin(self.save_deleted(&mut matched, &start)).await {
                Err(error) if is_disk_full(&error) => findings.unsaved = Some(Unsaved::NoRoom),
                entry => findings.entry = entry?,
            }
        }

        self.begin_change(findings.entry);
        if let Some(saved) = findings.entry.and_then(|entry| entry.table) {
            Box::pin(self.delete_after_saving(table, matched.condition, saved, &positions)).await?;
        } else {
            self.send_to_shards(table, matched.rows, matched.condition, None)
                .await?;
        }
        findings.add_earlier_attempt(earlier, matched.rows);
        findings.replication = self.replication_notice(|found| found.covers(table));
        Ok(findings.into_output(matched.rows))
    }

    /// Returns the positions of `table` in the shards, unless `delete` is known to save nothing.
    async fn positions_before_reading(
        &self,
        table: &TableSchema,
        delete: &Delete,
    ) -> WritePositions {
        let may_save = self.unsaved_by_rule(table, delete.removal()).is_none();
        if may_save && !self.options.previews_irreversible {
            self.cluster
                .delete_service()
                .write_positions(table.id)
                .await
        } else {
            WritePositions::default()
        }
    }

    /// Deletes the rows that meet `condition`. The shards add those after `positions` to `saved`.
    async fn delete_after_saving(
        &self,
        table: &TableSchema,
        condition: Condition,
        saved: TableId,
        positions: &WritePositions,
    ) -> Result<()> {
        let predicate = DeletePredicate {
            database: table.database,
            table: Some(table.id),
            condition,
            update: None,
        };
        let service = self.cluster.delete_service();
        let id = self.delete_id(table);
        Ok(service
            .delete_saved(id, predicate, saved, positions)
            .await?)
    }

    /// Returns the rows or frozen buckets that a `DELETE` matches.
    async fn match_deleted<'s>(
        &self,
        selection: Selection<'s>,
        findings: &mut Findings,
    ) -> Result<Matched<'s>> {
        let saves_rows = findings.unsaved.is_none();
        let matched = if selection.table.as_view().is_some() {
            let buckets = Box::pin(self.match_frozen_buckets(&selection)).await;
            buckets.map(|buckets| Matched::counted(selection.clone(), buckets))
        } else {
            let may_stage = saves_rows && !self.options.previews_irreversible;
            self.match_rows(selection.clone(), may_stage).await
        };

        // A count may come from the metadata of a lost object, whose rows cannot be saved.
        let is_counted = matched.as_ref().is_ok_and(|matched| matched.rows > 0);
        let is_staged = matched.as_ref().is_ok_and(|m| m.staged.is_some());
        if is_staged || (is_counted && !saves_rows) {
            return matched;
        }
        let Ok(Some(lost)) = Box::pin(self.match_lost_rows(selection.clone())).await else {
            return matched;
        };
        findings.unsaved.get_or_insert(Unsaved::LostObject);
        if is_counted {
            matched
        } else {
            Ok(Matched::counted(selection, lost))
        }
    }

    /// Returns the reason why a `DELETE` cannot save `rows` rows of `table`, if there is one.
    async fn find_obstacle(&self, table: &TableSchema, rows: u64) -> Option<Unsaved> {
        if rows > self.execution.executor.options.undo_max_rows as u64 {
            return Some(Unsaved::TooManyRows);
        }
        let values = rows.saturating_mul(1 + table.fields().count() as u64);
        let bytes = values.saturating_mul(SAVED_VALUE_BYTES);
        let has_room = self.cluster.probe().has_room_for(bytes).await;
        (!has_room).then_some(Unsaved::NoRoom)
    }

    /// Saves the `matched` rows, narrows their condition to the saved ones, and returns their entry.
    async fn save_deleted(
        &self,
        matched: &mut Matched<'_>,
        start: &StatementStart,
    ) -> Result<Option<DroppedObject>> {
        if matched.rows == 0 {
            // The shards still record the id of a keyed request.
            matched.end_at(i64::MIN);
            return Ok(None);
        }
        let layout = Layout::new(matched.selection.table, Vec::new());
        if let Some(staged) = &matched.staged {
            return self.save_staged(&layout, staged, start).await.map(Some);
        }

        let change = self.start_saving(&layout, matched.rows).await?;
        let copying = self.copy_selection(&change, &matched.selection, &layout, start);
        match copying.await {
            Ok(copied) => {
                matched.rows = copied.count;
                matched.end_at(copied.last_time);
                Ok(Some(change.entry))
            }
            Err(error) => {
                self.discard(change.entry).await;
                Err(error)
            }
        }
    }

    /// Fails if a selected row has or had a customer. Each shard checks that again, but only after
    /// others may have deleted their rows.
    async fn refuse_assigned_rows(
        &self,
        selection: &Selection<'_>,
        name: &TableName,
    ) -> Result<()> {
        let table = selection.table;
        let parts = name.database.iter().chain([&name.table]);
        let name = Vec::from_iter(parts.map(|part| sql_name(part))).join(".");

        let pairs = table.since_columns();
        let customers = Vec::from_iter(pairs.iter().map(|pair| pair.customer));
        if let Some(device) = self.find_row_with_value(selection, &customers).await? {
            return Err(Error::sql(table.describe_refused_delete(&name, &device)));
        }
        let times = Vec::from_iter(pairs.iter().map(|pair| pair.since));
        if let Some(device) = self.find_row_with_value(selection, &times).await? {
            return Err(Error::sql(
                table.describe_refused_delete_of_time(&name, &device),
            ));
        }
        Ok(())
    }

    /// Returns the first tag of a selected row that has a value in one of `fields`.
    async fn find_row_with_value(
        &self,
        selection: &Selection<'_>,
        fields: &[ColumnId],
    ) -> Result<Option<String>> {
        let table = selection.table;
        let has_value = fields
            .iter()
            .filter_map(|&id| table.column_by_id(id))
            .map(|field| ident(&*field.name).is_not_null())
            .reduce(Expr::or);
        let Some((has_value, tag)) = has_value.zip(table.tags().first().copied()) else {
            return Ok(None);
        };

        let mut conjuncts = selection.conjuncts.clone();
        conjuncts.push(has_value);
        let rows = selection.filtered(&conjuncts)?;
        let first = self.aggregate(&selection.session, rows, "min", ident(&*tag.name));
        let device = first.await?;
        Ok((!device.is_null()).then(|| device.to_string()))
    }

    /// Fails unless the statement `keyword` would see every row and column.
    async fn ensure_complete_view(&self, keyword: &str) -> Result<()> {
        if self.query_ctx.consistency == Consistency::Stale
            || self.query_ctx.partial == PartialResults::Allow
        {
            return Err(Error::sql(format!(
                "{keyword} must see every row: remove consistency=stale and partial=allow"
            )));
        }
        self.ensure_fresh_catalog().await
    }

    /// Deletes the `rows` rows that meet `condition`, or applies `update` to them.
    async fn send_to_shards(
        &self,
        table: &TableSchema,
        rows: u64,
        condition: Condition,
        update: Option<FieldUpdate>,
    ) -> Result<()> {
        let id = self.delete_id(table);
        // A delete flushes the memtables, so skip one that can have no effect, even on a retry.
        if rows > 0 || id.is_some() {
            let predicate = DeletePredicate {
                database: table.database,
                table: Some(table.id),
                condition,
                update,
            };
            let service = self.cluster.delete_service();
            service
                .delete(id, DeleteScope::VisibleRows, vec![predicate])
                .await?;
        }
        Ok(())
    }

    /// Returns the rows of a table that `selection` matches. If it `may_stage` them, it reads them
    /// whole where the condition lists them.
    async fn match_rows<'s>(
        &self,
        mut selection: Selection<'s>,
        may_stage: bool,
    ) -> Result<Matched<'s>> {
        self.resolve_times(&mut selection).await?;
        let mut matches = self.choose_form(&selection).await?;

        let max_rows = self.execution.executor.options.max_delete_rows;
        let limit = match &matches {
            _ if !may_stage => None,
            Matches::Rows(_) => Some(max_rows),
            // Every shard that a retry may reach must get its id.
            _ if self.options.idempotency_key.is_some() => None,
            // A range of time drops whole files, and accepts the loss of objects.
            Matches::Condition(range) if range.times_in_all_series().is_some() => None,
            Matches::Condition(_) | Matches::Series(..) => Some(MAX_LISTED_ROWS.min(max_rows)),
        };
        if let Some(limit) = limit {
            if let Some((staged, list)) = Box::pin(self.list_rows(&selection, limit)).await? {
                return Ok(Matched {
                    rows: staged.count,
                    condition: list.into_condition(selection.table),
                    staged: Some(staged),
                    selection,
                });
            }
            // Only rows that must be listed are limited.
            matches.check_limit(limit as u64 + 1, max_rows, selection.change)?;
        }

        let rows = self.find(&selection, &mut matches).await?;
        let counted = (rows, matches.into_condition());
        Ok(Matched::counted(selection, counted))
    }

    /// Returns the rows of `selection` and their list, unless they are more than `limit`.
    async fn list_rows(
        &self,
        selection: &Selection<'_>,
        limit: usize,
    ) -> Result<Option<(StagedRows, RowList)>> {
        let session = &selection.session;
        let layout = Layout::new(selection.table, Vec::new());
        let plan = selection
            .projected(&selection.conjuncts, layout.select_list())?
            .limit(0, Some(limit + 1))?
            .build()?;
        let rows = self.read_in_layout(session, plan, &layout).await?;
        let staged = StagedRows::collect(rows, &layout, session).await?;
        if staged.count > limit as u64 {
            return Ok(None);
        }

        let list = RowList::of(&layout, &staged).await?;
        Ok(Some((staged, list)))
    }

    /// Checks the times in the condition of `selection`, and replaces rounded ones by a range.
    async fn resolve_times(&self, selection: &mut Selection<'_>) -> Result<()> {
        // Only a PostgreSQL session has a time zone.
        if self.query_ctx.time_zone.is_some() {
            Box::pin(self.check_cut_times(selection)).await?;
        }
        Box::pin(self.resolve_rounded_times(selection)).await
    }

    /// Returns an estimate of the matching rows and their condition, if it is on time alone and
    /// reaches a lost object. Such a delete accepts the loss, so it must not depend on a count.
    async fn match_lost_rows(
        &self,
        mut selection: Selection<'_>,
    ) -> Result<Option<(u64, Condition)>> {
        let table = selection.table;
        if !selection.conjuncts.iter().all(terms::is_plain) {
            return Ok(None);
        }
        if let Some((source, view)) = table.as_view() {
            selection = view::frozen_state(self.query_ctx, &selection, source, view)?;
        }

        let conjuncts = &selection.conjuncts;
        let condition = self.translate(&selection, conjuncts).await?;
        let condition = match (condition, table.as_view()) {
            (Some(condition), Some((_, view))) => Some(view::to_stored_times(condition, view)?),
            (condition, _) => condition,
        };
        let Some(times) = condition.as_ref().and_then(Condition::times_in_all_series) else {
            return Ok(None);
        };

        let status = self.cluster.status_service();
        let rows = status.estimate_rows_with_lost(table.id, &times).await;
        Ok(rows.zip(condition))
    }

    /// Returns the rows that `plan`, the query of the statement, selects from `table`.
    fn selection_of<'a>(
        &'a self,
        change: Change,
        table: &TableName,
        session: SessionState,
        plan: &LogicalPlan,
    ) -> Result<Selection<'a>> {
        let name = table.table.as_str();
        let database = table.database.as_deref().unwrap_or(self.database);
        let remedy = "delete from one of its tables";
        Error::ensure_not_plain_view(&self.query_ctx.catalog, database, name, remedy)?;

        let (scan, conjuncts) = split_query(plan).ok_or_else(|| {
            Error::sql(format!(
                "{} takes only a WHERE clause: move anything else into a subquery",
                change.keyword()
            ))
        })?;
        let catalog = &self.query_ctx.catalog;
        let table = catalog
            .database(database)
            .and_then(|database| match database.view(name) {
                Some((_, view)) => catalog.table(view.id).map(|(_, state)| state),
                None => database
                    .tables
                    .get(name)
                    .filter(|table| reads_table(&scan, table.id)),
            })
            .ok_or_else(|| Error::NotAllowed {
                statement: format!("DELETE FROM {name}"),
                hint: "it is a system table; delete from the table that holds the rows".to_owned(),
            })?;
        Ok(Selection {
            change,
            table,
            session,
            scan,
            conjuncts,
        })
    }

    /// Fails if the result depends on digits of a time that the client does not show.
    async fn check_cut_times(&self, selection: &Selection<'_>) -> Result<()> {
        let Some(rows) = microseconds::ambiguous_rows(selection)? else {
            return Ok(());
        };
        let first = self.aggregate(&selection.session, rows, "min", ident(TIME_COLUMN));
        let ScalarValue::TimestampNanosecond(Some(time), _) = first.await? else {
            return Ok(());
        };
        Err(Error::sql(format!(
            "the row at {} is shown without its nanoseconds, so the condition is ambiguous and \
             nothing was {}: read time::text and send all its digits as text, or give a range \
             with >= and <",
            Timestamp(time).to_rfc3339(),
            selection.change.outcome()
        )))
    }

    /// Replaces terms such as `time::DATE = '2026-01-31'` by the range from the first to the last
    /// matching row. The terms hold at both ends, and thus throughout it.
    async fn resolve_rounded_times(&self, selection: &mut Selection<'_>) -> Result<()> {
        if !selection.conjuncts.iter().any(terms::selects_an_interval) {
            return Ok(());
        }

        let mut plain = selection.conjuncts.clone();
        plain.retain(terms::is_plain);
        let rows = selection.filtered(&plain)?;
        let (first, last) = self.time_bounds(&selection.session, &rows).await?;

        let conjuncts = &mut selection.conjuncts;
        conjuncts.retain(|conjunct| !terms::selects_an_interval(conjunct));
        conjuncts.push(ident(TIME_COLUMN).between(lit(first), lit(last)));
        Ok(())
    }

    /// Returns the first and the last time of `rows`, which are NULL if there are none.
    async fn time_bounds(
        &self,
        session: &SessionState,
        rows: &LogicalPlan,
    ) -> Result<(ScalarValue, ScalarValue)> {
        let bound = |name| self.aggregate(session, rows.clone(), name, ident(TIME_COLUMN));
        Ok((bound("min").await?, bound("max").await?))
    }

    /// Returns the aggregate `function` of `argument` over `rows`.
    async fn aggregate(
        &self,
        session: &SessionState,
        rows: LogicalPlan,
        function: &str,
        argument: Expr,
    ) -> Result<ScalarValue> {
        let call = session.aggregate_functions()[function].call(vec![argument]);
        let plan = LogicalPlanBuilder::from(rows)
            .aggregate(Vec::<Expr>::new(), [call])?
            .build()?;
        let (plan, _) = Box::pin(
            self.execution
                .resolve_subqueries(self.query_ctx, session, plan),
        )
        .await?;
        Box::pin(
            self.execution
                .evaluate_scalar(self.query_ctx, session, plan),
        )
        .await
    }

    /// Chooses the most compact form that selects exactly the matching rows.
    async fn choose_form(&self, selection: &Selection<'_>) -> Result<Matches> {
        let all = &selection.conjuncts;
        if let Some(condition) = self.translate(selection, all).await? {
            return Ok(Matches::Condition(condition));
        }
        if selection.table.is_attribute_table {
            // Each row is a series.
            return Ok(Matches::Series(Condition::And(Vec::new()), BTreeSet::new()));
        }

        // A list of series can replace the terms on tags.
        let mut others = all.clone();
        others.retain(|conjunct| !terms::depends_only_on_tags(conjunct, selection.table));
        if others.len() < all.len()
            && let Some(condition) = self.translate(selection, &others).await?
        {
            return Ok(Matches::Series(condition, BTreeSet::new()));
        }
        Ok(Matches::Rows(BTreeMap::new()))
    }

    /// Returns the condition that is equivalent to `conjuncts`, if there is one.
    async fn translate(
        &self,
        selection: &Selection<'_>,
        conjuncts: &[Expr],
    ) -> Result<Option<Condition>> {
        let session = &selection.session;
        let plan = selection.filtered(conjuncts)?;
        // The optimizer folds the values of subqueries, and constants such as `now()`.
        let (plan, _) = Box::pin(
            self.execution
                .resolve_subqueries(self.query_ctx, session, plan),
        )
        .await?;
        let optimized = session.optimize(&plan)?;
        Ok(condition::of_plan(&optimized, selection.table))
    }

    /// Adds the matching rows to `matches` and returns their number.
    async fn find(&self, selection: &Selection<'_>, matches: &mut Matches) -> Result<u64> {
        let table = selection.table;
        let session = &selection.session;
        let limit = self.execution.executor.options.max_delete_rows;
        let filtered = selection.filtered(&selection.conjuncts)?;
        let query = matches.query(filtered, table, session, limit)?;
        let planning = self
            .execution
            .physical_plan(self.query_ctx, session.clone(), query);
        let planned = Box::pin(planning).await?;
        let mut output = self.execution.start_plan(self.query_ctx, planned).await?;

        let mut rows = 0;
        while let Some(batch) = output.stream.try_next().await? {
            rows += matches.add(&batch, table)?;
            matches.check_limit(rows, limit, selection.change)?;
        }

        finish_subquery(output, self.query_ctx).await;
        Ok(rows)
    }

    /// Returns the id by which shards recognize a repeat of a request with an idempotency key.
    fn delete_id(&self, table: &TableSchema) -> Option<u128> {
        let key = self.options.idempotency_key.as_ref()?;
        let request = (key, table.id, self.sql, &self.options.parameters);
        let bytes = serde_json::to_vec(&request).expect("serializing to memory cannot fail");
        Some(xxh3_128(&bytes))
    }

    /// Returns the part of that id by which the metadata recognizes a repeat.
    fn request_hash(&self, table: &TableSchema) -> Option<u64> {
        self.delete_id(table).map(|id| id as u64)
    }
}

/// Splits the plan of `SELECT * FROM t [WHERE …]` into the scan and the terms of the condition.
/// Returns `None` for any other query.
fn split_query(plan: &LogicalPlan) -> Option<(LogicalPlan, Vec<Expr>)> {
    let LogicalPlan::Projection(projection) = plan else {
        return None;
    };
    let (source, conjuncts) = match projection.input.as_ref() {
        LogicalPlan::Filter(filter) => {
            (filter.input.as_ref(), split_conjunction(&filter.predicate))
        }
        source => (source, Vec::new()),
    };
    matches!(
        source,
        LogicalPlan::TableScan(_) | LogicalPlan::SubqueryAlias(_)
    )
    .then(|| (source.clone(), conjuncts.into_iter().cloned().collect()))
}
