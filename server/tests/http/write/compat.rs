//! Tests for the compatibility endpoints that clients call in addition to writes.

use serde_json::json;

use super::node::IngestNode;

#[tokio::test]
async fn probe_responses_match_client_expectations() {
    let node = IngestNode::start().await;
    for method in ["GET", "HEAD", "POST"] {
        let response = node.send(&format!("{method} /ping"), &[], b"").await;
        assert_eq!((response.status, response.body.len()), (204, 0), "{method}");
    }

    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(
        node.send("GET /ping?verbose=true", &[], b"").await.json(),
        json!({"version": version})
    );

    let health = node
        .send("GET /health", &["Accept: application/json"], b"")
        .await;
    assert_eq!(health.status, 200);
    let expected = json!({"name": "alluvium", "message": "ready for queries and writes", "status": "pass", "version": version, "checks": []});
    assert_eq!(health.json(), expected);
    assert_eq!(
        node.send("GET /health", &["Accept: text/plain"], b"")
            .await
            .text(),
        "OK"
    );
    assert_eq!(
        node.send("GET /health", &[], b"").await.json()["status"],
        "pass"
    );

    let ready = node.send("GET /ready", &[], b"").await.json();
    assert_eq!(
        (&ready["status"], &ready["started"]),
        (&json!("ready"), &json!("2023-11-14T22:13:20Z"))
    );

    let settings = node.send("GET /settings", &[], b"").await;
    assert_eq!(
        (settings.status, settings.header("content-type")),
        (200, Some("application/json"))
    );
    assert_eq!(
        settings.json()["config"]["line.proto.support.versions"],
        json!([1])
    );
}

#[tokio::test]
async fn influxql_creates_databases_and_shows_the_schema() {
    let node = IngestNode::start().await;
    let created = json!({"results": [{"statement_id": 0}]});
    let response = node
        .send("POST /query?q=CREATE+DATABASE+%22db1%22", &[], b"")
        .await;
    assert_eq!((response.status, response.json()), (200, created.clone()));

    let form = ["Content-Type: Application/X-WWW-Form-Urlencoded"];
    let response = node
        .send(
            "POST /query",
            &form,
            b"q=CREATE+DATABASE+%22telegraf%22&chunked=false",
        )
        .await;
    assert_eq!((response.status, response.json()), (200, created.clone()));
    assert_eq!(
        node.send(
            "GET /query?q=CREATE%20DATABASE%20db1&epoch=&db=&rp=&params=%7B%7D",
            &[],
            b""
        )
        .await
        .json(),
        created
    );

    let conflict = node
        .send(
            "GET /query?q=CREATE+DATABASE+db1+WITH+DURATION+3d",
            &[],
            b"",
        )
        .await
        .json();
    assert_eq!(
        conflict,
        json!({"results": [{"statement_id": 0, "error": "retention policy conflicts with an existing policy"}]})
    );

    let databases = json!({"results": [{"statement_id": 0, "series": [
        {"name": "databases", "columns": ["name"], "values": [["db1"], ["telegraf"]]},
    ]}]});
    assert_eq!(
        node.send("GET /query?q=SHOW+DATABASES", &[], b"")
            .await
            .json(),
        databases
    );

    node.write_ok(
        "/write?db=db1",
        "cpu,host=a usage=1.5,n=2i 1\nmem free=1u 1",
    )
    .await;
    let response = node
        .send(
            "GET /query?db=db1&q=SHOW+MEASUREMENTS%3B+SHOW+TAG+KEYS%3B+SHOW+FIELD+KEYS+FROM+cpu",
            &[],
            b"",
        )
        .await;
    let expected = json!({"results": [
        {"statement_id": 0, "series": [{"name": "measurements", "columns": ["name"], "values": [["cpu"], ["mem"]]}]},
        {"statement_id": 1, "series": [{"name": "cpu", "columns": ["tagKey"], "values": [["host"]]}]},
        {"statement_id": 2, "series": [
            {"name": "cpu", "columns": ["fieldKey", "fieldType"], "values": [["n", "integer"], ["usage", "float"]]},
        ]},
    ]});
    assert_eq!(response.json(), expected);

    let response = node
        .send("GET /query?db=nope&q=SHOW+MEASUREMENTS", &[], b"")
        .await;
    assert_eq!(
        (response.status, response.json()),
        (
            200,
            json!({"results": [{"statement_id": 0, "error": "database not found: nope"}]})
        )
    );
    assert_eq!(
        node.send("GET /query?q=SHOW+MEASUREMENTS", &[], b"")
            .await
            .json(),
        created
    );
}

#[tokio::test]
async fn head_creates_no_database() {
    let node = IngestNode::start().await;
    let response = node
        .send(
            "HEAD /query?q=SHOW+DATABASES%3B+CREATE+DATABASE+hd",
            &[],
            b"",
        )
        .await;
    assert_eq!((response.status, response.body.len()), (400, 0));
    assert!(node.cluster.catalog().databases.is_empty());
    assert_eq!(
        node.send("HEAD /query?q=SHOW+DATABASES", &[], b"")
            .await
            .status,
        200
    );
}

#[tokio::test]
async fn show_tag_values_reads_the_stored_rows() {
    let node = IngestNode::start().await;
    node.write_ok(
        "/write?db=d",
        "cpu,host=b v=1 1\ncpu,host=a v=1 1\ncpu v=1 1",
    )
    .await;
    for key in ["%3D+%22host%22", "%3D~+/.*/"] {
        let response = node
            .send(
                &format!("GET /query?db=d&q=SHOW+TAG+VALUES+WITH+KEY+{key}+LIMIT+5"),
                &[],
                b"",
            )
            .await;
        let series = json!([{"name": "cpu", "columns": ["key", "value"], "values": [["host", "a"], ["host", "b"]]}]);
        assert_eq!(
            response.json(),
            json!({"results": [{"statement_id": 0, "series": series}]})
        );
    }
}

#[tokio::test]
async fn unsupported_influxql_suggests_sql() {
    let node = IngestNode::start().await;
    let response = node.send("GET /query?db=d&q=from(bucket)", &[], b"").await;
    assert_eq!(response.status, 400);
    let error = response.error();
    assert!(
        error["error"]
            .as_str()
            .expect("an error message")
            .contains("POST /sql"),
        "{error}"
    );
    let response = node.send("GET /query?db=d", &[], b"").await;
    assert_eq!(
        (response.status, &response.error()["error"]),
        (400, &json!("missing required parameter \"q\""))
    );
}

#[tokio::test]
async fn databases_are_configured_as_in_influxdb_3() {
    let node = IngestNode::start().await;
    let json_type = ["Content-Type: application/json"];
    let path = "/api/v3/configure/database";
    let create = async |body: &str| {
        node.send(&format!("POST {path}"), &json_type, body.as_bytes())
            .await
    };

    assert_eq!(create("{\"db\":\"fleet\"}").await.status, 200);
    let duplicate = create("{\"db\":\"fleet\"}").await;
    assert_eq!(
        (duplicate.status, &duplicate.error()["code"]),
        (409, &json!("conflict"))
    );
    assert_eq!(create("{\"db\":\"system\"}").await.status, 400);

    let malformed = create("fleet").await;
    let expected_message = "could not read the body: expected {\"db\": \"name\"}, with \"retention_period\": \"7d\" \
         where rows expire";
    assert_eq!(
        (malformed.status, &malformed.error()["message"]),
        (400, &json!(expected_message))
    );

    let listed = node
        .send(&format!("GET {path}?format=json"), &[], b"")
        .await;
    assert_eq!(listed.json(), json!([{"iox::database": "fleet"}]));

    assert_eq!(
        node.send(&format!("DELETE {path}?db=fleet"), &[], b"")
            .await
            .status,
        200
    );
    assert_eq!(
        node.send(&format!("DELETE {path}?db=fleet"), &[], b"")
            .await
            .status,
        404
    );
    assert_eq!(
        node.send(&format!("GET {path}"), &[], b"").await.json(),
        json!([])
    );
}

#[tokio::test]
async fn retention_period_is_applied_and_unknown_keys_are_rejected() {
    let node = IngestNode::start().await;
    let create = async |body: &str| {
        node.send(
            "POST /api/v3/configure/database",
            &["Content-Type: application/json"],
            body.as_bytes(),
        )
        .await
    };

    const DAY: i64 = 86_400_000_000_000;
    for (name, period, retention) in [
        ("week", "\"7d\"", Some(7 * DAY)),
        ("hours", "\"1h 30m\"", Some(5_400_000_000_000)),
        ("words", "\"2 weeks\"", Some(14 * DAY)),
        ("ever", "\"none\"", None),
        ("null", "null", None),
    ] {
        let response = create(&format!(
            "{{\"db\":\"{name}\",\"retention_period\":{period}}}"
        ))
        .await;
        assert_eq!(response.status, 200, "{name}: {}", response.text());
        assert_eq!(
            node.cluster
                .catalog()
                .database(name)
                .expect("it should exist")
                .retention_ns,
            retention,
            "{name}"
        );
    }

    for (rest, expected_error) in [
        (
            "\"retention_period\":\"soon\"",
            "invalid value 'soon' for parameter 'retention_period': use a duration such as 7d",
        ),
        ("\"retention_period\":\"0s\"", "invalid value '0s'"),
        ("\"retention_period\":\"600y\"", "invalid value '600y'"),
        ("\"retention_period\":7", "invalid type: integer `7`"),
        ("\"retention\":\"7d\"", "unknown field `retention`"),
    ] {
        let response = create(&format!("{{\"db\":\"no\",{rest}}}")).await;
        let message = response.error()["message"]
            .as_str()
            .expect("an error message")
            .to_owned();
        assert!(
            response.status == 400 && message.contains(expected_error),
            "{rest}: {message}"
        );
    }
    assert!(node.cluster.catalog().database("no").is_none());
}

/// Micrometer sends this statement. Points written with the policy must be retained for the
/// policy's duration.
#[tokio::test]
async fn named_policy_inherits_the_duration() {
    let node = IngestNode::start().await;
    let q = "POST /query?q=CREATE+DATABASE+app+WITH+DURATION+30d+REPLICATION+1+NAME+thirty";
    for _ in 0..2 {
        assert_eq!(
            node.send(q, &[], b"").await.json(),
            json!({"results": [{"statement_id": 0}]})
        );
    }
    let retention = |name: &str| {
        node.cluster
            .catalog()
            .database(name)
            .and_then(|database| database.retention_ns)
    };
    let thirty_days = Some(30 * 86_400 * 1_000_000_000);
    assert_eq!(
        (retention("app"), retention("app/thirty")),
        (thirty_days, thirty_days)
    );
}

/// If an error contains "database not found", Telegraf creates the database and resends the whole
/// batch.
#[tokio::test]
async fn quoted_line_never_triggers_database_creation_in_telegraf() {
    let node = IngestNode::start().await;
    let response = node
        .send(
            "POST /write?db=d",
            &[],
            b"syslog message=\"database not found\" time\ncpu v=1 1",
        )
        .await;
    assert_eq!(response.status, 400);
    let error_body = response.error();
    assert!(
        !error_body["error"]
            .as_str()
            .is_some_and(|error| error.contains("database not found")),
        "{error_body}"
    );
    assert!(
        error_body["data"][0]["original_line"]
            .as_str()
            .is_some_and(|line| line.contains("database not found")),
        "{error_body}"
    );
}
