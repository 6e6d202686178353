//! One side of a comparison: its schema, and the queries that `alluvium verify` runs on it.
//!
//! A token with a scope can read only `system.databases`, `system.tables` and `system.columns`, so
//! the other system tables are read only at the source.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::Context;
use client::Client;
use http::{HeaderValue, Method};
use model::Timestamp;
use model::text::{quote_identifier, quote_literal};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::commands::now_ns;

/// The longest timeout that a server accepts. One day of a large table can exceed the default.
const QUERY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// A retention policy of a database, with the schema that the token sees.
pub(super) struct Database {
    client: Client,
    pub(super) policy: Policy,
    pub(super) tables: BTreeMap<String, Table>,
}

/// A row of `system.databases`.
#[derive(Default, Deserialize)]
pub(super) struct Policy {
    /// The name in system tables: `D` for the default policy, and otherwise `D/P`.
    database: String,
    qualified_name: String,
    retention_ns: Option<i64>,
}

/// A table or an attribute table.
#[derive(Default)]
pub(super) struct Table {
    retention_ns: Option<i64>,
    pub(super) columns: BTreeMap<String, Column>,
}

/// A row of `system.columns`, with the retention of its table.
#[derive(Deserialize)]
pub(super) struct Column {
    table: String,
    retention_ns: Option<i64>,
    pub(super) name: String,
    pub(super) kind: String,
    pub(super) data_type: String,
}

/// A row of `system.replications`.
#[derive(Deserialize)]
pub(super) struct Replication {
    pub(super) name: String,
    pub(super) remote: String,
    pub(super) target_database: String,
    /// Names separated by commas, or `None` for all tables.
    pub(super) tables: Option<String>,
}

/// The rows of one UTC day that are either before the start of the command, or recent.
#[derive(Clone, Copy, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Part {
    pub(super) day: i32,
    pub(super) is_recent: bool,
}

/// The number of rows in a [`Part`], and the sum of their hashes in decimal.
#[derive(Deserialize, PartialEq, Eq)]
pub(super) struct Digest {
    pub(super) rows: u64,
    sum: String,
}

impl Policy {
    /// Returns whether `name` is one of the two names of this policy.
    pub(super) fn is_named(&self, name: &str) -> bool {
        name == self.database || name == self.qualified_name
    }
}

impl Table {
    /// Returns whether this is an attribute table, which has no time.
    pub(super) fn is_attribute_table(&self) -> bool {
        self.columns.values().all(|column| column.kind != "time")
    }
}

impl Database {
    /// Loads the schema of the database that `client` has selected.
    pub(super) async fn open(mut client: Client) -> anyhow::Result<Database> {
        client.timeout = Some(QUERY_TIMEOUT);
        let mut database = Database {
            client,
            policy: Policy::default(),
            tables: BTreeMap::new(),
        };
        database.reload().await?;
        Ok(database)
    }

    /// Returns the identity of the cluster, and the full name of the policy in it.
    pub(super) async fn identity(&self) -> anyhow::Result<(Option<HeaderValue>, &str)> {
        let response = self.client.send(Method::GET, "/ping", &[], &[], "").await?;
        let cluster = response.headers().get("alluvium-cluster-hash").cloned();
        Ok((cluster, &self.policy.qualified_name))
    }

    /// Loads the schema and the retentions again.
    pub(super) async fn reload(&mut self) -> anyhow::Result<()> {
        let name = quote_literal(&self.client.db);
        let sql =
            format!("SELECT * FROM system.databases WHERE {name} IN (database, qualified_name)");
        let policy = self.select(&sql).await?.pop();
        self.policy = policy.with_context(|| format!("database {name} not found"))?;

        let sql = format!(
            r#"SELECT "table", retention_ns, "column" AS name, kind, type AS data_type
               FROM system.columns JOIN system.tables USING (database, "table") WHERE {}"#,
            self.in_database()
        );
        let columns: Vec<Column> = self.select(&sql).await?;
        self.tables.clear();
        for column in columns {
            let table = self.tables.entry(column.table.clone()).or_default();
            table.retention_ns = column.retention_ns;
            table.columns.insert(column.name.clone(), column);
        }
        Ok(())
    }

    /// Returns the table `name`, unless it is missing or an attribute table.
    pub(super) fn table(&self, name: &str) -> Option<&Table> {
        let table = self.tables.get(name)?;
        (!table.is_attribute_table()).then_some(table)
    }

    /// Returns the time before which rows of `table` have expired, if it has a retention. A missing
    /// table has the retention that it would be created with.
    pub(super) fn cutoff(&self, table: &str) -> Option<Timestamp> {
        let table = self.table(table);
        let retention_ns = table.map_or(self.policy.retention_ns, |table| table.retention_ns)?;
        Some(Timestamp(now_ns().saturating_sub(retention_ns)))
    }

    /// Lists the replications of this database. There are none if the token may not list them.
    pub(super) async fn replications(&self) -> anyhow::Result<Vec<Replication>> {
        let sql = format!(
            "SELECT name, remote, target_database, tables FROM system.replications WHERE {} \
             ORDER BY name",
            self.in_database()
        );
        self.select(&sql)
            .await
            .or_else(|error| match error.downcast_ref() {
                Some(client::Error::Rejected(response)) if response.status.as_u16() == 403 => {
                    Ok(Vec::new())
                }
                _ => Err(error),
            })
    }

    /// Lists the materialized views that have buckets whose rows have expired from their table.
    pub(super) async fn views_with_frozen_buckets(&self) -> anyhow::Result<Vec<String>> {
        #[derive(Deserialize)]
        struct View {
            name: String,
            source_table: String,
        }
        #[derive(Deserialize)]
        struct ViewColumn {
            column_name: String,
            data_type: String,
        }

        let sql = format!(
            "SELECT name, source_table FROM system.materialized_views WHERE {} ORDER BY name",
            self.in_database()
        );
        let mut frozen = Vec::new();
        for View { name, source_table } in self.select::<View>(&sql).await? {
            let view = quote_identifier(&name);
            let table = quote_identifier(&source_table);
            let columns: Vec<ViewColumn> = self.select(&format!("DESCRIBE {view}")).await?;
            let Some(bucket) = columns
                .iter()
                .find(|column| column.data_type.starts_with("Timestamp"))
            else {
                continue;
            };

            // Buckets stay frozen if the retention is lengthened. They then precede the bucket of
            // the table's oldest row.
            let cutoff = self.cutoff(&source_table).unwrap_or(Timestamp(i64::MIN));
            let sql = format!(
                "SELECT count(*) AS buckets
                 FROM (SELECT DISTINCT {} AS bucket FROM {view}),
                      (SELECT min(time) AS oldest FROM {table})
                 WHERE oldest IS NULL OR bucket <= oldest
                 HAVING min(bucket) < '{}' OR count(*) > count(DISTINCT oldest)",
                quote_identifier(&bucket.column_name),
                cutoff.to_rfc3339()
            );
            if !self.select::<serde_json::Value>(&sql).await?.is_empty() {
                frozen.push(name);
            }
        }
        Ok(frozen)
    }

    /// Returns the number of rows of `table` on each of the `days` that has any.
    pub(super) async fn count_rows(
        &self,
        table: &str,
        days: &RangeInclusive<i32>,
    ) -> anyhow::Result<BTreeMap<i32, u64>> {
        #[derive(Deserialize)]
        struct Row {
            day: i32,
            rows: u64,
        }

        if self.table(table).is_none() {
            return Ok(BTreeMap::new());
        }
        let sql = format!(
            "SELECT time::DATE::BIGINT AS day, count(*) AS rows FROM {} GROUP BY 1",
            rows_of_days(table, days)
        );
        let rows = self.select::<Row>(&sql).await?.into_iter();
        Ok(rows.map(|row| (row.day, row.rows)).collect())
    }

    /// Sums the expression `row_hash` over each part of the `days`, and skips the rows for which it
    /// is NULL. Rows from `started` on are recent.
    pub(super) async fn digests(
        &self,
        table: &str,
        row_hash: &str,
        days: &RangeInclusive<i32>,
        started: Timestamp,
    ) -> anyhow::Result<Vec<(Part, Digest)>> {
        #[derive(Deserialize)]
        struct Row {
            #[serde(flatten)]
            part: Part,
            #[serde(flatten)]
            digest: Digest,
        }

        // A hash has 19 digits, so the sum of fewer than 10^19 of them cannot overflow.
        let sql = format!(
            "SELECT day, is_recent, count(hash) AS rows, sum(hash::DECIMAL(38, 0))::TEXT AS sum
             FROM (SELECT time::DATE::BIGINT AS day, time >= '{}' AS is_recent, {row_hash} AS hash
                   FROM {})
             GROUP BY 1, 2 HAVING count(hash) > 0",
            started.to_rfc3339(),
            rows_of_days(table, days)
        );
        let rows = self.select::<Row>(&sql).await?.into_iter();
        Ok(rows.map(|row| (row.part, row.digest)).collect())
    }

    /// Returns the condition that selects this database in a system table.
    fn in_database(&self) -> String {
        format!("database = {}", quote_literal(&self.policy.database))
    }

    async fn select<Row: DeserializeOwned>(&self, sql: &str) -> anyhow::Result<Vec<Row>> {
        let response = self.client.sql(sql, "json").await?;
        let mut body = response.into_body();
        let mut json = Vec::new();
        while let Some(frame) = client::next_frame(&mut body).await? {
            json.extend(frame.into_data().unwrap_or_default());
        }
        serde_json::from_slice(&json)
            .with_context(|| format!("unexpected response from {}", self.client.url()))
    }
}

/// Returns the text after `FROM` that selects the rows of `table` on the `days`.
fn rows_of_days(table: &str, days: &RangeInclusive<i32>) -> String {
    let first = Timestamp(*Timestamp::times_of_day(*days.start()).start());
    let last = Timestamp(*Timestamp::times_of_day(*days.end()).end());
    format!(
        "{} WHERE time BETWEEN '{}' AND '{}'",
        quote_identifier(table),
        first.to_rfc3339(),
        last.to_rfc3339()
    )
}
