//! Tests for retried writes. A retry is harmless if the points have timestamps, and with an
//! idempotency key even if they do not.

use std::sync::atomic::Ordering::Relaxed;

use cluster::{Access, Identity, Permission, Scope, Token, TokenHash};
use ingest::WriteRequest;
use ingest::rows::Precision;
use model::Timestamp;

use super::node::two_nodes::TwoNodeCluster;
use super::node::{IngestNode, NOW, write_request};

async fn write_with_key(node: &IngestNode, key: &str, body: &str) {
    let response = node
        .send(
            "POST /write?db=d",
            &[&format!("Idempotency-Key: {key}")],
            body.as_bytes(),
        )
        .await;
    assert_eq!(response.status, 204, "{}", response.text());
}

#[tokio::test]
async fn writing_the_same_points_twice_is_idempotent() {
    let node = IngestNode::start().await;
    for _ in 0..2 {
        node.write_ok(
            "/write?db=d",
            "cpu,device_id=a v=1 1\ncpu,device_id=b v=2 1\ncpu,device_id=a v=1 1",
        )
        .await;
    }
    assert_eq!(
        node.rows("d", "cpu").await,
        [
            "1970-01-01T00:00:00.000000001 a 1.0",
            "1970-01-01T00:00:00.000000001 b 2.0"
        ]
    );
}

#[tokio::test]
async fn a_key_deduplicates_only_within_its_scope() {
    let node = IngestNode::start().await;
    node.write_ok("/write?db=d", "cpu,customer=other v=1 1")
        .await;

    for (name, customer) in [("first", "a"), ("second", "b"), ("rotated", "a")] {
        let scope = Scope::new("customer", [customer.to_owned()]).unwrap();
        let token = Token {
            permissions: vec![Permission::Append],
            database: Some("d".into()),
            scope: Some(scope.into()),
            ..Token::admin(name, TokenHash::from_secret(name), Timestamp(0))
        };
        let access = Access::from(Identity::Token(token.into()));
        let request = WriteRequest {
            access: &access,
            idempotency_key: Some("17"),
            ..write_request("d", Precision::Nanosecond)
        };
        let summary = node.write_request(request, "cpu v=2").await.unwrap();
        assert!(summary.stored);
    }
    assert_eq!(node.rows("d", "cpu").await.len(), 3);
}

#[tokio::test]
async fn a_retry_with_a_key_does_not_undo_a_newer_write() {
    let node = IngestNode::start().await;
    write_with_key(&node, "k1", "cpu,device_id=a v=1 1").await;
    node.write_ok("/write?db=d", "cpu,device_id=a v=2 1").await;
    write_with_key(&node, "k1", "cpu,device_id=a v=1 1").await;
    assert_eq!(
        node.rows("d", "cpu").await,
        ["1970-01-01T00:00:00.000000001 a 2.0"]
    );
    // A different key is a different request.
    write_with_key(&node, "k2", "cpu,device_id=a v=1 1").await;
    assert_eq!(
        node.rows("d", "cpu").await,
        ["1970-01-01T00:00:00.000000001 a 1.0"]
    );
}

#[tokio::test]
async fn retry_is_deduplicated_after_one_of_its_tables_is_dropped() {
    let node = IngestNode::start().await;
    let body = "cpu,device_id=a v=1 1\nmemory,device_id=a v=1 1";
    write_with_key(&node, "k", body).await;
    node.write_ok("/write?db=d", "cpu,device_id=a v=2 1").await;
    node.cluster
        .catalog_service()
        .drop_table("d", "memory", cluster::Removal::AfterUndoWindow)
        .await
        .unwrap();
    write_with_key(&node, "k", body).await;
    assert_eq!(
        node.rows("d", "cpu").await,
        ["1970-01-01T00:00:00.000000001 a 2.0"]
    );
    // A re-created database has none of the rows, so the retry stores them.
    node.cluster
        .catalog_service()
        .drop_database("d", cluster::Removal::AfterUndoWindow)
        .await
        .unwrap();
    write_with_key(&node, "k", body).await;
    assert_eq!(
        node.rows("d", "cpu").await,
        ["1970-01-01T00:00:00.000000001 a 1.0"]
    );
}

#[tokio::test]
async fn points_without_timestamp_are_stored_once_per_key() {
    let node = IngestNode::start().await;
    let body = "cpu,device_id=a v=1\ncpu,device_id=b v=1\ncpu,device_id=c v=1";
    write_with_key(&node, "k", body).await;
    let first = node.rows("d", "cpu").await;
    assert_eq!(first.len(), 3);
    node.clock.store(NOW + 5_000_000_000, Relaxed);
    write_with_key(&node, "k", body).await;
    assert_eq!(node.rows("d", "cpu").await, first);
    // Without a key, a retry creates new points.
    node.write_ok("/write?db=d", body).await;
    assert_eq!(node.rows("d", "cpu").await.len(), 6);
}

#[tokio::test]
async fn same_key_with_a_different_body_is_stored() {
    let node = IngestNode::start().await;
    write_with_key(&node, "k", "cpu,device_id=a v=1 1").await;
    write_with_key(&node, "k", "cpu,device_id=a v=1 2").await;
    assert_eq!(node.rows("d", "cpu").await.len(), 2);
}

#[tokio::test]
async fn retry_returns_the_same_rejection() {
    let node = IngestNode::start().await;
    let mut responses = Vec::new();
    for _ in 0..2 {
        let response = node
            .send(
                "POST /write?db=d",
                &["Idempotency-Key: k"],
                b"cpu v=1\nbad\n",
            )
            .await;
        responses.push((response.status, response.error()));
    }
    assert_eq!(responses[0].0, 400);
    assert_eq!(responses[0], responses[1]);
    assert_eq!(node.rows("d", "cpu").await.len(), 1);
}

#[tokio::test]
async fn retry_fails_if_previously_rejected_lines_are_now_valid() {
    let node = IngestNode::start().await;
    node.write_ok("/write?db=d", "cpu,device_id=a v=1 1").await;
    let body = "cpu,device_id=a v=true 3\nmemory,device_id=a v=1i 4";
    let response = node
        .send("POST /write?db=d", &["Idempotency-Key: k"], body.as_bytes())
        .await;
    assert_eq!(response.status, 400, "{}", response.text());
    node.cluster
        .catalog_service()
        .drop_table("d", "cpu", cluster::Removal::AfterUndoWindow)
        .await
        .unwrap();
    let response = node
        .send("POST /write?db=d", &["Idempotency-Key: k"], body.as_bytes())
        .await;
    assert_eq!(response.status, 400, "{}", response.text());
    assert!(
        response.text().contains("with another key"),
        "{}",
        response.text()
    );
    write_with_key(&node, "another", body).await;
    assert_eq!(
        (
            node.rows("d", "cpu").await.len(),
            node.rows("d", "memory").await.len()
        ),
        (1, 1)
    );
}

#[tokio::test]
async fn split_does_not_hide_previously_rejected_lines_from_a_retry() {
    let nodes = TwoNodeCluster::start().await;
    let node = &nodes.ingest;
    node.write_ok("/write?db=d", "cpu,device_id=a v=1 1").await;

    // Each request has one invalid line, which for some is in the shard that is split.
    let valid: String = (0..40)
        .map(|n| format!("memory,device_id=d{n} v=1 1\n"))
        .collect();
    let assert_all_fail = async |reason: &str| {
        for n in 0..8 {
            let body = format!("{valid}cpu,device_id=d{n} v=true 2");
            let response = node
                .send("POST /write?db=d", &["Idempotency-Key: k"], body.as_bytes())
                .await;
            assert_eq!(response.status, 400, "{n}");
            assert!(response.text().contains(reason), "{}", response.text());
        }
    };
    assert_all_fail("line 41").await;
    assert_eq!(nodes.storage.rows("d", "memory").await.len(), 40);

    nodes.split().await;
    node.cluster
        .catalog_service()
        .drop_table("d", "cpu", cluster::Removal::AfterUndoWindow)
        .await
        .unwrap();
    assert_all_fail("with another key").await;
}

#[tokio::test]
async fn non_ascii_key_is_rejected_not_ignored() {
    let node = IngestNode::start().await;
    let response = node
        .send(
            "POST /write?db=d",
            &["Idempotency-Key: k\u{e9}"],
            b"cpu v=1 1",
        )
        .await;
    assert_eq!(response.status, 400, "{}", response.text());
    assert!(
        response.error()["message"]
            .as_str()
            .is_some_and(|m| m.contains("Idempotency-Key")),
        "{}",
        response.text()
    );
    assert!(node.rows("d", "cpu").await.is_empty());
}

#[tokio::test]
async fn multi_entry_body_is_stored_once_per_key() {
    let node = IngestNode::start().await;
    let text = "x".repeat(1_000);
    let body: String = (0..4_000)
        .map(|n| format!("log,device_id=d{} text=\"{n}{text}\"\n", n % 50))
        .collect();
    for _ in 0..2 {
        write_with_key(&node, "large", &body).await;
    }
    assert_eq!(node.rows("d", "log").await.len(), 4_000);
}
