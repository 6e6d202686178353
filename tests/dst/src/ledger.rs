//! The record of all writes and deletes, against which every read is checked.
//!
//! Each point has one writer, which gives it increasing values and sends the next request only after
//! the last was acknowledged. A read must therefore return the last value acknowledged before it
//! began, or a later one that was sent. A value may be missing once a delete of it was sent, and must
//! be missing once that is acknowledged.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use anyhow::{Result, ensure};

/// A device and a timestamp.
pub(crate) type Key = (String, i64);
/// The values of points.
pub(crate) type Rows = BTreeMap<Key, f64>;

/// A delete or an erasure of one device's points.
#[derive(Clone, Debug)]
pub(crate) struct Deletion {
    pub(crate) device: String,
    pub(crate) times: RangeInclusive<i64>,
    /// The values below this were written before it.
    pub(crate) below: f64,
}

impl Deletion {
    fn removes(&self, (device, time): &Key, value: f64) -> bool {
        value < self.below && self.times.contains(time) && *device == self.device
    }
}

/// The requests that were acknowledged up to some moment.
#[derive(Clone, Default)]
pub(crate) struct Acknowledgements {
    /// The last value of each point, even if it was deleted later.
    pub(crate) rows: Rows,
    pub(crate) deletions: Vec<Deletion>,
}

/// The requests of all clients.
#[derive(Default)]
pub(crate) struct Ledger {
    /// Every value sent for each point.
    sent: BTreeMap<Key, Vec<f64>>,
    pub(crate) sent_deletions: Vec<Deletion>,
    pub(crate) acknowledged: Acknowledgements,
    /// The devices whose erasure was acknowledged.
    pub(crate) erased_devices: Vec<String>,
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
        self.acknowledged.rows.extend(rows.clone());
        self.writes += 1;
    }

    /// Checks the result of a read, given the requests that were acknowledged before it.
    pub(crate) fn check(&self, expected: &Acknowledgements, found: &Rows) -> Result<()> {
        for (key, value) in &expected.rows {
            match found.get(key) {
                None => ensure!(
                    self.sent_deletions
                        .iter()
                        .any(|deletion| deletion.removes(key, *value)),
                    "acknowledged point {key:?} is missing"
                ),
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
            ensure!(
                !(expected.deletions.iter()).any(|deletion| deletion.removes(key, *value)),
                "deleted point {key:?} came back with the value {value}"
            );
        }
        Ok(())
    }
}
