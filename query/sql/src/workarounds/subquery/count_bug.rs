//! Rejects correlated subqueries that are affected by the count bug.
//!
//! An ungrouped aggregate produces a row even for empty input, but the join that replaces a
//! correlated subquery does not. DataFusion 55.2 compensates only if the aggregate values are used
//! directly (datafusion-optimizer, `PullUpCorrelatedExpr`):
//!
//! ```sql
//! WITH t(x) AS (VALUES (1))
//! SELECT * FROM t p, LATERAL (SELECT 'peak' AS k, max(q.x) FROM t q WHERE q.x = p.x + 1) l
//! -- correct: 1, peak, NULL
//! -- stock: 1, NULL, NULL
//! ```
//!
//! The subqueries that DataFusion does not handle are rejected, as is `ROLLUP`, which also produces
//! such a row.
//!
//! A further case:
//!
//! ```sql
//! -- `ROLLUP`.
//! WITH t(x) AS (VALUES (1)) SELECT x FROM t p
//! WHERE 0 IN (SELECT count(*) FROM t q WHERE q.x = p.x + 1 GROUP BY ROLLUP (q.x))
//! -- correct: 1
//! -- stock: no rows
//! ```

use datafusion::common::{DFSchema, Result, plan_err};
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{Expr, LogicalPlan};

/// The way in which the outer query uses a subquery.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubqueryUsage {
    /// `EXISTS` or `IN`.
    Predicate,
    /// A scalar subquery or `LEFT JOIN LATERAL`, which yields NULL if there is no row.
    Scalar,
    /// An inner `LATERAL` join, which drops the outer row if there is no row.
    InnerLateral,
}

/// Returns an error if decorrelation would lose or invent the row that an aggregate produces for
/// empty input.
pub(crate) fn ensure_no_count_bug(subquery: &LogicalPlan, usage: SubqueryUsage) -> Result<()> {
    has_empty_input_row(subquery, usage).map(|_| ())
}

fn has_empty_input_row(plan_node: &LogicalPlan, usage: SubqueryUsage) -> Result<bool> {
    // The correlated terms of a `LATERAL` belong to its own join.
    if matches!(plan_node, LogicalPlan::Subquery(_)) {
        return Ok(false);
    }

    let mut input_has_row = false;
    for input in plan_node.inputs() {
        input_has_row |= has_empty_input_row(input, usage)?;
    }

    match plan_node {
        LogicalPlan::Aggregate(aggregate)
            if !input_has_row && !correlated_terms(&aggregate.input).is_empty() =>
        {
            match aggregate.group_expr[..] {
                [Expr::GroupingSet(_), ..] => {
                    plan_err!(
                        "a correlated subquery cannot use ROLLUP, CUBE or GROUPING SETS; join \
                         the tables and group the result"
                    )
                }
                _ => Ok(aggregate.group_expr.is_empty()),
            }
        }
        _ if !input_has_row => Ok(false),
        LogicalPlan::Filter(filter) if filter.predicate.contains_outer() => {
            plan_err!(
                "a subquery cannot compare the result of a correlated aggregate with the outer \
                 query; move the comparison to the outer query"
            )
        }
        LogicalPlan::Filter(_) if usage == SubqueryUsage::InnerLateral => {
            plan_err!(
                "an aggregate without GROUP BY in a LATERAL subquery cannot have HAVING; move \
                 the condition to the outer WHERE clause"
            )
        }
        LogicalPlan::Projection(projection)
            if usage != SubqueryUsage::Predicate
                && projection.expr.iter().any(|value| !value.any_column_refs()) =>
        {
            plan_err!(
                "a correlated subquery cannot select a constant next to an aggregate; move the \
                 constant to the outer SELECT"
            )
        }
        LogicalPlan::Aggregate(_)
        | LogicalPlan::Distinct(_)
        | LogicalPlan::Join(_)
        | LogicalPlan::Window(_) => plan_err!(
            "a correlated subquery cannot group, join or aggregate the result of an ungrouped \
             aggregate; do that in the outer query"
        ),
        _ => Ok(true),
    }
}

/// Returns the correlated filter terms at or below a node, each with its input schema.
pub(crate) fn correlated_terms(plan_node: &LogicalPlan) -> Vec<(&Expr, &DFSchema)> {
    if matches!(plan_node, LogicalPlan::Subquery(_)) {
        return Vec::new();
    }
    let mut result: Vec<(&Expr, &DFSchema)> = plan_node
        .inputs()
        .into_iter()
        .flat_map(correlated_terms)
        .collect();
    if let LogicalPlan::Filter(filter) = plan_node {
        let schema: &DFSchema = filter.input.schema();
        let terms = split_conjunction(&filter.predicate)
            .into_iter()
            .filter(|term| term.contains_outer());
        result.extend(terms.map(|term| (term, schema)));
    }
    result
}
