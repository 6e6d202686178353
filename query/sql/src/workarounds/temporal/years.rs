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
//! The `date_part` here skips the rewrite in that case. It also declares seconds and milliseconds as
//! floats, which [`crate::conformance`] computes.

use std::any::Any;
use std::sync::Arc;

use datafusion::arrow::compute::kernels::cast_utils::IntervalUnit;
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::preimage::PreimageResult;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{
    ColumnarValue, Documentation, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature,
};

const NAME: &str = "date_part";

/// Replaces DataFusion's `date_part`.
pub(crate) fn register(session: &mut SessionState) {
    session
        .register_udf(Arc::new(date_part()))
        .expect("registering a function cannot fail");
}

/// Returns the function `date_part`.
pub(crate) fn date_part() -> ScalarUDF {
    DatePartUdf::function(false)
}

/// Returns the function of the syntax `extract`. PostgreSQL gives it another result type.
pub(crate) fn extract() -> ScalarUDF {
    DatePartUdf::function(true)
}

/// Returns whether `function` is [`extract`].
pub(crate) fn is_extract(function: &ScalarUDF) -> bool {
    let function = (function.inner().as_ref() as &dyn Any).downcast_ref::<DatePartUdf>();
    function.is_some_and(|function| function.is_extract)
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct DatePartUdf {
    inner: Arc<ScalarUDF>,
    is_extract: bool,
}

impl DatePartUdf {
    fn function(is_extract: bool) -> ScalarUDF {
        let inner = datafusion::functions::datetime::date_part();
        ScalarUDF::new_from_impl(DatePartUdf { inner, is_extract })
    }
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
        let part = args.scalar_arguments.first().copied().flatten();
        let unit = part.and_then(|part| part.try_as_str()??.parse().ok());
        let field = self.inner.return_field_from_args(args)?;
        Ok(match unit {
            Some(IntervalUnit::Second | IntervalUnit::Millisecond) => {
                Arc::new(field.as_ref().clone().with_data_type(DataType::Float64))
            }
            _ => field,
        })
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
