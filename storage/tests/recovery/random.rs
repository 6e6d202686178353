//! Random work against a model, with power that is lost and I/O that fails at every place.

use super::*;

/// What a log must hold: synced records for sure, appended ones perhaps, truncated and purged ones no more.
#[derive(Clone, Debug, Default)]
struct Model {
    /// Every record that was appended and not truncated; the first has index 0.
    records: Vec<Record>,
    /// How many of them are durable for sure.
    synced: usize,
    /// Below this they may be gone.
    purged: u64,
    /// Set while a truncation has begun and did not return: from here on either is right.
    truncating: Option<usize>,
    vote: Vec<u8>,
    next_vote: Vec<u8>,
    life: u64,
}

impl Model {
    /// One random step; an error of the log ends the run.
    fn step(&mut self, wal: &mut Wal, random: &mut SmallRng) -> Result<(), String> {
        match random.random_range(0..100) {
            0..60 => {
                let count = random.random_range(1..6);
                let term = self.life + 1;
                let start = self.records.len() as u64;
                let new: Vec<Record> = (start..start + count)
                    .map(|i| {
                        let len = if random.random_bool(0.05) { 3000 } else { random.random_range(0..400) };
                        record(term, i, payload(self.life << 20 | random.random_range(0..1 << 20), i, len))
                    })
                    .collect();
                self.records.extend(new.iter().cloned());
                let appended = append(wal, &new).map_err(|e| e.to_string())?;
                if random.random_bool(0.6) {
                    let synced = sync(wal, appended).map_err(|e| e.to_string())?;
                    assert_eq!(synced.last().0 + 1, self.records.len() as u64);
                    self.synced = self.records.len();
                }
            }
            60..70 => {
                self.next_vote = random.random::<[u8; 16]>().to_vec();
                wal.save_hard_state(&self.next_vote).map_err(|e| e.to_string())?;
                self.vote = self.next_vote.clone();
            }
            70..80 if self.records.len() as u64 > self.purged => {
                let from = random.random_range(self.purged as usize..=self.records.len());
                self.truncating = Some(from);
                wal.truncate(LogIndex(from as u64)).map_err(|e| e.to_string())?;
                self.truncating = None;
                if from < self.records.len() {
                    self.records.truncate(from);
                    self.synced = from;
                }
                self.life += 1;
            }
            80..90 => {
                // Never beyond what is durable here.
                let upto = random.random_range(self.purged..=self.synced as u64);
                self.purged = upto;
                wal.purge(LogIndex(upto)).map_err(|e| e.to_string())?;
            }
            90..95 => wal.mark().map_err(|e| e.to_string())?,
            _ => {
                let found = wal.reader().read(LogIndex(self.purged), LogIndex(u64::MAX), 10_000).map_err(|e| e.to_string())?;
                let from = self.purged as usize;
                assert_eq!(found, self.records[from..from + found.len()]);
                assert!(!found.is_empty() || from == self.records.len());
            }
        }
        Ok(())
    }

    /// Compares a reopened log, and goes on from what it has.
    fn check(&mut self, wal: &Wal, opened: &Opened, context: &str) {
        let found = all(wal, opened);
        let first = opened.first.map_or(self.records.len() as u64, |(_, index)| index.0);
        let next = opened.last.map(|(_, index)| index.0 + 1);
        let certain = self.truncating.map_or(self.synced, |from| from.min(self.synced));
        match next {
            None => assert!(certain as u64 <= self.purged, "{context}: {certain} synced records are gone"),
            Some(next) => {
                assert!(first <= self.purged, "{context}: begins at {first}, purged were only those before {}", self.purged);
                assert!(next >= certain as u64, "{context}: ends before {next}, {certain} were synced");
                assert!(next <= self.records.len() as u64, "{context}: {next} were never written");
                assert_eq!(found, self.records[first as usize..next as usize], "{context}");
            }
        }
        let vote = opened.hard_state.as_deref().unwrap_or_default();
        assert!(vote == self.vote || vote == self.next_vote, "{context}: a vote was forgotten");
        self.vote = vote.to_vec();
        self.next_vote = vote.to_vec();
        self.records.truncate(next.unwrap_or(self.purged) as usize);
        self.synced = self.records.len();
        self.truncating = None;
        self.life += 1;
    }
}

/// 150 seeds, or those from `SEED` on, `SEEDS` of them.
fn seeds() -> std::ops::Range<u64> {
    let number = |name: &str| std::env::var(name).ok().and_then(|value| value.parse::<u64>().ok());
    let first = number("SEED").unwrap_or(0);
    first..first + number("SEEDS").unwrap_or(150)
}

#[test]
fn random_work_with_lost_power_keeps_everything_that_was_synced() {
    for seed in seeds() {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut disk = FaultyDisk::new(seed);
        let mut model = Model::default();
        for crash in 0..8 {
            let context = format!("seed {seed}, crash {crash}");
            let (mut wal, opened) = open(&disk).unwrap_or_else(|e| panic!("{context}: {e}"));
            model.check(&wal, &opened, &context);
            // Half the runs end by power loss between two steps, half in the middle of one.
            if random.random_bool(0.5) {
                disk.fail_from(random.random_range(1..400), ErrorKind::Other);
            }
            for _ in 0..random.random_range(1..60) {
                if model.step(&mut wal, &mut random).is_err() {
                    break;
                }
            }
            let next = if random.random_bool(0.8) { disk.power_loss(random.random()) } else { disk.kill() };
            drop(wal);
            disk = next;
        }
    }
}

/// The same fixed piece of work, with its n-th I/O failing, for every n until none fails.
#[test]
fn every_single_io_may_fail_once_or_for_good() {
    for (kind, sticky) in
        [(ErrorKind::Other, false), (ErrorKind::Other, true), (ErrorKind::StorageFull, false), (ErrorKind::StorageFull, true)]
    {
        let mut fired = 0;
        for n in 1.. {
            let disk = FaultyDisk::new(n);
            match sticky {
                true => disk.fail_from(n, kind),
                false => disk.fail_once(n, kind),
            }
            let mut model = Model::default();
            let mut random = SmallRng::seed_from_u64(99);
            let ran = open(&disk).map_err(|e| e.to_string()).and_then(|(mut wal, opened)| {
                model.check(&wal, &opened, "at first");
                (0..40).try_for_each(|_| model.step(&mut wal, &mut random))
            });
            let ios = disk.ios();
            disk.heal();
            let context = format!("I/O {n}, {kind}, sticky {sticky}");
            for after in [disk.power_loss(n), disk.kill()] {
                let mut model = model.clone();
                let (wal, opened) = open(&after).unwrap_or_else(|e| panic!("{context}: {e} ({ran:?})"));
                model.check(&wal, &opened, &context);
            }
            if ios < n {
                assert!(ran.is_ok(), "{context}: {ran:?}");
                break;
            }
            fired += 1;
        }
        assert!(fired > 100, "{fired} I/Os were tried");
    }
}

#[test]
fn recovery_that_fails_at_any_io_can_be_repeated() {
    let disk = FaultyDisk::new(5);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..80, 300));
    append(&mut wal, &records(80..85, 300)).unwrap();
    // The power goes in the middle of a truncation: the cut must be finished by whoever opens the log.
    disk.fail_from(8, ErrorKind::Other);
    wal.truncate(LogIndex(20)).unwrap_err();
    for n in 1.. {
        let disk = disk.power_loss(n);
        disk.fail_from(n, ErrorKind::Other);
        let failed = open(&disk).is_err();
        let disk = disk.power_loss(n);
        let (wal, opened) = open(&disk).unwrap_or_else(|e| panic!("I/O {n}: {e}"));
        let found = all(&wal, &opened);
        assert!(found.len() == 20 || found.len() >= 80, "I/O {n}: {}", found.len());
        assert_eq!(found, records(0..found.len() as u64, 300));
        if !failed {
            return;
        }
    }
}
