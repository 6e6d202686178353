//! Parses and formats timestamps in PostgreSQL's ISO style.

use chrono::{Datelike, NaiveDateTime, Timelike};
use model::time::{CivilTime, TimeStyle, TimeWriter, ZoneNames, parse_iso};

use super::zone::TimeZone;

/// Parses a date, optionally followed by a time, and then by an offset or the name of a zone.
pub fn parse_timestamp(text: &str) -> Option<CivilTime> {
    let text = match text.trim() {
        // Comparisons treat these like any other time outside the range of timestamps.
        "infinity" => "9999-12-31",
        "-infinity" => "0001-01-01",
        text => text,
    };
    parse_iso(text, ZoneNames::Postgres)
}

/// Rewrites a timestamp as text that Arrow's cast reads as the instant that it means in `zone`, or
/// as the wall-clock time if there is no zone. Returns `None` if it is no timestamp.
pub(super) fn resolve(text: &str, zone: Option<&TimeZone>) -> Option<String> {
    let written = parse_timestamp(text)?;
    let Some(zone) = zone else {
        return Some(written.local.to_string());
    };
    // Arrow reads only years of four digits. An offset is irrelevant that far outside the range.
    let instant = zone.instant_of(written).filter(|time| time.year() <= 9999);
    Some(format!("{}Z", instant.unwrap_or(written.local)))
}

/// Formats the UTC time `time` as a `timestamptz` in `zone`, as in `2026-07-02 00:30:00.25+02`.
/// Without a zone it is a `timestamp`, which has no offset.
pub(super) fn format(time: NaiveDateTime, zone: Option<&TimeZone>) -> String {
    let offset = zone.map(|zone| zone.offset_at(time));
    let seconds = time.and_utc().timestamp();
    let mut text = Vec::with_capacity(40);
    TimeWriter::new(TimeStyle::Postgres).push(&mut text, seconds, time.nanosecond(), offset);
    String::from_utf8(text).expect("a timestamp is ASCII")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::session_zone::zone::from_nanos;

    proptest! {
        #[test]
        fn formatted_instant_reads_back_in_any_zone(
            nanoseconds: i64,
            name in "Europe/Vienna|America/St_Johns|Pacific/Apia|UTC-5:45",
        ) {
            let instant = from_nanos(nanoseconds);
            let text = format(instant, TimeZone::from_name(&name).as_ref());
            let written = parse_timestamp(&text).unwrap();
            prop_assert_eq!(TimeZone::utc().instant_of(written), Some(instant));
        }

        #[test]
        fn any_text_is_parsed_without_a_panic(text in "[0-9]{4}-1-1[-+:. T0-9éZ]{0,24}") {
            let resolved = resolve(&text, Some(&TimeZone::utc()));
            prop_assert!(resolved.is_none_or(|text| text.ends_with('Z')));
        }
    }
}
