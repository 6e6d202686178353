//! Keeps one large value from being repeated until memory ends.
//!
//! DataFusion's steps give batches of so many rows, whatever a row takes: a list of 160 kB beside 8,192 rows is a batch of a
//! gigabyte, for which no memory pool is asked. [`bounded`] looks at the rows that go into steps which repeat them (joins,
//! UNNEST, window functions) and at constants. Where a batch might become too large the query fails with
//! [`Error::Wide`] and begins anew with fewer rows in each; once it has answered some it cannot any more. Numbers, times and the texts of tables
//! are never too wide: those that repeat such a text share it, and aggregates, which may copy it, get few such rows at once.
//!
//! | file | answers |
//! |---|---|
//! | `watched` | how the rows between two steps are looked at |
//! | `dealt`, `joins`, `groups`, `sorts`, `windows` | what they are looked at for, by the step that gets them |
//! | `texts` | where texts wait while a window does not need them |
//! | `calls` | what many expressions may take of one batch together |
//! | `bytes`, `trim` | what rows take, and how they take no more than that |

mod bytes;
pub(crate) mod calls;
mod dealt;
mod groups;
mod joins;
mod sorts;
mod texts;
mod trim;
mod watched;
mod windows;

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::SendableRecordBatchStream;
use datafusion::execution::memory_pool::MemoryPool;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Literal;
use datafusion::physical_plan::ExecutionPlan;
use datafusion_distributed::NetworkBoundaryExt;

use self::bytes::{Bytes, is_copied, shared_texts};
use self::watched::{Run, Watch, watched};
use crate::error::Error;
use crate::memory::heap::Payer;

pub(crate) use self::trim::trimmed;

/// Bytes that a batch between two steps may take.
const MAX_BATCH_BYTES: usize = 128 << 20;
/// Bytes of the batches with which a query begins anew: rows that come later may be wider.
const AIM_BYTES: usize = 16 << 20;
/// Bytes that a step may give which cannot give less at once.
const MAX_WHOLE_BYTES: usize = 512 << 20;
/// Bytes of an answer's rows that are written at once.
const WRITTEN_BYTES: usize = 16 << 20;

/// The plan with steps that repeat no more than they may, in batches of so many rows, and with [an account](crate::memory::heap) of all that it holds.
pub(crate) fn bounded(plan: Arc<dyn ExecutionPlan>, batch_rows: usize, pool: &Arc<dyn MemoryPool>) -> Result<Arc<dyn ExecutionPlan>> {
    // What is beyond a network boundary runs elsewhere, and is bounded there.
    let until_boundary = |step: Arc<dyn ExecutionPlan>| {
        let on = if step.is_network_boundary() { TreeNodeRecursion::Jump } else { TreeNodeRecursion::Continue };
        Ok(Transformed::new(step, false, on))
    };
    let plan = plan.transform_down_up(until_boundary, |step| {
        step.apply_expressions(&mut |expression| constants_fit(expression, batch_rows))?;
        // One of them at most finds its kind of step.
        let bounded = sorts::bounded(groups::bounded(joins::bounded(step.clone())?)?)?;
        let bounded = windows::bounded(dealt::bounded(bounded)?, pool)?;
        // The steps above one that is the same need not be made anew.
        let is_changed = !Arc::ptr_eq(&bounded, &step);
        Ok(Transformed::new_transformed(bounded, is_changed))
    })?;
    Ok(watched(plan.data, Paid))
}

/// The rows of a whole plan: all that is allocated for them is of one account.
#[derive(Debug)]
struct Paid;

impl Watch for Paid {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        let payer = Payer::current_or_new(run.context.memory_pool().as_ref(), &run.scope.stop).map_err(|e| run.scope.fail(e))?;
        payer.pays_rows(|| run.begin())
    }
}

/// Refuses an expression with a constant that is too large to stand in each row of a batch.
fn constants_fit(expression: &Arc<dyn PhysicalExpr>, batch_rows: usize) -> Result<TreeNodeRecursion> {
    expression.apply(|part| {
        if let Some(constant) = part.downcast_ref::<Literal>() {
            fits(bytes_of_constant(constant.value())?, batch_rows).map_err(Error::inside)?;
        }
        Ok(TreeNodeRecursion::Continue)
    })
}

fn bytes_of_constant(value: &ScalarValue) -> Result<usize> {
    Ok(match value {
        ScalarValue::Utf8(Some(text)) | ScalarValue::LargeUtf8(Some(text)) => text.len(),
        other if is_copied(&other.data_type()) && !other.is_null() => Bytes::of(&other.to_array()?).all,
        _ => 0,
    })
}

/// Refuses a row that would make a batch of such rows too large.
fn fits(row_bytes: usize, batch_rows: usize) -> std::result::Result<(), Error> {
    match row_bytes.saturating_mul(batch_rows) > MAX_BATCH_BYTES {
        true => Err(Error::Wide { row_bytes: row_bytes as u64 }),
        false => Ok(()),
    }
}

/// With how many rows in a batch a query may begin anew after such a row, if that can help.
pub(crate) fn fewer_rows(row_bytes: u64, batch_rows: usize) -> Option<usize> {
    let row_bytes = usize::try_from(row_bytes).ok().filter(|bytes| *bytes <= MAX_BATCH_BYTES)?;
    Some((AIM_BYTES / row_bytes.max(1)).max(1)).filter(|fewer| *fewer < batch_rows)
}

/// A batch in pieces that may be written or copied at once, however often a text is repeated in it.
pub(crate) fn pieces(batch: RecordBatch) -> Vec<RecordBatch> {
    let texts: usize = batch.columns().iter().map(|column| shared_texts(column)).sum();
    if batch.num_rows() < 2 || texts + Bytes::of_rows(&batch).all <= WRITTEN_BYTES {
        return vec![batch];
    }
    let half = batch.num_rows() / 2;
    let mut first = pieces(batch.slice(0, half));
    first.extend(pieces(batch.slice(half, batch.num_rows() - half)));
    first
}
