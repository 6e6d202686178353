//! Aggregation by runs. A run is a slice of consecutive rows that belong to one group.
//!
//! Files return the rows of a series together, so the input of most aggregates consists of runs.
//! An accumulator that implements [`RunAccumulator`] reduces each run in a loop over a slice. Any
//! other receives a group number for each row.
//!
//! | Module | Contents |
//! |---|---|
//! | `slices` | [`Runs`], the runs of one batch |
//! | `reduce` | Reductions of runs to the states of DataFusion's accumulators |
//! | `stock`, `first_value` | The aggregates that this crate does not define |

mod first_value;
pub(crate) mod reduce;
mod slices;
mod stock;

use std::any::Any;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, BooleanArray};
use datafusion::common::Result;
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_expr::GroupsAccumulatorAdapter;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;

use self::reduce::Reduction;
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

    /// Returns whether the argument at `position` may be a tag in an `Int32RunArray`.
    fn accepts_encoded(&self, _position: usize) -> bool {
        false
    }

    /// Lets a state that lists values replace the repeated ones with counts.
    fn allow_counts(&mut self) {}
}

/// Returns `accumulator` in a form in which [`update`] recognizes it.
pub fn by_runs(accumulator: impl RunAccumulator) -> Box<dyn GroupsAccumulator> {
    Box::new(ByRuns::Direct(Box::new(accumulator)))
}

/// Lets one of DataFusion's accumulators take runs, as the states that `reduction` makes of them.
pub(crate) fn with_reduction(
    accumulator: Box<dyn GroupsAccumulator>,
    reduction: Reduction,
) -> Box<dyn GroupsAccumulator> {
    Box::new(ByRuns::Reduced(accumulator, reduction))
}

/// Returns the accumulator of any aggregate. See [`RunAccumulator::allow_counts`].
pub fn create_accumulator(
    call: &Arc<AggregateFunctionExpr>,
    allows_counts: bool,
) -> Result<Box<dyn GroupsAccumulator>> {
    if let Some(accumulator) = stock::accumulator(call)? {
        return Ok(accumulator);
    }
    if !call.groups_accumulator_supported() {
        let call = call.clone();
        let per_group = GroupsAccumulatorAdapter::new(move || call.create_accumulator());
        return Ok(Box::new(per_group));
    }

    let mut accumulator = call.create_groups_accumulator()?;
    if let Some(ByRuns::Direct(inner)) = as_by_runs(accumulator.as_mut())
        && allows_counts
    {
        inner.allow_counts();
    }
    Ok(accumulator)
}

/// Returns whether `accumulator` takes runs, rather than a group number for each row.
pub fn takes_runs(accumulator: &dyn GroupsAccumulator) -> bool {
    (accumulator as &dyn Any).is::<ByRuns>()
}

/// See [`RunAccumulator::accepts_encoded`].
pub fn accepts_encoded(accumulator: &dyn GroupsAccumulator, position: usize) -> bool {
    match (accumulator as &dyn Any).downcast_ref() {
        Some(ByRuns::Direct(inner)) => inner.accepts_encoded(position),
        _ => false,
    }
}

/// Adds the rows of `arguments` that pass `filter` to the groups of their runs.
pub fn update(
    accumulator: &mut dyn GroupsAccumulator,
    arguments: &[ArrayRef],
    runs: &Runs,
    filter: Option<&BooleanArray>,
) -> Result<()> {
    match as_by_runs(accumulator).filter(|_| runs.has_slices()) {
        Some(ByRuns::Direct(inner)) => return inner.update_runs(arguments, runs, filter),
        Some(ByRuns::Reduced(inner, reduction)) => {
            if let [values] = arguments
                && let Some(states) = reduction(values, runs, filter)?
            {
                return inner.merge_batch(&states, runs.groups(), runs.total_groups());
            }
        }
        None => {}
    }
    accumulator.update_batch(arguments, runs.row_groups(), filter, runs.total_groups())
}

fn as_by_runs(accumulator: &mut dyn GroupsAccumulator) -> Option<&mut ByRuns> {
    (accumulator as &mut dyn Any).downcast_mut()
}

/// Gives all accumulators that take runs one type, because `Any` cannot test for a trait.
enum ByRuns {
    Direct(Box<dyn RunAccumulator>),
    Reduced(Box<dyn GroupsAccumulator>, Reduction),
}

impl ByRuns {
    fn inner(&self) -> &dyn GroupsAccumulator {
        match self {
            ByRuns::Direct(inner) => inner.as_ref(),
            ByRuns::Reduced(inner, _) => inner.as_ref(),
        }
    }

    fn inner_mut(&mut self) -> &mut dyn GroupsAccumulator {
        match self {
            ByRuns::Direct(inner) => inner.as_mut(),
            ByRuns::Reduced(inner, _) => inner.as_mut(),
        }
    }
}

impl GroupsAccumulator for ByRuns {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        group_indices: &[usize],
        filter: Option<&BooleanArray>,
        total_groups: usize,
    ) -> Result<()> {
        self.inner_mut()
            .update_batch(values, group_indices, filter, total_groups)
    }

    fn merge_batch(
        &mut self,
        states: &[ArrayRef],
        group_indices: &[usize],
        total_groups: usize,
    ) -> Result<()> {
        self.inner_mut()
            .merge_batch(states, group_indices, total_groups)
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        self.inner_mut().evaluate(emit_to)
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        self.inner_mut().state(emit_to)
    }

    fn convert_to_state(
        &self,
        values: &[ArrayRef],
        filter: Option<&BooleanArray>,
    ) -> Result<Vec<ArrayRef>> {
        self.inner().convert_to_state(values, filter)
    }

    fn size(&self) -> usize {
        self.inner().size()
    }
}

#[cfg(test)]
mod tests;
