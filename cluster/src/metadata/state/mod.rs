//! What the metadata group has decided so far, and how a command changes it. Pure: no IO, no clock.
//!
//! Numbers of databases and tables are never reused, also after a drop: a record in a shard's log names them.

mod schema;
mod shards;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use model::schema::MAX_COLUMNS_PER_TABLE;
use model::{Catalog, DatabaseId, NodeId, ShardId, TableId, Timestamp};
use serde::{Deserialize, Serialize};

use self::schema::bytes_of_all;
pub(crate) use self::schema::missing;
pub(crate) use self::shards::{Placement, Splitting};
use super::command::{Command, Decided};
use crate::moves::{MoveKind, MoveState, Moves};
use crate::nodes::{NodeInfo, NodeState};
use crate::placement;
use crate::shard_map::ShardMap;
use crate::tokens::{MAX_TOKENS, Token};

/// Numbers of databases and of tables that are left out where nobody knows which were given out last, and numbers of shards: people
/// type these, and a shard is split a few times a minute at most.
const SKIPPED: u32 = 1 << 20;
const SKIPPED_SHARDS: u32 = 100;

/// Everything decided, as of one entry of the group's log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct State {
    /// The cluster's number, once it is founded.
    pub(crate) cluster: Option<u128>,
    /// The shards, once it is founded.
    pub(crate) shards: Option<Arc<ShardMap>>,
    /// Databases, tables and columns.
    pub(crate) catalog: Arc<Catalog>,
    /// By database: the first instant that is kept.
    pub(crate) cutoffs: Arc<BTreeMap<DatabaseId, Timestamp>>,
    /// The time that they are taken from, as it was noted last (`clock.rs`).
    #[serde(default)]
    pub(crate) time: Option<Timestamp>,
    /// Access tokens by name; absent in states saved before there were any.
    #[serde(default)]
    pub(crate) tokens: Arc<BTreeMap<Arc<str>, Arc<Token>>>,
    /// The nodes, those that are gone included.
    #[serde(default)]
    pub(crate) nodes: Arc<BTreeMap<NodeId, NodeInfo>>,
    /// Where each shard's replicas should be.
    #[serde(default)]
    pub(crate) placements: Arc<BTreeMap<ShardId, Placement>>,
    /// Replicas that a shard should have, where there are so many storage nodes.
    #[serde(default)]
    pub(crate) replication: u32,
    /// Shards whose range is to become two, by the one that is split.
    #[serde(default)]
    pub(crate) splits: Arc<BTreeMap<ShardId, Splitting>>,
    /// What is and was on its way.
    #[serde(default)]
    pub(crate) moves: Arc<Moves>,
    /// The last drops, by the number that their asker drew, oldest first.
    #[serde(default)]
    drops: Arc<VecDeque<(u128, Vec<TableId>)>>,
    next_database: u32,
    next_table: u32,
    /// No new shard gets a smaller number.
    #[serde(default)]
    next_shard: u32,
    /// What the catalog's tables and columns take, by [`bytes_of_all`]: summed by [`taken_up`](State::taken_up), and with each change.
    #[serde(skip)]
    schema_bytes: usize,
}

impl Default for State {
    fn default() -> State {
        State {
            cluster: None,
            shards: None,
            catalog: Arc::new(Catalog { next_table: 1, ..Catalog::default() }),
            cutoffs: Arc::default(),
            time: None,
            tokens: Arc::default(),
            nodes: Arc::default(),
            placements: Arc::default(),
            replication: 1,
            splits: Arc::default(),
            moves: Arc::default(),
            drops: Arc::default(),
            next_database: 1,
            next_table: 1,
            next_shard: 0,
            schema_bytes: 0,
        }
    }
}

impl State {
    /// A state that was saved, or came from another node: perhaps by a program that did not note in the catalog what it has
    /// forgotten.
    pub(crate) fn taken_up(mut self) -> State {
        self.schema_bytes = self.catalog.databases.values().map(|database| bytes_of_all(database)).sum();
        if self.catalog.next_table < self.next_table {
            Arc::make_mut(&mut self.catalog).next_table = self.next_table;
            // It knew no other way of being gone.
            Arc::make_mut(&mut self.nodes).values_mut().filter(|n| n.state == NodeState::Gone).for_each(|n| n.given_up = true);
        }
        self
    }

    /// A node's name as people are told it. Another may have the name of one that was given up.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        match self.nodes.get(&node) {
            Some(node) if node.given_up => format!("{} (given up)", node.name),
            Some(node) => node.name.clone(),
            None => node.to_string(),
        }
    }

    /// The nodes that may have replicas: storage nodes, and those that were until a start and have yet to give away what they kept.
    pub(crate) fn keepers(&self) -> BTreeSet<NodeId> {
        let storage = self.nodes.values().filter(|node| node.roles.storage).map(|node| node.id);
        let placed = self.placements.values().flat_map(|placement| placement.replicas.iter().copied());
        let moving = self.moves.lines().iter().filter(|line| line.state != MoveState::Done).flat_map(|line| line.from.iter().copied());
        storage.chain(placed).chain(moving).collect()
    }

    /// Whether a node is gone for ever.
    pub(crate) fn has_given_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.given_up)
    }

    /// The nodes that give their shards away.
    pub(crate) fn draining(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.values().filter(|node| node.state == NodeState::Draining).map(|node| node.id)
    }

    /// Decides one command.
    pub(crate) fn apply(&mut self, command: &Command) -> Decided {
        match command {
            Command::Found { cluster, shards, replication, nodes } => {
                if self.cluster.is_none() {
                    self.cluster = Some(*cluster);
                    self.replication = *replication;
                    let storage: Vec<NodeId> = nodes.iter().filter(|n| n.roles.storage).map(|n| n.id).collect();
                    self.placements = Arc::new(placement::found(shards, &storage, *replication));
                    self.nodes = Arc::new(nodes.iter().map(|node| (node.id, node.clone())).collect());
                    self.shards = Some(Arc::new(shards.clone()));
                }
                Decided::Done
            }
            Command::Register(node) => self.register(node),
            Command::SetNodeState { node, beside: Some(beside), .. }
                if self.draining().any(|other| other != *node && !beside.contains(&other)) =>
            {
                Decided::Outdated
            }
            Command::SetNodeState { node, state, .. } => match Arc::make_mut(&mut self.nodes).get_mut(node) {
                Some(known) if known.given_up => Decided::Outdated,
                Some(known) => {
                    known.state = *state;
                    self.forget_gone();
                    Decided::Done
                }
                None => Decided::Outdated,
            },
            Command::GiveUp { node } => match Arc::make_mut(&mut self.nodes).get_mut(node) {
                Some(known) => {
                    (known.state, known.given_up) = (NodeState::Gone, true);
                    self.forget_gone();
                    Decided::Done
                }
                None => Decided::Outdated,
            },
            Command::Place { shard, were, replicas, asked } => self.place(*shard, were, replicas, *asked),
            Command::Placed { shard, replicas, at } => {
                if self.placements.get(shard).is_some_and(|placement| placement.replicas == *replicas) {
                    Arc::make_mut(&mut self.moves).end(MoveKind::Move, *shard, *at);
                }
                Decided::Done
            }
            Command::Split { shard, at, version, asked } => self.split(*shard, None, *at, *version, *asked),
            // Whoever asks has not heard yet that it is known.
            Command::SplitAgain { shard, child, .. } if self.splits.contains_key(shard) || self.has_shard(*child) => Decided::Done,
            Command::SplitAgain { shard, child, at, version, asked } => self.split(*shard, Some(*child), *at, *version, *asked),
            Command::SplitLive { shard, child, at } => self.split_live(*shard, *child, *at),
            Command::CreateDatabase { name, routing_tag, retention_ns } => self.create_database(name, routing_tag.as_ref(), *retention_ns),
            Command::AddColumns { database, tables, all_or_none } => self.add_columns(database, tables, *all_or_none),
            Command::DropDatabase { asked, .. } | Command::DropTable { asked, .. } if self.dropped(*asked).is_some() => {
                Decided::Dropped { tables: self.dropped(*asked).expect("just seen").to_vec() }
            }
            Command::DropDatabase { name, asked } => self.drop_database(name, *asked),
            Command::DropTable { database, table, asked } => self.drop_table(database, table, *asked),
            Command::SetRetention { database, retention_ns } => self.set_retention(database, *retention_ns),
            Command::Cutoff { database, cutoff } => {
                if !self.catalog.databases.values().any(|d| d.id == *database) {
                    return Decided::NoDatabase;
                }
                let now = Arc::make_mut(&mut self.cutoffs).entry(*database).or_insert(*cutoff);
                *now = (*now).max(*cutoff);
                Decided::Done
            }
            Command::Time { now } => {
                self.time = self.time.max(Some(*now));
                Decided::Done
            }
            Command::CreateToken { token } => match self.tokens.get(&token.name) {
                Some(existing) if **existing == *token => Decided::Done,
                Some(_) => Decided::TokenExists,
                None => self.put_token(token),
            },
            Command::ResetToken { token } => self.put_token(token),
            Command::RevokeToken { name } => self.revoke_token(name),
        }
    }

    /// What was decided after this is lost, and these nodes with it. Numbers that may have been given out are never given out again:
    /// entries and files of shards name them.
    pub(crate) fn go_on_without(&mut self, lost: &[NodeId]) {
        self.next_database += SKIPPED;
        self.next_table += SKIPPED;
        self.next_shard = self.free_shard() + SKIPPED_SHARDS;
        let next_table = self.next_table;
        let catalog = self.change();
        catalog.next_table = next_table;
        for database in catalog.databases.values_mut() {
            for table in Arc::make_mut(database).tables.values_mut() {
                Arc::make_mut(table).skip_numbers(MAX_COLUMNS_PER_TABLE);
            }
        }
        for &node in lost {
            self.apply(&Command::GiveUp { node });
        }
    }

    fn put_token(&mut self, token: &Token) -> Decided {
        if self.tokens.keys().filter(|name| **name != token.name).count() >= MAX_TOKENS {
            return Decided::TooManyTokens;
        }
        Arc::make_mut(&mut self.tokens).insert(token.name.clone(), Arc::new(token.clone()));
        Decided::Done
    }

    /// The last admin stays: with none but small ones nobody could make tokens any more.
    fn revoke_token(&mut self, name: &Arc<str>) -> Decided {
        let Some(token) = self.tokens.get(name) else { return Decided::Done };
        if token.is_admin_of_all() && !self.tokens.values().any(|other| other.name != *name && other.is_admin_of_all()) {
            return Decided::NoAdminLeft;
        }
        Arc::make_mut(&mut self.tokens).remove(name);
        Decided::Done
    }

    /// Takes a node in, or its new addresses. Another node with its name is gone: its disk was lost (docs/rules.md#13). One that
    /// was given up comes back with an old disk: it takes nobody's place.
    fn register(&mut self, node: &NodeInfo) -> Decided {
        if self.has_given_up(node.id) {
            return Decided::Outdated;
        }
        if self.placements.is_empty()
            && node.roles.storage
            && let Some(shards) = &self.shards
        {
            // A data directory from before nodes were registered: this node holds all there is.
            self.placements = Arc::new(placement::found(shards, &[node.id], 1));
        }
        let nodes = Arc::make_mut(&mut self.nodes);
        for other in nodes.values_mut().filter(|other| other.name == node.name && other.id != node.id) {
            (other.state, other.given_up) = (NodeState::Gone, true);
        }
        let state = match nodes.get(&node.id) {
            // One that is gone was only out of reach.
            Some(known) if known.state != NodeState::Gone => known.state,
            _ => NodeState::Active,
        };
        nodes.insert(node.id, NodeInfo { state, given_up: false, ..node.clone() });
        self.forget_gone();
        Decided::Done
    }

    /// Forgets nodes that are gone and never kept anything. Those with the role of storage stay: replicas may name them.
    fn forget_gone(&mut self) {
        Arc::make_mut(&mut self.nodes).retain(|_, node| node.roles.storage || node.state != NodeState::Gone);
    }
}

#[cfg(test)]
mod tests;
