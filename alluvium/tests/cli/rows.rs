//! Rows on their way in and out: `write`, `sql`, and whatever prints a table.

use super::*;

#[test]
fn rows_come_in_every_format_and_the_footer_goes_to_standard_error() {
    let dir = tempfile::tempdir().unwrap();
    let node = RunningNode::start(dir.path(), &[]);
    node.write("phone,device_id=a v=1.5 1\nphone,device_id=b v=2.5,s=\"two\nlines\" 2\n");
    let ask = |format: &str| node.ask(&["sql", "--format", format, "SELECT device_id, v FROM phone ORDER BY v;"]);
    assert_eq!(node.ask(&["sql", "SELECT device_id, v FROM phone ORDER BY v"]).done(), "device_id,v\na,1.5\nb,2.5\n");
    let rows: serde_json::Value = serde_json::from_str(&ask("json").done()).unwrap();
    assert_eq!(rows, serde_json::json!([{"device_id": "a", "v": 1.5}, {"device_id": "b", "v": 2.5}]));
    assert_eq!(ask("jsonl").done().lines().count(), 2);
    let table = ask("table");
    assert!(table.err.starts_with("2 rows · "), "{table:#?}");
    assert_eq!(
        table.done(),
        "┌───────────┬─────┐\n│ device_id │   v │\n├───────────┼─────┤\n│ a         │ 1.5 │\n│ b         │ 2.5 │\n└───────────┴─────┘\n"
    );
    let url = &node.url;
    for (format, magic) in [("parquet", &b"PAR1"[..]), ("arrow", &b"\xff\xff\xff\xff"[..])] {
        let output = alluvium(&["sql", "--url", url, "--format", format, "SELECT * FROM phone"]).output().unwrap();
        assert!(output.status.success() && output.stdout.starts_with(magic), "{format}");
    }
}

#[test]
fn a_wrong_query_is_exit_code_1_with_the_servers_words() {
    let dir = tempfile::tempdir().unwrap();
    let node = RunningNode::start(dir.path(), &[]);
    let ran = node.ask(&["sql", "SELECT * FROM nowhere"]);
    assert_eq!((ran.code, ran.out.as_str()), (1, ""), "{ran:#?}");
    assert!(ran.err.contains("nowhere"), "{ran:#?}");
}

#[test]
fn refused_lines_are_named_with_file_and_line_and_the_others_are_stored() {
    let dir = tempfile::tempdir().unwrap();
    let node = RunningNode::start(&dir.path().join("data"), &[]);
    let file = dir.path().join("lines.lp");
    std::fs::write(&file, "phone,device_id=a v=1 1\n# a note\nphone,device_id=b v= 2\nphone,device_id=c v=3 3\nphone v\n").unwrap();
    let file = file.to_str().unwrap();
    for batch in ["5000", "2", "1"] {
        let ran = node.ask(&["write", "--batch", batch, file]);
        assert_eq!(ran.code, 4, "{ran:#?}");
        assert!(ran.err.contains(&format!("{file}:3: ")) && ran.err.contains(&format!("{file}:5: ")), "{ran:#?}");
        assert!(ran.err.contains("stored 2 lines"), "{ran:#?}");
    }
    assert_eq!(node.ask(&["sql", "SELECT count(*) AS n FROM phone"]).done(), "n\n2\n");
}

#[test]
fn a_file_that_is_compressed_is_written_as_what_it_holds() {
    let dir = tempfile::tempdir().unwrap();
    let node = RunningNode::start(&dir.path().join("data"), &[]);
    let file = dir.path().join("lines.lp.gz");
    let mut packed = flate2::write::GzEncoder::new(std::fs::File::create(&file).unwrap(), flate2::Compression::fast());
    std::io::Write::write_all(&mut packed, b"phone,device_id=a v=1 1\nphone,device_id=b v=2 2\n").unwrap();
    packed.finish().unwrap();
    assert!(node.ask(&["write", file.to_str().unwrap()]).err.contains("stored 2 lines"));
    let piped = alluvium(&["write", "--url", &node.url]).stdin(std::fs::File::open(&file).unwrap()).output().unwrap();
    assert!(String::from_utf8_lossy(&piped.stderr).contains("stored 2 lines"), "{piped:?}");
}

#[test]
fn a_terminal_never_obeys_what_is_written_in_a_line() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    let ran = run_with_input(&["write", "--url", &node.url], "m v=\u{1b}[31m 1\n");
    assert!(ran.code == 1 && ran.err.contains("\\u{1b}[31m") && !ran.err.contains('\u{1b}'), "{ran:#?}");
    let ran = node.ask(&["sql", "SELECT * FROM \"\u{1b}[31m\""]);
    assert!(ran.code == 1 && !ran.err.contains('\u{1b}'), "{ran:#?}");
}

#[test]
fn lines_behind_an_unfinished_string_are_stored_as_it_is_told() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    let ran = run_with_input(&["write", "--url", &node.url], "a v=1 1\nb s=\"x 2\nc v=3 3\nd v=4 4\n");
    assert!(ran.code == 4 && ran.err.contains("stored 3 lines") && ran.err.contains("standard input:2: "), "{ran:#?}");
    let counted = "SELECT (SELECT count(*) FROM a) + (SELECT count(*) FROM c) + (SELECT count(*) FROM d) AS n";
    assert_eq!(node.ask(&["sql", counted]).done(), "n\n3\n");
}

#[test]
fn a_query_whose_rows_nobody_reads_can_be_ended() {
    use rustix::process::{Pid, Signal, kill_process};
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    // SIGTERM kills it.
    for (signal, code) in [(Signal::TERM, None), (Signal::INT, Some(130))] {
        let mut sql = alluvium(&["sql", "--url", &node.url, "SELECT * FROM generate_series(1, 3000000)"]);
        let mut sql = sql.stdout(Stdio::piped()).spawn().expect("the program starts");
        // It stays open: the program waits for a reader.
        let mut rows = sql.stdout.take().expect("piped");
        rows.read_exact(&mut [0; 10]).expect("rows come");
        kill_process(Pid::from_child(&sql), signal).expect("it runs");
        assert_eq!(sql.wait().expect("it ends").code(), code);
        drop(rows);
    }
}

#[test]
fn a_script_that_is_not_run_to_its_end_says_so() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let unread = alluvium(&["sql", "--url", &node.url, "SELECT 1; FLUSH"]).stdout(writer).output().expect("the program starts");
    assert!(unread.status.code() == Some(4) && String::from_utf8_lossy(&unread.stderr).contains("1 of 2 statements"), "{unread:?}");
    let swallowed = run_with_input(&["sql", "--url", &node.url], "\u{feff}SELECT 1 AS n; /* oops\nFLUSH;");
    assert_eq!((swallowed.code, swallowed.out.as_str()), (1, "n\n1\n"), "{swallowed:#?}");
}

#[test]
fn a_query_that_fails_behind_its_first_rows_says_why() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    let ran = node.ask(&["sql", "SELECT 1 / (300000 - value) FROM generate_series(1, 400000)"]);
    assert!(ran.code == 1 && ran.err.contains("the answer broke off") && ran.err.contains("zero"), "{}", ran.err);
}

#[test]
fn a_server_that_is_silent_has_no_more_time_than_the_query() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let ran = run(&["sql", "--timeout", "1ms", "--url", &silent.local_addr().expect("an address").to_string(), "SELECT 1"]);
    assert!(ran.code == 1 && ran.err.contains("within --timeout"), "{ran:#?}");
}

#[test]
fn the_page_of_a_stranger_is_no_acknowledgement() {
    let page = || server(vec![b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nlog in".to_vec()]);
    let ran = run_with_input(&["write", "--url", &page()], "m v=1 1\n");
    assert!(ran.code == 1 && ran.err.contains("answers 200 OK") && !ran.err.contains("stored 1"), "{ran:#?}");
    let ran = run(&["simulate", "--points", "1", "--url", &page()]);
    assert!(ran.code == 1 && ran.err.contains("first refusal"), "{ran:#?}");
}

#[test]
fn a_reader_that_goes_away_is_no_error() {
    let dir = tempfile::tempdir().unwrap();
    let node = RunningNode::start(dir.path(), &[]);
    let mut child = alluvium(&["sql", "--url", &node.url, "SELECT * FROM generate_series(1, 3000000)"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut first = [0; 10];
    child.stdout.take().unwrap().read_exact(&mut first).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), String::from_utf8_lossy(&output.stderr).as_ref()), (Some(0), ""));
}

#[test]
fn a_parquet_file_of_an_answer_is_no_damaged_one() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data = dir.path().join("data");
    let node = RunningNode::start(&data, &[]);
    node.write("phone,device_id=a v=1.5 1500000000\n");
    let file = dir.path().join("phone.parquet");
    let mut sql = alluvium(&["sql", "--url", &node.url, "--format", "parquet", "SELECT * FROM phone"]);
    let ended = sql.stdout(std::fs::File::create(&file).expect("a file")).status().expect("the program starts");
    assert!(ended.success());
    let told = run(&["inspect", "parquet", file.to_str().expect("a plain name"), "--format", "table"]).done();
    assert!(told.contains(" device_id ") && told.contains("times 1970-01-01T00:00:01.500Z .. "), "{told}");
    assert!(told.contains("carries no checksums of its own"), "{told}");
    let folder = run(&["inspect", "parquet", data.to_str().expect("a plain name")]);
    assert!(folder.code == 1 && folder.err.contains("is a folder: 'alluvium inspect manifest "), "{folder:#?}");
}

/// The address of a server that gives these answers, one a connection, and is gone before it has given the last.
fn server(answers: Vec<Vec<u8>>) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    std::thread::spawn(move || {
        let (last, others) = answers.split_last().expect("an answer");
        for answer in others {
            give(&listener.accept().expect("a connection").0, answer);
        }
        let (client, _) = listener.accept().expect("a connection");
        drop(listener);
        give(&client, last);
    });
    url
}

/// Answers a request once it is there.
fn give(mut client: &TcpStream, answer: &[u8]) {
    let mut request = BufReader::new(client);
    let mut length = 0_usize;
    for line in request.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()) {
        if let Some(bytes) = line.strip_prefix("content-length: ") {
            length = bytes.parse().expect("a number");
        }
    }
    request.read_exact(&mut vec![0; length]).expect("a body");
    // Whoever asked may not hear it to its end.
    let _ = client.write_all(answer);
}

#[test]
fn ctrl_c_ends_a_query_whose_rows_come_faster_than_they_are_shown() {
    let rows = vec![b'\n'; 32 << 20];
    let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", rows.len());
    let url = server(vec![[head.into_bytes(), rows].concat()]);
    let mut sql = alluvium(&["sql", "--url", &url, "SELECT 1"]);
    let mut sql = sql.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("the program starts");
    let mut terminal = sql.stdout.take().expect("piped");
    // Behind these the pipe is full, and stays so.
    for _ in 0..1 << 14 {
        terminal.read_exact(&mut [0; 64]).expect("rows");
    }
    rustix::process::kill_process(rustix::process::Pid::from_child(&sql), rustix::process::Signal::INT).expect("it runs");
    while terminal.read(&mut [0; 64]).expect("it can be read") > 0 {}
    assert_eq!(sql.wait().expect("it ends").code(), Some(130));
}

#[test]
fn all_refused_lines_of_a_batch_are_counted() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    // The answer lists the first 1,000 only.
    let lines: String = (0..1_500).map(|n| format!("m bad {n}\n")).chain(["m v=1 1\n".to_owned()]).collect();
    let ran = run_with_input(&["write", "--url", &node.url], &lines);
    assert_eq!(ran.code, 4, "{ran:#?}");
    assert!(ran.err.contains("stored 1 line ") && ran.err.contains("refused 1,500 lines"), "{}", ran.err);
}

#[test]
fn a_query_may_be_given_its_time_at_the_command_line() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &["--query-timeout", "1ms"]);
    assert_eq!(node.ask(&["sql", "--timeout", "1m", "SELECT count(*) AS n FROM generate_series(1, 9)"]).done(), "n\n9\n");
    let endless = "SELECT count(*) FROM generate_series(1, 1000000000000) WHERE value < 0";
    let ran = node.ask(&["sql", "--timeout", "50ms", endless]);
    assert!(ran.code == 1 && ran.err.contains("408") && ran.err.contains("50ms"), "{ran:#?}");
    // Upkeep takes as long as there is to do.
    node.ask(&["sql", "FLUSH"]).done();
}

#[test]
fn a_stale_answer_says_how_old_it_is() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    for (flags, says) in [(&["--stale"][..], true), (&[], false)] {
        let ran = node.ask(&[&["sql", "--format", "table", "SELECT 1"], flags].concat());
        assert!(ran.code == 0 && ran.err.contains("up to 0.0 s old") == says, "{ran:#?}");
    }
}

/// The lines that are refused are told to whoever listens; the others are stored all the same.
#[test]
fn lines_are_sent_to_the_end_though_nobody_reads_what_is_wrong_with_some() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(&dir.path().join("data"), &[]);
    let file = dir.path().join("lines.lp");
    let lines: String = (1..=40).map(|time| if time % 10 == 1 { "m v= 1\n".to_owned() } else { format!("m v=1 {time}\n") }).collect();
    std::fs::write(&file, lines).expect("a file");
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let ended = alluvium(&["write", "--batch", "10", "--url", &node.url]).arg(&file).stderr(writer).status().expect("the program starts");
    assert_eq!(ended.code(), Some(4));
    assert_eq!(node.ask(&["sql", "SELECT count(*) AS n FROM m"]).done(), "n\n36\n");
}

#[test]
fn commands_print_csv_into_a_pipe_and_any_other_format_when_asked() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data = dir.path().join("data");
    let node = RunningNode::start(&data, &["--node-id", "n1"]);
    node.write("phone,device_id=a v=1.5 1\n");
    let data = data.to_str().expect("a plain name");
    assert_eq!(run(&["inspect", "manifest", data, "--format", "json"]).done(), "[]\n", "nothing is in files yet");
    let no_files = run(&["inspect", "manifest", data]).done();
    node.ask(&["sql", "FLUSH"]).done();
    let status = |more: &[&str]| run(&[&["cluster", "status", "--url", &node.url][..], more].concat());

    let address = node.url.trim_start_matches("http://");
    let csv = status(&[]).done();
    let lines: Vec<&str> = csv.lines().collect();
    assert_eq!(lines[0], "node,roles,state,leads,holds,http,rpc,version,id,incarnation");
    assert!(lines[1].contains("\"ingest,storage,query\",ready,2,2") && lines[1].contains(address), "{csv}");
    assert_eq!(lines.len(), 2, "one table: {csv}");
    assert_eq!(status(&["--format", "table"]).done().matches('┌').count(), 2);
    let jsonl = status(&["--format", "jsonl"]).done();
    let jsonl: Vec<serde_json::Value> = jsonl.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let json: serde_json::Value = serde_json::from_str(&status(&["--format", "json"]).done()).expect("JSON");
    assert_eq!((json["nodes"][0]["node"].as_str(), json["nodes"][0]["state"].as_str()), (Some("n1"), Some("ready")));
    assert_eq!(json["nodes"][0], jsonl[0]);
    assert_eq!((json["shards"].as_array().map(Vec::len), jsonl.len()), (Some(2), 3));
    assert!(status(&["--format", "parquet"]).done().starts_with("PAR1"));

    let manifest = run(&["inspect", "manifest", data]).done();
    assert!(manifest.starts_with("shard,database,table,rows,bytes,min_time,max_time,file,checksum,"), "{manifest}");
    assert_eq!(manifest.lines().count(), 2, "{manifest}");
    assert_eq!(manifest.split_inclusive('\n').next(), Some(no_files.as_str()));
    let listed: Vec<serde_json::Value> =
        serde_json::from_str(&run(&["inspect", "manifest", data, "--format", "json"]).done()).expect("JSON");
    let file = listed[0]["path"].as_str().expect("a path");
    assert!(run(&["inspect", "wal", data]).done().starts_with("segment,first,last,records,marks,used_bytes,bytes,state,format,"));
    let columns = run(&["inspect", "parquet", file]);
    assert!(columns.err.contains("it is what the manifest names"), "{columns:#?}");
    assert!(columns.done().starts_with("column,type,compressed_bytes,plain_bytes,nulls,encodings\n"));
    for what in ["manifest", "wal", "parquet"] {
        let path = if what == "parquet" { file } else { data };
        assert!(run(&["inspect", what, path, "--format", "table"]).done().starts_with('┌'), "{what}");
        run(&["inspect", what, path, "--format", "arrow"]).done();
    }

    // A name that is too long for a folder, and a file that is named from where it is.
    let table = "é".repeat(120);
    node.write(&format!("{table} v=1 1\n"));
    node.ask(&["sql", "FLUSH"]).done();
    let listed: Vec<serde_json::Value> =
        serde_json::from_str(&run(&["inspect", "manifest", data, "--format", "json"]).done()).expect("JSON");
    assert!(listed.iter().any(|file| file["table"] == *table), "{listed:?}");
    let shard = std::path::Path::new(data).join("shards").join(listed[0]["shard"].to_string());
    for (what, folder) in [("manifest", "data"), ("wal", "wal")] {
        let folder = shard.join(folder);
        let file = std::fs::read_dir(&folder)
            .expect("a folder")
            .map(|entry| entry.expect("an entry").path())
            .find(|path| path.extension().is_some_and(|extension| extension == "wal") || path.ends_with("MANIFEST"));
        let name = file.expect("a file").file_name().expect("a name").to_owned();
        let output = alluvium(&["inspect", what]).arg(&name).current_dir(&folder).output().expect("the program starts");
        assert!(output.status.success(), "{name:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn a_list_of_files_that_is_not_whole_says_so() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    node.write("phone,device_id=a v=1.5 1\n");
    node.ask(&["sql", "FLUSH"]).done();
    node.terminate();
    let inspect = |path: &std::path::Path| run(&["inspect", "manifest", path.to_str().expect("a plain name")]);
    let number = inspect(dir.path()).done().lines().nth(1).and_then(|file| file.split(',').next()).expect("a file").to_owned();
    let shard = dir.path().join("shards").join(number);
    let (manifest, copy) = (shard.join("data").join("MANIFEST"), shard.join("data").join("copy"));
    let mut bytes = std::fs::read(&manifest).expect("a manifest");
    std::fs::write(&copy, &bytes).expect("a copy");
    assert_eq!(inspect(&copy).done(), inspect(&manifest).done());

    *bytes.last_mut().expect("it is not empty") ^= 1;
    std::fs::write(&copy, &bytes).expect("a copy");
    let damaged = inspect(&copy);
    assert!(damaged.code == 1 && damaged.err.contains("copy"), "{damaged:#?}");

    std::fs::remove_file(&manifest).expect("it is removed");
    let without_manifest = inspect(dir.path());
    assert!(without_manifest.code == 1 && without_manifest.err.contains("MANIFEST: it is missing"), "{without_manifest:#?}");
    std::fs::remove_dir_all(&shard).expect("it is removed");
    let without_shard = inspect(dir.path());
    assert!(without_shard.code == 1 && without_shard.err.contains("the shard is missing"), "{without_shard:#?}");
}

#[test]
fn a_query_may_begin_with_a_comment() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    assert_eq!(node.ask(&["sql", "-- a = 1\nSELECT 1 AS a", "--format=json"]).done(), "[{\"a\":1}]\n");
    assert_eq!(node.ask(&["sql", "--fromat"]).code, 2);
}

#[test]
fn answers_of_several_statements_stand_on_lines_of_their_own() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    assert_eq!(node.ask(&["sql", "--format", "json", "SELECT 1 AS a; SELECT 2 AS b"]).done(), "[{\"a\":1}]\n[{\"b\":2}]\n");
}

#[test]
fn a_file_of_rows_holds_one_answer() {
    // Nobody is asked: there is no server.
    for format in ["parquet", "arrow"] {
        let ran = run(&["sql", "--url", "http://127.0.0.1:1", "--format", format, "SELECT 1 AS a; SELECT 2 AS a"]);
        assert!(ran.code == 2 && ran.out.is_empty() && ran.err.contains("one by one"), "{ran:#?}");
    }
}

#[test]
fn a_signal_ends_a_write_that_waits_for_its_input_and_tells_what_was_not_sent() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &[]);
    for (table, signal) in [("a", rustix::process::Signal::INT), ("b", rustix::process::Signal::TERM)] {
        let mut write = alluvium(&["write", "--url", &node.url, "--batch", "2"]);
        let mut write = write.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the program starts");
        // It stays open: the program waits for more.
        let mut input = write.stdin.take().expect("piped");
        let lines = format!("{table} v=1 1\n{table} v=2 2\n{table} v=3");
        input.write_all(lines.as_bytes()).expect("the program reads");
        while node.ask(&["sql", &format!("SELECT count(*) AS n FROM {table}")]).out != "n\n2\n" {}
        node.ask(&["sql", "SELECT 1"]).done();
        rustix::process::kill_process(rustix::process::Pid::from_child(&write), signal).expect("it runs");
        let output = write.wait_with_output().expect("it ends");
        let told = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(130), "{told}");
        assert!(told.contains("1 line read and not sent") && told.contains("stored 2 lines"), "{told}");
        drop(input);
    }
}

#[test]
fn a_write_waits_for_a_server_that_goes_away_during_its_first_batch() {
    let started = Instant::now();
    let ran = run_with_input(&["write", "--patience", "600ms", "--url", &server(vec![Vec::new()])], "m v=1 1\n");
    // Its pauses double: it cannot give up before nearly half of its patience has gone.
    assert!(ran.code == 3 && started.elapsed() > Duration::from_millis(250), "{:?}: {ran:#?}", started.elapsed());
    assert!(ran.err.contains("1 line under way when it ended: whether they are stored is not known"), "{ran:#?}");
}

#[test]
fn a_write_that_gives_up_tells_apart_what_was_refused_and_what_may_be_stored() {
    let stored = || b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n".to_vec();
    let refused = b"HTTP/1.1 401 Unauthorized\r\nconnection: close\r\ncontent-length: 0\r\n\r\n".to_vec();
    for (last, under_way, was_not) in [(Vec::new(), true, "was not sent"), (refused, false, "was not stored")] {
        let url = server(vec![stored(), last]);
        let ran = run_with_input(&["write", "--patience", "0s", "--batch", "2", "--url", &url], "m v=1 1\nm v=2 2\nm v=3 3\nm v=4 4\n");
        assert!(ran.code == 4 && ran.err.contains("stored 2 lines") && ran.err.contains(was_not), "{ran:#?}");
        assert_eq!(ran.err.contains("2 lines under way when it ended"), under_way, "{ran:#?}");
    }
}
