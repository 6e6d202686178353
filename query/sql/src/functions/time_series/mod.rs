//! Aggregate and window functions for time series (docs/reference/time-series.md).
//!
//! Rows of one group can arrive in any order and from several nodes, so no aggregate relies on the
//! order of its input. Rows with equal times are ordered by value, which makes every result
//! independent of the plan.
//!
//! | Module | Contents |
//! |---|---|
//! | `aggregate` | Signatures and arguments of the aggregates |
//! | `accumulator` | The accumulators that the aggregates share |
//! | `ordered` | Signatures of `arg_max`, `arg_min`, `mode` and `percentile_disc` |
//! | `selector` | `first`, `last`, `arg_max` and `arg_min` |
//! | `frequencies` | `mode` and `percentile_disc` |
//! | `series` | The aggregates that collect the points of a group |
//! | `statistic` | The options of `increase`, `integral` and the other sums over steps |
//! | `stored_steps` | Those sums, from the summaries that a view has stored |
//! | `stored_failures` | The check that no expression of a view has failed |
//! | `counter_series`, `series_spans` | The check that the series of a group are one counter |
//! | `sketches` | `approx_percentile` and `approx_distinct`, from rows or from a view |
//! | `forecast`, `lttb` | The aggregates that return a list of points |
//! | `window` | `session_number`, `state_number` and `anomaly_score` |

mod accumulator;
mod aggregate;
mod counter_series;
mod forecast;
mod frequencies;
mod lttb;
mod ordered;
mod selector;
mod series;
mod series_spans;
mod sketches;
mod statistic;
mod stored_failures;
mod stored_steps;
mod window;

use std::sync::Arc;

use arrow_util::stored::InvalidState;
use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::{DataFusionError, Result, ScalarValue, plan_err};
use datafusion::execution::session_state::SessionState;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Literal;

pub use self::aggregate::SUMMARY;
pub(crate) use self::aggregate::{last_udaf, summary_udaf};
pub use self::counter_series::CounterSeries;
pub(crate) use self::counter_series::SeriesSpan;
pub(crate) use self::series_spans::{IS_ONE_COUNTER, decode_spans, series_udaf};
pub use self::series_spans::{LAST_SERIES_TIMES, SERIES_SPANS};
pub use self::sketches::{APPROX_DISTINCT, parse_percentile_options};
pub use self::statistic::parse_statistic;
pub use self::stored_failures::CHECK_FAILURES;
pub use self::stored_steps::{OnOverlap, STORED_STEPS, STORED_SUMMARY, stored_arguments};
pub(crate) use self::stored_steps::{StoredCall, stored_summary_udaf};

/// Registers the functions.
pub(super) fn register(session: &mut SessionState) {
    aggregate::register(session);
    ordered::register(session);
    series_spans::register(session);
    sketches::register(session);
    stored_failures::register(session);
    stored_steps::register(session);
    window::register(session);
}

/// Returns the type to which a time argument is cast, or `None` if it is not a time.
fn coerce_time(data_type: &DataType) -> Option<DataType> {
    match data_type {
        DataType::Timestamp(_, zone) => {
            Some(DataType::Timestamp(TimeUnit::Nanosecond, zone.clone()))
        }
        DataType::Date32 | DataType::Date64 | DataType::Null => {
            Some(DataType::Timestamp(TimeUnit::Nanosecond, None))
        }
        _ => None,
    }
}

/// Returns the type to which a numeric argument is cast, or `None` if it is not a number.
fn coerce_number(data_type: &DataType) -> Option<DataType> {
    match data_type {
        _ if data_type.is_integer() => Some(data_type.clone()),
        _ if data_type.is_numeric() || data_type.is_null() => Some(DataType::Float64),
        _ => None,
    }
}

/// Returns the error for a call with the wrong arguments. `usage` describes the right ones.
fn invalid_arguments<T>(function: &str, actual: &[DataType], usage: &str) -> Result<T> {
    let actual: Vec<String> = actual.iter().map(ToString::to_string).collect();
    plan_err!(
        "no function matches {function}({}): use {function}({usage})",
        actual.join(", ")
    )
}

/// Returns the error for an aggregate that cannot remove rows from its state.
fn refuse_sliding_frame<T>(function: &str) -> Result<T> {
    plan_err!("{function} does not support a sliding window frame; group by time_bucket instead")
}

/// Returns the value of an option of `function`, which must be a constant.
fn constant<'a>(function: &str, argument: &'a Arc<dyn PhysicalExpr>) -> Result<&'a ScalarValue> {
    match argument.downcast_ref::<Literal>() {
        Some(literal) => Ok(literal.value()),
        None => plan_err!("the arguments of {function} after the time must be constants"),
    }
}

fn invalid_state(error: InvalidState) -> DataFusionError {
    DataFusionError::Execution(error.to_string())
}
