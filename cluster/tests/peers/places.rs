//! Shards that move.

use storage::scan::Sweep;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn one_node_grows_into_three() {
    let mut world = World::new(&["storage", "storage", "storage"], 3);
    world.start(&[0], Some(1)).await;
    let table = world.table().await;
    let mut rows = Rows::new();
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    world.node(0).flush(None).await.unwrap();
    world.start(&[1, 2], None).await;
    write(world.node(1), &table, 1, 0..40, &mut rows).await;
    let nodes: Vec<_> = (0..3).map(|i| world.node(i).clone()).collect();
    wait("three replicas of every shard, one leader on each node", || async {
        let shards = nodes[0].shards();
        let whole = shards.iter().all(|shard| nodes[0].replicas(*shard).len() == 3);
        let mut leaders: Vec<_> = shards.iter().filter_map(|shard| nodes[0].leader(*shard)).collect();
        leaders.sort();
        leaders.dedup();
        (whole && leaders.len() == 3).then_some(())
    })
    .await;
    assert_eq!(world.rows(&table).await, rows);
    for node in &nodes {
        has_all(node, &table, &rows).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_draining_node_gives_its_shards_away_while_writes_go_on() {
    let mut world = World::new(&["storage", "storage", "storage", "storage"], 2);
    world.start(&[0, 1, 2, 3], Some(3)).await;
    let table = world.table().await;
    let mut rows = Rows::new();
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let drained = world.node(0).node_id();
    world.node(1).set_node_state(drained, cluster::NodeState::Draining).await.unwrap();
    let mut round = 1;
    loop {
        write(world.node(1), &table, round, 0..40, &mut rows).await;
        round += 1;
        let node = world.node(0);
        if node.shards().iter().all(|shard| node.read_stale(*shard).is_err()) {
            break;
        }
        assert!(round < 10_000, "it never ends");
    }
    assert!(world.node(1).shards().iter().all(|shard| !world.node(1).replicas(*shard).contains(&drained)));
    assert_eq!(world.rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_place_is_elsewhere_serves_after_a_restart_until_it_is_let_go() {
    let mut world = World::new(&["storage"; 4], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    world.start(&[3], None).await;
    let table = world.table().await;
    let mut rows = Rows::new();
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let shard = ShardId(0);
    let ids: Vec<_> = (0..4).map(|i| world.node(i).node_id()).collect();

    // The one that is to get the replica is away: the move begins and cannot go on.
    world.kill(3);
    world.node(1).place(shard, world.node(1).replicas(shard), vec![ids[1], ids[2], ids[3]]).await.unwrap();
    wait("the one that must give its replica away to know it", || async {
        (!world.node(0).replicas(shard).contains(&ids[0])).then_some(())
    })
    .await;
    for i in 0..3 {
        world.kill(i);
        world.hosts[i].disk = world.hosts[i].disk.power_loss(i as u64);
    }
    // Two of the three voters: one of them has its place elsewhere.
    world.start(&[0, 1], None).await;
    write(world.node(1), &table, 1, 0..40, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
    world.start(&[2, 3], None).await;
    wait("the move to end", || async {
        let moved = world.node(1).moves().iter().any(|line| line.shard == shard && line.state == cluster::MoveState::Done);
        (moved && world.node(0).read_stale(shard).is_err()).then_some(())
    })
    .await;
    write(world.node(2), &table, 2, 0..40, &mut rows).await;
    for i in 1..4 {
        has_all(world.node(i), &table, &rows).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_comes_back_to_the_node_that_founded_it_is_not_founded_again() {
    let mut world = World::new(&["storage", "storage"], 1);
    world.replicas = Some(1);
    world.start(&[0], Some(1)).await;
    world.start(&[1], None).await;
    let table = world.table().await;
    let mut rows = Rows::new();
    let (shard, ids) = (ShardId(0), [world.node(0).node_id(), world.node(1).node_id()]);
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    for (round, (from, to)) in [(0, 1), (1, 0), (0, 1), (1, 0)].into_iter().enumerate() {
        world.node(0).place(shard, vec![ids[from]], vec![ids[to]]).await.unwrap();
        // Whoever is asked meanwhile, what is acknowledged is there in the end, and nobody who leads lacks rows.
        let mut tries = 0;
        while world.node(from).read_stale(shard).is_ok() {
            write(world.node(to), &table, 1 + round as i64 * 10_000 + tries, 0..4, &mut rows).await;
            if let Ok(view) = world.node(to).read(shard).await {
                let here = rows_of(&view, &table);
                assert!(here == rows, "round {round}: {} of {} rows", here.len(), rows.len());
            }
            tries += 1;
            assert!(tries < 10_000, "it never ends");
        }
        assert!(world.rows(&table).await == rows, "round {round}");
    }
}

/// It reads day by day, and opens a day's file when it gets there.
#[tokio::test(flavor = "multi_thread")]
async fn a_query_ends_where_it_began_though_the_shard_leaves_meanwhile() {
    let mut world = World::new(&["storage", "storage"], 1);
    world.replicas = Some(1);
    world.start(&[0], Some(1)).await;
    world.start(&[1], None).await;
    let (shard, table, node) = (ShardId(0), world.table().await, world.node(0));
    node.write(shard, part(node, &table, 0, "phone-0", &[(0, 1.0), (-Timestamp::DAY, 2.0)]).1).await.unwrap();
    node.flush(None).await.unwrap();
    let view = node.read(shard).await.unwrap();
    let spans = view.spans(&all_of(&table), Sweep::Newest).unwrap();
    let rows_in = |view: &View, span: usize| -> storage::Result<usize> {
        let request = ScanRequest { times: spans[span].clone(), ..all_of(&table) };
        view.scan(&request)?.map(|batch| batch.map(|batch| batch.num_rows())).sum()
    };
    assert_eq!((spans.len(), rows_in(&view, 0).unwrap()), (2, 1));

    node.place(shard, vec![node.node_id()], vec![world.node(1).node_id()]).await.unwrap();
    let kept = || -> Vec<PathBuf> {
        let files = world.hosts[0].disk.files().into_iter().map(|(path, _)| path);
        files.filter(|path| path.starts_with("/data/shards/0")).collect()
    };
    wait("the shard to leave", || async { (kept().is_empty() || kept().iter().any(|path| path.ends_with("departed"))).then_some(()) })
        .await;
    assert_eq!(rows_in(&view, 1).expect("its files are still there"), 1);
    drop(view);
    wait("what it kept to go", || async { kept().is_empty().then_some(()) }).await;
}

/// The one that is to have the only replica has the whole log long before it can get a file that was made meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_goes_only_when_the_one_in_its_place_has_all_files() {
    let mut world = World::new(&["storage", "storage"], 1);
    world.replicas = Some(1);
    world.start(&[0], Some(1)).await;
    world.start(&[1], None).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    world.node(0).place(ShardId(0), vec![world.node(0).node_id()], vec![world.node(1).node_id()]).await.unwrap();
    has_all(world.node(1), &table, &rows).await;
    world.files_refused.store(8, Relaxed);
    write(world.node(0), &table, 1, 0..40, &mut rows).await;
    // While both vote, it waits for the other's files.
    wait("a flush", || async { world.node(0).flush(None).await.ok() }).await;
    wait("the shard to leave", || async { world.node(0).read_stale(ShardId(0)).is_err().then_some(()) }).await;
    write(world.node(1), &table, 2, 0..40, &mut rows).await;
    world.node(1).flush(None).await.expect("it has the files of all edits");
    assert_eq!(world.rows(&table).await, rows);
}

/// The first of those that stay has no room for files.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_leaves_hands_over_to_the_first_that_is_whole() {
    let mut world = World::new(&["storage"; 4], 1);
    world.start(&[0, 1, 2, 3], Some(4)).await;
    let (shard, table, mut rows) = (ShardId(0), world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let leader = wait("the first replica to lead", || async {
        let leader = world.leader(shard).await;
        (world.node(leader).replicas(shard)[0] == world.node(leader).node_id()).then_some(leader)
    })
    .await;
    let ids: Vec<_> = (0..4).map(|i| world.node(i).node_id()).collect();
    let were = world.node(leader).replicas(shard);
    let stay: Vec<_> = were.iter().copied().filter(|id| *id != ids[leader]).collect();
    let new = ids.iter().copied().find(|id| !were.contains(id)).unwrap();
    let full = &world.hosts[ids.iter().position(|id| *id == stay[0]).unwrap()].disk;
    full.set_capacity(full.files().iter().map(|(_, bytes)| bytes).sum());
    world.node(leader).flush(None).await.unwrap();
    world.node(leader).place(shard, were, vec![stay[0], stay[1], new]).await.unwrap();
    wait("the shard to leave", || async { world.node(leader).read_stale(shard).is_err().then_some(()) }).await;
    assert_eq!(world.rows(&table).await, rows);
}

/// Whom the shard is to go to is out of reach: it is where it was, whoever is asked.
#[tokio::test(flavor = "multi_thread")]
async fn a_shard_is_said_to_be_where_its_data_is_and_not_where_it_should_be() {
    let mut world = World::new(&["storage"; 4], 1);
    world.replicas = Some(1);
    world.start(&[0, 1, 2, 3], Some(4)).await;
    let shard = ShardId(0);
    let holder = world.leader(shard).await;
    let [away, other] = [1, 2].map(|i| (holder + i) % 4);
    let (from, to) = (world.node(holder).node_id(), world.node(away).node_id());
    world.kill(away);
    wait("the move to be decided", || async { world.node(other).place(shard, vec![from], vec![to]).await.ok() }).await;
    wait("all to know it", || async { (0..4).all(|i| i == away || world.node(i).replicas(shard) == [to]).then_some(()) }).await;
    let holds = [world.hosts[holder].name.clone()];
    assert_eq!(world.node(other).figures().await.0[0].replicas, holds);
    assert_eq!(world.node(holder).figures().await.0[0].replicas, holds);
    // The one that has it does not answer for a moment.
    assert_eq!(world.node(other).shard_status()[0].replicas, holds);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_storage_node_that_was_away_for_too_long_takes_part_again_when_it_comes_back() {
    let mut world = World::new(&["storage"; 4], 2);
    world.gone_after = Duration::from_secs(1);
    world.start(&[0, 1, 2, 3], Some(4)).await;
    let table = world.table().await;
    let mut rows = Rows::new();
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let away = world.node(3).node_id();
    world.kill(3);
    let state = |world: &World| world.node(0).node(away).map(|node| node.state);
    wait("it is taken to be gone", || async { (state(&world) == Some(cluster::NodeState::Gone)).then_some(()) }).await;
    wait("its replicas are made anew elsewhere", || async {
        world.node(0).shards().iter().all(|shard| !world.node(0).replicas(*shard).contains(&away)).then_some(())
    })
    .await;
    write(world.node(0), &table, 1, 0..40, &mut rows).await;
    world.start(&[3], None).await;
    wait("it takes part again", || async { (state(&world) == Some(cluster::NodeState::Active)).then_some(()) }).await;
    // The others hear it: a shard can be led by it.
    let shard = world.node(0).shards()[0];
    let were = world.node(0).replicas(shard);
    let to: Vec<_> = [away].into_iter().chain(were.iter().copied().take(2)).collect();
    wait("nothing else is decided meanwhile", || async {
        world.node(0).place(shard, world.node(0).replicas(shard), to.clone()).await.ok()
    })
    .await;
    wait("it leads", || async { (world.node(0).leader(shard) == Some(away) || world.node(1).leader(shard) == Some(away)).then_some(()) })
        .await;
    write(world.node(1), &table, 2, 0..40, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_node_that_is_stopped_for_good_is_gone_too() {
    let mut world = World::new(&["storage"; 4], 1);
    world.gone_after = Duration::from_secs(1);
    world.start(&[0, 1, 2, 3], Some(4)).await;
    let drained = world.node(3).node_id();
    world.node(0).set_node_state(drained, cluster::NodeState::Draining).await.unwrap();
    world.kill(3);
    wait("it is taken to be gone", || async { (world.node(0).node(drained)?.state == cluster::NodeState::Gone).then_some(()) }).await;
}

/// The new node's disk has room for the node and for no shard; an operator gives it two all the same. Then another node dies.
#[tokio::test(flavor = "multi_thread")]
async fn what_a_dead_node_had_is_made_anew_though_other_moves_cannot_end() {
    let mut world = World::new(&["storage"; 5], 4);
    // Each node that is only late and taken to be gone costs another move to the full disk, and its patience.
    world.gone_after = Duration::from_secs(5);
    world.start(&[0, 1, 2, 3], Some(4)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    world.hosts[4].disk.set_capacity(3 << 20);
    world.start(&[4], None).await;
    let (small, nodes) = (world.node(4).node_id(), [0, 1, 2].map(|i| world.node(i).clone()));
    for &shard in &nodes[0].shards()[..2] {
        wait("a move to the new node", || async {
            let were = nodes[0].replicas(shard);
            let to = were.iter().copied().filter(|node| *node != small).take(2).chain([small]).collect();
            nodes[0].place(shard, were, to).await.ok()
        })
        .await;
    }
    world.kill(3);
    let left = nodes.each_ref().map(|node| node.node_id());
    wait("the others to have what it had", || async {
        let placed = |shard: &ShardId| nodes[0].replicas(*shard).iter().all(|node| left.contains(node));
        nodes[0].shards().iter().all(placed).then_some(())
    })
    .await;
    write(&nodes[0], &table, 1, 0..40, &mut rows).await;
    for node in &nodes {
        has_all(node, &table, &rows).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_dead_node_had_is_not_tried_on_a_full_disk_while_another_has_room() {
    let mut world = World::new(&["storage"; 5], 1);
    world.start(&[0, 1, 2, 3], Some(4)).await;
    // It has the lowest number of all: of equally empty nodes it would be chosen.
    world.hosts[4].disk.set_capacity(3 << 20);
    world.start(&[4], None).await;
    let (small, shard) = (world.node(4).node_id(), world.node(4).shards()[0]);
    let node = world.node(4).clone();
    assert!(node.nodes().iter().all(|other| small <= other.id));
    wait("it has answered a roll call", || async { node.metadata_voters().await.ok()?.contains(&small).then_some(()) }).await;
    let dead = (0..4).find(|&i| node.replicas(shard).last() == Some(&world.node(i).node_id())).unwrap();
    let gone = world.node(dead).node_id();
    world.kill(dead);
    wait("it is given up", || async { node.set_node_state(gone, cluster::NodeState::Gone).await.ok() }).await;
    wait("another place", || async { (!node.replicas(shard).contains(&gone)).then_some(()) }).await;
    assert!(node.moves().iter().all(|line| !line.to.contains(&small)), "{:?}", node.moves());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_keeps_nothing_is_forgotten_when_it_stays_away_and_known_again_when_it_comes() {
    let mut world = World::new(&["storage", "storage", "storage", "ingest", "query"], 1);
    world.gone_after = Duration::from_secs(1);
    world.start(&[0, 1, 2, 3, 4], Some(3)).await;
    let names = |node: &Arc<Cluster>| node.nodes().into_iter().map(|n| n.name).collect::<Vec<_>>();
    let all = wait("all are known", || async { Some(names(world.node(0))).filter(|names| names.len() == 5) }).await;
    world.kill(4);
    wait("the dead node is forgotten", || async { (names(world.node(0)).len() == 4).then_some(()) }).await;
    assert!(!names(world.node(0)).contains(&"n5".to_owned()));
    world.start(&[4], None).await;
    assert_eq!(names(world.node(4)), all);
    wait("it is known again", || async { (names(world.node(3)) == all).then_some(()) }).await;

    // Somebody else says that it is gone while it is there: it does not stay so.
    let forgotten = world.node(4).node_id();
    world.node(0).set_node_state(forgotten, cluster::NodeState::Gone).await.unwrap();
    wait("it has said that it is there", || async { (names(world.node(0)) == all).then_some(()) }).await;
}

/// A storage node had its name, and such nodes are known for ever.
#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_node_is_known_again_though_one_that_was_given_up_has_its_name() {
    let mut world = World::new(&["storage"; 4], 1);
    world.start(&[0, 1, 2, 3], Some(3)).await;
    world.kill(3);
    world.hosts[3].disk = FaultyDisk::new(50);
    world.hosts[3].roles = "query".parse().unwrap();
    world.start(&[3], None).await;
    let id = world.node(3).node_id();
    world.node(0).set_node_state(id, cluster::NodeState::Gone).await.unwrap();
    wait("it has said that it is there", || async { world.node(0).node(id) }).await;
}

/// Two of three that keep the metadata are to do other work, and are started again at once.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_have_lost_the_role_of_storage_give_away_what_they_keep() {
    let mut world = World::new(&["storage"; 4], 2);
    world.start(&[0, 1, 2], Some(3)).await;
    world.start(&[3], None).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    for i in [0, 1] {
        world.kill(i);
        world.hosts[i].roles = "query".parse().unwrap();
    }
    world.start(&[0, 1], None).await;
    write(world.node(0), &table, 1, 0..40, &mut rows).await;
    wait("them to keep nothing", || async {
        let keeps = |i: usize| world.node(i).shards().iter().any(|shard| world.node(i).read_stale(*shard).is_ok());
        let votes = recovery::voters(world.node(3), world.node(2).node_id(), "/peer/v1/metadata/member").await;
        (!keeps(0) && !keeps(1) && votes == Some(2)).then_some(())
    })
    .await;
    // Nothing depends on them any more.
    world.kill(0);
    world.kill(1);
    write(world.node(2), &table, 2, 0..40, &mut rows).await;
    world.node(3).create_database("another", None, None).await.unwrap();
    assert_eq!(world.rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_whose_majority_is_gone_goes_on_with_what_is_left_or_begins_empty() {
    let mut world = World::new(&["storage"; 7], 7);
    world.start(&[0, 1, 2, 3, 4, 5, 6], Some(7)).await;
    let table = world.table().await;
    let mut rows = Rows::new();
    write(world.node(0), &table, 0, 0..200, &mut rows).await;
    let ids: Vec<_> = (0..7).map(|i| world.node(i).node_id()).collect();
    let placed =
        |world: &World, shard| world.node(0).replicas(shard).iter().map(|id| ids.iter().position(|i| i == id).unwrap()).collect::<Vec<_>>();
    let shards = world.node(0).shards();
    let error = world.node(0).recover(shards[0]).await.unwrap_err();
    assert!(matches!(error, cluster::Error::NotLost { .. }), "{error}");

    // Three nodes go, of which two at most vote in the metadata group: a shard dies with them, others keep one replica.
    let voters: Vec<_> = {
        let mut all: Vec<usize> = (0..7).collect();
        all.sort_by_key(|i| ids[*i]);
        all[..5].to_vec()
    };
    let lost = *shards.iter().find(|s| placed(&world, **s).iter().filter(|i| voters.contains(i)).count() <= 2).expect("one of seven");
    let dead = placed(&world, lost);
    let here = (0..7).find(|i| !dead.contains(i)).unwrap();
    let left = |world: &World, shard| placed(world, shard).into_iter().filter(|i| !dead.contains(i)).collect::<Vec<_>>();
    let minority: Vec<ShardId> = shards.iter().copied().filter(|s| left(&world, *s).len() == 1).collect();
    assert!(!minority.is_empty());
    for &shard in &minority {
        let survivor = world.node(left(&world, shard)[0]).clone();
        let all =
            wait("a leader to read", || async { Some(rows_of(&world.node(world.leader(shard).await).read(shard).await.ok()?, &table)) })
                .await;
        wait("the one that will be left has everything", || async {
            (rows_of(&survivor.read_stale(shard).unwrap().0, &table) == all).then_some(())
        })
        .await;
    }
    for &i in &dead {
        world.kill(i);
    }
    let node = world.node(here).clone();
    wait("the metadata group is led again", || async { node.refresh().await.ok() }).await;
    let range = |shard| node.shard_map().ranges.iter().find(|r| r.shard == shard).cloned().unwrap();
    for shard in minority.iter().copied().chain([lost]) {
        let survivors = left(&world, shard);
        let recovered = node.recover(shard).await.unwrap();
        assert_eq!((recovered.hash_start, recovered.hash_last), (range(shard).start, range(shard).last));
        assert_eq!(recovered.lost.len(), 3 - survivors.len());
        assert_eq!(recovered.held.is_some(), shard != lost, "{recovered:?}");
        if let Some(survivor) = survivors.first() {
            assert_eq!(recovered.node, format!("n{}", survivor + 1));
            assert_eq!(recovered.held.unwrap().arrived_ns, Some(NOW.0));
        }
    }
    // Exactly the rows of the shard that had no replica left are lost.
    let database = node.catalog().database(DATABASE).unwrap().id;
    rows.retain(|(device, _), _| node.shard_map().range_of(routing_hash_of_tag(database, device)).shard != lost);
    assert!(rows.len() < 200 && rows.len() > 100);
    assert_eq!(world.rows(&table).await, rows);
    write(&node, &table, 1, 0..200, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
    wait("every shard has three replicas that vote", || async {
        let whole = |shard: &ShardId| {
            node.replicas(*shard).len() == 3
                && node.replicas(*shard).iter().all(|id| ids.iter().position(|i| i == id).is_some_and(|i| !dead.contains(&i)))
        };
        node.shards().iter().all(whole).then_some(())
    })
    .await;
    assert_eq!(world.rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_who_is_there_is_given_up_because_its_answer_is_late() {
    let mut world = World::new(&["storage"; 3], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let table = world.table().await;
    write(world.node(0), &table, 0, 0..4, &mut Rows::new()).await;
    world.leaders_late.store(true, Relaxed);
    let error = world.node(0).recover(ShardId(0)).await.unwrap_err();
    assert!(error.to_string().contains("nothing is given up"), "{error}");
    assert!(world.node(0).nodes().iter().all(|node| !node.given_up));
}

/// Both nodes that have the shard have just started again, and the third one has room.
#[tokio::test(flavor = "multi_thread")]
async fn no_replica_is_given_up_that_its_node_has_yet_to_open() {
    let mut world = World::new(&["storage"; 3], 1);
    world.replicas = Some(2);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, shard, mut rows) = (world.table().await, ShardId(0), Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let had = world.node(0).replicas(shard);
    let other = (0..3).find(|i| !had.contains(&world.node(*i).node_id())).expect("one of three has none");
    let (holders, asker) = ([(other + 1) % 3, (other + 2) % 3], world.node(other).clone());
    for i in holders {
        world.kill(i);
    }
    let names = holders.map(|i| world.hosts[i].name.clone());
    let held = world.opening.shut();
    let ((), recovered) = tokio::join!(world.start(&holders, None), async {
        let peers = asker.peers().expect("it has peers");
        for &node in &had {
            let is_opening = || async { peers.call(node, cluster::peer::Lane::Asks, "/peer/v1/clock", "").await.ok() };
            wait("a node to be there but for its replicas", is_opening).await;
        }
        let recovered = asker.recover(shard).await;
        drop(held);
        recovered
    });
    let error = recovered.expect_err("both replicas are whole");
    assert!(matches!(&error, cluster::Error::PeerFailed { node, .. } if names.contains(node)), "{error}");
    assert_eq!(world.rows(&table).await, rows);
}

/// It has heard of a leader and has nothing of the log when the only node that holds the shard is lost.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_shard_begins_anew_on_the_replica_that_was_to_receive_it() {
    let mut world = World::new(&["storage"; 3], 1);
    world.replicas = Some(1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, shard) = (world.table().await, ShardId(0));
    write(world.node(0), &table, 0, 0..40, &mut Rows::new()).await;
    world.node(0).flush(None).await.unwrap();
    let from = world.leader(shard).await;
    let (to, asker) = ((from + 1) % 3, world.node((from + 2) % 3).clone());
    let [had, receives] = [from, to].map(|i| world.node(i).node_id());
    world.files_held.send_replace(HashSet::from([receives.to_string()]));
    asker.place(shard, vec![had], vec![receives]).await.unwrap();
    wait("a file to be on its way", || async {
        let files = world.hosts[to].disk.files();
        files.iter().any(|(path, _)| path.starts_with("/data/shards/0/data/incoming")).then_some(())
    })
    .await;
    world.kill(from);
    wait("the metadata group is led again", || async { asker.refresh().await.ok() }).await;
    let recovered = asker.recover(shard).await.unwrap();
    assert_eq!((recovered.node, recovered.held), (world.hosts[to].name.clone(), None));
    assert!(asker.node(had).unwrap().given_up, "it would come back with a shard that goes on without it");
    let mut rows = Rows::new();
    write(&asker, &table, 1, 0..40, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
}

/// A log that was taken up again is applied once its last entries are agreed on, and that takes longer than to lead alone.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_goes_on_alone_shows_no_rows_before_it_has_all() {
    let mut world = World::new(&["storage"; 5], 1);
    world.start(&[0, 1, 2, 3, 4], Some(5)).await;
    let (table, shard) = (world.table().await, ShardId(0));
    let dead: Vec<usize> = (0..5).filter(|i| world.node(0).replicas(shard).contains(&world.node(*i).node_id())).collect();
    let node = world.node((0..5).find(|i| !dead.contains(i)).unwrap()).clone();
    let points: Vec<(i64, f64)> = (0..30_000).map(|time| (time, 0.5)).collect();
    for device in 0..10 {
        let (_, part) = part(&node, &table, device, &format!("phone-{device}"), &points);
        node.write(shard, part).await.unwrap();
        if device == 0 {
            node.flush(None).await.unwrap();
        }
    }
    let survivor = world.leader(shard).await;
    for &i in &dead {
        world.kill(i);
    }
    let recovered = async {
        let shown = || async { node.figures().await.0[0].applied };
        wait("the replica that is left", shown).await;
        node.recover(shard).await.unwrap()
    };
    let again = [survivor];
    let ((), recovered) = tokio::join!(world.start(&again, None), recovered);
    assert_eq!(recovered.lost.len(), 2);
    let (stale, age) = world.node(survivor).read_stale(shard).unwrap();
    let view = world.node(survivor).read(shard).await.unwrap();
    assert_eq!(rows_of(&view, &table).len(), 300_000);
    assert!(age.is_none() || rows_of(&stale, &table).len() == 300_000, "a part of the rows is said to be {age:?} old");
}

/// The folder of one replica is lost, and the node's other folders are not: first the leader's, then a follower's.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_whose_folder_is_gone_is_taken_in_anew_with_a_number_of_its_own() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    for round in 1..3 {
        let leader = world.leader(ShardId(0)).await;
        let who = if round == 1 { leader } else { (leader + 1) % 3 };
        let others: Vec<usize> = (0..3).filter(|i| *i != who).collect();
        world.kill(who);
        world.hosts[who].disk.remove_dir_all(&PathBuf::from("/data/shards/0")).unwrap();
        write(world.node(others[0]), &table, 2 * round, 0..40, &mut rows).await;
        // Twice: what it begins with is not taken for the old one by the next start either.
        world.start(&[who], None).await;
        world.kill(who);
        world.start(&[who], None).await;
        let node = world.node(who).clone();
        wait("it has everything", || async { (rows_of(&node.read_stale(ShardId(0)).ok()?.0, &table) == rows).then_some(()) }).await;
        let (asker, id) = (world.node(others[0]).clone(), node.node_id());
        wait("its group names it, and it votes", || async {
            let peers = asker.peers().expect("it has peers");
            let told = peers.call(id, cluster::peer::Lane::Asks, "/peer/v1/shards/0/leader", "").await.ok()?;
            let told: serde_json::Value = serde_json::from_slice(&told).ok()?;
            let votes = told["voters"].as_array()?.iter().any(|voter| voter.as_u64() == Some(id.0));
            (told["is_named"] == true && votes).then_some(())
        })
        .await;
        drop((asker, node));
        // With one of the others gone nothing is acknowledged without it.
        world.kill(others[0]);
        write(world.node(others[1]), &table, 2 * round + 1, 0..40, &mut rows).await;
        world.start(&[others[0]], None).await;
        assert_eq!(world.rows(&table).await, rows);
    }
}

/// What an emptied replica had acknowledged is with the third one alone, which is away.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_whose_folder_is_gone_does_not_acknowledge_for_the_old_one() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let old = world.leader(ShardId(0)).await;
    let (emptied, away) = ((old + 1) % 3, (old + 2) % 3);
    world.partition(&[&[old], &[emptied, away]]);
    write(world.node(away), &table, 1, 0..40, &mut rows).await;
    world.kill(away);
    world.kill(emptied);
    world.hosts[emptied].disk.remove_dir_all(&PathBuf::from("/data/shards/0")).unwrap();
    world.heal();
    world.start(&[emptied], None).await;
    let (range, lost) = part(world.node(old), &table, 9, "device-1", &[(9, 9.0)]);
    for who in [old, emptied] {
        let node = world.node(who).clone();
        let answered = tokio::time::timeout(Duration::from_secs(3), async {
            tokio::join!(node.read(ShardId(0)), node.write(range.shard, lost.clone()))
        });
        if let Ok((read, written)) = answered.await {
            assert!(read.is_err() && written.is_err(), "two of three do not know what was acknowledged");
        }
    }
    world.start(&[away], None).await;
    write(world.node(away), &table, 2, 0..40, &mut rows).await;
    let found = world.rows(&table).await;
    assert!(rows.iter().all(|(key, value)| found.get(key) == Some(value)), "what was acknowledged is there");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_replica_of_a_shard_is_missed_and_never_begun_anew() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.replicas = Some(1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let who = world.leader(ShardId(0)).await;
    world.kill(who);
    world.hosts[who].disk.remove_dir_all(&PathBuf::from("/data/shards/0")).unwrap();
    for _ in 0..2 {
        world.start(&[who], None).await;
        assert!(world.node(who).read(ShardId(0)).await.is_err(), "nobody answers for what is not there");
        world.kill(who);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drop_is_done_though_a_shard_cannot_be_told_and_it_is_told_later() {
    let mut world = World::new(&["storage", "storage", "storage"], 3);
    world.replicas = Some(1);
    world.start(&[0, 1, 2], Some(3)).await;
    for (round, name) in (0..).zip([TABLE, "watch"]) {
        let table = world.table_named(name).await;
        write(world.node(0), &table, round, 0..60, &mut Rows::new()).await;
    }
    world.node(0).flush(None).await.unwrap();
    let dead = world.leader(ShardId(0)).await;
    assert!(!world.node(dead).files().is_empty());
    world.kill(dead);
    let alive = (dead + 1) % 3;
    world.node(alive).drop_database(DATABASE).await.expect("it is decided");
    world.start(&[dead], None).await;
    wait("its rows to be gone", || async { world.node(dead).files().is_empty().then_some(()) }).await;
}

/// It has no file of the table, by which it would find out.
#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_has_missed_a_drop_acknowledges_no_rows_of_the_table() {
    let mut world = World::new(&["storage", "storage", "storage"], 3);
    world.replicas = Some(1);
    world.start(&[0, 1, 2], Some(3)).await;
    let tables = [world.table_named(TABLE).await, world.table_named("watch").await];
    let dead = world.leader(ShardId(0)).await;
    let alive = (dead + 1) % 3;
    let parts = tables.each_ref().map(|table| {
        let mut parts = (0..).map(|device| part(world.node(alive), table, device, &format!("phone-{device}"), &[(0, 1.0)]));
        parts.find(|(range, _)| range.shard == ShardId(0)).expect("some device is of this shard").1
    });
    world.kill(dead);
    world.node(alive).drop_database(DATABASE).await.expect("it is decided");
    world.start(&[dead], None).await;
    world.node(dead).refresh().await.expect("the metadata is led");
    for (sender, part) in [alive, dead].into_iter().zip(parts) {
        assert_eq!(*world.node(sender).write(ShardId(0), part).await.expect("it is led").outcome(), Outcome::Dropped, "node {sender}");
    }
}
