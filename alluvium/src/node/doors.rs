//! The doors for clients: ingest and query are wired to the shards, and both to the accept loop.

use std::net::SocketAddr;
use std::sync::Arc;

use arrow::array::AsArray;
use arrow::compute::cast;
use arrow::datatypes::DataType;
use axum::extract::Request;
use axum::response::Response;
use axum::routing::any;
use axum::{Extension, Router};
use cluster::{Clock, Cluster};
use http::StatusCode;
use ingest::admission::Admission;
use ingest::{Ingest, IngestOptions, RequestId};
use model::Timestamp;
use prometheus_client::registry::Registry;
use query::{Engine, QueryOptions, RunOptions, Sources};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::{Error, seed};
use crate::config::Loaded;
use crate::listen::peers::PeerPort;
use crate::listen::routes::FLIGHT;
use crate::listen::{self, Doors, Gate, Hosts, Limits};
use crate::shards::ShardFigures;
use crate::tls::Tls;
use crate::tokens::Outside;
use crate::{operate, telemetry, tokens};

/// Where clients come in, and what they are asked.
pub(super) struct Door {
    pub(super) listener: TcpListener,
    /// So many at a time.
    pub(super) connections: u32,
    pub(super) http: SocketAddr,
    /// How others reach it.
    pub(super) reached: String,
    pub(super) rpc: Option<String>,
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) outside: Vec<Outside>,
}

/// Wires ingest and query to the shards and to the accept loop.
pub(super) fn open(
    loaded: &Loaded,
    cluster: Arc<Cluster>,
    clock: Clock,
    door: Door,
    peers: Option<&PeerPort>,
    closed: watch::Receiver<Option<tokio::time::Instant>>,
) -> Result<(Arc<Ingest>, JoinHandle<()>), Error> {
    let settings = &loaded.settings;
    let ingest = Ingest::new(
        cluster.clone(),
        IngestOptions {
            auto_create_databases: settings.auto_create_databases,
            max_body_bytes: settings.max_body_bytes.0,
            max_line_bytes: settings.max_line_bytes.0 as usize,
            max_in_flight_bytes: settings.max_in_flight_bytes.0,
            clock: clock.clone(),
            origin: u128::from(seed()) << 64 | u128::from(seed()),
        },
    );
    let options = QueryOptions {
        memory_bytes: settings.query_memory_bytes.0 as usize,
        spill_bytes: settings.query_spill_bytes.0,
        spill_files: crate::open_files::spill_files(),
        default_timeout: settings.query_timeout.0,
        max_concurrent: settings.query_max_concurrent as usize,
        max_concurrent_per_token: settings.query_max_concurrent_per_token as usize,
        max_sql_bytes: settings.query_max_sql_bytes.0 as usize,
        ..QueryOptions::new(settings.data_dir.join("spill"), clock.clone())
    };
    let sources = sources(loaded, &door, cluster.this_node().started, ingest.clone());
    let engine = Engine::new(cluster.clone(), options, sources)?;
    ingest.ask_by(ask_sql(engine.clone()));
    if let Some(peers) = peers {
        peers.connect(engine.peer_service());
    }

    let mut registry = telemetry::registry();
    let listen_metrics = listen::Metrics::default();
    cluster.metrics().register(&mut registry);
    ingest.metrics().register(&mut registry);
    engine.metrics().register(&mut registry);
    listen_metrics.register(&mut registry);
    registry.register_collector(Box::new(ShardFigures::new(cluster.clone())));

    let router = router(ingest.clone(), engine, cluster.clone(), clock, door.outside.clone(), registry, door.reached.clone());
    let hosts = Hosts::new([&settings.listen, &settings.node_id].into_iter().chain(&settings.advertise.0).map(String::as_str));
    let limits = Limits { connections: door.connections, ..Limits::default() };
    let gate = Arc::new(Gate::new(cluster, door.outside, hosts, door.http.ip().is_loopback()));
    let admission = Admission::new(settings.max_in_flight_bytes.0);
    let doors = Doors { ingest: ingest.clone(), router, admission, gate, tls: door.tls, metrics: listen_metrics };
    Ok((ingest, tokio::spawn(listen::serve(door.listener, doors, limits, closed))))
}

/// What SQL shows of this process.
fn sources(loaded: &Loaded, door: &Door, started: Option<Timestamp>, ingest: Arc<Ingest>) -> Sources {
    let settings: Vec<query::Setting> = loaded
        .effective
        .iter()
        .map(|s| query::Setting { name: s.key.clone(), value: s.value.clone(), origin: s.origin.to_string() })
        .collect();
    let this_node = query::Node {
        node_id: loaded.settings.node_id.clone(),
        roles: loaded.settings.roles.to_string(),
        http: door.reached.clone(),
        rpc: door.rpc.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        // Until the cluster says that it drains.
        state: "ready".to_owned(),
        started,
    };
    let refused = move || {
        let lines = ingest.refused_lines().into_iter().map(|line| query::RefusedLine {
            time: line.time,
            database: line.database.to_string(),
            line_number: line.line_number,
            original_line: line.line.into(),
            error_message: line.reason.into(),
            request_id: line.request_id.into(),
        });
        lines.collect()
    };
    Sources {
        settings: Box::new(move || settings.clone()),
        refused_lines: Box::new(refused),
        nodes: Box::new(move || vec![this_node.clone()]),
    }
}

/// Answers what ingest is asked of points (`SHOW TAG VALUES`) and only query can read.
fn ask_sql(engine: Arc<Engine>) -> ingest::AskSql {
    Arc::new(move |access, database, sql| {
        let engine = engine.clone();
        Box::pin(async move {
            let options = RunOptions { access, ..RunOptions::default() };
            let answer = engine.run(&database, &sql, options).await.map_err(|e| e.to_string())?;
            let batches = answer.collect().await.map_err(|e| e.to_string())?;
            let mut values = Vec::new();
            for batch in batches {
                let column = cast(batch.column(0), &DataType::Utf8).map_err(|e| e.to_string())?;
                values.extend(column.as_string::<i32>().iter().flatten().map(str::to_owned));
            }
            Ok(values)
        })
    })
}

/// All that is answered beside the writes.
pub fn router(
    ingest: Arc<Ingest>,
    engine: Arc<Engine>,
    cluster: Arc<Cluster>,
    clock: Clock,
    outside: Vec<tokens::Outside>,
    registry: Registry,
    http: String,
) -> Router {
    ingest::http::router(ingest)
        .merge(query::http::router(engine))
        .merge(telemetry::router(registry))
        .merge(tokens::http::router(cluster.clone(), clock, outside))
        .merge(operate::http::router(cluster, http))
        .route("/", any(later))
        .route(&format!("{FLIGHT}{{call}}"), any(later))
        .method_not_allowed_fallback(other_method)
        .fallback(nowhere)
}

async fn later(Extension(id): Extension<RequestId>, request: Request) -> Response {
    listen::refusal(StatusCode::NOT_IMPLEMENTED, &format!("{} is not available yet", request.uri().path()), id)
}

async fn other_method(Extension(id): Extension<RequestId>, request: Request) -> Response {
    listen::other_method(&request, id)
}

async fn nowhere(Extension(id): Extension<RequestId>, request: Request) -> Response {
    let way_out = match request.uri().path() {
        "/api/v2/query" => ": Flux is not spoken here, ask in SQL at /api/v3/query_sql or /sql",
        _ => "",
    };
    listen::refusal(StatusCode::NOT_FOUND, &format!("there is nothing at {}{way_out}", request.uri().path()), id)
}
