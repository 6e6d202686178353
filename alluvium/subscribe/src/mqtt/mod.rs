//! The MQTT subscriber.
//!
//! It subscribes with QoS 1 in a persistent MQTT 3.1.1 session, and acknowledges a message only
//! after the server has stored or rejected it. The broker delivers the others again, so the command
//! has no state of its own and may be killed at any time.

mod filters;
mod session;
mod writer;

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use client::{CertificateProblem, MqttUrl, root_cause};
use ingest::mapping::topic::TopicTemplate;
use model::log_limiter::LogLimiter;
use rumqttc::{
    AsyncClient, ConnectReturnCode, ConnectionError, Event, EventLoop, MqttOptions, Packet,
    Publish, TlsConfiguration, Transport,
};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};

pub use self::filters::TopicFilters;
use self::session::Session;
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
    /// The filters for `templates`.
    pub filters: TopicFilters,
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
    let mut session = Session::new(source, reporter);
    let max_requests = MAX_QUEUED_REQUESTS + source.filters.replaced.len();
    loop {
        // An acknowledgement is valid only on the connection that delivered its message, so each
        // connection has its own client and queue.
        let (client, mut events) = AsyncClient::new(options.clone(), max_requests);
        events.network_options.set_tcp_nodelay(true);
        let queued_bytes = Semaphore::new(MAX_QUEUED_BYTES);
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_MESSAGES);

        let (error, ()) = tokio::try_join!(
            receive_messages(&client, events, &mut session, sender, &queued_bytes),
            store_messages(source, reporter, &writer, &client, receiver),
        )?;

        session.record_failure(&error);
        let reason = format!(
            "connection to {} failed: {}",
            source.url,
            root_cause(&error)
        );
        if !session.has_ever_subscribed {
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
        _ => match CertificateProblem::of(error) {
            Some(problem) => Err(BrokerError::Certificate(reason.into(), problem)),
            None => Ok(()),
        },
    }
}

/// Connects, subscribes and queues messages. Returns the error that ends the connection.
async fn receive_messages<'a>(
    client: &AsyncClient,
    mut events: EventLoop,
    session: &mut Session<'_>,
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
            Packet::Publish(message) => {
                let bytes = message.size().min(MAX_QUEUED_BYTES);
                let permit = queued_bytes.acquire_many(bytes as u32).await?;
                // The receiver is dropped only together with this future.
                let _ = queue.send((message, permit)).await;
            }
            packet => session.handle(packet, client).await?,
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
            if !is_requested(source, reporter, &message.topic)? {
                continue;
            }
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

/// Returns whether a template matches `topic`.
///
/// # Errors
///
/// Fails if the message may be meant for a template that does not match it. It must then stay with
/// the broker.
fn is_requested(source: &MqttSource, reporter: Reporter, topic: &str) -> anyhow::Result<bool> {
    let mut templates = source.templates.iter();
    if templates.any(|template| template.extract_tags(topic).is_some()) {
        return Ok(true);
    }
    // The filter that replaces overlapping ones can match more than they do.
    if source.filters.matches(topic) {
        return Ok(false);
    }

    const PROBLEM: &str = "the broker sent a message whose topic matches no --topic";
    let default_id = || default_client_id(&source.templates);
    if let Some(filter) = source.filters.find_unknown_prefix() {
        bail!(
            "{PROBLEM}: if it removes the start of '{filter}', write $share/GROUP/ instead; it \
             keeps the message for --client-id {}",
            source.client_id.clone().unwrap_or_else(default_id)
        );
    }
    if source.client_id.is_none() {
        bail!(
            "{PROBLEM}: pass --client-id {}, and add a --topic to store such messages or none to \
             skip them",
            default_id()
        );
    }

    // Only a session with a chosen id can hold the subscriptions of other templates.
    let line = "skipped a message whose topic matches no --topic: a new --client-id ends the \
                subscriptions of earlier runs";
    reporter.report_limited(&REJECTION_LIMITER, line);
    Ok(false)
}
