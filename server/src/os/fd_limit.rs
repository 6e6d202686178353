//! File descriptor budget, which files and connections share.
//!
//! A WAL cannot continue if it fails to open a file, so connections are limited to half of the
//! descriptors. Authenticated peer connections are few and are not counted.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Limits on concurrent connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionBudget {
    /// Maximum number of client connections.
    pub(crate) clients: u32,
    /// Maximum number of unauthenticated connections to the peer port.
    pub(crate) unauthenticated_peers: u32,
}

impl ConnectionBudget {
    /// Divides the client connections between two ports, in proportion to the numbers requested
    /// for them. Each gets at least one.
    pub(crate) fn split_clients(&self, first: u32, second: u32) -> (u32, u32) {
        let total = (u64::from(first) + u64::from(second)).max(1);
        let share = (u64::from(self.clients) * u64::from(second) / total) as u32;
        ((self.clients - share).max(1), share.max(1))
    }
}

/// Raises the soft `RLIMIT_NOFILE` to the hard limit. Returns `requested`, reduced as necessary to
/// leave descriptors for files.
pub(crate) fn allocate_connection_budget(requested: ConnectionBudget) -> ConnectionBudget {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let limit = match setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    ) {
        Ok(()) => maximum,
        Err(error) => {
            tracing::debug!(%error, "failed to raise the open file limit");
            current
        }
    };
    let budget = fit_to_limit(limit, requested);
    if budget.clients < requested.clients {
        tracing::warn!(
            open_files = limit,
            max_connections = requested.clients,
            "client connections limited to {}; raise the open file limit (ulimit -n, \
             LimitNOFILE) to allow more",
            budget.clients
        );
    }
    budget
}

/// Returns the maximum number of query spill files: a quarter of the half that is reserved for
/// files. Call it after the limit has been [raised](allocate_connection_budget).
pub(crate) fn max_spill_files() -> usize {
    getrlimit(Resource::Nofile)
        .current
        .map_or(usize::MAX, |files| {
            usize::try_from(files / 8).unwrap_or(usize::MAX)
        })
}

/// Fits `requested` into half of `limit` descriptors. `None` means unlimited.
fn fit_to_limit(limit: Option<u64>, requested: ConnectionBudget) -> ConnectionBudget {
    let half = limit.map_or(u32::MAX, |files| {
        u32::try_from(files / 2).unwrap_or(u32::MAX)
    });
    let unauthenticated_peers = requested.unauthenticated_peers.min(half / 4);
    ConnectionBudget {
        clients: requested.clients.min(half - unauthenticated_peers).max(1),
        unauthenticated_peers,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_half_of_the_descriptors_for_files() {
        let requested = ConnectionBudget {
            clients: 10_000,
            unauthenticated_peers: 1_000,
        };
        for (limit, clients, unauthenticated_peers) in [
            (Some(1_024), 384, 128),
            (Some(20_000), 9_000, 1_000),
            (Some(1 << 20), 10_000, 1_000),
            (None, 10_000, 1_000),
        ] {
            assert_eq!(
                fit_to_limit(limit, requested),
                ConnectionBudget {
                    clients,
                    unauthenticated_peers
                },
                "{limit:?}"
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
