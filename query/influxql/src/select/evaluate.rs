//! Turns the input rows of one series into its result rows.
//!
//! A raw query is evaluated piece by piece. With calls, the results of the series are held until it
//! ends; they are then filled, transformed and joined by time.

use query::Result;
use sql::runtime::cancel::check_current;

use super::reduce::{Point, Reducer};
use super::transform::{apply, fill, fill_value};
use crate::plan::{Aggregate, Call, Plan};
use crate::series::{Row, SeriesKey};
use crate::syntax::{Fill, Kind, Value};

/// Number of rows between two checks of the deadline and the memory limit.
const CHECK_INTERVAL: usize = 1_024;

/// The state of one series.
pub(super) struct SeriesEvaluator {
    pub key: SeriesKey,
    /// One for each call.
    reducers: Vec<Reducer>,
    /// Number of result rows so far, before `LIMIT` and `OFFSET`.
    row_count: usize,
    /// The latest value of every input and of every call, for `fill(previous)`.
    previous_inputs: Vec<Value>,
    previous_calls: Vec<Value>,
}

impl SeriesEvaluator {
    pub(super) fn new(plan: &Plan, key: SeriesKey) -> SeriesEvaluator {
        SeriesEvaluator {
            key,
            reducers: plan.calls.iter().map(|_| Reducer::default()).collect(),
            row_count: 0,
            previous_inputs: Vec::new(),
            previous_calls: Vec::new(),
        }
    }

    /// Consumes input rows, and returns the result rows that are complete.
    pub(super) fn push(&mut self, plan: &Plan, rows: Vec<Row>) -> Result<Vec<Row>> {
        if plan.inputs.iter().all(|input| input.kind.is_none()) {
            return Ok(Vec::new());
        }
        if plan.calls.is_empty() {
            let rows = rows.into_iter();
            return Ok(rows
                .filter_map(|row| self.project(plan, row, Vec::new()))
                .collect());
        }

        let is_aggregated = plan.aggregates_in_sql();
        let read_range = plan.read_range();
        for (index, (call, reducer)) in plan.calls.iter().zip(&mut self.reducers).enumerate() {
            let (value_index, first_input) = if is_aggregated {
                (index, plan.calls.len())
            } else {
                (call.input, 0)
            };
            // Rows that were read for the lookback of another call are not part of this one.
            let range = plan.timeline.read_range(call.lookback);
            let takes_all = is_aggregated || range == read_range;
            let aggregate = pending_aggregate(is_aggregated, call);

            for (position, row) in rows.iter().enumerate() {
                if position.is_multiple_of(CHECK_INTERVAL) {
                    check_current()?;
                }
                let value = &row.values[value_index];
                if !value.is_null() && (takes_all || range.contains(row.time)) {
                    let mut point = Point::new(row.time, value.clone());
                    if plan.returns_inputs {
                        point.inputs = row.values[first_input..].to_vec();
                    }
                    reducer.push(plan, aggregate, point);
                }
            }
        }

        Ok(Vec::new())
    }

    /// Returns the remaining result rows.
    pub(super) fn finish(&mut self, plan: &Plan) -> Result<Vec<Row>> {
        let is_aggregated = plan.aggregates_in_sql();
        let mut columns = Vec::with_capacity(plan.calls.len());
        for (call, reducer) in plan.calls.iter().zip(std::mem::take(&mut self.reducers)) {
            let points = reducer.finish(plan, pending_aggregate(is_aggregated, call));
            let mut points = fill(plan, call, points)?;
            for transform in &call.transforms {
                points = apply(*transform, points);
            }
            columns.push(points.into_iter().peekable());
            check_current()?;
        }

        let mut rows = Vec::new();
        while self.row_count < plan.rows.end() {
            let times = columns
                .iter_mut()
                .filter_map(|c| c.peek().map(|point| point.time));
            let Some(time) = times.min_by(|left, right| plan.timeline.order(*left, *right)) else {
                break;
            };

            let mut inputs = Vec::new();
            let mut calls = Vec::with_capacity(columns.len());
            for column in &mut columns {
                match column.next_if(|point| point.time == time) {
                    Some(point) => {
                        calls.push(point.value);
                        inputs = point.inputs;
                    }
                    None => calls.push(Value::Null),
                }
            }
            if plan.returns_inputs {
                inputs.resize(plan.inputs.len(), Value::Null);
            }

            rows.extend(self.project(
                plan,
                Row {
                    time,
                    values: inputs,
                },
                calls,
            ));
            if self.row_count.is_multiple_of(CHECK_INTERVAL) {
                check_current()?;
            }
        }

        Ok(rows)
    }

    /// Computes the result columns of one row. Returns `None` if `LIMIT` or `OFFSET` excludes it.
    fn project(&mut self, plan: &Plan, mut row: Row, mut calls: Vec<Value>) -> Option<Row> {
        let input_kinds = plan.inputs.iter().map(|input| input.kind);
        replace_nulls(
            &plan.fill,
            &mut row.values,
            input_kinds,
            &mut self.previous_inputs,
        );
        let call_kinds = plan.calls.iter().map(Call::kind);
        replace_nulls(&plan.fill, &mut calls, call_kinds, &mut self.previous_calls);

        self.row_count += 1;
        if !plan.rows.contains(self.row_count - 1) {
            return None;
        }

        let values = plan
            .outputs
            .iter()
            .map(|output| match output.evaluate(&row.values, &calls) {
                Value::Float(value) if !value.is_finite() => Value::Null,
                value => value,
            });
        Some(Row {
            time: row.time,
            values: values.collect(),
        })
    }
}

/// Returns the call's aggregate unless SQL has computed it.
fn pending_aggregate(is_aggregated: bool, call: &Call) -> Option<&Aggregate> {
    call.aggregate.as_ref().filter(|_| !is_aggregated)
}

/// Applies `fill(number)` or `fill(previous)` to the columns that have no value in a row. InfluxDB
/// does this in every query, even without time buckets.
fn replace_nulls(
    fill: &Fill,
    values: &mut [Value],
    kinds: impl Iterator<Item = Option<Kind>>,
    previous: &mut Vec<Value>,
) {
    match fill {
        Fill::Number(number) => {
            for (value, kind) in values.iter_mut().zip(kinds) {
                if value.is_null() {
                    *value = fill_value(number, kind);
                }
            }
        }
        Fill::Previous => {
            previous.resize(values.len(), Value::Null);
            for (value, previous) in values.iter_mut().zip(previous) {
                if value.is_null() {
                    *value = previous.clone();
                } else {
                    *previous = value.clone();
                }
            }
        }
        Fill::Null | Fill::None | Fill::Linear => {}
    }
}
