//! Replays the fuzz corpus (`tests/fuzz/corpus`) as regression tests.

use std::path::Path;

#[path = "../../../tests/fuzz/checks/entry_decode.rs"]
mod entry_decode;

#[path = "../../../tests/fuzz/checks/wal_record.rs"]
mod wal_record;

fn replay(target: &str, check: fn(&[u8])) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../tests/fuzz/corpus")
        .join(target);
    let mut files: Vec<_> = dir
        .read_dir()
        .expect("the corpus directory exists")
        .map(|f| f.expect("read directory entry").path())
        .collect();
    files.sort();
    assert!(!files.is_empty(), "{} is empty", dir.display());
    for file in files {
        // Print the path so that the test output identifies a failing input.
        println!("{}", file.display());
        check(&std::fs::read(&file).expect("read corpus file"));
    }
}

#[test]
fn entry_decode_corpus_passes() {
    replay("entry_decode", entry_decode::check);
}

#[test]
fn wal_record_corpus_passes() {
    replay("wal_record", wal_record::check);
}
