//! Passes the threshold of a top-k sort to the scan below it.
//!
//! The sort publishes a dynamic filter over all its keys, which the rows must pass that can still
//! enter its result. The scan compares only the first key and keeps its ties, so it reads one column.

use std::sync::Arc;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::arrow::compute::SortOptions;
use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, Column, Literal};
use datafusion::physical_expr_common::physical_expr::snapshot_physical_expr;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties};
use sql::walk::WalkTree;
use storage::ScanColumn;
use storage::scan::RowPredicate;

use super::{to_storage_error, with_input};
use crate::planning::optimizer::run_aggregate::{Comparison, Expression};
use crate::planning::optimizer::substitute::Plan;
use crate::scan::exec::ShardScanExec;

/// Returns the input of `sort` with the threshold in its scan, if the first key is a number or a time
/// of that scan.
pub(super) fn attach_to_input(sort: &SortExec) -> Result<Option<Plan>> {
    let first = sort.expr().first();
    let filter = sort.dynamic_expressions_produced().pop();
    let Some((filter, key)) = filter.zip(as_column(&first.expr)) else {
        return Ok(None);
    };
    // The sort of an ordered input ends when it sees the first row after its result.
    let is_supported = matches!(
        sort.schema().field(key.index()).data_type(),
        DataType::Float64 | DataType::Int64 | DataType::Timestamp(TimeUnit::Nanosecond, _)
    );
    if !is_supported || sort.input().output_ordering().is_some() {
        return Ok(None);
    }

    attach(sort.input(), key.index(), &|column| Threshold {
        column,
        key: first.expr.clone(),
        options: first.options,
        filter: filter.clone(),
    })
}

/// Returns the column that `key` is, or whose zeros it normalizes.
fn as_column(key: &Expression) -> Option<&Column> {
    let Some(sum) = key.downcast_ref::<BinaryExpr>() else {
        return key.downcast_ref();
    };
    let addend = sum.right().downcast_ref::<Literal>()?.value();
    let is_same = *sum.op() == Operator::Plus && *addend == ScalarValue::Float64(Some(0.0));
    sum.left().downcast_ref().filter(|_| is_same)
}

/// Returns `operator` with a threshold on its output column `index`.
fn attach(
    operator: &Plan,
    mut index: usize,
    create: &dyn Fn(ScanColumn) -> Threshold,
) -> Result<Option<Plan>> {
    if let Some(scan) = operator.downcast_ref::<ShardScanExec>() {
        let column = scan.output_columns().get(index);
        let scan = column.and_then(|column| scan.with_threshold(Arc::new(create(*column))));
        return Ok(scan.map(|scan| Arc::new(scan) as Plan));
    }

    if let Some(projection) = operator.downcast_ref::<ProjectionExec>() {
        match as_column(&projection.expr()[index].expr) {
            Some(column) => index = column.index(),
            None => return Ok(None),
        }
    } else if operator.fetch().is_some()
        || !(operator.is::<CooperativeExec>() || operator.is::<CoalescePartitionsExec>())
    {
        return Ok(None);
    }
    let input = attach(operator.children()[0], index, create)?;
    input.map(|input| with_input(operator, input)).transpose()
}

/// The condition that a column does not sort after the first key of the last row of a top-k.
#[derive(Debug)]
struct Threshold {
    column: ScanColumn,
    /// That column, as the sort reads it.
    key: Expression,
    options: SortOptions,
    /// The dynamic filter of the sort.
    filter: Expression,
}

impl Threshold {
    /// Returns the first key of the last row, once the sort has enough rows.
    fn bound(&self) -> Result<Option<ScalarValue>> {
        let filter = snapshot_physical_expr(self.filter.clone())?;
        // No row can precede a NULL that sorts first.
        let constant = filter.downcast_ref::<Literal>().map(Literal::value);
        if constant == Some(&ScalarValue::Boolean(Some(false))) {
            return Ok(Some(ScalarValue::Null));
        }

        let mut bound = None;
        filter.apply_dyn(|part| {
            let comparison = part.downcast_ref::<BinaryExpr>();
            let comparison = comparison.filter(|binary| **binary.left() == *self.key);
            let literal = comparison.and_then(|binary| binary.right().downcast_ref::<Literal>());
            bound = literal.map(|literal| literal.value().clone());
            Ok(match bound {
                Some(_) => TreeNodeRecursion::Stop,
                None => TreeNodeRecursion::Continue,
            })
        })?;
        Ok(bound)
    }

    fn select(&self, values: &ArrayRef) -> Result<BooleanBuffer> {
        let nulls_first = self.options.nulls_first;
        let operator = if self.options.descending {
            Operator::GtEq
        } else {
            Operator::LtEq
        };
        let bound = self.bound()?;
        let passes = match bound
            .as_ref()
            .and_then(|bound| Comparison::new(operator, bound))
        {
            Some(comparison) => comparison.evaluate(values),
            None if nulls_first && bound.is_some_and(|bound| bound.is_null()) => {
                BooleanBuffer::new_unset(values.len())
            }
            None => return Ok(BooleanBuffer::new_set(values.len())),
        };
        Ok(match values.nulls() {
            Some(nulls) if nulls_first => &passes | &!nulls.inner(),
            Some(nulls) => &passes & nulls.inner(),
            None => passes,
        })
    }
}

impl RowPredicate for Threshold {
    fn columns(&self) -> Vec<ScanColumn> {
        vec![self.column]
    }

    fn evaluate(&self, columns: Vec<ArrayRef>, _rows: usize) -> storage::Result<BooleanBuffer> {
        self.select(&columns[0]).map_err(to_storage_error)
    }

    fn is_active(&self) -> bool {
        self.bound().is_ok_and(|bound| bound.is_some())
    }
}
