//! Replays the fuzz corpus of the packet codec. `tests/python/clients/test_mqtt.py` tests the port with
//! real clients.

use std::path::Path;

use super::codec;

#[path = "../../../tests/fuzz/checks/mqtt.rs"]
mod fuzz_checks;

/// Checks each input, each of its prefixes, and each copy with one byte changed.
#[test]
fn fuzz_corpus_passes() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fuzz/corpus/mqtt");
    let mut decoded = 0;
    for file in directory.read_dir().unwrap() {
        let path = file.unwrap().path();
        // Print the path so that the test output identifies a failing input.
        println!("{}", path.display());
        let data = std::fs::read(path).unwrap();
        decoded += fuzz_checks::check(&data);
        for position in 0..data.len() {
            fuzz_checks::check(&data[..position]);
            for byte in [0, 1, 0x7f, 0xff] {
                let mut changed = data.clone();
                changed[position] = byte;
                fuzz_checks::check(&changed);
            }
        }
    }
    assert!(decoded >= 20, "only {decoded} packets were decoded");
}
