//! Benchmarks applying log entries to the memtable and reading them back sorted. Divan's items are
//! rows of ten fields.

mod shard;

use divan::Bencher;
use divan::counter::ItemsCount;
use model::ColumnId;
use storage::{ScanRequest, TagFilter};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const ROUNDS: usize = 50;
const ROWS: usize = ROUNDS * shard::DEVICES;

fn main() {
    divan::main();
}

#[divan::bench(sample_count = 10, sample_size = 1)]
fn apply(bencher: Bencher) {
    let entries = shard::entries(0, ROUNDS);
    bencher
        .counter(ItemsCount::new(ROWS))
        .with_inputs(shard::ShardFixture::new)
        .bench_local_values(|mut fixture| {
            entries.iter().for_each(|entry| fixture.apply(entry));
            fixture
        });
}

/// Like `apply`, with a reader that takes a read view after every entry.
#[divan::bench(sample_count = 10, sample_size = 1)]
fn apply_with_open_views(bencher: Bencher) {
    let entries = shard::entries(0, ROUNDS);
    bencher
        .counter(ItemsCount::new(ROWS))
        .with_inputs(shard::ShardFixture::new)
        .bench_local_values(|mut fixture| {
            let mut view = None;
            for entry in &entries {
                fixture.apply(entry);
                view.replace(fixture.shard.view());
            }
            (fixture, view)
        });
}

#[divan::bench(sample_count = 10, sample_size = 1)]
fn read_everything_sorted(bencher: Bencher) {
    let fixture = shard::ShardFixture::with_entries(&shard::entries(0, ROUNDS));
    let request = shard::full_scan();
    bencher
        .counter(ItemsCount::new(ROWS))
        .bench_local(|| assert_eq!(fixture.count_rows(&request), ROWS));
}

#[divan::bench(sample_count = 10, sample_size = 1)]
fn read_one_field_sorted(bencher: Bencher) {
    let fixture = shard::ShardFixture::with_entries(&shard::entries(0, ROUNDS));
    let request = shard::one_field_scan();
    bencher
        .counter(ItemsCount::new(ROWS))
        .bench_local(|| assert_eq!(fixture.count_rows(&request), ROWS));
}

#[divan::bench]
fn read_one_device(bencher: Bencher) {
    let fixture = shard::ShardFixture::with_entries(&shard::entries(0, ROUNDS));
    let values = vec![Some("device-000000004711".to_owned())];
    let request = ScanRequest {
        tags: vec![TagFilter {
            column: ColumnId(0),
            values,
        }],
        ..shard::full_scan()
    };
    bencher.bench_local(|| assert_eq!(fixture.count_rows(&request), ROUNDS));
}

#[divan::bench]
fn latest_row_of_one_device(bencher: Bencher) {
    let mut fixture = shard::ShardFixture::with_entries(&shard::entries(0, ROUNDS));
    fixture.flush();
    shard::entries(ROUNDS, 5)
        .iter()
        .for_each(|entry| fixture.apply(entry));

    let values = vec![Some("device-000000004711".to_owned())];
    let request = ScanRequest {
        tags: vec![TagFilter {
            column: ColumnId(0),
            values,
        }],
        ..shard::full_scan()
    };

    bencher.bench_local(|| {
        let latest = fixture
            .shard
            .view()
            .latest(&request)
            .expect("a view")
            .expect("served from the cache");
        assert_eq!(
            latest.iter().map(|batch| batch.num_rows()).sum::<usize>(),
            1
        );
    });
}

#[divan::bench(sample_count = 10, sample_size = 1)]
fn latest_row_of_every_device(bencher: Bencher) {
    let mut fixture = shard::ShardFixture::with_entries(&shard::entries(0, ROUNDS));
    fixture.flush();
    shard::entries(ROUNDS, 5)
        .iter()
        .for_each(|entry| fixture.apply(entry));
    let request = shard::full_scan();
    bencher
        .counter(ItemsCount::new(shard::DEVICES))
        .bench_local(|| {
            let latest = fixture
                .shard
                .view()
                .latest(&request)
                .expect("a view")
                .expect("served from the cache");
            assert_eq!(
                latest.iter().map(|batch| batch.num_rows()).sum::<usize>(),
                shard::DEVICES
            );
        });
}
