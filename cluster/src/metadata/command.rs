//! What the metadata group is asked to decide, and its bytes.
//!
//! ```text
//! entry = | format u8 = 1 | JSON array of commands |
//! ```

use std::sync::Arc;

use bytes::Bytes;
use model::schema::{NewColumn, SchemaError};
use model::{DatabaseId, DecodeError, Epoch, NodeId, ShardId, TableId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::nodes::{NodeInfo, NodeState};
use crate::shard_map::ShardMap;
use crate::tokens::Token;
use crate::{Error, Result};

const FORMAT: u8 = 1;
/// Bytes of names in one entry, about: with quotes, types and brackets it stays below a shard's entry.
pub(super) const ENTRY_NAME_BYTES: usize = 128 << 10;
/// Bytes that a command or column adds beside its names, about.
pub(super) const OVERHEAD_BYTES: usize = 64;

/// One thing to decide.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    /// The cluster comes into being with these shards; the first one decides.
    Found {
        /// Its number.
        cluster: u128,
        /// Its shards.
        shards: ShardMap,
        /// Replicas that a shard should have, where there are so many storage nodes.
        #[serde(default = "alone")]
        replication: u32,
        /// The nodes that found it.
        #[serde(default)]
        nodes: Vec<NodeInfo>,
    },
    /// A node has started: it is new, or has other addresses now.
    Register(NodeInfo),
    /// Whether shards may be placed on a node.
    SetNodeState {
        node: NodeId,
        state: NodeState,
        /// Only if no other nodes drain than these, of which the asker knew.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        beside: Option<Vec<NodeId>>,
    },
    /// A node is gone for ever, an operator says.
    GiveUp { node: NodeId },
    /// Where a shard's replicas should be, if they should still be where the asker thought.
    Place {
        shard: ShardId,
        were: Vec<NodeId>,
        replicas: Vec<NodeId>,
        /// By the asker's clock; `None`: an older program asked.
        #[serde(default)]
        asked: Option<Timestamp>,
    },
    /// A shard's replicas are where they should be, if they should still be there.
    Placed { shard: ShardId, replicas: Vec<NodeId>, at: Timestamp },
    /// A shard's range is to become two, if it still has the version that the asker knew.
    Split { shard: ShardId, at: u64, version: Epoch, asked: Timestamp },
    /// A split that this group has forgotten with lost members has taken place in the shard, and has made this one.
    SplitAgain { shard: ShardId, child: ShardId, at: u64, version: Epoch, asked: Timestamp },
    /// The shard that was split off is kept by a majority of its replicas: it has its place in the map.
    SplitLive { shard: ShardId, child: ShardId, at: Timestamp },
    /// A database; one that exists alike is fine.
    CreateDatabase {
        name: Arc<str>,
        /// `None`: the default one, or whatever an existing database has.
        routing_tag: Option<Arc<str>>,
        /// `None`: for ever, or whatever an existing database has.
        retention_ns: Option<i64>,
    },
    /// Tables and columns; those there already alike are fine.
    AddColumns {
        database: Arc<str>,
        tables: Vec<(Arc<str>, Vec<NewColumn>)>,
        /// A table gets none of them where one conflicts. `false`: an older program asked, and what it was given must stay as it is.
        #[serde(default)]
        all_or_none: bool,
    },
    /// Forgets a database.
    DropDatabase {
        name: Arc<str>,
        /// Drawn by whoever asks: the same again, the answer having been lost, gets the same answer.
        #[serde(default)]
        asked: u128,
    },
    /// Forgets a table.
    DropTable {
        database: Arc<str>,
        table: Arc<str>,
        /// As of [`DropDatabase`](Command::DropDatabase).
        #[serde(default)]
        asked: u128,
    },
    /// Sets how long rows are kept.
    SetRetention { database: Arc<str>, retention_ns: Option<i64> },
    /// Rows older than this are refused and hidden; never moves back.
    Cutoff { database: DatabaseId, cutoff: Timestamp },
    /// The time that cutoffs are taken from has come so far: what a node goes on from when it starts again.
    Time { now: Timestamp },
    /// An access token; the same one again is fine.
    CreateToken { token: Token },
    /// An access token instead of whatever has its name.
    ResetToken { token: Token },
    /// Forgets an access token; one that is unknown is fine.
    RevokeToken { name: Arc<str> },
}

/// What became of a command; the same on every member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Decided {
    /// It is so, now or already.
    Done,
    /// What could be added is there; these could not.
    Added { refused: Vec<SchemaError> },
    /// The shard that is to be split off has this number.
    SplitOff { child: ShardId },
    /// These tables are forgotten; their rows go with a drop entry in every shard.
    Dropped { tables: Vec<TableId> },
    /// A name that may not be used, or too many.
    Schema(SchemaError),
    /// The database is unknown.
    NoDatabase,
    /// The table is unknown.
    NoTable,
    /// The database exists with another routing tag or retention.
    DatabaseExists { routing_tag: Arc<str> },
    /// Another token has this name.
    TokenExists,
    /// There is no room for another token.
    TooManyTokens,
    /// Without an admin of all databases nobody could make or revoke tokens any more.
    NoAdminLeft,
    /// What was asked for rests on a state that is no more, or names what is not there.
    Outdated,
}

impl Decided {
    /// The error that it means, if it means one; `name` is that of the database or token that was decided on.
    pub(crate) fn expect_done(self, name: &str, table: Option<&str>) -> Result<()> {
        match self {
            Decided::Done | Decided::Added { .. } | Decided::Dropped { .. } | Decided::SplitOff { .. } => Ok(()),
            Decided::Schema(error) => Err(Error::Schema(error)),
            Decided::NoDatabase => Err(Error::NoDatabase { name: name.to_owned() }),
            Decided::TokenExists => Err(Error::TokenExists { name: name.to_owned() }),
            Decided::TooManyTokens => Err(Error::TooManyTokens),
            Decided::NoAdminLeft => Err(Error::NoAdminLeft),
            Decided::NoTable => Err(Error::NoTable { name: table.unwrap_or_default().to_owned() }),
            Decided::DatabaseExists { routing_tag } => {
                Err(Error::DatabaseExists { name: name.to_owned(), routing_tag: routing_tag.to_string() })
            }
            Decided::Outdated => Err(Error::Outdated { what: name.to_owned() }),
        }
    }
}

/// A cluster from before it could have peers: each shard once.
fn alone() -> u32 {
    1
}

impl Command {
    /// The bytes of commands in order.
    pub(crate) fn encode(commands: &[Command]) -> Bytes {
        let mut bytes = vec![FORMAT];
        serde_json::to_writer(&mut bytes, commands).expect("writing to memory");
        bytes.into()
    }

    /// Reads commands back.
    pub(crate) fn decode(bytes: &[u8]) -> std::result::Result<Vec<Command>, DecodeError> {
        match bytes {
            [FORMAT, json @ ..] => serde_json::from_slice(json).map_err(|e| DecodeError { what: "metadata command", at: 1 + e.column() }),
            _ => Err(DecodeError { what: "format of metadata commands (start a newer alluvium)", at: 0 }),
        }
    }
}

/// Its bytes in an entry, about.
pub(super) fn bytes_of(command: &Command) -> usize {
    OVERHEAD_BYTES
        + match command {
            Command::AddColumns { tables, .. } => tables
                .iter()
                .map(|(name, columns)| name.len() + OVERHEAD_BYTES + columns.iter().map(|c| c.name.len() + OVERHEAD_BYTES).sum::<usize>())
                .sum(),
            _ => 0,
        }
}

/// Cuts a long list of columns into lists that fit an entry.
pub(super) fn cut(tables: Vec<(Arc<str>, Vec<NewColumn>)>) -> Vec<Vec<(Arc<str>, Vec<NewColumn>)>> {
    let mut lists: Vec<Vec<(Arc<str>, Vec<NewColumn>)>> = Vec::new();
    let mut room = 0;
    for (name, columns) in tables {
        let mut fresh = true;
        for column in columns {
            let bytes = column.name.len() + OVERHEAD_BYTES;
            if room < bytes + name.len() + OVERHEAD_BYTES {
                lists.push(Vec::new());
                room = ENTRY_NAME_BYTES - OVERHEAD_BYTES;
                fresh = true;
            }
            let list = lists.last_mut().expect("there is room in it");
            if std::mem::take(&mut fresh) {
                list.push((name.clone(), Vec::new()));
                room -= name.len() + OVERHEAD_BYTES;
            }
            room -= bytes;
            list.last_mut().expect("just pushed").1.push(column);
        }
    }
    lists
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_are_cut_to_fit_and_nothing_is_lost() {
        let column = |i: usize| NewColumn { name: format!("{i:0200}").into(), field: None };
        let tables: Vec<(Arc<str>, Vec<NewColumn>)> = (0..40).map(|t| (format!("t{t}").into(), (0..t * 3).map(column).collect())).collect();
        let lists = cut(tables.clone());
        assert!(lists.len() > 1);
        for list in &lists {
            let command = Command::AddColumns { database: "d".into(), tables: list.clone(), all_or_none: true };
            assert!(bytes_of(&command) <= ENTRY_NAME_BYTES);
        }
        let flat = |tables: &[(Arc<str>, Vec<NewColumn>)]| -> Vec<(Arc<str>, Arc<str>)> {
            tables.iter().flat_map(|(t, cs)| cs.iter().map(|c| (t.clone(), c.name.clone()))).collect()
        };
        assert_eq!(flat(&lists.concat()), flat(&tables));
    }
}
