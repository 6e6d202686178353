//! Identity functions. They are opaque to DataFusion's optimizer and may inspect the values that
//! pass through them.

use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
    Volatility,
};

/// A scalar function that returns its argument unchanged.
pub(crate) trait IdentityFunction:
    Debug + Eq + Hash + Send + Sync + Sized + 'static
{
    /// Name in plans. It cannot be written in SQL without quotes.
    const NAME: &str;

    /// Inspects the values for a batch of `rows` rows. An error fails the query.
    fn inspect(&self, _values: &ColumnarValue, _rows: usize) -> Result<()> {
        Ok(())
    }

    /// Registers the function in a session.
    fn register(self, session: &mut SessionState) {
        session
            .register_udf(Arc::new(to_udf(self)))
            .expect("registering a function cannot fail");
    }

    /// Wraps `value` in a call of the function.
    fn wrap(self, value: Expr) -> Expr {
        to_udf(self).call(vec![value])
    }
}

fn to_udf(inner: impl IdentityFunction) -> ScalarUDF {
    ScalarUDF::new_from_impl(IdentityUdf {
        inner,
        signature: Signature::any(1, Volatility::Immutable),
    })
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct IdentityUdf<U> {
    inner: U,
    signature: Signature,
}

impl<U: IdentityFunction> ScalarUDFImpl for IdentityUdf<U> {
    fn name(&self) -> &str {
        U::NAME
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        Ok(arg_types[0].clone())
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        Ok(args.arg_fields[0].clone())
    }

    fn invoke_with_args(&self, mut args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        self.inner.inspect(&args.args[0], args.number_rows)?;
        Ok(args.args.swap_remove(0))
    }
}
