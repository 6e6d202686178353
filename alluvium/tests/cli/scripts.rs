//! Runs SQL as users do, through the binary with its default settings: the scripts in
//! `query/tests/sql` on one node and on three, an export, and a PostgreSQL session.

use std::path::Path;

use arrow::util::pretty::pretty_format_batches;
use client::{Client, read_body};
use http::Method;
use parquet::arrow::arrow_reader::ParquetRecordBatchReader;
use test_support::script::{self, Action, Directive, Failure, with_stale_values};
use tokio_postgres::{NoTls, SimpleQueryMessage};

use super::*;

/// Starts a node that has no settings but its directory, its addresses and `extra_args`.
fn start(data_dir: &Path, extra_args: &[&str]) -> RunningNode {
    start_without("", data_dir, extra_args)
}

/// Like [`start`], with these `optimizations` disabled.
fn start_without(optimizations: &str, data_dir: &Path, extra_args: &[&str]) -> RunningNode {
    let dir = data_dir.to_str().unwrap();
    let mut command = alluvium(&["serve", "--data-dir", dir, "--listen", "127.0.0.1:0"]);
    command.args(extra_args);
    command.env("ALLUVIUM_DISABLED_OPTIMIZATIONS", optimizations);
    let mut node = RunningNode::from_command(command, data_dir);
    node.forward_log();
    node
}

/// Sends `text` as a directive with this `action` does, and returns the body of the response.
async fn send(client: &Client, action: &Action, text: &str) -> Result<String, Failure> {
    let db = ("db", "default");
    let (path, parameters, body) = match action {
        Action::Write => ("/write", [db, ("precision", "ns")], text),
        Action::InfluxQl(_) => ("/query", [db, ("q", text)], ""),
        _ => ("/sql", [db, ("format", "csv")], text),
    };
    let request = client.send(Method::POST, path, &parameters, &[], body.to_owned());
    match async { read_body(request.await?).await }.await {
        Ok(body) => Ok(String::from_utf8(body.into()).unwrap()),
        Err(client::Error::Rejected(response)) => Err(Failure {
            is_client_error: response.status.is_client_error(),
            message: response.message,
        }),
        Err(error) => panic!("{text}: {error}"),
    }
}

async fn execute(client: &Client, sql: &str) -> String {
    let outcome = send(client, &Action::Statement, sql).await;
    outcome.unwrap_or_else(|failure| panic!("{sql}: {failure:?}"))
}

/// Runs one directive, and describes the first outcome that differs from the expected one.
async fn run_directive(client: &Client, directive: &Directive) -> Option<String> {
    let Directive { action, text, .. } = directive;
    if *action == Action::Write {
        // Queries merge files with a memtable.
        send(client, action, &with_stale_values(text))
            .await
            .unwrap();
        execute(client, "FLUSH").await;
    }

    // The second run has a cached plan or route.
    let runs = if matches!(action, Action::Query(_)) {
        2
    } else {
        1
    };
    for _ in 0..runs {
        if let Some(mismatch) = directive.mismatch(send(client, action, text).await) {
            return Some(mismatch);
        }
    }
    None
}

/// Runs every script in an empty database. The `nodes` take turns.
async fn check_scripts(nodes: &[RunningNode]) {
    let connect = |node: &RunningNode| Client::new(&node.url, None, None).unwrap();
    let clients = Vec::from_iter(nodes.iter().map(connect));
    let mut failures = Vec::new();
    for name in script::names() {
        let directives = script::read(&name);
        let directives = directives
            .iter()
            .filter(|directive| !directive.needs_fixture);
        for (directive, client) in directives.zip(clients.iter().cycle()) {
            let mismatch = run_directive(client, directive).await;
            failures.extend(mismatch.map(|text| format!("{name}, {text}")));
        }
        execute(&clients[0], "DROP DATABASE default PURGE").await;
        execute(&clients[0], "CREATE DATABASE IF NOT EXISTS default").await;
    }
    assert!(
        failures.is_empty(),
        "{} results differ:\n\n{}",
        failures.len(),
        failures.join("\n\n")
    );
}

#[tokio::test]
async fn scripts_pass_on_one_node() {
    let dir = tempfile::tempdir().unwrap();
    check_scripts(&[start(dir.path(), &[])]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn scripts_pass_on_one_node_with_16_cores() {
    let dir = tempfile::tempdir().unwrap();
    check_scripts(&[start(dir.path(), &["--cores", "16"])]).await;
}

#[tokio::test]
async fn scripts_pass_on_three_nodes() {
    check_scripts_on_three_nodes("", &[]).await;
}

/// Nodes otherwise read each other's shards in this way only during an upgrade.
#[tokio::test]
async fn scripts_pass_on_three_nodes_that_exchange_no_plans() {
    check_scripts_on_three_nodes("peer_plans", &[]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn scripts_pass_on_three_nodes_with_16_cores() {
    check_scripts_on_three_nodes("", &["--cores", "16"]).await;
}

async fn check_scripts_on_three_nodes(disabled: &str, extra_args: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let addresses = [private_address(), private_address(), private_address()];
    let join = addresses.join(",");
    let start_member = &|index: usize| {
        let name = format!("n{index}");
        let identity = ["--node-id", &name, "--rpc-listen", &addresses[index]];
        let cluster = ["--join", &join, "--bootstrap-expect", "3"];
        start_without(
            disabled,
            &dir.path().join(&name),
            &[&identity, &cluster, extra_args].concat(),
        )
    };
    let nodes = std::thread::scope(|scope| {
        let threads = [0, 1, 2].map(|index| scope.spawn(move || start_member(index)));
        threads.map(|thread| thread.join().expect("the node starts"))
    });

    // With one leader, no plan would be distributed.
    let client = Client::new(&nodes[0].url, None, None).unwrap();
    let leaders = "SELECT count(DISTINCT leader) AS n FROM system.shards";
    let deadline = Instant::now() + Duration::from_secs(180);
    while execute(&client, leaders).await != "n\n3\n" {
        assert!(Instant::now() < deadline, "a node leads no shard");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    execute(
        &client,
        "CREATE TABLE probe (time TIMESTAMP, device_id TAG, v DOUBLE)",
    )
    .await;
    let plan = execute(&client, "EXPLAIN SELECT sum(v) FROM probe").await;
    assert_eq!(plan.contains("Stage"), disabled.is_empty(), "{plan}");
    execute(&client, "DROP TABLE probe PURGE").await;

    check_scripts(&nodes).await;
}

#[test]
fn comment_does_not_shorten_the_timeout_of_maintenance() {
    let dir = tempfile::tempdir().unwrap();
    // No statement that reads a file ends within this timeout of queries.
    let node = start(dir.path(), &["--query-timeout", "1ms"]);
    for comment in ["", "-- nightly\n", "/* a /* nested */ remark */"] {
        for statement in ["FLUSH", "COMPACT", "DELETE FROM phone WHERE v > 0"] {
            node.write("phone,device_id=p1 v=1\n");
            let script = format!("{comment}{statement};\n");
            run_with_input(&["sql", "--url", &node.url], &script).expect_success();
        }
    }

    let query = node.run_client(&["sql", "SELECT sum(value) FROM range(100000000)"]);
    assert!(query.stderr.contains("timeout"), "{query:#?}");
}

#[test]
fn export_has_each_row_once_with_its_last_values() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir.path().join("data"), &[]);
    node.write("car,device_id=c1 speed=1 1767261600000000000\ncar,device_id=c2 speed=31 1767261600000000000\n");
    node.run_client(&["sql", "FLUSH"]).expect_success();
    node.write("car,device_id=c1 speed=52 1767261600000000000\ncar,device_id=c1 speed=88 1767348000000000000\n");
    let delete = "DELETE FROM car WHERE device_id = 'c2'";
    node.run_client(&["sql", delete]).expect_success();

    let lake = dir.path().join("lake");
    let target = format!("file://{}", lake.display());
    node.run_client(&["export", "--to", &target])
        .expect_success();

    for (day, speed) in [("2026-01-01", "52.0"), ("2026-01-02", "88.0")] {
        let file = std::fs::File::open(lake.join(format!("car/day={day}/part-0.parquet"))).unwrap();
        let batches = ParquetRecordBatchReader::try_new(file, 10).unwrap();
        let batches = Vec::from_iter(batches.map(Result::unwrap));
        let table = pretty_format_batches(&batches).unwrap().to_string();
        let rows = Vec::from_iter(table.lines().filter(|line| line.contains("| 2026")));
        assert_eq!(
            rows,
            [format!("| {day}T10:00:00Z | c1        | {speed}  |")]
        );
    }
}

/// Returns the first value of the result of `sql`, as the server has formatted it.
async fn first_value(session: &tokio_postgres::Client, sql: &str) -> String {
    let messages = session.simple_query(sql).await;
    let messages = messages.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
    let value = messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0),
        _ => None,
    });
    value
        .unwrap_or_else(|| panic!("{sql}: no value"))
        .to_owned()
}

#[tokio::test]
async fn postgres_session_writes_and_computes_in_its_zone() {
    let dir = tempfile::tempdir().unwrap();
    let address = private_address();
    let _node = start(dir.path(), &["--pg-listen", &address]);
    let socket = tokio::net::TcpStream::connect(&address).await.unwrap();
    let mut config = tokio_postgres::Config::new();
    let connecting = config
        .user("any")
        .dbname("default")
        .connect_raw(socket, NoTls);
    let (session, connection) = connecting.await.unwrap();
    tokio::spawn(connection);

    let setup = "SET TimeZone = 'Europe/Berlin'; CREATE TABLE m (time TIMESTAMPTZ, device_id TAG, n BIGINT)";
    session.batch_execute(setup).await.unwrap();
    let insert = "INSERT INTO m (time, device_id, n) VALUES \
                  ('2026-03-28 14:59:59Z', $1, $2), ('2026-03-28 15:00:00Z', $1, 2)";
    assert_eq!(session.execute(insert, &[&"d1", &1_i64]).await.unwrap(), 2);

    // These are the results of PostgreSQL 15.
    for (sql, expected) in [
        (
            "max(n) FROM m WHERE time < (DATE '2026-03-28' + INTERVAL '1 day') AT TIME ZONE 'Asia/Tokyo'",
            "1",
        ),
        ("DATE '2026-03-29' + TIME '08:00'", "2026-03-29 08:00:00"),
        (
            "DATE '2026-03-30' - TIMESTAMP '2026-03-29 01:00'",
            "23:00:00",
        ),
        (
            "min(time) + '1 day' FROM public.m",
            "2026-03-29 15:59:59+02",
        ),
        (
            "to_timestamp('2026-03-27 09', 'YYYY-MM-DD HH24')",
            "2026-03-27 09:00:00+01",
        ),
        ("1.25::numeric(1000, 15)", "1.250000000000000"),
    ] {
        assert_eq!(
            first_value(&session, &format!("SELECT {sql}")).await,
            expected,
            "{sql}"
        );
    }

    let delete = "/* nightly */ DELETE FROM m WHERE n = $1";
    assert_eq!(session.execute(delete, &[&2_i64]).await.unwrap(), 1);
    let row = session
        .query_one("SELECT sum(n) FROM m WHERE device_id = $1", &[&"d1"])
        .await;
    assert_eq!(row.unwrap().get::<_, i64>(0), 1);
}
