//! A query that fails before its asker has heard anything begins anew, where that can help.
//!
//! It does so once when a node was lost; a few times when shards were split; for some seconds when the schema is newer than the plan, or a
//! shard has moved or has no leader. Once the answer has begun, an error ends it (docs/rules.md#10).

use std::collections::{BTreeSet, HashMap};
use std::mem::Discriminant;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use model::{NodeId, ShardId};

use super::begun::{Answering, Bound, Held, name_shards};
use super::{Attempt, Question, Reach};
use crate::distribute::Avoid;
use crate::distribute::placement::any_replica;
use crate::engine::{Consistency, Partial};
use crate::error::Error;
use crate::running::Ticket;
use crate::scope::{self, Scope};
use crate::{Result, wide_rows};

/// How long a query waits for shards to have a leader again, in all: less than most clients wait for an answer.
const LEADER_PATIENCE: Duration = Duration::from_secs(8);
/// The same for each election, however long the query has worked before.
const LEAST_PATIENCE: Duration = Duration::from_secs(3);
/// How long a query begins anew while a table gets one new column after the other.
const SCHEMA_PATIENCE: Duration = Duration::from_secs(2);
/// So long before its deadline a query says what it waits for.
const BEFORE_DEADLINE: Duration = Duration::from_millis(200);
/// How long a query waits until a split shard's halves can be read; one that is content with older rows waits for a replica.
const SPLIT_PATIENCE: Duration = Duration::from_secs(10);
const STALE_PATIENCE: Duration = Duration::from_millis(300);
/// Bytes of a statement from which on it is planned beside the other tasks of its thread: planning does not yield.
const LONG_SQL_BYTES: usize = 256;
/// Between two looks at who leads, at first and at most.
const LOOK_AGAIN: Duration = Duration::from_millis(20);
const LOOK_AGAIN_MAX: Duration = Duration::from_millis(320);

impl Question {
    /// The run whose answer has begun: the first, or another where that can help.
    pub(super) async fn begin_or_begin_anew(&self, mut failed_before: Option<Attempt>, ticket: &mut Ticket) -> Result<Answering> {
        let bound = Bound(ticket.stop.clone());
        let mut avoid = Avoid::default();
        let (mut batch_rows, mut narrowed) = (scope::BATCH_ROWS, 0);
        let acts = AtomicBool::new(false);
        let mut too_old = None;
        // Of each kind by itself: a shard that has moved must not cost the patience with a node that is lost.
        let mut failures: HashMap<Discriminant<Error>, Failed> = HashMap::new();
        for attempt in 0.. {
            let (scope, e) = match failed_before.take() {
                Some(failed) => failed,
                None => {
                    let scope = Arc::new(self.scope(ticket, attempt, &avoid, batch_rows));
                    let held = Held(scope.clone());
                    let begun = async {
                        let rows = match self.sql.len() > LONG_SQL_BYTES {
                            true => in_place(Box::pin(self.begin(&held, &acts))).await?,
                            false => self.begin(&held, &acts).await?,
                        };
                        Answering::begin(held, rows).await
                    };
                    match bound.run(ticket, begun).await.and_then(|begun| begun) {
                        Ok(answering) => return Ok(answering),
                        Err(e) => (scope, e),
                    }
                }
            };
            if let Error::Wide { row_bytes } = &e
                && let Some(fewer) = wide_rows::fewer_rows(*row_bytes, batch_rows)
            {
                tracing::debug!(row_bytes, batch_rows = fewer, "the query begins anew with smaller batches");
                (batch_rows, narrowed) = (fewer, narrowed + 1);
                continue;
            }
            // Each node or shard that is left out is a step forward.
            let left_out = (avoid.nodes.len() + avoid.shards.len()) as u32 + narrowed;
            let failed = failures.entry(std::mem::discriminant(&e)).or_insert_with(|| Failed { count: 0, since: Instant::now() });
            let may = failed.may_pass(&e, left_out) && self.reach == Reach::Cluster && !acts.load(Ordering::Relaxed);
            let again = may && bound.run(ticket, Box::pin(self.can_begin_anew(&scope, failed, &e, &mut avoid))).await??;
            failed.count += 1;
            if let Error::TooOld { shard, why } = &e {
                too_old.get_or_insert((*shard, why.clone()));
            }
            if !again {
                // That a replica answers and is too old says more than that the others do not.
                return Err(too_old.map_or_else(|| name_shards(&scope, e), |(shard, why)| Error::TooOld { shard, why }));
            }
            tracing::info!(error = %e, "the query begins anew");
            self.engine.metrics.begun_anew.inc();
        }
        unreachable!("some attempt is the last")
    }

    /// Whether another attempt may go better, if so many `failed` like this one before. Waits for that, within bounds. An error where `e`
    /// may not be true.
    async fn can_begin_anew(&self, scope: &Scope, failed: &Failed, e: &Error, avoid: &mut Avoid) -> Result<bool> {
        let cluster = &self.engine.cluster;
        Ok(match e {
            Error::StaleSchema { .. } | Error::Storage(storage::Error::StaleSchema { .. }) => cluster.refresh().await.is_ok(),
            // It is split; a replica that does not lead hears of it a little later than the map shows it.
            Error::Cluster(cluster::Error::RangeChanged { shard }) => {
                let ranges: Vec<_> = scope.map.range_of_shard(*shard).cloned().into_iter().collect();
                let patience = if self.options.consistency == Consistency::Stale { STALE_PATIENCE } else { SPLIT_PATIENCE };
                cluster.wait_for_other_ranges(&ranges, patience).await || self.options.consistency == Consistency::Stale
            }
            // Another node may have agreed on it just now.
            Error::Sql { .. } | Error::NoDatabase { .. } if cluster.peers().is_some() => match cluster.refresh().await {
                Ok(()) => cluster.catalog().version > scope.catalog.version,
                // Points may have been acknowledged under that name.
                Err(why) if e.misses_a_name() && self.options.consistency != Consistency::Stale => {
                    return Err(Error::Later { why: format!("{why}; as far as this node has heard: {e}") });
                }
                Err(_) => false,
            },
            Error::Elsewhere { shard, .. } | Error::Cluster(cluster::Error::NotHere { shard, .. } | cluster::Error::NoLeader { shard }) => {
                match self.options.partial {
                    // It may have moved just now. If it has not, its leader has lost its majority.
                    Partial::Allow => {
                        cluster.led_by(*shard, None);
                        failed.count == 0 || avoid.shards.insert(*shard)
                    }
                    Partial::Refuse => {
                        if failed.count > 0 {
                            tokio::time::sleep((LOOK_AGAIN * (1 << (failed.count - 1).min(8))).min(LOOK_AGAIN_MAX)).await;
                        }
                        self.wait_for_leaders(&[*shard].into(), None, failed.patience(scope)).await
                    }
                }
            }
            // All of it: two scans of one query agree.
            Error::Damaged { shard, .. } => self.options.partial == Partial::Allow && avoid.shards.insert(*shard),
            // Another replica may be newer.
            Error::TooOld { shard, .. } => match scope.placement().node_of(*shard) {
                Some(node) => {
                    avoid.nodes.insert(node);
                    any_replica(cluster, *shard, scope.max_lag, &avoid.nodes).is_some()
                }
                None => false,
            },
            Error::Lost { node: Some(node), .. } => {
                let shards: BTreeSet<ShardId> =
                    scope.placement().nodes().iter().filter(|(_, n)| *n == node).map(|(shard, _)| *shard).collect();
                // Any other replica will do, or none.
                if self.options.consistency == Consistency::Stale || self.options.partial == Partial::Allow {
                    // Who leads them is asked anew: nothing else would ever tell this node.
                    shards.iter().for_each(|shard| cluster.led_by(*shard, None));
                    return Ok(avoid.nodes.insert(*node));
                }
                self.wait_for_leaders(&shards, Some(*node), failed.patience(scope)).await
            }
            Error::Lost { node: None, .. } => true,
            _ => false,
        })
    }

    /// Returns when each of these shards is led, by another node than `lost` unless that answers again; `false`: not until then.
    async fn wait_for_leaders(&self, shards: &BTreeSet<ShardId>, lost: Option<NodeId>, until: Instant) -> bool {
        let cluster = &self.engine.cluster;
        let all_led = async {
            for &shard in shards {
                loop {
                    if cluster.leader(shard).is_none_or(|leader| leader != cluster.node_id()) {
                        cluster.led_by(shard, None);
                    }
                    match cluster.find_leader(shard).await {
                        Some(leader) if Some(leader) != lost || cluster.is_alive(leader).await => break,
                        _ => tokio::time::sleep(LOOK_AGAIN).await,
                    }
                }
            }
        };
        tokio::time::timeout_at(until.into(), all_led).await.is_ok()
    }
}

/// Failures of one kind that a query had.
struct Failed {
    count: u32,
    since: Instant,
}

impl Failed {
    /// Whether the query may begin anew after one more of them. Each step forward, `left_out`, allows another. Shards that move or are
    /// split have other leaders several times in a row; a node that was lost has taken its time already.
    fn may_pass(&self, e: &Error, left_out: u32) -> bool {
        match e {
            // A leader that hands over names the next one at once, which leads only once it is elected: until then each attempt fails soon.
            Error::Elsewhere { .. } | Error::Cluster(cluster::Error::NotHere { .. } | cluster::Error::NoLeader { .. }) => {
                self.count < 5 + left_out || self.since.elapsed() < LEADER_PATIENCE
            }
            // Others may keep adding to the table, or a shard be split again, meanwhile.
            Error::StaleSchema { .. } | Error::Storage(storage::Error::StaleSchema { .. }) => {
                self.count < 5 + left_out || self.since.elapsed() < SCHEMA_PATIENCE
            }
            Error::Cluster(cluster::Error::RangeChanged { .. }) => self.count < 5 + left_out,
            _ => self.count < 1 + left_out,
        }
    }

    /// Until when a leader may be waited for. Before the query's deadline: the error then names the shard.
    fn patience(&self, scope: &Scope) -> Instant {
        let until = (self.since + LEADER_PATIENCE).max(Instant::now() + LEAST_PATIENCE);
        until.min(scope.stop.deadline().checked_sub(BEFORE_DEADLINE).unwrap_or(until))
    }
}

/// Work whose every step may take long, beside which the other tasks of its thread go on.
async fn in_place<T>(work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    std::future::poll_fn(|context| tokio::task::block_in_place(|| -> Poll<T> { work.as_mut().poll(context) })).await
}
