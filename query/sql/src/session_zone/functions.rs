//! The scalar functions that depend on a time zone, which is their first argument.

use std::sync::Arc;

use arrow_util::calendar::Calendar;
use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, Date32Array, Int32Array, StringArray, TimestampNanosecondArray,
};
use datafusion::arrow::datatypes::{
    DataType, Date32Type, IntervalMonthDayNano, IntervalMonthDayNanoType, IntervalUnit,
    TimestampNanosecondType,
};
use datafusion::common::{Result, ScalarValue, exec_datafusion_err, plan_datafusion_err, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::interval_arithmetic::Interval;
use datafusion::logical_expr::preimage::PreimageResult;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility, lit,
};
use model::time::DAY;

use super::text;
use super::zone::{TimeZone, from_nanos, to_nanos};
use super::{INSTANT, is_wall_clock, wall_clock_type};

/// The name of [`Conversion::Timezone`] in the statements of a PostgreSQL session.
pub(super) const TIMEZONE: &str = "timezone";
/// The name of [`Conversion::Timezone`] in plans.
pub(crate) const LOCAL_TIME: &str = "alluvium.timezone";
/// The name of [`Conversion::Date`].
pub(crate) const LOCAL_DATE: &str = "alluvium.local_date";
pub(super) const INTERVAL: DataType = DataType::Interval(IntervalUnit::MonthDayNano);

/// A function of a zone and a value. Timestamps have nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Conversion {
    /// `AT TIME ZONE`: from an instant to a wall-clock time, or back.
    Timezone,
    /// From an instant to its local date.
    Date,
    /// From an instant to the zone's offset then, in seconds east of Greenwich.
    Offset,
    /// From a timestamp to text. A wall-clock time has a NULL zone.
    Format,
    /// From text to text, by [`text::resolve`].
    Resolve,
    /// The sum of an instant and the interval in the third argument.
    AddInterval,
}

impl Conversion {
    fn udf(self) -> ScalarUDF {
        ScalarUDF::new_from_impl(ConversionUdf {
            conversion: self,
            signature: Signature::user_defined(Volatility::Immutable),
        })
    }

    /// Returns a call whose arguments already have the right types.
    pub(super) fn call<const N: usize>(self, zone: Option<&TimeZone>, values: [Expr; N]) -> Expr {
        let zone = lit(ScalarValue::Utf8(zone.map(|zone| zone.name().to_owned())));
        self.udf().call([zone].into_iter().chain(values).collect())
    }
}

/// Registers the functions, which any node may receive in a plan. A statement can call only
/// `timezone`, and only if its session has one.
pub fn register(session: &mut SessionState, has_time_zone: bool) {
    use Conversion::{AddInterval, Date, Format, Offset, Resolve, Timezone};
    for conversion in [Timezone, Date, Offset, Format, Resolve, AddInterval] {
        let mut udf = conversion.udf();
        if conversion == Timezone && has_time_zone {
            udf = udf.with_aliases([TIMEZONE]);
        }
        session
            .register_udf(Arc::new(udf))
            .expect("registering a function cannot fail");
    }
}

/// Returns whether `session` was [registered](register) with a zone, and so has PostgreSQL's rules.
pub fn has_time_zone(session: &SessionState) -> bool {
    session.scalar_functions().contains_key(TIMEZONE)
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct ConversionUdf {
    conversion: Conversion,
    signature: Signature,
}

impl ScalarUDFImpl for ConversionUdf {
    fn name(&self) -> &str {
        match self.conversion {
            Conversion::Timezone => LOCAL_TIME,
            Conversion::Date => LOCAL_DATE,
            Conversion::Offset => "alluvium.zone_offset",
            Conversion::Format => "alluvium.format_time",
            Conversion::Resolve => "alluvium.resolve_time",
            Conversion::AddInterval => "alluvium.add_interval",
        }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        let zone = match types.first() {
            Some(DataType::Interval(_)) => INTERVAL,
            _ => DataType::Utf8,
        };
        Ok(match (self.conversion, types) {
            (Conversion::AddInterval, [_, _, _]) => vec![zone, INSTANT, INTERVAL],
            (Conversion::Resolve, [_, _]) => vec![zone, DataType::Utf8],
            (Conversion::Timezone | Conversion::Format, [_, time]) if is_wall_clock(time) => {
                vec![zone, wall_clock_type()]
            }
            (conversion, [_, _]) if conversion != Conversion::AddInterval => {
                vec![zone, INSTANT]
            }
            _ => return plan_err!("expected a time zone and a timestamp"),
        })
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(match self.conversion {
            Conversion::Timezone if !types.iter().any(is_wall_clock) => wall_clock_type(),
            Conversion::Timezone | Conversion::AddInterval => INSTANT,
            Conversion::Date => DataType::Date32,
            Conversion::Offset => DataType::Int32,
            Conversion::Format | Conversion::Resolve => DataType::Utf8,
        })
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let mut zones = Zones {
            argument: &args.args[0],
            last: None,
        };
        let is_constant = args
            .args
            .iter()
            .all(|arg| matches!(arg, ColumnarValue::Scalar(_)));
        let rows = if is_constant { 1 } else { args.number_rows };
        let values = args.args[1..]
            .iter()
            .map(|values| values.to_array(rows))
            .collect::<Result<Vec<ArrayRef>>>()?;

        let result = evaluate(self.conversion, &mut zones, &values)?;
        Ok(if is_constant {
            ColumnarValue::Scalar(ScalarValue::try_from_array(&result, 0)?)
        } else {
            ColumnarValue::Array(result)
        })
    }

    // A comparison of the local date becomes a range of instants, by which scans are pruned.
    fn preimage(&self, args: &[Expr], date: &Expr, _: &SimplifyContext) -> Result<PreimageResult> {
        if let (Conversion::Date, [zone, time]) = (self.conversion, args)
            && let Some(ScalarValue::Date32(Some(day))) = date.as_literal()
            && let Some(Ok(Some(zone))) = zone.as_literal().map(parse_zone)
            && let Some(start) = start_of_day(&zone, i64::from(*day))
            && let Some(end) = start_of_day(&zone, i64::from(*day) + 1)
            && start < end
        {
            let instant = |time| ScalarValue::TimestampNanosecond(Some(time), None);
            return Ok(PreimageResult::Range {
                expr: time.clone(),
                interval: Box::new(Interval::try_new(instant(start), instant(end))?),
            });
        }
        Ok(PreimageResult::None)
    }
}

/// Returns the first instant of a local day, which is counted from 1970.
fn start_of_day(zone: &TimeZone, day: i64) -> Option<i64> {
    let noon = day.checked_mul(DAY)?;
    let noon = from_nanos(noon.checked_add(DAY / 2)?);
    let days = Calendar::new(IntervalMonthDayNano::new(0, 1, 0), 0, Some(zone.rules()))?;
    let start = days.start_of(to_nanos(zone.to_instant(noon)?)?.into());
    i64::try_from(start).ok()
}

/// Returns `None` for NULL.
fn parse_zone(value: &ScalarValue) -> Result<Option<TimeZone>> {
    let zone = match value {
        _ if value.is_null() => return Ok(None),
        ScalarValue::IntervalMonthDayNano(Some(interval)) => TimeZone::from_interval(*interval),
        _ => value.try_as_str().flatten().and_then(TimeZone::from_name),
    };
    zone.map(Some).ok_or_else(|| {
        plan_datafusion_err!("unknown time zone '{value}'; use a name such as 'Europe/Berlin'")
    })
}

/// The zone of each row. Consecutive rows with the same zone share the cost of parsing it.
struct Zones<'a> {
    argument: &'a ColumnarValue,
    last: Option<(ScalarValue, Option<TimeZone>)>,
}

impl Zones<'_> {
    fn get(&mut self, row: usize) -> Result<Option<&TimeZone>> {
        let value = match self.argument {
            ColumnarValue::Scalar(value) => self.last.is_none().then(|| value.clone()),
            ColumnarValue::Array(values) => Some(ScalarValue::try_from_array(values, row)?),
        };
        if let Some(value) = value
            && self.last.as_ref().is_none_or(|(last, _)| *last != value)
        {
            let zone = parse_zone(&value)?;
            self.last = Some((value, zone));
        }
        Ok(self.last.as_ref().and_then(|(_, zone)| zone.as_ref()))
    }

    /// Applies `convert` to each value that is not NULL, with the zone of its row.
    fn map<T, U, A: FromIterator<Option<U>>>(
        &mut self,
        values: impl Iterator<Item = Option<T>>,
        convert: impl Fn(Option<&TimeZone>, T) -> Result<Option<U>>,
    ) -> Result<A> {
        let converted = values.enumerate().map(|(row, value)| match value {
            Some(value) => convert(self.get(row)?, value),
            None => Ok(None),
        });
        converted.collect()
    }
}

fn in_range<T>(value: Option<T>) -> Result<T> {
    value.ok_or_else(|| exec_datafusion_err!("timestamp out of range: use the years 1678 to 2261"))
}

fn evaluate(conversion: Conversion, zones: &mut Zones, values: &[ArrayRef]) -> Result<ArrayRef> {
    let times = || values[0].as_primitive::<TimestampNanosecondType>().iter();
    Ok(match conversion {
        Conversion::Timezone => {
            let (convert, result_type): (fn(&TimeZone, _) -> _, _) =
                if is_wall_clock(values[0].data_type()) {
                    (TimeZone::to_instant, INSTANT)
                } else {
                    (TimeZone::to_local, wall_clock_type())
                };
            let converted: TimestampNanosecondArray = zones.map(times(), |zone, time| {
                zone.map(|zone| in_range(convert(zone, from_nanos(time)).and_then(to_nanos)))
                    .transpose()
            })?;
            Arc::new(converted.with_data_type(result_type))
        }
        Conversion::Date => {
            let dates: Date32Array = zones.map(times(), |zone, time| {
                let local = zone.and_then(|zone| zone.to_local(from_nanos(time)));
                Ok(local.map(|local| Date32Type::from_naive_date(local.date())))
            })?;
            Arc::new(dates)
        }
        Conversion::Offset => {
            let offsets: Int32Array = zones.map(times(), |zone, time| {
                Ok(zone.map(|zone| zone.offset_at(from_nanos(time))))
            })?;
            Arc::new(offsets)
        }
        Conversion::Format => {
            let texts: StringArray = zones.map(times(), |zone, time| {
                Ok(Some(text::format(from_nanos(time), zone)))
            })?;
            Arc::new(texts)
        }
        Conversion::Resolve => {
            let written = values[0].as_string::<i32>().iter();
            // The cast that follows reports a text that is no timestamp.
            let texts: StringArray = zones.map(written, |zone, text| {
                Ok(text::resolve(text, zone).or_else(|| Some(text.to_owned())))
            })?;
            Arc::new(texts)
        }
        Conversion::AddInterval => {
            let intervals = values[1].as_primitive::<IntervalMonthDayNanoType>();
            let pairs = times().zip(intervals).map(|(time, step)| time.zip(step));
            let sums: TimestampNanosecondArray = zones.map(pairs, |zone, (time, interval)| {
                zone.map(|zone| in_range(zone.add_interval(time, interval)))
                    .transpose()
            })?;
            Arc::new(sums)
        }
    })
}
