#![no_main]

// Including the decoder avoids an instrumented build of Kafka's messages.
#[allow(dead_code)]
#[path = "../../../alluvium/subscribe/src/kafka/protocol/batch.rs"]
mod batch;

#[path = "../checks/kafka_batch.rs"]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    checks::check(data);
});
