//! Cuts a plan into stages over several nodes.
//!
//! Every scan asks for as many tasks as the query has nodes, and task `i` of such a stage runs on node `i`: so a scan's
//! variant `i` has the shards that node `i` leads, padded with empty partitions because all variants must have as many. A
//! stage that got another number of tasks has scans that read from afar. The nodes are those of the query's
//! placement, the same when the plan is made and when it runs.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use datafusion::catalog::Session;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::context::QueryPlanner;
use datafusion::execution::memory_pool::MemoryPool;
use datafusion::execution::runtime_env::RuntimeEnv;
use datafusion::execution::session_state::{SessionState, SessionStateBuilder};
use datafusion::logical_expr::{Explain, LogicalPlan, LogicalPlanBuilder, PlanType, StringifiedPlan};
use datafusion::physical_plan::explain::ExplainExec;
use datafusion::physical_plan::limit::GlobalLimitExec;
use datafusion::physical_plan::metrics::{MetricValue, MetricsSet};
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, ReplaceChildrenOptions};
use datafusion_distributed::{
    DesiredTaskCountEvent, DesiredTaskCountEventResponse, DistributedCodec, DistributedExec, DistributedExt, DistributedLeafExec,
    DistributedMetricsFormat, NetworkBoundary, NetworkBoundaryExt, NetworkCoalesceExec, NetworkShuffleExec, RouteTasksEvent,
    RouteTasksEventResponse, ScaleUpLeafNodeEvent, ScaleUpLeafNodeEventResponse, SessionStateBuilderExt, Stage, Worker,
    WorkerPlanRewriteEvent, WorkerPlanRewriteEventResponse, WorkerQueryContext, display_plan_ascii, rewrite_distributed_plan_with_metrics,
};
use datafusion_proto::bytes::physical_plan_to_bytes_with_proto_converter;
use datafusion_proto::physical_plan::DeduplicatingProtoConverter;
use http::HeaderMap;
use model::{NodeId, ShardId};

use crate::distribute::calls::name_of;
use crate::distribute::channels::{Channels, Urls, url};
use crate::distribute::head::Head;
use crate::distribute::leaf::Codec;
use crate::distribute::{Course, gather, placement, stage};
use crate::engine::{Consistency, Inner, Shortcuts};
use crate::error::Error;
use crate::error::told::Told;
use crate::scope::Scope;
use crate::shard_scan::{LAG_MS, ROWS_SCANNED, ScanParts, ShardScanExec};

/// How long the end of an answer waits for other nodes' figures; longer where they say how old the answer is.
const FIGURES_PATIENCE: Duration = Duration::from_millis(200);
const LAG_PATIENCE: Duration = Duration::from_secs(2);
/// Bytes that may have arrived from one node's stage and not been used yet.
const WAITING_BYTES: usize = 16 << 20;
/// Rows that a step which is sent may skip, or want at most. Of a larger number most send the lower 32 bits only, and would be content
/// with a few rows (datafusion-physical-plan 55.2, `try_to_proto`).
const MAX_COUNTED_ROWS: usize = u32::MAX as usize;
/// Up to so many nodes, groups come together where the query was asked: a second round of stages costs more than it saves
/// (docs/decisions/0006-queries-over-nodes.md). Of more they do below window functions, which cannot be sent.
const FEW_NODES: usize = 3;

/// What a plan is cut for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Run,
    /// Its stages stay in sight.
    Show,
}

/// A plan for several nodes, and the session that it runs in; the plan itself if it has a step that cannot travel. `logical`: what it
/// was made of, if it may be made anew.
pub(crate) async fn spread(
    engine: &Inner,
    scope: &Arc<Scope>,
    session: SessionState,
    plan: Arc<dyn ExecutionPlan>,
    logical: Option<&LogicalPlan>,
    purpose: Purpose,
) -> std::result::Result<(Arc<dyn ExecutionPlan>, SessionState), Error> {
    let (cut, state) = cut(engine, scope, session.clone(), plan.clone()).await?;
    let mut refused = travels(&cut, &state).and_then(|()| sends_windows(&cut));
    if refused.is_ok() {
        match (mixes_without_order(&cut), logical) {
            (Ok(()), _) => return Ok((on_its_way(engine, scope, cut, &plan, purpose).await?, state)),
            (Err(e), None) => refused = Err(e),
            (Err(_), Some(logical)) => {
                // The same without the order that its scans have: on one node it saves a sort or a hash table, between nodes it is lost.
                let declared = scope.declares_order.swap(false, Ordering::Relaxed);
                let unordered = session.create_physical_plan(logical).await;
                scope.declares_order.store(declared, Ordering::Relaxed);
                let (cut, state) = self::cut(engine, scope, session.clone(), unordered?).await?;
                refused = travels(&cut, &state).and_then(|()| sends_windows(&cut)).and_then(|()| mixes_without_order(&cut));
                if refused.is_ok() {
                    return Ok((on_its_way(engine, scope, cut, &plan, purpose).await?, state));
                }
            }
        }
    }
    if let Err(e) = refused {
        tracing::debug!(error = %e, "the plan cannot travel; its shards are read from afar");
    }
    Ok((plan, session))
}

/// The stages that were cut of `whole`, on the shortest way that they can take.
async fn on_its_way(
    engine: &Inner,
    scope: &Arc<Scope>,
    cut: Arc<dyn ExecutionPlan>,
    whole: &Arc<dyn ExecutionPlan>,
    purpose: Purpose,
) -> Result<Arc<dyn ExecutionPlan>> {
    if scope.shortcuts == Shortcuts::Off {
        return Ok(cut);
    }
    let nodes = scope.placement().nodes_of(&placement::shards_of(whole));
    match gather::one_partition_a_node(&cut, nodes.len())? {
        Some(gathering) if purpose == Purpose::Run && engine.able.are_all(scope, &nodes).await => {
            gather::in_one_request(gathering, &nodes, scope)
        }
        gathering => Ok(gathering.unwrap_or(cut)),
    }
}

/// A plan in stages, and the session that it runs in.
async fn cut(
    engine: &Inner,
    scope: &Arc<Scope>,
    mut session: SessionState,
    plan: Arc<dyn ExecutionPlan>,
) -> std::result::Result<(Arc<dyn ExecutionPlan>, SessionState), Error> {
    let nodes: Arc<[NodeId]> = scope.placement().nodes_of(&placement::shards_of(&plan)).into();
    let me = scope.placement().me();
    let tasks = nodes.len();
    let desired =
        move |event: DesiredTaskCountEvent<'_>| event.plan.is::<ShardScanExec>().then(|| Ok(DesiredTaskCountEventResponse::desired(tasks)));
    let pinned = {
        let (nodes, scope) = (nodes.clone(), scope.clone());
        move |event: ScaleUpLeafNodeEvent<'_>| {
            let scan = event.plan.downcast_ref::<ShardScanExec>()?;
            Some(pin(scan, event.task_count, &nodes, &scope).map(ScaleUpLeafNodeEventResponse::new))
        }
    };
    let routed = {
        let nodes = nodes.clone();
        move |event: RouteTasksEvent<'_>| {
            let to = match event.task_count {
                1 => vec![me],
                n => nodes[..n.min(nodes.len())].to_vec(),
            };
            Some(Ok(RouteTasksEventResponse::new(to.into_iter().map(url).collect())))
        }
    };
    let local = engine.worker.to_local_worker_context(url(me));
    // Without functions: registering all of them takes longer than cutting the plan.
    let mut planning = SessionStateBuilder::new()
        .with_config(session.config().clone())
        .with_runtime_env(session.runtime_env().clone())
        .with_query_planner(Arc::new(Made(plan.clone())))
        .with_distributed_planner()
        .with_distributed_worker_resolver(Urls(nodes))
        .with_distributed_channel_resolver(Channels { scope: scope.clone() })
        .with_distributed_user_codec(Codec { scope: scope.clone() })
        .with_distributed_desired_task_count_handler(desired)
        .with_distributed_scale_up_leaf_node_handler(pinned)
        .with_distributed_route_tasks_handler(routed)
        .with_distributed_passthrough_headers(Head::of(scope).headers())?
        .with_distributed_children_isolator_unions(false)?
        .with_distributed_worker_connection_buffer_budget_bytes(WAITING_BYTES)?
        .with_distributed_local_worker_context(local);
    if tasks <= FEW_NODES || plan.exists(is_window)? {
        // After each step that makes rows fewer (a filter, an aggregate on the way to its groups) there are so many times fewer tasks.
        planning = planning.with_distributed_cardinality_effect_task_scale_factor(tasks.max(1) as f64)?;
    }
    let planning = planning.build();
    engine.visits.host(scope);
    // The planner gives what is made already, whatever the logical plan is.
    let logical = LogicalPlanBuilder::empty(false).build()?;
    let cut = planning.query_planner().create_physical_plan(&logical, &planning).await?;
    *session.config_mut() = planning.config().clone();
    Ok((merged_before_sent(cut)?, session))
}

/// Has each node merge its sorted rows before it sends them, so that they are one partition. All partitions of a node's stage come in
/// one stream, which is read only while less than [`WAITING_BYTES`] of them wait: once some have filled that, a merge that wants the
/// next row of another waits for ever. Other steps take rows of any partition as they come; where they come from a shuffle, a sort
/// below the merge takes in all of them first.
fn merged_before_sent(cut: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    let merged = cut.transform_up(|step| {
        let Some(merge) = step.downcast_ref::<SortPreservingMergeExec>() else { return Ok(Transformed::no(step)) };
        let Some(boundary) = merge.input().downcast_ref::<NetworkCoalesceExec>() else { return Ok(Transformed::no(step)) };
        let Stage::Local(mut stage) = boundary.input_stage().clone() else { return Ok(Transformed::no(step)) };
        let merge_of = |input: Arc<dyn ExecutionPlan>| {
            step.clone().replace_children(vec![input], ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute))
        };
        stage.plan = merge_of(stage.plan)?;
        let boundary = NetworkCoalesceExec::try_new(stage.plan.clone(), stage.tasks, 1)?;
        merge_of(boundary.with_input_stage(Stage::Local(stage))?).map(Transformed::yes)
    })?;
    Ok(merged.data)
}

/// The stages of a plan that was cut, which stand below an EXPLAIN ANALYZE; `None`: it was not.
fn stages_of(plan: &Arc<dyn ExecutionPlan>) -> Option<&Arc<dyn ExecutionPlan>> {
    match plan.is::<DistributedExec>() {
        true => plan.children().into_iter().next(),
        false => plan.children().into_iter().find_map(stages_of),
    }
}

/// Whether all of a plan can be sent. Without this it would be found out by a peer that waits for its stage in vain.
fn travels(plan: &Arc<dyn ExecutionPlan>, session: &SessionState) -> Result<()> {
    let Some(stages) = stages_of(plan) else { return Ok(()) };
    let counts_beyond = |step: &Arc<dyn ExecutionPlan>| {
        let skipped = step.downcast_ref::<GlobalLimitExec>().map_or(0, GlobalLimitExec::skip);
        Ok(step.fetch().unwrap_or(0).max(skipped) > MAX_COUNTED_ROWS)
    };
    if stages.exists(counts_beyond)? {
        return Err(DataFusionError::NotImplemented("a limit of the plan is too large to be sent".to_owned()));
    }
    let codec = DistributedCodec::new_combined_with_user(session.config());
    physical_plan_to_bytes_with_proto_converter(stage::task(stages, 0)?, &codec, &DeduplicatingProtoConverter::default()).map(|_| ())
}

/// Refuses a plan in which rows of several nodes are mixed by their hash and said to be in order all the same: an aggregate
/// above would give the same group several times. A step keeps the order of what it hashes where that comes from one
/// partition, and a shuffle claims it although it mixes what several nodes send.
fn mixes_without_order(plan: &Arc<dyn ExecutionPlan>) -> Result<()> {
    let Some(stages) = stages_of(plan) else { return Ok(()) };
    let claims = |step: &Arc<dyn ExecutionPlan>| Ok(step.is::<NetworkShuffleExec>() && step.properties().output_ordering().is_some());
    match stages.exists(claims)? {
        true => Err(DataFusionError::Internal("a shuffle of the plan claims an order".to_owned())),
        false => Ok(()),
    }
}

/// Refuses a plan that has window functions in a stage that is sent. Of these only the names arrive: not that one was
/// reversed, nor its FILTER, nor IGNORE NULLS; and a stage that is read has forgotten which columns a filter makes constant,
/// on which the order of a window may rest (datafusion-proto 55.2, `to_proto.rs`). Above all that is sent they are as planned.
fn sends_windows(plan: &Arc<dyn ExecutionPlan>) -> Result<()> {
    let Some(stages) = stages_of(plan) else { return Ok(()) };
    let sends = |step: &Arc<dyn ExecutionPlan>| Ok(step.is_network_boundary() && step.exists(is_window)?);
    match stages.exists(sends)? {
        true => Err(DataFusionError::Internal("a stage of the plan has a window function".to_owned())),
        false => Ok(()),
    }
}

fn is_window(step: &Arc<dyn ExecutionPlan>) -> Result<bool> {
    Ok(step.is::<WindowAggExec>() || step.is::<BoundedWindowAggExec>())
}

/// The scan for so many tasks.
fn pin(scan: &ShardScanExec, tasks: usize, nodes: &[NodeId], scope: &Scope) -> Result<Arc<dyn ExecutionPlan>> {
    let parts = scan.parts();
    let readable: Vec<ShardId> = parts.shards.iter().copied().filter(|shard| scope.placement().node_of(*shard).is_some()).collect();
    let task_of = |at: usize, shard: ShardId| match tasks == nodes.len() {
        true => scope.placement().node_of(shard).and_then(|node| nodes.iter().position(|n| *n == node)).unwrap_or(0),
        false => at % tasks,
    };
    let mut shards: Vec<Vec<ShardId>> = vec![Vec::new(); tasks];
    readable.iter().enumerate().for_each(|(at, shard)| shards[task_of(at, *shard)].push(*shard));
    // Two at least: see `mixes_without_order`.
    let partitions = shards.iter().map(Vec::len).max().unwrap_or(0).max(2);
    let variant = |shards: Vec<ShardId>| {
        let nodes = shards.iter().filter_map(|shard| Some((*shard, scope.placement().node_of(*shard)?))).collect();
        let parts = ScanParts { shards, partitions, nodes, rows: Vec::new(), ..parts.clone() };
        Arc::new(ShardScanExec::of(parts, scope.cluster.clone())) as Arc<dyn ExecutionPlan>
    };
    let mut variants: Vec<Arc<dyn ExecutionPlan>> = shards.into_iter().map(variant).collect();
    match variants.len() {
        1 => Ok(variants.swap_remove(0)),
        _ => Ok(Arc::new(DistributedLeafExec::try_new(Arc::new(scan.clone()), variants)?)),
    }
}

/// The "planner" of a plan that is made already.
#[derive(Debug)]
struct Made(Arc<dyn ExecutionPlan>);

#[async_trait]
impl QueryPlanner for Made {
    async fn create_physical_plan(&self, _logical: &LogicalPlan, _session: &dyn Session) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(self.0.clone())
    }
}

/// What runs stages for others: plans are decoded in the scope of their query, and run only if all their steps may.
pub(crate) fn worker(engine: Weak<Inner>, env: Arc<RuntimeEnv>) -> Worker {
    let pool = env.memory_pool.clone();
    let session = move |mut context: WorkerQueryContext| {
        let (engine, pool) = (engine.clone(), pool.clone());
        async move {
            let engine = engine.upgrade().ok_or_else(|| Error::ShuttingDown.inside())?;
            let told = |e: Error| DataFusionError::Execution(Told::of(&e).text());
            let head = Head::read(&context.headers).map_err(told)?;
            let scope = engine.visits.enter(&engine, head).await.map_err(told)?;
            let config = context.builder.config().take().unwrap_or_default();
            visiting(engine.sessions.of_stage(config), &scope, &context.headers, pool)
        }
    };
    Worker::from_session_builder(session).with_runtime_env(env)
}

/// The session of a query that another node coordinates.
fn visiting(session: SessionState, scope: &Arc<Scope>, headers: &HeaderMap, pool: Arc<dyn MemoryPool>) -> Result<SessionState> {
    let passed = Head::read(headers).map_err(Error::inside)?.headers();
    let here = scope.clone();
    let ready = move |event: WorkerPlanRewriteEvent<'_>| stage::ready(event.plan, &here, &pool).map(WorkerPlanRewriteEventResponse::new);
    let mut session = session
        .with_distributed_channel_resolver(Channels { scope: scope.clone() })
        .with_distributed_user_codec(Codec { scope: scope.clone() })
        .with_distributed_passthrough_headers(passed)?
        .with_distributed_worker_plan_rewrite_handler(ready);
    scope.put_into(session.config_mut());
    Ok(session)
}

/// An EXPLAIN whose plan says how it runs over the nodes.
pub(crate) async fn explained(
    engine: &Inner,
    scope: &Arc<Scope>,
    session: &SessionState,
    explain: &Explain,
    made: Arc<dyn ExecutionPlan>,
) -> std::result::Result<Arc<dyn ExecutionPlan>, Error> {
    let Some(shown) = made.downcast_ref::<ExplainExec>() else { return Ok(made) };
    let plan = session.create_physical_plan(&explain.plan).await?;
    let shards = placement::shards_of(&plan);
    scope.find(&shards).await;
    let text = match scope.placement().course(&shards) {
        Course::Here => return Ok(made),
        Course::There(node) => format!("sent whole to {}\n{}", name_of(&scope.cluster, node), display_plan_ascii(plan.as_ref(), false)),
        Course::Spread => {
            let (plan, _) = spread(engine, scope, session.clone(), plan, Some(&explain.plan), Purpose::Show).await?;
            display_plan_ascii(plan.as_ref(), false)
        }
    };
    let mut plans = shown.stringified_plans().to_vec();
    plans.retain(|plan| plan.plan_type != PlanType::FinalPhysicalPlan);
    plans.push(StringifiedPlan::new(PlanType::FinalPhysicalPlan, text));
    Ok(Arc::new(ExplainExec::new(made.schema(), plans, shown.verbose())))
}

/// Adds what other nodes have counted to the query's figures, if they tell it soon.
pub(crate) async fn gathered(plan: Arc<dyn ExecutionPlan>, scope: &Scope) {
    let told = rewrite_distributed_plan_with_metrics(plan, DistributedMetricsFormat::PerTask);
    let patience = if scope.consistency == Consistency::Stale { LAG_PATIENCE } else { FIGURES_PATIENCE };
    let Ok(Ok(plan)) = tokio::time::timeout(patience, told).await else { return };
    let (mut rows, mut lag) = (0, 0);
    let seen = plan.apply(|step| {
        for metric in step.metrics().iter().flat_map(MetricsSet::iter) {
            match metric.value() {
                MetricValue::Count { name, count } if name == ROWS_SCANNED => rows += count.value(),
                MetricValue::Gauge { name, gauge } if name == LAG_MS => lag = lag.max(gauge.value()),
                _ => {}
            }
        }
        Ok(TreeNodeRecursion::Continue)
    });
    seen.expect("nothing fails here");
    scope.figures.rows_scanned.fetch_max(rows as u64, Ordering::Relaxed);
    scope.lag_told(Some(lag as u64));
}
