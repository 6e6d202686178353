//! File descriptor budget, which files and connections share.
//!
//! A WAL cannot continue if it fails to open a file, so connections are limited to about half of
//! the descriptors. The cache of Parquet files uses a quarter and query spills an eighth. The last
//! eighth is for everything else, including authenticated peer connections.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Open file limit from which half of that last eighth goes to connections too.
const HIGH_LIMIT: u64 = 16_384;
/// Soft limit to request if there is no hard limit. This is `OPEN_MAX` of macOS, which does not
/// grant an unlimited number of files. Linux always has a hard limit.
const LIMIT_IF_UNLIMITED: u64 = 10_240;
/// Maximum number of spare sockets per client port.
const MAX_SPARE_CONNECTIONS: u64 = 256;

/// Limits on concurrent connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionBudget {
    /// Maximum number of connections on all client ports together.
    pub(crate) clients: u32,
    /// Maximum number on each client port; 0 if it is closed.
    pub(crate) http: u32,
    pub(crate) postgres: u32,
    pub(crate) mqtt: u32,
    /// Maximum number of unauthenticated connections to the peer port.
    pub(crate) unauthenticated_peers: u32,
}

/// Raises the soft `RLIMIT_NOFILE` to the hard limit. Returns `requested`, reduced as necessary to
/// leave descriptors for files.
pub(crate) fn allocate_connection_budget(requested: ConnectionBudget) -> ConnectionBudget {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = maximum.or(current.map(|files| files.max(LIMIT_IF_UNLIMITED)));
    let limit = match setrlimit(
        Resource::Nofile,
        Rlimit {
            current: raised,
            maximum,
        },
    ) {
        Ok(()) => raised,
        Err(error) => {
            tracing::debug!(%error, "failed to raise the open file limit");
            current
        }
    };

    fit_to_limit(limit, requested)
}

/// Returns the maximum number of query spill files: an eighth of the open file limit.
/// Call it after the limit has been [raised](allocate_connection_budget).
pub(crate) fn max_spill_files() -> usize {
    getrlimit(Resource::Nofile)
        .current
        .map_or(usize::MAX, |files| {
            usize::try_from(files / 8).unwrap_or(usize::MAX)
        })
}

/// Returns the number of sockets that each client port may open beyond its connection limit, for
/// clients that have not authenticated. Call it after the limit has been
/// [raised](allocate_connection_budget).
pub(crate) fn spare_connections() -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (files / 64).clamp(1, MAX_SPARE_CONNECTIONS) as usize
}

/// Fits `requested` into the share of `limit` descriptors that files leave. `None` means unlimited.
fn fit_to_limit(limit: Option<u64>, requested: ConnectionBudget) -> ConnectionBudget {
    let available = limit.map_or(u32::MAX, |limit| {
        let share = limit / 2 + if limit >= HIGH_LIMIT { limit / 16 } else { 0 };
        u32::try_from(share).unwrap_or(u32::MAX)
    });
    let unauthenticated_peers = requested.unauthenticated_peers.min(available / 4);
    let clients = requested
        .clients
        .min(available - unauthenticated_peers)
        .max(1);

    // Sessions never give up their slots, so they must leave some to the other ports.
    let mqtt = requested.mqtt.min(clients - clients / 8);
    let postgres = requested.postgres.min(clients - clients / 16 - mqtt);
    ConnectionBudget {
        clients,
        http: requested.http.min(clients),
        postgres,
        mqtt,
        unauthenticated_peers,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_descriptors_for_files() {
        let requested = ConnectionBudget {
            clients: 10_000,
            http: 10_000,
            postgres: 500,
            mqtt: 100_000,
            unauthenticated_peers: 1_000,
        };
        for (limit, clients, unauthenticated_peers) in [
            (Some(1_024), 384, 128),
            (Some(16_000), 7_000, 1_000),
            (Some(16_384), 8_216, 1_000),
            (Some(1 << 20), 10_000, 1_000),
            (None, 10_000, 1_000),
        ] {
            let budget = fit_to_limit(limit, requested);
            assert_eq!(
                (budget.clients, budget.http, budget.unauthenticated_peers),
                (clients, clients, unauthenticated_peers),
                "{limit:?}"
            );
            assert!(
                budget.postgres > 0 && budget.mqtt + budget.postgres < clients,
                "{budget:?}"
            );
        }
        assert_eq!(
            fit_to_limit(
                Some(1_024),
                ConnectionBudget {
                    unauthenticated_peers: 0,
                    ..requested
                }
            )
            .clients,
            512
        );
    }
}
