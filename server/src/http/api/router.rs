//! Assembles the routers of all endpoints. Every path must also be listed in `routes`.
//!
//! The handlers expect a [`RequestId`] in the request extensions. A request without an
//! [`Access`](cluster::Access) there has no permissions.

use std::sync::Arc;
use std::time::Instant;

use axum::extract::Request;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Router};
use cluster::{Clock, Cluster};
use http::StatusCode;
use ingest::Ingest;
use prometheus_client::registry::Registry;
use query::Engine;

use super::admin::buckets::{create_bucket, get_or_update_bucket, list_buckets, list_orgs};
use super::admin::databases::{create_database, drop_database, list_databases};
use super::admin::delete::handle_delete;
use super::admin::{issuers, placement, tokens};
use super::query::influxql::{handle_query, handle_query_influxql};
use super::query::{device_rows, export, grpc, sql, tail};
use super::{openapi, probes, write};
use crate::auth::manager::TokenManager;
use crate::auth::tokens::LocalToken;
use crate::http::errors::dialect::Dialect;
use crate::http::errors::responses::{
    error_response, error_response_in_dialect, method_not_allowed_response,
};
use crate::http::request_id::RequestId;
use crate::http::services::ApiState;
use crate::telemetry;

/// Builds the router for all endpoints. `advertised_http` is this node's address, and `console` serves
/// the files of the console.
pub fn router(
    ingest: Arc<Ingest>,
    engine: Arc<Engine>,
    clock: Clock,
    local_tokens: Vec<LocalToken>,
    registry: Registry,
    advertised_http: String,
    console: Router,
) -> Router {
    let cluster = engine.cluster().clone();
    let token_manager = Arc::new(TokenManager::new(engine.clone(), clock, local_tokens));
    influx_router(ingest.clone(), engine.clone(), cluster.clone())
        .merge(grpc::router(engine.clone()))
        .merge(device_rows::router(engine.clone()))
        .merge(sql::router(engine))
        .merge(tail::router(cluster.clone()))
        .merge(export::router(cluster.clone()))
        .merge(telemetry::router(registry))
        .merge(issuers::router(token_manager.clone()))
        .merge(tokens::router(token_manager))
        .merge(super::admin::backup::router(cluster.clone()))
        .merge(super::admin::restore::router(cluster.clone(), ingest))
        .merge(placement::router(cluster, advertised_http))
        .merge(console)
        .route("/openapi.yaml", get(openapi::get_document))
        .method_not_allowed_fallback(method_not_allowed)
        .fallback(not_found)
}

/// Builds the router for the write, probe, InfluxQL and database endpoints.
pub fn influx_router(ingest: Arc<Ingest>, engine: Arc<Engine>, cluster: Arc<Cluster>) -> Router {
    let state = ApiState {
        ingest: ingest.clone(),
        engine,
        cluster,
        started: Instant::now(),
        started_at: ingest.now(),
    };
    Router::new()
        .route("/ping", get(probes::ping).post(probes::ping))
        .route("/health", get(probes::health))
        .route("/ready", get(probes::ready))
        .route("/settings", get(probes::settings))
        .route("/query", get(handle_query).post(handle_query))
        .route(
            "/api/v3/query_influxql",
            get(handle_query_influxql).post(handle_query_influxql),
        )
        .route(
            "/api/v3/configure/database",
            get(list_databases)
                .post(create_database)
                .delete(drop_database),
        )
        .route("/api/v2/delete", post(handle_delete))
        .route("/api/v2/query", get(reject_flux).post(reject_flux))
        .route("/api/v2/orgs", get(list_orgs))
        .route("/api/v2/buckets", get(list_buckets).post(create_bucket))
        .route(
            "/api/v2/buckets/{id}",
            get(get_or_update_bucket).patch(get_or_update_bucket),
        )
        .with_state(Arc::new(state))
        .merge(write::router(ingest))
}

async fn method_not_allowed(Extension(id): Extension<RequestId>, request: Request) -> Response {
    method_not_allowed_response(&request, id)
}

async fn not_found(Extension(id): Extension<RequestId>, request: Request) -> Response {
    let message = format!("not found: {}", request.uri().path());
    error_response(StatusCode::NOT_FOUND, &message, id)
}

async fn reject_flux(Extension(id): Extension<RequestId>) -> Response {
    let message = "Flux is not supported: use InfluxQL at /query, or SQL at /sql or \
                   /api/v3/query_sql. In Grafana, set the query language to InfluxQL or SQL";
    error_response_in_dialect(StatusCode::BAD_REQUEST, Dialect::InfluxV2, message, id)
}
