//! Resolves output aliases that shadow input columns, as in `SELECT avg(v) AS v … HAVING avg(v) > 1
//! ORDER BY avg(v)`.
//!
//! DataFusion 55.2 resolves a name anywhere in `ORDER BY` to the output column (datafusion-sql,
//! `order_by_to_sort_expr`), so it tries to sort by an average of averages, or sorts by
//! `10 - (10 - v)` here:
//!
//! ```sql
//! SELECT 10 - v AS v FROM (VALUES (1), (2)) t(v) ORDER BY 10 - v
//! -- correct: 8; 9
//! -- stock: 9; 8
//! ```
//!
//! The AST is rewritten as follows:
//!
//! - A sort key that repeats an output expression refers to that output column. An aggregate
//!   argument refers to the input column if there is only one table. Otherwise the output column
//!   takes precedence.
//! - In `HAVING` and `QUALIFY` DataFusion prefers the input column, unless the table is an unnamed
//!   subquery (`resolve_aliases_to_exprs`). Such a subquery is given an alias if an aggregate or
//!   window function would otherwise receive the output column.
//! - DataFusion rejects `SELECT k, round(avg(v), 2) … ORDER BY 2`, where the position refers to an
//!   unnamed expression over an aggregate. The position is replaced by the expression.
//!
//! Further cases:
//!
//! ```sql
//! -- `HAVING` over an unnamed subquery.
//! SELECT avg(v) AS v FROM (SELECT 2 AS v) HAVING avg(v) > 1
//! -- correct: 2.0
//! -- stock: error: Aggregate function calls cannot be nested
//!
//! -- The position of an unnamed expression.
//! SELECT k, round(avg(v), 2) FROM (VALUES (1, 2)) t(k, v) GROUP BY k ORDER BY 2
//! -- correct: 1, 2.0
//! -- stock: error: Column in ORDER BY must be in GROUP BY
//! ```

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use datafusion::execution::session_state::SessionState;
use datafusion::sql::sqlparser::ast::{
    Expr, Ident, OrderByExpr, OrderByKind, Query, Select, SelectItem, SetExpr, Statement,
    TableAlias, TableFactor, TableWithJoins, Value, VisitorMut,
};

use crate::syntax::ast_util::{is_aggregate, table_qualifier};
use crate::walk::{WalkSyntaxMut, visit_expressions};

/// Rewrites the statement so that shadowed names are unambiguous.
pub fn resolve_shadowed_names(statement: &mut Statement, session: &SessionState) {
    let _ = statement.visit_mut_dyn(&mut AliasResolver {
        session,
        generated_aliases: 0,
    });
}

struct AliasResolver<'a> {
    session: &'a SessionState,
    /// Number of subquery aliases generated so far.
    generated_aliases: usize,
}

impl VisitorMut for AliasResolver<'_> {
    type Break = ();

    fn post_visit_select(&mut self, select: &mut Select) -> ControlFlow<()> {
        if (select.having.is_none() && select.qualify.is_none())
            || !tables(&mut select.from).any(is_unnamed_subquery)
        {
            return ControlFlow::Continue(());
        }

        let shadowing = shadowing_aliases(&select.projection, &mut select.from);
        let mut may_be_input_column = false;
        for condition in [&mut select.having, &mut select.qualify]
            .into_iter()
            .flatten()
        {
            visit_identifiers(
                condition,
                &|expr| self.is_aggregate_or_window(expr),
                |name, is_in_call| {
                    may_be_input_column |= is_in_call && shadowing.contains(name.value.as_str());
                    None
                },
            );
        }

        if may_be_input_column {
            self.alias_subqueries(&mut select.from);
        }
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
        let (SetExpr::Select(select), Some(order)) = (query.body.as_mut(), &mut query.order_by)
        else {
            return ControlFlow::Continue(());
        };
        let OrderByKind::Expressions(keys) = &mut order.kind else {
            return ControlFlow::Continue(());
        };

        self.expand_positions(keys, &select.projection);
        if keys
            .iter()
            .all(|key| matches!(key.expr, Expr::Identifier(_) | Expr::Value(_)))
        {
            return ControlFlow::Continue(());
        }

        let Select {
            projection, from, ..
        } = select.as_mut();
        let aliases: HashSet<&str> = aliased_items(projection)
            .map(|(_, alias)| alias.value.as_str())
            .collect();
        let alias_by_expr: HashMap<&Expr, &Ident> = aliased_items(projection).collect();
        let is_alias = |expr: &Expr| matches!(expr, Expr::Identifier(name) if aliases.contains(name.value.as_str()));
        let session = self.session;
        let is_aggregate =
            |expr: &Expr| matches!(expr, Expr::Function(call) if is_aggregate(call, session));

        for key in keys
            .iter_mut()
            .filter(|key| !is_alias(&key.expr) && contains_expr(&key.expr, is_alias))
        {
            if let Some(alias) = alias_by_expr.get(&key.expr) {
                key.expr = Expr::Identifier((*alias).clone());
                continue;
            }
            visit_identifiers(&mut key.expr, &is_aggregate, |name, is_in_call| {
                let table = (is_in_call && aliases.contains(name.value.as_str()))
                    .then(|| self.single_table_qualifier(from))??;
                Some(Expr::CompoundIdentifier(
                    table.into_iter().chain([name.clone()]).collect(),
                ))
            });
        }

        ControlFlow::Continue(())
    }
}

impl AliasResolver<'_> {
    fn is_aggregate_or_window(&self, expr: &Expr) -> bool {
        matches!(expr, Expr::Function(call) if call.over.is_some() || is_aggregate(call, self.session))
    }

    /// Replaces sort positions that refer to unnamed expressions over aggregates. Each expression
    /// is copied at most once and never if it contains a subquery, so the statement at most doubles
    /// in size. Expressions that mention an alias are skipped too.
    fn expand_positions(&self, keys: &mut [OrderByExpr], projection: &[SelectItem]) {
        let is_one_column = |item: &&SelectItem| {
            matches!(
                item,
                SelectItem::UnnamedExpr(_) | SelectItem::ExprWithAlias { .. }
            )
        };
        let mut columns: Vec<Option<&SelectItem>> = projection
            .iter()
            .take_while(is_one_column)
            .map(Some)
            .collect();

        let aliases: HashSet<&str> = aliased_items(projection)
            .map(|(_, alias)| alias.value.as_str())
            .collect();
        let is_aggregate =
            |expr: &Expr| matches!(expr, Expr::Function(call) if is_aggregate(call, self.session));
        let prevents_copy = |expr: &Expr| match expr {
            Expr::Identifier(name) => aliases.contains(name.value.as_str()),
            _ => matches!(
                expr,
                Expr::Subquery(_) | Expr::InSubquery { .. } | Expr::Exists { .. }
            ),
        };

        for key in keys {
            if let Expr::Value(number) = &key.expr
                && let Value::Number(number, _) = &number.value
                && let Some(column) = number
                    .parse::<usize>()
                    .ok()
                    .and_then(|number| columns.get_mut(number.checked_sub(1)?))
                && let Some(SelectItem::UnnamedExpr(value)) = column.take()
                && !is_aggregate(value)
                && contains_expr(value, is_aggregate)
                && !contains_expr(value, prevents_copy)
            {
                key.expr = value.clone();
            }
        }
    }

    fn alias_subqueries(&mut self, from: &mut [TableWithJoins]) {
        for table in tables(from) {
            if let TableFactor::Derived {
                alias: alias @ None,
                ..
            } = table
            {
                self.generated_aliases += 1;
                let name = Ident::new(format!("unnamed_subquery_{}", self.generated_aliases));
                *alias = Some(TableAlias {
                    explicit: true,
                    name,
                    columns: Vec::new(),
                    at: None,
                });
            }
        }
    }

    /// Returns the qualifier of the only table in `FROM`, generating an alias if needed.
    fn single_table_qualifier(&mut self, from: &mut [TableWithJoins]) -> Option<Vec<Ident>> {
        if tables(from).count() != 1 {
            return None;
        }
        self.alias_subqueries(from);
        table_qualifier(&from[0].relation)?
            .0
            .iter()
            .map(|expr| expr.as_ident().cloned())
            .collect()
    }
}

fn tables(from: &mut [TableWithJoins]) -> impl Iterator<Item = &mut TableFactor> {
    from.iter_mut().flat_map(|table| {
        std::iter::once(&mut table.relation)
            .chain(table.joins.iter_mut().map(|join| &mut join.relation))
    })
}

fn is_unnamed_subquery(table: &mut TableFactor) -> bool {
    matches!(table, TableFactor::Derived { alias: None, .. })
}

/// Returns the select items that have an explicit alias.
fn aliased_items(projection: &[SelectItem]) -> impl Iterator<Item = (&Expr, &Ident)> {
    projection.iter().filter_map(|item| match item {
        SelectItem::ExprWithAlias { expr, alias } => Some((expr, alias)),
        _ => None,
    })
}

/// Returns the aliases known to shadow an input column, because the select list uses a column of
/// that name or a subquery produces one.
fn shadowing_aliases<'a>(
    projection: &'a [SelectItem],
    from: &mut [TableWithJoins],
) -> HashSet<&'a str> {
    let mut columns = HashSet::new();
    for item in projection {
        let _ = visit_expressions(item, |expr| {
            if let Expr::Identifier(name) = expr {
                columns.insert(name.value.clone());
            }
            ControlFlow::<()>::Continue(())
        });
    }

    for table in tables(from) {
        if let TableFactor::Derived { subquery, .. } = table
            && let Some(inner_select) = subquery.body.as_select()
        {
            columns.extend(
                aliased_items(&inner_select.projection).map(|(_, alias)| alias.value.clone()),
            );
        }
    }

    aliased_items(projection)
        .map(|(_, alias)| alias.value.as_str())
        .filter(|alias| columns.contains(*alias))
        .collect()
}

fn contains_expr(expression: &Expr, predicate: impl Fn(&Expr) -> bool) -> bool {
    visit_expressions(expression, |expr| {
        if predicate(expr) {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })
    .is_break()
}

/// Calls `callback` with each unqualified name in `expression` and whether it is inside a call
/// matched by `is_call`. The callback may return a replacement.
fn visit_identifiers(
    expression: &mut Expr,
    is_call: &dyn Fn(&Expr) -> bool,
    callback: impl FnMut(&Ident, bool) -> Option<Expr>,
) {
    let _ = expression.visit_mut_dyn(&mut IdentifierVisitor {
        is_call,
        callback,
        call_depth: 0,
        scope_depth: 0,
    });
}

struct IdentifierVisitor<'a, F> {
    is_call: &'a dyn Fn(&Expr) -> bool,
    callback: F,
    /// Number of enclosing calls matched by `is_call`.
    call_depth: usize,
    /// Number of enclosing subqueries and lambdas, which have their own scope.
    scope_depth: usize,
}

impl<F: FnMut(&Ident, bool) -> Option<Expr>> VisitorMut for IdentifierVisitor<'_, F> {
    type Break = ();

    fn pre_visit_query(&mut self, _query: &mut Query) -> ControlFlow<()> {
        self.scope_depth += 1;
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _query: &mut Query) -> ControlFlow<()> {
        self.scope_depth -= 1;
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expression: &mut Expr) -> ControlFlow<()> {
        self.scope_depth += usize::from(matches!(expression, Expr::Lambda(_)));
        self.call_depth += usize::from((self.is_call)(expression));
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expression: &mut Expr) -> ControlFlow<()> {
        self.scope_depth -= usize::from(matches!(expression, Expr::Lambda(_)));
        self.call_depth -= usize::from((self.is_call)(expression));
        if let Expr::Identifier(name) = expression
            && self.scope_depth == 0
            && let Some(replacement) = (self.callback)(name, self.call_depth > 0)
        {
            *expression = replacement;
        }
        ControlFlow::Continue(())
    }
}
