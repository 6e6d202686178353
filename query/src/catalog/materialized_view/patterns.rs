//! Recognizes the tables, buckets and aggregates of views in logical plans, both before and after
//! type coercion.

use std::any::Any;
use std::sync::Arc;

use chrono::{NaiveDate, Offset, TimeZone};
use datafusion::arrow::datatypes::DataType;
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::{Aggregate, Expr, TableScan};
use model::time::DAY;
use model::view::{AggregateKind, FieldAggregate};
use model::{Column, ColumnKind, ColumnType, DatabaseSchema, TableSchema};
use sql::functions::buckets::Alignment;
use sql::functions::time_bucket::positive_interval;

use crate::scan::pruning::{is_time, is_utc};
use crate::scan::table_provider::{ScanKind, ShardedTable};

/// One second in nanoseconds.
pub(super) const SECOND: i64 = 1_000_000_000;
/// A divisor of the offsets that time zones have had since 1980.
const ZONE_STEP: i64 = 15 * 60 * SECOND;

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

/// If `expr` maps the time column to buckets, returns the largest divisor of a day, in nanoseconds,
/// that also divides the start of every bucket.
pub(crate) fn bucket_step(expr: &Expr) -> Option<i64> {
    let Expr::ScalarFunction(call) = expr else {
        return None;
    };
    let [width, time, rest @ ..] = &call.args[..] else {
        return None;
    };
    let width = width.as_literal().filter(|_| is_time(time))?;

    let within_day = match call.name() {
        "time_bucket" | "date_bin" => positive_interval(width, call.name()).ok()?.nanoseconds,
        "date_trunc" => match width.try_as_str()??.to_ascii_lowercase().as_str() {
            "second" => SECOND,
            "minute" => 60 * SECOND,
            "hour" => 3_600 * SECOND,
            "day" | "week" | "month" | "quarter" | "year" => 0,
            _ => return None,
        },
        _ => return None,
    };

    let offset = match rest.first() {
        None => 0,
        Some(alignment) => {
            let alignment = alignment.as_literal()?;
            match Alignment::parse(alignment).ok()? {
                Alignment::Origin(origin) => origin,
                Alignment::Zone(_) if alignment.try_as_str()?.is_some_and(is_utc) => 0,
                Alignment::Zone(zone) => {
                    // A fixed offset can have any number of minutes.
                    let offset = zone.offset_from_utc_date(&NaiveDate::from_yo_opt(2020, 1)?);
                    gcd(
                        ZONE_STEP,
                        i64::from(offset.fix().local_minus_utc()) * SECOND,
                    )
                }
            }
        }
    };

    Some(gcd(gcd(DAY, within_day), offset))
}

/// Returns the greatest common divisor of a positive `a` and any `b`.
fn gcd(a: i64, b: i64) -> i64 {
    match b.rem_euclid(a) {
        0 => a,
        remainder => gcd(remainder, a),
    }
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
