//! The HTTP requests to the configured targets.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::ListedTask;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use model::Timestamp;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;

use super::message::{Notification, alertmanager_body, webhook_body};
use crate::config::{AlertTarget, TargetKind};
use crate::net::outbound::build_client;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of alerts in a request.
pub(super) const MAX_REQUEST_ALERTS: usize = 200;
/// Size beyond which a request is split. Many web frameworks accept no more by default.
const MAX_REQUEST_BYTES: usize = 100_000;
/// Maximum number of concurrent requests to one URL.
const MAX_CONCURRENT_REQUESTS: usize = 8;
/// Maximum number of alerts that read their firing instances at once when a scheduler starts.
const MAX_CONCURRENT_RESUMES: usize = 4;

/// The targets of this node by name.
pub(crate) struct Targets {
    /// The receivers of each target, which are of one kind.
    by_name: BTreeMap<String, Vec<Receiver>>,
    pub(super) resumes: Semaphore,
    delivered: Counter,
    failures: Counter,
}

/// A delivery that has stopped.
pub(super) struct SendError {
    /// Number of notifications that the target had accepted.
    pub sent: usize,
    pub reason: String,
}

/// A URL of a target.
pub(super) struct Destination {
    pub target: String,
    /// The position among the target's URLs.
    pub index: usize,
}

struct Receiver {
    config: AlertTarget,
    /// The client, or the reason why there is none. It need not keep the node from starting.
    client: Result<reqwest::Client, String>,
    permits: Semaphore,
}

impl Receiver {
    async fn post(&self, client: &reqwest::Client, json: String) -> Result<StatusCode, String> {
        let _permit = self.permits.acquire().await;
        let request = client
            .post(self.config.url.clone())
            .header(CONTENT_TYPE, "application/json");
        match request.body(json).send().await {
            Ok(response) => Ok(response.status()),
            Err(error) => Err(client::root_cause(&error.without_url())),
        }
    }
}

impl Targets {
    pub(crate) fn new<'a>(configured: impl Iterator<Item = &'a AlertTarget>) -> Targets {
        let mut by_name: BTreeMap<String, Vec<Receiver>> = BTreeMap::new();
        for config in configured {
            let receivers = by_name.entry(config.name.clone()).or_default();
            receivers.push(Receiver {
                config: config.clone(),
                client: build_client(&config.url, REQUEST_TIMEOUT),
                permits: Semaphore::new(MAX_CONCURRENT_REQUESTS),
            });
        }
        Targets {
            by_name,
            resumes: Semaphore::new(MAX_CONCURRENT_RESUMES),
            delivered: Counter::default(),
            failures: Counter::default(),
        }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "alluvium_alert_notifications",
            "Firing and resolved alerts that a target has accepted",
            self.delivered.clone(),
        );
        registry.register(
            "alluvium_alert_notification_failures",
            "Failed requests to the targets of alerts; system.tasks shows the error",
            self.failures.clone(),
        );
    }

    /// Returns whether the target resolves an alert by itself unless it receives it again.
    pub(super) fn needs_resends(&self, name: &str) -> bool {
        self.by_name
            .get(name)
            .is_some_and(|receivers| receivers[0].config.kind == TargetKind::Alertmanager)
    }

    /// Returns the number of URLs of a target. An unknown target has one, to which nothing can be sent.
    pub(super) fn count_urls(&self, name: &str) -> usize {
        self.by_name.get(name).map_or(1, Vec::len)
    }

    /// Names `destination` for an error, without its URL.
    pub(super) fn describe(&self, destination: &Destination) -> String {
        let Destination { target, index } = destination;
        match self.count_urls(target) {
            1 => format!("'{target}'"),
            count => format!("'{target}' (URL {} of {count})", index + 1),
        }
    }

    /// Sends the `notifications` of `alert`. An error never contains the URL. A target that this
    /// node cannot use is an error even without notifications, so that it shows before it matters.
    pub(super) async fn send(
        &self,
        destination: &Destination,
        alert: &ListedTask,
        notifications: &[Notification],
        now: Timestamp,
    ) -> Result<(), SendError> {
        let name = &destination.target;
        let mut rest = notifications;
        let sending = async {
            let receivers = self
                .by_name
                .get(name)
                .ok_or("the node that runs the alert lacks this --alert-target")?;
            let receiver = &receivers[destination.index];
            let client = receiver.client.as_ref()?;

            let mut count = MAX_REQUEST_ALERTS;
            while !rest.is_empty() {
                count = count.min(rest.len());
                let body = match receiver.config.kind {
                    TargetKind::Webhook => webhook_body(name, alert, &rest[..count]).to_string(),
                    TargetKind::Alertmanager => alertmanager_body(&rest[..count], now).to_string(),
                };
                let status = if body.len() > MAX_REQUEST_BYTES && count > 1 {
                    StatusCode::PAYLOAD_TOO_LARGE
                } else {
                    receiver.post(client, body).await?
                };

                if status.is_success() {
                    self.delivered.inc_by(count as u64);
                    rest = &rest[count..];
                } else if status == StatusCode::PAYLOAD_TOO_LARGE && count > 1 {
                    count /= 2;
                } else {
                    return Err(format!("the response was {status}"));
                }
            }
            Ok(())
        };

        let result: Result<(), String> = sending.await;
        result.map_err(|reason| {
            self.failures.inc();
            let sent = notifications.len() - rest.len();
            SendError { sent, reason }
        })
    }
}
