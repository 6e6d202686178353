//! Applies the function limits to operators and literals: `a || b`, `a ~ b`, `[a, b]` and
//! `{'a': b}`.
//!
//! DataFusion's planner generates function calls for some of these without consulting the session,
//! so they are wrapped here. String concatenation, and `~` with a non-constant pattern, are
//! converted to limited functions.

use std::sync::Arc;

use datafusion::arrow::compute::kernels::concat_elements::concat_elements_dyn;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::functions::core::planner::CoreFunctionPlanner;
use datafusion::functions::regex::regexp_like;
use datafusion::functions::utils::make_scalar_function;
use datafusion::functions_nested::planner::NestedFunctionPlanner;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawDictionaryExpr};
use datafusion::logical_expr::{
    BinaryExpr, ColumnarValue, Expr, LogicalPlan, Operator, ReturnFieldArgs, ScalarFunctionArgs,
    ScalarUDF, ScalarUDFImpl, Signature, Volatility, lit, not,
};
use datafusion::optimizer::AnalyzerRule;

use super::limit_call;
use crate::expr_util::{rewrite_all_exprs, rewrite_node_exprs};
use crate::walk::{WalkPlan, WalkTree};

/// Expression planner and analyzer rule that applies the limits. Literals are limited during SQL
/// planning, where their types may already grow; operators are limited after type coercion.
#[derive(Debug)]
pub struct LimitOperators;

impl AnalyzerRule for LimitOperators {
    fn name(&self) -> &str {
        "limit_operators"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs(plan, |expr| match expr {
            Expr::ScalarFunction(call) => limit_call(call),
            Expr::BinaryExpr(BinaryExpr {
                left,
                op: Operator::StringConcat,
                right,
            }) => limit_call(ScalarFunction::new_udf(
                Arc::new(ScalarUDF::new_from_impl(ConcatUdf::new())),
                vec![*left, *right],
            )),
            other => Transformed::no(other),
        })
    }
}

impl ExprPlanner for LimitOperators {
    fn plan_array_literal(
        &self,
        values: Vec<Expr>,
        schema: &DFSchema,
    ) -> Result<PlannerResult<Vec<Expr>>> {
        NestedFunctionPlanner
            .plan_array_literal(values, schema)
            .map(limit_planned_call)
    }

    fn plan_make_map(&self, pairs: Vec<Expr>) -> Result<PlannerResult<Vec<Expr>>> {
        NestedFunctionPlanner
            .plan_make_map(pairs)
            .map(limit_planned_call)
    }

    fn plan_dictionary_literal(
        &self,
        pairs: RawDictionaryExpr,
        schema: &DFSchema,
    ) -> Result<PlannerResult<RawDictionaryExpr>> {
        CoreFunctionPlanner::default()
            .plan_dictionary_literal(pairs, schema)
            .map(limit_planned_call)
    }

    fn plan_struct_literal(
        &self,
        values: Vec<Expr>,
        is_named: bool,
    ) -> Result<PlannerResult<Vec<Expr>>> {
        CoreFunctionPlanner::default()
            .plan_struct_literal(values, is_named)
            .map(limit_planned_call)
    }
}

fn limit_planned_call<T>(result: PlannerResult<T>) -> PlannerResult<T> {
    match result {
        PlannerResult::Planned(Expr::ScalarFunction(call)) => {
            PlannerResult::Planned(limit_call(call).data)
        }
        other => other,
    }
}

/// Replaces `~` with a limited `regexp_like` where the pattern is not constant. Must run after
/// optimization, which also generates such operators.
pub fn limit_regex_operators(plan: LogicalPlan) -> Result<LogicalPlan> {
    let plan = plan.transform_up_dyn(|plan_node| {
        let mut found = false;
        plan_node.apply_expressions_dyn(|expression| {
            found |= expression
                .exists_dyn(|expr| Ok(matches!(expr, Expr::BinaryExpr(BinaryExpr { op, right, .. }) if has_dynamic_pattern(*op, right))))?;
            Ok(if found { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
        })?;
        if found {
            rewrite_node_exprs(plan_node, |expression| expression.transform_up_dyn(|expr| Ok(to_regexp_like(expr))))
        } else {
            Ok(Transformed::no(plan_node))
        }
    })?;
    Ok(plan.data)
}

fn has_dynamic_pattern(op: Operator, pattern: &Expr) -> bool {
    use Operator::{RegexIMatch, RegexMatch, RegexNotIMatch, RegexNotMatch};
    matches!(
        op,
        RegexMatch | RegexIMatch | RegexNotMatch | RegexNotIMatch
    ) && pattern.as_literal().is_none()
}

fn to_regexp_like(expr: Expr) -> Transformed<Expr> {
    match expr {
        Expr::BinaryExpr(BinaryExpr { left, op, right }) if has_dynamic_pattern(op, &right) => {
            let flags =
                matches!(op, Operator::RegexIMatch | Operator::RegexNotIMatch).then(|| lit("i"));
            let args = [*left, *right].into_iter().chain(flags).collect();
            let like = limit_call(ScalarFunction::new_udf(regexp_like(), args));
            if matches!(op, Operator::RegexNotMatch | Operator::RegexNotIMatch) {
                like.update_data(not)
            } else {
                like
            }
        }
        other => Transformed::no(other),
    }
}

/// Registers the concatenation function that [`LimitOperators`] inserts.
pub(crate) fn register(session: &mut SessionState) {
    session
        .register_udf(Arc::new(ScalarUDF::new_from_impl(ConcatUdf::new())))
        .expect("registering a function cannot fail");
}

/// Name of [`ConcatUdf`].
pub(crate) const CONCAT_NAME: &str = "||";

/// String concatenation (`a || b`) as a scalar function.
#[derive(Debug, PartialEq, Eq, Hash)]
struct ConcatUdf {
    signature: Signature,
}

impl ConcatUdf {
    fn new() -> ConcatUdf {
        ConcatUdf {
            signature: Signature::any(2, Volatility::Immutable),
        }
    }
}

impl ScalarUDFImpl for ConcatUdf {
    fn name(&self) -> &str {
        CONCAT_NAME
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        Ok(match (&arg_types[0], &arg_types[1]) {
            (DataType::FixedSizeBinary(a), DataType::FixedSizeBinary(b)) => {
                DataType::FixedSizeBinary(a + b)
            }
            (common_type, _) => common_type.clone(),
        })
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        let [a, b] = [0, 1].map(|i| &args.arg_fields[i]);
        let data_type = self.return_type(&[a.data_type().clone(), b.data_type().clone()])?;
        Ok(Arc::new(Field::new(
            CONCAT_NAME,
            data_type,
            a.is_nullable() || b.is_nullable(),
        )))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        make_scalar_function(
            |arrays| Ok(concat_elements_dyn(&arrays[0], &arrays[1])?),
            vec![],
        )(&args.args)
    }
}
