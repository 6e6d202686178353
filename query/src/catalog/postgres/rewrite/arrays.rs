//! PostgreSQL's array literals, such as `'{a,b}'`. A string is one only where an array is required.

use datafusion::sql::sqlparser::ast::{Array, BinaryOperator, DataType, Expr, Value};
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};

use super::{is_word, take};
use crate::catalog::ast_util::string;

/// Returns whether a statement has a string in braces where [`rewrite`] may expect an array.
pub(super) fn has_literal(tokens: &[TokenWithSpan]) -> bool {
    let is_literal = |token: &Token| matches!(token, Token::SingleQuotedString(text) if text.trim_start().starts_with('{'));
    tokens.windows(3).any(|window| {
        let [first, second, third] = [0, 1, 2].map(|index| &window[index].token);
        let is_argument = *second == Token::LParen
            && is_literal(third)
            && ["any", "some", "all", "cast"]
                .iter()
                .any(|name| is_word(first, name));
        let is_contained = matches!(second, Token::AtArrow | Token::ArrowAt) && is_literal(third);
        is_argument || is_contained || (is_literal(second) && *third == Token::DoubleColon)
    })
}

/// Replaces an array literal that is the operand of `expr`.
pub(super) fn rewrite(expr: &mut Expr) {
    match expr {
        // Unlike those of an array, the strings of a list take the type of the left side.
        Expr::AnyOp {
            left,
            compare_op: BinaryOperator::Eq,
            right,
            ..
        } if let Some(list) = elements(right) => *expr = in_list(take(left), list, false),
        Expr::AllOp {
            left,
            compare_op: BinaryOperator::NotEq,
            right,
        } if let Some(list) = elements(right) => *expr = in_list(take(left), list, true),
        Expr::AnyOp { right: operand, .. }
        | Expr::AllOp { right: operand, .. }
        | Expr::BinaryOp {
            op: BinaryOperator::AtArrow | BinaryOperator::ArrowAt,
            right: operand,
            ..
        }
        | Expr::Cast {
            expr: operand,
            data_type: DataType::Array(_),
            ..
        } => {
            if let Some(elements) = elements(operand) {
                **operand = array(elements);
            }
        }
        _ => {}
    }
}

pub(crate) fn array(elem: Vec<Expr>) -> Expr {
    Expr::Array(Array { elem, named: false })
}

fn in_list(operand: Expr, list: Vec<Expr>, negated: bool) -> Expr {
    if list.is_empty() {
        return Expr::value(Value::Boolean(negated));
    }
    Expr::InList {
        expr: Box::new(operand),
        list,
        negated,
    }
}

fn elements(literal: &Expr) -> Option<Vec<Expr>> {
    let Expr::Value(literal) = literal else {
        return None;
    };
    let Value::SingleQuotedString(text) = &literal.value else {
        return None;
    };
    let element = |text: Option<String>| text.map_or(Expr::value(Value::Null), |t| string(&t));
    Some(split_array(text)?.into_iter().map(element).collect())
}

/// Splits a one-dimensional array literal such as `{a,"b c",NULL}`.
pub fn split_array(text: &str) -> Option<Vec<Option<String>>> {
    let inner = text.trim().strip_prefix('{')?.strip_suffix('}')?;
    let mut elements = Vec::new();
    if inner.trim().is_empty() {
        return Some(elements);
    }

    let mut element = String::new();
    let mut in_quotes = false;
    let mut was_quoted = false;
    let mut characters = inner.chars().chain([',']);
    while let Some(character) = characters.next() {
        match character {
            '\\' => element.push(characters.next()?),
            '"' => (in_quotes, was_quoted) = (!in_quotes, true),
            other if in_quotes => element.push(other),
            '{' | '}' => return None,
            ',' => {
                let text = if was_quoted {
                    element.as_str()
                } else {
                    element.trim_end()
                };
                elements.push(
                    (was_quoted || !text.eq_ignore_ascii_case("null")).then(|| text.to_owned()),
                );
                (element, was_quoted) = (String::new(), false);
            }
            ' ' if was_quoted || element.is_empty() => {}
            other => element.push(other),
        }
    }

    (!in_quotes && element.is_empty()).then_some(elements)
}
