//! Query errors and their positions in the SQL text.

mod foreign_syntax;
mod from_datafusion;
mod hints;
mod influxql_hints;
mod suggestions;
mod text_argument;
pub(crate) mod wire;

use std::sync::LazyLock;
use std::time::Duration;

use datafusion::common::DataFusionError;
use datafusion::sql::sqlparser::tokenizer::{Location, TokenWithSpan};
use model::{Catalog, ErrorKind, NodeId, ShardId};
use regex::{Captures, Regex};
use serde::{Deserialize, Serialize};
use sql::QueryTimeout;
pub use sql::SqlPosition;
use sql::syntax::names::quoting_hint;
use thiserror::Error;

/// The kind of mistake behind an [`Error::Sql`]. It selects hints and retries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SqlErrorCause {
    /// The SQL parser rejected the statement.
    Syntax,
    /// The SQL parser reached the end of an incomplete statement.
    UnexpectedEnd,
    /// No table has this qualified name.
    TableNotFound(String),
    /// No column has this name.
    ColumnNotFound(String),
    /// A table with the name of a new one exists.
    TableExists,
    /// Any other mistake.
    Other,
}

/// A query error. [`kind`](Error::kind) classifies it for the caller.
#[derive(Debug, Error)]
pub enum Error {
    /// The statement has a syntax error, names something that does not exist, or cannot be
    /// evaluated.
    #[error("{message}")]
    Sql {
        /// Description of the problem.
        message: String,
        /// Position in the SQL text, if known.
        position: Option<SqlPosition>,
        /// The kind of mistake.
        cause: SqlErrorCause,
    },
    /// The statement exceeds a size or complexity limit.
    #[error("{description}, the limit is {limit}{setting}")]
    TooLarge {
        /// Description of the exceeded limit.
        description: String,
        /// Value of the limit.
        limit: usize,
        /// ` (setting …)` if the limit is configurable, otherwise empty.
        setting: &'static str,
    },
    /// The statement would write data or access the server's files.
    #[error("{statement} is not allowed: {hint}")]
    NotAllowed {
        /// The kind of statement.
        statement: String,
        /// The supported alternative.
        hint: String,
    },
    /// The statement modifies state, but the request is read-only.
    #[error("{statement} is not allowed in a read-only request: send it with POST")]
    ReadOnly {
        /// The kind of statement.
        statement: String,
    },
    /// The feature is planned but not implemented yet.
    #[error("{feature} is not implemented yet")]
    NotImplemented {
        /// The feature.
        feature: String,
    },
    /// The database does not exist.
    #[error("database not found: \"{name}\"")]
    DatabaseNotFound {
        /// Name of the database.
        name: String,
    },
    /// No running query has this id.
    #[error("query {id} is not running")]
    QueryNotFound {
        /// The query id.
        id: u64,
    },
    /// The query exceeded its deadline.
    #[error("query timed out after {timeout}")]
    DeadlineExceeded {
        /// The query's timeout.
        timeout: QueryTimeout,
    },
    /// The query was cancelled by `KILL QUERY`.
    #[error("query {id} was killed")]
    Killed {
        /// The query id.
        id: u64,
    },
    /// The node's concurrency limit is reached.
    #[error(
        "too many concurrent queries, the limit is {limit}: try again (setting \
         query_max_concurrent)"
    )]
    TooManyQueries {
        /// Maximum number of concurrent queries.
        limit: usize,
    },
    /// The token's concurrency limit is reached.
    #[error(
        "too many concurrent queries for token '{token}', the limit is {limit}: try again \
         (setting query_max_concurrent_per_token)"
    )]
    TooManyQueriesForToken {
        /// Name of the token.
        token: String,
        /// Maximum number of concurrent queries per token.
        limit: usize,
    },
    /// The queue of a scoped token is full.
    #[error(
        "too many queries for token '{token}': {running} run and {waiting} wait; try again when \
         some have ended"
    )]
    TokenQueueFull {
        /// Name of the token.
        token: String,
        /// Maximum number of its queries that run.
        running: usize,
        /// Maximum number of its queries that wait.
        waiting: usize,
    },
    /// A query of a scoped token reached its deadline before its turn.
    #[error(
        "query timed out before it started, because token '{token}' runs only {running} queries at \
         a time: end its slow queries, and close its cursors"
    )]
    TokenQueueTimeout {
        /// Name of the token.
        token: String,
        /// Maximum number of its queries that run.
        running: usize,
    },
    /// The client's token does not permit the statement.
    #[error(transparent)]
    Forbidden(#[from] cluster::AuthorizationError),
    /// The query exceeded the memory or spill limit.
    #[error("query memory limit exceeded: {message}")]
    MemoryLimitExceeded {
        /// The consumer that failed and the size of its request.
        message: String,
    },
    /// A row is too wide for the query's batch size. A retry with smaller batches may succeed.
    #[error(
        "query memory limit exceeded: a row of {row_bytes} bytes may be repeated many times in \
         one batch"
    )]
    RowTooWide {
        /// Size of the row in bytes.
        row_bytes: u64,
    },
    /// The summaries of a materialized view cannot answer the query, which is restarted without them
    /// unless its response has started.
    #[error(
        "a materialized view cannot answer an aggregate whose series overlap in time or whose state \
         exceeds its limit: group by all tags, or run the parts of the UNION as separate queries"
    )]
    OverlappingSeries,
    /// The shard is not served by the node that the query expected.
    #[error("{reason}")]
    ShardMoved {
        /// The shard.
        shard: ShardId,
        /// Description of the failed lookup.
        reason: String,
    },
    /// The replica is staler than the query's `max_lag` allows.
    #[error("{reason}")]
    ReplicaTooStale {
        /// The shard.
        shard: ShardId,
        /// The replica's staleness and the limit.
        reason: String,
    },
    /// A node that worked on the query became unreachable.
    #[error("{reason}")]
    NodeLost {
        /// The node; `None` if it is unknown or `reason` already names its shards.
        node: Option<NodeId>,
        /// The node's name and the observed failure.
        reason: String,
    },
    /// The data has a newer schema than the plan.
    #[error("{message}")]
    StaleSchema {
        /// The table and the two schema versions.
        message: String,
    },
    /// The query read corrupt data.
    #[error("could not read shard {shard}: {reason}")]
    Corruption {
        /// The shard.
        shard: ShardId,
        /// The corrupt file and the location in it.
        reason: String,
        /// Whether an intact copy of the file is being fetched.
        is_repairing: bool,
    },
    /// A transient failure. A retry may succeed.
    #[error("{reason}")]
    Unavailable {
        /// Description of the failure.
        reason: String,
    },
    /// Another node cancelled its part of the query.
    #[error("{reason}")]
    RemoteCancelled {
        /// The reason that the node reported.
        reason: String,
    },
    /// The write path did not acknowledge the rows of a statement.
    #[error("could not write to table '{table}': {reason}")]
    WriteFailed {
        /// Name of the table.
        table: String,
        /// Description of the failure.
        reason: String,
        /// The class of the failure.
        kind: ErrorKind,
    },
    /// A statement failed after it had started to change rows. Protocols classify it by its
    /// [root cause](Error::root_cause).
    #[error("{cause} (the statement is not undone, and {}){remedy}", describe_changes(*rows))]
    PartlyApplied {
        /// Number of rows whose change was acknowledged.
        rows: u64,
        /// The failure.
        cause: Box<Error>,
        /// `: ` and the statement that undoes the change, if there is one, otherwise empty.
        remedy: String,
    },
    /// The client disconnected.
    #[error("query cancelled: the client disconnected")]
    Abandoned,
    /// The node is shutting down.
    #[error("the node is shutting down")]
    ShuttingDown,
    /// A consensus or shard operation failed.
    #[error(transparent)]
    Cluster(#[from] cluster::Error),
    /// A storage read failed.
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// A bug in DataFusion or in this crate.
    #[error("internal query error: {message}")]
    Internal {
        /// Description of the failure.
        message: String,
    },
}

/// Describes the effect of a failed statement, of which the change of `rows` rows was acknowledged.
fn describe_changes(rows: u64) -> String {
    match rows {
        0 => "may have changed rows".to_owned(),
        _ => format!("has changed at least {rows} rows"),
    }
}

impl Error {
    /// Fails with `remedy` if a statement that needs a table names a plain view.
    pub(crate) fn ensure_not_plain_view(
        catalog: &Catalog,
        database: &str,
        name: &str,
        remedy: &str,
    ) -> Result<(), Error> {
        match catalog.database(database) {
            Some(database) if database.plain_views.contains_key(name) => {
                Err(Error::sql(format!("{name} is a view: {remedy}")))
            }
            _ => Ok(()),
        }
    }

    /// Creates an [`Error::ReplicaTooStale`] for a replica whose staleness `age` exceeds `limit`.
    pub(crate) fn replica_too_stale(shard: ShardId, age: Duration, limit: Duration) -> Error {
        let age = age.as_secs_f64();
        let limit = limit.as_secs_f64();
        let reason = format!(
            "replica of shard {shard} is {age:.1} s behind, more than max_lag={limit}s allows: \
             try again, or raise max_lag"
        );
        Error::ReplicaTooStale { shard, reason }
    }

    /// Converts a storage error from a scan of `shard`.
    pub(crate) fn from_scan_error(shard: ShardId, e: storage::Error) -> Error {
        match e {
            storage::Error::Corrupt { .. }
            | storage::Error::Repairing { .. }
            | storage::Error::ObjectLost { .. } => Error::Corruption {
                shard,
                reason: e.to_string(),
                is_repairing: e.kind() == ErrorKind::Unavailable,
            },
            other => other.into(),
        }
    }

    /// Classifies the error for the caller.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::Sql { .. }
            | Error::TooLarge { .. }
            | Error::NotAllowed { .. }
            | Error::ReadOnly { .. }
            | Error::NotImplemented { .. }
            | Error::DatabaseNotFound { .. }
            | Error::QueryNotFound { .. }
            | Error::DeadlineExceeded { .. }
            | Error::TokenQueueTimeout { .. }
            | Error::Killed { .. }
            | Error::Forbidden(_)
            | Error::RemoteCancelled { .. }
            | Error::RowTooWide { .. }
            | Error::OverlappingSeries
            | Error::MemoryLimitExceeded { .. } => ErrorKind::InvalidRequest,
            Error::TooManyQueries { .. }
            | Error::TooManyQueriesForToken { .. }
            | Error::TokenQueueFull { .. }
            | Error::ShardMoved { .. }
            | Error::ReplicaTooStale { .. }
            | Error::Corruption {
                is_repairing: true, ..
            }
            | Error::Unavailable { .. }
            | Error::NodeLost { .. }
            | Error::StaleSchema { .. }
            | Error::Abandoned
            | Error::ShuttingDown => ErrorKind::Unavailable,
            Error::WriteFailed { kind, .. } => *kind,
            Error::PartlyApplied { cause, .. } => cause.kind(),
            Error::Cluster(e) => e.kind(),
            Error::Storage(e) => e.kind(),
            Error::Corruption {
                is_repairing: false,
                ..
            }
            | Error::Internal { .. } => ErrorKind::Internal,
        }
    }

    /// Returns the text for a log. A log outlives `ERASE`, so an error that can quote the statement
    /// or a row is replaced by a reference to the table that has it.
    pub(crate) fn log_text(&self) -> String {
        match self.root_cause() {
            Error::DeadlineExceeded { .. }
            | Error::Killed { .. }
            | Error::ShardMoved { .. }
            | Error::ReplicaTooStale { .. }
            | Error::NodeLost { .. }
            | Error::StaleSchema { .. }
            | Error::Corruption { .. }
            | Error::Unavailable { .. }
            | Error::ShuttingDown
            | Error::Storage(_) => self.to_string(),
            Error::Cluster(_) | Error::WriteFailed { .. }
                if self.kind() != ErrorKind::InvalidRequest =>
            {
                self.to_string()
            }
            _ => "see system.queries".to_owned(),
        }
    }

    /// Returns the text for the metadata, whose log `ERASE` does not rewrite. A quoted text that is
    /// not part of `statement` may come from a row, and is redacted.
    pub fn text_without_values(&self, statement: &str) -> String {
        // A quote between two word characters is part of the value. A value with a line break has
        // lost its closing quote.
        static QUOTED: LazyLock<Regex> = LazyLock::new(|| {
            Regex::new(r#"(?s)\B'(.*?)(?:'\B|$)|\B"(.*?)(?:"\B|$)"#).expect("the pattern is valid")
        });

        let text = self.to_string();
        let comes_from_evaluation = match self.root_cause() {
            Error::Sql { cause, .. } => *cause == SqlErrorCause::Other,
            other => matches!(other, Error::Internal { .. }),
        };
        if !comes_from_evaluation {
            return text;
        }

        let redact = |found: &Captures<'_>| match found.extract() {
            (whole, [value]) if statement.contains(value) => whole.to_owned(),
            _ => cluster::REDACTED.to_owned(),
        };
        QUOTED.replace_all(&text, redact).into_owned()
    }

    /// Returns the failure that ended a [partly applied](Error::PartlyApplied) statement, or else
    /// the error itself.
    pub fn root_cause(&self) -> &Error {
        match self {
            Error::PartlyApplied { cause, .. } => cause,
            _ => self,
        }
    }

    /// Returns whether the statement may have changed rows before it failed. A statement that is
    /// slow to stop cannot report how far it got.
    pub fn may_have_changed_rows(&self) -> bool {
        matches!(
            self,
            Error::PartlyApplied { .. } | Error::DeadlineExceeded { .. } | Error::Killed { .. }
        )
    }

    /// Records that `earlier` rows were changed before the failure.
    pub(crate) fn after_rows(self, earlier: u64, remedy: Option<String>) -> Error {
        let (rows, cause, own_remedy) = match self {
            Error::PartlyApplied {
                rows,
                cause,
                remedy,
            } => (earlier + rows, cause, remedy),
            other => (earlier, Box::new(other), String::new()),
        };
        Error::PartlyApplied {
            rows,
            cause,
            remedy: remedy.map_or(own_remedy, |remedy| format!(": {remedy}")),
        }
    }

    /// Returns the position in the SQL text, if known.
    pub fn position(&self) -> Option<SqlPosition> {
        match self {
            Error::Sql { position, .. } => *position,
            _ => None,
        }
    }

    /// Returns whether the error is about a missing database, table or column.
    pub fn is_not_found(&self) -> bool {
        use SqlErrorCause::{ColumnNotFound, TableNotFound};
        matches!(
            self,
            Error::DatabaseNotFound { .. }
                | Error::Sql {
                    cause: TableNotFound(_) | ColumnNotFound(_),
                    ..
                }
        )
    }

    /// Creates an [`Error::Sql`] without a position.
    pub fn sql(message: impl Into<String>) -> Error {
        Error::sql_with_position(message, None)
    }

    /// Creates an [`Error::Sql`] at `location`.
    pub(crate) fn sql_at(message: impl Into<String>, location: Location) -> Error {
        let Location { line, column } = location;
        Error::sql_with_position(message, Some(SqlPosition { line, column }))
    }

    /// Creates an [`Error::Sql`] with an optional position.
    pub(crate) fn sql_with_position(
        message: impl Into<String>,
        position: Option<SqlPosition>,
    ) -> Error {
        Error::Sql {
            message: message.into(),
            position,
            cause: SqlErrorCause::Other,
        }
    }

    /// Creates the [`Error::Sql`] for a missing table.
    pub(crate) fn table_not_found(database: &str, table: &str) -> Error {
        let name = format!("{database}.{table}");
        Error::Sql {
            message: format!("table '{name}' not found"),
            position: None,
            cause: SqlErrorCause::TableNotFound(name),
        }
    }

    /// Creates the [`Error::Sql`] for a new table whose name is taken.
    pub(crate) fn table_exists(table: &str) -> Error {
        Error::Sql {
            message: format!(
                "table '{table}' already exists: use CREATE TABLE IF NOT EXISTS to ignore this"
            ),
            position: None,
            cause: SqlErrorCause::TableExists,
        }
    }

    /// Creates the [`Error::Sql`] for a read of one device that would scan `table`, whose rows cannot
    /// be limited to it.
    pub(crate) fn table_without_devices(table: &model::TableSchema) -> Error {
        Error::sql(format!(
            "the view reads '{}', whose rows do not each belong to one device: leave it out of the \
             view, or name its device tag with ALTER TABLE",
            table.name
        ))
    }

    /// Returns whether a limit of time or memory has ended the statement.
    pub(crate) fn is_at_limit(&self) -> bool {
        match self {
            Error::PartlyApplied { cause, .. } => cause.is_at_limit(),
            _ => matches!(
                self,
                Error::DeadlineExceeded { .. }
                    | Error::TokenQueueTimeout { .. }
                    | Error::MemoryLimitExceeded { .. }
            ),
        }
    }

    /// Adds the position to an unexpected-end-of-input error, for which the parser reports none.
    pub(crate) fn with_eof_position(mut self, sql: &str) -> Error {
        if let Error::Sql {
            position,
            cause: SqlErrorCause::UnexpectedEnd,
            ..
        } = &mut self
        {
            let sql = sql.trim_end();
            let last_line = sql.rsplit('\n').next().unwrap_or_default();
            position.get_or_insert(SqlPosition {
                line: 1 + sql.matches('\n').count() as u64,
                column: 1 + last_line.chars().count() as u64,
            });
        }
        self
    }

    /// Adds a hint, derived from the statement's `tokens` or from the `catalog` as the client may
    /// see it. `database` is the database of unqualified tables.
    pub(crate) fn with_hint(
        mut self,
        tokens: &[TokenWithSpan],
        catalog: &Catalog,
        database: &str,
    ) -> Error {
        if !self.is_not_found()
            && let Error::Sql { message, .. } = &mut self
            && let Some(hint) = foreign_syntax::hint(tokens)
        {
            *message = format!("{message} ({hint})");
            return self;
        }

        let (message, hint) = match &mut self {
            Error::Sql {
                message,
                cause: SqlErrorCause::TableNotFound(name),
                ..
            } => {
                *message = suggestions::table_not_found(name, catalog);
                (message, None)
            }
            Error::Sql {
                message,
                cause: SqlErrorCause::ColumnNotFound(name),
                ..
            } if let Some(reworded) = suggestions::omitted_tag(name, tokens, catalog, database) => {
                *message = reworded;
                return self;
            }
            Error::Sql { message, .. }
                if let Some(reworded) =
                    text_argument::reword(message, tokens, catalog, database) =>
            {
                *message = reworded;
                return self;
            }
            Error::Sql { message, cause, .. } => (message, influxql_hints::hint(cause, tokens)),
            Error::NotAllowed { hint, .. } => (hint, None),
            _ => return self,
        };

        if let Some(hint) = hint.or_else(|| quoting_hint(tokens, catalog, database)) {
            *message = format!("{message} ({hint})");
        }
        self
    }

    /// Wraps the error in a [`DataFusionError`]. The [`From`] conversion unwraps it again.
    pub(crate) fn into_datafusion(self) -> DataFusionError {
        DataFusionError::External(Box::new(self))
    }
}

impl From<sql::Error> for Error {
    fn from(e: sql::Error) -> Error {
        match e {
            sql::Error::Sql { message, position } => Error::sql_with_position(message, position),
            sql::Error::TooLarge {
                description,
                limit,
                setting,
            } => Error::TooLarge {
                description,
                limit,
                setting,
            },
            sql::Error::NotAllowed { statement, hint } => Error::NotAllowed { statement, hint },
            sql::Error::DeadlineExceeded { timeout } => Error::DeadlineExceeded { timeout },
            sql::Error::Killed { id } => Error::Killed { id },
            sql::Error::TooManyQueries { limit } => Error::TooManyQueries { limit },
            sql::Error::MemoryLimitExceeded { message } => Error::MemoryLimitExceeded { message },
            sql::Error::OverlappingSeries => Error::OverlappingSeries,
            sql::Error::Abandoned => Error::Abandoned,
            sql::Error::DataFusion(e) => DataFusionError::Shared(e).into(),
        }
    }
}
