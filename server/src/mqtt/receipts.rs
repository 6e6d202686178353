//! The QoS 2 messages that are stored but not yet released (MQTT 5, section 4.3.3).
//!
//! They are kept for the whole node, because a client resends such a message on its next
//! connection. That client may have released it on another node and reused the packet id, so a
//! receipt matches only the same content. Forgetting a receipt can cause a duplicate, never a loss.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroU16;

use parking_lot::Mutex;

use super::codec::{Publish, QoS};

/// Number of receipts at which the current generation replaces the previous one.
const GENERATION_SIZE: usize = 100_000;

/// The hash of a client id, and a packet id.
type Key = (u64, NonZeroU16);

struct Receipt {
    connection_id: u64,
    content_hash: u64,
}

/// The receipts of all clients.
#[derive(Default)]
pub(super) struct Receipts {
    hasher: RandomState,
    /// The current generation and the previous one.
    generations: Mutex<[HashMap<Key, Receipt>; 2]>,
}

impl Receipts {
    /// Records that `message` is stored, if it has QoS 2.
    pub(super) fn insert(&self, client_id: &str, connection_id: u64, message: &Publish) {
        let Some((key, content_hash)) = self.identify(client_id, message) else {
            return;
        };
        let [current, previous] = &mut *self.generations.lock();
        if current.len() >= GENERATION_SIZE {
            *previous = std::mem::take(current);
        }
        let receipt = Receipt {
            connection_id,
            content_hash,
        };
        current.insert(key, receipt);
    }

    /// Returns whether `message` repeats one that is stored.
    pub(super) fn contains(&self, client_id: &str, connection_id: u64, message: &Publish) -> bool {
        let Some((key, content_hash)) = self.identify(client_id, message) else {
            return false;
        };
        let generations = self.generations.lock();
        let receipt = generations.iter().find_map(|receipts| receipts.get(&key));
        receipt.is_some_and(|receipt| {
            receipt.content_hash == content_hash
                && (message.dup || receipt.connection_id == connection_id)
        })
    }

    /// Forgets a message after its PUBREL.
    pub(super) fn release(&self, client_id: &str, packet_id: NonZeroU16) {
        let key = (self.hasher.hash_one(client_id), packet_id);
        for receipts in self.generations.lock().iter_mut() {
            receipts.remove(&key);
        }
    }

    fn identify(&self, client_id: &str, message: &Publish) -> Option<(Key, u64)> {
        let packet_id = message
            .packet_id
            .filter(|_| message.qos == QoS::ExactlyOnce)?;
        let topic: &str = &message.topic;
        let content_hash = self.hasher.hash_one((topic, &message.payload));
        Some(((self.hasher.hash_one(client_id), packet_id), content_hash))
    }
}
