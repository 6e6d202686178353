//! Several nodes must answer as one does: every shape of plan, whoever is asked, with quick ways and without; and when a
//! schema is new. `lost.rs`: when nodes are lost or nobody wants the answer any more. `gather.rs`: plans that cost each node one request.

mod gather;
mod lost;

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use model::point::routing_hash_of_tag;
use model::schema::NewColumn;
use model::{ColumnType, ShardId};
use prometheus_client::registry::Registry;
use query::{Consistency, Error, Partial, RunOptions, Shortcuts};
use tower::ServiceExt;

use crate::fleet::Fleet;
use crate::node::{Node, stale};

const HOUR: i64 = 3_600_000_000_000;

/// Every shape of plan that is cut in another way.
const QUESTIONS: [&str; 59] = [
    "SELECT count(*), sum(steps), min(time), max(celsius) FROM phone",
    "SELECT device_id, count(*) AS n, avg(celsius) AS c FROM phone GROUP BY device_id ORDER BY device_id",
    "SELECT os, time_bucket('6h', time) AS t, count(*) AS n, sum(steps) AS s FROM phone GROUP BY os, t ORDER BY os, t",
    "SELECT device_id, time, celsius FROM phone ORDER BY celsius DESC, device_id, time LIMIT 7",
    "SELECT device_id, time, celsius FROM phone ORDER BY time DESC, device_id LIMIT 5",
    "SELECT DISTINCT os FROM phone ORDER BY os",
    "WITH q AS (SELECT device_id, steps FROM phone ORDER BY 2) SELECT count(*) AS n FROM (SELECT DISTINCT device_id FROM q LIMIT 2)",
    "SELECT steps, count(DISTINCT device_id) AS d, count(DISTINCT os) FILTER (WHERE celsius > 45) AS o FROM phone GROUP BY steps ORDER BY steps",
    "SELECT count(*) AS n FROM phone WHERE steps + 1 IN (SELECT x FROM (VALUES (1), (2)) t(x))",
    "SELECT count(*) AS n FROM phone JOIN (VALUES (1), (2)) t(x) ON steps = x WHERE device_id <> 'x' AND celsius < 25",
    "SELECT count(*) FROM (SELECT * FROM phone LIMIT 13)",
    "SELECT device_id, time FROM phone ORDER BY time LIMIT 9223372036854775807 OFFSET 10",
    "SELECT count(*) AS n FROM phone a JOIN phone b ON a.device_id = b.device_id AND a.time = b.time WHERE a.steps > b.steps - 1",
    "SELECT device_id, count(*) AS n FROM phone WHERE device_id IN (SELECT device_id FROM watch WHERE pulse > 70) GROUP BY device_id ORDER BY device_id",
    "SELECT count(*) AS n FROM phone WHERE celsius > (SELECT avg(celsius) FROM phone)",
    "SELECT count(*) AS n, sum(a.steps * b.pulse) AS s FROM phone a, watch b WHERE a.steps < 3 AND b.pulse < 75",
    "SELECT device_id, time, steps, sum(steps) OVER (PARTITION BY device_id ORDER BY time) AS total FROM phone ORDER BY device_id, time LIMIT 20",
    "SELECT kind, count(*) AS n FROM (SELECT 'phone' AS kind, device_id FROM phone UNION ALL SELECT 'watch', device_id FROM watch) GROUP BY kind ORDER BY kind",
    "SELECT device_id, last_value(celsius ORDER BY time) AS newest FROM phone GROUP BY device_id ORDER BY device_id",
    "SELECT DISTINCT ON (os) os, device_id, time, steps FROM phone ORDER BY os, time DESC",
    "SELECT approx_percentile_cont(celsius, 0.5) > 0 AS p, approx_distinct(device_id) AS d FROM phone",
    "SELECT date_bin(INTERVAL '1 day', time) AS day, max(celsius) AS c FROM phone WHERE os = 'a' GROUP BY day ORDER BY day",
    "SELECT device_id, time, celsius, steps FROM latest(phone) ORDER BY device_id",
    "SELECT p.device_id, p.steps, w.pulse FROM latest(phone) p LEFT JOIN latest(watch) w ON p.device_id = w.device_id ORDER BY p.device_id",
    "SELECT p.device_id FROM (SELECT DISTINCT device_id FROM phone) p FULL JOIN (SELECT DISTINCT device_id FROM watch) w ON p.device_id = w.device_id ORDER BY p.device_id",
    "SELECT device_id FROM phone WHERE device_id NOT IN (SELECT device_id FROM watch) GROUP BY device_id ORDER BY device_id",
    "SELECT device_id, time FROM phone WHERE time >= '1970-01-01T10:00:00Z' AND celsius IS NOT NULL ORDER BY time, device_id LIMIT 9",
    "SELECT max(time) FROM phone WHERE os = 'b'",
    "SELECT p.n + w.n + one.x AS n FROM (SELECT count(*) AS n FROM phone) p, (SELECT count(*) AS n FROM watch) w, (SELECT 1 AS x) one",
    "SELECT count(*) AS n FROM phone a JOIN watch b ON a.celsius < b.pulse AND a.time > b.time",
    "SELECT device_id, time, lag(steps) OVER (PARTITION BY device_id ORDER BY time DESC) AS next FROM phone ORDER BY device_id, time LIMIT 40",
    "SELECT device_id, os, time, lead(steps) OVER (PARTITION BY device_id, os ORDER BY time DESC) AS before FROM phone ORDER BY device_id, os, time LIMIT 40",
    "SELECT device_id, time, count(*) FILTER (WHERE steps > 4) OVER (PARTITION BY device_id) AS n FROM phone ORDER BY device_id, time LIMIT 40",
    "SELECT device_id, time, last_value(nullif(steps, 3)) IGNORE NULLS OVER (PARTITION BY device_id ORDER BY time) AS s FROM phone ORDER BY device_id, time LIMIT 40",
    "SELECT device_id, time, sum(steps) OVER (PARTITION BY os) AS s FROM phone WHERE os = 'a' ORDER BY device_id, time LIMIT 20",
    "SELECT device_id, time, row_number() OVER (PARTITION BY os ORDER BY time, device_id) AS n FROM phone WHERE os = 'a' ORDER BY n LIMIT 20",
    "SELECT device_id, sum(steps) * 1.0 / (SELECT sum(steps) FROM phone) AS part FROM phone GROUP BY device_id ORDER BY device_id",
    "SELECT steps > (SELECT avg(steps) FROM phone) AS above, count(*) AS n FROM phone GROUP BY above ORDER BY above",
    "SELECT sum(steps - (SELECT min(steps) FROM phone)) AS s, count(*) FILTER (WHERE steps > (SELECT avg(steps) FROM phone)) AS n FROM phone",
    "SELECT time_bucket('6h', time, (SELECT min(time) FROM phone)) AS t, count(*) AS n FROM phone GROUP BY t ORDER BY t",
    "SELECT device_id, time FROM phone ORDER BY abs(steps - (SELECT max(steps) FROM phone)), device_id, time LIMIT 9",
    "SELECT count(*) AS n FROM phone WHERE celsius > (SELECT avg(celsius) FROM phone WHERE steps > (SELECT avg(pulse) - 70 FROM watch))",
    "SELECT count(*) AS n FROM phone WHERE steps > (SELECT pulse FROM watch WHERE device_id = 'nobody')",
    "SELECT time, device_id FROM phone WHERE CAST(time AS DATE) = DATE '1970-01-02' ORDER BY time, device_id LIMIT 9",
    "SELECT p.device_id, p.time, w.device_id AS w FROM phone p LEFT JOIN watch w ON p.time = w.time AND w.device_id = 'p2' ORDER BY w.device_id, p.device_id, p.time LIMIT 30",
    "SELECT p.device_id, p.time, p.steps FROM watch w RIGHT JOIN phone p ON w.device_id = p.device_id AND w.time = p.time WHERE w.time IS NULL AND p.steps > 5 ORDER BY p.device_id, p.time LIMIT 30",
    "SELECT os, steps, count(*) AS n FROM phone WHERE os = 'a' GROUP BY CUBE(os, steps) ORDER BY os, steps, n",
    "SELECT count(*) AS n FROM phone WHERE device_id NOT IN (SELECT device_id FROM watch WHERE pulse > 70) OR steps < 3",
    "SELECT count(*) AS n FROM phone WHERE device_id NOT IN (SELECT device_id FROM watch WHERE pulse > phone.steps + 80) OR steps < 3",
    "SELECT count(*) AS n FROM phone WHERE time = (SELECT TIMESTAMP '1970-01-01T02:00:00' AT TIME ZONE 'Europe/Berlin')",
    "SELECT os || '/' || device_id AS d, time::time AS t, array_to_string(array_agg(steps ORDER BY time) || 7, ',') AS s FROM phone GROUP BY d, t ORDER BY d, t LIMIT 40",
    "SELECT a.n, b.n AS m FROM (SELECT count(*) AS n FROM phone WHERE device_id = 'p1') a, (SELECT count(*) AS n FROM phone) b",
    "SELECT count(*) AS n FROM phone p LEFT JOIN (SELECT * FROM watch WHERE device_id = 'p2') w ON p.device_id = w.device_id",
    "SELECT count(*) AS n FROM phone WHERE steps IN (SELECT pulse - 60 FROM watch WHERE device_id = 'p2') OR celsius > 40",
    "SELECT max(a.celsius) AS c, count(*) AS n FROM (SELECT * FROM phone WHERE device_id = 'p1' ORDER BY time DESC LIMIT 3) a, watch",
    "SELECT * FROM (SELECT time, device_id, steps FROM phone ORDER BY time DESC, device_id) q LIMIT 7",
    "WITH q AS (SELECT device_id, steps FROM phone ORDER BY time, device_id) SELECT device_id FROM q WHERE steps > 3 LIMIT 4",
    "SELECT device_id, (SELECT celsius FROM phone p WHERE p.device_id = w.device_id ORDER BY time DESC LIMIT 1) AS c FROM latest(watch) w ORDER BY 1",
    "SELECT w.device_id, n.time FROM latest(watch) w, LATERAL (SELECT time FROM phone p WHERE p.device_id = w.device_id ORDER BY time DESC LIMIT 3) n ORDER BY 1, 2",
];

const OF_ONE_DEVICE: [&str; 4] = [
    "SELECT time, device_id, os, celsius, steps FROM phone WHERE device_id = 'p7' ORDER BY time",
    "SELECT time, celsius FROM phone WHERE device_id = 'p7' ORDER BY time DESC LIMIT 1",
    "SELECT count(*) AS n, avg(steps) AS s FROM phone WHERE device_id = 'p11' AND time > '1970-01-01T03:00:00Z'",
    // Columns and no rows.
    "SELECT time, celsius FROM phone WHERE device_id = 'nobody' ORDER BY time",
];

fn phones() -> String {
    let line = |i: i64| {
        let device = i % 20;
        let os = ["a", "b"][(device % 2) as usize];
        format!("phone,device_id=p{device},os={os} celsius={}.25,steps={}i {}", (i * 37) % 50, i % 9, (i / 20) * HOUR + device)
    };
    (0..600).map(line).collect::<Vec<_>>().join("\n")
}

fn watches() -> String {
    (0..160).map(|i| format!("watch,device_id=p{} pulse={}i {}", 2 * (i % 16), 60 + i % 30, i / 16 * HOUR)).collect::<Vec<_>>().join("\n")
}

/// Rows in files and in memory, some written twice.
async fn fill(node: &Node) {
    node.write(&stale(&phones())).await;
    node.ask("FLUSH").await;
    node.write(&phones()).await;
    node.write(&watches()).await;
}

/// One of a node's metrics.
fn figure(node: &Node, name: &str) -> u64 {
    let mut registry = Registry::default();
    node.engine.metrics().register(&mut registry);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    let line = text.lines().find(|l| l.starts_with(&format!("{name} "))).unwrap_or_else(|| panic!("no {name} in {text}"));
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

fn ways() -> [RunOptions; 2] {
    [Shortcuts::On, Shortcuts::Off].map(|shortcuts| RunOptions { shortcuts, ..RunOptions::default() })
}

async fn plan(node: &Node, sql: &str) -> String {
    node.ask(&format!("EXPLAIN {sql}")).await.replace("\"\"", "\"")
}

/// These nodes of a fleet answer as one node alone does, with quick ways and without.
async fn answer_as_one_does(alone: &Node, fleet: &Fleet, nodes: impl IntoIterator<Item = usize>, sql: &str) {
    let expected = alone.ask(sql).await;
    for i in nodes {
        for options in ways() {
            let way = options.shortcuts;
            let answer = fleet.node(i).csv(sql, options).await.unwrap_or_else(|e| panic!("node {i}, {way:?}, {sql}: {e:?}"));
            assert_eq!(answer, expected, "node {i}, {way:?}: {sql}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_answers_as_a_single_one_does() {
    let alone = Node::start().await;
    fill(&alone).await;
    let fleet = Fleet::start(&["ingest,storage,query", "ingest,storage,query", "storage", "query"], 6, 1).await;
    fill(fleet.node(3)).await;
    for sql in QUESTIONS.iter().chain(&OF_ONE_DEVICE) {
        answer_as_one_does(&alone, &fleet, [0, 3], sql).await;
    }
    let chain = format!("SELECT os, sum(steps{}) AS s FROM phone GROUP BY os ORDER BY os", " + steps".repeat(300));
    answer_as_one_does(&alone, &fleet, [0, 3], &chain).await;
    fleet.end().await;
    alone.cluster.shutdown().await;
}

/// With more than a few, groups are shuffled between the nodes and not gathered by one.
#[tokio::test(flavor = "multi_thread")]
async fn many_nodes_answer_as_a_single_one_does() {
    let alone = Node::start().await;
    fill(&alone).await;
    let fleet = Fleet::start(&["storage", "storage", "storage", "storage", "query"], 4, 1).await;
    fill(fleet.node(4)).await;
    for sql in QUESTIONS.iter().chain(&["SELECT * FROM system.devices ORDER BY 1, 2"]) {
        answer_as_one_does(&alone, &fleet, [4], sql).await;
    }
    fleet.end().await;
    alone.cluster.shutdown().await;
}

/// Left to itself the engine gives each side of a UNION some of the tasks only, and a stage with a step that runs once a single one.
#[tokio::test(flavor = "multi_thread")]
async fn a_scan_reads_all_its_shards_however_many_tasks_its_stage_gets() {
    let fleet = Fleet::start(&["storage", "storage", "storage", "query"], 3, 1).await;
    let asked = fleet.node(3);
    fill(asked).await;
    let union = "SELECT count(*) AS n FROM (SELECT steps FROM phone WHERE steps >= 0 UNION ALL SELECT pulse FROM watch WHERE pulse > 0)";
    assert_eq!(asked.ask(union).await, "n\n760\n");
    let cut = plan(asked, union).await;
    assert!(["n1", "n2", "n3"].iter().all(|node| cut.matches(&format!("nodes=[{node}]")).count() == 2), "{cut}");
    // No row of one side is larger than any of the other.
    let once = "SELECT count(*) AS n FROM phone p FULL JOIN watch w ON p.steps > w.pulse";
    assert_eq!(asked.ask(once).await, "n\n760\n");
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_one_core_answer_as_others_do() {
    let alone = Node::start().await;
    fill(&alone).await;
    let fleet = Fleet::with(&["storage", "storage", "storage", "query"], 4, 1, |options| options.threads = 1).await;
    fill(fleet.node(3)).await;
    for sql in QUESTIONS {
        answer_as_one_does(&alone, &fleet, [3], sql).await;
    }
    fleet.end().await;
    alone.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_statement_is_the_askers_fault_wherever_it_is_found_out() {
    let fleet = Fleet::start(&["storage", "storage", "query"], 4, 1).await;
    fleet.node(2).write(&phones()).await;
    for sql in [
        "SELECT time_bucket('soon', time) AS t, count(*) FROM phone GROUP BY t",
        "SELECT regexp_replace(device_id, '(', '') AS d, count(*) FROM phone GROUP BY d",
        "SELECT count(*) FROM phone WHERE device_id ~ '(' GROUP BY os",
        "SELECT os, sum(steps * 9223372036854775807) AS s FROM phone GROUP BY os",
    ] {
        let e = fleet.node(2).csv(sql, RunOptions::default()).await.unwrap_err();
        assert!(matches!(e, Error::Sql { .. }), "{sql}: {e:?}");
    }
    // What keeps a constant from being one above travels with its stage.
    let cube = plan(fleet.node(2), "SELECT os, steps, count(*) AS n FROM phone WHERE os = 'a' GROUP BY CUBE(os, steps)").await;
    assert!(cube.contains("ForgetExec") && cube.contains("Network"), "{cube}");
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_values_are_bounded_wherever_they_are() {
    let alone = Node::start().await;
    let fleet = Fleet::start(&["storage", "storage", "query"], 4, 1).await;
    alone.write(&phones()).await;
    fleet.node(2).write(&phones()).await;
    // Lists of 30 kB beside the rows of their device: batches of them would be too large.
    let lists = "SELECT a.device_id AS d, array_agg(b.steps) AS x FROM phone a, phone b WHERE a.steps IN (3, 4) GROUP BY d";
    let sql = format!(
        "SELECT p.device_id, sum(cardinality(x)) AS n FROM ({lists}) JOIN phone p ON d = p.device_id GROUP BY p.device_id ORDER BY p.device_id"
    );
    answer_as_one_does(&alone, &fleet, [0, 2], &sql).await;
    for options in ways() {
        let large = "SELECT os, max(length(repeat(device_id, steps * 100000000))) AS n FROM phone GROUP BY os";
        let e = fleet.node(2).csv(large, options).await.unwrap_err();
        assert!(matches!(e, Error::OverMemory { .. }), "{e:?}");
    }
    fleet.end().await;
    alone.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subquery_of_several_rows_stands_for_no_value() {
    let fleet = Fleet::start(&["storage", "storage", "storage", "query"], 3, 1).await;
    fleet.node(3).write(&phones()).await;
    for i in [0, 3] {
        for options in ways() {
            let e = fleet.node(i).csv("SELECT count(*) FROM phone WHERE steps > (SELECT steps FROM phone WHERE steps < 3)", options).await;
            let e = e.unwrap_err();
            assert_eq!(e.kind(), model::ErrorKind::YourRequest, "{e:?}");
            assert!(e.to_string().contains("gives several rows"), "{e}");
        }
    }
    fleet.end().await;
}

/// Each node leads one shard, so each stage scans one partition, and groups have rows in all of them.
#[tokio::test(flavor = "multi_thread")]
async fn groups_whose_rows_lie_in_all_shards_are_told_once_whoever_is_asked() {
    let lines = |hosts: i64| {
        let line = |i: i64| {
            format!("cpu,host=h{:03},cpu=c{} usage={}i,ok={} {}", i / 12, i % 12, i % 7, ["t", "f"][(i % 2) as usize], (i % 5) * HOUR)
        };
        (0..hosts * 12).map(line).collect::<Vec<_>>().join("\n")
    };
    let alone = Node::start().await;
    let fleet = Fleet::start(&["ingest,storage,query", "ingest,storage,query", "ingest,storage,query", "query"], 3, 1).await;
    for node in [&alone, fleet.node(0)] {
        node.write(&lines(100)).await;
        node.ask("FLUSH").await;
        node.write(&lines(40)).await;
        node.write("m,room=a v=1i 1\nm,room=b v=2i 2\nm,device_id=d,room=a v=3i 3").await;
    }
    for sql in [
        "SELECT host, count(*) AS n FROM cpu GROUP BY host ORDER BY host",
        "SELECT count(*) AS n FROM (SELECT DISTINCT host FROM cpu)",
        "SELECT host, ok, count(*) AS n, sum(usage) AS s FROM cpu GROUP BY host, ok ORDER BY host, ok",
        "SELECT time_bucket('1h', time) AS t, host, avg(usage) AS u FROM cpu GROUP BY t, host ORDER BY t, host",
        "SELECT device_id, count(*) AS n FROM m GROUP BY device_id ORDER BY device_id",
        "SELECT host, cpu, last_value(usage ORDER BY time) AS u FROM cpu GROUP BY host, cpu ORDER BY host, cpu",
        "SELECT count(*) AS n FROM (SELECT DISTINCT a.host FROM cpu a JOIN cpu b ON a.host = b.host AND a.cpu = b.cpu)",
    ] {
        answer_as_one_does(&alone, &fleet, 0..4, sql).await;
    }
    fleet.end().await;
    alone.cluster.shutdown().await;
}

/// What waits for a merge is bounded, over all shards of a node together.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_sorted_answer_may_need_all_rows_of_one_shard_before_the_first_of_another() {
    const ROWS: usize = 16;
    let fleet = Fleet::start(&["storage", "storage", "query"], 4, 1).await;
    let asked = fleet.node(2);
    asked.write("watch,device_id=w pulse=60i 1").await;
    let database = asked.cluster.catalog().database("default").unwrap().id;
    let [first, second, ..] = fleet.led_by(0).await[..] else { panic!("a node leads two of four shards") };
    let of = |shard: ShardId, letter: &'static str| {
        let devices = (0..).map(move |i| format!("{letter}{i:04}"));
        devices.filter(move |d| asked.cluster.shard_map().range_of(routing_hash_of_tag(database, d)).shard == shard).take(ROWS)
    };
    // Longer than a compressor looks back: repeated it takes as many bytes on its way as it has.
    let mut random = 1_u64;
    let digits = std::iter::repeat_with(|| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        format!("{:08x}", random >> 32)
    });
    let note: String = digits.take(8_250).collect();
    // Each row in a file of its own, which is a batch of its own.
    for (day, (a, b)) in of(first, "a").zip(of(second, "b")).enumerate() {
        let rest = format!("note=\"{note}\" {}", day as i64 * 24 * HOUR);
        asked.write(&format!("phone,device_id={a} {rest}\nphone,device_id={b} {rest}")).await;
        if day % 2 == 1 {
            asked.ask("FLUSH").await;
        }
    }
    // In the order that shards have: 32 MiB of the first, then as many of the second.
    let sql = "SELECT device_id, repeat(note, 32) AS notes FROM phone ORDER BY device_id NULLS FIRST";
    let merged = plan(asked, sql).await;
    assert!(merged.contains("NetworkCoalesceExec: output_partitions=2, input_tasks=2"), "{merged}");
    let mut answer = asked.engine.run("default", sql, RunOptions::default()).await.unwrap();
    while let Some(batch) = answer.next().await {
        batch.unwrap();
    }
    assert_eq!(answer.summary().rows, 2 * ROWS as u64);
    fleet.end().await;
}

/// From the second device on the node asked does not plan: it knows by the form where the statement goes.
#[tokio::test(flavor = "multi_thread")]
async fn statements_of_one_form_find_the_node_of_each_device() {
    let alone = Node::start().await;
    fill(&alone).await;
    let fleet = Fleet::start(&["storage", "storage", "query"], 6, 1).await;
    fill(fleet.node(2)).await;
    let forms: [fn(i64) -> String; 5] = [
        |d| {
            format!("SELECT count(*) AS n, max(steps) AS s FROM phone WHERE device_id = 'p{d}' AND os = '{}'", ["a", "b"][(d % 2) as usize])
        },
        |d| format!("SELECT time, celsius FROM phone WHERE os = 'a' AND device_id = 'p{d}' ORDER BY time DESC LIMIT 3"),
        |d| format!("SELECT device_id, celsius FROM latest(phone) WHERE device_id = 'p{d}'"),
        |d| format!("SELECT time, celsius FROM phone WHERE device_id = 'p{d}' AND device_id != 'p3' ORDER BY time LIMIT 3"),
        // About all devices, whatever the form of the others has shown.
        |d| format!("SELECT count(*) AS n FROM phone WHERE os = '{}'", ["a", "b", "p3"][(d % 3) as usize]),
    ];
    for d in (0..22).chain(0..4) {
        for form in forms {
            let sql = form(d);
            assert_eq!(fleet.node(2).ask(&sql).await, alone.ask(&sql).await, "{sql}");
        }
    }
    fleet.end().await;
    alone.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_tells_nodes_and_a_single_device_goes_whole_to_its_node() {
    let fleet = Fleet::start(&["storage", "storage", "query"], 4, 1).await;
    let asked = fleet.node(2);
    fill(asked).await;
    let spread = plan(asked, "SELECT os, count(*) FROM phone GROUP BY os").await;
    assert!(
        spread.contains("Stage 1") && spread.contains("nodes=[n1]") && spread.contains("nodes=[n2]") && spread.contains("(2 of 4 shards"),
        "{spread}"
    );
    // The order of a scan is lost between nodes; the groups are still made where the rows are.
    let by_device = plan(asked, "SELECT device_id, count(*) FROM phone GROUP BY device_id").await;
    assert!(by_device.contains("Stage 1") && !by_device.contains("ordering_mode=Sorted"), "{by_device}");
    let analyzed = asked.ask("EXPLAIN ANALYZE SELECT device_id, count(*) FROM phone GROUP BY device_id").await;
    assert!(analyzed.contains("Stage 1") && !analyzed.contains("ordering_mode=Sorted"), "{analyzed}");
    let whole = plan(asked, OF_ONE_DEVICE[0]).await;
    assert!(whole.contains("sent whole to node n"), "{whole}");
    let analyzed = asked.ask("EXPLAIN ANALYZE SELECT os, count(*) FROM phone GROUP BY os").await;
    assert!(analyzed.contains("rows_scanned") && analyzed.contains("nodes=[n1]") && analyzed.contains("nodes=[n2]"), "{analyzed}");
    let mut answer = asked.engine.run("default", "SELECT os, count(*) FROM phone GROUP BY os", RunOptions::default()).await.unwrap();
    while let Some(batch) = answer.next().await {
        batch.unwrap();
    }
    let summary = answer.summary();
    assert_eq!((summary.rows, summary.rows_scanned, summary.shards), (2, 600, 4));
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_scans_agree_wherever_they_run() {
    let fleet = Arc::new(Fleet::start(&["storage", "storage", "query"], 4, 1).await);
    fleet.node(2).write(&phones()).await;
    let over = Arc::new(AtomicBool::new(false));
    let writing = tokio::spawn({
        let (fleet, over) = (fleet.clone(), over.clone());
        async move {
            let mut i = 0;
            while !over.load(Ordering::Relaxed) {
                i += 1;
                fleet.node(2).write(&format!("phone,device_id=p{},os=a celsius=1,steps=1i {}", i % 20, 1_000 * HOUR + i)).await;
            }
            i
        }
    });
    let whole = "SELECT a.n = b.n AS same FROM (SELECT count(*) AS n FROM phone) a, (SELECT count(*) AS n FROM phone) b";
    let joined = "SELECT count(*) = max(n) AS same FROM phone, (SELECT count(*) AS n FROM phone)";
    let device = "SELECT a.n = b.n AS same FROM (SELECT count(*) AS n FROM phone WHERE device_id = 'p3') a, \
                  (SELECT count(*) AS n FROM phone WHERE device_id = 'p3') b";
    // The subquery is asked first, by itself.
    let value = "SELECT count(*) = (SELECT count(*) FROM phone) AS same FROM phone";
    for _ in 0..8 {
        for sql in [whole, joined, device, value] {
            for options in ways() {
                for i in 0..3 {
                    assert_eq!(fleet.node(i).csv(sql, options.clone()).await.unwrap(), "same\ntrue\n", "{sql}");
                }
            }
        }
    }
    over.store(true, Ordering::Relaxed);
    assert!(writing.await.unwrap() > 0);
    Arc::into_inner(fleet).unwrap().end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_is_seen_by_every_node_asked_afterwards_even_with_new_tables_and_tags() {
    let fleet = Fleet::start(&["ingest,storage,query", "storage,query", "query"], 4, 1).await;
    for round in 0..12 {
        let (to, from) = (fleet.node(round % 3), fleet.node((round + 1) % 3));
        to.write(&format!(
            "car,device_id=c1,tag{round}=x speed={round} {round}\ncar,device_id=c{round},tag{round}=y speed={round} {round}"
        ))
        .await;
        to.write(&format!("table{round},device_id=c1 v={round} 1")).await;
        assert_eq!(from.ask(&format!("SELECT v FROM table{round}")).await, format!("v\n{round}.0\n"));
        assert_eq!(from.ask("SELECT count(*) AS n FROM car").await, format!("n\n{}\n", 2 * (round + 1)), "round {round}");
        assert_eq!(from.ask(&format!("SELECT count(*) AS n FROM car WHERE tag{round} = 'x'")).await, "n\n1\n");
        if round % 4 == 3 {
            to.ask("FLUSH").await;
        }
    }
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_field_is_in_every_row_that_is_asked_for_whole_even_where_the_catalog_lags() {
    let fleet = Fleet::start(&["ingest,storage,query", "storage,query", "query"], 4, 1).await;
    let devices = 0..8;
    for round in 0..12 {
        let (to, from) = (fleet.node(round % 3), fleet.node((round + 1) % 3));
        let table = format!("car{}", round / 6);
        to.write(&devices.clone().map(|d| format!("{table},device_id=c{d} f{round}={round} 1\n")).collect::<String>()).await;
        for of in [table.clone(), format!("latest({table})")] {
            let answer = from.ask(&format!("SELECT * FROM {of}")).await;
            assert!(answer.lines().next().unwrap().ends_with(&format!(",f{round}")), "{of}, round {round}: {answer}");
            assert_eq!(answer.matches(&format!(",{round}.0\n")).count(), 8, "{of}, round {round}: {answer}");
        }
    }
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_question_that_was_planned_before_a_field_came_is_planned_anew() {
    let fleet = Fleet::start(&["ingest,storage,query", "query"], 2, 1).await;
    let asked = fleet.node(1);
    for round in 0.. {
        let table = format!("car{round}");
        fleet.node(0).write(&format!("{table},device_id=c1 v=1 1\n{table},device_id=c2 v=1 1")).await;
        assert_eq!(asked.ask(&format!("SELECT count(*) AS n FROM {table}")).await, "n\n2\n");
        // Rows of a version that is agreed on once a question to them was refused.
        let before = figure(asked, "alluvium_queries_begun_anew_total");
        let is_begun_anew = || async { figure(asked, "alluvium_queries_begun_anew_total") > before };
        fleet.node(0).write_ahead(&format!("{table},device_id=c1 v=2 1"), 1).await;
        let sql = format!("SELECT * FROM {table} ORDER BY device_id");
        let column = NewColumn { name: "w".into(), field: Some(ColumnType::F64) };
        let agreed = async {
            fleet.until("the question is begun anew", is_begun_anew).await;
            fleet.node(0).cluster.add_columns("default", [(table.as_str().into(), vec![column])].into()).await
        };
        let (answer, agreed) = futures::join!(asked.csv(&sql, RunOptions::default()), agreed);
        agreed.unwrap();
        match answer {
            Ok(answer) => {
                let time = "1970-01-01T00:00:00.000000001Z";
                assert_eq!(answer, format!("time,device_id,v,w\n{time},c1,2.0,\n{time},c2,1.0,\n"));
                break;
            }
            // The field took longer than all attempts.
            Err(e) => assert!(matches!(e, Error::StaleSchema { .. }), "{e:?}"),
        }
        assert!(round < 100, "no question was answered in the end");
    }
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_list_of_files_says_which_shards_it_lacks() {
    let mut fleet = Fleet::start(&["storage", "storage", "storage", "query"], 3, 1).await;
    let led = fleet.led_by(0).await;
    assert!(!led.is_empty());
    fleet.kill(0).await;
    let are_named = || async {
        let allow = RunOptions { partial: Partial::Allow, ..RunOptions::default() };
        fleet.node(3).engine.run("default", "SELECT * FROM system.files", allow).await.unwrap().summary().missing == led
    };
    // A slow machine's other nodes may be late too.
    fleet.until("just those are named", are_named).await;
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn system_tables_tell_of_all_nodes() {
    let fleet = Fleet::start(&["ingest,storage,query", "storage", "query"], 4, 1).await;
    fill(fleet.node(2)).await;
    fleet.node(2).ask("FLUSH").await;
    let tables = [
        "SELECT node_id, roles, state, started FROM system.nodes ORDER BY node_id",
        "SELECT shard_id, leader, replicas, applied_index > 0 AS applied FROM system.shards ORDER BY shard_id",
        "SELECT shard_id, \"table\", rows FROM system.files ORDER BY shard_id, \"table\", first_index, rows",
        "SELECT sum(rows) AS rows FROM system.devices",
    ];
    for sql in tables {
        let answers: Vec<String> = futures::future::join_all(fleet.living().map(|node| node.ask(sql))).await;
        assert!(answers.iter().all(|a| *a == answers[0]), "{answers:?}");
        assert!(answers[0].lines().count() > 1 && !answers[0].contains("false") && !answers[0].contains("down"), "{}", answers[0]);
    }
    let drained = fleet.node(0).cluster.node_id();
    fleet.node(1).cluster.set_node_state(drained, cluster::NodeState::Draining).await.unwrap();
    fleet
        .until("all to say that it drains, itself too", || async {
            let states = fleet.living().map(|node| node.ask("SELECT state FROM system.nodes WHERE node_id = 'n1'"));
            futures::future::join_all(states).await.iter().all(|state| state == "state\ndraining\n")
        })
        .await;
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_newest_rows_are_found_on_other_nodes_without_reading_history() {
    let fleet = Fleet::start(&["storage", "storage", "query"], 4, 1).await;
    let asked = fleet.node(2);
    for day in 0..10 {
        let lines: Vec<String> =
            (0..200).map(|i| format!("phone,device_id=p{},os=a v={i} {}", i % 20, day * 24 * HOUR + i * HOUR / 100)).collect();
        asked.write(&lines.join("\n")).await;
        if day % 3 == 0 {
            asked.ask("FLUSH").await;
        }
    }
    for (sql, at_most) in [
        ("SELECT time, device_id, v FROM phone ORDER BY time DESC LIMIT 3", 500),
        ("SELECT time, v FROM phone WHERE device_id = 'p7' ORDER BY time DESC LIMIT 1", 20),
        ("SELECT max(time) FROM phone", 500),
    ] {
        let mut answer = asked.engine.run("default", sql, RunOptions::default()).await.unwrap();
        while let Some(batch) = answer.next().await {
            batch.unwrap();
        }
        let scanned = answer.summary().rows_scanned;
        assert!(scanned > 0 && scanned <= at_most, "{sql}: {scanned} rows\n{}", asked.ask(&format!("EXPLAIN ANALYZE {sql}")).await);
        let [quick, slow] = ways().map(|options| asked.csv(sql, options));
        assert_eq!(quick.await.unwrap(), slow.await.unwrap());
    }
    fleet.end().await;
}
