//! The attribute table `kafka_offsets`. It is in the target database, so that it shares the tokens
//! and the lifetime of the rows.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use bytes::Bytes;
use client::{Client, Error, read_body};
use http::Method;
use model::Timestamp;
use serde::{Deserialize, Serialize};

use super::protocol::{PartitionFetch, Position};
use super::route::Route;
use crate::destination::{Destination, JSON_PATH};

const TABLE: &str = model::schema::KAFKA_OFFSETS_TABLE;
const COLUMNS: &str = "topic TAG, partition_id TAG, target TAG, cluster_id TAG, next_offset BIGINT, \
    lag BIGINT, expired BIGINT, rejected BIGINT, updated_at BIGINT, topic_id TEXT, \
    leader_epoch BIGINT, stored_in TEXT";

/// The tags that the partitions of one route share.
#[derive(Clone, PartialEq, Deserialize, Serialize)]
struct RouteKey {
    topic: String,
    /// The table, or `*` for line protocol.
    target: String,
    cluster_id: Option<String>,
}

#[derive(Deserialize, Serialize)]
struct Row {
    #[serde(flatten)]
    key: RouteKey,
    partition_id: String,
    #[serde(flatten)]
    position: Position,
    /// The total number of rejected lines, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    rejected: Option<u64>,
    /// Seconds since the Unix epoch.
    updated_at: Option<i64>,
    /// The hash of the alluvium cluster that acknowledged the rows.
    stored_in: Option<String>,
}

/// The stored positions of one route.
pub(super) struct OffsetTable<'a> {
    destination: &'a Destination,
    /// The destination's client, with the database of the route selected.
    client: Client,
    key: RouteKey,
    stored_in: String,
    /// The total number of rejected lines, by partition.
    rejected: BTreeMap<i32, u64>,
}

impl<'a> OffsetTable<'a> {
    pub(super) async fn open(
        destination: &'a Destination,
        route: &Route,
        cluster_id: String,
    ) -> anyhow::Result<OffsetTable<'a>> {
        let key = RouteKey {
            topic: route.topic.clone(),
            target: route.table.as_deref().unwrap_or("*").to_owned(),
            cluster_id: Some(cluster_id).filter(|id| !id.is_empty()),
        };
        let stored_in = cluster_hash(destination).await?;
        let mut client = destination.client.clone();
        client.db.clone_from(&route.database);

        Ok(OffsetTable {
            destination,
            client,
            key,
            stored_in,
            rejected: BTreeMap::new(),
        })
    }

    /// Creates the table if it is missing, and returns the position of each partition.
    pub(super) async fn load(&mut self) -> anyhow::Result<BTreeMap<i32, Position>> {
        // An empty write creates the database, if the server's settings allow that.
        let database = self.client.db.as_str();
        self.destination
            .write("/write", &[("db", database)], Bytes::new())
            .await?;
        self.execute(&format!(
            "CREATE ATTRIBUTE TABLE IF NOT EXISTS {TABLE} ({COLUMNS})"
        ))
        .await?;

        // The name of a topic has no quotes.
        let query = format!("SELECT * FROM {TABLE} WHERE topic = '{}'", self.key.topic);
        let rows = self.execute(&query).await?;
        self.parse(&rows).with_context(|| {
            let database = &self.client.db;
            format!("invalid row in the table {TABLE} of '{database}': correct or delete it")
        })
    }

    fn parse(&mut self, json: &[u8]) -> anyhow::Result<BTreeMap<i32, Position>> {
        let rows: Vec<Row> = serde_json::from_slice(json)?;
        let mut positions = BTreeMap::new();
        for mut row in rows.into_iter().filter(|row| row.key == self.key) {
            // Each shard of a backup is cut at its own time, so an offset may be ahead of its rows.
            row.position.needs_replay = row.stored_in.is_some_and(|hash| hash != self.stored_in);
            let partition = row.partition_id.parse()?;
            positions.insert(partition, row.position);
            self.rejected
                .extend(row.rejected.map(|total| (partition, total)));
        }

        if positions.values().any(|position| position.needs_replay) {
            self.destination.reporter.report(&format!(
                "warning: offsets of '{}' come from a backup, so their partitions are read again; \
                 repeat any DELETE of rows that Kafka still has, and any ERASE that the restore lacks",
                self.key.topic
            ));
        }
        Ok(positions)
    }

    /// Stores the positions after `fetched`, whose rows must be durable. `rejected` is the number
    /// of its rejected lines, by partition.
    pub(super) async fn commit(
        &mut self,
        fetched: &[PartitionFetch],
        rejected: BTreeMap<i32, u64>,
        now: Timestamp,
    ) -> anyhow::Result<()> {
        if fetched.is_empty() {
            return Ok(());
        }
        ensure!(
            cluster_hash(self.destination).await? == self.stored_in,
            "the server was restored or replaced: start again to read the records that it lacks"
        );

        for (partition, count) in rejected {
            *self.rejected.entry(partition).or_default() += count;
        }
        let rows = fetched.iter().map(|fetched| Row {
            key: self.key.clone(),
            partition_id: fetched.partition.to_string(),
            position: fetched.position.clone(),
            rejected: self.rejected.get(&fetched.partition).copied(),
            stored_in: Some(self.stored_in.clone()),
            updated_at: Some(now.seconds()),
        });
        let body = serde_json::to_vec(&rows.collect::<Vec<Row>>())?;

        let database = self.client.db.as_str();
        let parameters = [("db", database), ("table", TABLE), ("attributes", "true")];
        let written = self
            .destination
            .write(JSON_PATH, &parameters, body.into())
            .await;
        written.with_context(|| {
            format!(
                "could not store offsets in the table {TABLE} of '{database}' (if it was dropped, \
                 UNDROP it, or start again to read the topic from its start)"
            )
        })
    }

    async fn execute(&self, sql: &str) -> Result<Bytes, Error> {
        let query = || async { read_body(self.client.sql(sql, "json").await?).await };
        self.destination.retry("reading the offsets", query).await
    }
}

/// Returns the identity of the server's cluster, which a restore changes.
async fn cluster_hash(destination: &Destination) -> anyhow::Result<String> {
    let ping = || destination.client.send(Method::GET, "/ping", &[], &[], "");
    let response = destination.retry("ping", ping).await?;
    let hash = response
        .headers()
        .get("alluvium-cluster-hash")
        .context("unexpected response to /ping: check that --url is an alluvium node")?;
    Ok(hash.to_str()?.to_owned())
}
