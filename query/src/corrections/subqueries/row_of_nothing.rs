//! An aggregate without GROUP BY has a row also of no rows; in a subquery that depends on the rows around it, for each of these.
//!
//! As a join it has none, and DataFusion makes up for that where no more than its values are asked for (datafusion-optimizer 55.2,
//! `PullUpCorrelatedExpr`). Where it does not, the statement is refused. So is a ROLLUP there, which has such a row too.

use datafusion::common::{Result, plan_err};
use datafusion::logical_expr::{Expr, LogicalPlan};

use crate::corrections::names::same_names::comparisons;

/// What a subquery stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    /// `EXISTS` or `IN`.
    Predicate,
    /// One value, or a `LEFT JOIN LATERAL`: NULL where it has no row.
    Values,
    /// A `LATERAL` without whose row there is none around it.
    Rows,
}

/// Refuses a subquery in which such a row would be lost or made up.
pub(crate) fn check(subquery: &LogicalPlan, used: Use) -> Result<()> {
    has_such_a_row(subquery, used).map(|_| ())
}

fn has_such_a_row(step: &LogicalPlan, used: Use) -> Result<bool> {
    // What a LATERAL compares is for its own join.
    if matches!(step, LogicalPlan::Subquery(_)) {
        return Ok(false);
    }
    let mut gets_one = false;
    for input in step.inputs() {
        gets_one |= has_such_a_row(input, used)?;
    }
    match step {
        LogicalPlan::Aggregate(aggregate) if !gets_one && !comparisons(&aggregate.input).is_empty() => match aggregate.group_expr[..] {
            [Expr::GroupingSet(_), ..] => {
                plan_err!(
                    "a subquery that depends on the rows around it has no ROLLUP, CUBE or GROUPING SETS: join its tables, and group that"
                )
            }
            _ => Ok(aggregate.group_expr.is_empty()),
        },
        _ if !gets_one => Ok(false),
        LogicalPlan::Filter(filter) if filter.predicate.contains_outer() => {
            plan_err!("a subquery compares the one row of an aggregate with the rows around it: do that around the subquery")
        }
        LogicalPlan::Filter(_) if used == Use::Rows => {
            plan_err!("an aggregate without GROUP BY in LATERAL can have no HAVING: put the condition into the WHERE around it")
        }
        LogicalPlan::Projection(shown) if used != Use::Predicate && shown.expr.iter().any(|value| !value.any_column_refs()) => {
            plan_err!(
                "a subquery that depends on the rows around it shows no constant beside an aggregate: put it into the SELECT around it"
            )
        }
        LogicalPlan::Aggregate(_) | LogicalPlan::Distinct(_) | LogicalPlan::Join(_) | LogicalPlan::Window(_) => plan_err!(
            "a subquery that depends on the rows around it cannot group, join or aggregate the one row of an aggregate again: do that around it"
        ),
        _ => Ok(true),
    }
}
