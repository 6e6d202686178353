//! Responds to clients while the node is starting.
//!
//! The client port is bound early, so connections wait in the kernel's backlog, usually for
//! milliseconds. A node can also wait indefinitely for its cluster, so after a few seconds every
//! request receives a 503. That includes `/health`, which clients use to decide whether to send
//! traffic.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use crate::http::errors::responses::{dialect_for, starting_response};
use crate::http::request_id::RequestIdGenerator;
use crate::net::tls::ReloadableTls;

/// Initial period during which connections wait in the backlog instead of receiving a 503.
const INITIAL_DELAY: Duration = Duration::from_secs(5);
/// Maximum number of connections served concurrently. Others wait in the backlog.
const MAX_CONNECTIONS: usize = 64;
/// Maximum lifetime of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed `accept`.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const STARTING_MESSAGE: &str = "this node is starting: it is loading its data or waiting for other cluster nodes; see its \
     log for details";

/// Responds with 503 on `listener` until the future is dropped.
pub(crate) async fn respond_unavailable(
    listener: &TcpListener,
    tls: Option<&Arc<ReloadableTls>>,
    ids: RequestIdGenerator,
) -> Infallible {
    tokio::time::sleep(INITIAL_DELAY).await;

    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let ids = Arc::new(ids);
    loop {
        let permit = slots
            .clone()
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        match listener.accept().await {
            Ok((stream, _)) => {
                let tls = tls.cloned();
                let ids = ids.clone();
                tokio::spawn(async move {
                    // Slow clients are disconnected without a response.
                    let _ = tokio::time::timeout(CONNECTION_TIMEOUT, serve(stream, tls, ids)).await;
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn serve(stream: TcpStream, tls: Option<Arc<ReloadableTls>>, ids: Arc<RequestIdGenerator>) {
    match tls {
        None => serve_stream(stream, ids).await,
        Some(tls) => match TlsAcceptor::from(tls.server()).accept(stream).await {
            Ok(stream) => serve_stream(stream, ids).await,
            Err(error) => tracing::debug!(%error, "TLS handshake failed"),
        },
    }
}

async fn serve_stream<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: S,
    ids: Arc<RequestIdGenerator>,
) {
    let service = service_fn(|request: Request<Incoming>| {
        let id = ids.next();
        async move {
            // Drain the body first, because many clients read the response only after sending the
            // entire request.
            let (parts, mut body) = request.into_parts();
            while let Some(Ok(_)) = body.frame().await {}
            let dialect = dialect_for(&parts.uri, &parts.headers);
            Ok::<_, Infallible>(starting_response(dialect, STARTING_MESSAGE, id))
        }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    // Disable keep-alive, so that the next request can reach the real listener.
    builder.http1().keep_alive(false).half_close(true);
    if let Err(error) = builder
        .serve_connection(TokioIo::new(stream), service)
        .await
    {
        tracing::debug!(%error, "connection closed with error");
    }
}
