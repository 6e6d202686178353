//! Newtypes for identifiers and counters, so that they cannot be confused.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id! {
    /// Id of a node (one process), assigned to its name by the metadata group.
    NodeId(u64)
}
id! {
    /// Id of a shard: one range of routing hashes and one Raft group. The metadata group has no
    /// `ShardId`.
    ShardId(u32)
}
id! {
    /// Id of a replica (a random UUID as an integer). A replica that starts on an empty disk gets a
    /// new id.
    ReplicaId(u128)
}
id! {
    /// A Raft term: a period with at most one leader.
    Term(u64)
}
id! {
    /// Position of a record in a log. The first record has index 0.
    LogIndex(u64)
}
id! {
    /// Version of the shard map, or of one shard's hash range.
    Epoch(u64)
}
id! {
    /// Id of a database. Never reused.
    DatabaseId(u32)
}
id! {
    /// Id of a table, unique across all databases. Never reused.
    TableId(u32)
}
id! {
    /// Id of a column within its table. Never reused. 0 is reserved for the routing tag, even if no
    /// point has used it yet.
    ColumnId(u16)
}

impl LogIndex {
    /// Returns the following index.
    pub fn next(self) -> LogIndex {
        LogIndex(self.0 + 1)
    }
}
