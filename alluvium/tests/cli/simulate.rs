//! Tests for `alluvium simulate` and `alluvium demo`.

use super::*;

#[test]
fn simulation_output_is_deterministic_for_a_seed() {
    let lines = |seed: &str| {
        run(&[
            "simulate",
            "--points",
            "500",
            "--devices",
            "20",
            "--seed",
            seed,
            "--out",
            "-",
        ])
        .expect_success()
    };
    assert_eq!(lines("7"), lines("7"));
    assert_ne!(lines("7"), lines("8"));
    assert_eq!(lines("7").lines().count(), 500);
}

#[test]
fn file_output_honors_rate_and_supports_gzip() {
    let simulate = [
        "simulate",
        "--points",
        "80",
        "--devices",
        "20",
        "--out",
        "-",
    ];
    let uncompressed = run(&simulate).expect_success();
    let started = Instant::now();
    let output = alluvium(&[&simulate[..], &["--gzip", "--rate", "100"]].concat())
        .output()
        .expect("failed to run the binary");
    // The 80 lines are emitted in batches of 10.
    assert!(
        output.status.success() && started.elapsed() > Duration::from_millis(650),
        "{:?}: {output:?}",
        started.elapsed()
    );
    let mut decompressed = String::new();
    flate2::read::MultiGzDecoder::new(&output.stdout[..])
        .read_to_string(&mut decompressed)
        .expect("gzip");
    assert_eq!(decompressed, uncompressed);
}

#[test]
fn simulation_starts_at_the_given_timestamp() {
    let lines = |start: &str| {
        run(&[
            "simulate",
            "--points",
            "20",
            "--devices",
            "2",
            "--start",
            start,
            "--out",
            "-",
        ])
        .expect_success()
    };
    for (equivalent, utc) in [
        ("2026-01-01T02:00:00.5+02:00", "2026-01-01T00:00:00.5Z"),
        ("1969-12-31T23:59:59Z", "-1000000000"),
    ] {
        assert_eq!(lines(equivalent), lines(utc), "{equivalent}");
    }
}

#[test]
fn fleet_data_is_intact_after_flush_and_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let node = RunningNode::start(dir.path(), &["--flush-bytes", "1MiB"]);
    let arguments = [
        "--devices",
        "200",
        "--points",
        "20000",
        "--late",
        "5",
        "--duplicate",
        "2",
        "--offline",
        "10",
        "--gzip",
        "--verify",
    ];

    let report = dir.path().join("report.json");
    let mut full_args = vec!["simulate", "--report", report.to_str().unwrap()];
    full_args.extend(arguments);
    let out = node.run_client(&full_args).expect_success();
    assert!(
        out.ends_with("lost 0 · unexpected 0 · mismatched 0 · duplicated 0\n"),
        "{out}"
    );

    let report: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&report).unwrap()).unwrap();
    assert_eq!(report["acknowledged"], 20_000);

    let count = |node: &RunningNode| {
        node.run_client(&[
            "sql",
            "SELECT (SELECT count(*) FROM phone) + (SELECT count(*) FROM watch) AS n",
        ])
        .expect_success()
    };
    let before = count(&node);
    node.run_client(&["sql", "COMPACT"]).expect_success();
    assert_eq!(count(&node), before);
}

#[test]
fn simulation_warns_about_preexisting_rows() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    // The same seed produces the same rows, so verification cannot detect whether the second run
    // stored any.
    for expected_warning in [None, Some("500 rows existed before this run")] {
        let result = node.run_client(&["simulate", "--points", "500", "--verify"]);
        assert!(
            result.code == 0
                && result
                    .stdout
                    .ends_with("lost 0 · unexpected 0 · mismatched 0 · duplicated 0\n"),
            "{result:#?}"
        );
        assert!(
            expected_warning.map_or(result.stderr.is_empty(), |warning| result
                .stderr
                .contains(warning)
                && result.stderr.contains("--db")),
            "{result:#?}"
        );
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
fn failed_simulation_still_prints_its_summary() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(&dir.path().join("data"), &[]);
    let token = |name: &str, permissions: &str, admin_token: &str| {
        run(&[
            "token",
            "create",
            name,
            "--permissions",
            permissions,
            "--url",
            &node.url,
            "--token",
            admin_token,
        ])
        .expect_success()
        .trim()
        .to_owned()
    };

    let admin = token("admin", "admin", "none");
    let device = token("device", "write", &admin);

    let result = node.run_client(&["simulate", "--points", "100", "--token", "wrong"]);
    assert!(
        result.code == 1
            && result
                .stdout
                .starts_with("acknowledged 0 · rejected 100 · ")
            && result.stderr.contains("all 100 lines"),
        "{result:#?}"
    );

    // The token has write access only, so verification fails.
    let report = dir.path().join("report.json");
    let path = report.to_str().expect("a UTF-8 path");
    std::fs::write(&report, "longer than the next one".repeat(1_000)).expect("a file");
    let result = node.run_client(&[
        "simulate", "--points", "100", "--token", &device, "--verify", "--report", path,
    ]);
    assert!(
        result.code == 1
            && result.stdout.starts_with("acknowledged 100 · ")
            && result.stderr.contains("read-back failed: 403"),
        "{result:#?}"
    );
    let json: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&report).expect("a report")).expect("JSON");
    assert!(
        json["acknowledged"] == 100 && json["verdict"].is_null(),
        "{json}"
    );

    let result = node.run_client(&[
        "simulate",
        "--points",
        "100",
        "--token",
        &device,
        "--report",
        "/dev/full",
    ]);
    assert!(
        result.code == 1
            && result.stdout.starts_with("acknowledged 100 · ")
            && result.stderr.contains("could not write /dev/full"),
        "{result:#?}"
    );
}

#[test]
fn simulation_does_not_start_if_report_cannot_be_created() {
    let server = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}", server.local_addr().expect("an address"));
    let result = run(&[
        "simulate",
        "--url",
        &url,
        "--report",
        "/nowhere/report.json",
    ]);
    assert!(
        result.code == 1
            && result
                .stderr
                .contains("could not create /nowhere/report.json"),
        "{result:#?}"
    );
    server.set_nonblocking(true).expect("a socket");
    assert!(
        server.accept().is_err(),
        "the simulator connected to the server"
    );
}

#[test]
fn simulation_that_fails_to_start_preserves_previous_report() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let report = dir.path().join("report.json");
    std::fs::write(&report, "old report").expect("a file");
    let result = run(&[
        "simulate",
        "--url",
        "http://a b",
        "--report",
        report.to_str().expect("a UTF-8 path"),
    ]);
    assert!(
        result.code == 2 && result.stderr.contains("a b"),
        "{result:#?}"
    );
    assert_eq!(
        std::fs::read_to_string(&report).expect("it should exist"),
        "old report"
    );
}

#[test]
fn demo_removes_temporary_files_on_sigterm() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let mut command = alluvium(&["demo"]);
    let mut demo = command
        .env("TMPDIR", temporary.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("failed to run the binary");

    let mut first = [0; 1];
    demo.stdout
        .as_mut()
        .expect("piped")
        .read_exact(&mut first)
        .expect("failed to read the first output");
    assert_eq!(
        std::fs::read_dir(temporary.path())
            .expect("a directory")
            .count(),
        1
    );

    let pid = rustix::process::Pid::from_child(&demo);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM)
        .expect("failed to signal the process");
    let _rest = demo
        .wait_with_output()
        .expect("failed to wait for completion");
    assert_eq!(
        std::fs::read_dir(temporary.path())
            .expect("a directory")
            .count(),
        0
    );
}

/// Asserts that the demo starts printing output when run with the given `alluvium.toml` and
/// environment variables.
#[track_caller]
fn assert_demo_starts(file: &str, variables: &[(&str, &str)]) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    std::fs::write(dir.path().join("alluvium.toml"), file).expect("a file");
    let mut command = alluvium(&["demo"]);
    command
        .current_dir(dir.path())
        .env("TMPDIR", dir.path())
        .envs(variables.iter().copied());
    let mut demo = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("failed to run the binary");
    let bytes_read = demo
        .stdout
        .as_mut()
        .expect("piped")
        .read(&mut [0; 1])
        .expect("failed to read stdout");
    let pid = rustix::process::Pid::from_child(&demo);
    // The process may have exited already.
    let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
    let output = demo
        .wait_with_output()
        .expect("failed to wait for completion");
    assert_eq!(
        bytes_read,
        1,
        "{file:?} {variables:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn demo_ignores_config_file_and_environment() {
    // Either configuration would prevent `alluvium serve` from starting.
    assert_demo_starts("roles = \"ingest\"", &[]);
    assert_demo_starts(
        "",
        &[("ALLUVIUM_ROLES", "ingest"), ("ALLUVIUM_SHARDS", "none")],
    );
}

#[test]
fn environment_variables_of_other_commands_are_ignored() {
    assert_demo_starts(
        "",
        &[("ALLUVIUM_TOKEN", "x"), ("ALLUVIUM_CA_FILE", "/nowhere")],
    );
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("other.toml");
    std::fs::write(&file, "shards = 3").expect("a file");
    let output = alluvium(&["config", "check"])
        .arg(&file)
        .env("ALLUVIUM_CONFIG", "/nowhere")
        .output()
        .expect("failed to run the binary");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && stderr.contains("other.toml is valid"),
        "{stderr}"
    );
}

#[test]
fn slow_simulation_honors_rate_and_duration() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(&dir.path().join("data"), &[]);
    let report = dir.path().join("report.json");
    for (arguments, points) in [
        (["--duration", "1s", "--rate", "100"], 100),
        (["--points", "80", "--rate", "100"], 80),
    ] {
        let full_args = [
            &[
                "simulate",
                "--devices",
                "20",
                "--report",
                report.to_str().expect("a UTF-8 path"),
            ][..],
            &arguments,
        ]
        .concat();
        node.run_client(&full_args).expect_success();
        let json: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&report).expect("a report")).expect("JSON");
        let seconds = json["seconds"].as_f64().expect("a number");
        // The 80 lines are sent in batches of 10, the last one after 0.7 s.
        assert!(seconds > 0.65 && seconds < 10.0, "{arguments:?}: {json}");
        let generated = json["points"].as_u64().expect("a number");
        // On a busy machine the duration may elapse before the last batch is sent.
        assert!(
            generated <= points && (arguments[0] != "--points" || generated == points),
            "{arguments:?}: {json}"
        );
    }
}

#[test]
fn ctrl_c_stops_simulation_writing_to_a_file() {
    // Repeat because this is a regression test for a race in signal handling.
    for _ in 0..8 {
        let mut simulate = alluvium(&["simulate", "--duration", "1h", "--out", "-"])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("failed to run the binary");
        let mut out = simulate.stdout.take().expect("piped");
        out.read_exact(&mut [0; 1])
            .expect("failed to read the first line");
        let pid = rustix::process::Pid::from_child(&simulate);
        rustix::process::kill_process(pid, rustix::process::Signal::INT)
            .expect("failed to signal the process");
        // The pipe is full and is never drained.
        assert_eq!(
            simulate
                .wait()
                .expect("failed to wait for completion")
                .code(),
            Some(130)
        );
        drop(out);
    }
}

#[test]
fn interrupted_simulation_reports_acknowledged_points() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(&dir.path().join("data"), &[]);
    let report = dir.path().join("report.json");

    for (kind, signal) in [
        ("phone", rustix::process::Signal::INT),
        ("watch", rustix::process::Signal::TERM),
    ] {
        let simulate = alluvium(&[
            "simulate",
            "--duration",
            "1h",
            "--rate",
            "1000",
            "--kinds",
            kind,
            "--url",
            &node.url,
            "--report",
        ])
        .arg(&report)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("failed to run the binary");

        let tables = format!(
            "SELECT count(*) AS n FROM information_schema.tables WHERE table_name = '{kind}'"
        );
        while node.run_client(&["sql", &tables]).expect_success() == "n\n0\n" {}
        while node
            .run_client(&["sql", &format!("SELECT count(*) AS n FROM {kind}")])
            .expect_success()
            == "n\n0\n"
        {}

        rustix::process::kill_process(rustix::process::Pid::from_child(&simulate), signal)
            .expect("failed to signal the process");
        let output = simulate
            .wait_with_output()
            .expect("failed to wait for completion");

        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(130)
                && stderr.contains("acknowledged ")
                && stderr.contains(" · rejected 0 · "),
            "{stderr}"
        );
        assert!(
            !report.exists(),
            "an interrupted run must not write a report"
        );
    }
}

/// The outcome is still available from the report and the exit code.
#[test]
fn closed_stdout_does_not_change_simulation_outcome() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(&dir.path().join("data"), &[]);
    run(&[
        "token",
        "create",
        "admin",
        "--permissions",
        "admin",
        "--url",
        &node.url,
    ])
    .expect_success();
    let report = dir.path().join("report.json");
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let path = report.to_str().expect("a UTF-8 path");
    let mut simulate = alluvium(&[
        "simulate", "--points", "10", "--token", "wrong", "--report", path, "--url", &node.url,
    ]);
    let status = simulate
        .stdout(writer)
        .stderr(Stdio::null())
        .status()
        .expect("failed to run the binary");
    assert_eq!(status.code(), Some(1));
    assert!(report.exists());
}

#[test]
fn start_time_that_overflows_is_a_usage_error() {
    for start in ["9223372036854775000", "9223372036854775807"] {
        for points in ["100", "1000000"] {
            let result = run(&[
                "simulate", "--start", start, "--points", points, "--out", "-",
            ]);
            assert!(
                result.code == 2 && result.stderr.contains("use an earlier start time"),
                "{result:#?}"
            );
        }
    }
}

#[test]
fn device_count_exceeding_memory_is_a_usage_error() {
    let result = run(&[
        "simulate",
        "--devices",
        "4294967295",
        "--points",
        "1",
        "--out",
        "-",
    ]);
    assert!(
        result.code == 2 && result.stderr.contains("reduce --devices"),
        "{result:#?}"
    );
}
