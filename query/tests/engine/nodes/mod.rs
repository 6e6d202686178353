//! A cluster must return the same results as a single node: for every plan shape, on every
//! coordinator, with and without optimizations, and after schema changes.
//!
//! `failures` covers node loss and cancellation. `gather` covers plans that need one request per
//! node.

mod failures;
mod gather;
mod time_series;

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use model::batch::{FieldColumn, PointBatch, Values};
use model::point::routing_hash_of_tag;
use model::schema::NewColumn;
use model::{ColumnType, ShardId};
use prometheus_client::registry::Registry;
use query::{Consistency, Error, Optimizations, PartialResults, RunOptions};
use test_support::TestCluster;
use test_support::{TestNode, with_stale_values};

const HOUR: i64 = 3_600_000_000_000;

/// Queries that cover each way in which a plan is split into stages.
const QUERIES: [&str; 60] = [
    "SELECT count(*), sum(steps), min(time), max(celsius) FROM phone",
    "SELECT device_id, count(*) AS n, avg(celsius) AS c FROM phone GROUP BY device_id ORDER BY \
     device_id",
    "SELECT os, time_bucket('6h', time) AS t, count(*) AS n, sum(steps) AS s FROM phone GROUP BY \
     os, t ORDER BY os, t",
    "SELECT device_id, time, celsius FROM phone ORDER BY celsius DESC, device_id, time LIMIT 7",
    "SELECT device_id, time, celsius FROM phone ORDER BY time DESC, device_id LIMIT 5",
    "SELECT DISTINCT os FROM phone ORDER BY os",
    "SELECT * FROM (SELECT device_id, mode(steps) AS usual FROM phone GROUP BY 1) p FULL JOIN \
     (SELECT device_id, percentile_disc(pulse, 0.5) AS middle FROM watch GROUP BY 1) w USING \
     (device_id) ORDER BY 1",
    "WITH q AS (SELECT device_id, steps FROM phone ORDER BY 2) SELECT count(*) AS n FROM (SELECT \
     DISTINCT device_id FROM q LIMIT 2)",
    "SELECT steps, count(DISTINCT device_id) AS d, count(DISTINCT os) FILTER (WHERE celsius > \
     45) AS o FROM phone GROUP BY steps ORDER BY steps",
    "SELECT count(*) AS n FROM phone WHERE steps + 1 IN (SELECT x FROM (VALUES (1), (2)) t(x))",
    "SELECT count(*) AS n FROM phone JOIN (VALUES (1), (2)) t(x) ON steps = x WHERE device_id <> \
     'x' AND celsius < 25",
    "SELECT count(*) FROM (SELECT * FROM phone LIMIT 13)",
    "SELECT device_id, time FROM phone ORDER BY time LIMIT 9223372036854775807 OFFSET 10",
    "SELECT count(*) AS n FROM phone a JOIN phone b ON a.device_id = b.device_id AND a.time = \
     b.time WHERE a.steps > b.steps - 1",
    "SELECT device_id, count(*) AS n FROM phone WHERE device_id IN (SELECT device_id FROM watch \
     WHERE pulse > 70) GROUP BY device_id ORDER BY device_id",
    "SELECT count(*) AS n FROM phone WHERE celsius > (SELECT avg(celsius) FROM phone)",
    "SELECT count(*) AS n, sum(a.steps * b.pulse) AS s FROM phone a, watch b WHERE a.steps < 3 \
     AND b.pulse < 75",
    "SELECT device_id, time, steps, sum(steps) OVER (PARTITION BY device_id ORDER BY time) AS \
     total FROM phone ORDER BY device_id, time LIMIT 20",
    "SELECT kind, count(*) AS n FROM (SELECT 'phone' AS kind, device_id FROM phone UNION ALL \
     SELECT 'watch', device_id FROM watch) GROUP BY kind ORDER BY kind",
    "SELECT device_id, last_value(celsius ORDER BY time) AS newest FROM phone GROUP BY device_id \
     ORDER BY device_id",
    "SELECT DISTINCT ON (os) os, device_id, time, steps FROM phone ORDER BY os, time DESC",
    "SELECT approx_percentile_cont(celsius, 0.5) > 0 AS p, approx_distinct(device_id) AS d FROM \
     phone",
    "SELECT date_bin(INTERVAL '1 day', time) AS day, max(celsius) AS c FROM phone WHERE os = 'a' \
     GROUP BY day ORDER BY day",
    "SELECT device_id, time, celsius, steps FROM latest(phone) ORDER BY device_id",
    "SELECT p.device_id, p.steps, w.pulse FROM latest(phone) p LEFT JOIN latest(watch) w ON \
     p.device_id = w.device_id ORDER BY p.device_id",
    "SELECT p.device_id FROM (SELECT DISTINCT device_id FROM phone) p FULL JOIN (SELECT DISTINCT \
     device_id FROM watch) w ON p.device_id = w.device_id ORDER BY p.device_id",
    "SELECT device_id FROM phone WHERE device_id NOT IN (SELECT device_id FROM watch) GROUP BY \
     device_id ORDER BY device_id",
    "SELECT device_id, time FROM phone WHERE time >= '1970-01-01T10:00:00Z' AND celsius IS NOT \
     NULL ORDER BY time, device_id LIMIT 9",
    "SELECT max(time) FROM phone WHERE os = 'b'",
    "SELECT p.n + w.n + one.x AS n FROM (SELECT count(*) AS n FROM phone) p, (SELECT count(*) AS \
     n FROM watch) w, (SELECT 1 AS x) one",
    "SELECT count(*) AS n FROM phone a JOIN watch b ON a.celsius < b.pulse AND a.time > b.time",
    "SELECT device_id, time, lag(steps) OVER (PARTITION BY device_id ORDER BY time DESC) AS next \
     FROM phone ORDER BY device_id, time LIMIT 40",
    "SELECT device_id, os, time, lead(steps) OVER (PARTITION BY device_id, os ORDER BY time \
     DESC) AS before FROM phone ORDER BY device_id, os, time LIMIT 40",
    "SELECT device_id, time, count(*) FILTER (WHERE steps > 4) OVER (PARTITION BY device_id) AS \
     n FROM phone ORDER BY device_id, time LIMIT 40",
    "SELECT device_id, time, last_value(nullif(steps, 3)) IGNORE NULLS OVER (PARTITION BY \
     device_id ORDER BY time) AS s FROM phone ORDER BY device_id, time LIMIT 40",
    "SELECT device_id, time, sum(steps) OVER (PARTITION BY os) AS s FROM phone WHERE os = 'a' \
     ORDER BY device_id, time LIMIT 20",
    "SELECT device_id, time, row_number() OVER (PARTITION BY os ORDER BY time, device_id) AS n \
     FROM phone WHERE os = 'a' ORDER BY n LIMIT 20",
    "SELECT device_id, sum(steps) * 1.0 / (SELECT sum(steps) FROM phone) AS part FROM phone \
     GROUP BY device_id ORDER BY device_id",
    "SELECT steps > (SELECT avg(steps) FROM phone) AS above, count(*) AS n FROM phone GROUP BY \
     above ORDER BY above",
    "SELECT sum(steps - (SELECT min(steps) FROM phone)) AS s, count(*) FILTER (WHERE steps > \
     (SELECT avg(steps) FROM phone)) AS n FROM phone",
    "SELECT time_bucket('6h', time, (SELECT min(time) FROM phone)) AS t, count(*) AS n FROM \
     phone GROUP BY t ORDER BY t",
    "SELECT device_id, time FROM phone ORDER BY abs(steps - (SELECT max(steps) FROM phone)), \
     device_id, time LIMIT 9",
    "SELECT count(*) AS n FROM phone WHERE celsius > (SELECT avg(celsius) FROM phone WHERE steps \
     > (SELECT avg(pulse) - 70 FROM watch))",
    "SELECT count(*) AS n FROM phone WHERE steps > (SELECT pulse FROM watch WHERE device_id = \
     'absent')",
    "SELECT time, device_id FROM phone WHERE CAST(time AS DATE) = DATE '1970-01-02' ORDER BY \
     time, device_id LIMIT 9",
    "SELECT p.device_id, p.time, w.device_id AS w FROM phone p LEFT JOIN watch w ON p.time = \
     w.time AND w.device_id = 'p2' ORDER BY w.device_id, p.device_id, p.time LIMIT 30",
    "SELECT p.device_id, p.time, p.steps FROM watch w RIGHT JOIN phone p ON w.device_id = \
     p.device_id AND w.time = p.time WHERE w.time IS NULL AND p.steps > 5 ORDER BY p.device_id, \
     p.time LIMIT 30",
    "SELECT os, steps, count(*) AS n FROM phone WHERE os = 'a' GROUP BY CUBE(os, steps) ORDER BY \
     os, steps, n",
    "SELECT count(*) AS n FROM phone WHERE device_id NOT IN (SELECT device_id FROM watch WHERE \
     pulse > 70) OR steps < 3",
    "SELECT count(*) AS n FROM phone WHERE device_id NOT IN (SELECT device_id FROM watch WHERE \
     pulse > phone.steps + 80) OR steps < 3",
    "SELECT count(*) AS n FROM phone WHERE time = (SELECT TIMESTAMP '1970-01-01T02:00:00' AT \
     TIME ZONE 'Europe/Berlin')",
    "SELECT os || '/' || device_id AS d, time::time AS t, array_to_string(array_agg(steps ORDER \
     BY time) || 7, ',') AS s FROM phone GROUP BY d, t ORDER BY d, t LIMIT 40",
    "SELECT a.n, b.n AS m FROM (SELECT count(*) AS n FROM phone WHERE device_id = 'p1') a, \
     (SELECT count(*) AS n FROM phone) b",
    "SELECT count(*) AS n FROM phone p LEFT JOIN (SELECT * FROM watch WHERE device_id = 'p2') w \
     ON p.device_id = w.device_id",
    "SELECT count(*) AS n FROM phone WHERE steps IN (SELECT pulse - 60 FROM watch WHERE \
     device_id = 'p2') OR celsius > 40",
    "SELECT max(a.celsius) AS c, count(*) AS n FROM (SELECT * FROM phone WHERE device_id = 'p1' \
     ORDER BY time DESC LIMIT 3) a, watch",
    "SELECT * FROM (SELECT time, device_id, steps FROM phone ORDER BY time DESC, device_id) q \
     LIMIT 7",
    "WITH q AS (SELECT device_id, steps FROM phone ORDER BY time, device_id) SELECT device_id \
     FROM q WHERE steps > 3 LIMIT 4",
    "SELECT device_id, (SELECT celsius FROM phone p WHERE p.device_id = w.device_id ORDER BY \
     time DESC LIMIT 1) AS c FROM latest(watch) w ORDER BY 1",
    "SELECT w.device_id, n.time FROM latest(watch) w, LATERAL (SELECT time FROM phone p WHERE \
     p.device_id = w.device_id ORDER BY time DESC LIMIT 3) n ORDER BY 1, 2",
];

const SINGLE_DEVICE_QUERIES: [&str; 4] = [
    "SELECT time, device_id, os, celsius, steps FROM phone WHERE device_id = 'p7' ORDER BY time",
    "SELECT time, celsius FROM phone WHERE device_id = 'p7' ORDER BY time DESC LIMIT 1",
    "SELECT count(*) AS n, avg(steps) AS s FROM phone WHERE device_id = 'p11' AND time > \
     '1970-01-01T03:00:00Z'",
    // The result has a schema but no rows.
    "SELECT time, celsius FROM phone WHERE device_id = 'absent' ORDER BY time",
];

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

fn watches() -> String {
    (0..160)
        .map(|i| {
            format!(
                "watch,device_id=p{} pulse={}i {}",
                2 * (i % 16),
                60 + i % 30,
                i / 16 * HOUR
            )
        })
        .collect::<Vec<_>>()
        .join("\n")
}

/// Writes test data so that rows are both in files and in memtables, some of them overwritten.
async fn populate(node: &TestNode) {
    node.write(&with_stale_values(&phones())).await;
    node.query("FLUSH").await;
    node.write(&phones()).await;
    node.write(&watches()).await;
}

/// Overwrites the row of the device `c1`, as a node whose schema of `table` is one version newer.
async fn write_with_newer_schema(node: &TestNode, table: &str) {
    let catalog = node.cluster.catalog();
    let database = catalog.database("default").unwrap();
    let table = &database.tables[table];
    let key = model::SeriesKey::new([Some("c1")]);
    let mut batch = PointBatch::new(table.id, table.version + 1);
    batch.push_series(key.as_bytes());
    batch.row_series.push(0);
    batch.times.push(1);
    batch.columns.push(FieldColumn {
        id: table.column("v").unwrap().id,
        values: Values::F64(vec![2.0].into()),
        valid: None,
    });

    let shard_map = node.cluster.shard_map();
    let range = shard_map.range_of(model::routing_hash(database.id, key.as_bytes()));
    let write = storage::ShardWrite {
        producer_id: 1,
        sequence: table.id.0.into(),
        arrived_at: model::Timestamp(node.now.load(Ordering::Relaxed)),
        range_version: range.version,
        erasure_generation: node.cluster.erasure_service().generation(),
        retry_window: storage::log_entry::RetryWindow::Recent,
        batches: vec![batch],
    };
    node.cluster
        .router()
        .write(range.shard, write)
        .await
        .unwrap();
}

/// Returns the value of one of a node's metrics.
fn metric_value(node: &TestNode, name: &str) -> u64 {
    let mut registry = Registry::default();
    node.engine.metrics().register(&mut registry);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    let line = text
        .lines()
        .find(|l| l.starts_with(&format!("{name} ")))
        .unwrap_or_else(|| panic!("no {name} in {text}"));
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

fn optimization_modes() -> [RunOptions; 2] {
    [Optimizations::On, Optimizations::Off].map(|optimizations| RunOptions {
        optimizations,
        ..RunOptions::unrestricted()
    })
}

async fn explain(node: &TestNode, sql: &str) -> String {
    node.query(&format!("EXPLAIN {sql}"))
        .await
        .replace("\"\"", "\"")
}

/// Asserts that the given cluster nodes return the same result as the standalone node, with and
/// without optimizations.
async fn assert_matches_standalone(
    standalone: &TestNode,
    test_cluster: &TestCluster,
    nodes: impl IntoIterator<Item = usize>,
    sql: &str,
) {
    let expected = standalone.query(sql).await;
    for i in nodes {
        for options in optimization_modes() {
            let mode = options.optimizations;
            let result = test_cluster
                .node(i)
                .try_query(sql, options)
                .await
                .unwrap_or_else(|e| panic!("node {i}, {mode:?}, {sql}: {e:?}"));
            assert_eq!(result, expected, "node {i}, {mode:?}: {sql}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn every_coordinator_matches_a_standalone_node() {
    let standalone = TestNode::start().await;
    populate(&standalone).await;
    let test_cluster = TestCluster::start(
        &[
            "ingest,storage,query",
            "ingest,storage,query",
            "storage",
            "query",
        ],
        6,
        1,
    )
    .await;
    populate(test_cluster.node(3)).await;
    for sql in QUERIES.iter().chain(&SINGLE_DEVICE_QUERIES) {
        assert_matches_standalone(&standalone, &test_cluster, [0, 3], sql).await;
    }
    let chain = format!(
        "SELECT os, sum(steps{}) AS s FROM phone GROUP BY os ORDER BY os",
        " + steps".repeat(300)
    );
    assert_matches_standalone(&standalone, &test_cluster, [0, 3], &chain).await;
    test_cluster.shutdown().await;
    standalone.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn windows_by_device_run_next_to_their_shards_unless_rows_lack_a_device() {
    let standalone = TestNode::start().await;
    let test_cluster = TestCluster::start(&["storage", "storage", "ingest,query"], 4, 1).await;
    let coordinator = test_cluster.node(2);
    populate(&standalone).await;
    populate(coordinator).await;
    let sql = "SELECT device_id, time, sum(steps) FILTER (WHERE celsius > 9) OVER (PARTITION BY \
               device_id ORDER BY time DESC) AS s FROM phone WHERE time >= '1970-01-01T00:00:00Z' \
               AND time < '1970-01-03T00:00:00Z' ORDER BY device_id, time";

    let plan = explain(coordinator, sql).await;
    let (_, stage) = plan.split_once("NetworkCoalesceExec").expect(&plan);
    assert!(stage.contains("WindowExec"), "{plan}");
    assert_matches_standalone(&standalone, &test_cluster, [2], sql).await;

    let unrouted: String = (0..20)
        .map(|n| format!("phone,os=c{n} celsius=10,steps={n}i {n}\n"))
        .collect();
    standalone.write(&unrouted).await;
    coordinator.write(&unrouted).await;
    assert_matches_standalone(&standalone, &test_cluster, [2], sql).await;
    test_cluster.shutdown().await;
    standalone.cluster.shutdown().await;
}

/// With more than a few nodes, groups are shuffled without optimizations and gathered with them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn shuffled_plans_match_a_standalone_node() {
    let standalone = TestNode::start().await;
    populate(&standalone).await;
    let test_cluster =
        TestCluster::start(&["storage", "storage", "storage", "storage", "query"], 4, 1).await;
    populate(test_cluster.node(4)).await;
    for sql in QUERIES
        .iter()
        .chain(&["SELECT * FROM system.devices ORDER BY 1, 2"])
    {
        assert_matches_standalone(&standalone, &test_cluster, [4], sql).await;
    }
    test_cluster.shutdown().await;
    standalone.cluster.shutdown().await;
}

/// By default the distributed planner gives each side of a `UNION` only some of the tasks, and
/// gives a single task to a stage with an operator that runs once.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn scan_reads_all_shards_regardless_of_task_count() {
    let test_cluster = TestCluster::start(&["storage", "storage", "storage", "query"], 3, 1).await;
    let coordinator = test_cluster.node(3);
    populate(coordinator).await;
    let union = "SELECT count(*) AS n FROM (SELECT steps FROM phone WHERE steps >= 0 UNION ALL SELECT \
         pulse FROM watch WHERE pulse > 0)";
    assert_eq!(coordinator.query(union).await, "n\n760\n");
    let staged_plan = explain(coordinator, union).await;
    assert!(
        ["n1", "n2", "n3"]
            .iter()
            .all(|node| staged_plan.matches(&format!("nodes=[{node}]")).count() == 2),
        "{staged_plan}"
    );
    // No row satisfies the join condition.
    let full_join = "SELECT count(*) AS n FROM phone p FULL JOIN watch w ON p.steps > w.pulse";
    assert_eq!(coordinator.query(full_join).await, "n\n760\n");
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn single_threaded_nodes_match_a_standalone_node() {
    let standalone = TestNode::start().await;
    populate(&standalone).await;
    let test_cluster = TestCluster::start_with(
        &["storage", "storage", "storage", "query"],
        4,
        1,
        |options| options.threads = 1,
    )
    .await;
    populate(test_cluster.node(3)).await;
    for sql in QUERIES {
        assert_matches_standalone(&standalone, &test_cluster, [3], sql).await;
    }
    test_cluster.shutdown().await;
    standalone.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn invalid_statement_is_a_client_error_on_any_node() {
    let test_cluster = TestCluster::start(&["storage", "storage", "query"], 4, 1).await;
    test_cluster.node(2).write(&phones()).await;
    for sql in [
        "SELECT time_bucket('soon', time) AS t, count(*) FROM phone GROUP BY t",
        "SELECT regexp_replace(device_id, '(', '') AS d, count(*) FROM phone GROUP BY d",
        "SELECT count(*) FROM phone WHERE device_id ~ '(' GROUP BY os",
        "SELECT os, sum(steps * 9223372036854775807) AS s FROM phone GROUP BY os",
    ] {
        let e = test_cluster
            .node(2)
            .try_query(sql, RunOptions::unrestricted())
            .await
            .unwrap_err();
        assert!(matches!(e, Error::Sql { .. }), "{sql}: {e:?}");
    }
    // The operator that resets constant properties is sent with its stage.
    let cube = explain(
        test_cluster.node(2),
        "SELECT os, steps, count(*) AS n FROM phone WHERE os = 'a' GROUP BY CUBE(os, steps)",
    )
    .await;
    assert!(
        cube.contains("ResetPropertiesExec") && cube.contains("Network"),
        "{cube}"
    );
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn size_limits_apply_on_every_node() {
    let standalone = TestNode::start().await;
    let test_cluster = TestCluster::start(&["storage", "storage", "query"], 4, 1).await;
    standalone.write(&phones()).await;
    test_cluster.node(2).write(&phones()).await;
    // Joining 30 kB lists with the rows of their device would make full batches too large.
    let lists = "SELECT a.device_id AS d, array_agg(b.steps) AS x FROM phone a, phone b WHERE a.steps IN \
         (3, 4) GROUP BY d";
    let sql = format!(
        "SELECT p.device_id, sum(cardinality(x)) AS n FROM ({lists}) JOIN phone p ON d = \
         p.device_id GROUP BY p.device_id ORDER BY p.device_id"
    );
    assert_matches_standalone(&standalone, &test_cluster, [0, 2], &sql).await;
    for options in optimization_modes() {
        let large = "SELECT os, max(length(repeat(device_id, steps * 100000000))) AS n FROM phone GROUP \
             BY os";
        let e = test_cluster
            .node(2)
            .try_query(large, options)
            .await
            .unwrap_err();
        assert!(matches!(e, Error::MemoryLimitExceeded { .. }), "{e:?}");
    }
    test_cluster.shutdown().await;
    standalone.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn scalar_subquery_with_several_rows_is_an_error() {
    let test_cluster = TestCluster::start(&["storage", "storage", "storage", "query"], 3, 1).await;
    test_cluster.node(3).write(&phones()).await;
    for i in [0, 3] {
        for options in optimization_modes() {
            let e = test_cluster
                .node(i)
                .try_query(
                    "SELECT count(*) FROM phone WHERE steps > (SELECT steps FROM phone WHERE \
                     steps < 3)",
                    options,
                )
                .await
                .unwrap_err();
            assert_eq!(e.kind(), model::ErrorKind::InvalidRequest, "{e:?}");
            assert!(e.to_string().contains("returned more than one row"), "{e}");
        }
    }
    test_cluster.shutdown().await;
}

/// Each node leads one shard, so each stage scans one partition and every group has rows in all of
/// them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn groups_spanning_all_shards_appear_once_on_any_coordinator() {
    let lines = |hosts: i64| {
        let line = |i: i64| {
            format!(
                "cpu,host=h{:03},cpu=c{} usage={}i,ok={} {}",
                i / 12,
                i % 12,
                i % 7,
                ["t", "f"][(i % 2) as usize],
                (i % 5) * HOUR
            )
        };
        (0..hosts * 12).map(line).collect::<Vec<_>>().join("\n")
    };

    let standalone = TestNode::start().await;
    let test_cluster = TestCluster::start(
        &[
            "ingest,storage,query",
            "ingest,storage,query",
            "ingest,storage,query",
            "query",
        ],
        3,
        1,
    )
    .await;

    for node in [&standalone, test_cluster.node(0)] {
        node.write(&lines(100)).await;
        node.query("FLUSH").await;
        node.write(&lines(40)).await;
        node.write("m,room=a v=1i 1\nm,room=b v=2i 2\nm,device_id=d,room=a v=3i 3")
            .await;
    }

    for sql in [
        "SELECT host, count(*) AS n FROM cpu GROUP BY host ORDER BY host",
        "SELECT count(*) AS n FROM (SELECT DISTINCT host FROM cpu)",
        "SELECT host, ok, count(*) AS n, sum(usage) AS s FROM cpu GROUP BY host, ok ORDER BY \
         host, ok",
        "SELECT time_bucket('1h', time) AS t, host, avg(usage) AS u FROM cpu GROUP BY t, host \
         ORDER BY t, host",
        "SELECT device_id, count(*) AS n FROM m GROUP BY device_id ORDER BY device_id",
        "SELECT host, cpu, last_value(usage ORDER BY time) AS u FROM cpu GROUP BY host, cpu \
         ORDER BY host, cpu",
        "SELECT count(*) AS n FROM (SELECT DISTINCT a.host FROM cpu a JOIN cpu b ON a.host = \
         b.host AND a.cpu = b.cpu)",
    ] {
        assert_matches_standalone(&standalone, &test_cluster, 0..4, sql).await;
    }

    test_cluster.shutdown().await;
    standalone.cluster.shutdown().await;
}

/// The data buffered for a merge is limited across all shards of a node.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn large_merge_can_drain_one_shard_before_another() {
    const ROWS: usize = 16;
    let test_cluster = TestCluster::start(&["storage", "storage", "query"], 4, 1).await;
    let coordinator = test_cluster.node(2);
    coordinator.write("watch,device_id=w pulse=60i 1").await;

    let database = coordinator
        .cluster
        .catalog()
        .database("default")
        .unwrap()
        .id;
    let [first, second, ..] = test_cluster.shards_led_by(0).await[..] else {
        panic!("each node should lead two of the four shards")
    };

    let devices_in = |shard: ShardId, letter: &'static str| {
        let devices = (0..).map(move |i| format!("{letter}{i:04}"));
        devices
            .filter(move |d| {
                coordinator
                    .cluster
                    .shard_map()
                    .range_of(routing_hash_of_tag(database, d))
                    .shard
                    == shard
            })
            .take(ROWS)
    };

    // The note is longer than the compression window, so repeating it does not compress in transit.
    let mut random = 1_u64;
    let digits = std::iter::repeat_with(|| {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        format!("{:08x}", random >> 32)
    });
    let note: String = digits.take(8_250).collect();

    // Put each row in its own file, so that it forms its own batch.
    for (day, (a, b)) in devices_in(first, "a")
        .zip(devices_in(second, "b"))
        .enumerate()
    {
        let rest = format!("note=\"{note}\" {}", day as i64 * 24 * HOUR);
        coordinator
            .write(&format!(
                "phone,device_id={a} {rest}\nphone,device_id={b} {rest}"
            ))
            .await;
        if day % 2 == 1 {
            coordinator.query("FLUSH").await;
        }
    }

    // Use the native order of the shards: 32 MiB from the first, then 32 MiB from the second.
    let sql =
        "SELECT device_id, repeat(note, 32) AS notes FROM phone ORDER BY device_id NULLS FIRST";
    let merged = explain(coordinator, sql).await;
    assert!(
        merged.contains("NetworkCoalesceExec: output_partitions=2, input_tasks=2"),
        "{merged}"
    );

    let mut result = coordinator
        .engine
        .run("default", sql, RunOptions::unrestricted())
        .await
        .unwrap();
    while let Some(batch) = result.next().await {
        batch.unwrap();
    }
    assert_eq!(result.summary().rows, 2 * ROWS as u64);
    test_cluster.shutdown().await;
}

/// From the second device on, the coordinator skips planning and routes the statement by its
/// fingerprint.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn statements_with_one_fingerprint_are_routed_per_device() {
    let standalone = TestNode::start().await;
    populate(&standalone).await;
    let test_cluster = TestCluster::start(&["storage", "storage", "query"], 6, 1).await;
    populate(test_cluster.node(2)).await;

    let templates: [fn(i64) -> String; 5] = [
        |d| {
            format!(
                "SELECT count(*) AS n, max(steps) AS s FROM phone WHERE device_id = 'p{d}' AND \
                 os = '{}'",
                ["a", "b"][(d % 2) as usize]
            )
        },
        |d| {
            format!(
                "SELECT time, celsius FROM phone WHERE os = 'a' AND device_id = 'p{d}' ORDER BY \
                 time DESC LIMIT 3"
            )
        },
        |d| format!("SELECT device_id, celsius FROM latest(phone) WHERE device_id = 'p{d}'"),
        |d| {
            format!(
                "SELECT time, celsius FROM phone WHERE device_id = 'p{d}' AND device_id != 'p3' \
                 ORDER BY time LIMIT 3"
            )
        },
        // This query covers all devices, regardless of how the similar statements were routed.
        |d| {
            format!(
                "SELECT count(*) AS n FROM phone WHERE os = '{}'",
                ["a", "b", "p3"][(d % 3) as usize]
            )
        },
    ];

    for d in (0..22).chain(0..4) {
        for template in templates {
            let sql = template(d);
            assert_eq!(
                test_cluster.node(2).query(&sql).await,
                standalone.query(&sql).await,
                "{sql}"
            );
        }
    }

    test_cluster.shutdown().await;
    standalone.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn explain_shows_nodes_and_single_device_queries_are_forwarded() {
    let test_cluster = TestCluster::start(&["storage", "storage", "query"], 4, 1).await;
    let coordinator = test_cluster.node(2);
    populate(coordinator).await;

    let distributed = explain(coordinator, "SELECT os, count(*) FROM phone GROUP BY os").await;
    assert!(
        distributed.contains("Stage 1")
            && distributed.contains("nodes=[n1]")
            && distributed.contains("nodes=[n2]")
            && distributed.contains("(2 of 4 shards"),
        "{distributed}"
    );

    // Scan order is lost between nodes, but partial aggregation still runs next to the data.
    let by_device = explain(
        coordinator,
        "SELECT device_id, count(*) FROM phone GROUP BY device_id",
    )
    .await;
    assert!(
        by_device.contains("Stage 1") && !by_device.contains("ordering_mode=Sorted"),
        "{by_device}"
    );

    let analyzed = coordinator
        .query("EXPLAIN ANALYZE SELECT device_id, count(*) FROM phone GROUP BY device_id")
        .await;
    assert!(
        analyzed.contains("Stage 1") && !analyzed.contains("ordering_mode=Sorted"),
        "{analyzed}"
    );

    let forwarded = explain(coordinator, SINGLE_DEVICE_QUERIES[0]).await;
    assert!(forwarded.contains("forwarded to node n"), "{forwarded}");
    let analyzed = coordinator
        .query("EXPLAIN ANALYZE SELECT os, count(*) FROM phone GROUP BY os")
        .await;
    assert!(
        analyzed.contains("rows_scanned")
            && analyzed.contains("nodes=[n1]")
            && analyzed.contains("nodes=[n2]"),
        "{analyzed}"
    );

    let mut result = coordinator
        .engine
        .run(
            "default",
            "SELECT os, count(*) FROM phone GROUP BY os",
            RunOptions::unrestricted(),
        )
        .await
        .unwrap();
    while let Some(batch) = result.next().await {
        batch.unwrap();
    }

    let summary = result.summary();
    assert_eq!(
        (summary.rows, summary.rows_scanned, summary.shards),
        (2, 600, 4)
    );
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn two_scans_agree_wherever_they_run() {
    let test_cluster = Arc::new(TestCluster::start(&["storage", "storage", "query"], 4, 1).await);
    test_cluster.node(2).write(&phones()).await;

    let done = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn({
        let test_cluster = test_cluster.clone();
        let done = done.clone();
        async move {
            let mut i = 0;
            while !done.load(Ordering::Relaxed) {
                i += 1;
                test_cluster
                    .node(2)
                    .write(&format!(
                        "phone,device_id=p{},os=a celsius=1,steps=1i {}",
                        i % 20,
                        1_000 * HOUR + i
                    ))
                    .await;
            }
            i
        }
    });

    let two_counts = "SELECT a.n = b.n AS same FROM (SELECT count(*) AS n FROM phone) a, (SELECT count(*) AS \
         n FROM phone) b";
    let joined = "SELECT count(*) = max(n) AS same FROM phone, (SELECT count(*) AS n FROM phone)";
    let device = "SELECT a.n = b.n AS same FROM (SELECT count(*) AS n FROM phone WHERE device_id = 'p3') \
         a, (SELECT count(*) AS n FROM phone WHERE device_id = 'p3') b";
    // The scalar subquery is executed first, separately.
    let value = "SELECT count(*) = (SELECT count(*) FROM phone) AS same FROM phone";

    for _ in 0..8 {
        for sql in [two_counts, joined, device, value] {
            for options in optimization_modes() {
                for i in 0..3 {
                    assert_eq!(
                        test_cluster
                            .node(i)
                            .try_query(sql, options.clone())
                            .await
                            .unwrap(),
                        "same\ntrue\n",
                        "{sql}"
                    );
                }
            }
        }
    }

    done.store(true, Ordering::Relaxed);
    assert!(writer.await.unwrap() > 0);
    Arc::into_inner(test_cluster).unwrap().shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn write_is_visible_on_every_node_even_with_new_tables_and_tags() {
    let test_cluster =
        TestCluster::start(&["ingest,storage,query", "storage,query", "query"], 4, 1).await;
    for round in 0..12 {
        let to = test_cluster.node(round % 3);
        let from = test_cluster.node((round + 1) % 3);
        to.write(&format!(
            "car,device_id=c1,tag{round}=x speed={round} {round}\n\
             car,device_id=c{round},tag{round}=y speed={round} {round}"
        ))
        .await;
        to.write(&format!("table{round},device_id=c1 v={round} 1"))
            .await;

        assert_eq!(
            from.query(&format!("SELECT v FROM table{round}")).await,
            format!("v\n{round}.0\n")
        );
        assert_eq!(
            from.query("SELECT count(*) AS n FROM car").await,
            format!("n\n{}\n", 2 * (round + 1)),
            "round {round}"
        );
        assert_eq!(
            from.query(&format!(
                "SELECT count(*) AS n FROM car WHERE tag{round} = 'x'"
            ))
            .await,
            "n\n1\n"
        );

        if round % 4 == 3 {
            to.query("FLUSH").await;
        }
    }

    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn select_star_includes_a_new_field_even_if_the_catalog_lags() {
    let test_cluster =
        TestCluster::start(&["ingest,storage,query", "storage,query", "query"], 4, 1).await;
    let devices = 0..8;
    for round in 0..12 {
        let to = test_cluster.node(round % 3);
        let from = test_cluster.node((round + 1) % 3);
        let table = format!("car{}", round / 6);
        to.write(
            &devices
                .clone()
                .map(|d| format!("{table},device_id=c{d} f{round}={round} 1\n"))
                .collect::<String>(),
        )
        .await;

        for relation in [table.clone(), format!("latest({table})")] {
            let result = from.query(&format!("SELECT * FROM {relation}")).await;
            assert!(
                result
                    .lines()
                    .next()
                    .unwrap()
                    .ends_with(&format!(",f{round}")),
                "{relation}, round {round}: {result}"
            );
            assert_eq!(
                result.matches(&format!(",{round}.0\n")).count(),
                8,
                "{relation}, round {round}: {result}"
            );
        }
    }

    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn query_planned_with_a_stale_schema_is_replanned() {
    let test_cluster = TestCluster::start(&["ingest,storage,query", "query"], 2, 1).await;
    let coordinator = test_cluster.node(1);
    for round in 0.. {
        let table = format!("car{round}");
        test_cluster
            .node(0)
            .write(&format!(
                "{table},device_id=c1 v=1 1\n{table},device_id=c2 v=1 1"
            ))
            .await;
        assert_eq!(
            coordinator
                .query(&format!("SELECT count(*) AS n FROM {table}"))
                .await,
            "n\n2\n"
        );

        // Write rows with a schema version that is committed only after a query on them has been
        // rejected.
        let before = metric_value(coordinator, "alluvium_query_retries_total");
        let was_retried =
            || async { metric_value(coordinator, "alluvium_query_retries_total") > before };
        write_with_newer_schema(test_cluster.node(0), &table).await;

        let sql = format!("SELECT * FROM {table} ORDER BY device_id");
        let column = NewColumn {
            name: "w".into(),
            field: Some(ColumnType::F64),
        };
        let schema_change = async {
            test_cluster
                .wait_until("the query is retried", was_retried)
                .await;
            test_cluster
                .node(0)
                .cluster
                .catalog_service()
                .add_columns("default", [(table.as_str().into(), vec![column])].into())
                .await
        };

        let (result, schema_change) = futures::join!(
            coordinator.try_query(&sql, RunOptions::unrestricted()),
            schema_change
        );
        schema_change.unwrap();
        match result {
            Ok(result) => {
                let time = "1970-01-01T00:00:00.000000001Z";
                assert_eq!(
                    result,
                    format!("time,device_id,v,w\n{time},c1,2.0,\n{time},c2,1.0,\n")
                );
                break;
            }
            // The schema change took longer than all retries.
            Err(e) => assert!(matches!(e, Error::StaleSchema { .. }), "{e:?}"),
        }
        assert!(round < 100, "no query succeeded in 100 rounds");
    }

    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn system_files_reports_missing_shards() {
    let mut test_cluster =
        TestCluster::start(&["storage", "storage", "storage", "query"], 3, 1).await;
    let led = test_cluster.shards_led_by(0).await;
    assert!(!led.is_empty());
    test_cluster.kill(0).await;
    let are_reported = || async {
        let allow = RunOptions {
            partial: PartialResults::Allow,
            ..RunOptions::unrestricted()
        };
        test_cluster
            .node(3)
            .engine
            .run("default", "SELECT * FROM system.files", allow)
            .await
            .unwrap()
            .summary()
            .missing_shards
            == led
    };
    // On a slow machine the other nodes may time out too.
    test_cluster
        .wait_until(
            "exactly the shards of the killed node are reported missing",
            are_reported,
        )
        .await;
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn system_tables_cover_all_nodes() {
    let test_cluster =
        TestCluster::start(&["ingest,storage,query", "storage", "query"], 4, 1).await;
    populate(test_cluster.node(2)).await;
    test_cluster.node(2).query("FLUSH").await;

    let tables = [
        "SELECT node_id, roles, state, started FROM system.nodes ORDER BY node_id",
        "SELECT shard_id, leader, replicas, applied_index > 0 AS applied FROM system.shards \
         ORDER BY shard_id",
        "SELECT shard_id, \"table\", rows FROM system.files ORDER BY shard_id, \"table\", \
         first_index, rows",
        "SELECT sum(rows) AS rows FROM system.devices",
    ];
    for sql in tables {
        let results: Vec<String> =
            futures::future::join_all(test_cluster.running_nodes().map(|node| node.query(sql)))
                .await;
        assert!(results.iter().all(|a| *a == results[0]), "{results:?}");
        assert!(
            results[0].lines().count() > 1
                && !results[0].contains("false")
                && !results[0].contains("down"),
            "{}",
            results[0]
        );
    }

    let drained = test_cluster.node(0).cluster.node_id();
    test_cluster
        .node(1)
        .cluster
        .placement_service()
        .set_node_state(drained, cluster::NodeState::Draining)
        .await
        .unwrap();

    test_cluster
        .wait_until("all nodes report the node as draining", || async {
            let states = test_cluster
                .running_nodes()
                .map(|node| node.query("SELECT state FROM system.nodes WHERE node_id = 'n1'"));
            futures::future::join_all(states)
                .await
                .iter()
                .all(|state| state == "state\ndraining\n")
        })
        .await;
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn latest_rows_on_remote_nodes_are_found_without_a_full_scan() {
    let test_cluster = TestCluster::start(&["storage", "storage", "query"], 4, 1).await;
    let coordinator = test_cluster.node(2);

    for day in 0..10 {
        let lines: Vec<String> = (0..200)
            .map(|i| {
                format!(
                    "phone,device_id=p{},os=a v={i} {}",
                    i % 20,
                    day * 24 * HOUR + i * HOUR / 100
                )
            })
            .collect();
        coordinator.write(&lines.join("\n")).await;
        if day % 3 == 0 {
            coordinator.query("FLUSH").await;
        }
    }

    for (sql, max_rows) in [
        (
            "SELECT time, device_id, v FROM phone ORDER BY time DESC LIMIT 3",
            500,
        ),
        (
            "SELECT time, v FROM phone WHERE device_id = 'p7' ORDER BY time DESC LIMIT 1",
            20,
        ),
        ("SELECT max(time) FROM phone", 500),
    ] {
        let mut result = coordinator
            .engine
            .run("default", sql, RunOptions::unrestricted())
            .await
            .unwrap();
        while let Some(batch) = result.next().await {
            batch.unwrap();
        }

        let scanned = result.summary().rows_scanned;
        assert!(
            scanned > 0 && scanned <= max_rows,
            "{sql}: {scanned} rows\n{}",
            coordinator.query(&format!("EXPLAIN ANALYZE {sql}")).await
        );
        let [optimized, unoptimized] =
            optimization_modes().map(|options| coordinator.try_query(sql, options));
        assert_eq!(optimized.await.unwrap(), unoptimized.await.unwrap());
    }

    test_cluster.shutdown().await;
}
