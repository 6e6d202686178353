//! Tests for write coalescing: small concurrent bodies are stored together, and each gets the
//! response that it would get on its own.

use std::pin::pin;

use futures::future::{join_all, try_join_all};
use futures::poll;
use ingest::WriteRequest;
use ingest::rows::Precision::{Auto, Minute, Second};
use model::{SeriesKey, ShardId, routing_hash};

use super::node::two_nodes::{TIMEOUT, TwoNodeCluster};
use super::node::{IngestNode, write_request};

/// A line that creates the table `cpu` with one row.
const FIRST: &str = "cpu,device_id=first v=0 0";

async fn wait_until(condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait)
        .await
        .expect("timed out waiting for the condition");
}

/// Returns a line for a device that is routed to `shard`.
fn line_for(node: &IngestNode, shard: u32, time: i64) -> String {
    let database = node.cluster.catalog().database("d").unwrap().id;
    let map = node.cluster.shard_map();
    let is_on_shard = |device: &String| {
        map.range_of(routing_hash(
            database,
            SeriesKey::new([Some(&**device)]).as_bytes(),
        ))
        .shard
            == ShardId(shard)
    };
    format!(
        "cpu,device_id={} v=1 {time}\n",
        (0..100).map(|n| format!("d{n}")).find(is_on_shard).unwrap()
    )
}

#[tokio::test]
async fn each_body_has_its_own_outcome_precision_and_database() {
    let node = IngestNode::start().await;
    node.write_ok("/write?db=d", FIRST).await;
    node.write_ok("/write?db=e", FIRST).await;

    // The expected values are (lines, rejected lines, whether anything was stored).
    let bodies = [
        (
            write_request("d", Second),
            "cpu,device_id=a v=1 1\n\ncpu,device_id=b v=2 2",
            (2, 0, true),
        ),
        (
            WriteRequest {
                accept_partial: false,
                ..write_request("d", Second)
            },
            "cpu,device_id=never v=1 1\nbad",
            (2, 1, false),
        ),
        (
            write_request("d", Second),
            "cpu,device_id=c v=3 3\ncpu v=true",
            (2, 1, true),
        ),
        (
            write_request("d", Second),
            "cpu,device_id=d v=4,new=5 4",
            (1, 0, true),
        ),
        (write_request("d", Auto), "# nothing", (0, 0, false)),
        (
            write_request("e", Second),
            "cpu,device_id=a v=6 6",
            (1, 0, true),
        ),
        (
            write_request("d", Minute),
            "cpu,device_id=e v=7 7",
            (1, 0, true),
        ),
    ];

    let summaries =
        try_join_all(bodies.map(|(request, body, _)| node.write_request(request, body)))
            .await
            .unwrap();
    for (summary, (_, body, expected)) in summaries.iter().zip(bodies) {
        assert_eq!(
            (summary.lines, summary.rejected_count, summary.stored),
            expected,
            "{body}"
        );
    }
    assert_eq!(node.coalescing_counts(), [2, 3]);

    let at = |row| format!("1970-01-01T00:{row}");
    let rows = [
        "00:00 first 0.0",
        "00:01 a 1.0",
        "00:02 b 2.0",
        "00:03 c 3.0",
        "00:04 d 4.0 5.0",
        "07:00 e 7.0",
    ];
    assert_eq!(node.rows("d", "cpu").await, rows.map(at));
    assert_eq!(
        node.rows("e", "cpu").await,
        ["00:00 first 0.0", "00:06 a 6.0"].map(at)
    );
    assert_eq!(node.ingest.admission().in_flight(), 0);
}

#[tokio::test]
async fn groups_are_bounded_and_generated_timestamps_are_distinct() {
    for (bodies, lines, groups) in [(600, 1, 3), (30, 700, 3)] {
        let node = IngestNode::start().await;
        node.write_ok("/write?db=d", FIRST).await;
        let body = "cpu,device_id=a v=1\n".repeat(lines);
        try_join_all((0..bodies).map(|_| node.write_in_process("d", &body)))
            .await
            .unwrap();
        assert_eq!(node.coalescing_counts(), [groups, bodies]);
        assert_eq!(node.rows("d", "cpu").await.len(), 1 + bodies * lines);
    }
}

#[tokio::test]
async fn cancelled_first_write_is_not_stored_and_does_not_block_the_group() {
    let node = IngestNode::start().await;
    node.write_ok("/write?db=d", FIRST).await;
    assert!(poll!(pin!(node.write_in_process("d", "cpu,device_id=gone v=1 1"))).is_pending());
    assert!(
        node.write_in_process("d", "cpu,device_id=stays v=1 1")
            .await
            .unwrap()
            .stored
    );
    assert_eq!(
        node.rows("d", "cpu").await,
        [
            "1970-01-01T00:00:00 first 0.0",
            "1970-01-01T00:00:01 stays 1.0"
        ]
    );
    assert_eq!(node.ingest.admission().in_flight(), 0);
}

#[tokio::test]
#[ignore = "slow"]
async fn hung_shard_affects_only_bodies_with_rows_for_it() {
    let nodes = TwoNodeCluster::start_without_links().await;
    let node = &nodes.ingest;
    node.write_ok("/write?db=d", FIRST).await;
    nodes.shard_1_blocked.send_replace(true);

    let healthy = line_for(node, 0, 1);
    let blocked = [
        line_for(node, 1, 2),
        line_for(node, 0, 3) + &line_for(node, 1, 3),
    ];
    let mut waiting = pin!(join_all(
        blocked.iter().map(|body| node.write_in_process("d", body))
    ));
    assert!(poll!(&mut waiting).is_pending());

    assert!(node.write_in_process("d", &healthy).await.unwrap().stored);
    assert_eq!(node.coalescing_counts(), [1, 3]);
    assert!(
        node.write_in_process("d", &healthy).await.unwrap().stored,
        "the next group must not wait either"
    );
    assert!(poll!(&mut waiting).is_pending());
    assert_eq!(
        node.ingest.admission().in_flight(),
        blocked.concat().len() as u64
    );

    for result in waiting.await {
        assert!(
            matches!(
                result,
                Err(ingest::Error::Cluster(cluster::Error::OutcomeUnknown {
                    shard: ShardId(1),
                    ..
                }))
            ),
            "{result:?}"
        );
    }
}

#[tokio::test]
async fn cancelled_write_stays_charged_until_its_group_is_abandoned() {
    let nodes = TwoNodeCluster::start_without_links().await;
    let node = &nodes.ingest;
    node.write_ok("/write?db=d", FIRST).await;
    nodes.shard_1_blocked.send_replace(true);
    let blocked = line_for(node, 1, 1);
    let healthy = line_for(node, 0, 1);
    let [mut first, mut second] = [(); 2].map(|()| Box::pin(node.write_in_process("d", &blocked)));
    assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
    wait_until(|| node.coalescing_counts() == [1, 2]).await;
    for (writer, expected_in_flight) in [(first, 2 * blocked.len() as u64), (second, 0)] {
        drop(writer);
        // Once another write has completed, the group's task has been polled.
        node.write_in_process("d", &healthy).await.unwrap();
        assert_eq!(node.ingest.admission().in_flight(), expected_in_flight);
    }
}

#[tokio::test]
async fn rows_coalesced_with_a_dropped_table_are_stored_once() {
    let nodes = TwoNodeCluster::start().await;
    nodes
        .ingest
        .write_ok("/write?db=d", &format!("{FIRST}\nold,device_id=a v=1 1"))
        .await;
    nodes.pause_metadata_updates().await;
    nodes
        .storage
        .cluster
        .catalog_service()
        .drop_table("d", "old", cluster::Removal::AfterUndoWindow)
        .await
        .unwrap();
    let others: String = (0..20)
        .map(|device| format!("cpu,device_id=d{device} v=1\n"))
        .collect();
    try_join_all(
        ["old,device_id=a v=2 2", &others].map(|body| nodes.ingest.write_in_process("d", body)),
    )
    .await
    .unwrap();
    assert_eq!(nodes.ingest.coalescing_counts(), [1, 2]);
    assert_eq!(
        nodes.storage.rows("d", "old").await,
        ["1970-01-01T00:00:02 a 2.0"]
    );
    let expected_rows: Vec<String> = (0..20)
        .map(|device| match device {
            0 => "2023-11-14T22:13:20.000001 d0 1.0".to_owned(),
            _ => format!("2023-11-14T22:13:20.000001{device:03} d{device} 1.0"),
        })
        .collect();
    assert_eq!(nodes.storage.rows("d", "cpu").await[1..], expected_rows);
    assert_eq!(nodes.storage.applied_rows(), 2 + 21);
}

#[tokio::test]
async fn rows_of_a_shard_that_was_split_are_stored_once() {
    let nodes = TwoNodeCluster::start().await;
    nodes.ingest.write_ok("/write?db=d", FIRST).await;
    nodes.pause_metadata_updates().await;
    nodes.split().await;

    let bodies: Vec<String> = (0..20)
        .map(|n| format!("cpu,device_id=a{n} v=1\ncpu,device_id=b{n} v=1"))
        .collect();
    let writes = try_join_all(
        bodies
            .iter()
            .map(|body| nodes.ingest.write_in_process("d", body)),
    );
    let refresh = async {
        wait_until(|| nodes.ingest.coalescing_counts() == [1, 20]).await;
        assert_eq!(
            nodes.ingest.cluster.shard_map().ranges.len(),
            2,
            "the writes must have been routed with the old shard map"
        );
        nodes.ingest.cluster.metadata().refresh().await.unwrap();
    };

    assert!(
        tokio::join!(writes, refresh)
            .0
            .unwrap()
            .iter()
            .all(|summary| summary.stored && summary.lines == 2)
    );
    assert_eq!(
        (
            nodes.storage.rows("d", "cpu").await.len(),
            nodes.storage.applied_rows()
        ),
        (41, 41)
    );
}
