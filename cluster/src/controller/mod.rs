//! Background controllers that move the cluster towards its desired state.

pub(crate) mod balancer;
pub(crate) mod failure_detector;
pub(crate) mod membership;
mod move_progress;
mod poll_schedule;
pub(crate) mod retention;
pub(crate) mod split;
mod transfer_backoff;
