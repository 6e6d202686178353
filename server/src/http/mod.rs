//! The HTTP API on the client port.
//!
//! A module imports only those below it in this table.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `connection` | the listener, the dispatch of requests, and the fast path for small writes |
//! | [`api`] | the handlers of all endpoints |
//! | `request` | parameters and bodies |
//! | `errors` | status codes and error bodies |
//! | `services` | the state that requests share |
//! | `access` | tokens, hosts and origins |
//! | `request_id`, `metrics` | instrumentation |
//! | [`routes`] | the routes and their access rules |

mod access;
pub mod api;
pub(crate) mod connection;
mod errors;
mod metrics;
mod request;
mod request_id;
pub mod routes;
mod services;

pub use self::access::auth::Authenticator;
pub use self::access::host_check::HostAllowlist;
pub use self::api::router::{influx_router, router};
pub use self::connection::listener::serve;
pub use self::metrics::HttpMetrics;
pub use self::request_id::{RequestId, RequestIdGenerator};
pub use self::services::HttpServices;
