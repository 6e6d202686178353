//! All passes over a plan, in the order in which they run.
//!
//! A pass that executes a plan or reads a shard is called from the module in parentheses.
//!
//! | Pass | Reason for its position |
//! |---|---|
//! | `expand_device_states` (`execution`) | The other passes must see the tables that are read. |
//! | [`check`] | Every later pass recurses over the plan. |
//! | `apply_number_types` (`execution`) | It changes types, which all later passes rely on. |
//! | [`before_analyzer`] | It adds scalar subqueries. |
//! | `resolve_subqueries` (`execution`) | The optimizer folds their values. |
//! | `ScanInputs::of` (`execution`) | It needs the names that the statement sorts by. |
//! | [`analyzer`], [`logical`] | |
//! | `inline_key_sources` (`execution`) | The optimizer has found the join keys. |
//! | [`after_optimizer`] | The optimizer would undo these passes, or not recognize their functions. |
//! | `session_for_few_rows` (`session`) | The filters of the scan are final. |
//! | `with_slot_calls` (`session`) | The estimate of the scan's rows needs the slots. |
//! | DataFusion's physical planner, [`physical`] | |
//! | `make_cancellable` (`session`) | No rule may see the operators that it adds. |
//! | `distribute_plan` (`execution`) | The plan cache holds the plan of one node. |
//! | `optimize_local_plan` (`execution`) | Its operators have the values of the slots, and stay on this node. |
//! | `size_repartitions` (`execution`) | Its operators have state. Other nodes rely on the partitions of a stage. |
//! | `apply_batch_limits` (`execution`) | Its operators have state, and cannot be sent to other nodes. |
//!
//! DataFusion's own rules keep their order. Those that are wrong for some plans have been wrapped or
//! removed by [`disabled_rules`].

use std::sync::Arc;

use datafusion::catalog::cte_worktable::CteWorkTable;
use datafusion::common::Result;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::datasource::source_as_provider;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::optimizer::{Analyzer, AnalyzerRule, OptimizerRule};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use sql::asof_join::{PlanAsOfJoin, PushFilterBelowAsOfJoin};
use sql::bucket_steps::{CheckCounterWindows, EndRangesAtNow, PlanBucketSteps};
use sql::conformance::Conformance;
use sql::functions::call_budget::insert_budget_checks;
use sql::functions::operators::{LimitOperators, limit_regex_operators};
use sql::functions::pattern_checks::LimitPatterns;
use sql::functions::time_bucket::NormalizeBucketArguments;
use sql::gap_fill::PlanGapFill;
use sql::limits;
use sql::session_zone::{TimeZone, ZoneRule};
use sql::syntax::read_only;
use sql::walk::WalkPlan;
use sql::workarounds::{
    aggregate, disabled_rules, functional_deps, numeric, ordering, predicate, reset_properties,
    subquery, temporal, window,
};

use super::integer_tags::OrderIntegerTags;
use super::neighbor_scan::{neighbor_scan, view_bucket_width};
use super::optimizer::attribute_join::AggregateBeforeAttributeJoin;
use super::optimizer::device_groups::DeviceGroups;
use super::optimizer::device_order::DeviceOrder;
use super::optimizer::last_value::use_latest_rows;
use super::optimizer::local_groups::LocalGroups;
use super::optimizer::lost_sorts::RestoreSorts;
use super::optimizer::run_aggregate::RunAggregation;
use super::optimizer::scan_partitions::ScanPartitions;
use super::optimizer::series_filter::SeriesFilterPushdown;
use super::optimizer::summary::SummaryPushdown;
use super::optimizer::time_ordered_limit::TimeOrderedLimit;
use super::optimizer::two_levels::AggregateInTwoLevels;
use super::optimizer::windows::PlanWindows;
use super::plan_paths::{device_tag, table_of, varies_in_series};
use super::view_expression;
use crate::catalog::materialized_view::rewrite::UseMaterializedViews;
use crate::error::Error;
use crate::options::Optimizations;
use crate::runtime::context::QueryContext;

/// Rejects a plan that is too large to optimize, or that does more than read.
pub(crate) fn check(plan: &LogicalPlan) -> crate::Result<()> {
    limits::check_plan(plan)?;
    Ok(read_only::ensure_read_only(plan)?)
}

/// Rewrites the subqueries that DataFusion cannot plan, while they are as the user wrote them.
pub(crate) fn before_analyzer(
    plan: LogicalPlan,
    session: &SessionState,
) -> crate::Result<LogicalPlan> {
    // DataFusion treats a CTE as non-recursive if it references itself only in subqueries.
    ensure_no_stray_work_table(&plan)?;
    // The last pass would hide which subqueries are values.
    let plan = subquery::values::rewrite_subquery_values(plan)?;
    // The next pass rejects the limits that remain in correlated subqueries.
    let plan = subquery::correlated_limit::rewrite_correlated_limits(plan, session)?;
    Ok(subquery::not_in::rewrite_subquery_predicates(plan)?)
}

/// Returns the analyzer rules. Only a PostgreSQL session has a time zone.
pub(super) fn analyzer(time_zone: Option<&TimeZone>) -> Vec<Arc<dyn AnalyzerRule + Send + Sync>> {
    let mut rules = RuleList::new(Analyzer::new().rules, |rule| rule.name());
    rules.add(Arc::new(LimitPatterns));
    rules.add(Arc::new(EndRangesAtNow));
    rules.add(Arc::new(ZoneRule::CheckCasts(time_zone.cloned())));
    rules.add(Arc::new(Conformance::BeforeCoercion));
    rules.add(Arc::new(ZoneRule::UnifyOperands(time_zone.cloned())));
    rules.add(Arc::new(OrderIntegerTags));
    rules.add(Arc::new(NormalizeBucketArguments));
    rules.add(Arc::new(PlanGapFill));
    rules.add(Arc::new(temporal::mixed_zones::RejectMixedZones));
    rules.add(Arc::new(temporal::local_times::RejectRezonedLocalTime));
    rules.add(Arc::new(temporal::zones::AssumeUtc));
    rules.add(Arc::new(numeric::decimals::DecimalsAsFloats));
    rules.add(Arc::new(ordering::duplicate_keys::DeduplicateSortKeys));
    rules.add(Arc::new(predicate::patterns::ProtectRegexPatterns));
    rules.add(Arc::new(window::ranges::RewriteRangeFrames));
    rules.add(Arc::new(numeric::logarithms::ExactLogarithms));

    // These include type coercion.
    rules.add_remaining_builtin();

    rules.add(Arc::new(ZoneRule::ApplyZone(time_zone.cloned())));
    rules.add(Arc::new(Conformance::AfterCoercion));
    rules.add(Arc::new(functional_deps::RemoveInvalidKeys));
    rules.add(Arc::new(aggregate::null_sum::CastNullSums));
    rules.add(Arc::new(temporal::zones::AssumeUtcAfterCoercion));
    rules.add(Arc::new(temporal::epoch_buckets::ExactEpochBuckets));
    rules.add(Arc::new(temporal::float_times::RoundFloatTimestamps));
    rules.add(Arc::new(
        temporal::literal_without_seconds::CompleteTimestampLiterals,
    ));
    rules.add(Arc::new(temporal::out_of_range::ClampTimestampLiterals));
    rules.add(Arc::new(
        predicate::commuted_comparison::NormalizeComparisons,
    ));
    rules.add(Arc::new(numeric::negative_zero::NormalizeZeroLiterals));
    rules.add(Arc::new(numeric::negative_zero::NormalizeZeroKeys));
    rules.add(Arc::new(temporal::interval_comparison::IntervalsByLength));
    rules.add(Arc::new(LimitOperators));
    rules.add(Arc::new(numeric::checked_arithmetic::CheckedArithmetic));
    rules.add(Arc::new(numeric::canonical_nan::CanonicalizeNan));
    rules.add(Arc::new(predicate::short_circuit::GuardFilteredArguments));
    rules.add(Arc::new(predicate::lossy_casts::HideLossyCasts));
    rules.add(Arc::new(PlanAsOfJoin));
    rules.add(Arc::new(CheckCounterWindows(table_of)));
    rules.list
}

/// Returns the optimizer rules for logical plans.
pub(super) fn logical(
    optimizations: Optimizations,
    joins_summaries: bool,
) -> Vec<Arc<dyn OptimizerRule + Send + Sync>> {
    let mut rules = RuleList::new(disabled_rules::optimizer_rules(), |rule| rule.name());
    rules.add_builtin_before("push_down_filter");

    rules.add(Arc::new(PlanBucketSteps {
        varies_in_series,
        device_tag,
        table_of,
        neighbor_scan,
        view_bucket_width,
    }));
    if optimizations == Optimizations::On {
        rules.add(Arc::new(UseMaterializedViews {
            joins_summaries,
            simplify: view_expression::simplified,
        }));
    }
    rules.add(Arc::new(PushFilterBelowAsOfJoin));
    rules.add_remaining_builtin();

    if optimizations.enables("attribute_joins") {
        rules.add(Arc::new(AggregateBeforeAttributeJoin));
    }
    if optimizations.enables("two_levels") {
        rules.add(Arc::new(AggregateInTwoLevels));
    }
    rules.add(Arc::new(subquery::distinct_keys::DeduplicateSubqueryKeys));
    rules.add(Arc::new(ordering::ordering_barrier::HideManyToOne));
    rules.add(Arc::new(numeric::negative_zero::ExpandInListZeros));
    rules.add(Arc::new(numeric::negative_zero::NormalizeDistinctZeros));
    rules.add(Arc::new(ordering::computed_keys::ProjectComputedSortKeys));
    rules.add(Arc::new(ordering::duplicate_keys::DeduplicateSortKeys));
    rules.list
}

/// Rewrites an optimized plan for the physical planner.
pub(super) fn after_optimizer(plan: &LogicalPlan, query_ctx: &QueryContext) -> Result<LogicalPlan> {
    // This pass must recognize the expressions that the others wrap.
    let plan = use_latest_rows(plan.clone(), query_ctx)?;
    // The order of the terms of each filter is final.
    let plan = predicate::short_circuit::short_circuit_predicates(&plan)?;
    // The optimizer has simplified some patterns. The others become calls, which get budgets next.
    let plan = limit_regex_operators(plan)?;
    let plan = insert_budget_checks(plan)?;
    // The optimizer would remove these casts.
    let plan = aggregate::string_accumulators::cast_view_arguments(plan)?;
    sql::window::prepare_calls(plan)
}

/// Returns the optimizer rules for physical plans.
pub(super) fn physical(
    optimizations: Optimizations,
) -> Vec<Arc<dyn PhysicalOptimizerRule + Send + Sync>> {
    let mut rules = RuleList::new(disabled_rules::physical_rules(), |rule| rule.name());
    // This rule must stay first.
    rules.add(Arc::new(reset_properties::ResetProperties));

    // Later rules insert operators above scans.
    if optimizations.enables("series_filters") {
        rules.add(Arc::new(SeriesFilterPushdown));
    }
    if optimizations.enables("summaries") {
        rules.add(Arc::new(SummaryPushdown));
    }

    rules.add_builtin_through("OutputRequirements");
    // The previous rule looks through DataFusion's windows for the order of the result.
    rules.add(Arc::new(PlanWindows));
    rules.add(Arc::new(ordering::offset_sort::PreserveOffsetSort));
    rules.add_builtin_before("EnsureRequirements");
    rules.add(Arc::new(
        ordering::invalid_orderings::DiscardInvalidOrderings,
    ));
    rules.add_builtin_through("EnsureRequirements");
    rules.add(Arc::new(ordering::merge_keys::RefineMergeKeys));
    rules.add_builtin_through("PushdownSort");

    if optimizations == Optimizations::On {
        rules.add(Arc::new(TimeOrderedLimit));
        if optimizations.enables("scan_partitions") {
            rules.add(Arc::new(ScanPartitions));
        }
        rules.add(Arc::new(RunAggregation));
    }
    rules.add_builtin_before("SanityCheckPlan");
    rules.add(Arc::new(RestoreSorts));
    rules.add_remaining_builtin();

    // These must stay last: no rule may rebuild the operators that they wrap.
    if optimizations.enables("device_order") {
        rules.add(Arc::new(DeviceOrder));
    }
    if optimizations.enables("device_groups") {
        rules.add(Arc::new(DeviceGroups));
    }
    if optimizations.enables("local_groups") {
        rules.add(Arc::new(LocalGroups));
    }
    rules.list
}

/// Rejects a plan that reads the work table of a recursive CTE outside the recursion, where it does
/// not exist.
pub(crate) fn ensure_no_stray_work_table(plan: &LogicalPlan) -> crate::Result<()> {
    let mut found = false;
    plan.apply_with_subqueries_dyn(|node| {
        if let LogicalPlan::RecursiveQuery(_) = node {
            return Ok(TreeNodeRecursion::Jump);
        }
        found |= matches!(node, LogicalPlan::TableScan(scan) if source_as_provider(&scan.source)
            .is_ok_and(|provider| (provider.as_ref() as &dyn std::any::Any).is::<CteWorkTable>()));
        Ok(if found {
            TreeNodeRecursion::Stop
        } else {
            TreeNodeRecursion::Continue
        })
    })?;
    if found {
        Err(Error::sql(
            "a subquery cannot reference the enclosing WITH RECURSIVE query: use a join instead",
        ))
    } else {
        Ok(())
    }
}

/// A list of rules that is built from front to back.
struct RuleList<R: ?Sized> {
    list: Vec<Arc<R>>,
    /// DataFusion's rules that are not in `list` yet.
    builtin: Vec<Arc<R>>,
    name_of: fn(&R) -> &str,
}

impl<R: ?Sized> RuleList<R> {
    fn new(builtin: Vec<Arc<R>>, name_of: fn(&R) -> &str) -> Self {
        RuleList {
            list: Vec::new(),
            builtin,
            name_of,
        }
    }

    fn add(&mut self, rule: Arc<R>) {
        self.list.push(rule);
    }

    fn add_builtin_before(&mut self, name: &str) {
        let position = self
            .builtin
            .iter()
            .position(|rule| (self.name_of)(rule) == name)
            .expect("DataFusion has this rule");
        self.list.extend(self.builtin.drain(..position));
    }

    fn add_builtin_through(&mut self, name: &str) {
        self.add_builtin_before(name);
        self.list.push(self.builtin.remove(0));
    }

    fn add_remaining_builtin(&mut self) {
        self.list.append(&mut self.builtin);
    }
}
