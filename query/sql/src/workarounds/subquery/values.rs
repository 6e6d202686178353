//! Uncorrelated `EXISTS` and `IN (SELECT …)` as values. DataFusion 55.3 plans them only in filters:
//!
//! ```sql
//! SELECT 1 IN (SELECT x FROM (VALUES (1)) t(x))
//! -- correct: true
//! -- stock: error: Physical plan does not support logical expression
//! ```
//!
//! Both become scalar subqueries, which are evaluated first. That of `IN` returns a list, which
//! [`expand_list`] turns into the items of an ordinary `IN`.

use std::sync::Arc;

use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::functions_aggregate::expr_fn::array_agg;
use datafusion::logical_expr::expr::{Exists, InList, InSubquery, SetQuantifier};
use datafusion::logical_expr::utils::{conjunction, split_conjunction};
use datafusion::logical_expr::{
    Expr, Filter, JoinType, LogicalPlan, Operator, Subquery, lit, not, scalar_subquery,
};

use super::not_in::{aliased_output, is_non_empty};
use crate::expr_util::rewrite_node_exprs;
use crate::walk::{WalkPlan, WalkTree};

/// The name of the list of a subquery's values. No user can write its control character.
const LIST_ALIAS: &str = "\u{1}subquery_values";
/// Maximum number of distinct values in such a list.
const MAX_VALUES: usize = 10_000;

/// Rewrites the subquery predicates outside of filters.
pub fn rewrite_subquery_values(plan: LogicalPlan) -> Result<LogicalPlan> {
    let plan = plan.transform_up_with_subqueries_dyn(|node| match node {
        LogicalPlan::Filter(_) => Ok(Transformed::no(node)),
        // As a filter, the condition has no limit on its values.
        LogicalPlan::Join(mut join) if join.join_type == JoinType::Inner => {
            let Some(condition) = join.filter.take_if(|condition| has_predicate(condition)) else {
                return Ok(Transformed::no(LogicalPlan::Join(join)));
            };
            let filter = Filter::try_new(condition, Arc::new(LogicalPlan::Join(join)))?;
            Ok(Transformed::yes(LogicalPlan::Filter(filter)))
        }
        _ => filter_optional_input(node)?.transform_data(|node| {
            rewrite_node_exprs(node, |expr| expr.transform_up_dyn(rewrite_value))
        }),
    })?;
    Ok(plan.data)
}

/// Moves the subquery predicates of an outer join that concern only its optional input there.
fn filter_optional_input(node: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    let LogicalPlan::Join(mut join) = node else {
        return Ok(Transformed::no(node));
    };
    let (input, condition) = match (join.join_type, &join.filter) {
        (JoinType::Left, Some(condition)) => (&mut join.right, condition),
        (JoinType::Right, Some(condition)) => (&mut join.left, condition),
        _ => return Ok(Transformed::no(LogicalPlan::Join(join))),
    };

    let is_movable = |term: &Expr| {
        let is_correlated = term.exists_dyn(|part| {
            Ok(matches!(part, Expr::Exists(Exists { subquery, .. })
                | Expr::InSubquery(InSubquery { subquery, .. })
                if !subquery.outer_ref_columns.is_empty()))
        });
        let mut columns = term.column_refs().into_iter();
        has_predicate(term)
            && matches!(is_correlated, Ok(false))
            && columns.all(|column| input.schema().has_column(column))
    };
    let terms = split_conjunction(condition).into_iter().cloned();
    let (moved, kept): (Vec<Expr>, Vec<Expr>) = terms.partition(is_movable);
    let Some(moved) = conjunction(moved) else {
        return Ok(Transformed::no(LogicalPlan::Join(join)));
    };

    *input = Arc::new(LogicalPlan::Filter(Filter::try_new(moved, input.clone())?));
    join.filter = Some(conjunction(kept).unwrap_or(lit(true)));
    Ok(Transformed::yes(LogicalPlan::Join(join)))
}

fn has_predicate(condition: &Expr) -> bool {
    let is_predicate = |part: &Expr| {
        matches!(
            part,
            Expr::Exists(_) | Expr::InSubquery(_) | Expr::SetComparison(_)
        )
    };
    matches!(
        condition.exists_dyn(|part| Ok(is_predicate(part))),
        Ok(true)
    )
}

fn rewrite_value(value: Expr) -> Result<Transformed<Expr>> {
    let is_uncorrelated = |subquery: &Subquery| subquery.outer_ref_columns.is_empty();
    let (test, negated) = match value {
        Expr::Exists(Exists { subquery, negated }) if is_uncorrelated(&subquery) => {
            let rows = Arc::unwrap_or_clone(subquery.subquery);
            (is_non_empty(rows.into(), Vec::new())?, negated)
        }
        Expr::InSubquery(InSubquery {
            expr,
            subquery,
            negated,
        }) if is_uncorrelated(&subquery) => (is_among(*expr, &subquery)?, negated),
        Expr::SetComparison(set) => match (set.op, set.quantifier) {
            (Operator::Eq, SetQuantifier::Any) | (Operator::NotEq, SetQuantifier::All)
                if is_uncorrelated(&set.subquery) =>
            {
                (
                    is_among(*set.expr, &set.subquery)?,
                    set.op == Operator::NotEq,
                )
            }
            _ => {
                return plan_err!(
                    "this comparison with ANY or ALL is only supported in WHERE; compare with an \
                     aggregate, as in x > (SELECT min(y) …)"
                );
            }
        },
        other => return Ok(Transformed::no(other)),
    };
    Ok(Transformed::yes(if negated { not(test) } else { test }))
}

fn is_among(value: Expr, subquery: &Subquery) -> Result<Expr> {
    let (column, rows) = aliased_output(subquery)?;
    let list = rows
        .distinct()?
        .limit(0, Some(MAX_VALUES + 1))?
        .aggregate(Vec::<Expr>::new(), [array_agg(column).alias(LIST_ALIAS)])?;
    Ok(value.in_list(vec![scalar_subquery(Arc::new(list.build()?))], false))
}

/// Returns the subquery for the items of `test`, if [`rewrite_subquery_values`] has created it.
pub fn list_subquery(test: &InList) -> Option<&Subquery> {
    let [Expr::ScalarSubquery(list)] = &test.list[..] else {
        return None;
    };
    (list.subquery.schema().field(0).name() == LIST_ALIAS).then_some(list)
}

/// Returns `test` with the items of `list`, the result of its [`list_subquery`].
pub fn expand_list(test: InList, list: &ScalarValue) -> Result<Expr> {
    let mut items = match list {
        ScalarValue::List(list) => ScalarValue::convert_array_to_scalar_vec(&**list)?,
        _ => Vec::new(),
    };
    let items = items.pop().flatten().unwrap_or_default();
    if items.len() > MAX_VALUES {
        return plan_err!(
            "outside of WHERE, the subquery of IN can have at most {MAX_VALUES} distinct values; \
             use a LEFT JOIN instead"
        );
    }
    if items.is_empty() {
        return Ok(lit(test.negated));
    }
    Ok(test
        .expr
        .in_list(items.into_iter().map(lit).collect(), test.negated))
}
