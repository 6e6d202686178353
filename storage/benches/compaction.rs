//! Benchmarks compacting six flushed files into one highly compressed file, including read-back
//! verification.

mod fleet;

use divan::Bencher;
use divan::counter::ItemsCount;
use model::Timestamp;
use storage::HashRange;
use storage::compaction::{CompactionMode, compact, pick_compaction};
use storage::sst::EncodingProfile;

/// Number of input files.
const INPUT_FILES: usize = 6;
/// Rows per device in each input file.
const ROWS_PER_DEVICE: usize = 12;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    let (fixture, metas) = write_inputs();
    let edit = run_compaction(&fixture, &metas);
    let output = &edit.files()[0];
    println!(
        "{INPUT_FILES} files -> 1: {:.2} bytes per row, {} rows",
        output.bytes as f64 / output.rows as f64,
        output.rows
    );
    divan::main();
}

fn write_inputs() -> (fleet::FileFixture, Vec<storage::file_meta::FileMeta>) {
    let fixture = fleet::FileFixture::new();
    let metas = (0..INPUT_FILES)
        .map(|part| {
            fixture.write(
                &fleet::Fleet::new(part, ROWS_PER_DEVICE),
                EncodingProfile::Fast,
            )
        })
        .collect();
    (fixture, metas)
}

fn run_compaction(
    fixture: &fleet::FileFixture,
    metas: &[storage::file_meta::FileMeta],
) -> storage::manifest::ManifestEdit {
    let plan = pick_compaction(
        metas,
        &Default::default(),
        &HashRange::default(),
        None,
        CompactionMode::Incremental,
        &Default::default(),
    )
    .expect("six adjacent files of equal size are compacted");
    compact(
        &fixture.files,
        &plan,
        "default".into(),
        &fleet::table(),
        Timestamp(i64::MIN),
        HashRange::default(),
        &[],
    )
    .expect("compact")
}

#[divan::bench(sample_count = 5, sample_size = 1)]
fn compact_six_files(bencher: Bencher) {
    let (fixture, metas) = write_inputs();
    bencher
        .counter(ItemsCount::new(
            INPUT_FILES * ROWS_PER_DEVICE * fleet::DEVICES,
        ))
        .bench_local(|| run_compaction(&fixture, &metas));
}
