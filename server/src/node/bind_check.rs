//! Checks that prevent a node from listening on a non-loopback address without authentication.
//!
//! [`validate_config`] applies them to the settings alone. A starting node applies them to the
//! resolved addresses and loaded credentials.

use std::net::SocketAddr;

use super::{Error, data_dir};
use crate::auth::tokens;
use crate::config::{LoadedConfig, Settings};

/// Returns whether `address` is reachable from other hosts without authentication.
fn is_exposed(address: SocketAddr, is_authenticated: bool) -> bool {
    !is_authenticated && !address.ip().is_loopback()
}

/// Rejects a non-loopback client address if no token exists.
pub(super) fn check_client_address(
    settings: &Settings,
    address: SocketAddr,
    has_token: bool,
) -> Result<(), Error> {
    if is_exposed(address, has_token) {
        Err(Error::UnauthenticatedListener {
            listen: settings.listen.clone(),
            port: address.port(),
        })
    } else {
        Ok(())
    }
}

/// Rejects a non-loopback address of the optional client port `flag` if no token exists.
pub(super) fn check_optional_address(
    flag: &'static str,
    address: Option<SocketAddr>,
    has_token: bool,
) -> Result<(), Error> {
    match address.filter(|address| is_exposed(*address, has_token)) {
        Some(address) => Err(Error::UnauthenticatedOptionalListener {
            flag,
            listen: address.to_string(),
            port: address.port(),
        }),
        None => Ok(()),
    }
}

/// Rejects a non-loopback peer address if peers are not authenticated.
pub(super) fn check_peer_address(
    settings: &Settings,
    address: SocketAddr,
    is_secured: bool,
) -> Result<(), Error> {
    if is_exposed(address, is_secured) {
        Err(Error::UnauthenticatedPeerListener {
            listen: settings.rpc_listen.clone(),
        })
    } else {
        Ok(())
    }
}

/// Returns whether the cluster metadata may contain tokens. If so, the client address check is
/// deferred until the metadata is available.
pub(super) fn may_have_tokens(settings: &Settings) -> bool {
    data_dir::has_peers(settings) || settings.data_dir.join("meta").exists()
}

/// Rejects settings with which no node can start. Does not read the files that they refer to, which
/// may be on another host.
pub fn validate_config(config: &LoadedConfig) -> Result<(), Error> {
    tokens::validate_admin_token(config)?;

    let settings = &config.settings;
    // Secrets are often supplied through the environment instead of the configuration file.
    let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let has_token = !settings.admin_token.trim().is_empty()
        || settings.admin_token_file.0.is_some()
        || is_set("ALLUVIUM_ADMIN_TOKEN")
        || is_set("ALLUVIUM_ADMIN_TOKEN_FILE")
        || may_have_tokens(settings);

    if let Ok(address) = settings.listen.parse::<SocketAddr>() {
        check_client_address(settings, address, has_token)?;
    }
    for (flag, listen) in [
        ("pg-listen", &settings.pg_listen),
        ("mqtt-listen", &settings.mqtt_listen),
    ] {
        let address = listen.0.as_deref().and_then(|listen| listen.parse().ok());
        check_optional_address(flag, address, has_token)?;
    }

    if let Ok(address) = settings.rpc_listen.parse::<SocketAddr>()
        && data_dir::has_peers(settings)
    {
        let has_secret = settings.cluster_secret_file.0.is_some() || settings.rpc_ca.0.is_some();
        let is_secured =
            has_secret || is_set("ALLUVIUM_CLUSTER_SECRET_FILE") || is_set("ALLUVIUM_RPC_CA");
        check_peer_address(settings, address, is_secured)?;
    }

    Ok(())
}
