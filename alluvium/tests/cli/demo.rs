//! Tests of `alluvium demo`.

use crate::common::run;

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
