//! The integration with openraft: groups, elections, the log store, the network and read indexes.

pub(crate) mod codec;
pub(crate) mod election;
pub(crate) mod group;
pub(crate) mod lag;
pub(crate) mod lease;
pub(crate) mod log_codec;
pub(crate) mod log_store;
pub(crate) mod method;
pub(crate) mod network;
pub(crate) mod read_index;
mod replication;
pub(crate) mod status;
pub(crate) mod types;
