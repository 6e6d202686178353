//! Keeps texts from piling up in window functions that answer while they read.
//!
//! `BoundedWindowAggExec` appends each batch to the rows that it has and cuts off those that it is done with. A column of views keeps the buffers of
//! all that was ever appended to it (datafusion-physical-plan 55.2, `update_partition_batch`), so four million long texts took 2.7 GB beside
//! `row_number()`. The step gives one row for each, in their order. So texts that it does not read wait outside; of the others it gets each once a batch.

use std::collections::VecDeque;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch, StringViewArray};
use datafusion::arrow::compute::{cast, concat_batches};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, internal_err};
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_expr::window::WindowExpr;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::windows::BoundedWindowAggExec;
use parking_lot::Mutex;

use super::watched::{Run, Watch, mapped};
use super::windows::aggregate;
use crate::stop::may_filter_by_texts;

/// The texts of one partition of a window step.
#[derive(Debug)]
pub(super) struct Aside {
    /// Columns of texts that the functions read, and those that they do not.
    read: Vec<usize>,
    unread: Vec<usize>,
    /// Held while a run of the step begins. In a recursion the one before may not have ended yet.
    begins: Mutex<()>,
    /// That run's, from the step's upper end to its lower one.
    handed: Mutex<Option<Waiting>>,
}

/// The texts that the functions do not read, of the rows of one run that are not answered yet.
type Waiting = Arc<Mutex<VecDeque<RecordBatch>>>;

impl Aside {
    /// One for each partition; `None` where its rows have no texts.
    pub(super) fn of(window: &BoundedWindowAggExec) -> Option<Arc<[Aside]>> {
        let schema = window.input().schema();
        let texts = (0..schema.fields().len()).filter(|column| schema.field(*column).data_type() == &DataType::Utf8View);
        let (read, unread): (Vec<usize>, Vec<usize>) =
            texts.partition(|column| window.window_expr().iter().any(|function| may_read(function, *column)));
        let one = |_| Aside { read: read.clone(), unread: unread.clone(), begins: Mutex::default(), handed: Mutex::default() };
        (read.len() + unread.len() > 0).then(|| (0..window.properties().partitioning.partition_count()).map(one).collect())
    }

    /// The rows of a run of the step, with their texts. The step asks for its own as it begins.
    fn put_back(&self, begin: impl FnOnce() -> Result<SendableRecordBatchStream>) -> Result<SendableRecordBatchStream> {
        let _alone = self.begins.lock();
        let (waiting, unread) = (Waiting::default(), self.unread.clone());
        *self.handed.lock() = Some(waiting.clone());
        let rows = begin();
        // Where the rows come straight from other nodes, nobody has set anything aside.
        match self.handed.lock().take() {
            None if !unread.is_empty() => Ok(mapped(rows?, move |batch| with_texts(&batch, &unread, &mut waiting.lock()))),
            _ => rows,
        }
    }

    /// The rows that go into that run.
    fn set_aside(&self, rows: SendableRecordBatchStream) -> SendableRecordBatchStream {
        let Some(waiting) = self.handed.lock().take() else { return rows };
        let (read, unread) = (self.read.clone(), self.unread.clone());
        mapped(rows, move |batch| {
            let mut columns = batch.columns().to_vec();
            for &column in &read {
                columns[column] = each_once(&columns[column])?;
            }
            if !unread.is_empty() {
                waiting.lock().push_back(batch.project(&unread)?);
                let empty: ArrayRef = Arc::new(StringViewArray::from_iter_values(std::iter::repeat_n("", batch.num_rows())));
                unread.iter().for_each(|&column| columns[column] = empty.clone());
            }
            Ok(RecordBatch::try_new(batch.schema(), columns)?)
        })
    }
}

/// The rows that go into the step, of each partition.
#[derive(Debug)]
pub(super) struct SetAside(pub Arc<[Aside]>);

impl Watch for SetAside {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        Ok(self.0[run.partition].set_aside(run.begin()?))
    }
}

/// Those that come from it.
#[derive(Debug)]
pub(super) struct PutBack(pub Arc<[Aside]>);

impl Watch for PutBack {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        self.0[run.partition].put_back(|| run.begin())
    }
}

/// Answered rows, with the texts that have waited longest in these columns.
fn with_texts(batch: &RecordBatch, unread: &[usize], waiting: &mut VecDeque<RecordBatch>) -> Result<RecordBatch> {
    let (mut pieces, mut left) = (Vec::new(), batch.num_rows());
    while left > 0 {
        let Some(piece) = waiting.pop_front() else { return internal_err!("a window has given more rows than it got") };
        let rows = left.min(piece.num_rows());
        if rows < piece.num_rows() {
            waiting.push_front(piece.slice(rows, piece.num_rows() - rows));
        }
        pieces.push(piece.slice(0, rows));
        left -= rows;
    }
    let texts = concat_batches(&Arc::new(batch.schema().project(unread)?), &pieces)?;
    let mut columns = batch.columns().to_vec();
    unread.iter().zip(texts.columns()).for_each(|(&column, texts)| columns[column] = texts.clone());
    Ok(RecordBatch::try_new(batch.schema(), columns)?)
}

/// Whether a function may read a column: as an argument, for its partitions or its order, or in a FILTER.
fn may_read(function: &Arc<dyn WindowExpr>, column: usize) -> bool {
    let all = function.all_expressions();
    let mut expressions = all.args.iter().chain(&all.partition_by_exprs).chain(&all.order_by_exprs);
    expressions.any(|expression| collect_columns(expression).iter().any(|read| read.index() == column))
        || aggregate(function).is_some_and(|aggregate| may_filter_by_texts(aggregate.fun()))
}

/// The same texts in a buffer that has each of them once, and no others.
fn each_once(texts: &ArrayRef) -> Result<ArrayRef> {
    if texts.as_string_view().data_buffers().is_empty() {
        return Ok(texts.clone());
    }
    let dictionary = cast(texts, &DataType::Dictionary(Box::new(DataType::UInt32), Box::new(DataType::Utf8)))?;
    Ok(cast(&dictionary, texts.data_type())?)
}
