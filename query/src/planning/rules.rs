//! All analyzer and optimizer rules, in the order in which they run.
//!
//! DataFusion's own rules keep their order. Those that are wrong for some plans have been wrapped or
//! removed by [`disabled_rules`].

use std::sync::Arc;

use datafusion::logical_expr::LogicalPlan;
use datafusion::optimizer::{Analyzer, AnalyzerRule, OptimizerRule};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use sql::asof_join::{PlanAsOfJoin, PushFilterBelowAsOfJoin};
use sql::bucket_steps::PlanBucketSteps;
use sql::conformance::Conformance;
use sql::functions::operators::LimitOperators;
use sql::functions::pattern_checks::LimitPatterns;
use sql::functions::time_bucket::NormalizeBucketArguments;
use sql::gap_fill::PlanGapFill;
use sql::limits;
use sql::session_zone::{ApplyTimeZone, TimeZone, UnifyTimestampOperands};
use sql::syntax::read_only;
use sql::workarounds::{
    aggregate, disabled_rules, functional_deps, numeric, ordering, predicate, reset_properties,
    subquery, temporal, window,
};

use super::optimizer::attribute_join::AggregateBeforeAttributeJoin;
use super::optimizer::device_sort::DeviceSort;
use super::optimizer::local_groups::LocalGroups;
use super::optimizer::run_aggregate::RunAggregation;
use super::optimizer::series_filter::SeriesFilterPushdown;
use super::optimizer::summary::SummaryPushdown;
use super::optimizer::time_ordered_limit::TimeOrderedLimit;
use super::plan_paths::{device_tag, varies_in_series};
use crate::catalog::materialized_view::rewrite::UseMaterializedViews;
use crate::options::Optimizations;

/// Rejects a plan that is too large to optimize, or that does more than read.
pub(crate) fn check(plan: &LogicalPlan) -> crate::Result<()> {
    limits::check_plan(plan)?;
    Ok(read_only::ensure_read_only(plan)?)
}

/// Returns the analyzer rules. Only a PostgreSQL session has a time zone.
pub(super) fn analyzer(time_zone: Option<&TimeZone>) -> Vec<Arc<dyn AnalyzerRule + Send + Sync>> {
    let mut rules = RuleList::new(Analyzer::new().rules, |rule| rule.name());
    rules.add(Arc::new(LimitPatterns));
    rules.add(Arc::new(Conformance::BeforeCoercion));
    if time_zone.is_some() {
        rules.add(Arc::new(UnifyTimestampOperands));
    }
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

    if let Some(zone) = time_zone {
        rules.add(Arc::new(ApplyTimeZone(zone.clone())));
    }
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
    rules.list
}

/// Returns the optimizer rules for logical plans.
pub(super) fn logical(optimizations: Optimizations) -> Vec<Arc<dyn OptimizerRule + Send + Sync>> {
    let mut rules = RuleList::new(disabled_rules::optimizer_rules(), |rule| rule.name());
    rules.add_builtin_before("push_down_filter");

    rules.add(Arc::new(PlanBucketSteps {
        varies_in_series,
        device_tag,
    }));
    if optimizations == Optimizations::On {
        rules.add(Arc::new(UseMaterializedViews));
    }
    rules.add(Arc::new(PushFilterBelowAsOfJoin));
    rules.add_remaining_builtin();

    if optimizations.enables("attribute_joins") {
        rules.add(Arc::new(AggregateBeforeAttributeJoin));
    }
    rules.add(Arc::new(subquery::distinct_keys::DeduplicateSubqueryKeys));
    rules.add(Arc::new(ordering::ordering_barrier::HideManyToOne));
    rules.add(Arc::new(numeric::negative_zero::ExpandInListZeros));
    rules.add(Arc::new(numeric::negative_zero::NormalizeDistinctZeros));
    rules.add(Arc::new(ordering::computed_keys::ProjectComputedSortKeys));
    rules.add(Arc::new(ordering::duplicate_keys::DeduplicateSortKeys));
    rules.list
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

    rules.add(Arc::new(window::window_limits::KeepLimitAboveWindow));
    rules.add_builtin_through("OutputRequirements");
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
        rules.add(Arc::new(RunAggregation));
    }
    rules.add_remaining_builtin();
    rules.add(Arc::new(window::null_keys::BufferNullableRangeWindows));

    // These must stay last: no rule may rebuild the operators that they wrap.
    if optimizations.enables("device_sort") {
        rules.add(Arc::new(DeviceSort));
    }
    if optimizations.enables("local_groups") {
        rules.add(Arc::new(LocalGroups));
    }
    rules.list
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
