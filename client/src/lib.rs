//! Client for alluvium's HTTP API, shared by the CLI and the simulator.
//!
//! The crate uses only the public API of a node. It knows nothing about the server's internals,
//! command-line flags or exit codes.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `retry` | [`Retrier`]: repeats requests, and writes with an idempotency key |
//! | `http` | [`Client`]: requests to one server, with streamed responses |
//! | `connector` | [`Connector`] for load generators, which use hyper directly |
//! | `rejected_lines` | [`RejectedLines`]: the body of a failed write |
//! | `tls` | trusted certificate authorities |
//! | `url` | server URLs and query strings |
//! | `mqtt_url` | [`MqttUrl`]: the address of an MQTT port or broker |
//! | `error` | errors, and the classification of transport failures |

mod connector;
mod error;
mod http;
mod mqtt_url;
mod rejected_lines;
mod retry;
mod tls;
mod url;

pub use self::connector::Connector;
pub use self::error::{CertificateProblem, Error, ErrorResponse, is_query_timeout, root_cause};
pub use self::http::{Body, Client, next_frame, query_id, read_body};
pub use self::mqtt_url::MqttUrl;
pub use self::rejected_lines::{RejectedLine, RejectedLines};
pub use self::retry::{Retrier, RetryEvent, WriteRequest};
pub use self::tls::{config_without_trust, load_system_roots, load_tls_config};
pub use self::url::build_uri;
