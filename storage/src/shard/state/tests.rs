use std::path::PathBuf;

use model::{ReplicaId, SeriesKey, TableSchema};

use super::newest::MAX_LATE;
use super::*;
use crate::disk::FaultyDisk;
use crate::manifest::tests::file;
use crate::parquet_file::KEEP_DROPPED;

const TABLE: TableId = TableId(1);

/// A shard with one file, and that.
fn with_a_file() -> (State, FileMeta) {
    let file = file("a", 1, 0..=4);
    let mut manifest = Manifest { flushed: Some((Term(1), LogIndex(4))), ..Manifest::default() };
    manifest.files.insert(file.path.clone(), file.clone());
    (State::restore(manifest, HashSet::new()).unwrap(), file)
}

fn save(state: &mut State) {
    let manifest = state.begin_save().expect("there is something to save");
    state.end_save(&manifest, true);
}

#[test]
fn a_large_manifest_that_lacks_only_merges_is_saved_later_and_their_inputs_stay() {
    for (others, waits) in [(10, false), (4_000, true)] {
        let (mut state, input) = with_a_file();
        state.manifest.files.extend((0..others).map(|day| file("other", 2 + day, 0..=4)).map(|file| (format!("{:?}", file.day), file)));
        let before = Instant::now();
        state.changed();
        save(&mut state);
        let merged = FileMeta { level: 1, ..file("merged", 1, 0..=4) };
        state.made(std::slice::from_ref(&merged));
        let edit = ManifestEdit::Compact { inputs: vec![input.path], outputs: vec![merged], replica: ReplicaId(1) };
        assert_eq!(state.edit(LogIndex(5), &edit), Outcome::Done);
        assert_eq!(state.save_may_wait(before), waits);
        assert!(state.sweep(before, KEEP_DROPPED).is_empty());
        assert!(!state.save_may_wait(Instant::now() + LONGEST_UNSAVED));
        state.drop_tables(LogIndex(6), &[TABLE]);
        assert!(!state.save_may_wait(before), "nothing else waits");
    }
}

#[test]
fn a_dropped_file_leaves_after_a_day_without_any_write() {
    let (mut state, file) = with_a_file();
    let start = Instant::now();
    state.drop_tables(LogIndex(5), &[TABLE]);
    let dropped = Instant::now();
    assert!(state.sweep(dropped + KEEP_DROPPED, KEEP_DROPPED).is_empty(), "the manifest on disk names it");
    save(&mut state);
    assert!(state.sweep(start + KEEP_DROPPED - Duration::from_nanos(1), KEEP_DROPPED).is_empty());
    assert_eq!(state.sweep(dropped + KEEP_DROPPED, KEEP_DROPPED), [file.path]);
}

#[test]
fn a_dropped_file_stays_while_a_shard_that_was_split_off_is_to_begin_with_it() {
    let (mut state, file) = with_a_file();
    state.manifest.split = Some(Box::new(SplitOff { child: ShardId(9), manifest: state.manifest.clone() }));
    state.drop_tables(LogIndex(5), &[TABLE]);
    save(&mut state);
    let later = Instant::now() + KEEP_DROPPED;
    assert!(state.sweep(later, KEEP_DROPPED).is_empty());
    state.manifest.split = None;
    assert_eq!(state.sweep(later, KEEP_DROPPED), [file.path]);
}

#[test]
fn a_restart_does_not_begin_the_day_of_a_dropped_file_anew() {
    let (mut state, file) = with_a_file();
    state.drop_tables(LogIndex(5), &[TABLE]);
    save(&mut state);
    let start = Instant::now();
    assert!(state.sweep(start, KEEP_DROPPED).is_empty());
    assert!(state.begin_save().is_none(), "nothing has changed");
    assert!(state.sweep(start + KEEP_DROPPED / 2, KEEP_DROPPED).is_empty());
    let manifest = state.begin_save().expect("it says how long the file was kept");
    let mut state = State::restore(manifest, HashSet::new()).unwrap();
    assert_eq!(state.sweep(Instant::now() + KEEP_DROPPED / 2, KEEP_DROPPED), [file.path]);
}

#[test]
fn the_inputs_of_a_compaction_stay_until_the_manifest_without_them_is_on_disk() {
    let (mut state, input) = with_a_file();
    let output = FileMeta { level: 1, ..file("b", 1, 0..=4) };
    state.made(std::slice::from_ref(&output));
    let edit = ManifestEdit::Compact { inputs: vec![input.path.clone()], outputs: vec![output], replica: ReplicaId(1) };
    assert_eq!(state.edit(LogIndex(5), &edit), Outcome::Done);
    let sweep = |state: &mut State| state.sweep(Instant::now(), KEEP_DROPPED);
    assert!(sweep(&mut state).is_empty());
    let manifest = state.begin_save().unwrap();
    assert!(sweep(&mut state).is_empty(), "it is being saved");
    state.end_save(&manifest, false);
    assert!(sweep(&mut state).is_empty(), "it was not saved");
    save(&mut state);
    assert_eq!(sweep(&mut state), [input.path]);
}

#[test]
fn a_table_whose_newest_rows_are_always_read_too_late_is_asked_from_its_files() {
    let (mut state, _) = with_a_file();
    let parquet = ParquetFiles::new(Arc::new(FaultyDisk::new(1)), PathBuf::from("shard"), ReplicaId(1));
    let schema = TableSchema::new(TABLE, DatabaseId(1), "phone".into());
    let mut written = PointBatch::new(TABLE, 1);
    let series = written.push_series(SeriesKey::new([Some("d1")]).as_bytes());
    written.row_series.push(series);
    written.times.push(1);
    let write_and_flush = |state: &mut State| {
        let (start, end) = (state.manifest.flushed.map(|(_, index)| index), state.applied.unwrap().next());
        state.active.insert(&[&written]);
        state.seal(Term(1), end);
        let flush = ManifestEdit::Flush { start, end, term: Term(1), files: Vec::new(), replica: ReplicaId(1) };
        assert_eq!(state.edit(end.next(), &flush), Outcome::Done);
    };
    for late in 0..MAX_LATE {
        assert_eq!(state.take_unsure(), [(TABLE, late)].into());
        let view = state.capture_files(parquet.clone());
        write_and_flush(&mut state);
        let newest = TableLastRows::of(&schema, Box::new(std::iter::empty()), 1 << 20).unwrap();
        state.recalled(TABLE, &view, newest.map(Arc::new), 1 << 20, late);
        // Another one before they are read again.
        write_and_flush(&mut state);
    }
    assert!(state.take_unsure().is_empty());
    let tried_again = (2..=40).filter(|_| {
        write_and_flush(&mut state);
        !state.take_unsure().is_empty()
    });
    assert_eq!(tried_again.collect::<Vec<_>>(), [8, 16, 32]);
}

#[test]
fn a_cutoff_that_drops_no_file_is_left_to_the_log() {
    let (mut state, file) = with_a_file();
    let retain = |state: &mut State, index, cutoff| state.retain(LogIndex(index), file.database, Timestamp(cutoff));
    retain(&mut state, 5, file.max_time);
    assert!(state.begin_save().is_none());
    assert_eq!(state.cutoffs[&file.database.0], file.max_time);
    retain(&mut state, 6, file.max_time + 1);
    save(&mut state);
}

#[test]
fn a_dropped_file_makes_room_for_the_manifest_that_cannot_be_saved() {
    let (mut state, first) = with_a_file();
    let second = FileMeta { table: TableId(2), ..file("b", 1, 0..=4) };
    state.manifest.files.insert(second.path.clone(), second.clone());
    state.replace_live();
    state.drop_tables(LogIndex(5), &[first.table]);
    save(&mut state);
    state.drop_tables(LogIndex(6), &[second.table]);
    let no_room = |state: &mut State| {
        let manifest = state.begin_save().expect("the second drop is to be saved");
        state.end_save(&manifest, false);
    };
    no_room(&mut state);
    let later = Instant::now() + KEEP_DROPPED;
    assert_eq!(state.sweep(later, KEEP_DROPPED), [first.path], "the manifest on disk names the second one");
    no_room(&mut state);
    assert!(state.sweep(later, KEEP_DROPPED).is_empty());
    save(&mut state);
    assert_eq!(state.sweep(later, KEEP_DROPPED), [second.path]);
}

#[test]
fn entries_that_follow_lost_ones_have_their_effect() {
    // The state of a leader that had applied 50 entries, and of its log only those up to 10.
    let (mut state, file) = with_a_file();
    state.manifest.as_of = Some(LogIndex(50));
    let mut state = State::restore(state.manifest, HashSet::new()).unwrap();
    state.go_on_after(LogIndex(10));
    let manifest = state.begin_save().expect("a restart must know it too");
    state.end_save(&manifest, true);
    let mut state = State::restore(manifest, HashSet::new()).unwrap();
    state.seal(Term(2), LogIndex(11));
    let flushed = FileMeta { to: LogIndex(11), ..self::file("b", 1, 5..=11) };
    state.made(std::slice::from_ref(&flushed));
    let edit =
        ManifestEdit::Flush { start: Some(LogIndex(4)), end: LogIndex(11), term: Term(2), files: vec![flushed], replica: ReplicaId(1) };
    assert_eq!(state.edit(LogIndex(12), &edit), Outcome::Done);
    state.drop_tables(LogIndex(13), &[TABLE]);
    assert!(state.live_files(file.table).next().is_none());
}

#[test]
fn a_replica_that_only_follows_lets_go_of_what_an_earlier_process_left_once_no_edit_can_name_it() {
    let (_, input) = with_a_file();
    let left = FileMeta { level: 1, ..file("left", 1, 0..=4) };
    let (mut state, _) = with_a_file();
    state.orphans.insert(left.path.clone());
    state.log_ends(LogIndex(6));
    let start = Instant::now();
    state.other(LogIndex(5), None);
    assert!(state.sweep(start + KEEP_ORPHANS, KEEP_DROPPED).is_empty(), "the log may name it");
    state.other(LogIndex(6), None);
    assert!(state.sweep(start + KEEP_ORPHANS, KEEP_DROPPED).is_empty(), "a leader may be about to name it");
    assert_eq!(state.sweep(start + KEEP_ORPHANS * 2, KEEP_DROPPED), std::slice::from_ref(&left.path));
    // One that is named after all is missing like any other, and is fetched.
    let edit = ManifestEdit::Compact { inputs: vec![input.path], outputs: vec![left.clone()], replica: ReplicaId(1) };
    assert_eq!((state.edit(LogIndex(7), &edit), state.edits_behind(), state.lacks()), (Outcome::Done, 1, vec![left]));
}
