//! Reads the rows of a statement once, and keeps them for the passes that save and change them.

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::execution::SpillFile;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_plan::SpillManager;
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, SpillMetrics};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};

use super::layout::Layout;
use crate::Result;
use crate::commands::run::CommandContext;
use crate::commands::run::insert::source::SourceRows;
use crate::distributed::collect_remote_stats;
use crate::error::Error;
use crate::execution::output::PlanOutput;
use crate::runtime::context::QueryContext;
use crate::runtime::memory::results::detach;

/// Size of the staged rows from which further ones go to a spill file.
const MAX_MEMORY_BYTES: usize = 8 << 20;

/// A stream of batches.
pub(super) type Rows<'a> = BoxStream<'a, Result<RecordBatch>>;

/// Rows that can be read several times.
pub(super) struct StagedRows {
    pub count: u64,
    in_memory: Vec<RecordBatch>,
    spills: SpillManager,
    file: Option<Arc<dyn SpillFile>>,
}

impl StagedRows {
    /// Reads all `rows`, which have `layout`.
    pub(super) async fn collect(
        mut rows: Rows<'_>,
        layout: &Layout<'_>,
        session: &SessionState,
    ) -> Result<StagedRows> {
        let metrics = SpillMetrics::new(&ExecutionPlanMetricsSet::new(), 0);
        let runtime = session.runtime_env().clone();
        let spills = SpillManager::new(runtime, metrics, layout.schema.clone());

        let mut count = 0;
        let mut bytes = 0;
        let mut in_memory = Vec::new();
        let mut file = None;
        while let Some(batch) = rows.try_next().await? {
            count += batch.num_rows() as u64;
            if bytes < MAX_MEMORY_BYTES {
                let batch = detach(batch)?;
                bytes += batch.get_array_memory_size();
                in_memory.push(batch);
                continue;
            }
            let mut open = match file.take() {
                Some(open) => open,
                None => spills.create_in_progress_file("changed rows")?,
            };
            open.append_batch(&batch)?;
            file = Some(open);
        }

        let file = match file {
            Some(mut open) => open.finish()?,
            None => None,
        };
        Ok(StagedRows {
            count,
            in_memory,
            spills,
            file,
        })
    }

    /// Returns the rows in their original order.
    pub(super) fn read(&self) -> Result<Rows<'static>> {
        let in_memory = stream::iter(self.in_memory.clone()).map(Ok);
        let Some(file) = self.file.clone() else {
            return Ok(in_memory.boxed());
        };
        let spilled = self.spills.read_spill_as_stream(file, None)?;
        Ok(in_memory.chain(spilled.map_err(Error::from)).boxed())
    }
}

impl CommandContext<'_> {
    /// Starts the query `plan`, and returns its rows in large batches, none of which is empty.
    pub(super) async fn read_rows(
        &self,
        session: &SessionState,
        plan: LogicalPlan,
    ) -> Result<Rows<'static>> {
        let planning = self
            .execution
            .physical_plan(self.query_ctx, session.clone(), plan);
        let planned = Box::pin(planning).await?;
        let output = Box::pin(self.execution.start_plan(self.query_ctx, planned)).await?;
        Ok(into_rows(output, self.query_ctx.clone()))
    }

    /// Like [`read_rows`](Self::read_rows), for a query with the select list of `layout`.
    pub(super) async fn read_in_layout<'l>(
        &self,
        session: &SessionState,
        plan: LogicalPlan,
        layout: &'l Layout<'l>,
    ) -> Result<Rows<'l>> {
        let rows = self.read_rows(session, plan).await?;
        Ok(in_layout(rows, layout))
    }
}

fn into_rows(output: PlanOutput, query_ctx: Arc<QueryContext>) -> Rows<'static> {
    let source = SourceRows::new(output.stream);
    let state = (source, output.distributed_plan, query_ctx);
    let rows = stream::try_unfold(state, |(mut source, plan, query_ctx)| async move {
        while !source.is_exhausted() {
            let batch = source.next_batch().await?;
            if batch.num_rows() > 0 {
                return Ok(Some((batch, (source, plan, query_ctx))));
            }
        }

        drop(source);
        if let Some(plan) = plan {
            collect_remote_stats(plan, &query_ctx).await;
        }
        Ok::<_, Error>(None)
    });
    rows.boxed()
}

fn in_layout<'l>(rows: Rows<'static>, layout: &'l Layout<'l>) -> Rows<'l> {
    let convert = move |batch: Result<RecordBatch>| -> Result<RecordBatch> {
        let batch = batch?;
        Ok(layout.to_batch(batch.columns(), batch.num_rows())?)
    };
    rows.map(convert).boxed()
}
