//! The scalar functions that the rewrites of this module call.

use std::fmt::{Display, LowerExp};
use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, Float64Array, Int64Array, IntervalMonthDayNanoArray, StringArray,
};
use datafusion::arrow::compute::cast;
use datafusion::arrow::compute::kernels::cast_utils::{
    IntervalParseConfig, IntervalUnit, parse_interval_month_day_nano_config,
};
use datafusion::arrow::datatypes::{
    ArrowPrimitiveType, DataType, DurationNanosecondType, Field, FieldRef, Float32Type,
    Float64Type, IntervalMonthDayNano, IntervalMonthDayNanoType, Time64NanosecondType,
};
use datafusion::common::{Result, exec_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::functions::utils::make_scalar_function;
use datafusion::logical_expr::interval_arithmetic::Interval;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
    Volatility,
};
use model::time::{DAY, MINUTE};

use super::intervals::spell_out_clock;
use crate::workarounds::temporal::interval_comparison::{INTERVAL, interval_length};

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// A function of one value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Conversion {
    /// From a `DOUBLE` to the nearest whole number, and at a tie to the even one.
    RoundToEven,
    /// From a float, an interval, a duration or a time of day to PostgreSQL's text.
    Text,
    /// From text to an interval. A number without a unit is seconds.
    ParseInterval,
    /// From a duration to an interval with whole days and the remaining time.
    SeparateDays,
    /// From an interval to its seconds, with 365.25 days per year and 30 per remaining month.
    IntervalEpoch,
    /// From an interval to the nanoseconds that exceed its whole minutes.
    IntervalNanoseconds,
}

impl Conversion {
    fn udf(self) -> ScalarUDF {
        ScalarUDF::new_from_impl(ConversionUdf {
            conversion: self,
            signature: Signature::any(1, Volatility::Immutable),
        })
    }

    pub(super) fn call(self, value: Expr) -> Expr {
        self.udf().call(vec![value])
    }

    fn result_type(self) -> DataType {
        match self {
            Conversion::RoundToEven | Conversion::IntervalEpoch => DataType::Float64,
            Conversion::Text => DataType::Utf8,
            Conversion::ParseInterval | Conversion::SeparateDays => INTERVAL,
            Conversion::IntervalNanoseconds => DataType::Int64,
        }
    }

    fn evaluate(self, values: &ArrayRef) -> Result<ArrayRef> {
        Ok(match self {
            Conversion::RoundToEven => {
                let floats = cast(values, &DataType::Float64)?;
                let floats = floats.as_primitive::<Float64Type>();
                Arc::new(floats.unary::<_, Float64Type>(f64::round_ties_even))
            }
            Conversion::Text => Arc::new(to_text(values)?),
            Conversion::ParseInterval => {
                let parse = |text| {
                    let config = IntervalParseConfig::new(IntervalUnit::Second);
                    parse_interval_month_day_nano_config(&spell_out_clock(text), config)
                };
                let texts = cast(values, &DataType::Utf8)?;
                let texts = texts.as_string::<i32>().iter();
                let intervals = texts.map(|text| text.map(parse).transpose());
                Arc::new(intervals.collect::<Result<IntervalMonthDayNanoArray, _>>()?)
            }
            Conversion::SeparateDays => {
                let lengths = cast(values, &DurationNanosecondType::DATA_TYPE)?;
                let lengths = lengths.as_primitive::<DurationNanosecondType>();
                Arc::new(lengths.unary::<_, IntervalMonthDayNanoType>(|length| {
                    IntervalMonthDayNano::new(0, (length / DAY) as i32, length % DAY)
                }))
            }
            Conversion::IntervalEpoch => {
                let intervals = cast(values, &INTERVAL)?;
                let intervals = intervals.as_primitive::<IntervalMonthDayNanoType>();
                let seconds: Float64Array = intervals.unary(|interval| {
                    // A year is 5.25 days longer than twelve months.
                    let extra = i128::from(interval.months / 12) * i128::from(21 * DAY / 4);
                    (interval_length(interval) + extra) as f64 / 1e9
                });
                Arc::new(seconds)
            }
            Conversion::IntervalNanoseconds => {
                let intervals = cast(values, &INTERVAL)?;
                let intervals = intervals.as_primitive::<IntervalMonthDayNanoType>();
                let nanoseconds: Int64Array =
                    intervals.unary(|interval| interval.nanoseconds % MINUTE);
                Arc::new(nanoseconds)
            }
        })
    }
}

/// Registers the functions, which any node may receive in a plan.
pub fn register(session: &mut SessionState) {
    for conversion in [
        Conversion::RoundToEven,
        Conversion::Text,
        Conversion::ParseInterval,
        Conversion::SeparateDays,
        Conversion::IntervalEpoch,
        Conversion::IntervalNanoseconds,
    ] {
        session
            .register_udf(Arc::new(conversion.udf()))
            .expect("registering a function cannot fail");
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct ConversionUdf {
    conversion: Conversion,
    signature: Signature,
}

impl ScalarUDFImpl for ConversionUdf {
    fn name(&self) -> &str {
        match self.conversion {
            Conversion::RoundToEven => "alluvium.round_to_even",
            Conversion::Text => "alluvium.text",
            Conversion::ParseInterval => "alluvium.parse_interval",
            Conversion::SeparateDays => "alluvium.separate_days",
            Conversion::IntervalEpoch => "alluvium.interval_epoch",
            Conversion::IntervalNanoseconds => "alluvium.interval_nanoseconds",
        }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _arg_types: &[DataType]) -> Result<DataType> {
        Ok(self.conversion.result_type())
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        let is_nullable = args.arg_fields.iter().any(|field| field.is_nullable());
        let data_type = self.conversion.result_type();
        Ok(Arc::new(Field::new(self.name(), data_type, is_nullable)))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        make_scalar_function(|arrays| self.conversion.evaluate(&arrays[0]), vec![])(&args.args)
    }

    // Without the type, DataFusion cannot sort by a function of the result.
    fn evaluate_bounds(&self, _inputs: &[&Interval]) -> Result<Interval> {
        Interval::make_unbounded(&self.conversion.result_type())
    }
}

/// Returns whether [`Conversion::Text`] accepts values of this type.
pub(super) fn has_own_text(data_type: &DataType) -> bool {
    use DataType::{Duration, Float32, Float64, Interval, Time32, Time64};
    matches!(
        data_type,
        Float32 | Float64 | Interval(_) | Duration(_) | Time32(_) | Time64(_)
    )
}

fn to_text(values: &ArrayRef) -> Result<StringArray> {
    fn format<T: ArrowPrimitiveType>(
        values: &ArrayRef,
        text: fn(T::Native) -> String,
    ) -> Result<StringArray> {
        let values = cast(values, &T::DATA_TYPE)?;
        let values = values.as_primitive::<T>().iter();
        Ok(values.map(|value| value.map(text)).collect())
    }

    match values.data_type() {
        DataType::Float32 => format::<Float32Type>(values, |value| float_text(value, 6)),
        DataType::Float64 => format::<Float64Type>(values, |value| float_text(value, 15)),
        DataType::Interval(_) => format::<IntervalMonthDayNanoType>(values, interval_text),
        DataType::Duration(_) => to_text(&Conversion::SeparateDays.evaluate(values)?),
        DataType::Time32(_) | DataType::Time64(_) => {
            format::<Time64NanosecondType>(values, |time| clock_text(time.unsigned_abs()))
        }
        other => exec_err!("cannot format a value of type {other}"),
    }
}

/// Returns the shortest exact text, with an exponent below 0.0001 and from 10^`digits` on.
fn float_text(value: impl Display + LowerExp, digits: i32) -> String {
    let scientific = format!("{value:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        return scientific.replace("inf", "Infinity");
    };
    match exponent.parse::<i32>() {
        Ok(exponent) if !(-4..digits).contains(&exponent) => format!("{mantissa}e{exponent:+03}"),
        _ => value.to_string(),
    }
}

/// Formats an interval in PostgreSQL's default style, as in `1 year 2 mons -3 days +04:05:06.5`.
fn interval_text(interval: IntervalMonthDayNano) -> String {
    let mut parts = Vec::new();
    // A positive part has a sign if it follows a negative one.
    let mut plus = "";
    for (count, unit) in [
        (interval.months / 12, "year"),
        (interval.months % 12, "mon"),
        (interval.days, "day"),
    ] {
        if count != 0 {
            let sign = if count < 0 { "" } else { plus };
            let plural = if count == 1 { "" } else { "s" };
            parts.push(format!("{sign}{count} {unit}{plural}"));
            plus = if count < 0 { "+" } else { "" };
        }
    }

    let time = interval.nanoseconds;
    if time != 0 || parts.is_empty() {
        let sign = if time < 0 { "-" } else { plus };
        parts.push(format!("{sign}{}", clock_text(time.unsigned_abs())));
    }
    parts.join(" ")
}

/// Formats nanoseconds as in `04:05:06.5`.
fn clock_text(nanoseconds: u64) -> String {
    let seconds = nanoseconds / NANOS_PER_SECOND;
    let fraction = format!(".{:09}", nanoseconds % NANOS_PER_SECOND);
    format!(
        "{:02}:{:02}:{:02}{}",
        seconds / 3_600,
        seconds / 60 % 60,
        seconds % 60,
        fraction.trim_end_matches(['0', '.'])
    )
}
