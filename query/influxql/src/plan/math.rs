//! The mathematical functions, which compute one number from the numbers of one row.

use query::Result;

use super::function::invalid_arguments;
use crate::syntax::{Kind, Value};

const FUNCTIONS: [(&str, Formula); 18] = [
    ("abs", Formula::Absolute),
    ("ceil", Formula::Rounding(f64::ceil)),
    ("floor", Formula::Rounding(f64::floor)),
    ("round", Formula::Rounding(f64::round)),
    ("sin", Formula::Unary(f64::sin)),
    ("cos", Formula::Unary(f64::cos)),
    ("tan", Formula::Unary(f64::tan)),
    ("asin", Formula::Unary(f64::asin)),
    ("acos", Formula::Unary(f64::acos)),
    ("atan", Formula::Unary(f64::atan)),
    ("exp", Formula::Unary(f64::exp)),
    ("ln", Formula::Unary(f64::ln)),
    ("log2", Formula::Unary(f64::log2)),
    ("log10", Formula::Unary(f64::log10)),
    ("sqrt", Formula::Unary(f64::sqrt)),
    ("atan2", Formula::Binary(f64::atan2)),
    ("log", Formula::Binary(f64::log)),
    ("pow", Formula::Binary(f64::powf)),
];

#[derive(Clone, Copy, Debug)]
enum Formula {
    Absolute,
    /// Leaves integers as they are.
    Rounding(fn(f64) -> f64),
    Unary(fn(f64) -> f64),
    Binary(fn(f64, f64) -> f64),
}

/// A mathematical function.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Math {
    pub name: &'static str,
    formula: Formula,
}

impl Math {
    pub(crate) fn from_name(name: &str) -> Option<Math> {
        let (name, formula) = FUNCTIONS.into_iter().find(|(known, _)| *known == name)?;
        Some(Math { name, formula })
    }

    /// Fails unless the function takes `count` arguments.
    pub(crate) fn check_argument_count(self, count: usize) -> Result<()> {
        let (expected, usage) = match self.formula {
            Formula::Binary(_) => (2, "expression, expression)"),
            _ => (1, "expression)"),
        };
        if count == expected {
            Ok(())
        } else {
            Err(invalid_arguments(self.name, usage))
        }
    }

    /// Returns whether the result has the type of the argument. Otherwise it is a float.
    pub(crate) fn keeps_kind(self) -> bool {
        matches!(self.formula, Formula::Absolute | Formula::Rounding(_))
    }

    /// Returns the type of the result for a first argument of type `kind`.
    pub(crate) fn result_kind(self, kind: Kind) -> Kind {
        if self.keeps_kind() { kind } else { Kind::Float }
    }

    /// Applies the function. Returns null unless all arguments are numbers.
    pub(crate) fn apply(self, arguments: &[Value]) -> Value {
        let number = |index: usize| arguments.get(index).and_then(Value::as_f64);
        let result = match (self.formula, arguments) {
            (Formula::Absolute, [Value::Integer(x)]) => return Value::Integer(x.wrapping_abs()),
            (_, [integer]) if self.keeps_kind() && integer.as_i128().is_some() => {
                return integer.clone();
            }
            (Formula::Absolute, _) => number(0).map(f64::abs),
            (Formula::Rounding(function) | Formula::Unary(function), _) => number(0).map(function),
            (Formula::Binary(function), _) => number(0).zip(number(1)).map(|(x, y)| function(x, y)),
        };
        result.map_or(Value::Null, Value::Float)
    }
}
