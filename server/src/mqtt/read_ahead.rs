//! Bookkeeping for the input that a connection reads while its earlier messages are being stored.
//!
//! A client closes a connection whose PINGREQ stays unanswered, and that packet queues behind its
//! backlog. The packets stay encoded and in order in the input buffer, and only their fixed headers are
//! scanned. When the buffer is full, TCP carries the backpressure. A PINGREQ is then out of reach, so
//! the connection sends PINGRESP at intervals instead.
//!
//! A sender of QoS 0 may have closed its socket with a backlog in it, which any packet from us would
//! discard. The buffer is therefore larger than that of a socket, and reaches the end of such a stream.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::codec::Codec;

/// The first byte of a PINGREQ packet.
const PINGREQ: u8 = 0xc0;
/// The bits of the first byte that hold the type of a packet, those of PUBLISH, and its QoS.
const TYPE_BITS: u8 = 0xf0;
const PUBLISH: u8 = 0x30;
const QOS_BITS: u8 = 0x06;
/// Input up to this size needs no share of the budget.
const FREE_BYTES: usize = 4 << 10;
/// Maximum input of one connection. Linux lets a send buffer grow to half of it.
const MAX_BYTES: usize = 8 << 20;
/// Total size of the shares of all connections.
const MAX_TOTAL_BYTES: usize = 32 << 20;

/// The memory for the read-ahead of all connections.
#[derive(Clone)]
pub(super) struct ReadAheadBudget(Arc<Semaphore>);

impl ReadAheadBudget {
    pub(super) fn new() -> ReadAheadBudget {
        ReadAheadBudget(Arc::new(Semaphore::new(MAX_TOTAL_BYTES)))
    }
}

/// The read-ahead of one connection.
pub(super) struct ReadAhead {
    budget: ReadAheadBudget,
    share: Option<OwnedSemaphorePermit>,
    /// Length of the complete packets at the start of the input whose pings have been counted.
    scanned_bytes: usize,
    /// Whether one of the scanned messages has required an acknowledgement.
    expects_acks: bool,
    next_pong: Option<Instant>,
}

impl ReadAhead {
    pub(super) fn new(budget: ReadAheadBudget) -> ReadAhead {
        ReadAhead {
            budget,
            share: None,
            scanned_bytes: 0,
            expects_acks: false,
            next_pong: None,
        }
    }

    /// Returns the number of bytes, up to `wanted`, that may be added to `buffered` bytes of input.
    pub(super) fn reserve(&mut self, buffered: usize, wanted: usize) -> usize {
        let held = self.share.as_ref().map_or(0, |share| share.num_permits());
        if buffered < FREE_BYTES + held {
            return wanted.min(FREE_BYTES + held - buffered);
        }
        if buffered + wanted > MAX_BYTES {
            return 0;
        }

        let missing = (buffered + wanted - FREE_BYTES - held) as u32;
        let Ok(mut share) = self.budget.0.clone().try_acquire_many_owned(missing) else {
            return 0;
        };
        if let Some(earlier) = self.share.take() {
            share.merge(earlier);
        }
        self.share = Some(share);
        wanted
    }

    /// Releases the connection's share of the budget, and returns whether it had one.
    pub(super) fn release(&mut self) -> bool {
        self.share.take().is_some()
    }

    /// Returns the number of PINGREQ packets in `input` that no earlier call has counted.
    pub(super) fn count_new_pings(&mut self, codec: &Codec, input: &[u8]) -> usize {
        let mut pings = 0;
        // An invalid header is reported when it is decoded, after the packets that precede it.
        while let Ok(Some(size)) = codec.packet_size(&input[self.scanned_bytes..])
            && self.scanned_bytes + size <= input.len()
        {
            let first = input[self.scanned_bytes];
            pings += usize::from(first == PINGREQ);
            self.expects_acks |= first & TYPE_BITS == PUBLISH && first & QOS_BITS != 0;
            self.scanned_bytes += size;
        }
        pings
    }

    /// Records that a packet of `bytes` has left the input. Returns whether it had been scanned.
    pub(super) fn consume(&mut self, bytes: usize) -> bool {
        let was_scanned = self.scanned_bytes > 0;
        self.scanned_bytes = self.scanned_bytes.saturating_sub(bytes);
        was_scanned
    }

    /// Returns whether a client whose `buffered` bytes cannot grow by `wanted` is probably still
    /// there, and so needs a PINGRESP that it has not been seen to request.
    pub(super) fn should_pong(&self, buffered: usize, wanted: usize) -> bool {
        self.expects_acks || buffered + wanted > MAX_BYTES
    }

    /// Waits until a connection whose input is full should send a PINGRESP. Cancel safe: the
    /// `interval` continues across calls, unless the input has had room for all of one.
    pub(super) async fn wait_for_pong(&mut self, interval: Duration) {
        let now = Instant::now();
        let pending = self.next_pong.filter(|due| now < *due + interval);
        let due = pending.unwrap_or(now + interval);
        self.next_pong = Some(due);

        tokio::time::sleep_until(due).await;
        self.next_pong = Some(Instant::now() + interval);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size to which the input of a connection can grow.
    fn fill(read_ahead: &mut ReadAhead) -> usize {
        let mut buffered = 0;
        while let room @ 1.. = read_ahead.reserve(buffered, FREE_BYTES) {
            buffered += room;
        }
        buffered
    }

    #[test]
    fn input_is_limited_for_each_connection_and_in_total() {
        let budget = ReadAheadBudget::new();
        let mut connections: Vec<_> = (0..100).map(|_| ReadAhead::new(budget.clone())).collect();

        let sizes: Vec<usize> = connections.iter_mut().map(fill).collect();
        assert_eq!((sizes[0], sizes[99]), (MAX_BYTES, FREE_BYTES));
        let total: usize = sizes.iter().sum();
        assert_eq!(total, MAX_TOTAL_BYTES + 100 * FREE_BYTES);

        assert!(connections[0].release());
        assert_eq!(fill(&mut connections[99]), MAX_BYTES);
    }
}
