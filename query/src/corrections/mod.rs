//! Where DataFusion (55.2) gives another answer than SQL, or none: one file for each mistake, with the reason.
//!
//! The folders are the parts of SQL; the order in which the rules run is here. What belongs to no one part:
//!
//! | file | what is corrected |
//! |---|---|
//! | `ignored`, `short_texts` | clauses that it would read over; the length of a text that something is cast to |
//! | `table_functions` | the arguments of functions in FROM, which no rule sees |
//! | `forget` | what it knows of rows and does not hold above an outer join, a union or ROLLUP |
//! | `false_keys` | columns that it would take for a key of rows that `unnest` or a join has repeated |
//! | `plans` | its own rules, kept from plans that they get wrong |
//!
//! What an option of DataFusion's can correct is in `session`.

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
use datafusion::sql::sqlparser::ast::{self, FunctionArg, FunctionArgExpr, FunctionArgumentList, FunctionArguments, Ident, ObjectName};

/// Gives a session the functions that correct others.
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

/// DataFusion's rules that agree on types, and ours before and after them.
pub(crate) fn analyzer_rules() -> Vec<Arc<dyn AnalyzerRule + Send + Sync>> {
    let mut rules: Vec<Arc<dyn AnalyzerRule + Send + Sync>> = vec![
        Arc::new(times::mixed_zones::MixedZones),
        Arc::new(times::local_times::LocalTimes),
        Arc::new(times::zones::Zones),
        Arc::new(numbers::decimals::DecimalsAsFloats),
        Arc::new(orders::ordered_once::OrderedOnce),
        Arc::new(conditions::patterns::Patterns),
        Arc::new(windows::ranges::Ranges),
        Arc::new(numbers::logarithms::Logarithms),
    ];
    rules.extend(Analyzer::new().rules);
    rules.push(Arc::new(false_keys::FalseKeys));
    rules.push(Arc::new(times::zones::AgreedZones));
    rules.push(Arc::new(times::float_times::FloatTimes));
    rules.push(Arc::new(times::short_times::ShortTimes));
    rules.push(Arc::new(times::far_times::FarTimes));
    rules.push(Arc::new(conditions::sides::ColumnsLeft));
    rules.push(Arc::new(numbers::zeros::WrittenZeros));
    rules.push(Arc::new(numbers::zeros::OneZeroInKeys));
    rules.push(Arc::new(times::spans::LongSpans));
    rules.push(Arc::new(times::years::FarYears));
    rules.push(Arc::new(crate::functions::operators::BoundOperators));
    rules.push(Arc::new(numbers::whole_numbers::WholeNumbers));
    rules.push(Arc::new(numbers::one_nan::OneNan));
    rules.push(Arc::new(conditions::may_fail::MayFail));
    rules.push(Arc::new(conditions::lossy_casts::LossyCasts));
    rules
}

/// DataFusion's rules that make a plan better, and ours.
pub(crate) fn optimizer_rules() -> Vec<Arc<dyn OptimizerRule + Send + Sync>> {
    let mut rules = plans::optimizer_rules();
    rules.push(Arc::new(subqueries::keys_once::KeysOnce));
    rules.push(Arc::new(orders::opaque::HideManyToOne));
    rules.push(Arc::new(numbers::zeros::BothZeros));
    rules.push(Arc::new(numbers::zeros::OneDistinctZero));
    rules.push(Arc::new(orders::computed_keys::ComputedKeys));
    rules.push(Arc::new(orders::ordered_once::OrderedOnce));
    rules
}

/// The same for its steps.
pub(crate) fn physical_rules() -> Vec<Arc<dyn PhysicalOptimizerRule + Send + Sync>> {
    let mut rules = plans::physical_rules();
    let place = rules.iter().position(|r| r.name() == "OutputRequirements").expect("DataFusion has this rule");
    rules.insert(place + 1, Arc::new(orders::skipped::SkippedInOrder));
    let place = rules.iter().position(|r| r.name() == "EnsureRequirements").expect("DataFusion has this rule");
    rules.insert(place + 1, Arc::new(orders::finer_merges::FinerMerges));
    rules.insert(place, Arc::new(orders::false_orders::FalseOrders));
    rules.insert(0, Arc::new(windows::window_limits::LimitsAboveWindows));
    rules.insert(0, Arc::new(forget::Forgetting));
    rules.push(Arc::new(windows::null_keys::NullKeys));
    rules.push(Arc::new(orders::distinct_limits::DistinctLimits));
    rules
}

/// What is compared with each other, by an operator, BETWEEN or IN; nothing where `part` is something else.
fn compared(part: &mut Expr) -> Vec<&mut Expr> {
    use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
    match part {
        Expr::BinaryExpr(BinaryExpr { left, op: Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom, right }) => {
            vec![left, right]
        }
        Expr::Between(Between { expr, low, high, .. }) => vec![expr, low, high],
        Expr::InList(InList { expr, list, .. }) => std::iter::once(expr.as_mut()).chain(list).collect(),
        _ => Vec::new(),
    }
}

/// Whether a row passes the FILTER of an aggregate.
fn counts(filter: Option<&BooleanArray>, row: usize) -> bool {
    filter.is_none_or(|filter| filter.is_valid(row) && filter.value(row))
}

/// The call of a function with these values, as a statement writes it.
pub(crate) fn call(name: &str, values: [ast::Expr; 2]) -> ast::Expr {
    let args = values.map(|value| FunctionArg::Unnamed(FunctionArgExpr::Expr(value))).into();
    ast::Expr::Function(ast::Function {
        name: ObjectName::from(Ident::new(name)),
        uses_odbc_syntax: false,
        parameters: FunctionArguments::None,
        args: FunctionArguments::List(FunctionArgumentList { duplicate_treatment: None, args, clauses: Vec::new() }),
        filter: None,
        null_treatment: None,
        over: None,
        within_group: Vec::new(),
    })
}
