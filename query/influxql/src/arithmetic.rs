//! Translates the arithmetic of a `WHERE` clause to SQL.
//!
//! The results are those of InfluxDB's conditions: the quotient of two integers is truncated, and
//! division by zero gives zero. NaN becomes null, because SQL would order it above all numbers.

use query::{Error, Result};

use crate::plan::Math;
use crate::syntax::{Kind, Operator, Value};

/// Maximum size of SQL that appears twice in its translation. Each level of nesting would double it.
const MAX_REPEATED_BYTES: usize = 16 << 10;

/// A numeric SQL expression.
pub(crate) struct Number {
    pub sql: String,
    pub kind: Kind,
}

impl Number {
    /// Returns the SQL for `value`, or `None` if that is not a number.
    pub(crate) fn constant(value: &Value) -> Option<Number> {
        let sql = match *value {
            Value::Float(value) if value.is_nan() => return None,
            Value::Float(value) if value.is_infinite() => format!("CAST('{value}' AS DOUBLE)"),
            Value::Float(value) => format!("{value:e}"),
            _ => value.as_i128()?.to_string(),
        };
        let kind = value.kind()?;
        Some(Number { sql, kind })
    }

    fn cast(&self, kind: Kind) -> String {
        match kind {
            _ if kind == self.kind => self.sql.clone(),
            Kind::Integer => format!("CAST({} AS BIGINT)", self.sql),
            Kind::Unsigned => format!("CAST({} AS BIGINT UNSIGNED)", self.sql),
            _ => format!("CAST({} AS DOUBLE)", self.sql),
        }
    }
}

/// Applies an arithmetic operator. Returns `None` if the result is always null.
pub(crate) fn calculate(
    operator: Operator,
    left: &Number,
    right: &Number,
) -> Result<Option<Number>> {
    let has_float = left.kind == Kind::Float || right.kind == Kind::Float;
    let kind = match operator {
        _ if !operator.is_bitwise() => left.kind.combine(right.kind),
        _ if has_float => return Ok(None),
        _ => left.kind.max(right.kind),
    };
    let left = left.cast(kind);
    let right = right.cast(kind);

    let sql = match operator {
        Operator::Divide | Operator::Modulo => {
            // These replacements of a zero divisor make the result zero, or null for NaN.
            let replacement = match (operator, kind) {
                (Operator::Divide, Kind::Integer) => "9223372036854775807",
                (Operator::Divide, _) => "CAST('inf' AS DOUBLE)",
                (_, Kind::Integer) => "1",
                _ => "NULL",
            };
            check_repeated_size(&right)?;
            let divisor = format!("CASE WHEN {right} = 0 THEN {replacement} ELSE {right} END");
            format!("({left} {} {divisor})", operator.text())
        }
        Operator::BitXor => {
            let either = format!("({left} | {right})");
            check_repeated_size(&either)?;
            format!("({either} - ({left} & {right}))")
        }
        _ => format!("({left} {} {right})", operator.text()),
    };
    Ok(Some(Number { sql, kind }))
}

/// Applies a mathematical function to the right number of `arguments`.
pub(crate) fn call(function: Math, arguments: &[Number]) -> Result<Number> {
    let name = function.name;
    if let [Number { sql, kind }] = arguments
        && function.keeps_kind()
    {
        let is_changed = *kind == Kind::Float || name == "abs";
        let sql = match name {
            _ if !is_changed => sql.clone(),
            // With one argument, SQL rounds a tie to the even number, not away from zero.
            "round" => format!("round({sql}, 0)"),
            _ => format!("{name}({sql})"),
        };
        return Ok(Number { sql, kind: *kind });
    }

    // In SQL, `sqrt` and `power` fail outside their domain.
    let floats: Vec<String> = arguments.iter().map(|a| a.cast(Kind::Float)).collect();
    let result = match (name, &floats[..]) {
        ("sqrt", [x]) => format!("power({x}, 0.5e0)"),
        ("log", [x, base]) => format!("(ln({x}) / ln({base}))"),
        ("pow", [x, y]) => format!("CASE WHEN {x} <> 0 OR {y} >= 0 THEN power({x}, {y}) END"),
        _ => format!("{name}({})", floats.join(", ")),
    };
    check_repeated_size(&result)?;
    Ok(Number {
        sql: format!("CASE WHEN NOT isnan({result}) THEN {result} END"),
        kind: Kind::Float,
    })
}

fn check_repeated_size(sql: &str) -> Result<()> {
    if sql.len() > MAX_REPEATED_BYTES {
        return Err(Error::sql(
            "the condition nests too many functions or divisors (limit max_condition_nesting, \
             fixed): compute the value in a subquery",
        ));
    }
    Ok(())
}
