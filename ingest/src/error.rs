//! Why a request was not carried out.
//!
//! Lines that are refused one by one are no error: they are part of [`Written`](crate::write::Written).

use model::schema::SchemaError;
use model::{ErrorKind, ShardId};
use thiserror::Error;

/// An error of this crate; [`kind`](Error::kind) tells what can be done about it.
#[derive(Debug, Error)]
pub enum Error {
    /// A parameter with a value that it cannot have.
    #[error("parameter '{name}' cannot be '{value}': {allowed}")]
    BadParameter {
        /// The parameter.
        name: &'static str,
        /// Its value, cut to 64 bytes.
        value: String,
        /// What it may be.
        allowed: &'static str,
    },
    /// A database name that may not be used.
    #[error(transparent)]
    BadDatabase(SchemaError),
    /// A body without a byte, where the interface wants points.
    #[error("the body is empty: writing requires points")]
    EmptyBody,
    /// A body beyond the limit.
    #[error("the body is larger than {limit} bytes {when} (setting max_body_bytes): send fewer lines at a time")]
    TooLarge {
        /// The limit.
        limit: u64,
        /// `as sent` or `when inflated`.
        when: &'static str,
    },
    /// A body beyond the limit of those that bring no points.
    #[error("the body is larger than {limit} bytes: only writes may be larger (limit max_small_body_bytes, fixed)")]
    TooLargeToAsk {
        /// The limit.
        limit: u64,
    },
    /// A request of HTTP/1.0 that does not say how long its body is.
    #[error("the request does not say how long its body is: send a Content-Length, or HTTP/1.1")]
    NoLength,
    /// A retention policy that is no database yet, where writes make none. Not in the words of a missing database: Telegraf would make that
    /// again and again.
    #[error("retention policy not found: \"{policy}\": create the database \"{database}/{policy}\" for it")]
    NoPolicy {
        /// The database that is there.
        database: String,
        /// The policy.
        policy: String,
    },
    /// A body with a key whose lines were refused in part the first time, and would not be now: the first answer stands.
    #[error(
        "a request with this Idempotency-Key was answered before, when lines of it were refused that could be stored now: send the same \
         body with another key"
    )]
    AnsweredBefore,
    /// Points without a time, where this node's time is one whose rows are dropped already: it cannot be right.
    #[error("this node's clock is behind, and points without a time would be too old to keep: send the same body again later")]
    ClockBehind,
    /// A body of few values for many rows and columns: in columns, the absent ones take room too.
    #[error("the body spreads few values over too many rows and columns: send fewer lines at a time")]
    TooSparse,
    /// A compression that is not known.
    #[error("content encoding '{encoding}' is not supported: send gzip or no encoding")]
    Encoding {
        /// What the request says.
        encoding: String,
    },
    /// A text in letters that lines are not written in.
    #[error("a body in the charset '{charset}' is not read: send line protocol as utf-8")]
    Charset {
        /// What the request says.
        charset: String,
    },
    /// A body that is something else.
    #[error("{what} is not line protocol: send lines like table,tag=value field=1.5 1700000000000000000")]
    NotLineProtocol {
        /// What it is.
        what: String,
    },
    /// A body that does not inflate, or is not what it must be.
    #[error("could not read the body: {why}")]
    BadBody {
        /// Why.
        why: String,
    },
    /// A body that arrives too slowly.
    #[error("the body arrived too slowly: send the same body again, or fewer lines at a time")]
    SlowBody,
    /// A body that ended before its end.
    #[error("the body broke off ({why}): send the same body again")]
    BrokenOff {
        /// What was seen of it.
        why: String,
    },
    /// Too many bytes are in flight already.
    #[error("the server is overloaded: {limit} bytes are in flight already (setting max_in_flight_bytes); send the same body again later")]
    Overloaded {
        /// The bound.
        limit: u64,
    },
    /// So much waits for a leader already that more would keep the writes of other shards out.
    #[error("shard {shard} has no leader, and half of max_in_flight_bytes is taken: send the same body again later")]
    Stalled {
        /// The shard.
        shard: ShardId,
    },
    /// The node takes no more writes.
    #[error("the node is shutting down: send the same request again to another node or later")]
    ShuttingDown,
    /// A node that only keeps shards has lost its replica of one: not ready, so that nobody stops another one meanwhile.
    #[error(
        "the replica of shard {shard} on this node has stopped, and the others may need it if another node stops: {why}; 'alluvium cluster \
         status' names the way out"
    )]
    LacksReplica {
        /// The shard.
        shard: ShardId,
        /// Why it has stopped.
        why: String,
    },
    /// Shards' ranges changed again and again while one request was under way.
    #[error("shard {shard} is moving: send the same body again")]
    Moving {
        /// One of the shards.
        shard: ShardId,
    },
    /// Others kept adding to the same tables while this request asked for its columns.
    #[error("the schema of database '{database}' is changing: send the same body again")]
    SchemaMoving {
        /// The database.
        database: String,
    },
    /// The sender's token does not allow it.
    #[error(transparent)]
    Forbidden(#[from] cluster::Forbidden),
    /// What agreement or storage said.
    #[error(transparent)]
    Cluster(#[from] cluster::Error),
}

impl Error {
    /// A parameter that cannot have this value.
    pub(crate) fn bad_parameter(name: &'static str, value: &str, allowed: &'static str) -> Error {
        Error::BadParameter { name, value: cut(value), allowed }
    }

    /// What the one who gets it can do about it.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::BadParameter { .. }
            | Error::BadDatabase(_)
            | Error::EmptyBody
            | Error::TooLarge { .. }
            | Error::TooLargeToAsk { .. }
            | Error::NoLength
            | Error::NoPolicy { .. }
            | Error::AnsweredBefore
            | Error::TooSparse
            | Error::Encoding { .. }
            | Error::Charset { .. }
            | Error::NotLineProtocol { .. }
            | Error::BadBody { .. }
            | Error::Forbidden(_) => ErrorKind::YourRequest,
            // Clients throw away what a 4xx refuses, and nothing is wrong with these points.
            Error::SlowBody
            | Error::BrokenOff { .. }
            | Error::Overloaded { .. }
            | Error::Stalled { .. }
            | Error::ShuttingDown
            | Error::LacksReplica { .. }
            | Error::ClockBehind
            | Error::Moving { .. }
            | Error::SchemaMoving { .. } => ErrorKind::TryAgain,
            Error::Cluster(error) => error.kind(),
        }
    }

    /// Whether there is no room for the points now, wherever that is.
    pub(crate) fn is_overload(&self) -> bool {
        use cluster::Error::{Busy, DiskFull, Overloaded};
        matches!(self, Error::Overloaded { .. } | Error::Stalled { .. } | Error::Cluster(Overloaded { .. } | Busy { .. } | DiskFull(_)))
    }
}

/// The first 64 bytes of a text that came from outside, for a message.
pub(crate) fn cut(text: &str) -> String {
    text[..text.floor_char_boundary(64)].to_owned()
}
