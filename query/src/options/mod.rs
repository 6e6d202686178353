//! Options of the engine and of one query, and the interfaces that the server provides to the engine.

pub mod batch_writer;
pub mod insert_window;
pub mod row_input;
pub mod system_sources;
pub mod value;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use cluster::{Access, Clock};
use model::{DatabaseSchema, TableChange, TableSchema};
use serde::{Deserialize, Serialize};
use sql::QueryTimeout;
use sql::session_zone::TimeZone;
pub use sql::syntax::parameters::Parameter;

use crate::options::batch_writer::BatchWriter;
use crate::options::insert_window::InsertWindow;
use crate::options::row_input::RowInput;
use crate::options::value::ValueRows;

/// Default maximum staleness of a [`Consistency::Stale`] read.
pub const DEFAULT_MAX_LAG: Duration = Duration::from_secs(600);
/// Default batch size in rows. It is reduced for very wide rows (see `crate::planning::batch_limits`).
pub const BATCH_ROWS: usize = 8_192;
/// Memory that a thread or partition of a query needs, which is enough for a sort to merge its spill
/// files.
pub const PARTITION_BYTES: usize = 32 << 20;

/// Resource limits of the query engine.
#[derive(Clone)]
pub struct QueryOptions {
    /// Memory budget of all queries together, in bytes. Queries that exceed it spill, and then
    /// fail.
    pub memory_bytes: usize,
    /// Size of the cache of decoded pages, in bytes. 0 switches it off.
    pub page_cache_bytes: usize,
    /// Approximate size of the cache of physical plans, in bytes.
    pub plan_cache_bytes: usize,
    /// Memory in bytes that the open files of one scan may use. A scan that would need more reads
    /// its shards and files one after the other, in no declared order.
    pub scan_bytes: usize,
    /// Rows per batch, unless they are very wide. The memory of most operators is proportional to it.
    pub batch_rows: usize,
    /// A query of one local table that is expected to read fewer rows runs as one task.
    pub small_query_rows: u64,
    /// Directory for spill files. It is emptied when the engine starts.
    pub spill_dir: PathBuf,
    /// Maximum total size of the spill files, in bytes.
    pub spill_bytes: u64,
    /// Maximum number of spill files. Each holds a file descriptor.
    pub spill_files: usize,
    /// Timeout of a query that specifies none. `FLUSH`, `COMPACT`, `DELETE`, `ERASE`, `ALTER`
    /// and `COPY … FROM` default to `max_timeout` instead.
    pub default_timeout: Duration,
    /// Maximum timeout that a query may request.
    pub max_timeout: Duration,
    /// Duration beyond which a statement is logged, and kept longer in `system.queries`.
    pub slow_query: Duration,
    /// Maximum number of concurrent queries.
    pub max_concurrent: usize,
    /// Maximum number of concurrent queries per token.
    pub max_concurrent_per_token: usize,
    /// Whether each query logs an event in the audit log.
    pub audit_reads: bool,
    /// Maximum length of a statement, in bytes.
    pub max_sql_bytes: usize,
    /// Maximum number of buckets in the range of `time_bucket_gapfill`.
    pub max_gap_fill_buckets: usize,
    /// Maximum number of rows or series that a `DELETE` lists one by one, as it must for a condition
    /// on fields.
    pub max_delete_rows: usize,
    /// Maximum number of rows that a `DELETE` saves, and that an `UPDATE` changes.
    pub undo_max_rows: usize,
    /// Number of compute threads.
    pub threads: usize,
    /// The wall clock.
    pub clock: Clock,
    /// The write path of `INSERT`. Without one, statements cannot store rows.
    pub writer: Option<Arc<dyn BatchWriter>>,
    /// The names of the targets that an alert may notify.
    pub alert_targets: Vec<String>,
    /// The names of the targets that a replication may send to.
    pub remotes: Vec<String>,
    /// Returns whether a change to a table takes an input away from the continuous query with the
    /// given definition. This crate cannot parse InfluxQL.
    pub loses_input: fn(&str, &DatabaseSchema, &TableSchema, &TableChange) -> bool,
}

impl QueryOptions {
    /// Returns moderate default limits for a node that spills into `spill_dir`.
    pub fn new(spill_dir: PathBuf, clock: Clock) -> QueryOptions {
        QueryOptions {
            memory_bytes: 512 << 20,
            page_cache_bytes: 128 << 20,
            plan_cache_bytes: 40 << 20,
            scan_bytes: usize::MAX,
            batch_rows: BATCH_ROWS,
            small_query_rows: 4 * BATCH_ROWS as u64,
            spill_dir,
            spill_bytes: 10 << 30,
            spill_files: 256,
            default_timeout: Duration::from_secs(60),
            max_timeout: Duration::from_secs(24 * 3_600),
            slow_query: Duration::from_secs(5),
            max_concurrent: 256,
            max_concurrent_per_token: 128,
            audit_reads: false,
            max_sql_bytes: 1 << 20,
            max_gap_fill_buckets: 1_000_000,
            max_delete_rows: 100_000,
            undo_max_rows: 10_000_000,
            threads: std::thread::available_parallelism().map_or(2, usize::from),
            clock,
            writer: None,
            alert_targets: Vec::new(),
            remotes: Vec::new(),
            loses_input: |_, _, _, _| false,
        }
    }

    /// Returns the timeout of a statement with the options `request`, on every protocol.
    pub fn timeout_for(&self, request: &RunOptions, is_maintenance: bool) -> QueryTimeout {
        let token_limit = request.access.timeout_limit(self.default_timeout);
        let duration = match (request.timeout, token_limit) {
            (Some(requested), limit) => requested.min(limit.unwrap_or(self.max_timeout)),
            (None, Some(limit)) => limit,
            (None, None) if is_maintenance => self.max_timeout,
            (None, None) => self.default_timeout,
        };
        QueryTimeout {
            duration,
            is_token_limit: token_limit == Some(duration),
        }
    }
}

/// Enables or disables alluvium's optimizations: pruning, the last-value cache, declared scan
/// orderings, run aggregates and statistics. Results must be the same either way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Optimizations {
    /// Use all optimizations.
    On,
    /// Read and compute everything. Used as the reference in tests.
    Off,
}

impl Default for Optimizations {
    /// Returns `On`, unless `ALLUVIUM_DISABLED_OPTIMIZATIONS` lists the name `all`.
    fn default() -> Optimizations {
        if Optimizations::On.enables("all") {
            Optimizations::On
        } else {
            Optimizations::Off
        }
    }
}

impl Optimizations {
    /// Returns whether the optimization `name` is in use. To measure the effect of single ones, list
    /// them in the environment variable `ALLUVIUM_DISABLED_OPTIMIZATIONS`, separated by commas.
    pub(crate) fn enables(self, name: &str) -> bool {
        static DISABLED: LazyLock<String> =
            LazyLock::new(|| std::env::var("ALLUVIUM_DISABLED_OPTIMIZATIONS").unwrap_or_default());
        self == Optimizations::On && DISABLED.split(',').all(|disabled| disabled != name)
    }
}

/// Policy for shards that cannot be read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PartialResults {
    /// Fail the query with an error that names the shard.
    #[default]
    Reject,
    /// Omit the shard's rows and report the shard as missing.
    Allow,
}

/// The kinds of statement that a request may run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AccessMode {
    /// Queries only.
    ReadOnly,
    /// Queries, and commands that modify state.
    #[default]
    ReadWrite,
}

/// The system that a statement was written for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Dialect {
    /// alluvium.
    #[default]
    Native,
    /// PostgreSQL: adds `pg_catalog`, session functions and the schema `public`.
    Postgres,
    /// InfluxDB 3: adds the schema `iox` and `database()`.
    InfluxDb,
}

/// Per-query options. The default has no permissions.
#[derive(Clone, Debug, Default)]
pub struct RunOptions {
    /// Timeout, instead of the engine's default.
    pub timeout: Option<Duration>,
    /// The time at which the caller abandons the statement, because its own timeout has passed.
    pub caller_deadline: Option<Instant>,
    /// Values of the `$name` parameters.
    pub parameters: BTreeMap<String, Parameter>,
    /// Whether optimizations are enabled.
    pub optimizations: Optimizations,
    /// Policy for shards that cannot be read.
    pub partial: PartialResults,
    /// Whether commands that modify state are allowed.
    pub access_mode: AccessMode,
    /// The client's permissions.
    pub access: Access,
    /// Consistency level of the reads.
    pub consistency: Consistency,
    /// Maximum staleness of a stale read, instead of [`DEFAULT_MAX_LAG`].
    pub max_lag: Option<Duration>,
    /// The dialect of the statement. Only native statements are forwarded as text; this
    /// node plans all others, so no other node needs to know their dialect.
    pub dialect: Dialect,
    /// The session's settings by lower-case name, which statements in [`Dialect::Postgres`] can
    /// read.
    pub settings: Arc<BTreeMap<String, String>>,
    /// The time zone of a PostgreSQL session. With one, in any dialect, the statement has
    /// PostgreSQL's timestamp types and column names.
    pub time_zone: Option<TimeZone>,
    /// The number by which PostgreSQL clients refer to the session.
    pub process_id: Option<i32>,
    /// Whether to return only the schema of the result, without running the statement.
    pub describe_only: bool,
    /// Whether release 0.1 stored the statement. It then fails if its result may have changed.
    pub is_from_first_release: bool,
    /// Whether a `DELETE`, an `UPDATE` or a statement that cannot be undone only reports its effect, in
    /// [`ResultStream::irreversible_effect`](crate::ResultStream::irreversible_effect).
    pub previews_irreversible: bool,
    /// The client's key for the request. A `DELETE` that is repeated with the same key within 24
    /// hours does not remove the rows that were written in between.
    pub idempotency_key: Option<String>,
    /// The rows of the earlier executions, if the statement is an `INSERT` in a batch.
    pub insert_window: Option<Arc<InsertWindow>>,
    /// The rows of `COPY … FROM STDIN`.
    pub row_input: Option<Arc<RowInput>>,
    /// The values of several executions of an `INSERT` of constants, instead of `parameters`. If
    /// they cannot share a write, the statement stores nothing and reports 0 rows.
    pub value_rows: Option<ValueRows>,
}

impl RunOptions {
    /// Returns whether the statement belongs to a PostgreSQL session. Only those have a time zone.
    pub(crate) fn is_postgres_session(&self) -> bool {
        self.time_zone.is_some()
    }

    /// Returns the default options for a statement that needs no authorization, such as one that
    /// another node has authorized and forwarded.
    pub fn unrestricted() -> RunOptions {
        RunOptions {
            access: Access::UNRESTRICTED,
            ..RunOptions::default()
        }
    }
}

/// Consistency level of a query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Consistency {
    /// The result includes every write that was acknowledged before the query arrived.
    #[default]
    Linearizable,
    /// Any replica within the query's staleness limit may be read. The result reports its
    /// staleness.
    Stale,
}

impl Consistency {
    /// Checks that a statement may store the rows that it reads with this consistency.
    ///
    /// # Errors
    ///
    /// [`Error::Sql`](crate::Error::Sql) for stale reads, which may return erased rows.
    pub fn ensure_rows_may_be_copied(self) -> crate::Result<()> {
        match self {
            Consistency::Linearizable => Ok(()),
            Consistency::Stale => Err(crate::Error::sql(
                "a stale read may return deleted rows, which this statement would store again: \
                 remove consistency=stale",
            )),
        }
    }
}
