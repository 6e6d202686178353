//! Upgrade controller: raises the cluster version once every node supports a later one.
//!
//! The nodes are probed, so that the version is raised only while all of them are running. Dead
//! nodes are not waited for; they cannot register again until they are upgraded.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use crate::Result;
use crate::context::NodeContext;
use crate::metadata::MetadataClient;
use crate::routing::probe::{PROBE_TIMEOUT, PeerProbe};
use crate::state::command::{Command, CommandResult};

/// Interval between attempts.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Raises the cluster version while this node leads the metadata group.
pub(crate) struct UpgradeController {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) probe: Arc<PeerProbe>,
}

impl UpgradeController {
    /// Runs until the cluster uses the latest version that this node supports.
    pub(crate) async fn run(self) {
        while self.metadata.version() < self.context.local_node.max_cluster_version {
            if self.metadata.is_leader()
                && let Err(error) = self.try_upgrade().await
            {
                tracing::debug!(%error, "failed to raise the cluster version; retrying");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn try_upgrade(&self) -> Result<()> {
        let incarnations: Vec<_> = self.metadata.state().live_incarnations().collect();
        let probes = incarnations.iter().map(|&(node, _)| async move {
            if node == self.context.node_id() {
                Some(self.context.local_node.max_cluster_version)
            } else {
                Some(
                    self.probe
                        .liveness(node, PROBE_TIMEOUT)
                        .await?
                        .max_cluster_version,
                )
            }
        });

        // An unreachable node yields `None`, which is less than any version.
        let common = join_all(probes).await.into_iter().min().flatten();
        let Some(version) = common.filter(|version| *version > self.metadata.version()) else {
            return Ok(());
        };

        let command = Command::SetVersion {
            version,
            incarnations,
        };
        if self.metadata.propose(command).await? == CommandResult::Done {
            tracing::info!(%version, "cluster version raised; older binaries can no longer join");
        }
        Ok(())
    }
}
