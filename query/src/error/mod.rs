//! What goes wrong between a question and its answer, and where in the text.

mod engine;
mod habits;
mod names;
pub(crate) mod told;
mod wording;

use std::time::Duration;

use datafusion::common::DataFusionError;
use datafusion::sql::sqlparser::tokenizer::{Location, TokenWithSpan};
use model::{Catalog, ErrorKind, NodeId, ShardId};
use thiserror::Error;

/// A place in the SQL text, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The line.
    pub line: u64,
    /// The column, in characters.
    pub column: u64,
}

/// An error of this crate; [`kind`](Error::kind) tells what can be done about it.
#[derive(Debug, Error)]
pub enum Error {
    /// The text is no SQL, names what is not there, or asks what cannot be computed.
    #[error("{message}")]
    Sql {
        /// What is wrong.
        message: String,
        /// Where, if known.
        place: Option<Place>,
    },
    /// The text is larger or deeper than what is planned.
    #[error("{what}, the limit is {limit}{setting}")]
    TooLarge {
        /// What there is too much of.
        what: String,
        /// How much there may be.
        limit: usize,
        /// ` (setting …)` where one can change it.
        setting: &'static str,
    },
    /// The statement writes or touches the server's files.
    #[error("{what} is not allowed: {instead}")]
    Refused {
        /// The statement.
        what: String,
        /// What to do instead.
        instead: String,
    },
    /// The statement changes something and came through a door that only reads.
    #[error("{what} changes something and this request only reads: send it with POST")]
    ReadOnly {
        /// The statement.
        what: String,
    },
    /// Part of the language, not built yet.
    #[error("{what} is not available yet")]
    NotYet {
        /// The statement.
        what: String,
    },
    /// A database that nobody created.
    #[error("database not found: \"{name}\"")]
    NoDatabase {
        /// Its name.
        name: String,
    },
    /// No query of that number is running.
    #[error("query {id} is not running")]
    NoQuery {
        /// Its number.
        id: u64,
    },
    /// The deadline passed.
    #[error("the query was stopped at its deadline of {after:?}: ask for less, or give it longer with ?timeout=")]
    Deadline {
        /// How long it had.
        after: Duration,
    },
    /// Somebody killed it.
    #[error("query {id} was killed")]
    Killed {
        /// Its number.
        id: u64,
    },
    /// As many queries are running as may.
    #[error("{limit} queries are running already: try again (setting query_max_concurrent)")]
    TooMany {
        /// How many may run.
        limit: usize,
    },
    /// As many queries of one token are running as may.
    #[error("{limit} queries of token '{token}' are running already: try again (setting query_max_concurrent_per_token)")]
    TooManyOfToken {
        /// Its name.
        token: String,
        /// How many may run.
        limit: usize,
    },
    /// The asker's token does not allow it.
    #[error(transparent)]
    Forbidden(#[from] cluster::Forbidden),
    /// The query needs more memory or spill space than it may have.
    #[error("the query needs more memory than it may have: {message}")]
    OverMemory {
        /// DataFusion's account of who wanted how much.
        message: String,
    },
    /// A row is too wide for batches of as many rows as the query has: with fewer it may go on.
    #[error("the query needs more memory than it may have: a row of {row_bytes} bytes came where it may be repeated many times")]
    Wide {
        /// What the row takes.
        row_bytes: u64,
    },
    /// A shard is not read where it was thought to be.
    #[error("{why}")]
    Elsewhere {
        /// The shard.
        shard: ShardId,
        /// Where it was looked for.
        why: String,
    },
    /// A replica's rows are older than the asker allows.
    #[error("{why}")]
    TooOld {
        /// The shard.
        shard: ShardId,
        /// How old they are, and how old they might be.
        why: String,
    },
    /// A node that worked on the query went away.
    #[error("{why}")]
    Lost {
        /// The node, as long as its shards are not named.
        node: Option<NodeId>,
        /// Which node, and what was seen of it.
        why: String,
    },
    /// The rows have a newer schema than the plan.
    #[error("{message}")]
    StaleSchema {
        /// Which table, and the versions.
        message: String,
    },
    /// Rows of a shard are damaged where the query wants them.
    #[error("could not read shard {shard}: {why}")]
    Damaged {
        /// The shard.
        shard: ShardId,
        /// Which file, and where.
        why: String,
        /// Whether a whole file is on its way to its place.
        is_repaired: bool,
    },
    /// Something that another try may find mended.
    #[error("{why}")]
    Later {
        /// What.
        why: String,
    },
    /// Another node has ended its part of the query.
    #[error("{why}")]
    Ended {
        /// Why.
        why: String,
    },
    /// Whoever asked has left.
    #[error("nobody waits for the answer any more")]
    Abandoned,
    /// The node is stopping.
    #[error("the node is shutting down")]
    ShuttingDown,
    /// Agreement or a shard failed.
    #[error(transparent)]
    Cluster(#[from] cluster::Error),
    /// Storage failed while rows were read.
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// A mistake in the engine or in this crate.
    #[error("the query failed inside the engine: {message}")]
    Engine {
        /// What the engine says.
        message: String,
    },
}

impl Error {
    /// A replica's rows may be older than the asker allows.
    pub(crate) fn too_old(shard: ShardId, age: Duration, limit: Duration) -> Error {
        let (age, limit) = (age.as_secs_f64(), limit.as_secs_f64());
        let why = format!(
            "shard {shard} can only be read as it was {age:.1} s ago, older than max_lag={limit}s allows: ask again, or allow more"
        );
        Error::TooOld { shard, why }
    }

    /// What storage says to whoever reads rows of a shard.
    pub(crate) fn of_rows(shard: ShardId, e: storage::Error) -> Error {
        match e {
            storage::Error::Corrupt { .. } | storage::Error::Repairing { .. } => {
                Error::Damaged { shard, why: e.to_string(), is_repaired: e.kind() == ErrorKind::TryAgain }
            }
            other => other.into(),
        }
    }

    /// What the one who gets it can do about it.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::Sql { .. }
            | Error::TooLarge { .. }
            | Error::Refused { .. }
            | Error::ReadOnly { .. }
            | Error::NotYet { .. }
            | Error::NoDatabase { .. }
            | Error::NoQuery { .. }
            | Error::Deadline { .. }
            | Error::Killed { .. }
            | Error::Forbidden(_)
            | Error::Ended { .. }
            | Error::Wide { .. }
            | Error::OverMemory { .. } => ErrorKind::YourRequest,
            Error::TooMany { .. }
            | Error::TooManyOfToken { .. }
            | Error::Elsewhere { .. }
            | Error::TooOld { .. }
            | Error::Damaged { is_repaired: true, .. }
            | Error::Later { .. }
            | Error::Lost { .. }
            | Error::StaleSchema { .. }
            | Error::Abandoned
            | Error::ShuttingDown => ErrorKind::TryAgain,
            Error::Cluster(e) => e.kind(),
            Error::Storage(e) => e.kind(),
            Error::Damaged { is_repaired: false, .. } | Error::Engine { .. } => ErrorKind::Broken,
        }
    }

    /// Where in the text, if known.
    pub fn place(&self) -> Option<Place> {
        match self {
            Error::Sql { place, .. } => *place,
            _ => None,
        }
    }

    /// Whether it says that a database, table or column is not there.
    pub(crate) fn misses_a_name(&self) -> bool {
        match self {
            Error::NoDatabase { .. } => true,
            Error::Sql { message, .. } => message.contains("' not found") || message.contains("No field named"),
            _ => false,
        }
    }

    /// An error about the text as a whole.
    pub(crate) fn sql(message: impl Into<String>) -> Error {
        Error::Sql { message: message.into(), place: None }
    }

    /// An error about what begins there.
    pub(crate) fn sql_at(message: impl Into<String>, at: Location) -> Error {
        Error::Sql { message: message.into(), place: Some(Place { line: at.line, column: at.column }) }
    }

    /// This error with its place, if it is that the text ends too early: the parser does not say where that is.
    pub(crate) fn in_text(self, sql: &str) -> Error {
        match self {
            Error::Sql { message, place: None } if message.ends_with("found: EOF") => {
                let sql = sql.trim_end();
                let last_line = sql.rsplit('\n').next().unwrap_or_default();
                let place = Place { line: 1 + sql.matches('\n').count() as u64, column: 1 + last_line.chars().count() as u64 };
                Error::Sql { message, place: Some(place) }
            }
            other => other,
        }
    }

    /// This error with the way out that the statement's `tokens` show, or the `catalog` as its asker sees it.
    pub(crate) fn with_way_out(self, tokens: &[TokenWithSpan], catalog: &Catalog) -> Error {
        let Error::Sql { message, place } = self else { return self };
        let with_hint = || habits::hint(&message, tokens).map(|hint| format!("{message} ({hint})"));
        Error::Sql { message: names::no_table(&message, catalog).or_else(with_hint).unwrap_or(message), place }
    }

    /// Carries this error through DataFusion; [`From`] finds it again.
    pub(crate) fn inside(self) -> DataFusionError {
        DataFusionError::External(Box::new(self))
    }
}
