//! Evaluates the expressions of a view on source rows, and finds the runs in which they fail.
//!
//! This crate does not know SQL, so its caller passes an [`Evaluator`]. A failure for one row, such as
//! a division by zero, must stop neither the refresh nor other series. It makes the states of its run
//! NULL, however the rows were divided into batches.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BooleanArray, RecordBatch, new_null_array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::concat;
use arrow::datatypes::DataType;
use model::TableSchema;
use model::view::{RowExpression, StateKey};

use super::filter::valid_rows;
use crate::scan_request::{ScanColumn, ScanRequest, arrow_type};
use crate::{Error, Result};

/// Computes an expression from a batch of its inputs, for the selected rows. The results have the
/// expression's [type](RowExpression::value_type), and are arbitrary for the other rows. Returns `None`
/// if it fails for a selected row, or cannot process so many at once.
pub type CompiledExpression = Box<dyn Fn(&RecordBatch, &BooleanArray) -> Option<ArrayRef> + Send>;

/// The function that compiles an expression of a view, for the rows of the view's table.
#[derive(Clone, Copy, Debug)]
pub struct Evaluator(pub fn(&RowExpression, &Arc<TableSchema>) -> Result<CompiledExpression>);

impl Evaluator {
    /// The evaluator of a process without SQL. It refuses every expression.
    pub const NONE: Evaluator = Evaluator(|_, table| {
        Err(Error::ValidationFailed {
            resource: format!("an expression of a view of {}", table.name),
            reason: "this process has no evaluator".to_owned(),
        })
    });
}

/// The expression and the condition that several states share.
pub(super) struct Computation {
    /// The key of the state with the failures.
    pub(super) key: StateKey,
    condition: Option<BoundExpression>,
    argument: Option<BoundExpression>,
    has_open_run_failed: bool,
}

/// The result of a [`Computation`] for one batch.
pub(super) struct ComputedRows {
    /// The rows that pass the filter and the condition.
    pub(super) selected: BooleanBuffer,
    /// The values of the expression, if there is one.
    pub(super) values: Option<ArrayRef>,
    /// Whether each run but the last has failed.
    pub(super) failed: BooleanArray,
}

impl Computation {
    /// Compiles the expressions of `key` for the rows that `source` returns.
    pub(super) fn new(
        key: StateKey,
        source: &ScanRequest,
        evaluator: Evaluator,
    ) -> Result<Computation> {
        let bind = |expression: &RowExpression| BoundExpression::new(expression, source, evaluator);
        Ok(Computation {
            condition: key.condition.as_deref().map(bind).transpose()?,
            argument: key.expression.as_deref().map(bind).transpose()?,
            has_open_run_failed: false,
            key,
        })
    }

    /// Computes the `selected` rows. The first of the `runs` continues the last of the previous call.
    pub(super) fn add_runs(
        &mut self,
        rows: &RecordBatch,
        mut selected: BooleanBuffer,
        runs: &[Range<usize>],
    ) -> ComputedRows {
        let mut failed = vec![false; runs.len()];
        failed[0] = self.has_open_run_failed;

        if let Some(condition) = &self.condition {
            let flags = condition.evaluate(rows, &selected, runs, &mut failed);
            let is_true = flags.as_boolean().values() & &valid_rows(&flags);
            selected = &selected & &is_true;
        }
        let argument = self.argument.as_ref();
        let values = argument.map(|argument| argument.evaluate(rows, &selected, runs, &mut failed));

        self.has_open_run_failed = failed.pop() == Some(true);
        ComputedRows {
            selected,
            values,
            failed: failed.into(),
        }
    }
}

/// An expression with the positions of its inputs among the source rows.
struct BoundExpression {
    compiled: CompiledExpression,
    inputs: Vec<usize>,
    /// The inputs that every selected row must have.
    required: Vec<usize>,
    data_type: DataType,
}

impl BoundExpression {
    fn new(
        expression: &RowExpression,
        source: &ScanRequest,
        evaluator: Evaluator,
    ) -> Result<BoundExpression> {
        let table = &source.table;
        let mut inputs = Vec::new();
        let mut required = Vec::new();
        for input in &expression.text.inputs {
            let wanted = input.column.map_or(ScanColumn::Time, ScanColumn::Column);
            let position = source.projection.iter().position(|other| *other == wanted);
            let position = position.expect("the source request has the inputs of each expression");
            let column = input.column.and_then(|id| table.column_by_id(id));
            inputs.push(position);
            if expression.needs_all_fields && column.is_some_and(|column| !column.is_tag()) {
                required.push(position);
            }
        }

        Ok(BoundExpression {
            compiled: (evaluator.0)(expression, table)?,
            inputs,
            required,
            data_type: arrow_type(expression.value_type(table)),
        })
    }

    /// Returns the values for the `selected` rows, and marks the runs that have `failed`. The values
    /// of such a run are arbitrary.
    fn evaluate(
        &self,
        rows: &RecordBatch,
        selected: &BooleanBuffer,
        runs: &[Range<usize>],
        failed: &mut [bool],
    ) -> ArrayRef {
        let run_of = |row: usize| runs.partition_point(|run| run.end <= row);
        for &input in &self.required {
            let lacking = selected & &!&valid_rows(rows.column(input));
            for row in lacking.set_indices() {
                failed[run_of(row)] = true;
            }
        }

        let inputs = rows.project(&self.inputs).expect("the inputs are columns");
        let nulls = |count: usize| new_null_array(&self.data_type, count);
        let evaluate = |start: usize, count: usize| {
            let selected = BooleanArray::new(selected.slice(start, count), None);
            if selected.true_count() == 0 {
                return Some(nulls(count));
            }
            (self.compiled)(&inputs.slice(start, count), &selected)
        };

        // Halve the step until it is one failing row, skip the rest of its run, and double it again.
        let mut parts = Vec::new();
        let mut start = 0;
        let mut step = rows.num_rows();
        while start < rows.num_rows() {
            let count = step.min(rows.num_rows() - start);
            let part = match evaluate(start, count) {
                Some(values) => {
                    step = 2 * count;
                    values
                }
                None if count > 1 => {
                    step = count / 2;
                    continue;
                }
                None => {
                    let run = run_of(start);
                    failed[run] = true;
                    nulls(runs[run].end - start)
                }
            };
            start += part.len();
            parts.push(part);
        }

        match &parts[..] {
            [] => nulls(0),
            [whole] => whole.clone(),
            _ => {
                let parts: Vec<&dyn Array> = parts.iter().map(AsRef::as_ref).collect();
                concat(&parts).expect("all results have the type of the expression")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::Int64Array;
    use arrow::datatypes::Int64Type;
    use model::view::StateKind;
    use proptest::prelude::*;

    use super::*;

    /// Returns the computation of `12 / x`, which also fails for more than five rows at once.
    fn division() -> Computation {
        let divide = |inputs: &RecordBatch, selected: &BooleanArray| {
            let divisors = inputs.column(0).as_primitive::<Int64Type>().values().iter();
            let quotient = |(divisor, is_selected): (&i64, bool)| {
                12_i64.checked_div(if is_selected { *divisor } else { 1 })
            };
            let quotients: Option<Vec<i64>> =
                divisors.zip(selected.values()).map(quotient).collect();
            let quotients = quotients.filter(|quotients| quotients.len() <= 5)?;
            Some(Arc::new(Int64Array::from(quotients)) as ArrayRef)
        };
        Computation {
            key: StateKey {
                kind: StateKind::Failures,
                ..StateKey::ROWS
            },
            condition: None,
            argument: Some(BoundExpression {
                compiled: Box::new(divide),
                inputs: vec![0],
                required: Vec::new(),
                data_type: DataType::Int64,
            }),
            has_open_run_failed: false,
        }
    }

    proptest! {
        #[test]
        fn only_runs_with_a_selected_failing_row_fail(
            runs in prop::collection::vec(prop::collection::vec((0i64..9, any::<bool>()), 1..9), 1..9),
            batch_rows in 1usize..30,
        ) {
            let numbered = runs.iter().enumerate();
            let rows = numbered.flat_map(|(run, rows)| rows.iter().map(move |row| (run, row.0, row.1)));
            let rows: Vec<(usize, i64, bool)> = rows.collect();
            let expected: Vec<bool> = runs.iter().map(|rows| rows.contains(&(0, true))).collect();

            let mut computation = division();
            let mut failed = Vec::new();
            let mut open = 0;
            for batch in rows.chunks(batch_rows) {
                let mut ranges = Vec::from_iter((batch[0].0 != open).then_some(0..0));
                for run in batch.chunk_by(|a, b| a.0 == b.0) {
                    let start = ranges.last().map_or(0, |range| range.end);
                    ranges.push(start..start + run.len());
                    open = run[0].0;
                }
                let divisors = Int64Array::from_iter_values(batch.iter().map(|row| row.1));
                let inputs = RecordBatch::try_from_iter([("x", Arc::new(divisors) as ArrayRef)]);
                let selected = batch.iter().map(|row| row.2).collect();

                let computed = computation.add_runs(&inputs.unwrap(), selected, &ranges);
                failed.extend(computed.failed.values());
                let values = computed.values.unwrap();
                for (row, value) in batch.iter().zip(values.as_primitive::<Int64Type>()) {
                    if row.2 && !expected[row.0] {
                        prop_assert_eq!(value, Some(12 / row.1));
                    }
                }
            }
            failed.push(computation.has_open_run_failed);
            prop_assert_eq!(failed, expected);
        }
    }
}
