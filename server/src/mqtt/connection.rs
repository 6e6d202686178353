//! The login and the packet loop of a connection.
//!
//! The password is the access token, and the user name is ignored. The server keeps no session, so
//! CONNACK never reports one.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use cluster::{Permission, TokenHash};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Services;
use super::codec::{MqttError, Publish, QoS, Reason, Request, Response};
use super::store::{MessageWriter, Outcome};
use super::transport::{Socket, Transport};
use crate::auth::verifier::Credential;
use crate::net::accept::{AcceptedConnection, Shutdown, wait_for_shutdown};
use crate::net::slots::{ConnectionSlot, PortFullError};

/// Time from the connection to the end of the login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of messages that a connection writes together.
const MAX_BATCH_MESSAGES: usize = 256;
/// The largest packet that MQTT can encode.
const MAX_PACKET_BYTES: u64 = (1 << 28) - 1;

/// A client that has logged in.
struct Connection<'a> {
    services: &'a Services,
    transport: Transport,
    /// Unique within the process.
    id: u64,
    client_id: String,
    credential: Credential,
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        self.services.options.metrics.connections.dec();
    }
}

/// Serves one connection until the client disconnects, an error occurs, its token is revoked or the
/// node shuts down.
pub(super) async fn serve_connection(services: Arc<Services>, accepted: AcceptedConnection) {
    let AcceptedConnection {
        stream,
        slot,
        mut shutdown,
        ..
    } = accepted;

    // The stages other than reading are boxed to keep the task of an idle connection small.
    let login = tokio::select! {
        login = Box::pin(timeout(LOGIN_TIMEOUT, log_in(&services, stream, &slot))) => login,
        _ = wait_for_shutdown(&mut shutdown) => return,
    };
    let Ok(Some(mut connection)) = login else {
        return;
    };

    let credential = connection.credential.clone();
    let error = tokio::select! {
        biased;
        error = services.options.verifier.wait_for_revocation(credential) => {
            Some(MqttError::new(Reason::NotAuthorized, error.to_string()))
        }
        result = connection.serve(&mut shutdown) => result.err(),
    };

    slot.demote();
    Box::pin(connection.transport.close(error)).await;
}

async fn log_in<'a>(
    services: &'a Services,
    stream: TcpStream,
    slot: &ConnectionSlot,
) -> Option<Connection<'a>> {
    let options = &services.options;
    let socket = negotiate_tls(services, stream).await.ok()?;
    let max_packet_bytes = options
        .max_packet_bytes
        .min(options.ingest.max_body_bytes())
        .min(MAX_PACKET_BYTES);
    let mut transport = Transport::new(socket, max_packet_bytes as usize);
    let id = services.next_connection_id.fetch_add(1, Relaxed);

    let accepted = match transport.wait_for_request(&options.ingest).await {
        Ok(true) => accept_client(services, &mut transport, slot, id),
        Ok(false) => return None,
        Err(error) => Err(error),
    };
    match accepted {
        Ok((client_id, credential)) => {
            options.metrics.connections.inc();
            Some(Connection {
                services,
                transport,
                id,
                client_id,
                credential,
            })
        }
        Err(error) => {
            options.metrics.rejected_connections.inc();
            transport.close(Some(error)).await;
            None
        }
    }
}

async fn negotiate_tls(services: &Services, stream: TcpStream) -> io::Result<Box<dyn Socket>> {
    stream.set_nodelay(true)?;
    let Some(tls) = &services.options.tls else {
        return Ok(Box::new(stream));
    };
    let mut config = (*tls.server()).clone();
    config.alpn_protocols = vec![b"mqtt".to_vec()];
    match services
        .handshakes
        .accept_with(Arc::new(config), stream)
        .await
    {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => {
            tracing::debug!(%error, "TLS handshake of an MQTT client failed");
            Err(error)
        }
    }
}

/// Handles the buffered CONNECT packet. Returns the client's id and credential.
fn accept_client(
    services: &Services,
    transport: &mut Transport,
    slot: &ConnectionSlot,
    connection_id: u64,
) -> Result<(String, Credential), MqttError> {
    let options = &services.options;
    let Some(Request::Connect {
        client_id,
        password,
        keep_alive_secs,
    }) = transport.buffered_request()?
    else {
        return Err(MqttError::new(Reason::ProtocolError, "expected CONNECT"));
    };

    let credential = match password.filter(|_| !options.verifier.is_auth_disabled()) {
        Some(secret) => {
            Credential::Token(TokenHash::from_secret(&String::from_utf8_lossy(&secret)))
        }
        None => Credential::Anonymous,
    };
    let Ok(access) = options.verifier.verify(&credential) else {
        let message = "authentication failed: use a valid access token as the password";
        return Err(MqttError::new(Reason::BadCredentials, message));
    };
    let database = access.only_database().map(|name| &**name);
    if let Err(error) = access.check(Permission::Write, database) {
        let message = format!("{error}: use a token with the write permission");
        return Err(MqttError::new(Reason::NotAuthorized, message));
    }

    slot.promote().map_err(|PortFullError { limit }| {
        let message = format!(
            "too many connections: the limit is {limit} (setting mqtt_max_connections); retry later"
        );
        MqttError::new(Reason::ServerBusy, message)
    })?;

    // A client may be silent for one and a half times its keep-alive (MQTT 5, section 3.1.2.10).
    let idle_timeout = Duration::from_millis(u64::from(keep_alive_secs) * 1_500);
    transport.idle_timeout = (keep_alive_secs > 0).then_some(idle_timeout);

    let assigned = client_id
        .is_empty()
        .then(|| format!("auto-{connection_id}"));
    transport.send(Response::Accept {
        assigned_client_id: assigned.clone(),
        http_port: options.http_port,
    })?;
    Ok((assigned.unwrap_or(client_id), credential))
}

impl Connection<'_> {
    async fn serve(&mut self, shutdown: &mut Shutdown) -> Result<(), MqttError> {
        let services = self.services;
        while self.transport.flush().await {
            let is_open = tokio::select! {
                biased;
                _ = wait_for_shutdown(shutdown) => {
                    let message = "the node is shutting down: reconnect";
                    return Err(MqttError::new(Reason::ShuttingDown, message));
                }
                is_open = self.transport.wait_for_request(&services.options.ingest) => is_open,
            };
            let is_open = is_open.inspect_err(|error| self.record_invalid_packet(error))?;
            if !is_open || !Box::pin(self.handle_buffered_requests()).await? {
                break;
            }
        }
        Ok(())
    }

    /// Handles all complete requests in order. Returns `false` after DISCONNECT.
    async fn handle_buffered_requests(&mut self) -> Result<bool, MqttError> {
        let mut batch: Vec<Publish> = Vec::new();
        loop {
            let request = self.transport.buffered_request();
            if !matches!(&request, Ok(Some(Request::Publish(next))) if can_join(&batch, next)) {
                self.store(std::mem::take(&mut batch)).await?;
            }

            let response = match request.inspect_err(|error| self.record_invalid_packet(error))? {
                None => return Ok(true),
                // The codec rejects a second CONNECT.
                Some(Request::Disconnect | Request::Connect { .. }) => return Ok(false),
                Some(Request::Publish(message)) => {
                    batch.push(*message);
                    continue;
                }
                Some(Request::Release(id)) => {
                    self.services.receipts.release(&self.client_id, id);
                    Response::Complete(id)
                }
                Some(Request::Subscribe(id, count)) => Response::RefuseSubscribe(id, count),
                Some(Request::Unsubscribe(id, count)) => Response::Unsubscribed(id, count),
                Some(Request::Ping) => Response::Pong,
            };
            self.transport.send(response)?;
        }
    }

    /// Writes `batch` and queues the acknowledgements, up to a message that closes the connection.
    async fn store(&mut self, batch: Vec<Publish>) -> Result<(), MqttError> {
        if batch.is_empty() {
            return Ok(());
        }

        let services = self.services;
        let client_id = self.client_id.as_str();
        let id = self.id;
        let receipts = &services.receipts;
        let metrics = &services.options.metrics;

        metrics.messages.inc_by(batch.len() as u64);
        let writer = message_writer(services, &self.credential, client_id).inspect_err(|_| {
            metrics.rejected_messages.inc_by(batch.len() as u64);
        })?;

        let mut new_messages: Vec<&Publish> = Vec::with_capacity(batch.len());
        let mut is_new = Vec::with_capacity(batch.len());
        for message in &batch {
            let is_repeated = receipts.contains(client_id, id, message);
            new_messages.extend((!is_repeated).then_some(message));
            is_new.push(!is_repeated);
        }

        let mut outcomes = writer.write_all(&new_messages).await.into_iter();
        let mut result = Ok(());
        for (message, is_new) in batch.iter().zip(is_new) {
            let outcome = if is_new {
                outcomes.next().expect("each message has an outcome")
            } else {
                Outcome::Stored
            };
            match outcome {
                Outcome::Stored => receipts.insert(client_id, id, message),
                Outcome::Rejected(_) => _ = metrics.rejected_messages.inc(),
                Outcome::Failed(_) => _ = metrics.failed_messages.inc(),
            }
            if result.is_ok() {
                result = acknowledge(&mut self.transport, message, outcome);
            }
        }
        result
    }

    /// Counts and records `error` if a packet was at fault.
    fn record_invalid_packet(&self, error: &MqttError) {
        use Reason::{MalformedPacket, PacketTooLarge, ProtocolError};
        if matches!(
            error.reason,
            MalformedPacket | PacketTooLarge | ProtocolError
        ) {
            self.services.options.metrics.rejected_messages.inc();
            if let Ok(writer) = message_writer(self.services, &self.credential, &self.client_id) {
                writer.record_unroutable("", &[], &error.message);
            }
        }
    }
}

/// Returns whether `next` can be written together with `batch`. A repeated QoS 2 message must wait
/// for the receipt of the original.
fn can_join(batch: &[Publish], next: &Publish) -> bool {
    let is_repeated = next.qos == QoS::ExactlyOnce
        && batch
            .iter()
            .any(|message| message.packet_id == next.packet_id);
    batch.len() < MAX_BATCH_MESSAGES && !is_repeated
}

/// Returns a writer with the client's current rights. Fails if its token has been revoked.
fn message_writer<'a>(
    services: &'a Services,
    credential: &Credential,
    client_id: &'a str,
) -> Result<MessageWriter<'a>, MqttError> {
    let access = services.options.verifier.verify(credential);
    Ok(MessageWriter {
        options: &services.options,
        access: access.map_err(|error| MqttError::new(Reason::NotAuthorized, error.to_string()))?,
        client_id,
    })
}

/// Queues the acknowledgement of `message`, or returns the error that closes the connection.
fn acknowledge(
    transport: &mut Transport,
    message: &Publish,
    outcome: Outcome,
) -> Result<(), MqttError> {
    let can_report = message.packet_id.is_some() && transport.codec.has_reason_codes();
    let rejection = match outcome {
        Outcome::Stored => None,
        Outcome::Rejected(error) if can_report || error.reason != Reason::NotAuthorized => {
            Some(error)
        }
        Outcome::Rejected(error) | Outcome::Failed(error) => return Err(error),
    };
    match message.packet_id {
        Some(id) => transport.send(Response::Acknowledge(id, message.qos, rejection)),
        None => Ok(()),
    }
}
