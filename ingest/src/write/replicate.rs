//! The replication stage: proposes the rows to their shards and interprets the results.
//!
//! Only an [`ApplyResult`] counts as an acknowledgement. Without one the outcome is unknown, and an
//! unknown outcome takes precedence over a rejection.

use std::sync::atomic::Ordering::Relaxed;

use cluster::shard_map::ShardRange;
use cluster::{ApplyOutcome, ApplyResult, RetryWindow, ShardWrite};
use model::{ErrorKind, ShardId, Timestamp};

use super::idempotency::{DedupId, IdempotencyTracker};
use super::partition::ShardBatches;
use super::request::WriteSummary;
use super::service::Ingest;
use super::target::{StaleRanges, WriteTarget};
use crate::error::Error;

/// Set in the sequence under which a request with rejected lines stores its rows. The lower bits
/// are the database id.
const PARTIAL_SEQUENCE_BIT: u64 = 1 << 32;

/// A shard write that is awaiting its result.
#[derive(Clone)]
pub(super) struct InFlightWrite {
    pub(super) range: ShardRange,
    /// Number of rows that the shard must report as stored if the request has an idempotency key,
    /// and 0 otherwise.
    expected_rows: usize,
}

impl Ingest {
    /// Proposes all writes to their shards concurrently and returns the ranges whose rows were not
    /// stored.
    pub(super) async fn replicate(
        &self,
        mut shard_writes: Vec<ShardBatches>,
        erasure_generation: u64,
        target: &WriteTarget,
        dedup: &mut IdempotencyTracker,
        summary: &WriteSummary,
    ) -> Result<StaleRanges, Error> {
        // A body holds its permit while it waits for a leader. Writes to one stalled shard must not
        // use up the capacity of all others.
        if self.admission.is_half_full()
            && let Some(shard_write) = shard_writes
                .iter()
                .find(|shard_write| self.cluster.router().is_stalled(shard_write.range.shard))
        {
            return Err(Error::ShardStalled {
                shard: shard_write.range.shard,
            });
        }

        if target.needs_all_rows() {
            dedup.reset();
        }
        let mut prepare = |shard_write: ShardBatches| {
            let dedup_id = dedup.assign(target.database().id, &shard_write.range);
            self.prepare_shard_write(
                shard_write,
                erasure_generation,
                dedup_id,
                summary.arrived_at,
            )
        };

        // Fast path for the common case of a single shard.
        if shard_writes.len() == 1 && !summary.has_rejected_lines() {
            let (in_flight, (shard, shard_write)) = prepare(shard_writes.remove(0));
            return collect_results([(
                in_flight,
                self.cluster.router().write(shard, shard_write).await,
            )]);
        }

        let (in_flight, mut shard_writes): (Vec<InFlightWrite>, Vec<_>) =
            shard_writes.into_iter().map(prepare).unzip();
        if summary.has_rejected_lines() {
            Box::pin(self.mark_partial(&mut shard_writes)).await?;
        }
        collect_results(
            in_flight
                .into_iter()
                .zip(self.cluster.router().write_all(shard_writes).await),
        )
    }

    /// Prepares the writes of a request that has an idempotency key and rejected lines. Records
    /// zero rows under the id of each, and gives the write another sequence.
    ///
    /// A retry whose lines have all become valid then always conflicts. The true number of rows
    /// would not ensure that, because both halves of a split shard inherit it.
    async fn mark_partial(&self, writes: &mut [(ShardId, ShardWrite)]) -> Result<(), Error> {
        let keyed: Vec<_> = writes
            .iter_mut()
            .filter(|(_, write)| write.retry_window == RetryWindow::Day)
            .collect();
        let empty_writes = keyed
            .iter()
            .map(|(shard, write)| {
                let batches = Vec::new();
                (*shard, ShardWrite { batches, ..*write })
            })
            .collect();
        let results = self.cluster.router().write_all(empty_writes).await;

        // After any other outcome, the write is a duplicate or misrouted, and will learn that.
        for ((_, write), result) in keyed.into_iter().zip(results) {
            if matches!(result?.outcome(), ApplyOutcome::Stored { rows: 0 }) {
                write.sequence |= PARTIAL_SEQUENCE_BIT;
            }
        }
        Ok(())
    }

    /// Assigns a producer id and sequence to a shard write. Returns the state needed to interpret
    /// its result, and the request for the shard.
    pub(super) fn prepare_shard_write(
        &self,
        shard_write: ShardBatches,
        erasure_generation: u64,
        dedup_id: Option<DedupId>,
        arrived_at: Timestamp,
    ) -> (InFlightWrite, (ShardId, ShardWrite)) {
        let ShardBatches { range, batches } = shard_write;
        let (producer_id, sequence, retry_window) = match dedup_id {
            Some(id) => (id.producer_id, id.sequence, RetryWindow::Day),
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
            erasure_generation,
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

/// Combines the results of shard writes into the ranges to retry. If any failed, returns an error
/// instead, preferring a retryable one.
pub(super) fn collect_results(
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
