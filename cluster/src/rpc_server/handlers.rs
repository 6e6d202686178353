//! The components that serve peer requests: the local Raft groups, the metadata client and the
//! services, each registered once it has started.

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use model::NodeId;

use crate::data_dir::disk_space::DiskSpaceMonitor;
use crate::discovery::{Discovery, HelloRequest, HelloResponse};
use crate::disk_history::DiskHistories;
use crate::metadata::{LOG_SLACK_BYTES, MetadataClient};
use crate::raft::log_store::payload_bytes;
use crate::raft::types::{GroupId, RaftEntry};
use crate::replica_manager::groups::{GroupRegistry, RegisteredGroup};
use crate::rpc::PeerClient;
use crate::rpc::alive::Liveness;
use crate::service::Services;
use crate::state::node_info::NodeInfo;
use crate::{Error, Result};

/// The targets of peer requests.
pub(crate) struct PeerHandlers {
    pub(crate) discovery: Discovery,
    pub(crate) histories: Arc<DiskHistories>,
    pub(crate) disk_space: Arc<DiskSpaceMonitor>,
    peers: Arc<PeerClient>,
    pub(crate) groups: Arc<GroupRegistry>,
    metadata: OnceLock<Arc<MetadataClient>>,
    /// Weak, because the services hold the peer server through their options, and because the
    /// server may outlive the node.
    services: OnceLock<Weak<Services>>,
}

impl PeerHandlers {
    pub(crate) fn new(
        discovery: Discovery,
        histories: Arc<DiskHistories>,
        peers: Arc<PeerClient>,
        disk_space: Arc<DiskSpaceMonitor>,
    ) -> Arc<PeerHandlers> {
        Arc::new(PeerHandlers {
            discovery,
            histories,
            disk_space,
            peers,
            groups: Arc::default(),
            metadata: OnceLock::new(),
            services: OnceLock::new(),
        })
    }

    /// Returns the peer RPC client.
    pub(crate) fn peers(&self) -> &Arc<PeerClient> {
        &self.peers
    }

    pub(crate) fn register_metadata(&self, metadata: Arc<MetadataClient>) {
        assert!(
            self.metadata.set(metadata).is_ok(),
            "the metadata client is registered only once"
        );
    }

    pub(crate) fn register_services(&self, services: &Arc<Services>) {
        assert!(
            self.services.set(Arc::downgrade(services)).is_ok(),
            "the services are registered only once"
        );
    }

    /// Checks that `member` has capacity for `entries` in addition to those admitted earlier.
    /// openraft treats a log error as fatal, so a full disk must be detected beforehand.
    pub(crate) fn admit_entries(
        &self,
        group: GroupId,
        member: &RegisteredGroup,
        entries: &[RaftEntry],
    ) -> Result<()> {
        let bytes: usize = entries.iter().map(payload_bytes).sum();
        let Some((first, last)) = entries.first().zip(entries.last()).filter(|_| bytes > 0) else {
            return Ok(());
        };

        let log_end = member.log.last();
        let total = bytes
            + member
                .admitted
                .lock()
                .bytes_between(log_end, first.log_id.index);

        let admitted = match group {
            GroupId::Metadata => member.log.reserve(total + LOG_SLACK_BYTES),
            GroupId::Shard(shard) => {
                let slot = self
                    .services()
                    .ok()
                    .and_then(|services| services.replicas.get(shard));
                match slot.as_ref().and_then(|slot| slot.replica().ok()) {
                    Some(replica) => replica.admit_entries(total),
                    // The node is still opening its other shards.
                    None => member.log.reserve_with_slack(total),
                }
            }
        };
        admitted
            .inspect_err(|error| tracing::debug!(%group, %error, "rejected entries from leader"))?;

        member.admitted.lock().push(last.log_id, bytes);
        Ok(())
    }

    /// Rejects a node that was removed from the cluster and has come back (`recovery::shard`).
    pub(crate) fn ensure_not_removed(&self, node: NodeId) -> Result<()> {
        let metadata = self.metadata.get();
        if metadata.is_some_and(|metadata| metadata.state().is_removed(node)) {
            Err(Error::unreachable(
                "this node",
                format!("node {node} was removed from the cluster"),
            ))
        } else {
            Ok(())
        }
    }

    /// Returns the metadata client, or an error while the node is still starting.
    pub(crate) fn metadata(&self) -> Result<&Arc<MetadataClient>> {
        self.metadata.get().ok_or_else(|| Error::NoMetadataLeader {
            reason: "this node is still starting".to_owned(),
        })
    }

    /// Returns the services, or an error if the node is not running.
    pub(crate) fn services(&self) -> Result<Arc<Services>> {
        self.services
            .get()
            .and_then(Weak::upgrade)
            .ok_or(Error::ShuttingDown)
    }

    /// Responds to a liveness probe, also while the node is starting.
    pub(crate) fn handle_alive(&self) -> Result<Liveness> {
        // A node that waits to be replaced counts as down.
        self.histories.ensure_not_fenced()?;
        let services = self.services().ok();
        Ok(Liveness {
            is_cordoned: services
                .as_ref()
                .is_some_and(|services| services.node_health.is_cordoned()),
            max_cluster_version: self.discovery.local_node().max_cluster_version,
            spare_shards: services
                .map(|services| services.replicas.spare_shards())
                .unwrap_or_default(),
        })
    }

    /// Responds to a discovery request with this node's identity.
    pub(crate) fn handle_hello(&self, request: &HelloRequest) -> Result<HelloResponse> {
        let state = self.metadata.get().map(|metadata| metadata.state().clone());
        let is_bootstrapped = state.as_ref().is_some_and(|state| state.cluster.is_some());
        let nodes = state
            .map(|state| state.nodes.values().cloned().collect())
            .unwrap_or_default();
        self.discovery.handle_hello(request, nodes, is_bootstrapped)
    }

    /// Adds a node to the cluster and returns the chunks of an encoded
    /// [`JoinResponse`](crate::discovery::JoinResponse).
    pub(crate) async fn handle_join(&self, node: NodeInfo) -> Result<Vec<Bytes>> {
        let metadata = self.metadata()?;
        metadata.ensure_name_is_free(&node).await?;
        let state = metadata.state().clone();
        for predecessor in state.namesakes(&node).filter(|other| !other.is_removed) {
            self.services()?
                .probe
                .ensure_replaceable(predecessor.id)
                .await?;
        }
        metadata.register(node).await?;

        let not_bootstrapped = || Error::NoMetadataLeader {
            reason: "the cluster is not bootstrapped yet".to_owned(),
        };
        let cluster = metadata.state().cluster.ok_or_else(not_bootstrapped)?;
        let snapshot = metadata
            .encoded_snapshot_after(0)
            .await?
            .ok_or_else(not_bootstrapped)?;
        Ok(vec![
            format!("{{\"cluster\":{cluster},\"snapshot\":").into(),
            snapshot,
            Bytes::from_static(b"}"),
        ])
    }
}
