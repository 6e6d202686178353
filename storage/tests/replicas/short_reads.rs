//! Short reads: their estimates, their independence of the history, and reads that must not block.

use std::sync::Arc;

use arrow::array::AsArray;
use arrow::datatypes::{Int64Type, TimestampNanosecondType};
use model::TableId;
use storage::fs::FaultInjectionFileSystem;
use storage::scan::ScanDirection;
use storage::{Entry, ScanColumn, ScanRequest, Shard, Statistic, TagFilter, without_blocking};

use crate::files::page_cache::with_cache;
use crate::replicas::support::*;

/// Returns the hourly rows of `devices` devices on the given day.
fn day_of(devices: usize, day: i64) -> Rows {
    let hours = 12 + 24 * day..36 + 24 * day;
    let of_device = |device| rows(&format!("d{device}"), hours.clone(), day);
    (0..devices).flat_map(of_device).collect()
}

/// Returns a shard with one file for each of `days` days, and one more day in its memtable.
fn shard_with(disk: &FaultInjectionFileSystem, devices: usize, days: u64) -> Shard {
    let shard = open_on(disk, 1).unwrap();
    let entry = |day: u64| write(day + 1, 1, &day_of(devices, day as i64));
    for day in 0..days {
        let edit = write_and_flush(&[&shard], 3 * day, &entry(day));
        apply(&shard, 3 * day + 2, &Entry::Manifest(edit));
    }
    apply(&shard, 3 * days, &entry(days));
    shard
}

fn all_rows() -> ScanRequest {
    ScanRequest::full_table(catalog().table(TableId(1)).unwrap().1, 1_000)
}

fn one_device() -> ScanRequest {
    let mut request = all_rows();
    request.tags.push(TagFilter {
        column: request.table.tags()[0].id,
        values: vec![Some("d1".to_owned())],
    });
    request
}

#[test]
fn count_and_time_bounds_are_one_row_and_open_no_file() {
    let disk = FaultInjectionFileSystem::new(1);
    let shard = shard_with(&disk, 2, 20);
    let statistics: Arc<[Statistic]> = [Statistic::Count, Statistic::Min, Statistic::Max]
        .map(|statistic| statistic(ScanColumn::Time))
        .into();

    let before = disk.io_count();
    let summarize = || Vec::from_iter(shard.view().summarize(&all_rows(), &statistics).unwrap());
    let batches = without_blocking(summarize).unwrap();
    assert_eq!(disk.io_count(), before);

    let [Ok(batch)] = &batches[..] else {
        panic!("expected one batch: {batches:?}");
    };
    let counts = batch.column(0).as_primitive::<Int64Type>();
    assert_eq!(counts.values()[..], [2 * 24 * 21]);
    for (column, hour) in [(1, 12), (2, 35 + 24 * 20)] {
        let times = batch.column(column);
        let times = times.as_primitive::<TimestampNanosecondType>();
        assert_eq!(times.value(0), START + hour * HOUR);
    }
}

#[test]
fn time_ordered_scan_needs_the_same_memory_for_any_history() {
    let estimate = |days| {
        let view = shard_with(&FaultInjectionFileSystem::new(1), 2, days).view();
        let ranges = view.time_ranges(&all_rows(), ScanDirection::Newest);
        assert!(ranges.unwrap().count() > days as usize);
        view.estimate_time_range_bytes(&all_rows())
    };
    assert_eq!(estimate(2), estimate(20));
}

#[test]
fn expected_rows_follow_the_share_of_time_and_series() {
    let view = shard_with(&FaultInjectionFileSystem::new(1), 100, 3).view();
    assert_eq!(view.expected_rows(&all_rows()), 100 * 24 * 4);
    assert_eq!(view.expected_rows(&one_device()), 24 * 4);
    let half_day = ScanRequest {
        times: START + 12 * HOUR..=START + 23 * HOUR,
        ..one_device()
    };
    assert_eq!(view.expected_rows(&half_day), 12);

    assert_eq!(view.expected_latest_rows(&all_rows()), 100);
    assert_eq!(view.expected_latest_rows(&one_device()), 1);

    let mut stale = all_rows();
    Arc::make_mut(&mut stale.table).version = 0;
    assert_eq!(view.expected_rows(&stale), u64::MAX);
    assert_eq!(view.expected_latest_rows(&stale), u64::MAX);
}

#[test]
fn scan_without_blocking_succeeds_once_its_pages_are_cached() {
    let disk = FaultInjectionFileSystem::new(1);
    let view = shard_with(&disk, 2, 3).view();
    let (request, metrics) = with_cache(one_device());
    let is_complete = || {
        let batches = view.scan_by_time(&request);
        batches.is_ok_and(|mut batches| batches.all(|batch| batch.is_ok()))
    };

    // The second round has the footers, but no page.
    for _ in 0..2 {
        let before = disk.io_count();
        assert_eq!(without_blocking(is_complete), None);
        assert_eq!((disk.io_count(), metrics.misses.get()), (before, 0));
        read(&view, 1);
    }

    // An iterator outlives the restriction.
    let batches = without_blocking(|| view.scan_by_time(&request)).unwrap();
    assert_eq!(rows_in(batches.unwrap()).len(), 24 * 4);
    assert_eq!(without_blocking(is_complete), Some(true));
}

#[test]
fn large_memtable_is_read_without_blocking_only_for_few_devices() {
    let view = shard_with(&FaultInjectionFileSystem::new(1), 3_000, 0).view();
    let count = |request: ScanRequest| {
        without_blocking(|| view.scan(&request).map_or(0, |rows| rows_in(rows).len()))
    };
    assert_eq!(count(one_device()), Some(24));
    assert_eq!(count(all_rows()), None);
}
