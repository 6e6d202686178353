//! Tiled files return the same sorted rows, and a short time range reads a small part of them.

use std::path::Path;
use std::sync::Arc;

use model::ColumnId;
use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use storage::file_meta::FileMeta;
use storage::fs::FaultInjectionFileSystem;
use storage::sst::{EncodingProfile, ParquetFiles, TileShape, TilingPolicy, inspect};
use storage::{ScanRequest, TagFilter};

use crate::files::page_cache::{scan, with_cache};
use crate::files::support::*;

const SECOND: i64 = 1_000_000_000;

fn write_with(files: &Arc<ParquetFiles>, rows: &Model, tiling: TilingPolicy) -> FileMeta {
    files.set_tiling(tiling);
    write(files, rows, Some(TODAY), EncodingProfile::Compact).unwrap()
}

fn is_tiled(disk: &FaultInjectionFileSystem, meta: &FileMeta) -> bool {
    let report = inspect(disk, &Path::new(DIR).join(&meta.path)).unwrap();
    report
        .key_values
        .into_iter()
        .any(|(key, _)| key == "alluvium.band_rows")
}

fn device_filter(device: u32) -> TagFilter {
    TagFilter {
        column: ColumnId(0),
        values: vec![Some(format!("device-{device:03}"))],
    }
}

fn matching(rows: &Model, request: &ScanRequest) -> Model {
    let mut rows = rows.clone();
    rows.retain(|((device, _), time), _| {
        request.times.contains(time) && request.tags.iter().all(|tag| tag.values.contains(device))
    });
    rows
}

/// Returns 1,000 rows, ten seconds apart, for each of `devices` devices.
fn fleet(devices: u32, mut total: impl FnMut() -> u64) -> Model {
    let mut rows = Model::new();
    for device in 0..devices {
        for i in 0..1_000 {
            let tags = (Some(format!("device-{device:03}")), None);
            let fields = Fields {
                total: Some(total()),
                ..Fields::default()
            };
            rows.insert((tags, today().start() + i * 10 * SECOND), fields);
        }
    }
    rows
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn filtered_scan_of_a_tiled_file_is_sorted_and_complete(
        rows in any_rows(),
        page_rows in 1..20usize,
        slices in 1..6usize,
        from in 0..30i64,
        len in 0..60i64,
        device in prop::option::of(0..20u32),
        batch_rows in 1..50usize,
    ) {
        let disk = FaultInjectionFileSystem::new(1);
        let files = files_on(&disk);
        let shape = TileShape { band_rows: page_rows * slices, page_rows };
        let meta = write_with(&files, &rows, TilingPolicy::Fixed(shape));
        prop_assert_eq!(&read(&files, &meta).unwrap(), &rows);
        let start = today().start() + from * (DAY / 60);
        let (request, _) = with_cache(ScanRequest {
            times: start..=start + len * (DAY / 60),
            tags: device.map(device_filter).into_iter().collect(),
            batch_rows,
            ..full_scan()
        });
        for _ in 0..2 {
            prop_assert_eq!(scan(&files, &meta, &request).unwrap(), matching(&rows, &request));
        }
    }
}

#[test]
fn ten_minutes_and_one_device_decode_a_small_part_of_a_tiled_file() {
    let disk = FaultInjectionFileSystem::new(1);
    let mut rng = SmallRng::seed_from_u64(1);
    let rows = fleet(98, || rng.random());
    let sorted = write_with(&files_on(&disk), &rows, TilingPolicy::Off);
    let tiled = write_with(&files_on(&disk), &rows, TilingPolicy::Auto);
    assert!(is_tiled(&disk, &tiled) && !is_tiled(&disk, &sorted));
    assert!(10 * tiled.bytes <= 11 * sorted.bytes, "{tiled:?}");

    let decoded_bytes = |request: ScanRequest| {
        let files = files_on(&disk);
        let (request, metrics) = with_cache(request);
        assert!(scan(&files, &tiled, &request).unwrap() == matching(&rows, &request));
        metrics.used_bytes()
    };
    let all = decoded_bytes(full_scan());
    let start = today().start() + 3_000 * SECOND;
    let ten_minutes = decoded_bytes(ScanRequest {
        times: start..=start + 600 * SECOND,
        ..full_scan()
    });
    let one_device = decoded_bytes(ScanRequest {
        tags: vec![device_filter(7)],
        ..full_scan()
    });
    assert!(5 * ten_minutes < all, "{ten_minutes} of {all} bytes");
    assert!(2 * one_device < all, "{one_device} of {all} bytes");
}

#[test]
fn file_that_tiling_would_enlarge_stays_sorted() {
    let disk = FaultInjectionFileSystem::new(1);
    // Constant values leave little but the page headers.
    let meta = write_with(&files_on(&disk), &fleet(33, || 7), TilingPolicy::Auto);
    assert!(!is_tiled(&disk, &meta));
}

#[test]
fn sorted_file_has_small_pages_unless_they_enlarge_it() {
    let disk = FaultInjectionFileSystem::new(1);
    let decoded_share = |rows: Model| {
        let meta = write_with(&files_on(&disk), &rows, TilingPolicy::Off);
        let [device, all] = [vec![device_filter(1)], Vec::new()].map(|tags| {
            let (request, metrics) = with_cache(ScanRequest {
                tags,
                ..full_scan()
            });
            let files = files_on(&disk);
            assert!(scan(&files, &meta, &request).unwrap() == matching(&rows, &request));
            metrics.used_bytes() as f64
        });
        device / all
    };

    let mut rng = SmallRng::seed_from_u64(1);
    assert!(decoded_share(fleet(16, || rng.random())) < 0.4);
    assert!(decoded_share(fleet(16, || 7)) > 0.9);
}
