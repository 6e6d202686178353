//! Executes `SHOW` statements and formats their results like InfluxDB 1.

use cluster::Access;
use model::schema::is_default_policy;
use model::{Catalog, TableSchema};
use serde_json::{Value, json};

use super::matcher::{NameMatcher, WhereClause, quote_identifier};
use super::parser::{ShowKind, ShowStatement};

/// Maximum number of result rows across all statements of a request, including the values that
/// `SHOW TAG VALUES` reads. All of them are buffered before the response is sent.
pub(super) const MAX_RESULT_ROWS: usize = 100_000;

/// The stored rows, for results that the catalog cannot provide. Tests replace the engine with a
/// stub.
pub(super) trait RowSource {
    /// Runs `sql` on behalf of a client and returns the first column as strings, or an error
    /// message.
    fn first_column(
        &self,
        access: Access,
        database: &str,
        sql: &str,
    ) -> impl Future<Output = Result<Vec<String>, String>> + Send;
}

/// Executes the `SHOW` statements of one request.
pub(super) struct ShowExecutor<'a, R> {
    rows: &'a R,
    /// The client's permissions.
    access: Access,
    /// Remaining row budget of the request.
    remaining_rows: usize,
}

impl<'a, R: RowSource> ShowExecutor<'a, R> {
    /// Creates an executor that uses `rows` for results that depend on stored rows.
    pub(super) fn new(rows: &'a R, access: Access) -> ShowExecutor<'a, R> {
        ShowExecutor {
            rows,
            access,
            remaining_rows: MAX_RESULT_ROWS,
        }
    }

    /// Executes a database-scoped `SHOW`. Returns the series, or the error message, for one entry
    /// of `results`.
    pub(super) async fn show(
        &mut self,
        catalog: &Catalog,
        database: &str,
        statement: &ShowStatement,
    ) -> Result<Vec<Value>, String> {
        if statement.kind == ShowKind::RetentionPolicies {
            let policies = self.policies(catalog, database);
            if !policies.is_empty() {
                return self.series(
                    "",
                    &[
                        "name",
                        "duration",
                        "shardGroupDuration",
                        "replicaN",
                        "default",
                    ],
                    policies,
                );
            }
        }
        let Some(schema) = catalog.database(database) else {
            // To clients, the default database exists even before the first write.
            return if database == model::schema::DEFAULT_DATABASE {
                Ok(Vec::new())
            } else {
                Err(format!("database not found: {database}"))
            };
        };
        let ShowStatement {
            kind,
            tables,
            conditions,
            limit,
            offset,
        } = statement;
        let matching_tables = || schema.tables.values().filter(|t| tables.matches(&t.name));
        let page_end = offset.saturating_add(*limit);
        let page = |values: Vec<Value>| {
            values
                .into_iter()
                .skip(*offset)
                .take(*limit)
                .collect::<Vec<_>>()
        };
        let mut results = Vec::new();
        match kind {
            ShowKind::Measurements => {
                let mut names = Vec::new();
                for table in matching_tables() {
                    if names.len() == page_end {
                        break;
                    }
                    if conditions.is_empty()
                        || self.has_rows(database, table, None, conditions).await?
                    {
                        names.push(json!([table.name]));
                    }
                }
                results.extend(self.series("measurements", &["name"], page(names))?);
            }
            ShowKind::RetentionPolicies => {
                unreachable!("an existing database has a retention policy")
            }
            ShowKind::TagKeys => {
                for table in matching_tables() {
                    let mut keys = Vec::new();
                    for tag in table.tags() {
                        if conditions.is_empty()
                            || self
                                .has_rows(database, table, Some(&tag.name), conditions)
                                .await?
                        {
                            keys.push(json!([tag.name]));
                        }
                    }
                    results.extend(self.series(&table.name, &["tagKey"], page(keys))?);
                }
            }
            ShowKind::FieldKeys => {
                for table in matching_tables() {
                    let keys = table
                        .fields()
                        .map(|c| json!([c.name, c.kind.name()]))
                        .collect();
                    results.extend(self.series(
                        &table.name,
                        &["fieldKey", "fieldType"],
                        page(keys),
                    )?);
                }
            }
            ShowKind::TagValues(tags) => {
                for table in matching_tables() {
                    let values = self
                        .tag_values(database, table, tags, conditions, page_end)
                        .await?;
                    results.extend(series(&table.name, &["key", "value"], page(values)));
                }
            }
        }
        Ok(results)
    }

    /// Lists the retention policies of `database`: its default policy, if the database exists, and
    /// one for each `database/policy` database, as created by `/write?rp=`.
    fn policies(&self, catalog: &Catalog, database: &str) -> Vec<Value> {
        let row = |name: &str, retention_ns: Option<i64>, is_default: bool| {
            json!([
                name,
                format_duration(retention_ns),
                "168h0m0s",
                1,
                is_default
            ])
        };
        let mut policies: Vec<Value> = catalog
            .database(database)
            .map(|own| row("autogen", own.retention_ns, true))
            .into_iter()
            .collect();
        let prefix = format!("{database}/");
        for (name, other) in &catalog.databases {
            if let Some(policy) = name
                .strip_prefix(&*prefix)
                .filter(|policy| !is_default_policy(policy))
                && self.access.only_database().is_none_or(|only| only == name)
            {
                policies.push(row(policy, other.retention_ns, false));
            }
        }
        policies
    }

    /// Executes `SHOW DATABASES`, listing only the databases that the client has access to.
    pub(super) fn databases(&mut self, catalog: &Catalog) -> Result<Vec<Value>, String> {
        let visible = catalog
            .databases
            .keys()
            .filter(|name| self.access.only_database().is_none_or(|only| only == *name));
        let names: Vec<Value> = visible.map(|name| json!([name])).collect();
        self.charge_rows(names.len())?;
        // Unlike other series, this one is present even when it is empty.
        Ok(vec![
            json!({"name": "databases", "columns": ["name"], "values": names}),
        ])
    }

    /// Returns the first `max_values` distinct values of the matching tags in `table`.
    async fn tag_values(
        &mut self,
        database: &str,
        table: &TableSchema,
        tags: &NameMatcher,
        conditions: &WhereClause,
        max_values: usize,
    ) -> Result<Vec<Value>, String> {
        let mut values = Vec::new();
        let Some(predicate) = conditions.to_sql(table) else {
            return Ok(values);
        };
        for tag in table
            .tags()
            .into_iter()
            .map(|column| &column.name)
            .filter(|name| tags.matches(name))
        {
            let needed = max_values.saturating_sub(values.len());
            if needed == 0 {
                break;
            }
            let select = format!(
                "SELECT DISTINCT {} FROM {}",
                quote_identifier(tag),
                quote_identifier(&table.name)
            );
            // Fetch one row more than the budget allows to detect overflow.
            let sql = format!(
                "{select} WHERE {0} IS NOT NULL AND {predicate} ORDER BY {0} LIMIT {1}",
                quote_identifier(tag),
                needed.min(self.remaining_rows + 1)
            );
            let distinct_values = self
                .rows
                .first_column(self.access.clone(), database, &sql)
                .await?;
            self.charge_rows(distinct_values.len())
                .map_err(|reason| format!("{reason}: {select}"))?;
            values.extend(distinct_values.into_iter().map(|value| json!([tag, value])));
        }
        Ok(values)
    }

    /// Returns whether `table` has a row that satisfies `conditions` and has `tag`, if given.
    async fn has_rows(
        &self,
        database: &str,
        table: &TableSchema,
        tag: Option<&str>,
        conditions: &WhereClause,
    ) -> Result<bool, String> {
        let Some(predicate) = conditions.to_sql(table) else {
            return Ok(false);
        };
        let with_tag = tag
            .map(|tag| format!(" AND {} IS NOT NULL", quote_identifier(tag)))
            .unwrap_or_default();
        let sql = format!(
            "SELECT '' FROM {} WHERE {predicate}{with_tag} LIMIT 1",
            quote_identifier(&table.name)
        );
        Ok(!self
            .rows
            .first_column(self.access.clone(), database, &sql)
            .await?
            .is_empty())
    }

    fn series(
        &mut self,
        name: &str,
        columns: &[&str],
        values: Vec<Value>,
    ) -> Result<Vec<Value>, String> {
        self.charge_rows(values.len())?;
        Ok(series(name, columns, values))
    }

    fn charge_rows(&mut self, rows: usize) -> Result<(), String> {
        self.remaining_rows = self.remaining_rows.checked_sub(rows).ok_or_else(|| {
            format!(
                "the result would have more than {MAX_RESULT_ROWS} rows (limit max_result_rows, \
                 fixed): add FROM or LIMIT, send fewer statements at a time, or use SQL"
            )
        })?;
        Ok(())
    }
}

fn series(name: &str, columns: &[&str], values: Vec<Value>) -> Vec<Value> {
    if values.is_empty() {
        return Vec::new();
    }
    let mut entry = json!({"columns": columns, "values": values});
    if !name.is_empty() {
        entry["name"] = json!(name);
    }
    vec![entry]
}

/// Formats a duration like InfluxDB.
fn format_duration(ns: Option<i64>) -> String {
    let seconds = ns.unwrap_or(0) / 1_000_000_000;
    match seconds {
        0 => "0s".to_owned(),
        s => format!("{}h{}m{}s", s / 3600, s / 60 % 60, s % 60),
    }
}
