//! Top N per window partition: a filter such as `row_number() <= 3` lets the sort below the window drop most
//! rows before it orders them.
//!
//! A row that N others of its window partition precede fails the filter, and does not affect the rank
//! of an earlier row. That also holds within any part of a partition, so each batch is reduced alone.

use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{RecordBatch, UInt32Array};
use datafusion::arrow::compute::{SortOptions, take_arrays, take_record_batch};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, Column, Literal};
use datafusion::physical_expr::window::WindowExpr;
use datafusion::physical_expr::{PhysicalExpr, PhysicalSortExpr, split_conjunction};
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet, Time};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::{StreamExt, TryStreamExt};

use super::keys::{SortKeys, ranges_from, sort_codes};
use crate::planning::optimizer::substitute::{Algorithm, Plan, resume_with};
use crate::window::WindowExec;
use crate::window::changes::{evaluate_keys, run_starts};
use crate::window::codec::called_function;

/// The rows of an operator that can affect the result of the plan.
#[derive(Clone)]
pub(super) enum NeededRows {
    All,
    /// Those within each of these bounds.
    Within(Vec<UpperBound>),
    Top(TopRows),
}

/// The largest value of an integer column that passes a filter.
#[derive(Clone, Copy)]
pub(super) struct UpperBound {
    column: usize,
    max: i64,
}

/// The first `count` rows of each window partition by `key`, and their ties.
#[derive(Clone, Debug)]
pub(super) struct TopRows {
    partition_by: Vec<Arc<dyn PhysicalExpr>>,
    key: PhysicalSortExpr,
    count: usize,
}

impl NeededRows {
    /// Returns the rows that `operator` needs from its inputs, if `self` are needed from it.
    pub(super) fn of_input(&self, operator: &Plan) -> NeededRows {
        if let Some(filter) = operator.downcast_ref::<FilterExec>() {
            let terms = split_conjunction(filter.predicate()).into_iter();
            return NeededRows::Within(terms.filter_map(UpperBound::of).collect());
        }
        if operator.is::<SortPreservingMergeExec>() && operator.fetch().is_none() {
            return self.clone();
        }
        let NeededRows::Within(bounds) = self else {
            return NeededRows::All;
        };

        if let Some(projection) = operator.downcast_ref::<ProjectionExec>() {
            let of_source = |bound: &UpperBound| {
                let source = &projection.expr()[bound.column].expr;
                let column = source.downcast_ref::<Column>()?.index();
                Some(UpperBound { column, ..*bound })
            };
            return NeededRows::Within(bounds.iter().filter_map(of_source).collect());
        }
        operator
            .downcast_ref::<WindowExec>()
            .and_then(|window| TopRows::of(window, bounds))
            .map_or(NeededRows::All, NeededRows::Top)
    }

    pub(super) fn into_top_rows(self) -> Option<TopRows> {
        match self {
            NeededRows::Top(top_rows) => Some(top_rows),
            NeededRows::All | NeededRows::Within(_) => None,
        }
    }
}

impl UpperBound {
    fn of(term: &Arc<dyn PhysicalExpr>) -> Option<UpperBound> {
        let comparison = term.downcast_ref::<BinaryExpr>()?;
        let column = comparison.left().downcast_ref::<Column>()?.index();
        let constant = comparison.right().downcast_ref::<Literal>()?;
        let ScalarValue::Int64(Some(value)) = *constant.value() else {
            return None;
        };
        let max = match comparison.op() {
            Operator::Eq | Operator::LtEq => value,
            Operator::Lt => value.checked_sub(1)?,
            _ => return None,
        };
        Some(UpperBound { column, max })
    }
}

impl TopRows {
    /// Returns the rows that `window` needs, if it only ranks them and a rank has one of the `bounds`.
    fn of(window: &WindowExec, bounds: &[UpperBound]) -> Option<TopRows> {
        let is_rank = |call: &Arc<dyn WindowExpr>| {
            called_function(call).is_some_and(|rank| matches!(rank.name(), "row_number" | "rank"))
        };
        if !window.functions().iter().all(is_rank) {
            return None;
        }
        let first_rank = window.input().schema().fields().len();
        let on_ranks = bounds.iter().filter(|bound| bound.column >= first_rank);
        let max_rank = on_ranks.map(|bound| bound.max).min()?;
        Some(TopRows {
            partition_by: window.partition_by().to_vec(),
            key: window.functions()[0].order_by().first()?.clone(),
            count: usize::try_from(max_rank.max(1)).ok()?,
        })
    }

    /// Returns the rows of `input` that may be among the top ones.
    pub(super) fn filter(
        &self,
        input: SendableRecordBatchStream,
        elapsed: Time,
    ) -> SendableRecordBatchStream {
        let top_rows = self.clone();
        let schema = input.schema();
        let rows = input.map(move |batch| {
            let _timer = elapsed.timer();
            top_rows.candidates(batch?)
        });
        Box::pin(RecordBatchStreamAdapter::new(schema, rows))
    }

    fn candidates(&self, batch: RecordBatch) -> Result<RecordBatch> {
        let rows = batch.num_rows();
        if rows <= self.count {
            return Ok(batch);
        }
        let values = self.key.expr.evaluate(&batch)?.into_array(rows)?;
        let codes = sort_codes(&values, self.key.options)?;

        // A window partition may have several runs, which sorting brings together.
        let partition_by = evaluate_keys(&self.partition_by, &batch)?;
        let starts = run_starts(&partition_by, rows)?;
        let runs: Vec<Range<usize>> = ranges_from(&starts, rows).collect();
        let first_rows = UInt32Array::from_iter_values(starts.iter().map(|row| *row as u32));
        let mut keys = SortKeys::default();
        for key in take_arrays(&partition_by, &first_rows, None)? {
            keys.push(&key, SortOptions::default())?;
        }
        let mut order: Vec<u32> = (0..runs.len() as u32).collect();
        keys.sort(&mut order, &mut Vec::new());

        let mut thresholds = vec![u64::MAX; runs.len()];
        let mut scratch: Vec<u64> = Vec::new();
        for partition in order.chunk_by(|a, b| keys.are_equal(*a, *b)) {
            scratch.clear();
            for run in partition {
                scratch.extend_from_slice(&codes[runs[*run as usize].clone()]);
            }
            if scratch.len() > self.count {
                let threshold = *scratch.select_nth_unstable(self.count - 1).1;
                for run in partition {
                    thresholds[*run as usize] = threshold;
                }
            }
        }

        let mut kept: Vec<u32> = Vec::new();
        for (run, threshold) in runs.into_iter().zip(thresholds) {
            let passing = run.filter(|row| codes[*row] <= threshold);
            kept.extend(passing.map(|row| row as u32));
        }
        if kept.len() == rows {
            return Ok(batch);
        }
        Ok(take_record_batch(&batch, &UInt32Array::from(kept))?)
    }
}

/// Gives the regular sort only the candidates.
impl Algorithm for TopRows {
    fn label(&self) -> &'static str {
        "only the top rows"
    }

    fn execute(
        &self,
        operator: &Plan,
        partition: usize,
        context: Arc<TaskContext>,
        metrics: &ExecutionPlanMetricsSet,
    ) -> Result<SendableRecordBatchStream> {
        let baseline = BaselineMetrics::new(metrics, partition);
        let input = operator.children()[0].execute(partition, context.clone())?;
        let candidates = self.filter(input, baseline.elapsed_compute().clone());
        let rows = resume_with(operator, Vec::new(), candidates, context)?
            .inspect_ok(move |batch| baseline.record_output(batch.num_rows()));
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            operator.schema(),
            rows,
        )))
    }
}
