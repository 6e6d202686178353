//! The metadata watch: nodes other than the metadata leader long-poll a peer for state changes.
//!
//! Members that receive the Raft log also watch, because a removed member is not notified of its
//! removal. Any storage node can serve a watch, which spreads the load beyond the few members. It
//! responds as soon as it has newer state, or after a timeout, and reports how long ago the leader
//! confirmed that state. A watcher switches to the next peer if the current one does not respond or
//! its state is too old; two nodes that watch each other would otherwise never see an update. The
//! local state may therefore be slightly stale, but is never wrong. Callers that need every
//! committed change use `MetadataClient::refresh`.
//!
//! The leader polls occasionally too. Removed members may come back together and elect a leader
//! among themselves. No live node contacts them, so polling is how they learn of their removal.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::NodeId;

use super::delta::MetadataDelta;
use super::{MetadataClient, MetadataSnapshot, PublishedState};
use crate::Error;
use crate::data_dir::blocking::run_blocking;
use crate::rpc::PeerClient;
use crate::rpc::call::{Json, peer_calls};
use crate::state::node_info::{NodeInfo, NodeState};

peer_calls! {
    /// Waits for the changes from this index on. `metadata::delta` describes the response.
    WatchMetadata(u64): "metadata/after/N" on Requests, () => Bytes;
    /// Returns the node's snapshot if it is newer than this index.
    GetMetadata(u64): "metadata/snapshot/N" on Requests, () => Json<Option<MetadataSnapshot>>;
}

/// Maximum time for which a watch request waits for newer state before it returns an empty
/// response.
pub(crate) const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for fetching a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after every peer has been tried without success.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// State that the leader last confirmed longer ago than this is not served to watchers.
pub(crate) const MAX_STATE_AGE: Duration = Duration::from_secs(15);

impl MetadataClient {
    /// Returns whether this node has recently received state confirmed by the leader, directly or
    /// indirectly.
    pub(crate) fn is_state_fresh(&self) -> bool {
        self.published
            .confirmed_at
            .lock()
            .is_some_and(|confirmed_at| confirmed_at.elapsed() < MAX_STATE_AGE)
    }

    /// Returns the nodes that may be members of the metadata group, most likely first.
    ///
    /// These are the storage nodes that have not been removed. If there are none, or no update has
    /// arrived since startup, all other known peers are included, because the previously known
    /// nodes may all have been replaced.
    pub(crate) fn candidate_members(&self, peers: &PeerClient) -> Vec<NodeId> {
        let state = self.state();
        let mut storage: Vec<&NodeInfo> = state
            .nodes
            .values()
            .filter(|n| n.roles.storage && !n.is_removed && n.id != peers.me())
            .collect();
        storage.sort_by_key(|n| n.state == NodeState::Gone);
        let mut candidates: Vec<NodeId> = storage.iter().map(|n| n.id).collect();
        let has_update = self.is_leader() || self.published.confirmed_at.lock().is_some();
        if candidates.is_empty() || !has_update {
            let mut others = peers.known_nodes();
            others.retain(|node| !candidates.contains(node) && !state.is_removed(*node));
            candidates.extend(others);
        }
        candidates
    }
}

/// Watches the metadata state until the runtime shuts down. The leader only polls occasionally.
pub(crate) async fn run_watch(
    metadata: Arc<MetadataClient>,
    published: Arc<PublishedState>,
    peers: Arc<PeerClient>,
) {
    // Start at a node-specific offset to spread the load.
    let mut round = peers.me().0 as usize;
    loop {
        let is_leader = metadata.is_leader();
        if is_leader {
            tokio::time::sleep(LONG_POLL_TIMEOUT).await;
        }

        let members = metadata.candidate_members(&peers);
        if members.is_empty() {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }

        let member = members[round % members.len()];
        if is_leader {
            // Rotate through the peers, since some of them may have been removed as well.
            round = round.wrapping_add(1);
            if let Some(snapshot) = fetch_snapshot(&peers, member, published.next_index()).await {
                published.publish(Arc::new(snapshot.state.after_load()), snapshot.next_index);
            }
            continue;
        }

        let call = peers.request(member, WatchMetadata(published.next_index()), &());
        let response = tokio::time::timeout(LONG_POLL_TIMEOUT * 2, call).await;
        let delta = match response {
            // The response may contain the entire state, so decode it on a blocking thread.
            Ok(Ok(body)) => {
                run_blocking(move || Ok(serde_json::from_slice::<MetadataDelta>(&body))).await
            }
            Ok(Err(error)) => Err(error),
            Err(_) => Err(Error::peer_failed(member, "request timed out")),
        };

        match delta {
            Ok(Ok(delta)) => published.apply_delta(delta),
            failed => {
                if let Ok(Err(error)) = failed {
                    tracing::warn!(
                        %member,
                        %error,
                        "failed to decode metadata delta from storage node"
                    );
                }
                round = round.wrapping_add(1);
                if round.is_multiple_of(members.len()) {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}

/// Fetches a node's snapshot if it is newer than `after`.
pub(crate) async fn fetch_snapshot(
    peers: &PeerClient,
    node: NodeId,
    after: u64,
) -> Option<MetadataSnapshot> {
    let call = peers.request(node, GetMetadata(after), &());
    tokio::time::timeout(SNAPSHOT_TIMEOUT, call)
        .await
        .ok()?
        .ok()?
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use model::ColumnType;
    use model::schema::NewColumn;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use tokio::runtime::Handle;

    use super::*;
    use crate::rpc::PeerSecurity;
    use crate::rpc::client::Runtimes;
    use crate::state::ClusterState;
    use crate::state::command::Command;
    use crate::state::shard_map::ShardMap;

    /// Creates a watcher whose state was last confirmed `age` ago.
    fn new_watcher(age: Duration) -> (Arc<PublishedState>, Arc<MetadataClient>) {
        let published = Arc::new(PublishedState::default());
        published.publish(Arc::default(), 1);
        *published.confirmed_at.lock() = Instant::now().checked_sub(age);
        (
            published.clone(),
            MetadataClient::new(None, None, Handle::current(), published),
        )
    }

    async fn fetch_delta(source: &MetadataClient, after: u64) -> crate::Result<MetadataDelta> {
        let text = source.handle_watch(after).await?.concat();
        Ok(serde_json::from_slice(&text).expect("the delta decodes"))
    }

    async fn decode_snapshot(source: &MetadataClient) -> MetadataSnapshot {
        let text = source.encoded_snapshot_after(0).await.unwrap().unwrap();
        serde_json::from_slice(&text).expect("the snapshot decodes")
    }

    #[tokio::test]
    async fn watch_cycle_does_not_refresh_state_age() {
        let age = MAX_STATE_AGE / 2;
        let ring = [age, age, age].map(new_watcher);
        for round in 0..9 {
            let (watcher, _) = &ring[round % 3];
            let (_, source) = &ring[(round + 1) % 3];
            watcher.apply_delta(
                fetch_delta(source, 0)
                    .await
                    .expect("the state is not too old yet"),
            );
            assert!(
                watcher
                    .confirmed_at
                    .lock()
                    .is_some_and(|confirmed_at| confirmed_at.elapsed() >= age),
                "round {round}"
            );
        }
        let (_, source) = new_watcher(MAX_STATE_AGE);
        assert!(
            fetch_delta(&source, 0).await.is_err(),
            "stale state must not circulate forever"
        );
    }

    /// All storage nodes that the node knew before it stopped have been replaced.
    #[tokio::test]
    async fn node_without_updates_since_startup_tries_all_known_peers() {
        let (published, metadata) = new_watcher(Duration::ZERO);
        let peers = PeerClient::new(
            NodeId(1),
            PeerSecurity::default(),
            Arc::new(crate::rpc::TcpNetwork),
            Runtimes::current(),
            Arc::default(),
        );
        let before = NodeInfo {
            rpc: "n7:2559".to_owned(),
            ..NodeInfo::for_test(7)
        };
        peers.set_address(before.id, &before.rpc);
        peers.set_address(NodeId(3), "n3:2559");
        let mut state = ClusterState::default();
        state.apply(&Command::Register(before));
        published.publish(Arc::new(state), 2);
        assert_eq!(metadata.candidate_members(&peers), [NodeId(7)]);
        *published.confirmed_at.lock() = None;
        assert_eq!(metadata.candidate_members(&peers), [NodeId(7), NodeId(3)]);
    }

    /// Returns a random command, often on objects that already exist.
    fn random_command(rng: &mut StdRng) -> Command {
        let name = |rng: &mut StdRng, prefix: &str| -> Arc<str> {
            format!("{prefix}{}", rng.random_range(0..4)).into()
        };
        let database = name(rng, "d");
        match rng.random_range(0..8) {
            0 => Command::CreateDatabase {
                name: database,
                routing_tag: None,
                retention_ns: None,
            },
            1 => Command::DropDatabase {
                name: database,
                window: None,
                request_id: rng.random(),
            },
            2 => Command::DropTable {
                database,
                table: name(rng, "t"),
                window: None,
                request_id: rng.random(),
            },
            3 => Command::SetDatabaseOptions {
                database,
                options: vec![model::DatabaseOption::StrictSchema(rng.random())],
            },
            4 => Command::Bootstrap {
                version: crate::ClusterVersion::LATEST,
                cluster: 7,
                shards: ShardMap::even(3),
                replication: 1,
                nodes: Vec::new(),
            },
            _ => {
                let types = [None, Some(ColumnType::F64), Some(ColumnType::I64)];
                let columns = (0..3)
                    .map(|_| NewColumn {
                        name: name(rng, "c"),
                        field: types[rng.random_range(0..3)],
                    })
                    .collect();
                Command::AddColumns {
                    database,
                    column_limit: 1_000,
                    tables: vec![(name(rng, "t"), columns)],
                }
            }
        }
    }

    /// The first watcher follows a member, the second follows the first, and a third receives only
    /// snapshots.
    #[tokio::test]
    async fn deltas_and_snapshots_produce_the_same_state() {
        for seed in 0..20 {
            let mut rng = StdRng::seed_from_u64(seed);
            let [(member, source), (first, relay), (second, _), (third, _)] =
                [Duration::ZERO; 4].map(new_watcher);
            let mut state = ClusterState::default();
            for index in 1..200 {
                // Some entries contain no commands.
                let commands: Vec<Command> = (0..rng.random_range(0..3))
                    .map(|_| random_command(&mut rng))
                    .collect();
                commands
                    .iter()
                    .for_each(|command| drop(state.apply(command)));
                member.publish_entry(Arc::new(state.clone()), index, &commands);

                third.publish(
                    Arc::new(decode_snapshot(&source).await.state.after_load()),
                    index + 1,
                );
                assert_eq!(**third.state.load(), state, "seed {seed}, entry {index}");

                for (watcher, source) in [(&first, &source), (&second, &relay)] {
                    if watcher.next_index() == source.published.next_index() || rng.random_bool(0.7)
                    {
                        continue;
                    }
                    let delta = fetch_delta(source, watcher.next_index()).await.unwrap();
                    assert!(delta.snapshot.is_none(), "seed {seed}");
                    watcher.apply_delta(delta);
                    assert_eq!(watcher.next_index(), source.published.next_index());
                    assert_eq!(
                        **watcher.state.load(),
                        **source.state(),
                        "seed {seed}, entry {index}"
                    );
                }
            }
        }
    }

    #[tokio::test]
    async fn watcher_behind_the_command_cache_gets_a_snapshot() {
        let [(member, source), (watcher, _)] = [Duration::ZERO; 2].map(new_watcher);
        let mut state = ClusterState::default();
        state.apply(&Command::CreateDatabase {
            name: "d".into(),
            routing_tag: None,
            retention_ns: None,
        });
        member.publish_entry(Arc::new(state.clone()), 1, &[]);

        let mut index = 2;
        while member.commands_since(2).is_some() {
            let columns = (0..400)
                .map(|i| NewColumn {
                    name: format!("{i:0250}").into(),
                    field: None,
                })
                .collect();
            let tables = vec![(format!("t{index}").into(), columns)];
            let command = Command::AddColumns {
                database: "d".into(),
                column_limit: 1_000,
                tables,
            };
            state.apply(&command);
            member.publish_entry(Arc::new(state.clone()), index, &[command]);
            index += 1;
        }

        // The loop above may have taken long enough for the state to become stale.
        let refresh = || *member.confirmed_at.lock() = Some(Instant::now());
        refresh();
        let delta = fetch_delta(&source, watcher.next_index()).await.unwrap();
        assert!(delta.snapshot.is_some() && delta.committed.is_none());
        watcher.apply_delta(delta);
        assert_eq!(
            (watcher.next_index(), &**watcher.state.load()),
            (index, &state)
        );

        // Later changes are sent as deltas again, including by the watcher.
        member.publish_entry(Arc::new(state), index, &[]);
        refresh();
        assert!(
            fetch_delta(&source, index)
                .await
                .unwrap()
                .snapshot
                .is_none()
        );
        assert!(
            watcher.commands_since(index).is_some() && watcher.commands_since(index - 1).is_none()
        );
    }
}
