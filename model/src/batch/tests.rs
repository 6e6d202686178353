//! Tests for batch operations and encoding round trips.

use proptest::prelude::*;

use super::*;
use crate::ids::{ColumnId, DatabaseId};
use crate::point::SeriesKey;
use crate::schema::{ColumnType, NewColumn};

fn any_values(rows: usize) -> impl Strategy<Value = Values> {
    prop_oneof![
        prop::collection::vec(-1e300f64..1e300, rows).prop_map(|v| Values::F64(v.into())),
        (
            0..10i32,
            0..32u32,
            prop::collection::vec(any::<i32>(), rows)
        )
            .prop_map(|(digits, shift, v)| {
                let float = |integer: &i32| f64::from(integer >> shift) / 10f64.powi(digits);
                Values::F64(v.iter().map(float).collect())
            }),
        prop::collection::vec(any::<i64>(), rows).prop_map(|v| Values::I64(v.into())),
        prop::collection::vec(-100i64..100, rows).prop_map(|v| Values::I64(v.into())),
        prop::collection::vec(any::<u64>(), rows).prop_map(|v| Values::U64(v.into())),
        prop::collection::vec(0u64..70_000, rows).prop_map(|v| Values::U64(v.into())),
        prop::collection::vec(any::<bool>(), rows).prop_map(|bits| {
            let mut bitmap = Bitmap::default();
            bits.into_iter().for_each(|b| bitmap.push(b));
            Values::Bool(bitmap)
        }),
        prop::collection::vec("[aé\u{0}]{0,6}", rows).prop_map(|texts| {
            let mut strings = Strings::default();
            texts.iter().for_each(|t| strings.push(t));
            Values::Str(strings)
        }),
    ]
}

fn any_batch() -> impl Strategy<Value = PointBatch> {
    (1usize..200, 1usize..40).prop_flat_map(|(rows, series)| {
        let series = series.min(rows);
        let columns = prop::collection::vec(
            (
                any_values(rows),
                prop::option::of(prop::collection::vec(any::<bool>(), rows)),
            ),
            0..5,
        );
        let times = prop_oneof![
            prop::collection::vec(any::<i64>(), rows),
            prop::collection::vec(0i64..1_000_000, rows)
        ];

        (
            times,
            prop::collection::vec(0..series as u32, rows),
            columns,
        )
            .prop_map(move |(times, mut row_series, columns)| {
                let mut batch = PointBatch::new(TableId(3), 9);
                if series == rows {
                    row_series = (0..rows as u32).collect();
                }

                for s in 0..series {
                    let device = format!("device-{s}");
                    let model = "model".repeat(1 + s % 3);
                    let tags = [
                        (s % 7 > 0).then_some(&*device),
                        None,
                        (s % 5 > 0).then_some(&*model),
                        Some("eu-west-1"),
                    ];
                    batch.push_series(SeriesKey::new(tags).as_bytes());
                }

                batch.times = times.into();
                batch.row_series = row_series.into();
                for (i, (values, valid)) in columns.into_iter().enumerate() {
                    let valid = valid.map(|bits| {
                        let mut bitmap = Bitmap::default();
                        bits.into_iter().for_each(|b| bitmap.push(b));
                        bitmap
                    });
                    batch.columns.push(FieldColumn {
                        id: ColumnId(i as u16 + 1),
                        values,
                        valid,
                    });
                }

                batch
            })
    })
}

fn encoded(batch: &PointBatch, is_packed: bool) -> Vec<u8> {
    let mut bytes = Vec::new();
    if is_packed {
        batch.encode_packed(&mut bytes)
    } else {
        batch.encode(&mut bytes)
    }
    bytes
}

/// Returns a batch with one row per float, each of another device with the same other tags.
fn fleet_batch(floats: Vec<f64>) -> PointBatch {
    let mut batch = PointBatch::new(TableId(3), 9);
    for device in 0..floats.len() {
        let id = format!("phone-{device:06}");
        let key = SeriesKey::new([Some(&*id), Some("galaxy-s27"), Some("af-south")]);
        let series = batch.push_series(key.as_bytes());
        batch.row_series.push(series);
        batch.times.push(device as i64);
    }
    batch.columns.push(FieldColumn {
        id: ColumnId(1),
        values: Values::F64(floats.into()),
        valid: None,
    });
    batch
}

/// Returns 100 floats with two decimal digits, as a parser produces them.
fn readings() -> Vec<f64> {
    let parse = |i: i32| format!("{}.{:02}", i - 50, 99 - i).parse::<f64>().unwrap();
    (0..100).map(parse).collect()
}

#[test]
fn packing_shortens_decimals_and_repeated_tags() {
    let batch = fleet_batch(readings());
    // A row has the prefix of its key, its length, the suffix index, the time and the value.
    let rows_bytes = 100 * (13 + 1 + 1 + 4 + 2);
    assert!((rows_bytes..rows_bytes + 150).contains(&encoded(&batch, true).len()));
    assert!(encoded(&batch, false).len() > 2 * rows_bytes);
}

#[test]
fn packing_preserves_every_bit_of_a_float() {
    for unusual in [
        -0.0,
        0.1 + 0.2,
        0.001,
        1e-300,
        21_474_836.48,
        -21_474_836.48,
        1e300,
        f64::INFINITY,
        f64::NAN,
    ] {
        for row in [0, 99] {
            let mut floats = readings();
            floats[row] = unusual;
            let batch = fleet_batch(floats);
            let (decoded, _) = PointBatch::decode(&encoded(&batch, true)).unwrap();
            assert_eq!(
                encoded(&decoded, false),
                encoded(&batch, false),
                "{unusual}"
            );
        }
    }
}

proptest! {
    #[test]
    fn encoding_round_trips(batch in any_batch(), is_packed in any::<bool>(), tail in prop::collection::vec(any::<u8>(), 0..9)) {
        let mut bytes = encoded(&batch, is_packed);
        prop_assert!(bytes.len() <= batch.encoded_len_bound());
        let len = bytes.len();
        bytes.extend(tail);
        prop_assert_eq!(PointBatch::decode(&bytes), Ok((batch, len)));
    }

    #[test]
    fn extend_range_matches_extend_from(
        values in (1usize..200).prop_flat_map(any_values),
        before in 0usize..70,
        cut in any::<(prop::sample::Index, prop::sample::Index)>(),
    ) {
        let a = cut.0.index(values.len() + 1);
        let b = cut.1.index(values.len() + 1);
        let start = a.min(b);
        let end = a.max(b);
        let mut by_range = Values::new(values.kind());
        by_range.extend_empty(before);
        let mut by_row = by_range.clone();
        by_range.extend_range(&values, start, end);
        by_row.extend_from(&values, &(start as u32..end as u32).collect::<Vec<_>>());
        prop_assert_eq!(by_range, by_row);
    }

    #[test]
    fn truncated_batch_is_an_error(batch in any_batch(), is_packed in any::<bool>(), cut in any::<prop::sample::Index>()) {
        let mut bytes = encoded(&batch, is_packed);
        bytes.truncate(cut.index(bytes.len()));
        prop_assert!(PointBatch::decode(&bytes).is_err());
    }

    #[test]
    fn corrupt_bytes_never_panic(batch in any_batch(), is_packed in any::<bool>(), at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let mut bytes = encoded(&batch, is_packed);
        let at = at.index(bytes.len());
        bytes[at] = byte;
        let _ = PointBatch::decode(&bytes);
    }

    #[test]
    fn split_keeps_every_row_exactly_once(batch in any_batch()) {
        let owners: Vec<u32> = (0..batch.series() as u32).map(|s| s % 3).collect();
        let parts = batch.split(&owners);
        prop_assert_eq!(parts.iter().map(|(_, part)| part.rows()).sum::<usize>(), batch.rows());
        for (owner, part) in &parts {
            let belongs_to_owner = |row: &usize| owners[batch.row_series[*row] as usize] == *owner;
            for (new, old) in (0..batch.rows()).filter(belongs_to_owner).enumerate() {
                prop_assert_eq!(part.times[new], batch.times[old]);
                prop_assert_eq!(part.key(part.row_series[new] as usize), batch.key(batch.row_series[old] as usize));
            }
            let mut bytes = Vec::new();
            part.encode(&mut bytes);
            let (decoded, _) = PointBatch::decode(&bytes).unwrap();
            prop_assert_eq!(&decoded, part);
        }
        let full_slice = batch.slice(0, batch.rows());
        prop_assert_eq!(&full_slice.times, &batch.times);
    }
}

#[test]
fn validation_rejects_bad_keys_and_column_types() {
    let mut table = TableSchema::new(TableId(3), DatabaseId(1), "phone".into());
    table
        .add(
            &NewColumn {
                name: "battery".into(),
                field: Some(ColumnType::F64),
            },
            "device_id",
            10,
        )
        .unwrap();

    let mut batch = PointBatch::new(TableId(3), 2);
    batch.push_series(SeriesKey::new([Some("p1")]).as_bytes());
    (batch.row_series, batch.times) = (vec![0].into(), vec![1].into());
    batch.columns.push(FieldColumn {
        id: ColumnId(1),
        values: Values::F64([0.5].into_iter().collect()),
        valid: None,
    });
    // A column that is not yet in this node's schema.
    batch.columns.push(FieldColumn {
        id: ColumnId(2),
        values: Values::I64([1].into_iter().collect()),
        valid: None,
    });
    assert_eq!(batch.validate(&table), Ok(()));

    let mut truncated = batch.clone();
    truncated.keys.pop();
    truncated.key_ends = vec![truncated.keys.len() as u32].into();
    assert!(truncated.validate(&table).is_err());

    batch.columns[0].values = Values::I64([1].into_iter().collect());
    batch.schema_version = table.version;
    assert!(batch.validate(&table).is_err());

    // The column may have been widened since the batch was parsed.
    batch.schema_version = table.version - 1;
    assert_eq!(batch.validate(&table), Ok(()));
}
