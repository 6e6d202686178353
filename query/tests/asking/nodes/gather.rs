//! Plans with a single stage: one request to each node, and nothing lost by it.

use super::*;

const TASK: &str = "/query/v1/task";
const RUNS_TASKS: &str = "/query/v1/runs-tasks";
const BY_OS: &str = "SELECT os, count(*) AS n FROM phone GROUP BY os ORDER BY os";

async fn two_and_one_that_asks() -> Fleet {
    let fleet = Fleet::start(&["storage", "storage", "query"], 4, 1).await;
    fill(fleet.node(2)).await;
    for node in [0, 2] {
        let is_known = || async {
            fleet.node(node).ask(BY_OS).await;
            fleet.asked().iter().all(|path| path == TASK)
        };
        fleet.until("it knows what the others can do", is_known).await;
    }
    fleet
}

async fn rows_scanned(node: &Node, sql: &str) -> u64 {
    let mut answer = node.engine.run("default", sql, RunOptions::default()).await.unwrap();
    while let Some(batch) = answer.next().await {
        batch.unwrap();
    }
    answer.summary().rows_scanned
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_stage_is_one_request_to_each_other_node_and_tells_what_it_scanned() {
    let fleet = two_and_one_that_asks().await;
    for sql in [
        BY_OS,
        "SELECT sum(steps) FROM phone",
        "SELECT device_id, avg(celsius) AS c FROM phone GROUP BY device_id ORDER BY c DESC LIMIT 3",
        "SELECT device_id, time FROM phone ORDER BY celsius DESC LIMIT 7",
        "SELECT * FROM phone WHERE steps > 3",
    ] {
        for (node, others) in [(2, 2), (0, 1)] {
            assert_eq!(rows_scanned(fleet.node(node), sql).await, 600, "node {node}: {sql}");
            assert_eq!(fleet.asked(), vec![TASK; others], "node {node}: {sql}");
        }
    }
    let twice = "SELECT count(*) FROM phone WHERE celsius > (SELECT avg(celsius) FROM phone)";
    assert_eq!(rows_scanned(fleet.node(2), twice).await, 1_200);
    fleet.end().await;
}

/// Each request would take read points of its own.
#[tokio::test(flavor = "multi_thread")]
async fn a_plan_that_reads_a_node_twice_keeps_its_channels() {
    let fleet = two_and_one_that_asks().await;
    for sql in [
        "SELECT count(*) FROM phone a JOIN phone b ON a.steps = b.steps",
        "SELECT p.n + w.n FROM (SELECT count(*) AS n FROM phone) p, (SELECT count(*) AS n FROM watch) w",
        "SELECT a.n, b.n AS m FROM (SELECT count(*) AS n FROM phone WHERE device_id = 'p1') a, (SELECT count(*) AS n FROM phone) b",
    ] {
        fleet.node(2).ask(sql).await;
        let asked = fleet.asked();
        assert!(!asked.is_empty() && !asked.iter().any(|path| path == TASK), "{sql}: {asked:?}");
    }
    fleet.end().await;
}

/// That is known before any rows are: a node that has shards of its own may have answered some before another has refused.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_an_older_program_are_asked_in_the_way_that_they_know() {
    let fleet = Fleet::start(&["storage", "storage", "query"], 4, 1).await;
    fill(fleet.node(2)).await;
    fleet.forget(RUNS_TASKS);
    for node in [0, 2] {
        assert_eq!(fleet.node(node).ask("SELECT steps FROM phone").await.lines().count(), 601);
        assert_eq!(fleet.node(node).ask(BY_OS).await, "os,n\na,300\nb,300\n");
    }
    let asked = fleet.asked();
    assert!(asked.iter().any(|path| path == RUNS_TASKS) && !asked.iter().any(|path| path == TASK), "{asked:?}");
    fleet.end().await;
}
