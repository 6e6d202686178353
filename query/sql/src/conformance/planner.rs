//! The rewrites that change the type of an expression. They apply during SQL planning, so that all
//! plan nodes are built with the resulting type.

use std::mem::take;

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

use crate::walk::WalkTree;
use crate::workarounds::temporal::years::extract;

/// Minimum number of decimal places of a dividend. Arrow gives the quotient four more.
const DIVIDEND_SCALE: i8 = 8;

/// Expression planner for `extract`, division and subscripts.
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
        if binary.op == BinaryOperator::Divide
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
        && !is_date_field(right, schema)
    {
        return None;
    }

    let decimal = DataType::Decimal128(DECIMAL128_MAX_PRECISION, DIVIDEND_SCALE);
    match left.get_type(schema).ok()? {
        _ if !divisor.is_integer() && !divisor.is_decimal() => None,
        DataType::Decimal128(_, ..DIVIDEND_SCALE) => Some(decimal),
        dividend if !dividend.is_integer() => None,
        _ if divisor.is_decimal() => Some(decimal),
        _ if is_date_field(left, schema) || is_date_field(right, schema) => Some(DataType::Float64),
        _ => None,
    }
}

/// Returns whether `expr` is computed from a whole field of `extract`, which is an integer here but
/// not in PostgreSQL.
pub(super) fn is_date_field(expr: &Expr, schema: &DFSchema) -> bool {
    use Operator::{Minus, Modulo, Multiply, Plus};

    let outcome = expr.apply_dyn(|part| {
        let name = match part {
            Expr::Negative(_)
            | Expr::BinaryExpr(BinaryExpr {
                op: Plus | Minus | Multiply | Modulo,
                ..
            }) => return Ok(TreeNodeRecursion::Continue),
            Expr::ScalarFunction(call) => call.name(),
            Expr::AggregateFunction(call) => call.func.name(),
            _ => "",
        };
        Ok(match name {
            "date_part" if part.get_type(schema)?.is_integer() => TreeNodeRecursion::Stop,
            "abs" | "coalesce" | "greatest" | "least" | "nullif" | "min" | "max" | "sum" => {
                TreeNodeRecursion::Continue
            }
            _ => TreeNodeRecursion::Jump,
        })
    });
    matches!(outcome, Ok(TreeNodeRecursion::Stop))
}
