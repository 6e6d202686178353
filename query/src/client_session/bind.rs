//! The substitution of parameter values into a prepared statement.
//!
//! A value in a condition is written into the text as a literal. The statement then uses the plan
//! cache and the route cache like any other. Elsewhere it stays a parameter, which
//! `sql::parameters` binds in the syntax tree. Either way, other nodes receive only what every
//! release understands.

use std::collections::BTreeMap;

use datafusion::arrow::datatypes::DataType;
use model::text::quote_literal;
use sql::session_zone::is_wall_clock;

use super::kind::StatementKind;
use super::prepared::{Placeholder, PreparedStatement, too_many_bytes};
use crate::Result;
use crate::error::Error;
use crate::options::value::Value;
use crate::options::{Dialect, Parameter};

/// A statement with the values of its parameters, ready to be executed.
#[derive(Clone, Debug)]
pub struct Bound {
    pub(super) sql: String,
    pub(super) parameters: BTreeMap<String, Parameter>,
    pub(super) dialect: Dialect,
    pub(super) is_query: bool,
}

pub(super) fn bind(
    statement: &PreparedStatement,
    values: &[Value],
    max_bytes: usize,
) -> Result<Bound> {
    bind_rows(statement, &[values], max_bytes)
}

/// Binds each of `rows` to its own copy of the statement's `VALUES` list. Any other statement takes
/// exactly one row.
pub(super) fn bind_rows(
    statement: &PreparedStatement,
    rows: &[impl AsRef<[Value]>],
    max_bytes: usize,
) -> Result<Bound> {
    let names = statement.parameter_names();
    let start = statement.values_start.unwrap_or(0);
    let mut bound = Bound {
        sql: statement.sql[..start].to_owned(),
        parameters: BTreeMap::new(),
        dialect: statement.dialect,
        is_query: *statement.kind() == StatementKind::Query,
    };

    let mut value_bytes = 0;
    for (row, values) in rows.iter().enumerate() {
        let values: &[Value] = values.as_ref();
        if let Some(name) = names.get(values.len()) {
            return Err(Error::sql(format!(
                "missing value for parameter ${name}: bind one value to each parameter"
            )));
        }

        bound.sql.push_str(if row == 0 { "" } else { "," });
        let mut copied = start;
        for placeholder in &statement.placeholders {
            bound
                .sql
                .push_str(&statement.sql[copied..placeholder.range.start]);
            copied = placeholder.range.end;
            let name = match rows.len() {
                1 => names[placeholder.index].clone(),
                _ => format!("{row}_{}", placeholder.index),
            };
            let value = &values[placeholder.index];
            value_bytes += bound.push_value(value, &name, placeholder, max_bytes);
            if bound.sql.len() + value_bytes > max_bytes {
                return Err(too_many_bytes(max_bytes));
            }
        }

        bound.sql.push_str(&statement.sql[copied..]);
        if bound.sql.len() > max_bytes {
            return Err(too_many_bytes(max_bytes));
        }
    }

    Ok(bound)
}

impl Bound {
    /// Appends the expression for `value`, and returns the number of bytes added to the parameters.
    /// Stops inside a list once the text exceeds `max_bytes`.
    fn push_value(
        &mut self,
        value: &Value,
        name: &str,
        placeholder: &Placeholder,
        max_bytes: usize,
    ) -> usize {
        let (text, sql_type) = match value {
            Value::Plain(parameter) => {
                return self.push_parameter(parameter.clone(), name, placeholder);
            }
            // The comparison converts the text itself.
            Value::Timestamp(text) | Value::LocalTimestamp(text) | Value::Date(text)
                if placeholder.is_time_bound =>
            {
                return self.push_parameter(Parameter::Text(text.clone()), name, placeholder);
            }
            // The function parses the text itself. A cast would read `1M` as a minute.
            Value::Interval(text) if placeholder.is_duration => {
                return self.push_parameter(Parameter::Text(text.clone()), name, placeholder);
            }
            Value::List(elements) => {
                let mut bytes = 0;
                self.sql.push_str(" ARRAY[");
                for (position, element) in elements.iter().enumerate() {
                    self.sql.push_str(if position == 0 { "" } else { "," });
                    let name = format!("{name}_{position}");
                    bytes += self.push_value(element, &name, placeholder, max_bytes);
                    if self.sql.len() > max_bytes {
                        break;
                    }
                }
                self.sql.push(']');
                return bytes;
            }
            Value::Double(text) => (text, "DOUBLE"),
            Value::Timestamp(text) => (text, "TIMESTAMPTZ"),
            Value::LocalTimestamp(text) => (text, "TIMESTAMP"),
            Value::Date(text) => (text, "DATE"),
            Value::Interval(text) => (text, "INTERVAL"),
        };

        self.sql.push_str(" CAST(");
        let bytes = self.push_parameter(Parameter::Text(text.clone()), name, placeholder);
        self.sql.extend([" AS ", sql_type, ")"]);
        bytes
    }

    fn push_parameter(
        &mut self,
        parameter: Parameter,
        name: &str,
        placeholder: &Placeholder,
    ) -> usize {
        // Cast to a timestamp, an integer parameter means nanoseconds, but a literal means seconds.
        let is_cast_integer = placeholder.is_cast && matches!(parameter, Parameter::Int(_));
        // The spaces keep the text from merging with an adjacent token.
        if placeholder.is_in_condition && !is_cast_integer {
            self.sql.push_str(&format!(" {} ", literal(&parameter)));
            return 0;
        }
        self.sql.extend([" $", name, " "]);
        let bytes = match &parameter {
            Parameter::Text(text) => text.len(),
            _ => 0,
        };
        self.parameters.insert(name.to_owned(), parameter);
        bytes
    }
}

/// Returns `parameter` as SQL. The dialect has no backslash escapes, so doubling quotes suffices.
fn literal(parameter: &Parameter) -> String {
    let number = match parameter {
        Parameter::Null => return "NULL".to_owned(),
        Parameter::Bool(flag) => return flag.to_string(),
        Parameter::Text(text) => return quote_literal(text),
        Parameter::Int(number) => number.to_string(),
        Parameter::UInt(number) => number.to_string(),
        // With a point or an exponent, so that it stays a float.
        Parameter::Float(number) => format!("{number:?}"),
    };
    if number.starts_with('-') {
        format!("({number})")
    } else {
        number
    }
}

/// Returns the statement with each placeholder cast to its type in `types`, where that is known.
///
/// Otherwise `n = ANY($1)` becomes `n = ($1)`, from which DataFusion infers the type of an element.
pub(super) fn with_typed_placeholders(
    statement: &PreparedStatement,
    types: &[Option<DataType>],
) -> Bound {
    let mut sql = String::new();
    let mut copied = 0;
    for placeholder in &statement.placeholders {
        match placeholder.quantifier_start {
            Some(start) if types[placeholder.index].is_none() => {
                sql.push_str(&statement.sql[copied..start]);
                sql.push('(');
            }
            _ => sql.push_str(&statement.sql[copied..placeholder.range.start]),
        }
        copied = placeholder.range.end;
        let name = &statement.parameter_names()[placeholder.index];
        sql.push_str(&match &types[placeholder.index] {
            // A limit must be a constant, and its value does not affect any type.
            _ if placeholder.is_limit => " 1 ".to_owned(),
            // The parameters of such an `INSERT` have the types of their columns.
            Some(data_type) if !placeholder.is_cast && !statement.is_batchable() => {
                format!(" CAST(${name} AS {})", sql_type(data_type))
            }
            _ => format!(" ${name} "),
        });
    }
    sql.push_str(&statement.sql[copied..]);
    Bound {
        sql,
        parameters: BTreeMap::new(),
        dialect: statement.dialect,
        is_query: *statement.kind() == StatementKind::Query,
    }
}

/// Returns the SQL type that a value of `data_type` has once it is bound.
fn sql_type(data_type: &DataType) -> String {
    match data_type {
        DataType::List(element) => return format!("{}[]", sql_type(element.data_type())),
        DataType::Boolean => "BOOLEAN",
        _ if is_wall_clock(data_type) => "TIMESTAMP",
        DataType::Timestamp(..) => "TIMESTAMPTZ",
        DataType::Date32 => "DATE",
        DataType::Interval(_) => "INTERVAL",
        _ if data_type.is_integer() => "BIGINT",
        _ if data_type.is_numeric() => "DOUBLE",
        _ => "TEXT",
    }
    .to_owned()
}

#[cfg(test)]
mod tests {
    use datafusion::sql::sqlparser::tokenizer::Token;
    use proptest::prelude::*;

    use super::*;
    use crate::client_session::prepared::split;
    use sql::limits::tokenize;

    fn bind_values(sql: &str, values: &[Value]) -> Bound {
        bind(
            &split(sql, Dialect::Native, 1_000).unwrap()[0],
            values,
            1_000,
        )
        .unwrap()
    }

    #[test]
    fn only_values_in_conditions_become_literals() {
        let values = [
            Value::Plain(Parameter::Int(-1)),
            Value::Timestamp("2026-01-01".to_owned()),
        ];
        let bound = bind_values(
            "SELECT $1 FROM t WHERE v=0-$1 AND time>$2 ORDER BY $1",
            &values,
        );
        assert_eq!(
            bound.sql,
            "SELECT  $1  FROM t WHERE v=0- (-1)  AND time> '2026-01-01'  ORDER BY  $1 "
        );
        assert_eq!(bound.parameters.len(), 1);
    }

    #[test]
    fn only_a_plain_values_list_takes_several_rows() {
        let prepare = |sql: &str| split(sql, Dialect::Native, 1_000).unwrap().remove(0);
        let rows = [1, 2].map(|number| [Value::Plain(Parameter::Int(number))]);
        let bound = bind_rows(&prepare("INSERT INTO t VALUES (now(),?)"), &rows, 1_000).unwrap();
        assert_eq!(
            bound.sql,
            "INSERT INTO t VALUES (now(), $0_0 ),(now(), $1_0 )"
        );
        assert_eq!(bound.parameters["1_0"], Parameter::Int(2));
        for sql in [
            "INSERT INTO t VALUES (?) LIMIT 1",
            "INSERT INTO t (VALUES (?))",
            "INSERT INTO t VALUES (?, (SELECT max(v) FROM t))",
            "VALUES (?)",
        ] {
            assert_eq!(prepare(sql).values_start, None, "{sql}");
        }
    }

    proptest! {
        #[test]
        fn string_value_is_always_one_token(text in "['\"\\\\;$?a \n/*-]{0,12}") {
            let value = Value::Plain(Parameter::Text(text.clone()));
            let bound = bind_values("SELECT 1 WHERE a=$1", &[value]);
            let tokens = tokenize(&bound.sql, 1_000).unwrap();
            prop_assert_eq!(tokens.len(), 6);
            prop_assert_eq!(&tokens[5].token, &Token::SingleQuotedString(text));
        }
    }
}
