//! Variances, correlations and trends over a frame that moves, of nothing but what is in the frame.
//!
//! DataFusion's take off what leaves it (datafusion-functions-aggregate 55.2, `retract_batch`). What rounding leaves behind makes `stddev`
//! NaN where a sensor stands still, and one value that was far off spoils all later rows. Here nothing is ever taken off: the frame is two
//! stacks, and the moments of both are put together (Tangwongsan, Hirzel and Schneider, "Sliding-window aggregation algorithms", 2017).

use datafusion::arrow::array::{ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type};
use datafusion::common::{Result, ScalarValue, not_impl_err};
use datafusion::logical_expr::Accumulator;

/// Of some pairs (y, x); a function of one value has it as both.
#[derive(Clone, Copy, Debug, Default)]
struct Moments {
    count: f64,
    mean_y: f64,
    mean_x: f64,
    /// Sums of the products of the distances from the means.
    yy: f64,
    xx: f64,
    xy: f64,
}

impl Moments {
    fn of((y, x): (f64, f64)) -> Moments {
        // Of what is no finite number no distance is known.
        let none = |value: f64| if value.is_finite() { 0.0 } else { f64::NAN };
        Moments { count: 1.0, mean_y: y, mean_x: x, yy: none(y), xx: none(x), xy: none(y) + none(x) }
    }

    /// Those of the pairs of both (Chan, Golub and LeVeque, 1979).
    fn and(self, other: Moments) -> Moments {
        if self.count == 0.0 || other.count == 0.0 {
            return if self.count == 0.0 { other } else { self };
        }
        let count = self.count + other.count;
        let (y, x, share) = (other.mean_y - self.mean_y, other.mean_x - self.mean_x, other.count / count);
        let weight = self.count * share;
        Moments {
            count,
            mean_y: self.mean_y + y * share,
            mean_x: self.mean_x + x * share,
            yy: self.yy + other.yy + y * y * weight,
            xx: self.xx + other.xx + x * x * weight,
            xy: self.xy + other.xy + x * y * weight,
        }
    }
}

/// One such function over one frame.
#[derive(Debug)]
pub(crate) struct MovingMoments {
    /// Of at least one pair; `None` is NULL.
    value: fn(Moments) -> Option<f64>,
    /// The older pairs, the oldest last: the moments of each and of all before it here.
    older: Vec<Moments>,
    /// The newer ones as they came, and their moments.
    newer: Vec<(f64, f64)>,
    of_newer: Moments,
}

impl MovingMoments {
    /// For the function of this name, if it is one of these.
    pub(crate) fn named(function: &str) -> Option<MovingMoments> {
        let value: fn(Moments) -> Option<f64> = match function {
            "var" | "covar_samp" => |m| (m.count > 1.0).then(|| m.xy / (m.count - 1.0)),
            "var_pop" | "covar_pop" => |m| Some(m.xy / m.count),
            "stddev" => |m| (m.count > 1.0).then(|| (m.xx / (m.count - 1.0)).sqrt()),
            "stddev_pop" => |m| Some((m.xx / m.count).sqrt()),
            "corr" => |m| (m.xx != 0.0 && m.yy != 0.0).then(|| m.xy / m.xx.sqrt() / m.yy.sqrt()),
            "regr_r2" => |m| (m.xx != 0.0 && m.yy != 0.0).then(|| m.xy / m.xx * (m.xy / m.yy)),
            "regr_slope" => |m| (m.xx != 0.0).then(|| m.xy / m.xx),
            "regr_intercept" => |m| (m.xx != 0.0).then(|| m.mean_y - m.xy / m.xx * m.mean_x),
            "regr_avgy" => |m| Some(m.mean_y),
            "regr_avgx" => |m| Some(m.mean_x),
            "regr_syy" => |m| Some(m.yy),
            "regr_sxx" => |m| Some(m.xx),
            "regr_sxy" => |m| Some(m.xy),
            _ => return None,
        };
        Some(MovingMoments { value, older: Vec::new(), newer: Vec::new(), of_newer: Moments::default() })
    }

    fn drop_oldest(&mut self) {
        if self.older.is_empty() {
            let mut all = Moments::default();
            self.older.extend(self.newer.drain(..).rev().map(|pair| {
                all = all.and(Moments::of(pair));
                all
            }));
            self.of_newer = Moments::default();
        }
        self.older.pop();
    }
}

/// Calls `each` with the pairs of these rows in which nothing is NULL.
fn for_pairs(values: &[ArrayRef], each: impl FnMut((f64, f64))) -> Result<()> {
    let (y, x) = (cast(&values[0], &DataType::Float64)?, cast(&values[values.len() - 1], &DataType::Float64)?);
    y.as_primitive::<Float64Type>().iter().zip(x.as_primitive::<Float64Type>()).filter_map(|(y, x)| y.zip(x)).for_each(each);
    Ok(())
}

impl Accumulator for MovingMoments {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for_pairs(values, |pair| {
            self.newer.push(pair);
            self.of_newer = self.of_newer.and(Moments::of(pair));
        })
    }

    /// Rows leave a frame in the order in which they came.
    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for_pairs(values, |_| self.drop_oldest())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let all = self.older.last().copied().unwrap_or_default().and(self.of_newer);
        Ok(ScalarValue::Float64(Some(all).filter(|all| all.count > 0.0).and_then(self.value)))
    }

    fn size(&self) -> usize {
        size_of_val(self) + self.older.capacity() * size_of::<Moments>() + self.newer.capacity() * size_of::<(f64, f64)>()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        not_impl_err!("a frame is in one place")
    }

    fn merge_batch(&mut self, _states: &[ArrayRef]) -> Result<()> {
        not_impl_err!("a frame is in one place")
    }
}
