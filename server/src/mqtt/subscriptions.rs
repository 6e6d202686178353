//! Subscriptions to `alluvium/DB/TABLE/DEVICE`, which deliver committed rows with QoS 0.
//!
//! MQTT cannot report a gap, so one closes the connection. Every other topic filter is granted and
//! delivers nothing, because some devices do not publish until they have subscribed.

use std::num::NonZeroU32;

use cluster::{Access, Cluster, Gap, RowFilter, SubscribeError};
use futures::FutureExt;
use futures::future::select_all;
use model::ErrorKind;

use super::codec::{Message, MqttError, QoS, Reason, Response, TopicFilter};
use super::transport::Transport;
use crate::live_rows::{RowReader, WRITE_BYTES};

/// Maximum number of subscriptions to rows on one connection.
const MAX_SUBSCRIPTIONS: usize = 256;

/// The subscriptions to rows of one connection.
#[derive(Default)]
pub(super) struct Subscriptions(Vec<TopicSubscription>);

struct TopicSubscription {
    topic_filter: String,
    /// The database as a level of a topic.
    database: String,
    /// The subscription identifier of MQTT 5.
    id: Option<NonZeroU32>,
    reader: RowReader,
}

impl Subscriptions {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Subscribes to `request` and returns the granted QoS. [`Reason::ServerBusy`] is transient.
    pub(super) async fn add(
        &mut self,
        cluster: &Cluster,
        access: &Access,
        request: TopicFilter,
        is_mqtt_5: bool,
    ) -> Result<QoS, MqttError> {
        // Before MQTT 5, this is an ordinary filter. It is refused only if it is meant for rows.
        if let Some(shared) = request.filter.strip_prefix("$share/")
            && (is_mqtt_5 || shared.split('/').nth(1) == Some("alluvium"))
        {
            let message =
                "shared subscriptions are not supported: remove $share/GROUP/ from the filter";
            return Err(MqttError::new(Reason::SharedSubscription, message));
        }

        let Some(filter) = parse_filter(&request.filter)? else {
            return Ok(request.qos);
        };

        if let Some(existing) = self
            .0
            .iter_mut()
            .find(|other| other.topic_filter == request.filter)
        {
            existing.id = request.id;
            return Ok(QoS::AtMostOnce);
        }
        if self.0.len() >= MAX_SUBSCRIPTIONS {
            let message = format!(
                "too many subscriptions: the limit is {MAX_SUBSCRIPTIONS}; use + as the device"
            );
            return Err(MqttError::new(Reason::QuotaExceeded, message));
        }

        let database = escape_level(&filter.database);
        let subscription = cluster
            .live_service()
            .subscribe(access, filter)
            .await
            .map_err(|error| {
                let reason = match &error {
                    SubscribeError::Forbidden(_) => {
                        let message = format!("{error}: use a token with the read permission");
                        return MqttError::new(Reason::NotAuthorized, message);
                    }
                    SubscribeError::TooManyForToken { .. }
                    | SubscribeError::Cluster(cluster::Error::Busy { .. }) => Reason::QuotaExceeded,
                    SubscribeError::Cluster(error) if error.kind() == ErrorKind::InvalidRequest => {
                        Reason::Unspecified
                    }
                    SubscribeError::Cluster(_) => Reason::ServerBusy,
                };
                MqttError::new(reason, error.to_string())
            })?;
        self.0.push(TopicSubscription {
            topic_filter: request.filter,
            database,
            id: request.id,
            reader: RowReader::new(subscription),
        });
        Ok(QoS::AtMostOnce)
    }

    /// Ends the subscriptions to `topic_filters`.
    pub(super) fn remove(&mut self, topic_filters: &[String]) {
        self.0
            .retain(|subscription| !topic_filters.contains(&subscription.topic_filter));
    }

    /// Waits for a message of any subscription, of which there must be one. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Message, MqttError> {
        let waiting = self
            .0
            .iter_mut()
            .map(|subscription| subscription.next().boxed());
        let (message, index, _) = select_all(waiting).await;
        // The subscription goes last, so that a busy one does not starve the others.
        self.0.rotate_left(index + 1);
        message
    }

    /// Queues the result of [`next`](Self::next), and further messages that its subscription has ready.
    pub(super) fn send(
        &mut self,
        first: Message,
        transport: &mut Transport,
    ) -> Result<(), MqttError> {
        let mut bytes = first.payload.len();
        transport.send(Response::Publish(first))?;

        while bytes < WRITE_BYTES
            && let Some(subscription) = self.0.last_mut()
            && let Some(message) = subscription.next().now_or_never().transpose()?
        {
            bytes += message.payload.len();
            transport.send(Response::Publish(message))?;
        }
        Ok(())
    }
}

impl TopicSubscription {
    async fn next(&mut self) -> Result<Message, MqttError> {
        let row = self.reader.next().await.map_err(|gap| {
            let reason = match gap {
                Gap::Shutdown => Reason::ShuttingDown,
                Gap::Overflow => Reason::QuotaExceeded,
                _ => Reason::Unspecified,
            };
            MqttError::new(
                reason,
                format!("gap: {gap}; subscribe again and query the missed rows"),
            )
        })?;

        let table = escape_level(row.table());
        let device = escape_level(&row.device().unwrap_or_default());
        let mut payload = Vec::new();
        row.write_json(&mut payload);
        Ok(Message {
            topic: format!("alluvium/{}/{table}/{device}", self.database),
            payload: payload.into(),
            subscription_id: self.id,
        })
    }
}

/// Returns the rows that a topic filter selects, or `None` if it is not for the rows of one database.
fn parse_filter(topic_filter: &str) -> Result<Option<RowFilter>, MqttError> {
    let levels: Vec<&str> = topic_filter.splitn(6, '/').collect();
    let names = match levels[..] {
        ["alluvium", "+", ..] => return Ok(None),
        ["alluvium", database, "#"] => [database, "+", "+"],
        ["alluvium", database, table, "#"] => [database, table, "+"],
        ["alluvium", database, table, device] | ["alluvium", database, table, device, "#"] => {
            [database, table, device]
        }
        _ => return Ok(None),
    };
    let is_invalid = |name: &str| name.is_empty() || (name != "+" && name.contains(['+', '#']));
    if names.into_iter().any(is_invalid) {
        let message = "invalid topic filter: use alluvium/DB/TABLE/DEVICE, and write the characters \
                       /, + and # of a name as %2F, %2B and %23";
        return Err(MqttError::new(Reason::InvalidTopicFilter, message));
    }

    let [database, table, device] = names;
    let mut filter = RowFilter {
        database: unescape_level(database),
        table: (table != "+").then(|| unescape_level(table)),
        ..RowFilter::default()
    };
    if device != "+" {
        // `%` is not escaped, so that a device receives on the topic to which it publishes.
        filter.devices = [device.to_owned(), unescape_level(device)].into();
    }
    Ok(Some(filter))
}

/// Percent-encodes the characters that a level cannot contain (MQTT 5, sections 1.5.4 and 4.7).
fn escape_level(name: &str) -> String {
    let mut level = String::with_capacity(name.len());
    for c in name.chars() {
        let is_noncharacter =
            matches!(c, '\u{fdd0}'..='\u{fdef}') || u32::from(c) & 0xfffe == 0xfffe;
        if matches!(c, '/' | '+' | '#') || c.is_control() || is_noncharacter {
            level.extend(form_urlencoded::byte_serialize(
                c.encode_utf8(&mut [0; 4]).as_bytes(),
            ));
        } else {
            level.push(c);
        }
    }
    level
}

fn unescape_level(level: &str) -> String {
    level
        .replace("%2F", "/")
        .replace("%2B", "+")
        .replace("%23", "#")
}
