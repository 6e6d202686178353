//! Single-stage plans, which need only one request per node.

use super::*;

const TASK: &str = "/query/v1/task";
const BY_OS: &str = "SELECT os, count(*) AS n FROM phone GROUP BY os ORDER BY os";

async fn start_two_storage_nodes_and_coordinator() -> TestCluster {
    let test_cluster = TestCluster::start(&["storage", "storage", "query"], 4, 1).await;
    populate(test_cluster.node(2)).await;
    for node in [0, 2] {
        let uses_task_requests = || async {
            test_cluster.node(node).query(BY_OS).await;
            test_cluster
                .take_request_paths()
                .iter()
                .all(|path| path == TASK)
        };
        test_cluster
            .wait_until("the query needs only task requests", uses_task_requests)
            .await;
    }
    test_cluster
}

async fn rows_scanned(node: &TestNode, sql: &str) -> u64 {
    let mut result = node
        .engine
        .run("default", sql, RunOptions::unrestricted())
        .await
        .unwrap();
    while let Some(batch) = result.next().await {
        batch.unwrap();
    }
    result.summary().rows_scanned
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn single_stage_plan_sends_one_request_per_peer_and_reports_rows_scanned() {
    let test_cluster = start_two_storage_nodes_and_coordinator().await;
    for sql in [
        BY_OS,
        "SELECT sum(steps) FROM phone",
        "SELECT device_id, avg(celsius) AS c FROM phone GROUP BY device_id ORDER BY c DESC LIMIT 3",
        "SELECT device_id, time FROM phone ORDER BY celsius DESC LIMIT 7",
        "SELECT * FROM phone WHERE steps > 3",
    ] {
        for (node, peer_count) in [(2, 2), (0, 1)] {
            assert_eq!(
                rows_scanned(test_cluster.node(node), sql).await,
                600,
                "node {node}: {sql}"
            );
            assert_eq!(
                test_cluster.take_request_paths(),
                vec![TASK; peer_count],
                "node {node}: {sql}"
            );
        }
    }
    let two_scans = "SELECT count(*) FROM phone WHERE celsius > (SELECT avg(celsius) FROM phone)";
    assert_eq!(rows_scanned(test_cluster.node(2), two_scans).await, 1_200);
    test_cluster.shutdown().await;
}

/// Separate requests would each take their own read index.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn plan_that_scans_a_node_twice_uses_channels() {
    let test_cluster = start_two_storage_nodes_and_coordinator().await;
    for sql in [
        "SELECT count(*) FROM phone a JOIN phone b ON a.steps = b.steps",
        "SELECT p.n + w.n FROM (SELECT count(*) AS n FROM phone) p, (SELECT count(*) AS n FROM \
         watch) w",
        "SELECT a.n, b.n AS m FROM (SELECT count(*) AS n FROM phone WHERE device_id = 'p1') a, \
         (SELECT count(*) AS n FROM phone) b",
    ] {
        test_cluster.node(2).query(sql).await;
        let paths = test_cluster.take_request_paths();
        assert!(
            !paths.is_empty() && !paths.iter().any(|path| path == TASK),
            "{sql}: {paths:?}"
        );
    }
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn few_groups_are_gathered_and_a_million_are_shuffled() {
    let roles = ["storage", "storage", "storage", "storage", "query"];
    let test_cluster =
        TestCluster::start_with(&roles, 4, 1, |options| options.memory_bytes = 64 << 20).await;
    let coordinator = test_cluster.node(4);
    populate(coordinator).await;
    let needs_one_request_per_node = || async {
        coordinator.query(BY_OS).await;
        test_cluster.take_request_paths() == [TASK; 4]
    };
    test_cluster
        .wait_until("the groups are gathered", needs_one_request_per_node)
        .await;

    let lines: Vec<String> = (0..1_000)
        .map(|n| format!("meter,device_id=m{n} n={n}i 1"))
        .collect();
    coordinator.write(&lines.join("\n")).await;
    let retries = || metric_value(coordinator, "alluvium_query_retries_total");
    let before = retries();
    let keys = Vec::from_iter(0..1_000);
    let sql = &format!(
        "SELECT count(*) AS groups, sum(total) AS total FROM (SELECT sum(n) AS total FROM \
         (SELECT n, unnest({keys:?}) AS k FROM meter) GROUP BY n, k)"
    );
    assert_eq!(
        coordinator.query(sql).await,
        "groups,total\n1000000,499500000\n"
    );
    assert_eq!(retries(), before + 1);
    test_cluster.shutdown().await;
}
