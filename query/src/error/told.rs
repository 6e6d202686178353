//! An error on its way from one node of a query to another.
//!
//! DataFusion carries its errors between nodes as text, and what carries them may quote it. Ours keep their kind and their
//! nouns in it: a mark, then JSON in signs that nobody quotes.

use model::{ErrorKind, NodeId, ShardId};
use serde::{Deserialize, Serialize};

use super::Error;

/// Stands before the JSON.
const MARK: &str = "alluvium-told-";

/// What is kept of an error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Told {
    kind: Kind,
    message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    shard: Option<ShardId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    node: Option<NodeId>,
    /// Of an error over memory that fewer rows in a batch may help.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    row_bytes: Option<u64>,
    /// Where as many queries are under way as may: how many. Older programs take it for another reason to try again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    most_queries: Option<usize>,
    /// Of a query that somebody killed: its number. Older programs take it for one that has ended for another reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    killed: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    YourRequest,
    NoDatabase,
    OverMemory,
    TryAgain,
    Broken,
    /// The shard is not read where it was thought to be.
    Elsewhere,
    /// The shard has another range than the question was planned with.
    RangeChanged,
    /// The question was planned with an older schema than the rows have.
    StaleSchema,
    /// A replica's rows are older than the asker allows.
    TooOld,
    /// A node went away.
    Lost,
    Ended,
}

impl Told {
    /// What there is to tell.
    pub(crate) fn of(e: &Error) -> Told {
        let (kind, shard) = match e {
            Error::NoDatabase { .. } => (Kind::NoDatabase, None),
            Error::OverMemory { .. } | Error::Wide { .. } => (Kind::OverMemory, None),
            Error::Deadline { .. } | Error::Killed { .. } => (Kind::Ended, None),
            Error::Elsewhere { shard, .. } => (Kind::Elsewhere, Some(*shard)),
            Error::Cluster(cluster::Error::NotHere { shard, .. } | cluster::Error::NoLeader { shard }) => (Kind::Elsewhere, Some(*shard)),
            Error::Cluster(cluster::Error::RangeChanged { shard }) => (Kind::RangeChanged, Some(*shard)),
            Error::TooOld { shard, .. } => (Kind::TooOld, Some(*shard)),
            // Older programs take it for any other reason of its kind.
            Error::Damaged { shard, is_repaired: true, .. } => (Kind::TryAgain, Some(*shard)),
            Error::Damaged { shard, is_repaired: false, .. } => (Kind::Broken, Some(*shard)),
            Error::StaleSchema { .. } | Error::Storage(storage::Error::StaleSchema { .. }) => (Kind::StaleSchema, None),
            // To whoever asked, a node that stops is one that went away. So is one that took the asker to have left.
            Error::Lost { .. } | Error::Abandoned | Error::ShuttingDown => (Kind::Lost, None),
            other => match other.kind() {
                ErrorKind::YourRequest => (Kind::YourRequest, None),
                ErrorKind::TryAgain => (Kind::TryAgain, None),
                ErrorKind::Broken => (Kind::Broken, None),
            },
        };
        let message = match e {
            Error::NoDatabase { name } => name.clone(),
            Error::OverMemory { message } | Error::Engine { message } | Error::Damaged { why: message, .. } => message.clone(),
            other => other.to_string(),
        };
        let node = if let Error::Lost { node, .. } = e { *node } else { None };
        let row_bytes = if let Error::Wide { row_bytes } = e { Some(*row_bytes) } else { None };
        let most_queries = if let Error::TooMany { limit } = e { Some(*limit) } else { None };
        let killed = if let Error::Killed { id } = e { Some(*id) } else { None };
        Told { kind, message, shard, node, row_bytes, most_queries, killed }
    }

    /// The error on this side.
    pub(crate) fn error(self) -> Error {
        let message = self.message;
        match self.kind {
            Kind::YourRequest => Error::sql(message),
            Kind::NoDatabase => Error::NoDatabase { name: message },
            Kind::OverMemory => match self.row_bytes {
                Some(row_bytes) => Error::Wide { row_bytes },
                None => Error::OverMemory { message },
            },
            Kind::TryAgain => match (self.shard, self.most_queries) {
                (Some(shard), _) => Error::Damaged { shard, why: message, is_repaired: true },
                (None, Some(limit)) => Error::TooMany { limit },
                (None, None) => Error::Later { why: message },
            },
            Kind::Broken => match self.shard {
                Some(shard) => Error::Damaged { shard, why: message, is_repaired: false },
                None => Error::Engine { message },
            },
            Kind::Elsewhere => Error::Elsewhere { shard: self.shard.unwrap_or(ShardId(0)), why: message },
            Kind::TooOld => Error::TooOld { shard: self.shard.unwrap_or(ShardId(0)), why: message },
            Kind::RangeChanged => cluster::Error::RangeChanged { shard: self.shard.unwrap_or(ShardId(0)) }.into(),
            Kind::StaleSchema => Error::StaleSchema { message },
            Kind::Lost => Error::Lost { node: self.node, why: message },
            Kind::Ended => match self.killed {
                Some(id) => Error::Killed { id },
                None => Error::Ended { why: message },
            },
        }
    }

    /// As text that [`find`](Told::find) finds in whatever is put around it.
    pub(crate) fn text(&self) -> String {
        let json = serde_json::to_vec(self).expect("writing to memory");
        format!("{MARK}{}", form_urlencoded::byte_serialize(&json).collect::<String>())
    }

    /// What is told somewhere in a text.
    pub(crate) fn find(text: &str) -> Option<Told> {
        let (_, rest) = text.split_once(MARK)?;
        let quoted = |c: char| !(c.is_ascii_alphanumeric() || matches!(c, '%' | '+' | '*' | '-' | '.' | '_'));
        let (json, _) = form_urlencoded::parse(rest.split(quoted).next()?.as_bytes()).next()?;
        serde_json::from_str(&json).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_error_survives_as_text() {
        for e in [
            Error::NoDatabase { name: "x \"y\"".to_owned() },
            Error::Elsewhere { shard: ShardId(7), why: "led by another".to_owned() },
            Error::too_old(ShardId(7), Duration::from_secs(75), Duration::from_secs(10)),
            Error::StaleSchema { message: "old".to_owned() },
            cluster::Error::RangeChanged { shard: ShardId(4) }.into(),
            Error::Lost { node: Some(NodeId(3)), why: "node s1 was lost".to_owned() },
            Error::sql("no such column"),
            Error::Wide { row_bytes: 160_000 },
            Error::Later { why: "full".to_owned() },
            Error::TooMany { limit: 256 },
            Error::Damaged { shard: ShardId(7), why: "a file is damaged".to_owned(), is_repaired: true },
            Error::Damaged { shard: ShardId(7), why: "a file is damaged".to_owned(), is_repaired: false },
            Error::Killed { id: 7 },
        ] {
            let told = Told::of(&e);
            let text = format!("status {:?}", format!("Execution error: {}, backtrace {{", told.text()));
            assert_eq!(Told::find(&text).as_ref(), Some(&told));
            assert_eq!(Told::of(&told.clone().error()), told, "{e:?}");
        }
        assert_eq!(Told::find("nothing here"), None);
    }
}
