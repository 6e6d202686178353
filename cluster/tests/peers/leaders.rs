//! Leaders that die, members that were away.

use std::path::Path;
use std::time::Instant;

use cluster::peer::Lane;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_leader_is_replaced_and_nothing_is_lost() {
    let mut world = World::new(&["storage", "storage", "storage", "ingest"], 2);
    world.start(&[0, 1, 2, 3], Some(3)).await;
    let table = world.table().await;
    let mut rows = Rows::new();
    write(world.node(3), &table, 0, 0..40, &mut rows).await;
    for round in 1..4 {
        let dead = world.leader(ShardId(0)).await;
        world.kill(dead);
        write(world.node(3), &table, round, 0..40, &mut rows).await;
        assert_eq!(world.rows(&table).await, rows);
        world.start(&[dead], None).await;
    }
    assert_eq!(world.rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_nobody_leads_is_told_of_all_retentions_at_once() {
    let mut world = World::new(&["storage"; 3], 3);
    world.replicas = Some(1);
    world.start(&[0, 1, 2], Some(3)).await;
    let week = Some(7 * Timestamp::DAY);
    for i in 0..10 {
        world.node(0).create_database(&format!("fleet-{i}"), None, week).await.unwrap();
    }
    world.kill(2);
    // Another than the node that has told all shards before.
    let node = world.node(1).clone();
    let set = tokio::time::timeout(PATIENCE, node.set_retention("fleet-0", Some(Timestamp::DAY))).await;
    set.expect("it waits for the dead shard once").expect("it is decided, and the shard is told when it is led again");
    let database = node.catalog().database("fleet-0").unwrap().clone();
    assert!(node.cutoff(&database).is_some_and(|cutoff| cutoff.0 > NOW.0 - 2 * Timestamp::DAY), "{database:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retention_that_was_lifted_while_a_node_stood_still_expires_nothing() {
    let mut world = World::new(&["storage"; 3], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let database = world.node(0).create_database(DATABASE, None, None).await.unwrap();
    let other = world.node(1).clone();
    AT_THE_NEXT_LOOK_AT_A_CLOCK.set(Some(Box::new(move || {
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(other.set_retention(DATABASE, None))).unwrap();
    })));
    world.node(0).set_retention(DATABASE, Some(Timestamp::DAY)).await.unwrap();
    assert!(AT_THE_NEXT_LOOK_AT_A_CLOCK.take().is_none(), "it has looked");
    assert_eq!(world.node(0).cutoff(&database), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_wait_for_a_leader_ask_for_it_in_turn() {
    const WRITES: usize = 300;
    let mut world = World::new(&["storage", "storage", "storage", "ingest"], 1);
    world.start(&[0, 1, 2, 3], Some(3)).await;
    let (shard, table, node) = (ShardId(0), world.table().await, world.node(3).clone());
    world.kill(1);
    world.kill(2);
    wait("the last one to lead no more", || async { world.node(0).read(shard).await.err() }).await;
    let (before, began) = (world.leaders_asked.load(Relaxed), Instant::now());
    let writes = (0..WRITES).map(|i| node.write(shard, part(&node, &table, i as u64, "phone-1", &[(1, 1.0)]).1));
    let stalled = wait("the shard to be stalled", || async { node.is_stalled(shard).then_some(()) });
    let (answers, ()) = tokio::join!(futures::future::join_all(writes), stalled);
    assert!(answers.iter().all(Result::is_err) && !node.is_stalled(shard));
    // Each asks four times by itself, and one of them every 20 ms; the rest is for what the nodes ask anyway.
    let (asked, most) = (world.leaders_asked.load(Relaxed) - before, 4 * WRITES + began.elapsed().as_millis() as usize / 20);
    assert!(asked <= 2 * most, "{asked} times");
}

/// Whoever leads a shard gives it back to the first of its places after a while.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_handed_over_is_handed_nothing_until_it_starts_again() {
    let mut world = World::new(&["storage", "storage", "storage"], 2);
    world.start(&[0, 1, 2], Some(3)).await;
    let (shard, other) = (ShardId(0), ShardId(1));
    let first = |world: &World, shard| (0..3).find(|i| world.node(*i).node_id() == world.node(0).replicas(shard)[0]).unwrap();
    let leads = async |world: &World, shard, node: usize| {
        wait("the first to lead", || async { (world.leader(shard).await == node).then_some(()) }).await;
    };
    let (resting, of_other) = (first(&world, shard), first(&world, other));
    assert_ne!(resting, of_other);
    leads(&world, shard, resting).await;
    leads(&world, other, of_other).await;
    world.node(resting).hand_over().await;
    wait("it to lead nothing", || async { world.node(resting).leads().is_empty().then_some(()) }).await;

    // The other shard is led by another for a while and given back: by then the first one would have been given back too.
    let node = world.node(resting).clone();
    let were = node.replicas(other);
    let third = (0..3).find(|i| ![resting, of_other].contains(i)).unwrap();
    let mut elsewhere = were.clone();
    elsewhere.sort_by_key(|id| *id != world.node(third).node_id());
    node.place(other, were.clone(), elsewhere.clone()).await.unwrap();
    leads(&world, other, third).await;
    node.place(other, elsewhere, were).await.unwrap();
    leads(&world, other, of_other).await;
    assert_ne!(world.leader(shard).await, resting);

    world.kill(resting);
    world.start(&[resting], None).await;
    leads(&world, shard, resting).await;
}

/// Whoever stops one node after the other stops the next one once this one is ready.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_ready_when_it_has_what_was_written_while_it_was_away() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (shard, table, mut rows) = (ShardId(0), world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let leader = world.leader(shard).await;
    let (away, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let (id, asks) = (world.node(away).node_id(), world.node(other).clone());
    world.kill(away);
    write(world.node(leader), &table, 1, 0..40, &mut rows).await;

    // It hears from its leader only when its replica has been open for a while.
    let late = world.late.clone();
    late.send_replace(HashSet::from([(world.node(leader).node_id().to_string(), away)]));
    let is_open = || async {
        let answer = asks.peers()?.call(id, Lane::Asks, &format!("/peer/v1/shards/{shard}/leader"), "").await.ok()?;
        let leading: serde_json::Value = serde_json::from_slice(&answer).expect("it is JSON");
        (!leading["replica"].is_null()).then_some(())
    };
    let again = [away];
    tokio::join!(world.start(&again, None), async {
        wait("its replica to be open", is_open).await;
        late.send_replace(HashSet::new());
    });
    let (view, _) = world.node(away).read_stale(shard).unwrap();
    assert_eq!(rows_of(&view, &table), rows);
}

/// A leader that took up its term again would not know what it had committed, and read less than it has acknowledged.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_is_killed_and_starts_again_at_once_reads_all_that_it_has_acknowledged() {
    let mut world = World::new(&["storage", "storage", "storage", "ingest"], 1);
    world.start(&[0, 1, 2, 3], Some(3)).await;
    let (shard, table, mut rows) = (ShardId(0), world.table().await, Rows::new());
    for round in 0..5 {
        write(world.node(3), &table, round, 0..40, &mut rows).await;
        let leader = world.leader(shard).await;
        world.kill(leader);
        world.start(&[leader], None).await;
        let nodes: Vec<_> = (0..3).map(|i| world.node(i).clone()).collect();
        let view = wait("somebody who reads", || async {
            let mut reads: Vec<_> = nodes.iter().map(|node| Box::pin(node.read(shard))).collect();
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
        assert_eq!(rows_of(&view, &table), rows, "round {round}");
    }
}

/// Whoever reads has asked the others whether it still leads, and one that was deposed a moment ago does not know it yet.
#[tokio::test(flavor = "multi_thread")]
async fn no_view_lacks_an_acknowledged_write_while_leadership_moves() {
    const ROUNDS: i64 = 20;
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (shard, table) = (ShardId(0), world.table().await);
    let nodes: Vec<_> = (0..3).map(|i| world.node(i).clone()).collect();
    let (kept, seen) = (watch::Sender::new(0), AtomicUsize::new(0));
    let writing = async {
        let mut rows = Rows::new();
        for round in 0..ROUNDS {
            write(&nodes[round as usize % 3], &table, round, 0..1, &mut rows).await;
            kept.send_replace(rows.len());
            // Each round has been seen by somebody, and every few rounds another leads.
            let seen_before = seen.load(Relaxed);
            wait("a view", || async { (seen.load(Relaxed) > seen_before + 3).then_some(()) }).await;
            if round % 3 == 0 {
                nodes[world.leader(shard).await].hand_over().await;
            }
        }
        kept.send_replace(usize::MAX);
    };
    let reading = nodes.iter().map(|node| async {
        loop {
            let before = *kept.borrow();
            if before == usize::MAX {
                return;
            }
            match node.read(shard).await {
                Ok(view) => {
                    let rows = rows_of(&view, &table).len();
                    assert!(rows >= before, "a view has {rows} rows, and {before} were acknowledged before it was asked for");
                    seen.fetch_add(1, Relaxed);
                }
                Err(_) => tokio::task::yield_now().await,
            }
        }
    });
    tokio::join!(writing, futures::future::join_all(reading));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_whose_disk_is_full_waits_and_goes_on_when_there_is_room() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    // A log is let go of from 4 MiB on.
    (world.flush_bytes, world.kept_log_bytes) = (1 << 20, 0);
    world.start(&[0, 1, 2], Some(3)).await;
    let table = world.table().await;
    let mut rows = Rows::new();
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let leader = world.leader(ShardId(0)).await;
    let full = (leader + 1) % 3;
    let used: u64 = world.hosts[full].disk.files().iter().map(|(_, bytes)| bytes).sum();
    world.hosts[full].disk.set_capacity(used);
    // More than its log's segments hold.
    let (mut round, node) = (1, world.node(leader).clone());
    let behind = |world: &World| rows_of(&world.node(full).read_stale(ShardId(0)).unwrap().0, &table).len();
    loop {
        for _ in 0..20 {
            write(&node, &table, round, 0..400, &mut rows).await;
            round += 1;
        }
        node.flush(None).await.unwrap();
        if behind(&world) + 4_000 < rows.len() {
            break;
        }
        assert!(round < 10_000, "its disk is never full");
    }
    assert_eq!(world.rows(&table).await.len(), rows.len());
    let stalled = async || node.figures().await.0.swap_remove(0).stalled;
    let told = wait("others to tell of it", || async { Some(stalled().await).filter(|told| !told.is_empty()) }).await;
    assert_eq!(told.keys().collect::<Vec<_>>(), [&world.node(full).this_node().name]);
    assert!(told.values().all(|why| why.contains("is full")), "{told:?}");

    // Its leader does not keep the log for it.
    let points: Vec<(i64, f64)> = (0..20_000).map(|time| (time, (time as f64).sin())).collect();
    for sequence in 0..30 {
        let part = part(&node, &table, 1_000_000_000 + sequence, "phone-x", &points).1;
        wait("room in memory", || async { node.write(ShardId(0), part.clone()).await.ok() }).await;
    }
    rows.extend(points.into_iter().map(|(time, celsius)| (("phone-x".to_owned(), NOW.0 + time), celsius)));
    let log = || node.shard_status()[0].wal_bytes;
    wait("the leader to let go of its log", || async { (log() < 7 << 20).then_some(()) }).await;
    world.hosts[full].disk.set_capacity(u64::MAX);
    has_all(world.node(full), &table, &rows).await;
    wait("nobody to be stalled", || async { stalled().await.is_empty().then_some(()) }).await;
    write(&node, &table, round, 0..40, &mut rows).await;
    has_all(world.node(full), &table, &rows).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_hangs_gives_way_and_leads_again_when_the_disk_goes_on() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows, shard) = (world.table().await, Rows::new(), ShardId(0));
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let first = (0..3).find(|&i| world.node(i).node_id() == world.node(i).replicas(shard)[0]).unwrap();
    let (node, other) = (world.node(first).clone(), world.node((first + 1) % 3));
    let is_led_by_first = async || world.leader(shard).await == first;
    wait("the first to lead", || async { is_led_by_first().await.then_some(()) }).await;
    let hanging = world.hosts[first].syncing.shut();
    let flush = tokio::spawn(async move { node.flush(None).await });
    wait("another to lead", || async { (!is_led_by_first().await).then_some(()) }).await;
    write(other, &table, 1, 0..40, &mut rows).await;
    wait("a flush by another", || async { tokio::time::timeout(Duration::from_secs(10), other.flush(None)).await.ok()?.ok() }).await;
    drop(hanging);
    flush.await.unwrap().unwrap();
    wait("the first to lead again", || async { is_led_by_first().await.then_some(()) }).await;
    assert_eq!(world.rows(&table).await, rows);
}

/// A firewall lets nothing in. Its own connections go on, and with them its heartbeats.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_nobody_can_connect_to_gives_way() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows, shard) = (world.table().await, Rows::new(), ShardId(0));
    let shut = world.leader(shard).await;
    world.hosts[shut].running.as_ref().unwrap().closing.send(true).unwrap();
    let (shut_id, other) = (world.node(shut).node_id(), world.node((shut + 1) % 3));
    wait("another to lead", || async { other.leader(shard).filter(|leader| *leader != shut_id) }).await;
    wait("a decision", || async { other.create_database("another", None, None).await.ok() }).await;
    write(other, &table, 0, 0..40, &mut rows).await;
    has_all(other, &table, &rows).await;
}

/// Its connections stay, and the first storage node that it would ask answers nothing.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_member_gets_past_a_storage_node_that_hangs() {
    let mut world = World::new(&["storage", "storage", "storage", "ingest"], 1);
    world.start(&[0, 1, 2, 3], Some(3)).await;
    let first = (0..3).min_by_key(|&i| world.node(i).node_id()).unwrap();
    wait("another to lead", || async {
        world.node(first).hand_over().await;
        world.node(first).leads().is_empty().then_some(())
    })
    .await;
    world.let_hear(|from, to| from != first && to != first);
    world.kill(3);
    world.start(&[3], None).await;
    wait("a decision", || async { world.node(3).create_database(DATABASE, None, None).await.ok() }).await;
}

/// The storage nodes are not told to join it, and it knows only one name that leads to them.
#[tokio::test(flavor = "multi_thread")]
async fn a_running_node_finds_storage_nodes_that_have_all_come_back_at_other_addresses() {
    let mut world = World::new(&["storage", "storage", "ingest", "storage"], 1);
    world.start(&[0, 1, 2], Some(2)).await;
    for i in [0, 1] {
        world.kill(i);
    }
    let mut elsewhere = World::new(&["storage"; 2], 1).hosts;
    elsewhere[0] = world.hosts.pop().unwrap();
    for (host, new) in world.hosts.iter_mut().zip(elsewhere) {
        (host.listener, host.address) = (new.listener, new.address);
    }
    world.hosts[2].address = world.hosts[0].address.clone();
    world.start(&[0, 1], None).await;
    wait("it has found them", || async { world.node(2).refresh().await.ok() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_member_finds_whoever_leads_the_metadata_now() {
    let mut world = World::new(&["storage", "storage", "ingest"], 1);
    world.start(&[0, 1, 2], Some(2)).await;
    let leader = || (0..2).find(|&i| world.node(i).leads().iter().any(|group| group.contains("metadata")));
    for name in ["one", "two", "three"] {
        world.node(2).create_database(name, None, None).await.expect("it finds the leader");
        let before = wait("a leader", || async { leader() }).await;
        world.node(before).hand_over().await;
        wait("another leader", || async { leader().filter(|now| *now != before) }).await;
    }
    world.node(2).create_database("four", None, None).await.expect("it finds the leader");
}

/// Its own writes are refused until then, and an ingest node that knew it as the leader learns of the other one.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_is_full_gives_its_shard_to_another() {
    let mut world = World::new(&["storage", "storage", "storage", "ingest"], 1);
    world.start(&[0, 1, 2, 3], Some(3)).await;
    let table = world.table().await;
    let mut rows = Rows::new();
    write(world.node(3), &table, 0, 0..10, &mut rows).await;
    let full = world.leader(ShardId(0)).await;
    let used = world.hosts[full].disk.files().iter().map(|(_, bytes)| bytes).sum();
    world.hosts[full].disk.set_capacity(used);
    wait("another leader", || async { (world.leader(ShardId(0)).await != full).then_some(()) }).await;
    write(world.node(3), &table, 2, 0..10, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_is_out_of_inodes_gives_its_shard_to_another() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows, shard) = (world.table().await, Rows::new(), ShardId(0));
    write(world.node(0), &table, 0, 0..10, &mut rows).await;
    let full = world.leader(shard).await;
    world.hosts[full].disk.refuse_new_files("/data/shards/0/data".as_ref(), std::io::ErrorKind::StorageFull);
    wait("another leader", || async {
        // Its flushes fail; that of the next leader does not.
        let _ = world.node(full).flush(None).await;
        (world.leader(shard).await != full).then_some(())
    })
    .await;
    write(world.node(0), &table, 1, 0..10, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
}

/// One follower gets files so slowly that nobody waits for it: it applies their edits without them and asks again.
#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_is_asked_for_again_while_it_arrives_is_received_once() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    let leader = world.leader(ShardId(0)).await;
    let slow = (leader + 1) % 3;
    world.files_held.send_replace(HashSet::from([world.node(slow).node_id().to_string()]));
    for round in 0..2 {
        write(world.node(0), &table, round, 0..40, &mut rows).await;
        world.node(leader).flush(None).await.unwrap();
    }
    let files = world.hosts[slow].disk.files();
    let arriving = files.iter().filter(|(path, _)| path.starts_with("/data/shards/0/data/incoming")).count();
    world.files_held.send_replace(HashSet::new());
    assert_eq!(arriving, 2, "{files:?}");
    wait("the slow one to have both", || async { (world.node(slow).files() == world.node(leader).files()).then_some(()) }).await;
    assert_eq!(rows_of(&world.node(slow).read_stale(ShardId(0)).unwrap().0, &table), rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_away_for_longer_than_the_log_gets_the_files() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let table = world.table().await;
    let shard = ShardId(0);
    let mut rows = Rows::new();
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let away = (0..3).find(|i| Some(world.node(*i).node_id()) != world.node(0).leader(shard)).unwrap();
    world.kill(away);
    let here = (away + 1) % 3;
    for round in 1..4 {
        write(world.node(here), &table, round, 0..40, &mut rows).await;
        world.node(here).flush(None).await.unwrap();
    }
    world.node(here).compact(None).await.unwrap();
    write(world.node(here), &table, 9, 0..40, &mut rows).await;
    world.start(&[away], None).await;
    let node = world.node(away).clone();
    wait("it has everything", || async {
        let (view, _) = node.read_stale(shard).ok()?;
        (rows_of(&view, &table) == rows && !node.files().is_empty()).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_minority_acknowledges_nothing_and_a_majority_goes_on() {
    let mut world = World::new(&["storage", "storage", "storage", "ingest", "ingest"], 1);
    world.start(&[0, 1, 2, 3, 4], Some(3)).await;
    let (shard, table, mut rows) = (ShardId(0), world.table().await, Rows::new());
    write(world.node(3), &table, 0, 0..40, &mut rows).await;

    // The leader is alone with an ingest node that does not know it yet.
    let lonely = world.leader(shard).await;
    let others: Vec<usize> = [0, 1, 2, 4].into_iter().filter(|i| *i != lonely).collect();
    world.partition(&[&others, &[lonely, 3]]);
    let late = part(world.node(3), &table, 77_000, "phone-77", &[(77, 1.5)]).1;
    let (at_leader, at_ingest) = tokio::join!(world.node(lonely).write(shard, late.clone()), world.node(3).write(shard, late.clone()));
    assert!(at_leader.is_err() && at_ingest.is_err(), "a minority has acknowledged");
    assert!(world.node(lonely).read(shard).await.is_err(), "a minority says that it knows the newest");
    for round in 1..4 {
        write(world.node(4), &table, round, 0..40, &mut rows).await;
    }

    // Nobody has a majority.
    world.partition(&[&[0, 3], &[1, 4], &[2]]);
    let writes = [3, 4].map(|i| world.node(i).write(shard, late.clone()));
    assert!(futures::future::join_all(writes).await.iter().all(Result::is_err));

    world.heal();
    wait("the same is sent until it is kept", || async { world.node(3).write(shard, late.clone()).await.ok() }).await;
    rows.insert(("phone-77".to_owned(), NOW.0 + 77), 1.5);
    write(world.node(3), &table, 4, 0..40, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
}

/// What these nodes answer each other is answered on the one thread of this test, as heartbeats are.
#[tokio::test]
async fn who_leads_is_answered_without_waiting_for_the_disk() {
    let mut world = World::new(&["storage", "ingest"], 1);
    world.start(&[0], Some(1)).await;
    world.start(&[1], None).await;
    let peers = world.node(1).peers().expect("it has peers");
    let asked = peers.call(world.node(0).node_id(), Lane::Asks, "/peer/v1/shards/7/leader", "");
    asked.await.expect("it says that it has no replica");
    let looker = world.lookers.lock().unwrap().get(Path::new("/data/shards/7")).copied();
    assert!(looker.is_some_and(|looker| looker != std::thread::current().id()), "{looker:?}");
}

/// It has made files that nobody fetches, and offers them again.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_is_cut_off_while_it_flushes_stops_all_the_same() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let leader = world.leader(ShardId(0)).await;
    let node = world.node(leader).clone();
    world.files_refused.store(usize::MAX, Relaxed);
    node.flush(None).await.expect_err("nobody fetches anything");
    world.partition(&[&[leader], &[(leader + 1) % 3, (leader + 2) % 3]]);
    tokio::time::timeout(PATIENCE, node.shutdown()).await.expect("it stops");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_is_ended_with_a_write_on_its_way_has_not_failed() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (shard, table) = (ShardId(0), world.table().await);
    let leader = world.leader(shard).await;
    let node = world.node(leader).clone();
    write(&node, &table, 0, 0..1, &mut Rows::new()).await;
    world.partition(&[&[leader], &[(leader + 1) % 3, (leader + 2) % 3]]);
    let (written, ()) = tokio::join!(node.write(shard, part(&node, &table, 1, "phone-1", &[(1, 1.0)]).1), node.shutdown());
    assert_eq!(written.expect_err("nobody has heard of it").kind(), model::ErrorKind::TryAgain);
    let read = node.read_stale(shard).err();
    assert!(!matches!(read, Some(cluster::Error::Stopped { .. })), "{read:?}");
}

/// One follower hears nobody for a while, then only the old leader, whose term is over.
#[tokio::test(flavor = "multi_thread")]
async fn a_deposed_leader_that_is_heard_again_makes_no_rows_seem_young() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (shard, table, mut rows) = (ShardId(0), world.table().await, Rows::new());
    write(world.node(0), &table, 1, 0..1, &mut rows).await;
    for i in 0..3 {
        // Who lacks an entry that the follower has is never elected by it.
        has_all(world.node(i), &table, &rows).await;
    }
    let old = world.leader(shard).await;
    let (new, follower) = ((old + 1) % 3, (old + 2) % 3);
    world.let_hear(|from, to| (from, to) == (new, follower));
    let [at_old, at_new, at_follower] = [old, new, follower].map(|i| world.node(i).clone());
    wait("another leader", || async { (at_follower.leader(shard) == Some(at_new.node_id())).then_some(()) }).await;
    // The old one does not have it, so nobody elects it again.
    write(&at_new, &table, 0, 0..1, &mut rows).await;
    let age = || at_follower.read_stale(shard).unwrap().1;
    // The last one of the old leader would pass for silence at once, while one of the new leader is on its way.
    let written = Instant::now();
    wait("a sign of life of the new one", || async { age().filter(|age| *age < written.elapsed()) }).await;
    world.let_hear(|_, _| false);
    let before = wait("silence", || async { age().filter(|age| *age > Duration::from_millis(500)) }).await;

    let since = Instant::now();
    world.let_hear(|from, to| (from, to) == (old, follower));
    wait("the old leader to be told", || async { (at_old.leader(shard) != Some(at_old.node_id())).then_some(()) }).await;
    let passed = since.elapsed();
    assert!(age().unwrap() >= before + passed, "{:?} old, and {before:?} {passed:?} ago", age());
}

/// With two of five, the old leader and a follower do not hear that there is another.
#[tokio::test(flavor = "multi_thread")]
async fn rows_grow_old_where_a_leader_has_lost_its_majority() {
    let mut world = World::new(&["storage"; 5], 1);
    world.replicas = Some(5);
    world.start(&[0, 1, 2, 3, 4], Some(5)).await;
    let (shard, table, mut rows) = (ShardId(0), world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..1, &mut rows).await;
    let leader = world.leader(shard).await;
    let others: Vec<usize> = (1..5).map(|i| (leader + i) % 5).collect();
    world.partition(&[&[leader, others[0]], &others[1..]]);
    for i in [leader, others[0]] {
        let node = world.node(i);
        wait("rows that are known to be old", || async { node.read_stale(shard).unwrap().1.filter(|age| *age > Duration::from_secs(1)) })
            .await;
    }
    write(world.node(others[1]), &table, 1, 0..1, &mut rows).await;
}

/// The others still know the old one by its address: what they send it must not be answered by the new one.
#[tokio::test(flavor = "multi_thread")]
async fn an_empty_disk_under_an_old_name_is_a_new_replica_and_never_answers_for_the_old_one() {
    let mut world = World::new(&["storage", "storage", "storage"], 2);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    for round in 0..3 {
        write(world.node(0), &table, round, 0..40, &mut rows).await;
        let old = world.node(2).node_id();
        world.kill(2);
        world.hosts[2].disk = FaultyDisk::new(100 + round as u64);
        world.start(&[2], None).await;
        let new = world.node(2).node_id();
        assert_ne!(new, old);
        let node = world.node(2).clone();
        wait("the new replicas have everything", || async {
            let mut here = Rows::new();
            for shard in node.shards() {
                if !node.replicas(shard).contains(&new) || node.replicas(shard).contains(&old) {
                    return None;
                }
                here.extend(rows_of(&node.read_stale(shard).ok()?.0, &table));
            }
            (here == rows).then_some(())
        })
        .await;
    }
    write(world.node(2), &table, 9, 0..40, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
}
