//! Counts the bytes between nodes by purpose.
//!
//! Only the node that has opened a connection knows its class, so it counts both directions. The sum
//! over all nodes is the traffic of the cluster, including TLS but not the headers of TCP and IP.

use tokio_util::io::{InspectReader, InspectWriter};

use super::{Connection, ConnectionClass};
use crate::metrics::PeerTraffic;

/// Returns a stream whose bytes are added to `traffic`.
pub(super) fn counted(
    stream: Box<dyn Connection>,
    class: ConnectionClass,
    traffic: &PeerTraffic,
) -> impl Connection + use<> {
    let purpose = match class {
        ConnectionClass::Votes => "heartbeats",
        ConnectionClass::Log => "log",
        ConnectionClass::Files => "files",
        ConnectionClass::Moves => "moves",
        ConnectionClass::Requests => "requests",
        ConnectionClass::Statements | ConnectionClass::Plans => "queries",
        ConnectionClass::LiveRows => "subscriptions",
    };
    let counter_for = |direction| {
        let counter =
            traffic.get_or_create_owned(&[("purpose", purpose), ("direction", direction)]);
        move |bytes: &[u8]| {
            counter.inc_by(bytes.len() as u64);
        }
    };
    let stream = InspectWriter::new(stream, counter_for("sent"));
    InspectReader::new(stream, counter_for("received"))
}
