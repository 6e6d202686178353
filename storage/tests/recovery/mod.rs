//! WAL recovery tests: torn writes, bit rot, power loss, I/O errors, full disks and random
//! workloads.
//!
//! The model is a vector of records. Every synced record must be recovered. A prefix of the
//! unsynced records may be recovered. Nothing else may be.

mod concurrency;
mod corruption;
mod faults;
mod operations;
mod random;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc;

use bytes::Bytes;
use model::{LogIndex, Term};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use storage::Error;
use storage::fs::{FaultInjectionFileSystem, FileSystem, LocalFileSystem};
use storage::wal::{
    NewRecord, Record, RecoveryInfo, SyncReceipt, Syncer, Wal, WalOptions, inspect,
};

const DIR: &str = "shard-0/log";
/// Large enough for the header and a few records, small enough that every test rolls over to a new
/// segment.
const FIRST_SEGMENT_BYTES: u64 = 8 * 1024;

fn options(disk: &FaultInjectionFileSystem) -> WalOptions {
    WalOptions {
        fs: Arc::new(disk.clone()),
        syncer: Syncer::inline(),
        dir: PathBuf::from(DIR),
        first_segment_bytes: FIRST_SEGMENT_BYTES,
        max_segment_bytes: 2 * FIRST_SEGMENT_BYTES,
    }
}

fn open(disk: &FaultInjectionFileSystem) -> storage::Result<(Wal, RecoveryInfo)> {
    Wal::open(options(disk))
}

/// Returns a payload that identifies its record index and generation.
fn payload(generation: u64, index: u64, len: usize) -> Vec<u8> {
    let mut bytes = format!("life {generation} record {index} ").into_bytes();
    let mut rng = SmallRng::seed_from_u64(generation << 32 | index);
    bytes.extend((0..len).map(|_| rng.random::<u8>()));
    bytes
}

fn record(term: u64, index: u64, payload: Vec<u8>) -> Record {
    Record {
        kind: 1,
        term: Term(term),
        index: LogIndex(index),
        payload: Bytes::from(payload),
    }
}

fn append(wal: &mut Wal, records: &[Record]) -> storage::Result<storage::wal::AppendReceipt> {
    let new: Vec<NewRecord<'_>> = records
        .iter()
        .map(|r| NewRecord {
            kind: r.kind,
            term: r.term,
            index: r.index,
            payload: &r.payload,
        })
        .collect();
    wal.append(&new)
}

/// Syncs and waits for completion.
fn sync(wal: &Wal, up_to: storage::wal::AppendReceipt) -> Result<SyncReceipt, Arc<Error>> {
    let (tx, rx) = mpsc::sync_channel(1);
    wal.sync_async(up_to, Box::new(move |result| tx.send(result).unwrap()));
    rx.recv().unwrap()
}

fn append_synced(wal: &mut Wal, records: &[Record]) {
    let appended = append(wal, records).unwrap();
    assert_eq!(
        sync(wal, appended).unwrap().last(),
        records.last().unwrap().index
    );
}

fn read_all(wal: &Wal, opened: &RecoveryInfo) -> Vec<Record> {
    match opened.first {
        None => Vec::new(),
        Some((_, first)) => wal
            .reader()
            .read(first, LogIndex(u64::MAX), usize::MAX)
            .unwrap(),
    }
}

fn segments(disk: &FaultInjectionFileSystem) -> Vec<PathBuf> {
    disk.files()
        .into_iter()
        .map(|(path, _)| path)
        .filter(|path| path.extension().is_some_and(|e| e == "wal"))
        .collect()
}

fn records(range: std::ops::Range<u64>, len: usize) -> Vec<Record> {
    range.map(|i| record(1, i, payload(0, i, len))).collect()
}
