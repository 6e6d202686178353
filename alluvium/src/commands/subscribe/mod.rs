//! `alluvium subscribe`. The command has no local state and may be killed at any time.

mod args;
mod destination;
mod error;
mod kafka;
mod mqtt;
mod report;

pub(crate) use self::args::{SubscribeArgs, run};
