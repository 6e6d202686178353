//! Aggregates, which may keep a copy of each row that they get and tell the memory pool later or never.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::AggregateExec;

use super::pieces;
use super::watched::{Run, Watch, sliced, with_inputs};

/// Sets of groups that a whole batch may go into: CUBE has thousands.
const SETS_AT_ONCE: usize = 8;

/// The step, bounded if it is an aggregate.
pub(super) fn bounded(step: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    match step.downcast_ref::<AggregateExec>().map(|groups| groups.group_expr().groups().len()) {
        None => Ok(step),
        Some(..=SETS_AT_ONCE) => with_inputs(step, Kept),
        Some(sets) => with_inputs(with_inputs(step, InSets(sets))?, Kept),
    }
}

/// Rows of which a copy may be kept, untold: few come at once, and before more do the query must be allowed to go on.
#[derive(Debug)]
pub(super) struct Kept;

impl Watch for Kept {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        run.passed(|batch| Ok(pieces(batch)))
    }
}

/// Rows of which each is kept in so many sets of groups.
#[derive(Debug)]
struct InSets(usize);

impl Watch for InSets {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        let rows = (SETS_AT_ONCE * run.batch_rows() / self.0).clamp(1, run.batch_rows());
        run.passed(move |batch| Ok(sliced(&batch, rows)))
    }
}
