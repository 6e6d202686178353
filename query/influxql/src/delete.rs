//! Executes `DELETE`, `DROP SERIES` and `DROP MEASUREMENT`, and the delete API of InfluxDB 2. Each
//! becomes one SQL statement per table.

use std::sync::Arc;

use chrono::DateTime;
use cluster::Permission;
use model::ColumnKind;
use query::{AccessMode, Engine, Error, Result, RunOptions};

use crate::condition::{conjuncts, from_where, quote_identifier};
use crate::context::Context;
use crate::plan::{Scope, Table, TimeEvaluator, TimeRange};
use crate::syntax::{self, Delete, Expr, Kind, Measurement, Operator, Qualifier, Value};

/// Checks that the request may remove data from the databases of `sources`.
pub(crate) fn authorize(context: &Context, statement: &str, sources: &[Measurement]) -> Result<()> {
    for source in sources {
        let database = context.scope.database_of(source);
        let access = &context.options.access;
        access.check(Permission::Admin, Some(&database))?;
    }
    match context.options.access_mode {
        AccessMode::ReadWrite => Ok(()),
        AccessMode::ReadOnly => Err(Error::ReadOnly {
            statement: statement.to_owned(),
        }),
    }
}

/// Executes `DELETE` or `DROP SERIES`.
pub(crate) async fn delete(context: &Context, delete: &Delete) -> Result<()> {
    let times = TimeEvaluator {
        now: context.now(),
        zone: None,
    };
    let (condition, range) = times.split(delete.condition.as_ref())?;
    let tables = find_tables(context, &delete.sources).await?;
    delete_rows(context, &tables, condition.as_ref(), range).await
}

/// Executes `DROP MEASUREMENT`. As in InfluxDB, a missing measurement is not an error.
pub(crate) async fn drop_measurement(context: &Context, source: &Measurement) -> Result<()> {
    for table in find_tables(context, std::slice::from_ref(source)).await? {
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
/// Fails if the request is invalid or not permitted, or like a SQL `DELETE`. The tables before the
/// one that failed keep their deletes.
pub async fn delete_by_predicate(
    engine: &Arc<Engine>,
    database: &str,
    (start, stop): (&str, &str),
    predicate: &str,
    options: RunOptions,
) -> Result<()> {
    let context = Context {
        engine: engine.clone(),
        options,
        scope: Scope {
            database: database.to_owned(),
            policy: String::new(),
        },
    };

    let sources = [Measurement::all()];
    authorize(&context, "DELETE", &sources)?;

    let range = TimeRange {
        start: parse_time("start", start)?,
        end: parse_time("stop", stop)?,
    };
    if range.start > range.end {
        return Err(Error::sql("invalid time range: start is after stop"));
    }
    let terms = syntax::parse_predicate(predicate)
        .map_err(|reason| Error::sql(format!("invalid predicate: {reason}")))?;

    let mut tables = find_tables(&context, &sources).await?;
    let mut condition = None;
    for (key, operator, value) in terms {
        match key.as_str() {
            "_measurement" => tables
                .retain(|table| (*table.schema.name == *value) == (operator == Operator::Equal)),
            "_field" => {
                return Err(Error::sql(
                    "invalid predicate: deleting by _field is not supported; remove a field with \
                     ALTER TABLE … DROP COLUMN",
                ));
            }
            _ => {
                let tag = Expr::Column(key, Some(Qualifier::Kind(Kind::Tag)));
                let term = Expr::binary(operator, tag, Expr::Literal(Value::string(&value)));
                condition = Some(match condition {
                    Some(earlier) => Expr::binary(Operator::And, earlier, term),
                    None => term,
                });
            }
        }
    }

    delete_rows(&context, &tables, condition.as_ref(), range).await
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
    // A stale catalog would take a new tag for one that no row has.
    context.cluster().metadata().refresh().await?;
    context.scope.tables(&context.cluster().catalog(), sources)
}

async fn delete_rows(
    context: &Context,
    tables: &[Table],
    condition: Option<&Expr>,
    range: TimeRange,
) -> Result<()> {
    if let Some(condition) = condition {
        check_keys(tables, condition, false)?;
    }
    for table in tables {
        if let Some(filters) = conjuncts(&table.schema, condition, range)? {
            let sql = format!("DELETE{}", from_where(&table.schema, &filters));
            run(context, table, &sql).await?;
        }
    }
    Ok(())
}

/// Rejects the keys that would be taken for a missing tag and thus match every row: a field that is
/// used as a tag, and an unknown key in a negated comparison.
fn check_keys(tables: &[Table], expr: &Expr, is_negated: bool) -> Result<()> {
    match expr {
        Expr::Binary(operator, left, right) => {
            let is_negated = matches!(operator, Operator::NotEqual | Operator::NotMatches);
            check_keys(tables, left, is_negated)?;
            check_keys(tables, right, is_negated)
        }
        Expr::Column(key, qualifier) => {
            let mut columns = tables.iter().filter_map(|table| table.schema.column(key));
            if is_negated && !tables.is_empty() && columns.clone().next().is_none() {
                return Err(Error::sql(format!(
                    "invalid predicate: no selected table has the tag '{key}', so its negation \
                     would match every row; check the name"
                )));
            }

            if matches!(qualifier, Some(Qualifier::Kind(Kind::Tag)))
                && columns.any(|column| matches!(column.kind, ColumnKind::Field(_)))
            {
                return Err(Error::sql(format!(
                    "invalid predicate: '{key}' is a field, not a tag; delete by field values with \
                     DELETE in SQL"
                )));
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

async fn run(context: &Context, table: &Table, sql: &str) -> Result<()> {
    let results = context.run_sql(&table.database, sql).await?;
    results.collect().await.map(drop)
}
