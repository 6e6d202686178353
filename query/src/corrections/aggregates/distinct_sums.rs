//! `sum(DISTINCT x)` of spans of time, and of integers over a frame that moves.
//!
//! DataFusion adds them in 64 bits and goes on from the other end. Here they are added in 128, and a sum that does not fit into 64 is an
//! error.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use datafusion::arrow::array::{ArrayRef, AsArray, Int64Array};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Int64Type};
use datafusion::common::utils::SingleRowListArrayBuilder;
use datafusion::common::{Result, ScalarValue, exec_err};
use datafusion::logical_expr::Accumulator;

/// The values of one group or frame.
#[derive(Debug)]
pub(super) struct DistinctSum {
    kind: DataType,
    /// How often each is there.
    seen: HashMap<i64, u64>,
    sum: i128,
}

impl DistinctSum {
    pub(super) fn new(kind: &DataType) -> DistinctSum {
        DistinctSum { kind: kind.clone(), seen: HashMap::new(), sum: 0 }
    }
}

impl Accumulator for DistinctSum {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for value in cast(&values[0], &DataType::Int64)?.as_primitive::<Int64Type>().iter().flatten() {
            *self.seen.entry(value).or_insert_with(|| {
                self.sum += i128::from(value);
                0
            }) += 1;
        }
        Ok(())
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for value in cast(&values[0], &DataType::Int64)?.as_primitive::<Int64Type>().iter().flatten() {
            let Entry::Occupied(mut times) = self.seen.entry(value) else { continue };
            *times.get_mut() -= 1;
            if *times.get() == 0 {
                times.remove();
                self.sum -= i128::from(value);
            }
        }
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    /// A list of the values, as DataFusion's has.
    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let values = cast(&Int64Array::from_iter_values(self.seen.keys().copied()), &self.kind)?;
        Ok(vec![SingleRowListArrayBuilder::new(values).build_list_scalar()])
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        states[0].as_list::<i32>().iter().flatten().try_for_each(|values| self.update_batch(&[values]))
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        match i64::try_from(self.sum) {
            Ok(sum) => ScalarValue::Int64(Some(sum).filter(|_| !self.seen.is_empty())).cast_to(&self.kind),
            Err(_) => exec_err!("the sum {} of distinct values does not fit into 64 bits: sum smaller ones, in a larger unit", self.sum),
        }
    }

    fn size(&self) -> usize {
        size_of::<DistinctSum>() + self.seen.capacity() * size_of::<(i64, u64)>()
    }
}
