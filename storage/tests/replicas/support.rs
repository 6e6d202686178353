//! Test helpers: replicas on in-memory disks, file transfer between them, and a reference model of
//! rows.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use arrow::array::{Array, AsArray};
use arrow::datatypes::{Int64Type, TimestampNanosecondType};
use model::schema::NewColumn;
use model::time::DAY;
use model::{
    Bitmap, Catalog, ColumnId, ColumnType, DatabaseId, DatabaseSchema, Epoch, FieldColumn,
    LogIndex, PointBatch, ReplicaId, SeriesKey, ShardId, TableId, TableSchema, Term, Timestamp,
    Values,
};
use storage::compaction::CompactionMode;
use storage::file_meta::FileMeta;
use storage::fs::FaultInjectionFileSystem;
use storage::log_entry::{RetryWindow, WriteChunk};
use storage::manifest::ManifestEdit;
use storage::shard::CatchUpResult;
use storage::{
    ApplyOutcome, Entry, Error, ReadView, Result, ScanRequest, Shard, ShardOptions, ShardWrite,
};

pub(crate) const DATABASE: DatabaseId = DatabaseId(1);
pub(crate) const HOUR: i64 = 3_600_000_000_000;
pub(crate) const DIR: &str = "shard";
/// 36 hours before the start of day 19,700.
pub(crate) const START: i64 = 19_700 * DAY - 36 * HOUR;

/// A full compaction of all files.
pub(crate) const FULL: CompactionMode = CompactionMode::Full {
    up_to: LogIndex(u64::MAX),
};

/// Maps device and timestamp to the two field values.
pub(crate) type Rows = BTreeMap<(String, i64), (Option<i64>, Option<i64>)>;
/// Rows by table id.
pub(crate) type Tables = BTreeMap<u32, Rows>;

/// The ids of all tables.
pub(crate) const TABLES: std::ops::RangeInclusive<u32> = 1..=12;

pub(crate) fn catalog() -> Catalog {
    let mut database = DatabaseSchema {
        id: DATABASE,
        name: "fleet".into(),
        routing_tag: "device_id".into(),
        retention_ns: None,
        options: Default::default(),
        view_names: Default::default(),
        plain_views: Default::default(),
        hidden_tables: Default::default(),
        tables: BTreeMap::new(),
    };

    for id in TABLES {
        let table_name = match id {
            1 => "phone".to_owned(),
            2 => "watch".to_owned(),
            _ => format!("table{id}"),
        };
        let mut table = TableSchema::new(TableId(id), DATABASE, table_name.as_str().into());
        for (name, field) in [
            ("device_id", None),
            ("a", Some(ColumnType::I64)),
            ("b", Some(ColumnType::I64)),
        ] {
            table
                .add(
                    &NewColumn {
                        name: name.into(),
                        field,
                    },
                    "device_id",
                    100,
                )
                .unwrap();
        }
        database.tables.insert(table_name.into(), Arc::new(table));
    }

    Catalog {
        version: 1,
        databases: [(database.name.clone(), Arc::new(database))].into(),
        next_table: 100,
        ..Catalog::default()
    }
}

pub(crate) fn open_on(disk: &FaultInjectionFileSystem, replica: u128) -> Result<Shard> {
    Shard::open(ShardOptions {
        fs: Arc::new(disk.clone()),
        dir: PathBuf::from(DIR),
        shard: ShardId(3),
        replica: ReplicaId(replica),
        memory: storage::ShardMemory::with_last_cache(1 << 20),
        compaction_budget: Default::default(),
        tier: None,
    })
}

/// Returns an entry with one shard write of one batch.
pub(crate) fn write(sequence: u64, table: u32, rows: &Rows) -> Entry {
    let fields: Vec<ColumnId> = catalog()
        .table(TableId(table))
        .unwrap()
        .1
        .fields()
        .map(|c| c.id)
        .collect();

    let mut batch = PointBatch::new(TableId(table), 3);
    let mut a = (Vec::new(), Bitmap::default());
    let mut b = (Vec::new(), Bitmap::default());
    for ((device, time), values) in rows {
        let series = batch.push_series(SeriesKey::new([Some(device.as_str())]).as_bytes());
        batch.row_series.push(series);
        batch.times.push(*time);
        for (value, column) in [(values.0, &mut a), (values.1, &mut b)] {
            column.0.push(value.unwrap_or_default());
            column.1.push(value.is_some());
        }
    }

    for (id, (values, valid)) in fields.into_iter().zip([a, b]) {
        if valid.count() > 0 {
            batch.columns.push(FieldColumn {
                id,
                values: Values::I64(values.into()),
                valid: (valid.count() < rows.len()).then_some(valid),
            });
        }
    }

    Entry::Write(vec![ShardWrite {
        producer_id: 5,
        sequence,
        arrived_at: Timestamp(sequence as i64),
        range_version: Epoch(1),
        erasure_generation: 0,
        retry_window: RetryWindow::Recent,
        batches: vec![batch],
    }])
}

/// Returns the entries of a chunked write, with one batch per chunk.
pub(crate) fn chunked_write(sequence: u64, points: &[(u32, Rows)]) -> Vec<Entry> {
    let chunk = |(number, (table, rows)): (u32, &(u32, Rows))| {
        let Entry::Write(mut parts) = write(sequence, *table, rows) else {
            unreachable!("expected a write entry")
        };
        Entry::Chunk(WriteChunk {
            index: number,
            count: points.len() as u32,
            write: Arc::new(parts.remove(0)),
        })
    };
    (0..).zip(points).map(chunk).collect()
}

/// Returns one row per hour for a device.
pub(crate) fn rows(device: &str, hours: std::ops::Range<i64>, a: i64) -> Rows {
    hours
        .map(|hour| {
            (
                (device.to_owned(), START + hour * HOUR),
                (Some(a), (hour % 2 == 0).then_some(hour)),
            )
        })
        .collect()
}

pub(crate) fn apply_writes(all: &mut Rows, newer: &Rows) {
    for (key, (a, b)) in newer {
        let row = all.entry(key.clone()).or_default();
        *row = (a.or(row.0), b.or(row.1));
    }
}

/// Returns all rows of a table in a read view, or none if the table was dropped.
pub(crate) fn read(view: &ReadView, table: u32) -> Rows {
    let catalog = catalog();
    let table = catalog.table(TableId(table)).unwrap().1;
    let request = ScanRequest::full_table(table, 50);
    match view.scan(&request) {
        Err(Error::StaleSchema { newest: None, .. }) => Rows::new(),
        batches => rows_in(batches.unwrap()),
    }
}

/// Returns all rows of a table in a read view, merging only the sources that may share a row.
pub(crate) fn read_unordered(view: &ReadView, table: u32) -> Rows {
    let catalog = catalog();
    let table = catalog.table(TableId(table)).unwrap().1;
    rows_in(
        view.scan_unordered(&ScanRequest::full_table(table, 50))
            .unwrap(),
    )
}

/// Collects the rows of a scan of all columns.
pub(crate) fn rows_in(batches: storage::scan::BatchIter) -> Rows {
    let mut rows = Rows::new();
    for batch in batches {
        let batch = batch.unwrap();
        let c = batch.columns();
        for row in 0..batch.num_rows() {
            let value = |i: usize| {
                c[i].is_valid(row)
                    .then(|| c[i].as_primitive::<Int64Type>().value(row))
            };
            let key = (
                c[1].as_string_view().value(row).to_owned(),
                c[0].as_primitive::<TimestampNanosecondType>().value(row),
            );
            assert!(
                rows.insert(key, (value(2), value(3))).is_none(),
                "duplicate row"
            );
        }
    }
    rows
}

pub(crate) fn apply(shard: &Shard, index: u64, entry: &Entry) -> Vec<ApplyOutcome> {
    shard.apply(Term(1), LogIndex(index), entry)
}

/// Sends one file from one replica to another, in chunks.
pub(crate) fn send(from: &Shard, to: &Shard, file: &FileMeta) -> Result<()> {
    let sent = from.open_for_sending(&file.path)?;
    let mut receiver = to.receive_file(file)?;
    let mut offset = 0;
    loop {
        let bytes = sent.read(offset, 700)?;
        if bytes.is_empty() {
            return receiver.finish();
        }
        receiver.write(&bytes)?;
        offset += bytes.len() as u64;
    }
}

/// Sends the files that `to` is missing.
pub(crate) fn send_missing(from: &Shard, to: &Shard, files: &[FileMeta]) -> Result<()> {
    to.missing_files(files)
        .iter()
        .try_for_each(|file| send(from, to, file))
}

/// Applies `entry` and a seal at `index` and `index + 1` on all replicas, flushes on the first, and
/// returns the edit.
pub(crate) fn write_and_flush(shards: &[&Shard], index: u64, entry: &Entry) -> ManifestEdit {
    for shard in shards {
        apply(shard, index, entry);
        apply(shard, index + 1, &Entry::Seal);
    }
    shards[0].flush(&catalog()).unwrap().unwrap()
}

/// Rebuilds the replica's missing files and applies the resulting edits, starting at index `from`.
/// Returns the next log index.
pub(crate) fn rebuild_missing_files(shard: &Shard, from: u64) -> u64 {
    let mut index = from;
    while let Some(edit) = shard.rebuild_lost_files(&catalog()).unwrap() {
        assert_eq!(
            apply(shard, index, &Entry::Manifest(edit)),
            [ApplyOutcome::Applied]
        );
        index += 1;
    }
    assert_eq!(
        shard
            .catch_up_from_snapshot(shard.snapshot().unwrap())
            .unwrap(),
        CatchUpResult::Complete
    );
    index
}

/// Returns the paths of the files under a subdirectory of the shard.
pub(crate) fn files_under(disk: &FaultInjectionFileSystem, subdir: &str) -> Vec<String> {
    let prefix = PathBuf::from(DIR).join(subdir);
    disk.files()
        .into_iter()
        .filter(|(path, _)| path.starts_with(&prefix))
        .map(|(path, _)| path.display().to_string())
        .collect()
}
