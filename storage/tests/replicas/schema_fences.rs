//! Writes and reads with a schema from before an `ALTER TABLE`.

use model::{TableChange, TableId};
use storage::fs::FaultInjectionFileSystem;
use storage::{ApplyOutcome, Entry, Error, ScanRequest, Shard};

use crate::replicas::support::{apply, catalog, open_on, rows, rows_in, write};

const TABLE: TableId = TableId(1);

#[test]
fn old_schema_is_rejected_after_the_fence_also_during_replay() {
    let old = catalog().table(TABLE).unwrap().1.clone();
    let rename = TableChange::RenameColumn(old.column("a").unwrap().id, "c".into());
    let new = std::sync::Arc::new(old.changed(&rename, "device_id").unwrap().unwrap());
    let before = rows("before", 0..3, 1);
    let log = [
        write(1, TABLE.0, &before),
        Entry::SchemaFences(vec![(TABLE, new.min_version)]),
        write(2, TABLE.0, &rows("after", 0..3, 2)),
        // This makes the next checkpoint save the manifest, which then includes the fence.
        Entry::DropTables(vec![TableId(2)]),
    ];
    let replay = |shard: &Shard| {
        let outcomes: Vec<ApplyOutcome> = (0..)
            .zip(&log)
            .flat_map(|(index, entry)| apply(shard, index, entry))
            .collect();
        assert_eq!(outcomes[2], ApplyOutcome::TableDropped);
        let scan = |table| shard.view().scan(&ScanRequest::full_table(table, 50));
        assert!(matches!(scan(&old), Err(Error::StaleSchema { .. })));
        assert_eq!(rows_in(scan(&new).unwrap()), before);
    };

    let disk = FaultInjectionFileSystem::new(1);
    let shard = open_on(&disk, 1).unwrap();
    replay(&shard);
    shard.checkpoint().unwrap();
    replay(&open_on(&disk.kill(), 1).unwrap());
}
