//! Expands `device_state` of a wide table to only the fields that a statement uses.
//!
//! A field is used if any expression names a column like it, or if it reaches an operator that takes
//! columns by position or all together, such as the result, a union or `DISTINCT`. A column that a
//! subquery only passes on, as in `SELECT *`, is not used by that.

use std::any::Any;
use std::collections::HashSet;
use std::sync::Arc;

use datafusion::arrow::datatypes::{Schema, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Result, internal_err};
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::{
    Expr, LogicalPlan, LogicalPlanBuilder, Projection, TableScan, TableType,
};
use datafusion::physical_plan::ExecutionPlan;
use futures::future::BoxFuture;
use sql::boxed_future::ready;
use sql::indexed_schema::IndexedSchema;
use sql::walk::{WalkPlan, WalkTree};

use super::DeviceState;

/// Stands in for a call until it is expanded. It has the columns, but cannot be scanned.
#[derive(Debug)]
pub(super) struct UnexpandedState {
    state: DeviceState,
    schema: SchemaRef,
}

impl UnexpandedState {
    pub(super) fn new(state: DeviceState) -> Result<UnexpandedState> {
        let mut columns = state.plan(&|_| false)?.schema().fields().to_vec();
        let table = state.rows.table();
        let stored = state.rows.schema();
        let fields = stored.fields().iter();
        let fields = fields.filter(|field| table.column(field.name()).is_some_and(|c| !c.is_tag()));
        columns.extend(fields.cloned());

        let schema = Arc::new(Schema::new(columns));
        Ok(UnexpandedState { state, schema })
    }
}

impl TableProvider for UnexpandedState {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }

    fn table_type(&self) -> TableType {
        TableType::View
    }

    fn scan<'a, 'b, 'c, 'd, 'f>(
        &'a self,
        _session: &'b dyn Session,
        _projection: Option<&'c Vec<usize>>,
        _filters: &'d [Expr],
        _limit: Option<usize>,
    ) -> BoxFuture<'f, Result<Arc<dyn ExecutionPlan>>>
    where
        'a: 'f,
        'b: 'f,
        'c: 'f,
        'd: 'f,
        Self: 'f,
    {
        ready(internal_err!("device_state() was not expanded"))
    }
}

fn as_unexpanded(scan: &TableScan) -> Option<Arc<UnexpandedState>> {
    let provider: Arc<dyn Any + Send + Sync> = source_as_provider(&scan.source).ok()?;
    provider.downcast().ok()
}

/// Replaces the unexpanded calls in the plan of a statement with their queries.
pub(crate) fn expand_device_states(plan: LogicalPlan) -> Result<LogicalPlan> {
    let mut has_call = false;
    plan.apply_with_subqueries_dyn(|node| {
        has_call |= matches!(node, LogicalPlan::TableScan(scan) if as_unexpanded(scan).is_some());
        Ok(TreeNodeRecursion::Continue)
    })?;
    if !has_call {
        return Ok(plan);
    }

    let used = used_names(&plan, &|_| false)?;
    let expanded = plan.transform_up_with_subqueries_dyn(|node| {
        let node = match node {
            LogicalPlan::TableScan(scan) => match as_unexpanded(&scan) {
                Some(call) => {
                    LogicalPlanBuilder::from(call.state.plan(&|name| used.contains(name))?)
                        .alias(scan.table_name)?
                        .build()?
                }
                None => LogicalPlan::TableScan(scan),
            },
            LogicalPlan::Projection(projection) => without_missing_columns(projection)?,
            node if passes_columns_on(&node) => node.recompute_schema()?,
            node => node,
        };
        Ok(Transformed::yes(node))
    })?;
    Ok(expanded.data)
}

/// Returns whether the output of `node` has the columns of its inputs, of which it uses only those
/// that its expressions name.
fn passes_columns_on(node: &LogicalPlan) -> bool {
    matches!(
        node,
        LogicalPlan::Filter(_)
            | LogicalPlan::Sort(_)
            | LogicalPlan::Limit(_)
            | LogicalPlan::SubqueryAlias(_)
            | LogicalPlan::Join(_)
            | LogicalPlan::Window(_)
    )
}

/// Returns the names of all columns that `plan` uses, whatever their tables. It omits the uses
/// within each node that `is_skipped`.
pub(super) fn used_names(
    plan: &LogicalPlan,
    is_skipped: &dyn Fn(&LogicalPlan) -> bool,
) -> Result<HashSet<String>> {
    let mut used = HashSet::new();
    let mut use_all_of = |node: &LogicalPlan| {
        used.extend(
            node.schema()
                .fields()
                .iter()
                .map(|field| field.name().clone()),
        );
    };
    let mut named = HashSet::new();

    use_all_of(plan);
    plan.apply_with_subqueries_dyn(|node| {
        if is_skipped(node) {
            return Ok(TreeNodeRecursion::Jump);
        }
        let selects_by_name =
            matches!(node, LogicalPlan::Projection(_) | LogicalPlan::Aggregate(_));
        if !selects_by_name && !passes_columns_on(node) {
            node.inputs().into_iter().for_each(&mut use_all_of);
        }

        node.apply_expressions_dyn(|expr| {
            if matches!((node, expr), (LogicalPlan::Projection(_), Expr::Column(_))) {
                return Ok(TreeNodeRecursion::Continue);
            }
            expr.apply_dyn(|part| {
                if let Expr::Column(column) | Expr::OuterReferenceColumn(_, column) = part {
                    named.insert(column.name.clone());
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    })?;

    used.extend(named);
    Ok(used)
}

/// Removes the columns that `projection` passes on, and that its input no longer has.
fn without_missing_columns(projection: Projection) -> Result<LogicalPlan> {
    let input = IndexedSchema::new(projection.input.schema());
    let is_missing = |expr: &Expr| {
        let column = expr.try_as_col();
        column.is_some_and(|column| input.position(column).is_none())
    };
    if !projection.expr.iter().any(is_missing) {
        return Ok(LogicalPlan::Projection(projection));
    }

    let kept = projection.expr.iter().filter(|expr| !is_missing(expr));
    let projection = Projection::try_new(kept.cloned().collect(), projection.input.clone())?;
    Ok(LogicalPlan::Projection(projection))
}
