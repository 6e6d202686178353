//! What a log holds after everything that can happen to it: cuts, rot, lost power, failing and full disks, random work.
//!
//! The model is a vector of records. Whatever was synced must be there; whatever was only appended may be there, as a
//! prefix; nothing else ever.

mod changes;
mod damage;
mod faults;
mod random;
mod threads;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc;

use bytes::Bytes;
use model::{LogIndex, Term};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use storage::Error;
use storage::disk::{Disk, FaultyDisk, RealDisk};
use storage::wal::{NewRecord, Opened, Record, Synced, Syncer, Wal, WalOptions, survey};

const DIR: &str = "shard-0/log";
/// Large enough for its header and some records, small enough that every test rolls over.
const FIRST_SEGMENT: u64 = 8 * 1024;

fn options(disk: &FaultyDisk) -> WalOptions {
    WalOptions {
        disk: Arc::new(disk.clone()),
        syncer: Syncer::inline(),
        dir: PathBuf::from(DIR),
        first_segment_bytes: FIRST_SEGMENT,
        max_segment_bytes: 2 * FIRST_SEGMENT,
    }
}

fn open(disk: &FaultyDisk) -> storage::Result<(Wal, Opened)> {
    Wal::open(options(disk))
}

/// A payload that says which record it is and in which life it was written.
fn payload(life: u64, index: u64, len: usize) -> Vec<u8> {
    let mut bytes = format!("life {life} record {index} ").into_bytes();
    let mut random = SmallRng::seed_from_u64(life << 32 | index);
    bytes.extend((0..len).map(|_| random.random::<u8>()));
    bytes
}

fn record(term: u64, index: u64, payload: Vec<u8>) -> Record {
    Record { kind: 1, term: Term(term), index: LogIndex(index), payload: Bytes::from(payload) }
}

fn append(wal: &mut Wal, records: &[Record]) -> storage::Result<storage::wal::Appended> {
    let new: Vec<NewRecord<'_>> =
        records.iter().map(|r| NewRecord { kind: r.kind, term: r.term, index: r.index, payload: &r.payload }).collect();
    wal.append(&new)
}

/// Syncs and waits for the answer.
fn sync(wal: &Wal, upto: storage::wal::Appended) -> Result<Synced, Arc<Error>> {
    let (answer, answered) = mpsc::sync_channel(1);
    wal.sync_then(upto, Box::new(move |result| answer.send(result).unwrap()));
    answered.recv().unwrap()
}

fn append_synced(wal: &mut Wal, records: &[Record]) {
    let appended = append(wal, records).unwrap();
    assert_eq!(sync(wal, appended).unwrap().last(), records.last().unwrap().index);
}

fn all(wal: &Wal, opened: &Opened) -> Vec<Record> {
    match opened.first {
        None => Vec::new(),
        Some((_, first)) => wal.reader().read(first, LogIndex(u64::MAX), usize::MAX).unwrap(),
    }
}

fn segments(disk: &FaultyDisk) -> Vec<PathBuf> {
    disk.files().into_iter().map(|(path, _)| path).filter(|path| path.extension().is_some_and(|e| e == "wal")).collect()
}

fn records(range: std::ops::Range<u64>, len: usize) -> Vec<Record> {
    range.map(|i| record(1, i, payload(0, i, len))).collect()
}
