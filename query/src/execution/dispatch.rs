//! Chooses where a physical plan runs, and starts it on this node or across the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_plan::{ExecutionPlan, execute_stream};
use model::ShardId;

use super::output::PlanOutput;
use super::planner::PlannedQuery;
use super::{ExecutionScope, QueryExecution};
use crate::Result;
use crate::distributed::{PlanPurpose, distribute_plan, fail_on_plan_rejection};
use crate::error::Error;
use crate::options::PartialResults;
use crate::planning::batch_limits;
use crate::planning::optimizer::local_plan::optimize_local_plan;
use crate::planning::optimizer::sized_repartition::size_repartitions;
use crate::runtime::context::QueryContext;
use crate::runtime::context::placement::ExecutionMode;
use crate::scan::plan_util::scanned_shards;

impl QueryExecution {
    /// Chooses the execution mode for a plan that reads `shards`.
    pub(super) async fn execution_mode(
        &self,
        query_ctx: &QueryContext,
        shards: &BTreeSet<ShardId>,
    ) -> Result<ExecutionMode> {
        query_ctx.resolve_placement(shards).await;
        let placement = query_ctx.placement();
        for &shard in shards
            .iter()
            .filter(|shard| placement.node_of(**shard).is_none())
        {
            match query_ctx.partial {
                PartialResults::Allow => query_ctx.skip_shard(shard)?,
                PartialResults::Reject => return Err(cluster::Error::NoLeader { shard }.into()),
            }
        }

        let mode = placement.execution_mode(shards);
        match (self.execution_scope, mode) {
            (ExecutionScope::Cluster, _) | (_, ExecutionMode::Local) => Ok(mode),
            (ExecutionScope::Local, _) => {
                let shard = shards
                    .iter()
                    .find(|shard| placement.node_of(**shard) != Some(placement.local_node()))
                    .copied()
                    .unwrap_or(ShardId(0));
                Err(Error::ShardMoved {
                    shard,
                    reason: format!(
                        "shard {shard} is not led by the node that the query was forwarded to"
                    ),
                })
            }
        }
    }

    /// Executes the query inside a command, which is never forwarded.
    pub(crate) async fn start_plan(
        &self,
        query_ctx: &Arc<QueryContext>,
        plan: PlannedQuery,
    ) -> Result<PlanOutput> {
        let shards = scanned_shards(&plan.physical);
        let mode = self.execution_mode(query_ctx, &shards).await?;
        let (logical, session) = plan.source.unzip();
        let logical = logical.as_ref();
        self.run_plan(query_ctx, session, plan.physical, logical, &shards, mode)
            .await
    }

    /// Executes a plan that this node coordinates.
    pub(super) async fn run_plan(
        &self,
        query_ctx: &Arc<QueryContext>,
        session: Option<SessionState>,
        plan: Arc<dyn ExecutionPlan>,
        logical_plan: Option<&LogicalPlan>,
        shards: &BTreeSet<ShardId>,
        mode: ExecutionMode,
    ) -> Result<PlanOutput> {
        let with_limits = |plan| {
            let plan = optimize_local_plan(plan, query_ctx.optimizations)?;
            let plan = size_repartitions(plan, query_ctx.optimizations)?;
            batch_limits::apply_batch_limits(plan, query_ctx.batch_rows)
        };
        match mode {
            ExecutionMode::Distributed => {
                let session = session.unwrap_or_else(|| self.new_session(query_ctx));
                let (plan, session) = Box::pin(distribute_plan(
                    &self.executor.distributed,
                    query_ctx,
                    session,
                    plan,
                    logical_plan,
                    PlanPurpose::Execute,
                ))
                .await?;

                let context = session.task_ctx();
                let plan = with_limits(plan)?;

                query_ctx.expect_remote_lag();
                shards
                    .iter()
                    .for_each(|shard| query_ctx.record_shard_read(*shard));
                Ok(PlanOutput {
                    stream: fail_on_plan_rejection(
                        execute_stream(plan.clone(), context)?,
                        query_ctx.clone(),
                    ),
                    distributed_plan: Some(plan),
                })
            }
            // Remote shards are scanned over RPC.
            ExecutionMode::Local | ExecutionMode::Forward(_) => {
                // A cached plan already contains its functions.
                let context = session.map_or_else(
                    || self.executor.sessions.execution_context(query_ctx),
                    |session| session.task_ctx(),
                );
                Ok(execute_stream(with_limits(plan)?, context)?.into())
            }
        }
    }
}
