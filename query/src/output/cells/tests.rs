//! Compares the cell writer with Rust's `Display`, chrono, and the writers of Arrow.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, BooleanArray, Float64Array, Int32Array, Int64Array, NullArray, RecordBatch,
    StringArray, StringViewArray, TimestampMicrosecondArray, TimestampNanosecondArray, UInt64Array,
};
use arrow::datatypes::{DataType, TimeUnit};
use arrow::json::writer::{JsonArray, WriterBuilder};
use arrow::util::display::{ArrayFormatter, FormatOptions};
use chrono::{SecondsFormat, TimeDelta};
use model::time::{CALENDAR_SECONDS, MICROSECOND};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use proptest::{option, sample};

use super::*;
use crate::Format;

const ROWS: usize = 32;
/// Zones with summer time, with offsets of half an hour, and with seconds in earlier offsets.
const ZONES: &[&str] = &[
    "+00:00",
    "-05:45",
    "Europe/Vienna",
    "Europe/London",
    "America/St_Johns",
    "Africa/Monrovia",
    "Pacific/Apia",
];

fn text_of(writer: &mut CellWriter, cell: Cell<'_>) -> String {
    // The writer must leave the preceding bytes alone, even if they look like a number.
    let mut out = b"1.0".to_vec();
    writer.push(&mut out, cell);
    let text = out.strip_prefix(b"1.0").unwrap();
    String::from_utf8(text.to_vec()).unwrap()
}

fn floats() -> impl Strategy<Value = f64> {
    let power_of_ten = |exponent: i32| format!("1e{exponent}").parse::<f64>().unwrap();
    let magnitudes = prop_oneof![
        any::<u64>().prop_map(f64::from_bits),
        any::<u32>().prop_map(|bits| f64::from(f32::from_bits(bits))),
        (any::<u64>(), 0..64_u32, 0..12)
            .prop_map(|(n, shift, places)| { (n >> shift) as f64 / 10_f64.powi(places) }),
        // Many of these lie exactly between two shortest texts.
        (any::<u64>(), 11..64_u32, 0..30)
            .prop_map(|(n, shift, places)| { (n >> shift) as f64 / 2_f64.powi(places) }),
        (-9..24, -1..=1_i64).prop_map(move |(exponent, step)| {
            f64::from_bits(power_of_ten(exponent).to_bits().wrapping_add_signed(step))
        }),
        sample::select(vec![0.0, 5e-324, 9.5e21, f64::MAX, f64::INFINITY, f64::NAN]),
    ];
    (magnitudes, any::<bool>()).prop_map(|(value, negate)| if negate { -value } else { value })
}

/// Returns counts of any magnitude, with any number of trailing zeros.
fn counts() -> impl Strategy<Value = i64> {
    let rounded = (any::<i64>(), 0..40_u32, 0..12_u32)
        .prop_map(|(n, shift, zeros)| (n >> shift) / 10_i64.pow(zeros) * 10_i64.pow(zeros));
    let first = CALENDAR_SECONDS.start() * 1_000_000;
    let last = CALENDAR_SECONDS.end() * 1_000_000;
    let extremes = vec![i64::MIN, first - 1, first, -1, 0, last, i64::MAX];
    prop_oneof![4 => rounded, 1 => sample::select(extremes)]
}

fn column<T: Strategy>(values: T) -> impl Strategy<Value = Vec<Option<T::Value>>> {
    vec(option::weighted(0.9, values), ROWS)
}

prop_compose! {
    fn batches()(
        floats in column(floats()),
        counts in column(counts()),
        texts in column("[a\\\\N\",\n\r \u{1}\u{feff}é]{0,3}|\\PC{0,20}"),
        flags in column(any::<bool>()),
    ) -> RecordBatch {
        let small_floats = floats.iter().map(|value| value.filter(|value| value.abs() < 9e15));
        let unsigned = counts.iter().map(|count| count.map(i64::cast_unsigned));
        let narrow = counts.iter().map(|count| count.map(|count| count as i32));
        let dated = counts.iter().map(|count| count.map(|count| count / 2));
        let columns: [ArrayRef; 11] = [
            Arc::new(Float64Array::from_iter(small_floats)),
            Arc::new(Float64Array::from(floats.clone())),
            Arc::new(UInt64Array::from_iter(unsigned)),
            Arc::new(Int32Array::from_iter(narrow)),
            Arc::new(Int64Array::from(counts.clone())),
            Arc::new(TimestampMicrosecondArray::from_iter(dated).with_timezone_utc()),
            Arc::new(TimestampNanosecondArray::from(counts.clone()).with_timezone_utc()),
            Arc::new(StringArray::from(texts.clone())),
            Arc::new(StringViewArray::from(texts)),
            Arc::new(BooleanArray::from(flags)),
            Arc::new(NullArray::new(ROWS)),
        ];
        let names = (0..).map(|position: usize| format!("\"{position}"));
        RecordBatch::try_from_iter(names.zip(columns)).unwrap().slice(3, ROWS - 3)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn json_equals_that_of_arrow(batch in batches()) {
        let builder = WriterBuilder::new().with_explicit_nulls(true);
        let mut writer = builder.build::<_, JsonArray>(Vec::new());
        writer.write(&batch).unwrap();
        writer.finish().unwrap();
        let written = Format::Json.write(&batch.schema(), &[batch]).unwrap();
        prop_assert_eq!(String::from_utf8(written), String::from_utf8(writer.into_inner()));
    }

    #[test]
    fn csv_cells_equal_those_of_arrow(batch in batches()) {
        let mut writer = CellWriter::new(&CellStyle::CSV, DisplayZone::Utc);
        let has_reader = |column: &&ArrayRef| *column.data_type() != DataType::Int32;
        for column in batch.columns().iter().filter(has_reader) {
            let reader = CellReader::new(column.as_ref()).unwrap();
            let formatter = ArrayFormatter::try_new(column, &FormatOptions::default()).unwrap();
            for row in 0..column.len() {
                let expected = formatter.value(row).to_string();
                prop_assert_eq!(text_of(&mut writer, reader.get(row)), expected);
            }
        }
    }

    #[test]
    fn floats_of_postgres_and_influxql_equal_display(values in vec(floats(), 100)) {
        let mut postgres = CellWriter::new(&CellStyle::POSTGRES, DisplayZone::Utc);
        let mut influxql = CellWriter::new(&CellStyle::INFLUXQL, DisplayZone::Utc);
        for value in values {
            let display = |min: f64, max: f64| {
                if value == 0.0 || (min..max).contains(&value.abs()) {
                    value.to_string()
                } else {
                    format!("{value:e}")
                }
            };
            let expected = display(1e-4, 1e15).replace("inf", "Infinity");
            prop_assert_eq!(text_of(&mut postgres, Cell::Float(value)), expected);
            let expected = if value.is_finite() { display(1e-6, 1e21) } else { "null".to_owned() };
            prop_assert_eq!(text_of(&mut influxql, Cell::Float(value)), expected);
        }
    }

    #[test]
    fn times_of_influxql_equal_those_of_chrono(
        times in vec(counts(), ROWS),
        zone in sample::select(ZONES),
    ) {
        let zone: Tz = zone.parse().unwrap();
        let mut writer = CellWriter::new(&CellStyle::INFLUXQL, DisplayZone::Local(zone));
        for time in times {
            let local = DateTime::from_timestamp_nanos(time).with_timezone(&zone);
            let text = local.to_rfc3339_opts(SecondsFormat::Nanos, true);
            let (clock, offset) = text.split_at("1970-01-01T00:00:00.000000000".len());
            let clock = clock.trim_end_matches('0').trim_end_matches('.');
            let expected = format!("\"{clock}{offset}\"");
            prop_assert_eq!(text_of(&mut writer, Cell::time(time, 1)), expected);
        }
    }

    #[test]
    fn times_of_postgres_equal_those_of_chrono(
        times in vec(counts(), ROWS),
        zone in sample::select(ZONES),
    ) {
        let zone: Tz = zone.parse().unwrap();
        let mut zoned = CellWriter::new(&CellStyle::POSTGRES, DisplayZone::Local(zone));
        let mut wall_clock = CellWriter::new(&CellStyle::POSTGRES, DisplayZone::WallClock);
        let format = |time: chrono::NaiveDateTime| {
            let text = time.format("%Y-%m-%d %H:%M:%S%.9f").to_string();
            text.trim_end_matches('0').trim_end_matches('.').to_owned()
        };
        for time in times {
            let cell = Cell::time(time, MICROSECOND);
            let Some(instant) = DateTime::from_timestamp_micros(time) else {
                prop_assert_eq!(cell, Cell::Null);
                continue;
            };
            let instant = instant.naive_utc();
            prop_assert_eq!(text_of(&mut wall_clock, cell), format(instant));

            let offset = zone.offset_from_utc_datetime(&instant).fix();
            let shift = TimeDelta::seconds(offset.local_minus_utc().into());
            let expected = match instant.checked_add_signed(shift) {
                Some(local) => format(local) + offset.to_string().trim_end_matches(":00"),
                None => format(instant) + "+00",
            };
            prop_assert_eq!(text_of(&mut zoned, cell), expected);
        }
    }
}

#[test]
fn only_cells_that_would_be_misread_are_rewritten() {
    let mut csv = Quoter::csv(b';', b'\'', b'\\', vec!["-".to_owned()]);
    let mut text = Quoter::backslashes(b'|');
    for (cell, in_csv, in_text) in [
        ("", "", ""),
        ("a,\"b", "a,\"b", "a,\"b"),
        ("-", "'-'", "-"),
        ("a;b|c", "'a;b|c'", r"a;b\|c"),
        (r"a\b", r"a\b", r"a\\b"),
        (r"'\", r"'\'\\'", r"'\\"),
        ("a\r\n\tb", "'a\r\n\tb'", r"a\r\n\tb"),
        ("a ", "'a '", "a "),
        ("\u{feff}a", "'\u{feff}a'", "\\\u{feff}a"),
    ] {
        for (quoter, expected) in [(&mut csv, in_csv), (&mut text, in_text)] {
            let mut out = format!(";|{cell}").into_bytes();
            quoter.protect(&mut out, 2);
            assert_eq!(String::from_utf8(out).unwrap(), format!(";|{expected}"));
        }
    }
}

#[test]
fn numbers_are_checked_only_with_unusual_options() {
    let csv = |delimiter, null: &str| Quoter::csv(delimiter, b'"', b'"', vec![null.to_owned()]);
    let time = DataType::Timestamp(TimeUnit::Nanosecond, None);
    assert!(csv(b',', "").can_affect(&DataType::Utf8View));
    assert!(!csv(b',', "").can_affect(&time));
    assert!(!csv(b',', "\\N").can_affect(&DataType::Float64));
    assert!(csv(b',', "-1").can_affect(&DataType::Int64));
    assert!(csv(b' ', "").can_affect(&time));
    assert!(Quoter::backslashes(b':').can_affect(&time));
}
