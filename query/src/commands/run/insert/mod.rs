//! `INSERT` and `CREATE TABLE … AS`: runs the statement's query and stores its rows
//! (docs/design/reasons.md#writes).
//!
//! The statement is one admitted query, whose result is the number of rows. Until its first write
//! it is retried like any other, and never afterwards.
//!
//! | Module | Contents |
//! |---|---|
//! | `target` | the columns that the query's result is written to |
//! | `lineage` | which columns of a query come from tags |
//! | `source` | the query's rows, in batches that are worth a write |
//! | `values`, `value_column`, `constants` | `VALUES`, whose constants need no query |
//! | `copy` | `COPY … FROM STDIN`, whose rows come from the client instead |
//! | `convert` | casts of values to the types of their columns |
//! | `integer_times` | the check that an integer for `time` counts nanoseconds |
//! | `overwrites` | the check that no row overwrites another |
//! | `omitted` | the check that no attribute is cleared because its column is omitted |
//! | `upsert` | `ON CONFLICT` |
//! | `sink` | writes, with backpressure |

mod constants;
pub(super) mod convert;
mod copy;
mod integer_times;
pub(super) mod lineage;
mod omitted;
mod overwrites;
mod sink;
pub(super) mod source;
pub(crate) mod target;
mod upsert;
mod value_column;
mod values;

use std::sync::Arc;

use cluster::{Permission, StatementStart};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::tokenizer::TokenWithSpan;
use model::schema::{DEFAULT_DATABASE, DEFAULT_ROUTING_TAG};
use model::{Catalog, TableSchema};

use self::sink::{RowOrigin, Sink};
use self::source::SourceRows;
use super::CommandContext;
use super::admin::create_table;
use crate::Result;
use crate::catalog::parser::StatementRewrite;
use crate::commands::columns::{self, ColumnDef, TableDefinition};
use crate::commands::syntax::table::{Destination, Insert};
use crate::distributed::collect_remote_stats;
use crate::error::Error;
use crate::execution::describe::{describe_command, parameter_fields};
use crate::execution::outcome::CommandOutcome;
use crate::execution::output::PlanOutput;
use crate::execution::side_effects::Progress;
use crate::planning::integer_tags::integer_tag_columns;

/// The query of an [`Insert`], and the table that its rows go to.
struct InsertPlan<'a> {
    insert: &'a Insert,
    database: &'a str,
    session: SessionState,
    query: LogicalPlan,
    /// The target of each column of the query; empty for a new table.
    columns: Vec<ColumnDef>,
    /// The positions of the columns in which `ON CONFLICT` forbids a NULL.
    required: Vec<usize>,
}

fn ensure_database_exists(catalog: &Catalog, database: &str) -> Result<()> {
    if catalog.database(database).is_none() && database != DEFAULT_DATABASE {
        return Err(Error::DatabaseNotFound {
            name: database.to_owned(),
        });
    }
    Ok(())
}

/// Looks up the existing table that a statement writes to.
fn find_table<'a>(catalog: &'a Catalog, database: &str, name: &str) -> Result<&'a TableSchema> {
    ensure_database_exists(catalog, database)?;
    Error::ensure_not_plain_view(catalog, database, name, "insert into one of its tables")?;
    let schema = catalog.database(database);
    if let Some((source, _)) = schema.and_then(|schema| schema.view(name)) {
        return Err(Error::sql(format!(
            "{name} is a materialized view and cannot be written: insert into its table {}",
            source.name
        )));
    }

    schema
        .and_then(|schema| schema.tables.get(name))
        .map(Arc::as_ref)
        .ok_or_else(|| Error::table_not_found(database, name))
}

impl CommandContext<'_> {
    /// Runs or describes `insert`, whose write permission has been checked.
    pub(super) async fn run_insert(
        &self,
        insert: &Insert,
        tokens: &[TokenWithSpan],
    ) -> Result<PlanOutput> {
        if let Some(output) = self.run_values(insert, tokens).await? {
            return Ok(output);
        }
        if self.options.value_rows.is_some() {
            return Ok(CommandOutcome::Rows(0).into());
        }

        if !insert.is_values {
            let access = &self.options.access;
            access.check(Permission::Read, Some(self.database))?;
            self.execution.check_catalog(self.query_ctx, tokens).await?;
        }
        let plan = self.plan_insert(insert).await?;
        if self.options.describe_only {
            let mut parameters = parameter_fields(&plan.query)?;
            parameters.extend(target::assigned_parameters(&plan.query, &plan.columns));
            return Ok(describe_command(&CommandOutcome::Rows(0), parameters));
        }
        let rows = self.store_rows(plan).await?;
        Ok(CommandOutcome::Rows(rows).into())
    }

    async fn plan_insert<'a>(&'a self, insert: &'a Insert) -> Result<InsertPlan<'a>> {
        let database = insert.table.database.as_deref().unwrap_or(self.database);
        let existing = match &insert.destination {
            Destination::Existing { columns } => {
                let table = find_table(&self.query_ctx.catalog, database, &insert.table.table)?;
                Some((table, target::Candidates::new(table, columns)?))
            }
            Destination::New { .. } => {
                ensure_database_exists(&self.query_ctx.catalog, database)?;
                None
            }
        };

        let session = self.new_session();
        let sql = insert.query_text(self.sql);
        let rewrite = existing.as_ref().map(|(_, c)| c as &dyn StatementRewrite);
        let query = self.plan_query(&session, &sql, rewrite).await?;

        let mut plan = InsertPlan {
            insert,
            database,
            session,
            query,
            columns: Vec::new(),
            required: Vec::new(),
        };
        if let Some((table, candidates)) = existing {
            plan.columns = candidates.resolve(plan.query.schema().as_arrow())?;
            if let Some(clause) = &insert.upsert {
                plan.required = upsert::check(clause, table, &plan.columns)?;
            }
        }
        Ok(plan)
    }

    /// Runs the query, creates the table if it is new, and returns the number of rows written.
    async fn store_rows(&self, plan: InsertPlan<'_>) -> Result<u64> {
        let InsertPlan {
            insert,
            database,
            session,
            query,
            mut columns,
            required,
            ..
        } = plan;
        let table = insert.table.table.as_str();
        let schema = self.query_ctx.catalog.database(database);
        let existing = schema.and_then(|schema| schema.tables.get(table));

        let already_exists = |if_not_exists: bool| {
            if if_not_exists {
                Ok(0)
            } else {
                Err(Error::table_exists(table))
            }
        };
        if let Destination::New { if_not_exists } = insert.destination {
            self.ensure_fresh_catalog().await?;
            if existing.is_some() {
                return already_exists(if_not_exists);
            }
        }

        if existing.is_some_and(|table| table.is_attribute_table) {
            // Another node may just have added a field, which the statement then omits.
            self.ensure_fresh_catalog().await?;
        }
        let omitted = self.find_omitted_fields(database, table, &columns);

        let start = self.start_among_erasures(insert, &query).await?;
        let reads_target = existing.is_some_and(|table| lineage::reads_table(&query, table.id));
        let query = self.with_session_zone(query, &columns)?;
        let tag_columns = lineage::tag_columns(&query);
        let integer_tags = integer_tag_columns(&query)?;
        let runtime = session.runtime_env().clone();
        let planned = self
            .execution
            .physical_plan(self.query_ctx, session, query)
            .await?;
        if existing.is_none() {
            let tags = schema.map_or([DEFAULT_ROUTING_TAG; 2], |schema| {
                schema.implied_tags(&insert.table.table)
            });
            let derived = target::new_columns(&planned.physical.schema(), &tag_columns)?;
            columns = columns::declare(derived, &tags)?;
        }
        let sink = Sink::new(self, start, database, table, &columns, &runtime.memory_pool)?
            .with_required(required);
        let row_origin = if insert.is_values {
            RowOrigin::Listed
        } else {
            RowOrigin::Computed
        };

        let output = self.execution.start_plan(self.query_ctx, planned).await?;
        let mut source = SourceRows::new(output.stream);
        let mut batches = sink.convert(source.next_batch().await?, &row_origin)?;
        // A scan takes its read view when it starts, which on another node may be after our first
        // write. It would then return the statement's own rows. A lookup also needs the query to
        // have ended, because the stages of two plans cannot run at once.
        if reads_target || omitted.is_some() {
            source.spool(runtime).await?;
        }

        if let Destination::New { if_not_exists } = insert.destination {
            self.side_effects.set(Progress::Started);
            let integers = columns.iter().zip(integer_tags).filter(|(_, flag)| *flag);
            let mut definition = TableDefinition {
                columns: columns.clone(),
                integers: integers.map(|(column, _)| column.name.clone()).collect(),
                ..TableDefinition::default()
            };
            definition.add_time_to_key();
            if !create_table(self.cluster, database, table, definition).await? {
                return already_exists(if_not_exists);
            }
            self.side_effects.set(Progress::Rows(0));
        }

        loop {
            self.refuse_clearing(omitted.as_ref(), &batches, &sink)
                .await?;
            sink.write(batches, &row_origin).await?;
            if source.is_exhausted() {
                break;
            }
            batches = sink.convert(source.next_batch().await?, &row_origin)?;
        }

        drop(source);
        if let Some(plan) = output.distributed_plan {
            collect_remote_stats(plan, self.query_ctx).await;
        }
        sink.finish()
    }

    /// Applies the session's zone to the values of `query` that become the times of `columns`.
    fn with_session_zone(&self, query: LogicalPlan, columns: &[ColumnDef]) -> Result<LogicalPlan> {
        match &self.query_ctx.time_zone {
            Some(zone) if !zone.is_utc() => target::with_instants(query, columns),
            _ => Ok(query),
        }
    }

    /// Returns the start of `insert`, before its `query` reads a row. A list of constants is
    /// checked like any other write, and so needs no current metadata.
    async fn start_among_erasures(
        &self,
        insert: &Insert,
        query: &LogicalPlan,
    ) -> Result<StatementStart> {
        let sources = lineage::read_databases(query)?;
        if insert.is_values && sources.is_empty() {
            return Ok(StatementStart::default());
        }
        if !sources.is_empty() {
            self.query_ctx.consistency.ensure_rows_may_be_copied()?;
        }
        self.ensure_fresh_catalog().await?;
        Ok(self.cluster.erasure_service().start_statement(sources))
    }
}
