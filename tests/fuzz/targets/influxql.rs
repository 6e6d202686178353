#![no_main]

// The parser depends only on `regex`. Including it avoids an instrumented build of DataFusion.
#[allow(dead_code, unused_imports)]
#[path = "../../../query/influxql/src/syntax/mod.rs"]
mod syntax;

#[path = "../checks/influxql.rs"]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| checks::check(data));
