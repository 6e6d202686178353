//! Limits the number of centroids in `approx_percentile_cont` and
//! `approx_percentile_cont_with_weight`.
//!
//! DataFusion allocates all centroids on the first value, without consulting the memory pool
//! (datafusion-functions-aggregate-common 55.2, `TDigest`).

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{DataType, FieldRef, Schema};
use datafusion::common::{DataFusionError, Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, ColumnarValue, Documentation, Signature,
};
use datafusion::physical_expr::PhysicalExpr;

/// Maximum number of centroids per digest. A typical digest has 100.
const MAX_CENTROIDS: u64 = 10_000;

/// The limited functions, each with the index of its centroid count argument.
const LIMITED_FUNCTIONS: [(&str, usize); 2] = [
    ("approx_percentile_cont", 2),
    ("approx_percentile_cont_with_weight", 3),
];

/// Replaces DataFusion's approximate percentile functions with limited versions.
pub(crate) fn register(session: &mut SessionState) {
    for (name, centroids_index) in LIMITED_FUNCTIONS {
        let inner = session
            .udaf(name)
            .expect("built-in function should be registered");
        let limited = AggregateUDF::new_from_impl(LimitedPercentileUdaf {
            inner,
            centroids_index,
        });
        session
            .register_udaf(Arc::new(limited))
            .expect("registering a function cannot fail");
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct LimitedPercentileUdaf {
    inner: Arc<AggregateUDF>,
    centroids_index: usize,
}

/// Evaluates a constant argument to an unsigned integer.
fn constant_u64(argument: &Arc<dyn PhysicalExpr>) -> Option<u64> {
    let empty_batch = RecordBatch::new_empty(Arc::new(Schema::empty()));
    let ColumnarValue::Scalar(value) = argument.evaluate(&empty_batch).ok()? else {
        return None;
    };
    match value.cast_to(&DataType::UInt64).ok()? {
        ScalarValue::UInt64(number) => number,
        _ => None,
    }
}

impl AggregateUDFImpl for LimitedPercentileUdaf {
    fn name(&self) -> &str {
        self.inner.name()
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

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        // DataFusion itself rejects an argument that is not a constant integer.
        match args.exprs.get(self.centroids_index).and_then(constant_u64) {
            Some(centroids) if centroids > MAX_CENTROIDS => {
                let message = format!(
                    "too many centroids: {} requested {centroids}, the limit is {MAX_CENTROIDS}",
                    self.name()
                );
                Err(DataFusionError::Execution(message))
            }
            _ => self.inner.accumulator(args),
        }
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        self.inner.state_fields(args)
    }

    fn supports_within_group_clause(&self) -> bool {
        self.inner.supports_within_group_clause()
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.inner.documentation()
    }
}
