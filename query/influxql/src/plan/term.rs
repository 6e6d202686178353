//! Expressions whose names are resolved, and their evaluation on one row.

use super::math::Math;
use crate::syntax::{Operator, Pattern, Value};

/// An expression over the inputs and the calls of a plan.
#[derive(Debug)]
pub(crate) enum Term {
    Constant(Value),
    Input(usize),
    /// An input in which null stands for the empty string, as a missing tag does in conditions.
    Tag(usize),
    Call(usize),
    Math(Math, Vec<Term>),
    Binary(Operator, Box<Term>, Box<Term>),
    /// A regex match, which is inverted if the flag is set.
    Matches(Box<Term>, Pattern, bool),
}

impl Term {
    /// Evaluates the expression for one value of every input and call.
    pub(crate) fn evaluate(&self, inputs: &[Value], calls: &[Value]) -> Value {
        match self {
            Term::Constant(value) => value.clone(),
            Term::Tag(index) if inputs[*index].is_null() => Value::string(""),
            Term::Input(index) | Term::Tag(index) => inputs[*index].clone(),
            Term::Call(index) => calls[*index].clone(),
            Term::Math(function, arguments) => {
                let values = arguments.iter().map(|term| term.evaluate(inputs, calls));
                function.apply(&values.collect::<Vec<_>>())
            }
            Term::Matches(operand, pattern, is_negated) => {
                let value = operand.evaluate(inputs, calls);
                let matches = |text: &str| pattern.matches(text) != *is_negated;
                Value::Boolean(value.as_str().is_some_and(matches))
            }
            Term::Binary(operator, left, right) => {
                let mut left = left.evaluate(inputs, calls);
                let mut right = right.evaluate(inputs, calls);
                // As in InfluxDB, null counts as false beside a boolean.
                if let (Value::Boolean(_), null @ Value::Null)
                | (null @ Value::Null, Value::Boolean(_)) = (&mut left, &mut right)
                {
                    *null = Value::Boolean(false);
                }

                if operator.is_arithmetic() {
                    left.calculate(*operator, &right)
                } else {
                    Value::Boolean(holds(*operator, &left, &right))
                }
            }
        }
    }
}

/// Evaluates a logical operator or a comparison. Values of different types are neither equal nor
/// unequal, and only numbers are ordered.
pub(crate) fn holds(operator: Operator, left: &Value, right: &Value) -> bool {
    let is_true = |value: &Value| *value == Value::Boolean(true);
    match (operator, left.compare(right)) {
        (Operator::And, _) => is_true(left) && is_true(right),
        (Operator::Or, _) => is_true(left) || is_true(right),
        (Operator::Equal, Some(order)) => order.is_eq(),
        (Operator::NotEqual, Some(order)) => order.is_ne(),
        _ if left.as_f64().is_none() => false,
        (Operator::Less, Some(order)) => order.is_lt(),
        (Operator::LessOrEqual, Some(order)) => order.is_le(),
        (Operator::Greater, Some(order)) => order.is_gt(),
        (Operator::GreaterOrEqual, Some(order)) => order.is_ge(),
        _ => false,
    }
}
