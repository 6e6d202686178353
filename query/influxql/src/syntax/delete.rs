//! The syntax of `DELETE` and `DROP SERIES`, and of the predicates of InfluxDB 2's delete API.

use std::collections::BTreeMap;

use super::ast::{Delete, Expr, Measurement, Operator, Statement};
use super::parser::Parser;
use super::value::Value;

impl Parser<'_> {
    /// Parses `[FROM measurement, …] [WHERE condition]`, of which at least one is required.
    pub(super) fn delete(&mut self) -> Result<Statement, String> {
        if !self.is_at(0, "FROM") && !self.is_at(0, "WHERE") {
            return Err(self.unexpected("FROM, WHERE"));
        }
        let sources = if self.accept("FROM") {
            self.list(Self::measurement)?
        } else {
            vec![Measurement::all()]
        };
        let condition = self.clause("WHERE", Self::expr)?;
        Ok(Statement::Delete(Box::new(Delete { sources, condition })))
    }
}

/// Parses `key="value" AND key!="value" …` into its terms, of which there may be none.
///
/// # Errors
///
/// Returns a message for the client if the predicate is invalid or too complex.
pub(crate) fn parse_predicate(text: &str) -> Result<Vec<(String, Operator, String)>, String> {
    let mut parser = Parser::new(text, &BTreeMap::new())?;
    let mut pending = match parser.peek() {
        Some(_) => vec![parser.expr()?],
        None => Vec::new(),
    };
    if parser.peek().is_some() {
        return Err(parser.unexpected("AND"));
    }

    let invalid = || r#"expected terms like tag="value" or tag!="value", joined by AND"#.to_owned();
    let mut terms = Vec::new();
    while let Some(expr) = pending.pop() {
        match expr {
            Expr::Binary(Operator::And, left, right) => pending.extend([*right, *left]),
            Expr::Binary(operator @ (Operator::Equal | Operator::NotEqual), key, value) => {
                let Expr::Column(key, None) = *key else {
                    return Err(invalid());
                };
                // In InfluxQL, text in double quotes is a name.
                let value = match *value {
                    Expr::Column(text, None) => text,
                    Expr::Literal(Value::String(text)) => text.to_string(),
                    Expr::Literal(Value::Integer(number)) => number.to_string(),
                    Expr::Literal(Value::Boolean(flag)) => flag.to_string(),
                    _ => return Err(invalid()),
                };
                terms.push((key, operator, value));
            }
            _ => return Err(invalid()),
        }
    }

    Ok(terms)
}
