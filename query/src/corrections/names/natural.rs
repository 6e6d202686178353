//! A plain name in a subquery, of a column that its tables share by `NATURAL`.
//!
//! DataFusion finds two such columns, and takes the outer query's if that has one (datafusion-sql 55.2, `sql_identifier_to_expr`). Which columns are
//! shared is only known once the plan is made. So the name cannot be written out as it is for [`USING`](super::using), and is refused then.

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::logical_expr::{Expr as Planned, LogicalPlan};
use datafusion::sql::sqlparser::ast::{
    Expr, Ident, JoinConstraint, JoinOperator, Query, Select, Statement, TableFactor, TableWithJoins, Visit, Visitor,
};

use crate::Result;
use crate::error::Error;

/// The plain names in subqueries that have such a join.
#[derive(Default)]
pub(crate) struct PlainNames {
    names: Vec<Ident>,
    /// Expressions and LATERAL tables that are being read: a query in one of them has another around it.
    outer: usize,
    /// Of each query and SELECT that is being read, whether it is such a one.
    may_misread: Vec<bool>,
}

impl PlainNames {
    pub(crate) fn of(statement: &Statement) -> PlainNames {
        let mut found = PlainNames::default();
        let _ = statement.visit(&mut found); // Nothing breaks off.
        found
    }

    /// Refuses the statement's plan if one of them is shared, and is taken from an outer query.
    pub(crate) fn check(&self, plan: &LogicalPlan) -> Result<()> {
        if self.names.is_empty() {
            return Ok(());
        }
        let mut misread = HashSet::new();
        plan.apply_with_subqueries(|step| {
            let LogicalPlan::Subquery(within) = step else { return Ok(TreeNodeRecursion::Continue) };
            let shared: HashSet<String> = within.subquery.using_columns()?.into_iter().flatten().map(|column| column.name).collect();
            within.subquery.apply_with_subqueries(|step| {
                misread.extend(step.all_out_ref_exprs().into_iter().filter_map(|outer| match outer {
                    Planned::OuterReferenceColumn(_, column) if shared.contains(&column.name) => Some(column.name),
                    _ => None,
                }));
                Ok(TreeNodeRecursion::Continue)
            })
        })?;
        let Some(name) = self.names.iter().find(|name| misread.contains(&name.value)) else { return Ok(()) };
        let x = &name.value;
        Err(Error::sql_at(
            format!("the tables of this NATURAL JOIN and the query around it have {x}: name its table, or write JOIN … USING ({x})"),
            name.span.start,
        ))
    }
}

impl Visitor for PlainNames {
    type Break = ();

    fn pre_visit_query(&mut self, _query: &Query) -> ControlFlow<()> {
        self.may_misread.push(false);
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _query: &Query) -> ControlFlow<()> {
        self.may_misread.pop();
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<()> {
        self.may_misread.push(self.outer > 0 && select.from.iter().any(is_natural));
        ControlFlow::Continue(())
    }

    fn post_visit_select(&mut self, _select: &Select) -> ControlFlow<()> {
        self.may_misread.pop();
        ControlFlow::Continue(())
    }

    fn pre_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<()> {
        self.outer += usize::from(matches!(table, TableFactor::Derived { lateral: true, .. }));
        ControlFlow::Continue(())
    }

    fn post_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<()> {
        self.outer -= usize::from(matches!(table, TableFactor::Derived { lateral: true, .. }));
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, part: &Expr) -> ControlFlow<()> {
        self.outer += 1;
        if let (Expr::Identifier(name), Some(true)) = (part, self.may_misread.last()) {
            self.names.push(name.clone());
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, _part: &Expr) -> ControlFlow<()> {
        self.outer -= 1;
        ControlFlow::Continue(())
    }
}

fn is_natural(tables: &TableWithJoins) -> bool {
    use JoinOperator::{Inner, Join, Left, LeftOuter};
    let within = |table: &TableFactor| matches!(table, TableFactor::NestedJoin { table_with_joins, .. } if is_natural(table_with_joins));
    within(&tables.relation)
        || tables.joins.iter().any(|join| {
            within(&join.relation)
                || matches!(&join.join_operator, Join(by) | Inner(by) | Left(by) | LeftOuter(by) if *by == JoinConstraint::Natural)
        })
}
