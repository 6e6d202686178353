//! Peer RPC listener: HTTP/2 only, authenticated by the cluster secret and, if configured, mutual
//! TLS.
//!
//! It runs on its own runtime, so that heartbeats never queue behind client requests or
//! queries. Authentication and request handling are delegated to the `cluster` crate
//! ([`PeerServer`]). Distributed query requests go to [`PeerService`] once it is registered. None
//! of this is reachable on the client port.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use cluster::rpc::listener::{ServerTls, serve};
use cluster::rpc::{PeerBody, PeerServer, full_body};
use cluster::trace;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use parking_lot::Mutex;
use query::PeerService;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::{Notify, watch};

use crate::net::tls::ReloadableTls;

/// Minimum number of worker threads. There is one for every two cores, because they decode all appends
/// and forwarded writes, which is a fifth of the work of a bulk load.
const MIN_WORKER_THREADS: usize = 2;
/// Maximum time that a peer's query waits for this node to finish starting. A node can lead shards
/// shortly before it can serve queries.
const STARTUP_WAIT: Duration = Duration::from_secs(5);

/// Routes peer requests to the cluster or the query service.
struct PeerRouter {
    peer_server: Arc<PeerServer>,
    queries: Arc<PeerQueries>,
}

/// Late-bound query service and its in-flight requests.
#[derive(Default)]
struct PeerQueries {
    service: OnceLock<PeerService>,
    registered: Notify,
    /// Each request holds a receiver until its response has been sent completely.
    in_flight: Mutex<watch::Sender<()>>,
}

impl PeerQueries {
    async fn service(&self) -> Option<&PeerService> {
        let registered = self.registered.notified();
        if self.service.get().is_none() {
            let _ = tokio::time::timeout(STARTUP_WAIT, registered).await; // On timeout the caller responds with 503.
        }
        self.service.get()
    }

    async fn handle(&self, request: Request<Incoming>) -> Option<Response<PeerBody>> {
        let service = self.service().await?;
        let guard = self.in_flight.lock().subscribe();
        let response = service.handle(request).await;
        let track_chunk = move |bytes| {
            Bytes::from_owner(TrackedChunk {
                bytes,
                _guard: guard.clone(),
            })
        };
        Some(response.map(|body| {
            body.map_frame(move |frame| frame.map_data(&track_chunk))
                .boxed_unsync()
        }))
    }

    /// Waits for the requests that are in flight now. Later ones are ignored, since they may keep
    /// arriving indefinitely.
    async fn wait_for_in_flight(&self) {
        let current = std::mem::take(&mut *self.in_flight.lock());
        current.closed().await;
    }
}

/// Response chunk that keeps its request in flight. It is dropped once it has been written to the
/// socket, which is later than the body that produced it.
struct TrackedChunk {
    bytes: Bytes,
    _guard: watch::Receiver<()>,
}

impl AsRef<[u8]> for TrackedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Running peer listener. Dropping it closes the port.
pub(crate) struct PeerListener {
    address: SocketAddr,
    queries: Arc<PeerQueries>,
    runtime: Option<Runtime>,
}

impl PeerListener {
    /// Starts serving peers on `listener`, with at most `max_unauthenticated` unauthenticated
    /// connections at a time.
    pub(crate) fn open(
        listener: std::net::TcpListener,
        peer_server: Arc<PeerServer>,
        tls: Option<Arc<ReloadableTls>>,
        max_unauthenticated: u32,
        cores: u32,
    ) -> io::Result<PeerListener> {
        let address = listener.local_addr()?;
        listener.set_nonblocking(true)?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(MIN_WORKER_THREADS.max(cores as usize / 2))
            .thread_name("peers")
            .enable_all()
            .build()?;

        let queries = Arc::<PeerQueries>::default();
        let router = Arc::new(PeerRouter {
            peer_server: peer_server.clone(),
            queries: queries.clone(),
        });
        let tls = tls.map(|tls| Arc::new(move || tls.server()) as ServerTls);

        // The channel is closed only when the runtime shuts down.
        let (closing, closed) = watch::channel(false);
        let listener = {
            let _guard = runtime.enter();
            TcpListener::from_std(listener)?
        };

        let handler = move |request| {
            let router = router.clone();
            async move { router.handle(request).await }
        };
        runtime.spawn(async move {
            let _open = closing;
            serve(
                listener,
                tls,
                peer_server,
                max_unauthenticated,
                handler,
                closed,
            )
            .await;
        });

        Ok(PeerListener {
            address,
            queries,
            runtime: Some(runtime),
        })
    }

    /// Returns the bound address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Registers the service for distributed query requests. Panics if called twice.
    pub(crate) fn register_query_service(&self, queries: PeerService) {
        assert!(
            self.queries.service.set(queries).is_ok(),
            "the query service is registered only once"
        );
        self.queries.registered.notify_waiters();
    }

    /// Waits for the peer queries that are running on this node at the time of the call.
    pub(crate) async fn wait_for_queries(&self) {
        self.queries.wait_for_in_flight().await;
    }
}

impl Drop for PeerListener {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl PeerRouter {
    async fn handle(&self, request: Request<Incoming>) -> Response<PeerBody> {
        if !PeerService::handles_path(request.uri().path()) {
            return self.peer_server.handle(request).await;
        }
        if let Err(rejection) = self.peer_server.authenticate(request.headers()) {
            return rejection;
        }
        let trace = request.headers().get(trace::TRACEPARENT).cloned();
        let path = request.uri().path().to_owned();
        trace::trace_peer_request(trace, &path, self.queries.handle(request))
            .await
            .unwrap_or_else(|| {
                let mut response = Response::new(full_body("this node is still starting"));
                *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
                response
            })
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn drain_ignores_queries_that_start_later() {
        let queries = PeerQueries::default();
        let first = queries.in_flight.lock().subscribe();
        let mut drained = pin!(queries.wait_for_in_flight());
        assert!(drained.as_mut().now_or_never().is_none());
        let _later = queries.in_flight.lock().subscribe();
        drop(first);
        assert!(drained.now_or_never().is_some());
    }
}
