//! `UPDATE`: reads the matching rows with their new values, saves them, and then stores those values
//! (docs/design/reasons.md#deletes).
//!
//! The values are computed and checked before anything changes. The metadata records an update with
//! an idempotency key before its first write, so a retry continues from the saved rows instead of
//! computing them again.

use std::sync::Arc;

use cluster::{KeyedUpdate, LockMode};
use datafusion::arrow::array::{BooleanArray, RecordBatch};
use datafusion::arrow::compute::filter_record_batch;
use datafusion::common::DataFusionError;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan, LogicalPlanBuilder, cast};
use datafusion::sql::sqlparser::ast::{self, Ident, SelectItem, SetExpr};
use futures::{StreamExt, TryStreamExt, stream};
use model::saved_rows::new_value_name;
use model::schema::{Alteration, TIME_COLUMN};
use model::{Catalog, Column, ColumnId, DroppedObject, FieldValue, TableSchema};
use storage::FieldUpdate;

use super::apply::{ChangeStart, Step, altered};
use super::compare::Comparison;
use super::expired::Reach;
use super::layout::Layout;
use super::new_values::{NewValues, check_row_limit, large_integer, to_field_value, to_stored};
use super::patches::RowList;
use super::saved::{Findings, Unsaved};
use super::staged::{Rows, StagedRows};
use super::{Change, Selection, ambiguity, terms};
use crate::Result;
use crate::catalog::parser::StatementRewrite;
use crate::commands::columns::{self, ColumnDef};
use crate::commands::run::CommandContext;
use crate::commands::run::insert::target::{assign_literal_type, assigned_parameters, zoned_type};
use crate::commands::syntax::update::Update;
use crate::error::{Error, SqlErrorCause};
use crate::execution::describe::{describe_command, parameter_fields};
use crate::execution::outcome::CommandOutcome;
use crate::execution::output::PlanOutput;
use crate::execution::side_effects::Progress;

/// Some fields and their values, where `None` is NULL.
type Constants = Vec<(ColumnId, Option<FieldValue>)>;

/// A checked `UPDATE`.
struct UpdatePlan<'a> {
    selection: Selection<'a>,
    layout: Layout<'a>,
    /// The value of each assigned field.
    values: Vec<Expr>,
    /// Those values, if all are constants.
    constants: Option<Constants>,
}

impl CommandContext<'_> {
    /// Runs or describes `update`, whose permission has been checked. The result is the number of
    /// matching rows.
    pub(crate) async fn run_update(&self, update: &Update) -> Result<PlanOutput> {
        self.ensure_complete_view(Change::Update.keyword()).await?;
        let database = update.table.database.as_deref().unwrap_or(self.database);
        let table = find_table(&self.query_ctx.catalog, database, &update.table.table)?;
        let fields: Vec<&Column> = update
            .fields
            .iter()
            .map(|name| find_field(table, name))
            .collect::<Result<_>>()?;
        let targets = Targets(fields.iter().copied().map(ColumnDef::from).collect());
        columns::ensure_distinct(&targets.0)?;

        let session = self.new_session();
        let sql = update.query_text(self.sql);
        let query = self.plan_query(&session, &sql, Some(&targets)).await?;
        let values = values_of(&query, &fields)?;
        let selection = self.selection_of(Change::Update, &update.table, session, &query)?;
        if self.options.describe_only {
            let mut parameters = parameter_fields(&query)?;
            parameters.extend(assigned_parameters(&query, &targets.0));
            return Ok(describe_command(&CommandOutcome::Rows(0), parameters));
        }

        let session = &selection.session;
        let selected = selection.filtered(&selection.conjuncts)?;
        ambiguity::check(&selected, session, Change::Update.outcome())?;
        let constants = Box::pin(self.evaluate_constants(session, &fields, &values)).await?;
        let findings = self.first_findings(&selection, update.removal()).await?;
        let plan = UpdatePlan {
            selection,
            layout: Layout::new(table, fields),
            values,
            constants,
        };

        if findings.unsaved == Some(Unsaved::Upgrade) {
            Box::pin(self.update_by_tombstone(plan, findings)).await
        } else if self.options.previews_irreversible {
            Box::pin(self.preview_update(plan, findings)).await
        } else {
            let updating = Box::pin(self.update_rows(plan, findings));
            let locks = &self.execution.executor.table_locks;
            locks
                .run(self.cluster, table.id, LockMode::Exclusive, updating)
                .await
        }
    }

    /// Checks those `values` that are constants, and returns them if all are.
    async fn evaluate_constants(
        &self,
        session: &SessionState,
        fields: &[&Column],
        values: &[Expr],
    ) -> Result<Option<Constants>> {
        let mut constants = Constants::new();
        for (field, value) in fields.iter().zip(values) {
            if !terms::is_constant(value) {
                continue;
            }
            let plan = LogicalPlanBuilder::empty(true)
                .project([value.clone()])?
                .build()?;
            let evaluating = self
                .execution
                .evaluate_scalar(self.query_ctx, session, plan);
            let value = Box::pin(evaluating).await?.to_array()?;
            constants.push((field.id, to_field_value(&to_stored(&value, field)?)));
        }
        Ok((constants.len() == fields.len()).then_some(constants))
    }

    async fn preview_update(&self, plan: UpdatePlan<'_>, findings: Findings) -> Result<PlanOutput> {
        let mut selection = plan.selection;
        self.resolve_times(&mut selection).await?;
        let matching = selection.filtered(&selection.conjuncts)?;
        let rows = self.count_plan(&selection.session, matching).await?;
        check_row_limit(rows, &self.execution.executor.options)?;
        Ok(findings.preview(Change::Update, rows))
    }

    /// Performs the statement, or the rest of an earlier attempt with the same idempotency key.
    async fn update_rows(
        &self,
        mut plan: UpdatePlan<'_>,
        mut findings: Findings,
    ) -> Result<PlanOutput> {
        let table = plan.layout.table;
        let targets = self.replication_targets(|found| found.covers(table));
        findings.replication = targets.map(|targets| {
            format!(
                "a replication carries the new values, so do not repeat this statement in \
                 {targets}; it does not carry NULLs, so set only those there"
            )
        });

        let service = self.cluster.catalog_service();
        let request = self.request_hash(table);
        let now = self.query_ctx.now;
        let earlier = request.and_then(|request| service.keyed_update(request, now));
        if let Some(earlier) = earlier
            && Box::pin(self.finish_earlier_attempt(&plan, earlier, &mut findings)).await?
        {
            return Ok(findings.into_output(earlier.rows));
        }

        let start = self.start_change(table).await;
        self.resolve_times(&mut plan.selection).await?;
        let rows = Box::pin(self.compute_rows(&plan)).await?;
        if rows.count > 0 && findings.unsaved.is_none() {
            let saving = self.save_staged(&plan.layout, &rows, &start.statement);
            findings.entry = Some(Box::pin(saving).await?);
        }

        let record = request.map(|request| KeyedUpdate {
            request,
            started_at: now,
            rows: rows.count,
            undo_id: findings.entry.map(|entry| entry.id),
            is_complete: rows.count == 0,
        });
        if let Some(record) = record
            && !service.record_update(record, earlier).await?
        {
            // Another node runs the same request. The next attempt finds its record.
            if let Some(entry) = findings.entry {
                self.discard(entry).await;
            }
            return Err(Error::StaleSchema {
                message: "an UPDATE with the same Idempotency-Key is running: retry".to_owned(),
            });
        }

        self.begin_change(findings.entry);
        Box::pin(self.store_new_values(&plan, &rows, &start)).await?;
        if let Some(record) = record {
            self.record_completion(record).await?;
        }
        Ok(findings.into_output(rows.count))
    }

    /// Returns the matching rows with their new values, once the schema can take those.
    async fn compute_rows(&self, plan: &UpdatePlan<'_>) -> Result<StagedRows> {
        let UpdatePlan {
            selection, layout, ..
        } = plan;
        let options = &self.execution.executor.options;
        let mut columns = layout.select_list();
        columns.extend_from_slice(&plan.values);
        // One more row shows that the limit is exceeded.
        let query = selection
            .projected(&selection.conjuncts, columns)?
            .limit(0, Some(options.undo_max_rows + 1))?
            .build()?;

        let mut new_values = NewValues::new(layout, options);
        let rows = self.read_rows(&selection.session, query).await?;
        let rows =
            StagedRows::collect(new_values.convert(rows), layout, &selection.session).await?;

        let table = layout.table;
        let mut assigned = layout.assigned.iter();
        if self.constants_to_patch(plan, &rows).is_none()
            && let Some(since) = assigned.find(|field| table.is_since_column(&field.name))
        {
            return Err(Error::sql(format!(
                "nothing was updated, because '{}' hides the past of resold devices: set it in a \
                 statement that has only constants, for at most {} rows",
                since.name, options.max_delete_rows
            )));
        }
        self.record_in_schema(table, &new_values.into_alterations())
            .await?;
        Ok(rows)
    }

    /// Returns the constants, if a tombstone is to set them in `rows`. No write can set a since column.
    fn constants_to_patch<'p>(
        &self,
        plan: &'p UpdatePlan<'_>,
        rows: &StagedRows,
    ) -> Option<&'p Constants> {
        let limit = self.execution.executor.options.max_delete_rows;
        let is_listed = plan.layout.table.is_attribute_table && rows.count <= limit as u64;
        plan.constants.as_ref().filter(|_| is_listed)
    }

    async fn store_new_values(
        &self,
        plan: &UpdatePlan<'_>,
        rows: &StagedRows,
        start: &ChangeStart,
    ) -> Result<()> {
        let layout = &plan.layout;
        let Some(constants) = self.constants_to_patch(plan, rows) else {
            self.apply_step(Step::Update, layout, rows, start).await?;
            return Ok(());
        };

        let list = RowList::of(layout, rows).await?;
        let update = self
            .to_field_update(layout.table, constants, rows.count)
            .await?;
        self.send_updates(layout.table, Reach::Visible, vec![(update, list)])
            .await
    }

    /// Returns the update that sets `constants` in `rows` rows, once the schema can take them.
    async fn to_field_update(
        &self,
        table: &TableSchema,
        constants: &Constants,
        rows: u64,
    ) -> Result<FieldUpdate> {
        let mut alterations = Vec::new();
        for (field, value) in constants.iter().filter(|_| rows > 0) {
            let alteration = match *value {
                None => Some(Alteration::RecordClearing),
                Some(FieldValue::I64(integer)) => large_integer(integer.into()),
                Some(FieldValue::U64(integer)) => large_integer(integer.into()),
                Some(_) => None,
            };
            alterations.extend(alteration.map(|alteration| (*field, alteration)));
        }
        self.record_in_schema(table, &alterations).await?;
        Ok(FieldUpdate::new(table, constants.clone()))
    }

    /// Completes the `earlier` attempt of this request. Returns `false` if the statement must run anew.
    async fn finish_earlier_attempt(
        &self,
        plan: &UpdatePlan<'_>,
        earlier: KeyedUpdate,
        findings: &mut Findings,
    ) -> Result<bool> {
        let service = self.cluster.catalog_service();
        let saved = earlier.undo_id.and_then(|id| service.saved_change(id));
        let entry: Option<DroppedObject> = saved.as_ref().map(|saved| saved.entry);
        if earlier.is_complete {
            findings.entry = entry;
            return Ok(true);
        }
        let Some(saved) = saved else {
            if plan.constants.is_some() {
                return Ok(false);
            }
            return Err(Error::sql(
                "an earlier attempt with this Idempotency-Key may have updated some rows, and has no \
                 saved rows from which to continue: check the table, and use a new key",
            ));
        };

        let layout = &plan.layout;
        let table = layout.table;
        let assigned = layout.assigned.iter().map(|field| &field.id);
        let saved_fields = saved.table.saved.iter().flat_map(|saved| &saved.assigned);
        if !assigned.eq(saved_fields) {
            return Err(Error::sql(format!(
                "{}, which was interrupted: run UNDROP {}, and use a new Idempotency-Key",
                altered(table),
                saved.entry.id
            )));
        }

        let session = &plan.selection.session;
        let found = self.query_ctx.catalog.table(table.id);
        let (database, _) = found.expect("the table was found in this catalog");
        let mut comparison = Comparison {
            session,
            database,
            layout,
            fields: layout.assigned.clone(),
            needs_row: true,
            reach: Reach::Visible,
        };
        let start = self.start_change(table).await;
        let all = self.read_saved(&comparison, &saved.table).await?;
        comparison
            .fields
            .retain(|field| !table.is_since_column(&field.name));
        let unchanged = self.without_changed(&comparison, all.read()?);
        let rows = StagedRows::collect(unchanged, layout, session).await?;

        self.begin_change(entry);
        self.store_new_values(plan, &rows, &start).await?;
        self.record_completion(earlier).await?;

        findings.entry = entry;
        if rows.count < all.count {
            findings.remarks.push(format!(
                "{} of the rows were changed after the first attempt, and stay as they are",
                all.count - rows.count
            ));
        }
        Ok(true)
    }

    /// Returns those saved `rows` that no other write or statement has changed.
    fn without_changed<'r>(
        &'r self,
        comparison: &'r Comparison<'r>,
        rows: Rows<'static>,
    ) -> Rows<'r> {
        let unchanged = stream::try_unfold(rows, move |mut rows| async move {
            let Some(batch) = rows.try_next().await? else {
                return Ok(None);
            };
            let changed = self.find_changed(comparison, &batch).await?;
            let kept = Vec::from_iter(changed.into_iter().map(|is_changed| !is_changed));
            let batch = filter_record_batch(&batch, &BooleanArray::from(kept));
            let batch: RecordBatch = batch.map_err(DataFusionError::from)?;
            Ok::<_, Error>(Some((batch, rows)))
        });
        unchanged.boxed()
    }

    async fn record_completion(&self, record: KeyedUpdate) -> Result<()> {
        if !record.is_complete {
            let complete = KeyedUpdate {
                is_complete: true,
                ..record
            };
            let service = self.cluster.catalog_service();
            service.record_update(complete, Some(record)).await?;
        }
        Ok(())
    }

    /// Sets constants with one tombstone and saves nothing, as release 0.3 does.
    async fn update_by_tombstone(
        &self,
        plan: UpdatePlan<'_>,
        mut findings: Findings,
    ) -> Result<PlanOutput> {
        let table = plan.layout.table;
        let Some(constants) = plan.constants else {
            let service = self.cluster.catalog_service();
            service.ensure_changes_can_be_saved()?;
            return Err(altered(table));
        };

        let matched = self.match_rows(plan.selection, false).await?;
        let rows = matched.rows;
        if self.options.previews_irreversible {
            return Ok(findings.preview(Change::Update, rows));
        }
        let update = self.to_field_update(table, &constants, rows).await?;

        self.side_effects.set(Progress::Started);
        self.send_to_shards(table, rows, matched.condition, Some(update))
            .await?;
        findings.replication = self.replication_notice(|found| found.covers(table));
        Ok(findings.into_output(rows))
    }
}

fn find_table<'a>(catalog: &'a Catalog, database: &str, name: &str) -> Result<&'a TableSchema> {
    Error::ensure_not_plain_view(catalog, database, name, "update one of its tables")?;
    let schema = catalog.database(database);
    if let Some((source, _)) = schema.and_then(|schema| schema.view(name)) {
        return Err(Error::sql(format!(
            "{name} is a materialized view, which follows its table: update {}",
            source.name
        )));
    }
    let table = schema.and_then(|schema| schema.tables.get(name));
    table
        .map(Arc::as_ref)
        .ok_or_else(|| Error::table_not_found(database, name))
}

fn find_field<'a>(table: &'a TableSchema, name: &str) -> Result<&'a Column> {
    match table.column(name) {
        Some(column) if !column.is_tag() => Ok(column),
        None if name != TIME_COLUMN || table.is_attribute_table => Err(Error::Sql {
            message: format!(
                "column '{name}' not found in table '{}': add it with ALTER TABLE … ADD COLUMN",
                table.name
            ),
            position: None,
            cause: SqlErrorCause::ColumnNotFound(name.to_owned()),
        }),
        _ => Err(Error::sql(format!(
            "UPDATE sets only fields, and the time and the tags, such as '{name}', identify a row: \
             copy the rows with INSERT … SELECT, then DELETE the old ones"
        ))),
    }
}

/// Returns the columns of the statement's query, which must depend on nothing but the row.
fn values_of(plan: &LogicalPlan, fields: &[&Column]) -> Result<Vec<Expr>> {
    let LogicalPlan::Projection(projection) = plan else {
        // The check of the selection reports this.
        return Ok(Vec::new());
    };
    let has_aggregate = matches!(
        *projection.input,
        LogicalPlan::Aggregate(_) | LogicalPlan::Window(_)
    );
    if has_aggregate || projection.expr.iter().any(terms::has_subquery) {
        return Err(Error::sql(
            "UPDATE computes a value from the columns of its own row, without aggregates, windows \
             or subqueries: overwrite the rows with INSERT … SELECT",
        ));
    }

    let mut values = Vec::new();
    for (value, field) in projection.expr.iter().zip(fields) {
        // DataFusion would take the alias of an untyped parameter for a column of the input.
        let value = value.clone().unalias();
        let source = value.get_type(projection.input.schema())?;
        let value = match zoned_type(&source, ColumnDef::from(*field).role) {
            Some(data_type) => cast(value, data_type),
            None => value,
        };
        values.push(value.alias(new_value_name(field.id)));
    }
    Ok(values)
}

/// The fields that the columns of the statement's query are assigned to.
struct Targets(Vec<ColumnDef>);

impl StatementRewrite for Targets {
    /// Names each value after its position, and gives a literal the type of its field.
    fn rewrite(&self, statement: &mut ast::Statement) {
        let ast::Statement::Query(query) = statement else {
            return;
        };
        let SetExpr::Select(select) = &mut *query.body else {
            return;
        };

        for (position, (item, field)) in select.projection.iter_mut().zip(&self.0).enumerate() {
            // A value with a bound parameter is already named after its text, which may repeat.
            if let SelectItem::UnnamedExpr(ast::Expr::Nested(value))
            | SelectItem::ExprWithAlias {
                expr: ast::Expr::Nested(value),
                ..
            } = item
            {
                let mut expr = (**value).clone();
                assign_literal_type(&mut expr, field.role);
                let alias = Ident::with_quote('"', format!("value {}", position + 1));
                *item = SelectItem::ExprWithAlias { expr, alias };
            }
        }
    }
}
