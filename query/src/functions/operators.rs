//! What DataFusion's planner makes of operators and literals: `a || b`, `a ~ b`, `[a, b]`, `{'a': b}`.
//!
//! It calls functions by itself, which are bounded here like those that a statement names; a `||` of texts becomes one, and so does a `~`
//! whose patterns come from rows.

use std::sync::Arc;

use datafusion::arrow::compute::kernels::concat_elements::concat_elements_dyn;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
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
    BinaryExpr, ColumnarValue, Expr, LogicalPlan, Operator, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
    Volatility, lit, not,
};
use datafusion::optimizer::AnalyzerRule;

use super::bound;
use crate::expressions::{all_changed, changed};

/// Bounds them: literals while the plan is made, because their types may grow meanwhile; the others when types are agreed on.
#[derive(Debug)]
pub(crate) struct BoundOperators;

impl AnalyzerRule for BoundOperators {
    fn name(&self) -> &str {
        "bound_operators"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        all_changed(plan, |part| match part {
            Expr::ScalarFunction(call) => bound(call),
            Expr::BinaryExpr(BinaryExpr { left, op: Operator::StringConcat, right }) => {
                bound(ScalarFunction::new_udf(Arc::new(ScalarUDF::new_from_impl(Joined::new())), vec![*left, *right]))
            }
            other => Transformed::no(other),
        })
    }
}

impl ExprPlanner for BoundOperators {
    fn plan_array_literal(&self, values: Vec<Expr>, schema: &DFSchema) -> Result<PlannerResult<Vec<Expr>>> {
        NestedFunctionPlanner.plan_array_literal(values, schema).map(planned)
    }

    fn plan_make_map(&self, pairs: Vec<Expr>) -> Result<PlannerResult<Vec<Expr>>> {
        NestedFunctionPlanner.plan_make_map(pairs).map(planned)
    }

    fn plan_dictionary_literal(&self, pairs: RawDictionaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawDictionaryExpr>> {
        CoreFunctionPlanner::default().plan_dictionary_literal(pairs, schema).map(planned)
    }

    fn plan_struct_literal(&self, values: Vec<Expr>, is_named: bool) -> Result<PlannerResult<Vec<Expr>>> {
        CoreFunctionPlanner::default().plan_struct_literal(values, is_named).map(planned)
    }
}

fn planned<T>(result: PlannerResult<T>) -> PlannerResult<T> {
    match result {
        PlannerResult::Planned(Expr::ScalarFunction(call)) => PlannerResult::Planned(bound(call).data),
        other => other,
    }
}

/// The plan with a bounded function where patterns come from rows; all rules must have seen it, because they make such operators too.
pub(crate) fn matched(plan: LogicalPlan) -> Result<LogicalPlan> {
    let plan = plan.transform_up(|step| {
        let mut found = false;
        step.apply_expressions(|expression| {
            found |= expression
                .exists(|part| Ok(matches!(part, Expr::BinaryExpr(BinaryExpr { op, right, .. }) if is_match_by_row(*op, right))))?;
            Ok(if found { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
        })?;
        if found { changed(step, |expression| expression.transform_up(|part| Ok(called(part)))) } else { Ok(Transformed::no(step)) }
    })?;
    Ok(plan.data)
}

fn is_match_by_row(op: Operator, pattern: &Expr) -> bool {
    use Operator::{RegexIMatch, RegexMatch, RegexNotIMatch, RegexNotMatch};
    matches!(op, RegexMatch | RegexIMatch | RegexNotMatch | RegexNotIMatch) && pattern.as_literal().is_none()
}

fn called(part: Expr) -> Transformed<Expr> {
    match part {
        Expr::BinaryExpr(BinaryExpr { left, op, right }) if is_match_by_row(op, &right) => {
            let flags = matches!(op, Operator::RegexIMatch | Operator::RegexNotIMatch).then(|| lit("i"));
            let args = [*left, *right].into_iter().chain(flags).collect();
            let like = bound(ScalarFunction::new_udf(regexp_like(), args));
            if matches!(op, Operator::RegexNotMatch | Operator::RegexNotIMatch) { like.update_data(not) } else { like }
        }
        other => Transformed::no(other),
    }
}

/// Gives a session the function; the rest comes with [`BoundOperators`].
pub(crate) fn register(session: &mut SessionState) {
    session.register_udf(Arc::new(ScalarUDF::new_from_impl(Joined::new()))).expect("a session takes functions");
}

/// The name of [`Joined`].
pub(crate) const JOINED: &str = "||";

/// `a || b` of texts.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Joined {
    signature: Signature,
}

impl Joined {
    fn new() -> Joined {
        Joined { signature: Signature::any(2, Volatility::Immutable) }
    }
}

impl ScalarUDFImpl for Joined {
    fn name(&self) -> &str {
        JOINED
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        Ok(match (&given[0], &given[1]) {
            (DataType::FixedSizeBinary(a), DataType::FixedSizeBinary(b)) => DataType::FixedSizeBinary(a + b),
            (both, _) => both.clone(),
        })
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        let [a, b] = [0, 1].map(|i| &args.arg_fields[i]);
        let kind = self.return_type(&[a.data_type().clone(), b.data_type().clone()])?;
        Ok(Arc::new(Field::new(JOINED, kind, a.is_nullable() || b.is_nullable())))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        make_scalar_function(|both| Ok(concat_elements_dyn(&both[0], &both[1])?), vec![])(&args.args)
    }
}
