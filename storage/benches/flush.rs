//! Benchmarks writing sorted rows to a verified, synced Parquet file, and reports the file size.
//!
//! The data has 10,000 devices with ten fields each: six random-walk floats with two or four
//! decimals, three integers and a boolean. Bytes per row are printed first. Divan's items are rows.

mod fleet;

use divan::Bencher;
use divan::counter::ItemsCount;
use storage::sst::EncodingProfile;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    for profile in [EncodingProfile::Fast, EncodingProfile::Compact] {
        let fleet = fleet::Fleet::new(0, fleet::ROWS_PER_DEVICE);
        let fixture = fleet::FileFixture::new();
        let meta = fixture.write(&fleet, profile);
        println!(
            "{profile:?}: {:.2} bytes per row, {} rows",
            meta.bytes as f64 / meta.rows as f64,
            meta.rows
        );
    }
    divan::main();
}

#[divan::bench(args = [EncodingProfile::Fast, EncodingProfile::Compact], sample_count = 5, sample_size = 1)]
fn write(bencher: Bencher, profile: EncodingProfile) {
    let fleet = fleet::Fleet::new(0, fleet::ROWS_PER_DEVICE);
    let fixture = fleet::FileFixture::new();
    bencher
        .counter(ItemsCount::new(fleet.rows()))
        .bench_local(|| fixture.write(&fleet, profile));
}
