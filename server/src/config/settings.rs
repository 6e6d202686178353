//! Definition of all node settings.
//!
//! Each field defines a flag, an environment variable (its `env` attribute) and a key in
//! `alluvium.toml` (its name). The doc comments are used as `--help` text and as the comments in
//! `alluvium config default`.
//!
//! To rename a setting, keep its old flag as an `alias`. The old key and environment variable then
//! keep working too, and none of the three is listed anywhere.

use std::num::NonZeroU32;
use std::path::PathBuf;

use clap::Args;
use cluster::{ClusterVersion, ObjectStoreUrl, Roles};
use ingest::mapping::topic::TemplateList;

use super::alert_target::{AlertTarget, TargetList, validate_targets};
use super::memory::{default_memory_bytes, parse_memory_bytes};
use super::remote::{Remote, RemoteList, TokenFileList};
use super::tile_url::TileUrl;
use super::values::{
    self, AddressList, ByteCount, HumanDuration, OptionalValue, OriginList, parse_address,
    parse_body_bytes, parse_line_bytes, parse_log_filter,
};
use crate::os::host;
use crate::telemetry::LogFormat;

/// Settings of a node.
#[derive(Args, Clone, Debug)]
pub struct Settings {
    /// Data directory; created if missing
    #[arg(
        long,
        env = "ALLUVIUM_DATA_DIR",
        value_name = "DIR",
        default_value = "./alluvium-data"
    )]
    pub data_dir: PathBuf,

    /// HTTP listen address; port 0 picks a free port. A non-loopback address requires an access
    /// token
    #[arg(long, env = "ALLUVIUM_LISTEN", value_name = "HOST:PORT", default_value = "127.0.0.1:2558", value_parser = parse_address)]
    pub listen: String,

    /// Listen address for PostgreSQL clients, conventionally on port 2560. It uses the same tokens
    /// and TLS certificate as HTTP [default: off]
    #[arg(
        long,
        env = "ALLUVIUM_PG_LISTEN",
        value_name = "HOST:PORT",
        default_value = "",
        hide_default_value = true,
        value_parser = values::parse_optional_address
    )]
    pub pg_listen: OptionalValue<String>,

    /// Listen address for MQTT clients, conventionally on port 1883, or 8883 with TLS. It uses the
    /// same tokens and TLS certificate as HTTP [default: off]
    #[arg(
        long,
        env = "ALLUVIUM_MQTT_LISTEN",
        value_name = "HOST:PORT",
        default_value = "",
        hide_default_value = true,
        value_parser = values::parse_optional_address
    )]
    pub mqtt_listen: OptionalValue<String>,

    /// Table for the MQTT topics that match a template, such as
    /// `tele/{device_id}/SENSOR=home.tasmota`; each name in braces becomes a tag. Options may
    /// follow, such as `?tags=id&time_zone=Europe/Vienna`. For line protocol, write
    /// `TEMPLATE=DB?format=lp`. Can be repeated
    #[arg(
        long,
        env = "ALLUVIUM_MQTT_TOPIC",
        value_name = "TEMPLATE=DB.TABLE,...",
        default_value = "",
        hide_default_value = true
    )]
    pub mqtt_topic: Vec<TemplateList>,

    /// A receiver that alerts can name in NOTIFY: `NAME=webhook:URL` or `NAME=alertmanager:URL`.
    /// Can be repeated, also with one name for several URLs; all nodes need the same targets
    #[arg(
        long,
        env = "ALLUVIUM_ALERT_TARGET",
        value_name = "NAME=KIND:URL,...",
        default_value = "",
        hide_default_value = true,
        hide_env_values = true
    )]
    pub alert_target: Vec<TargetList>,

    /// A target that CREATE REPLICATION can name: `NAME=URL` of a server that accepts line
    /// protocol. Can be repeated; all nodes need the same remotes
    #[arg(
        long,
        env = "ALLUVIUM_REMOTE",
        value_name = "NAME=URL,...",
        default_value = "",
        hide_default_value = true,
        hide_env_values = true
    )]
    pub remote: Vec<RemoteList>,

    /// The file with the access token for a remote: `NAME=FILE`. It is read again after each
    /// failure. Can be repeated
    #[arg(
        long,
        env = "ALLUVIUM_REMOTE_TOKEN_FILE",
        value_name = "NAME=FILE,...",
        default_value = "",
        hide_default_value = true
    )]
    pub remote_token_file: Vec<TokenFileList>,

    /// Origins whose web pages may call the HTTP API with a token, such as
    /// `https://app.example.com`, or `*` for all
    #[arg(
        long,
        env = "ALLUVIUM_CORS_ORIGINS",
        value_name = "ORIGIN,...",
        default_value = "",
        hide_default_value = true
    )]
    pub cors_origins: OriginList,

    /// Tiles for the maps of the console, such as `https://tile.example.com/{z}/{x}/{y}.png`. Every
    /// visitor can read the URL. Without it, maps show only the outlines of countries
    #[arg(
        long,
        env = "ALLUVIUM_MAP_TILE_URL",
        value_name = "URL",
        default_value = "",
        hide_default_value = true
    )]
    pub map_tile_url: OptionalValue<TileUrl>,

    /// Credit for the tiles, which the maps show as plain text
    #[arg(
        long,
        env = "ALLUVIUM_MAP_ATTRIBUTION",
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    pub map_attribution: OptionalValue<String>,

    /// TLS certificate for HTTPS, in PEM format; reloaded when the file changes
    #[arg(
        long,
        env = "ALLUVIUM_TLS_CERT",
        value_name = "FILE",
        default_value = "",
        hide_default_value = true
    )]
    pub tls_cert: OptionalValue<PathBuf>,

    /// Private key for --tls-cert, in PEM format
    #[arg(
        long,
        env = "ALLUVIUM_TLS_KEY",
        value_name = "FILE",
        default_value = "",
        hide_default_value = true
    )]
    pub tls_key: OptionalValue<PathBuf>,

    /// Admin token. Prefer the environment variable or --admin-token-file, because flags are
    /// visible to other local users
    #[arg(
        long,
        env = "ALLUVIUM_ADMIN_TOKEN",
        value_name = "TOKEN",
        default_value = "",
        hide_default_value = true,
        hide_env_values = true,
        help_heading = "Authentication"
    )]
    pub admin_token: String,

    /// File containing the admin token
    #[arg(
        long,
        env = "ALLUVIUM_ADMIN_TOKEN_FILE",
        value_name = "FILE",
        default_value = "",
        hide_default_value = true,
        help_heading = "Authentication"
    )]
    pub admin_token_file: OptionalValue<PathBuf>,

    /// Name of this node [default: hostname]
    #[arg(
        long,
        env = "ALLUVIUM_NODE_ID",
        value_name = "NAME",
        default_value_t = host::hostname(),
        hide_default_value = true,
        value_parser = parse_node_name
    )]
    pub node_id: String,

    /// Number of CPU cores for which the thread pools and the default of --shards are sized
    /// [default: the cores that the process may use]
    #[arg(
        long,
        env = "ALLUVIUM_CORES",
        value_name = "N",
        default_value_t = host::cores(),
        hide_default_value = true,
        value_parser = values::parse_cores
    )]
    pub cores: u32,

    /// Number of shards in a new data directory or cluster; more are added when storage nodes join
    /// [default: a quarter of --cores, from 2 to 16, rounded up to a multiple of
    /// --bootstrap-expect]
    #[arg(
        long,
        env = "ALLUVIUM_SHARDS",
        value_name = "N",
        default_value = "",
        hide_default_value = true,
        value_parser = values::parse_shard_count
    )]
    pub shards: OptionalValue<NonZeroU32>,

    /// Memory for this node (at least 128MiB). All memory budgets derive from it; 'alluvium config
    /// show' prints them [default: 80% of the memory of the cgroup or machine]
    #[arg(
        long,
        env = "ALLUVIUM_MEMORY_BYTES",
        value_name = "BYTES",
        default_value_t = default_memory_bytes(1),
        hide_default_value = true,
        value_parser = parse_memory_bytes
    )]
    pub memory_bytes: ByteCount,

    /// Roles of this node: any combination of ingest, storage and query
    #[arg(
        long,
        env = "ALLUVIUM_ROLES",
        value_name = "ROLE,...",
        default_value = "ingest,storage,query",
        help_heading = "Cluster"
    )]
    pub roles: Roles,

    /// RPC addresses of seed nodes for joining a cluster; a hostname that resolves to several
    /// addresses expands to all of them
    #[arg(
        long,
        env = "ALLUVIUM_JOIN",
        value_name = "HOST:PORT,...",
        default_value = "",
        hide_default_value = true,
        help_heading = "Cluster"
    )]
    pub join: AddressList,

    /// Bootstrap a new cluster once this many storage nodes have discovered each other [default:
    /// never]
    #[arg(
        long,
        env = "ALLUVIUM_BOOTSTRAP_EXPECT",
        value_name = "N",
        default_value = "",
        hide_default_value = true,
        value_parser = values::parse_optional_count,
        help_heading = "Cluster"
    )]
    pub bootstrap_expect: OptionalValue<NonZeroU32>,

    /// Replication factor of a new cluster [default: 1 standalone, 3 in a cluster]
    #[arg(long, env = "ALLUVIUM_REPLICAS", value_name = "N", default_value = "", hide_default_value = true, value_parser = values::parse_optional_count, help_heading = "Cluster")]
    pub replicas: OptionalValue<NonZeroU32>,

    /// Failure domain of this node, such as an availability zone or a rack; the replicas of a shard are
    /// placed in different zones if there are enough
    #[arg(
        long,
        env = "ALLUVIUM_ZONE",
        value_name = "NAME",
        default_value = "",
        hide_default_value = true,
        help_heading = "Cluster"
    )]
    pub zone: OptionalValue<String>,

    /// Time without a heartbeat after which a leader is replaced (100ms to 1m). All timeouts between
    /// nodes derive from it, and stretch while a node is slow; use the same value on all nodes
    #[arg(
        long,
        env = "ALLUVIUM_ELECTION_TIMEOUT",
        value_name = "DURATION",
        default_value = "700ms",
        help_heading = "Cluster"
    )]
    pub election_timeout: HumanDuration,

    /// Time after which an unreachable node is considered dead, and its replicas are rebuilt on other
    /// nodes if there are any; use the same value on all storage nodes
    #[arg(
        long,
        env = "ALLUVIUM_DEAD_NODE_TIMEOUT",
        value_name = "DURATION",
        default_value = "10m",
        help_heading = "Cluster"
    )]
    pub dead_node_timeout: HumanDuration,

    /// Number of shard moves for which a node sends or receives files at a time; use the same value
    /// on all storage nodes
    #[arg(
        long,
        env = "ALLUVIUM_MAX_MOVES_PER_NODE",
        value_name = "N",
        default_value_t = 4,
        help_heading = "Cluster",
        value_parser = values::parse_count
    )]
    pub max_moves_per_node: u32,

    /// Bandwidth of this node for copying shards to new replicas, in each direction; 0 means no
    /// limit
    #[arg(
        long,
        env = "ALLUVIUM_MOVE_BYTES_PER_SECOND",
        value_name = "BYTES",
        default_value = "128MiB",
        help_heading = "Cluster"
    )]
    pub move_bytes_per_second: ByteCount,

    /// Latest cluster version to accept; set the current one during an upgrade to be able to go back to
    /// the previous binary
    #[arg(long, env = "ALLUVIUM_MAX_CLUSTER_VERSION", value_name = "N", default_value_t = ClusterVersion::LATEST, help_heading = "Cluster")]
    pub max_cluster_version: ClusterVersion,

    /// Listen address for RPC between nodes; used only in a cluster
    #[arg(
        long,
        env = "ALLUVIUM_RPC_LISTEN",
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:2559",
        help_heading = "Cluster",
        value_parser = parse_address
    )]
    pub rpc_listen: String,

    /// HTTP address advertised to clients [default: the listen address]
    #[arg(
        long,
        env = "ALLUVIUM_ADVERTISE",
        value_name = "HOST:PORT",
        default_value = "",
        hide_default_value = true,
        help_heading = "Cluster"
    )]
    pub advertise: OptionalValue<String>,

    /// RPC address advertised to other nodes [default: the RPC listen address]
    #[arg(
        long,
        env = "ALLUVIUM_RPC_ADVERTISE",
        value_name = "HOST:PORT",
        default_value = "",
        hide_default_value = true,
        value_parser = values::parse_optional_address,
        help_heading = "Cluster"
    )]
    pub rpc_advertise: OptionalValue<String>,

    /// File containing the shared secret that nodes use to authenticate each other
    #[arg(
        long,
        env = "ALLUVIUM_CLUSTER_SECRET_FILE",
        value_name = "FILE",
        default_value = "",
        hide_default_value = true,
        help_heading = "Cluster"
    )]
    pub cluster_secret_file: OptionalValue<PathBuf>,

    /// Certificate for mutual TLS between nodes, in PEM format; reloaded when the file changes
    #[arg(
        long,
        env = "ALLUVIUM_RPC_TLS_CERT",
        value_name = "FILE",
        default_value = "",
        hide_default_value = true,
        help_heading = "Cluster"
    )]
    pub rpc_tls_cert: OptionalValue<PathBuf>,

    /// Private key for --rpc-tls-cert, in PEM format
    #[arg(
        long,
        env = "ALLUVIUM_RPC_TLS_KEY",
        value_name = "FILE",
        default_value = "",
        hide_default_value = true,
        help_heading = "Cluster"
    )]
    pub rpc_tls_key: OptionalValue<PathBuf>,

    /// CA certificate for verifying other nodes, in PEM format
    #[arg(
        long,
        env = "ALLUVIUM_RPC_CA",
        value_name = "FILE",
        default_value = "",
        hide_default_value = true,
        help_heading = "Cluster"
    )]
    pub rpc_ca: OptionalValue<PathBuf>,

    /// Format of the logs written to standard error
    #[arg(
        long,
        env = "ALLUVIUM_LOG_FORMAT",
        value_name = "text|json",
        default_value = "text"
    )]
    pub log_format: LogFormat,

    /// Log filter, such as `debug` or `info,storage=debug`; it does not apply to the audit log
    #[arg(long, env = "ALLUVIUM_LOG", value_name = "FILTER", default_value = "info", value_parser = parse_log_filter)]
    pub log: String,

    /// Record the token, the tables and the row count of each query and live subscription in the
    /// audit log
    #[arg(
        long, env = "ALLUVIUM_AUDIT_READS", value_name = "true|false", default_value_t = false,
        action = clap::ArgAction::Set
    )]
    pub audit_reads: bool,

    /// Create a database on its first write; if false, such writes return 404. The 'default'
    /// database is always created
    #[arg(
        long, env = "ALLUVIUM_AUTO_CREATE_DATABASES", value_name = "true|false", default_value_t = true,
        action = clap::ArgAction::Set, help_heading = "Writes"
    )]
    pub auto_create_databases: bool,

    /// Maximum size of a write request body, before and after decompression (up to 1GiB); larger
    /// requests return 413
    #[arg(
        long,
        env = "ALLUVIUM_MAX_BODY_BYTES",
        value_name = "BYTES",
        default_value = "64MiB",
        help_heading = "Writes",
        value_parser = parse_body_bytes
    )]
    pub max_body_bytes: ByteCount,

    /// Maximum line length (up to 8MiB); a longer line is rejected without affecting the other
    /// lines in the request
    #[arg(
        long,
        env = "ALLUVIUM_MAX_LINE_BYTES",
        value_name = "BYTES",
        default_value = "1MiB",
        help_heading = "Writes",
        value_parser = parse_line_bytes
    )]
    pub max_line_bytes: ByteCount,

    /// Maximum number of tags and fields of a table
    #[arg(long, env = "ALLUVIUM_MAX_COLUMNS_PER_TABLE", value_name = "N", default_value_t = model::schema::MAX_COLUMNS_PER_TABLE as u16, help_heading = "Writes", value_parser = clap::value_parser!(u16).range(1..=30_000))]
    pub max_columns_per_table: u16,

    /// Time for which a DELETE, UPDATE, drop or shortened retention can be undone; 0s removes rows at
    /// once. Use the same value on all nodes
    #[arg(
        long,
        env = "ALLUVIUM_UNDO_WINDOW",
        value_name = "DURATION",
        default_value = "24h",
        help_heading = "Writes"
    )]
    pub undo_window: HumanDuration,

    /// Maximum number of rows that an UPDATE may change, and that a DELETE saves for its undo
    #[arg(
        long,
        env = "ALLUVIUM_UNDO_MAX_ROWS",
        value_name = "N",
        default_value_t = 10_000_000,
        help_heading = "Writes",
        value_parser = values::parse_count
    )]
    pub undo_max_rows: u32,

    /// Time after ERASE DEVICE by which one rewrite starts to remove the bytes of all pending
    /// erasures. Use the same value on all nodes
    #[arg(
        long,
        env = "ALLUVIUM_ERASURE_DEADLINE",
        value_name = "DURATION",
        default_value = "7d",
        help_heading = "Writes"
    )]
    pub erasure_deadline: HumanDuration,

    /// Time after ERASE DEVICE for which a database rejects the device's earlier rows. Use the same
    /// value on all nodes
    #[arg(
        long,
        env = "ALLUVIUM_ERASURE_MEMORY",
        value_name = "DURATION",
        default_value = "90d",
        help_heading = "Writes"
    )]
    pub erasure_memory: HumanDuration,

    /// Maximum total size of in-flight request bodies and their decoded values; further requests
    /// return 503, and one that can never fit returns 413 [default: from memory_bytes]
    #[arg(
        long,
        env = "ALLUVIUM_MAX_IN_FLIGHT_BYTES",
        value_name = "BYTES",
        default_value = "",
        hide_default_value = true,
        help_heading = "Writes"
    )]
    pub max_in_flight_bytes: OptionalValue<ByteCount>,

    /// Maximum total size of queued writes per shard; further writes return 503 [default: from
    /// memory_bytes]
    #[arg(
        long,
        env = "ALLUVIUM_MAX_QUEUED_BYTES",
        value_name = "BYTES",
        default_value = "",
        hide_default_value = true,
        help_heading = "Writes"
    )]
    pub max_queued_bytes: OptionalValue<ByteCount>,

    /// Memtable size at which a shard is flushed to Parquet files
    #[arg(
        long,
        env = "ALLUVIUM_FLUSH_BYTES",
        value_name = "BYTES",
        default_value = "128MiB",
        help_heading = "Storage"
    )]
    pub flush_bytes: ByteCount,

    /// Memory limit for the memtables of all shards; shards are flushed early to stay within it
    /// [default: from memory_bytes]
    #[arg(
        long,
        env = "ALLUVIUM_MEMTABLE_BYTES",
        value_name = "BYTES",
        default_value = "",
        hide_default_value = true,
        help_heading = "Storage"
    )]
    pub memtable_bytes: OptionalValue<ByteCount>,

    /// Memory limit for the last-value caches of all shards, which hold the latest row of each
    /// series [default: from memory_bytes]
    #[arg(
        long,
        env = "ALLUVIUM_LAST_CACHE_BYTES",
        value_name = "BYTES",
        default_value = "",
        hide_default_value = true,
        help_heading = "Storage"
    )]
    pub last_cache_bytes: OptionalValue<ByteCount>,

    /// Size of a shard's local files above which it is split; 0 switches this off. Use the same
    /// split settings on all storage nodes
    #[arg(
        long,
        env = "ALLUVIUM_SPLIT_BYTES",
        value_name = "BYTES",
        default_value = "512GiB",
        help_heading = "Storage"
    )]
    pub split_bytes: ByteCount,

    /// Write rate of a shard above which it is split, averaged over --split-interval; 0 switches
    /// this off. If --split-bytes is 0 too, shards are not split for new nodes either
    #[arg(
        long,
        env = "ALLUVIUM_SPLIT_ROWS_PER_SECOND",
        value_name = "N",
        default_value_t = 250_000,
        help_heading = "Storage"
    )]
    pub split_rows_per_second: u64,

    /// Time between checks for large and busy shards (at least 1s); a node takes part in one split
    /// per check
    #[arg(
        long,
        env = "ALLUVIUM_SPLIT_INTERVAL",
        value_name = "DURATION",
        default_value = "5m",
        help_heading = "Storage"
    )]
    pub split_interval: HumanDuration,

    /// Number of shards on a node at which they are no longer split automatically
    #[arg(
        long,
        env = "ALLUVIUM_SPLIT_MAX_SHARDS_PER_NODE",
        value_name = "N",
        default_value_t = 256,
        help_heading = "Storage",
        value_parser = values::parse_count
    )]
    pub split_max_shards_per_node: u32,

    /// Object store for the days that are older than a database's tier_after: file:///path,
    /// s3://bucket/prefix, gs://bucket/prefix or az://container/prefix, the same on every storage
    /// node. The standard AWS_*, GOOGLE_* or AZURE_* variables configure it [default: off]
    #[arg(
        long,
        env = "ALLUVIUM_OBJECT_STORE",
        value_name = "URL",
        default_value = "",
        hide_default_value = true,
        help_heading = "Storage"
    )]
    pub object_store: OptionalValue<ObjectStoreUrl>,

    /// Disk space in the data directory for caching data from the object store
    #[arg(
        long,
        env = "ALLUVIUM_OBJECT_CACHE_BYTES",
        value_name = "BYTES",
        default_value = "1GiB",
        help_heading = "Storage"
    )]
    pub object_cache_bytes: ByteCount,

    /// Memory limit for all queries combined; beyond it, queries spill to disk, wait for each other
    /// or fail with 507 [default: from memory_bytes]
    #[arg(
        long,
        env = "ALLUVIUM_QUERY_MEMORY_BYTES",
        value_name = "BYTES",
        default_value = "",
        hide_default_value = true,
        help_heading = "Queries"
    )]
    pub query_memory_bytes: OptionalValue<ByteCount>,

    /// Memory for decoded pages of Parquet files, which makes repeated queries faster; 0 switches
    /// the cache off [default: from memory_bytes]
    #[arg(
        long,
        env = "ALLUVIUM_PAGE_CACHE_BYTES",
        value_name = "BYTES",
        default_value = "",
        hide_default_value = true,
        help_heading = "Queries"
    )]
    pub page_cache_bytes: OptionalValue<ByteCount>,

    /// Default query timeout, used if the request does not set one; queries that exceed it return
    /// 504
    #[arg(
        long,
        env = "ALLUVIUM_QUERY_TIMEOUT",
        value_name = "DURATION",
        default_value = "60s",
        help_heading = "Queries"
    )]
    pub query_timeout: HumanDuration,

    /// A statement that takes longer, or ends at a limit of time or memory, is logged without its
    /// text and stays longer in system.queries
    #[arg(
        long,
        env = "ALLUVIUM_SLOW_QUERY",
        value_name = "DURATION",
        default_value = "5s",
        help_heading = "Queries"
    )]
    pub slow_query: HumanDuration,

    /// Maximum number of concurrent queries; further queries return 429
    #[arg(
        long, env = "ALLUVIUM_QUERY_MAX_CONCURRENT", value_name = "N", default_value_t = 256, help_heading = "Queries",
        value_parser = values::parse_count
    )]
    pub query_max_concurrent: u32,

    /// Maximum number of concurrent queries per token; further queries return 429
    #[arg(
        long, env = "ALLUVIUM_QUERY_MAX_CONCURRENT_PER_TOKEN", value_name = "N", default_value_t = 128, help_heading = "Queries",
        value_parser = values::parse_count
    )]
    pub query_max_concurrent_per_token: u32,

    /// Maximum length of a SQL statement; longer statements return 400
    #[arg(
        long,
        env = "ALLUVIUM_QUERY_MAX_SQL_BYTES",
        value_name = "BYTES",
        default_value = "1MiB",
        help_heading = "Queries"
    )]
    pub query_max_sql_bytes: ByteCount,

    /// Maximum number of buckets in the range of a gap-filling query; larger ranges return 400
    #[arg(
        long,
        env = "ALLUVIUM_QUERY_MAX_GAP_FILL_BUCKETS",
        value_name = "N",
        default_value_t = 1_000_000,
        help_heading = "Queries",
        value_parser = values::parse_count
    )]
    pub query_max_gap_fill_buckets: u32,

    /// Maximum number of rows that a DELETE with a condition on fields may match; more return 400
    #[arg(
        long,
        env = "ALLUVIUM_QUERY_MAX_DELETE_ROWS",
        value_name = "N",
        default_value_t = 100_000,
        help_heading = "Queries",
        value_parser = values::parse_count
    )]
    pub query_max_delete_rows: u32,

    /// Maximum disk space for query spill files; queries that exceed it return 507
    #[arg(
        long,
        env = "ALLUVIUM_QUERY_SPILL_BYTES",
        value_name = "BYTES",
        default_value = "10GiB",
        help_heading = "Queries"
    )]
    pub query_spill_bytes: ByteCount,

    /// Graceful shutdown timeout after SIGTERM or Ctrl-C; requests still in flight after it return
    /// 503
    #[arg(
        long,
        env = "ALLUVIUM_DRAIN_TIMEOUT",
        value_name = "DURATION",
        default_value = "15s",
        help_heading = "Connections"
    )]
    pub drain_timeout: HumanDuration,

    /// Maximum number of authenticated HTTP connections; further clients are served without keep-alive.
    /// All ports together use at most about half the open file limit [default: from memory_bytes]
    #[arg(
        long,
        env = "ALLUVIUM_MAX_CONNECTIONS",
        value_name = "N",
        default_value = "",
        hide_default_value = true,
        value_parser = values::parse_optional_count,
        help_heading = "Connections"
    )]
    pub max_connections: OptionalValue<NonZeroU32>,

    /// Age by which a busy HTTP connection is closed after a response, so that a load balancer can send
    /// its client to a new node; 0s switches this off
    #[arg(
        long,
        env = "ALLUVIUM_MAX_CONNECTION_AGE",
        value_name = "DURATION",
        default_value = "5m",
        help_heading = "Connections"
    )]
    pub max_connection_age: HumanDuration,

    /// Maximum number of PostgreSQL sessions, in addition to --max-connections
    #[arg(
        long,
        env = "ALLUVIUM_PG_MAX_CONNECTIONS",
        value_name = "N",
        default_value_t = 500,
        help_heading = "Connections",
        value_parser = values::parse_count
    )]
    pub pg_max_connections: u32,

    /// Maximum number of MQTT connections, in addition to --max-connections [default: from memory_bytes]
    #[arg(
        long,
        env = "ALLUVIUM_MQTT_MAX_CONNECTIONS",
        value_name = "N",
        default_value = "",
        hide_default_value = true,
        value_parser = values::parse_optional_count,
        help_heading = "Connections"
    )]
    pub mqtt_max_connections: OptionalValue<NonZeroU32>,

    /// Maximum number of live subscriptions per token; further ones return 429 [default: from
    /// memory_bytes]
    #[arg(
        long,
        env = "ALLUVIUM_LIVE_MAX_SUBSCRIPTIONS_PER_TOKEN",
        value_name = "N",
        default_value = "",
        hide_default_value = true,
        value_parser = values::parse_optional_count,
        help_heading = "Connections"
    )]
    pub live_max_subscriptions_per_token: OptionalValue<NonZeroU32>,

    /// Maximum size of an MQTT packet, up to --max-body-bytes; a larger one closes its connection
    #[arg(
        long,
        env = "ALLUVIUM_MQTT_MAX_PACKET_BYTES",
        value_name = "BYTES",
        default_value = "1MiB",
        help_heading = "Connections",
        value_parser = parse_body_bytes
    )]
    pub mqtt_max_packet_bytes: ByteCount,
}

impl Settings {
    /// Returns the number of shards in a new data directory or cluster.
    pub fn initial_shards(&self) -> u32 {
        let founders = self.bootstrap_expect.0.map_or(1, NonZeroU32::get);
        let default = values::default_shard_count(self.cores).next_multiple_of(founders);
        self.shards.0.map_or(default, NonZeroU32::get)
    }

    /// Returns the targets of all occurrences of `alert_target`.
    pub fn alert_targets(&self) -> impl Iterator<Item = &AlertTarget> {
        self.alert_target.iter().flat_map(|list| &list.0)
    }

    /// Returns the first of those targets with each name.
    pub fn distinct_alert_targets(&self) -> impl Iterator<Item = &AlertTarget> {
        let mut names = std::collections::BTreeSet::new();
        self.alert_targets()
            .filter(move |target| names.insert(target.name.clone()))
    }

    /// Returns the remotes of all occurrences of `remote`.
    pub fn remotes(&self) -> impl Iterator<Item = &Remote> {
        self.remote.iter().flat_map(|list| &list.0)
    }

    /// Returns the names and files of all occurrences of `remote_token_file`.
    pub fn remote_token_files(&self) -> impl Iterator<Item = &(String, PathBuf)> {
        self.remote_token_file.iter().flat_map(|list| &list.0)
    }

    fn validate_remotes(&self) -> Result<(), String> {
        let mut names = std::collections::BTreeSet::new();
        if let Some(remote) = self.remotes().find(|remote| !names.insert(&remote.name)) {
            let name = &remote.name;
            return Err(format!(
                "remote '{name}' is defined twice: give each its own name"
            ));
        }
        match self
            .remote_token_files()
            .find(|(name, _)| !names.remove(name))
        {
            Some((name, _)) => Err(format!(
                "remote_token_file names '{name}' twice, or it is not a remote: give each name \
                 of the setting remote at most one file"
            )),
            None => Ok(()),
        }
    }

    /// Validates the constraints that the parsers of the single settings do not check.
    pub(super) fn validate(&self) -> Result<(), String> {
        self.validate_remotes()?;
        validate_targets(&Vec::from_iter(self.alert_targets()))?;

        let pairs = [
            (
                "tls_cert",
                self.tls_cert.0.is_some(),
                "tls_key",
                self.tls_key.0.is_some(),
            ),
            (
                "rpc_tls_cert",
                self.rpc_tls_cert.0.is_some(),
                "rpc_tls_key",
                self.rpc_tls_key.0.is_some(),
            ),
            (
                "rpc_tls_cert",
                self.rpc_tls_cert.0.is_some(),
                "rpc_ca",
                self.rpc_ca.0.is_some(),
            ),
        ];
        for (one, has_one, other, has_other) in pairs {
            if has_one != has_other {
                let (present, missing) = if has_one { (one, other) } else { (other, one) };
                return Err(format!(
                    "{present} is set but {missing} is not; set both or neither"
                ));
            }
        }

        if !(100..=60_000).contains(&self.election_timeout.0.as_millis()) {
            return Err("election_timeout must be between 100ms and 1m".to_owned());
        }

        if self.split_interval.0.as_secs() == 0 {
            return Err(
                "split_interval must be at least 1s; to switch automatic splits off, set \
                 split_bytes and split_rows_per_second to 0"
                    .to_owned(),
            );
        }

        if let Some(expected) = self.bootstrap_expect.0 {
            if !self.roles.storage {
                return Err(format!(
                    "a node with roles {} cannot bootstrap a cluster; bootstrap_expect requires \
                     the storage role",
                    self.roles
                ));
            }
            if expected.get() > 1 && self.join.0.is_empty() {
                return Err(format!(
                    "bootstrap_expect = {expected} requires join, so that the {expected} nodes \
                     can discover each other"
                ));
            }
        }

        if !self.roles.storage && self.join.0.is_empty() {
            return Err(format!(
                "a node with roles {} stores no data; it requires join to discover the storage \
                 nodes",
                self.roles
            ));
        }

        Ok(())
    }

    /// Returns whether the settings configure a multi-node cluster. The data directory can also
    /// mark a node as clustered.
    pub fn is_clustered(&self) -> bool {
        !self.join.0.is_empty() || self.bootstrap_expect.0.is_some() || self.roles != Roles::ALL
    }
}

fn parse_node_name(text: &str) -> Result<String, String> {
    if text.is_empty() || text.contains(|c: char| c.is_control() || c.is_whitespace()) {
        Err(
            "node name must be non-empty and contain no whitespace or control characters"
                .to_owned(),
        )
    } else {
        Ok(text.to_owned())
    }
}
