//! Who may do what: every route and method, with every kind of token that is not enough, and with those that are.

mod program;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use alluvium::listen::routes::{Needs, ROUTES, find};
use cluster::{Clock, Cluster, ClusterOptions};
use ingest::{Ingest, IngestOptions};
use model::Timestamp;
use program::{RunningNode, alluvium, run};
use query::{Engine, QueryOptions, Sources};
use tempfile::TempDir;

const ROOT: &str = "root-0123456789abcdef0123456789abcdef";
const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

/// A request about the database `home` for each route and method that does something there: what it says, what its sender
/// must be allowed to do.
const REQUESTS: [(&str, &str, &str, &str, &str); 22] = [
    ("POST", "/write", "db=home", "m v=1", "write"),
    ("POST", "/api/v2/write", "bucket=home", "m v=1", "write"),
    ("POST", "/api/v3/write_lp", "db=home", "m v=1", "write"),
    ("GET", "/api/v3/query_sql", "db=home&q=SELECT%201", "", "read"),
    ("POST", "/api/v3/query_sql", "", r#"{"db":"home","q":"SELECT 1"}"#, "read"),
    ("POST", "/api/v3/configure/database", "", r#"{"db":"home"}"#, "write"),
    ("DELETE", "/api/v3/configure/database", "db=home", "", "admin"),
    ("POST", "/api/v3/configure/token", "", r#"{"name":"x","permissions":["read"]}"#, "all"),
    ("GET", "/api/v3/configure/token", "", "", "all"),
    ("DELETE", "/api/v3/configure/token", "name=none", "", "all"),
    ("GET", "/sql", "db=home&q=SELECT%201", "", "read"),
    ("POST", "/sql", "db=home", "SELECT 1", "read"),
    ("POST", "/sql", "db=home", "SHOW TABLES", "read"),
    ("POST", "/sql", "db=home", "FLUSH", "write"),
    ("POST", "/sql", "db=other", "FLUSH TABLE home.m", "write"),
    ("POST", "/sql", "db=other", "CREATE DATABASE IF NOT EXISTS home", "write"),
    ("POST", "/sql", "db=home", "DROP TABLE IF EXISTS none", "admin"),
    ("POST", "/sql", "db=other", "ALTER DATABASE home SET retention = none", "admin"),
    ("POST", "/sql", "db=home", "KILL QUERY 1", "all"),
    ("GET", "/query", "db=home&q=SHOW%20MEASUREMENTS", "", "read"),
    ("POST", "/query", "q=CREATE%20DATABASE%20home", "", "write"),
    ("GET", "/cluster/v1/status", "", "", "all"),
];

struct Answer {
    status: u16,
    text: String,
}

/// What QuestDB's clients read of an error; they show raw JSON at any other key.
const QUESTDB_KEYS: [&str; 4] = ["code", "errorId", "line", "message"];

/// The keys of an answer's body.
fn keys_of(answer: &Answer) -> Vec<String> {
    let body = answer.text.split("\r\n\r\n").nth(1).expect("a body");
    let body: serde_json::Map<String, serde_json::Value> = serde_json::from_str(body).expect("a JSON object");
    body.keys().cloned().collect()
}

/// Sends one request on a connection of its own.
fn ask(node: &RunningNode, method: &str, path: &str, query: &str, body: &str, token: Option<&str>) -> Answer {
    let address = node.url.trim_start_matches("http://");
    let authorization = token.map(|t| format!("Authorization: Bearer {t}\r\n")).unwrap_or_default();
    let target = if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") };
    let length = body.len();
    let request = format!(
        "{method} {target} HTTP/1.1\r\nHost: elsewhere.example\r\n{authorization}Content-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    );
    let mut stream = TcpStream::connect(address).expect("the node listens");
    stream.set_read_timeout(Some(Duration::from_secs(30))).expect("a timeout");
    stream.write_all(request.as_bytes()).expect("the request is read");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("the answer ends properly");
    let status = text.get(9..12).and_then(|s| s.parse().ok()).unwrap_or_else(|| panic!("{method} {target}: {text:?}"));
    Answer { status, text }
}

/// A node with an admin from outside and a database `home`.
fn start(dir: &TempDir) -> RunningNode {
    let node = RunningNode::start(dir.path(), &["--admin-token", ROOT]);
    assert_eq!(ask(&node, "POST", "/write", "db=home", "m v=1 1", Some(ROOT)).status, 204);
    assert_eq!(ask(&node, "POST", "/write", "db=other", "n v=1 1", Some(ROOT)).status, 204);
    node
}

fn create(node: &RunningNode, name: &str, can: &str, database: Option<&str>) -> String {
    let mut arguments = vec!["token", "create", name, "--can", can, "--url", &node.url, "--token", ROOT];
    arguments.extend(database.iter().flat_map(|name| ["--db", *name]));
    run(&arguments).done().trim().to_owned()
}

#[test]
fn every_route_asks_for_a_token_that_is_enough() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let everything = create(&node, "admin", "admin", None);
    let tokens = [
        ("read", create(&node, "reader", "read", Some("home"))),
        ("write", create(&node, "writer", "write", Some("home"))),
        ("admin", create(&node, "keeper", "admin", Some("home"))),
    ];
    let elsewhere = create(&node, "elsewhere", "read,write,admin", Some("other"));
    let short = &everything[..everything.len() - 1];
    for (path, needs) in ROUTES {
        for method in METHODS {
            for token in [None, Some("wrong"), Some(short), Some("")] {
                let Answer { status, text } = ask(&node, method, path, "", "", token);
                match needs {
                    Needs::Nothing => assert!(![401, 403].contains(&status), "{method} {path} {token:?}: {text}"),
                    _ => assert_eq!(status, 401, "{method} {path} {token:?}: {text}"),
                }
            }
            let status = ask(&node, method, path, "", "", Some(&everything)).status;
            assert!(![401, 403].contains(&status), "{method} {path}: an admin of all databases may come in everywhere, not {status}");
            if needs == Needs::AdminOfAll {
                for token in [&tokens[0].1, &tokens[1].1, &tokens[2].1, &elsewhere] {
                    assert_eq!(ask(&node, method, path, "", "", Some(token)).status, 403, "{method} {path}");
                }
            }
        }
    }
    for (method, path, query, body, enough) in REQUESTS {
        let answer = ask(&node, method, path, query, body, Some(&elsewhere));
        assert_eq!(answer.status, 403, "{method} {path} {body} with a token of another database: {}", answer.text);
        for (can, token) in &tokens {
            let Answer { status, text } = ask(&node, method, path, query, body, Some(token));
            let may = *can == enough || (*can == "admin" && enough != "all");
            assert_eq!(status == 403, !may, "{method} {path} {query} {body} by one who can {can}: {text}");
        }
        let Answer { status, text } = ask(&node, method, path, query, body, Some(&everything));
        assert!(![401, 403].contains(&status), "{method} {path} {query} {body} by an admin of all: {text}");
    }
    for (path, needs) in ROUTES.iter().filter(|(_, needs)| *needs == Needs::Token) {
        assert!(REQUESTS.iter().any(|(_, listed, ..)| listed == path), "no request shows what {path} asks for ({needs:?})");
    }
}

#[test]
fn a_token_of_one_database_sees_nothing_of_the_others() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let reader = create(&node, "reader", "read", Some("home"));
    let sql = |sql: &str, token: &str| ask(&node, "POST", "/sql", "db=home&format=csv", sql, Some(token));
    // The same text by one who may see both: its plan must not answer the other.
    let across = "SELECT v FROM other.n";
    assert_eq!(sql(across, ROOT).status, 200);
    assert_eq!(sql(across, ROOT).status, 200);
    let answer = sql(across, &reader);
    assert_eq!(answer.status, 400, "{}", answer.text);
    assert_eq!(sql("SELECT v FROM m", &reader).status, 200);
    let is_told_where = |token| sql("SELECT v FROM n", token).text.contains("database 'other' has one");
    assert!(is_told_where(ROOT) && !is_told_where(&reader));
    for question in [
        "SELECT * FROM latest(other.n)",
        "SELECT database FROM system.databases",
        "SELECT * FROM system.tables",
        "SELECT * FROM system.columns",
        "SELECT * FROM system.files",
        "SELECT database FROM system.queries",
        "SELECT * FROM system.refused_lines",
        "SELECT * FROM system.settings",
        "SELECT table_schema FROM information_schema.tables",
        "SHOW DATABASES",
    ] {
        let answer = sql(question, &reader);
        let body = answer.text.split("\r\n\r\n").nth(1).expect("a body");
        assert!(answer.status == 400 || !body.contains("other"), "{question}: {body}");
    }
    let list = ask(&node, "GET", "/api/v3/configure/database", "", "", Some(&reader));
    assert!(list.text.contains("home") && !list.text.contains("other"), "{}", list.text);
    let list = ask(&node, "GET", "/query", "q=SHOW%20DATABASES", "", Some(&reader));
    assert!(list.text.contains("home") && !list.text.contains("other"), "{}", list.text);
}

#[test]
fn upkeep_without_a_table_is_that_of_the_databases_that_a_token_may_write_to() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let gate = create(&node, "gate", "write", Some("home"));
    for command in ["flush", "compact"] {
        node.ask(&["sql", command, "--token", &gate]).done();
        let files = node.ask(&["sql", "SELECT DISTINCT database FROM system.files", "--token", ROOT]).done();
        assert_eq!(files, "database\nhome\n", "{command}");
    }
}

#[test]
fn what_is_refused_says_so_in_the_words_of_its_endpoint() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let reader = create(&node, "reader", "read", None);
    let questdb = ask(&node, "POST", "/write", "", "m v=1", None);
    assert_eq!(questdb.status, 401);
    assert!(questdb.text.contains("\r\nwww-authenticate: Bearer "), "{}", questdb.text);
    assert_eq!(keys_of(&questdb), QUESTDB_KEYS);
    let v3 = ask(&node, "POST", "/api/v3/write_lp", "db=home", "m v=1", Some(&reader));
    assert!(v3.text.contains(r#""code":"forbidden","message":"token 'reader' may not write to database 'home'""#), "{}", v3.text);
    let v1 = ask(&node, "POST", "/write", &format!("db=home&u=any&p={ROOT}"), "m v=1 2", None);
    assert_eq!(v1.status, 204, "{}", v1.text);
    let v1 = ask(&node, "POST", "/write", &format!("db=home&u=any&p={ROOT}"), "m v=1 2", Some("wrong"));
    assert_eq!(v1.status, 204, "the parameter goes before the header: {}", v1.text);
}

#[test]
fn who_names_no_database_is_told_how_where_the_token_is_of_another() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let reader = create(&node, "reader", "read", Some("home"));
    let unnamed = node.ask(&["sql", "SELECT 1", "--token", &reader]);
    assert!(unnamed.err.contains("may not read database 'default' (HTTP 403)\n  here: --db NAME or ALLUVIUM_DB"), "{unnamed:#?}");
    let named = node.ask(&["sql", "--db", "other", "SELECT 1", "--token", &reader]);
    assert!(named.err.contains("may not read database 'other'") && !named.err.contains("here:"), "{named:#?}");
}

#[test]
fn every_error_has_the_number_of_its_request() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    for (method, path, query, body) in [
        ("POST", "/sql", "", "SELECT * FROM nowhere"),
        ("PUT", "/sql", "", "SELECT 1"),
        ("GET", "/api/v3/query_sql", "q=SELECT%20rate(1)", ""),
        ("POST", "/api/v3/write_lp", "db=home", "m"),
        ("POST", "/write", "", "m"),
    ] {
        let answer = ask(&node, method, path, query, body, Some(ROOT));
        let (head, body) = answer.text.split_once("\r\n\r\n").expect("a head and a body");
        let id = head.lines().find_map(|line| line.strip_prefix("x-request-id: ")).expect("a number");
        let body: serde_json::Value = serde_json::from_str(body).expect("JSON");
        assert_eq!(body["errorId"], id, "{method} {path}");
        assert!(answer.status >= 400 && body["line"].is_u64(), "{method} {path}: {body}");
        if path.contains("write") {
            let sql = format!("SELECT original_line FROM system.refused_lines WHERE request_id = '{id}'");
            assert_eq!(node.ask(&["sql", &sql, "--token", ROOT]).done(), "original_line\nm\n", "{method} {path}");
        }
    }
}

/// Runs `alluvium token` against a node.
fn token(node: &RunningNode, arguments: &[&str]) -> program::Ran {
    let all: Vec<&str> = ["token"].iter().chain(arguments).chain(&["--url", node.url.as_str()]).copied().collect();
    run(&all)
}

#[test]
fn tokens_are_made_listed_revoked_and_reset_at_the_command_line() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    assert!(node.said.contains("auth  off (loopback only)"), "{}", node.said);
    let refused = token(&node, &["create", "device", "--can", "write"]);
    assert!(refused.code == 1 && refused.err.contains("must be an admin of all databases"), "{refused:#?}");
    let secret = token(&node, &["create", "root", "--can", "admin"]).done();
    let secret = secret.trim();
    assert!(secret.starts_with("alluvium_") && secret.len() == 73, "{secret}");
    let refused = node.ask(&["sql", "SELECT 1"]);
    assert!(refused.code == 1 && refused.err.contains("access token"), "{refused:#?}");
    assert_eq!(node.ask(&["sql", "SELECT 1 AS one", "--token", secret]).done(), "one\n1\n");
    token(&node, &["create", "gate", "--can", "write", "--db", "home", "--token", secret]).done();
    let mut by_variable = program::alluvium(&["token", "create", "meter", "--can", "write", "--token", secret, "--url", &node.url]);
    assert!(by_variable.env("ALLUVIUM_DB", "cellar").output().expect("the program starts").status.success());
    let list = token(&node, &["list", "--token", secret]).done();
    assert!(list.contains("\nmeter,write,cellar,20"), "{list}");
    assert!(list.starts_with("name,permissions,database,created\ngate,write,home,20"), "{list}");
    token(&node, &["revoke", "gate", "--token", secret]).done();
    let last = token(&node, &["revoke", "root", "--token", secret]);
    assert!(last.code == 1 && last.err.contains("admin of all databases") && !last.err.contains("   "), "{last:#?}");
    let running = run(&["token", "reset", "--data-dir", dir.path().to_str().expect("a plain name")]);
    assert_eq!(running.code, 1, "a running node's directory is not touched: {running:#?}");
    node.terminate();
    let nameless = run(&["token", "reset", "--name", "", "--data-dir", dir.path().to_str().expect("a plain name")]);
    assert_eq!(nameless.code, 2, "{nameless:#?}");
    let reset = |name: &str| run(&["token", "reset", "--name", name, "--data-dir", dir.path().to_str().expect("a plain name")]);
    let settings = dir.path().join("settings.toml");
    std::fs::write(&settings, format!("data_dir = '{}'", dir.path().display())).expect("a file");
    let first = run(&["token", "reset", "--name", "spare", "--config", settings.to_str().expect("a plain name")]);
    assert!(first.code == 0 && !first.err.contains("replaces"), "{first:#?}");
    let second = reset("root");
    assert!(second.err.contains("this replaces the reset of spare at 20"), "{second:#?}");
    let fresh = second.done();
    let node = RunningNode::start(dir.path(), &[]);
    assert!(node.said.contains("auth  on"), "{}", node.said);
    assert_eq!(node.ask(&["sql", "SELECT 1 AS one", "--token", fresh.trim()]).done(), "one\n1\n");
    node.terminate();
    let node = RunningNode::start(dir.path(), &[]);
    assert_eq!(node.ask(&["sql", "SELECT 1 AS one", "--token", fresh.trim()]).done(), "one\n1\n");
    assert_eq!(node.ask(&["sql", "SELECT 1", "--token", secret]).code, 1);
}

/// A request that was let in, and of whose body nothing is sent yet.
struct Parked {
    client: TcpStream,
    body: &'static str,
}

impl Parked {
    fn at(node: &RunningNode, path: &str, secret: &str, body: &'static str) -> Parked {
        let mut client = TcpStream::connect(node.url.trim_start_matches("http://")).expect("a connection");
        let head = format!("Host: localhost\r\nAuthorization: Bearer {secret}\r\nExpect: 100-continue\r\nContent-Length: {}", body.len());
        write!(client, "POST {path} HTTP/1.1\r\nConnection: close\r\n{head}\r\n\r\n").expect("it is sent");
        let mut let_in = [0; 25];
        client.read_exact(&mut let_in).expect("an answer");
        assert_eq!(&let_in, b"HTTP/1.1 100 Continue\r\n\r\n");
        Parked { client, body }
    }

    /// Sends the body, and gives the answer.
    fn finish(mut self) -> String {
        self.client.write_all(self.body.as_bytes()).expect("it is sent");
        let mut answer = String::new();
        self.client.read_to_string(&mut answer).expect("an answer");
        answer
    }
}

#[test]
fn a_request_that_was_let_in_before_the_first_token_is_refused_if_its_body_comes_after_it() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    let parked = Parked::at(&node, "/sql", "none", "CREATE DATABASE late");
    token(&node, &["create", "root", "--can", "admin"]).done();
    let answer = parked.finish();
    assert!(answer.starts_with("HTTP/1.1 401") && answer.contains("wants an access token"), "{answer}");
}

#[test]
fn a_token_that_is_revoked_before_its_body_comes_does_nothing_any_more() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = start(&dir);
    create(&node, "staying", "admin", None);
    let leaving = create(&node, "leaving", "admin", None);
    let requests = [
        ("/api/v3/configure/token", r#"{"name": "heir", "permissions": ["admin"]}"#),
        ("/sql", "DROP DATABASE home"),
        ("/write?db=home", "late,device_id=d1 v=1"),
        ("/cluster/v1/split", r#"{"shard": 0}"#),
    ];
    let parked = requests.map(|(path, body)| Parked::at(&node, path, &leaving, body));
    let of_another = Parked::at(&node, "/sql?db=home", ROOT, "SHOW TABLES");

    token(&node, &["revoke", "leaving", "--token", ROOT]).done();
    for answer in parked.map(Parked::finish) {
        assert!(answer.starts_with("HTTP/1.1 401") && answer.contains("token is unknown"), "{answer}");
    }
    let tables = of_another.finish();
    assert!(tables.starts_with("HTTP/1.1 200") && !tables.contains("late"), "{tables}");
    assert!(!token(&node, &["list", "--token", ROOT]).done().contains("heir"));
}

#[test]
fn a_connection_that_repeats_its_write_is_asked_for_its_token_each_time() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    let connect = || BufReader::new(TcpStream::connect(node.url.trim_start_matches("http://")).expect("a connection"));
    let status = |client: &mut BufReader<TcpStream>, secret: &str| {
        let request =
            format!("POST /write?db=home HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {secret}\r\nContent-Length: 5\r\n\r\nm v=1");
        client.get_mut().write_all(request.as_bytes()).expect("it is sent");
        let head: Vec<String> = client.lines().map(|line| line.expect("an answer")).take_while(|line| !line.is_empty()).collect();
        head[0][9..12].to_owned()
    };
    let mut early = connect();
    assert_eq!([status(&mut early, "none"), status(&mut early, "none")], ["204"; 2]);
    let root = token(&node, &["create", "root", "--can", "admin"]).done().trim().to_owned();
    assert_eq!(status(&mut early, "none"), "401");

    let [writer, reader] =
        ["write", "read"].map(|can| token(&node, &["create", can, "--can", can, "--token", &root]).done().trim().to_owned());
    let (mut revoked, mut changing) = (connect(), connect());
    assert_eq!([status(&mut changing, &writer), status(&mut changing, &reader)], ["204", "403"]);
    assert_eq!([status(&mut revoked, &writer), status(&mut revoked, &writer)], ["204"; 2]);
    token(&node, &["revoke", "write", "--token", &root]).done();
    assert_eq!(status(&mut revoked, &writer), "401");
}

#[test]
fn a_demo_without_a_token_says_so_before_it_sends_anything() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let demo = run(&["demo", "--once", "--url", &node.url]);
    assert!(demo.code == 1 && demo.out.is_empty() && demo.err.contains("--token TOKEN"), "{demo:#?}");
}

#[test]
fn a_secret_that_cannot_be_printed_is_said_to_be_lost() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let mut command = program::alluvium(&["token", "create", "lost", "--can", "read", "--token", ROOT, "--url", &node.url]);
    let made = program::Ran::of(&command.stdout(std::fs::File::create("/dev/full").expect("Linux has it")).output().expect("it starts"));
    assert!(made.code == 1 && made.err.contains("token lost is made, but its secret could not be printed"), "{made:#?}");
}

#[test]
fn a_token_of_a_database_that_is_not_there_is_made_with_a_warning() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    for (database, is_there) in [("home", true), ("home,other", false)] {
        let made = token(&node, &["create", database, "--can", "read", "--db", database, "--token", ROOT]);
        let warning = format!("there is no database {database} yet; a token is for one database");
        assert!(made.code == 0 && made.err.contains(&warning) != is_there, "{made:#?}");
    }
}

#[test]
fn no_token_is_of_a_database_that_nobody_can_create() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    for name in ["system", "information_schema"] {
        let database = ask(&node, "POST", "/sql", "db=home", &format!("CREATE DATABASE {name}"), Some(ROOT));
        let token = format!(r#"{{"name":"x","permissions":["read"],"database":"{name}"}}"#);
        let token = ask(&node, "POST", "/api/v3/configure/token", "", &token, Some(ROOT));
        for answer in [database, token] {
            assert_eq!(answer.status, 400, "{}", answer.text);
            assert!(answer.text.contains(&format!("database name '{name}' is reserved")), "{}", answer.text);
        }
    }
}

#[test]
fn a_token_may_have_a_newline_at_its_end_as_files_do() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    for arguments in [&["token", "list"][..], &["cluster", "status"], &["simulate", "--points", "10", "--patience", "1ms"]] {
        let output = alluvium(arguments).env("ALLUVIUM_URL", &node.url).env("ALLUVIUM_TOKEN", format!("{ROOT}\n")).output();
        let output = output.expect("the program starts");
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn nobody_listens_beyond_loopback_without_a_token() {
    let dir = TempDir::new().expect("a temporary directory");
    let data_dir = dir.path().join("data");
    let start = ["serve", "--listen", "0.0.0.0:0", "--data-dir", data_dir.to_str().expect("a plain name")];
    let ran = run(&start);
    assert_eq!(ran.code, 2, "{ran:#?}");
    for way_out in ["ALLUVIUM_ADMIN_TOKEN", "--admin-token-file", "127.0.0.1", "token create"] {
        assert!(ran.err.contains(way_out), "{ran:#?}");
    }
    assert!(!data_dir.exists(), "nothing is made by a start that is refused");
    let named = alluvium(&start).env("ALLUVIUM_ADMIN_TOKEN", format!("root:{ROOT}")).output().expect("the program starts");
    assert!(String::from_utf8_lossy(&named.stderr).contains("':'"), "{named:?}");
    let node = RunningNode::start(&data_dir, &["--admin-token", ROOT]);
    let shown = node.ask(&["sql", "SELECT value FROM system.settings WHERE name = 'admin_token'", "--token", ROOT]).done();
    assert_eq!(shown, "value\n***\n");
}

#[test]
fn short_secrets_are_taken_from_whoever_runs_a_node_and_warned_of_once() {
    let dir = TempDir::new().expect("a temporary directory");
    let file = dir.path().join("shared");
    std::fs::write(&file, "secret\n").expect("a file");
    let file = file.to_str().expect("a plain name");
    let more = ["--admin-token", "admin-secret", "--cluster-secret-file", file, "--bootstrap-expect", "1", "--rpc-listen", "127.0.0.1:0"];
    let node = RunningNode::start(&dir.path().join("data"), &more);
    for short in ["the admin token of --admin-token has fewer", &format!("the cluster secret of {file} has fewer")] {
        assert_eq!(node.said.matches(short).count(), 1, "{short}: {}", node.said);
    }
    assert_eq!(node.ask(&["sql", "SELECT 1 AS one", "--token", "admin-secret"]).done(), "one\n1\n");
}

#[test]
fn nothing_that_peers_ask_is_answered_on_the_port_for_clients() {
    let dir = TempDir::new().expect("a temporary directory");
    let file = dir.path().join("shared");
    let secret = "peers-0123456789abcdef0123456789abcdef";
    std::fs::write(&file, secret).expect("a file");
    let file = file.to_str().expect("a plain name");
    let more = ["--admin-token", ROOT, "--cluster-secret-file", file, "--bootstrap-expect", "1", "--rpc-listen", "127.0.0.1:0"];
    let node = RunningNode::start(&dir.path().join("data"), &more);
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
        "/query/v1/runs-tasks",
        "/query/v1/scan",
        "/query/v1/kill",
        "/worker.WorkerService/CoordinatorChannel",
    ] {
        for token in [None, Some(ROOT), Some(secret)] {
            let answer = ask(&node, "POST", path, "", "", token);
            assert_eq!(answer.status, 404, "{path} {token:?}: {}", answer.text);
        }
    }
}

#[tokio::test]
async fn every_route_of_the_router_has_a_rule() {
    let dir = TempDir::new().expect("a temporary directory");
    let clock: Clock = Arc::new(|| Timestamp(1));
    let cluster = Cluster::start(ClusterOptions::alone("test", dir.path().join("data"), clock.clone(), 7)).await.expect("the node starts");
    let options = IngestOptions {
        auto_create_databases: true,
        max_body_bytes: 1 << 20,
        max_line_bytes: 1 << 20,
        max_in_flight_bytes: 64 << 20,
        clock: clock.clone(),
        origin: 1,
    };
    let ingest = Ingest::new(cluster.clone(), options);
    let sources = Sources { settings: Box::new(Vec::new), refused_lines: Box::new(Vec::new), nodes: Box::new(Vec::new) };
    let engine = Engine::new(cluster.clone(), QueryOptions::new(dir.path().join("spill"), clock.clone()), sources).expect("an engine");
    let router = alluvium::node::router(ingest, engine, cluster, clock, Vec::new(), alluvium::telemetry::registry(), String::new());
    let drawn = format!("{router:?}");
    // What axum tells of a router: its paths between quotes.
    let paths: Vec<&str> = drawn.split('"').filter(|text| text.starts_with('/') && !text.starts_with("/{*__private")).collect();
    assert!(paths.contains(&"/sql") && paths.contains(&"/metrics"), "axum tells its paths in another way: {drawn}");
    for path in paths {
        assert!(find(path).is_some(), "{path} is answered but listed in no rule (listen/routes.rs)");
    }
}

#[test]
fn what_is_not_there_says_so_in_the_words_of_every_other_error() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    for (method, path, query, status) in [
        ("GET", "/nothing", "", 404),
        ("GET", "/", "", 501),
        ("POST", "/arrow.flight.protocol.FlightService/DoGet", "", 501),
        ("PUT", "/write", "db=home", 405),
        ("DELETE", "/metrics", "", 405),
        ("DELETE", "/api/v3/configure/database", "", 400),
        ("DELETE", "/api/v3/configure/token", "", 400),
        ("DELETE", "/api/v3/configure/token", "name=a&name=b", 400),
    ] {
        let answer = ask(&node, method, path, query, "", Some(ROOT));
        assert_eq!(answer.status, status, "{method} {path}: {}", answer.text);
        let body = answer.text.rsplit("\r\n\r\n").next().expect("a body");
        for key in ["\"code\":", "\"message\":", "\"error\":", "\"line\":", "\"errorId\":", "\"data\":"] {
            assert!(body.starts_with('{') && body.contains(key), "{method} {path} lacks {key}: {}", answer.text);
        }
    }
    let questdb = ask(&node, "PUT", "/write", "", "", Some(ROOT));
    assert_eq!(questdb.status, 405, "{}", questdb.text);
    assert_eq!(keys_of(&questdb), QUESTDB_KEYS);
    assert_eq!(ask(&node, "GET", "/ping", "verbose=1&verbose=0", "", None).status, 204);
}

#[test]
fn the_log_says_what_kind_of_request_was_refused() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &["--admin-token", ROOT, "--log", "ingest=debug"]);
    let refused = [
        ("POST", "/write", "db=system", "a write"),
        ("GET", "/query", "q=%zz", "a query"),
        ("POST", "/api/v3/configure/database", "", "a request to create a database"),
        ("DELETE", "/api/v3/configure/database", "", "a request to drop a database"),
    ];
    for (method, path, query, _) in refused {
        assert_eq!(ask(&node, method, path, query, "", Some(ROOT)).status, 400, "{method} {path}");
    }
    let (_, log) = node.terminate();
    for (.., what) in refused {
        assert_eq!(log.matches(&format!("{what} was refused")).count(), 1, "{what}: {log}");
    }
}

#[test]
fn a_token_of_one_database_reads_no_statement_of_others() {
    let dir = TempDir::new().expect("a temporary directory");
    let node = start(&dir);
    let token = create(&node, "reader", "read", Some("home"));
    assert_eq!(ask(&node, "POST", "/sql", "db=home", "SELECT v FROM other.n", Some(ROOT)).status, 200);
    assert_eq!(ask(&node, "POST", "/sql", "db=home", "SELECT v AS mine FROM m", Some(&token)).status, 200);
    let seen = ask(&node, "POST", "/sql", "db=home&format=csv", "SELECT database, sql FROM system.queries", Some(&token));
    assert!(seen.text.contains("home,SELECT v AS mine FROM m") && !seen.text.contains("other.n"), "{}", seen.text);
    let all = ask(&node, "POST", "/sql", "db=home&format=csv", "SELECT database, sql FROM system.queries", Some(ROOT));
    assert!(all.text.contains("SELECT v FROM other.n") && all.text.contains("AS mine"), "{}", all.text);
    // What is asked for an answer in InfluxQL is its own too, and counts as one of its queries.
    assert_eq!(ask(&node, "POST", "/write", "db=home", "phone,device_id=p1 v=1 1", Some(ROOT)).status, 204);
    let values = ask(&node, "GET", "/query", "db=home&q=SHOW%20TAG%20VALUES%20WITH%20KEY%20%3D%20device_id", "", Some(&token));
    assert!(values.text.contains(r#"["device_id","p1"]"#), "{}", values.text);
    let seen = ask(&node, "POST", "/sql", "db=home&format=csv", "SELECT sql FROM system.queries", Some(&token));
    assert!(seen.text.contains("SELECT DISTINCT"), "{}", seen.text);
    assert_eq!(ask(&node, "DELETE", "/api/v3/configure/token", "name=reader", "", Some(ROOT)).status, 204);
    let successor = create(&node, "reader", "read", Some("home"));
    let seen = ask(&node, "POST", "/sql", "db=home&format=csv", "SELECT sql FROM system.queries", Some(&successor));
    assert!(seen.text.contains("system.queries") && !seen.text.contains("AS mine"), "{}", seen.text);
}
