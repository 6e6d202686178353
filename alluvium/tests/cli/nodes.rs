//! Tests for node startup, shutdown and administration.

use std::collections::VecDeque;

use super::*;

#[test]
fn node_logs_ready_writes_node_json_and_exits_0_on_sigterm() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    let node = RunningNode::start(&data_dir, &["--node-id", "n1"]);
    let file = data_dir.join("node.json");
    let node_info: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    assert_eq!(node_info["node_id"], "n1");
    assert_eq!(node_info["pid"], node.pid());
    assert_eq!(
        format!("http://{}", node_info["http"].as_str().unwrap()),
        node.url
    );
    assert!(node_info["rpc"].is_null());
    let mode = std::os::unix::fs::PermissionsExt::mode(
        &std::fs::metadata(&data_dir).unwrap().permissions(),
    );
    assert_eq!(mode & 0o777, 0o700);
    let (status, log) = node.terminate();
    assert_eq!(status.code(), Some(0), "{log}");
    assert!(!file.exists());
}

/// A request never completes and the drain timeout expires. Each later iteration restarts the node
/// and replays the whole WAL.
#[test]
fn node_exits_0_when_drain_timeout_expires() {
    let dir = tempfile::tempdir().unwrap();
    for drain_timeout in ["0", "1ms", "200ms"] {
        let node = RunningNode::start(dir.path(), &["--drain-timeout", drain_timeout]);
        let mut slow =
            std::net::TcpStream::connect(node.url.trim_start_matches("http://")).unwrap();
        slow.write_all(
            b"POST /write HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\nm v=",
        )
        .unwrap();
        let (status, log) = node.terminate();
        assert_eq!(status.code(), Some(0), "{drain_timeout}: {log}");
        assert!(!log.contains("panicked"), "{drain_timeout}: {log}");
        // On a busy machine, closing the WALs can time out too, and the file then stays.
        assert_eq!(
            dir.path().join("node.json").exists(),
            log.contains("shutdown timed out"),
            "{drain_timeout}: {log}"
        );
    }
}

#[test]
fn node_supports_json_log_format() {
    let dir = tempfile::tempdir().unwrap();
    let node = RunningNode::start(dir.path(), &["--log-format", "json"]);
    let startup_log = node.log.clone();
    let (status, log) = node.terminate();
    assert_eq!(status.code(), Some(0));
    for line in startup_log.lines().chain(log.lines()) {
        let parsed: Result<serde_json::Value, _> = serde_json::from_str(line);
        assert!(
            parsed.is_ok_and(|line| line["timestamp"].is_string()),
            "{line}"
        );
    }
}

#[test]
fn second_server_on_same_directory_fails_with_clear_error() {
    let dir = tempfile::tempdir().unwrap();
    let node = RunningNode::start(dir.path(), &[]);
    let second = run(&[
        "serve",
        "--data-dir",
        dir.path().to_str().unwrap(),
        "--listen",
        "127.0.0.1:0",
    ]);
    assert_eq!(second.code, 1, "{second:#?}");
    assert!(
        second
            .stderr
            .contains("is in use by another process: stop it, or choose another --data-dir"),
        "{second:#?}"
    );
    node.write("phone,device_id=p v=1 1\n");
}

/// The kernel needs time to tear down a large process, and a supervisor restarts the node without
/// waiting for that.
#[test]
fn node_restarts_immediately_after_sigkill() {
    let dir = tempfile::tempdir().unwrap();
    let killed = RunningNode::start(dir.path(), &[]);
    killed.write("phone,device_id=p v=1 1\n");
    let pid = rustix::process::Pid::from_raw(killed.pid() as i32).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    let address = killed.url.trim_start_matches("http://").to_owned();
    let restart = alluvium(&[
        "serve",
        "--data-dir",
        dir.path().to_str().unwrap(),
        "--listen",
        &address,
    ]);
    let node = RunningNode::from_command(restart, dir.path());
    assert_eq!(
        node.run_client(&["sql", "SELECT v FROM phone"])
            .expect_success(),
        "v\n1.0\n"
    );
}

#[test]
fn doctor_does_not_modify_the_data_directory() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().to_str().expect("a UTF-8 path");
    let node = RunningNode::start(dir.path(), &[]);
    node.write("m v=1 1\n");
    let result = run(&["doctor", path]);
    assert!(
        result.code == 1 && result.stderr.contains("is in use by another process"),
        "{result:#?}"
    );
    node.terminate();
    // Simulate a backup that omitted the lock file.
    let lock = dir.path().join("LOCK");
    std::fs::remove_file(&lock).expect("it should exist");
    assert!(
        run(&["doctor", path])
            .expect_success()
            .contains("no corruption found")
    );
    assert!(!lock.exists());
}

/// Simulates an unmounted volume: only the files next to the mount points show that data is
/// missing.
#[test]
fn doctor_reports_missing_meta_and_shard_directories() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    node.write("m v=1 1\n");
    node.terminate();
    for directory in ["meta", "shards"] {
        std::fs::remove_dir_all(dir.path().join(directory)).expect("it should exist");
    }
    let result = run(&["doctor", dir.path().to_str().expect("a UTF-8 path")]);
    let all = format!("{}{}", result.stdout, result.stderr);
    assert!(
        result.code == 1 && all.contains("/meta") && all.contains("/shards/0"),
        "{result:#?}"
    );
}

#[test]
fn port_in_use_error_mentions_listen_flag() {
    let dir = tempfile::tempdir().unwrap();
    let node = RunningNode::start(&dir.path().join("one"), &[]);
    let address = node.url.trim_start_matches("http://");
    let second = run(&[
        "serve",
        "--data-dir",
        dir.path().join("two").to_str().unwrap(),
        "--listen",
        address,
    ]);
    assert_eq!(second.code, 1, "{second:#?}");
    assert!(
        second.stderr.contains(address) && second.stderr.contains("--listen"),
        "{second:#?}"
    );
}

#[test]
fn non_loopback_listen_is_rejected_with_hints() {
    let dir = tempfile::tempdir().unwrap();
    for listen in ["0.0.0.0:0", "[::]:0"] {
        let result = run(&[
            "serve",
            "--data-dir",
            dir.path().to_str().unwrap(),
            "--listen",
            listen,
        ]);
        assert_eq!(result.code, 2, "{result:#?}");
        assert!(
            result.stderr.contains("cannot listen") && result.stderr.contains("hint:"),
            "{result:#?}"
        );
    }
}

#[test]
fn acknowledged_rows_survive_sigkill() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..3 {
        let node = RunningNode::start(dir.path(), &[]);
        let lines: String = (0..1_000)
            .map(|i| {
                format!(
                    "phone,device_id=p{} round={round}i {}\n",
                    i % 7,
                    round * 1_000 + i + 1
                )
            })
            .collect();
        node.write(&lines);
        if round == 1 {
            node.run_client(&["sql", "FLUSH"]).expect_success();
        }
        node.kill();
    }
    let node = RunningNode::start(dir.path(), &[]);
    let counts = node
        .run_client(&[
            "sql",
            "SELECT round, count(*) AS n FROM phone GROUP BY round ORDER BY round",
        ])
        .expect_success();
    assert_eq!(counts, "round,n\n0,1000\n1,1000\n2,1000\n");
}

#[test]
fn doctor_exits_1_on_corruption_even_with_closed_stdout() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    RunningNode::start(dir.path(), &[]).terminate();
    std::fs::remove_file(dir.path().join("identity")).expect("it should exist");
    let doctor = || alluvium(&["doctor", dir.path().to_str().expect("a UTF-8 path")]);
    assert_eq!(
        doctor()
            .output()
            .expect("failed to run the binary")
            .status
            .code(),
        Some(1)
    );
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let output = doctor()
        .stdout(writer)
        .stderr(Stdio::piped())
        .spawn()
        .expect("failed to run the binary")
        .wait_with_output()
        .expect("failed to wait for completion");
    assert!(
        output.status.code() == Some(1)
            && output
                .stderr
                .starts_with(b"error: corruption found (1 listed"),
        "{output:?}"
    );
}

#[test]
fn invalid_dev_cluster_is_rejected_before_startup() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let directory = dir.path().join("c");
    let dev = [
        "cluster",
        "dev",
        "--data-dir",
        directory.to_str().expect("a UTF-8 path"),
    ];

    let result = run(&[&dev[..], &["--storage", "2", "--replicas", "3"]].concat());
    assert!(
        result.code == 2
            && result
                .stderr
                .contains("not enough storage nodes (2) for 3 replicas"),
        "{result:#?}"
    );

    let result = run(&[&dev[..], &["--base-port", "65519"]].concat());
    assert!(
        result.code == 2
            && result
                .stderr
                .contains("too high for 18 consecutive ports; the maximum is 65518"),
        "{result:#?}"
    );

    let result = run(&[&dev[..], &["--restart", "storage-1"]].concat());
    assert!(
        result.code == 3 && result.stderr.contains("start it first"),
        "{result:#?}"
    );

    let result = run(&[&dev[..], &["--restart", "storage-1", "--base-port", "4000"]].concat());
    assert_eq!(result.code, 2, "{result:#?}");
    assert!(!directory.exists());
}

#[test]
fn node_unreachable_by_peers_fails_at_startup() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().to_str().expect("a UTF-8 path");
    // An address reserved for documentation (RFC 5737), so no host has it.
    let start = [
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--rpc-listen",
        "127.0.0.1:0",
        "--data-dir",
        path,
        "--join",
        "203.0.113.7:2559",
    ];

    let mut serve = alluvium(&start)
        .stderr(Stdio::piped())
        .spawn()
        .expect("failed to run the binary");

    let mut startup_log = BufReader::new(serve.stderr.take().expect("piped"))
        .lines()
        .map(|line| line.expect("the log is UTF-8"));
    let first = startup_log
        .find(|line| line.contains("203.0.113.7"))
        .unwrap_or_default();
    if !first.contains("203.0.113.7:2559 (--join) is on another host") {
        serve.kill().expect("failed to signal the process");
    }
    assert_eq!(
        serve.wait().expect("failed to wait for completion").code(),
        Some(2),
        "{first}"
    );
}

#[test]
fn node_without_join_or_bootstrap_fails_at_startup() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data_dir = dir.path().join("data");
    let path = data_dir.to_str().expect("a UTF-8 path");
    for roles in ["storage", "ingest,storage"] {
        let start = [
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--rpc-listen",
            "127.0.0.1:0",
            "--data-dir",
            path,
            "--roles",
            roles,
        ];

        let mut serve = alluvium(&start)
            .stderr(Stdio::piped())
            .spawn()
            .expect("failed to run the binary");
        let mut first = String::new();
        BufReader::new(serve.stderr.take().expect("piped"))
            .read_line(&mut first)
            .expect("the log is UTF-8");

        // If the check is missing, the node keeps searching and eventually logs a different line.
        if !first
            .contains("--join HOST:PORT to join a cluster, --bootstrap-expect 1 to bootstrap one")
        {
            serve.kill().expect("failed to signal the process");
        }
        assert_eq!(
            serve.wait().expect("failed to wait for completion").code(),
            Some(2),
            "{first}"
        );
        assert!(!data_dir.exists());
    }

    let extra_args = ["--rpc-listen", "127.0.0.1:0", "--roles", "ingest,storage"];
    RunningNode::start(
        &data_dir,
        &[&extra_args[..], &["--bootstrap-expect", "1"]].concat(),
    )
    .terminate();
    RunningNode::start(&data_dir, &extra_args).terminate();
}

#[test]
fn node_waiting_for_its_cluster_responds_503() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let address = private_address();

    let data_dir = dir.path().join("data");
    let extra_args = [
        "--rpc-listen",
        "127.0.0.1:0",
        "--roles",
        "storage",
        "--join",
        "127.0.0.1:1",
    ];
    let start = [
        "serve",
        "--listen",
        &address,
        "--data-dir",
        data_dir.to_str().expect("a UTF-8 path"),
    ];

    let mut serve = alluvium(&[&start[..], &extra_args].concat())
        .stderr(Stdio::null())
        .spawn()
        .expect("failed to run the binary");

    // Exit code 3 (unreachable) means that the node is not listening yet.
    let status = std::iter::repeat_with(|| run(&["cluster", "status", "--url", &address]))
        .find(|result| result.code != 3);
    let health = TcpStream::connect(&address).and_then(|mut stream| {
        stream.write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response)
    });
    serve.kill().expect("failed to signal the process");
    serve.wait().expect("failed to wait for completion");

    let status = status.expect("the iterator is infinite");
    assert!(
        status.code == 1
            && status.stderr.contains("this node is starting")
            && status.stderr.contains("503"),
        "{status:#?}"
    );
    let health = health.expect("a response");
    assert!(
        health.starts_with("HTTP/1.1 503 ") && health.contains("\r\nretry-after: 1\r\n"),
        "{health}"
    );
}

#[test]
fn three_nodes_keep_acknowledged_rows_when_each_is_killed_in_turn() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let addresses = [private_address(), private_address(), private_address()];
    let join = addresses.join(",");
    let start = &|index: usize| {
        let name = format!("n{index}");
        let identity = ["--node-id", &name, "--rpc-listen", &addresses[index]];
        let cluster = ["--join", &join, "--bootstrap-expect", "3"];
        RunningNode::start(&dir.path().join(&name), &[identity, cluster].concat())
    };
    let mut nodes = std::thread::scope(|scope| {
        let threads = [0, 1, 2].map(|index| scope.spawn(move || start(index)));
        VecDeque::from(threads.map(|thread| thread.join().expect("the node starts")))
    });

    let mut rows = 0;
    let mut write_and_count = |writer: &RunningNode, reader: &RunningNode| {
        let lines: String = (rows..rows + 100)
            .map(|row| format!("phone,device_id=p{row} v=1 1\n"))
            .collect();
        writer.write(&lines);
        rows += 100;

        let count = reader.run_client(&["sql", "SELECT count(*) AS n FROM phone"]);
        assert_eq!(count.expect_success(), format!("n\n{rows}\n"));
    };

    write_and_count(&nodes[0], &nodes[1]);
    for index in 0..3 {
        nodes.pop_front().expect("three nodes").kill();
        write_and_count(&nodes[0], &nodes[1]);

        nodes.push_back(start(index));
        write_and_count(&nodes[0], &nodes[2]);
    }
}

/// Starts a node that bootstraps a cluster and a second node with the given role.
fn two_nodes(dir: &std::path::Path, role: &str) -> (RunningNode, RunningNode) {
    let rpc = private_address();
    let start = |name: &str, extra_args: &[&str]| {
        let mut arguments = vec![
            "--node-id",
            name,
            "--join",
            &rpc,
            "--auto-create-databases",
            "false",
        ];
        arguments.extend(extra_args);
        RunningNode::start(&dir.join(name), &arguments)
    };
    let first = start("first", &["--rpc-listen", &rpc, "--bootstrap-expect", "1"]);
    (
        first,
        start("second", &["--rpc-listen", "127.0.0.1:0", "--roles", role]),
    )
}

/// The query must fail with its own deadline error, not because the storage node shut down.
#[test]
fn stopping_node_keeps_serving_remote_queries() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (first, second) = two_nodes(dir.path(), "query");
    first.write(
        &(0..2_000)
            .map(|i| format!("phone,device_id=p{i} v={i} 1\n"))
            .collect::<String>(),
    );
    let endless =
        "SELECT count(*) AS n FROM phone a, phone b, phone c WHERE sin(a.v + b.v + c.v) > 2";
    let query_thread =
        std::thread::spawn(move || second.run_client(&["sql", "--timeout", "8s", endless]));
    let is_running_sql = "SELECT count(*) > 0 AS seen FROM system.queries WHERE node_id = 'first' AND state = \
         'running' AND sql LIKE '%sin(%' AND sql NOT LIKE '%system%'";
    while first.run_client(&["sql", is_running_sql]).expect_success() != "seen\ntrue\n" {
        assert!(
            !query_thread.is_finished(),
            "the query finished before it was observed running"
        );
    }
    let (status, log) = first.terminate();
    let result = query_thread.join().expect("failed to wait for completion");
    assert_eq!(status.code(), Some(0), "{log}");
    assert!(
        result.stderr.contains("query timed out"),
        "{result:#?}\n{log}"
    );
}

#[test]
fn database_created_on_another_node_is_writable_immediately() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (first, second) = two_nodes(dir.path(), "ingest");
    for i in 0..20 {
        let database = format!("d{i}");
        first
            .run_client(&["sql", &format!("CREATE DATABASE {database}")])
            .expect_success();
        let file = dir.path().join("lines");
        std::fs::write(&file, "m v=1 1\n").expect("a file");
        second
            .run_client(&[
                "write",
                "--db",
                &database,
                file.to_str().expect("a UTF-8 path"),
            ])
            .expect_success();
    }
    let result = second.run_client(&[
        "write",
        "--db",
        "nowhere",
        dir.path().join("lines").to_str().expect("a UTF-8 path"),
    ]);
    assert!(
        result.code != 0 && result.stderr.contains("nowhere"),
        "{result:#?}"
    );
}

#[test]
fn unknown_shard_and_invalid_split_point_are_reported() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &["--node-id", "n1"]);
    let run_failing = |arguments: &[&str]| {
        let result = run(&[&["cluster"], arguments, &["--url", &node.url]].concat());
        assert_eq!(result.code, 1, "{arguments:?}: {result:#?}");
        result.stderr
    };

    for arguments in [
        &["split", "99"][..],
        &["recover", "--accept-loss", "99"],
        &["move", "99", "n1"],
    ] {
        assert_eq!(
            run_failing(arguments),
            "error: shard 99 not found\n",
            "{arguments:?}"
        );
    }

    let stderr = run_failing(&["recover", "--accept-loss", "metadata"]);
    assert!(
        stderr
            .contains("1 of the 1 nodes that hold the metadata are reachable, so no data is lost"),
        "{stderr}"
    );

    let stderr = run_failing(&["split", "1", "--at", "5"]);
    assert!(
        stderr.contains(
            "invalid split point 5 for shard 1: its routing hashes are 9223372036854775808 to \
             18446744073709551615"
        ),
        "{stderr}"
    );
}

#[test]
fn move_to_current_leader_is_reported_as_no_op() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &["--node-id", "n1"]);
    let result = run(&["cluster", "move", "1", "n1", "--url", &node.url]);
    assert_eq!(
        (result.code, result.stderr.as_str()),
        (0, "n1 is already the leader of shard 1\n")
    );
}

/// Starts a node under the given `ulimit` arguments.
fn start_with_ulimit(limit: &str, data_dir: &std::path::Path) -> RunningNode {
    let dir = data_dir.to_str().expect("a UTF-8 path");
    let serve = alluvium(&[
        "serve",
        "--data-dir",
        dir,
        "--listen",
        "127.0.0.1:0",
        "--shards",
        "2",
    ]);
    let mut command = Command::new("sh");
    command
        .args(["-c", &format!("ulimit {limit} && exec \"$0\" \"$@\"")])
        .arg(serve.get_program())
        .args(serve.get_args());
    for (name, _) in serve.get_envs().filter(|(_, value)| value.is_none()) {
        command.env_remove(name);
    }
    RunningNode::from_command(command, data_dir)
}

/// Requests `/metrics` on a keep-alive connection and returns the number of open connections.
fn open_connection_count(client: &mut BufReader<TcpStream>) -> usize {
    client
        .get_mut()
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .expect("failed to send the request");
    let mut line = String::new();
    let mut length = 0;
    while line != "\r\n" {
        line.clear();
        client.read_line(&mut line).expect("response headers");
        length = line
            .strip_prefix("content-length: ")
            .map_or(length, |bytes| bytes.trim().parse().expect("a number"));
    }
    let mut text = vec![0; length];
    client.read_exact(&mut text).expect("a body");
    let text = String::from_utf8(text).expect("metrics are text");
    let open = text
        .lines()
        .find_map(|line| line.strip_prefix("alluvium_http_connections "));
    open.expect("the connection metric")
        .parse()
        .expect("a number")
}

#[test]
fn node_survives_more_connections_than_the_fd_limit() {
    // The node cannot raise the first (hard) limit, but it can raise the second (soft) one.
    for (limit, min_accepted) in [("-n 160", 80), ("-S -n 160", 161)] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let node = start_with_ulimit(limit, dir.path());
        node.write("m v=1 1\n");

        let address = node.url.trim_start_matches("http://");
        let connect = || TcpStream::connect(address).expect("a connection");
        let mut client = BufReader::new(connect());

        // A connection that has only read metrics would be the first to be evicted.
        let write = "POST /write HTTP/1.1\r\nHost: localhost\r\nContent-Length: 7\r\n\r\nm v=1 2";
        let sent = client.get_mut().write_all(write.as_bytes());
        sent.expect("failed to send the request");
        let mut headers = (&mut client).lines();
        assert!(headers.any(|line| line.expect("response headers").is_empty()));

        let others: Vec<TcpStream> = (0..160).map(|_| connect()).collect();
        let deadline = Instant::now() + Duration::from_secs(20);
        while open_connection_count(&mut client) < min_accepted {
            assert!(
                Instant::now() < deadline,
                "{limit}: {} connections are open",
                open_connection_count(&mut client)
            );
        }

        let flush = "POST /sql HTTP/1.1\r\n\
             Host: localhost\r\n\
             Connection: close\r\n\
             Content-Length: 5\r\n\
             \r\n\
             FLUSH";
        client
            .get_mut()
            .write_all(flush.as_bytes())
            .expect("failed to send the request");

        let mut response = String::new();
        client.read_to_string(&mut response).expect("a response");
        assert!(response.starts_with("HTTP/1.1 200 "), "{limit}: {response}");
        drop(others);
    }
}
