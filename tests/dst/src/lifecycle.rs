//! The requests of a writing client other than writes: deletes, erasures and schema changes.

use std::collections::BTreeSet;

use cluster::{Cluster, RewriteStart};
use model::schema::NewColumn;
use model::{ColumnType, TableChange, TableSchema};
use rand::RngExt;
use rand::rngs::SmallRng;
use storage::{Condition, DeletePredicate};
use tokio::time::sleep;

use crate::host::{DATABASE, RETRY_DELAY, open_table};
use crate::ledger::Deletion;
use crate::world::Shared;

/// Sends a delete with the same id until it is acknowledged.
pub(crate) async fn delete_until_acknowledged(
    node: &Cluster,
    table: &TableSchema,
    id: u128,
    deletion: &Deletion,
) {
    let device = Condition::TagIn {
        position: 0,
        values: BTreeSet::from([Some(deletion.device.clone())]),
    };
    let predicates = vec![DeletePredicate {
        database: table.database,
        table: Some(table.id),
        condition: Condition::And(vec![device, Condition::Time(deletion.times.clone())]),
        update: None,
    }];
    let service = node.delete_service();
    while service
        .delete(Some(id), storage::DeleteScope::AllRows, predicates.clone())
        .await
        .is_err()
    {
        sleep(RETRY_DELAY).await;
    }
}

/// Erases a device, with an immediate or a deferred rewrite. After an error the erasure may still
/// take effect at any time, so no row of the device is expected from now on.
pub(crate) async fn erase(shared: &Shared, node: &Cluster, device: String, rng: &mut SmallRng) {
    let start = if rng.random_bool(0.3) {
        RewriteStart::Immediate
    } else {
        RewriteStart::Deferred
    };
    let deletion = Deletion {
        device: device.clone(),
        times: i64::MIN..=i64::MAX,
        below: f64::INFINITY,
    };
    shared
        .borrow_mut()
        .ledger
        .sent_deletions
        .push(deletion.clone());
    let devices = [device];
    if node
        .erasure_service()
        .erase(DATABASE, &devices, Default::default(), start)
        .await
        .is_ok()
    {
        let mut state = shared.borrow_mut();
        state.ledger.acknowledged.deletions.push(deletion);
        state.ledger.erased_devices.extend(devices);
    }
}

/// Renames the table or its first field, or adds, widens or drops a second field. The change may
/// fail, or conflict with that of another client.
pub(crate) async fn change_schema(node: &Cluster, rng: &mut SmallRng) {
    let table = open_table(node, DATABASE).await;
    let fields: Vec<_> = table.fields().map(|field| field.id).collect();
    let name = format!("n{:x}", rng.random::<u64>());
    let change = match (rng.random_range(0..6), fields.get(1)) {
        (0, _) => TableChange::Rename(name.into()),
        (1, _) => TableChange::RenameColumn(fields[0], name.into()),
        (2 | 3, Some(&extra)) => TableChange::Widen(extra),
        (_, Some(&extra)) => TableChange::DropColumn(extra),
        (_, None) => {
            let column = NewColumn {
                name: name.into(),
                field: Some(ColumnType::I64),
            };
            let columns = vec![(table.name.clone(), vec![column])];
            let _ = node.catalog_service().add_columns(DATABASE, columns).await;
            return;
        }
    };
    let _ = node.catalog_service().alter_table(&table, change).await;
}
