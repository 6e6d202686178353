//! Publishes batches of lines to a node's MQTT port, each as one QoS 1 message, or as several if it
//! exceeds the node's packet size limit.
//!
//! It uses MQTT 5, because version 3.1.1 also acknowledges the messages that it rejects.

use std::time::Duration;

use bytes::Bytes;
use client::{CertificateProblem, MqttUrl, root_cause};
use http::Uri;
use rumqttc::v5::mqttbytes::QoS;
use rumqttc::v5::mqttbytes::v5::{ConnectReturnCode, Packet, PubAckReason};
use rumqttc::v5::{AsyncClient, ConnectionError, Event, EventLoop, MqttOptions};
use rumqttc::{NetworkOptions, TlsConfiguration, Transport};

use crate::error::{FailureStage, RequestFailure, SendError};
use crate::sender::SendOptions;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The user property of CONNACK in which a node names its HTTP port.
const HTTP_PORT_PROPERTY: &str = "http_port";
/// Room in a packet for everything but the payload.
const PACKET_OVERHEAD_BYTES: usize = 1 << 10;

/// The definitive refusal of a message.
pub(crate) struct Rejection {
    pub(crate) reason: String,
    /// Whether the valid lines of the message were stored.
    pub(crate) is_partial: bool,
}

/// A connection to one node, which is opened on demand and has one message in flight.
pub(crate) struct Publisher {
    url: MqttUrl,
    connection: Option<Connection>,
}

struct Connection {
    token: Option<String>,
    client: AsyncClient,
    events: EventLoop,
    max_payload_bytes: usize,
}

impl Publisher {
    pub(crate) fn new(url: MqttUrl) -> Publisher {
        Publisher {
            url,
            connection: None,
        }
    }

    /// Publishes `body` and waits for its acknowledgement. After a failure, the next call
    /// reconnects, as does one with another `token`.
    pub(crate) async fn publish(
        &mut self,
        options: &SendOptions,
        token: Option<&str>,
        mut body: Bytes,
    ) -> Result<Option<Rejection>, RequestFailure> {
        let mut connection = match self.connection.take() {
            Some(connection) if connection.token.as_deref() == token => connection,
            _ => match Connection::open(&self.url, options, token).await {
                Ok(connection) => connection,
                Err(error) => return login_rejection(&error).map(Some),
            },
        };

        let is_split = body.len() > connection.max_payload_bytes;
        let mut first_rejection = None;
        while !body.is_empty() {
            let payload = body.split_to(payload_len(&body, connection.max_payload_bytes));
            let rejection = connection.publish(options, payload).await?;
            first_rejection = first_rejection.or(rejection);
        }
        self.connection = Some(connection);

        Ok(first_rejection.map(|rejection| Rejection {
            is_partial: rejection.is_partial || is_split,
            ..rejection
        }))
    }
}

/// Returns the length of the next message of `body`: as many lines as fit into `max_bytes`.
fn payload_len(body: &[u8], max_bytes: usize) -> usize {
    if body.len() <= max_bytes {
        return body.len();
    }
    let last_newline = body[..max_bytes].iter().rposition(|&byte| byte == b'\n');
    last_newline.map_or(body.len(), |position| position + 1)
}

/// Returns the rejection if the node refused the token, and otherwise a failure that is retried.
fn login_rejection(error: &ConnectionError) -> Result<Rejection, RequestFailure> {
    let reason = match error {
        ConnectionError::ConnectionRefused(ConnectReturnCode::BadUserNamePassword) => {
            "the access token is missing or invalid"
        }
        ConnectionError::ConnectionRefused(ConnectReturnCode::NotAuthorized) => {
            "the access token may not write"
        }
        _ => return Err(connect_failure(error)),
    };
    Ok(Rejection {
        reason: reason.to_owned(),
        is_partial: false,
    })
}

impl Connection {
    async fn open(
        url: &MqttUrl,
        options: &SendOptions,
        token: Option<&str>,
    ) -> Result<Connection, ConnectionError> {
        let (client, mut events) = create_client(url, options, token);
        let properties = match events.poll().await? {
            Event::Incoming(Packet::ConnAck(ack)) => ack.properties,
            _ => None,
        };
        let max_packet_bytes = properties
            .and_then(|properties| properties.max_packet_size)
            .map_or(usize::MAX, |bytes| bytes as usize);
        Ok(Connection {
            token: token.map(str::to_owned),
            client,
            events,
            max_payload_bytes: max_packet_bytes.saturating_sub(PACKET_OVERHEAD_BYTES),
        })
    }

    /// Publishes one message and waits for its acknowledgement.
    async fn publish(
        &mut self,
        options: &SendOptions,
        payload: Bytes,
    ) -> Result<Option<Rejection>, RequestFailure> {
        let to_failure = |reason: String| RequestFailure {
            reason,
            stage: FailureStage::Response,
        };
        let topic = format!("alluvium/{}", options.database);
        self.client
            .try_publish(topic, QoS::AtLeastOnce, false, payload)
            .map_err(|error| to_failure(error.to_string()))?;

        let ack = loop {
            let event = tokio::time::timeout(RESPONSE_TIMEOUT, self.events.poll())
                .await
                .map_err(|_| to_failure(format!("no response within {RESPONSE_TIMEOUT:?}")))?
                .map_err(|error| to_failure(root_cause(&error)))?;
            if let Event::Incoming(Packet::PubAck(ack)) = event {
                break ack;
            }
        };

        if ack.reason == PubAckReason::Success {
            return Ok(None);
        }
        let reason = ack
            .properties
            .and_then(|properties| properties.reason_string);
        Ok(Some(Rejection {
            reason: reason.unwrap_or_else(|| format!("{:?}", ack.reason)),
            is_partial: ack.reason == PubAckReason::PayloadFormatInvalid,
        }))
    }
}

/// Creates a client. Its first poll connects and returns the CONNACK.
fn create_client(
    url: &MqttUrl,
    options: &SendOptions,
    token: Option<&str>,
) -> (AsyncClient, EventLoop) {
    // The node assigns the client id.
    let mut mqtt = MqttOptions::new("", url.host.as_str(), url.port);
    let mut network = NetworkOptions::new();
    network.set_tcp_nodelay(true);
    mqtt.set_network_options(network);
    // The default allocates a slot for each of the 65,535 packet ids.
    mqtt.set_outgoing_inflight_upper_limit(16);
    if let Some(token) = token {
        mqtt.set_credentials("simulator", token);
    }
    if let Some(tls) = options.tls.clone().filter(|_| url.uses_tls) {
        mqtt.set_transport(Transport::Tls(TlsConfiguration::Rustls(tls)));
    }
    AsyncClient::new(mqtt, 1)
}

fn connect_failure(error: &ConnectionError) -> RequestFailure {
    let problem = CertificateProblem::of(error);
    RequestFailure {
        reason: root_cause(error),
        stage: problem.map_or(FailureStage::Connection, FailureStage::Certificate),
    }
}

/// Returns the MQTT URLs among the URLs of `options`.
pub(crate) fn parse_urls(options: &SendOptions) -> Result<Vec<MqttUrl>, SendError> {
    let parse = |url: &String| {
        let parsed = url.parse::<MqttUrl>().ok();
        // Without a trust configuration, the token would be sent in clear text.
        let parsed = parsed.filter(|parsed| !parsed.uses_tls || options.tls.is_some());
        parsed.ok_or_else(|| SendError::InvalidUrl { url: url.clone() })
    };
    options
        .urls
        .iter()
        .filter(|url| MqttUrl::has_mqtt_scheme(url))
        .map(parse)
        .collect()
}

/// Returns `url` in the form that error messages use.
pub(crate) fn to_uri(url: &MqttUrl) -> Result<Uri, SendError> {
    let url = url.to_string();
    url.parse().map_err(|_| SendError::InvalidUrl { url })
}

/// Returns `options` with only HTTP URLs, for queries. If it has none, the nodes at its MQTT URLs
/// report their HTTP ports.
pub(crate) async fn with_http_urls(options: &SendOptions) -> Result<SendOptions, SendError> {
    let mut http = options.clone();
    http.urls.retain(|url| !MqttUrl::has_mqtt_scheme(url));
    let mqtt_urls = parse_urls(options)?;
    if mqtt_urls.is_empty() || !http.urls.is_empty() {
        return Ok(http);
    }

    for url in mqtt_urls {
        let (_client, mut events) = create_client(&url, options, options.token.as_deref());
        let Ok(Event::Incoming(Packet::ConnAck(ack))) = events.poll().await else {
            continue;
        };
        let properties = ack.properties.map(|properties| properties.user_properties);
        let scheme = if url.uses_tls { "https" } else { "http" };
        for (name, port) in properties.unwrap_or_default() {
            if name == HTTP_PORT_PROPERTY {
                http.urls.push(format!("{scheme}://{}:{port}", url.host));
            }
        }
    }

    if http.urls.is_empty() {
        let reason = "no MQTT server reported an HTTP port: add an HTTP URL to the server URLs";
        return Err(SendError::ReadBack(reason.to_owned()));
    }
    Ok(http)
}
