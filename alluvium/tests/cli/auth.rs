//! Authentication and authorization tests: every route and method is called with insufficient and
//! with sufficient tokens.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use device_token::{Algorithm, Claims, PrivateKey, UnixTime};
use server::http::routes::{
    AuthRequirement, BUCKET_PATH_PREFIX, DEVICE_PATH_PREFIX, FLIGHT_PATH_PREFIX, ISSUER_PATH,
    ROUTES,
};
use tempfile::TempDir;

use crate::common::{RunningNode, alluvium, run};

const ROOT: &str = "root-0123456789abcdef0123456789abcdef";
const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

/// One request on the database `home` for each route and method that operates on it, as `(method,
/// path, query, body, required permission)`.
const REQUESTS: [(&str, &str, &str, &str, &str); 44] = [
    ("GET", "/api/v1/export/plan", "db=home", "", "read"),
    ("POST", "/api/v1/export/plan", "db=home", "", "read"),
    ("GET", "/api/v1/devices/d/m", "db=home", "", "read"),
    // The stream of an existing table would never end.
    ("GET", "/api/v1/tail", "db=home&table=absent", "", "read"),
    ("GET", "/api/v3/configure/issuer", "", "", "all"),
    (
        "POST",
        "/sql",
        "db=home",
        "ALTER TABLE m ADD COLUMN w DOUBLE",
        "admin",
    ),
    ("POST", "/write", "db=home", "m v=1", "write"),
    ("POST", "/api/v2/write", "bucket=home", "m v=1", "write"),
    ("POST", "/api/v3/write_lp", "db=home", "m v=1", "write"),
    ("POST", "/api/v1/prom/write", "db=home", "", "write"),
    ("POST", "/v1/metrics", "db=home", "", "write"),
    (
        "POST",
        "/api/v1/write/json",
        "db=home&table=m",
        r#"{"v":1}"#,
        "write",
    ),
    (
        "POST",
        "/api/v1/write/arrow",
        "db=home&table=m",
        "not a stream",
        "write",
    ),
    (
        "GET",
        "/api/v3/query_sql",
        "db=home&q=SELECT%201",
        "",
        "read",
    ),
    (
        "POST",
        "/api/v3/query_sql",
        "",
        r#"{"db":"home","q":"SELECT 1"}"#,
        "read",
    ),
    (
        "POST",
        "/api/v3/configure/database",
        "",
        r#"{"db":"home"}"#,
        "write",
    ),
    (
        "DELETE",
        "/api/v3/configure/database",
        "db=home",
        "",
        "admin",
    ),
    (
        "POST",
        "/api/v3/configure/token",
        "",
        r#"{"name":"x","permissions":["read"]}"#,
        "all",
    ),
    ("GET", "/api/v3/configure/token", "", "", "all"),
    ("DELETE", "/api/v3/configure/token", "name=none", "", "all"),
    ("GET", "/sql", "db=home&q=SELECT%201", "", "read"),
    ("POST", "/sql", "db=home", "SELECT 1", "read"),
    ("POST", "/sql", "db=home", "SHOW TABLES", "read"),
    ("POST", "/sql", "db=home", "FLUSH", "write"),
    ("POST", "/sql", "db=other", "FLUSH TABLE home.m", "write"),
    (
        "POST",
        "/sql",
        "db=other",
        "CREATE DATABASE IF NOT EXISTS home",
        "write",
    ),
    (
        "POST",
        "/sql",
        "db=home",
        "DROP TABLE IF EXISTS none",
        "admin",
    ),
    (
        "POST",
        "/sql",
        "db=other",
        "ALTER DATABASE home SET retention = none",
        "admin",
    ),
    ("POST", "/sql", "db=home", "KILL QUERY 1", "all"),
    (
        "POST",
        "/sql",
        "db=home",
        "DELETE FROM m WHERE time < '1980-01-01'",
        "admin",
    ),
    (
        "POST",
        "/sql",
        "db=other",
        "ALTER TABLE home.m DROP COLUMN IF EXISTS none",
        "admin",
    ),
    ("POST", "/query", "db=home&q=DELETE+FROM+none", "", "admin"),
    (
        "POST",
        "/query",
        "db=home&q=DROP+MEASUREMENT+none",
        "",
        "admin",
    ),
    (
        "POST",
        "/api/v2/delete",
        "bucket=home",
        r#"{"start":"1970-01-01T00:00:00Z","stop":"1980-01-01T00:00:00Z"}"#,
        "admin",
    ),
    ("GET", "/query", "db=home&q=SHOW%20MEASUREMENTS", "", "read"),
    ("GET", "/query", "db=home&q=SELECT+v+FROM+m", "", "read"),
    (
        "POST",
        "/query",
        "db=other&q=SELECT+v+FROM+(SELECT+v+FROM+home..m)",
        "",
        "read",
    ),
    (
        "GET",
        "/query",
        "db=other&q=SHOW+TAG+KEYS+FROM+home..m",
        "",
        "read",
    ),
    (
        "GET",
        "/api/v3/query_influxql",
        "db=home&q=SHOW+MEASUREMENTS",
        "",
        "read",
    ),
    (
        "POST",
        "/api/v3/query_influxql",
        "",
        r#"{"db":"other","q":"SELECT v FROM home..m"}"#,
        "read",
    ),
    ("POST", "/query", "q=CREATE%20DATABASE%20home", "", "write"),
    (
        "POST",
        "/query",
        "q=ALTER+RETENTION+POLICY+autogen+ON+home+DURATION+INF",
        "",
        "admin",
    ),
    ("POST", "/api/v2/buckets", "", r#"{"name":"home"}"#, "write"),
    ("GET", "/cluster/v1/status", "", "", "all"),
];

struct HttpResponse {
    status: u16,
    text: String,
}

/// The error keys that QuestDB clients understand. They display raw JSON if any other key is
/// present.
const QUESTDB_KEYS: [&str; 4] = ["code", "errorId", "line", "message"];

/// Returns the keys of the JSON response body.
fn body_keys(response: &HttpResponse) -> Vec<String> {
    let body = response.text.split("\r\n\r\n").nth(1).expect("a body");
    let body: serde_json::Map<String, serde_json::Value> =
        serde_json::from_str(body).expect("a JSON object");
    body.keys().cloned().collect()
}

/// Sends one request on a new connection.
fn send_request(
    node: &RunningNode,
    method: &str,
    path: &str,
    query: &str,
    body: &str,
    token: Option<&str>,
) -> HttpResponse {
    let address = node.url.trim_start_matches("http://");
    let authorization = token
        .map(|t| format!("Authorization: Bearer {t}\r\n"))
        .unwrap_or_default();
    let target = if query.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?{query}")
    };
    let length = body.len();
    let request = format!(
        "{method} {target} HTTP/1.1\r\n\
         Host: elsewhere.example\r\n\
         {authorization}Content-Length: {length}\r\n\
         Connection: close\r\n\
         \r\n\
         {body}"
    );

    let mut stream = TcpStream::connect(address).expect("failed to connect");
    stream
        .set_read_timeout(Some(Duration::from_secs(30)))
        .expect("a timeout");
    stream
        .write_all(request.as_bytes())
        .expect("failed to send the request");

    let mut bytes = Vec::new();
    stream
        .read_to_end(&mut bytes)
        .expect("failed to read the response");
    let text = String::from_utf8_lossy(&bytes).into_owned();
    let status = text
        .get(9..12)
        .and_then(|s| s.parse().ok())
        .unwrap_or_else(|| panic!("{method} {target}: {text:?}"));
    HttpResponse { status, text }
}

/// Starts a node with a configured admin token and the databases `home` and `other`.
fn start(dir: &TempDir) -> RunningNode {
    let node = RunningNode::start(dir.path(), &["--admin-token", ROOT]);
    assert_eq!(
        send_request(&node, "POST", "/write", "db=home", "m v=1 1", Some(ROOT)).status,
        204
    );
    assert_eq!(
        send_request(&node, "POST", "/write", "db=other", "n v=1 1", Some(ROOT)).status,
        204
    );
    node
}

fn create_token(
    node: &RunningNode,
    name: &str,
    permission: &str,
    database: Option<&str>,
) -> String {
    let mut arguments = vec![
        "token",
        "create",
        name,
        "--permissions",
        permission,
        "--url",
        &node.url,
        "--token",
        ROOT,
    ];
    arguments.extend(database.iter().flat_map(|name| ["--db", *name]));
    run(&arguments).expect_success().trim().to_owned()
}

#[test]
fn every_route_requires_a_sufficient_token() {
    let dir = TempDir::new().expect("a temporary directory");
    let mut node = start(&dir);
    node.forward_log();
    let global_admin = create_token(&node, "admin", "admin", None);
    let tokens = [
        ("read", create_token(&node, "reader", "read", Some("home"))),
        (
            "write",
            create_token(&node, "writer", "write", Some("home")),
        ),
        (
            "admin",
            create_token(&node, "keeper", "admin", Some("home")),
        ),
    ];
    let other_db_token = create_token(&node, "elsewhere", "read,write,admin", Some("other"));
    let truncated = &global_admin[..global_admin.len() - 1];

    for (path, needs) in ROUTES {
        for method in METHODS {
            for token in [None, Some("wrong"), Some(truncated), Some("")] {
                let HttpResponse { status, text } =
                    send_request(&node, method, path, "", "", token);
                match needs {
                    AuthRequirement::Public => assert!(
                        ![401, 403].contains(&status),
                        "{method} {path} {token:?}: {text}"
                    ),
                    _ => assert_eq!(status, 401, "{method} {path} {token:?}: {text}"),
                }
            }

            let status = send_request(&node, method, path, "", "", Some(&global_admin)).status;
            assert!(
                ![401, 403].contains(&status),
                "{method} {path}: a global admin must have access to every route, got {status}"
            );
            if needs == AuthRequirement::GlobalAdmin {
                for token in [&tokens[0].1, &tokens[1].1, &tokens[2].1, &other_db_token] {
                    assert_eq!(
                        send_request(&node, method, path, "", "", Some(token)).status,
                        403,
                        "{method} {path}"
                    );
                }
            }
        }
    }

    for (method, path, query, body, required) in REQUESTS {
        let response = send_request(&node, method, path, query, body, Some(&other_db_token));
        assert_eq!(
            response.status, 403,
            "{method} {path} {body} with a token of another database: {}",
            response.text
        );

        for (permission, token) in &tokens {
            let HttpResponse { status, text } =
                send_request(&node, method, path, query, body, Some(token));
            let is_allowed =
                *permission == required || (*permission == "admin" && required != "all");
            assert_eq!(
                status == 403,
                !is_allowed,
                "{method} {path} {query} {body} with permission {permission}: {text}"
            );
        }

        let HttpResponse { status, text } =
            send_request(&node, method, path, query, body, Some(&global_admin));
        assert!(
            ![401, 403].contains(&status),
            "{method} {path} {query} {body} as a global admin: {text}"
        );
    }

    // In tests/python, test_protocol_tokens.py checks the permissions of Flight calls, and
    // test_retention_clients.py those of single buckets. Every token may list the organization,
    // and gets the same rejection of Flux.
    let elsewhere = [
        FLIGHT_PATH_PREFIX,
        BUCKET_PATH_PREFIX,
        "/api/v2/orgs",
        "/api/v2/query",
    ];
    for (path, needs) in ROUTES.iter().filter(|(path, needs)| {
        !matches!(
            needs,
            AuthRequirement::Public | AuthRequirement::GlobalAdmin
        ) && !elsewhere.contains(path)
    }) {
        assert!(
            REQUESTS
                .iter()
                .any(|(_, listed, ..)| listed.starts_with(path)),
            "no entry in REQUESTS covers {path} ({needs:?})"
        );
    }
}

#[test]
fn scoped_token_reaches_only_routes_that_apply_its_scope() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let post =
        |path: &str, body: &str| send_request(&node, "POST", path, "db=home", body, Some(ROOT));
    let lines = "fridge,device_id=f1,customer=acme v=1 1\n\
                 fridge,device_id=f1,customer=MARKER v=2 2\n\
                 MARKER,device_id=f1 v=3 3";
    assert_eq!(post("/write", lines).status, 204);
    let token = run(&[
        "token",
        "create",
        "acme",
        "--db",
        "home",
        "--permissions",
        "read",
        "--scope",
        "customer=acme",
        "--url",
        &node.url,
        "--token",
        ROOT,
    ]);
    let token = token.expect_success().trim().to_owned();
    let get = |path: &str, query: &str| send_request(&node, "GET", path, query, "", Some(&token));

    for (path, needs) in ROUTES {
        let HttpResponse { status, text } = get(path, "db=home");
        let is_refused = matches!(needs, AuthRequirement::Token | AuthRequirement::GlobalAdmin);
        assert_eq!(status == 403, is_refused, "{path}: {text}");
        assert!(!is_refused || text.contains("without a scope"), "{text}");
    }

    for (path, query) in [
        ("/api/v1/devices/f1/fridge", ""),
        ("/query", "db=home&q=SELECT+*+FROM+/./"),
        (
            "/query",
            "db=home&q=SHOW+MEASUREMENTS;SHOW+FIELD+KEYS;SHOW+SERIES",
        ),
        ("/query", "db=home&q=SHOW+TAG+VALUES+WITH+KEY+=+customer"),
    ] {
        let text = get(path, query).text;
        assert!(text.contains("acme") && !text.contains("MARKER"), "{text}");
    }
    assert_eq!(get("/api/v1/tail", "table=MARKER").status, 404);
    assert_eq!(get("/api/v1/devices/f1/MARKER", "").status, 404);
    assert_eq!(get("/query", "q=SHOW+CONTINUOUS+QUERIES").status, 403);
}

#[test]
fn append_and_device_tokens_reach_only_the_listed_routes() {
    const WRITE_PATHS: [&str; 7] = [
        "/write",
        "/api/v2/write",
        "/api/v3/write_lp",
        "/api/v1/write/json",
        "/api/v1/write/arrow",
        "/api/v1/prom/write",
        "/v1/metrics",
    ];
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let key = PrivateKey::generate(Algorithm::Es256);
    let issuer = serde_json::json!({
        "name": "vendor",
        "database": "home",
        "tables": ["m"],
        "public_key": key.public_key().to_pem(),
        "max_lifetime": "200y",
    });
    let created = send_request(
        &node,
        "POST",
        ISSUER_PATH,
        "",
        &issuer.to_string(),
        Some(ROOT),
    );
    assert_eq!(created.status, 201, "{}", created.text);
    let claims = Claims::new("vendor", "d", UnixTime(0), 1 << 32);

    let mut requests = Vec::from(REQUESTS);
    for (path, needs) in ROUTES {
        if needs != AuthRequirement::Public && path != DEVICE_PATH_PREFIX {
            requests.extend(METHODS.map(|method| (method, path, "db=home&bucket=home", "", "")));
        }
    }

    for token in [
        create_token(&node, "one", "append", Some("home")),
        create_token(&node, "all", "append", None),
        device_token::sign(&claims, "home", &key),
    ] {
        for &(method, path, query, body, _) in &requests {
            let expected: &[u16] = match method {
                _ if !WRITE_PATHS.contains(&path) => &[403],
                "POST" if path == "/v1/metrics" => &[200],
                "POST" => &[204, 400],
                _ => &[405],
            };
            let HttpResponse { status, text } =
                send_request(&node, method, path, query, body, Some(&token));
            assert!(expected.contains(&status), "{method} {path} {body}: {text}");
        }
    }
}

#[test]
fn database_token_cannot_see_other_databases() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let reader = create_token(&node, "reader", "read", Some("home"));
    let sql = |sql: &str, token: &str| {
        send_request(
            &node,
            "POST",
            "/sql",
            "db=home&format=csv",
            sql,
            Some(token),
        )
    };

    // Run the same SQL as an admin first: the cached plan must not be reused for the restricted
    // token.
    let cross_database_sql = "SELECT v FROM other.n";
    assert_eq!(sql(cross_database_sql, ROOT).status, 200);
    assert_eq!(sql(cross_database_sql, ROOT).status, 200);
    let response = sql(cross_database_sql, &reader);
    assert_eq!(response.status, 400, "{}", response.text);
    assert_eq!(sql("SELECT v FROM m", &reader).status, 200);

    let has_database_hint = |token| {
        sql("SELECT v FROM n", token)
            .text
            .contains("database 'other' has a table of that name")
    };
    assert!(has_database_hint(ROOT) && !has_database_hint(&reader));

    for statement in [
        "SELECT * FROM latest(other.n)",
        "SELECT database FROM system.databases",
        "SELECT * FROM system.tables",
        "SELECT * FROM system.columns",
        "SELECT * FROM system.files",
        "SELECT database FROM system.queries",
        "SELECT * FROM system.rejected_lines",
        "SELECT * FROM system.settings",
        "SELECT table_schema FROM information_schema.tables",
        "SHOW DATABASES",
    ] {
        let response = sql(statement, &reader);
        let body = response.text.split("\r\n\r\n").nth(1).expect("a body");
        assert!(
            response.status == 400 || !body.contains("other"),
            "{statement}: {body}"
        );
    }

    let list = send_request(
        &node,
        "GET",
        "/api/v3/configure/database",
        "",
        "",
        Some(&reader),
    );
    assert!(
        list.text.contains("home") && !list.text.contains("other"),
        "{}",
        list.text
    );

    let list = send_request(
        &node,
        "GET",
        "/query",
        "q=SHOW%20DATABASES",
        "",
        Some(&reader),
    );
    assert!(
        list.text.contains("home") && !list.text.contains("other"),
        "{}",
        list.text
    );
}

#[test]
fn unqualified_maintenance_affects_only_writable_databases() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let writer = create_token(&node, "gate", "write", Some("home"));
    for command in ["flush", "compact"] {
        node.run_client(&["sql", command, "--token", &writer])
            .expect_success();
        let files = node
            .run_client(&[
                "sql",
                "SELECT DISTINCT database FROM system.files",
                "--token",
                ROOT,
            ])
            .expect_success();
        assert_eq!(files, "database\nhome\n", "{command}");
    }
}

#[test]
fn auth_errors_use_the_format_of_the_endpoint() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let reader = create_token(&node, "reader", "read", None);

    let questdb = send_request(&node, "POST", "/write", "", "m v=1", None);
    assert_eq!(questdb.status, 401);
    assert!(
        questdb.text.contains("\r\nwww-authenticate: Bearer "),
        "{}",
        questdb.text
    );
    assert_eq!(body_keys(&questdb), QUESTDB_KEYS);

    let v3 = send_request(
        &node,
        "POST",
        "/api/v3/write_lp",
        "db=home",
        "m v=1",
        Some(&reader),
    );
    assert!(
        v3.text.contains(
            r#""code":"forbidden","message":"token 'reader' may not write to database 'home'""#
        ),
        "{}",
        v3.text
    );

    let v1 = send_request(
        &node,
        "POST",
        "/write",
        &format!("db=home&u=any&p={ROOT}"),
        "m v=1 2",
        None,
    );
    assert_eq!(v1.status, 204, "{}", v1.text);

    let v1 = send_request(
        &node,
        "POST",
        "/write",
        &format!("db=home&u=any&p={ROOT}"),
        "m v=1 2",
        Some("wrong"),
    );
    assert_eq!(
        v1.status, 204,
        "the query parameter must take precedence over the header: {}",
        v1.text
    );
}

#[test]
fn forbidden_default_database_hints_at_db_flag() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let reader = create_token(&node, "reader", "read", Some("home"));
    let unnamed = node.run_client(&["sql", "SELECT 1", "--token", &reader]);
    assert!(
        unnamed.stderr.contains(
            "may not read database 'default' (HTTP 403)\n  \
             hint: if the token is scoped to another database, pass --db NAME or set ALLUVIUM_DB"
        ),
        "{unnamed:#?}"
    );
    let named = node.run_client(&["sql", "--db", "other", "SELECT 1", "--token", &reader]);
    assert!(
        named.stderr.contains("may not read database 'other'") && !named.stderr.contains("hint:"),
        "{named:#?}"
    );
}

#[test]
fn every_error_includes_the_request_id() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);

    for (method, path, query, body) in [
        ("POST", "/sql", "", "SELECT * FROM nowhere"),
        ("PUT", "/sql", "", "SELECT 1"),
        ("GET", "/api/v3/query_sql", "q=SELECT%20rate(1)", ""),
        ("POST", "/api/v3/write_lp", "db=home", "m"),
        ("POST", "/write", "", "m"),
    ] {
        let response = send_request(&node, method, path, query, body, Some(ROOT));

        let (headers, body) = response
            .text
            .split_once("\r\n\r\n")
            .expect("headers and a body");
        let id = headers
            .lines()
            .find_map(|line| line.strip_prefix("x-request-id: "))
            .expect("a number");
        let body: serde_json::Value = serde_json::from_str(body).expect("JSON");
        assert_eq!(body["errorId"], id, "{method} {path}");
        assert!(
            response.status >= 400 && body["line"].is_u64(),
            "{method} {path}: {body}"
        );

        if path.contains("write") {
            let sql = format!(
                "SELECT original_line FROM system.rejected_lines WHERE request_id = '{id}'"
            );
            assert_eq!(
                node.run_client(&["sql", &sql, "--token", ROOT])
                    .expect_success(),
                "original_line\nm\n",
                "{method} {path}"
            );
        }
    }
}

#[test]
fn scoped_token_is_created_only_as_requested() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let create = |flags: &str| {
        let mut arguments = vec!["create", "acme", "--token", ROOT, "--permissions"];
        arguments.extend(flags.split(' '));
        token(&node, &arguments)
    };

    for (flags, remedy) in [
        ("read --scope c=a", "--db"),
        ("read,write --db home --scope c=a", "only read or append"),
        ("read --db home --scope c=", "1 to 255 bytes"),
        ("read --db home --scope c=a,site=b", "one tag"),
        ("read --db home --scope c=a,\u{a0}b", "ambiguous"),
        ("read --db home --scope c=a --scope site=b", "one tag"),
    ] {
        let output = create(flags);
        assert!(output.code != 0 && output.stdout.is_empty(), "{output:?}");
        assert!(output.stderr.contains(remedy), "{output:?}");
    }
    for member in [
        r#""scopes": {"tag": "c", "values": ["a"]}"#,
        r#""scope": {"tag": "c", "values": []}"#,
        r#""scope": {"tag": "c", "values": ["a"], "site": "b"}"#,
    ] {
        let body =
            format!(r#"{{"name": "acme", "permissions": ["read"], "database": "home", {member}}}"#);
        let path = "/api/v3/configure/token";
        let response = send_request(&node, "POST", path, "", &body, Some(ROOT));
        assert_eq!(response.status, 400, "{}", response.text);
    }

    create(r"read,append --db home --scope c=b,a\,1 --scope c=d").expect_success();
    let list = token(&node, &["list", "--token", ROOT]).expect_success();
    assert!(list.contains(r#","c=a\,1,b,d""#), "{list}");
}

#[test]
fn device_token_has_a_scope_value_exactly_if_its_issuer_has_a_scope_tag() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let write = |line: &str, token: &str| {
        send_request(&node, "POST", "/write", "db=home", line, Some(token)).status
    };
    assert_eq!(write("fridge,device_id=f,c=old v=1 1", ROOT), 204);

    let key = PrivateKey::generate(Algorithm::Es256);
    let configure = |method: &str, body: serde_json::Value| {
        let body = body.to_string();
        send_request(&node, method, ISSUER_PATH, "name=v", &body, Some(ROOT)).status
    };
    let create = |table: &str, scope_tag: Option<&str>| {
        let issuer = serde_json::json!({
            "name": "v",
            "database": "home",
            "tables": [table],
            "public_key": key.public_key().to_pem(),
            "max_lifetime": "200y",
            "scope_tag": scope_tag,
        });
        configure("POST", issuer)
    };
    let sign = |scope_value: Option<&str>| {
        let claims = Claims {
            scope_value: scope_value.map(str::to_owned),
            ..Claims::new("v", "f", UnixTime(0), 1 << 32)
        };
        device_token::sign(&claims, "home", &key)
    };

    for (table, tag) in [("m", "c"), ("fridge", "v"), ("fridge", "device_id")] {
        assert_eq!(create(table, Some(tag)), 400, "{table} {tag}");
    }
    assert_eq!(create("fridge", None), 201);
    let unscoped = sign(None);
    let line = "fridge,device_id=f v=2 1";
    assert_eq!(write(line, &unscoped), 204);
    assert_eq!(write(line, &sign(Some("new"))), 401);

    // The node has cached the token without a scope.
    assert_eq!(configure("DELETE", serde_json::Value::Null), 204);
    assert_eq!(create("fridge", Some("c")), 201);
    for token in [unscoped, sign(None), sign(Some(""))] {
        assert_eq!(write(line, &token), 401);
    }
    let alter = serde_json::json!({"alter": {"tables": ["fridge", "m"]}});
    assert_eq!(configure("PATCH", alter), 400);

    let resold = sign(Some("new"));
    assert_eq!(write("fridge,device_id=f,c=old v=3 1", &resold), 400);
    assert_eq!(write("fridge,device_id=f v=3 1", &resold), 204);
    let sql = "SELECT c, v FROM fridge";
    let rows = send_request(&node, "POST", "/sql", "db=home", sql, Some(ROOT)).text;
    for expected in [r#"{"c":"new","v":3.0}"#, r#"{"c":"old","v":1.0}"#] {
        assert!(rows.contains(expected), "{rows}");
    }
}

/// Runs `alluvium token` against a node.
fn token(node: &RunningNode, arguments: &[&str]) -> crate::common::CommandOutput {
    let all: Vec<&str> = ["token"]
        .iter()
        .chain(arguments)
        .chain(&["--url", node.url.as_str()])
        .copied()
        .collect();
    run(&all)
}

#[test]
fn cli_creates_lists_revokes_and_resets_tokens() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    assert!(
        node.log.contains("auth  off (loopback only)"),
        "{}",
        node.log
    );

    let rejected = token(&node, &["create", "device", "--permissions", "write"]);
    assert!(
        rejected.code == 1
            && rejected
                .stderr
                .contains("at least one admin token for all databases is required"),
        "{rejected:#?}"
    );

    let secret = token(&node, &["create", "root", "--permissions", "admin"]).expect_success();
    let secret = secret.trim();
    assert!(
        secret.starts_with("alluvium_") && secret.len() == 73,
        "{secret}"
    );

    let rejected = node.run_client(&["sql", "SELECT 1"]);
    assert!(
        rejected.code == 1 && rejected.stderr.contains("access token"),
        "{rejected:#?}"
    );
    assert_eq!(
        node.run_client(&["sql", "SELECT 1 AS one", "--token", secret])
            .expect_success(),
        "one\n1\n"
    );

    token(
        &node,
        &[
            "create",
            "gate",
            "--permissions",
            "write",
            "--db",
            "home",
            "--token",
            secret,
        ],
    )
    .expect_success();

    let mut with_env = crate::common::alluvium(&[
        "token",
        "create",
        "meter",
        "--permissions",
        "write",
        "--token",
        secret,
        "--url",
        &node.url,
    ]);
    assert!(
        with_env
            .env("ALLUVIUM_DB", "cellar")
            .output()
            .expect("failed to run the binary")
            .status
            .success()
    );

    let list = token(&node, &["list", "--token", secret]).expect_success();
    assert!(list.contains("\nmeter,write,cellar,20"), "{list}");
    assert!(
        list.starts_with("name,permissions,database,created,expires,scope\ngate,write,home,20"),
        "{list}"
    );

    token(&node, &["revoke", "gate", "--token", secret]).expect_success();
    let last = token(&node, &["revoke", "root", "--token", secret]);
    assert!(
        last.code == 1
            && last
                .stderr
                .contains("at least one admin token for all databases")
            && !last.stderr.contains("   "),
        "{last:#?}"
    );

    let running = run(&[
        "token",
        "reset",
        "--data-dir",
        dir.path().to_str().expect("a UTF-8 path"),
    ]);
    assert_eq!(
        running.code, 1,
        "the directory of a running node must not be modified: {running:#?}"
    );

    node.terminate();
    let nameless = run(&[
        "token",
        "reset",
        "--name",
        "",
        "--data-dir",
        dir.path().to_str().expect("a UTF-8 path"),
    ]);
    assert_eq!(nameless.code, 2, "{nameless:#?}");

    let reset = |name: &str| {
        run(&[
            "token",
            "reset",
            "--name",
            name,
            "--data-dir",
            dir.path().to_str().expect("a UTF-8 path"),
        ])
    };

    let settings = dir.path().join("settings.toml");
    std::fs::write(&settings, format!("data_dir = '{}'", dir.path().display())).expect("a file");
    let first = run(&[
        "token",
        "reset",
        "--name",
        "spare",
        "--config",
        settings.to_str().expect("a UTF-8 path"),
    ]);
    assert!(
        first.code == 0 && !first.stderr.contains("replacing"),
        "{first:#?}"
    );

    let second = reset("root");
    assert!(
        second
            .stderr
            .contains("replacing the pending reset of token spare from 20"),
        "{second:#?}"
    );

    let fresh = second.expect_success();
    let node = RunningNode::start(dir.path(), &[]);
    assert!(node.log.contains("auth  on"), "{}", node.log);
    assert_eq!(
        node.run_client(&["sql", "SELECT 1 AS one", "--token", fresh.trim()])
            .expect_success(),
        "one\n1\n"
    );

    node.terminate();
    let node = RunningNode::start(dir.path(), &[]);
    assert_eq!(
        node.run_client(&["sql", "SELECT 1 AS one", "--token", fresh.trim()])
            .expect_success(),
        "one\n1\n"
    );
    assert_eq!(
        node.run_client(&["sql", "SELECT 1", "--token", secret])
            .code,
        1
    );
}

/// A request whose headers passed authentication and whose body has not been sent yet.
struct PendingRequest {
    client: TcpStream,
    body: &'static str,
}

impl PendingRequest {
    fn start(node: &RunningNode, path: &str, secret: &str, body: &'static str) -> PendingRequest {
        let mut client =
            TcpStream::connect(node.url.trim_start_matches("http://")).expect("a connection");
        let headers = format!(
            "Host: localhost\r\n\
             Authorization: Bearer {secret}\r\n\
             Expect: 100-continue\r\n\
             Content-Length: {}",
            body.len()
        );
        write!(
            client,
            "POST {path} HTTP/1.1\r\nConnection: close\r\n{headers}\r\n\r\n"
        )
        .expect("failed to send");
        let mut interim_response = [0; 25];
        client
            .read_exact(&mut interim_response)
            .expect("a response");
        assert_eq!(&interim_response, b"HTTP/1.1 100 Continue\r\n\r\n");
        PendingRequest { client, body }
    }

    /// Sends the body and returns the response.
    fn finish(mut self) -> String {
        self.client
            .write_all(self.body.as_bytes())
            .expect("failed to send");
        let mut response = String::new();
        self.client
            .read_to_string(&mut response)
            .expect("a response");
        response
    }
}

#[test]
fn request_is_rejected_if_auth_is_enabled_before_its_body_arrives() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    let pending = PendingRequest::start(&node, "/sql", "none", "CREATE DATABASE late");
    token(&node, &["create", "root", "--permissions", "admin"]).expect_success();
    let response = pending.finish();
    assert!(
        response.starts_with("HTTP/1.1 401") && response.contains("authentication required"),
        "{response}"
    );
}

#[test]
fn request_is_rejected_if_token_is_revoked_before_its_body_arrives() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = start(&dir);
    create_token(&node, "staying", "admin", None);
    let revoked_token = create_token(&node, "leaving", "admin", None);
    let requests = [
        (
            "/api/v3/configure/token",
            r#"{"name": "heir", "permissions": ["admin"]}"#,
        ),
        ("/sql", "DROP DATABASE home"),
        ("/write?db=home", "late,device_id=d1 v=1"),
        ("/cluster/v1/split", r#"{"shard": 0}"#),
    ];
    let pending =
        requests.map(|(path, body)| PendingRequest::start(&node, path, &revoked_token, body));
    let other_client = PendingRequest::start(&node, "/sql?db=home", ROOT, "SHOW TABLES");

    token(&node, &["revoke", "leaving", "--token", ROOT]).expect_success();
    for response in pending.map(PendingRequest::finish) {
        assert!(
            response.starts_with("HTTP/1.1 401")
                && response.contains("invalid access token: unknown"),
            "{response}"
        );
    }
    let tables = other_client.finish();
    assert!(
        tables.starts_with("HTTP/1.1 200") && !tables.contains("late"),
        "{tables}"
    );
    assert!(
        !token(&node, &["list", "--token", ROOT])
            .expect_success()
            .contains("heir")
    );
}

#[test]
fn repeated_writes_on_one_connection_are_each_authenticated() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    let connect = || {
        BufReader::new(
            TcpStream::connect(node.url.trim_start_matches("http://")).expect("a connection"),
        )
    };

    let status = |client: &mut BufReader<TcpStream>, secret: &str| {
        let request = format!(
            "POST /write?db=home HTTP/1.1\r\n\
             Host: localhost\r\n\
             Authorization: Bearer {secret}\r\n\
             Content-Length: 5\r\n\
             \r\n\
             m v=1"
        );

        client
            .get_mut()
            .write_all(request.as_bytes())
            .expect("failed to send");
        let headers: Vec<String> = client
            .lines()
            .map(|line| line.expect("a response"))
            .take_while(|line| !line.is_empty())
            .collect();
        headers[0][9..12].to_owned()
    };

    let mut early = connect();
    assert_eq!(
        [status(&mut early, "none"), status(&mut early, "none")],
        ["204"; 2]
    );

    let root = token(&node, &["create", "root", "--permissions", "admin"])
        .expect_success()
        .trim()
        .to_owned();
    assert_eq!(status(&mut early, "none"), "401");

    let [writer, reader] = ["write", "read"].map(|permission| {
        token(
            &node,
            &[
                "create",
                permission,
                "--permissions",
                permission,
                "--token",
                &root,
            ],
        )
        .expect_success()
        .trim()
        .to_owned()
    });

    let mut revoked = connect();
    let mut changing = connect();
    assert_eq!(
        [
            status(&mut changing, &writer),
            status(&mut changing, &reader)
        ],
        ["204", "403"]
    );
    assert_eq!(
        [status(&mut revoked, &writer), status(&mut revoked, &writer)],
        ["204"; 2]
    );

    token(&node, &["revoke", "write", "--token", &root]).expect_success();
    assert_eq!(status(&mut revoked, &writer), "401");
}

#[test]
fn demo_without_token_fails_before_sending_data() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let demo = run(&["demo", "--once", "--url", &node.url]);
    assert!(
        demo.code == 1 && demo.stdout.is_empty() && demo.stderr.contains("--token TOKEN"),
        "{demo:#?}"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
fn unprintable_secret_is_reported_as_lost() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let mut command = crate::common::alluvium(&[
        "token",
        "create",
        "lost",
        "--permissions",
        "read",
        "--token",
        ROOT,
        "--url",
        &node.url,
    ]);
    let result = crate::common::CommandOutput::from_output(
        &command
            .stdout(std::fs::File::create("/dev/full").expect("failed to open /dev/full"))
            .output()
            .expect("failed to start"),
    );
    assert!(
        result.code == 1
            && result
                .stderr
                .contains("token lost was created, but its secret could not be printed"),
        "{result:#?}"
    );
}

#[test]
fn token_for_missing_database_is_created_with_a_warning() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    for (database, exists) in [("home", true), ("home,other", false)] {
        let result = token(
            &node,
            &[
                "create",
                database,
                "--permissions",
                "read",
                "--db",
                database,
                "--token",
                ROOT,
            ],
        );
        let warning =
            format!("database {database} does not exist yet; --db takes a single database name");
        assert!(
            result.code == 0 && result.stderr.contains(&warning) != exists,
            "{result:#?}"
        );
    }
}

#[test]
fn token_for_reserved_database_name_is_rejected() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    for name in ["system", "information_schema"] {
        let database = send_request(
            &node,
            "POST",
            "/sql",
            "db=home",
            &format!("CREATE DATABASE {name}"),
            Some(ROOT),
        );
        let token = format!(r#"{{"name":"x","permissions":["read"],"database":"{name}"}}"#);
        let token = send_request(
            &node,
            "POST",
            "/api/v3/configure/token",
            "",
            &token,
            Some(ROOT),
        );
        for response in [database, token] {
            assert_eq!(response.status, 400, "{}", response.text);
            assert!(
                response
                    .text
                    .contains(&format!("database name '{name}' is reserved")),
                "{}",
                response.text
            );
        }
    }
}

#[test]
fn token_may_have_a_trailing_newline() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    for arguments in [
        &["token", "list"][..],
        &["cluster", "status"],
        &["simulate", "--points", "10", "--retry-timeout", "1ms"],
    ] {
        let output = alluvium(arguments)
            .env("ALLUVIUM_URL", &node.url)
            .env("ALLUVIUM_TOKEN", format!("{ROOT}\n"))
            .output()
            .expect("failed to run the binary");
        assert!(
            output.status.success(),
            "{arguments:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
}

#[test]
fn non_loopback_listen_requires_a_token() {
    let dir = TempDir::new().expect("a temporary directory");
    let data_dir = dir.path().join("data");
    let start = [
        "serve",
        "--listen",
        "0.0.0.0:0",
        "--data-dir",
        data_dir.to_str().expect("a UTF-8 path"),
    ];

    let result = run(&start);
    assert_eq!(result.code, 2, "{result:#?}");
    for hint in [
        "ALLUVIUM_ADMIN_TOKEN",
        "--admin-token-file",
        "127.0.0.1",
        "token create",
    ] {
        assert!(result.stderr.contains(hint), "{result:#?}");
    }
    assert!(
        !data_dir.exists(),
        "a rejected startup must not create the data directory"
    );

    let named = alluvium(&start)
        .env("ALLUVIUM_ADMIN_TOKEN", format!("root:{ROOT}"))
        .output()
        .expect("failed to run the binary");
    assert!(
        String::from_utf8_lossy(&named.stderr).contains("':'"),
        "{named:?}"
    );

    let node = RunningNode::start(&data_dir, &["--admin-token", ROOT]);
    let value = node
        .run_client(&[
            "sql",
            "SELECT value FROM system.settings WHERE name = 'admin_token'",
            "--token",
            ROOT,
        ])
        .expect_success();
    assert_eq!(value, "value\n***\n");
}

#[test]
fn short_configured_secrets_are_accepted_with_one_warning() {
    let dir = TempDir::new().expect("a temporary directory");
    let file = dir.path().join("shared");
    std::fs::write(&file, "secret\n").expect("a file");
    let file = file.to_str().expect("a UTF-8 path");
    let extra_args = [
        "--admin-token",
        "admin-secret",
        "--cluster-secret-file",
        file,
        "--bootstrap-expect",
        "1",
        "--rpc-listen",
        "127.0.0.1:0",
    ];
    let node = RunningNode::start(&dir.path().join("data"), &extra_args);
    for warning in [
        "the admin token in --admin-token is shorter",
        &format!("the cluster secret in {file} is shorter"),
    ] {
        assert_eq!(
            node.log.matches(warning).count(),
            1,
            "{warning}: {}",
            node.log
        );
    }
    assert_eq!(
        node.run_client(&["sql", "SELECT 1 AS one", "--token", "admin-secret"])
            .expect_success(),
        "one\n1\n"
    );
}

#[test]
fn peer_routes_are_not_served_on_the_client_port() {
    let dir = TempDir::new().expect("a temporary directory");
    let file = dir.path().join("shared");
    let secret = "peers-0123456789abcdef0123456789abcdef";
    std::fs::write(&file, secret).expect("a file");
    let file = file.to_str().expect("a UTF-8 path");

    let extra_args = [
        "--admin-token",
        ROOT,
        "--cluster-secret-file",
        file,
        "--bootstrap-expect",
        "1",
        "--rpc-listen",
        "127.0.0.1:0",
    ];
    let node = RunningNode::start(&dir.path().join("data"), &extra_args);

    for path in [
        "/peer/v1/hello",
        "/peer/v1/join",
        "/peer/v1/alive",
        "/peer/v1/metadata/read",
        "/peer/v1/raft/metadata/append",
        "/peer/v1/raft/metadata/transfer",
        "/peer/v1/shards/0/write",
        "/peer/v1/shards/0/file",
        "/peer/v1/clock",
        "/peer/v1/status",
        "/query/v1/run",
        "/query/v1/task",
        "/query/v1/pin",
        "/query/v1/scan",
        "/query/v1/kill",
        "/worker.WorkerService/CoordinatorChannel",
    ] {
        for token in [None, Some(ROOT), Some(secret)] {
            let response = send_request(&node, "POST", path, "", "", token);
            assert_eq!(response.status, 404, "{path} {token:?}: {}", response.text);
        }
    }
}

#[test]
fn routing_errors_use_the_standard_error_body() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);

    for (method, path, query, status) in [
        ("GET", "/nothing", "", 404),
        ("POST", "/", "", 405),
        (
            "POST",
            "/arrow.flight.protocol.FlightService/DoGet",
            "",
            501,
        ),
        ("PUT", "/write", "db=home", 405),
        ("DELETE", "/metrics", "", 405),
        ("DELETE", "/api/v3/configure/database", "", 400),
        ("DELETE", "/api/v3/configure/token", "", 400),
        ("DELETE", "/api/v3/configure/token", "name=a&name=b", 400),
    ] {
        let response = send_request(&node, method, path, query, "", Some(ROOT));
        assert_eq!(
            response.status, status,
            "{method} {path}: {}",
            response.text
        );

        let body = response.text.rsplit("\r\n\r\n").next().expect("a body");
        for key in [
            "\"code\":",
            "\"message\":",
            "\"error\":",
            "\"line\":",
            "\"errorId\":",
            "\"data\":",
        ] {
            assert!(
                body.starts_with('{') && body.contains(key),
                "{method} {path} is missing {key}: {}",
                response.text
            );
        }
    }

    let questdb = send_request(&node, "PUT", "/write", "", "", Some(ROOT));
    assert_eq!(questdb.status, 405, "{}", questdb.text);
    assert_eq!(body_keys(&questdb), QUESTDB_KEYS);
    assert_eq!(
        send_request(&node, "GET", "/ping", "verbose=1&verbose=0", "", None).status,
        204
    );
}

#[test]
fn log_names_the_kind_of_rejected_request() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = RunningNode::start(
        dir.path(),
        &[
            "--admin-token",
            ROOT,
            "--log",
            "server::http::errors::api_error=debug",
        ],
    );

    let rejected = [
        ("POST", "/write", "db=system", "write"),
        ("GET", "/query", "q=%zz", "query"),
        (
            "POST",
            "/api/v3/configure/database",
            "",
            "create database request",
        ),
        (
            "DELETE",
            "/api/v3/configure/database",
            "",
            "drop database request",
        ),
    ];

    for (method, path, query, _) in rejected {
        assert_eq!(
            send_request(&node, method, path, query, "", Some(ROOT)).status,
            400,
            "{method} {path}"
        );
    }

    let (_, log) = node.terminate();
    for (.., operation) in rejected {
        assert_eq!(
            log.matches(&format!("{operation} rejected")).count(),
            1,
            "{operation}: {log}"
        );
    }
}

#[test]
fn database_token_sees_only_its_own_queries() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let token = create_token(&node, "reader", "read", Some("home"));

    assert_eq!(
        send_request(
            &node,
            "POST",
            "/sql",
            "db=home",
            "SELECT v FROM other.n",
            Some(ROOT)
        )
        .status,
        200
    );

    assert_eq!(
        send_request(
            &node,
            "POST",
            "/sql",
            "db=home",
            "SELECT v AS mine FROM m",
            Some(&token)
        )
        .status,
        200
    );

    let visible = send_request(
        &node,
        "POST",
        "/sql",
        "db=home&format=csv",
        "SELECT database, sql FROM system.queries",
        Some(&token),
    );
    assert!(
        visible.text.contains("home,SELECT v AS mine FROM m") && !visible.text.contains("other.n"),
        "{}",
        visible.text
    );

    let all = send_request(
        &node,
        "POST",
        "/sql",
        "db=home&format=csv",
        "SELECT database, sql FROM system.queries",
        Some(ROOT),
    );
    assert!(
        all.text.contains("SELECT v FROM other.n") && all.text.contains("AS mine"),
        "{}",
        all.text
    );

    // SQL issued on behalf of an InfluxQL statement is attributed to the same token.
    assert_eq!(
        send_request(
            &node,
            "POST",
            "/write",
            "db=home",
            "phone,device_id=p1 v=1 1",
            Some(ROOT)
        )
        .status,
        204
    );

    let values = send_request(
        &node,
        "GET",
        "/query",
        "db=home&q=SHOW%20TAG%20VALUES%20WITH%20KEY%20%3D%20device_id",
        "",
        Some(&token),
    );
    assert!(
        values.text.contains(r#"["device_id","p1"]"#),
        "{}",
        values.text
    );

    let visible = send_request(
        &node,
        "POST",
        "/sql",
        "db=home&format=csv",
        "SELECT sql FROM system.queries",
        Some(&token),
    );
    assert!(visible.text.contains("SELECT DISTINCT"), "{}", visible.text);

    assert_eq!(
        send_request(
            &node,
            "DELETE",
            "/api/v3/configure/token",
            "name=reader",
            "",
            Some(ROOT)
        )
        .status,
        204
    );

    let successor = create_token(&node, "reader", "read", Some("home"));
    let visible = send_request(
        &node,
        "POST",
        "/sql",
        "db=home&format=csv",
        "SELECT sql FROM system.queries",
        Some(&successor),
    );
    assert!(
        visible.text.contains("system.queries") && !visible.text.contains("AS mine"),
        "{}",
        visible.text
    );
}
