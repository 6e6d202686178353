//! Node discovery and cluster bootstrap (docs/design/guarantees.md#13).
//!
//! A node started with `--join` sends a hello to each given address. A name that resolves to
//! several addresses stands for all of them and is resolved again in every round. If a peer belongs
//! to a cluster, the node joins that cluster permanently.
//!
//! Such a node never bootstraps a cluster on its own. Once `--bootstrap-expect N` storage nodes
//! have discovered each other, the one with the smallest id coordinates the bootstrap:
//!
//! 1. The coordinator persists its decision and requests a promise from each of the other initial
//!    voters.
//! 2. Each node persists its promise, and gives it to only one coordinator at a time.
//! 3. With all promises collected, the coordinator commits the bootstrap. This is irreversible.
//!
//! A node that sees a storage node which belongs or is promised to a cluster does not bootstrap
//! another one, but waits to join. A coordinator that is killed resumes the same bootstrap after
//! its restart. It aborts and releases the promises if another coordinator was first, or if it
//! cannot reach all nodes within a minute. A node that misses the release detects it from the
//! coordinator's next hello response.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use model::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use storage::fs::FileSystem;

use crate::data_dir::identity::Identity;
use crate::maintenance::RetryDelays;
use crate::metadata::MetadataSnapshot;
use crate::rpc::PeerClient;
use crate::rpc::call::{Json, PeerCall, peer_calls};
use crate::rpc::client::Endpoint;
use crate::rpc::transport_error::describe_with_hint;
use crate::state::node_info::NodeInfo;
use crate::{Error, Result};

peer_calls! {
    /// Exchanges identities.
    Hello: "hello" on Votes, Json<HelloRequest> => Json<HelloResponse>;
    RequestPromise: "bootstrap/promise" on Votes, Json<BootstrapPromise> => ();
    CommitBootstrap: "bootstrap/commit" on Votes, Json<BootstrapPromise> => ();
    /// Aborts the bootstrap.
    ReleasePromise: "bootstrap/release" on Votes, Json<BootstrapPromise> => ();
    /// Joins an existing cluster.
    Join: "join" on Requests, Json<NodeInfo> => Json<JoinResponse>;
}

/// Minimum and maximum delay between discovery rounds. Each round queries DNS.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Time without a cluster before the first warning. It doubles after each warning.
const FIRST_WARN_DELAY: Duration = Duration::from_secs(5);
/// Number of rounds of promise requests between warnings.
const WARN_AFTER_ROUNDS: u32 = 50;
/// Time that the coordinator waits for all promises before it aborts the bootstrap.
const PROMISES_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of one discovery request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HelloRequest {
    pub(crate) node: NodeInfo,
    pub(crate) cluster: Option<u128>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HelloResponse {
    pub(crate) node: NodeInfo,
    /// The cluster that the responder belongs or is promised to.
    pub(crate) cluster: Option<u128>,
    /// Whether the bootstrap of that cluster is committed, as far as the responder knows.
    pub(crate) bootstrap_committed: bool,
    /// Whether the cluster's metadata is initialized, so that other nodes can join.
    pub(crate) initialized: bool,
    /// The nodes known to the responder, including itself.
    pub(crate) nodes: Vec<NodeInfo>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BootstrapPromise {
    pub(crate) cluster: u128,
    pub(crate) nodes: Vec<NodeInfo>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct JoinResponse {
    pub(crate) cluster: u128,
    pub(crate) snapshot: MetadataSnapshot,
}

/// Resolves a `HOST:PORT` to all its addresses.
type Resolver =
    Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync>;

/// Discovery and bootstrap state of this node: its identity and the cluster that it belongs or is
/// promised to.
pub(crate) struct Discovery {
    local_node: NodeInfo,
    disk: Arc<dyn FileSystem>,
    dir: PathBuf,
    peers: Arc<PeerClient>,
    resolve: Resolver,
    identity: Mutex<Identity>,
    /// Notified when the bootstrap is committed.
    bootstrap_committed: tokio::sync::Notify,
}

/// Result of discovery.
pub(crate) enum DiscoveryOutcome {
    /// The node already belongs or is promised to a cluster. It opens its groups and waits for
    /// peers to contact it.
    AlreadyMember,
    /// The node bootstraps the metadata group with these initial voters.
    Coordinator(Vec<NodeInfo>),
    /// The node has joined an existing cluster and received this metadata.
    Joined(Box<MetadataSnapshot>),
}

/// The cluster that a node belongs to or is promised to.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PromisedCluster {
    cluster: u128,
    /// The node that holds the promise, until the bootstrap is committed.
    coordinator: Option<NodeId>,
}

impl Discovery {
    pub(crate) fn new(
        local_node: NodeInfo,
        identity: Identity,
        disk: Arc<dyn FileSystem>,
        dir: PathBuf,
        peers: Arc<PeerClient>,
    ) -> Discovery {
        if let Some(cluster) = identity.cluster.filter(|_| identity.bootstrap_committed) {
            peers.set_cluster_id(cluster);
        }
        let network = peers.network().clone();
        let resolve: Resolver = Arc::new(move |name| network.resolve(name));
        Discovery {
            local_node,
            disk,
            dir,
            peers,
            resolve,
            identity: Mutex::new(identity),
            bootstrap_committed: tokio::sync::Notify::new(),
        }
    }

    /// Returns the description of this node.
    pub(crate) fn local_node(&self) -> &NodeInfo {
        &self.local_node
    }

    /// Returns the id of the cluster that this node belongs to. A promise alone does not count.
    pub(crate) fn cluster(&self) -> Option<u128> {
        let identity = self.identity.lock();
        identity.cluster.filter(|_| identity.bootstrap_committed)
    }

    /// Returns the initial voters if this node is the bootstrap coordinator, and an empty list
    /// otherwise.
    pub(crate) fn initial_voters(&self) -> Vec<NodeInfo> {
        self.identity.lock().initial_voters.clone()
    }

    /// Returns `true` if this node had a metadata Raft log in its previous run.
    pub(crate) fn has_metadata(&self) -> bool {
        self.identity.lock().has_metadata
    }

    /// Durably records that this node has a metadata Raft log.
    pub(crate) fn record_metadata_log(&self) -> Result<()> {
        self.update_identity(|identity| {
            identity.has_metadata = true;
            Ok(())
        })
    }

    /// Durably gives this data directory to a new node with the id `successor`, which replaces this one
    /// at the next start.
    pub(crate) fn record_successor(&self, successor: NodeId) -> Result<()> {
        self.update_identity(|identity| {
            (identity.node, identity.incarnation) = (successor, 0);
            (identity.has_metadata, identity.is_rejoining) = (false, true);
            identity.initial_voters.clear();
            Ok(())
        })
    }

    /// Returns `true` if this node was started with a name other than the one last accepted by its
    /// cluster.
    pub(crate) fn is_renamed(&self) -> bool {
        self.identity.lock().name != self.local_node.name
    }

    /// Durably records that the cluster has accepted this node's name.
    pub(crate) fn record_name(&self) -> Result<()> {
        self.update_identity(|identity| {
            tracing::info!(
                old_name = identity.name,
                new_name = self.local_node.name,
                "node renamed"
            );
            identity.name.clone_from(&self.local_node.name);
            Ok(())
        })
    }

    /// Durably records that the cluster which this node bootstraps is initialized. On later
    /// startups, the node waits for its peers like any other member.
    pub(crate) fn record_initialized(&self) -> Result<()> {
        self.update_identity(|identity| {
            identity.initial_voters.clear();
            Ok(())
        })
    }

    /// Fails if a node with the same id is already running at this node's previous address, or at
    /// an address known to `others`. The data directory is then a copy. Peers would treat both
    /// processes as one node and rely on state that only one of them has, so this check does not
    /// advertise the local address.
    ///
    /// The check runs at every startup. A node may have been moved by copying its directory before
    /// its old machine boots again, or a copy may have been started while the node was stopped.
    pub(crate) async fn ensure_not_duplicate(&self, others: &[String]) -> Result<()> {
        let previous_address = self.identity.lock().rpc.clone();
        let addresses: BTreeSet<String> = previous_address
            .into_iter()
            .chain(others.iter().cloned())
            .collect();

        if self.cluster().is_some() {
            let without_address = NodeInfo {
                rpc: String::new(),
                ..self.local_node.clone()
            };
            let hello = HelloRequest {
                node: without_address,
                cluster: self.cluster(),
            };

            // The address may also lead to this very process.
            let is_duplicate = |node: &NodeInfo| {
                node.id == self.local_node.id
                    && node.rpc != self.local_node.rpc
                    && !node.rpc.is_empty()
            };

            let mut responses = self.collect_hellos(addresses.iter(), &hello).await;
            let duplicates = responses
                .iter()
                .flat_map(|response| &response.nodes)
                .filter(|node| is_duplicate(node));
            let more_addresses: BTreeSet<String> = duplicates
                .map(|node| node.rpc.clone())
                .filter(|rpc| !addresses.contains(rpc))
                .collect();
            responses.extend(self.collect_hellos(more_addresses.iter(), &hello).await);

            if let Some(duplicate) = responses
                .iter()
                .map(|response| &response.node)
                .find(|node| is_duplicate(node))
            {
                let hint = "start a new node with an empty --data-dir, or stop the other process first \
                     and never run both; a copy of an entire cluster needs its own cluster secret";
                let reason = format!(
                    "duplicate node: the node that owns this data directory is already running \
                     at {}, so one of the directories is a copy; {hint}",
                    duplicate.rpc
                );
                return Err(Error::ClusterMismatch { reason });
            }
        }

        self.update_identity(|identity| {
            identity.rpc = Some(self.local_node.rpc.clone());
            Ok(())
        })
    }

    /// Sends a hello to each of `names` and returns the successful responses.
    async fn collect_hellos(
        &self,
        names: impl Iterator<Item = &String>,
        hello: &HelloRequest,
    ) -> Vec<HelloResponse> {
        let requests = names
            .filter(|name| **name != self.local_node.rpc)
            .map(|name| self.send_hello(name, hello));
        join_all(requests)
            .await
            .into_iter()
            .flatten()
            .flatten()
            .collect()
    }

    /// Handles a hello request and records the sender's address.
    pub(crate) fn handle_hello(
        &self,
        hello: &HelloRequest,
        nodes: Vec<NodeInfo>,
        initialized: bool,
    ) -> Result<HelloResponse> {
        ensure_same_cluster(self.cluster(), hello.cluster, &hello.node)?;
        self.peers.set_address(hello.node.id, &hello.node.rpc);
        let nodes = if nodes.is_empty() {
            vec![self.local_node.clone()]
        } else {
            nodes
        };
        let identity = self.identity.lock();
        Ok(HelloResponse {
            node: self.local_node.clone(),
            cluster: identity.cluster,
            bootstrap_committed: identity.bootstrap_committed,
            initialized,
            nodes,
        })
    }

    /// Promises this node to a cluster. Fails if it belongs or is promised to a different one.
    pub(crate) fn grant_promise(&self, promise: &BootstrapPromise) -> Result<()> {
        promise
            .nodes
            .iter()
            .for_each(|node| self.peers.set_address(node.id, &node.rpc));
        self.update_identity(|identity| match identity.cluster {
            Some(cluster) if cluster == promise.cluster => Ok(()),
            Some(cluster) => {
                let reason = format!(
                    "node {} belongs or is promised to cluster {cluster:032x}, not {:032x}",
                    self.local_node.name, promise.cluster
                );
                Err(Error::ClusterMismatch { reason })
            }
            None => {
                identity.cluster = Some(promise.cluster);
                identity.promised_to = promise.nodes.first().map(|coordinator| coordinator.id);
                Ok(())
            }
        })
    }

    /// Makes this node a member of the cluster, either because the bootstrap was committed or
    /// because the node has joined it.
    pub(crate) fn commit_bootstrap(&self, promise: &BootstrapPromise) -> Result<()> {
        self.grant_promise(promise)?;
        self.update_identity(|identity| {
            identity.bootstrap_committed = true;
            identity.promised_to = None;
            Ok(())
        })?;
        self.peers.set_cluster_id(promise.cluster);
        self.bootstrap_committed.notify_waiters();
        Ok(())
    }

    /// Releases the promise after the coordinator has aborted the bootstrap.
    pub(crate) fn release_promise(&self, promise: &BootstrapPromise) -> Result<()> {
        self.update_identity(|identity| {
            if identity.cluster == Some(promise.cluster) && !identity.bootstrap_committed {
                identity.cluster = None;
                identity.initial_voters.clear();
                identity.promised_to = None;
            }
            Ok(())
        })
    }

    /// Returns the cluster that this node belongs or is promised to, and the coordinator that holds
    /// the promise.
    fn current_promise(&self) -> Option<PromisedCluster> {
        let identity = self.identity.lock();
        identity.cluster.map(|cluster| PromisedCluster {
            cluster,
            coordinator: identity.promised_to,
        })
    }

    /// Updates the identity atomically and durably.
    fn update_identity(&self, update: impl FnOnce(&mut Identity) -> Result<()>) -> Result<()> {
        let mut identity = self.identity.lock();
        let mut updated = identity.clone();
        update(&mut updated)?;
        if updated != *identity {
            updated.save(&*self.disk, &self.dir)?;
            *identity = updated;
        }
        Ok(())
    }

    /// Runs discovery rounds until this node belongs to a cluster.
    pub(crate) async fn discover(
        &self,
        join: &[String],
        bootstrap_expect: Option<u32>,
        new_cluster: u128,
    ) -> Result<DiscoveryOutcome> {
        let started = tokio::time::Instant::now();
        let mut warn_after = FIRST_WARN_DELAY;
        let mut delays = retry_delays();
        let mut most_responses = 0;

        loop {
            let bootstrap_committed = self.bootstrap_committed.notified();
            let initial_voters = self.initial_voters();
            if self.cluster().is_some() {
                return Ok(if initial_voters.is_empty() {
                    DiscoveryOutcome::AlreadyMember
                } else {
                    DiscoveryOutcome::Coordinator(initial_voters)
                });
            }
            if !initial_voters.is_empty() && self.collect_promises(&initial_voters).await? {
                return Ok(DiscoveryOutcome::Coordinator(initial_voters));
            }

            let previous_promise = self.current_promise();
            let (responses, failures) = self.exchange_hellos(join).await;
            if let Some(PromisedCluster {
                cluster,
                coordinator: Some(coordinator),
            }) = previous_promise
                && previous_promise == self.current_promise()
                && responses.iter().any(|response| {
                    response.node.id == coordinator && response.cluster != Some(cluster)
                })
            {
                tracing::info!(
                    cluster = format!("{cluster:032x}"),
                    "coordinator aborted the bootstrap; releasing promise"
                );
                self.release_promise(&BootstrapPromise {
                    cluster,
                    nodes: Vec::new(),
                })?;
            }

            let promised_to = self.current_promise().map(|promise| promise.cluster);
            let mut join_error = None;
            for response in &responses {
                if let Some(cluster) = response
                    .cluster
                    .filter(|cluster| response.bootstrap_committed && promised_to == Some(*cluster))
                {
                    self.commit_bootstrap(&BootstrapPromise {
                        cluster,
                        nodes: Vec::new(),
                    })?;
                    return Ok(DiscoveryOutcome::AlreadyMember);
                }
                if let (Some(cluster), true, None) =
                    (response.cluster, response.initialized, promised_to)
                {
                    match self.join_via(response, cluster).await {
                        Ok(snapshot) => return Ok(DiscoveryOutcome::Joined(Box::new(snapshot))),
                        Err(error @ Error::ClusterMismatch { .. }) => return Err(error),
                        Err(error) => {
                            join_error = Some(format!(
                                "node {} belongs to a cluster but cannot add this node yet: \
                                 {error}",
                                response.node.name
                            ))
                        }
                    }
                }
            }

            if let Some(initial_voters) = self.choose_initial_voters(&responses, bootstrap_expect) {
                self.start_bootstrap(&initial_voters, new_cluster)?;
                continue;
            }

            if started.elapsed() >= warn_after {
                warn_after *= 2;
                let reason = describe_wait_reason(
                    promised_to,
                    join_error,
                    bootstrap_expect,
                    &responses,
                    &failures,
                );
                let failures: Vec<String> = failures.iter().map(describe_with_hint).collect();
                tracing::warn!(
                    join = join.join(","),
                    unreachable = failures.join("; "),
                    "no cluster found yet: {reason}"
                );
            }

            // The bootstrap usually follows soon after another node has appeared.
            if responses.len() > most_responses {
                most_responses = responses.len();
                delays = retry_delays();
            }
            tokio::select! {
                () = bootstrap_committed => {}
                () = tokio::time::sleep(delays.next_delay()) => {}
            }
        }
    }

    /// Advertises this node's address to the nodes at `join` and records their addresses. Returns
    /// the responses and the failures.
    pub(crate) async fn exchange_hellos(
        &self,
        join: &[String],
    ) -> (Vec<HelloResponse>, Vec<Error>) {
        let hello = HelloRequest {
            node: self.local_node.clone(),
            cluster: self.cluster(),
        };
        let requests = join
            .iter()
            .filter(|name| **name != self.local_node.rpc)
            .map(|name| self.send_hello(name, &hello));

        let mut responses = Vec::new();
        let mut failures = Vec::new();
        for response in join_all(requests).await.into_iter().flatten() {
            match response {
                // Skip this node itself, reached through a multi-address name or an alias.
                Ok(response) if response.node.id == self.local_node.id => {}
                Ok(response)
                    if responses
                        .iter()
                        .any(|existing: &HelloResponse| existing.node.id == response.node.id) => {}
                Ok(response) => responses.push(response),
                Err(reason) => failures.push(reason),
            }
        }

        // A node's own report of its address is more recent than what others have cached, so apply
        // it last.
        let cached_nodes = responses.iter().flat_map(|response| &response.nodes);
        for node in cached_nodes.chain(responses.iter().map(|response| &response.node)) {
            self.peers.set_address(node.id, &node.rpc);
        }
        (responses, failures)
    }

    /// Sends a hello to every address that `name` resolves to.
    async fn send_hello(&self, name: &str, hello: &HelloRequest) -> Vec<Result<HelloResponse>> {
        let resolved = tokio::time::timeout(REQUEST_TIMEOUT, (self.resolve)(name.to_owned())).await;
        let addresses = match resolved {
            Ok(Ok(addresses)) if addresses.len() > 1 => addresses.into_iter().map(Some).collect(),
            // With one address, connect in the usual way. With none, the connection attempt reports
            // the error.
            _ => vec![None],
        };

        join_all(addresses.into_iter().map(|address| async move {
            let endpoint = Endpoint::any_node(name, address);
            let call = self.peers.request_at(&endpoint, Hello, hello);
            tokio::time::timeout(REQUEST_TIMEOUT, call)
                .await
                .map_err(|_| Error::peer_failed(&endpoint, "request timed out"))?
        }))
        .await
    }

    async fn join_via(&self, response: &HelloResponse, cluster: u128) -> Result<MetadataSnapshot> {
        let endpoint = Endpoint::any_node(&response.node.rpc, None);
        let joined = self
            .peers
            .request_at(&endpoint, Join, &self.local_node)
            .await?;
        if joined.cluster != cluster {
            return Err(Error::ClusterMismatch {
                reason: format!("node {} changed its cluster", response.node.name),
            });
        }

        self.commit_bootstrap(&BootstrapPromise {
            cluster,
            nodes: Vec::new(),
        })?;
        Ok(joined.snapshot)
    }

    /// Returns the initial voters if this node should coordinate a bootstrap: the expected number
    /// of storage nodes was discovered, none of them has a cluster, and this node has the smallest
    /// id.
    fn choose_initial_voters(
        &self,
        responses: &[HelloResponse],
        bootstrap_expect: Option<u32>,
    ) -> Option<Vec<NodeInfo>> {
        let bootstrap_expect = bootstrap_expect? as usize;
        if !self.local_node.roles.storage
            || self.identity.lock().cluster.is_some()
            || responses.iter().any(has_cluster)
        {
            return None;
        }
        let others = responses
            .iter()
            .filter(|response| response.node.roles.storage)
            .map(|response| response.node.clone());
        let mut initial_voters: Vec<NodeInfo> = others.chain([self.local_node.clone()]).collect();
        initial_voters.sort_by_key(|node| node.id);
        (initial_voters.len() >= bootstrap_expect && initial_voters[0].id == self.local_node.id)
            .then(|| initial_voters[..bootstrap_expect.max(1)].to_vec())
    }

    /// Durably records the decision to bootstrap `cluster` with `initial_voters`.
    fn start_bootstrap(&self, initial_voters: &[NodeInfo], cluster: u128) -> Result<()> {
        self.update_identity(|identity| {
            identity.cluster = Some(cluster);
            identity.initial_voters = initial_voters.to_vec();
            Ok(())
        })
    }

    /// Collects the promises of all initial voters and commits the bootstrap. Returns `false` if it
    /// was aborted, because another coordinator was first or a node did not respond in time.
    async fn collect_promises(&self, initial_voters: &[NodeInfo]) -> Result<bool> {
        let cluster = self
            .identity
            .lock()
            .cluster
            .expect("coordinator has a cluster id");
        let promise = BootstrapPromise {
            cluster,
            nodes: initial_voters.to_vec(),
        };
        let others: Vec<&NodeInfo> = initial_voters
            .iter()
            .filter(|node| node.id != self.local_node.id)
            .collect();

        let deadline = tokio::time::Instant::now() + PROMISES_TIMEOUT;
        let mut rounds = 0_u32;
        let mut waiting = others.clone();
        while !waiting.is_empty() {
            let mut remaining = Vec::new();
            for node in waiting {
                match self
                    .send_bootstrap_message(node, RequestPromise, &promise)
                    .await
                {
                    Ok(()) => {}
                    Err(Error::ClusterMismatch { reason }) => {
                        tracing::info!(
                            reason,
                            "another node is already bootstrapping a cluster; aborting bootstrap"
                        );
                        return self.abort_bootstrap(&promise).await;
                    }
                    Err(error) if tokio::time::Instant::now() >= deadline => {
                        tracing::warn!(
                            node = node.name,
                            %error,
                            "timed out waiting for bootstrap promise; aborting bootstrap"
                        );
                        return self.abort_bootstrap(&promise).await;
                    }
                    Err(error) => {
                        if rounds.is_multiple_of(WARN_AFTER_ROUNDS) {
                            tracing::warn!(
                                node = node.name,
                                %error,
                                "bootstrap promise request failed; retrying"
                            );
                        }
                        remaining.push(node);
                    }
                }
            }

            waiting = remaining;
            if !waiting.is_empty() {
                rounds += 1;
                tokio::time::sleep(MIN_RETRY_DELAY).await;
            }
        }

        self.commit_bootstrap(&promise)?;
        tracing::info!(
            nodes = initial_voters.len(),
            cluster = format!("{cluster:032x}"),
            "cluster bootstrap committed"
        );

        for node in others {
            // A node that misses this message learns of the commit in its next discovery round.
            let _ = self
                .send_bootstrap_message(node, CommitBootstrap, &promise)
                .await;
        }
        Ok(true)
    }

    /// Aborts the bootstrap and releases all promises.
    async fn abort_bootstrap(&self, promise: &BootstrapPromise) -> Result<bool> {
        // Release locally first. A node that misses the message sees the abort in this node's next
        // hello response.
        self.release_promise(promise)?;
        for node in promise
            .nodes
            .iter()
            .filter(|node| node.id != self.local_node.id)
        {
            let _ = self
                .send_bootstrap_message(node, ReleasePromise, promise)
                .await;
        }
        Ok(false)
    }

    async fn send_bootstrap_message(
        &self,
        node: &NodeInfo,
        call: impl PeerCall<Request = Json<BootstrapPromise>, Response = ()>,
        promise: &BootstrapPromise,
    ) -> Result<()> {
        let endpoint = Endpoint::any_node(&node.rpc, None);
        let call = self.peers.request_at(&endpoint, call, promise);
        tokio::time::timeout(REQUEST_TIMEOUT, call)
            .await
            .map_err(|_| Error::peer_failed(&node.name, "request timed out"))?
    }
}

/// Returns the delays between rounds of hellos.
pub(crate) fn retry_delays() -> RetryDelays {
    RetryDelays::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
}

/// Describes what a node without a cluster is waiting for. `join_error` is the reason why an
/// existing cluster rejected it.
fn describe_wait_reason(
    promised_to: Option<u128>,
    join_error: Option<String>,
    bootstrap_expect: Option<u32>,
    responses: &[HelloResponse],
    failures: &[Error],
) -> String {
    match (promised_to, join_error, bootstrap_expect) {
        (Some(cluster), ..) => format!(
            "this node is promised to cluster {cluster:032x}, whose bootstrap is incomplete \
             because the coordinator does not respond; if the coordinator is permanently lost, \
             restart this node with an empty --data-dir (it holds no data yet)"
        ),
        (None, Some(join_error), _) => join_error,
        (None, None, Some(bootstrap_expect)) => {
            match responses.iter().find(|response| has_cluster(response)) {
                Some(other) => format!(
                    "waiting for the cluster of node {}, which does not accept new nodes yet; start \
                 the other nodes of that cluster, and see the log of {0} for details",
                    other.node.name
                ),
                None => {
                    let discovered = 1 + responses
                        .iter()
                        .filter(|response| response.node.roles.storage)
                        .count();
                    format!("waiting for {bootstrap_expect} storage nodes, {discovered} found")
                }
            }
        }
        (None, None, None) if responses.is_empty() && !failures.is_empty() => {
            "all join addresses are unreachable; see the error of each".to_owned()
        }
        (None, None, None) => {
            "none of the nodes belongs to a cluster yet; this node joins once they have formed \
             one, for which they need --bootstrap-expect"
                .to_owned()
        }
    }
}

/// Returns `true` if the responder is a storage node that belongs or is promised to a cluster, even
/// one that cannot be joined yet.
fn has_cluster(response: &HelloResponse) -> bool {
    response.node.roles.storage && response.cluster.is_some()
}

fn ensure_same_cluster(ours: Option<u128>, theirs: Option<u128>, node: &NodeInfo) -> Result<()> {
    match (ours, theirs) {
        (Some(ours), Some(theirs)) if ours != theirs => Err(Error::ClusterMismatch {
            reason: format!(
                "cluster mismatch: node {} belongs to cluster {theirs:032x}, this node to \
                 {ours:032x}; restart it with an empty --data-dir to add it",
                node.name
            ),
        }),
        _ => Ok(()),
    }
}

/// Returns the last known addresses of the other nodes, excluding those in `join`.
pub(crate) fn known_addresses(
    join: &[String],
    nodes: impl Iterator<Item = NodeInfo>,
    local_id: NodeId,
) -> Vec<String> {
    let mut all: Vec<String> = nodes
        .filter(|node| node.id != local_id && !node.rpc.is_empty())
        .map(|node| node.rpc)
        .collect();
    all.retain(|rpc| !join.contains(rpc));
    all.sort_unstable();
    all.dedup();
    all
}

#[cfg(test)]
mod tests {
    use storage::fs::FaultInjectionFileSystem;
    use tokio::net::TcpListener;
    use tokio::sync::watch;

    use super::*;
    use crate::data_dir::disk_space::DiskSpaceMonitor;
    use crate::rpc::client::Runtimes;
    use crate::rpc::{PeerSecurity, PeerServer, listener};
    use crate::rpc_server::handlers::PeerHandlers;

    /// Starts nodes behind a headless service: one name that resolves to all their addresses,
    /// including the caller's. They serve requests until the returned sender is dropped.
    async fn start_behind_one_name(count: usize) -> (Vec<Arc<PeerHandlers>>, watch::Sender<bool>) {
        let mut listeners = Vec::new();
        for _ in 0..count {
            listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
        }
        let addresses: Vec<SocketAddr> = listeners
            .iter()
            .map(|listener| listener.local_addr().unwrap())
            .collect();

        let (shutdown_tx, shutdown_rx) = watch::channel(false);
        let mut nodes = Vec::new();
        for (listener, id) in listeners.into_iter().zip(1..) {
            let local_node = NodeInfo {
                rpc: listener.local_addr().unwrap().to_string(),
                ..NodeInfo::for_test(id)
            };
            let identity = Identity {
                cluster: None,
                node: local_node.id,
                name: local_node.name.clone(),
                incarnation: 1,
                bootstrap_committed: false,
                initial_voters: Vec::new(),
                promised_to: None,
                has_metadata: false,
                rpc: None,
                is_rejoining: false,
            };

            let peers = PeerClient::new(
                local_node.id,
                PeerSecurity::default(),
                Arc::new(crate::rpc::TcpNetwork),
                Runtimes::current(),
                Arc::default(),
            );
            let disk = Arc::new(FaultInjectionFileSystem::new(id));
            let dir = PathBuf::from("/data");
            let disk_space = Arc::new(DiskSpaceMonitor::new(disk.clone(), dir.clone(), 0));
            let mut discovery = Discovery::new(local_node, identity, disk, dir, peers.clone());
            let all = addresses.clone();
            discovery.resolve = Arc::new(move |name| {
                assert_eq!(name, "storage:2559");
                Box::pin(std::future::ready(Ok(all.clone())))
            });

            let histories = crate::disk_history::DiskHistories::open(
                discovery.local_node.clone(),
                false,
                discovery.disk.clone(),
                &discovery.dir,
                peers.clone(),
                id,
            )
            .unwrap();
            let handlers = PeerHandlers::new(discovery, histories, peers, disk_space);

            let server = PeerServer::new(PeerSecurity::default());
            server.set_handler(handlers.clone());
            let handler_server = server.clone();
            let handler = move |request| {
                let server = handler_server.clone();
                async move { server.handle(request).await }
            };
            tokio::spawn(listener::serve(
                listener,
                None,
                server,
                10,
                handler,
                shutdown_rx.clone(),
            ));
            nodes.push(handlers);
        }
        (nodes, shutdown_tx)
    }

    /// Runs discovery on all `nodes` and returns the number of initial voters that each one
    /// bootstraps with. The n-th node proposes the cluster id 7 + n.
    async fn run_discovery(nodes: &[Arc<PeerHandlers>]) -> Vec<usize> {
        let join = ["storage:2559".to_owned()];
        let discoveries = nodes
            .iter()
            .zip(7..)
            .map(|(node, new_cluster)| node.discovery.discover(&join, Some(3), new_cluster));
        let outcomes = tokio::time::timeout(Duration::from_secs(60), join_all(discoveries))
            .await
            .expect("discovery completes");
        let voter_counts = outcomes.into_iter().map(|outcome| match outcome.unwrap() {
            DiscoveryOutcome::Coordinator(initial_voters) => initial_voters.len(),
            DiscoveryOutcome::AlreadyMember => 0,
            DiscoveryOutcome::Joined(_) => panic!("there is no cluster to join"),
        });
        voter_counts.collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn three_nodes_behind_one_name_bootstrap_a_cluster() {
        let (nodes, _shutdown_tx) = start_behind_one_name(3).await;
        assert_eq!(run_discovery(&nodes).await, [3, 0, 0]);
        assert!(nodes.iter().all(|node| node.discovery.cluster() == Some(7)));
    }

    /// The first three nodes have committed a bootstrap, but the metadata is not initialized, so no
    /// node can join yet.
    #[tokio::test(flavor = "multi_thread")]
    async fn additional_nodes_do_not_bootstrap_a_second_cluster() {
        let (nodes, _shutdown_tx) = start_behind_one_name(6).await;
        assert_eq!(run_discovery(&nodes[..3]).await, [3, 0, 0]);
        for node in &nodes[3..] {
            let (responses, failures) = node
                .discovery
                .exchange_hellos(&["storage:2559".to_owned()])
                .await;
            assert!(
                responses.len() == 5 && failures.is_empty(),
                "{} responses, {failures:?}",
                responses.len()
            );
            assert!(
                node.discovery
                    .choose_initial_voters(&responses, Some(3))
                    .is_none()
            );
        }
        let clusters: Vec<u128> = nodes
            .iter()
            .filter_map(|node| node.discovery.cluster())
            .collect();
        assert_eq!(clusters, [7, 7, 7]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn peer_of_another_cluster_is_rejected() {
        let (nodes, _shutdown_tx) = start_behind_one_name(3).await;
        assert_eq!(run_discovery(&nodes).await, [3, 0, 0]);
        let node = nodes[0].discovery.local_node();
        let client = PeerClient::new(
            NodeId(9),
            PeerSecurity::default(),
            Arc::new(crate::rpc::TcpNetwork),
            Runtimes::current(),
            Arc::default(),
        );
        client.set_address(node.id, &node.rpc);
        client.set_cluster_id(7);
        client
            .call(
                node.id,
                crate::rpc::ConnectionClass::Votes,
                "/peer/v1/alive",
                "",
            )
            .await
            .expect("same cluster id is accepted");
        client.set_cluster_id(8);
        let error = client
            .call(
                node.id,
                crate::rpc::ConnectionClass::Votes,
                "/peer/v1/alive",
                "",
            )
            .await
            .unwrap_err();
        assert!(matches!(error, Error::ClusterMismatch { .. }), "{error}");
    }
}
