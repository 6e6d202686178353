//! `time_bucket(interval, time[, origin or zone])`: `date_bin` with time zones, and with the name
//! and interval syntax of other time-series databases. The interval may be `'5m'`, `'1h30m'`,
//! `'60.000s'`, `'1mo'`, `'5 minutes'` or an `INTERVAL`.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, TimestampNanosecondArray};
use datafusion::arrow::compute::kernels::cast_utils::parse_interval_month_day_nano;
use datafusion::arrow::compute::{cast, partition};
use datafusion::arrow::datatypes::{
    DataType, IntervalMonthDayNano, IntervalUnit, TimeUnit, TimestampNanosecondType,
};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, ScalarValue, exec_err, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::functions::datetime::date_bin;
use datafusion::logical_expr::simplify::{ExprSimplifyResult, SimplifyContext};
use datafusion::logical_expr::sort_properties::{ExprProperties, SortProperties};
use datafusion::logical_expr::{
    ColumnarValue, Expr, LogicalPlan, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
    Volatility, lit,
};
use datafusion::optimizer::AnalyzerRule;
use model::time::{DAY, DurationError, Units, parse_duration};

use super::buckets::{Alignment, Buckets, default_origin};
use crate::expr_util::rewrite_all_exprs;

/// The `time_bucket` scalar function.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct TimeBucket {
    signature: Signature,
    date_bin: Arc<ScalarUDF>,
}

impl TimeBucket {
    pub(crate) fn new() -> TimeBucket {
        TimeBucket {
            signature: Signature::user_defined(Volatility::Immutable),
            date_bin: date_bin(),
        }
    }
}

/// Registers `time_bucket`.
pub(crate) fn register(session: &mut SessionState) {
    session
        .register_udf(Arc::new(ScalarUDF::new_from_impl(TimeBucket::new())))
        .expect("registering a function cannot fail");
}

const INTERVAL: DataType = DataType::Interval(IntervalUnit::MonthDayNano);
const TIMESTAMP: DataType = DataType::Timestamp(TimeUnit::Nanosecond, None);

/// Analyzer rule for the literal arguments of the bucket functions. Runs before type coercion.
///
/// - An `INTERVAL` of zero becomes one nanosecond, so that every timestamp is its own bucket.
///   Grafana sends `interval '0 second'` for any width below a second.
/// - A string that is an origin, and not a zone, is cast like any other timestamp literal.
#[derive(Debug)]
pub struct NormalizeBucketArguments;

impl AnalyzerRule for NormalizeBucketArguments {
    fn name(&self) -> &str {
        "normalize_bucket_arguments"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs(plan, |mut expr| {
            let is_changed = match &mut expr {
                Expr::ScalarFunction(call)
                    if matches!(
                        call.name(),
                        "date_bin" | "time_bucket" | "time_bucket_gapfill"
                    ) =>
                {
                    normalize_arguments(&mut call.args)
                }
                _ => false,
            };
            Transformed::new_transformed(expr, is_changed)
        })
    }
}

/// Returns whether an argument has changed.
fn normalize_arguments(arguments: &mut [Expr]) -> bool {
    let mut is_changed = false;
    if let Some(width) = arguments.first_mut()
        && width.as_literal() == Some(&ScalarValue::new_interval_mdn(0, 0, 0))
    {
        *width = lit(ScalarValue::new_interval_mdn(0, 0, 1));
        is_changed = true;
    }
    if let Some(origin) = arguments.get_mut(2)
        && let Some(text) = origin.as_literal().and_then(|text| text.try_as_str()?)
        && Alignment::is_origin(text)
    {
        *origin = datafusion::logical_expr::cast(std::mem::take(origin), TIMESTAMP);
        is_changed = true;
    }
    is_changed
}

impl ScalarUDFImpl for TimeBucket {
    fn name(&self) -> &str {
        "time_bucket"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, arg_types: &[DataType]) -> Result<Vec<DataType>> {
        if !(2..=3).contains(&arg_types.len()) {
            return plan_err!(
                "time_bucket requires an interval, a timestamp and an optional origin or time zone, \
                 as in time_bucket('5m', time)"
            );
        }

        let interval = match &arg_types[0] {
            // A query parameter has no type yet during planning.
            DataType::Utf8 | DataType::Utf8View | DataType::LargeUtf8 | DataType::Null => {
                DataType::Utf8
            }
            DataType::Interval(_) => INTERVAL,
            other => {
                return plan_err!(
                    "the first argument of time_bucket must be an interval, such as '5m' or \
                     INTERVAL '5 minutes', got {other}"
                );
            }
        };

        let time = match &arg_types[1] {
            DataType::Timestamp(_, _) => arg_types[1].clone(),
            DataType::Date32
            | DataType::Date64
            | DataType::Utf8
            | DataType::Utf8View
            | DataType::LargeUtf8
            | DataType::Null => TIMESTAMP,
            other => {
                return plan_err!(
                    "the second argument of time_bucket must be a timestamp, got {other}"
                );
            }
        };

        let alignment = match arg_types.get(2) {
            Some(text) if text.is_string() => DataType::Utf8,
            // The origin is an absolute point in time, regardless of the zone of the time argument.
            _ => TIMESTAMP,
        };

        Ok([interval, time, alignment]
            .into_iter()
            .take(arg_types.len())
            .collect())
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        Ok(arg_types[1].clone())
    }

    fn invoke_with_args(&self, mut args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let interval = match &args.args[0] {
            ColumnarValue::Scalar(interval) if interval.is_null() => {
                return Ok(ColumnarValue::Scalar(ScalarValue::try_from(
                    args.return_field.data_type(),
                )?));
            }
            ColumnarValue::Scalar(interval) => positive_interval(interval, "time_bucket")?,
            ColumnarValue::Array(_) => {
                return plan_err!("the interval of time_bucket must be a constant");
            }
        };

        if let Some(origin) = implied_origin(interval, args.args.len()) {
            args.arg_fields.push(args.arg_fields[1].clone());
            args.args.push(ColumnarValue::Scalar(origin));
        }

        match &mut args.args[..] {
            [_, ColumnarValue::Array(times)] => {
                if let Some(buckets) = compute_buckets(interval, 0, times) {
                    return Ok(ColumnarValue::Array(buckets));
                }
            }
            [_, times, ColumnarValue::Scalar(alignment)] => match Alignment::parse(alignment)? {
                Alignment::Origin(origin) => {
                    if let ColumnarValue::Array(times) = times
                        && let Some(buckets) = compute_buckets(interval, origin, times)
                    {
                        return Ok(ColumnarValue::Array(buckets));
                    }
                    *alignment = ScalarValue::TimestampNanosecond(Some(origin), None);
                }
                zone => return local_buckets(&Buckets::new(interval, zone)?, times),
            },
            [_, times, ColumnarValue::Array(zones)] => {
                return buckets_by_zone(interval, &times.to_array(zones.len())?, zones);
            }
            _ => {}
        }

        args.args[0] = ColumnarValue::Scalar(ScalarValue::IntervalMonthDayNano(Some(interval)));
        // `date_bin` returns NULL if the distance from the origin overflows 64 bits.
        let input_nulls = args.args.get(2).map(|_| null_count(&args.args[1]));
        let buckets = self.date_bin.inner().invoke_with_args(args)?;
        match input_nulls {
            Some(before) if null_count(&buckets) > before => {
                exec_err!("the origin of time_bucket is more than 292 years from the timestamp")
            }
            _ => Ok(buckets),
        }
    }

    // The plan names the origin of weeks, for the rules that recognize buckets in it.
    fn simplify(&self, mut args: Vec<Expr>, _: &SimplifyContext) -> Result<ExprSimplifyResult> {
        let width = args.first().and_then(Expr::as_literal);
        let width = width.and_then(|width| positive_interval(width, self.name()).ok());
        let Some(origin) = width.and_then(|width| implied_origin(width, args.len())) else {
            return Ok(ExprSimplifyResult::Original(args));
        };
        args.push(lit(origin));
        let function = ScalarUDF::new_from_impl(TimeBucket::new());
        Ok(ExprSimplifyResult::Simplified(function.call(args)))
    }

    // The function is monotonic in time, so `GROUP BY` on time-ordered input needs neither a sort
    // nor a hash table.
    fn output_ordering(&self, input: &[ExprProperties]) -> Result<SortProperties> {
        let is_constant = |p: Option<&ExprProperties>| {
            p.is_none_or(|p| p.sort_properties == SortProperties::Singleton)
        };
        if is_constant(input.first()) && is_constant(input.get(2)) {
            Ok(input[1].sort_properties)
        } else {
            Ok(SortProperties::Unordered)
        }
    }
}

/// Returns the origin of a call that has `argument_count` arguments, if it names none and the default
/// is not the Unix epoch.
fn implied_origin(width: IntervalMonthDayNano, argument_count: usize) -> Option<ScalarValue> {
    let origin = default_origin(width);
    (argument_count == 2 && origin != 0)
        .then_some(ScalarValue::TimestampNanosecond(Some(origin), None))
}

/// Returns the start of each time's bucket, in the type of `times`.
fn local_buckets(buckets: &Buckets, times: &ColumnarValue) -> Result<ColumnarValue> {
    let nanoseconds = cast(&times.to_array(1)?, &TIMESTAMP)?;
    let starts = buckets.starts_of(nanoseconds.as_primitive::<TimestampNanosecondType>());
    let starts = with_type_of(starts, &times.data_type())?;
    Ok(match times {
        ColumnarValue::Array(_) => ColumnarValue::Array(starts),
        ColumnarValue::Scalar(_) => ColumnarValue::Scalar(ScalarValue::try_from_array(&starts, 0)?),
    })
}

/// Returns the start of each time's bucket in the zone of its row, or NULL if that is NULL.
fn buckets_by_zone(
    interval: IntervalMonthDayNano,
    times: &ArrayRef,
    zones: &ArrayRef,
) -> Result<ColumnarValue> {
    let constant_origin =
        || plan_err!("the origin of time_bucket must be a constant; a column may hold a time zone");
    let Some(names) = zones.as_string_opt::<i32>() else {
        return constant_origin();
    };

    let nanoseconds = cast(times, &TIMESTAMP)?;
    let nanoseconds = nanoseconds.as_primitive::<TimestampNanosecondType>();
    let mut calendars: HashMap<&str, CachedBuckets> = HashMap::new();
    let mut starts = TimestampNanosecondArray::builder(times.len());
    for run in partition(std::slice::from_ref(zones))?.ranges() {
        if names.is_null(run.start) {
            starts.append_nulls(run.len());
            continue;
        }
        let buckets = match calendars.entry(names.value(run.start)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(entry) => {
                let zone @ Alignment::Zone(_) = Alignment::parse(&(*entry.key()).into())? else {
                    return constant_origin();
                };
                entry.insert(CachedBuckets::new(Buckets::new(interval, zone)?))
            }
        };
        for row in run {
            let time = nanoseconds.is_valid(row).then(|| nanoseconds.value(row));
            starts.append_option(time.and_then(|time| buckets.start_of(time)));
        }
    }
    let starts = with_type_of(starts.finish(), times.data_type())?;
    Ok(ColumnarValue::Array(starts))
}

/// Converts instants to `data_type`, which is a timestamp.
fn with_type_of(instants: TimestampNanosecondArray, data_type: &DataType) -> Result<ArrayRef> {
    let zone = match data_type {
        DataType::Timestamp(_, zone) => zone.clone(),
        _ => None,
    };
    Ok(cast(&instants.with_timezone_opt(zone), data_type)?)
}

/// The buckets of one zone. Those that a batch has used are kept, since its devices share them.
struct CachedBuckets {
    buckets: Buckets,
    /// The end of each known bucket, by its start.
    ends: BTreeMap<i128, i128>,
    last: Range<i128>,
}

impl CachedBuckets {
    fn new(buckets: Buckets) -> CachedBuckets {
        CachedBuckets {
            buckets,
            ends: BTreeMap::new(),
            last: 0..0,
        }
    }

    /// Returns the start of the bucket of `time`, or `None` if that precedes the first timestamp.
    fn start_of(&mut self, time: i64) -> Option<i64> {
        let time = i128::from(time);
        if !self.last.contains(&time) {
            self.last = match self.ends.range(..=time).next_back() {
                Some((&start, &end)) if time < end => start..end,
                _ => {
                    let start = self.buckets.start_of(time);
                    let end = self.buckets.next_start(start);
                    self.ends.insert(start, end);
                    start..end
                }
            };
        }
        i64::try_from(self.last.start).ok()
    }
}

/// Fast path for `date_bin`, which divides once per row. Rows are mostly in time order, so this
/// divides only when a row is neither in the previous row's bucket nor in the next one.
///
/// Returns `None` to fall back to `date_bin` for calendar months, non-nanosecond timestamps,
/// invalid intervals, and buckets whose bounds or distance from `origin` overflow.
pub fn compute_buckets(
    interval: IntervalMonthDayNano,
    origin: i64,
    times: &ArrayRef,
) -> Option<ArrayRef> {
    let times = times.as_primitive_opt::<TimestampNanosecondType>()?;
    let days = i64::from(interval.days).checked_mul(DAY)?;
    let width = days
        .checked_add(interval.nanoseconds)
        .filter(|&width| interval.months == 0 && width > 0)?;

    // An empty range that ends where a bucket starts.
    let mut bucket = origin..origin;
    let mut starts = vec![0_i64; times.len()];
    for (output, time) in starts.iter_mut().zip(times.values().iter()) {
        if !bucket.contains(time) {
            let start = if (bucket.end..bucket.end.saturating_add(width)).contains(time) {
                bucket.end
            } else {
                time.checked_sub(time.checked_sub(origin)?.rem_euclid(width))?
            };
            bucket = start..start.checked_add(width)?;
            start
                .checked_sub(origin)
                .and(bucket.end.checked_sub(origin))?;
        }
        *output = bucket.start;
    }

    let starts = TimestampNanosecondArray::new(starts.into(), times.nulls().cloned());
    Some(Arc::new(starts.with_data_type(times.data_type().clone())))
}

fn null_count(values: &ColumnarValue) -> usize {
    match values {
        ColumnarValue::Array(values) => values.null_count(),
        ColumnarValue::Scalar(value) => usize::from(value.is_null()),
    }
}

fn nanoseconds_without_months(interval: IntervalMonthDayNano) -> i128 {
    i128::from(interval.days) * i128::from(DAY) + i128::from(interval.nanoseconds)
}

fn is_positive(interval: IntervalMonthDayNano) -> bool {
    let nanoseconds = nanoseconds_without_months(interval);
    interval.months >= 0 && nanoseconds >= 0 && (interval.months, nanoseconds) != (0, 0)
}

/// Returns the value of an interval argument of `function`, which is a string or an `INTERVAL`.
///
/// # Errors
///
/// Fails unless the value is a positive interval.
pub fn positive_interval(value: &ScalarValue, function: &str) -> Result<IntervalMonthDayNano> {
    match (value, value.try_as_str().flatten()) {
        (_, Some(text)) => parse_interval(text),
        (ScalarValue::IntervalMonthDayNano(Some(interval)), _) if is_positive(*interval) => {
            Ok(*interval)
        }
        _ => exec_err!(
            "the interval of {function} must be positive, such as '5m' or INTERVAL '5 minutes'"
        ),
    }
}

/// Like [`positive_interval`], but returns nanoseconds. A day has 24 hours, and months are an
/// error.
pub(crate) fn fixed_duration_nanos(value: &ScalarValue, function: &str) -> Result<u64> {
    let interval = positive_interval(value, function)?;
    match u64::try_from(nanoseconds_without_months(interval)) {
        Ok(nanoseconds) if interval.months == 0 => Ok(nanoseconds),
        _ => exec_err!("the interval of {function} must have a fixed length; use days, not months"),
    }
}

/// Parses `5m`, `1h30m`, `60.000s`, `1mo` or Grafana's `1M` (one month), or PostgreSQL interval
/// syntax.
fn parse_interval(text: &str) -> Result<IntervalMonthDayNano> {
    let months = ["M", "mo", " mo"]
        .into_iter()
        .find_map(|unit| text.trim().strip_suffix(unit)?.parse::<i32>().ok());
    let parsed = match (months, parse_duration(text, Units::Fixed)) {
        (Some(months), _) => Some(IntervalMonthDayNano::new(months, 0, 0)),
        (None, Ok(nanoseconds)) => Some(IntervalMonthDayNano::new(0, 0, nanoseconds)),
        // Arrow would read `M` as minutes.
        (None, Err(error @ DurationError::Ambiguous(_))) => {
            return exec_err!("invalid interval '{text}': {error}");
        }
        // PostgreSQL reads a number without a unit as seconds, and Arrow as months.
        (None, Err(_)) if text.trim().parse::<f64>().is_ok() => None,
        (None, Err(_)) => parse_interval_month_day_nano(text).ok(),
    };

    match parsed {
        Some(i) if !is_positive(i) => {
            exec_err!("interval '{text}' must be positive")
        }
        Some(i) => Ok(i),
        None => exec_err!("invalid interval '{text}'; write it as '5m', '1h30m' or '5 minutes'"),
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::datatypes::Field;
    use proptest::prelude::*;

    use super::*;

    /// Invokes `function` with the interval `every` on `times`.
    fn invoke(
        function: &dyn ScalarUDFImpl,
        every: IntervalMonthDayNano,
        times: &ArrayRef,
    ) -> ArrayRef {
        let every = ScalarValue::IntervalMonthDayNano(Some(every));
        let field =
            |name: &str, data_type: &DataType| Arc::new(Field::new(name, data_type.clone(), true));
        let args = ScalarFunctionArgs {
            arg_fields: vec![
                field("every", &every.data_type()),
                field("time", times.data_type()),
            ],
            args: vec![
                ColumnarValue::Scalar(every),
                ColumnarValue::Array(times.clone()),
            ],
            number_rows: times.len(),
            return_field: field("bucket", times.data_type()),
            config_options: Arc::new(ConfigOptions::default()),
        };
        function
            .invoke_with_args(args)
            .unwrap()
            .into_array(times.len())
            .unwrap()
    }

    /// Generates runs of nearby timestamps, including ones at both ends of the range.
    fn any_times() -> impl Strategy<Value = Vec<Option<i64>>> {
        let from = prop_oneof![
            Just(i64::MIN),
            Just(-50i64),
            Just(0i64),
            Just(i64::MAX - 100),
            any::<i64>()
        ];
        let run = (
            from,
            prop::collection::vec(prop::option::weighted(0.9, 0i64..100), 0..30),
        );
        let runs = prop::collection::vec(run, 0..4);
        runs.prop_map(|all| {
            all.into_iter()
                .flat_map(|(from, offsets)| {
                    offsets
                        .into_iter()
                        .map(move |s| Some(from.saturating_add(s?)))
                })
                .collect()
        })
    }

    proptest! {
        #[test]
        fn buckets_match_date_bin(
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
            prop_assert_eq!(&invoke(&TimeBucket::new(), every, &times), &invoke(date_bin().inner().as_ref(), every, &times));
        }
    }

    #[test]
    fn parses_common_interval_formats() {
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
            assert_eq!(
                parse_interval(text).unwrap(),
                IntervalMonthDayNano::new(0, 0, nanoseconds),
                "{text}"
            );
        }
        for text in ["1 month", "1mo", "1M"] {
            assert_eq!(
                parse_interval(text).unwrap(),
                IntervalMonthDayNano::new(1, 0, 0)
            );
        }
    }

    #[test]
    fn invalid_interval_error_shows_valid_formats() {
        for text in [
            "",
            "m",
            "5",
            "5x",
            "-5m",
            "1..5s",
            "1 M",
            "1h30M",
            "0s",
            "99999999999999999999s",
        ] {
            assert!(parse_interval(text).is_err(), "{text}");
        }
        assert!(
            parse_interval("five")
                .unwrap_err()
                .to_string()
                .contains("write it as")
        );
    }
}
