//! Simulated devices, and the demo that shows them.

use super::*;

#[test]
fn a_simulation_has_the_same_bytes_for_the_same_seed() {
    let lines = |seed: &str| run(&["simulate", "--points", "500", "--devices", "20", "--seed", seed, "--out", "-"]).done();
    assert_eq!(lines("7"), lines("7"));
    assert_ne!(lines("7"), lines("8"));
    assert_eq!(lines("7").lines().count(), 500);
}

#[test]
fn lines_for_a_file_keep_their_rate_and_may_be_compressed() {
    let simulate = ["simulate", "--points", "80", "--devices", "20", "--out", "-"];
    let plain = run(&simulate).done();
    let started = Instant::now();
    let output = alluvium(&[&simulate[..], &["--gzip", "--rate", "100"]].concat()).output().expect("the program starts");
    // 80 lines go out in steps of 10.
    assert!(output.status.success() && started.elapsed() > Duration::from_millis(650), "{:?}: {output:?}", started.elapsed());
    let mut unpacked = String::new();
    flate2::read::MultiGzDecoder::new(&output.stdout[..]).read_to_string(&mut unpacked).expect("gzip");
    assert_eq!(unpacked, plain);
}

#[test]
fn a_simulation_starts_at_the_instant_that_is_named() {
    let lines = |start: &str| run(&["simulate", "--points", "20", "--devices", "2", "--start", start, "--out", "-"]).done();
    for (same, utc) in [("2026-01-01T02:00:00.5+02:00", "2026-01-01T00:00:00.5Z"), ("1969-12-31T23:59:59Z", "-1000000000")] {
        assert_eq!(lines(same), lines(utc), "{same}");
    }
}

#[test]
fn a_fleet_is_read_back_whole_after_flush_and_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let node = RunningNode::start(dir.path(), &["--flush-bytes", "1MiB"]);
    let arguments = ["--devices", "200", "--points", "20000", "--late", "5", "--duplicate", "2", "--offline", "10", "--gzip", "--verify"];
    let report = dir.path().join("report.json");
    let mut all = vec!["simulate", "--report", report.to_str().unwrap()];
    all.extend(arguments);
    let out = node.ask(&all).done();
    assert!(out.ends_with("lost 0 · invented 0 · altered 0 · doubled 0\n"), "{out}");
    let report: serde_json::Value = serde_json::from_slice(&std::fs::read(&report).unwrap()).unwrap();
    assert_eq!(report["acknowledged"], 20_000);
    let count = |node: &RunningNode| node.ask(&["sql", "SELECT (SELECT count(*) FROM phone) + (SELECT count(*) FROM watch) AS n"]).done();
    let before = count(&node);
    node.ask(&["sql", "COMPACT"]).done();
    assert_eq!(count(&node), before);
}

#[test]
fn a_simulation_tells_of_rows_that_were_there_before_it() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    // The same seed gives the same rows: whether the second run has stored any cannot be seen.
    for before in [None, Some("500 rows were there before this run")] {
        let ran = node.ask(&["simulate", "--points", "500", "--verify"]);
        assert!(ran.code == 0 && ran.out.ends_with("lost 0 · invented 0 · altered 0 · doubled 0\n"), "{ran:#?}");
        assert!(before.map_or(ran.err.is_empty(), |told| ran.err.contains(told) && ran.err.contains("--db")), "{ran:#?}");
    }
}

#[test]
fn a_simulation_tells_what_it_did_also_where_it_failed() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(&dir.path().join("data"), &[]);
    let token = |name: &str, can: &str, shown: &str| {
        run(&["token", "create", name, "--can", can, "--url", &node.url, "--token", shown]).done().trim().to_owned()
    };
    let admin = token("admin", "admin", "none");
    let device = token("device", "write", &admin);
    let ran = node.ask(&["simulate", "--points", "100", "--token", "wrong"]);
    assert!(ran.code == 1 && ran.out.starts_with("acknowledged 0 · refused 100 · ") && ran.err.contains("all 100 lines"), "{ran:#?}");
    // It may write, and nothing can be read back.
    let report = dir.path().join("report.json");
    let path = report.to_str().expect("a plain name");
    std::fs::write(&report, "longer than the next one".repeat(1_000)).expect("a file");
    let ran = node.ask(&["simulate", "--points", "100", "--token", &device, "--verify", "--report", path]);
    assert!(ran.code == 1 && ran.out.starts_with("acknowledged 100 · ") && ran.err.contains("reading back failed: 403"), "{ran:#?}");
    let told: serde_json::Value = serde_json::from_slice(&std::fs::read(&report).expect("a report")).expect("JSON");
    assert!(told["acknowledged"] == 100 && told["verdict"].is_null(), "{told}");
    let ran = node.ask(&["simulate", "--points", "100", "--token", &device, "--report", "/dev/full"]);
    assert!(ran.code == 1 && ran.out.starts_with("acknowledged 100 · ") && ran.err.contains("could not write /dev/full"), "{ran:#?}");
}

#[test]
fn a_simulation_whose_figures_have_no_place_does_not_begin() {
    let server = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}", server.local_addr().expect("an address"));
    let ran = run(&["simulate", "--url", &url, "--report", "/nowhere/report.json"]);
    assert!(ran.code == 1 && ran.err.contains("could not create /nowhere/report.json"), "{ran:#?}");
    server.set_nonblocking(true).expect("a socket");
    assert!(server.accept().is_err(), "somebody has asked it");
}

#[test]
fn a_simulation_that_cannot_begin_leaves_the_last_report_as_it_is() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let report = dir.path().join("report.json");
    std::fs::write(&report, "figures").expect("a file");
    let ran = run(&["simulate", "--url", "http://a b", "--report", report.to_str().expect("a plain name")]);
    assert!(ran.code == 2 && ran.err.contains("a b"), "{ran:#?}");
    assert_eq!(std::fs::read_to_string(&report).expect("it is there"), "figures");
}

#[test]
fn a_demo_that_is_told_to_end_leaves_nothing_behind() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let mut command = alluvium(&["demo"]);
    let mut demo =
        command.env("TMPDIR", temporary.path()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("the program starts");
    let mut first = [0; 1];
    demo.stdout.as_mut().expect("piped").read_exact(&mut first).expect("it begins to tell");
    assert_eq!(std::fs::read_dir(temporary.path()).expect("a folder").count(), 1);
    let pid = rustix::process::Pid::from_child(&demo);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("it runs");
    let _rest = demo.wait_with_output().expect("it ends");
    assert_eq!(std::fs::read_dir(temporary.path()).expect("a folder").count(), 0);
}

/// A demo in a folder with this `alluvium.toml`, and with these variables, begins to tell.
#[track_caller]
fn demo_begins(file: &str, variables: &[(&str, &str)]) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    std::fs::write(dir.path().join("alluvium.toml"), file).expect("a file");
    let mut command = alluvium(&["demo"]);
    command.current_dir(dir.path()).env("TMPDIR", dir.path()).envs(variables.iter().copied());
    let mut demo = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the program starts");
    let told = demo.stdout.as_mut().expect("piped").read(&mut [0; 1]).expect("it can be read");
    let pid = rustix::process::Pid::from_child(&demo);
    // It may have ended already.
    let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
    let output = demo.wait_with_output().expect("it ends");
    assert_eq!(told, 1, "{file:?} {variables:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn a_demo_knows_no_settings_of_its_machine() {
    // With either of them the node of `serve` does not start.
    demo_begins("roles = \"ingest\"", &[]);
    demo_begins("", &[("ALLUVIUM_ROLES", "ingest"), ("ALLUVIUM_SHARDS", "none")]);
}

#[test]
fn variables_for_other_commands_are_no_wrong_usage() {
    demo_begins("", &[("ALLUVIUM_TOKEN", "x"), ("ALLUVIUM_CA_FILE", "/nowhere")]);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("other.toml");
    std::fs::write(&file, "shards = 3").expect("a file");
    let output = alluvium(&["config", "check"]).arg(&file).env("ALLUVIUM_CONFIG", "/nowhere").output().expect("the program starts");
    let told = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && told.contains("other.toml is fine"), "{told}");
}

#[test]
fn a_slow_simulation_keeps_its_rate_and_ends_with_its_duration() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(&dir.path().join("data"), &[]);
    let report = dir.path().join("report.json");
    for (arguments, points) in [(["--duration", "1s", "--rate", "100"], 100), (["--points", "80", "--rate", "100"], 80)] {
        let all = [&["simulate", "--devices", "20", "--report", report.to_str().expect("a plain name")][..], &arguments].concat();
        node.ask(&all).done();
        let told: serde_json::Value = serde_json::from_slice(&std::fs::read(&report).expect("a report")).expect("JSON");
        let seconds = told["seconds"].as_f64().expect("a number");
        // 80 lines go out in steps of 10, the last of them after 0.7 s.
        assert!(seconds > 0.65 && seconds < 10.0, "{arguments:?}: {told}");
        let made = told["points"].as_u64().expect("a number");
        // A machine that is busy may reach the end before the last of its steps.
        assert!(made <= points && (arguments[0] != "--points" || made == points), "{arguments:?}: {told}");
    }
}

#[test]
fn ctrl_c_ends_a_simulation_that_writes_lines_into_a_file() {
    // Whether it was heard was a matter of chance.
    for _ in 0..8 {
        let mut simulate = alluvium(&["simulate", "--duration", "1h", "--out", "-"]);
        let mut simulate = simulate.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("the program starts");
        let mut out = simulate.stdout.take().expect("piped");
        out.read_exact(&mut [0; 1]).expect("it makes lines");
        let pid = rustix::process::Pid::from_child(&simulate);
        rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("it runs");
        // The pipe is full and stays so.
        assert_eq!(simulate.wait().expect("it ends").code(), Some(130));
        drop(out);
    }
}

#[test]
fn a_signal_ends_a_simulation_with_what_was_answered() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(&dir.path().join("data"), &[]);
    let report = dir.path().join("report.json");
    for (kind, signal) in [("phone", rustix::process::Signal::INT), ("watch", rustix::process::Signal::TERM)] {
        let mut simulate = alluvium(&["simulate", "--duration", "1h", "--rate", "1000", "--kinds", kind, "--url", &node.url, "--report"]);
        let simulate = simulate.arg(&report).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("the program starts");
        let tables = format!("SELECT count(*) AS n FROM information_schema.tables WHERE table_name = '{kind}'");
        while node.ask(&["sql", &tables]).done() == "n\n0\n" {}
        while node.ask(&["sql", &format!("SELECT count(*) AS n FROM {kind}")]).done() == "n\n0\n" {}
        rustix::process::kill_process(rustix::process::Pid::from_child(&simulate), signal).expect("it runs");
        let output = simulate.wait_with_output().expect("it ends");
        let told = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(130) && told.contains("acknowledged ") && told.contains(" · refused 0 · "), "{told}");
        assert!(!report.exists(), "it has no figures");
    }
}

/// What was to be found out is in the report and in the exit code.
#[test]
fn a_simulation_that_nobody_listens_to_ends_as_it_would() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(&dir.path().join("data"), &[]);
    run(&["token", "create", "admin", "--can", "admin", "--url", &node.url]).done();
    let report = dir.path().join("report.json");
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let path = report.to_str().expect("a plain name");
    let mut simulate = alluvium(&["simulate", "--points", "10", "--token", "wrong", "--report", path, "--url", &node.url]);
    let ended = simulate.stdout(writer).stderr(Stdio::null()).status().expect("the program starts");
    assert_eq!(ended.code(), Some(1));
    assert!(report.exists());
}

#[test]
fn a_simulation_at_the_end_of_time_is_wrong_usage() {
    for start in ["9223372036854775000", "9223372036854775807"] {
        for points in ["100", "1000000"] {
            let ran = run(&["simulate", "--start", start, "--points", points, "--out", "-"]);
            assert!(ran.code == 2 && ran.err.contains("let it start earlier"), "{ran:#?}");
        }
    }
}

#[test]
fn more_devices_than_the_machine_has_room_for_are_wrong_usage() {
    let ran = run(&["simulate", "--devices", "4294967295", "--points", "1", "--out", "-"]);
    assert!(ran.code == 2 && ran.err.contains("give fewer --devices"), "{ran:#?}");
}
