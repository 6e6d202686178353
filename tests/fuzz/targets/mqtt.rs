#![no_main]

// Including the codec avoids an instrumented build of the server and DataFusion.
#[allow(dead_code, unused_imports)]
#[path = "../../../server/src/mqtt/codec.rs"]
mod codec;

#[path = "../checks/mqtt.rs"]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    checks::check(data);
});
