//! Responses to queries that are killed or time out.

use std::time::{Duration, Instant};

use axum::body::Body;
use http::Request;
use query::{Error, RunOptions};
use test_support::TestNode;
use tower::ServiceExt;

/// Scans a trillion rows unless it is cancelled.
const ENDLESS: &str = "SELECT count(*) FROM generate_series(1, 1000000000000) WHERE value < 0";

/// Long enough for a slow machine, but far shorter than the endless queries would run.
const TIMEOUT: Duration = Duration::from_secs(20);

async fn running_query_ids(node: &TestNode) -> String {
    node.query(
        "SELECT query_id FROM system.queries WHERE state = 'running' AND sql LIKE \
         '%generate_series(1, 1000000000000)%' AND sql NOT LIKE '%system.queries%'",
    )
    .await
}

async fn wait_for_running(node: &TestNode, predicate: impl Fn(&str) -> bool) -> String {
    let started = Instant::now();
    loop {
        let ids = running_query_ids(node).await;
        if predicate(&ids) {
            return ids;
        }
        assert!(
            started.elapsed() < TIMEOUT,
            "timed out; running queries: {ids}"
        );
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_query_stops_and_reports_the_kill() {
    let node = TestNode::start().await;
    let request = Request::post("/sql").body(Body::from(ENDLESS)).unwrap();
    let query_task = tokio::spawn(crate::sql_router(node.engine.clone()).oneshot(request));
    let id = wait_for_running(&node, |ids| ids != "query_id\n").await;
    let id = id.trim_start_matches("query_id\n").trim();
    assert_eq!(
        node.query(&format!("KILL QUERY {id}")).await,
        format!("result\nkilled query {id}\n")
    );
    let (parts, body) = query_task.await.unwrap().unwrap().into_parts();
    let error_body: serde_json::Value =
        serde_json::from_slice(&axum::body::to_bytes(body, 1 << 20).await.unwrap()).unwrap();
    assert_eq!(
        (parts.status.as_u16(), error_body["code"].as_str()),
        (499, Some("killed")),
        "{error_body}"
    );
    assert!(matches!(
        node.try_query(&format!("KILL QUERY {id}"), RunOptions::unrestricted())
            .await,
        Err(Error::QueryNotFound { .. })
    ));
    let row = node
        .query(&format!(
            "SELECT state, error FROM system.queries WHERE query_id = {id}"
        ))
        .await;
    assert_eq!(row, format!("state,error\nkilled,query {id} was killed\n"));
    node.cluster.shutdown().await;
}

/// A client with a closed flow-control window or a full socket appears as a response body that is
/// never polled.
#[tokio::test(flavor = "multi_thread")]
async fn unread_response_releases_files_on_deadline_or_kill() {
    let node = TestNode::start().await;
    let router = crate::sql_router(node.engine.clone());
    let lines = |v: i32| {
        (0..5_000)
            .map(|i| format!("phone,device_id=p{} v={v} {i}", i % 50))
            .collect::<Vec<_>>()
            .join("\n")
    };

    for (round, kill) in [false, true].into_iter().enumerate() {
        node.write(&lines(1)).await;
        node.query("COMPACT").await;
        let files = node.count_files("phone");

        let timeout = if kill { "60s" } else { "4s" };
        let uri = format!("/sql?timeout={timeout}");
        let request = Request::builder()
            .method("POST")
            .uri(uri)
            .body(Body::from(
                "SELECT a.v AS v, b.v AS w FROM phone a, phone b",
            ))
            .unwrap();
        let response = router.clone().oneshot(request).await.unwrap();
        assert_eq!(response.status(), 200);
        let id = response.headers()["alluvium-query-id"]
            .to_str()
            .unwrap()
            .to_owned();
        let unread = response.into_body();

        // Compaction replaces the files, and a flush deletes the obsolete ones that are no longer
        // referenced.
        let flush = async |time: usize| {
            node.write(
                &(0..9)
                    .map(|i| format!("watch,device_id=p{i} v={round} {time}\n"))
                    .collect::<String>(),
            )
            .await;
            node.query("FLUSH").await;
        };
        node.write(&lines(2)).await;
        node.query("COMPACT").await;
        flush(0).await;

        if kill {
            // Without a kill, the short deadline may already have passed.
            assert_eq!(
                node.count_files("phone"),
                2 * files,
                "the unread response still pins the old files"
            );
            node.query(&format!("KILL QUERY {id}")).await;
        }

        let started = Instant::now();
        for time in 1.. {
            flush(time).await;
            if node.count_files("phone") == files {
                break;
            }
            assert!(
                started.elapsed() < Duration::from_secs(60),
                "{} files are still pinned",
                node.count_files("phone")
            );
        }

        let e = axum::body::to_bytes(unread, usize::MAX).await.unwrap_err();
        assert!(
            std::error::Error::source(&e).is_some(),
            "the response should be truncated: {e}"
        );
    }
    node.cluster.shutdown().await;
}
