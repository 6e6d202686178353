//! Where DataFusion (55.2) gives another answer than SQL, or none: one file for each mistake, with the reason.
//!
//! | file | what is corrected |
//! |---|---|
//! | `using`, `natural`, `named_casts`, `same_names`, `aliases` | names that it would take for the wrong column, or for one of two |
//! | `wildcards` | `t.*` of a table that FROM names with its database, which it refuses |
//! | `ignored`, `windows` | clauses that it would read over |
//! | `not_in`, `lists`, `forget` | what it would conclude wrongly where there is NULL: `NOT IN`, `ANY`, lists with columns, two lists for one value; outer joins, ROLLUP |
//! | `zones`, `short_times`, `far_times`, `years`, `spans` | times: with a zone, in short, far away; how long a span is |
//! | `dates` | the hours that are added to a date |
//! | `span_products` | intervals and spans of time that are multiplied or divided, which it refuses |
//! | `floats` | `FLOAT`, which it gives 32 bits |
//! | `float_times` | seconds as a float that become a time |
//! | `opaque`, `finer_merges`, `false_orders`, `ranks` | rows that it would take to be in an order that they are not in; their numbers, which it gives no sign |
//! | `false_keys` | columns that it would take for a key of rows that `unnest` or a join has repeated |
//! | `row_of_nothing` | the row that an aggregate has of no rows, in a subquery of each row |
//! | `first_rows` | `LIMIT` in such a subquery, which it refuses |
//! | `short_texts` | the length of a text that something is cast to, which it reads over |
//! | `lossy_casts` | casts that cut something off, which it leaves out of a comparison |
//! | `window_limits`, `distinct_limits` | rows that a `LIMIT` would keep from a window; one above a `DISTINCT` of rows in order |
//! | `skipped`, `zeros`, `patterns`, `sides` | rows that `OFFSET`, `IN`, `~` and `5 = x` would miss |
//! | `whole_numbers`, `whole_sums`, `span_sums`, `distinct_sums` | `+`, `-`, `*` and `sum` of integers, `sum` and `avg` of spans, which never wrap |
//! | `decimals`, `one_nan`, `extremes` | floats: beside decimals, NaN, the greatest of a group |
//! | `moving` | what has left a frame and still counts; functions that it does not have for a frame that moves |
//! | `moments`, `exact_percentiles`, `logarithms` | digits that it loses of variances, correlations and trends, of `percentile_cont` and `log` |
//! | `distinct_ways` | `bit_xor`, `array_agg` and `string_agg` with `DISTINCT` |
//! | `ranges` | `RANGE` by a number without a unit, or over what it cannot count with |
//! | `struct_extremes` | the least and the greatest of structs with a field that is NULL |
//! | `ordered_once`, `other_rows`, `null_keys` | an order that says a thing twice, or does not matter; `lead` and `lag` with `IGNORE NULLS`; `RANGE` where the order is NULL |
//! | `computed_keys` | an order by what it cannot reason about, which it refuses |
//! | `distinct_texts`, `kept_texts` | memory that it takes for the texts of many groups and does not count |
//! | `ordered_lists` | memory that it counts again for each list or struct in an ordered `array_agg` |
//! | `keys_once` | all pairs of rows with one key, which it goes through for `IN` and `EXISTS` |
//! | `may_fail` | what may be an error, computed for rows that nobody asks for |
//! | `plans` | its own rules, kept from plans that they get wrong |
//!
//! What an option of DataFusion's can correct is in `session`.

pub(crate) mod aliases;
pub(crate) mod dates;
pub(crate) mod false_keys;
pub(crate) mod first_rows;
pub(crate) mod floats;
pub(crate) mod forget;
pub(crate) mod ignored;
pub(crate) mod kept_texts;
pub(crate) mod may_fail;
pub(crate) mod moving;
pub(crate) mod named_casts;
pub(crate) mod natural;
pub(crate) mod not_in;
pub(crate) mod short_texts;
pub(crate) mod span_products;
pub(crate) mod using;
pub(crate) mod wildcards;
pub(crate) mod windows;

mod computed_keys;
mod decimals;
mod distinct_limits;
mod distinct_sums;
mod distinct_texts;
mod distinct_ways;
mod exact_percentiles;
mod extremes;
mod false_orders;
mod far_times;
mod finer_merges;
mod float_times;
mod keys_once;
mod lists;
mod logarithms;
mod lossy_casts;
mod moments;
mod null_keys;
mod one_nan;
mod opaque;
mod ordered_lists;
mod ordered_once;
mod other_rows;
mod patterns;
mod plans;
mod ranges;
mod ranks;
mod row_of_nothing;
mod same_names;
mod short_times;
mod sides;
mod skipped;
mod span_sums;
mod spans;
mod struct_extremes;
mod whole_numbers;
mod whole_sums;
mod window_limits;
mod years;
mod zeros;
mod zones;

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
    opaque::register(session);
    years::register(session);
    spans::register(session);
    span_products::register(session);
    whole_numbers::register(session);
    one_nan::register(session);
    whole_sums::register(session);
    extremes::register(session);
    distinct_ways::register(session);
    moments::register(session);
    exact_percentiles::register(session);
    distinct_texts::register(session);
    other_rows::register(session);
    ranks::register(session);
}

/// DataFusion's rules that agree on types, and ours before and after them.
pub(crate) fn analyzer_rules() -> Vec<Arc<dyn AnalyzerRule + Send + Sync>> {
    let mut rules: Vec<Arc<dyn AnalyzerRule + Send + Sync>> = vec![
        Arc::new(zones::Zones),
        Arc::new(decimals::DecimalsAsFloats),
        Arc::new(ordered_once::OrderedOnce),
        Arc::new(patterns::Patterns),
        Arc::new(ranges::Ranges),
        Arc::new(logarithms::Logarithms),
    ];
    rules.extend(Analyzer::new().rules);
    rules.push(Arc::new(false_keys::FalseKeys));
    rules.push(Arc::new(zones::AgreedZones));
    rules.push(Arc::new(float_times::FloatTimes));
    rules.push(Arc::new(short_times::ShortTimes));
    rules.push(Arc::new(far_times::FarTimes));
    rules.push(Arc::new(sides::ColumnsLeft));
    rules.push(Arc::new(zeros::WrittenZeros));
    rules.push(Arc::new(zeros::OneZeroInKeys));
    rules.push(Arc::new(spans::LongSpans));
    rules.push(Arc::new(years::FarYears));
    rules.push(Arc::new(crate::operators::BoundOperators));
    rules.push(Arc::new(whole_numbers::WholeNumbers));
    rules.push(Arc::new(one_nan::OneNan));
    rules.push(Arc::new(may_fail::MayFail));
    rules.push(Arc::new(lossy_casts::LossyCasts));
    rules
}

/// DataFusion's rules that make a plan better, and ours.
pub(crate) fn optimizer_rules() -> Vec<Arc<dyn OptimizerRule + Send + Sync>> {
    let mut rules = plans::optimizer_rules();
    rules.push(Arc::new(keys_once::KeysOnce));
    rules.push(Arc::new(opaque::HideManyToOne));
    rules.push(Arc::new(zeros::BothZeros));
    rules.push(Arc::new(zeros::OneDistinctZero));
    rules.push(Arc::new(computed_keys::ComputedKeys));
    rules.push(Arc::new(ordered_once::OrderedOnce));
    rules
}

/// The same for its steps.
pub(crate) fn physical_rules() -> Vec<Arc<dyn PhysicalOptimizerRule + Send + Sync>> {
    let mut rules = plans::physical_rules();
    let place = rules.iter().position(|r| r.name() == "OutputRequirements").expect("DataFusion has this rule");
    rules.insert(place + 1, Arc::new(skipped::SkippedInOrder));
    let place = rules.iter().position(|r| r.name() == "EnsureRequirements").expect("DataFusion has this rule");
    rules.insert(place + 1, Arc::new(finer_merges::FinerMerges));
    rules.insert(place, Arc::new(false_orders::FalseOrders));
    rules.insert(0, Arc::new(window_limits::LimitsAboveWindows));
    rules.insert(0, Arc::new(forget::Forgetting));
    rules.push(Arc::new(null_keys::NullKeys));
    rules.push(Arc::new(distinct_limits::DistinctLimits));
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
