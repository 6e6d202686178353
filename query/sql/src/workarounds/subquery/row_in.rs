//! Supports `IN` with several columns and a subquery, as a condition of `WHERE`.
//!
//! DataFusion 55.2 accepts only a subquery with one column:
//!
//! ```sql
//! WITH t(k, v) AS (VALUES (1, 2), (1, 3))
//! SELECT v FROM t WHERE (k, v) IN (SELECT k, max(v) FROM t GROUP BY k)
//! -- correct: 3
//! -- stock: error: Too many columns
//! ```
//!
//! Such a condition becomes an `EXISTS`, which is false where `IN` is NULL. That is the same for a
//! filter, unless the condition is negated or used as a value. Those uses are left unchanged.
//!
//! `= ANY (subquery)` in such a place becomes `IN`, which is planned as one join instead of two.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, Ident, Query, Select, SetExpr, Statement, TableFactor, VisitorMut,
};
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::parser::Parser;

use crate::walk::WalkSyntaxMut;

/// Name of the subquery, and prefix of the names of its columns. The control character keeps them
/// distinct from user-written names.
const ALIAS: &str = "\u{1}row";
/// Maximum number of columns. More comparisons would nest too deeply to be planned.
const MAX_COLUMNS: usize = 32;

/// Rewrites the conditions of all `WHERE` clauses in `statement`.
pub fn rewrite_row_subqueries(statement: &mut Statement) {
    struct Rewriter;

    impl VisitorMut for Rewriter {
        type Break = ();

        fn post_visit_select(&mut self, select: &mut Select) -> ControlFlow<()> {
            let mut pending = Vec::from_iter(&mut select.selection);
            while let Some(condition) = pending.pop() {
                if let Some(test) = as_in_subquery(condition) {
                    *condition = test;
                }
                if let Some(exists) = as_exists(condition) {
                    *condition = exists;
                    continue;
                }
                match condition {
                    Expr::Nested(inner) => pending.push(inner),
                    Expr::BinaryOp {
                        left,
                        op: BinaryOperator::And | BinaryOperator::Or,
                        right,
                    } => pending.extend([left.as_mut(), right.as_mut()]),
                    _ => {}
                }
            }
            ControlFlow::Continue(())
        }
    }

    let _ = statement.visit_mut_dyn(&mut Rewriter);
}

/// Returns the `IN` that replaces `condition`, if that is `= ANY (subquery)`.
fn as_in_subquery(condition: &Expr) -> Option<Expr> {
    let Expr::AnyOp {
        left,
        compare_op: BinaryOperator::Eq,
        right,
        ..
    } = condition
    else {
        return None;
    };
    let Expr::Subquery(subquery) = right.as_ref() else {
        return None;
    };
    Some(Expr::InSubquery {
        expr: left.clone(),
        subquery: subquery.clone(),
        negated: false,
    })
}

/// Returns the `EXISTS` that replaces `condition`, if that is an `IN` with several columns.
fn as_exists(condition: &Expr) -> Option<Expr> {
    let Expr::InSubquery {
        expr,
        subquery,
        negated: false,
    } = condition
    else {
        return None;
    };
    let Expr::Tuple(values) = expr.as_ref() else {
        return None;
    };
    if values.len() > MAX_COLUMNS {
        return None;
    }

    let names: Vec<Ident> = (0..values.len())
        .map(|index| Ident::with_quote('"', format!("{ALIAS}{index}")))
        .collect();
    let mut query = template(&names);
    let SetExpr::Select(select) = query.body.as_mut() else {
        unreachable!("the template is a SELECT")
    };
    if let TableFactor::Derived { subquery: rows, .. } = &mut select.from[0].relation {
        rows.clone_from(subquery);
    }

    let binary = |left, op, right| Expr::BinaryOp {
        left: Box::new(left),
        op,
        right: Box::new(right),
    };
    let equalities = names.into_iter().zip(values).map(|(name, value)| {
        let value = Expr::Nested(Box::new(value.clone()));
        binary(Expr::Identifier(name), BinaryOperator::Eq, value)
    });
    select.selection = equalities.reduce(|left, right| binary(left, BinaryOperator::And, right));
    Some(Expr::Exists {
        subquery: query,
        negated: false,
    })
}

/// Returns a query over a placeholder subquery whose columns have these `names`.
fn template(names: &[Ident]) -> Box<Query> {
    let names: Vec<String> = names.iter().map(Ident::to_string).collect();
    let sql = format!(
        "SELECT 1 FROM (SELECT 1) AS \"{ALIAS}\" ({})",
        names.join(", ")
    );
    let parser = Parser::new(&GenericDialect {}).try_with_sql(&sql);
    parser
        .and_then(|mut parser| parser.parse_query())
        .expect("the template is valid")
}
