//! Stores the messages of an existing MQTT broker or Kafka cluster, for `alluvium subscribe`.
//!
//! A subscriber writes through the HTTP API. It has no local state and may be killed at any time.

mod destination;
mod error;
pub mod kafka;
pub mod mqtt;
mod report;

pub use self::destination::Destination;
pub use self::error::BrokerError;
