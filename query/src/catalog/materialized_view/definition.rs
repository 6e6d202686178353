//! Converts the query of `CREATE MATERIALIZED VIEW` to a [`ViewDefinition`], and back to text.
//!
//! The only accepted form is `SELECT time_bucket(…), tags, aggregates FROM table GROUP BY …`.

use std::sync::Arc;

use datafusion::common::ScalarValue;
use datafusion::logical_expr::{Aggregate, Expr, LogicalPlan};
use datafusion::sql::sqlparser::ast;
use model::schema::TIME_COLUMN;
use model::text::quote_identifier;
use model::time::{DAY, SECOND};
use model::view::{AggregateKind, FieldAggregate, RowFilter, ViewDefinition, ViewOutput};
use model::{ColumnId, ColumnKind, TableSchema};
use sql::expr_util::unaliased;
use sql::functions::buckets::{Alignment, Buckets, default_origin};
use sql::functions::time_bucket::positive_interval;

use super::filter;
use super::patterns::{as_column, has_column_per_expression, scanned_table};
use super::stored_call::{Resolve, StoredCalls, is_state};
use super::written::selected;
use crate::Result;
use crate::error::Error;
use crate::scan::pruning::{is_time, is_utc};
use crate::scan::time_function::{ZONE_STEP, bucket_step, gcd};

/// Maximum size of the stored expressions of one view. Each node has them in memory.
const MAX_EXPRESSION_BYTES: usize = 256 << 10;

/// The query of `CREATE MATERIALIZED VIEW`.
pub(crate) struct ViewQuery<'a> {
    /// The unoptimized plan.
    pub(crate) plan: &'a LogicalPlan,
    /// The syntax tree, as it was written.
    pub(crate) statement: &'a ast::Statement,
    pub(crate) resolve: Resolve<'a>,
    /// Whether every node knows that a view in a time zone may store hours.
    pub(crate) can_store_hours: bool,
}

/// The `time_bucket` key of a view.
struct BucketKey {
    interval: Arc<str>,
    zone: Option<Arc<str>>,
    width_ns: i64,
}

fn unsupported(problem: &str) -> Error {
    Error::sql(format!("unsupported materialized view: {problem}"))
}

/// Returns the error for `plan`, a part of the query that does not have the accepted form.
fn wrong_form(plan: &LogicalPlan) -> Error {
    unsupported(match plan {
        LogicalPlan::Filter(filter) if matches!(*filter.input, LogicalPlan::Aggregate(_)) => {
            "it cannot have HAVING; use that condition in WHERE when you read the view"
        }
        LogicalPlan::Filter(_) => {
            "it cannot have WHERE; move the condition into each aggregate, as in avg(pulse) FILTER \
             (WHERE pulse > 0), or apply WHERE to tags and time when you read the view"
        }
        LogicalPlan::SubqueryAlias(alias) => return wrong_form(&alias.input),
        LogicalPlan::Join(_) => {
            "it cannot have a join; group by the device tag, and join when you read the view"
        }
        _ => {
            "the query must have the form SELECT time_bucket('1h', time) AS time, tags, aggregates \
             FROM table GROUP BY 1, tags; for LIMIT, window functions or a query on a view, use \
             CREATE VIEW over the materialized view"
        }
    })
}

/// Returns the source table and the definition of the view `name`, which may replace the
/// `previous` view of some table. It then keeps that view's stored buckets and expressions.
///
/// # Errors
///
/// Fails, naming the obstacle, unless the query has the accepted form.
pub(crate) fn define_view(
    name: &str,
    retention_ns: Option<i64>,
    written: &ViewQuery<'_>,
    previous: Option<(&TableSchema, &ViewDefinition)>,
) -> Result<(Arc<TableSchema>, ViewDefinition)> {
    let query = match written.plan {
        // The rows of a view have no order.
        LogicalPlan::Sort(sort) if sort.fetch.is_none() => sort.input.as_ref(),
        query => query,
    };
    let LogicalPlan::Projection(projection) = query else {
        return Err(wrong_form(query));
    };
    let LogicalPlan::Aggregate(aggregate) = projection.input.as_ref() else {
        return Err(wrong_form(&projection.input));
    };

    let table = source_table(&aggregate.input).ok_or_else(|| wrong_form(&aggregate.input))?;
    let (bucket, keys) = classify_keys(aggregate, &table)?;
    if !has_column_per_expression(aggregate) {
        return Err(unsupported(
            "a GROUP BY key is repeated; list each one once",
        ));
    }

    let previous = previous.and_then(|(source, view)| (source.id == table.id).then_some(view));
    let mut calls = StoredCalls::new(&table, &keys, previous, written.resolve);
    let mut columns: Vec<(Arc<str>, ViewOutput)> = Vec::new();
    for (expr, field) in projection.expr.iter().zip(projection.schema.fields()) {
        let column = unaliased(expr).try_as_col();
        let Some(index) = column.and_then(|c| aggregate.schema.maybe_index_of_column(c)) else {
            return Err(unsupported(&format!(
                "column '{}' is an expression; select plain aggregates, and compute with them when \
                 you read the view, or in a CREATE VIEW over it",
                field.name()
            )));
        };
        let output = if let Some(key) = keys.get(index) {
            key.clone()
        } else {
            let call = &aggregate.aggr_expr[index - keys.len()];
            let stored = calls.convert(call, selected(written.statement, columns.len()));
            ViewOutput::Aggregate(stored.map_err(|error| cannot_store(call, error))?)
        };
        columns.push((field.name().as_str().into(), output));
    }

    if !keys
        .iter()
        .all(|key| columns.iter().any(|(_, output)| output == key))
    {
        return Err(unsupported(
            "a GROUP BY key is not selected; add it to the SELECT list",
        ));
    }

    // Before cluster version 15, every view in a time zone stored quarters of an hour.
    let has_zone = bucket.zone.as_deref().is_some_and(|zone| !is_utc(zone));
    let width_ns = match previous {
        Some(view) if view.interval == bucket.interval && view.zone == bucket.zone => view.width_ns,
        _ if has_zone && !written.can_store_hours => gcd(bucket.width_ns, ZONE_STEP),
        _ => bucket.width_ns,
    };
    let definition = ViewDefinition {
        name: name.into(),
        interval: bucket.interval,
        zone: bucket.zone,
        width_ns,
        retention_ns,
        columns,
    };
    check_size(&definition)?;
    Ok((table, definition))
}

/// Returns the refusal of `call`, for which `error` has the reason.
fn cannot_store(call: &Expr, error: Error) -> Error {
    match error {
        Error::Sql { message, .. } => unsupported(&format!(
            "it cannot store {}; {message}",
            call.schema_name()
        )),
        other => other,
    }
}

fn check_size(definition: &ViewDefinition) -> Result<()> {
    let aggregates = definition.aggregates();
    let expressions = aggregates.flat_map(|(_, stored)| [&stored.expression, &stored.condition]);
    let sizes = expressions
        .flatten()
        .map(|expression| serde_json::to_vec(expression).map_or(0, |json| json.len()));
    if sizes.sum::<usize>() <= MAX_EXPRESSION_BYTES {
        return Ok(());
    }
    Err(unsupported(&format!(
        "its expressions take more than {MAX_EXPRESSION_BYTES} bytes; split it in two"
    )))
}

fn source_table(plan: &LogicalPlan) -> Option<Arc<TableSchema>> {
    match plan {
        LogicalPlan::SubqueryAlias(alias) => source_table(&alias.input),
        LogicalPlan::TableScan(scan) => scanned_table(scan).map(|(_, table)| table),
        _ => None,
    }
}

/// Returns the bucket key of `aggregate`, and the value of each of its keys.
fn classify_keys(
    aggregate: &Aggregate,
    table: &TableSchema,
) -> Result<(BucketKey, Vec<ViewOutput>)> {
    let mut bucket = None;
    let mut outputs = Vec::new();
    for key in aggregate.group_expr.iter().map(unaliased) {
        let tag = as_column(key, table).filter(|c| matches!(c.kind, ColumnKind::Tag { .. }));
        if let Some(tag) = tag {
            outputs.push(ViewOutput::Tag(tag.id));
        } else if is_time(key) {
            return Err(unsupported(
                "GROUP BY time groups by the time of each row, not by its bucket; refer to the \
                 bucket by position, as in GROUP BY 1",
            ));
        } else if bucket.replace(parse_bucket(key)?).is_some() {
            return Err(unsupported("it has two time buckets; group by one"));
        } else {
            outputs.push(ViewOutput::Bucket);
        }
    }

    let no_bucket = || unsupported("it has no time bucket; group by time_bucket('1h', time)");
    Ok((bucket.ok_or_else(no_bucket)?, outputs))
}

fn parse_bucket(key: &Expr) -> Result<BucketKey> {
    let invalid = || {
        let remedy = match key {
            Expr::Column(_) => {
                "it is a field, so aggregate it, as in count(*) FILTER (WHERE mode = 'eco')"
            }
            _ => {
                "use tags, and a bucket such as time_bucket('1d', time), time_bucket('1mo', time) or \
                 time_bucket('1d', time, 'Europe/Berlin')"
            }
        };
        unsupported(&format!(
            "it cannot group by {}; {remedy}",
            key.schema_name()
        ))
    };

    let arguments: Option<Vec<&ScalarValue>> = match key {
        Expr::ScalarFunction(call) if matches!(call.name(), "time_bucket" | "date_bin") => {
            let constants = call.args.iter().filter(|argument| !is_time(argument));
            constants.map(Expr::as_literal).collect()
        }
        _ => None,
    };
    let (width, zone) = match arguments.as_deref() {
        Some(&[width]) => (width, None),
        Some(&[width, zone]) => (width, Some(zone)),
        _ => return Err(invalid()),
    };

    let interval = positive_interval(width, "time_bucket")?;
    let alignment = zone.map(Alignment::parse).transpose()?;
    if matches!(alignment, Some(Alignment::Origin(_))) {
        return Err(invalid());
    }
    // This rejects widths that mix months with other units, or are too large.
    Buckets::new(interval, Alignment::Origin(0))?;

    let width_ns = bucket_step(key).ok_or_else(invalid)?;
    if width_ns % SECOND != 0 {
        return Err(unsupported(
            "its interval has a fraction of a second; use whole seconds",
        ));
    }

    // A stored view without a zone counts its buckets from the Unix epoch, like `date_bin`.
    let starts_on_monday = default_origin(interval) != 0
        && matches!(key, Expr::ScalarFunction(call) if call.name() == "time_bucket");
    let zone = zone.and_then(|zone| zone.try_as_str()?);
    let zone = zone.or(starts_on_monday.then_some("UTC"));

    let nanoseconds =
        i128::from(interval.days) * i128::from(DAY) + i128::from(interval.nanoseconds);
    Ok(BucketKey {
        interval: match interval.months {
            0 => format_seconds(nanoseconds / i128::from(SECOND)).into(),
            months => format!("{months}mo").into(),
        },
        zone: zone.map(Arc::from),
        width_ns,
    })
}

/// Formats a duration in the largest unit that divides it.
fn format_seconds(seconds: i128) -> String {
    let units = [(86_400, "d"), (3_600, "h"), (60, "m")];
    let unit = units.into_iter().find(|(size, _)| seconds % size == 0);
    let (size, name) = unit.unwrap_or((1, "s"));
    format!("{}{name}", seconds / size)
}

/// Returns whether the buckets of a view are weeks that start on Thursday, unlike those of
/// `time_bucket` without an origin.
pub(super) fn has_weeks_from_epoch(definition: &ViewDefinition) -> bool {
    let interval = positive_interval(&ScalarValue::from(&*definition.interval), "time_bucket");
    definition.zone.is_none() && interval.is_ok_and(|interval| default_origin(interval) != 0)
}

/// Returns the query of a view, with the current names of its table and columns.
pub(crate) fn view_query(source: &TableSchema, definition: &ViewDefinition) -> String {
    let name_of = |id: ColumnId| {
        source
            .column_by_id(id)
            .map(|column| quote_identifier(&column.name))
    };

    let mut items = Vec::new();
    let mut keys = Vec::new();
    for (name, output) in &definition.columns {
        let value = match output {
            ViewOutput::Bucket if has_weeks_from_epoch(definition) => {
                let days = definition.interval.trim_end_matches('d');
                format!("date_bin(INTERVAL '{days} days', {TIME_COLUMN})")
            }
            ViewOutput::Bucket => {
                let zone = definition.zone.as_ref().map(|zone| format!(", '{zone}'"));
                let interval = &definition.interval;
                let zone = zone.unwrap_or_default();
                format!("time_bucket('{interval}', {TIME_COLUMN}{zone})")
            }
            ViewOutput::Tag(id) => name_of(*id).unwrap_or_default(),
            ViewOutput::Aggregate(aggregate) => aggregate_sql(source, aggregate),
        };

        items.push(format!("{value} AS {}", quote_identifier(name)));
        if !matches!(output, ViewOutput::Aggregate(_)) {
            keys.push(items.len().to_string());
        }
    }

    let items = items.join(", ");
    let table = quote_identifier(&source.name);
    let keys = keys.join(", ");
    format!("SELECT {items} FROM {table} GROUP BY {keys}")
}

/// Returns the call of `aggregate`, with the current names of its columns.
pub(crate) fn aggregate_sql(source: &TableSchema, aggregate: &FieldAggregate) -> String {
    let column = aggregate.field.and_then(|id| source.column_by_id(id));
    let column = match (column, &aggregate.expression) {
        (Some(column), _) => quote_identifier(&column.name),
        (None, Some(expression)) => expression.text.to_sql(source),
        (None, None) => "*".to_owned(),
    };
    let arguments = match aggregate.kind {
        AggregateKind::DistinctTags => format!("DISTINCT {column}"),
        AggregateKind::First | AggregateKind::Last => format!("{column}, {TIME_COLUMN}"),
        AggregateKind::ApproxPercentile { fraction, digits } => {
            format!("{column}, {}, {digits}", f64::from_bits(fraction))
        }
        AggregateKind::Steps(statistic) => {
            let options = statistic
                .options()
                .into_iter()
                .map(|option| format!(", '{option}'"));
            format!("{column}, {TIME_COLUMN}{}", String::from_iter(options))
        }
        _ => column,
    };

    let on_fields = aggregate.filter.as_ref().filter(|_| !is_state(aggregate));
    let terms = aggregate.tag_filter.iter().chain(on_fields);
    let condition = match &aggregate.condition {
        Some(condition) => Some(condition.text.to_sql(source)),
        None => RowFilter::all(terms.map(|filter| RowFilter::clone(filter)))
            .map(|condition| filter::to_sql(&condition, source)),
    };
    let clause = condition.map(|condition| format!(" FILTER (WHERE {condition})"));
    format!(
        "{}({arguments}){}",
        aggregate.kind.name(),
        clause.unwrap_or_default()
    )
}
