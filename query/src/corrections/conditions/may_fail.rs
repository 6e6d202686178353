//! What may fail is computed only for rows that are asked for: `WHERE packets > 0 AND bytes / packets > 9`.
//!
//! DataFusion computes both sides of AND and OR for all rows, unless one of them decides for nearly all; it makes AND and OR of a CASE that
//! gives a condition, and one filter of a subquery's and that around it. Of an aggregate with FILTER it computes the arguments for all rows.
//! [`MayFail`] puts such arguments behind a CASE. [`in_turn`] does the same with conditions once all rules have seen the plan: those that
//! cannot fail are a filter of their own, and the others are asked one after the other. What stands in a filter twice, as `x` of
//! `x::INT BETWEEN 1 AND 3` does, it computes once and below, unless a condition before it may decide: [`failing_last`] sees to that.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr::{Case, Cast};
use datafusion::logical_expr::utils::{conjunction, merge_schema, split_binary_owned};
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable, Filter, LogicalPlan, Operator, SortExpr, binary_expr, lit};
use datafusion::optimizer::AnalyzerRule;

use crate::expressions::{all_changed_by_type, changed};

/// Functions that give something for whatever they get: conditions with them may well be what keeps others from failing.
const SURE: [&str; 14] = [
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

/// The rule for FILTER; for plans whose types are agreed on.
#[derive(Debug)]
pub(crate) struct MayFail;

impl AnalyzerRule for MayFail {
    fn name(&self) -> &str {
        "may_fail"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        all_changed_by_type(plan, |mut part, schema| {
            let is_changed = match &mut part {
                Expr::AggregateFunction(call) => {
                    let params = &mut call.params;
                    behind(params.filter.as_deref(), &mut params.args, &mut params.order_by, schema)
                }
                Expr::WindowFunction(call) => {
                    let params = &mut call.params;
                    behind(params.filter.as_deref(), &mut params.args, &mut [], schema)
                }
                _ => false,
            };
            Ok(Transformed::new_transformed(part, is_changed))
        })
    }
}

/// Whether some of these values are now computed only where the filter lets a row through.
fn behind(filter: Option<&Expr>, args: &mut [Expr], order: &mut [SortExpr], schema: &DFSchema) -> bool {
    let Some(filter) = filter.filter(|filter| !filter.is_volatile()) else { return false };
    let mut is_changed = false;
    for value in args.iter_mut().chain(order.iter_mut().map(|by| &mut by.expr)) {
        // What has no columns is a setting of the function, and must stay a constant.
        if may_fail(value, schema) && !value.column_refs().is_empty() {
            *value = only_where(filter.clone(), std::mem::take(value));
            is_changed = true;
        }
    }
    is_changed
}

fn only_where(condition: Expr, value: Expr) -> Expr {
    Expr::Case(Case::new(None, vec![(Box::new(condition), Box::new(value))], None))
}

/// The plan with filters in which what may fail comes last.
pub(crate) fn failing_last(plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    plan.transform_up(|step| {
        let LogicalPlan::Filter(filter) = &step else { return Ok(Transformed::no(step)) };
        let schema = filter.input.schema().clone();
        let is_needed = connects(&step)? && may_fail(&filter.predicate, &schema);
        if is_needed { changed(step, |e| in_order(e, &schema, binary_expr)) } else { Ok(Transformed::no(step)) }
    })
}

/// The plan with conditions that are asked in turn.
pub(crate) fn in_turn(plan: &LogicalPlan) -> Result<LogicalPlan> {
    let plan = plan.clone().transform_up(|step| match step {
        // Its conditions only say what need not be read.
        LogicalPlan::TableScan(_) => Ok(Transformed::no(step)),
        LogicalPlan::Filter(filter) => filtered(filter).map(Transformed::yes),
        step if connects(&step)? => {
            let schema = merge_schema(&step.inputs());
            changed(step, |e| guarded(e, &schema))
        }
        step => Ok(Transformed::no(step)),
    })?;
    Ok(plan.data)
}

/// Whether a step has AND or OR in it.
fn connects(step: &LogicalPlan) -> Result<bool> {
    let mut found = false;
    step.apply_expressions(|e| {
        found |= e.exists(|part| Ok(connective(part).is_some()))?;
        Ok(if found { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
    })?;
    Ok(found)
}

fn connective(part: &Expr) -> Option<Operator> {
    match part {
        Expr::BinaryExpr(BinaryExpr { op: op @ (Operator::And | Operator::Or), .. }) => Some(*op),
        _ => None,
    }
}

/// A filter of what cannot fail, and one above it that asks the rest.
fn filtered(filter: Filter) -> Result<LogicalPlan> {
    let schema = filter.input.schema().clone();
    let mut terms = Vec::new();
    for term in split_binary_owned(filter.predicate, Operator::And) {
        terms.push(guarded(term, &schema)?.data);
    }
    let (mut failing, sure): (Vec<Expr>, Vec<Expr>) = terms.into_iter().partition(|term| may_fail(term, &schema));
    let mut input = filter.input;
    let last = failing.pop();
    if let Some(sure) = conjunction(sure) {
        let below = LogicalPlan::Filter(Filter::try_new(sure, input)?);
        if last.is_none() {
            return Ok(below);
        }
        input = below.into();
    }
    let last = last.expect("a filter has a condition");
    let predicate = match failing.is_empty() {
        true => last,
        false => {
            let decided = failing.into_iter().map(|term| (Box::new(term.is_not_true()), Box::new(lit(false))));
            Expr::Case(Case::new(None, decided.collect(), Some(Box::new(last))))
        }
    };
    Ok(LogicalPlan::Filter(Filter::try_new(predicate, input)?))
}

/// An expression in which what may fail is asked where the rest of its AND or OR has not decided.
fn guarded(expression: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    in_order(expression, schema, |sure, op, failing| {
        let undecided = if op == Operator::And { sure.clone().is_not_false() } else { sure.clone().is_not_true() };
        binary_expr(sure, op, only_where(undecided, failing))
    })
}

/// An expression in whose ANDs and ORs what may fail comes after the rest, `joined` with it.
fn in_order(expression: Expr, schema: &DFSchema, joined: fn(Expr, Operator, Expr) -> Expr) -> Result<Transformed<Expr>> {
    expression.transform_down(|part| {
        let Some(op) = connective(&part) else { return Ok(Transformed::no(part)) };
        let mut terms = Vec::new();
        for term in split_binary_owned(part, op) {
            terms.push(in_order(term, schema, joined)?.data);
        }
        let (failing, sure): (Vec<Expr>, Vec<Expr>) = terms.into_iter().partition(|term| may_fail(term, schema));
        let all = |terms: Vec<Expr>| terms.into_iter().reduce(|left, right| binary_expr(left, op, right));
        let whole = match (all(sure), all(failing)) {
            (Some(sure), Some(failing)) => joined(sure, op, failing),
            (sure, failing) => sure.or(failing).expect("an operator has two sides"),
        };
        Ok(Transformed::new(whole, true, TreeNodeRecursion::Jump))
    })
}

/// Whether an expression may be an error for some rows. Sums of times are taken to stay within reach.
fn may_fail(expression: &Expr, schema: &DFSchema) -> bool {
    use Operator::{Divide, Minus, Modulo, Multiply, Plus, RegexIMatch, RegexMatch, RegexNotIMatch, RegexNotMatch};
    let is_sure = |from: &DataType, to: &DataType| {
        from == to || to.is_string() || (from.is_numeric() && to.is_floating()) || (from.is_temporal() && to.is_temporal())
    };
    let fails = |part: &Expr| match part {
        // Both sides have one type; the left one may be a long chain.
        Expr::BinaryExpr(BinaryExpr { op: Plus | Minus | Multiply | Divide | Modulo, right, .. }) => {
            !right.get_type(schema).is_ok_and(|kind| kind.is_floating() || kind.is_temporal())
        }
        // A text of the table may be no pattern.
        Expr::BinaryExpr(BinaryExpr { op: RegexMatch | RegexIMatch | RegexNotMatch | RegexNotIMatch, right, .. }) => {
            !right.column_refs().is_empty()
        }
        Expr::Cast(Cast { expr, field }) => !expr.get_type(schema).is_ok_and(|from| is_sure(&from, field.data_type())),
        // Ours with such names never do.
        Expr::ScalarFunction(call) => !call.name().starts_with("alluvium.") && !SURE.contains(&call.name()),
        Expr::HigherOrderFunction(_) => true,
        _ => false,
    };
    expression.exists(|part| Ok(fails(part))).unwrap_or(true)
}
