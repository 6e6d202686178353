//! Executes `SHOW` statements.
//!
//! Results come from the catalog, except that tag values and statements with a `WHERE` clause run
//! SQL. They are buffered, within a row budget for the whole request.

use std::sync::Arc;

use model::Catalog;
use model::schema::{DEFAULT_DATABASE, is_default_policy};
use query::{Error, Result};
use sql::runtime::cancel::check_current;

use crate::condition::{conjuncts, from_where, quote_identifier};
use crate::context::Context;
use crate::plan::{Table, TimeEvaluator};
use crate::select::decode;
use crate::series::{Column, Row, Series, SeriesKey, Shape};
use crate::syntax::{Kind, Page, Show, ShowKind, Value};

/// Maximum number of rows that all `SHOW` statements of a request list, before `OFFSET`.
const MAX_RESULT_ROWS: usize = 100_000;

/// The complete result of a `SHOW` statement.
#[derive(Default)]
pub(crate) struct Listing {
    pub shape: Shape,
    pub series: Vec<Series>,
}

impl Listing {
    /// Creates an empty result with string columns.
    fn new(columns: &[&str]) -> Listing {
        let column = |name: &&str| Column {
            name: Arc::from(*name),
            kind: Some(Kind::String),
        };
        let mut listing = Listing::default();
        listing.shape.columns = columns.iter().map(column).collect();
        listing
    }

    /// Adds a series with one page of `rows`. It is omitted if that is empty.
    fn push(&mut self, name: &str, rows: Vec<Vec<Value>>, page: Page) {
        let rows = rows.into_iter().skip(page.offset).take(page.limit);
        let series = series(name, rows.collect());
        if !series.rows.is_empty() {
            self.series.push(series);
        }
    }
}

fn series(name: &str, rows: Vec<Vec<Value>>) -> Series {
    Series {
        key: SeriesKey {
            measurement: name.into(),
            tags: Vec::new(),
        },
        rows: rows
            .into_iter()
            .map(|values| Row { time: 0, values })
            .collect(),
    }
}

/// Executes the `SHOW` statements of one request.
pub(crate) struct ShowExecutor<'a> {
    context: &'a Context,
    /// Remaining row budget of the request.
    remaining_rows: usize,
}

impl<'a> ShowExecutor<'a> {
    pub(crate) fn new(context: &'a Context) -> ShowExecutor<'a> {
        ShowExecutor {
            context,
            remaining_rows: MAX_RESULT_ROWS,
        }
    }

    fn is_visible(&self, database: &str) -> bool {
        let only = self.context.options.access.only_database();
        only.is_none_or(|only| **only == *database)
    }

    /// Lists the databases that the client has access to.
    pub(crate) fn databases(&mut self, catalog: &Catalog) -> Result<Listing> {
        let visible = catalog
            .databases
            .keys()
            .filter(|name| self.is_visible(name));
        let rows: Vec<Vec<Value>> = visible.map(|name| vec![Value::string(name)]).collect();
        self.charge_rows(rows.len())?;
        // Unlike other series, this one is present even when it is empty.
        let mut listing = Listing::new(&["name"]);
        listing.series.push(series("databases", rows));
        Ok(listing)
    }

    /// Lists the retention policies of `database`: its default policy, if the database exists, and
    /// one for each `database/policy` database, as created by `/write?rp=`.
    pub(crate) fn policies(&mut self, catalog: &Catalog, database: &str) -> Result<Listing> {
        let row = |name: &str, retention_ns: Option<i64>, is_default: bool| {
            vec![
                Value::string(name),
                Value::string(&format_duration(retention_ns)),
                Value::string("168h0m0s"),
                Value::Integer(1),
                Value::Boolean(is_default),
            ]
        };

        let mut rows = Vec::new();
        if let Some(own) = catalog.database(database) {
            rows.push(row("autogen", own.retention_ns, true));
        }
        let prefix = format!("{database}/");
        for (name, other) in &catalog.databases {
            if let Some(policy) = name.strip_prefix(prefix.as_str())
                && !is_default_policy(policy)
                && self.is_visible(name)
            {
                rows.push(row(policy, other.retention_ns, false));
            }
        }

        if rows.is_empty() && database != DEFAULT_DATABASE {
            let name = database.to_owned();
            return Err(Error::DatabaseNotFound { name });
        }
        self.charge_rows(rows.len())?;

        let columns = [
            "name",
            "duration",
            "shardGroupDuration",
            "replicaN",
            "default",
        ];
        let mut listing = Listing::new(&columns);
        listing.shape.columns[3].kind = Some(Kind::Integer);
        listing.shape.columns[4].kind = Some(Kind::Boolean);
        listing.push("", rows, Page::ALL);
        Ok(listing)
    }

    /// Executes a `SHOW` statement about measurements.
    pub(crate) async fn show(&mut self, catalog: &Catalog, show: &Show) -> Result<Listing> {
        let times = TimeEvaluator {
            now: self.context.now(),
            zone: None,
        };
        let (condition, range) = times.split(show.condition.as_ref())?;
        let mut listing = match show.kind {
            ShowKind::Measurements => Listing::new(&["name"]),
            ShowKind::TagKeys => Listing::new(&["tagKey"]),
            ShowKind::TagValues(_) => Listing::new(&["key", "value"]),
            ShowKind::FieldKeys => Listing::new(&["fieldKey", "fieldType"]),
        };

        let mut measurements = Vec::new();
        for table in self.context.scope.tables(catalog, &show.sources)? {
            check_current()?;
            let Some(filters) = conjuncts(&table.schema, condition.as_ref(), range)? else {
                continue;
            };
            if show.kind != ShowKind::Measurements {
                let rows = self.describe(show, &table, &filters).await?;
                self.charge_rows(rows.len())?;
                listing.push(&table.schema.name, rows, show.page);
            } else if measurements.len() < show.page.end()
                && (filters.is_empty() || self.has_rows(&table, &filters).await?)
            {
                self.charge_rows(1)?;
                measurements.push(vec![Value::string(&table.schema.name)]);
            }
        }

        listing.push("measurements", measurements, show.page);
        Ok(listing)
    }

    /// Lists the field keys, tag keys or tag values of one table, sorted by name.
    async fn describe(
        &self,
        show: &Show,
        table: &Table,
        filters: &[String],
    ) -> Result<Vec<Vec<Value>>> {
        let mut columns: Vec<&model::Column> = match show.kind {
            ShowKind::FieldKeys => table.schema.fields().collect(),
            _ => table.schema.tags(),
        };
        columns.sort_by(|left, right| left.name.cmp(&right.name));

        // Fetch one row more than the budget allows, to detect overflow.
        let max_rows = show.page.end().min(self.remaining_rows + 1);
        let mut rows = Vec::new();
        for column in columns {
            if rows.len() >= max_rows {
                break;
            }

            let key = Value::string(&column.name);
            let quoted = quote_identifier(&column.name);
            let with_tag = [filters, &[format!("{quoted} IS NOT NULL")]].concat();
            match &show.kind {
                ShowKind::FieldKeys => rows.push(vec![key, Value::string(column.kind.name())]),
                ShowKind::TagValues(tags) if tags.matches(&column.name) => {
                    let sql = format!(
                        "SELECT DISTINCT {quoted}{} ORDER BY {quoted} LIMIT {}",
                        from_where(&table.schema, &with_tag),
                        max_rows - rows.len()
                    );
                    for value in self.first_column(table, &sql).await? {
                        rows.push(vec![key.clone(), value]);
                    }
                }
                ShowKind::TagKeys => {
                    let is_used = filters.is_empty() || self.has_rows(table, &with_tag).await?;
                    rows.extend(is_used.then_some(vec![key]));
                }
                ShowKind::TagValues(_) | ShowKind::Measurements => {}
            }
        }

        Ok(rows)
    }

    async fn has_rows(&self, table: &Table, filters: &[String]) -> Result<bool> {
        let sql = format!("SELECT ''{} LIMIT 1", from_where(&table.schema, filters));
        Ok(!self.first_column(table, &sql).await?.is_empty())
    }

    async fn first_column(&self, table: &Table, sql: &str) -> Result<Vec<Value>> {
        let mut results = self.context.run_sql(&table.database, sql).await?;
        let mut values = Vec::new();
        while let Some(batch) = results.next().await {
            values.extend(decode(batch?.column(0))?);
        }
        Ok(values)
    }

    fn charge_rows(&mut self, rows: usize) -> Result<()> {
        self.remaining_rows = self.remaining_rows.checked_sub(rows).ok_or_else(|| {
            Error::sql(format!(
                "the result would have more than {MAX_RESULT_ROWS} rows (limit max_result_rows, \
                 fixed): add FROM or LIMIT, send fewer statements at a time, or use SQL"
            ))
        })?;
        Ok(())
    }
}

/// Formats a duration like InfluxDB.
fn format_duration(ns: Option<i64>) -> String {
    let seconds = ns.unwrap_or(0) / 1_000_000_000;
    match seconds {
        0 => "0s".to_owned(),
        s => format!("{}h{}m{}s", s / 3600, s / 60 % 60, s % 60),
    }
}
