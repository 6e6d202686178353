//! Splits the predicate of a filter into the conditions that a scan evaluates one after the other.
//!
//! Any order of its terms is safe, because those that can fail have a filter of their own
//! (`sql::workarounds::predicate::short_circuit`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::physical_expr::utils::{collect_columns, reassign_expr_columns};
use datafusion::physical_expr::{conjunction, split_conjunction};
use datafusion::physical_plan::ExecutionPlan;
use model::ColumnKind;
use sql::runtime::cancel::check_current;
use storage::ScanColumn;
use storage::scan::RowPredicate;

use super::to_storage_error;
use crate::planning::optimizer::run_aggregate::{Expression, InputColumns, RunBatch, RunExpr};
use crate::scan::exec::ShardScanExec;

/// The cost of reading a column, in ascending order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ReadCost {
    Tag,
    Number,
    Text,
}

/// Returns the conjuncts of `predicate`, which is over the output of `scan`. Those that read the same
/// columns stay together, and those of cheaper columns come first.
pub(super) fn split(
    predicate: &Expression,
    scan: &ShardScanExec,
) -> Result<Vec<Arc<dyn RowPredicate>>> {
    let mut positions: BTreeMap<Vec<usize>, usize> = BTreeMap::new();
    let mut groups: Vec<(Vec<usize>, Vec<Expression>)> = Vec::new();
    for term in split_conjunction(predicate) {
        let mut indexes = Vec::from_iter(collect_columns(term).iter().map(|c| c.index()));
        indexes.sort_unstable();
        indexes.dedup();
        let position = *positions.entry(indexes.clone()).or_insert_with(|| {
            groups.push((indexes, Vec::new()));
            groups.len() - 1
        });
        groups[position].1.push(term.clone());
    }
    groups.sort_by_key(|(indexes, _)| indexes.iter().map(|i| read_cost(scan, *i)).max());

    let to_predicate = |(indexes, terms): (Vec<usize>, Vec<Expression>)| {
        let condition = ScanCondition::new(conjunction(terms), &indexes, scan)?;
        Ok(Arc::new(condition) as Arc<dyn RowPredicate>)
    };
    groups.into_iter().map(to_predicate).collect()
}

fn read_cost(scan: &ShardScanExec, index: usize) -> ReadCost {
    let ScanColumn::Column(id) = scan.output_columns()[index] else {
        return ReadCost::Number;
    };
    let column = scan.config().request.table.column_by_id(id);
    match column.map(|column| column.kind) {
        Some(ColumnKind::Tag { .. }) => ReadCost::Tag,
        _ if *scan.schema().field(index).data_type() == DataType::Utf8View => ReadCost::Text,
        _ => ReadCost::Number,
    }
}

/// A condition that is evaluated once for each value of its strings, and for each calendar interval.
struct ScanCondition {
    columns: Vec<ScanColumn>,
    expr: RunExpr,
}

impl ScanCondition {
    /// Prepares `expr`, which reads the output columns of `scan` at `indexes`.
    fn new(expr: Expression, indexes: &[usize], scan: &ShardScanExec) -> Result<ScanCondition> {
        let columns = Vec::from_iter(indexes.iter().map(|i| scan.output_columns()[*i]));
        let is_string = |i: &usize| read_cost(scan, indexes[*i]) != ReadCost::Number;
        let input = InputColumns {
            schema: Arc::new(scan.schema().project(indexes)?),
            tags: (0..indexes.len()).filter(is_string).collect(),
            time: columns.iter().position(|c| *c == ScanColumn::Time),
        };
        Ok(ScanCondition {
            expr: RunExpr::new(&reassign_expr_columns(expr, &input.schema)?, &input)?,
            columns,
        })
    }
}

impl fmt::Debug for ScanCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ScanCondition").field(&self.columns).finish()
    }
}

impl RowPredicate for ScanCondition {
    fn columns(&self) -> Vec<ScanColumn> {
        self.columns.clone()
    }

    fn evaluate(&self, columns: Vec<ArrayRef>, rows: usize) -> storage::Result<BooleanBuffer> {
        // A scan in which no row passes does not return to its consumer for long.
        check_current()
            .and_then(|()| self.expr.select(&RunBatch { columns, rows }))
            .map_err(to_storage_error)
    }
}
