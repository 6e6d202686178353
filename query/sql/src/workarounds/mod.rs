//! Workarounds for cases where DataFusion 55.3 returns a wrong result or fails on valid SQL.
//!
//! Each file handles one problem, or a few related ones. Its header has a case for each, in a code
//! block marked `sql`:
//!
//! ```text
//! -- An optional comment, such as a link to the upstream report.
//! SELECT x FROM (VALUES (3), (2)) t(x) WHERE x / 2 = 1 ORDER BY x
//! -- correct: 2; 3
//! -- stock: 3; 2
//! ```
//!
//! A result is `no rows`, the rows in order (`1, a; 2, NULL`), or a part of a message after
//! `error:` or `panic:`. A blank line separates cases, and a semicolon at the end of a line
//! separates the statements of one case.
//!
//! `cargo test -p sql --test stock_datafusion` runs every case on stock DataFusion, with in-memory
//! data and four target partitions. It fails unless the result is the one after `stock:`. When a
//! case becomes correct after an upgrade, remove it with the code that handles it, and keep the
//! tests in `query/tests/sql`. The test also lists the modules that no single query can show.
//!
//! Subdirectories group the workarounds by SQL feature. `query::planning::rules` lists their rules
//! in order. The remaining modules are:
//!
//! | Module | Problem |
//! |---|---|
//! | `unsupported_syntax`, `varchar_length` | Clauses and type lengths are silently ignored |
//! | `table_functions` | The arguments of table functions are missing from the plan |
//! | `reset_properties` | Properties that do not hold above an outer join, union or `ROLLUP` |
//! | `functional_deps` | Keys that are no longer unique after `unnest` or a join |
//! | `disabled_rules` | Built-in optimizer rules that are wrong for some plans |
//!
//! Problems that a DataFusion option avoids are handled in `query::planning::session`.

pub mod functional_deps;
pub mod reset_properties;
pub mod table_functions;
pub mod unsupported_syntax;
pub mod varchar_length;

pub mod aggregate;
pub mod disabled_rules;
pub mod name_resolution;
pub mod numeric;
pub mod ordering;
pub mod predicate;
pub mod subquery;
pub mod temporal;
pub mod window;

use std::sync::Arc;

use datafusion::arrow::array::{Array, BooleanArray};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::{Between, InList};
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};
use datafusion::optimizer::OptimizerRule;

type LogicalRule = Arc<dyn OptimizerRule + Send + Sync>;

/// Registers the replacement and helper functions of the workarounds.
pub fn register(session: &mut SessionState) {
    ordering::ordering_barrier::register(session);
    temporal::years::register(session);
    temporal::interval_comparison::register(session);
    temporal::interval_arithmetic::register(session);
    numeric::checked_arithmetic::register(session);
    numeric::canonical_nan::register(session);
    aggregate::checked_sum::register(session);
    aggregate::min_max::register(session);
    aggregate::distinct_accumulators::register(session);
    aggregate::variance::register(session);
    aggregate::exact_percentiles::register(session);
    aggregate::count_distinct::register(session);
    ordering::ranks::register(session);
}

/// Returns the operands of a comparison, `BETWEEN` or `IN` list, or nothing for any other
/// expression.
pub(crate) fn comparison_operands(sub_expr: &mut Expr) -> Vec<&mut Expr> {
    use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
    match sub_expr {
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom,
            right,
        }) => {
            vec![left, right]
        }
        Expr::Between(Between {
            expr, low, high, ..
        }) => vec![expr, low, high],
        Expr::InList(InList { expr, list, .. }) => {
            std::iter::once(expr.as_mut()).chain(list).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns whether a row passes the `FILTER` clause of an aggregate.
fn passes_filter(filter: Option<&BooleanArray>, row: usize) -> bool {
    filter.is_none_or(|filter| filter.is_valid(row) && filter.value(row))
}
