//! The packets that a client and the server exchange, independent of the protocol version.
//!
//! A packet is a type byte, the length of its body as a varint of up to four bytes, and the body.
//! rmqtt-codec receives only complete packets, because it would allocate the declared length at
//! once. The fuzz target includes this file, so it must not import from this crate.

use std::num::{NonZeroU16, NonZeroU32};

use bytes::{Bytes, BytesMut};
use rmqtt_codec::error::{DecodeError, EncodeError};
pub(super) use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::version::{ProtocolVersion, VersionCodec};
use rmqtt_codec::{v3, v5};
use tokio_util::codec::{Decoder, Encoder};

/// The first byte of a CONNECT packet.
const CONNECT: u8 = 0x10;
/// Maximum size of the CONNECT packet, which is read before authentication.
const MAX_CONNECT_BYTES: usize = 32 << 10;
/// Maximum length of a reason string.
const MAX_REASON_BYTES: usize = 512;
/// Number of unacknowledged messages that an MQTT 5 client may send. It keeps the rest of a backlog
/// in its own queue, which outlasts the connection.
const RECEIVE_MAXIMUM: NonZeroU16 = NonZeroU16::new(32).unwrap();
/// The user property of CONNACK that holds the HTTP port of the node.
const HTTP_PORT_PROPERTY: &str = "http_port";

/// A reason code of MQTT 5 (section 2.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Unspecified = 0x80,
    MalformedPacket = 0x81,
    ProtocolError = 0x82,
    UnsupportedVersion = 0x84,
    InvalidClientId = 0x85,
    BadCredentials = 0x86,
    NotAuthorized = 0x87,
    ServerBusy = 0x89,
    ShuttingDown = 0x8b,
    Timeout = 0x8d,
    InvalidTopicFilter = 0x8f,
    InvalidTopic = 0x90,
    PacketTooLarge = 0x95,
    QuotaExceeded = 0x97,
    InvalidPayload = 0x99,
    SharedSubscription = 0x9e,
}

/// The reason why a message is not stored or a connection is closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MqttError {
    pub(super) reason: Reason,
    pub(super) message: String,
}

impl MqttError {
    pub(super) fn new(reason: Reason, message: impl Into<String>) -> MqttError {
        MqttError {
            reason,
            message: message.into(),
        }
    }

    /// Returns the message as a reason string, which must not contain control characters.
    pub(super) fn reason_string(&self) -> String {
        let end = self.message.floor_char_boundary(MAX_REASON_BYTES);
        self.message[..end].replace(char::is_control, " ")
    }
}

impl From<DecodeError> for MqttError {
    fn from(error: DecodeError) -> MqttError {
        let reason = match error {
            DecodeError::InvalidProtocol => Reason::UnsupportedVersion,
            DecodeError::InvalidClientId => Reason::InvalidClientId,
            _ => Reason::MalformedPacket,
        };
        MqttError::new(reason, format!("malformed MQTT packet: {error}"))
    }
}

/// The message that a client leaves for the case that its connection breaks.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Will {
    pub(super) topic: String,
    pub(super) payload: Bytes,
}

impl Will {
    /// Copies both parts, so that they do not keep the input buffer alive.
    fn new(topic: &str, payload: &[u8]) -> Will {
        Will {
            topic: topic.to_owned(),
            payload: Bytes::copy_from_slice(payload),
        }
    }
}

/// One topic filter of a SUBSCRIBE.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TopicFilter {
    pub(super) filter: String,
    pub(super) qos: QoS,
    /// The subscription identifier of MQTT 5.
    pub(super) id: Option<NonZeroU32>,
}

/// A message to a subscriber, with QoS 0.
pub(super) struct Message {
    pub(super) topic: String,
    pub(super) payload: Bytes,
    pub(super) subscription_id: Option<NonZeroU32>,
}

impl Message {
    fn into_publish(self) -> Box<Publish> {
        Box::new(Publish {
            dup: false,
            retain: false,
            qos: QoS::AtMostOnce,
            topic: self.topic.into(),
            packet_id: None,
            payload: self.payload,
            properties: self.subscription_id.map(|id| v5::PublishProperties {
                subscription_ids: vec![id],
                ..Default::default()
            }),
        })
    }
}

/// A packet from the client.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Request {
    Connect {
        client_id: String,
        password: Option<Bytes>,
        keep_alive_secs: u16,
        will: Option<Will>,
    },
    Publish(Box<Publish>),
    /// PUBREL.
    Release(NonZeroU16),
    /// The packet id and the topic filters.
    Subscribe(NonZeroU16, Vec<TopicFilter>),
    /// The packet id and the topic filters.
    Unsubscribe(NonZeroU16, Vec<String>),
    Ping,
    Disconnect {
        /// Whether an MQTT 5 client gave any reason but a normal disconnection.
        keeps_will: bool,
    },
}

/// A packet to the client.
pub(super) enum Response {
    /// A successful CONNACK.
    Accept {
        assigned_client_id: Option<String>,
        http_port: u16,
    },
    /// PUBACK or PUBREC. Only MQTT 5 can report the rejection.
    Acknowledge(NonZeroU16, QoS, Option<MqttError>),
    /// PUBCOMP.
    Complete(NonZeroU16),
    /// A SUBACK with the granted QoS or the refusal of each topic filter.
    Subscribed(NonZeroU16, Vec<Result<QoS, MqttError>>),
    Publish(Message),
    /// An UNSUBACK for the given number of topic filters.
    Unsubscribed(NonZeroU16, usize),
    Pong,
    /// A failed CONNACK, or DISCONNECT after the login, where the version has such a packet.
    Close(MqttError),
}

enum VersionedCodec {
    V3(v3::Codec),
    V5(v5::Codec),
}

/// The codec of one connection.
pub(super) struct Codec {
    /// MQTT 3 until a CONNECT packet selects the version.
    inner: VersionedCodec,
    max_packet_bytes: usize,
    is_accepted: bool,
    /// The maximum size of a packet that the client accepts.
    client_max_packet_bytes: usize,
}

impl Codec {
    /// Creates a codec that accepts packets of up to `max_packet_bytes` after the login.
    pub(super) fn new(max_packet_bytes: usize) -> Codec {
        Codec {
            inner: VersionedCodec::V3(v3::Codec::default()),
            max_packet_bytes,
            is_accepted: false,
            client_max_packet_bytes: usize::MAX,
        }
    }

    /// Returns whether the client can be told that a message was rejected.
    pub(super) fn has_reason_codes(&self) -> bool {
        matches!(self.inner, VersionedCodec::V5(_))
    }

    /// Returns the size of the packet at the start of `input`, once its header has arrived.
    pub(super) fn packet_size(&self, input: &[u8]) -> Result<Option<usize>, MqttError> {
        let Some((&first_byte, rest)) = input.split_first() else {
            return Ok(None);
        };
        if (first_byte == CONNECT) == self.is_accepted {
            let message = "the first packet, and no other, must be CONNECT";
            return Err(MqttError::new(Reason::ProtocolError, message));
        }

        let Some(last) = rest.iter().take(4).position(|byte| byte & 0x80 == 0) else {
            return if rest.len() < 4 {
                Ok(None)
            } else {
                Err(DecodeError::InvalidLength.into())
            };
        };
        let digits = rest[..=last].iter().rev();
        let body_bytes = digits.fold(0, |sum, byte| (sum << 7) | usize::from(byte & 0x7f));
        let size = 2 + last + body_bytes;

        let (limit, name) = if self.is_accepted {
            (
                self.max_packet_bytes,
                "settings mqtt_max_packet_bytes and max_body_bytes",
            )
        } else {
            (MAX_CONNECT_BYTES, "fixed")
        };
        if size > limit {
            let message = format!(
                "MQTT packet too large: it has {size} bytes, and the limit is {limit} ({name}); \
                 send smaller messages"
            );
            return Err(MqttError::new(Reason::PacketTooLarge, message));
        }

        Ok(Some(size))
    }

    /// Removes the next packet from `input`, if it is complete. After an error, the connection
    /// must be closed.
    pub(super) fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Request>, MqttError> {
        let Some(size) = self.packet_size(input)?.filter(|size| *size <= input.len()) else {
            return Ok(None);
        };
        if !self.is_accepted {
            let version = VersionCodec.decode(&mut BytesMut::from(&input[..size]))?;
            if version.ok_or(DecodeError::InvalidLength)? == ProtocolVersion::MQTT5 {
                self.inner = VersionedCodec::V5(v5::Codec::default());
                set_clean_start(&mut input[..size]);
            }
        }

        let request = match &mut self.inner {
            VersionedCodec::V3(codec) => {
                let (packet, _) = codec.decode(input)?.ok_or(DecodeError::InvalidLength)?;
                from_v3(packet)
            }
            VersionedCodec::V5(codec) => {
                let (packet, _) = codec.decode(input)?.ok_or(DecodeError::InvalidLength)?;
                if let v5::Packet::Connect(connect) = &packet {
                    let limit = connect.max_packet_size;
                    self.client_max_packet_bytes =
                        limit.map_or(usize::MAX, |limit| limit.get() as usize);
                }
                from_v5(packet)
            }
        };

        let message = "unexpected MQTT packet: this port delivers messages with QoS 0 only";
        let unexpected = || MqttError::new(Reason::ProtocolError, message);
        request.map(Some).ok_or_else(unexpected)
    }

    /// Appends `response` to `output`, which an error leaves unchanged.
    pub(super) fn encode(
        &mut self,
        response: Response,
        output: &mut BytesMut,
    ) -> Result<(), MqttError> {
        let is_message = matches!(response, Response::Publish(_));
        let start = output.len();
        let encoded = self.encode_packet(response, output);

        let size = output.len() - start;
        let error = match encoded {
            Err(error) => MqttError::new(Reason::Unspecified, error.to_string()),
            Ok(()) if is_message && size > self.client_max_packet_bytes => {
                let message =
                    format!("gap: a row has {size} bytes; raise the client's maximum packet size");
                MqttError::new(Reason::PacketTooLarge, message)
            }
            Ok(()) => return Ok(()),
        };
        output.truncate(start);
        Err(error)
    }

    fn encode_packet(
        &mut self,
        response: Response,
        output: &mut BytesMut,
    ) -> Result<(), EncodeError> {
        self.is_accepted |= matches!(response, Response::Accept { .. });
        let is_accepted = self.is_accepted;
        let has_room = self.client_max_packet_bytes >= 2 * MAX_REASON_BYTES;
        match &mut self.inner {
            VersionedCodec::V3(codec) => match to_v3(response, is_accepted) {
                Some(packet) => codec.encode(packet, output),
                None => Ok(()),
            },
            VersionedCodec::V5(codec) => {
                let packet = to_v5(response, is_accepted, has_room, self.max_packet_bytes);
                codec.encode(packet, output)
            }
        }
    }
}

/// Sets the flag Clean Start in a CONNECT of MQTT 5. It has no effect without sessions, but the
/// library requires it of a client without an id, and paho-mqtt clears it when it reconnects.
fn set_clean_start(packet: &mut [u8]) {
    const CLEAN_START: u8 = 0x02;
    /// The type, the last byte of the length, and the name and version of the protocol.
    const FLAGS_OFFSET: usize = 9;

    let further_length_bytes = packet[1..]
        .iter()
        .take_while(|byte| *byte & 0x80 != 0)
        .count();
    if let Some(flags) = packet.get_mut(FLAGS_OFFSET + further_length_bytes) {
        *flags |= CLEAN_START;
    }
}

fn from_v3(packet: v3::Packet) -> Option<Request> {
    Some(match packet {
        v3::Packet::Connect(connect) => Request::Connect {
            client_id: connect.client_id.to_string(),
            password: connect.password.clone(),
            keep_alive_secs: connect.keep_alive,
            will: connect
                .last_will
                .as_ref()
                .map(|will| Will::new(&will.topic, &will.message)),
        },
        v3::Packet::Publish(publish) => Request::Publish(publish),
        v3::Packet::PublishRelease { packet_id } => Request::Release(packet_id),
        v3::Packet::Subscribe {
            packet_id,
            topic_filters,
        } => {
            let filters = topic_filters.iter().map(|(filter, qos)| TopicFilter {
                filter: filter.to_string(),
                qos: *qos,
                id: None,
            });
            Request::Subscribe(packet_id, filters.collect())
        }
        v3::Packet::Unsubscribe {
            packet_id,
            topic_filters,
        } => Request::Unsubscribe(
            packet_id,
            topic_filters.iter().map(ToString::to_string).collect(),
        ),
        v3::Packet::PingRequest => Request::Ping,
        v3::Packet::Disconnect => Request::Disconnect { keeps_will: false },
        _ => return None,
    })
}

fn from_v5(packet: v5::Packet) -> Option<Request> {
    Some(match packet {
        v5::Packet::Connect(connect) => Request::Connect {
            client_id: connect.client_id.to_string(),
            password: connect.password.clone(),
            keep_alive_secs: connect.keep_alive,
            will: connect
                .last_will
                .as_ref()
                .map(|will| Will::new(&will.topic, &will.message)),
        },
        v5::Packet::Publish(publish) => Request::Publish(publish),
        v5::Packet::PublishRelease(release) => Request::Release(release.packet_id),
        v5::Packet::Subscribe(request) => {
            let filters = request
                .topic_filters
                .iter()
                .map(|(filter, options)| TopicFilter {
                    filter: filter.to_string(),
                    qos: options.qos,
                    id: request.id,
                });
            Request::Subscribe(request.packet_id, filters.collect())
        }
        v5::Packet::Unsubscribe(request) => Request::Unsubscribe(
            request.packet_id,
            request
                .topic_filters
                .iter()
                .map(ToString::to_string)
                .collect(),
        ),
        v5::Packet::PingRequest => Request::Ping,
        v5::Packet::Disconnect(request) => Request::Disconnect {
            keeps_will: request.reason_code != v5::DisconnectReasonCode::NormalDisconnection,
        },
        _ => return None,
    })
}

fn to_v3(response: Response, is_accepted: bool) -> Option<v3::Packet> {
    let connect_ack = |return_code| {
        v3::Packet::ConnectAck(v3::ConnectAck {
            return_code,
            session_present: false,
        })
    };
    Some(match response {
        Response::Accept { .. } => connect_ack(v3::ConnectAckReason::ConnectionAccepted),
        Response::Acknowledge(packet_id, QoS::ExactlyOnce, _) => {
            v3::Packet::PublishReceived { packet_id }
        }
        Response::Acknowledge(packet_id, ..) => v3::Packet::PublishAck { packet_id },
        Response::Complete(packet_id) => v3::Packet::PublishComplete { packet_id },
        Response::Subscribed(packet_id, levels) => v3::Packet::SubscribeAck {
            packet_id,
            status: levels
                .into_iter()
                .map(|level| {
                    level.map_or(
                        v3::SubscribeReturnCode::Failure,
                        v3::SubscribeReturnCode::Success,
                    )
                })
                .collect(),
        },
        Response::Unsubscribed(packet_id, _) => v3::Packet::UnsubscribeAck { packet_id },
        Response::Publish(message) => v3::Packet::Publish(message.into_publish()),
        Response::Pong => v3::Packet::PingResponse,
        Response::Close(_) if is_accepted => return None,
        Response::Close(error) => connect_ack(match error.reason {
            Reason::UnsupportedVersion => v3::ConnectAckReason::UnacceptableProtocolVersion,
            Reason::InvalidClientId => v3::ConnectAckReason::IdentifierRejected,
            Reason::BadCredentials => v3::ConnectAckReason::BadUserNameOrPassword,
            Reason::NotAuthorized => v3::ConnectAckReason::NotAuthorized,
            Reason::ServerBusy | Reason::QuotaExceeded => v3::ConnectAckReason::ServiceUnavailable,
            _ => return None,
        }),
    })
}

fn subscribe_reason_v5(level: Result<QoS, MqttError>) -> v5::SubscribeAckReason {
    match level {
        Ok(QoS::AtMostOnce) => v5::SubscribeAckReason::GrantedQos0,
        Ok(QoS::AtLeastOnce) => v5::SubscribeAckReason::GrantedQos1,
        Ok(QoS::ExactlyOnce) => v5::SubscribeAckReason::GrantedQos2,
        Err(error) => v5::SubscribeAckReason::try_from(error.reason as u8)
            .unwrap_or(v5::SubscribeAckReason::UnspecifiedError),
    }
}

fn to_v5(
    response: Response,
    is_accepted: bool,
    has_room_for_text: bool,
    max_packet_bytes: usize,
) -> v5::Packet {
    let text = |error: &MqttError| has_room_for_text.then(|| error.reason_string());
    match response {
        Response::Accept {
            assigned_client_id,
            http_port,
        } => {
            let mut ack = v5::ConnectAck {
                session_expiry_interval_secs: Some(0),
                receive_max: RECEIVE_MAXIMUM,
                shared_subscription_available: false,
                max_packet_size: u32::try_from(max_packet_bytes).ok(),
                assigned_client_id: assigned_client_id.map(Into::into),
                ..Default::default()
            };
            if has_room_for_text {
                let property = (HTTP_PORT_PROPERTY.into(), http_port.to_string().into());
                ack.user_properties.push(property);
            }
            v5::Packet::ConnectAck(Box::new(ack))
        }
        Response::Acknowledge(packet_id, qos, error) => {
            let code = error.as_ref().map_or(0, |error| error.reason as u8);
            let ack = v5::PublishAck {
                packet_id,
                reason_code: v5::PublishAckReason::try_from(code)
                    .unwrap_or(v5::PublishAckReason::UnspecifiedError),
                properties: Vec::new(),
                reason_string: error.as_ref().and_then(text).map(Into::into),
            };
            match qos {
                QoS::ExactlyOnce => v5::Packet::PublishReceived(ack),
                _ => v5::Packet::PublishAck(ack),
            }
        }
        Response::Complete(packet_id) => v5::Packet::PublishComplete(v5::PublishAck2 {
            packet_id,
            ..Default::default()
        }),
        Response::Subscribed(packet_id, levels) => v5::Packet::SubscribeAck(v5::SubscribeAck {
            packet_id,
            properties: Vec::new(),
            reason_string: levels
                .iter()
                .find_map(|level| text(level.as_ref().err()?))
                .map(Into::into),
            status: levels.into_iter().map(subscribe_reason_v5).collect(),
        }),
        Response::Unsubscribed(packet_id, count) => {
            v5::Packet::UnsubscribeAck(v5::UnsubscribeAck {
                packet_id,
                properties: Vec::new(),
                reason_string: None,
                status: vec![v5::UnsubscribeAckReason::Success; count],
            })
        }
        Response::Publish(message) => v5::Packet::Publish(message.into_publish()),
        Response::Pong => v5::Packet::PingResponse,
        Response::Close(error) if is_accepted => v5::Packet::Disconnect(v5::Disconnect {
            reason_code: v5::DisconnectReasonCode::try_from(error.reason as u8)
                .unwrap_or(v5::DisconnectReasonCode::UnspecifiedError),
            reason_string: text(&error).map(Into::into),
            ..Default::default()
        }),
        Response::Close(error) => v5::Packet::ConnectAck(Box::new(v5::ConnectAck {
            reason_code: v5::ConnectAckReason::try_from(error.reason as u8)
                .unwrap_or(v5::ConnectAckReason::UnspecifiedError),
            reason_string: text(&error).map(Into::into),
            ..Default::default()
        })),
    }
}
