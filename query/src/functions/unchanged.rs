//! Functions that give what they get. DataFusion does not look into them, and they may look at the values on their way.

use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility};

/// One such function.
pub(crate) trait Unchanged: Debug + Eq + Hash + Send + Sync + Sized + 'static {
    /// Its name in plans; no statement can spell it without quotes.
    const NAME: &str;

    /// Whether these values may pass.
    fn look(&self, _values: &ColumnarValue) -> Result<()> {
        Ok(())
    }

    /// Gives it to a session.
    fn register(self, session: &mut SessionState) {
        session.register_udf(Arc::new(function(self))).expect("a session takes functions");
    }

    /// Its call.
    fn of(self, value: Expr) -> Expr {
        function(self).call(vec![value])
    }
}

fn function(which: impl Unchanged) -> ScalarUDF {
    ScalarUDF::new_from_impl(Function { which, signature: Signature::any(1, Volatility::Immutable) })
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Function<U> {
    which: U,
    signature: Signature,
}

impl<U: Unchanged> ScalarUDFImpl for Function<U> {
    fn name(&self) -> &str {
        U::NAME
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        Ok(given[0].clone())
    }

    fn return_field_from_args(&self, given: ReturnFieldArgs) -> Result<FieldRef> {
        Ok(given.arg_fields[0].clone())
    }

    fn invoke_with_args(&self, mut args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        self.which.look(&args.args[0])?;
        Ok(args.args.swap_remove(0))
    }
}
