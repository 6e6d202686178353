//! Rows that arrive between the read of a `DELETE` or an `UPDATE` and its change.

use std::sync::atomic::{AtomicBool, Ordering};

use cluster::{RowChange, WritePositions};
use storage::{Condition, DeletePredicate};

use super::*;

/// A node with a table, and the empty hidden table of a `DELETE` from it.
struct Fixture {
    node: Arc<Cluster>,
    table: Arc<TableSchema>,
    saved: Arc<TableSchema>,
}

impl Fixture {
    async fn start() -> Fixture {
        let node = Cluster::start(ClusterOptions {
            undo_window: std::time::Duration::from_secs(3_600),
            ..options(&FaultInjectionFileSystem::new(1))
        });
        let node = node.await.unwrap();
        let table = create_table(&node).await;
        let catalog = node.catalog_service();
        let change = catalog.save_change(&table, 0, Vec::new(), None).await;
        let saved = change.unwrap().table;
        Fixture { node, table, saved }
    }

    async fn write(&self, sequence: u64, device: &str, points: &[(i64, f64)]) {
        let write = shard_write(&self.table, sequence, device, points);
        self.node.router().write(SHARD, write).await.unwrap();
    }

    async fn positions(&self) -> WritePositions {
        let service = self.node.delete_service();
        service.write_positions(self.table.id).await
    }

    /// Deletes the rows of the device `a`.
    async fn delete(&self, positions: &WritePositions) -> cluster::Result<()> {
        let predicate = DeletePredicate {
            database: self.table.database,
            table: Some(self.table.id),
            condition: Condition::TagIn {
                position: 0,
                values: [Some("a".to_owned())].into(),
            },
            update: None,
        };
        let service = self.node.delete_service();
        service
            .delete_saved(None, predicate, self.saved.id, positions)
            .await
    }
}

#[tokio::test]
async fn only_later_matching_rows_are_copied_from_a_memtable() {
    let fixture = Fixture::start().await;
    fixture.write(1, "a", &[(1, 1.0), (2, 2.0)]).await;
    let positions = fixture.positions().await;
    fixture.write(2, "a", &[(0, 10.0), (2, 20.0)]).await;
    fixture.write(3, "b", &[(1, 30.0)]).await;

    fixture.delete(&positions).await.unwrap();
    let saved = read_rows(&fixture.node, &fixture.saved).await;
    assert_eq!(saved, [row("a", 0, 10.0), row("a", 2, 20.0)].into());
    let remaining = read_rows(&fixture.node, &fixture.table).await;
    assert_eq!(remaining, [row("b", 1, 30.0)].into());
}

#[tokio::test]
async fn later_rows_are_saved_after_a_flush_and_a_compaction() {
    for compacts in [false, true] {
        let fixture = Fixture::start().await;
        let maintenance = fixture.node.maintenance_service();
        fixture.write(1, "a", &[(1, 1.0), (2, 2.0)]).await;
        maintenance.flush(None).await.unwrap();
        fixture.write(2, "a", &[(3, 3.0)]).await;
        let positions = fixture.positions().await;
        fixture.write(3, "a", &[(2, 20.0)]).await;
        maintenance.flush(None).await.unwrap();
        if compacts {
            maintenance.compact(None).await.unwrap();
        }
        fixture.write(4, "a", &[(0, 10.0)]).await;

        fixture.delete(&positions).await.unwrap();
        let mut saved = read_rows(&fixture.node, &fixture.saved).await;
        saved.retain(|_, value| *value >= 10.0);
        assert_eq!(saved, [row("a", 0, 10.0), row("a", 2, 20.0)].into());
        assert_eq!(read_rows(&fixture.node, &fixture.table).await, Rows::new());
    }
}

#[tokio::test]
async fn shard_without_a_position_saves_all_matching_rows() {
    let fixture = Fixture::start().await;
    fixture.write(1, "a", &[(1, 1.0)]).await;

    fixture.delete(&WritePositions::default()).await.unwrap();
    let saved = read_rows(&fixture.node, &fixture.saved).await;
    assert_eq!(saved, [row("a", 1, 1.0)].into());
}

#[tokio::test]
async fn row_with_a_later_field_stops_the_delete() {
    let fixture = Fixture::start().await;
    let positions = fixture.positions().await;
    let column = NewColumn {
        name: "later".into(),
        field: Some(ColumnType::F64),
    };
    let catalog = fixture.node.catalog_service();
    let adding = catalog.add_columns(DATABASE, vec![(TABLE.into(), vec![column])]);
    adding.await.unwrap();
    let table = table(&fixture.node);
    let mut write = shard_write(&table, 1, "a", &[(1, 1.0)]);
    write.batches[0].columns[0].id = table.column("later").unwrap().id;
    fixture.node.router().write(SHARD, write).await.unwrap();

    let error = fixture.delete(&positions).await.unwrap_err();
    assert!(error.to_string().contains("was altered"), "{error}");
    assert_eq!(read_rows(&fixture.node, &table).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn every_row_of_concurrent_writers_stays_or_is_saved() {
    const WRITERS: u64 = 4;
    let fixture = Arc::new(Fixture::start().await);
    let should_stop = Arc::new(AtomicBool::new(false));
    let mut positions = fixture.positions().await;
    let writers = Vec::from_iter((0..WRITERS).map(|writer| {
        let fixture = fixture.clone();
        let should_stop = should_stop.clone();
        tokio::spawn(async move {
            let mut rows = 0;
            while !should_stop.load(Ordering::Relaxed) {
                let number = rows * WRITERS + writer;
                fixture.write(number, "a", &[(number as i64, 1.0)]).await;
                rows += 1;
            }
            rows
        })
    }));

    for _ in 0..20 {
        // The delete saves all rows before its tombstone, and so those before these positions.
        let next = fixture.positions().await;
        fixture.delete(&positions).await.unwrap();
        positions = next;
    }
    should_stop.store(true, Ordering::Relaxed);
    let mut written = 0;
    for writer in writers {
        written += writer.await.unwrap();
    }

    let mut rows = read_rows(&fixture.node, &fixture.saved).await;
    assert!(!rows.is_empty());
    rows.extend(read_rows(&fixture.node, &fixture.table).await);
    assert_eq!(rows.len() as u64, written);
}

#[tokio::test]
async fn update_keeps_the_values_that_were_written_after_its_read() {
    for flushes in [false, true] {
        let fixture = Fixture::start().await;
        let read = [(1, 1.0), (2, 2.0), (3, 3.0)];
        fixture.write(1, "a", &read).await;
        let positions = fixture.positions().await;
        // A correction, and a repeated reading.
        fixture.write(2, "a", &[(2, 9.0), (3, 3.0)]).await;
        if flushes {
            let maintenance = fixture.node.maintenance_service();
            maintenance.flush(None).await.unwrap();
        }

        let table = &fixture.table;
        let change = RowChange {
            fields: &[table.column("celsius").unwrap().id],
            before: shard_write(table, 0, "a", &read).batches,
            positions: &positions,
        };
        let updated = shard_write(table, 0, "a", &[(1, 1.5), (2, 2.5), (3, 3.5)]).batches;
        let erasures = fixture.node.erasure_service();
        let start = erasures.start_statement([table.database].into());
        let service = fixture.node.row_service();
        let writing = service.write_change(updated, Some(change), &start);
        writing.await.unwrap();

        let expected = [row("a", 1, 1.5), row("a", 2, 9.0), row("a", 3, 3.5)];
        assert_eq!(read_rows(&fixture.node, table).await, expected.into());
    }
}
