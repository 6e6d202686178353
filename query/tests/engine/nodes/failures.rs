//! Queries under node loss, unreadable shards and cancellation. A query must return either all rows
//! or an error that names what is missing, and must leave no work running.

use super::*;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn partially_executed_command_is_not_retried() {
    let mut test_cluster =
        TestCluster::start(&["storage", "storage", "storage", "query"], 3, 1).await;
    test_cluster.node(3).write(&phones()).await;

    test_cluster
        .kill(
            test_cluster.index_of(
                test_cluster
                    .node(3)
                    .cluster
                    .router()
                    .find_leader(ShardId(1))
                    .await
                    .unwrap(),
            ),
        )
        .await;

    let options = RunOptions {
        timeout: Some(Duration::from_secs(30)),
        ..RunOptions::unrestricted()
    };
    let e = test_cluster
        .node(3)
        .try_query("FLUSH", options)
        .await
        .unwrap_err();
    assert!(
        e.kind() == model::ErrorKind::Unavailable || matches!(e, Error::DeadlineExceeded { .. }),
        "{e:?}"
    );
    assert_eq!(
        metric_value(test_cluster.node(3), "alluvium_query_retries_total"),
        0
    );

    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn lost_leader_causes_a_retry_and_loses_no_rows() {
    let mut test_cluster =
        TestCluster::start(&["storage", "storage", "storage", "query"], 3, 3).await;
    populate(test_cluster.node(3)).await;
    let sql = "SELECT os, count(*) AS n, sum(steps) AS s FROM phone GROUP BY os ORDER BY os";
    let expected = test_cluster.node(3).query(sql).await;

    let leader = test_cluster
        .node(3)
        .cluster
        .router()
        .find_leader(ShardId(0))
        .await
        .unwrap();
    test_cluster.kill(test_cluster.index_of(leader)).await;

    let result = test_cluster
        .node(3)
        .try_query(sql, RunOptions::unrestricted())
        .await
        .unwrap();
    assert!(
        metric_value(test_cluster.node(3), "alluvium_query_retries_total") > 0,
        "the first attempt should go to the killed leader"
    );
    assert_eq!(result, expected);

    let stale = RunOptions {
        consistency: Consistency::Stale,
        ..RunOptions::unrestricted()
    };
    assert_eq!(
        test_cluster.node(3).try_query(sql, stale).await.unwrap(),
        expected
    );
    test_cluster.shutdown().await;
}

/// A query takes the shard map and placement before it resolves its tables. One that reads
/// `system.rejected_lines` can be blocked at that point.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn query_with_a_stale_shard_map_is_retried_and_loses_no_rows() {
    let test_cluster =
        TestCluster::start(&["storage", "storage", "storage", "query", "query"], 4, 1).await;
    populate(test_cluster.node(3)).await;

    let blocking_predicate = "(SELECT count(*) FROM system.rejected_lines) = 1";
    let all_devices_sql = format!(
        "SELECT os, count(*) AS n, sum(steps) AS s FROM phone WHERE {blocking_predicate} GROUP \
         BY os ORDER BY os"
    );
    let one_device_sql = format!(
        "SELECT count(*) AS n, sum(steps) AS s FROM phone WHERE device_id = 'p0' AND \
         {blocking_predicate}"
    );
    let queries = [
        (0, &all_devices_sql),
        (3, &all_devices_sql),
        (4, &one_device_sql),
    ];

    let run_all = || {
        futures::future::join_all(
            queries
                .iter()
                .map(|(i, sql)| test_cluster.node(*i).query(sql)),
        )
    };
    let retry_counts =
        || queries.map(|(i, _)| metric_value(test_cluster.node(i), "alluvium_query_retries_total"));

    let cluster = &test_cluster.node(3).cluster;
    let database = cluster.catalog().database("default").unwrap().id;
    for is_split in [true, false] {
        // After this round, every coordinator knows the leaders.
        let expected = run_all().await;
        let before = retry_counts();
        let shard = cluster
            .shard_map()
            .range_of(routing_hash_of_tag(database, "p0"))
            .shard;

        let senders = queries.map(|(i, _)| {
            let (sender, receiver) = std::sync::mpsc::sync_channel::<()>(0);
            *test_cluster.node(i).blocker.lock() = Some(receiver);
            sender
        });

        let reconfigure = async {
            let are_blocked = || async {
                queries
                    .iter()
                    .all(|(i, _)| test_cluster.node(*i).blocker.lock().is_none())
            };
            test_cluster
                .wait_until("all queries have taken their shard map", are_blocked)
                .await;

            if is_split {
                let new = cluster
                    .placement_service()
                    .split_shard(shard, None)
                    .await
                    .unwrap();
                test_cluster
                    .wait_until("the shard is split", || async {
                        cluster.metadata().shards().contains(&new)
                    })
                    .await;
            } else {
                let from = cluster.metadata().replicas(shard)[0];
                let to = (0..3)
                    .map(|i| test_cluster.node(i).cluster.node_id())
                    .find(|node| *node != from)
                    .unwrap();
                cluster
                    .placement_service()
                    .set_placement(shard, vec![from], vec![to])
                    .await
                    .unwrap();
                let old = &test_cluster.node(test_cluster.index_of(from)).cluster;
                test_cluster
                    .wait_until("the shard has moved", || async {
                        old.router().read_stale(shard).is_err()
                    })
                    .await;
            }

            drop(senders);
        };

        let (results, ()) = futures::join!(run_all(), reconfigure);
        assert_eq!(results, expected, "split: {is_split}");
        let after = retry_counts();
        assert!(
            before
                .iter()
                .zip(after)
                .all(|(before, after)| *before < after),
            "split: {is_split}, {before:?}, {after:?}"
        );
    }

    test_cluster.shutdown().await;
}

/// Such a statement is forwarded as text, without planning and without using a query thread.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn forwarded_statement_times_out_and_retries_like_any_other() {
    let mut test_cluster =
        TestCluster::start(&["storage", "storage", "storage", "query"], 1, 3).await;
    populate(test_cluster.node(3)).await;

    let names = ["a", "b", "c", "d", "e", "f", "g"];
    let join_all = |render: fn(&str) -> String, separator: &str| names.map(render).join(separator);
    let one_device_sql = join_all(|name| format!("{name}.device_id = 'p1'"), " AND ");
    let sum = join_all(|name| format!("{name}.celsius"), " + ");
    let endless = format!(
        "SELECT count(*) FROM {} WHERE {one_device_sql} AND sin({sum}) > 2",
        join_all(|name| format!("phone {name}"), ", ")
    );

    for attempt in 0..3 {
        let options = RunOptions {
            timeout: Some(Duration::from_millis(500)),
            ..RunOptions::unrestricted()
        };
        let outcome = test_cluster.node(3).try_query(&endless, options).await;
        assert!(
            matches!(
                outcome,
                Err(Error::DeadlineExceeded { .. } | Error::RemoteCancelled { .. })
            ),
            "{attempt}: {outcome:?}"
        );
    }

    let device_sql = |device: i64| {
        format!("SELECT count(*) AS n, sum(steps) AS s FROM phone WHERE device_id = 'p{device}'")
    };
    let mut expected = Vec::new();
    for device in 0..4 {
        expected.push(test_cluster.node(3).query(&device_sql(device)).await);
    }

    let leader = test_cluster
        .node(3)
        .cluster
        .router()
        .find_leader(ShardId(0))
        .await
        .unwrap();
    test_cluster.kill(test_cluster.index_of(leader)).await;

    for device in 0..4 {
        assert_eq!(
            test_cluster.node(3).query(&device_sql(device)).await,
            expected[device as usize]
        );
    }
    assert!(
        metric_value(test_cluster.node(3), "alluvium_query_retries_total") > 0,
        "the first attempt should go to the killed leader"
    );
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn node_loss_after_the_first_row_fails_the_result_stream() {
    let mut test_cluster =
        TestCluster::start(&["storage", "storage", "storage", "query"], 3, 1).await;
    test_cluster
        .node(3)
        .write(
            &(0..3_000)
                .map(|i| format!("phone,device_id=p1 v={i} {i}\n"))
                .collect::<String>(),
        )
        .await;

    let pairs = "SELECT a.v, b.v AS w FROM phone a, phone b WHERE a.device_id = 'p1' AND b.device_id = \
         'p1'";
    let cluster = test_cluster.node(3).cluster.clone();
    let database = cluster.catalog().database("default").unwrap().id;
    let shard = cluster
        .shard_map()
        .range_of(routing_hash_of_tag(database, "p1"))
        .shard;
    let victim = test_cluster.index_of(cluster.router().find_leader(shard).await.unwrap());

    let mut result = test_cluster
        .node(3)
        .engine
        .run("default", pairs, RunOptions::unrestricted())
        .await
        .unwrap();
    let mut rows = result.next().await.unwrap().unwrap().num_rows();

    test_cluster.kill(victim).await;
    let e = loop {
        match result.next().await {
            Some(Ok(batch)) => rows += batch.num_rows(),
            Some(Err(e)) => break e,
            None => panic!("the result ended without an error after {rows} of 9000000 rows"),
        }
    };
    assert_eq!(e.kind(), model::ErrorKind::Unavailable, "{e:?}");
    assert!(result.next().await.is_none());

    drop(result);
    drop(cluster);
    test_cluster.shutdown().await;
}

/// Result streams share connections with all other traffic between two nodes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unread_results_block_neither_writes_nor_other_queries() {
    const STABLE_POLLS: usize = 10;
    let test_cluster = TestCluster::start(&["storage", "query"], 1, 1).await;
    let coordinator = test_cluster.node(1);
    coordinator
        .write(
            &(0..3_000)
                .map(|i| format!("phone,device_id=p1 v={i} {i}\n"))
                .collect::<String>(),
        )
        .await;

    // The result is 72 MB of incompressible data. Without optimizations the coordinator plans every
    // query. With them it plans only the first and forwards the rest.
    let large = "SELECT sin(a.v * 3000 + b.v) AS s FROM phone a, phone b";
    let mut unread = Vec::new();
    for _ in 0..6 {
        for options in optimization_modes() {
            unread.push(
                coordinator
                    .engine
                    .run("default", large, options)
                    .await
                    .unwrap(),
            );
        }
    }

    let samples = RefCell::new(Vec::new());
    let is_stalled = || async {
        let rows = test_cluster
            .node(0)
            .query("SELECT sum(rows) AS rows FROM system.queries WHERE state = 'running'")
            .await;
        let mut samples = samples.borrow_mut();
        samples.push(rows);
        samples.len() > STABLE_POLLS
            && samples[samples.len() - STABLE_POLLS..]
                .windows(2)
                .all(|pair| pair[0] == pair[1])
    };
    test_cluster
        .wait_until("the buffers of the unread results are full", is_stalled)
        .await;

    coordinator.write("phone,device_id=p1 v=1 3000").await;
    for _ in 0..2 {
        for options in optimization_modes() {
            let count = coordinator
                .try_query(
                    "SELECT count(*) AS n FROM phone WHERE device_id = 'p1'",
                    options,
                )
                .await;
            assert_eq!(count.unwrap(), "n\n3001\n");
        }
    }

    drop(unread);
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unavailable_shard_is_reported_and_never_silently_omitted() {
    let mut test_cluster =
        TestCluster::start(&["storage", "storage", "storage", "query"], 3, 1).await;
    test_cluster.node(3).write(&phones()).await;

    // The metadata group has three voters, so it survives the loss of any one node.
    let victim = test_cluster.index_of(
        test_cluster
            .node(3)
            .cluster
            .router()
            .find_leader(ShardId(1))
            .await
            .unwrap(),
    );
    let shards = test_cluster.shards_led_by(victim).await;
    test_cluster.kill(victim).await;

    let sql = "SELECT count(*) AS n FROM phone";
    for options in optimization_modes() {
        let e = test_cluster
            .node(3)
            .try_query(sql, options)
            .await
            .unwrap_err();
        assert_eq!(e.kind(), model::ErrorKind::Unavailable, "{e:?}");
        assert!(
            shards
                .iter()
                .any(|shard| e.to_string().contains(&shard.to_string())),
            "{e}: {shards:?}"
        );
    }

    let allow = RunOptions {
        partial: PartialResults::Allow,
        ..RunOptions::unrestricted()
    };
    let mut result = test_cluster
        .node(3)
        .engine
        .run("default", sql, allow)
        .await
        .unwrap();
    while let Some(batch) = result.next().await {
        batch.unwrap();
    }
    assert_eq!(result.summary().missing_shards, shards);
    test_cluster.shutdown().await;
}

/// The coordinator has no replicas and receives only queries that allow partial results.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn omitted_shard_is_included_again_once_it_has_a_new_leader() {
    let mut test_cluster =
        TestCluster::start(&["storage", "storage", "storage", "query"], 3, 3).await;
    test_cluster.node(3).write(&phones()).await;

    let allow = RunOptions {
        partial: PartialResults::Allow,
        ..RunOptions::unrestricted()
    };
    let is_complete = async |test_cluster: &TestCluster| {
        test_cluster
            .node(3)
            .try_query("SELECT count(*) AS n FROM phone", allow.clone())
            .await
            .is_ok_and(|result| result == "n\n600\n")
    };

    let first = test_cluster.index_of(
        test_cluster
            .node(3)
            .cluster
            .router()
            .find_leader(ShardId(0))
            .await
            .unwrap(),
    );
    test_cluster.node(first).cluster.transfer_leadership().await;
    test_cluster
        .wait_until("the result is complete after a leadership transfer", || {
            is_complete(&test_cluster)
        })
        .await;

    let second = test_cluster.index_of(
        test_cluster
            .node(3)
            .cluster
            .router()
            .find_leader(ShardId(0))
            .await
            .unwrap(),
    );
    test_cluster.kill(second).await;
    test_cluster
        .wait_until("the result is complete after the leader is killed", || {
            is_complete(&test_cluster)
        })
        .await;
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn one_replica_of_three_serves_stale_and_partial_queries() {
    let mut test_cluster =
        TestCluster::start(&["storage", "storage", "storage", "query"], 3, 3).await;
    test_cluster.node(3).write(&phones()).await;

    let sql = "SELECT count(*) AS n FROM phone";
    let stale = RunOptions {
        consistency: Consistency::Stale,
        ..RunOptions::unrestricted()
    };
    test_cluster
        .wait_until("the surviving replica has all rows", || async {
            test_cluster
                .node(0)
                .try_query(sql, stale.clone())
                .await
                .is_ok_and(|n| n == "n\n600\n")
        })
        .await;

    // Only leaders can satisfy a lag of zero.
    let new = RunOptions {
        max_lag: Some(Duration::ZERO),
        ..stale.clone()
    };
    for i in [3, 0] {
        test_cluster
            .wait_until("the leaders have confirmed their leadership", || async {
                test_cluster
                    .node(i)
                    .try_query(sql, new.clone())
                    .await
                    .is_ok_and(|n| n == "n\n600\n")
            })
            .await;
    }

    test_cluster.kill(1).await;
    test_cluster.kill(2).await;
    for i in [3, 0] {
        assert_eq!(
            test_cluster
                .node(i)
                .try_query(sql, stale.clone())
                .await
                .unwrap(),
            "n\n600\n",
            "node {i}"
        );

        let too_old = || async {
            let e = test_cluster
                .node(i)
                .try_query(
                    sql,
                    RunOptions {
                        max_lag: Some(Duration::from_millis(1)),
                        ..stale.clone()
                    },
                )
                .await
                .err()?;
            (e.kind() == model::ErrorKind::Unavailable
                && e.to_string().contains("more than max_lag=0.001s allows"))
            .then_some(())
        };
        test_cluster
            .wait_until("the surviving replica reports that it is stale", || async {
                too_old().await.is_some()
            })
            .await;

        // Without a quorum, no replica can confirm that its rows are current.
        let allow = RunOptions {
            partial: PartialResults::Allow,
            ..RunOptions::unrestricted()
        };
        let mut result = test_cluster
            .node(i)
            .engine
            .run("default", sql, allow)
            .await
            .unwrap_or_else(|e| panic!("node {i}: {e:?}"));
        while let Some(batch) = result.next().await {
            batch.unwrap();
        }
        assert_eq!(result.summary().missing_shards.len(), 3, "node {i}");
    }

    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn shards_without_a_quorum_are_omitted_if_partial_is_allowed() {
    let mut test_cluster =
        TestCluster::start(&["storage", "storage", "storage", "query"], 3, 3).await;
    test_cluster.node(3).write(&phones()).await;

    let leader = test_cluster
        .node(3)
        .cluster
        .router()
        .find_leader(ShardId(0))
        .await
        .unwrap();
    let survivor = test_cluster.index_of(leader);
    for i in (0..3).filter(|i| *i != survivor) {
        test_cluster.kill(i).await;
    }

    let allow = RunOptions {
        partial: PartialResults::Allow,
        ..RunOptions::unrestricted()
    };
    let mut result = test_cluster
        .node(3)
        .engine
        .run("default", "SELECT count(*) AS n FROM phone", allow)
        .await
        .unwrap();
    while let Some(batch) = result.next().await {
        assert_eq!(
            format!("{:?}", batch.unwrap().column(0))
                .matches('0')
                .count(),
            1
        );
    }

    assert_eq!(
        result.summary().missing_shards,
        test_cluster.node(3).cluster.metadata().shards()
    );
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn cancelled_query_stops_on_all_nodes() {
    let test_cluster = Arc::new(
        TestCluster::start_with(&["storage", "storage", "query"], 4, 1, |o| o.threads = 1).await,
    );
    populate(test_cluster.node(2)).await;

    let busy = "SELECT count(*) FROM phone a JOIN phone b ON a.steps + b.steps < 0 JOIN phone c ON \
         b.steps + c.steps + a.steps < 0 JOIN phone d ON sin(a.celsius + b.celsius) > c.celsius + \
         d.celsius + 1e9";
    let endless = "SELECT count(*) FROM (SELECT a.celsius AS x FROM phone a, phone b, phone c) WHERE \
         sin(x) > 2";

    for sql in [busy, endless] {
        let started = Instant::now();
        let options = RunOptions {
            timeout: Some(Duration::from_millis(700)),
            ..RunOptions::unrestricted()
        };
        let outcome = test_cluster.node(2).try_query(sql, options).await;
        if outcome.is_ok() {
            continue;
        }

        assert!(
            matches!(
                outcome,
                Err(Error::DeadlineExceeded { .. } | Error::RemoteCancelled { .. })
            ),
            "{outcome:?}"
        );
        assert!(
            started.elapsed() < Duration::from_secs(20),
            "{:?}",
            started.elapsed()
        );
        assert_query_threads_are_free(&test_cluster).await;
    }

    let query_task = tokio::spawn({
        let test_cluster = test_cluster.clone();
        async move {
            test_cluster
                .node(2)
                .try_query(endless, RunOptions::unrestricted())
                .await
        }
    });

    let running = "SELECT query_id FROM system.queries WHERE state = 'running' AND sql LIKE '%sin(x)%' AND \
         sql NOT LIKE '%system%'";
    let started = Instant::now();
    let id = loop {
        match test_cluster
            .node(0)
            .query(running)
            .await
            .trim_start_matches("query_id\n")
            .trim()
        {
            "" => assert!(started.elapsed() < Duration::from_secs(20)),
            id => break id.to_owned(),
        }
    };

    test_cluster
        .node(0)
        .query(&format!("KILL QUERY {id}"))
        .await;
    assert!(matches!(
        query_task.await.unwrap(),
        Err(Error::Killed { .. })
    ));
    assert_query_threads_are_free(&test_cluster).await;
    Arc::into_inner(test_cluster).unwrap().shutdown().await;
}

/// Processing all batches would take minutes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn query_with_slow_batches_stops_after_the_current_batch() {
    let test_cluster =
        TestCluster::start_with(&["storage", "storage", "query"], 2, 1, |o| o.threads = 1).await;
    populate(test_cluster.node(2)).await;
    let lines: Vec<String> = (0..6_000)
        .map(|i| format!("car,device_id={} km={i}i {i}", i % 10))
        .collect();
    test_cluster.node(2).write(&lines.join("\n")).await;
    // Such a large constant limits each batch to a few rows. Each row has its own argument, so no
    // result can be reused.
    let slow = format!(
        "SELECT max(levenshtein(CAST(km AS VARCHAR), '{}')) AS most FROM car",
        "x".repeat(900_000)
    );
    let options = RunOptions {
        timeout: Some(Duration::from_secs(2)),
        ..RunOptions::unrestricted()
    };
    let outcome = test_cluster.node(2).try_query(&slow, options).await;
    assert!(
        matches!(
            outcome,
            Err(Error::DeadlineExceeded { .. } | Error::RemoteCancelled { .. })
        ),
        "{outcome:?}"
    );
    assert_query_threads_are_free(&test_cluster).await;
    test_cluster.shutdown().await;
}

/// Asserts that every node responds to a query, which shows that its single query thread is free.
async fn assert_query_threads_are_free(test_cluster: &TestCluster) {
    for node in test_cluster.running_nodes() {
        let started = Instant::now();
        assert_eq!(
            node.query("SELECT count(*) AS n FROM watch").await,
            "n\n160\n"
        );
        assert!(
            started.elapsed() < Duration::from_secs(20),
            "{:?}",
            started.elapsed()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn busy_node_still_lists_and_kills_its_queries() {
    let test_cluster = Arc::new(
        TestCluster::start_with(&["storage", "query"], 1, 1, |options| options.threads = 1).await,
    );

    let (sender, receiver) = std::sync::mpsc::sync_channel(0);
    *test_cluster.node(1).blocker.lock() = Some(receiver);
    let query_task = tokio::spawn({
        let test_cluster = test_cluster.clone();
        async move {
            test_cluster
                .node(1)
                .try_query(
                    "SELECT * FROM system.rejected_lines",
                    RunOptions::unrestricted(),
                )
                .await
        }
    });
    test_cluster
        .wait_until("the only query thread is blocked", || async {
            test_cluster.node(1).blocker.lock().is_none()
        })
        .await;

    let lookup_sql =
        "SELECT query_id FROM system.queries WHERE sql = 'SELECT * FROM system.rejected_lines'";
    let started = Instant::now();
    let id = loop {
        match test_cluster
            .node(0)
            .query(lookup_sql)
            .await
            .trim_start_matches("query_id\n")
            .trim()
        {
            "" => assert!(started.elapsed() < Duration::from_secs(20)),
            id => break id.to_owned(),
        }
    };

    assert_eq!(
        test_cluster
            .node(0)
            .query(&format!("KILL QUERY {id}"))
            .await,
        format!("result\nkilled query {id}\n")
    );
    assert!(matches!(
        query_task.await.unwrap(),
        Err(Error::Killed { .. })
    ));

    drop(sender);
    let state =
        "SELECT state FROM system.queries WHERE sql = 'SELECT * FROM system.rejected_lines'";
    test_cluster
        .wait_until("the query has ended", || async {
            test_cluster.node(0).query(state).await == "state\nkilled\n"
        })
        .await;
    Arc::into_inner(test_cluster).unwrap().shutdown().await;
}

/// Sends the coordinator's requests directly, because there is no other way to drop a connection
/// exactly between two scans.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn lost_remote_context_is_not_recreated() {
    let test_cluster = TestCluster::start(&["storage", "query"], 1, 1).await;
    let storage = test_cluster.node(0).cluster.node_id();

    let open_context = async |is_reopen: bool| {
        let mut request = http::Request::post("/query/v1/pin").header("alluvium-query", "run-1");
        let headers = [
            ("database", "default"),
            ("optimizations", "on"),
            ("consistency", "linearizable"),
            ("max-lag-ms", "60000"),
            ("timeout-ms", "60000"),
            ("batch-rows", "8192"),
            ("catalog", "0"),
            ("now", "0"),
        ];

        for (name, value) in headers
            .into_iter()
            .chain(is_reopen.then_some(("pinned-nodes", &*storage.0.to_string())))
        {
            request = request.header(format!("alluvium-query-{name}"), value);
        }
        let request = request.body(cluster::rpc::full_body("")).unwrap();

        test_cluster
            .node(1)
            .cluster
            .peers()
            .unwrap()
            .send(storage, cluster::rpc::ConnectionClass::Plans, request)
            .await
            .unwrap()
    };

    let context = open_context(false).await;
    assert!(context.status().is_success() && open_context(true).await.status().is_success());
    drop(context);
    test_cluster
        .wait_until("the remote context is reported as lost", || async {
            open_context(true).await.status() == http::StatusCode::SERVICE_UNAVAILABLE
        })
        .await;
    test_cluster.shutdown().await;
}

/// The other nodes may have created the object and acknowledged writes to it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn partitioned_node_does_not_report_names_as_missing() {
    let mut test_cluster = TestCluster::start(&["storage", "query"], 1, 1).await;
    test_cluster.node(1).write(&phones()).await;
    test_cluster.kill(0).await;

    let kind = async |database: &str, sql: &str, consistency| {
        let options = RunOptions {
            consistency,
            ..RunOptions::unrestricted()
        };
        test_cluster
            .node(1)
            .engine
            .run(database, sql, options)
            .await
            .err()
            .expect(sql)
            .kind()
    };

    let unknown = [
        ("default", "SELECT * FROM watch"),
        ("default", "SELECT * FROM latest(watch)"),
        ("default", "SELECT pulse FROM phone"),
        ("default", "SELECT phone.pulse FROM phone"),
        ("home", "SELECT * FROM phone"),
    ];
    let kinds = |consistency| {
        futures::future::join_all(unknown.map(|(database, sql)| kind(database, sql, consistency)))
    };

    let (strong, stale, syntax_error) = tokio::join!(
        kinds(Consistency::Linearizable),
        kinds(Consistency::Stale),
        kind("default", "SELECT FROM", Consistency::Linearizable)
    );
    assert_eq!(strong, [model::ErrorKind::Unavailable; 5]);
    assert_eq!(stale, [model::ErrorKind::InvalidRequest; 5]);
    assert_eq!(syntax_error, model::ErrorKind::InvalidRequest);
    test_cluster.shutdown().await;
}

/// A starting node rejects the plan, but is ready a moment later when its rows are requested.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn plan_rejected_by_a_peer_fails_without_waiting() {
    let test_cluster = TestCluster::start(&["storage", "storage", "query"], 2, 1).await;
    populate(test_cluster.node(2)).await;
    test_cluster.disable_path("/worker.WorkerService/CoordinatorChannel");
    let e = test_cluster
        .node(2)
        .try_query(
            "SELECT count(*) FROM phone JOIN watch USING (device_id)",
            RunOptions::unrestricted(),
        )
        .await
        .unwrap_err();
    assert!(
        e.to_string().contains("could not read shard")
            && e.to_string().contains("it responded with status 404"),
        "{e}"
    );
    test_cluster.shutdown().await;
}
