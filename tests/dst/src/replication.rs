//! The client whose database is replicated, and the model against which the target is checked.
//!
//! The client is the only user of that database and finishes each request before the next, so its
//! model is exact. Values only increase. Retention never removes a value from the model, because
//! unsent rows outlive it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster::replication::NewReplication;
use cluster::{Cluster, Removal};
use model::schema::NewColumn;
use model::time::DAY;
use model::{ColumnType, TableSchema, Timestamp};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::archive::{refresh, set_retention};
use crate::host::{RETRY_DELAY, batch_of, now, open_table, write_batch_until_acknowledged};
use crate::ledger::{Deletion, Rows};
use crate::lifecycle::delete_until_acknowledged;
use crate::target::{Cell, SharedTarget, Target};
use crate::world::Shared;

const EDGE: &str = "edge";
const REPLICATION: &str = "up";
const TABLES: [&str; 2] = ["phone", "watch"];
const FIELDS: [&str; 2] = ["celsius", "volts"];
const DEVICES: usize = 12;
/// The number of writes before the replication is created.
const EARLY_WRITES: usize = 6;

const HOUR: i64 = DAY / 24;
/// The ages of late rows. Two of them share a day, which the shortest retention period divides.
const LATE_AGES: [i64; 4] = [DAY, 5 * DAY - HOUR, 5 * DAY + HOUR, 100 * DAY];
const PERIODS: [Option<i64>; 3] = [Some(5 * DAY), Some(50 * DAY), None];
/// Longer than the age of any row, so that none may be lost.
const MAX_HOLD: i64 = 10_000 * DAY;

/// The writes to one field of one row.
#[derive(Debug, Default)]
struct History {
    sent: Vec<f64>,
    /// The values since the last delete, and the times of their acknowledgements. A delete is not
    /// replicated, so the target may have any earlier value, or none.
    acknowledged: Vec<(Timestamp, f64)>,
}

/// The expected contents of the target, and the progress of the replication.
#[derive(Default)]
pub(crate) struct ReplicationModel {
    cells: BTreeMap<Cell, History>,
    /// Whether the client runs.
    pub(crate) is_enabled: bool,
    /// Whether it only writes, as fast as it can, so that every moment has unsent rows.
    pub(crate) writes_without_pause: bool,
    /// Set to make the client stop.
    pub(crate) should_finish: bool,
    /// The time at which the client has stopped.
    pub(crate) finished_at: Option<Timestamp>,
    /// The time that the status has reported last.
    pub(crate) caught_up_at: Option<Timestamp>,
    /// The last status, for error messages.
    pub(crate) status: String,
}

impl ReplicationModel {
    /// Checks that the target has only values that were written, and that no field is older than
    /// its last value that was acknowledged before `caught_up_at`.
    pub(crate) fn check(&self, target: &Target, caught_up_at: Timestamp) -> Result<()> {
        for (cell, history) in &self.cells {
            let mut acknowledged = history.acknowledged.iter();
            if let Some((at, value)) = acknowledged.rfind(|(at, _)| *at < caught_up_at) {
                let found = target.values.get(cell);
                ensure!(
                    found >= Some(value),
                    "the target has {found:?} for {cell:?}, although {value} was acknowledged at \
                     {} and the replication has caught up at {}",
                    at.0,
                    caught_up_at.0
                );
            }
        }

        for (cell, value) in &target.values {
            let history = self.cells.get(cell);
            ensure!(
                history.is_some_and(|history| history.sent.contains(value)),
                "the target has {value} for {cell:?}, which was never written"
            );
        }
        Ok(())
    }
}

/// Runs the client and checks the status, once the model is enabled. Returns only with an error.
pub(crate) async fn run(
    shared: &Shared,
    node: &Cluster,
    target: &SharedTarget,
    seed: u64,
) -> Result<()> {
    while !shared.borrow().replication.is_enabled {
        sleep(RETRY_DELAY).await;
    }

    let producer = seed.rotate_left(16);
    let client = Client {
        shared,
        node,
        producer,
        sequence: 0,
        times: Default::default(),
        rng: SmallRng::seed_from_u64(producer),
    };
    tokio::try_join!(client.run(), check_status(shared, node, target))?;
    Ok(())
}

/// Compares each new `caught_up_at` with the target, and checks that no row counts as missing.
async fn check_status(shared: &Shared, node: &Cluster, target: &SharedTarget) -> Result<()> {
    loop {
        sleep(Duration::from_secs(1)).await;
        let Some(status) = node.replication_service().status().await.pop() else {
            continue;
        };
        let counts = status.lost.values().chain(status.rejected.values());
        ensure!(counts.sum::<u64>() == 0, "rows were skipped: {status:?}");

        let model = &mut shared.borrow_mut().replication;
        model.status = format!("{status:?}");
        tracing::debug!(status = model.status);
        let previous = std::mem::replace(&mut model.caught_up_at, status.caught_up_at);
        if let Some(caught_up_at) = status.caught_up_at.filter(|at| Some(*at) != previous) {
            model
                .check(&target.lock(), caught_up_at)
                .context("the status is ahead of the target")?;
        }
    }
}

struct Client<'a> {
    shared: &'a Shared,
    node: &'a Cluster,
    producer: u64,
    /// The number of the present request, which is also the value that it writes.
    sequence: usize,
    /// The timestamps of each device's rows, in the order of their first writes.
    times: [Vec<i64>; DEVICES],
    rng: SmallRng,
}

impl Client<'_> {
    /// Sends random requests until the model requests it to finish.
    async fn run(mut self) -> Result<()> {
        self.create_tables().await;
        for _ in 0..EARLY_WRITES {
            self.write().await?;
        }
        self.create_replication().await;

        let maintenance = self.node.maintenance_service();
        while !self.shared.borrow().replication.should_finish {
            if self.shared.borrow().replication.writes_without_pause {
                self.write().await?;
                continue;
            }

            sleep(Duration::from_millis(self.rng.random_range(20..300))).await;
            // Flushes, compactions and resends do not change the model, so they may fail.
            match self.rng.random_range(0..200) {
                0..2 => _ = maintenance.flush(Some(self.random_table().id)).await,
                2..4 => _ = maintenance.compact(Some(self.random_table().id)).await,
                4..7 => self.delete().await,
                7..10 => {
                    let period = *PERIODS.choose(&mut self.rng).expect("there are choices");
                    tracing::debug!(?period, "setting the retention");
                    set_retention(self.node, EDGE, period, Removal::Immediate).await;
                }
                // A resend also repairs what a bug has lost, so it is rare.
                10 => {
                    let from = Timestamp(now().0 - self.late_age() - HOUR / 2);
                    tracing::debug!(from = from.0, "resending");
                    let service = self.node.replication_service();
                    _ = service.resend(REPLICATION, from).await;
                }
                _ => self.write().await?,
            }
        }

        self.shared.borrow_mut().replication.finished_at = Some(now());
        Ok(())
    }

    async fn create_tables(&self) {
        open_table(self.node, EDGE).await;
        let column = |name: &str, field| NewColumn {
            name: name.into(),
            field,
        };
        let mut columns = vec![column("device_id", None)];
        columns.extend(FIELDS.map(|name| column(name, Some(ColumnType::F64))));
        let tables = Vec::from(TABLES.map(|name| (name.into(), columns.clone())));

        let catalog = self.node.catalog_service();
        while catalog.add_columns(EDGE, tables.clone()).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
        refresh(self.node).await;
    }

    async fn create_replication(&self) {
        let service = self.node.replication_service();
        while service.list().is_empty() {
            let replication = NewReplication {
                name: REPLICATION.to_owned(),
                database: EDGE.to_owned(),
                remote: "centre".to_owned(),
                target_database: None,
                tables: None,
                starts_now: false,
                max_hold_ns: MAX_HOLD,
            };
            if service.create(replication).await.is_err() {
                sleep(RETRY_DELAY).await;
            }
            refresh(self.node).await;
        }
    }

    /// Writes one or both fields of a few rows of one device.
    async fn write(&mut self) -> Result<()> {
        self.sequence += 1;
        let value = self.sequence as f64;
        let number = self.rng.random_range(0..DEVICES);
        let (table, device) = self.device(number);
        let fields = [0..1, 1..2, 0..2][self.rng.random_range(0..3)].clone();

        // An ingest node accepts no row before the cutoff.
        let catalog = self.node.catalog();
        let database = catalog.database(EDGE).expect("it is never dropped");
        let cutoff = self.node.metadata().retention_cutoff(database);
        let rows: Rows = (0..self.rng.random_range(1..=3))
            .map(|_| self.choose_time(number))
            .filter(|time| Some(Timestamp(*time)) >= cutoff)
            .map(|time| ((device.clone(), time), value))
            .collect();
        if rows.is_empty() {
            return Ok(());
        }

        let cells: Vec<Cell> = rows
            .keys()
            .flat_map(|(device, time)| fields.clone().map(|field| (device.clone(), *time, field)))
            .collect();
        self.update(&cells, |history| history.sent.push(value));

        let mut batch = batch_of(&table, &device, &rows);
        batch.columns = batch.columns.drain(fields).collect();
        let (producer, sequence) = (self.producer, self.sequence);
        write_batch_until_acknowledged(self.node, EDGE, producer, sequence, &rows, |_| {
            batch.clone()
        })
        .await?;

        tracing::debug!(?cells, value, "acknowledged");
        self.update(&cells, |history| history.acknowledged.push((now(), value)));
        Ok(())
    }

    /// Returns the time of the device's last row, of any earlier row, of a late row or of a new one.
    fn choose_time(&mut self, device: usize) -> i64 {
        let known = &self.times[device];
        let (existing, age) = match self.rng.random_range(0..10) {
            0 | 1 => (known.last().copied(), 0),
            2 | 3 => (known.choose(&mut self.rng).copied(), 0),
            4 | 5 => (None, self.late_age()),
            _ => (None, 0),
        };
        existing.unwrap_or_else(|| {
            self.times[device].push(now().0 - age);
            now().0 - age
        })
    }

    /// Deletes the rows of one device before or after one of its timestamps.
    async fn delete(&mut self) {
        self.sequence += 1;
        let number = self.rng.random_range(0..DEVICES);
        let (table, device) = self.device(number);
        let time = self.choose_time(number);
        let deletion = Deletion {
            device,
            times: if self.rng.random() {
                0..=time
            } else {
                time..=i64::MAX
            },
            below: self.sequence as f64,
        };

        for ((device, time, _), history) in &mut self.shared.borrow_mut().replication.cells {
            if *device == deletion.device && deletion.times.contains(time) {
                history.acknowledged.clear();
            }
        }
        tracing::debug!(?deletion, "deleting");
        let id = (u128::from(self.producer) << 64) | self.sequence as u128;
        delete_until_acknowledged(self.node, &table, id, &deletion).await;
    }

    fn update(&self, cells: &[Cell], change: impl Fn(&mut History)) {
        let model = &mut self.shared.borrow_mut().replication;
        for cell in cells {
            change(model.cells.entry(cell.clone()).or_default());
        }
    }

    /// Returns the table and the id of a device.
    fn device(&self, number: usize) -> (Arc<TableSchema>, String) {
        let name = TABLES[number % TABLES.len()];
        let catalog = self.node.catalog();
        let database = catalog.database(EDGE).expect("it is never dropped");
        (database.tables[name].clone(), format!("{name}-{number}"))
    }

    fn random_table(&mut self) -> Arc<TableSchema> {
        let number = self.rng.random_range(0..DEVICES);
        self.device(number).0
    }

    fn late_age(&mut self) -> i64 {
        *LATE_AGES.choose(&mut self.rng).expect("there are choices")
    }
}
