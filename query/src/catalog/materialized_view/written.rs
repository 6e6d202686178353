//! Finds the SQL of an aggregate's argument and `FILTER` clause in the query of a view.
//!
//! A plan cannot be turned into the text that it came from, so this reads the syntax tree.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, Function, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, SelectItem, SetExpr,
    Statement,
};
use model::schema::TIME_COLUMN;
use model::view::{ExpressionInput, ExpressionText, TextPart};
use model::{ColumnKind, TableSchema};
use sql::walk::visit_expressions_mut;

/// The character on both sides of an input's position, while an expression is formatted.
const MARK: char = '\0';

/// Returns the expression at `position` in the select list of a query.
pub(crate) fn selected(statement: &Statement, position: usize) -> Option<&Expr> {
    let Statement::Query(query) = statement else {
        return None;
    };
    let mut body = &*query.body;
    while let SetExpr::Query(inner) = body {
        body = &*inner.body;
    }
    match body.as_select()?.projection.get(position)? {
        SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. } => Some(expr),
        _ => None,
    }
}

/// Returns the first argument of the aggregate `call`.
pub(super) fn argument_of(call: &Expr) -> Option<&Expr> {
    let FunctionArguments::List(list) = &as_function(call)?.args else {
        return None;
    };
    match list.args.first()? {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(argument)) => Some(argument),
        _ => None,
    }
}

/// Returns the condition in the `FILTER` clause of the aggregate `call`.
pub(super) fn filter_of(call: &Expr) -> Option<&Expr> {
    as_function(call)?.filter.as_deref()
}

fn as_function(expr: &Expr) -> Option<&Function> {
    match expr {
        Expr::Nested(inner) => as_function(inner),
        Expr::Function(function) => Some(function),
        _ => None,
    }
}

/// Returns the text of `expr`, or `None` if it is not an expression of one row of `table`.
pub(super) fn to_text(expr: &Expr, table: &TableSchema) -> Option<ExpressionText> {
    if expr.to_string().contains(MARK) {
        return None;
    }

    let mut marked = expr.clone();
    let mut inputs = Vec::new();
    let outcome = visit_expressions_mut(&mut marked, |part| {
        let name = match &*part {
            Expr::Identifier(name) => Some(name),
            Expr::CompoundIdentifier(names) => names.last(),
            Expr::Subquery(_) | Expr::Exists { .. } | Expr::InSubquery { .. } => {
                return ControlFlow::Break(());
            }
            _ => None,
        };
        if let Some(input) = name.and_then(|name| as_input(&name.value, table)) {
            let known = inputs.iter().position(|other| *other == input);
            let position = known.unwrap_or(inputs.len());
            inputs.extend(known.is_none().then_some(input));
            *part = Expr::Identifier(Ident::new(format!("{MARK}{position}{MARK}")));
        }
        ControlFlow::Continue(())
    });
    outcome.continue_value()?;

    let mut parts = Vec::new();
    for (index, piece) in marked.to_string().split(MARK).enumerate() {
        if index % 2 == 1 {
            parts.push(TextPart::Input(piece.parse().ok()?));
        } else if !piece.is_empty() {
            parts.push(TextPart::Sql(piece.into()));
        }
    }
    Some(ExpressionText { inputs, parts })
}

fn as_input(name: &str, table: &TableSchema) -> Option<ExpressionInput> {
    let column = table.column(name);
    (column.is_some() || name == TIME_COLUMN).then(|| ExpressionInput {
        column: column.map(|column| column.id),
        is_integer: column.is_some_and(
            |column| matches!(column.kind, ColumnKind::Field(stored) if stored.is_integer()),
        ),
    })
}
