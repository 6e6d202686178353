//! Replays the fuzzing corpus (`tests/fuzz/corpus`) as regression tests.

use std::path::Path;

#[path = "../../tests/fuzz/checks/framed.rs"]
mod framed;
#[path = "../../tests/fuzz/checks/http_body.rs"]
mod http_body;
#[path = "../../tests/fuzz/checks/json.rs"]
mod json;
#[path = "../../tests/fuzz/checks/line_protocol.rs"]
mod line_protocol;
#[path = "../../tests/fuzz/checks/samples.rs"]
mod samples;

fn replay(target: &str, check: fn(&[u8])) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../tests/fuzz/corpus")
        .join(target);
    let mut files: Vec<_> = directory
        .read_dir()
        .expect("failed to list the corpus")
        .map(|f| f.expect("a file").path())
        .collect();
    files.sort();
    assert!(!files.is_empty(), "{} is empty", directory.display());
    for file in files {
        // Print the path so that the test output identifies a failing input.
        println!("{}", file.display());
        check(&std::fs::read(&file).expect("failed to read the input"));
    }
}

#[test]
fn framed_corpus_passes() {
    replay("framed", framed::check);
}

#[test]
fn line_protocol_corpus_passes() {
    replay("line_protocol", line_protocol::check);
}

#[test]
fn http_body_corpus_passes() {
    replay("http_body", http_body::check);
}

#[test]
fn json_corpus_passes() {
    replay("json", json::check);
}

#[test]
fn samples_corpus_passes_with_any_byte_changed() {
    replay("samples", |body| {
        samples::check(body);
        for index in 0..body.len() {
            for mask in [0x01, 0x08, 0x80] {
                let mut changed = body.to_vec();
                changed[index] ^= mask;
                samples::check(&changed);
            }
        }
    });
}
