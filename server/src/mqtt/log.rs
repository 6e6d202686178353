//! Log lines about rejected messages and logins. Most devices cannot show why they were rejected.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use model::log_limiter::LogLimiter;
use model::text::truncate;

use super::codec::MqttError;

/// Maximum number of bytes of a topic or client id that are quoted.
pub(super) const MAX_QUOTED_BYTES: usize = 200;
const LOG_WINDOW: Duration = Duration::from_secs(10);

static MESSAGE_LIMITER: LogLimiter = LogLimiter::new(LOG_WINDOW);
/// Logins have their own limiter, so that strangers cannot suppress the lines about messages.
static LOGIN_LIMITER: LogLimiter = LogLimiter::new(LOG_WINDOW);

/// Logs that a message or packet was not stored completely.
pub(super) fn rejected_message(client_id: &str, topic: &str, error: &MqttError) {
    if let Some(suppressed) = MESSAGE_LIMITER.try_acquire(Instant::now()) {
        tracing::warn!(
            client = truncate(client_id, MAX_QUOTED_BYTES),
            topic = truncate(topic, MAX_QUOTED_BYTES),
            reason = error.reason_string(),
            suppressed = NonZeroU64::new(suppressed),
            "MQTT message rejected"
        );
    }
}

/// Logs that a message was stored, but probably needs another mapping.
pub(super) fn stored_with_warning(client_id: &str, topic: &str, reason: &str) {
    if let Some(suppressed) = MESSAGE_LIMITER.try_acquire(Instant::now()) {
        tracing::warn!(
            client = truncate(client_id, MAX_QUOTED_BYTES),
            topic = truncate(topic, MAX_QUOTED_BYTES),
            reason,
            suppressed = NonZeroU64::new(suppressed),
            "MQTT message stored with a warning"
        );
    }
}

/// Logs that a client could not log in.
pub(super) fn rejected_login(peer: SocketAddr, error: &MqttError) {
    if let Some(suppressed) = LOGIN_LIMITER.try_acquire(Instant::now()) {
        tracing::warn!(
            %peer,
            reason = error.reason_string(),
            suppressed = NonZeroU64::new(suppressed),
            "MQTT connection rejected"
        );
    }
}
