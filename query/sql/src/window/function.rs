//! One call of a window function: it passes the selected values and their frames to a kernel, and
//! holds the results until the other functions have caught up.

use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, BooleanArray, RecordBatch};
use datafusion::arrow::buffer::{BooleanBuffer, NullBuffer};
use datafusion::arrow::compute::{cast, filter};
use datafusion::arrow::datatypes::{DataType, Schema};
use datafusion::common::Result;
use datafusion::execution::memory_pool::MemoryReservation;
use datafusion::physical_expr::PhysicalExpr;

use super::bounds::{BoundId, BoundKind, Bounds};
use super::buffers::Chunks;
use super::kernels::{Budget, Frames};
use super::plan::CallPlan;
use super::selection::Selection;
use crate::arrays::row_size::{CopySize, is_copied_type};

/// The state of one call.
pub(super) struct Function {
    plan: CallPlan,
    start: BoundId,
    end: BoundId,
    peers: Option<BoundId>,
    selection: Selection,
    /// The arguments of all waiting rows, if the kernel reads those of the current row.
    arguments: Chunks,
    /// The first row of the current block, and the frames of its rows among the selected values.
    first_row: usize,
    starts: Vec<usize>,
    ends: Vec<usize>,
    /// The results for the first waiting rows.
    results: Option<ArrayRef>,
}

impl Function {
    pub(super) fn try_new(plan: CallPlan, bounds: &mut Bounds, input: &Schema) -> Result<Function> {
        let start = bounds.add(plan.start.clone(), input)?;
        let end = bounds.add(plan.end.clone(), input)?;
        let peers = plan.peers.clone().map(|peers| bounds.add(peers, input));
        Ok(Function {
            plan,
            start,
            end,
            peers: peers.transpose()?,
            selection: Selection::default(),
            arguments: Chunks::default(),
            first_row: 0,
            starts: Vec::new(),
            ends: Vec::new(),
            results: None,
        })
    }

    pub(super) fn push(&mut self, rows: &RecordBatch, partition_starts: &[usize]) -> Result<()> {
        let mut values = self
            .plan
            .arguments
            .iter()
            .map(|argument| evaluate(argument, rows))
            .collect::<Result<Vec<_>>>()?;
        if self.plan.kernel.reads_current_row() {
            self.arguments.push(values.clone());
        }

        let mask = self.select(rows, &values, partition_starts)?;
        self.selection.push(rows.num_rows(), mask.as_ref());
        if !self.plan.kernel.reads_frame_values() {
            return Ok(());
        }

        if let Some(mask) = mask {
            let mask = BooleanArray::new(mask, None);
            for column in &mut values {
                *column = filter(column, &mask)?;
            }
        }
        self.plan.kernel.push(values)
    }

    /// Returns the rows that the function uses, or `None` for all.
    fn select(
        &mut self,
        rows: &RecordBatch,
        values: &[ArrayRef],
        partition_starts: &[usize],
    ) -> Result<Option<BooleanBuffer>> {
        let mut selected: Option<NullBuffer> = None;
        let mut intersect = |other: Option<NullBuffer>| {
            selected = NullBuffer::union(selected.as_ref(), other.as_ref());
        };
        if let Some(filter) = &self.plan.filter {
            let passes = cast(&evaluate(filter, rows)?, &DataType::Boolean)?;
            intersect(passes.logical_nulls());
            intersect(Some(passes.as_boolean().values().clone().into()));
        }
        if self.plan.skips_nulls {
            for column in values {
                intersect(column.logical_nulls());
            }
        }

        let selected = selected.filter(|selected| selected.null_count() > 0);
        let selected = selected.map(NullBuffer::into_inner);
        match &mut self.plan.distinct {
            Some(first) => first
                .select(values, selected.as_ref(), partition_starts)
                .map(Some),
            None => Ok(selected),
        }
    }

    /// Returns whether the rows that have arrived determine the results of `block`, if they
    /// determine its bounds.
    pub(super) fn is_ready(&self, block: &Range<usize>) -> bool {
        self.plan.lookahead.is_none_or(|lookahead| {
            let last_start = (block.end - 1).saturating_add(lookahead.skipped_rows);
            self.selection.count_from(last_start) >= lookahead.values
        })
    }

    /// Takes the frames of the next block from `bounds`.
    pub(super) fn start_block(&mut self, block: &Range<usize>, bounds: &Bounds) {
        self.first_row = block.start;
        bounds.positions(self.start).clone_into(&mut self.starts);
        bounds.positions(self.end).clone_into(&mut self.ends);
        // The planner compares intervals by their parts, and accepts `1 day` before `25 hours`.
        let is_range = |bound: &BoundKind| matches!(bound, BoundKind::Range { .. });
        if is_range(&self.plan.start) || is_range(&self.plan.end) {
            for (start, end) in self.starts.iter_mut().zip(&self.ends) {
                *start = (*start).min(*end);
            }
        }

        let moving = if self.plan.is_growing() {
            &self.ends
        } else {
            &self.starts
        };
        let needed_from = block.end.min(moving[moving.len() - 1]);
        self.selection
            .translate(&mut self.starts, &mut self.ends, needed_from);
    }

    /// Computes results from `row` on unless it has some, and returns their number.
    pub(super) fn evaluate(
        &mut self,
        row: usize,
        bounds: &Bounds,
        reservation: &MemoryReservation,
    ) -> Result<usize> {
        if let Some(results) = &self.results {
            return Ok(results.len());
        }

        let offset = row - self.first_row;
        let block_end = self.first_row + self.starts.len();
        let arguments = if self.plan.kernel.reads_current_row() {
            let mut slices = self.arguments.slices(row..block_end);
            slices.next().expect("a block is part of one batch")
        } else {
            Vec::new()
        };
        let frames = Frames {
            first_row: row,
            starts: &self.starts[offset..],
            ends: &self.ends[offset..],
            is_growing: self.plan.is_growing(),
            peers: self
                .peers
                .map_or(&[], |peers| &bounds.positions(peers)[offset..]),
            arguments: &arguments,
        };
        let results = self
            .plan
            .kernel
            .evaluate(frames, &mut Budget::new(reservation))?;

        let rows = results.len();
        assert!((1..=block_end - row).contains(&rows));
        self.arguments.discard_before(row + rows, None);
        self.results = Some(results);
        Ok(rows)
    }

    /// Removes and returns the first `rows` results.
    pub(super) fn take_results(&mut self, rows: usize) -> ArrayRef {
        let results = self.results.take().expect("the results are computed");
        if rows == results.len() {
            return results;
        }
        self.results = Some(results.slice(rows, results.len() - rows));
        results.slice(0, rows)
    }

    pub(super) fn size(&self) -> usize {
        let results = self.results.iter();
        let large_results = results.filter(|results| is_copied_type(results.data_type()));
        self.plan.kernel.size()
            + self.plan.distinct.as_ref().map_or(0, |first| first.size())
            + self.selection.size()
            + self.arguments.size()
            + CopySize::of_columns(large_results).total
    }
}

fn evaluate(expr: &Arc<dyn PhysicalExpr>, rows: &RecordBatch) -> Result<ArrayRef> {
    expr.evaluate(rows)?.into_array(rows.num_rows())
}
