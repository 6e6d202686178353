//! Removes invalid functional dependencies.
//!
//! The columns of a `GROUP BY` or `DISTINCT` form a unique key. DataFusion 55.2 keeps that
//! assumption above `unnest` (datafusion-expr, `Unnest::try_new`), and when such rows are joined
//! and then grouped by more columns (datafusion-common, `aggregate_functional_dependencies`). It
//! then drops a `DISTINCT`, a join, or the other columns of an `ORDER BY` or `GROUP BY`:
//!
//! ```sql
//! -- https://github.com/apache/datafusion/pull/24787
//! SELECT DISTINCT k FROM (SELECT k, unnest([1, 2])
//! FROM (SELECT k FROM (VALUES ('a')) t(k) GROUP BY k))
//! -- correct: a
//! -- stock: a; a
//! ```
//!
//! Dependencies are removed in three places:
//!
//! - During SQL planning, relations in `FROM` expose no keys. Otherwise DataFusion adds the
//!   dependent columns to a `GROUP BY`, including every set of a `ROLLUP`.
//! - Before optimization, DataFusion accepts a scalar subquery that selects one value of a key. For
//!   this check, invalid keys are wrapped in an opaque function.
//! - Optimizer rules keep deriving new keys, so the rules that would act on them run without
//!   any.
//!
//! Further cases:
//!
//! ```sql
//! -- A key that is joined and then grouped with another column.
//! WITH t(k, v) AS (VALUES (1, 1), (1, 2)) SELECT DISTINCT k
//! FROM (SELECT d.k, v FROM (SELECT k FROM t GROUP BY k) d JOIN t ON d.k = t.k GROUP BY d.k, v)
//! -- correct: 1
//! -- stock: 1; 1
//!
//! -- A dependent column is added to every grouping set.
//! SELECT a, b FROM (SELECT a, max(b) AS b FROM (VALUES (1, 5)) t(a, b) GROUP BY a)
//! GROUP BY a, ROLLUP (b) ORDER BY b
//! -- correct: 1, 5; 1, NULL
//! -- stock: 1, 5; 1, 5
//! ```

use std::cell::Cell;
use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, DFSchemaRef, Dependency, FunctionalDependencies, Result};
use datafusion::logical_expr::planner::{
    PlannedRelation, RelationPlanner, RelationPlannerContext, RelationPlanning,
};
use datafusion::logical_expr::{
    Aggregate, Distinct, DistinctOn, Expr, Filter, Join, Limit, LogicalPlan, Projection,
    RecursiveQuery, Sort, Subquery, SubqueryAlias, Union, Unnest, Window,
};
use datafusion::optimizer::{AnalyzerRule, OptimizerConfig};
use datafusion::sql::sqlparser::ast::TableFactor;

use super::LogicalRule;
use super::ordering::ordering_barrier::make_opaque;
use crate::walk::WalkPlan;

/// Relation planner and analyzer rule that removes invalid keys. The rule must run after
/// DataFusion's analyzer rules, which derive the keys again.
#[derive(Debug)]
pub struct RemoveInvalidKeys;

impl AnalyzerRule for RemoveInvalidKeys {
    fn name(&self) -> &str {
        "remove_invalid_keys"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        hide_invalid_keys(plan)
    }
}

thread_local! {
    /// Set while delegating a relation to DataFusion, which first calls back into this planner.
    static IS_REENTRANT_CALL: Cell<bool> = const { Cell::new(false) };
}

impl RelationPlanner for RemoveInvalidKeys {
    fn plan_relation(
        &self,
        table: TableFactor,
        context: &mut dyn RelationPlannerContext,
    ) -> Result<RelationPlanning> {
        if IS_REENTRANT_CALL.take()
            || !matches!(
                table,
                TableFactor::Derived { .. } | TableFactor::Table { .. }
            )
        {
            return Ok(RelationPlanning::Original(Box::new(table)));
        }
        IS_REENTRANT_CALL.set(true);
        let plan = context.plan(table);
        IS_REENTRANT_CALL.set(false);
        Ok(RelationPlanning::Planned(Box::new(PlannedRelation::new(
            without_keys(plan?)?,
            None,
        ))))
    }
}

fn without_keys(table: LogicalPlan) -> Result<LogicalPlan> {
    if table.schema().functional_dependencies().is_empty() {
        return Ok(table);
    }
    let schema = schema_without_keys(&table)?;
    Ok(match table {
        LogicalPlan::SubqueryAlias(mut alias) => {
            alias.schema = schema;
            LogicalPlan::SubqueryAlias(alias)
        }
        other => LogicalPlan::Projection(Projection::new_from_schema(Arc::new(other), schema)),
    })
}

/// Wraps a rule that uses the functional dependencies of a node's inputs, and clears them before it
/// runs.
pub(super) fn rewrite_without_dependencies(
    rule: &LogicalRule,
    plan: LogicalPlan,
    config: &dyn OptimizerConfig,
) -> Result<Transformed<LogicalPlan>> {
    let clear_inputs = |mut plan_node: LogicalPlan| {
        match &mut plan_node {
            LogicalPlan::Aggregate(Aggregate { input, .. })
            | LogicalPlan::Distinct(Distinct::All(input))
            | LogicalPlan::Sort(Sort { input, .. }) => clear_keys(input)?,
            LogicalPlan::Join(Join { left, right, .. }) => {
                [left, right].into_iter().try_for_each(clear_keys)?
            }
            _ => {}
        }
        Ok(Transformed::no(plan_node))
    };
    // A rule without an apply order traverses the whole plan itself.
    let plan = if rule.apply_order().is_some() {
        clear_inputs(plan)?
    } else {
        plan.transform_down_with_subqueries_dyn(clear_inputs)?
    };
    rule.rewrite(plan.data, config)
}

fn clear_keys(relation: &mut Arc<LogicalPlan>) -> Result<()> {
    if relation.schema().functional_dependencies().is_empty() {
        return Ok(());
    }

    let new_schema = schema_without_keys(relation)?;
    match Arc::make_mut(relation) {
        LogicalPlan::Aggregate(Aggregate { schema, .. })
        | LogicalPlan::Distinct(Distinct::On(DistinctOn { schema, .. }))
        | LogicalPlan::Join(Join { schema, .. })
        | LogicalPlan::Projection(Projection { schema, .. })
        | LogicalPlan::RecursiveQuery(RecursiveQuery { schema, .. })
        | LogicalPlan::SubqueryAlias(SubqueryAlias { schema, .. })
        | LogicalPlan::Union(Union { schema, .. })
        | LogicalPlan::Unnest(Unnest { schema, .. })
        | LogicalPlan::Window(Window { schema, .. }) => *schema = new_schema,
        // These nodes use the schema of their input.
        LogicalPlan::Distinct(Distinct::All(input))
        | LogicalPlan::Filter(Filter { input, .. })
        | LogicalPlan::Limit(Limit { input, .. })
        | LogicalPlan::Sort(Sort { input, .. })
        | LogicalPlan::Subquery(Subquery {
            subquery: input, ..
        }) => clear_keys(input)?,
        _ => {}
    }
    Ok(())
}

fn schema_without_keys(relation: &LogicalPlan) -> Result<DFSchemaRef> {
    Ok(Arc::new(
        relation
            .schema()
            .as_ref()
            .clone()
            .with_functional_dependencies(FunctionalDependencies::empty())?,
    ))
}

fn hide_invalid_keys(plan: LogicalPlan) -> Result<LogicalPlan> {
    let mut is_changed = false;
    let plan = plan.transform_up_with_subqueries_dyn(|mut plan_node| {
        let suspect_input = match &mut plan_node {
            LogicalPlan::Unnest(unnest) => Some(&mut unnest.input)
                .filter(|relation| !relation.schema().functional_dependencies().is_empty()),
            LogicalPlan::Aggregate(Aggregate { input, .. })
            | LogicalPlan::Distinct(
                Distinct::All(input) | Distinct::On(DistinctOn { input, .. }),
            ) => Some(input).filter(|relation| {
                relation
                    .schema()
                    .functional_dependencies()
                    .iter()
                    .any(|key| key.mode == Dependency::Multi)
            }),
            _ => None,
        };

        // A correlated predicate is pulled up later together with its columns, which would then
        // appear twice.
        if let Some(relation) =
            suspect_input.filter(|relation| relation.all_out_ref_exprs().is_empty())
        {
            *relation = Arc::new(project_opaque_keys(relation.clone())?);
            is_changed = true;
        }

        // Each node stores its own copy of the dependencies in its schema.
        let is_schema_stale = is_changed
            && !plan_node.inputs().is_empty()
            && !plan_node.schema().functional_dependencies().is_empty();
        if is_schema_stale {
            plan_node.recompute_schema().map(Transformed::yes)
        } else {
            Ok(Transformed::no(plan_node))
        }
    })?;
    Ok(plan.data)
}

fn project_opaque_keys(relation: Arc<LogicalPlan>) -> Result<LogicalPlan> {
    let keys = relation.schema().functional_dependencies();
    let columns = relation
        .schema()
        .iter()
        .enumerate()
        .map(|(index, (table, field))| {
            let column = Expr::Column(Column::new(table.cloned(), field.name()));
            if keys.iter().any(|key| key.source_indices.contains(&index)) {
                make_opaque(column).alias_qualified(table.cloned(), field.name())
            } else {
                column
            }
        });
    Ok(LogicalPlan::Projection(Projection::try_new(
        columns.collect(),
        relation.clone(),
    )?))
}
