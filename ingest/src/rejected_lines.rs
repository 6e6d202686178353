//! In-memory ring buffer of recently rejected lines, exposed as `system.rejected_lines`.
//!
//! Clients see their rejected lines in the response. This buffer lets operators see which errors
//! devices keep making. Both the number of lines and their length are bounded, and nothing survives
//! a restart.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use cluster::{ErasedDevices, ErasedNames};
use model::{DatabaseId, Timestamp};
use parking_lot::Mutex;

/// Maximum number of lines retained.
const MAX_RETAINED_LINES: usize = 1_000;

/// A rejected line with its request context.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedLineRecord {
    /// Arrival time of the body.
    pub time: Timestamp,
    /// The target database.
    pub database: Arc<str>,
    /// The id of the database, if the line was addressed to one that existed. Distinguishes it from
    /// a later database of the same name.
    pub database_id: Option<DatabaseId>,
    /// The 1-based line number in the body.
    pub line_number: u64,
    /// The text of the line, truncated.
    pub line: Box<str>,
    /// The reason for the rejection.
    pub reason: Box<str>,
    /// The `X-Request-Id` of the request.
    pub request_id: Box<str>,
}

/// Ring buffer of recently rejected lines.
#[derive(Debug, Default)]
pub struct RejectedLineLog {
    rows: Mutex<VecDeque<RejectedLineRecord>>,
}

impl RejectedLineLog {
    /// Appends `rows`, evicting the oldest entries as needed.
    pub fn record(&self, rows: impl Iterator<Item = RejectedLineRecord>) {
        let mut retained = self.rows.lock();
        for row in rows.take(MAX_RETAINED_LINES) {
            if retained.len() == MAX_RETAINED_LINES {
                retained.pop_front();
            }
            retained.push_back(row);
        }
    }

    /// Removes the entries that name one of `devices`, except those of `other_databases`.
    pub fn remove_devices(&self, devices: &ErasedDevices, other_databases: &BTreeSet<DatabaseId>) {
        self.rows.lock().retain(|row| {
            let texts = [&*row.database, &*row.line, &*row.reason, &*row.request_id];
            row.database_id
                .is_some_and(|id| other_databases.contains(&id))
                || !texts.iter().any(|text| devices.is_named_in(text))
        });
    }

    /// Returns the current entries, oldest first.
    pub fn snapshot(&self) -> Vec<RejectedLineRecord> {
        self.rows.lock().iter().cloned().collect()
    }
}

/// Removes the texts that name an erased device from the `records` of the request `request_id`.
pub(crate) fn hide_erased_devices(
    records: &mut [RejectedLineRecord],
    request_id: &str,
    names: &ErasedNames,
) {
    let is_from_erased = names.are_in(request_id);
    let mut has_erased = is_from_erased;
    for record in &mut *records {
        let is_in_reason = names.are_in(&record.reason);
        if is_in_reason {
            record.reason = "the line names an erased device, so its error is not recorded".into();
        }
        if is_from_erased || is_in_reason || names.are_in(&record.line) {
            record.line = "".into();
            has_erased = true;
        }
    }

    // The id of a request may be derived from that of its device.
    for record in records.iter_mut().filter(|_| has_erased) {
        record.request_id = "".into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_lines_are_evicted() {
        let row = |n: u64| RejectedLineRecord {
            time: Timestamp(1),
            database: "default".into(),
            database_id: None,
            line_number: n,
            line: "bad".into(),
            reason: "no field".into(),
            request_id: "r".into(),
        };
        let ring = RejectedLineLog::default();
        ring.record((1..=600).map(row));
        ring.record((601..=1_200).map(row));
        let retained: Vec<u64> = ring.snapshot().iter().map(|r| r.line_number).collect();
        assert_eq!(retained, (201..=1_200).collect::<Vec<_>>());
    }
}
