//! Expands the wildcards of a `SELECT` list and names its columns, as InfluxDB does.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use query::{Error, Result};

use super::function::accepts;
use super::source::{SourceColumns, qualified_kind};
use crate::syntax::{Expr, Field, Kind, Qualifier};

/// Maximum number of columns in the result of a statement.
const MAX_COLUMNS: usize = 4_000;

/// Returns the result columns after the time, with wildcards and regular expressions replaced by
/// the matching `columns`. The tags in `grouped` are not repeated as columns.
pub(super) fn expand(
    fields: &[Field],
    columns: &SourceColumns,
    grouped: &BTreeSet<Arc<str>>,
) -> Result<Vec<Field>> {
    let mut expanded = Vec::new();
    for field in fields.iter().filter(|field| !field.expr.is_time()) {
        let (function, argument) = innermost(&field.expr);
        if !argument.is_wildcard() {
            expanded.push(field.clone());
            expanded.extend(ranking_columns(&field.expr).iter().map(|expr| Field {
                expr: expr.clone(),
                alias: None,
            }));
        } else {
            // A tag follows the field of the same name.
            let candidates = columns.kinds.iter().flat_map(|(name, &kind)| {
                let is_also_tag = kind != Kind::Tag && columns.tags.contains(name);
                std::iter::once((name, kind)).chain(is_also_tag.then_some((name, Kind::Tag)))
            });
            for (name, kind) in candidates {
                let is_eligible = match function {
                    Some(function) => kind != Kind::Tag && accepts(function, kind),
                    None => kind != Kind::Tag || !grouped.contains(name),
                };
                if is_eligible && selects(argument, name, kind) {
                    let qualifier = (kind == Kind::Tag).then_some(Qualifier::TAG);
                    let column = Expr::Column(name.to_string(), qualifier);
                    expanded.push(Field {
                        expr: with_column(&field.expr, column),
                        alias: function.map(|_| format!("{}_{name}", field_name(field))),
                    });
                }
            }
        }

        if expanded.len() > MAX_COLUMNS {
            return Err(Error::sql(format!(
                "the result has more than {MAX_COLUMNS} columns (limit max_columns, fixed): \
                 select fewer"
            )));
        }
    }

    Ok(expanded)
}

/// Returns whether `expr` is a wildcard or a regular expression that stands for a column.
pub(super) fn selects(expr: &Expr, name: &str, kind: Kind) -> bool {
    match expr {
        Expr::Wildcard(qualifier) => qualified_kind(kind, *qualifier).is_some(),
        Expr::Regex(pattern) => pattern.matches(name),
        _ => false,
    }
}

/// Returns the arguments between the first and the last one of `top` or `bottom`. They become
/// columns of the result.
pub(crate) fn ranking_columns(expr: &Expr) -> &[Expr] {
    match expr {
        Expr::Call(name, arguments)
            if arguments.len() > 2 && (name == "top" || name == "bottom") =>
        {
            &arguments[1..arguments.len() - 1]
        }
        _ => &[],
    }
}

/// Follows the first arguments of nested calls. Returns the innermost function and its argument.
fn innermost(mut expr: &Expr) -> (Option<&str>, &Expr) {
    let mut function = None;
    while let Expr::Call(name, arguments) = expr
        && let Some(first) = arguments.first()
    {
        (function, expr) = (Some(name.as_str()), first);
    }
    (function, expr)
}

/// Returns `expr` with its [`innermost`] argument replaced by a column.
fn with_column(expr: &Expr, column: Expr) -> Expr {
    match expr {
        Expr::Call(name, arguments) if !arguments.is_empty() => {
            let first = with_column(&arguments[0], column);
            let arguments = std::iter::once(first).chain(arguments[1..].iter().cloned());
            Expr::Call(name.clone(), arguments.collect())
        }
        _ => column,
    }
}

/// Returns the column names. Repeated names get the suffixes `_1`, `_2` and so on.
pub(super) fn column_names(fields: &[Field]) -> Vec<String> {
    let mut taken: HashSet<String> = fields.iter().filter_map(|f| f.alias.clone()).collect();
    let mut names = Vec::new();
    for field in fields {
        let base = field_name(field);
        let mut name = base.clone();
        let mut suffix = 0;
        while field.alias.is_none() && !taken.insert(name.clone()) {
            suffix += 1;
            name = format!("{base}_{suffix}");
        }
        names.push(name);
    }
    names
}

fn field_name(field: &Field) -> String {
    fn collect<'a>(expr: &'a Expr, names: &mut Vec<&'a str>) {
        match expr {
            // InfluxDB evaluates a function of constants before it names the column.
            Expr::Call(_, arguments) if arguments.iter().all(|a| matches!(a, Expr::Literal(_))) => {
            }
            Expr::Column(name, _) | Expr::Call(name, _) => names.push(name),
            Expr::Binary(_, left, right) => {
                collect(left, names);
                collect(right, names);
            }
            _ => {}
        }
    }
    field.alias.clone().unwrap_or_else(|| {
        let mut names = Vec::new();
        collect(&field.expr, &mut names);
        names.join("_")
    })
}
