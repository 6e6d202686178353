use arrow::array::{Array, AsArray};
use arrow::datatypes::{Int64Type, TimestampNanosecondType};
use model::TableSchema;
use model::schema::NewColumn;
use model::{ColumnId, ColumnType, DatabaseId, FieldColumn, SeriesKey, Values};
use proptest::prelude::*;

use super::*;
use crate::scan_request::{BatchIter, ScanRequest, TagFilter};

fn table() -> Arc<TableSchema> {
    let mut table = TableSchema::new(TableId(1), DatabaseId(1), "t".into());
    for (name, field) in [
        ("device_id", None),
        ("v", Some(ColumnType::I64)),
        ("w", Some(ColumnType::I64)),
    ] {
        table
            .add(
                &NewColumn {
                    name: name.into(),
                    field,
                },
                "device_id",
                10,
            )
            .unwrap();
    }
    Arc::new(table)
}

fn batch(device: &str, times: std::ops::Range<i64>) -> PointBatch {
    let table = table();
    let mut batch = PointBatch::new(table.id, table.version);
    batch.push_series(SeriesKey::new([Some(device)]).as_bytes());
    batch.times = times.collect();
    batch.row_series = vec![0; batch.times.len()].into();
    batch.columns.push(FieldColumn {
        id: ColumnId(1),
        values: Values::I64(batch.times.clone()),
        valid: None,
    });
    batch
}

fn request(batch_rows: usize) -> ScanRequest {
    ScanRequest::full_table(&table(), batch_rows)
}

fn count_rows(snapshot: &MemtableSnapshot) -> usize {
    let request = request(1000);
    snapshot[&TableId(1)]
        .sorted(&request)
        .read(&request)
        .map(|batch| batch.unwrap().num_rows())
        .sum()
}

#[test]
fn snapshot_is_immutable() {
    let mut memtable = Memtable::default();
    let mut snapshots = Vec::new();
    let mut rows = 0;
    // Sizes around the copy-on-write threshold and the chunk capacity.
    for n in [
        1,
        COPY_ON_WRITE_ROWS - 2,
        1,
        1,
        10,
        CHUNK_ROWS,
        3,
        2 * CHUNK_ROWS + 1,
    ] {
        memtable.insert(&[&batch(&format!("d{rows}"), rows as i64..(rows + n) as i64)]);
        rows += n;
        snapshots.push((memtable.snapshot(), rows));
    }
    for (snapshot, rows) in snapshots {
        assert_eq!(count_rows(&snapshot), rows);
    }
}

#[test]
fn bytes_and_rows_are_counted_until_their_table_is_dropped() {
    let mut memtable = Memtable::default();
    memtable.insert(&[&batch("d1", 0..100)]);
    let bytes = memtable.bytes();
    // Each row has a series id, a timestamp and one value.
    assert!(
        (100 * 20..100 * 20 + 2 * TABLE_OVERHEAD_BYTES).contains(&bytes),
        "{bytes}"
    );
    memtable.insert(&[&batch("d1", 100..200)]);
    assert_eq!((memtable.bytes(), memtable.rows()), (bytes + 100 * 20, 200));
    memtable.drop_table(TableId(1));
    assert_eq!((memtable.bytes(), memtable.rows()), (0, 0));
    memtable.insert(&[&batch("d1", 0..1)]);
    assert_eq!(count_rows(&memtable.snapshot()), 1);
}

#[test]
fn batches_inserted_together_share_existing_and_new_series() {
    let mut memtable = Memtable::default();
    memtable.insert(&[&batch("d3", 0..1), &batch("d70", 0..1)]);
    let batches: Vec<PointBatch> = (0..200)
        .map(|i| batch(&format!("d{}", i % 100), 0..2))
        .collect();
    memtable.insert(&batches.iter().collect::<Vec<_>>());
    assert_eq!(
        (
            memtable.tables[&TableId(1)].series,
            memtable.rows(),
            count_rows(&memtable.snapshot())
        ),
        (100, 402, 200)
    );
}

/// Returns one row with a value in each of `columns`.
fn row_with_columns(time: i64, columns: std::ops::Range<u16>) -> PointBatch {
    let column = |id| FieldColumn {
        id: ColumnId(id),
        values: Values::I64([time].into_iter().collect()),
        valid: None,
    };
    PointBatch {
        columns: columns.map(column).collect(),
        ..batch("d", time..time + 1)
    }
}

#[test]
fn wide_row_does_not_pad_neighbouring_rows() {
    let mut memtable = Memtable::default();
    let rows = CHUNK_ROWS as i64;
    memtable.insert(&[&batch("d", 0..rows - 1)]);
    memtable.insert(&[&row_with_columns(rows, 1..1_000)]);
    memtable.insert(&[&batch("d", rows + 1..3 * rows)]);
    assert!(memtable.bytes() < 1 << 20, "{} bytes", memtable.bytes());
    let last = memtable.snapshot()[&TableId(1)]
        .chunks
        .last()
        .unwrap()
        .clone();
    assert_eq!(
        (
            last.column_index(ColumnId(1)),
            last.column_index(ColumnId(2))
        ),
        (Some(0), None)
    );
}

#[test]
fn sparse_rows_do_not_allocate_every_field() {
    let mut memtable = Memtable::default();
    let field = |time: i64| 1 + (time % 900) as u16;
    (0..20_000)
        .for_each(|time| memtable.insert(&[&row_with_columns(time, field(time)..field(time) + 1)]));
    assert!(
        memtable.bytes() < 20_000 * 700,
        "{} bytes",
        memtable.bytes()
    );
    let request = request(1_000);
    let batches = memtable.snapshot()[&TableId(1)]
        .sorted(&request)
        .read(&request)
        .map(Result::unwrap);
    let w: Vec<i64> = batches
        .flat_map(|batch| {
            batch
                .column(3)
                .as_primitive::<Int64Type>()
                .iter()
                .flatten()
                .collect::<Vec<_>>()
        })
        .collect();
    assert_eq!(w, (1..20_000).step_by(900).collect::<Vec<_>>());
}

#[test]
fn rows_with_a_few_field_sets_share_a_chunk() {
    let mut memtable = Memtable::default();
    let first = |time: i64| 1 + 10 * (time % 10) as u16;
    (0..CHUNK_ROWS as i64).for_each(|time| {
        memtable.insert(&[&row_with_columns(time, first(time)..first(time) + 10)])
    });
    assert_eq!(memtable.snapshot()[&TableId(1)].chunks.len(), 1);
}

#[test]
fn absent_tags_do_not_inflate_batch_size() {
    let mut wide = TableSchema::clone(&table());
    for tag in 0..500 {
        wide.add(
            &NewColumn {
                name: format!("t{tag}").into(),
                field: None,
            },
            "device_id",
            1_000,
        )
        .unwrap();
    }

    let mut memtable = Memtable::default();
    let device = |id: usize| format!("a device with the long name {id:05}");
    (0..3_000).for_each(|id| memtable.insert(&[&batch(&device(id), 0..1)]));

    let request = ScanRequest::full_table(&Arc::new(wide), CHUNK_ROWS);
    let mut devices = 0;
    for batch in memtable.snapshot()[&TableId(1)]
        .sorted(&request)
        .read(&request)
        .map(Result::unwrap)
    {
        assert!(
            batch.get_array_memory_size() < 5 << 20,
            "{} bytes",
            batch.get_array_memory_size()
        );
        for name in batch.column(1).as_string_view() {
            assert_eq!(name, Some(&*device(devices)));
            devices += 1;
        }
    }
    assert_eq!(devices, 3_000);
}

#[test]
fn days_are_counted_and_series_are_in_key_order() {
    let mut memtable = Memtable::default();
    for device in ["b", "a\0", "a", "ab", ""] {
        memtable.insert(&[&batch(device, -1..2)]);
    }
    let snapshot = memtable.snapshot();
    assert_eq!(
        snapshot[&TableId(1)].rows_per_day(),
        [(-1, 5), (0, 10)].into()
    );
    let request = request(4);
    let devices: Vec<String> = snapshot[&TableId(1)]
        .sorted(&request)
        .read(&request)
        .flat_map(|batch| {
            let batch = batch.unwrap();
            let column = batch.column(1).as_string_view();
            column
                .iter()
                .map(|d| d.unwrap().to_owned())
                .collect::<Vec<_>>()
        })
        .collect();
    let expected: Vec<&str> = ["", "a", "a\0", "ab", "b"]
        .into_iter()
        .flat_map(|d| [d; 3])
        .collect();
    assert_eq!(devices, expected);
}

/// Device, timestamp and fields.
type Row = (String, i64, [Option<i64>; 2]);

fn read(batches: BatchIter) -> Vec<Row> {
    let mut rows = Vec::new();
    for batch in batches {
        let batch = batch.unwrap();
        let times = batch.column(0).as_primitive::<TimestampNanosecondType>();
        let devices = batch.column(1).as_string_view();
        let fields = [2, 3].map(|column| batch.column(column).as_primitive::<Int64Type>());
        let row = |row| {
            (
                devices.value(row).to_owned(),
                times.value(row),
                fields.map(|f| f.is_valid(row).then(|| f.value(row))),
            )
        };
        rows.extend((0..batch.num_rows()).map(row));
    }
    rows
}

fn device_filter(count: usize) -> TagFilter {
    TagFilter {
        column: ColumnId(0),
        values: (0..count)
            .map(|device| Some(format!("d{device}")))
            .collect(),
    }
}

#[test]
fn few_series_fast_path_matches_the_general_path() {
    let mut memtable = Memtable::default();
    for round in 0..700 {
        for i in (0..9usize).filter(|&i| (round + i) % 4 > 0) {
            // Some rows arrive out of order, and some are duplicates.
            let start = (round * 7 % 500 + i) as i64;
            memtable.insert(&[&batch(
                &format!("d{i}"),
                start..start + 1 + (round % 5) as i64,
            )]);
        }
    }

    let snapshot = memtable.snapshot();
    let read = |request: &ScanRequest| read(snapshot[&TableId(1)].sorted(request).read(request));
    let everything = read(&request(1000));

    for count in 0..=9 {
        for times in [i64::MIN..=i64::MAX, 100..=300, 900..=999] {
            let filter = device_filter(count);
            let filtered = ScanRequest {
                tags: vec![filter.clone()],
                times: times.clone(),
                ..request(1000)
            };

            let is_match =
                |row: &&Row| filter.values.contains(&Some(row.0.clone())) && times.contains(&row.1);
            let expected = everything.iter().filter(is_match);
            assert_eq!(
                read(&filtered),
                expected.cloned().collect::<Vec<_>>(),
                "{count} devices at {times:?}"
            );
        }
    }
}

proptest! {
    #[test]
    fn window_size_does_not_change_the_rows(
        writes in prop::collection::vec((0..6u8, 0..300i64, prop_oneof![1..9i64, 500..700i64], 1..=2u16), 1..12),
        batch_rows in 1..200usize,
        window_rows in 0..2_000usize,
    ) {
        let mut memtable = Memtable::default();
        // Holding snapshots makes the writer start a new chunk whenever the last one is large.
        let mut snapshots = vec![memtable.snapshot()];
        for (i, (device, start, rows, field)) in (0i64..).zip(writes) {
            let mut batch = batch(&format!("d{device}"), start..start + rows);
            let values = Values::I64((0..rows).map(|row| 1_000 * i + row).collect());
            batch.columns = vec![FieldColumn { id: ColumnId(field), values, valid: None }];
            memtable.insert(&[&batch]);
            snapshots.push(memtable.snapshot());
        }
        let snapshot = memtable.snapshot();
        let request = request(batch_rows);
        let sorted = || snapshot[&TableId(1)].sorted(&request);
        prop_assert_eq!(read(sorted().read_in_windows(&request, window_rows)), read(sorted().read(&request)));
    }

    #[test]
    fn last_rows_match_the_last_rows_of_a_sorted_scan(
        writes in prop::collection::vec((0..6u8, 0..8i64, prop_oneof![1..9i64, 500..700i64], 1..=2u16), 1..12),
        device_count in prop::option::of(0..=6usize),
        start in prop::option::of(0..8i64),
    ) {
        let mut memtable = Memtable::default();
        // Holding snapshots makes the writer start a new chunk whenever the last one is large.
        let mut snapshots = vec![memtable.snapshot()];
        for (i, (device, end, rows, field)) in (0i64..).zip(writes) {
            let mut batch = batch(&format!("d{device}"), 100 * end - rows..100 * end);
            batch.columns = vec![FieldColumn { id: ColumnId(field), values: Values::I64(vec![i; rows as usize].into()), valid: None }];
            memtable.insert(&[&batch]);
            snapshots.push(memtable.snapshot());
        }
        let snapshot = memtable.snapshot();
        let table = &snapshot[&TableId(1)];
        let start = start.map_or(i64::MIN, |start| 100 * start - 1);
        let request = ScanRequest { tags: device_count.map(device_filter).into_iter().collect(), times: start..=i64::MAX, ..request(1000) };
        let mut expected = read(table.sorted(&request).read(&request));
        expected.reverse();
        expected.dedup_by(|a, b| a.0 == b.0);
        expected.reverse();
        let from_start = ScanRequest { times: start..=start, ..request.clone() };
        prop_assert_eq!(read(table.last_rows(&from_start).read(&request)), expected);
    }
}
