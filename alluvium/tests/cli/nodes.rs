//! Nodes: how they start, end and are looked after.

use super::*;

#[test]
fn a_node_says_ready_leaves_node_json_and_ends_with_0_on_sigterm() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    let node = RunningNode::start(&data_dir, &["--node-id", "n1"]);
    let file = data_dir.join("node.json");
    let told: serde_json::Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    assert_eq!(told["node_id"], "n1");
    assert_eq!(told["pid"], node.pid());
    assert_eq!(format!("http://{}", told["http"].as_str().unwrap()), node.url);
    assert!(told["rpc"].is_null());
    let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&data_dir).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o700);
    let (status, rest) = node.terminate();
    assert_eq!(status.code(), Some(0), "{rest}");
    assert!(!file.exists());
}

/// A request that never ends, no patience for it, and then again with all of the log to read.
#[test]
fn a_node_that_loses_patience_with_a_request_ends_with_0_as_well() {
    let dir = tempfile::tempdir().unwrap();
    for patience in ["0", "1ms", "200ms"] {
        let node = RunningNode::start(dir.path(), &["--drain-timeout", patience]);
        let mut slow = std::net::TcpStream::connect(node.url.trim_start_matches("http://")).unwrap();
        slow.write_all(b"POST /write HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\nm v=").unwrap();
        let (status, rest) = node.terminate();
        assert_eq!(status.code(), Some(0), "{patience}: {rest}");
        assert!(!rest.contains("panicked"), "{patience}: {rest}");
        assert!(!dir.path().join("node.json").exists(), "{patience}");
    }
}

#[test]
fn a_node_can_be_started_in_json() {
    let dir = tempfile::tempdir().unwrap();
    let node = RunningNode::start(dir.path(), &["--log-format", "json"]);
    let said = node.said.clone();
    let (status, rest) = node.terminate();
    assert_eq!(status.code(), Some(0));
    for line in said.lines().chain(rest.lines()) {
        let parsed: Result<serde_json::Value, _> = serde_json::from_str(line);
        assert!(parsed.is_ok_and(|line| line["timestamp"].is_string()), "{line}");
    }
}

#[test]
fn a_second_server_on_the_same_directory_is_refused_with_a_sentence() {
    let dir = tempfile::tempdir().unwrap();
    let node = RunningNode::start(dir.path(), &[]);
    let second = run(&["serve", "--data-dir", dir.path().to_str().unwrap(), "--listen", "127.0.0.1:0"]);
    assert_eq!(second.code, 1, "{second:#?}");
    assert!(second.err.contains("is in use by another process: stop it, or choose another --data-dir"), "{second:#?}");
    node.write("phone,device_id=p v=1 1\n");
}

/// The system takes its time to end a process with much memory, and whoever restarts it does not wait for that.
#[test]
fn a_node_starts_again_at_once_after_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let killed = RunningNode::start(dir.path(), &[]);
    killed.write("phone,device_id=p v=1 1\n");
    let pid = rustix::process::Pid::from_raw(killed.pid() as i32).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    let address = killed.url.trim_start_matches("http://").to_owned();
    let again = alluvium(&["serve", "--data-dir", dir.path().to_str().unwrap(), "--listen", &address]);
    let node = RunningNode::of(again, dir.path());
    assert_eq!(node.ask(&["sql", "SELECT v FROM phone"]).done(), "v\n1.0\n");
}

#[test]
fn doctor_writes_nothing_into_what_it_looks_at() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().to_str().expect("a plain name");
    let node = RunningNode::start(dir.path(), &[]);
    node.write("m v=1 1\n");
    let ran = run(&["doctor", path]);
    assert!(ran.code == 1 && ran.err.contains("is in use by another process"), "{ran:#?}");
    node.terminate();
    // As in a copy that a backup has made without it.
    let lock = dir.path().join("LOCK");
    std::fs::remove_file(&lock).expect("it is there");
    assert!(run(&["doctor", path]).done().contains("no damage"));
    assert!(!lock.exists());
}

/// A disk that is not mounted: only what was beside it says that there was more.
#[test]
fn doctor_names_what_is_missing_though_nothing_else_is_left() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    node.write("m v=1 1\n");
    node.terminate();
    for folder in ["meta", "shards"] {
        std::fs::remove_dir_all(dir.path().join(folder)).expect("it is there");
    }
    let ran = run(&["doctor", dir.path().to_str().expect("a plain name")]);
    let all = format!("{}{}", ran.out, ran.err);
    assert!(ran.code == 1 && all.contains("/meta") && all.contains("/shards/0"), "{ran:#?}");
}

#[test]
fn a_port_in_use_names_listen() {
    let dir = tempfile::tempdir().unwrap();
    let node = RunningNode::start(&dir.path().join("one"), &[]);
    let address = node.url.trim_start_matches("http://");
    let second = run(&["serve", "--data-dir", dir.path().join("two").to_str().unwrap(), "--listen", address]);
    assert_eq!(second.code, 1, "{second:#?}");
    assert!(second.err.contains(address) && second.err.contains("--listen"), "{second:#?}");
}

#[test]
fn listening_beyond_loopback_is_refused_with_the_ways_out() {
    let dir = tempfile::tempdir().unwrap();
    for listen in ["0.0.0.0:0", "[::]:0"] {
        let ran = run(&["serve", "--data-dir", dir.path().to_str().unwrap(), "--listen", listen]);
        assert_eq!(ran.code, 2, "{ran:#?}");
        assert!(ran.err.contains("refusing to listen") && ran.err.contains("ways out"), "{ran:#?}");
    }
}

#[test]
fn kill_9_keeps_every_acknowledged_row() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..3 {
        let node = RunningNode::start(dir.path(), &[]);
        let lines: String = (0..1_000).map(|i| format!("phone,device_id=p{} round={round}i {}\n", i % 7, round * 1_000 + i + 1)).collect();
        node.write(&lines);
        if round == 1 {
            node.ask(&["sql", "FLUSH"]).done();
        }
        node.kill();
    }
    let node = RunningNode::start(dir.path(), &[]);
    let counted = node.ask(&["sql", "SELECT round, count(*) AS n FROM phone GROUP BY round ORDER BY round"]).done();
    assert_eq!(counted, "round,n\n0,1000\n1,1000\n2,1000\n");
}

#[test]
fn damage_is_exit_code_1_though_nobody_reads_of_it() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    RunningNode::start(dir.path(), &[]).terminate();
    std::fs::remove_file(dir.path().join("identity")).expect("it is there");
    let doctor = || alluvium(&["doctor", dir.path().to_str().expect("a plain name")]);
    assert_eq!(doctor().output().expect("the program starts").status.code(), Some(1));
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let output = doctor().stdout(writer).stderr(Stdio::piped()).spawn().expect("the program starts").wait_with_output().expect("it ends");
    assert!(output.status.code() == Some(1) && output.stderr.starts_with(b"error: 1 damaged"), "{output:?}");
}

#[test]
fn a_cluster_that_cannot_be_is_refused_before_anything_starts() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let folder = dir.path().join("c");
    let dev = ["cluster", "dev", "--data-dir", folder.to_str().expect("a plain name")];
    let ran = run(&[&dev[..], &["--storage", "2", "--replicas", "3"]].concat());
    assert!(ran.code == 2 && ran.err.contains("2 storage nodes cannot keep 3 replicas"), "{ran:#?}");
    let ran = run(&[&dev[..], &["--base-port", "65519"]].concat());
    assert!(ran.code == 2 && ran.err.contains("no room for 18 ports: 65518 does"), "{ran:#?}");
    let ran = run(&[&dev[..], &["--restart", "storage-1"]].concat());
    assert!(ran.code == 3 && ran.err.contains("start it first"), "{ran:#?}");
    let ran = run(&[&dev[..], &["--restart", "storage-1", "--base-port", "4000"]].concat());
    assert_eq!(ran.code, 2, "{ran:#?}");
    assert!(!folder.exists());
}

#[test]
fn a_node_that_its_peers_could_not_reach_says_so() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().to_str().expect("a plain name");
    // An address for documentation (RFC 5737): no machine has it.
    let start = ["serve", "--listen", "127.0.0.1:0", "--rpc-listen", "127.0.0.1:0", "--data-dir", path, "--join", "203.0.113.7:2559"];
    let mut serve = alluvium(&start).stderr(Stdio::piped()).spawn().expect("the program starts");
    let mut said = BufReader::new(serve.stderr.take().expect("piped")).lines().map(|line| line.expect("it speaks UTF-8"));
    let first = said.find(|line| line.contains("203.0.113.7")).unwrap_or_default();
    if !first.contains("203.0.113.7:2559 of --join is on another machine") {
        serve.kill().expect("it runs");
    }
    assert_eq!(serve.wait().expect("it ends").code(), Some(2), "{first}");
}

#[test]
fn a_node_that_could_only_search_for_ever_says_so() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data_dir = dir.path().join("data");
    let path = data_dir.to_str().expect("a plain name");
    for roles in ["storage", "ingest,storage"] {
        let start = ["serve", "--listen", "127.0.0.1:0", "--rpc-listen", "127.0.0.1:0", "--data-dir", path, "--roles", roles];
        let mut serve = alluvium(&start).stderr(Stdio::piped()).spawn().expect("the program starts");
        let mut first = String::new();
        BufReader::new(serve.stderr.take().expect("piped")).read_line(&mut first).expect("it speaks UTF-8");
        // One that searches for ever says so after a while.
        if !first.contains("--join HOST:PORT names one; --bootstrap-expect 1 founds one") {
            serve.kill().expect("it runs");
        }
        assert_eq!(serve.wait().expect("it ends").code(), Some(2), "{first}");
        assert!(!data_dir.exists());
    }
    let more = ["--rpc-listen", "127.0.0.1:0", "--roles", "ingest,storage"];
    RunningNode::start(&data_dir, &[&more[..], &["--bootstrap-expect", "1"]].concat()).terminate();
    RunningNode::start(&data_dir, &more).terminate();
}

#[test]
fn a_node_that_waits_for_its_cluster_says_so_to_whoever_asks() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let port = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port").local_addr().expect("an address").port();
    let (address, data_dir) = (format!("127.0.0.1:{port}"), dir.path().join("data"));
    let more = ["--rpc-listen", "127.0.0.1:0", "--roles", "storage", "--join", "127.0.0.1:1"];
    let start = ["serve", "--listen", &address, "--data-dir", data_dir.to_str().expect("a plain name")];
    let mut serve = alluvium(&[&start[..], &more].concat()).stderr(Stdio::null()).spawn().expect("the program starts");
    // It is not reached before it listens.
    let status = std::iter::repeat_with(|| run(&["cluster", "status", "--url", &address])).find(|ran| ran.code != 3);
    let health = TcpStream::connect(&address).and_then(|mut stream| {
        stream.write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).map(|_| answer)
    });
    serve.kill().expect("it runs");
    serve.wait().expect("it ends");
    let status = status.expect("it repeats without end");
    assert!(status.code == 1 && status.err.contains("this node is starting") && status.err.contains("503"), "{status:#?}");
    let health = health.expect("an answer");
    assert!(health.starts_with("HTTP/1.1 503 ") && health.contains("\r\nretry-after: 1\r\n"), "{health}");
}

/// A node that founds a cluster, and a second one with this role.
fn two_nodes(dir: &std::path::Path, role: &str) -> (RunningNode, RunningNode) {
    let rpc = {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        listener.local_addr().expect("an address").to_string()
    };
    let start = |name: &str, more: &[&str]| {
        let mut arguments = vec!["--node-id", name, "--join", &rpc, "--auto-create-databases", "false"];
        arguments.extend(more);
        RunningNode::start(&dir.join(name), &arguments)
    };
    let first = start("first", &["--rpc-listen", &rpc, "--bootstrap-expect", "1"]);
    (first, start("second", &["--rpc-listen", "127.0.0.1:0", "--roles", role]))
}

/// The query ends by its own deadline, which is what its asker hears.
#[test]
fn a_node_that_ends_works_on_for_the_queries_of_others() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (first, second) = two_nodes(dir.path(), "query");
    first.write(&(0..2_000).map(|i| format!("phone,device_id=p{i} v={i} 1\n")).collect::<String>());
    let endless = "SELECT count(*) AS n FROM phone a, phone b, phone c WHERE sin(a.v + b.v + c.v) > 2";
    let asking = std::thread::spawn(move || second.ask(&["sql", "--timeout", "8s", endless]));
    let seen = "SELECT count(*) > 0 AS seen FROM system.queries \
        WHERE node_id = 'first' AND state = 'running' AND sql LIKE '%sin(%' AND sql NOT LIKE '%system%'";
    while first.ask(&["sql", seen]).done() != "seen\ntrue\n" {
        assert!(!asking.is_finished(), "it has ended before it was seen to run");
    }
    let (status, rest) = first.terminate();
    let asked = asking.join().expect("it ends");
    assert_eq!(status.code(), Some(0), "{rest}");
    assert!(asked.err.contains("was stopped at its deadline"), "{asked:#?}\n{rest}");
}

#[test]
fn a_database_that_another_node_has_made_can_be_written_to_at_once() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (first, second) = two_nodes(dir.path(), "ingest");
    for i in 0..20 {
        let database = format!("d{i}");
        first.ask(&["sql", &format!("CREATE DATABASE {database}")]).done();
        let file = dir.path().join("lines");
        std::fs::write(&file, "m v=1 1\n").expect("a file");
        second.ask(&["write", "--db", &database, file.to_str().expect("a plain name")]).done();
    }
    let ran = second.ask(&["write", "--db", "nowhere", dir.path().join("lines").to_str().expect("a plain name")]);
    assert!(ran.code != 0 && ran.err.contains("nowhere"), "{ran:#?}");
}

#[test]
fn a_shard_that_is_not_there_or_is_split_outside_of_its_range_is_named() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &["--node-id", "n1"]);
    let asked = |arguments: &[&str]| {
        let ran = run(&[&["cluster"], arguments, &["--url", &node.url]].concat());
        assert_eq!(ran.code, 1, "{arguments:?}: {ran:#?}");
        ran.err
    };
    for arguments in [&["split", "99"][..], &["recover", "--accept-loss", "99"], &["move", "99", "n1"]] {
        assert_eq!(asked(arguments), "error: there is no shard 99\n", "{arguments:?}");
    }
    let told = asked(&["recover", "--accept-loss", "metadata"]);
    assert!(told.contains("1 of the 1 nodes that keep the metadata are in reach: nothing of it is lost"), "{told}");
    let told = asked(&["split", "1", "--at", "5"]);
    assert!(told.contains("shard 1 cannot be split at 5: its routing hashes are 9223372036854775808 to 18446744073709551615"), "{told}");
}

#[test]
fn a_move_to_the_node_that_leads_says_that_it_does() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &["--node-id", "n1"]);
    let ran = run(&["cluster", "move", "1", "n1", "--url", &node.url]);
    assert_eq!((ran.code, ran.err.as_str()), (0, "n1 leads shard 1 already\n"));
}

/// A node that was started where `ulimit` said this.
fn node_with_limit(limit: &str, data_dir: &std::path::Path) -> RunningNode {
    let dir = data_dir.to_str().expect("a plain name");
    let serve = alluvium(&["serve", "--data-dir", dir, "--listen", "127.0.0.1:0", "--shards", "2"]);
    let mut command = Command::new("sh");
    command.args(["-c", &format!("ulimit {limit} && exec \"$0\" \"$@\"")]).arg(serve.get_program()).args(serve.get_args());
    for (name, _) in serve.get_envs().filter(|(_, value)| value.is_none()) {
        command.env_remove(name);
    }
    RunningNode::of(command, data_dir)
}

/// Asks for `/metrics` on a connection that stays, and gives the open connections.
fn connections_of(client: &mut BufReader<TcpStream>) -> usize {
    client.get_mut().write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n").expect("the request is read");
    let (mut line, mut length) = (String::new(), 0);
    while line != "\r\n" {
        line.clear();
        client.read_line(&mut line).expect("a head");
        length = line.strip_prefix("content-length: ").map_or(length, |bytes| bytes.trim().parse().expect("a number"));
    }
    let mut text = vec![0; length];
    client.read_exact(&mut text).expect("a body");
    let text = String::from_utf8(text).expect("metrics are text");
    let open = text.lines().find_map(|line| line.strip_prefix("alluvium_http_connections "));
    open.expect("it is counted").parse().expect("a number")
}

#[test]
fn more_connections_than_files_may_be_open_do_not_end_a_node() {
    // The first is a limit that the node cannot raise, the second one that it can.
    for (limit, taken) in [("-n 160", 80), ("-S -n 160", 161)] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let node = node_with_limit(limit, dir.path());
        node.write("m v=1 1\n");
        let address = node.url.trim_start_matches("http://");
        let connect = || TcpStream::connect(address).expect("a connection");
        let mut client = BufReader::new(connect());
        connections_of(&mut client);
        let others: Vec<TcpStream> = (0..160).map(|_| connect()).collect();
        let patience = Instant::now() + Duration::from_secs(20);
        while connections_of(&mut client) < taken {
            assert!(Instant::now() < patience, "{limit}: {} connections are open", connections_of(&mut client));
        }
        let flush = "POST /sql HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 5\r\n\r\nFLUSH";
        client.get_mut().write_all(flush.as_bytes()).expect("the request is read");
        let mut answer = String::new();
        client.read_to_string(&mut answer).expect("an answer");
        assert!(answer.starts_with("HTTP/1.1 200 "), "{limit}: {answer}");
        drop(others);
    }
}
