//! Executes `DELETE`, `DROP SERIES` and `DROP MEASUREMENT`, and the delete API of InfluxDB 2. Each
//! becomes one SQL statement per table. The statements cover all retention policies, and the API
//! covers its bucket.

use std::sync::Arc;

use chrono::DateTime;
use futures::TryStreamExt;
use model::Catalog;
use model::device_tag::is_internal_table;
use model::text::quote_identifier;
use query::{Engine, Error, Result, RunOptions};
use sql::runtime::cancel::check_current;

use crate::condition::{conjuncts, from_where};
use crate::context::{Context, Output};
use crate::delete_checks::{check_condition, check_measurement, check_times};
use crate::plan::{Scope, Table, TimeEvaluator, TimeRange};
use crate::policy::authorize_change;
use crate::syntax::{self, Delete, Expr, Kind, Measurement, Operator, Qualifier, Value};

/// The key of a predicate that selects tables.
const MEASUREMENT_KEY: &str = "_measurement";

/// Checks that the request may remove data from all retention policies of the databases of
/// `sources`.
pub(crate) fn authorize(context: &Context, statement: &str, sources: &[Measurement]) -> Result<()> {
    sources.iter().try_for_each(|source| {
        authorize_change(context, statement, context.scope.whole_database_of(source))
    })
}

/// Executes `DELETE` or `DROP SERIES`.
pub(crate) async fn delete(context: &Context, delete: &Delete) -> Result<()> {
    if let Some(condition) = &delete.condition {
        check_times(condition, delete.is_drop_series)?;
    }
    let times = TimeEvaluator {
        now: context.now(),
        zone: None,
    };
    let (condition, range) = times.split(delete.condition.as_ref())?;

    let mut tables = find_tables(context, &delete.sources).await?;
    let names = delete.sources.iter().flat_map(|source| &source.name.listed);
    for name in names.clone() {
        check_measurement(&tables, name)?;
    }
    tables.retain(|table| {
        holds_readings(table) || names.clone().any(|name| **name == *table.schema.name)
    });
    if range != TimeRange::ALL {
        tables.retain(|table| !table.schema.is_attribute_table);
    }
    delete_rows(context, &tables, condition.as_ref(), range).await
}

/// Executes `DROP MEASUREMENT`. As in InfluxDB, a missing measurement is not an error.
pub(crate) async fn drop_measurement(context: &Context, source: &Measurement) -> Result<()> {
    let mut tables = find_tables(context, std::slice::from_ref(source)).await?;
    // A view prevents the drop, which must then leave the other policies as they are.
    tables.sort_by_key(|table| table.schema.visible_views().next().is_none());

    for table in tables {
        let name = quote_identifier(&table.schema.name);
        run(context, &table, &format!("DROP TABLE IF EXISTS {name}")).await?;
    }
    Ok(())
}

/// Executes a request to InfluxDB 2's `/api/v2/delete`.
///
/// `start` and `stop` are RFC 3339 times, and both are included. `predicate` is empty or has the
/// form `_measurement="m" AND tag="a" AND other!="b"`.
///
/// # Errors
///
/// A request that is invalid or not permitted deletes nothing. After any other failure, the tables
/// before the one that failed keep their deletes.
pub async fn delete_by_predicate(
    engine: &Arc<Engine>,
    database: &str,
    (start, stop): (&str, &str),
    predicate: &str,
    options: RunOptions,
) -> Result<()> {
    let context = Context {
        engine: engine.clone(),
        options: RunOptions {
            // The duration of a delete depends on the amount of data.
            timeout: Some(engine.options().max_timeout),
            ..options
        },
        patterns: Vec::new(),
        scope: Scope {
            database: database.to_owned(),
            policy: String::new(),
        },
    };

    authorize(&context, "DELETE", &[Measurement::all()])?;

    let range = TimeRange {
        start: parse_time("start", start)?,
        end: parse_time("stop", stop)?,
    };
    if range.start > range.end {
        return Err(Error::sql("invalid time range: start is after stop"));
    }

    let predicate = predicate.to_owned();
    let mut output = context.spawn(move |context, _: Output<()>| async move {
        delete_matches(&context, &predicate, range).await
    });
    output.try_next().await.map(drop)
}

async fn delete_matches(context: &Context, predicate: &str, range: TimeRange) -> Result<()> {
    let terms = syntax::parse_predicate(predicate)
        .map_err(|reason| Error::sql(format!("invalid predicate: {reason}")))?;

    let catalog = latest_catalog(context).await?;
    let mut tables = context.scope.tables(&catalog, &[Measurement::all()])?;
    for term in terms.iter().filter(|term| term.key == MEASUREMENT_KEY) {
        check_measurement(&tables, &term.value)?;
    }
    if !terms
        .iter()
        .any(|term| term.key == MEASUREMENT_KEY && term.operator == Operator::Equal)
    {
        tables.retain(holds_readings);
    }

    let mut comparisons = Vec::new();
    for term in &terms {
        let is_equal = term.operator == Operator::Equal;
        match term.key.as_str() {
            MEASUREMENT_KEY => {
                tables.retain(|table| (*table.schema.name == *term.value) == is_equal);
            }
            "_field" => {
                return Err(Error::sql(
                    "invalid predicate: deleting by _field is not supported; remove a field with \
                     ALTER TABLE … DROP COLUMN",
                ));
            }
            key => {
                comparisons.push(compare_tag(key, term.operator, &term.value));
                // Unlike in InfluxQL, no term matches a series that lacks the tag.
                if !is_equal || term.value.is_empty() {
                    comparisons.push(compare_tag(key, Operator::NotEqual, ""));
                }
            }
        }
    }

    let condition = comparisons
        .into_iter()
        .reduce(|left, right| Expr::binary(Operator::And, left, right));
    delete_rows(context, &tables, condition.as_ref(), range).await
}

/// Returns whether a delete reaches `table` without naming it. Attributes, Kafka's offsets and the
/// state of alerts are not readings, and a condition such as `tag != 'x'` would match all their rows.
fn holds_readings(table: &Table) -> bool {
    !table.schema.is_attribute_table && !is_internal_table(&table.schema.name)
}

fn compare_tag(key: &str, operator: Operator, value: &str) -> Expr {
    let tag = Expr::Column(key.to_owned(), Some(Qualifier::Kind(Kind::Tag)));
    Expr::binary(operator, tag, Expr::Literal(Value::string(value)))
}

/// Parses an RFC 3339 time into nanoseconds. A time outside their range means no bound.
fn parse_time(name: &str, text: &str) -> Result<i64> {
    let time = DateTime::parse_from_rfc3339(text).map_err(|error| {
        Error::sql(format!(
            "invalid {name} time: {error}; use RFC 3339, such as 2026-01-31T12:00:00Z"
        ))
    })?;
    let unbounded = if time.timestamp() < 0 {
        i64::MIN
    } else {
        i64::MAX
    };
    Ok(time.timestamp_nanos_opt().unwrap_or(unbounded))
}

async fn find_tables(context: &Context, sources: &[Measurement]) -> Result<Vec<Table>> {
    let catalog = latest_catalog(context).await?;
    let access = &context.options.access;
    context
        .scope
        .tables_in_all_policies(&catalog, access, sources)
}

async fn latest_catalog(context: &Context) -> Result<Arc<Catalog>> {
    // A stale catalog would take a new tag for one that no row has.
    context.cluster().metadata().refresh().await?;
    Ok(context.cluster().catalog())
}

/// Deletes from each of `tables`, once the delete is known to be valid for all of them.
async fn delete_rows(
    context: &Context,
    tables: &[Table],
    condition: Option<&Expr>,
    range: TimeRange,
) -> Result<()> {
    if let Some(condition) = condition {
        check_condition(tables, condition)?;
    }
    let mut statements = Vec::new();
    for table in tables {
        check_current()?;
        if let Some(filters) = conjuncts(&table.schema, condition, range)? {
            let sql = format!("DELETE{}", from_where(&table.schema, &filters));
            statements.push((table, sql));
        }
    }

    // The statements differ, so a later one could exceed a limit of SQL that the first one meets.
    for (table, sql) in statements.iter().skip(1) {
        let options = RunOptions {
            describe_only: true,
            ..context.options.clone()
        };
        let description = context.engine.run(&table.database, sql, options).await?;
        description.collect().await?;
    }

    for (table, sql) in &statements {
        run(context, table, sql).await?;
    }
    Ok(())
}

async fn run(context: &Context, table: &Table, sql: &str) -> Result<()> {
    let results = context.run_sql(&table.database, sql).await?;
    results.collect().await.map(drop)
}
