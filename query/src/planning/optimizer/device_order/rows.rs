//! Rebuilds the operators above a scan so that they process whole devices.

use std::sync::Arc;

use datafusion::common::{Constraints, JoinType, Result};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr};
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::joins::{HashJoinExec, PartitionMode};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, ExecutionPlan, ExecutionPlanProperties, ReplaceChildrenOptions,
};

use crate::planning::optimizer::local_groups::output_index;
use crate::planning::optimizer::substitute::Plan;
use crate::scan::exec::ShardScanExec;
use crate::window::{WindowDistribution, WindowExec};

/// The arguments of [`ShardScanExec::with_device_order`].
#[derive(Clone, Copy)]
pub(super) struct ScanOptions {
    pub(super) partitions: usize,
    pub(super) nulls_first: bool,
}

/// A plan whose partitions are sorted by the routing tag, each of whose values is in one of them.
/// That includes NULL.
pub(super) struct WholeDevices {
    pub(super) plan: Plan,
    /// The output column with the routing tag, or `None` if there is one device, in one partition.
    device: Option<usize>,
    /// Whether the plan has a window or a sort, without which the scan's order only costs time.
    pub(super) saves_work: bool,
}

impl WholeDevices {
    /// Returns such a plan with the rows of `operator`, if there is one.
    pub(super) fn of(operator: &Plan, options: ScanOptions) -> Result<Option<WholeDevices>> {
        // The rows that pass a limit depend on their partition and their order.
        if operator.fetch().is_some() {
            return Ok(None);
        }
        if let Some(scan) = operator.downcast_ref::<ShardScanExec>() {
            return Ok(WholeDevices::of_scan(scan, options));
        }
        if let Some(sort) = operator.downcast_ref::<SortExec>() {
            return WholeDevices::of_sort(sort, options);
        }
        if let Some(window) = operator.downcast_ref::<WindowExec>() {
            return WholeDevices::of_window(window, options);
        }
        if let Some(aggregate) = operator.downcast_ref::<AggregateExec>() {
            return WholeDevices::of_aggregate(aggregate, options);
        }
        if let Some(join) = operator.downcast_ref::<HashJoinExec>() {
            return WholeDevices::of_join(operator, join, options);
        }
        if moves_rows(operator) {
            return WholeDevices::of(operator.children()[0], options);
        }

        let treats_rows_alike = operator.is::<FilterExec>()
            || operator.is::<ProjectionExec>()
            || operator.is::<CooperativeExec>();
        if !treats_rows_alike {
            return Ok(None);
        }
        let Some(rows) = WholeDevices::of(operator.children()[0], options)? else {
            return Ok(None);
        };
        let recompute = ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute);
        let plan = operator
            .clone()
            .replace_children(vec![rows.plan.clone()], recompute)?;
        Ok(rows.followed_by(plan))
    }

    fn of_scan(scan: &ShardScanExec, options: ScanOptions) -> Option<WholeDevices> {
        // A small query sorts its rows sooner than it starts a task per shard.
        if scan.config().tasks == 1 && scan.shards().len() > 1 {
            return None;
        }
        let partitions = options.partitions.max(scan.shards().len());
        let scan = scan.with_device_order(partitions, options.nulls_first)?;
        let column = scan.device_column();
        let plan: Plan = Arc::new(scan);

        let is_constant = |index: usize| {
            let column: Arc<dyn PhysicalExpr> =
                Arc::new(Column::new(plan.schema().field(index).name(), index));
            let properties = plan.equivalence_properties();
            properties.is_expr_constant(&column).is_some()
        };
        let device = column.filter(|index| !is_constant(*index));
        let is_divided = plan.output_partitioning().partition_count() > 1;
        (device.is_some() || !is_divided).then_some(WholeDevices {
            plan,
            device,
            saves_work: false,
        })
    }

    fn of_sort(sort: &SortExec, options: ScanOptions) -> Result<Option<WholeDevices>> {
        let first = sort.expr().first();
        let options = ScanOptions {
            nulls_first: first.options.nulls_first,
            ..options
        };
        let Some(mut rows) = WholeDevices::of(sort.input(), options)? else {
            return Ok(None);
        };

        let properties = trusted_properties(&rows.plan);
        if rows.device.is_some() {
            if !rows.is_device(&first.expr) || !properties.ordering_satisfy([first.clone()])? {
                return Ok(None);
            }
            rows.saves_work = true;
        }
        if properties.ordering_satisfy(sort.expr().clone())? {
            return Ok(Some(rows));
        }
        if !rows.saves_work {
            return Ok(None);
        }
        let sort = SortExec::new(sort.expr().clone(), rows.plan.clone());
        Ok(rows.followed_by(Arc::new(sort.with_preserve_partitioning(true))))
    }

    fn of_window(window: &WindowExec, options: ScanOptions) -> Result<Option<WholeDevices>> {
        let Some(mut rows) = WholeDevices::of(window.input(), options)? else {
            return Ok(None);
        };
        if !rows.has_whole_groups(window.partition_by()) {
            return Ok(None);
        }
        let window: Plan =
            Arc::new(window.with_input(rows.plan.clone(), WindowDistribution::ByDevice)?);
        rows.saves_work = true;
        let is_valid = has_required_order(&window)?;
        Ok(rows.followed_by(window).filter(|_| is_valid))
    }

    fn of_aggregate(
        aggregate: &AggregateExec,
        options: ScanOptions,
    ) -> Result<Option<WholeDevices>> {
        let Some(first) = first_phase(aggregate) else {
            return Ok(None);
        };
        let Some(rows) = WholeDevices::of(first.input(), options)? else {
            return Ok(None);
        };
        let groups = first.group_expr();
        if !rows.saves_work
            || !groups.is_single()
            || groups.is_empty()
            || aggregate.limit_options().is_some()
            || !rows.has_whole_groups(&groups.input_exprs())
            || !has_orderings_of(&rows.plan, first.input())?
        {
            return Ok(None);
        }

        let single: Plan = Arc::new(AggregateExec::try_new(
            AggregateMode::SinglePartitioned,
            groups.clone(),
            first.aggr_expr().to_vec(),
            first.filter_expr().to_vec(),
            rows.plan.clone(),
            first.input_schema(),
        )?);
        let is_valid = single.schema() == aggregate.schema() && has_required_order(&single)?;
        Ok(rows.followed_by(single).filter(|_| is_valid))
    }

    /// A window below a join is rewritten alone, so that those of both inputs are.
    fn of_join(
        operator: &Plan,
        join: &HashJoinExec,
        options: ScanOptions,
    ) -> Result<Option<WholeDevices>> {
        if !keeps_probe_order(join) {
            return Ok(None);
        }
        let Some(rows) = WholeDevices::of(join.right(), options)?.filter(|rows| !rows.saves_work)
        else {
            return Ok(None);
        };
        let device = match rows.device.map(|column| probe_index(join, column)) {
            Some(None) => return Ok(None),
            device => device.flatten(),
        };
        let inputs = vec![join.left().clone(), rows.plan];
        let recompute = ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute);
        let plan = operator.clone().replace_children(inputs, recompute)?;
        Ok(Some(WholeDevices {
            plan,
            device,
            saves_work: false,
        }))
    }

    /// Returns the rows of `operator`, whose input is this plan, if they still have the routing tag.
    fn followed_by(self, operator: Plan) -> Option<WholeDevices> {
        let device = match self.device {
            Some(column) => Some(output_index(&operator, column)?),
            None => None,
        };
        Some(WholeDevices {
            plan: operator,
            device,
            ..self
        })
    }

    fn is_device(&self, key: &Arc<dyn PhysicalExpr>) -> bool {
        key.downcast_ref::<Column>()
            .is_some_and(|column| Some(column.index()) == self.device)
    }

    /// Returns whether all rows with equal `keys` are in one partition.
    fn has_whole_groups(&self, keys: &[Arc<dyn PhysicalExpr>]) -> bool {
        self.device.is_none() || keys.iter().any(|key| self.is_device(key))
    }
}

/// Returns the aggregate that reads the rows of the groups which `aggregate` finishes.
fn first_phase(aggregate: &AggregateExec) -> Option<&AggregateExec> {
    match aggregate.mode() {
        AggregateMode::Single | AggregateMode::SinglePartitioned => Some(aggregate),
        AggregateMode::Partial | AggregateMode::PartialReduce => None,
        AggregateMode::Final | AggregateMode::FinalPartitioned => {
            let mut input = aggregate.input();
            while moves_rows(input) && input.fetch().is_none() {
                input = input.children()[0];
            }
            input
                .downcast_ref::<AggregateExec>()
                .filter(|partial| *partial.mode() == AggregateMode::Partial)
        }
    }
}

/// Returns whether the rows of the right input of `join` keep their partitions and their order.
pub(crate) fn keeps_probe_order(join: &HashJoinExec) -> bool {
    *join.partition_mode() == PartitionMode::CollectLeft
        && matches!(
            join.join_type(),
            JoinType::Inner | JoinType::Right | JoinType::RightSemi | JoinType::RightAnti
        )
}

/// Returns the position of a column of the right input in the output of `join`, if it is there and
/// the rows stay in their partitions.
pub(super) fn probe_index(join: &HashJoinExec, column: usize) -> Option<usize> {
    let index = match join.join_type() {
        _ if !keeps_probe_order(join) => return None,
        JoinType::RightSemi | JoinType::RightAnti => column,
        _ => join.left().schema().fields().len() + column,
    };
    match &join.projection {
        Some(projection) => projection.iter().position(|output| *output == index),
        None => Some(index),
    }
}

/// Returns whether `operator` only moves rows between partitions.
pub(super) fn moves_rows(operator: &Plan) -> bool {
    operator.is::<RepartitionExec>()
        || operator.is::<CoalescePartitionsExec>()
        || operator.is::<SortPreservingMergeExec>()
}

/// Returns the properties of `plan` without its unique keys. DataFusion may take the wrong column for
/// unique, and ignore the sort keys after it.
fn trusted_properties(plan: &Plan) -> EquivalenceProperties {
    let properties = plan.equivalence_properties().clone();
    properties.with_constraints(Constraints::default())
}

/// Returns whether the partitions of `plan` have every order that those of `original` have.
pub(super) fn has_orderings_of(plan: &Plan, original: &Plan) -> Result<bool> {
    let properties = trusted_properties(plan);
    for order in original.equivalence_properties().oeq_class().iter() {
        if !properties.ordering_satisfy(order.clone())? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether the only input of `operator` has the order that it requires.
fn has_required_order(operator: &Plan) -> Result<bool> {
    let Some(required) = operator.required_input_ordering().swap_remove(0) else {
        return Ok(true);
    };
    trusted_properties(operator.children()[0]).ordering_satisfy_requirement(required.into_single())
}
