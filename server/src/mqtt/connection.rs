//! The login and the packet loop of a connection.
//!
//! The password is an access token or a device token, and the user name is ignored. The server keeps no session, so
//! CONNACK never reports one.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use cluster::Access;
use futures::FutureExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::codec::{MqttError, Publish, QoS, Reason, Request, Response, TopicFilter};
use super::overload::{MAX_QUOTA_WAIT, wait_for_quota};
use super::store::{Activity, MessageWriter, Outcome};
use super::subscriptions::Subscriptions;
use super::transport::{Socket, Transport};
use super::will::PendingWill;
use super::{Services, log};
use crate::auth::verifier::{AuthError, Credential};
use crate::net::accept::{AcceptedConnection, Shutdown, wait_for_shutdown};
use crate::net::slots::{ConnectionSlot, PortFullError};

/// Time from the connection to the end of the login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of messages that a connection writes together.
const MAX_BATCH_MESSAGES: usize = 256;
/// Maximum number of topic filters in one SUBSCRIBE.
const MAX_TOPIC_FILTERS: usize = 1_024;
/// The largest packet that MQTT can encode.
const MAX_PACKET_BYTES: u64 = (1 << 28) - 1;

/// The connection of a client that has logged in.
struct Connection<'a> {
    client: Client<'a>,
    transport: Transport,
    will: Option<PendingWill<'a>>,
    subscriptions: Subscriptions,
}

/// A client that has logged in.
struct Client<'a> {
    services: &'a Services,
    /// Unique within the process.
    connection_id: u64,
    id: String,
    credential: Credential,
    address: IpAddr,
    /// The name under which its QoS 2 receipts are kept. A device cannot use that of another.
    receipt_owner: String,
    activity: Activity,
}

impl Drop for Client<'_> {
    fn drop(&mut self) {
        self.services.options.metrics.connections.dec();
    }
}

/// Serves one connection until the client disconnects, an error occurs, its token is revoked or the
/// node shuts down.
pub(super) async fn serve_connection(services: Arc<Services>, accepted: AcceptedConnection) {
    let AcceptedConnection {
        stream,
        peer,
        slot,
        mut shutdown,
    } = accepted;

    // The stages other than reading are boxed to keep the task of an idle connection small.
    let login = tokio::select! {
        login = Box::pin(timeout(LOGIN_TIMEOUT, log_in(&services, stream, peer, &slot))) => login,
        _ = wait_for_shutdown(&mut shutdown) => return,
    };
    let Ok(Some(mut connection)) = login else {
        return;
    };

    let credential = connection.client.credential.clone();
    let error = tokio::select! {
        biased;
        error = services.options.verifier.wait_for_revocation(credential) => {
            Some(MqttError::new(Reason::NotAuthorized, error.to_string()))
        }
        result = connection.serve(&mut shutdown) => result.err(),
    };

    Box::pin(connection.close(error, &slot)).await;
}

async fn log_in<'a>(
    services: &'a Services,
    stream: TcpStream,
    peer: SocketAddr,
    slot: &ConnectionSlot,
) -> Option<Connection<'a>> {
    let options = &services.options;
    let socket = negotiate_tls(services, stream).await.ok()?;
    let max_packet_bytes = options
        .max_packet_bytes
        .min(options.ingest.max_body_bytes())
        .min(MAX_PACKET_BYTES) as usize;
    let mut transport = Transport::new(socket, max_packet_bytes);

    let accepted = match transport.wait_for_request(&options.ingest).await {
        Ok(true) => {
            accept_client(services, &mut transport, peer.ip(), slot, max_packet_bytes).await
        }
        Ok(false) => return None,
        Err(error) => Err(error),
    };
    match accepted {
        Ok((client, will)) => Some(Connection {
            client,
            transport,
            will,
            subscriptions: Subscriptions::default(),
        }),
        Err(error) => {
            options.metrics.rejected_connections.inc();
            log::rejected_login(peer, error.reason);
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

/// Handles the buffered CONNECT packet. Returns the client and its will.
async fn accept_client<'a>(
    services: &'a Services,
    transport: &mut Transport,
    address: IpAddr,
    slot: &ConnectionSlot,
    max_packet_bytes: usize,
) -> Result<(Client<'a>, Option<PendingWill<'a>>), MqttError> {
    let options = &services.options;
    let Some(Request::Connect {
        client_id,
        password,
        keep_alive_secs,
        will,
    }) = transport.buffered_request()?
    else {
        return Err(MqttError::new(Reason::ProtocolError, "expected CONNECT"));
    };

    let access = authenticate(services, password.as_deref()).await?;
    if let Some(quota) = options.verifier.devices.quota(&access) {
        let will_bytes = will.as_ref().map_or(0, |will| will.payload.len());
        wait_for_quota(&quota, will_bytes, Instant::now() + MAX_QUOTA_WAIT).await?;
    }
    let credential = Credential::from_access(&access);
    options.verifier.check_connection_limit(&credential, slot)?;

    let will = will
        .map(|will| services.wills.admit(will, max_packet_bytes))
        .transpose()?;
    slot.promote().map_err(|PortFullError { limit }| {
        let message = format!(
            "too many connections: the limit is {limit} (setting mqtt_max_connections); retry later"
        );
        MqttError::new(Reason::ServerBusy, message)
    })?;

    // A client may be silent for one and a half times its keep-alive (MQTT 5, section 3.1.2.10).
    let idle_timeout = Duration::from_millis(u64::from(keep_alive_secs) * 1_500);
    transport.idle_timeout = (keep_alive_secs > 0).then_some(idle_timeout);

    let connection_id = services.next_connection_id.fetch_add(1, Relaxed);
    let assigned = client_id
        .is_empty()
        .then(|| format!("auto-{connection_id}"));
    transport.send(Response::Accept {
        assigned_client_id: assigned.clone(),
        http_port: options.http_port,
    })?;

    options.metrics.connections.inc();
    let id = assigned.unwrap_or(client_id);
    let receipt_owner = match (access.scoped_key(&id), access.device()) {
        (Some(key), _) => key.to_u128().to_string(),
        (None, Some(token)) => format!("{:?}", [&*token.issuer, &token.device, &id]),
        (None, None) => format!("{id:?}"),
    };
    let client = Client {
        services,
        connection_id,
        id,
        address,
        receipt_owner,
        credential,
        activity: Activity::default(),
    };
    client.record_packet();
    Ok((client, will))
}

/// Returns the rights of a client that logs in with `password`.
async fn authenticate(services: &Services, password: Option<&[u8]>) -> Result<Access, MqttError> {
    let verifier = &services.options.verifier;
    let access = match password.filter(|_| !verifier.is_auth_disabled()) {
        Some(secret) => {
            verifier
                .authenticate(&String::from_utf8_lossy(secret))
                .await
        }
        None => verifier.verify(&Credential::Anonymous),
    };
    access.map_err(|error| {
        let reason = match error {
            AuthError::MissingToken | AuthError::UnknownToken => {
                "use a valid access token as the password".to_owned()
            }
            other => other.to_string(),
        };
        MqttError::new(
            Reason::BadCredentials,
            format!("authentication failed: {reason}"),
        )
    })
}

impl Connection<'_> {
    async fn serve(&mut self, shutdown: &mut Shutdown) -> Result<(), MqttError> {
        while self.transport.flush().await {
            let is_open = tokio::select! {
                biased;
                _ = wait_for_shutdown(shutdown) => {
                    let message = "the node is shutting down: reconnect";
                    return Err(MqttError::new(Reason::ShuttingDown, message));
                }
                is_open = self.wait_for_request() => is_open,
            };
            if !is_open? || !Box::pin(self.handle_buffered_requests()).await? {
                break;
            }
        }
        Ok(())
    }

    /// Reads until a request is complete. Returns `false` if the connection has ended.
    async fn wait_for_request(&mut self) -> Result<bool, MqttError> {
        if !self.subscriptions.is_empty() && !Box::pin(self.deliver_until_input()).await? {
            return Ok(false);
        }

        let ingest = &self.client.services.options.ingest;
        let is_open = self.transport.wait_for_request(ingest).await;
        is_open.inspect_err(|error| self.client.record_invalid_packet(error))
    }

    /// Sends rows until a request starts to arrive. Returns `false` if the connection has ended.
    ///
    /// Rows and requests take turns, so that neither starves the other.
    async fn deliver_until_input(&mut self) -> Result<bool, MqttError> {
        let idle_since = Instant::now();
        loop {
            let message = tokio::select! {
                biased;
                message = self.subscriptions.next() => message?,
                is_open = self.transport.wait_for_input(idle_since) => return is_open,
            };
            self.subscriptions.send(message, &mut self.transport)?;
            if !self.transport.flush().await {
                return Ok(false);
            }

            tokio::task::yield_now().await;
            if let Some(is_open) = self.transport.wait_for_input(idle_since).now_or_never() {
                return is_open;
            }
        }
    }

    /// Handles all complete requests in order. Returns `false` after DISCONNECT.
    async fn handle_buffered_requests(&mut self) -> Result<bool, MqttError> {
        self.client.record_packet();
        let mut batch: Vec<Publish> = Vec::new();
        loop {
            let request = self.transport.buffered_request();
            if !matches!(&request, Ok(Some(Request::Publish(next))) if can_join(&batch, next)) {
                self.store(std::mem::take(&mut batch)).await?;
            }

            let request = request.inspect_err(|error| self.client.record_invalid_packet(error))?;
            let response = match request {
                None => return Ok(true),
                // The codec rejects a second CONNECT.
                Some(Request::Connect { .. }) => return Ok(false),
                Some(Request::Disconnect { keeps_will }) => {
                    self.will = self.will.take().filter(|_| keeps_will);
                    return Ok(false);
                }
                Some(Request::Publish(message)) => {
                    batch.push(*message);
                    continue;
                }
                Some(Request::Release(id)) => {
                    self.client
                        .services
                        .receipts
                        .release(&self.client.receipt_owner, id);
                    Response::Complete(id)
                }
                Some(Request::Subscribe(id, filters)) => {
                    Response::Subscribed(id, self.subscribe(filters).await?)
                }
                Some(Request::Unsubscribe(id, filters)) => {
                    self.subscriptions.remove(&filters);
                    Response::Unsubscribed(id, filters.len())
                }
                Some(Request::Ping) => Response::Pong,
            };
            self.transport.send(response)?;
        }
    }

    /// Returns the granted QoS or the refusal of each filter. A transient failure closes the
    /// connection instead, because clients repeat a connection, but not a refused subscription.
    async fn subscribe(
        &mut self,
        filters: Vec<TopicFilter>,
    ) -> Result<Vec<Result<QoS, MqttError>>, MqttError> {
        if filters.len() > MAX_TOPIC_FILTERS {
            let message =
                format!("too many topic filters: send at most {MAX_TOPIC_FILTERS} per packet");
            return Err(MqttError::new(Reason::QuotaExceeded, message));
        }
        let access = self.client.access()?;
        let cluster = &self.client.services.options.cluster;

        let mut levels = Vec::with_capacity(filters.len());
        for filter in filters {
            let level = self.subscriptions.add(cluster, &access, filter).await;
            match level.inspect_err(|error| log::rejected_message(error.reason)) {
                Err(error) if error.reason == Reason::ServerBusy => return Err(error),
                level => levels.push(level),
            }
        }
        Ok(levels)
    }

    /// Writes `batch` and queues the acknowledgements, up to a message that closes the connection.
    async fn store(&mut self, mut batch: Vec<Publish>) -> Result<(), MqttError> {
        if batch.is_empty() {
            return Ok(());
        }

        let services = self.client.services;
        let client_id = self.client.receipt_owner.as_str();
        let id = self.client.connection_id;
        let receipts = &services.receipts;
        let metrics = &services.options.metrics;

        metrics.messages.inc_by(batch.len() as u64);
        let writer = self.client.message_writer().inspect_err(|_| {
            metrics.rejected_messages.inc_by(batch.len() as u64);
        })?;

        let admitted = self.client.limit_to_quota(&writer.access, &mut batch).await;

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
            writer.record_outcome(&outcome);
            if matches!(outcome, Outcome::Stored) {
                receipts.insert(client_id, id, message);
            }
            if result.is_ok() {
                result = acknowledge(&mut self.transport, message, outcome);
            }
        }
        result.and(admitted)
    }

    /// Sends `error`, closes the connection and stores its will, unless the node is shutting down.
    async fn close(&mut self, error: Option<MqttError>, slot: &ConnectionSlot) {
        self.subscriptions = Subscriptions::default();
        let is_shutdown = matches!(&error, Some(error) if error.reason == Reason::ShuttingDown);
        let will = self.will.take().filter(|_| !is_shutdown);
        let client = &self.client;

        let store_will = async {
            if let Some(will) = will
                && let Ok(mut writer) = client.message_writer()
            {
                writer.base_timestamp = Some(ingest::rows::timestamps::align_base(
                    client.activity.latest(),
                    1,
                ));
                will.store(&writer).await;
            }
            // A demoted connection can be evicted, which would lose the will.
            slot.demote();
        };
        tokio::join!(biased; store_will, self.transport.close(error));
    }
}

impl Client<'_> {
    /// Records that a packet has arrived.
    fn record_packet(&self) {
        self.activity.advance_to(self.services.options.ingest.now());
    }

    /// Returns the client's current rights. Fails if its token has been revoked.
    fn access(&self) -> Result<Access, MqttError> {
        match self.services.options.verifier.verify(&self.credential) {
            Ok(access) => Ok(access.with_address(self.address)),
            Err(error) => Err(MqttError::new(Reason::NotAuthorized, error.to_string())),
        }
    }

    /// Returns a writer with the client's current rights. Fails if its token has been revoked.
    fn message_writer(&self) -> Result<MessageWriter<'_>, MqttError> {
        Ok(MessageWriter {
            options: &self.services.options,
            access: self.access()?,
            client_id: &self.id,
            activity: &self.activity,
            base_timestamp: None,
        })
    }

    /// Slows a device down to its quota. Removes the messages that would wait too long, and then
    /// fails, so that the device sends them again on its next connection.
    async fn limit_to_quota(
        &self,
        access: &Access,
        batch: &mut Vec<Publish>,
    ) -> Result<(), MqttError> {
        let devices = &self.services.options.verifier.devices;
        let Some(quota) = devices.quota(access) else {
            return Ok(());
        };

        let deadline = Instant::now() + MAX_QUOTA_WAIT;
        for (index, message) in batch.iter().enumerate() {
            let bytes = message.topic.len() + message.payload.len();
            if let Err(error) = wait_for_quota(&quota, bytes, deadline).await {
                let error = MqttError::from(error);
                log::rejected_message(error.reason);
                devices
                    .quota_rejections
                    .inc_by((batch.len() - index) as u64);
                batch.truncate(index);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Counts and records `error` if a packet was at fault.
    fn record_invalid_packet(&self, error: &MqttError) {
        use Reason::{MalformedPacket, PacketTooLarge, ProtocolError};
        if matches!(
            error.reason,
            MalformedPacket | PacketTooLarge | ProtocolError
        ) {
            self.services.options.metrics.rejected_messages.inc();
            log::rejected_message(error.reason);
            if let Ok(writer) = self.message_writer() {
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
