//! Wraps or removes the built-in optimizer rules of DataFusion 55.2 that are wrong for some plans.
//! For example, `push_down_filter` moves a constant predicate below an ungrouped aggregate, which
//! produces a row even for empty input:
//!
//! ```sql
//! SELECT * FROM (SELECT 'a' AS k, count(*) FROM (VALUES (1)) UNION ALL SELECT 'b', count(*)
//! FROM (VALUES (1))) WHERE k = 'a' ORDER BY 2
//! -- correct: a, 1
//! -- stock: b, 0; a, 1
//! ```
//!
//! The affected rules are:
//!
//! - `simplify_expressions` loses NULL when it merges two `IN` lists (see `in_list`).
//! - `push_down_filter` has the problem above, and treats `5 = v` as different from `v = 5` (see
//!   `commuted_comparison`).
//! - `eliminate_cross_join` applies the NULL-equals-NULL semantics of one join to all joins.
//!   `extract_equijoin_predicate` does the same to the conditions of one join.
//! - `decorrelate_predicate_subquery`, `scalar_subquery_to_join` and `decorrelate_lateral_join`
//!   confuse columns with the same name, and a column with an expression over it (see
//!   `duplicate_columns`).
//! - `common_sub_expression_eliminate` evaluates a repeated fallible subexpression of a filter for
//!   all rows (see `short_circuit`).
//! - `replace_distinct_aggregate`, `eliminate_join`, `eliminate_duplicated_expr` and
//!   `optimize_projections` rely on invalid keys (see `functional_deps`). The last also merges
//!   projections that only look alike (see `equal_projections`).
//! - `eliminate_group_by_constant` turns `GROUP BY time, time::date` into two columns with the same
//!   name. It stays for other keys, because a constant key such as `'cpu' AS metric` doubles the
//!   cost of grouping.
//! - `propagate_empty_relation` selects the columns of the last remaining `UNION` input by
//!   unqualified name, which a filter above can confuse with those of another table. It is removed.
//! - `FilterPushdown` matches columns by name and confuses the `time` columns of different tables.
//!   It is removed.
//! - `ProjectionPushdown` evaluates `a / b` below the filter `b > 0`.
//! - `LimitPushdown` turns a sort into a top-k sort, which keeps its rows in memory and cannot
//!   spill.
//!
//! The cases of the rules that refer to no other module:
//!
//! ```sql
//! -- `push_down_filter` with grouping sets.
//! SELECT * FROM (SELECT 'a' AS k, x, count(*) FROM (VALUES (1)) t(x) GROUP BY ROLLUP (x))
//! WHERE k = 'b'
//! -- correct: no rows
//! -- stock: a, NULL, 0
//!
//! -- `eliminate_cross_join`.
//! WITH t(k, x) AS (VALUES (1, 1), (2, NULL))
//! SELECT count(*) FROM t a JOIN t b ON a.x IS NOT DISTINCT FROM b.x JOIN t c ON b.k = c.k
//! -- correct: 2
//! -- stock: 1
//!
//! -- `extract_equijoin_predicate`.
//! WITH t(x) AS (VALUES (1), (NULL))
//! SELECT count(*) FROM t a JOIN t b ON a.x IS NOT DISTINCT FROM b.x WHERE a.x + 1 = b.x + 1
//! -- correct: 1
//! -- stock: 2
//!
//! -- `eliminate_group_by_constant`.
//! SELECT x::INT AS n, x, count(*) FROM (VALUES (1.5)) t(x) GROUP BY 1, 2
//! -- correct: 1, 1.5, 1
//! -- stock: error: Projections require unique expression names
//!
//! -- `propagate_empty_relation`.
//! WITH t(v, w) AS (VALUES (1, 2), (2, 3))
//! SELECT * FROM (SELECT a.v, b.w FROM t a, t b UNION ALL SELECT 1, 2 WHERE false) u WHERE v = w
//! -- correct: 2, 2
//! -- stock: no rows
//!
//! -- `FilterPushdown`.
//! -- https://github.com/apache/datafusion/issues/21246
//! CREATE TABLE t(k INT) AS VALUES (1), (2);
//! SELECT b.k FROM t a RIGHT JOIN t b ON a.k = b.k + 5 WHERE a.k IS NULL AND b.k > 1
//! -- correct: 2
//! -- stock: no rows
//!
//! -- `ProjectionPushdown`.
//! SELECT sum(b), (sum(a) - sum(c)) / sum(b) FROM (VALUES (9, 2, 1), (0, 0, 0)) t(a, b, c)
//! GROUP BY a HAVING sum(b) > 0
//! -- correct: 2, 4
//! -- stock: error: Divide by zero
//!
//! -- `ProjectionPushdown` with a `CASE` in a join condition.
//! SELECT a.v FROM (VALUES (1, 9), (0, 9)) a(n, v) JOIN (VALUES (0)) b(n)
//! ON CASE WHEN a.n > b.n THEN a.v / a.n END > 0
//! -- correct: 9
//! -- stock: error: Divide by zero
//!
//! -- `LimitPushdown`.
//! SET datafusion.runtime.memory_limit = '1M';
//! SET datafusion.execution.sort_spill_reservation_bytes = 500000;
//! SELECT value FROM range(200000) ORDER BY value DESC LIMIT 2000000 OFFSET 199999
//! -- correct: 0
//! -- stock: error: Additional allocation failed for TopK
//! ```
//!
//! Three guards have no case: for filters above extension nodes, for a filter with its own
//! projection, and for a projection that drops a partitioning key.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{JoinSide, NullEquality, Result};
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{Aggregate, Expr, LogicalPlan};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{Optimizer, OptimizerConfig, OptimizerRule};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::{CaseExpr, Column, Literal};
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_optimizer::optimizer::PhysicalOptimizer;
use datafusion::physical_plan::empty::EmptyExec;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::joins::NestedLoopJoinExec;
use datafusion::physical_plan::joins::utils::JoinFilter;
use datafusion::physical_plan::limit::LocalLimitExec;
use datafusion::physical_plan::projection::{
    ProjectionExec, remove_unnecessary_projections, try_embed_projection,
};
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, ExecutionPlan, ExecutionPlanProperties, Partitioning,
    ReplaceChildrenOptions,
};

use super::name_resolution::{duplicate_columns, equal_projections};
use super::predicate::{commuted_comparison, in_list, short_circuit};
use super::{LogicalRule, functional_deps};
use crate::walk::{WalkPlan, WalkTree};

/// Maximum limit of a top-k sort. Larger limits use a full sort, which can spill.
const MAX_TOP_K_ROWS: usize = 1_000_000;

type PhysicalRule = Arc<dyn PhysicalOptimizerRule + Send + Sync>;

/// Returns DataFusion's logical optimizer rules, with the faulty ones wrapped or removed.
pub fn optimizer_rules() -> Vec<LogicalRule> {
    let mut rules = Optimizer::new().rules;
    // `WHERE false` still scans nothing: `eliminate_filter` replaces its input.
    rules.retain(|rule| rule.name() != "propagate_empty_relation");

    let wrappers = [
        (
            "simplify_expressions",
            in_list::simplify_without_merging as RuleWrapper,
        ),
        ("push_down_filter", push_down_filter),
        ("eliminate_cross_join", eliminate_cross_join),
        ("extract_equijoin_predicate", extract_equijoin_predicate),
        (
            "decorrelate_predicate_subquery",
            duplicate_columns::decorrelate_predicates,
        ),
        (
            "scalar_subquery_to_join",
            duplicate_columns::decorrelate_scalar,
        ),
        (
            "decorrelate_lateral_join",
            duplicate_columns::decorrelate_lateral,
        ),
        (
            "common_sub_expression_eliminate",
            eliminate_common_subexpressions,
        ),
        (
            "replace_distinct_aggregate",
            functional_deps::rewrite_without_dependencies,
        ),
        (
            "eliminate_join",
            functional_deps::rewrite_without_dependencies,
        ),
        (
            "eliminate_duplicated_expr",
            functional_deps::rewrite_without_dependencies,
        ),
        (
            "optimize_projections",
            equal_projections::optimize_projections,
        ),
        ("eliminate_group_by_constant", eliminate_group_by_constant),
    ];

    for (name, wrapper) in wrappers {
        let rule = rules
            .iter_mut()
            .find(|rule| rule.name() == name)
            .expect("built-in optimizer rule should exist");
        *rule = Arc::new(WrappedRule {
            rule: rule.clone(),
            wrapper,
        });
    }
    rules
}

/// Returns DataFusion's physical optimizer rules, with the faulty ones wrapped or removed.
pub fn physical_rules() -> Vec<PhysicalRule> {
    let mut rules = PhysicalOptimizer::new().rules;
    // `ProjectionExec::gather_filters_for_pushdown` matches columns by name. Static filters have
    // already been pushed down in the logical plan.
    rules.retain(|rule| rule.name() != "FilterPushdown");
    for rule in &mut rules {
        let wrapper: PhysicalRule = match rule.name() {
            "ProjectionPushdown" => Arc::new(SafeProjectionPushdown { rule: rule.clone() }),
            "LimitPushdown" => Arc::new(SafeLimitPushdown { rule: rule.clone() }),
            _ => continue,
        };
        *rule = wrapper;
    }
    rules
}

type RuleWrapper =
    fn(&LogicalRule, LogicalPlan, &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>>;

#[derive(Debug)]
struct WrappedRule {
    rule: LogicalRule,
    wrapper: RuleWrapper,
}

impl OptimizerRule for WrappedRule {
    fn name(&self) -> &str {
        self.rule.name()
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        self.rule.apply_order()
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        (self.wrapper)(&self.rule, plan, config)
    }
}

fn push_down_filter(
    rule: &LogicalRule,
    plan: LogicalPlan,
    config: &dyn OptimizerConfig,
) -> Result<Transformed<LogicalPlan>> {
    commuted_comparison::normalize_stacked_filters(plan)?
        .transform_data(|plan| push_down_unless_aggregate(rule, plan, config))
}

/// Keeps constant predicates above an ungrouped aggregate or an extension node, and all predicates
/// above grouping sets.
fn push_down_unless_aggregate(
    rule: &LogicalRule,
    plan: LogicalPlan,
    config: &dyn OptimizerConfig,
) -> Result<Transformed<LogicalPlan>> {
    let LogicalPlan::Filter(filter) = plan else {
        return rule.rewrite(plan, config);
    };

    // The rule merges stacked filters, so consider all of them.
    let mut below = filter.input.as_ref();
    let mut predicates = vec![&filter.predicate];
    while let LogicalPlan::Filter(lower) = below {
        below = lower.input.as_ref();
        predicates.push(&lower.predicate);
    }

    // The rule would copy a predicate without columns, even `random() < 0.5`, into every input.
    let is_constant = |term: &Expr| term.column_refs().is_empty();
    let has_constant =
        |predicate: &&Expr| split_conjunction(predicate).into_iter().any(is_constant);
    if matches!(below, LogicalPlan::Extension(_)) && predicates.iter().any(has_constant) {
        return Ok(Transformed::no(LogicalPlan::Filter(filter)));
    }
    let LogicalPlan::Aggregate(Aggregate { group_expr, .. }) = below else {
        return rule.rewrite(LogicalPlan::Filter(filter), config);
    };
    if group_expr
        .iter()
        .any(|group| matches!(group, Expr::GroupingSet(_)))
    {
        return Ok(Transformed::no(LogicalPlan::Filter(filter)));
    }

    if !group_expr.is_empty()
        || !predicates
            .into_iter()
            .flat_map(split_conjunction)
            .any(is_constant)
    {
        return rule.rewrite(LogicalPlan::Filter(filter), config);
    }
    // Without group keys, the other predicates could not be pushed down either.
    Ok(Transformed::no(LogicalPlan::Filter(filter)))
}

/// Applies the rule separately to each subtree that has no NULL-equals-NULL join.
fn eliminate_cross_join(
    rule: &LogicalRule,
    plan: LogicalPlan,
    config: &dyn OptimizerConfig,
) -> Result<Transformed<LogicalPlan>> {
    let mut has_null_equality = false;
    plan.apply_with_subqueries_dyn(|operator| {
        has_null_equality |= matches!(operator, LogicalPlan::Join(join) if join.null_equality == NullEquality::NullEqualsNull);
        Ok(if has_null_equality { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
    })?;
    if !has_null_equality {
        return rule.rewrite(plan, config);
    }
    let plan = plan.map_children_dyn(|input| eliminate_cross_join(rule, input, config))?;
    if plan.transformed {
        plan.map_data(LogicalPlan::recompute_schema)
    } else {
        Ok(plan)
    }
}

fn extract_equijoin_predicate(
    rule: &LogicalRule,
    plan: LogicalPlan,
    config: &dyn OptimizerConfig,
) -> Result<Transformed<LogicalPlan>> {
    match &plan {
        LogicalPlan::Join(join) if join.null_equality == NullEquality::NullEqualsNull => {
            Ok(Transformed::no(plan))
        }
        _ => rule.rewrite(plan, config),
    }
}

fn eliminate_group_by_constant(
    rule: &LogicalRule,
    plan: LogicalPlan,
    config: &dyn OptimizerConfig,
) -> Result<Transformed<LogicalPlan>> {
    let is_cast = |group: &Expr| matches!(group, Expr::Cast(_) | Expr::TryCast(_));
    match &plan {
        LogicalPlan::Aggregate(aggregate) if aggregate.group_expr.iter().any(is_cast) => {
            Ok(Transformed::no(plan))
        }
        _ => rule.rewrite(plan, config),
    }
}

/// Reorders fallible terms in the whole plan, because the rule does its own traversal.
fn eliminate_common_subexpressions(
    rule: &LogicalRule,
    plan: LogicalPlan,
    config: &dyn OptimizerConfig,
) -> Result<Transformed<LogicalPlan>> {
    short_circuit::move_fallible_terms_last(plan)?.transform_data(|plan| rule.rewrite(plan, config))
}

/// Wraps `ProjectionPushdown`. Keeps computing projections above filters and limits.
#[derive(Debug)]
struct SafeProjectionPushdown {
    rule: PhysicalRule,
}

impl PhysicalOptimizerRule for SafeProjectionPushdown {
    fn name(&self) -> &str {
        self.rule.name()
    }

    fn schema_check(&self) -> bool {
        self.rule.schema_check()
    }

    fn optimize(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = plan.transform_up_dyn(|operator| {
            let filter = operator
                .downcast_ref::<NestedLoopJoinExec>()
                .and_then(NestedLoopJoinExec::filter);
            if filter.is_some_and(|filter| !has_cross_side_case(filter)) {
                self.optimize_join_only(operator, config)
                    .map(Transformed::yes)
            } else {
                Ok(Transformed::no(operator))
            }
        })?;
        Ok(plan.data.transform_down_dyn(push_down_projection)?.data)
    }
}

impl SafeProjectionPushdown {
    /// Applies the rule to a join without descending into its inputs. This moves single-side
    /// subexpressions of the join filter below the join.
    fn optimize_join_only(
        &self,
        join: Arc<dyn ExecutionPlan>,
        config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let inputs: Vec<_> = join.children().into_iter().cloned().collect();
        let placeholders = inputs
            .iter()
            .map(|input| Arc::new(EmptyExec::new(input.schema())) as Arc<dyn ExecutionPlan>)
            .collect();
        let join = join.replace_children(
            placeholders,
            ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute),
        )?;

        let mut inputs = inputs.into_iter();
        let restored = self
            .rule
            .optimize(join, config)?
            .transform_up_dyn(|operator| {
                Ok(if operator.is::<EmptyExec>() {
                    Transformed::yes(
                        inputs
                            .next()
                            .expect("the rule preserves the number of join inputs"),
                    )
                } else {
                    Transformed::no(operator)
                })
            })?;
        Ok(restored.data)
    }
}

/// Returns whether a join filter has a `CASE` over both inputs, which guards the evaluation of its
/// branches.
fn has_cross_side_case(filter: &JoinFilter) -> bool {
    let uses_side = |expr: &Arc<dyn PhysicalExpr>, side: JoinSide| {
        collect_columns(expr)
            .iter()
            .any(|column| filter.column_indices()[column.index()].side == side)
    };
    let is_cross_side_case = |expr: &Arc<dyn PhysicalExpr>| {
        expr.is::<CaseExpr>() && uses_side(expr, JoinSide::Left) && uses_side(expr, JoinSide::Right)
    };
    filter
        .expression()
        .exists_dyn(|expr| Ok(is_cross_side_case(expr)))
        .unwrap_or(true)
}

/// Pushes a projection down. Only column selection may move below a filter or limit.
fn push_down_projection(
    operator: Arc<dyn ExecutionPlan>,
) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let Some(projection) = operator.downcast_ref::<ProjectionExec>() else {
        return Ok(Transformed::no(operator));
    };

    let has_computation = projection
        .expr()
        .iter()
        .any(|column| !column.expr.is::<Column>() && !column.expr.is::<Literal>());
    let filter = projection.input().downcast_ref::<FilterExec>();
    let must_stay = match filter {
        // DataFusion picks the wrong columns if the filter has its own projection.
        Some(filter) => {
            has_computation || filter.projection().is_some() || drops_partition_key(projection)
        }
        None => has_computation && projection.input().fetch().is_some(),
    };
    if !must_stay {
        return remove_unnecessary_projections(operator);
    }

    // DataFusion takes quadratic time to find that a filter has no column to drop.
    let is_useless = |filter: &FilterExec| {
        let exprs = projection.expr().iter();
        let columns: HashSet<Column> = exprs.flat_map(|e| collect_columns(&e.expr)).collect();
        has_computation && columns.len() == filter.schema().fields().len()
    };
    let narrower = match filter {
        Some(filter) if !is_useless(filter) => try_embed_projection(projection, filter)?
            .filter(|narrower| narrower.schema() == projection.schema()),
        _ => None,
    };
    Ok(narrower.map_or_else(|| Transformed::no(operator), Transformed::yes))
}

/// Returns whether a projection drops a hash partitioning key of its input. Above a filter an equal
/// column may substitute for the key; below it there is none, and the plan would fail validation.
fn drops_partition_key(projection: &ProjectionExec) -> bool {
    let Partitioning::Hash(keys, _) = projection.input().output_partitioning() else {
        return false;
    };
    keys.iter()
        .any(|key| projection.expr().iter().all(|column| !column.expr.eq(key)))
}

/// Wraps `LimitPushdown`. Replaces a top-k sort that has a large limit with a full sort and a
/// limit.
#[derive(Debug)]
struct SafeLimitPushdown {
    rule: PhysicalRule,
}

impl PhysicalOptimizerRule for SafeLimitPushdown {
    fn name(&self) -> &str {
        self.rule.name()
    }

    fn schema_check(&self) -> bool {
        self.rule.schema_check()
    }

    fn optimize(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = self
            .rule
            .optimize(plan, config)?
            .transform_up_dyn(|operator| {
                Ok(
                    match operator
                        .downcast_ref::<SortExec>()
                        .map(|sort| (sort, sort.fetch()))
                    {
                        Some((sort, Some(rows))) if rows > MAX_TOP_K_ROWS => Transformed::yes(
                            Arc::new(LocalLimitExec::new(Arc::new(sort.with_fetch(None)), rows))
                                as Arc<dyn ExecutionPlan>,
                        ),
                        _ => Transformed::no(operator),
                    },
                )
            })?;
        Ok(plan.data)
    }
}
