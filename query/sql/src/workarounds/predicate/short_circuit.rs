//! Short-circuit evaluation for expressions that can fail.
//!
//! DataFusion 55.2 evaluates both sides of `AND` and `OR` for all rows unless one side decides
//! nearly all of them. It also rewrites a boolean `CASE` into `AND` and `OR`, merges a subquery's
//! filter with the outer filter, and evaluates the arguments of an aggregate for rows that its
//! `FILTER` excludes:
//!
//! ```sql
//! SELECT x FROM (VALUES (100, 5), (0, 0)) t(x, n) WHERE n > 0 AND x / n > 9
//! -- correct: 100
//! -- stock: error: Divide by zero
//! ```
//!
//! The workaround has three parts:
//!
//! - [`GuardFilteredArguments`] wraps fallible aggregate arguments in a `CASE`.
//! - [`short_circuit_predicates`] does the same for predicates after optimization. Infallible terms
//!   get their own filter, and the others are evaluated in sequence.
//! - `move_fallible_terms_last` reorders terms before common subexpression elimination. That rule
//!   computes a repeated subexpression, such as the cast in `x::INT BETWEEN 1 AND 3`, below the
//!   filter unless an earlier term may short-circuit it.
//!
//! Further cases:
//!
//! ```sql
//! -- A boolean `CASE`.
//! SELECT CASE WHEN n > 0 THEN x / n > 9 ELSE false END FROM (VALUES (100, 5), (0, 0)) t(x, n)
//! -- correct: true; false
//! -- stock: error: Divide by zero
//!
//! -- The argument of an aggregate with `FILTER`.
//! SELECT max(x / n) FILTER (WHERE n > 0) FROM (VALUES (100, 5), (0, 0)) t(x, n) GROUP BY x < 0
//! -- correct: 20
//! -- stock: error: Divide by zero
//!
//! -- A repeated subexpression.
//! SELECT x FROM (VALUES ('1'), ('x'), ('x'), ('x'), ('x'), ('x')) t(x)
//! WHERE x::INT BETWEEN 1 AND 3 AND x <> 'x'
//! -- correct: 1
//! -- stock: error: Cannot cast string 'x'
//! ```

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr::{Case, Cast};
use datafusion::logical_expr::utils::{conjunction, merge_schema, split_binary_owned};
use datafusion::logical_expr::{
    BinaryExpr, Expr, ExprSchemable, Filter, LogicalPlan, Operator, SortExpr, binary_expr, lit,
};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::{rewrite_all_exprs_with_schema, rewrite_node_exprs};
use crate::walk::{WalkPlan, WalkTree};

/// Functions that succeed for any input. Predicates that use them may be the guards of fallible
/// predicates.
const INFALLIBLE_FUNCTIONS: [&str; 14] = [
    "btrim",
    "character_length",
    "coalesce",
    "contains",
    "date_part",
    "ends_with",
    "isnan",
    "lower",
    "ltrim",
    "nullif",
    "rtrim",
    "starts_with",
    "strpos",
    "upper",
];

/// Analyzer rule that evaluates fallible aggregate arguments only for rows that pass the `FILTER`
/// clause. Runs after type coercion.
#[derive(Debug)]
pub struct GuardFilteredArguments;

impl AnalyzerRule for GuardFilteredArguments {
    fn name(&self) -> &str {
        "guard_filtered_arguments"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs_with_schema(plan, |mut sub_expr, schema| {
            let is_changed = match &mut sub_expr {
                Expr::AggregateFunction(call) => {
                    let params = &mut call.params;
                    guard_arguments(
                        params.filter.as_deref(),
                        &mut params.args,
                        &mut params.order_by,
                        schema,
                    )
                }
                Expr::WindowFunction(call) => {
                    let params = &mut call.params;
                    guard_arguments(params.filter.as_deref(), &mut params.args, &mut [], schema)
                }
                _ => false,
            };
            Ok(Transformed::new_transformed(sub_expr, is_changed))
        })
    }
}

/// Wraps each fallible argument and sort key in a `CASE` on `filter`. Returns whether anything
/// changed.
fn guard_arguments(
    filter: Option<&Expr>,
    args: &mut [Expr],
    order: &mut [SortExpr],
    schema: &DFSchema,
) -> bool {
    let Some(filter) = filter.filter(|filter| !filter.is_volatile()) else {
        return false;
    };
    let mut is_changed = false;
    for value in args
        .iter_mut()
        .chain(order.iter_mut().map(|key| &mut key.expr))
    {
        // An argument without columns is a parameter of the function and must stay a constant.
        if may_fail(value, schema) && !value.column_refs().is_empty() {
            *value = case_when(filter.clone(), std::mem::take(value));
            is_changed = true;
        }
    }
    is_changed
}

fn case_when(condition: Expr, value: Expr) -> Expr {
    Expr::Case(Case::new(
        None,
        vec![(Box::new(condition), Box::new(value))],
        None,
    ))
}

/// Reorders the terms of each filter so that the fallible ones come last.
pub(crate) fn move_fallible_terms_last(plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    plan.transform_up_dyn(|plan_node| {
        let LogicalPlan::Filter(filter) = &plan_node else {
            return Ok(Transformed::no(plan_node));
        };
        let schema = filter.input.schema().clone();
        let is_needed = has_connective(&plan_node)? && may_fail(&filter.predicate, &schema);
        if is_needed {
            rewrite_node_exprs(plan_node, |e| reorder_terms(e, &schema, binary_expr))
        } else {
            Ok(Transformed::no(plan_node))
        }
    })
}

/// Rewrites predicates so that a fallible term is evaluated only for rows that earlier terms have
/// not decided.
pub fn short_circuit_predicates(plan: &LogicalPlan) -> Result<LogicalPlan> {
    let plan = plan.clone().transform_up_dyn(|plan_node| match plan_node {
        // A scan evaluates no filter that can fail.
        LogicalPlan::TableScan(_) => Ok(Transformed::no(plan_node)),
        LogicalPlan::Filter(filter) => split_filter(filter).map(Transformed::yes),
        plan_node if has_connective(&plan_node)? => {
            let schema = merge_schema(&plan_node.inputs());
            rewrite_node_exprs(plan_node, |e| guard_fallible_terms(e, &schema))
        }
        plan_node => Ok(Transformed::no(plan_node)),
    })?;
    Ok(plan.data)
}

/// Returns whether a plan node has an expression that contains `AND` or `OR`.
fn has_connective(plan_node: &LogicalPlan) -> Result<bool> {
    let mut found = false;
    plan_node.apply_expressions_dyn(|e| {
        found |= e.exists_dyn(|sub_expr| Ok(as_connective(sub_expr).is_some()))?;
        Ok(if found {
            TreeNodeRecursion::Stop
        } else {
            TreeNodeRecursion::Continue
        })
    })?;
    Ok(found)
}

fn as_connective(sub_expr: &Expr) -> Option<Operator> {
    match sub_expr {
        Expr::BinaryExpr(BinaryExpr {
            op: op @ (Operator::And | Operator::Or),
            ..
        }) => Some(*op),
        _ => None,
    }
}

/// Splits a filter into one with the infallible terms and, above it, one that evaluates the
/// remaining terms in sequence.
fn split_filter(filter: Filter) -> Result<LogicalPlan> {
    let schema = filter.input.schema().clone();
    let mut terms = Vec::new();
    for term in split_binary_owned(filter.predicate, Operator::And) {
        terms.push(guard_fallible_terms(term, &schema)?.data);
    }
    let (mut fallible, infallible): (Vec<Expr>, Vec<Expr>) =
        terms.into_iter().partition(|term| may_fail(term, &schema));

    let mut input = filter.input;
    let last = fallible.pop();
    if let Some(infallible) = conjunction(infallible) {
        let below = LogicalPlan::Filter(Filter::try_new(infallible, input)?);
        if last.is_none() {
            return Ok(below);
        }
        input = below.into();
    }

    let last = last.expect("a filter has at least one term");
    let predicate = if fallible.is_empty() {
        last
    } else {
        let guards = fallible
            .into_iter()
            .map(|term| (Box::new(term.is_not_true()), Box::new(lit(false))));
        Expr::Case(Case::new(None, guards.collect(), Some(Box::new(last))))
    };
    Ok(LogicalPlan::Filter(Filter::try_new(predicate, input)?))
}

/// Rewrites each `AND` and `OR` so that its fallible terms are evaluated only where the other terms
/// have not decided the result.
fn guard_fallible_terms(expression: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    reorder_terms(expression, schema, |infallible, op, fallible| {
        let undecided = if op == Operator::And {
            infallible.clone().is_not_false()
        } else {
            infallible.clone().is_not_true()
        };
        binary_expr(infallible, op, case_when(undecided, fallible))
    })
}

/// Partitions the terms of each `AND` and `OR` into infallible and fallible ones, and joins the two
/// groups with `combine`.
fn reorder_terms(
    expression: Expr,
    schema: &DFSchema,
    combine: fn(Expr, Operator, Expr) -> Expr,
) -> Result<Transformed<Expr>> {
    expression.transform_down_dyn(|sub_expr| {
        let Some(op) = as_connective(&sub_expr) else {
            return Ok(Transformed::no(sub_expr));
        };

        let mut terms = Vec::new();
        for term in split_binary_owned(sub_expr, op) {
            terms.push(reorder_terms(term, schema, combine)?.data);
        }
        let (fallible, infallible): (Vec<Expr>, Vec<Expr>) =
            terms.into_iter().partition(|term| may_fail(term, schema));

        let join_terms = |terms: Vec<Expr>| {
            terms
                .into_iter()
                .reduce(|left, right| binary_expr(left, op, right))
        };
        let combined = match (join_terms(infallible), join_terms(fallible)) {
            (Some(infallible), Some(fallible)) => combine(infallible, op, fallible),
            (infallible, fallible) => infallible
                .or(fallible)
                .expect("a binary operator has operands"),
        };
        Ok(Transformed::new(combined, true, TreeNodeRecursion::Jump))
    })
}

/// Returns whether an expression can fail for some rows. Temporal arithmetic is assumed not to
/// overflow.
fn may_fail(expression: &Expr, schema: &DFSchema) -> bool {
    use Operator::{
        Divide, Minus, Modulo, Multiply, Plus, RegexIMatch, RegexMatch, RegexNotIMatch,
        RegexNotMatch,
    };

    let is_infallible_cast = |from: &DataType, to: &DataType| {
        from == to
            || to.is_string()
            || (from.is_numeric() && to.is_floating())
            || (from.is_temporal() && to.is_temporal())
    };

    let is_fallible = |sub_expr: &Expr| match sub_expr {
        // Both operands have the same type. Check the right one, since the left may be a long
        // chain.
        Expr::BinaryExpr(BinaryExpr {
            op: Plus | Minus | Multiply | Divide | Modulo,
            right,
            ..
        }) => !right
            .get_type(schema)
            .is_ok_and(|data_type| data_type.is_floating() || data_type.is_temporal()),
        // A pattern read from a column may be an invalid regular expression.
        Expr::BinaryExpr(BinaryExpr {
            op: RegexMatch | RegexIMatch | RegexNotMatch | RegexNotIMatch,
            right,
            ..
        }) => !right.column_refs().is_empty(),
        Expr::Cast(Cast { expr, field }) => !expr
            .get_type(schema)
            .is_ok_and(|from| is_infallible_cast(&from, field.data_type())),
        // Internal `alluvium.*` functions never fail.
        Expr::ScalarFunction(call) => {
            !call.name().starts_with("alluvium.") && !INFALLIBLE_FUNCTIONS.contains(&call.name())
        }
        Expr::HigherOrderFunction(_) => true,
        _ => false,
    };

    expression
        .exists_dyn(|sub_expr| Ok(is_fallible(sub_expr)))
        .unwrap_or(true)
}
