//! Window functions that give large values, or hold all rows.
//!
//! `BoundedWindowAggExec` gives batch by batch; what `array_agg` and `string_agg` give there grows from row to row, and what rows of one place
//! in the order get comes at once: [`Running`] lets few rows in at a time, and asks for the memory of those that wait. `WindowAggExec` holds
//! all rows and gives all of them in one batch, without asking the memory pool: [`Whole`] asks for it.

use std::collections::{HashSet, VecDeque};
use std::slice;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, BooleanArray, RecordBatch};
use datafusion::arrow::compute::{filter, partition};
use datafusion::arrow::row::{RowConverter, SortField};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryPool, MemoryReservation};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::window::{PlainAggregateWindowExpr, SlidingAggregateWindowExpr, WindowExpr};
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties, InputOrderMode};
use parking_lot::Mutex;

use super::bytes::{Bytes, bytes_held, is_copied};
use super::texts::Aside;
use super::{AIM_BYTES, Check, looked_at, with_inputs};

/// The step, bounded if it is one of window functions that needs it.
pub(super) fn bounded(step: Arc<dyn ExecutionPlan>, pool: &Arc<dyn MemoryPool>) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let Some(window) = step.downcast_ref::<BoundedWindowAggExec>() else { return with_large_values(step, pool) };
    let Some(aside) = Aside::of(window) else { return with_large_values(step, pool) };
    let step = with_inputs(step, &Check::SetAside(aside.clone()))?.data;
    Ok(Transformed::yes(looked_at(with_large_values(step, pool)?.data, Check::PutBack(aside))))
}

fn with_large_values(step: Arc<dyn ExecutionPlan>, pool: &Arc<dyn MemoryPool>) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let whole = step.downcast_ref::<WindowAggExec>();
    let (functions, is_sorted) = match (whole, step.downcast_ref::<BoundedWindowAggExec>()) {
        (Some(window), _) => (window.window_expr(), true),
        (_, Some(window)) => (window.window_expr(), window.input_order_mode == InputOrderMode::Sorted),
        _ => return Ok(Transformed::no(step)),
    };
    let mut large = Vec::new();
    for function in functions {
        let given = function.field()?;
        if is_copied(given.data_type()) {
            let aggregate = collecting(function);
            large.push(Large {
                arguments: function.expressions(),
                collects: aggregate.is_some(),
                is_distinct: aggregate.is_some_and(AggregateFunctionExpr::is_distinct),
                writes: given.data_type().is_string(),
            });
        }
    }
    let (before, after) = match whole {
        Some(window) => {
            let held = Arc::new(MemoryConsumer::new("WindowAggExec").register(pool));
            let whole = Whole { held: held.clone(), keys: window.partition_keys(), large, key: Vec::new(), rows: 0 };
            (Check::Whole(whole), Check::Holding(held))
        }
        None if large.is_empty() => return with_inputs(step, &Check::Kept),
        None if large.iter().any(|function| function.collects) => {
            let partitions = step.output_partitioning().partition_count();
            let running: Arc<[Running]> = (0..partitions).map(|_| Running::new(large.clone(), is_sorted, pool)).collect();
            (Check::Collected(running.clone(), 0), Check::Answered(running, 0))
        }
        None => (Check::Repeated, Check::Repeated),
    };
    Ok(with_inputs(step, &before)?.update_data(|step| looked_at(step, after)))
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
    /// It gives all arguments of its partition, else one.
    collects: bool,
    /// Of these each value once.
    is_distinct: bool,
    /// It gives a text.
    writes: bool,
}

impl Large {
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

/// One partition of a step whose functions give all that they have seen.
#[derive(Debug)]
pub(super) struct Running {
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
}

impl Running {
    fn new(functions: Vec<Large>, is_sorted: bool, pool: &Arc<dyn MemoryPool>) -> Running {
        let held = MemoryConsumer::new("BoundedWindowAggExec").register(pool);
        Running { functions, is_sorted, held, waiting: Mutex::default() }
    }

    fn taken(&self, batch: &RecordBatch) -> Result<usize> {
        self.functions.iter().map(|function| function.kept(batch).map(|bytes| bytes.all)).sum()
    }

    /// How many of these rows may come at once.
    pub(super) fn rows_at_once(&self, batch: &RecordBatch) -> Result<usize> {
        let widest = self.waiting.lock().widest + self.taken(batch)?;
        Ok((AIM_BYTES / widest.max(1)).max(1))
    }

    /// Rows come. Where more wait than should be answered at once, memory is asked for: for their values, and for the column of them.
    pub(super) fn come(&self, piece: &RecordBatch) -> Result<()> {
        let taken = self.taken(piece)?;
        let mut waiting = self.waiting.lock();
        waiting.pieces.push_back((piece.num_rows(), taken));
        let (rows, bytes) = waiting.pieces.iter().fold((0_usize, 0_usize), |sum, piece| (sum.0 + piece.0, sum.1 + piece.1));
        let given = rows.saturating_mul(waiting.widest + bytes);
        self.held.try_resize(if given > AIM_BYTES { given.saturating_mul(2) } else { 0 })
    }

    /// Rows are answered, in their order.
    pub(super) fn answered(&self, batch: &RecordBatch) {
        let mut waiting = self.waiting.lock();
        let mut answered = batch.num_rows();
        while let Some((rows, _)) = waiting.pieces.front_mut()
            && answered > 0
        {
            let of_them = answered.min(*rows);
            (answered, *rows) = (answered - of_them, *rows - of_them);
            if *rows == 0 {
                waiting.pieces.pop_front();
            }
        }
        let widest = Bytes::of_rows(batch).widest;
        waiting.widest = if self.is_sorted { widest } else { widest.max(waiting.widest) };
    }

    /// All rows are answered, and whoever asks for more is done with them.
    pub(super) fn ended(&self) {
        self.held.free();
    }
}

/// Asks for the memory of rows that are held until the last has come, and of what is going to be said of each.
#[derive(Clone, Debug)]
pub(super) struct Whole {
    held: Arc<MemoryReservation>,
    /// What makes a partition; its rows come together.
    keys: Vec<Arc<dyn PhysicalExpr>>,
    large: Vec<Large>,
    /// Of the partition that came last.
    key: Vec<ScalarValue>,
    rows: usize,
}

impl Whole {
    pub(super) fn hold(&mut self, batch: &RecordBatch) -> Result<()> {
        // Before they are put together, and then once more.
        let mut bytes = 2 * bytes_held(batch);
        if !self.large.is_empty() && batch.num_rows() > 0 {
            let pairs = self.pairs(batch)?;
            for function in &self.large {
                let given = function.taken(batch)?;
                bytes = bytes.saturating_add(match function.collects {
                    true => pairs.saturating_mul(given.all / batch.num_rows()),
                    false => given.widest.saturating_mul(batch.num_rows()),
                });
            }
        }
        self.held.try_grow(bytes)
    }

    /// By how much these rows let the sum of all partitions' squares grow: each row gets a value from each of its partition.
    fn pairs(&mut self, batch: &RecordBatch) -> Result<usize> {
        let keys = values(&self.keys, batch)?;
        let all = 0..batch.num_rows();
        let partitions = if keys.is_empty() { Vec::from([all]) } else { partition(&keys)?.ranges() };
        let mut pairs = 0;
        for rows in partitions {
            let key = keys.iter().map(|column| ScalarValue::try_from_array(column, rows.start)).collect::<Result<Vec<_>>>()?;
            if key != self.key {
                (self.key, self.rows) = (key, 0);
            }
            pairs += rows.len() * (2 * self.rows + rows.len());
            self.rows += rows.len();
        }
        Ok(pairs)
    }
}

fn values(expressions: &[Arc<dyn PhysicalExpr>], batch: &RecordBatch) -> Result<Vec<ArrayRef>> {
    expressions.iter().map(|expression| expression.evaluate(batch)?.into_array(batch.num_rows())).collect()
}
