//! Columns that joins share by `USING` or `NATURAL`, where DataFusion takes them from the side without a row.
//!
//! DataFusion does not know a plain `x` in WHERE, and of more than two tables it knows none anywhere; in a subquery it takes the outer query's. Where all share it by INNER or LEFT
//! JOIN, the first one's is written out. `*` has each once: DataFusion takes that of the table whose name comes first in the alphabet. So
//! `*` is written out before it sees it, as `a.*, b.* EXCLUDE (x)`. For a plain `x` it takes the left side's: after RIGHT and FULL that may
//! be NULL, so it is refused.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    ExcludeSelectItem, Expr, Ident, Join, JoinConstraint, JoinOperator, ObjectName, Query, Select, SelectItem,
    SelectItemQualifiedWildcardKind, SetExpr, Statement, TableAlias, TableFactor, TableWithJoins, VisitMut, VisitorMut,
    WildcardAdditionalOptions,
};

use crate::Result;
use crate::corrections::call;
use crate::error::Error;

/// Writes out each `*` over such joins; refuses a statement with a name that would be read wrong.
pub(crate) fn write_out(statement: &mut Statement) -> Result<()> {
    statement.visit(&mut Misread::default()).break_value().map_or(Ok(()), Err)
}

/// Of each query and SELECT that is being read, the names that DataFusion would take from the wrong side.
#[derive(Default)]
struct Misread(Vec<Vec<String>>);

impl VisitorMut for Misread {
    type Break = Error;

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<Error> {
        let mut misread = Vec::new();
        // What stands beside a SELECT, ORDER BY, means the columns of the answer first.
        if let SetExpr::Select(select) = query.body.as_ref() {
            match Joined::from(&select.from) {
                Ok(joined) => misread = joined.misread,
                Err(e) => return ControlFlow::Break(e),
            }
            misread.retain(|name| !answers_once(select, name));
            if joins_several(&select.from) {
                let mut names = FullNames::from(&select.from);
                names.of.retain(|(name, _)| !answers_once(select, name));
                let _ = query.order_by.visit(&mut names);
            }
        }
        self.0.push(misread);
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _query: &mut Query) -> ControlFlow<Error> {
        self.0.pop();
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<Error> {
        let joined = match Joined::from(&select.from) {
            Ok(joined) => joined,
            Err(e) => return ControlFlow::Break(e),
        };
        if joined.shares {
            let mut items = Vec::with_capacity(select.projection.len());
            for item in std::mem::take(&mut select.projection) {
                match item {
                    SelectItem::Wildcard(options) if joined.is_known && options == WildcardAdditionalOptions::default() => {
                        items.extend(joined.all())
                    }
                    SelectItem::Wildcard(options) if joined.is_outer => {
                        let message = "after LEFT, RIGHT or FULL JOIN with USING or NATURAL write out what * is, such as \
                                       a.*, b.* EXCLUDE (x), or name each subquery and each column in USING";
                        return ControlFlow::Break(Error::sql_at(message, options.wildcard_token.0.span.start));
                    }
                    item => items.push(item),
                }
            }
            select.projection = items;
            let mut names = FullNames::from(&select.from);
            let is_within_another = self.0.len() > 1;
            if joins_several(&select.from) || is_within_another {
                let tables = std::mem::take(&mut select.from);
                let _ = select.visit(&mut names);
                select.from = tables;
            } else {
                let _ = select.selection.visit(&mut names);
            }
        }
        self.0.push(joined.misread);
        ControlFlow::Continue(())
    }

    fn post_visit_select(&mut self, _select: &mut Select) -> ControlFlow<Error> {
        self.0.pop();
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expression: &mut Expr) -> ControlFlow<Error> {
        match expression {
            Expr::Identifier(name) if self.0.last().is_some_and(|misread| misread.contains(&name.value)) => {
                ControlFlow::Break(ambiguous(name))
            }
            _ => ControlFlow::Continue(()),
        }
    }
}

/// Gives shared columns their full names, but not in queries within what it visits, which have tables of their own.
struct FullNames {
    of: Vec<(String, Expr)>,
    queries: usize,
}

impl FullNames {
    fn from(tables: &[TableWithJoins]) -> FullNames {
        FullNames { of: shared_by_all(tables), queries: 0 }
    }
}

/// Whether more than two tables are joined.
fn joins_several(tables: &[TableWithJoins]) -> bool {
    tables.iter().any(|table| table.joins.len() > 1)
}

impl VisitorMut for FullNames {
    type Break = ();

    fn pre_visit_query(&mut self, _query: &mut Query) -> ControlFlow<()> {
        self.queries += 1;
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _query: &mut Query) -> ControlFlow<()> {
        self.queries -= 1;
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expression: &mut Expr) -> ControlFlow<()> {
        if let Expr::Identifier(name) = expression
            && self.queries == 0
            && let Some((_, full)) = self.of.iter().find(|(shared, _)| *shared == name.value)
        {
            *expression = full.clone();
        }
        ControlFlow::Continue(())
    }
}

/// The columns that each join of a FROM names in its USING, none of which may lack a row on its left, with their full names in the
/// first table.
fn shared_by_all(tables: &[TableWithJoins]) -> Vec<(String, Expr)> {
    let [TableWithJoins { relation, joins }] = tables else { return Vec::new() };
    let is_nested = |table: &TableFactor| matches!(table, TableFactor::NestedJoin { .. });
    if is_nested(relation) || joins.iter().any(|join| is_nested(&join.relation)) {
        return Vec::new();
    }
    let names_of = |join: &Join| match &join.join_operator {
        JoinOperator::Join(JoinConstraint::Using(names))
        | JoinOperator::Inner(JoinConstraint::Using(names))
        | JoinOperator::Left(JoinConstraint::Using(names))
        | JoinOperator::LeftOuter(JoinConstraint::Using(names)) => {
            names.iter().filter_map(|name| Some(name.0.last()?.as_ident()?.value.clone())).collect()
        }
        _ => Vec::new(),
    };
    let mut shared = joins.first().map(names_of).unwrap_or_default();
    joins.iter().skip(1).for_each(|join| shared.retain(|name| names_of(join).contains(name)));
    let Ok(mut first) = Joined::table(relation) else { return Vec::new() };
    shared.into_iter().filter_map(|name| first.leave_out(&name).map(|full| (name, full))).collect()
}

/// What stands before the columns of a table in their full names; `None`: they have none, or not all the same.
pub(crate) fn name_of(table: &TableFactor) -> Option<ObjectName> {
    match table {
        _ if let Some(alias) = alias_of(table) => Some(ObjectName::from(alias.name.clone())),
        TableFactor::Table { name, args: None, .. } => Some(name.clone()),
        // The name that DataFusion gives to the rows of a function.
        TableFactor::Table { name, .. } => Some(ObjectName::from(Ident::new(format!("{name}()")))),
        _ => None,
    }
}

/// What stands behind a table in FROM, to name it and perhaps its columns.
pub(crate) fn alias_of(table: &TableFactor) -> Option<&TableAlias> {
    use TableFactor::{Derived, Function, NestedJoin, Table, UNNEST};
    match table {
        Table { alias, .. } | Derived { alias, .. } | NestedJoin { alias, .. } | UNNEST { alias, .. } | Function { alias, .. } => {
            alias.as_ref()
        }
        _ => None,
    }
}

/// What `*` is over some tables.
#[derive(Default)]
struct Joined {
    /// The tables, and what each leaves out because another has it.
    tables: Vec<(ObjectName, Vec<String>)>,
    /// Columns that either side may have, and their value.
    either: Vec<(String, Expr)>,
    /// Columns whose plain name DataFusion takes from the wrong side.
    misread: Vec<String>,
    /// Whether tables share columns at all, and whether one of them may lack a row.
    shares: bool,
    is_outer: bool,
    /// Whether all that is known without the tables' columns.
    is_known: bool,
}

impl Joined {
    fn from(tables: &[TableWithJoins]) -> Result<Joined> {
        let mut all = Joined { is_known: true, ..Joined::default() };
        for table in tables {
            let mut joined = Joined::table(&table.relation)?;
            for join in &table.joins {
                joined = joined.join(join)?;
            }
            all = all.beside(joined);
        }
        Ok(all)
    }

    fn table(table: &TableFactor) -> Result<Joined> {
        if let TableFactor::NestedJoin { table_with_joins, alias: None } = table {
            return Joined::from(std::slice::from_ref(table_with_joins.as_ref()));
        }
        let name = name_of(table);
        Ok(Joined { is_known: name.is_some(), tables: name.into_iter().map(|name| (name, Vec::new())).collect(), ..Joined::default() })
    }

    fn join(mut self, join: &Join) -> Result<Joined> {
        use JoinOperator::{FullOuter, Inner, Join as Plain, Left, LeftAnti, LeftOuter, LeftSemi, Right, RightAnti, RightOuter, RightSemi};
        let mut right = Joined::table(&join.relation)?;
        let (left_may_lack, right_may_lack, constraint) = match &join.join_operator {
            Plain(constraint) | Inner(constraint) => (false, false, constraint),
            Left(constraint) | LeftOuter(constraint) => (false, true, constraint),
            Right(constraint) | RightOuter(constraint) => (true, false, constraint),
            FullOuter(constraint) => (true, true, constraint),
            LeftSemi(_) | LeftAnti(_) => return Ok(self),
            RightSemi(_) | RightAnti(_) => return Ok(right),
            _ => return Ok(self.beside(right)),
        };
        let is_outer = left_may_lack || right_may_lack;
        let (mut both, mut misread, mut is_known) = (Vec::new(), Vec::new(), true);
        match constraint {
            JoinConstraint::Using(names) => {
                for name in names.iter().filter_map(|name| name.0.last()?.as_ident()) {
                    if self.misread.contains(&name.value) || right.misread.contains(&name.value) {
                        return Err(ambiguous(name));
                    }
                    let name = &name.value;
                    is_known &= match (left_may_lack, right_may_lack) {
                        (false, _) => right.leave_out(name).is_some(),
                        (true, false) => self.leave_out(name).is_some(),
                        (true, true) => match (self.leave_out(name), right.leave_out(name)) {
                            (Some(a), Some(b)) => {
                                both.push((name.clone(), call("coalesce", [a, b])));
                                true
                            }
                            _ => false,
                        },
                    };
                    if left_may_lack {
                        misread.push(name.clone());
                    }
                }
            }
            JoinConstraint::Natural if left_may_lack => {
                let message = "instead of NATURAL RIGHT or FULL JOIN write JOIN … USING with the columns that are meant";
                return Err(Error::sql(message));
            }
            JoinConstraint::Natural => is_known = false,
            JoinConstraint::On(_) | JoinConstraint::None => return Ok(self.beside(right)),
        }
        let mut joined = self.beside(right);
        joined.either.extend(both);
        joined.misread.extend(misread);
        joined.shares = true;
        joined.is_outer |= is_outer;
        joined.is_known &= is_known;
        Ok(joined)
    }

    fn beside(mut self, other: Joined) -> Joined {
        self.tables.extend(other.tables);
        self.either.extend(other.either);
        self.misread.extend(other.misread);
        self.shares |= other.shares;
        self.is_outer |= other.is_outer;
        self.is_known &= other.is_known;
        self
    }

    /// Leaves a column out of the table that has it, if only one can; the column's full name.
    fn leave_out(&mut self, name: &str) -> Option<Expr> {
        let mut having = self.tables.iter_mut().filter(|(_, without)| without.iter().all(|left| left != name));
        let (Some((table, without)), None) = (having.next(), having.next()) else { return None };
        without.push(name.to_owned());
        let parts = table.0.iter().filter_map(|part| part.as_ident().cloned());
        Some(Expr::CompoundIdentifier(parts.chain([Ident::new(name)]).collect()))
    }

    /// All columns, those that tables share once.
    fn all(&self) -> impl Iterator<Item = SelectItem> {
        let either = self.either.iter().map(|(name, value)| SelectItem::ExprWithAlias { expr: value.clone(), alias: Ident::new(name) });
        let tables = self.tables.iter().map(|(table, without)| {
            let without: Vec<_> = without.iter().map(|name| ObjectName::from(Ident::new(name))).collect();
            let opt_exclude = (!without.is_empty()).then_some(ExcludeSelectItem::Multiple(without));
            let options = WildcardAdditionalOptions { opt_exclude, ..WildcardAdditionalOptions::default() };
            SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(table.clone()), options)
        });
        either.chain(tables)
    }
}

/// Whether one column of the answer has this name; ORDER BY then means that one.
fn answers_once(select: &Select, name: &str) -> bool {
    let named = select.projection.iter().filter(|item| match item {
        SelectItem::ExprWithAlias { alias, .. } => alias.value == name,
        SelectItem::UnnamedExpr(Expr::CompoundIdentifier(parts)) => parts.last().is_some_and(|last| last.value == name),
        SelectItem::Wildcard(_) => true,
        _ => false,
    });
    named.count() == 1
}

fn ambiguous(name: &Ident) -> Error {
    let x = &name.value;
    let message = format!("after RIGHT or FULL JOIN … USING ({x}) write coalesce(a.{x}, b.{x}) for {x}, or the one that is meant");
    Error::sql_at(message, name.span.start)
}
