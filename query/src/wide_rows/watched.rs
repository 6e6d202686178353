//! A step whose rows are looked at on their way to the next. To whoever asks it is the step itself, and as that it travels to other nodes.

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
    ChildrenPropertiesMode, DisplayAs, DisplayFormatType, ExecutionPlan, PlanProperties, ReplaceChildrenOptions,
};
use futures::{StreamExt, stream};

use crate::error::Error;
use crate::scope::Scope;

/// What is done with the rows of a step.
pub(super) trait Watch: fmt::Debug + Send + Sync + 'static {
    /// The rows that go on.
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream>;

    /// What takes its place when a recursion runs the step again, if it cannot stay.
    fn anew(&self) -> Option<Arc<dyn Watch>> {
        None
    }
}

/// The step, with its rows watched.
pub(super) fn watched(step: Arc<dyn ExecutionPlan>, watch: impl Watch) -> Arc<dyn ExecutionPlan> {
    watched_by(step, Arc::new(watch))
}

/// The step, with the rows of all its inputs watched.
pub(super) fn with_inputs(step: Arc<dyn ExecutionPlan>, watch: impl Watch) -> Result<Arc<dyn ExecutionPlan>> {
    let watch: Arc<dyn Watch> = Arc::new(watch);
    let inputs = step.children().into_iter().map(|input| watched_by(input.clone(), watch.clone())).collect();
    step.replace_children(inputs, ReplaceChildrenOptions::new(ChildrenPropertiesMode::Keep))
}

fn watched_by(inner: Arc<dyn ExecutionPlan>, watch: Arc<dyn Watch>) -> Arc<dyn ExecutionPlan> {
    Arc::new(Watched { inner, watch })
}

/// One partition of a step, about to begin.
pub(super) struct Run<'a> {
    step: &'a dyn ExecutionPlan,
    pub partition: usize,
    pub context: Arc<TaskContext>,
    pub scope: Arc<Scope>,
}

impl Run<'_> {
    /// Rows of a full batch.
    pub(super) fn batch_rows(&self) -> usize {
        self.context.session_config().batch_size()
    }

    /// Its rows as they are.
    pub(super) fn begin(self) -> Result<SendableRecordBatchStream> {
        self.step.execute(self.partition, self.context)
    }

    /// What `pass` makes of each of its batches. Before one of these goes on, the query must be allowed to.
    pub(super) fn passed(
        self,
        mut pass: impl FnMut(RecordBatch) -> std::result::Result<Vec<RecordBatch>, Error> + Send + 'static,
    ) -> Result<SendableRecordBatchStream> {
        let (schema, scope, query) = (self.step.schema(), self.scope.clone(), self.scope.clone());
        let rows = self.begin()?.flat_map(move |batch| {
            let passed = batch.and_then(|batch| pass(batch).map_err(|e| scope.fail(e)));
            let (batches, failed) = passed.map_or_else(|e| (Vec::new(), Some(Err(e))), |batches| (batches, None));
            stream::iter(batches.into_iter().map(Ok).chain(failed))
        });
        let rows = rows.map(move |batch| batch.and_then(|batch| query.stop.check().map(|()| batch).map_err(|e| query.fail(e))));
        // Whoever reads may be content with batch after batch, of which each took long.
        Ok(make_cooperative(Box::pin(RecordBatchStreamAdapter::new(schema, rows))))
    }
}

/// A batch in batches of no more than so many rows.
pub(super) fn sliced(batch: &RecordBatch, rows: usize) -> Vec<RecordBatch> {
    (0..batch.num_rows()).step_by(rows).map(|start| batch.slice(start, rows.min(batch.num_rows() - start))).collect()
}

/// Rows, each batch changed.
pub(super) fn mapped(
    rows: SendableRecordBatchStream,
    change: impl Fn(RecordBatch) -> Result<RecordBatch> + Send + 'static,
) -> SendableRecordBatchStream {
    Box::pin(RecordBatchStreamAdapter::new(rows.schema(), rows.map(move |batch| change(batch?))))
}

#[derive(Debug)]
struct Watched {
    inner: Arc<dyn ExecutionPlan>,
    watch: Arc<dyn Watch>,
}

impl DisplayAs for Watched {
    fn fmt_as(&self, kind: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt_as(kind, f)
    }
}

impl ExecutionPlan for Watched {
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

    fn apply_expressions(&self, f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>) -> Result<TreeNodeRecursion> {
        self.inner.apply_expressions(f)
    }

    fn replace_children(
        self: Arc<Self>,
        children: Vec<Arc<dyn ExecutionPlan>>,
        options: ReplaceChildrenOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(watched_by(self.inner.clone().replace_children(children, options)?, self.watch.clone()))
    }

    #[allow(deprecated)] // The trait still demands it; DataFusion calls `replace_children`.
    fn with_new_children(self: Arc<Self>, children: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
        self.replace_children(children, ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute))
    }

    fn reset_state(self: Arc<Self>) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(watched_by(self.inner.clone().reset_state()?, self.watch.anew().unwrap_or_else(|| self.watch.clone())))
    }

    /// The rows of a recursive query come this way.
    fn with_new_state(&self, state: Arc<dyn Any + Send + Sync>) -> Option<Arc<dyn ExecutionPlan>> {
        Some(watched_by(self.inner.with_new_state(state)?, self.watch.clone()))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        self.inner.metrics()
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let scope = Scope::of(context.session_config())?;
        self.watch.rows(Run { step: self.inner.as_ref(), partition, context, scope })
    }
}
