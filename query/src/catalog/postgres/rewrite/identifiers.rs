//! Casts to `regclass` and the other object identifier types.
//!
//! PostgreSQL shows such a value as a name, but compares it as a number. Here it is the name, which
//! is converted where it is compared or cast to a number.

use std::collections::HashMap;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    ArrayElemTypeDef, BinaryOperator, DataType, Expr, Statement, Value, VisitorMut,
};
use sql::walk::WalkSyntaxMut;

use super::{arguments_mut, call, is_placeholder, only_column, take, typed_null};
use crate::Result;
use crate::catalog::ast_util::{as_call, as_column, as_string, string};
use crate::catalog::postgres::pg_catalog::definitions::is_regproc_column;
use crate::catalog::postgres::pg_catalog::names::{Lookup, ObjectKind, ObjectNames};
use crate::error::Error;
use crate::runtime::context::QueryContext;

/// Returns whether the lower-case `name` is a type that this module implements.
pub(super) fn is_type(name: &str) -> bool {
    ObjectKind::from_type_name(name).is_some()
}

/// Returns the kind of object whose name the function with the lower-case `name` returns.
pub(super) fn function_kind(name: &str) -> Option<ObjectKind> {
    ObjectKind::from_type_name(name.strip_prefix("to_")?)
}

/// Replaces the casts and the functions such as `to_regclass`.
pub(super) fn expand(statement: &mut Statement, query_ctx: &QueryContext) -> Result<()> {
    let mut expander = Expander {
        query_ctx,
        objects: HashMap::new(),
    };
    let outcome = statement.visit_mut_dyn(&mut expander);
    outcome.break_value().map_or(Ok(()), Err)
}

struct Expander<'a> {
    query_ctx: &'a QueryContext,
    objects: HashMap<ObjectKind, ObjectNames>,
}

impl VisitorMut for Expander<'_> {
    type Break = Error;

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Error> {
        for operand in numeric_operands(expr) {
            let operand = match operand {
                Expr::Subquery(query) => only_column(query),
                operand => Some(operand),
            };
            if let Some(operand) = operand
                && let Some(kind) = object_kind(operand)
            {
                *operand = call(&Lookup::Oid(kind).function_name(), vec![take(operand)]);
            }
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Error> {
        let kind = object_kind(expr);
        match (&mut *expr, kind) {
            (Expr::Cast { expr: operand, .. }, Some(kind)) => {
                if let Some(name) = as_string(operand)
                    && kind == ObjectKind::Class
                    && self.objects(kind).oid(name).is_none()
                {
                    let database = &self.query_ctx.database;
                    return ControlFlow::Break(Error::table_not_found(database, name));
                }
                *expr = self.name_of(kind, take(operand));
            }
            (Expr::Cast { data_type, .. }, None) => replace_system_type(data_type),
            (Expr::Function(_), Some(kind)) => {
                if let Some(argument) = arguments_mut(expr).into_iter().next().map(take) {
                    *expr = self.name_of(kind, argument);
                }
            }
            _ => {}
        }
        ControlFlow::Continue(())
    }
}

impl Expander<'_> {
    fn objects(&mut self, kind: ObjectKind) -> &ObjectNames {
        let entry = self.objects.entry(kind);
        entry.or_insert_with(|| ObjectNames::new(kind, self.query_ctx))
    }

    /// Returns the expression for the name of `object`, as a constant if possible.
    fn name_of(&mut self, kind: ObjectKind, object: Expr) -> Expr {
        match as_string(&object).map(|text| self.objects(kind).name(text)) {
            Some(Some(name)) => string(&name),
            Some(None) => typed_null("TEXT"),
            None if is_placeholder(&object) => typed_null("TEXT"),
            None => call(&Lookup::Name(kind).function_name(), vec![object]),
        }
    }
}

/// Returns the lower-case name of a type that sqlparser has no variant for, or of `regclass`.
fn system_type_name(data_type: &DataType) -> Option<String> {
    matches!(data_type, DataType::Regclass | DataType::Custom(..))
        .then(|| data_type.to_string().replace('"', "").to_ascii_lowercase())
}

/// Replaces a type that only PostgreSQL's catalog uses with the one that its columns have here.
fn replace_system_type(data_type: &mut DataType) {
    if let DataType::Array(ArrayElemTypeDef::SquareBracket(element, _)) = data_type {
        if !matches!(**element, DataType::Array(_)) {
            replace_system_type(element);
        }
        return;
    }
    match system_type_name(data_type).as_deref() {
        Some("name" | "char" | "bpchar") => *data_type = DataType::Text,
        Some(name) if name == "oid" || is_type(name) => *data_type = DataType::BigInt(None),
        _ => {}
    }
}

/// Returns the object identifier type of `expr`, if it has one.
fn object_kind(expr: &Expr) -> Option<ObjectKind> {
    match expr {
        Expr::Nested(inner) => object_kind(inner),
        Expr::Cast { data_type, .. } => ObjectKind::from_type_name(&system_type_name(data_type)?),
        Expr::Function(_) => function_kind(&as_call(expr)?.0),
        _ => is_regproc_column(as_column(expr)?).then_some(ObjectKind::Function),
    }
}

/// Returns the operands that `expr` compares or casts to a number. A comparison with a name is one
/// of strings.
fn numeric_operands(expr: &mut Expr) -> Vec<&mut Expr> {
    use BinaryOperator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};

    let operands: Vec<&mut Expr> = match expr {
        Expr::BinaryOp {
            left,
            op: Eq | NotEq | Lt | LtEq | Gt | GtEq,
            right,
        }
        | Expr::IsDistinctFrom(left, right)
        | Expr::IsNotDistinctFrom(left, right) => vec![left, right],
        Expr::InList { expr, list, .. } => list.iter_mut().chain([&mut **expr]).collect(),
        Expr::InSubquery { expr, subquery, .. } => only_column(subquery)
            .into_iter()
            .chain([&mut **expr])
            .collect(),
        Expr::AnyOp { left, right, .. } => match &mut **right {
            Expr::Array(array) => array.elem.iter_mut().chain([&mut **left]).collect(),
            _ => Vec::new(),
        },
        Expr::Cast {
            expr, data_type, ..
        } if is_integer(data_type) => vec![expr],
        _ => Vec::new(),
    };

    let is_name = |operand: &&mut Expr| {
        matches!(operand, Expr::Value(literal)
            if matches!(&literal.value, Value::SingleQuotedString(text) if text.parse::<i64>().is_err()))
    };
    if operands.iter().any(is_name) {
        Vec::new()
    } else {
        operands
    }
}

fn is_integer(data_type: &DataType) -> bool {
    use DataType::{BigInt, Int, Int4, Int8, Integer};

    matches!(
        data_type,
        BigInt(_) | Int(_) | Int4(_) | Int8(_) | Integer(_)
    ) || system_type_name(data_type).is_some_and(|name| name == "oid")
}
