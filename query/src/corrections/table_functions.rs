//! The arguments of a function in FROM, which DataFusion computes while it reads the statement: no rule ever sees them.
//!
//! So the times in `generate_series(now() AT TIME ZONE 'Asia/Tokyo', …)` are corrected here. And `latest(phone)` is refused where `phone` is a query
//! of WITH: it would read the table of that name.

use datafusion::common::tree_node::TreeNode;
use datafusion::common::{DFSchema, Result, TableReference, plan_err};
use datafusion::logical_expr::planner::{PlannedRelation, RelationPlanner, RelationPlannerContext, RelationPlanning};
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder};
use datafusion::sql::sqlparser::ast::{self, FunctionArg, FunctionArgExpr, Ident, TableFactor};
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::parser::Parser;

use super::times::{short_times, zones};

/// The planner of such tables; but for the above it does what DataFusion's does (datafusion-sql 55.2, `create_default_relation`).
#[derive(Debug)]
pub(crate) struct TableFunctions;

impl RelationPlanner for TableFunctions {
    fn plan_relation(&self, table: TableFactor, context: &mut dyn RelationPlannerContext) -> Result<RelationPlanning> {
        let (name, given, alias, known_as) = match &table {
            TableFactor::Table { name, alias, args: Some(given), .. } => (name.to_string(), &given.args, alias, format!("{name}()")),
            // Behind LATERAL.
            TableFactor::Function { name, args, alias, .. } => {
                let name = context.object_name_to_table_reference(name.clone())?.table().to_ascii_lowercase();
                (name.clone(), args, alias, name)
            }
            _ => return Ok(RelationPlanning::Original(Box::new(table))),
        };
        if let [FunctionArg::Unnamed(FunctionArgExpr::Expr(ast::Expr::Identifier(of)))] = &given[..]
            && name.eq_ignore_ascii_case("latest")
            && is_query_of_with(of, context)
        {
            return plan_err!(
                "latest takes a table, and {of} is a query here: write SELECT DISTINCT ON (device_id) * FROM {of} ORDER BY device_id, time DESC"
            );
        }
        let arguments = given.iter().map(|argument| corrected(argument, context)).collect::<Result<_>>()?;
        let source = context.context_provider().get_table_function_source(&name.to_ascii_lowercase(), arguments)?;
        let plan = LogicalPlanBuilder::scan(TableReference::bare(known_as), source, None)?.build()?;
        Ok(RelationPlanning::Planned(Box::new(PlannedRelation::new(plan, alias.clone()))))
    }
}

fn corrected(argument: &FunctionArg, context: &mut dyn RelationPlannerContext) -> Result<Expr> {
    let FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) = argument else {
        return plan_err!("a function in FROM takes values without names, not {argument}");
    };
    let no_columns = DFSchema::empty();
    let value = context.sql_expr_to_logical_expr(value.clone(), &no_columns)?;
    Ok(value.transform_up(|part| zones::from_utc(part, &no_columns)?.transform_data(short_times::in_full))?.data)
}

/// Whether a name would stand for one here, were it alone in FROM.
fn is_query_of_with(name: &Ident, context: &mut dyn RelationPlannerContext) -> bool {
    let alone = Parser::new(&GenericDialect).try_with_sql(&name.to_string()).and_then(|mut parser| parser.parse_table_factor());
    alone.is_ok_and(|table| matches!(context.plan(table), Ok(LogicalPlan::SubqueryAlias(_))))
}
