//! Delivers the changes of one alert to its target, in order and at least once.

use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use cluster::{DeliveryProgress, StatementStart};
use model::Timestamp;
use model::time::SECOND;
use parking_lot::Mutex;
use query::alerts::{Alert, FiringInstances, Instance};
use tokio::sync::watch;
use tokio::time::Instant;

use super::message::Notification;
use super::targets::Targets;

/// Interval at which Alertmanager receives the firing alerts again.
const RESEND_INTERVAL: Duration = Duration::from_secs(30);
/// Time for which the query must have failed before the target is told. An election takes less.
const FAILURE_GRACE_NS: i64 = 60 * SECOND;
const RETRY_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_secs(1))
    .with_max_delay(Duration::from_secs(10))
    .without_max_times();

/// The outcome of the evaluations so far.
#[derive(Clone, Default)]
pub(super) struct Status {
    /// The history gets no further rows up to this time.
    pub written_until: Timestamp,
    /// The instances that fired when the history was last readable.
    pub firing: Option<Arc<FiringInstances>>,
    /// The start of the run that has returned `firing`.
    pub start: StatementStart,
    pub failure: Option<Failure>,
}

/// A series of failed evaluations.
#[derive(Clone)]
pub(super) struct Failure {
    pub since: Timestamp,
    pub reason: String,
}

/// The sender of one alert's notifications.
pub(super) struct Notifier {
    alert: Alert,
    targets: Arc<Targets>,
    target: String,
    /// The scheduler records this in the metadata.
    progress: Arc<Mutex<DeliveryProgress>>,
    /// The number of firing instances that the target last received.
    sent_total: usize,
    next_resend: Instant,
}

impl Notifier {
    pub(super) fn new(
        alert: Alert,
        targets: Arc<Targets>,
        target: String,
        progress: Arc<Mutex<DeliveryProgress>>,
    ) -> Notifier {
        Notifier {
            alert,
            targets,
            target,
            progress,
            sent_total: 0,
            next_resend: Instant::now(),
        }
    }

    /// Delivers after each evaluation and whenever a resend is due, until the task is aborted.
    pub(super) async fn run(mut self, mut statuses: watch::Receiver<Status>) {
        let _ = statuses.changed().await;
        let mut delays = RETRY_BACKOFF.build();
        loop {
            let status = statuses.borrow_and_update().clone();
            // Alertmanager must keep its alerts even while the history cannot be read.
            let changes = self.send_changes(status.written_until).await;
            let result = changes.and(self.send_status(&status).await);

            let error = result.err().map(|reason| {
                format!(
                    "could not notify '{}': {reason:.300}; retrying",
                    self.target
                )
            });
            let previous = std::mem::replace(
                &mut self.progress.lock().error,
                error.as_deref().map(Arc::from),
            );
            let Some(error) = error else {
                delays = RETRY_BACKOFF.build();
                if let Ok(Err(_)) =
                    tokio::time::timeout_at(self.next_resend, statuses.changed()).await
                {
                    return;
                }
                continue;
            };

            if previous.is_none() {
                let listed = &self.alert.listed;
                tracing::warn!(database = %listed.database, alert = %listed.task.name, %error, "notification failed");
            }
            tokio::time::sleep(delays.next().unwrap_or_default()).await;
        }
    }

    /// Sends the changes in the history up to `until`, those of one run at a time.
    async fn send_changes(&self, until: Timestamp) -> Result<(), String> {
        loop {
            let after = self.progress.lock().delivered_until;
            if after >= until {
                return Ok(());
            }

            let start = self.alert.start();
            let rows = self
                .alert
                .notifications(after, until)
                .await
                .map_err(|error| error.to_string())?;
            if rows.is_empty() {
                self.progress.lock().delivered_until = until;
            }
            for run in rows.chunk_by(|a, b| a.time == b.time) {
                let notifications = self.notifications_of(run, &start)?;
                self.send(&notifications).await?;
                self.progress.lock().delivered_until = run[0].time;
            }
        }
    }

    /// Sends the alerts about a failing query and about the cap if they have changed, and all
    /// firing alerts if Alertmanager is due to receive them again.
    async fn send_status(&mut self, status: &Status) -> Result<(), String> {
        let listed = &self.alert.listed;
        let now = self.alert.now();
        let sent = self.progress.lock().clone();
        let is_due = Instant::now() >= self.next_resend;
        let should_resend = is_due && self.targets.needs_resends(&self.target);
        let mut notifications = Vec::new();

        let failure = status
            .failure
            .as_ref()
            .filter(|failure| now.0 - failure.since.0 >= FAILURE_GRACE_NS);
        let failure_since = failure.map(|failure| sent.failure_since.unwrap_or(failure.since));
        if let Some(since) = failure_since.or(sent.failure_since)
            && (should_resend || failure_since != sent.failure_since)
        {
            let reason = failure.map_or("", |failure| &failure.reason);
            notifications.push(Notification::of_failure(
                listed,
                reason,
                since,
                failure.is_none().then_some(now),
            ));
        }

        let mut overflow_since = sent.overflow_since;
        let total = status.firing.as_ref().map_or(0, |firing| firing.total);
        if let Some(firing) = &status.firing {
            overflow_since =
                (total > firing.notified.len()).then(|| sent.overflow_since.unwrap_or(now));
            let has_changed = overflow_since != sent.overflow_since || total != self.sent_total;
            if let Some(since) = overflow_since.or(sent.overflow_since)
                && (should_resend || has_changed)
            {
                notifications.push(Notification::of_overflow(
                    listed,
                    total,
                    since,
                    overflow_since.is_none().then_some(now),
                ));
            }

            if should_resend {
                notifications.extend(self.notifications_of(&firing.notified, &status.start)?);
            }
        }

        self.send(&notifications).await?;
        let mut progress = self.progress.lock();
        progress.failure_since = failure_since;
        progress.overflow_since = overflow_since;
        self.sent_total = total;
        if is_due {
            self.next_resend = Instant::now() + RESEND_INTERVAL;
        }
        Ok(())
    }

    async fn send(&self, notifications: &[Notification]) -> Result<(), String> {
        self.targets
            .send(
                &self.target,
                &self.alert.listed,
                notifications,
                self.alert.now(),
            )
            .await
    }

    /// Returns the notifications of `rows`, unless their device was erased after `start`.
    fn notifications_of(
        &self,
        rows: &[Instance],
        start: &StatementStart,
    ) -> Result<Vec<Notification>, String> {
        let rows = self.alert.without_erased(rows, start);
        let rows = rows.map_err(|error| error.to_string())?;
        let notification = |row| Notification::of_instance(&self.alert.listed, row);
        Ok(rows.into_iter().map(notification).collect())
    }
}
