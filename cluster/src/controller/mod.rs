//! Background controllers that move the cluster towards its desired state.
//!
//! Each `run` method is one task on the Raft runtime, which the node aborts when it stops.

pub(crate) mod auto_split;
pub(crate) mod balancer;
pub(crate) mod erasure;
pub(crate) mod gossip;
pub(crate) mod growth;
pub(crate) mod heartbeats;
pub(crate) mod membership;
mod move_progress;
pub(crate) mod node_health;
mod poll_schedule;
pub(crate) mod readiness;
pub(crate) mod replicas;
pub(crate) mod retention;
pub(crate) mod split;
mod split_policy;
mod transfer_backoff;
pub(crate) mod upgrade;
