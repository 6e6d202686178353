//! The ports of a node: taking them, and how others reach what listens there.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::num::NonZeroU32;
use std::path::Path;
use std::sync::Arc;

use cluster::PeerOptions;
use cluster::peer::{PeerDoor, PeerSecurity};
use tokio::net::{TcpListener, TcpSocket};

use super::{Error, exposure, now, once_left};
use crate::config::Settings;
use crate::listen::peers::PeerPort;
use crate::tls::{self, Tls};
use crate::{machine, tokens};

/// Connections that wait to be accepted, when a fleet comes back at once: as many as the system allows (`net.core.somaxconn`).
const BACKLOG: u32 = 65_535;

/// The address of a name; of several the one that others can reach, so that none is exposed by chance.
pub(super) async fn address_of(flag: &'static str, listen: &str) -> Result<SocketAddr, Error> {
    let like = if flag == "listen" { "127.0.0.1:2558" } else { "127.0.0.1:2559" };
    let wrong = |why| Error::BadListen { flag, like, listen: listen.to_owned(), why };
    let addresses: Vec<SocketAddr> = tokio::net::lookup_host(listen).await.map_err(wrong)?.collect();
    let reachable = addresses.iter().find(|a| !a.ip().is_loopback()).or(addresses.first());
    reachable.copied().ok_or_else(|| wrong(io::Error::other("the name has no address")))
}

/// Takes the port for clients, and says which one it is.
pub(super) async fn take(settings: &Settings, address: SocketAddr) -> Result<(TcpListener, SocketAddr), Error> {
    let no_port = |why| Error::Listen { flag: "listen", listen: settings.listen.clone(), why };
    let listener = once_left(is_taken, || listen_at(address)).await.map_err(no_port)?;
    let http = listener.local_addr().map_err(no_port)?;
    Ok((listener, http))
}

fn is_taken(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrInUse
}

/// As tokio's own does, but at once.
fn listen_at(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// What clients' connections are encrypted with, kept fresh.
pub(super) fn tls_of(settings: &Settings) -> Result<Option<Arc<Tls>>, Error> {
    let (Some(cert), Some(key)) = (settings.tls_cert.0.clone(), settings.tls_key.0.clone()) else { return Ok(None) };
    let tls = Tls::load(tls::Files { cert, key, authority: None })?;
    tokio::spawn(tls.clone().keep_fresh(Arc::new(now)));
    Ok(Some(tls))
}

/// Opens the port for peers, which must find each other before any of them is ready; so many `strangers` may be connected to it at once.
pub(super) async fn open_for_peers(settings: &Settings, strangers: u32) -> Result<(PeerPort, Arc<PeerDoor>), Error> {
    let listen = &settings.rpc_listen;
    let address = address_of("rpc-listen", listen).await?;
    let secret = settings.cluster_secret_file.0.as_deref().map(read_secret).transpose()?;
    let tls = match (&settings.rpc_tls_cert.0, &settings.rpc_tls_key.0, &settings.rpc_ca.0) {
        (Some(cert), Some(key), Some(ca)) => {
            let tls = Tls::load(tls::Files { cert: cert.clone(), key: key.clone(), authority: Some(ca.clone()) })?;
            tokio::spawn(tls.clone().keep_fresh(Arc::new(now)));
            Some(tls)
        }
        _ => None,
    };
    exposure::check_peers(settings, address, secret.is_some() || tls.is_some())?;
    if address.ip().is_loopback()
        && settings.rpc_advertise.0.is_none()
        && let Some(seed) = first_elsewhere(&settings.join.0).await
    {
        return Err(Error::OutOfReach { seed: seed.to_owned(), rpc: address });
    }
    let no_port = |why| Error::Listen { flag: "rpc-listen", listen: listen.clone(), why };
    let listener = once_left(is_taken, || listen_at(address)?.into_std()).await.map_err(no_port)?;
    let door = PeerDoor::new(PeerSecurity { secret, tls: tls.as_ref().and_then(|tls| tls.client()) });
    Ok((PeerPort::open(listener, door.clone(), tls, strangers).map_err(no_port)?, door))
}

/// The first of these that is known to be on another machine: none of its addresses can be taken here.
async fn first_elsewhere(seeds: &[String]) -> Option<&str> {
    let is_foreign = |at: &SocketAddr| UdpSocket::bind((at.ip(), 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable);
    for seed in seeds {
        let addresses: Vec<SocketAddr> = tokio::net::lookup_host(seed).await.into_iter().flatten().collect();
        // A machine without IPv6 has `localhost` all the same.
        if !addresses.is_empty() && addresses.iter().all(|at| !at.ip().is_loopback() && is_foreign(at)) {
            return Some(seed);
        }
    }
    None
}

/// The secret that all nodes of the cluster share.
fn read_secret(path: &Path) -> Result<Arc<str>, Error> {
    let failed = |why: String| Error::Secret { path: path.to_owned(), why };
    let text = std::fs::read_to_string(path).map_err(|e| failed(e.to_string()))?;
    let secret = text.trim();
    if secret.is_empty() || !tokens::fits_a_header(secret) {
        return Err(failed("it must be one line of letters, digits and signs ('openssl rand -hex 32' makes a good one)".to_owned()));
    }
    tokens::warn_of_guesses(secret, &format!("the cluster secret of {}", path.display()));
    Ok(secret.into())
}

/// How this node and its peers find each other.
pub(super) fn peer_options(settings: &Settings, http: SocketAddr, rpc: SocketAddr, door: Arc<PeerDoor>) -> PeerOptions {
    let reached = |given: &Option<String>, bound: SocketAddr| match given {
        Some(address) => address.clone(),
        // Listening everywhere is no address: the machine's name is the best guess.
        None if bound.ip().is_unspecified() => format!("{}:{}", machine::name(), bound.port()),
        None => bound.to_string(),
    };
    PeerOptions {
        roles: settings.roles,
        http: reached(&settings.advertise.0, http),
        rpc: reached(&settings.rpc_advertise.0, rpc),
        join: settings.join.0.clone(),
        bootstrap_expect: settings.bootstrap_expect.0.map(NonZeroU32::get),
        replicas: settings.replicas.0.map(NonZeroU32::get),
        gone_after: cluster::GONE_AFTER,
        kept_log_bytes: cluster::KEPT_LOG_BYTES,
        door,
    }
}
