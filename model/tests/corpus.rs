//! Replays the fuzz corpus (`tests/fuzz/corpus`) as regression tests.

use std::path::Path;

#[path = "../../tests/fuzz/checks/batch_decode.rs"]
mod batch_decode;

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
fn batch_decode_corpus_passes() {
    replay("batch_decode", batch_decode::check);
}
