//! A multi-node test cluster in one process, connected over loopback.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cluster::rpc::listener;
use cluster::rpc::{PeerSecurity, PeerServer};
use cluster::{PeerOptions, Roles};
use model::{NodeId, ShardId};
use parking_lot::Mutex;
use query::{PeerService, QueryOptions};
use tokio::sync::watch;

use crate::node::{NodeConfig, TestNode};

/// Timeout for conditions that should hold almost immediately.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The nodes of a test cluster. Killed nodes are `None`.
pub struct TestCluster {
    nodes: Vec<Option<TestNode>>,
    shutdown_senders: Vec<watch::Sender<bool>>,
    interceptor: Arc<RequestInterceptor>,
}

/// Records, and optionally redirects, the peer query requests of all nodes.
#[derive(Default)]
struct RequestInterceptor {
    paths: Mutex<Vec<String>>,
    /// A path that the nodes treat as unknown.
    disabled_path: OnceLock<&'static str>,
}

impl RequestInterceptor {
    fn intercept<B>(&self, mut request: http::Request<B>) -> http::Request<B> {
        let path = request.uri().path().to_owned();
        if self.disabled_path.get() == Some(&path.as_str()) {
            *request.uri_mut() = http::Uri::from_static("/query/v1/unknown-path");
        }
        self.paths.lock().push(path);
        request
    }
}

impl TestCluster {
    /// Starts one node per entry of `roles`, with the given number of shards and replicas per
    /// shard.
    pub async fn start(roles: &[&str], shards: u32, replicas: u32) -> TestCluster {
        TestCluster::start_with(roles, shards, replicas, |_| {}).await
    }

    /// Like [`TestCluster::start`], with custom query options.
    pub async fn start_with(
        roles: &[&str],
        shards: u32,
        replicas: u32,
        configure: impl Fn(&mut QueryOptions),
    ) -> TestCluster {
        let roles: Vec<Roles> = roles.iter().map(|r| r.parse().unwrap()).collect();
        let listeners: Vec<_> = roles
            .iter()
            .map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap())
            .collect();
        let addresses: Vec<String> = listeners
            .iter()
            .map(|l| l.local_addr().unwrap().to_string())
            .collect();
        let voters = roles.iter().filter(|r| r.storage).count() as u32;

        let mut shutdown_senders = Vec::new();
        let mut starting = Vec::new();
        let interceptor = Arc::<RequestInterceptor>::default();
        for (i, (listener, roles)) in listeners.into_iter().zip(roles).enumerate() {
            let peer_server = PeerServer::new(PeerSecurity {
                secret: Some("a secret of this test".into()),
                tls: None,
            });
            let service: Arc<OnceLock<PeerService>> = Arc::default();
            let handler = {
                let peer_server = peer_server.clone();
                let service = service.clone();
                let interceptor = interceptor.clone();
                move |request: http::Request<hyper::body::Incoming>| {
                    let peer_server = peer_server.clone();
                    let service = service.clone();
                    let interceptor = interceptor.clone();
                    async move {
                        match service
                            .get()
                            .filter(|_| PeerService::handles_path(request.uri().path()))
                        {
                            None => peer_server.handle(request).await,
                            Some(service) => match peer_server.authenticate(request.headers()) {
                                Ok(_) => service.handle(interceptor.intercept(request)).await,
                                Err(rejection) => rejection,
                            },
                        }
                    }
                }
            };

            listener.set_nonblocking(true).unwrap();
            let (close, closed) = watch::channel(false);
            shutdown_senders.push(close);
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            tokio::spawn(listener::serve(
                listener,
                None,
                peer_server.clone(),
                100,
                handler,
                closed,
            ));

            let peers = PeerOptions {
                roles,
                http: format!("127.0.0.1:{}", 1 + i),
                rpc: addresses[i].clone(),
                join: addresses.clone(),
                bootstrap_expect: roles.storage.then_some(voters),
                replicas: Some(replicas),
                election_timeout: cluster::DEFAULT_ELECTION_TIMEOUT,
                dead_node_timeout: cluster::DEFAULT_DEAD_NODE_TIMEOUT,
                retained_log_bytes: cluster::DEFAULT_RETAINED_LOG_BYTES,
                zone: None,

                network: Arc::new(cluster::rpc::TcpNetwork),
                server: peer_server,
            };
            let config = NodeConfig {
                name: format!("n{}", i + 1),
                shards,
                peers: Some(peers),
                seed: 100 + i as u64,
            };

            let configure = &configure;
            starting.push(async move {
                let node = TestNode::setup(config, configure).await;
                assert!(service.set(node.engine.peer_service()).is_ok());
                Some(node)
            });
        }

        let nodes = tokio::time::timeout(TIMEOUT, futures::future::join_all(starting))
            .await
            .expect("the cluster did not start in time");
        let test_cluster = TestCluster {
            nodes,
            shutdown_senders,
            interceptor,
        };

        for node in test_cluster.running_nodes() {
            for shard in node.cluster.metadata().shards() {
                test_cluster
                    .wait_until("every shard has a leader", || async {
                        node.cluster.router().find_leader(shard).await.is_some()
                    })
                    .await;
            }
        }
        test_cluster
    }

    /// Returns the node at index `i`, which must be running.
    pub fn node(&self, i: usize) -> &TestNode {
        self.nodes[i].as_ref().expect("the node should be running")
    }

    /// Returns all running nodes.
    pub fn running_nodes(&self) -> impl Iterator<Item = &TestNode> {
        self.nodes.iter().flatten()
    }

    /// Returns the index of the node with this id.
    pub fn index_of(&self, id: NodeId) -> usize {
        self.nodes
            .iter()
            .position(|n| n.as_ref().is_some_and(|n| n.cluster.node_id() == id))
            .expect("the node should be running")
    }

    /// Returns the shards that the node at index `i` leads.
    pub async fn shards_led_by(&self, i: usize) -> Vec<ShardId> {
        let node = self.node(i);
        let mut led = Vec::new();
        for shard in node.cluster.metadata().shards() {
            if node.cluster.router().find_leader(shard).await == Some(node.cluster.node_id()) {
                led.push(shard);
            }
        }
        led
    }

    /// Splits a shard, and waits until all nodes know the new one.
    pub async fn split_shard(&self, shard: ShardId) {
        let placement = self.node(0).cluster.placement_service();
        let child = placement.split_shard(shard, None).await.unwrap();
        let knows_child = |node: &TestNode| node.cluster.metadata().shards().contains(&child);
        self.wait_until("the shard is split", || async {
            self.running_nodes().all(knows_child)
        })
        .await;
    }

    /// Kills a node. It becomes unreachable at once, and pending requests get no response.
    pub async fn kill(&mut self, i: usize) {
        self.shutdown_senders[i].send_replace(true);
        let node = self.nodes[i].take().expect("the node should be running");
        node.cluster.shutdown().await;
    }

    /// Returns the paths of the peer query requests received since the last call.
    pub fn take_request_paths(&self) -> Vec<String> {
        std::mem::take(&mut self.interceptor.paths.lock())
    }

    /// Makes all nodes treat `path` as unknown.
    pub fn disable_path(&self, path: &'static str) {
        self.interceptor
            .disabled_path
            .set(path)
            .expect("only one path can be disabled");
    }

    /// Polls until `condition` holds. Panics on timeout.
    pub async fn wait_until<F, Fut>(&self, description: &str, mut condition: F)
    where
        F: FnMut() -> Fut,
        Fut: Future<Output = bool>,
    {
        let waiting = async {
            while !condition().await {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, waiting)
            .await
            .unwrap_or_else(|_| panic!("timed out waiting until {description}"));
    }

    /// Shuts down all nodes.
    pub async fn shutdown(self) {
        for shutdown_senders in &self.shutdown_senders {
            shutdown_senders.send_replace(true);
        }
        futures::future::join_all(self.running_nodes().map(|node| node.cluster.shutdown())).await;
    }
}
