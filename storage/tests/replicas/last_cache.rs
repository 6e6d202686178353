//! Tests for the last-value cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use model::schema::NewColumn;
use model::{TableId, TableSchema};
use storage::fs::FaultInjectionFileSystem;
use storage::{Entry, Error, ScanRequest, Shard, TagFilter};

use crate::replicas::support::*;

const DEVICES: usize = 500;

/// Returns a device id that is too long to be inlined in a string view.
fn device(id: usize) -> String {
    format!("0b9ae2f4-5c1d-4e7a-8f3b-{id:012}")
}

fn rows_of_many_devices() -> Rows {
    (0..DEVICES)
        .flat_map(|id| rows(&device(id), 0..1, 1))
        .collect()
}

/// Returns a shard with one flushed row for each of many devices.
fn shard_with_many_devices(disk: &FaultInjectionFileSystem) -> Shard {
    let shard = open_on(disk, 1).unwrap();
    let edit = write_and_flush(&[&shard], 0, &write(1, 1, &rows_of_many_devices()));
    apply(&shard, 2, &Entry::Manifest(edit));
    shard
}

fn full_scan() -> ScanRequest {
    ScanRequest::full_table(catalog().table(TableId(1)).unwrap().1, 50)
}

fn device_scan(device: String) -> ScanRequest {
    let device = TagFilter {
        column: full_scan().table.tags()[0].id,
        values: vec![Some(device)],
    };
    ScanRequest {
        tags: vec![device],
        ..full_scan()
    }
}

#[test]
fn last_row_of_one_device_uses_the_memory_of_one_row() {
    let view = shard_with_many_devices(&FaultInjectionFileSystem::new(1)).view();
    let one = device_scan(device(7));
    assert_eq!(
        view.latest(&one)
            .unwrap()
            .unwrap()
            .iter()
            .map(|batch| batch.num_rows())
            .sum::<usize>(),
        1
    );
    assert!(
        (1..200).contains(&view.estimate_latest_bytes(&one)),
        "{} bytes",
        view.estimate_latest_bytes(&one)
    );
    assert_eq!(
        view.estimate_latest_bytes(&full_scan()),
        DEVICES * view.estimate_latest_bytes(&one)
    );
}

#[test]
fn last_row_of_one_device_uses_no_memory_for_other_unflushed_devices() {
    let shard = open_on(&FaultInjectionFileSystem::new(1), 1).unwrap();
    let one = device_scan(device(7));
    apply(&shard, 0, &write(1, 1, &rows(&device(7), 0..1, 1)));
    let bytes_without_others = shard.view().estimate_latest_bytes(&one);
    apply(&shard, 1, &write(2, 1, &rows_of_many_devices()));
    assert_eq!(
        shard.view().estimate_latest_bytes(&one),
        bytes_without_others
    );
}

#[test]
fn filter_on_a_non_routing_tag_does_not_lower_the_memory_estimate() {
    let view = shard_with_many_devices(&FaultInjectionFileSystem::new(1)).view();
    let mut table = TableSchema::clone(&full_scan().table);
    table
        .add(
            &NewColumn {
                name: "os".into(),
                field: None,
            },
            "device_id",
            100,
        )
        .unwrap();
    let all = ScanRequest::full_table(&Arc::new(table), 50);
    let os = TagFilter {
        column: all.table.column("os").unwrap().id,
        values: vec![Some("android".to_owned())],
    };
    assert_eq!(
        view.estimate_latest_bytes(&ScanRequest {
            tags: vec![os],
            ..all.clone()
        }),
        view.estimate_latest_bytes(&all)
    );
}

#[test]
fn last_rows_do_not_retain_strings_of_other_rows() {
    let shard = shard_with_many_devices(&FaultInjectionFileSystem::new(1));
    // After merging with newer writes, the rows span many batches.
    apply(&shard, 3, &write(2, 1, &rows(&device(7), 1..2, 1)));
    let bytes = |request: ScanRequest| -> usize {
        let latest = shard.view().latest(&request).unwrap().unwrap();
        latest
            .iter()
            .map(|batch| batch.get_array_memory_size())
            .sum()
    };
    let one = bytes(device_scan(device(8)));
    let all = bytes(full_scan());
    assert!(
        one < 2_000 && all < DEVICES * 200,
        "{one} bytes for one device, {all} for all devices"
    );
}

#[test]
fn last_row_lookup_can_be_cancelled() {
    let view = shard_with_many_devices(&FaultInjectionFileSystem::new(1)).view();
    let request = full_scan();
    assert!(view.latest(&request).unwrap().is_some());
    request.cancelled.store(true, Ordering::Relaxed);
    assert!(matches!(view.latest(&request), Err(Error::Closed { .. })));
}

#[test]
fn cache_load_after_a_restart_can_be_cancelled() {
    let disk = FaultInjectionFileSystem::new(1);
    shard_with_many_devices(&disk).checkpoint().unwrap();
    for cancelled in [true, false] {
        let shard = open_on(&disk.kill(), 1).unwrap();
        shard.load_last_cache(&catalog(), &Arc::new(AtomicBool::new(cancelled)));
        assert_eq!(
            shard.view().latest(&full_scan()).unwrap().is_none(),
            cancelled
        );
    }
}

#[test]
fn expired_series_are_evicted_by_the_next_flush() {
    let shard = shard_with_many_devices(&FaultInjectionFileSystem::new(1));
    let edit = write_and_flush(&[&shard], 3, &write(2, 1, &rows("stays", 2..3, 1)));
    apply(&shard, 5, &Entry::Manifest(edit));
    apply(
        &shard,
        6,
        &Entry::Retention(model::Expiries::for_database(
            full_scan().table.database,
            model::Expiry::at(model::Timestamp(START + HOUR)),
        )),
    );
    let edit = write_and_flush(&[&shard], 7, &write(3, 1, &rows("comes", 3..4, 1)));
    apply(&shard, 9, &Entry::Manifest(edit));
    let view = shard.view();
    assert_eq!(
        view.latest(&full_scan())
            .unwrap()
            .unwrap()
            .iter()
            .map(|batch| batch.num_rows())
            .sum::<usize>(),
        2
    );
    assert_eq!(
        view.estimate_latest_bytes(&full_scan()),
        2 * view.estimate_latest_bytes(&device_scan("stays".to_owned()))
    );
}

#[test]
fn columns_added_after_a_flush_reduce_the_rows_per_batch() {
    let shard = open_on(&FaultInjectionFileSystem::new(1), 1).unwrap();
    let written: Rows = (0..3 * DEVICES)
        .flat_map(|id| rows(&device(id), 0..1, 1))
        .collect();
    let edit = write_and_flush(&[&shard], 0, &write(1, 1, &written));
    apply(&shard, 2, &Entry::Manifest(edit));
    let view = shard.view();

    let mut table = TableSchema::clone(&full_scan().table);
    for i in 0..990 {
        table
            .add(
                &NewColumn {
                    name: format!("f{i}").into(),
                    field: Some(model::ColumnType::Str),
                },
                "device_id",
                1_000,
            )
            .unwrap();
    }

    let all = ScanRequest::full_table(&Arc::new(table), 8_192);
    let sizes: Vec<usize> = view
        .scan(&all)
        .unwrap()
        .map(|batch| batch.unwrap().num_rows())
        .collect();
    assert!(
        sizes.len() > 1 && sizes.iter().sum::<usize>() == written.len(),
        "{sizes:?}"
    );

    assert_eq!(
        view.latest(&all)
            .unwrap()
            .unwrap()
            .iter()
            .map(|batch| batch.num_rows())
            .sum::<usize>(),
        written.len()
    );
}

#[test]
fn cache_size_limit_applies_across_all_tables() {
    let shard = open_on(&FaultInjectionFileSystem::new(1), 1).unwrap();
    let many: Rows = (0..5 * DEVICES)
        .flat_map(|id| rows(&device(id), 0..1, 1))
        .collect();
    TABLES.for_each(|table| {
        drop(apply(
            &shard,
            u64::from(table),
            &write(u64::from(table), table, &many),
        ))
    });
    let edit = write_and_flush(&[&shard], 20, &write(20, 1, &many));
    apply(&shard, 22, &Entry::Manifest(edit));
    shard.load_last_cache(&catalog(), &Arc::default());
    let request =
        |table| ScanRequest::full_table(catalog().table(TableId(table)).unwrap().1, 8_192);
    let cached: Vec<_> = TABLES
        .filter_map(|table| shard.view().latest(&request(table)).unwrap())
        .collect();
    assert!(
        (1..TABLES.count()).contains(&cached.len()),
        "{} tables",
        cached.len()
    );
    let bytes: usize = cached
        .iter()
        .flatten()
        .map(|batch| batch.get_array_memory_size())
        .sum();
    assert!(bytes <= 1 << 20, "{bytes} bytes");
}

#[test]
fn dropping_a_table_frees_cache_capacity_for_another() {
    let shard = open_on(&FaultInjectionFileSystem::new(1), 1).unwrap();
    let many: Rows = (0..4 * DEVICES)
        .flat_map(|id| rows(&device(id), 0..1, 1))
        .collect();
    let is_cached = |table| {
        shard.load_last_cache(&catalog(), &Arc::default());
        shard
            .view()
            .latest(&ScanRequest::full_table(
                catalog().table(TableId(table)).unwrap().1,
                50,
            ))
            .unwrap()
            .is_some()
    };
    let uncached_table = TABLES
        .into_iter()
        .find(|&table| {
            let index = u64::from(table - 1) * 3;
            let edit = write_and_flush(&[&shard], index, &write(index + 1, table, &many));
            apply(&shard, index + 2, &Entry::Manifest(edit));
            !is_cached(table)
        })
        .expect("not all tables fit in the cache");
    apply(
        &shard,
        u64::from(uncached_table) * 3,
        &Entry::DropTables(vec![TableId(1)]),
    );
    assert!(is_cached(uncached_table));
}
