//! The accumulators of all calls of an aggregate.

use datafusion::arrow::array::{ArrayRef, AsArray, BooleanArray};
use datafusion::common::Result;
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateInputMode};
use sql::runs::{self, Runs};

use super::arguments::{Argument, Evaluate};
use super::distinct::{distinct_rows, ignores_repeats};
use super::encoded_runs::decode;

/// One call of an aggregate function.
struct Call {
    /// The arguments, followed by the keys of `ORDER BY`.
    arguments: Vec<Argument>,
    filter: Option<Argument>,
    is_distinct: bool,
    accumulator: Box<dyn GroupsAccumulator>,
}

impl Call {
    fn update(
        &mut self,
        mut arguments: Vec<ArrayRef>,
        runs: &Runs,
        filter: Option<&BooleanArray>,
    ) -> Result<()> {
        for (position, argument) in arguments.iter_mut().enumerate() {
            if !runs::accepts_encoded(self.accumulator.as_ref(), position) {
                *argument = decode(argument, None)?;
            }
        }
        runs::update(self.accumulator.as_mut(), &arguments, runs, filter)
    }

    fn update_distinct(
        &mut self,
        arguments: &[ArrayRef],
        runs: &Runs,
        filter: Option<&BooleanArray>,
    ) -> Result<()> {
        let (rows, runs) = distinct_rows(arguments, filter, runs)?;
        let arguments = arguments.iter().map(|column| decode(column, Some(&rows)));
        let arguments = arguments.collect::<Result<Vec<ArrayRef>>>()?;
        if filter.is_none() {
            return runs::update(self.accumulator.as_mut(), &arguments, &runs, None);
        }

        // Without a filter, DataFusion's accumulators assume that each new group has a row.
        let all_rows = BooleanArray::from(vec![true; rows.len()]);
        let groups = runs.row_groups();
        self.accumulator
            .update_batch(&arguments, groups, Some(&all_rows), runs.total_groups())
    }
}

/// The states of all groups.
pub(super) struct Accumulators {
    calls: Vec<Call>,
}

impl Accumulators {
    /// With `allows_counts`, the state of a percentile counts repeated values.
    pub(super) fn new(aggregate: &AggregateExec, allows_counts: bool) -> Result<Accumulators> {
        let schema = aggregate.input().schema();
        let reads_rows = aggregate.mode().input_mode() == AggregateInputMode::Raw;
        let mut calls = Vec::new();
        for (call, filter) in aggregate.aggr_expr().iter().zip(aggregate.filter_expr()) {
            let sort_keys = call.order_bys().iter().map(|key| key.expr.clone());
            let arguments = call.expressions().into_iter().chain(sort_keys);
            calls.push(Call {
                arguments: arguments
                    .filter(|_| reads_rows)
                    .map(|argument| Argument::new(argument, &schema))
                    .collect(),
                filter: filter
                    .clone()
                    .filter(|_| reads_rows)
                    .map(|filter| Argument::new(filter, &schema)),
                is_distinct: ignores_repeats(call),
                accumulator: runs::create_accumulator(call, allows_counts)?,
            });
        }
        Ok(Accumulators { calls })
    }

    /// Returns whether no accumulator needs a group number for each row.
    pub(super) fn all_take_runs(&self) -> bool {
        let takes_runs = |call: &Call| runs::takes_runs(call.accumulator.as_ref());
        self.calls.iter().all(takes_runs)
    }

    /// Adds the rows of one batch, over which `evaluate` evaluates expressions.
    pub(super) fn update(&mut self, runs: &Runs, evaluate: &mut Evaluate<'_>) -> Result<()> {
        for call in &mut self.calls {
            let arguments = call.arguments.iter_mut();
            let arguments = arguments.map(|argument| argument.evaluate(runs.rows(), evaluate));
            let arguments = arguments.collect::<Result<Vec<ArrayRef>>>()?;
            let filter = match &mut call.filter {
                Some(filter) => Some(filter.evaluate(runs.rows(), evaluate)?),
                None => None,
            };
            let filter = filter.as_ref().map(|filter| filter.as_boolean());

            if call.is_distinct {
                call.update_distinct(&arguments, runs, filter)?;
            } else {
                call.update(arguments, runs, filter)?;
            }
        }
        Ok(())
    }

    /// Merges the columns of partial `states` into the `groups` of their rows, which are less than
    /// `total_groups`.
    pub(super) fn merge(
        &mut self,
        aggregate: &AggregateExec,
        mut states: &[ArrayRef],
        groups: &[usize],
        total_groups: usize,
    ) -> Result<()> {
        for (call, function) in self.calls.iter_mut().zip(aggregate.aggr_expr()) {
            let (own, rest) = states.split_at(function.state_fields()?.len());
            call.accumulator.merge_batch(own, groups, total_groups)?;
            states = rest;
        }
        Ok(())
    }

    /// Returns the allocated memory in bytes.
    pub(super) fn size(&self) -> usize {
        self.calls.iter().map(|call| call.accumulator.size()).sum()
    }

    /// Removes groups and returns the columns of their partial states.
    pub(super) fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let mut columns = Vec::new();
        for call in &mut self.calls {
            columns.extend(call.accumulator.state(emit_to)?);
        }
        Ok(columns)
    }

    /// Removes groups and returns the results of each call.
    pub(super) fn evaluate(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let calls = self.calls.iter_mut();
        calls
            .map(|call| call.accumulator.evaluate(emit_to))
            .collect()
    }
}
