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
//! Here each expression that can produce NaN is wrapped in a function that clears its sign.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray};
use datafusion::arrow::datatypes::{DataType, Float32Type, Float64Type};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::functions::utils::make_scalar_function;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{
    BinaryExpr, ColumnarValue, Expr, ExprSchemable, LogicalPlan, Operator, ScalarFunctionArgs,
    ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs_with_schema;

const NAN_32: f32 = f32::from_bits(0x7fc0_0000);
const NAN_64: f64 = f64::from_bits(0x7ff8_0000_0000_0000);

/// Functions that can return NaN for a non-NaN argument.
const NAN_PRODUCING_FUNCTIONS: [&str; 8] = [
    "ln", "log", "log2", "log10", "power", "acos", "asin", "atanh",
];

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
        let udf = Arc::new(ScalarUDF::new_from_impl(CanonicalNanUdf::new()));
        rewrite_all_exprs_with_schema(plan, |expr, schema| {
            Ok(if may_produce_nan(&expr, schema) {
                Transformed::yes(Expr::ScalarFunction(ScalarFunction::new_udf(
                    udf.clone(),
                    vec![expr],
                )))
            } else {
                Transformed::no(expr)
            })
        })
    }
}

fn may_produce_nan(expr: &Expr, schema: &DFSchema) -> bool {
    let is_candidate = match expr {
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
    };
    is_candidate
        && matches!(
            expr.get_type(schema),
            Ok(DataType::Float32 | DataType::Float64)
        )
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
        "alluvium.nan"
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
