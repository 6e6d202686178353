//! Fails each I/O of a flush in turn. No partial file is ever referenced, and a retry of the flush
//! succeeds.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use model::{LogIndex, ReplicaId, Term};
use storage::fs::{FaultInjectionFileSystem, LocalFileSystem};
use storage::manifest::{Manifest, ManifestEdit};
use storage::sst::{ParquetFiles, verify};
use storage::{Error, Result};

use crate::files::support::*;

/// Returns rows for today and for two earlier days with few rows, which share a `late/` file.
fn three_days(seed: u64) -> Model {
    let mut rows = random_rows(seed, 60, today());
    for (seed, days) in [(seed + 1, 3), (seed + 2, 5)] {
        let start = today().start() - days * DAY;
        rows.extend(random_rows(seed, 10, start..=start + DAY - 1));
    }
    rows
}

#[test]
fn flush_writes_the_newest_day_and_one_late_file() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let rows = three_days(1);
    let metas = flush_rows(&files, &rows, 3..=8).unwrap();
    assert_eq!(
        metas.iter().map(|f| f.day).collect::<Vec<_>>(),
        [Some(TODAY), None]
    );
    assert!(
        metas
            .iter()
            .all(|f| (f.from, f.to, f.level) == (LogIndex(3), LogIndex(8), 0))
    );
    assert_eq!(read_all(&files, &metas).unwrap(), rows);
}

#[test]
fn flush_failing_at_any_io_leaves_no_files_and_succeeds_on_retry() {
    for kind in [ErrorKind::StorageFull, ErrorKind::Other] {
        let mut failed = 0;
        for n in 1.. {
            let disk = FaultInjectionFileSystem::new(n);
            let files = files_on(&disk);
            let rows = three_days(n);
            disk.fail_once(n, kind);
            let flushed = flush_rows(&files, &rows, 0..=9);
            disk.clear_faults();
            match flushed {
                Ok(metas) => {
                    assert_eq!(read_all(&files, &metas).unwrap(), rows);
                    break;
                }
                Err(error) => {
                    failed += 1;
                    if kind == ErrorKind::StorageFull {
                        assert!(matches!(error, Error::DiskFull { .. }), "I/O {n}: {error}");
                    }
                    assert_eq!(file_paths(&disk), Vec::<String>::new(), "I/O {n}");
                    let metas = flush_rows(&files, &rows, 0..=9).unwrap();
                    assert_eq!(read_all(&files, &metas).unwrap(), rows);
                }
            }
        }
        assert!(failed > 10, "{failed} I/Os");
    }
}

#[test]
fn flush_on_a_full_disk_succeeds_once_space_is_freed() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let rows = three_days(1);
    disk.set_capacity(2_000);
    assert!(matches!(
        flush_rows(&files, &rows, 0..=9),
        Err(Error::DiskFull { .. })
    ));
    assert_eq!(file_paths(&disk), Vec::<String>::new());
    disk.set_capacity(1 << 20);
    let metas = flush_rows(&files, &rows, 0..=9).unwrap();
    assert_eq!(read_all(&files, &metas).unwrap(), rows);
}

#[test]
fn listing_ignores_stray_files() {
    let dir = tempfile::tempdir().unwrap();
    let files = ParquetFiles::new(
        Arc::new(LocalFileSystem),
        dir.path().to_owned(),
        ReplicaId(7),
    );
    let meta = flush_rows(&files, &random_rows(1, 10, today()), 0..=9)
        .unwrap()
        .remove(0);
    for ancestor in dir
        .path()
        .join(&meta.path)
        .ancestors()
        .skip(1)
        .take_while(|ancestor| *ancestor != dir.path())
    {
        std::fs::write(ancestor.join(".DS_Store"), "left here").unwrap();
    }
    assert_eq!(files.list().unwrap(), [meta.path]);
}

/// Flushes, applies the edit and saves the manifest, as a shard does.
fn flush_and_save(
    disk: &FaultInjectionFileSystem,
    manifest: &mut Manifest,
    rows: &Model,
    end: u64,
) -> Result<()> {
    let files = files_on(disk);
    let start = manifest.flushed.map(|(_, index)| index);
    let metas = flush_rows(&files, rows, start.map_or(0, |i| i.0 + 1)..=end)?;
    let edit = ManifestEdit::Flush {
        start,
        end: LogIndex(end),
        term: Term(1),
        files: metas,
        replica: ReplicaId(7),
    };
    let mut next = manifest.clone();
    assert!(next.apply_edit(&edit).is_some());
    next.save(disk, Path::new(DIR))?;
    *manifest = next;
    Ok(())
}

#[test]
fn every_file_in_the_manifest_is_intact_after_power_loss_or_kill_at_any_io() {
    let mut completed = false;
    for n in 1.. {
        let disk = FaultInjectionFileSystem::new(n);
        let mut manifest = Manifest::default();
        let first = three_days(1);
        flush_and_save(&disk, &mut manifest, &first, 9).unwrap();
        let mut both = first.clone();
        apply_writes(&mut both, &three_days(3));

        disk.fail_from(n, ErrorKind::Other);
        let saved = flush_and_save(&disk, &mut manifest, &three_days(3), 19);
        for (crash, after) in [("power loss", disk.power_loss(n)), ("kill", disk.kill())] {
            let loaded = Manifest::load(&after, Path::new(DIR)).unwrap().unwrap();
            for meta in loaded.files.values() {
                let verified = verify(&after, Path::new(DIR), meta).map_err(|e| e.to_string());
                assert_eq!(verified, Ok(()), "{crash} at I/O {n}");
            }

            let rows = read_all(&files_on(&after), loaded.files.values()).unwrap();
            let expected = if loaded.flushed == Some((Term(1), LogIndex(19))) {
                &both
            } else {
                &first
            };
            assert_eq!(rows, *expected, "{crash} at I/O {n}");
            assert!(
                saved.is_err() || loaded.flushed == Some((Term(1), LogIndex(19))),
                "{crash} at I/O {n}"
            );

            // Listing finds the orphans of the crash, and no live file is mistaken for one.
            let files = files_on(&after);
            let listed = files.list().unwrap();
            let orphans = loaded.orphans(listed.iter().map(String::as_str));
            files.remove(orphans);
            assert_eq!(
                files.list().unwrap().len(),
                loaded.files.len(),
                "{crash} at I/O {n}"
            );
        }

        if saved.is_ok() {
            completed = true;
            break;
        }
    }
    assert!(completed);
}
