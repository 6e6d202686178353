//! Replays the fuzzing corpus, which has log segments of a real broker. The tests against a running
//! broker are in `tests/python/clients/test_kafka.py`.

use super::batch;

#[path = "../../../../../tests/fuzz/checks/kafka_batch.rs"]
mod checks;

#[test]
fn corpus_is_decoded_and_damage_causes_no_panic() {
    let corpus = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/fuzz/corpus/kafka_batch"
    );
    for file in std::fs::read_dir(corpus).unwrap() {
        let path = file.unwrap().path();
        let data = std::fs::read(&path).unwrap();
        let records = checks::check(&data);
        if path.extension().is_some_and(|name| name == "segment") {
            assert_eq!(records, 10, "{}", path.display());
        }

        for at in 0..data.len() {
            checks::check(&data[..at]);
            for mask in [0x01, 0x80, 0xff] {
                let mut damaged = data.clone();
                damaged[at] ^= mask;
                checks::check(&damaged);
            }
        }
    }
}
