//! The input of an aggregate by runs.
//!
//! The projections above a scan, and the filters that it does not evaluate itself, are evaluated here.
//! The scan can thus return tags as runs, and a key stays recognizable as a function of tags or of
//! the calendar even if DataFusion has moved a part of it into a projection.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::arrow::array::{RecordBatch, RecordBatchOptions};
use datafusion::arrow::datatypes::{DataType, Schema, SchemaRef};
use datafusion::common::cast::as_boolean_array;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DataFusionError, HashMap, Result};
use datafusion::execution::TaskContext;
use datafusion::logical_expr::ColumnarValue;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_expr_common::physical_expr::is_volatile;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::coop::{CooperativeExec, cooperative};
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use sql::session_zone::INSTANT;
use sql::walk::WalkTree;
use storage::{RunColumns, ScanColumn};

use super::encoded_runs::RunBatch;
use super::expressions::{Expression, InputColumns, RunExpr};
use crate::planning::batch_limits::split_batch;
use crate::planning::optimizer::substitute::Plan;
use crate::runtime::context::QueryContext;
use crate::scan::exec::ShardScanExec;

/// Maximum number of nodes of a projection that is substituted into its uses. Without a limit, each
/// projection of a chain could double their size.
const MAX_SUBSTITUTED_NODES: usize = 64;

/// The batches of an operator, which may have columns of runs.
pub(super) type Batches = BoxStream<'static, Result<RecordBatch>>;

/// An operator that is executed, and the steps that lead from its batches to the aggregate's input.
pub(super) struct RunInput {
    source: Plan,
    /// Whether `source` is a scan, which is then read directly.
    accepts_runs: bool,
    steps: Vec<Step>,
    /// The columns of `source`, followed by those that the steps compute.
    columns: InputColumns,
    /// Whether a step reads more of the time than its day.
    reads_time_of_day: bool,
    /// The input columns of the aggregate, as expressions of `columns`.
    outputs: Vec<Expression>,
    /// The arguments and filters that have been evaluated before.
    prepared: HashMap<Expression, RunExpr>,
}

enum Step {
    Filter {
        predicate: RunExpr,
        /// The columns that are read later.
        kept: BTreeSet<usize>,
    },
    /// Appends a column.
    Compute(RunExpr),
}

impl RunInput {
    /// Returns the input of `aggregate`, and the batches of its source in `partition`.
    pub(super) fn open(
        aggregate: &AggregateExec,
        partition: usize,
        context: &Arc<TaskContext>,
    ) -> Result<(RunInput, Batches)> {
        let direct = if is_enabled(context, "encoded_runs") {
            RunInput::from_scan(aggregate.input())?
        } else {
            None
        };
        let input = direct.unwrap_or_else(|| RunInput::unchanged(aggregate.input()));
        let batches = input.execute(aggregate, partition, context)?;
        Ok((input, batches))
    }

    /// Returns the input that executes `operator`.
    fn unchanged(operator: &Plan) -> RunInput {
        let schema = operator.schema();
        let fields = schema.fields().iter().enumerate();
        let outputs = fields.map(|(index, field)| column(field.name(), index));
        let time = schema.column_with_name("time");
        let time = time.filter(|(_, field)| *field.data_type() == INSTANT);
        RunInput {
            source: operator.clone(),
            accepts_runs: false,
            steps: Vec::new(),
            reads_time_of_day: false,
            outputs: outputs.collect(),
            prepared: HashMap::default(),
            columns: InputColumns {
                time: time.map(|(index, _)| index),
                tags: BTreeSet::new(),
                schema: schema.clone(),
            },
        }
    }

    /// Returns the input that has the rows of `operator`, if only filters and projections lie
    /// between it and a scan.
    fn from_scan(operator: &Plan) -> Result<Option<RunInput>> {
        if let Some(scan) = operator.downcast_ref::<ShardScanExec>() {
            return Ok(RunInput::of_scan(operator, scan));
        }
        let [child] = operator.children()[..] else {
            return Ok(None);
        };
        let Some(input) = RunInput::from_scan(child)?.filter(|_| operator.fetch().is_none()) else {
            return Ok(None);
        };

        if let Some(filter) = operator.downcast_ref::<FilterExec>() {
            input.with_filter(filter).map(Some)
        } else if let Some(projection) = operator.downcast_ref::<ProjectionExec>() {
            input.with_projection(projection)
        } else if operator.is::<RepartitionExec>() && operator.schema() == input.columns.schema {
            Ok(input.is_unchanged().then(|| RunInput {
                source: operator.clone(),
                accepts_runs: false,
                ..input
            }))
        } else {
            Ok(operator.is::<CooperativeExec>().then_some(input))
        }
    }

    fn of_scan(operator: &Plan, scan: &ShardScanExec) -> Option<RunInput> {
        let position = |wanted: ScanColumn| scan.output_columns().iter().position(|c| *c == wanted);
        let tags = scan.config().request.table.tags().into_iter();
        let tags = tags.filter_map(|tag| position(ScanColumn::Column(tag.id)));
        let columns = InputColumns {
            schema: scan.schema(),
            tags: tags.collect(),
            time: position(ScanColumn::Time),
        };
        scan.config().summary.is_none().then(|| RunInput {
            accepts_runs: true,
            columns,
            ..RunInput::unchanged(operator)
        })
    }

    /// Returns whether the outputs are the columns of the source.
    fn is_unchanged(&self) -> bool {
        let mut outputs = self.outputs.iter().enumerate();
        self.steps.is_empty()
            && outputs
                .all(|(index, output)| output.downcast_ref().map(Column::index) == Some(index))
    }

    fn with_filter(mut self, filter: &FilterExec) -> Result<RunInput> {
        let predicate = self.prepare_step(&self.substitute(filter.predicate())?)?;
        if let Some(indexes) = filter.projection() {
            let outputs = indexes.iter().map(|index| self.outputs[*index].clone());
            self.outputs = outputs.collect();
        }
        let kept = self.outputs.iter().flat_map(collect_columns);
        let kept = kept.map(|column| column.index()).collect();
        self.steps.push(Step::Filter { predicate, kept });
        Ok(self)
    }

    /// Returns `None` if the projection computes values that may be large. The operator above it
    /// limits the size of their batches.
    fn with_projection(mut self, projection: &ProjectionExec) -> Result<Option<RunInput>> {
        let mut outputs = Vec::new();
        for output in projection.expr() {
            let expr = self.substitute(&output.expr)?;
            if expr.is::<Column>() || self.should_substitute(&expr)? {
                outputs.push(expr);
                continue;
            }

            let field = expr.return_field(&self.columns.schema)?;
            if !field.data_type().is_primitive() && *field.data_type() != DataType::Boolean {
                return Ok(None);
            }
            let step = Step::Compute(self.prepare_step(&expr)?);
            self.steps.push(step);
            let mut fields = self.columns.schema.fields().to_vec();
            outputs.push(column(field.name(), fields.len()));
            fields.push(field);
            self.columns.schema = Arc::new(Schema::new(fields));
        }
        Ok(Some(RunInput { outputs, ..self }))
    }

    /// Returns whether `expr` is small and depends only on tags and the time.
    fn should_substitute(&self, expr: &Expression) -> Result<bool> {
        let is_field =
            |index: usize| !self.columns.tags.contains(&index) && self.columns.time != Some(index);
        let mut nodes = 0;
        let is_unsuitable = expr.exists_dyn(|part| {
            nodes += 1;
            let index = part.downcast_ref().map(Column::index);
            Ok(nodes > MAX_SUBSTITUTED_NODES || index.is_some_and(is_field))
        })?;
        Ok(!is_unsuitable && !is_volatile(expr))
    }

    /// Converts an expression of the outputs so far into one of the columns.
    fn substitute(&self, expr: &Expression) -> Result<Expression> {
        let substituted = expr.clone().transform_up_dyn(|part| {
            Ok(match part.downcast_ref::<Column>() {
                Some(column) => Transformed::yes(self.outputs[column.index()].clone()),
                None => Transformed::no(part),
            })
        })?;
        Ok(substituted.data)
    }

    fn prepare_step(&mut self, expr: &Expression) -> Result<RunExpr> {
        self.reads_time_of_day |= self.columns.reads_time_of_day(expr);
        RunExpr::new(expr, &self.columns)
    }

    /// Prepares an expression of the aggregate for the results of [`RunInput::apply_steps`].
    pub(super) fn prepare(&self, expr: &Expression) -> Result<RunExpr> {
        RunExpr::new(&self.substitute(expr)?, &self.columns)
    }

    /// Evaluates an expression of the aggregate. A tag that `batch` has as runs is returned as such.
    pub(super) fn evaluate(
        &mut self,
        expr: &Expression,
        batch: &RunBatch,
    ) -> Result<ColumnarValue> {
        if let Some(column) = expr.downcast_ref::<Column>()
            && let Some(column) = self.outputs[column.index()].downcast_ref::<Column>()
        {
            return Ok(batch.columns[column.index()].clone().into());
        }
        if let Some(prepared) = self.prepared.get(expr) {
            return prepared.evaluate(batch);
        }
        let prepared = self.prepare(expr)?;
        let values = prepared.evaluate(batch);
        self.prepared.insert(expr.clone(), prepared);
        values
    }

    /// Starts to read a partition of the source for `aggregate`.
    fn execute(
        &self,
        aggregate: &AggregateExec,
        partition: usize,
        context: &Arc<TaskContext>,
    ) -> Result<Batches> {
        let scan = self.source.downcast_ref::<ShardScanExec>();
        let Some(scan) = scan.filter(|_| self.accepts_runs) else {
            return Ok(self.source.execute(partition, context.clone())?.boxed());
        };

        let mut reads_time_of_day = self.reads_time_of_day;
        for expr in expressions_of(aggregate) {
            reads_time_of_day |= self.columns.reads_time_of_day(&self.substitute(&expr)?);
        }
        let runs = if reads_time_of_day {
            RunColumns::Tags
        } else {
            RunColumns::TagsAndDay
        };

        // This bypasses the wrapper that limits the input of an aggregate.
        let split = |batch| split_batch(batch).into_iter().map(Ok::<_, DataFusionError>);
        let rows = scan
            .scan_partition(partition, context, runs)?
            .map_ok(move |batch| stream::iter(split(batch)))
            .try_flatten();
        Ok(cooperative(RecordBatchStreamAdapter::new(scan.schema(), rows)).boxed())
    }

    /// Filters a batch of the source and adds the computed columns. Returns `None` if no row is left.
    pub(super) fn apply_steps(&self, batch: RecordBatch) -> Result<Option<RunBatch>> {
        let Some(mut batch) = RunBatch::new(batch) else {
            return Ok(None);
        };
        for step in &self.steps {
            match step {
                Step::Compute(expr) => batch.columns.push(expr.evaluate_array(&batch)?),
                Step::Filter { predicate, kept } => {
                    let mask = predicate.evaluate_array(&batch)?;
                    match batch.filter(as_boolean_array(&mask)?, kept)? {
                        Some(passed) => batch = passed,
                        None => return Ok(None),
                    }
                }
            }
        }
        Ok(Some(batch))
    }

    /// Returns a function that converts a batch of the source into the input of the regular
    /// aggregate, which has `schema`.
    pub(super) fn into_decoder(
        self,
        schema: SchemaRef,
    ) -> Result<impl Fn(RecordBatch) -> Result<RecordBatch> + Send + use<>> {
        let outputs = self.outputs.iter();
        let outputs = outputs.map(|output| RunExpr::new(output, &self.columns));
        let outputs = outputs.collect::<Result<Vec<_>>>()?;
        Ok(move |batch: RecordBatch| {
            let Some(batch) = self.apply_steps(batch)? else {
                return Ok(RecordBatch::new_empty(schema.clone()));
            };
            let columns = outputs.iter().map(|output| output.evaluate_array(&batch));
            let columns = columns.collect::<Result<Vec<_>>>()?;
            let options = RecordBatchOptions::new().with_row_count(Some(batch.rows));
            let batch = RecordBatch::try_new_with_options(schema.clone(), columns, &options);
            Ok(batch?)
        })
    }
}

fn column(name: &str, index: usize) -> Expression {
    Arc::new(Column::new(name, index))
}

/// Returns all expressions that `aggregate` evaluates over its input.
fn expressions_of(aggregate: &AggregateExec) -> Vec<Expression> {
    let mut expressions = aggregate.group_expr().input_exprs();
    expressions.extend(aggregate.filter_expr().iter().flatten().cloned());
    for call in aggregate.aggr_expr() {
        expressions.extend(call.expressions());
        expressions.extend(call.order_bys().iter().map(|key| key.expr.clone()));
    }
    expressions
}

/// Returns whether the query that `context` belongs to uses `optimization`.
pub(super) fn is_enabled(context: &TaskContext, optimization: &str) -> bool {
    QueryContext::from_config(context.session_config())
        .is_ok_and(|query_ctx| query_ctx.optimizations.enables(optimization))
}
