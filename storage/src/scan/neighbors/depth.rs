//! Decides how many values beyond a bound are read.
//!
//! The growth of a counter depends on its maximum since the last reset. After two consecutive values,
//! that maximum is at most the larger one divided by the jitter threshold. If a later value reaches
//! this, nothing before those two matters. A meter with a high reading takes months to grow so much,
//! so the search also ends once the counter has risen often enough without a decrease.
//!
//! The decision depends only on the values and their times, so a result does not depend on files,
//! shards or other devices.

use arrow_util::steps::JITTER_THRESHOLD;
use model::time::DAY;
use serde::{Deserialize, Serialize};

/// Number of rises without a decrease after which a counter is taken to be at its maximum.
pub(super) const STEADY_RISES: u32 = 512;
/// The same number, once a day has been searched.
pub(super) const STEADY_RISES_AFTER_DAY: u32 = 64;
/// Maximum number of values of a counter that are examined.
const MAX_COUNTER_VALUES: u32 = 10_000;

/// The number of values that are wanted on each side of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NeighborDepth {
    /// This many.
    Values(u32),
    /// Those that tell jitter, a reboot and a reset of the only field apart.
    Counter,
}

/// A value, which may stand for the ones between it and the next nearer reading too.
#[derive(Clone, Copy)]
pub(super) struct Reading {
    /// The distance from the range, in nanoseconds.
    pub(super) distance: u64,
    value: f64,
    /// Number of values that were left out, and of the rises that they added.
    skipped: u32,
    skipped_rises: u32,
}

impl Reading {
    /// Creates a reading that stands only for itself.
    pub(super) fn new(distance: u64, value: f64) -> Reading {
        Reading {
            distance,
            value,
            skipped: 0,
            skipped_rises: 0,
        }
    }
}

/// The values of one sequence that have been taken, from the nearest on.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    depth: NeighborDepth,
    values: u32,
    /// Number of rises since the most distant decrease.
    rises: u32,
    /// The most distant value, and the largest of the others.
    farthest: f64,
    peak: f64,
    is_maximum_known: bool,
}

impl Progress {
    pub(super) fn new(depth: NeighborDepth) -> Progress {
        Progress {
            depth,
            values: 0,
            rises: 0,
            farthest: f64::NEG_INFINITY,
            peak: f64::NEG_INFINITY,
            is_maximum_known: false,
        }
    }

    /// Returns whether a further value at `distance` is wanted.
    pub(super) fn is_wanted(&self, distance: u64) -> bool {
        let NeighborDepth::Values(count) = self.depth else {
            let steady_rises = if distance > DAY as u64 {
                STEADY_RISES_AFTER_DAY
            } else {
                STEADY_RISES
            };
            return !self.is_maximum_known
                && self.rises < steady_rises
                && self.values < MAX_COUNTER_VALUES;
        };
        self.values < count
    }

    /// Takes the next more distant value.
    pub(super) fn take(&mut self, reading: Reading) {
        if self.values > 0 && reading.value > self.farthest {
            self.rises = 0;
        } else {
            self.rises += u32::from(reading.value < self.farthest) + reading.skipped_rises;
        }
        let larger = reading.value.max(self.farthest);
        self.is_maximum_known = larger <= self.peak.min(JITTER_THRESHOLD * self.peak);
        self.peak = self.peak.max(self.farthest);
        self.farthest = reading.value;
        self.values += 1 + reading.skipped;
    }
}

/// Visits the position and the reading of each of a counter's `values`, which start with the
/// nearest. Those that only raise its maximum are left out, and added to the next more distant one.
/// The first three stay.
pub(super) fn for_each_outer_reading(
    values: &[f64],
    distance_at: impl Fn(usize) -> u64,
    mut visit: impl FnMut(usize, Reading),
) {
    let mut skipped = 0;
    let mut rises = 0;
    for (position, &value) in values.iter().enumerate() {
        if position >= 3 {
            let nearer = values[position - 1];
            rises += u32::from(value < nearer);
            if let [earlier, earliest, ..] = values[position + 1..]
                && (nearer >= value) & (value >= earlier) & (earlier >= earliest)
            {
                skipped += 1;
                continue;
            }
        }
        let reading = Reading {
            skipped,
            // `Progress::take` counts one rise from this reading to the next that stays.
            skipped_rises: rises.saturating_sub(1),
            ..Reading::new(distance_at(position), value)
        };
        visit(position, reading);
        (skipped, rises) = (0, 0);
    }
}
