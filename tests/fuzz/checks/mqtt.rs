//! Checks the MQTT codec on arbitrary bytes from a client. It does not panic; every request has a
//! response that can be encoded; and the result does not depend on how the bytes arrive.
//!
//! The module that includes this file provides `codec`.

use bytes::BytesMut;

use super::codec::{Codec, MqttError, Reason, Request, Response};

const MAX_PACKET_BYTES: usize = 1_000;

/// Returns the number of packets that were decoded.
pub(crate) fn check(data: &[u8]) -> usize {
    let whole = converse(data, data.len().max(1));
    assert_eq!(converse(data, 1), whole);
    whole.0.len()
}

/// Feeds `data` in chunks. Returns the requests and the bytes of their responses.
fn converse(data: &[u8], chunk_bytes: usize) -> (Vec<Request>, BytesMut) {
    let mut codec = Codec::new(MAX_PACKET_BYTES);
    let mut input = BytesMut::new();
    let mut output = BytesMut::new();
    let mut requests = Vec::new();
    for chunk in data.chunks(chunk_bytes) {
        input.extend_from_slice(chunk);
        while let Some(request) = codec.decode(&mut input).transpose() {
            let request = match request {
                Ok(request) => request,
                Err(error) => {
                    codec.encode(Response::Close(error), &mut output).unwrap();
                    return (requests, output);
                }
            };
            let is_connect = matches!(request, Request::Connect { .. });
            assert_eq!(is_connect, requests.is_empty());
            if let Some(response) = respond(&request) {
                codec.encode(response, &mut output).unwrap();
            }
            requests.push(request);
        }
    }
    (requests, output)
}

fn respond(request: &Request) -> Option<Response> {
    Some(match request {
        Request::Connect { .. } => Response::Accept {
            assigned_client_id: None,
            http_port: 2558,
        },
        Request::Publish(message) => {
            assert!(message.payload.len() < MAX_PACKET_BYTES);
            // A rejection quotes the client's input.
            let text = String::from_utf8_lossy(&message.payload);
            let error = MqttError::new(Reason::InvalidPayload, text);
            Response::Acknowledge(message.packet_id?, message.qos, Some(error))
        }
        Request::Release(id) => Response::Complete(*id),
        Request::Subscribe(id, filters) => {
            Response::Subscribed(*id, filters.iter().map(|filter| Ok(filter.qos)).collect())
        }
        Request::Unsubscribe(id, filters) => Response::Unsubscribed(*id, filters.len()),
        Request::Ping => Response::Pong,
        Request::Disconnect { .. } => return None,
    })
}
