//! The functions `time_bucket_gapfill`, `locf` and `interpolate`. They only check the types of
//! their arguments, and are replaced before a query runs.

use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};

use crate::functions::time_bucket::TimeBucket;

/// One of the functions that request gap filling.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Marker {
    Bucket,
    Locf,
    Interpolate,
}

impl Marker {
    const ALL: [Marker; 3] = [Marker::Bucket, Marker::Locf, Marker::Interpolate];

    /// Returns the marker that `expr` calls, and the arguments.
    pub(super) fn of_call(expr: &Expr) -> Option<(Marker, &[Expr])> {
        let Expr::ScalarFunction(call) = expr else {
            return None;
        };
        let marker = Marker::ALL.into_iter().find(|m| m.name() == call.name())?;
        Some((marker, &call.args[..]))
    }

    /// Returns the error for a call in a place where it has no meaning.
    pub(super) fn misplaced<T>(self) -> Result<T> {
        match self {
            Marker::Bucket => plan_err!(
                "time_bucket_gapfill must be a GROUP BY key by itself, and only one; use \
                 time_bucket elsewhere"
            ),
            _ => plan_err!(
                "{0} requires gap filling: apply it to an aggregate, as in SELECT \
                 time_bucket_gapfill('1h', time), {0}(avg(x)) … GROUP BY 1",
                self.name()
            ),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Marker::Bucket => "time_bucket_gapfill",
            Marker::Locf => "locf",
            Marker::Interpolate => "interpolate",
        }
    }
}

/// Registers the functions.
pub fn register(session: &mut SessionState) {
    for marker in Marker::ALL {
        let function = MarkerUdf {
            marker,
            aliases: match marker {
                Marker::Bucket => vec!["date_bin_gapfill".to_owned()],
                _ => Vec::new(),
            },
            signature: Signature::user_defined(Volatility::Immutable),
        };
        session
            .register_udf(Arc::new(ScalarUDF::new_from_impl(function)))
            .expect("registering a function cannot fail");
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct MarkerUdf {
    marker: Marker,
    aliases: Vec<String>,
    signature: Signature,
}

impl ScalarUDFImpl for MarkerUdf {
    fn name(&self) -> &str {
        self.marker.name()
    }

    fn aliases(&self) -> &[String] {
        &self.aliases
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, arg_types: &[DataType]) -> Result<Vec<DataType>> {
        match (self.marker, arg_types) {
            (Marker::Bucket, _) => TimeBucket::new().coerce_types(arg_types),
            (Marker::Locf, [_] | [_, DataType::Boolean | DataType::Null]) => Ok(arg_types.to_vec()),
            (Marker::Locf, _) => plan_err!(
                "locf requires an aggregate and an optional boolean, as in locf(avg(x), true)"
            ),
            (Marker::Interpolate, [value]) if value.is_numeric() || value.is_null() => {
                Ok(vec![DataType::Float64])
            }
            (Marker::Interpolate, _) => {
                plan_err!("interpolate requires one numeric aggregate, as in interpolate(avg(x))")
            }
        }
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        Ok(arg_types[usize::from(self.marker == Marker::Bucket)].clone())
    }

    fn invoke_with_args(&self, _args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        self.marker.misplaced()
    }
}
