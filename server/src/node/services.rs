//! Wires the ingest and query services to the cluster and to the client listener.

use std::net::SocketAddr;
use std::sync::Arc;

use cluster::{Clock, Cluster};
use futures::future::OptionFuture;
use ingest::admission::AdmissionController;
use ingest::{Ingest, IngestOptions};
use model::Timestamp;
use query::{Engine, QueryOptions, SystemSources};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::batch_writer::IngestWriter;
use super::{Error, seed};
use crate::alerts::Targets;
use crate::auth::devices::DeviceRegistry;
use crate::auth::tokens::LocalToken;
use crate::auth::verifier::TokenVerifier;
use crate::config::{LoadedConfig, MemoryBudgets};
use crate::http::{
    Authenticator, HostAllowlist, HttpMetrics, HttpServices, RequestIdGenerator, router, serve,
};
use crate::mqtt::{self, MqttMetrics, MqttOptions};
use crate::net::limits::ConnectionLimits;
use crate::net::slots::SlotPool;
use crate::net::tls::ReloadableTls;
use crate::os::fd_limit::ConnectionBudget;
use crate::peer::PeerListener;
use crate::postgres::{self, PostgresMetrics, PostgresOptions};
use crate::replication;
use crate::scheduler::{self, TaskMetrics};
use crate::telemetry;
use crate::telemetry::ingest_history::IngestHistory;
use crate::telemetry::shard_metrics::ShardMetrics;

/// Bound client socket with its connection, TLS and authentication settings.
pub(super) struct ClientEndpoint {
    pub(super) listener: TcpListener,
    pub(super) connections: ConnectionBudget,
    /// The PostgreSQL port, if it is enabled.
    pub(super) pg_listener: Option<TcpListener>,
    /// The MQTT port, if it is enabled.
    pub(super) mqtt_listener: Option<TcpListener>,
    pub(super) http: SocketAddr,
    /// Advertised HTTP address.
    pub(super) advertised_http: String,
    pub(super) rpc: Option<String>,
    pub(super) tls: Option<Arc<ReloadableTls>>,
    pub(super) local_tokens: Vec<LocalToken>,
}

/// Creates the ingest and query services and spawns the accept loops.
pub(super) fn start_services(
    config: &LoadedConfig,
    cluster: Arc<Cluster>,
    clock: Clock,
    endpoint: ClientEndpoint,
    peers: Option<&PeerListener>,
    shutdown: watch::Receiver<Option<tokio::time::Instant>>,
) -> Result<(Arc<Ingest>, JoinHandle<()>), Error> {
    let settings = &config.settings;
    let budgets = MemoryBudgets::new(settings);
    let ingest = Ingest::new(
        cluster.clone(),
        IngestOptions {
            auto_create_databases: settings.auto_create_databases,
            max_body_bytes: settings.max_body_bytes.0,
            max_line_bytes: settings.max_line_bytes.0 as usize,
            max_in_flight_bytes: budgets.in_flight,
            series_cache_bytes: budgets.series_caches as usize,
            clock: clock.clone(),
            producer_id: u128::from(seed()) << 64 | u128::from(seed()),
        },
    );

    let options = QueryOptions {
        memory_bytes: budgets.queries as usize,
        page_cache_bytes: budgets.page_cache as usize,
        plan_cache_bytes: budgets.plan_cache as usize,
        batch_rows: budgets.query_batch_rows,
        scan_bytes: budgets.queries as usize,
        threads: budgets.max_query_threads.min(settings.cores as usize),
        spill_bytes: settings.query_spill_bytes.0,
        spill_files: crate::os::fd_limit::max_spill_files(),
        default_timeout: settings.query_timeout.0,
        slow_query: settings.slow_query.0,
        max_concurrent: settings.query_max_concurrent as usize,
        max_concurrent_per_token: settings.query_max_concurrent_per_token as usize,
        max_sql_bytes: settings.query_max_sql_bytes.0 as usize,
        max_gap_fill_buckets: settings.query_max_gap_fill_buckets as usize,
        max_delete_rows: settings.query_max_delete_rows as usize,
        undo_max_rows: settings.undo_max_rows as usize,
        alert_targets: settings
            .distinct_alert_targets()
            .map(|target| target.name.clone())
            .collect(),
        remotes: settings
            .remotes()
            .map(|remote| remote.name.clone())
            .collect(),
        audit_reads: settings.audit_reads,
        loses_input: influxql::loses_input,
        writer: Some(Arc::new(IngestWriter {
            ingest: ingest.clone(),
            runtime: tokio::runtime::Handle::current(),
        })),
        ..QueryOptions::new(settings.data_dir.join("spill"), clock.clone())
    };

    let history = IngestHistory::default();
    tokio::spawn(history.clone().record(ingest.clone(), shutdown.clone()));
    let sources = system_sources(
        config,
        &endpoint,
        cluster.this_node().started,
        ingest.clone(),
        history,
    );
    let engine = Engine::new(cluster.clone(), options, sources)?;
    if let Some(peers) = peers {
        peers.register_query_service(engine.peer_service());
    }

    let mut registry = telemetry::registry();
    let listen_metrics = HttpMetrics::default();
    cluster.metrics().register(&mut registry);
    ingest.metrics().register(&mut registry);
    engine.metrics().register(&mut registry);
    listen_metrics.register(&mut registry);
    let pg_metrics = PostgresMetrics::default();
    pg_metrics.register(&mut registry);
    let mqtt_metrics = MqttMetrics::default();
    mqtt_metrics.register(&mut registry);
    registry.register_collector(Box::new(ShardMetrics::new(cluster.clone())));

    let task_metrics = TaskMetrics::default();
    task_metrics.register(&mut registry);
    let targets = Arc::new(Targets::new(settings.alert_targets()));
    targets.register(&mut registry);
    let run_tasks = scheduler::run(engine.clone(), targets, task_metrics, shutdown.clone());
    tokio::spawn(run_tasks);

    cluster
        .replication_service()
        .metrics()
        .register(&mut registry);
    replication::start(&cluster, settings, shutdown.clone());

    let devices = DeviceRegistry::new(budgets.recent_devices);
    devices.register(&mut registry);
    let verifier_for = |listener: &TcpListener| {
        // Revoking the last token opens this port only if the whole node is on loopback.
        let is_loopback = endpoint.http.ip().is_loopback()
            && listener
                .local_addr()
                .is_ok_and(|bound| bound.ip().is_loopback());
        TokenVerifier::new(
            cluster.clone(),
            endpoint.local_tokens.clone(),
            devices.clone(),
            is_loopback,
        )
    };

    let slot_pool = SlotPool::new(endpoint.connections.clients);
    let serve_mqtt = endpoint.mqtt_listener.map(|listener| {
        let templates = settings.mqtt_topic.iter();
        let options = MqttOptions {
            cluster: cluster.clone(),
            ingest: ingest.clone(),
            verifier: verifier_for(&listener),
            tls: endpoint.tls.clone(),
            metrics: mqtt_metrics,
            templates: templates.flat_map(|list| list.0.clone()).collect(),
            max_connections: endpoint.connections.mqtt,
            slot_pool: slot_pool.clone(),
            max_packet_bytes: settings.mqtt_max_packet_bytes.0,
            http_port: endpoint.http.port(),
        };
        mqtt::serve(listener, options, shutdown.clone())
    });

    let admission = AdmissionController::new(budgets.in_flight);
    let serve_postgres = endpoint.pg_listener.map(|listener| {
        let options = PostgresOptions {
            engine: engine.clone(),
            verifier: verifier_for(&listener),
            admission: admission.clone(),
            tls: endpoint.tls.clone(),
            metrics: pg_metrics,
            max_connections: endpoint.connections.postgres,
            slot_pool: slot_pool.clone(),
            seed: seed(),
        };
        postgres::serve(listener, options, shutdown.clone())
    });

    let router = router(
        ingest.clone(),
        engine,
        clock,
        endpoint.local_tokens.clone(),
        registry,
        endpoint.advertised_http.clone(),
        crate::http::api::console::router(
            settings.map_tile_url.0.as_ref(),
            settings.map_attribution.0.as_deref(),
        ),
    );

    let hosts = HostAllowlist::new(
        [&settings.listen, &settings.node_id]
            .into_iter()
            .chain(&settings.advertise.0)
            .map(String::as_str),
    );
    let limits = ConnectionLimits {
        pool: slot_pool,
        connections: endpoint.connections.http,
        max_age: settings.max_connection_age.0,
        unauthenticated_connections: crate::config::MemoryBudgets::new(settings)
            .max_unauthenticated_connections,
        ..ConnectionLimits::default()
    };

    let authenticator = Arc::new(Authenticator::new(
        cluster,
        endpoint.local_tokens,
        devices,
        hosts,
        endpoint.http.ip().is_loopback(),
    ));

    let services = HttpServices {
        ingest: ingest.clone(),
        router,
        admission,
        authenticator,
        cors_origins: settings.cors_origins.clone(),
        tls: endpoint.tls,
        metrics: listen_metrics,
        request_ids: RequestIdGenerator::new(seed()),
    };

    let serve_http = serve(endpoint.listener, services, limits, shutdown);
    let accept_loops = tokio::spawn(async move {
        tokio::join!(
            serve_http,
            OptionFuture::from(serve_postgres),
            OptionFuture::from(serve_mqtt)
        );
    });
    Ok((ingest, accept_loops))
}

/// Builds the data sources for the system tables that describe this process.
fn system_sources(
    config: &LoadedConfig,
    endpoint: &ClientEndpoint,
    started: Option<Timestamp>,
    ingest: Arc<Ingest>,
    history: IngestHistory,
) -> SystemSources {
    let settings: Vec<query::SettingRow> = config
        .effective
        .iter()
        .map(|s| query::SettingRow {
            name: s.key.clone(),
            value: s.value.clone(),
            origin: s.source.to_string(),
        })
        .collect();

    let this_node = query::NodeRow {
        node_id: config.settings.node_id.clone(),
        roles: config.settings.roles.to_string(),
        http: endpoint.advertised_http.clone(),
        rpc: endpoint.rpc.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        // Overridden once the cluster marks the node as draining.
        state: "ready".to_owned(),
        started,
    };

    let rejected_lines = move || {
        let lines = ingest
            .rejected_lines()
            .into_iter()
            .map(|line| query::RejectedLineRow {
                time: line.time,
                database: line.database.to_string(),
                line_number: line.line_number,
                original_line: line.line.into(),
                error_message: line.reason.into(),
                request_id: line.request_id.into(),
            });
        lines.collect()
    };

    SystemSources {
        settings: Box::new(move || settings.clone()),
        rejected_lines: Box::new(rejected_lines),
        ingest_history: Box::new(move || history.samples()),
        nodes: Box::new(move || vec![this_node.clone()]),
    }
}
