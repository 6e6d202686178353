//! A fixed set of seeds, each in its own process as `dst run` replays it.

use std::process::Command;

/// Runs a seed and returns its output, which ends with a digest of its trace.
fn run(seed: u64) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_dst"))
        .args(["run", &seed.to_string()])
        .output()
        .expect("the binary runs");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("the output is text")
}

#[test]
fn seed_gives_the_same_trace_twice() {
    assert_eq!(run(15), run(15));
}

#[test]
fn fixed_seeds_pass() {
    for seed in [7, 16] {
        run(seed);
    }
}
