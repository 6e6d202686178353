//! Names of SQL functions in other systems.
//!
//! They are resolved in the syntax tree, because DataFusion's own aliases would be listed by
//! `SHOW FUNCTIONS` and `information_schema`.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{Expr, ObjectNamePart, Statement};

use crate::walk::visit_expressions_mut;

/// Pairs of (alias, function).
const ALIASES: [(&str, &str); 1] = [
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
        ControlFlow::<()>::Continue(())
    });
}
