//! `time_bucket(interval, time[, origin])`: `date_bin` under the name and with the interval spellings that people from
//! other time-series databases type: `'5m'`, `'1h30m'`, `'60.000s'`, `'5 minutes'`, or an `INTERVAL`.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, TimestampNanosecondArray};
use datafusion::arrow::compute::kernels::cast_utils::parse_interval_month_day_nano;
use datafusion::arrow::datatypes::{DataType, IntervalMonthDayNano, IntervalUnit, TimeUnit, TimestampNanosecondType};
use datafusion::common::{Result, ScalarValue, exec_err, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::functions::datetime::date_bin;
use datafusion::logical_expr::sort_properties::{ExprProperties, SortProperties};
use datafusion::logical_expr::{ColumnarValue, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility};
use model::Timestamp;

/// The function.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct TimeBucket {
    signature: Signature,
    date_bin: Arc<ScalarUDF>,
}

impl TimeBucket {
    pub(crate) fn new() -> TimeBucket {
        TimeBucket { signature: Signature::user_defined(Volatility::Immutable), date_bin: date_bin() }
    }
}

/// Lets a session use it.
pub(crate) fn register(session: &mut SessionState) {
    let bucket = Arc::new(ScalarUDF::new_from_impl(TimeBucket::new()));
    session.register_udf(bucket).expect("a session takes functions");
}

const INTERVAL: DataType = DataType::Interval(IntervalUnit::MonthDayNano);

impl ScalarUDFImpl for TimeBucket {
    fn name(&self) -> &str {
        "time_bucket"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, given: &[DataType]) -> Result<Vec<DataType>> {
        if !(2..=3).contains(&given.len()) {
            return plan_err!("time_bucket takes an interval, a time and perhaps an origin: time_bucket('5m', time)");
        }
        let interval = match &given[0] {
            // A parameter has no type yet when the plan is made.
            DataType::Utf8 | DataType::Utf8View | DataType::LargeUtf8 | DataType::Null => DataType::Utf8,
            DataType::Interval(_) => INTERVAL,
            other => return plan_err!("time_bucket takes an interval first, such as '5m' or INTERVAL '5 minutes', not {other}"),
        };
        let time = match &given[1] {
            DataType::Timestamp(_, _) => given[1].clone(),
            DataType::Date32 | DataType::Date64 | DataType::Utf8 | DataType::Utf8View | DataType::LargeUtf8 | DataType::Null => {
                DataType::Timestamp(TimeUnit::Nanosecond, None)
            }
            other => return plan_err!("time_bucket takes a time second, not {other}"),
        };
        // An instant, whatever zone the time is shown in.
        let origin = DataType::Timestamp(TimeUnit::Nanosecond, None);
        Ok([interval, time, origin].into_iter().take(given.len()).collect())
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        Ok(given[1].clone())
    }

    fn invoke_with_args(&self, mut args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let interval = match &args.args[0] {
            ColumnarValue::Scalar(ScalarValue::Utf8(Some(text))) => ScalarValue::IntervalMonthDayNano(Some(interval(text)?)),
            ColumnarValue::Scalar(ScalarValue::IntervalMonthDayNano(Some(interval))) if !is_forward(*interval) => {
                return exec_err!("the interval of time_bucket must be longer than nothing");
            }
            ColumnarValue::Scalar(interval @ ScalarValue::IntervalMonthDayNano(Some(_))) => interval.clone(),
            ColumnarValue::Scalar(_) => return Ok(ColumnarValue::Scalar(ScalarValue::try_from(args.return_field.data_type())?)),
            ColumnarValue::Array(_) => return plan_err!("time_bucket takes one interval for all rows"),
        };
        if let (ScalarValue::IntervalMonthDayNano(Some(interval)), [_, ColumnarValue::Array(times)]) = (&interval, &args.args[..])
            && let Some(buckets) = buckets(*interval, times)
        {
            return Ok(ColumnarValue::Array(buckets));
        }
        args.args[0] = ColumnarValue::Scalar(interval);
        // `date_bin` gives NULL where a time is further from the origin than 64 bits can tell.
        let times = args.args.get(2).map(|_| nulls(&args.args[1]));
        let buckets = self.date_bin.inner().invoke_with_args(args)?;
        match times {
            Some(before) if nulls(&buckets) > before => exec_err!("the origin of time_bucket is more than 292 years away"),
            _ => Ok(buckets),
        }
    }

    // Buckets rise with time, so rows in order of time are in order of bucket and GROUP BY need not sort or hash.
    fn output_ordering(&self, input: &[ExprProperties]) -> Result<SortProperties> {
        let one = |p: Option<&ExprProperties>| p.is_none_or(|p| p.sort_properties == SortProperties::Singleton);
        match one(input.first()) && one(input.get(2)) {
            true => Ok(input[1].sort_properties),
            false => Ok(SortProperties::Unordered),
        }
    }
}

/// What `date_bin` gives, which divides for each row. Rows come mostly in order of time, so here only those are divided that leave the
/// bucket of the row before. `None` where that is `date_bin`'s: calendar months, times that are not in nanoseconds, errors, and
/// times whose bucket begins before the first of all.
fn buckets(interval: IntervalMonthDayNano, times: &ArrayRef) -> Option<ArrayRef> {
    let times = times.as_primitive_opt::<TimestampNanosecondType>()?;
    let days = i64::from(interval.days).checked_mul(Timestamp::DAY)?;
    let width = days.checked_add(interval.nanoseconds).filter(|&width| interval.months == 0 && width > 0)?;
    let mut bucket = 0..0;
    let mut starts = Vec::with_capacity(times.len());
    for time in times.values() {
        if !bucket.contains(time) {
            let start = time.checked_sub(time.rem_euclid(width))?;
            bucket = start..start.saturating_add(width);
        }
        starts.push(bucket.start);
    }
    let starts = TimestampNanosecondArray::new(starts.into(), times.nulls().cloned());
    Some(Arc::new(starts.with_data_type(times.data_type().clone())))
}

fn nulls(values: &ColumnarValue) -> usize {
    match values {
        ColumnarValue::Array(values) => values.null_count(),
        ColumnarValue::Scalar(value) => usize::from(value.is_null()),
    }
}

fn is_forward(interval: IntervalMonthDayNano) -> bool {
    let nanoseconds = i128::from(interval.days) * i128::from(Timestamp::DAY) + i128::from(interval.nanoseconds);
    interval.months >= 0 && nanoseconds >= 0 && (interval.months, nanoseconds) != (0, 0)
}

/// `5m`, `1h30m`, `60.000s`, and `1M` for a month as Grafana means it; anything else as PostgreSQL's intervals.
fn interval(text: &str) -> Result<IntervalMonthDayNano> {
    // A bare number has no unit; PostgreSQL would take it for seconds, Arrow for months.
    // Nor has a part of a month a length; Arrow would take it for minutes.
    let bare = text.trim().trim_end_matches('M').parse::<f64>().is_ok();
    let months = text.trim().strip_suffix('M').and_then(|number| number.parse().ok());
    let months = months.map(|months| IntervalMonthDayNano::new(months, 0, 0));
    let parsed = months.or_else(|| compact(text)).or_else(|| parse_interval_month_day_nano(text).ok().filter(|_| !bare));
    match parsed {
        Some(i) if !is_forward(i) => {
            exec_err!("the interval '{text}' must be longer than nothing")
        }
        Some(i) => Ok(i),
        None => exec_err!("'{text}' is no interval: write it as '5m', '1h30m' or '5 minutes'"),
    }
}

/// The nanoseconds of a span such as `90d` or `1h30m`; longer than nothing.
pub(crate) fn nanoseconds(text: &str) -> Option<i64> {
    compact(text).map(|i| i.nanoseconds)
}

fn compact(text: &str) -> Option<IntervalMonthDayNano> {
    let mut rest = text.trim();
    let mut nanoseconds: i128 = 0;
    while !rest.is_empty() {
        let number = rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.').len();
        let (digits, tail) = rest.split_at(number);
        let letters = tail.len() - tail.trim_start_matches(char::is_alphabetic).len();
        let (unit, tail) = tail.split_at(letters);
        let unit: i128 = match unit {
            "ns" => 1,
            "us" | "µs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            "d" => 86_400_000_000_000,
            "w" => 7 * 86_400_000_000_000,
            _ => return None,
        };
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        if whole.is_empty() || whole.len() > 18 || fraction.len() > 18 || fraction.contains('.') {
            return None;
        }
        nanoseconds += whole.parse::<i128>().ok()? * unit;
        if !fraction.is_empty() {
            nanoseconds += fraction.parse::<i128>().ok()? * unit / 10i128.pow(fraction.len() as u32);
        }
        rest = tail;
    }
    (nanoseconds > 0).then_some(())?;
    Some(IntervalMonthDayNano::new(0, 0, i64::try_from(nanoseconds).ok()?))
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::datatypes::Field;
    use datafusion::common::config::ConfigOptions;
    use proptest::prelude::*;

    use super::*;

    /// What a function gives for `every` and the times.
    fn ask(function: &dyn ScalarUDFImpl, every: IntervalMonthDayNano, times: &ArrayRef) -> ArrayRef {
        let every = ScalarValue::IntervalMonthDayNano(Some(every));
        let field = |name: &str, of: &DataType| Arc::new(Field::new(name, of.clone(), true));
        let args = ScalarFunctionArgs {
            arg_fields: vec![field("every", &every.data_type()), field("time", times.data_type())],
            args: vec![ColumnarValue::Scalar(every), ColumnarValue::Array(times.clone())],
            number_rows: times.len(),
            return_field: field("bucket", times.data_type()),
            config_options: Arc::new(ConfigOptions::default()),
        };
        function.invoke_with_args(args).unwrap().into_array(times.len()).unwrap()
    }

    /// Times that follow each other, go back, or are the first and last of all.
    fn any_times() -> impl Strategy<Value = Vec<Option<i64>>> {
        let from = prop_oneof![Just(i64::MIN), Just(-50i64), Just(0i64), Just(i64::MAX - 100), any::<i64>()];
        let stretch = (from, prop::collection::vec(prop::option::weighted(0.9, 0i64..100), 0..30));
        let stretches = prop::collection::vec(stretch, 0..4);
        stretches.prop_map(|all| {
            all.into_iter().flat_map(|(from, steps)| steps.into_iter().map(move |s| Some(from.saturating_add(s?)))).collect()
        })
    }

    proptest! {
        #[test]
        fn buckets_are_those_of_date_bin(
            times in any_times(),
            (months, days, nanoseconds) in prop_oneof![
                (Just(0i32), Just(0i32), 1i64..60),
                (Just(0i32), 0i32..3, 1i64..i64::MAX / 2),
                (1i32..30, Just(0i32), Just(0i64)),
            ],
            zone in prop::option::of(Just("+02:00")),
        ) {
            let times: ArrayRef = Arc::new(TimestampNanosecondArray::from(times).with_timezone_opt(zone));
            let every = IntervalMonthDayNano::new(months, days, nanoseconds);
            prop_assert_eq!(&ask(&TimeBucket::new(), every, &times), &ask(date_bin().inner().as_ref(), every, &times));
        }
    }

    #[test]
    fn intervals_are_read_in_the_spellings_people_use() {
        let second = 1_000_000_000;
        for (text, nanoseconds) in [
            ("5m", 300 * second),
            ("1h30m", 5_400 * second),
            ("60.000s", 60 * second),
            ("0.5s", second / 2),
            ("100ms", second / 10),
            ("1d", 86_400 * second),
            ("2w", 14 * 86_400 * second),
            ("5 minutes", 300 * second),
        ] {
            assert_eq!(interval(text).unwrap(), IntervalMonthDayNano::new(0, 0, nanoseconds), "{text}");
        }
        assert_eq!(interval("1 month").unwrap(), IntervalMonthDayNano::new(1, 0, 0));
    }

    #[test]
    fn what_is_no_interval_says_how_to_write_one() {
        for text in ["", "m", "5", "5x", "-5m", "1..5s", "0s", "99999999999999999999s"] {
            assert!(interval(text).is_err(), "{text}");
        }
        assert!(interval("five").unwrap_err().to_string().contains("write it as"));
    }
}
