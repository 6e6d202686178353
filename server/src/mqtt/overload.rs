//! Waiting out an overload or a quota, for as long as it lasts. HTTP responds with 503 or 429
//! instead, but MQTT can request a retry only by closing the connection. The port keeps no sessions, so
//! a conforming client then discards its unacknowledged messages.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use ingest::admission::AdmissionPermit;
use ingest::{Error, Ingest};
use tokio::time::timeout;

use super::codec::{MqttError, Reason};
use crate::auth::quota::{DeviceQuota, QuotaError};

const DELAYS: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(5))
    .with_max_delay(Duration::from_millis(500))
    .without_max_times();
/// Time for which a login waits for the quota of its device. A refused login loses no message.
const MAX_LOGIN_WAIT: Duration = Duration::from_secs(5);

/// The exponential backoff of one body.
#[derive(Default)]
pub(super) struct Backoff {
    /// The remaining delays, once it has waited.
    delays: Option<ExponentialBackoff>,
}

impl Backoff {
    /// Waits before the next attempt, or returns `error` if there should be none.
    pub(super) async fn wait(&mut self, ingest: &Ingest, error: Error) -> Result<(), Error> {
        // Bodies that wait for a shard without a leader would starve the other shards.
        let is_stalled = matches!(error, Error::ShardStalled { .. });
        if !error.is_overload() || is_stalled {
            return Err(error);
        }
        let delays = self.delays.get_or_insert_with(|| {
            ingest.metrics().record_overload();
            DELAYS.build()
        });
        tokio::time::sleep(delays.next().expect("the backoff has no attempt limit")).await;
        Ok(())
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

/// Counts a message of `bytes` against `quota`, if that has room for it.
pub(super) fn try_charge(quota: &DeviceQuota, bytes: usize) -> Result<(), QuotaError> {
    quota.admit()?;
    quota.charge(bytes)
}

/// Waits until `quota` has room for a message of `bytes`, and counts it.
pub(super) async fn charge(quota: &DeviceQuota, bytes: usize) {
    let _turn = quota.wait_for_turn().await;
    while let Err(error) = try_charge(quota, bytes) {
        tokio::time::sleep(error.retry_after).await;
    }
}

/// Counts a login with a will of `bytes` against `quota`, unless it would wait too long.
pub(super) async fn charge_login(quota: &DeviceQuota, bytes: usize) -> Result<(), QuotaError> {
    match try_charge(quota, bytes) {
        Err(error) if error.retry_after < MAX_LOGIN_WAIT => {
            let charged = timeout(MAX_LOGIN_WAIT, charge(quota, bytes)).await;
            charged.map_err(|_| error)
        }
        result => result,
    }
}

impl From<QuotaError> for MqttError {
    fn from(error: QuotaError) -> MqttError {
        MqttError::new(Reason::QuotaExceeded, error.to_string())
    }
}
