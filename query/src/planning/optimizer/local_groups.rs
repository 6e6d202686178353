//! Optimizer rule that lets groups and window partitions by device finish in the partition that
//! scans their shard.
//!
//! DataFusion hashes rows to partitions before a final aggregate or a window. If the routing tag is
//! among the keys, that is needless: all rows of a device are in one shard. The exception is rows
//! without the routing tag, which can be in any shard. Whether there are any is only known from the
//! read views, so the repartition stays in the plan and decides when it starts.
//!
//! The partial aggregate below then has whole groups. If it works by runs, it returns their results
//! itself. If it has sorted input, each group reaches the final one once, which needs no hash table.
//!
//! The rows are then not where their hash says. Joins and unions match up the partitions of their
//! inputs, so below them the rule only applies to partitions that are gathered into one. It runs after
//! all rules that rely on partitioning.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::{Column, IsNotNullExpr};
use datafusion::physical_expr::{PhysicalExpr, split_conjunction};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::metrics::ExecutionPlanMetricsSet;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::union::{InterleaveExec, UnionExec};
use datafusion::physical_plan::{ExecutionPlanProperties, Partitioning};
use futures::{TryStreamExt, stream};
use model::{ColumnKind, DatabaseId, Epoch, ShardId, TableId};
use sql::bucket_steps::BucketStepsExec;
use sql::workarounds::reset_properties::ResetPropertiesExec;
use storage::ScanColumn;

use super::run_aggregate::{SortedGroups, finish_groups, has_sorted_groups, takes_runs};
use super::substitute::{Algorithm, Plan, substitute};
use crate::options::PartialResults;
use crate::runtime::context::QueryContext;
use crate::scan::exec::ShardScanExec;
use crate::window::WindowExec;

/// The optimizer rule; see the module documentation.
#[derive(Debug)]
pub(crate) struct LocalGroups;

impl PhysicalOptimizerRule for LocalGroups {
    fn optimize(&self, plan: Plan, _config: &ConfigOptions) -> Result<Plan> {
        Ok(rewrite(&plan)?.0)
    }

    fn name(&self) -> &str {
        "LocalGroups"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// An output column with the routing tag, each of whose values is in one partition.
struct DeviceColumn {
    index: usize,
    bypass: RepartitionBypass,
    /// Whether a repartition below uses `bypass`. All above must then decide in the same way.
    is_in_use: bool,
}

/// Rewrites the repartitions of a plan, and returns its device column.
fn rewrite(operator: &Plan) -> Result<(Plan, Option<DeviceColumn>)> {
    if let Some(scan) = operator.downcast_ref::<ShardScanExec>() {
        return Ok((operator.clone(), device_column_of_scan(scan)));
    }
    let [input] = operator.children()[..] else {
        return Ok((rewrite_gathered(operator, false)?, None));
    };
    if gathers(operator) {
        return Ok((rewrite_gathered(operator, false)?, None));
    }

    let (input, device) = rewrite(input)?;
    let operator = replace_children_if_necessary(operator.clone(), vec![input])?;
    let Some(mut device) = device else {
        return Ok((operator, None));
    };

    if can_bypass(&operator, device.index) {
        device.is_in_use = true;
        let operator = substitute(operator, Arc::new(device.bypass.clone()));
        return Ok((operator, Some(device)));
    }

    let mut operator = operator;
    if device.is_in_use
        && partial_aggregate(&operator)
            .is_some_and(|partial| has_sorted_groups(partial) || takes_runs(partial))
    {
        operator = substitute(
            operator,
            Arc::new(WithoutRepartition(device.bypass.clone())),
        );
    }

    if !device.is_in_use && removes_nulls(&operator, device.index) {
        device.bypass.needs_check = false;
    }
    let device =
        output_index(&operator, device.index).map(|index| DeviceColumn { index, ..device });
    Ok((operator, device))
}

/// Returns whether `operator` reads each of its inputs as one partition.
fn gathers(operator: &Plan) -> bool {
    operator.is::<CoalescePartitionsExec>() || operator.is::<BucketStepsExec>()
}

/// Rewrites the parts of a plan whose partitions are gathered into one, so that no operator relies
/// on them. `is_gathered` is set if that holds for the output of `operator`.
fn rewrite_gathered(operator: &Plan, is_gathered: bool) -> Result<Plan> {
    let ignores_partitions = operator.is::<ProjectionExec>()
        || operator.is::<ResetPropertiesExec>()
        || operator.is::<UnionExec>()
        || operator.is::<InterleaveExec>();
    if is_gathered && !ignores_partitions && !gathers(operator) {
        return Ok(rewrite(operator)?.0);
    }
    let inputs = operator.children().into_iter();
    let inputs = inputs.map(|input| rewrite_gathered(input, is_gathered || gathers(operator)));
    replace_children_if_necessary(operator.clone(), inputs.collect::<Result<_>>()?)
}

fn device_column_of_scan(scan: &ShardScanExec) -> Option<DeviceColumn> {
    let config = scan.config();
    if config.local_decoders.is_none()
        || config.summary.is_some()
        || config.partitions > config.shards.len()
    {
        return None;
    }

    let (index, needs_check) = routing_tag_of(scan)?;
    let bypass = RepartitionBypass {
        database: config.request.table.database,
        table: config.request.table.id,
        source: config.request.table.view_source.as_ref().map(|s| s.id),
        shards: config.shards.clone(),
        versions: config.versions.clone(),
        needs_check,
    };
    Some(DeviceColumn {
        index,
        bypass,
        is_in_use: false,
    })
}

/// Returns the output column of `scan` that has the routing tag, and whether it may be NULL.
pub(super) fn routing_tag_of(scan: &ShardScanExec) -> Option<(usize, bool)> {
    let request = &scan.config().request;
    let tags = request.table.tags();
    let tag = tags
        .first()
        .filter(|tag| tag.kind == ColumnKind::Tag { position: 0 })?;
    let index = request
        .projection
        .iter()
        .position(|column| *column == ScanColumn::Column(tag.id))?;

    let mut filters = request.tags.iter();
    let has_value = filters.any(|filter| filter.column == tag.id && !filter.values.contains(&None));
    Some((index, !has_value))
}

/// Returns the partial aggregate below a repartition, if `operator` is the final one above it.
fn partial_aggregate(operator: &Plan) -> Option<&AggregateExec> {
    let aggregate = operator.downcast_ref::<AggregateExec>()?;
    let repartition = aggregate.input().downcast_ref::<RepartitionExec>()?;
    let partial = repartition.input().downcast_ref::<AggregateExec>()?;
    (*aggregate.mode() == AggregateMode::FinalPartitioned
        && *partial.mode() == AggregateMode::Partial)
        .then_some(partial)
}

fn is_column(expr: &Arc<dyn PhysicalExpr>, index: usize) -> bool {
    expr.downcast_ref::<Column>()
        .is_some_and(|column| column.index() == index)
}

/// Returns whether `operator` repartitions by the column `device`, and each of its outputs can take
/// over equally many inputs.
fn can_bypass(operator: &Plan, device: usize) -> bool {
    let Some(repartition) = operator.downcast_ref::<RepartitionExec>() else {
        return false;
    };
    let Partitioning::Hash(keys, outputs) = repartition.partitioning() else {
        return false;
    };
    let inputs = repartition.input().output_partitioning().partition_count();
    keys.iter().any(|key| is_column(key, device))
        && inputs.is_multiple_of(*outputs)
        && (inputs == *outputs || operator.output_ordering().is_none())
}

pub(super) fn removes_nulls(operator: &Plan, column: usize) -> bool {
    operator.downcast_ref::<FilterExec>().is_some_and(|filter| {
        split_conjunction(filter.predicate())
            .into_iter()
            .filter_map(|term| term.downcast_ref::<IsNotNullExpr>())
            .any(|term| is_column(term.arg(), column))
    })
}

/// Returns the position of an input column in the output of `operator`, if it is there and the rows
/// stay in their partitions.
pub(super) fn output_index(operator: &Plan, column: usize) -> Option<usize> {
    if let Some(projection) = operator.downcast_ref::<ProjectionExec>() {
        let mut outputs = projection.expr().iter();
        return outputs.position(|output| is_column(&output.expr, column));
    }
    if let Some(filter) = operator.downcast_ref::<FilterExec>() {
        return match filter.projection() {
            Some(indices) => indices.iter().position(|index| *index == column),
            None => Some(column),
        };
    }
    if let Some(aggregate) = operator.downcast_ref::<AggregateExec>() {
        let index = aggregate
            .group_expr()
            .expr()
            .iter()
            .position(|(key, _)| is_column(key, column));
        return index.filter(|_| aggregate.group_expr().is_single());
    }
    let keeps_columns = operator.is::<SortExec>()
        || operator.is::<WindowExec>()
        || operator.is::<CooperativeExec>()
        || operator.is::<ResetPropertiesExec>();
    keeps_columns.then_some(column)
}

/// Passes the input partitions of a repartition through, if each device is in one of them.
#[derive(Clone, Debug)]
struct RepartitionBypass {
    database: DatabaseId,
    table: TableId,
    /// The table from whose rows the scan of a view computes buckets.
    source: Option<TableId>,
    /// The shards of the scan, and their range versions at planning time.
    shards: Vec<ShardId>,
    versions: BTreeMap<ShardId, Epoch>,
    /// Whether rows without the routing tag would reach the repartition.
    needs_check: bool,
}

impl RepartitionBypass {
    /// Returns whether the repartition is needless. All partitions and all repartitions of a plan
    /// get the same result, because a query has one placement and one read view per shard.
    async fn is_possible(&self, query_ctx: &QueryContext) -> Result<bool> {
        let placement = query_ctx.placement();
        let is_local = |shard: &ShardId| placement.node_of(*shard) == Some(placement.local_node());
        // A shard that may be skipped could be readable for one caller and not for another.
        if query_ctx.partial == PartialResults::Allow || !self.shards.iter().all(is_local) {
            return Ok(false);
        }
        if !self.needs_check {
            return Ok(true);
        }
        for shard in &self.shards {
            let read = query_ctx
                .shard_read(*shard, self.database, self.versions.get(shard).copied())
                .await
                .map_err(|e| query_ctx.wrap_error(e))?;
            let mut tables = self.source.into_iter().chain([self.table]);
            if read.is_none_or(|read| tables.any(|table| read.view.may_lack_routing_tag(table))) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn start(
        self,
        operator: Plan,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let query_ctx = QueryContext::from_config(context.session_config())?;
        if !self.is_possible(&query_ctx).await? {
            return operator.execute(partition, context);
        }
        let input = operator.children()[0];
        combine_inputs(&operator, input, partition, |index| {
            input.execute(index, context.clone())
        })
    }
}

/// Executes the partitions of `input` that one `partition` of `operator` takes over, and returns
/// their batches as they arrive.
fn combine_inputs(
    operator: &Plan,
    input: &Plan,
    partition: usize,
    execute: impl FnMut(usize) -> Result<SendableRecordBatchStream>,
) -> Result<SendableRecordBatchStream> {
    let inputs = (partition..input.output_partitioning().partition_count())
        .step_by(operator.output_partitioning().partition_count())
        .map(execute)
        .collect::<Result<Vec<_>>>()?;
    Ok(Box::pin(RecordBatchStreamAdapter::new(
        operator.schema(),
        stream::select_all(inputs),
    )))
}

impl Algorithm for RepartitionBypass {
    fn label(&self) -> &'static str {
        if self.needs_check {
            "skipped if all rows have the routing tag"
        } else {
            "skipped"
        }
    }

    fn execute(
        &self,
        operator: &Plan,
        partition: usize,
        context: Arc<TaskContext>,
        _metrics: &ExecutionPlanMetricsSet,
    ) -> Result<SendableRecordBatchStream> {
        let rows = stream::once(self.clone().start(operator.clone(), partition, context));
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            operator.schema(),
            rows.try_flatten(),
        )))
    }
}

/// Computes a final aggregate without a hash table of its own, if the repartition below it is skipped.
#[derive(Clone, Debug)]
struct WithoutRepartition(RepartitionBypass);

impl Algorithm for WithoutRepartition {
    fn label(&self) -> &'static str {
        "without a hash table if the repartition is skipped"
    }

    fn execute(
        &self,
        operator: &Plan,
        partition: usize,
        context: Arc<TaskContext>,
        metrics: &ExecutionPlanMetricsSet,
    ) -> Result<SendableRecordBatchStream> {
        let schema = operator.schema();
        let bypass = self.0.clone();
        let operator = operator.clone();
        let metrics = metrics.clone();
        let rows = stream::once(async move {
            let query_ctx = QueryContext::from_config(context.session_config())?;
            let is_skipped = bypass.is_possible(&query_ctx).await?;
            let Some(partial) = partial_aggregate(&operator).filter(|_| is_skipped) else {
                return operator.execute(partition, context);
            };
            if has_sorted_groups(partial) {
                return SortedGroups.execute(&operator, partition, context, &metrics);
            }
            let partial = Arc::new(partial.clone());
            combine_inputs(&operator, partial.input(), partition, |index| {
                finish_groups(&operator, partial.clone(), index, context.clone(), &metrics)
            })
        });
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            schema,
            rows.try_flatten(),
        )))
    }
}
