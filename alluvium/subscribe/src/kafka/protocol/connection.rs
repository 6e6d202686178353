//! A connection to one broker, with one request in flight at a time.

use std::io;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{
    self, ApiKey, ApiVersionsRequest, RequestHeader, ResponseHeader, SaslAuthenticateRequest,
    SaslHandshakeRequest,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Message};
use rsasl::prelude::{Mechname, SASLClient, SASLConfig};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::error::Error;
use super::options::{Sasl, Security};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time without progress. A large response may take longer as a whole.
const IO_TIMEOUT: Duration = Duration::from_secs(30);
/// A broker exceeds the requested size only for a single batch, and by default accepts none above
/// 100 MiB.
const MAX_RESPONSE_BYTES: usize = 256 << 20;
const SECURITY_HINT: &str = "a port with TLS needs kafkas://, and one with SASL a user in the URL";

/// A request and its response. The trait of `kafka-protocol` would also compile the broker's side of
/// every message.
pub(crate) trait Request: Message + Encodable + HeaderVersion {
    const KEY: i16;
    type Response: Decodable + HeaderVersion;
}

macro_rules! requests {
    ($($key:ident: $request:ident => $response:ident,)*) => {$(
        impl Request for messages::$request {
            const KEY: i16 = ApiKey::$key as i16;
            type Response = messages::$response;
        }
    )*};
}

requests! {
    ApiVersions: ApiVersionsRequest => ApiVersionsResponse,
    SaslHandshake: SaslHandshakeRequest => SaslHandshakeResponse,
    SaslAuthenticate: SaslAuthenticateRequest => SaslAuthenticateResponse,
    Metadata: MetadataRequest => MetadataResponse,
    ListOffsets: ListOffsetsRequest => ListOffsetsResponse,
    Fetch: FetchRequest => FetchResponse,
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// An authenticated connection. It must be dropped after a request has failed or was cancelled.
pub(crate) struct Connection {
    address: String,
    stream: Box<dyn Stream>,
    versions: Vec<ApiVersion>,
    correlation_id: i32,
}

impl Connection {
    /// Connects to `address`, which is `HOST:PORT`.
    pub(crate) async fn open(address: &str, security: &Security) -> Result<Connection, Error> {
        let stream = within(CONNECT_TIMEOUT, open_stream(address, security)).await;
        let mut connection = Connection {
            address: address.to_owned(),
            stream: stream.map_err(|cause| connection_error(address, cause))?,
            versions: Vec::new(),
            correlation_id: 0,
        };

        let versions = connection.exchange(&ApiVersionsRequest::default(), 0).await;
        connection.versions = versions
            .map_err(|cause| connection_error(address, cause))?
            .api_keys;
        if let Some(sasl) = &security.sasl {
            connection.authenticate(sasl).await?;
        }
        Ok(connection)
    }

    /// Returns the newest version of `R` up to `max_version` that the broker supports.
    pub(crate) fn version_of<R: Request>(&self, max_version: i16) -> Result<i16, Error> {
        let supported = self.versions.iter().find(|api| api.api_key == R::KEY);
        supported
            .filter(|api| api.min_version <= max_version && api.max_version >= R::VERSIONS.min)
            .map(|api| api.max_version.min(max_version))
            .ok_or(Error::Broker(ResponseError::UnsupportedVersion))
    }

    /// Sends `request` in the [negotiated](Self::version_of) version, and returns its response.
    pub(crate) async fn request<R: Request>(
        &mut self,
        request: &R,
        max_version: i16,
    ) -> Result<R::Response, Error> {
        let version = self.version_of::<R>(max_version)?;
        let response = self.exchange(request, version).await;
        response.map_err(|cause| connection_error(&self.address, cause))
    }

    async fn exchange<R: Request>(&mut self, request: &R, version: i16) -> io::Result<R::Response> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let header = RequestHeader::default()
            .with_request_api_key(R::KEY)
            .with_request_api_version(version)
            .with_correlation_id(self.correlation_id)
            .with_client_id(Some("alluvium".into()));
        let mut message = Vec::new();
        header
            .encode(&mut message, R::header_version(version))
            .and_then(|()| request.encode(&mut message, version))
            .map_err(io::Error::other)?;

        let frame = [&(message.len() as u32).to_be_bytes()[..], &message].concat();
        within(IO_TIMEOUT, self.stream.write_all(&frame)).await?;
        within(IO_TIMEOUT, self.stream.flush()).await?;

        let mut response = self.read_frame().await?;
        let header = ResponseHeader::decode(&mut response, R::Response::header_version(version));
        if header.map_err(io::Error::other)?.correlation_id != self.correlation_id {
            return Err(io::Error::other("the response belongs to another request"));
        }
        R::Response::decode(&mut response, version).map_err(io::Error::other)
    }

    async fn read_frame(&mut self) -> io::Result<Bytes> {
        let length = within(IO_TIMEOUT, self.stream.read_u32()).await? as usize;
        if length > MAX_RESPONSE_BYTES {
            return Err(io::Error::other(format!(
                "the response is not from Kafka, or exceeds {MAX_RESPONSE_BYTES} bytes \
                 ({SECURITY_HINT})"
            )));
        }

        let mut frame = Vec::with_capacity(length).limit(length);
        while frame.has_remaining_mut() {
            if within(IO_TIMEOUT, self.stream.read_buf(&mut frame)).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(frame.into_inner().into())
    }

    async fn authenticate(&mut self, sasl: &Sasl) -> Result<(), Error> {
        let request = SaslHandshakeRequest::default().with_mechanism(sasl.mechanism.clone().into());
        let handshake = self.request(&request, 1).await?;
        if handshake.error_code != 0 {
            return Err(sasl_error(format!(
                "the broker offers the mechanisms {:?}, and not {}",
                handshake.mechanisms, sasl.mechanism
            )));
        }

        let config =
            SASLConfig::with_credentials(None, sasl.username.clone(), sasl.password.clone());
        let mechanism = Mechname::parse(sasl.mechanism.as_bytes()).map_err(sasl_error)?;
        let client = SASLClient::new(config.map_err(sasl_error)?);
        let mut session = client.start_suggested(&[mechanism]).map_err(sasl_error)?;

        let mut challenge: Option<Bytes> = None;
        loop {
            let mut message = Vec::new();
            let state = session
                .step(challenge.as_deref(), &mut message)
                .map_err(sasl_error)?;
            if state.has_sent_message() {
                let request = SaslAuthenticateRequest::default().with_auth_bytes(message.into());
                let response = self.request(&request, 1).await?;
                if response.error_code != 0 {
                    return Err(sasl_error(response.error_message.unwrap_or_default()));
                }
                challenge = Some(response.auth_bytes);
            }
            if state.is_finished() {
                return Ok(());
            }
        }
    }
}

async fn open_stream(address: &str, security: &Security) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let Some(tls) = &security.tls else {
        return Ok(Box::new(stream));
    };

    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
    let handshake =
        TlsConnector::from(tls.clone()).connect(name.map_err(io::Error::other)?, stream);
    Ok(Box::new(handshake.await?))
}

async fn within<T>(limit: Duration, io: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(limit, io).await?
}

fn connection_error(address: &str, mut cause: io::Error) -> Error {
    if cause.kind() == io::ErrorKind::UnexpectedEof {
        cause = io::Error::other(format!("the broker closed it ({SECURITY_HINT})"));
    }
    Error::Connection {
        address: address.to_owned(),
        cause,
    }
}

fn sasl_error(reason: impl ToString) -> Error {
    Error::Authentication(reason.to_string())
}
