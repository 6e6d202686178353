//! Limits and timeouts of client connections.

use std::sync::Arc;
use std::time::Duration;

use super::slots::SlotPool;

/// Connection limits and timeouts.
#[derive(Clone, Debug)]
pub struct ConnectionLimits {
    /// The slots that this port shares with the others.
    pub pool: Arc<SlotPool>,
    /// Maximum number of authenticated connections.
    pub connections: u32,
    /// Maximum number of connections that have not authenticated. Must not be zero.
    pub unauthenticated_connections: u32,
    /// Timeout from the first byte of a request to the end of its headers.
    pub header_timeout: Duration,
    /// Timeout for a connection without requests.
    pub idle_timeout: Duration,
    /// Age from which a connection closes after its next request; zero for no limit. Each connection
    /// gets between half of it and all of it.
    pub max_age: Duration,
    /// Window in which a request body must deliver
    /// [`min_body_bytes`](ConnectionLimits::min_body_bytes) or end.
    pub body_window: Duration,
    /// Minimum number of body bytes per [`body_window`](ConnectionLimits::body_window).
    pub min_body_bytes: usize,
    /// Timeout for an entire request body, which holds admission capacity until it ends.
    pub body_timeout: Duration,
    /// Timeout for a client that reads none of its pending response data.
    pub write_timeout: Duration,
}

impl Default for ConnectionLimits {
    fn default() -> ConnectionLimits {
        ConnectionLimits {
            pool: SlotPool::new(u32::MAX),
            connections: 10_000,
            unauthenticated_connections: u32::MAX,
            header_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(120),
            max_age: Duration::ZERO,
            body_window: Duration::from_secs(30),
            min_body_bytes: 4 << 10,
            body_timeout: Duration::from_secs(600),
            write_timeout: Duration::from_secs(60),
        }
    }
}
