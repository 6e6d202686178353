//! Checks that the commands in the README produce the documented output.
//!
//! Each `$ command` in a `console` block is run, and the lines below it must appear in its output.
//! The README's server URL is replaced with a test node on a free port, and the release binary with
//! the binary under test.

use std::process::Command;

use crate::common::{RunningNode, run};

struct Example {
    command: String,
    output: Vec<String>,
}

fn readme_examples() -> Vec<Example> {
    let readme = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md"))
        .expect("failed to read the README");
    let mut examples: Vec<Example> = Vec::new();
    let mut in_console_block = false;
    for line in readme.lines() {
        if line.starts_with("```") {
            in_console_block = line == "```console";
        } else if in_console_block {
            match line.strip_prefix("$ ") {
                Some(command) => examples.push(Example {
                    command: command.to_owned(),
                    output: Vec::new(),
                }),
                None => examples
                    .last_mut()
                    .expect("output follows a command")
                    .output
                    .push(line.to_owned()),
            }
        }
    }
    examples
}

#[test]
fn readme_examples_produce_documented_output() {
    let examples = readme_examples();
    assert!(
        examples.len() >= 4,
        "the README must show how to start, write and query"
    );
    let dir = tempfile::tempdir().unwrap();
    let node = RunningNode::start(dir.path(), &[]);
    let binary = env!("CARGO_BIN_EXE_alluvium");
    for Example { command, output } in examples.iter().filter(|s| !s.command.starts_with("cargo "))
    {
        let local_command = command
            .replace("target/release/alluvium", binary)
            .replace("http://127.0.0.1:2558", &node.url);
        let result = Command::new("sh")
            .args(["-c", &local_command])
            .env("ALLUVIUM_URL", &node.url)
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&result.stdout);
        assert!(
            result.status.success(),
            "{command}\n{stdout}{}",
            String::from_utf8_lossy(&result.stderr)
        );
        for line in output {
            assert!(
                stdout.lines().any(|l| l.trim_end() == line),
                "{command}\nexpected line {line:?} in output:\n{stdout}"
            );
        }
    }
}

#[test]
fn demo_runs_three_queries_and_loses_no_points() {
    let stdout = run(&["demo", "--once"]).expect_success();
    assert_eq!(stdout.matches('┌').count(), 3, "{stdout}");
    // Tables fit an 80-column terminal without dropping columns.
    assert!(
        stdout
            .lines()
            .filter(|line| line.starts_with('┌'))
            .all(|line| line.chars().count() <= 80),
        "{stdout}"
    );
    assert!(
        stdout.lines().last() == Some("lost 0 · unexpected 0 · mismatched 0 · duplicated 0"),
        "{stdout}"
    );
}
