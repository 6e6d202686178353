//! Links: long-lived requests that carry many calls. There is one per node and connection class, or
//! several on a large machine, where each shard uses one of them.
//!
//! An HTTP/2 request costs headers, a task and a system call on each side. A write to 64 shards
//! would pay that several hundred times. A link instead sends all calls that are ready as one piece
//! of its request body, and receives their results in pieces of the response body. There is no
//! timer: each side lets its other ready tasks run once, and then sends what has accumulated.
//!
//! The receiver starts calls in the order in which they were made, and responds in any order.
//! Dropping a call cancels it. When a link breaks, all its calls fail and the next call opens a new
//! one.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `frame` | the wire format |
//! | `client` | the calling side |
//! | `server` | the serving side |

mod client;
mod frame;
mod server;

pub(super) use self::client::LinkDriver;
pub(crate) use self::client::{Link, LinkCall};
pub use self::server::serve;

/// The path of the request that opens a link.
const LINK_PATH: &str = "/peer/v1/link";

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use bytes::Bytes;
    use futures::FutureExt;
    use futures::future::join_all;
    use http::{Request, Response};
    use hyper::body::Incoming;
    use model::{NodeId, ShardId};
    use parking_lot::Mutex;
    use tokio::sync::watch;

    use super::*;
    use crate::Error;
    use crate::rpc::client::Runtimes;
    use crate::rpc::{ConnectionClass, PeerClient, PeerSecurity, PeerServer, TcpNetwork, listener};

    const PEER: NodeId = NodeId(2);
    const CLASS: ConnectionClass = ConnectionClass::Log;
    const TIMEOUT: Duration = Duration::from_secs(60);

    /// A server whose calls echo their body, except for the paths `/fail` and `/hang`.
    struct EchoServer {
        /// The paths of the calls, in the order in which they started.
        started: Arc<Mutex<Vec<String>>>,
        /// Has one receiver for each hanging call.
        hanging: watch::Sender<()>,
        closed: watch::Sender<bool>,
    }

    async fn start_server(client: &PeerClient) -> EchoServer {
        let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        client.set_address(PEER, &socket.local_addr().unwrap().to_string());
        let server = EchoServer {
            started: Arc::default(),
            hanging: watch::Sender::new(()),
            closed: watch::Sender::new(false),
        };

        let started = server.started.clone();
        let hanging = server.hanging.clone();
        let echo = move |path: String, body: Bytes| {
            let started = started.clone();
            let hanging = hanging.clone();
            async move {
                started.lock().push(path.clone());
                if path == "/hang" {
                    let _receiver = hanging.subscribe();
                    std::future::pending::<()>().await;
                }
                if path == "/fail" {
                    Err(Error::ShuttingDown)
                } else {
                    Ok(body)
                }
            }
            .boxed()
        };
        let handler = move |request: Request<Incoming>| {
            std::future::ready(Response::new(serve(request.into_body(), echo.clone())))
        };

        let authenticator = PeerServer::new(PeerSecurity::default());
        let closed = server.closed.subscribe();
        tokio::spawn(listener::serve(
            socket,
            None,
            authenticator,
            2,
            handler,
            closed,
        ));
        server
    }

    fn new_client() -> Arc<PeerClient> {
        let network = Arc::new(TcpNetwork);
        PeerClient::new(
            NodeId(1),
            PeerSecurity::default(),
            network,
            Runtimes::current(),
            Arc::default(),
        )
    }

    #[tokio::test]
    async fn calls_start_in_order_and_get_their_own_results() {
        let client = new_client();
        let server = start_server(&client).await;
        let link = client.link(PEER, CLASS, None).unwrap();
        let _hanging = link.call("/hang", Vec::new());
        let bodies: Vec<Bytes> = (0..500usize)
            .map(|i| vec![i as u8; if i % 100 == 7 { 3 << 20 } else { i }].into())
            .collect();
        let paths: Vec<String> = (0..bodies.len()).map(|i| format!("/{i}")).collect();
        let calls = paths
            .iter()
            .zip(&bodies)
            .map(|(path, body)| link.call(path, vec![body.clone()]));
        let results = tokio::time::timeout(TIMEOUT, join_all(calls))
            .await
            .unwrap();
        assert!(results.into_iter().map(|result| result.unwrap()).eq(bodies));
        assert_eq!(server.started.lock()[1..], paths);
        let failed = link.call("/fail", Vec::new()).await;
        assert!(matches!(failed, Err(Error::ShuttingDown)), "{failed:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 12)]
    async fn large_machine_spreads_shards_over_links_and_keeps_their_order() {
        let client = new_client();
        let server = start_server(&client).await;
        let link = |shard: u32| client.link(PEER, CLASS, Some(ShardId(shard))).unwrap();
        let shares_first = [1, 2, 3].map(|shard| Arc::ptr_eq(&link(0), &link(shard)));
        assert_eq!(shares_first, [false, false, true]);

        let path = |call: u32| format!("/{}/{call:03}", call % 5);
        let calls = (0..500).map(|call| link(call % 5).call(&path(call), Vec::new()));
        let results = tokio::time::timeout(TIMEOUT, join_all(calls)).await;
        assert!(results.unwrap().iter().all(Result::is_ok));
        let started = server.started.lock();
        for shard in 0..5 {
            let prefix = format!("/{shard}/");
            let of_shard = started.iter().filter(|path| path.starts_with(&prefix));
            assert!(of_shard.is_sorted(), "shard {shard}");
        }
    }

    #[tokio::test]
    async fn dropped_call_is_not_sent_or_is_cancelled() {
        let client = new_client();
        let server = start_server(&client).await;
        let link = client.link(PEER, CLASS, None).unwrap();
        drop(link.call("/unsent", Vec::new()));
        let hanging = link.call("/hang", Vec::new());
        link.call("/echo", Vec::new()).await.unwrap();
        assert_eq!(*server.started.lock(), ["/hang", "/echo"]);
        assert_eq!(server.hanging.receiver_count(), 1);
        drop(hanging);
        tokio::time::timeout(TIMEOUT, server.hanging.closed())
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn broken_link_fails_its_calls_and_is_replaced() {
        let client = new_client();
        let server = start_server(&client).await;
        let hanging = client
            .link(PEER, CLASS, None)
            .unwrap()
            .call("/hang", Vec::new());
        client
            .call_batched(PEER, CLASS, None, "/echo", "")
            .await
            .unwrap();
        server.closed.send_replace(true);
        let failed = tokio::time::timeout(TIMEOUT, hanging).await.unwrap();
        assert!(
            matches!(failed, Err(Error::PeerFailed { .. })),
            "{failed:?}"
        );

        let _replacement = start_server(&client).await;
        let echoed = client
            .call_batched(PEER, CLASS, None, "/echo", "again")
            .await;
        assert_eq!(echoed.unwrap(), "again");
    }
}
