//! Limits concurrent TLS handshakes so that they do not starve established connections.
//!
//! A signature takes up to a millisecond. When a fleet reconnects at once, thousands of handshakes
//! would otherwise be queued ahead of every request.

use std::io;
use std::sync::Arc;
use std::task::Poll;

use rustls::ServerConfig;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::net::tls::ReloadableTls;

/// Limiter with one handshake permit per worker thread.
pub(crate) struct HandshakeLimiter(Semaphore);

impl HandshakeLimiter {
    pub(crate) fn new() -> HandshakeLimiter {
        HandshakeLimiter(Semaphore::new(
            tokio::runtime::Handle::current().metrics().num_workers(),
        ))
    }

    /// Performs the server side of a TLS handshake. The permit is held only while processing the
    /// `ClientHello`, never while waiting for the client.
    pub(crate) async fn accept(
        &self,
        tls: &ReloadableTls,
        stream: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        self.accept_with(tls.server(), stream).await
    }

    /// Like [`HandshakeLimiter::accept`], for a protocol that needs its own `config`.
    pub(crate) async fn accept_with(
        &self,
        config: Arc<ServerConfig>,
        stream: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        stream.readable().await?;
        let permit = self
            .0
            .acquire()
            .await
            .expect("the semaphore is never closed");
        let mut accept = TlsAcceptor::from(config).accept(stream);
        if let Poll::Ready(result) = futures::poll!(&mut accept) {
            return result;
        }
        // Let other ready tasks run before the next handshake starts.
        tokio::task::yield_now().await;
        drop(permit);
        accept.await
    }
}
