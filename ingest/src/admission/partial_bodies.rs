//! The incomplete bodies that are waiting for their senders, in the order of their eviction.
//!
//! These bodies use only the part of the admission limit that no other body needs. The one that has
//! gone longest without progress is evicted first, so a slow sender cannot block other clients.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::Waker;

use parking_lot::Mutex;

/// Total size up to which no body is evicted. Under overload, small bodies that arrive in several
/// packets thus still complete.
const PROTECTED_BYTES: u64 = 4 << 20;
/// Growth that counts as progress. A trickle of bytes does not postpone an eviction.
const PROGRESS_BYTES: u64 = 64 << 10;

/// The waiting bodies of one admission controller.
#[derive(Debug, Default)]
pub(crate) struct PartialBodies {
    /// Total size of `waiting`. It changes only under that lock.
    bytes: AtomicU64,
    next_sequence: AtomicU64,
    /// The bodies by the sequence number of their latest progress.
    waiting: Mutex<BTreeMap<u64, WaitingBody>>,
}

#[derive(Debug)]
struct WaitingBody {
    bytes: u64,
    waker: Waker,
}

/// The latest progress of a body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    sequence: u64,
    /// Size of the body at that time.
    bytes: u64,
}

impl PartialBodies {
    /// Returns the total size of the waiting bodies.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Adds a body of `bytes` and returns its key. `previous` is its key from an earlier wait.
    /// `waker` is woken if the body is evicted.
    pub(crate) fn insert(&self, previous: Option<Progress>, bytes: u64, waker: Waker) -> Progress {
        let progress = previous
            .filter(|previous| bytes < previous.bytes + PROGRESS_BYTES)
            .unwrap_or_else(|| Progress {
                sequence: self.next_sequence.fetch_add(1, Relaxed),
                bytes,
            });

        let mut waiting = self.waiting.lock();
        waiting.insert(progress.sequence, WaitingBody { bytes, waker });
        self.bytes.fetch_add(bytes, Relaxed);
        progress
    }

    /// Removes a body and returns its size, or `None` if it has been evicted.
    pub(crate) fn remove(&self, key: Progress) -> Option<u64> {
        let mut waiting = self.waiting.lock();
        let body = waiting.remove(&key.sequence)?;
        self.bytes.fetch_sub(body.bytes, Relaxed);
        Some(body.bytes)
    }

    /// Evicts bodies until the others fit into `available` bytes.
    pub(crate) fn evict_to_fit(&self, available: u64) {
        let available = available.max(PROTECTED_BYTES);
        if self.bytes() <= available {
            return;
        }

        let mut waiting = self.waiting.lock();
        while self.bytes() > available
            && let Some((_, body)) = waiting.pop_first()
        {
            self.bytes.fetch_sub(body.bytes, Relaxed);
            body.waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll};

    use super::*;
    use crate::admission::{AdmissionController, AdmissionPermit};

    const MIB: u64 = 1 << 20;

    /// Receives the bytes up to a total of `bytes`, and then waits for the sender. Returns `false`
    /// if the body has been evicted.
    fn receive(permit: &mut AdmissionPermit, bytes: u64) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        let resumed = permit.poll_sender(&mut cx, |_| Poll::Ready(()));
        matches!(resumed, Poll::Ready(Ok(())))
            && permit.reserve(bytes).is_ok()
            && permit
                .poll_sender(&mut cx, |_| Poll::<()>::Pending)
                .is_pending()
    }

    #[test]
    fn body_without_progress_is_evicted_when_its_bytes_are_needed() {
        let admission = AdmissionController::new(30 * MIB);
        let mut steady = admission.empty_permit();
        let mut trickling = admission.empty_permit();
        assert!(receive(&mut steady, 9 * MIB));
        assert!(receive(&mut trickling, 15 * MIB - 1));
        assert!(receive(&mut steady, 10 * MIB));
        assert!(receive(&mut trickling, 15 * MIB));

        let complete = admission.admit(25 * MIB).unwrap();
        assert_eq!(admission.in_flight(), 25 * MIB);
        complete.reserve(10 * MIB).unwrap();
        assert_eq!(admission.in_flight(), 20 * MIB);
        assert!(!receive(&mut trickling, 16 * MIB));
        assert!(receive(&mut steady, 11 * MIB));

        drop((steady, trickling, complete));
        assert_eq!(admission.in_flight(), 0);
    }

    #[test]
    fn small_partial_bodies_neither_block_others_nor_are_evicted() {
        let admission = AdmissionController::new(MIB);
        let mut partial = admission.empty_permit();
        assert!(receive(&mut partial, MIB));
        admission.admit(MIB).unwrap().reserve(MIB).unwrap();
        assert!(receive(&mut partial, MIB));
    }
}
