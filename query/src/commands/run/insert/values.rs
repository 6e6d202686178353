//! `INSERT … VALUES` without planning each cell (docs/design/reasons.md#writes).
//!
//! Constants are converted directly. The distinct expressions are planned as a smaller `VALUES`
//! list, which has only their columns. A statement that fails in either stage is planned whole, so
//! the planner reports every error.

use cluster::{RowVerdict, StatementStart};
use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::compute::concat;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema, TimestampNanosecondType};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{Expr, LogicalPlan};
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use futures::TryStreamExt;
use model::{TableSchema, Timestamp};

use super::constants::{Arguments, TypedLiteral};
use super::sink::{RowOrigin, Sink};
use super::target::{self, Candidates};
use super::value_column::ValueColumn;
use super::{find_table, upsert};
use crate::Result;
use crate::catalog::parser::SqlText;
use crate::commands::columns::{ColumnDef, Role};
use crate::commands::run::CommandContext;
use crate::commands::syntax::table::{Destination, Insert};
use crate::commands::syntax::values::{Operand, ValuesList};
use crate::execution::describe::{describe_command, parameter_field, parameter_fields};
use crate::execution::outcome::CommandOutcome;
use crate::execution::output::PlanOutput;
use crate::options::BATCH_ROWS;
use crate::options::value::Value;

/// Maximum number of cells in the executions that share a write.
const MAX_BATCH_CELLS: usize = 1 << 18;

/// The columns that a list is written to.
struct ListTarget<'a> {
    database: &'a str,
    table: &'a TableSchema,
    columns: Vec<ColumnDef>,
    /// The positions of the columns in which `ON CONFLICT` forbids a NULL.
    required: Vec<usize>,
}

/// The query for the expressions of a list.
struct ExpressionPlan {
    session: SessionState,
    query: LogicalPlan,
    /// The columns that have an expression.
    columns: Vec<ColumnDef>,
}

impl CommandContext<'_> {
    /// Runs or describes `insert`. Returns `None` without any effect if it must be planned whole.
    pub(super) async fn run_values(
        &self,
        insert: &Insert,
        tokens: &[TokenWithSpan],
    ) -> Result<Option<PlanOutput>> {
        if insert.is_values
            && self.query_ctx.optimizations.enables("constant_rows")
            && let Some(list) = ValuesList::parse(insert.query_tokens(tokens))
            && let Some(target) = self.find_list_target(insert, list.width)
        {
            if self.options.describe_only {
                let parameters = self.describe_list(&list, &target.columns).await;
                let outcome = CommandOutcome::Rows(0);
                return Ok(parameters.map(|parameters| describe_command(&outcome, parameters)));
            }

            let arrays = match &self.options.value_rows {
                Some(rows) => self.evaluate_executions(&list, &target.columns, rows.as_slice()),
                None => self.evaluate_list(&list, &target.columns).await,
            };
            let names = target.columns.iter().map(|column| &column.name);
            let rows = arrays.and_then(|arrays| RecordBatch::try_from_iter(names.zip(arrays)).ok());
            if let Some(rows) = rows {
                let count = self.store_list(target, rows).await?;
                return Ok(count.map(|count| CommandOutcome::Rows(count).into()));
            }
        }
        Ok(None)
    }

    fn find_list_target<'a>(&'a self, insert: &'a Insert, width: usize) -> Option<ListTarget<'a>> {
        let Destination::Existing { columns: listed } = &insert.destination else {
            return None;
        };
        let database = insert.table.database.as_deref().unwrap_or(self.database);
        let table = find_table(&self.query_ctx.catalog, database, &insert.table.table).ok()?;

        let unnamed = Schema::new(vec![Field::new("", DataType::Null, true); width]);
        let columns = Candidates::new(table, listed)
            .ok()?
            .resolve(&unnamed)
            .ok()?;
        let required = match &insert.upsert {
            Some(clause) => upsert::check(clause, table, &columns).ok()?,
            None => Vec::new(),
        };
        Some(ListTarget {
            database,
            table,
            columns,
            required,
        })
    }

    /// Returns the parameters of `list` that have no value yet.
    async fn describe_list(
        &self,
        list: &ValuesList<'_>,
        columns: &[ColumnDef],
    ) -> Option<Vec<FieldRef>> {
        let mut assigned = Vec::new();
        let mut cells = Vec::from_iter(columns.iter().map(|_| ValueColumn::default()));
        for row in list.cells.chunks(list.width) {
            for ((cell, column), cells) in row.iter().zip(columns).zip(&mut cells) {
                match cell.constant.map(|constant| constant.operand) {
                    Some(Operand::Placeholder(name)) if self.options.parameters.is_empty() => {
                        assigned.push(parameter_field(name, column.role.data_type()));
                    }
                    Some(_) => {}
                    None => cells.push_expression(cell.tokens),
                }
            }
        }

        let mut parameters = Vec::new();
        if let Some(plan) = self.plan_expressions(&cells, columns).await.ok()? {
            parameters = parameter_fields(&plan.query).ok()?;
            parameters.extend(target::assigned_parameters(&plan.query, &plan.columns));
        }
        parameters.extend(assigned);
        Some(parameters)
    }

    /// Returns the columns of `list`, as the query `VALUES` would.
    async fn evaluate_list(
        &self,
        list: &ValuesList<'_>,
        columns: &[ColumnDef],
    ) -> Option<Vec<ArrayRef>> {
        let arguments = Arguments::Named(&self.options.parameters);
        let cells = self.collect_cells(list, columns, &[arguments])?;

        let mut results = Vec::new().into_iter();
        if let Some(plan) = self.plan_expressions(&cells, columns).await.ok()? {
            let LogicalPlan::Values(values) = &plan.query else {
                return None;
            };
            let is_volatile = values.values.iter().flatten().any(Expr::is_volatile);
            if is_volatile && cells.iter().any(ValueColumn::has_repeated_expression) {
                return None;
            }
            results = self.evaluate_expressions(plan).await?.into_iter();
        }

        let zone = self.query_ctx.time_zone.as_ref();
        let finish = |cells: &ValueColumn<'_>| match cells.planned_cells() {
            Some(_) => cells.finish(Some(results.next()?), zone),
            None => cells.finish(None, zone),
        };
        cells.iter().map(finish).collect()
    }

    /// Returns the columns of one copy of `list` for each of `executions`, unless writing them
    /// together could differ from writing them one after the other.
    fn evaluate_executions(
        &self,
        list: &ValuesList<'_>,
        columns: &[ColumnDef],
        executions: &[Vec<Value>],
    ) -> Option<Vec<ArrayRef>> {
        if list.cells.len().saturating_mul(executions.len()) > MAX_BATCH_CELLS {
            return None;
        }
        let arguments = executions.iter().map(|row| Arguments::Positional(row));
        let cells = self.collect_cells(list, columns, &Vec::from_iter(arguments))?;
        // Each execution has its own `now()`.
        if cells.iter().any(|cells| cells.planned_cells().is_some()) {
            return None;
        }

        let zone = self.query_ctx.time_zone.as_ref();
        let pairs = cells.iter().zip(columns);
        pairs
            .map(|(cells, column)| cells.finish_independent(column.role, zone))
            .collect()
    }

    /// Sorts the cells of one copy of `list` for each of `executions` into their columns. Returns
    /// `None` if their texts exceed the size of a statement.
    fn collect_cells<'a>(
        &self,
        list: &ValuesList<'a>,
        columns: &[ColumnDef],
        executions: &[Arguments<'a>],
    ) -> Option<Vec<ValueColumn<'a>>> {
        let mut bytes_left = self.execution.executor.options.max_sql_bytes;
        let mut cells = Vec::from_iter(columns.iter().map(|_| ValueColumn::default()));
        for &arguments in executions {
            for row in list.cells.chunks(list.width) {
                for ((cell, column), cells) in row.iter().zip(columns).zip(&mut cells) {
                    let resolve = |constant| TypedLiteral::new(constant, column.role, arguments);
                    match cell.constant.and_then(resolve) {
                        Some(typed) => {
                            bytes_left = bytes_left.checked_sub(typed.text_bytes())?;
                            cells.push_literal(typed, cell.tokens);
                        }
                        None => cells.push_expression(cell.tokens),
                    }
                }
            }
        }
        Some(cells)
    }

    /// Plans the list of the planned `cells`, if there are any. Shorter columns end with NULLs.
    async fn plan_expressions(
        &self,
        cells: &[ValueColumn<'_>],
        columns: &[ColumnDef],
    ) -> Result<Option<ExpressionPlan>> {
        let (lists, columns): (Vec<&[&[TokenWithSpan]]>, Vec<ColumnDef>) = cells
            .iter()
            .zip(columns)
            .filter_map(|(cells, column)| Some((cells.planned_cells()?, column.clone())))
            .unzip();
        let Some(rows) = lists.iter().map(|list| list.len()).max() else {
            return Ok(None);
        };

        let null = [TokenWithSpan::wrap(Token::make_keyword("NULL"))];
        let mut tokens = vec![TokenWithSpan::wrap(Token::make_keyword("VALUES"))];
        for row in 0..rows {
            tokens.extend((row > 0).then(|| TokenWithSpan::wrap(Token::Comma)));
            let mut separator = Token::LParen;
            for list in &lists {
                tokens.push(TokenWithSpan::wrap(separator));
                tokens.extend_from_slice(list.get(row).copied().unwrap_or(&null));
                separator = Token::Comma;
            }
            tokens.push(TokenWithSpan::wrap(Token::RParen));
        }

        let session = self.new_session();
        let text = SqlText::from_tokens(tokens, self.execution.executor.options.max_sql_bytes);
        let candidates = Candidates::for_values(columns.clone());
        let planning = self
            .execution
            .logical_plan(&session, &text, Some(&candidates));
        let query = Box::pin(planning).await?;
        Ok(Some(ExpressionPlan {
            session,
            query,
            columns,
        }))
    }

    /// Runs `plan`, and returns its columns.
    async fn evaluate_expressions(&self, plan: ExpressionPlan) -> Option<Vec<ArrayRef>> {
        // A comma in a type, as in `STRUCT<a INT, b INT>`, does not separate cells.
        if plan.query.schema().fields().len() != plan.columns.len() {
            return None;
        }
        let query = self.with_session_zone(plan.query, &plan.columns).ok()?;
        let planning = self
            .execution
            .physical_plan(self.query_ctx, plan.session, query);
        let planned = Box::pin(planning).await.ok()?;
        let starting = self.execution.start_plan(self.query_ctx, planned);
        let output = Box::pin(starting).await.ok()?;
        let batches: Vec<RecordBatch> = output.stream.try_collect().await.ok()?;

        let concat_column = |position: usize| {
            let parts = batches.iter().map(|batch| batch.column(position).as_ref());
            concat(&parts.collect::<Vec<&dyn Array>>()).ok()
        };
        (0..plan.columns.len()).map(concat_column).collect()
    }

    /// Stores `rows`, and returns their number. Returns `None` if they are those of several
    /// executions that must run one by one.
    async fn store_list(&self, target: ListTarget<'_>, rows: RecordBatch) -> Result<Option<u64>> {
        if target.table.is_attribute_table {
            // Another node may just have added a field, which the statement then omits.
            self.ensure_fresh_catalog().await?;
        }
        let table = &*target.table.name;
        let omitted = self.find_omitted_fields(target.database, table, &target.columns);
        let pool = self.new_session().runtime_env().memory_pool.clone();
        let start = StatementStart::default();
        let sink = Sink::new(self, start, target.database, table, &target.columns, &pool)?
            .with_required(target.required.clone());

        let is_batch = self.options.value_rows.is_some();
        let total = rows.num_rows();
        let step = if is_batch { total } else { BATCH_ROWS };
        for offset in (0..total).step_by(step) {
            let part = rows.slice(offset, step.min(total - offset));
            let batches = sink.convert(part, &RowOrigin::Listed)?;
            // The write would reject that row, but store those of the executions after it.
            if is_batch
                && batches
                    .iter()
                    .any(|batch| self.has_erased_row(&target, batch))
            {
                return Ok(None);
            }
            self.refuse_clearing(omitted.as_ref(), &batches, &sink)
                .await?;
            sink.write(batches, &RowOrigin::Listed).await?;
        }
        sink.finish().map(Some)
    }

    /// Returns whether `batch`, which has the types of `target`, has a row of an erased device.
    fn has_erased_row(&self, target: &ListTarget<'_>, batch: &RecordBatch) -> bool {
        let Some(database) = self.query_ctx.catalog.database(target.database) else {
            return false;
        };
        let block = self.cluster.erasure_service().block(database);
        let position = target.columns.iter().position(|c| c.role == Role::Time);
        let times = position.map(|at| batch.column(at).as_primitive::<TimestampNanosecondType>());

        (0..batch.num_rows()).any(|row| {
            let time = times.map(|times| Timestamp(times.value(row)));
            let texts = |are_tags: bool| {
                let columns = target.columns.iter().zip(batch.columns());
                columns.filter_map(move |(column, values)| {
                    let values = values.as_string_opt::<i32>()?;
                    let is_wanted = (column.role == Role::Tag) == are_tags && values.is_valid(row);
                    is_wanted.then(|| (column.name.as_str(), values.value(row)))
                })
            };
            let fields = texts(false).map(|(_, text)| text);
            block.may_block_time(time)
                && block.verdict(&target.table.name, time, texts(true), fields) != RowVerdict::Store
        })
    }
}
