//! Running alerts and their notifications (decision 0059).
//!
//! Each alert with a target has a notifier, which runs beside its evaluations. A slow target
//! therefore delays no evaluation, and the history is its only queue.
//!
//! | Module | Contents |
//! |---|---|
//! | `notifier` | decides what a target has yet to receive, and retries |
//! | `targets` | the HTTP requests |
//! | `message` | the JSON of Alertmanager's API and of its webhooks |

mod message;
mod notifier;
mod targets;

use std::sync::Arc;

use cluster::{DeliveryProgress, ListedTask};
use parking_lot::Mutex;
use query::Engine;
use query::alerts::{Alert, AlertDefinition, Evaluation, MAX_CLOCK_SKEW_NS};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::notifier::{Failure, Notifier, Status};
pub(crate) use self::targets::Targets;

/// An alert while this node runs it. Dropping it stops its notifier.
pub(crate) struct RunningAlert {
    pub(crate) alert: Alert,
    /// Whether the firing instances stay in memory, for resends or for the next run.
    keeps_firing_instances: bool,
    status: watch::Sender<Status>,
    delivery: Arc<Mutex<DeliveryProgress>>,
    _notifier: JoinSet<()>,
}

impl RunningAlert {
    /// Continues the alert from the progress in its task.
    pub(crate) fn start(
        engine: &Arc<Engine>,
        targets: &Arc<Targets>,
        listed: &ListedTask,
    ) -> Result<RunningAlert, query::Error> {
        let alert = Alert {
            engine: engine.clone(),
            listed: listed.clone(),
            definition: Arc::new(AlertDefinition::load(&listed.task)?),
        };

        let progress = &listed.task.progress;
        let delivery = progress.delivery.clone().unwrap_or_default();
        let status = watch::Sender::new(Status {
            written_until: delivery.delivered_until,
            failure: progress.failing_since.map(|since| Failure {
                since,
                reason: String::new(),
            }),
            ..Status::default()
        });
        let delivery = Arc::new(Mutex::new(delivery));

        let mut notifier = JoinSet::new();
        if let Some(target) = &alert.definition.target {
            let task = Notifier::new(
                alert.clone(),
                targets.clone(),
                target.clone(),
                delivery.clone(),
            );
            notifier.spawn(task.run(status.subscribe()));
        }

        let target = alert.definition.target.as_ref();
        Ok(RunningAlert {
            keeps_firing_instances: target.is_some_and(|name| targets.needs_resends(name))
                || alert.definition.shows_device_of_group(),
            alert,
            status,
            delivery,
            _notifier: notifier,
        })
    }

    /// Evaluates the alert, and passes the outcome to its notifier.
    pub(crate) async fn run(&self) -> Evaluation {
        let now = self.alert.now();
        let mut written_until = self.status.borrow().written_until;
        if written_until.0 > now.0.saturating_add(MAX_CLOCK_SKEW_NS) {
            written_until = now;
            let mut delivery = self.delivery.lock();
            delivery.delivered_until = delivery.delivered_until.min(now);
        }

        let start = self.alert.start();
        let fired = self.status.borrow().firing.clone();
        let mut evaluation = self.alert.evaluate(written_until, fired).await;
        self.status.send_modify(|status| {
            // The first run also covers what an earlier scheduler wrote and did not deliver.
            let is_first = !status.has_read_history && evaluation.firing.is_some();
            status.written_until = if is_first || evaluation.changes > 0 {
                evaluation.time.unwrap_or(now.max(written_until))
            } else {
                written_until
            };

            if let Some(firing) = evaluation.firing.take() {
                status.has_read_history = true;
                status.firing = self.keeps_firing_instances.then(|| Arc::new(firing));
                status.start = start;
            }
            let since = status.failure.as_ref().map_or(now, |failure| failure.since);
            status.failure = evaluation.error.as_ref().map(|error| Failure {
                since,
                reason: error.to_string(),
            });
        });
        evaluation
    }

    /// Returns the progress of the notifications, if the alert has a target.
    pub(crate) fn delivery(&self) -> Option<DeliveryProgress> {
        self.alert
            .definition
            .target
            .as_ref()
            .map(|_| self.delivery.lock().clone())
    }
}
