//! Building blocks common to all Raft groups: group startup, and helpers for inspecting
//! and controlling a group.
//!
//! A single-voter group uses the same openraft core, log, state machine and network as a group of
//! three; it simply has no peers to call. The disk and wire formats are our own, because openraft's
//! change between its releases, so its `serde` feature is disabled.
//!
//! See `raft::network` for the transport, `raft::lease` for heartbeats, `raft::read_index` for
//! leadership confirmation, and `raft::election` for the replacement of a leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::{LogIndex, Term};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::AppendEntriesRequest;
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{Config, EntryPayload, Raft, RaftMetrics, ReadPolicy, SnapshotPolicy};

use super::network::{GroupNetwork, LocalMemberState};
use super::types::{
    GroupMember, LogId, Membership, PLACEHOLDER_NODE_ID, RaftEntry, TypeConfig, Vote, log_id,
};
use crate::error::Component;
use crate::raft::log_store::{LogStore, RaftLog};
use crate::rpc::Timeouts;
use crate::{Error, Result};

/// Determines how a member with an empty log enters its group.
pub(crate) enum BootstrapMode {
    /// Bootstrap the group with these initial voters, which include this member.
    Initialize(BTreeMap<u64, GroupMember>),
    /// Wait to be added by a leader.
    Join,
}

/// The length of openraft's leader lease in milliseconds: ten years. `raft::lease` replaces it.
const ENDLESS_LEASE_MS: u64 = 10 * 365 * 86_400_000;
/// Maximum time to wait for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which the other initial voters bootstrap a group themselves.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before an unreachable member is retried.
const BACKOFF: &str = "200ms";

/// Starts the local member of a group. Bootstraps the group if the log is empty and `bootstrap`
/// specifies initial voters; otherwise resumes from the log. On return, a sole voter is the leader
/// and has applied its entire log.
///
/// Must be called on the Raft runtime, because openraft spawns its tasks on the current runtime.
pub(crate) async fn start<SM>(
    name: &str,
    node: u64,
    bootstrap: BootstrapMode,
    mut log: LogStore,
    mut state_machine: SM,
    network: GroupNetwork,
) -> Result<Raft<TypeConfig, SM>>
where
    SM: RaftStateMachine<TypeConfig, SnapshotData = Bytes>,
{
    let stopped_error = |reason: String| Error::Stopped {
        component: Component::Other(name.to_owned()),
        reason,
    };

    let timeouts = network.timeouts();
    let rpc_timeout_ms = timeouts.max_election().as_millis() as u64;
    let config = Config {
        cluster_name: name.to_owned(),
        // `controller::heartbeats` replaces openraft's timers. Their lengths then only limit
        // the wait for the response to a heartbeat and to a vote request.
        enable_tick: false,
        enable_elect: false,
        heartbeat_interval: rpc_timeout_ms,
        election_timeout_min: rpc_timeout_ms + 1,
        election_timeout_max: ENDLESS_LEASE_MS,
        backoff: Some(BACKOFF.to_owned()),
        max_payload_entries: 64,
        max_append_entries: Some(64),
        snapshot_policy: SnapshotPolicy::Never,
        // Only `purge` removes log entries, and only up to the persisted state. A snapshot may
        // reflect in-memory state that a crash would lose.
        max_in_snapshot_log_to_keep: u64::MAX,
        // A leader that was killed does not know the commit index. If it resumed its term, it could
        // serve reads that miss acknowledged writes. It must be re-elected instead, and the first
        // entry of the new term establishes the commit index.
        enable_leader_restore: Some(false),
        // A member that lost its directory may return with an empty log and is sent everything
        // again. See `network::required_replica` for when its responses count.
        allow_log_reversion: Some(true),
        ..Config::default()
    };

    let raft_log = log.log();
    let local_member = network.local.clone();
    let config = Arc::new(config.validate().expect("the Raft configuration is valid"));

    let (applied, _) = state_machine
        .applied_state()
        .await
        .map_err(|e| stopped_error(e.to_string()))?;
    // The process was killed between installing a snapshot and purging the log before it. openraft
    // repairs this itself, except when the log ends with entries of a higher term that no other
    // member retained.
    if let Some(applied) = applied
        && raft_log
            .last()
            .is_some_and(|last| last.index < applied.index)
    {
        log.purge(applied)
            .await
            .map_err(|e| stopped_error(e.to_string()))?;
    }

    let raft = Raft::new(node, config, network, log, state_machine)
        .await
        .map_err(|e| stopped_error(e.to_string()))?;
    assert!(
        local_member
            .set(LocalMemberState {
                metrics: raft.metrics(),
                purge_target: raft_log.purge_target().subscribe(),
                lease: raft_log.lease().clone(),
            })
            .is_ok(),
        "a network belongs to a single member"
    );

    let initialized = raft
        .is_initialized()
        .await
        .map_err(|e| stopped_error(e.to_string()))?;
    // openraft's metrics lag slightly, so determine here whether this node is the sole voter.
    raft_log.record_membership(&membership(&raft));
    let is_in_membership = raft_log.is_in_membership(&membership(&raft));
    let mut is_sole_voter = initialized && is_in_membership && raft.voter_ids().eq([node]);

    match bootstrap {
        BootstrapMode::Initialize(members) if !initialized => {
            is_sole_voter = members.len() == 1;
            raft.initialize(members)
                .await
                .map_err(|e| stopped_error(e.to_string()))?;
        }
        _ if is_sole_voter && !raft.is_leader() => {
            // The process was killed between its vote and its first entry. There are no other
            // voters, so do not wait for the election timeout.
            raft.trigger()
                .elect(false)
                .await
                .map_err(|e| stopped_error(e.to_string()))?;
        }
        _ => {}
    }

    if is_sole_voter {
        raft.wait(None)
            .metrics(
                |m| m.current_leader == Some(node),
                "the sole voter becomes leader",
            )
            .await
            .map_err(|e| stopped_error(e.to_string()))?;
        raft.wait_for_recovery(None)
            .await
            .map_err(|e| stopped_error(e.to_string()))?;
    }
    Ok(raft)
}

/// Waits until the member's Raft task ends. Returns the cause, such as a panic, unless the member was
/// shut down.
pub(crate) async fn wait_for_failure<SM: RaftStateMachine<TypeConfig>>(
    raft: Raft<TypeConfig, SM>,
) -> Option<Fatal<TypeConfig>> {
    // Unlike the other metrics, these do not change with every entry.
    let mut metrics = raft.server_metrics();
    while metrics.changed().await.is_ok() {}
    raft.with_raft_state(|_| ())
        .await
        .err()
        .filter(|error| *error != Fatal::Stopped)
}

/// Bootstraps a group if its first initial voter has not done so in time.
///
/// That node may have died before bootstrapping, or after winning the election but before
/// replicating any entry. Every initial voter starts with an identical first entry.
pub(crate) async fn bootstrap_after_timeout<SM>(
    raft: Raft<TypeConfig, SM>,
    log: Arc<RaftLog>,
    initial_voters: BTreeMap<u64, GroupMember>,
    timeouts: Arc<Timeouts>,
) where
    SM: RaftStateMachine<TypeConfig, SnapshotData = Bytes>,
{
    loop {
        tokio::time::sleep(timeouts.scale(BOOTSTRAP_TIMEOUT)).await;
        if log.last().is_some() {
            return;
        }
        // A leader that is sending a large snapshot still sends heartbeats.
        let Ok(last_contact) = raft
            .with_raft_state(|state| state.vote_last_modified())
            .await
        else {
            return;
        };
        let timeout = timeouts.scale(BOOTSTRAP_TIMEOUT);
        if last_contact.is_none_or(|at| openraft::Instant::elapsed(&at) >= timeout) {
            break;
        }
    }

    let vote = Vote::new_committed(
        raft.metrics().borrow_watched().current_term + 1,
        PLACEHOLDER_NODE_ID,
    );
    let membership = Membership::new(
        vec![initial_voters.keys().copied().collect()],
        initial_voters,
    )
    .expect("every voter is a member");

    if let Err(reason) =
        inject_membership(&raft, vote, None, log_id(Term(0), LogIndex(0)), membership).await
    {
        return tracing::debug!(reason, "group was bootstrapped concurrently");
    }
    // The first initial voter may be leading that same term. Neither would step down, and its
    // followers would reject pre-votes, so force an election.
    let _result = raft.trigger().elect(false).await;
}

/// Appends a membership entry after `last`, as if it came from the leader of `vote`'s term. No
/// further messages come from that leader, so the member then takes part in an election.
pub(crate) async fn inject_membership<SM: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, SM>,
    vote: Vote,
    last: Option<LogId>,
    id: LogId,
    membership: Membership,
) -> std::result::Result<(), String> {
    let entries = vec![RaftEntry {
        log_id: id,
        payload: EntryPayload::Membership(membership),
    }];
    let request = AppendEntriesRequest {
        vote,
        prev_log_id: last,
        leader_commit: None,
        entries,
    };
    match raft
        .append_entries(request)
        .await
        .map_err(|e| e.to_string())?
    {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("the group is still active: {error}")),
    }
}

/// Purges the log up to and including `upto`.
///
/// openraft delays a purge while it replicates the affected entries, indefinitely if the follower's
/// disk hangs. That replication stream is therefore closed, and the follower receives a snapshot
/// instead.
pub(crate) async fn purge<SM: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, SM>,
    log: &RaftLog,
    upto: u64,
) -> std::result::Result<(), String> {
    raft.trigger()
        .purge_log(upto)
        .await
        .map_err(|e| e.to_string())?;
    log.purge_target().send_replace(upto);
    Ok(())
}

/// Transfers leadership to the voter with the longest log, preferring those in `preferred`. Returns
/// when the transfer completes or times out. Does nothing if this member is not the leader.
pub(crate) async fn transfer_leadership<SM: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, SM>,
    preferred: &BTreeSet<u64>,
    timeouts: &Timeouts,
) {
    if !raft.is_leader() {
        return;
    }
    let metrics = raft.metrics().borrow_watched().clone();
    let me = *raft.node_id();
    let others = metrics
        .replication
        .into_iter()
        .flatten()
        .filter(|(id, _)| *id != me && raft.voter_ids().any(|voter| voter == *id));
    let best = others
        .max_by_key(|(id, matched)| (preferred.contains(id), matched.as_ref().map(|id| id.index)));
    let Some((to, _)) = best else { return };
    if raft.trigger().transfer_leader(to).await.is_ok() {
        let has_new_leader =
            |m: &RaftMetrics<TypeConfig>| m.current_leader.is_some_and(|leader| leader != me);
        let _ = raft
            .wait(Some(timeouts.scale(TRANSFER_TIMEOUT)))
            .metrics(has_new_leader, "another member becomes leader")
            .await;
    }
}

/// Returns the option with which openraft confirms leadership by a round of heartbeats.
pub(crate) fn read_index_option(timeouts: &Timeouts) -> LinearizerOption {
    LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(timeouts.election())
}

/// Returns whether a quorum confirms that this member leads its group.
pub(crate) async fn confirm_leadership<SM: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, SM>,
    timeouts: &Timeouts,
) -> bool {
    let option = read_index_option(timeouts);
    raft.get_read_linearizer(option).await.is_ok()
}

/// Returns the current term if this member considers itself the leader and has applied an entry of
/// that term, which implies that it has applied everything committed earlier.
pub(crate) fn leader_term<SM: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, SM>,
) -> Option<u64> {
    let metrics = raft.metrics();
    let current = metrics.borrow_watched();
    let is_up_to_date = current
        .last_applied
        .is_some_and(|id| id.leader_id.term == current.current_term);
    (current.state.is_leader() && is_up_to_date).then_some(current.current_term)
}

/// Returns the time since a quorum last acknowledged this member, provided that [`leader_term`]
/// returns a term. A partitioned leader still considers itself the leader.
pub(crate) fn quorum_ack_age<SM: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, SM>,
    log: &RaftLog,
) -> Option<Duration> {
    match (leader_term(raft), log.is_sole_voter()) {
        (None, _) => None,
        (Some(_), true) => Some(Duration::ZERO),
        (Some(_), false) => log.lease().quorum_ack_age(&raft.metrics().borrow_watched()),
    }
}

/// Returns the latest membership in the group's log, whether or not it is committed.
pub(crate) fn membership<SM: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, SM>,
) -> Membership {
    raft.metrics()
        .borrow_watched()
        .membership_config
        .membership()
        .clone()
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use model::ReplicaId;
    use openraft::raft::VoteRequest;
    use openraft::storage::IOFlushed;
    use storage::fs::{FaultInjectionFileSystem, FileSystem};
    use storage::wal::{Syncer, WalOptions};

    use super::*;
    use crate::health::Health;
    use crate::metadata::MetadataStateMachine;
    use crate::raft::log_store::HealthHandles;
    use crate::raft::types::{
        GroupId, GroupKind, METADATA_GROUP_NAME, SnapshotMeta, StoredMembership,
    };
    use crate::state::ClusterState;
    const REPLICA: ReplicaId = ReplicaId(7);

    /// Creates the empty log and state machine of a new member.
    fn new_member() -> (LogStore, MetadataStateMachine) {
        let fs: Arc<dyn FileSystem> = Arc::new(FaultInjectionFileSystem::new(1));
        let dir = PathBuf::from("/data/meta");
        let wal = WalOptions {
            fs: fs.clone(),
            syncer: Syncer::start(1),
            dir: dir.join("wal"),
            first_segment_bytes: 1 << 20,
            max_segment_bytes: 1 << 20,
        };
        let health = HealthHandles {
            group: Arc::default(),
            node: Arc::new(Health::new()),
        };
        let store = LogStore::open(
            GroupKind::Metadata,
            METADATA_GROUP_NAME,
            wal,
            (1, REPLICA),
            health,
        )
        .unwrap();
        (
            store,
            MetadataStateMachine::open(fs, dir.join("snapshot"))
                .unwrap()
                .0,
        )
    }

    async fn start_without_peers(
        store: LogStore,
        state_machine: MetadataStateMachine,
    ) -> Raft<TypeConfig, MetadataStateMachine> {
        let network = GroupNetwork {
            group: GroupId::Metadata,
            peers: None,
            local: Arc::default(),
        };
        start(
            METADATA_GROUP_NAME,
            1,
            BootstrapMode::Join,
            store,
            state_machine,
            network,
        )
        .await
        .unwrap()
    }

    fn members(nodes: impl IntoIterator<Item = u64>) -> BTreeMap<u64, GroupMember> {
        nodes
            .into_iter()
            .map(|id| {
                (
                    id,
                    GroupMember {
                        name: format!("n{id}"),
                        replica: REPLICA,
                        rpc: String::new(),
                    },
                )
            })
            .collect()
    }

    /// The first initial voter received this member's vote and died before it replicated any entry.
    #[tokio::test(flavor = "multi_thread")]
    async fn member_bootstraps_the_group_even_after_voting() {
        let (store, state_machine) = new_member();
        let log = store.log();
        let raft = start_without_peers(store, state_machine).await;
        let first = VoteRequest::new(Vote::new(5, 2), Some(log_id(Term(0), LogIndex(0))));
        assert!(raft.vote(first).await.unwrap().vote_granted);

        bootstrap_after_timeout(
            raft.clone(),
            log,
            members([1]),
            Arc::new(Timeouts::new(Duration::from_millis(1))),
        )
        .await;
        raft.wait(Some(Duration::from_secs(60)))
            .metrics(
                |current| current.current_leader == Some(1),
                "the member becomes leader",
            )
            .await
            .unwrap();
    }

    /// Returns whether the member follows the leader of term 1 or forces it to step down. Otherwise
    /// neither would ever yield.
    async fn resolves_conflict_with_first_leader(
        raft: &Raft<TypeConfig, MetadataStateMachine>,
    ) -> bool {
        let vote = Vote::new_committed(1, 2);
        let heartbeat = AppendEntriesRequest {
            vote,
            prev_log_id: None,
            leader_commit: None,
            entries: Vec::new(),
        };
        match raft.append_entries(heartbeat).await.unwrap() {
            Err(openraft::raft::AppendError::HigherVote(higher)) => higher > vote,
            response => response.is_ok(),
        }
    }

    /// The first initial voter was merely slow, and is elected by the third.
    #[tokio::test(flavor = "multi_thread")]
    async fn concurrent_bootstraps_converge() {
        let (store, state_machine) = new_member();
        let log = store.log();
        let raft = start_without_peers(store, state_machine).await;
        bootstrap_after_timeout(
            raft.clone(),
            log,
            members([1, 2, 3]),
            Arc::new(Timeouts::new(Duration::from_millis(1))),
        )
        .await;
        assert!(resolves_conflict_with_first_leader(&raft).await);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn concurrent_bootstraps_converge_after_a_crash() {
        let (mut store, state_machine) = new_member();
        store
            .save_vote(&Vote::new_committed(1, PLACEHOLDER_NODE_ID))
            .await
            .unwrap();
        assert!(
            resolves_conflict_with_first_leader(&start_without_peers(store, state_machine).await)
                .await
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn crash_after_snapshot_install_resumes_from_the_snapshot_regardless_of_log_tail() {
        let (mut store, mut state_machine) = new_member();
        store.purge(log_id(Term(5), LogIndex(300))).await.unwrap();
        store.save_vote(&Vote::new(7, 1)).await.unwrap();
        let orphan_entry = RaftEntry {
            log_id: log_id(Term(7), LogIndex(301)),
            payload: EntryPayload::Blank,
        };
        store
            .append([orphan_entry], IOFlushed::noop())
            .await
            .unwrap();
        let membership = Membership::new(vec![BTreeSet::from([1, 2])], members([1, 2])).unwrap();
        let last = log_id(Term(5), LogIndex(600));
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), membership.clone()),
        };
        let snapshot = MetadataStateMachine::encode(ClusterState::default(), &meta);
        state_machine
            .install_snapshot(&meta, snapshot.into())
            .await
            .unwrap();

        let log = store.log();
        let raft = start_without_peers(store, state_machine).await;
        let next = log_id(Term(8), LogIndex(601));
        inject_membership(
            &raft,
            Vote::new_committed(8, 2),
            Some(last),
            next,
            membership,
        )
        .await
        .unwrap();
        assert_eq!(log.last(), Some(next));
    }
}
