//! Ledger of every point sent and the outcome of its write, and its comparison with the rows that
//! are read back.
//!
//! The ledger takes 24 bytes per point. A point is *acknowledged* once any request that contained
//! it received a 204, or a 400 that did not list its line. It is *rejected* if a 400 listed it and
//! no other request contained it. Otherwise it is *unknown* and may or may not be stored.
//!
//! Verification counts these violations:
//!
//! - lost: acknowledged but missing
//! - unexpected: present but never sent, or only ever rejected
//! - mismatched: present with a different field or tag value
//! - duplicated: additional rows with the same device and timestamp

use crate::devices::DeviceKind;
use crate::fleet::PointInfo;

/// Outcome of writing one line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteOutcome {
    /// The server rejected the line permanently.
    Rejected = 0,
    /// There was no response, or an inconclusive one.
    Unknown = 1,
    /// The server acknowledged the line as durable.
    Acknowledged = 2,
}

#[derive(Clone, Copy, Debug)]
struct LedgerEntry {
    time_ns: i64,
    hash: u64,
    device: u32,
    kind: DeviceKind,
    outcome: WriteOutcome,
    seen: bool,
}

/// Record of all points of a run and their write outcomes.
#[derive(Debug, Default)]
pub struct Ledger {
    entries: Vec<LedgerEntry>,
    is_sorted: bool,
}

/// Result of verifying all rows against the ledger. Every count except `rows` must be 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct VerificationResult {
    /// Number of rows read.
    pub rows: u64,
    /// Acknowledged points that are missing.
    pub lost: u64,
    /// Rows that were never sent, or were rejected.
    #[serde(rename = "invented")]
    pub unexpected: u64,
    /// Rows with a different field or tag value than was sent.
    #[serde(rename = "altered")]
    pub mismatched: u64,
    /// Additional rows with the same device and timestamp.
    #[serde(rename = "doubled")]
    pub duplicated: u64,
}

impl VerificationResult {
    /// Returns `true` if no violation was found.
    pub fn is_ok(&self) -> bool {
        self.lost == 0 && self.unexpected == 0 && self.mismatched == 0 && self.duplicated == 0
    }
}

impl Ledger {
    /// Records a line before it is sent. Returns its index for
    /// [`set_outcome`](Ledger::set_outcome).
    pub fn record(&mut self, point: PointInfo) -> usize {
        self.entries.push(LedgerEntry {
            time_ns: point.time_ns,
            hash: point.hash,
            device: point.device,
            kind: point.kind,
            outcome: WriteOutcome::Unknown,
            seen: false,
        });
        self.is_sorted = false;
        self.entries.len() - 1
    }

    /// Sets the outcome of the lines `start..end`.
    pub fn set_outcome(&mut self, start: usize, end: usize, outcome: WriteOutcome) {
        for entry in &mut self.entries[start..end] {
            entry.outcome = outcome;
        }
    }

    /// Returns the number of lines with the given outcome.
    pub fn count(&self, outcome: WriteOutcome) -> u64 {
        self.entries.iter().filter(|e| e.outcome == outcome).count() as u64
    }

    /// Returns the number of recorded lines.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns `true` if no line was recorded.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Sorts the entries for lookup and merges duplicates. A point keeps the best outcome of its
    /// lines.
    fn sort_and_dedup(&mut self) {
        if self.is_sorted {
            return;
        }
        self.entries
            .sort_unstable_by_key(|e| (e.kind, e.device, e.time_ns, std::cmp::Reverse(e.outcome)));
        self.entries.dedup_by_key(|e| (e.kind, e.device, e.time_ns));
        self.is_sorted = true;
    }

    /// Starts a verification pass.
    pub fn verifier(&mut self) -> Verifier<'_> {
        self.sort_and_dedup();
        self.entries.iter_mut().for_each(|e| e.seen = false);
        Verifier {
            ledger: self,
            result: VerificationResult::default(),
        }
    }
}

/// A verification pass in progress.
pub struct Verifier<'a> {
    ledger: &'a mut Ledger,
    result: VerificationResult,
}

impl Verifier<'_> {
    /// Returns `true` if any point of this kind was sent.
    pub(crate) fn expects(&self, kind: DeviceKind) -> bool {
        let first = self.ledger.entries.partition_point(|e| e.kind < kind);
        self.ledger
            .entries
            .get(first)
            .is_some_and(|e| e.kind == kind)
    }

    /// Compares one row with the ledger. `device` is `None` if the row's tag matches no device of
    /// the fleet.
    pub fn check_row(&mut self, kind: DeviceKind, device: Option<u32>, time_ns: i64, hash: u64) {
        self.result.rows += 1;
        let position = device.and_then(|device| {
            self.ledger
                .entries
                .binary_search_by_key(&(kind, device, time_ns), |e| (e.kind, e.device, e.time_ns))
                .ok()
        });
        let Some(entry) = position.map(|i| &mut self.ledger.entries[i]) else {
            self.result.unexpected += 1;
            return;
        };
        if entry.seen {
            self.result.duplicated += 1;
        } else if entry.outcome == WriteOutcome::Rejected {
            self.result.unexpected += 1;
        } else if entry.hash != hash {
            self.result.mismatched += 1;
        }
        entry.seen = true;
    }

    /// Restarts verification of `kind` after a truncated response. Violations found so far remain
    /// counted. Returns the number of points that must be read again.
    pub(crate) fn restart(&mut self, kind: DeviceKind) -> u64 {
        let mut reset_count = 0;
        for entry in self
            .ledger
            .entries
            .iter_mut()
            .filter(|e| e.kind == kind && e.seen)
        {
            entry.seen = false;
            reset_count += 1;
        }
        self.result.rows -= reset_count;
        reset_count
    }

    /// Returns the result after all rows have been compared.
    pub fn finish(mut self) -> VerificationResult {
        self.result.lost = self
            .ledger
            .entries
            .iter()
            .filter(|e| e.outcome == WriteOutcome::Acknowledged && !e.seen)
            .count() as u64;
        self.result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(device: u32, time_ns: i64, hash: u64) -> PointInfo {
        PointInfo {
            kind: DeviceKind::Phone,
            device,
            time_ns,
            hash,
        }
    }

    #[test]
    fn each_violation_is_counted_in_its_category() {
        let mut ledger = Ledger::default();
        for i in 0..6 {
            ledger.record(point(i, 10, 100 + u64::from(i)));
        }
        ledger.set_outcome(0, 4, WriteOutcome::Acknowledged);
        ledger.set_outcome(4, 5, WriteOutcome::Rejected);
        let mut verifier = ledger.verifier();
        verifier.check_row(DeviceKind::Phone, Some(0), 10, 100); // correct
        verifier.check_row(DeviceKind::Phone, Some(1), 10, 999); // mismatched
        verifier.check_row(DeviceKind::Phone, Some(2), 10, 102);
        verifier.check_row(DeviceKind::Phone, Some(2), 10, 102); // duplicated
        verifier.check_row(DeviceKind::Phone, Some(4), 10, 104); // rejected but present
        verifier.check_row(DeviceKind::Phone, Some(5), 10, 105); // unknown, so it may be present
        verifier.check_row(DeviceKind::Phone, Some(77), 10, 1); // unknown device
        verifier.check_row(DeviceKind::Watch, Some(0), 10, 100); // wrong table
        let result = verifier.finish();
        assert_eq!(
            result,
            VerificationResult {
                rows: 8,
                lost: 1,
                unexpected: 3,
                mismatched: 1,
                duplicated: 1
            }
        );
        assert!(!result.is_ok());
    }

    #[test]
    fn restart_rereads_rows_and_keeps_violations() {
        let mut ledger = Ledger::default();
        for i in 0..3 {
            ledger.record(point(i, 10, 100 + u64::from(i)));
        }
        ledger.set_outcome(0, 3, WriteOutcome::Acknowledged);
        let mut verifier = ledger.verifier();
        verifier.check_row(DeviceKind::Phone, Some(0), 10, 100);
        verifier.check_row(DeviceKind::Phone, Some(1), 10, 101);
        assert_eq!(verifier.restart(DeviceKind::Phone), 2);
        (0..3).for_each(|i| verifier.check_row(DeviceKind::Phone, Some(i), 10, 100 + u64::from(i)));
        assert_eq!(
            verifier.finish(),
            VerificationResult {
                rows: 3,
                ..VerificationResult::default()
            }
        );
        let mut verifier = ledger.verifier();
        verifier.check_row(DeviceKind::Phone, Some(0), 10, 999);
        verifier.restart(DeviceKind::Phone);
        (0..3).for_each(|i| verifier.check_row(DeviceKind::Phone, Some(i), 10, 100 + u64::from(i)));
        assert_eq!(verifier.finish().mismatched, 1);
    }

    #[test]
    fn duplicate_lines_are_one_point_with_the_best_outcome() {
        let mut ledger = Ledger::default();
        ledger.record(point(1, 10, 5));
        ledger.record(point(1, 10, 5));
        ledger.set_outcome(0, 1, WriteOutcome::Acknowledged);
        assert_eq!(ledger.verifier().finish().lost, 1);
        let mut verifier = ledger.verifier();
        verifier.check_row(DeviceKind::Phone, Some(1), 10, 5);
        assert!(verifier.finish().is_ok());
    }
}
