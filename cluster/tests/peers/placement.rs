//! Replica moves, node removal and replacement of lost replicas.

use model::time::DAY;
use storage::scan::ScanDirection;

use super::*;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn one_node_grows_into_three() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 3);
    cluster.start(&[0], Some(1)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    cluster
        .node(0)
        .maintenance_service()
        .flush(None)
        .await
        .unwrap();

    cluster.start(&[1, 2], None).await;
    write_points(cluster.node(1), &table, 1, 0..40, &mut rows).await;
    let nodes: Vec<_> = (0..3).map(|i| cluster.node(i).clone()).collect();
    wait_for(
        "three replicas of every shard, one leader on each node",
        || async {
            let shards = nodes[0].metadata().shards();
            let fully_replicated = shards
                .iter()
                .all(|shard| nodes[0].metadata().replicas(*shard).len() == 3);
            let mut leaders: Vec<_> = shards
                .iter()
                .filter_map(|shard| nodes[0].router().leader(*shard))
                .collect();
            leaders.sort();
            leaders.dedup();
            (fully_replicated && leaders.len() == 3).then_some(())
        },
    )
    .await;

    assert_eq!(cluster.read_rows(&table).await, rows);
    for node in &nodes {
        wait_for_rows(node, &table, &rows).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn shards_move_off_a_draining_node_during_writes() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage", "storage"], 2);
    cluster.start(&[0, 1, 2, 3], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    let drained = cluster.node(0).node_id();
    cluster
        .node(1)
        .placement_service()
        .set_node_state(drained, cluster::NodeState::Draining)
        .await
        .unwrap();

    let mut round = 1;
    loop {
        write_points(cluster.node(1), &table, round, 0..40, &mut rows).await;
        round += 1;
        let node = cluster.node(0);
        if node
            .metadata()
            .shards()
            .iter()
            .all(|shard| node.router().read_stale(*shard).is_err())
        {
            break;
        }
        assert!(round < 10_000, "the drain never finished");
    }

    assert!(cluster.node(1).metadata().shards().iter().all(|shard| {
        !cluster
            .node(1)
            .metadata()
            .replicas(*shard)
            .contains(&drained)
    }));
    assert_eq!(cluster.read_rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn departing_member_serves_after_a_restart_until_it_is_removed() {
    let mut cluster = TestCluster::new(&["storage"; 4], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    cluster.start(&[3], None).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    let shard = ShardId(0);
    let ids: Vec<_> = (0..4).map(|i| cluster.node(i).node_id()).collect();

    // The destination node is offline, so the move starts but cannot finish.
    cluster.kill(3);
    cluster
        .node(1)
        .placement_service()
        .set_placement(
            shard,
            cluster.node(1).metadata().replicas(shard),
            vec![ids[1], ids[2], ids[3]],
        )
        .await
        .unwrap();
    wait_for(
        "the departing node to receive the new placement",
        || async { (!cluster.node(0).metadata().replicas(shard).contains(&ids[0])).then_some(()) },
    )
    .await;

    for i in 0..3 {
        cluster.kill(i);
        cluster.hosts[i].disk = cluster.hosts[i].disk.power_loss(i as u64);
    }
    // Start two of the three voters, one of which is no longer in the placement.
    cluster.start(&[0, 1], None).await;
    write_points(cluster.node(1), &table, 1, 0..40, &mut rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);

    cluster.start(&[2, 3], None).await;
    wait_for("the move to finish", || async {
        let moved = cluster
            .node(1)
            .metadata()
            .operations()
            .iter()
            .any(|operation| {
                operation.shard == shard && operation.state == cluster::OperationState::Done
            });
        (moved && cluster.node(0).router().read_stale(shard).is_err()).then_some(())
    })
    .await;

    write_points(cluster.node(2), &table, 2, 0..40, &mut rows).await;
    for i in 1..4 {
        wait_for_rows(cluster.node(i), &table, &rows).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn shard_moved_back_to_its_initial_node_is_not_bootstrapped_again() {
    let mut cluster = TestCluster::new(&["storage", "storage"], 1);
    cluster.replicas = Some(1);
    cluster.start(&[0], Some(1)).await;
    cluster.start(&[1], None).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    let shard = ShardId(0);
    let ids = [cluster.node(0).node_id(), cluster.node(1).node_id()];
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    for (round, (from, to)) in [(0, 1), (1, 0), (0, 1), (1, 0)].into_iter().enumerate() {
        cluster
            .node(0)
            .placement_service()
            .set_placement(shard, vec![ids[from]], vec![ids[to]])
            .await
            .unwrap();

        // Whichever node receives the requests, acknowledged writes survive and no leader is
        // missing rows.
        let mut attempts = 0;
        while cluster.node(from).router().read_stale(shard).is_ok() {
            write_points(
                cluster.node(to),
                &table,
                1 + round as i64 * 10_000 + attempts,
                0..4,
                &mut rows,
            )
            .await;
            if let Ok(view) = cluster.node(to).router().read(shard).await {
                let local_rows = scan_rows(&view, &table);
                assert!(
                    local_rows == rows,
                    "round {round}: {} of {} rows",
                    local_rows.len(),
                    rows.len()
                );
            }

            attempts += 1;
            assert!(attempts < 10_000, "the move never finished");
        }
        assert!(cluster.read_rows(&table).await == rows, "round {round}");
    }
}

/// The query reads one day at a time and opens each day's file only when it reaches that day.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn running_query_completes_after_its_shard_moves_away() {
    let mut cluster = TestCluster::new(&["storage", "storage"], 1);
    cluster.replicas = Some(1);
    cluster.start(&[0], Some(1)).await;
    cluster.start(&[1], None).await;
    let shard = ShardId(0);
    let table = cluster.create_table().await;

    let node = cluster.node(0);
    node.router()
        .write(
            shard,
            shard_write(node, &table, 0, "phone-0", &[(0, 1.0), (-DAY, 2.0)]).1,
        )
        .await
        .unwrap();
    node.maintenance_service().flush(None).await.unwrap();

    let view = node.router().read(shard).await.unwrap();
    let time_ranges: Vec<_> = view
        .time_ranges(&full_scan(&table), ScanDirection::Newest)
        .unwrap()
        .collect();
    let rows_in = |view: &ReadView, index: usize| -> storage::Result<usize> {
        let request = ScanRequest {
            times: time_ranges[index].clone(),
            ..full_scan(&table)
        };
        view.scan(&request)?
            .map(|batch| batch.map(|batch| batch.num_rows()))
            .sum()
    };
    assert_eq!(rows_in(&view, 0).unwrap(), 1);

    node.placement_service()
        .set_placement(shard, vec![node.node_id()], vec![cluster.node(1).node_id()])
        .await
        .unwrap();

    let shard_files = || -> Vec<PathBuf> {
        let files = cluster.hosts[0]
            .disk
            .files()
            .into_iter()
            .map(|(path, _)| path);
        files
            .filter(|path| path.starts_with("/data/shards/0"))
            .collect()
    };
    wait_for("the shard to leave", || async {
        (shard_files().is_empty() || shard_files().iter().any(|path| path.ends_with("tombstone")))
            .then_some(())
    })
    .await;
    let older_rows: storage::Result<usize> = (1..time_ranges.len())
        .map(|index| rows_in(&view, index))
        .sum();
    assert_eq!(older_rows.expect("the files still exist"), 1);

    drop(view);
    wait_for("the replica's files to be removed", || async {
        shard_files().is_empty().then_some(())
    })
    .await;
}

/// The destination of the only replica has the complete log long before it can fetch a file that
/// was written during the move.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn replica_is_removed_only_after_its_replacement_has_all_files() {
    let mut cluster = TestCluster::new(&["storage", "storage"], 1);
    cluster.replicas = Some(1);
    cluster.start(&[0], Some(1)).await;
    cluster.start(&[1], None).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    cluster
        .node(0)
        .placement_service()
        .set_placement(
            ShardId(0),
            vec![cluster.node(0).node_id()],
            vec![cluster.node(1).node_id()],
        )
        .await
        .unwrap();
    wait_for_rows(cluster.node(1), &table, &rows).await;

    cluster.file_requests_to_fail.store(8, Relaxed);
    write_points(cluster.node(0), &table, 1, 0..40, &mut rows).await;
    // While both replicas vote, the flush waits for the other one to fetch its files.
    wait_for("a flush", || async {
        cluster.node(0).maintenance_service().flush(None).await.ok()
    })
    .await;
    wait_for("the shard to leave", || async {
        cluster
            .node(0)
            .router()
            .read_stale(ShardId(0))
            .is_err()
            .then_some(())
    })
    .await;

    write_points(cluster.node(1), &table, 2, 0..40, &mut rows).await;
    cluster
        .node(1)
        .maintenance_service()
        .flush(None)
        .await
        .expect("the replica has the files of all manifest edits");
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// The first of the remaining replicas has no space for files.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn departing_leader_transfers_to_the_first_complete_replica() {
    let mut cluster = TestCluster::new(&["storage"; 4], 1);
    cluster.start(&[0, 1, 2, 3], Some(4)).await;
    let shard = ShardId(0);
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    let leader = wait_for("the preferred leader to be elected", || async {
        let leader = cluster.wait_for_leader(shard).await;
        (cluster.node(leader).metadata().replicas(shard)[0] == cluster.node(leader).node_id())
            .then_some(leader)
    })
    .await;

    let ids: Vec<_> = (0..4).map(|i| cluster.node(i).node_id()).collect();
    let original = cluster.node(leader).metadata().replicas(shard);
    let remaining: Vec<_> = original
        .iter()
        .copied()
        .filter(|id| *id != ids[leader])
        .collect();
    let new = ids
        .iter()
        .copied()
        .find(|id| !original.contains(id))
        .unwrap();

    let full = &cluster.hosts[ids.iter().position(|id| *id == remaining[0]).unwrap()].disk;
    full.set_capacity(full.files().iter().map(|(_, bytes)| bytes).sum());
    cluster
        .node(leader)
        .maintenance_service()
        .flush(None)
        .await
        .unwrap();

    cluster
        .node(leader)
        .placement_service()
        .set_placement(shard, original, vec![remaining[0], remaining[1], new])
        .await
        .unwrap();
    wait_for("the shard to leave", || async {
        cluster
            .node(leader)
            .router()
            .read_stale(shard)
            .is_err()
            .then_some(())
    })
    .await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// The destination is unreachable, so every node must still report the shard at its source.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn status_reports_actual_replicas_not_the_target_placement() {
    let mut cluster = TestCluster::new(&["storage"; 4], 1);
    cluster.replicas = Some(1);
    cluster.start(&[0, 1, 2, 3], Some(4)).await;

    let shard = ShardId(0);
    let holder = cluster.wait_for_leader(shard).await;
    let [offline, other] = [1, 2].map(|i| (holder + i) % 4);
    let from = cluster.node(holder).node_id();
    let to = cluster.node(offline).node_id();

    cluster.kill(offline);
    wait_for("the move to be committed", || async {
        cluster
            .node(other)
            .placement_service()
            .set_placement(shard, vec![from], vec![to])
            .await
            .ok()
    })
    .await;
    wait_for("all nodes to receive the new placement", || async {
        (0..4)
            .all(|i| i == offline || cluster.node(i).metadata().replicas(shard) == [to])
            .then_some(())
    })
    .await;

    let holders = [cluster.hosts[holder].name.clone()];
    assert_eq!(
        cluster
            .node(other)
            .status_service()
            .cluster_shard_stats()
            .await[0]
            .replicas,
        holders
    );
    assert_eq!(
        cluster
            .node(holder)
            .status_service()
            .cluster_shard_stats()
            .await[0]
            .replicas,
        holders
    );

    // The holder is temporarily unresponsive.
    assert_eq!(
        cluster.node(other).status_service().shard_status()[0].replicas,
        holders
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn storage_node_marked_dead_rejoins_when_it_returns() {
    let mut cluster = TestCluster::new(&["storage"; 4], 2);
    cluster.dead_node_timeout = Duration::from_secs(1);
    cluster.start(&[0, 1, 2, 3], Some(4)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    let offline = cluster.node(3).node_id();
    cluster.kill(3);
    let state = |cluster: &TestCluster| {
        cluster
            .node(0)
            .metadata()
            .node(offline)
            .map(|node| node.state)
    };
    wait_for("the node to be marked dead", || async {
        (state(&cluster) == Some(cluster::NodeState::Gone)).then_some(())
    })
    .await;

    wait_for("its replicas to be rebuilt elsewhere", || async {
        cluster
            .node(0)
            .metadata()
            .shards()
            .iter()
            .all(|shard| {
                !cluster
                    .node(0)
                    .metadata()
                    .replicas(*shard)
                    .contains(&offline)
            })
            .then_some(())
    })
    .await;
    write_points(cluster.node(0), &table, 1, 0..40, &mut rows).await;

    cluster.start(&[3], None).await;
    wait_for("the node to become active again", || async {
        (state(&cluster) == Some(cluster::NodeState::Active)).then_some(())
    })
    .await;

    // Its peers accept its messages again, so it can lead a shard.
    let shard = cluster.node(0).metadata().shards()[0];
    let original = cluster.node(0).metadata().replicas(shard);
    let to: Vec<_> = [offline]
        .into_iter()
        .chain(original.iter().copied().take(2))
        .collect();
    wait_for("the placement change", || async {
        cluster
            .node(0)
            .placement_service()
            .set_placement(
                shard,
                cluster.node(0).metadata().replicas(shard),
                to.clone(),
            )
            .await
            .ok()
    })
    .await;
    wait_for("the node to become the leader", || async {
        (cluster.node(0).router().leader(shard) == Some(offline)
            || cluster.node(1).router().leader(shard) == Some(offline))
        .then_some(())
    })
    .await;

    write_points(cluster.node(1), &table, 2, 0..40, &mut rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn stopped_drained_node_is_marked_dead() {
    let mut cluster = TestCluster::new(&["storage"; 4], 1);
    cluster.dead_node_timeout = Duration::from_secs(1);
    cluster.start(&[0, 1, 2, 3], Some(4)).await;
    let drained = cluster.node(3).node_id();
    cluster
        .node(0)
        .placement_service()
        .set_node_state(drained, cluster::NodeState::Draining)
        .await
        .unwrap();
    cluster.kill(3);
    wait_for("the node to be marked dead", || async {
        (cluster.node(0).metadata().node(drained)?.state == cluster::NodeState::Gone).then_some(())
    })
    .await;
}

/// The new node's disk has space for the node but not for a shard. An operator moves two shards to
/// it anyway, and then another node dies.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn replicas_of_a_dead_node_are_rebuilt_despite_stalled_moves() {
    let mut cluster = TestCluster::new(&["storage"; 5], 4);
    // Each slow node that is mistakenly marked dead costs another move to the full disk and another
    // stall timeout.
    cluster.dead_node_timeout = Duration::from_secs(5);
    cluster.start(&[0, 1, 2, 3], Some(4)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    let disk = &cluster.hosts[4].disk;
    disk.set_capacity(3 << 20);
    disk.fail_file_creation("/data/shards".as_ref(), std::io::ErrorKind::StorageFull);
    cluster.start(&[4], None).await;

    let small = cluster.node(4).node_id();
    let nodes = [0, 1, 2].map(|i| cluster.node(i).clone());
    for &shard in &nodes[0].metadata().shards()[..2] {
        wait_for("a move to the new node", || async {
            let original = nodes[0].metadata().replicas(shard);
            let to = original
                .iter()
                .copied()
                .filter(|node| *node != small)
                .take(2)
                .chain([small])
                .collect();
            nodes[0]
                .placement_service()
                .set_placement(shard, original, to)
                .await
                .ok()
        })
        .await;
    }

    cluster.kill(3);
    let alive_ids = nodes.each_ref().map(|node| node.node_id());
    wait_for("the dead node's replicas to be rebuilt", || async {
        let placed = |shard: &ShardId| {
            nodes[0]
                .metadata()
                .replicas(*shard)
                .iter()
                .all(|node| alive_ids.contains(node))
        };
        nodes[0]
            .metadata()
            .shards()
            .iter()
            .all(placed)
            .then_some(())
    })
    .await;

    write_points(&nodes[0], &table, 1, 0..40, &mut rows).await;
    for node in &nodes {
        wait_for_rows(node, &table, &rows).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn replicas_of_a_dead_node_avoid_a_full_disk() {
    let mut cluster = TestCluster::new(&["storage"; 5], 1);
    cluster.start(&[0, 1, 2, 3], Some(4)).await;

    // This node has the lowest id, so it would be chosen among equally loaded nodes.
    cluster.hosts[4].disk.set_capacity(3 << 20);
    cluster.start(&[4], None).await;
    let small = cluster.node(4).node_id();
    let shard = cluster.node(4).metadata().shards()[0];
    let node = cluster.node(4).clone();
    assert!(
        node.metadata()
            .nodes()
            .iter()
            .all(|other| small <= other.id)
    );

    wait_for("the node to respond to a liveness probe", || async {
        node.metadata()
            .voters()
            .await
            .ok()?
            .contains(&small)
            .then_some(())
    })
    .await;

    let dead = (0..4)
        .find(|&i| node.metadata().replicas(shard).last() == Some(&cluster.node(i).node_id()))
        .unwrap();
    let dead_id = cluster.node(dead).node_id();
    cluster.kill(dead);
    wait_for("the node to be marked dead", || async {
        node.placement_service()
            .set_node_state(dead_id, cluster::NodeState::Gone)
            .await
            .ok()
    })
    .await;

    wait_for("a new placement", || async {
        (!node.metadata().replicas(shard).contains(&dead_id)).then_some(())
    })
    .await;
    assert!(
        node.metadata()
            .operations()
            .iter()
            .all(|operation| !operation.to.contains(&small)),
        "{:?}",
        node.metadata().operations()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn stateless_node_is_dropped_when_offline_and_registers_again() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage", "ingest", "query"], 1);
    cluster.dead_node_timeout = Duration::from_secs(1);
    cluster.start(&[0, 1, 2, 3, 4], Some(3)).await;
    let names = |node: &Arc<Cluster>| {
        node.metadata()
            .nodes()
            .into_iter()
            .map(|n| n.name)
            .collect::<Vec<_>>()
    };
    let all = wait_for("all nodes to register", || async {
        Some(names(cluster.node(0))).filter(|names| names.len() == 5)
    })
    .await;
    cluster.kill(4);
    wait_for("the dead node to be dropped", || async {
        (names(cluster.node(0)).len() == 4).then_some(())
    })
    .await;
    assert!(!names(cluster.node(0)).contains(&"n5".to_owned()));
    cluster.start(&[4], None).await;
    assert_eq!(names(cluster.node(4)), all);
    wait_for("the node to be listed again", || async {
        (names(cluster.node(3)) == all).then_some(())
    })
    .await;

    // If the node is marked dead while it is running, it registers again.
    let dropped = cluster.node(4).node_id();
    cluster
        .node(0)
        .placement_service()
        .set_node_state(dropped, cluster::NodeState::Gone)
        .await
        .unwrap();
    wait_for("the node to register again", || async {
        (names(cluster.node(0)) == all).then_some(())
    })
    .await;
}

/// The name previously belonged to a storage node, and removed storage nodes stay in the metadata
/// forever.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn dropped_node_registers_again_under_the_name_of_a_removed_node() {
    let mut cluster = TestCluster::new(&["storage"; 4], 1);
    cluster.start(&[0, 1, 2, 3], Some(3)).await;
    cluster.kill(3);
    cluster.hosts[3].disk = FaultInjectionFileSystem::new(50);
    cluster.hosts[3].roles = "query".parse().unwrap();
    cluster.start(&[3], None).await;
    let id = cluster.node(3).node_id();
    cluster
        .node(0)
        .placement_service()
        .set_node_state(id, cluster::NodeState::Gone)
        .await
        .unwrap();
    wait_for("the node to register again", || async {
        cluster.node(0).metadata().node(id)
    })
    .await;
}

/// Two of the three metadata voters are restarted with a different role at the same time.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn nodes_that_lose_the_storage_role_release_their_replicas() {
    let mut cluster = TestCluster::new(&["storage"; 4], 2);
    cluster.start(&[0, 1, 2], Some(3)).await;
    cluster.start(&[3], None).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    for i in [0, 1] {
        cluster.kill(i);
        cluster.hosts[i].roles = "query".parse().unwrap();
    }
    cluster.start(&[0, 1], None).await;
    write_points(cluster.node(0), &table, 1, 0..40, &mut rows).await;

    wait_for("the nodes to release their replicas and votes", || async {
        let has_replicas = |i: usize| {
            cluster
                .node(i)
                .metadata()
                .shards()
                .iter()
                .any(|shard| cluster.node(i).router().read_stale(*shard).is_ok())
        };
        let voter_count = recovery::voter_count(
            cluster.node(3),
            cluster.node(2).node_id(),
            "/peer/v1/metadata/member",
        )
        .await;
        (!has_replicas(0) && !has_replicas(1) && voter_count == Some(2)).then_some(())
    })
    .await;

    // The cluster no longer depends on them.
    cluster.kill(0);
    cluster.kill(1);
    write_points(cluster.node(2), &table, 2, 0..40, &mut rows).await;
    cluster
        .node(3)
        .catalog_service()
        .create_database("another", None, None)
        .await
        .unwrap();
    assert_eq!(cluster.read_rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn shard_without_quorum_recovers_from_a_survivor_or_restarts_empty() {
    let mut cluster = TestCluster::new(&["storage"; 7], 7);
    cluster.start(&[0, 1, 2, 3, 4, 5, 6], Some(7)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..200, &mut rows).await;

    let ids: Vec<_> = (0..7).map(|i| cluster.node(i).node_id()).collect();
    let placed = |cluster: &TestCluster, shard| {
        cluster
            .node(0)
            .metadata()
            .replicas(shard)
            .iter()
            .map(|id| ids.iter().position(|i| i == id).unwrap())
            .collect::<Vec<_>>()
    };

    let shards = cluster.node(0).metadata().shards();
    let error = cluster
        .node(0)
        .recovery()
        .recover_shard(shards[0])
        .await
        .unwrap_err();
    assert!(
        matches!(error, cluster::Error::QuorumNotLost { .. }),
        "{error}"
    );

    // Kill three nodes, at most two of which are metadata voters. One shard loses all replicas, and
    // others keep one.
    let voters: Vec<_> = {
        let mut all: Vec<usize> = (0..7).collect();
        all.sort_by_key(|i| ids[*i]);
        all[..5].to_vec()
    };
    let lost = *shards
        .iter()
        .find(|s| {
            placed(&cluster, **s)
                .iter()
                .filter(|i| voters.contains(i))
                .count()
                <= 2
        })
        .expect("one of seven");

    let dead = placed(&cluster, lost);
    let alive = (0..7).find(|i| !dead.contains(i)).unwrap();
    let survivors_of = |cluster: &TestCluster, shard| {
        placed(cluster, shard)
            .into_iter()
            .filter(|i| !dead.contains(i))
            .collect::<Vec<_>>()
    };
    let minority: Vec<ShardId> = shards
        .iter()
        .copied()
        .filter(|s| survivors_of(&cluster, *s).len() == 1)
        .collect();
    assert!(!minority.is_empty());

    for &shard in &minority {
        let survivor = cluster.node(survivors_of(&cluster, shard)[0]).clone();
        let all = wait_for("a read on the leader", || async {
            Some(scan_rows(
                &cluster
                    .node(cluster.wait_for_leader(shard).await)
                    .router()
                    .read(shard)
                    .await
                    .ok()?,
                &table,
            ))
        })
        .await;
        wait_for("the future survivor to catch up", || async {
            (scan_rows(&survivor.router().read_stale(shard).unwrap().0, &table) == all)
                .then_some(())
        })
        .await;
    }

    for &i in &dead {
        cluster.kill(i);
    }
    let node = cluster.node(alive).clone();
    wait_for("a new metadata leader", || async {
        node.metadata().refresh().await.ok()
    })
    .await;

    let range = |shard| {
        node.shard_map()
            .ranges
            .iter()
            .find(|r| r.shard == shard)
            .cloned()
            .unwrap()
    };

    for shard in minority.iter().copied().chain([lost]) {
        let survivors = survivors_of(&cluster, shard);
        let recovered = node.recovery().recover_shard(shard).await.unwrap();
        assert_eq!(
            (recovered.hash_start, recovered.hash_last),
            (range(shard).start, range(shard).last)
        );
        assert_eq!(recovered.lost.len(), 3 - survivors.len());
        assert_eq!(recovered.log_end.is_some(), shard != lost, "{recovered:?}");
        if let Some(survivor) = survivors.first() {
            assert_eq!(recovered.node, format!("n{}", survivor + 1));
            assert_eq!(recovered.log_end.unwrap().arrived_ns, Some(NOW.0));
        }
    }

    // Only the rows of the shard without a surviving replica are lost.
    let database = node.catalog().database(DATABASE).unwrap().id;
    rows.retain(|(device, _), _| {
        node.shard_map()
            .range_of(routing_hash_of_tag(database, device))
            .shard
            != lost
    });
    assert!(rows.len() < 200 && rows.len() > 100);
    assert_eq!(cluster.read_rows(&table).await, rows);

    write_points(&node, &table, 1, 0..200, &mut rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
    wait_for("three voters for every shard", || async {
        let is_fully_replicated = |shard: &ShardId| {
            node.metadata().replicas(*shard).len() == 3
                && node.metadata().replicas(*shard).iter().all(|id| {
                    ids.iter()
                        .position(|i| i == id)
                        .is_some_and(|i| !dead.contains(&i))
                })
        };
        node.metadata()
            .shards()
            .iter()
            .all(is_fully_replicated)
            .then_some(())
    })
    .await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn recovery_does_not_remove_a_slow_node() {
    let mut cluster = TestCluster::new(&["storage"; 3], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    write_points(cluster.node(0), &table, 0, 0..4, &mut Rows::new()).await;
    cluster.drop_status_probes.store(true, Relaxed);
    let error = cluster
        .node(0)
        .recovery()
        .recover_shard(ShardId(0))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("no node was removed"), "{error}");
    assert!(
        cluster
            .node(0)
            .metadata()
            .nodes()
            .iter()
            .all(|node| !node.is_removed)
    );
}

/// Both nodes that hold the shard have just restarted, and the third node could host an empty
/// replica.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn recovery_does_not_remove_a_replica_that_is_still_opening() {
    let mut cluster = TestCluster::new(&["storage"; 3], 1);
    cluster.replicas = Some(2);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let shard = ShardId(0);
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    let holder_ids = cluster.node(0).metadata().replicas(shard);
    let other = (0..3)
        .find(|i| !holder_ids.contains(&cluster.node(*i).node_id()))
        .expect("one of the three nodes has no replica");
    let holders = [(other + 1) % 3, (other + 2) % 3];
    let client = cluster.node(other).clone();

    for i in holders {
        cluster.kill(i);
    }
    let names = holders.map(|i| cluster.hosts[i].name.clone());
    let gate_guard = cluster.open_gate.close();
    let ((), recovered) = tokio::join!(cluster.start(&holders, None), async {
        let peers = client.peers().expect("node has peers");
        for &node in &holder_ids {
            let is_opening = || async {
                peers
                    .call(
                        node,
                        cluster::rpc::ConnectionClass::Requests,
                        "/peer/v1/clock",
                        "",
                    )
                    .await
                    .ok()
            };
            wait_for(
                "the node to serve requests while its replicas are still opening",
                is_opening,
            )
            .await;
        }
        let recovered = client.recovery().recover_shard(shard).await;
        drop(gate_guard);
        recovered
    });

    let error = recovered.expect_err("both replicas are intact");
    assert!(
        matches!(&error, cluster::Error::PeerFailed { node, .. } if names.contains(node)),
        "{error}"
    );
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// The destination knows the leader but has no log entries when the only node that holds the shard
/// is lost.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn lost_shard_restarts_empty_on_the_destination_of_its_move() {
    let mut cluster = TestCluster::new(&["storage"; 3], 1);
    cluster.replicas = Some(1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let shard = ShardId(0);
    write_points(cluster.node(0), &table, 0, 0..40, &mut Rows::new()).await;
    cluster
        .node(0)
        .maintenance_service()
        .flush(None)
        .await
        .unwrap();

    let from = cluster.wait_for_leader(shard).await;
    let to = (from + 1) % 3;
    let client = cluster.node((from + 2) % 3).clone();
    let [source, destination] = [from, to].map(|i| cluster.node(i).node_id());
    cluster
        .blocked_downloads
        .send_replace(HashSet::from([destination.to_string()]));

    client
        .placement_service()
        .set_placement(shard, vec![source], vec![destination])
        .await
        .unwrap();
    wait_for("a file transfer to start", || async {
        let files = cluster.hosts[to].disk.files();
        files
            .iter()
            .any(|(path, _)| path.starts_with("/data/shards/0/data/incoming"))
            .then_some(())
    })
    .await;

    cluster.kill(from);
    wait_for("a new metadata leader", || async {
        client.metadata().refresh().await.ok()
    })
    .await;

    let recovered = client.recovery().recover_shard(shard).await.unwrap();
    assert_eq!(
        (recovered.node, recovered.log_end),
        (cluster.hosts[to].name.clone(), None)
    );
    assert!(
        client.metadata().node(source).unwrap().is_removed,
        "the old node could otherwise return with a diverged replica"
    );

    let mut rows = Rows::new();
    write_points(&client, &table, 1, 0..40, &mut rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// A replayed log is applied only once its last entries are committed, which happens after the
/// replica becomes the sole leader.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn recovered_replica_serves_no_partial_data() {
    let mut cluster = TestCluster::new(&["storage"; 5], 1);
    cluster.start(&[0, 1, 2, 3, 4], Some(5)).await;
    let table = cluster.create_table().await;
    let shard = ShardId(0);

    let dead: Vec<usize> = (0..5)
        .filter(|i| {
            cluster
                .node(0)
                .metadata()
                .replicas(shard)
                .contains(&cluster.node(*i).node_id())
        })
        .collect();
    let node = cluster
        .node((0..5).find(|i| !dead.contains(i)).unwrap())
        .clone();

    let points: Vec<(i64, f64)> = (0..30_000).map(|time| (time, 0.5)).collect();
    for device in 0..10 {
        let (_, request) = shard_write(&node, &table, device, &format!("phone-{device}"), &points);
        node.router().write(shard, request).await.unwrap();
        if device == 0 {
            node.maintenance_service().flush(None).await.unwrap();
        }
    }

    let survivor = cluster.wait_for_leader(shard).await;
    for &i in &dead {
        cluster.kill(i);
    }
    let recovered = async {
        let applied_index =
            || async { node.status_service().cluster_shard_stats().await[0].applied };
        wait_for("the surviving replica", applied_index).await;
        node.recovery().recover_shard(shard).await.unwrap()
    };
    let restarted = [survivor];
    let ((), recovered) = tokio::join!(cluster.start(&restarted, None), recovered);
    assert_eq!(recovered.lost.len(), 2);

    let (stale, age) = cluster.node(survivor).router().read_stale(shard).unwrap();
    let view = cluster.node(survivor).router().read(shard).await.unwrap();
    assert_eq!(scan_rows(&view, &table).len(), 300_000);
    assert!(
        age.is_none() || scan_rows(&stale, &table).len() == 300_000,
        "partial data is reported with a staleness of {age:?}"
    );
}

/// Only the replica's directory is lost, not the node's other directories: first on the leader,
/// then on a follower.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn wiped_replica_rejoins_with_a_new_id() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    for round in 1..3 {
        let leader = cluster.wait_for_leader(ShardId(0)).await;
        let victim = if round == 1 { leader } else { (leader + 1) % 3 };
        let others: Vec<usize> = (0..3).filter(|i| *i != victim).collect();
        cluster.kill(victim);
        cluster.hosts[victim]
            .disk
            .remove_dir_all(&PathBuf::from("/data/shards/0"))
            .unwrap();
        write_points(cluster.node(others[0]), &table, 2 * round, 0..40, &mut rows).await;

        // Restart twice: the second startup must not mistake the new replica for the old one
        // either.
        cluster.start(&[victim], None).await;
        cluster.kill(victim);
        cluster.start(&[victim], None).await;
        let node = cluster.node(victim).clone();
        wait_for("the replica to catch up", || async {
            (scan_rows(&node.router().read_stale(ShardId(0)).ok()?.0, &table) == rows).then_some(())
        })
        .await;

        let client = cluster.node(others[0]).clone();
        let id = node.node_id();
        wait_for("the replica to become a voter under its new id", || async {
            let peers = client.peers().expect("node has peers");
            let status = peers
                .call(
                    id,
                    cluster::rpc::ConnectionClass::Requests,
                    "/peer/v1/shards/0/leader",
                    "",
                )
                .await
                .ok()?;
            let status: serde_json::Value = serde_json::from_slice(&status).ok()?;
            let is_voter = status["voters"]
                .as_array()?
                .iter()
                .any(|voter| voter.as_u64() == Some(id.0));
            (status["is_in_membership"] == true && is_voter).then_some(())
        })
        .await;
        drop((client, node));

        // With one of the other nodes down, no write is acknowledged without the new replica.
        cluster.kill(others[0]);
        write_points(
            cluster.node(others[1]),
            &table,
            2 * round + 1,
            0..40,
            &mut rows,
        )
        .await;
        cluster.start(&[others[0]], None).await;
        assert_eq!(cluster.read_rows(&table).await, rows);
    }
}

/// The entries that the wiped replica had acknowledged exist only on the third replica, which is
/// offline.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn wiped_replica_does_not_acknowledge_for_its_predecessor() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    let old = cluster.wait_for_leader(ShardId(0)).await;
    let wiped = (old + 1) % 3;
    let offline = (old + 2) % 3;
    cluster.partition(&[&[old], &[wiped, offline]]);
    write_points(cluster.node(offline), &table, 1, 0..40, &mut rows).await;

    cluster.kill(offline);
    cluster.kill(wiped);
    cluster.hosts[wiped]
        .disk
        .remove_dir_all(&PathBuf::from("/data/shards/0"))
        .unwrap();
    cluster.heal();
    cluster.start(&[wiped], None).await;

    let (range, lost) = shard_write(cluster.node(old), &table, 9, "device-1", &[(9, 9.0)]);
    for victim in [old, wiped] {
        let node = cluster.node(victim).clone();
        let results = tokio::time::timeout(Duration::from_secs(3), async {
            tokio::join!(
                node.router().read(ShardId(0)),
                node.router().write(range.shard, lost.clone())
            )
        });
        if let Ok((read, written)) = results.await {
            assert!(
                read.is_err() && written.is_err(),
                "these two replicas do not have the acknowledged writes"
            );
        }
    }

    cluster.start(&[offline], None).await;
    write_points(cluster.node(offline), &table, 2, 0..40, &mut rows).await;
    let actual = cluster.read_rows(&table).await;
    assert!(
        rows.iter()
            .all(|(key, value)| actual.get(key) == Some(value)),
        "acknowledged rows were lost"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn missing_sole_replica_is_not_recreated_empty() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.replicas = Some(1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    let victim = cluster.wait_for_leader(ShardId(0)).await;
    cluster.kill(victim);
    cluster.hosts[victim]
        .disk
        .remove_dir_all(&PathBuf::from("/data/shards/0"))
        .unwrap();
    for _ in 0..2 {
        cluster.start(&[victim], None).await;
        assert!(
            cluster
                .node(victim)
                .router()
                .read(ShardId(0))
                .await
                .is_err(),
            "a missing replica must not serve reads"
        );
        cluster.kill(victim);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn drop_succeeds_with_an_unreachable_shard_and_reaches_it_later() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 3);
    cluster.replicas = Some(1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    for (round, name) in (0..).zip([TABLE, "watch"]) {
        let table = cluster.create_table_named(name).await;
        write_points(cluster.node(0), &table, round, 0..60, &mut Rows::new()).await;
    }
    cluster
        .node(0)
        .maintenance_service()
        .flush(None)
        .await
        .unwrap();

    let dead = cluster.wait_for_leader(ShardId(0)).await;
    assert!(!cluster.node(dead).status_service().files().is_empty());
    cluster.kill(dead);
    let alive = (dead + 1) % 3;
    cluster
        .node(alive)
        .catalog_service()
        .drop_database(DATABASE, cluster::Removal::Immediate)
        .await
        .expect("drop commits");

    cluster.start(&[dead], None).await;
    wait_for("the rows to be deleted", || async {
        cluster
            .node(dead)
            .status_service()
            .files()
            .is_empty()
            .then_some(())
    })
    .await;
}

/// The shard has no file of the table from which it could detect the drop.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn shard_that_missed_a_drop_rejects_writes_to_the_table() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 3);
    cluster.replicas = Some(1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let tables = [
        cluster.create_table_named(TABLE).await,
        cluster.create_table_named("watch").await,
    ];

    let dead = cluster.wait_for_leader(ShardId(0)).await;
    let alive = (dead + 1) % 3;
    let requests = tables.each_ref().map(|table| {
        let mut requests = (0..).map(|device| {
            shard_write(
                cluster.node(alive),
                table,
                device,
                &format!("phone-{device}"),
                &[(0, 1.0)],
            )
        });
        requests
            .find(|(range, _)| range.shard == ShardId(0))
            .expect("some device maps to this shard")
            .1
    });

    cluster.kill(dead);
    cluster
        .node(alive)
        .catalog_service()
        .drop_database(DATABASE, cluster::Removal::Immediate)
        .await
        .expect("drop commits");

    cluster.start(&[dead], None).await;
    cluster
        .node(dead)
        .metadata()
        .refresh()
        .await
        .expect("metadata has a leader");

    for (sender, request) in [alive, dead].into_iter().zip(requests) {
        assert_eq!(
            *cluster
                .node(sender)
                .router()
                .write(ShardId(0), request)
                .await
                .expect("shard has a leader")
                .outcome(),
            ApplyOutcome::TableDropped,
            "node {sender}"
        );
    }
}
