//! Allows expressions that differ only in a cast.
//!
//! DataFusion 55.2 derives a column's name from its expression without the casts, and rejects
//! duplicate names even if each column has an alias:
//!
//! ```sql
//! -- https://github.com/apache/datafusion/issues/18975
//! SELECT sum(x) AS a, sum(x::DOUBLE) AS b FROM (VALUES (1)) t(x)
//! -- correct: 1, 1.0
//! -- stock: error: duplicate unqualified field name
//! ```
//!
//! `arrow_cast(x, 'Float64')` has a name of its own, so a statement that fails in this way is
//! planned again with that function.

use std::ops::ControlFlow;

use datafusion::arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType, TimeUnit};
use datafusion::common::{DataFusionError, SchemaError};
use datafusion::sql::sqlparser::ast::{self, CastKind, Expr, Statement, Value, VisitorMut};

use crate::syntax::ast_util::{function_call, take};
use crate::walk::{WalkSyntaxMut, visit_expressions};
use crate::workarounds::numeric::floats::{PLAIN_NUMERIC_PRECISION, PLAIN_NUMERIC_SCALE};

/// Returns whether planning failed because two columns have the same name.
pub fn is_duplicate_name(error: &DataFusionError) -> bool {
    match error.find_root() {
        DataFusionError::SchemaError(e, _) => {
            matches!(
                e.as_ref(),
                SchemaError::DuplicateUnqualifiedField { .. }
                    | SchemaError::DuplicateQualifiedField { .. }
            )
        }
        // DataFusion has no error type for this case.
        DataFusionError::Plan(message) => message.contains("unique expression names"),
        _ => false,
    }
}

/// Rewrites casts as `arrow_cast` calls. Returns whether there was any to rewrite.
pub fn rewrite_casts(statement: &mut Statement) -> bool {
    let mut rewriter = CastRewriter { found: false };
    let _ = statement.visit_mut_dyn(&mut rewriter);
    rewriter.found
}

struct CastRewriter {
    found: bool,
}

impl VisitorMut for CastRewriter {
    type Break = ();

    fn post_visit_expr(&mut self, expression: &mut Expr) -> ControlFlow<()> {
        // The real type of this cast is chosen later, so its operand gets the name of its own.
        if let Expr::Cast {
            expr, data_type, ..
        } = expression
            && is_plain_numeric(data_type)
        {
            if has_column(expr) {
                **expr = function_call("coalesce", [take(expr)]);
                self.found = true;
            }
            return ControlFlow::Continue(());
        }

        let (value, target) = match &*expression {
            Expr::Cast {
                kind: CastKind::Cast | CastKind::DoubleColon,
                expr,
                data_type,
                format: None,
                ..
            } => (&**expr, arrow_type(data_type)),
            // This is a cast too. It stays inside the call, because `local_times` looks for it.
            zoned @ Expr::AtTimeZone { time_zone, .. } => (zoned, zoned_timestamp_type(time_zone)),
            _ => return ControlFlow::Continue(()),
        };
        if let Some(target) = target {
            let type_name = Expr::value(Value::SingleQuotedString(target.to_string()));
            *expression = function_call("arrow_cast", [value.clone(), type_name]);
            self.found = true;
        }
        ControlFlow::Continue(())
    }
}

fn is_plain_numeric(target: &ast::DataType) -> bool {
    let plain = ast::ExactNumberInfo::PrecisionAndScale(
        PLAIN_NUMERIC_PRECISION.into(),
        PLAIN_NUMERIC_SCALE.into(),
    );
    matches!(target, ast::DataType::Decimal(size) | ast::DataType::Numeric(size) if *size == plain)
}

fn has_column(expression: &Expr) -> bool {
    let search = visit_expressions(expression, |part| match part {
        Expr::Identifier(_) | Expr::CompoundIdentifier(_) => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    });
    search.is_break()
}

fn zoned_timestamp_type(zone: &Expr) -> Option<DataType> {
    let Expr::Value(zone) = zone else { return None };
    Some(DataType::Timestamp(
        TimeUnit::Nanosecond,
        Some(zone.clone().into_string()?.into()),
    ))
}

/// Returns the Arrow type of a common SQL type. Timestamps are excluded: a cast reads a number as
/// seconds, but `arrow_cast` reads it as nanoseconds.
fn arrow_type(target: &ast::DataType) -> Option<DataType> {
    Some(match target {
        ast::DataType::Double(_) | ast::DataType::DoublePrecision | ast::DataType::Float8 => {
            DataType::Float64
        }
        ast::DataType::Real | ast::DataType::Float4 => DataType::Float32,
        ast::DataType::BigInt(_) | ast::DataType::Int8(_) => DataType::Int64,
        ast::DataType::Int(_) | ast::DataType::Integer(_) | ast::DataType::Int4(_) => {
            DataType::Int32
        }
        ast::DataType::SmallInt(_) | ast::DataType::Int2(_) => DataType::Int16,
        ast::DataType::TinyInt(_) => DataType::Int8,
        ast::DataType::Boolean | ast::DataType::Bool => DataType::Boolean,
        ast::DataType::Varchar(None) | ast::DataType::Text | ast::DataType::String(None) => {
            DataType::Utf8View
        }
        ast::DataType::Date => DataType::Date32,
        ast::DataType::Time(None, ast::TimezoneInfo::None | ast::TimezoneInfo::WithoutTimeZone) => {
            DataType::Time64(TimeUnit::Nanosecond)
        }
        ast::DataType::Decimal(ast::ExactNumberInfo::PrecisionAndScale(digits, scale))
        | ast::DataType::Numeric(ast::ExactNumberInfo::PrecisionAndScale(digits, scale))
            if *digits <= DECIMAL128_MAX_PRECISION.into() =>
        {
            DataType::Decimal128(*digits as u8, (*scale).try_into().ok()?)
        }
        _ => return None,
    })
}
