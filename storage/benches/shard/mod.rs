//! Benchmark fixture: a shard in a temporary directory, and write batches from a simulated fleet of
//! phones.
#![allow(dead_code, reason = "each benchmark uses only part of this module")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use model::schema::NewColumn;
use model::time::DAY;
use model::{
    Bitmap, Catalog, ColumnKind, ColumnType, DatabaseId, DatabaseSchema, Epoch, FieldColumn,
    LogIndex, PointBatch, ReplicaId, SeriesKey, ShardId, TableId, TableSchema, Term, Timestamp,
    Values,
};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use storage::fs::LocalFileSystem;
use storage::log_entry::RetryWindow;
use storage::{Entry, ScanColumn, ScanRequest, Shard, ShardOptions, ShardWrite};
use tempfile::TempDir;

pub(crate) const DEVICES: usize = 10_000;
/// Rows per request.
pub(crate) const BATCH_ROWS: usize = 5_000;
/// 2026-11-23.
const START: i64 = 20_780 * DAY;

pub(crate) fn table() -> Arc<TableSchema> {
    let mut table = TableSchema::new(TableId(1), DatabaseId(1), "phone".into());
    let mut add = |name: &str, field| {
        table
            .add(
                &NewColumn {
                    name: name.into(),
                    field,
                },
                "device_id",
                100,
            )
            .expect("a new column")
    };

    for tag in ["device_id", "model", "os", "region"] {
        add(tag, None);
    }
    for name in [
        "latitude",
        "longitude",
        "celsius",
        "speed",
        "battery",
        "load",
    ] {
        add(name, Some(ColumnType::F64));
    }
    for name in ["steps", "heart_rate", "signal_dbm"] {
        add(name, Some(ColumnType::I64));
    }
    add("charging", Some(ColumnType::Bool));

    Arc::new(table)
}

pub(crate) fn catalog() -> Catalog {
    let table = table();
    let database = DatabaseSchema {
        id: DatabaseId(1),
        name: "default".into(),
        routing_tag: "device_id".into(),
        retention_ns: None,
        options: Default::default(),
        view_names: Default::default(),
        plain_views: Default::default(),
        hidden_tables: Default::default(),
        tables: [(table.name.clone(), table)].into(),
    };
    Catalog {
        version: 1,
        databases: [(database.name.clone(), Arc::new(database))].into(),
        next_table: 100,
        ..Catalog::default()
    }
}

/// Generates `rounds` rows per device, ten seconds apart, in arrival order and starting at round
/// `first`.
pub(crate) fn entries(first: usize, rounds: usize) -> Vec<Entry> {
    let table = table();
    let mut rng = SmallRng::seed_from_u64(first as u64);
    let keys: Vec<SeriesKey> = (0..DEVICES)
        .map(|d| {
            let tags = [
                format!("device-{d:012}"),
                format!("model-{}", d % 40),
                format!("os-{}", d % 7),
                format!("region-{}", d % 3),
            ];
            SeriesKey::new(tags.iter().map(|t| Some(t.as_str())))
        })
        .collect();

    // Shuffle the devices. In name order, a sorted read would access memory sequentially, which is
    // unrealistic.
    let mut arrival_order: Vec<usize> = (0..DEVICES).collect();
    arrival_order.shuffle(&mut SmallRng::seed_from_u64(0));
    let rows: Vec<(usize, i64)> = (first..first + rounds)
        .flat_map(|round| {
            (0..).zip(&arrival_order).map(move |(position, &d)| {
                (
                    d,
                    START + round as i64 * 10_000_000_000 + position * 1_000_000,
                )
            })
        })
        .collect();

    static SEQUENCE: AtomicU64 = AtomicU64::new(0);
    rows.chunks(BATCH_ROWS)
        .map(|rows| {
            let mut batch = PointBatch::new(table.id, table.version);
            for &(device, time) in rows {
                let series = batch.push_series(keys[device].as_bytes());
                batch.row_series.push(series);
                batch.times.push(time);
            }

            for column in table.fields() {
                let n = rows.len();
                let values = match column.kind {
                    ColumnKind::Field(ColumnType::F64) => Values::F64(
                        (0..n)
                            .map(|_| rng.random_range(-9_000..9_000) as f64 / 100.0)
                            .collect(),
                    ),
                    ColumnKind::Field(ColumnType::I64) => {
                        Values::I64((0..n).map(|_| rng.random_range(0..10_000)).collect())
                    }
                    _ => {
                        let mut bits = Bitmap::default();
                        (0..n).for_each(|_| bits.push(rng.random_bool(0.2)));
                        Values::Bool(bits)
                    }
                };
                batch.columns.push(FieldColumn {
                    id: column.id,
                    values,
                    valid: None,
                });
            }

            Entry::Write(vec![ShardWrite {
                producer_id: 1,
                sequence: SEQUENCE.fetch_add(1, Ordering::Relaxed),
                arrived_at: Timestamp(START),
                range_version: Epoch(1),
                erasure_generation: 0,
                retry_window: RetryWindow::Recent,
                batches: vec![batch],
            }])
        })
        .collect()
}

/// A shard and its next log index.
pub(crate) struct ShardFixture {
    pub shard: Shard,
    next_index: u64,
    _dir: TempDir,
}

impl ShardFixture {
    pub(crate) fn new() -> ShardFixture {
        let dir = TempDir::new().expect("create temporary directory");
        let options = ShardOptions {
            fs: Arc::new(LocalFileSystem),
            dir: dir.path().to_owned(),
            shard: ShardId(0),
            replica: ReplicaId(1),
            memory: storage::ShardMemory::with_last_cache(64 << 20),
            compaction_budget: Default::default(),
            tier: None,
        };
        ShardFixture {
            shard: Shard::open(options).expect("a new shard"),
            next_index: 0,
            _dir: dir,
        }
    }

    pub(crate) fn apply(&mut self, entry: &Entry) {
        self.shard.apply(Term(1), LogIndex(self.next_index), entry);
        self.next_index += 1;
    }

    pub(crate) fn with_entries(entries: &[Entry]) -> ShardFixture {
        let mut fixture = ShardFixture::new();
        entries.iter().for_each(|entry| fixture.apply(entry));
        fixture
    }

    /// Seals the memtable and flushes it to files.
    pub(crate) fn flush(&mut self) {
        self.apply(&Entry::Seal);
        let edit = self
            .shard
            .flush(&catalog())
            .expect("flush")
            .expect("a sealed memtable");
        self.apply(&Entry::Manifest(edit));
    }

    /// Runs a scan and returns the number of rows.
    pub(crate) fn count_rows(&self, request: &ScanRequest) -> usize {
        self.shard
            .view()
            .scan(request)
            .expect("a view")
            .map(|batch| batch.expect("rows").num_rows())
            .sum()
    }
}

/// Returns a request for all rows and columns.
pub(crate) fn full_scan() -> ScanRequest {
    ScanRequest::full_table(&table(), 8 * 1024)
}

/// Returns a request for `time` and one field, typical of a dashboard.
pub(crate) fn one_field_scan() -> ScanRequest {
    let celsius = table().column("celsius").expect("a field").id;
    ScanRequest {
        projection: vec![ScanColumn::Time, ScanColumn::Column(celsius)],
        ..full_scan()
    }
}
