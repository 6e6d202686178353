//! Optimizer rule that runs windows and sorts by device on a scan that returns whole devices in time
//! order (docs/design/reasons.md#windows).
//!
//! Nothing above such a scan needs a repartition while the device is among its keys. A sort by device
//! and time is needless too, and any other that starts with the device sorts one device at a time.
//!
//! ```text
//! Aggregate: device_id
//!   Window: device_id, time             Aggregate: device_id
//!     Sort: device_id, time       =>      Window: device_id, time
//!       Repartition: device_id              Scan: by device and time
//!         Scan
//! ```
//!
//! DataFusion has no notion of partitions by device that is safe under joins. So the rule runs after
//! repartitions and sorts have been placed, and restores the properties that a parent relies on.
//!
//! | Module | Contents |
//! |---|---|
//! | `rows` | the operators that can process whole devices |
//! | `algorithms` | the choice of the algorithms below, which another node repeats |
//! | `sort`, `keys` | the sort of one device after the other |
//! | `top_rows` | the rows that can be among the first few of their window partition |
//! | `merge` | the merge of partitions that share no device |

mod algorithms;
mod keys;
mod merge;
mod rows;
mod sort;
mod top_rows;

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::physical_expr::Distribution;
use datafusion::physical_expr::expressions::UnKnownColumn;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::union::InterleaveExec;
use datafusion::physical_plan::{ExecutionPlanProperties, Partitioning};
use sql::walk::WalkTree;

pub(crate) use self::algorithms::with_device_algorithms;
pub(super) use self::keys::SortKeys;
pub(super) use self::rows::keeps_probe_order;
use self::rows::{ScanOptions, WholeDevices, has_orderings_of, moves_rows};
use super::run_aggregate::with_run_aggregates;
use super::substitute::Plan;
use crate::window::WindowExec;

/// The optimizer rule; see the module documentation.
#[derive(Debug)]
pub(crate) struct DeviceOrder;

impl PhysicalOptimizerRule for DeviceOrder {
    fn optimize(&self, plan: Plan, config: &ConfigOptions) -> Result<Plan> {
        let options = ScanOptions {
            partitions: config.execution.target_partitions,
            nulls_first: false,
        };
        let rewritten = rewrite(&plan, Reliance::default(), options)?;
        let is_changed = !Arc::ptr_eq(&rewritten, &plan);
        let plan = with_device_algorithms(&rewritten)?;
        if is_changed {
            with_run_aggregates(plan)
        } else {
            Ok(plan)
        }
    }

    fn name(&self) -> &str {
        "DeviceOrder"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// The properties of an operator's output that the operators above it may rely on.
#[derive(Clone, Copy, Default)]
struct Reliance {
    on_partitioning: bool,
    on_order: bool,
}

impl Reliance {
    /// Returns the reliance on one input of `operator`, if `self` is that on its output.
    fn on_input(self, operator: &Plan, input: usize) -> Reliance {
        let distributions = operator.input_distribution_requirements();
        let needs_partitioning = operator.is::<InterleaveExec>()
            || !matches!(
                distributions.child_distribution(input),
                Some(Distribution::UnspecifiedDistribution)
            );
        // `first_value` uses the order of its input without requiring it.
        let needs_order =
            operator.required_input_ordering()[input].is_some() || operator.is::<AggregateExec>();
        let passes_order = operator.maintains_input_order()[input];
        Reliance {
            on_partitioning: !moves_rows(operator) && (self.on_partitioning || needs_partitioning),
            on_order: needs_order
                || (passes_order && (self.on_order || operator.fetch().is_some())),
        }
    }
}

/// Rewrites the topmost operators that can process whole devices.
fn rewrite(operator: &Plan, mut reliance: Reliance, options: ScanOptions) -> Result<Plan> {
    if !operator.exists_dyn(|below| Ok(below.is::<WindowExec>() || below.is::<SortExec>()))? {
        return Ok(operator.clone());
    }
    // The result and an offset depend on the order of a single partition without requiring it.
    reliance.on_order |= operator.output_partitioning().partition_count() == 1;
    if !moves_rows(operator)
        && let Some(rows) = WholeDevices::of(operator, options)?
        && rows.saves_work
        && (!reliance.on_order || has_orderings_of(&rows.plan, operator)?)
    {
        return in_place_of(operator, rows.plan, reliance);
    }

    let inputs = operator.children().into_iter().enumerate();
    let inputs =
        inputs.map(|(index, input)| rewrite(input, reliance.on_input(operator, index), options));
    replace_children_if_necessary(operator.clone(), inputs.collect::<Result<_>>()?)
}

/// Lets `plan` take the place of `original`, which has other partitions in the same order.
fn in_place_of(original: &Plan, plan: Plan, reliance: Reliance) -> Result<Plan> {
    let order = original.output_ordering().filter(|_| reliance.on_order);
    let partitioning = original.output_partitioning();

    // The operators above a single partition assume that they see all rows.
    if partitioning.partition_count() == 1 {
        return Ok(match order {
            _ if plan.output_partitioning().partition_count() == 1 => plan,
            Some(order) => Arc::new(SortPreservingMergeExec::new(order.clone(), plan)),
            None => Arc::new(CoalescePartitionsExec::new(plan)),
        });
    }

    let is_hashed = matches!(partitioning, Partitioning::Hash(keys, _)
        if !keys.iter().any(|key| key.is::<UnKnownColumn>()));
    if !is_hashed || !reliance.on_partitioning {
        return Ok(plan);
    }
    let repartition = RepartitionExec::try_new(plan, partitioning.clone())?;
    Ok(Arc::new(match order {
        Some(_) => repartition.with_preserve_order(),
        None => repartition,
    }))
}
