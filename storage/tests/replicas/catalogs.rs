//! Flush and compaction with a catalog that is older than the rows. They wait for a newer one and
//! drop no data.

use std::sync::Arc;

use model::schema::{MAX_TABLES_PER_DATABASE, NewColumn};
use model::{
    Catalog, ColumnType, DatabaseSchema, Epoch, FieldColumn, LogIndex, PointBatch, SeriesKey,
    TableId, TableSchema, Term, Timestamp, Values,
};
use storage::fs::FaultInjectionFileSystem;
use storage::log_entry::{MAX_ENTRY_BYTES, RetryWindow};
use storage::{Entry, ShardWrite};

use crate::replicas::support::{
    DATABASE, FULL, Rows, apply, apply_writes, catalog, open_on, read, rows, write,
};

/// Returns the catalog from before the `watch` table and the second field of `phone` were added.
fn stale_catalog() -> Catalog {
    let mut catalog = catalog();
    let mut database = DatabaseSchema::clone(catalog.database("fleet").unwrap());
    database.tables.remove("watch");
    let mut phone = TableSchema::new(TableId(1), DATABASE, "phone".into());
    for (name, field) in [("device_id", None), ("a", Some(ColumnType::I64))] {
        phone
            .add(
                &NewColumn {
                    name: name.into(),
                    field,
                },
                "device_id",
                100,
            )
            .unwrap();
    }
    database.tables.insert("phone".into(), Arc::new(phone));
    catalog.databases.insert("fleet".into(), Arc::new(database));
    catalog.next_table = 2;
    catalog
}

#[test]
fn flush_does_not_drop_rows_of_a_table_newer_than_the_catalog() {
    let shard = open_on(&FaultInjectionFileSystem::new(1), 1).unwrap();
    let phone = rows("p", 0..10, 1);
    let watch = rows("w", 0..10, 2);
    apply(&shard, 1, &write(1, 2, &watch));
    apply(&shard, 2, &Entry::Seal);
    assert!(matches!(
        shard.flush(&stale_catalog()),
        Err(storage::Error::StaleSchema { .. })
    ));
    apply(&shard, 3, &write(2, 1, &phone));
    apply(&shard, 4, &Entry::Seal);
    let mut index = 5;
    while let Some(edit) = shard.flush(&catalog()).unwrap() {
        apply(&shard, index, &Entry::Manifest(edit));
        index += 1;
    }
    assert!(!shard.has_unflushed(None));
    assert_eq!(
        (read(&shard.view(), 1), read(&shard.view(), 2)),
        (phone, watch)
    );
}

#[test]
fn files_with_columns_newer_than_the_catalog_are_not_compacted() {
    let shard = open_on(&FaultInjectionFileSystem::new(2), 1).unwrap();
    let mut all = Rows::new();
    for round in 0..3 {
        let written = rows("p", round..round + 10, round);
        apply_writes(&mut all, &written);
        apply(
            &shard,
            round as u64 * 3 + 1,
            &write(round as u64, 1, &written),
        );
        apply(&shard, round as u64 * 3 + 2, &Entry::Seal);
        let edit = shard
            .flush(&catalog())
            .unwrap()
            .expect("a memtable is sealed");
        apply(&shard, round as u64 * 3 + 3, &Entry::Manifest(edit));
    }
    assert!(
        shard
            .compact(&stale_catalog(), None, FULL)
            .unwrap()
            .is_none()
    );
    assert_eq!(read(&shard.view(), 1), all);
    let mut index = 20;
    while let Some(edit) = shard.compact(&catalog(), None, FULL).unwrap() {
        apply(&shard, index, &Entry::Manifest(edit));
        index += 1;
    }
    assert!(index > 20);
    assert_eq!(read(&shard.view(), 1), all);
}

#[test]
fn flush_discards_rows_of_a_dropped_table() {
    let shard = open_on(&FaultInjectionFileSystem::new(3), 1).unwrap();
    apply(&shard, 1, &write(1, 2, &rows("w", 0..10, 2)));
    apply(&shard, 2, &Entry::Seal);
    let dropped = Catalog {
        next_table: 100,
        ..stale_catalog()
    };
    let edit = shard
        .flush(&dropped)
        .unwrap()
        .expect("a memtable is sealed");
    assert!(edit.files().is_empty());
}

#[test]
fn large_tags_do_not_inflate_the_manifest() {
    let shard = open_on(&FaultInjectionFileSystem::new(4), 1).unwrap();
    let mut all = Rows::new();
    for round in 0..4 {
        let device = format!("{round}{}", "x".repeat(900_000));
        let written = rows(&device, 0..2, round);
        all.extend(written.clone());
        apply(&shard, round as u64 + 1, &write(round as u64, 1, &written));
    }
    apply(&shard, 5, &Entry::Seal);
    let edit = shard
        .flush(&catalog())
        .unwrap()
        .expect("a memtable is sealed");
    assert!(!edit.files().is_empty());
    let entry = Entry::Manifest(edit);
    let mut bytes = Vec::new();
    entry.encode(&mut bytes);
    assert!(bytes.len() < 100_000, "{} bytes", bytes.len());
    apply(&shard, 6, &entry);
    assert_eq!(read(&shard.view(), 1), all);
}

/// Returns a catalog of `tables` tables with long names, and for each a batch of one row with a
/// long key.
fn many_tables(tables: u32) -> (Catalog, Vec<PointBatch>) {
    let mut catalog = catalog();
    let mut database = DatabaseSchema::clone(catalog.database("fleet").unwrap());
    database.tables.clear();

    let batches = (1..=tables)
        .map(|id| {
            let name = format!("table-{id:05}-").repeat(15);
            let mut table = TableSchema::new(TableId(id), DATABASE, name.as_str().into());
            for (name, field) in [("device_id", None), ("a", Some(ColumnType::I64))] {
                table
                    .add(
                        &NewColumn {
                            name: name.into(),
                            field,
                        },
                        "device_id",
                        100,
                    )
                    .unwrap();
            }

            let mut batch = PointBatch::new(TableId(id), table.version);
            let series = batch.push_series(
                SeriesKey::new([Some(format!("device-{id}").repeat(40).as_str())]).as_bytes(),
            );
            batch.row_series.push(series);
            batch.times.push(i64::from(id));
            let a = table.fields().next().unwrap().id;
            batch.columns.push(FieldColumn {
                id: a,
                values: Values::I64(vec![i64::from(id)].into()),
                valid: None,
            });

            database.tables.insert(name.into(), Arc::new(table));
            batch
        })
        .collect();

    catalog.databases.insert("fleet".into(), Arc::new(database));
    catalog.next_table = tables + 1;
    (catalog, batches)
}

fn write_all(sequence: u64, batches: &[PointBatch]) -> Entry {
    Entry::Write(vec![ShardWrite {
        producer_id: 5,
        sequence,
        arrived_at: Timestamp(0),
        range_version: Epoch(1),
        erasure_generation: 0,
        retry_window: RetryWindow::Recent,
        batches: batches.to_vec(),
    }])
}

#[test]
fn memtable_with_too_many_tables_requests_a_seal() {
    let shard = open_on(&FaultInjectionFileSystem::new(3), 1).unwrap();
    let (_, batches) = many_tables(MAX_TABLES_PER_DATABASE as u32);
    let (last, rest) = batches.split_last().unwrap();
    apply(&shard, 1, &write_all(1, rest));
    apply(&shard, 2, &write_all(2, rest));
    assert!(!shard.should_seal(u64::MAX));
    apply(&shard, 3, &write_all(3, std::slice::from_ref(last)));
    assert!(shard.should_seal(u64::MAX));
    apply(&shard, 4, &Entry::Seal);
    assert!(!shard.should_seal(u64::MAX));
}

#[test]
fn flush_edit_of_many_tables_round_trips_through_the_log() {
    const TABLES: usize = 700;
    let shard = open_on(&FaultInjectionFileSystem::new(3), 1).unwrap();
    let (catalog, batches) = many_tables(TABLES as u32);
    apply(&shard, 1, &write_all(1, &batches));
    apply(&shard, 2, &Entry::Seal);
    let edit = shard
        .flush(&catalog)
        .unwrap()
        .expect("a memtable is sealed");
    let json = serde_json::to_vec(&edit).unwrap().len();
    let mut bytes = Vec::new();
    Entry::Manifest(edit).encode(&mut bytes);
    assert!(
        json > MAX_ENTRY_BYTES,
        "{json} bytes do not exceed the size limit of a write entry"
    );
    apply(&shard, 3, &Entry::decode(&bytes.into()).unwrap());
    assert!(!shard.has_unflushed(None));
    assert_eq!(shard.files().len(), TABLES);
    assert_eq!(shard.flushed().0, Some((Term(1), LogIndex(2))));
}
