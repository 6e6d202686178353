//! The rate limits of one device on this node, by the generic cell rate algorithm of `governor`.
//!
//! The size of a body is known only after it has been read, and may exceed a second's quota. A device
//! may therefore overdraw its bytes by one body, and is refused until it has made up for that.

use std::num::NonZeroU32;
use std::time::Duration;

use cluster::auth::Issuer;
use governor::clock::{Clock, MonotonicClock};
use governor::middleware::StateInformationMiddleware;
use governor::state::{InMemoryState, NotKeyed};
use governor::{Quota, RateLimiter};
use ingest::rows::MAX_APPEND_BODY_BYTES;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The highest rate of a quota. `governor` counts whole nanoseconds for each unit.
pub(crate) const MAX_RATE: u32 = 1_000_000_000;
const OVERDRAFT_BYTES: u32 = MAX_APPEND_BODY_BYTES as u32;
/// Minimum time between the starts of two reads of a device. A read costs as much as many writes.
const READ_INTERVAL: Duration = Duration::from_millis(50);

type Limiter = RateLimiter<NotKeyed, InMemoryState, MonotonicClock, StateInformationMiddleware>;

/// A request that exceeds a limit of its device, or of its scoped token.
#[derive(Clone, Debug, thiserror::Error)]
#[error("quota exceeded: {subject} is limited to {limit} {unit}; retry in {} s", self.retry_after_s())]
pub(crate) struct QuotaError {
    pub(crate) subject: &'static str,
    pub(crate) limit: u32,
    pub(crate) unit: &'static str,
    pub(crate) retry_after: Duration,
}

impl QuotaError {
    /// Returns the value for `Retry-After`.
    pub(crate) fn retry_after_s(&self) -> u64 {
        self.retry_after.as_secs_f64().ceil().max(1.0) as u64
    }
}

/// The usage of one device, over all its tokens and connections.
pub(crate) struct DeviceQuota {
    requests_per_second: NonZeroU32,
    bytes_per_second: NonZeroU32,
    requests: Limiter,
    bytes: Limiter,
    waiting_writers: Mutex<()>,
    next_read: Mutex<Instant>,
}

impl DeviceQuota {
    pub(super) fn new(issuer: &Issuer) -> DeviceQuota {
        let limiter =
            |quota| RateLimiter::direct_with_clock(quota, MonotonicClock).with_middleware();
        let burst_bytes = issuer.bytes_per_second.saturating_add(OVERDRAFT_BYTES);
        DeviceQuota {
            requests_per_second: issuer.requests_per_second,
            bytes_per_second: issuer.bytes_per_second,
            requests: limiter(Quota::per_second(issuer.requests_per_second)),
            bytes: limiter(Quota::per_second(issuer.bytes_per_second).allow_burst(burst_bytes)),
            waiting_writers: Mutex::new(()),
            next_read: Mutex::new(Instant::now()),
        }
    }

    /// Returns whether this has the current rates of `issuer`.
    pub(super) fn has_rates_of(&self, issuer: &Issuer) -> bool {
        self.requests_per_second == issuer.requests_per_second
            && self.bytes_per_second == issuer.bytes_per_second
    }

    /// Counts a request, before its body is read.
    pub(crate) fn admit(&self) -> Result<(), QuotaError> {
        self.requests.check().map_err(|not_until| QuotaError {
            subject: "a device",
            limit: self.requests_per_second.get(),
            unit: "requests per second (--requests-per-second of its issuer)",
            retry_after: not_until.wait_time_from(MonotonicClock.now()),
        })?;

        let remaining = self
            .bytes
            .check()
            .map_or(0, |state| state.remaining_burst_capacity());
        match OVERDRAFT_BYTES.saturating_sub(remaining) {
            0 => Ok(()),
            overdrawn => Err(self.bytes_error(overdrawn + 1)),
        }
    }

    /// Counts the decoded body of an admitted request. Fails only if concurrent requests have used
    /// the overdraft.
    pub(crate) fn charge(&self, bytes: usize) -> Result<(), QuotaError> {
        let bytes = bytes.min(OVERDRAFT_BYTES as usize) as u32;
        match NonZeroU32::new(bytes).map(|bytes| self.bytes.check_n(bytes)) {
            None | Some(Ok(Ok(_))) => Ok(()),
            Some(_) => Err(self.bytes_error(bytes)),
        }
    }

    fn bytes_error(&self, missing_bytes: u32) -> QuotaError {
        QuotaError {
            subject: "a device",
            limit: self.bytes_per_second.get(),
            unit: "bytes per second (--bytes-per-second of its issuer)",
            retry_after: Duration::from_secs(missing_bytes.into()) / self.bytes_per_second.get(),
        }
    }

    /// Queues behind the other connections that wait for this quota. Each failed
    /// [`admit`](Self::admit) uses a little of it, so concurrent waiters could starve each other.
    pub(crate) async fn wait_for_turn(&self) -> MutexGuard<'_, ()> {
        self.waiting_writers.lock().await
    }

    /// Waits for the device's turn to read, which lasts as long as the guard.
    pub(crate) async fn start_read(&self) -> MutexGuard<'_, Instant> {
        let mut next_read = self.next_read.lock().await;
        tokio::time::sleep_until(*next_read).await;
        *next_read = Instant::now() + READ_INTERVAL;
        next_read
    }
}
