//! Simulator for a fleet of realistic devices. It writes their points, records every write outcome
//! in a ledger, and verifies each point by reading it back.
//!
//! The same seed produces the same bytes, regardless of the machine, the number of connections and
//! the server's responses. The simulator knows nothing about storage. It uses line protocol over
//! HTTP or MQTT, and SQL over HTTP, like any other client.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`fleet`] | Report schedule: clock skew, duplicates, late lines, reconnect storms |
//! | [`devices`] | Models of a phone, a watch, a car, a fridge and a TV |
//! | [`line`](mod@line) | Line protocol encoding and point hashes |
//! | [`sender`] | Sends batches over HTTP, with retries |
//! | `mqtt` | Publishes a batch by MQTT instead |
//! | `signer` | Gives each device its own token |
//! | `rate` | Batch size and rate limiting |
//! | [`report`], [`error`] | Results and errors of a run |
//! | [`histogram`] | Request latencies |
//! | [`ledger`] | Points sent and their write outcomes |
//! | [`verify`](mod@verify) | Reads all rows back and compares them with the ledger |
//! | `row_decoder` | Decodes one result row for the ledger |

pub mod devices;
pub mod error;
pub mod fleet;
pub mod histogram;
pub mod ledger;
pub mod line;
mod mqtt;
mod rate;
pub mod report;
mod row_decoder;
pub mod sender;
mod signer;
pub mod verify;

pub use devices::DeviceKind;
pub use error::SendError;
pub use fleet::{Fleet, FleetOptions};
pub use histogram::LatencyHistogram;
pub use ledger::{Ledger, VerificationResult};
pub use report::{Progress, Report, RunOutcome};
pub use sender::{SendOptions, run};
pub use signer::TokenSigner;
pub use verify::{count_rows, create_tables, verify};

/// Default start time of a simulation: 2026-01-01T00:00:00Z. It is fixed so that the output is
/// reproducible.
pub const DEFAULT_START_NS: i64 = 1_767_225_600_000_000_000;
