//! TLS handshakes, in turn with the requests of those who are connected already.
//!
//! A signature takes up to a millisecond. When a fleet comes back at once, thousands of them would stand before every request.

use std::io;
use std::task::Poll;

use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::tls::Tls;

/// The turns: one for each thread.
pub(super) struct Handshakes(Semaphore);

impl Handshakes {
    pub(super) fn new() -> Handshakes {
        Handshakes(Semaphore::new(tokio::runtime::Handle::current().metrics().num_workers()))
    }

    /// Shakes hands with a client. Only the answer to its hello takes a turn: nobody has one while waiting for a client.
    pub(super) async fn accept(&self, tls: &Tls, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        stream.readable().await?;
        let turn = self.0.acquire().await.expect("it is never closed");
        let mut accept = TlsAcceptor::from(tls.server()).accept(stream);
        if let Poll::Ready(shaken) = futures::poll!(&mut accept) {
            return shaken;
        }
        // Whatever has come meanwhile goes before the next one.
        tokio::task::yield_now().await;
        drop(turn);
        accept.await
    }
}
