//! Multi-node tests in one process, with real HTTP/2 over loopback and file systems that can
//! simulate power loss.

mod bootstrap;
mod corruption;
mod file_transfer;
mod idle;
mod leaders;
mod placement;
mod recovery;
mod slow_disk;
mod splits;

use std::cell::Cell;
use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use arrow::array::{AsArray, Float64Array, TimestampNanosecondArray};
use cluster::rpc::listener;
use cluster::rpc::{PeerSecurity, PeerServer, full_body};
use cluster::shard_map::ShardRange;
use cluster::{ApplyOutcome, Cluster, ClusterOptions, PeerOptions, Roles};
use futures::{StreamExt, stream};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use model::point::routing_hash_of_tag;
use model::schema::NewColumn;
use model::{
    ColumnType, FieldColumn, PointBatch, SeriesKey, ShardId, TableSchema, Timestamp, Values,
};
use slow_disk::{Gate, ListingThreads, SlowDisk};
use storage::fs::{FaultInjectionFileSystem, FileSystem};
use storage::log_entry::{RetryWindow, ShardWrite};
use storage::{ReadView, ScanColumn, ScanRequest};
use tokio::net::TcpListener;
use tokio::sync::watch;

/// Fixed wall-clock time of these tests.
const NOW: Timestamp = Timestamp(1_780_000_000_000_000_000);
const DATABASE: &str = "fleet";
const TABLE: &str = "phone";
/// Upper limit for any wait. It is reached only if the condition never holds.
const TIMEOUT: Duration = Duration::from_secs(60);

thread_local! {
    /// Hook that runs at the next clock read on this thread. Simulates events during a process
    /// pause.
    static ON_NEXT_CLOCK_READ: Cell<Option<Box<dyn FnOnce()>>> = const { Cell::new(None) };
}

/// Field values, keyed by device and time.
type Rows = BTreeMap<(String, i64), f64>;

/// A simulated machine. Its disk and address outlive the node that runs on it.
struct Host {
    name: String,
    roles: Roles,
    disk: FaultInjectionFileSystem,
    /// Blocks syncs of Parquet files; see [`SlowDisk`].
    sync_gate: Arc<Gate>,
    /// Makes the next append of a row panic; see [`SlowDisk`].
    should_panic: Arc<AtomicBool>,
    listener: std::net::TcpListener,
    address: String,
    starts: u64,
    running: Option<RunningNode>,
}

struct RunningNode {
    node: Arc<Cluster>,
    server: Arc<PeerServer>,
    shutdown_tx: watch::Sender<bool>,
    process: Process,
}

/// The runtime on which a node is started. Dropping it cancels the node's outbound requests, as a
/// process exit would.
struct Process(Option<tokio::runtime::Runtime>);

impl Process {
    fn new() -> Process {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        Process(Some(runtime.unwrap()))
    }

    async fn start(&self, options: ClusterOptions) -> Arc<Cluster> {
        let starting = self.0.as_ref().unwrap().spawn(Cluster::start(options));
        starting.await.unwrap().expect("start node")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.0.take().unwrap().shutdown_background();
    }
}

/// A set of hosts that know each other's addresses.
struct TestCluster {
    hosts: Vec<Host>,
    shards: u32,
    secret: Option<Arc<str>>,
    dead_node_timeout: Duration,
    replicas: Option<u32>,
    flush_bytes: usize,
    retained_log_bytes: u64,
    cut_links: CutLinks,
    /// Number of upcoming file requests that fail.
    file_requests_to_fail: Arc<AtomicUsize>,
    /// Nodes whose file downloads are blocked before the first byte.
    blocked_downloads: watch::Sender<HashSet<String>>,
    /// Delay before the first byte of a file download.
    download_delay: Duration,
    /// Links whose requests are delayed, as pairs of sender node id and target host.
    delayed_links: watch::Sender<HashSet<(String, usize)>>,
    /// If set, replica status probes never get a response.
    drop_status_probes: Arc<AtomicBool>,
    /// Number of replica status probes received.
    status_probes: Arc<AtomicUsize>,
    /// Blocks starting nodes before they open their replicas.
    open_gate: Arc<Gate>,
    listing_threads: ListingThreads,
}

/// Links whose requests are dropped, as pairs of sender node id (from the request header) and
/// target host.
type CutLinks = Arc<RwLock<HashSet<(String, usize)>>>;

impl TestCluster {
    fn new(roles: &[&str], shards: u32) -> TestCluster {
        // Run with `RUST_LOG=cluster=debug` and `--nocapture` to see the logs.
        let _ = tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_test_writer()
            .try_init();

        let host = |(i, roles): (usize, &&str)| {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            Host {
                name: format!("n{}", i + 1),
                roles: roles.parse().unwrap(),
                disk: FaultInjectionFileSystem::new(i as u64 + 1),
                sync_gate: Arc::default(),
                should_panic: Arc::default(),
                address: listener.local_addr().unwrap().to_string(),
                listener,
                starts: 0,
                running: None,
            }
        };

        TestCluster {
            hosts: roles.iter().enumerate().map(host).collect(),
            shards,
            secret: Some("of the cluster".into()),
            dead_node_timeout: cluster::DEFAULT_DEAD_NODE_TIMEOUT,
            replicas: None,
            flush_bytes: 16 << 20,
            retained_log_bytes: cluster::DEFAULT_RETAINED_LOG_BYTES,
            cut_links: CutLinks::default(),
            file_requests_to_fail: Arc::default(),
            blocked_downloads: watch::Sender::default(),
            download_delay: Duration::ZERO,
            delayed_links: watch::Sender::default(),
            drop_status_probes: Arc::default(),
            status_probes: Arc::default(),
            open_gate: Arc::default(),
            listing_threads: ListingThreads::default(),
        }
    }

    fn options(&self, i: usize, bootstrap_expect: Option<u32>) -> ClusterOptions {
        let host = &self.hosts[i];
        let open_gate = self.open_gate.clone();
        let listing_threads = self.listing_threads.clone();
        let disk = SlowDisk {
            disk: host.disk.clone(),
            open_gate,
            sync_gate: host.sync_gate.clone(),
            should_panic: host.should_panic.clone(),
            listing_threads,
        };

        ClusterOptions {
            node: host.name.clone(),
            data_dir: PathBuf::from("/data"),
            fs: Arc::new(disk),
            shards: self.shards,
            cores: 2,
            clock: Arc::new(|| {
                if let Some(hook) = ON_NEXT_CLOCK_READ.take() {
                    hook();
                }
                NOW
            }),
            seed: 1_000 * (i as u64 + 1) + host.starts,
            flush_bytes: self.flush_bytes,
            memtable_bytes: u64::MAX,
            last_cache_bytes: 1 << 20,
            max_queued_bytes: 16 << 20,
            memory: cluster::MemoryOptions::default(),
            max_columns_per_table: model::schema::MAX_COLUMNS_PER_TABLE,
            undo_window: std::time::Duration::from_hours(24),
            erasure_deadline: std::time::Duration::from_hours(7 * 24),
            erasure_memory: std::time::Duration::from_hours(90 * 24),
            evaluator: storage::materialized::Evaluator::NONE,
            audit_reads: false,
            max_cluster_version: cluster::ClusterVersion::LATEST,
            tier: None,
            splits: Default::default(),
            moves: Default::default(),
            peers: Some(PeerOptions {
                roles: host.roles,
                http: format!("{}:1", host.name),
                rpc: host.address.clone(),
                join: self.hosts.iter().map(|host| host.address.clone()).collect(),
                bootstrap_expect,
                replicas: self.replicas,
                election_timeout: cluster::DEFAULT_ELECTION_TIMEOUT,
                dead_node_timeout: self.dead_node_timeout,
                retained_log_bytes: self.retained_log_bytes,
                zone: None,

                network: Arc::new(cluster::rpc::TcpNetwork),
                server: PeerServer::new(PeerSecurity {
                    secret: self.secret.clone(),
                    tls: None,
                }),
            }),
        }
    }

    /// Starts the nodes of the given hosts concurrently.
    async fn start(&mut self, indexes: &[usize], bootstrap_expect: Option<u32>) {
        let mut starting = Vec::new();
        for &i in indexes {
            self.hosts[i].starts += 1;
            let options = self.options(i, bootstrap_expect);
            let server = options.peers.as_ref().unwrap().server.clone();
            let shutdown_tx = self.listen(i, server.clone());
            let process = Process::new();
            starting.push(async move {
                (
                    process.start(options).await,
                    server,
                    shutdown_tx,
                    process,
                    i,
                )
            });
        }
        let started = tokio::time::timeout(TIMEOUT, futures::future::join_all(starting))
            .await
            .expect("nodes discover each other");
        for (node, server, shutdown_tx, process, i) in started {
            self.hosts[i].running = Some(RunningNode {
                node,
                server,
                shutdown_tx,
                process,
            });
        }
    }

    /// Serves peer requests for host `i` until `true` is sent on the returned channel.
    fn listen(&self, i: usize, server: Arc<PeerServer>) -> watch::Sender<bool> {
        let listener = TcpListener::from_std(self.hosts[i].listener.try_clone().unwrap()).unwrap();
        let (shutdown_tx, shutdown_rx) = watch::channel(false);

        let cut_links = self.cut_links.clone();
        let file_requests_to_fail = self.file_requests_to_fail.clone();
        let blocked_downloads = self.blocked_downloads.clone();
        let drop_status_probes = self.drop_status_probes.clone();
        let delayed_links = self.delayed_links.clone();
        let authenticator = server.clone();
        let download_delay = self.download_delay;
        let status_probes = self.status_probes.clone();

        let handler = move |request: http::Request<hyper::body::Incoming>| {
            let server = server.clone();
            let cut_links = cut_links.clone();
            let file_requests_to_fail = file_requests_to_fail.clone();
            let mut blocked = blocked_downloads.subscribe();
            let is_status_probe = request.uri().path().ends_with("/leader");
            status_probes.fetch_add(usize::from(is_status_probe), Relaxed);
            let should_drop = drop_status_probes.load(Relaxed) && is_status_probe;
            let mut delayed_links = delayed_links.subscribe();

            async move {
                let sender = request
                    .headers()
                    .get("alluvium-node")
                    .and_then(|n| n.to_str().ok())
                    .unwrap_or_default()
                    .to_owned();
                if cut_links.read().unwrap().contains(&(sender.clone(), i)) || should_drop {
                    // Drop the request silently.
                    return std::future::pending().await;
                }

                delayed_links
                    .wait_for(|delayed_links| !delayed_links.contains(&(sender.clone(), i)))
                    .await
                    .unwrap();
                if !request.uri().path().ends_with("/file") {
                    return server.handle(request).await;
                }

                if file_requests_to_fail
                    .try_update(Relaxed, Relaxed, |remaining| remaining.checked_sub(1))
                    .is_ok()
                {
                    return http::Response::builder()
                        .status(503)
                        .body(full_body("not now"))
                        .unwrap();
                }

                let delay_body = |body| async move {
                    blocked
                        .wait_for(|blocked| !blocked.contains(&sender))
                        .await
                        .unwrap();
                    tokio::time::sleep(download_delay).await;
                    BodyStream::new(body)
                };
                server.handle(request).await.map(|body| {
                    StreamBody::new(stream::once(delay_body(body)).flatten()).boxed_unsync()
                })
            }
        };

        tokio::spawn(listener::serve(
            listener,
            None,
            authenticator,
            100,
            handler,
            shutdown_rx,
        ));
        shutdown_tx
    }

    /// Partitions the network so that hosts reach only those on their own side. In-flight requests
    /// are aborted.
    fn partition(&mut self, sides: &[&[usize]]) {
        let side_of = |i: usize| {
            sides
                .iter()
                .position(|side| side.contains(&i))
                .expect("every host is on a side")
        };
        self.set_connectivity(|from, to| side_of(from) == side_of(to));
    }

    /// Delivers requests from one host to another only if `is_connected(from, to)`. In-flight
    /// requests are aborted.
    fn set_connectivity(&mut self, is_connected: impl Fn(usize, usize) -> bool) {
        let running: Vec<usize> = (0..self.hosts.len())
            .filter(|i| self.hosts[*i].running.is_some())
            .collect();
        let pairs = running
            .iter()
            .flat_map(|&from| running.iter().map(move |&to| (from, to)));
        let cut_links = pairs.filter(|&(from, to)| !is_connected(from, to));
        *self.cut_links.write().unwrap() = cut_links
            .map(|(from, to)| (self.node(from).node_id().to_string(), to))
            .collect();
        for i in running {
            let server = self.hosts[i]
                .running
                .as_ref()
                .expect("node is running")
                .server
                .clone();
            let shutdown_tx = self.listen(i, server);
            let before = std::mem::replace(
                &mut self.hosts[i]
                    .running
                    .as_mut()
                    .expect("node is running")
                    .shutdown_tx,
                shutdown_tx,
            );
            before.send(true).unwrap();
        }
    }

    /// Restores full connectivity.
    fn heal(&mut self) {
        let all: Vec<usize> = (0..self.hosts.len()).collect();
        self.partition(&[&all]);
    }

    fn node(&self, i: usize) -> &Arc<Cluster> {
        &self.hosts[i]
            .running
            .as_ref()
            .expect("node is running")
            .node
    }

    /// Kills the node of host `i`. To its peers it disappears instantly.
    fn kill(&mut self, i: usize) {
        let RunningNode {
            node,
            shutdown_tx,
            process,
            ..
        } = self.hosts[i].running.take().expect("node is running");
        // The node's threads run a moment longer. Fail its I/O so that it cannot acknowledge writes
        // that the copied disk does not have.
        let disk = self.hosts[i].disk.clone();
        disk.fail_from(1, std::io::ErrorKind::Other);
        self.hosts[i].disk = disk.kill();
        shutdown_tx.send(true).unwrap();
        drop(process);
        node.abandon();
    }

    /// Waits until all replicas of `shard` agree on a leader and returns its host.
    async fn wait_for_leader(&self, shard: ShardId) -> usize {
        wait_for("a leader", || async {
            let running = self.hosts.iter().filter_map(|host| host.running.as_ref());
            let mut leaders = running
                .filter(|r| r.node.router().read_stale(shard).is_ok())
                .map(|r| r.node.router().leader(shard));
            let first = leaders.next()??;
            let leader = self.hosts.iter().position(|h| {
                h.running
                    .as_ref()
                    .is_some_and(|r| r.node.node_id() == first)
            })?;
            leaders.all(|other| other == Some(first)).then_some(leader)
        })
        .await
    }

    /// Keeps a corrupt replica on host `i` stopped until the host is killed, by making the attempt to set
    /// it aside fail.
    fn prevent_rebuild(&self, i: usize, shard: ShardId) {
        let marker = PathBuf::from(format!("/data/shards/{shard}/rebuild"));
        self.hosts[i]
            .disk
            .fail_file_creation(&marker, std::io::ErrorKind::PermissionDenied);
    }

    /// Flips a bit in the WAL of the shard's leader and makes the leader detect it, by restarting a
    /// member that needs the entry. Returns the host whose replica has stopped. `phone-0` must have
    /// been written in round 0.
    async fn corrupt_leader_wal(&mut self, shard: ShardId, table: &TableSchema) -> usize {
        let leader = self.wait_for_leader(shard).await;
        let offline = (leader + 1) % self.hosts.len();
        self.kill(offline);
        let node = self.node(leader).clone();

        // Write duplicates, which have no effect, until the entries no longer fit in the log cache.
        let points: Vec<(i64, f64)> = (0..20_000)
            .map(|time| (time, (time as f64).sin()))
            .collect();
        for i in 0..70 {
            // The first entry is too small to be compressed, so its text can be found.
            let points = if i == 0 { &points[..1] } else { &points };
            node.router()
                .write(
                    shard,
                    shard_write(&node, table, 0, &format!("rotten-{i}"), points).1,
                )
                .await
                .expect("a quorum is available");
        }

        self.prevent_rebuild(leader, shard);
        let disk = &self.hosts[leader].disk;
        let (path, offset) =
            find_in_wal(disk, shard, b"rotten-0").expect("the first write is in the WAL");
        disk.flip_bit(&path, offset, 3);

        self.start(&[offline], None).await;
        let reason = wait_for("the leader to detect the corruption", || async {
            node.status_service()
                .shard_status()
                .into_iter()
                .find(|s| s.shard == shard)?
                .stopped
        })
        .await;
        assert!(reason.contains("corruption in"), "{reason}");
        leader
    }

    /// Creates a table with one tag and one field.
    async fn create_table(&self) -> Arc<TableSchema> {
        self.create_table_named(TABLE).await
    }

    async fn create_table_named(&self, name: &str) -> Arc<TableSchema> {
        let node = self.node(0);
        node.catalog_service()
            .create_database(DATABASE, None, None)
            .await
            .unwrap();
        let columns = vec![
            NewColumn {
                name: "device_id".into(),
                field: None,
            },
            NewColumn {
                name: "celsius".into(),
                field: Some(ColumnType::F64),
            },
        ];
        let result = node
            .catalog_service()
            .add_columns(DATABASE, vec![(name.into(), columns)])
            .await
            .unwrap();
        // Refresh all nodes, because a node routes writes by its local copy of the catalog.
        for running in self.hosts.iter().filter_map(|host| host.running.as_ref()) {
            running
                .node
                .metadata()
                .refresh()
                .await
                .expect("metadata has a leader");
        }
        result.catalog.database(DATABASE).unwrap().tables[name].clone()
    }

    /// Returns all rows that queries on the leaders would see.
    async fn read_rows(&self, table: &Arc<TableSchema>) -> Rows {
        let mut rows = Rows::new();
        for shard in self
            .hosts
            .iter()
            .find_map(|h| h.running.as_ref())
            .unwrap()
            .node
            .metadata()
            .shards()
        {
            let view = wait_for("a read view on the leader", || async {
                let leader = self.wait_for_leader(shard).await;
                self.node(leader).router().read(shard).await.ok()
            })
            .await;
            rows.extend(scan_rows(&view, table));
        }
        rows
    }
}

/// Returns the segment and offset at which `text` occurs in the WAL of `shard`.
fn find_in_wal(
    disk: &FaultInjectionFileSystem,
    shard: ShardId,
    text: &[u8],
) -> Option<(PathBuf, u64)> {
    let log = format!("/data/shards/{shard}/wal");
    disk.files()
        .into_iter()
        .filter(|(path, _)| path.starts_with(&log))
        .find_map(|(path, _)| {
            let offset = disk
                .bytes(&path)
                .windows(text.len())
                .position(|bytes| bytes == text)?;
            Some((path, offset as u64))
        })
}

/// Waits until the node's local replicas contain exactly `rows`.
async fn wait_for_rows(node: &Cluster, table: &Arc<TableSchema>, rows: &Rows) {
    wait_for("a node to have all rows", || async {
        let mut local_rows = Rows::new();
        for shard in node.metadata().shards() {
            local_rows.extend(scan_rows(&node.router().read_stale(shard).ok()?.0, table));
        }
        (local_rows == *rows).then_some(())
    })
    .await;
}

/// Polls until `poll` returns a value. Panics after `TIMEOUT`.
async fn wait_for<T, F, Fut>(description: &str, mut poll: F) -> T
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Option<T>>,
{
    let poll_loop = async {
        loop {
            if let Some(value) = poll().await {
                return value;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, poll_loop)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for {description}"))
}

/// Builds a shard write with the points of one device, and returns it with the range that it
/// belongs to.
fn shard_write(
    node: &Cluster,
    table: &TableSchema,
    sequence: u64,
    device: &str,
    points: &[(i64, f64)],
) -> (ShardRange, ShardWrite) {
    let mut batch = PointBatch::new(table.id, table.version);
    let series = batch.push_series(SeriesKey::new([Some(device)]).as_bytes());
    batch.row_series = vec![series; points.len()].into();
    batch.times = points.iter().map(|p| NOW.0 + p.0).collect();
    let id = table.column("celsius").unwrap().id;
    batch.columns = vec![FieldColumn {
        id,
        values: Values::F64(points.iter().map(|p| p.1).collect()),
        valid: None,
    }];
    let database = node.catalog().database(DATABASE).unwrap().id;
    let range = node
        .shard_map()
        .range_of(routing_hash_of_tag(database, device))
        .clone();
    let range_version = range.version;
    (
        range,
        ShardWrite {
            producer_id: 99,
            sequence,
            arrived_at: NOW,
            range_version,
            erasure_generation: 0,
            retry_window: RetryWindow::Day,
            batches: vec![batch],
        },
    )
}

/// Writes one point for each of `devices` through `node` and adds the points to `rows`.
async fn write_points(
    node: &Arc<Cluster>,
    table: &TableSchema,
    round: i64,
    devices: std::ops::Range<i64>,
    rows: &mut Rows,
) {
    let writes = devices.clone().map(|device| {
        let name = format!("phone-{device}");
        async move {
            loop {
                let (range, request) = shard_write(
                    node,
                    table,
                    (round * 1_000 + device) as u64,
                    &name,
                    &[(round, device as f64)],
                );
                match node
                    .router()
                    .write(range.shard, request)
                    .await
                    .expect("write succeeds")
                    .outcome()
                {
                    ApplyOutcome::WrongRange { .. } => {
                        assert!(
                            node.metadata()
                                .wait_for_range_change(&[range], TIMEOUT)
                                .await,
                            "the shard map did not change"
                        )
                    }
                    stored => break assert_eq!(*stored, ApplyOutcome::Stored { rows: 1 }),
                }
            }
        }
    });

    futures::future::join_all(writes).await;
    rows.extend(devices.map(|device| ((format!("phone-{device}"), NOW.0 + round), device as f64)));
}

/// Returns a request that scans all rows of `table`.
fn full_scan(table: &Arc<TableSchema>) -> ScanRequest {
    let device = table.column("device_id").unwrap().id;
    let celsius = table.column("celsius").unwrap().id;
    ScanRequest {
        table: table.clone(),
        projection: vec![
            ScanColumn::Time,
            ScanColumn::Column(device),
            ScanColumn::Column(celsius),
        ],
        times: i64::MIN..=i64::MAX,
        tags: Vec::new(),
        fields: Vec::new(),
        batch_rows: 1_000,
        cancelled: Arc::default(),
        starts: None,
        key_range: None,
        predicates: Vec::new(),
        page_cache: None,
    }
}

fn scan_rows(view: &ReadView, table: &Arc<TableSchema>) -> Rows {
    try_scan_rows(view, table).expect("view is readable")
}

fn try_scan_rows(view: &ReadView, table: &Arc<TableSchema>) -> storage::Result<Rows> {
    let mut rows = Rows::new();
    for batch in view.scan(&full_scan(table))? {
        let batch = batch?;
        let times: &TimestampNanosecondArray = batch.column(0).as_primitive();
        let devices =
            arrow::compute::cast(batch.column(1), &arrow::datatypes::DataType::Utf8).unwrap();
        let values: &Float64Array = batch.column(2).as_primitive();
        for i in 0..batch.num_rows() {
            let before = rows.insert(
                (
                    devices.as_string::<i32>().value(i).to_owned(),
                    times.value(i),
                ),
                values.value(i),
            );
            assert!(before.is_none(), "duplicate row");
        }
    }
    Ok(rows)
}
