//! Canonicalizes NaN, so that it is greater than every number and forms a single group.
//!
//! The CPU produces a negative NaN for `0.0 / 0.0` and `ln(-1)`. DataFusion 55.2 compares floats by
//! Arrow's total order, in which that value is less than every number. `errors / requests < 0.1`
//! therefore matches rows without requests:
//!
//! ```sql
//! SELECT x / x < 0.1 FROM (VALUES (0.0)) t(x)
//! -- correct: false
//! -- stock: true
//! ```
//!
//! Here each expression that can produce NaN is wrapped in a function that clears its sign. Stored
//! values are finite, so `a - b` is wrapped only where the statement may have computed an infinity.

use std::cell::Cell;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray};
use datafusion::arrow::datatypes::{DataType, Float32Type, Float64Type};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::functions::utils::make_scalar_function;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    BinaryExpr, Cast, ColumnarValue, Expr, ExprSchemable, LogicalPlan, Operator,
    ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, TryCast, Volatility,
};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_node_exprs;
use crate::walk::{WalkPlan, WalkTree};

const NAN_32: f32 = f32::from_bits(0x7fc0_0000);
const NAN_64: f64 = f64::from_bits(0x7ff8_0000_0000_0000);

/// Functions that can return NaN for a non-NaN argument.
const NAN_PRODUCING_FUNCTIONS: [&str; 8] = [
    "ln", "log", "log2", "log10", "power", "acos", "asin", "atanh",
];

/// Functions that return NaN for an infinite argument.
const PERIODIC_FUNCTIONS: [&str; 4] = ["sin", "cos", "tan", "cot"];
const NAME: &str = "alluvium.nan";

/// Registers the function that [`CanonicalizeNan`] inserts.
pub(crate) fn register(session: &mut SessionState) {
    session
        .register_udf(Arc::new(ScalarUDF::new_from_impl(CanonicalNanUdf::new())))
        .expect("registering a function cannot fail");
}

/// Analyzer rule that wraps expressions that can produce NaN. Runs after type coercion.
#[derive(Debug)]
pub struct CanonicalizeNan;

impl AnalyzerRule for CanonicalizeNan {
    fn name(&self) -> &str {
        "canonicalize_nan"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        let udf = ScalarUDF::new_from_impl(CanonicalNanUdf::new());
        let has_infinities = Cell::new(false);
        let plan = plan.transform_up_with_subqueries_dyn(|node| {
            let schema = merge_schema(&node.inputs());
            let has_infinite_input = has_infinities.get();
            rewrite_node_exprs(node, |expr| {
                let may_be_infinite = has_infinite_input
                    || expr.exists_dyn(|part| Ok(may_produce_infinity(part, &schema)))?;
                has_infinities.set(has_infinities.get() || may_be_infinite);

                expr.transform_up_dyn(|part| {
                    let is_candidate =
                        may_produce_nan(&part) || (may_be_infinite && loses_infinity(&part));
                    Ok(if is_candidate && is_float(&part, &schema) {
                        Transformed::yes(udf.call(vec![without_wrapped_operands(part)]))
                    } else {
                        Transformed::no(part)
                    })
                })
            })
        })?;
        Ok(plan.data)
    }
}

fn is_float(expr: &Expr, schema: &DFSchema) -> bool {
    matches!(
        expr.get_type(schema),
        Ok(DataType::Float32 | DataType::Float64)
    )
}

/// Returns whether `expr` can be NaN although its operands are finite.
fn may_produce_nan(expr: &Expr) -> bool {
    match expr {
        // Most divisors are nonzero constants.
        Expr::BinaryExpr(BinaryExpr {
            op: Operator::Divide,
            right,
            ..
        }) => {
            !matches!(right.as_literal(), Some(ScalarValue::Float64(Some(divisor))) if *divisor != 0.0)
        }
        Expr::BinaryExpr(BinaryExpr {
            op: Operator::Modulo,
            ..
        })
        | Expr::Negative(_) => true,
        Expr::ScalarFunction(call) => NAN_PRODUCING_FUNCTIONS.contains(&call.name()),
        _ => false,
    }
}

/// Returns whether `expr` can be infinite although its operands are finite.
fn may_produce_infinity(expr: &Expr, schema: &DFSchema) -> bool {
    let is_candidate = match expr {
        Expr::Literal(ScalarValue::Float64(Some(value)), _) => value.is_infinite(),
        Expr::Cast(Cast { expr, .. }) | Expr::TryCast(TryCast { expr, .. }) => {
            expr.get_type(schema).is_ok_and(|source| source.is_string())
        }
        Expr::ScalarFunction(call) if call.name() == "exp" => true,
        Expr::Negative(_) => false,
        _ => may_produce_nan(expr),
    };
    is_candidate && is_float(expr, schema)
}

/// Returns whether `expr` can be NaN if an operand is infinite.
fn loses_infinity(expr: &Expr) -> bool {
    match expr {
        Expr::BinaryExpr(BinaryExpr { op, .. }) => {
            matches!(op, Operator::Plus | Operator::Minus | Operator::Multiply)
        }
        Expr::ScalarFunction(call) => PERIODIC_FUNCTIONS.contains(&call.name()),
        _ => false,
    }
}

/// Unwraps the operands of an operator that is itself wrapped, so that a formula has one call.
fn without_wrapped_operands(mut expr: Expr) -> Expr {
    if let Expr::BinaryExpr(BinaryExpr { left, right, .. }) = &mut expr {
        for operand in [left, right] {
            if let Expr::ScalarFunction(call) = operand.as_mut()
                && call.name() == NAME
            {
                **operand = call.args.swap_remove(0);
            }
        }
    }
    expr
}

/// Replaces every NaN with the canonical NaN and leaves other values unchanged.
#[derive(Debug, PartialEq, Eq, Hash)]
struct CanonicalNanUdf {
    signature: Signature,
}

impl CanonicalNanUdf {
    fn new() -> CanonicalNanUdf {
        CanonicalNanUdf {
            signature: Signature::any(1, Volatility::Immutable),
        }
    }
}

impl ScalarUDFImpl for CanonicalNanUdf {
    fn name(&self) -> &str {
        NAME
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        Ok(arg_types[0].clone())
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        make_scalar_function(|arrays: &[ArrayRef]| Ok(canonicalize(&arrays[0])), vec![])(&args.args)
    }
}

fn canonicalize(values: &ArrayRef) -> ArrayRef {
    match values.data_type() {
        DataType::Float64 => {
            let values = values.as_primitive::<Float64Type>();
            Arc::new(
                values.unary::<_, Float64Type>(|value| if value.is_nan() { NAN_64 } else { value }),
            )
        }
        DataType::Float32 => {
            let values = values.as_primitive::<Float32Type>();
            Arc::new(
                values.unary::<_, Float32Type>(|value| if value.is_nan() { NAN_32 } else { value }),
            )
        }
        _ => values.clone(),
    }
}
