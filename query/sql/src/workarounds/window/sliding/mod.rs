//! Sliding-window aggregates that depend only on the rows in the frame.
//!
//! DataFusion 55.2 subtracts each value that leaves the frame (datafusion-functions-aggregate,
//! `retract_batch`), and rejects aggregates that cannot do so. The rounding error makes `stddev`
//! NaN for a steady sensor, and one outlier corrupts all later rows:
//!
//! ```sql
//! SELECT round(stddev(x) OVER (ROWS 2 PRECEDING), 1)
//! FROM (VALUES (20.1), (23.7), (21.3), (20.2), (20.2), (20.2), (20.2)) t(x)
//! -- correct: NULL; 2.5; 1.8; 1.8; 0.6; 0.0; 0.0
//! -- stock: NULL; 2.5; 1.8; 1.8; 0.6; NaN; NaN
//! ```
//!
//! This module never subtracts. It uses the two-stacks algorithm (Tangwongsan, Hirzel and
//! Schneider, "Sliding-window aggregation algorithms", 2017).

mod bits;
mod sums;

use std::fmt::Debug;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, ScalarValue, not_impl_err};
use datafusion::logical_expr::Accumulator;
use datafusion::logical_expr::function::AccumulatorArgs;

use crate::workarounds::PartialAggregate;
use crate::workarounds::aggregate::variance;

/// Returns a sliding accumulator for `function`, or `None` if it is not implemented here.
pub(crate) fn sliding_accumulator(
    function: &str,
    args: &AccumulatorArgs<'_>,
) -> Option<Box<dyn Accumulator>> {
    let data_type = args.return_field.data_type();
    match data_type {
        _ if args.is_distinct => None,
        DataType::Float64 => {
            let float = |value| Ok(ScalarValue::Float64(value));
            let sums = sums::finalizer_by_name(function)
                .map(|value| TwoStacksAccumulator::boxed(move |total| float(total.map(value))));
            sums.or_else(|| {
                variance::statistic_by_name(function).map(|value| {
                    TwoStacksAccumulator::boxed(move |total| float(total.and_then(value)))
                })
            })
        }
        _ if data_type.is_integer() || *data_type == DataType::Boolean => {
            let value = bits::finalizer_by_name(function)?;
            let data_type = data_type.clone();
            Some(TwoStacksAccumulator::boxed(move |total| {
                bits::to_scalar(total.map(value), &data_type)
            }))
        }
        _ => None,
    }
}

fn merge_optional<S: PartialAggregate>(first: Option<S>, other: S) -> S {
    first.map_or(other, |first| first.merge(other))
}

/// Two-stacks accumulator for one aggregate over one sliding frame.
struct TwoStacksAccumulator<S, V> {
    /// Computes the result. Receives `None` if no row in the frame contributes.
    finalize: V,
    /// Stack of older rows, with the oldest on top. Each entry aggregates its row and all entries
    /// below it.
    older: Vec<S>,
    /// Newer rows in arrival order. `newer_total` is their aggregate.
    newer: Vec<S>,
    newer_total: Option<S>,
}

impl<S: PartialAggregate, V: Fn(Option<S>) -> Result<ScalarValue> + Send + Sync + 'static>
    TwoStacksAccumulator<S, V>
{
    fn boxed(finalize: V) -> Box<dyn Accumulator> {
        Box::new(TwoStacksAccumulator {
            finalize,
            older: Vec::new(),
            newer: Vec::new(),
            newer_total: None,
        })
    }

    fn drop_oldest(&mut self) {
        if self.older.is_empty() {
            for row in self.newer.drain(..).rev() {
                self.older
                    .push(merge_optional(self.older.last().copied(), row));
            }
            self.newer_total = None;
        }
        self.older.pop();
    }
}

impl<S, V> Debug for TwoStacksAccumulator<S, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Frame({} rows)", self.older.len() + self.newer.len())
    }
}

impl<S: PartialAggregate, V: Fn(Option<S>) -> Result<ScalarValue> + Send + Sync + 'static>
    Accumulator for TwoStacksAccumulator<S, V>
{
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        S::for_each_row(values, |row| {
            self.newer.push(row);
            self.newer_total = Some(merge_optional(self.newer_total, row));
        })
    }

    /// Rows leave the frame in arrival order.
    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        S::for_each_row(values, |_| self.drop_oldest())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let older_total = self.older.last().copied();
        (self.finalize)(
            self.newer_total
                .map(|newer| merge_optional(older_total, newer))
                .or(older_total),
        )
    }

    fn size(&self) -> usize {
        size_of_val(self) + (self.older.capacity() + self.newer.capacity()) * size_of::<S>()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        not_impl_err!("a sliding window accumulator has no partial state")
    }

    fn merge_batch(&mut self, _states: &[ArrayRef]) -> Result<()> {
        not_impl_err!("a sliding window accumulator has no partial state")
    }
}
