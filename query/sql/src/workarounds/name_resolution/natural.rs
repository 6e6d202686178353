//! Rejects an unqualified `NATURAL` join column in a subquery when the outer query has a column
//! with the same name.
//!
//! DataFusion 55.2 finds the name ambiguous inside the subquery and falls back to the outer column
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

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::logical_expr::{Expr as Planned, LogicalPlan};
use datafusion::sql::sqlparser::ast::{
    Expr, Ident, JoinConstraint, JoinOperator, Query, Select, Statement, TableFactor,
    TableWithJoins, Visitor,
};

use crate::Result;
use crate::error::Error;
use crate::walk::{WalkPlan, WalkSyntax};

/// The unqualified names used in subqueries that contain a `NATURAL` join.
#[derive(Default)]
pub struct NaturalJoinNames {
    names: Vec<Ident>,
    /// Number of enclosing expressions and `LATERAL` tables. A query inside one of them has an
    /// outer query.
    outer_depth: usize,
    /// For each enclosing query and `SELECT`, whether it is a subquery with a `NATURAL` join.
    affected_scopes: Vec<bool>,
}

impl NaturalJoinNames {
    /// Collects the names in `statement`.
    pub fn collect(statement: &Statement) -> NaturalJoinNames {
        let mut visitor = NaturalJoinNames::default();
        let _ = statement.visit_dyn(&mut visitor); // The visitor never breaks.
        visitor
    }

    /// Returns an error if one of the names is a join column but was resolved to an outer query.
    pub fn check(&self, plan: &LogicalPlan) -> Result<()> {
        if self.names.is_empty() {
            return Ok(());
        }

        let mut misresolved = HashSet::new();
        plan.apply_with_subqueries_dyn(|plan_node| {
            let LogicalPlan::Subquery(nested) = plan_node else {
                return Ok(TreeNodeRecursion::Continue);
            };
            let join_columns: HashSet<String> = nested
                .subquery
                .using_columns()?
                .into_iter()
                .flatten()
                .map(|column| column.name)
                .collect();

            nested.subquery.apply_with_subqueries_dyn(|plan_node| {
                misresolved.extend(
                    plan_node
                        .all_out_ref_exprs()
                        .into_iter()
                        .filter_map(|outer| match outer {
                            Planned::OuterReferenceColumn(_, column)
                                if join_columns.contains(&column.name) =>
                            {
                                Some(column.name)
                            }
                            _ => None,
                        }),
                );
                Ok(TreeNodeRecursion::Continue)
            })
        })?;

        let Some(name) = self
            .names
            .iter()
            .find(|name| misresolved.contains(&name.value))
        else {
            return Ok(());
        };
        let column_name = &name.value;
        Err(Error::sql_at(
            format!(
                "ambiguous column {column_name}: both the NATURAL JOIN and the outer query have \
                 it; qualify it with a table name or use JOIN … USING ({column_name})"
            ),
            name.span.start,
        ))
    }
}

impl Visitor for NaturalJoinNames {
    type Break = ();

    fn pre_visit_query(&mut self, _query: &Query) -> ControlFlow<()> {
        self.affected_scopes.push(false);
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _query: &Query) -> ControlFlow<()> {
        self.affected_scopes.pop();
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<()> {
        self.affected_scopes
            .push(self.outer_depth > 0 && select.from.iter().any(is_natural));
        ControlFlow::Continue(())
    }

    fn post_visit_select(&mut self, _select: &Select) -> ControlFlow<()> {
        self.affected_scopes.pop();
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

    fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<()> {
        self.outer_depth += 1;
        if let (Expr::Identifier(name), Some(true)) = (expr, self.affected_scopes.last()) {
            self.names.push(name.clone());
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, _part: &Expr) -> ControlFlow<()> {
        self.outer_depth -= 1;
        ControlFlow::Continue(())
    }
}

fn is_natural(tables: &TableWithJoins) -> bool {
    use JoinOperator::{Inner, Join, Left, LeftOuter};
    let is_nested_natural = |table: &TableFactor| matches!(table, TableFactor::NestedJoin { table_with_joins, .. } if is_natural(table_with_joins));
    is_nested_natural(&tables.relation)
        || tables.joins.iter().any(|join| {
            is_nested_natural(&join.relation)
                || matches!(&join.join_operator, Join(constraint) | Inner(constraint) | Left(constraint) | LeftOuter(constraint) if *constraint == JoinConstraint::Natural)
        })
}
