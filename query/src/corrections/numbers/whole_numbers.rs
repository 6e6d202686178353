//! `+`, `-` and `*` of integers, which fail where their result does not fit into its type.
//!
//! DataFusion's go on from the other end: an unsigned 7 - 9 is 18446744073709551614, and nobody hears of it. Once types are agreed on,
//! operators between two integers become these functions; a chain of one operator becomes one call, as flat as it was written.

use std::any::Any;
use std::sync::Arc;

use datafusion::arrow::compute::kernels::numeric::{add, mul, sub};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::arrow::error::ArrowError;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::common::{DFSchema, DataFusionError, Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::interval_arithmetic::Interval;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    BinaryExpr, ColumnarValue, Expr, ExprSchemable, LogicalPlan, Operator, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl,
    Signature, Volatility, lit,
};
use datafusion::optimizer::AnalyzerRule;
use datafusion::physical_expr_common::datum::apply;

use crate::expressions::changed;

/// Gives a session the functions; the rule comes with [`WholeNumbers`].
pub(crate) fn register(session: &mut SessionState) {
    for op in [Operator::Plus, Operator::Minus, Operator::Multiply] {
        session.register_udf(Arc::new(ScalarUDF::new_from_impl(Whole::new(op)))).expect("a session takes functions");
    }
}

/// The rule; for plans whose types are agreed on.
#[derive(Debug)]
pub(crate) struct WholeNumbers;

impl AnalyzerRule for WholeNumbers {
    fn name(&self) -> &str {
        "whole_numbers"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        let plan = plan.transform_up_with_subqueries(|step| {
            // Its numbers are the planner's own.
            if matches!(step, LogicalPlan::Limit(_)) {
                return Ok(Transformed::no(step));
            }
            let schema = merge_schema(&step.inputs());
            changed(step, |e| e.transform_up(|part| whole(part, &schema)))
        })?;
        Ok(plan.data)
    }
}

/// The call for an operator between integers.
fn whole(part: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    let is_whole = |e: &Expr| operator_of(e).is_some() || e.get_type(schema).is_ok_and(|kind| kind.is_integer());
    let (left, op, right) = match part {
        Expr::BinaryExpr(BinaryExpr { left, op: op @ (Operator::Plus | Operator::Minus | Operator::Multiply), right })
            if is_whole(&right) && is_whole(&left) =>
        {
            (*left, op, *right)
        }
        Expr::Negative(value) if is_whole(&value) => (lit(ScalarValue::new_zero(&value.get_type(schema)?)?), Operator::Minus, *value),
        other => return Ok(Transformed::no(other)),
    };
    let call = match left {
        Expr::ScalarFunction(mut before) if operator_of_call(&before) == Some(op) => {
            before.args.push(right);
            before
        }
        left => ScalarFunction::new_udf(Arc::new(ScalarUDF::new_from_impl(Whole::new(op))), vec![left, right]),
    };
    Ok(Transformed::yes(Expr::ScalarFunction(call)))
}

fn operator_of(expression: &Expr) -> Option<Operator> {
    if let Expr::ScalarFunction(call) = expression { operator_of_call(call) } else { None }
}

fn operator_of_call(call: &ScalarFunction) -> Option<Operator> {
    (call.func.inner().as_ref() as &dyn Any).downcast_ref::<Whole>().map(|whole| whole.op)
}

/// `a + b + …`, or with another operator.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Whole {
    op: Operator,
    signature: Signature,
}

impl Whole {
    fn new(op: Operator) -> Whole {
        Whole { op, signature: Signature::variadic_any(Volatility::Immutable) }
    }

    /// What an error of arrow means, and the way out.
    fn told(&self, e: DataFusionError, kind: &DataType) -> DataFusionError {
        let DataFusionError::ArrowError(source, _) = &e else { return e };
        let ArrowError::ArithmeticOverflow(what) = source.as_ref() else { return e };
        let (what, op) = (what.trim_start_matches("Overflow happened on: "), self.op);
        DataFusionError::Execution(match kind.is_unsigned_integer() && op == Operator::Minus {
            true => format!("{what} is less than an unsigned number can be: subtract signed ones, as in a::BIGINT - b::BIGINT"),
            false => {
                let bits = 8 * kind.primitive_width().unwrap_or_default();
                format!("{what} does not fit into {bits} bits: calculate in another type, as in a::DOUBLE {op} b")
            }
        })
    }
}

impl ScalarUDFImpl for Whole {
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

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        Ok(given[0].clone())
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        let kind = args.arg_fields[0].data_type().clone();
        Ok(Arc::new(Field::new(self.name(), kind, args.arg_fields.iter().any(|field| field.is_nullable()))))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let kernel = match self.op {
            Operator::Plus => add,
            Operator::Minus => sub,
            _ => mul,
        };
        let kind = args.return_field.data_type();
        let result = args.args.into_iter().map(Ok).reduce(|left, right| apply(&left?, &right?, kernel));
        result.expect("the signature asks for one argument").map_err(|e| self.told(e, kind))
    }

    /// Any number; but of its type, without which DataFusion cannot order by functions of it (`abs(a - b)`).
    fn evaluate_bounds(&self, inputs: &[&Interval]) -> Result<Interval> {
        let kind = inputs.iter().map(|input| input.data_type()).find(|kind| !kind.is_null());
        Interval::make_unbounded(&kind.unwrap_or(DataType::Null))
    }
}
