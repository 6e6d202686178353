//! Compaction changes where rows are stored but never their values.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use arrow::array::AsArray;
use arrow::datatypes::TimestampNanosecondType;
use model::{LogIndex, Timestamp};
use parquet::file::metadata::ParquetMetaDataReader;
use proptest::prelude::*;
use storage::compaction::{CompactionAction, CompactionMode, compact, pick_compaction};
use storage::file_meta::FileMeta;
use storage::fs::FaultInjectionFileSystem;
use storage::manifest::{Manifest, ManifestEdit};
use storage::sst::{EncodingProfile, ParquetFiles};
use storage::{HashRange, Result};

use crate::files::support::*;

const FULL: CompactionMode = CompactionMode::Full {
    up_to: LogIndex(u64::MAX),
};

fn manifest_of(flushed: Vec<FileMeta>) -> Manifest {
    Manifest {
        files: flushed.into_iter().map(|f| (f.path.clone(), f)).collect(),
        ..Manifest::default()
    }
}

/// Runs the next compaction and applies its edit. Returns `None` if there is nothing to compact.
fn compact_once(
    files: &std::sync::Arc<ParquetFiles>,
    manifest: &mut Manifest,
    mode: CompactionMode,
    cutoff: i64,
) -> Option<Result<CompactionAction>> {
    let plan = pick_compaction(
        manifest.files.values(),
        &manifest.cutoffs.removed_before(),
        &HashRange::default(),
        None,
        mode,
        &Default::default(),
    )?;
    let edit: Result<ManifestEdit> = compact(
        files,
        &plan,
        "default".into(),
        &table(),
        Timestamp(cutoff),
        HashRange::default(),
        &[],
    );
    Some(edit.map(|edit| {
        let obsolete = manifest.apply_edit(&edit).expect("its inputs are live");
        files.remove(obsolete.iter().map(|f| f.path.as_str()));
        plan.action
    }))
}

fn compact_all(files: &std::sync::Arc<ParquetFiles>, manifest: &mut Manifest) -> usize {
    let mut steps = 0;
    while let Some(result) = compact_once(files, manifest, FULL, i64::MIN) {
        result.unwrap();
        steps += 1;
    }
    steps
}

/// Generates overlapping writes that span several days.
fn any_writes() -> impl Strategy<Value = Vec<Model>> {
    let write =
        (any::<u64>(), 1..80usize, 0..4i64, 1..4i64).prop_map(|(seed, rows, first, days)| {
            random_rows(
                seed,
                rows,
                today().start() - first * DAY..=today().start() + days * DAY - DAY / 3,
            )
        });
    prop::collection::vec(write, 1..10)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn full_compaction_deduplicates_rows_and_keeps_the_last_write(writes in any_writes(), steps_between in 0..3usize) {
        let disk = FaultInjectionFileSystem::new(1);
        let files = files_on(&disk);
        let mut manifest = Manifest::default();
        let mut expected = Model::new();
        for (i, rows) in writes.iter().enumerate() {
            apply_writes(&mut expected, rows);
            let log_range = i as u64 * 10..=i as u64 * 10 + 9;
            manifest.files.extend(flush_rows(&files, rows, log_range).unwrap().into_iter().map(|f| (f.path.clone(), f)));
            for _ in 0..steps_between {
                compact_once(&files, &mut manifest, if i % 2 == 0 { FULL } else { CompactionMode::Incremental }, i64::MIN);
            }
            prop_assert_eq!(&read_all(&files, manifest.files.values()).unwrap(), &expected);
        }
        compact_all(&files, &mut manifest);
        let mut days = BTreeMap::new();
        for file in manifest.files.values() {
            *days.entry(file.day).or_insert(0) += 1;
        }
        prop_assert!(days.iter().all(|(day, &n)| day.is_some() && n == 1), "{:?}", days);
        let rows: u64 = manifest.files.values().map(|f| f.rows).sum();
        prop_assert_eq!(rows, expected.len() as u64);
        prop_assert_eq!(read_all(&files, manifest.files.values()).unwrap(), expected);
        // Only live files remain on disk.
        prop_assert_eq!(files.list().unwrap().len(), manifest.files.len());
    }
}

#[test]
fn compaction_failing_at_any_io_leaves_only_its_inputs() {
    let writes: Vec<Model> = (0..3)
        .map(|i| random_rows(i, 60, today().start() - DAY..=*today().end()))
        .collect();
    let mut expected = Model::new();
    writes
        .iter()
        .for_each(|rows| apply_writes(&mut expected, rows));

    for kind in [ErrorKind::StorageFull, ErrorKind::Other] {
        let mut failed = 0;
        for n in 1.. {
            let disk = FaultInjectionFileSystem::new(n);
            let files = files_on(&disk);
            let mut flushed = Vec::new();
            for (i, rows) in writes.iter().enumerate() {
                flushed
                    .extend(flush_rows(&files, rows, i as u64 * 10..=i as u64 * 10 + 9).unwrap());
            }
            let mut manifest = manifest_of(flushed);
            let before = file_paths(&disk);

            // Use a new file store, so that opening the inputs can fail too.
            let files = files_on(&disk);
            let plan = pick_compaction(
                manifest.files.values(),
                &manifest.cutoffs.removed_before(),
                &HashRange::default(),
                None,
                FULL,
                &Default::default(),
            )
            .unwrap();

            disk.fail_once(n, kind);
            let edit = compact(
                &files,
                &plan,
                "default".into(),
                &table(),
                Timestamp(i64::MIN),
                HashRange::default(),
                &[],
            );
            disk.clear_faults();

            match edit {
                Ok(edit) => {
                    assert!(manifest.apply_edit(&edit).is_some());
                    assert_eq!(read_all(&files, manifest.files.values()).unwrap(), expected);
                    break;
                }
                Err(_) => {
                    failed += 1;
                    assert_eq!(file_paths(&disk), before, "I/O {n}");
                    assert_eq!(
                        read_all(&files, manifest.files.values()).unwrap(),
                        expected,
                        "I/O {n}"
                    );
                    compact_all(&files, &mut manifest);
                    assert_eq!(
                        read_all(&files, manifest.files.values()).unwrap(),
                        expected,
                        "I/O {n}"
                    );
                }
            }
        }

        assert!(failed > 10, "{failed} I/Os");
    }
}

#[test]
fn corrupt_input_aborts_the_compaction_without_output() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let mut flushed = flush_rows(&files, &random_rows(1, 60, today()), 0..=9).unwrap();
    flushed.extend(flush_rows(&files, &random_rows(2, 60, today()), 10..=19).unwrap());
    let manifest = manifest_of(flushed.clone());
    disk.flip_bit(
        &std::path::Path::new(DIR).join(&flushed[1].path),
        flushed[1].bytes / 2,
        4,
    );

    let plan = pick_compaction(
        manifest.files.values(),
        &manifest.cutoffs.removed_before(),
        &HashRange::default(),
        None,
        FULL,
        &Default::default(),
    )
    .unwrap();
    let error = compact(
        &files,
        &plan,
        "default".into(),
        &table(),
        Timestamp(i64::MIN),
        HashRange::default(),
        &[],
    )
    .unwrap_err();

    assert!(
        matches!(&error, storage::Error::Corrupt { .. })
            && error.to_string().contains(&flushed[1].path),
        "{error}"
    );
    assert_eq!(files.list().unwrap().len(), 2);
}

#[test]
fn compaction_drops_rows_older_than_the_retention_cutoff() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let rows = random_rows(1, 200, today());
    let mut manifest = manifest_of(flush_rows(&files, &rows, 0..=9).unwrap());
    let cutoff = today().start() + DAY / 2;
    compact_once(&files, &mut manifest, FULL, cutoff)
        .unwrap()
        .unwrap();
    let mut expected = rows;
    expected.retain(|(_, time), _| *time >= cutoff);
    assert_eq!(read_all(&files, manifest.files.values()).unwrap(), expected);
    // If all rows have expired, the files are dropped without output.
    manifest.cutoffs = model::Expiries::for_database(
        model::DatabaseId(1),
        model::Expiry::at(Timestamp(today().end() + 1)),
    );
    assert_eq!(
        compact_once(
            &files,
            &mut manifest,
            CompactionMode::Incremental,
            today().end() + 1
        )
        .unwrap()
        .unwrap(),
        CompactionAction::Expire
    );
    assert!(manifest.files.is_empty());
}

#[test]
#[ignore = "slow"]
fn large_rows_are_flushed_and_compacted_in_small_batches() {
    const ROWS: i64 = 1_000;
    const TEXT_BYTES: usize = 128 << 10;
    const MIB: i64 = 1 << 20;

    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let mut manifest = Manifest::default();
    for write in 0..4 {
        // Rows of different writes are interleaved in time.
        let row = |i: i64| {
            let fields = Fields {
                note: Some(random_text((write * ROWS + i) as u64, TEXT_BYTES)),
                ..Fields::default()
            };
            (
                (
                    (Some("camera".to_owned()), None),
                    today().start() + i * 4 + write,
                ),
                fields,
            )
        };
        let rows: Model = (0..ROWS / 4).map(row).collect();

        let log_range = write as u64 * 10..=write as u64 * 10 + 9;
        manifest.files.extend(
            flush_rows(&files, &rows, log_range)
                .unwrap()
                .into_iter()
                .map(|f| (f.path.clone(), f)),
        );
    }

    compact_all(&files, &mut manifest);
    let merged = manifest.files.values().next().unwrap();
    assert_eq!((manifest.files.len(), merged.rows), (1, ROWS as u64));

    let metadata = ParquetMetaDataReader::new()
        .parse_and_finish(&bytes::Bytes::from(bytes(&disk, merged)))
        .unwrap();
    let sizes: Vec<i64> = metadata
        .row_groups()
        .iter()
        .map(|group| group.compressed_size())
        .collect();
    assert!(
        sizes.len() > 1 && sizes.iter().all(|&size| size <= 70 * MIB),
        "row groups of {sizes:?} bytes"
    );

    let mut times = Vec::new();
    for batch in files.open(merged).unwrap().scan(&full_scan()).unwrap() {
        let batch = batch.unwrap();
        assert!(
            (1..=(4 << 20) / TEXT_BYTES).contains(&batch.num_rows()),
            "a batch of {} rows",
            batch.num_rows()
        );
        times.extend_from_slice(
            batch
                .column(0)
                .as_primitive::<TimestampNanosecondType>()
                .values(),
        );
    }
    assert_eq!(
        times,
        (0..ROWS).map(|i| today().start() + i).collect::<Vec<_>>()
    );
}

#[test]
fn row_buffered_for_encoding_selection_does_not_retain_other_rows_strings() {
    let row = |i: i64, bytes: usize| {
        (
            ((None, None), today().start() + i),
            Fields {
                note: Some("x".repeat(bytes)),
                ..Fields::default()
            },
        )
    };
    let both = batch(&Model::from([row(0, 20), row(1, 1 << 20)]));
    let mut file = files_on(&FaultInjectionFileSystem::new(1))
        .create(new_file(Some(TODAY), EncodingProfile::Compact))
        .unwrap();
    file.write(&both.slice(0, 1)).unwrap();
    let large = both
        .column(7)
        .as_string_view()
        .data_buffers()
        .last()
        .unwrap()
        .clone();
    drop(both);
    assert_eq!((large.len() >> 20, large.strong_count()), (1, 1));
}

#[test]
fn full_compaction_terminates_despite_concurrent_flushes() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let mut manifest = Manifest::default();
    let mut expected = Model::new();
    let mut next = 0;

    let mut flush = |manifest: &mut Manifest| {
        let rows = random_rows(next, 60, today().start() - 2 * DAY..=*today().end());
        apply_writes(&mut expected, &rows);
        let flushed = flush_rows(&files, &rows, next * 10..=next * 10 + 9).unwrap();
        manifest
            .files
            .extend(flushed.into_iter().map(|f| (f.path.clone(), f)));
        next += 1;
        LogIndex(next * 10 - 1)
    };

    let mut up_to = LogIndex(0);
    let mut rounds = 0;
    for _ in 0..4 {
        up_to = flush(&mut manifest);
    }
    while let Some(result) = compact_once(
        &files,
        &mut manifest,
        CompactionMode::Full { up_to },
        i64::MIN,
    ) {
        result.unwrap();
        flush(&mut manifest);
        rounds += 1;
        assert!(rounds < 20, "the compaction does not terminate");
    }

    let mut days: Vec<_> = manifest
        .files
        .values()
        .filter(|f| f.from <= up_to)
        .map(|f| (f.day, f.to <= up_to))
        .collect();
    days.sort();
    assert_eq!(
        days,
        [TODAY - 2, TODAY - 1, TODAY].map(|day| (Some(day), true)),
        "each earlier row is stored exactly once"
    );
    assert_eq!(read_all(&files, manifest.files.values()).unwrap(), expected);
}

#[test]
fn rows_spread_over_many_days_compact_into_few_files_and_keep_the_last_write() {
    const DAYS: i64 = 20_000;
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let mut manifest = Manifest::default();
    let mut expected = Model::new();

    let mut flush = |manifest: &mut Manifest, days: &mut dyn Iterator<Item = i64>, write: i64| {
        // Each write sets one field that is never overwritten and one that later writes overwrite.
        let row = |day: i64| {
            let fields = Fields {
                steps: Some(write),
                total: (write == day % 4).then_some(day as u64),
                ..Fields::default()
            };
            (
                ((Some("d".to_owned()), None), today().start() - day * DAY),
                fields,
            )
        };

        let rows: Model = days.map(row).collect();
        apply_writes(&mut expected, &rows);
        let flushed = flush_rows(&files, &rows, write as u64 * 10..=write as u64 * 10 + 9).unwrap();
        manifest
            .files
            .extend(flushed.into_iter().map(|f| (f.path.clone(), f)));
    };

    flush(&mut manifest, &mut (0..DAYS), 0);
    // These writes give some days their own files, between the two `late/` files.
    for write in 1..50 {
        flush(&mut manifest, &mut std::iter::once(write * 7), write);
    }
    flush(&mut manifest, &mut (0..DAYS).step_by(3), 50);

    compact_all(&files, &mut manifest);
    assert_eq!(
        manifest.files.len(),
        1 + 49 + 1,
        "one file for today, one for each day in between, and one for all other days"
    );
    assert_eq!(
        manifest.files.values().map(|f| f.rows).sum::<u64>(),
        DAYS as u64
    );
    assert_eq!(read_all(&files, manifest.files.values()).unwrap(), expected);
}
