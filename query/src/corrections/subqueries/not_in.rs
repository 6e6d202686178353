//! `IN`, `EXISTS`, `ANY` and `ALL` with a subquery, where DataFusion's joins know less than SQL.
//!
//! Of `x IN (SELECT …)` DataFusion makes a mark, which is true or false and never NULL as in SQL: rows would come that must not. So the
//! subquery is also asked whether it has any without a value, and any at all. Alone in a conjunction it becomes a join that knows NULL,
//! but for one column only: where it depends on what is around it, or `x` is the same for all rows, it is asked in other words there too.
//!
//! What a subquery says of the rows around it goes up to the join, past whatever is above it. A step that looks at all its rows at once
//! would then see those of every row around it: of an aggregate's one row a comparison is made, the others are refused.
//!
//! Columns are told apart by their names. What a subquery gives has one that nothing around it can have: else `v >= ALL (SELECT v …)` would
//! compare each row with itself. Where its condition on the rows around it has a column of the same name too, it is refused.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, ExprSchema, Result, ScalarValue, plan_err};
use datafusion::functions_aggregate::expr_fn::count;
use datafusion::logical_expr::expr::{Cast, Exists, InList, InSubquery};
use datafusion::logical_expr::utils::{conjunction, disjunction, split_conjunction_owned};
use datafusion::logical_expr::{
    BinaryExpr, Expr, FetchType, LogicalPlan, LogicalPlanBuilder, Operator, SkipType, Subquery, lit, not, scalar_subquery, when,
};

use crate::expressions::changed;

/// What a subquery's column is called where it is compared; names that are written have no control character.
const GIVEN: &str = "\u{1}given";

/// Values of a list that are compared one by one.
const MAX_ONE_BY_ONE: usize = 100;

/// The plan with filters that are true only where SQL has them true.
pub(crate) fn with_nulls(plan: LogicalPlan) -> Result<LogicalPlan> {
    let change = |part| of_its_own_name(part)?.transform_data(one_by_one);
    let plan = plan.transform_up_with_subqueries(|step| changed(step, |expression| expression.transform_up(change)))?.data;
    let plan = plan.transform_up_with_subqueries(|step| {
        let LogicalPlan::Filter(mut filter) = step else { return Ok(Transformed::no(step)) };
        if !filter.predicate.exists(|part| Ok(matches!(part, Expr::InSubquery(_) | Expr::Exists(_) | Expr::InList(_))))? {
            return Ok(Transformed::no(LogicalPlan::Filter(filter)));
        }
        let schema = filter.input.schema().clone();
        let predicate = filter.predicate.transform_down(in_other_words)?.data;
        let terms = split_conjunction_owned(predicate)
            .into_iter()
            .map(|term| if is_join_with_nulls(&term) { Ok(term) } else { asked(term, true, &schema) });
        filter.predicate = conjunction(terms.collect::<Result<Vec<_>>>()?).expect("a filter has a term");
        Ok(Transformed::yes(LogicalPlan::Filter(filter)))
    })?;
    Ok(plan.data)
}

/// Gives what ANY and ALL compare with a name of its own.
fn of_its_own_name(part: Expr) -> Result<Transformed<Expr>> {
    let Expr::SetComparison(mut compared) = part else { return Ok(Transformed::no(part)) };
    refuse_same_names(&compared.expr, &compared.subquery)?;
    compared.subquery.subquery = Arc::new(rows(&compared.subquery)?.1.build()?);
    Ok(Transformed::yes(Expr::SetComparison(compared)))
}

/// Compares with what is another value in each row by itself: DataFusion takes two lists for sets of what is written in them.
fn one_by_one(part: Expr) -> Result<Transformed<Expr>> {
    let Expr::InList(InList { expr, list, negated }) = part else { return Ok(Transformed::no(part)) };
    let (constants, others): (Vec<Expr>, Vec<Expr>) = list.into_iter().partition(is_same_for_all);
    // Of more, as many terms within each other would be too deep to be planned.
    if others.is_empty() || others.len() > MAX_ONE_BY_ONE || expr.is_volatile() {
        let list = constants.into_iter().chain(others).collect();
        return Ok(Transformed::no(Expr::InList(InList { expr, list, negated })));
    }
    let compared = |value: Expr| if negated { expr.as_ref().clone().not_eq(value) } else { expr.as_ref().clone().eq(value) };
    let mut terms: Vec<Expr> = others.into_iter().map(compared).collect();
    if !constants.is_empty() {
        terms.push(expr.as_ref().clone().in_list(constants, negated));
    }
    let all = if negated { conjunction(terms) } else { disjunction(terms) };
    Ok(Transformed::yes(all.expect("one is another value in each row")))
}

/// Refuses what would take columns of a subquery for those of the rows around it.
fn refuse_same_names(value: &Expr, subquery: &Subquery) -> Result<()> {
    let around = value.column_refs();
    let is_mixed_up = subquery.subquery.exists(|step| {
        let mut mixed_up = false;
        step.apply_expressions(|expression| {
            mixed_up |= expression.contains_outer() && expression.column_refs().iter().any(|column| around.contains(column));
            Ok(TreeNodeRecursion::Continue)
        })?;
        Ok(mixed_up)
    })?;
    match is_mixed_up {
        false => Ok(()),
        true => plan_err!(
            "a subquery that depends on the rows around it and compares the same column of the same table needs a name of its own for that \
             table: FROM phone AS other"
        ),
    }
}

/// Says what means the same and is read right.
fn in_other_words(part: Expr) -> Result<Transformed<Expr>> {
    Ok(match part {
        Expr::Exists(Exists { subquery, negated }) if has_one_row(unlimited(&subquery.subquery))? => Transformed::yes(lit(!negated)),
        Expr::InSubquery(InSubquery { expr, subquery, negated }) if has_one_row(&subquery.subquery)? => {
            let value = Expr::ScalarSubquery(subquery);
            Transformed::yes(if negated { (*expr).not_eq(value) } else { (*expr).eq(value) })
        }
        // Two lists become one, which forgets the NULL.
        Expr::InList(InList { expr, mut list, negated: true }) if list.iter().any(is_null) => {
            list.retain(|value| !is_null(value));
            Transformed::yes((*expr).in_list(list, true).and(lit(ScalarValue::Boolean(None))))
        }
        other => Transformed::no(other),
    })
}

fn is_null(value: &Expr) -> bool {
    matches!(value, Expr::Literal(value, _) if value.is_null())
}

/// What EXISTS asks: a limit of its rows says nothing.
fn unlimited(plan: &LogicalPlan) -> &LogicalPlan {
    match plan {
        LogicalPlan::Limit(limit)
            if matches!(limit.get_skip_type(), Ok(SkipType::Literal(0)))
                && !matches!(limit.get_fetch_type(), Ok(FetchType::Literal(Some(0)))) =>
        {
            &limit.input
        }
        plan => plan,
    }
}

/// Whether a subquery that depends on the rows around it has one row for each of them, whatever it finds.
fn has_one_row(mut plan: &LogicalPlan) -> Result<bool> {
    let looks_at_all = plan.exists(|step| {
        let looks = match step {
            LogicalPlan::Limit(_) | LogicalPlan::Window(_) => true,
            LogicalPlan::Aggregate(aggregate) => aggregate.group_expr.is_empty(),
            _ => false,
        };
        Ok(looks && !step.all_out_ref_exprs().is_empty())
    })?;
    while let LogicalPlan::Projection(_) | LogicalPlan::SubqueryAlias(_) | LogicalPlan::Sort(_) | LogicalPlan::Distinct(_) = plan {
        plan = plan.inputs()[0];
    }
    match plan {
        _ if !looks_at_all => Ok(false),
        LogicalPlan::Aggregate(aggregate) if aggregate.group_expr.is_empty() => Ok(true),
        _ => plan_err!(
            "a subquery in IN or EXISTS that depends on the rows around it can have no OFFSET, no window, no LIMIT within, and no HAVING \
             without GROUP BY: compare with one value, as in 3 < (SELECT max(v) …), or join its rows"
        ),
    }
}

/// Whether a term becomes a join that knows NULL. It does for a column; of `x + NULL`, which is NULL in all rows, nothing is left to join.
fn is_join_with_nulls(term: &Expr) -> bool {
    let within: &Expr = if let Expr::Not(inner) = term { inner } else { term };
    matches!(within, Expr::InSubquery(InSubquery { expr, subquery, .. }) if subquery.outer_ref_columns.is_empty() && is_column(expr))
}

fn is_column(value: &Expr) -> bool {
    match value {
        Expr::Column(_) => true,
        Expr::Cast(Cast { expr, .. }) => is_column(expr),
        _ => false,
    }
}

/// Whether a value is the same for all rows.
fn is_same_for_all(value: &Expr) -> bool {
    let depends = value.exists(|part| {
        Ok(match part {
            Expr::Column(_) | Expr::OuterReferenceColumn(..) => true,
            Expr::ScalarSubquery(subquery) => !subquery.outer_ref_columns.is_empty(),
            _ => false,
        })
    });
    !depends.expect("nothing here fails")
}

/// An expression that is true where this one is and else is not; or, if not `truth` but its opposite is asked for, false where it is.
fn asked(expression: Expr, truth: bool, schema: &DFSchema) -> Result<Expr> {
    Ok(match expression {
        Expr::BinaryExpr(BinaryExpr { left, op: op @ (Operator::And | Operator::Or), right }) => {
            let (left, right) = (asked(*left, truth, schema)?, asked(*right, truth, schema)?);
            Expr::BinaryExpr(BinaryExpr::new(Box::new(left), op, Box::new(right)))
        }
        Expr::Not(inner) => not(asked(*inner, !truth, schema)?),
        Expr::InSubquery(within) => {
            let sure = if within.negated == truth { nowhere(within, schema)? } else { somewhere(within)? };
            if truth { sure } else { not(sure) }
        }
        // What is around it may ask for NULL.
        other => {
            let known = other.transform_down(|part| {
                let Expr::InSubquery(within) = part else { return Ok(Transformed::no(part)) };
                let (found, not_found) = (lit(!within.negated), lit(within.negated));
                let known = when(somewhere(within.clone())?, found).when(nowhere(within, schema)?, not_found).end()?;
                Ok(Transformed::new(known, true, TreeNodeRecursion::Jump))
            })?;
            known.data
        }
    })
}

/// True where a value surely is in the subquery, else not.
fn somewhere(InSubquery { expr, subquery, .. }: InSubquery) -> Result<Expr> {
    if !is_same_for_all(&expr) {
        return Ok(Expr::InSubquery(InSubquery { expr, subquery, negated: false }));
    }
    let (given, rows) = rows(&subquery)?;
    has_any(rows.filter(given.eq(*expr))?, subquery.outer_ref_columns)
}

/// True where a value surely is not in the subquery, else not.
fn nowhere(InSubquery { expr, subquery, .. }: InSubquery, schema: &DFSchema) -> Result<Expr> {
    let (given, rows) = rows(&subquery)?;
    if subquery.outer_ref_columns.is_empty() && !is_same_for_all(&expr) {
        let no_null = not(has_any(rows.clone().filter(given.is_null())?, Vec::new())?);
        let no_row = not(has_any(rows, Vec::new())?);
        let has_value = expr.as_ref().clone().is_not_null();
        let unmarked = Expr::InSubquery(InSubquery { expr, subquery, negated: true });
        return Ok(unmarked.and(no_null).and(has_value.or(no_row)));
    }
    refuse_same_names(&expr, &subquery)?;
    let mut outer = subquery.outer_ref_columns;
    let value = expr.transform_up(|part| {
        let Expr::Column(column) = part else { return Ok(Transformed::no(part)) };
        let reference = Expr::OuterReferenceColumn(schema.field_from_column(&column)?.clone(), column);
        outer.push(reference.clone());
        Ok(Transformed::yes(reference))
    })?;
    Ok(not(has_any(rows.filter(given.eq(value.data).is_not_false())?, outer)?))
}

/// The one column of a subquery, and its rows.
fn rows(subquery: &Subquery) -> Result<(Expr, LogicalPlanBuilder)> {
    let column = Expr::from(Column::from(subquery.subquery.schema().qualified_field(0)));
    let rows = LogicalPlanBuilder::from(subquery.subquery.as_ref().clone()).project([column.alias(GIVEN)])?;
    Ok((Expr::from(Column::from_name(GIVEN)), rows))
}

/// Whether there is any such row; `outer` are the columns of the rows around it that it depends on.
fn has_any(rows: LogicalPlanBuilder, outer: Vec<Expr>) -> Result<Expr> {
    if outer.is_empty() {
        // Asked once, not joined with each row.
        let number = rows.limit(0, Some(1))?.aggregate(Vec::<Expr>::new(), [count(lit(1))])?.build()?;
        return Ok(scalar_subquery(Arc::new(number)).not_eq(lit(0_i64)));
    }
    let subquery = Subquery { subquery: Arc::new(rows.build()?), outer_ref_columns: outer, spans: Default::default() };
    Ok(Expr::Exists(Exists::new(subquery, false)))
}
