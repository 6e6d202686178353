//! Keeps query plans within one release.
//!
//! DataFusion promises no compatibility between the serialized plans of its versions, and a plan
//! also depends on our function names and aggregate states. A node therefore sends plans and
//! expressions only to nodes of its own release. It reads the shards of the others with a
//! `ScanSpec`, and does the rest of the work itself. Statements are forwarded as text to any node.
//!
//! Release 0.3 sends its plans to every node, so they must still decode and return its states.

use cluster::{Cluster, NodeInfo};
use http::{HeaderMap, HeaderName};
use model::NodeId;

use crate::Result;
use crate::error::Error;
use crate::options::Optimizations;

/// The request header with the sender's [release](NodeInfo::RELEASE). Release 0.3 omits it.
pub(super) const RELEASE_HEADER: HeaderName = HeaderName::from_static("alluvium-query-release");

/// Returns whether `node` may receive plans and expressions.
///
/// Disabling the optimization `peer_plans` treats every node as one of another release.
pub(crate) fn accepts_plans(cluster: &Cluster, node: NodeId) -> bool {
    let has_own_release = |node: NodeInfo| node.version == NodeInfo::RELEASE;
    Optimizations::On.enables("peer_plans")
        && cluster.metadata().node(node).is_some_and(has_own_release)
}

/// Rejects the plan of another release, whose sender has not yet learned of this node's restart.
/// The sender then refreshes its metadata and plans again.
pub(crate) fn ensure_same_release(headers: &HeaderMap) -> Result<()> {
    match headers.get(RELEASE_HEADER) {
        Some(release) if release != NodeInfo::RELEASE => Err(Error::StaleSchema {
            message: format!(
                "the plan is from release {release:?}, but the reading node runs {}",
                NodeInfo::RELEASE
            ),
        }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn plan_of_another_release_is_rejected() {
        let from = |release| {
            let header = (RELEASE_HEADER, HeaderValue::from_static(release));
            ensure_same_release(&HeaderMap::from_iter([header]))
        };
        from(NodeInfo::RELEASE).unwrap();
        assert!(matches!(from("9.0.0+99"), Err(Error::StaleSchema { .. })));
    }
}
