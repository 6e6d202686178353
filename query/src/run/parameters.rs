//! The values of `$name` become literals of the parsed statement, before it is planned.
//!
//! They are never read as SQL. DataFusion would put them into the plan, whose types are settled by then: `VALUES (1), ($x)` would cut 2.5
//! off, and `date_part($unit, time)` be refused.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    DataType, Expr, GroupByExpr, Ident, OrderByKind, Query, Select, SelectItem, Statement, UnaryOperator, Value, VisitMut, VisitorMut,
    visit_expressions,
};

use crate::Result;
use crate::corrections::call;
use crate::engine::Parameter;
use crate::error::Error;

/// Puts the values in. Their texts may have `max_bytes` together, each counted as often as it stands.
pub(super) fn put_in(statement: &mut Statement, values: &BTreeMap<String, Parameter>, max_bytes: usize) -> Result<()> {
    match statement.visit(&mut PutIn { values, bytes: 0, max_bytes }) {
        ControlFlow::Continue(()) => Ok(()),
        ControlFlow::Break(error) => Err(error),
    }
}

struct PutIn<'a> {
    values: &'a BTreeMap<String, Parameter>,
    bytes: usize,
    max_bytes: usize,
}

impl VisitorMut for PutIn<'_> {
    type Break = Error;

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<Error> {
        if let Some(OrderByKind::Expressions(keys)) = query.order_by.as_mut().map(|order| &mut order.kind) {
            keys.iter_mut().for_each(|key| keep_from_counting(&mut key.expr));
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<Error> {
        // What a column is called does not depend on the values: two of them may be equal.
        for item in &mut select.projection {
            if let SelectItem::UnnamedExpr(expr) = item
                && has_parameter(expr)
            {
                *item = SelectItem::ExprWithAlias { alias: Ident::with_quote('"', expr.to_string()), expr: expr.clone() };
            }
        }
        if let GroupByExpr::Expressions(keys, _) = &mut select.group_by
            && !keys.is_empty()
        {
            // A key may be the name of a column.
            let named = select
                .projection
                .iter_mut()
                .filter_map(|item| if let SelectItem::ExprWithAlias { expr, .. } = item { Some(expr) } else { None });
            keys.iter_mut().chain(named).for_each(keep_from_counting);
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Error> {
        // DataFusion takes a literal for seconds there, and a parameter for nanoseconds, the unit of line protocol.
        if let Expr::Cast { expr: number, data_type: DataType::Timestamp(..), .. } = expr
            && matches!(name_of(number).and_then(|name| self.values.get(name)), Some(Parameter::Int(_)))
        {
            **number = call("arrow_cast", [(**number).clone(), Expr::value(Value::SingleQuotedString("Timestamp(ns)".to_owned()))]);
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Error> {
        let Some(name) = name_of(expr) else { return ControlFlow::Continue(()) };
        let Some(value) = self.values.get(name) else {
            return ControlFlow::Break(Error::sql(format!("the statement has {expr}, and params has no value called '{name}'")));
        };
        self.bytes += if let Parameter::Text(text) = value { text.len() } else { 0 };
        if self.bytes > self.max_bytes {
            let what = "the bytes of the parameters in the statement are too many".to_owned();
            return ControlFlow::Break(Error::TooLarge { what, limit: self.max_bytes, setting: " (setting query_max_sql_bytes)" });
        }
        *expr = literal(value);
        ControlFlow::Continue(())
    }
}

/// Of `$name`.
fn name_of(expr: &Expr) -> Option<&str> {
    let Expr::Value(written) = expr else { return None };
    if let Value::Placeholder(name) = &written.value { name.get(1..) } else { None }
}

fn has_parameter(expr: &Expr) -> bool {
    visit_expressions(expr, |part| name_of(part).map_or(ControlFlow::Continue(()), |_| ControlFlow::Break(()))).is_break()
}

/// A number that stands alone in GROUP BY or ORDER BY counts columns; a parameter does not.
fn keep_from_counting(key: &mut Expr) {
    match key {
        Expr::Nested(within) => keep_from_counting(within),
        _ if name_of(key).is_some() => *key = call("coalesce", [key.clone(), Expr::value(Value::Null)]),
        _ => {}
    }
}

fn literal(value: &Parameter) -> Expr {
    let number = match value {
        Parameter::Null => return Expr::value(Value::Null),
        Parameter::Bool(truth) => return Expr::value(Value::Boolean(*truth)),
        Parameter::Text(text) => return Expr::value(Value::SingleQuotedString(text.clone())),
        Parameter::Int(number) => number.to_string(),
        Parameter::UInt(number) => number.to_string(),
        // With a point or an exponent, so that it stays a float.
        Parameter::Float(number) => format!("{number:?}"),
    };
    let digits = Expr::value(Value::Number(number.trim_start_matches('-').to_owned(), false));
    if number.starts_with('-') { Expr::UnaryOp { op: UnaryOperator::Minus, expr: Box::new(digits) } } else { digits }
}
