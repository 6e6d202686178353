//! Signatures of the window functions `session_number`, `state_number` and `anomaly_score`.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::Result;
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{PartitionEvaluatorArgs, WindowUDFFieldArgs};
use datafusion::logical_expr::{
    PartitionEvaluator, Signature, Volatility, WindowUDF, WindowUDFImpl,
};

use super::{coerce_number, coerce_time, constant, invalid_arguments};
use crate::functions::PlaceholderEvaluator;
use crate::functions::time_bucket::fixed_duration_nanos;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum WindowKind {
    SessionNumber,
    StateNumber,
    AnomalyScore,
}

/// Registers the window functions.
pub(super) fn register(session: &mut SessionState) {
    for (kind, name, usage) in [
        (WindowKind::SessionNumber, "session_number", "time, '30m'"),
        (WindowKind::StateNumber, "state_number", "value"),
        (WindowKind::AnomalyScore, "anomaly_score", "number"),
    ] {
        let function = TimeSeriesUdwf {
            kind,
            name,
            usage,
            signature: Signature::user_defined(Volatility::Immutable),
        };
        session
            .register_udwf(Arc::new(WindowUDF::new_from_impl(function)))
            .expect("registering a function cannot fail");
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct TimeSeriesUdwf {
    kind: WindowKind,
    name: &'static str,
    /// The arguments as error messages show them.
    usage: &'static str,
    signature: Signature,
}

impl WindowUDFImpl for TimeSeriesUdwf {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, arg_types: &[DataType]) -> Result<Vec<DataType>> {
        let coerced = match (self.kind, arg_types) {
            (WindowKind::SessionNumber, [time, gap]) => {
                coerce_time(time).map(|time| vec![time, gap.clone()])
            }
            (WindowKind::StateNumber, [value]) => Some(vec![value.clone()]),
            (WindowKind::AnomalyScore, [value]) => {
                coerce_number(value).map(|_| vec![DataType::Float64])
            }
            _ => None,
        };
        coerced.map_or_else(|| invalid_arguments(self.name, arg_types, self.usage), Ok)
    }

    fn field(&self, args: WindowUDFFieldArgs<'_>) -> Result<FieldRef> {
        Ok(Arc::new(match self.kind {
            WindowKind::AnomalyScore => Field::new(args.name(), DataType::Float64, true),
            _ => Field::new(args.name(), DataType::Int64, false),
        }))
    }

    fn partition_evaluator(
        &self,
        args: PartitionEvaluatorArgs<'_>,
    ) -> Result<Box<dyn PartitionEvaluator>> {
        if self.kind == WindowKind::SessionNumber {
            fixed_duration_nanos(constant(self.name, &args.input_exprs()[1])?, self.name)?;
        }
        Ok(Box::new(PlaceholderEvaluator))
    }
}

/// Returns the median of one or more values, which it reorders.
pub(super) fn median(values: &mut [f64]) -> f64 {
    let count = values.len();
    let (below, middle, _) = values.select_nth_unstable_by(count / 2, f64::total_cmp);
    match below.iter().copied().max_by(f64::total_cmp) {
        Some(lower) if count.is_multiple_of(2) => lower.midpoint(*middle),
        _ => *middle,
    }
}
