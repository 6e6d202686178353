//! HTTP client that the CLI and the simulator share.

mod connector;

pub use connector::{Connector, MaybeTlsStream, certificate_hint, root_cause};
