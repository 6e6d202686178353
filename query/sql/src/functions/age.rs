//! `age(a, b)`: the difference of two timestamps in months, days and time, as PostgreSQL defines it
//! ("Date/Time Functions and Operators").
//!
//! Each field of the local time is subtracted separately. Missing days are borrowed from the month
//! of the earlier timestamp. The zone is part of the arguments' type.

use std::sync::Arc;

use chrono::{DateTime, Datelike, NaiveDateTime, Timelike};
use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::array::{ArrayRef, AsArray, IntervalMonthDayNanoArray};
use datafusion::arrow::compute::binary;
use datafusion::arrow::datatypes::{
    DataType, IntervalMonthDayNano, IntervalUnit, TimeUnit, TimestampNanosecondType,
};
use datafusion::common::{Result, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::functions::utils::make_scalar_function;
use datafusion::logical_expr::{
    ColumnarValue, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use model::time::{DAY, SECOND};

/// Registers `age`. The form with one argument is completed by `syntax::function_aliases`.
pub(super) fn register(session: &mut SessionState) {
    let function = Age {
        signature: Signature::user_defined(Volatility::Immutable),
    };
    session
        .register_udf(Arc::new(ScalarUDF::new_from_impl(function)))
        .expect("registering a function cannot fail");
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Age {
    signature: Signature,
}

impl ScalarUDFImpl for Age {
    fn name(&self) -> &str {
        "age"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, given: &[DataType]) -> Result<Vec<DataType>> {
        use DataType::{Date32, Date64, Null, Timestamp};
        let is_time = |given: &DataType| {
            given.is_string() || matches!(given, Timestamp(..) | Date32 | Date64 | Null)
        };
        let zone = match given {
            [Timestamp(_, Some(a)), Timestamp(_, Some(b))] if a != b => {
                return plan_err!(
                    "the arguments of age are in different time zones; use the same for both"
                );
            }
            [Timestamp(_, a), Timestamp(_, b)] => a.clone().or_else(|| b.clone()),
            [Timestamp(_, zone), other] | [other, Timestamp(_, zone)] if is_time(other) => {
                zone.clone()
            }
            [a, b] if is_time(a) && is_time(b) => None,
            _ => return plan_err!("invalid arguments: use age([later,] earlier) with timestamps"),
        };
        Ok(vec![Timestamp(TimeUnit::Nanosecond, zone); 2])
    }

    fn return_type(&self, _given: &[DataType]) -> Result<DataType> {
        Ok(DataType::Interval(IntervalUnit::MonthDayNano))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        make_scalar_function(ages, vec![])(&args.args)
    }
}

fn ages(arguments: &[ArrayRef]) -> Result<ArrayRef> {
    let [a, b] = [0, 1].map(|index| arguments[index].as_primitive::<TimestampNanosecondType>());
    let zone: Tz = a.timezone().unwrap_or("+00:00").parse()?;
    let local = |time: i64| {
        DateTime::from_timestamp_nanos(time)
            .with_timezone(&zone)
            .naive_local()
    };
    let ages: IntervalMonthDayNanoArray = binary(a, b, |a, b| {
        if a < b {
            -difference(local(b), local(a))
        } else {
            difference(local(a), local(b))
        }
    })?;
    Ok(Arc::new(ages))
}

fn difference(later: NaiveDateTime, earlier: NaiveDateTime) -> IntervalMonthDayNano {
    let month = |time: NaiveDateTime| time.year() * 12 + time.month() as i32;
    let time_of_day = |time: NaiveDateTime| {
        i64::from(time.num_seconds_from_midnight()) * SECOND + i64::from(time.nanosecond())
    };

    let mut months = month(later) - month(earlier);
    let mut days = later.day() as i32 - earlier.day() as i32;
    let mut nanoseconds = time_of_day(later) - time_of_day(earlier);
    if nanoseconds < 0 {
        nanoseconds += DAY;
        days -= 1;
    }
    if days < 0 {
        days += i32::from(earlier.num_days_in_month());
        months -= 1;
    }
    IntervalMonthDayNano::new(months, days, nanoseconds)
}
