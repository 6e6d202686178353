//! The start of a connection: TLS negotiation, authentication and cancel requests.
//!
//! The password is the access token. It is requested in clear text, because only its hash is
//! stored, which rules out SCRAM. If the node has a certificate, TLS is required.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use cluster::Access;
use parking_lot::Mutex;
use pgwire::messages::startup::{
    Authentication, BackendKeyData, NegotiateProtocolVersion, SecretKey,
};
use query::Dialect;
use query::client_session::{CancelHandle, Session};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use super::connection::Connection;
use super::error::{FEATURE_NOT_SUPPORTED, INVALID_AUTHORIZATION, PgError, Result};
use super::wire::{self, Reader, Request, Socket, Writer, get_string};
use super::{Services, wait_for_shutdown};
use crate::auth::verifier::Credential;
use crate::net::accept::AcceptedConnection;
use crate::net::slots::{ConnectionSlot, PortFullError};

/// Time from the connection to the end of the login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a message before the login, as in PostgreSQL.
const MAX_STARTUP_BYTES: usize = 10_000;
/// Room in a message for everything but the statement, or for more than its limit allows. A
/// statement that is slightly too long then fails without closing the connection.
const MESSAGE_SLACK_BYTES: usize = 1 << 20;

/// The first four bytes of a startup packet's body.
const PROTOCOL_3_0: u32 = 3 << 16;
const CANCEL_REQUEST: u32 = 80_877_102;
const SSL_REQUEST: u32 = 80_877_103;
const GSS_REQUEST: u32 = 80_877_104;
/// The first byte of a TLS handshake, which clients send at once with `sslnegotiation=direct`.
const TLS_HANDSHAKE: u8 = 0x16;
/// The database that tools connect to when the user names none, such as `psql -l`.
const MAINTENANCE_DATABASE: &str = "postgres";

/// The process id and the secret with which a client cancels the statements of its session.
type CancelKey = (i32, i32);

/// The cancel keys of the open sessions.
pub(super) struct CancelRegistry {
    rng: Mutex<StdRng>,
    sessions: Mutex<HashMap<CancelKey, CancelHandle>>,
}

impl CancelRegistry {
    pub(super) fn new(seed: u64) -> CancelRegistry {
        CancelRegistry {
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            sessions: Mutex::default(),
        }
    }
}

/// Counts a session and keeps its cancel key valid until it is dropped.
struct Registration<'a> {
    services: &'a Services,
    key: CancelKey,
}

impl<'a> Registration<'a> {
    fn new(
        services: &'a Services,
        slot: &ConnectionSlot,
        session: &Session,
    ) -> Result<Registration<'a>> {
        slot.promote().map_err(|PortFullError { limit }| {
            PgError::new(
                "53300",
                format!(
                    "too many connections: the limit is {limit} (setting pg_max_connections); \
                 retry later"
                ),
            )
        })?;

        let mut rng = services.cancel_keys.rng.lock();
        let key: CancelKey = (rng.random_range(1..i32::MAX), rng.random());
        services
            .cancel_keys
            .sessions
            .lock()
            .insert(key, session.cancel_handle());
        services.options.metrics.connections.inc();

        Ok(Registration { services, key })
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.services.cancel_keys.sessions.lock().remove(&self.key);
        self.services.options.metrics.connections.dec();
    }
}

/// A connection whose encryption is settled.
struct StartupConnection {
    socket: Box<dyn Socket>,
    is_encrypted: bool,
    /// The body of the first packet that is not a request for encryption.
    packet: Result<Bytes>,
}

/// Serves one connection.
pub(super) async fn serve_connection(services: Arc<Services>, accepted: AcceptedConnection) {
    let AcceptedConnection {
        stream,
        slot,
        mut shutdown,
        peer,
    } = accepted;
    let deadline = Instant::now() + LOGIN_TIMEOUT;
    let negotiated = tokio::select! {
        negotiated = timeout_at(deadline, negotiate(&services, stream)) => negotiated,
        _ = wait_for_shutdown(&mut shutdown) => return,
    };
    let Ok(Ok(StartupConnection {
        socket,
        is_encrypted,
        packet,
    })) = negotiated
    else {
        return;
    };

    let (mut reader, mut writer) = wire::split(
        socket,
        MAX_STARTUP_BYTES,
        services.options.admission.clone(),
    );
    let login = async {
        log_in(
            &services,
            &slot,
            peer.ip(),
            packet?,
            is_encrypted,
            &mut reader,
            &mut writer,
        )
        .await
    };
    let timed_out = || {
        PgError::protocol(format!(
            "the login did not complete within {LOGIN_TIMEOUT:?}"
        ))
    };
    let login = timeout_at(deadline, login)
        .await
        .unwrap_or_else(|_| Err(timed_out()));
    let (session, credential, _registration) = match login {
        Ok(Some(login)) => login,
        Ok(None) => return writer.close().await,
        Err(error) => {
            services.options.metrics.rejected_connections.inc();
            return writer.close_with(error).await;
        }
    };

    reader.max_message_bytes = services.options.engine.max_sql_bytes() + MESSAGE_SLACK_BYTES;
    Connection::new(services.clone(), session, credential, writer)
        .serve(reader, &slot, shutdown)
        .await;
}

async fn negotiate(services: &Services, mut stream: TcpStream) -> io::Result<StartupConnection> {
    stream.set_nodelay(true)?;
    let mut first_byte = [0];
    stream.peek(&mut first_byte).await?;

    let mut wants_tls = first_byte[0] == TLS_HANDSHAKE;
    let tls = loop {
        if let Some(tls) = services.options.tls.as_ref().filter(|_| wants_tls) {
            break tls;
        }
        // Packets are read without a buffer, so no plain text can carry over into the TLS session.
        let packet = read_packet(&mut stream).await;
        let code = packet
            .as_ref()
            .ok()
            .and_then(|body| body.clone().try_get_u32().ok());

        if !matches!(code, Some(SSL_REQUEST | GSS_REQUEST)) {
            return Ok(StartupConnection {
                socket: Box::new(stream),
                is_encrypted: false,
                packet,
            });
        }
        wants_tls = code == Some(SSL_REQUEST) && services.options.tls.is_some();
        stream.write_u8(if wants_tls { b'S' } else { b'N' }).await?;
    };

    let mut config = (*tls.server()).clone();
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    let mut stream = services
        .handshakes
        .accept_with(Arc::new(config), stream)
        .await?;
    let packet = read_packet(&mut stream).await;
    Ok(StartupConnection {
        socket: Box::new(stream),
        is_encrypted: true,
        packet,
    })
}

/// Reads a startup packet, which has a length but no type byte, and returns its body.
async fn read_packet(socket: &mut impl Socket) -> Result<Bytes> {
    let length = socket.read_u32().await? as usize;
    if !(8..=MAX_STARTUP_BYTES).contains(&length) {
        return Err(PgError::protocol(
            "malformed startup packet: this port speaks the PostgreSQL protocol",
        ));
    }
    let mut body = vec![0; length - 4];
    socket.read_exact(&mut body).await?;
    Ok(body.into())
}

/// Handles the startup packet. Returns `None` if the connection ends without a session.
async fn log_in<'a>(
    services: &'a Services,
    slot: &ConnectionSlot,
    address: IpAddr,
    mut packet: Bytes,
    is_encrypted: bool,
    reader: &mut Reader,
    writer: &mut Writer,
) -> Result<Option<(Session, Credential, Registration<'a>)>> {
    let version = packet.try_get_u32()?;
    if version == CANCEL_REQUEST {
        let key = (packet.try_get_i32()?, packet.try_get_i32()?);
        if let Some(handle) = services.cancel_keys.sessions.lock().get(&key) {
            handle.cancel();
        }
        return Ok(None);
    }

    let parameters = read_parameters(version, packet, writer)?;
    if services.options.tls.is_some() && !is_encrypted {
        return Err(PgError::new(
            INVALID_AUTHORIZATION,
            "this server requires TLS: connect with sslmode=require or stricter",
        ));
    }

    let verifier = &services.options.verifier;
    let access = if verifier.is_auth_disabled() {
        verifier.verify(&Credential::Anonymous)
    } else {
        writer.send(Authentication::CleartextPassword)?;
        writer.flush().await?;
        match reader.next().await? {
            Request::Password(secret) => verifier.authenticate(&secret).await,
            // psql disconnects to prompt for the password.
            Request::Terminate => return Ok(None),
            _ => return Err(PgError::protocol("expected a password message")),
        }
    };

    let access = access.map_err(|error| {
        let message =
            format!("password authentication failed: {error}; use an access token as the password");
        PgError::new("28P01", message)
    })?;
    access.check_trusted().map_err(query::Error::from)?;

    let credential = Credential::from_access(&access);
    let verifier = &services.options.verifier;
    verifier
        .check_connection_limit(&credential, slot)
        .map_err(|error| PgError::new("53300", error.to_string()))?;

    let mut session = open_session(services, access.with_address(address), &parameters).await?;
    let registration = Registration::new(services, slot, &session)?;
    let (process_id, secret) = registration.key;
    session.set_process_id(process_id);
    writer.send(Authentication::Ok)?;
    writer.send(BackendKeyData::new(process_id, SecretKey::I32(secret)))?;
    Ok(Some((session, credential, registration)))
}

/// Returns the parameters of a startup message, and asks a newer client to use protocol 3.0.
fn read_parameters(
    version: u32,
    mut packet: Bytes,
    writer: &mut Writer,
) -> Result<BTreeMap<String, String>> {
    if version >> 16 != PROTOCOL_3_0 >> 16 {
        let major = version >> 16;
        let minor = version & 0xffff;
        return Err(PgError::new(
            FEATURE_NOT_SUPPORTED,
            format!("unsupported protocol version {major}.{minor}: use 3.0"),
        ));
    }

    let mut parameters = BTreeMap::new();
    let mut extensions = Vec::new();
    loop {
        let name = get_string(&mut packet)?;
        if name.is_empty() {
            break;
        }
        let value = get_string(&mut packet)?;
        if name.starts_with("_pq_.") {
            extensions.push(name);
        } else {
            parameters.insert(name, value);
        }
    }

    if version != PROTOCOL_3_0 || !extensions.is_empty() {
        writer.send(NegotiateProtocolVersion::new(
            PROTOCOL_3_0 as i32,
            extensions,
        ))?;
    }
    Ok(parameters)
}

async fn open_session(
    services: &Services,
    access: Access,
    parameters: &BTreeMap<String, String>,
) -> Result<Session> {
    let open = |database: &str| {
        Session::new(
            services.options.engine.clone(),
            database,
            access.clone(),
            Dialect::Postgres,
        )
    };

    let requested = parameters
        .get("database")
        .map(String::as_str)
        .filter(|name| !name.is_empty());
    let database = requested.unwrap_or(MAINTENANCE_DATABASE);
    let mut session = open(database);
    if let Err(error) = session.check_database().await {
        if database != MAINTENANCE_DATABASE {
            return Err(error.into());
        }
        session = open(access.default_database());
        session.check_database().await?;
    }

    for (name, value) in parameters {
        match name.as_str() {
            "user" | "database" | "replication" => {}
            // Command-line options, such as `-c statement_timeout=5s`.
            "options" => {
                for (name, value) in value
                    .split_whitespace()
                    .filter_map(|option| option.split_once('='))
                {
                    session.set(
                        name.trim_start_matches("--").trim_start_matches("-c"),
                        Some(value),
                    )?;
                }
            }
            _ => {
                session.set(name, Some(value))?;
            }
        }
    }

    session.keep_settings_as_defaults();
    Ok(session)
}
