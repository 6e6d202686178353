//! Why a node does not start.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::{tls, tokens};

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An address that is none.
    #[error("--{flag} {listen} is no address: {why}; write it like {like}")]
    BadListen {
        /// The setting.
        flag: &'static str,
        /// One that is.
        like: &'static str,
        /// The text.
        listen: String,
        /// Why.
        why: io::Error,
    },
    /// An address that others can reach, and nothing that keeps them out.
    #[error(
        "refusing to listen on {listen}: there are no access tokens yet, so whoever reaches that address could read, write and drop \
         everything\n  ways out: an admin token from outside (ALLUVIUM_ADMIN_TOKEN or --admin-token-file FILE); or start with \
         --listen 127.0.0.1:{port} first and run 'alluvium token create admin --can admin'; or stay on loopback (the default)"
    )]
    Exposed {
        /// The address.
        listen: String,
        /// Its port.
        port: u16,
    },
    /// An address for peers that others can reach, and nothing that keeps them out.
    #[error(
        "refusing to listen on {listen} for other nodes: without a secret whoever reaches that address could take part in the cluster\n  \
         ways out: --cluster-secret-file FILE, the same on all nodes; or mutual TLS (--rpc-tls-cert, --rpc-tls-key, --rpc-ca); or \
         --rpc-listen 127.0.0.1:2559 (the default is loopback)"
    )]
    ExposedPeers {
        /// The address.
        listen: String,
    },
    /// Peers on other machines, and an address for them that only this one reaches.
    #[error(
        "{seed} of --join is on another machine, which cannot reach this node at {rpc}\n  \
         --rpc-listen HOST:PORT chooses an address that it can; or --rpc-advertise HOST:PORT names one that leads here"
    )]
    OutOfReach {
        /// A node to join.
        seed: String,
        /// Where this one listens for it.
        rpc: SocketAddr,
    },
    /// The cluster's secret cannot be used.
    #[error("could not read the cluster secret from {}: {why}", path.display())]
    Secret {
        /// The file.
        path: PathBuf,
        /// Why.
        why: String,
    },
    /// The port is somebody else's.
    #[error(
        "could not listen on {listen}: {why}\n  is another alluvium running? --{flag} HOST:PORT chooses another address, port 0 any free one"
    )]
    Listen {
        /// The setting.
        flag: &'static str,
        /// The address.
        listen: String,
        /// Why.
        why: io::Error,
    },
    /// The data directory cannot be used.
    #[error("could not {doing} {}: {source}\n  --data-dir DIR chooses another place", path.display())]
    DataDir {
        /// What was tried.
        doing: &'static str,
        /// The folder or file.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// The admin token from outside cannot be used.
    #[error(transparent)]
    Token(#[from] tokens::Error),
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] tls::Error),
    /// What storage said.
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// What the shards said.
    #[error(transparent)]
    Cluster(#[from] cluster::Error),
    /// What the SQL engine said.
    #[error(transparent)]
    Query(#[from] query::Error),
}

impl Error {
    /// Whether it is a setting that keeps the node from starting.
    pub(crate) fn is_of_settings(&self) -> bool {
        matches!(
            self,
            Error::BadListen { .. }
                | Error::Exposed { .. }
                | Error::ExposedPeers { .. }
                | Error::OutOfReach { .. }
                | Error::Secret { .. }
                | Error::Token(_)
                | Error::Tls(_)
        )
    }
}
