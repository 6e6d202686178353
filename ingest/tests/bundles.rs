//! Small bodies that arrive together are stored together, and each is answered as if it had come alone.

mod node;

use std::pin::pin;

use futures::future::{join_all, try_join_all};
use futures::poll;
use model::{SeriesKey, ShardId, routing_hash};
use node::Node;
use node::two::{PATIENCE, Two};

/// Makes the table `cpu` of the database `d`, with one row.
const FIRST: &str = "cpu,device_id=first v=0 0";

async fn until(holds: impl Fn() -> bool) {
    let held = async {
        while !holds() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, held).await.expect("it comes to hold");
}

/// A line of a device that a shard has.
fn line_for(node: &Node, shard: u32, time: i64) -> String {
    let (database, map) = (node.cluster.catalog().database("d").unwrap().id, node.cluster.shard_map());
    let has = |device: &String| map.range_of(routing_hash(database, SeriesKey::new([Some(&**device)]).as_bytes())).shard == ShardId(shard);
    format!("cpu,device_id={} v=1 {time}\n", (0..100).map(|n| format!("d{n}")).find(has).unwrap())
}

#[tokio::test]
async fn each_body_has_its_own_answer_precision_and_database() {
    let node = Node::start().await;
    node.stored("/write?db=d", FIRST).await;
    node.stored("/write?db=e", FIRST).await;
    // With lines, refused lines, and whether anything is stored.
    let bodies = [
        ("db=d&precision=s", "cpu,device_id=a v=1 1\n\ncpu,device_id=b v=2 2", (2, 0, true)),
        ("db=d&precision=s&accept_partial=false", "cpu,device_id=never v=1 1\nbad", (2, 1, false)),
        ("db=d&precision=s", "cpu,device_id=c v=3 3\ncpu v=true", (2, 1, true)),
        ("db=d&precision=s", "cpu,device_id=d v=4,new=5 4", (1, 0, true)),
        ("db=d", "# nothing", (0, 0, false)),
        ("db=e&precision=s", "cpu,device_id=a v=6 6", (1, 0, true)),
        ("db=d&precision=m", "cpu,device_id=e v=7 7", (1, 0, true)),
    ];
    let written = try_join_all(bodies.map(|(parameters, body, _)| node.write_at_once(parameters, body))).await.unwrap();
    for (written, (_, body, expected)) in written.iter().zip(bodies) {
        assert_eq!((written.lines, written.refused_lines, written.stored), expected, "{body}");
    }
    assert_eq!(node.bundles(), [2, 3]);
    let at = |row| format!("1970-01-01T00:{row}");
    let rows = ["00:00 first 0.0", "00:01 a 1.0", "00:02 b 2.0", "00:03 c 3.0", "00:04 d 4.0 5.0", "07:00 e 7.0"];
    assert_eq!(node.rows("d", "cpu").await, rows.map(at));
    assert_eq!(node.rows("e", "cpu").await, ["00:00 first 0.0", "00:06 a 6.0"].map(at));
    assert_eq!(node.ingest.admission().in_flight(), 0);
}

#[tokio::test]
async fn a_bundle_is_bounded_and_points_without_time_stay_apart() {
    for (bodies, lines, bundles) in [(600, 1, 3), (30, 700, 3)] {
        let node = Node::start().await;
        node.stored("/write?db=d", FIRST).await;
        let body = "cpu,device_id=a v=1\n".repeat(lines);
        try_join_all((0..bodies).map(|_| node.write_at_once("db=d", &body))).await.unwrap();
        assert_eq!(node.bundles(), [bundles, bodies]);
        assert_eq!(node.rows("d", "cpu").await.len(), 1 + bodies * lines);
    }
}

#[tokio::test]
async fn the_first_writer_may_go_away_and_nothing_of_it_is_stored() {
    let node = Node::start().await;
    node.stored("/write?db=d", FIRST).await;
    assert!(poll!(pin!(node.write_at_once("db=d", "cpu,device_id=gone v=1 1"))).is_pending());
    assert!(node.write_at_once("db=d", "cpu,device_id=stays v=1 1").await.unwrap().stored);
    assert_eq!(node.rows("d", "cpu").await, ["1970-01-01T00:00:00 first 0.0", "1970-01-01T00:00:01 stays 1.0"]);
    assert_eq!(node.ingest.admission().in_flight(), 0);
}

#[tokio::test]
async fn a_shard_that_hangs_holds_up_and_fails_only_those_who_have_rows_for_it() {
    let two = Two::start().await;
    let node = &two.ingest;
    node.stored("/write?db=d", FIRST).await;
    two.hangs.send_replace(true);
    let (well, held) = (line_for(node, 0, 1), [line_for(node, 1, 2), line_for(node, 0, 3) + &line_for(node, 1, 3)]);
    let mut waiting = pin!(join_all(held.iter().map(|body| node.write_at_once("db=d", body))));
    assert!(poll!(&mut waiting).is_pending());
    assert!(node.write_at_once("db=d", &well).await.unwrap().stored);
    assert_eq!(node.bundles(), [1, 3]);
    assert!(node.write_at_once("db=d", &well).await.unwrap().stored, "nor does the next bundle wait");
    assert!(poll!(&mut waiting).is_pending());
    assert_eq!(node.ingest.admission().in_flight(), held.concat().len() as u64);
    for answer in waiting.await {
        assert!(matches!(answer, Err(ingest::Error::Cluster(cluster::Error::Unknown { shard: ShardId(1), .. }))), "{answer:?}");
    }
}

#[tokio::test]
async fn rows_of_a_writer_who_went_away_count_until_nobody_waits_for_their_bundle() {
    let two = Two::start().await;
    let node = &two.ingest;
    node.stored("/write?db=d", FIRST).await;
    two.hangs.send_replace(true);
    let (held, well) = (line_for(node, 1, 1), line_for(node, 0, 1));
    let [mut first, mut second] = [(); 2].map(|()| Box::pin(node.write_at_once("db=d", &held)));
    assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
    until(|| node.bundles() == [1, 2]).await;
    for (writer, counted) in [(first, 2 * held.len() as u64), (second, 0)] {
        drop(writer);
        // The bundle's task has had its turn when another write is through.
        node.write_at_once("db=d", &well).await.unwrap();
        assert_eq!(node.ingest.admission().in_flight(), counted);
    }
}

#[tokio::test]
async fn rows_that_share_a_part_with_those_of_a_dropped_table_are_stored_once() {
    let two = Two::start().await;
    two.ingest.stored("/write?db=d", &format!("{FIRST}\nold,device_id=a v=1 1")).await;
    two.hold_news().await;
    two.storage.cluster.drop_table("d", "old").await.unwrap();
    let others: String = (0..20).map(|device| format!("cpu,device_id=d{device} v=1\n")).collect();
    try_join_all(["old,device_id=a v=2 2", &others].map(|body| two.ingest.write_at_once("db=d", body))).await.unwrap();
    assert_eq!(two.ingest.bundles(), [1, 2]);
    assert_eq!(two.storage.rows("d", "old").await, ["1970-01-01T00:00:02 a 2.0"]);
    let by_their_lines: Vec<String> = (0..20).map(|device| format!("2023-11-14T22:13:20.{:09} d{device} 1.0", device + 1)).collect();
    assert_eq!(two.storage.rows("d", "cpu").await[1..], by_their_lines);
    assert_eq!(two.storage.applied_rows(), 2 + 21);
}

#[tokio::test]
async fn rows_of_a_shard_that_was_split_are_stored_once() {
    let two = Two::start().await;
    two.ingest.stored("/write?db=d", FIRST).await;
    two.hold_news().await;
    two.split().await;
    let bodies: Vec<String> = (0..20).map(|n| format!("cpu,device_id=a{n} v=1\ncpu,device_id=b{n} v=1")).collect();
    let written = try_join_all(bodies.iter().map(|body| two.ingest.write_at_once("db=d", body)));
    let news = async {
        until(|| two.ingest.bundles() == [1, 20]).await;
        assert_eq!(two.ingest.cluster.shard_map().ranges.len(), 2, "they were routed by the old map");
        two.ingest.cluster.refresh().await.unwrap();
    };
    assert!(tokio::join!(written, news).0.unwrap().iter().all(|written| written.stored && written.lines == 2));
    assert_eq!((two.storage.rows("d", "cpu").await.len(), two.storage.applied_rows()), (41, 41));
}
