//! The metadata group has lost its majority for ever, and goes on at an operator's word.

use super::*;

/// How many members vote in a group, as a node's member of it says.
pub(super) async fn voters(asker: &Cluster, node: model::NodeId, path: &str) -> Option<usize> {
    let peers = asker.peers().expect("it has peers");
    let told = peers.call(node, cluster::peer::Lane::Asks, path, "").await.ok()?;
    let told: serde_json::Value = serde_json::from_slice(&told).ok()?;
    told["voters"].as_array().map(Vec::len)
}

/// A table with one field.
async fn another_table(node: &Cluster, name: &str) -> cluster::Result<Arc<TableSchema>> {
    let column = NewColumn { name: "volts".into(), field: Some(ColumnType::F64) };
    let agreed = node.add_columns(DATABASE, vec![(name.into(), vec![column])]).await?;
    assert!(agreed.refused.is_empty());
    Ok(agreed.catalog.database(DATABASE).unwrap().tables[name].clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_nodes_goes_on_alone_and_grows_into_three_again() {
    let mut world = World::new(&["storage"; 5], 2);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    world.node(0).flush(None).await.unwrap();
    write(world.node(0), &table, 1, 0..40, &mut rows).await;
    let survivor = world.node(0).clone();
    has_all(&survivor, &table, &rows).await;

    world.kill(2);
    let error = survivor.recover_metadata().await.unwrap_err();
    assert!(matches!(error, cluster::Error::NotLost { left: 2, of: 3, .. }), "{error}");
    world.kill(1);
    let (range, lost) = part(&survivor, &table, 9_999, "phone-1", &[(9, 9.0)]);
    let (decided, written) = tokio::join!(survivor.create_database("another", None, None), survivor.write(range.shard, lost));
    assert!(decided.is_err() && written.is_err(), "two of three are gone");

    let recovered = survivor.recover_metadata().await.unwrap();
    assert_eq!((&recovered.lost[..], &*recovered.node), (&["n2".to_owned(), "n3".to_owned()][..], "n1"));
    assert_eq!(recovered.shards, [0, 1]);
    for shard in recovered.shards {
        assert!(survivor.recover(ShardId(shard)).await.unwrap().held.is_some());
    }
    // What the survivor was given and could not settle may be kept after all.
    let now = world.rows(&table).await;
    assert!(rows.iter().all(|(row, value)| now.get(row) == Some(value)) && now.len() <= rows.len() + 1);
    rows = now;
    write(&survivor, &table, 2, 0..40, &mut rows).await;
    let fresh = another_table(&survivor, "meter").await.unwrap();
    assert!(fresh.id.0 > table.id.0 + 1_000, "a number that may have been given out is given out again: {}", fresh.id);

    world.start(&[3, 4], None).await;
    for i in [3, 4] {
        has_all(world.node(i), &table, &rows).await;
    }
    for path in ["/peer/v1/metadata/member", "/peer/v1/shards/0/leader", "/peer/v1/shards/1/leader"] {
        wait("three members of the group that vote", || async {
            (voters(world.node(3), survivor.node_id(), path).await == Some(3)).then_some(())
        })
        .await;
    }
    write(world.node(4), &table, 3, 0..40, &mut rows).await;
    // The one that was left is needed no more.
    drop(survivor);
    world.kill(0);
    write(world.node(3), &table, 4, 0..40, &mut rows).await;
    another_table(world.node(4), "pump").await.unwrap();
    assert_eq!(world.rows(&table).await, rows);

    // Two old members could elect each other: they are told, and do not start.
    for i in [1, 2] {
        let Err(error) = Cluster::start(world.options(i, None)).await else { panic!("it was given up") };
        assert!(error.to_string().contains("has given up the node whose data directory this is"), "{error}");
    }
}

/// The operator was wrong: two of three were only cut off, and have gone on together.
#[tokio::test(flavor = "multi_thread")]
async fn members_that_were_given_up_and_lead_each_other_stop_when_they_hear_of_it() {
    let mut world = World::new(&["storage", "storage", "storage", "ingest"], 1);
    world.start(&[0, 1, 2, 3], Some(3)).await;
    let table = world.table().await;
    world.partition(&[&[0, 3], &[1, 2]]);
    let other_side = world.node(1).clone();
    wait("the others go on", || async { another_table(&other_side, "lost").await.ok() }).await;
    let (survivor, ingest) = (world.node(0).clone(), world.node(3).clone());
    let recovered = wait("nobody on the other side to be heard", || async { survivor.recover_metadata().await.ok() }).await;
    assert_eq!(recovered.lost, ["n2", "n3"]);
    // It may still wait for an answer of the other side.
    let of_the_living = wait("a table of this side", || async { another_table(&ingest, "kept").await.ok() }).await;
    assert!(of_the_living.id.0 > table.id.0 + 1_000);
    world.heal();
    for i in [1, 2] {
        let why = tokio::time::timeout(PATIENCE, world.node(i).stopped()).await.expect("it hears what has become of it");
        assert!(why.contains("has given up the node"), "{why}");
    }
    for node in [&survivor, &ingest] {
        node.refresh().await.unwrap();
        let catalog = node.catalog();
        let tables = &catalog.database(DATABASE).unwrap().tables;
        assert!(tables.contains_key("kept") && !tables.contains_key("lost"), "the living follow the living");
    }
}

/// A node that was stopped does not start without the others: nobody tells it what was decided.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_node_is_made_to_start_alone() {
    let mut world = World::new(&["storage"; 3], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    has_all(world.node(0), &table, &rows).await;
    for i in 0..3 {
        world.kill(i);
    }
    world.hosts[0].disk = world.hosts[0].disk.power_loss(7);
    let data_dir = PathBuf::from("/data");
    let recovered = cluster::recover_stopped(Arc::new(world.hosts[0].disk.clone()), &data_dir).await.unwrap();
    assert_eq!((&recovered.lost[..], &recovered.shards[..]), (&["n2".to_owned(), "n3".to_owned()][..], &[0][..]));
    let again = cluster::recover_stopped(Arc::new(world.hosts[0].disk.clone()), &data_dir).await.unwrap_err();
    assert!(matches!(again, cluster::Error::NotLost { .. }), "{again}");
    world.start(&[0], None).await;
    let node = world.node(0).clone();
    assert!(node.recover(ShardId(0)).await.unwrap().held.is_some());
    assert_eq!(world.rows(&table).await, rows);
    write(&node, &table, 1, 0..40, &mut rows).await;
    assert!(another_table(&node, "meter").await.unwrap().id.0 > table.id.0 + 1_000);
    assert_eq!(world.rows(&table).await, rows);
}

/// It was away when a tag was decided, and of those that keep the metadata no other is left: an ingest node has heard of it.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_waits_for_lost_ones_goes_on_with_what_others_have_heard() {
    let mut world = World::new(&["storage", "storage", "storage", "ingest"], 1);
    world.start(&[0, 1, 2, 3], Some(3)).await;
    world.table().await;
    world.kill(0);
    let ingest = world.node(3).clone();
    let tag = wait("the others to go on", || async {
        let region = NewColumn { name: "region".into(), field: None };
        let agreed = ingest.add_columns(DATABASE, vec![(TABLE.into(), vec![region])]).await.ok()?;
        agreed.catalog.database(DATABASE)?.tables[TABLE].column("region").cloned()
    })
    .await;
    for i in [1, 2] {
        world.kill(i);
    }
    // It does not start without them, and says what it has all the same.
    let recovering = wait("it to be there", || async { ingest.recover_metadata().await.ok() });
    let (recovered, ()) = tokio::join!(recovering, world.start(&[0], None));
    assert_eq!((&recovered.lost[..], &*recovered.node), (&["n2".to_owned(), "n3".to_owned()][..], "n1"));
    assert_eq!(world.node(0).catalog().database(DATABASE).unwrap().tables[TABLE].column("region"), Some(&tag));
}

impl World {
    /// Starts the first host's node, which was killed, without the others and with the metadata that it had before.
    async fn start_alone_with_metadata_of(&mut self, before: &FaultyDisk) -> Arc<Cluster> {
        let (disk, data_dir) = (self.hosts[0].disk.kill(), PathBuf::from("/data"));
        disk.remove_dir_all(&data_dir.join("meta")).unwrap();
        for (path, _) in before.files().into_iter().filter(|(path, _)| path.starts_with("/data/meta")) {
            drop(disk.create(&path).unwrap());
            disk.set_bytes(&path, before.bytes(&path));
        }
        self.hosts[0].disk = disk;
        cluster::recover_stopped(Arc::new(self.hosts[0].disk.clone()), &data_dir).await.unwrap();
        self.start(&[0], None).await;
        self.node(0).clone()
    }
}

/// The metadata has lost three splits, the second one that of a shard which the first had made, and all four parts are there.
#[tokio::test(flavor = "multi_thread")]
async fn splits_that_nobody_has_heard_of_are_taken_up_again() {
    let mut world = World::new(&["storage"; 3], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let before = world.hosts[0].disk.kill();
    let mut children = Vec::new();
    for shard in [0, 1, 0] {
        let child = world.node(0).split(ShardId(shard), None).await.unwrap();
        wait("the new shard in the map", || async { world.node(0).shard_map().range_of_shard(child).cloned() }).await;
        children.push(child);
    }
    assert_eq!(children, [1, 2, 3].map(ShardId));
    write(world.node(0), &table, 1, 0..40, &mut rows).await;
    has_all(world.node(0), &table, &rows).await;
    for i in 0..3 {
        world.kill(i);
    }
    let node = world.start_alone_with_metadata_of(&before).await;
    assert_eq!(node.shards(), [ShardId(0)]);
    node.recover(ShardId(0)).await.unwrap();
    for child in children {
        wait("the split to be taken up again", || async {
            let is_split = node.moves().iter().any(|line| line.child == Some(child));
            (is_split && node.read_stale(child).is_ok()).then_some(())
        })
        .await;
        node.recover(child).await.unwrap();
        wait("the new shard in the map again", || async { node.shard_map().range_of_shard(child).cloned() }).await;
    }
    assert_eq!(world.rows(&table).await, rows);
    write(&node, &table, 2, 0..40, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
}

/// What the metadata has lost is in the shards' logs and files: a table, and a column.
#[tokio::test(flavor = "multi_thread")]
async fn shards_that_know_more_than_the_metadata_are_read_and_written() {
    let mut world = World::new(&["storage"; 3], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let before = world.hosts[0].disk.kill();

    let node = world.node(0).clone();
    let field = |name: &str, kind| NewColumn { name: name.into(), field: Some(kind) };
    let lost = vec![(TABLE.into(), vec![field("volts", ColumnType::I64)]), ("lost".into(), vec![field("celsius", ColumnType::F64)])];
    let tables = node.add_columns(DATABASE, lost).await.unwrap().catalog.database(DATABASE).unwrap().tables.clone();
    let (newer, lost) = (&tables[TABLE], &tables["lost"]);
    assert!(newer.version > table.version);
    write(&node, lost, 1, 0..40, &mut Rows::new()).await;
    write(&node, newer, 2, 0..40, &mut rows).await;
    has_all(&node, newer, &rows).await;
    drop(node);
    for i in 0..3 {
        world.kill(i);
    }
    let node = world.start_alone_with_metadata_of(&before).await;
    node.recover(ShardId(0)).await.unwrap();

    let table = node.catalog().database(DATABASE).unwrap().tables[TABLE].clone();
    assert!(table.column("volts").is_none(), "it is lost");
    assert_eq!(world.rows(&table).await, rows);
    write(&node, &table, 3, 0..40, &mut rows).await;
    node.flush(None).await.unwrap();
    node.compact(None).await.unwrap();
    assert_eq!(world.rows(&table).await, rows);
    assert_ne!(another_table(&node, "new").await.unwrap().id, lost.id);
}

/// Three of five are gone. Of the two that are left one goes on, and takes the other in again.
#[tokio::test(flavor = "multi_thread")]
async fn two_of_five_members_go_on_together() {
    let mut world = World::new(&["storage"; 5], 1);
    world.start(&[0, 1, 2, 3, 4], Some(5)).await;
    let table = world.table().await;
    for i in [0, 2, 4] {
        world.kill(i);
    }
    let left = [world.node(1).clone(), world.node(3).clone()];
    let recovered = left[0].recover_metadata().await.unwrap();
    assert_eq!(recovered.lost, ["n1", "n3", "n5"]);
    let meter = another_table(&left[1], "meter").await.unwrap();
    assert!(meter.id.0 > table.id.0 + 1_000);
    for node in &left {
        wait("both vote", || async { (voters(&left[0], left[1].node_id(), "/peer/v1/metadata/member").await == Some(2)).then_some(()) })
            .await;
        node.refresh().await.unwrap();
        assert_eq!(node.catalog().database(DATABASE).unwrap().tables["meter"], meter);
    }
}

/// A shard's replica had no room for the last files, and has their rows in its log and memory: its host, and the others, the leader first.
async fn one_without_the_last_files() -> (World, Arc<TableSchema>, Rows, usize, [usize; 2]) {
    let mut world = World::new(&["storage"; 5], 1);
    world.start(&[0, 1, 2, 3, 4], Some(5)).await;
    let (table, shard, mut rows) = (world.table().await, ShardId(0), Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    world.node(0).flush(None).await.unwrap();
    let leader = world.leader(shard).await;
    let replicas = world.node(0).replicas(shard);
    let follow: Vec<usize> = (0..5).filter(|i| *i != leader && replicas.contains(&world.node(*i).node_id())).collect();
    let left = follow[0];
    has_all(world.node(left), &table, &rows).await;
    let used: u64 = world.hosts[left].disk.files().iter().map(|(_, bytes)| bytes).sum();
    world.hosts[left].disk.set_capacity(used);
    write(world.node(leader), &table, 1, 0..40, &mut rows).await;
    world.node(leader).flush(None).await.unwrap();
    let applied = |i: usize| world.node(i).shard_status()[0].applied;
    wait("the edit to have effect", || async { (applied(left) >= applied(leader)).then_some(()) }).await;
    assert_eq!((world.node(leader).files().len(), world.node(left).files().len()), (2, 1));
    (world, table, rows, left, [leader, follow[1]])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_lacks_files_which_nobody_has_any_more_goes_on_and_flushes() {
    let (mut world, table, mut rows, left, others) = one_without_the_last_files().await;
    for i in others {
        world.kill(i);
    }
    world.hosts[left].disk.set_capacity(u64::MAX);
    let node = world.node(left).clone();
    wait("the metadata group is led again", || async { node.refresh().await.ok() }).await;
    assert!(node.recover(ShardId(0)).await.unwrap().held.is_some());
    wait("the files to be written anew", || async { (node.files().len() == 2).then_some(()) }).await;
    write(&node, &table, 2, 0..40, &mut rows).await;
    node.flush(None).await.unwrap();
    assert_eq!(node.files().iter().map(|(_, file)| file.rows).sum::<u64>(), rows.len() as u64);
    assert_eq!(world.rows(&table).await, rows);
}

/// Of two that could begin the new shard one is gone before, and the other before a majority has it.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_lacks_files_while_its_shard_is_split_goes_on_with_both_halves() {
    let (mut world, table, mut rows, left, [leader, other]) = one_without_the_last_files().await;
    let (shard, node) = (ShardId(0), world.node(left).clone());
    world.kill(other);
    let child = wait("the split to be decided", || async { node.split(shard, None).await.ok() }).await;
    wait("the range to be split", || async { (node.read_stale(shard).ok()?.0.range_version() == model::Epoch(2)).then_some(()) }).await;
    world.kill(leader);
    world.hosts[left].disk.set_capacity(u64::MAX);
    wait("the metadata group is led again", || async { node.refresh().await.ok() }).await;
    let error = node.recover(child).await.unwrap_err();
    assert!(matches!(error, cluster::Error::NotFounded { parent, .. } if parent == shard), "{error}");
    assert!(node.recover(shard).await.unwrap().held.is_some());
    assert!(wait("the new shard to go on", || async { node.recover(child).await.ok() }).await.held.is_some());
    wait("the new shard in every map", || async {
        let mut running = world.hosts.iter().filter_map(|host| host.running.as_ref());
        running.all(|running| running.node.shard_map().range_of_shard(child).is_some()).then_some(())
    })
    .await;
    assert_eq!(world.rows(&table).await, rows);
    write(&node, &table, 2, 0..40, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
}

/// Whoever follows the one command with the other at once must not have the new shard begin empty.
#[tokio::test(flavor = "multi_thread")]
async fn a_split_that_was_only_asked_for_takes_place_when_its_shard_goes_on() {
    let mut world = World::new(&["storage"; 5], 1);
    world.start(&[0, 1, 2, 3, 4], Some(5)).await;
    let (table, shard, mut rows) = (world.table().await, ShardId(0), Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let replicas = world.node(0).replicas(shard);
    let holders: Vec<usize> = (0..5).filter(|i| replicas.contains(&world.node(*i).node_id())).collect();
    let node = world.node(holders[0]).clone();
    has_all(&node, &table, &rows).await;
    holders[1..].iter().for_each(|i| world.kill(*i));
    let child = wait("the split to be decided", || async { node.split(shard, None).await.ok() }).await;
    assert!(matches!(node.recover(child).await, Err(cluster::Error::NotFounded { .. })));
    assert!(node.recover(shard).await.unwrap().held.is_some());
    wait("the new shard in every map", || async {
        let recovered = node.recover(child).await;
        assert!(recovered.as_ref().map_or(true, |recovered| recovered.held.is_some()), "{recovered:?}");
        let mut running = world.hosts.iter().filter_map(|host| host.running.as_ref());
        running.all(|running| running.node.shard_map().range_of_shard(child).is_some()).then_some(())
    })
    .await;
    assert_eq!(world.rows(&table).await, rows);
}

/// The hosts of a shard's replicas, and the others.
fn holders_and_others(world: &World, shard: ShardId) -> (Vec<usize>, Vec<usize>) {
    let replicas = world.node(0).replicas(shard);
    (0..world.hosts.len()).partition(|i| replicas.contains(&world.node(*i).node_id()))
}

/// Moves a shard to these hosts, and returns when it is there.
async fn move_to(world: &World, asker: usize, shard: ShardId, to: Vec<model::NodeId>) {
    let node = world.node(asker);
    wait("the shard's new place", || async { node.place(shard, node.replicas(shard), to.clone()).await.ok() }).await;
    wait("the end of the move", || async { node.moves().iter().all(|line| line.state != cluster::MoveState::Running).then_some(()) }).await;
}

/// The replica that is left was away during a move: it knows nothing of the member that came, and has less than the one that went.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_from_before_a_shard_was_recovered_comes_back_into_it() {
    let mut world = World::new(&["storage"; 7], 1);
    world.start(&[0, 1, 2, 3, 4, 5, 6], Some(7)).await;
    let (table, shard, mut rows) = (world.table().await, ShardId(0), Rows::new());
    let ids: Vec<_> = (0..7).map(|i| world.node(i).node_id()).collect();
    let (holders, others) = holders_and_others(&world, shard);
    let ([went, stays, left], [came, asker]) = ([holders[0], holders[1], holders[2]], [others[0], others[1]]);
    write(world.node(asker), &table, 0, 0..40, &mut rows).await;
    has_all(world.node(left), &table, &rows).await;
    world.kill(left);
    let mut then_lost = rows.clone();
    write(world.node(asker), &table, 1, 0..40, &mut then_lost).await;
    has_all(world.node(went), &table, &then_lost).await;
    let of_then = world.hosts[went].disk.kill();
    move_to(&world, asker, shard, vec![ids[stays], ids[came], ids[left]]).await;
    let keeps = || world.hosts[went].disk.files().iter().any(|(path, _)| path.starts_with("/data/shards/0"));
    wait("the one that went to keep nothing", || async { (!keeps()).then_some(()) }).await;
    world.kill(stays);
    world.kill(came);
    world.start(&[left], None).await;
    let node = world.node(asker).clone();
    let recovered = wait("the shard to be recovered", || async { node.recover(shard).await.ok() }).await;
    assert_eq!(recovered.node, world.hosts[left].name);
    assert_eq!([went, stays, came].map(|i| node.node(ids[i]).unwrap().given_up), [false, true, true]);
    write(&node, &table, 2, 0..40, &mut rows).await;
    let votes_without =
        |voters: std::collections::BTreeSet<_>| (!voters.contains(&ids[stays]) && !voters.contains(&ids[came])).then_some(());
    wait("the metadata to do without the lost ones", || async { votes_without(node.metadata_voters().await.ok()?) }).await;
    // As if it had been down since before it could let go of its replica.
    world.kill(went);
    wait("the shard's new place", || async { node.place(shard, node.replicas(shard), vec![ids[left], ids[went]]).await.ok() }).await;
    world.hosts[went].disk = of_then;
    world.start(&[went], None).await;
    write(&node, &table, 3, 0..40, &mut rows).await;
    has_all(world.node(went), &table, &rows).await;
    assert_eq!(world.rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_has_all_and_does_not_vote_yet_goes_on() {
    let mut world = World::new(&["storage"; 5], 1);
    world.replicas = Some(2);
    world.start(&[0, 1, 2, 3, 4], Some(5)).await;
    let (table, shard, mut rows) = (world.table().await, ShardId(0), Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let ((holders, others), leader) = (holders_and_others(&world, shard), world.leader(shard).await);
    let (node, away) = (world.node(others[0]).clone(), others[1]);
    // Nobody new votes before all who are new have learned.
    let to = [leader, others[0], away].map(|i| world.node(i).node_id());
    world.kill(away);
    wait("the shard's new place", || async { node.place(shard, node.replicas(shard), to.to_vec()).await.ok() }).await;
    let applied = world.node(leader).shard_status()[0].applied;
    wait("it to learn the log", || async { node.shard_status().first().is_some_and(|status| status.applied >= applied).then_some(()) })
        .await;
    holders.iter().for_each(|i| world.kill(*i));
    world.start(&[away], None).await;
    let recovered = wait("the shard to be recovered", || async { node.recover(shard).await.ok() }).await;
    assert!(recovered.held.is_some(), "{recovered:?}");
    assert_eq!(world.rows(&table).await, rows);
}

/// Pods of a stateful set come back under their names, on new disks.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_does_not_seem_to_lead_what_the_one_of_its_name_led() {
    let mut world = World::new(&["storage"; 3], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, shard) = (world.table().await, ShardId(0));
    write(world.node(0), &table, 0, 0..40, &mut Rows::new()).await;
    let leader = world.leader(shard).await;
    let left = (leader + 1) % 3;
    let survivor = world.node(left).clone();
    has_all(&survivor, &table, &world.rows(&table).await).await;
    let dead = [leader, (leader + 2) % 3];
    for i in dead {
        world.kill(i);
        world.hosts[i].disk = FaultyDisk::new(60 + i as u64);
    }
    survivor.recover_metadata().await.unwrap();
    world.start(&dead, None).await;
    for node in [&survivor, world.node(leader)] {
        let status = node.figures().await.0.remove(0);
        let name = &world.hosts[leader].name;
        assert!(status.leader.as_ref() != Some(name) && !status.replicas.contains(name), "{status:?}");
        assert!(status.applied.is_some(), "the replica that is left tells of the shard: {status:?}");
    }
}
