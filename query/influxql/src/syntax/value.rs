//! The values of InfluxQL and their types, comparison and arithmetic.

use std::cmp::Ordering;
use std::sync::Arc;

use super::ast::Operator;

/// The type of a column. If measurements disagree about a name, the smallest type applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Float,
    Integer,
    Unsigned,
    String,
    Boolean,
    Tag,
}

impl Kind {
    pub(crate) fn is_numeric(self) -> bool {
        self <= Kind::Unsigned
    }

    /// Returns the type of the sum, difference or product of two numbers. Unsigned operands give a
    /// float, so that a negative result does not wrap around.
    pub(crate) fn combine(self, other: Kind) -> Kind {
        match (self, other) {
            (Kind::Integer, Kind::Integer) => Kind::Integer,
            _ => Kind::Float,
        }
    }
}

/// A literal, or one cell of a result.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value {
    Null,
    Float(f64),
    Integer(i64),
    Unsigned(u64),
    String(Arc<str>),
    Boolean(bool),
}

impl Value {
    pub(crate) fn string(text: &str) -> Value {
        Value::String(text.into())
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self, Value::Null)
    }

    pub(crate) fn kind(&self) -> Option<Kind> {
        match self {
            Value::Null => None,
            Value::Float(_) => Some(Kind::Float),
            Value::Integer(_) => Some(Kind::Integer),
            Value::Unsigned(_) => Some(Kind::Unsigned),
            Value::String(_) => Some(Kind::String),
            Value::Boolean(_) => Some(Kind::Boolean),
        }
    }

    /// Returns a number as a float.
    pub(crate) fn as_f64(&self) -> Option<f64> {
        match *self {
            Value::Float(value) => Some(value),
            Value::Integer(value) => Some(value as f64),
            Value::Unsigned(value) => Some(value as f64),
            _ => None,
        }
    }

    /// Returns a signed or unsigned integer without rounding.
    pub(crate) fn as_i128(&self) -> Option<i128> {
        match *self {
            Value::Integer(value) => Some(value.into()),
            Value::Unsigned(value) => Some(value.into()),
            _ => None,
        }
    }

    pub(crate) fn as_str(&self) -> Option<&str> {
        match self {
            Value::String(text) => Some(&**text),
            _ => None,
        }
    }

    /// Converts between numeric types, rounding towards zero. Any other mismatch gives null.
    pub(crate) fn cast(self, kind: Kind) -> Value {
        match (kind, self.as_f64()) {
            _ if self.kind() == Some(kind) => self,
            (Kind::Tag, _) if self.as_str().is_some() => self,
            (Kind::Float, Some(number)) => Value::Float(number),
            (Kind::Integer, Some(number)) => Value::Integer(number as i64),
            (Kind::Unsigned, Some(number)) => Value::Unsigned(number as u64),
            _ => Value::Null,
        }
    }

    /// Compares two numbers, two strings or two booleans. Returns `None` for any other pair.
    pub(crate) fn compare(&self, other: &Value) -> Option<Ordering> {
        match (self, other) {
            (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
            (Value::Boolean(left), Value::Boolean(right)) => Some(left.cmp(right)),
            _ => match (self.as_i128(), other.as_i128()) {
                (Some(left), Some(right)) => Some(left.cmp(&right)),
                _ => self.as_f64()?.partial_cmp(&other.as_f64()?),
            },
        }
    }

    /// Applies an arithmetic operator. Returns null unless both operands are numbers. As in
    /// InfluxDB, integers wrap around, a quotient is a float, and division by zero gives zero.
    pub(crate) fn calculate(&self, operator: Operator, other: &Value) -> Value {
        if operator.is_bitwise() {
            return self.combine_bits(operator, other);
        }
        if let (&Value::Integer(left), &Value::Integer(right)) = (self, other) {
            match operator {
                Operator::Add => return Value::Integer(left.wrapping_add(right)),
                Operator::Subtract => return Value::Integer(left.wrapping_sub(right)),
                Operator::Multiply => return Value::Integer(left.wrapping_mul(right)),
                Operator::Modulo => return Value::Integer(left.checked_rem(right).unwrap_or(0)),
                _ => {}
            }
        }
        let (Some(left), Some(right)) = (self.as_f64(), other.as_f64()) else {
            return Value::Null;
        };
        match operator {
            Operator::Add => Value::Float(left + right),
            Operator::Subtract => Value::Float(left - right),
            Operator::Multiply => Value::Float(left * right),
            Operator::Divide if right == 0.0 => Value::Float(0.0),
            Operator::Divide => Value::Float(left / right),
            Operator::Modulo => Value::Float(left % right),
            _ => Value::Null,
        }
    }

    /// Applies a bitwise operator to two integers or two booleans. Any other pair gives null.
    fn combine_bits(&self, operator: Operator, other: &Value) -> Value {
        let apply = |left: i128, right: i128| match operator {
            Operator::BitAnd => left & right,
            Operator::BitOr => left | right,
            _ => left ^ right,
        };
        match (self, other) {
            (&Value::Boolean(left), &Value::Boolean(right)) => {
                Value::Boolean(apply(left.into(), right.into()) != 0)
            }
            (&Value::Integer(left), &Value::Integer(right)) => {
                Value::Integer(apply(left.into(), right.into()) as i64)
            }
            _ => match (self.as_i128(), other.as_i128()) {
                (Some(left), Some(right)) => Value::Unsigned(apply(left, right) as u64),
                _ => Value::Null,
            },
        }
    }
}
