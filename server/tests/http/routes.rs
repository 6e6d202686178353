//! Checks that the router and the table of access rules agree.

use std::sync::Arc;

use cluster::{Clock, Cluster, ClusterOptions};
use ingest::{Ingest, IngestOptions};
use model::Timestamp;
use server::http::routes::find;
use tempfile::TempDir;

#[tokio::test]
async fn every_route_has_an_access_rule() {
    let dir = TempDir::new().expect("a temporary directory");
    let clock: Clock = Arc::new(|| Timestamp(1));
    let cluster = Cluster::start(ClusterOptions::standalone(
        "test",
        dir.path().join("data"),
        clock.clone(),
        7,
    ))
    .await
    .expect("the node starts");

    let options = IngestOptions {
        auto_create_databases: true,
        max_body_bytes: 1 << 20,
        max_line_bytes: 1 << 20,
        max_in_flight_bytes: 64 << 20,
        series_cache_bytes: usize::MAX,
        clock: clock.clone(),
        producer_id: 1,
    };
    let ingest = Ingest::new(cluster.clone(), options);
    let engine = crate::start_engine(&cluster, dir.path(), clock.clone());

    let router = server::http::router(
        ingest,
        engine,
        clock,
        Vec::new(),
        server::telemetry::registry(),
        String::new(),
        server::http::api::console::router(None, None),
    );

    let debug_output = format!("{router:?}");
    // The `Debug` output of an axum router lists its paths in quotes.
    let paths: Vec<&str> = debug_output
        .split('"')
        .filter(|text| text.starts_with('/') && !text.starts_with("/{*__private"))
        .collect();
    assert!(
        paths.contains(&"/sql") && paths.contains(&"/metrics"),
        "the Debug format of axum's router has changed: {debug_output}"
    );

    for path in paths {
        assert!(
            find(path).is_some(),
            "{path} is served but has no entry in ROUTES"
        );
    }
}
