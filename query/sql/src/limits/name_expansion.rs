//! Limit on the size of a statement after name resolution.
//!
//! The planner copies a column's expression wherever its alias or ordinal is used, prefixes each
//! column with its table name, and expands each `*` to all columns. A long item that is referenced
//! often can take gigabytes, in a single planner step that no deadline can interrupt.
//!
//! Names are not resolved here. Every alias is assumed to refer to the largest column, which
//! overestimates the size. Copies from one query into another are counted on the plan, in
//! `pushdown_expansion`.

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, GroupByExpr, OrderBy, OrderByKind, Query, Select, SelectItem, Statement, TableAlias,
    TableFactor, Visit, Visitor, WildcardAdditionalOptions,
};

use super::{EXPR_NODE_BYTES, MAX_COPIED_BYTES, MAX_RELATIONS, call_order_by, too_large};
use crate::Result;
use crate::error::Error;
use crate::syntax::ast_util::{table_alias, table_qualifier};
use crate::walk::{WalkSyntax, visit_expressions};

/// Maximum length in bytes of a qualified and quoted table name, a table alias, or a column alias
/// in the list that follows it.
const MAX_NAME_BYTES: usize = 2_048;
/// Maximum number of `*` and `t.*` in one `SELECT`.
const MAX_WILDCARDS: usize = 2 * MAX_RELATIONS;

/// Rejects a statement that references a long item too often.
pub fn check(statement: &Statement) -> Result<()> {
    let mut names = AliasCollector::default();
    statement
        .visit_dyn(&mut names)
        .break_value()
        .map_or(Ok(()), Err)?;
    match names.ordinals + names.count_in(statement).references {
        0 => Ok(()),
        references => statement
            .visit_dyn(&mut ColumnSizeCheck { names, references })
            .break_value()
            .map_or(Ok(()), Err),
    }
}

/// Collects the aliases and ordinals that may refer to an expression.
#[derive(Default)]
struct AliasCollector {
    aliases: HashSet<String>,
    /// Number of `GROUP BY` and `ORDER BY` keys that are column ordinals.
    ordinals: usize,
}

#[derive(Default)]
struct ExprCounts {
    nodes: usize,
    references: usize,
}

impl AliasCollector {
    fn count_in(&self, node: &impl Visit) -> ExprCounts {
        let mut counts = ExprCounts::default();
        let _ = visit_expressions(node, |subexpr| {
            counts.nodes += 1;
            counts.references += usize::from(
                matches!(subexpr, Expr::Identifier(name) if self.aliases.contains(&name.value)),
            );
            ControlFlow::<()>::Continue(())
        });
        counts
    }

    fn count_ordinals<'a>(&mut self, keys: impl Iterator<Item = &'a Expr>) {
        self.ordinals += keys
            .filter(|key| matches!(key, Expr::Value(_) | Expr::Nested(_) | Expr::UnaryOp { .. }))
            .count();
    }
}

impl Visitor for AliasCollector {
    type Break = Error;

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<Error> {
        query
            .with
            .iter()
            .flat_map(|with| &with.cte_tables)
            .try_for_each(|cte| check_columns(&cte.alias))?;
        if let Some(OrderBy {
            kind: OrderByKind::Expressions(keys),
            ..
        }) = &query.order_by
        {
            self.count_ordinals(keys.iter().map(|key| &key.expr));
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<Error> {
        if let GroupByExpr::Expressions(keys, _) = &select.group_by {
            self.count_ordinals(keys.iter());
        }

        let mut wildcards = 0;
        let mut plain_wildcards = 0;
        for item in &select.projection {
            match item {
                SelectItem::ExprWithAlias { alias, .. } => {
                    self.aliases.extend([alias.value.clone()])
                }
                SelectItem::Wildcard(options)
                    if *options == WildcardAdditionalOptions::default() =>
                {
                    plain_wildcards += 1
                }
                SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..) => wildcards += 1,
                _ => {}
            }
        }

        match (plain_wildcards > 1, wildcards > MAX_WILDCARDS) {
            (true, _) => ControlFlow::Break(Error::sql(
                "* appears twice in one SELECT: to repeat a column, give it an alias with AS",
            )),
            (_, true) => {
                ControlFlow::Break(too_large("too many * in one SELECT", MAX_WILDCARDS, ""))
            }
            _ => ControlFlow::Continue(()),
        }
    }

    fn pre_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<Error> {
        table_alias(table).into_iter().try_for_each(check_columns)?;
        check_name(table_qualifier(table).map_or(0, |name| name.to_string().len()))
    }

    fn pre_visit_expr(&mut self, expression: &Expr) -> ControlFlow<Error> {
        self.count_ordinals(call_order_by(expression).map(|key| &key.expr));
        ControlFlow::Continue(())
    }
}

fn check_columns(table: &TableAlias) -> ControlFlow<Error> {
    table
        .columns
        .iter()
        .try_for_each(|column| check_name(column.name.value.len()))
}

fn check_name(bytes: usize) -> ControlFlow<Error> {
    if bytes > MAX_NAME_BYTES {
        ControlFlow::Break(too_large(
            "a table name or column alias has too many bytes",
            MAX_NAME_BYTES,
            "",
        ))
    } else {
        ControlFlow::Continue(())
    }
}

/// Checks the size of each column, assuming that all references outside it refer to it.
struct ColumnSizeCheck {
    names: AliasCollector,
    references: usize,
}

impl Visitor for ColumnSizeCheck {
    type Break = Error;

    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<Error> {
        let copied_bytes = |item: &SelectItem| {
            let own = self.names.count_in(item);
            (item.to_string().len() + own.nodes * EXPR_NODE_BYTES)
                .saturating_mul(self.references - own.references)
        };
        if select
            .projection
            .iter()
            .any(|item| copied_bytes(item) > MAX_COPIED_BYTES)
        {
            let description = "a long SELECT expression may be copied for each use of a column alias or \
                     ordinal (join with VALUES instead): too many bytes";
            ControlFlow::Break(too_large(description, MAX_COPIED_BYTES, ""))
        } else {
            ControlFlow::Continue(())
        }
    }
}

#[cfg(test)]
mod tests {
    use datafusion::sql::sqlparser::parser::Parser;

    use super::*;
    use crate::syntax::dialect::AlluviumDialect;

    /// Replaces `@` in `pattern` with `letters` letters and `#` with `times` copies of `item`, and
    /// checks the result.
    fn is_rejected((pattern, item): (&str, &str), letters: usize, times: usize) -> bool {
        let sql = pattern
            .replace('#', &vec![item; times].join(", "))
            .replace('@', &"a".repeat(letters));
        check(&Parser::parse_sql(&AlluviumDialect::default(), &sql).unwrap()[0]).is_err()
    }

    #[test]
    fn column_may_be_long_or_often_referenced_but_not_both() {
        for statement in [
            ("SELECT s || '@' FROM t GROUP BY #", "1"),
            ("SELECT s AS @ FROM t ORDER BY #", "1"),
            (
                "SELECT s || '@' AS x FROM t GROUP BY x HAVING 'a' IN (#)",
                "x",
            ),
            ("SELECT s || '@' FROM t GROUP BY #", "+1"),
            (
                "SELECT array_agg(1 ORDER BY #) FROM (SELECT s AS @ FROM t)",
                "1",
            ),
        ] {
            let rejected = [(400_000, 1_000), (400_000, 10), (100, 1_000)]
                .map(|(letters, times)| is_rejected(statement, letters, times));
            assert_eq!(rejected, [true, false, false], "{statement:?}");
        }
    }

    #[test]
    fn table_columns_and_own_references_do_not_count_as_copies() {
        assert!(!is_rejected(
            ("SELECT '@' AS x, concat(#) FROM t ORDER BY x", "s"),
            400_000,
            1_000
        ));
        assert!(!is_rejected(
            ("SELECT concat('@', #) FROM (SELECT s AS x FROM t)", "x"),
            400_000,
            1_000
        ));
    }

    #[test]
    fn wildcard_count_and_table_name_length_are_limited() {
        for statement in [
            ("SELECT # FROM t", "*"),
            ("SELECT # FROM t", "t.*"),
            ("SELECT t.* FROM @.t", ""),
            ("SELECT v FROM t AS @", ""),
            ("SELECT 1 FROM t q(@)", ""),
            ("SELECT * FROM UNNEST([1]) q(@)", ""),
            ("SELECT * FROM t, LATERAL f(1) q(@)", ""),
        ] {
            assert!(
                is_rejected(statement, 3_000, 1_000) && !is_rejected(statement, 255, 1),
                "{statement:?}"
            );
        }
    }
}
