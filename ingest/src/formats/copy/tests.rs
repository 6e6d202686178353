//! Replays the fuzz corpus. `tests/python/clients/test_postgres_copy.py` compares the formats with
//! PostgreSQL.

use std::path::Path;

use super::{CopyDecoder, DataError, Format, Header, MAX_ROW_BYTES, Options};

#[path = "../../../../tests/fuzz/checks/copy.rs"]
mod fuzz_checks;

/// Checks each input, each of its prefixes, and each copy with one byte changed.
#[test]
fn fuzz_corpus_passes() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fuzz/corpus/copy");
    let mut decoded = 0;
    for file in directory.read_dir().unwrap() {
        let path = file.unwrap().path();
        // Print the path so that the test output identifies a failing input.
        println!("{}", path.display());
        let data = std::fs::read(path).unwrap();
        decoded += fuzz_checks::check(&data);
        for position in 0..data.len() {
            fuzz_checks::check(&data[..position]);
            for byte in [0, b'"', b'\\', b'\r', 0xff] {
                let mut changed = data.clone();
                changed[position] = byte;
                fuzz_checks::check(&changed);
            }
        }
    }
    assert!(decoded >= 10, "only {decoded} rows were decoded");
}

#[test]
fn open_quote_cannot_buffer_without_limit() {
    let mut decoder = fuzz_checks::new_decoder(Options::new(Format::Csv));
    decoder.push(b"2026-01-01,a,1,1,1,t\n2026-01-01,\"");
    assert_eq!(decoder.decode(false).unwrap().lines, [1]);

    decoder.push(&vec![b'\n'; MAX_ROW_BYTES]);
    let error = decoder.decode(false).unwrap_err();
    assert!(error.to_string().starts_with("line 2: the row has more"));
}
