//! The syntax whose meaning in a PostgreSQL session differs from alluvium's own.

use std::ops::ControlFlow;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, FieldRef, TimeUnit};
use datafusion::common::Result;
use datafusion::logical_expr::planner::TypePlanner;
use datafusion::sql::sqlparser::ast::{
    self, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Statement, TimezoneInfo, Value,
};

use super::WALL_CLOCK_ZONE;
use super::functions::TIMEZONE;
use crate::syntax::ast_util::{cast, function_call, take};
use crate::walk::visit_expressions_mut;

const TIMESTAMP: ast::DataType = ast::DataType::Timestamp(None, TimezoneInfo::None);
const TIMESTAMPTZ: ast::DataType = ast::DataType::Timestamp(None, TimezoneInfo::Tz);
const TIME: ast::DataType = ast::DataType::Time(None, TimezoneInfo::None);

/// Type planner that makes `TIMESTAMP` a wall-clock time. `TIMESTAMPTZ` remains an instant.
#[derive(Debug)]
pub struct WallClockTypes;

impl TypePlanner for WallClockTypes {
    fn plan_type_field(&self, sql_type: &ast::DataType) -> Result<Option<FieldRef>> {
        let ast::DataType::Timestamp(digits, TimezoneInfo::None | TimezoneInfo::WithoutTimeZone) =
            sql_type
        else {
            return Ok(None);
        };
        let unit = match digits {
            Some(0) => TimeUnit::Second,
            Some(3) => TimeUnit::Millisecond,
            Some(6) => TimeUnit::Microsecond,
            None | Some(9) => TimeUnit::Nanosecond,
            Some(_) => return Ok(None),
        };
        let data_type = DataType::Timestamp(unit, Some(WALL_CLOCK_ZONE.into()));
        Ok(Some(Arc::new(Field::new("", data_type, true))))
    }
}

/// Replaces `AT TIME ZONE` and the functions that depend on the session's zone with conversions.
pub fn rewrite_syntax(statement: &mut Statement) {
    let _ = visit_expressions_mut(statement, |expr| {
        if let Some(replacement) = replace(expr) {
            *expr = replacement;
        }
        ControlFlow::<()>::Continue(())
    });
}

/// Returns the replacement of `expr`, and moves its operands into it.
fn replace(expr: &mut Expr) -> Option<Expr> {
    let call = match expr {
        Expr::AtTimeZone {
            timestamp,
            time_zone,
        } => return Some(function_call(TIMEZONE, [take(time_zone), take(timestamp)])),
        Expr::Function(call) => call,
        _ => return None,
    };

    let name = call.name.0.last()?.as_ident()?.value.to_ascii_lowercase();
    let mut arguments = Vec::new();
    if let FunctionArguments::List(list) = &mut call.args {
        for argument in &mut list.args {
            let FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) = argument else {
                return None;
            };
            arguments.push(value);
        }
    }

    let now = || function_call("now", []);
    Some(match (name.as_str(), &mut arguments[..]) {
        ("current_date" | "today", []) => cast(now(), ast::DataType::Date),
        ("current_time" | "localtime", []) => cast(now(), TIME),
        ("localtimestamp", []) => cast(now(), TIMESTAMP),
        ("date", [time]) => cast(take(time), ast::DataType::Date),
        ("to_local_time", [time]) => cast(take(time), TIMESTAMP),
        // DataFusion finds no common type for a timestamp and a literal in quotes.
        ("coalesce" | "greatest" | "least", all) if all.iter().any(|value| is_time(value)) => {
            for value in all {
                if matches!(value, Expr::Value(literal) if matches!(literal.value, Value::SingleQuotedString(_)))
                {
                    **value = cast(take(value), TIMESTAMPTZ);
                }
            }
            return None;
        }
        // The zone is repeated, so it must not be an expression that could contain this one.
        ("date_trunc", [unit, time, zone])
            if matches!(
                **zone,
                Expr::Value(_) | Expr::Identifier(_) | Expr::CompoundIdentifier(_)
            ) =>
        {
            let local = function_call(TIMEZONE, [zone.clone(), cast(take(time), TIMESTAMPTZ)]);
            let truncated = function_call("date_trunc", [take(unit), local]);
            function_call(TIMEZONE, [take(zone), truncated])
        }
        _ => return None,
    })
}

/// Returns whether `expr` is the column `time`, or its minimum or maximum.
fn is_time(expr: &Expr) -> bool {
    let is_named = |name: Option<&ast::Ident>, wanted: &str| {
        name.is_some_and(|name| name.value.eq_ignore_ascii_case(wanted))
    };
    match expr {
        Expr::Identifier(name) => is_named(Some(name), "time"),
        Expr::CompoundIdentifier(names) => is_named(names.last(), "time"),
        Expr::Function(ast::Function {
            name,
            args: FunctionArguments::List(list),
            ..
        }) => {
            let name = name.0.last().and_then(|part| part.as_ident());
            (is_named(name, "min") || is_named(name, "max"))
                && matches!(&list.args[..], [FunctionArg::Unnamed(FunctionArgExpr::Expr(e))] if is_time(e))
        }
        _ => false,
    }
}
