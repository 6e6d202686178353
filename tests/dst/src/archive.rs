//! The client that drops and restores a table, and changes the retention of its database.
//!
//! It is the only user of that database and finishes each request before the next, so its model is
//! exact. Shards may receive a change late, so the model is compared with them only at the end.

use cluster::{Cluster, Removal};
use model::time::DAY;
use model::{DroppedKind, Timestamp};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{Duration, sleep};

use crate::host::{RETRY_DELAY, now, open_table, write_until_acknowledged};
use crate::ledger::Rows;
use crate::world::Shared;

pub(crate) const ARCHIVE: &str = "archive";
/// The ages of rows and the retention periods, in days. No row expires by the passing of time.
const AGES: [i64; 3] = [0, 10, 100];
const PERIODS: [Option<i64>; 3] = [Some(5), Some(50), None];

/// The expected contents of the database.
#[derive(Default)]
pub(crate) struct ArchiveModel {
    /// The rows that are visible, or that an unlimited retention would show.
    pub(crate) rows: Rows,
    /// Set to make the client undo everything and stop.
    pub(crate) should_finish: bool,
    pub(crate) has_finished: bool,
    /// The number of completed drops and changes of retention.
    pub(crate) changes: usize,
}

/// Sends random requests until the model asks it to finish.
pub(crate) async fn run(shared: &Shared, node: &Cluster, seed: u64) -> anyhow::Result<()> {
    let mut rng = SmallRng::seed_from_u64(seed);
    for sequence in 0.. {
        sleep(Duration::from_millis(rng.random_range(100..1_000))).await;
        if shared.borrow().archive.should_finish {
            break;
        }
        if !shared.borrow().has_lifecycle_requests {
            continue;
        }

        open_table(node, ARCHIVE).await;
        match rng.random_range(0..12) {
            0 => drop_and_restore(node, &mut rng).await,
            1 if rng.random_bool(0.2) => {
                drop_table(node, Removal::Immediate).await;
                shared.borrow_mut().archive.rows.clear();
            }
            1..=3 => change_retention(shared, node, &mut rng).await,
            _ => {
                let rows = writable_rows(node, &mut rng, sequence);
                write_until_acknowledged(node, ARCHIVE, !seed, sequence, &rows).await?;
                shared.borrow_mut().archive.rows.extend(rows);
                continue;
            }
        }
        shared.borrow_mut().archive.changes += 1;
    }

    open_table(node, ARCHIVE).await;
    set_retention(node, ARCHIVE, None, Removal::AfterUndoWindow).await;
    shared.borrow_mut().archive.has_finished = true;
    Ok(())
}

/// Returns a row of one device for each age that an ingest node would accept.
fn writable_rows(node: &Cluster, rng: &mut SmallRng, sequence: usize) -> Rows {
    let catalog = node.catalog();
    let database = catalog.database(ARCHIVE).expect("it is never dropped");
    let cutoff = node.metadata().retention_cutoff(database);

    let device = format!("a{}", rng.random_range(0..8));
    let times = AGES.map(|age| Timestamp(now().0 - age * DAY));
    times
        .into_iter()
        .filter(|time| Some(*time) >= cutoff)
        .map(|time| ((device.clone(), time.0), sequence as f64))
        .collect()
}

async fn change_retention(shared: &Shared, node: &Cluster, rng: &mut SmallRng) {
    let period = PERIODS
        .choose(rng)
        .expect("there are choices")
        .map(|days| days * DAY);
    if rng.random_bool(0.6) {
        return set_retention(node, ARCHIVE, period, Removal::AfterUndoWindow).await;
    }

    set_retention(node, ARCHIVE, period, Removal::Immediate).await;
    let cutoff = period.map_or(i64::MIN, |period| now().0 - period);
    let rows = &mut shared.borrow_mut().archive.rows;
    rows.retain(|(_, time), _| *time >= cutoff);
}

/// Sets the retention period of `database`, and retries until that is acknowledged.
pub(crate) async fn set_retention(
    node: &Cluster,
    database: &str,
    period: Option<i64>,
    removal: Removal,
) {
    let service = node.catalog_service();
    while service
        .set_retention(database, period, removal)
        .await
        .is_err()
    {
        sleep(RETRY_DELAY).await;
    }
}

/// Drops the table, and brings it back after a while. Sometimes a device re-creates it meanwhile.
async fn drop_and_restore(node: &Cluster, rng: &mut SmallRng) {
    drop_table(node, Removal::AfterUndoWindow).await;
    sleep(Duration::from_millis(rng.random_range(0..4_000))).await;
    if rng.random() {
        open_table(node, ARCHIVE).await;
        drop_table(node, Removal::Immediate).await;
    }

    loop {
        refresh(node).await;
        let catalog = node.catalog();
        let Some(table) = catalog
            .dropped
            .values()
            .find(|dropped| dropped.kind == DroppedKind::Table)
        else {
            return;
        };
        if node.catalog_service().undrop(table.id, None).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn drop_table(node: &Cluster, removal: Removal) {
    loop {
        refresh(node).await;
        let catalog = node.catalog();
        let database = catalog.database(ARCHIVE).expect("it is never dropped");
        let Some(name) = database.tables.keys().next() else {
            return;
        };
        let service = node.catalog_service();
        if service.drop_table(ARCHIVE, name, removal).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Waits until the node knows the outcome of its last request.
pub(crate) async fn refresh(node: &Cluster) {
    while node.metadata().refresh().await.is_err() {
        sleep(RETRY_DELAY).await;
    }
}
