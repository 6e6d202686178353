//! Optimizer rule that answers an aggregation of a table from one of its materialized views.
//!
//! ```text
//! Aggregate: time_bucket('1d', time), avg(v)        Projection: …, sum / count
//!   Filter: time >= a AND os = 'ios'          =>      Aggregate: time_bucket('1d', time), sums
//!     TableScan: rows                                   Filter: os = 'ios'
//!                                                         TableScan: state of the rows from a on
//! ```
//!
//! Keys and filters must have the same value for all rows of a series in a stored bucket. Bounds on
//! the time are the exception: the scan applies them exactly, by computing the buckets at the ends
//! from source rows. A time zone only allows views whose buckets divide its offsets.

use std::sync::Arc;

use arrow_util::percentiles::LIMITED_DIGITS;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue, internal_err};
use datafusion::datasource::provider_as_source;
use datafusion::logical_expr::utils::{conjunction, split_conjunction};
use datafusion::logical_expr::{
    Aggregate, Expr, ExprSchemable, LogicalPlan, LogicalPlanBuilder, Projection, lit,
};
use datafusion::optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};
use model::view::{AggregateKind, MaterializedView, RowExpression};
use model::{ColumnKind, DatabaseSchema, TableSchema};
use sql::bucket_steps::{ALL_POINTS, StateCheck};
use sql::expr_util::unaliased;
use sql::functions::time_series::OnOverlap;
use sql::walk::WalkTree;

use super::calls::{ViewCall, parse_call};
use super::matching::Matcher;
use super::merge::StateMerge;
use super::patterns::{as_column, has_column_per_expression, scanned_table};
use crate::scan::pruning::is_time;
use crate::scan::pushdown::is_exact_time_bound;
use crate::scan::table_provider::ShardedTable;
use crate::scan::time_function::bucket_step;

/// The rule. It runs after expressions are simplified, and in each pass before filters and
/// projections are pushed down.
#[derive(Debug)]
pub(crate) struct UseMaterializedViews {
    /// Whether aggregates may be answered whose states can be incomplete or can overlap in time. The
    /// statement must then be able to restart.
    pub(crate) joins_summaries: bool,
    /// Returns a stored expression as the optimizer would have it.
    pub(crate) simplify: fn(&RowExpression, &Arc<TableSchema>) -> Option<Expr>,
}

impl OptimizerRule for UseMaterializedViews {
    fn name(&self) -> &str {
        "use_materialized_views"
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
            && let Some(query) = AggregateQuery::of(aggregate)
            && let Some((view, calls)) = query.best_view(self)
        {
            return Ok(Transformed::yes(query.answer_from(view, &calls)?));
        }
        Ok(Transformed::no(plan))
    }
}

/// One call of the aggregation.
#[derive(Clone)]
enum QueryCall<'a> {
    /// An aggregate that a view may store.
    Stored(ViewCall<'a>),
    /// The call with which `sql::bucket_steps` finds the buckets that have rows. The times of the
    /// states serve as well for that.
    FindsBuckets,
    /// A check of the state at this position.
    Check(StateCheck, usize),
}

impl<'a> QueryCall<'a> {
    fn parse(call: &'a Expr, table: &TableSchema) -> Option<QueryCall<'a>> {
        if matches!(call, Expr::Alias(alias) if alias.name == ALL_POINTS) {
            return Some(QueryCall::FindsBuckets);
        }
        match StateCheck::of(call) {
            Some((check, state)) => Some(QueryCall::Check(check, state)),
            None => parse_call(call, table).ok().map(QueryCall::Stored),
        }
    }

    /// Returns whether the stored states may turn out not to determine the result.
    fn may_need_rows(&self) -> bool {
        let QueryCall::Stored(ViewCall { aggregate, .. }) = self else {
            return true;
        };
        match aggregate.kind {
            _ if aggregate.is_computed() => true,
            AggregateKind::Steps(_) => true,
            AggregateKind::ApproxPercentile { digits, .. } => LIMITED_DIGITS.contains(&digits),
            _ => false,
        }
    }

    /// Returns whether the last-value cache answers the call without reading any file.
    fn needs_only_latest_rows(&self) -> bool {
        let QueryCall::Stored(call) = self else {
            return true;
        };
        let is_of_latest_rows = match call.aggregate.kind {
            AggregateKind::Last | AggregateKind::DistinctTags => call.computed.is_none(),
            AggregateKind::Max => call.computed.is_some_and(is_time),
            _ => false,
        };
        is_of_latest_rows && call.aggregate.filter.is_none() && call.aggregate.condition.is_none()
    }
}

/// An aggregation of the filtered rows of a table that has views.
struct AggregateQuery<'a> {
    aggregate: &'a Aggregate,
    database: Arc<DatabaseSchema>,
    table: Arc<TableSchema>,
    calls: Vec<QueryCall<'a>>,
    /// The filters that are plain bounds on the time.
    times: Vec<Expr>,
    /// The other filters.
    filters: Vec<&'a Expr>,
}

impl<'a> AggregateQuery<'a> {
    fn of(aggregate: &'a Aggregate) -> Option<AggregateQuery<'a>> {
        let mut input = aggregate.input.as_ref();
        let mut filters = Vec::new();
        let (database, table) = loop {
            input = match input {
                LogicalPlan::TableScan(scan) => {
                    // An earlier pass of the optimizer may have moved filters into the scan.
                    filters.extend(scan.filters.iter().flat_map(split_conjunction));
                    break scanned_table(scan)?;
                }
                LogicalPlan::SubqueryAlias(alias) => alias.input.as_ref(),
                LogicalPlan::Filter(filter) => {
                    filters.extend(split_conjunction(&filter.predicate));
                    filter.input.as_ref()
                }
                _ => return None,
            };
        };
        if table.views.is_empty() || !has_column_per_expression(aggregate) {
            return None;
        }

        let calls = aggregate.aggr_expr.iter();
        let calls: Option<Vec<_>> = calls.map(|call| QueryCall::parse(call, &table)).collect();

        let times = filters.extract_if(.., |filter| is_exact_time_bound(filter, &table));
        let times = times.cloned().collect();

        Some(AggregateQuery {
            aggregate,
            database,
            calls: calls?,
            table,
            times,
            filters,
        })
    }

    /// Returns the view with the widest buckets among those that give the exact result, and the calls
    /// in its terms.
    fn best_view(
        &self,
        rule: &UseMaterializedViews,
    ) -> Option<(&MaterializedView, Vec<QueryCall<'a>>)> {
        let mut matcher = Matcher::new(&self.table, rule.simplify);
        let exact = self.table.visible_views().filter_map(|view| {
            let calls = self.calls_in_terms_of(view, &mut matcher)?;
            let is_allowed = rule.joins_summaries || !calls.iter().any(QueryCall::may_need_rows);
            is_allowed.then_some((&**view, calls))
        });
        let best = exact.max_by_key(|(view, _)| view.definition.width_ns);

        let mut keys = self.aggregate.group_expr.iter();
        let has_buckets = keys.any(|key| !self.is_constant(key, None));
        best.filter(|(_, calls)| {
            has_buckets || !calls.iter().all(QueryCall::needs_only_latest_rows)
        })
    }

    /// Returns the calls with the expressions of `view`, if that gives the exact result.
    fn calls_in_terms_of(
        &self,
        view: &MaterializedView,
        matcher: &mut Matcher<'_>,
    ) -> Option<Vec<QueryCall<'a>>> {
        let is_constant = |expr: &Expr| self.is_constant(expr, Some(view.definition.width_ns));
        let keys = self.aggregate.group_expr.iter();
        if !keys.chain(self.filters.iter().copied()).all(is_constant) {
            return None;
        }

        let is_answered = |call: &ViewCall<'a>| {
            view.can_answer(&call.aggregate) && call.other_terms.iter().copied().all(is_constant)
        };
        let calls = self.calls.iter().map(|call| match call {
            QueryCall::Stored(call) => matcher.find(call, view, is_answered).map(QueryCall::Stored),
            other => Some(other.clone()),
        });
        calls.collect()
    }

    /// Returns whether `expr` has one value for all rows of a series in each bucket of `width`
    /// nanoseconds, or for all its rows if that is `None`.
    fn is_constant(&self, expr: &Expr, width: Option<i64>) -> bool {
        let result = expr.apply_dyn(|node| {
            let is_constant = match node {
                _ if width
                    .zip(bucket_step(node))
                    .is_some_and(|(width, step)| step % width == 0) =>
                {
                    return Ok(TreeNodeRecursion::Jump);
                }
                Expr::Column(_) => as_column(node, &self.table)
                    .is_some_and(|column| matches!(column.kind, ColumnKind::Tag { .. })),
                Expr::GroupingSet(_)
                | Expr::OuterReferenceColumn(..)
                | Expr::Exists(_)
                | Expr::InSubquery(_)
                | Expr::SetComparison(_)
                | Expr::ScalarSubquery(_) => false,
                _ => !node.is_volatile_node(),
            };
            Ok(if is_constant {
                TreeNodeRecursion::Continue
            } else {
                TreeNodeRecursion::Stop
            })
        });
        matches!(
            result,
            Ok(TreeNodeRecursion::Continue | TreeNodeRecursion::Jump)
        )
    }

    /// Returns the plan that reads `view`. It has the same columns as the aggregate.
    fn answer_from(&self, view: &MaterializedView, calls: &[QueryCall<'_>]) -> Result<LogicalPlan> {
        let state_table = view.state_table(&self.table);
        let mut merge = StateMerge::new(&self.table, view, &state_table, OnOverlap::Fail);
        let mut results = Vec::new();
        for (call, expr) in calls.iter().zip(&self.aggregate.aggr_expr) {
            results.push(match call {
                QueryCall::Stored(call) => merge.result(call)?,
                QueryCall::FindsBuckets => merge.add(unaliased(expr).clone()),
                // The view has a failure for such a row.
                QueryCall::Check(StateCheck::Fields, _) => lit(ScalarValue::Boolean(None)),
                QueryCall::Check(StateCheck::Device, state) => {
                    let Some(QueryCall::Stored(state)) = calls.get(*state) else {
                        return internal_err!("the check of a state has no state");
                    };
                    merge.result_for_series_of(state, unaliased(expr))?
                }
            });
        }

        let states = self.scan_states(&self.aggregate.input, &state_table)?;
        let keys = &self.aggregate.group_expr;
        let groups = merge.group_by(states.build()?, keys.clone())?;

        let key_columns = groups.schema().columns().into_iter().take(keys.len());
        let mut projection: Vec<Expr> = key_columns.map(Expr::Column).collect();
        let outputs = self.aggregate.schema.iter().skip(keys.len());
        for ((mut result, call), (relation, field)) in results.into_iter().zip(calls).zip(outputs) {
            // An expression is stored in the widest type of its kind.
            if matches!(call, QueryCall::Stored(call) if call.computed.is_some()) {
                result = result.cast_to(field.data_type(), groups.schema())?;
            }
            projection.push(result.alias_qualified(relation.cloned(), field.name()));
        }
        Projection::try_new(projection, Arc::new(groups)).map(LogicalPlan::Projection)
    }

    /// Rebuilds `input`, a part of the aggregate's input, on the state table. The tags and the time
    /// keep their names.
    fn scan_states(
        &self,
        input: &LogicalPlan,
        state_table: &Arc<TableSchema>,
    ) -> Result<LogicalPlanBuilder> {
        match input {
            LogicalPlan::SubqueryAlias(alias) => self
                .scan_states(&alias.input, state_table)?
                .alias(alias.alias.clone()),
            LogicalPlan::Filter(filter) => {
                let states = self.scan_states(&filter.input, state_table)?;
                self.filter_states(states, std::slice::from_ref(&filter.predicate))
            }
            LogicalPlan::TableScan(scan) => {
                let database = self.database.clone();
                let times = self.times.clone();
                let provider = ShardedTable::summarizing(database, state_table.clone(), times);
                let source = provider_as_source(Arc::new(provider));
                let states = LogicalPlanBuilder::scan(scan.table_name.clone(), source, None)?;
                self.filter_states(states, &scan.filters)
            }
            _ => internal_err!("unexpected operator below an aggregate that a view answers"),
        }
    }

    /// Applies `filters` to `states`, except for the bounds on the time, which the scan applies.
    fn filter_states(
        &self,
        states: LogicalPlanBuilder,
        filters: &[Expr],
    ) -> Result<LogicalPlanBuilder> {
        let terms = filters
            .iter()
            .flat_map(split_conjunction)
            .filter(|term| !is_exact_time_bound(term, &self.table));
        match conjunction(terms.cloned()) {
            Some(predicate) => states.filter(predicate),
            None => Ok(states),
        }
    }
}
