//! Computes one state column from runs of source rows, each of one series and bucket.
//!
//! A bucket can span batches, so the last run of a batch stays *open*, and the first run of the next
//! batch continues it. A state that would grow with its rows becomes [incomplete](stored) at its
//! limit, so memory does not depend on the size of a bucket.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, ArrowNativeTypeOp, AsArray, Float64Array, Int64Array, PrimitiveArray,
    StringViewArray, TimestampNanosecondArray, UInt32Array, make_comparator,
};
use arrow::compute::{SortOptions, cast, concat, take};
use arrow::datatypes::{ArrowPrimitiveType, DataType, Float64Type, Int64Type, UInt64Type};
use arrow_util::distinct::{CanonicalValues, DistinctSketch};
use arrow_util::moments::Moments;
use arrow_util::percentiles::{Histogram, Rounding};
use arrow_util::sort_keys::SortKeyEncoding;
use arrow_util::steps::Point;
use arrow_util::stored;
use arrow_util::summary::SummaryBuilder;
use model::view::{SUM_HIGH_UNIT, StateKind};

const VALID_TYPE: &str = "the definition has checked the type of the field";

/// The state of the open run of one column.
pub(super) enum OpenState {
    /// A state that is one number or value. Before the first batch there is none.
    Value(StateKind, Option<ArrayRef>),
    Moments(StateKind, Moments),
    /// The counts are `None` once they are too large.
    Percentiles(Rounding, Option<Histogram>),
    Distinct(DistinctSketch),
    Summary(SortKeyEncoding, SummaryBuilder),
}

impl OpenState {
    /// Creates the empty state of a field that has this type.
    pub(super) fn new(kind: StateKind, data_type: &DataType) -> OpenState {
        match kind {
            StateKind::Mean | StateKind::SquaredDeviations => {
                OpenState::Moments(kind, Moments::default())
            }
            StateKind::Percentiles(digits) => {
                OpenState::Percentiles(Rounding::new(digits), Some(Histogram::default()))
            }
            StateKind::Distinct => OpenState::Distinct(DistinctSketch::default()),
            StateKind::Summary(statistic) => {
                // A boolean counts as an integer.
                let encoding =
                    SortKeyEncoding::for_type(data_type).unwrap_or(SortKeyEncoding::Signed);
                OpenState::Summary(encoding, SummaryBuilder::new(statistic, encoding))
            }
            _ => OpenState::Value(kind, None),
        }
    }

    /// Adds one or more `runs` of `values`, and returns the states of all but the last.
    pub(super) fn add_runs(
        &mut self,
        values: &ArrayRef,
        times: &TimestampNanosecondArray,
        runs: &[Range<usize>],
    ) -> ArrayRef {
        let nulls = values.nulls();
        let valid_rows = |run: &Range<usize>| {
            run.clone()
                .filter(move |row| nulls.is_none_or(|nulls| nulls.is_valid(*row)))
        };
        let floats = || {
            let floats = cast(values, &DataType::Float64).expect(VALID_TYPE);
            floats.as_primitive::<Float64Type>().values().clone()
        };

        match self {
            OpenState::Value(kind, open) => {
                let states = combine(*kind, &convert_values(*kind, values, times), runs);
                continue_open(*kind, open, states)
            }
            OpenState::Moments(kind, open) => {
                let floats = floats();
                let mut scratch = Vec::new();
                let add = |open: &mut Moments, run: &Range<usize>| {
                    scratch.clear();
                    scratch.extend(valid_rows(run).map(|row| floats[row]));
                    *open = open.merge(Moments::from_values(&scratch));
                };
                let close = |open: &mut Moments| {
                    let Moments {
                        count, mean_x, xx, ..
                    } = std::mem::take(open);
                    (count > 0.0).then_some(if *kind == StateKind::Mean { mean_x } else { xx })
                };
                Arc::new(fold_runs(open, runs, add, close).collect::<Float64Array>())
            }
            OpenState::Percentiles(rounding, open) => {
                let floats = floats();
                let mut keys = rounding.clone();
                let add = |open: &mut Option<Histogram>, run: &Range<usize>| {
                    let Some(counts) = open else { return };
                    valid_rows(run).for_each(|row| counts.add(keys.key(floats[row]), 1));
                    open.take_if(|counts| counts.is_too_large(&keys));
                };
                let close = |open: &mut Option<Histogram>| match open.replace(Histogram::default())
                {
                    Some(counts) => counts.encode(rounding),
                    None => Some(vec![stored::INCOMPLETE_FORMAT]),
                };
                to_texts(fold_runs(open, runs, add, close))
            }
            OpenState::Distinct(open) => {
                let values = CanonicalValues::new(values).expect(VALID_TYPE);
                let add = |open: &mut DistinctSketch, run: &Range<usize>| {
                    valid_rows(run).for_each(|row| open.add(&values, row));
                };
                to_texts(fold_runs(open, runs, add, |open| {
                    std::mem::take(open).encode()
                }))
            }
            OpenState::Summary(encoding, open) => {
                let keys = encoding.encode(values.as_ref()).expect(VALID_TYPE);
                let mut points = Vec::new();
                let add = |open: &mut SummaryBuilder, run: &Range<usize>| {
                    points.clear();
                    points.extend(valid_rows(run).map(|row| Point {
                        time: times.value(row),
                        key: keys.value(row),
                    }));
                    open.add_points(&points);
                    open.apply_stored_limit();
                };
                to_texts(fold_runs(open, runs, add, SummaryBuilder::finish_stored))
            }
        }
    }
}

/// Adds each run to `open`, and yields what `close` makes of that after all but the last.
fn fold_runs<S, T>(
    open: &mut S,
    runs: &[Range<usize>],
    mut add: impl FnMut(&mut S, &Range<usize>),
    mut close: impl FnMut(&mut S) -> T,
) -> impl Iterator<Item = T> {
    runs.iter().enumerate().filter_map(move |(index, run)| {
        add(open, run);
        (index + 1 < runs.len()).then(|| close(open))
    })
}

fn to_texts(states: impl Iterator<Item = Option<Vec<u8>>>) -> ArrayRef {
    let texts = states.map(|state| Some(stored::to_text(&state?)));
    Arc::new(texts.collect::<StringViewArray>())
}

/// Combines the first of `states` with `open`, and moves the last one there.
fn continue_open(kind: StateKind, open: &mut Option<ArrayRef>, mut states: ArrayRef) -> ArrayRef {
    let count = states.len();
    if let Some(open) = open {
        let both = concat(&[open.as_ref(), states.as_ref()]).expect("both have the same type");
        let runs = std::iter::once(0..2).chain((2..=count).map(|row| row..row + 1));
        states = combine(kind, &both, &Vec::from_iter(runs));
    }

    // A string must not keep the buffers of all earlier batches.
    let last = states.slice(count - 1, 1);
    let compacted = last
        .as_string_view_opt()
        .map(|text| Arc::new(text.gc()) as ArrayRef);
    *open = Some(compacted.unwrap_or(last));
    states.slice(0, count - 1)
}

/// Returns the partial aggregate of each single value.
fn convert_values(
    kind: StateKind,
    values: &ArrayRef,
    times: &TimestampNanosecondArray,
) -> ArrayRef {
    const UNIT: i64 = SUM_HIGH_UNIT as i64;
    let signed = || values.as_primitive::<Int64Type>();
    let unsigned = || values.as_primitive::<UInt64Type>();

    match (kind, values.data_type()) {
        (StateKind::Count, _) => Arc::new(match values.nulls() {
            Some(valid) => Int64Array::from_iter_values(valid.iter().map(i64::from)),
            None => Int64Array::from_value(1, values.len()),
        }),
        (StateKind::FirstTime | StateKind::LastTime, _) => {
            let nulls = values.nulls().cloned();
            Arc::new(Int64Array::new(times.values().clone(), nulls))
        }
        (StateKind::Sum, DataType::Int64) => Arc::new(signed().unary::<_, Int64Type>(|v| v % UNIT)),
        (StateKind::SumHigh, DataType::Int64) => {
            Arc::new(signed().unary::<_, Int64Type>(|v| v / UNIT))
        }
        (StateKind::Sum, DataType::UInt64) => {
            Arc::new(unsigned().unary::<_, UInt64Type>(|v| v % SUM_HIGH_UNIT))
        }
        (StateKind::SumHigh, DataType::UInt64) => {
            Arc::new(unsigned().unary::<_, UInt64Type>(|v| v / SUM_HIGH_UNIT))
        }
        // The field has been widened.
        (StateKind::SumHigh, _) => {
            let floats = values.as_primitive::<Float64Type>();
            Arc::new(floats.unary::<_, Float64Type>(|_| 0.0))
        }
        _ => values.clone(),
    }
}

/// Combines the partial aggregates of each run. A run without values yields null.
fn combine(kind: StateKind, values: &ArrayRef, runs: &[Range<usize>]) -> ArrayRef {
    let nulls = values.nulls();
    let is_valid = |row: &usize| nulls.is_none_or(|nulls| nulls.is_valid(*row));
    match kind {
        StateKind::Count | StateKind::Sum | StateKind::SumHigh => match values.data_type() {
            DataType::Int64 => sum::<Int64Type>(values, runs),
            DataType::UInt64 => sum::<UInt64Type>(values, runs),
            _ => sum::<Float64Type>(values, runs),
        },
        StateKind::First | StateKind::FirstTime => {
            select(values, runs, |mut run| run.find(is_valid))
        }
        StateKind::Last | StateKind::LastTime => {
            select(values, runs, |mut run| run.rfind(is_valid))
        }
        StateKind::Mean
        | StateKind::SquaredDeviations
        | StateKind::Percentiles(_)
        | StateKind::Distinct
        | StateKind::Summary(_)
        | StateKind::Failures => unreachable!("{kind:?} is not a single value"),
        StateKind::Min | StateKind::Max => {
            // The comparator uses the total order of floats, as SQL's `min` and `max` do.
            let order = SortOptions {
                descending: kind == StateKind::Max,
                nulls_first: false,
            };
            let compare = make_comparator(values.as_ref(), values.as_ref(), order)
                .expect("values of every field type are comparable");
            let better = |best: usize, row: usize| match compare(row, best) {
                Ordering::Less => row,
                Ordering::Equal | Ordering::Greater => best,
            };
            select(values, runs, |run| run.reduce(better))
        }
    }
}

/// Returns the sum of each run. Integers are below 2^32 before they are first added, so a bucket
/// would need 2^31 rows of one series to overflow.
fn sum<T: ArrowPrimitiveType>(values: &ArrayRef, runs: &[Range<usize>]) -> ArrayRef {
    let values = values.as_primitive::<T>();
    let sums = runs.iter().map(|run| {
        run.clone()
            .filter(|&row| values.is_valid(row))
            .map(|row| values.value(row))
            .reduce(ArrowNativeTypeOp::add_wrapping)
    });
    Arc::new(sums.collect::<PrimitiveArray<T>>())
}

/// Returns, for each run, the value in the row that `choose` returns.
fn select(
    values: &ArrayRef,
    runs: &[Range<usize>],
    choose: impl Fn(Range<usize>) -> Option<usize>,
) -> ArrayRef {
    let rows: UInt32Array = runs
        .iter()
        .cloned()
        .map(choose)
        .map(|row| row.map(|row| row as u32))
        .collect();
    take(values.as_ref(), &rows, None).expect("the chosen rows are in the array")
}
