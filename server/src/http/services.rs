//! The state that the listener and the request handlers share.

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use cluster::Cluster;
use ingest::Ingest;
use ingest::admission::AdmissionController;
use model::Timestamp;
use query::Engine;

use super::access::auth::Authenticator;
use super::metrics::HttpMetrics;
use super::request_id::RequestIdGenerator;
use crate::config::OriginList;
use crate::net::tls::ReloadableTls;

/// Request handlers and shared state of the client listener.
pub struct HttpServices {
    /// Handler for writes.
    pub ingest: Arc<Ingest>,
    /// Router for all other requests.
    pub router: Router,
    /// Memory limit for the bodies of non-write requests. It is separate so that write backpressure
    /// does not block queries.
    pub admission: AdmissionController,
    /// Request authenticator.
    pub authenticator: Arc<Authenticator>,
    /// Origins whose pages may call the API.
    pub cors_origins: OriginList,
    /// TLS configuration, if TLS is enabled.
    pub tls: Option<Arc<ReloadableTls>>,
    /// Request and connection metrics.
    pub metrics: HttpMetrics,
    /// Source of request ids.
    pub request_ids: RequestIdGenerator,
}

/// State of the probe, InfluxQL and database handlers.
pub(crate) struct ApiState {
    pub(super) ingest: Arc<Ingest>,
    pub(super) engine: Arc<Engine>,
    pub(super) cluster: Arc<Cluster>,
    /// Time at which the node became ready.
    pub(super) started: Instant,
    /// Wall-clock equivalent of `started`.
    pub(super) started_at: Timestamp,
}
