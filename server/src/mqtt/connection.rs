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
use super::store::{Activity, MessageWriter, Outcome};
use super::subscriptions::Subscriptions;
use super::transport::{Socket, Transport};
use super::will::PendingWill;
use super::{Services, log, overload};
use crate::auth::quota::DeviceQuota;
use crate::auth::verifier::{AuthError, Credential};
use crate::net::accept::{AcceptedConnection, Shutdown, wait_for_shutdown};
use crate::net::slots::{ConnectionSlot, PortFullError};

/// Time from the connection to the end of the login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of requests in one turn of a connection. Their messages are written together.
const MAX_TURN_REQUESTS: usize = 256;
/// Maximum number of bytes that a closing connection reads. It exceeds a socket's usual receive
/// buffer, and ends the connection of a client that keeps sending.
const MAX_DRAINED_BYTES: usize = 8 << 20;
/// Total time for which a closing connection waits for input. TCP needs a round trip to deliver the
/// bytes that a full socket has held back.
const DRAIN_GRACE: Duration = Duration::from_millis(250);
/// Interval at which a waiting message checks whether its quota still applies.
const QUOTA_CHECK_INTERVAL: Duration = Duration::from_millis(250);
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

/// The reason why the packet loop of a connection ends.
enum Ending {
    /// The client has ended the connection, and all its requests are handled.
    Finished,
    /// A request has failed, so the later ones must not be handled.
    Abort(MqttError),
    /// The server ends the connection, after it has stored the messages that have arrived.
    Drain(Option<MqttError>),
}

impl From<MqttError> for Ending {
    fn from(error: MqttError) -> Ending {
        Ending::Abort(error)
    }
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
        error = connection.serve(&mut shutdown) => error,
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
    let mut transport = Transport::new(socket, max_packet_bytes, services.read_ahead.clone());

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
        overload::charge_login(&quota, will_bytes).await?;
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

    transport.keep_alive =
        (keep_alive_secs > 0).then(|| Duration::from_secs(keep_alive_secs.into()));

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
    /// Handles requests until the connection ends. Returns the error to close it with.
    async fn serve(&mut self, shutdown: &mut Shutdown) -> Option<MqttError> {
        let ending = loop {
            if let Err(ending) = self.wait_for_turn(shutdown).await {
                break ending;
            }
            if let Err(ending) = Box::pin(self.handle_buffered_requests()).await {
                break ending;
            }
        };

        match ending {
            Ending::Finished => None,
            Ending::Abort(error) => Some(error),
            Ending::Drain(error) => match Box::pin(self.drain()).await {
                Err(Ending::Abort(failure)) => error.or(Some(failure)),
                _ => error,
            },
        }
    }

    /// Sends the queued responses and waits for a complete request.
    async fn wait_for_turn(&mut self, shutdown: &mut Shutdown) -> Result<(), Ending> {
        if !self.transport.flush().await {
            return Err(Ending::Drain(None));
        }
        tokio::select! {
            biased;
            _ = wait_for_shutdown(shutdown) => {
                let message = "the node is shutting down: reconnect";
                Err(Ending::Drain(Some(MqttError::new(Reason::ShuttingDown, message))))
            }
            result = self.wait_for_request() => result,
        }
    }

    /// Handles the requests that have arrived, in the input buffer and in that of the socket.
    async fn drain(&mut self) -> Result<(), Ending> {
        self.transport.is_draining = true;
        self.subscriptions = Subscriptions::default();

        let mut drained_bytes = 0;
        let mut grace = DRAIN_GRACE;
        while drained_bytes < MAX_DRAINED_BYTES
            && let Some(bytes) = self.transport.read_within(&mut grace).await
        {
            drained_bytes += bytes;
            self.handle_buffered_requests().await?;
        }
        while self.transport.has_buffered_request() {
            self.handle_buffered_requests().await?;
        }
        Ok(())
    }

    /// Reads until a request is complete.
    async fn wait_for_request(&mut self) -> Result<(), Ending> {
        if !self.subscriptions.is_empty() {
            match Box::pin(self.deliver_until_input()).await {
                Ok(true) => {}
                result => return Err(Ending::Drain(result.err())),
            }
        }

        let ingest = &self.client.services.options.ingest;
        let is_open = self.transport.wait_for_request(ingest).await;
        let is_open = is_open.inspect_err(|error| self.client.record_invalid_packet(error))?;
        is_open.then_some(()).ok_or(Ending::Finished)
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

    /// Handles one turn of complete requests in order. A wait for the quota ends the turn, so that
    /// acknowledgements and rows keep flowing.
    async fn handle_buffered_requests(&mut self) -> Result<(), Ending> {
        self.client.record_packet();
        let quota = self.client.quota();
        let mut batch: Vec<Publish> = Vec::new();
        for _ in 0..MAX_TURN_REQUESTS {
            let request = self.transport.buffered_request();
            if !matches!(&request, Ok(Some(Request::Publish(next))) if can_join(&batch, next)) {
                self.store(std::mem::take(&mut batch)).await?;
            }

            let request = request.inspect_err(|error| self.client.record_invalid_packet(error))?;
            let response = match request {
                None => break,
                // The codec rejects a second CONNECT.
                Some(Request::Connect { .. }) => return Err(Ending::Finished),
                Some(Request::Disconnect { keeps_will }) => {
                    self.will = self.will.take().filter(|_| keeps_will);
                    return Err(Ending::Finished);
                }
                Some(Request::Publish(message)) => {
                    let bytes = message.topic.len() + message.payload.len();
                    let must_wait = quota
                        .as_ref()
                        .is_some_and(|quota| overload::try_charge(quota, bytes).is_err());
                    if must_wait {
                        self.store(std::mem::take(&mut batch)).await?;
                        self.wait_for_quota(bytes).await;
                    }
                    batch.push(*message);
                    if must_wait {
                        break;
                    }
                    continue;
                }
                Some(Request::Release(id)) => {
                    self.client
                        .services
                        .receipts
                        .release(&self.client.receipt_owner, id);
                    Response::Complete(id)
                }
                Some(Request::Subscribe(..)) if self.transport.is_draining => continue,
                Some(Request::Subscribe(id, filters)) => {
                    let levels = self.subscribe(filters).await;
                    Response::Subscribed(id, levels.map_err(|error| Ending::Drain(Some(error)))?)
                }
                Some(Request::Unsubscribe(id, filters)) => {
                    self.subscriptions.remove(&filters);
                    Response::Unsubscribed(id, filters.len())
                }
                Some(Request::Ping) => Response::Pong,
            };
            self.transport.send(response)?;
        }
        Ok(self.store(batch).await?)
    }

    /// Waits until the device's quota has room for a message of `bytes`, and counts it.
    async fn wait_for_quota(&mut self, bytes: usize) {
        let devices = &self.client.services.options.verifier.devices;
        devices.quota_rejections.inc();
        let charge = self.client.charge_quota(bytes);
        self.transport.read_ahead_during(charge).await;

        if self.transport.has_input_ended()
            && let Some(will) = &mut self.will
        {
            will.pin_at(self.client.activity.latest());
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
        let is_mqtt_5 = self.transport.codec.has_reason_codes();

        let mut levels = Vec::with_capacity(filters.len());
        for filter in filters {
            let level = self
                .subscriptions
                .add(cluster, &access, filter, is_mqtt_5)
                .await;
            match level.inspect_err(|error| log::rejected_message(error.reason)) {
                Err(error) if error.reason == Reason::ServerBusy => return Err(error),
                level => levels.push(level),
            }
        }
        Ok(levels)
    }

    /// Writes `batch` and queues the acknowledgements, up to a message that closes the connection.
    async fn store(&mut self, batch: Vec<Publish>) -> Result<(), MqttError> {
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

        if let Some(will) = &mut self.will {
            will.follow(&batch);
        }

        let mut new_messages: Vec<&Publish> = Vec::with_capacity(batch.len());
        let mut is_new = Vec::with_capacity(batch.len());
        for message in &batch {
            let is_repeated = receipts.contains(client_id, id, message);
            new_messages.extend((!is_repeated).then_some(message));
            is_new.push(!is_repeated);
        }

        let write = writer.write_all(&new_messages);
        let mut outcomes = self.transport.read_ahead_during(write).await.into_iter();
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
        result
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
                let time = will.pinned_time.unwrap_or(client.activity.latest());
                writer.base_timestamp = Some(ingest::rows::timestamps::align_base(time, 1));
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

    /// Returns the quota of a device. None applies at shutdown, which must not wait for a backlog.
    fn quota(&self) -> Option<Arc<DeviceQuota>> {
        let options = &self.services.options;
        options.ingest.ensure_not_draining().ok()?;
        options.verifier.devices.quota(&self.access().ok()?)
    }

    /// Waits until a message of `bytes` is counted against the quota, or none applies.
    async fn charge_quota(&self, bytes: usize) {
        while let Some(quota) = self.quota() {
            let replaced = async {
                while self
                    .quota()
                    .is_some_and(|current| Arc::ptr_eq(&current, &quota))
                {
                    tokio::time::sleep(QUOTA_CHECK_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                () = overload::charge(&quota, bytes) => return,
                () = replaced => {}
            }
        }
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
    next.qos != QoS::ExactlyOnce
        || batch
            .iter()
            .all(|message| message.packet_id != next.packet_id)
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
