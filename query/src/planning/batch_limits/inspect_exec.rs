//! A transparent wrapper that intercepts the output of an operator. Downcasts, `EXPLAIN` and plan
//! serialization all see the wrapped operator.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::common::Result;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::coop::make_cooperative;
use datafusion::physical_plan::metrics::MetricsSet;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, DisplayAs, DisplayFormatType, ExecutionPlan, PlanProperties,
    ReplaceChildrenOptions,
};
use futures::{StreamExt, stream};

use crate::error::Error;
use crate::runtime::context::QueryContext;

/// Intercepts the execution of an operator.
pub(crate) trait BatchInspector: fmt::Debug + Send + Sync + 'static {
    /// Executes one partition and returns the stream to pass on.
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream>;

    /// Returns a replacement to use when a recursive query resets the operator, or `None` to keep
    /// this one.
    fn reset(&self) -> Option<Arc<dyn BatchInspector>> {
        None
    }
}

/// Attaches an inspector to the output of an operator.
pub(crate) fn inspect_output(
    operator: Arc<dyn ExecutionPlan>,
    inspector: impl BatchInspector,
) -> Arc<dyn ExecutionPlan> {
    wrap(operator, Arc::new(inspector))
}

/// Attaches an inspector to each input of an operator.
pub(crate) fn inspect_inputs(
    operator: Arc<dyn ExecutionPlan>,
    inspector: impl BatchInspector,
) -> Result<Arc<dyn ExecutionPlan>> {
    let inspector: Arc<dyn BatchInspector> = Arc::new(inspector);
    let inputs = operator
        .children()
        .into_iter()
        .map(|input| wrap(input.clone(), inspector.clone()))
        .collect();
    operator.replace_children(
        inputs,
        ReplaceChildrenOptions::new(ChildrenPropertiesMode::Keep),
    )
}

fn wrap(
    inner: Arc<dyn ExecutionPlan>,
    inspector: Arc<dyn BatchInspector>,
) -> Arc<dyn ExecutionPlan> {
    Arc::new(InspectExec { inner, inspector })
}

/// One partition of an operator that is about to be executed.
pub(crate) struct PartitionExecution<'a> {
    operator: &'a dyn ExecutionPlan,
    pub partition: usize,
    pub context: Arc<TaskContext>,
    pub query_ctx: Arc<QueryContext>,
}

impl PartitionExecution<'_> {
    /// Returns the configured batch size in rows.
    pub(crate) fn batch_rows(&self) -> usize {
        self.context.session_config().batch_size()
    }

    /// Executes the partition without changing its output.
    pub(crate) fn execute(self) -> Result<SendableRecordBatchStream> {
        self.operator.execute(self.partition, self.context)
    }

    /// Executes the partition and replaces each batch with the result of `transform`. Checks for
    /// cancellation before emitting each batch.
    pub(crate) fn execute_with(
        self,
        mut transform: impl FnMut(RecordBatch) -> std::result::Result<Vec<RecordBatch>, Error>
        + Send
        + 'static,
    ) -> Result<SendableRecordBatchStream> {
        let schema = self.operator.schema();
        let query_ctx = self.query_ctx.clone();
        let cancel_ctx = self.query_ctx.clone();
        let batch_stream = self.execute()?.flat_map(move |batch| {
            let result =
                batch.and_then(|batch| transform(batch).map_err(|e| query_ctx.wrap_error(e)));
            let (batches, error) =
                result.map_or_else(|e| (Vec::new(), Some(Err(e))), |batches| (batches, None));
            stream::iter(batches.into_iter().map(Ok).chain(error))
        });

        let batch_stream = batch_stream.map(move |batch| {
            batch.and_then(|batch| {
                cancel_ctx
                    .cancellation
                    .check()
                    .map(|()| batch)
                    .map_err(|e| cancel_ctx.wrap_error(e.into()))
            })
        });

        // The consumer may process many slow batches without ever yielding.
        Ok(make_cooperative(Box::pin(RecordBatchStreamAdapter::new(
            schema,
            batch_stream,
        ))))
    }
}

/// Splits a batch into slices of at most `rows` rows.
pub(crate) fn slice_batch(batch: &RecordBatch, rows: usize) -> Vec<RecordBatch> {
    (0..batch.num_rows())
        .step_by(rows)
        .map(|start| batch.slice(start, rows.min(batch.num_rows() - start)))
        .collect()
}

/// Applies `transform` to each batch of a stream.
pub(crate) fn map_batches(
    input: SendableRecordBatchStream,
    transform: impl Fn(RecordBatch) -> Result<RecordBatch> + Send + 'static,
) -> SendableRecordBatchStream {
    Box::pin(RecordBatchStreamAdapter::new(
        input.schema(),
        input.map(move |batch| transform(batch?)),
    ))
}

#[derive(Debug)]
struct InspectExec {
    inner: Arc<dyn ExecutionPlan>,
    inspector: Arc<dyn BatchInspector>,
}

impl DisplayAs for InspectExec {
    fn fmt_as(&self, format: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt_as(format, f)
    }
}

impl ExecutionPlan for InspectExec {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn downcast_delegate(&self) -> Option<&dyn ExecutionPlan> {
        Some(self.inner.as_ref())
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        self.inner.properties()
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        self.inner.children()
    }

    fn apply_expressions(
        &self,
        f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        self.inner.apply_expressions(f)
    }

    fn replace_children(
        self: Arc<Self>,
        children: Vec<Arc<dyn ExecutionPlan>>,
        options: ReplaceChildrenOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(wrap(
            self.inner.clone().replace_children(children, options)?,
            self.inspector.clone(),
        ))
    }

    #[allow(deprecated)] // Still required by the trait; DataFusion calls `replace_children`.
    fn with_new_children(
        self: Arc<Self>,
        children: Vec<Arc<dyn ExecutionPlan>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        self.replace_children(
            children,
            ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute),
        )
    }

    fn reset_state(self: Arc<Self>) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(wrap(
            self.inner.clone().reset_state()?,
            self.inspector
                .reset()
                .unwrap_or_else(|| self.inspector.clone()),
        ))
    }

    /// Recursive queries supply their work table through this method.
    fn with_new_state(&self, state: Arc<dyn Any + Send + Sync>) -> Option<Arc<dyn ExecutionPlan>> {
        Some(wrap(
            self.inner.with_new_state(state)?,
            self.inspector.clone(),
        ))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        self.inner.metrics()
    }

    fn execute(
        &self,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let query_ctx = QueryContext::from_config(context.session_config())?;
        self.inspector.execute(PartitionExecution {
            operator: self.inner.as_ref(),
            partition,
            context,
            query_ctx,
        })
    }
}
