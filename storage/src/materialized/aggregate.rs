//! Computes the state of a view from source rows that are sorted by series and time.
//!
//! Each batch is divided into runs of rows with the same series and bucket, which `states` folds.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    ArrayRef, AsArray, BooleanArray, Int64Array, RecordBatch, TimestampNanosecondArray, UInt32Array,
};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{concat_batches, nullif, take_arrays};
use arrow::datatypes::{SchemaRef, TimestampNanosecondType};
use arrow_util::batch_size::compact_batch;
use model::view::{MaterializedView, StateKey, StateKind, bucket_last, bucket_start};
use model::{ColumnId, ColumnType, TableSchema};

use super::computed::{Computation, ComputedRows, Evaluator};
use super::filter::matching_rows;
use super::states::OpenState;
use crate::Result;
use crate::merge::SeriesRuns;
use crate::scan_request::{
    BatchIter, ScanColumn, ScanRequest, arrow_type, layout, projected_schema,
};
use crate::series_keys::KeyColumns;

/// Returns the states that `request` projects, in its order.
fn projected_states(request: &ScanRequest, view: &MaterializedView) -> Vec<StateKey> {
    let state_of = |column: &ScanColumn| {
        let mut states = view.states.iter();
        states.find(|state| ScanColumn::Column(state.id) == *column)
    };
    let states = request.projection.iter().filter_map(state_of);
    states.map(|state| state.key.clone()).collect()
}

/// Returns the request for the rows of `source` from which the state in `request` is computed.
pub(crate) fn source_request(
    request: &ScanRequest,
    source: &Arc<TableSchema>,
    view: &MaterializedView,
) -> ScanRequest {
    let states = projected_states(request, view);
    let mut fields: Vec<ColumnId> = states.iter().flat_map(StateKey::columns).collect();
    fields.retain(|id| {
        source
            .column_by_id(*id)
            .is_some_and(|column| !column.is_tag())
    });
    fields.sort_unstable();
    fields.dedup();
    ScanRequest {
        table: source.clone(),
        projection: layout(source, fields),
        ..request.clone()
    }
}

/// Aggregates `rows`, which are the result of `source`, a [`source_request`], into the columns of
/// `request`, which must be laid out by [`layout`]. Adjacent rows of a series must be in time order.
/// The result has one row for each run of rows with the same series and bucket.
///
/// # Errors
///
/// Fails if `evaluator` cannot compile an expression of the view.
pub(crate) fn aggregate_buckets(
    mut rows: BatchIter,
    source: &ScanRequest,
    request: &ScanRequest,
    view: &MaterializedView,
    evaluator: Evaluator,
) -> Result<BatchIter> {
    let mut aggregator = BucketAggregator {
        width: view.definition.width_ns,
        tags: KeyColumns::for_table(&request.table),
        input: source.projection.clone(),
        input_schema: projected_schema(&source.table, &source.projection),
        schema: projected_schema(&request.table, &request.projection),
        open_key: None,
        states: Vec::new(),
        computations: Vec::new(),
    };
    for key in projected_states(request, view) {
        aggregator.add_state(key, source, evaluator)?;
    }

    Ok(Box::new(std::iter::from_fn(move || {
        loop {
            let closed = match rows.next() {
                None => return aggregator.finish().map(Ok),
                Some(Ok(batch)) if batch.num_rows() == 0 => continue,
                Some(Ok(batch)) => aggregator.add(&batch),
                Some(Err(error)) => {
                    aggregator.open_key = None;
                    return Some(Err(error));
                }
            };
            if closed.num_rows() > 0 {
                return Some(Ok(closed));
            }
        }
    })))
}

/// Returns the position of a tag or field in `input`, or else that of the time.
fn index_of(input: &[ScanColumn], column: Option<ColumnId>) -> usize {
    let column = column.map_or(ScanColumn::Time, ScanColumn::Column);
    let index = input.iter().position(|candidate| *candidate == column);
    index.expect("the source request has the columns of every projected state")
}

struct BucketAggregator {
    /// Bucket width in nanoseconds.
    width: i64,
    tags: KeyColumns,
    input: Vec<ScanColumn>,
    input_schema: SchemaRef,
    schema: SchemaRef,
    /// The bucket and the tags of the run that the next batch may continue, as one row.
    open_key: Option<RecordBatch>,
    states: Vec<ProjectedState>,
    computations: Vec<Computation>,
}

/// One column of the result.
struct ProjectedState {
    key: StateKey,
    open: OpenState,
    /// The position of the computation of its expressions, if it has any.
    computation: Option<usize>,
}

impl BucketAggregator {
    /// Adds a column to the result.
    fn add_state(
        &mut self,
        key: StateKey,
        source: &ScanRequest,
        evaluator: Evaluator,
    ) -> Result<()> {
        let mut computation = None;
        if let Some(failures) = key.failures() {
            let known = self.computations.iter().position(|c| c.key == failures);
            computation = known.or(Some(self.computations.len()));
            if known.is_none() {
                let compiled = Computation::new(failures, source, evaluator)?;
                self.computations.push(compiled);
            }
        }

        let argument = key.argument_type(&source.table).unwrap_or(ColumnType::I64);
        self.states.push(ProjectedState {
            open: OpenState::new(key.kind, &arrow_type(argument)),
            key,
            computation,
        });
        Ok(())
    }

    /// Adds a batch that is not empty, and returns the buckets that have ended.
    fn add(&mut self, rows: &RecordBatch) -> RecordBatch {
        let mut runs = self.find_runs(rows);
        let mut keys = self.keys_of(rows, &runs);
        if let Some(open) = self.open_key.take() {
            keys =
                concat_batches(&open.schema(), [&open, &keys]).expect("both have the same schema");
            if self.find_runs(&keys.slice(0, 2)).len() == 1 {
                keys = keys.slice(1, runs.len());
            } else {
                runs.insert(0, 0..0);
            }
        }

        let closed = runs.len() - 1;
        self.open_key = Some(compact_batch(keys.slice(closed, 1)));
        self.close_runs(&keys.slice(0, closed), rows, &runs)
    }

    /// Returns the last bucket, if there were rows.
    fn finish(&mut self) -> Option<RecordBatch> {
        let key = self.open_key.take()?;
        let no_rows = RecordBatch::new_empty(self.input_schema.clone());
        Some(self.close_runs(&key, &no_rows, &[0..0, 0..0]))
    }

    /// Returns the runs of `rows` with the same series and bucket.
    fn find_runs(&self, rows: &RecordBatch) -> Vec<Range<usize>> {
        let times = times_of(rows).values();
        let series = SeriesRuns::new(rows, self.tags);
        let mut runs = Vec::new();
        for index in 0..series.len() {
            let mut start = series.start(index);
            while start < series.end(index) {
                let first = times[start];
                let bucket = bucket_start(first, self.width)..=bucket_last(first, self.width);
                let later = times[start..series.end(index)].iter();
                let end = start + later.take_while(|time| bucket.contains(time)).count();
                runs.push(start..end);
                start = end;
            }
        }
        runs
    }

    /// Returns the start of the bucket and the tags of each run.
    fn keys_of(&self, rows: &RecordBatch, runs: &[Range<usize>]) -> RecordBatch {
        let firsts = UInt32Array::from_iter_values(runs.iter().map(|run| run.start as u32));
        let positions = Vec::from_iter(0..=self.tags.count());
        let mut keys = take_arrays(&rows.columns()[..positions.len()], &firsts, None)
            .expect("the runs are in the batch");
        let times = keys[0].as_primitive::<TimestampNanosecondType>();
        keys[0] =
            Arc::new(times.unary::<_, TimestampNanosecondType>(|t| bucket_start(t, self.width)));

        let schema = self
            .schema
            .project(&positions)
            .expect("the layout begins with the keys");
        RecordBatch::try_new(Arc::new(schema), keys).expect("a state table has the source's tags")
    }

    /// Adds `runs` to the states, and returns the rows of all but the last, which have these `keys`.
    fn close_runs(
        &mut self,
        keys: &RecordBatch,
        rows: &RecordBatch,
        runs: &[Range<usize>],
    ) -> RecordBatch {
        let column = |id: ColumnId| rows.column(index_of(&self.input, Some(id)));
        let matching = |key: &StateKey| Some(matching_rows(key.filter.as_ref()?, &column));
        let compute = |computation: &mut Computation| {
            let all = || BooleanBuffer::new_set(rows.num_rows());
            let selected = matching(&computation.key).unwrap_or_else(all);
            computation.add_runs(rows, selected, runs)
        };
        let computed: Vec<ComputedRows> = self.computations.iter_mut().map(compute).collect();

        let mut columns: Vec<ArrayRef> = keys.columns().to_vec();
        for state in &mut self.states {
            let field = rows.column(index_of(&self.input, state.key.field));
            let mut add = |values: &ArrayRef, selected: Option<&BooleanBuffer>| {
                let values = selected.map_or_else(
                    || values.clone(),
                    |selected| null_where(values, &BooleanArray::new(!selected, None)),
                );
                state.open.add_runs(&values, times_of(rows), runs)
            };
            columns.push(match state.computation.map(|index| &computed[index]) {
                None => add(field, matching(&state.key).as_ref()),
                Some(computed) if state.key.kind == StateKind::Failures => {
                    let flags = computed.failed.values().iter();
                    Arc::new(Int64Array::from_iter(flags.map(|has| has.then_some(1))))
                }
                Some(computed) => {
                    let values = computed.values.as_ref().unwrap_or(field);
                    null_where(&add(values, Some(&computed.selected)), &computed.failed)
                }
            });
        }

        let batch = RecordBatch::try_new(self.schema.clone(), columns);
        compact_batch(
            batch.expect("the schema of a state table is derived from that of its source"),
        )
    }
}

fn null_where(values: &ArrayRef, is_null: &BooleanArray) -> ArrayRef {
    nullif(values.as_ref(), is_null).expect("both have the same length")
}

fn times_of(rows: &RecordBatch) -> &TimestampNanosecondArray {
    rows.column(0).as_primitive()
}
