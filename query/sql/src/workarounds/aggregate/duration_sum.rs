//! Overflow-checked `sum` and `avg` of durations, as in `avg(now() - time)`.
//!
//! DataFusion 55.2 accumulates durations in 64 bits and wraps on overflow. The limit of 292 years
//! is reached by about 15,000 week-old rows:
//!
//! ```sql
//! SELECT avg(to_timestamp(604800) - to_timestamp(value % 2)) FROM generate_series(1, 20000)
//! -- correct: PT604799.5S
//! -- stock: -PT317537.703685477S
//! ```
//!
//! This accumulator uses 128 bits. A mean always fits in 64 bits again; a sum that does not is an
//! error.

use datafusion::arrow::array::{ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{
    DECIMAL128_MAX_PRECISION, DataType, Decimal128Type, Field, FieldRef, Int64Type,
};
use datafusion::common::{Result, ScalarValue, exec_err};
use datafusion::logical_expr::Accumulator;

/// Accumulates the durations of one group.
#[derive(Debug)]
pub(super) struct DurationSumAccumulator {
    data_type: DataType,
    is_mean: bool,
    count: i64,
    sum: i128,
}

impl DurationSumAccumulator {
    /// Returns whether this accumulator handles a sum or mean of the given type.
    pub(super) fn supports(data_type: &DataType, is_distinct: bool) -> bool {
        matches!(data_type, DataType::Duration(_)) && !is_distinct
    }

    pub(super) fn new(data_type: &DataType, is_mean: bool) -> DurationSumAccumulator {
        DurationSumAccumulator {
            data_type: data_type.clone(),
            is_mean,
            count: 0,
            sum: 0,
        }
    }

    /// Returns the intermediate state fields of the aggregate called `name`.
    pub(super) fn state_fields(name: &str) -> Vec<FieldRef> {
        let fields = [
            ("count", DataType::Int64),
            ("sum", DataType::Decimal128(DECIMAL128_MAX_PRECISION, 0)),
        ];
        fields
            .map(|(suffix, data_type)| {
                Field::new(format!("{name}[{suffix}]"), data_type, true).into()
            })
            .into()
    }
}

impl Accumulator for DurationSumAccumulator {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        let durations = cast(&values[0], &DataType::Int64)?;
        for duration in durations.as_primitive::<Int64Type>().iter().flatten() {
            self.count += 1;
            self.sum += i128::from(duration);
        }
        Ok(())
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        Ok(vec![
            ScalarValue::Int64(Some(self.count)),
            ScalarValue::Decimal128(Some(self.sum), DECIMAL128_MAX_PRECISION, 0),
        ])
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.count += states[0]
            .as_primitive::<Int64Type>()
            .iter()
            .flatten()
            .sum::<i64>();
        self.sum += states[1]
            .as_primitive::<Decimal128Type>()
            .iter()
            .flatten()
            .sum::<i128>();
        Ok(())
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        if self.count == 0 {
            return ScalarValue::try_from(&self.data_type);
        }
        match i64::try_from(if self.is_mean {
            self.sum / i128::from(self.count)
        } else {
            self.sum
        }) {
            Ok(duration) => ScalarValue::Int64(Some(duration)).cast_to(&self.data_type),
            Err(_) => exec_err!(
                "duration overflow: the sum does not fit in 64 bits; use sum(extract(epoch FROM \
                 …)) to sum seconds"
            ),
        }
    }

    fn size(&self) -> usize {
        size_of::<DurationSumAccumulator>()
    }
}
