//! Compares `extract(year FROM time)` correctly with years outside the timestamp range.
//!
//! DataFusion 55.2 rewrites the comparison to a timestamp range, whose bounds become NULL if they
//! overflow 64 bits (datafusion-functions, `date_part`):
//!
//! ```sql
//! SELECT extract(year FROM t) < 2300 FROM (VALUES (to_timestamp(0))) v(t)
//! -- correct: true
//! -- stock: NULL
//! ```
//!
//! [`WrapDatePart`] substitutes a `date_part` that skips the rewrite in that case.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::preimage::PreimageResult;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{
    ColumnarValue, Documentation, Expr, LogicalPlan, ReturnFieldArgs, ScalarFunctionArgs,
    ScalarUDF, ScalarUDFImpl, Signature,
};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs;

const NAME: &str = "date_part";

/// Replaces DataFusion's `date_part`. Calls that the planner generates itself are replaced by
/// [`WrapDatePart`].
pub(crate) fn register(session: &mut SessionState) {
    let inner = session
        .udf(NAME)
        .expect("built-in function should be registered");
    session
        .register_udf(Arc::new(ScalarUDF::new_from_impl(DatePartUdf { inner })))
        .expect("registering a function cannot fail");
}

/// Analyzer rule that substitutes `DatePartUdf` for DataFusion's `date_part`.
#[derive(Debug)]
pub struct WrapDatePart;

impl AnalyzerRule for WrapDatePart {
    fn name(&self) -> &str {
        "wrap_date_part"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs(plan, |expr| match expr {
            Expr::ScalarFunction(ScalarFunction { func, args }) if func.name() == NAME => {
                let func = Arc::new(ScalarUDF::new_from_impl(DatePartUdf { inner: func }));
                Transformed::yes(Expr::ScalarFunction(ScalarFunction { func, args }))
            }
            other => Transformed::no(other),
        })
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct DatePartUdf {
    inner: Arc<ScalarUDF>,
}

impl ScalarUDFImpl for DatePartUdf {
    fn name(&self) -> &str {
        NAME
    }

    fn aliases(&self) -> &[String] {
        self.inner.aliases()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(arg_types)
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        self.inner.return_field_from_args(args)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        self.inner.invoke_with_args(args)
    }

    fn preimage(
        &self,
        args: &[Expr],
        year: &Expr,
        info: &SimplifyContext,
    ) -> Result<PreimageResult> {
        Ok(match self.inner.preimage(args, year, info)? {
            PreimageResult::Range { interval, .. }
                if interval.lower().is_null() || interval.upper().is_null() =>
            {
                PreimageResult::None
            }
            result => result,
        })
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.inner.documentation()
    }
}
