//! Makes the decorrelation of subqueries safe against name collisions and regrouping.
//!
//! DataFusion 55.2 turns a correlated subquery into a join and pulls the correlated columns up to
//! it. There the subquery is a single relation, so two columns with the same name become one
//! (datafusion-optimizer, `PullUpCorrelatedExpr`):
//!
//! ```sql
//! WITH t(x) AS (VALUES (1), (2))
//! SELECT x FROM t p WHERE EXISTS (SELECT 1 FROM t a, t b WHERE a.x = p.x AND b.x = p.x + 1)
//! -- correct: 1
//! -- stock: no rows
//! ```
//!
//! Here the columns get unique aliases first. That is not possible inside a nested subquery, so
//! such statements are rejected. DataFusion also cannot pull a column up through an aliased
//! subquery, which is therefore replaced by a projection.
//!
//! An aggregate above the correlated predicate is grouped by the pulled-up values, so that each
//! outer row finds its own group. DataFusion pulls up the bare column even when an expression over
//! it is compared: `WHERE t.time::date = p.time::date` would yield one group per timestamp. The
//! whole operand of `=` is therefore aliased, and other comparisons below an aggregate are
//! rejected.
//!
//! Predicates are also pulled up past window functions, which would then see the rows for all outer
//! rows at once. This is rejected unless `PARTITION BY` separates them.
//!
//! Further cases:
//!
//! ```sql
//! -- An aliased subquery.
//! WITH t(k, v) AS (VALUES (1, 2))
//! SELECT (SELECT count(*) FROM (SELECT v FROM t q WHERE q.k = p.k) z) FROM t p
//! -- correct: 1
//! -- stock: error: No field named z.k
//!
//! -- An expression over the correlated column.
//! WITH t(x) AS (VALUES (1.1), (1.2))
//! SELECT (SELECT count(*) FROM t q WHERE q.x::INT = p.x::INT) FROM t p
//! -- correct: 2; 2
//! -- stock: 1; 1; 1; 1
//!
//! -- A window function above the correlated predicate.
//! WITH t(x) AS (VALUES (1), (2))
//! SELECT n FROM t p, LATERAL (SELECT count(*) OVER () AS n FROM t q WHERE q.x = p.x) l
//! -- correct: 1; 1
//! -- stock: 2; 2
//! ```

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, JoinType, Result, plan_err};
use datafusion::logical_expr::expr::{Cast, Exists, InSubquery};
use datafusion::logical_expr::utils::{conjunction, split_conjunction, split_conjunction_owned};
use datafusion::logical_expr::{
    Aggregate, BinaryExpr, Expr, ExprSchemable, Filter, LogicalPlan, Operator, Projection,
    Subquery, Window, lit,
};
use datafusion::optimizer::OptimizerConfig;

use crate::walk::{WalkPlan, WalkTree};
use crate::workarounds::LogicalRule;
use crate::workarounds::ordering::ordering_barrier;
use crate::workarounds::subquery::count_bug::{self, SubqueryUsage, correlated_terms};

/// Prefix of the generated aliases. The control character keeps them distinct from user-written
/// names.
const ALIAS_PREFIX: &str = "\u{1}correlated";

/// Wraps `decorrelate_predicate_subquery`, the rule that turns `EXISTS` and `IN` into joins.
pub(crate) fn decorrelate_predicates(
    rule: &LogicalRule,
    plan: LogicalPlan,
    config: &dyn OptimizerConfig,
) -> Result<Transformed<LogicalPlan>> {
    let mut has_subqueries = false;
    // Rewrite nested subqueries first, because the rule descends into them on its own.
    let rewritten = plan.map_subqueries_dyn(|subquery| {
        has_subqueries = true;
        subquery.transform_down_dyn(|plan_node| decorrelate_predicates(rule, plan_node, config))
    })?;

    match rewritten.data {
        LogicalPlan::Filter(mut filter) if has_subqueries => {
            let predicate = filter.predicate.transform_down_dyn(|mut expr| {
                let (Expr::Exists(Exists { subquery, .. })
                | Expr::InSubquery(InSubquery { subquery, .. })) = &mut expr
                else {
                    return Ok(Transformed::no(expr));
                };
                count_bug::ensure_no_count_bug(&subquery.subquery, SubqueryUsage::Predicate)?;
                // Duplicate rows do not matter here, so a `DISTINCT` may get additional groups.
                let is_changed = alias_correlated_columns(
                    subquery,
                    |aggregate| !aggregate.aggr_expr.is_empty(),
                    config,
                )?;
                Ok(Transformed::new_transformed(expr, is_changed))
            })?;
            filter.predicate = predicate.data;
            rule.rewrite(LogicalPlan::Filter(filter), config)
        }
        plan => rule.rewrite(plan, config),
    }
}

/// Wraps `scalar_subquery_to_join`.
pub(crate) fn decorrelate_scalar(
    rule: &LogicalRule,
    plan: LogicalPlan,
    config: &dyn OptimizerConfig,
) -> Result<Transformed<LogicalPlan>> {
    let plan = plan.map_subqueries_dyn(|mut expr| {
        let LogicalPlan::Subquery(subquery) = &mut expr else {
            return Ok(Transformed::no(expr));
        };
        count_bug::ensure_no_count_bug(&subquery.subquery, SubqueryUsage::Scalar)?;
        let has_several_values = splits_groups(&subquery.subquery, has_uncorrelated_group_key);
        let is_changed = alias_correlated_columns(subquery, |_| true, config)?;
        if has_several_values {
            return plan_err!(
                "a correlated scalar subquery can use GROUP BY or DISTINCT only on expressions \
                 that it compares with the outer query; remove the others"
            );
        }
        Ok(Transformed::new_transformed(expr, is_changed))
    })?;
    rule.rewrite(plan.data, config)
}

/// Wraps `decorrelate_lateral_join`.
pub(crate) fn decorrelate_lateral(
    rule: &LogicalRule,
    mut plan: LogicalPlan,
    config: &dyn OptimizerConfig,
) -> Result<Transformed<LogicalPlan>> {
    let LogicalPlan::Join(join) = &mut plan else {
        return rule.rewrite(plan, config);
    };

    let output_schema = join.schema.clone();
    if let Some(subquery) = as_lateral_subquery(&mut join.right) {
        count_bug::ensure_no_count_bug(
            &subquery.subquery,
            if join.join_type == JoinType::Left {
                SubqueryUsage::Scalar
            } else {
                SubqueryUsage::InnerLateral
            },
        )?;
        alias_correlated_columns(subquery, |_| true, config)?;
        // `USING` keys are stored in `on`, which the rule ignores (datafusion-optimizer 55.2).
        if !subquery.outer_ref_columns.is_empty() {
            let equalities = join.on.drain(..).map(|(left, right)| left.eq(right));
            join.filter = conjunction(equalities.chain(join.filter.take()));
        }
    }

    // Project away the columns that were pulled up for the join.
    rule.rewrite(plan, config)?.map_data(|joined| {
        if joined.schema().fields().len() > output_schema.fields().len() {
            Projection::try_new(
                output_schema
                    .columns()
                    .into_iter()
                    .map(Expr::Column)
                    .collect(),
                Arc::new(joined),
            )
            .map(LogicalPlan::Projection)
        } else {
            Ok(joined)
        }
    })
}

/// Returns the subquery if the right side of a join is `LATERAL`.
pub(crate) fn as_lateral_subquery(right: &mut Arc<LogicalPlan>) -> Option<&mut Subquery> {
    match Arc::make_mut(right) {
        LogicalPlan::Subquery(subquery) => Some(subquery),
        LogicalPlan::SubqueryAlias(alias) => match Arc::make_mut(&mut alias.input) {
            LogicalPlan::Subquery(subquery) => Some(subquery),
            _ => None,
        },
        _ => None,
    }
}

/// Gives the correlated columns unique aliases if names would collide or an aggregate selected by
/// `is_relevant` would be regrouped. Returns whether the subquery changed.
fn alias_correlated_columns(
    subquery: &mut Subquery,
    is_relevant: fn(&Aggregate) -> bool,
    config: &dyn OptimizerConfig,
) -> Result<bool> {
    let inlined = inline_subquery_aliases(subquery.subquery.as_ref().clone())?;
    if !inlined.transformed
        && find_name_collision(&inlined.data)?.is_none()
        && !splits_groups(&inlined.data, is_relevant)
    {
        return Ok(false);
    }

    let plan = inlined
        .data
        .transform_down_dyn(|plan_node| match plan_node {
            LogicalPlan::Filter(filter) if filter.predicate.contains_outer() => {
                alias_filter_operands(filter, config).map(Transformed::yes)
            }
            _ if accepts_pulled_up_columns(&plan_node) => Ok(Transformed::no(plan_node)),
            _ => Ok(Transformed::new(plan_node, false, TreeNodeRecursion::Jump)),
        })?;

    if let Some(name) = find_name_collision(&plan.data)? {
        return plan_err!(
            "correlated subquery has two columns named {name}; compare them with the outer query \
             in the subquery's own WHERE clause, not in a nested subquery"
        );
    }
    if splits_groups(&plan.data, is_relevant) {
        return plan_err!(
            "a correlated subquery with an aggregate, GROUP BY or DISTINCT can refer to the \
             outer query only with = in its own WHERE clause; otherwise join the tables and group \
             the result"
        );
    }

    subquery.subquery = Arc::new(plan.data);
    Ok(true)
}

/// Returns whether decorrelation adds pulled-up columns to this node's output. Other nodes keep
/// their schema.
fn accepts_pulled_up_columns(plan_node: &LogicalPlan) -> bool {
    use LogicalPlan::{Aggregate, Distinct, Filter, Limit, Projection, Sort};
    matches!(
        plan_node,
        Projection(_) | Aggregate(_) | Filter(_) | Sort(_) | Limit(_) | Distinct(_)
    )
}

/// Replaces a subquery alias by an equivalent projection if the subquery is correlated on a column
/// that it does not output.
fn inline_subquery_aliases(plan_node: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    if !accepts_pulled_up_columns(&plan_node) && !matches!(plan_node, LogicalPlan::SubqueryAlias(_))
    {
        return Ok(Transformed::no(plan_node));
    }

    plan_node
        .map_children_dyn(inline_subquery_aliases)?
        .transform_data(|plan_node| {
            let LogicalPlan::SubqueryAlias(table) = &plan_node else {
                return Ok(Transformed::no(plan_node));
            };
            if pulled_up_columns(&table.input, &mut None)?
                .iter()
                .all(|column| table.input.schema().has_column(column))
            {
                return Ok(Transformed::no(plan_node));
            }

            let columns = table
                .input
                .schema()
                .columns()
                .into_iter()
                .zip(table.schema.columns());
            let aliased = columns.map(|(input_column, output_column)| {
                Expr::Column(input_column)
                    .alias_qualified(output_column.relation, output_column.name)
            });
            Ok(Transformed::yes(LogicalPlan::Projection(
                Projection::try_new(aliased.collect(), table.input.clone())?,
            )))
        })
}

/// Inserts a projection below the filter that aliases the inner operands of its correlated terms:
/// the whole operand for `=`, otherwise each column. Uncorrelated terms move below the projection,
/// so that nothing is computed for the rows they exclude.
fn alias_filter_operands(filter: Filter, config: &dyn OptimizerConfig) -> Result<LogicalPlan> {
    let mut columns: Vec<Expr> = filter
        .input
        .schema()
        .columns()
        .into_iter()
        .map(Expr::Column)
        .collect();

    let (correlated, uncorrelated): (Vec<Expr>, Vec<Expr>) =
        split_conjunction_owned(filter.predicate)
            .into_iter()
            .partition(|term| term.contains_outer());
    let input = match conjunction(uncorrelated) {
        Some(uncorrelated) => Arc::new(LogicalPlan::Filter(Filter::try_new(
            uncorrelated,
            filter.input,
        )?)),
        None => filter.input,
    };

    let mut add_alias = |expr: Expr| {
        let name = config.alias_generator().next(ALIAS_PREFIX);
        columns.push(expr.alias(&name));
        Expr::Column(Column::from_name(name))
    };
    let mut terms = Vec::with_capacity(correlated.len());
    for term in correlated {
        let sides = as_correlated_equality(&term)
            .map(|(inner_expr, other)| (inner_expr.clone(), other.clone()));
        terms.push(match sides {
            Some((inner_expr, other)) => add_alias(inner_expr).eq(other),
            // The term refers only to the outer query.
            None if !term.any_column_refs() => add_alias(lit(true)).eq(term),
            None => {
                let renamed = term.transform_up_dyn(|expr| match expr {
                    Expr::Column(_) => Ok(Transformed::yes(add_alias(expr))),
                    _ => Ok(Transformed::no(expr)),
                })?;
                renamed.data
            }
        });
    }

    let below = LogicalPlan::Projection(Projection::try_new(columns, input)?);
    let predicate = conjunction(terms).expect("the filter has a correlated term");
    Ok(LogicalPlan::Filter(Filter::try_new(
        predicate,
        Arc::new(below),
    )?))
}

/// Returns `(inner, outer)` if `term` is an equality, in either order, between an expression
/// without outer references and one without inner columns.
pub(crate) fn as_correlated_equality(term: &Expr) -> Option<(&Expr, &Expr)> {
    let Expr::BinaryExpr(BinaryExpr {
        left,
        op: Operator::Eq,
        right,
    }) = term
    else {
        return None;
    };
    let are_separated =
        |inner_expr: &Expr, other: &Expr| !inner_expr.contains_outer() && !other.any_column_refs();
    let left = left.as_ref();
    let right = right.as_ref();
    if are_separated(left, right) {
        Some((left, right))
    } else {
        are_separated(right, left).then_some((right, left))
    }
}

/// Returns whether an aggregate selected by `is_relevant` would produce several groups per outer
/// row, or could not be decorrelated at all.
fn splits_groups(plan_node: &LogicalPlan, is_relevant: fn(&Aggregate) -> bool) -> bool {
    let is_split = match plan_node {
        // The correlated terms of a `LATERAL` belong to its own join.
        LogicalPlan::Subquery(_) => return false,
        LogicalPlan::Aggregate(aggregate) if is_relevant(aggregate) => {
            let terms = correlated_terms(&aggregate.input);
            terms.into_iter().any(|(term, schema)| {
                !matches_single_value(term, schema) && !groups_by_term_columns(aggregate, term)
            })
        }
        _ => false,
    };
    is_split
        || plan_node
            .inputs()
            .into_iter()
            .any(|input| splits_groups(input, is_relevant))
}

/// Returns whether, for any outer row, `term` holds for at most one value of the inner column.
fn matches_single_value(term: &Expr, schema: &DFSchema) -> bool {
    match as_correlated_equality(term) {
        Some((Expr::Column(_), _)) => true,
        Some((Expr::Cast(Cast { expr, field }), _)) => {
            let is_column = matches!(**expr, Expr::Column(_));
            is_column
                && expr
                    .get_type(schema)
                    .is_ok_and(|from| ordering_barrier::is_injective_cast(&from, field.data_type()))
        }
        _ => false,
    }
}

/// Returns whether a `DISTINCT`, or a `GROUP BY` without aggregate functions, already groups by all
/// columns of `term`. Pulling them up then adds no groups.
fn groups_by_term_columns(aggregate: &Aggregate, term: &Expr) -> bool {
    let is_grouped = |column: &Column| {
        aggregate
            .group_expr
            .iter()
            .any(|group| matches!(group, Expr::Column(inner_expr) if inner_expr == column))
    };
    aggregate.aggr_expr.is_empty() && term.column_refs().into_iter().all(is_grouped)
}

/// Returns whether an aggregate has a group key that is not directly equated with the outer query.
fn has_uncorrelated_group_key(aggregate: &Aggregate) -> bool {
    let terms = correlated_terms(&aggregate.input);
    let is_compared = |group: &Expr| {
        terms.iter().any(|(term, _)| {
            as_correlated_equality(term).is_some_and(|(inner_expr, _)| inner_expr == group)
        })
    };
    !aggregate.group_expr.iter().all(is_compared)
}

/// Returns a name that two columns would share after decorrelation.
fn find_name_collision(subquery: &LogicalPlan) -> Result<Option<String>> {
    let mut name = None;
    let columns = pulled_up_columns(subquery, &mut name)?;
    Ok(name.or_else(|| find_shared_name(&columns, subquery, |a, b| a != b)))
}

/// Returns the columns that decorrelation pulls up out of a node. Sets `collision` to the first
/// conflicting name found at or below it.
fn pulled_up_columns(
    plan_node: &LogicalPlan,
    collision: &mut Option<String>,
) -> Result<Vec<Column>> {
    let mut columns = Vec::new();
    // The columns of a `LATERAL` are pulled up only to its own join.
    if matches!(plan_node, LogicalPlan::Subquery(_)) {
        return Ok(columns);
    }

    for input in plan_node.inputs() {
        columns.extend(pulled_up_columns(input, collision)?);
    }

    match plan_node {
        LogicalPlan::Filter(filter) => {
            let terms = split_conjunction(&filter.predicate)
                .into_iter()
                .filter(|term| term.contains_outer());
            columns.extend(terms.flat_map(Expr::column_refs).cloned());
        }
        LogicalPlan::Projection(_) | LogicalPlan::Aggregate(_) => {
            // A schema cannot contain both `x` and `a.x`.
            let differs_in_qualification =
                |a: &Column, b: &Column| a.relation.is_none() != b.relation.is_none();
            *collision = collision
                .take()
                .or_else(|| find_shared_name(&columns, plan_node, differs_in_qualification));
        }
        LogicalPlan::SubqueryAlias(table) => {
            *collision = collision
                .take()
                .or_else(|| find_shared_name(&columns, &table.input, |a, b| a != b));
            columns
                .iter_mut()
                .for_each(|column| column.relation = Some(table.alias.clone()));
        }
        LogicalPlan::Window(window)
            if !columns.iter().all(|column| partitions_by(window, column)) =>
        {
            return plan_err!(
                "a window function cannot be applied after the correlated predicate of a \
                 subquery; add all correlated columns to its PARTITION BY"
            );
        }
        _ => {}
    }
    Ok(columns)
}

/// Returns whether every window function partitions by `column`, so that a predicate on it keeps or
/// removes whole partitions.
fn partitions_by(window: &Window, column: &Column) -> bool {
    let key = Expr::Column(column.clone());
    let omits_key = |expr: &Expr| matches!(expr, Expr::WindowFunction(call) if !call.params.partition_by.contains(&key));
    !window.window_expr.iter().any(|function| {
        function
            .exists_dyn(|expr| Ok(omits_key(expr)))
            .unwrap_or(true)
    })
}

/// Returns a name that one of `columns` shares with another of them or with a column of `table`,
/// counting only pairs for which `conflicts` holds.
fn find_shared_name(
    columns: &[Column],
    table: &LogicalPlan,
    conflicts: impl Fn(&Column, &Column) -> bool,
) -> Option<String> {
    if columns.is_empty() {
        return None;
    }
    let others = table.schema().columns();
    let is_shared = |&column: &&Column| {
        others
            .iter()
            .chain(columns)
            .any(|other| other.name == column.name && conflicts(other, column))
    };
    columns
        .iter()
        .find(is_shared)
        .map(|column| column.name.clone())
}
