//! `extract(year FROM time) < 2300` holds for every time.
//!
//! DataFusion looks for the times of that year, and where there are none because they lie beyond 64 bits it takes the condition to be false
//! (datafusion-functions 55.2, `date_part`). [`FarYears`] calls a `date_part` that then has the year compared.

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
    ColumnarValue, Documentation, Expr, LogicalPlan, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
};
use datafusion::optimizer::AnalyzerRule;

use crate::expressions::all_changed;

const NAME: &str = "date_part";

/// Puts it in the place of DataFusion's; the planner's own calls are changed by [`FarYears`].
pub(crate) fn register(session: &mut SessionState) {
    let inner = session.udf(NAME).expect("DataFusion has this function");
    session.register_udf(Arc::new(ScalarUDF::new_from_impl(DatePart { inner }))).expect("a session takes functions");
}

/// The rule.
#[derive(Debug)]
pub(crate) struct FarYears;

impl AnalyzerRule for FarYears {
    fn name(&self) -> &str {
        "far_years"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        all_changed(plan, |part| match part {
            Expr::ScalarFunction(ScalarFunction { func, args }) if func.name() == NAME => {
                let func = Arc::new(ScalarUDF::new_from_impl(DatePart { inner: func }));
                Transformed::yes(Expr::ScalarFunction(ScalarFunction { func, args }))
            }
            other => Transformed::no(other),
        })
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct DatePart {
    inner: Arc<ScalarUDF>,
}

impl ScalarUDFImpl for DatePart {
    fn name(&self) -> &str {
        NAME
    }

    fn aliases(&self) -> &[String] {
        self.inner.aliases()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        self.inner.return_type(given)
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        self.inner.return_field_from_args(args)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        self.inner.invoke_with_args(args)
    }

    fn preimage(&self, args: &[Expr], year: &Expr, info: &SimplifyContext) -> Result<PreimageResult> {
        Ok(match self.inner.preimage(args, year, info)? {
            PreimageResult::Range { interval, .. } if interval.lower().is_null() || interval.upper().is_null() => PreimageResult::None,
            image => image,
        })
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.inner.documentation()
    }
}
