//! Signatures of the time-series aggregates, and the interpretation of their constant arguments.

use std::cmp::Ordering;
use std::sync::Arc;

use arrow_util::sort_keys::SortKeyEncoding;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, TimeUnit};
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::{AggregateOrderSensitivity, format_state_name};
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, GroupsAccumulator, Signature, Volatility,
};

use super::accumulator::{GroupedAccumulator, SingleAccumulator};
use super::forecast::{self, MAX_STEPS};
use super::lttb;
use super::selector::Selector;
use super::series::{SeriesAggregation, SeriesOutput};
use super::statistic::parse_statistic;
use super::{coerce_number, coerce_time, constant, invalid_arguments};

/// The name of the internal aggregate that computes the summary of a bucket from its rows.
pub const SUMMARY: &str = "alluvium.summary";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum AggregateKind {
    First,
    Last,
    Delta,
    Increase,
    Rate,
    Integral,
    TimeWeightedAvg,
    TimeInState,
    Forecast,
    Lttb,
    Summary,
}

/// The name of each aggregate, and its arguments as error messages show them.
const AGGREGATES: [(AggregateKind, &str, &str); 10] = [
    (AggregateKind::First, "first", "value, time"),
    (AggregateKind::Last, "last", "value, time"),
    (AggregateKind::Delta, "delta", "number, time"),
    (
        AggregateKind::Increase,
        "increase",
        "number, time [, 'strict']",
    ),
    (AggregateKind::Rate, "rate", "number, time [, 'strict']"),
    (
        AggregateKind::Integral,
        "integral",
        "number, time [, '1h' [, max_gap]]",
    ),
    (
        AggregateKind::TimeWeightedAvg,
        "time_weighted_avg",
        "number, time [, 'linear' or 'locf' [, max_gap]]",
    ),
    (
        AggregateKind::TimeInState,
        "time_in_state",
        "condition, time [, max_gap]",
    ),
    (AggregateKind::Forecast, "forecast", "number, time, steps"),
    (AggregateKind::Lttb, "lttb", "time, number, points"),
];

/// Registers the aggregates.
pub(super) fn register(session: &mut SessionState) {
    let functions = AGGREGATES.map(|(kind, name, usage)| new_udaf(kind, name, usage));
    for function in functions.into_iter().chain([summary_udaf()]) {
        session
            .register_udaf(function)
            .expect("registering a function cannot fail");
    }
}

/// Returns the internal aggregate that computes the [`Summary`](arrow_util::summary::Summary) of a bucket. The
/// value and the time may be followed by the name and the options of the aggregate that it is for.
/// For `last`, the summary has only the last point. Without a name, it has all.
pub(crate) fn summary_udaf() -> Arc<AggregateUDF> {
    let usage = "number, time [, function, options]";
    new_udaf(AggregateKind::Summary, SUMMARY, usage)
}

/// Returns the aggregate `last`.
pub(crate) fn last_udaf() -> Arc<AggregateUDF> {
    new_udaf(AggregateKind::Last, "last", "value, time")
}

fn new_udaf(kind: AggregateKind, name: &'static str, usage: &'static str) -> Arc<AggregateUDF> {
    Arc::new(AggregateUDF::new_from_impl(TimeSeriesUdaf {
        kind,
        name,
        usage,
        signature: Signature::user_defined(Volatility::Immutable),
    }))
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct TimeSeriesUdaf {
    kind: AggregateKind,
    name: &'static str,
    usage: &'static str,
    signature: Signature,
}

/// The computation for one call.
enum Computation {
    Selector(Selector),
    Series(SeriesAggregation),
}

impl TimeSeriesUdaf {
    fn is_selector(&self) -> bool {
        matches!(self.kind, AggregateKind::First | AggregateKind::Last)
    }

    /// Returns the position of the value among the first two arguments. The other is the time.
    fn value_position(&self) -> usize {
        usize::from(self.kind == AggregateKind::Lttb)
    }

    fn computation(&self, args: &AccumulatorArgs<'_>) -> Result<Computation> {
        if args.is_distinct {
            return plan_err!("{}(DISTINCT …) is not supported; omit DISTINCT", self.name);
        }

        let data_type = args.expr_fields[self.value_position()].data_type().clone();
        let options = args
            .exprs
            .iter()
            .skip(2)
            .map(|option| constant(self.name, option))
            .collect::<Result<Vec<_>>>()?;

        let selector = |order| Selector::new(order, &data_type).map(Computation::Selector);
        let output = match self.kind {
            AggregateKind::First => return selector(Ordering::Less),
            AggregateKind::Last => return selector(Ordering::Greater),
            AggregateKind::Forecast => {
                SeriesOutput::Forecast(parse_steps(options.first().copied())?)
            }
            AggregateKind::Lttb => SeriesOutput::Lttb(lttb::parse_limit(options.first().copied())?),
            AggregateKind::Summary => match options.split_first() {
                Some((function, [])) if function.to_string() == "last" => SeriesOutput::LastPoint,
                Some((function, options)) => {
                    SeriesOutput::Summary(parse_statistic(&function.to_string(), options)?)
                }
                None => SeriesOutput::Summary(None),
            },
            _ => {
                let statistic = parse_statistic(self.name, &options)?;
                SeriesOutput::Statistic(statistic.expect("the other aggregates are statistics"))
            }
        };

        let as_integer = (data_type == DataType::Boolean).then_some(SortKeyEncoding::Signed);
        match SortKeyEncoding::for_type(&data_type).or(as_integer) {
            Some(encoding) => Ok(Computation::Series(SeriesAggregation { output, encoding })),
            None => invalid_arguments(self.name, &[data_type], self.usage),
        }
    }
}

/// Parses the third argument of `forecast`.
fn parse_steps(steps: Option<&ScalarValue>) -> Result<usize> {
    match steps.and_then(|steps| steps.to_string().parse::<usize>().ok()) {
        Some(steps @ 1..=MAX_STEPS) => Ok(steps),
        _ => plan_err!("the steps of forecast must be a whole number from 1 to {MAX_STEPS}"),
    }
}

impl AggregateUDFImpl for TimeSeriesUdaf {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, arg_types: &[DataType]) -> Result<Vec<DataType>> {
        let arity: std::ops::RangeInclusive<usize> = match self.kind {
            AggregateKind::Increase | AggregateKind::Rate | AggregateKind::TimeInState => 2..=3,
            AggregateKind::Integral | AggregateKind::TimeWeightedAvg => 2..=4,
            AggregateKind::Summary => 2..=5,
            AggregateKind::Forecast | AggregateKind::Lttb => 3..=3,
            _ => 2..=2,
        };
        let coerce = |(position, data_type): (usize, &DataType)| match position {
            0 | 1 if position != self.value_position() => coerce_time(data_type),
            0 if self.kind == AggregateKind::TimeInState => {
                matches!(data_type, DataType::Boolean | DataType::Null).then_some(DataType::Boolean)
            }
            0 if self.kind == AggregateKind::TimeWeightedAvg && *data_type == DataType::Boolean => {
                Some(DataType::Int64)
            }
            0 | 1 if !self.is_selector() => coerce_number(data_type),
            _ => Some(data_type.clone()),
        };
        let coerced: Option<Vec<DataType>> = arg_types.iter().enumerate().map(coerce).collect();
        match coerced {
            Some(coerced) if arity.contains(&coerced.len()) => Ok(coerced),
            _ => invalid_arguments(self.name, arg_types, self.usage),
        }
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        Ok(match self.kind {
            AggregateKind::First | AggregateKind::Last => arg_types[0].clone(),
            AggregateKind::Forecast => DataType::List(forecast::list_element()),
            AggregateKind::Lttb => DataType::List(lttb::list_element()),
            AggregateKind::Summary => DataType::LargeBinary,
            _ => DataType::Float64,
        })
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        let field = |name: &str, data_type: DataType| {
            let name = format_state_name(args.name, name);
            Arc::new(Field::new(name, data_type, true))
        };
        Ok(if self.is_selector() {
            vec![
                field("value", args.return_field.data_type().clone()),
                field("time", DataType::Timestamp(TimeUnit::Nanosecond, None)),
            ]
        } else {
            vec![field("points", DataType::LargeBinary)]
        })
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        AggregateOrderSensitivity::Insensitive
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        match self.computation(&args)? {
            Computation::Selector(selector) => Ok(Box::new(SingleAccumulator::new(selector))),
            Computation::Series(series) => Ok(Box::new(SingleAccumulator::new(series))),
        }
    }

    fn create_sliding_accumulator(
        &self,
        _args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn Accumulator>> {
        super::refuse_sliding_frame(self.name)
    }

    fn groups_accumulator_supported(&self, _args: AccumulatorArgs<'_>) -> bool {
        true
    }

    fn create_groups_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn GroupsAccumulator>> {
        match self.computation(&args)? {
            Computation::Selector(selector) => Ok(GroupedAccumulator::boxed(selector)),
            Computation::Series(series) => Ok(GroupedAccumulator::boxed(series)),
        }
    }
}
