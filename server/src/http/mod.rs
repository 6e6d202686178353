//! The HTTP API on the client port.
//!
//! A connection passes from `listener` through `dispatch` to a handler. Small writes bypass hyper
//! in `write::fast_path`.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `listener`, `socket` | accept loop and connection lifecycle |
//! | `startup_responder` | 503 responses while the node is starting |
//! | `dispatch`, `router`, [`routes`] | the path of one request; routes and their access rules |
//! | `auth`, `host_check`, `cors` | token extraction; requests from the pages of other origins |
//! | `revocation` | the effect of a revoked token on connections and responses |
//! | `write` | the write endpoints |
//! | [`sql`], `influxql`, `device_rows` | query endpoints |
//! | `tail` | live rows as Server-Sent Events |
//! | `grpc` | passes gRPC calls to the Flight service |
//! | `databases`, `tokens`, `issuers`, `admin` | database, token, issuer and cluster administration |
//! | `backup` | the snapshots and files that `alluvium backup` copies |
//! | `buckets`, `delete` | InfluxDB 2's buckets, organizations and delete API |
//! | `console` | the static files of the web console |
//! | `probes` | `/ping`, `/health`, `/ready` and `/settings` |
//! | `openapi` | the OpenAPI document |
//! | `request`, `request_body`, `body_limits` | parameters; reading bodies, and their limits |
//! | `api_error`, `error`, `error_body`, `otlp`, `dialect` | status codes and error bodies |
//! | `services`, `request_id`, `metrics` | shared state and instrumentation |

mod admin;
mod api_error;
mod auth;
mod backup;
mod body_limits;
mod buckets;
pub mod console;
mod cors;
mod databases;
mod delete;
mod device_rows;
mod dialect;
mod dispatch;
mod error;
mod error_body;
mod grpc;
mod host_check;
mod influxql;
mod issuers;
mod listener;
mod metrics;
mod openapi;
mod otlp;
mod probes;
mod request;
mod request_body;
mod request_id;
mod revocation;
mod router;
pub mod routes;
mod services;
mod socket;
pub mod sql;
pub(crate) mod startup_responder;
mod tail;
mod tokens;
mod write;

pub use self::auth::Authenticator;
pub use self::host_check::HostAllowlist;
pub use self::listener::serve;
pub use self::metrics::HttpMetrics;
pub use self::request_id::{RequestId, RequestIdGenerator};
pub use self::router::{influx_router, router};
pub use self::services::HttpServices;
