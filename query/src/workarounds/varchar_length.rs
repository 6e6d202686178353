//! Truncates strings that are cast to `VARCHAR(n)` or `CHAR(n)`, which is common in generated SQL.
//!
//! DataFusion 55.2 ignores the length:
//!
//! `SELECT 'abcdef'::VARCHAR(3)`
//!
//! Stock DataFusion returns 'abcdef'. Here the cast is wrapped in `left`.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    CharacterLength, DataType, Expr, Statement, Value, VisitMut, VisitorMut,
};

use crate::sql::ast_util::function_call;

/// Wraps each cast to a length-limited string type in `left`.
pub(crate) fn truncate_varchar_casts(statement: &mut Statement) {
    let _ = statement.visit(&mut VarcharCastRewriter);
}

struct VarcharCastRewriter;

impl VisitorMut for VarcharCastRewriter {
    type Break = ();

    fn post_visit_expr(&mut self, expression: &mut Expr) -> ControlFlow<()> {
        if let Expr::Cast {
            data_type: DataType::Varchar(length) | DataType::Char(length),
            ..
        } = expression
            && let Some(CharacterLength::IntegerLength { length, .. }) = length.take()
        {
            let length = Expr::value(Value::Number(length.to_string(), false));
            *expression = function_call("left", [expression.clone(), length]);
        }
        ControlFlow::Continue(())
    }
}
