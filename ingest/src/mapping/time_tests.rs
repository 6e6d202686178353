//! Tests of times in text form.

use chrono::DateTime;
use model::Timestamp;
use proptest::prelude::*;

use super::*;
use crate::rows::Precision;

const NOW: &str = "2026-12-31T12:00:00Z";
const VIENNA: (&str, &str) = ("time_zone", "Europe/Vienna");

fn instant(text: &str) -> Timestamp {
    let time = DateTime::parse_from_rfc3339(text).unwrap();
    Timestamp(time.timestamp_nanos_opt().unwrap())
}

fn parse(options: &[(&str, &str)], text: &str) -> Result<ParsedTime, TimeError> {
    let mut mapping = Mapping::default();
    for (name, value) in options {
        mapping.set(name, value).unwrap();
    }
    TimeParser::new(&mapping, Precision::Auto, instant(NOW)).parse(text)
}

fn unique(text: &str) -> Result<ParsedTime, TimeError> {
    Ok(ParsedTime::Unique(instant(text)))
}

#[test]
fn usual_variants_of_iso_8601_are_parsed() {
    for text in [
        "2026-03-01T12:00:00Z",
        "2026-03-01 12:00",
        "2026-03-01T12",
        "2026/3/1 12:00:00",
        "2026.03.01  12:00",
        "2026-03-01t12:00:00,000z",
        "2026-03-01T12:00:00.0000000001",
        "2026-03-01 13:00:00 +0100",
        "2026-03-01T13:00+01",
        "2026-03-01T06:30:00-05:30",
        "2026-03-01 12:00:00 UTC",
        "2026-03-01 14:00 GMT+2",
        "2026-03-01 13:00:00 CET",
        "2026-03-01 13:00:00 +0100 CET",
        "2026-03-01T13:00:00+01:00[Europe/Vienna]",
        "2026-03-01 07:00:00 America/New_York",
        "20260301T120000Z",
        "20260301 1200",
        "2026030112",
        "2026030112.0",
        "202603011200",
        "20260301120000",
        "20260301120000000",
        "1772366400",
        " 1772366400000 ",
        "1.7723664e9",
    ] {
        assert_eq!(parse(&[], text), unique("2026-03-01T12:00:00Z"), "{text}");
    }

    for text in ["2026-03-01", "20260301", "2026-02-28 24:00"] {
        assert_eq!(parse(&[], text), unique("2026-03-01T00:00:00Z"), "{text}");
    }
}

#[test]
fn doubtful_times_are_errors() {
    for (text, error) in [
        ("01/03/2026", TimeError::Unrecognized),
        ("2026-03-01 01:00 PM", TimeError::Unrecognized),
        ("2026-03-01 12:00 IST", TimeError::Unrecognized),
        ("2026-03-01 12:00-12:15 h", TimeError::Unrecognized),
        ("2026-02-30", TimeError::Unrecognized),
        ("2026-03-01 24:01", TimeError::Unrecognized),
        ("12:00", TimeError::Unrecognized),
        ("", TimeError::Unrecognized),
        ("2028030112", TimeError::Ambiguous),
        ("19990301", TimeError::Ambiguous),
        ("9999-01-01", TimeError::OutOfRange),
    ] {
        assert_eq!(parse(&[], text), Err(error), "{text}");
    }
}

#[test]
fn patterns_mean_what_they_do_in_strptime() {
    for (pattern, text, expected) in [
        ("%d.%m.%Y %H:%M", "1.3.2026 0:10", "2026-03-01T00:10:00Z"),
        ("%d.%m.%y %H:%M", "28.02.26 24:00", "2026-03-01T00:00:00Z"),
        (
            "%m/%d/%Y %I:%M %p",
            "3/1/2026 12:10 AM",
            "2026-03-01T00:10:00Z",
        ),
        ("%Y%m%d%H", "2028030112", "2028-03-01T12:00:00Z"),
        ("%b %Y", "Mar 2026", "2026-03-01T00:00:00Z"),
        (
            "%F %T.%f",
            "2026-03-01 00:00:00.25",
            "2026-03-01T00:00:00.25Z",
        ),
        ("%F %R %Z", "2026-07-01 02:00 CEST", "2026-07-01T00:00:00Z"),
        ("%F %R%z", "2026-03-01 01:00+0100", "2026-03-01T00:00:00Z"),
        ("%s", "1772366400", "2026-03-01T12:00:00Z"),
    ] {
        let parsed = parse(&[("time_format", pattern)], text);
        assert_eq!(parsed, unique(expected), "{pattern}");
    }

    let date_only = [("time_format", "%d.%m.%Y")];
    assert_eq!(
        parse(&date_only, "1.3.2026 12:00"),
        Err(TimeError::Mismatch)
    );
    for pattern in ["%H:%M", "dd.MM.yyyy", "%Y %Q", "%F %I:%M", "%F %H:%M %p"] {
        assert!(pattern.parse::<TimeFormat>().is_err(), "{pattern}");
    }
}

#[test]
fn zone_applies_only_to_times_without_an_offset() {
    for (text, expected) in [
        ("2026-07-01 02:00", unique("2026-07-01T00:00:00Z")),
        ("2026070102", unique("2026-07-01T00:00:00Z")),
        ("2026-07-01 02:00Z", unique("2026-07-01T02:00:00Z")),
        ("1772366400", unique("2026-03-01T12:00:00Z")),
        ("2026-03-29 02:00", unique("2026-03-29T01:00:00Z")),
        ("2026-03-29 02:15", Err(TimeError::Skipped)),
    ] {
        assert_eq!(parse(&[VIENNA], text), expected, "{text}");
    }
}

#[test]
fn order_of_rows_resolves_the_repeated_hour() {
    // Each row is a series, a local time and its time in UTC.
    let ascending = "a 01:30 23:30,a 02:00 00:00,a 02:40 00:40,a 02:20 01:20,a 02:50 01:50,\
                     a 03:00 02:00,a 03:10 02:10";
    let hourly = "a 01:00 23:00,b 01:00 23:00,a 02:00 00:00,b 02:00 00:00,a 02:00 01:00,\
                  b 02:00 01:00,a 03:00 02:00,a 04:00 03:00";
    let sorted_as_text = "a 01:00 23:00,a 01:30 23:30,a 02:00 00:00,a 02:00 01:00,a 02:30 00:30,\
                          a 02:30 01:30,a 03:00 02:00,a 03:30 02:30,a 04:00 03:00";

    for file in [ascending, hourly, sorted_as_text] {
        let mut rows: Vec<&str> = file.split(',').collect();
        for _direction in 0..2 {
            let mut hour = RepeatedHour::default();
            for row in &rows {
                let time = parse(&[VIENNA], &format!("2026-10-25 {}", &row[2..7])).unwrap();
                let resolved = hour.resolve_in_order(time, || row.as_bytes()[0].into());
                let utc = DateTime::from_timestamp_nanos(resolved.0).format("%H:%M");
                assert_eq!(utc.to_string(), &row[8..], "{row} of {rows:?}");
            }
            rows.reverse();
        }
    }
}

#[test]
fn arrival_time_resolves_the_repeated_hour_of_a_message() {
    let time = parse(&[VIENNA], "2026-10-25 02:10").unwrap();
    for (arrival, expected) in [
        ("00:09", "00:10"),
        ("00:55", "00:10"),
        ("01:09", "01:10"),
        ("09:00", "01:10"),
    ] {
        let [arrival, expected] =
            [arrival, expected].map(|t| instant(&format!("2026-10-25T{t}:00Z")));
        let resolved = RepeatedHour::default().resolve_on_arrival(time, arrival, false, || 0);
        assert_eq!(resolved, expected);
    }
}

proptest! {
    #[test]
    fn no_text_panics(text in "(2026|9999|0000)?[-0-9T :.+Zé]{0,30}") {
        let _ = parse(&[VIENNA], &text);
        let _ = parse(&[VIENNA, ("time_format", "%Y-%m-%d %H:%M.%f%z")], &text);
        let _ = parse(&[VIENNA, ("time_format", "%s")], &text);
    }
}
