//! Randomized test of three replicas that share one log. File transfers fail, and replicas restart,
//! lose power, fall behind and are replaced.
//!
//! Invariants: each replica returns exactly the rows of the entries that it has applied, each entry
//! has the same outcome on every replica, and once all have caught up their states are
//! byte-for-byte identical.
//!
//! A failure prints its seed. `ALLUVIUM_SEED=… cargo test -p storage replicas::random` runs
//! only that case.

use std::io::ErrorKind;

use model::{TableId, Timestamp};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::compaction::CompactionMode;
use storage::file_meta::FileMeta;
use storage::fs::FaultInjectionFileSystem;
use storage::manifest::ManifestEdit;
use storage::shard::CatchUpResult;
use storage::{ApplyOutcome, Entry, ReadView, Shard, Snapshot};

use crate::replicas::support::*;

const CASES: u64 = 60;
const STEPS: usize = 150;

struct Replica {
    id: u128,
    disk: FaultInjectionFileSystem,
    shard: Shard,
    /// Index of the next entry to apply.
    next: u64,
    /// Entries below this index may already have taken effect on this disk. Only for those may the
    /// outcome of a manifest edit differ from its first outcome.
    replay_end: u64,
    /// Open read views, each with its expected rows.
    open_views: Vec<(ReadView, Tables)>,
}

impl Replica {
    fn new(id: u128, disk: FaultInjectionFileSystem, replay_end: u64) -> Replica {
        let shard = open_on(&disk, id).unwrap();
        let next = shard.flushed().0.map_or(0, |(_, index)| index.0 + 1);
        Replica {
            id,
            disk,
            shard,
            next,
            replay_end,
            open_views: Vec::new(),
        }
    }

    fn is_caught_up(&self) -> bool {
        self.next >= self.replay_end && self.shard.stats().edits_behind == 0
    }
}

struct Harness {
    rng: StdRng,
    replicas: Vec<Replica>,
    log: Vec<Entry>,
    /// The outcomes of each entry, recorded by the first replica that applied it.
    outcomes: Vec<Option<Vec<ApplyOutcome>>>,
    /// The expected rows before each entry, and after the last.
    tables: Vec<Tables>,
    cutoff: i64,
    sequence: u64,
    /// Lowest id of a table that has not been dropped.
    first_table: u32,
    next_id: u128,
    counts: Coverage,
}

/// Counts of the scenarios that were exercised, to check that the test covers them.
#[derive(Debug, Default)]
struct Coverage {
    behind: u64,
    caught_up: u64,
    installed: u64,
    compacted: u64,
    chunked: u64,
}

impl Harness {
    fn new(seed: u64) -> Harness {
        let replicas = (1..=3)
            .map(|id| Replica::new(id, FaultInjectionFileSystem::new(seed * 100 + id as u64), 0))
            .collect();
        Harness {
            rng: StdRng::seed_from_u64(seed),
            replicas,
            log: Vec::new(),
            outcomes: Vec::new(),
            tables: vec![Tables::new()],
            cutoff: i64::MIN,
            sequence: 0,
            first_table: 1,
            next_id: 4,
            counts: Coverage::default(),
        }
    }

    fn any_replica(&mut self) -> usize {
        self.rng.random_range(0..self.replicas.len())
    }

    /// Appends an entry to the log and records its effect on the expected rows.
    fn propose(&mut self, entry: Entry, effect: impl FnOnce(&mut Tables)) {
        let mut tables = self.tables.last().unwrap().clone();
        effect(&mut tables);
        self.tables.push(tables);
        self.log.push(entry);
        self.outcomes.push(None);
    }

    fn any_rows(&mut self) -> (u32, Rows) {
        let table = self
            .rng
            .random_range(self.first_table..self.first_table + 2);
        let mut rows = Rows::new();
        for _ in 0..self.rng.random_range(1..20) {
            let device = format!("d{}", self.rng.random_range(0..4));
            let a = self
                .rng
                .random_bool(0.7)
                .then(|| self.rng.random_range(0..1_000));
            let b =
                (a.is_none() || self.rng.random_bool(0.5)).then(|| self.rng.random_range(0..1_000));
            rows.insert(
                (device, START + self.rng.random_range(0..60) * HOUR),
                (a, b),
            );
        }
        (table, rows)
    }

    fn write(&mut self) {
        let (table, rows) = self.any_rows();
        self.sequence += 1;
        self.propose(write(self.sequence, table, &rows), |tables| {
            apply_writes(tables.entry(table).or_default(), &rows)
        });
    }

    /// Proposes a chunked write, possibly with other entries between its chunks, and randomly
    /// retries it.
    fn write_chunked(&mut self) {
        let points: Vec<(u32, Rows)> = (0..self.rng.random_range(2..5))
            .map(|_| self.any_rows())
            .collect();
        self.sequence += 1;
        let chunks = chunked_write(self.sequence, &points);

        let mut stored = false;
        for _ in 0..self.rng.random_range(1..4) {
            let mut is_contiguous = true;
            for (chunk_index, chunk) in chunks.iter().enumerate() {
                let first_table = self.first_table;
                match self.rng.random_range(0..20) {
                    0 => self.write(),
                    1 => {
                        self.propose(Entry::Seal, |_| ());
                        is_contiguous &= chunk_index == 0;
                    }
                    2 => self.drop_table(),
                    3 => self.restart(),
                    4 => self.apply_some(),
                    // The leader failed mid-write.
                    5 => return,
                    _ => {}
                }

                is_contiguous &= chunk_index == 0 || self.first_table == first_table;
                let is_complete = is_contiguous
                    && chunk_index + 1 == chunks.len()
                    && points.iter().all(|(table, _)| *table >= self.first_table);
                let stores = is_complete && !stored;
                stored |= stores;
                self.counts.chunked += u64::from(stores);
                self.propose(chunk.clone(), |tables| {
                    if stores {
                        points.iter().for_each(|(table, rows)| {
                            apply_writes(tables.entry(*table).or_default(), rows)
                        });
                    }
                });
            }
        }
    }

    /// Retries an earlier write. It is deduplicated and changes nothing.
    fn retry_write(&mut self) {
        let writes: Vec<Entry> = self
            .log
            .iter()
            .filter(|entry| matches!(entry, Entry::Write(_)))
            .cloned()
            .collect();
        if !writes.is_empty() {
            let n = self.rng.random_range(0..writes.len());
            self.propose(writes[n].clone(), |_| ());
        }
    }

    fn apply_retention(&mut self) {
        self.cutoff = self.cutoff.max(START + self.rng.random_range(0..40) * HOUR);
        let entry = Entry::Retention(model::Expiries::for_database(
            DATABASE,
            model::Expiry::at(Timestamp(self.cutoff)),
        ));
        self.propose(entry, |_| ());
    }

    /// Drops one or two tables, then proposes a stale write to the first.
    fn drop_table(&mut self) {
        let table = self.first_table;
        let after = table + self.rng.random_range(1..=2);
        if after + 1 > *TABLES.end() {
            return;
        }
        self.first_table = after;
        self.propose(
            Entry::DropTables((table..after).map(TableId).collect()),
            |tables| tables.retain(|table, _| *table >= after),
        );
        self.sequence += 1;
        let rows = Rows::from([(("late".to_owned(), START), (Some(1), None))]);
        self.propose(write(self.sequence, table, &rows), |_| ());
    }

    /// Applies entries up to `end` on one replica and compares their outcomes.
    fn apply_until(&mut self, replica_index: usize, end: u64) {
        let replica = &mut self.replicas[replica_index];
        while replica.next < end {
            let index = replica.next;
            let entry = &self.log[index as usize];
            let behind = replica.shard.stats().edits_behind;
            let outcome = apply(&replica.shard, index, entry);
            self.counts.behind += u64::from(behind == 0 && replica.shard.stats().edits_behind > 0);
            replica.next += 1;
            let first = self.outcomes[index as usize].get_or_insert_with(|| outcome.clone());
            let replayed = index < replica.replay_end && matches!(entry, Entry::Manifest(_));
            assert!(
                replayed || outcome == *first,
                "entry {index} on replica {}: {outcome:?}, was {first:?}: {entry:?}",
                replica.id
            );
        }
    }

    fn apply_some(&mut self) {
        let replica_index = self.any_replica();
        let next = self.replicas[replica_index].next;
        let end = self.rng.random_range(next..=self.log.len() as u64);
        self.apply_until(replica_index, end);
    }

    fn apply_all(&mut self, replica_index: usize) {
        self.apply_until(replica_index, self.log.len() as u64);
    }

    /// Sends a file, sometimes injecting a failure. Returns whether it arrived.
    fn send(&mut self, from: usize, to: usize, file: &FileMeta) -> bool {
        let sender = &self.replicas[from].shard;
        let receiver = &self.replicas[to];
        match self.rng.random_range(0..10) {
            0 => {
                // The transfer is interrupted.
                if let Ok(sent) = sender.open_for_sending(&file.path) {
                    let mut partial = receiver.shard.receive_file(file).unwrap();
                    partial
                        .write(
                            &sent
                                .read(0, self.rng.random_range(0..file.bytes as usize))
                                .unwrap(),
                        )
                        .unwrap();
                }
                false
            }
            1 => {
                receiver
                    .disk
                    .fail_once(self.rng.random_range(1..12), ErrorKind::Other);
                let sent = send(sender, &receiver.shard, file).is_ok();
                receiver.disk.clear_faults();
                sent
            }
            _ => send(sender, &receiver.shard, file).is_ok(),
        }
    }

    fn propose_edit(&mut self, replica_index: usize, edit: ManifestEdit) {
        let replicate_to_all = self.rng.random_bool(0.7);
        for to in 0..self.replicas.len() {
            if to != replica_index && (replicate_to_all || self.rng.random_bool(0.3)) {
                for file in self.replicas[to].shard.missing_files(edit.files()) {
                    self.send(replica_index, to, &file);
                }
            }
        }
        // The edit may be lost, preceded by other entries, or proposed twice.
        if self.rng.random_bool(0.9) {
            match self.rng.random_range(0..12) {
                0 => self.write(),
                1 => self.drop_table(),
                2 => self.propose(Entry::Manifest(edit.clone()), |_| ()),
                3 => self.restart(),
                _ => {}
            }
            self.propose(Entry::Manifest(edit), |_| ());
        }
    }

    fn flush(&mut self) {
        let replica_index = self.any_replica();
        if self.rng.random_bool(0.7) {
            self.propose(Entry::Seal, |_| ());
        }
        self.apply_all(replica_index);
        match self.replicas[replica_index].shard.flush(&catalog()) {
            Ok(Some(edit)) => self.propose_edit(replica_index, edit),
            Ok(None) => {}
            Err(error) => assert!(
                self.replicas[replica_index].shard.stats().edits_behind > 0,
                "{error}"
            ),
        }
    }

    fn compact(&mut self) {
        let replica_index = self.any_replica();
        self.apply_all(replica_index);
        let mode = if self.rng.random_bool(0.7) {
            FULL
        } else {
            CompactionMode::Incremental
        };
        match self.replicas[replica_index]
            .shard
            .compact(&catalog(), None, mode)
        {
            Ok(Some(edit)) => {
                self.counts.compacted += 1;
                self.propose_edit(replica_index, edit);
            }
            Ok(None) => {}
            Err(error) => assert!(
                self.replicas[replica_index].shard.stats().edits_behind > 0,
                "{error}"
            ),
        }
    }

    /// Restarts a replica after a kill or a power loss, possibly in the middle of an operation.
    fn restart(&mut self) {
        let replica_index = self.any_replica();
        if self.rng.random_bool(0.3) {
            self.replicas[replica_index]
                .disk
                .fail_from(self.rng.random_range(1..30), ErrorKind::Other);
            let end = self
                .rng
                .random_range(self.replicas[replica_index].next..=self.log.len() as u64);
            self.apply_until(replica_index, end);
        }
        let replica = &mut self.replicas[replica_index];
        let disk = if self.rng.random_bool(0.5) {
            replica.disk.power_loss(self.rng.random())
        } else {
            replica.disk.kill()
        };
        *replica = Replica::new(replica.id, disk, replica.next.max(replica.replay_end));
    }

    /// Lets a lagging replica fetch its missing files from another replica.
    fn catch_up(&mut self) {
        let replica_index = self.any_replica();
        if self.replicas[replica_index].shard.stats().edits_behind == 0 && self.rng.random_bool(0.9)
        {
            return;
        }
        let from = self.any_replica();
        let snapshot = self.replicas[from].shard.snapshot().unwrap();
        for file in self.replicas[replica_index]
            .shard
            .missing_files(snapshot.files())
        {
            self.send(from, replica_index, &file);
        }
        if let Ok(CatchUpResult::MissingFiles(files)) = self.replicas[replica_index]
            .shard
            .catch_up_from_snapshot(snapshot.clone())
        {
            for file in files {
                let from = self.any_replica();
                self.send(from, replica_index, &file);
            }
            self.counts.caught_up += u64::from(matches!(
                self.replicas[replica_index]
                    .shard
                    .catch_up_from_snapshot(snapshot),
                Ok(CatchUpResult::Complete)
            ));
        }
    }

    /// Installs a snapshot on a replica as if the log had been purged. Succeeds only if all its
    /// files arrive.
    fn install(&mut self) {
        let replica_index = self.any_replica();
        let from = self.any_replica();
        let snapshot =
            Snapshot::decode(&self.replicas[from].shard.snapshot().unwrap().encode()).unwrap();
        let Some((_, flushed)) = snapshot
            .flushed()
            .filter(|(_, index)| index.0 >= self.replicas[replica_index].next)
        else {
            return;
        };
        for file in self.replicas[replica_index]
            .shard
            .missing_files(snapshot.files())
        {
            self.send(from, replica_index, &file);
        }
        let ahead = self.replicas[from].next.max(self.replicas[from].replay_end);
        let replica = &mut self.replicas[replica_index];
        if self.rng.random_bool(0.3) {
            replica
                .disk
                .fail_once(self.rng.random_range(1..8), ErrorKind::Other);
        }
        let installed = replica.shard.install_snapshot(snapshot);
        replica.disk.clear_faults();
        if installed.is_ok() {
            self.counts.installed += 1;
            replica.next = flushed.0 + 1;
        }
        // After a failure, the disk may have either state.
        replica.replay_end = replica.replay_end.max(ahead);
    }

    /// Replaces a replica that lost its disk with an empty one.
    fn replace(&mut self) {
        // Do not remove a replica that may have the only copy of a file.
        let replica_index = self.any_replica();
        let others_caught_up = (0..self.replicas.len())
            .all(|i| i == replica_index || (self.replicas[i].is_caught_up()));
        if others_caught_up
            && self
                .replicas
                .iter()
                .all(|r| r.next == self.log.len() as u64)
        {
            self.replicas[replica_index] = Replica::new(
                self.next_id,
                FaultInjectionFileSystem::new(self.rng.random()),
                0,
            );
            self.next_id += 1;
        }
    }

    fn rows(&self, next: u64, cutoff: i64) -> Tables {
        let mut tables = self.tables[next as usize].clone();
        tables
            .values_mut()
            .for_each(|rows| rows.retain(|(_, time), _| *time >= cutoff));
        tables
    }

    /// Returns the retention cutoff in effect before an entry.
    fn cutoff_at(&self, next: u64) -> i64 {
        let cutoffs = self.log[..next as usize]
            .iter()
            .filter_map(|entry| match entry {
                Entry::Retention(update) => Some(update.get(DATABASE, None)?.hidden_before.0),
                _ => None,
            });
        cutoffs.max().unwrap_or(i64::MIN)
    }

    fn check(&mut self, replica_index: usize) {
        let replica = &self.replicas[replica_index];
        // During replay over a later manifest, later drops are already visible, so skip the check.
        if replica.next >= replica.replay_end {
            let expected = self.rows(replica.next, self.cutoff_at(replica.next));
            let view = replica.shard.view();
            assert_view_has(&view, &expected, replica.id);
            if self.rng.random_bool(0.1) {
                self.replicas[replica_index]
                    .open_views
                    .push((view, expected));
            }
        }
        if self.rng.random_bool(0.2) {
            self.replicas[replica_index].open_views.truncate(1);
        }
        let replica = &self.replicas[replica_index];
        replica
            .open_views
            .iter()
            .for_each(|(view, expected)| assert_view_has(view, expected, replica.id));
    }

    fn step(&mut self) {
        match self.rng.random_range(0..100) {
            0..20 => self.write(),
            20..24 => self.write_chunked(),
            24..26 => self.retry_write(),
            26..44 => self.apply_some(),
            44..56 => self.flush(),
            56..62 => self.compact(),
            62..68 => self.restart(),
            68..74 => self.catch_up(),
            74..80 => self.install(),
            80 => self.replace(),
            81 => self.apply_retention(),
            82 => self.drop_table(),
            83..86 => {
                let replica_index = self.any_replica();
                self.replicas[replica_index].shard.checkpoint().unwrap();
            }
            _ => {
                let replica_index = self.any_replica();
                self.check(replica_index);
            }
        }
    }

    /// Lets every replica apply all entries and fetch all files, then checks that they are
    /// identical.
    fn converge(&mut self) {
        (0..self.replicas.len()).for_each(|replica_index| self.apply_all(replica_index));
        for _ in 0..200 {
            for replica_index in 0..self.replicas.len() {
                let from = self.any_replica();
                let snapshot = self.replicas[from].shard.snapshot().unwrap();
                if let Ok(CatchUpResult::MissingFiles(files)) = self.replicas[replica_index]
                    .shard
                    .catch_up_from_snapshot(snapshot)
                {
                    for file in files {
                        let from = self.any_replica();
                        self.send(from, replica_index, &file);
                    }
                }
            }
        }
        for replica_index in 0..self.replicas.len() {
            assert!(
                self.replicas[replica_index].is_caught_up(),
                "replica {} did not catch up",
                self.replicas[replica_index].id
            );
            self.check(replica_index);
            let state =
                |replica_index: usize| self.replicas[replica_index].shard.snapshot().unwrap();
            assert_eq!(state(replica_index).files(), state(0).files());
            assert_eq!(state(replica_index).encode(), state(0).encode());
        }
    }
}

fn assert_view_has(view: &ReadView, expected: &Tables, id: u128) {
    for table in TABLES {
        let expected = expected.get(&table).cloned().unwrap_or_default();
        assert_eq!(read(view, table), expected, "table {table} on replica {id}");
        if !expected.is_empty() {
            assert_eq!(
                read_unordered(view, table),
                expected,
                "unordered table {table} on replica {id}"
            );
        }
    }
}

#[test]
fn replicas_converge_despite_missed_files() {
    let seeds = match std::env::var("ALLUVIUM_SEED") {
        Ok(seed) => vec![seed.parse().expect("ALLUVIUM_SEED is a number")],
        Err(_) => (0..CASES).collect::<Vec<u64>>(),
    };

    let mut sum = Coverage::default();
    let mut failed = Vec::new();
    for &seed in &seeds {
        let result = std::panic::catch_unwind(|| {
            let mut harness = Harness::new(seed);
            (0..STEPS).for_each(|_| harness.step());
            harness.converge();
            harness.counts
        });
        match result {
            Ok(counts) => {
                sum.behind += counts.behind;
                sum.caught_up += counts.caught_up;
                sum.installed += counts.installed;
                sum.compacted += counts.compacted;
                sum.chunked += counts.chunked;
            }
            Err(_) => {
                println!("ALLUVIUM_SEED={seed} failed");
                failed.push(seed);
            }
        }
    }

    println!("{sum:?}");
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    let is_covered = |count: u64| seeds.len() == 1 || count > seeds.len() as u64 / 6;
    assert!(
        is_covered(sum.behind)
            && is_covered(sum.caught_up)
            && is_covered(sum.installed)
            && is_covered(sum.compacted)
            && is_covered(sum.chunked),
        "{sum:?}"
    );
}
