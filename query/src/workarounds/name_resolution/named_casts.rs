//! `sum(x), sum(x::DOUBLE)` in one SELECT.
//!
//! DataFusion names a column by its expression without its casts, so two that differ in nothing else have one name, and it refuses the
//! statement though each has an alias. Written as `arrow_cast(x, 'Float64')` the second has a name of its own. That is done only to a
//! statement that was refused for it.

use std::ops::ControlFlow;

use datafusion::arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType, TimeUnit};
use datafusion::common::{DataFusionError, SchemaError};
use datafusion::sql::sqlparser::ast::{
    self, CastKind, Expr, Statement, Value, VisitMut, VisitorMut,
};

use crate::sql::ast_util::function_call;

/// Whether a statement was refused because two of its columns have one name.
pub(crate) fn may_help(e: &DataFusionError) -> bool {
    match e.find_root() {
        DataFusionError::SchemaError(e, _) => {
            matches!(
                e.as_ref(),
                SchemaError::DuplicateUnqualifiedField { .. }
                    | SchemaError::DuplicateQualifiedField { .. }
            )
        }
        DataFusionError::Plan(message) => message.contains("unique expression names"),
        _ => false,
    }
}

/// Gives casts names. `false`: there is none that can have one.
pub(crate) fn write_out(statement: &mut Statement) -> bool {
    let mut casts = Casts { found: false };
    let _ = statement.visit(&mut casts);
    casts.found
}

struct Casts {
    found: bool,
}

impl VisitorMut for Casts {
    type Break = ();

    fn post_visit_expr(&mut self, expression: &mut Expr) -> ControlFlow<()> {
        let (value, kind) = match &*expression {
            Expr::Cast {
                kind: CastKind::Cast | CastKind::DoubleColon,
                expr,
                data_type,
                format: None,
                ..
            } => (&**expr, arrow_type(data_type)),
            // It is a cast too, and stays one: only so is it told from local times.
            zoned @ Expr::AtTimeZone { time_zone, .. } => (zoned, time_in(time_zone)),
            _ => return ControlFlow::Continue(()),
        };
        if let Some(kind) = kind {
            *expression = function_call(
                "arrow_cast",
                [
                    value.clone(),
                    Expr::value(Value::SingleQuotedString(kind.to_string())),
                ],
            );
            self.found = true;
        }
        ControlFlow::Continue(())
    }
}

fn time_in(zone: &Expr) -> Option<DataType> {
    let Expr::Value(zone) = zone else { return None };
    Some(DataType::Timestamp(
        TimeUnit::Nanosecond,
        Some(zone.clone().into_string()?.into()),
    ))
}

/// What DataFusion takes a type for, of those that are usual. No time: a number cast to one is seconds, and to `arrow_cast` nanoseconds.
fn arrow_type(kind: &ast::DataType) -> Option<DataType> {
    Some(match kind {
        ast::DataType::Double(_) | ast::DataType::DoublePrecision | ast::DataType::Float8 => {
            DataType::Float64
        }
        ast::DataType::Real | ast::DataType::Float4 => DataType::Float32,
        ast::DataType::BigInt(_) | ast::DataType::Int8(_) => DataType::Int64,
        ast::DataType::Int(_) | ast::DataType::Integer(_) | ast::DataType::Int4(_) => {
            DataType::Int32
        }
        ast::DataType::Boolean | ast::DataType::Bool => DataType::Boolean,
        ast::DataType::Varchar(None) | ast::DataType::Text | ast::DataType::String(None) => {
            DataType::Utf8View
        }
        ast::DataType::Date => DataType::Date32,
        ast::DataType::Decimal(ast::ExactNumberInfo::PrecisionAndScale(digits, scale))
        | ast::DataType::Numeric(ast::ExactNumberInfo::PrecisionAndScale(digits, scale))
            if *digits <= DECIMAL128_MAX_PRECISION.into() =>
        {
            DataType::Decimal128(*digits as u8, (*scale).try_into().ok()?)
        }
        _ => return None,
    })
}
