//! Query retry. A query is restarted after a transient failure, provided that the response has not
//! started and the statement has changed nothing.
//!
//! It is retried once after a lost node, a few times after shard splits, and for some seconds if
//! the schema is newer than the plan or a shard has moved or has no leader. If it ran out of memory
//! beside other queries, it waits for them. Once the response has started, an error ends it
//! (docs/design/guarantees.md#10).

use std::collections::{BTreeSet, HashMap};
use std::mem::Discriminant;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use backon::{BackoffBuilder, ExponentialBuilder};
use model::{NodeId, ShardId};
use sql::runtime::accounting::MemoryAccount;

use crate::Result;
use crate::error::Error;
use crate::execution::output::{
    CancellableRunner, ContextGuard, StartedQuery, with_affected_shards,
};
use crate::execution::side_effects::Progress;
use crate::execution::{ExecutionScope, FailedAttempt, QueryExecution};
use crate::options::{Consistency, Optimizations, PartialResults};
use crate::planning::batch_limits;
use crate::runtime::context::QueryContext;
use crate::runtime::context::placement::{Exclusions, choose_stale_replica};
use crate::runtime::memory::pool::MemoryRetry;
use crate::runtime::registry::QueryPermit;

/// Total time that a query waits for its shards to elect leaders. It is shorter than the timeout of
/// most clients.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(8);
/// Minimum wait for each election, however long the query has already run.
const MIN_LEADER_WAIT: Duration = Duration::from_secs(3);
/// Time for which a query is retried while columns keep being added to a table.
const SCHEMA_RETRY_TIMEOUT: Duration = Duration::from_secs(2);
/// A query stops waiting this long before its deadline, so that it can report what it was waiting
/// for.
const DEADLINE_MARGIN: Duration = Duration::from_millis(200);
/// Time to wait until the halves of a split shard are readable. A stale read only waits briefly for
/// its replica.
const SPLIT_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
const STALE_SPLIT_WAIT_TIMEOUT: Duration = Duration::from_millis(300);
/// Statements longer than this are planned under `block_in_place`, because planning does not yield.
const LONG_SQL_BYTES: usize = 256;
/// Interval between leader lookups.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The delays before a query is retried again on a shard that has no leader.
const LEADER_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(LEADER_POLL_INTERVAL)
    .with_max_delay(Duration::from_millis(320))
    .without_max_times();

impl QueryExecution {
    /// Runs attempts until one produces its first rows, or until a failure is not retryable.
    pub(super) async fn start_with_retries(
        &self,
        mut previous_failure: Option<FailedAttempt>,
        permit: &mut QueryPermit,
    ) -> Result<StartedQuery> {
        let runner = CancellableRunner(permit.cancellation.clone());
        let mut exclusions = Exclusions::default();
        let mut batch_rows = self.executor.options.batch_rows;
        let mut batch_reductions = 0;
        let mut stale_replica = None;
        let mut shuffles = self.options.optimizations == Optimizations::Off;
        let mut joins_summaries = true;
        let mut memory_retry = MemoryRetry::default();
        // Count each kind of failure separately, so that a moved shard does not use up the retries
        // for a lost node.
        let mut failures_by_kind: HashMap<Discriminant<Error>, FailureHistory> = HashMap::new();

        for attempt in 0.. {
            let (query_ctx, e) = match previous_failure.take() {
                Some(failure) => failure,
                None => {
                    let mut query_ctx = self.new_context(permit, attempt, &exclusions, batch_rows);
                    query_ctx.shuffles = shuffles;
                    query_ctx.joins_summaries = joins_summaries;
                    let query_ctx = Arc::new(query_ctx);
                    let guard = ContextGuard(query_ctx.clone());
                    let start = async {
                        let rows = if self.sql.len() > LONG_SQL_BYTES {
                            poll_in_place(Box::pin(self.start_attempt(&guard))).await?
                        } else {
                            self.start_attempt(&guard).await?
                        };
                        StartedQuery::buffer_first_rows(guard, rows).await
                    };
                    let start = self.unless_gather_overflows(&query_ctx, Box::pin(start));
                    match runner.run(permit, start).await.and_then(|start| start) {
                        Ok(Some(started_query)) => return Ok(started_query),
                        Ok(None) => {
                            tracing::debug!("retrying query with a shuffle");
                            self.executor.metrics.retries.inc();
                            MemoryAccount::current().clear_failure();
                            shuffles = true;
                            continue;
                        }
                        Err(e) => (query_ctx, e),
                    }
                }
            };

            // A second attempt could apply a change twice, or read the rows that the first wrote.
            if self.side_effects.get() != Progress::Unchanged {
                return Err(with_affected_shards(&query_ctx, e));
            }

            if matches!(e, Error::OverlappingSeries) && joins_summaries {
                tracing::debug!("retrying query without the summaries of views");
                self.executor.metrics.retries.inc();
                joins_summaries = false;
                continue;
            }

            if let Error::RowTooWide { row_bytes } = &e
                && let Some(smaller_batch_rows) =
                    batch_limits::reduced_batch_rows(*row_bytes, batch_rows)
            {
                tracing::debug!(
                    row_bytes,
                    batch_rows = smaller_batch_rows,
                    "retrying query with smaller batches"
                );
                (batch_rows, batch_reductions) = (smaller_batch_rows, batch_reductions + 1);
                continue;
            }

            if self.may_have_lost_memory_to_others(&e, permit) {
                let wait = self.wait_for_memory(&query_ctx, &mut memory_retry);
                if runner.run(permit, Box::pin(wait)).await? {
                    tracing::debug!(error = %e.log_text(), "retrying query after waiting for memory");
                    self.executor.metrics.retries.inc();
                    MemoryAccount::current().clear_failure();
                    continue;
                }
            }

            // Each excluded node or shard is progress and earns another attempt.
            let extra_attempts =
                (exclusions.nodes.len() + exclusions.shards.len()) as u32 + batch_reductions;
            let failures = failures_by_kind
                .entry(std::mem::discriminant(&e))
                .or_insert_with(|| FailureHistory {
                    count: 0,
                    since: Instant::now(),
                    leader_timeout: self
                        .executor
                        .cluster
                        .timeouts()
                        .for_request(LEADER_WAIT_TIMEOUT),
                });

            let is_retryable = failures.allows_retry(&e, extra_attempts)
                && self.execution_scope == ExecutionScope::Cluster;
            let should_retry = is_retryable
                && runner
                    .run(
                        permit,
                        Box::pin(self.prepare_retry(&query_ctx, failures, &e, &mut exclusions)),
                    )
                    .await??;
            failures.count += 1;

            if let Error::ReplicaTooStale { shard, reason } = &e {
                stale_replica.get_or_insert((*shard, reason.clone()));
            }
            if !should_retry {
                // A reachable but stale replica is more informative than the other replicas being
                // unreachable.
                return Err(stale_replica.map_or_else(
                    || with_affected_shards(&query_ctx, e),
                    |(shard, reason)| Error::ReplicaTooStale { shard, reason },
                ));
            }

            tracing::info!(error = %e.log_text(), "retrying query");
            self.executor.metrics.retries.inc();
        }
        unreachable!("the retry loop only exits by returning")
    }

    /// Awaits `start`. Cancels it and returns `None` if the attempt gathers too many rows and can still
    /// be repeated (`distributed::gather_limit`).
    async fn unless_gather_overflows(
        &self,
        query_ctx: &QueryContext,
        start: impl Future<Output = Result<StartedQuery>>,
    ) -> Result<Option<StartedQuery>> {
        let overflow = async {
            query_ctx.gather_overflow.wait().await;
            self.side_effects.get()
        };
        tokio::select! {
            biased;
            Progress::Unchanged = overflow => Ok(None),
            started = start => started.map(Some),
        }
    }

    /// Returns whether `e` is a lack of memory that other queries may have caused.
    fn may_have_lost_memory_to_others(&self, e: &Error, permit: &QueryPermit) -> bool {
        matches!(e, Error::MemoryLimitExceeded { .. })
            && self.execution_scope == ExecutionScope::Cluster
            && self.executor.registry.has_competitors(permit.id)
    }

    /// Waits until another attempt is likely to get enough memory. Returns `false` otherwise.
    async fn wait_for_memory(&self, query_ctx: &QueryContext, retry: &mut MemoryRetry) -> bool {
        let remaining = query_ctx.cancellation.time_remaining();
        let deadline = tokio::time::Instant::now() + remaining.saturating_sub(DEADLINE_MARGIN);
        retry.wait(&**self.executor.sessions.pool(), deadline).await
    }

    /// Returns whether another attempt may succeed after `e`, given the earlier `failures` of the
    /// same kind. May wait, for a limited time, until the cause clears.
    ///
    /// Returns an error if `e` cannot be trusted because the catalog could not be refreshed.
    async fn prepare_retry(
        &self,
        query_ctx: &QueryContext,
        failures: &FailureHistory,
        e: &Error,
        exclusions: &mut Exclusions,
    ) -> Result<bool> {
        let cluster = &self.executor.cluster;
        Ok(match e {
            Error::StaleSchema { .. } | Error::Storage(storage::Error::StaleSchema { .. }) => {
                cluster.metadata().refresh().await.is_ok()
            }
            // The shard was split. A follower applies the split slightly after the shard map shows
            // it.
            Error::Cluster(cluster::Error::RangeChanged { shard }) => {
                let ranges: Vec<_> = query_ctx
                    .shard_map
                    .range_of_shard(*shard)
                    .cloned()
                    .into_iter()
                    .collect();

                let timeout = if self.options.consistency == Consistency::Stale {
                    STALE_SPLIT_WAIT_TIMEOUT
                } else {
                    SPLIT_WAIT_TIMEOUT
                };
                cluster
                    .metadata()
                    .wait_for_range_change(&ranges, timeout)
                    .await
                    || self.options.consistency == Consistency::Stale
            }
            // Another node may just have committed the missing name.
            Error::Sql { .. } | Error::DatabaseNotFound { .. } if cluster.peers().is_some() => {
                match cluster.metadata().refresh().await {
                    Ok(()) => cluster.catalog().version > query_ctx.catalog.version,
                    // Writes may already have been acknowledged under that name.
                    Err(reason)
                        if e.is_not_found() && self.options.consistency != Consistency::Stale =>
                    {
                        return Err(Error::Unavailable {
                            reason: format!(
                                "{reason}; according to this node's possibly stale catalog: {e}"
                            ),
                        });
                    }
                    Err(_) => false,
                }
            }
            Error::ShardMoved { shard, .. }
            | Error::Cluster(
                cluster::Error::NotLeader { shard, .. } | cluster::Error::NoLeader { shard },
            ) => {
                match self.options.partial {
                    // The shard may just have moved. If not, its leader has lost its quorum.
                    PartialResults::Allow => {
                        cluster.router().set_cached_leader(*shard, None);
                        failures.count == 0 || exclusions.shards.insert(*shard)
                    }
                    PartialResults::Reject => {
                        let delays = LEADER_BACKOFF.build().take(failures.count as usize);
                        if let Some(delay) = delays.last() {
                            tokio::time::sleep(delay).await;
                        }
                        self.wait_for_leaders(
                            &[*shard].into(),
                            None,
                            failures.leader_wait_deadline(query_ctx),
                        )
                        .await
                    }
                }
            }
            // Exclude the entire shard, so that all scans of the query agree.
            Error::Corruption { shard, .. } => {
                self.options.partial == PartialResults::Allow && exclusions.shards.insert(*shard)
            }
            // Another replica may be fresher.
            Error::ReplicaTooStale { shard, .. } => match query_ctx.placement().node_of(*shard) {
                Some(node) => {
                    exclusions.nodes.insert(node);
                    choose_stale_replica(cluster, *shard, query_ctx.max_lag, &exclusions.nodes)
                        .is_some()
                }
                None => false,
            },
            Error::NodeLost {
                node: Some(node), ..
            } => {
                let shards: BTreeSet<ShardId> = query_ctx
                    .placement()
                    .nodes()
                    .iter()
                    .filter(|(_, n)| *n == node)
                    .map(|(shard, _)| *shard)
                    .collect();

                // Any other replica is acceptable, or skipping the shard.
                if self.options.consistency == Consistency::Stale
                    || self.options.partial == PartialResults::Allow
                {
                    // Invalidate the cached leaders. Nothing else would refresh them on this node.
                    shards
                        .iter()
                        .for_each(|shard| cluster.router().set_cached_leader(*shard, None));
                    return Ok(exclusions.nodes.insert(*node));
                }

                self.wait_for_leaders(
                    &shards,
                    Some(*node),
                    failures.leader_wait_deadline(query_ctx),
                )
                .await
            }
            Error::NodeLost { node: None, .. } => true,
            _ => false,
        })
    }

    /// Waits until each of `shards` has a leader other than `lost_node`, or that node responds
    /// again. Returns `false` if `deadline` passes first.
    async fn wait_for_leaders(
        &self,
        shards: &BTreeSet<ShardId>,
        lost_node: Option<NodeId>,
        deadline: Instant,
    ) -> bool {
        let cluster = &self.executor.cluster;
        let all_have_leaders = async {
            for &shard in shards {
                loop {
                    if cluster
                        .router()
                        .leader(shard)
                        .is_none_or(|leader| leader != cluster.node_id())
                    {
                        cluster.router().set_cached_leader(shard, None);
                    }
                    match cluster.router().find_leader(shard).await {
                        Some(leader)
                            if Some(leader) != lost_node
                                || cluster.probe().is_reachable(leader).await =>
                        {
                            break;
                        }
                        _ => tokio::time::sleep(LEADER_POLL_INTERVAL).await,
                    }
                }
            }
        };

        tokio::time::timeout_at(deadline.into(), all_have_leaders)
            .await
            .is_ok()
    }
}

/// The failures of one kind that a query has had.
struct FailureHistory {
    count: u32,
    since: Instant,
    /// The time after `since` for which the query waits for leaders.
    leader_timeout: Duration,
}

impl FailureHistory {
    /// Returns whether the query may be retried after one more such failure. Each unit of progress
    /// in `extra_attempts` allows another.
    ///
    /// Shards that move or split change leaders several times in a row, whereas detecting a lost
    /// node has already taken time.
    fn allows_retry(&self, e: &Error, extra_attempts: u32) -> bool {
        match e {
            // During a leadership transfer, the old leader names its successor before that is
            // elected. Until then, each attempt fails quickly.
            Error::ShardMoved { .. }
            | Error::Cluster(cluster::Error::NotLeader { .. } | cluster::Error::NoLeader { .. }) => {
                self.count < 5 + extra_attempts || self.since.elapsed() < self.leader_timeout
            }
            // More columns may be added, or a shard may be split again, in the meantime.
            Error::StaleSchema { .. } | Error::Storage(storage::Error::StaleSchema { .. }) => {
                self.count < 5 + extra_attempts || self.since.elapsed() < SCHEMA_RETRY_TIMEOUT
            }
            Error::Cluster(cluster::Error::RangeChanged { .. }) => self.count < 5 + extra_attempts,
            _ => self.count < 1 + extra_attempts,
        }
    }

    /// Returns the deadline for waiting for a leader. It precedes the query's deadline, so that the
    /// error names the shard.
    fn leader_wait_deadline(&self, query_ctx: &QueryContext) -> Instant {
        let deadline = (self.since + self.leader_timeout).max(Instant::now() + MIN_LEADER_WAIT);
        deadline.min(
            query_ctx
                .cancellation
                .deadline()
                .checked_sub(DEADLINE_MARGIN)
                .unwrap_or(deadline),
        )
    }
}

/// Polls `work` under `block_in_place`, so that a long poll does not stall the other tasks of the
/// thread.
async fn poll_in_place<T>(work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    std::future::poll_fn(|context| {
        tokio::task::block_in_place(|| -> Poll<T> { work.as_mut().poll(context) })
    })
    .await
}
