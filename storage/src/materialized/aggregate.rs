//! Computes the state of a view from source rows that are sorted by series and time.
//!
//! Each source row is first converted to the state of a bucket with that single row. Runs of state
//! rows with the same series and bucket are then combined. The last result of a batch is combined
//! with the next batch in the same way, so memory does not depend on the size of a bucket.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, ArrowNativeTypeOp, AsArray, Int64Array, PrimitiveArray, RecordBatch,
    TimestampNanosecondArray, UInt32Array, make_comparator,
};
use arrow::compute::{SortOptions, concat_batches, take};
use arrow::datatypes::{
    ArrowPrimitiveType, DataType, Float64Type, Int64Type, SchemaRef, TimestampNanosecondType,
    UInt64Type,
};
use arrow_util::batch_size::compact_batch;
use model::view::{MaterializedView, SUM_HIGH_UNIT, StateColumn, StateKind, bucket_start};
use model::{ColumnId, TableSchema};

use crate::merge::SeriesRuns;
use crate::scan_request::{BatchIter, ScanColumn, ScanRequest, layout, projected_schema};
use crate::series_keys::KeyColumns;

/// Returns the state columns that `request` projects, in its order.
fn projected_states(request: &ScanRequest, view: &MaterializedView) -> Vec<StateColumn> {
    let state_of = |column: &ScanColumn| {
        view.states
            .iter()
            .find(|state| ScanColumn::Column(state.id) == *column)
    };
    request
        .projection
        .iter()
        .filter_map(state_of)
        .copied()
        .collect()
}

/// Returns the request for the rows of `source` from which the state in `request` is computed.
pub(crate) fn source_request(
    request: &ScanRequest,
    source: &Arc<TableSchema>,
    view: &MaterializedView,
) -> ScanRequest {
    let states = projected_states(request, view);
    let mut fields: Vec<ColumnId> = states.iter().filter_map(|state| state.field).collect();
    fields.sort_unstable();
    fields.dedup();
    ScanRequest {
        table: source.clone(),
        projection: layout(source, fields),
        ..request.clone()
    }
}

/// Aggregates `rows`, which have the columns `input` of a [`source_request`], into the columns of
/// `request`, which must be laid out by [`layout`]. Adjacent rows of a series must be in time order.
/// The result has one row for each run of rows with the same series and bucket.
pub(crate) fn aggregate_buckets(
    mut rows: BatchIter,
    input: &[ScanColumn],
    request: &ScanRequest,
    view: &MaterializedView,
) -> BatchIter {
    let index_of = |field: Option<ColumnId>| {
        let column = field.map_or(ScanColumn::Time, ScanColumn::Column);
        let index = input.iter().position(|candidate| *candidate == column);
        index.expect("the source request has the field of every projected state")
    };

    let states = projected_states(request, view).into_iter();
    let aggregator = BucketAggregator {
        width: view.definition.width_ns,
        tags: KeyColumns::for_table(&request.table),
        states: states.map(|s| (s.kind, index_of(s.field))).collect(),
        schema: projected_schema(&request.table, &request.projection),
    };

    let mut open_bucket: Option<RecordBatch> = None;
    Box::new(std::iter::from_fn(move || {
        loop {
            let batch = match rows.next() {
                None => return open_bucket.take().map(Ok),
                Some(Ok(batch)) if batch.num_rows() == 0 => continue,
                Some(Ok(batch)) => aggregator.convert_rows(&batch),
                Some(Err(error)) => {
                    open_bucket = None;
                    return Some(Err(error));
                }
            };

            let buckets = aggregator.combine_runs(&match open_bucket.take() {
                Some(open) => concat_batches(&aggregator.schema, [&open, &batch])
                    .expect("both batches have the state's schema"),
                None => batch,
            });
            let closed = buckets.num_rows() - 1;
            open_bucket = Some(buckets.slice(closed, 1));
            if closed > 0 {
                return Some(Ok(buckets.slice(0, closed)));
            }
        }
    }))
}

struct BucketAggregator {
    /// Bucket width in nanoseconds.
    width: i64,
    tags: KeyColumns,
    /// The kind of each state column, and the index of its argument in a source batch.
    states: Vec<(StateKind, usize)>,
    schema: SchemaRef,
}

impl BucketAggregator {
    /// Converts each source row to the state of a bucket that has only that row.
    fn convert_rows(&self, rows: &RecordBatch) -> RecordBatch {
        let times = rows.column(0).as_primitive::<TimestampNanosecondType>();
        // Divide only when a row leaves the bucket of the previous one.
        let mut start = i64::MAX;
        let mut previous = i64::MAX;
        let starts = times.values().iter().map(|&time| {
            if time <= previous || time.abs_diff(start) >= self.width.unsigned_abs() {
                start = bucket_start(time, self.width);
            }
            previous = time;
            start
        });
        let starts = TimestampNanosecondArray::from(starts.collect::<Vec<i64>>());
        let mut columns: Vec<ArrayRef> = vec![Arc::new(starts)];
        columns.extend_from_slice(&rows.columns()[1..=self.tags.count()]);
        for &(kind, argument) in &self.states {
            columns.push(convert_values(kind, rows.column(argument), times));
        }
        self.batch(columns)
    }

    /// Combines each run of state rows with the same series and bucket. `rows` is not empty.
    fn combine_runs(&self, rows: &RecordBatch) -> RecordBatch {
        let starts = rows.column(0).as_primitive::<TimestampNanosecondType>();
        let series = SeriesRuns::new(rows, self.tags);
        let mut runs: Vec<Range<usize>> = Vec::new();
        let mut first: usize = 0;
        for i in 0..series.len() {
            for bucket in starts.values()[series.start(i)..series.end(i)].chunk_by(i64::eq) {
                runs.push(first..first + bucket.len());
                first += bucket.len();
            }
        }
        let (keys, states) = rows.columns().split_at(1 + self.tags.count());
        let keys = keys
            .iter()
            .map(|key| select(key, &runs, |run| Some(run.start)));
        let states = states
            .iter()
            .zip(&self.states)
            .map(|(values, &(kind, _))| combine(kind, values, &runs));
        compact_batch(self.batch(keys.chain(states).collect()))
    }

    fn batch(&self, columns: Vec<ArrayRef>) -> RecordBatch {
        RecordBatch::try_new(self.schema.clone(), columns)
            .expect("the schema of a state table is derived from that of its source")
    }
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
