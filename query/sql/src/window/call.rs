//! The form of a window call in a plan.
//!
//! DataFusion's physical expressions keep `FILTER` and `IGNORE NULLS` in private fields. Every call,
//! also of an aggregate, therefore becomes a call of a [`PreparedFunction`], which holds the options
//! and takes the filter as its last argument.

use std::sync::Arc;

use datafusion::arrow::datatypes::FieldRef;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, internal_datafusion_err};
use datafusion::execution::FunctionRegistry;
use datafusion::logical_expr::expr::NullTreatment;
use datafusion::logical_expr::function::{PartitionEvaluatorArgs, WindowUDFFieldArgs};
use datafusion::logical_expr::{
    Expr, LogicalPlan, PartitionEvaluator, Signature, TypeSignature, WindowFunctionDefinition,
    WindowUDF, WindowUDFImpl,
};
use datafusion::physical_expr::window::{StandardWindowExpr, WindowExpr};
use datafusion::physical_plan::windows::WindowUDFExpr;

use crate::expr_util::rewrite_node_exprs;
use crate::functions::PlaceholderEvaluator;
use crate::walk::{WalkPlan, WalkTree};

// The bits of the options of a call. They are sent to other nodes.
pub(super) const IS_AGGREGATE: u8 = 1;
pub(super) const IGNORES_NULLS: u8 = 2;
pub(super) const IS_DISTINCT: u8 = 4;
pub(super) const HAS_FILTER: u8 = 8;

/// Rewrites the window calls of an optimized plan for [`WindowEvaluator`](super::WindowEvaluator).
pub fn prepare_calls(plan: LogicalPlan) -> Result<LogicalPlan> {
    let plan = plan.transform_up_with_subqueries_dyn(|node| match node {
        LogicalPlan::Window(_) => rewrite_node_exprs(node, |call| {
            call.transform_up_dyn(|expr| Ok(prepare_call(expr)))
        }),
        _ => Ok(Transformed::no(node)),
    })?;
    Ok(plan.data)
}

fn prepare_call(mut expr: Expr) -> Transformed<Expr> {
    let Expr::WindowFunction(call) = &mut expr else {
        return Transformed::no(expr);
    };
    let params = &mut call.params;
    let mut options = 0;
    match &call.fun {
        WindowFunctionDefinition::AggregateUDF(_) => {
            options |= IS_AGGREGATE;
            if params.distinct {
                options |= IS_DISTINCT;
            }
            if let Some(filter) = params.filter.take() {
                options |= HAS_FILTER;
                params.args.push(*filter);
            }
        }
        WindowFunctionDefinition::WindowUDF(function) => {
            if function.inner().is::<PreparedFunction>() {
                return Transformed::no(expr);
            }
        }
    }
    // Common subexpression elimination may alias a key in only some of the calls of a node.
    // DataFusion asserts that all have equal keys.
    let order_by = params.order_by.iter_mut().map(|key| &mut key.expr);
    for key in params.partition_by.iter_mut().chain(order_by) {
        *key = std::mem::take(key).unalias_nested().data;
    }
    if params.null_treatment == Some(NullTreatment::IgnoreNulls) {
        options |= IGNORES_NULLS;
    }
    call.fun = WindowFunctionDefinition::WindowUDF(new_udwf(call.fun.clone(), options));
    Transformed::yes(expr)
}

/// Returns the options of the function of a prepared call, or `None` for any other function.
pub fn encode_call(function: &WindowUDF) -> Option<u8> {
    Some(function.inner().downcast_ref::<PreparedFunction>()?.options)
}

/// Returns the function of a prepared call from its name and the result of [`encode_call`].
pub fn decode_call(
    name: &str,
    options: u8,
    registry: &dyn FunctionRegistry,
) -> Result<Arc<WindowUDF>> {
    let function = if options & IS_AGGREGATE == 0 {
        WindowFunctionDefinition::WindowUDF(registry.udwf(name)?)
    } else {
        WindowFunctionDefinition::AggregateUDF(registry.udaf(name)?)
    };
    Ok(new_udwf(function, options))
}

fn new_udwf(function: WindowFunctionDefinition, options: u8) -> Arc<WindowUDF> {
    // The arguments have been checked and coerced.
    let any = TypeSignature::OneOf(vec![TypeSignature::Nullary, TypeSignature::VariadicAny]);
    let signature = Signature::new(any, function.signature().volatility);
    Arc::new(WindowUDF::new_from_impl(PreparedFunction {
        function,
        options,
        signature,
    }))
}

/// A window function or an aggregate with the options of one call.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct PreparedFunction {
    pub(super) function: WindowFunctionDefinition,
    options: u8,
    signature: Signature,
}

impl PreparedFunction {
    pub(super) fn of(call: &Arc<dyn WindowExpr>) -> Result<&PreparedFunction> {
        let find = || {
            let standard = call.as_any().downcast_ref::<StandardWindowExpr>()?;
            let expr = standard.get_standard_func_expr().as_any();
            let function = expr.downcast_ref::<WindowUDFExpr>()?.fun();
            function.inner().downcast_ref::<PreparedFunction>()
        };
        find().ok_or_else(|| internal_datafusion_err!("unprepared window call {}", call.name()))
    }

    pub(super) fn ignores_nulls(&self) -> bool {
        self.options & IGNORES_NULLS != 0
    }

    pub(super) fn is_distinct(&self) -> bool {
        self.options & IS_DISTINCT != 0
    }

    /// Splits what belongs to each argument of the call into the function's part and the filter's.
    pub(super) fn split_filter<'a, T>(&self, all: &'a [T]) -> (&'a [T], Option<&'a T>) {
        match all.split_last() {
            Some((filter, arguments)) if self.options & HAS_FILTER != 0 => {
                (arguments, Some(filter))
            }
            _ => (all, None),
        }
    }
}

impl WindowUDFImpl for PreparedFunction {
    fn name(&self) -> &str {
        self.function.name()
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    /// Validates the constant arguments during planning.
    fn partition_evaluator(
        &self,
        args: PartitionEvaluatorArgs<'_>,
    ) -> Result<Box<dyn PartitionEvaluator>> {
        match &self.function {
            WindowFunctionDefinition::WindowUDF(function) => {
                function.partition_evaluator_factory(args)
            }
            WindowFunctionDefinition::AggregateUDF(_) => Ok(Box::new(PlaceholderEvaluator)),
        }
    }

    fn field(&self, args: WindowUDFFieldArgs<'_>) -> Result<FieldRef> {
        let (arguments, _) = self.split_filter(args.input_fields());
        let field = self.function.return_field(arguments, args.name())?;
        Ok(Arc::new(field.as_ref().clone().with_name(args.name())))
    }
}
