//! Timeouts, `KILL QUERY`, concurrency limits and memory limits. The affected query must stop
//! promptly without disturbing others.

use std::time::{Duration, Instant};

use query::{Error, RunOptions};
use test_support::TestNode;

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
#[ignore = "slow"]
async fn query_stops_at_its_deadline() {
    let node = TestNode::start().await;
    let options = RunOptions {
        timeout: Some(Duration::from_millis(100)),
        ..RunOptions::unrestricted()
    };
    let started = Instant::now();
    assert!(matches!(
        node.try_query(ENDLESS, options).await,
        Err(Error::DeadlineExceeded { .. })
    ));
    assert!(started.elapsed() < TIMEOUT, "{:?}", started.elapsed());
    wait_for_running(&node, |ids| ids == "query_id\n").await;
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn query_stops_when_the_client_disconnects() {
    let node = std::sync::Arc::new(TestNode::start().await);
    let query_task = tokio::spawn({
        let node = node.clone();
        async move { node.try_query(ENDLESS, RunOptions::unrestricted()).await }
    });
    wait_for_running(&node, |ids| ids != "query_id\n").await;
    query_task.abort();
    wait_for_running(&node, |ids| ids == "query_id\n").await;
    node.cluster.shutdown().await;
}

/// Queries that compute for a long time without emitting a row, for example by filtering out or
/// only counting the pairs of a join.
const BUSY: [&str; 7] = [
    "SELECT count(*) FROM generate_series(1, 1000000) a JOIN generate_series(1, 1000000) b ON \
     a.value + b.value < 0",
    "SELECT max(a.value), max(b.value) FROM generate_series(1, 1000000) a LEFT JOIN \
     generate_series(1, 1000000) b ON a.value * b.value < 0",
    "SELECT sum(a.value * b.value) FROM generate_series(1, 1000000) a, generate_series(1, \
     1000000) b",
    "SELECT count(*) FROM (SELECT 1 AS k, value FROM generate_series(1, 1000000)) a JOIN (SELECT \
     1 AS k, value FROM generate_series(1, 1000000)) b ON a.k = b.k WHERE a.value + b.value < 0",
    "WITH RECURSIVE n AS (SELECT 1 AS x UNION ALL SELECT x % 7 FROM n) SELECT count(*) FROM n",
    "SELECT max(m) FROM (SELECT var(DISTINCT value::DOUBLE) OVER (ROWS 300000 PRECEDING) AS m \
     FROM generate_series(1, 600000))",
    "SELECT count(*) FROM range(1000000) a WHERE (a.value % 2)::DOUBLE IN (SELECT (value % \
     2)::DOUBLE FROM range(1000000))",
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn cpu_bound_query_times_out_without_blocking_others() {
    let node = std::sync::Arc::new(TestNode::start_with(|o| o.threads = 2).await);
    for busy in BUSY {
        let started = Instant::now();
        let tasks = [(); 3].map(|()| {
            let node = node.clone();
            tokio::spawn(async move {
                let options = RunOptions {
                    timeout: Some(Duration::from_secs(6)),
                    ..RunOptions::unrestricted()
                };
                node.try_query(busy, options).await.map(drop)
            })
        });

        assert_eq!(node.query("SELECT 1 AS one").await, "one\n1\n");
        assert!(
            !tasks.iter().any(|tasks| tasks.is_finished()),
            "{busy}: the short query waited for the busy ones"
        );

        for task in tasks {
            let task = task.await.unwrap();
            assert!(
                matches!(task, Err(Error::DeadlineExceeded { .. })),
                "{busy}: {task:?}"
            );
        }
        assert!(
            started.elapsed() < TIMEOUT,
            "{busy}: {:?}",
            started.elapsed()
        );
    }

    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn cpu_bound_query_can_be_killed_or_dropped() {
    let node = std::sync::Arc::new(TestNode::start_with(|o| o.threads = 1).await);
    let in_flight = || async {
        node.query(
            "SELECT query_id FROM system.queries WHERE state = 'running' AND sql LIKE '%+ \
             b.value%' AND sql NOT LIKE '%system%'",
        )
        .await
    };

    for kill in [true, false] {
        let query_task = tokio::spawn({
            let node = node.clone();
            async move { node.try_query(BUSY[0], RunOptions::unrestricted()).await }
        });

        let started = Instant::now();
        let id = loop {
            match in_flight().await.trim_start_matches("query_id\n").trim() {
                "" => assert!(started.elapsed() < TIMEOUT),
                id => break id.to_owned(),
            }
        };

        let cancelled_at = Instant::now();
        if kill {
            node.query(&format!("KILL QUERY {id}")).await;
            assert!(matches!(
                query_task.await.unwrap(),
                Err(Error::Killed { .. })
            ));
        } else {
            query_task.abort()
        }

        while in_flight().await != "query_id\n" {
            assert!(
                cancelled_at.elapsed() < TIMEOUT,
                "still running after {:?}",
                cancelled_at.elapsed()
            );
        }
    }

    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn slow_planning_does_not_block_other_queries() {
    let node = std::sync::Arc::new(TestNode::start_with(|o| o.threads = 2).await);
    let long = format!(
        "SELECT value{} AS x FROM generate_series(1, 1)",
        "+1".repeat(400)
    );
    let tasks = [(); 3].map(|()| {
        let node = node.clone();
        let long = long.clone();
        tokio::spawn(async move { node.query(&long).await })
    });
    let running = "SELECT count(*) AS n FROM system.queries WHERE state = 'running' AND sql LIKE 'SELECT \
         value+1+1%'";
    while node.query(running).await != "n\n3\n" {
        assert!(tasks.iter().all(|tasks| !tasks.is_finished()));
    }
    for _ in 0..5 {
        assert_eq!(node.query("SELECT 1 AS one").await, "one\n1\n");
    }
    assert!(tasks.iter().all(|tasks| !tasks.is_finished()));
    for tasks in tasks {
        assert_eq!(tasks.await.unwrap(), "x\n401\n");
    }
    node.cluster.shutdown().await;
}

/// Planning this query to completion would take many minutes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn planning_stops_at_the_deadline() {
    let node = TestNode::start().await;
    let distances: Vec<_> = (0..3_000)
        .map(|i| format!("levenshtein(repeat('a', 9000), repeat('b', {}))", 9_000 - i))
        .collect();
    let sql = format!(
        "SELECT 1 FROM generate_series(1, 1) WHERE value IN ({})",
        distances.join(", ")
    );
    let options = RunOptions {
        timeout: Some(Duration::from_millis(500)),
        ..RunOptions::unrestricted()
    };
    let started = Instant::now();
    assert!(matches!(
        node.try_query(&sql, options).await,
        Err(Error::DeadlineExceeded { .. })
    ));
    while node.query("SELECT count(*) AS n FROM system.queries WHERE state = 'running' AND sql LIKE 'SELECT 1 \
         FROM%'").await != "n\n0\n" {
        assert!(started.elapsed() < 3 * TIMEOUT);
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn oversized_expression_lists_are_rejected() {
    let node = TestNode::start().await;
    let list = |n: usize| {
        (0..n)
            .map(|i| format!("value + {i}"))
            .collect::<Vec<_>>()
            .join(", ")
    };

    for sql in [
        format!("SELECT {} FROM generate_series(1, 1)", list(5_000)),
        format!(
            "SELECT 1 FROM generate_series(1, 1) GROUP BY {}",
            list(5_000)
        ),
        format!(
            "SELECT 1 FROM generate_series(1, 1) ORDER BY {}",
            list(5_000)
        ),
        format!(
            "SELECT count(*) OVER (PARTITION BY {}) FROM generate_series(1, 1)",
            list(5_000)
        ),
        format!("SELECT [{}] FROM generate_series(1, 1)", list(5_000)),
        format!(
            "SELECT {} FROM generate_series(1, 1)",
            vec![format!("greatest({})", list(4_000)); 5].join(", ")
        ),
    ] {
        let e = node
            .try_query(&sql, RunOptions::unrestricted())
            .await
            .unwrap_err();
        assert!(
            matches!(&e, Error::TooLarge { description, .. } if description.starts_with("too many columns")),
            "{sql:.80}: {e:?}"
        );
    }

    assert_eq!(
        node.query(&format!(
            "SELECT cardinality([{}]) AS n",
            vec!["-1::bigint"; 5_000].join(", ")
        ))
        .await,
        "n\n5000\n"
    );
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn panic_fails_only_its_own_query() {
    let node = TestNode::start().await;
    let in_flight = node
        .engine
        .run(
            "default",
            "SELECT value FROM generate_series(1, 1000000)",
            RunOptions::unrestricted(),
        )
        .await
        .unwrap();
    let panics =
        "SELECT arrow_cast(9223372036854775807, 'Date64') IS DISTINCT FROM -9223372036854775808";
    assert!(matches!(
        node.try_query(panics, RunOptions::unrestricted()).await,
        Err(Error::Internal { .. })
    ));
    assert_eq!(
        in_flight
            .collect()
            .await
            .unwrap()
            .iter()
            .map(|b| b.num_rows())
            .sum::<usize>(),
        1_000_000
    );
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn query_over_the_concurrency_limit_is_rejected() {
    let node = std::sync::Arc::new(TestNode::start_with(|o| o.max_concurrent = 2).await);
    let query_task = tokio::spawn({
        let node = node.clone();
        async move { node.try_query(ENDLESS, RunOptions::unrestricted()).await }
    });
    let id = wait_for_running(&node, |ids| ids != "query_id\n").await;
    let id = id.trim_start_matches("query_id\n").trim();

    let open_result = node
        .engine
        .run(
            "default",
            "SELECT value FROM generate_series(1, 10000000)",
            RunOptions::unrestricted(),
        )
        .await
        .unwrap();
    assert!(matches!(
        node.try_query("SELECT 1", RunOptions::unrestricted()).await,
        Err(Error::TooManyQueries { limit: 2 })
    ));

    // Statements that can free a slot are still admitted.
    assert!(node.query("SHOW QUERIES").await.contains(ENDLESS));
    assert_eq!(
        node.query(&format!("kill query {id};")).await,
        format!("result\nkilled query {id}\n")
    );

    drop(open_result);
    query_task.abort();
    let started = Instant::now();
    while node
        .try_query("SELECT 1", RunOptions::unrestricted())
        .await
        .is_err()
    {
        assert!(started.elapsed() < Duration::from_secs(20));
        tokio::task::yield_now().await;
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn memory_limit_fails_only_the_offending_query() {
    let node = TestNode::start_with(|o| {
        o.memory_bytes = 8 << 20;
        o.spill_bytes = 1 << 20;
    })
    .await;
    for sql in [
        "SELECT a.value, array_agg(b.value) FROM generate_series(1, 3000) a, generate_series(1, \
         3000) b GROUP BY a.value",
        "SELECT a.value * 3000 + b.value AS x FROM generate_series(1, 3000) a, \
         generate_series(1, 3000) b ORDER BY x DESC",
    ] {
        let e = node
            .try_query(sql, RunOptions::unrestricted())
            .await
            .unwrap_err();
        assert!(matches!(e, Error::MemoryLimitExceeded { .. }), "{sql}: {e}");
    }
    assert_eq!(node.query("SELECT 1 AS one").await, "one\n1\n");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn ordered_array_agg_of_nested_values_reports_its_actual_size() {
    let node = TestNode::start_with(|o| o.memory_bytes = 64 << 20).await;
    node.write(
        &(1..=30_000)
            .map(|i| format!("phone,device_id=p{} v={i}i {i}\n", i % 8))
            .collect::<String>(),
    )
    .await;

    for (list, probes, expected) in [
        (
            "array_agg([v, 0] ORDER BY time)",
            "x[1][1], x[array_length(x)][1]",
            "30000,1,30000",
        ),
        (
            "array_agg({v: v, d: device_id} ORDER BY time DESC)",
            "x[1]['v'], x[array_length(x)]['d']",
            "30000,30000,p1",
        ),
        (
            "array_agg(v ORDER BY [v % 2, v])",
            "x[1], x[array_length(x)]",
            "30000,2,29999",
        ),
        (
            "array_agg(CASE WHEN v > 9 THEN [v] END ORDER BY time) IGNORE NULLS",
            "x[1][1], x[array_length(x)][1]",
            "29991,10,30000",
        ),
        (
            "array_agg([v] ORDER BY time) FILTER (WHERE v < 0)",
            "x IS NULL",
            ",true",
        ),
    ] {
        for groups in ["", "GROUP BY v > 0"] {
            let sql = format!(
                "SELECT array_length(x), {probes} FROM (SELECT {list} AS x FROM phone {groups})"
            );
            assert_eq!(
                node.query(&sql).await.lines().nth(1),
                Some(expected),
                "{sql}"
            );
        }
    }

    let both = "SELECT array_agg([v] ORDER BY time)[1][1] AS up, array_agg([v] ORDER BY time \
         DESC)[1][1] AS down FROM phone";
    assert_eq!(node.query(both).await, "up,down\n1,30000\n");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn oversized_nested_loop_join_exceeds_the_memory_limit() {
    let node = TestNode::start_with(|o| o.memory_bytes = 4 << 20).await;
    let series = |name: &str| {
        format!(
            "(SELECT value * 2 AS x FROM generate_series(1, 2000000) WHERE value % 3 > 0) {name}"
        )
    };
    for join in ["JOIN", "LEFT JOIN"] {
        let sql = format!(
            "SELECT count(*), max(a.x), max(b.x) FROM {} {join} {} ON a.x + b.x < 9",
            series("a"),
            series("b")
        );
        let e = node
            .try_query(&sql, RunOptions::unrestricted())
            .await
            .unwrap_err();
        assert!(
            matches!(e, Error::MemoryLimitExceeded { .. }) && e.to_string().contains("join on ="),
            "{join}: {e}"
        );
    }
    // Each iteration of a recursive query executes the join again.
    let recursive_sql = "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r JOIN (VALUES (0), (5)) \
         v(below) ON n < below) SELECT max(n) AS n FROM r";
    assert_eq!(node.query(recursive_sql).await, "n\n5\n");
    node.cluster.shutdown().await;
}

/// The query can be retried until its first rows are returned.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn small_result_is_buffered_until_the_query_ends() {
    let node = TestNode::start().await;
    let failing_sql = "SELECT 1 UNION ALL SELECT 2 UNION ALL SELECT 3 UNION ALL SELECT 1 / (max(value) - \
         3000000) FROM generate_series(1, 3000000)";
    assert!(matches!(
        node.engine
            .run("default", failing_sql, RunOptions::unrestricted())
            .await,
        Err(Error::Sql { .. })
    ));
    node.cluster.shutdown().await;
}

/// In some runs, two shards spill into the same repartition concurrently.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn spilling_aggregate_finishes_or_fails_without_deadlock() {
    let node = TestNode::start_with(|o| o.memory_bytes = 4 << 20).await;
    let lines: Vec<String> = (0..100_000)
        .map(|i| format!("phone,device_id=p{} v={i}i {i}", i % 50))
        .collect();
    node.write(&lines.join("\n")).await;
    node.query("FLUSH").await;
    for _ in 0..10 {
        match node
            .try_query(
                "SELECT count(*) AS n FROM (SELECT v, max(time) FROM phone GROUP BY v)",
                RunOptions::unrestricted(),
            )
            .await
        {
            Ok(csv) => assert_eq!(csv, "n\n100000\n"),
            Err(e) => assert!(matches!(e, Error::MemoryLimitExceeded { .. }), "{e}"),
        }
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn sort_with_a_large_limit_spills() {
    let node = TestNode::start_with(|o| o.memory_bytes = 48 << 20).await;
    let shuffled = "SELECT x, (x * 7919) % 1200007 AS h FROM generate_series(1, 1200000) a(x)";
    let limited =
        format!("SELECT count(*) AS n FROM (SELECT x FROM ({shuffled}) ORDER BY h LIMIT 1100000)");
    assert_eq!(node.query(&limited).await, "n\n1100000\n");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn small_sorts_fit_in_memory_with_many_threads() {
    let node = TestNode::start_with(|o| (o.threads, o.memory_bytes) = (32, 256 << 20)).await;
    node.write(
        &(0..1_000)
            .map(|i| format!("phone,device_id=p{} v={i}i {i}\n", i % 200))
            .collect::<String>(),
    )
    .await;
    let numbered =
        "SELECT v, row_number() OVER (PARTITION BY device_id ORDER BY v) AS n FROM phone";
    assert_eq!(
        node.query(&format!("SELECT sum(n) AS n FROM ({numbered})"))
            .await,
        "n\n3000\n"
    );
    node.cluster.shutdown().await;
}

/// Each output batch of the first sort references all sorted strings.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn resorting_strings_stays_within_the_memory_limit() {
    let node = TestNode::start_with(|o| (o.threads, o.memory_bytes) = (2, 48 << 20)).await;
    let strings = "SELECT value, arrow_cast(lpad(CAST(value AS TEXT), 100), 'Utf8View') AS s FROM \
         generate_series(1, 400000)";
    let sorted_once =
        format!("SELECT s, row_number() OVER (ORDER BY value DESC) AS n FROM ({strings})");
    let sorted_twice =
        format!("SELECT s, n, row_number() OVER (ORDER BY n DESC) AS m FROM ({sorted_once})");
    assert_eq!(
        node.query(&format!(
            "SELECT count(*) AS n FROM ({sorted_twice}) WHERE CAST(trim(s) AS BIGINT) = m"
        ))
        .await,
        "n\n400000\n"
    );
    node.cluster.shutdown().await;
}

/// The operator emits a row only after seeing the row 10,000 positions later.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn strings_stay_with_their_rows_in_a_window() {
    let node = TestNode::start().await;
    let text =
        |of: &str| format!("arrow_cast(lpad(CAST(nullif({of}, 7) AS TEXT), 30), 'Utf8View')");
    let rows = format!(
        "SELECT value, {} AS s, {} AS t FROM generate_series(1, 30000)",
        text("value"),
        text("value % 10")
    );

    for (function, condition) in [
        (
            "lead(value, 10000, 0) OVER (ORDER BY value)",
            "x = value + 10000 OR (x = 0 AND value > 20000)",
        ),
        (
            "row_number() OVER (PARTITION BY t ORDER BY value)",
            "x = (value + 9) / 10",
        ),
        (
            "count(*) FILTER (WHERE t IS NULL) OVER (ORDER BY value)",
            "x = (value + 3) / 10",
        ),
        (
            "count(t) OVER (ORDER BY value)",
            "x = value - (value + 3) / 10",
        ),
    ] {
        let strings_match = format!(
            "(s IS NOT DISTINCT FROM {}) AND (t IS NOT DISTINCT FROM {})",
            text("value"),
            text("value % 10")
        );
        let sql = format!(
            "SELECT count(*) AS n FROM (SELECT *, {function} AS x FROM ({rows})) WHERE \
             ({condition}) AND ({strings_match} OR x < 0)"
        );
        assert_eq!(node.query(&sql).await, "n\n30000\n", "{function}");
    }

    node.cluster.shutdown().await;
}

/// Each batch contains one top-k row and 800 kB of strings.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn top_k_does_not_retain_strings_of_other_rows() {
    let node = TestNode::start_with(|o| (o.threads, o.memory_bytes) = (2, 16 << 20)).await;
    let strings = "SELECT value, arrow_cast(lpad(CAST(value AS TEXT), 100), 'Utf8View') AS s FROM \
         generate_series(1, 819200)";
    let best = format!("SELECT value, s FROM ({strings}) ORDER BY value % 8192, value LIMIT 100");
    assert_eq!(
        node.query(&format!(
            "SELECT sum(CAST(trim(s) AS BIGINT) / 8192) AS n FROM ({best})"
        ))
        .await,
        "n\n5050\n"
    );
    node.cluster.shutdown().await;
}

/// Two batches of 8,192 such rows could not be merged within the limit.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn wide_rows_are_sorted_in_smaller_batches() {
    let node = TestNode::start_with(|o| (o.threads, o.memory_bytes) = (2, 256 << 20)).await;
    let strings = "SELECT value, arrow_cast(repeat(lpad(CAST(value AS TEXT), 10), 700), 'Utf8View') AS s \
         FROM generate_series(1, 30000)";
    let numbered =
        format!("SELECT value, s, row_number() OVER (ORDER BY value DESC) AS n FROM ({strings})");
    let sql =
        format!("SELECT sum(octet_length(s)) AS bytes FROM ({numbered}) WHERE value + n = 30001");
    assert_eq!(node.query(&sql).await, "bytes\n210000000\n");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn scan_memory_is_accounted_and_released() {
    let node = TestNode::start_with(|o| o.memory_bytes = 2 << 20).await;
    let lines: Vec<String> = (0..150_000)
        .map(|i| format!("phone,device_id=p{} v={i} {i}", i % 50))
        .collect();
    node.write(&lines.join("\n")).await;
    for _ in 0..3 {
        let e = node
            .try_query("SELECT * FROM phone", RunOptions::unrestricted())
            .await
            .unwrap_err();
        assert!(matches!(e, Error::MemoryLimitExceeded { .. }), "{e:?}");
        assert_eq!(
            node.query("SELECT v FROM phone WHERE device_id = 'p7' ORDER BY time DESC LIMIT 1")
                .await,
            "v\n149957.0\n"
        );
    }
    assert!(
        node.query("SELECT * FROM phone WHERE time < '1970-01-01T00:00:00.000000001Z'")
            .await
            .lines()
            .count()
            == 2
    );
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn function_output_size_is_limited() {
    let node = TestNode::start().await;
    node.write("phone,device_id=p1 v=3,n=2000000000i,note=\"ab\" 1000")
        .await;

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
        "SELECT length(regexp_replace(repeat(note, 100000), 'b', repeat('c', 100000), 'g')) FROM \
         phone",
        "WITH a AS (SELECT repeat(note, 30000000) AS x FROM phone), b AS (SELECT concat(x, x, x, \
         x) AS x FROM a) SELECT length(concat(x, x, x)) FROM b",
        "WITH a AS (SELECT repeat(note, 30000000) AS x FROM phone), b AS (SELECT x || x || x || \
         x AS x FROM a) SELECT length(x || x || x) FROM b",
        "SELECT length(concat_ws(repeat(note, 30000000), v, v, v, v, v, v, v, v, v, v)) FROM phone",
        "SELECT length(overlay(x PLACING repeat(x, 9) FROM 1)) FROM (SELECT repeat(note, \
         30000000) AS x FROM phone)",
        "SELECT length(to_char(time, repeat(note, 60000))) FROM phone, generate_series(1, 500)",
        "SELECT length(array_to_string(array_agg(value), repeat('x', 10000))) FROM \
         generate_series(1, 100000)",
        "SELECT string_agg(repeat('x', 1000000), ',') FROM generate_series(1, 5000)",
    ] {
        let e = node
            .try_query(sql, RunOptions::unrestricted())
            .await
            .unwrap_err();
        assert!(
            matches!(e, Error::MemoryLimitExceeded { .. }),
            "{sql}: {e:?}"
        );
    }

    // The size doubles with each CTE.
    for doubling in [
        "array_concat(x, x)",
        "list_cat(x, x)",
        "x || x",
        "make_array(x, x)",
    ] {
        let ctes: Vec<String> = (1..23)
            .map(|i| format!("c{i} AS (SELECT {doubling} AS x FROM c{})", i - 1))
            .collect();
        let eight = ["value"; 8].join(", ");
        let sql = format!(
            "WITH c0 AS (SELECT [{eight}] AS x FROM generate_series(1, 1)), {} SELECT \
             cardinality(x) FROM c22",
            ctes.join(", ")
        );
        let e = node
            .try_query(&sql, RunOptions::unrestricted())
            .await
            .unwrap_err();
        assert!(
            matches!(e, Error::MemoryLimitExceeded { .. }),
            "{sql}: {e:?}"
        );
    }

    for sql in [
        "SELECT range(0, 400000000)",
        "SELECT generate_series(0, 400000000)",
        "SELECT array_repeat(1, 400000000)",
        "SELECT list_resize([1], 400000000)",
        "SELECT arrays_zip([1], [2])",
    ] {
        let e = node
            .try_query(sql, RunOptions::unrestricted())
            .await
            .unwrap_err();
        assert!(matches!(e, Error::Sql { .. }), "{sql}: {e:?}");
    }

    let replaced = "SELECT replace(note, 'b', 'cc') AS r, replace(note, '', '-') AS e, regexp_replace(note, \
         '(a|b)', '<\\1>', 'g') AS m, concat(note, 1, NULL) AS c, concat_ws('-', note, device_id) \
         AS w FROM phone";
    assert_eq!(
        node.query(replaced).await,
        "r,e,m,c,w\nacc,ab,<a><b>,ab1,ab-p1\n"
    );

    // The worst-case estimate is not used when the exact size can be computed.
    node.write(
        &(0..8_192)
            .map(|i| format!("long,device_id=p1 note=\"{}\" {i}", "x".repeat(400)))
            .collect::<Vec<_>>()
            .join("\n"),
    )
    .await;
    let commas = "SELECT sum(length(replace(note, ',', '12345678901234567890'))) AS n, \
         sum(length(concat(note, note, '!'))) AS m FROM long";
    assert_eq!(node.query(commas).await, "n,m\n3276800,6561792\n");

    let lists = "SELECT array_to_string([note, 'c'] || 'd', '-') AS a, note || device_id || 1 AS t, note \
         || NULL IS NULL AS n, array_to_string(array_replace([1, 2], 2, 3), ',') AS r FROM phone";
    assert_eq!(
        node.query(lists).await,
        "a,t,n,r\nab-c-d,abp11,true,\"1,3\"\n"
    );

    let devices = (0..20_000)
        .map(|i| format!("'p{i}'"))
        .collect::<Vec<_>>()
        .join(", ");
    assert_eq!(
        node.query(&format!(
            "SELECT count(*) AS n FROM phone WHERE device_id = ANY([{devices}])"
        ))
        .await,
        "n\n1\n"
    );

    let small =
        "SELECT repeat(note, 2) AS r, lpad(note, 4) AS l, rpad(note, 4, 'x') AS p FROM phone";
    assert_eq!(node.query(small).await, "r,l,p\nabab,\"  ab\",abxx\n");
    let less = "SELECT rpad(note, -1, note) AS r, lpad(note, -n, 'x') AS l, lpad('ab', -9) AS c, \
         levenshtein(note, 'b') AS d FROM phone";
    assert_eq!(node.query(less).await, "r,l,c,d\n\"\",\"\",\"\",1\n");

    let expensive = "SELECT levenshtein(repeat(note, 50000), repeat('b', 100000)) FROM phone";
    assert!(matches!(
        node.try_query(expensive, RunOptions::unrestricted()).await,
        Err(Error::Sql { .. })
    ));
    assert_eq!(
        node.query("SELECT count(*) AS n FROM generate_series(1, 9)")
            .await,
        "n\n9\n"
    );
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn global_regex_search_limits_string_length() {
    let node = TestNode::start().await;
    for call in [
        "regexp_count(x, 'b')",
        "regexp_instr(x, 'b', 1, 2)",
        "regexp_replace(x, 'b', '', 'g')",
    ] {
        let sql = format!(
            "SELECT {call} FROM (SELECT repeat(chr(96 + value), 300000) AS x FROM \
             generate_series(1, 1))"
        );
        let e = node
            .try_query(&sql, RunOptions::unrestricted())
            .await
            .unwrap_err();
        assert!(
            e.to_string()
                .contains("strings of up to 262144 bytes, got 300000"),
            "{sql}: {e:?}"
        );
    }
    let first = "SELECT regexp_instr(x, 'b') AS i, length(regexp_replace(x, 'a', '')) AS l \
                 FROM (SELECT repeat(chr(96 + value), 300000) AS x FROM generate_series(1, 1))";
    assert_eq!(node.query(first).await, "i,l\n0,299999\n");
    // One batch that is evaluated in several chunks.
    let digits = r"SELECT count(*) AS n FROM generate_series(1, 300) WHERE regexp_count(repeat('-', 10000) || value, '\d') = length(value::VARCHAR)";
    assert_eq!(node.query(digits).await, "n\n300\n");
    node.cluster.shutdown().await;
}

/// Returns the peak RSS of the process in bytes, or zero if it is unavailable.
fn peak_rss() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .unwrap_or("0 kB");
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

/// Without batch limits, each of these queries would build a batch of two gigabytes or more.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures the memory of the whole process; ./check --full runs it alone"]
async fn repeating_a_large_value_uses_little_memory() {
    let node = TestNode::start().await;
    node.write("phone,device_id=p1 v=1 1\nphone,device_id=p2 v=2 2")
        .await;

    let list =
        "SELECT 1 AS k, array_agg(value) AS x, max(value) AS m FROM generate_series(1, 50000)";
    let text = "SELECT string_agg('0123456789', '') AS x FROM generate_series(1, 40000)";
    let shared = format!("SELECT arrow_cast(x, 'Utf8View') AS x FROM ({text})");
    let series = "generate_series(1, 5000)";
    let long = "x".repeat(400_000);
    let first_long = format!(
        "(SELECT value, repeat('x', CASE WHEN value = 1 THEN 400000 ELSE 1 END) AS s FROM {series})"
    );

    node.write(
        &(0..1_500)
            .map(|i| format!("long,device_id=p1 note=\"{}\" {i}\n", "x".repeat(1_000)))
            .collect::<String>(),
    )
    .await;

    let joined = |order: &str| {
        format!(
            "SELECT max(length(x)) AS n FROM (SELECT string_agg(note, ',') OVER ({order}) AS x \
             FROM long)"
        )
    };
    let options = || RunOptions {
        timeout: Some(Duration::from_secs(600)),
        ..RunOptions::unrestricted()
    };

    for (sql, expected) in [
        (
            format!("SELECT sum(cardinality(x)) AS n FROM ({list}) CROSS JOIN {series}"),
            "250000000",
        ),
        (
            format!(
                "SELECT sum(cardinality(x)) AS n FROM ({list}) a JOIN {series} b ON b.value < a.m"
            ),
            "250000000",
        ),
        (
            format!(
                "SELECT sum(cardinality(x)) AS n FROM ({list}) a JOIN (SELECT 1 AS k, value FROM \
                 {series}) b ON a.k = b.k"
            ),
            "250000000",
        ),
        (
            format!("SELECT sum(length(x)) AS n FROM ({text}) CROSS JOIN {series}"),
            "2000000000",
        ),
        (
            format!(
                "SELECT sum(cardinality(x)) AS n FROM (SELECT (SELECT x FROM ({list})) AS x, \
                 value FROM {series})"
            ),
            "250000000",
        ),
        (joined("ORDER BY time"), "1501499"),
        (
            format!(
                "SELECT max(length(x)) AS n FROM (SELECT nth_value(x, 1) AS x FROM ({shared}), \
                 {series} GROUP BY value % 2)"
            ),
            "400000",
        ),
        (
            format!(
                "SELECT sum(length(x)) AS n FROM (SELECT lag(chr(65 + value % 2), 9999, \
                 '{long}') OVER (ORDER BY value) AS x FROM {series})"
            ),
            "2000000000",
        ),
        (
            format!(
                "SELECT sum(octet_length(x)) AS n FROM (SELECT first_value(s) OVER (ORDER BY \
                 value) AS x FROM {first_long})"
            ),
            "2000000000",
        ),
        (
            "SELECT sum(cardinality(x)) AS n FROM (SELECT array_agg(value) OVER () AS x FROM \
             generate_series(1, 20000))"
                .to_owned(),
            "400000000",
        ),
        (joined(""), "1501499"),
        (joined("ORDER BY device_id"), "1501499"),
        (
            format!(
                "SELECT sum(length(x)) AS n FROM (SELECT lead(chr(65 + value % 2), 9999, \
                 '{long}') OVER (ORDER BY value) AS x FROM {series})"
            ),
            "2000000000",
        ),
        (
            "SELECT max(length(x)) AS n FROM (SELECT max(repeat('x', CASE WHEN value = 1 THEN \
             10000 ELSE 1 END)) OVER () AS x FROM generate_series(1, 300000))"
                .to_owned(),
            "10000",
        ),
    ] {
        let result = node.try_query(&sql, options()).await;
        assert_eq!(
            result.unwrap_or_else(|e| panic!("{sql}: {e:?}")),
            format!("n\n{expected}\n"),
            "{sql}"
        );
        assert!(peak_rss() < 3 << 29, "{sql}: {} bytes", peak_rss());
    }

    // `UNNEST` of one list emits all its output in one batch.
    let sql = format!("SELECT sum(cardinality(x)) FROM (SELECT x, unnest(x) AS v FROM ({list}))");
    let e = node.try_query(&sql, options()).await.unwrap_err();
    assert!(matches!(e, Error::MemoryLimitExceeded { .. }), "{e:?}");
    assert!(peak_rss() < 3 << 29, "{} bytes", peak_rss());

    // Values of ordinary size are unaffected.
    for (sql, expected) in [
        (
            "SELECT device_id, cardinality(x) AS n FROM phone, (SELECT array_agg(v) AS x FROM \
             phone) ORDER BY device_id",
            "device_id,n\np1,2\np2,2\n",
        ),
        (
            "SELECT v, unnest(x) AS u FROM (SELECT v, [v, 3] AS x FROM phone) ORDER BY v, u",
            "v,u\n1.0,1.0\n1.0,3.0\n2.0,2.0\n2.0,3.0\n",
        ),
        (
            "WITH RECURSIVE way AS (SELECT 1 AS n, 'a' AS s UNION ALL SELECT n + 1, s || 'b' \
             FROM way JOIN phone ON n = v) SELECT n, s FROM way ORDER BY n",
            "n,s\n1,a\n2,ab\n3,abb\n",
        ),
        (
            "SELECT v, cardinality(array_agg(v) OVER ()) AS n FROM phone ORDER BY v",
            "v,n\n1.0,2\n2.0,2\n",
        ),
        (
            "SELECT v, array_agg(v) OVER (ORDER BY time) AS x FROM phone ORDER BY v",
            "v,x\n1.0,[1.0]\n2.0,\"[1.0, 2.0]\"\n",
        ),
    ] {
        assert_eq!(node.query(sql).await, expected, "{sql}");
    }

    node.cluster.shutdown().await;
}

/// One copy of the longest string per row would take 800 MB.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn one_long_string_does_not_inflate_window_memory() {
    let node = TestNode::start_with(|o| o.memory_bytes = 64 << 20).await;
    let strings = "(SELECT value, repeat('x', CASE WHEN value = 7 THEN 40000 ELSE 2 END)::text AS s FROM \
         generate_series(1, 20000))";
    for (function, bytes) in [
        ("first_value(s) OVER ()", 40_000),
        ("lag(s) IGNORE NULLS OVER (ORDER BY value)", 79_996),
    ] {
        let sql = format!(
            "SELECT sum(octet_length(x)) AS n FROM (SELECT {function} AS x FROM {strings})"
        );
        assert_eq!(
            node.query(&sql).await,
            format!("n\n{bytes}\n"),
            "{function}"
        );
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn array_agg_over_a_window_stays_within_the_memory_limit() {
    let node = TestNode::start_with(|o| o.memory_bytes = 128 << 20).await;
    let few = "SELECT array_agg(DISTINCT value % 5) OVER (ORDER BY value / 20000) AS x FROM \
         generate_series(1, 40000)";
    assert_eq!(
        node.query(&format!("SELECT max(cardinality(x)) AS n FROM ({few})"))
            .await,
        "n\n5\n"
    );
    // The results of each of the two windows take more than half of the memory.
    let running =
        "SELECT array_agg(value) OVER (ORDER BY value / 1000) AS x FROM generate_series(0, 3999)";
    let first = format!("SELECT max(cardinality(x)) AS n FROM ({running})");
    let then = format!(
        "SELECT n, array_agg(value) OVER () AS y FROM ({first}) CROSS JOIN generate_series(1, 3600)"
    );
    // `ANALYZE` keeps all operators alive until the end.
    let sql = format!("EXPLAIN ANALYZE SELECT max(n + cardinality(y)) FROM ({then})");
    let plan = node.try_query(&sql, RunOptions::unrestricted()).await;
    assert!(plan.is_ok(), "{plan:?}");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn slow_reader_holds_no_thread() {
    let node = TestNode::start_with(|o| o.max_concurrent = 200).await;
    let lines: Vec<String> = (0..50_000)
        .map(|i| format!("phone,device_id=p{} v={i} {i}", i % 50))
        .collect();
    node.write(&lines.join("\n")).await;
    let mut unread = Vec::new();
    for _ in 0..100 {
        let mut result = node
            .engine
            .run("default", "SELECT * FROM phone", RunOptions::unrestricted())
            .await
            .unwrap();
        let first = result.next().await.unwrap().unwrap().num_rows();
        unread.push((first, result));
    }
    assert_eq!(
        node.query("SELECT count(*) AS n FROM phone").await,
        "n\n50000\n"
    );
    for (first, result) in unread {
        let rest: usize = result
            .collect()
            .await
            .unwrap()
            .iter()
            .map(|b| b.num_rows())
            .sum();
        assert_eq!(first + rest, 50_000);
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn single_timestamp_scan_retains_only_its_own_strings() {
    let node = TestNode::start_with(|options| options.memory_bytes = 32 << 20).await;
    let text = |n: u128| {
        format!(
            "{:032x}",
            n.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)
        )
    };
    let line = |n: u128| format!("t,device_id=d{} s=\"{}\" {}\n", n / 100, text(n), n % 100);
    node.write(&(0..60_000).map(line).collect::<String>()).await;
    let largest = (0..600)
        .map(|device| text(device * 100 + 50))
        .max()
        .unwrap();
    for maintenance in ["FLUSH", "COMPACT"] {
        node.query(maintenance).await;
        let csv = node
            .query("SELECT max(s) AS s FROM t WHERE time = '1970-01-01T00:00:00.000000050Z'")
            .await;
        assert_eq!(csv, format!("s\n{largest}\n"), "after {maintenance}");
    }
    node.cluster.shutdown().await;
}
