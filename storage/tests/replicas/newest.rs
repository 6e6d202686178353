//! The newest row of each series, kept at hand.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use model::schema::NewColumn;
use model::{TableId, TableSchema};
use storage::disk::FaultyDisk;
use storage::{Entry, Error, ScanRequest, Shard, TagFilter};

use crate::support::*;

const DEVICES: usize = 500;

/// Longer than what lies in a column itself.
fn device(number: usize) -> String {
    format!("0b9ae2f4-5c1d-4e7a-8f3b-{number:012}")
}

fn rows_of_many_devices() -> Rows {
    (0..DEVICES).flat_map(|number| rows(&device(number), 0..1, 1)).collect()
}

/// A shard with a row of each of many devices in a file.
fn with_many_devices(disk: &FaultyDisk) -> Shard {
    let shard = open_on(disk, 1).unwrap();
    let edit = flushed(&[&shard], 0, &write(1, 1, &rows_of_many_devices()));
    apply(&shard, 2, &Entry::Manifest(edit));
    shard
}

fn everything() -> ScanRequest {
    ScanRequest::whole(catalog().table(TableId(1)).unwrap().1, 50)
}

fn everything_of(device: String) -> ScanRequest {
    let device = TagFilter { column: everything().table.tags()[0].id, values: vec![Some(device)] };
    ScanRequest { tags: vec![device], ..everything() }
}

#[test]
fn the_newest_row_of_one_device_takes_the_memory_of_one_row() {
    let (view, one) = (with_many_devices(&FaultyDisk::new(1)).view(), everything_of(device(7)));
    assert_eq!(view.latest(&one).unwrap().unwrap().iter().map(|batch| batch.num_rows()).sum::<usize>(), 1);
    assert!((1..200).contains(&view.latest_bytes(&one)), "{} bytes", view.latest_bytes(&one));
    assert_eq!(view.latest_bytes(&everything()), DEVICES * view.latest_bytes(&one));
}

#[test]
fn the_newest_row_of_one_device_takes_no_memory_for_others_that_are_not_in_files_yet() {
    let (shard, one) = (open_on(&FaultyDisk::new(1), 1).unwrap(), everything_of(device(7)));
    apply(&shard, 0, &write(1, 1, &rows(&device(7), 0..1, 1)));
    let alone = shard.view().latest_bytes(&one);
    apply(&shard, 1, &write(2, 1, &rows_of_many_devices()));
    assert_eq!(shard.view().latest_bytes(&one), alone);
}

#[test]
fn newest_rows_take_no_less_memory_for_a_tag_that_many_devices_may_share() {
    let view = with_many_devices(&FaultyDisk::new(1)).view();
    let mut table = TableSchema::clone(&everything().table);
    table.add(&NewColumn { name: "os".into(), field: None }, "device_id", 100).unwrap();
    let all = ScanRequest::whole(&Arc::new(table), 50);
    let os = TagFilter { column: all.table.column("os").unwrap().id, values: vec![Some("android".to_owned())] };
    assert_eq!(view.latest_bytes(&ScanRequest { tags: vec![os], ..all.clone() }), view.latest_bytes(&all));
}

#[test]
fn newest_rows_bring_no_texts_of_other_rows() {
    let shard = with_many_devices(&FaultyDisk::new(1));
    // Merged with what came since, they are in many batches.
    apply(&shard, 3, &write(2, 1, &rows(&device(7), 1..2, 1)));
    let bytes = |request: ScanRequest| -> usize {
        let newest = shard.view().latest(&request).unwrap().unwrap();
        newest.iter().map(|batch| batch.get_array_memory_size()).sum()
    };
    let (one, all) = (bytes(everything_of(device(8))), bytes(everything()));
    assert!(one < 2_000 && all < DEVICES * 200, "{one} bytes of one device, {all} of all");
}

#[test]
fn a_search_for_newest_rows_ends_where_nobody_waits_for_it() {
    let (view, request) = (with_many_devices(&FaultyDisk::new(1)).view(), everything());
    assert!(view.latest(&request).unwrap().is_some());
    request.stopped.store(true, Ordering::Relaxed);
    assert!(matches!(view.latest(&request), Err(Error::Closed { .. })));
}

#[test]
fn a_search_in_files_after_a_start_ends_where_nobody_waits_for_it() {
    let disk = FaultyDisk::new(1);
    with_many_devices(&disk).tidy().unwrap();
    for stopped in [true, false] {
        let shard = open_on(&disk.kill(), 1).unwrap();
        shard.recall(&catalog(), &Arc::new(AtomicBool::new(stopped)));
        assert_eq!(shard.view().latest(&everything()).unwrap().is_none(), stopped);
    }
}

#[test]
fn the_newest_rows_of_many_silent_devices_are_found_without_reading_all_that_they_sent() {
    // More than are read apart from the others.
    const SILENT: usize = 1_001;
    let sent = |time: i64| -> Rows { (0..SILENT).map(|device| ((format!("d{device}"), time), (Some(1), Some(1)))).collect() };
    let disk = FaultyDisk::new(1);
    let shard = open_on(&disk, 1).unwrap();
    let mut files = Vec::new();
    for (at, written) in [(0, sent(START)), (3, sent(START + HOUR / 2)), (6, rows("awake", 60..61, 1))] {
        let edit = flushed(&[&shard], at, &write(at + 1, 1, &written));
        files.extend(edit.files().to_vec());
        apply(&shard, at + 2, &Entry::Manifest(edit));
    }
    shard.tidy().unwrap();
    let disk = disk.kill();
    // The last byte before the tail is one of the last field.
    let first = &files[0];
    disk.flip_bit(&Path::new(DIR).join(&first.path), first.bytes - first.tail_bytes - 1, 3);

    let shard = open_on(&disk, 1).unwrap();
    shard.recall(&catalog(), &Arc::default());
    let newest = shard.view().latest(&everything()).unwrap().expect("they are at hand");
    assert_eq!(newest.iter().map(|batch| batch.num_rows()).sum::<usize>(), SILENT + 1);
}

#[test]
fn series_that_have_expired_leave_the_newest_rows_with_the_next_flush() {
    let shard = with_many_devices(&FaultyDisk::new(1));
    let edit = flushed(&[&shard], 3, &write(2, 1, &rows("stays", 2..3, 1)));
    apply(&shard, 5, &Entry::Manifest(edit));
    apply(&shard, 6, &Entry::Retention { database: everything().table.database, cutoff: model::Timestamp(START + HOUR) });
    let edit = flushed(&[&shard], 7, &write(3, 1, &rows("comes", 3..4, 1)));
    apply(&shard, 9, &Entry::Manifest(edit));
    let view = shard.view();
    assert_eq!(view.latest(&everything()).unwrap().unwrap().iter().map(|batch| batch.num_rows()).sum::<usize>(), 2);
    assert_eq!(view.latest_bytes(&everything()), 2 * view.latest_bytes(&everything_of("stays".to_owned())));
}

#[test]
fn columns_that_a_table_has_got_since_make_batches_shorter() {
    let shard = open_on(&FaultyDisk::new(1), 1).unwrap();
    let written: Rows = (0..3 * DEVICES).flat_map(|number| rows(&device(number), 0..1, 1)).collect();
    let edit = flushed(&[&shard], 0, &write(1, 1, &written));
    apply(&shard, 2, &Entry::Manifest(edit));
    let view = shard.view();
    let mut table = TableSchema::clone(&everything().table);
    for i in 0..990 {
        table.add(&NewColumn { name: format!("f{i}").into(), field: Some(model::ColumnType::Str) }, "device_id", 1_000).unwrap();
    }
    let all = ScanRequest::whole(&Arc::new(table), 8_192);
    let sizes: Vec<usize> = view.scan(&all).unwrap().map(|batch| batch.unwrap().num_rows()).collect();
    assert!(sizes.len() > 1 && sizes.iter().sum::<usize>() == written.len(), "{sizes:?}");
    assert_eq!(view.latest(&all).unwrap().unwrap().iter().map(|batch| batch.num_rows()).sum::<usize>(), written.len());
}

#[test]
fn the_newest_rows_of_all_tables_together_keep_within_their_bound() {
    let shard = open_on(&FaultyDisk::new(1), 1).unwrap();
    let many: Rows = (0..5 * DEVICES).flat_map(|number| rows(&device(number), 0..1, 1)).collect();
    TABLES.for_each(|table| drop(apply(&shard, u64::from(table), &write(u64::from(table), table, &many))));
    let edit = flushed(&[&shard], 20, &write(20, 1, &many));
    apply(&shard, 22, &Entry::Manifest(edit));
    shard.recall(&catalog(), &Arc::default());
    let request = |table| ScanRequest::whole(catalog().table(TableId(table)).unwrap().1, 8_192);
    let at_hand: Vec<_> = TABLES.filter_map(|table| shard.view().latest(&request(table)).unwrap()).collect();
    assert!((1..TABLES.count()).contains(&at_hand.len()), "{} tables", at_hand.len());
    let bytes: usize = at_hand.iter().flatten().map(|batch| batch.get_array_memory_size()).sum();
    assert!(bytes <= 1 << 20, "{bytes} bytes");
}

#[test]
fn a_table_that_found_no_room_gets_that_of_a_dropped_one() {
    let shard = open_on(&FaultyDisk::new(1), 1).unwrap();
    let many: Rows = (0..4 * DEVICES).flat_map(|number| rows(&device(number), 0..1, 1)).collect();
    let is_at_hand = |table| {
        shard.recall(&catalog(), &Arc::default());
        shard.view().latest(&ScanRequest::whole(catalog().table(TableId(table)).unwrap().1, 50)).unwrap().is_some()
    };
    let too_much = TABLES.into_iter().find(|&table| {
        let at = u64::from(table - 1) * 3;
        let edit = flushed(&[&shard], at, &write(at + 1, table, &many));
        apply(&shard, at + 2, &Entry::Manifest(edit));
        !is_at_hand(table)
    });
    let too_much = too_much.expect("not all fit");
    apply(&shard, u64::from(too_much) * 3, &Entry::DropTables(vec![TableId(1)]));
    assert!(is_at_hand(too_much));
}
