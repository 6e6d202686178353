//! Tests for the mapping of JSON to rows, and for recovery after malformed records.

use model::Timestamp;

use super::*;
use crate::line_protocol::tests::TestDatabase;
use crate::line_protocol::{BodyInput, LineProtocolDecoder, Parser};

fn write(body: impl AsRef<[u8]>) -> (Vec<String>, Vec<usize>) {
    let (rows, rejected) = TestDatabase::default().write(&JsonDecoder::new("m"), body);
    (
        rows,
        rejected.into_iter().map(|(number, _)| number).collect(),
    )
}

#[test]
fn members_become_tags_fields_and_the_time() {
    let decoder = JsonDecoder {
        tag_keys: vec!["at_site".to_owned(), "empty".to_owned()],
        time_key: "ts".to_owned(),
        ..JsonDecoder::new("m")
    };
    let body = r#"{"ts": 5, "device_id": 17, "at": {"site": "n\u00e9", "gps": {"lat": 1.5}, "x": {}},
        "n": 2, "ok": true, "gone": null, "list": [1, {"a": 2}], "time": "noon", "empty": ""}"#;
    let row = r#"m,at_site=né,device_id=17 at_gps_lat=1.5,list="[1, {\"a\": 2}]",n=2.0,ok=true,time_field="noon" 5"#;
    assert_eq!(
        TestDatabase::default().write(&decoder, body),
        (vec![row.to_owned()], vec![])
    );
}

#[test]
fn whole_numbers_are_exact_in_an_integer_column() {
    let mut database = TestDatabase::default();
    database.write(&LineProtocolDecoder::Influx, "m,site=a i=1i,u=1u,w=1i 1");
    let body = r#"{"time":2,"site":"b","i":9007199254740993,"u":18446744073709551615,"w":2.0,"f":9007199254740993}"#;
    assert_eq!(
        database.write(&JsonDecoder::new("m"), body).0,
        ["m,site=b f=9007199254740992.0,i=9007199254740993i,u=18446744073709551615u,w=2i 2"]
    );
    let (rows, rejected) =
        database.write(&JsonDecoder::new("m"), r#"{"time":3,"w":2.5} {"i":0.5}"#);
    assert_eq!((rows, rejected.len()), (vec!["m w=2.5 3".to_owned()], 1));
}

#[test]
fn times_are_exact() {
    let mut database = TestDatabase::default();
    database.precision = Precision::Auto;
    for (time, nanoseconds) in [
        ("1780000000123456789", 1_780_000_000_123_456_789i64),
        ("1780000000.123456789", 1_780_000_000_123_456_789),
        ("1.780000000123e12", 1_780_000_000_123_000_000),
        ("\"1780000000\"", 1_780_000_000_000_000_000),
        ("\"2026-01-01T01:00:00.5+01:00\"", 1_767_225_600_500_000_000),
        ("\"2026-01-01T00:00:00\"", 1_767_225_600_000_000_000),
    ] {
        let (rows, _) = database.write(
            &JsonDecoder::new("m"),
            format!("{{\"time\":{time},\"v\":1}}"),
        );
        assert_eq!(rows, [format!("m v=1.0 {nanoseconds}")], "{time}");
    }
}

#[test]
fn invalid_record_does_not_affect_its_neighbours() {
    let deep = format!("{{\"v\":{}{}}}", "[".repeat(40), "]".repeat(40));
    let first = r#"{"v":1,"time":1}"#;
    let last = r#"{"v":3,"time":3}"#;
    let expected = (
        vec!["m v=1.0 1".to_owned(), "m v=3.0 3".to_owned()],
        vec![2],
    );

    for bad in [
        r#"{"v":nan}"#,
        r#"{"v":01}"#,
        r#"{"v":1e999}"#,
        r#"{"v":1,}"#,
        r#"{v:"a,]"}"#,
        r#"{"s":"\ud800"}"#,
        r#"{"v":true}"#,
        r#"{"v":null}"#,
        r#"{"v":2,"time":"soon"}"#,
        r#"{"a":{"b":1},"a_b":2}"#,
        "7",
        "[1,2]",
        deep.as_str(),
    ] {
        assert_eq!(
            write(format!("{first}\n\n{bad}\r\n{last}\n")),
            expected,
            "{bad}"
        );
        assert_eq!(write(format!("[{first},{bad},{last}]")), expected, "{bad}");
    }

    for truncated in [
        r#"{"v":"#,
        r#"{"v":"a"#,
        r#"{"v":[2,"#,
        "{\n  \"v\": x,\n  \"w\": {\n  }\n}",
    ] {
        assert_eq!(
            write(format!("{first}\n{truncated}\n{last}")),
            expected,
            "{truncated}"
        );
    }

    assert_eq!(
        write(
            [
                first.as_bytes(),
                &b"\n{\"s\":\"\xff\"}\n"[..],
                last.as_bytes()
            ]
            .concat()
        ),
        expected
    );
}

#[test]
fn nothing_after_the_last_valid_record_is_ignored() {
    for rest in ["", ",", ",]", ",{\"v\":[", "] x", "{\"v\":2}]"] {
        let (rows, rejected) = write(format!("[{{\"v\":1}}{rest}"));
        assert_eq!((rows.len(), rejected), (1, vec![2]), "{rest}");
    }
    assert_eq!(write("[{\"v\":1}]\n[]\n[{\"v\":2}]\n{\"v\":3}").0.len(), 3);
}

#[test]
fn coalesced_bodies_keep_their_own_constant_tags() {
    let decoder = |device: &str| JsonDecoder {
        constant_tags: vec![("device_id".to_owned(), device.to_owned())],
        ..JsonDecoder::new("m")
    };
    let a = decoder("a");
    let b = decoder("b");
    let mut database = TestDatabase::default();
    let (rows, _) = database.write(&a, r#"{"time":1,"v":1,"device_id":"other"}"#);
    assert_eq!(rows, ["m,device_id=a device_id_field=\"other\",v=1.0 1"]);
    let inputs: [(&dyn Decoder, &str); 4] = [
        (&a, r#"{"time":2,"v":2,"device_id":"a"}"#),
        (&b, r#"{"time":3,"v":3} {"v":"text"}"#),
        (&LineProtocolDecoder::Influx, "m,device_id=a v=4 4"),
        (&b, r#"{"time":5,"v":5}"#),
    ];
    let bodies = inputs.map(|(decoder, text)| BodyInput {
        text: text.as_bytes(),
        decoder,
        precision: Precision::Nanosecond,
        arrival: Timestamp(0),
    });
    let parsed = Parser::new().parse_bodies(&bodies, &database.options());
    let accepted: Vec<bool> = parsed.accepted.iter().map(Option::is_some).collect();
    assert_eq!(accepted, [true, false, true, true]);
    let batch = &parsed.batches[0].batch;
    assert_eq!(
        (&batch.times[..], &batch.row_series[..]),
        (&[2, 4, 5][..], &[0, 0, 1][..])
    );
}
