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
//! from source rows. A time zone only allows views whose buckets divide 15 minutes.

use std::sync::Arc;

use arrow_util::percentiles::LIMITED_DIGITS;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Result, internal_err};
use datafusion::datasource::provider_as_source;
use datafusion::logical_expr::utils::{conjunction, split_conjunction};
use datafusion::logical_expr::{Aggregate, Expr, LogicalPlan, LogicalPlanBuilder, Projection};
use datafusion::optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};
use model::view::{AggregateKind, MaterializedView};
use model::{ColumnKind, DatabaseSchema, TableSchema};
use sql::bucket_steps::ALL_POINTS;
use sql::expr_util::unaliased;
use sql::functions::time_series::OnOverlap;
use sql::walk::WalkTree;

use super::calls::{ViewCall, parse_call};
use super::merge::StateMerge;
use super::patterns::{as_column, has_column_per_expression, scanned_table};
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
            && (self.joins_summaries || !query.may_need_rows())
            && let Some(view) = query.best_view()
        {
            return Ok(Transformed::yes(query.answer_from(&view)?));
        }
        Ok(Transformed::no(plan))
    }
}

/// Returns whether `call` is the one with which `sql::bucket_steps` finds the buckets that have rows.
/// The times of the states serve as well for that.
fn only_finds_buckets(call: &Expr) -> bool {
    matches!(call, Expr::Alias(alias) if alias.name == ALL_POINTS)
}

/// An aggregation of the filtered rows of a table that has views.
struct AggregateQuery<'a> {
    aggregate: &'a Aggregate,
    database: Arc<DatabaseSchema>,
    table: Arc<TableSchema>,
    /// `None` stands for a call that [only finds buckets](only_finds_buckets).
    calls: Vec<Option<ViewCall<'a>>>,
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

        let calls = aggregate.aggr_expr.iter().map(|call| {
            if only_finds_buckets(call) {
                Some(None)
            } else {
                parse_call(call, &table).ok().map(Some)
            }
        });
        let calls: Option<Vec<_>> = calls.collect();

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

    /// Returns whether the stored states may turn out not to determine the result.
    fn may_need_rows(&self) -> bool {
        let may_fail = |call: &ViewCall<'_>| match call.aggregate.kind {
            AggregateKind::Steps(_) => true,
            AggregateKind::ApproxPercentile { digits, .. } => LIMITED_DIGITS.contains(&digits),
            _ => false,
        };
        self.calls
            .iter()
            .any(|call| call.as_ref().is_none_or(may_fail))
    }

    /// Returns the view with the widest buckets among those that give the exact result.
    fn best_view(&self) -> Option<Arc<MaterializedView>> {
        let keys = &self.aggregate.group_expr;
        let calls = || self.calls.iter().flatten();
        // The last-value cache answers these without reading any file.
        let is_of_latest_rows = |call: &ViewCall<'_>| {
            matches!(
                call.aggregate.kind,
                AggregateKind::Last | AggregateKind::DistinctTags
            ) && call.aggregate.filter.is_none()
        };
        let needs_only_latest_rows =
            calls().all(is_of_latest_rows) && keys.iter().all(|key| self.is_constant(key, None));

        let is_exact = |view: &&Arc<MaterializedView>| {
            let terms = calls()
                .flat_map(|call| &call.other_terms)
                .chain(&self.filters);
            let mut expressions = keys.iter().chain(terms.copied());
            calls().all(|call| view.can_answer(&call.aggregate))
                && expressions.all(|expr| self.is_constant(expr, Some(view.definition.width_ns)))
        };
        let exact = self.table.visible_views().filter(is_exact);
        let best = exact.max_by_key(|view| view.definition.width_ns);
        best.filter(|_| !needs_only_latest_rows).cloned()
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
    fn answer_from(&self, view: &MaterializedView) -> Result<LogicalPlan> {
        let state_table = view.state_table(&self.table);
        let mut merge = StateMerge::new(&self.table, view, &state_table, OnOverlap::Fail);
        let mut results = Vec::new();
        for (call, expr) in self.calls.iter().zip(&self.aggregate.aggr_expr) {
            results.push(match call {
                Some(call) => merge.result(call)?,
                None => merge.add(unaliased(expr).clone()),
            });
        }

        let states = self.scan_states(&self.aggregate.input, &state_table)?;
        let keys = &self.aggregate.group_expr;
        let groups = merge.group_by(states.build()?, keys.clone())?;

        let key_columns = groups.schema().columns().into_iter().take(keys.len());
        let mut projection: Vec<Expr> = key_columns.map(Expr::Column).collect();
        let names = self.aggregate.schema.columns().into_iter().skip(keys.len());
        for (result, name) in results.into_iter().zip(names) {
            projection.push(result.alias_qualified(name.relation, name.name));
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
