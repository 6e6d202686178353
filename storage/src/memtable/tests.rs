use arrow::array::{Array, AsArray};
use arrow::datatypes::{Int64Type, TimestampNanosecondType};
use model::TableSchema;
use model::schema::NewColumn;
use model::{ColumnId, ColumnType, DatabaseId, FieldColumn, SeriesKey, Values};
use proptest::prelude::*;

use super::*;
use crate::scan::{Rows, ScanRequest, TagFilter};

fn table() -> Arc<TableSchema> {
    let mut table = TableSchema::new(TableId(1), DatabaseId(1), "t".into());
    for (name, field) in [("device_id", None), ("v", Some(ColumnType::I64)), ("w", Some(ColumnType::I64))] {
        table.add(&NewColumn { name: name.into(), field }, "device_id", 10).unwrap();
    }
    Arc::new(table)
}

fn batch(device: &str, times: std::ops::Range<i64>) -> PointBatch {
    let table = table();
    let mut batch = PointBatch::new(table.id, table.version);
    batch.push_series(SeriesKey::new([Some(device)]).as_bytes());
    batch.times = times.collect();
    batch.row_series = vec![0; batch.times.len()].into();
    batch.columns.push(FieldColumn { id: ColumnId(1), values: Values::I64(batch.times.clone()), valid: None });
    batch
}

fn request(batch_rows: usize) -> ScanRequest {
    ScanRequest::whole(&table(), batch_rows)
}

fn rows_of(captured: &Captured) -> usize {
    let request = request(1000);
    captured[&TableId(1)].sorted(&request).read(&request).map(|batch| batch.unwrap().num_rows()).sum()
}

#[test]
fn what_a_reader_captured_never_changes() {
    let mut memtable = Memtable::default();
    let mut captures = Vec::new();
    let mut rows = 0;
    // Around the sizes at which a held chunk is copied, left, and full.
    for n in [1, COPY_ROWS - 2, 1, 1, 10, CHUNK_ROWS, 3, 2 * CHUNK_ROWS + 1] {
        memtable.insert(&[&batch(&format!("d{rows}"), rows as i64..(rows + n) as i64)]);
        rows += n;
        captures.push((memtable.capture(), rows));
    }
    for (captured, rows) in captures {
        assert_eq!(rows_of(&captured), rows);
    }
}

#[test]
fn bytes_and_rows_are_counted_until_their_table_is_dropped() {
    let mut memtable = Memtable::default();
    memtable.insert(&[&batch("d1", 0..100)]);
    let bytes = memtable.bytes();
    // Series number, time and one value.
    assert!((100 * 20..100 * 20 + 2 * TABLE_BYTES).contains(&bytes), "{bytes}");
    memtable.insert(&[&batch("d1", 100..200)]);
    assert_eq!((memtable.bytes(), memtable.rows()), (bytes + 100 * 20, 200));
    memtable.drop_table(TableId(1));
    assert_eq!((memtable.bytes(), memtable.rows()), (0, 0));
    memtable.insert(&[&batch("d1", 0..1)]);
    assert_eq!(rows_of(&memtable.capture()), 1);
}

#[test]
fn batches_that_come_together_share_the_series_that_are_known_and_those_that_are_new() {
    let mut memtable = Memtable::default();
    memtable.insert(&[&batch("d3", 0..1), &batch("d70", 0..1)]);
    let batches: Vec<PointBatch> = (0..200).map(|i| batch(&format!("d{}", i % 100), 0..2)).collect();
    memtable.insert(&batches.iter().collect::<Vec<_>>());
    assert_eq!((memtable.tables[&TableId(1)].series, memtable.rows(), rows_of(&memtable.capture())), (100, 402, 200));
}

/// One row with a value in each of these columns.
fn row_of(time: i64, columns: std::ops::Range<u16>) -> PointBatch {
    let column = |id| FieldColumn { id: ColumnId(id), values: Values::I64([time].into_iter().collect()), valid: None };
    PointBatch { columns: columns.map(column).collect(), ..batch("d", time..time + 1) }
}

#[test]
fn a_wide_row_takes_no_room_in_the_rows_before_it_and_after_it() {
    let mut memtable = Memtable::default();
    let rows = CHUNK_ROWS as i64;
    memtable.insert(&[&batch("d", 0..rows - 1)]);
    memtable.insert(&[&row_of(rows, 1..1_000)]);
    memtable.insert(&[&batch("d", rows + 1..3 * rows)]);
    assert!(memtable.bytes() < 1 << 20, "{} bytes", memtable.bytes());
    let last = memtable.capture()[&TableId(1)].chunks.last().unwrap().clone();
    assert_eq!((last.place_of(ColumnId(1)), last.place_of(ColumnId(2))), (Some(0), None));
}

#[test]
fn rows_that_each_have_another_field_take_no_room_for_all_fields() {
    let mut memtable = Memtable::default();
    let field = |time: i64| 1 + (time % 900) as u16;
    (0..20_000).for_each(|time| memtable.insert(&[&row_of(time, field(time)..field(time) + 1)]));
    assert!(memtable.bytes() < 20_000 * 700, "{} bytes", memtable.bytes());
    let request = request(1_000);
    let batches = memtable.capture()[&TableId(1)].sorted(&request).read(&request).map(Result::unwrap);
    let w: Vec<i64> = batches.flat_map(|batch| batch.column(3).as_primitive::<Int64Type>().iter().flatten().collect::<Vec<_>>()).collect();
    assert_eq!(w, (1..20_000).step_by(900).collect::<Vec<_>>());
}

#[test]
fn rows_of_a_few_kinds_share_their_chunks() {
    let mut memtable = Memtable::default();
    let first = |time: i64| 1 + 10 * (time % 10) as u16;
    (0..CHUNK_ROWS as i64).for_each(|time| memtable.insert(&[&row_of(time, first(time)..first(time) + 10)]));
    assert_eq!(memtable.capture()[&TableId(1)].chunks.len(), 1);
}

#[test]
fn tags_that_many_series_lack_take_room_in_one_batch_only() {
    let mut wide = TableSchema::clone(&table());
    for tag in 0..500 {
        wide.add(&NewColumn { name: format!("t{tag}").into(), field: None }, "device_id", 1_000).unwrap();
    }
    let mut memtable = Memtable::default();
    let device = |number: usize| format!("a device with the long name {number:05}");
    (0..3_000).for_each(|number| memtable.insert(&[&batch(&device(number), 0..1)]));
    let request = ScanRequest::whole(&Arc::new(wide), CHUNK_ROWS);
    let mut devices = 0;
    for batch in memtable.capture()[&TableId(1)].sorted(&request).read(&request).map(Result::unwrap) {
        assert!(batch.get_array_memory_size() < 5 << 20, "{} bytes", batch.get_array_memory_size());
        for name in batch.column(1).as_string_view() {
            assert_eq!(name, Some(&*device(devices)));
            devices += 1;
        }
    }
    assert_eq!(devices, 3_000);
}

#[test]
fn days_are_counted_and_series_come_in_order_of_key() {
    let mut memtable = Memtable::default();
    for device in ["b", "a\0", "a", "ab", ""] {
        memtable.insert(&[&batch(device, -1..2)]);
    }
    let captured = memtable.capture();
    assert_eq!(captured[&TableId(1)].days(), [(-1, 5), (0, 10)].into());
    let request = request(4);
    let devices: Vec<String> = captured[&TableId(1)]
        .sorted(&request)
        .read(&request)
        .flat_map(|batch| {
            let batch = batch.unwrap();
            let column = batch.column(1).as_string_view();
            column.iter().map(|d| d.unwrap().to_owned()).collect::<Vec<_>>()
        })
        .collect();
    let expected: Vec<&str> = ["", "a", "a\0", "ab", "b"].into_iter().flat_map(|d| [d; 3]).collect();
    assert_eq!(devices, expected);
}

/// Device, time and fields.
type Row = (String, i64, [Option<i64>; 2]);

fn read(batches: Rows) -> Vec<Row> {
    let mut rows = Vec::new();
    for batch in batches {
        let batch = batch.unwrap();
        let (times, devices) = (batch.column(0).as_primitive::<TimestampNanosecondType>(), batch.column(1).as_string_view());
        let fields = [2, 3].map(|column| batch.column(column).as_primitive::<Int64Type>());
        let row = |row| (devices.value(row).to_owned(), times.value(row), fields.map(|f| f.is_valid(row).then(|| f.value(row))));
        rows.extend((0..batch.num_rows()).map(row));
    }
    rows
}

fn of_devices(count: usize) -> TagFilter {
    TagFilter { column: ColumnId(0), values: (0..count).map(|device| Some(format!("d{device}"))).collect() }
}

#[test]
fn a_few_series_are_found_as_many_are() {
    let mut memtable = Memtable::default();
    for round in 0..700 {
        for i in (0..9usize).filter(|&i| (round + i) % 4 > 0) {
            // Now and then late, and now and then twice.
            let start = (round * 7 % 500 + i) as i64;
            memtable.insert(&[&batch(&format!("d{i}"), start..start + 1 + (round % 5) as i64)]);
        }
    }
    let captured = memtable.capture();
    let read = |request: &ScanRequest| read(captured[&TableId(1)].sorted(request).read(request));
    let everything = read(&request(1000));
    for count in 0..=9 {
        for times in [i64::MIN..=i64::MAX, 100..=300, 900..=999] {
            let few = of_devices(count);
            let some = ScanRequest { tags: vec![few.clone()], times: times.clone(), ..request(1000) };
            let is_wanted = |row: &&Row| few.values.contains(&Some(row.0.clone())) && times.contains(&row.1);
            let expected = everything.iter().filter(is_wanted);
            assert_eq!(read(&some), expected.cloned().collect::<Vec<_>>(), "{count} devices at {times:?}");
        }
    }
}

proptest! {
    #[test]
    fn newest_rows_are_the_last_ones_of_all_rows_in_order(
        writes in prop::collection::vec((0..6u8, 0..8i64, prop_oneof![1..9i64, 500..700i64], 1..=2u16), 1..12),
        wanted in prop::option::of(0..=6usize),
        start in prop::option::of(0..8i64),
    ) {
        let mut memtable = Memtable::default();
        // The writer begins a new chunk where a reader holds a large one.
        let mut held = vec![memtable.capture()];
        for (i, (device, end, rows, field)) in (0i64..).zip(writes) {
            let mut batch = batch(&format!("d{device}"), 100 * end - rows..100 * end);
            batch.columns = vec![FieldColumn { id: ColumnId(field), values: Values::I64(vec![i; rows as usize].into()), valid: None }];
            memtable.insert(&[&batch]);
            held.push(memtable.capture());
        }
        let captured = memtable.capture();
        let table = &captured[&TableId(1)];
        let start = start.map_or(i64::MIN, |start| 100 * start - 1);
        let request = ScanRequest { tags: wanted.map(of_devices).into_iter().collect(), times: start..=i64::MAX, ..request(1000) };
        let mut expected = read(table.sorted(&request).read(&request));
        expected.reverse();
        expected.dedup_by(|a, b| a.0 == b.0);
        expected.reverse();
        let from_start = ScanRequest { times: start..=start, ..request.clone() };
        prop_assert_eq!(read(table.newest(&from_start).read(&request)), expected);
    }
}
