//! Translates a `WHERE` clause to SQL, for one table.
//!
//! InfluxDB treats a missing or unknown tag as the empty string, so `"host" != 'a'` and `"host" =~
//! /.*/` also match rows without that tag. A comparison of different types is false.
//!
//! Tags and times are compared in the forms `tag = '…'` and `time >= '…'`, which prune shards
//! and which the plan cache recognizes.

use model::{TableSchema, Timestamp};
use query::Result;

use crate::plan::{Math, TimeRange, holds, invalid_condition, kind_of, qualified_kind};
use crate::syntax::{Expr, Kind, Operator, Pattern, Qualifier, Value};

const TRUE: &str = "TRUE";
const FALSE: &str = "FALSE";

/// Returns the SQL conditions that together select the rows of `table` that are in `range` and
/// satisfy `condition`. Returns `None` if no row can match.
pub(crate) fn conjuncts(
    table: &TableSchema,
    condition: Option<&Expr>,
    range: TimeRange,
) -> Result<Option<Vec<String>>> {
    let mut conjuncts = time_bounds(range);
    if let Some(condition) = condition {
        conjuncts.push(conjunct(table, condition)?);
    }
    conjuncts.retain(|sql| sql != TRUE);
    let is_satisfiable = range.start <= range.end && conjuncts.iter().all(|sql| sql != FALSE);
    Ok(is_satisfiable.then_some(conjuncts))
}

/// Returns the SQL conditions for the bounds of `range`.
pub(crate) fn time_bounds(range: TimeRange) -> Vec<String> {
    let lower = (range.start != i64::MIN).then(|| format!("time >= {}", quote_time(range.start)));
    let upper = (range.end != i64::MAX).then(|| format!("time <= {}", quote_time(range.end)));
    lower.into_iter().chain(upper).collect()
}

/// Returns ` FROM table WHERE …`.
pub(crate) fn from_where(table: &TableSchema, conjuncts: &[String]) -> String {
    let table = quote_identifier(&table.name);
    match conjuncts {
        [] => format!(" FROM {table}"),
        _ => format!(" FROM {table} WHERE {}", conjuncts.join(" AND ")),
    }
}

/// Returns the SQL for the column `name` as a value of type `kind`, or `None` if `table` has no
/// such column.
pub(crate) fn column(table: &TableSchema, name: &str, kind: Kind) -> Option<String> {
    let stored = kind_of(table.column(name)?.kind);
    let name = quote_identifier(name);
    match kind {
        _ if kind == stored => Some(name),
        _ if !stored.is_numeric() => None,
        Kind::Float => Some(format!("CAST({name} AS DOUBLE)")),
        Kind::Integer => Some(format!("CAST({name} AS BIGINT)")),
        Kind::Unsigned => Some(format!("CAST({name} AS BIGINT UNSIGNED)")),
        _ => None,
    }
}

pub(crate) fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

fn quote_string(value: &str) -> String {
    format!("'{}'", value.replace('\'', "''"))
}

pub(crate) fn quote_time(time: i64) -> String {
    format!("'{}'", Timestamp(time).to_rfc3339())
}

/// Translates a condition to an operand of `AND`.
fn conjunct(table: &TableSchema, expr: &Expr) -> Result<String> {
    let sql = predicate(table, expr)?;
    let is_disjunction = matches!(expr, Expr::Binary(Operator::Or, ..));
    Ok(if is_disjunction && sql != TRUE && sql != FALSE {
        format!("({sql})")
    } else {
        sql
    })
}

/// Translates a condition. Constant parts are evaluated, so the result may be [`TRUE`] or
/// [`FALSE`].
fn predicate(table: &TableSchema, expr: &Expr) -> Result<String> {
    let (operator, left, right) = match expr {
        Expr::Literal(Value::Boolean(value)) => return Ok(constant(*value)),
        Expr::Binary(operator, left, right) if !operator.is_arithmetic() => {
            (*operator, &**left, &**right)
        }
        _ => return Err(invalid_condition(expr)),
    };

    let (left, right, neutral) = match (operator, right) {
        (Operator::And, _) => (conjunct(table, left)?, conjunct(table, right)?, TRUE),
        (Operator::Or, _) => (predicate(table, left)?, predicate(table, right)?, FALSE),
        (Operator::Matches | Operator::NotMatches, Expr::Regex(pattern)) => {
            let is_negated = operator == Operator::NotMatches;
            return Ok(regex_match(operand(table, left)?, pattern, is_negated));
        }
        _ => {
            return Ok(comparison(
                operator,
                operand(table, left)?,
                operand(table, right)?,
            ));
        }
    };

    let is_constant = |sql: &str| sql == TRUE || sql == FALSE;
    Ok(
        if left == neutral || (is_constant(&right) && right != neutral) {
            right
        } else if right == neutral || is_constant(&left) {
            left
        } else {
            format!("{left} {} {right}", operator.text())
        },
    )
}

fn constant(value: bool) -> String {
    let sql = if value { TRUE } else { FALSE };
    sql.to_owned()
}

/// One side of a comparison.
enum Operand {
    Constant(Value),
    /// A SQL expression and its type.
    Sql(String, Kind),
}

impl Operand {
    /// Returns the SQL and its type, or `None` for null. All numbers count as floats and all tags
    /// as strings.
    fn into_sql(self) -> Option<(String, Kind)> {
        Some(match self {
            Operand::Constant(Value::Null) => return None,
            Operand::Constant(Value::Float(value)) => (format!("{value:e}"), Kind::Float),
            Operand::Constant(Value::Integer(value)) => (value.to_string(), Kind::Float),
            Operand::Constant(Value::Unsigned(value)) => (value.to_string(), Kind::Float),
            Operand::Constant(Value::String(text)) => (quote_string(&text), Kind::String),
            Operand::Constant(Value::Boolean(value)) => (constant(value), Kind::Boolean),
            Operand::Sql(sql, Kind::Tag) => (format!("coalesce({sql}, '')"), Kind::String),
            Operand::Sql(sql, kind) if kind.is_numeric() => (sql, Kind::Float),
            Operand::Sql(sql, kind) => (sql, kind),
        })
    }
}

fn operand(table: &TableSchema, expr: &Expr) -> Result<Operand> {
    let number = |expr: &Expr| -> Result<Option<String>> {
        let sql = operand(table, expr)?.into_sql();
        Ok(sql
            .filter(|(_, kind)| kind.is_numeric())
            .map(|(sql, _)| sql))
    };

    let computed = match expr {
        Expr::Literal(value) => return Ok(Operand::Constant(value.clone())),
        Expr::Duration(ns) => return Ok(Operand::Constant(Value::Integer(*ns))),
        Expr::Column(name, qualifier) => {
            let stored = table.column(name).map(|column| kind_of(column.kind));
            let kind = stored.and_then(|stored| qualified_kind(stored, *qualifier));
            let sql = kind.and_then(|kind| column(table, name, kind));
            return Ok(match (sql.zip(kind), qualifier) {
                (Some((sql, kind)), _) => Operand::Sql(sql, kind),
                (None, None | Some(Qualifier::Kind(Kind::Tag))) => {
                    Operand::Constant(Value::string(""))
                }
                (None, Some(_)) => Operand::Constant(Value::Null),
            });
        }
        Expr::Call(name, arguments) if Math::from_name(name).is_some() && arguments.len() == 1 => {
            number(&arguments[0])?.map(|argument| format!("{name}({argument})"))
        }
        Expr::Binary(operator, left, right) if operator.is_arithmetic() => {
            let operands = number(left)?.zip(number(right)?);
            operands.map(|(left, right)| match operator {
                Operator::Divide => format!("(CAST({left} AS DOUBLE) / nullif({right}, 0))"),
                Operator::Modulo => format!("({left} % nullif({right}, 0))"),
                _ => format!("({left} {} {right})", operator.text()),
            })
        }
        _ => return Err(invalid_condition(expr)),
    };

    Ok(match computed {
        Some(sql) => Operand::Sql(sql, Kind::Float),
        None => Operand::Constant(Value::Null),
    })
}

fn comparison(operator: Operator, left: Operand, right: Operand) -> String {
    let is_equality = matches!(operator, Operator::Equal | Operator::NotEqual);
    match (left, right) {
        (Operand::Constant(left), Operand::Constant(right)) => {
            constant(holds(operator, &left, &right))
        }
        (Operand::Sql(tag, Kind::Tag), Operand::Constant(Value::String(text)))
        | (Operand::Constant(Value::String(text)), Operand::Sql(tag, Kind::Tag))
            if is_equality =>
        {
            let is_negated = operator == Operator::NotEqual;
            let test = format!("= {}", quote_string(&text));
            string_test(&tag, &test, is_negated, text.is_empty() != is_negated)
        }
        (left, right) => match (left.into_sql(), right.into_sql()) {
            (Some((left, kind)), Some((right, right_kind)))
                if kind == right_kind && (is_equality || kind.is_numeric()) =>
            {
                format!("{left} {} {right}", operator.text())
            }
            _ => constant(false),
        },
    }
}

fn regex_match(operand: Operand, pattern: &Pattern, is_negated: bool) -> String {
    match operand {
        Operand::Constant(Value::String(text)) => constant(pattern.matches(&text) != is_negated),
        Operand::Sql(column, kind @ (Kind::Tag | Kind::String)) => {
            let values = pattern.literals().into_iter().flatten();
            let values: Vec<String> = values.map(|value| quote_string(value)).collect();
            let test = match &values[..] {
                [value] => format!("= {value}"),
                [_, ..] => format!("IN ({})", values.join(", ")),
                [] => format!("~ {}", quote_string(pattern.as_str())),
            };
            let accepts_null = kind == Kind::Tag && pattern.matches("") != is_negated;
            string_test(&column, &test, is_negated, accepts_null)
        }
        _ => constant(false),
    }
}

fn string_test(column: &str, test: &str, is_negated: bool, accepts_null: bool) -> String {
    let test = if is_negated {
        format!("NOT ({column} {test})")
    } else {
        format!("{column} {test}")
    };
    if accepts_null {
        format!("({test} OR {column} IS NULL)")
    } else {
        test
    }
}
