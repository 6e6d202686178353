//! Metadata initialization during node startup.
//!
//! The node opens its member of the metadata group, if it has one, and advertises its current
//! address. The bootstrap coordinator then initializes the cluster. All other nodes wait until they
//! observe the initialization.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use model::NodeId;
use openraft::Raft;
use tokio::time::Instant;

use crate::context::{NodeContext, create_dir_durably, is_dir_empty};
use crate::controller::gossip::run_gossip;
use crate::data_dir::blocking::run_blocking;
use crate::discovery::{self, DiscoveryOutcome, HelloResponse};
use crate::health::Health;
use crate::metadata::{
    self, METADATA_SEGMENT_BYTES, MetadataClient, MetadataStateMachine, PublishedState,
};
use crate::raft::group::{self, BootstrapMode};
use crate::raft::lag::LagTracker;
use crate::raft::log_store::{HealthHandles, LogStore};
use crate::raft::network::GroupNetwork;
use crate::raft::read_index::LeadershipChecker;
use crate::raft::types::{GroupId, GroupKind, METADATA_GROUP_NAME, TypeConfig};
use crate::replica_manager::groups::GroupHandle;
use crate::rpc::transport_error::{describe_with_hint, is_peer_response};
use crate::rpc_server::handlers::PeerHandlers;
use crate::startup::rejoin::{ROLLED_BACK, rejoin};
use crate::state::command::Command;
use crate::state::node_info::{NodeInfo, NodeState};
use crate::state::shard_map::ShardMap;
use crate::version::EARLIER_UPGRADE;
use crate::{ClusterVersion, Error, Result};

/// Default replication factor. A cluster with fewer nodes has fewer replicas.
const DEFAULT_REPLICATION: u32 = 3;
/// Time to wait for nodes of this node's cluster to start while only nodes of another cluster
/// respond.
const CLUSTER_MISMATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a node with corrupt metadata waits for the others to form a quorum.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between proposal attempts while the cluster is starting.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval at which a node that receives no metadata updates repeats discovery.
const REDISCOVERY_INTERVAL: Duration = Duration::from_secs(5);
/// Delay of the first warning while waiting for the metadata, and the interval between later
/// warnings.
const FIRST_WARN_DELAY: Duration = Duration::from_secs(5);
const WARN_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of peer errors included in that warning, and maximum number of peers probed for
/// it.
const MAX_REPORTED_FAILURES: usize = 5;
const MAX_PROBED_PEERS: usize = 100;
/// Text of that warning.
const METADATA_UNAVAILABLE: &str =
    "metadata is unavailable: a quorum of the metadata group must be running";
/// Hint appended to the warning if no storage node is reachable.
const RECOVERY_HINT: &str =
    "; if these nodes are permanently lost, see 'alluvium cluster recover --help'";

/// The startup stage that opens the metadata and registers this node.
pub(super) struct MetadataStartup {
    pub(super) context: Arc<NodeContext>,
    /// `None` on a standalone node.
    pub(super) peer_handlers: Option<Arc<PeerHandlers>>,
}

impl MetadataStartup {
    /// Returns once this node has the committed metadata and is registered in it.
    pub(super) async fn run(
        &self,
        discovery_outcome: DiscoveryOutcome,
    ) -> Result<Arc<MetadataClient>> {
        let initial_voters = match (&discovery_outcome, &self.peer_handlers) {
            (DiscoveryOutcome::Coordinator(initial_voters), _) => initial_voters.clone(),
            // A standalone node is the only initial voter of its cluster.
            (_, None) => vec![self.context.local_node.clone()],
            _ => Vec::new(),
        };
        self.check_disk_history().await?;
        let metadata = match self.open_metadata(discovery_outcome, &initial_voters).await {
            Err(error) if error.is_corruption() => return Err(self.rejoin_after(error).await),
            opened => opened?,
        };
        let join = async {
            self.announce_to_peers(&metadata).await?;
            self.initialize_cluster(&metadata, &initial_voters).await?;
            self.ensure_same_cluster(&metadata)?;
            self.register(&metadata).await?;
            self.raise_earlier_version(&metadata).await
        };
        tokio::select! {
            joined = join => joined.map(|()| metadata),
            () = wait_until_fenced(&self.context) => Err(Error::RestartRequired { reason: ROLLED_BACK.to_owned() }),
        }
    }

    /// Rejoins as a new node if a running peer knows that this one was rolled back.
    async fn check_disk_history(&self) -> Result<()> {
        let (Some(handlers), Some(options)) = (&self.peer_handlers, &self.context.options.peers)
        else {
            return Ok(());
        };
        if self.context.local_node.incarnation > 1 {
            // The peers may have new addresses.
            handlers.discovery.exchange_hellos(&options.join).await;
        }
        handlers.histories.check_with_peers().await;
        if handlers.histories.is_fenced() {
            Err(rejoin(&self.context, handlers, ROLLED_BACK).await)
        } else {
            Ok(())
        }
    }

    /// Tries for a while to rejoin as a new node after `corruption` of the metadata. Returns the error
    /// with which this start ends.
    async fn rejoin_after(&self, corruption: Error) -> Error {
        let Some(handlers) = &self.peer_handlers else {
            return corruption;
        };
        let reason = format!("its metadata is unreadable ({corruption})");
        tokio::time::timeout(REJOIN_TIMEOUT, rejoin(&self.context, handlers, &reason))
            .await
            .unwrap_or(corruption)
    }

    /// Opens this node's copy of the metadata, and starts watching its peers for changes.
    async fn open_metadata(
        &self,
        discovery_outcome: DiscoveryOutcome,
        initial_voters: &[NodeInfo],
    ) -> Result<Arc<MetadataClient>> {
        let (member, published) = self.open_metadata_member(initial_voters).await?.unzip();
        let published = published.unwrap_or_default();
        if let DiscoveryOutcome::Joined(snapshot) = &discovery_outcome {
            published.publish(
                Arc::new(snapshot.state.clone().after_load()),
                snapshot.next_index,
            );
        }

        let metadata = MetadataClient::new(
            member,
            self.context.peers.clone(),
            self.context.runtime.clone(),
            published.clone(),
        );
        if let Some(handlers) = &self.peer_handlers {
            handlers.register_metadata(metadata.clone());
            tokio::spawn(run_gossip(
                self.context.clone(),
                metadata.clone(),
                handlers.histories.clone(),
            ));
            tokio::spawn(metadata::watch::run_watch(
                metadata.clone(),
                published,
                handlers.peers().clone(),
            ));
        }

        Ok(metadata)
    }

    /// Opens the local member of the metadata group and returns it with its published state.
    /// Returns `None` if this node has no member.
    async fn open_metadata_member(
        &self,
        initial_voters: &[NodeInfo],
    ) -> Result<Option<(metadata::MetadataReplica, Arc<PublishedState>)>> {
        let dir = self.context.options.data_dir.join("meta");
        let has_log = !is_dir_empty(&*self.context.options.fs, &dir.join("wal"))?;
        // A node that has lost the storage role keeps voting until the group removes it. Several
        // nodes may lose the role at once, and the group would have no quorum without them.
        if !self.context.local_node.roles.storage && !has_log {
            return Ok(None);
        }

        // A standalone node has shards from its first startup on.
        let had_metadata = self.context.known_replicas.has_replicas()
            || self
                .peer_handlers
                .as_ref()
                .is_some_and(|handlers| handlers.discovery.has_metadata());
        if had_metadata && !has_log {
            let message =
                "the metadata (databases, schemas, shard placement) is missing, including this \
                 node's Raft state; restore the directory, or start a new node with an empty \
                 --data-dir"
                    .to_owned();
            return Err(storage::Error::Corrupt {
                path: dir,
                offset: 0,
                reason: message,
            }
            .into());
        }

        create_dir_durably(
            &*self.context.options.fs,
            &dir,
            &self.context.options.data_dir,
        )?;
        let context = self.context.clone();
        let (log, (state_machine, published)) = run_blocking(move || {
            let wal = context.wal_options(dir.join("wal"), METADATA_SEGMENT_BYTES);
            let failure_sinks = HealthHandles {
                group: Arc::default(),
                node: context.health.clone(),
            };
            let log = LogStore::open(
                GroupKind::Metadata,
                METADATA_GROUP_NAME,
                wal,
                (
                    context.local_node.id.0,
                    context.initial_replica_id(GroupId::Metadata, context.local_node.id),
                ),
                failure_sinks,
            )?;

            let (state_machine, published) =
                MetadataStateMachine::open(context.options.fs.clone(), dir.join("snapshot"))?;
            let readable = context
                .options
                .max_cluster_version
                .max(ClusterVersion::LATEST);
            state_machine.ensure_version_at_most(readable)?;
            state_machine.ensure_no_gap(log.log().purged_index())?;
            Ok((log, (state_machine, published)))
        })
        .await?;

        // Set the flag after the log is created and before it holds a vote. A crash in between
        // leaves a log that no peer relies on.
        if let Some(handlers) = &self.peer_handlers {
            let handlers = handlers.clone();
            run_blocking(move || handlers.discovery.record_metadata_log()).await?;
        }

        let bootstrap_mode = if initial_voters.is_empty() {
            BootstrapMode::Join
        } else {
            BootstrapMode::Initialize(
                self.context
                    .initial_members(GroupId::Metadata, initial_voters.iter().cloned()),
            )
        };

        let group_log = log.log();
        let network = GroupNetwork {
            group: GroupId::Metadata,
            peers: self.context.peers.clone(),
            local: Arc::default(),
        };
        let raft = group::start(
            METADATA_GROUP_NAME,
            self.context.local_node.id.0,
            bootstrap_mode,
            log,
            state_machine,
            network,
        )
        .await?;

        if let Some(handlers) = &self.peer_handlers {
            handlers.groups.register(
                GroupId::Metadata,
                GroupHandle::Metadata(raft.clone()),
                group_log.clone(),
            );
        }
        self.context.runtime.spawn(stop_node_on_failure(
            raft.clone(),
            self.context.health.clone(),
        ));

        let leadership = LeadershipChecker::new(GroupId::Metadata, self.context.peers.clone());
        Ok(Some((
            metadata::MetadataReplica {
                raft,
                log: group_log,
                leadership,
                lag: LagTracker::default(),
            },
            published,
        )))
    }

    /// Advertises this node's address and learns the addresses of its peers. A background task
    /// repeats this while the cluster is not initialized, or while the node has no metadata member
    /// and receives no updates.
    ///
    /// Fails if a peer reports that this node was removed, because removed nodes could otherwise
    /// form a quorum among themselves. Also fails if only nodes of another cluster respond.
    async fn announce_to_peers(&self, metadata: &Arc<MetadataClient>) -> Result<()> {
        let (Some(handlers), Some(peer_options)) =
            (&self.peer_handlers, &self.context.options.peers)
        else {
            return Ok(());
        };

        // Apply an address from the metadata only when it changes. Until then, the address that a
        // node reports itself is more recent.
        let mut committed_addresses: HashMap<NodeId, String> = HashMap::new();
        for node in metadata.state().nodes.values() {
            handlers.peers().set_address(node.id, &node.rpc);
            committed_addresses.insert(node.id, node.rpc.clone());
        }

        // The `join` addresses were already checked before anything was opened.
        handlers
            .discovery
            .ensure_not_duplicate(&self.known_storage_addresses(metadata, &peer_options.join))
            .await?;

        let join = &peer_options.join;
        let local_id = self.context.local_node.id;
        let deadline = Instant::now() + CLUSTER_MISMATCH_TIMEOUT;
        let responses = loop {
            let (responses, failures) = exchange_hellos(handlers, metadata, join).await;
            let cluster_mismatch = failures.into_iter().find_map(|error| {
                if let Error::ClusterMismatch { reason } = error {
                    Some(reason)
                } else {
                    None
                }
            });
            match cluster_mismatch.filter(|_| responses.is_empty()) {
                None => break responses,
                Some(reason) if Instant::now() > deadline => {
                    let hint = "the nodes in --join belong to a different cluster than --data-dir; use \
                         an empty --data-dir to join them, or remove them from --join";
                    return Err(Error::ClusterMismatch {
                        reason: format!("{reason}; {hint}"),
                    });
                }
                // Other nodes of this cluster may still be starting.
                Some(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        };

        if responses
            .iter()
            .flat_map(|response| &response.nodes)
            .any(|node| node.id == local_id && node.is_removed)
        {
            return Err(Error::ClusterMismatch {
                reason: metadata::removed_node_message(&self.context.local_node.name),
            });
        }

        tokio::spawn(track_addresses(
            handlers.clone(),
            metadata.clone(),
            join.clone(),
            committed_addresses,
        ));
        Ok(())
    }

    /// Returns the last known addresses of the other storage nodes, excluding those in `join`.
    /// Until the metadata group has a leader, its members may be the only nodes known.
    fn known_storage_addresses(&self, metadata: &MetadataClient, join: &[String]) -> Vec<String> {
        let mut addresses: HashMap<NodeId, String> = HashMap::new();
        if let Some(member) = metadata.local_replica() {
            addresses.extend(
                group::membership(&member.raft)
                    .nodes()
                    .map(|(id, node)| (NodeId(*id), node.rpc.clone())),
            );
        }
        for node in metadata
            .state()
            .nodes
            .values()
            .filter(|node| node.roles.storage && node.state != NodeState::Gone)
        {
            addresses.insert(node.id, node.rpc.clone());
        }
        addresses.remove(&self.context.local_node.id);
        addresses
            .into_values()
            .filter(|rpc| !rpc.is_empty() && !join.contains(rpc))
            .collect()
    }

    /// Initializes the cluster if this node is the bootstrap coordinator. Returns once the cluster
    /// is initialized.
    async fn initialize_cluster(
        &self,
        metadata: &Arc<MetadataClient>,
        initial_voters: &[NodeInfo],
    ) -> Result<()> {
        let mut metadata_changes = metadata.subscribe();
        let mut warn_delay = FIRST_WARN_DELAY;
        while metadata.state().cluster.is_none() {
            if initial_voters.is_empty() {
                if tokio::time::timeout(warn_delay, metadata_changes.changed())
                    .await
                    .is_err()
                {
                    self.warn_metadata_unavailable("this node has not received any metadata yet")
                        .await;
                    warn_delay = WARN_INTERVAL;
                }
                continue;
            }

            let shards = ShardMap::even(self.context.options.shards);
            let replication = self
                .context
                .options
                .peers
                .as_ref()
                .and_then(|peer_options| peer_options.replicas)
                .unwrap_or(DEFAULT_REPLICATION);
            let version = initial_voters
                .iter()
                .map(|node| node.max_cluster_version)
                .min()
                .expect("there are initial voters");

            let command = Command::Bootstrap {
                version,
                cluster: self.context.cluster_id,
                shards,
                replication,
                nodes: initial_voters.to_vec(),
            };
            match metadata.propose(command).await {
                Ok(_) => {}
                Err(error) if self.peer_handlers.is_none() => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, "cluster initialization failed; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }

        if let Some(handlers) = self
            .peer_handlers
            .as_ref()
            .filter(|_| !initial_voters.is_empty())
        {
            let handlers = handlers.clone();
            run_blocking(move || handlers.discovery.record_initialized()).await?;
        }
        Ok(())
    }

    /// Warns that the metadata is unavailable and lists the errors of some unreachable peers, which
    /// may be the cause. Unsafe recovery is suggested only if no storage node is reachable.
    async fn warn_metadata_unavailable(&self, reason: &str) {
        let (Some(handlers), Some(peer_options)) =
            (&self.peer_handlers, &self.context.options.peers)
        else {
            return;
        };

        let peers = handlers.peers();
        let mut addresses = peer_options.join.clone();
        addresses.extend(
            peers
                .known_nodes()
                .into_iter()
                .filter_map(|node| peers.address(node))
                .filter(|address| !peer_options.join.contains(address)),
        );
        addresses.truncate(MAX_PROBED_PEERS);

        let (responses, failures) = handlers.discovery.exchange_hellos(&addresses).await;
        let any_reachable = responses.iter().any(|response| response.node.roles.storage)
            || failures.iter().any(is_peer_response);
        let hint = if any_reachable { "" } else { RECOVERY_HINT };
        let unreachable = failures
            .iter()
            .map(describe_with_hint)
            .take(MAX_REPORTED_FAILURES)
            .collect::<Vec<_>>()
            .join("; ");
        tracing::warn!(reason, unreachable, "{METADATA_UNAVAILABLE}{hint}");
    }

    /// Registers this node in the metadata. If other nodes are still starting, waits until the
    /// metadata group has a leader.
    async fn register(&self, metadata: &Arc<MetadataClient>) -> Result<()> {
        let mut next_warning = tokio::time::Instant::now();
        let mut delays = discovery::retry_delays();
        loop {
            match self.try_register(metadata).await {
                Err(Error::NoMetadataLeader { reason }) if self.peer_handlers.is_some() => {
                    if tokio::time::Instant::now() >= next_warning {
                        self.warn_metadata_unavailable(&reason).await;
                        next_warning = tokio::time::Instant::now() + WARN_INTERVAL;
                    }
                    tokio::time::sleep(delays.next_delay()).await;
                    self.rediscover_peers().await;
                }
                result => return result,
            }
        }
    }

    /// Returns once the cluster has at least [`ClusterVersion::PREVIOUS`].
    ///
    /// A leader with this binary raises the version without waiting for any node, because it refuses
    /// all that lack that version. A leader of the previous release waits for them.
    async fn raise_earlier_version(&self, metadata: &Arc<MetadataClient>) -> Result<()> {
        let mut next_warning = Instant::now() + FIRST_WARN_DELAY;
        while metadata.version() < ClusterVersion::PREVIOUS {
            if metadata.is_leader() {
                let command = Command::SetVersion {
                    version: ClusterVersion::PREVIOUS,
                    incarnations: metadata.state().live_incarnations().collect(),
                };
                match metadata.propose(command).await {
                    Ok(_) => continue,
                    Err(error) if self.peer_handlers.is_none() => return Err(error),
                    Err(error) => tracing::debug!(%error, "failed to raise the cluster version"),
                }
            }
            if Instant::now() >= next_warning {
                let mut nodes = metadata.nodes();
                nodes.retain(|node| {
                    node.state != NodeState::Gone
                        && node.max_cluster_version < ClusterVersion::PREVIOUS
                });
                tracing::warn!(
                    version = %metadata.version(),
                    old_nodes = ?Vec::from_iter(nodes.iter().map(|node| &node.name)),
                    "waiting for the old nodes to be upgraded, or to count as dead after \
                     dead_node_timeout; {EARLIER_UPGRADE}"
                );
                next_warning = Instant::now() + WARN_INTERVAL;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Resolves the `join` names again. If all nodes have new addresses, DNS may have returned only
    /// the old ones so far.
    async fn rediscover_peers(&self) {
        if let (Some(handlers), Some(options)) = (&self.peer_handlers, &self.context.options.peers)
        {
            handlers.discovery.exchange_hellos(&options.join).await;
        }
    }

    async fn try_register(&self, metadata: &Arc<MetadataClient>) -> Result<()> {
        let Some(handlers) = self
            .peer_handlers
            .clone()
            .filter(|handlers| handlers.discovery.is_renamed())
        else {
            return metadata.register(self.context.local_node.clone()).await;
        };

        // Only a node with an empty directory may replace the node that has its name. This one may
        // have been renamed by mistake.
        metadata.refresh().await?;
        let state = metadata.state().clone();

        let is_needed = |node: &NodeInfo| {
            node.state == NodeState::Active
                || state
                    .placements
                    .values()
                    .any(|placement| placement.replicas.contains(&node.id))
        };
        let has_name = |node: &&NodeInfo| {
            node.name == self.context.local_node.name
                && node.id != self.context.local_node.id
                && node.roles.storage
                && !node.is_removed
                && is_needed(node)
        };

        if let (Some(local_node), Some(other)) = (
            state.nodes.get(&self.context.local_node.id),
            state.nodes.values().find(has_name),
        ) {
            let reason = format!(
                "node name conflict: {} is the data directory of node {}, and {} is a different \
                 node that would be removed; start with --node-id {1}, or with an unused name",
                self.context.options.data_dir.display(),
                local_node.name,
                other.name
            );
            return Err(Error::ClusterMismatch { reason });
        }

        metadata.register(self.context.local_node.clone()).await?;
        run_blocking(move || handlers.discovery.record_name()).await
    }

    fn ensure_same_cluster(&self, metadata: &MetadataClient) -> Result<()> {
        if metadata.state().cluster == Some(self.context.cluster_id) {
            return Ok(());
        }
        let path = self.context.options.data_dir.join("meta");
        let message = "metadata belongs to a different cluster than its data directory".to_owned();
        Err(Error::Storage(storage::Error::Corrupt {
            path,
            offset: 0,
            reason: message,
        }))
    }
}

/// Completes when a peer reports that this node was rolled back. Never completes without peers.
pub(super) async fn wait_until_fenced(context: &NodeContext) {
    match &context.histories {
        Some(histories) => histories.wait_until_fenced().await,
        None => std::future::pending().await,
    }
}

/// Exchanges hellos with the `join` addresses and all known nodes. A cached address may have been
/// reassigned to any other process, so only the failures of `join` addresses are returned.
async fn exchange_hellos(
    handlers: &PeerHandlers,
    metadata: &MetadataClient,
    join: &[String],
) -> (Vec<HelloResponse>, Vec<Error>) {
    let cached_addresses = discovery::known_addresses(
        join,
        metadata.state().nodes.values().cloned(),
        handlers.peers().me(),
    );
    let discovery = &handlers.discovery;
    let ((mut responses, failures), (more_responses, _)) = tokio::join!(
        discovery.exchange_hellos(join),
        discovery.exchange_hellos(&cached_addresses)
    );
    responses.extend(more_responses);
    (responses, failures)
}

/// Applies changes of the nodes' addresses and of the cluster version, and repeats discovery when
/// needed, until the runtime shuts down.
///
/// `committed_addresses` holds the addresses last taken from the metadata.
async fn track_addresses(
    handlers: Arc<PeerHandlers>,
    metadata: Arc<MetadataClient>,
    join: Vec<String>,
    mut committed_addresses: HashMap<NodeId, String>,
) {
    let mut metadata_changes = metadata.subscribe();
    let mut was_disconnected = false;
    let max_version = handlers.discovery.local_node().max_cluster_version;

    loop {
        handlers
            .peers()
            .set_versions(metadata.state().version.min(max_version), max_version);
        for node in metadata.state().nodes.values() {
            if committed_addresses
                .insert(node.id, node.rpc.clone())
                .as_ref()
                != Some(&node.rpc)
            {
                handlers.peers().set_address(node.id, &node.rpc);
            }
        }

        if metadata.state().cluster.is_none() {
            exchange_hellos(&handlers, &metadata, &join).await;
            let _ = tokio::time::timeout(RETRY_DELAY * 5, metadata_changes.changed()).await;
            continue;
        }

        let _ = tokio::time::timeout(REDISCOVERY_INTERVAL, metadata_changes.changed()).await;
        // All storage nodes may have new addresses, and they do not know this node until
        // they have elected a leader.
        let is_disconnected = metadata.local_replica().is_none() && !metadata.is_state_fresh();
        if is_disconnected {
            handlers.discovery.exchange_hellos(&join).await;
        } else if was_disconnected {
            // Addresses learned from peers in the meantime may be older than those in the
            // metadata.
            committed_addresses.clear();
        }
        was_disconnected = is_disconnected;
    }
}

/// Stops the node when its metadata group member fails. Without the member, no metadata change can
/// be committed here, and a restart may fix it.
async fn stop_node_on_failure(member: Raft<TypeConfig, MetadataStateMachine>, health: Arc<Health>) {
    if let Some(error) = group::wait_for_failure(member).await {
        health.stop(format!("metadata group member failed: {error}"));
    }
}
