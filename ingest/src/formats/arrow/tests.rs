//! Tests for the mapping of Arrow batches to rows, and for malformed streams.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, BinaryArray, BooleanArray, DictionaryArray, Float32Array, Int16Array, Int64Array,
    LargeStringArray, NullArray, StringArray, TimestampMillisecondArray, UInt8Array,
};
use arrow::datatypes::Int8Type;
use cluster::ShardMap;
use proptest::prelude::*;

use super::*;
use crate::rows::Parser;
use crate::rows::tests::TestDatabase;

fn stream(columns: Vec<(&str, ArrayRef)>) -> Vec<u8> {
    encode(&RecordBatch::try_from_iter(columns).unwrap())
        .unwrap()
        .to_vec()
}

fn sample() -> Vec<u8> {
    let times = || Arc::new(TimestampMillisecondArray::from(vec![1, 2, 3, 4])) as ArrayRef;
    let sites: DictionaryArray<Int8Type> =
        [Some("n"), None, Some("n"), Some("")].into_iter().collect();
    let floats = Float32Array::from(vec![Some(0.5), None, Some(f32::NAN), None]);
    stream(vec![
        ("time", times()),
        (
            "device_id",
            Arc::new(Int16Array::from(vec![7, 7, 8, 9])) as ArrayRef,
        ),
        ("site", Arc::new(sites) as ArrayRef),
        ("f", Arc::new(floats) as ArrayRef),
        (
            "u",
            Arc::new(UInt8Array::from(vec![Some(1), None, None, None])) as ArrayRef,
        ),
        (
            "ok",
            Arc::new(BooleanArray::from(vec![None, None, None, Some(true)])) as ArrayRef,
        ),
        (
            "s",
            Arc::new(StringArray::from(vec![None, None, None, Some("")])) as ArrayRef,
        ),
        ("nothing", Arc::new(NullArray::new(4)) as ArrayRef),
    ])
}

fn decoder() -> ArrowDecoder {
    ArrowDecoder {
        tag_columns: vec!["site".to_owned()],
        ..ArrowDecoder::new("m")
    }
}

#[test]
fn rows_become_points_and_are_rejected_by_number() {
    let (rows, rejected) = TestDatabase::default().write(&decoder(), sample());
    assert_eq!(
        rows,
        [
            "m,device_id=7,site=n f=0.5,u=1u 1000000",
            "m,device_id=9 ok=true,s=\"\" 4000000"
        ]
    );
    assert!(
        matches!(&rejected[..], [(2, empty), (3, nan)] if empty.starts_with("no field") && nan.contains("NaN")),
        "{rejected:?}"
    );
}

#[test]
fn time_may_be_text_and_other_timestamps_become_text() {
    let body = stream(vec![
        (
            "time",
            Arc::new(StringArray::from(vec!["1970-01-01T00:00:01Z"])) as ArrayRef,
        ),
        (
            "opened",
            Arc::new(TimestampMillisecondArray::from(vec![2_000])) as ArrayRef,
        ),
    ]);
    assert_eq!(
        TestDatabase::default().write(&decoder(), body).0,
        ["m opened=\"1970-01-01T00:00:02Z\" 1000000000"]
    );
}

#[test]
fn unsupported_type_fails_the_body_and_names_the_column() {
    let body = stream(vec![(
        "blob",
        Arc::new(BinaryArray::from(vec![&b"x"[..]])) as ArrayRef,
    )]);
    let error = Parser::new()
        .decode(&decoder(), &body, &TestDatabase::default().options())
        .unwrap_err();
    assert!(error.to_string().contains("column 'blob'"), "{error}");
}

#[test]
fn rows_keep_their_numbers_and_values_across_slices() {
    let rows = SLICE_VALUES / 2 + 2;
    let keys = (0..rows).map(|row| i8::from(row + 1 == rows));
    let values = LargeStringArray::from(vec![Some("a"), None]);
    let texts = DictionaryArray::<Int8Type>::new(keys.collect(), Arc::new(values));
    let times = TimestampMillisecondArray::from_iter_values(0..rows as i64);
    let body = stream(vec![
        ("time", Arc::new(times) as ArrayRef),
        ("s", Arc::new(texts) as ArrayRef),
    ]);

    let (stored, rejected) = TestDatabase::default().write(&decoder(), body);
    assert_eq!(stored.len(), rows - 1);
    assert!(matches!(&rejected[..], [(number, _)] if *number == rows));
}

#[test]
fn corrupt_stream_is_an_error_or_is_decoded() {
    let valid = sample();
    let database = TestDatabase::default();
    let mut parser = Parser::new();
    let mut decode = |body: &[u8]| parser.decode(&decoder(), body, &database.options());
    assert!(decode(&valid[..valid.len() - 9]).is_err());
    for at in 0..valid.len() {
        let mut corrupt = valid.clone();
        corrupt[at] ^= 0x7f;
        if let Err(error) = decode(&corrupt) {
            assert!(
                matches!(error, Error::InvalidBody { .. }),
                "byte {at}: {error}"
            );
        }
    }
}

/// Returns a stream with a row for each seed. Some of its values are null, late, repeated or invalid.
fn irregular_stream(seeds: &[[u8; 6]]) -> Vec<u8> {
    fn pick<T: Copy>(seeds: &[[u8; 6]], column: usize, odd: &[T], usual: &[T]) -> Vec<T> {
        let choose = |seed: usize| odd.get(seed).unwrap_or(&usual[seed % usual.len()]);
        seeds
            .iter()
            .map(|row| *choose(row[column].into()))
            .collect()
    }

    let times = (10..).zip(seeds).map(|(row, seed)| match seed[0] {
        0 => None,
        1 => Some(-1),
        2..6 => Some(row - i64::from(seed[0])),
        _ => Some(row),
    });
    let devices = pick(seeds, 1, &[None, Some("")], &["a", "b", "c\0"].map(Some));
    let sites = pick(seeds, 2, &[Some("")], &[Some("n"), None]);
    let sites: DictionaryArray<Int8Type> = sites.into_iter().collect();
    let floats = pick(seeds, 3, &[Some(f32::NAN)], &[Some(0.5), Some(-2.0), None]);
    let integers = pick(seeds, 4, &[Some(i64::MAX)], &[Some(-1), Some(7), None]);
    let flags = pick(seeds, 5, &[Some(true), Some(false)], &[None]);
    let texts = pick(seeds, 5, &[], &[Some("x"), Some(""), None]);
    stream(vec![
        ("site", Arc::new(sites) as ArrayRef),
        (
            "time",
            Arc::new(TimestampMillisecondArray::from_iter(times)) as ArrayRef,
        ),
        (
            "device_id",
            Arc::new(StringArray::from(devices)) as ArrayRef,
        ),
        ("f", Arc::new(Float32Array::from(floats)) as ArrayRef),
        ("i", Arc::new(Int64Array::from(integers)) as ArrayRef),
        ("ok", Arc::new(BooleanArray::from(flags)) as ArrayRef),
        ("s", Arc::new(StringArray::from(texts)) as ArrayRef),
    ])
}

proptest! {
    #[test]
    fn fast_path_agrees_with_records(
        seeds in prop::collection::vec(any::<[u8; 6]>(), 16..200),
        rule in prop::sample::select(vec![Duplicates::Reject, Duplicates::Keep, Duplicates::Overwrite]),
        has_device_key in any::<bool>(),
        shards in prop::sample::select(vec![1, 4]),
    ) {
        let decoder = ArrowDecoder::with_mapping("m", Mapping {
            tags: vec!["site".to_owned()],
            device_key: has_device_key.then(|| "device_id".to_owned()),
            duplicates: Some(rule),
            ..Mapping::default()
        });
        let body = irregular_stream(&seeds);
        let decode = |mut parser: Parser| {
            let mut database = TestDatabase {
                cutoff: Some(Timestamp(0)),
                map: Some(ShardMap::even(shards)),
                ..TestDatabase::default()
            };
            database.decode(&mut parser, &decoder, &body)
        };
        let parsed = decode(Parser::new());
        prop_assert!(parsed.rows > 0);
        prop_assert_eq!(parsed, decode(Parser::without_fast_path()));
    }
}
