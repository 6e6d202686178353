//! Delivers the changes of one alert to one URL of its target, in order and at least once.
//!
//! A run may have any number of changes. They are read and sent a page at a time, in turns with the
//! firing instances that Alertmanager must receive again.

use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use cluster::{DeliveryProgress, PartialDelivery, StatementStart};
use model::Timestamp;
use model::time::SECOND;
use parking_lot::Mutex;
use query::alerts::{Alert, FiringInstances, Instance, PAGE_ROWS};
use tokio::sync::watch;
use tokio::time::Instant;

use super::message::Notification;
use super::targets::{Destination, MAX_REQUEST_ALERTS, SendError, Targets};

/// Interval at which Alertmanager receives the firing alerts again.
const RESEND_INTERVAL: Duration = Duration::from_secs(30);
/// Time for which the query must have failed before the target is told. An election takes less.
const FAILURE_GRACE_NS: i64 = 60 * SECOND;
pub(super) const RETRY_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_secs(1))
    .with_max_delay(Duration::from_secs(10))
    .without_max_times();

/// The outcome of the evaluations so far.
#[derive(Clone, Default)]
pub(super) struct Status {
    /// The history gets no further rows up to this time.
    pub written_until: Timestamp,
    /// Whether a run has read the history.
    pub has_read_history: bool,
    /// The instances that fired when the history was last readable, if they are needed again.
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
    destination: Destination,
    /// The scheduler records this, or that of another URL, in the metadata.
    progress: Arc<Mutex<DeliveryProgress>>,
    /// The last change that was delivered. It names a device, so `progress` has a count instead.
    last_change: Option<ChangeKey>,
    /// The labels of the last instance that the current resend has delivered.
    last_resent: Option<String>,
    next_resend: Instant,
}

/// The place of a change in the order of delivery.
#[derive(Clone, PartialEq, Eq)]
struct ChangeKey {
    time: Timestamp,
    labels: String,
}

impl Notifier {
    pub(super) fn new(
        alert: Alert,
        targets: Arc<Targets>,
        destination: Destination,
        progress: Arc<Mutex<DeliveryProgress>>,
    ) -> Notifier {
        Notifier {
            alert,
            targets,
            destination,
            progress,
            last_change: None,
            last_resent: None,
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
            let earlier_change = self.last_change.clone();
            let changes = self.send_changes(status.written_until).await;
            let result = changes.and(self.send_status(&status).await);
            let is_behind = self.progress.lock().delivered_until < status.written_until;
            drop(status);
            if result.is_ok() || self.last_change != earlier_change {
                delays = RETRY_BACKOFF.build();
            }

            let error = result.err().map(|reason| {
                format!(
                    "could not notify {}: {reason:.300}; retrying",
                    self.targets.describe(&self.destination)
                )
            });
            let previous = std::mem::replace(
                &mut self.progress.lock().error,
                error.as_deref().map(Arc::from),
            );
            let Some(error) = error else {
                if !is_behind
                    && let Ok(Err(_)) =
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

    /// Sends the next page of the changes in the history up to `until`.
    async fn send_changes(&mut self, until: Timestamp) -> Result<(), String> {
        let delivered_until = self.progress.lock().delivered_until;
        if delivered_until >= until {
            return Ok(());
        }

        let first = Timestamp(delivered_until.0 + 1);
        let start = self.alert.start();
        let after_labels = self.delivered_labels(first).await?;
        let reading = self
            .alert
            .notifications(first..=until, after_labels.as_deref());
        let rows = reading.await.map_err(|error| error.to_string())?;

        for run in rows.chunk_by(|a, b| a.time == b.time) {
            let result = self.send_instances(run, &start).await;
            let sent = result
                .as_ref()
                .map_or_else(|error| error.sent, |()| run.len());
            self.advance(run[0].time, &run[..sent]);
            if let Err(error) = result {
                if sent > 0 {
                    self.record_partial_run().await?;
                }
                return Err(error.reason);
            }
        }

        if rows.len() == PAGE_ROWS {
            return self.record_partial_run().await;
        }
        self.last_change = None;
        let mut progress = self.progress.lock();
        progress.delivered_until = until;
        progress.partial_run = None;
        Ok(())
    }

    /// Returns the labels up to which the changes at `time` have been delivered, if any have.
    async fn delivered_labels(&self, time: Timestamp) -> Result<Option<String>, String> {
        if let Some(change) = self.last_change.as_ref().filter(|last| last.time == time) {
            return Ok(Some(change.labels.clone()));
        }

        let recorded = self.progress.lock().partial_run;
        match recorded.filter(|position| position.time == time) {
            Some(position) => self
                .alert
                .labels_before(position)
                .await
                .map_err(|error| error.to_string()),
            None => Ok(None),
        }
    }

    /// Notes that the changes before `time` have been delivered, and also `sent`, which have that time.
    fn advance(&mut self, time: Timestamp, sent: &[Instance]) {
        let mut progress = self.progress.lock();
        progress.delivered_until = Timestamp(time.0 - 1);
        progress
            .partial_run
            .take_if(|position| position.time != time);
        if let Some(position) = &mut progress.partial_run {
            position.remaining = position.remaining.saturating_sub(sent.len() as u64);
        }

        if let Some(last) = sent.last() {
            let labels = last.labels.clone();
            self.last_change = Some(ChangeKey { time, labels });
        }
    }

    /// Records the position of the last change for the next scheduler, unless it is known.
    async fn record_partial_run(&self) -> Result<(), String> {
        let is_known = self.progress.lock().partial_run.is_some();
        if !is_known && let Some(ChangeKey { time, labels }) = &self.last_change {
            let counted = self.alert.count_notifications(*time, labels).await;
            let remaining = counted.map_err(|error| error.to_string())?;
            self.progress.lock().partial_run = Some(PartialDelivery {
                time: *time,
                remaining,
            });
        }
        Ok(())
    }

    /// Sends the alert about a failing query if it has changed. If Alertmanager is due to receive the
    /// firing alerts again, sends the next page of them.
    async fn send_status(&mut self, status: &Status) -> Result<(), String> {
        let listed = &self.alert.listed;
        let now = self.alert.now();
        let sent = self.progress.lock().clone();
        let is_due = Instant::now() >= self.next_resend;
        let should_resend = is_due && self.targets.needs_resends(&self.destination.target);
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
        if let Some(since) = sent.overflow_since {
            notifications.push(Notification::of_ended_overflow(listed, since, now));
        }

        self.send(&notifications)
            .await
            .map_err(|error| error.reason)?;
        self.progress.lock().failure_since = failure_since;
        self.progress.lock().overflow_since = None;

        if is_due {
            self.resend_page(status).await?;
        }
        Ok(())
    }

    /// Sends the next page of the firing instances. After the last one, schedules the next resend.
    async fn resend_page(&mut self, status: &Status) -> Result<(), String> {
        let firing = status
            .firing
            .as_ref()
            .filter(|_| self.targets.needs_resends(&self.destination.target))
            .map_or(&[][..], |firing| &firing.instances);
        let done = firing.partition_point(|row| Some(&row.labels) <= self.last_resent.as_ref());
        let page = &firing[done..firing.len().min(done + PAGE_ROWS)];

        let result = self.send_instances(page, &status.start).await;
        let sent = result
            .as_ref()
            .map_or_else(|error| error.sent, |()| page.len());
        if done + sent == firing.len() {
            self.last_resent = None;
            self.next_resend = Instant::now() + RESEND_INTERVAL;
        } else if let Some(last) = page[..sent].last() {
            self.last_resent = Some(last.labels.clone());
        }
        result.map_err(|error| error.reason)
    }

    /// Sends `rows`, unless their device was erased after `start`. An error counts those as sent.
    async fn send_instances(
        &self,
        rows: &[Instance],
        start: &StatementStart,
    ) -> Result<(), SendError> {
        for (index, chunk) in rows.chunks(MAX_REQUEST_ALERTS).enumerate() {
            let earlier = index * MAX_REQUEST_ALERTS;
            let remaining = self
                .alert
                .without_erased(chunk, start)
                .map_err(|error| SendError {
                    sent: earlier,
                    reason: error.to_string(),
                })?;

            let mut notifications = Vec::with_capacity(remaining.len());
            for row in &remaining {
                notifications.push(Notification::of_instance(&self.alert.listed, row));
            }
            if let Err(SendError { sent, reason }) = self.send(&notifications).await {
                let unsent = remaining.get(sent);
                let is_sent =
                    |row: &Instance| unsent.is_some_and(|unsent| row.labels < unsent.labels);
                let sent = earlier + chunk.partition_point(is_sent);
                return Err(SendError { sent, reason });
            }
        }
        Ok(())
    }

    async fn send(&self, notifications: &[Notification]) -> Result<(), SendError> {
        self.targets
            .send(
                &self.destination,
                &self.alert.listed,
                notifications,
                self.alert.now(),
            )
            .await
    }
}
