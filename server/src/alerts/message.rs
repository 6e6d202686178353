//! The JSON of Alertmanager's `POST /api/v2/alerts`, and of version 4 of its webhooks.

use std::collections::BTreeMap;

use cluster::ListedTask;
use model::Timestamp;
use model::time::SECOND;
use query::alerts::{AlertState, Instance};
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64;

/// Time after which Alertmanager resolves a firing alert that it has not received again. It is that
/// of Prometheus, and outlasts a failover or a restart.
const VALIDITY_NS: i64 = 240 * SECOND;
/// The `endsAt` of a firing alert in a webhook.
const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

type Pairs = BTreeMap<String, String>;

/// One firing or resolved alert.
pub(super) struct Notification {
    labels: Pairs,
    annotations: Pairs,
    starts_at: Timestamp,
    /// The time at which it was resolved.
    ends_at: Option<Timestamp>,
}

impl Notification {
    pub(super) fn of_instance(alert: &ListedTask, row: &Instance) -> Notification {
        Notification {
            labels: extend(group_labels(alert), &row.labels),
            annotations: extend(Pairs::new(), &row.annotations),
            starts_at: row.since,
            ends_at: (row.state == AlertState::Resolved).then_some(row.time),
        }
    }

    /// Returns the end of the alert with which release 0.1 announced its cap on notifications.
    pub(super) fn of_ended_overflow(
        alert: &ListedTask,
        starts_at: Timestamp,
        ends_at: Timestamp,
    ) -> Notification {
        let mut labels = group_labels(alert);
        labels.insert("alert_overflow".to_owned(), "true".to_owned());
        Notification {
            labels,
            annotations: Pairs::new(),
            starts_at,
            ends_at: Some(ends_at),
        }
    }

    /// Returns the alert that says that the query of `alert` fails.
    pub(super) fn of_failure(
        alert: &ListedTask,
        reason: &str,
        starts_at: Timestamp,
        ends_at: Option<Timestamp>,
    ) -> Notification {
        Notification {
            labels: pairs([
                ("alertname", "AlertQueryFailed"),
                ("alert", &alert.task.name),
                ("database", &alert.database),
            ]),
            annotations: pairs([("error", &format!("{reason:.500}"))]),
            starts_at,
            ends_at,
        }
    }

    fn to_json(&self, default_end: &str) -> Value {
        json!({
            "labels": self.labels,
            "annotations": self.annotations,
            "startsAt": self.starts_at.to_rfc3339(),
            // Alertmanager rejects an alert that ends before it starts.
            "endsAt": self.ends_at.map_or(default_end.to_owned(), |end| end.max(self.starts_at).to_rfc3339()),
        })
    }
}

pub(super) fn alertmanager_body(notifications: &[Notification], now: Timestamp) -> Value {
    let to_json = |alert: &Notification| {
        let valid_until = now.max(alert.starts_at).0.saturating_add(VALIDITY_NS);
        alert.to_json(&Timestamp(valid_until).to_rfc3339())
    };
    notifications.iter().map(to_json).collect()
}

/// Returns the body for `notifications`, which must not be empty.
pub(super) fn webhook_body(
    receiver: &str,
    alert: &ListedTask,
    notifications: &[Notification],
) -> Value {
    let status = |is_firing: bool| if is_firing { "firing" } else { "resolved" };
    let to_json = |alert: &Notification| {
        let mut object = alert.to_json(ZERO_TIME);
        object["status"] = status(alert.ends_at.is_none()).into();
        object["generatorURL"] = "".into();
        object["fingerprint"] =
            format!("{:016x}", xxh3_64(object["labels"].to_string().as_bytes())).into();
        object
    };
    let common = |select: fn(&Notification) -> &Pairs| {
        let mut common = select(&notifications[0]).clone();
        common.retain(|name, value| {
            notifications
                .iter()
                .all(|other| select(other).get(name) == Some(value))
        });
        common
    };

    json!({
        "version": "4",
        "receiver": receiver,
        "status": status(notifications.iter().any(|alert| alert.ends_at.is_none())),
        "groupKey": format!("{}/{}", alert.database, alert.task.name),
        "groupLabels": group_labels(alert),
        "commonLabels": common(|alert| &alert.labels),
        "commonAnnotations": common(|alert| &alert.annotations),
        "externalURL": "",
        "truncatedAlerts": 0,
        "alerts": notifications.iter().map(to_json).collect::<Value>(),
    })
}

fn group_labels(alert: &ListedTask) -> Pairs {
    pairs([
        ("alertname", &alert.task.name),
        ("database", &alert.database),
    ])
}

fn pairs<const N: usize>(pairs: [(&str, &str); N]) -> Pairs {
    pairs
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into()
}

/// Adds the members of a JSON object to `pairs`, under names that Alertmanager accepts. A name that
/// is taken gets the prefix `exported_`, as in Prometheus.
fn extend(mut pairs: Pairs, json: &str) -> Pairs {
    for (name, value) in serde_json::from_str::<Pairs>(json).unwrap_or_default() {
        let mut name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        if !name.starts_with(|c: char| !c.is_ascii_digit()) {
            name.insert(0, '_');
        }
        while pairs.contains_key(&name) {
            name.insert_str(0, "exported_");
        }
        pairs.insert(name, value);
    }
    pairs
}
