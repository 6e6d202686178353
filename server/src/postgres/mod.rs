//! The PostgreSQL wire protocol (docs/design/reasons.md#clients).
//!
//! pgwire encodes the messages other than rows. The connection loop and the decoding of requests
//! are here, because they must limit untrusted input. Statements run in a
//! [`query::client_session::Session`].
//!
//! | Module | Responsibility |
//! |---|---|
//! | `startup` | TLS negotiation, authentication and cancel requests |
//! | `connection` | the message loop and the simple query protocol |
//! | `extended` | prepared statements and portals |
//! | `batch` | pipelined executions of an `INSERT` |
//! | `cursors` | `DECLARE`, `FETCH`, `MOVE` and `CLOSE` |
//! | `copy` | `COPY` from and to the client |
//! | `control`, `settings` | transaction blocks and commands; `SET` |
//! | `parameters`, `rows` | values from and to the client |
//! | `row_encoder` | the bytes of a row |
//! | `wire` | message framing |
//! | `error` | SQLSTATE codes |

mod batch;
mod connection;
mod control;
mod copy;
mod cursors;
mod error;
mod extended;
mod parameters;
mod row_encoder;
mod rows;
mod settings;
mod startup;
mod wire;

use std::sync::Arc;

use ingest::admission::AdmissionController;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use query::Engine;
use tokio::net::TcpListener;

use self::startup::CancelRegistry;
use crate::auth::verifier::TokenVerifier;
use crate::net::accept::{Shutdown, accept_connections, wait_for_shutdown};
use crate::net::slots::SlotPool;
use crate::net::tls::ReloadableTls;
use crate::net::tls_handshake::HandshakeLimiter;

/// Metrics of the PostgreSQL port.
#[derive(Clone, Default)]
pub(crate) struct PostgresMetrics {
    connections: Gauge,
    rejected_connections: Counter,
    evicted_connections: Counter,
    errors: Counter,
}

impl PostgresMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "alluvium_pg_connections",
            "Number of open PostgreSQL sessions",
            self.connections.clone(),
        );
        registry.register(
            "alluvium_pg_rejected_connections",
            "PostgreSQL connections that failed to log in or exceeded the connection limit",
            self.rejected_connections.clone(),
        );
        registry.register(
            "alluvium_pg_evicted_connections",
            "PostgreSQL connections that were closed before their login to make room for new ones",
            self.evicted_connections.clone(),
        );
        registry.register(
            "alluvium_pg_errors",
            "Errors sent to PostgreSQL sessions",
            self.errors.clone(),
        );
    }
}

/// The dependencies and limits of the PostgreSQL port.
pub(crate) struct PostgresOptions {
    pub(crate) engine: Arc<Engine>,
    pub(crate) verifier: Arc<TokenVerifier>,
    /// Memory limit for incomplete messages.
    pub(crate) admission: AdmissionController,
    /// If set, clients must use TLS.
    pub(crate) tls: Option<Arc<ReloadableTls>>,
    pub(crate) metrics: PostgresMetrics,
    /// Maximum number of sessions.
    pub(crate) max_connections: u32,
    pub(crate) slot_pool: Arc<SlotPool>,
    /// Seed for the keys of cancel requests.
    pub(crate) seed: u64,
}

/// The state that all connections share.
struct Services {
    options: PostgresOptions,
    handshakes: HandshakeLimiter,
    cancel_keys: CancelRegistry,
}

/// Serves clients until `shutdown` yields a deadline. Idle sessions are then closed at once, and
/// the others when their statement ends or at the deadline.
pub(crate) async fn serve(listener: TcpListener, options: PostgresOptions, shutdown: Shutdown) {
    let evictions = options.metrics.evicted_connections.clone();
    let slots = options
        .slot_pool
        .add_port(options.max_connections, u32::MAX, evictions);
    let services = Arc::new(Services {
        handshakes: HandshakeLimiter::new(),
        cancel_keys: CancelRegistry::new(options.seed),
        options,
    });

    let serve = move |accepted| startup::serve_connection(services.clone(), accepted);
    let connections = accept_connections("PostgreSQL", listener, slots, shutdown, serve).await;
    connections.drain().await;
}
