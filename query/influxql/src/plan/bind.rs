//! Resolves the expressions of a `SELECT` to inputs and calls, and checks their types.
//!
//! Errors that InfluxDB also reports use its words, because users search for them.

use query::{Error, Result};

use super::fields::ranking_columns;
use super::function::{Aggregate, Call, Transform, accepts, invalid_arguments, lookback};
use super::math::Math;
use super::source::SourceColumns;
use super::term::Term;
use crate::series::Column;
use crate::syntax::{Expr, Kind, Operator, Qualifier};

/// Collects the inputs and calls of one statement.
pub(super) struct Binder<'a> {
    pub source: &'a SourceColumns,
    /// Whether the source consists of subqueries, whose tags can be aggregated like fields.
    pub reads_subqueries: bool,
    /// Width of the time buckets, which a subquery may have inherited.
    pub bucket_width: Option<i64>,
    /// Whether the statement itself has `GROUP BY time()`.
    pub groups_by_time: bool,
    pub inputs: Vec<Column>,
    pub calls: Vec<Call>,
    /// Whether a result column uses an input outside of a call.
    pub returns_inputs: bool,
}

impl Binder<'_> {
    /// Binds a result column, and returns it with its type.
    pub(super) fn output(&mut self, expr: &Expr) -> Result<(Term, Option<Kind>)> {
        match expr {
            Expr::Literal(value) => Ok((Term::Constant(value.clone()), value.kind())),
            Expr::Column(name, qualifier) => {
                self.returns_inputs = true;
                let index = self.input(name, *qualifier);
                Ok((Term::Input(index), self.inputs[index].kind))
            }
            Expr::Call(name, arguments) => match Math::from_name(name) {
                Some(function) => self.math(function, arguments),
                None => {
                    let mut call = self.call(expr, name, arguments)?;
                    call.lookback = lookback(expr);
                    let kind = call.kind();
                    Ok((Term::Call(intern(&mut self.calls, call)), kind))
                }
            },
            Expr::Binary(operator, left, right) if operator.is_arithmetic() => {
                let (left, left_kind) = self.output(left)?;
                let (right, right_kind) = self.output(right)?;
                check_type(operator.text(), left_kind)?;
                check_type(operator.text(), right_kind)?;

                let kind = left_kind
                    .zip(right_kind)
                    .map(|(left, right)| match operator {
                        Operator::Divide => Kind::Float,
                        _ if operator.is_bitwise() => left.max(right),
                        _ => left.combine(right),
                    });
                let term = Term::Binary(*operator, Box::new(left), Box::new(right));
                Ok((term, kind))
            }
            Expr::Binary(operator, ..) => Err(Error::sql(format!(
                "invalid operator {} in SELECT clause: it is intended for the WHERE clause",
                operator.text()
            ))),
            Expr::Duration(_) | Expr::Wildcard(_) | Expr::Regex(_) => Err(Error::sql(
                "unable to use a wildcard, regex or duration in this expression: name a field",
            )),
        }
    }

    /// Binds the call of a mathematical function in a result column. Strings and booleans give
    /// null, because `round(last(*))` also expands to those.
    fn math(&mut self, function: Math, arguments: &[Expr]) -> Result<(Term, Option<Kind>)> {
        function.check_argument_count(arguments.len())?;
        let mut terms = Vec::new();
        let mut result_kind = None;
        for argument in arguments {
            let (term, kind) = self.output(argument)?;
            terms.push(term);
            result_kind = result_kind.or(kind.map(|kind| function.result_kind(kind)));
        }
        Ok((Term::Math(function, terms), result_kind))
    }

    /// Binds the `WHERE` clause of a statement that reads subqueries.
    pub(super) fn condition(&mut self, expr: &Expr) -> Result<Term> {
        match expr {
            Expr::Literal(value) => Ok(Term::Constant(value.clone())),
            Expr::Column(name, qualifier) => {
                let index = self.input(name, *qualifier);
                // A tag that the subquery returns as a column is null where it is missing.
                Ok(match self.inputs[index].kind {
                    None => Term::Tag(index),
                    Some(Kind::Tag) if self.source.tags.contains(name.as_str()) => Term::Tag(index),
                    Some(_) => Term::Input(index),
                })
            }
            Expr::Call(name, arguments) => {
                let function = Math::from_name(name).ok_or_else(|| invalid_condition(expr))?;
                function.check_argument_count(arguments.len())?;
                let terms = arguments.iter().map(|argument| self.condition(argument));
                Ok(Term::Math(function, terms.collect::<Result<_>>()?))
            }
            Expr::Binary(operator, left, right) => {
                let left = Box::new(self.condition(left)?);
                Ok(match (*operator, &**right) {
                    (Operator::Matches | Operator::NotMatches, Expr::Regex(pattern)) => {
                        Term::Matches(left, pattern.clone(), *operator == Operator::NotMatches)
                    }
                    _ => Term::Binary(*operator, left, Box::new(self.condition(right)?)),
                })
            }
            Expr::Duration(_) | Expr::Wildcard(_) | Expr::Regex(_) => Err(invalid_condition(expr)),
        }
    }

    /// Checks that the calls can be combined with each other and with plain columns.
    pub(super) fn validate(&self) -> Result<()> {
        let is_multi_valued = |call: &Call| {
            let aggregate = &call.aggregate;
            matches!(
                aggregate,
                Some(Aggregate::Distinct | Aggregate::Extremes { .. })
            )
        };
        let message = if self.calls.is_empty() && self.returns_inputs && self.groups_by_time {
            "GROUP BY requires at least one aggregate function"
        } else if self.calls.len() > 1 && self.calls.iter().any(is_multi_valued) {
            "top(), bottom() and distinct() cannot be combined with other functions"
        } else if self.returns_inputs && !self.calls.iter().all(Call::is_selector) {
            "mixing aggregate and non-aggregate queries is not supported"
        } else if self.returns_inputs && self.calls.len() > 1 {
            "mixing multiple selector functions with tags or fields is not supported"
        } else {
            return Ok(());
        };
        Err(Error::sql(message))
    }

    /// Returns the index of a column among the inputs, adding it if necessary.
    fn input(&mut self, name: &str, qualifier: Option<Qualifier>) -> usize {
        let column = Column {
            name: name.into(),
            kind: self.source.kind(name, qualifier),
        };
        intern(&mut self.inputs, column)
    }

    /// Binds the call `expr`, which consists of `name` and `arguments`.
    fn call(&mut self, expr: &Expr, name: &str, arguments: &[Expr]) -> Result<Call> {
        let options = arguments.get(1..).unwrap_or_default();
        if let Some(transform) = Transform::parse(name, options, self.bucket_width)? {
            let mut call = match arguments.first() {
                Some(Expr::Call(..)) if self.bucket_width.is_none() => {
                    let message = format!("{name} aggregate requires a GROUP BY interval");
                    return Err(Error::sql(message));
                }
                Some(inner @ Expr::Call(inner_name, _))
                    if Math::from_name(inner_name).is_some() =>
                {
                    self.argument(name, Some(inner))?
                }
                Some(inner @ Expr::Call(inner_name, inner_arguments)) => {
                    self.call(inner, inner_name, inner_arguments)?
                }
                _ if self.groups_by_time => {
                    let message = format!("aggregate function required inside the call to {name}");
                    return Err(Error::sql(message));
                }
                argument => self.argument(name, argument)?,
            };
            check_type(name, call.kind())?;
            call.transforms.push(transform);
            return Ok(call);
        }

        let mut aggregate = Aggregate::parse(name, options)?;
        let mut argument = arguments.first();
        if let Some(Expr::Call(inner_name, inner_arguments)) = argument
            && (name, inner_name.as_str(), inner_arguments.len()) == ("count", "distinct", 1)
        {
            (aggregate, argument) = (Aggregate::CountDistinct, inner_arguments.first());
        }

        let mut call = self.argument(name, argument)?;
        if let Aggregate::Extremes { distinct_by, .. } = &mut aggregate {
            for column in ranking_columns(expr) {
                let Expr::Column(column, qualifier) = column else {
                    return Err(invalid_arguments(name, "field, [tag, …] N)"));
                };
                self.returns_inputs = true;
                distinct_by.push(self.input(column, *qualifier));
            }
        }

        check_type(name, call.aggregate_kind)?;
        call.aggregate_kind = call.aggregate_kind.map(|kind| aggregate.result_kind(kind));
        call.aggregate = Some(aggregate);
        Ok(call)
    }

    /// Binds the column that `function` is applied to, as a call that returns its points.
    fn argument(&mut self, function: &str, argument: Option<&Expr>) -> Result<Call> {
        let Some(Expr::Column(name, qualifier)) = argument else {
            return Err(Error::sql(format!(
                "expected field argument in {function}(): compute the expression in a subquery"
            )));
        };
        let default = (!self.reads_subqueries).then_some(Qualifier::Field);
        let input = self.input(name, qualifier.or(default));
        Ok(Call {
            input,
            aggregate: None,
            aggregate_kind: self.inputs[input].kind,
            transforms: Vec::new(),
            lookback: 0,
        })
    }
}

/// Returns the index of `item` in `items`, appending it if necessary.
fn intern<T: PartialEq>(items: &mut Vec<T>, item: T) -> usize {
    match items.iter().position(|known| *known == item) {
        Some(index) => index,
        None => {
            items.push(item);
            items.len() - 1
        }
    }
}

/// Checks the type of the argument of a function or an operator. A missing column has none.
fn check_type(function: &str, kind: Option<Kind>) -> Result<()> {
    match kind {
        Some(kind) if !accepts(function, kind) => Err(Error::sql(format!(
            "type error: {function} needs {}, but its argument has the type {}",
            if accepts(function, Kind::Float) {
                "a number"
            } else {
                "an integer or a boolean"
            },
            format!("{kind:?}").to_lowercase()
        ))),
        _ => Ok(()),
    }
}

/// Returns the error for an expression that cannot be part of a `WHERE` clause.
pub(crate) fn invalid_condition(expr: &Expr) -> Error {
    Error::sql(match expr {
        Expr::Call(name, _) => format!(
            "invalid function call in condition: {name:.40}(); only mathematical functions \
             are allowed, and now() in comparisons with time"
        ),
        _ => "invalid condition expression: compare a tag or a field with a value".to_owned(),
    })
}
