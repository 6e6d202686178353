//! Waiting out an overload. HTTP responds with 503 instead, but MQTT has no way to ask for a retry
//! other than closing the connection, and a reconnecting fleet would add to the load.

use std::time::Duration;

use ingest::admission::AdmissionPermit;
use ingest::{Error, Ingest};
use tokio::time::Instant;

use super::codec::{MqttError, Reason};
use crate::auth::quota::{DeviceQuota, QuotaError};

const MIN_DELAY: Duration = Duration::from_millis(5);
const MAX_DELAY: Duration = Duration::from_millis(500);
/// Total delay after which the connection is closed. Its client may have left in the meantime.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// Time for which the messages that arrive together wait for the quota of their device.
pub(super) const MAX_QUOTA_WAIT: Duration = Duration::from_secs(2);

/// The exponential backoff of one body.
#[derive(Default)]
pub(super) struct Backoff {
    waited: Duration,
}

impl Backoff {
    /// Waits before the next attempt, or returns `error` if there should be none.
    pub(super) async fn wait(&mut self, ingest: &Ingest, error: Error) -> Result<(), Error> {
        // Bodies that wait for a shard without a leader would starve the other shards.
        let is_stalled = matches!(error, Error::ShardStalled { .. });
        if !error.is_overload() || is_stalled || self.waited >= MAX_WAIT {
            return Err(error);
        }
        if self.waited.is_zero() {
            ingest.metrics().record_overload();
        }
        let delay = self.waited.clamp(MIN_DELAY, MAX_DELAY);
        self.waited += delay;
        tokio::time::sleep(delay).await;
        ingest.ensure_not_draining()
    }

    /// Waits until `bytes` are admitted, and reserves them.
    pub(super) async fn admit(
        &mut self,
        ingest: &Ingest,
        bytes: usize,
    ) -> Result<AdmissionPermit, Error> {
        let reserve = |permit: AdmissionPermit| permit.reserve(bytes as u64).map(|()| permit);
        loop {
            let error = match ingest.admission().admit(bytes as u64).and_then(reserve) {
                Ok(permit) => return Ok(permit),
                Err(error) => error,
            };
            self.wait(ingest, error).await?;
        }
    }
}

/// Converts a failure after which the client should reconnect and send its messages again.
pub(super) fn retryable_error(error: &Error) -> MqttError {
    let reason = match error {
        Error::ShuttingDown => Reason::ShuttingDown,
        _ if error.is_overload() => Reason::ServerBusy,
        _ => Reason::Unspecified,
    };
    MqttError::new(reason, error.to_string())
}

/// Counts a message of `bytes` against `quota`, and waits for it if that ends before `deadline`.
pub(super) async fn wait_for_quota(
    quota: &DeviceQuota,
    bytes: usize,
    deadline: Instant,
) -> Result<(), QuotaError> {
    while let Err(error) = quota.admit() {
        let retry_at = Instant::now() + error.retry_after;
        if retry_at > deadline {
            return Err(error);
        }
        tokio::time::sleep_until(retry_at).await;
    }
    quota.charge(bytes)
}

impl From<QuotaError> for MqttError {
    fn from(error: QuotaError) -> MqttError {
        MqttError::new(Reason::QuotaExceeded, error.to_string())
    }
}
