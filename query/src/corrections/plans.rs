//! Rules of DataFusion that go wrong on some plans, and leave these alone here (datafusion 55.2); one is left out.
//!
//! | rule | what went wrong |
//! |---|---|
//! | `simplify_expressions` | of two lists for one value it made true or false where that value is NULL (`lists`) |
//! | `push_down_filter` | a condition without columns went below `count(*)`, which has a row of nothing too: `WHERE kind = 'phone'` above a UNION of counts; `5 = v` was not `v = 5` (`sides`) |
//! | `eliminate_cross_join` | of several joins it took the NULL = NULL of one for all |
//! | `extract_equijoin_predicate` | the same, of the conditions of one join |
//! | `decorrelate_predicate_subquery`, `scalar_subquery_to_join`, `decorrelate_lateral_join` | they took two columns of one name for one, and a column for what is made of it (`same_names`) |
//! | `common_sub_expression_eliminate` | it computed for all rows what stands in a filter twice and may fail there (`may_fail`) |
//! | `replace_distinct_aggregate`, `eliminate_join`, `eliminate_duplicated_expr`, `optimize_projections` | they left out what a key seemed to settle (`false_keys`) |
//! | `eliminate_group_by_constant` | of `GROUP BY time, time::date` it made two columns of one name |
//! | `propagate_empty_relation` | of the one part that is left of a UNION it took the columns by their bare names, which a filter above took for those of another table |
//! | `FilterPushdown` | left out: it knew columns by their names, and took the time of one table for that of another |
//! | `LimitAggregation` | it looked for NaN, which equals nothing, among the groups that it kept, and gave it the place of any other value; and made room for ten times as many as a limit allows; it kept groups from a window, and knew columns by their names |
//! | `ProjectionPushdown` | what is asked of some rows was computed for all: `a / b` below the filter `b > 0` |
//! | `LimitPushdown` | a sort that knows its limit keeps as many rows in memory, and cannot put them on disk |

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{JoinSide, NullEquality, Result};
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{Aggregate, Expr, LogicalPlan, Projection};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{Optimizer, OptimizerConfig, OptimizerRule};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::{CaseExpr, Column, Literal};
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_optimizer::optimizer::PhysicalOptimizer;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::empty::EmptyExec;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::joins::NestedLoopJoinExec;
use datafusion::physical_plan::joins::utils::JoinFilter;
use datafusion::physical_plan::limit::LocalLimitExec;
use datafusion::physical_plan::projection::{ProjectionExec, ProjectionExpr, remove_unnecessary_projections, try_embed_projection};
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, ExecutionPlanProperties, Partitioning, ReplaceChildrenOptions};

use super::conditions::{lists, may_fail, sides};
use super::false_keys;
use super::names::same_names;
use super::windows::window_limits::windows_of;

/// Rows that a sort may keep in memory; for more it sorts all.
const MAX_KEPT_ROWS: usize = 1_000_000;
/// Groups that an aggregate may keep for a sort above it; for more it keeps all, as the memory pool allows.
const MAX_KEPT_GROUPS: usize = 10_000;

pub(super) type Rule = Arc<dyn OptimizerRule + Send + Sync>;
type PhysicalRule = Arc<dyn PhysicalOptimizerRule + Send + Sync>;

/// DataFusion's rules for logical plans.
pub(crate) fn optimizer_rules() -> Vec<Rule> {
    let mut rules = Optimizer::new().rules;
    let all = [
        ("simplify_expressions", lists::apart as Careful),
        ("push_down_filter", push_down_filter),
        ("eliminate_cross_join", eliminate_cross_join),
        ("extract_equijoin_predicate", extract_equijoin_predicate),
        ("decorrelate_predicate_subquery", same_names::predicates),
        ("scalar_subquery_to_join", same_names::values),
        ("decorrelate_lateral_join", same_names::lateral),
        ("common_sub_expression_eliminate", common_parts),
        ("replace_distinct_aggregate", false_keys::unknown),
        ("eliminate_join", false_keys::unknown),
        ("eliminate_duplicated_expr", false_keys::unknown),
        ("optimize_projections", false_keys::unknown),
        ("eliminate_group_by_constant", fewer_groups),
        ("propagate_empty_relation", part_that_is_left),
    ];
    for (name, careful) in all {
        let rule = rules.iter_mut().find(|rule| rule.name() == name).expect("DataFusion has this rule");
        *rule = Arc::new(CarefulRule { rule: rule.clone(), careful });
    }
    rules
}

/// Its rules for physical plans.
pub(crate) fn physical_rules() -> Vec<PhysicalRule> {
    let mut rules = PhysicalOptimizer::new().rules;
    // By names goes `ProjectionExec::gather_filters_for_pushdown`. All filters that stay the same are where they belong already.
    rules.retain(|rule| rule.name() != "FilterPushdown");
    for rule in &mut rules {
        let careful: PhysicalRule = match rule.name() {
            "LimitAggregation" => Arc::new(FewGroups { rule: rule.clone() }),
            "ProjectionPushdown" => Arc::new(ComputedAbove { rule: rule.clone() }),
            "LimitPushdown" => Arc::new(FewKept { rule: rule.clone() }),
            _ => continue,
        };
        *rule = careful;
    }
    rules
}

type Careful = fn(&Rule, LogicalPlan, &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>>;

#[derive(Debug)]
struct CarefulRule {
    rule: Rule,
    careful: Careful,
}

impl OptimizerRule for CarefulRule {
    fn name(&self) -> &str {
        self.rule.name()
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        self.rule.apply_order()
    }

    fn rewrite(&self, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        (self.careful)(&self.rule, plan, config)
    }
}

fn push_down_filter(rule: &Rule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
    sides::columns_left(plan)?.transform_data(|plan| not_below_aggregates(rule, plan, config))
}

/// Conditions without columns stay above an aggregate that has a row for nothing; above grouping sets all do.
fn not_below_aggregates(rule: &Rule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
    let LogicalPlan::Filter(filter) = plan else { return rule.rewrite(plan, config) };
    // Filters above each other become one.
    let (mut below, mut predicates) = (filter.input.as_ref(), vec![&filter.predicate]);
    while let LogicalPlan::Filter(lower) = below {
        below = lower.input.as_ref();
        predicates.push(&lower.predicate);
    }
    let LogicalPlan::Aggregate(Aggregate { group_expr, .. }) = below else {
        return rule.rewrite(LogicalPlan::Filter(filter), config);
    };
    if group_expr.iter().any(|group| matches!(group, Expr::GroupingSet(_))) {
        return Ok(Transformed::no(LogicalPlan::Filter(filter)));
    }
    let is_constant = |term: &Expr| term.column_refs().is_empty();
    if !group_expr.is_empty() || !predicates.into_iter().flat_map(split_conjunction).any(is_constant) {
        return rule.rewrite(LogicalPlan::Filter(filter), config);
    }
    // Without groups there is nothing that the other conditions could go below either.
    Ok(Transformed::no(LogicalPlan::Filter(filter)))
}

/// Each part of the plan that has no join where NULL = NULL is looked at by itself.
fn eliminate_cross_join(rule: &Rule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
    let mut finds_null = false;
    plan.apply_with_subqueries(|step| {
        finds_null |= matches!(step, LogicalPlan::Join(join) if join.null_equality == NullEquality::NullEqualsNull);
        Ok(if finds_null { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
    })?;
    if !finds_null {
        return rule.rewrite(plan, config);
    }
    let plan = plan.map_children(|input| eliminate_cross_join(rule, input, config))?;
    if plan.transformed { plan.map_data(LogicalPlan::recompute_schema) } else { Ok(plan) }
}

fn extract_equijoin_predicate(rule: &Rule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
    match &plan {
        LogicalPlan::Join(join) if join.null_equality == NullEquality::NullEqualsNull => Ok(Transformed::no(plan)),
        _ => rule.rewrite(plan, config),
    }
}

fn fewer_groups(rule: &Rule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
    let is_cast = |group: &Expr| matches!(group, Expr::Cast(_) | Expr::TryCast(_));
    match &plan {
        LogicalPlan::Aggregate(aggregate) if aggregate.group_expr.iter().any(is_cast) => Ok(Transformed::no(plan)),
        _ => rule.rewrite(plan, config),
    }
}

/// A UNION of which one part has rows is that part, with its columns taken by their places.
fn part_that_is_left(rule: &Rule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
    let LogicalPlan::Union(union) = &plan else { return rule.rewrite(plan, config) };
    let may_have_rows = |part: &&Arc<LogicalPlan>| !matches!(part.as_ref(), LogicalPlan::EmptyRelation(empty) if !empty.produce_one_row);
    let [part] = union.inputs.iter().filter(may_have_rows).collect::<Vec<_>>()[..] else { return rule.rewrite(plan, config) };
    if *part.schema() == union.schema {
        return rule.rewrite(plan, config);
    }
    let columns = part.schema().iter().zip(union.schema.iter());
    let columns = columns.map(|(column, (table, field))| Expr::from(column).alias_qualified(table.cloned(), field.name())).collect();
    Ok(Transformed::yes(LogicalPlan::Projection(Projection::try_new_with_schema(columns, part.clone(), union.schema.clone())?)))
}

/// The rule goes through the whole plan by itself.
fn common_parts(rule: &Rule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
    may_fail::failing_last(plan)?.transform_data(|plan| rule.rewrite(plan, config))
}

/// Aggregates keep as many groups as a sort above asks for only where these are few, no floats, and come to it as they are.
#[derive(Debug)]
struct FewGroups {
    rule: PhysicalRule,
}

impl PhysicalOptimizerRule for FewGroups {
    fn name(&self) -> &str {
        self.rule.name()
    }

    fn schema_check(&self) -> bool {
        self.rule.schema_check()
    }

    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        let goes_wrong = plan.exists(|step| {
            if let Some(sort) = step.downcast_ref::<SortExec>() {
                return Ok(sort.fetch().is_some_and(|groups| groups > MAX_KEPT_GROUPS));
            }
            if let Some(projection) = step.downcast_ref::<ProjectionExec>() {
                return Ok(reuses_a_name(projection));
            }
            let Some(aggregate) = step.downcast_ref::<AggregateExec>() else { return Ok(!windows_of(step).is_empty()) };
            let schema = aggregate.input_schema();
            let groups = aggregate.group_expr().expr().iter().filter_map(|(group, _)| group.data_type(&schema).ok());
            let extreme = aggregate.get_minmax_desc().map(|(value, _)| value.data_type().clone());
            Ok(groups.chain(extreme).any(|kind| kind.is_floating()))
        })?;
        if goes_wrong { Ok(plan) } else { self.rule.optimize(plan, config) }
    }
}

/// Whether a projection gives something the name that another column has below it: `100 - v AS v`.
fn reuses_a_name(projection: &ProjectionExec) -> bool {
    let is_new = |made: &&ProjectionExpr| made.expr.downcast_ref::<Column>().is_none_or(|column| column.name() != made.alias);
    let names: HashSet<&str> = projection.expr().iter().filter(is_new).map(|made| made.alias.as_str()).collect();
    let mut below = projection.input();
    // An aggregate's columns are the last that the rule looks at.
    while !below.schema().fields().iter().any(|field| names.contains(field.name().as_str())) {
        match below.children()[..] {
            [input] if !below.is::<AggregateExec>() => below = input,
            _ => return false,
        }
    }
    true
}

/// Projections that compute stay above what leaves rows out.
#[derive(Debug)]
struct ComputedAbove {
    rule: PhysicalRule,
}

impl PhysicalOptimizerRule for ComputedAbove {
    fn name(&self) -> &str {
        self.rule.name()
    }

    fn schema_check(&self) -> bool {
        self.rule.schema_check()
    }

    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = plan.transform_up(|step| {
            let filter = step.downcast_ref::<NestedLoopJoinExec>().and_then(NestedLoopJoinExec::filter);
            match filter.is_some_and(|filter| !chooses(filter)) {
                true => self.alone(step, config).map(Transformed::yes),
                false => Ok(Transformed::no(step)),
            }
        })?;
        Ok(plan.data.transform_down(projected)?.data)
    }
}

impl ComputedAbove {
    /// What the rule makes of a join without its inputs: what the condition says of one of them is computed below.
    fn alone(&self, join: Arc<dyn ExecutionPlan>, config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        let inputs: Vec<_> = join.children().into_iter().cloned().collect();
        let hidden = inputs.iter().map(|input| Arc::new(EmptyExec::new(input.schema())) as Arc<dyn ExecutionPlan>).collect();
        let join = join.replace_children(hidden, ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute))?;
        let mut inputs = inputs.into_iter();
        let shown = self.rule.optimize(join, config)?.transform_up(|step| {
            Ok(match step.is::<EmptyExec>() {
                true => Transformed::yes(inputs.next().expect("a join has as many inputs as before")),
                false => Transformed::no(step),
            })
        })?;
        Ok(shown.data)
    }
}

/// Whether a condition has a CASE over both inputs: it says for which rows its parts are computed.
fn chooses(filter: &JoinFilter) -> bool {
    let is_of = |part: &Arc<dyn PhysicalExpr>, side: JoinSide| {
        collect_columns(part).iter().any(|column| filter.column_indices()[column.index()].side == side)
    };
    let chooses = |part: &Arc<dyn PhysicalExpr>| part.is::<CaseExpr>() && is_of(part, JoinSide::Left) && is_of(part, JoinSide::Right);
    filter.expression().exists(|part| Ok(chooses(part))).unwrap_or(true)
}

/// A projection where it belongs: only the choice of columns goes below what leaves rows out.
fn projected(step: Arc<dyn ExecutionPlan>) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let Some(projection) = step.downcast_ref::<ProjectionExec>() else { return Ok(Transformed::no(step)) };
    let computes = projection.expr().iter().any(|column| !column.expr.is::<Column>() && !column.expr.is::<Literal>());
    let filter = projection.input().downcast_ref::<FilterExec>();
    let stays = match filter {
        // Of a filter that chooses columns itself DataFusion would take others.
        Some(filter) => computes || filter.projection().is_some() || loses_the_spread(projection),
        None => computes && projection.input().fetch().is_some(),
    };
    if !stays {
        return remove_unnecessary_projections(step);
    }
    let narrower = match filter {
        Some(filter) => try_embed_projection(projection, filter)?.filter(|narrower| narrower.schema() == projection.schema()),
        None => None,
    };
    Ok(narrower.map_or_else(|| Transformed::no(step), Transformed::yes))
}

/// Whether a projection leaves out a column by which the rows of its input are spread. Above a filter that may be made up for by one that
/// is equal to it; below it not, and the plan would be refused.
fn loses_the_spread(projection: &ProjectionExec) -> bool {
    let Partitioning::Hash(keys, _) = projection.input().output_partitioning() else { return false };
    keys.iter().any(|key| projection.expr().iter().all(|column| !column.expr.eq(key)))
}

/// Sorts whose limit is large sort all, and what is too much is cut off.
#[derive(Debug)]
struct FewKept {
    rule: PhysicalRule,
}

impl PhysicalOptimizerRule for FewKept {
    fn name(&self) -> &str {
        self.rule.name()
    }

    fn schema_check(&self) -> bool {
        self.rule.schema_check()
    }

    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = self.rule.optimize(plan, config)?.transform_up(|step| {
            Ok(match step.downcast_ref::<SortExec>().map(|sort| (sort, sort.fetch())) {
                Some((sort, Some(rows))) if rows > MAX_KEPT_ROWS => {
                    Transformed::yes(Arc::new(LocalLimitExec::new(Arc::new(sort.with_fetch(None)), rows)) as Arc<dyn ExecutionPlan>)
                }
                _ => Transformed::no(step),
            })
        })?;
        Ok(plan.data)
    }
}
