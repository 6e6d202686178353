//! The MQTT subscriber.
//!
//! It subscribes with QoS 1 in a persistent MQTT 3.1.1 session, and acknowledges a message only
//! after the server has stored or rejected it. The broker delivers the others again, so the command
//! has no state of its own and may be killed at any time.

mod writer;

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use client::{CertificateProblem, MqttUrl, root_cause};
use ingest::mapping::topic::TopicTemplate;
use model::log_limiter::LogLimiter;
use rumqttc::{
    AsyncClient, ConnectReturnCode, ConnectionError, Event, EventLoop, MqttOptions, Packet,
    Publish, QoS, SubscribeFilter, SubscribeReasonCode, TlsConfiguration, Transport,
};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};

use self::writer::Writer;
use crate::destination::Destination;
use crate::error::BrokerError;
use crate::report::{LOG_WINDOW, Reporter};

/// The largest packet that MQTT can encode. A message that the client refused to read would be
/// delivered again for ever, whereas one that the server rejects is acknowledged.
const MAX_PACKET_BYTES: usize = (1 << 28) - 1;
/// Limits of the messages that are received but not yet stored.
const MAX_QUEUED_MESSAGES: usize = 10_000;
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// Maximum number of messages that are written together.
const MAX_BATCH_MESSAGES: usize = 1_000;
/// Room for the acknowledgements of all packet ids and a subscription, so that queuing one never
/// waits for the event loop.
const MAX_QUEUED_REQUESTS: usize = (1 << 16) + 1;
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The limiters of the lines about single messages. Each kind has its own, so that the retained
/// messages at the start do not hide a rejection.
static REJECTION_LIMITER: LogLimiter = LogLimiter::new(LOG_WINDOW);
static RETAINED_LIMITER: LogLimiter = LogLimiter::new(LOG_WINDOW);

/// A received message and its share of [`MAX_QUEUED_BYTES`].
type QueuedMessage<'a> = (Publish, SemaphorePermit<'a>);

/// The topics to subscribe to, and their broker.
pub struct MqttSource {
    /// The broker, with the user and the password.
    pub url: MqttUrl,
    /// The TLS settings, if the URL requires TLS.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// The topics and their tables.
    pub templates: Vec<TopicTemplate>,
    /// The id under which the broker keeps the session. The default is derived from the topics.
    pub client_id: Option<String>,
    /// Whether retained messages are stored, which the broker sends again at every start.
    pub stores_retained: bool,
}

/// Stores messages, and reconnects after a failure.
///
/// # Errors
///
/// Returns only once a failure is permanent, for example with a [`BrokerError`].
pub async fn subscribe(source: &MqttSource, destination: &Destination) -> anyhow::Result<()> {
    let reporter = destination.reporter;
    let writer = Writer::new(destination, &source.templates);
    let options = broker_options(source);
    let mut has_subscribed = false;
    loop {
        // An acknowledgement is valid only on the connection that delivered its message, so each
        // connection has its own client and queue.
        let (client, mut events) = AsyncClient::new(options.clone(), MAX_QUEUED_REQUESTS);
        events.network_options.set_tcp_nodelay(true);
        let queued_bytes = Semaphore::new(MAX_QUEUED_BYTES);
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_MESSAGES);

        let (error, ()) = tokio::try_join!(
            receive_messages(
                source,
                reporter,
                &client,
                events,
                &mut has_subscribed,
                sender,
                &queued_bytes
            ),
            store_messages(source, reporter, &writer, &client, receiver),
        )?;

        let reason = format!(
            "connection to {} failed: {}",
            source.url,
            root_cause(&error)
        );
        if !has_subscribed {
            ensure_transient(&error, &reason)?;
        }
        reporter.report(&format!("{reason}; retrying"));
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

fn broker_options(source: &MqttSource) -> MqttOptions {
    let broker = &source.url;
    let client_id = source
        .client_id
        .clone()
        .unwrap_or_else(|| default_client_id(&source.templates));
    let mut options = MqttOptions::new(client_id, broker.host.as_str(), broker.port);
    options
        .set_clean_session(false)
        .set_manual_acks(true)
        .set_max_packet_size(MAX_PACKET_BYTES, MAX_PACKET_BYTES);
    if !broker.username.is_empty() {
        options.set_credentials(broker.username.as_str(), broker.password.as_str());
    }
    if let Some(tls) = source.tls.clone() {
        options.set_transport(Transport::Tls(TlsConfiguration::Rustls(tls)));
    }
    options
}

/// Returns an id that is the same after a restart, and differs between subscribers to different
/// topics. Every broker must accept ids of up to 23 letters and digits.
fn default_client_id(templates: &[TopicTemplate]) -> String {
    let mut templates: Vec<String> = templates
        .iter()
        .map(TopicTemplate::without_options)
        .collect();
    templates.sort();
    let hash = xxhash_rust::xxh3::xxh3_64(templates.join("\n").as_bytes());
    format!("alluvium{:015x}", hash >> 4)
}

/// Fails with `reason` if reconnecting does not cure `error`.
fn ensure_transient(error: &ConnectionError, reason: &str) -> Result<(), BrokerError> {
    match error {
        ConnectionError::ConnectionRefused(ConnectReturnCode::ServiceUnavailable) => Ok(()),
        ConnectionError::ConnectionRefused(_) => Err(BrokerError::Authentication(reason.into())),
        _ if CertificateProblem::of(error).is_some() => {
            Err(BrokerError::Certificate(reason.into()))
        }
        _ => Ok(()),
    }
}

/// Connects, subscribes and queues messages. Returns the error that ends the connection.
async fn receive_messages<'a>(
    source: &MqttSource,
    reporter: Reporter,
    client: &AsyncClient,
    mut events: EventLoop,
    has_subscribed: &mut bool,
    queue: mpsc::Sender<QueuedMessage<'a>>,
    queued_bytes: &'a Semaphore,
) -> anyhow::Result<ConnectionError> {
    loop {
        let packet = match events.poll().await {
            Ok(Event::Incoming(packet)) => packet,
            Ok(Event::Outgoing(_)) => continue,
            Err(error) => return Ok(error),
        };

        match packet {
            // Subscribing again would deliver the retained messages again.
            Packet::ConnAck(ack) if ack.session_present && *has_subscribed => {
                reporter.report(&format!("reconnected to {}", source.url));
            }
            Packet::ConnAck(_) => {
                let filters = source
                    .templates
                    .iter()
                    .map(TopicTemplate::filter)
                    .map(|filter| SubscribeFilter::new(filter, QoS::AtLeastOnce));
                client.subscribe_many(filters).await?;
            }
            Packet::SubAck(ack) => {
                for (template, code) in source.templates.iter().zip(ack.return_codes) {
                    let filter = template.filter();
                    match code {
                        SubscribeReasonCode::Failure => bail!(
                            "the broker refused the subscription to '{filter}': check its access \
                             control list"
                        ),
                        SubscribeReasonCode::Success(qos) => reporter.report(&format!(
                            "subscribed to '{filter}' on {} with QoS {}",
                            source.url, qos as u8
                        )),
                    }
                }
                *has_subscribed = true;
            }
            Packet::Publish(message) => {
                let bytes = message.size().min(MAX_QUEUED_BYTES);
                let permit = queued_bytes.acquire_many(bytes as u32).await?;
                // The receiver is dropped only together with this future.
                let _ = queue.send((message, permit)).await;
            }
            _ => {}
        }
    }
}

/// Writes and acknowledges the queued messages in order, until the queue is closed and empty.
async fn store_messages(
    source: &MqttSource,
    reporter: Reporter,
    writer: &Writer<'_>,
    client: &AsyncClient,
    mut queue: mpsc::Receiver<QueuedMessage<'_>>,
) -> anyhow::Result<()> {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, MAX_BATCH_MESSAGES).await > 0 {
        let mut messages: Vec<&Publish> = Vec::with_capacity(batch.len());
        for (message, _) in &batch {
            // The broker sets the flag only on an old message that it sends for a new subscription.
            if message.retain && !source.stores_retained {
                let line = "skipped a retained message: --retained stores it";
                reporter.report_limited(&RETAINED_LIMITER, line);
            } else {
                messages.push(message);
            }
        }
        writer.write_all(&messages).await?;

        for (message, _permit) in batch.drain(..) {
            // This fails if the connection is lost. The broker then delivers the message again.
            let _ = client.ack(&message).await;
        }
    }
    Ok(())
}
