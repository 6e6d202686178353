//! Random workloads checked against a model, with power loss and I/O errors at every point.

use super::*;

/// The expected contents of the WAL. Synced records must be present, unsynced and purged records
/// may be, and truncated records must not be.
#[derive(Clone, Debug, Default)]
struct Model {
    /// Every record that was appended and not truncated, starting at index 0.
    records: Vec<Record>,
    /// Number of records that are guaranteed to be durable.
    synced: usize,
    /// Records below this index may have been purged.
    purged: u64,
    /// Start index of a truncation that did not complete. Records from there on may or may not be
    /// present.
    truncating: Option<usize>,
    vote: Vec<u8>,
    next_vote: Vec<u8>,
    generation: u64,
}

impl Model {
    /// Performs one random operation. A WAL error ends the run.
    fn step(&mut self, wal: &mut Wal, rng: &mut SmallRng) -> Result<(), String> {
        match rng.random_range(0..100) {
            0..60 => {
                let count = rng.random_range(1..6);
                let term = self.generation + 1;
                let start = self.records.len() as u64;
                let new: Vec<Record> = (start..start + count)
                    .map(|i| {
                        let len = if rng.random_bool(0.05) {
                            3000
                        } else {
                            rng.random_range(0..400)
                        };
                        record(
                            term,
                            i,
                            payload(self.generation << 20 | rng.random_range(0..1 << 20), i, len),
                        )
                    })
                    .collect();

                self.records.extend(new.iter().cloned());
                let appended = append(wal, &new).map_err(|e| e.to_string())?;
                if rng.random_bool(0.6) {
                    let synced = sync(wal, appended).map_err(|e| e.to_string())?;
                    assert_eq!(synced.last().0 + 1, self.records.len() as u64);
                    self.synced = self.records.len();
                }
            }
            60..70 => {
                self.next_vote = rng.random::<[u8; 16]>().to_vec();
                wal.save_hard_state(&self.next_vote)
                    .map_err(|e| e.to_string())?;
                self.vote = self.next_vote.clone();
            }
            70..80 if self.records.len() as u64 > self.purged => {
                let from = rng.random_range(self.purged as usize..=self.records.len());
                self.truncating = Some(from);
                wal.truncate(LogIndex(from as u64))
                    .map_err(|e| e.to_string())?;
                self.truncating = None;
                if from < self.records.len() {
                    self.records.truncate(from);
                    self.synced = from;
                }
                self.generation += 1;
            }
            80..90 => {
                // Never purge beyond the durable index.
                let up_to = rng.random_range(self.purged..=self.synced as u64);
                self.purged = up_to;
                wal.purge(LogIndex(up_to)).map_err(|e| e.to_string())?;
            }
            90..95 => wal.write_mark().map_err(|e| e.to_string())?,
            _ => {
                let actual = wal
                    .reader()
                    .read(LogIndex(self.purged), LogIndex(u64::MAX), 10_000)
                    .map_err(|e| e.to_string())?;
                let from = self.purged as usize;
                assert_eq!(actual, self.records[from..from + actual.len()]);
                assert!(!actual.is_empty() || from == self.records.len());
            }
        }

        Ok(())
    }

    /// Checks a reopened WAL against the model, then updates the model to match what was recovered.
    fn check(&mut self, wal: &Wal, opened: &RecoveryInfo, context: &str) {
        let actual = read_all(wal, opened);
        let first = opened
            .first
            .map_or(self.records.len() as u64, |(_, index)| index.0);
        let next = opened.last.map(|(_, index)| index.0 + 1);
        let guaranteed = self
            .truncating
            .map_or(self.synced, |from| from.min(self.synced));

        match next {
            None => assert!(
                guaranteed as u64 <= self.purged,
                "{context}: {guaranteed} synced records were lost"
            ),
            Some(next) => {
                assert!(
                    first <= self.purged,
                    "{context}: starts at {first}, but only records before {} were purged",
                    self.purged
                );
                assert!(
                    next >= guaranteed as u64,
                    "{context}: ends before {next}, but {guaranteed} records were synced"
                );
                assert!(
                    next <= self.records.len() as u64,
                    "{context}: recovered {next} records, more than were written"
                );
                assert_eq!(
                    actual,
                    self.records[first as usize..next as usize],
                    "{context}"
                );
            }
        }

        let vote = opened.hard_state.as_deref().unwrap_or_default();
        assert!(
            vote == self.vote || vote == self.next_vote,
            "{context}: a vote was lost"
        );

        self.vote = vote.to_vec();
        self.next_vote = vote.to_vec();
        self.records.truncate(next.unwrap_or(self.purged) as usize);
        self.synced = self.records.len();
        self.truncating = None;
        self.generation += 1;
    }
}

/// Returns `SEEDS` seeds (default 150) starting at `SEED` (default 0).
fn seeds() -> std::ops::Range<u64> {
    let env_u64 = |name: &str| {
        std::env::var(name)
            .ok()
            .and_then(|value| value.parse::<u64>().ok())
    };
    let first = env_u64("SEED").unwrap_or(0);
    first..first + env_u64("SEEDS").unwrap_or(150)
}

#[test]
fn random_workload_with_power_loss_keeps_every_synced_record() {
    for seed in seeds() {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut disk = FaultInjectionFileSystem::new(seed);
        let mut model = Model::default();
        for crash in 0..8 {
            let context = format!("seed {seed}, crash {crash}");
            let (mut wal, opened) = open(&disk).unwrap_or_else(|e| panic!("{context}: {e}"));
            model.check(&wal, &opened, &context);
            // Half of the runs lose power between operations, the other half during one.
            if rng.random_bool(0.5) {
                disk.fail_from(rng.random_range(1..400), ErrorKind::Other);
            }
            for _ in 0..rng.random_range(1..60) {
                if model.step(&mut wal, &mut rng).is_err() {
                    break;
                }
            }
            let next = if rng.random_bool(0.8) {
                disk.power_loss(rng.random())
            } else {
                disk.kill()
            };
            drop(wal);
            disk = next;
        }
    }
}

/// Runs a fixed workload with its n-th I/O failing, for every n until the workload completes
/// without reaching it.
#[test]
fn wal_recovers_from_a_transient_or_permanent_failure_of_any_io() {
    for (kind, sticky) in [
        (ErrorKind::Other, false),
        (ErrorKind::Other, true),
        (ErrorKind::StorageFull, false),
        (ErrorKind::StorageFull, true),
    ] {
        let mut fired = 0;
        for n in 1.. {
            let disk = FaultInjectionFileSystem::new(n);
            if sticky {
                disk.fail_from(n, kind)
            } else {
                disk.fail_once(n, kind)
            }

            let mut model = Model::default();
            let mut rng = SmallRng::seed_from_u64(99);
            let result = open(&disk)
                .map_err(|e| e.to_string())
                .and_then(|(mut wal, opened)| {
                    model.check(&wal, &opened, "initial open");
                    (0..40).try_for_each(|_| model.step(&mut wal, &mut rng))
                });
            let ios = disk.io_count();
            disk.clear_faults();

            let context = format!("I/O {n}, {kind}, sticky {sticky}");
            for after in [disk.power_loss(n), disk.kill()] {
                let mut model = model.clone();
                let (wal, opened) =
                    open(&after).unwrap_or_else(|e| panic!("{context}: {e} ({result:?})"));
                model.check(&wal, &opened, &context);
            }

            if ios < n {
                assert!(result.is_ok(), "{context}: {result:?}");
                break;
            }
            fired += 1;
        }
        assert!(fired > 100, "{fired} I/Os were tried");
    }
}

#[test]
fn recovery_failing_at_any_io_can_be_retried() {
    let disk = FaultInjectionFileSystem::new(5);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..80, 300));
    append(&mut wal, &records(80..85, 300)).unwrap();
    // Lose power during a truncation. Recovery must complete it.
    disk.fail_from(8, ErrorKind::Other);
    wal.truncate(LogIndex(20)).unwrap_err();
    for n in 1.. {
        let disk = disk.power_loss(n);
        disk.fail_from(n, ErrorKind::Other);
        let failed = open(&disk).is_err();
        let disk = disk.power_loss(n);
        let (wal, opened) = open(&disk).unwrap_or_else(|e| panic!("I/O {n}: {e}"));
        let actual = read_all(&wal, &opened);
        assert!(
            actual.len() == 20 || actual.len() >= 80,
            "I/O {n}: {}",
            actual.len()
        );
        assert_eq!(actual, records(0..actual.len() as u64, 300));
        if !failed {
            return;
        }
    }
}
