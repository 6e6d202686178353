//! Is this statement still small once its names are replaced by what they stand for?
//!
//! The planner puts a copy of a column's expression wherever its alias or its number stands, the name of a table before each of its columns, and all
//! columns for each `*`. Something long that is referred to often takes gigabytes so, within one step that no deadline interrupts.
//!
//! Names are not resolved here: each that some column was given may stand for the largest one, which counts rather too high than too low. What is
//! copied from one query into another is counted in the plan (`inlined`).

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, GroupByExpr, OrderBy, OrderByKind, Query, Select, SelectItem, Statement, TableAlias, TableFactor, Visit, Visitor,
    WildcardAdditionalOptions, visit_expressions,
};

use super::{MAX_COPIED_BYTES, MAX_RELATIONS, PART_BYTES, order_of_call, too_large};
use crate::Result;
use crate::corrections::names::using::{alias_of, name_of};
use crate::error::Error;

/// Bytes of a table's name with its database and quotes, of its alias, or of a name in parentheses behind that.
const MAX_NAME_BYTES: usize = 2_048;
/// `*` and `t.*` in one SELECT.
const MAX_WILDCARDS: usize = 2 * MAX_RELATIONS;

/// Refuses a statement that refers too often to something long.
pub(crate) fn check(statement: &Statement) -> Result<()> {
    let mut names = Names::default();
    statement.visit(&mut names).break_value().map_or(Ok(()), Err)?;
    match names.numbers + names.count_in(statement).references {
        0 => Ok(()),
        references => statement.visit(&mut Columns { names, references }).break_value().map_or(Ok(()), Err),
    }
}

/// What may stand for an expression.
#[derive(Default)]
struct Names {
    aliases: HashSet<String>,
    /// Keys of GROUP BY and ORDER BY that count columns.
    numbers: usize,
}

#[derive(Default)]
struct Counted {
    parts: usize,
    references: usize,
}

impl Names {
    fn count_in(&self, within: &impl Visit) -> Counted {
        let mut counted = Counted::default();
        let _ = visit_expressions(within, |part| {
            counted.parts += 1;
            counted.references += usize::from(matches!(part, Expr::Identifier(name) if self.aliases.contains(&name.value)));
            ControlFlow::<()>::Continue(())
        });
        counted
    }

    fn note_numbers<'a>(&mut self, keys: impl Iterator<Item = &'a Expr>) {
        self.numbers += keys.filter(|key| matches!(key, Expr::Value(_) | Expr::Nested(_) | Expr::UnaryOp { .. })).count();
    }
}

impl Visitor for Names {
    type Break = Error;

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<Error> {
        query.with.iter().flat_map(|with| &with.cte_tables).try_for_each(|named| check_columns(&named.alias))?;
        if let Some(OrderBy { kind: OrderByKind::Expressions(keys), .. }) = &query.order_by {
            self.note_numbers(keys.iter().map(|key| &key.expr));
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<Error> {
        if let GroupByExpr::Expressions(keys, _) = &select.group_by {
            self.note_numbers(keys.iter());
        }
        let (mut wildcards, mut of_all) = (0, 0);
        for item in &select.projection {
            match item {
                SelectItem::ExprWithAlias { alias, .. } => self.aliases.extend([alias.value.clone()]),
                SelectItem::Wildcard(options) if *options == WildcardAdditionalOptions::default() => of_all += 1,
                SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..) => wildcards += 1,
                _ => {}
            }
        }
        match (of_all > 1, wildcards > MAX_WILDCARDS) {
            (true, _) => {
                ControlFlow::Break(Error::sql("* stands twice in one SELECT: a column that is wanted again needs a name of its own, by AS"))
            }
            (_, true) => ControlFlow::Break(too_large("too many * in one SELECT", MAX_WILDCARDS, "")),
            _ => ControlFlow::Continue(()),
        }
    }

    fn pre_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<Error> {
        alias_of(table).into_iter().try_for_each(check_columns)?;
        check_name(name_of(table).map_or(0, |name| name.to_string().len()))
    }

    fn pre_visit_expr(&mut self, expression: &Expr) -> ControlFlow<Error> {
        self.note_numbers(order_of_call(expression).map(|key| &key.expr));
        ControlFlow::Continue(())
    }
}

fn check_columns(table: &TableAlias) -> ControlFlow<Error> {
    table.columns.iter().try_for_each(|column| check_name(column.name.value.len()))
}

fn check_name(bytes: usize) -> ControlFlow<Error> {
    match bytes > MAX_NAME_BYTES {
        true => ControlFlow::Break(too_large("too many bytes in the name of a table or of one of its columns", MAX_NAME_BYTES, "")),
        false => ControlFlow::Continue(()),
    }
}

/// Weighs each column as if all references but its own were to it.
struct Columns {
    names: Names,
    references: usize,
}

impl Visitor for Columns {
    type Break = Error;

    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<Error> {
        let copied_bytes = |item: &SelectItem| {
            let own = self.names.count_in(item);
            (item.to_string().len() + own.parts * PART_BYTES).saturating_mul(self.references - own.references)
        };
        match select.projection.iter().any(|item| copied_bytes(item) > MAX_COPIED_BYTES) {
            true => {
                let what = "a long expression after SELECT may be copied for each use of a column's name or number (join VALUES instead): too many bytes";
                ControlFlow::Break(too_large(what, MAX_COPIED_BYTES, ""))
            }
            false => ControlFlow::Continue(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use datafusion::sql::sqlparser::parser::Parser;

    use super::*;
    use crate::run::dialect::Statements;

    /// `@` is so many letters, and `#` so many of `item`.
    fn is_refused((pattern, item): (&str, &str), letters: usize, times: usize) -> bool {
        let sql = pattern.replace('#', &vec![item; times].join(", ")).replace('@', &"a".repeat(letters));
        check(&Parser::parse_sql(&Statements::default(), &sql).unwrap()[0]).is_err()
    }

    #[test]
    fn a_column_may_be_long_or_referred_to_often_but_not_both() {
        for statement in [
            ("SELECT s || '@' FROM t GROUP BY #", "1"),
            ("SELECT s AS @ FROM t ORDER BY #", "1"),
            ("SELECT s || '@' AS x FROM t GROUP BY x HAVING 'a' IN (#)", "x"),
            ("SELECT s || '@' FROM t GROUP BY #", "+1"),
            ("SELECT array_agg(1 ORDER BY #) FROM (SELECT s AS @ FROM t)", "1"),
        ] {
            let refused = [(400_000, 1_000), (400_000, 10), (100, 1_000)].map(|(letters, times)| is_refused(statement, letters, times));
            assert_eq!(refused, [true, false, false], "{statement:?}");
        }
    }

    #[test]
    fn the_columns_of_tables_and_an_expressions_own_references_are_no_copies_of_it() {
        assert!(!is_refused(("SELECT '@' AS x, concat(#) FROM t ORDER BY x", "s"), 400_000, 1_000));
        assert!(!is_refused(("SELECT concat('@', #) FROM (SELECT s AS x FROM t)", "x"), 400_000, 1_000));
    }

    #[test]
    fn wildcards_are_few_and_the_names_of_tables_short() {
        for statement in [
            ("SELECT # FROM t", "*"),
            ("SELECT # FROM t", "t.*"),
            ("SELECT t.* FROM @.t", ""),
            ("SELECT v FROM t AS @", ""),
            ("SELECT 1 FROM t q(@)", ""),
            ("SELECT * FROM UNNEST([1]) q(@)", ""),
            ("SELECT * FROM t, LATERAL f(1) q(@)", ""),
        ] {
            assert!(is_refused(statement, 3_000, 1_000) && !is_refused(statement, 255, 1), "{statement:?}");
        }
    }
}
