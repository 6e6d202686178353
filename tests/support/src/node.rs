//! A test node: a single-node cluster in a temporary directory, with a query engine. Points are
//! written one per line:
//!
//! ```text
//! phone,device_id=p1,os=a celsius=1.5,steps=3i,on=t,note="x" 1000
//! ```
//!
//! The syntax is line protocol without escapes, because `query` does not depend on the real parser.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::mpsc::Receiver;

use cluster::{Cluster, ClusterOptions, PeerOptions, Roles};
use model::batch::{Bitmap, FieldColumn, PointBatch, Values};
use model::schema::{DEFAULT_DATABASE, NewColumn};
use model::{ColumnType, DatabaseSchema, FieldValue, ShardId, TableId, Timestamp, routing_hash};
use parking_lot::Mutex;
use query::{Engine, Format, QueryOptions, RunOptions, SystemSources};
use storage::ShardWrite;
use storage::log_entry::RetryWindow;
use tempfile::TempDir;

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
    producer_id: u128,
    sequence: AtomicU64,
    dir: TempDir,
}

impl TestNode {
    /// Starts a node with three shards.
    pub async fn start() -> TestNode {
        TestNode::start_with(|_| {}).await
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
            ..ClusterOptions::standalone(
                &config.name,
                dir.path().join("data"),
                clock.clone(),
                config.seed,
            )
        })
        .await
        .unwrap();

        let mut options = QueryOptions::new(dir.path().join("spill"), clock);
        // Tests have few rows, and would otherwise not reach the operators for large queries.
        options.small_query_rows = 0;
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
            producer_id: config.seed.into(),
            sequence: AtomicU64::new(0),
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

    /// Writes points to the default database.
    pub async fn write(&self, lines: &str) {
        self.write_to(DEFAULT_DATABASE, lines).await;
    }

    /// Writes points to `database`, creating it and any missing columns.
    pub async fn write_to(&self, database: &str, lines: &str) {
        if self.cluster.catalog().database(database).is_none() {
            self.cluster
                .catalog_service()
                .create_database(database, None, None)
                .await
                .unwrap();
        }

        let points: Vec<Point> = lines
            .lines()
            .filter(|l| !l.trim().is_empty())
            .map(Point::parse)
            .collect();

        let mut tables: BTreeMap<&str, Vec<NewColumn>> = BTreeMap::new();
        for point in &points {
            let columns = tables.entry(&point.table).or_default();
            columns.extend(point.tags.iter().map(|(name, _)| NewColumn {
                name: name.as_str().into(),
                field: None,
            }));
            columns.extend(point.fields.iter().map(|(name, v)| NewColumn {
                name: name.as_str().into(),
                field: Some(column_type(v)),
            }));
        }

        let tables = tables
            .into_iter()
            .map(|(name, columns)| (name.into(), columns))
            .collect();
        let committed = self
            .cluster
            .catalog_service()
            .add_columns(database, tables)
            .await
            .unwrap();
        assert!(committed.rejected.is_empty(), "{:?}", committed.rejected);
        self.store(committed.catalog.database(database).unwrap(), &points, 0)
            .await;
    }

    /// Writes points with existing columns to the default database, as if from a node whose table
    /// schemas are `versions` versions newer.
    pub async fn write_with_newer_schema(&self, lines: &str, versions: u32) {
        let points: Vec<Point> = lines.lines().map(Point::parse).collect();
        self.store(
            self.cluster.catalog().database(DEFAULT_DATABASE).unwrap(),
            &points,
            versions,
        )
        .await;
    }

    async fn store(&self, schema: &DatabaseSchema, points: &[Point], version_offset: u32) {
        let mut shard_batches: BTreeMap<ShardId, Vec<PointBatch>> = BTreeMap::new();
        for point in points {
            let table = &schema.tables[point.table.as_str()];
            let (key, mut batch) = point.to_batch(table);
            batch.schema_version += version_offset;
            let shard = self
                .cluster
                .shard_map()
                .range_of(routing_hash(schema.id, &key))
                .shard;
            shard_batches.entry(shard).or_default().push(batch);
        }

        for (shard, batches) in shard_batches {
            let range_version = self
                .cluster
                .shard_map()
                .ranges
                .iter()
                .find(|r| r.shard == shard)
                .unwrap()
                .version;
            let shard_write = ShardWrite {
                producer_id: self.producer_id,
                sequence: self.sequence.fetch_add(1, Ordering::Relaxed),
                arrived_at: Timestamp(self.now.load(Ordering::Relaxed)),
                range_version,
                erasure_generation: self.cluster.erasure_service().generation(),
                retry_window: RetryWindow::Recent,
                batches,
            };
            self.cluster
                .router()
                .write(shard, shard_write)
                .await
                .unwrap();
        }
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

fn column_type(value: &FieldValue) -> ColumnType {
    match value {
        FieldValue::F64(_) => ColumnType::F64,
        FieldValue::I64(_) => ColumnType::I64,
        FieldValue::U64(_) => ColumnType::U64,
        FieldValue::Bool(_) => ColumnType::Bool,
        FieldValue::Str(_) => ColumnType::Str,
    }
}

/// One parsed line.
struct Point {
    table: String,
    tags: Vec<(String, String)>,
    fields: Vec<(String, FieldValue)>,
    time: i64,
}

impl Point {
    fn parse(line: &str) -> Point {
        let [series, fields, time] = line
            .split_whitespace()
            .collect::<Vec<_>>()
            .try_into()
            .unwrap_or_else(|_| panic!("expected series, fields and time: {line}"));
        let mut series = series.split(',');
        let pair = |text: &str| {
            text.split_once('=')
                .map(|(n, v)| (n.to_owned(), v.to_owned()))
                .unwrap_or_else(|| panic!("missing '=': {text}"))
        };
        Point {
            table: series.next().unwrap().to_owned(),
            tags: series.map(pair).collect(),
            fields: fields
                .split(',')
                .map(pair)
                .map(|(name, v)| (name, parse_value(&v)))
                .collect(),
            time: time.parse().unwrap(),
        }
    }

    fn to_batch(&self, table: &model::TableSchema) -> (Vec<u8>, PointBatch) {
        let tag = |name: &str| {
            self.tags
                .iter()
                .find(|(n, _)| n == name)
                .map(|(_, v)| v.as_str())
        };

        // A point may omit a tag, including the routing tag. Its position in the key is then empty.
        let mut by_position: BTreeMap<u16, &str> = BTreeMap::new();
        for column in table.tags() {
            if let (model::ColumnKind::Tag { position }, Some(value)) =
                (column.kind, tag(&column.name))
            {
                by_position.insert(position, value);
            }
        }
        let last = by_position.keys().last().copied();
        let key = model::SeriesKey::new(
            last.into_iter()
                .flat_map(|last| 0..=last)
                .map(|p| by_position.get(&p).copied()),
        );

        let mut batch = PointBatch::new(TableId(table.id.0), table.version);
        batch.push_series(key.as_bytes());
        batch.row_series.push(0);
        batch.times.push(self.time);
        for (name, value) in &self.fields {
            let values = match value {
                FieldValue::F64(v) => Values::F64(vec![*v].into()),
                FieldValue::I64(v) => Values::I64(vec![*v].into()),
                FieldValue::U64(v) => Values::U64(vec![*v].into()),
                FieldValue::Bool(v) => Values::Bool(Bitmap::filled(1, *v)),
                FieldValue::Str(v) => {
                    let mut strings = model::batch::Strings::default();
                    strings.push(v);
                    Values::Str(strings)
                }
            };
            batch.columns.push(FieldColumn {
                id: table.column(name).unwrap().id,
                values,
                valid: None,
            });
        }

        (key.as_bytes().to_vec(), batch)
    }
}

fn parse_value(text: &str) -> FieldValue {
    match text {
        "t" => FieldValue::Bool(true),
        "f" => FieldValue::Bool(false),
        _ if text.starts_with('"') => FieldValue::Str(text.trim_matches('"').to_owned()),
        _ if text.ends_with('i') => FieldValue::I64(text[..text.len() - 1].parse().unwrap()),
        _ if text.ends_with('u') => FieldValue::U64(text[..text.len() - 1].parse().unwrap()),
        _ => FieldValue::F64(text.parse().unwrap()),
    }
}

/// Returns the same points with different field values, for the real points to overwrite.
pub fn with_stale_values(lines: &str) -> String {
    let line = |line: &str| {
        let parts: Vec<&str> = line.split_whitespace().collect();
        let fields: Vec<String> = parts[1]
            .split(',')
            .map(|f| {
                let (name, text) = f.split_once('=').unwrap();
                let old = match parse_value(text) {
                    FieldValue::F64(v) => (v - 1_000.5).to_string(),
                    FieldValue::I64(v) => format!("{}i", v.wrapping_sub(77)),
                    FieldValue::U64(v) => format!("{}u", v.wrapping_add(77)),
                    FieldValue::Bool(v) => if v { "f" } else { "t" }.to_owned(),
                    FieldValue::Str(_) => "\"stale\"".to_owned(),
                };
                format!("{name}={old}")
            })
            .collect();
        format!("{} {} {}", parts[0], fields.join(","), parts[2])
    };
    lines
        .lines()
        .filter(|l| !l.trim().is_empty())
        .map(line)
        .collect::<Vec<_>>()
        .join("\n")
}
