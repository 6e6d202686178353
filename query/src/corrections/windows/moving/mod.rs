//! Aggregates over a frame that moves, of nothing but what is in the frame.
//!
//! DataFusion's take off what leaves it (datafusion-functions-aggregate 55.2, `retract_batch`), and those that cannot are refused. What rounding
//! leaves behind makes `stddev` NaN where a sensor stands still, and a value that was far off spoils all later rows. Here nothing is ever taken
//! off: the frame is two stacks, and what is known of both is put together (Tangwongsan, Hirzel and Schneider, "Sliding-window aggregation
//! algorithms", 2017).

mod bits;
mod sums;

use std::fmt::Debug;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, ScalarValue, not_impl_err};
use datafusion::logical_expr::Accumulator;
use datafusion::logical_expr::function::AccumulatorArgs;

use crate::corrections::aggregates::moments;

/// For the function of this name, if it is one of these.
pub(crate) fn accumulator(function: &str, args: &AccumulatorArgs<'_>) -> Option<Box<dyn Accumulator>> {
    let kind = args.return_field.data_type();
    match kind {
        _ if args.is_distinct => None,
        DataType::Float64 => {
            let float = |value| Ok(ScalarValue::Float64(value));
            let sums = sums::named(function).map(|value| Frame::boxed(move |all| float(all.map(value))));
            sums.or_else(|| moments::named(function).map(|value| Frame::boxed(move |all| float(all.and_then(value)))))
        }
        _ if kind.is_integer() || *kind == DataType::Boolean => {
            let (value, kind) = (bits::named(function)?, kind.clone());
            Some(Frame::boxed(move |all| bits::as_value(all.map(value), &kind)))
        }
        _ => None,
    }
}

/// What is known of one row or of several.
pub(crate) trait Summary: Copy + Debug + Send + Sync + 'static {
    /// Calls `each` for the rows of these arguments that count.
    fn of_each(values: &[ArrayRef], each: impl FnMut(Self)) -> Result<()>;

    /// Of the rows of both.
    fn and(self, other: Self) -> Self;
}

fn both<S: Summary>(one: Option<S>, other: S) -> S {
    one.map_or(other, |one| one.and(other))
}

/// One such function over one frame.
struct Frame<S, V> {
    /// Gets `None` where no row counts.
    value: V,
    /// The older rows, the oldest last: of each and of all before it here.
    older: Vec<S>,
    /// The newer ones as they came, and all of them.
    newer: Vec<S>,
    of_newer: Option<S>,
}

impl<S: Summary, V: Fn(Option<S>) -> Result<ScalarValue> + Send + Sync + 'static> Frame<S, V> {
    fn boxed(value: V) -> Box<dyn Accumulator> {
        Box::new(Frame { value, older: Vec::new(), newer: Vec::new(), of_newer: None })
    }

    fn drop_oldest(&mut self) {
        if self.older.is_empty() {
            for row in self.newer.drain(..).rev() {
                self.older.push(both(self.older.last().copied(), row));
            }
            self.of_newer = None;
        }
        self.older.pop();
    }
}

impl<S, V> Debug for Frame<S, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Frame({} rows)", self.older.len() + self.newer.len())
    }
}

impl<S: Summary, V: Fn(Option<S>) -> Result<ScalarValue> + Send + Sync + 'static> Accumulator for Frame<S, V> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        S::of_each(values, |row| {
            self.newer.push(row);
            self.of_newer = Some(both(self.of_newer, row));
        })
    }

    /// Rows leave a frame in the order in which they came.
    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        S::of_each(values, |_| self.drop_oldest())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let of_older = self.older.last().copied();
        (self.value)(self.of_newer.map(|newer| both(of_older, newer)).or(of_older))
    }

    fn size(&self) -> usize {
        size_of_val(self) + (self.older.capacity() + self.newer.capacity()) * size_of::<S>()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        not_impl_err!("a frame is in one place")
    }

    fn merge_batch(&mut self, _states: &[ArrayRef]) -> Result<()> {
        not_impl_err!("a frame is in one place")
    }
}
