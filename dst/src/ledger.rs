//! The record of all writes, against which every read is checked.
//!
//! Each point has one writer, which gives it increasing values and sends the next only after the last
//! was acknowledged. A read must therefore return the last value acknowledged before it began, or a
//! later one that was sent.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};

/// A device and a timestamp.
pub(crate) type Key = (String, i64);
/// The values of points.
pub(crate) type Rows = BTreeMap<Key, f64>;

/// The writes of all clients.
#[derive(Default)]
pub(crate) struct Ledger {
    /// Every value sent for each point.
    sent: BTreeMap<Key, Vec<f64>>,
    /// The last acknowledged value of each point.
    pub(crate) acknowledged: Rows,
    /// The number of acknowledged writes.
    pub(crate) writes: u64,
}

impl Ledger {
    pub(crate) fn record_sent(&mut self, rows: &Rows) {
        for (key, value) in rows {
            self.sent.entry(key.clone()).or_default().push(*value);
        }
    }

    pub(crate) fn record_acknowledged(&mut self, rows: &Rows) {
        self.acknowledged.extend(rows.clone());
        self.writes += 1;
    }

    /// Checks the result of a read, given the points that were acknowledged before it.
    pub(crate) fn check(&self, expected: &Rows, found: &Rows) -> Result<()> {
        for (key, value) in expected {
            match found.get(key) {
                None => bail!("acknowledged point {key:?} is missing"),
                Some(found) => ensure!(
                    found >= value,
                    "point {key:?} went back from {value} to {found}"
                ),
            }
        }
        for (key, value) in found {
            let was_sent = self
                .sent
                .get(key)
                .is_some_and(|values| values.contains(value));
            ensure!(
                was_sent,
                "point {key:?} has the value {value}, which was never sent"
            );
        }
        Ok(())
    }
}
