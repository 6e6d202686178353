//! The process on a simulated host: a node, clients that write, a client that reads, and a monitor.

use std::collections::BTreeMap;
use std::io;
use std::iter::{empty, once};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use arrow::array::AsArray;
use arrow::datatypes::{Float64Type, TimestampNanosecondType};
use cluster::rpc::{Connection, Network, PeerServer, listener};
use cluster::{ApplyOutcome, Cluster, ClusterOptions, RetryWindow, RowVerdict, ShardWrite};
use futures::future::BoxFuture;
use model::point::routing_hash_of_tag;
use model::schema::NewColumn;
use model::{
    ColumnKind, ColumnType, FieldColumn, PointBatch, SeriesKey, ShardId, TableSchema, Timestamp,
    Values,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use storage::{ReadView, ScanRequest};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use crate::ledger::{Deletion, Rows};
use crate::target::SharedTarget;
use crate::world::{Report, Shared};
use crate::{archive, backlog, lifecycle, replication};

/// The peer port of every host.
pub(crate) const PORT: u16 = 2559;
pub(crate) const DATABASE: &str = "fleet";
const TABLE: &str = "phone";
const DEVICES_PER_WRITER: u32 = 4;
/// Delay before a client retries.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Returns the simulated wall-clock time.
pub(crate) fn now() -> Timestamp {
    Timestamp(
        1_780_000_000_000_000_000 + turmoil::sim_elapsed().unwrap_or_default().as_nanos() as i64,
    )
}

/// The simulated network. It maps some names to the wrong host.
#[derive(Debug, Default)]
pub(crate) struct SimulatedNetwork {
    pub(crate) stale_names: Mutex<BTreeMap<String, String>>,
}

impl SimulatedNetwork {
    fn lookup(&self, address: &str) -> SocketAddr {
        let name = address.split(':').next().unwrap_or(address);
        let stale_names = self.stale_names.lock().unwrap();
        (
            turmoil::lookup(stale_names.get(name).map_or(name, String::as_str)),
            PORT,
        )
            .into()
    }
}

impl Network for SimulatedNetwork {
    fn resolve(&self, address: String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        Box::pin(std::future::ready(Ok(vec![self.lookup(&address)])))
    }

    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> {
        let address = self.lookup(&address);
        Box::pin(async move { Ok(Box::new(turmoil::net::TcpStream::connect(address).await?) as _) })
    }
}

/// Runs the process on host `index` until it exits, and returns the reason.
pub(crate) async fn run_process(
    shared: Shared,
    index: usize,
    options: ClusterOptions,
    target: SharedTarget,
) -> Result<String, cluster::Error> {
    let seed = options.seed;
    let server = options
        .peers
        .as_ref()
        .expect("hosts have peers")
        .server
        .clone();
    spawn_local(accept_peers(server));
    let node = Cluster::start_simulated(options).await?;
    shared.borrow_mut().hosts[index].node = Some(node.clone());
    spawn_local(monitor(shared.clone(), index, node.clone()));
    if node.this_node().roles.storage {
        let service = node.replication_service().clone();
        spawn_local(service.run(Arc::new(target.clone())));
    }

    let client = node.clone();
    spawn_local(async move {
        open_table(&client, DATABASE).await;
        let writes = send_requests(&shared, &client, seed);
        let backlogs = backlog::run(&shared, &client, seed);
        let reads = read_points(&shared, &client);
        // No fault stops the ingest node, so its clients can finish every request.
        let exact_models = async {
            if client.this_node().roles.storage {
                return Ok(());
            }
            let archives = archive::run(&shared, &client, seed);
            let replicated = replication::run(&shared, &client, &target, seed);
            tokio::try_join!(archives, replicated).map(drop)
        };
        if let Err(error) = tokio::try_join!(writes, backlogs, reads, exact_models) {
            shared
                .borrow_mut()
                .fail(error.context(format!("on {}", client.this_node().name)));
        }
    });
    Ok(node.wait_for_fatal_error().await)
}

async fn accept_peers(server: Arc<PeerServer>) -> io::Result<()> {
    let socket = turmoil::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
    loop {
        let (stream, _) = socket.accept().await?;
        tokio::spawn(listener::serve_stream(Box::new(stream), server.clone()));
    }
}

/// Publishes the node's status, as a monitoring system would scrape it.
async fn monitor(shared: Shared, index: usize, node: Arc<Cluster>) {
    loop {
        let report = Report {
            shards: node.status_service().shard_status(),
            health: node.status_service().local_health(),
            is_ready: node.unready_reason().is_none(),
            has_running_operations: node
                .metadata()
                .operations()
                .iter()
                .any(|operation| operation.state == cluster::OperationState::Running),
        };
        shared.borrow_mut().record_report(index, report);
        sleep(Duration::from_millis(200)).await;
    }
}

/// Returns the current schema of the table of `database`, creating it if necessary. A client that has missed a
/// rename may create a second table, which is ignored.
pub(crate) async fn open_table(node: &Cluster, database: &str) -> Arc<TableSchema> {
    loop {
        if let Some(table) = node
            .catalog()
            .database(database)
            .and_then(|database| database.tables.values().min_by_key(|table| table.id))
        {
            return table.clone();
        }
        let columns =
            [("device_id", None), ("celsius", Some(ColumnType::F64))].map(|(name, field)| {
                NewColumn {
                    name: name.into(),
                    field,
                }
            });
        let catalog = node.catalog_service();
        if catalog.create_database(database, None, None).await.is_err()
            || catalog
                .add_columns(database, vec![(TABLE.into(), columns.into())])
                .await
                .is_err()
        {
            sleep(RETRY_DELAY).await;
        }
    }
}

fn routing_hash(node: &Cluster, database: &str, device: &str) -> u64 {
    let database = node
        .catalog()
        .database(database)
        .expect("the table exists")
        .id;
    routing_hash_of_tag(database, device)
}

/// An acknowledged request and its sequence number.
enum Request {
    Write(usize, Rows),
    Delete(usize, Deletion),
}

impl Request {
    fn device(&self) -> &str {
        match self {
            Request::Write(_, rows) => &rows.keys().next().expect("a write has rows").0,
            Request::Delete(_, deletion) => &deletion.device,
        }
    }

    /// Sends the request, always with the same idempotency key, until it is acknowledged.
    async fn send(&self, node: &Cluster, producer: u64) -> Result<()> {
        match self {
            Request::Write(sequence, rows) => {
                write_until_acknowledged(node, DATABASE, producer, *sequence, rows).await
            }
            Request::Delete(sequence, deletion) => {
                let id = (u128::from(producer) << 64) | *sequence as u128;
                let table = open_table(node, DATABASE).await;
                lifecycle::delete_until_acknowledged(node, &table, id, deletion).await;
                Ok(())
            }
        }
    }
}

/// Writes and deletes the points of this process's devices. Each write adds a row and overwrites the
/// device's row at time zero. Some requests are sent again much later, which must not undo newer
/// ones.
async fn send_requests(shared: &Shared, node: &Cluster, seed: u64) -> Result<()> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut history = Vec::<Request>::new();
    let mut sequence = 0usize;
    // An erased device is replaced by one with the next generation in its id.
    let mut generations = [0; DEVICES_PER_WRITER as usize];

    loop {
        sleep(Duration::from_millis(rng.random_range(20..500))).await;
        if !shared.borrow().is_writing {
            continue;
        }
        if !history.is_empty() && rng.random_bool(0.2) && !shared.borrow().has_accepted_loss {
            let earlier = &history[rng.random_range(0..history.len())];
            earlier.send(node, seed).await?;
            continue;
        }

        let number = rng.random_range(0..DEVICES_PER_WRITER) as usize;
        let device = match generations[number] {
            0 => format!("{seed:x}-{number}"),
            generation => format!("{seed:x}.{generation}-{number}"),
        };

        let has_lifecycle = shared.borrow().has_lifecycle_requests;
        match has_lifecycle.then(|| rng.random_range(0..200)) {
            Some(0) => {
                generations[number] += 1;
                history.retain(|request| request.device() != device);
                lifecycle::erase(shared, node, device, &mut rng).await;
                continue;
            }
            Some(1..3) => {
                lifecycle::change_schema(node, &mut rng).await;
                continue;
            }
            Some(3..9) => {
                let time = rng.random_range(0..=sequence as i64);
                let deletion = Deletion {
                    device,
                    times: if rng.random() {
                        0..=time
                    } else {
                        time..=i64::MAX
                    },
                    below: sequence as f64,
                };
                shared
                    .borrow_mut()
                    .ledger
                    .sent_deletions
                    .push(deletion.clone());
                let request = Request::Delete(sequence, deletion.clone());
                request.send(node, seed).await?;
                shared
                    .borrow_mut()
                    .ledger
                    .acknowledged
                    .deletions
                    .push(deletion);
                history.push(request);
            }
            _ => {
                let times = [0, sequence as i64 + 1];
                let rows: Rows = times
                    .map(|time| ((device.clone(), time), sequence as f64))
                    .into();
                shared.borrow_mut().ledger.record_sent(&rows);
                write_until_acknowledged(node, DATABASE, seed, sequence, &rows).await?;
                shared.borrow_mut().record_acknowledged(&rows, now());
                history.push(Request::Write(sequence, rows));
            }
        }

        sequence += 1;
    }
}

/// Returns the `rows` of one device as a batch that has their values in every field.
pub(crate) fn batch_of(table: &TableSchema, device: &str, rows: &Rows) -> PointBatch {
    let mut batch = PointBatch::new(table.id, table.version);
    let series = batch.push_series(SeriesKey::new([Some(device)]).as_bytes());
    batch.row_series = vec![series; rows.len()].into();
    batch.times = rows.keys().map(|(_, time)| *time).collect();
    for field in table.fields() {
        let values = match field.kind {
            ColumnKind::Field(ColumnType::I64) => {
                Values::I64(rows.values().map(|value| *value as i64).collect())
            }
            _ => Values::F64(rows.values().copied().collect()),
        };
        batch.columns.push(FieldColumn {
            id: field.id,
            values,
            valid: None,
        });
    }
    batch
}

/// Sends the `rows` of one device with the same idempotency key until they are stored, or
/// until the node knows that the device is erased.
pub(crate) async fn write_until_acknowledged(
    node: &Cluster,
    database: &str,
    producer: u64,
    sequence: usize,
    rows: &Rows,
) -> Result<()> {
    let (device, _) = rows.keys().next().expect("a write has rows");
    let batch = |table: &TableSchema| batch_of(table, device, rows);
    write_batch_until_acknowledged(node, database, producer, sequence, rows, batch).await
}

/// Like [`write_until_acknowledged`], but each attempt sends the batch that `batch` returns for the
/// current schema.
pub(crate) async fn write_batch_until_acknowledged(
    node: &Cluster,
    database: &str,
    producer: u64,
    sequence: usize,
    rows: &Rows,
    batch: impl Fn(&TableSchema) -> PointBatch,
) -> Result<()> {
    let (device, time) = rows.keys().next().expect("a write has rows");
    loop {
        let table = open_table(node, database).await;
        let catalog = node.catalog();
        let schema = catalog.database(database).expect("the table exists");
        let erasures = node.erasure_service().block(schema);
        let tags = once((&*schema.routing_tag, device.as_str()));
        let time = Some(Timestamp(*time));
        if erasures.verdict(&table.name, time, tags, empty()) != RowVerdict::Store {
            return Ok(());
        }

        let range = node
            .shard_map()
            .range_of(routing_hash(node, database, device))
            .clone();
        let write = ShardWrite {
            producer_id: producer.into(),
            sequence: sequence as u64,
            arrived_at: now(),
            range_version: range.version,
            erasure_generation: erasures.generation(),
            retry_window: RetryWindow::Day,
            batches: vec![batch(&table)],
        };
        match node
            .router()
            .write(range.shard, write)
            .await
            .as_ref()
            .map(|result| result.outcome())
        {
            Ok(ApplyOutcome::Stored { .. }) => return Ok(()),
            // `TableDropped` also means that the table was altered, or a device erased.
            Ok(ApplyOutcome::WrongRange { .. } | ApplyOutcome::TableDropped) | Err(_) => {
                sleep(RETRY_DELAY).await
            }
            Ok(outcome) => anyhow::bail!("unexpected outcome of a write: {outcome:?}"),
        }
    }
}

/// Checks linearizable reads of the shards that this node believes it leads.
async fn read_points(shared: &Shared, node: &Cluster) -> Result<()> {
    loop {
        sleep(Duration::from_millis(1_500)).await;
        for shard in node.metadata().shards() {
            if node.router().leader(shard) == Some(node.node_id()) {
                check_read(shared, node, shard)
                    .await
                    .with_context(|| format!("in a read of shard {shard}"))?;
            }
        }
    }
}

async fn check_read(shared: &Shared, node: &Cluster, shard: ShardId) -> Result<()> {
    let table = open_table(node, DATABASE).await;
    let mut expected = shared.borrow().ledger.acknowledged.clone();
    let Ok(Ok(view)) = timeout(Duration::from_secs(1), node.router().read(shard)).await else {
        return Ok(());
    };
    let map = node.shard_map();
    if map
        .range_of_shard(shard)
        .is_none_or(|range| range.version != view.range_version())
    {
        return Ok(());
    }
    expected
        .rows
        .retain(|(device, _), _| map.range_of(routing_hash(node, DATABASE, device)).shard == shard);
    match scan(&view, &table) {
        Err(error) if is_power_loss(&error) || is_stale_schema(&error) => Ok(()),
        rows => shared.borrow().ledger.check(&expected, &rows?),
    }
}

fn is_stale_schema(error: &anyhow::Error) -> bool {
    let cause = error.downcast_ref::<storage::Error>();
    matches!(cause, Some(storage::Error::StaleSchema { .. }))
}

/// Returns whether `error` is the one that a disk returns from the moment at which it loses power.
fn is_power_loss(error: &anyhow::Error) -> bool {
    let cause = error.root_cause().downcast_ref::<std::io::Error>();
    cause.is_some_and(|cause| cause.kind() == std::io::ErrorKind::Other)
}

/// Returns all rows of a view. Fails if it has a row twice.
pub(crate) fn scan(view: &ReadView, table: &Arc<TableSchema>) -> Result<Rows> {
    let mut rows = Rows::new();
    for batch in view.scan(&ScanRequest::full_table(table, 1_000))? {
        let batch = batch?;
        let times = batch.column(0).as_primitive::<TimestampNanosecondType>();
        let devices = batch.column(1).as_string_view();
        let values = batch.column(2).as_primitive::<Float64Type>();
        for row in 0..batch.num_rows() {
            let key = (devices.value(row).to_owned(), times.value(row));
            ensure!(
                rows.insert(key.clone(), values.value(row)).is_none(),
                "point {key:?} is returned twice"
            );
        }
    }
    Ok(rows)
}
