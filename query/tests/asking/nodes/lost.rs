//! Answers when nodes are lost, shards cannot be read, or nobody wants the answer any more: all rows, or an error that names what is
//! missing, and no work that goes on.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_is_done_in_part_is_not_begun_anew() {
    let mut fleet = Fleet::start(&["storage", "storage", "storage", "query"], 3, 1).await;
    fleet.node(3).write(&phones()).await;
    fleet.kill(fleet.place(fleet.node(3).cluster.find_leader(ShardId(1)).await.unwrap())).await;
    let options = RunOptions { timeout: Some(Duration::from_secs(30)), ..RunOptions::default() };
    let e = fleet.node(3).csv("FLUSH", options).await.unwrap_err();
    assert!(e.kind() == model::ErrorKind::TryAgain || matches!(e, Error::Deadline { .. }), "{e:?}");
    assert_eq!(figure(fleet.node(3), "alluvium_queries_begun_anew_total"), 0);
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_leader_costs_one_more_attempt_and_no_row() {
    let mut fleet = Fleet::start(&["storage", "storage", "storage", "query"], 3, 3).await;
    fill(fleet.node(3)).await;
    let sql = "SELECT os, count(*) AS n, sum(steps) AS s FROM phone GROUP BY os ORDER BY os";
    let expected = fleet.node(3).ask(sql).await;
    let led = fleet.node(3).cluster.find_leader(ShardId(0)).await.unwrap();
    fleet.kill(fleet.place(led)).await;
    let answer = fleet.node(3).csv(sql, RunOptions::default()).await.unwrap();
    assert!(figure(fleet.node(3), "alluvium_queries_begun_anew_total") > 0, "it was asked of the lost one first");
    assert_eq!(answer, expected);
    let stale = RunOptions { consistency: Consistency::Stale, ..RunOptions::default() };
    assert_eq!(fleet.node(3).csv(sql, stale).await.unwrap(), expected);
    fleet.end().await;
}

/// A question takes the shard map and the nodes of the shards, then names its tables: one that names `system.refused_lines` can be held
/// there.
#[tokio::test(flavor = "multi_thread")]
async fn a_question_that_knows_an_older_shard_map_than_the_shards_begins_anew_and_lacks_no_row() {
    let fleet = Fleet::start(&["storage", "storage", "storage", "query", "query"], 4, 1).await;
    fill(fleet.node(3)).await;
    let held = "(SELECT count(*) FROM system.refused_lines) = 1";
    let of_all = format!("SELECT os, count(*) AS n, sum(steps) AS s FROM phone WHERE {held} GROUP BY os ORDER BY os");
    let of_one = format!("SELECT count(*) AS n, sum(steps) AS s FROM phone WHERE device_id = 'p0' AND {held}");
    let questions = [(0, &of_all), (3, &of_all), (4, &of_one)];
    let ask = || futures::future::join_all(questions.iter().map(|(i, sql)| fleet.node(*i).ask(sql)));
    let begun_anew = || questions.map(|(i, _)| figure(fleet.node(i), "alluvium_queries_begun_anew_total"));

    let cluster = &fleet.node(3).cluster;
    let database = cluster.catalog().database("default").unwrap().id;
    for is_split in [true, false] {
        // From here on all that are asked know who leads.
        let (expected, before) = (ask().await, begun_anew());
        let shard = cluster.shard_map().range_of(routing_hash_of_tag(database, "p0")).shard;
        let busy = questions.map(|(i, _)| {
            let (busy, held) = std::sync::mpsc::sync_channel::<()>(0);
            *fleet.node(i).held.lock() = Some(held);
            busy
        });
        let changing = async {
            let are_held = || async { questions.iter().all(|(i, _)| fleet.node(*i).held.lock().is_none()) };
            fleet.until("all questions have their map", are_held).await;
            if is_split {
                let new = cluster.split(shard, None).await.unwrap();
                fleet.until("the shard is split", || async { cluster.shards().contains(&new) }).await;
            } else {
                let from = cluster.replicas(shard)[0];
                let to = (0..3).map(|i| fleet.node(i).cluster.node_id()).find(|node| *node != from).unwrap();
                cluster.place(shard, vec![from], vec![to]).await.unwrap();
                let old = &fleet.node(fleet.place(from)).cluster;
                fleet.until("the shard has moved", || async { old.read_stale(shard).is_err() }).await;
            }
            drop(busy);
        };
        let (answers, ()) = futures::join!(ask(), changing);
        assert_eq!(answers, expected, "split: {is_split}");
        let after = begun_anew();
        assert!(before.iter().zip(after).all(|(before, after)| *before < after), "split: {is_split}, {before:?}, {after:?}");
    }
    fleet.end().await;
}

/// It is passed on as it is, without a plan and without a thread for queries.
#[tokio::test(flavor = "multi_thread")]
async fn a_statement_of_a_known_form_ends_and_begins_anew_as_others_do() {
    let mut fleet = Fleet::start(&["storage", "storage", "storage", "query"], 1, 3).await;
    fill(fleet.node(3)).await;
    let names = ["a", "b", "c", "d", "e", "f", "g"];
    let all = |part: fn(&str) -> String, between: &str| names.map(part).join(between);
    let of_one = all(|name| format!("{name}.device_id = 'p1'"), " AND ");
    let sum = all(|name| format!("{name}.celsius"), " + ");
    let endless = format!("SELECT count(*) FROM {} WHERE {of_one} AND sin({sum}) > 2", all(|name| format!("phone {name}"), ", "));
    for attempt in 0..3 {
        let options = RunOptions { timeout: Some(Duration::from_millis(500)), ..RunOptions::default() };
        let ended = fleet.node(3).csv(&endless, options).await;
        assert!(matches!(ended, Err(Error::Deadline { .. } | Error::Ended { .. })), "{attempt}: {ended:?}");
    }
    let of = |device: i64| format!("SELECT count(*) AS n, sum(steps) AS s FROM phone WHERE device_id = 'p{device}'");
    let mut expected = Vec::new();
    for device in 0..4 {
        expected.push(fleet.node(3).ask(&of(device)).await);
    }
    let led = fleet.node(3).cluster.find_leader(ShardId(0)).await.unwrap();
    fleet.kill(fleet.place(led)).await;
    for device in 0..4 {
        assert_eq!(fleet.node(3).ask(&of(device)).await, expected[device as usize]);
    }
    assert!(figure(fleet.node(3), "alluvium_queries_begun_anew_total") > 0, "it was asked of the lost one first");
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_lost_after_the_first_row_ends_the_answer_with_an_error() {
    let mut fleet = Fleet::start(&["storage", "storage", "storage", "query"], 3, 1).await;
    fleet.node(3).write(&(0..3_000).map(|i| format!("phone,device_id=p1 v={i} {i}\n")).collect::<String>()).await;
    let pairs = "SELECT a.v, b.v AS w FROM phone a, phone b WHERE a.device_id = 'p1' AND b.device_id = 'p1'";
    let cluster = fleet.node(3).cluster.clone();
    let database = cluster.catalog().database("default").unwrap().id;
    let shard = cluster.shard_map().range_of(routing_hash_of_tag(database, "p1")).shard;
    let gone = fleet.place(cluster.find_leader(shard).await.unwrap());
    let mut answer = fleet.node(3).engine.run("default", pairs, RunOptions::default()).await.unwrap();
    let mut rows = answer.next().await.unwrap().unwrap().num_rows();
    fleet.kill(gone).await;
    let e = loop {
        match answer.next().await {
            Some(Ok(batch)) => rows += batch.num_rows(),
            Some(Err(e)) => break e,
            None => panic!("{rows} of 9000000 rows were taken for the whole answer"),
        }
    };
    assert_eq!(e.kind(), model::ErrorKind::TryAgain, "{e:?}");
    assert!(answer.next().await.is_none());
    drop(answer);
    drop(cluster);
    fleet.end().await;
}

/// They share connections with whatever else two nodes say to each other.
#[tokio::test(flavor = "multi_thread")]
async fn answers_that_nobody_reads_hold_up_neither_writes_nor_other_answers() {
    const STILL: usize = 10;
    let fleet = Fleet::start(&["storage", "query"], 1, 1).await;
    let asked = fleet.node(1);
    asked.write(&(0..3_000).map(|i| format!("phone,device_id=p1 v={i} {i}\n")).collect::<String>()).await;
    // 72 MB that cannot be compressed. Without quick ways each is planned by the node that is asked; with them only the first is, and
    // the others go another way.
    let large = "SELECT sin(a.v * 3000 + b.v) AS s FROM phone a, phone b";
    let mut unread = Vec::new();
    for _ in 0..6 {
        for options in ways() {
            unread.push(asked.engine.run("default", large, options).await.unwrap());
        }
    }
    let looks = RefCell::new(Vec::new());
    let is_still = || async {
        let rows = fleet.node(0).ask("SELECT sum(rows) AS rows FROM system.queries WHERE state = 'running'").await;
        let mut looks = looks.borrow_mut();
        looks.push(rows);
        looks.len() > STILL && looks[looks.len() - STILL..].windows(2).all(|pair| pair[0] == pair[1])
    };
    fleet.until("no more rows fit into what waits for a reader", is_still).await;
    asked.write("phone,device_id=p1 v=1 3000").await;
    for _ in 0..2 {
        for options in ways() {
            let count = asked.csv("SELECT count(*) AS n FROM phone WHERE device_id = 'p1'", options).await;
            assert_eq!(count.unwrap(), "n\n3001\n");
        }
    }
    drop(unread);
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_is_gone_is_named_or_left_out_as_asked_and_never_missed() {
    let mut fleet = Fleet::start(&["storage", "storage", "storage", "query"], 3, 1).await;
    fleet.node(3).write(&phones()).await;
    // The metadata group goes on without a node that only has shards; any will do here, of three.
    let gone = fleet.place(fleet.node(3).cluster.find_leader(ShardId(1)).await.unwrap());
    let shards = fleet.led_by(gone).await;
    fleet.kill(gone).await;
    let sql = "SELECT count(*) AS n FROM phone";
    for options in ways() {
        let e = fleet.node(3).csv(sql, options).await.unwrap_err();
        assert_eq!(e.kind(), model::ErrorKind::TryAgain, "{e:?}");
        assert!(shards.iter().any(|shard| e.to_string().contains(&shard.to_string())), "{e}: {shards:?}");
    }
    let allow = RunOptions { partial: Partial::Allow, ..RunOptions::default() };
    let mut answer = fleet.node(3).engine.run("default", sql, allow).await.unwrap();
    while let Some(batch) = answer.next().await {
        batch.unwrap();
    }
    assert_eq!(answer.summary().missing, shards);
    fleet.end().await;
}

/// The node that is asked has no replica, and nothing but such queries reaches it.
#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_was_left_out_is_there_again_once_another_leads_it() {
    let mut fleet = Fleet::start(&["storage", "storage", "storage", "query"], 3, 3).await;
    fleet.node(3).write(&phones()).await;
    let allow = RunOptions { partial: Partial::Allow, ..RunOptions::default() };
    let is_whole = async |fleet: &Fleet| {
        fleet.node(3).csv("SELECT count(*) AS n FROM phone", allow.clone()).await.is_ok_and(|answer| answer == "n\n600\n")
    };
    let first = fleet.place(fleet.node(3).cluster.find_leader(ShardId(0)).await.unwrap());
    fleet.node(first).cluster.hand_over().await;
    fleet.until("a whole answer after a change of leader", || is_whole(&fleet)).await;
    let second = fleet.place(fleet.node(3).cluster.find_leader(ShardId(0)).await.unwrap());
    fleet.kill(second).await;
    fleet.until("a whole answer after a leader's end", || is_whole(&fleet)).await;
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_whose_rows_are_damaged_is_named_or_left_out_as_asked() {
    let (alone, fleet) = (Node::start().await, Fleet::start(&["storage", "storage", "query"], 3, 1).await);
    let damaged = ShardId(1);
    let leader = fleet.place(fleet.node(2).cluster.find_leader(damaged).await.unwrap());
    for (asked, keeps) in [(&alone, &alone), (fleet.node(2), fleet.node(leader))] {
        asked.write(&phones()).await;
        asked.ask("FLUSH").await;
        let files = asked.ask("SELECT path FROM system.files WHERE shard_id = 1").await;
        files.lines().skip(1).for_each(|path| keeps.damage(path));
        let sql = "SELECT count(*) AS n, sum(steps) > 0 AS moved FROM phone";
        let e = asked.csv(sql, RunOptions::default()).await.unwrap_err();
        assert!(matches!(e, Error::Damaged { shard, .. } if shard == damaged), "{e:?}");
        let others = asked.ask("SELECT sum(rows) AS n, true AS moved FROM system.files WHERE shard_id <> 1").await;
        let (head, body) = over_http(asked, "partial=allow&format=csv", sql).await;
        assert_eq!((head.status, String::from_utf8(body).unwrap()), (http::StatusCode::OK, others));
        assert_eq!(head.headers["alluvium-partial"], "1");
    }
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_replica_of_three_answers_stale_questions_and_those_that_may_be_answered_in_part() {
    let mut fleet = Fleet::start(&["storage", "storage", "storage", "query"], 3, 3).await;
    fleet.node(3).write(&phones()).await;
    let sql = "SELECT count(*) AS n FROM phone";
    let stale = RunOptions { consistency: Consistency::Stale, ..RunOptions::default() };
    fleet
        .until("the one that stays has all rows", || async { fleet.node(0).csv(sql, stale.clone()).await.is_ok_and(|n| n == "n\n600\n") })
        .await;
    // As new as can be is what leaders have.
    let new = RunOptions { max_lag: Some(Duration::ZERO), ..stale.clone() };
    for i in [3, 0] {
        fleet
            .until("leaders know that they lead", || async { fleet.node(i).csv(sql, new.clone()).await.is_ok_and(|n| n == "n\n600\n") })
            .await;
    }
    fleet.kill(1).await;
    fleet.kill(2).await;
    for i in [3, 0] {
        assert_eq!(fleet.node(i).csv(sql, stale.clone()).await.unwrap(), "n\n600\n", "node {i}");
        let too_old = || async {
            let e = fleet.node(i).csv(sql, RunOptions { max_lag: Some(Duration::from_millis(1)), ..stale.clone() }).await.err()?;
            (e.kind() == model::ErrorKind::TryAgain && e.to_string().contains("older than max_lag=0.001s allows")).then_some(())
        };
        fleet.until("what is left is known to be old", || async { too_old().await.is_some() }).await;
        // Nobody can say that these rows are the newest.
        let allow = RunOptions { partial: Partial::Allow, ..RunOptions::default() };
        let mut answer = fleet.node(i).engine.run("default", sql, allow).await.unwrap_or_else(|e| panic!("node {i}: {e:?}"));
        while let Some(batch) = answer.next().await {
            batch.unwrap();
        }
        assert_eq!(answer.summary().missing.len(), 3, "node {i}");
    }
    fleet.end().await;
}

/// The head and the bytes of an answer over HTTP.
async fn over_http(node: &Node, options: &str, sql: &str) -> (http::response::Parts, Vec<u8>) {
    let router = query::http::router(node.engine.clone());
    let request = http::Request::post(format!("/sql?{options}")).body(axum::body::Body::from(sql.to_owned())).unwrap();
    let (head, body) = router.oneshot(request).await.unwrap().into_parts();
    (head, axum::body::to_bytes(body, usize::MAX).await.unwrap().to_vec())
}

#[tokio::test(flavor = "multi_thread")]
async fn too_many_queries_are_too_many_wherever_they_are_under_way() {
    let fleet = Fleet::with(&["storage", "query"], 1, 1, |options| options.max_concurrent = 1).await;
    fleet.node(1).write(&phones()).await;
    let unread = fleet.node(0).engine.run("default", "SELECT a.time FROM phone a, phone b", RunOptions::default()).await.unwrap();
    // The first is planned where it is asked, the second passed on as it is.
    for _ in 0..2 {
        let (head, _) = over_http(fleet.node(1), "format=csv", "SELECT count(*) AS n FROM phone WHERE device_id = 'p1'").await;
        assert_eq!(head.status, http::StatusCode::TOO_MANY_REQUESTS);
    }
    drop(unread);
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_left_of_an_answer_may_be_on_one_other_node_and_says_what_it_lacks_whatever_its_size() {
    let mut fleet = Fleet::start(&["storage", "storage", "storage", "query"], 3, 1).await;
    fleet.node(3).write(&phones()).await;
    let cluster = fleet.node(3).cluster.clone();
    let database = cluster.catalog().database("default").unwrap().id;
    let device_of = |shard: ShardId| {
        let device = (0..20).map(|d| format!("p{d}"));
        device.into_iter().find(|d| cluster.shard_map().range_of(routing_hash_of_tag(database, d)).shard == shard).unwrap()
    };
    let (dead, alive) = (ShardId(1), ShardId(2));
    let [gone, stays] = [cluster.find_leader(dead).await.unwrap(), cluster.find_leader(alive).await.unwrap()];
    assert_ne!(gone, stays, "each node has a shard");
    fleet.kill(fleet.place(gone)).await;
    let of_both = format!("FROM phone WHERE device_id IN ('{}', '{}')", device_of(dead), device_of(alive));
    let (head, body) = over_http(fleet.node(3), "partial=allow&format=csv", &format!("SELECT count(*) AS n {of_both}")).await;
    assert_eq!((head.status, String::from_utf8(body).unwrap()), (http::StatusCode::OK, "n\n30\n".to_owned()));
    assert_eq!(head.headers["alluvium-partial"], "1");
    let large = format!("SELECT repeat('x', 10000) AS x, time {of_both}");
    let (head, body) = over_http(fleet.node(3), "partial=allow&format=csv", &large).await;
    assert_eq!((head.status, &head.headers["alluvium-partial"]), (http::StatusCode::OK, &http::HeaderValue::from_static("1")));
    assert!(body.len() > 300_000 && head.headers.contains_key("trailer"), "{}", body.len());
    // Whoever has the few rows it wants does not read to the end.
    for sql in [&large, &format!("SELECT count(*) {of_both}"), &format!("SELECT time {of_both} LIMIT 3")] {
        let (head, _) = over_http(fleet.node(3), "consistency=stale&partial=allow", sql).await;
        let lag = head.headers["alluvium-lag"].to_str().unwrap();
        assert!(lag.parse::<f64>().is_ok(), "{sql}: {lag}");
    }
    drop(cluster);
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_whose_leader_has_lost_its_majority_are_left_out_as_asked() {
    let mut fleet = Fleet::start(&["storage", "storage", "storage", "query"], 3, 3).await;
    fleet.node(3).write(&phones()).await;
    let led = fleet.node(3).cluster.find_leader(ShardId(0)).await.unwrap();
    let stays = fleet.place(led);
    for i in (0..3).filter(|i| *i != stays) {
        fleet.kill(i).await;
    }
    let allow = RunOptions { partial: Partial::Allow, ..RunOptions::default() };
    let mut answer = fleet.node(3).engine.run("default", "SELECT count(*) AS n FROM phone", allow).await.unwrap();
    while let Some(batch) = answer.next().await {
        assert_eq!(format!("{:?}", batch.unwrap().column(0)).matches('0').count(), 1);
    }
    assert_eq!(answer.summary().missing, fleet.node(3).cluster.shards());
    fleet.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_that_nobody_wants_ends_on_all_nodes() {
    let fleet = Arc::new(Fleet::with(&["storage", "storage", "query"], 4, 1, |o| o.threads = 1).await);
    fill(fleet.node(2)).await;
    let busy = "SELECT count(*) FROM phone a JOIN phone b ON a.steps + b.steps < 0 JOIN phone c ON b.steps + c.steps + a.steps < 0 \
                JOIN phone d ON sin(a.celsius + b.celsius) > c.celsius + d.celsius + 1e9";
    let endless = "SELECT count(*) FROM (SELECT a.celsius AS x FROM phone a, phone b, phone c) WHERE sin(x) > 2";
    for sql in [busy, endless] {
        let started = Instant::now();
        let options = RunOptions { timeout: Some(Duration::from_millis(700)), ..RunOptions::default() };
        let ended = fleet.node(2).csv(sql, options).await;
        if ended.is_ok() {
            continue;
        }
        assert!(matches!(ended, Err(Error::Deadline { .. } | Error::Ended { .. })), "{ended:?}");
        assert!(started.elapsed() < Duration::from_secs(20), "{:?}", started.elapsed());
        have_their_thread_back(&fleet).await;
    }
    let asking = tokio::spawn({
        let fleet = fleet.clone();
        async move { fleet.node(2).csv(endless, RunOptions::default()).await }
    });
    let running = "SELECT query_id FROM system.queries WHERE state = 'running' AND sql LIKE '%sin(x)%' AND sql NOT LIKE '%system%'";
    let started = Instant::now();
    let id = loop {
        match fleet.node(0).ask(running).await.trim_start_matches("query_id\n").trim() {
            "" => assert!(started.elapsed() < Duration::from_secs(20)),
            id => break id.to_owned(),
        }
    };
    fleet.node(0).ask(&format!("KILL QUERY {id}")).await;
    assert!(matches!(asking.await.unwrap(), Err(Error::Killed { .. })));
    have_their_thread_back(&fleet).await;
    Arc::into_inner(fleet).unwrap().end().await;
}

/// All of its batches together would take minutes.
#[tokio::test(flavor = "multi_thread")]
async fn a_query_whose_every_batch_takes_long_ends_with_the_one_in_hand() {
    let fleet = Fleet::with(&["storage", "storage", "query"], 2, 1, |o| o.threads = 1).await;
    fill(fleet.node(2)).await;
    let lines: Vec<String> = (0..6_000).map(|i| format!("car,device_id={} km={i}i {i}", i % 10)).collect();
    fleet.node(2).write(&lines.join("\n")).await;
    // Beside such a constant a batch has a few rows.
    let slow = format!("SELECT max(levenshtein(device_id, '{}')) AS most FROM car", "x".repeat(900_000));
    let options = RunOptions { timeout: Some(Duration::from_secs(2)), ..RunOptions::default() };
    let ended = fleet.node(2).csv(&slow, options).await;
    assert!(matches!(ended, Err(Error::Deadline { .. } | Error::Ended { .. })), "{ended:?}");
    have_their_thread_back(&fleet).await;
    fleet.end().await;
}

/// Every node of a fleet that has one thread for queries answers: none works on.
async fn have_their_thread_back(fleet: &Fleet) {
    for node in fleet.living() {
        let asked = Instant::now();
        assert_eq!(node.ask("SELECT count(*) AS n FROM watch").await, "n\n160\n");
        assert!(asked.elapsed() < Duration::from_secs(20), "{:?}", asked.elapsed());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_threads_are_busy_tells_its_queries_and_ends_them() {
    let fleet = Arc::new(Fleet::with(&["storage", "query"], 1, 1, |options| options.threads = 1).await);
    let (busy, held) = std::sync::mpsc::sync_channel(0);
    *fleet.node(1).held.lock() = Some(held);
    let asking = tokio::spawn({
        let fleet = fleet.clone();
        async move { fleet.node(1).csv("SELECT * FROM system.refused_lines", RunOptions::default()).await }
    });
    fleet.until("the one thread is busy", || async { fleet.node(1).held.lock().is_none() }).await;
    let seen = "SELECT query_id FROM system.queries WHERE sql = 'SELECT * FROM system.refused_lines'";
    let started = Instant::now();
    let id = loop {
        match fleet.node(0).ask(seen).await.trim_start_matches("query_id\n").trim() {
            "" => assert!(started.elapsed() < Duration::from_secs(20)),
            id => break id.to_owned(),
        }
    };
    assert_eq!(fleet.node(0).ask(&format!("KILL QUERY {id}")).await, format!("result\nkilled query {id}\n"));
    assert!(matches!(asking.await.unwrap(), Err(Error::Killed { .. })));
    drop(busy);
    let state = "SELECT state FROM system.queries WHERE sql = 'SELECT * FROM system.refused_lines'";
    fleet.until("it has ended", || async { fleet.node(0).ask(state).await == "state\nkilled\n" }).await;
    Arc::into_inner(fleet).unwrap().end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_that_may_run_on_a_lost_node_is_not_said_to_have_ended() {
    let mut fleet = Fleet::start(&["storage", "query", "query"], 1, 1).await;
    let mut kills = Vec::new();
    for node in fleet.living() {
        let had = node.engine.run("default", "SELECT 1", RunOptions::default()).await.unwrap().id();
        // None of its queries has come so far.
        kills.push(format!("KILL QUERY {}", had + 4711));
    }
    fleet.kill(2).await;
    for kill in &kills[..2] {
        // A slow machine's other node may be late too.
        let has_ended = || async { over_http(fleet.node(1), "format=json", kill).await.0.status == http::StatusCode::NOT_FOUND };
        fleet.until("the one node that may run it says that it does not", has_ended).await;
    }
    let (head, body) = over_http(fleet.node(1), "format=json", &kills[2]).await;
    let said = String::from_utf8(body).unwrap();
    assert_eq!(head.status, http::StatusCode::SERVICE_UNAVAILABLE, "{said}");
    assert!(said.contains("node n3, which does not answer"), "{said}");
    assert!(fleet.node(1).ask("SHOW QUERIES").await.contains(&kills[2]), "those of the others are shown");
    fleet.end().await;
}

/// Asked as a query's node asks, because nothing else can lose a connection just between two scans.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_lost_a_querys_read_points_takes_no_new_ones() {
    let fleet = Fleet::start(&["storage", "query"], 1, 1).await;
    let storage = fleet.node(0).cluster.node_id();
    let visit = async |visited: bool| {
        let mut request = http::Request::post("/query/v1/visit").header("alluvium-query", "run-1");
        let head = [
            ("database", "default"),
            ("shortcuts", "on"),
            ("consistency", "linearizable"),
            ("left-ms", "60000"),
            ("catalog", "0"),
            ("now", "0"),
        ];
        for (name, value) in head.into_iter().chain(visited.then_some(("visited", &*storage.0.to_string()))) {
            request = request.header(format!("alluvium-query-{name}"), value);
        }
        let request = request.body(cluster::peer::whole("")).unwrap();
        fleet.node(1).cluster.peers().unwrap().send(storage, cluster::peer::Lane::Plans, request).await.unwrap()
    };
    let kept = visit(false).await;
    assert!(kept.status().is_success() && visit(true).await.status().is_success());
    drop(kept);
    fleet.until("the run is known to be lost", || async { visit(true).await.status() == http::StatusCode::SERVICE_UNAVAILABLE }).await;
    fleet.end().await;
}

/// The others may have made it, and acknowledged points in it.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_cut_off_does_not_say_that_a_name_is_not_there() {
    let mut fleet = Fleet::start(&["storage", "query"], 1, 1).await;
    fleet.node(1).write(&phones()).await;
    fleet.kill(0).await;
    let kind = async |database: &str, sql: &str, consistency| {
        let options = RunOptions { consistency, ..RunOptions::default() };
        fleet.node(1).engine.run(database, sql, options).await.err().expect(sql).kind()
    };
    let unknown = [
        ("default", "SELECT * FROM watch"),
        ("default", "SELECT * FROM latest(watch)"),
        ("default", "SELECT pulse FROM phone"),
        ("default", "SELECT phone.pulse FROM phone"),
        ("home", "SELECT * FROM phone"),
    ];
    let kinds = |consistency| futures::future::join_all(unknown.map(|(database, sql)| kind(database, sql, consistency)));
    let (strong, stale, wrong) = tokio::join!(
        kinds(Consistency::Linearizable),
        kinds(Consistency::Stale),
        kind("default", "SELECT FROM", Consistency::Linearizable)
    );
    assert_eq!(strong, [model::ErrorKind::TryAgain; 5]);
    assert_eq!(stale, [model::ErrorKind::YourRequest; 5]);
    assert_eq!(wrong, model::ErrorKind::YourRequest);
    fleet.end().await;
}

/// A node that starts refuses the plan, and is there a moment later to be asked for its rows.
#[tokio::test(flavor = "multi_thread")]
async fn a_plan_that_a_node_has_not_taken_is_not_waited_for() {
    let fleet = Fleet::start(&["storage", "storage", "query"], 2, 1).await;
    fill(fleet.node(2)).await;
    fleet.forget("/worker.WorkerService/CoordinatorChannel");
    let e = fleet.node(2).csv("SELECT count(*) FROM phone JOIN watch USING (device_id)", RunOptions::default()).await.unwrap_err();
    assert!(e.to_string().contains("could not read shard") && e.to_string().contains("it answered 404"), "{e}");
    fleet.end().await;
}
