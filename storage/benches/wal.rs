//! Benchmarks WAL append and sync against a baseline of `pwrite` + `fdatasync` of the same bytes on
//! a comparable file.
//!
//! `cargo bench -p storage --bench wal` prints the latency of one durable append of 256 B, 4 KiB,
//! 64 KiB and 1 MiB. Both sides overwrite blocks that were zeroed and synced beforehand: the WAL
//! recycles its segments, and the baseline file is written circularly through the page cache. Set
//! `WAL_DIR` to a directory on the disk under test; the default is the system's temporary
//! directory.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc;

use divan::Bencher;
use divan::counter::BytesCount;
use model::{LogIndex, Term};
use storage::fs::LocalFileSystem;
use storage::wal::{NewRecord, Syncer, Wal, WalOptions};

const SIZES: [usize; 4] = [256, 4 * 1024, 64 * 1024, 1024 * 1024];
const SEGMENT_BYTES: u64 = 64 * 1024 * 1024;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    divan::main();
}

fn temp_dir() -> tempfile::TempDir {
    let parent = std::env::var_os("WAL_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    tempfile::tempdir_in(parent).expect("create temporary directory")
}

/// A WAL in steady state: new records are appended and old ones are purged.
struct WalFixture {
    wal: Wal,
    next_index: u64,
    payload: Vec<u8>,
    synced_tx: mpsc::SyncSender<()>,
    synced_rx: mpsc::Receiver<()>,
    _dir: tempfile::TempDir,
}

impl WalFixture {
    fn open(syncer: Syncer, payload: usize) -> WalFixture {
        let dir = temp_dir();
        let options = WalOptions {
            fs: Arc::new(LocalFileSystem),
            syncer,
            dir: dir.path().join("log"),
            first_segment_bytes: SEGMENT_BYTES,
            max_segment_bytes: SEGMENT_BYTES,
        };
        let (wal, _) = Wal::open(options).expect("a new log");

        let (synced_tx, synced_rx) = mpsc::sync_channel(1);
        let payload = (0..payload).map(|i| (i * 31) as u8).collect();
        let mut log = WalFixture {
            wal,
            next_index: 0,
            payload,
            synced_tx,
            synced_rx,
            _dir: dir,
        };

        // Warm up until every segment is a recycled one.
        (0..4 * SEGMENT_BYTES / (1024 * 1024)).for_each(|_| log.append(&vec![7; 1024 * 1024]));
        log
    }

    fn append(&mut self, payload: &[u8]) {
        let record = NewRecord {
            kind: 1,
            term: Term(1),
            index: LogIndex(self.next_index),
            payload,
        };
        let appended = self.wal.append(&[record]).expect("an append");
        let synced_tx = self.synced_tx.clone();
        self.wal.sync_async(
            appended,
            Box::new(move |synced| {
                synced.expect("a sync");
                synced_tx.send(()).expect("the bench waits");
            }),
        );
        self.synced_rx.recv().expect("the callback is called");
        self.next_index += 1;
        // Purge about as often as flushes would.
        if self.wal.reader().bytes() > 2 * SEGMENT_BYTES {
            self.wal.purge(LogIndex(self.next_index)).expect("a purge");
        }
    }

    fn bench(mut self, bencher: Bencher<'_, '_>) {
        let payload = std::mem::take(&mut self.payload);
        bencher
            .counter(BytesCount::new(payload.len()))
            .bench_local(|| self.append(&payload));
    }
}

/// The latency that a replica sees: the Raft task appends, and the sync thread syncs and invokes
/// the callback.
#[divan::bench(args = SIZES)]
fn wal_with_sync_thread(bencher: Bencher<'_, '_>, bytes: usize) {
    WalFixture::open(Syncer::start(1), bytes).bench(bencher);
}

/// The same without the round trip to the sync thread.
#[divan::bench(args = SIZES)]
fn wal_with_inline_sync(bencher: Bencher<'_, '_>, bytes: usize) {
    WalFixture::open(Syncer::inline(), bytes).bench(bencher);
}

/// Baseline: the same bytes with `pwrite` and `fdatasync`.
#[divan::bench(args = SIZES)]
fn pwrite_and_fdatasync(bencher: Bencher<'_, '_>, bytes: usize) {
    let dir = temp_dir();
    let file: File = OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .open(dir.path().join("file"))
        .expect("a new file");
    let zeros = vec![0; 1024 * 1024];
    for offset in (0..SEGMENT_BYTES).step_by(zeros.len()) {
        file.write_all_at(&zeros, offset).expect("zeros");
    }
    file.sync_all().expect("a sync");
    let payload: Vec<u8> = (0..bytes).map(|i| (i * 31) as u8).collect();
    let mut offset = 0;
    bencher.counter(BytesCount::new(bytes)).bench_local(|| {
        file.write_all_at(&payload, offset).expect("a write");
        file.sync_data().expect("a sync");
        offset = (offset + bytes as u64) % SEGMENT_BYTES;
    });
}
