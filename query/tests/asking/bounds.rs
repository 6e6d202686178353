//! Deadline, kill, number and memory: a query stops, and soon; the others go on.

use std::time::{Duration, Instant};

use axum::body::Body;
use http::Request;
use query::{Error, RunOptions};
use tower::ServiceExt;

use crate::node::Node;

/// Counts a trillion rows if nobody stops it.
const ENDLESS: &str = "SELECT count(*) FROM generate_series(1, 1000000000000) WHERE value < 0";

/// Longer than a slow machine takes for what is done at once, and nothing beside how long endless queries would go on.
const PATIENCE: Duration = Duration::from_secs(20);

async fn running(node: &Node) -> String {
    node.ask("SELECT query_id FROM system.queries WHERE state = 'running' AND sql LIKE '%generate_series(1, 1000000000000)%' AND sql NOT LIKE '%system.queries%'").await
}

async fn until(node: &Node, wanted: impl Fn(&str) -> bool) -> String {
    let started = Instant::now();
    loop {
        let now = running(node).await;
        if wanted(&now) {
            return now;
        }
        assert!(started.elapsed() < PATIENCE, "still {now}");
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_stops_at_its_deadline() {
    let node = Node::start().await;
    let options = RunOptions { timeout: Some(Duration::from_millis(100)), ..RunOptions::default() };
    let started = Instant::now();
    assert!(matches!(node.csv(ENDLESS, options).await, Err(Error::Deadline { .. })));
    assert!(started.elapsed() < PATIENCE, "{:?}", started.elapsed());
    until(&node, |now| now == "query_id\n").await;
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_query_stops_and_says_so() {
    let node = Node::start().await;
    let request = Request::post("/sql").body(Body::from(ENDLESS)).unwrap();
    let asking = tokio::spawn(query::http::router(node.engine.clone()).oneshot(request));
    let id = until(&node, |now| now != "query_id\n").await;
    let id = id.trim_start_matches("query_id\n").trim();
    assert_eq!(node.ask(&format!("KILL QUERY {id}")).await, format!("result\nkilled query {id}\n"));
    let (head, body) = asking.await.unwrap().unwrap().into_parts();
    let told: serde_json::Value = serde_json::from_slice(&axum::body::to_bytes(body, 1 << 20).await.unwrap()).unwrap();
    assert_eq!((head.status.as_u16(), told["code"].as_str()), (499, Some("killed")), "{told}");
    assert!(matches!(node.csv(&format!("KILL QUERY {id}"), RunOptions::default()).await, Err(Error::NoQuery { .. })));
    let seen = node.ask(&format!("SELECT state, error FROM system.queries WHERE query_id = {id}")).await;
    assert_eq!(seen, format!("state,error\nkilled,query {id} was killed\n"));
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_stops_when_nobody_wants_it_any_more() {
    let node = std::sync::Arc::new(Node::start().await);
    let asking = tokio::spawn({
        let node = node.clone();
        async move { node.csv(ENDLESS, RunOptions::default()).await }
    });
    until(&node, |now| now != "query_id\n").await;
    asking.abort();
    until(&node, |now| now == "query_id\n").await;
    node.cluster.shutdown().await;
}

/// Compute without ever giving a row: pairs that the filter refuses, pairs that are only counted, pairs of one key.
const BUSY: [&str; 7] = [
    "SELECT count(*) FROM generate_series(1, 1000000) a JOIN generate_series(1, 1000000) b ON a.value + b.value < 0",
    "SELECT max(a.value), max(b.value) FROM generate_series(1, 1000000) a LEFT JOIN generate_series(1, 1000000) b ON a.value * b.value < 0",
    "SELECT sum(a.value * b.value) FROM generate_series(1, 1000000) a, generate_series(1, 1000000) b",
    "SELECT count(*) FROM (SELECT 1 AS k, value FROM generate_series(1, 1000000)) a JOIN (SELECT 1 AS k, value FROM \
     generate_series(1, 1000000)) b ON a.k = b.k WHERE a.value + b.value < 0",
    "WITH RECURSIVE n AS (SELECT 1 AS x UNION ALL SELECT x % 7 FROM n) SELECT count(*) FROM n",
    "SELECT max(m) FROM (SELECT median(value) OVER (ROWS BETWEEN CURRENT ROW AND UNBOUNDED FOLLOWING) AS m FROM generate_series(1, 600000))",
    "SELECT count(*) FROM range(1000000) a WHERE (a.value % 2)::DOUBLE IN (SELECT (value % 2)::DOUBLE FROM range(1000000))",
];

#[tokio::test(flavor = "multi_thread")]
async fn a_query_that_never_yields_stops_at_its_deadline_and_lets_others_go_on() {
    let node = std::sync::Arc::new(Node::with(|o| o.threads = 2).await);
    for busy in BUSY {
        let started = Instant::now();
        let stopping = [(); 3].map(|()| {
            let node = node.clone();
            tokio::spawn(async move {
                let options = RunOptions { timeout: Some(Duration::from_secs(6)), ..RunOptions::default() };
                node.csv(busy, options).await.map(drop)
            })
        });
        assert_eq!(node.ask("SELECT 1 AS one").await, "one\n1\n");
        assert!(!stopping.iter().any(|stopping| stopping.is_finished()), "{busy}: the others were waited for");
        for stopped in stopping {
            let stopped = stopped.await.unwrap();
            assert!(matches!(stopped, Err(Error::Deadline { .. })), "{busy}: {stopped:?}");
        }
        assert!(started.elapsed() < PATIENCE, "{busy}: {:?}", started.elapsed());
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_that_never_yields_can_be_killed_and_left() {
    let node = std::sync::Arc::new(Node::with(|o| o.threads = 1).await);
    let under_way = || async {
        node.ask("SELECT query_id FROM system.queries WHERE state = 'running' AND sql LIKE '%+ b.value%' AND sql NOT LIKE '%system%'").await
    };
    for kill in [true, false] {
        let asking = tokio::spawn({
            let node = node.clone();
            async move { node.csv(BUSY[0], RunOptions::default()).await }
        });
        let started = Instant::now();
        let id = loop {
            match under_way().await.trim_start_matches("query_id\n").trim() {
                "" => assert!(started.elapsed() < PATIENCE),
                id => break id.to_owned(),
            }
        };
        let ended = Instant::now();
        match kill {
            true => {
                node.ask(&format!("KILL QUERY {id}")).await;
                assert!(matches!(asking.await.unwrap(), Err(Error::Killed { .. })));
            }
            false => asking.abort(),
        }
        while under_way().await != "query_id\n" {
            assert!(ended.elapsed() < PATIENCE, "still running after {:?}", ended.elapsed());
        }
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_that_are_planned_for_long_let_others_go_on() {
    let node = std::sync::Arc::new(Node::with(|o| o.threads = 2).await);
    let long = format!("SELECT value{} AS x FROM generate_series(1, 1)", "+1".repeat(400));
    let planned = [(); 3].map(|()| {
        let (node, long) = (node.clone(), long.clone());
        tokio::spawn(async move { node.ask(&long).await })
    });
    let running = "SELECT count(*) AS n FROM system.queries WHERE state = 'running' AND sql LIKE 'SELECT value+1+1%'";
    while node.ask(running).await != "n\n3\n" {
        assert!(planned.iter().all(|planned| !planned.is_finished()));
    }
    for _ in 0..5 {
        assert_eq!(node.ask("SELECT 1 AS one").await, "one\n1\n");
    }
    assert!(planned.iter().all(|planned| !planned.is_finished()));
    for planned in planned {
        assert_eq!(planned.await.unwrap(), "x\n401\n");
    }
    node.cluster.shutdown().await;
}

/// Planned to its end, this takes many minutes.
#[tokio::test(flavor = "multi_thread")]
async fn planning_stops_at_the_deadline() {
    let node = Node::start().await;
    let distances: Vec<_> = (0..3_000).map(|i| format!("levenshtein(repeat('a', 9000), repeat('b', {}))", 9_000 - i)).collect();
    let sql = format!("SELECT 1 FROM generate_series(1, 1) WHERE value IN ({})", distances.join(", "));
    let options = RunOptions { timeout: Some(Duration::from_millis(500)), ..RunOptions::default() };
    let started = Instant::now();
    assert!(matches!(node.csv(&sql, options).await, Err(Error::Deadline { .. })));
    while node.ask("SELECT count(*) AS n FROM system.queries WHERE state = 'running' AND sql LIKE 'SELECT 1 FROM%'").await != "n\n0\n" {
        assert!(started.elapsed() < 3 * PATIENCE);
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_that_would_be_planned_for_long_are_refused() {
    let node = Node::start().await;
    let list = |n: usize| (0..n).map(|i| format!("value + {i}")).collect::<Vec<_>>().join(", ");
    for sql in [
        format!("SELECT {} FROM generate_series(1, 1)", list(5_000)),
        format!("SELECT 1 FROM generate_series(1, 1) GROUP BY {}", list(5_000)),
        format!("SELECT 1 FROM generate_series(1, 1) ORDER BY {}", list(5_000)),
        format!("SELECT count(*) OVER (PARTITION BY {}) FROM generate_series(1, 1)", list(5_000)),
        format!("SELECT [{}] FROM generate_series(1, 1)", list(5_000)),
        format!("SELECT {} FROM generate_series(1, 1)", vec![format!("greatest({})", list(4_000)); 5].join(", ")),
    ] {
        let e = node.csv(&sql, RunOptions::default()).await.unwrap_err();
        assert!(matches!(&e, Error::TooLarge { what, .. } if what.starts_with("too many columns")), "{sql:.80}: {e:?}");
    }
    assert_eq!(node.ask(&format!("SELECT cardinality([{}]) AS n", vec!["-1::bigint"; 5_000].join(", "))).await, "n\n5000\n");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_that_panics_fails_alone() {
    let node = Node::start().await;
    let under_way = node.engine.run("default", "SELECT value FROM generate_series(1, 1000000)", RunOptions::default()).await.unwrap();
    let panics = "SELECT arrow_cast(9223372036854775807, 'Date64') IS DISTINCT FROM -9223372036854775808";
    assert!(matches!(node.csv(panics, RunOptions::default()).await, Err(Error::Engine { .. })));
    assert_eq!(under_way.collect().await.unwrap().iter().map(|b| b.num_rows()).sum::<usize>(), 1_000_000);
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_query_too_many_is_told_to_come_again() {
    let node = std::sync::Arc::new(Node::with(|o| o.max_concurrent = 2).await);
    let asking = tokio::spawn({
        let node = node.clone();
        async move { node.csv(ENDLESS, RunOptions::default()).await }
    });
    let id = until(&node, |now| now != "query_id\n").await;
    let id = id.trim_start_matches("query_id\n").trim();
    let held = node.engine.run("default", "SELECT value FROM generate_series(1, 10000000)", RunOptions::default()).await.unwrap();
    assert!(matches!(node.csv("SELECT 1", RunOptions::default()).await, Err(Error::TooMany { limit: 2 })));
    // Who wants to make room is let in.
    assert!(node.ask("SHOW QUERIES").await.contains(ENDLESS));
    assert_eq!(node.ask(&format!("kill query {id};")).await, format!("result\nkilled query {id}\n"));
    drop(held);
    asking.abort();
    let started = Instant::now();
    while node.csv("SELECT 1", RunOptions::default()).await.is_err() {
        assert!(started.elapsed() < Duration::from_secs(20));
        tokio::task::yield_now().await;
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_over_the_memory_bound_fails_alone() {
    let node = Node::with(|o| {
        o.memory_bytes = 8 << 20;
        o.spill_bytes = 1 << 20;
    })
    .await;
    for hungry in [
        "SELECT a.value, array_agg(b.value) FROM generate_series(1, 3000) a, generate_series(1, 3000) b GROUP BY a.value",
        "SELECT a.value * 3000 + b.value AS x FROM generate_series(1, 3000) a, generate_series(1, 3000) b ORDER BY x DESC",
    ] {
        let e = node.csv(hungry, RunOptions::default()).await.unwrap_err();
        assert!(matches!(e, Error::OverMemory { .. }), "{hungry}: {e}");
    }
    assert_eq!(node.ask("SELECT 1 AS one").await, "one\n1\n");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ordered_lists_of_lists_and_structs_count_for_what_they_take() {
    let node = Node::with(|o| o.memory_bytes = 64 << 20).await;
    node.write(&(1..=30_000).map(|i| format!("phone,device_id=p{} v={i}i {i}\n", i % 8)).collect::<String>()).await;
    for (list, ends, answer) in [
        ("array_agg([v, 0] ORDER BY time)", "x[1][1], x[-1][1]", "30000,1,30000"),
        ("array_agg({v: v, d: device_id} ORDER BY time DESC)", "x[1]['v'], x[-1]['d']", "30000,30000,p1"),
        ("array_agg(v ORDER BY [v % 2, v])", "x[1], x[-1]", "30000,2,29999"),
        ("array_agg(CASE WHEN v > 9 THEN [v] END ORDER BY time) IGNORE NULLS", "x[1][1], x[-1][1]", "29991,10,30000"),
        ("array_agg([v] ORDER BY time) FILTER (WHERE v < 0)", "x IS NULL", ",true"),
    ] {
        for groups in ["", "GROUP BY v > 0"] {
            let sql = format!("SELECT array_length(x), {ends} FROM (SELECT {list} AS x FROM phone {groups})");
            assert_eq!(node.ask(&sql).await.lines().nth(1), Some(answer), "{sql}");
        }
    }
    let both = "SELECT array_agg([v] ORDER BY time)[1][1] AS up, array_agg([v] ORDER BY time DESC)[1][1] AS down FROM phone";
    assert_eq!(node.ask(both).await, "up,down\n1,30000\n");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_without_an_equality_whose_side_does_not_fit_is_over_the_bound() {
    let node = Node::with(|o| o.memory_bytes = 4 << 20).await;
    let many = |name: &str| format!("(SELECT value * 2 AS x FROM generate_series(1, 2000000) WHERE value % 3 > 0) {name}");
    for join in ["JOIN", "LEFT JOIN"] {
        let sql = format!("SELECT count(*), max(a.x), max(b.x) FROM {} {join} {} ON a.x + b.x < 9", many("a"), many("b"));
        let e = node.csv(&sql, RunOptions::default()).await.unwrap_err();
        assert!(matches!(e, Error::OverMemory { .. }) && e.to_string().contains("join by ="), "{join}: {e}");
    }
    // Each round of a recursion runs it anew.
    let rounds = "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r JOIN (VALUES (0), (5)) v(below) ON n < below) SELECT max(n) AS n FROM r";
    assert_eq!(node.ask(rounds).await, "n\n5\n");
    node.cluster.shutdown().await;
}

/// Until then the query can begin anew.
#[tokio::test(flavor = "multi_thread")]
async fn a_few_rows_in_several_batches_are_held_back_until_the_end() {
    let node = Node::start().await;
    let fails_late =
        "SELECT 1 UNION ALL SELECT 2 UNION ALL SELECT 3 UNION ALL SELECT 1 / (max(value) - 3000000) FROM generate_series(1, 3000000)";
    assert!(matches!(node.engine.run("default", fails_late, RunOptions::default()).await, Err(Error::Sql { .. })));
    node.cluster.shutdown().await;
}

/// Two shards spill into one repartition at the same time in some of the runs.
#[tokio::test(flavor = "multi_thread")]
async fn groups_that_spill_are_answered_or_over_the_bound_and_never_wait() {
    let node = Node::with(|o| o.memory_bytes = 4 << 20).await;
    let lines: Vec<String> = (0..100_000).map(|i| format!("phone,device_id=p{} v={i}i {i}", i % 50)).collect();
    node.write(&lines.join("\n")).await;
    node.ask("FLUSH").await;
    for _ in 0..10 {
        match node.csv("SELECT count(*) AS n FROM (SELECT v, max(time) FROM phone GROUP BY v)", RunOptions::default()).await {
            Ok(answer) => assert_eq!(answer, "n\n100000\n"),
            Err(e) => assert!(matches!(e, Error::OverMemory { .. }), "{e}"),
        }
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sort_with_a_large_limit_goes_to_disk_like_any_other() {
    let node = Node::with(|o| o.memory_bytes = 48 << 20).await;
    let shuffled = "SELECT x, (x * 7919) % 1200007 AS h FROM generate_series(1, 1200000) a(x)";
    let limited = format!("SELECT count(*) AS n FROM (SELECT x FROM ({shuffled}) ORDER BY h LIMIT 1100000)");
    assert_eq!(node.ask(&limited).await, "n\n1100000\n");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sorts_of_a_few_rows_have_room_on_many_cores() {
    let node = Node::with(|o| (o.threads, o.memory_bytes) = (32, 256 << 20)).await;
    node.write(&(0..1_000).map(|i| format!("phone,device_id=p{} v={i}i {i}\n", i % 200)).collect::<String>()).await;
    let numbered = "SELECT v, row_number() OVER (PARTITION BY device_id ORDER BY v) AS n FROM phone";
    assert_eq!(node.ask(&format!("SELECT sum(n) AS n FROM ({numbered})")).await, "n\n3000\n");
    node.cluster.shutdown().await;
}

/// Each batch of the first sort refers to all texts that it has sorted.
#[tokio::test(flavor = "multi_thread")]
async fn texts_that_were_sorted_are_sorted_again_within_the_bound() {
    let node = Node::with(|o| (o.threads, o.memory_bytes) = (2, 48 << 20)).await;
    let texts = "SELECT value, arrow_cast(lpad(CAST(value AS TEXT), 100), 'Utf8View') AS s FROM generate_series(1, 400000)";
    let once = format!("SELECT s, row_number() OVER (ORDER BY value DESC) AS n FROM ({texts})");
    let twice = format!("SELECT s, n, row_number() OVER (ORDER BY n DESC) AS m FROM ({once})");
    assert_eq!(node.ask(&format!("SELECT count(*) AS n FROM ({twice}) WHERE CAST(trim(s) AS BIGINT) = m")).await, "n\n400000\n");
    node.cluster.shutdown().await;
}

/// The step answers a row when it has seen the one 10,000 later: batches go in and come out in other pieces.
#[tokio::test(flavor = "multi_thread")]
async fn texts_that_wait_beside_a_window_come_back_to_their_rows() {
    let node = Node::start().await;
    let text = |of: &str| format!("arrow_cast(lpad(CAST(nullif({of}, 7) AS TEXT), 30), 'Utf8View')");
    let rows = format!("SELECT value, {} AS s, {} AS t FROM generate_series(1, 30000)", text("value"), text("value % 10"));
    for (function, right) in [
        ("lead(value, 10000, 0) OVER (ORDER BY value)", "x = value + 10000 OR (x = 0 AND value > 20000)"),
        ("row_number() OVER (PARTITION BY t ORDER BY value)", "x = (value + 9) / 10"),
        ("count(*) FILTER (WHERE t IS NULL) OVER (ORDER BY value)", "x = (value + 3) / 10"),
        ("count(t) OVER (ORDER BY value)", "x = value - (value + 3) / 10"),
    ] {
        let same = format!("(s IS NOT DISTINCT FROM {}) AND (t IS NOT DISTINCT FROM {})", text("value"), text("value % 10"));
        let sql = format!("SELECT count(*) AS n FROM (SELECT *, {function} AS x FROM ({rows})) WHERE ({right}) AND ({same} OR x < 0)");
        assert_eq!(node.ask(&sql).await, "n\n30000\n", "{function}");
    }
    node.cluster.shutdown().await;
}

/// After its LIMIT a round's window goes on for a moment, beside that of the next.
#[tokio::test(flavor = "multi_thread")]
async fn each_round_of_a_recursion_gets_its_own_texts_back() {
    let node = Node::start().await;
    let texts = "SELECT value AS v, arrow_cast(lpad(CAST(value AS TEXT), 30), 'Utf8View') AS s FROM generate_series(1, 2000000)";
    let first = format!("SELECT v, s FROM (SELECT v, s, lead(v, 100) OVER () AS x FROM ({texts})) WHERE v % 3 = 0 AND x > 0 LIMIT 1");
    let rounds = format!("SELECT 0, 1, arrow_cast('1', 'Utf8View') UNION ALL SELECT n + 1, w.v, w.s FROM r, ({first}) w WHERE n < 30");
    let sql = format!("WITH RECURSIVE r(n, v, s) AS ({rounds}) SELECT count(*) AS n FROM r WHERE trim(s) = CAST(v AS TEXT)");
    assert_eq!(node.ask(&sql).await, "n\n31\n");
    node.cluster.shutdown().await;
}

/// Each batch has one of the best rows, and 800 kB of texts.
#[tokio::test(flavor = "multi_thread")]
async fn the_best_rows_are_kept_without_the_texts_of_their_batches() {
    let node = Node::with(|o| (o.threads, o.memory_bytes) = (2, 16 << 20)).await;
    let texts = "SELECT value, arrow_cast(lpad(CAST(value AS TEXT), 100), 'Utf8View') AS s FROM generate_series(1, 819200)";
    let best = format!("SELECT value, s FROM ({texts}) ORDER BY value % 8192, value LIMIT 100");
    assert_eq!(node.ask(&format!("SELECT sum(CAST(trim(s) AS BIGINT) / 8192) AS n FROM ({best})")).await, "n\n5050\n");
    node.cluster.shutdown().await;
}

/// Two batches of 8,192 could not be merged.
#[tokio::test(flavor = "multi_thread")]
async fn wide_rows_are_sorted_in_smaller_batches() {
    let node = Node::with(|o| (o.threads, o.memory_bytes) = (2, 256 << 20)).await;
    let texts = "SELECT value, arrow_cast(repeat(lpad(CAST(value AS TEXT), 10), 700), 'Utf8View') AS s FROM generate_series(1, 30000)";
    let numbered = format!("SELECT value, s, row_number() OVER (ORDER BY value DESC) AS n FROM ({texts})");
    let sql = format!("SELECT sum(octet_length(s)) AS bytes FROM ({numbered}) WHERE value + n = 30001");
    assert_eq!(node.ask(&sql).await, "bytes\n210000000\n");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_storage_holds_for_a_scan_counts_and_is_given_back() {
    let node = Node::with(|o| o.memory_bytes = 2 << 20).await;
    let lines: Vec<String> = (0..150_000).map(|i| format!("phone,device_id=p{} v={i} {i}", i % 50)).collect();
    node.write(&lines.join("\n")).await;
    for _ in 0..3 {
        let e = node.csv("SELECT * FROM phone", RunOptions::default()).await.unwrap_err();
        assert!(matches!(e, Error::OverMemory { .. }), "{e:?}");
        assert_eq!(node.ask("SELECT v FROM phone WHERE device_id = 'p7' ORDER BY time DESC LIMIT 1").await, "v\n149957.0\n");
    }
    assert!(node.ask("SELECT * FROM phone WHERE time < '1970-01-01T00:00:00.000000001Z'").await.lines().count() == 2);
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_gives_no_more_than_it_may_and_large_lists_are_not_made() {
    let node = Node::start().await;
    node.write("phone,device_id=p1 v=3,n=2000000000i,note=\"ab\" 1000").await;
    for sql in [
        "SELECT repeat('x', 2147483647)",
        "SELECT lpad('x', 2147483647)",
        "SELECT rpad('x', 2147483647, 'ab')",
        "SELECT repeat(note, n) FROM phone",
        "SELECT lpad(note, n, 'x') FROM phone",
        "SELECT count(*) AS n FROM phone WHERE length(repeat(device_id, 100000000)) > 0",
        "SELECT length(replace(repeat('a', 1000), 'a', repeat('b', 60000000)))",
        "SELECT length(replace(repeat('a', 100000), 'a', repeat('b', 100000)))",
        "SELECT length(regexp_replace(repeat('a', 100000), '', repeat('b', 100000), 'g'))",
        "SELECT length(replace(repeat(note, 100000), 'b', repeat('c', 100000))) FROM phone",
        "SELECT length(regexp_replace(repeat(note, 100000), 'b', repeat('c', 100000), 'g')) FROM phone",
        "WITH a AS (SELECT repeat(note, 30000000) AS x FROM phone), b AS (SELECT concat(x, x, x, x) AS x FROM a) SELECT length(concat(x, x, x)) FROM b",
        "WITH a AS (SELECT repeat(note, 30000000) AS x FROM phone), b AS (SELECT x || x || x || x AS x FROM a) SELECT length(x || x || x) FROM b",
        "SELECT length(concat_ws(repeat(note, 30000000), v, v, v, v, v, v, v, v, v, v)) FROM phone",
        "SELECT length(overlay(x PLACING repeat(x, 9) FROM 1)) FROM (SELECT repeat(note, 30000000) AS x FROM phone)",
        "SELECT length(to_char(time, repeat(note, 60000))) FROM phone, generate_series(1, 500)",
        "SELECT length(array_to_string(array_agg(value), repeat('x', 10000))) FROM generate_series(1, 100000)",
        "SELECT string_agg(repeat('x', 1000000), ',') FROM generate_series(1, 5000)",
    ] {
        let e = node.csv(sql, RunOptions::default()).await.unwrap_err();
        assert!(matches!(e, Error::OverMemory { .. }), "{sql}: {e:?}");
    }
    // Twice as much with each step.
    for twice in ["array_concat(x, x)", "list_cat(x, x)", "x || x", "make_array(x, x)"] {
        let steps: Vec<String> = (1..23).map(|i| format!("c{i} AS (SELECT {twice} AS x FROM c{})", i - 1)).collect();
        let eight = ["value"; 8].join(", ");
        let sql =
            format!("WITH c0 AS (SELECT [{eight}] AS x FROM generate_series(1, 1)), {} SELECT cardinality(x) FROM c22", steps.join(", "));
        let e = node.csv(&sql, RunOptions::default()).await.unwrap_err();
        assert!(matches!(e, Error::OverMemory { .. }), "{sql}: {e:?}");
    }
    for sql in [
        "SELECT range(0, 400000000)",
        "SELECT generate_series(0, 400000000)",
        "SELECT array_repeat(1, 400000000)",
        "SELECT list_resize([1], 400000000)",
        "SELECT arrays_zip([1], [2])",
    ] {
        let e = node.csv(sql, RunOptions::default()).await.unwrap_err();
        assert!(matches!(e, Error::Sql { .. }), "{sql}: {e:?}");
    }
    let replaced = "SELECT replace(note, 'b', 'cc') AS r, replace(note, '', '-') AS e, regexp_replace(note, '(a|b)', '<\\1>', 'g') AS m, concat(note, 1, NULL) AS c, concat_ws('-', note, device_id) AS w FROM phone";
    assert_eq!(node.ask(replaced).await, "r,e,m,c,w\nacc,ab,<a><b>,ab1,ab-p1\n");
    // What the worst case would be does not matter where it can be told.
    node.write(&(0..8_192).map(|i| format!("long,device_id=p1 note=\"{}\" {i}", "x".repeat(400))).collect::<Vec<_>>().join("\n")).await;
    let commas = "SELECT sum(length(replace(note, ',', '12345678901234567890'))) AS n, sum(length(concat(note, note, '!'))) AS m FROM long";
    assert_eq!(node.ask(commas).await, "n,m\n3276800,6561792\n");
    let lists = "SELECT array_to_string([note, 'c'] || 'd', '-') AS a, note || device_id || 1 AS t, note || NULL IS NULL AS n, \
                 array_to_string(array_replace([1, 2], 2, 3), ',') AS r FROM phone";
    assert_eq!(node.ask(lists).await, "a,t,n,r\nab-c-d,abp11,true,\"1,3\"\n");
    let devices = (0..20_000).map(|i| format!("'p{i}'")).collect::<Vec<_>>().join(", ");
    assert_eq!(node.ask(&format!("SELECT count(*) AS n FROM phone WHERE device_id = ANY([{devices}])")).await, "n\n1\n");
    let small = "SELECT repeat(note, 2) AS r, lpad(note, 4) AS l, rpad(note, 4, 'x') AS p FROM phone";
    assert_eq!(node.ask(small).await, "r,l,p\nabab,  ab,abxx\n");
    let less = "SELECT rpad(note, -1, note) AS r, lpad(note, -n, 'x') AS l, lpad('ab', -9) AS c, levenshtein(note, 'b') AS d FROM phone";
    assert_eq!(node.ask(less).await, "r,l,c,d\n\"\",\"\",\"\",1\n");
    let far = "SELECT levenshtein(repeat(note, 50000), repeat('b', 100000)) FROM phone";
    assert!(matches!(node.csv(far, RunOptions::default()).await, Err(Error::Sql { .. })));
    assert_eq!(node.ask("SELECT count(*) AS n FROM generate_series(1, 9)").await, "n\n9\n");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_match_is_looked_for_in_texts_that_are_not_too_long() {
    let node = Node::start().await;
    for every in ["regexp_count(x, 'b')", "regexp_instr(x, 'b', 1, 2)", "regexp_replace(x, 'b', '', 'g')"] {
        let sql = format!("SELECT {every} FROM (SELECT repeat(chr(96 + value), 300000) AS x FROM generate_series(1, 1))");
        let e = node.csv(&sql, RunOptions::default()).await.unwrap_err();
        assert!(e.to_string().contains("texts of up to 262144 bytes, and one has 300000"), "{sql}: {e:?}");
    }
    let first = "SELECT regexp_instr(x, 'b') AS i, length(regexp_replace(x, 'a', '')) AS l \
                 FROM (SELECT repeat(chr(96 + value), 300000) AS x FROM generate_series(1, 1))";
    assert_eq!(node.ask(first).await, "i,l\n0,299999\n");
    // A batch in several parts.
    let digits =
        r"SELECT count(*) AS n FROM generate_series(1, 300) WHERE regexp_count(repeat('-', 10000) || value, '\d') = length(value::VARCHAR)";
    assert_eq!(node.ask(digits).await, "n\n300\n");
    node.cluster.shutdown().await;
}

/// Bytes that the process has held at most, where the system tells.
fn most_held() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or("0 kB");
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

/// Each of these would make a batch of two gigabytes or more.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_value_beside_many_rows_takes_little_memory() {
    let node = Node::start().await;
    node.write("phone,device_id=p1 v=1 1\nphone,device_id=p2 v=2 2").await;
    let list = "SELECT 1 AS k, array_agg(value) AS x, max(value) AS m FROM generate_series(1, 50000)";
    let text = "SELECT string_agg('0123456789', '') AS x FROM generate_series(1, 40000)";
    let shared = format!("SELECT arrow_cast(x, 'Utf8View') AS x FROM ({text})");
    let many = "generate_series(1, 5000)";
    let long = "x".repeat(400_000);
    let first_long = format!("(SELECT value, repeat('x', CASE WHEN value = 1 THEN 400000 ELSE 1 END) AS s FROM {many})");
    node.write(&(0..1_500).map(|i| format!("long,device_id=p1 note=\"{}\" {i}\n", "x".repeat(1_000))).collect::<String>()).await;
    let joined = |order: &str| format!("SELECT max(length(x)) AS n FROM (SELECT string_agg(note, ',') OVER ({order}) AS x FROM long)");
    let options = || RunOptions { timeout: Some(Duration::from_secs(600)), ..RunOptions::default() };
    for (sql, answer) in [
        (format!("SELECT sum(cardinality(x)) AS n FROM ({list}) CROSS JOIN {many}"), "250000000"),
        (format!("SELECT sum(cardinality(x)) AS n FROM ({list}) a JOIN {many} b ON b.value < a.m"), "250000000"),
        (format!("SELECT sum(cardinality(x)) AS n FROM ({list}) a JOIN (SELECT 1 AS k, value FROM {many}) b ON a.k = b.k"), "250000000"),
        (format!("SELECT sum(length(x)) AS n FROM ({text}) CROSS JOIN {many}"), "2000000000"),
        (format!("SELECT sum(cardinality(x)) AS n FROM (SELECT (SELECT x FROM ({list})) AS x, value FROM {many})"), "250000000"),
        (joined("ORDER BY time"), "1501499"),
        (format!("SELECT max(length(x)) AS n FROM (SELECT nth_value(x, 1) AS x FROM ({shared}), {many} GROUP BY value % 2)"), "400000"),
        (
            format!(
                "SELECT sum(length(x)) AS n FROM (SELECT lag(chr(65 + value % 2), 9999, '{long}') OVER (ORDER BY value) AS x FROM {many})"
            ),
            "2000000000",
        ),
        (
            format!("SELECT sum(octet_length(x)) AS n FROM (SELECT first_value(s) OVER (ORDER BY value) AS x FROM {first_long})"),
            "2000000000",
        ),
    ] {
        let given = node.csv(&sql, options()).await;
        assert_eq!(given.unwrap_or_else(|e| panic!("{sql}: {e:?}")), format!("n\n{answer}\n"), "{sql}");
        assert!(most_held() < 3 << 29, "{sql}: {} bytes", most_held());
    }
    for sql in [
        // The values of one list become rows at once, and those of a window function come at once.
        format!("SELECT sum(cardinality(x)) FROM (SELECT x, unnest(x) AS v FROM ({list}))"),
        "SELECT sum(cardinality(x)) FROM (SELECT array_agg(value) OVER () AS x FROM generate_series(1, 20000))".to_owned(),
        "SELECT sum(cardinality(x)) FROM (SELECT array_agg(value) OVER (PARTITION BY value % 10) AS x FROM generate_series(1, 60000))"
            .to_owned(),
        joined(""),
        joined("ORDER BY device_id"),
        format!("SELECT sum(length(x)) FROM (SELECT lead(chr(65 + value % 2), 9999, '{long}') OVER (ORDER BY value) AS x FROM {many})"),
        "SELECT max(length(x)) FROM (SELECT max(repeat('x', CASE WHEN value = 1 THEN 10000 ELSE 1 END)) OVER () AS x FROM generate_series(1, 300000))"
            .to_owned(),
    ] {
        let e = node.csv(&sql, options()).await.unwrap_err();
        assert!(matches!(e, Error::OverMemory { .. }), "{sql}: {e:?}");
        assert!(most_held() < 3 << 29, "{sql}: {} bytes", most_held());
    }
    // Ordinary values.
    for (sql, answer) in [
        (
            "SELECT device_id, cardinality(x) AS n FROM phone, (SELECT array_agg(v) AS x FROM phone) ORDER BY device_id",
            "device_id,n\np1,2\np2,2\n",
        ),
        ("SELECT v, unnest(x) AS u FROM (SELECT v, [v, 3] AS x FROM phone) ORDER BY v, u", "v,u\n1.0,1.0\n1.0,3.0\n2.0,2.0\n2.0,3.0\n"),
        (
            "WITH RECURSIVE way AS (SELECT 1 AS n, 'a' AS s UNION ALL SELECT n + 1, s || 'b' FROM way JOIN phone ON n = v) SELECT n, s FROM way ORDER BY n",
            "n,s\n1,a\n2,ab\n3,abb\n",
        ),
        ("SELECT v, cardinality(array_agg(v) OVER ()) AS n FROM phone ORDER BY v", "v,n\n1.0,2\n2.0,2\n"),
        ("SELECT v, array_agg(v) OVER (ORDER BY time) AS x FROM phone ORDER BY v", "v,x\n1.0,[1.0]\n2.0,\"[1.0, 2.0]\"\n"),
    ] {
        assert_eq!(node.ask(sql).await, answer, "{sql}");
    }
    node.cluster.shutdown().await;
}

/// As many copies of the longest would be 800 MB.
#[tokio::test(flavor = "multi_thread")]
async fn one_long_text_among_short_ones_costs_a_window_little() {
    let node = Node::with(|o| o.memory_bytes = 64 << 20).await;
    let texts = "(SELECT value, repeat('x', CASE WHEN value = 7 THEN 40000 ELSE 2 END)::text AS s FROM generate_series(1, 20000))";
    for (function, bytes) in [("first_value(s) OVER ()", 40_000), ("lag(s) IGNORE NULLS OVER (ORDER BY value)", 79_996)] {
        let sql = format!("SELECT sum(octet_length(x)) AS n FROM (SELECT {function} AS x FROM {texts})");
        assert_eq!(node.ask(&sql).await, format!("n\n{bytes}\n"), "{function}");
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_list_asks_for_what_it_keeps_and_gives_it_back() {
    let node = Node::with(|o| o.memory_bytes = 128 << 20).await;
    let few = "SELECT array_agg(DISTINCT value % 5) OVER (ORDER BY value / 20000) AS x FROM generate_series(1, 40000)";
    assert_eq!(node.ask(&format!("SELECT max(cardinality(x)) AS n FROM ({few})")).await, "n\n5\n");
    // Each of the two takes more than half of the memory, one after the other.
    let running = "SELECT array_agg(value) OVER (ORDER BY value / 1000) AS x FROM generate_series(0, 3999)";
    let first = format!("SELECT max(cardinality(x)) AS n FROM ({running})");
    let then = format!("SELECT n, array_agg(value) OVER () AS y FROM ({first}) CROSS JOIN generate_series(1, 3600)");
    // `ANALYZE` keeps all steps until the end.
    let sql = format!("EXPLAIN ANALYZE SELECT max(n + cardinality(y)) FROM ({then})");
    let plan = node.csv(&sql, RunOptions::default()).await;
    assert!(plan.is_ok(), "{plan:?}");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_reader_holds_no_thread() {
    let node = Node::with(|o| o.max_concurrent = 200).await;
    let lines: Vec<String> = (0..50_000).map(|i| format!("phone,device_id=p{} v={i} {i}", i % 50)).collect();
    node.write(&lines.join("\n")).await;
    let mut unread = Vec::new();
    for _ in 0..100 {
        let mut answer = node.engine.run("default", "SELECT * FROM phone", RunOptions::default()).await.unwrap();
        let first = answer.next().await.unwrap().unwrap().num_rows();
        unread.push((first, answer));
    }
    assert_eq!(node.ask("SELECT count(*) AS n FROM phone").await, "n\n50000\n");
    for (first, answer) in unread {
        let rest: usize = answer.collect().await.unwrap().iter().map(|b| b.num_rows()).sum();
        assert_eq!(first + rest, 50_000);
    }
    node.cluster.shutdown().await;
}

/// A client that has opened no window, or whose socket is full, is a body that nobody polls.
#[tokio::test(flavor = "multi_thread")]
async fn an_answer_that_nobody_reads_holds_no_file_past_its_deadline_or_a_kill() {
    let node = Node::start().await;
    let router = query::http::router(node.engine.clone());
    let lines = |v: i32| (0..5_000).map(|i| format!("phone,device_id=p{} v={v} {i}", i % 50)).collect::<Vec<_>>().join("\n");
    for (round, kill) in [false, true].into_iter().enumerate() {
        node.write(&lines(1)).await;
        node.ask("COMPACT").await;
        let files = node.files_of("phone");
        let timeout = if kill { "60s" } else { "4s" };
        let uri = format!("/sql?timeout={timeout}");
        let request =
            Request::builder().method("POST").uri(uri).body(Body::from("SELECT a.v AS v, b.v AS w FROM phone a, phone b")).unwrap();
        let response = router.clone().oneshot(request).await.unwrap();
        assert_eq!(response.status(), 200);
        let id = response.headers()["alluvium-query-id"].to_str().unwrap().to_owned();
        let unread = response.into_body();
        // Its files become others, and a flush removes those that nobody holds.
        let flush = async |time: usize| {
            node.write(&(0..9).map(|i| format!("watch,device_id=p{i} v={round} {time}\n")).collect::<String>()).await;
            node.ask("FLUSH").await;
        };
        node.write(&lines(2)).await;
        node.ask("COMPACT").await;
        flush(0).await;
        if kill {
            // The deadline of the other one may have passed by now.
            assert_eq!(node.files_of("phone"), 2 * files, "the answer still holds them");
            node.ask(&format!("KILL QUERY {id}")).await;
        }
        let started = Instant::now();
        for time in 1.. {
            flush(time).await;
            if node.files_of("phone") == files {
                break;
            }
            assert!(started.elapsed() < Duration::from_secs(60), "{} files are held", node.files_of("phone"));
        }
        let e = axum::body::to_bytes(unread, usize::MAX).await.unwrap_err();
        assert!(std::error::Error::source(&e).is_some(), "it is not whole: {e}");
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_instant_of_many_devices_takes_the_memory_of_its_own_texts() {
    let node = Node::with(|options| options.memory_bytes = 32 << 20).await;
    let text = |n: u128| format!("{:032x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835));
    let line = |n: u128| format!("t,device_id=d{} s=\"{}\" {}\n", n / 100, text(n), n % 100);
    node.write(&(0..60_000).map(line).collect::<String>()).await;
    let largest = (0..600).map(|device| text(device * 100 + 50)).max().unwrap();
    for upkeep in ["FLUSH", "COMPACT"] {
        node.ask(upkeep).await;
        let answer = node.ask("SELECT max(s) AS s FROM t WHERE time = '1970-01-01T00:00:00.000000050Z'").await;
        assert_eq!(answer, format!("s\n{largest}\n"), "after {upkeep}");
    }
    node.cluster.shutdown().await;
}
