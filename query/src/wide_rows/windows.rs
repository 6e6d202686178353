//! Window functions that give large values, or hold all rows.
//!
//! `BoundedWindowAggExec` gives batch by batch; what `array_agg` and `string_agg` give there grows from row to row, `first_value` and a default
//! are copied for each row, and what rows of one place in the order get comes at once: [`Running`] lets few rows in at a time, and asks for the memory of those that wait. `WindowAggExec` holds
//! all rows and gives all of them in one batch, without asking the memory pool: [`Whole`] asks for it.

use std::collections::{HashSet, VecDeque};
use std::slice;
use std::sync::Arc;
use std::task::Poll;

use datafusion::arrow::array::{ArrayRef, BooleanArray, RecordBatch};
use datafusion::arrow::compute::{filter, partition};
use datafusion::arrow::row::{RowConverter, SortField};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::SendableRecordBatchStream;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryPool, MemoryReservation};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::window::{PlainAggregateWindowExpr, SlidingAggregateWindowExpr, StandardWindowExpr, WindowExpr};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec, WindowUDFExpr};
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties, InputOrderMode};
use futures::{StreamExt, stream};
use parking_lot::Mutex;

use super::bytes::{Bytes, bytes_held, is_copied};
use super::groups::Kept;
use super::texts::{Aside, PutBack, SetAside};
use super::watched::{Run, Watch, mapped, sliced, watched, with_inputs};
use super::{AIM_BYTES, fits};

/// The step, bounded if it is one of window functions that needs it.
pub(super) fn bounded(step: Arc<dyn ExecutionPlan>, pool: &Arc<dyn MemoryPool>) -> Result<Arc<dyn ExecutionPlan>> {
    if let Some(window) = step.downcast_ref::<WindowAggExec>() {
        let held = Arc::new(MemoryConsumer::new("WindowAggExec").register(pool));
        let whole = Whole { held: held.clone(), keys: window.partition_keys(), large: Large::of_all(window.window_expr())? };
        return Ok(watched(with_inputs(step, whole)?, Holding(held)));
    }
    let Some(window) = step.downcast_ref::<BoundedWindowAggExec>() else { return Ok(step) };
    let (large, is_sorted) = (Large::of_all(window.window_expr())?, window.input_order_mode == InputOrderMode::Sorted);
    let aside = Aside::of(window);
    let mut step = step;
    if let Some(aside) = &aside {
        step = with_inputs(step, SetAside(aside.clone()))?;
    }
    step = with_inputs(step, Kept)?;
    if !large.is_empty() {
        let partitions = step.output_partitioning().partition_count();
        let running: Arc<[Running]> = (0..partitions).map(|_| Running::new(large.clone(), is_sorted, pool)).collect();
        step = watched(with_inputs(step, Coming(running.clone()))?, Answered(running));
    }
    Ok(match aside {
        Some(aside) => watched(step, PutBack(aside)),
        None => step,
    })
}

/// The default of `lead` or `lag`, if it has one; `None` for other functions, and where these skip NULLs and so repeat values.
fn default_of_shift(function: &Arc<dyn WindowExpr>) -> Option<Vec<Arc<dyn PhysicalExpr>>> {
    let call = function.as_any().downcast_ref::<StandardWindowExpr>()?.get_standard_func_expr().as_any().downcast_ref::<WindowUDFExpr>()?;
    let shifts = matches!(call.fun().name(), "lead" | "lag") && function.uses_bounded_memory();
    shifts.then(|| call.args().iter().skip(2).cloned().collect())
}

/// The aggregate of a window function that gives all values that it has seen.
fn collecting(function: &Arc<dyn WindowExpr>) -> Option<&AggregateFunctionExpr> {
    aggregate(function).filter(|aggregate| matches!(aggregate.fun().name(), "array_agg" | "string_agg"))
}

/// The aggregate of a window function that is one.
pub(super) fn aggregate(function: &Arc<dyn WindowExpr>) -> Option<&AggregateFunctionExpr> {
    let function = function.as_any();
    match function.downcast_ref::<PlainAggregateWindowExpr>() {
        Some(plain) => Some(plain.get_aggregate_expr()),
        None => function.downcast_ref::<SlidingAggregateWindowExpr>().map(SlidingAggregateWindowExpr::get_aggregate_expr),
    }
}

/// A function whose values may be large.
#[derive(Clone, Debug)]
struct Large {
    arguments: Vec<Arc<dyn PhysicalExpr>>,
    /// What it may give to many rows, each of which gets a copy.
    repeated: Vec<Arc<dyn PhysicalExpr>>,
    /// It gives all arguments of its partition, else one.
    collects: bool,
    /// Of these each value once.
    is_distinct: bool,
    /// It gives a text.
    writes: bool,
}

impl Large {
    /// Those of these functions.
    fn of_all(functions: &[Arc<dyn WindowExpr>]) -> Result<Vec<Large>> {
        let mut large = Vec::new();
        for function in functions {
            let (given, collecting) = (function.field()?, collecting(function));
            // Texts that rows share are copied one by one, by functions that ask meanwhile (`stop`).
            if is_copied(given.data_type()) {
                let repeated = match collecting {
                    Some(_) => Vec::new(),
                    None => default_of_shift(function).unwrap_or_else(|| function.expressions()),
                };
                large.push(Large {
                    arguments: function.expressions(),
                    repeated,
                    collects: collecting.is_some(),
                    is_distinct: collecting.is_some_and(AggregateFunctionExpr::is_distinct),
                    writes: given.data_type().is_string(),
                });
            }
        }
        Ok(large)
    }

    /// Bytes of the largest value of these rows that it may repeat.
    fn widest_repeated(&self, batch: &RecordBatch) -> Result<usize> {
        let once = |value: &Arc<dyn PhysicalExpr>| value.evaluate(batch)?.into_array(1);
        Ok(Bytes::written(self.repeated.iter().map(once).collect::<Result<Vec<_>>>()?.iter()).widest)
    }

    /// What it takes into its values of these rows.
    fn taken(&self, batch: &RecordBatch) -> Result<Bytes> {
        Ok(self.bytes(&values(&self.arguments, batch)?))
    }

    /// The same without values that come again. Not for [`Whole`]: each row of a partition gets what only the first may have brought, and it
    /// asks by what they take on average.
    fn kept(&self, batch: &RecordBatch) -> Result<Bytes> {
        let mut arguments = values(&self.arguments, batch)?;
        if self.is_distinct {
            let is_new = first_of_each(&arguments[0])?;
            for argument in &mut arguments {
                *argument = filter(argument, &is_new)?;
            }
        }
        Ok(self.bytes(&arguments))
    }

    fn bytes(&self, arguments: &[ArrayRef]) -> Bytes {
        if self.writes { Bytes::written(arguments.iter()) } else { Bytes::of_each(arguments.iter()) }
    }
}

/// Which rows have a value that none before them has.
fn first_of_each(column: &ArrayRef) -> Result<BooleanArray> {
    let converter = RowConverter::new(vec![SortField::new(column.data_type().clone())])?;
    let rows = converter.convert_columns(slice::from_ref(column))?;
    let mut seen = HashSet::new();
    let is_new: Vec<bool> = rows.iter().map(|row| seen.insert(row)).collect();
    Ok(BooleanArray::from(is_new))
}

/// The rows that go into a step with such functions.
#[derive(Debug)]
struct Coming(Arc<[Running]>);

impl Watch for Coming {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        let (partition, batch_rows) = (run.partition, run.batch_rows());
        let (all, same) = (self.0.clone(), self.0.clone());
        let rows = run.passed(move |batch| Ok(sliced(&batch, batch_rows.min(all[partition].rows_at_once(&batch)?))))?;
        Ok(mapped(rows, move |piece| same[partition].come(&piece).map(|()| piece)))
    }
}

/// Those that come from it, and may be repeated.
#[derive(Debug)]
struct Answered(Arc<[Running]>);

impl Watch for Answered {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        let (partition, batch_rows) = (run.partition, run.batch_rows());
        let (all, same) = (self.0.clone(), self.0.clone());
        let rows = run.passed(move |batch| {
            fits(Bytes::of_rows(&batch).widest, batch_rows)?;
            all[partition].answered(&batch);
            Ok(sliced(&batch, batch_rows))
        })?;
        // All rows are answered, and whoever asks for more is done with them.
        let end = stream::poll_fn(move |_| {
            same[partition].held.free();
            Poll::Ready(None)
        });
        Ok(Box::pin(RecordBatchStreamAdapter::new(rows.schema(), rows.chain(end))))
    }
}

/// One partition of that step.
#[derive(Debug)]
struct Running {
    functions: Vec<Large>,
    /// Whether the rows of one PARTITION BY come together.
    is_sorted: bool,
    held: MemoryReservation,
    waiting: Mutex<Waiting>,
}

/// Rows that have come and are not answered yet.
#[derive(Debug, Default)]
struct Waiting {
    /// How many came at once, and what the functions take of them.
    pieces: VecDeque<(usize, usize)>,
    /// Bytes of a row that was answered. The next may take what waits besides, and no more.
    widest: usize,
    /// Bytes of the largest values so far that the functions may repeat.
    repeated: usize,
    /// Rows and bytes of all pieces.
    rows: usize,
    taken: usize,
}

impl Running {
    fn new(functions: Vec<Large>, is_sorted: bool, pool: &Arc<dyn MemoryPool>) -> Running {
        let held = MemoryConsumer::new("BoundedWindowAggExec").register(pool);
        Running { functions, is_sorted, held, waiting: Mutex::default() }
    }

    /// What the functions collect of these rows.
    fn taken(&self, batch: &RecordBatch) -> Result<usize> {
        self.functions.iter().filter(|function| function.collects).map(|function| function.kept(batch).map(|bytes| bytes.all)).sum()
    }

    /// How many of these rows may come at once.
    fn rows_at_once(&self, batch: &RecordBatch) -> Result<usize> {
        let repeated = self.functions.iter().map(|function| function.widest_repeated(batch)).sum::<Result<usize>>()?;
        let taken = self.taken(batch)?;
        let mut waiting = self.waiting.lock();
        waiting.repeated = waiting.repeated.max(repeated);
        Ok((AIM_BYTES / (waiting.widest + waiting.repeated + taken).max(1)).max(1))
    }

    /// Rows come. Where more wait than should be answered at once, memory is asked for: for their values, and for the column of them.
    fn come(&self, piece: &RecordBatch) -> Result<()> {
        let taken = self.taken(piece)?;
        let mut waiting = self.waiting.lock();
        waiting.pieces.push_back((piece.num_rows(), taken));
        waiting.rows += piece.num_rows();
        waiting.taken += taken;
        let given = waiting.rows.saturating_mul(waiting.widest + waiting.repeated + waiting.taken);
        self.held.try_resize(if given > AIM_BYTES { given.saturating_mul(2) } else { 0 })
    }

    /// Rows are answered, in their order.
    fn answered(&self, batch: &RecordBatch) {
        let waiting = &mut *self.waiting.lock();
        let mut answered = batch.num_rows();
        while let Some((rows, taken)) = waiting.pieces.front_mut()
            && answered > 0
        {
            let of_them = answered.min(*rows);
            (answered, *rows, waiting.rows) = (answered - of_them, *rows - of_them, waiting.rows - of_them);
            if *rows == 0 {
                waiting.taken -= *taken;
                waiting.pieces.pop_front();
            }
        }
        if self.functions.iter().any(|function| function.collects) {
            let widest = Bytes::of_rows(batch).widest;
            waiting.widest = if self.is_sorted { widest } else { widest.max(waiting.widest) };
        }
    }
}

/// Asks for the memory of rows that are held until the last has come, and of what is going to be said of each.
#[derive(Clone, Debug)]
struct Whole {
    held: Arc<MemoryReservation>,
    /// What makes a partition; its rows come together.
    keys: Vec<Arc<dyn PhysicalExpr>>,
    large: Vec<Large>,
}

/// The partition that came last.
#[derive(Default)]
struct Partition {
    key: Vec<ScalarValue>,
    rows: usize,
    /// Bytes of the largest values that the functions may repeat in it.
    repeated: usize,
}

impl Watch for Whole {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        let (whole, mut last, batch_rows) = (self.clone(), Partition::default(), run.batch_rows());
        run.passed(move |batch| {
            whole.hold(&batch, &mut last)?;
            Ok(sliced(&batch, batch_rows))
        })
    }
}

impl Whole {
    fn hold(&self, batch: &RecordBatch, last: &mut Partition) -> Result<()> {
        // Before they are put together, and then once more.
        let mut bytes = 2 * bytes_held(batch);
        if !self.large.is_empty() && batch.num_rows() > 0 {
            let repeated = self.large.iter().map(|function| function.widest_repeated(batch)).sum::<Result<usize>>()?;
            let (pairs, copies) = self.grown(batch, repeated, last)?;
            bytes = bytes.saturating_add(copies);
            for function in &self.large {
                let given = function.taken(batch)?.all;
                bytes = bytes.saturating_add(if function.collects { pairs.saturating_mul(given / batch.num_rows()) } else { given });
            }
        }
        self.held.try_grow(bytes)
    }

    /// By how much these rows let two sums over all partitions grow. That of their squares: each row gets a value from each of its partition.
    /// And that of the bytes of copies: each may get the largest, which among these takes `repeated`.
    fn grown(&self, batch: &RecordBatch, repeated: usize, last: &mut Partition) -> Result<(usize, usize)> {
        let keys = values(&self.keys, batch)?;
        let all = 0..batch.num_rows();
        let partitions = if keys.is_empty() { Vec::from([all]) } else { partition(&keys)?.ranges() };
        let (mut pairs, mut copies) = (0, 0);
        for rows in partitions {
            let key = keys.iter().map(|column| ScalarValue::try_from_array(column, rows.start)).collect::<Result<Vec<_>>>()?;
            if key != last.key {
                *last = Partition { key, ..Partition::default() };
            }
            let before = last.rows * last.repeated;
            pairs += rows.len() * (2 * last.rows + rows.len());
            (last.rows, last.repeated) = (last.rows + rows.len(), last.repeated.max(repeated));
            copies += last.rows * last.repeated - before;
        }
        Ok((pairs, copies))
    }
}

/// The rows that come from such a step: with them this is held.
#[derive(Debug)]
struct Holding(Arc<MemoryReservation>);

impl Watch for Holding {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        let (held, batch_rows) = (self.0.clone(), run.batch_rows());
        run.passed(move |batch| {
            tracing::trace!(bytes = held.size(), "window functions have ended");
            Ok(sliced(&batch, batch_rows))
        })
    }
}

fn values(expressions: &[Arc<dyn PhysicalExpr>], batch: &RecordBatch) -> Result<Vec<ArrayRef>> {
    expressions.iter().map(|expression| expression.evaluate(batch)?.into_array(batch.num_rows())).collect()
}
