//! Vectorized accumulation of the values of a run.
//!
//! DataFusion's accumulators can merge partial states, so each run is reduced to one state, several
//! values at a time and in no particular order. The raw values go to the accumulator instead where
//! the order would matter (an integer sum that may overflow, or a comparison with NaN or -0), and
//! for uncommon types.

use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, Int64Array, PrimitiveArray, RecordBatch, UInt64Array,
};
use datafusion::arrow::buffer::NullBuffer;
use datafusion::arrow::datatypes::{ArrowPrimitiveType, DataType, Float64Type, Int64Type};
use datafusion::common::Result;
use datafusion::logical_expr::{ColumnarValue, GroupsAccumulator};
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;

/// Number of values accumulated in parallel.
const LANES: usize = 8;

/// The runs of one batch.
pub(super) struct Runs {
    /// Row range of each run, in order.
    pub(super) rows: Vec<Range<usize>>,
    /// Group index of each run.
    pub(super) groups: Vec<usize>,
    /// Total number of groups.
    pub(super) total_groups: usize,
}

impl Runs {
    /// Accumulates the argument of `call` over `batch` into the groups of the runs.
    pub(super) fn accumulate(
        &self,
        batch: &RecordBatch,
        call: &AggregateFunctionExpr,
        accumulator: &mut dyn GroupsAccumulator,
    ) -> Result<()> {
        let function = call.fun().name();
        let argument = call.expressions().swap_remove(0).evaluate(batch)?;
        // `count(*)` is planned as `count(1)`.
        if function == "count" && matches!(&argument, ColumnarValue::Scalar(one) if !one.is_null())
        {
            return accumulator.merge_batch(
                &[count_array(self.rows.iter().map(Range::len))],
                &self.groups,
                self.total_groups,
            );
        }
        let values = argument.into_array(batch.num_rows())?;
        if let Some(states) = self.partial_states(function, &values) {
            return accumulator.merge_batch(&states, &self.groups, self.total_groups);
        }
        let mut group_indices = Vec::with_capacity(values.len());
        for (rows, group) in self.rows.iter().zip(&self.groups) {
            group_indices.resize(rows.end, *group);
        }
        accumulator.update_batch(&[values], &group_indices, None, self.total_groups)
    }

    /// Returns the partial state of `function` for each run, or `None` if the result would depend
    /// on the order of accumulation.
    fn partial_states(&self, function: &str, values: &ArrayRef) -> Option<Vec<ArrayRef>> {
        let nulls = values
            .logical_nulls()
            .filter(|nulls| nulls.null_count() > 0);
        let count = |rows: &Range<usize>| match &nulls {
            Some(nulls) => rows.len() - nulls.slice(rows.start, rows.len()).null_count(),
            None => rows.len(),
        };
        let counts: Vec<usize> = self.rows.iter().map(count).collect();
        // A run without any non-null value has a null state.
        let validity = nulls.as_ref().map(|_| {
            counts
                .iter()
                .map(|count| *count > 0)
                .collect::<NullBuffer>()
        });
        let reduced = match (function, values.data_type()) {
            ("count", _) => return Some(vec![count_array(counts.into_iter())]),
            ("avg" | "sum", DataType::Float64) => {
                self.fold_runs::<Float64Type>(values, validity.clone(), 0.0, |a, b| a + b)
            }
            ("max", DataType::Float64) if are_totally_ordered(values) => self
                .fold_runs::<Float64Type>(values, validity.clone(), f64::NEG_INFINITY, |a, b| {
                    if b > a { b } else { a }
                }),
            ("min", DataType::Float64) if are_totally_ordered(values) => self
                .fold_runs::<Float64Type>(values, validity.clone(), f64::INFINITY, |a, b| {
                    if b < a { b } else { a }
                }),
            ("sum", DataType::Int64) if sum_cannot_overflow(values) => {
                self.fold_runs::<Int64Type>(values, validity.clone(), 0, |a, b| a + b)
            }
            ("max", DataType::Int64) => {
                self.fold_runs::<Int64Type>(values, validity.clone(), i64::MIN, i64::max)
            }
            ("min", DataType::Int64) => {
                self.fold_runs::<Int64Type>(values, validity.clone(), i64::MAX, i64::min)
            }
            _ => return None,
        };
        if function != "avg" {
            return Some(vec![reduced]);
        }
        let counts = UInt64Array::new(
            counts.into_iter().map(|count| count as u64).collect(),
            validity,
        );
        Some(vec![Arc::new(counts) as ArrayRef, reduced])
    }

    /// Reduces each run with `add`, whose neutral element is `identity`.
    fn fold_runs<T: ArrowPrimitiveType>(
        &self,
        values: &ArrayRef,
        validity: Option<NullBuffer>,
        identity: T::Native,
        add: impl Fn(T::Native, T::Native) -> T::Native,
    ) -> ArrayRef {
        let values = values.as_primitive::<T>();
        let filled: Vec<T::Native>;
        let values: &[T::Native] = match values.nulls() {
            None => values.values(),
            Some(nulls) => {
                filled = values
                    .values()
                    .iter()
                    .zip(nulls)
                    .map(|(value, is_valid)| if is_valid { *value } else { identity })
                    .collect();
                &filled
            }
        };
        let folded: Vec<T::Native> = self
            .rows
            .iter()
            .map(|rows| fold(&values[rows.clone()], identity, &add))
            .collect();
        Arc::new(PrimitiveArray::<T>::new(folded.into(), validity))
    }
}

fn fold<N: Copy>(values: &[N], identity: N, add: impl Fn(N, N) -> N) -> N {
    let (chunks, rest) = values.as_chunks::<LANES>();
    let mut lanes = [identity; LANES];
    for values in chunks {
        for (lane, value) in lanes.iter_mut().zip(values) {
            *lane = add(*lane, *value);
        }
    }
    lanes
        .iter()
        .chain(rest)
        .fold(identity, |reduced, value| add(reduced, *value))
}

fn count_array(counts: impl Iterator<Item = usize>) -> ArrayRef {
    Arc::new(Int64Array::from_iter_values(
        counts.map(|count| count as i64),
    ))
}

/// Returns whether `<` and `>` order these floats as the accumulators do. They do not for NaN and
/// -0.
fn are_totally_ordered(values: &ArrayRef) -> bool {
    let is_special = |value: &f64| value.is_nan() || value.to_bits() == (-0.0_f64).to_bits();
    !values
        .as_primitive::<Float64Type>()
        .values()
        .iter()
        .fold(false, |found, value| found | is_special(value))
}

/// Returns whether no sum over a subset of `values` can overflow `i64`.
fn sum_cannot_overflow(values: &ArrayRef) -> bool {
    let values = values.as_primitive::<Int64Type>().values();
    // No magnitude exceeds `bits + 1`.
    let bits = values
        .iter()
        .fold(0_i64, |bits, &value| bits | (value ^ (value >> 63)));
    bits.checked_add(1)
        .and_then(|max_magnitude| max_magnitude.checked_mul(values.len() as i64))
        .is_some()
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::Float64Array;

    use super::*;

    #[test]
    fn order_sensitive_input_falls_back_to_the_accumulator() {
        let runs = Runs {
            rows: vec![0..2, 2..3],
            groups: vec![0, 1],
            total_groups: 2,
        };
        let floats = |values: [f64; 3]| Arc::new(Float64Array::from(values.to_vec())) as ArrayRef;
        let integers = |values: [i64; 3]| Arc::new(Int64Array::from(values.to_vec())) as ArrayRef;
        for (function, values, is_vectorized) in [
            ("max", floats([1.0, 0.0, 2.0]), true),
            ("max", floats([1.0, f64::NAN, 2.0]), false),
            ("min", floats([0.0, -0.0, 1.0]), false),
            ("sum", floats([0.0, -0.0, f64::NAN]), true),
            ("sum", integers([i64::MIN / 4, 1, 1]), true),
            ("sum", integers([i64::MAX, 1, -1]), false),
            ("max", integers([i64::MAX, 1, -1]), true),
        ] {
            assert_eq!(
                runs.partial_states(function, &values).is_some(),
                is_vectorized,
                "{function} of {values:?}"
            );
        }
    }
}
