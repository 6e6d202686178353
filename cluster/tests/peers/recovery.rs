//! Unsafe recovery after the metadata group or a shard has permanently lost its quorum.

use super::*;

/// Returns the number of voters in a group, as reported by its member on `node`.
pub(super) async fn voter_count(
    client: &Cluster,
    node: model::NodeId,
    path: &str,
) -> Option<usize> {
    let peers = client.peers().expect("node has peers");
    let status = peers
        .call(node, cluster::rpc::ConnectionClass::Requests, path, "")
        .await
        .ok()?;
    let status: serde_json::Value = serde_json::from_slice(&status).ok()?;
    status["voters"].as_array().map(Vec::len)
}

/// Creates a table with one field.
async fn add_table(node: &Cluster, name: &str) -> cluster::Result<Arc<TableSchema>> {
    let column = NewColumn {
        name: "volts".into(),
        field: Some(ColumnType::F64),
    };
    let result = node
        .catalog_service()
        .add_columns(DATABASE, vec![(name.into(), vec![column])])
        .await?;
    assert!(result.rejected.is_empty());
    Ok(result.catalog.database(DATABASE).unwrap().tables[name].clone())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn sole_survivor_recovers_and_grows_back_to_three_nodes() {
    let mut cluster = TestCluster::new(&["storage"; 5], 2);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    cluster
        .node(0)
        .maintenance_service()
        .flush(None)
        .await
        .unwrap();
    write_points(cluster.node(0), &table, 1, 0..40, &mut rows).await;
    let survivor = cluster.node(0).clone();
    wait_for_rows(&survivor, &table, &rows).await;

    cluster.kill(2);
    let error = survivor.recovery().recover_metadata().await.unwrap_err();
    assert!(
        matches!(
            error,
            cluster::Error::QuorumNotLost {
                reachable: 2,
                total: 3,
                ..
            }
        ),
        "{error}"
    );

    cluster.kill(1);
    let (range, lost) = shard_write(&survivor, &table, 9_999, "phone-1", &[(9, 9.0)]);
    let (proposed, written) = tokio::join!(
        survivor
            .catalog_service()
            .create_database("another", None, None),
        survivor.router().write(range.shard, lost)
    );
    assert!(proposed.is_err() && written.is_err(), "there is no quorum");

    let recovered = survivor.recovery().recover_metadata().await.unwrap();
    assert_eq!(
        (&recovered.lost[..], &*recovered.node),
        (&["n2".to_owned(), "n3".to_owned()][..], "n1")
    );
    assert_eq!(recovered.shards, [0, 1]);
    for shard in recovered.shards {
        assert!(
            survivor
                .recovery()
                .recover_shard(ShardId(shard))
                .await
                .unwrap()
                .log_end
                .is_some()
        );
    }

    // The write that the survivor received but could not commit may have been stored after all.
    let actual = cluster.read_rows(&table).await;
    assert!(
        rows.iter()
            .all(|(row, value)| actual.get(row) == Some(value))
            && actual.len() <= rows.len() + 1
    );

    rows = actual;
    write_points(&survivor, &table, 2, 0..40, &mut rows).await;
    let fresh = add_table(&survivor, "meter").await.unwrap();
    assert!(
        fresh.id.0 > table.id.0 + 1_000,
        "a table id that may have been allocated was reused: {}",
        fresh.id
    );

    cluster.start(&[3, 4], None).await;
    for i in [3, 4] {
        wait_for_rows(cluster.node(i), &table, &rows).await;
    }
    for path in [
        "/peer/v1/metadata/member",
        "/peer/v1/shards/0/leader",
        "/peer/v1/shards/1/leader",
    ] {
        wait_for("three voters in the group", || async {
            (voter_count(cluster.node(3), survivor.node_id(), path).await == Some(3)).then_some(())
        })
        .await;
    }
    write_points(cluster.node(4), &table, 3, 0..40, &mut rows).await;

    // The cluster no longer depends on the survivor.
    drop(survivor);
    cluster.kill(0);
    write_points(cluster.node(3), &table, 4, 0..40, &mut rows).await;
    add_table(cluster.node(4), "pump").await.unwrap();
    assert_eq!(cluster.read_rows(&table).await, rows);

    // The two old members could elect each other. They learn that they were removed and do not
    // start.
    for i in [1, 2] {
        let Err(error) = Cluster::start(cluster.options(i, None)).await else {
            panic!("a removed node must not start")
        };
        assert!(
            error
                .to_string()
                .contains("belongs to a node that was removed from the cluster"),
            "{error}"
        );
    }
}

/// The operator was wrong: two of the three nodes were only partitioned and have continued
/// together.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn removed_members_with_their_own_quorum_stop_after_the_partition_heals() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage", "ingest"], 1);
    cluster.start(&[0, 1, 2, 3], Some(3)).await;
    let table = cluster.create_table().await;

    cluster.partition(&[&[0, 3], &[1, 2]]);
    let other_side = cluster.node(1).clone();
    wait_for("the other side to commit a change", || async {
        add_table(&other_side, "lost").await.ok()
    })
    .await;

    let survivor = cluster.node(0).clone();
    let ingest = cluster.node(3).clone();
    let recovered = wait_for("the other side to be unreachable", || async {
        survivor.recovery().recover_metadata().await.ok()
    })
    .await;
    assert_eq!(recovered.lost, ["n2", "n3"]);

    // The node may still be waiting for a response from the other side.
    let survivor_table = wait_for("a table to be created on this side", || async {
        add_table(&ingest, "kept").await.ok()
    })
    .await;
    assert!(survivor_table.id.0 > table.id.0 + 1_000);

    cluster.heal();
    for i in [1, 2] {
        let reason = tokio::time::timeout(TIMEOUT, cluster.node(i).wait_for_fatal_error())
            .await
            .expect("the node learns that it was removed");
        assert!(reason.contains("was removed from the cluster"), "{reason}");
    }

    for node in [&survivor, &ingest] {
        node.metadata().refresh().await.unwrap();
        let catalog = node.catalog();
        let tables = &catalog.database(DATABASE).unwrap().tables;
        assert!(
            tables.contains_key("kept") && !tables.contains_key("lost"),
            "the surviving nodes must follow the recovered metadata"
        );
    }
}

/// A stopped node cannot start without its peers, because it cannot obtain the committed metadata.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn offline_recovery_lets_a_stopped_node_start_without_peers() {
    let mut cluster = TestCluster::new(&["storage"; 3], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    wait_for_rows(cluster.node(0), &table, &rows).await;

    for i in 0..3 {
        cluster.kill(i);
    }
    cluster.hosts[0].disk = cluster.hosts[0].disk.power_loss(7);

    let data_dir = PathBuf::from("/data");
    let recovered =
        cluster::recover_metadata_offline(Arc::new(cluster.hosts[0].disk.clone()), &data_dir)
            .await
            .unwrap();
    assert_eq!(
        (&recovered.lost[..], &recovered.shards[..]),
        (&["n2".to_owned(), "n3".to_owned()][..], &[0][..])
    );

    let second_attempt =
        cluster::recover_metadata_offline(Arc::new(cluster.hosts[0].disk.clone()), &data_dir)
            .await
            .unwrap_err();
    assert!(
        matches!(second_attempt, cluster::Error::QuorumNotLost { .. }),
        "{second_attempt}"
    );

    cluster.start(&[0], None).await;
    let node = cluster.node(0).clone();
    assert!(
        node.recovery()
            .recover_shard(ShardId(0))
            .await
            .unwrap()
            .log_end
            .is_some()
    );
    assert_eq!(cluster.read_rows(&table).await, rows);
    write_points(&node, &table, 1, 0..40, &mut rows).await;
    assert!(add_table(&node, "meter").await.unwrap().id.0 > table.id.0 + 1_000);
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// The only surviving metadata member was offline when a tag was added, but an ingest node has
/// received that change.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn recovery_of_a_starting_member_uses_newer_metadata_from_other_nodes() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage", "ingest"], 1);
    cluster.start(&[0, 1, 2, 3], Some(3)).await;
    cluster.create_table().await;

    cluster.kill(0);
    let ingest = cluster.node(3).clone();
    let tag = wait_for("the other members to commit a change", || async {
        let region = NewColumn {
            name: "region".into(),
            field: None,
        };
        let result = ingest
            .catalog_service()
            .add_columns(DATABASE, vec![(TABLE.into(), vec![region])])
            .await
            .ok()?;
        result.catalog.database(DATABASE)?.tables[TABLE]
            .column("region")
            .cloned()
    })
    .await;

    for i in [1, 2] {
        cluster.kill(i);
    }
    // The member cannot finish startup without its peers, but it still reports its state.
    let recovering = wait_for("the starting member to be reachable", || async {
        ingest.recovery().recover_metadata().await.ok()
    });
    let (recovered, ()) = tokio::join!(recovering, cluster.start(&[0], None));

    assert_eq!(
        (&recovered.lost[..], &*recovered.node),
        (&["n2".to_owned(), "n3".to_owned()][..], "n1")
    );
    assert_eq!(
        cluster.node(0).catalog().database(DATABASE).unwrap().tables[TABLE].column("region"),
        Some(&tag)
    );
}

impl TestCluster {
    /// Restarts the killed node of the first host without its peers, with its metadata rolled back
    /// to `before`.
    async fn restart_with_old_metadata(
        &mut self,
        before: &FaultInjectionFileSystem,
    ) -> Arc<Cluster> {
        let disk = self.hosts[0].disk.kill();
        let data_dir = PathBuf::from("/data");
        disk.remove_dir_all(&data_dir.join("meta")).unwrap();
        for (path, _) in before
            .files()
            .into_iter()
            .filter(|(path, _)| path.starts_with("/data/meta"))
        {
            drop(disk.create(&path).unwrap());
            disk.set_bytes(&path, before.bytes(&path));
        }
        self.hosts[0].disk = disk;
        cluster::recover_metadata_offline(Arc::new(self.hosts[0].disk.clone()), &data_dir)
            .await
            .unwrap();
        self.start(&[0], None).await;
        self.node(0).clone()
    }
}

/// The metadata has lost three splits, the second of which split the child of the first. All four
/// shards exist on the node.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn splits_lost_by_the_metadata_are_restored() {
    let mut cluster = TestCluster::new(&["storage"; 3], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    let before = cluster.hosts[0].disk.kill();
    let mut children = Vec::new();
    for shard in [0, 1, 0] {
        let child = cluster
            .node(0)
            .placement_service()
            .split_shard(ShardId(shard), None)
            .await
            .unwrap();
        wait_for("the child shard to appear in the shard map", || async {
            cluster.node(0).shard_map().range_of_shard(child).cloned()
        })
        .await;
        children.push(child);
    }
    assert_eq!(children, [1, 2, 3].map(ShardId));
    write_points(cluster.node(0), &table, 1, 0..40, &mut rows).await;
    wait_for_rows(cluster.node(0), &table, &rows).await;

    for i in 0..3 {
        cluster.kill(i);
    }
    let node = cluster.restart_with_old_metadata(&before).await;
    assert_eq!(node.metadata().shards(), [ShardId(0)]);
    node.recovery().recover_shard(ShardId(0)).await.unwrap();

    for child in children {
        wait_for("the split to be restored", || async {
            let is_split = node
                .metadata()
                .operations()
                .iter()
                .any(|operation| operation.child == Some(child));
            (is_split && node.router().read_stale(child).is_ok()).then_some(())
        })
        .await;
        node.recovery().recover_shard(child).await.unwrap();
        wait_for("the child shard to reappear in the shard map", || async {
            node.shard_map().range_of_shard(child).cloned()
        })
        .await;
    }

    assert_eq!(cluster.read_rows(&table).await, rows);
    write_points(&node, &table, 2, 0..40, &mut rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// The metadata has lost a table and a column that still exist in the shards' logs and files.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn shards_with_a_newer_schema_than_the_metadata_remain_usable() {
    let mut cluster = TestCluster::new(&["storage"; 3], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    let before = cluster.hosts[0].disk.kill();

    let node = cluster.node(0).clone();
    let field = |name: &str, kind| NewColumn {
        name: name.into(),
        field: Some(kind),
    };
    let lost = vec![
        (TABLE.into(), vec![field("volts", ColumnType::I64)]),
        ("lost".into(), vec![field("celsius", ColumnType::F64)]),
    ];
    let tables = node
        .catalog_service()
        .add_columns(DATABASE, lost)
        .await
        .unwrap()
        .catalog
        .database(DATABASE)
        .unwrap()
        .tables
        .clone();
    let newer = &tables[TABLE];
    let lost = &tables["lost"];
    assert!(newer.version > table.version);
    write_points(&node, lost, 1, 0..40, &mut Rows::new()).await;
    write_points(&node, newer, 2, 0..40, &mut rows).await;
    wait_for_rows(&node, newer, &rows).await;
    drop(node);
    for i in 0..3 {
        cluster.kill(i);
    }
    let node = cluster.restart_with_old_metadata(&before).await;
    node.recovery().recover_shard(ShardId(0)).await.unwrap();

    let table = node.catalog().database(DATABASE).unwrap().tables[TABLE].clone();
    assert!(table.column("volts").is_none(), "the column was lost");
    assert_eq!(cluster.read_rows(&table).await, rows);
    write_points(&node, &table, 3, 0..40, &mut rows).await;
    node.maintenance_service().flush(None).await.unwrap();
    node.maintenance_service().compact(None).await.unwrap();
    assert_eq!(cluster.read_rows(&table).await, rows);
    assert_ne!(add_table(&node, "new").await.unwrap().id, lost.id);
}

/// Three of five members are lost. One survivor becomes the only voter and then adds the other
/// again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn two_of_five_members_recover_together() {
    let mut cluster = TestCluster::new(&["storage"; 5], 1);
    cluster.start(&[0, 1, 2, 3, 4], Some(5)).await;
    let table = cluster.create_table().await;
    for i in [0, 2, 4] {
        cluster.kill(i);
    }
    let survivors = [cluster.node(1).clone(), cluster.node(3).clone()];
    let recovered = survivors[0].recovery().recover_metadata().await.unwrap();
    assert_eq!(recovered.lost, ["n1", "n3", "n5"]);
    let meter = add_table(&survivors[1], "meter").await.unwrap();
    assert!(meter.id.0 > table.id.0 + 1_000);
    for node in &survivors {
        wait_for("both members to be voters", || async {
            (voter_count(
                &survivors[0],
                survivors[1].node_id(),
                "/peer/v1/metadata/member",
            )
            .await
                == Some(2))
            .then_some(())
        })
        .await;
        node.metadata().refresh().await.unwrap();
        assert_eq!(
            node.catalog().database(DATABASE).unwrap().tables["meter"],
            meter
        );
    }
}

/// Starts a cluster in which one replica had no space for the latest files and has their rows only
/// in its log and memtable. Also returns that replica's host and the hosts of the other replicas,
/// leader first.
async fn start_with_lagging_replica() -> (TestCluster, Arc<TableSchema>, Rows, usize, [usize; 2]) {
    let mut cluster = TestCluster::new(&["storage"; 5], 1);
    cluster.start(&[0, 1, 2, 3, 4], Some(5)).await;
    let table = cluster.create_table().await;
    let shard = ShardId(0);
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    cluster
        .node(0)
        .maintenance_service()
        .flush(None)
        .await
        .unwrap();

    let leader = cluster.wait_for_leader(shard).await;
    let replicas = cluster.node(0).metadata().replicas(shard);
    let followers: Vec<usize> = (0..5)
        .filter(|i| *i != leader && replicas.contains(&cluster.node(*i).node_id()))
        .collect();
    let lagging = followers[0];
    wait_for_rows(cluster.node(lagging), &table, &rows).await;

    let used: u64 = cluster.hosts[lagging]
        .disk
        .files()
        .iter()
        .map(|(_, bytes)| bytes)
        .sum();
    cluster.hosts[lagging].disk.set_capacity(used);
    write_points(cluster.node(leader), &table, 1, 0..40, &mut rows).await;
    cluster
        .node(leader)
        .maintenance_service()
        .flush(None)
        .await
        .unwrap();

    let applied = |i: usize| cluster.node(i).status_service().shard_status()[0].applied;
    wait_for("the manifest edit to be applied", || async {
        (applied(lagging) >= applied(leader)).then_some(())
    })
    .await;
    assert_eq!(
        (
            cluster.node(leader).status_service().files().len(),
            cluster.node(lagging).status_service().files().len()
        ),
        (2, 1)
    );

    (cluster, table, rows, lagging, [leader, followers[1]])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn recovered_replica_rewrites_files_lost_with_its_peers() {
    let (mut cluster, table, mut rows, lagging, others) = start_with_lagging_replica().await;
    for i in others {
        cluster.kill(i);
    }
    cluster.hosts[lagging].disk.set_capacity(u64::MAX);
    let node = cluster.node(lagging).clone();
    wait_for("a new metadata leader", || async {
        node.metadata().refresh().await.ok()
    })
    .await;

    assert!(
        node.recovery()
            .recover_shard(ShardId(0))
            .await
            .unwrap()
            .log_end
            .is_some()
    );
    wait_for("the files to be rewritten", || async {
        (node.status_service().files().len() == 2).then_some(())
    })
    .await;

    write_points(&node, &table, 2, 0..40, &mut rows).await;
    node.maintenance_service().flush(None).await.unwrap();
    assert_eq!(
        node.status_service()
            .files()
            .iter()
            .map(|(_, file)| file.rows)
            .sum::<u64>(),
        rows.len() as u64
    );
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// Of the two replicas that could bootstrap the child, one is lost before the split and the other
/// before a quorum has the child.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn replica_with_missing_files_recovers_both_halves_of_a_split() {
    let (mut cluster, table, mut rows, lagging, [leader, other]) =
        start_with_lagging_replica().await;
    let shard = ShardId(0);
    let node = cluster.node(lagging).clone();

    cluster.kill(other);
    let child = wait_for("the split to be committed", || async {
        node.placement_service().split_shard(shard, None).await.ok()
    })
    .await;
    wait_for("the range to be split", || async {
        (node.router().read_stale(shard).ok()?.0.range_version() == model::Epoch(2)).then_some(())
    })
    .await;

    cluster.kill(leader);
    cluster.hosts[lagging].disk.set_capacity(u64::MAX);
    wait_for("a new metadata leader", || async {
        node.metadata().refresh().await.ok()
    })
    .await;

    let error = node.recovery().recover_shard(child).await.unwrap_err();
    assert!(
        matches!(error, cluster::Error::SplitIncomplete { parent, .. } if parent == shard),
        "{error}"
    );

    assert!(
        node.recovery()
            .recover_shard(shard)
            .await
            .unwrap()
            .log_end
            .is_some()
    );
    assert!(
        wait_for("the child shard to be recovered", || async {
            node.recovery().recover_shard(child).await.ok()
        })
        .await
        .log_end
        .is_some()
    );

    wait_for("the child shard to appear in every shard map", || async {
        let mut running = cluster
            .hosts
            .iter()
            .filter_map(|host| host.running.as_ref());
        running
            .all(|running| running.node.shard_map().range_of_shard(child).is_some())
            .then_some(())
    })
    .await;
    assert_eq!(cluster.read_rows(&table).await, rows);
    write_points(&node, &table, 2, 0..40, &mut rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// Recovering the child right after its parent must not make the child restart empty.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn requested_split_completes_after_its_shard_is_recovered() {
    let mut cluster = TestCluster::new(&["storage"; 5], 1);
    cluster.start(&[0, 1, 2, 3, 4], Some(5)).await;
    let table = cluster.create_table().await;
    let shard = ShardId(0);
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    let replicas = cluster.node(0).metadata().replicas(shard);
    let holders: Vec<usize> = (0..5)
        .filter(|i| replicas.contains(&cluster.node(*i).node_id()))
        .collect();
    let node = cluster.node(holders[0]).clone();
    wait_for_rows(&node, &table, &rows).await;

    holders[1..].iter().for_each(|i| cluster.kill(*i));
    let child = wait_for("the split to be committed", || async {
        node.placement_service().split_shard(shard, None).await.ok()
    })
    .await;

    assert!(matches!(
        node.recovery().recover_shard(child).await,
        Err(cluster::Error::SplitIncomplete { .. })
    ));
    assert!(
        node.recovery()
            .recover_shard(shard)
            .await
            .unwrap()
            .log_end
            .is_some()
    );

    wait_for("the child shard to appear in every shard map", || async {
        let recovered = node.recovery().recover_shard(child).await;
        assert!(
            recovered
                .as_ref()
                .map_or(true, |recovered| recovered.log_end.is_some()),
            "{recovered:?}"
        );
        let mut running = cluster
            .hosts
            .iter()
            .filter_map(|host| host.running.as_ref());
        running
            .all(|running| running.node.shard_map().range_of_shard(child).is_some())
            .then_some(())
    })
    .await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// Returns the hosts that have a replica of `shard`, and the remaining hosts.
fn holders_and_others(cluster: &TestCluster, shard: ShardId) -> (Vec<usize>, Vec<usize>) {
    let replicas = cluster.node(0).metadata().replicas(shard);
    (0..cluster.hosts.len()).partition(|i| replicas.contains(&cluster.node(*i).node_id()))
}

/// Moves a shard to the nodes `to` and waits for the move to finish.
async fn move_to(cluster: &TestCluster, client: usize, shard: ShardId, to: Vec<model::NodeId>) {
    let node = cluster.node(client);
    wait_for("the placement change", || async {
        node.placement_service()
            .set_placement(shard, node.metadata().replicas(shard), to.clone())
            .await
            .ok()
    })
    .await;
    wait_for("the move to finish", || async {
        node.metadata()
            .operations()
            .iter()
            .all(|operation| operation.state != cluster::OperationState::Running)
            .then_some(())
    })
    .await;
}

/// The surviving replica was offline during a move. It does not know the added member and is behind
/// the removed one.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn replica_from_before_a_recovery_does_not_reintroduce_lost_rows() {
    let mut cluster = TestCluster::new(&["storage"; 7], 1);
    cluster.start(&[0, 1, 2, 3, 4, 5, 6], Some(7)).await;
    let table = cluster.create_table().await;
    let shard = ShardId(0);
    let mut rows = Rows::new();

    let ids: Vec<_> = (0..7).map(|i| cluster.node(i).node_id()).collect();
    let (holders, others) = holders_and_others(&cluster, shard);
    let [removed, stays, survivor] = [holders[0], holders[1], holders[2]];
    let [added, client] = [others[0], others[1]];
    write_points(cluster.node(client), &table, 0, 0..40, &mut rows).await;
    wait_for_rows(cluster.node(survivor), &table, &rows).await;

    cluster.kill(survivor);
    let mut with_lost_rows = rows.clone();
    write_points(cluster.node(client), &table, 1, 0..40, &mut with_lost_rows).await;
    wait_for_rows(cluster.node(removed), &table, &with_lost_rows).await;

    let old_disk = cluster.hosts[removed].disk.kill();
    move_to(
        &cluster,
        client,
        shard,
        vec![ids[stays], ids[added], ids[survivor]],
    )
    .await;
    let has_shard_files = || {
        cluster.hosts[removed]
            .disk
            .files()
            .iter()
            .any(|(path, _)| path.starts_with("/data/shards/0"))
    };
    wait_for("the removed replica's files to be deleted", || async {
        (!has_shard_files()).then_some(())
    })
    .await;

    cluster.kill(stays);
    cluster.kill(added);
    cluster.start(&[survivor], None).await;
    let node = cluster.node(client).clone();
    let recovered = wait_for("the shard to be recovered", || async {
        node.recovery().recover_shard(shard).await.ok()
    })
    .await;
    assert_eq!(recovered.node, cluster.hosts[survivor].name);
    assert_eq!(
        [removed, stays, added].map(|i| node.metadata().node(ids[i]).unwrap().is_removed),
        [false, true, true]
    );

    write_points(&node, &table, 2, 0..40, &mut rows).await;
    let excludes_lost_nodes = |voters: std::collections::BTreeSet<_>| {
        (!voters.contains(&ids[stays]) && !voters.contains(&ids[added])).then_some(())
    };
    wait_for(
        "the lost nodes to be removed from the metadata group",
        || async { excludes_lost_nodes(node.metadata().voters().await.ok()?) },
    )
    .await;

    // Simulate that the node has been down since before it could delete its replica.
    cluster.kill(removed);
    wait_for("the placement change", || async {
        node.placement_service()
            .set_placement(
                shard,
                node.metadata().replicas(shard),
                vec![ids[survivor], ids[removed]],
            )
            .await
            .ok()
    })
    .await;

    let history = std::path::Path::new("/data/history");
    old_disk.set_bytes(history, cluster.hosts[removed].disk.bytes(history));
    cluster.hosts[removed].disk = old_disk;
    cluster.start(&[removed], None).await;

    write_points(&node, &table, 3, 0..40, &mut rows).await;
    wait_for_rows(cluster.node(removed), &table, &rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn caught_up_learner_survives_recovery() {
    let mut cluster = TestCluster::new(&["storage"; 5], 1);
    cluster.replicas = Some(2);
    cluster.start(&[0, 1, 2, 3, 4], Some(5)).await;
    let table = cluster.create_table().await;
    let shard = ShardId(0);
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;

    let (holders, others) = holders_and_others(&cluster, shard);
    let leader = cluster.wait_for_leader(shard).await;
    let node = cluster.node(others[0]).clone();
    let offline = others[1];

    // No learner is promoted until all learners have caught up.
    let to = [leader, others[0], offline].map(|i| cluster.node(i).node_id());
    cluster.kill(offline);
    wait_for("the placement change", || async {
        node.placement_service()
            .set_placement(shard, node.metadata().replicas(shard), to.to_vec())
            .await
            .ok()
    })
    .await;

    let applied = cluster.node(leader).status_service().shard_status()[0].applied;
    wait_for("the learner to catch up", || async {
        node.status_service()
            .shard_status()
            .first()
            .is_some_and(|status| status.applied >= applied)
            .then_some(())
    })
    .await;

    holders.iter().for_each(|i| cluster.kill(*i));
    cluster.start(&[offline], None).await;
    let recovered = wait_for("the shard to be recovered", || async {
        node.recovery().recover_shard(shard).await.ok()
    })
    .await;
    assert!(recovered.log_end.is_some(), "{recovered:?}");
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// Pods of a StatefulSet return under their old names with new disks.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn new_node_is_not_reported_as_leader_in_place_of_its_namesake() {
    let mut cluster = TestCluster::new(&["storage"; 3], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let shard = ShardId(0);
    write_points(cluster.node(0), &table, 0, 0..40, &mut Rows::new()).await;

    let leader = cluster.wait_for_leader(shard).await;
    let follower = (leader + 1) % 3;
    let survivor = cluster.node(follower).clone();
    wait_for_rows(&survivor, &table, &cluster.read_rows(&table).await).await;

    let dead = [leader, (leader + 2) % 3];
    for i in dead {
        cluster.kill(i);
        cluster.hosts[i].disk = FaultInjectionFileSystem::new(60 + i as u64);
    }
    survivor.recovery().recover_metadata().await.unwrap();
    cluster.start(&dead, None).await;

    for node in [&survivor, cluster.node(leader)] {
        let status = node.status_service().cluster_shard_stats().await.remove(0);
        let name = &cluster.hosts[leader].name;
        assert!(
            status.leader.as_ref() != Some(name) && !status.replicas.contains(name),
            "{status:?}"
        );
        assert!(
            status.applied.is_some(),
            "the surviving replica must report the shard: {status:?}"
        );
    }
}
