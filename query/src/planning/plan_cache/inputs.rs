//! Replaces the literals that a `WHERE` clause compares columns with, and its `now()`, by parameters.
//! It does the same for the numbers that a `HAVING` clause compares with.
//!
//! The analyzer then converts a parameter as it would convert a column of that type. Only the forms
//! for which that gives the value of the literal are replaced.

use std::collections::BTreeSet;
use std::mem::replace;
use std::ops::ControlFlow;

use datafusion::arrow::compute::kernels::cast_utils::{
    IntervalParseConfig, IntervalUnit, parse_interval_month_day_nano_config,
};
use datafusion::common::ScalarValue;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, CastKind, DataType, ExactNumberInfo, Expr, Function, FunctionArg,
    FunctionArgExpr, FunctionArguments, Ident, Interval, Select, Statement, TimezoneInfo,
    TypedString, UnaryOperator, Value, ValueWithSpan, VisitorMut,
};
use model::Timestamp;
use parking_lot::Mutex;
use sql::walk::{WalkSyntaxMut, visit_expressions, visit_expressions_mut};
use sql::workarounds::temporal::literal_without_seconds::with_seconds;

use super::fingerprint::{CacheKey, Literal};
use crate::catalog::parser::StatementRewrite;

/// The source of one parameter. A number is that of a literal in the [`CacheKey`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Input {
    Now,
    Text(usize),
    /// Text that is cast to a date. With a time of day, the cast of a literal has its own rules.
    Date(usize),
    /// Text that is cast to a timestamp, and may lack the seconds.
    Time(usize),
    Integer(usize),
    Float(usize),
    Interval(usize),
}

impl Input {
    /// Returns the value, or `None` if the literal is of another kind. A zero is never a parameter,
    /// because comparisons with it are rewritten for the two zeros of floats.
    pub(super) fn value(self, literals: &[Literal], now: Timestamp) -> Option<ScalarValue> {
        let Some(index) = self.literal() else {
            return Some(ScalarValue::TimestampNanosecond(Some(now.0), None));
        };
        match (self, literals.get(index)?) {
            (Input::Date(_), Literal::Text(text)) if text.len() > "2026-01-31".len() => None,
            (Input::Time(_), Literal::Text(text)) => {
                let text = with_seconds(text).unwrap_or_else(|| text.clone());
                Some(ScalarValue::Utf8View(Some(text)))
            }
            (Input::Text(_) | Input::Date(_), Literal::Text(text)) => {
                Some(ScalarValue::Utf8View(Some(text.clone())))
            }
            (Input::Integer(_), Literal::Number(digits)) => {
                let number = digits.parse::<i64>().ok()?;
                (number != 0).then(|| number.into())
            }
            (Input::Float(_), Literal::Number(digits)) if digits.parse::<u64>().is_err() => {
                let number = digits.parse::<f64>().ok()?;
                number.is_normal().then(|| number.into())
            }
            // Some fractions are refused.
            (Input::Interval(_), Literal::Text(text)) if !text.contains('.') => {
                let config = IntervalParseConfig::new(IntervalUnit::Second);
                let interval = parse_interval_month_day_nano_config(text, config).ok()?;
                Some(ScalarValue::IntervalMonthDayNano(Some(interval)))
            }
            _ => None,
        }
    }

    fn literal(self) -> Option<usize> {
        match self {
            Input::Now => None,
            Input::Text(index)
            | Input::Date(index)
            | Input::Time(index)
            | Input::Integer(index)
            | Input::Float(index)
            | Input::Interval(index) => Some(index),
        }
    }

    fn sql_type(self) -> DataType {
        match self {
            Input::Now => DataType::Timestamp(None, TimezoneInfo::Tz),
            Input::Text(_) | Input::Date(_) | Input::Time(_) => DataType::Text,
            Input::Integer(_) => DataType::BigInt(None),
            Input::Float(_) => DataType::Double(ExactNumberInfo::None),
            Input::Interval(_) => DataType::Interval {
                fields: None,
                precision: None,
            },
        }
    }
}

/// The parameters of a statement.
#[derive(Clone, Default)]
pub(crate) struct Inputs {
    /// The source of `$1`, `$2` and so on.
    pub(super) sources: Vec<Input>,
    /// The literals that no longer occur in the statement.
    pub(super) replaced: BTreeSet<usize>,
}

impl Inputs {
    /// Returns whether the statement was left as it is.
    pub(crate) fn is_empty(&self) -> bool {
        self.sources.is_empty()
    }
}

/// Turns a query into `PREPARE` with parameters. It leaves a query that would have none as it is.
pub(crate) struct InputRewrite<'a> {
    key: &'a CacheKey,
    inputs: Mutex<Inputs>,
}

impl<'a> InputRewrite<'a> {
    pub(crate) fn new(key: &'a CacheKey) -> InputRewrite<'a> {
        let inputs = Mutex::default();
        InputRewrite { key, inputs }
    }

    /// Returns the parameters of the statement that was rewritten.
    pub(crate) fn into_inputs(self) -> Inputs {
        self.inputs.into_inner()
    }
}

impl StatementRewrite for InputRewrite<'_> {
    fn rewrite(&self, statement: &mut Statement) {
        if !matches!(statement, Statement::Query(_)) {
            return;
        }
        let mut visitor = ConditionVisitor {
            key: self.key,
            sources: Vec::new(),
            remaining: BTreeSet::new(),
        };
        let _ = statement.visit_mut_dyn(&mut visitor);
        if visitor.sources.is_empty() {
            return;
        }

        *statement = Statement::Prepare {
            name: Ident::new("cached"),
            data_types: visitor.sources.iter().map(|s| s.sql_type()).collect(),
            statement: Box::new(statement.clone()),
        };
        // An earlier rewrite may have copied a literal to a place where it stays.
        let literals = visitor.sources.iter().filter_map(|input| input.literal());
        let replaced = literals.filter(|index| !visitor.remaining.contains(index));
        *self.inputs.lock() = Inputs {
            replaced: replaced.collect(),
            sources: visitor.sources,
        };
    }
}

struct ConditionVisitor<'a> {
    key: &'a CacheKey,
    sources: Vec<Input>,
    /// The literals that the statement still has.
    remaining: BTreeSet<usize>,
}

impl VisitorMut for ConditionVisitor<'_> {
    type Break = ();

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<()> {
        if let Some(condition) = &mut select.having {
            self.replace_thresholds(condition);
        }
        visit_expressions_mut(&mut select.selection, |expr| {
            self.replace_in(expr);
            ControlFlow::Continue(())
        })
    }

    fn pre_visit_value(&mut self, value: &mut ValueWithSpan) -> ControlFlow<()> {
        self.remaining.extend(self.key.literal_at(value.span.start));
        ControlFlow::Continue(())
    }
}

impl ConditionVisitor<'_> {
    /// Replaces `expr` if it is `now()`, or its constant operands if it is a comparison.
    fn replace_in(&mut self, expr: &mut Expr) {
        use BinaryOperator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};
        match expr {
            Expr::Function(call) if is_now(call) => *expr = self.parameter(Input::Now),
            Expr::BinaryOp {
                left,
                op: Eq | NotEq | Lt | LtEq | Gt | GtEq,
                right,
            } => {
                if has_column(left) {
                    self.replace_operand(right);
                } else if has_column(right) {
                    self.replace_operand(left);
                }
            }
            Expr::Between {
                expr, low, high, ..
            } if has_column(expr) => {
                self.replace_operand(low);
                self.replace_operand(high);
            }
            Expr::InList { expr, list, .. } if has_column(expr) => {
                list.iter_mut().for_each(|item| self.replace_operand(item));
            }
            _ => {}
        }
    }

    /// Replaces the numbers that the terms of a `HAVING` clause compare with. The literals within an
    /// aggregate call stay, because the call may be repeated in the select list.
    fn replace_thresholds(&mut self, condition: &mut Expr) {
        use BinaryOperator::{And, Eq, Gt, GtEq, Lt, LtEq, NotEq, Or};
        let mut pending = vec![condition];
        while let Some(term) = pending.pop() {
            match term {
                Expr::Nested(inner) => pending.push(inner),
                Expr::BinaryOp {
                    left,
                    op: And | Or,
                    right,
                } => pending.extend([&mut **left, &mut **right]),
                Expr::BinaryOp {
                    left,
                    op: Eq | NotEq | Lt | LtEq | Gt | GtEq,
                    right,
                } if has_column(left) || matches!(**left, Expr::Function(_)) => {
                    self.replace_number(right);
                }
                _ => {}
            }
        }
    }

    fn replace_number(&mut self, operand: &mut Expr) {
        match operand {
            Expr::UnaryOp {
                op: UnaryOperator::Minus,
                expr,
            } => self.replace_literal(expr, &[Input::Integer, Input::Float]),
            _ => self.replace_literal(operand, &[Input::Integer, Input::Float]),
        }
    }

    fn replace_operand(&mut self, operand: &mut Expr) {
        match operand {
            Expr::Value(_) => {
                self.replace_literal(operand, &[Input::Text, Input::Integer, Input::Float])
            }
            Expr::Nested(inner) => self.replace_operand(inner),
            Expr::UnaryOp {
                op: UnaryOperator::Minus,
                ..
            } => self.replace_number(operand),
            Expr::TypedString(TypedString {
                data_type, value, ..
            }) => {
                *operand = Expr::Cast {
                    kind: CastKind::Cast,
                    expr: Box::new(Expr::Value(value.clone())),
                    data_type: data_type.clone(),
                    array: false,
                    format: None,
                };
                self.replace_operand(operand);
            }
            Expr::Cast {
                kind: CastKind::Cast | CastKind::DoubleColon,
                expr,
                data_type:
                    DataType::Timestamp(None, _)
                    | DataType::Date
                    | DataType::Text
                    | DataType::Varchar(None),
                ..
            } => self.replace_literal(expr, &[Input::Text]),
            Expr::Function(call) => {
                match converted_time(call) {
                    // Grafana's variables hold milliseconds.
                    Some(Expr::BinaryOp {
                        left,
                        op: BinaryOperator::Divide,
                        ..
                    }) => self.replace_literal(left, &[Input::Integer]),
                    Some(argument) => self.replace_operand(argument),
                    None => {}
                }
            }
            Expr::BinaryOp {
                left,
                op: BinaryOperator::Plus | BinaryOperator::Minus,
                right,
            } if matches!(**right, Expr::Interval(_)) => {
                if self.is_now_parameter(left) {
                    self.replace_interval(right);
                } else if !matches!(**left, Expr::Value(_)) {
                    self.replace_operand(left);
                }
            }
            _ => {}
        }
    }

    /// Replaces `INTERVAL '…'`. Added to a date, its value would determine the type of the sum.
    fn replace_interval(&mut self, expr: &mut Expr) {
        if let Expr::Interval(Interval {
            value,
            leading_field: None,
            leading_precision: None,
            last_field: None,
            fractional_seconds_precision: None,
        }) = expr
        {
            self.replace_literal(value, &[Input::Interval]);
            if placeholder_name(value).is_some() {
                *expr = replace(&mut **value, Expr::value(Value::Null));
            }
        }
    }

    /// Replaces `expr` if it is a literal of one of these `kinds`.
    fn replace_literal(&mut self, expr: &mut Expr, kinds: &[fn(usize) -> Input]) {
        let Expr::Value(ValueWithSpan { value, span }) = expr else {
            return;
        };
        let Some(index) = self.key.literal_at(span.start) else {
            return;
        };
        let literals = &self.key.literals;
        let is_as_written = match (&*value, &literals[index]) {
            (Value::SingleQuotedString(text), Literal::Text(written))
            | (Value::Number(text, _), Literal::Number(written)) => text == written,
            _ => false,
        };

        let mut inputs = kinds.iter().map(|kind| kind(index));
        let input = inputs.find(|input| input.value(literals, Timestamp(0)).is_some());
        if let Some(input) = input.filter(|_| is_as_written) {
            *expr = self.parameter(input);
        }
    }

    fn parameter(&mut self, input: Input) -> Expr {
        let position = self.sources.iter().position(|other| *other == input);
        let position = position.unwrap_or_else(|| {
            self.sources.push(input);
            self.sources.len() - 1
        });
        Expr::value(Value::Placeholder(parameter_name(position)))
    }

    fn is_now_parameter(&self, expr: &Expr) -> bool {
        let position = self.sources.iter().position(|input| *input == Input::Now);
        position.is_some_and(|position| placeholder_name(expr) == Some(&*parameter_name(position)))
    }
}

/// Returns the name of the parameter at `position` of [`Inputs::sources`].
pub(super) fn parameter_name(position: usize) -> String {
    format!("${}", position + 1)
}

/// Returns the position in [`Inputs::sources`] of the parameter `name`.
pub(super) fn parameter_position(name: &str) -> Option<usize> {
    name.strip_prefix('$')?
        .parse::<usize>()
        .ok()?
        .checked_sub(1)
}

fn placeholder_name(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::Value(literal) if let Value::Placeholder(name) = &literal.value => Some(name),
        _ => None,
    }
}

fn has_column(expr: &Expr) -> bool {
    let found = visit_expressions(expr, |part| match part {
        Expr::Identifier(_) | Expr::CompoundIdentifier(_) => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    });
    found.is_break()
}

fn is_now(call: &Function) -> bool {
    let text = call.to_string().to_ascii_lowercase();
    matches!(
        &*text,
        "now()" | "current_timestamp" | "current_timestamp()"
    )
}

/// Returns the first argument of `to_timestamp` or one of its relatives.
fn converted_time(call: &mut Function) -> Option<&mut Expr> {
    let name = call.name.to_string().to_ascii_lowercase();
    let FunctionArguments::List(list) = &mut call.args else {
        return None;
    };
    let has_format = list.args.len() > 1;
    let FunctionArg::Unnamed(FunctionArgExpr::Expr(argument)) = list.args.first_mut()? else {
        return None;
    };
    let converts = name.starts_with("to_timestamp")
        || (name == "to_date" && has_format)
        || name == "from_unixtime";
    converts.then_some(argument)
}
