//! The sort keys of `RANGE` frames with an offset, as ascending 128-bit integers.
//!
//! The target of a row is its key with the offset. The extra width makes that exact at the ends of
//! a type's range. NULL has a key beyond all values and is its own target, so the rows with NULL are
//! in each other's frames and in no other.

use arrow_util::sort_keys::SortKeyEncoding;
use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::compute::kernels::numeric::{add, sub};
use datafusion::arrow::datatypes::{
    DECIMAL128_MAX_PRECISION, DataType, Decimal128Type, IntervalMonthDayNano, Schema, TimeUnit,
};
use datafusion::common::{Result, ScalarValue, exec_err, plan_datafusion_err, plan_err};
use datafusion::physical_expr::PhysicalSortExpr;
use model::time::{DAY, MICROSECOND, MILLISECOND, SECOND};

use super::buffers::ValueBuffer;
use crate::session_zone::TimeZone;

/// Magnitude of the key of NULL. It exceeds all decimals of 38 digits.
const NULL_KEY: i128 = i128::MAX - 1;
/// Length of 400 years, after which the calendar repeats.
const CALENDAR_CYCLE: i128 = 146_097 * DAY as i128;

/// Computes the keys and targets of one bound.
pub(super) struct RangeKeys {
    key: PhysicalSortExpr,
    /// The type of the key, without a dictionary.
    data_type: DataType,
    offset: Offset,
    /// Whether the bound is the first row beyond the target.
    is_end: bool,
}

/// The signed difference between the value of a key and that of its target.
enum Offset {
    /// For integers, decimals and times, which are first multiplied by `unit`.
    Fixed { unit: i64, distance: i128 },
    /// For times in multiples of `unit` nanoseconds, if the length of the interval varies.
    Calendar {
        unit: i64,
        interval: IntervalMonthDayNano,
        zone: TimeZone,
    },
    Float {
        distance: ScalarValue,
        is_added: bool,
    },
}

impl RangeKeys {
    pub(super) fn try_new(
        key: &PhysicalSortExpr,
        offset: &ScalarValue,
        is_following: bool,
        is_end: bool,
        input: &Schema,
    ) -> Result<RangeKeys> {
        let data_type = match key.expr.data_type(input)? {
            DataType::Dictionary(_, values) => *values,
            other => other,
        };
        let is_added = is_following != key.options.descending;
        let offset = match (offset, nanoseconds_per_unit(&data_type)) {
            (ScalarValue::IntervalMonthDayNano(Some(interval)), Some(unit)) => {
                time_offset(*interval, is_added, unit, &data_type)?
            }
            _ if data_type.is_floating() => Offset::Float {
                distance: offset.cast_to(&data_type)?,
                is_added,
            },
            _ if data_type.is_numeric() => {
                let distance = to_decimals(&offset.cast_to(&data_type)?.to_array()?)?[0];
                Offset::Fixed {
                    unit: 1,
                    distance: if is_added { distance } else { -distance },
                }
            }
            _ => {
                return plan_err!(
                    "RANGE offset {offset} is not supported for a sort key of type {data_type}; \
                     order by a number or timestamp, or use ROWS"
                );
            }
        };
        Ok(RangeKeys {
            key: key.clone(),
            data_type,
            offset,
            is_end,
        })
    }

    /// Returns whether the targets ascend like the keys. A month before 30 March at noon is later
    /// than a month before 31 March in the morning.
    pub(super) fn preserves_order(&self) -> bool {
        !matches!(self.offset, Offset::Calendar { .. })
    }

    /// Appends the key and the target of each row.
    pub(super) fn append(
        &self,
        rows: &RecordBatch,
        keys: &mut ValueBuffer<i128>,
        targets: &mut ValueBuffer<i128>,
    ) -> Result<()> {
        let column = self.key.expr.evaluate(rows)?.into_array(rows.num_rows())?;
        let column = cast(&column, &self.data_type)?;
        let margin = i128::from(self.is_end);

        let Some(encoding) = SortKeyEncoding::for_type(&self.data_type) else {
            let values = to_decimals(&column)?;
            let values = values.iter().copied();
            self.extend(keys, &column, values.clone(), 0);
            let shifted = values.map(|value| self.shift(value).clamp(-NULL_KEY + 1, NULL_KEY - 1));
            self.extend(targets, &column, shifted, margin);
            return Ok(());
        };

        let encoded = encoding.encode(&column)?;
        let scaled = |unit: i64| {
            let values = encoded.values().iter();
            values.map(move |value| i128::from(*value) * i128::from(unit))
        };
        match &self.offset {
            Offset::Fixed { unit, distance } => {
                self.extend(keys, &column, scaled(*unit), 0);
                let shifted = scaled(*unit).map(|value| value + distance);
                self.extend(targets, &column, shifted, margin);
            }
            Offset::Calendar { unit, .. } => {
                self.extend(keys, &column, scaled(*unit), 0);
                let shifted = scaled(*unit).map(|value| self.shift(value));
                self.extend(targets, &column, shifted, margin);
            }
            Offset::Float { distance, is_added } => {
                self.extend(keys, &column, scaled(1), 0);
                let operation = if *is_added { add } else { sub };
                let shifted = encoding.encode(&operation(&column, &distance.to_scalar()?)?)?;
                let shifted = shifted.values().iter().map(|value| i128::from(*value));
                self.extend(targets, &column, shifted, margin);
            }
        }
        Ok(())
    }

    /// Returns the value of an integer, decimal or time with the offset.
    fn shift(&self, value: i128) -> i128 {
        match &self.offset {
            Offset::Fixed { distance, .. } => value.saturating_add(*distance),
            Offset::Calendar { interval, zone, .. } => add_interval(value, *interval, zone),
            Offset::Float { .. } => unreachable!("floats are shifted as arrays"),
        }
    }

    /// Appends `values` in ascending form plus `margin`, and NULL's key where `column` is NULL.
    fn extend(
        &self,
        buffer: &mut ValueBuffer<i128>,
        column: &ArrayRef,
        values: impl Iterator<Item = i128>,
        margin: i128,
    ) {
        let options = self.key.options;
        let null = if options.nulls_first {
            -NULL_KEY
        } else {
            NULL_KEY
        };
        let values = values.map(|value| if options.descending { -value } else { value });
        match column.nulls().filter(|nulls| nulls.null_count() > 0) {
            None => buffer.extend(values.map(|value| value + margin)),
            Some(nulls) => {
                let pairs = values.zip(nulls);
                let values = pairs.map(|(value, is_valid)| if is_valid { value } else { null });
                buffer.extend(values.map(|value| value + margin));
            }
        }
    }
}

fn nanoseconds_per_unit(data_type: &DataType) -> Option<i64> {
    match data_type {
        DataType::Timestamp(TimeUnit::Nanosecond, _) => Some(1),
        DataType::Timestamp(TimeUnit::Microsecond, _) => Some(MICROSECOND),
        DataType::Timestamp(TimeUnit::Millisecond, _) | DataType::Date64 => Some(MILLISECOND),
        DataType::Timestamp(TimeUnit::Second, _) => Some(SECOND),
        DataType::Date32 => Some(DAY),
        _ => None,
    }
}

fn time_offset(
    interval: IntervalMonthDayNano,
    is_added: bool,
    unit: i64,
    data_type: &DataType,
) -> Result<Offset> {
    let zone = match data_type {
        DataType::Timestamp(_, Some(name)) => zone_of(name)?,
        _ => TimeZone::utc(),
    };
    let sign = if is_added { 1 } else { -1 };
    let interval = IntervalMonthDayNano::new(
        interval.months.saturating_mul(sign),
        interval.days.saturating_mul(sign),
        interval.nanoseconds.saturating_mul(sign.into()),
    );

    if interval.months == 0 && (interval.days == 0 || zone.is_utc()) {
        let distance = mean_length(interval);
        return Ok(Offset::Fixed { unit, distance });
    }
    Ok(Offset::Calendar {
        unit,
        interval,
        zone,
    })
}

/// Returns the zone of a timestamp type. In Arrow, a positive offset is east of Greenwich.
fn zone_of(name: &str) -> Result<TimeZone> {
    let name = name.parse::<Tz>()?.to_string();
    let zone = if name.starts_with(['+', '-']) {
        TimeZone::from_setting(&format!("INTERVAL '{name}'"))
    } else {
        TimeZone::from_name(&name)
    };
    zone.ok_or_else(|| plan_datafusion_err!("unknown time zone '{name}'"))
}

/// Returns the nanoseconds of an interval with days of 24 hours and months of average length.
fn mean_length(interval: IntervalMonthDayNano) -> i128 {
    i128::from(interval.months) * (CALENDAR_CYCLE / 4_800)
        + i128::from(interval.days) * i128::from(DAY)
        + i128::from(interval.nanoseconds)
}

/// Adds an interval to nanoseconds since the epoch. One that leads out of the years 1677 to 2262 has
/// its mean length.
fn add_interval(time: i128, interval: IntervalMonthDayNano, zone: &TimeZone) -> i128 {
    // Dates and coarse timestamps can lie outside of these years themselves.
    let (cycles, near) = match i64::try_from(time) {
        Ok(near) => (0, near),
        Err(_) => {
            let cycles = (time + CALENDAR_CYCLE / 2).div_euclid(CALENDAR_CYCLE);
            (cycles, (time - cycles * CALENDAR_CYCLE) as i64)
        }
    };
    match zone.add_interval(near, interval) {
        Some(sum) => i128::from(sum) + cycles * CALENDAR_CYCLE,
        None => time + mean_length(interval),
    }
}

/// Returns the unscaled values of integers or decimals, with zero for NULL.
fn to_decimals(numbers: &ArrayRef) -> Result<Vec<i128>> {
    let scale = match numbers.data_type() {
        DataType::Decimal32(_, scale)
        | DataType::Decimal64(_, scale)
        | DataType::Decimal128(_, scale)
        | DataType::Decimal256(_, scale) => *scale,
        _ => 0,
    };
    let decimals = cast(
        numbers,
        &DataType::Decimal128(DECIMAL128_MAX_PRECISION, scale),
    )?;
    if decimals.null_count() > numbers.null_count() {
        return exec_err!(
            "decimal overflow: the sort key of a RANGE frame with an offset has more than 38 \
             digits; cast it to DOUBLE"
        );
    }
    let decimals = decimals.as_primitive::<Decimal128Type>().iter();
    Ok(decimals.map(Option::unwrap_or_default).collect())
}
