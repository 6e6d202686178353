//! Makes `FLOAT` a 64-bit type, as in PostgreSQL and like float fields.
//!
//! DataFusion 55.2 maps `FLOAT` to 32 bits, which hold about seven digits:
//!
//! ```sql
//! SELECT 1711800011::FLOAT - 1711800001::FLOAT
//! -- correct: 10.0
//! -- stock: 0.0
//! ```
//!
//! `REAL` has 32 bits in both systems.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    ArrayElemTypeDef, DataType, ExactNumberInfo, Expr, Statement, TypedString,
};

use crate::walk::visit_expressions_mut;

/// Replaces `FLOAT` with `DOUBLE` in all casts, including inside list and struct types.
pub fn widen_float_casts(statement: &mut Statement) {
    let _ = visit_expressions_mut(statement, |expr| {
        if let Expr::Cast { data_type, .. } | Expr::TypedString(TypedString { data_type, .. }) =
            expr
        {
            widen(data_type);
        }
        ControlFlow::<()>::Continue(())
    });
}

/// Iterates instead of recursing, because the nesting depth of types is checked only later.
fn widen(data_type: &mut DataType) {
    let mut pending = vec![data_type];
    while let Some(data_type) = pending.pop() {
        match data_type {
            DataType::Float(ExactNumberInfo::None) => {
                *data_type = DataType::Double(ExactNumberInfo::None)
            }
            DataType::Array(
                ArrayElemTypeDef::SquareBracket(element, _)
                | ArrayElemTypeDef::AngleBracket(element),
            ) => pending.push(element),
            DataType::Struct(fields, _) => {
                pending.extend(fields.iter_mut().map(|field| &mut field.field_type))
            }
            _ => {}
        }
    }
}
