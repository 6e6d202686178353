//! The rewrites that change the type of an expression. They apply during SQL planning, so that all
//! plan nodes are built with the resulting type.

use std::mem::take;

use datafusion::arrow::compute::kernels::cast_utils::parse_interval_month_day_nano;
use datafusion::arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType};
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DFSchema, Result, ScalarValue, plan_err};
use datafusion::functions::core::greatest;
use datafusion::logical_expr::planner::{
    ExprPlanner, PlannerResult, RawBinaryExpr, RawFieldAccessExpr,
};
use datafusion::logical_expr::{
    BinaryExpr, Expr, ExprSchemable, GetFieldAccess, Operator, cast, lit,
};
use datafusion::sql::sqlparser::ast::BinaryOperator;

use super::intervals::spell_out_clock;
use crate::walk::WalkTree;
use crate::workarounds::temporal::interval_comparison::INTERVAL;
use crate::workarounds::temporal::years::extract;

/// Minimum number of decimal places of a dividend. Arrow gives the quotient four more.
const DIVIDEND_SCALE: i8 = 8;
/// The type of a dividend whose quotient is a decimal.
const DECIMAL_DIVIDEND: DataType = DataType::Decimal128(DECIMAL128_MAX_PRECISION, DIVIDEND_SCALE);

/// Expression planner for `extract`, arithmetic, comparisons of durations and subscripts.
#[derive(Debug)]
pub struct ConformancePlanner;

impl ExprPlanner for ConformancePlanner {
    fn plan_extract(&self, mut args: Vec<Expr>) -> Result<PlannerResult<Vec<Expr>>> {
        // DataFusion keeps the quotes of `extract('second' FROM …)`.
        if let Some(Expr::Literal(ScalarValue::Utf8(Some(field)), _)) = args.first_mut() {
            *field = field.trim_matches(['\'', '"']).to_owned();
        }
        Ok(PlannerResult::Planned(extract().call(args)))
    }

    fn plan_binary_op(
        &self,
        mut binary: RawBinaryExpr,
        schema: &DFSchema,
    ) -> Result<PlannerResult<RawBinaryExpr>> {
        use BinaryOperator::{
            Divide, Eq, Gt, GtEq, Lt, LtEq, Minus, Modulo, Multiply, NotEq, Plus,
        };

        if matches!(binary.op, Eq | NotEq | Lt | LtEq | Gt | GtEq) {
            type_duration_literal(&mut binary.left, &binary.right, schema)?;
            type_duration_literal(&mut binary.right, &binary.left, schema)?;
        }
        if matches!(binary.op, Plus | Minus) {
            type_interval_literal(&mut binary.right, &binary.left, schema)?;
        }
        if binary.op == Plus {
            type_interval_literal(&mut binary.left, &binary.right, schema)?;
        }
        if matches!(binary.op, Plus | Minus | Multiply | Divide | Modulo) {
            for operand in [&mut binary.left, &mut binary.right] {
                if is_list_count(operand) {
                    *operand = cast(take(operand), DataType::Int64);
                }
            }
        }
        if binary.op == Divide
            && let Some(data_type) = dividend_type(&binary.left, &binary.right, schema)
        {
            binary.left = cast(take(&mut binary.left), data_type);
        }
        Ok(PlannerResult::Original(binary))
    }

    // DataFusion counts a negative subscript from the end. In PostgreSQL it precedes the list.
    fn plan_field_access(
        &self,
        mut access: RawFieldAccessExpr,
        schema: &DFSchema,
    ) -> Result<PlannerResult<RawFieldAccessExpr>> {
        let positions = match &mut access.field_access {
            _ if !access.expr.get_type(schema).is_ok_and(|t| t.is_list()) => Vec::new(),
            GetFieldAccess::ListIndex { key } => vec![key],
            GetFieldAccess::ListRange { start, stop, .. } => vec![start, stop],
            GetFieldAccess::NamedStructField { .. } => Vec::new(),
        };
        for position in positions {
            match position.as_literal() {
                Some(literal) if literal.to_string().starts_with('-') => {
                    return plan_err!(
                        "a subscript cannot be negative; to count from the end, use \
                         array_element(list, -1) or array_slice(list, -2, -1)"
                    );
                }
                Some(_) => {}
                None => {
                    let computed = cast(take(&mut **position), DataType::Int64);
                    **position = greatest().call(vec![computed, lit(0_i64)]);
                }
            }
        }
        Ok(PlannerResult::Original(access))
    }
}

/// Returns the type that `left` needs for the quotient to keep its fraction, if it lacks it.
fn dividend_type(left: &Expr, right: &Expr, schema: &DFSchema) -> Option<DataType> {
    let divisor = right.get_type(schema).ok()?;
    // This avoids walking a long chain of divisions once per divisor.
    if matches!(left, Expr::BinaryExpr(inner) if inner.op == Operator::Divide)
        && !divisor.is_decimal()
        && quotient_type(right, schema).is_none()
    {
        return None;
    }

    let dividend = left.get_type(schema).ok()?;
    let is_exact = divisor.is_integer() || divisor.is_decimal();
    match dividend {
        DataType::Decimal128(_, ..DIVIDEND_SCALE) if is_exact => Some(DECIMAL_DIVIDEND),
        _ if !dividend.is_integer() => None,
        _ if divisor.is_decimal() => Some(DECIMAL_DIVIDEND),
        // A parameter has no type while its statement is described.
        _ if is_exact || divisor.is_null() => {
            quotient_type(left, schema).or_else(|| quotient_type(right, schema))
        }
        _ => None,
    }
}

/// Returns the type of a quotient with this `operand`, if that is computed from a function whose
/// result is an integer here but not in PostgreSQL.
///
/// There, `round` of an integer is a float, or with a number of places a decimal, like a
/// `factorial`. Here it stays an integer until it is divided, so that a large one keeps its digits.
pub(super) fn quotient_type(operand: &Expr, schema: &DFSchema) -> Option<DataType> {
    if is_date_field(operand, schema) || has_integer_call(operand, "round", 1, schema) {
        Some(DataType::Float64)
    } else {
        let is_decimal = has_integer_call(operand, "round", 2, schema)
            || has_integer_call(operand, "factorial", 1, schema);
        is_decimal.then_some(DECIMAL_DIVIDEND)
    }
}

/// Returns whether `expr` is computed from a whole field of `extract`, which is an integer here but
/// not in PostgreSQL.
pub(super) fn is_date_field(expr: &Expr, schema: &DFSchema) -> bool {
    has_integer_call(expr, "date_part", 2, schema)
}

/// Returns whether `expr` gets its type from a call of `function` with `arity` arguments that returns
/// an integer.
fn has_integer_call(expr: &Expr, function: &str, arity: usize, schema: &DFSchema) -> bool {
    use Operator::{Minus, Modulo, Multiply, Plus};

    let outcome = expr.apply_dyn(|part| {
        let name = match part {
            Expr::Negative(_)
            | Expr::BinaryExpr(BinaryExpr {
                op: Plus | Minus | Multiply | Modulo,
                ..
            }) => return Ok(TreeNodeRecursion::Continue),
            Expr::Case(case) => {
                let branches = case.when_then_expr.iter().map(|(_, result)| result);
                let mut results = branches.chain(&case.else_expr);
                if results.any(|result| has_integer_call(result, function, arity, schema)) {
                    return Ok(TreeNodeRecursion::Stop);
                }
                ""
            }
            Expr::ScalarFunction(call) if call.name() == function && call.args.len() == arity => {
                if part.get_type(schema)?.is_integer() {
                    return Ok(TreeNodeRecursion::Stop);
                }
                ""
            }
            Expr::ScalarFunction(call) => call.name(),
            Expr::AggregateFunction(call) => call.func.name(),
            _ => "",
        };
        Ok(match name {
            "abs" | "coalesce" | "greatest" | "least" | "nullif" | "min" | "max" | "sum" => {
                TreeNodeRecursion::Continue
            }
            _ => TreeNodeRecursion::Jump,
        })
    });
    matches!(outcome, Ok(TreeNodeRecursion::Stop))
}

/// Returns whether `expr` is a size of a list, or a position in one. These are unsigned here, so
/// arithmetic with a signed integer would give a decimal, whose quotient has a fraction.
pub(super) fn is_list_count(expr: &Expr) -> bool {
    let Expr::ScalarFunction(call) = expr else {
        return false;
    };
    match (call.name(), &call.args[..]) {
        ("array_length" | "array_ndims" | "array_position" | "cardinality", _) => true,
        ("coalesce" | "greatest" | "least" | "nullif", [first, second]) => {
            matches!(second, Expr::Literal(ScalarValue::Int64(_), _)) && is_list_count(first)
        }
        _ => false,
    }
}

/// Casts `operand` to an interval, if it is a string literal that is compared with a duration.
fn type_duration_literal(operand: &mut Expr, other: &Expr, schema: &DFSchema) -> Result<()> {
    let text = operand.as_literal().and_then(|text| text.try_as_str()?);
    // The plan cache replaces literals with parameters.
    let is_parameter = matches!(operand, Expr::Placeholder(_))
        && operand
            .get_type(schema)
            .is_ok_and(|found| found.is_string());
    if (text.is_none() && !is_parameter)
        || !matches!(other.get_type(schema), Ok(DataType::Duration(_)))
    {
        return Ok(());
    }

    cast_to_interval(operand)
}

/// Casts `step` to an interval, if it is a string literal with one that is added to a timestamp.
fn type_interval_literal(step: &mut Expr, start: &Expr, schema: &DFSchema) -> Result<()> {
    let text = step.as_literal().and_then(|text| text.try_as_str()?);
    if text.is_some_and(|text| parse_interval_month_day_nano(&spell_out_clock(text)).is_ok())
        && matches!(start.get_type(schema), Ok(DataType::Timestamp(..)))
    {
        cast_to_interval(step)?;
    }
    Ok(())
}

fn cast_to_interval(operand: &mut Expr) -> Result<()> {
    if let Some(text) = operand.as_literal().and_then(|text| text.try_as_str()?) {
        // `DELETE` and `UPDATE` refuse these, but cannot recognize an interval without its keyword.
        let has_unit = |c: char| c.is_alphabetic() || c == ':';
        if !text.trim_end().ends_with(has_unit) && !text.contains(':')
            || matches!(text.trim_matches(|c| !has_unit(c)), "m" | "M")
        {
            return plan_err!(
                "ambiguous interval '{text:.40}': write out the unit, such as minutes, days or months"
            );
        }
        *operand = lit(&*spell_out_clock(text));
    }
    *operand = cast(take(operand), INTERVAL);
    Ok(())
}
