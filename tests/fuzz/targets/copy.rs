#![no_main]

use ingest::formats::copy::{CopyDecoder, DataError, Format, Header, Options};

#[path = "../checks/copy.rs"]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    checks::check(data);
});
