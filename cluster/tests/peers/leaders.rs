//! Leader failover, leadership transfer and catch-up of members that were offline.

use std::path::Path;
use std::time::Instant;

use cluster::rpc::ConnectionClass;
use model::time::DAY;

use super::*;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn dead_leader_is_replaced_without_data_loss() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage", "ingest"], 2);
    cluster.start(&[0, 1, 2, 3], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(3), &table, 0, 0..40, &mut rows).await;
    for round in 1..4 {
        let dead = cluster.wait_for_leader(ShardId(0)).await;
        cluster.kill(dead);
        write_points(cluster.node(3), &table, round, 0..40, &mut rows).await;
        assert_eq!(cluster.read_rows(&table).await, rows);
        cluster.start(&[dead], None).await;
    }
    assert_eq!(cluster.read_rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn retention_change_waits_only_once_for_a_leaderless_shard() {
    let mut cluster = TestCluster::new(&["storage"; 3], 3);
    cluster.replicas = Some(1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let week = Some(7 * DAY);
    for i in 0..10 {
        cluster
            .node(0)
            .catalog_service()
            .create_database(&format!("fleet-{i}"), None, week)
            .await
            .unwrap();
    }
    cluster.kill(2);
    // Use a node other than the one that sent the earlier retention cutoffs to the shards.
    let node = cluster.node(1).clone();
    let result = tokio::time::timeout(
        TIMEOUT,
        node.catalog_service()
            .set_retention("fleet-0", Some(DAY), cluster::Removal::Immediate),
    )
    .await;
    result
        .expect("the dead shard is waited for only once")
        .expect("the change commits, and the shard receives it once it has a leader");
    let database = node.catalog().database("fleet-0").unwrap().clone();
    assert!(
        node.metadata()
            .retention_cutoff(&database)
            .is_some_and(|cutoff| cutoff.0 > NOW.0 - 2 * DAY),
        "{database:?}"
    );
}

/// Makes `other` remove the retention when `paused` first reads its clock after it has created the
/// database.
fn remove_retention_at_a_clock_read(paused: Arc<Cluster>, other: Arc<Cluster>) {
    ON_NEXT_CLOCK_READ.set(Some(Box::new(move || {
        if paused.catalog().database(DATABASE).is_none() {
            return remove_retention_at_a_clock_read(paused, other);
        }

        let service = other.catalog_service();
        let removal = service.set_retention(DATABASE, None, cluster::Removal::Immediate);
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(removal))
            .unwrap();
    })));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn retention_removed_during_a_process_pause_expires_nothing() {
    let mut cluster = TestCluster::new(&["storage"; 3], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    remove_retention_at_a_clock_read(cluster.node(0).clone(), cluster.node(1).clone());
    let database = cluster
        .node(0)
        .catalog_service()
        .create_database(DATABASE, None, Some(DAY))
        .await
        .unwrap();
    assert!(ON_NEXT_CLOCK_READ.take().is_none(), "the clock was read");
    assert_eq!(cluster.node(0).metadata().retention_cutoff(&database), None);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn writes_waiting_for_a_leader_share_their_probes() {
    const WRITES: usize = 300;
    let mut cluster = TestCluster::new(&["storage", "storage", "storage", "ingest"], 1);
    cluster.start(&[0, 1, 2, 3], Some(3)).await;
    let shard = ShardId(0);
    let table = cluster.create_table().await;
    let node = cluster.node(3).clone();
    cluster.kill(1);
    cluster.kill(2);
    wait_for("the last replica to lose leadership", || async {
        cluster.node(0).router().read(shard).await.err()
    })
    .await;
    let before = cluster.status_probes.load(Relaxed);
    let start = Instant::now();
    let writes = (0..WRITES).map(|i| {
        node.router().write(
            shard,
            shard_write(&node, &table, i as u64, "phone-1", &[(1, 1.0)]).1,
        )
    });
    let stalled = wait_for("the shard to be stalled", || async {
        node.router().is_stalled(shard).then_some(())
    });
    let (results, ()) = tokio::join!(futures::future::join_all(writes), stalled);
    assert!(results.iter().all(Result::is_err) && !node.router().is_stalled(shard));
    // Each write probes four times itself, and one of them probes every 20 ms. The margin covers
    // the nodes' background probes.
    let probes = cluster.status_probes.load(Relaxed) - before;
    let limit = 4 * WRITES + start.elapsed().as_millis() as usize / 20;
    assert!(probes <= 2 * limit, "{probes} probes");
}

/// Normally, a leader transfers the shard back to its preferred leader after a while.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn cordoned_node_gets_no_leadership_until_it_restarts() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 2);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let shard = ShardId(0);
    let other = ShardId(1);
    let preferred_leader = |cluster: &TestCluster, shard| {
        (0..3)
            .find(|i| cluster.node(*i).node_id() == cluster.node(0).metadata().replicas(shard)[0])
            .unwrap()
    };
    let wait_for_leader = async |cluster: &TestCluster, shard, node: usize| {
        wait_for("the preferred leader to be elected", || async {
            (cluster.wait_for_leader(shard).await == node).then_some(())
        })
        .await;
    };
    let cordoned = preferred_leader(&cluster, shard);
    let other_leader = preferred_leader(&cluster, other);
    assert_ne!(cordoned, other_leader);
    wait_for_leader(&cluster, shard, cordoned).await;
    wait_for_leader(&cluster, other, other_leader).await;
    cluster.node(cordoned).transfer_leadership().await;
    wait_for("the node to lead no group", || async {
        cluster.node(cordoned).led_groups().is_empty().then_some(())
    })
    .await;

    // Move the other shard's leadership away and back. By then, the first shard would have been
    // transferred back too.
    let node = cluster.node(cordoned).clone();
    let original = node.metadata().replicas(other);
    let third = (0..3)
        .find(|i| ![cordoned, other_leader].contains(i))
        .unwrap();
    let mut reordered = original.clone();
    reordered.sort_by_key(|id| *id != cluster.node(third).node_id());
    node.placement_service()
        .set_placement(other, original.clone(), reordered.clone())
        .await
        .unwrap();
    wait_for_leader(&cluster, other, third).await;
    node.placement_service()
        .set_placement(other, reordered, original)
        .await
        .unwrap();
    wait_for_leader(&cluster, other, other_leader).await;
    assert_ne!(cluster.wait_for_leader(shard).await, cordoned);

    cluster.kill(cordoned);
    cluster.start(&[cordoned], None).await;
    wait_for_leader(&cluster, shard, cordoned).await;
}

/// A rolling restart stops the next node as soon as this one is ready.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn node_is_ready_only_after_catching_up() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let shard = ShardId(0);
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    let leader = cluster.wait_for_leader(shard).await;
    let offline = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let id = cluster.node(offline).node_id();
    let client = cluster.node(other).clone();
    cluster.kill(offline);
    write_points(cluster.node(leader), &table, 1, 0..40, &mut rows).await;

    // Delay the leader's messages until the replica has been open for a while.
    let delayed_links = cluster.delayed_links.clone();
    delayed_links.send_replace(HashSet::from([(
        cluster.node(leader).node_id().to_string(),
        offline,
    )]));
    let is_open = || async {
        let response = client
            .peers()?
            .call(
                id,
                ConnectionClass::Requests,
                &format!("/peer/v1/shards/{shard}/leader"),
                "",
            )
            .await
            .ok()?;
        let status: serde_json::Value = serde_json::from_slice(&response).expect("valid JSON");
        (!status["replica"].is_null()).then_some(())
    };
    let restarted = [offline];
    tokio::join!(cluster.start(&restarted, None), async {
        wait_for("the replica to open", is_open).await;
        delayed_links.send_replace(HashSet::new());
    });
    let (view, _) = cluster.node(offline).router().read_stale(shard).unwrap();
    assert_eq!(scan_rows(&view, &table), rows);
}

/// A leader that resumed its old term would not know its commit index and could return less than it
/// had acknowledged.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn quickly_restarted_leader_reads_all_acknowledged_writes() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage", "ingest"], 1);
    cluster.start(&[0, 1, 2, 3], Some(3)).await;
    let shard = ShardId(0);
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    for round in 0..5 {
        write_points(cluster.node(3), &table, round, 0..40, &mut rows).await;
        let leader = cluster.wait_for_leader(shard).await;
        cluster.kill(leader);
        cluster.start(&[leader], None).await;
        let nodes: Vec<_> = (0..3).map(|i| cluster.node(i).clone()).collect();
        let view = wait_for("a successful read", || async {
            let mut reads: Vec<_> = nodes
                .iter()
                .map(|node| Box::pin(node.router().read(shard)))
                .collect();
            while !reads.is_empty() {
                let (read, _, others) = futures::future::select_all(reads).await;
                match read {
                    Ok(view) => return Some(view),
                    Err(_) => reads = others,
                }
            }
            None
        })
        .await;
        assert_eq!(scan_rows(&view, &table), rows, "round {round}");
    }
}

/// A read must confirm leadership with a quorum, because a leader that was just deposed does not
/// know it yet.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn reads_are_linearizable_during_leadership_transfers() {
    const ROUNDS: i64 = 20;
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let shard = ShardId(0);
    let table = cluster.create_table().await;
    let nodes: Vec<_> = (0..3).map(|i| cluster.node(i).clone()).collect();

    let acknowledged = watch::Sender::new(0);
    let reads_done = AtomicUsize::new(0);
    let writing = async {
        let mut rows = Rows::new();
        for round in 0..ROUNDS {
            write_points(&nodes[round as usize % 3], &table, round, 0..1, &mut rows).await;
            acknowledged.send_replace(rows.len());

            // Make sure that each round is read, and change the leader every few rounds.
            let reads_before = reads_done.load(Relaxed);
            wait_for("a read", || async {
                (reads_done.load(Relaxed) > reads_before + 3).then_some(())
            })
            .await;
            if round % 3 == 0 {
                nodes[cluster.wait_for_leader(shard).await]
                    .transfer_leadership()
                    .await;
            }
        }
        acknowledged.send_replace(usize::MAX);
    };

    let reading = nodes.iter().map(|node| async {
        loop {
            let before = *acknowledged.borrow();
            if before == usize::MAX {
                return;
            }
            match node.router().read(shard).await {
                Ok(view) => {
                    let rows = scan_rows(&view, &table).len();
                    assert!(
                        rows >= before,
                        "a view has {rows} rows, but {before} were acknowledged before the read"
                    );
                    reads_done.fetch_add(1, Relaxed);
                }
                Err(_) => tokio::task::yield_now().await,
            }
        }
    });

    tokio::join!(writing, futures::future::join_all(reading));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn follower_with_a_full_disk_stalls_and_resumes() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    // The WAL is purged once it exceeds 4 MiB.
    (cluster.flush_bytes, cluster.retained_log_bytes) = (1 << 20, 0);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    let leader = cluster.wait_for_leader(ShardId(0)).await;
    let full = (leader + 1) % 3;
    let used: u64 = cluster.hosts[full]
        .disk
        .files()
        .iter()
        .map(|(_, bytes)| bytes)
        .sum();
    cluster.hosts[full].disk.set_capacity(used);

    // Write more than the follower's preallocated WAL segments can hold.
    let mut round = 1;
    let node = cluster.node(leader).clone();
    let follower_rows = |cluster: &TestCluster| {
        scan_rows(
            &cluster
                .node(full)
                .router()
                .read_stale(ShardId(0))
                .unwrap()
                .0,
            &table,
        )
        .len()
    };

    loop {
        for _ in 0..20 {
            write_points(&node, &table, round, 0..400, &mut rows).await;
            round += 1;
        }
        node.maintenance_service().flush(None).await.unwrap();
        if follower_rows(&cluster) + 4_000 < rows.len() {
            break;
        }
        assert!(round < 10_000, "the follower's disk never filled up");
    }
    assert_eq!(cluster.read_rows(&table).await.len(), rows.len());

    let stalled = async || {
        node.status_service()
            .cluster_shard_stats()
            .await
            .swap_remove(0)
            .stalled
    };
    let reports = wait_for("the stall to be reported", || async {
        Some(stalled().await).filter(|reports| !reports.is_empty())
    })
    .await;
    assert_eq!(
        reports.keys().collect::<Vec<_>>(),
        [&cluster.node(full).this_node().name]
    );
    assert!(
        reports.values().all(|reason| reason.contains("disk full")),
        "{reports:?}"
    );

    // The leader does not retain its WAL for the stalled follower.
    let points: Vec<(i64, f64)> = (0..20_000)
        .map(|time| (time, (time as f64).sin()))
        .collect();
    for sequence in 0..30 {
        let request = shard_write(&node, &table, 1_000_000_000 + sequence, "phone-x", &points).1;
        wait_for("memtable capacity", || async {
            node.router().write(ShardId(0), request.clone()).await.ok()
        })
        .await;
    }
    rows.extend(
        points
            .into_iter()
            .map(|(time, celsius)| (("phone-x".to_owned(), NOW.0 + time), celsius)),
    );

    let wal_bytes = || node.status_service().shard_status()[0].wal_bytes;
    wait_for("the leader to purge its WAL", || async {
        (wal_bytes() < 7 << 20).then_some(())
    })
    .await;

    cluster.hosts[full].disk.set_capacity(u64::MAX);
    wait_for_rows(cluster.node(full), &table, &rows).await;
    wait_for("the stall to clear", || async {
        stalled().await.is_empty().then_some(())
    })
    .await;

    write_points(&node, &table, round, 0..40, &mut rows).await;
    wait_for_rows(cluster.node(full), &table, &rows).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn leader_with_a_stalled_disk_steps_down_until_it_recovers() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    let shard = ShardId(0);
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    let preferred = (0..3)
        .find(|&i| cluster.node(i).node_id() == cluster.node(i).metadata().replicas(shard)[0])
        .unwrap();
    let node = cluster.node(preferred).clone();
    let other = cluster.node((preferred + 1) % 3);
    let preferred_is_leader = async || cluster.wait_for_leader(shard).await == preferred;
    wait_for("the preferred leader to be elected", || async {
        preferred_is_leader().await.then_some(())
    })
    .await;

    let stall = cluster.hosts[preferred].sync_gate.close();
    let flush = tokio::spawn(async move { node.maintenance_service().flush(None).await });
    wait_for("a new leader", || async {
        (!preferred_is_leader().await).then_some(())
    })
    .await;

    write_points(other, &table, 1, 0..40, &mut rows).await;
    wait_for("a flush by the new leader", || async {
        tokio::time::timeout(
            Duration::from_secs(10),
            other.maintenance_service().flush(None),
        )
        .await
        .ok()?
        .ok()
    })
    .await;

    drop(stall);
    flush.await.unwrap().unwrap();
    wait_for("the preferred leader to be re-elected", || async {
        preferred_is_leader().await.then_some(())
    })
    .await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// A firewall blocks inbound connections. Outbound connections, and thus heartbeats, still work.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn leader_without_inbound_connectivity_steps_down() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    let shard = ShardId(0);

    let firewalled = cluster.wait_for_leader(shard).await;
    cluster.hosts[firewalled]
        .running
        .as_ref()
        .unwrap()
        .shutdown_tx
        .send(true)
        .unwrap();

    let firewalled_id = cluster.node(firewalled).node_id();
    let other = cluster.node((firewalled + 1) % 3);
    wait_for("a new leader", || async {
        other
            .router()
            .leader(shard)
            .filter(|leader| *leader != firewalled_id)
    })
    .await;
    wait_for("a metadata commit", || async {
        other
            .catalog_service()
            .create_database("another", None, None)
            .await
            .ok()
    })
    .await;

    write_points(other, &table, 0, 0..40, &mut rows).await;
    wait_for_rows(other, &table, &rows).await;
}

/// The first storage node that would be contacted keeps its connections open but never responds.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn stateless_node_skips_an_unresponsive_storage_node() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage", "ingest"], 1);
    cluster.start(&[0, 1, 2, 3], Some(3)).await;
    let first = (0..3).min_by_key(|&i| cluster.node(i).node_id()).unwrap();
    wait_for("a new leader", || async {
        cluster.node(first).transfer_leadership().await;
        cluster.node(first).led_groups().is_empty().then_some(())
    })
    .await;
    cluster.set_connectivity(|from, to| from != first && to != first);
    cluster.kill(3);
    cluster.start(&[3], None).await;
    wait_for("a metadata commit", || async {
        cluster
            .node(3)
            .catalog_service()
            .create_database(DATABASE, None, None)
            .await
            .ok()
    })
    .await;
}

/// The running node is not in the storage nodes' join list, and knows only one address that leads
/// to them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn running_node_rediscovers_storage_nodes_at_new_addresses() {
    let mut cluster = TestCluster::new(&["storage", "storage", "ingest", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(2)).await;
    for i in [0, 1] {
        cluster.kill(i);
    }
    let mut reordered = TestCluster::new(&["storage"; 2], 1).hosts;
    reordered[0] = cluster.hosts.pop().unwrap();
    for (host, new) in cluster.hosts.iter_mut().zip(reordered) {
        (host.listener, host.address) = (new.listener, new.address);
    }
    cluster.hosts[2].address = cluster.hosts[0].address.clone();
    cluster.start(&[0, 1], None).await;
    wait_for("the storage nodes to be rediscovered", || async {
        cluster.node(2).metadata().refresh().await.ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn stateless_node_follows_metadata_leader_changes() {
    let mut cluster = TestCluster::new(&["storage", "storage", "ingest"], 1);
    cluster.start(&[0, 1, 2], Some(2)).await;
    let leader = || {
        (0..2).find(|&i| {
            cluster
                .node(i)
                .led_groups()
                .iter()
                .any(|group| group.contains("metadata"))
        })
    };
    for name in ["one", "two", "three"] {
        cluster
            .node(2)
            .catalog_service()
            .create_database(name, None, None)
            .await
            .expect("the metadata leader is found");
        let before = wait_for("a leader", || async { leader() }).await;
        cluster.node(before).transfer_leadership().await;
        wait_for("another leader", || async {
            leader().filter(|now| *now != before)
        })
        .await;
    }
    cluster
        .node(2)
        .catalog_service()
        .create_database("four", None, None)
        .await
        .expect("the metadata leader is found");
}

/// The leader rejects writes until the transfer, and an ingest node that cached it as the leader
/// finds the new one.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn leader_with_a_full_disk_steps_down() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage", "ingest"], 1);
    cluster.start(&[0, 1, 2, 3], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(3), &table, 0, 0..10, &mut rows).await;
    let full = cluster.wait_for_leader(ShardId(0)).await;
    let used = cluster.hosts[full]
        .disk
        .files()
        .iter()
        .map(|(_, bytes)| bytes)
        .sum();
    cluster.hosts[full].disk.set_capacity(used);
    wait_for("another leader", || async {
        (cluster.wait_for_leader(ShardId(0)).await != full).then_some(())
    })
    .await;
    write_points(cluster.node(3), &table, 2, 0..10, &mut rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn follower_whose_raft_task_has_panicked_is_reported() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    let leader = cluster.wait_for_leader(ShardId(0)).await;
    let follower = &cluster.hosts[(leader + 1) % 3];
    follower.should_panic.store(true, Relaxed);
    write_points(cluster.node(leader), &table, 0, 0..10, &mut rows).await;

    let status = wait_for("the replica to be reported as stopped", || async {
        let (mut shards, _) = cluster.node(leader).status_service().cluster_health().await;
        shards.pop().filter(|shard| shard.stopped.is_some())
    })
    .await;
    let reason = status.stopped.unwrap();
    assert!(
        reason.starts_with(&follower.name) && reason.contains("panicked"),
        "{reason}"
    );
    assert!(status.replication.unwrap().is_under_replicated());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn leader_that_is_out_of_inodes_steps_down() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    let shard = ShardId(0);
    write_points(cluster.node(0), &table, 0, 0..10, &mut rows).await;
    let full = cluster.wait_for_leader(shard).await;
    cluster.hosts[full].disk.fail_file_creation(
        "/data/shards/0/data".as_ref(),
        std::io::ErrorKind::StorageFull,
    );
    wait_for("another leader", || async {
        // Flushes fail on this node but succeed on the next leader.
        let _ = cluster.node(full).maintenance_service().flush(None).await;
        (cluster.wait_for_leader(shard).await != full).then_some(())
    })
    .await;
    write_points(cluster.node(0), &table, 1, 0..10, &mut rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// One follower fetches files so slowly that the leader does not wait for it. It applies the
/// manifest edits without the files and requests them again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn concurrent_requests_for_a_file_download_it_once() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();

    let leader = cluster.wait_for_leader(ShardId(0)).await;
    let slow = (leader + 1) % 3;
    cluster
        .blocked_downloads
        .send_replace(HashSet::from([cluster.node(slow).node_id().to_string()]));

    for round in 0..2 {
        write_points(cluster.node(0), &table, round, 0..40, &mut rows).await;
        cluster
            .node(leader)
            .maintenance_service()
            .flush(None)
            .await
            .unwrap();
    }

    let files = cluster.hosts[slow].disk.files();
    let incoming = files
        .iter()
        .filter(|(path, _)| path.starts_with("/data/shards/0/data/incoming"))
        .count();
    cluster.blocked_downloads.send_replace(HashSet::new());
    assert_eq!(incoming, 2, "{files:?}");

    wait_for("the slow follower to have both files", || async {
        (cluster.node(slow).status_service().files()
            == cluster.node(leader).status_service().files())
        .then_some(())
    })
    .await;
    assert_eq!(
        scan_rows(
            &cluster
                .node(slow)
                .router()
                .read_stale(ShardId(0))
                .unwrap()
                .0,
            &table
        ),
        rows
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn member_behind_the_purged_log_catches_up_from_files() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let shard = ShardId(0);
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    let offline = (0..3)
        .find(|i| Some(cluster.node(*i).node_id()) != cluster.node(0).router().leader(shard))
        .unwrap();
    cluster.kill(offline);
    let online = (offline + 1) % 3;

    for round in 1..4 {
        write_points(cluster.node(online), &table, round, 0..40, &mut rows).await;
        cluster
            .node(online)
            .maintenance_service()
            .flush(None)
            .await
            .unwrap();
    }

    cluster
        .node(online)
        .maintenance_service()
        .compact(None)
        .await
        .unwrap();
    write_points(cluster.node(online), &table, 9, 0..40, &mut rows).await;

    cluster.start(&[offline], None).await;
    let node = cluster.node(offline).clone();
    wait_for("the member to catch up", || async {
        let (view, _) = node.router().read_stale(shard).ok()?;
        (scan_rows(&view, &table) == rows && !node.status_service().files().is_empty())
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn only_the_quorum_side_of_a_partition_acknowledges_writes() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage", "ingest", "ingest"], 1);
    cluster.start(&[0, 1, 2, 3, 4], Some(3)).await;
    let shard = ShardId(0);
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(3), &table, 0, 0..40, &mut rows).await;

    // Isolate the leader together with an ingest node that has not noticed the partition.
    let isolated = cluster.wait_for_leader(shard).await;
    let others: Vec<usize> = [0, 1, 2, 4]
        .into_iter()
        .filter(|i| *i != isolated)
        .collect();
    cluster.partition(&[&others, &[isolated, 3]]);
    let pending_write = shard_write(cluster.node(3), &table, 77_000, "phone-77", &[(77, 1.5)]).1;
    let (at_leader, at_ingest) = tokio::join!(
        cluster
            .node(isolated)
            .router()
            .write(shard, pending_write.clone()),
        cluster.node(3).router().write(shard, pending_write.clone())
    );
    assert!(
        at_leader.is_err() && at_ingest.is_err(),
        "a minority acknowledged a write"
    );
    assert!(
        cluster.node(isolated).router().read(shard).await.is_err(),
        "a minority served a linearizable read"
    );
    for round in 1..4 {
        write_points(cluster.node(4), &table, round, 0..40, &mut rows).await;
    }

    // No side has a quorum.
    cluster.partition(&[&[0, 3], &[1, 4], &[2]]);
    let writes = [3, 4].map(|i| cluster.node(i).router().write(shard, pending_write.clone()));
    assert!(
        futures::future::join_all(writes)
            .await
            .iter()
            .all(Result::is_err)
    );

    cluster.heal();
    wait_for("the retried write to succeed", || async {
        cluster
            .node(3)
            .router()
            .write(shard, pending_write.clone())
            .await
            .ok()
    })
    .await;
    rows.insert(("phone-77".to_owned(), NOW.0 + 77), 1.5);
    write_points(cluster.node(3), &table, 4, 0..40, &mut rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// Peer requests are handled on this test's single thread, as heartbeats are.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn leader_probe_does_no_disk_io_on_the_rpc_thread() {
    let rpc_thread = tokio::spawn(async { std::thread::current().id() })
        .await
        .unwrap();
    let mut cluster = TestCluster::new(&["storage", "ingest"], 1);
    cluster.start(&[0], Some(1)).await;
    cluster.start(&[1], None).await;
    let peers = cluster.node(1).peers().expect("node has peers");
    let call = peers.call(
        cluster.node(0).node_id(),
        ConnectionClass::Requests,
        "/peer/v1/shards/7/leader",
        "",
    );
    call.await.expect("the probe reports no replica");
    let listing_thread = cluster
        .listing_threads
        .lock()
        .unwrap()
        .get(Path::new("/data/shards/7"))
        .copied();
    assert!(
        listing_thread.is_some_and(|listing_thread| listing_thread != rpc_thread),
        "{listing_thread:?}"
    );
}

/// The leader has written files that no follower fetches, and keeps retrying.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn leader_partitioned_during_a_flush_can_shut_down() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    let leader = cluster.wait_for_leader(ShardId(0)).await;
    let node = cluster.node(leader).clone();
    cluster.file_requests_to_fail.store(usize::MAX, Relaxed);
    node.maintenance_service()
        .flush(None)
        .await
        .expect_err("no follower can fetch files");
    cluster.partition(&[&[leader], &[(leader + 1) % 3, (leader + 2) % 3]]);
    tokio::time::timeout(TIMEOUT, node.shutdown())
        .await
        .expect("shutdown completes");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn shutdown_with_a_write_in_flight_is_not_a_replica_failure() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let shard = ShardId(0);
    let table = cluster.create_table().await;
    let leader = cluster.wait_for_leader(shard).await;
    let node = cluster.node(leader).clone();
    write_points(&node, &table, 0, 0..1, &mut Rows::new()).await;
    cluster.partition(&[&[leader], &[(leader + 1) % 3, (leader + 2) % 3]]);
    let (written, ()) = tokio::join!(
        node.router().write(
            shard,
            shard_write(&node, &table, 1, "phone-1", &[(1, 1.0)]).1
        ),
        node.shutdown()
    );
    assert_eq!(
        written.expect_err("the write was not replicated").kind(),
        model::ErrorKind::Unavailable
    );
    let read = node.router().read_stale(shard).err();
    assert!(
        !matches!(read, Some(cluster::Error::Stopped { .. })),
        "{read:?}"
    );
}

/// A follower is isolated for a while and then receives messages only from the deposed leader.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn heartbeats_of_a_deposed_leader_do_not_reset_staleness() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let shard = ShardId(0);
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 1, 0..1, &mut rows).await;
    for i in 0..3 {
        // The follower would not vote for a candidate that is missing one of its entries.
        wait_for_rows(cluster.node(i), &table, &rows).await;
    }

    let old = cluster.wait_for_leader(shard).await;
    let new = (old + 1) % 3;
    let follower = (old + 2) % 3;
    cluster.set_connectivity(|from, to| (from, to) == (new, follower));
    let [at_old, at_new, at_follower] = [old, new, follower].map(|i| cluster.node(i).clone());
    wait_for("another leader", || async {
        (at_follower.router().leader(shard) == Some(at_new.node_id())).then_some(())
    })
    .await;

    // The old leader does not have this entry, so it cannot be re-elected.
    write_points(&at_new, &table, 0, 0..1, &mut rows).await;
    let age = || at_follower.router().read_stale(shard).unwrap().1;
    // Wait for a heartbeat from the new leader. Otherwise the old leader's last heartbeat could
    // satisfy the next wait while a newer one is in transit.
    let written = Instant::now();
    wait_for("a heartbeat from the new leader", || async {
        age().filter(|age| *age < written.elapsed())
    })
    .await;

    cluster.set_connectivity(|_, _| false);
    let before = wait_for("heartbeats to stop", || async {
        age().filter(|age| *age > Duration::from_millis(500))
    })
    .await;

    let since = Instant::now();
    cluster.set_connectivity(|from, to| (from, to) == (old, follower));
    wait_for("the old leader to step down", || async {
        (at_old.router().leader(shard) != Some(at_old.node_id())).then_some(())
    })
    .await;

    let elapsed = since.elapsed();
    assert!(
        age().unwrap() >= before + elapsed,
        "staleness is {:?}, but was {before:?} {elapsed:?} ago",
        age()
    );
}

/// The old leader and one follower, two of five replicas, do not learn of the new leader.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn staleness_grows_when_the_leader_loses_its_quorum() {
    let mut cluster = TestCluster::new(&["storage"; 5], 1);
    cluster.replicas = Some(5);
    cluster.start(&[0, 1, 2, 3, 4], Some(5)).await;
    let shard = ShardId(0);
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..1, &mut rows).await;
    let leader = cluster.wait_for_leader(shard).await;
    let others: Vec<usize> = (1..5).map(|i| (leader + i) % 5).collect();
    cluster.partition(&[&[leader, others[0]], &others[1..]]);
    for i in [leader, others[0]] {
        let node = cluster.node(i);
        wait_for("staleness to exceed one second", || async {
            node.router()
                .read_stale(shard)
                .unwrap()
                .1
                .filter(|age| *age > Duration::from_secs(1))
        })
        .await;
    }
    write_points(cluster.node(others[1]), &table, 1, 0..1, &mut rows).await;
}

/// Peers still associate the address with the old node. The new node must not respond to messages
/// meant for it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn empty_disk_under_an_old_name_is_a_new_replica() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 2);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    for round in 0..3 {
        write_points(cluster.node(0), &table, round, 0..40, &mut rows).await;
        let old = cluster.node(2).node_id();
        cluster.kill(2);
        cluster.hosts[2].disk = FaultInjectionFileSystem::new(100 + round as u64);
        cluster.start(&[2], None).await;
        let new = cluster.node(2).node_id();
        assert_ne!(new, old);
        let node = cluster.node(2).clone();
        wait_for("the new replicas to catch up", || async {
            let mut local_rows = Rows::new();
            for shard in node.metadata().shards() {
                if !node.metadata().replicas(shard).contains(&new)
                    || node.metadata().replicas(shard).contains(&old)
                {
                    return None;
                }
                local_rows.extend(scan_rows(&node.router().read_stale(shard).ok()?.0, &table));
            }
            (local_rows == rows).then_some(())
        })
        .await;
    }
    write_points(cluster.node(2), &table, 9, 0..40, &mut rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}
