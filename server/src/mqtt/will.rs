//! Wills: the messages that are stored for clients whose connection breaks (MQTT 5, section 3.1.2.5).
//!
//! A broken connection may be detected long after its client has reconnected, possibly to another
//! node. A will is therefore stored with the time of its connection's last activity. It supersedes
//! the messages of that connection and no later ones, without any registry of sessions.

use std::time::Duration;

use model::Timestamp;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use super::codec::{MqttError, Publish, Reason, Will};
use super::store::{MessageWriter, Outcome};

/// Total size of the topics and payloads of the wills that a node holds.
const MAX_TOTAL_BYTES: usize = 32 << 20;
/// Time for which a failed write is retried, for example during an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The memory for the wills of all connections.
pub(super) struct WillBudget {
    bytes: Semaphore,
}

/// The will of an open connection, and its share of the budget.
pub(super) struct PendingWill<'a> {
    will: Will,
    /// The time that replaces that of the connection's last activity.
    pub(super) pinned_time: Option<Timestamp>,
    _permit: SemaphorePermit<'a>,
}

impl WillBudget {
    pub(super) fn new() -> WillBudget {
        WillBudget {
            bytes: Semaphore::new(MAX_TOTAL_BYTES),
        }
    }

    /// Reserves memory for `will`, or returns the error that refuses its connection.
    pub(super) fn admit(
        &self,
        will: Will,
        max_packet_bytes: usize,
    ) -> Result<PendingWill<'_>, MqttError> {
        let bytes = will.topic.len() + will.payload.len();
        if bytes > max_packet_bytes {
            let message = format!(
                "will too large: it has {bytes} bytes, and the limit is {max_packet_bytes} \
                 (settings mqtt_max_packet_bytes and max_body_bytes); use a smaller will"
            );
            return Err(MqttError::new(Reason::PacketTooLarge, message));
        }

        // The limit on a CONNECT packet keeps the size within 32 bits.
        let Ok(_permit) = self.bytes.try_acquire_many(bytes as u32) else {
            let message = format!(
                "too many wills: a node holds up to {MAX_TOTAL_BYTES} bytes of them; use smaller \
                 wills or retry later"
            );
            return Err(MqttError::new(Reason::ServerBusy, message));
        };
        Ok(PendingWill {
            will,
            pinned_time: None,
            _permit,
        })
    }
}

impl PendingWill<'_> {
    /// Keeps the will at `time`, for a closed connection whose backlog waits for its quota. The
    /// client may reconnect before that is stored, and the will must precede its new messages.
    pub(super) fn pin_at(&mut self, time: Timestamp) {
        self.pinned_time.get_or_insert(time);
    }

    /// Makes the will follow `messages`, if one of them has its topic.
    pub(super) fn follow(&mut self, messages: &[Publish]) {
        let has_topic = |message: &Publish| *message.topic == *self.will.topic;
        self.pinned_time.take_if(|_| messages.iter().any(has_topic));
    }

    /// Writes the will. No client would send it again, so a failed write is retried here, which the
    /// fixed time of `writer` makes idempotent.
    pub(super) async fn store(self, writer: &MessageWriter<'_>) {
        let Will { topic, payload } = &self.will;
        let options = writer.options;
        let deadline = Instant::now() + RETRY_TIMEOUT;
        options.metrics.messages.inc();

        loop {
            let outcomes = writer
                .write_topic(topic, vec![payload.clone()], false)
                .await;
            let outcome = &outcomes[0];
            let can_retry =
                Instant::now() < deadline && options.ingest.ensure_not_draining().is_ok();
            if !(can_retry && matches!(outcome, Outcome::Failed(_))) {
                return writer.record_outcome(outcome);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wills_are_limited_one_by_one_and_in_total() {
        let budget = WillBudget::new();
        let admit = |bytes: usize| {
            let will = Will {
                topic: String::new(),
                payload: vec![0; bytes].into(),
            };
            budget
                .admit(will, MAX_TOTAL_BYTES)
                .map_err(|error| error.reason)
        };

        assert_eq!(
            admit(MAX_TOTAL_BYTES + 1).err(),
            Some(Reason::PacketTooLarge)
        );
        let first = admit(MAX_TOTAL_BYTES).unwrap();
        assert_eq!(admit(1).err(), Some(Reason::ServerBusy));
        drop(first);
        assert!(admit(1).is_ok());
    }
}
