//! Overflow-checked integer `+`, `-` and `*`.
//!
//! DataFusion 55.2 silently wraps on overflow:
//!
//! ```sql
//! -- https://github.com/apache/datafusion/issues/17539
//! SELECT 7::BIGINT UNSIGNED - 9::BIGINT UNSIGNED
//! -- correct: error: overflow
//! -- stock: 18446744073709551614
//! ```
//!
//! Here integer operators are replaced by checked functions after type coercion. A chain of the
//! same operator becomes a single variadic call, so the expression stays flat.

use std::any::Any;
use std::sync::Arc;

use datafusion::arrow::compute::kernels::numeric::{add, mul, sub};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::arrow::error::ArrowError;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, DataFusionError, Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::interval_arithmetic::Interval;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    BinaryExpr, ColumnarValue, Expr, ExprSchemable, LogicalPlan, Operator, ReturnFieldArgs,
    ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility, lit,
};
use datafusion::optimizer::AnalyzerRule;
use datafusion::physical_expr_common::datum::apply;

use crate::expr_util::rewrite_node_exprs;
use crate::walk::{WalkPlan, WalkTree};

/// Registers the functions that [`CheckedArithmetic`] inserts.
pub(crate) fn register(session: &mut SessionState) {
    for op in [Operator::Plus, Operator::Minus, Operator::Multiply] {
        session
            .register_udf(Arc::new(ScalarUDF::new_from_impl(CheckedOpUdf::new(op))))
            .expect("registering a function cannot fail");
    }
}

/// Analyzer rule that replaces integer operators with checked functions. Runs after type coercion.
#[derive(Debug)]
pub struct CheckedArithmetic;

impl AnalyzerRule for CheckedArithmetic {
    fn name(&self) -> &str {
        "checked_arithmetic"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        let plan = plan.transform_up_with_subqueries_dyn(|plan_node| {
            // The planner evaluates `LIMIT` and `OFFSET` itself.
            if matches!(plan_node, LogicalPlan::Limit(_)) {
                return Ok(Transformed::no(plan_node));
            }
            let schema = merge_schema(&plan_node.inputs());
            rewrite_node_exprs(plan_node, |e| {
                e.transform_up_dyn(|expr| to_checked_call(expr, &schema))
            })
        })?;
        Ok(plan.data)
    }
}

/// Rewrites an integer operator or negation to a call of [`CheckedOpUdf`].
fn to_checked_call(expr: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    let is_integer = |e: &Expr| {
        operator_of(e).is_some()
            || e.get_type(schema)
                .is_ok_and(|data_type| data_type.is_integer())
    };

    let (left, op, right) = match expr {
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: op @ (Operator::Plus | Operator::Minus | Operator::Multiply),
            right,
        }) if is_integer(&right) && is_integer(&left) => (*left, op, *right),
        Expr::Negative(value) if is_integer(&value) => (
            lit(ScalarValue::new_zero(&value.get_type(schema)?)?),
            Operator::Minus,
            *value,
        ),
        other => return Ok(Transformed::no(other)),
    };

    let call = match left {
        Expr::ScalarFunction(mut chain) if operator_of_call(&chain) == Some(op) => {
            chain.args.push(right);
            chain
        }
        left => ScalarFunction::new_udf(
            Arc::new(ScalarUDF::new_from_impl(CheckedOpUdf::new(op))),
            vec![left, right],
        ),
    };
    Ok(Transformed::yes(Expr::ScalarFunction(call)))
}

fn operator_of(expression: &Expr) -> Option<Operator> {
    if let Expr::ScalarFunction(call) = expression {
        operator_of_call(call)
    } else {
        None
    }
}

fn operator_of_call(call: &ScalarFunction) -> Option<Operator> {
    (call.func.inner().as_ref() as &dyn Any)
        .downcast_ref::<CheckedOpUdf>()
        .map(|udf| udf.op)
}

/// Applies one checked operator to all arguments from left to right: `a + b + …`.
#[derive(Debug, PartialEq, Eq, Hash)]
struct CheckedOpUdf {
    op: Operator,
    signature: Signature,
}

impl CheckedOpUdf {
    fn new(op: Operator) -> CheckedOpUdf {
        CheckedOpUdf {
            op,
            signature: Signature::variadic_any(Volatility::Immutable),
        }
    }

    /// Converts an Arrow overflow error into a message with a hint.
    fn explain_overflow(&self, e: DataFusionError, data_type: &DataType) -> DataFusionError {
        let DataFusionError::ArrowError(source, _) = &e else {
            return e;
        };
        let ArrowError::ArithmeticOverflow(operation) = source.as_ref() else {
            return e;
        };

        let operation = operation.trim_start_matches("Overflow happened on: ");
        let op = self.op;
        DataFusionError::Execution(
            if data_type.is_unsigned_integer() && op == Operator::Minus {
                format!(
                    "integer overflow: {operation} is negative, but the operands are unsigned; \
                     cast to a signed type, as in a::BIGINT - b::BIGINT"
                )
            } else {
                let bits = 8 * data_type.primitive_width().unwrap_or_default();
                format!(
                    "integer overflow: {operation} does not fit in {bits} bits; cast to \
                         another type, as in a::DOUBLE {op} b"
                )
            },
        )
    }
}

impl ScalarUDFImpl for CheckedOpUdf {
    fn name(&self) -> &str {
        match self.op {
            Operator::Plus => "+",
            Operator::Minus => "-",
            _ => "*",
        }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        Ok(arg_types[0].clone())
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        let data_type = args.arg_fields[0].data_type().clone();
        Ok(Arc::new(Field::new(
            self.name(),
            data_type,
            args.arg_fields.iter().any(|field| field.is_nullable()),
        )))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let kernel = match self.op {
            Operator::Plus => add,
            Operator::Minus => sub,
            _ => mul,
        };
        let data_type = args.return_field.data_type();
        let result = args
            .args
            .into_iter()
            .map(Ok)
            .reduce(|left, right| apply(&left?, &right?, kernel));
        result
            .expect("the signature requires at least one argument")
            .map_err(|e| self.explain_overflow(e, data_type))
    }

    /// Returns an unbounded interval of the argument type. Without the type, DataFusion cannot sort
    /// by a function of the result, such as `abs(a - b)`.
    fn evaluate_bounds(&self, inputs: &[&Interval]) -> Result<Interval> {
        let data_type = inputs
            .iter()
            .map(|input| input.data_type())
            .find(|data_type| !data_type.is_null());
        Interval::make_unbounded(&data_type.unwrap_or(DataType::Null))
    }
}
