//! Any aggregate over whole partitions, through its accumulator for `GROUP BY`.
//!
//! The partitions that begin in one block are the groups of one accumulator, so that a small
//! partition costs no more than its rows.

use std::iter::repeat_n;
use std::ops::Range;

use datafusion::arrow::array::{ArrayRef, new_null_array};
use datafusion::common::Result;
use datafusion::logical_expr::EmitTo;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;

use super::values::NthValue;
use super::{Budget, Frames, Kernel};
use crate::window::buffers::Chunks;

/// The kernel of an aggregate whose frames are whole partitions.
pub(in crate::window) struct PartitionGroups {
    aggregate: AggregateFunctionExpr,
    values: Chunks,
    /// The result of each distinct frame, which is repeated for its rows.
    results: NthValue,
    groups: usize,
    last_frame: Option<Range<usize>>,
    /// The rows of the current block, and the number of the group of each.
    block: Range<usize>,
    row_groups: Vec<usize>,
}

impl PartitionGroups {
    pub(in crate::window) fn new(aggregate: AggregateFunctionExpr) -> PartitionGroups {
        PartitionGroups {
            results: NthValue::new(1, new_null_array(aggregate.field().data_type(), 1)),
            aggregate,
            values: Chunks::default(),
            groups: 0,
            last_frame: None,
            block: 0..0,
            row_groups: Vec::new(),
        }
    }

    fn start_block(&mut self, frames: Frames<'_>, budget: &mut Budget<'_>) -> Result<()> {
        let mut new_frames = Vec::new();
        self.block = frames.first_row..frames.first_row + frames.len();
        self.row_groups.clear();
        for (start, end) in frames.iter() {
            if self.last_frame != Some(start..end) {
                self.last_frame = Some(start..end);
                new_frames.push(start..end);
            }
            self.row_groups.push(self.groups + new_frames.len() - 1);
        }
        self.groups += new_frames.len();

        if !new_frames.is_empty() {
            let results = self.compute(&new_frames, budget)?;
            self.results.push(vec![results])?;
        }
        Ok(())
    }

    /// Returns the result of each of one or more adjacent frames.
    fn compute(&mut self, frames: &[Range<usize>], budget: &mut Budget<'_>) -> Result<ArrayRef> {
        let positions = frames[0].start..frames[frames.len() - 1].end;
        let lengths = frames.iter().map(Range::len).enumerate();
        let mut groups = lengths.flat_map(|(group, length)| repeat_n(group, length));
        let mut group_indices = Vec::new();

        let mut accumulator = self.aggregate.create_groups_accumulator()?;
        for values in self.values.slices(positions.clone()) {
            group_indices.clear();
            group_indices.extend(groups.by_ref().take(values[0].len()));
            accumulator.update_batch(&values, &group_indices, None, frames.len())?;
            // The state may double with the next values.
            budget.require(2 * accumulator.size())?;
        }
        self.values.discard_before(positions.end, None);

        if positions.is_empty() {
            let result = self.aggregate.create_accumulator()?.evaluate()?;
            return result.to_array_of_size(frames.len());
        }
        accumulator.evaluate(EmitTo::All)
    }
}

impl Kernel for PartitionGroups {
    fn push(&mut self, values: Vec<ArrayRef>) -> Result<()> {
        self.values.push(values);
        Ok(())
    }

    fn evaluate(&mut self, frames: Frames<'_>, budget: &mut Budget<'_>) -> Result<ArrayRef> {
        if frames.first_row == self.block.end {
            self.start_block(frames, budget)?;
        }
        let starts = &self.row_groups[frames.first_row - self.block.start..];
        let ends = Vec::from_iter(starts.iter().map(|group| group + 1));
        let groups = Frames {
            starts,
            ends: &ends,
            is_growing: false,
            ..frames
        };
        self.results.evaluate(groups, budget)
    }

    fn size(&self) -> usize {
        self.values.size() + self.results.size()
    }
}
