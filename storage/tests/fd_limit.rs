//! The WAL keeps working when the process is out of file descriptors. This is a separate test
//! binary because the limit is process-wide.

use std::fs::File;
use std::sync::Arc;

use model::{LogIndex, Term};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use storage::fs::LocalFileSystem;
use storage::wal::{NewRecord, Syncer, Wal, WalOptions};

const SEGMENT_BYTES: u64 = 64 * 1024;

#[test]
fn wal_rolls_over_without_a_new_file_descriptor() {
    let dir = tempfile::tempdir().unwrap();
    let options = WalOptions {
        fs: Arc::new(LocalFileSystem),
        syncer: Syncer::inline(),
        dir: dir.path().join("log"),
        first_segment_bytes: SEGMENT_BYTES,
        max_segment_bytes: SEGMENT_BYTES,
    };
    let (mut wal, _) = Wal::open(options).unwrap();

    let payload = [7; SEGMENT_BYTES as usize * 2 / 5];
    let mut append = |index| {
        wal.append(&[NewRecord {
            kind: 1,
            term: Term(1),
            index: LogIndex(index),
            payload: &payload,
        }])
        .unwrap();
        wal.sync()
    };

    // Two records fill a segment, and by then the next segment is already open.
    (1..=2).for_each(|index| append(index).unwrap());

    let before = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(0),
            maximum: before.maximum,
        },
    )
    .unwrap();
    let opened = File::open("/dev/null");
    let synced = append(3);
    setrlimit(Resource::Nofile, before).unwrap();

    assert!(
        opened.is_err(),
        "the file descriptor limit was not in effect"
    );
    synced.unwrap();
}
