//! Integration tests of the HTTP API. They form one binary, because each binary that links
//! DataFusion takes a minute to link.

#![recursion_limit = "256"]

mod listener;
mod routes;
mod sql;
mod write;

use std::path::Path;
use std::sync::Arc;

use cluster::{Access, Clock, Cluster};
use query::{Engine, QueryOptions, SystemSources};

/// Creates a query engine with empty system tables that spills below `dir`.
fn start_engine(cluster: &Arc<Cluster>, dir: &Path, clock: Clock) -> Arc<Engine> {
    let sources = SystemSources {
        settings: Box::new(Vec::new),
        rejected_lines: Box::new(Vec::new),
        ingest_history: Box::new(Vec::new),
        nodes: Box::new(Vec::new),
    };
    let options = QueryOptions::new(dir.join("spill"), clock);
    Engine::new(cluster.clone(), options, sources).expect("the engine starts")
}

/// Returns the SQL endpoints for a client that may do everything.
fn sql_router(engine: Arc<Engine>) -> axum::Router {
    server::http::api::query::sql::router(engine).layer(axum::Extension(Access::UNRESTRICTED))
}
