//! There is one NaN: above every number, and one value to GROUP BY.
//!
//! For `0.0 / 0.0` and `ln(-1)` a processor makes one with a sign, which arrow's order has below every number: `errors / requests < 0.1` found
//! what had no requests. What may give it is wrapped into a function that takes the sign away.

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
    BinaryExpr, ColumnarValue, Expr, ExprSchemable, LogicalPlan, Operator, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
    Volatility,
};
use datafusion::optimizer::AnalyzerRule;

use crate::expressions::all_changed_by_type;

const NAN_32: f32 = f32::from_bits(0x7fc0_0000);
const NAN_64: f64 = f64::from_bits(0x7ff8_0000_0000_0000);

/// Functions that give one for a number.
const MAY_GIVE: [&str; 8] = ["ln", "log", "log2", "log10", "power", "acos", "asin", "atanh"];

/// Gives a session the function; the rule comes with [`OneNan`].
pub(crate) fn register(session: &mut SessionState) {
    session.register_udf(Arc::new(ScalarUDF::new_from_impl(Unsigned::new()))).expect("a session takes functions");
}

/// The rule; for plans whose types are agreed on.
#[derive(Debug)]
pub(crate) struct OneNan;

impl AnalyzerRule for OneNan {
    fn name(&self) -> &str {
        "one_nan"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        let unsigned = Arc::new(ScalarUDF::new_from_impl(Unsigned::new()));
        all_changed_by_type(plan, |part, schema| {
            Ok(match may_give(&part, schema) {
                true => Transformed::yes(Expr::ScalarFunction(ScalarFunction::new_udf(unsigned.clone(), vec![part]))),
                false => Transformed::no(part),
            })
        })
    }
}

fn may_give(part: &Expr, schema: &DFSchema) -> bool {
    let may = match part {
        // Most divisors are constants, and not 0.
        Expr::BinaryExpr(BinaryExpr { op: Operator::Divide, right, .. }) => {
            !matches!(right.as_literal(), Some(ScalarValue::Float64(Some(divisor))) if *divisor != 0.0)
        }
        Expr::BinaryExpr(BinaryExpr { op: Operator::Modulo, .. }) | Expr::Negative(_) => true,
        Expr::ScalarFunction(call) => MAY_GIVE.contains(&call.name()),
        _ => false,
    };
    may && matches!(part.get_type(schema), Ok(DataType::Float32 | DataType::Float64))
}

/// The same number; the one NaN for each.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Unsigned {
    signature: Signature,
}

impl Unsigned {
    fn new() -> Unsigned {
        Unsigned { signature: Signature::any(1, Volatility::Immutable) }
    }
}

impl ScalarUDFImpl for Unsigned {
    fn name(&self) -> &str {
        "alluvium.nan"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        Ok(given[0].clone())
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        make_scalar_function(|given: &[ArrayRef]| Ok(without_signs(&given[0])), vec![])(&args.args)
    }
}

fn without_signs(values: &ArrayRef) -> ArrayRef {
    match values.data_type() {
        DataType::Float64 => {
            let values = values.as_primitive::<Float64Type>();
            Arc::new(values.unary::<_, Float64Type>(|value| if value.is_nan() { NAN_64 } else { value }))
        }
        DataType::Float32 => {
            let values = values.as_primitive::<Float32Type>();
            Arc::new(values.unary::<_, Float32Type>(|value| if value.is_nan() { NAN_32 } else { value }))
        }
        _ => values.clone(),
    }
}
