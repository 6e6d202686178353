//! Status codes and headers of queries on a cluster with missing shards or unavailable nodes.

use model::ShardId;
use model::point::routing_hash_of_tag;
use query::{Error, RunOptions};
use test_support::TestCluster;
use test_support::TestNode;
use tower::ServiceExt;

const HOUR: i64 = 3_600_000_000_000;

fn phones() -> String {
    let line = |i: i64| {
        let device = i % 20;
        let os = ["a", "b"][(device % 2) as usize];
        format!(
            "phone,device_id=p{device},os={os} celsius={}.25,steps={}i {}",
            (i * 37) % 50,
            i % 9,
            (i / 20) * HOUR + device
        )
    };
    (0..600).map(line).collect::<Vec<_>>().join("\n")
}

/// Runs a query over HTTP and returns the response headers and body.
async fn query_over_http(
    node: &TestNode,
    options: &str,
    sql: &str,
) -> (http::response::Parts, Vec<u8>) {
    let router = crate::sql_router(node.engine.clone());
    let request = http::Request::post(format!("/sql?{options}"))
        .body(axum::body::Body::from(sql.to_owned()))
        .unwrap();
    let (response, body) = router.oneshot(request).await.unwrap().into_parts();
    (
        response,
        axum::body::to_bytes(body, usize::MAX)
            .await
            .unwrap()
            .to_vec(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_shard_fails_the_query_unless_partial_is_allowed() {
    let standalone = TestNode::start().await;
    let test_cluster = TestCluster::start(&["storage", "storage", "query"], 3, 1).await;
    let corrupt_shard = ShardId(1);
    let leader = test_cluster.index_of(
        test_cluster
            .node(2)
            .cluster
            .router()
            .find_leader(corrupt_shard)
            .await
            .unwrap(),
    );

    for (coordinator, storage_node) in [
        (&standalone, &standalone),
        (test_cluster.node(2), test_cluster.node(leader)),
    ] {
        coordinator.write(&phones()).await;
        coordinator.query("FLUSH").await;
        let files = coordinator
            .query("SELECT path FROM system.files WHERE shard_id = 1")
            .await;
        files
            .lines()
            .skip(1)
            .for_each(|path| storage_node.corrupt_file(path));

        let sql = "SELECT count(*) AS n, sum(steps) > 0 AS moved FROM phone";
        let e = coordinator
            .try_query(sql, RunOptions::unrestricted())
            .await
            .unwrap_err();
        assert!(
            matches!(e, Error::Corruption { shard, .. } if shard == corrupt_shard),
            "{e:?}"
        );

        let others = coordinator
            .query("SELECT sum(rows) AS n, true AS moved FROM system.files WHERE shard_id <> 1")
            .await;
        let (response, body) = query_over_http(coordinator, "partial=allow&format=csv", sql).await;
        assert_eq!(
            (response.status, String::from_utf8(body).unwrap()),
            (http::StatusCode::OK, others)
        );
        assert_eq!(response.headers["alluvium-partial"], "1");
    }
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrency_limit_applies_on_remote_nodes() {
    let test_cluster = TestCluster::start_with(&["storage", "query"], 1, 1, |options| {
        options.max_concurrent = 1
    })
    .await;
    test_cluster.node(1).write(&phones()).await;
    let unread = test_cluster
        .node(0)
        .engine
        .run(
            "default",
            "SELECT a.time FROM phone a, phone b",
            RunOptions::unrestricted(),
        )
        .await
        .unwrap();
    // The first query is planned by the coordinator; the second is forwarded as text.
    for _ in 0..2 {
        let (response, _) = query_over_http(
            test_cluster.node(1),
            "format=csv",
            "SELECT count(*) AS n FROM phone WHERE device_id = 'p1'",
        )
        .await;
        assert_eq!(response.status, http::StatusCode::TOO_MANY_REQUESTS);
    }
    drop(unread);
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partial_result_from_one_peer_reports_missing_shards_at_any_size() {
    let mut test_cluster =
        TestCluster::start(&["storage", "storage", "storage", "query"], 3, 1).await;
    test_cluster.node(3).write(&phones()).await;
    let cluster = test_cluster.node(3).cluster.clone();
    let database = cluster.catalog().database("default").unwrap().id;

    let device_of = |shard: ShardId| {
        let device = (0..20).map(|d| format!("p{d}"));
        device
            .into_iter()
            .find(|d| {
                cluster
                    .shard_map()
                    .range_of(routing_hash_of_tag(database, d))
                    .shard
                    == shard
            })
            .unwrap()
    };

    let dead = ShardId(1);
    let alive = ShardId(2);
    let [victim, survivor] = [
        cluster.router().find_leader(dead).await.unwrap(),
        cluster.router().find_leader(alive).await.unwrap(),
    ];
    assert_ne!(victim, survivor, "each node should lead one shard");
    test_cluster.kill(test_cluster.index_of(victim)).await;

    let from_clause = format!(
        "FROM phone WHERE device_id IN ('{}', '{}')",
        device_of(dead),
        device_of(alive)
    );
    let (response, body) = query_over_http(
        test_cluster.node(3),
        "partial=allow&format=csv",
        &format!("SELECT count(*) AS n {from_clause}"),
    )
    .await;
    assert_eq!(
        (response.status, String::from_utf8(body).unwrap()),
        (http::StatusCode::OK, "n\n30\n".to_owned())
    );
    assert_eq!(response.headers["alluvium-partial"], "1");

    let large = format!("SELECT repeat('x', 10000) AS x, time {from_clause}");
    let (response, body) =
        query_over_http(test_cluster.node(3), "partial=allow&format=csv", &large).await;
    assert_eq!(
        (response.status, &response.headers["alluvium-partial"]),
        (http::StatusCode::OK, &http::HeaderValue::from_static("1"))
    );
    assert!(
        body.len() > 300_000 && response.headers.contains_key("trailer"),
        "{}",
        body.len()
    );

    // A query with `LIMIT` stops reading before the end of the stream.
    for sql in [
        &large,
        &format!("SELECT count(*) {from_clause}"),
        &format!("SELECT time {from_clause} LIMIT 3"),
    ] {
        let (response, _) =
            query_over_http(test_cluster.node(3), "consistency=stale&partial=allow", sql).await;
        let lag = response.headers["alluvium-lag"].to_str().unwrap();
        assert!(lag.parse::<f64>().is_ok(), "{sql}: {lag}");
    }

    drop(cluster);
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn query_on_an_unreachable_node_is_not_reported_as_finished() {
    let mut test_cluster = TestCluster::start(&["storage", "query", "query"], 1, 1).await;

    let mut kills = Vec::new();
    for node in test_cluster.running_nodes() {
        let last_id = node
            .engine
            .run("default", "SELECT 1", RunOptions::unrestricted())
            .await
            .unwrap()
            .id();
        // No query on that node has reached this id.
        kills.push(format!("KILL QUERY {}", last_id + 4711));
    }

    test_cluster.kill(2).await;
    for kill in &kills[..2] {
        // On a slow machine the other node may time out too.
        let has_ended = || async {
            query_over_http(test_cluster.node(1), "format=json", kill)
                .await
                .0
                .status
                == http::StatusCode::NOT_FOUND
        };
        test_cluster
            .wait_until(
                "the owning node reports that the query does not exist",
                has_ended,
            )
            .await;
    }

    let (response, body) = query_over_http(test_cluster.node(1), "format=json", &kills[2]).await;
    let message = String::from_utf8(body).unwrap();
    assert_eq!(
        response.status,
        http::StatusCode::SERVICE_UNAVAILABLE,
        "{message}"
    );
    assert!(
        message.contains("node n3, which is not responding"),
        "{message}"
    );

    assert!(
        test_cluster
            .node(1)
            .query("SHOW QUERIES")
            .await
            .contains(&kills[2]),
        "queries of the reachable nodes should be listed"
    );
    test_cluster.shutdown().await;
}
