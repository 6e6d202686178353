//! Write coalescing: small bodies that arrive together share one parse and one write per shard.
//!
//! A shard write of one line costs almost as much as one of fifty, on every node and in every log
//! that it passes through. There is no timer: a group is submitted once the runnable tasks have
//! been polled, and it never waits for another group. Each body is acknowledged as soon as its own
//! shards have responded, and it is unaffected by failures of other shards.
//!
//! This path does not reject lines, change the schema or retry. A body that needs any of those
//! falls back to the direct path. See decision 0017.

use std::sync::Arc;

use bytes::Bytes;
use cluster::{Access, ApplyResult, ShardMap};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hashbrown::HashMap;
use model::{DatabaseSchema, Timestamp};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::parse::Arrival;
use super::partition::{RowFilter, partition_by_shard};
use super::replicate::{InFlightWrite, collect_results};
use super::request::WriteRequest;
use super::service::Ingest;
use super::target::StaleRanges;
use crate::admission::AdmissionPermit;
use crate::error::Error;
use crate::rows::{AcceptedBody, BodyInput, Decoder, ParsedBodies, Precision};

/// Maximum size of a body that is coalesced. A larger one amortizes its own shard writes.
const MAX_COALESCED_BODY_BYTES: usize = 16 << 10;
/// Total body size at which a group is full. The next group can then be parsed on another core.
const MAX_GROUP_BYTES: usize = 128 << 10;
/// Number of bodies at which a group is full.
const MAX_GROUP_BODIES: usize = 256;
/// Number of times to yield to runnable tasks before submitting a group. This is more than
/// `YIELDS_BEFORE_SUBMIT` of the shard write queue, because a body that joins here also saves a
/// parse and its own shard writes.
const YIELDS_BEFORE_SUBMIT: usize = 4;

/// Holds the open group of each database.
#[derive(Default)]
pub(super) struct WriteCoalescer {
    open_groups: Mutex<HashMap<String, WriteGroup>>,
}

#[derive(Default)]
struct WriteGroup {
    bodies: Vec<PendingBody>,
    bytes: usize,
}

struct PendingBody {
    /// The sender, if it has only the permission `append`.
    appender: Option<Access>,
    text: Bytes,
    decoder: Arc<dyn Decoder>,
    precision: Precision,
    arrival: Timestamp,
    /// Returned with the response, so that the rows of a cancelled request stay charged while they
    /// are in memory.
    permit: AdmissionPermit,
    reply: oneshot::Sender<(Option<CoalescedOutcome>, AdmissionPermit)>,
}

/// The outcome of one body in a coalesced write.
pub(super) struct CoalescedOutcome {
    /// The schema that the body was parsed with.
    pub(super) database: Arc<DatabaseSchema>,
    pub(super) accepted: AcceptedBody,
    /// The combined result of the shards that this body has rows for.
    pub(super) stale: Result<StaleRanges, Error>,
}

/// A body whose rows have been proposed.
struct ProposedBody {
    body: PendingBody,
    accepted: AcceptedBody,
    /// Number of its rows whose shard has not responded yet.
    pending_rows: usize,
}

/// A shard write and its result.
struct ShardResponse {
    /// Index of the shard in the shard map.
    shard_index: u32,
    in_flight: InFlightWrite,
    result: cluster::Result<ApplyResult>,
}

impl PendingBody {
    fn complete(self, outcome: Option<CoalescedOutcome>) {
        // The request may have been cancelled.
        let _ = self.reply.send((outcome, self.permit));
    }
}

impl Ingest {
    /// Returns whether a body may be coalesced.
    ///
    /// Idempotency keys and traces apply to the shard writes of a single body. Under memory
    /// pressure each body must be checked individually for stalled shards.
    pub(super) fn can_coalesce(&self, body: &[u8], request: &WriteRequest<'_>) -> bool {
        body.len() <= MAX_COALESCED_BODY_BYTES
            && request.idempotency_key.is_none()
            && request.base_timestamp.is_none()
            && request.decoder.can_coalesce()
            && cluster::trace::current().is_none()
            && !self.admission.is_half_full()
    }

    /// Proposes the rows of a body together with those of others. Returns `None` if nothing was
    /// proposed and the body must take the direct path.
    pub(super) async fn write_coalesced(
        self: &Arc<Self>,
        request: &WriteRequest<'_>,
        text: Bytes,
        arrival: Timestamp,
        request_permit: &mut AdmissionPermit,
    ) -> Result<Option<CoalescedOutcome>, Error> {
        let (reply, reply_rx) = oneshot::channel();
        self.enqueue(
            request.database,
            PendingBody {
                appender: request.appender().cloned(),
                text,
                decoder: request.decoder.clone(),
                precision: request.precision,
                arrival,
                permit: request_permit.take(),
                reply,
            },
        );
        let outcome_unknown = |_| {
            cluster::Error::Unavailable(
                "the write ended without a result and may or may not be stored".to_owned(),
            )
        };
        let (outcome, permit) = reply_rx.await.map_err(outcome_unknown)?;
        *request_permit = permit;
        Ok(outcome)
    }

    /// Adds a body to the open group of `database`. Each group runs in its own task, so that
    /// cancelling one request does not block the others.
    fn enqueue(self: &Arc<Self>, database: &str, body: PendingBody) {
        let mut is_first = false;
        let mut open_groups = self.coalescer.open_groups.lock();
        let group = open_groups.entry_ref(database).or_insert_with(|| {
            is_first = true;
            WriteGroup::default()
        });
        group.bytes += body.text.len();
        group.bodies.push(body);
        let full = (group.bytes >= MAX_GROUP_BYTES || group.bodies.len() >= MAX_GROUP_BODIES)
            .then(|| std::mem::take(group));
        drop(open_groups);
        if let Some(full) = full {
            tokio::spawn(self.clone().submit_group(database.to_owned(), full.bodies));
        }
        if is_first {
            tokio::spawn(self.clone().submit_after_yielding(database.to_owned()));
        }
    }

    async fn submit_after_yielding(self: Arc<Self>, database: String) {
        for _ in 0..YIELDS_BEFORE_SUBMIT {
            tokio::task::yield_now().await;
        }
        let group = self
            .coalescer
            .open_groups
            .lock()
            .remove(&database)
            .expect("only this task removes the group");
        self.submit_group(database, group.bodies).await;
    }

    /// Parses, partitions and proposes a group. Returns once every body is completed or cancelled.
    #[tracing::instrument(name = "coalesced write", level = "debug", skip(self, bodies), fields(bodies = bodies.len()))]
    async fn submit_group(self: Arc<Self>, database: String, mut bodies: Vec<PendingBody>) {
        bodies.retain(|body| !body.reply.is_closed());
        let Some(arrived_at) = bodies.first().map(|body| body.arrival) else {
            return;
        };
        let Some(database) = self.cluster.catalog().database(&database).cloned() else {
            return bodies.into_iter().for_each(|body| body.complete(None));
        };

        // The permits of the bodies cover their text. This one covers values that outgrow it.
        let permit = self.admission.empty_permit();
        let map = self.cluster.shard_map();
        let ParsedBodies {
            batches,
            accepted,
            shard_indexes,
        } = self.parse_group(&database, &map, &bodies, &permit);

        let mut proposed = Vec::with_capacity(bodies.len());
        for (body, accepted) in bodies.into_iter().zip(accepted) {
            match accepted {
                Some(accepted) => proposed.push(ProposedBody {
                    body,
                    pending_rows: accepted.rows.len(),
                    accepted,
                }),
                None => body.complete(None),
            }
        }
        if proposed.is_empty() {
            return;
        }

        self.metrics.coalesced_bodies.observe(proposed.len() as f64);
        let write = |shard_write| {
            let (in_flight, (shard, shard_write)) =
                self.prepare_shard_write(shard_write, None, arrived_at);
            let shard_index = map.position(in_flight.range.start) as u32;
            let cluster = &self.cluster;
            async move {
                ShardResponse {
                    shard_index,
                    in_flight,
                    result: cluster.router().write(shard, shard_write).await,
                }
            }
        };

        let shard_writes = partition_by_shard(batches, &map, database.id, &RowFilter::All)
            .into_iter()
            .map(write)
            .collect();
        complete_bodies(proposed, shard_writes, &shard_indexes, &database).await;
    }

    fn parse_group(
        &self,
        database: &Arc<DatabaseSchema>,
        map: &ShardMap,
        bodies: &[PendingBody],
        permit: &AdmissionPermit,
    ) -> ParsedBodies {
        let bodies: Vec<BodyInput<'_>> = bodies
            .iter()
            .map(|body| BodyInput {
                text: &body.text,
                decoder: &*body.decoder,
                precision: body.precision,
                arrival: body.arrival,
                appender: body.appender.as_ref(),
            })
            .collect();

        let table_cutoffs = self.cluster.metadata().table_cutoffs(database);
        let mut options = self.parse_options(
            bodies[0].precision,
            database,
            map,
            Arrival {
                at: bodies[0].arrival,
                base_timestamp: None,
            },
        );
        options.table_cutoffs = table_cutoffs.as_deref();
        options.permit = Some(permit);

        let mut parser = self.parsers.acquire(database.id);
        let parsed = parser.parse_bodies(&bodies, &options);
        self.parsers.release(database.id, parser);
        parsed
    }
}

/// Completes each body once all of its shards have responded. Cancels the remaining shard writes
/// when no request is waiting any more.
async fn complete_bodies(
    mut proposed: Vec<ProposedBody>,
    mut shard_writes: FuturesUnordered<impl Future<Output = ShardResponse>>,
    shard_indexes: &[u32],
    database: &Arc<DatabaseSchema>,
) {
    let mut responses = Vec::with_capacity(shard_writes.len());
    while let Some(waiting) = proposed
        .iter_mut()
        .find(|proposed| !proposed.body.reply.is_closed())
    {
        let response = tokio::select! {
            biased;
            response = shard_writes.next() => response.expect("every row belongs to a shard write"),
            () = waiting.body.reply.closed() => continue,
        };
        let shard_index = response.shard_index;
        responses.push(response);

        let is_complete = |body: &mut ProposedBody| {
            body.pending_rows -= shard_indexes[body.accepted.rows.clone()]
                .iter()
                .filter(|row_shard| **row_shard == shard_index)
                .count();
            body.pending_rows == 0
        };

        for ProposedBody { body, accepted, .. } in proposed.extract_if(.., is_complete) {
            let own = responses.iter().filter(|response| {
                shard_indexes[accepted.rows.clone()].contains(&response.shard_index)
            });
            let stale = collect_results(own.map(|own| {
                (
                    own.in_flight.clone(),
                    own.result
                        .as_ref()
                        .cloned()
                        .map_err(cluster::Error::duplicate),
                )
            }));
            body.complete(Some(CoalescedOutcome {
                database: database.clone(),
                accepted,
                stale,
            }));
        }
    }
}
