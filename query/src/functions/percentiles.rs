//! `approx_percentile_cont` and `approx_percentile_cont_with_weight` with a bound for the centroids that a statement asks for.
//!
//! DataFusion's make room for all of them with the first value, and ask no memory pool (datafusion-functions-aggregate-common 55.2,
//! `TDigest`).

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{DataType, FieldRef, Schema};
use datafusion::common::{DataFusionError, Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::{Accumulator, AggregateUDF, AggregateUDFImpl, ColumnarValue, Documentation, Signature};
use datafusion::physical_expr::PhysicalExpr;

/// Centroids that one value of a percentile is made from: a hundred are usual.
const MAX_CENTROIDS: u64 = 10_000;

/// The functions, and which of their arguments says how many there are.
const BOUNDED: [(&str, usize); 2] = [("approx_percentile_cont", 2), ("approx_percentile_cont_with_weight", 3)];

/// Puts them in the place of DataFusion's.
pub(crate) fn register(session: &mut SessionState) {
    for (name, centroids_at) in BOUNDED {
        let inner = session.udaf(name).expect("DataFusion has percentiles");
        let bounded = AggregateUDF::new_from_impl(Percentile { inner, centroids_at });
        session.register_udaf(Arc::new(bounded)).expect("a session takes functions");
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Percentile {
    inner: Arc<AggregateUDF>,
    centroids_at: usize,
}

/// The number that an argument is without any row.
fn constant(argument: &Arc<dyn PhysicalExpr>) -> Option<u64> {
    let nothing = RecordBatch::new_empty(Arc::new(Schema::empty()));
    let ColumnarValue::Scalar(value) = argument.evaluate(&nothing).ok()? else { return None };
    match value.cast_to(&DataType::UInt64).ok()? {
        ScalarValue::UInt64(number) => number,
        _ => None,
    }
}

impl AggregateUDFImpl for Percentile {
    fn name(&self) -> &str {
        self.inner.name()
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

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        // What is no such number DataFusion refuses.
        match args.exprs.get(self.centroids_at).and_then(constant) {
            Some(centroids) if centroids > MAX_CENTROIDS => {
                let message = format!("{} would keep {centroids} centroids, the limit is {MAX_CENTROIDS}", self.name());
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
