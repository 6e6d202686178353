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
//! | `unsupported_syntax`, `varchar_length` | Clauses and type lengths are silently ignored |
//! | `table_functions` | Analyzer rules never see the arguments of table functions |
//! | `reset_properties` | Properties that do not hold above an outer join, union or `ROLLUP` |
//! | `functional_deps` | Keys that are no longer unique after `unnest` or a join |
//! | `disabled_rules` | Built-in optimizer rules that are wrong for some plans |
//!
//! Problems that a DataFusion option avoids are handled in `session`.

pub(crate) mod functional_deps;
pub(crate) mod reset_properties;
pub(crate) mod table_functions;
pub(crate) mod unsupported_syntax;
pub(crate) mod varchar_length;

pub(crate) mod aggregate;
mod disabled_rules;
pub(crate) mod name_resolution;
pub(crate) mod numeric;
mod ordering;
pub(crate) mod predicate;
pub(crate) mod subquery;
pub(crate) mod temporal;
pub(crate) mod window;

use std::sync::Arc;

use datafusion::arrow::array::{Array, BooleanArray};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::{Between, InList};
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};
use datafusion::optimizer::{Analyzer, AnalyzerRule, OptimizerRule};
use datafusion::physical_optimizer::PhysicalOptimizerRule;

/// Registers the replacement and helper functions of the workarounds.
pub(crate) fn register(session: &mut SessionState) {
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
    window::value_functions::register(session);
    ordering::ranks::register(session);
}

/// Returns DataFusion's analyzer rules, with the workarounds that run before and after type
/// coercion.
pub(crate) fn analyzer_rules() -> Vec<Arc<dyn AnalyzerRule + Send + Sync>> {
    let mut rules: Vec<Arc<dyn AnalyzerRule + Send + Sync>> = vec![
        Arc::new(temporal::mixed_zones::RejectMixedZones),
        Arc::new(temporal::local_times::RejectRezonedLocalTime),
        Arc::new(temporal::zones::AssumeUtc),
        Arc::new(numeric::decimals::DecimalsAsFloats),
        Arc::new(ordering::duplicate_keys::DeduplicateSortKeys),
        Arc::new(predicate::patterns::ProtectRegexPatterns),
        Arc::new(window::ranges::RewriteRangeFrames),
        Arc::new(numeric::logarithms::ExactLogarithms),
    ];
    rules.extend(Analyzer::new().rules);
    rules.push(Arc::new(functional_deps::RemoveInvalidKeys));
    rules.push(Arc::new(aggregate::null_sum::CastNullSums));
    rules.push(Arc::new(temporal::zones::AssumeUtcAfterCoercion));
    rules.push(Arc::new(temporal::float_times::RoundFloatTimestamps));
    rules.push(Arc::new(
        temporal::literal_without_seconds::CompleteTimestampLiterals,
    ));
    rules.push(Arc::new(temporal::out_of_range::ClampTimestampLiterals));
    rules.push(Arc::new(
        predicate::commuted_comparison::NormalizeComparisons,
    ));
    rules.push(Arc::new(numeric::negative_zero::NormalizeZeroLiterals));
    rules.push(Arc::new(numeric::negative_zero::NormalizeZeroKeys));
    rules.push(Arc::new(temporal::interval_comparison::IntervalsByLength));
    rules.push(Arc::new(temporal::years::WrapDatePart));
    rules.push(Arc::new(crate::functions::operators::LimitOperators));
    rules.push(Arc::new(numeric::checked_arithmetic::CheckedArithmetic));
    rules.push(Arc::new(numeric::canonical_nan::CanonicalizeNan));
    rules.push(Arc::new(predicate::short_circuit::GuardFilteredArguments));
    rules.push(Arc::new(predicate::lossy_casts::HideLossyCasts));
    rules
}

/// Returns DataFusion's logical optimizer rules, followed by the workarounds.
pub(crate) fn optimizer_rules() -> Vec<Arc<dyn OptimizerRule + Send + Sync>> {
    let mut rules = disabled_rules::optimizer_rules();
    rules.push(Arc::new(subquery::distinct_keys::DeduplicateSubqueryKeys));
    rules.push(Arc::new(ordering::ordering_barrier::HideManyToOne));
    rules.push(Arc::new(numeric::negative_zero::ExpandInListZeros));
    rules.push(Arc::new(numeric::negative_zero::NormalizeDistinctZeros));
    rules.push(Arc::new(ordering::computed_keys::ProjectComputedSortKeys));
    rules.push(Arc::new(ordering::duplicate_keys::DeduplicateSortKeys));
    rules
}

/// Returns DataFusion's physical optimizer rules, with the workarounds inserted.
pub(crate) fn physical_rules() -> Vec<Arc<dyn PhysicalOptimizerRule + Send + Sync>> {
    let mut rules = disabled_rules::physical_rules();
    let index = rules
        .iter()
        .position(|r| r.name() == "OutputRequirements")
        .expect("built-in optimizer rule should exist");
    rules.insert(
        index + 1,
        Arc::new(ordering::offset_sort::PreserveOffsetSort),
    );
    let index = rules
        .iter()
        .position(|r| r.name() == "EnsureRequirements")
        .expect("built-in optimizer rule should exist");
    rules.insert(index + 1, Arc::new(ordering::merge_keys::RefineMergeKeys));
    rules.insert(
        index,
        Arc::new(ordering::invalid_orderings::DiscardInvalidOrderings),
    );
    rules.insert(0, Arc::new(window::window_limits::KeepLimitAboveWindow));
    rules.insert(0, Arc::new(reset_properties::ResetProperties));
    rules.push(Arc::new(window::null_keys::BufferNullableRangeWindows));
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
