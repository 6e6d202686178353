//! Admission control: limits the total size of request bodies in flight.
//!
//! A body is charged from the moment its bytes arrive (after decompression) until its outcome is
//! known. Parsed values are charged too when they may be much larger than the text. Requests over
//! the limit are rejected immediately, never queued: a queue in front of an overloaded server
//! delays responses, and late responses cause retries. A body that is alone in flight is always
//! admitted, up to the body size limit.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::error::Error;

/// Reservations grow in multiples of this size, so that a large body does not update the shared
/// counter for every chunk.
const STEP_BYTES: u64 = 64 * 1024;

/// Tracks the bytes in flight against a limit. Clones share the same counter.
#[derive(Clone, Debug)]
pub struct AdmissionController {
    state: Arc<AdmissionState>,
}

#[derive(Debug)]
struct AdmissionState {
    in_flight: AtomicU64,
    limit: u64,
}

impl AdmissionController {
    /// Creates a controller that admits up to `limit` bytes at a time.
    pub fn new(limit: u64) -> AdmissionController {
        AdmissionController {
            state: Arc::new(AdmissionState {
                in_flight: AtomicU64::new(0),
                limit,
            }),
        }
    }

    /// Returns the number of bytes currently in flight.
    pub fn in_flight(&self) -> u64 {
        self.state.in_flight.load(Relaxed)
    }

    /// Returns whether more than half of the limit is in use. The remainder is not given to bodies
    /// that would only wait for a stalled shard.
    pub(crate) fn is_half_full(&self) -> bool {
        self.in_flight() > self.state.limit / 2
    }

    /// Admits a body with a declared length of `declared_len` bytes (0 if unknown).
    ///
    /// The declared length is checked but not reserved, so a client that declares a large body and
    /// sends nothing cannot lock out others.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Overloaded`] if the body would not fit alongside those in flight.
    pub fn admit(&self, declared_len: u64) -> Result<AdmissionPermit, Error> {
        let in_flight = self.in_flight();
        if in_flight > 0 && in_flight.saturating_add(declared_len) > self.state.limit {
            return Err(self.overloaded_error());
        }
        Ok(self.empty_permit())
    }

    /// Returns an empty permit without checking the limit, for data of unknown size.
    pub fn empty_permit(&self) -> AdmissionPermit {
        AdmissionPermit {
            admission: self.clone(),
            reserved: Cell::new(0),
        }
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
}

impl AdmissionPermit {
    /// Grows the reservation to at least `bytes`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Overloaded`] if the limit is exceeded while other bodies are in flight. The
    /// bytes remain reserved until the permit is dropped.
    pub fn reserve(&self, bytes: u64) -> Result<(), Error> {
        let reserved = self.reserved.get();
        if bytes <= reserved {
            return Ok(());
        }
        let new_reserved = if reserved == 0 {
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
        self.reserved.set(new_reserved);
        let others = (before + additional).saturating_sub(new_reserved);
        if others > 0 && before + additional > self.admission.state.limit {
            return Err(self.admission.overloaded_error());
        }
        Ok(())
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
        }
    }
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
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
    fn single_body_is_admitted_regardless_of_size() {
        let admission = AdmissionController::new(10);
        let permit = admission.admit(1_000).unwrap();
        permit.reserve(1_000).unwrap();
        assert!(admission.admit(0).is_err());
    }
}
