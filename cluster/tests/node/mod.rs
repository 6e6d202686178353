//! Tests of a single node through its public API, on a file system that injects faults and power
//! loss.

mod faults;
mod full_disk;
mod group_commit;
mod late_rows;
mod live_rows;
mod memory;
mod reads;
mod restart;
mod schema;
mod views;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use arrow::array::{AsArray, Float64Array, TimestampNanosecondArray};
use cluster::{Cluster, ClusterOptions};
use model::schema::NewColumn;
use model::{
    ColumnType, Epoch, FieldColumn, PointBatch, SeriesKey, ShardId, TableSchema, Timestamp, Values,
};
use storage::fs::{FaultInjectionFileSystem, FileSystem};
use storage::log_entry::{RetryWindow, ShardWrite};
use storage::{ScanColumn, ScanRequest};

/// Fixed wall-clock time of these tests.
const NOW: Timestamp = Timestamp(1_780_000_000_000_000_000);
const DATABASE: &str = "fleet";
const TABLE: &str = "phone";

/// Field values, keyed by device and time.
type Rows = BTreeMap<(String, i64), f64>;

fn options(disk: &FaultInjectionFileSystem) -> ClusterOptions {
    ClusterOptions {
        fs: Arc::new(disk.clone()),
        flush_bytes: 16 << 20,
        max_queued_bytes: 16 << 20,
        ..ClusterOptions::standalone("n1", PathBuf::from("/data"), Arc::new(|| NOW), 7)
    }
}

async fn start(disk: &FaultInjectionFileSystem) -> Arc<Cluster> {
    Cluster::start(options(disk)).await.expect("start node")
}

/// Starts a node and creates a table with one tag and one field.
async fn start_with_table(disk: &FaultInjectionFileSystem) -> (Arc<Cluster>, Arc<TableSchema>) {
    let node = start(disk).await;
    let table = create_table(&node).await;
    (node, table)
}

async fn create_table(node: &Cluster) -> Arc<TableSchema> {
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
        .add_columns(DATABASE, vec![(TABLE.into(), columns)])
        .await
        .unwrap();
    assert!(result.rejected.is_empty());
    table(node)
}

fn table(node: &Cluster) -> Arc<TableSchema> {
    node.catalog().database(DATABASE).unwrap().tables[TABLE].clone()
}

/// Builds a shard write with the points of one device.
fn shard_write(
    table: &TableSchema,
    sequence: u64,
    device: &str,
    points: &[(i64, f64)],
) -> ShardWrite {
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
    ShardWrite {
        producer_id: 99,
        sequence,
        arrived_at: NOW,
        range_version: Epoch(1),
        erasure_generation: 0,
        retry_window: RetryWindow::Day,
        batches: vec![batch],
    }
}

/// Returns all rows that a query would see.
async fn read_rows(node: &Cluster, table: &Arc<TableSchema>) -> Rows {
    let mut rows = Rows::new();
    for shard in node.metadata().shards() {
        let view = node.router().read(shard).await.expect("shard is readable");
        let device = table.column("device_id").unwrap().id;
        let celsius = table.column("celsius").unwrap().id;
        let request = ScanRequest {
            table: table.clone(),
            projection: vec![
                ScanColumn::Column(device),
                ScanColumn::Time,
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
        };

        for batch in view.scan(&request).unwrap() {
            let batch = batch.unwrap();
            let devices = batch.column(0).as_string_view();
            let times: &TimestampNanosecondArray = batch.column(1).as_primitive();
            let values: &Float64Array = batch.column(2).as_primitive();
            for row in 0..batch.num_rows() {
                let key = (devices.value(row).to_owned(), times.value(row) - NOW.0);
                assert!(
                    rows.insert(key, values.value(row)).is_none(),
                    "duplicate row"
                );
            }
        }
    }

    rows
}

fn row(device: &str, time: i64, value: f64) -> ((String, i64), f64) {
    ((device.to_owned(), time), value)
}

const SHARD: ShardId = ShardId(0);
