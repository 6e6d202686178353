//! Binding of the client and peer ports, and selection of the advertised addresses.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::num::NonZeroU32;
use std::path::Path;
use std::sync::Arc;

use cluster::PeerOptions;
use cluster::rpc::{PeerSecurity, PeerServer};
use tokio::net::{TcpListener, TcpSocket};

use super::{Error, bind_check, now, retry_while_in_use};
use crate::auth::tokens;
use crate::config::Settings;
use crate::net::tls::{self, ReloadableTls};
use crate::os::host;
use crate::peer::PeerListener;

/// Listen backlog, sized for a whole fleet reconnecting at once. The kernel caps it at
/// `net.core.somaxconn`.
const BACKLOG: u32 = 65_535;

/// Resolves a listen address. Prefers a non-loopback result, so that the exposure check does not
/// depend on resolver order.
pub(super) async fn resolve_listen_address(
    flag: &'static str,
    listen: &str,
) -> Result<SocketAddr, Error> {
    let example = match flag {
        "listen" => "127.0.0.1:2558",
        "pg-listen" => "127.0.0.1:2560",
        "mqtt-listen" => "127.0.0.1:1883",
        _ => "127.0.0.1:2559",
    };
    let invalid_address = |reason| Error::InvalidListenAddress {
        flag,
        example,
        listen: listen.to_owned(),
        reason,
    };

    let addresses: Vec<SocketAddr> = tokio::net::lookup_host(listen)
        .await
        .map_err(invalid_address)?
        .collect();
    let reachable = addresses
        .iter()
        .find(|a| !a.ip().is_loopback())
        .or(addresses.first());
    reachable.copied().ok_or_else(|| {
        invalid_address(io::Error::other(
            "the hostname did not resolve to any address",
        ))
    })
}

/// Binds the client port that `flag` sets to `listen`, and returns the listener with its bound
/// address.
pub(super) async fn bind_client_port(
    flag: &'static str,
    listen: &str,
    address: SocketAddr,
) -> Result<(TcpListener, SocketAddr), Error> {
    let bind_error = |reason| Error::Listen {
        flag,
        listen: listen.to_owned(),
        reason,
    };
    let listener = retry_while_in_use(is_addr_in_use, || bind_listener(address))
        .await
        .map_err(bind_error)?;
    let bound = listener.local_addr().map_err(bind_error)?;
    Ok((listener, bound))
}

/// A client port that is off unless its flag is given.
pub(super) struct OptionalPort<'a> {
    flag: &'static str,
    /// The value of the flag, and the address that it resolves to.
    listen: Option<(&'a str, SocketAddr)>,
}

impl<'a> OptionalPort<'a> {
    pub(super) async fn resolve(
        flag: &'static str,
        listen: Option<&'a str>,
    ) -> Result<OptionalPort<'a>, Error> {
        let listen = match listen {
            Some(listen) => Some((listen, resolve_listen_address(flag, listen).await?)),
            None => None,
        };
        Ok(OptionalPort { flag, listen })
    }

    /// Rejects a non-loopback address if no token exists.
    pub(super) fn check(&self, has_token: bool) -> Result<(), Error> {
        let address = self.listen.map(|(_, address)| address);
        bind_check::check_optional_address(self.flag, address, has_token)
    }

    /// Returns the listener and its bound address, if the port is enabled.
    pub(super) async fn bind(&self) -> Result<Option<(TcpListener, SocketAddr)>, Error> {
        match self.listen {
            Some((listen, address)) => bind_client_port(self.flag, listen, address).await.map(Some),
            None => Ok(None),
        }
    }
}

fn is_addr_in_use(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrInUse
}

/// Synchronous equivalent of `TcpListener::bind`, with a larger backlog.
fn bind_listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_reuseaddr(true)?;
    // Accepted sockets inherit this. It ends idle connections whose client has vanished.
    socket.set_keepalive(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Loads the TLS configuration for clients, if any, and spawns its reload task.
pub(super) fn load_client_tls(settings: &Settings) -> Result<Option<Arc<ReloadableTls>>, Error> {
    let (Some(cert), Some(key)) = (settings.tls_cert.0.clone(), settings.tls_key.0.clone()) else {
        return Ok(None);
    };
    let tls = ReloadableTls::load(tls::TlsFiles {
        cert,
        key,
        ca: None,
    })?;
    tokio::spawn(tls.clone().run_reload_loop(Arc::new(now)));
    Ok(Some(tls))
}

/// Starts the peer listener, which nodes need for discovery before any of them is ready. At most
/// `max_unauthenticated` unauthenticated connections are allowed at a time.
pub(super) async fn start_peer_listener(
    settings: &Settings,
    max_unauthenticated: u32,
) -> Result<(PeerListener, Arc<PeerServer>), Error> {
    let listen = &settings.rpc_listen;
    let address = resolve_listen_address("rpc-listen", listen).await?;
    let secret = settings
        .cluster_secret_file
        .0
        .as_deref()
        .map(read_secret)
        .transpose()?;

    let tls = match (
        &settings.rpc_tls_cert.0,
        &settings.rpc_tls_key.0,
        &settings.rpc_ca.0,
    ) {
        (Some(cert), Some(key), Some(ca)) => {
            let tls = ReloadableTls::load(tls::TlsFiles {
                cert: cert.clone(),
                key: key.clone(),
                ca: Some(ca.clone()),
            })?;
            tokio::spawn(tls.clone().run_reload_loop(Arc::new(now)));
            Some(tls)
        }
        _ => None,
    };

    bind_check::check_peer_address(settings, address, secret.is_some() || tls.is_some())?;
    if address.ip().is_loopback()
        && settings.rpc_advertise.0.is_none()
        && let Some(seed) = first_remote_seed(&settings.join.0).await
    {
        return Err(Error::UnreachableFromSeed {
            seed: seed.to_owned(),
            rpc: address,
        });
    }

    let bind_error = |reason| Error::Listen {
        flag: "rpc-listen",
        listen: listen.clone(),
        reason,
    };
    let listener = retry_while_in_use(is_addr_in_use, || bind_listener(address)?.into_std())
        .await
        .map_err(bind_error)?;

    let peer_server = PeerServer::new(PeerSecurity {
        secret,
        tls: tls.as_ref().and_then(|tls| tls.client()),
    });
    Ok((
        PeerListener::open(
            listener,
            peer_server.clone(),
            tls,
            max_unauthenticated,
            settings.cores,
        )
        .map_err(bind_error)?,
        peer_server,
    ))
}

/// Returns the first seed that is known to be on another host, meaning that none of its addresses
/// can be bound locally.
async fn first_remote_seed(seeds: &[String]) -> Option<&str> {
    let is_remote = |address: &SocketAddr| {
        UdpSocket::bind((address.ip(), 0))
            .is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
    };
    for seed in seeds {
        let addresses: Vec<SocketAddr> = tokio::net::lookup_host(seed)
            .await
            .into_iter()
            .flatten()
            .collect();
        // `localhost` may resolve to `::1` even on a host without IPv6.
        if !addresses.is_empty()
            && addresses
                .iter()
                .all(|address| !address.ip().is_loopback() && is_remote(address))
        {
            return Some(seed);
        }
    }
    None
}

/// Reads the shared cluster secret.
fn read_secret(path: &Path) -> Result<Arc<str>, Error> {
    let to_error = |reason: String| Error::ClusterSecret {
        path: path.to_owned(),
        reason,
    };
    let text = std::fs::read_to_string(path).map_err(|e| to_error(e.to_string()))?;
    let secret = text.trim();
    if secret.is_empty() || !tokens::is_header_safe(secret) {
        return Err(to_error(
            "it must be a single line of printable ASCII characters; generate one with 'openssl \
             rand -hex 32'"
                .to_owned(),
        ));
    }
    tokens::warn_if_weak(secret, &format!("the cluster secret in {}", path.display()));
    Ok(secret.into())
}

/// Builds the discovery options and advertised addresses of this node.
pub(super) fn peer_options(
    settings: &Settings,
    http: SocketAddr,
    rpc: SocketAddr,
    peer_server: Arc<PeerServer>,
) -> PeerOptions {
    let advertised = |configured: &Option<String>, bound: SocketAddr| match configured {
        Some(address) => address.clone(),
        // A wildcard address cannot be advertised, so use the hostname.
        None if bound.ip().is_unspecified() => format!("{}:{}", host::hostname(), bound.port()),
        None => bound.to_string(),
    };
    PeerOptions {
        roles: settings.roles,
        zone: settings.zone.0.clone(),

        http: advertised(&settings.advertise.0, http),
        rpc: advertised(&settings.rpc_advertise.0, rpc),
        join: settings.join.0.clone(),
        bootstrap_expect: settings.bootstrap_expect.0.map(NonZeroU32::get),
        replicas: settings.replicas.0.map(NonZeroU32::get),
        election_timeout: settings.election_timeout.0,
        dead_node_timeout: settings.dead_node_timeout.0,
        retained_log_bytes: cluster::DEFAULT_RETAINED_LOG_BYTES,
        network: Arc::new(cluster::rpc::TcpNetwork),
        server: peer_server,
    }
}
