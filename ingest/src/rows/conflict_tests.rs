//! Tests for the resolution of schema conflicts, and for the database options.

use model::DatabaseOptions;

use super::tests::TestDatabase;
use super::{LineProtocolDecoder, Parser};

const LINES: LineProtocolDecoder = LineProtocolDecoder::Influx;

/// Writes `lines` in one body and in a body each, with the same outcome. Returns the final rows and
/// the reasons of the rejections.
fn write_both_ways(options: DatabaseOptions, lines: &[&str]) -> (Vec<String>, Vec<String>) {
    let mut together = TestDatabase::default();
    let mut apart = TestDatabase::default();
    together.set_options(options.clone());
    apart.set_options(options);
    let (rows, rejected) = together.write(&LINES, lines.join("\n"));
    // One parser, so that later lines reach the fast path.
    let mut parser = Parser::new();
    let rejected_apart: Vec<usize> = (1..=lines.len())
        .filter(|n| {
            apart
                .parse(&mut parser, lines[n - 1].as_bytes())
                .rejected_count
                > 0
        })
        .collect();
    let (numbers, reasons): (Vec<usize>, Vec<String>) = rejected.into_iter().unzip();
    assert_eq!(numbers, rejected_apart, "{reasons:?}");
    assert_eq!(apart.write(&LINES, lines.join("\n")).0, rows);
    (rows, reasons)
}

fn write(lines: &[&str]) -> (Vec<String>, Vec<String>) {
    write_both_ways(DatabaseOptions::default(), lines)
}

#[test]
fn integers_are_converted_where_they_are_exact() {
    let (rows, reasons) = write(&[
        "m f=1.5,i=1i,u=1u 1",
        "m f=0i,i=2u,u=2i 2",
        "m f=1152921504606846976u 3",
        "m f=9007199254740993i 4",
        "m f=9223372036854775807i 5",
        "m u=-1i 6",
        "m i=9223372036854775808u 7",
    ]);
    assert_eq!(
        rows,
        [
            "m f=1.5,i=1i,u=1u 1",
            "m f=0.0,i=2i,u=2u 2",
            "m f=1.152921504606847e18 3"
        ]
    );
    assert_eq!(reasons.len(), 4);
    assert!(
        reasons
            .iter()
            .all(|reason| reason.contains("cannot represent")),
        "{reasons:?}"
    );
}

#[test]
fn float_widens_an_integer_column() {
    let (rows, reasons) = write(&[
        "m v=-9007199254740992i,u=2u 1",
        "m v=2.5,u=0.5 2",
        "m v=3i 3",
    ]);
    assert_eq!(
        rows,
        [
            "m u=2.0,v=-9007199254740992.0 1",
            "m u=0.5,v=2.5 2",
            "m v=3.0 3"
        ]
    );
    assert!(reasons.is_empty(), "{reasons:?}");
}

#[test]
fn large_value_prevents_widening() {
    for (small, large) in [
        ("1i", "9007199254740993i"),
        ("1i", "-9007199254740993i"),
        ("1u", "9007199254740993u"),
        ("1i", "9007199254740993u"),
    ] {
        let lines = [small, small, large, "2.5"].map(|value| format!("m v={value} 1"));
        let (rows, reasons) = write(&lines.each_ref().map(String::as_str));
        assert_eq!((rows.len(), reasons.len()), (3, 1), "{large}");
        assert!(
            reasons[0].ends_with("ALTER TABLE m ALTER COLUMN v TYPE DOUBLE"),
            "{reasons:?}"
        );
    }
}

#[test]
fn first_kind_keeps_the_name() {
    let (rows, reasons) = write(&[
        "m,type=dir total=100,type=\"dir\" 1",
        "m,total=all time=169u 2",
        "m type=\"zfs\" 3",
        "m type=\"a\",type_field=\"b\" 4",
        "m time=1u,time_field=2u 5",
    ]);
    assert_eq!(
        rows,
        [
            "m,type=dir total=100.0,type_field=\"dir\" 1",
            "m,total_tag=all time_field=169u 2",
            "m type_field=\"zfs\" 3"
        ]
    );
    assert_eq!(reasons.len(), 2);
    assert!(
        reasons
            .iter()
            .all(|reason| reason.starts_with("name collision")),
        "{reasons:?}"
    );
}

#[test]
fn strict_schema_rejects_every_conflict() {
    let strict = DatabaseOptions {
        strict_schema: true,
        ..DatabaseOptions::default()
    };
    let lines = [
        "m,t=a f=1.5,i=1i 1",
        "m f=1i 2",
        "m i=1.5 3",
        "m i=1u 4",
        "m t=1 5",
        "m,f=a i=1i 6",
        "m,n=a n=1 7",
        "m time=1 8",
    ];
    let (rows, reasons) = write_both_ways(strict, &lines);
    assert_eq!(rows, ["m,t=a f=1.5,i=1i 1"]);
    assert_eq!(reasons.len(), lines.len() - 1);
}

#[test]
fn future_limit_applies_to_explicit_timestamps() {
    let limited = DatabaseOptions {
        future_limit_ns: Some(0),
        ..DatabaseOptions::default()
    };
    let (rows, reasons) = write_both_ways(
        limited,
        &[
            "m v=1 1700000000000000000",
            "m v=2 1700000000000000001",
            "m v=3",
        ],
    );
    assert_eq!((rows.len(), reasons.len()), (2, 1));
    assert!(reasons[0].contains("future_limit"), "{reasons:?}");
}
