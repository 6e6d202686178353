//! Columns that are taken for a key of rows in which they come several times.
//!
//! The columns of a GROUP BY or DISTINCT are a key. DataFusion goes on to think so above `unnest` (datafusion-expr 55.2, `Unnest::try_new`), and where such rows
//! were joined with others and are grouped again by more (datafusion-common 55.2, `aggregate_functional_dependencies`). It then leaves out a DISTINCT, a join, or the other
//! columns of an ORDER BY or GROUP BY. Its own rules make new keys all the time, so those that would leave something out are [told of none](unknown).
//!
//! Before all rules it lets a subquery stand for one value if that asks for one value of a key. For this, false keys go through a function that it does not look into.
//!
//! While it reads a statement it is told of no keys of the tables in a FROM. It would add the columns that hang on them to a GROUP BY, also to each set of a ROLLUP.

use std::cell::Cell;
use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, DFSchemaRef, Dependency, FunctionalDependencies, Result};
use datafusion::logical_expr::planner::{PlannedRelation, RelationPlanner, RelationPlannerContext, RelationPlanning};
use datafusion::logical_expr::{
    Aggregate, Distinct, DistinctOn, Expr, Filter, Join, Limit, LogicalPlan, Projection, RecursiveQuery, Sort, Subquery, SubqueryAlias,
    Union, Unnest, Window,
};
use datafusion::optimizer::{AnalyzerRule, OptimizerConfig};
use datafusion::sql::sqlparser::ast::TableFactor;

use super::orders::opaque::hidden;
use super::plans::Rule;

/// The planner of tables, and the rule. That comes after those of DataFusion, which find the keys again.
#[derive(Debug)]
pub(crate) struct FalseKeys;

impl AnalyzerRule for FalseKeys {
    fn name(&self) -> &str {
        "false_keys"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        with_true_keys(plan)
    }
}

thread_local! {
    /// DataFusion was asked to plan a table by itself, and asks here first.
    static ASKS_BACK: Cell<bool> = const { Cell::new(false) };
}

impl RelationPlanner for FalseKeys {
    fn plan_relation(&self, table: TableFactor, context: &mut dyn RelationPlannerContext) -> Result<RelationPlanning> {
        if ASKS_BACK.take() || !matches!(table, TableFactor::Derived { .. } | TableFactor::Table { .. }) {
            return Ok(RelationPlanning::Original(Box::new(table)));
        }
        ASKS_BACK.set(true);
        let plan = context.plan(table);
        ASKS_BACK.set(false);
        Ok(RelationPlanning::Planned(Box::new(PlannedRelation::new(without_keys(plan?)?, None))))
    }
}

fn without_keys(table: LogicalPlan) -> Result<LogicalPlan> {
    if table.schema().functional_dependencies().is_empty() {
        return Ok(table);
    }
    let schema = schema_without_keys(&table)?;
    Ok(match table {
        LogicalPlan::SubqueryAlias(mut named) => {
            named.schema = schema;
            LogicalPlan::SubqueryAlias(named)
        }
        other => LogicalPlan::Projection(Projection::new_from_schema(Arc::new(other), schema)),
    })
}

/// For the rules that look at the keys of what goes into a step.
pub(super) fn unknown(rule: &Rule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
    let forget = |mut step: LogicalPlan| {
        match &mut step {
            LogicalPlan::Aggregate(Aggregate { input, .. })
            | LogicalPlan::Distinct(Distinct::All(input))
            | LogicalPlan::Sort(Sort { input, .. }) => forget_keys(input)?,
            LogicalPlan::Join(Join { left, right, .. }) => [left, right].into_iter().try_for_each(forget_keys)?,
            _ => {}
        }
        Ok(Transformed::no(step))
    };
    // A rule without an order goes through the whole plan by itself.
    let plan = if rule.apply_order().is_some() { forget(plan)? } else { plan.transform_down_with_subqueries(forget)? };
    rule.rewrite(plan.data, config)
}

fn forget_keys(rows: &mut Arc<LogicalPlan>) -> Result<()> {
    if rows.schema().functional_dependencies().is_empty() {
        return Ok(());
    }
    let without = schema_without_keys(rows)?;
    match Arc::make_mut(rows) {
        LogicalPlan::Aggregate(Aggregate { schema, .. })
        | LogicalPlan::Distinct(Distinct::On(DistinctOn { schema, .. }))
        | LogicalPlan::Join(Join { schema, .. })
        | LogicalPlan::Projection(Projection { schema, .. })
        | LogicalPlan::RecursiveQuery(RecursiveQuery { schema, .. })
        | LogicalPlan::SubqueryAlias(SubqueryAlias { schema, .. })
        | LogicalPlan::Union(Union { schema, .. })
        | LogicalPlan::Unnest(Unnest { schema, .. })
        | LogicalPlan::Window(Window { schema, .. }) => *schema = without,
        // These have the schema of their input.
        LogicalPlan::Distinct(Distinct::All(input))
        | LogicalPlan::Filter(Filter { input, .. })
        | LogicalPlan::Limit(Limit { input, .. })
        | LogicalPlan::Sort(Sort { input, .. })
        | LogicalPlan::Subquery(Subquery { subquery: input, .. }) => forget_keys(input)?,
        _ => {}
    }
    Ok(())
}

fn schema_without_keys(rows: &LogicalPlan) -> Result<DFSchemaRef> {
    Ok(Arc::new(rows.schema().as_ref().clone().with_functional_dependencies(FunctionalDependencies::empty())?))
}

fn with_true_keys(plan: LogicalPlan) -> Result<LogicalPlan> {
    let mut is_changed = false;
    let plan = plan.transform_up_with_subqueries(|mut step| {
        let misleading = match &mut step {
            LogicalPlan::Unnest(unnest) => Some(&mut unnest.input).filter(|rows| !rows.schema().functional_dependencies().is_empty()),
            LogicalPlan::Aggregate(Aggregate { input, .. })
            | LogicalPlan::Distinct(Distinct::All(input) | Distinct::On(DistinctOn { input, .. })) => {
                Some(input).filter(|rows| rows.schema().functional_dependencies().iter().any(|key| key.mode == Dependency::Multi))
            }
            _ => None,
        };
        // A condition on the outer query is taken out later, and its columns with it: these would be there twice.
        if let Some(rows) = misleading.filter(|rows| rows.all_out_ref_exprs().is_empty()) {
            *rows = Arc::new(with_hidden_keys(rows.clone())?);
            is_changed = true;
        }
        // Each step has its own copy of what is known of its rows.
        let may_be_wrong = is_changed && !step.inputs().is_empty() && !step.schema().functional_dependencies().is_empty();
        if may_be_wrong { step.recompute_schema().map(Transformed::yes) } else { Ok(Transformed::no(step)) }
    })?;
    Ok(plan.data)
}

fn with_hidden_keys(rows: Arc<LogicalPlan>) -> Result<LogicalPlan> {
    let keys = rows.schema().functional_dependencies();
    let columns = rows.schema().iter().enumerate().map(|(place, (table, field))| {
        let column = Expr::Column(Column::new(table.cloned(), field.name()));
        match keys.iter().any(|key| key.source_indices.contains(&place)) {
            true => hidden(column).alias_qualified(table.cloned(), field.name()),
            false => column,
        }
    });
    Ok(LogicalPlan::Projection(Projection::try_new(columns.collect(), rows.clone())?))
}
