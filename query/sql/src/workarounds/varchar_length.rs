//! Makes a cast to `VARCHAR(n)` truncate, as in PostgreSQL. BI tools send such casts.
//!
//! DataFusion 55.2 ignores the length:
//!
//! ```sql
//! SELECT CAST('abcdef' AS VARCHAR(3))
//! -- correct: abc
//! -- stock: abcdef
//! ```
//!
//! Here the cast is wrapped in `left(…, 3)`.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{CharacterLength, DataType, Expr, Statement, Value};

use crate::syntax::ast_util::function_call;
use crate::walk::visit_expressions_mut;

/// Rewrites the casts to `VARCHAR(n)` and `CHARACTER VARYING(n)`.
pub fn truncate_varchar_casts(statement: &mut Statement) {
    let _ = visit_expressions_mut(statement, |expr| {
        if let Expr::Cast { data_type, .. } = expr
            && let DataType::Varchar(length) | DataType::CharacterVarying(length) = data_type
        {
            let length = length.take();
            *data_type = DataType::Varchar(None);
            if let Some(CharacterLength::IntegerLength { length, .. }) = length {
                let length = length.min(i32::MAX as u64).to_string();
                let text = std::mem::replace(expr, Expr::value(Value::Null));
                let length = Expr::value(Value::Number(length, false));
                *expr = function_call("left", [text, length]);
            }
        }
        ControlFlow::<()>::Continue(())
    });
}
