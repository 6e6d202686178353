//! Resolves the catalog relations in a statement.
//!
//! alluvium has no indexes, constraints, defaults or comments, so most relations are always empty.
//! The queries on them use the most syntax that DataFusion lacks. Whatever cannot affect the result
//! is therefore removed before planning:
//!
//! - A query on an inner join with an empty relation keeps only the names and types of its columns.
//! - A left join with one loses its condition.
//! - A scalar subquery without rows is NULL.

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::catalog::information_schema::INFORMATION_SCHEMA;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, CaseWhen, Expr, FunctionArguments, GroupByExpr, Ident, JoinConstraint,
    JoinOperator, ObjectName, Query, Select, SelectItem, SelectItemQualifiedWildcardKind, SetExpr,
    Statement, TableAliasColumnDef, TableFactor, TableWithJoins, Value, VisitorMut,
};
use sql::syntax::ast_util::table_alias;
use sql::walk::{WalkSyntaxMut, visit_expressions};

use super::{apply_template, item_name, parse_template, typed_null, unique_name};
use crate::catalog::ast_util::{as_call, as_string};
use crate::catalog::postgres::PG_CATALOG;
use crate::catalog::postgres::pg_catalog::definitions::{self, Relation};
use crate::catalog::postgres::pg_catalog::has_rows;

/// Aggregates that return NULL for no rows.
const NULL_AGGREGATES: [&str; 9] = [
    "array_agg",
    "avg",
    "bool_and",
    "bool_or",
    "json_agg",
    "max",
    "min",
    "string_agg",
    "sum",
];
/// The values of `typtype` that no type has: composite, domain, enum, multirange and range.
const ABSENT_TYPE_KINDS: [&str; 5] = ["c", "d", "e", "m", "r"];
/// Maximum number of columns to which the wildcards of a statement are expanded.
const MAX_EXPANDED_COLUMNS: usize = 10_000;

/// Returns whether `name` is a relation of `pg_catalog`.
pub(super) fn is_relation(name: &str) -> bool {
    name.starts_with("pg_") && definitions::relation(name).is_some()
}

/// Qualifies the catalog relations, and simplifies the queries on the empty ones.
pub(super) fn resolve(statement: &mut Statement) {
    let _ = statement.visit_mut_dyn(&mut Resolver {
        expanded_columns: 0,
    });
}

struct Resolver {
    expanded_columns: usize,
}

impl VisitorMut for Resolver {
    type Break = ();

    fn pre_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<()> {
        if let TableFactor::Table { name, args, .. } = table
            && let Some(relation) = find_relation(name)
        {
            *name = ObjectName::from(vec![Ident::new(PG_CATALOG), Ident::new(relation.name)]);
            *args = None;
        }
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
        if self.prune_body(&mut query.body) {
            query.order_by = None;
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
        if let Expr::Case {
            operand: None,
            conditions,
            ..
        } = expr
        {
            for when in conditions
                .iter_mut()
                .filter(|when| is_for_absent_type(when))
            {
                when.result = Expr::value(Value::Null);
            }
        }

        if is_empty_array(expr) {
            *expr = parse_template("CAST([] AS TEXT[])");
        } else if let Some(value) = constant_value(expr) {
            *expr = Expr::value(value);
        } else if let Expr::Subquery(query) = expr {
            aggregate_lookup(query);
        }
        ControlFlow::Continue(())
    }
}

/// Returns the catalog relation that `name` refers to, before or after it was qualified.
fn find_relation(name: &ObjectName) -> Option<&'static Relation> {
    let parts: Vec<&str> = name
        .0
        .iter()
        .filter_map(|part| Some(part.as_ident()?.value.as_str()))
        .collect();
    let relation = definitions::relation(parts.last()?)?;
    let is_match = match parts[..] {
        [_] => !relation.is_in_information_schema,
        [.., INFORMATION_SCHEMA, _] => relation.is_in_information_schema,
        [PG_CATALOG, _] => true,
        _ => false,
    };
    is_match.then_some(relation)
}

/// Returns whether a branch of `CASE` runs a subquery for a kind of type that does not exist.
fn is_for_absent_type(when: &CaseWhen) -> bool {
    let Expr::BinaryOp {
        left,
        op: BinaryOperator::Eq,
        right,
    } = &when.condition
    else {
        return false;
    };
    matches!(when.result, Expr::Subquery(_))
        && matches!(&**left, Expr::CompoundIdentifier(parts)
            if parts.last().is_some_and(|column| column.value == "typtype"))
        && as_string(right).is_some_and(|kind| ABSENT_TYPE_KINDS.contains(&kind))
}

/// Returns whether `expr` is `ARRAY(…)` of a query without rows.
fn is_empty_array(expr: &Expr) -> bool {
    matches!(expr, Expr::Function(call)
        if matches!(&call.args, FunctionArguments::Subquery(query) if has_no_rows(&query.body)))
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

/// Returns whether `body` has the form that [`Resolver::replace_select`] gives to a query without rows.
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
            find_relation(name).is_some_and(|relation| !has_rows(relation.name))
        }
        TableFactor::Derived { subquery, .. } => has_no_rows(&subquery.body),
        TableFactor::NestedJoin {
            table_with_joins, ..
        } => is_empty_join(table_with_joins),
        // All array columns of the catalog are NULL.
        TableFactor::UNNEST { array_exprs, .. } => {
            matches!(array_exprs[..], [Expr::CompoundIdentifier(_)])
        }
        _ => false,
    }
}

fn is_empty_join(tables: &TableWithJoins) -> bool {
    let mut has_no_rows = is_empty(&tables.relation);
    for join in &tables.joins {
        has_no_rows = match join.join_operator {
            JoinOperator::Join(_) | JoinOperator::Inner(_) | JoinOperator::CrossJoin(_) => {
                has_no_rows || is_empty(&join.relation)
            }
            JoinOperator::Left(_) | JoinOperator::LeftOuter(_) => has_no_rows,
            _ => false,
        };
    }
    has_no_rows
}

fn remove_left_join_conditions(select: &mut Select) {
    for join in select.from.iter_mut().flat_map(|tables| &mut tables.joins) {
        if let JoinOperator::Left(JoinConstraint::On(condition))
        | JoinOperator::LeftOuter(JoinConstraint::On(condition)) = &mut join.join_operator
            && is_empty(&join.relation)
        {
            *condition = Expr::value(Value::Boolean(false));
            replace_unnest(&mut join.relation);
        }
    }
}

/// Replaces `unnest` of a column, which DataFusion cannot join, with a query without rows.
fn replace_unnest(table: &mut TableFactor) {
    let TableFactor::UNNEST {
        alias: Some(alias), ..
    } = table
    else {
        return;
    };
    if alias.columns.is_empty() {
        alias
            .columns
            .push(TableAliasColumnDef::from_name(&alias.name.value));
    }

    let nulls = (0..alias.columns.len())
        .map(|index| format!("NULL AS c{index}"))
        .collect::<Vec<_>>()
        .join(", ");
    if let Expr::Subquery(subquery) = parse_template(&format!("(SELECT {nulls} WHERE false)")) {
        *table = TableFactor::Derived {
            lateral: false,
            subquery,
            alias: Some(alias.clone()),
            sample: None,
        };
    }
}

impl Resolver {
    /// Simplifies the queries on empty relations in `body`, and returns whether that replaced all
    /// of it.
    fn prune_body(&mut self, body: &mut SetExpr) -> bool {
        match body {
            SetExpr::Select(select) => {
                remove_left_join_conditions(select);
                select.from.iter().any(is_empty_join) && self.replace_select(select)
            }
            SetExpr::SetOperation { left, right, .. } => {
                self.prune_body(left);
                self.prune_body(right);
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

    /// Replaces a `SELECT` without input rows with `SELECT NULL AS name, … WHERE false`, or with
    /// the single row that its aggregates return. Returns false if its columns are unknown.
    fn replace_select(&mut self, select: &mut Select) -> bool {
        let Some(columns) = self.result_columns(select) else {
            return false;
        };

        let no_groups = GroupByExpr::Expressions(Vec::new(), Vec::new());
        let mut aggregates = EmptyAggregates::default();
        if select.group_by == no_groups {
            let _ = select.projection.visit_mut_dyn(&mut aggregates);
            let _ = select.having.visit_mut_dyn(&mut aggregates);
        }

        select.selection = select.having.take();
        if !aggregates.has_any {
            let mut used = HashSet::new();
            let items = columns.into_iter().enumerate().map(|(position, column)| {
                SelectItem::ExprWithAlias {
                    expr: column.null,
                    alias: unique_name(column.name, position, &mut used),
                }
            });
            select.projection = items.collect();
            select.selection = Some(Expr::value(Value::Boolean(false)));
        }
        select.from.clear();
        select.group_by = no_groups;
        select.distinct = None;
        true
    }

    /// Returns the columns of `select`, unless a wildcard cannot be expanded.
    fn result_columns(&mut self, select: &Select) -> Option<Vec<NullColumn>> {
        let mut sources = Vec::new();
        for tables in &select.from {
            collect_sources(tables, &mut sources);
        }

        let mut columns = Vec::new();
        for item in &select.projection {
            let qualifier = match item {
                SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. } => {
                    columns.push(NullColumn {
                        name: item_name(item),
                        null: column_null(expr, &sources).unwrap_or(Expr::value(Value::Null)),
                    });
                    continue;
                }
                SelectItem::Wildcard(_) => None,
                SelectItem::QualifiedWildcard(
                    SelectItemQualifiedWildcardKind::ObjectName(table),
                    _,
                ) => Some(table.0.last()?.as_ident()?),
                _ => return None,
            };

            for source in sources.iter().filter(|source| source.is_named(qualifier)) {
                let expanded = source.columns.as_ref()?;
                self.expanded_columns += expanded.len();
                if self.expanded_columns > MAX_EXPANDED_COLUMNS {
                    return None;
                }
                columns.extend_from_slice(expanded);
            }
        }
        Some(columns)
    }
}

/// A column of a result without rows.
#[derive(Clone)]
struct NullColumn {
    name: String,
    /// NULL, which has the column's type if that is known.
    null: Expr,
}

/// A relation in `FROM`.
struct Source {
    qualifier: Option<String>,
    /// `None` if they are unknown before planning.
    columns: Option<Vec<NullColumn>>,
}

impl Source {
    fn is_named(&self, qualifier: Option<&Ident>) -> bool {
        qualifier.is_none_or(|qualifier| self.qualifier.as_ref() == Some(&qualifier.value))
    }
}

fn collect_sources(tables: &TableWithJoins, sources: &mut Vec<Source>) {
    let joined = tables.joins.iter().map(|join| &join.relation);
    for table in [&tables.relation].into_iter().chain(joined) {
        let mut qualifier = table_alias(table).map(|alias| alias.name.value.clone());
        let columns = match table {
            TableFactor::NestedJoin {
                table_with_joins, ..
            } => {
                collect_sources(table_with_joins, sources);
                continue;
            }
            TableFactor::Table { name, .. } if let Some(relation) = find_relation(name) => {
                qualifier.get_or_insert_with(|| relation.name.to_owned());
                let columns = relation.columns.iter().map(|column| NullColumn {
                    name: column.name.to_owned(),
                    null: typed_null(column.sql_type),
                });
                Some(columns.collect())
            }
            TableFactor::Derived { subquery, .. } => replaced_columns(&subquery.body),
            _ => None,
        };
        sources.push(Source { qualifier, columns });
    }
}

/// Returns the columns of a query that [`Resolver::replace_select`] has left without rows.
fn replaced_columns(body: &SetExpr) -> Option<Vec<NullColumn>> {
    let select = body.as_select().filter(|_| has_no_rows(body))?;
    let is_null =
        |expr: &Expr| matches!(expr, Expr::Value(literal) if literal.value == Value::Null);
    let columns = select.projection.iter().map(|item| match item {
        SelectItem::ExprWithAlias { expr, alias }
            if is_null(expr) || matches!(expr, Expr::Cast { expr, .. } if is_null(expr)) =>
        {
            Some(NullColumn {
                name: alias.value.clone(),
                null: expr.clone(),
            })
        }
        _ => None,
    });
    columns.collect()
}

/// Returns NULL with the type of `expr`, if that is a column of one of the `sources`.
fn column_null(expr: &Expr, sources: &[Source]) -> Option<Expr> {
    let (qualifier, name) = match expr {
        Expr::Identifier(name) => (None, name),
        Expr::CompoundIdentifier(parts) => (parts.iter().nth_back(1), parts.last()?),
        _ => return None,
    };
    let sources = sources.iter().filter(|source| source.is_named(qualifier));
    let mut columns = sources.flat_map(|source| source.columns.iter().flatten());
    let column = columns.find(|column| column.name == name.value)?;
    Some(column.null.clone())
}

/// Replaces the aggregates outside subqueries with their results for no rows.
#[derive(Default)]
struct EmptyAggregates {
    subquery_depth: usize,
    has_any: bool,
}

impl VisitorMut for EmptyAggregates {
    type Break = ();

    fn pre_visit_query(&mut self, _: &mut Query) -> ControlFlow<()> {
        self.subquery_depth += 1;
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _: &mut Query) -> ControlFlow<()> {
        self.subquery_depth -= 1;
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
        if self.subquery_depth == 0
            && matches!(expr, Expr::Function(call) if call.over.is_none())
            && let Some((name, _)) = as_call(expr)
            && (name == "count" || NULL_AGGREGATES.contains(&&*name))
        {
            self.has_any = true;
            *expr = Expr::value(if name == "count" {
                Value::Number("0".to_owned(), false)
            } else {
                Value::Null
            });
        }
        ControlFlow::Continue(())
    }
}

#[cfg(test)]
mod tests {
    use datafusion::sql::sqlparser::dialect::GenericDialect;
    use datafusion::sql::sqlparser::parser::Parser;

    use super::*;

    #[test]
    fn queries_on_empty_relations_are_simplified() {
        for (sql, expected) in [
            (
                "SELECT c.oid, unknown(i.x) AS y FROM pg_class c, pg_inherits i ORDER BY z",
                "SELECT CAST(NULL AS BIGINT) AS \"oid\", NULL AS \"y\" WHERE false",
            ),
            (
                "SELECT amname FROM pg_class LEFT JOIN pg_am ON unknown(relam)",
                "SELECT amname FROM pg_catalog.pg_class LEFT JOIN pg_catalog.pg_am ON false",
            ),
            (
                "SELECT (SELECT adbin FROM pg_attrdef), NOT EXISTS (SELECT 1 FROM pg_index)",
                "SELECT NULL, true",
            ),
            ("SELECT count(*) > 0 FROM pg_extension", "SELECT 0 > 0"),
        ] {
            let mut statement = Parser::parse_sql(&GenericDialect, sql).unwrap().remove(0);
            resolve(&mut statement);
            assert_eq!(statement.to_string(), expected);
        }
    }
}
