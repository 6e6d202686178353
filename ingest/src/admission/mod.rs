//! Admission control: limits the total size of request bodies in flight.
//!
//! A body is charged from the moment its bytes arrive (after decompression) until its outcome is
//! known. Parsed values are charged too when they may be much larger than the text. Requests over
//! the limit are rejected immediately, never queued: a queue in front of an overloaded server
//! delays responses, and late responses cause retries. A request that could never fit is
//! rejected as too large instead. Large requests leave a part of the limit to small ones, so that
//! they cannot lock out a fleet of devices.
//!
//! A body that is waiting for its sender never causes a rejection. It is evicted instead when
//! another body needs its share of the limit (see `partial_bodies`).

pub mod body;
mod partial_bodies;

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};

use self::partial_bodies::{PartialBodies, Progress};
use crate::error::Error;

/// Reservations grow in multiples of this size, so that a large body does not update the shared
/// counter for every chunk.
const STEP_BYTES: u64 = 64 * 1024;
/// The limit divided by this number is left to requests of up to [`STEP_BYTES`].
const SMALL_REQUEST_DIVISOR: u64 = 32;
/// A request of up to this size is admitted if it is alone in flight, however low the limit is.
const MIN_REQUEST_LIMIT_BYTES: u64 = 1 << 20;

/// Tracks the bytes in flight against a limit. Clones share the same counter.
#[derive(Clone, Debug)]
pub struct AdmissionController {
    state: Arc<AdmissionState>,
}

#[derive(Debug)]
struct AdmissionState {
    /// The reserved bytes, except for those in `partial`.
    in_flight: AtomicU64,
    partial: PartialBodies,
    limit: u64,
}

impl AdmissionController {
    /// Creates a controller that admits up to `limit` bytes at a time.
    pub fn new(limit: u64) -> AdmissionController {
        AdmissionController {
            state: Arc::new(AdmissionState {
                in_flight: AtomicU64::new(0),
                partial: PartialBodies::default(),
                limit,
            }),
        }
    }

    /// Returns the number of bytes currently in flight.
    pub fn in_flight(&self) -> u64 {
        self.active_bytes() + self.state.partial.bytes()
    }

    /// Returns the bytes in flight of the bodies that are not waiting for their senders.
    fn active_bytes(&self) -> u64 {
        self.state.in_flight.load(Relaxed)
    }

    /// Evicts the waiting bodies that do not fit alongside `active_bytes`.
    fn evict_partial_bodies(&self, active_bytes: u64) {
        let available = self.state.limit.saturating_sub(active_bytes);
        self.state.partial.evict_to_fit(available);
    }

    /// Returns whether more than half of the limit is in use. The remainder is not given to bodies
    /// that would only wait for a stalled shard.
    pub(crate) fn is_half_full(&self) -> bool {
        self.active_bytes() > self.state.limit / 2
    }

    /// Admits a body with a declared length of `declared_len` bytes (0 if unknown).
    ///
    /// The declared length is checked but not reserved, so a client that declares a large body and
    /// sends nothing cannot lock out others.
    ///
    /// # Errors
    ///
    /// Returns [`Error::RequestTooLarge`] if the body could never fit, and [`Error::Overloaded`] if
    /// it would not fit alongside those in flight.
    pub fn admit(&self, declared_len: u64) -> Result<AdmissionPermit, Error> {
        self.ensure_can_fit(declared_len)?;
        let in_flight = self.active_bytes();
        if in_flight > 0 && in_flight + declared_len > self.limit_for(declared_len) {
            return Err(self.overloaded_error());
        }
        Ok(self.empty_permit())
    }

    /// Returns an empty permit without checking the limit, for data of unknown size.
    pub fn empty_permit(&self) -> AdmissionPermit {
        AdmissionPermit {
            admission: self.clone(),
            reserved: Cell::new(0),
            progress: None,
            is_waiting: false,
        }
    }

    /// Returns the limit on all bytes in flight that applies to a request of `bytes`.
    fn limit_for(&self, bytes: u64) -> u64 {
        let limit = self.state.limit;
        if bytes <= STEP_BYTES {
            limit
        } else {
            limit - limit / SMALL_REQUEST_DIVISOR
        }
    }

    /// Fails if a request of `bytes` is too large even for an idle node. The maximum allows for
    /// some small requests, so that they do not turn this error into a retryable one.
    fn ensure_can_fit(&self, bytes: u64) -> Result<(), Error> {
        let margin = self.state.limit / SMALL_REQUEST_DIVISOR * 2;
        let limit = (self.state.limit - margin).max(MIN_REQUEST_LIMIT_BYTES);
        if bytes > limit {
            return Err(Error::RequestTooLarge { limit });
        }
        Ok(())
    }

    fn overloaded_error(&self) -> Error {
        Error::Overloaded {
            limit: self.state.limit,
        }
    }
}

/// The bytes reserved for one body. They are released on drop.
#[derive(Debug)]
pub struct AdmissionPermit {
    admission: AdmissionController,
    /// A `Cell` because the parser grows the reservation through a shared reference in its options.
    reserved: Cell<u64>,
    /// The body's key among the partial bodies, once it has waited for its sender.
    progress: Option<Progress>,
    /// Whether the reservation has moved to the partial bodies.
    is_waiting: bool,
}

impl AdmissionPermit {
    /// Grows the reservation to at least `bytes`.
    ///
    /// # Errors
    ///
    /// As for [`admit`](AdmissionController::admit). The reservation is unchanged after an error.
    pub fn reserve(&self, bytes: u64) -> Result<(), Error> {
        let reserved = self.reserved.get();
        if bytes <= reserved {
            return Ok(());
        }
        self.ensure_can_fit(bytes)?;

        let new_reserved = if reserved == 0 || bytes < STEP_BYTES {
            bytes
        } else {
            bytes.next_multiple_of(STEP_BYTES)
        };
        let additional = new_reserved - reserved;
        let before = self
            .admission
            .state
            .in_flight
            .fetch_add(additional, Relaxed);
        let has_others = before > reserved;
        if has_others && before + additional > self.admission.limit_for(bytes) {
            let in_flight = &self.admission.state.in_flight;
            in_flight.fetch_sub(additional, Relaxed);
            return Err(self.admission.overloaded_error());
        }
        self.reserved.set(new_reserved);
        self.admission.evict_partial_bodies(before + additional);
        Ok(())
    }

    /// Polls for more of the body with `poll`. While that is pending, other bodies may evict this
    /// one.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Overloaded`] after an eviction. The caller must then drop its buffer.
    pub fn poll_sender<T>(
        &mut self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<Result<T, Error>> {
        if !self.stop_waiting() {
            return Poll::Ready(Err(self.admission.overloaded_error()));
        }
        let polled = poll(cx);
        if polled.is_pending() && self.reserved.get() > 0 {
            self.start_waiting(cx.waker());
        }
        polled.map(Ok)
    }

    /// Charges the `buffered_bytes` of an incomplete message and awaits `read`, which receives more
    /// of it. Fails only as [`poll_sender`](Self::poll_sender) does.
    pub async fn wait_for_sender<T>(
        &mut self,
        buffered_bytes: usize,
        read: impl Future<Output = T>,
    ) -> Result<T, Error> {
        self.charge((buffered_bytes as u64).saturating_sub(self.reserved.get()));
        let mut read = pin!(read);
        poll_fn(|cx| self.poll_sender(cx, |cx| read.as_mut().poll(cx))).await
    }

    /// Grows the reservation by `bytes` without checking the limit.
    fn charge(&self, bytes: u64) {
        self.admission.state.in_flight.fetch_add(bytes, Relaxed);
        self.reserved.set(self.reserved.get() + bytes);
    }

    fn start_waiting(&mut self, waker: &Waker) {
        let state = &self.admission.state;
        let bytes = self.reserved.take();
        let active_bytes = state.in_flight.fetch_sub(bytes, Relaxed) - bytes;
        self.progress = Some(state.partial.insert(self.progress, bytes, waker.clone()));
        self.is_waiting = true;
        self.admission.evict_partial_bodies(active_bytes);
    }

    /// Takes the reservation back from the partial bodies. Returns `false` if it has been evicted.
    fn stop_waiting(&mut self) -> bool {
        let Some(key) = self.progress.filter(|_| self.is_waiting) else {
            return true;
        };
        let Some(bytes) = self.admission.state.partial.remove(key) else {
            return false;
        };
        self.is_waiting = false;
        self.charge(bytes);
        true
    }

    /// Fails if the reservation could never grow to `bytes`.
    pub(crate) fn ensure_can_fit(&self, bytes: u64) -> Result<(), Error> {
        self.admission.ensure_can_fit(bytes)
    }

    /// Grows the reservation by `bytes`.
    pub(crate) fn reserve_more(&self, bytes: u64) -> Result<(), Error> {
        self.reserve(self.reserved.get().saturating_add(bytes))
    }

    /// Shrinks the reservation to `bytes`. An excess below `STEP_BYTES` is kept because it is not
    /// worth an update of the shared counter.
    pub(crate) fn shrink_to(&self, bytes: u64) {
        if let Some(excess) = self
            .reserved
            .get()
            .checked_sub(bytes)
            .filter(|excess| *excess >= STEP_BYTES)
        {
            self.admission.state.in_flight.fetch_sub(excess, Relaxed);
            self.reserved.set(bytes);
        }
    }

    /// Moves the reservation into a new permit and leaves this one empty.
    pub fn take(&mut self) -> AdmissionPermit {
        AdmissionPermit {
            admission: self.admission.clone(),
            reserved: Cell::new(self.reserved.take()),
            progress: None,
            is_waiting: false,
        }
    }
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        self.stop_waiting();
        self.admission
            .state
            .in_flight
            .fetch_sub(self.reserved.get(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_a_permit_releases_its_bytes() {
        let admission = AdmissionController::new(100);
        let permit = admission.admit(60).unwrap();
        permit.reserve(60).unwrap();
        assert_eq!(admission.in_flight(), 60);
        assert!(matches!(
            admission.admit(41),
            Err(Error::Overloaded { limit: 100 })
        ));
        let other = admission.admit(40).unwrap();
        other.reserve(40).unwrap();
        drop(permit);
        assert_eq!(admission.in_flight(), 40);
        drop(other);
        assert_eq!(admission.in_flight(), 0);
    }

    #[test]
    fn permit_can_grow_shrink_and_be_transferred() {
        let admission = AdmissionController::new(10 * STEP_BYTES);
        let mut permit = admission.admit(0).unwrap();
        permit.reserve(100).unwrap();
        permit.reserve_more(2 * STEP_BYTES).unwrap();
        assert_eq!(admission.in_flight(), 3 * STEP_BYTES);
        permit.shrink_to(3 * STEP_BYTES - 1);
        assert_eq!(admission.in_flight(), 3 * STEP_BYTES);
        permit.shrink_to(100);
        assert_eq!(admission.in_flight(), 100);
        let other = permit.take();
        drop(permit);
        assert_eq!(admission.in_flight(), 100);
        drop(other);
        assert_eq!(admission.in_flight(), 0);
    }

    #[test]
    fn declared_length_reserves_nothing() {
        let admission = AdmissionController::new(100);
        let silent = admission.admit(100).unwrap();
        let sending = admission.admit(100).unwrap();
        sending.reserve(100).unwrap();
        drop(silent);
        assert_eq!(admission.in_flight(), 100);
    }

    #[test]
    fn body_growing_past_the_limit_is_rejected_and_fully_released() {
        let admission = AdmissionController::new(3 * STEP_BYTES);
        let permit = admission.admit(0).unwrap();
        permit.reserve(2 * STEP_BYTES).unwrap();
        let other = admission.admit(0).unwrap();
        other.reserve(10).unwrap();
        assert!(other.reserve(2 * STEP_BYTES).is_err());
        drop(other);
        assert_eq!(admission.in_flight(), 2 * STEP_BYTES);
    }

    #[test]
    fn request_that_can_never_fit_is_too_large_even_if_alone() {
        const MAX: u64 = 30 << 20;
        let admission = AdmissionController::new(32 << 20);
        let is_too_large = |error| matches!(error, Error::RequestTooLarge { limit: MAX });
        assert!(is_too_large(admission.admit(MAX + 1).unwrap_err()));

        let permit = admission.admit(MAX).unwrap();
        permit.reserve(MAX).unwrap();
        assert!(is_too_large(permit.reserve_more(1).unwrap_err()));
        assert_eq!(admission.in_flight(), MAX);
    }

    #[test]
    fn large_requests_leave_room_for_small_ones() {
        let admission = AdmissionController::new(32 << 20);
        let [first, second, small] = [(); 3].map(|()| admission.empty_permit());
        first.reserve(30 << 20).unwrap();
        second.reserve(1 << 20).unwrap();
        assert!(second.reserve_more(1).is_err());
        assert!(small.reserve(STEP_BYTES).is_ok());
    }

    #[test]
    fn moderate_body_is_admitted_alone_under_any_limit() {
        let admission = AdmissionController::new(10);
        let permit = admission.admit(1_000).unwrap();
        permit.reserve(1_000).unwrap();
        assert!(admission.admit(0).is_err());
    }
}
