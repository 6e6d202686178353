//! HTTP connector that uses plain TCP or TLS, depending on the URL scheme.
//!
//! The caller supplies the TLS trust configuration. Without one, an `https` URL is an error and
//! never falls back to plain TCP. Connection failures are reported with the original message of the
//! OS or the TLS library.

use std::error::Error;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tower::Service;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Connector for hyper's HTTP client.
#[derive(Clone)]
pub struct Connector {
    tcp: HttpConnector,
    tls: Option<TlsConnector>,
}

impl Connector {
    /// Creates a connector. `tls` is the trust configuration for `https` URLs.
    pub fn new(tls: Option<Arc<ClientConfig>>) -> Connector {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        Connector {
            tcp,
            tls: tls.map(TlsConnector::from),
        }
    }
}

impl Service<Uri> for Connector {
    type Response = MaybeTlsStream;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<MaybeTlsStream, BoxError>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let is_tls = uri.scheme_str() == Some("https");
        let (tls, host) = (
            self.tls.clone(),
            uri.host()
                .unwrap_or_default()
                .trim_matches(['[', ']'])
                .to_owned(),
        );
        let connecting = self.tcp.call(uri);
        Box::pin(async move {
            let plain = connecting.await?;
            if !is_tls {
                return Ok(MaybeTlsStream::Plain(plain));
            }
            let tls = tls.ok_or("no trusted certificate authority is configured")?;
            let handshake = tokio::time::timeout(
                CONNECT_TIMEOUT,
                tls.connect(ServerName::try_from(host)?, plain.into_inner()),
            );
            Ok(MaybeTlsStream::Tls(Box::new(TokioIo::new(
                handshake.await.map_err(|_| "TLS handshake timed out")??,
            ))))
        })
    }
}

/// Returns the message of the innermost cause of `error`. The outer errors add no useful
/// information.
pub fn root_cause(error: &(dyn Error + 'static)) -> String {
    causes(error)
        .last()
        .map_or_else(String::new, ToString::to_string)
}

/// Returns a hint on how to fix a rejected server certificate, or `None` if `error` is not a
/// certificate error.
pub fn certificate_hint(error: &(dyn Error + 'static)) -> Option<&'static str> {
    let tls = causes(error).find_map(|cause| match cause.downcast_ref::<io::Error>() {
        Some(io) => io.get_ref()?.downcast_ref::<rustls::Error>(),
        None => cause.downcast_ref(),
    })?;
    let rustls::Error::InvalidCertificate(certificate_error) = tls else {
        return None;
    };
    Some(match certificate_error {
        // This is webpki's error, passed through by rustls.
        CertificateError::Other(other) if format!("{other:?}").contains("CaUsedAsEndEntity") => {
            "the server presents a CA certificate (CA:TRUE), which can only sign other \
             certificates; a self-signed server certificate works:\n  openssl req -x509 -newkey \
             ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 -keyout tls.key -out tls.crt \
             -subj /CN=alluvium -addext basicConstraints=critical,CA:FALSE -addext \
             subjectAltName=DNS:localhost,IP:127.0.0.1\n  substitute the server's names and \
             addresses, then pass tls.crt as --tls-cert to the server and as --ca-file to the \
             client"
        }
        CertificateError::UnknownIssuer => {
            "the certificate's issuer is not trusted: pass its CA certificate with --ca-file FILE"
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "the certificate is not valid for this host name: use one of its names in --url, or \
             add this name to its subjectAltName"
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "the certificate has expired: install a new one on the server"
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "the certificate is not valid yet: check the clocks of the client and the server"
        }
        _ => "install a different certificate on the server",
    })
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// A connection to a server.
pub enum MaybeTlsStream {
    /// A plain TCP connection.
    Plain(TokioIo<TcpStream>),
    /// A TLS connection.
    Tls(Box<TokioIo<TlsStream<TcpStream>>>),
}

impl Connection for MaybeTlsStream {
    fn connected(&self) -> Connected {
        match self {
            MaybeTlsStream::Plain(stream) => stream.connected(),
            MaybeTlsStream::Tls(stream) => stream.inner().get_ref().0.connected(),
        }
    }
}

impl Read for MaybeTlsStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            MaybeTlsStream::Plain(stream) => Pin::new(stream).poll_read(cx, buffer),
            MaybeTlsStream::Tls(stream) => Pin::new(stream).poll_read(cx, buffer),
        }
    }
}

impl Write for MaybeTlsStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            MaybeTlsStream::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            MaybeTlsStream::Tls(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            MaybeTlsStream::Plain(stream) => Pin::new(stream).poll_flush(cx),
            MaybeTlsStream::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            MaybeTlsStream::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            MaybeTlsStream::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
