//! Plan shapes that matter for performance, and correctness of the plan cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use prometheus_client::registry::Registry;
use query::{Optimizations, RunOptions};
use test_support::{NodeConfig, TestNode};

async fn populated_node() -> TestNode {
    populate(TestNode::start().await).await
}

async fn populate(node: TestNode) -> TestNode {
    let lines: Vec<String> = (0..300)
        .map(|i| format!("phone,device_id=p{},os=a v={i} {}", i % 30, i * 1_000))
        .collect();
    node.write(&lines.join("\n")).await;
    node
}

async fn explain(node: &TestNode, sql: &str) -> String {
    node.query(sql).await.replace("\"\"", "\"")
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_shows_shards_nodes_and_pruning() {
    let node = populated_node().await;
    let all = explain(&node, "EXPLAIN SELECT v FROM phone").await;
    assert!(
        all.contains("shards=[0, 1, 2] (3 of 3 shards, nodes=[n1])"),
        "{all}"
    );

    let one = explain(
        &node,
        "EXPLAIN SELECT v FROM phone WHERE device_id = 'p7' AND time >= \
         '1970-01-01T00:00:00.000005Z'",
    )
    .await;
    assert!(one.contains("(1 of 3 shards, nodes=[n1])"), "{one}");
    assert!(one.contains("device_id in ('p7')"), "{one}");
    assert!(
        one.contains("time=1970-01-01T00:00:00.000005Z..=end"),
        "{one}"
    );

    let off = RunOptions {
        optimizations: Optimizations::Off,
        ..RunOptions::unrestricted()
    };
    let off = node
        .try_query("EXPLAIN SELECT v FROM phone WHERE device_id = 'p7'", off)
        .await
        .unwrap();
    assert!(
        off.contains("(3 of 3 shards") && !off.contains("device_id in ("),
        "{off}"
    );

    let analyzed = explain(
        &node,
        "EXPLAIN ANALYZE SELECT v FROM phone WHERE device_id = 'p7'",
    )
    .await;
    assert!(analyzed.contains("rows_scanned=10"), "{analyzed}");
    node.cluster.shutdown().await;
}

/// Grafana writes such patterns for a variable with several values.
#[tokio::test(flavor = "multi_thread")]
async fn pattern_with_escaped_alternatives_prunes() {
    let node = populated_node().await;
    node.write(
        "phone,device_id=a.b,os=a v=1 1\n\
         phone,device_id=axb,os=a v=2 1\n\
         phone,device_id=c,os=a v=3 1\n\
         phone,device_id=cc,os=a v=4 1",
    )
    .await;
    let sql = r"SELECT device_id FROM phone WHERE device_id ~ '^(a\.b|c)$' ORDER BY device_id";
    assert_eq!(node.query(sql).await, "device_id\na.b\nc\n");
    let plan = explain(&node, &format!("EXPLAIN {sql}")).await;
    assert!(plan.contains("device_id in ('a.b', 'c')"), "{plan}");
    assert!(!plan.contains("(3 of 3 shards"), "{plan}");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn grouping_does_not_ask_for_the_scan_order() {
    let node = populate(TestNode::start_without_small_queries().await).await;
    for sql in [
        "SELECT device_id, os, time_bucket('1m', time) AS t, avg(v) FROM phone GROUP BY 1, 2, 3",
        "SELECT device_id, count(*) FROM phone GROUP BY device_id ORDER BY device_id",
        "SELECT DISTINCT device_id FROM phone WHERE v > 1 ORDER BY device_id",
    ] {
        let plan = explain(&node, &format!("EXPLAIN {sql}")).await;
        assert!(!plan.contains("ordering_mode"), "{plan}");
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn days_are_merged_only_if_series_order_is_declared() {
    let node = TestNode::setup(
        NodeConfig {
            name: "n1".to_owned(),
            shards: 1,
            peers: None,
            seed: 7,
        },
        // The order of a scan matters only for large queries.
        |options| options.small_query_rows = 0,
    )
    .await;

    let day = 86_400_000_000_000i64;
    for d in 0..2 {
        node.write(
            &(0..5_000)
                .map(|i| format!("phone,device_id=p{} v={i} {}\n", i % 7, d * day + i))
                .collect::<String>(),
        )
        .await;
    }
    node.query("COMPACT").await;

    for (sql, expected) in [
        ("SELECT time, v FROM phone", [5_000, 5_000]),
        ("SELECT time, device_id, v FROM phone", [5_000, 5_000]),
        (
            "SELECT time, device_id, v FROM phone ORDER BY device_id NULLS FIRST",
            [8_192, 1_808],
        ),
    ] {
        let mut result = node
            .engine
            .run("default", sql, RunOptions::unrestricted())
            .await
            .unwrap();
        let mut batches = Vec::new();
        while let Some(batch) = result.next().await {
            batches.push(batch.unwrap().num_rows());
        }
        assert_eq!(batches, expected, "{sql}");
    }

    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wide_tables_merge_days_only_if_series_order_is_required() {
    let node = TestNode::setup(
        NodeConfig {
            name: "n1".to_owned(),
            shards: 1,
            peers: None,
            seed: 7,
        },
        // The order of a scan matters only for large queries.
        |options| options.small_query_rows = 0,
    )
    .await;

    let fields = (0..200)
        .map(|i| format!("f{i}=1"))
        .collect::<Vec<_>>()
        .join(",");
    let day = |day: i64| {
        ["a", "b"]
            .map(|device| {
                format!(
                    "w,device_id={device} {fields} {}\n",
                    day * 86_400_000_000_000
                )
            })
            .concat()
    };
    node.write(&(0..6).map(day).collect::<String>()).await;
    node.query("COMPACT").await;

    for (sql, devices) in [
        ("SELECT device_id, f1 FROM w", "abababababab"),
        ("SELECT * FROM w", "abababababab"),
        ("SELECT * FROM w ORDER BY device_id, time", "aaaaaabbbbbb"),
    ] {
        let result = node.query(sql).await;
        assert_eq!(
            result
                .lines()
                .skip(1)
                .flat_map(|row| row.matches(['a', 'b']))
                .collect::<String>(),
            devices,
            "{sql}"
        );
    }

    for sql in [
        "SELECT * FROM w ORDER BY device_id NULLS FIRST",
        "SELECT *, device_id AS d FROM w ORDER BY d NULLS FIRST",
    ] {
        let plan = explain(&node, &format!("EXPLAIN {sql}")).await;
        assert!(!plan.contains("SortExec"), "{plan}");
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn run_aggregation_applies_above_a_scan_of_all_rows() {
    let node = populate(TestNode::start_without_small_queries().await).await;
    for (sql, uses_run_aggregate) in [
        (
            "SELECT time_bucket('1h', time) AS t, avg(v), max(v), count(*) FROM phone WHERE v > \
             1 GROUP BY t",
            true,
        ),
        (
            "SELECT device_id, os, time_bucket('1h', time) AS t, sum(v) FROM phone GROUP BY \
             device_id, os, t ORDER BY t",
            true,
        ),
        (
            "SELECT t, min(w) FROM (SELECT time_bucket('1h', time) AS t, v * 2 AS w FROM phone) \
             GROUP BY t",
            true,
        ),
        ("SELECT avg(v), max(v) FROM phone", true),
        ("SELECT min(v), max(v) FROM phone", false),
        ("SELECT os, stddev(v) FROM phone GROUP BY os", true),
        ("SELECT os, array_agg(v) FROM phone GROUP BY os", true),
        (
            "SELECT os, count(*) FILTER (WHERE v > 1) FROM phone GROUP BY os",
            true,
        ),
        (
            "SELECT os, device_id, count(*) FROM phone GROUP BY ROLLUP(os, device_id)",
            true,
        ),
        ("SELECT os, count(*) FROM latest(phone) GROUP BY os", false),
        (
            "SELECT a.os, count(*) FROM phone a JOIN phone b ON a.v = b.v GROUP BY a.os",
            true,
        ),
    ] {
        let plan = explain(&node, &format!("EXPLAIN {sql}")).await;
        assert_eq!(
            plan.contains(", by runs"),
            uses_run_aggregate,
            "{sql}\n{plan}"
        );
    }

    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cube_over_a_constant_column_emits_each_group_once() {
    let node = TestNode::start_without_small_queries().await;
    node.write(
        &(0..30_000i64)
            .map(|i| {
                format!(
                    "big,device_id=d{} v={} {}\n",
                    i % 4,
                    i % 2,
                    i * 1_000_000_000
                )
            })
            .collect::<String>(),
    )
    .await;
    let cube = "SELECT v, time, count(*) AS n FROM big WHERE v = 1 GROUP BY CUBE(v, time)";
    assert_eq!(node.query(cube).await.lines().count(), 1 + 2 * 15_000 + 2);
    let plan = explain(&node, &format!("EXPLAIN {cube}")).await;
    let has_sets = |line: &&str| line.contains("NULL as") || line.contains("__grouping_id");
    let mut of_sets = plan.lines().filter(has_sets);
    assert!(of_sets.clone().count() > 0, "{plan}");
    assert!(
        !of_sets.any(|line| line.contains("ordering_mode")),
        "{plan}"
    );
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn time_of_day_forms_one_group_across_days() {
    let node = TestNode::start_without_small_queries().await;
    // Three days with one point every 8 seconds.
    node.write(
        &(0..32_400i64)
            .map(|i| format!("watch,device_id=w1 v=1 {}\n", i * 8_000_000_000))
            .collect::<String>(),
    )
    .await;
    let groups =
        "SELECT device_id, time::time AS t, count(*) AS n FROM watch GROUP BY device_id, t";
    assert_eq!(
        node.query(&format!(
            "SELECT count(*) AS groups, min(n) AS n FROM ({groups})"
        ))
        .await,
        "groups,n\n10800,3\n"
    );
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn non_constant_patterns_use_the_limited_function() {
    let node = populated_node().await;
    for (condition, is_limited) in [
        ("device_id ~ os", true),
        ("device_id !~* (os || '.$')", true),
        ("regexp_like(device_id, os)", true),
        ("device_id ~ 'p[0-9]$'", false),
        ("device_id ~ ('p' || '[0-9]$')", false),
        ("regexp_like(device_id, 'p[0-9]$', 'i')", false),
    ] {
        let plan = explain(
            &node,
            &format!("EXPLAIN SELECT v FROM phone WHERE {condition}"),
        )
        .await;
        assert_eq!(
            plan.contains("regexp_like("),
            is_limited,
            "{condition}: {plan}"
        );
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limit_is_pushed_into_the_scan() {
    let node = populated_node().await;
    let limited = explain(&node, "EXPLAIN SELECT v FROM phone LIMIT 5").await;
    assert!(limited.contains("limit=5"), "{limited}");
    assert_eq!(
        node.query("SELECT count(*) AS n FROM (SELECT v FROM phone LIMIT 5)")
            .await,
        "n\n5\n"
    );
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limit_holds_for_all_shards_that_one_task_reads() {
    let node = TestNode::start_with(|options| options.small_query_rows = u64::MAX).await;
    let node = populate(node).await;
    for (source, limit) in [("phone", 3), ("phone", 250), ("latest(phone)", 20)] {
        let rows = node
            .query(&format!("SELECT v FROM {source} LIMIT {limit}"))
            .await;
        assert_eq!(rows.lines().count(), 1 + limit, "{source}");
    }
    node.cluster.shutdown().await;
}

pub(crate) fn plan_cache_hits(node: &TestNode) -> u64 {
    let mut registry = Registry::default();
    node.engine.metrics().register(&mut registry);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    let line = text
        .lines()
        .find(|l| l.starts_with("alluvium_query_plan_cache_hits_total "))
        .unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_plan_reflects_new_rows_new_columns_and_the_clock() {
    let node = populated_node().await;
    let sql = "SELECT * FROM latest(phone) WHERE device_id = 'p7'";
    assert_eq!(
        node.query(sql).await,
        "time,device_id,os,v\n1970-01-01T00:00:00.000277Z,p7,a,277.0\n"
    );
    assert_eq!(plan_cache_hits(&node), 0);
    node.write("phone,device_id=p7,os=a v=1 999000").await;
    assert_eq!(
        node.query(sql).await,
        "time,device_id,os,v\n1970-01-01T00:00:00.000999Z,p7,a,1.0\n"
    );
    assert_eq!(plan_cache_hits(&node), 1);
    node.write("phone,device_id=p7,os=a w=2 999000").await;
    assert_eq!(
        node.query(sql).await,
        "time,device_id,os,v,w\n1970-01-01T00:00:00.000999Z,p7,a,1.0,2.0\n"
    );
    assert_eq!(
        plan_cache_hits(&node),
        1,
        "a new column should invalidate the plan"
    );
    node.query("FLUSH").await;
    assert_eq!(
        node.query(sql).await,
        "time,device_id,os,v,w\n1970-01-01T00:00:00.000999Z,p7,a,1.0,2.0\n"
    );
    assert_eq!(plan_cache_hits(&node), 2);

    let clock = "SELECT count(*) AS n FROM phone WHERE time > now()";
    assert_eq!(node.query(clock).await, "n\n0\n");
    node.now.store(0, Ordering::Relaxed);
    assert_ne!(
        node.query(clock).await,
        "n\n0\n",
        "a cached plan should read the clock again"
    );
    assert_eq!(plan_cache_hits(&node), 3);
    node.write("watch,device_id=w1 v=1 1000").await;
    node.query(sql).await;
    assert_eq!(plan_cache_hits(&node), 4, "another table has changed");
    node.query("DROP TABLE phone").await;
    assert!(
        node.try_query(sql, RunOptions::unrestricted())
            .await
            .is_err()
    );
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_scans_of_one_query_agree_during_writes() {
    let node = Arc::new(populated_node().await);
    let done = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn({
        let node = node.clone();
        let done = done.clone();
        async move {
            let mut i = 0;
            while !done.load(Ordering::Relaxed) {
                i += 1;
                node.write(&format!(
                    "phone,device_id=p{},os=a v=1 {}",
                    i % 30,
                    1_000_000 + i
                ))
                .await;
            }
            i
        }
    });
    let sql = "SELECT a.n = b.n AS same, a.s = b.s AS sums FROM (SELECT count(*) AS n, sum(v) AS s \
         FROM phone) a, (SELECT count(*) AS n, sum(v) AS s FROM phone) b";
    for _ in 0..20 {
        assert_eq!(node.query(sql).await, "same,sums\ntrue,true\n");
    }
    done.store(true, Ordering::Relaxed);
    assert!(writer.await.unwrap() > 0);
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn latest_rows_are_found_without_a_full_scan() {
    let node = TestNode::start_without_small_queries().await;
    let day = 86_400_000_000_000i64;
    for d in 0..20 {
        let lines: Vec<String> = (0..200)
            .map(|i| {
                format!(
                    "phone,device_id=p{},os=a v={i} {}",
                    i % 20,
                    d * day + i * 60_000_000_000
                )
            })
            .collect();
        node.write(&lines.join("\n")).await;
        if d % 3 == 0 {
            node.query("FLUSH").await;
        }
    }

    for (sql, max_rows) in [
        ("SELECT time, v FROM phone ORDER BY time DESC LIMIT 3", 300),
        (
            "SELECT time, v FROM phone WHERE device_id = 'p7' ORDER BY time DESC LIMIT 1",
            10,
        ),
        (
            "SELECT time, v FROM phone WHERE device_id = 'p7' AND v > 100 ORDER BY time LIMIT 1",
            20,
        ),
        (
            "SELECT time, device_id, v FROM phone WHERE v = 7 ORDER BY time DESC, device_id \
             LIMIT 4",
            4_000,
        ),
        ("SELECT max(time) FROM phone", 300),
        ("SELECT min(time) FROM phone WHERE v > 150", 300),
        (
            "SELECT device_id, last_value(v ORDER BY time) AS v FROM phone GROUP BY device_id \
             ORDER BY device_id",
            20,
        ),
        (
            "SELECT DISTINCT ON (device_id) device_id, time, v FROM phone ORDER BY device_id, \
             time DESC",
            20,
        ),
        (
            "SELECT device_id, max(time) AS t FROM phone WHERE time > '1970-01-19T12:00:00Z' \
             GROUP BY device_id ORDER BY device_id",
            20,
        ),
        ("SELECT count(DISTINCT device_id) AS n FROM phone", 20),
    ] {
        let optimized = node
            .engine
            .run("default", sql, RunOptions::unrestricted())
            .await
            .unwrap();
        let schema = optimized.schema().clone();
        let mut optimized = optimized;
        let mut rows = Vec::new();
        while let Some(batch) = optimized.next().await {
            rows.push(batch.unwrap());
        }
        let scanned = optimized.summary().rows_scanned;
        let rows = String::from_utf8(query::Format::Csv.write(&schema, &rows).unwrap()).unwrap();

        let unoptimized = node
            .try_query(
                sql,
                RunOptions {
                    optimizations: Optimizations::Off,
                    ..RunOptions::unrestricted()
                },
            )
            .await
            .unwrap();

        assert_eq!(rows, unoptimized, "{sql}");
        assert!(
            scanned <= max_rows,
            "{sql}: {scanned} rows\n{}",
            explain(&node, &format!("EXPLAIN ANALYZE {sql}")).await
        );
    }

    let explained = explain(
        &node,
        "EXPLAIN SELECT v FROM phone ORDER BY time DESC LIMIT 3",
    )
    .await;
    assert!(explained.contains("newest first"), "{explained}");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn last_value_cache_is_used_only_if_older_rows_cannot_matter() {
    let node = populated_node().await;
    for (sql, uses_last_value_cache) in [
        (
            "SELECT device_id, last_value(v ORDER BY time) FROM phone GROUP BY device_id",
            true,
        ),
        (
            "SELECT DISTINCT ON (os) os, v FROM phone ORDER BY os, time DESC",
            true,
        ),
        (
            "SELECT upper(os) AS u, max(time) FROM phone WHERE device_id IN ('p1', 'p2') AND \
             time > now() - INTERVAL '1 day' GROUP BY u",
            true,
        ),
        (
            "SELECT d, last_value(x ORDER BY t) FROM (SELECT device_id AS d, time AS t, v * 2 AS \
             x FROM phone) WHERE d > 'p1' GROUP BY d",
            true,
        ),
        (
            "SELECT last_value(v ORDER BY time) FILTER (WHERE os = 'a') FROM phone WHERE \
             device_id = 'p7'",
            true,
        ),
        ("SELECT DISTINCT device_id FROM phone", true),
        (
            "SELECT device_id, last_value(v ORDER BY time) IGNORE NULLS FROM phone GROUP BY \
             device_id",
            true,
        ),
        (
            "SELECT last_value(nullif(v, 1) ORDER BY time) IGNORE NULLS FROM phone",
            false,
        ),
        (
            "SELECT first_value(time ORDER BY time DESC, v DESC) FILTER (WHERE v IS NOT NULL), last(v, \
             time) FROM phone",
            true,
        ),
        (
            "SELECT v FROM phone WHERE device_id = 'p7' ORDER BY time DESC LIMIT 1",
            true,
        ),
        (
            "SELECT v FROM phone WHERE device_id = 'p7' ORDER BY time DESC LIMIT 2",
            false,
        ),
        (
            "SELECT device_id, last_value(v ORDER BY time) FILTER (WHERE v > 1) FROM phone GROUP \
             BY device_id",
            false,
        ),
        (
            "SELECT device_id, last_value(v ORDER BY v, time) FROM phone GROUP BY device_id",
            false,
        ),
        (
            "SELECT device_id, first_value(v ORDER BY time) FROM phone GROUP BY device_id",
            false,
        ),
        (
            "SELECT device_id, max(time), min(time) FROM phone GROUP BY device_id",
            false,
        ),
        (
            "SELECT device_id, max(v) FROM phone GROUP BY device_id",
            false,
        ),
        ("SELECT v, max(time) FROM phone GROUP BY v", false),
        (
            "SELECT device_id, max(time) FROM phone WHERE time < now() GROUP BY device_id",
            true,
        ),
        (
            "SELECT device_id, max(time) FROM phone WHERE v > 1 GROUP BY device_id",
            false,
        ),
        (
            "SELECT device_id, max(time) FROM phone WHERE random() < 0.5 GROUP BY device_id",
            false,
        ),
        (
            "SELECT device_id, max(time) FROM (SELECT * FROM phone LIMIT 5) GROUP BY device_id",
            false,
        ),
    ] {
        let plan = explain(&node, &format!("EXPLAIN {sql}")).await;
        assert_eq!(
            plan.contains("latest row of each series if cached"),
            uses_last_value_cache,
            "{sql}\n{plan}"
        );
    }

    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_below_an_inner_limit_is_not_reversed() {
    let node = TestNode::setup(
        NodeConfig {
            name: "n1".to_owned(),
            shards: 1,
            peers: None,
            seed: 7,
        },
        // The order of a scan matters only for large queries.
        |options| options.small_query_rows = 0,
    )
    .await;

    let hour = 3_600_000_000_000i64;
    node.write(
        &(0..100)
            .map(|i| format!("weather v={i} {}\n", i * hour))
            .collect::<String>(),
    )
    .await;

    for (sql, rows) in [
        (
            "SELECT v FROM (SELECT * FROM weather ORDER BY time LIMIT 5) ORDER BY time DESC \
             LIMIT 2",
            "v\n4.0\n3.0\n",
        ),
        (
            "SELECT v FROM (SELECT * FROM weather WHERE v > 1 ORDER BY time LIMIT 5) ORDER BY \
             time DESC LIMIT 2",
            "v\n6.0\n5.0\n",
        ),
        (
            "SELECT max(time) AS t FROM (SELECT * FROM weather ORDER BY time LIMIT 5)",
            "t\n1970-01-01T04:00:00Z\n",
        ),
    ] {
        assert_eq!(
            node.query(sql).await,
            rows,
            "{sql}\n{}",
            explain(&node, &format!("EXPLAIN {sql}")).await
        );
    }

    node.cluster.shutdown().await;
}

/// Typical dashboard queries for one device and a time range.
pub(crate) const SINGLE_DEVICE_TEMPLATES: [&str; 5] = [
    "SELECT time, os, v FROM phone WHERE device_id = '{device}' AND time >= '{first}' AND time < \
     '{last}' ORDER BY time, os",
    "SELECT time, os, v FROM phone WHERE device_id = '{device}' AND time > '{first}' AND time <= \
     '{last}' ORDER BY time DESC, os LIMIT 3",
    "SELECT time, v FROM phone WHERE device_id = '{device}' AND time >= '{first}' ORDER BY time, \
     os LIMIT 2",
    "SELECT time_bucket('3h', time) AS t, avg(v) AS v, max(v) AS most FROM phone WHERE device_id \
     = '{device}' AND time >= '{first}' AND time < '{last}' GROUP BY t ORDER BY t",
    "SELECT count(*) AS n, sum(v) AS s FROM phone WHERE time < '{last}' AND device_id = '{device}'",
];

/// Substitutes a device and a range of hours into a query template.
pub(crate) fn render_query(template: &str, device: u64, first: u64, last: u64) -> String {
    let timestamp = |hour: u64| format!("1970-01-{:02}T{:02}:00:00Z", 1 + hour / 24, hour % 24);
    template
        .replace("{device}", &format!("p{device}"))
        .replace("{first}", &timestamp(first))
        .replace("{last}", &timestamp(last))
}

async fn assert_matches_unoptimized(node: &TestNode, sql: &str) {
    let unoptimized = RunOptions {
        optimizations: Optimizations::Off,
        ..RunOptions::unrestricted()
    };
    assert_eq!(
        node.query(sql).await,
        node.try_query(sql, unoptimized).await.unwrap(),
        "{sql}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_plan_generalizes_over_devices_and_time_ranges() {
    const HOUR: u64 = 3_600_000_000_000;
    let node = Arc::new(TestNode::start().await);
    node.write(
        &(0..200)
            .map(|i| format!("phone,device_id=p{},os=a v={i} {}\n", i % 5, i / 5 * HOUR))
            .collect::<String>(),
    )
    .await;

    let repeated_bound = "SELECT v FROM phone WHERE device_id = '{device}' AND time >= '{first}' \
                          AND time >= '1970-01-01T12:00:00Z'";
    for template in SINGLE_DEVICE_TEMPLATES.into_iter().chain([repeated_bound]) {
        let before = plan_cache_hits(&node);
        for i in 0..6 {
            assert_matches_unoptimized(&node, &render_query(template, i % 5, 3 * i, 20 + 3 * i))
                .await;
        }
        assert_eq!(plan_cache_hits(&node) - before, 5, "{template}");
    }

    // The first two time ranges are empty.
    let before = plan_cache_hits(&node);
    for (first, last) in [(9, 9), (20, 5), (5, 20)] {
        assert_matches_unoptimized(
            &node,
            &render_query(SINGLE_DEVICE_TEMPLATES[0], 3, first, last),
        )
        .await;
    }
    assert_eq!(plan_cache_hits(&node) - before, 1);

    let before = plan_cache_hits(&node);
    for hour in 20..26 {
        node.now.store((hour * HOUR) as i64, Ordering::Relaxed);
        assert_matches_unoptimized(
            &node,
            "SELECT time, v FROM phone WHERE device_id = 'p3' AND time >= now() - INTERVAL '6 \
             hours' ORDER BY time",
        )
        .await;
    }
    assert_eq!(plan_cache_hits(&node) - before, 5);

    // Same query shape, but with an interval of half a second.
    assert_matches_unoptimized(
        &node,
        "SELECT time, v FROM phone WHERE device_id = 'p3' AND time >= now() - INTERVAL '0.5' \
         ORDER BY time",
    )
    .await;

    // Plans for a doubled zero interval must not be reused for a doubled three-hour interval.
    for (now, hours) in [(20, 0), (21, 0), (22, 3)] {
        node.now.store((now * HOUR) as i64, Ordering::Relaxed);
        assert_matches_unoptimized(
            &node,
            &format!(
                "SELECT v FROM phone WHERE device_id = 'p3' AND time >= now() - INTERVAL \
                 '{hours} hours' * 2 ORDER BY time"
            ),
        )
        .await;
    }

    let tasks = (0..3).map(|task| {
        let node = node.clone();
        tokio::spawn(async move {
            for i in 0..6 {
                for template in SINGLE_DEVICE_TEMPLATES {
                    assert_matches_unoptimized(
                        &node,
                        &render_query(
                            template,
                            (task + i) % 5,
                            (11 * task + 7 * i) % 40,
                            (13 * i + task) % 40,
                        ),
                    )
                    .await;
                }
            }
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        task.await.unwrap();
    }

    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_constant_uses_small_batches_on_every_execution() {
    let node = TestNode::start().await;
    node.write(
        &(0..300)
            .map(|i| format!("phone,device_id=p1 v={i} {i}\n"))
            .collect::<String>(),
    )
    .await;
    for _ in 0..2 {
        let sql = "SELECT v, repeat('x', 100000) AS x FROM phone WHERE device_id = 'p1'";
        let batches = node
            .engine
            .run("default", sql, RunOptions::unrestricted())
            .await
            .unwrap()
            .collect()
            .await
            .unwrap();
        assert!(
            batches.iter().all(|batch| batch.num_rows() < 200),
            "{:?}",
            batches.iter().map(|b| b.num_rows()).collect::<Vec<_>>()
        );
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_with_large_constants_is_not_cached() {
    let node = populated_node().await;
    for (constants, expected_hits) in [
        ("repeat('x', 5000) AS x", 1),
        ("repeat('x', 10000) AS x, repeat('y', 10000) AS y", 0),
        ("repeat('x', 100000) AS x", 0),
        ("repeat('x'::text, 100000) AS x", 0),
    ] {
        let before = plan_cache_hits(&node);
        for _ in 0..2 {
            assert_matches_unoptimized(
                &node,
                &format!("SELECT v, {constants} FROM phone WHERE device_id = 'p1' ORDER BY v"),
            )
            .await;
        }
        assert_eq!(
            plan_cache_hits(&node) - before,
            expected_hits,
            "{constants}"
        );
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_plan_is_reused_unless_a_literal_is_part_of_it() {
    let node = populated_node().await;
    node.write(
        "phone,device_id=o'brien,os=a v=7 1\nphone,device_id=p%,os=b v=8 1\nphone,os=p1 v=9 1",
    )
    .await;

    let off = || RunOptions {
        optimizations: Optimizations::Off,
        ..RunOptions::unrestricted()
    };
    let devices = ["p1", "p2", "p3", "p29", "o''brien", "p%", "absent", "", "a"];

    for (template, is_cached) in [
        ("SELECT * FROM latest(phone) WHERE device_id = '{}'", true),
        (
            "SELECT time, v FROM phone WHERE device_id = '{}' AND os = 'a' AND time >= \
             '1970-01-01T00:00:00.00005Z'",
            true,
        ),
        ("SELECT v FROM phone WHERE device_id LIKE '{}'", false),
        (
            "SELECT v FROM phone WHERE device_id = '{}' OR os = 'b'",
            true,
        ),
        (
            "SELECT '{}' AS d, v FROM phone WHERE device_id = '{}'",
            false,
        ),
        (
            "SELECT count(*) AS n FROM phone WHERE NOT device_id = '{}'",
            true,
        ),
        (
            "SELECT v FROM phone WHERE os = '{}' AND device_id = 'p1'",
            true,
        ),
        // With literals, these would be simplified for some devices.
        (
            "SELECT v FROM phone WHERE device_id = '{}' AND device_id != 'p3'",
            true,
        ),
        (
            "SELECT v FROM phone WHERE device_id = '{}' AND device_id != 'p' || '3'",
            true,
        ),
        (
            "SELECT v FROM phone WHERE device_id IN ('p1', 'p2', '{}') AND device_id = '{}'",
            true,
        ),
        (
            "SELECT v FROM (SELECT v, device_id, device_id AS d FROM phone) WHERE d != $$p3$$ \
             AND device_id = '{}'",
            true,
        ),
    ] {
        let before = plan_cache_hits(&node);
        for device in devices {
            let sql = template.replace("{}", device);
            let sorted = |result: String| {
                let mut lines: Vec<String> = result.lines().map(str::to_owned).collect();
                lines.sort();
                lines
            };
            assert_eq!(
                sorted(node.query(&sql).await),
                sorted(node.try_query(&sql, off()).await.unwrap()),
                "{sql}"
            );
        }

        let hits = plan_cache_hits(&node) - before;
        assert!(
            if is_cached { hits >= 5 } else { hits == 0 },
            "{template}: {hits}"
        );
    }

    node.cluster.shutdown().await;
}

/// Groups can spill to disk; the set of a `DISTINCT` aggregate cannot.
#[tokio::test(flavor = "multi_thread")]
async fn distinct_floats_are_counted_as_groups() {
    let node = populated_node().await;
    let counted = explain(&node, "EXPLAIN SELECT count(DISTINCT v) FROM phone").await;
    assert!(counted.contains("aggr=[count(alias1)]"), "{counted}");
    node.cluster.shutdown().await;
}
