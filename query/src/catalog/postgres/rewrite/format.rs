//! Expands PostgreSQL's `format()` with a constant format string into a concatenation.

use datafusion::sql::sqlparser::ast::Expr;

use super::{apply_template, call, take};
use crate::Result;
use crate::catalog::ast_util::{as_column, string};
use crate::catalog::postgres::keywords::quote_ident_template;
use crate::error::Error;

/// Maximum number of specifiers in all format strings of a statement.
const MAX_SPECIFIERS: usize = 500;
/// Maximum size of a value or column name that several specifiers may use.
const MAX_REPEATED_BYTES: usize = 256;

/// The template of `quote_literal`.
pub(super) const QUOTE_LITERAL: &str = "'''' || replace(CAST(x AS TEXT), '''', '''''') || ''''";

/// Returns the expression for `format(pattern, arguments…)`, and moves the arguments into it.
/// Adds its specifiers to the statement's `specifier_count`.
pub(super) fn expand(
    pattern: &str,
    mut arguments: Vec<&mut Expr>,
    specifier_count: &mut usize,
) -> Result<Expr> {
    let mut parts = Vec::new();
    let mut text = String::new();
    let mut moved = vec![false; arguments.len()];
    let mut next_index = 0;
    let mut rest = pattern;

    while let Some((before, after)) = rest.split_once('%') {
        text.push_str(before);
        if let Some(after) = after.strip_prefix('%') {
            text.push('%');
            rest = after;
            continue;
        }

        let (index, specifier) = split_position(after).unwrap_or((next_index, after));
        let template = match specifier.chars().next() {
            Some('s') => "CAST(x AS TEXT)".to_owned(),
            Some('I') => quote_ident_template(),
            Some('L') => format!("coalesce({QUOTE_LITERAL}, 'NULL')"),
            _ => return Err(invalid("an unsupported specifier: use %s, %I, %L or %%")),
        };
        *specifier_count += 1;
        if *specifier_count > MAX_SPECIFIERS {
            return Err(invalid(
                "too many specifiers in this statement: use concat()",
            ));
        }

        let mut argument = match arguments.get_mut(index) {
            None => return Err(invalid("too few arguments: pass one for each specifier")),
            Some(_) if moved[index] => {
                return Err(invalid(
                    "a computed argument twice: pass it once per specifier",
                ));
            }
            Some(argument) if is_small(argument) => (**argument).clone(),
            Some(argument) => {
                moved[index] = true;
                take(argument)
            }
        };
        parts.push(string(&std::mem::take(&mut text)));
        parts.push(apply_template(&template, &mut argument));
        next_index = index + 1;
        rest = &specifier[1..];
    }

    parts.push(string(&(text + rest)));
    Ok(call("concat", parts))
}

/// Splits `2$s` into the index 1 and `s`.
fn split_position(text: &str) -> Option<(usize, &str)> {
    let (digits, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    let position: usize = digits.parse().ok()?;
    Some((position.checked_sub(1)?, rest.strip_prefix('$')?))
}

/// Returns whether copies of `expr` cannot make a statement much larger.
fn is_small(expr: &Expr) -> bool {
    (as_column(expr).is_some() || matches!(expr, Expr::Value(_)))
        && expr.to_string().len() <= MAX_REPEATED_BYTES
}

fn invalid(problem: &str) -> Error {
    Error::sql(format!("format() has {problem}"))
}
