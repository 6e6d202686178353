//! Optimizer rule that aggregates telemetry per device before it is joined with attribute tables
//! (eager aggregation: Yan and Larson, VLDB 1995).
//!
//! ```text
//! Aggregate: owner, hour, avg(v)          Projection: owner, hour, sum / count
//!   Join: device_id                         Aggregate: owner, hour, sum(s), sum(n)
//!     TableScan: readings            =>       Join: device_id
//!     TableScan: owners                         Aggregate: device_id, hour, sum(v) AS s, count(v) AS n
//!                                                 TableScan: readings
//!                                               TableScan: owners
//! ```
//!
//! The new aggregate reads runs of the scan, on the node of each shard, and a view may answer it.
//! All rows of one of its groups have the same matches, so any number of matches is correct.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, JoinType, Result};
use datafusion::logical_expr::utils::expr_to_columns;
use datafusion::logical_expr::{
    Aggregate, Expr, Filter, Join, LogicalPlan, LogicalPlanBuilder, Projection, ident,
};
use datafusion::optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};
use model::TableSchema;
use sql::expr_util::unaliased;
use sql::walk::WalkTree;

use super::split_calls::{SplitCalls, with_columns_of};
use crate::catalog::materialized_view::calls::is_basic_call;
use crate::catalog::materialized_view::patterns::{
    as_column, has_column_per_expression, scanned_table,
};
use crate::planning::plan_paths::sharded_table;
use crate::scan::time_function::bucket_step;

/// Minimum width of a time bucket in nanoseconds. A narrower one has few rows of each device, so
/// that the groups would cost more than they save.
const MIN_BUCKET_NS: i64 = 15 * 60 * 1_000_000_000;

/// The rule. It runs after filters have been pushed down.
#[derive(Debug)]
pub(crate) struct AggregateBeforeAttributeJoin;

impl OptimizerRule for AggregateBeforeAttributeJoin {
    fn name(&self) -> &str {
        "aggregate_before_attribute_join"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        _config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        if let LogicalPlan::Aggregate(aggregate) = &plan
            && let Some(joins) = AttributeJoins::of(&aggregate.input)
            && let Some(rewritten) = joins.aggregate_first(aggregate)?
        {
            return Ok(Transformed::yes(rewritten));
        }
        Ok(Transformed::no(plan))
    }
}

/// The rows of one table, joined with attribute tables.
struct AttributeJoins<'a> {
    /// The plan of the filtered rows.
    rows: &'a LogicalPlan,
    table: Arc<TableSchema>,
    /// The operators above them, from the bottom up.
    steps: Vec<Step<'a>>,
}

enum Step<'a> {
    /// A join, and the index of its input that has the rows.
    Join(&'a Join, usize),
    Filter(&'a Filter),
}

impl<'a> AttributeJoins<'a> {
    fn of(plan: &'a LogicalPlan) -> Option<AttributeJoins<'a>> {
        if let Some(table) = filtered_table(plan) {
            return (!table.is_attribute_table).then_some(AttributeJoins {
                rows: plan,
                table,
                steps: Vec::new(),
            });
        }

        let (input, step) = match plan {
            LogicalPlan::Projection(projection) if only_selects(projection) => {
                return AttributeJoins::of(&projection.input);
            }
            LogicalPlan::Filter(filter) => (&filter.input, Step::Filter(filter)),
            // An outer join must not add rows in place of the telemetry.
            LogicalPlan::Join(join) => match join.join_type {
                JoinType::Inner | JoinType::Left if reads_only_attributes(&join.right) => {
                    (&join.left, Step::Join(join, 0))
                }
                JoinType::Inner | JoinType::Right if reads_only_attributes(&join.left) => {
                    (&join.right, Step::Join(join, 1))
                }
                _ => return None,
            },
            _ => return None,
        };
        let mut joins = AttributeJoins::of(input)?;
        joins.steps.push(step);
        Some(joins)
    }

    /// Returns the plan that has the columns of `aggregate`, or `None` if it cannot be divided.
    fn aggregate_first(&self, aggregate: &Aggregate) -> Result<Option<LogicalPlan>> {
        let has_join = self.steps.iter().any(|step| matches!(step, Step::Join(..)));
        if !has_join || aggregate.group_expr.is_empty() || !has_column_per_expression(aggregate) {
            return Ok(None);
        }

        // A bucket is computed below the joins, and any other key above them.
        let mut lower_keys = Vec::new();
        let mut upper_keys = Vec::new();
        let mut evaluated_above = self.conditions();
        for key in &aggregate.group_expr {
            let is_bucket = bucket_step(unaliased(key)).is_some_and(|step| step >= MIN_BUCKET_NS);
            if is_bucket && self.supplies(key) {
                let name = format!("alluvium.bucket_{}\t", lower_keys.len());
                lower_keys.push(unaliased(key).clone().alias(&name));
                upper_keys.push(ident(name));
            } else {
                evaluated_above.push(key);
                upper_keys.push(key.clone());
            }
        }
        let Some(tags) = self.tags_in(&evaluated_above)? else {
            return Ok(None);
        };
        lower_keys.splice(..0, tags.into_iter().map(Expr::Column));

        let mut calls = SplitCalls::default();
        let mut results = Vec::new();
        for call in &aggregate.aggr_expr {
            let is_simple = is_basic_call(call, &self.table) && self.supplies(call);
            match calls.split(call)?.filter(|_| is_simple) {
                Some(result) => results.push(result),
                None => return Ok(None),
            }
        }
        if lower_keys.is_empty() || results.is_empty() {
            return Ok(None);
        }

        let lower =
            LogicalPlanBuilder::from(self.rows.clone()).aggregate(lower_keys, calls.lower)?;
        let joined = LogicalPlanBuilder::from(self.join(lower.build()?)?);
        let groups = joined.aggregate(upper_keys, calls.upper)?.build()?;

        with_columns_of(aggregate, groups, results).map(Some)
    }

    /// Returns the expressions that the steps evaluate.
    fn conditions(&self) -> Vec<&'a Expr> {
        let mut conditions = Vec::new();
        for step in &self.steps {
            match step {
                Step::Filter(filter) => conditions.push(&filter.predicate),
                Step::Join(join, _) => {
                    conditions.extend(join.on.iter().flat_map(|(left, right)| [left, right]));
                    conditions.extend(&join.filter);
                }
            }
        }
        conditions
    }

    /// Returns whether `expr` uses no attribute.
    fn supplies(&self, expr: &Expr) -> bool {
        expr.column_refs()
            .into_iter()
            .all(|column| self.rows.schema().has_column(column))
    }

    /// Returns the columns of the rows that `exprs` use. Returns `None` if the value of one of them
    /// may differ between the rows of a series.
    fn tags_in(&self, exprs: &[&Expr]) -> Result<Option<Vec<Column>>> {
        let mut used = HashSet::new();
        for expr in exprs {
            let is_opaque = |part: &Expr| {
                Ok(part.is_volatile_node()
                    || matches!(
                        part,
                        Expr::GroupingSet(_)
                            | Expr::Exists(_)
                            | Expr::InSubquery(_)
                            | Expr::SetComparison(_)
                            | Expr::ScalarSubquery(_)
                    ))
            };
            if expr.exists_dyn(is_opaque)? {
                return Ok(None);
            }
            expr_to_columns(expr, &mut used)?;
        }

        let mut columns = self.rows.schema().columns();
        columns.retain(|column| used.contains(column));
        let is_tag = |column: &Column| {
            as_column(&Expr::Column(column.clone()), &self.table).is_some_and(|c| c.is_tag())
        };
        Ok(columns.iter().all(is_tag).then_some(columns))
    }

    /// Applies the steps to `input` in place of the rows.
    fn join(&self, mut input: LogicalPlan) -> Result<LogicalPlan> {
        for step in &self.steps {
            input = match step {
                Step::Filter(filter) => {
                    LogicalPlan::Filter(Filter::try_new(filter.predicate.clone(), input.into())?)
                }
                Step::Join(join, side) => {
                    let mut inputs = [join.left.clone(), join.right.clone()];
                    inputs[*side] = Arc::new(input);
                    let [left, right] = inputs;
                    LogicalPlan::Join(Join::try_new(
                        left,
                        right,
                        join.on.clone(),
                        join.filter.clone(),
                        join.join_type,
                        join.join_constraint,
                        join.null_equality,
                        join.null_aware,
                    )?)
                }
            };
        }
        Ok(input)
    }
}

/// Returns the table of which `plan` returns some rows and columns, under their own names.
fn filtered_table(plan: &LogicalPlan) -> Option<Arc<TableSchema>> {
    match plan {
        LogicalPlan::TableScan(scan) => scanned_table(scan).map(|(_, table)| table),
        LogicalPlan::SubqueryAlias(alias) => filtered_table(&alias.input),
        LogicalPlan::Filter(filter) => filtered_table(&filter.input),
        LogicalPlan::Projection(projection) if only_selects(projection) => {
            filtered_table(&projection.input)
        }
        _ => None,
    }
}

fn only_selects(projection: &Projection) -> bool {
    projection
        .expr
        .iter()
        .all(|expr| matches!(expr, Expr::Column(_)))
}

fn reads_only_attributes(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::TableScan(scan) => {
            sharded_table(scan).is_some_and(|provider| provider.table().is_attribute_table)
        }
        _ => !plan.inputs().is_empty() && plan.inputs().into_iter().all(reads_only_attributes),
    }
}
