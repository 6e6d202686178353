//! Test helpers: a reference model of rows, and conversions to and from record batches.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, Float64Array, Int64Array, RecordBatch, StringViewArray,
    TimestampNanosecondArray, UInt64Array,
};
use arrow::datatypes::{Float64Type, Int64Type, TimestampNanosecondType, UInt64Type};
use model::schema::NewColumn;
use model::{
    ColumnType, DatabaseId, Epoch, LogIndex, ReplicaId, SeriesKey, TableId, TableSchema, Timestamp,
};
use proptest::prelude::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use storage::Result;
use storage::file_meta::FileMeta;
use storage::flush::{FlushTable, flush};
use storage::fs::{FaultInjectionFileSystem, FileSystem};
use storage::scan::{BatchIter, ScanRequest, arrow_schema};
use storage::sst::{EncodingProfile, FileSpec, ParquetFiles};

pub(crate) const DIR: &str = "shard";
pub(crate) const DAY: i64 = model::time::DAY;
/// 2026-11-23.
pub(crate) const TODAY: i32 = 20_780;

/// The fields of one row; `None` is null.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Fields {
    pub(crate) celsius: Option<f64>,
    pub(crate) steps: Option<i64>,
    pub(crate) total: Option<u64>,
    pub(crate) on: Option<bool>,
    pub(crate) note: Option<String>,
}

impl Fields {
    /// Applies a later write to this row: its non-null fields win.
    pub(crate) fn overwrite(&mut self, newer: &Fields) {
        let Fields {
            celsius,
            steps,
            total,
            on,
            note,
        } = newer.clone();
        self.celsius = celsius.or(self.celsius);
        self.steps = steps.or(self.steps);
        self.total = total.or(self.total);
        self.on = on.or(self.on);
        self.note = note.or(self.note.take());
    }
}

/// Device and region.
pub(crate) type Tags = (Option<String>, Option<String>);
/// Rows in file order, with absent tags first.
pub(crate) type Model = BTreeMap<(Tags, i64), Fields>;

pub(crate) fn table() -> Arc<TableSchema> {
    let mut table = TableSchema::new(TableId(1), DatabaseId(1), "phone/α".into());
    let columns = [
        ("device_id", None),
        ("celsius", Some(ColumnType::F64)),
        ("region", None),
        ("steps", Some(ColumnType::I64)),
        ("total", Some(ColumnType::U64)),
        ("on", Some(ColumnType::Bool)),
        ("note", Some(ColumnType::Str)),
    ];
    for (name, field) in columns {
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
    Arc::new(table)
}

/// Converts rows to one batch in the table's column order.
pub(crate) fn batch<'a>(
    rows: impl IntoIterator<Item = (&'a (Tags, i64), &'a Fields)>,
) -> RecordBatch {
    let rows: Vec<_> = rows.into_iter().collect();
    let columns: Vec<ArrayRef> = vec![
        Arc::new(TimestampNanosecondArray::from_iter_values(
            rows.iter().map(|(k, _)| k.1),
        )),
        Arc::new(StringViewArray::from_iter(
            rows.iter().map(|(k, _)| k.0.0.as_deref()),
        )),
        Arc::new(StringViewArray::from_iter(
            rows.iter().map(|(k, _)| k.0.1.as_deref()),
        )),
        Arc::new(Float64Array::from_iter(rows.iter().map(|(_, f)| f.celsius))),
        Arc::new(Int64Array::from_iter(rows.iter().map(|(_, f)| f.steps))),
        Arc::new(UInt64Array::from_iter(rows.iter().map(|(_, f)| f.total))),
        Arc::new(BooleanArray::from_iter(rows.iter().map(|(_, f)| f.on))),
        Arc::new(StringViewArray::from_iter(
            rows.iter().map(|(_, f)| f.note.as_deref()),
        )),
    ];
    RecordBatch::try_new(arrow_schema(&table()), columns).unwrap()
}

/// Converts rows to batches of `size` rows.
pub(crate) fn batches(rows: &Model, size: usize) -> Vec<RecordBatch> {
    let all: Vec<_> = rows.iter().collect();
    all.chunks(size.max(1))
        .map(|chunk| batch(chunk.iter().copied()))
        .collect()
}

fn text(column: &ArrayRef, row: usize) -> Option<String> {
    let column = column.as_string_view();
    column.is_valid(row).then(|| column.value(row).to_owned())
}

/// Converts batches of all the table's columns to rows. Panics if a row is duplicated or out of
/// order.
pub(crate) fn rows_of(batches: &[RecordBatch]) -> Model {
    let mut model = Model::new();
    for batch in batches {
        let c = batch.columns();
        for row in 0..batch.num_rows() {
            let time = c[0].as_primitive::<TimestampNanosecondType>().value(row);
            let valid = |i: usize| c[i].is_valid(row);
            let fields = Fields {
                celsius: valid(3).then(|| c[3].as_primitive::<Float64Type>().value(row)),
                steps: valid(4).then(|| c[4].as_primitive::<Int64Type>().value(row)),
                total: valid(5).then(|| c[5].as_primitive::<UInt64Type>().value(row)),
                on: valid(6).then(|| c[6].as_boolean().value(row)),
                note: text(&c[7], row),
            };
            let key = ((text(&c[1], row), text(&c[2], row)), time);
            let last = model.last_key_value().map(|(key, _)| key.clone());
            assert!(
                last.as_ref().is_none_or(|last| *last < key),
                "{key:?} comes after {last:?}"
            );
            model.insert(key, fields);
        }
    }
    model
}

/// Generates random rows with few distinct devices and timestamps, so that writes overlap.
pub(crate) fn random_rows(seed: u64, rows: usize, times: RangeInclusive<i64>) -> Model {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut model = Model::new();
    for _ in 0..rows {
        let device = rng
            .random_bool(0.95)
            .then(|| format!("device-{:03}", rng.random_range(0..20)));
        let region = rng
            .random_bool(0.8)
            .then(|| ["eu", "us", "ap"][rng.random_range(0..3)].to_owned());
        let step = ((times.end() - times.start()) / 50).max(1);
        let time =
            times.start() + rng.random_range(0..=(times.end() - times.start()) / step) * step;
        let fields = Fields {
            celsius: rng
                .random_bool(0.8)
                .then(|| match rng.random_range(-400..400) {
                    // These are exceptions to the decimals of the others.
                    rare @ (-400 | 0 | 399) => f64::from(rare) / -7.0,
                    tenths => f64::from(tenths) / 10.0,
                }),
            steps: rng
                .random_bool(0.8)
                .then(|| rng.random_range(-1_000..1_000)),
            total: rng.random_bool(0.5).then(|| rng.random()),
            on: rng.random_bool(0.5).then(|| rng.random()),
            note: rng
                .random_bool(0.3)
                .then(|| "é\u{0}x".repeat(rng.random_range(0..5))),
        };
        model.insert(((device, region), time), fields);
    }
    model
}

/// Generates a string that compresses poorly.
pub(crate) fn random_text(seed: u64, bytes: usize) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut rng = SmallRng::seed_from_u64(seed);
    let letters = (0..bytes.div_ceil(10)).flat_map(|_| {
        let bits: u64 = rng.random();
        (0..10).map(move |i| char::from(LETTERS[(bits >> (6 * i)) as usize % 64]))
    });
    letters.take(bytes).collect()
}

pub(crate) fn files_on(disk: &FaultInjectionFileSystem) -> Arc<ParquetFiles> {
    let files = ParquetFiles::new(Arc::new(disk.clone()), PathBuf::from(DIR), ReplicaId(7));
    files.enable_packed_columns();
    files
}

/// Returns a request for all columns of all rows.
pub(crate) fn full_scan() -> ScanRequest {
    ScanRequest::full_table(&table(), 1_000)
}

pub(crate) fn new_file(day: Option<i32>, profile: EncodingProfile) -> FileSpec {
    let from = LogIndex(0);
    let to = LogIndex(9);
    let range_version = Epoch(1);
    FileSpec {
        database: "default".into(),
        table: table(),
        day,
        level: 0,
        from,
        to,
        range_version,
        profile,
    }
}

/// Writes the rows as one file.
pub(crate) fn write(
    files: &Arc<ParquetFiles>,
    rows: &Model,
    day: Option<i32>,
    profile: EncodingProfile,
) -> Result<FileMeta> {
    let mut file = files.create(new_file(day, profile))?;
    for batch in batches(rows, 777) {
        file.write(&batch)?;
    }
    let meta = file.finish()?;
    files.sync_dirs([&meta])?;
    Ok(meta)
}

/// Flushes the rows as if they had been written by the log entries in `log_range`.
pub(crate) fn flush_rows(
    files: &Arc<ParquetFiles>,
    rows: &Model,
    log_range: RangeInclusive<u64>,
) -> Result<Vec<FileMeta>> {
    let mut days = BTreeMap::new();
    for (_, time) in rows.keys() {
        *days.entry(Timestamp(*time).day()).or_insert(0) += 1;
    }
    let rows: BatchIter = Box::new(batches(rows, 100).into_iter().map(Ok));
    let table = FlushTable {
        database: "default".into(),
        schema: table(),
        days,
        rows,
    };
    flush(
        files,
        (LogIndex(*log_range.start()), LogIndex(*log_range.end())),
        Epoch(1),
        [Ok(table)],
    )
}

/// Reads all rows of a file.
pub(crate) fn read(files: &ParquetFiles, meta: &FileMeta) -> Result<Model> {
    let batches = files
        .open(meta)?
        .scan(&full_scan())?
        .collect::<Result<Vec<_>>>()?;
    Ok(rows_of(&batches))
}

/// Reads the files and merges their rows in write order.
pub(crate) fn read_all<'a>(
    files: &ParquetFiles,
    live: impl IntoIterator<Item = &'a FileMeta>,
) -> Result<Model> {
    let mut live: Vec<&FileMeta> = live.into_iter().collect();
    live.sort_by_key(|f| f.from);
    let mut all = Model::new();
    for meta in live {
        apply_writes(&mut all, &read(files, meta)?);
    }
    Ok(all)
}

pub(crate) fn apply_writes(rows: &mut Model, newer: &Model) {
    for (key, fields) in newer {
        rows.entry(key.clone()).or_default().overwrite(fields);
    }
}

pub(crate) fn key_of(tags: &Tags) -> Vec<u8> {
    SeriesKey::new([tags.0.as_deref(), tags.1.as_deref()])
        .as_bytes()
        .to_vec()
}

/// Returns the paths of all regular files on the disk.
pub(crate) fn file_paths(disk: &FaultInjectionFileSystem) -> Vec<String> {
    disk.files()
        .into_iter()
        .map(|(path, _)| path.display().to_string())
        .collect()
}

/// Returns the contents of a file.
pub(crate) fn bytes(disk: &FaultInjectionFileSystem, meta: &FileMeta) -> Vec<u8> {
    (disk as &dyn FileSystem)
        .read(&Path::new(DIR).join(&meta.path))
        .unwrap()
}

/// Generates a small set of rows of one day, with every value type.
pub(crate) fn any_rows() -> impl Strategy<Value = Model> {
    (any::<u64>(), 1..300usize).prop_map(|(seed, rows)| random_rows(seed, rows, today()))
}

pub(crate) fn today() -> RangeInclusive<i64> {
    let start = i64::from(TODAY) * DAY;
    start..=start + DAY - 1
}
