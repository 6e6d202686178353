//! Rejects a `NATURAL` join in a subquery that can refer to an outer query.
//!
//! DataFusion 55.2 finds a join column ambiguous there, and falls back to the outer column
//! (datafusion-sql, `sql_identifier_to_expr`):
//!
//! ```sql
//! WITH v(a) AS (VALUES (1), (2))
//! SELECT a FROM v WHERE EXISTS (SELECT 1 FROM v x NATURAL JOIN v y WHERE a = 2)
//! -- correct: 1; 2
//! -- stock: 2
//! ```
//!
//! The join columns are known only after planning, so the name cannot be qualified in the AST as it
//! is for [`USING`](super::using).

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, JoinConstraint, JoinOperator, Select, Statement, TableFactor, TableWithJoins, Visitor,
};

use crate::Result;
use crate::error::Error;
use crate::walk::WalkSyntax;

/// Fails if an expression or a `LATERAL` table of `statement` contains a `NATURAL` join.
pub fn check(statement: &Statement) -> Result<()> {
    if statement.visit_dyn(&mut JoinFinder::default()).is_break() {
        return Err(Error::sql(
            "NATURAL JOIN in a subquery is not supported: use JOIN … USING (column, …)",
        ));
    }
    Ok(())
}

#[derive(Default)]
struct JoinFinder {
    /// Number of enclosing expressions and `LATERAL` tables.
    outer_depth: usize,
}

impl Visitor for JoinFinder {
    type Break = ();

    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<()> {
        if self.outer_depth > 0 && select.from.iter().any(is_natural) {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<()> {
        self.outer_depth +=
            usize::from(matches!(table, TableFactor::Derived { lateral: true, .. }));
        ControlFlow::Continue(())
    }

    fn post_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<()> {
        self.outer_depth -=
            usize::from(matches!(table, TableFactor::Derived { lateral: true, .. }));
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, _expr: &Expr) -> ControlFlow<()> {
        self.outer_depth += 1;
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, _part: &Expr) -> ControlFlow<()> {
        self.outer_depth -= 1;
        ControlFlow::Continue(())
    }
}

fn is_natural(tables: &TableWithJoins) -> bool {
    use JoinConstraint::Natural;
    use JoinOperator::{Inner, Join, Left, LeftOuter};
    let is_nested_natural = |table: &TableFactor| match table {
        TableFactor::NestedJoin {
            table_with_joins, ..
        } => is_natural(table_with_joins),
        _ => false,
    };
    is_nested_natural(&tables.relation)
        || tables.joins.iter().any(|join| match join.join_operator {
            Join(Natural) | Inner(Natural) | Left(Natural) | LeftOuter(Natural) => true,
            _ => is_nested_natural(&join.relation),
        })
}
