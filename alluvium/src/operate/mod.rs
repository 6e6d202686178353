//! What an operator asks of a running cluster, at any of its nodes: how is it, and change this.
//!
//! [`Status`] is what `GET /cluster/v1/status` answers and `alluvium cluster status` reads. What is changed is decided
//! here, by pure functions of the status, and done by `cluster`.

pub mod http;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A cluster as one of its nodes sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Its number, in hexadecimal.
    pub cluster: String,
    /// Its nodes, by name.
    pub nodes: Vec<NodeStatus>,
    /// Its shards.
    pub shards: Vec<ShardStatus>,
    /// The nodes that vote in the metadata group, where its leader has told.
    #[serde(default)]
    pub metadata_voters: Option<Vec<String>>,
    /// Why nothing new can be decided, if nothing can: no table, column, database, token or move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undecided: Option<String>,
}

/// One node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Its name.
    pub name: String,
    /// Its number.
    pub id: String,
    /// `ingest,storage,query` or less.
    pub roles: String,
    /// Where it speaks HTTP.
    pub http: String,
    /// Where it speaks to other nodes.
    pub rpc: String,
    /// `active`, `draining` or `gone`.
    pub state: String,
    /// Whether it answers.
    pub answers: bool,
    /// How often it was started.
    pub incarnation: u64,
    /// Its program's version.
    pub version: String,
}

/// One shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardStatus {
    /// Its number.
    pub shard: u32,
    /// The node that leads it; nobody where that node does not answer.
    pub leader: Option<String>,
    /// The node that led it when it was last heard of, if that does not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_leader: Option<String>,
    /// The nodes that hold it now.
    pub replicas: Vec<String>,
    /// The nodes that should hold it; where they differ, it is on its way.
    pub placed: Vec<String>,
    /// The current term.
    pub term: u64,
    /// The last entry applied.
    pub applied: Option<u64>,
    /// Rows in memory.
    pub rows_in_memory: u64,
    /// Bytes of its log.
    pub wal_bytes: u64,
    /// Why it has stopped, if it has; in a cluster: which of its replicas have, each with its node.
    pub stopped: Option<String>,
    /// The nodes whose replicas have no room for writes just now, each with why.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stalled: BTreeMap<String, String>,
}

impl ShardStatus {
    /// Which replicas have no room for writes and why, in words.
    pub fn stalls(&self) -> Option<String> {
        let each: Vec<String> = self.stalled.iter().map(|(node, why)| format!("{node}: {why}")).collect();
        (!each.is_empty()).then(|| each.join("; "))
    }
}

impl NodeStatus {
    /// Whether it has the role of storage. One that had it until its last start may still hold shards.
    pub fn is_storage(&self) -> bool {
        self.roles.split(',').any(|role| role == "storage")
    }
}

impl Status {
    /// A leader that does not answer leads nothing: the others have heard of no new one yet, or cannot elect one.
    pub fn unseat_silent_leaders(&mut self) {
        for shard in &mut self.shards {
            let nodes = &self.nodes;
            shard.silent_leader = shard.leader.take_if(|leader| !nodes.iter().any(|n| n.name == *leader && n.answers));
        }
    }

    /// Why a shard can not be written and read, if it cannot.
    pub fn trouble(&self, shard: &ShardStatus) -> Option<String> {
        let trouble = self.lacks(shard)?;
        Some(match &shard.stopped {
            Some(why) => format!("{trouble}; stopped: {why}"),
            None => trouble,
        })
    }

    /// What a shard lacks that is to be written and read.
    fn lacks(&self, shard: &ShardStatus) -> Option<String> {
        let answers = |name: &&String| self.nodes.iter().any(|n| n.name == **name && n.answers);
        let mut silent: Vec<&str> = shard.replicas.iter().filter(|name| !answers(name)).map(String::as_str).collect();
        silent.sort_unstable();
        let replicas = shard.replicas.len();
        if replicas > 0 && (replicas - silent.len()) * 2 <= replicas {
            let answer = if silent.len() == 1 { "does not answer" } else { "do not answer" };
            return Some(format!("has no majority: of {replicas} replicas {} {answer}", silent.join(" ")));
        }
        let with_room = shard.replicas.iter().filter(answers).filter(|name| !shard.stalled.contains_key(*name)).count();
        if let Some(stalls) = shard.stalls().filter(|_| with_room * 2 <= replicas) {
            return Some(format!("has no majority with room for writes: {stalls}"));
        }
        match (&shard.leader, &shard.silent_leader) {
            (None, Some(leader)) => Some(format!("has no leader: {leader} does not answer")),
            (None, None) => Some("has no leader".to_owned()),
            (Some(_), _) => None,
        }
    }

    fn node(&self, name: &str) -> Result<&NodeStatus, String> {
        self.nodes.iter().find(|n| n.name == name && n.state != "gone").ok_or_else(|| format!("there is no node '{name}'"))
    }

    fn storage_node(&self, name: &str) -> Result<&NodeStatus, String> {
        let node = self.node(name)?;
        match node.is_storage() {
            true => Ok(node),
            false => Err(format!("node '{name}' keeps no shards: its roles are {}", node.roles)),
        }
    }

    /// Whether a node leads a shard and is to keep it, so that a move to it changes nothing that anyone sees.
    pub fn leads_for_good(&self, node: &str, shard: u32) -> bool {
        let is_it = |name: &String| name == node;
        self.shards.iter().any(|s| s.shard == shard && s.leader.as_ref().is_some_and(is_it) && s.placed.iter().any(is_it))
    }

    /// Where a shard's replicas should be once it has moved to `to`: a node that holds it leads it from then on, another
    /// one takes the place of `from`, or of the leader.
    pub fn moved(&self, shard: u32, to: &str, from: Option<&str>) -> Result<Vec<String>, String> {
        let shard = self.shards.iter().find(|s| s.shard == shard).ok_or_else(|| format!("there is no shard {shard}"))?;
        let target = self.storage_node(to)?;
        if target.state != "active" {
            return Err(format!("node '{to}' is {}: nothing is moved to it", target.state));
        }
        if !target.answers {
            return Err(format!("node '{to}' does not answer: nothing is moved to it"));
        }
        let mut placed = shard.placed.clone();
        if let Some(at) = placed.iter().position(|name| name == to) {
            if let Some(from) = from.filter(|from| *from != to) {
                return Err(format!("shard {} is on '{to}' already: it cannot come there from '{from}' too", shard.shard));
            }
            placed[..=at].rotate_right(1);
            return Ok(placed);
        }
        // Whoever leads while the shard is on its way may have no place any more.
        let leader = shard.leader.as_ref().filter(|leader| placed.contains(leader));
        let leaves = from.or(leader.or(placed.first()).map(String::as_str)).unwrap_or_default();
        let at = placed.iter().position(|name| name == leaves).ok_or_else(|| match shard.replicas.iter().any(|name| name == leaves) {
            true => format!("shard {} is leaving '{leaves}' already: it moves to {}", shard.shard, placed.join(" ")),
            false => format!("shard {} is not on '{leaves}': it is on {}", shard.shard, placed.join(" ")),
        })?;
        placed[at] = to.to_owned();
        Ok(placed)
    }

    /// Whether a node may give away all that it holds: each shard must find as many other nodes as it has replicas. Those of a
    /// node that has lost the role of storage leave it already, for fewer nodes if need be: one is enough.
    pub fn may_drain(&self, name: &str) -> Result<(), String> {
        let node = if self.held_by(name).next().is_some() { self.node(name)? } else { self.storage_node(name)? };
        let others = self.nodes.iter().filter(|n| n.name != node.name && n.state == "active" && n.answers && n.is_storage()).count();
        let most = self.shards.iter().filter(|s| s.placed.contains(&node.name)).map(|s| s.placed.len()).max().unwrap_or(0);
        let enough = if node.is_storage() { most } else { most.min(1) };
        match others >= enough {
            true => Ok(()),
            false => {
                Err(format!("draining '{name}' would leave {others} storage nodes for shards of {most} replicas: start another node first"))
            }
        }
    }

    /// Whether nobody would miss a node: it holds no shard, and is known not to vote in the metadata group.
    pub fn does_without(&self, name: &str) -> bool {
        self.held_by(name).next().is_none() && self.metadata_voters.as_ref().is_some_and(|voters| voters.iter().all(|voter| voter != name))
    }

    /// Shards that a node still holds, leads or should hold.
    pub fn held_by<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a ShardStatus> {
        self.shards.iter().filter(move |s| s.replicas.iter().chain(&s.placed).chain(&s.leader).any(|n| n == name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, roles: &str, state: &str) -> NodeStatus {
        let (name, roles, state) = (name.to_owned(), roles.to_owned(), state.to_owned());
        let address = String::new();
        NodeStatus {
            id: name.clone(),
            name,
            roles,
            http: address.clone(),
            rpc: address.clone(),
            state,
            answers: true,
            incarnation: 1,
            version: address,
        }
    }

    fn status(placed: &[&str]) -> Status {
        let names: Vec<String> = placed.iter().map(|n| (*n).to_owned()).collect();
        let shard = ShardStatus {
            shard: 7,
            leader: Some(names[0].clone()),
            silent_leader: None,
            replicas: names.clone(),
            placed: names,
            term: 1,
            applied: None,
            rows_in_memory: 0,
            wal_bytes: 0,
            stopped: None,
            stalled: BTreeMap::new(),
        };
        let nodes = ["a", "b", "c", "d"].map(|n| node(n, "storage", "active")).to_vec();
        Status { cluster: String::new(), nodes, shards: vec![shard], metadata_voters: Some(vec!["a".to_owned()]), undecided: None }
    }

    #[test]
    fn a_node_that_does_not_answer_leads_nothing_and_half_of_the_replicas_are_no_majority() {
        let mut status = status(&["a", "b", "c"]);
        let told = |status: &mut Status, silent: &[&str]| {
            status.nodes.iter_mut().for_each(|n| n.answers = !silent.contains(&n.name.as_str()));
            status.shards[0].leader = Some("a".to_owned());
            status.unseat_silent_leaders();
            (status.shards[0].leader.clone(), status.trouble(&status.shards[0]).unwrap_or_default())
        };
        let a = || Some("a".to_owned());
        assert_eq!(told(&mut status, &[]), (a(), String::new()));
        assert_eq!(told(&mut status, &["c", "d"]), (a(), String::new()));
        assert_eq!(told(&mut status, &["a"]), (None, "has no leader: a does not answer".to_owned()));
        assert_eq!(told(&mut status, &["b", "c"]), (a(), "has no majority: of 3 replicas b c do not answer".to_owned()));
        assert_eq!(told(&mut status, &["a", "b", "c"]).0, None);
        status.shards[0].replicas = vec!["a".to_owned(), "b".to_owned()];
        assert_eq!(told(&mut status, &["b"]), (a(), "has no majority: of 2 replicas b does not answer".to_owned()));
        status.shards[0].leader = None;
        status.shards[0].replicas.clear();
        status.shards[0].silent_leader = None;
        assert_eq!(status.trouble(&status.shards[0]).as_deref(), Some("has no leader"));
        status.shards[0].stopped = Some("b: damaged".to_owned());
        assert_eq!(status.trouble(&status.shards[0]).as_deref(), Some("has no leader; stopped: b: damaged"));
        status.shards[0].leader = a();
        assert_eq!(status.trouble(&status.shards[0]), None, "the others go on");
    }

    #[test]
    fn a_replica_without_room_is_no_part_of_a_majority() {
        let mut status = status(&["a", "b", "c"]);
        status.shards[0].stalled.insert("c".to_owned(), "full".to_owned());
        assert_eq!(status.trouble(&status.shards[0]), None, "the others go on");
        status.nodes[1].answers = false;
        assert_eq!(status.trouble(&status.shards[0]).as_deref(), Some("has no majority with room for writes: c: full"));
    }

    #[test]
    fn a_move_replaces_the_leader_or_whom_it_is_told_to_or_makes_a_leader() {
        let status = status(&["a", "b", "c"]);
        assert_eq!(status.moved(7, "d", None).unwrap(), ["d", "b", "c"]);
        assert_eq!(status.moved(7, "d", Some("c")).unwrap(), ["a", "b", "d"]);
        assert_eq!(status.moved(7, "c", None).unwrap(), ["c", "a", "b"]);
        assert_eq!(["a", "b", "d"].map(|node| status.leads_for_good(node, 7)), [true, false, false]);
        for (shard, to, from, says) in
            [(8, "d", None, "no shard 8"), (7, "x", None, "no node 'x'"), (7, "d", Some("x"), "not on 'x'"), (7, "b", Some("a"), "already")]
        {
            assert!(status.moved(shard, to, from).unwrap_err().contains(says));
        }
    }

    #[test]
    fn nothing_moves_to_a_node_that_keeps_nothing_or_is_leaving() {
        let mut status = status(&["a", "b", "c"]);
        status.nodes[3] = node("d", "ingest,query", "active");
        assert!(status.moved(7, "d", None).unwrap_err().contains("keeps no shards"));
        status.nodes[3] = node("d", "storage", "draining");
        assert!(status.moved(7, "d", None).unwrap_err().contains("draining"));
        status.nodes[3].state = "active".to_owned();
        status.nodes[3].answers = false;
        assert!(status.moved(7, "d", None).unwrap_err().contains("does not answer"));
    }

    #[test]
    fn a_node_that_still_leads_is_not_empty() {
        let mut status = status(&["a", "b", "c"]);
        status.shards[0].leader = Some("d".to_owned());
        assert_eq!(status.held_by("d").count(), 1);
        status.shards[0].leader = Some("a".to_owned());
        assert_eq!(status.held_by("d").count(), 0);
        assert_eq!(status.held_by("b").count(), 1);
    }

    #[test]
    fn a_node_without_shards_is_needed_while_it_may_vote_for_the_metadata() {
        let mut status = status(&["b", "c"]);
        assert_eq!(["a", "b", "d"].map(|node| status.does_without(node)), [false, false, true]);
        status.metadata_voters = None;
        assert!(!status.does_without("d"));
    }

    #[test]
    fn a_drain_that_leaves_too_few_replicas_is_refused() {
        let mut status = status(&["a", "b", "c"]);
        assert!(status.may_drain("a").is_ok());
        status.nodes[3].answers = false;
        assert!(status.may_drain("a").unwrap_err().contains("start another node first"));
        // It holds nothing.
        assert!(status.may_drain("d").is_ok());
    }

    #[test]
    fn a_node_that_lost_the_role_of_storage_drains_until_it_holds_nothing() {
        let mut status = status(&["a", "b", "c"]);
        status.nodes[0] = node("a", "ingest,query", "active");
        status.nodes[3].answers = false;
        assert!(status.may_drain("a").is_ok(), "two nodes are left for its shards");
        status.shards[0].placed = vec!["b".to_owned(), "c".to_owned()];
        assert!(status.may_drain("a").is_ok(), "they have not left yet");
        status.shards[0].replicas = status.shards[0].placed.clone();
        status.shards[0].leader = Some("b".to_owned());
        assert!(status.may_drain("a").unwrap_err().contains("keeps no shards"));
        status.shards[0].placed = vec!["a".to_owned()];
        status.nodes[1..].iter_mut().for_each(|n| n.answers = false);
        assert!(status.may_drain("a").unwrap_err().contains("start another node first"));
    }
}
