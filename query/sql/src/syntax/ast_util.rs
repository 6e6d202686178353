//! Helpers that build and inspect sqlparser's syntax tree.

use datafusion::execution::session_state::SessionState;
use datafusion::sql::sqlparser::ast::{
    self, FunctionArg, FunctionArgExpr, FunctionArgumentList, FunctionArguments, Ident, ObjectName,
    TableAlias, TableFactor,
};

/// Returns the qualifier of a table's columns, or `None` if they have no common qualifier.
pub(crate) fn table_qualifier(table: &TableFactor) -> Option<ObjectName> {
    match table {
        _ if let Some(alias) = table_alias(table) => Some(ObjectName::from(alias.name.clone())),
        TableFactor::Table {
            name, args: None, ..
        } => Some(name.clone()),
        // This is the name that DataFusion gives a table function.
        TableFactor::Table { name, .. } => Some(ObjectName::from(Ident::new(format!("{name}()")))),
        _ => None,
    }
}

/// Returns the alias of a table in `FROM`, including any column aliases.
pub fn table_alias(table: &TableFactor) -> Option<&TableAlias> {
    use TableFactor::{Derived, Function, NestedJoin, Table, UNNEST};
    match table {
        Table { alias, .. }
        | Derived { alias, .. }
        | NestedJoin { alias, .. }
        | UNNEST { alias, .. }
        | Function { alias, .. } => alias.as_ref(),
        _ => None,
    }
}

/// Builds the AST of a function call.
pub(crate) fn function_call<const N: usize>(name: &str, values: [ast::Expr; N]) -> ast::Expr {
    let args = values
        .map(|value| FunctionArg::Unnamed(FunctionArgExpr::Expr(value)))
        .into();
    ast::Expr::Function(ast::Function {
        name: ObjectName::from(Ident::new(name)),
        uses_odbc_syntax: false,
        parameters: FunctionArguments::None,
        args: FunctionArguments::List(FunctionArgumentList {
            duplicate_treatment: None,
            args,
            clauses: Vec::new(),
        }),
        filter: None,
        null_treatment: None,
        over: None,
        within_group: Vec::new(),
    })
}

/// Builds the AST of a binary operation.
pub(crate) fn binary(left: ast::Expr, op: ast::BinaryOperator, right: ast::Expr) -> ast::Expr {
    ast::Expr::BinaryOp {
        left: Box::new(left),
        op,
        right: Box::new(right),
    }
}

/// Builds the AST of a cast.
pub(crate) fn cast(value: ast::Expr, data_type: ast::DataType) -> ast::Expr {
    ast::Expr::Cast {
        kind: ast::CastKind::Cast,
        expr: Box::new(value),
        data_type,
        array: false,
        format: None,
    }
}

/// Moves `expr` out of its tree. Cloning would recurse over it without growing the stack.
pub(crate) fn take(expr: &mut ast::Expr) -> ast::Expr {
    std::mem::replace(expr, ast::Expr::value(ast::Value::Null))
}

/// Returns whether `call` is one of an aggregate without a window.
pub(crate) fn is_aggregate(call: &ast::Function, session: &SessionState) -> bool {
    let name = call.name.0.last().and_then(|name| name.as_ident());
    call.over.is_none()
        && name.is_some_and(|name| {
            session
                .aggregate_functions()
                .contains_key(&name.value.to_lowercase())
        })
}
