//! Peer RPC. All traffic between nodes uses one HTTP/2 port, which only peers may access.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `rpc::call`, `rpc::alive` | the types of calls; the liveness probe |
//! | `rpc::client` | one connection per node and connection class |
//! | `rpc::network` | name resolution and TCP, replaceable in simulations |
//! | `rpc::body` | bodies that are sent and read in one piece |
//! | `rpc::streamed` | bodies of any size, for snapshots |
//! | `rpc::link` | many calls to one node in one message |
//! | `rpc::error_codec` | encoding of errors between nodes |
//! | `rpc::transport_error` | classification of failed requests |
//! | `rpc::listener`, `rpc::server` | the peer port; authentication |
//! | `rpc_server::router` | the paths under `/peer/v1` |
//! | `rpc_server::handlers` | the components that serve requests |
//! | `rpc_server::raft`, `raft::codec` | Raft RPC handlers and their wire format |
//!
//! Every request carries the cluster id, the sender's and the target's node ids, the protocol
//! version and, if configured, the cluster secret. A request with a different cluster or target, or
//! without a common version, is rejected
//! with an error that names both values (docs/design/guarantees.md#13). The
//! target check matters because a node with an empty disk may have the address of the node whose
//! disk was lost, and must not respond in its place.

pub(crate) mod alive;
mod body;
pub(crate) mod call;
pub mod client;
pub(crate) mod error_codec;
pub(crate) mod link;
pub mod listener;
mod network;
pub(crate) mod server;
pub(crate) mod streamed;
mod timeouts;
pub(crate) mod traffic;
pub(crate) mod transport_error;

use std::fmt;
use std::sync::Arc;

use arc_swap::ArcSwap;

pub use self::body::{PeerBody, full_body, read_to_end};
pub use self::client::{ConnectionClass, PeerClient};
pub use self::link::serve as serve_link;
pub use self::network::{Connection, Network, TcpNetwork};
pub use self::server::{PeerIdentity, PeerServer};
pub use self::timeouts::{DEFAULT_ELECTION_TIMEOUT, Timeouts};

/// The cluster id, in hexadecimal.
pub(crate) const CLUSTER_HEADER: &str = "alluvium-cluster";
/// The sender's node id.
pub(crate) const NODE_HEADER: &str = "alluvium-node";
/// The target's node id. A different node may have taken over its address.
pub(crate) const TO_HEADER: &str = "alluvium-to";
/// The cluster version that the sender uses.
pub(crate) const FORMAT_HEADER: &str = "alluvium-format";
/// The latest cluster version that the sender supports. A node that has no metadata yet uses its
/// oldest version, which its peers may no longer support.
pub(crate) const MAX_FORMAT_HEADER: &str = "alluvium-max-format";

/// The response body for a request without the correct secret.
pub(crate) const WRONG_SECRET: &str =
    "the cluster secret is missing or wrong (--cluster-secret-file)";

/// Authentication and encryption settings for peer connections.
#[derive(Clone, Default)]
pub struct PeerSecurity {
    /// The secret shared by all nodes of the cluster. Printable ASCII only.
    pub secret: Option<Arc<str>>,
    /// The TLS configuration for outbound connections, replaced when its files change. `None`
    /// disables TLS.
    pub tls: Option<Arc<ArcSwap<rustls::ClientConfig>>>,
}

impl fmt::Debug for PeerSecurity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerSecurity")
            .field("secret", &self.secret.is_some())
            .field("tls", &self.tls.is_some())
            .finish()
    }
}
