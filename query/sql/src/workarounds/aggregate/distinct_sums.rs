//! Overflow-checked `sum(DISTINCT x)` for durations, and for integers over a sliding window frame.
//!
//! DataFusion 55.2 accumulates these sums in 64 bits and wraps on overflow:
//!
//! ```sql
//! SELECT sum(DISTINCT x) OVER (ORDER BY x ROWS 1 PRECEDING)
//! FROM (VALUES (1), (9223372036854775807)) t(x)
//! -- correct: error: overflow
//! -- stock: 1; -9223372036854775808
//! ```
//!
//! This accumulator uses 128 bits and returns an error if the result does not fit in 64.
//!
//! A further case:
//!
//! ```sql
//! -- Durations.
//! SELECT sum(DISTINCT arrow_cast(x, 'Duration(ns)'))::BIGINT, count(x)
//! FROM (VALUES (1), (9223372036854775807)) t(x)
//! -- correct: error: overflow
//! -- stock: -9223372036854775808, 2
//! ```

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use datafusion::arrow::array::{ArrayRef, AsArray, Int64Array};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Int64Type};
use datafusion::common::utils::SingleRowListArrayBuilder;
use datafusion::common::{Result, ScalarValue, exec_err};
use datafusion::logical_expr::Accumulator;

/// Accumulates the distinct values of one group or window frame.
#[derive(Debug)]
pub(super) struct DistinctSumAccumulator {
    data_type: DataType,
    /// Number of occurrences of each value.
    counts: HashMap<i64, u64>,
    sum: i128,
}

impl DistinctSumAccumulator {
    pub(super) fn new(data_type: &DataType) -> DistinctSumAccumulator {
        DistinctSumAccumulator {
            data_type: data_type.clone(),
            counts: HashMap::new(),
            sum: 0,
        }
    }
}

impl Accumulator for DistinctSumAccumulator {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for value in cast(&values[0], &DataType::Int64)?
            .as_primitive::<Int64Type>()
            .iter()
            .flatten()
        {
            *self.counts.entry(value).or_insert_with(|| {
                self.sum += i128::from(value);
                0
            }) += 1;
        }
        Ok(())
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for value in cast(&values[0], &DataType::Int64)?
            .as_primitive::<Int64Type>()
            .iter()
            .flatten()
        {
            let Entry::Occupied(mut count) = self.counts.entry(value) else {
                continue;
            };
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
                self.sum -= i128::from(value);
            }
        }
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    /// Returns the distinct values as a list, which is the state format of DataFusion's
    /// accumulator.
    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let values = cast(
            &Int64Array::from_iter_values(self.counts.keys().copied()),
            &self.data_type,
        )?;
        Ok(vec![
            SingleRowListArrayBuilder::new(values).build_list_scalar(),
        ])
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        states[0]
            .as_list::<i32>()
            .iter()
            .flatten()
            .try_for_each(|values| self.update_batch(&[values]))
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        match i64::try_from(self.sum) {
            Ok(sum) => ScalarValue::Int64(Some(sum).filter(|_| !self.counts.is_empty()))
                .cast_to(&self.data_type),
            Err(_) => exec_err!(
                "integer overflow: the sum {} of the distinct values does not fit in 64 bits; \
                 sum smaller values, for example in a larger unit",
                self.sum
            ),
        }
    }

    fn size(&self) -> usize {
        size_of::<DistinctSumAccumulator>() + self.counts.capacity() * size_of::<(i64, u64)>()
    }
}
