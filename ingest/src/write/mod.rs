//! The write path of one body: parse, update the schema, partition by shard, propose, and collect
//! the results.
//!
//! Every check that can reject a line runs before the first proposal (docs/rules.md#8), so
//! `accept_partial=false` is decided before anything is stored. Only an
//! [`Applied`](cluster::Applied) counts as an acknowledgement. Without one the outcome is unknown,
//! and an unknown outcome takes precedence over a rejection. A body is atomic per shard: neither a
//! reader nor a crash can expose only some of its rows in that shard.
//!
//! The first attempt for a small body is shared with other bodies. See `coalesce`.

mod coalesce;
mod partition;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cluster::shard_map::ShardRange;
use cluster::{ApplyOutcome, ApplyResult, RetryWindow, ShardMap, ShardWrite};
use model::schema::{DEFAULT_DATABASE, DEFAULT_ROUTING_TAG};
use model::{DatabaseId, DatabaseSchema, ErrorKind, ShardId, Timestamp};
use xxhash_rust::xxh3::Xxh3;

use self::coalesce::CoalescedOutcome;
pub(crate) use self::coalesce::WriteCoalescer;
use crate::Ingest;
use crate::admission::AdmissionPermit;
use crate::error::Error;
use crate::line_protocol::{LineLimits, ParseOptions, ParsedBody, Precision, RejectedLine};
use crate::write::partition::{RowFilter, ShardBatches, partition_by_shard};

/// The parameters of a write, independent of the protocol that delivered it.
#[derive(Clone, Copy, Debug)]
pub struct WriteRequest<'a> {
    /// The target database. Its name must be valid, but it may not exist.
    pub database: &'a str,
    /// The unit of timestamps.
    pub precision: Precision,
    /// Whether valid lines are stored when others are rejected.
    pub accept_partial: bool,
    /// Repeating the same body with the same key within a day stores nothing again.
    pub idempotency_key: Option<&'a str>,
}

/// The arrival time of a body.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    at: Timestamp,
    /// The base timestamp for points without one, once allocated. It is reused when the body is
    /// parsed again, so that the timestamps do not change.
    base_timestamp: Option<Timestamp>,
}

/// The outcome of writing one body.
#[derive(Debug)]
pub struct WriteSummary {
    /// Arrival time of the body, which is also the basis for points without a timestamp.
    pub arrived_at: Timestamp,
    /// Number of lines, excluding blank lines and comments.
    pub lines: u64,
    /// Number of lines rejected because of their content.
    pub rejected_count: u64,
    /// The first rejected lines, in order.
    pub rejected: Vec<RejectedLine>,
    /// Whether the valid lines are durable and visible. If `false`, nothing was stored.
    pub stored: bool,
}

/// Bodies larger than this are parsed on the blocking thread pool.
const LARGE_BODY_BYTES: usize = 4 << 20;

/// Delay after a body that was parsed but stored nothing.
///
/// Such a request may never have awaited anything, and its connection may already have the next one
/// buffered, which would starve the other sockets on this thread. Yielding is not enough: hyper
/// wakes its own task, and a busy runtime rarely polls for I/O.
const EMPTY_WRITE_DELAY: Duration = Duration::from_millis(1);

/// Maximum number of attempts to add columns. The request fails if concurrent changes to the same
/// tables outlast them.
const MAX_SCHEMA_UPDATE_ATTEMPTS: usize = 4;

/// Placeholder id for a database that does not exist. Real ids start at 1.
const NO_DATABASE: DatabaseId = DatabaseId(0);

/// Maximum number of routing attempts. Each retry uses the shard map that superseded the previous
/// one.
const MAX_ROUTING_ATTEMPTS: usize = 4;

/// Maximum time to wait for the new shard map during a split.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(10);

impl Ingest {
    /// Writes the points of `body`. Returns once every line is either durable and visible or
    /// rejected.
    ///
    /// `permit` is the admission permit of the body and grows with the parsed values.
    ///
    /// # Errors
    ///
    /// After an error of kind `Unavailable`, some or all of the points may have been stored, and
    /// the client should retry. Rejected lines are not errors and are reported in the summary.
    pub async fn write(
        self: &Arc<Self>,
        request: &WriteRequest<'_>,
        body: Bytes,
        permit: &mut AdmissionPermit,
    ) -> Result<WriteSummary, Error> {
        self.metrics.bytes.inc_by(body.len() as u64);
        let started = Instant::now();
        let arrived_at = (self.options.clock)();
        let coalesced = match self.can_coalesce(&body, request.idempotency_key) {
            true => {
                self.write_coalesced(request, body.clone(), arrived_at, permit)
                    .await?
            }
            false => None,
        };
        let summary = match coalesced {
            Some(CoalescedOutcome {
                stale: Ok(stale),
                accepted,
                ..
            }) if stale.is_empty() => WriteSummary {
                arrived_at,
                lines: accepted.rows.len() as u64,
                rejected_count: 0,
                rejected: Vec::new(),
                stored: true,
            },
            // Box this path to keep the future small for coalesced writes.
            coalesced => {
                let summary =
                    Box::pin(self.write_direct(request, &body, arrived_at, coalesced, permit))
                        .await;
                if !summary.as_ref().is_ok_and(|summary| summary.stored) {
                    tokio::time::sleep(EMPTY_WRITE_DELAY).await;
                }
                summary?
            }
        };
        self.metrics.observe_write_duration(started.elapsed());
        self.metrics.lines.inc_by(summary.lines);
        Ok(summary)
    }

    /// Writes a body without coalescing: either all of its rows, or those that a coalesced attempt
    /// did not store.
    async fn write_direct(
        self: &Arc<Self>,
        request: &WriteRequest<'_>,
        body: &Bytes,
        arrived_at: Timestamp,
        coalesced: Option<CoalescedOutcome>,
        permit: &mut AdmissionPermit,
    ) -> Result<WriteSummary, Error> {
        let mut arrival = Arrival {
            at: arrived_at,
            base_timestamp: coalesced
                .as_ref()
                .and_then(|coalesced| coalesced.accepted.base_timestamp),
        };
        let producer_id = request
            .idempotency_key
            .map(|key| keyed_producer_id(request, key, body));
        let cached = self.cluster.catalog().database(request.database).cloned();
        let (mut filter, mut database) = match (coalesced, cached) {
            // The dropped table may belong to another body in the group. Refresh the metadata only
            // if this body's own writes fail too.
            (
                Some(CoalescedOutcome {
                    database, stale, ..
                }),
                _,
            ) => (self.rows_to_retry(&stale?, &database).await?, database),
            (None, Some(database)) => (RowFilter::All, database),
            // Box this cold path to keep the write future small.
            (None, None) => match Box::pin(self.validate_before_auto_create(
                request,
                body,
                &mut arrival,
                permit,
            ))
            .await?
            {
                Some(rejected) => return Ok(rejected),
                None => (
                    RowFilter::All,
                    self.get_or_create_database(request.database).await?,
                ),
            },
        };
        // The ranges that have already stored a write under the request's idempotency key.
        let mut keyed_ranges: Vec<ShardRange> = Vec::new();
        for _ in 0..MAX_ROUTING_ATTEMPTS {
            let map = self.cluster.shard_map();
            let previous_id = database.id;
            let parsed;
            (parsed, database) = self
                .parse_and_update_schema(request, database, &map, body, &mut arrival, permit)
                .await?;
            if database.id != previous_id {
                // The database was re-created: devices hash differently, and none of the rows are
                // stored in it.
                filter = RowFilter::All;
            }
            let rows_parsed = parsed.rows;
            let mut summary = unstored_summary(arrival.at, &parsed);
            if summary.rejected_count > 0 && !request.accept_partial {
                return match &filter {
                    RowFilter::All => Ok(summary),
                    // Other shards have already stored their rows, so the response cannot claim
                    // that nothing was stored.
                    RowFilter::InRanges { ranges, .. } => Err(Error::ShardMoving {
                        shard: ranges[0].shard,
                    }),
                };
            }
            // The sequence must not depend on the rows, because a retry may have fewer after a
            // table was dropped or points expired. Only a re-created database has never seen them.
            let dedup_id = producer_id.map(|producer_id| (producer_id, u64::from(database.id.0)));
            let shard_writes = partition_by_shard(parsed.batches, &map, database.id, &filter);
            if matches!(filter, RowFilter::All) {
                keyed_ranges.clear();
            }
            let keyed_before = keyed_ranges.len();
            keyed_ranges.extend(
                dedup_id
                    .iter()
                    .flat_map(|_| &shard_writes)
                    .map(|shard_write| shard_write.range.clone()),
            );
            // A second write to a range under the same key would be deduplicated against the first.
            let is_first = |range: &ShardRange| {
                !keyed_ranges[..keyed_before]
                    .iter()
                    .any(|stored| stored.start <= range.last && range.start <= stored.last)
            };
            let stale = self
                .propose(
                    shard_writes,
                    |range| dedup_id.filter(|_| is_first(range)),
                    arrival.at,
                )
                .await?;
            if stale.is_empty() {
                summary.stored = rows_parsed > 0;
                return Ok(summary);
            }
            let in_flight = keyed_ranges.split_off(keyed_before);
            keyed_ranges.extend(
                in_flight
                    .into_iter()
                    .filter(|range| stale.ranges().all(|stale| stale != range)),
            );
            filter = self.rows_to_retry(&stale, &database).await?;
            if !stale.dropped.is_empty() {
                // The local catalog did not reflect the drop yet.
                Box::pin(self.cluster.refresh()).await?;
                let previous = std::mem::replace(
                    &mut database,
                    self.get_or_create_database(request.database).await?,
                );
                if previous.id != database.id {
                    filter = RowFilter::All;
                }
            }
        }
        match filter {
            RowFilter::InRanges { ranges, .. } => Err(Error::ShardMoving {
                shard: ranges[0].shard,
            }),
            RowFilter::All => Err(Error::SchemaChanging {
                database: database.name.to_string(),
            }),
        }
    }

    /// Waits until this node has the new shard map, and returns a filter for the rows to re-route.
    /// `database` is the schema that they were parsed with.
    async fn rows_to_retry(
        &self,
        stale: &StaleRanges,
        database: &DatabaseSchema,
    ) -> Result<RowFilter, Error> {
        if !stale.moved.is_empty()
            && !self
                .cluster
                .wait_for_range_change(&stale.moved, SPLIT_TIMEOUT)
                .await
        {
            return Err(Error::ShardMoving {
                shard: stale.moved[0].shard,
            });
        }
        let newest_table = database
            .tables
            .values()
            .map(|table| table.id)
            .max()
            .expect("the writes had at least one table");
        Ok(RowFilter::InRanges {
            ranges: stale.ranges().cloned().collect(),
            newest_table,
        })
    }

    /// Parses a body for a database that does not exist yet. Returns a summary if nothing would be
    /// stored, in which case the database must not be created.
    async fn validate_before_auto_create(
        self: &Arc<Self>,
        request: &WriteRequest<'_>,
        body: &Bytes,
        arrival: &mut Arrival,
        permit: &mut AdmissionPermit,
    ) -> Result<Option<WriteSummary>, Error> {
        if !self.can_auto_create(request.database) {
            return Ok(None);
        }
        let empty = DatabaseSchema {
            id: NO_DATABASE,
            name: request.database.into(),
            routing_tag: DEFAULT_ROUTING_TAG.into(),
            retention_ns: None,
            tables: BTreeMap::new(),
        };
        if self.cluster.has_full_schema() {
            // A full catalog rejects every line, and the local copy may not reflect that space was
            // freed.
            Box::pin(self.cluster.refresh()).await?;
        }
        let parsed = self
            .parse(
                request.precision,
                &Arc::new(empty),
                &self.cluster.shard_map(),
                body,
                arrival,
                permit,
            )
            .await?;
        let is_rejected = parsed.rejected_count > 0
            && (parsed.schema_changes.is_empty() || !request.accept_partial);
        Ok(is_rejected.then(|| unstored_summary(arrival.at, &parsed)))
    }

    /// Returns the current schema of a database, creating the database if it is missing and
    /// auto-creation applies.
    async fn get_or_create_database(&self, name: &str) -> Result<Arc<DatabaseSchema>, Error> {
        match self.cluster.catalog().database(name) {
            Some(database) => Ok(database.clone()),
            None if self.can_auto_create(name) => self
                .cluster
                .create_database(name, None, None)
                .await
                .map_err(|error| match error {
                    // The database was dropped again concurrently.
                    cluster::Error::DatabaseNotFound { name } => {
                        Error::SchemaChanging { database: name }
                    }
                    error => error.into(),
                }),
            None => self.refresh_and_get_database(name).await,
        }
    }

    /// Returns whether a write creates the database if it is missing. The default database always
    /// appears to exist for queries, so it must for writes too.
    fn can_auto_create(&self, name: &str) -> bool {
        self.options.auto_create_databases || name == DEFAULT_DATABASE
    }

    /// Refreshes the catalog and looks up a database that is missing locally. Another node may have
    /// just created it, and clients drop their points on a "not found" error.
    async fn refresh_and_get_database(&self, name: &str) -> Result<Arc<DatabaseSchema>, Error> {
        // Box this cold path to keep the write future small.
        Box::pin(self.cluster.refresh()).await?;
        let catalog = self.cluster.catalog();
        catalog
            .database(name)
            .cloned()
            .ok_or_else(|| match name.rsplit_once('/') {
                Some((database, policy)) if catalog.database(database).is_some() => {
                    Error::RetentionPolicyNotFound {
                        database: database.to_owned(),
                        policy: policy.to_owned(),
                    }
                }
                _ => cluster::Error::DatabaseNotFound {
                    name: name.to_owned(),
                }
                .into(),
            })
    }

    /// Parses `body` and commits any new tables and columns. Also returns the schema that the
    /// batches refer to, since the database may have been re-created.
    async fn parse_and_update_schema(
        self: &Arc<Self>,
        request: &WriteRequest<'_>,
        mut database: Arc<DatabaseSchema>,
        map: &Arc<ShardMap>,
        body: &Bytes,
        arrival: &mut Arrival,
        permit: &mut AdmissionPermit,
    ) -> Result<(ParsedBody, Arc<DatabaseSchema>), Error> {
        let was_full = self.cluster.has_full_schema();
        let mut parsed = self
            .parse(request.precision, &database, map, body, arrival, permit)
            .await?;
        if parsed.has_schema_rejections {
            // Clients drop rejected lines, so first check whether the conflicting table or database
            // has been dropped on another node.
            Box::pin(self.cluster.refresh()).await?;
            let latest = self.get_or_create_database(&database.name).await?;
            if may_accept_after_refresh(
                (&database, was_full),
                (&latest, self.cluster.has_full_schema()),
            ) {
                database = latest;
                // Free the batches, because the next parse releases their reservation.
                parsed.batches = Vec::new();
                parsed = self
                    .parse(request.precision, &database, map, body, arrival, permit)
                    .await?;
            }
        }
        for _ in 0..MAX_SCHEMA_UPDATE_ATTEMPTS {
            let is_rejected = parsed.rejected_count > 0 && !request.accept_partial;
            if parsed.schema_changes.is_empty() || is_rejected {
                return Ok((parsed, database));
            }
            // Columns that cannot be added are rejected line by line in the next parse, when the
            // catalog shows the conflict.
            let committed = match self
                .cluster
                .add_columns(&database.name, std::mem::take(&mut parsed.schema_changes))
                .await
            {
                Ok(committed) => committed.catalog.database(&database.name).cloned(),
                // The database was dropped in the meantime. Re-create it if allowed, as for writes
                // to existing columns.
                Err(cluster::Error::DatabaseNotFound { .. }) => None,
                Err(error) => return Err(error.into()),
            };
            database = match committed {
                Some(database) => database,
                None => {
                    Box::pin(self.cluster.refresh()).await?;
                    self.get_or_create_database(&database.name).await?
                }
            };
            parsed = self
                .parse(request.precision, &database, map, body, arrival, permit)
                .await?;
        }
        Err(Error::SchemaChanging {
            database: database.name.to_string(),
        })
    }

    async fn parse(
        self: &Arc<Self>,
        precision: Precision,
        database: &Arc<DatabaseSchema>,
        map: &Arc<ShardMap>,
        body: &Bytes,
        arrival: &mut Arrival,
        permit: &mut AdmissionPermit,
    ) -> Result<ParsedBody, Error> {
        let parsed = match body.len() {
            ..=LARGE_BODY_BYTES => {
                self.parse_inline(precision, database, map, body, *arrival, permit)?
            }
            _ => {
                self.parse_blocking(precision, database, map, body, *arrival, permit)
                    .await?
            }
        };
        arrival.base_timestamp = parsed.base_timestamp;
        Ok(parsed)
    }

    /// Runs [`parse_inline`](Ingest::parse_inline) on the blocking thread pool.
    async fn parse_blocking(
        self: &Arc<Self>,
        precision: Precision,
        database: &Arc<DatabaseSchema>,
        map: &Arc<ShardMap>,
        body: &Bytes,
        arrival: Arrival,
        permit: &mut AdmissionPermit,
    ) -> Result<ParsedBody, Error> {
        let (ingest, database, map, body) =
            (self.clone(), database.clone(), map.clone(), body.clone());
        // Move the permit into the task, so that it is held until parsing ends even if the request
        // is cancelled.
        let task_permit = permit.take();
        let parsing = tokio::task::spawn_blocking(move || {
            let parsed =
                ingest.parse_inline(precision, &database, &map, &body, arrival, &task_permit);
            (parsed, task_permit)
        });
        let (parsed, task_permit) = parsing.await.expect("the parser does not panic");
        *permit = task_permit;
        parsed
    }

    fn parse_inline(
        &self,
        precision: Precision,
        database: &Arc<DatabaseSchema>,
        map: &ShardMap,
        body: &[u8],
        arrival: Arrival,
        permit: &AdmissionPermit,
    ) -> Result<ParsedBody, Error> {
        let options = ParseOptions {
            permit: Some(permit),
            ..self.parse_options(precision, database, map, arrival)
        };
        let mut parser = self.parsers.acquire(database.id);
        let parsed = parser.parse(body, &options);
        self.parsers.release(database.id, parser);
        parsed
    }

    fn parse_options<'a>(
        &'a self,
        precision: Precision,
        database: &'a Arc<DatabaseSchema>,
        map: &'a ShardMap,
        arrival: Arrival,
    ) -> ParseOptions<'a> {
        ParseOptions {
            precision,
            arrival: arrival.base_timestamp.unwrap_or(arrival.at),
            timestamps: arrival.base_timestamp.is_none().then_some(&self.timestamps),
            schema: Some(database),
            cutoff: self.cluster.retention_cutoff(database),
            limits: LineLimits {
                line_bytes: self.options.max_line_bytes,
                is_schema_full: self.cluster.has_full_schema(),
                ..LineLimits::default()
            },
            map: Some(map),
            permit: None,
        }
    }

    /// Proposes all writes to their shards concurrently and returns the ranges whose rows were not
    /// stored.
    ///
    /// `dedup_id` returns the producer id and sequence for a range if the request has an
    /// idempotency key.
    async fn propose(
        &self,
        mut shard_writes: Vec<ShardBatches>,
        dedup_id: impl Fn(&ShardRange) -> Option<(u128, u64)>,
        arrived_at: Timestamp,
    ) -> Result<StaleRanges, Error> {
        // A body holds its permit while it waits for a leader. Writes to one stalled shard must not
        // use up the capacity of all others.
        if self.admission.is_half_full()
            && let Some(shard_write) = shard_writes
                .iter()
                .find(|shard_write| self.cluster.is_stalled(shard_write.range.shard))
        {
            return Err(Error::ShardStalled {
                shard: shard_write.range.shard,
            });
        }
        // Fast path for the common case of a single shard.
        if shard_writes.len() == 1 {
            let (in_flight, (shard, shard_write)) =
                self.prepare_shard_write(shard_writes.remove(0), &dedup_id, arrived_at);
            return collect_results([(in_flight, self.cluster.write(shard, shard_write).await)]);
        }
        let (in_flight, shard_writes): (Vec<InFlightWrite>, Vec<_>) = shard_writes
            .into_iter()
            .map(|shard_write| self.prepare_shard_write(shard_write, &dedup_id, arrived_at))
            .unzip();
        collect_results(
            in_flight
                .into_iter()
                .zip(self.cluster.write_all(shard_writes).await),
        )
    }

    /// Assigns a producer id and sequence to a shard write. Returns the state needed to interpret
    /// its result, and the request for the shard.
    fn prepare_shard_write(
        &self,
        shard_write: ShardBatches,
        dedup_id: impl Fn(&ShardRange) -> Option<(u128, u64)>,
        arrived_at: Timestamp,
    ) -> (InFlightWrite, (ShardId, ShardWrite)) {
        let ShardBatches { range, batches } = shard_write;
        let dedup_id = dedup_id(&range);
        let (producer_id, sequence, retry_window) = match dedup_id {
            Some((producer_id, sequence)) => (producer_id, sequence, RetryWindow::Day),
            None => (
                self.options.producer_id,
                self.next_sequence.fetch_add(1, Relaxed),
                RetryWindow::Recent,
            ),
        };
        let expected_rows: usize =
            dedup_id.map_or(0, |_| batches.iter().map(|batch| batch.rows()).sum());
        let shard_write = ShardWrite {
            producer_id,
            sequence,
            arrived_at,
            range_version: range.version,
            retry_window,
            batches,
        };
        let shard = range.shard;
        (
            InFlightWrite {
                range,
                expected_rows,
            },
            (shard, shard_write),
        )
    }
}

/// Returns whether lines that the old schema rejected might be accepted now. Each argument is the
/// database schema and whether the catalog was full.
fn may_accept_after_refresh(
    before: (&Arc<DatabaseSchema>, bool),
    latest: (&Arc<DatabaseSchema>, bool),
) -> bool {
    !Arc::ptr_eq(before.0, latest.0) || (before.1 && !latest.1)
}

/// Returns the summary of a body before any of it is stored.
fn unstored_summary(arrived_at: Timestamp, parsed: &ParsedBody) -> WriteSummary {
    WriteSummary {
        arrived_at,
        lines: (parsed.rows + parsed.rejected_count) as u64,
        rejected_count: parsed.rejected_count as u64,
        rejected: parsed.rejected.clone(),
        stored: false,
    }
}

/// A shard write that is awaiting its result.
#[derive(Clone)]
struct InFlightWrite {
    range: ShardRange,
    /// Number of rows that the shard must report as stored if the request has an idempotency key,
    /// and 0 otherwise.
    expected_rows: usize,
}

/// Ranges whose writes must be retried because they were routed with stale metadata.
#[derive(Default)]
struct StaleRanges {
    /// Ranges to retry with a new shard map.
    moved: Vec<ShardRange>,
    /// Ranges to retry with a new catalog.
    dropped: Vec<ShardRange>,
}

impl StaleRanges {
    fn ranges(&self) -> impl Iterator<Item = &ShardRange> {
        self.moved.iter().chain(&self.dropped)
    }

    fn is_empty(&self) -> bool {
        self.moved.is_empty() && self.dropped.is_empty()
    }
}

/// Combines the results of shard writes into the ranges to retry. If any failed, returns an error
/// instead, preferring a retryable one.
fn collect_results(
    results: impl IntoIterator<Item = (InFlightWrite, cluster::Result<ApplyResult>)>,
) -> Result<StaleRanges, Error> {
    let mut stale = StaleRanges::default();
    let mut worst: Option<Error> = None;
    for (in_flight, result) in results {
        let error = match result {
            Err(error) => Error::from(error),
            Ok(applied) => match applied.outcome() {
                // For a duplicate, the shard reports how many rows the original write stored.
                ApplyOutcome::Stored { rows } if (*rows as usize) < in_flight.expected_rows => {
                    Error::IdempotencyConflict
                }
                ApplyOutcome::Stored { .. } => continue,
                ApplyOutcome::WrongRange { .. } => {
                    stale.moved.push(in_flight.range);
                    continue;
                }
                ApplyOutcome::TableDropped => {
                    stale.dropped.push(in_flight.range);
                    continue;
                }
                ApplyOutcome::Applied | ApplyOutcome::Ignored => {
                    unreachable!("a write is either stored or not stored at all")
                }
            },
        };
        if worst
            .as_ref()
            .is_none_or(|w| w.kind() != ErrorKind::Unavailable)
        {
            worst = Some(error);
        }
    }
    let first_stale = stale.ranges().next().map(|range| range.shard);
    match (worst, first_stale) {
        // Prefer the retryable error while some rows are not stored, because the client drops the
        // body after a rejection.
        (Some(Error::IdempotencyConflict), Some(shard)) => Err(Error::ShardMoving { shard }),
        (worst, _) => worst.map_or(Ok(stale), Err),
    }
}

/// Derives the producer id of a request with an idempotency key.
///
/// The same key with a different body is a different request. Each shard receives one write under
/// this id, and a shard created by a split inherits the idempotency table of its parent.
fn keyed_producer_id(request: &WriteRequest<'_>, key: &str, body: &[u8]) -> u128 {
    let mut hash = Xxh3::new();
    for text in [request.database, key] {
        hash.update(&(text.len() as u64).to_le_bytes());
        hash.update(text.as_bytes());
    }
    hash.update(&[request.precision as u8, u8::from(request.accept_partial)]);
    hash.update(body);
    hash.digest128()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_lines_may_be_accepted_once_the_catalog_has_space() {
        let database = |id| {
            let (name, routing_tag) = (DEFAULT_DATABASE.into(), DEFAULT_ROUTING_TAG.into());
            Arc::new(DatabaseSchema {
                id: DatabaseId(id),
                name,
                routing_tag,
                retention_ns: None,
                tables: BTreeMap::new(),
            })
        };
        let (old, new) = (database(1), database(2));
        let cases = [
            ((&old, true), (&old, false), true),
            ((&old, true), (&old, true), false),
            ((&old, false), (&old, true), false),
            ((&old, false), (&old, false), false),
            ((&old, true), (&new, true), true),
        ];
        for (before, latest, may_fit) in cases {
            assert_eq!(
                may_accept_after_refresh(before, latest),
                may_fit,
                "{before:?} {latest:?}"
            );
        }
    }
}
