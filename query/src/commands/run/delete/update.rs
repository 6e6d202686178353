//! `UPDATE`: selects rows like `DELETE`, and sends the shards constants for some of their fields.

use std::sync::Arc;

use datafusion::arrow::array::{Array, AsArray, RecordBatch};
use datafusion::arrow::datatypes::{DataType, Float64Type, Int64Type, UInt64Type};
use datafusion::common::{DFSchema, DataFusionError};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan, LogicalPlanBuilder, cast};
use datafusion::sql::sqlparser::ast::{self, Ident, SelectItem, SetExpr};
use model::schema::{Alteration, ColumnChange, MAX_EXACT_INTEGER, TIME_COLUMN, sql_name};
use model::{Catalog, Column, FieldValue, TableSchema};
use storage::FieldUpdate;

use super::{Change, ambiguity, terms};
use crate::Result;
use crate::catalog::parser::StatementRewrite;
use crate::commands::columns::{self, ColumnDef};
use crate::commands::run::CommandContext;
use crate::commands::run::insert::convert::convert_batch;
use crate::commands::run::insert::target::{assign_literal_type, assigned_parameters, zoned_type};
use crate::commands::run::preview::{format_rows, preview_of};
use crate::commands::syntax::update::Update;
use crate::error::{Error, SqlErrorCause};
use crate::execution::describe::{describe_command, parameter_fields};
use crate::execution::outcome::CommandOutcome;
use crate::execution::output::PlanOutput;

/// A field and its new value, where `None` is NULL.
struct Assignment<'a> {
    field: &'a Column,
    value: Option<FieldValue>,
}

impl CommandContext<'_> {
    /// Runs or describes `update`, whose permission has been checked. The result is the number of
    /// matching rows.
    pub(crate) async fn run_update(&self, update: &Update) -> Result<PlanOutput> {
        self.ensure_complete_view(Change::Update).await?;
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
        let plan = self.plan_query(&session, &sql, Some(&targets)).await?;
        let constants = constants_of(&plan, table, &fields)?;
        let selection = self.selection_of(Change::Update, &update.table, session, &plan)?;
        if self.options.describe_only {
            let mut parameters = parameter_fields(&plan)?;
            parameters.extend(assigned_parameters(&plan, &targets.0));
            return Ok(describe_command(&CommandOutcome::Rows(0), parameters));
        }

        let session = &selection.session;
        let selected = selection.filtered(&selection.conjuncts)?;
        ambiguity::check(&selected, session, Change::Update.outcome())?;
        let mut assignments = Vec::new();
        for (field, constant) in fields.into_iter().zip(constants) {
            let value = self.evaluate(session, constant, field).await?;
            assignments.push(Assignment { field, value });
        }

        let (rows, condition) = self.match_rows(selection).await?;
        if self.options.previews_irreversible {
            let rows = format_rows(Some(rows));
            return Ok(preview_of(&format!("UPDATE changes {rows}")));
        }
        if rows > 0 {
            self.record_in_schema(database, table, &assignments).await?;
        }

        let values = assignments.into_iter().map(|a| (a.field.id, a.value));
        let update = FieldUpdate::new(table, values);
        self.send_to_shards(table, rows, condition, Some(update))
            .await
    }

    /// Returns the value of `constant` in the type of `field`.
    async fn evaluate(
        &self,
        session: &SessionState,
        constant: Expr,
        field: &Column,
    ) -> Result<Option<FieldValue>> {
        let target = ColumnDef::from(field);
        let constant = match zoned_type(&constant.get_type(&DFSchema::empty())?, target.role) {
            Some(data_type) => cast(constant.unalias(), data_type),
            None => constant,
        };
        let plan = LogicalPlanBuilder::empty(true)
            .project([constant])?
            .build()?;
        let value = Box::pin(
            self.execution
                .evaluate_scalar(self.query_ctx, session, plan),
        )
        .await?;
        let batch = RecordBatch::try_from_iter([("value", value.to_array()?)]);

        let batch = batch.map_err(DataFusionError::from)?;
        let converted = convert_batch(&batch, std::slice::from_ref(&target))?;
        let array = converted.column(0);
        let invalid = |remedy: String| {
            Err(Error::sql(format!(
                "invalid value {value} for column '{}' of type {}: {remedy}",
                field.name,
                target.role.name()
            )))
        };

        Ok(Some(match array.data_type() {
            _ if array.is_null(0) => return Ok(None),
            other if *other != target.role.data_type() && !field.is_temporal() => {
                let mut remedy = "the type cannot hold it exactly; cast it".to_owned();
                if target.role.data_type().is_integer() {
                    let name = sql_name(&field.name);
                    remedy += &format!(", or run ALTER TABLE … ALTER COLUMN {name} TYPE DOUBLE");
                }
                return invalid(remedy);
            }
            DataType::Float64 => match array.as_primitive::<Float64Type>().value(0) {
                number if number.is_finite() => FieldValue::F64(number),
                _ => return invalid("only finite numbers are stored; use NULL".to_owned()),
            },
            DataType::Int64 => FieldValue::I64(array.as_primitive::<Int64Type>().value(0)),
            DataType::UInt64 => FieldValue::U64(array.as_primitive::<UInt64Type>().value(0)),
            DataType::Boolean => FieldValue::Bool(array.as_boolean().value(0)),
            _ => FieldValue::Str(array.as_string::<i32>().value(0).to_owned()),
        }))
    }

    /// Commits what the schema must know before the values are stored: a NULL, and an integer that
    /// widening would round.
    async fn record_in_schema(
        &self,
        database: &str,
        table: &TableSchema,
        assignments: &[Assignment<'_>],
    ) -> Result<()> {
        let mut changes = Vec::new();
        for Assignment { field, value } in assignments {
            let alteration = match *value {
                None => Alteration::RecordClearing,
                Some(FieldValue::I64(n)) if n.unsigned_abs() > MAX_EXACT_INTEGER => {
                    Alteration::RecordLargeValue(n.into())
                }
                Some(FieldValue::U64(n)) if n > MAX_EXACT_INTEGER => {
                    Alteration::RecordLargeValue(n.into())
                }
                Some(_) => continue,
            };
            changes.push(ColumnChange {
                table: table.name.clone(),
                column: field.name.clone(),
                alteration,
            });
        }
        let cluster = self.cluster;
        cluster
            .catalog_service()
            .alter_columns(database, &changes)
            .await?;

        // A write may have widened a column first.
        let catalog = cluster.catalog();
        let is_unchanged = |Assignment { field, .. }: &Assignment| {
            let current = catalog.table(table.id).map(|(_, table)| table);
            let column = current.and_then(|table| table.column_by_id(field.id));
            column.is_some_and(|column| column.kind == field.kind)
        };
        if assignments.iter().all(is_unchanged) {
            Ok(())
        } else {
            Err(Error::StaleSchema {
                message: format!("table {} was altered during the UPDATE", table.name),
            })
        }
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

/// Returns the columns of the statement's query, which must be the same for all rows.
fn constants_of(plan: &LogicalPlan, table: &TableSchema, fields: &[&Column]) -> Result<Vec<Expr>> {
    let LogicalPlan::Projection(projection) = plan else {
        // The check of the selection reports this.
        return Ok(Vec::new());
    };
    let caveat = if table.is_attribute_table {
        ", and list every column, because the rows of an attribute table are replaced whole"
    } else {
        ""
    };
    for (value, field) in projection.expr.iter().zip(fields) {
        if !terms::is_constant(value) {
            return Err(Error::sql(format!(
                "UPDATE sets only constants and NULL, but the value of '{}' is an expression: \
                 overwrite the rows with INSERT … SELECT{caveat}",
                field.name
            )));
        }
    }
    Ok(projection.expr.clone())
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
            if let SelectItem::UnnamedExpr(ast::Expr::Nested(value)) = item {
                let mut expr = (**value).clone();
                assign_literal_type(&mut expr, field.role);
                let alias = Ident::with_quote('"', format!("value {}", position + 1));
                *item = SelectItem::ExprWithAlias { expr, alias };
            }
        }
    }
}
