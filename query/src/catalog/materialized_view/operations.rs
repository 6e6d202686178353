//! Converts an analyzed expression to the [operations](Operation) that a view stores, and back.
//!
//! The names in them are a file format. A release that changes the value of a function, also of an
//! internal one, must give it a new name, or translate the old name in [`decode`].

use datafusion::arrow::datatypes::{DataType, IntervalMonthDayNano};
use datafusion::common::{Column, Result, ScalarValue, plan_datafusion_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::{Between, Case, InList, Like};
use datafusion::logical_expr::{
    BinaryExpr, Expr, Operator, Volatility, binary_expr, cast, lit, try_cast,
};
use model::view::Operation;

use super::calls::Remedy;

/// Maximum nesting of an expression, which is evaluated by recursion.
const MAX_DEPTH: usize = 64;

pub(super) const ONE_ROW: Remedy = "an expression may use only the columns of one row, and no \
     subquery, parameter or lambda; write the value in its place";
const IMMUTABLE: Remedy = "an expression must always have the same value for a row, so it cannot \
     use now() or random(); apply that when you read the view";
const SHALLOW: Remedy =
    "an expression may nest 64 operations; use IN for a list of values, or add parentheses";
const PLAIN_TYPE: Remedy =
    "an expression has a constant or a cast of an unusual type; use numbers, text and times";

const BINARY_OPERATORS: [(&str, Operator); 32] = [
    ("=", Operator::Eq),
    ("<>", Operator::NotEq),
    ("<", Operator::Lt),
    ("<=", Operator::LtEq),
    (">", Operator::Gt),
    (">=", Operator::GtEq),
    ("+", Operator::Plus),
    ("-", Operator::Minus),
    ("*", Operator::Multiply),
    ("/", Operator::Divide),
    ("%", Operator::Modulo),
    ("AND", Operator::And),
    ("OR", Operator::Or),
    ("IS DISTINCT FROM", Operator::IsDistinctFrom),
    ("IS NOT DISTINCT FROM", Operator::IsNotDistinctFrom),
    ("~", Operator::RegexMatch),
    ("~*", Operator::RegexIMatch),
    ("!~", Operator::RegexNotMatch),
    ("!~*", Operator::RegexNotIMatch),
    ("~~", Operator::LikeMatch),
    ("~~*", Operator::ILikeMatch),
    ("!~~", Operator::NotLikeMatch),
    ("!~~*", Operator::NotILikeMatch),
    ("&", Operator::BitwiseAnd),
    ("|", Operator::BitwiseOr),
    ("#", Operator::BitwiseXor),
    (">>", Operator::BitwiseShiftRight),
    ("<<", Operator::BitwiseShiftLeft),
    ("||", Operator::StringConcat),
    ("@>", Operator::AtArrow),
    ("<@", Operator::ArrowAt),
    ("DIV", Operator::IntegerDivide),
];

/// Returns the operations of `expr`, whose columns must be among `inputs`. Aliases, qualifiers and the
/// metadata of types are left out, so equal results mean equal values.
pub(crate) fn encode(expr: &Expr, inputs: &[&str]) -> Result<Vec<Operation>, Remedy> {
    let mut operations = Vec::new();
    encode_into(expr, inputs, MAX_DEPTH, &mut operations)?;
    Ok(operations)
}

fn encode_into(
    expr: &Expr,
    inputs: &[&str],
    depth: usize,
    operations: &mut Vec<Operation>,
) -> Result<(), Remedy> {
    let depth = depth.checked_sub(1).ok_or(SHALLOW)?;
    let (operation, operands) = split(sql::expr_util::unaliased(expr), inputs)?;
    for operand in operands {
        encode_into(operand, inputs, depth, operations)?;
    }
    operations.push(operation);
    Ok(())
}

/// Returns the last operation of `expr`, and its operands.
fn split<'a>(expr: &'a Expr, inputs: &[&str]) -> Result<(Operation, Vec<&'a Expr>), Remedy> {
    let operator = |name: &str, operands: Vec<&'a Expr>| {
        let operation = Operation::Operator(name.to_owned(), operands.len());
        (operation, operands)
    };
    let unary = |name: &str, operand: &'a Expr| operator(name, vec![operand]);

    Ok(match expr {
        Expr::Column(column) => {
            let position = inputs.iter().position(|name| *name == column.name);
            (Operation::Input(position.ok_or(ONE_ROW)?), Vec::new())
        }
        Expr::Literal(value, _) => (encode_constant(value).ok_or(PLAIN_TYPE)?, Vec::new()),
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => {
            let known = BINARY_OPERATORS.iter().find(|(_, other)| other == op);
            operator(known.ok_or(ONE_ROW)?.0, vec![&**left, &**right])
        }
        Expr::Not(value) => unary("NOT", value),
        Expr::Negative(value) => unary("-", value),
        Expr::IsNull(value) | Expr::IsUnknown(value) => unary("IS NULL", value),
        Expr::IsNotNull(value) | Expr::IsNotUnknown(value) => unary("IS NOT NULL", value),
        Expr::IsTrue(value) => unary("IS TRUE", value),
        Expr::IsFalse(value) => unary("IS FALSE", value),
        Expr::IsNotTrue(value) => unary("IS NOT TRUE", value),
        Expr::IsNotFalse(value) => unary("IS NOT FALSE", value),
        Expr::Between(test) => {
            let name = if test.negated {
                "NOT BETWEEN"
            } else {
                "BETWEEN"
            };
            operator(name, vec![&*test.expr, &*test.low, &*test.high])
        }
        Expr::InList(test) => {
            let name = if test.negated { "NOT IN" } else { "IN" };
            operator(name, [&*test.expr].into_iter().chain(&test.list).collect())
        }
        Expr::Like(test) | Expr::SimilarTo(test) => {
            let operation = Operation::Match {
                is_similar_to: matches!(expr, Expr::SimilarTo(_)),
                is_negated: test.negated,
                ignores_case: test.case_insensitive,
                escape: test.escape_char,
            };
            (operation, vec![&*test.expr, &*test.pattern])
        }
        Expr::Case(case) => {
            let operation = Operation::Case {
                has_operand: case.expr.is_some(),
                branches: case.when_then_expr.len(),
                has_else: case.else_expr.is_some(),
            };
            let branches = case.when_then_expr.iter();
            let branches = branches.flat_map(|(when, then)| [when, then]);
            let operands = case.expr.iter().chain(branches).chain(&case.else_expr);
            (operation, operands.map(|operand| &**operand).collect())
        }
        Expr::Cast(cast) => {
            let name = type_name(cast.field.data_type()).ok_or(PLAIN_TYPE)?;
            (Operation::Cast(name), vec![&*cast.expr])
        }
        Expr::TryCast(cast) => {
            let name = type_name(cast.field.data_type()).ok_or(PLAIN_TYPE)?;
            (Operation::TryCast(name), vec![&*cast.expr])
        }
        Expr::ScalarFunction(call) => {
            if call.func.signature().volatility != Volatility::Immutable {
                return Err(IMMUTABLE);
            }
            let operation = Operation::Call(call.name().to_owned(), call.args.len());
            (operation, call.args.iter().collect())
        }
        _ => return Err(ONE_ROW),
    })
}

/// Returns the name of a type, if that restores it.
fn type_name(data_type: &DataType) -> Option<String> {
    let name = data_type.to_string();
    (name.parse::<DataType>().ok()? == *data_type).then_some(name)
}

/// Returns the operation for a constant, if that restores it.
fn encode_constant(value: &ScalarValue) -> Option<Operation> {
    let text = match value {
        _ if value.is_null() => None,
        ScalarValue::IntervalMonthDayNano(Some(span)) => Some(format!(
            "{} {} {}",
            span.months, span.days, span.nanoseconds
        )),
        _ => {
            let text = value.cast_to(&DataType::Utf8).ok()?;
            Some(text.try_as_str()??.to_owned())
        }
    };
    let data_type = type_name(&value.data_type())?;
    let is_restored = decode_constant(&data_type, text.as_deref())? == *value;
    is_restored.then_some(Operation::Constant(data_type, text))
}

fn decode_constant(data_type: &str, text: Option<&str>) -> Option<ScalarValue> {
    let data_type: DataType = data_type.parse().ok()?;
    match (ScalarValue::try_from(&data_type).ok()?, text) {
        (null, None) => Some(null),
        (ScalarValue::IntervalMonthDayNano(_), Some(text)) => {
            let (months, rest) = text.split_once(' ')?;
            let (days, nanoseconds) = rest.split_once(' ')?;
            let span = IntervalMonthDayNano::new(
                months.parse().ok()?,
                days.parse().ok()?,
                nanoseconds.parse().ok()?,
            );
            Some(ScalarValue::IntervalMonthDayNano(Some(span)))
        }
        (_, Some(text)) => ScalarValue::try_from_string(text.to_owned(), &data_type).ok(),
    }
}

/// Returns the expression over `inputs` that `operations` describe.
///
/// # Errors
///
/// Fails if an operation is unknown or lacks its operands.
pub(crate) fn decode(
    operations: &[Operation],
    inputs: &[Column],
    functions: &SessionState,
) -> Result<Expr> {
    let mut results = Vec::new();
    for operation in operations {
        let result = apply(operation, &mut results, inputs, functions);
        results
            .push(result.ok_or_else(|| plan_datafusion_err!("unknown operation {operation:?}"))?);
    }
    let result = results.pop().filter(|_| results.is_empty());
    result.ok_or_else(|| plan_datafusion_err!("incomplete expression"))
}

/// Removes the operands of `operation` from `results`, and returns its result.
fn apply(
    operation: &Operation,
    results: &mut Vec<Expr>,
    inputs: &[Column],
    functions: &SessionState,
) -> Option<Expr> {
    let mut take = |count: usize| Some(results.split_off(results.len().checked_sub(count)?));
    Some(match operation {
        Operation::Input(position) => Expr::Column(inputs.get(*position)?.clone()),
        Operation::Constant(data_type, text) => lit(decode_constant(data_type, text.as_deref())?),
        Operation::Operator(name, count) => apply_operator(name, take(*count)?)?,
        Operation::Call(name, count) => functions.udf(name).ok()?.call(take(*count)?),
        Operation::Cast(data_type) => cast(take(1)?.pop()?, data_type.parse().ok()?),
        Operation::TryCast(data_type) => try_cast(take(1)?.pop()?, data_type.parse().ok()?),
        &Operation::Match {
            is_similar_to,
            is_negated,
            ignores_case,
            escape,
        } => {
            let pattern = Box::new(take(1)?.pop()?);
            let value = Box::new(take(1)?.pop()?);
            let test = Like::new(is_negated, value, pattern, escape, ignores_case);
            if is_similar_to {
                Expr::SimilarTo(test)
            } else {
                Expr::Like(test)
            }
        }
        &Operation::Case {
            has_operand,
            branches,
            has_else,
        } => {
            let otherwise = take(has_else.into())?.pop().map(Box::new);
            let mut parts = take(branches.checked_mul(2)?)?.into_iter().map(Box::new);
            let branches = std::iter::from_fn(|| parts.next().zip(parts.next())).collect();
            let operand = take(has_operand.into())?.pop().map(Box::new);
            Expr::Case(Case::new(operand, branches, otherwise))
        }
    })
}

fn apply_operator(name: &str, operands: Vec<Expr>) -> Option<Expr> {
    let count = operands.len();
    let mut operands = operands.into_iter();
    let first = Box::new(operands.next()?);
    Some(match (name, count) {
        ("NOT", 1) => Expr::Not(first),
        ("-", 1) => Expr::Negative(first),
        ("IS NULL", 1) => Expr::IsNull(first),
        ("IS NOT NULL", 1) => Expr::IsNotNull(first),
        ("IS TRUE", 1) => Expr::IsTrue(first),
        ("IS FALSE", 1) => Expr::IsFalse(first),
        ("IS NOT TRUE", 1) => Expr::IsNotTrue(first),
        ("IS NOT FALSE", 1) => Expr::IsNotFalse(first),
        ("IN" | "NOT IN", _) => Expr::InList(InList::new(first, operands.collect(), name != "IN")),
        ("BETWEEN" | "NOT BETWEEN", 3) => {
            let low = Box::new(operands.next()?);
            let high = Box::new(operands.next()?);
            Expr::Between(Between::new(first, name != "BETWEEN", low, high))
        }
        (_, 2) => {
            let (_, op) = BINARY_OPERATORS.iter().find(|(other, _)| *other == name)?;
            binary_expr(*first, *op, operands.next()?)
        }
        _ => return None,
    })
}
