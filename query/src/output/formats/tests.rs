use std::io::Cursor;
use std::sync::Arc;

use bytes::Bytes;
use datafusion::arrow::array::{
    Array, ArrayRef, BooleanArray, Date32Array, Float64Array, Int64Array, ListArray, NullArray,
    StringViewArray, StructArray, TimestampMillisecondArray, TimestampNanosecondArray,
    TimestampSecondArray, UInt64Array,
};
use datafusion::arrow::compute::{cast, concat_batches};
use datafusion::arrow::datatypes::{DataType, Field, Int64Type, Schema};
use datafusion::arrow::ipc::reader::StreamReader;
use datafusion::common::utils::SingleRowListArrayBuilder;
use parquet::arrow::arrow_reader::{ArrowReaderOptions, ParquetRecordBatchReaderBuilder};

use super::*;

fn batch() -> RecordBatch {
    RecordBatch::try_from_iter_with_nullable([
        (
            "time",
            Arc::new(TimestampNanosecondArray::from(vec![
                1_700_000_000_000_000_001,
                -1,
                0,
            ])) as _,
            false,
        ),
        (
            "device_id",
            Arc::new(StringViewArray::from(vec![Some("a\"b"), None, Some("c,d")])) as _,
            true,
        ),
        (
            "i",
            Arc::new(Int64Array::from(vec![Some(i64::MIN), Some(i64::MAX), None])) as _,
            true,
        ),
        (
            "u",
            Arc::new(UInt64Array::from(vec![Some(u64::MAX), None, Some(0)])) as _,
            true,
        ),
        (
            "f",
            Arc::new(Float64Array::from(vec![Some(0.1), Some(1e300), Some(72.0)])) as _,
            true,
        ),
        (
            "b",
            Arc::new(BooleanArray::from(vec![Some(true), Some(false), None])) as _,
            true,
        ),
    ])
    .unwrap()
}

fn encoded(format: Format, batches: &[RecordBatch]) -> Vec<u8> {
    let mut encoder = format.encoder(&batch().schema()).unwrap();
    let mut bytes = Vec::new();
    for batch in batches {
        bytes.extend(encoder.encode_batch(batch).unwrap());
    }
    bytes.extend(encoder.finish().unwrap());
    bytes
}

fn text(format: Format, batches: &[RecordBatch]) -> String {
    String::from_utf8(encoded(format, batches)).unwrap()
}

const ROWS: [&str; 3] = [
    r#"{"time":"2023-11-14T22:13:20.000000001Z","device_id":"a\"b","i":-9223372036854775808,"u":18446744073709551615,"f":0.1,"b":true}"#,
    r#"{"time":"1969-12-31T23:59:59.999999999Z","device_id":null,"i":9223372036854775807,"u":null,"f":1.0e300,"b":false}"#,
    r#"{"time":"1970-01-01T00:00:00Z","device_id":"c,d","i":null,"u":0,"f":72.0,"b":null}"#,
];

#[test]
fn json_is_one_array_across_batches() {
    assert_eq!(text(Format::Json, &[]), "[]");
    assert_eq!(
        text(Format::Json, &[batch()]),
        format!("[{}]", ROWS.join(","))
    );
    let halves = [
        batch().slice(0, 1),
        batch().slice(1, 0),
        batch().slice(1, 2),
    ];
    assert_eq!(text(Format::Json, &halves), format!("[{}]", ROWS.join(",")));
}

#[test]
fn json_lines_has_one_row_per_line() {
    assert_eq!(text(Format::JsonLines, &[]), "");
    let halves = [batch().slice(0, 1), batch().slice(1, 2)];
    assert_eq!(
        text(Format::JsonLines, &halves),
        ROWS.map(|r| format!("{r}\n")).concat()
    );
}

#[test]
fn csv_has_its_header_once_even_without_rows() {
    assert_eq!(text(Format::Csv, &[]), "time,device_id,i,u,f,b\n");
    let halves = [batch().slice(0, 1), batch().slice(1, 2)];
    let expected = "time,device_id,i,u,f,b\n2023-11-14T22:13:20.000000001Z,\"a\"\"b\",-9223372036854775808,18446744073709551615,0.1,true\n1969-12-31T23:59:59.999999999Z,,9223372036854775807,,1e300,false\n1970-01-01T00:00:00Z,\"c,d\",,0,72.0,\n";
    assert_eq!(text(Format::Csv, &halves), expected);
}

#[test]
fn csv_writes_lists_as_text() {
    let list =
        ListArray::from_iter_primitive::<Int64Type, _, _>([Some(vec![Some(1), Some(2)]), None]);
    let batch = RecordBatch::try_from_iter([("l", Arc::new(list) as _)]).unwrap();
    let mut encoder = Format::Csv.encoder(&batch.schema()).unwrap();
    assert_eq!(
        String::from_utf8(encoder.encode_batch(&batch).unwrap()).unwrap(),
        "l\n\"[1, 2]\"\n\n"
    );
}

#[test]
fn csv_quotes_strings_in_lists() {
    let strings = Arc::new(StringViewArray::from(vec![
        Some("a, b"),
        Some(""),
        None,
        Some("null"),
        Some("हिंदी"),
        Some("\""),
    ]));
    let batch = RecordBatch::try_from_iter([(
        "l",
        Arc::new(SingleRowListArrayBuilder::new(strings).build_list_array()) as _,
    )])
    .unwrap();
    let csv = String::from_utf8(Format::Csv.write(&batch.schema(), &[batch]).unwrap()).unwrap();
    assert_eq!(
        csv.lines().nth(1).unwrap().replace("\"\"", "\""),
        r#""["a, b", "", null, "null", "हिंदी", "\""]""#
    );
}

#[test]
fn csv_distinguishes_empty_string_from_null() {
    let strings = || {
        Arc::new(StringViewArray::from(vec![
            Some(""),
            None,
            Some("a b"),
            Some("\""),
            Some("x\ry"),
        ])) as ArrayRef
    };
    let nulls = Arc::new(NullArray::new(5)) as ArrayRef;
    for (columns, expected) in [
        (
            vec![("s", strings())],
            "s\n\"\"\n\na b\n\"\"\"\"\n\"x\ry\"\n",
        ),
        (
            vec![("s", strings()), ("", nulls)],
            "s,\"\"\n\"\",\n,\na b,\n\"\"\"\",\n\"x\ry\",\n",
        ),
    ] {
        let batch = RecordBatch::try_from_iter_with_nullable(
            columns
                .into_iter()
                .map(|(name, column)| (name, column, true)),
        )
        .unwrap();
        assert_eq!(
            String::from_utf8(Format::Csv.write(&batch.schema(), &[batch]).unwrap()).unwrap(),
            expected
        );
    }
}

#[test]
fn arrow_and_parquet_round_trip() {
    let halves = [batch().slice(0, 1), batch().slice(1, 2)];
    let stream = StreamReader::try_new(Cursor::new(encoded(Format::Arrow, &halves)), None).unwrap();
    let read: Vec<RecordBatch> = stream.map(|b| b.unwrap()).collect();
    assert_eq!(concat_batches(&batch().schema(), &read).unwrap(), batch());

    let file = Bytes::from(encoded(Format::Parquet, &halves));
    let read: Vec<RecordBatch> = ParquetRecordBatchReaderBuilder::try_new(file)
        .unwrap()
        .build()
        .unwrap()
        .map(|b| b.unwrap())
        .collect();
    let read = concat_batches(&read[0].schema(), &read).unwrap();
    assert_eq!(read.column(1).data_type(), &DataType::Utf8);
    for (read, written) in read.columns().iter().zip(batch().columns()) {
        assert_eq!(&cast(read, written.data_type()).unwrap(), written);
    }
}

#[test]
fn second_timestamps_stay_timestamps_in_parquet() {
    let times: ArrayRef = Arc::new(TimestampSecondArray::from(vec![1_700_000_000]));
    let list = SingleRowListArrayBuilder::new(times.clone()).build_list_array();
    let batch =
        RecordBatch::try_from_iter([("time", times), ("times", Arc::new(list) as _)]).unwrap();
    let file = Bytes::from(Format::Parquet.write(&batch.schema(), &[batch]).unwrap());
    let without_arrow_metadata = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
    let read = ParquetRecordBatchReaderBuilder::try_new_with_options(file, without_arrow_metadata)
        .unwrap()
        .build()
        .unwrap()
        .next()
        .unwrap()
        .unwrap();
    let json = String::from_utf8(Format::Json.write(&read.schema(), &[read]).unwrap()).unwrap();
    assert_eq!(
        json,
        r#"[{"time":"2023-11-14T22:13:20Z","times":["2023-11-14T22:13:20Z"]}]"#
    );
}

#[test]
fn table_aligns_numbers_right() {
    let batch = RecordBatch::try_from_iter([
        (
            "device_id",
            Arc::new(StringViewArray::from(vec!["pump-17", "p"])) as _,
        ),
        (
            "celsius",
            Arc::new(Float64Array::from(vec![71.5, -3.25])) as _,
        ),
    ])
    .unwrap();
    let mut encoder = Format::Table.encoder(&batch.schema()).unwrap();
    let mut table = encoder.encode_batch(&batch).unwrap();
    table.extend(encoder.finish().unwrap());
    let expected = "\
┌───────────┬─────────┐
│ device_id │ celsius │
├───────────┼─────────┤
│ pump-17   │    71.5 │
│ p         │   -3.25 │
└───────────┴─────────┘
";
    assert_eq!(String::from_utf8(table).unwrap(), expected);
}

#[test]
fn table_escapes_control_characters() {
    let strings: ArrayRef = Arc::new(StringViewArray::from(vec!["a\u{1b}[2Jb\rc\nd"]));
    let batch = RecordBatch::try_from_iter([("na\u{7}me", strings)]).unwrap();
    let table = String::from_utf8(Format::Table.write(&batch.schema(), &[batch]).unwrap()).unwrap();
    assert!(
        table.chars().all(|c| c == '\n' || !c.is_control()),
        "{table:?}"
    );
    assert!(table.contains("│ a\\u{1b}[2Jb\\rc │\n│ d"), "{table}");
}

#[test]
fn long_string_does_not_widen_every_table_line() {
    let long = "x".repeat(1 << 20);
    let strings: Vec<&str> = std::iter::once(long.as_str())
        .chain(std::iter::repeat_n("y", 999))
        .collect();
    let batch = RecordBatch::try_from_iter([(
        "note",
        Arc::new(StringViewArray::from(strings)) as ArrayRef,
    )])
    .unwrap();
    let table = Format::Table.write(&batch.schema(), &[batch]).unwrap();
    assert!(table.len() < 20 << 20, "{} bytes", table.len());
}

#[test]
fn zoned_timestamps_are_written_in_utc() {
    let timestamp = 1_700_000_000_000_000_001;
    let berlin = || TimestampNanosecondArray::from(vec![timestamp]).with_timezone("Europe/Berlin");
    let inside = StructArray::from(vec![(
        Arc::new(Field::new("at", berlin().data_type().clone(), false)),
        Arc::new(berlin()) as ArrayRef,
    )]);
    let batch = RecordBatch::try_from_iter([
        ("time", Arc::new(berlin()) as ArrayRef),
        ("inside", Arc::new(inside) as _),
    ])
    .unwrap();

    let text = |format: Format| {
        String::from_utf8(
            format
                .write(&batch.schema(), std::slice::from_ref(&batch))
                .unwrap(),
        )
        .unwrap()
    };

    let utc = "2023-11-14T22:13:20.000000001Z";
    assert_eq!(
        text(Format::Json),
        format!("[{{\"time\":\"{utc}\",\"inside\":{{\"at\":\"{utc}\"}}}}]")
    );
    assert_eq!(
        text(Format::Csv),
        format!("time,inside\n{utc},{{at: {utc}}}\n")
    );
    assert!(
        text(Format::Table).contains("+01:00"),
        "{}",
        text(Format::Table)
    );
}

#[test]
fn duplicate_column_names_are_rejected_by_name_based_formats() {
    let fields = ["a", "b", "a"].map(|name| Field::new(name, DataType::Int64, true));
    let schema = Arc::new(Schema::new(fields.to_vec()));
    let columns = (0..3)
        .map(|i| Arc::new(Int64Array::from(vec![i])) as ArrayRef)
        .collect();
    let batch = RecordBatch::try_new(schema.clone(), columns).unwrap();
    for format in [Format::Json, Format::JsonLines, Format::Parquet] {
        let error = format
            .write(&schema, std::slice::from_ref(&batch))
            .unwrap_err();
        assert_eq!(error.kind(), model::ErrorKind::InvalidRequest);
        assert!(
            error.to_string().contains("two columns called 'a'")
                && error.to_string().contains("AS"),
            "{format:?}: {error}"
        );
    }
    assert_eq!(
        Format::Csv
            .write(&schema, std::slice::from_ref(&batch))
            .unwrap(),
        b"a,b,a\n0,1,2\n"
    );
    for format in [Format::Arrow, Format::Table] {
        assert!(
            format.write(&schema, std::slice::from_ref(&batch)).is_ok(),
            "{format:?}"
        );
    }
}

#[test]
fn out_of_range_timestamp_is_an_error() {
    let out_of_range: ArrayRef = Arc::new(TimestampMillisecondArray::from(vec![
        None,
        Some(0),
        Some(99_999_999_999_999_999),
    ]));
    let nested = Arc::new(StructArray::from(vec![(
        Arc::new(Field::new("t", out_of_range.data_type().clone(), true)),
        out_of_range.clone(),
    )]));
    for column in [
        out_of_range,
        nested as ArrayRef,
        Arc::new(Date32Array::from(vec![0, 0, 99_999_999])),
    ] {
        let batch = RecordBatch::try_from_iter([("a", column)]).unwrap();
        for format in [Format::Json, Format::JsonLines, Format::Csv, Format::Table] {
            let e = format
                .write(&batch.schema(), std::slice::from_ref(&batch))
                .unwrap_err();
            assert!(
                e.to_string().contains("date or time that is out of range"),
                "{format:?}: {e}"
            );
            let in_range = batch.slice(0, 2);
            assert!(
                format.write(&in_range.schema(), &[in_range]).is_ok(),
                "{format:?}"
            );
        }
    }
}

#[test]
fn all_formats_reject_deeply_nested_types() {
    let nested =
        |levels| (0..levels).fold(DataType::Int64, |kind, _| DataType::new_list(kind, true));
    let schema = |levels| Arc::new(Schema::new(vec![Field::new("x", nested(levels), true)]));
    for format in [
        Format::Json,
        Format::Csv,
        Format::Parquet,
        Format::Arrow,
        Format::Table,
    ] {
        assert!(format.encoder(&schema(MAX_TYPE_DEPTH)).is_ok());
        assert!(
            format
                .encoder(&schema(MAX_TYPE_DEPTH + 1))
                .is_err_and(|error| error.to_string().contains("'x' is nested too deeply"))
        );
    }
}
