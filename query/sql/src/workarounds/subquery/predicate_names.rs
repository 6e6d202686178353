//! Distinct names for the `IN` and `EXISTS` predicates of a select list. DataFusion 55.3 calls each
//! of them `IN` or `EXISTS`, and identifies aggregates and group keys by their names:
//!
//! ```sql
//! SELECT bool_or(x IN (SELECT 1)) AS a, bool_or(x IN (SELECT 2)) AS b FROM (VALUES (1)) t(x)
//! -- correct: true, false
//! -- stock: error: duplicate unqualified field name
//! ```
//!
//! If there are several, the nth becomes `(… AND n = n)`, which the optimizer simplifies again.

use std::collections::HashMap;
use std::mem::replace;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, Query, Select, Statement, Value, VisitorMut,
};

use crate::walk::WalkSyntaxMut;

/// Rewrites each `SELECT` of `statement`.
pub fn number_predicates(statement: &mut Statement) {
    let _ = statement.visit_mut_dyn(&mut EachSelect);
}

struct EachSelect;

impl VisitorMut for EachSelect {
    type Break = ();

    fn post_visit_select(&mut self, select: &mut Select) -> ControlFlow<()> {
        let mut predicates = Predicates::default();
        for rewrites in [false, true] {
            predicates.rewrites = rewrites;
            select.projection.visit_mut_dyn(&mut predicates)?;
            select.group_by.visit_mut_dyn(&mut predicates)?;
            select.having.visit_mut_dyn(&mut predicates)?;
            if predicates.numbers.len() < 2 {
                break;
            }
        }
        ControlFlow::Continue(())
    }
}

#[derive(Default)]
struct Predicates {
    /// The number of each predicate, by its text.
    numbers: HashMap<String, usize>,
    rewrites: bool,
    /// Number of subqueries around the current expression.
    depth: usize,
}

impl VisitorMut for Predicates {
    type Break = ();

    fn pre_visit_query(&mut self, _query: &mut Query) -> ControlFlow<()> {
        self.depth += 1;
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _query: &mut Query) -> ControlFlow<()> {
        self.depth -= 1;
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
        if self.depth > 0 || !matches!(expr, Expr::InSubquery { .. } | Expr::Exists { .. }) {
            return ControlFlow::Continue(());
        }
        let next = self.numbers.len() + 1;
        let number = *self.numbers.entry(expr.to_string()).or_insert(next);

        if self.rewrites {
            let binary = |left, op, right| Expr::BinaryOp {
                left: Box::new(left),
                op,
                right: Box::new(right),
            };
            let number = Expr::value(Value::Number(number.to_string(), false));
            let marker = binary(number.clone(), BinaryOperator::Eq, number);
            let predicate = replace(expr, Expr::value(Value::Null));
            *expr = Expr::Nested(Box::new(binary(predicate, BinaryOperator::And, marker)));
        }
        ControlFlow::Continue(())
    }
}
