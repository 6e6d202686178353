//! The values that the protocols bind to the parameters of a prepared statement.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sql::syntax::parameters::Parameter;

/// The value of a parameter.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Value {
    /// NULL, a boolean, a finite number or a string.
    Plain(Parameter),
    /// A float as text. Unlike a literal, it may be `NaN` or infinite.
    Double(String),
    /// An instant as text. Without an offset, it is in the session's zone, or else in UTC.
    Timestamp(String),
    /// A wall-clock time as text, without an offset.
    LocalTimestamp(String),
    /// A date as text.
    Date(String),
    /// An interval as text, such as `1 days 5 microseconds`.
    Interval(String),
    /// A list.
    List(Vec<Value>),
}

impl Value {
    /// Returns the value for any float.
    pub fn float(value: f64) -> Value {
        if value.is_finite() {
            Value::Plain(Parameter::Float(value))
        } else {
            Value::Double(value.to_string())
        }
    }
}

/// The values of consecutive executions of one statement.
#[derive(Clone, Debug)]
pub struct ValueRows {
    rows: Arc<[Vec<Value>]>,
    range: Range<usize>,
}

impl ValueRows {
    /// Selects the executions in `range`, which must lie within `rows`.
    pub fn new(rows: Arc<[Vec<Value>]>, range: Range<usize>) -> ValueRows {
        ValueRows { rows, range }
    }

    /// Returns the values of each execution, by position.
    pub fn as_slice(&self) -> &[Vec<Value>] {
        &self.rows[self.range.clone()]
    }
}
