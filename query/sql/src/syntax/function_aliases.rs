//! Names and short forms of SQL functions in other systems.
//!
//! They are resolved in the syntax tree, because DataFusion's own aliases would be listed by
//! `SHOW FUNCTIONS` and `information_schema`.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    CastKind, DataType, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, ObjectNamePart,
    Statement,
};

use super::ast_util::function_call;
use crate::walk::visit_expressions_mut;

/// Pairs of (alias, function).
const ALIASES: [(&str, &str); 3] = [
    ("max_by", "arg_max"),
    ("min_by", "arg_min"),
    // PostgreSQL's name, which Grafana's query builder offers.
    ("variance", "var_samp"),
];

/// Replaces each call of an alias with a call of its function.
pub fn resolve(statement: &mut Statement) {
    let _ = visit_expressions_mut(statement, |expr| {
        if let Expr::Function(call) = expr
            && let [ObjectNamePart::Identifier(name)] = &mut call.name.0[..]
            && let Some((_, function)) = ALIASES
                .iter()
                .find(|(alias, _)| name.value.eq_ignore_ascii_case(alias))
        {
            name.value = (*function).to_owned();
        }
        complete_age(expr);
        ControlFlow::<()>::Continue(())
    });
}

/// Replaces `age(time)` with the age at the start of the current day.
fn complete_age(expr: &mut Expr) {
    if let Expr::Function(call) = expr
        && let [ObjectNamePart::Identifier(name)] = &call.name.0[..]
        && name.value.eq_ignore_ascii_case("age")
        && let FunctionArguments::List(list) = &mut call.args
        && list.args.len() == 1
    {
        let today = Expr::Cast {
            kind: CastKind::Cast,
            expr: Box::new(function_call("now", [])),
            data_type: DataType::Date,
            array: false,
            format: None,
        };
        let today = FunctionArg::Unnamed(FunctionArgExpr::Expr(today));
        list.args.insert(0, today);
    }
}
