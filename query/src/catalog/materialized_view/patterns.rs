//! Recognizes the tables and aggregates of views in logical plans, both before and after
//! type coercion.

use std::any::Any;
use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::{Aggregate, Expr, TableScan};
use model::view::{AggregateKind, FieldAggregate};
use model::{Column, ColumnKind, ColumnType, DatabaseSchema, TableSchema};

use crate::scan::pruning::is_time;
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

/// Returns `expr` without its aliases.
pub(crate) fn unaliased(mut expr: &Expr) -> &Expr {
    while let Expr::Alias(alias) = expr {
        expr = &alias.expr;
    }
    expr
}

/// Returns the tag or field that `expr` is.
pub(crate) fn as_column<'a>(expr: &Expr, table: &'a TableSchema) -> Option<&'a Column> {
    table.column(&expr.try_as_col()?.name)
}

/// Returns the aggregate that `expr` is, if a view could store it.
pub(crate) fn as_aggregate(expr: &Expr, table: &TableSchema) -> Option<FieldAggregate> {
    let Expr::AggregateFunction(call) = unaliased(expr) else {
        return None;
    };
    let params = &call.params;
    if params.distinct
        || params.filter.is_some()
        || !params.order_by.is_empty()
        || params.null_treatment.is_some()
    {
        return None;
    }

    let kind = AggregateKind::from_name(call.func.name())?;
    let value: &Expr = match (kind, &params.args[..]) {
        (AggregateKind::Count, [value])
            if is_time(value) || value.as_literal().is_some_and(|value| !value.is_null()) =>
        {
            return Some(FieldAggregate { kind, field: None });
        }
        (AggregateKind::First | AggregateKind::Last, [value, time]) if is_time(time) => value,
        (AggregateKind::First | AggregateKind::Last, _) => return None,
        (AggregateKind::Avg, [Expr::Cast(cast)])
            if *cast.field.data_type() == DataType::Float64 =>
        {
            &cast.expr
        }
        (_, [value]) => value,
        _ => return None,
    };

    // The state of a view has no declared types.
    let column = as_column(value, table).filter(|column| !column.is_temporal())?;
    let ColumnKind::Field(field_type) = column.kind else {
        return None;
    };
    let is_number = field_type == ColumnType::F64 || field_type.is_integer();
    (is_number || !matches!(kind, AggregateKind::Sum | AggregateKind::Avg)).then_some(
        FieldAggregate {
            kind,
            field: Some(column.id),
        },
    )
}
