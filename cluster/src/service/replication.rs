//! Replication health of a Raft group, as its leader reports it.

use model::ShardId;
use serde::{Deserialize, Serialize};

use crate::raft::lag::VoterLag;
use crate::state::{ClusterState, placement_policy};

/// The voters of a group, and how many of them should be healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replication {
    /// All voters, including the leader.
    pub voters: Vec<VoterStatus>,
    /// The number of healthy voters below which the group is under-replicated.
    pub required: usize,
}

/// The replication state of one voter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterStatus {
    /// The node's name.
    pub node: String,
    /// Entries in the leader's log that the voter has not acknowledged.
    pub lag_entries: u64,
    /// Milliseconds since the leader last received a response from the voter.
    pub last_contact_ms: u64,
    /// The reason why the voter does not count as healthy, if any.
    pub problem: Option<VoterProblem>,
}

/// A reason why a voter does not count towards the replication factor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VoterProblem {
    /// It does not respond to the leader.
    Unresponsive,
    /// It is more than a few seconds behind the leader.
    Lagging,
    /// It has stopped after an error.
    Stopped,
}

impl Replication {
    /// Describes the metadata group, which needs all of its voters.
    pub(crate) fn of_metadata(state: &ClusterState, lags: &[VoterLag]) -> Replication {
        let voter_status = |lag: &VoterLag| VoterStatus {
            node: state.display_name(lag.node),
            lag_entries: lag.entries,
            last_contact_ms: lag.last_contact.as_millis() as u64,
            problem: match lag {
                _ if lag.is_unresponsive || state.is_replaced(lag.node) => {
                    Some(VoterProblem::Unresponsive)
                }
                _ if lag.is_lagging => Some(VoterProblem::Lagging),
                _ => None,
            },
        };
        Replication {
            voters: lags.iter().map(voter_status).collect(),
            required: lags.len(),
        }
    }

    /// Describes a shard, which needs the replication factor unless the cluster has fewer storage
    /// nodes.
    pub(crate) fn of_shard(state: &ClusterState, shard: ShardId, lags: &[VoterLag]) -> Replication {
        let placed = state
            .placements
            .get(&shard)
            .map_or(0, |placement| placement.replicas.len());
        let available = state
            .nodes
            .keys()
            .filter(|node| !placement_policy::is_departing(&state.nodes, node))
            .count();
        Replication {
            required: placed.max(available).min(state.replication as usize),
            ..Replication::of_metadata(state, lags)
        }
    }

    /// Returns the number of voters without a problem.
    pub fn healthy(&self) -> usize {
        self.voters
            .iter()
            .filter(|voter| voter.problem.is_none())
            .count()
    }

    /// Returns whether fewer voters are healthy than required.
    pub fn is_under_replicated(&self) -> bool {
        self.healthy() < self.required
    }

    /// Records a problem of `node` that the leader may not have noticed.
    pub fn report_problem(&mut self, node: &str, problem: VoterProblem) {
        for voter in self.voters.iter_mut().filter(|voter| voter.node == node) {
            voter.problem = Some(problem);
        }
    }

    /// Describes what is missing, or returns `None` unless the group is under-replicated.
    pub fn describe_shortfall(&self) -> Option<String> {
        let problems = self.voters.iter().filter_map(|voter| {
            let node = &voter.node;
            Some(match voter.problem? {
                VoterProblem::Unresponsive if voter.last_contact_ms < 1_000 => {
                    format!("; no response from {node}")
                }
                VoterProblem::Unresponsive => format!(
                    "; no response from {node} for {} s",
                    voter.last_contact_ms / 1_000
                ),
                VoterProblem::Lagging => {
                    format!("; {node} is {} entries behind", voter.lag_entries)
                }
                VoterProblem::Stopped => format!("; the replica on {node} has stopped"),
            })
        });
        self.is_under_replicated().then(|| {
            format!(
                "{} of {} replicas are healthy{}",
                self.healthy(),
                self.required,
                problems.collect::<String>()
            )
        })
    }
}
