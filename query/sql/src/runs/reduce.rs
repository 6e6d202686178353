//! Reductions of runs to the partial states of DataFusion's accumulators, which then merge them.
//!
//! A reduction takes several values at a time and in no particular order. It declines where the
//! order would matter (an integer sum that may overflow, or a comparison with NaN or -0), for short
//! runs and for uncommon types. The accumulator then receives the rows.

use std::sync::Arc;

use arrow_util::simd::vectorized;
use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, Int64Array, ListArray, PrimitiveArray, UInt32Array,
    UInt64Array,
};
use datafusion::arrow::buffer::{BooleanBuffer, NullBuffer, OffsetBuffer};
use datafusion::arrow::compute::take;
use datafusion::arrow::datatypes::{
    ArrowPrimitiveType, DataType, DurationNanosecondType, Field, Float64Type, Int64Type, TimeUnit,
    TimestampNanosecondType,
};
use datafusion::common::Result;

use super::slices::{Runs, selected_rows};

/// Number of values accumulated in parallel.
const LANES: usize = 8;
/// Minimum average run length. Merging a state per shorter run costs more than adding its values.
const MIN_FOLDED_ROWS: usize = 6;
/// The same for states that are lists, which DataFusion slices one by one.
const MIN_LISTED_ROWS: usize = 32;

/// The columns of the partial state of each run, or `None` if the reduction declines.
pub(crate) type States = Option<Vec<ArrayRef>>;

/// Reduces the values of each run that pass a filter.
pub(crate) type Reduction = fn(&ArrayRef, &Runs, Option<&BooleanArray>) -> Result<States>;

pub(crate) fn count(
    values: &ArrayRef,
    runs: &Runs,
    filter: Option<&BooleanArray>,
) -> Result<States> {
    let counts_of = |runs: &Runs| runs.ranges().map(|rows| rows.len() as i64).collect();
    let counts: Vec<i64> = match selected_rows(std::slice::from_ref(values), filter) {
        Some(selected) => counts_of(&runs.retain(&selected)),
        None => counts_of(runs),
    };
    Ok(Some(vec![Arc::new(Int64Array::from(counts))]))
}

pub(crate) fn sum(values: &ArrayRef, runs: &Runs, filter: Option<&BooleanArray>) -> Result<States> {
    reduce_long_runs(values, runs, filter, MIN_FOLDED_ROWS, |values, runs| {
        Some(vec![match values.data_type() {
            DataType::Float64 => fold::<Float64Type>(values, runs, 0.0, |a, b| a + b),
            DataType::Int64 if sum_cannot_overflow(values) => {
                fold::<Int64Type>(values, runs, 0, |a, b| a + b)
            }
            _ => return None,
        }])
    })
}

pub(crate) fn avg(values: &ArrayRef, runs: &Runs, filter: Option<&BooleanArray>) -> Result<States> {
    reduce_long_runs(values, runs, filter, MIN_FOLDED_ROWS, |values, runs| {
        values.as_primitive_opt::<Float64Type>()?;
        let sums = fold::<Float64Type>(values, runs, 0.0, |a, b| a + b);
        let counts = runs.ranges().map(|rows| rows.len() as u64).collect();
        let counts = UInt64Array::new(counts, sums.nulls().cloned());
        Some(vec![Arc::new(counts), sums])
    })
}

/// The reduction of `max` or `min`.
pub(crate) fn extreme<const IS_MAX: bool>(
    values: &ArrayRef,
    runs: &Runs,
    filter: Option<&BooleanArray>,
) -> Result<States> {
    fn pick<const IS_MAX: bool, N: PartialOrd>(a: N, b: N) -> N {
        let is_better = if IS_MAX { b > a } else { b < a };
        if is_better { b } else { a }
    }
    let (worst_float, worst_integer) = if IS_MAX {
        (f64::NEG_INFINITY, i64::MIN)
    } else {
        (f64::INFINITY, i64::MAX)
    };
    let integer = pick::<IS_MAX, i64>;

    reduce_long_runs(values, runs, filter, MIN_FOLDED_ROWS, |values, runs| {
        Some(vec![match values.data_type() {
            DataType::Float64 if are_totally_ordered(values) => {
                fold::<Float64Type>(values, runs, worst_float, pick::<IS_MAX, f64>)
            }
            DataType::Int64 => fold::<Int64Type>(values, runs, worst_integer, integer),
            DataType::Timestamp(TimeUnit::Nanosecond, _) => {
                fold::<TimestampNanosecondType>(values, runs, worst_integer, integer)
            }
            DataType::Duration(TimeUnit::Nanosecond) => {
                fold::<DurationNanosecondType>(values, runs, worst_integer, integer)
            }
            DataType::Utf8View => constant_values(values, runs)?,
            _ => return None,
        }])
    })
}

/// The reduction of `bool_and` (`IS_AND`) or `bool_or`.
pub(crate) fn logical<const IS_AND: bool>(
    values: &ArrayRef,
    runs: &Runs,
    filter: Option<&BooleanArray>,
) -> Result<States> {
    let Some(booleans) = values.as_boolean_opt() else {
        return Ok(None);
    };
    // One such row decides the result.
    let mut decisive = if IS_AND {
        !booleans.values()
    } else {
        booleans.values().clone()
    };
    let mut nulls = None;
    if let Some(selected) = selected_rows(std::slice::from_ref(values), filter) {
        decisive = &decisive & &selected;
        nulls = empty_runs(&runs.retain(&selected));
    }

    let decisive = runs.retain(&decisive);
    let results = decisive.ranges().map(|rows| rows.is_empty() == IS_AND);
    let results = BooleanArray::new(BooleanBuffer::from_iter(results), nulls);
    Ok(Some(vec![Arc::new(results)]))
}

/// The reduction of an aggregate whose state is the list of its values.
pub(crate) fn list(
    values: &ArrayRef,
    runs: &Runs,
    filter: Option<&BooleanArray>,
) -> Result<States> {
    reduce_long_runs(values, runs, filter, MIN_LISTED_ROWS, |values, runs| {
        let item = Arc::new(Field::new_list_field(values.data_type().clone(), true));
        let offsets = OffsetBuffer::from_lengths(runs.ranges().map(|rows| rows.len()));
        let lists = ListArray::new(item, offsets, values.clone(), None);
        Some(vec![Arc::new(lists)])
    })
}

/// Calls `reduce` with the values that count, if a run has `min_rows` on average.
fn reduce_long_runs(
    values: &ArrayRef,
    runs: &Runs,
    filter: Option<&BooleanArray>,
    min_rows: usize,
    reduce: impl FnOnce(&ArrayRef, &Runs) -> States,
) -> Result<States> {
    if runs.rows() < min_rows * runs.groups().len() {
        return Ok(None);
    }
    let (columns, runs) = runs.select(std::slice::from_ref(values), 1, filter)?;
    Ok(reduce(&columns[0], &runs))
}

/// Returns a NULL for each run without rows.
fn empty_runs(runs: &Runs) -> Option<NullBuffer> {
    let has_empty_run = runs.ranges().any(|rows| rows.is_empty());
    has_empty_run.then(|| runs.ranges().map(|rows| !rows.is_empty()).collect())
}

/// Reduces each run with `add`, whose neutral element is `identity`.
fn fold<T: ArrowPrimitiveType>(
    values: &ArrayRef,
    runs: &Runs,
    identity: T::Native,
    add: impl Fn(T::Native, T::Native) -> T::Native,
) -> ArrayRef {
    let natives: &[T::Native] = values.as_primitive::<T>().values();
    let mut folded = Vec::with_capacity(runs.groups().len());
    vectorized(
        #[inline(always)]
        || {
            for rows in runs.ranges() {
                folded.push(fold_slice(&natives[rows], identity, |value| value, &add));
            }
        },
    );
    let folded = PrimitiveArray::<T>::new(folded.into(), empty_runs(runs));
    Arc::new(folded.with_data_type(values.data_type().clone()))
}

/// Combines the `term` of each value with `add`, whose neutral element is `identity`.
#[inline(always)]
pub(crate) fn fold_slice<N: Copy>(
    values: &[N],
    identity: N,
    term: impl Fn(N) -> N,
    add: impl Fn(N, N) -> N,
) -> N {
    let (chunks, rest) = values.as_chunks::<LANES>();
    let mut lanes = [identity; LANES];
    for values in chunks {
        for (lane, value) in lanes.iter_mut().zip(values) {
            *lane = add(*lane, term(*value));
        }
    }
    let [a, b, c, d] = std::array::from_fn(|lane| add(lanes[lane], lanes[lane + LANES / 2]));
    let rest = rest
        .iter()
        .fold(identity, |reduced, value| add(reduced, term(*value)));
    add(add(add(a, c), add(b, d)), rest)
}

/// Returns the value of each run if none changes within its run, which is common for tags.
fn constant_values(values: &ArrayRef, runs: &Runs) -> Option<ArrayRef> {
    let (firsts, constant_runs) = runs.split_at_changes(values).ok()?;
    if constant_runs.groups().len() > runs.iter().count() {
        return None;
    }
    let mut positions = 0..;
    let position = |rows: std::ops::Range<usize>| (!rows.is_empty()).then(|| positions.next())?;
    let positions: UInt32Array = runs.ranges().map(position).collect();
    take(&firsts, &positions, None).ok()
}

/// Returns whether `<` and `>` order these floats as the accumulators do. They do not for NaN and
/// -0.
fn are_totally_ordered(values: &ArrayRef) -> bool {
    // Of the values without a magnitude, only +0 has no bit set. This form is vectorized.
    let special_bits = |value: &f64| {
        if value.abs() > 0.0 {
            0
        } else {
            value.to_bits()
        }
    };
    let floats: &[f64] = values.as_primitive::<Float64Type>().values();
    vectorized(
        #[inline(always)]
        || floats.iter().fold(0, |bits, v| bits | special_bits(v)) == 0,
    )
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
    fn order_sensitive_input_is_declined() {
        let runs = Runs::single(6);
        let floats = |values: [f64; 3]| Arc::new(Float64Array::from(values.repeat(2))) as ArrayRef;
        let integers = |values: [i64; 3]| Arc::new(Int64Array::from(values.repeat(2))) as ArrayRef;
        let cases: [(Reduction, ArrayRef, bool); 7] = [
            (extreme::<true>, floats([1.0, 0.0, 2.0]), true),
            (extreme::<true>, floats([1.0, f64::NAN, 2.0]), false),
            (extreme::<false>, floats([0.0, -0.0, 1.0]), false),
            (sum, floats([0.0, -0.0, f64::NAN]), true),
            (sum, integers([i64::MIN / 8, 1, 1]), true),
            (sum, integers([i64::MAX, 1, -1]), false),
            (extreme::<true>, integers([i64::MAX, 1, -1]), true),
        ];
        for (reduction, values, is_reduced) in cases {
            let states = reduction(&values, &runs, None).unwrap();
            assert_eq!(states.is_some(), is_reduced, "{values:?}");
        }
    }
}
