//! A development cluster whose data is not kept, for `alluvium demo --cluster`.

use std::path::Path;

use super::{DevArgs, DevCluster};
use crate::commands::ShutdownSignals;

/// Three ingest, three storage and three query nodes. Use it on the main thread only, because the
/// nodes exit with the thread that started them.
pub(in crate::commands) struct TemporaryCluster(DevCluster);

impl TemporaryCluster {
    /// Chooses the ports and directories of the nodes below `dir`, without starting them.
    pub(in crate::commands) async fn prepare(dir: &Path) -> anyhow::Result<TemporaryCluster> {
        let args = DevArgs {
            ingest: None,
            storage: None,
            query: None,
            replicas: None,
            // Two leaders per storage node, on any machine.
            shards: Some(6),
            data_dir: dir.to_owned(),
            base_port: None,
            restart: None,
        };
        let cluster = DevCluster::prepare(&args, args.topology(None)).await?;
        Ok(TemporaryCluster(cluster))
    }

    /// Starts all nodes and waits until they are ready.
    pub(in crate::commands) async fn start(&mut self) -> anyhow::Result<()> {
        self.0.start_all().await
    }

    /// Returns the HTTP URLs of the nodes with `role`.
    pub(in crate::commands) fn urls(&self, role: &str) -> Vec<String> {
        let members = self.0.nodes.iter().map(|node| &node.member);
        members
            .filter(|member| member.role == role)
            .map(|member| format!("http://{}", member.http))
            .collect()
    }

    /// Shows the nodes and handles restart requests until a shutdown signal arrives.
    pub(in crate::commands) async fn supervise(
        &mut self,
        signals: &mut ShutdownSignals,
    ) -> anyhow::Result<()> {
        self.0.supervise(signals).await
    }

    /// Kills all nodes and waits for them to exit, so that their directories can be deleted.
    pub(in crate::commands) async fn kill(mut self) {
        for child in self
            .0
            .nodes
            .iter_mut()
            .filter_map(|node| node.child.as_mut())
        {
            // The node may have exited already.
            let _ = child.kill().await;
        }
        self.0.dashboard.finish().await;
    }
}
