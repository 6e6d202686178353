//! Applies the timestamp workarounds to the arguments of table functions.
//!
//! DataFusion 55.2 evaluates these arguments during SQL planning, so no analyzer rule sees them:
//!
//! ```sql
//! SELECT * FROM generate_series(to_timestamp(0) AT TIME ZONE 'Asia/Tokyo', to_timestamp(0) AT TIME
//! ZONE 'Asia/Tokyo', INTERVAL '1 hour')
//! -- correct: 1970-01-01T09:00:00+09:00
//! -- stock: 1970-01-01T00:00:00+09:00
//! ```
//!
//! This planner also rejects `latest(phone)` if `phone` is a CTE, because the function would read
//! the table of that name.

use datafusion::common::{DFSchema, Result, TableReference, plan_err};
use datafusion::logical_expr::planner::{
    PlannedRelation, RelationPlanner, RelationPlannerContext, RelationPlanning,
};
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder};
use datafusion::sql::sqlparser::ast::{self, FunctionArg, FunctionArgExpr, Ident, TableFactor};
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::parser::Parser;

use super::temporal::{literal_without_seconds, zones};
use crate::walk::WalkTree;

/// Relation planner for table functions. Otherwise equivalent to DataFusion's (datafusion-sql 55.2,
/// `create_default_relation`).
#[derive(Debug)]
pub struct TableFunctionPlanner;

impl RelationPlanner for TableFunctionPlanner {
    fn plan_relation(
        &self,
        table: TableFactor,
        context: &mut dyn RelationPlannerContext,
    ) -> Result<RelationPlanning> {
        let (name, raw_args, alias, relation_name) = match &table {
            TableFactor::Table {
                name,
                alias,
                args: Some(raw_args),
                ..
            } => (name.to_string(), &raw_args.args, alias, format!("{name}()")),
            // A function after `LATERAL`.
            TableFactor::Function {
                name, args, alias, ..
            } => {
                let name = context
                    .object_name_to_table_reference(name.clone())?
                    .table()
                    .to_ascii_lowercase();
                (name.clone(), args, alias, name)
            }
            _ => return Ok(RelationPlanning::Original(Box::new(table))),
        };

        if let [FunctionArg::Unnamed(FunctionArgExpr::Expr(ast::Expr::Identifier(table_name)))] =
            &raw_args[..]
            && name.eq_ignore_ascii_case("latest")
            && is_cte(table_name, context)
        {
            return plan_err!(
                "latest() requires a table, but {table_name} is a CTE; use SELECT DISTINCT ON \
                 (device_id) * FROM {table_name} ORDER BY device_id, time DESC"
            );
        }

        let arguments = raw_args
            .iter()
            .map(|argument| plan_argument(argument, context))
            .collect::<Result<_>>()?;
        let source = context
            .context_provider()
            .get_table_function_source(&name.to_ascii_lowercase(), arguments)?;
        let plan =
            LogicalPlanBuilder::scan(TableReference::bare(relation_name), source, None)?.build()?;
        Ok(RelationPlanning::Planned(Box::new(PlannedRelation::new(
            plan,
            alias.clone(),
        ))))
    }
}

fn plan_argument(argument: &FunctionArg, context: &mut dyn RelationPlannerContext) -> Result<Expr> {
    let FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) = argument else {
        return plan_err!("table functions accept only positional value arguments, got {argument}");
    };
    let empty_schema = DFSchema::empty();
    let value = context.sql_expr_to_logical_expr(value.clone(), &empty_schema)?;
    Ok(value
        .transform_up_dyn(|expr| {
            zones::cast_via_utc(expr, &empty_schema)?
                .transform_data(literal_without_seconds::complete_literal)
        })?
        .data)
}

/// Returns whether `name` would resolve to a CTE if it appeared in `FROM`.
fn is_cte(name: &Ident, context: &mut dyn RelationPlannerContext) -> bool {
    let parsed = Parser::new(&GenericDialect)
        .try_with_sql(&name.to_string())
        .and_then(|mut parser| parser.parse_table_factor());
    parsed.is_ok_and(|table| matches!(context.plan(table), Ok(LogicalPlan::SubqueryAlias(_))))
}
