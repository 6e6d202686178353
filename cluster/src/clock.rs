//! A wall clock whose forward progress is limited by the monotonic clock.
//!
//! Retention drops rows by wall-clock time, so a clock that mistakenly jumps ahead must not expire
//! recent data. After node startup, this clock never advances faster than the machine's monotonic
//! clock (docs/design/guarantees.md#12).
//!
//! The monotonic clock cannot measure downtime, so the metadata group persists the time every few
//! minutes. If a node starts more than an hour after the persisted time, this clock resumes from
//! that time and catches up with the wall clock by at most one day per hour.
//!
//! A machine without a battery-backed clock boots in 1970 and is synchronized later. Until then,
//! this clock continues from the persisted time. The first synchronized reading is treated like the
//! reading at startup.

use std::sync::Arc;

use model::Timestamp;
use model::time::HOUR;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A source of wall-clock time. The binary provides the real one.
pub type Clock = Arc<dyn Fn() -> Timestamp + Send + Sync>;

/// Catch-up rate after downtime: one day per hour. Running for an hour with a clock that is far
/// ahead expires one day of data.
const CATCH_UP_RATE: i64 = 24;
/// Earliest plausible time (2020). A clock that reads earlier is not synchronized yet, and times
/// persisted from it are ignored.
const MIN_VALID_TIME: Timestamp = Timestamp(1_577_836_800_000_000_000);
/// Maximum gap since the persisted time that is trusted at once. An error within it expires at most
/// that much data.
const MAX_TRUSTED_GAP: i64 = HOUR;

/// The clock from which retention cutoffs are computed.
pub(crate) struct SteadyClock {
    clock: Clock,
    start: Instant,
    anchor: Mutex<Anchor>,
}

/// The reference point for elapsed time: startup, or the first reading after the wall clock was
/// synchronized.
struct Anchor {
    /// Nanoseconds from startup to the anchor.
    offset_ns: i64,
    /// Wall-clock time at the anchor.
    time: Timestamp,
    /// The last time persisted before startup, plus the time elapsed since startup. `None` if it is
    /// close enough to the wall clock that no catch-up is needed.
    persisted: Option<Timestamp>,
}

impl Anchor {
    fn new(offset_ns: i64, time: Timestamp, persisted: Option<Timestamp>) -> Anchor {
        let persisted = persisted.filter(|persisted| *persisted >= MIN_VALID_TIME);
        if time < MIN_VALID_TIME {
            return Anchor {
                offset_ns,
                time,
                persisted,
            };
        }

        let persisted =
            persisted.filter(|persisted| time.0.saturating_sub(persisted.0) > MAX_TRUSTED_GAP);
        if let Some(persisted) = persisted {
            tracing::warn!(
                hours = time.0.saturating_sub(persisted.0) / HOUR,
                "wall clock indicates hours of downtime; retention advances by one day per hour \
                 until it has caught up. If the clock is wrong, correct it and restart the node"
            );
        }

        Anchor {
            offset_ns,
            time,
            persisted,
        }
    }
}

impl SteadyClock {
    pub(crate) fn new(clock: Clock, persisted: Option<Timestamp>) -> SteadyClock {
        let anchor = Mutex::new(Anchor::new(0, clock(), persisted));
        SteadyClock {
            clock,
            start: Instant::now(),
            anchor,
        }
    }

    /// Returns the current time, or an earlier one if the wall clock has jumped ahead since startup
    /// or since the persisted time.
    pub(crate) fn now(&self) -> Timestamp {
        self.time_after(i64::try_from(self.start.elapsed().as_nanos()).unwrap_or(i64::MAX))
    }

    /// Returns the value of `now` at `elapsed_ns` nanoseconds after startup.
    fn time_after(&self, elapsed_ns: i64) -> Timestamp {
        let time = (self.clock)();
        let mut anchor = self.anchor.lock();
        if anchor.time < MIN_VALID_TIME {
            let persisted = anchor
                .persisted
                .map(|persisted| Timestamp(persisted.0.saturating_add(elapsed_ns)));
            if time < MIN_VALID_TIME {
                return persisted.unwrap_or(time);
            }
            *anchor = Anchor::new(elapsed_ns, time, persisted);
        }
        let since_anchor_ns = elapsed_ns.saturating_sub(anchor.offset_ns);
        let steady = anchor.time.0.saturating_add(since_anchor_ns);
        let catch_up_limit = anchor.persisted.map_or(i64::MAX, |persisted| {
            persisted
                .0
                .saturating_add(since_anchor_ns.saturating_mul(CATCH_UP_RATE))
        });
        time.min(Timestamp(steady.min(catch_up_limit)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicI64, Ordering};

    use model::time::DAY;

    use super::*;

    #[test]
    fn forward_jump_is_ignored_and_backward_jump_is_followed() {
        let start = MIN_VALID_TIME.0 + 1_000;
        let time = Arc::new(AtomicI64::new(start));
        let clock = time.clone();
        let steady = SteadyClock::new(
            Arc::new(move || Timestamp(clock.load(Ordering::Relaxed))),
            None,
        );
        time.store(start + 10 * DAY, Ordering::Relaxed);
        assert!(steady.now().0 < start + DAY);
        time.store(500, Ordering::Relaxed);
        assert_eq!(steady.now(), Timestamp(500));
    }

    #[test]
    fn clock_that_boots_in_1970_does_not_delay_retention_once_synced() {
        let now = Timestamp(MIN_VALID_TIME.0 + 2_000 * DAY);
        let time = Arc::new(AtomicI64::new(1_000));
        let clock = time.clone();
        let first = SteadyClock::new(
            Arc::new(move || Timestamp(clock.load(Ordering::Relaxed))),
            None,
        );
        let persisted = first.now();
        time.store(now.0, Ordering::Relaxed);
        assert_eq!(
            first.now(),
            now,
            "the clock must not stall until the next restart"
        );
        let steady = SteadyClock::new(Arc::new(move || now), Some(persisted));
        assert_eq!(steady.time_after(0), now);
    }

    #[test]
    fn clock_synced_after_startup_is_rate_limited_too() {
        let persisted = MIN_VALID_TIME.0;
        let hour = DAY / 24;
        for (synced_to, expected) in [
            (persisted + 2 * hour, persisted + 3 * hour),
            (persisted + 400 * DAY, persisted + 2 * hour + DAY),
        ] {
            let time = Arc::new(AtomicI64::new(1_000));
            let clock = time.clone();
            let steady = SteadyClock::new(
                Arc::new(move || Timestamp(clock.load(Ordering::Relaxed))),
                Some(Timestamp(persisted)),
            );
            assert_eq!(
                steady.time_after(2 * hour),
                Timestamp(persisted + 2 * hour),
                "retention must advance before the clock is synced"
            );
            time.store(synced_to, Ordering::Relaxed);
            assert_eq!(steady.time_after(2 * hour), Timestamp(persisted + 2 * hour));
            time.fetch_add(900 * DAY, Ordering::Relaxed);
            assert_eq!(steady.time_after(3 * hour), Timestamp(expected));
        }
    }

    #[test]
    fn downtime_is_caught_up_at_one_day_per_hour() {
        let persisted = MIN_VALID_TIME;
        let downtime = 48 * DAY;
        let hour = DAY / 24;
        let steady = SteadyClock::new(
            Arc::new(move || Timestamp(persisted.0 + downtime)),
            Some(persisted),
        );
        for (hours, days) in [(0, 0), (1, 1), (47, 47), (48, 48), (1_000, 48)] {
            assert_eq!(
                steady.time_after(hours * hour),
                Timestamp(persisted.0 + days * DAY),
                "after {hours} hours"
            );
        }
        let restarted = SteadyClock::new(
            Arc::new(move || Timestamp(persisted.0 + hour)),
            Some(persisted),
        );
        assert_eq!(
            restarted.time_after(0),
            Timestamp(persisted.0 + hour),
            "short downtime needs no catch-up"
        );
    }
}
