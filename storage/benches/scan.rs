//! Benchmarks scanning a shard's files and memtable together. Divan's items are rows of ten fields.

mod shard;

use divan::Bencher;
use divan::counter::ItemsCount;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const ROUNDS: usize = 25;
const ROWS: usize = ROUNDS * shard::DEVICES;

fn main() {
    divan::main();
}

/// Creates a shard with `parts` files that cover consecutive time ranges.
fn shard_with_consecutive_files(parts: usize) -> shard::ShardFixture {
    let mut fixture = shard::ShardFixture::new();
    for part in 0..parts {
        shard::entries(part * ROUNDS, ROUNDS)
            .iter()
            .for_each(|entry| fixture.apply(entry));
        fixture.flush();
    }
    fixture
}

#[divan::bench(sample_count = 5, sample_size = 1)]
fn one_file_everything(bencher: Bencher) {
    let fixture = shard_with_consecutive_files(1);
    let request = shard::full_scan();
    bencher
        .counter(ItemsCount::new(ROWS))
        .bench_local(|| assert_eq!(fixture.count_rows(&request), ROWS));
}

#[divan::bench(sample_count = 5, sample_size = 1)]
fn one_file_one_field(bencher: Bencher) {
    let fixture = shard_with_consecutive_files(1);
    let request = shard::one_field_scan();
    bencher
        .counter(ItemsCount::new(ROWS))
        .bench_local(|| assert_eq!(fixture.count_rows(&request), ROWS));
}

/// Every series is in every file but no row is duplicated, so runs of 25 rows are copied in bulk.
#[divan::bench(sample_count = 5, sample_size = 1)]
fn four_consecutive_files_everything(bencher: Bencher) {
    let fixture = shard_with_consecutive_files(4);
    let request = shard::full_scan();
    bencher
        .counter(ItemsCount::new(4 * ROWS))
        .bench_local(|| assert_eq!(fixture.count_rows(&request), 4 * ROWS));
}

#[divan::bench(sample_count = 5, sample_size = 1)]
fn four_consecutive_files_one_field(bencher: Bencher) {
    let fixture = shard_with_consecutive_files(4);
    let request = shard::one_field_scan();
    bencher
        .counter(ItemsCount::new(4 * ROWS))
        .bench_local(|| assert_eq!(fixture.count_rows(&request), 4 * ROWS));
}

/// Every row is in both the file and the memtable, so each is merged field by field.
#[divan::bench(sample_count = 5, sample_size = 1)]
fn file_overwritten_by_memtable(bencher: Bencher) {
    let mut fixture = shard_with_consecutive_files(1);
    shard::entries(0, ROUNDS)
        .iter()
        .for_each(|entry| fixture.apply(entry));
    let request = shard::full_scan();
    bencher
        .counter(ItemsCount::new(2 * ROWS))
        .bench_local(|| assert_eq!(fixture.count_rows(&request), ROWS));
}
