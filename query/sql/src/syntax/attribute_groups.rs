//! Lets a query select the fields of an attribute table if it groups by all of its tags.
//!
//! The tags are the table's primary key, so its fields have one value in each group (SQL:1999,
//! feature T301). The fields that the query uses outside of aggregates are added to `GROUP BY`.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use datafusion::execution::session_state::SessionState;
use datafusion::sql::sqlparser::ast::{
    Expr, GroupByExpr, Ident, OrderBy, Query, Select, SelectItem, SetExpr, Statement, TableFactor,
    Value, VisitorMut,
};
use model::{Catalog, Column, TableSchema};

use super::ast_util::is_aggregate;
use crate::walk::{WalkSyntaxMut, visit_expressions};

/// Completes each `GROUP BY` of a statement that is planned in `session`.
pub fn add_dependent_fields(statement: &mut Statement, catalog: &Catalog, session: &SessionState) {
    let ctes = HashSet::new();
    let _ = statement.visit_mut_dyn(&mut Groups {
        catalog,
        session,
        ctes,
    });
}

struct Groups<'a> {
    catalog: &'a Catalog,
    session: &'a SessionState,
    /// The names of the CTEs so far, which may hide tables.
    ctes: HashSet<String>,
}

impl VisitorMut for Groups<'_> {
    type Break = ();

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
        let ctes = query.with.iter().flat_map(|with| &with.cte_tables);
        self.ctes
            .extend(ctes.map(|cte| cte.alias.name.value.clone()));

        let mut pending = vec![&mut *query.body];
        while let Some(body) = pending.pop() {
            match body {
                SetExpr::Select(select) => self.complete(select, &query.order_by),
                SetExpr::SetOperation { left, right, .. } => pending.extend([&mut **left, right]),
                _ => {}
            }
        }
        ControlFlow::Continue(())
    }
}

impl Groups<'_> {
    fn complete(&self, select: &mut Select, order_by: &Option<OrderBy>) {
        let GroupByExpr::Expressions(keys, _) = &mut select.group_by else {
            return;
        };
        let joined = select
            .from
            .iter()
            .flat_map(|from| from.joins.iter().map(|join| &join.relation));
        let tables = select.from.iter().map(|from| &from.relation).chain(joined);
        for (name, table) in tables.filter_map(|table| self.attribute_table(table)) {
            let grouped = keys.iter().map(|key| resolve(key, &select.projection));
            let grouped = Vec::from_iter(grouped.filter_map(|key| column_name(key, name)));
            let is_grouped = |column: &Column| grouped.iter().any(|key| **key == *column.name);
            if grouped.is_empty() || !table.tags().into_iter().all(is_grouped) {
                continue;
            }

            // A use inside an aggregate is also subtracted.
            let mut uses: HashMap<String, isize> = HashMap::new();
            let mut count = |expr: &Expr, step| {
                if let Some(column) = column_name(expr, name) {
                    *uses.entry(column).or_default() += step;
                }
                ControlFlow::<()>::Continue(())
            };
            let mut visit = |expr: &Expr| match expr {
                Expr::Function(call) if is_aggregate(call, self.session) => {
                    visit_expressions(expr, |part| count(part, -1))
                }
                _ => count(expr, 1),
            };
            let _ = visit_expressions(&select.projection, &mut visit);
            let _ = visit_expressions(&select.having, &mut visit);
            let _ = visit_expressions(order_by, &mut visit);

            for field in table.fields().filter(|field| !is_grouped(field)) {
                if uses.get(&*field.name).is_some_and(|uses| *uses > 0) {
                    let field = Ident::with_quote('"', &*field.name);
                    keys.push(Expr::CompoundIdentifier(vec![name.clone(), field]));
                }
            }
        }
    }

    /// Returns the name and the schema of `table`, if it is an attribute table.
    fn attribute_table<'t>(&self, table: &'t TableFactor) -> Option<(&'t Ident, &TableSchema)> {
        let TableFactor::Table {
            name,
            alias,
            args: None,
            ..
        } = table
        else {
            return None;
        };
        let mut parts = name.0.iter().rev().filter_map(|part| part.as_ident());
        let name = parts.next()?;
        let database = match parts.next() {
            Some(database) if database.value != "public" => &database.value,
            None if self.ctes.contains(&name.value) => return None,
            _ => &self.session.config_options().catalog.default_schema,
        };
        let schema = self.catalog.database(database)?.tables.get(&*name.value)?;
        let has_own_names = alias.as_ref().is_none_or(|alias| alias.columns.is_empty());
        let name = alias.as_ref().map_or(name, |alias| &alias.name);
        (schema.is_attribute_table && has_own_names).then_some((name, schema))
    }
}

/// Returns the item of `projection` that `key` gives the position of, or else `key`.
fn resolve<'a>(key: &'a Expr, projection: &'a [SelectItem]) -> &'a Expr {
    if let Expr::Value(literal) = key
        && let Value::Number(digits, _) = &literal.value
        && let Some(items) = digits
            .parse()
            .ok()
            .and_then(|count| projection.get(..count))
        && let Some(SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. }) =
            items.last()
    {
        return expr;
    }
    key
}

/// Returns the name of the column that `expr` is, unless it belongs to another table.
fn column_name(expr: &Expr, table: &Ident) -> Option<String> {
    match expr {
        Expr::Identifier(name) => Some(name.value.clone()),
        Expr::CompoundIdentifier(parts) if let [.., qualifier, name] = &parts[..] => {
            (qualifier.value == table.value).then(|| name.value.clone())
        }
        _ => None,
    }
}
