//! Recognizes the tables and columns of views in logical plans.

use std::any::Any;
use std::sync::Arc;

use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::{Aggregate, Expr, TableScan};
use model::{Column, DatabaseSchema, TableSchema};
use sql::expr_util::unaliased;

use crate::scan::table_provider::{ScanKind, ShardedTable};

/// Returns the database and the table, if `scan` reads all rows of a user table.
pub(crate) fn scanned_table(scan: &TableScan) -> Option<(Arc<DatabaseSchema>, Arc<TableSchema>)> {
    let provider = source_as_provider(&scan.source).ok()?;
    let table = (provider.as_ref() as &dyn Any).downcast_ref::<ShardedTable>()?;
    let (database, schema, kind) = table.parts();
    (kind == ScanKind::All && scan.fetch.is_none()).then(|| (database.clone(), schema.clone()))
}

/// Returns whether the columns of `aggregate` are exactly its keys and then its calls. Repeated keys
/// and grouping sets change that.
pub(crate) fn has_column_per_expression(aggregate: &Aggregate) -> bool {
    aggregate.schema.fields().len() == aggregate.group_expr.len() + aggregate.aggr_expr.len()
}

/// Returns `expr` without its aliases, and without the calls that only hide it from the optimizer.
pub(super) fn unwrapped(expr: &Expr) -> &Expr {
    match unaliased(expr) {
        Expr::ScalarFunction(call) if call.name() == "alluvium.opaque" => unwrapped(&call.args[0]),
        other => other,
    }
}

/// Returns the tag or field that `expr` is.
pub(crate) fn as_column<'a>(expr: &Expr, table: &'a TableSchema) -> Option<&'a Column> {
    table.column(&expr.try_as_col()?.name)
}
