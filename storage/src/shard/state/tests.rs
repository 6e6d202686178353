use std::path::PathBuf;

use model::{DatabaseId, ReplicaId, SeriesKey, TableSchema};

use super::last_cache::MAX_STALE_LOADS;
use super::*;
use crate::fs::FaultInjectionFileSystem;
use crate::manifest::tests::file;

const TABLE: TableId = TableId(1);

/// Returns a state with one file, and that file.
fn state_with_one_file() -> (ShardState, FileMeta) {
    let file = file("a", 1, 0..=4);
    let mut manifest = Manifest {
        flushed: Some((Term(1), LogIndex(4))),
        ..Manifest::default()
    };
    manifest.files.insert(file.path.clone(), file.clone());
    (ShardState::restore(manifest, HashSet::new()).unwrap(), file)
}

fn save(state: &mut ShardState) {
    let update = state
        .begin_save(true)
        .expect("the manifest has unsaved changes");
    state.end_save(&update, true);
}

#[test]
fn save_after_an_edit_contains_only_its_files_until_one_fails() {
    let (mut state, input) = state_with_one_file();
    let other = file("other", 2, 0..=4);
    state.manifest.files.insert(other.path.clone(), other);
    state.replace_live();
    let output = FileMeta {
        level: 1,
        ..file("merged", 1, 0..=4)
    };
    state.stage_written(std::slice::from_ref(&output));
    let edit = ManifestEdit::Compact {
        inputs: vec![input.path.clone()],
        outputs: vec![output.clone()],
        replica: ReplicaId(1),
    };
    assert_eq!(state.apply_edit(LogIndex(5), &edit), ApplyOutcome::Applied);
    let update = state.begin_save(true).unwrap();
    assert_eq!(update.paths, Some([input.path, output.path.clone()].into()));
    assert_eq!(Vec::from_iter(update.manifest.files.values()), [&output]);
    assert_eq!(update.manifest.as_of, Some(LogIndex(5)));
    state.end_save(&update, false);
    let update = state.begin_save(true).unwrap();
    assert_eq!((update.paths, update.manifest.files.len()), (None, 2));
}

#[test]
fn dropped_file_is_deleted_once_the_manifest_is_saved_even_after_a_restart() {
    let (mut state, file) = state_with_one_file();
    state.apply_drop_tables(LogIndex(5), &[TABLE]);
    assert!(
        state.collect_obsolete(Instant::now()).is_empty(),
        "the saved manifest still references the file"
    );

    save(&mut state);
    let mut restarted = ShardState::restore(state.manifest.clone(), HashSet::new()).unwrap();
    for state in [&mut state, &mut restarted] {
        assert_eq!(state.collect_obsolete(Instant::now()), [file.path.as_str()]);
    }
}

#[test]
fn dropped_file_stays_while_a_pending_child_needs_it() {
    let (mut state, file) = state_with_one_file();
    state.manifest.split = Some(Box::new(SplitChild {
        child: ShardId(9),
        manifest: state.manifest.clone(),
    }));
    state.apply_drop_tables(LogIndex(5), &[TABLE]);
    save(&mut state);
    assert!(state.collect_obsolete(Instant::now()).is_empty());
    state.manifest.split = None;
    assert_eq!(state.collect_obsolete(Instant::now()), [file.path]);
}

#[test]
fn inputs_of_a_compaction_stay_until_the_manifest_without_them_is_on_disk() {
    let (mut state, input) = state_with_one_file();
    let output = FileMeta {
        level: 1,
        ..file("b", 1, 0..=4)
    };
    state.stage_written(std::slice::from_ref(&output));
    let edit = ManifestEdit::Compact {
        inputs: vec![input.path.clone()],
        outputs: vec![output],
        replica: ReplicaId(1),
    };
    assert_eq!(state.apply_edit(LogIndex(5), &edit), ApplyOutcome::Applied);
    let collect = |state: &mut ShardState| state.collect_obsolete(Instant::now());
    assert!(collect(&mut state).is_empty());
    let update = state.begin_save(true).unwrap();
    assert!(collect(&mut state).is_empty(), "the save is in progress");
    state.end_save(&update, false);
    assert!(collect(&mut state).is_empty(), "the save failed");
    save(&mut state);
    assert_eq!(collect(&mut state), [input.path]);
}

#[test]
fn table_with_repeated_stale_loads_is_excluded_from_cache() {
    let (mut state, _) = state_with_one_file();
    let parquet = ParquetFiles::new(
        Arc::new(FaultInjectionFileSystem::new(1)),
        PathBuf::from("shard"),
        ReplicaId(1),
    );

    let schema = TableSchema::new(TABLE, DatabaseId(1), "phone".into());
    let mut written = PointBatch::new(TABLE, 1);
    let series = written.push_series(SeriesKey::new([Some("d1")]).as_bytes());
    written.row_series.push(series);
    written.times.push(1);

    let write_and_flush = |state: &mut ShardState| {
        let start = state.manifest.flushed.map(|(_, index)| index);
        let end = state.applied.unwrap().next();
        state.active.insert(&[&written]);
        state.apply_seal(Term(1), end);
        let flush = ManifestEdit::Flush {
            start,
            end,
            term: Term(1),
            files: Vec::new(),
            replica: ReplicaId(1),
        };
        assert_eq!(state.apply_edit(end.next(), &flush), ApplyOutcome::Applied);
    };

    for stale_loads in 0..MAX_STALE_LOADS {
        assert_eq!(
            state.take_pending_cache_loads(),
            [(TABLE, stale_loads)].into()
        );
        let view = state.capture_files(parquet.clone());
        write_and_flush(&mut state);
        let newest = TableLastCache::new(
            &crate::shard::full_scan_request(&Arc::new(schema.clone())),
            Default::default(),
            1 << 20,
            1,
        )
        .unwrap();
        state.finish_cache_load(TABLE, &view, newest.map(Arc::new), 1 << 20, stale_loads);
        // Another flush before the next load.
        write_and_flush(&mut state);
    }
    assert!(state.take_pending_cache_loads().is_empty());

    let retried = (2..=40).filter(|_| {
        write_and_flush(&mut state);
        !state.take_pending_cache_loads().is_empty()
    });
    assert_eq!(retried.collect::<Vec<_>>(), [8, 16, 32]);
}

#[test]
fn cutoff_that_drops_no_file_does_not_trigger_a_save() {
    let (mut state, file) = state_with_one_file();
    let retain = |state: &mut ShardState, index, cutoff| {
        state.apply_retention(
            LogIndex(index),
            &Expiries::for_database(file.database, model::Expiry::at(model::Timestamp(cutoff))),
        )
    };
    retain(&mut state, 5, file.max_time);
    assert!(state.begin_save(true).is_none());
    assert_eq!(state.cutoffs.of(file.database, file.table).0, file.max_time);
    retain(&mut state, 6, file.max_time + 1);
    save(&mut state);
}

#[test]
fn dropped_file_is_deleted_even_if_later_saves_fail() {
    let (mut state, first) = state_with_one_file();
    let second = FileMeta {
        table: TableId(2),
        ..file("b", 1, 0..=4)
    };
    state
        .manifest
        .files
        .insert(second.path.clone(), second.clone());
    state.replace_live();
    state.apply_drop_tables(LogIndex(5), &[first.table]);
    save(&mut state);
    state.apply_drop_tables(LogIndex(6), &[second.table]);
    let fail_save = |state: &mut ShardState| {
        let update = state.begin_save(true).expect("the second drop is unsaved");
        state.end_save(&update, false);
    };
    fail_save(&mut state);
    assert_eq!(
        state.collect_obsolete(Instant::now()),
        [first.path],
        "the saved manifest still references the second file"
    );
    fail_save(&mut state);
    assert!(state.collect_obsolete(Instant::now()).is_empty());
    save(&mut state);
    assert_eq!(state.collect_obsolete(Instant::now()), [second.path]);
}

#[test]
fn entries_that_replace_lost_ones_take_effect() {
    // A leader that applied 50 entries, but whose log survived only up to index 10.
    let (mut state, file) = state_with_one_file();
    state.manifest.as_of = Some(LogIndex(50));
    let mut state = ShardState::restore(state.manifest, HashSet::new()).unwrap();
    state.reset_after_log_loss(LogIndex(10));
    let update = state
        .begin_save(false)
        .expect("the reset must be persisted");
    state.end_save(&update, true);
    let mut state = ShardState::restore(update.manifest, HashSet::new()).unwrap();
    state.apply_seal(Term(2), LogIndex(11));
    let flushed = FileMeta {
        to: LogIndex(11),
        ..self::file("b", 1, 5..=11)
    };
    state.stage_written(std::slice::from_ref(&flushed));
    let edit = ManifestEdit::Flush {
        start: Some(LogIndex(4)),
        end: LogIndex(11),
        term: Term(2),
        files: vec![flushed],
        replica: ReplicaId(1),
    };
    assert_eq!(state.apply_edit(LogIndex(12), &edit), ApplyOutcome::Applied);
    state.apply_drop_tables(LogIndex(13), &[TABLE]);
    assert!(state.live_files(file.table).next().is_none());
}

#[test]
fn follower_deletes_orphans_once_no_edit_can_reference_them() {
    let (_, input) = state_with_one_file();
    let orphan = FileMeta {
        level: 1,
        ..file("left", 1, 0..=4)
    };
    let (mut state, _) = state_with_one_file();
    state.orphans.insert(orphan.path.clone());
    state.set_recovered_log_end(LogIndex(6));
    let start = Instant::now();

    state.apply_control_entry(LogIndex(5), None);
    assert!(
        state
            .collect_obsolete(start + ORPHAN_GRACE_PERIOD)
            .is_empty(),
        "the log may still reference the file"
    );

    state.apply_control_entry(LogIndex(6), None);
    assert!(
        state
            .collect_obsolete(start + ORPHAN_GRACE_PERIOD)
            .is_empty(),
        "a leader may be about to reference the file"
    );
    assert_eq!(
        state.collect_obsolete(start + ORPHAN_GRACE_PERIOD * 2),
        std::slice::from_ref(&orphan.path)
    );

    // If an edit references it after all, it is fetched like any other missing file.
    let edit = ManifestEdit::Compact {
        inputs: vec![input.path],
        outputs: vec![orphan.clone()],
        replica: ReplicaId(1),
    };
    assert_eq!(
        (
            state.apply_edit(LogIndex(7), &edit),
            state.edits_behind(),
            state.missing_manifest_files()
        ),
        (ApplyOutcome::Applied, 1, vec![orphan])
    );
}
