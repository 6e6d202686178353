//! Test harness: a two-node cluster in which tests can block traffic between the nodes.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cluster::rpc::listener;
use cluster::rpc::{ConnectionClass, PeerBody, PeerClient, PeerSecurity, PeerServer, serve_link};
use cluster::{ClusterOptions, OperationState, PeerOptions};
use futures::FutureExt;
use model::{NodeId, ShardId};
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::IngestNode;

/// Upper limit for waits in these tests. It is longer than a split takes.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A storage node that also leads the metadata group, and an ingest node. While `metadata_paused`
/// is set, the ingest node receives no metadata updates until it requests them.
pub(crate) struct TwoNodeCluster {
    pub storage: IngestNode,
    pub ingest: IngestNode,
    /// While set, writes to shard 1 are blocked. Needs [`TwoNodeCluster::start_without_links`].
    pub shard_1_blocked: watch::Sender<bool>,
    metadata_paused: watch::Sender<bool>,
    relay: Arc<OnceLock<LinkRelay>>,
}

/// Serves a link by sending each of its calls again as a request, which a test can intercept.
#[derive(Clone)]
struct LinkRelay {
    client: Arc<PeerClient>,
    target: NodeId,
}

impl LinkRelay {
    fn serve(self, link: hyper::body::Incoming) -> PeerBody {
        serve_link(link, move |path, body| {
            let LinkRelay { client, target } = self.clone();
            async move {
                client
                    .call(target, ConnectionClass::Requests, &path, body)
                    .await
            }
            .boxed()
        })
    }
}

impl TwoNodeCluster {
    /// Starts a cluster in which each forwarded write is a request that the test can intercept.
    pub(crate) async fn start_without_links() -> TwoNodeCluster {
        let nodes = TwoNodeCluster::start().await;
        // No link exists yet, because the first forwarded write opens it.
        nodes.relay.get_or_init(|| LinkRelay {
            client: nodes.ingest.cluster.peers().expect("it has peers").clone(),
            target: nodes.storage.cluster.node_id(),
        });
        nodes
    }

    pub(crate) async fn start() -> TwoNodeCluster {
        let relay = Arc::new(OnceLock::new());
        let metadata_paused = watch::Sender::new(false);
        let shard_1_blocked = watch::Sender::new(false);
        let [first, second] = [listener().await, listener().await];
        let join = vec![
            first.local_addr().unwrap().to_string(),
            second.local_addr().unwrap().to_string(),
        ];

        let storage = start(
            1,
            "storage",
            first,
            &join,
            Some(1),
            relay.clone(),
            [&metadata_paused, &shard_1_blocked],
        )
        .await;
        let ingest = start(
            2,
            "ingest",
            second,
            &join,
            None,
            relay.clone(),
            [&metadata_paused, &shard_1_blocked],
        )
        .await;

        TwoNodeCluster {
            storage,
            ingest,
            shard_1_blocked,
            metadata_paused,
            relay,
        }
    }

    /// Brings the ingest node's metadata up to date and then withholds further updates.
    pub(crate) async fn pause_metadata_updates(&self) {
        self.ingest
            .cluster
            .metadata()
            .refresh()
            .await
            .expect("the metadata group has a leader");
        self.metadata_paused.send_replace(true);
    }

    /// Splits shard 1 and waits for the split to complete.
    pub(crate) async fn split(&self) {
        let storage = &self.storage.cluster;
        let child = storage
            .placement_service()
            .split_shard(ShardId(1), None)
            .await
            .unwrap();
        let is_split = async {
            while !storage
                .metadata()
                .operations()
                .iter()
                .any(|m| m.child == Some(child) && m.state == OperationState::Done)
            {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, is_split)
            .await
            .expect("timed out waiting for the split");
    }
}

async fn listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.expect("a free port")
}

async fn start(
    seed: u64,
    role: &str,
    listener: TcpListener,
    join: &[String],
    bootstrap_expect: Option<u32>,
    relay: Arc<OnceLock<LinkRelay>>,
    [metadata_paused, shard_1_blocked]: [&watch::Sender<bool>; 2],
) -> IngestNode {
    let peer_server = PeerServer::new(PeerSecurity::default());
    let rpc = listener.local_addr().unwrap().to_string();

    let handler = {
        let peer_server = peer_server.clone();
        let metadata_paused = metadata_paused.clone();
        let shard_1_blocked = shard_1_blocked.clone();
        move |request: http::Request<hyper::body::Incoming>| {
            let peer_server = peer_server.clone();
            let metadata_paused = metadata_paused.clone();
            let shard_1_blocked = shard_1_blocked.clone();
            let relay = relay.get().cloned();
            async move {
                let path = request.uri().path().to_owned();
                if let Some(relay) = relay.filter(|_| path == "/peer/v1/link") {
                    return http::Response::new(relay.serve(request.into_body()));
                }
                if matches!(
                    &*path,
                    "/peer/v1/metadata/read" | "/peer/v1/metadata/propose"
                ) {
                    metadata_paused.send_replace(false);
                }
                if path == "/peer/v1/shards/1/write" {
                    shard_1_blocked
                        .subscribe()
                        .wait_for(|shard_1_blocked| !shard_1_blocked)
                        .await
                        .expect("this closure has a sender");
                }

                let response = peer_server.handle(request).await;
                if path.starts_with("/peer/v1/metadata/after/") {
                    metadata_paused
                        .subscribe()
                        .wait_for(|metadata_paused| !metadata_paused)
                        .await
                        .expect("this closure has a sender");
                }
                response
            }
        }
    };

    let (closing, closed) = watch::channel(false);
    let authenticator = peer_server.clone();
    tokio::spawn(async move {
        listener::serve(listener, None, authenticator, 100, handler, closed).await;
        drop(closing);
    });

    let peers = PeerOptions {
        roles: role.parse().unwrap(),
        http: role.to_owned(),
        rpc,
        join: join.to_vec(),
        bootstrap_expect,
        replicas: None,
        election_timeout: cluster::DEFAULT_ELECTION_TIMEOUT,
        dead_node_timeout: cluster::DEFAULT_DEAD_NODE_TIMEOUT,
        retained_log_bytes: cluster::DEFAULT_RETAINED_LOG_BYTES,
        zone: None,

        network: Arc::new(cluster::rpc::TcpNetwork),
        server: peer_server,
    };

    let configure = |cluster: &mut ClusterOptions| {
        cluster.node = role.to_owned();
        cluster.seed = seed;
        cluster.peers = Some(peers);
    };
    IngestNode::start_with_options(configure, |_| {}).await
}
