//! A column that is widened to float while integers are in memtables, files and the last-value
//! cache, and while writers with the old schema still send integers.

use std::sync::Arc;

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::Float64Type;
use model::schema::Alteration;
use model::{Catalog, TableId, Values};
use storage::fs::FaultInjectionFileSystem;
use storage::{Entry, Error, ScanRequest, Shard};

use crate::replicas::support::{FULL, apply, catalog, open_on, rows, write, write_and_flush};

const TABLE: TableId = TableId(1);

fn widened_catalog() -> Catalog {
    let mut catalog = catalog();
    let database = Arc::make_mut(catalog.databases.get_mut("fleet").unwrap());
    let table = Arc::make_mut(database.tables.get_mut("phone").unwrap());
    assert!(table.alter("a", Alteration::WidenToFloat));
    catalog
}

fn request(catalog: &Catalog) -> ScanRequest {
    ScanRequest::full_table(catalog.table(TABLE).unwrap().1, 50)
}

/// Returns a write of one row with `value` in the widened column.
fn float_write(sequence: u64, device: &str, value: f64) -> Entry {
    let Entry::Write(mut writes) = write(sequence, TABLE.0, &rows(device, 0..1, 0)) else {
        unreachable!("expected a write entry")
    };
    let batch = &mut writes[0].batches[0];
    batch.schema_version = request(&widened_catalog()).table.version;
    batch.columns[0].values = Values::F64(vec![value].into());
    Entry::Write(writes)
}

/// Checks a scan and the latest rows. Every device has one row.
#[track_caller]
fn assert_floats(shard: &Shard, expected: &[f64]) {
    let view = shard.view();
    let request = request(&widened_catalog());
    let scanned: Vec<RecordBatch> = view.scan(&request).unwrap().map(Result::unwrap).collect();
    for batches in [scanned, view.latest(&request).unwrap().unwrap()] {
        let floats: Vec<f64> = batches
            .iter()
            .flat_map(|batch| {
                batch
                    .column(2)
                    .as_primitive::<Float64Type>()
                    .values()
                    .to_vec()
            })
            .collect();
        assert_eq!(floats, expected);
    }
}

#[test]
fn integers_are_read_as_floats_from_every_source() {
    let shard = open_on(&FaultInjectionFileSystem::new(1), 1).unwrap();
    let edit = write_and_flush(&[&shard], 1, &write(1, 1, &rows("a", 0..1, 1)));
    apply(&shard, 3, &Entry::Manifest(edit));
    apply(&shard, 4, &write(2, 1, &rows("b", 0..1, 2)));
    assert_floats(&shard, &[1.0, 2.0]);

    apply(&shard, 5, &float_write(3, "c", 3.5));
    apply(&shard, 6, &write(4, 1, &rows("d", 0..1, 4)));
    apply(&shard, 7, &float_write(5, "a", 1.5));
    let expected = [1.5, 2.0, 3.5, 4.0];
    assert_floats(&shard, &expected);
    assert!(matches!(
        shard.view().scan(&request(&catalog())),
        Err(Error::StaleSchema { .. })
    ));

    apply(&shard, 8, &Entry::Seal);
    let edit = shard.flush(&widened_catalog()).unwrap().unwrap();
    apply(&shard, 9, &Entry::Manifest(edit));
    assert_floats(&shard, &expected);
    let edit = shard
        .compact(&widened_catalog(), None, FULL)
        .unwrap()
        .unwrap();
    apply(&shard, 10, &Entry::Manifest(edit));
    assert_floats(&shard, &expected);
}
