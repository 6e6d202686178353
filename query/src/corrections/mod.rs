//! Workarounds for cases where DataFusion 55.2 returns a wrong result or fails on valid SQL.
//!
//! Each file handles one problem, and its header gives a query that reproduces it on stock
//! DataFusion (in-memory data, four target partitions). For example:
//!
//! `SELECT INTERVAL '48 hours' > INTERVAL '1 day'`
//!
//! Stock DataFusion returns false. After an upgrade, run these queries to find the workarounds that
//! can be removed.
//!
//! Subdirectories group the workarounds by SQL feature, and this module defines the order in which
//! the rules run. The remaining modules are:
//!
//! | Module | Problem |
//! |---|---|
//! | `unsupported_syntax`, `varchar_length` | Clauses and `VARCHAR` lengths are silently ignored |
//! | `table_functions` | Analyzer rules never see the arguments of table functions |
//! | `reset_properties` | Properties that do not hold above an outer join, union or `ROLLUP` |
//! | `functional_deps` | Keys that are no longer unique after `unnest` or a join |
//! | `disabled_rules` | Built-in optimizer rules that are wrong for some plans |
//!
//! Problems that a DataFusion option avoids are handled in `session`.

pub(crate) mod false_keys;
pub(crate) mod forget;
pub(crate) mod ignored;
pub(crate) mod short_texts;
pub(crate) mod table_functions;

pub(crate) mod aggregates;
pub(crate) mod conditions;
pub(crate) mod names;
pub(crate) mod numbers;
mod orders;
mod plans;
pub(crate) mod subqueries;
pub(crate) mod times;
pub(crate) mod windows;

use std::sync::Arc;

use datafusion::arrow::array::{Array, BooleanArray};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::{Between, InList};
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};
use datafusion::optimizer::{Analyzer, AnalyzerRule, OptimizerRule};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::sql::sqlparser::ast::{
    self, FunctionArg, FunctionArgExpr, FunctionArgumentList, FunctionArguments, Ident, ObjectName,
};

/// Registers the replacement and helper functions of the workarounds.
pub(crate) fn register(session: &mut SessionState) {
    orders::opaque::register(session);
    times::years::register(session);
    times::spans::register(session);
    times::span_products::register(session);
    numbers::whole_numbers::register(session);
    numbers::one_nan::register(session);
    aggregates::whole_sums::register(session);
    aggregates::extremes::register(session);
    aggregates::distinct_ways::register(session);
    aggregates::moments::register(session);
    aggregates::exact_percentiles::register(session);
    aggregates::distinct_texts::register(session);
    windows::other_rows::register(session);
    orders::ranks::register(session);
}

/// Returns DataFusion's analyzer rules, with the workarounds that run before and after type
/// coercion.
pub(crate) fn analyzer_rules() -> Vec<Arc<dyn AnalyzerRule + Send + Sync>> {
    let mut rules: Vec<Arc<dyn AnalyzerRule + Send + Sync>> = vec![
        Arc::new(times::mixed_zones::RejectMixedZones),
        Arc::new(times::local_times::RejectRezonedLocalTime),
        Arc::new(times::zones::AssumeUtc),
        Arc::new(numbers::decimals::DecimalsAsFloats),
        Arc::new(orders::ordered_once::DeduplicateSortKeys),
        Arc::new(conditions::patterns::ProtectRegexPatterns),
        Arc::new(windows::ranges::RewriteRangeFrames),
        Arc::new(numbers::logarithms::ExactLogarithms),
    ];
    rules.extend(Analyzer::new().rules);
    rules.push(Arc::new(false_keys::RemoveInvalidKeys));
    rules.push(Arc::new(times::zones::AssumeUtcAfterCoercion));
    rules.push(Arc::new(times::float_times::RoundFloatTimestamps));
    rules.push(Arc::new(times::short_times::CompleteTimestampLiterals));
    rules.push(Arc::new(times::far_times::ClampTimestampLiterals));
    rules.push(Arc::new(conditions::sides::NormalizeComparisons));
    rules.push(Arc::new(numbers::zeros::NormalizeZeroLiterals));
    rules.push(Arc::new(numbers::zeros::NormalizeZeroKeys));
    rules.push(Arc::new(times::spans::IntervalsByLength));
    rules.push(Arc::new(times::years::WrapDatePart));
    rules.push(Arc::new(crate::functions::operators::LimitOperators));
    rules.push(Arc::new(numbers::whole_numbers::CheckedArithmetic));
    rules.push(Arc::new(numbers::one_nan::CanonicalizeNan));
    rules.push(Arc::new(conditions::may_fail::GuardFilteredArguments));
    rules.push(Arc::new(conditions::lossy_casts::HideLossyCasts));
    rules
}

/// Returns DataFusion's logical optimizer rules, followed by the workarounds.
pub(crate) fn optimizer_rules() -> Vec<Arc<dyn OptimizerRule + Send + Sync>> {
    let mut rules = plans::optimizer_rules();
    rules.push(Arc::new(subqueries::keys_once::DeduplicateSubqueryKeys));
    rules.push(Arc::new(orders::opaque::HideManyToOne));
    rules.push(Arc::new(numbers::zeros::ExpandInListZeros));
    rules.push(Arc::new(numbers::zeros::NormalizeDistinctZeros));
    rules.push(Arc::new(orders::computed_keys::ComputedKeys));
    rules.push(Arc::new(orders::ordered_once::DeduplicateSortKeys));
    rules
}

/// Returns DataFusion's physical optimizer rules, with the workarounds inserted.
pub(crate) fn physical_rules() -> Vec<Arc<dyn PhysicalOptimizerRule + Send + Sync>> {
    let mut rules = plans::physical_rules();
    let index = rules
        .iter()
        .position(|r| r.name() == "OutputRequirements")
        .expect("built-in optimizer rule should exist");
    rules.insert(index + 1, Arc::new(orders::skipped::PreserveOffsetSort));
    let index = rules
        .iter()
        .position(|r| r.name() == "EnsureRequirements")
        .expect("built-in optimizer rule should exist");
    rules.insert(index + 1, Arc::new(orders::finer_merges::RefineMergeKeys));
    rules.insert(
        index,
        Arc::new(orders::false_orders::DiscardInvalidOrderings),
    );
    rules.insert(0, Arc::new(windows::window_limits::KeepLimitAboveWindow));
    rules.insert(0, Arc::new(forget::ResetProperties));
    rules.push(Arc::new(windows::null_keys::BufferNullableRangeWindows));
    rules.push(Arc::new(orders::distinct_limits::DistinctLimits));
    rules
}

/// Returns the operands of a comparison, `BETWEEN` or `IN` list, or nothing for any other
/// expression.
fn comparison_operands(sub_expr: &mut Expr) -> Vec<&mut Expr> {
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

/// Builds the AST of a function call with two arguments.
pub(crate) fn function_call(name: &str, values: [ast::Expr; 2]) -> ast::Expr {
    let args = values
        .map(|value| FunctionArg::Unnamed(FunctionArgExpr::Expr(value)))
        .into();
    ast::Expr::Function(ast::Function {
        name: ObjectName::from(Ident::new(name)),
        uses_odbc_syntax: false,
        parameters: FunctionArguments::None,
        args: FunctionArguments::List(FunctionArgumentList {
            duplicate_treatment: None,
            args,
            clauses: Vec::new(),
        }),
        filter: None,
        null_treatment: None,
        over: None,
        within_group: Vec::new(),
    })
}
