//! Aggregation by runs. A run is a slice of consecutive rows that belong to one group.
//!
//! Files return the rows of a series together, so the input of most aggregates consists of runs.
//! An accumulator that implements [`RunAccumulator`] reduces each run in a loop over a slice. Any
//! other receives a group number for each row.
//!
//! | Module | Contents |
//! |---|---|
//! | `slices` | [`Runs`], the runs of one batch |

mod slices;

use std::any::Any;

use datafusion::arrow::array::{ArrayRef, BooleanArray};
use datafusion::common::Result;
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};

pub use self::slices::Runs;

/// An accumulator that takes whole runs. Its function returns it through [`by_runs`].
pub trait RunAccumulator: GroupsAccumulator {
    /// Has the effect of `update_batch` with the group of each row's run, except that floats may be
    /// added in another order. Several runs may have the same group.
    fn update_runs(
        &mut self,
        arguments: &[ArrayRef],
        runs: &Runs,
        filter: Option<&BooleanArray>,
    ) -> Result<()>;
}

/// Returns `accumulator` in a form in which [`update`] recognizes it.
pub fn by_runs(accumulator: impl RunAccumulator) -> Box<dyn GroupsAccumulator> {
    Box::new(ByRuns(Box::new(accumulator)))
}

/// Adds the rows of `arguments` that pass `filter` to the groups of their runs.
pub fn update(
    accumulator: &mut dyn GroupsAccumulator,
    arguments: &[ArrayRef],
    runs: &Runs,
    filter: Option<&BooleanArray>,
) -> Result<()> {
    if runs.rows() > runs.groups().len()
        && let Some(ByRuns(inner)) = (&mut *accumulator as &mut dyn Any).downcast_mut()
    {
        return inner.update_runs(arguments, runs, filter);
    }
    accumulator.update_batch(arguments, runs.row_groups(), filter, runs.total_groups())
}

/// Gives all implementations of [`RunAccumulator`] one type, because `Any` cannot test for a trait.
struct ByRuns(Box<dyn RunAccumulator>);

impl GroupsAccumulator for ByRuns {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        group_indices: &[usize],
        filter: Option<&BooleanArray>,
        total_groups: usize,
    ) -> Result<()> {
        self.0
            .update_batch(values, group_indices, filter, total_groups)
    }

    fn merge_batch(
        &mut self,
        states: &[ArrayRef],
        group_indices: &[usize],
        total_groups: usize,
    ) -> Result<()> {
        self.0.merge_batch(states, group_indices, total_groups)
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        self.0.evaluate(emit_to)
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        self.0.state(emit_to)
    }

    fn convert_to_state(
        &self,
        values: &[ArrayRef],
        filter: Option<&BooleanArray>,
    ) -> Result<Vec<ArrayRef>> {
        self.0.convert_to_state(values, filter)
    }

    fn size(&self) -> usize {
        self.0.size()
    }
}
