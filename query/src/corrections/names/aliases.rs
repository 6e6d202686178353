//! `SELECT avg(v) AS v … HAVING avg(v) > 1 ORDER BY avg(v)`: a column of the answer that has the name of one of the table.
//!
//! In ORDER BY DataFusion takes a name for the answer's column wherever it stands (datafusion-sql 55.2, `order_by_to_sort_expr`), so it would
//! order by the average of averages, and by `10 - (10 - v)` where `10 - v AS v` is repeated. Here what repeats a column of the answer is that
//! column, and what an aggregate gets is the table's, where there is one table. Elsewhere the answer's column comes first.
//!
//! In HAVING and QUALIFY the table's comes first, but not where the table is a subquery without a name (`resolve_aliases_to_exprs`). So that
//! gets one where an aggregate or a window function there would get the answer's column.
//!
//! `SELECT k, round(avg(v), 2) … ORDER BY 2` it refuses, where what is computed of an aggregate has no name. That stands for its number here.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use datafusion::execution::session_state::SessionState;
use datafusion::sql::sqlparser::ast::{
    Expr, Function, Ident, OrderByExpr, OrderByKind, Query, Select, SelectItem, SetExpr, Statement, TableAlias, TableFactor,
    TableWithJoins, Value, VisitMut, VisitorMut, visit_expressions,
};

use super::using::name_of;

/// Writes out which is meant.
pub(crate) fn write_out(statement: &mut Statement, session: &SessionState) {
    let _ = statement.visit(&mut Aliases { session, subqueries: 0 });
}

struct Aliases<'a> {
    session: &'a SessionState,
    /// Those that were given a name.
    subqueries: usize,
}

impl VisitorMut for Aliases<'_> {
    type Break = ();

    fn post_visit_select(&mut self, select: &mut Select) -> ControlFlow<()> {
        if (select.having.is_none() && select.qualify.is_none()) || !tables(&mut select.from).any(is_nameless) {
            return ControlFlow::Continue(());
        }
        let hiding = hiding(&select.projection, &mut select.from);
        let mut may_be_the_tables = false;
        for condition in [&mut select.having, &mut select.qualify].into_iter().flatten() {
            names_in(condition, &|part| self.is_of_many_rows(part), |name, is_within| {
                may_be_the_tables |= is_within && hiding.contains(name.value.as_str());
                None
            });
        }
        if may_be_the_tables {
            self.name_subqueries(&mut select.from);
        }
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
        let (SetExpr::Select(select), Some(order)) = (query.body.as_mut(), &mut query.order_by) else { return ControlFlow::Continue(()) };
        let OrderByKind::Expressions(keys) = &mut order.kind else { return ControlFlow::Continue(()) };
        self.write_out_numbers(keys, &select.projection);
        if keys.iter().all(|key| matches!(key.expr, Expr::Identifier(_) | Expr::Value(_))) {
            return ControlFlow::Continue(());
        }
        let Select { projection, from, .. } = select.as_mut();
        let aliases: HashSet<&str> = named(projection).map(|(_, alias)| alias.value.as_str()).collect();
        let by_value: HashMap<&Expr, &Ident> = named(projection).collect();
        let is_alias = |part: &Expr| matches!(part, Expr::Identifier(name) if aliases.contains(name.value.as_str()));
        let session = self.session;
        let is_aggregate = |part: &Expr| matches!(part, Expr::Function(call) if is_aggregate(call, session));
        for key in keys.iter_mut().filter(|key| !is_alias(&key.expr) && has(&key.expr, is_alias)) {
            if let Some(alias) = by_value.get(&key.expr) {
                key.expr = Expr::Identifier((*alias).clone());
                continue;
            }
            names_in(&mut key.expr, &is_aggregate, |name, is_within| {
                let table = (is_within && aliases.contains(name.value.as_str())).then(|| self.only_table(from))??;
                Some(Expr::CompoundIdentifier(table.into_iter().chain([name.clone()]).collect()))
            });
        }
        ControlFlow::Continue(())
    }
}

impl Aliases<'_> {
    fn is_of_many_rows(&self, part: &Expr) -> bool {
        matches!(part, Expr::Function(call) if call.over.is_some() || is_aggregate(call, self.session))
    }

    /// Each once, and none with a query in it: so a statement gets no more than twice as long. Nor one in which a name is an alias.
    fn write_out_numbers(&self, keys: &mut [OrderByExpr], projection: &[SelectItem]) {
        let is_one_column = |item: &&SelectItem| matches!(item, SelectItem::UnnamedExpr(_) | SelectItem::ExprWithAlias { .. });
        let mut columns: Vec<Option<&SelectItem>> = projection.iter().take_while(is_one_column).map(Some).collect();
        let aliases: HashSet<&str> = named(projection).map(|(_, alias)| alias.value.as_str()).collect();
        let is_aggregate = |part: &Expr| matches!(part, Expr::Function(call) if is_aggregate(call, self.session));
        let is_in_the_way = |part: &Expr| match part {
            Expr::Identifier(name) => aliases.contains(name.value.as_str()),
            _ => matches!(part, Expr::Subquery(_) | Expr::InSubquery { .. } | Expr::Exists { .. }),
        };
        for key in keys {
            if let Expr::Value(number) = &key.expr
                && let Value::Number(number, _) = &number.value
                && let Some(column) = number.parse::<usize>().ok().and_then(|number| columns.get_mut(number.checked_sub(1)?))
                && let Some(SelectItem::UnnamedExpr(value)) = column.take()
                && !is_aggregate(value)
                && has(value, is_aggregate)
                && !has(value, is_in_the_way)
            {
                key.expr = value.clone();
            }
        }
    }

    fn name_subqueries(&mut self, from: &mut [TableWithJoins]) {
        for table in tables(from) {
            if let TableFactor::Derived { alias: alias @ None, .. } = table {
                self.subqueries += 1;
                let name = Ident::new(format!("unnamed_subquery_{}", self.subqueries));
                *alias = Some(TableAlias { explicit: true, name, columns: Vec::new(), at: None });
            }
        }
    }

    /// What stands before its columns in their full names.
    fn only_table(&mut self, from: &mut [TableWithJoins]) -> Option<Vec<Ident>> {
        if tables(from).count() != 1 {
            return None;
        }
        self.name_subqueries(from);
        name_of(&from[0].relation)?.0.iter().map(|part| part.as_ident().cloned()).collect()
    }
}

fn is_aggregate(call: &Function, session: &SessionState) -> bool {
    let name = call.name.0.last().and_then(|name| name.as_ident());
    call.over.is_none() && name.is_some_and(|name| session.aggregate_functions().contains_key(&name.value.to_lowercase()))
}

fn tables(from: &mut [TableWithJoins]) -> impl Iterator<Item = &mut TableFactor> {
    from.iter_mut().flat_map(|listed| std::iter::once(&mut listed.relation).chain(listed.joins.iter_mut().map(|join| &mut join.relation)))
}

fn is_nameless(table: &mut TableFactor) -> bool {
    matches!(table, TableFactor::Derived { alias: None, .. })
}

/// The columns of an answer that have a name of their own.
fn named(projection: &[SelectItem]) -> impl Iterator<Item = (&Expr, &Ident)> {
    projection.iter().filter_map(|item| match item {
        SelectItem::ExprWithAlias { expr, alias } => Some((expr, alias)),
        _ => None,
    })
}

/// The aliases that are known to be the names of the tables' columns, too: the answer is made of such a column, or a subquery gives that name.
fn hiding<'a>(projection: &'a [SelectItem], from: &mut [TableWithJoins]) -> HashSet<&'a str> {
    let mut columns = HashSet::new();
    for item in projection {
        let _ = visit_expressions(item, |part| {
            if let Expr::Identifier(name) = part {
                columns.insert(name.value.clone());
            }
            ControlFlow::<()>::Continue(())
        });
    }
    for table in tables(from) {
        if let TableFactor::Derived { subquery, .. } = table
            && let Some(within) = subquery.body.as_select()
        {
            columns.extend(named(&within.projection).map(|(_, alias)| alias.value.clone()));
        }
    }
    named(projection).map(|(_, alias)| alias.value.as_str()).filter(|alias| columns.contains(*alias)).collect()
}

fn has(expression: &Expr, is_it: impl Fn(&Expr) -> bool) -> bool {
    visit_expressions(expression, |part| if is_it(part) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }).is_break()
}

/// Calls `each` with the plain names of an expression, and whether one is within such a call; it may give what stands there instead.
fn names_in(expression: &mut Expr, is_call: &dyn Fn(&Expr) -> bool, each: impl FnMut(&Ident, bool) -> Option<Expr>) {
    let _ = expression.visit(&mut Names { is_call, each, calls: 0, others: 0 });
}

struct Names<'a, F> {
    is_call: &'a dyn Fn(&Expr) -> bool,
    each: F,
    /// Such calls that it is in.
    calls: usize,
    /// Queries and lambdas that it is in: they have names of their own.
    others: usize,
}

impl<F: FnMut(&Ident, bool) -> Option<Expr>> VisitorMut for Names<'_, F> {
    type Break = ();

    fn pre_visit_query(&mut self, _query: &mut Query) -> ControlFlow<()> {
        self.others += 1;
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _query: &mut Query) -> ControlFlow<()> {
        self.others -= 1;
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expression: &mut Expr) -> ControlFlow<()> {
        self.others += usize::from(matches!(expression, Expr::Lambda(_)));
        self.calls += usize::from((self.is_call)(expression));
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expression: &mut Expr) -> ControlFlow<()> {
        self.others -= usize::from(matches!(expression, Expr::Lambda(_)));
        self.calls -= usize::from((self.is_call)(expression));
        if let Expr::Identifier(name) = expression
            && self.others == 0
            && let Some(instead) = (self.each)(name, self.calls > 0)
        {
            *expression = instead;
        }
        ControlFlow::Continue(())
    }
}
