//! Three-valued logic and name scoping for `IN`, `EXISTS`, `ANY` and `ALL` subqueries.
//!
//! DataFusion 55.2 plans `x IN (SELECT …)` as a mark join, whose result is never NULL:
//!
//! ```sql
//! SELECT x FROM (VALUES (1)) t(x)
//! WHERE x NOT IN (SELECT y FROM (VALUES (2), (NULL)) u(y)) OR x = 5
//! -- correct: no rows
//! -- stock: 1
//! ```
//!
//! The rewrite also checks whether the subquery contains a NULL and whether it is empty. A
//! top-level conjunct already becomes a null-aware join, but only on a single column, so it is
//! rewritten too if the subquery is correlated or `x` is constant.
//!
//! Decorrelation pulls a correlated predicate up past every node above it. A node that processes
//! all its rows together would then see the rows for all outer rows. An ungrouped aggregate is
//! therefore rewritten to a scalar comparison, and other such nodes are rejected.
//!
//! Columns are identified by name, so the subquery's output gets a reserved alias. Otherwise
//! `v >= ALL (SELECT v …)` would compare each row with itself. A subquery whose correlated
//! predicate also uses a column of that name is rejected.
//!
//! Further cases:
//!
//! ```sql
//! -- A constant operand.
//! -- https://github.com/apache/datafusion/issues/25340
//! SELECT x FROM (VALUES (1)) t(x) WHERE 3 NOT IN (SELECT y FROM (VALUES (2), (NULL)) u(y))
//! -- correct: no rows
//! -- stock: 1
//!
//! -- A correlated subquery.
//! -- https://github.com/apache/datafusion/issues/25347
//! WITH t(k, x) AS (VALUES (1, 1), (2, NULL))
//! SELECT k FROM t p WHERE 3 NOT IN (SELECT x FROM t q WHERE q.k = p.k) ORDER BY k
//! -- correct: 1
//! -- stock: 1; 2
//!
//! -- An ungrouped aggregate in a correlated subquery.
//! WITH t(x) AS (VALUES (1))
//! SELECT x FROM t p WHERE 0 IN (SELECT count(*) FROM t q WHERE q.x = p.x + 1)
//! -- correct: 1
//! -- stock: no rows
//!
//! -- The same name on both sides.
//! WITH t(v) AS (VALUES (1), (2)) SELECT v FROM t WHERE v >= ALL (SELECT v FROM t)
//! -- correct: 2
//! -- stock: 1; 2
//! ```

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, ExprSchema, Result, ScalarValue, plan_err};
use datafusion::functions_aggregate::expr_fn::count;
use datafusion::logical_expr::expr::{Cast, Exists, InList, InSubquery};
use datafusion::logical_expr::utils::{conjunction, disjunction, split_conjunction_owned};
use datafusion::logical_expr::{
    BinaryExpr, Expr, FetchType, LogicalPlan, LogicalPlanBuilder, Operator, SkipType, Subquery,
    lit, not, scalar_subquery, when,
};

use crate::expr_util::rewrite_node_exprs;
use crate::walk::{WalkPlan, WalkTree};

/// Alias of a subquery's output column. The control character keeps it distinct from user-written
/// names.
const VALUE_ALIAS: &str = "\u{1}subquery_value";

/// Maximum number of non-constant list items that are expanded into separate comparisons.
const MAX_EXPANDED_ITEMS: usize = 100;

/// Rewrites subquery and list predicates so that filters follow SQL's NULL semantics.
pub fn rewrite_subquery_predicates(plan: LogicalPlan) -> Result<LogicalPlan> {
    let change =
        |sub_expr| alias_set_comparison(sub_expr)?.transform_data(expand_non_constant_items);
    let plan = plan
        .transform_up_with_subqueries_dyn(|plan_node| {
            rewrite_node_exprs(plan_node, |expression| expression.transform_up_dyn(change))
        })?
        .data;

    let plan = plan.transform_up_with_subqueries_dyn(|plan_node| {
        let LogicalPlan::Filter(mut filter) = plan_node else {
            return Ok(Transformed::no(plan_node));
        };
        if !filter.predicate.exists_dyn(|sub_expr| {
            Ok(matches!(
                sub_expr,
                Expr::InSubquery(_) | Expr::Exists(_) | Expr::InList(_)
            ))
        })? {
            return Ok(Transformed::no(LogicalPlan::Filter(filter)));
        }

        let schema = filter.input.schema().clone();
        let predicate = filter
            .predicate
            .transform_down_dyn(rewrite_special_cases)?
            .data;
        let terms = split_conjunction_owned(predicate).into_iter().map(|term| {
            if is_null_aware_join(&term) {
                Ok(term)
            } else {
                rewrite_for_polarity(term, true, &schema)
            }
        });
        filter.predicate = conjunction(terms.collect::<Result<Vec<_>>>()?)
            .expect("a filter has at least one term");
        Ok(Transformed::yes(LogicalPlan::Filter(filter)))
    })?;
    Ok(plan.data)
}

/// Aliases the subquery column of an `ANY` or `ALL` comparison.
fn alias_set_comparison(sub_expr: Expr) -> Result<Transformed<Expr>> {
    let Expr::SetComparison(mut comparison) = sub_expr else {
        return Ok(Transformed::no(sub_expr));
    };
    ensure_distinct_columns(&comparison.expr, &comparison.subquery)?;
    comparison.subquery.subquery = Arc::new(aliased_output(&comparison.subquery)?.1.build()?);
    Ok(Transformed::yes(Expr::SetComparison(comparison)))
}

/// Expands the non-constant items of an `IN` list into separate comparisons, because DataFusion
/// merges two lists as if all items were literals.
fn expand_non_constant_items(sub_expr: Expr) -> Result<Transformed<Expr>> {
    let Expr::InList(InList {
        expr,
        list,
        negated,
    }) = sub_expr
    else {
        return Ok(Transformed::no(sub_expr));
    };

    let (constants, others): (Vec<Expr>, Vec<Expr>) = list.into_iter().partition(is_constant);
    // More terms would nest too deeply to be planned.
    if others.is_empty() || others.len() > MAX_EXPANDED_ITEMS || expr.is_volatile() {
        let list = constants.into_iter().chain(others).collect();
        return Ok(Transformed::no(Expr::InList(InList {
            expr,
            list,
            negated,
        })));
    }

    let compare = |value: Expr| {
        if negated {
            expr.as_ref().clone().not_eq(value)
        } else {
            expr.as_ref().clone().eq(value)
        }
    };
    let mut terms: Vec<Expr> = others.into_iter().map(compare).collect();
    if !constants.is_empty() {
        terms.push(expr.as_ref().clone().in_list(constants, negated));
    }

    let combined = if negated {
        conjunction(terms)
    } else {
        disjunction(terms)
    };
    Ok(Transformed::yes(
        combined.expect("the list has a non-constant item"),
    ))
}

/// Returns an error if the subquery's columns would be confused with those of the outer query.
fn ensure_distinct_columns(value: &Expr, subquery: &Subquery) -> Result<()> {
    let outer_columns = value.column_refs();
    let is_ambiguous = subquery.subquery.exists_dyn(|plan_node| {
        let mut has_conflict = false;
        plan_node.apply_expressions_dyn(|expression| {
            has_conflict |= expression.contains_outer()
                && expression
                    .column_refs()
                    .iter()
                    .any(|column| outer_columns.contains(column));
            Ok(TreeNodeRecursion::Continue)
        })?;
        Ok(has_conflict)
    })?;
    if is_ambiguous {
        plan_err!(
            "ambiguous column in a correlated subquery that reads the same table as the outer \
             query; give the table an alias, as in FROM phone AS other"
        )
    } else {
        Ok(())
    }
}

/// Replaces a predicate with an equivalent one that DataFusion plans correctly.
fn rewrite_special_cases(sub_expr: Expr) -> Result<Transformed<Expr>> {
    Ok(match sub_expr {
        Expr::Exists(Exists { subquery, negated })
            if has_one_row(strip_limit(&subquery.subquery))? =>
        {
            Transformed::yes(lit(!negated))
        }
        Expr::InSubquery(InSubquery {
            expr,
            subquery,
            negated,
        }) if has_one_row(&subquery.subquery)? => {
            let value = Expr::ScalarSubquery(subquery);
            Transformed::yes(if negated {
                (*expr).not_eq(value)
            } else {
                (*expr).eq(value)
            })
        }
        // Merging two lists would drop the NULL.
        Expr::InList(InList {
            expr,
            mut list,
            negated: true,
        }) if list.iter().any(is_null) => {
            list.retain(|value| !is_null(value));
            Transformed::yes(
                (*expr)
                    .in_list(list, true)
                    .and(lit(ScalarValue::Boolean(None))),
            )
        }
        other => Transformed::no(other),
    })
}

fn is_null(value: &Expr) -> bool {
    matches!(value, Expr::Literal(value, _) if value.is_null())
}

/// Strips a `LIMIT` that cannot affect the result of `EXISTS`.
fn strip_limit(plan: &LogicalPlan) -> &LogicalPlan {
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

/// Returns whether a correlated subquery yields exactly one row per outer row. Returns an error if
/// it has a node that cannot be decorrelated correctly.
fn has_one_row(mut plan: &LogicalPlan) -> Result<bool> {
    let has_correlated_blocking_node = plan.exists_dyn(|plan_node| {
        let is_blocking = match plan_node {
            LogicalPlan::Limit(_) | LogicalPlan::Window(_) => true,
            LogicalPlan::Aggregate(aggregate) => aggregate.group_expr.is_empty(),
            _ => false,
        };
        Ok(is_blocking && !plan_node.all_out_ref_exprs().is_empty())
    })?;

    while let LogicalPlan::Projection(_)
    | LogicalPlan::SubqueryAlias(_)
    | LogicalPlan::Sort(_)
    | LogicalPlan::Distinct(_) = plan
    {
        plan = plan.inputs()[0];
    }

    match plan {
        _ if !has_correlated_blocking_node => Ok(false),
        LogicalPlan::Aggregate(aggregate) if aggregate.group_expr.is_empty() => Ok(true),
        _ => plan_err!(
            "a correlated IN or EXISTS subquery cannot contain OFFSET, a window function, a \
             nested LIMIT, or HAVING without GROUP BY; compare with a scalar subquery, as in 3 < \
             (SELECT max(v) …), or use a join"
        ),
    }
}

/// Returns whether DataFusion plans `term` as a null-aware join. That needs a column operand:
/// `x + NULL` folds to a constant and leaves no join key.
fn is_null_aware_join(term: &Expr) -> bool {
    let in_subquery: &Expr = if let Expr::Not(inner) = term {
        inner
    } else {
        term
    };
    matches!(in_subquery, Expr::InSubquery(InSubquery { expr, subquery, .. }) if subquery.outer_ref_columns.is_empty() && is_column(expr))
}

fn is_column(value: &Expr) -> bool {
    match value {
        Expr::Column(_) => true,
        Expr::Cast(Cast { expr, .. }) => is_column(expr),
        _ => false,
    }
}

/// Returns whether an expression has the same value for all rows.
fn is_constant(value: &Expr) -> bool {
    let depends = value.exists_dyn(|sub_expr| {
        Ok(match sub_expr {
            Expr::Column(_) | Expr::OuterReferenceColumn(..) => true,
            Expr::ScalarSubquery(subquery) => !subquery.outer_ref_columns.is_empty(),
            _ => false,
        })
    });
    !depends.expect("the closure is infallible")
}

/// Returns an expression that equals `polarity` exactly where `expression` does under three-valued
/// logic.
fn rewrite_for_polarity(expression: Expr, polarity: bool, schema: &DFSchema) -> Result<Expr> {
    Ok(match expression {
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: op @ (Operator::And | Operator::Or),
            right,
        }) => {
            let left = rewrite_for_polarity(*left, polarity, schema)?;
            let right = rewrite_for_polarity(*right, polarity, schema)?;
            Expr::BinaryExpr(BinaryExpr::new(Box::new(left), op, Box::new(right)))
        }
        Expr::Not(inner) => not(rewrite_for_polarity(*inner, !polarity, schema)?),
        Expr::InSubquery(in_subquery) => {
            let definite = if in_subquery.negated == polarity {
                definitely_not_in(in_subquery, schema)?
            } else {
                definitely_in(in_subquery)?
            };
            if polarity { definite } else { not(definite) }
        }
        // The enclosing expression may distinguish NULL from false.
        other => {
            let three_valued = other.transform_down_dyn(|sub_expr| {
                let Expr::InSubquery(in_subquery) = sub_expr else {
                    return Ok(Transformed::no(sub_expr));
                };
                let found = lit(!in_subquery.negated);
                let not_found = lit(in_subquery.negated);
                let three_valued = when(definitely_in(in_subquery.clone())?, found)
                    .when(definitely_not_in(in_subquery, schema)?, not_found)
                    .end()?;
                Ok(Transformed::new(
                    three_valued,
                    true,
                    TreeNodeRecursion::Jump,
                ))
            })?;
            three_valued.data
        }
    })
}

/// Builds a predicate that is true exactly where the value is definitely in the subquery.
fn definitely_in(InSubquery { expr, subquery, .. }: InSubquery) -> Result<Expr> {
    if !is_constant(&expr) {
        return Ok(Expr::InSubquery(InSubquery {
            expr,
            subquery,
            negated: false,
        }));
    }
    let (value_column, rows) = aliased_output(&subquery)?;
    is_non_empty(
        rows.filter(value_column.eq(*expr))?,
        subquery.outer_ref_columns,
    )
}

/// Builds a predicate that is true exactly where the value is definitely not in the subquery.
fn definitely_not_in(
    InSubquery { expr, subquery, .. }: InSubquery,
    schema: &DFSchema,
) -> Result<Expr> {
    let (value_column, rows) = aliased_output(&subquery)?;
    if subquery.outer_ref_columns.is_empty() && !is_constant(&expr) {
        let no_null = not(is_non_empty(
            rows.clone().filter(value_column.is_null())?,
            Vec::new(),
        )?);
        let no_row = not(is_non_empty(rows, Vec::new())?);
        let has_value = expr.as_ref().clone().is_not_null();
        let not_in = Expr::InSubquery(InSubquery {
            expr,
            subquery,
            negated: true,
        });
        return Ok(not_in.and(no_null).and(has_value.or(no_row)));
    }

    ensure_distinct_columns(&expr, &subquery)?;
    let mut outer = subquery.outer_ref_columns;
    let value = expr.transform_up_dyn(|sub_expr| {
        let Expr::Column(column) = sub_expr else {
            return Ok(Transformed::no(sub_expr));
        };
        let reference =
            Expr::OuterReferenceColumn(schema.field_from_column(&column)?.clone(), column);
        outer.push(reference.clone());
        Ok(Transformed::yes(reference))
    })?;

    Ok(not(is_non_empty(
        rows.filter(value_column.eq(value.data).is_not_false())?,
        outer,
    )?))
}

/// Returns the aliased output column of a subquery and a builder for its plan.
pub(super) fn aliased_output(subquery: &Subquery) -> Result<(Expr, LogicalPlanBuilder)> {
    let column = Expr::from(Column::from(subquery.subquery.schema().qualified_field(0)));
    let rows = LogicalPlanBuilder::from(subquery.subquery.as_ref().clone())
        .project([column.alias(VALUE_ALIAS)])?;
    Ok((Expr::from(Column::from_name(VALUE_ALIAS)), rows))
}

/// Builds a predicate that tests whether `rows` is non-empty. `outer` lists its outer references.
pub(super) fn is_non_empty(rows: LogicalPlanBuilder, outer: Vec<Expr>) -> Result<Expr> {
    if outer.is_empty() {
        // A scalar subquery is evaluated once and needs no join.
        let row_count = rows
            .limit(0, Some(1))?
            .aggregate(Vec::<Expr>::new(), [count(lit(1))])?
            .build()?;
        return Ok(scalar_subquery(Arc::new(row_count)).not_eq(lit(0_i64)));
    }
    let subquery = Subquery {
        subquery: Arc::new(rows.build()?),
        outer_ref_columns: outer,
        spans: Default::default(),
    };
    Ok(Expr::Exists(Exists::new(subquery, false)))
}
