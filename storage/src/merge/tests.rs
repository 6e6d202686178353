use std::collections::BTreeMap;

use arrow::array::{Array, BooleanArray, Float64Array, StringViewArray, TimestampNanosecondArray};
use model::schema::NewColumn;
use model::{ColumnType, DatabaseId, TableId};
use proptest::prelude::*;

use super::*;
use crate::scan_request::full_layout;

fn table() -> TableSchema {
    let mut table = TableSchema::new(TableId(1), DatabaseId(1), "t".into());
    for (name, field) in [
        ("device_id", None),
        ("os", None),
        ("a", Some(ColumnType::F64)),
        ("b", Some(ColumnType::Bool)),
        ("c", Some(ColumnType::Str)),
    ] {
        table
            .add(
                &NewColumn {
                    name: name.into(),
                    field,
                },
                "device_id",
                10,
            )
            .unwrap();
    }
    table
}

/// Merges sources that have all columns of the table, projecting all of them.
fn merge_all_columns(sources: Vec<BatchIter>, batch_rows: usize) -> BatchIter {
    let table = table();
    let layout = full_layout(&table);
    merge(&table, &layout, &layout, sources, batch_rows)
}

type RowKey = (Option<String>, Option<String>, i64);
type Fields = (Option<i32>, Option<bool>, Option<String>);

fn batches(rows: &BTreeMap<RowKey, Fields>, batch_size: usize) -> BatchIter {
    let table = table();
    let rows: Vec<(RowKey, Fields)> = rows.iter().map(|(i, f)| (i.clone(), f.clone())).collect();
    let batches: Vec<Result<RecordBatch>> = rows
        .chunks(batch_size)
        .map(|rows| {
            let columns: Vec<Arc<dyn Array>> = vec![
                Arc::new(TimestampNanosecondArray::from_iter_values(
                    rows.iter().map(|r| r.0.2),
                )),
                Arc::new(StringViewArray::from_iter(
                    rows.iter().map(|r| r.0.0.clone()),
                )),
                Arc::new(StringViewArray::from_iter(
                    rows.iter().map(|r| r.0.1.clone()),
                )),
                Arc::new(Float64Array::from_iter(
                    rows.iter().map(|r| r.1.0.map(f64::from)),
                )),
                Arc::new(BooleanArray::from_iter(rows.iter().map(|r| r.1.1))),
                Arc::new(StringViewArray::from_iter(
                    rows.iter().map(|r| r.1.2.clone()),
                )),
            ];
            Ok(RecordBatch::try_new(crate::scan_request::arrow_schema(&table), columns).unwrap())
        })
        .collect();
    Box::new(batches.into_iter())
}

fn read(rows: BatchIter, batch_rows: usize) -> Vec<(RowKey, Fields)> {
    let mut all = Vec::new();
    for batch in rows {
        let batch = batch.unwrap();
        assert!(batch.num_rows() <= batch_rows);
        let text = |c: usize, r: usize| {
            let column = batch.column(c).as_string_view();
            column.is_valid(r).then(|| column.value(r).to_owned())
        };
        for r in 0..batch.num_rows() {
            let time = batch
                .column(0)
                .as_primitive::<TimestampNanosecondType>()
                .value(r);
            let a = batch
                .column(3)
                .as_primitive::<arrow::datatypes::Float64Type>();
            let b = batch.column(4).as_boolean();
            let fields = (
                a.is_valid(r).then(|| a.value(r) as i32),
                b.is_valid(r).then(|| b.value(r)),
                text(5, r),
            );
            all.push(((text(1, r), text(2, r), time), fields));
        }
    }
    all
}

fn any_source() -> impl Strategy<Value = BTreeMap<RowKey, Fields>> {
    let device = prop::option::of(prop::sample::select(vec![
        "d1",
        "d2",
        "device-with-a-long-name-1",
        "device-with-a-long-name-2",
    ]));
    let key = (
        device,
        prop::option::of(prop::sample::select(vec!["x", "an operating system"])),
        0i64..40,
    );
    let fields = (
        prop::option::of(0..9),
        prop::option::of(any::<bool>()),
        prop::option::of("[a-z]{0,20}"),
    );
    let row = (key, fields).prop_map(|((device, os, time), f)| {
        ((device.map(str::to_owned), os.map(str::to_owned), time), f)
    });
    prop::collection::vec(row, 0..120).prop_map(|rows| rows.into_iter().collect())
}

proptest! {
    #[test]
    fn sources_merge_like_writes_to_a_map(
        sources in prop::collection::vec((any_source(), 1usize..50), 0..5),
        batch_rows in 1usize..70,
    ) {
        let mut expected: BTreeMap<RowKey, Fields> = BTreeMap::new();
        for (source, _) in &sources {
            for (key, new) in source {
                let row = expected.entry(key.clone()).or_default();
                row.0 = new.0.or(row.0);
                row.1 = new.1.or(row.1);
                row.2 = new.2.clone().or(row.2.take());
            }
        }
        let is_single_source = sources.len() == 1;
        let rows = sources.iter().map(|(source, batch_size)| batches(source, *batch_size)).collect();
        let merged = read(merge_all_columns(rows, batch_rows), if is_single_source { usize::MAX } else { batch_rows });
        prop_assert_eq!(merged, expected.into_iter().collect::<Vec<_>>());
    }

    #[test]
    fn merge_returns_the_projected_columns(
        sources in prop::collection::vec((any_source(), 1usize..50), 0..4),
        projection in prop::collection::vec(0usize..6, 0..4),
        batch_rows in 1usize..70,
    ) {
        let table = table();
        let layout = full_layout(&table);
        let merged = |columns: &[ScanColumn]| -> Vec<RecordBatch> {
            let rows = sources.iter().map(|(source, batch_size)| batches(source, *batch_size)).collect();
            merge(&table, &layout, columns, rows, batch_rows).map(Result::unwrap).collect()
        };
        let expected: Vec<RecordBatch> = merged(&layout).iter().map(|batch| batch.project(&projection).unwrap()).collect();
        let columns: Vec<ScanColumn> = projection.iter().map(|&index| layout[index]).collect();
        prop_assert_eq!(merged(&columns), expected);
    }
}

#[test]
fn merge_ends_after_an_error() {
    let failing_source = || -> BatchIter {
        Box::new(std::iter::once(Err(crate::Error::Stopped {
            resource: "the file".to_owned(),
            reason: "a test".to_owned(),
        })))
    };
    let mut rows = merge_all_columns(vec![failing_source(), failing_source()], 10);
    assert!(rows.next().is_some_and(|batch| batch.is_err()));
    assert!(rows.next().is_none());
}

#[test]
fn output_batch_retains_few_large_source_batches() {
    const ROWS: i64 = 40;
    const TEXT_BYTES: usize = BATCH_BYTES / 4;
    let source = |n: i64| -> BatchIter {
        let rows = (0..ROWS).map(|i| {
            (
                (Some("camera".to_owned()), None, 2 * i + n),
                (None, None, Some("x".repeat(TEXT_BYTES))),
            )
        });
        batches(&rows.collect(), 4)
    };
    let merged = merge_all_columns(vec![source(0), source(1)], 8_192);
    let rows: Vec<usize> = merged.map(|batch| batch.unwrap().num_rows()).collect();
    assert_eq!(rows.iter().sum::<usize>(), 2 * ROWS as usize);
    // At most two batches per source (the current one and one retained), of four rows each.
    assert!(
        rows.len() > 1 && rows.iter().all(|&rows| rows <= 16),
        "{rows:?}"
    );
}
