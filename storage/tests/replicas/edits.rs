//! What entries do to the manifest, and when that is on disk.

use model::{LogIndex, TableId, Term};
use storage::disk::FaultyDisk;
use storage::{Entry, Error, Outcome, ScanRequest, Shard, Snapshot};

use crate::support::*;

#[test]
fn an_edit_is_applied_without_the_disk_and_the_log_is_kept_until_it_is_saved() {
    let disk = FaultyDisk::new(1);
    let shard = open_on(&disk, 1).unwrap();
    let written = rows("d1", 0..12, 1);
    let edit = Entry::Manifest(flushed(&[&shard], 0, &write(1, 1, &written)));
    let ios = disk.ios();
    assert_eq!(apply(&shard, 2, &edit), [Outcome::Done]);
    assert_eq!((disk.ios(), shard.purgeable()), (ios, None));
    // A crash leaves the state before, and the log brings the rest.
    let again = open_on(&disk.kill(), 1).unwrap();
    assert_eq!(again.flushed().0, None);
    apply(&again, 0, &write(1, 1, &written));
    apply(&again, 1, &Entry::Seal);
    assert_eq!(apply(&again, 2, &edit), [Outcome::Done]);
    assert_eq!((read(&again.view(), 1), again.stats().memtable_rows), (written, 0));
    shard.tidy().unwrap();
    assert_eq!(shard.purgeable(), Some(LogIndex(2)));
}

/// Whoever follows cuts its log by what the manifest says.
#[test]
fn a_manifest_that_is_believed_stays_when_the_power_goes() {
    for failing in 1.. {
        let disk = FaultyDisk::new(failing);
        let shard = open_on(&disk, 1).unwrap();
        let save_a_flush = |at: u64| {
            let edit = Entry::Manifest(flushed(&[&shard], at, &write(at, 1, &rows("d1", 0..3, at as i64))));
            apply(&shard, at + 2, &edit);
            shard.tidy()
        };
        save_a_flush(0).unwrap();
        let edit = Entry::Manifest(flushed(&[&shard], 3, &write(3, 1, &rows("d1", 0..3, 3))));
        apply(&shard, 5, &edit);
        disk.fail_from(failing, std::io::ErrorKind::Other);
        let saved = shard.tidy();
        drop(shard);
        let disk = disk.kill();
        let believed = open_on(&disk, 1).unwrap().flushed().0;
        assert_eq!(open_on(&disk.power_loss(failing), 1).unwrap().flushed().0, believed, "failing at {failing}");
        if saved.is_ok() {
            assert!(failing > 1, "no save was interrupted");
            return assert_eq!(believed, Some((Term(1), LogIndex(4))));
        }
    }
}

/// No manifest was saved since the first entry, so all of the log is replayed: what is in files leaves memory on the way.
#[test]
fn a_long_log_is_replayed_in_no_more_memory_than_it_was_applied_in() {
    const FLUSHES: u64 = 20;
    let (disk, leader) = (FaultyDisk::new(6), open_on(&FaultyDisk::new(7), 1).unwrap());
    let follower = open_on(&disk, 2).unwrap();
    let (mut log, mut most, mut all) = (Vec::new(), 0, 0);
    for n in 0..FLUSHES {
        let written = write(n, 1, &rows(&format!("d{n}"), 0..12, 1));
        let edit = flushed(&[&leader, &follower], 3 * n, &written);
        most = most.max(follower.memtable_bytes());
        all += follower.memtable_bytes();
        send_missing(&leader, &follower, edit.files()).unwrap();
        let edit = Entry::Manifest(edit);
        for shard in [&leader, &follower] {
            assert_eq!(apply(shard, 3 * n + 2, &edit), [Outcome::Done]);
        }
        log.extend([written, Entry::Seal, edit]);
    }
    assert!(all > 10 * most, "{all} bytes are no long log where memory holds {most}");
    let killed = open_on(&disk.kill(), 2).unwrap();
    assert_eq!(killed.flushed().0, None);
    for (index, entry) in (0..).zip(&log) {
        apply(&killed, index, entry);
        assert!(killed.memtable_bytes() <= most, "entry {index}: {} bytes, and {most} when it was applied first", killed.memtable_bytes());
    }
    assert_eq!((killed.stats().memtable_rows, read(&killed.view(), 1).len() as u64), (0, 12 * FLUSHES));
}

#[test]
fn what_was_refused_between_two_drops_of_a_table_is_refused_when_it_is_replayed() {
    let disk = FaultyDisk::new(2);
    let shard = open_on(&disk, 1).unwrap();
    let drop = Entry::DropTables(vec![TableId(1)]);
    // One part for both tables, by somebody who has not heard of the drop: it is stored whole or not at all.
    let (Entry::Write(mut stale), Entry::Write(other)) = (write(1, 1, &rows("d1", 0..5, 1)), write(2, 2, &rows("d1", 0..5, 1))) else {
        unreachable!()
    };
    stale[0].batches.extend(other[0].batches.clone());
    let log = [drop.clone(), Entry::Write(stale), drop];
    let replay = |shard| (0..).zip(&log).map(|(index, entry)| apply(shard, index, entry)).collect::<Vec<_>>();
    let outcomes = replay(&shard);
    assert_eq!(outcomes[1], [Outcome::Dropped]);
    shard.tidy().unwrap();
    assert_eq!(replay(&open_on(&disk.kill(), 1).unwrap()), outcomes);
}

/// Of these one is in a file, one in a memtable that is closed and one in the open one. A fourth stays.
#[test]
fn tables_that_one_entry_drops_are_gone_from_each_replica_however_it_learns_of_it() {
    let disk = FaultyDisk::new(4);
    let shard = open_on(&disk, 1).unwrap();
    let written = rows("d1", 0..5, 1);
    let write = |table: u32| write(u64::from(table), table, &written);
    let edit = flushed(&[&shard], 0, &write(1));
    let dropped = Entry::DropTables([1, 2, 3].map(TableId).to_vec());
    let log = [write(1), Entry::Seal, Entry::Manifest(edit), write(2), Entry::Seal, write(3), write(4), dropped];
    let catch_up = |shard: &Shard| {
        let next = shard.stats().applied.map_or(0, |index| index.0 + 1);
        for (index, entry) in (next..).zip(&log[next as usize..]) {
            apply(shard, index, entry);
        }
        let shown = [1, 2, 3, 4].map(|table| read(&shard.view(), table).len());
        assert_eq!((shown, shard.files().len(), shard.stats().memtable_rows), ([0, 0, 0, 5], 0, 5));
        shard.snapshot().unwrap().encode()
    };
    let state = catch_up(&shard);
    let killed_before_it_was_saved = open_on(&disk.kill(), 1).unwrap();
    shard.tidy().unwrap();
    let killed_after = open_on(&disk.kill(), 1).unwrap();
    let installed = open_on(&FaultyDisk::new(5), 2).unwrap();
    installed.install(Snapshot::decode(&state).unwrap()).unwrap();
    for replica in [killed_before_it_was_saved, killed_after, installed] {
        assert_eq!(catch_up(&replica), state);
    }
}

#[test]
fn whoever_asks_for_a_dropped_table_is_told_to_plan_anew() {
    let disk = FaultyDisk::new(3);
    let shard = open_on(&disk, 1).unwrap();
    let written = rows("d1", 0..5, 1);
    apply(&shard, 0, &write(1, 1, &written));
    let before = shard.view();
    apply(&shard, 1, &Entry::DropTables(vec![TableId(1)]));
    shard.tidy().unwrap();
    let request = ScanRequest::whole(catalog().table(TableId(1)).unwrap().1, 50);
    for view in [shard.view(), open_on(&disk.kill(), 1).unwrap().view()] {
        for refused in [view.scan(&request).err(), view.latest(&request).err()] {
            assert!(matches!(refused, Some(Error::StaleSchema { newest: None, .. })), "{refused:?}");
        }
    }
    assert_eq!(read(&before, 1), written, "a query that has begun goes on");
}
