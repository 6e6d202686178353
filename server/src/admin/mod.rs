//! Cluster status and the planning of admin operations, available on every node.
//!
//! [`ClusterStatus`] is the body of `GET /cluster/v1/status`, which `alluvium cluster status`
//! reads. Operations are validated and planned here by pure functions of the status, and executed
//! by the `cluster` crate.

use std::collections::BTreeMap;

use cluster::{ClusterHealth, GrowthStatus, Replication, VoterProblem};
use serde::{Deserialize, Serialize};

/// Status of a cluster as seen by one of its nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// Cluster ID in hexadecimal.
    pub cluster: String,
    /// Nodes sorted by name, with dead nodes last.
    pub nodes: Vec<NodeStatus>,
    /// All shards.
    pub shards: Vec<ShardStatus>,
    /// Voters of the metadata group, if its leader responded.
    pub metadata_voters: Option<Vec<String>>,
    /// Reason that metadata changes (tables, columns, databases, tokens, moves) cannot be
    /// committed, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "undecided")]
    pub metadata_error: Option<String>,
    /// Version that all nodes use.
    pub cluster_version: u32,
    /// Health of the metadata group and of the nodes.
    pub health: ClusterHealth,
    /// The splits and rewrites that precede moves to new nodes.
    #[serde(default)]
    pub growth: GrowthStatus,
}

/// Status of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Node name.
    pub name: String,
    /// Node ID in hexadecimal.
    pub id: String,
    /// Comma-separated subset of `ingest,storage,query`.
    pub roles: String,
    /// Advertised HTTP address.
    pub http: String,
    /// Advertised RPC address.
    pub rpc: String,
    /// `active`, `draining` or `gone`.
    pub state: String,
    /// Whether the node responded to a liveness probe.
    #[serde(rename = "answers")]
    pub is_responsive: bool,
    /// Number of times that the node has been started.
    pub incarnation: u64,
    /// Version of the node's binary.
    pub version: String,
    /// Zone of the node, if it has one.
    pub zone: Option<String>,
}

/// Status of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardStatus {
    /// Shard ID.
    pub shard: u32,
    /// Current leader. `None` if there is none or it is unresponsive.
    pub leader: Option<String>,
    /// Last known leader, if it is unresponsive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "silent_leader")]
    pub unresponsive_leader: Option<String>,
    /// Nodes that currently have a replica.
    pub replicas: Vec<String>,
    /// Nodes that should have a replica. Differs from `replicas` during a move.
    #[serde(rename = "placed")]
    pub placement: Vec<String>,
    /// Current Raft term.
    pub term: u64,
    /// Index of the last applied log entry.
    pub applied: Option<u64>,
    /// Number of rows in memtables.
    pub rows_in_memory: u64,
    /// Size of the WAL in bytes.
    pub wal_bytes: u64,
    /// Reason that the shard has stopped, if it has. In a cluster, lists each stopped replica with
    /// its node.
    pub stopped: Option<String>,
    /// Nodes whose replica currently has no capacity for writes, each with the reason.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stalled: BTreeMap<String, String>,
    /// Lag and last contact of each replica, if the shard has a leader.
    pub replication: Option<Replication>,
}

impl ShardStatus {
    /// Describes the stalled replicas and their reasons. Returns `None` if there are none.
    pub fn describe_stalls(&self) -> Option<String> {
        let descriptions: Vec<String> = self
            .stalled
            .iter()
            .map(|(node, reason)| format!("{node}: {reason}"))
            .collect();
        (!descriptions.is_empty()).then(|| descriptions.join("; "))
    }
}

impl NodeStatus {
    /// Returns whether the node has the storage role. A node that was restarted without it may
    /// still have replicas.
    pub fn is_storage(&self) -> bool {
        self.roles.split(',').any(|role| role == "storage")
    }
}

impl ClusterStatus {
    /// Moves unresponsive leaders from `leader` to `unresponsive_leader`. Their followers have not
    /// learned of a new leader yet, or cannot elect one.
    pub fn clear_unresponsive_leaders(&mut self) {
        for shard in &mut self.shards {
            let nodes = &self.nodes;
            shard.unresponsive_leader = shard
                .leader
                .take_if(|leader| !nodes.iter().any(|n| n.name == *leader && n.is_responsive));
        }
    }

    /// Marks the replicas on unresponsive nodes as unhealthy, without waiting for their leaders to
    /// notice.
    pub fn mark_unresponsive_replicas(&mut self) {
        let shards = self
            .shards
            .iter_mut()
            .filter_map(|shard| shard.replication.as_mut());
        for replication in shards.chain(&mut self.health.metadata) {
            for voter in &mut replication.voters {
                if !self
                    .nodes
                    .iter()
                    .any(|node| node.name == voter.node && node.is_responsive)
                {
                    voter.problem = Some(VoterProblem::Unresponsive);
                }
            }
        }
    }

    /// Returns the reason that a shard is unavailable, including any stopped replicas, or `None` if
    /// it is available.
    pub fn unavailable_reason(&self, shard: &ShardStatus) -> Option<String> {
        let problem = self.check_quorum_and_leader(shard)?;
        Some(match &shard.stopped {
            Some(reason) => format!("{problem}; stopped: {reason}"),
            None => problem,
        })
    }

    /// Checks that a shard has a responsive quorum, a writable quorum and a leader. Describes the
    /// first one that is missing.
    fn check_quorum_and_leader(&self, shard: &ShardStatus) -> Option<String> {
        let is_responsive = |name: &&String| {
            self.nodes
                .iter()
                .any(|n| n.name == **name && n.is_responsive)
        };
        let mut unresponsive: Vec<&str> = shard
            .replicas
            .iter()
            .filter(|name| !is_responsive(name))
            .map(String::as_str)
            .collect();
        unresponsive.sort_unstable();

        let replicas = shard.replicas.len();
        if replicas > 0 && (replicas - unresponsive.len()) * 2 <= replicas {
            let verb_phrase = if unresponsive.len() == 1 {
                "is unresponsive"
            } else {
                "are unresponsive"
            };
            return Some(format!(
                "no quorum: of {replicas} replicas, {} {verb_phrase}",
                unresponsive.join(" ")
            ));
        }

        let writable = shard
            .replicas
            .iter()
            .filter(is_responsive)
            .filter(|name| !shard.stalled.contains_key(*name))
            .count();
        if let Some(stalls) = shard.describe_stalls().filter(|_| writable * 2 <= replicas) {
            return Some(format!("no writable quorum: {stalls}"));
        }

        match (&shard.leader, &shard.unresponsive_leader) {
            (None, Some(leader)) => Some(format!("no leader: {leader} is unresponsive")),
            (None, None) => Some("no leader".to_owned()),
            (Some(_), _) => None,
        }
    }

    fn node(&self, name: &str) -> Result<&NodeStatus, String> {
        self.nodes
            .iter()
            .find(|n| n.name == name && n.state != "gone")
            .ok_or_else(|| format!("node '{name}' not found"))
    }

    fn storage_node(&self, name: &str) -> Result<&NodeStatus, String> {
        let node = self.node(name)?;
        if node.is_storage() {
            Ok(node)
        } else {
            Err(format!(
                "node '{name}' is not a storage node: its roles are {}",
                node.roles
            ))
        }
    }

    /// Returns whether `node` leads `shard` and is in its target placement, so that a move to it
    /// has no visible effect.
    pub fn is_stable_leader(&self, node: &str, shard: u32) -> bool {
        let is_node = |name: &String| name == node;
        self.shards.iter().any(|s| {
            s.shard == shard
                && s.leader.as_ref().is_some_and(is_node)
                && s.placement.iter().any(is_node)
        })
    }

    /// Returns the placement of `shard` after a move to node `to`.
    ///
    /// If `to` is already in the placement, it becomes the preferred leader. Otherwise it replaces
    /// `from`, which defaults to the current leader.
    ///
    /// # Errors
    ///
    /// Fails if the shard or node is unknown, if `to` is not an active, responsive storage node, or
    /// if `from` is not a valid source.
    pub fn plan_move(
        &self,
        shard: u32,
        to: &str,
        from: Option<&str>,
    ) -> Result<Vec<String>, String> {
        let shard = self
            .shards
            .iter()
            .find(|s| s.shard == shard)
            .ok_or_else(|| format!("shard {shard} not found"))?;

        let target = self.storage_node(to)?;
        if target.state != "active" {
            return Err(format!(
                "cannot move a shard to node '{to}': it is {}",
                target.state
            ));
        }
        if !target.is_responsive {
            return Err(format!(
                "cannot move a shard to node '{to}': it is unresponsive"
            ));
        }

        let mut placement = shard.placement.clone();
        if let Some(index) = placement.iter().position(|name| name == to) {
            if let Some(from) = from.filter(|from| *from != to) {
                return Err(format!(
                    "cannot move shard {} from '{from}': it already has a replica on '{to}'",
                    shard.shard
                ));
            }
            placement[..=index].rotate_right(1);
            return Ok(placement);
        }

        // During a move, the current leader may no longer be in the placement.
        let leader = shard
            .leader
            .as_ref()
            .filter(|leader| placement.contains(leader));
        let source = from
            .or(leader.or(placement.first()).map(String::as_str))
            .unwrap_or_default();

        let index = placement
            .iter()
            .position(|name| name == source)
            .ok_or_else(|| {
                if shard.replicas.iter().any(|name| name == source) {
                    format!(
                        "shard {} is already leaving '{source}': it is moving to {}",
                        shard.shard,
                        placement.join(" ")
                    )
                } else {
                    format!(
                        "shard {} is not on '{source}': its replicas are on {}",
                        shard.shard,
                        placement.join(" ")
                    )
                }
            })?;

        placement[index] = to.to_owned();
        Ok(placement)
    }

    /// Checks that a node can be drained: each of its shards needs as many other storage nodes as
    /// it has replicas.
    ///
    /// One other node is enough if the node has lost the storage role, because its replicas are
    /// already moving away, to fewer nodes if necessary.
    pub fn check_can_drain(&self, name: &str) -> Result<(), String> {
        let node = if self.shards_on(name).next().is_some() {
            self.node(name)?
        } else {
            self.storage_node(name)?
        };

        let others = self
            .nodes
            .iter()
            .filter(|n| {
                n.name != node.name && n.state == "active" && n.is_responsive && n.is_storage()
            })
            .count();

        let max_replicas = self
            .shards
            .iter()
            .filter(|s| s.placement.contains(&node.name))
            .map(|s| s.placement.len())
            .max()
            .unwrap_or(0);
        let required = if node.is_storage() {
            max_replicas
        } else {
            max_replicas.min(1)
        };

        if others >= required {
            Ok(())
        } else {
            Err(format!(
                "draining '{name}' would leave {others} storage nodes for shards with \
                 {max_replicas} replicas; start another node first"
            ))
        }
    }

    /// Returns whether a node can be removed safely: it has no replicas and is known not to be a
    /// metadata voter.
    pub fn is_removable(&self, name: &str) -> bool {
        self.shards_on(name).next().is_none()
            && self
                .metadata_voters
                .as_ref()
                .is_some_and(|voters| voters.iter().all(|voter| voter != name))
    }

    /// Returns the shards for which a node is a replica, the leader or part of the target
    /// placement.
    pub fn shards_on<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a ShardStatus> {
        self.shards.iter().filter(move |s| {
            s.replicas
                .iter()
                .chain(&s.placement)
                .chain(&s.leader)
                .any(|n| n == name)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, roles: &str, state: &str) -> NodeStatus {
        let name = name.to_owned();
        let roles = roles.to_owned();
        let state = state.to_owned();
        let address = String::new();
        NodeStatus {
            id: name.clone(),
            name,
            roles,
            http: address.clone(),
            rpc: address.clone(),
            state,
            is_responsive: true,
            incarnation: 1,
            version: address,
            zone: None,
        }
    }

    fn status(placement: &[&str]) -> ClusterStatus {
        let names: Vec<String> = placement.iter().map(|n| (*n).to_owned()).collect();
        let shard = ShardStatus {
            shard: 7,
            leader: Some(names[0].clone()),
            unresponsive_leader: None,
            replicas: names.clone(),
            placement: names,
            term: 1,
            applied: None,
            rows_in_memory: 0,
            wal_bytes: 0,
            stopped: None,
            stalled: BTreeMap::new(),
            replication: None,
        };
        let nodes = ["a", "b", "c", "d"]
            .map(|n| node(n, "storage", "active"))
            .to_vec();
        ClusterStatus {
            cluster: String::new(),
            nodes,
            shards: vec![shard],
            metadata_voters: Some(vec!["a".to_owned()]),
            metadata_error: None,
            ..ClusterStatus::default()
        }
    }

    #[test]
    fn unresponsive_leader_is_cleared_and_half_of_the_replicas_is_no_quorum() {
        let mut status = status(&["a", "b", "c"]);
        let evaluate = |status: &mut ClusterStatus, unresponsive: &[&str]| {
            status
                .nodes
                .iter_mut()
                .for_each(|n| n.is_responsive = !unresponsive.contains(&n.name.as_str()));
            status.shards[0].leader = Some("a".to_owned());
            status.clear_unresponsive_leaders();
            (
                status.shards[0].leader.clone(),
                status
                    .unavailable_reason(&status.shards[0])
                    .unwrap_or_default(),
            )
        };

        let a = || Some("a".to_owned());
        assert_eq!(evaluate(&mut status, &[]), (a(), String::new()));
        assert_eq!(evaluate(&mut status, &["c", "d"]), (a(), String::new()));
        assert_eq!(
            evaluate(&mut status, &["a"]),
            (None, "no leader: a is unresponsive".to_owned())
        );
        assert_eq!(
            evaluate(&mut status, &["b", "c"]),
            (
                a(),
                "no quorum: of 3 replicas, b c are unresponsive".to_owned()
            )
        );
        assert_eq!(evaluate(&mut status, &["a", "b", "c"]).0, None);

        status.shards[0].replicas = vec!["a".to_owned(), "b".to_owned()];
        assert_eq!(
            evaluate(&mut status, &["b"]),
            (
                a(),
                "no quorum: of 2 replicas, b is unresponsive".to_owned()
            )
        );

        status.shards[0].leader = None;
        status.shards[0].replicas.clear();
        status.shards[0].unresponsive_leader = None;
        assert_eq!(
            status.unavailable_reason(&status.shards[0]).as_deref(),
            Some("no leader")
        );

        status.shards[0].stopped = Some("b: corrupt".to_owned());
        assert_eq!(
            status.unavailable_reason(&status.shards[0]).as_deref(),
            Some("no leader; stopped: b: corrupt")
        );

        status.shards[0].leader = a();
        assert_eq!(
            status.unavailable_reason(&status.shards[0]),
            None,
            "the remaining replicas form a quorum"
        );
    }

    #[test]
    fn stalled_replica_does_not_count_towards_write_quorum() {
        let mut status = status(&["a", "b", "c"]);
        status.shards[0]
            .stalled
            .insert("c".to_owned(), "full".to_owned());
        assert_eq!(
            status.unavailable_reason(&status.shards[0]),
            None,
            "the remaining replicas form a quorum"
        );
        status.nodes[1].is_responsive = false;
        assert_eq!(
            status.unavailable_reason(&status.shards[0]).as_deref(),
            Some("no writable quorum: c: full")
        );
    }

    #[test]
    fn move_replaces_leader_or_given_source_or_transfers_leadership() {
        let status = status(&["a", "b", "c"]);
        assert_eq!(status.plan_move(7, "d", None).unwrap(), ["d", "b", "c"]);
        assert_eq!(
            status.plan_move(7, "d", Some("c")).unwrap(),
            ["a", "b", "d"]
        );
        assert_eq!(status.plan_move(7, "c", None).unwrap(), ["c", "a", "b"]);
        assert_eq!(
            ["a", "b", "d"].map(|node| status.is_stable_leader(node, 7)),
            [true, false, false]
        );
        for (shard, to, from, expected) in [
            (8, "d", None, "shard 8 not found"),
            (7, "x", None, "node 'x' not found"),
            (7, "d", Some("x"), "not on 'x'"),
            (7, "b", Some("a"), "already"),
        ] {
            assert!(
                status
                    .plan_move(shard, to, from)
                    .unwrap_err()
                    .contains(expected)
            );
        }
    }

    #[test]
    fn move_to_non_storage_draining_or_unresponsive_node_is_rejected() {
        let mut status = status(&["a", "b", "c"]);
        status.nodes[3] = node("d", "ingest,query", "active");
        assert!(
            status
                .plan_move(7, "d", None)
                .unwrap_err()
                .contains("is not a storage node")
        );
        status.nodes[3] = node("d", "storage", "draining");
        assert!(
            status
                .plan_move(7, "d", None)
                .unwrap_err()
                .contains("draining")
        );
        status.nodes[3].state = "active".to_owned();
        status.nodes[3].is_responsive = false;
        assert!(
            status
                .plan_move(7, "d", None)
                .unwrap_err()
                .contains("is unresponsive")
        );
    }

    #[test]
    fn leader_counts_as_holding_the_shard() {
        let mut status = status(&["a", "b", "c"]);
        status.shards[0].leader = Some("d".to_owned());
        assert_eq!(status.shards_on("d").count(), 1);
        status.shards[0].leader = Some("a".to_owned());
        assert_eq!(status.shards_on("d").count(), 0);
        assert_eq!(status.shards_on("b").count(), 1);
    }

    #[test]
    fn possible_metadata_voter_is_not_removable() {
        let mut status = status(&["b", "c"]);
        assert_eq!(
            ["a", "b", "d"].map(|node| status.is_removable(node)),
            [false, false, true]
        );
        status.metadata_voters = None;
        assert!(!status.is_removable("d"));
    }

    #[test]
    fn drain_that_leaves_too_few_nodes_is_rejected() {
        let mut status = status(&["a", "b", "c"]);
        assert!(status.check_can_drain("a").is_ok());
        status.nodes[3].is_responsive = false;
        assert!(
            status
                .check_can_drain("a")
                .unwrap_err()
                .contains("start another node first")
        );
        // Node `d` has no replicas.
        assert!(status.check_can_drain("d").is_ok());
    }

    #[test]
    fn former_storage_node_can_be_drained_until_empty() {
        let mut status = status(&["a", "b", "c"]);
        status.nodes[0] = node("a", "ingest,query", "active");
        status.nodes[3].is_responsive = false;
        assert!(
            status.check_can_drain("a").is_ok(),
            "two nodes remain for its shards"
        );
        status.shards[0].placement = vec!["b".to_owned(), "c".to_owned()];
        assert!(
            status.check_can_drain("a").is_ok(),
            "its replicas have not moved yet"
        );
        status.shards[0].replicas = status.shards[0].placement.clone();
        status.shards[0].leader = Some("b".to_owned());
        assert!(
            status
                .check_can_drain("a")
                .unwrap_err()
                .contains("is not a storage node")
        );
        status.shards[0].placement = vec!["a".to_owned()];
        status.nodes[1..]
            .iter_mut()
            .for_each(|n| n.is_responsive = false);
        assert!(
            status
                .check_can_drain("a")
                .unwrap_err()
                .contains("start another node first")
        );
    }
}
