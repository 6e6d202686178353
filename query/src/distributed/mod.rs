//! Distributed query execution. It is built on datafusion-distributed.
//!
//! A query is first planned as if on a single node. If this node leads every shard that the plan
//! scans, the plan runs locally. If one other node leads them all, the statement is forwarded to
//! it. Otherwise the plan is split into stages and each scan is pinned to the leaders of its
//! shards: task `i` of a stage runs on node `i` of the query's `Placement`. A scan that ends up on
//! another node (in a stage with one producer and one consumer, or below an operator that can only
//! run once) reads its shards remotely, so the result of a scan never depends on where it runs.
//! While one of those nodes runs another release, the whole plan runs here in that way
//! (`rpc::release`).
//!
//! | Module | Contents |
//! |---|---|
//! | `planner` | splits a plan into stages, pins its scans and routes its tasks |
//! | `gather_exec` | single-stage fast path with one request per node |
//! | `gather_limit` | detects results that are too large for the coordinator |
//! | `channels` | gRPC transport for multi-stage plans |
//! | `unrouted_rows` | checks for rows without a device before a scan by device is split |
//! | `stage` | prepares one task of a stage for execution |
//! | `remote_contexts` | contexts and read views of queries that other nodes coordinate |
//! | `route_cache` | statements to forward without planning, by fingerprint |
//! | `service` | server side of the query RPCs |
//! | `allowlist` | operators that a peer may run on this node |
//!
//! See also `context::placement` (shard-to-node assignment), `scan::codec` (scan serialization) and
//! `rpc` (client side, headers and batch streams).

mod allowlist;
mod channels;
mod gather_exec;
mod gather_limit;
mod planner;
mod remote_contexts;
pub(crate) mod route_cache;
mod service;
mod stage;
mod unrouted_rows;

use std::sync::Arc;

use cluster::Cluster;
use datafusion::execution::runtime_env::RuntimeEnv;
use datafusion_distributed::Worker;

use self::remote_contexts::RemoteContexts;
use crate::planning::session::SessionCache;

pub(crate) use channels::fail_on_plan_rejection;
pub(crate) use planner::{PlanPurpose, collect_remote_stats, distribute_plan, explain_distributed};
pub use service::PeerService;
pub(crate) use service::StatementRunner;

/// This node's state for distributed plans, both as a coordinator and as a worker.
pub(crate) struct DistributedRuntime {
    cluster: Arc<Cluster>,
    sessions: Arc<SessionCache>,
    /// Contexts of the query attempts that have tasks on this node.
    remote_contexts: Arc<RemoteContexts>,
    /// Runs the stages of multi-stage plans.
    worker: Worker,
}

impl DistributedRuntime {
    /// Creates the state. Stages run with the memory pool and spill directory of `env`.
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        sessions: Arc<SessionCache>,
        env: Arc<RuntimeEnv>,
    ) -> DistributedRuntime {
        let remote_contexts = Arc::new(RemoteContexts::new(cluster.clone()));
        DistributedRuntime {
            worker: planner::new_worker(remote_contexts.clone(), sessions.clone(), env),
            cluster,
            sessions,
            remote_contexts,
        }
    }
}
