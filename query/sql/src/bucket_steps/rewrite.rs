//! Optimizer rule that adds a [`BucketSteps`] node above an aggregate with bucket keys.
//!
//! ```text
//!                                           BucketSteps: series=[id], buckets=[hour]
//! Aggregate: [id, hour], [rate(x, time)]      Aggregate: [id, hour], [summary(x, time, 'rate')]
//! ```

use std::sync::Arc;

use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::utils::grouping_set_to_exprlist;
use datafusion::logical_expr::{Aggregate, Expr, ExprSchemable, Extension, LogicalPlan, lit};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};

use super::keys::{as_function_of_time, is_monotonic};
use super::node::{BucketKey, BucketSteps, Call, Grouping};
use crate::arrays::sort_keys::SortKeyEncoding;
use crate::functions::time_series::{Statistic, summary_udaf};
use crate::gap_fill::IN_RANGE;

/// The optimizer rule. It must run before filters are pushed down, because a condition on the
/// bucket in `HAVING` or in an outer query must not remove rows from the aggregate's input.
#[derive(Debug)]
pub struct PlanBucketSteps;

impl OptimizerRule for PlanBucketSteps {
    fn name(&self) -> &str {
        "plan_bucket_steps"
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
            && let Some(divided) = plan_aggregate(aggregate)?
        {
            return Ok(Transformed::yes(divided));
        }
        Ok(Transformed::no(plan))
    }
}

/// Returns the replacement of `aggregate`, or `None` if it has no steps to divide.
fn plan_aggregate(aggregate: &Aggregate) -> Result<Option<LogicalPlan>> {
    let first_call = aggregate.schema.fields().len() - aggregate.aggr_expr.len();
    let mut summaries = Vec::new();
    // Calls with different time arguments can have different bucket keys.
    let mut nodes: Vec<(Grouping, Vec<Call>)> = Vec::new();

    for (index, expr) in aggregate.aggr_expr.iter().enumerate() {
        let Some((function, statistic)) = as_statistic(expr)? else {
            continue;
        };
        let [value, time, ..] = &function.params.args[..] else {
            continue;
        };
        let value_type = value.get_type(aggregate.input.schema())?;
        let Some(encoding) = SortKeyEncoding::for_type(&value_type) else {
            continue;
        };
        let grouping = classify_keys(aggregate, time)?;
        if grouping.buckets.is_empty() {
            continue;
        }

        let (table, field) = aggregate.schema.qualified_field(first_call + index);
        let summary = summary_call(function, &grouping);
        summaries.push((index, summary.alias_qualified(table.cloned(), field.name())));

        let call = Call {
            column: (table, field).into(),
            statistic,
            encoding,
        };
        match nodes.iter_mut().find(|(other, _)| *other == grouping) {
            Some((_, calls)) => calls.push(call),
            None => nodes.push((grouping, vec![call])),
        }
    }
    if nodes.is_empty() {
        return Ok(None);
    }

    let mut calls = aggregate.aggr_expr.clone();
    for (index, summary) in summaries {
        calls[index] = summary;
    }
    let keys = aggregate.group_expr.clone();
    let mut plan =
        LogicalPlan::Aggregate(Aggregate::try_new(aggregate.input.clone(), keys, calls)?);
    for (grouping, calls) in nodes {
        let node = Arc::new(BucketSteps::try_new(plan, grouping, calls)?);
        plan = LogicalPlan::Extension(Extension { node });
    }
    Ok(Some(plan))
}

/// Returns the call and its statistic, if `expr` is a sum over steps. Calls with `DISTINCT` or with
/// options that are not constant are left to the aggregate, which rejects them.
fn as_statistic(expr: &Expr) -> Result<Option<(&AggregateFunction, Statistic)>> {
    match expr {
        Expr::Alias(alias) => as_statistic(&alias.expr),
        Expr::AggregateFunction(call) if !call.params.distinct => {
            let Some(options) = call
                .params
                .args
                .iter()
                .skip(2)
                .map(Expr::as_literal)
                .collect::<Option<Vec<&ScalarValue>>>()
            else {
                return Ok(None);
            };
            let statistic = Statistic::parse(call.func.name(), &options)?;
            Ok(statistic.map(|statistic| (call, statistic)))
        }
        _ => Ok(None),
    }
}

/// Separates the keys of `aggregate` into those that depend only on `time`, and the others.
fn classify_keys(aggregate: &Aggregate, time: &Expr) -> Result<Grouping> {
    let keys = grouping_set_to_exprlist(&aggregate.group_expr)?;
    let mut columns = aggregate.schema.columns();
    // With grouping sets, the keys are followed by the id of the set.
    columns.truncate(columns.len() - aggregate.aggr_expr.len());

    let mut grouping = Grouping::default();
    for (index, column) in columns.into_iter().enumerate() {
        // The rows that gap filling reads before the range do not pass `WHERE`, so no step may lead
        // from them into the range.
        let function = match keys.get(index).filter(|_| column.name != IN_RANGE) {
            Some(key) => as_function_of_time(key, time, &aggregate.input)?,
            None => None,
        };
        match function {
            Some(function) => grouping.buckets.push(BucketKey { column, function }),
            None => grouping.series.push(column),
        }
    }
    Ok(grouping)
}

/// Returns the call that summarizes each bucket for `call`.
fn summary_call(call: &AggregateFunction, grouping: &Grouping) -> Expr {
    let mut params = call.params.clone();
    if grouping
        .buckets
        .iter()
        .all(|key| is_monotonic(&key.function))
    {
        params.args.insert(2, lit(call.func.name()));
    } else {
        // Groups such as the hour of the day interleave, so every point may be next to a boundary.
        params.args.truncate(2);
    }
    Expr::AggregateFunction(AggregateFunction {
        func: summary_udaf(),
        params,
    })
}
