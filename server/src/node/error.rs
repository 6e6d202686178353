//! Node startup errors.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::auth::tokens;
use crate::net::tls;

/// Error that prevents a node from starting.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A listen address could not be parsed or resolved.
    #[error("invalid --{flag} address {listen}: {reason}; expected an address such as {example}")]
    InvalidListenAddress {
        /// Name of the flag.
        flag: &'static str,
        /// Example of a valid address.
        example: &'static str,
        /// Address as given.
        listen: String,
        /// Underlying error.
        reason: io::Error,
    },
    /// The HTTP address is reachable from other hosts, but no access token exists.
    #[error(
        "cannot listen on {listen} without an access token: anyone who can reach this address \
         could read, write and drop all data\n  \
         hint: set ALLUVIUM_ADMIN_TOKEN or --admin-token-file FILE; or start with --listen \
         127.0.0.1:{port} first and run 'alluvium token create admin --permissions admin'; or \
         keep the default loopback address"
    )]
    UnauthenticatedListener {
        /// Listen address.
        listen: String,
        /// Listen port.
        port: u16,
    },
    /// The PostgreSQL or MQTT address is reachable from other hosts, but no access token exists.
    #[error(
        "cannot listen on {listen} (--{flag}) without an access token: anyone who can reach this \
         address would have full access\n  \
         hint: set ALLUVIUM_ADMIN_TOKEN or --admin-token-file FILE; or use --{flag} \
         127.0.0.1:{port}"
    )]
    UnauthenticatedOptionalListener {
        /// Name of the flag that sets the address.
        flag: &'static str,
        /// Listen address.
        listen: String,
        /// Listen port.
        port: u16,
    },
    /// The RPC address is reachable from other hosts, but peers are not authenticated.
    #[error(
        "cannot listen for peers on {listen} without authentication: anyone who can reach this \
         address could join the cluster\n  \
         hint: use --cluster-secret-file FILE with the same secret on all nodes; or mutual TLS \
         (--rpc-tls-cert, --rpc-tls-key, --rpc-ca); or keep the default --rpc-listen \
         127.0.0.1:2559"
    )]
    UnauthenticatedPeerListener {
        /// RPC listen address.
        listen: String,
    },
    /// A seed node is on another host, but the RPC address is loopback.
    #[error(
        "seed node {seed} (--join) is on another host and cannot reach this node at {rpc}\n  \
         hint: listen on a reachable address with --rpc-listen HOST:PORT, or advertise one with \
         --rpc-advertise HOST:PORT"
    )]
    UnreachableFromSeed {
        /// Address of the seed node.
        seed: String,
        /// This node's RPC listen address.
        rpc: SocketAddr,
    },
    /// The cluster secret is unreadable or invalid.
    #[error("could not read the cluster secret from {}: {reason}", path.display())]
    ClusterSecret {
        /// Path of the secret file.
        path: PathBuf,
        /// Description of the problem.
        reason: String,
    },
    /// A listen address could not be bound.
    #[error(
        "could not listen on {listen}: {reason}\n  \
         hint: check whether another alluvium process is running, or choose another address with \
         --{flag} HOST:PORT (port 0 picks a free port)"
    )]
    Listen {
        /// Name of the flag.
        flag: &'static str,
        /// Listen address.
        listen: String,
        /// Underlying error.
        reason: io::Error,
    },
    /// An operation on the data directory failed.
    #[error("could not {operation} {}: {source}\n  hint: choose another location with --data-dir DIR", path.display())]
    DataDir {
        /// Operation that failed.
        operation: &'static str,
        /// Path of the directory or file.
        path: PathBuf,
        /// Underlying error.
        source: io::Error,
    },
    /// The configured admin token or the reset token is unreadable or invalid.
    #[error(transparent)]
    Token(#[from] tokens::Error),
    /// The TLS certificates could not be loaded.
    #[error(transparent)]
    Tls(#[from] tls::Error),
    /// Error from the storage layer.
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// Error from the cluster layer.
    #[error(transparent)]
    Cluster(#[from] cluster::Error),
    /// Error from the query engine.
    #[error(transparent)]
    Query(#[from] query::Error),
}

impl Error {
    /// Returns whether the error is caused by invalid configuration.
    pub fn is_config_error(&self) -> bool {
        matches!(
            self,
            Error::InvalidListenAddress { .. }
                | Error::UnauthenticatedListener { .. }
                | Error::UnauthenticatedOptionalListener { .. }
                | Error::UnauthenticatedPeerListener { .. }
                | Error::UnreachableFromSeed { .. }
                | Error::ClusterSecret { .. }
                | Error::Token(_)
                | Error::Tls(_)
        )
    }
}
