//! Resolves the catalog relations in a statement.
//!
//! alluvium has no indexes, constraints, defaults or comments, so most relations are always empty.
//! The queries on them use the most syntax that DataFusion lacks. They are removed before planning,
//! which needs neither their columns nor their functions:
//!
//! - An inner join with an empty relation has no rows.
//! - A left join with one adds only NULL columns.
//! - A scalar subquery without rows is NULL.

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::catalog::information_schema::INFORMATION_SCHEMA;
use datafusion::sql::sqlparser::ast::{
    Expr, FunctionArguments, GroupByExpr, Ident, JoinOperator, ObjectName, Query, Select,
    SelectItem, SetExpr, Statement, TableFactor, TableWithJoins, Value, VisitMut, VisitorMut,
};
use sql::syntax::ast_util::table_alias;
use sql::walk::{WalkSyntaxMut, visit_expressions, visit_expressions_mut};

use super::{PG_CATALOG, apply_template, item_name, name_columns, unique_name};
use crate::catalog::compat::as_call;

/// The relations of `pg_catalog` that have rows.
const RELATIONS: &str = "pg_attribute pg_class pg_database pg_namespace pg_roles pg_settings \
    pg_tables pg_tablespace pg_type pg_user";
/// The relations of `pg_catalog` that are always empty.
const EMPTY_RELATIONS: &str = "pg_am pg_attrdef pg_auth_members pg_collation pg_constraint \
    pg_depend pg_description pg_enum pg_event_trigger pg_extension pg_foreign_server \
    pg_foreign_table pg_index pg_indexes pg_inherits pg_matviews pg_opclass pg_partitioned_table \
    pg_policy pg_proc pg_publication pg_publication_namespace pg_publication_rel pg_range \
    pg_rewrite pg_sequence pg_sequences pg_shdescription pg_stat_user_tables pg_statistic_ext \
    pg_trigger pg_views";
/// The views of `information_schema` that have rows. They are served from `pg_catalog`, because
/// DataFusion reserves that schema for its own views.
const VIEWS: &str = "columns schemata tables";
/// The views of `information_schema` that are always empty.
const EMPTY_VIEWS: &str = "check_constraints constraint_column_usage key_column_usage parameters \
    referential_constraints routines sequences table_constraints triggers views";
/// Aggregates that return NULL for no rows.
const NULL_AGGREGATES: &str = "array_agg bool_and bool_or max min string_agg sum";

fn contains(list: &str, name: &str) -> bool {
    list.split(' ').any(|listed| listed == name)
}

/// Returns whether `name` is a relation of `pg_catalog`.
pub(super) fn is_relation(name: &str) -> bool {
    name.starts_with("pg_") && (contains(RELATIONS, name) || contains(EMPTY_RELATIONS, name))
}

/// Returns whether `catalog::pg_catalog` must provide `name`.
pub(crate) fn has_rows(name: &str) -> bool {
    contains(RELATIONS, name) || contains(VIEWS, name)
}

/// Qualifies the catalog relations that have rows, and removes the others.
pub(super) fn resolve(statement: &mut Statement) {
    let _ = statement.visit_mut_dyn(&mut Resolver);
}

struct Resolver;

impl VisitorMut for Resolver {
    type Break = ();

    fn pre_visit_relation(&mut self, name: &mut ObjectName) -> ControlFlow<()> {
        if let Some(relation) = find_relation(name, RELATIONS, VIEWS) {
            *name = ObjectName::from(vec![Ident::new(PG_CATALOG), Ident::new(relation)]);
        }
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
        let mut removed = Vec::new();
        if prune_body(&mut query.body, &mut removed) {
            query.order_by = None;
        } else {
            replace_with_null(&mut query.order_by, &removed)
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
        if let Some(value) = constant_value(expr) {
            *expr = Expr::value(value);
        } else if let Expr::Subquery(query) = expr {
            aggregate_lookup(query);
        }
        ControlFlow::Continue(())
    }
}

/// Returns the last part of `name` if it is one of the `relations` or `information_schema`'s
/// `views`.
fn find_relation(name: &ObjectName, relations: &str, views: &str) -> Option<String> {
    let parts: Vec<&str> = name
        .0
        .iter()
        .filter_map(|part| Some(part.as_ident()?.value.as_str()))
        .collect();
    match parts[..] {
        [relation] if contains(relations, relation) => Some(relation.to_owned()),
        [.., INFORMATION_SCHEMA, view] if contains(views, view) => Some(view.to_owned()),
        _ => None,
    }
}

/// Returns the value of an expression that is determined by a subquery without rows.
fn constant_value(expr: &Expr) -> Option<Value> {
    let is_null =
        |expr: &Expr| matches!(expr, Expr::Value(literal) if literal.value == Value::Null);
    match expr {
        Expr::Subquery(query) if has_no_rows(&query.body) => Some(Value::Null),
        Expr::Exists { subquery, negated }
        | Expr::InSubquery {
            subquery, negated, ..
        } if has_no_rows(&subquery.body) => Some(Value::Boolean(*negated)),
        Expr::Function(call) => match &call.args {
            FunctionArguments::Subquery(query) if has_no_rows(&query.body) => Some(Value::Null),
            _ => None,
        },
        Expr::Case {
            conditions,
            else_result,
            ..
        } if conditions.iter().all(|when| is_null(&when.result))
            && else_result.as_deref().is_none_or(is_null) =>
        {
            Some(Value::Null)
        }
        _ => None,
    }
}

/// Turns `(SELECT c FROM t WHERE key = …)` into an aggregate, which DataFusion requires of a
/// correlated subquery. Catalog lookups match at most one row.
fn aggregate_lookup(query: &mut Query) {
    if query.order_by.is_none()
        && query.limit_clause.is_none()
        && let SetExpr::Select(select) = &mut *query.body
        && select.selection.is_some()
        && let [SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. }] =
            &mut select.projection[..]
    {
        let find_call = visit_expressions(&*expr, |part| match part {
            Expr::Function(_) => ControlFlow::Break(()),
            _ => ControlFlow::Continue(()),
        });
        if find_call.is_continue() {
            *expr = apply_template("max(x)", expr);
        }
    }
}

/// Returns whether `body` has the form that [`replace_select`] gives to a query without rows.
fn has_no_rows(body: &SetExpr) -> bool {
    match body {
        SetExpr::Select(select) => {
            select.selection == Some(Expr::value(Value::Boolean(false))) && select.from.is_empty()
        }
        SetExpr::Query(query) => has_no_rows(&query.body),
        _ => false,
    }
}

fn is_empty(table: &TableFactor) -> bool {
    match table {
        TableFactor::Table { name, .. } => {
            find_relation(name, EMPTY_RELATIONS, EMPTY_VIEWS).is_some()
        }
        TableFactor::Derived { subquery, .. } => has_no_rows(&subquery.body),
        // All array columns of the catalog are NULL.
        TableFactor::UNNEST { array_exprs, .. } => {
            matches!(array_exprs[..], [Expr::CompoundIdentifier(_)])
        }
        _ => false,
    }
}

fn is_left_join(operator: &JoinOperator) -> bool {
    matches!(operator, JoinOperator::Left(_) | JoinOperator::LeftOuter(_))
}

fn is_inner_join(operator: &JoinOperator) -> bool {
    matches!(
        operator,
        JoinOperator::Join(_) | JoinOperator::Inner(_) | JoinOperator::CrossJoin(_)
    )
}

fn is_empty_join(tables: &TableWithJoins) -> bool {
    tables
        .joins
        .iter()
        .fold(
            is_empty(&tables.relation),
            |has_no_rows, join| match &join.join_operator {
                operator if is_inner_join(operator) => has_no_rows || is_empty(&join.relation),
                operator => has_no_rows && is_left_join(operator),
            },
        )
}

/// Removes the empty relations from `body`, and returns whether that replaced all of it. Adds the
/// qualifiers of the removed left joins to `removed`.
fn prune_body(body: &mut SetExpr, removed: &mut Vec<String>) -> bool {
    match body {
        SetExpr::Select(select) if select.from.iter().any(is_empty_join) => {
            replace_select(select);
            true
        }
        SetExpr::Select(select) => {
            remove_left_joins(select, removed);
            false
        }
        SetExpr::SetOperation { left, right, .. } => {
            prune_body(left, &mut Vec::new());
            prune_body(right, &mut Vec::new());
            let are_empty = has_no_rows(left) && has_no_rows(right);
            if are_empty {
                let first = (**left).clone();
                *body = first;
            }
            are_empty
        }
        _ => false,
    }
}

/// Replaces a `SELECT` without input rows with `SELECT NULL AS name, … WHERE false`, or with the
/// single row that its aggregates return.
fn replace_select(select: &mut Select) {
    let mut used = HashSet::new();
    let mut has_aggregate = false;
    for (position, item) in select.projection.iter_mut().enumerate() {
        let function = match &*item {
            SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. } => {
                as_call(expr).map(|(name, _)| name).unwrap_or_default()
            }
            _ => String::new(),
        };
        let is_count = function == "count";
        has_aggregate |= is_count || contains(NULL_AGGREGATES, &function);

        *item = SelectItem::ExprWithAlias {
            alias: unique_name(item_name(item), position, &mut used),
            expr: Expr::value(if is_count {
                Value::Number("0".to_owned(), false)
            } else {
                Value::Null
            }),
        };
    }

    let no_groups = GroupByExpr::Expressions(Vec::new(), Vec::new());
    let has_row = has_aggregate && select.group_by == no_groups && select.having.is_none();
    select.selection = Some(Expr::value(Value::Boolean(has_row)));
    select.from.clear();
    (select.group_by, select.having, select.distinct) = (no_groups, None, None);
}

fn remove_left_joins(select: &mut Select, removed: &mut Vec<String>) {
    for tables in &mut select.from {
        tables.joins.retain(|join| {
            let is_removed = is_left_join(&join.join_operator) && is_empty(&join.relation);
            if is_removed {
                removed.extend(qualifier(&join.relation));
            }
            !is_removed
        });
    }
    let removed: &[String] = removed;
    if !removed.is_empty() {
        name_columns(select, |expr| is_column_of(expr, removed));
        replace_with_null(select, removed);
    }
}

fn qualifier(table: &TableFactor) -> Option<String> {
    match (table_alias(table), table) {
        (Some(alias), _) => Some(alias.name.value.clone()),
        (None, TableFactor::Table { name, .. }) => Some(name.0.last()?.as_ident()?.value.clone()),
        _ => None,
    }
}

fn is_column_of(expr: &Expr, qualifiers: &[String]) -> bool {
    matches!(expr, Expr::CompoundIdentifier(parts)
        if matches!(&parts[..], [qualifier, _] if qualifiers.contains(&qualifier.value)))
}

/// Replaces the columns of the relations with these `qualifiers` with NULL.
fn replace_with_null(node: &mut impl VisitMut, qualifiers: &[String]) {
    let _ = visit_expressions_mut(node, |expr| {
        if is_column_of(expr, qualifiers) {
            *expr = Expr::value(Value::Null);
        }
        ControlFlow::<()>::Continue(())
    });
}

#[cfg(test)]
mod tests {
    use datafusion::sql::sqlparser::dialect::GenericDialect;
    use datafusion::sql::sqlparser::parser::Parser;

    use super::*;

    #[test]
    fn empty_relations_are_removed() {
        for (sql, expected) in [
            (
                "SELECT c.oid, unknown(i.x) AS y FROM pg_class c, pg_inherits i ORDER BY z",
                "SELECT NULL AS \"oid\", NULL AS \"y\" WHERE false",
            ),
            (
                "SELECT relname, am.amname FROM pg_class LEFT JOIN pg_am am ON am.oid = relam",
                "SELECT relname, NULL AS \"amname\" FROM pg_catalog.pg_class",
            ),
            (
                "SELECT (SELECT adbin FROM pg_attrdef), NOT EXISTS (SELECT 1 FROM pg_index)",
                "SELECT NULL, true",
            ),
            (
                "SELECT count(*) FROM pg_extension",
                "SELECT 0 AS \"count\" WHERE true",
            ),
        ] {
            let mut statement = Parser::parse_sql(&GenericDialect, sql).unwrap().remove(0);
            resolve(&mut statement);
            assert_eq!(statement.to_string(), expected);
        }
    }
}
