//! End-to-end TLS tests for client and peer connections, including certificate renewal at runtime.

use std::path::{Path, PathBuf};

use crate::common::{RunningNode, alluvium, run};

/// Maximum number of attempts while waiting for a renewed certificate to be loaded. Each attempt
/// spawns a process and performs a handshake.
const MAX_ATTEMPTS: usize = 200;

fn fixture_path(name: &str) -> String {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../server/tests/tls")
        .join(name)
        .to_str()
        .expect("a UTF-8 path")
        .to_owned()
}

fn start(arguments: &[&str]) -> RunningNode {
    let dir = tempfile::tempdir().expect("a temporary directory").keep();
    let mut all = vec![
        "serve",
        "--data-dir",
        dir.to_str().expect("a UTF-8 path"),
        "--listen",
        "127.0.0.1:0",
        "--shards",
        "1",
    ];
    all.extend(arguments);
    RunningNode::from_command(alluvium(&all), &dir)
}

/// Removes a node's data directory when dropped.
struct DirectoryGuard(PathBuf);

impl Drop for DirectoryGuard {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Returns the peer RPC address of a node.
fn rpc_address(node: &RunningNode) -> String {
    let text = std::fs::read_to_string(node.data_dir.join("node.json"))
        .expect("node.json exists once the node is ready");
    let node_info: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    node_info["rpc"]
        .as_str()
        .expect("an RPC address")
        .to_owned()
}

fn run_query(url: &str, authority: &str) -> crate::common::CommandOutput {
    run(&[
        "sql",
        "SELECT 1 AS one",
        "--url",
        url,
        "--ca-file",
        &fixture_path(authority),
    ])
}

#[test]
fn renewed_certificate_is_loaded_without_restart() {
    let keys = tempfile::tempdir().expect("a temporary directory");
    let cert = keys.path().join("tls.crt");
    let key = keys.path().join("tls.key");
    let install = |name: &str| {
        std::fs::copy(fixture_path(&format!("{name}.key")), &key).expect("a key");
        std::fs::copy(fixture_path(&format!("{name}.pem")), &cert).expect("a certificate");
    };

    install("node");
    let node = start(&[
        "--tls-cert",
        cert.to_str().expect("a UTF-8 path"),
        "--tls-key",
        key.to_str().expect("a UTF-8 path"),
    ]);
    let _guard = DirectoryGuard(node.data_dir.clone());

    assert!(node.url.starts_with("https://"), "{}", node.log);
    assert_eq!(
        run_query(&node.url, "authority.pem").expect_success(),
        "one\n1\n"
    );

    let untrusted = run_query(&node.url, "other-authority.pem");
    assert!(
        untrusted.code == 3
            && untrusted.stderr.contains("UnknownIssuer")
            && untrusted.stderr.contains("--ca-file"),
        "{untrusted:#?}"
    );

    let plaintext = run(&[
        "sql",
        "SELECT 1",
        "--url",
        &node.url.replace("https", "http"),
    ]);
    assert_ne!(plaintext.code, 0, "plaintext requests must be rejected");

    install("renewed");
    let reloaded = (0..MAX_ATTEMPTS).any(|_| run_query(&node.url, "other-authority.pem").code == 0);
    assert!(reloaded, "the renewed certificate was never loaded");
    assert_ne!(run_query(&node.url, "authority.pem").code, 0);
}

#[test]
fn simulator_writes_and_verifies_over_tls() {
    let node = start(&[
        "--tls-cert",
        &fixture_path("node.pem"),
        "--tls-key",
        &fixture_path("node.key"),
    ]);
    let _guard = DirectoryGuard(node.data_dir.clone());
    let ca = fixture_path("authority.pem");
    let summary = run(&[
        "simulate",
        "--url",
        &node.url,
        "--ca-file",
        &ca,
        "--devices",
        "20",
        "--points",
        "2000",
        "--verify",
    ])
    .expect_success();
    assert!(
        summary.contains("lost 0 · unexpected 0 · mismatched 0 · duplicated 0"),
        "{summary}"
    );
}

#[test]
fn unusable_certificates_are_reported() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data_dir = dir.path().join("data");

    for (cert, key, expected_error) in [
        (
            fixture_path("nowhere.pem"),
            fixture_path("node.key"),
            "nowhere.pem",
        ),
        (
            fixture_path("node.key"),
            fixture_path("node.key"),
            "contains no PEM certificates",
        ),
        (
            fixture_path("node.pem"),
            fixture_path("renewed.key"),
            "invalid certificate in",
        ),
    ] {
        let start = [
            "serve",
            "--data-dir",
            data_dir.to_str().expect("a UTF-8 path"),
            "--listen",
            "127.0.0.1:0",
            "--tls-cert",
            &cert,
            "--tls-key",
            &key,
        ];
        let result = run(&start);
        assert!(
            result.code == 2 && result.stderr.contains(expected_error),
            "{result:#?}"
        );
    }
}

#[test]
fn nodes_with_a_common_ca_form_a_cluster() {
    let tls_args = [
        "--rpc-tls-cert",
        &fixture_path("node.pem"),
        "--rpc-tls-key",
        &fixture_path("node.key"),
        "--rpc-ca",
        &fixture_path("authority.pem"),
        "--rpc-listen",
        "127.0.0.1:0",
    ]
    .map(str::to_owned);
    let tls_args: Vec<&str> = tls_args.iter().map(String::as_str).collect();

    let first = start(
        &[
            &["--node-id", "storage", "--bootstrap-expect", "1"],
            &tls_args[..],
        ]
        .concat(),
    );
    let _first_guard = DirectoryGuard(first.data_dir.clone());
    let rpc = rpc_address(&first);

    let second = start(
        &[
            &["--node-id", "frontend", "--roles", "query", "--join", &rpc],
            &tls_args[..],
        ]
        .concat(),
    );
    let _second_guard = DirectoryGuard(second.data_dir.clone());

    first.write("m,device_id=d v=1 1\n");
    assert_eq!(
        second
            .run_client(&["sql", "SELECT v FROM m"])
            .expect_success(),
        "v\n1.0\n"
    );

    let nodes = second
        .run_client(&[
            "sql",
            "SELECT node_id, roles FROM system.nodes ORDER BY node_id",
        ])
        .expect_success();
    assert_eq!(
        nodes,
        "node_id,roles\nfrontend,query\nstorage,\"ingest,storage,query\"\n"
    );
}

#[test]
fn self_signed_certificate_works_unless_it_is_a_ca() {
    let good = start(&[
        "--tls-cert",
        &fixture_path("selfsigned.pem"),
        "--tls-key",
        &fixture_path("selfsigned.key"),
    ]);
    let _good_guard = DirectoryGuard(good.data_dir.clone());
    assert_eq!(
        run_query(&good.url, "selfsigned.pem").expect_success(),
        "one\n1\n"
    );

    let bad = start(&[
        "--tls-cert",
        &fixture_path("selfsigned-authority.pem"),
        "--tls-key",
        &fixture_path("selfsigned-authority.key"),
    ]);
    let _bad_guard = DirectoryGuard(bad.data_dir.clone());

    let ca = fixture_path("selfsigned-authority.pem");
    let simulate = [
        "simulate",
        "--url",
        &bad.url,
        "--ca-file",
        &ca,
        "--points",
        "10",
        "--retry-timeout",
        "1ms",
    ];

    for result in [
        run_query(&bad.url, "selfsigned-authority.pem"),
        run(&simulate),
    ] {
        assert_eq!(result.code, 3, "{result:#?}");
        let expected_error = format!("certificate of {}: ", bad.url);
        assert!(
            result.stderr.contains(&expected_error)
                && result.stderr.contains("CaUsedAsEndEntity")
                && result.stderr.contains("CA:FALSE"),
            "{result:#?}"
        );
        assert!(
            !result.stderr.contains("start a server with"),
            "{result:#?}"
        );
    }
}

#[test]
fn expired_certificate_is_logged() {
    let mut node = start(&[
        "--tls-cert",
        &fixture_path("expired.pem"),
        "--tls-key",
        &fixture_path("selfsigned.key"),
    ]);
    let _guard = DirectoryGuard(node.data_dir.clone());
    node.wait_for_log("certificate expired at 2021-01-01T00:00:00Z");
}

#[test]
fn log_identifies_which_certificate_was_rejected() {
    let tls_args = |name: &str, authority: &str| {
        [
            ("--rpc-tls-cert", format!("{name}.pem")),
            ("--rpc-tls-key", format!("{name}.key")),
            ("--rpc-ca", format!("{authority}.pem")),
        ]
        .map(|(flag, name)| format!("{flag}={}", fixture_path(&name)))
    };

    // The connecting side verifies the certificate first.
    for (trusted, owner) in [
        ("authority", "a peer's"),
        ("other-authority", "this node's"),
    ] {
        let [cert, key, authority] = tls_args("node", "authority");
        let mut first = start(&[
            "--bootstrap-expect",
            "1",
            "--rpc-listen",
            "127.0.0.1:0",
            &cert,
            &key,
            &authority,
        ]);
        let _guard = DirectoryGuard(first.data_dir.clone());

        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut command = alluvium(&[
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--rpc-listen",
            "127.0.0.1:0",
            "--join",
            &rpc_address(&first),
        ]);
        command
            .arg("--data-dir")
            .arg(dir.path())
            .args(tls_args("renewed", trusted));
        let mut second = RunningNode::spawn(command, dir.path());

        first.wait_for_log(&format!("{owner} --rpc-tls-cert was rejected"));
        if trusted != "authority" {
            second.wait_for_log("a peer's --rpc-tls-cert was rejected");
        }
    }
}
