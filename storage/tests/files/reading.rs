//! Files return the rows that were written, with and without pruning, and are readable by a stock
//! Parquet reader.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch, TimestampMicrosecondArray};
use arrow::compute::cast;
use arrow::datatypes::{DataType, TimeUnit};
use bytes::Bytes;
use model::schema::NewColumn;
use model::{ColumnId, ColumnType, ReplicaId, ShardId, TableSchema};
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use parquet::basic::{Compression, ConvertedType, Encoding};
use parquet::file::metadata::SortingColumn;
use proptest::prelude::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use storage::file_meta::FileMeta;
use storage::fs::{FaultInjectionFileSystem, FileSystem, LocalFileSystem};
use storage::scan::{ScanColumn, ScanRequest, TagFilter, arrow_schema};
use storage::sst::{EncodingProfile, ParquetFiles, inspect};
use storage::{Error, Result, Shard, ShardOptions};

use crate::files::support::*;

#[test]
fn stock_reader_sees_the_declared_names_types_order_and_rows() {
    for profile in [EncodingProfile::Fast, EncodingProfile::Compact] {
        let disk = FaultInjectionFileSystem::new(1);
        let rows = random_rows(5, 2_000, today());
        // The Python tests read packed floats with another implementation.
        let files = ParquetFiles::new(Arc::new(disk.clone()), DIR.into(), ReplicaId(7));
        let meta = write(&files, &rows, Some(TODAY), profile).unwrap();
        let builder =
            ParquetRecordBatchReaderBuilder::try_new(Bytes::from(bytes(&disk, &meta))).unwrap();

        let types: Vec<(String, DataType)> = builder
            .schema()
            .fields()
            .iter()
            .map(|f| (f.name().clone(), f.data_type().clone()))
            .collect();
        let expected = [
            ("time", DataType::Timestamp(TimeUnit::Nanosecond, None)),
            ("device_id", DataType::Utf8),
            ("region", DataType::Utf8),
            ("celsius", DataType::Float64),
            ("steps", DataType::Int64),
            ("total", DataType::UInt64),
            ("on", DataType::Boolean),
            ("note", DataType::Utf8),
        ];
        assert_eq!(types, expected.map(|(name, kind)| (name.to_owned(), kind)));

        let group = builder.metadata().row_group(0);
        let sorting: Vec<(i32, bool, bool)> = group
            .sorting_columns()
            .unwrap()
            .iter()
            .map(
                |SortingColumn {
                     column_idx,
                     descending,
                     nulls_first,
                 }| (*column_idx, *descending, *nulls_first),
            )
            .collect();
        assert_eq!(
            sorting,
            [(1, false, true), (2, false, true), (0, false, true)]
        );

        assert_eq!(
            builder
                .metadata()
                .file_metadata()
                .schema_descr()
                .column(1)
                .converted_type(),
            ConvertedType::UTF8
        );
        assert!(
            group
                .columns()
                .iter()
                .all(|c| c.statistics().is_some() && c.offset_index_offset().is_some())
        );

        // Read with the file's own types, then cast to alluvium's.
        let ours = arrow_schema(&table());
        let batches = builder.build().unwrap().map(|batch| {
            let batch = batch.unwrap();
            let columns = batch
                .columns()
                .iter()
                .zip(ours.fields())
                .map(|(c, f)| cast(c, f.data_type()).unwrap());
            RecordBatch::try_new(ours.clone(), columns.collect()).unwrap()
        });
        assert_eq!(rows_of(&batches.collect::<Vec<_>>()), rows);
    }
}

#[test]
fn manifest_entry_describes_the_file() {
    let disk = FaultInjectionFileSystem::new(1);
    let rows = random_rows(6, 500, today());
    let files = files_on(&disk);
    let meta = write(&files, &rows, Some(TODAY), EncodingProfile::Fast).unwrap();
    assert_eq!(meta.rows, rows.len() as u64);
    assert_eq!(meta.bytes, bytes(&disk, &meta).len() as u64);
    assert_eq!(meta.min_time, rows.keys().map(|k| k.1).min().unwrap());
    assert_eq!(meta.max_time, rows.keys().map(|k| k.1).max().unwrap());
    assert_eq!(meta.min_key, key_of(&rows.first_key_value().unwrap().0.0));
    assert_eq!(meta.max_key, key_of(&rows.last_key_value().unwrap().0.0));
    assert!(
        meta.path
            .starts_with("parquet/default/phone%2F%CE%B1/day=2026-11-23/0-0-9-"),
        "{}",
        meta.path
    );
    assert_eq!(files.list().unwrap(), std::slice::from_ref(&meta.path));
    assert_eq!(files.verify(&meta).map_err(|e| e.to_string()), Ok(()));
}

#[test]
fn late_file_records_its_days() {
    let disk = FaultInjectionFileSystem::new(1);
    let mut rows = random_rows(1, 50, 0..=DAY - 1);
    rows.extend(random_rows(2, 50, -3 * DAY..=-2 * DAY - 1));
    let meta = write(&files_on(&disk), &rows, None, EncodingProfile::Fast).unwrap();
    assert_eq!((meta.day, &*meta.days()), (None, &[-3, 0][..]));
    assert!(meta.path.contains("/late/"), "{}", meta.path);
}

#[test]
fn inspect_reports_columns_and_checksum() {
    let disk = FaultInjectionFileSystem::new(1);
    let rows = random_rows(6, 500, today());
    let meta = write(
        &files_on(&disk),
        &rows,
        Some(TODAY),
        EncodingProfile::Compact,
    )
    .unwrap();

    let report = inspect(&disk, &std::path::Path::new(DIR).join(&meta.path)).unwrap();
    assert_eq!(
        (report.rows, report.bytes, report.checksum),
        (meta.rows, meta.bytes, meta.checksum)
    );
    assert_eq!(report.times, Some((meta.min_time, meta.max_time)));
    assert_eq!(report.manifest_entry, None);

    let names: Vec<&str> = report.columns.iter().map(|c| c.name.as_str()).collect();
    assert_eq!(
        names,
        [
            "time",
            "device_id",
            "region",
            "celsius",
            "steps",
            "total",
            "on",
            "note",
            "celsius\texceptions"
        ]
    );
    assert_eq!(
        2 * report.rows - report.columns[3].nulls - report.columns[8].nulls,
        rows.values().filter(|f| f.celsius.is_some()).count() as u64
    );

    let notes: std::collections::HashMap<_, _> = report.key_values.into_iter().collect();
    assert_eq!(
        (
            notes["alluvium.database"].as_str(),
            notes["alluvium.table"].as_str()
        ),
        ("default", "phone/α")
    );
}

#[test]
fn inspect_respects_the_time_unit_of_a_foreign_file() {
    let disk = FaultInjectionFileSystem::new(1);
    let path = std::path::Path::new("others.parquet");
    let times: ArrayRef = Arc::new(TimestampMicrosecondArray::from(vec![1_500_000, -7]));
    let batch = RecordBatch::try_from_iter([("time", times)]).unwrap();
    let mut written = Vec::new();
    let mut writer = ArrowWriter::try_new(&mut written, batch.schema(), None).unwrap();
    writer.write(&batch).unwrap();
    writer.close().unwrap();
    disk.create(path).unwrap();
    disk.set_bytes(path, written);
    let report = inspect(&disk, path).unwrap();
    assert_eq!(
        (report.pages, report.times),
        (None, Some((-7_000, 1_500_000_000)))
    );
    assert_eq!(report.columns[0].kind, "TIMESTAMP(MICROS)");
}

fn scan(
    files: &storage::sst::ParquetFiles,
    meta: &FileMeta,
    request: &ScanRequest,
) -> Vec<RecordBatch> {
    files
        .open(meta)
        .unwrap()
        .scan(request)
        .unwrap()
        .collect::<Result<Vec<_>>>()
        .unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn file_round_trips_its_rows(rows in any_rows(), high_compression: bool) {
        let disk = FaultInjectionFileSystem::new(1);
        let files = files_on(&disk);
        let profile = if high_compression { EncodingProfile::Compact } else { EncodingProfile::Fast };
        let meta = write(&files, &rows, Some(TODAY), profile).unwrap();
        prop_assert_eq!(read(&files, &meta).unwrap(), rows);
    }

    #[test]
    fn filtered_scan_equals_the_filtered_rows(
        seed: u64,
        from in 0..60i64,
        len in 0..60i64,
        devices in prop::option::of(prop::collection::vec(prop::option::of(0..25u32), 0..3)),
        region in prop::option::of(prop::option::of("eu|us|xx")),
    ) {
        let rows = random_rows(seed, 400, today());
        let disk = FaultInjectionFileSystem::new(1);
        let files = files_on(&disk);
        let meta = write(&files, &rows, Some(TODAY), EncodingProfile::Fast).unwrap();
        let start = today().start() + from * (DAY / 60);
        let mut request = ScanRequest { times: start..=start + len * (DAY / 60), ..full_scan() };
        let devices: Option<Vec<Option<String>>> =
            devices.map(|d| d.into_iter().map(|d| d.map(|d| format!("device-{d:03}"))).collect());
        if let Some(values) = &devices {
            request.tags.push(TagFilter { column: ColumnId(0), values: values.clone() });
        }
        if let Some(value) = &region {
            request.tags.push(TagFilter { column: table().column("region").unwrap().id, values: vec![value.clone()] });
        }
        let mut expected = rows;
        expected.retain(|((device, area), time), _| {
            request.times.contains(time)
                && devices.as_ref().is_none_or(|d| d.contains(device))
                && region.as_ref().is_none_or(|r| r == area)
        });
        prop_assert_eq!(rows_of(&scan(&files, &meta, &request)), expected);
    }
}

#[test]
fn many_row_groups_are_pruned_without_losing_a_row() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let mut rows = Model::new();
    for device in 0..300 {
        for i in 0..1_000 {
            let key = (
                (Some(format!("device-{device:03}")), Some("eu".to_owned())),
                today().start() + i * 80_000_000_000,
            );
            rows.insert(
                key,
                Fields {
                    steps: Some(device * 1_000 + i),
                    ..Fields::default()
                },
            );
        }
    }

    for profile in [EncodingProfile::Fast, EncodingProfile::Compact] {
        let meta = write(&files, &rows, Some(TODAY), profile).unwrap();
        let report = inspect(&disk, &std::path::Path::new(DIR).join(&meta.path)).unwrap();
        assert_eq!(report.row_groups, 3);

        let values = vec![Some("device-170".to_owned()), Some("device-299".to_owned())];
        let tags = vec![TagFilter {
            column: ColumnId(0),
            values: values.clone(),
        }];
        let request = ScanRequest {
            times: today().start() + 5 * 80_000_000_000..=today().start() + 900 * 80_000_000_000,
            tags,
            ..full_scan()
        };

        let before = disk.io_count();
        let actual = rows_of(&scan(&files, &meta, &request));
        // Of about 8 columns x 20 pages, only the pages of two devices are read.
        assert!(
            disk.io_count() - before < 60,
            "{} reads",
            disk.io_count() - before
        );

        let mut expected = rows.clone();
        expected.retain(|((device, _), time), _| {
            request.times.contains(time) && values.contains(device)
        });
        assert_eq!(actual.len(), 2 * 896);
        assert_eq!(actual, expected);
    }
}

#[test]
fn a_few_large_strings_neither_shrink_other_batches_nor_inflate_the_footer() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let row = |i: i64| {
        // U+007F has no successor of the same encoded length, so statistics cannot truncate the
        // large values.
        let note = if (30_000..30_020).contains(&i) {
            "\u{7f}".repeat(1 << 20) + &i.to_string()
        } else {
            format!("no short note, {i}")
        };
        (
            (
                (Some(format!("device-{}", i / 20_000)), None),
                today().start() + i,
            ),
            Fields {
                note: Some(note),
                ..Fields::default()
            },
        )
    };

    let rows: Model = (0..140_000).map(row).collect();
    for profile in [EncodingProfile::Fast, EncodingProfile::Compact] {
        let meta = write(&files, &rows, Some(TODAY), profile).unwrap();
        assert!(
            meta.tail_bytes < 3 << 20,
            "a tail of {} bytes",
            meta.tail_bytes
        );

        let batches = scan(&files, &meta, &full_scan());
        assert!(batches.len() < 300, "{} batches", batches.len());
        assert!(
            batches
                .iter()
                .all(|batch| batch.column(7).as_string_view().total_buffer_bytes_used() < 6 << 20)
        );
        assert!(rows_of(&batches) == rows);

        let tags = vec![TagFilter {
            column: ColumnId(0),
            values: vec![Some("device-1".to_owned()), Some("device-6".to_owned())],
        }];
        let filtered = ScanRequest {
            times: today().start() + 30_010..=today().start() + 135_000,
            tags,
            ..full_scan()
        };
        let expected: Model = (30_010..40_000).chain(120_000..=135_000).map(row).collect();
        assert!(rows_of(&scan(&files, &meta, &filtered)) == expected);
    }
}

/// The Parquet library reads the tag column of all rows when it opens a scan that filters on that
/// tag.
#[test]
fn cancelled_scan_reads_no_more_pages() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let meta = write(
        &files,
        &random_rows(3, 2_500, today()),
        Some(TODAY),
        EncodingProfile::Fast,
    )
    .unwrap();
    let file = files.open(&meta).unwrap();
    let in_europe = TagFilter {
        column: table().column("region").unwrap().id,
        values: vec![Some("eu".to_owned())],
    };
    for tags in [vec![in_europe], Vec::new()] {
        let request = ScanRequest {
            tags,
            ..full_scan()
        };
        let read = || {
            file.scan(&request)
                .and_then(|rows| rows.collect::<Result<Vec<_>>>())
        };
        let before = disk.io_count();
        assert!(!read().unwrap().is_empty());
        let ios_after_scan = disk.io_count();
        assert!(ios_after_scan > before);
        request.cancelled.store(true, Ordering::Relaxed);
        assert!(matches!(read(), Err(Error::Closed { .. })));
        assert_eq!(disk.io_count(), ios_after_scan);
    }
}

#[test]
fn column_missing_from_the_file_is_null_and_filters_like_an_absent_tag() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let rows = random_rows(3, 100, today());
    let meta = write(&files, &rows, Some(TODAY), EncodingProfile::Fast).unwrap();

    let mut newer: TableSchema = (*table()).clone();
    newer
        .add(
            &NewColumn {
                name: "model".into(),
                field: None,
            },
            "device_id",
            100,
        )
        .unwrap();
    newer
        .add(
            &NewColumn {
                name: "humidity".into(),
                field: Some(ColumnType::F64),
            },
            "device_id",
            100,
        )
        .unwrap();

    let model = newer.column("model").unwrap().id;
    let humidity = newer.column("humidity").unwrap().id;
    let request = |values: Vec<Option<String>>| ScanRequest {
        table: Arc::new(newer.clone()),
        projection: vec![
            ScanColumn::Column(humidity),
            ScanColumn::Column(model),
            ScanColumn::Time,
        ],
        tags: vec![TagFilter {
            column: model,
            values,
        }],
        ..full_scan()
    };

    let absent = scan(&files, &meta, &request(vec![None]));
    assert_eq!(
        absent.iter().map(RecordBatch::num_rows).sum::<usize>(),
        rows.len()
    );
    for batch in &absent {
        assert_eq!(
            batch
                .schema()
                .fields()
                .iter()
                .map(|f| f.name().as_str())
                .collect::<Vec<_>>(),
            ["humidity", "model", "time"]
        );
        assert_eq!(batch.column(0).null_count(), batch.num_rows());
        assert_eq!(
            batch.column(1).as_string_view().null_count(),
            batch.num_rows()
        );
    }

    assert!(scan(&files, &meta, &request(vec![Some("x".to_owned())])).is_empty());
}

#[test]
fn empty_projection_still_counts_rows() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let rows = random_rows(3, 2_500, today());
    let meta = write(&files, &rows, Some(TODAY), EncodingProfile::Fast).unwrap();
    let request = ScanRequest {
        projection: Vec::new(),
        ..full_scan()
    };
    assert_eq!(
        scan(&files, &meta, &request)
            .iter()
            .map(RecordBatch::num_rows)
            .sum::<usize>(),
        rows.len()
    );
}

#[test]
fn compacted_file_is_smaller_and_uses_data_dependent_encodings() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let mut rows = Model::new();
    for i in 0..5_000i64 {
        let fields = Fields {
            steps: Some(i * 7),
            celsius: Some(f64::from(i as i32 % 300) / 10.0),
            ..Fields::default()
        };
        rows.insert(((Some("a".to_owned()), None), today().start() + i), fields);
    }

    let flushed = write(&files, &rows, Some(TODAY), EncodingProfile::Fast).unwrap();
    let compacted = write(&files, &rows, Some(TODAY), EncodingProfile::Compact).unwrap();
    assert!(
        compacted.bytes < flushed.bytes,
        "{} of {}",
        compacted.bytes,
        flushed.bytes
    );

    let encodings = |meta: &FileMeta, column: usize| {
        let builder =
            ParquetRecordBatchReaderBuilder::try_new(Bytes::from(bytes(&disk, meta))).unwrap();
        builder
            .metadata()
            .row_group(0)
            .column(column)
            .encodings()
            .collect::<Vec<_>>()
    };
    assert!(encodings(&flushed, 3).contains(&Encoding::DELTA_BINARY_PACKED));
    assert!(
        !encodings(&compacted, 3).contains(&Encoding::PLAIN)
            || encodings(&compacted, 3).contains(&Encoding::RLE_DICTIONARY)
    );
    assert!(encodings(&compacted, 4).contains(&Encoding::DELTA_BINARY_PACKED));
}

#[test]
fn compaction_keeps_zstd_only_where_it_saves_space_or_the_sample_is_empty() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let mut rng = SmallRng::seed_from_u64(1);
    let mut rows = Model::new();
    for i in 0..5_000i64 {
        let fields = Fields {
            steps: Some(rng.random_range(0..1 << 20)),
            // Only entropy coding shrinks random letters.
            note: Some(random_text(i as u64, 20)),
            ..Fields::default()
        };
        rows.insert(((Some("a".to_owned()), None), today().start() + i), fields);
    }

    let meta = write(&files, &rows, Some(TODAY), EncodingProfile::Compact).unwrap();
    assert!(read(&files, &meta).unwrap() == rows);
    let file = ParquetRecordBatchReaderBuilder::try_new(Bytes::from(bytes(&disk, &meta))).unwrap();
    let chunks = file.metadata().row_group(0).columns();
    let [steps, total, note] = [4, 5, 7].map(|leaf| chunks[leaf].compression());
    assert_eq!(steps, Compression::LZ4_RAW);
    assert!(matches!(total, Compression::ZSTD(_)), "{total}");
    assert!(matches!(note, Compression::ZSTD(_)), "{note}");
}

#[test]
fn text_is_read_whether_or_not_it_outgrows_its_dictionary() {
    for later_bytes in [20, 2_000] {
        let disk = FaultInjectionFileSystem::new(1);
        let files = files_on(&disk);
        let mut rng = SmallRng::seed_from_u64(1);
        let mut rows = Model::new();
        for i in 0..20_000u64 {
            let note = match i {
                ..17_000 => random_text(rng.random_range(0..4), 20),
                _ => random_text(i / 2, later_bytes),
            };
            let fields = Fields {
                steps: Some(1),
                note: rng.random_bool(0.8).then_some(note),
                ..Fields::default()
            };
            let time = today().start() + i as i64;
            rows.insert(((Some("a".to_owned()), None), time), fields);
        }

        let meta = write(&files, &rows, Some(TODAY), EncodingProfile::Compact).unwrap();
        assert!(read(&files, &meta).unwrap() == rows);
        let file = ParquetRecordBatchReaderBuilder::try_new(Bytes::from(bytes(&disk, &meta)));
        let metadata = file.unwrap().metadata().clone();
        let encodings = metadata.row_group(0).column(7).page_encoding_stats_mask();
        assert!(encodings.unwrap().is_set(Encoding::RLE_DICTIONARY));
        assert_eq!(encodings.unwrap().is_set(Encoding::PLAIN), later_bytes > 20);
    }
}

#[test]
fn opening_a_shard_removes_empty_day_directories() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(LocalFileSystem);
    let files = ParquetFiles::new(disk.clone(), dir.path().to_owned(), ReplicaId(1));
    let meta = write(
        &files,
        &random_rows(1, 5, today()),
        Some(TODAY),
        EncodingProfile::Fast,
    )
    .unwrap();

    let day = dir.path().join(&meta.path).parent().unwrap().to_owned();
    let empty_dirs = [
        day.with_file_name("day=2026-11-22"),
        dir.path().join("parquet/gone/table/late"),
    ];
    empty_dirs
        .iter()
        .for_each(|empty_dir| std::fs::create_dir_all(empty_dir).unwrap());

    let options = ShardOptions {
        fs: disk,
        dir: dir.path().to_owned(),
        shard: ShardId(1),
        replica: ReplicaId(1),
        memory: storage::ShardMemory::with_last_cache(1 << 20),
        compaction_budget: Default::default(),
        tier: None,
    };
    Shard::open(options).unwrap();

    assert_eq!(
        LocalFileSystem.list(&dir.path().join("parquet")).unwrap(),
        [dir.path().join("parquet/default")]
    );
    assert_eq!(LocalFileSystem.list(day.parent().unwrap()).unwrap(), [day]);
    assert_eq!(files.list().unwrap(), [meta.path]);
}
