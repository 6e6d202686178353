//! `counter::float - lag(counter::float) OVER w`: `FLOAT` has 64 bits, as in PostgreSQL and as fields have.
//!
//! DataFusion gives it 32, which tell seven digits: 1711800001 and 1711800011 are then one number. `REAL` has 32 in both.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{ArrayElemTypeDef, DataType, ExactNumberInfo, Expr, Statement, TypedString, visit_expressions_mut};

/// Writes `DOUBLE` for it, in lists and structs too.
pub(crate) fn write_out(statement: &mut Statement) {
    let _ = visit_expressions_mut(statement, |part| {
        if let Expr::Cast { data_type, .. } | Expr::TypedString(TypedString { data_type, .. }) = part {
            widen(data_type);
        }
        ControlFlow::<()>::Continue(())
    });
}

/// Not by recursion: how deep a type may be is checked later.
fn widen(kind: &mut DataType) {
    let mut kinds = vec![kind];
    while let Some(kind) = kinds.pop() {
        match kind {
            DataType::Float(ExactNumberInfo::None) => *kind = DataType::Double(ExactNumberInfo::None),
            DataType::Array(ArrayElemTypeDef::SquareBracket(within, _) | ArrayElemTypeDef::AngleBracket(within)) => kinds.push(within),
            DataType::Struct(fields, _) => kinds.extend(fields.iter_mut().map(|field| &mut field.field_type)),
            _ => {}
        }
    }
}
