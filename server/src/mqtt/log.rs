//! Log lines about rejected messages and logins. Most devices cannot show why they were rejected.
//!
//! A log outlives `ERASE`. A line therefore has no client id, no topic and no error text, any of
//! which can name a device.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use model::log_limiter::LogLimiter;

use super::codec::Reason;

const LOG_WINDOW: Duration = Duration::from_secs(10);

static MESSAGE_LIMITER: LogLimiter = LogLimiter::new(LOG_WINDOW);
/// Logins have their own limiter, so that strangers cannot suppress the lines about messages.
static LOGIN_LIMITER: LogLimiter = LogLimiter::new(LOG_WINDOW);

/// Logs that a message or packet was not stored completely.
pub(super) fn rejected_message(reason: Reason) {
    if let Some(suppressed) = MESSAGE_LIMITER.try_acquire(Instant::now()) {
        tracing::warn!(
            reason = describe(reason),
            suppressed = NonZeroU64::new(suppressed),
            "MQTT message rejected"
        );
    }
}

/// Logs that a message was stored, but probably needs another mapping. The `reason` must quote no
/// value.
pub(super) fn stored_with_warning(database: &str, reason: Option<&str>) {
    if let Some(suppressed) = MESSAGE_LIMITER.try_acquire(Instant::now()) {
        tracing::warn!(
            database,
            reason,
            suppressed = NonZeroU64::new(suppressed),
            "MQTT message stored with a warning; see system.rejected_lines"
        );
    }
}

/// Logs that a client could not log in.
pub(super) fn rejected_login(peer: SocketAddr, reason: Reason) {
    if let Some(suppressed) = LOGIN_LIMITER.try_acquire(Instant::now()) {
        tracing::warn!(
            %peer,
            reason = describe(reason),
            suppressed = NonZeroU64::new(suppressed),
            "MQTT connection rejected"
        );
    }
}

fn describe(reason: Reason) -> &'static str {
    match reason {
        Reason::Unspecified => "invalid request",
        Reason::MalformedPacket => "malformed packet",
        Reason::ProtocolError => "protocol error",
        Reason::UnsupportedVersion => "unsupported version of MQTT",
        Reason::InvalidClientId => "invalid client id",
        Reason::BadCredentials => "authentication failed: the password is no valid token",
        Reason::NotAuthorized => "not authorized: the token does not permit it",
        Reason::ServerBusy => "the node is busy, or a shard is unavailable",
        Reason::ShuttingDown => "the node is shutting down",
        Reason::Timeout => "timeout",
        Reason::InvalidTopicFilter => "invalid topic filter",
        Reason::InvalidTopic => "unknown topic; see system.rejected_lines",
        Reason::PacketTooLarge => "packet too large (setting mqtt_max_packet_bytes)",
        Reason::QuotaExceeded => "quota exceeded",
        Reason::InvalidPayload => "invalid payload; see system.rejected_lines",
        Reason::SharedSubscription => "shared subscriptions are not supported",
    }
}
