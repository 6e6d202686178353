//! How many files and connections this process may have open, which is one number for both.
//!
//! A log that cannot open a file for want of a number cannot go on, so connections never take more than their half. Those of peers are few,
//! and not counted.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Connections at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Connections {
    /// Of clients.
    pub(crate) clients: u32,
    /// Of those at the port for peers who have not shown that they are peers.
    pub(crate) strangers: u32,
}

/// Raises the limit as far as this process may by itself, and gives the connections that leave room for files: `wanted` at most.
pub(crate) fn connections(wanted: Connections) -> Connections {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let limit = match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => maximum,
        Err(error) => {
            tracing::debug!(%error, "could not raise the limit of open files");
            current
        }
    };
    let room = share(limit, wanted);
    if room.clients < wanted.clients {
        tracing::warn!(
            open_files = limit,
            max_connections = wanted.clients,
            "only {} connections are taken at a time: raise the limit of open files (ulimit -n, LimitNOFILE) for more",
            room.clients
        );
    }
    room
}

/// The files that queries may spill into, once the limit is [raised](connections): a quarter of the other half.
pub(crate) fn spill_files() -> usize {
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| usize::try_from(files / 8).unwrap_or(usize::MAX))
}

/// What connections may have of so many numbers; `None` is no limit.
fn share(limit: Option<u64>, wanted: Connections) -> Connections {
    let half = limit.map_or(u32::MAX, |files| u32::try_from(files / 2).unwrap_or(u32::MAX));
    let strangers = wanted.strangers.min(half / 4);
    Connections { clients: wanted.clients.min(half - strangers).max(1), strangers }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_connections_together_leave_half_of_the_numbers_for_files() {
        let wanted = Connections { clients: 10_000, strangers: 1_000 };
        for (limit, clients, strangers) in
            [(Some(1_024), 384, 128), (Some(20_000), 9_000, 1_000), (Some(1 << 20), 10_000, 1_000), (None, 10_000, 1_000)]
        {
            assert_eq!(share(limit, wanted), Connections { clients, strangers }, "{limit:?}");
        }
        assert_eq!(share(Some(1_024), Connections { strangers: 0, ..wanted }).clients, 512);
    }
}
