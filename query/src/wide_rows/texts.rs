//! Keeps batches from holding the texts of other rows: in sorts, and in window functions that answer while they read.
//!
//! `BoundedWindowAggExec` appends each batch to the rows that it has and cuts off those that it is done with. A column of views keeps the buffers of
//! all that was ever appended to it (datafusion-physical-plan 55.2, `update_partition_batch`), so four million long texts took 2.7 GB beside
//! `row_number()`. The step gives one row for each, in their order. So texts that it does not read wait outside; of the others it gets each once a batch.

use std::collections::VecDeque;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch, RecordBatchOptions, StringViewArray};
use datafusion::arrow::buffer::Buffer;
use datafusion::arrow::compute::{cast, concat_batches};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_expr::window::WindowExpr;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::windows::BoundedWindowAggExec;
use parking_lot::Mutex;

use super::windows::aggregate;
use crate::stop::has_no_filter;

/// Bytes of buffers that are not worth a look at whose texts they hold.
const FEW_BYTES: usize = 256 << 10;

/// The rows with buffers of their own. Each batch that a sort or a join gives refers to those of all its rows: a merge would count them for
/// each, and the next sort would spill each into a file of its own.
pub(super) fn with_own_texts(batch: &RecordBatch) -> Result<RecordBatch> {
    let is_sparse = |texts: &&StringViewArray| {
        let all: usize = texts.data_buffers().iter().map(Buffer::capacity).sum();
        all > FEW_BYTES && all > 2 * texts.total_buffer_bytes_used()
    };
    let own =
        |column: &ArrayRef| column.as_string_view_opt().filter(is_sparse).map_or_else(|| column.clone(), |texts| Arc::new(texts.gc()));
    let rows = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    Ok(RecordBatch::try_new_with_options(batch.schema(), batch.columns().iter().map(own).collect(), &rows)?)
}

/// The texts of one partition of a window step.
#[derive(Debug)]
pub(super) struct Aside {
    /// Columns of texts that the functions read, and those that they do not.
    read: Vec<usize>,
    unread: Vec<usize>,
    /// The latter, of the rows that are not answered yet.
    waiting: Mutex<VecDeque<RecordBatch>>,
}

impl Aside {
    /// One for each partition; `None` where its rows have no texts.
    pub(super) fn of(window: &BoundedWindowAggExec) -> Option<Arc<[Aside]>> {
        let schema = window.input().schema();
        let texts = (0..schema.fields().len()).filter(|column| schema.field(*column).data_type() == &DataType::Utf8View);
        let (read, unread): (Vec<usize>, Vec<usize>) =
            texts.partition(|column| window.window_expr().iter().any(|function| may_read(function, *column)));
        let one = |_| Aside { read: read.clone(), unread: unread.clone(), waiting: Mutex::default() };
        (read.len() + unread.len() > 0).then(|| (0..window.properties().partitioning.partition_count()).map(one).collect())
    }

    /// The step runs, in a recursion not for the first time.
    pub(super) fn begin(&self) {
        self.waiting.lock().clear();
    }

    /// Rows on their way in.
    pub(super) fn without_texts(&self, batch: &RecordBatch) -> Result<RecordBatch> {
        let mut columns = batch.columns().to_vec();
        for &column in &self.read {
            columns[column] = each_once(&columns[column])?;
        }
        if !self.unread.is_empty() {
            self.waiting.lock().push_back(batch.project(&self.unread)?);
            let empty: ArrayRef = Arc::new(StringViewArray::from_iter_values(std::iter::repeat_n("", batch.num_rows())));
            self.unread.iter().for_each(|&column| columns[column] = empty.clone());
        }
        Ok(RecordBatch::try_new(batch.schema(), columns)?)
    }

    /// The same rows on their way out, with more columns behind theirs.
    pub(super) fn with_texts(&self, batch: &RecordBatch) -> Result<RecordBatch> {
        let mut waiting = self.waiting.lock();
        let (mut pieces, mut left) = (Vec::new(), batch.num_rows());
        while left > 0
            && let Some(piece) = waiting.pop_front()
        {
            let rows = left.min(piece.num_rows());
            if rows < piece.num_rows() {
                waiting.push_front(piece.slice(rows, piece.num_rows() - rows));
            }
            pieces.push(piece.slice(0, rows));
            left -= rows;
        }
        let Some(first) = pieces.first() else { return Ok(batch.clone()) };
        let texts = concat_batches(first.schema_ref(), &pieces)?;
        let mut columns = batch.columns().to_vec();
        self.unread.iter().zip(texts.columns()).for_each(|(&column, texts)| columns[column] = texts.clone());
        Ok(RecordBatch::try_new(batch.schema(), columns)?)
    }
}

/// Whether a function may read a column: as an argument, for its partitions or its order, or in a FILTER.
fn may_read(function: &Arc<dyn WindowExpr>, column: usize) -> bool {
    let all = function.all_expressions();
    let mut expressions = all.args.iter().chain(&all.partition_by_exprs).chain(&all.order_by_exprs);
    expressions.any(|expression| collect_columns(expression).iter().any(|read| read.index() == column))
        || aggregate(function).is_some_and(|aggregate| !has_no_filter(aggregate.fun()))
}

/// The same texts in a buffer that has each of them once, and no others.
fn each_once(texts: &ArrayRef) -> Result<ArrayRef> {
    if texts.as_string_view().data_buffers().is_empty() {
        return Ok(texts.clone());
    }
    let dictionary = cast(texts, &DataType::Dictionary(Box::new(DataType::UInt32), Box::new(DataType::Utf8)))?;
    Ok(cast(&dictionary, texts.data_type())?)
}
