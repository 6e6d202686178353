//! The one list of settings.
//!
//! Its fields are the flags, their `env` attributes the variables, their names the keys of `alluvium.toml`, their doc comments the
//! help and the comments of `alluvium config default`.

use std::num::NonZeroU32;
use std::path::PathBuf;

use clap::Args;
use cluster::Roles;

use super::values::{self, Addresses, ByteCount, Maybe, Span, address, body_bytes, line_bytes, log_filter};
use crate::machine;
use crate::telemetry::LogFormat;

/// Everything that can be set on a node.
#[derive(Args, Clone, Debug)]
pub struct Settings {
    /// Folder that holds everything; made if it is missing
    #[arg(long, env = "ALLUVIUM_DATA_DIR", value_name = "DIR", default_value = "./alluvium-data")]
    pub data_dir: PathBuf,

    /// Address for HTTP; port 0 picks a free one. Beyond loopback only with an access token
    #[arg(long, env = "ALLUVIUM_LISTEN", value_name = "HOST:PORT", default_value = "127.0.0.1:2558", value_parser = address)]
    pub listen: String,

    /// Certificate for HTTPS, PEM; read again when it changes
    #[arg(long, env = "ALLUVIUM_TLS_CERT", value_name = "FILE", default_value = "", hide_default_value = true)]
    pub tls_cert: Maybe<PathBuf>,

    /// Key of that certificate, PEM
    #[arg(long, env = "ALLUVIUM_TLS_KEY", value_name = "FILE", default_value = "", hide_default_value = true)]
    pub tls_key: Maybe<PathBuf>,

    /// Admin token; better by the variable or the file than by the flag, which other users of the machine can see
    #[arg(
        long,
        env = "ALLUVIUM_ADMIN_TOKEN",
        value_name = "TOKEN",
        default_value = "",
        hide_default_value = true,
        hide_env_values = true,
        help_heading = "Access"
    )]
    pub admin_token: String,

    /// File that holds the admin token
    #[arg(
        long,
        env = "ALLUVIUM_ADMIN_TOKEN_FILE",
        value_name = "FILE",
        default_value = "",
        hide_default_value = true,
        help_heading = "Access"
    )]
    pub admin_token_file: Maybe<PathBuf>,

    /// Name of this node [default: the machine's name]
    #[arg(
        long,
        env = "ALLUVIUM_NODE_ID",
        value_name = "NAME",
        default_value_t = machine::name(),
        hide_default_value = true,
        value_parser = node_name
    )]
    pub node_id: String,

    /// Shards of a new data directory; an existing one keeps its own [default: number of cores]
    #[arg(
        long, env = "ALLUVIUM_SHARDS", value_name = "N", default_value_t = machine::cores(), hide_default_value = true,
        value_parser = values::shards
    )]
    pub shards: u32,

    /// What this node does: any of ingest, storage, query
    #[arg(long, env = "ALLUVIUM_ROLES", value_name = "ROLE,...", default_value = "ingest,storage,query", help_heading = "Cluster")]
    pub roles: Roles,

    /// Nodes to ask for the cluster; a name with several addresses stands for all of them
    #[arg(
        long,
        env = "ALLUVIUM_JOIN",
        value_name = "HOST:PORT,...",
        default_value = "",
        hide_default_value = true,
        help_heading = "Cluster"
    )]
    pub join: Addresses,

    /// Found a cluster once so many storage nodes have found each other [default: never]
    #[arg(
        long,
        env = "ALLUVIUM_BOOTSTRAP_EXPECT",
        value_name = "N",
        default_value = "",
        hide_default_value = true,
        value_parser = values::maybe_count,
        help_heading = "Cluster"
    )]
    pub bootstrap_expect: Maybe<NonZeroU32>,

    /// Replicas of each shard of a new cluster [default: 1 alone, 3 once joined]
    #[arg(long, env = "ALLUVIUM_REPLICAS", value_name = "N", default_value = "", hide_default_value = true, value_parser = values::maybe_count, help_heading = "Cluster")]
    pub replicas: Maybe<NonZeroU32>,

    /// Address for other nodes; opened only in a cluster
    #[arg(
        long,
        env = "ALLUVIUM_RPC_LISTEN",
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:2559",
        help_heading = "Cluster",
        value_parser = address
    )]
    pub rpc_listen: String,

    /// How clients reach this node [default: where it listens]
    #[arg(
        long,
        env = "ALLUVIUM_ADVERTISE",
        value_name = "HOST:PORT",
        default_value = "",
        hide_default_value = true,
        help_heading = "Cluster"
    )]
    pub advertise: Maybe<String>,

    /// How other nodes reach this one [default: where it listens]
    #[arg(
        long,
        env = "ALLUVIUM_RPC_ADVERTISE",
        value_name = "HOST:PORT",
        default_value = "",
        hide_default_value = true,
        value_parser = values::maybe_address,
        help_heading = "Cluster"
    )]
    pub rpc_advertise: Maybe<String>,

    /// File with a secret that all nodes of the cluster share
    #[arg(
        long,
        env = "ALLUVIUM_CLUSTER_SECRET_FILE",
        value_name = "FILE",
        default_value = "",
        hide_default_value = true,
        help_heading = "Cluster"
    )]
    pub cluster_secret_file: Maybe<PathBuf>,

    /// Certificate that nodes show each other, PEM; read again when it changes
    #[arg(
        long,
        env = "ALLUVIUM_RPC_TLS_CERT",
        value_name = "FILE",
        default_value = "",
        hide_default_value = true,
        help_heading = "Cluster"
    )]
    pub rpc_tls_cert: Maybe<PathBuf>,

    /// Key of that certificate, PEM
    #[arg(
        long,
        env = "ALLUVIUM_RPC_TLS_KEY",
        value_name = "FILE",
        default_value = "",
        hide_default_value = true,
        help_heading = "Cluster"
    )]
    pub rpc_tls_key: Maybe<PathBuf>,

    /// Authority that vouches for nodes' certificates, PEM
    #[arg(long, env = "ALLUVIUM_RPC_CA", value_name = "FILE", default_value = "", hide_default_value = true, help_heading = "Cluster")]
    pub rpc_ca: Maybe<PathBuf>,

    /// Logs on standard error as text for eyes or JSON for machines
    #[arg(long, env = "ALLUVIUM_LOG_FORMAT", value_name = "text|json", default_value = "text")]
    pub log_format: LogFormat,

    /// What is logged, such as `debug` or `info,storage=debug`
    #[arg(long, env = "ALLUVIUM_LOG", value_name = "FILTER", default_value = "info", value_parser = log_filter)]
    pub log: String,

    /// Whether a write to an unknown database creates it (otherwise it is a 404); the one called default is always created
    #[arg(
        long, env = "ALLUVIUM_AUTO_CREATE_DATABASES", value_name = "true|false", default_value_t = true,
        action = clap::ArgAction::Set, help_heading = "Writing"
    )]
    pub auto_create_databases: bool,

    /// Largest body of a write, before and after inflation, up to 1GiB; beyond it 413
    #[arg(
        long,
        env = "ALLUVIUM_MAX_BODY_BYTES",
        value_name = "BYTES",
        default_value = "64MiB",
        help_heading = "Writing",
        value_parser = body_bytes
    )]
    pub max_body_bytes: ByteCount,

    /// Longest line, up to 8MiB; a longer one is refused, the others of its body are not
    #[arg(
        long,
        env = "ALLUVIUM_MAX_LINE_BYTES",
        value_name = "BYTES",
        default_value = "1MiB",
        help_heading = "Writing",
        value_parser = line_bytes
    )]
    pub max_line_bytes: ByteCount,

    /// Bodies being worked on at once, in bytes; beyond it 503
    #[arg(long, env = "ALLUVIUM_MAX_IN_FLIGHT_BYTES", value_name = "BYTES", default_value = "256MiB", help_heading = "Writing")]
    pub max_in_flight_bytes: ByteCount,

    /// Writes that may wait for one shard, in bytes; beyond it 503
    #[arg(long, env = "ALLUVIUM_MAX_WAITING_BYTES", value_name = "BYTES", default_value = "64MiB", help_heading = "Writing")]
    pub max_waiting_bytes: ByteCount,

    /// Memory of one shard's newest points; beyond it they are flushed to Parquet files
    #[arg(long, env = "ALLUVIUM_FLUSH_BYTES", value_name = "BYTES", default_value = "128MiB", help_heading = "Storage")]
    pub flush_bytes: ByteCount,

    /// Memory of all shards' newest points together; they are flushed sooner to keep within it [default: a quarter of the memory]
    #[arg(
        long, env = "ALLUVIUM_MEMTABLE_BYTES", value_name = "BYTES", default_value_t = quarter_of_the_memory(), hide_default_value = true,
        help_heading = "Storage"
    )]
    pub memtable_bytes: ByteCount,

    /// Memory of one shard for the newest row of each series
    #[arg(long, env = "ALLUVIUM_LAST_ROWS_BYTES", value_name = "BYTES", default_value = "64MiB", help_heading = "Storage")]
    pub last_rows_bytes: ByteCount,

    /// Memory of all queries together; beyond it they spill to disk, then 507. What cannot spill may take as much again, or 512MiB
    #[arg(long, env = "ALLUVIUM_QUERY_MEMORY_BYTES", value_name = "BYTES", default_value = "1GiB", help_heading = "Asking")]
    pub query_memory_bytes: ByteCount,

    /// How long a query may take when it does not say so itself; beyond it 408
    #[arg(long, env = "ALLUVIUM_QUERY_TIMEOUT", value_name = "DURATION", default_value = "60s", help_heading = "Asking")]
    pub query_timeout: Span,

    /// Queries under way at once; beyond it 429
    #[arg(
        long, env = "ALLUVIUM_QUERY_MAX_CONCURRENT", value_name = "N", default_value_t = 256, help_heading = "Asking",
        value_parser = values::count
    )]
    pub query_max_concurrent: u32,

    /// Queries under way at once with one token; beyond it 429
    #[arg(
        long, env = "ALLUVIUM_QUERY_MAX_CONCURRENT_PER_TOKEN", value_name = "N", default_value_t = 128, help_heading = "Asking",
        value_parser = values::count
    )]
    pub query_max_concurrent_per_token: u32,

    /// Longest statement; beyond it 400
    #[arg(long, env = "ALLUVIUM_QUERY_MAX_SQL_BYTES", value_name = "BYTES", default_value = "1MiB", help_heading = "Asking")]
    pub query_max_sql_bytes: ByteCount,

    /// Room on disk for what queries cannot keep in memory; beyond it 507
    #[arg(long, env = "ALLUVIUM_QUERY_SPILL_BYTES", value_name = "BYTES", default_value = "10GiB", help_heading = "Asking")]
    pub query_spill_bytes: ByteCount,

    /// How long a node may take to stop after SIGTERM or Ctrl-C; a request that has no answer by then gets a 503
    #[arg(long, env = "ALLUVIUM_DRAIN_TIMEOUT", value_name = "DURATION", default_value = "15s", help_heading = "Connections")]
    pub drain_timeout: Span,

    /// Open connections, half as many as files may be open at most; beyond it only /health and other probes are answered
    #[arg(
        long, env = "ALLUVIUM_MAX_CONNECTIONS", value_name = "N", default_value_t = 10_000, help_heading = "Connections",
        value_parser = values::count
    )]
    pub max_connections: u32,
}

impl Settings {
    /// What no setting can tell by itself.
    pub(super) fn check(&self) -> Result<(), String> {
        let pairs = [
            ("tls_cert", self.tls_cert.0.is_some(), "tls_key", self.tls_key.0.is_some()),
            ("rpc_tls_cert", self.rpc_tls_cert.0.is_some(), "rpc_tls_key", self.rpc_tls_key.0.is_some()),
            ("rpc_tls_cert", self.rpc_tls_cert.0.is_some(), "rpc_ca", self.rpc_ca.0.is_some()),
        ];
        for (one, has_one, other, has_other) in pairs {
            if has_one != has_other {
                let (there, missing) = if has_one { (one, other) } else { (other, one) };
                return Err(format!("{there} is given without {missing}: the two belong together"));
            }
        }
        if let Some(expected) = self.bootstrap_expect.0 {
            if !self.roles.storage {
                return Err(format!(
                    "a node with the roles {} cannot found a cluster: only storage nodes can (bootstrap_expect)",
                    self.roles
                ));
            }
            if expected.get() > 1 && self.join.0.is_empty() {
                return Err(format!("bootstrap_expect = {expected} needs join: how else would {expected} nodes find each other?"));
            }
        }
        if !self.roles.storage && self.join.0.is_empty() {
            return Err(format!("a node with the roles {} keeps no data itself: it needs join to find those that do", self.roles));
        }
        Ok(())
    }

    /// Whether the settings put the node into a cluster of several; its directory may say so too.
    pub fn is_clustered(&self) -> bool {
        !self.join.0.is_empty() || self.bootstrap_expect.0.is_some() || self.roles != Roles::ALL
    }
}

/// In whole MiB, as people would write it.
fn quarter_of_the_memory() -> ByteCount {
    ByteCount((machine::memory_bytes() / 4).next_multiple_of(1 << 20))
}

fn node_name(text: &str) -> Result<String, String> {
    match text.is_empty() || text.contains(|letter: char| letter.is_control() || letter.is_whitespace()) {
        true => Err("a node's name has one letter at least, and no spaces".to_owned()),
        false => Ok(text.to_owned()),
    }
}
