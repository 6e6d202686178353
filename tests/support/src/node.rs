//! A test node: a cluster member in a temporary directory, with a write path and a query engine.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::mpsc::Receiver;

use cluster::{Access, Cluster, ClusterOptions, PeerOptions, Roles};
use ingest::rows::Precision;
use ingest::{Ingest, IngestOptions, LineProtocolDecoder, WriteRequest};
use model::Timestamp;
use model::schema::DEFAULT_DATABASE;
use parking_lot::Mutex;
use query::{Engine, Format, QueryOptions, RunOptions, SystemSources};
use tempfile::TempDir;

use crate::writer::IngestWriter;

/// Memtable size that triggers a flush. Large enough that tests never reach it.
const FLUSH_BYTES: usize = 1 << 30;

/// Configuration of a test node.
pub struct NodeConfig {
    /// Name of the node.
    pub name: String,
    /// Number of shards of a new cluster.
    pub shards: u32,
    /// The options of a cluster member, or `None` for a standalone node.
    pub peers: Option<PeerOptions>,
    /// The random seed, which is also the producer id of the node's writes.
    pub seed: u64,
}

/// A running node with a query engine.
pub struct TestNode {
    /// The query engine.
    pub engine: Arc<Engine>,
    /// The node's shards and metadata.
    pub cluster: Arc<Cluster>,
    /// The node's clock, in nanoseconds since the Unix epoch. Only the test advances it.
    pub now: Arc<AtomicI64>,
    /// The next query that reads `system.rejected_lines` takes this receiver and blocks its thread
    /// until the sender is dropped.
    pub blocker: Arc<Mutex<Option<Receiver<()>>>>,
    ingest: Arc<Ingest>,
    dir: TempDir,
}

impl TestNode {
    /// Starts a node with three shards and the default options.
    pub async fn start() -> TestNode {
        TestNode::start_with(|_| {}).await
    }

    /// Starts a node that plans even a query of few rows with the operators for large ones.
    pub async fn start_without_small_queries() -> TestNode {
        TestNode::start_with(|options| options.small_query_rows = 0).await
    }

    /// Starts a node with custom query options.
    pub async fn start_with(configure: impl FnOnce(&mut QueryOptions)) -> TestNode {
        TestNode::setup(
            NodeConfig {
                name: "n1".to_owned(),
                shards: 3,
                peers: None,
                seed: 7,
            },
            configure,
        )
        .await
    }

    /// Starts a node with the given configuration.
    pub async fn setup(config: NodeConfig, configure: impl FnOnce(&mut QueryOptions)) -> TestNode {
        let dir = tempfile::tempdir().unwrap();
        let roles = config
            .peers
            .as_ref()
            .map_or(Roles::ALL, |peers| peers.roles);
        let now = Arc::new(AtomicI64::new(1_780_000_000_000_000_000));
        let clock: cluster::Clock = {
            let now = now.clone();
            Arc::new(move || Timestamp(now.load(Ordering::Relaxed)))
        };

        let cluster = Cluster::start(ClusterOptions {
            shards: config.shards,
            flush_bytes: FLUSH_BYTES,
            peers: config.peers,
            evaluator: query::VIEW_EVALUATOR,
            ..ClusterOptions::standalone(
                &config.name,
                dir.path().join("data"),
                clock.clone(),
                config.seed,
            )
        })
        .await
        .unwrap();

        let ingest = Ingest::new(
            cluster.clone(),
            IngestOptions {
                auto_create_databases: true,
                max_body_bytes: 1 << 30,
                max_line_bytes: 1 << 30,
                max_in_flight_bytes: u64::MAX,
                series_cache_bytes: usize::MAX,
                clock: clock.clone(),
                producer_id: config.seed.into(),
            },
        );
        let mut options = QueryOptions::new(dir.path().join("spill"), clock);
        options.writer = Some(Arc::new(IngestWriter::new(&ingest)));
        configure(&mut options);
        let started = cluster.this_node().started;

        let blocker: Arc<Mutex<Option<Receiver<()>>>> = Arc::default();
        let shared_blocker = blocker.clone();
        let sources = SystemSources {
            settings: Box::new(|| {
                vec![query::SettingRow {
                    name: "listen".to_owned(),
                    value: "127.0.0.1:2558".to_owned(),
                    origin: "default".to_owned(),
                }]
            }),
            rejected_lines: Box::new(move || {
                let blocker = shared_blocker.lock().take();
                if let Some(blocker) = blocker {
                    let _ = blocker.recv();
                }
                vec![query::RejectedLineRow {
                    time: Timestamp(1_000),
                    database: "default".to_owned(),
                    line_number: 3,
                    original_line: "phone".to_owned(),
                    error_message: "no field".to_owned(),
                    request_id: "00000000deadbeef0000000000000001".to_owned(),
                }]
            }),
            ingest_history: Box::new(Vec::new),
            nodes: Box::new(move || {
                vec![query::NodeRow {
                    node_id: config.name.clone(),
                    roles: roles.to_string(),
                    http: "127.0.0.1:2558".to_owned(),
                    rpc: None,
                    version: "0.1.0".to_owned(),
                    state: "ready".to_owned(),
                    started,
                }]
            }),
        };

        let engine = Engine::new(cluster.clone(), options, sources).unwrap();
        TestNode {
            engine,
            cluster,
            now,
            blocker,
            ingest,
            dir,
        }
    }

    /// Counts the Parquet files of a table on disk, including obsolete ones.
    pub fn count_files(&self, table: &str) -> usize {
        fn count(dir: &Path, table: &str, is_in_table: bool) -> usize {
            let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
            let count_entry = |entry: std::fs::DirEntry| match entry.path() {
                path if path.is_dir() => {
                    count(&path, table, is_in_table || entry.file_name() == table)
                }
                path => usize::from(
                    is_in_table
                        && path
                            .extension()
                            .is_some_and(|extension| extension == "parquet"),
                ),
            };
            entries.map(count_entry).sum()
        }
        count(&self.dir.path().join("data"), table, false)
    }

    /// Corrupts a file by inverting the bytes of its pages. `path` is as listed in `system.files`.
    pub fn corrupt_file(&self, path: &str) {
        let path = self.dir.path().join("data").join(path);
        let mut bytes = std::fs::read(&path).unwrap();
        let pages = 4..bytes.len() - 8;
        bytes[pages].iter_mut().for_each(|byte| *byte = !*byte);
        std::fs::write(&path, bytes).unwrap();
    }

    /// Writes line protocol to the default database. Panics unless every line is stored.
    pub async fn write(&self, lines: &str) {
        self.write_to(DEFAULT_DATABASE, lines).await;
    }

    /// Like [`write`](Self::write), to `database`.
    pub async fn write_to(&self, database: &str, lines: &str) {
        let request = WriteRequest {
            access: &Access::UNRESTRICTED,
            database,
            decoder: LineProtocolDecoder::Influx.shared(),
            precision: Precision::Nanosecond,
            accept_partial: false,
            idempotency_key: None,
            base_timestamp: None,
            may_create_database: true,
            statement: None,
        };
        let mut permit = self.ingest.admission().admit(0).unwrap();
        let body = lines.to_owned().into();
        let summary = self
            .ingest
            .write(&request, body, &mut permit)
            .await
            .unwrap();
        assert!(summary.rejected.is_empty(), "{:?}", summary.rejected);
    }

    /// Runs a query and returns its result as CSV.
    pub async fn try_query(&self, sql: &str, options: RunOptions) -> query::Result<String> {
        let result = self.engine.run(DEFAULT_DATABASE, sql, options).await?;
        let schema = result.schema().clone();
        let batches = result.collect().await?;
        let bytes = Format::Csv.write(&schema, &batches)?;
        Ok(String::from_utf8(bytes).unwrap())
    }

    /// Runs a query with default options and returns its result as CSV. Panics on error.
    pub async fn query(&self, sql: &str) -> String {
        self.try_query(sql, RunOptions::unrestricted())
            .await
            .unwrap_or_else(|e| panic!("{sql}: {e}"))
    }
}
