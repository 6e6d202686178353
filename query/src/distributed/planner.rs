//! Splits a physical plan into stages that run on several nodes.
//!
//! A scan of several partitions requests one task per node, and task `i` of such a stage runs on node
//! `i`. Variant `i` of a scan therefore reads the shards that node `i` leads, padded with empty
//! partitions because all variants need the same partition count. If a stage is given a different
//! number of tasks, its scans read remotely. The nodes come from the query's placement, which is
//! the same during planning and execution.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use datafusion::arrow::datatypes::{DataType, Field};
use datafusion::catalog::Session;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::context::QueryPlanner;
use datafusion::execution::runtime_env::RuntimeEnv;
use datafusion::execution::session_state::{SessionState, SessionStateBuilder};
use datafusion::logical_expr::{
    Explain, LogicalPlan, LogicalPlanBuilder, PlanType, StringifiedPlan,
};
use datafusion::physical_plan::explain::ExplainExec;
use datafusion::physical_plan::limit::GlobalLimitExec;
use datafusion::physical_plan::metrics::{MetricValue, MetricsSet};
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, ReplaceChildrenOptions};
use datafusion_distributed::{
    DesiredTaskCountEvent, DesiredTaskCountEventResponse, DistributedCodec, DistributedExec,
    DistributedExt, DistributedLeafExec, DistributedMetricsFormat, NetworkBoundary,
    NetworkBoundaryExt, NetworkCoalesceExec, NetworkShuffleExec, RouteTasksEvent,
    RouteTasksEventResponse, ScaleUpLeafNodeEvent, ScaleUpLeafNodeEventResponse,
    SessionStateBuilderExt, Stage, Worker, WorkerPlanRewriteEvent, WorkerPlanRewriteEventResponse,
    WorkerQueryContext, display_plan_ascii, rewrite_distributed_plan_with_metrics,
};
use datafusion_proto::bytes::physical_plan_to_bytes_with_proto_converter;
use datafusion_proto::physical_plan::{DeduplicatingProtoConverter, PhysicalExtensionCodec};
use futures::future::BoxFuture;
use http::HeaderMap;
use model::{NodeId, ShardId};
use sql::boxed_future::ready;
use sql::bucket_steps::BucketStepsExec;
use sql::gap_fill::GapFillExec;
use sql::walk::WalkTree;

use crate::distributed::channels::{NodeUrlResolver, PeerChannelResolver, worker_url};
use crate::distributed::gather_limit::with_gather_limit;
use crate::distributed::remote_contexts::RemoteContexts;
use crate::distributed::{DistributedRuntime, gather_exec, stage, unrouted_rows};
use crate::error::Error;
use crate::error::wire::WireError;
use crate::options::{Consistency, Optimizations};
use crate::planning::session::SessionCache;
use crate::rpc::client::node_label;
use crate::rpc::headers::QueryHeaders;
use crate::rpc::release::accepts_plans;
use crate::runtime::context::QueryContext;
use crate::runtime::context::placement::ExecutionMode;
use crate::scan::codec::PlanCodec;
use crate::scan::exec::{LAG_MS, ROWS_SCANNED, ScanConfig, ShardScanExec};
use crate::scan::inputs::ScanInputs;
use crate::scan::plan_util::scanned_shards;
use crate::window::WindowExec;

/// Time to wait for the metrics of other nodes at the end of a query. Stale reads wait longer,
/// because the metrics carry their staleness.
const METRICS_TIMEOUT: Duration = Duration::from_millis(200);
const STALE_METRICS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of bytes buffered from one node's stage.
const CONNECTION_BUFFER_BYTES: usize = 16 << 20;
/// Largest limit or offset in a plan that can be sent. Most operators serialize only the lower 32
/// bits of a larger value and would return too few rows (datafusion-physical-plan 55.2,
/// `try_to_proto`).
const MAX_SERIALIZABLE_LIMIT: usize = u32::MAX as usize;
/// Up to this many nodes, a shuffle saves too little to start a query again
/// (docs/design/reasons.md#planning).
const MAX_NODES_WITHOUT_SHUFFLE: usize = 3;

/// The use of a distributed plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlanPurpose {
    Execute,
    /// For `EXPLAIN`: the stages stay visible.
    Explain,
}

/// Returns the distributed form of `plan` and the session to run it in, or `plan` unchanged if it
/// cannot be sent to other nodes, or one of them runs another release.
///
/// `logical` is the plan's optimized source, if it may be planned again without scan orderings.
pub(crate) async fn distribute_plan(
    runtime: &DistributedRuntime,
    query_ctx: &Arc<QueryContext>,
    session: SessionState,
    plan: Arc<dyn ExecutionPlan>,
    logical: Option<&LogicalPlan>,
    purpose: PlanPurpose,
) -> std::result::Result<(Arc<dyn ExecutionPlan>, SessionState), Error> {
    let nodes = query_ctx.placement().nodes_of(&scanned_shards(&plan));
    if !nodes
        .iter()
        .all(|node| accepts_plans(&query_ctx.cluster, *node))
    {
        tracing::debug!("a node runs another release; reading shards remotely");
        return Ok((plan, session));
    }

    let plan = Box::pin(unrouted_rows::omit_if_absent(plan, &session)).await?;
    let (staged, state) =
        split_into_stages(runtime, query_ctx, session.clone(), plan.clone()).await?;
    let mut validation =
        ensure_serializable(&staged, &state).and_then(|()| ensure_no_remote_windows(&staged));

    if validation.is_ok() {
        match (ensure_no_ordered_shuffle(&staged), logical) {
            (Ok(()), _) => {
                return Ok((choose_transport(query_ctx, staged, &plan, purpose)?, state));
            }
            (Err(e), None) => validation = Err(e),
            (Err(_), Some(logical)) => {
                // Plan again without declared scan orderings. On one node they save a sort or a
                // hash table, but a shuffle destroys them.
                let unordered = ScanInputs::default().attach_to(session.clone());
                let planner = unordered.query_planner();
                let unordered = planner.create_physical_plan(logical, &unordered).await;

                let (staged, state) =
                    self::split_into_stages(runtime, query_ctx, session.clone(), unordered?)
                        .await?;
                validation = ensure_serializable(&staged, &state)
                    .and_then(|()| ensure_no_remote_windows(&staged))
                    .and_then(|()| ensure_no_ordered_shuffle(&staged));
                if validation.is_ok() {
                    return Ok((choose_transport(query_ctx, staged, &plan, purpose)?, state));
                }
            }
        }
    }

    if validation.is_err() {
        tracing::debug!("plan cannot be distributed; reading shards remotely");
    }
    Ok((plan, session))
}

/// Uses the single-request fast path for `staged`, the staged form of `original`, if it has the
/// right shape. Returns `original` if neither transport can carry its columns.
fn choose_transport(
    query_ctx: &Arc<QueryContext>,
    staged: Arc<dyn ExecutionPlan>,
    original: &Arc<dyn ExecutionPlan>,
    purpose: PlanPurpose,
) -> Result<Arc<dyn ExecutionPlan>> {
    let nodes = query_ctx.placement().nodes_of(&scanned_shards(original));
    let single_stage = match query_ctx.optimizations {
        Optimizations::On => gather_exec::with_one_partition_per_node(&staged, nodes.len())?,
        Optimizations::Off => None,
    };
    // The fast path does not serve `EXPLAIN ANALYZE`, whose operator is the root.
    let uses_flight = single_stage.is_none() || !staged.is::<DistributedExec>();
    if uses_flight && sends_large_lists(&staged)? {
        tracing::debug!("Arrow Flight cannot carry a column; reading shards remotely");
        return Ok(original.clone());
    }
    if purpose == PlanPurpose::Explain {
        return Ok(single_stage.unwrap_or(staged));
    }

    let plan = match single_stage {
        Some(plan) => gather_exec::with_gather_exec(plan, &nodes, query_ctx)?,
        None => staged,
    };
    if !query_ctx.shuffles && can_shuffle(original, nodes.len())? {
        with_gather_limit(plan)
    } else {
        Ok(plan)
    }
}

/// Returns whether a `LargeList`, such as the state of `mode`, crosses a network boundary.
///
/// arrow-flight 59 declares it as a `List`, so the receiver would misread its offsets
/// (`prepare_field_for_flight`).
fn sends_large_lists(staged: &Arc<dyn ExecutionPlan>) -> Result<bool> {
    staged.exists_dyn(|operator| {
        let is_large_list = |field: &Field| matches!(field.data_type(), DataType::LargeList(_));
        Ok(operator.is_network_boundary()
            && (operator.schema().flattened_fields().into_iter()).any(is_large_list))
    })
}

/// Returns whether a shuffle is an option for `plan`.
fn can_shuffle(plan: &Arc<dyn ExecutionPlan>, nodes: usize) -> Result<bool> {
    Ok(nodes > MAX_NODES_WITHOUT_SHUFFLE && !plan.exists_dyn(is_gathering_window)?)
}

/// Splits `plan` into stages and returns it with the session to run it in.
async fn split_into_stages(
    runtime: &DistributedRuntime,
    query_ctx: &Arc<QueryContext>,
    mut session: SessionState,
    plan: Arc<dyn ExecutionPlan>,
) -> std::result::Result<(Arc<dyn ExecutionPlan>, SessionState), Error> {
    let nodes: Arc<[NodeId]> = query_ctx
        .placement()
        .nodes_of(&scanned_shards(&plan))
        .into();
    let local_node = query_ctx.placement().local_node();
    let tasks = nodes.len();

    let desired_task_count = move |event: DesiredTaskCountEvent<'_>| {
        let scan = event.plan.downcast_ref::<ShardScanExec>()?;
        // The operators above a single partition assume that they see all of its rows.
        // A scan by device gathers the rows without a device from all shards.
        Some(Ok(
            if scan.config().partitions == 1 || scan.may_lack_device() {
                DesiredTaskCountEventResponse::maximum(1)
            } else {
                DesiredTaskCountEventResponse::desired(tasks)
            },
        ))
    };

    let pin_scans = {
        let threads = session.config().target_partitions();
        let nodes = nodes.clone();
        let query_ctx = query_ctx.clone();
        move |event: ScaleUpLeafNodeEvent<'_>| {
            let scan = event.plan.downcast_ref::<ShardScanExec>()?;
            Some(
                pin_scan(scan, event.task_count, threads, &nodes, &query_ctx)
                    .map(ScaleUpLeafNodeEventResponse::new),
            )
        }
    };

    let route_tasks = {
        let nodes = nodes.clone();
        move |event: RouteTasksEvent<'_>| {
            let targets = match event.task_count {
                1 => vec![local_node],
                n => nodes[..n.min(nodes.len())].to_vec(),
            };
            Some(Ok(RouteTasksEventResponse::new(
                targets.into_iter().map(worker_url).collect(),
            )))
        }
    };

    let local = runtime
        .worker
        .to_local_worker_context(worker_url(local_node));
    // No functions are registered, because that takes longer than splitting the plan.
    let mut planning = SessionStateBuilder::new()
        .with_config(session.config().clone())
        .with_runtime_env(session.runtime_env().clone())
        .with_query_planner(Arc::new(PrebuiltPlanner(plan.clone())))
        .with_distributed_planner()
        .with_distributed_worker_resolver(NodeUrlResolver(nodes))
        .with_distributed_channel_resolver(PeerChannelResolver {
            query_ctx: query_ctx.clone(),
        })
        .with_distributed_user_codec(PlanCodec {
            query_ctx: query_ctx.clone(),
        })
        .with_distributed_desired_task_count_handler(desired_task_count)
        .with_distributed_scale_up_leaf_node_handler(pin_scans)
        .with_distributed_route_tasks_handler(route_tasks)
        .with_distributed_passthrough_headers(QueryHeaders::from_context(query_ctx).to_headers())?
        .with_distributed_children_isolator_unions(false)?
        .with_distributed_worker_connection_buffer_budget_bytes(CONNECTION_BUFFER_BYTES)?
        .with_distributed_local_worker_context(local);

    if !(query_ctx.shuffles && can_shuffle(&plan, tasks)?) {
        // Divide the task count by this factor after each operator that reduces cardinality, such
        // as a filter or a partial aggregate.
        planning =
            planning.with_distributed_cardinality_effect_task_scale_factor(tasks.max(1) as f64)?;
    }
    let planning = planning.build();

    runtime.remote_contexts.register_local(query_ctx);
    // The planner ignores the logical plan and returns the prebuilt physical plan.
    let logical = LogicalPlanBuilder::empty(false).build()?;
    let staged = planning
        .query_planner()
        .create_physical_plan(&logical, &planning)
        .await?;
    *session.config_mut() = planning.config().clone();
    Ok((merge_before_sending(staged)?, session))
}

/// Makes each node merge its sorted partitions into one before sending them.
///
/// All partitions of a node's stage share one stream, which is only read while less than
/// [`CONNECTION_BUFFER_BYTES`] are buffered. Once some partitions fill that buffer, a merge that
/// needs the next row of another partition deadlocks. Other operators accept rows from any
/// partition as they arrive. After a shuffle, a sort below the merge consumes all input first.
fn merge_before_sending(staged: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    let merged = staged.transform_up_dyn(|operator| {
        let Some(merge) = operator.downcast_ref::<SortPreservingMergeExec>() else {
            return Ok(Transformed::no(operator));
        };
        let Some(boundary) = merge.input().downcast_ref::<NetworkCoalesceExec>() else {
            return Ok(Transformed::no(operator));
        };
        let Stage::Local(mut stage) = boundary.input_stage().clone() else {
            return Ok(Transformed::no(operator));
        };
        let merge_of = |input: Arc<dyn ExecutionPlan>| {
            operator.clone().replace_children(
                vec![input],
                ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute),
            )
        };
        stage.plan = merge_of(stage.plan)?;
        let boundary = NetworkCoalesceExec::try_new(stage.plan.clone(), stage.tasks, 1)?;
        merge_of(boundary.with_input_stage(Stage::Local(stage))?).map(Transformed::yes)
    })?;
    Ok(merged.data)
}

/// Returns the input of the plan's `DistributedExec`, which may be below an `EXPLAIN ANALYZE`, or
/// `None` if the plan is not distributed.
fn distributed_input(plan: &Arc<dyn ExecutionPlan>) -> Option<&Arc<dyn ExecutionPlan>> {
    if plan.is::<DistributedExec>() {
        plan.children().into_iter().next()
    } else {
        plan.children().into_iter().find_map(distributed_input)
    }
}

/// Checks that the whole plan can be serialized. Otherwise the failure would only surface as a peer
/// timing out while it waits for its stage.
fn ensure_serializable(plan: &Arc<dyn ExecutionPlan>, session: &SessionState) -> Result<()> {
    let Some(stages) = distributed_input(plan) else {
        return Ok(());
    };
    let has_large_limit = |operator: &Arc<dyn ExecutionPlan>| {
        let skipped = operator
            .downcast_ref::<GlobalLimitExec>()
            .map_or(0, GlobalLimitExec::skip);
        Ok(operator.fetch().unwrap_or(0).max(skipped) > MAX_SERIALIZABLE_LIMIT)
    };
    if stages.exists_dyn(has_large_limit)? {
        return Err(DataFusionError::NotImplemented(
            "the plan has a limit that is too large to serialize".to_owned(),
        ));
    }
    let codec = DistributedCodec::new_combined_with_user(session.config());
    ensure_encodable(&stage::task_plan(stages, 0)?, &codec)
}

/// Serializes `plan`, except for gap filling and the division of steps on the coordinator, and the
/// operators above them. Those are never sent.
fn ensure_encodable(
    plan: &Arc<dyn ExecutionPlan>,
    codec: &dyn PhysicalExtensionCodec,
) -> Result<()> {
    if !plan.is_network_boundary()
        && plan.exists_dyn(|operator| {
            Ok(operator.is::<GapFillExec>() || operator.is::<BucketStepsExec>())
        })?
    {
        let mut inputs = plan.children().into_iter();
        return inputs.try_for_each(|input| ensure_encodable(input, codec));
    }
    let converter = DeduplicatingProtoConverter::default();
    physical_plan_to_bytes_with_proto_converter(plan.clone(), codec, &converter).map(|_| ())
}

/// Rejects a plan in which a network shuffle claims an output ordering.
///
/// A hash repartition preserves the order of a single input partition. A shuffle inherits that
/// claim although it interleaves the rows of several nodes, so an aggregate above it would emit the
/// same group more than once.
fn ensure_no_ordered_shuffle(plan: &Arc<dyn ExecutionPlan>) -> Result<()> {
    let Some(stages) = distributed_input(plan) else {
        return Ok(());
    };
    let claims_ordering =
        |operator: &Arc<dyn ExecutionPlan>| {
            Ok(operator.is::<NetworkShuffleExec>()
                && operator.properties().output_ordering().is_some())
        };
    if stages.exists_dyn(claims_ordering)? {
        Err(DataFusionError::Internal(
            "a shuffle in the plan claims an output ordering".to_owned(),
        ))
    } else {
        Ok(())
    }
}

/// Rejects a plan with a window in a remote stage, unless it is by device. All rows would cross the
/// network twice: to that stage, and from it.
fn ensure_no_remote_windows(plan: &Arc<dyn ExecutionPlan>) -> Result<()> {
    let Some(stages) = distributed_input(plan) else {
        return Ok(());
    };
    let has_remote_window = |operator: &Arc<dyn ExecutionPlan>| {
        Ok(operator.is_network_boundary() && operator.exists_dyn(is_gathering_window)?)
    };
    if stages.exists_dyn(has_remote_window)? {
        Err(DataFusionError::Internal(
            "a remote stage of the plan contains a window function".to_owned(),
        ))
    } else {
        Ok(())
    }
}

/// Returns whether `operator` is a window whose partitions may have rows of several shards.
fn is_gathering_window(operator: &Arc<dyn ExecutionPlan>) -> Result<bool> {
    let window = operator.downcast_ref::<WindowExec>();
    Ok(window.is_some_and(|window| !window.is_by_device()))
}

/// Splits `scan` into one variant per task, for nodes with `threads` query threads.
fn pin_scan(
    scan: &ShardScanExec,
    tasks: usize,
    threads: usize,
    nodes: &[NodeId],
    query_ctx: &QueryContext,
) -> Result<Arc<dyn ExecutionPlan>> {
    let scan_config = scan.config();
    let readable: Vec<ShardId> = scan_config
        .shards
        .iter()
        .copied()
        .filter(|shard| query_ctx.placement().node_of(*shard).is_some())
        .collect();

    let task_of = |index: usize, shard: ShardId| {
        if tasks == nodes.len() {
            query_ctx
                .placement()
                .node_of(shard)
                .and_then(|node| nodes.iter().position(|n| *n == node))
                .unwrap_or(0)
        } else {
            index % tasks
        }
    };

    let mut shards: Vec<Vec<ShardId>> = vec![Vec::new(); tasks];
    readable
        .iter()
        .enumerate()
        .for_each(|(index, shard)| shards[task_of(index, *shard)].push(*shard));

    // Several partitions stay several (see `ensure_no_ordered_shuffle`), and one stays one.
    let most_shards = shards.iter().map(Vec::len).max().unwrap_or(0);
    let useful = if scan_config.is_divisible() || scan_config.by_device.is_some() {
        threads
    } else {
        0
    };
    let partitions = most_shards.max(useful).max(2).min(scan_config.partitions);
    let variant = |shards: Vec<ShardId>| {
        let nodes = shards
            .iter()
            .filter_map(|shard| Some((*shard, query_ctx.placement().node_of(*shard)?)))
            .collect();
        let scan_config = ScanConfig {
            shards,
            partitions,
            nodes,
            row_estimates: Vec::new(),
            ..scan_config.clone()
        };
        Arc::new(ShardScanExec::new(scan_config, query_ctx.cluster.clone()))
            as Arc<dyn ExecutionPlan>
    };

    let mut variants: Vec<Arc<dyn ExecutionPlan>> = shards.into_iter().map(variant).collect();
    match variants.len() {
        1 => Ok(variants.swap_remove(0)),
        _ => Ok(Arc::new(DistributedLeafExec::try_new(
            Arc::new(scan.clone()),
            variants,
        )?)),
    }
}

/// A query planner that returns an existing physical plan.
#[derive(Debug)]
struct PrebuiltPlanner(Arc<dyn ExecutionPlan>);

impl QueryPlanner for PrebuiltPlanner {
    fn create_physical_plan<'a, 'b, 'c, 'f>(
        &'a self,
        _logical: &'b LogicalPlan,
        _session: &'c dyn Session,
    ) -> BoxFuture<'f, Result<Arc<dyn ExecutionPlan>>>
    where
        'a: 'f,
        'b: 'f,
        'c: 'f,
        Self: 'f,
    {
        ready(Ok(self.0.clone()))
    }
}

/// Creates the worker that runs stages for other nodes. Plans are decoded in their query's context
/// and checked against the operator allowlist.
pub(super) fn new_worker(
    remote_contexts: Arc<RemoteContexts>,
    sessions: Arc<SessionCache>,
    env: Arc<RuntimeEnv>,
) -> Worker {
    let session = move |mut context: WorkerQueryContext| {
        let remote_contexts = remote_contexts.clone();
        let sessions = sessions.clone();
        async move {
            let to_wire_error =
                |e: Error| DataFusionError::Execution(WireError::from_error(&e).encode());

            let query_headers =
                QueryHeaders::from_headers(&context.headers).map_err(to_wire_error)?;
            let query_ctx = remote_contexts
                .get_or_create(query_headers)
                .await
                .map_err(to_wire_error)?;
            let config = context.builder.config().take().unwrap_or_default();
            remote_session(sessions.stage_session(config), &query_ctx, &context.headers)
        }
    };

    Worker::from_session_builder(session).with_runtime_env(env)
}

/// Configures the session for a query that another node coordinates.
fn remote_session(
    session: SessionState,
    query_ctx: &Arc<QueryContext>,
    headers: &HeaderMap,
) -> Result<SessionState> {
    let passthrough_headers = QueryHeaders::from_headers(headers)
        .map_err(Error::into_datafusion)?
        .to_headers();
    let task_ctx = query_ctx.clone();
    let prepare_task = move |event: WorkerPlanRewriteEvent<'_>| {
        stage::prepare(event.plan, &task_ctx).map(WorkerPlanRewriteEventResponse::new)
    };
    let mut session = session
        .with_distributed_channel_resolver(PeerChannelResolver {
            query_ctx: query_ctx.clone(),
        })
        .with_distributed_user_codec(PlanCodec {
            query_ctx: query_ctx.clone(),
        })
        .with_distributed_passthrough_headers(passthrough_headers)?
        .with_distributed_worker_plan_rewrite_handler(prepare_task);
    query_ctx.attach_to(session.config_mut());
    Ok(session)
}

/// Replaces the physical plan in an `EXPLAIN` result with the plan as it would run across the
/// cluster. `explain` has been optimized.
pub(crate) async fn explain_distributed(
    runtime: &DistributedRuntime,
    query_ctx: &Arc<QueryContext>,
    session: &SessionState,
    explain: &Explain,
    local_plan: Arc<dyn ExecutionPlan>,
) -> std::result::Result<Arc<dyn ExecutionPlan>, Error> {
    let Some(explain_exec) = local_plan.downcast_ref::<ExplainExec>() else {
        return Ok(local_plan);
    };

    let planner = session.query_planner();
    let plan = planner.create_physical_plan(&explain.plan, session).await?;
    let shards = scanned_shards(&plan);
    query_ctx.resolve_placement(&shards).await;

    let text = match query_ctx.placement().execution_mode(&shards) {
        ExecutionMode::Local => return Ok(local_plan),
        ExecutionMode::Forward(node) => {
            format!(
                "forwarded to {}\n{}",
                node_label(&query_ctx.cluster, node),
                display_plan_ascii(plan.as_ref(), false)
            )
        }
        ExecutionMode::Distributed => {
            let (plan, _) = distribute_plan(
                runtime,
                query_ctx,
                session.clone(),
                plan,
                Some(&explain.plan),
                PlanPurpose::Explain,
            )
            .await?;
            display_plan_ascii(plan.as_ref(), false)
        }
    };

    let mut plans = explain_exec.stringified_plans().to_vec();
    plans.retain(|plan| plan.plan_type != PlanType::FinalPhysicalPlan);
    plans.push(StringifiedPlan::new(PlanType::FinalPhysicalPlan, text));
    Ok(Arc::new(ExplainExec::new(
        local_plan.schema(),
        plans,
        explain_exec.verbose(),
    )))
}

/// Adds the metrics of remote stages to the query's statistics, unless they take too long to
/// arrive.
pub(crate) async fn collect_remote_stats(plan: Arc<dyn ExecutionPlan>, query_ctx: &QueryContext) {
    let with_metrics =
        rewrite_distributed_plan_with_metrics(plan, DistributedMetricsFormat::PerTask);
    let timeout = if query_ctx.consistency == Consistency::Stale {
        STALE_METRICS_TIMEOUT
    } else {
        METRICS_TIMEOUT
    };
    let Ok(Ok(plan)) = tokio::time::timeout(timeout, with_metrics).await else {
        return;
    };

    let mut rows = 0;
    let mut lag = 0;
    let result = plan.apply_dyn(|operator| {
        for metric in operator.metrics().iter().flat_map(MetricsSet::iter) {
            match metric.value() {
                MetricValue::Count { name, count } if name == ROWS_SCANNED => rows += count.value(),
                MetricValue::Gauge { name, gauge } if name == LAG_MS => {
                    lag = lag.max(gauge.value())
                }
                _ => {}
            }
        }
        Ok(TreeNodeRecursion::Continue)
    });
    result.expect("the visitor is infallible");

    query_ctx
        .stats
        .rows_scanned
        .fetch_max(rows as u64, Ordering::Relaxed);
    query_ctx.record_remote_lag(Some(lag as u64));
}
