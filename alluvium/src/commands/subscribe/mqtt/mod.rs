//! The MQTT subscriber.
//!
//! It subscribes with QoS 1 in a persistent MQTT 3.1.1 session, and acknowledges a message only
//! after the server has stored or rejected it. The broker delivers the others again, so the command
//! has no state of its own and may be killed at any time.

mod writer;

use std::time::Duration;

use anyhow::bail;
use client::{CertificateProblem, MqttUrl, root_cause};
use rumqttc::{
    AsyncClient, ConnectReturnCode, ConnectionError, Event, EventLoop, MqttOptions, Packet,
    Publish, QoS, SubscribeFilter, SubscribeReasonCode, TlsConfiguration, Transport,
};
use server::telemetry::log_limiter::LogLimiter;
use server::topic::TopicTemplate;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};

use self::writer::Writer;
use super::args::{CERTIFICATE_HINT, SubscribeArgs};
use super::report::{LOG_WINDOW, report, report_limited};
use crate::exit::ExitError;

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

/// Stores messages, and reconnects until a failure is permanent.
pub(super) async fn subscribe(broker: &MqttUrl, args: &SubscribeArgs) -> anyhow::Result<()> {
    let templates: Vec<TopicTemplate> = args.topics()?;
    let writer = Writer::new(args.server.client()?, &templates);
    let options = broker_options(broker, &templates, args)?;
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
                args,
                &templates,
                &client,
                events,
                &mut has_subscribed,
                sender,
                &queued_bytes
            ),
            store_messages(args, &writer, &client, receiver),
        )?;

        let reason = format!(
            "connection to {} failed: {}",
            args.broker,
            root_cause(&error)
        );
        if let Some(hint) = permanent_error_hint(&error).filter(|_| !has_subscribed) {
            return Err(ExitError::Unreachable(format!("{reason}\n  hint: {hint}")).into());
        }
        report(&format!("{reason}; retrying"));
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

fn broker_options(
    broker: &MqttUrl,
    templates: &[TopicTemplate],
    args: &SubscribeArgs,
) -> anyhow::Result<MqttOptions> {
    let client_id = args.client_id.clone();
    let client_id = client_id.unwrap_or_else(|| default_client_id(templates));
    let mut options = MqttOptions::new(client_id, broker.host.as_str(), broker.port);
    options
        .set_clean_session(false)
        .set_manual_acks(true)
        .set_max_packet_size(MAX_PACKET_BYTES, MAX_PACKET_BYTES);
    if !broker.username.is_empty() {
        let password = args.broker_password.as_ref().unwrap_or(&broker.password);
        options.set_credentials(broker.username.as_str(), password.as_str());
    }
    if broker.uses_tls {
        let tls = args.broker_tls()?;
        options.set_transport(Transport::Tls(TlsConfiguration::Rustls(tls)));
    }
    Ok(options)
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

/// Returns the remedy for a failure that reconnecting does not cure.
fn permanent_error_hint(error: &ConnectionError) -> Option<&'static str> {
    match error {
        ConnectionError::ConnectionRefused(ConnectReturnCode::ServiceUnavailable) => None,
        ConnectionError::ConnectionRefused(_) => {
            Some("check the user in the URL, ALLUVIUM_BROKER_PASSWORD and --client-id")
        }
        _ => CertificateProblem::of(error).map(|_| CERTIFICATE_HINT),
    }
}

/// Connects, subscribes and queues messages. Returns the error that ends the connection.
async fn receive_messages<'a>(
    args: &SubscribeArgs,
    templates: &[TopicTemplate],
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
                report(&format!("reconnected to {}", args.broker));
            }
            Packet::ConnAck(_) => {
                let filters = templates.iter().map(TopicTemplate::filter);
                let filters = filters.map(|filter| SubscribeFilter::new(filter, QoS::AtLeastOnce));
                client.subscribe_many(filters).await?;
            }
            Packet::SubAck(ack) => {
                for (template, code) in templates.iter().zip(ack.return_codes) {
                    let filter = template.filter();
                    match code {
                        SubscribeReasonCode::Failure => bail!(
                            "the broker refused the subscription to '{filter}': check its access \
                             control list"
                        ),
                        SubscribeReasonCode::Success(qos) => report(&format!(
                            "subscribed to '{filter}' on {} with QoS {}",
                            args.broker, qos as u8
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
    args: &SubscribeArgs,
    writer: &Writer<'_>,
    client: &AsyncClient,
    mut queue: mpsc::Receiver<QueuedMessage<'_>>,
) -> anyhow::Result<()> {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, MAX_BATCH_MESSAGES).await > 0 {
        let mut messages: Vec<&Publish> = Vec::with_capacity(batch.len());
        for (message, _) in &batch {
            // The broker sets the flag only on an old message that it sends for a new subscription.
            if message.retain && !args.retained {
                let topic = &message.topic;
                let line =
                    format!("skipped the retained message on '{topic}': --retained stores it");
                report_limited(&RETAINED_LIMITER, &line);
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
