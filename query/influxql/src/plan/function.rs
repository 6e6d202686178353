//! The functions of InfluxQL: their names, arguments and types.

use model::time::SECOND;
use query::{Error, Result};

use crate::syntax::{Expr, Kind, Value};

/// A function of one column: `transform(…(aggregate(input)))`.
#[derive(Debug, PartialEq)]
pub(crate) struct Call {
    /// Index of the argument in the plan's inputs.
    pub input: usize,
    /// `None` if the transforms apply to the points themselves.
    pub aggregate: Option<Aggregate>,
    /// Type of the aggregate's result; `None` if the input does not exist.
    pub aggregate_kind: Option<Kind>,
    /// The transforms, innermost first.
    pub transforms: Vec<Transform>,
    /// Number of buckets that the call reads before the first one that it returns.
    pub lookback: i64,
}

impl Call {
    /// Returns the type of the result.
    pub(crate) fn kind(&self) -> Option<Kind> {
        let transforms = self.transforms.iter();
        Some(transforms.fold(self.aggregate_kind?, |kind, t| t.result_kind(kind)))
    }

    /// Returns whether the result consists of points of the input.
    pub(crate) fn is_selector(&self) -> bool {
        self.transforms.is_empty() && self.aggregate.as_ref().is_some_and(Aggregate::is_selector)
    }
}

/// A function that reduces the points of each bucket.
#[derive(Debug, PartialEq)]
pub(crate) enum Aggregate {
    Count,
    CountDistinct,
    Sum,
    Mean,
    Median,
    Spread,
    Stddev,
    Mode,
    Distinct,
    /// The area under the curve, per this many nanoseconds.
    Integral(i64),
    First,
    Last,
    Min,
    Max,
    /// The value at this percentage, by the nearest-rank method.
    Percentile(f64),
    /// `top` or `bottom`.
    Extremes {
        is_top: bool,
        count: usize,
        /// Inputs of which each combination of values contributes at most one point.
        distinct_by: Vec<usize>,
    },
}

impl Aggregate {
    /// Parses a call, apart from its first argument and the columns of `top` and `bottom`.
    pub(super) fn parse(name: &str, options: &[Expr]) -> Result<Aggregate> {
        let aggregate = match name {
            "count" => Aggregate::Count,
            "sum" => Aggregate::Sum,
            "mean" => Aggregate::Mean,
            "median" => Aggregate::Median,
            "spread" => Aggregate::Spread,
            "stddev" => Aggregate::Stddev,
            "mode" => Aggregate::Mode,
            "distinct" => Aggregate::Distinct,
            "first" => Aggregate::First,
            "last" => Aggregate::Last,
            "min" => Aggregate::Min,
            "max" => Aggregate::Max,
            "integral" => return Ok(Aggregate::Integral(unit(name, options, SECOND)?)),
            "percentile" => {
                let percent = match options {
                    [Expr::Literal(value)] => value.as_f64(),
                    _ => None,
                };
                let percent = percent.filter(|percent| (0.0..=100.0).contains(percent));
                return percent
                    .map(Aggregate::Percentile)
                    .ok_or_else(|| invalid_arguments(name, "field, N) with N from 0 to 100"));
            }
            "top" | "bottom" => {
                let usage = "field, [tag, …] N) with N at least 1";
                return Ok(Aggregate::Extremes {
                    is_top: name == "top",
                    count: count(options.last(), 1)
                        .ok_or_else(|| invalid_arguments(name, usage))?,
                    distinct_by: Vec::new(),
                });
            }
            _ => return Err(unsupported_function(name)),
        };

        if options.is_empty() {
            Ok(aggregate)
        } else {
            Err(invalid_arguments(name, "field)"))
        }
    }

    pub(crate) fn is_selector(&self) -> bool {
        use Aggregate::{Extremes, First, Last, Max, Min, Percentile};
        matches!(
            self,
            First | Last | Min | Max | Percentile(_) | Extremes { .. }
        )
    }

    /// Returns whether the function has one result per bucket that depends only on that bucket.
    /// Only those are filled.
    pub(crate) fn is_per_bucket(&self) -> bool {
        use Aggregate::{Distinct, Extremes, Integral};
        !matches!(self, Distinct | Integral(_) | Extremes { .. })
    }

    pub(super) fn result_kind(&self, input: Kind) -> Kind {
        match self {
            Aggregate::Count | Aggregate::CountDistinct => Kind::Integer,
            Aggregate::Mean | Aggregate::Median | Aggregate::Stddev | Aggregate::Integral(_) => {
                Kind::Float
            }
            _ => input,
        }
    }
}

/// A function of consecutive points. Units are in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Transform {
    Derivative { unit: i64, is_non_negative: bool },
    Difference { is_non_negative: bool },
    Elapsed { unit: i64 },
    MovingAverage { points: usize },
    CumulativeSum,
}

impl Transform {
    /// Parses a call, apart from its first argument. Returns `None` if `name` is not a transform.
    /// `bucket_width` is the default unit of a derivative.
    pub(super) fn parse(
        name: &str,
        options: &[Expr],
        bucket_width: Option<i64>,
    ) -> Result<Option<Transform>> {
        let is_non_negative = name.starts_with("non_negative_");
        Ok(Some(match name {
            "derivative" | "non_negative_derivative" => Transform::Derivative {
                unit: unit(name, options, bucket_width.unwrap_or(SECOND))?,
                is_non_negative,
            },
            "elapsed" => Transform::Elapsed {
                unit: unit(name, options, 1)?,
            },
            "moving_average" => Transform::MovingAverage {
                points: count(options.first().filter(|_| options.len() == 1), 2)
                    .ok_or_else(|| invalid_arguments(name, "field, N) with N at least 2"))?,
            },
            "difference" | "non_negative_difference" | "cumulative_sum" if !options.is_empty() => {
                return Err(invalid_arguments(name, "field)"));
            }
            "difference" | "non_negative_difference" => Transform::Difference { is_non_negative },
            "cumulative_sum" => Transform::CumulativeSum,
            _ => return Ok(None),
        }))
    }

    fn result_kind(self, input: Kind) -> Kind {
        match self {
            Transform::Derivative { .. } | Transform::MovingAverage { .. } => Kind::Float,
            Transform::Difference { .. } | Transform::CumulativeSum => input.combine(input),
            Transform::Elapsed { .. } => Kind::Integer,
        }
    }
}

/// Returns the number of buckets that `expr` reads before the first one that it returns: one for
/// each nested transform that compares neighbours, even for a wider moving average.
pub(super) fn lookback(expr: &Expr) -> i64 {
    match expr {
        Expr::Binary(_, left, right) => lookback(left).max(lookback(right)),
        Expr::Call(name, arguments) => {
            let inner = arguments.iter().map(lookback).max().unwrap_or(0);
            match Transform::parse(name, arguments.get(1..).unwrap_or_default(), None) {
                Ok(None | Some(Transform::CumulativeSum)) | Err(_) => inner,
                Ok(Some(_)) => 1 + inner,
            }
        }
        _ => 0,
    }
}

/// Returns whether the function `name` accepts a first argument of type `kind`.
pub(super) fn accepts(name: &str, kind: Kind) -> bool {
    match name {
        "count" | "first" | "last" | "distinct" | "elapsed" | "mode" => true,
        "min" | "max" => kind.is_numeric() || kind == Kind::Boolean,
        "&" | "|" | "^" => matches!(kind, Kind::Integer | Kind::Unsigned | Kind::Boolean),
        _ => kind.is_numeric(),
    }
}

/// Parses the optional duration that follows a function's first argument.
fn unit(name: &str, options: &[Expr], default: i64) -> Result<i64> {
    match options {
        [] => Ok(default),
        [Expr::Duration(unit)] if *unit > 0 => Ok(*unit),
        _ => Err(invalid_arguments(name, "field[, duration])")),
    }
}

fn count(argument: Option<&Expr>, minimum: i64) -> Option<usize> {
    match argument? {
        Expr::Literal(Value::Integer(count)) if *count >= minimum => usize::try_from(*count).ok(),
        _ => None,
    }
}

/// Returns the error for a malformed call. `usage` continues after the opening parenthesis.
pub(super) fn invalid_arguments(name: &str, usage: &str) -> Error {
    Error::sql(format!("invalid arguments for {name}: use {name}({usage}"))
}

fn unsupported_function(name: &str) -> Error {
    Error::sql(format!(
        "function {name:.40}() is not supported in InfluxQL: see docs/reference/influxql.md for \
         the supported functions, or use SQL"
    ))
}
