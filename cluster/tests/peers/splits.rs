//! Shards that become two.

use cluster::{MoveKind, MoveState};
use model::Epoch;

use super::*;

impl World {
    /// Returns when both halves have three replicas that hold them and nothing is left over of the split.
    async fn split_is_done(&self, shard: ShardId, child: ShardId) {
        wait("the end of the split", || async {
            let running: Vec<_> = self.hosts.iter().filter_map(|host| host.running.as_ref().map(|r| &r.node)).collect();
            let held = running.iter().filter(|node| node.read_stale(child).is_ok() && node.read_stale(shard).is_ok()).count();
            let done = running[0].moves().iter().any(|m| m.kind == MoveKind::Split && m.child == Some(child) && m.state == MoveState::Done);
            (done && held == running.len()).then_some(())
        })
        .await;
    }
}

/// Three nodes with one shard, and rows of it in files and in memory.
async fn one_shard_on_three() -> (World, Arc<TableSchema>, Rows) {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let table = world.table().await;
    let mut rows = Rows::new();
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    world.node(0).flush(None).await.unwrap();
    write(world.node(0), &table, 1, 0..40, &mut rows).await;
    (world, table, rows)
}

/// A step of a split at which its leader dies.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Dies {
    /// It was asked for.
    Asked,
    /// The leader has applied the entry.
    Split,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_is_split_twice_while_writes_go_on_and_power_fails_afterwards() {
    let (mut world, table, mut rows) = one_shard_on_three().await;
    let mut round = 2;
    for (shard, expected) in [(0, 1), (1, 2)] {
        let child = world.node(1).split(ShardId(shard), None).await.unwrap();
        assert_eq!(child, ShardId(expected));
        while world.node(2).shard_map().range_of_shard(child).is_none() {
            write(world.node(2), &table, round, 0..40, &mut rows).await;
            round += 1;
            assert!(round < 5_000, "it never ends");
        }
        write(world.node(0), &table, round, 0..40, &mut rows).await;
        round += 1;
        world.split_is_done(ShardId(shard), child).await;
    }
    let map = world.node(0).shard_map();
    assert_eq!(map.ranges.iter().map(|r| (r.shard.0, r.version.0)).collect::<Vec<_>>(), [(0, 2), (1, 3), (2, 3)]);
    assert_eq!(world.rows(&table).await, rows);
    wait("each half to be left alone by the others", || async { world.node(0).compact(None).await.ok() }).await;
    assert_eq!(world.rows(&table).await, rows);
    let files: u64 = world.node(0).figures().await.1.iter().map(|(_, file)| file.rows).sum();
    assert_eq!(files, rows.len() as u64, "after a compaction each row stands once, in the shard that it belongs to");
    for i in 0..3 {
        world.kill(i);
        world.hosts[i].disk = world.hosts[i].disk.power_loss(i as u64);
    }
    world.start(&[0, 1, 2], None).await;
    assert_eq!(world.rows(&table).await, rows);
    write(world.node(1), &table, round, 0..40, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
}

/// Longer than a step of a split is waited for, and there are new rows each time.
#[tokio::test(flavor = "multi_thread")]
async fn a_shard_is_split_though_each_of_its_flushes_takes_long() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.files_take = Duration::from_secs(6);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..4, &mut rows).await;
    let child = world.node(0).split(ShardId(0), None).await.unwrap();
    let (mut round, begun) = (0, tokio::time::Instant::now());
    while world.node(0).shard_map().range_of_shard(child).is_none() {
        assert!(begun.elapsed() < PATIENCE, "it never takes place");
        round += 1;
        write(world.node(0), &table, round, 0..4, &mut rows).await;
    }
    assert_eq!(world.rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compaction_that_meets_a_split_waits_for_it_and_leaves_each_row_once() {
    let (world, table, mut rows) = one_shard_on_three().await;
    for (shard, asked) in [(0, 0), (1, 1), (0, 2)] {
        // The same rows in several files.
        for _ in 0..3 {
            write(world.node(0), &table, 0, 0..40, &mut rows).await;
            world.node(0).flush(None).await.unwrap();
        }
        let child = world.node(1).split(ShardId(shard), None).await.unwrap();
        // One after the other, from before the split's first step to after its last.
        wait("a compaction that began after the split", || async {
            let is_split = world.node(asked).shard_map().range_of_shard(child).is_some();
            world.node(asked).compact(None).await.unwrap();
            let files = world.node(asked).figures_of_files().await.unwrap().1;
            assert_eq!(files.iter().map(|(_, file)| file.rows).sum::<u64>(), rows.len() as u64);
            is_split.then_some(())
        })
        .await;
        world.split_is_done(ShardId(shard), child).await;
    }
    assert_eq!(world.rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_split_goes_on_when_its_leader_dies_and_whoever_was_away_gets_both_halves() {
    for (turn, dies) in [Dies::Asked, Dies::Split].into_iter().enumerate() {
        let (mut world, table, mut rows) = one_shard_on_three().await;
        let shard = ShardId(0);
        let leader = world.leader(shard).await;
        let other = (leader + 1) % 3;
        let child = world.node(other).split(shard, None).await.unwrap();
        if dies == Dies::Split {
            let narrower = || async { (world.node(leader).read_stale(shard).ok()?.0.range_version() == Epoch(2)).then_some(()) };
            wait("the leader to have split its range", narrower).await;
        }
        world.kill(leader);
        world.hosts[leader].disk = world.hosts[leader].disk.power_loss(turn as u64);
        write(world.node(other), &table, 2, 0..40, &mut rows).await;
        world.split_is_done(shard, child).await;
        wait("the others to forget what the halves were", || async { world.node(other).compact(None).await.ok() }).await;
        write(world.node(other), &table, 3, 0..40, &mut rows).await;
        assert_eq!(world.rows(&table).await, rows, "it died at {dies:?}");
        world.start(&[leader], None).await;
        world.split_is_done(shard, child).await;
        has_all(world.node(leader), &table, &rows).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_files_have_as_many_rows_at_every_moment_of_a_split() {
    let (world, _, rows) = one_shard_on_three().await;
    let asked = world.node(1);
    asked.flush(None).await.unwrap();
    let child = asked.split(ShardId(0), None).await.unwrap();
    let files = wait("both halves to tell of their files", || async {
        let (shards, files) = asked.figures_of_files().await.ok()?;
        if shards.iter().any(|status| status.applied.is_none()) {
            return None;
        }
        assert_eq!(files.iter().map(|(_, file)| file.rows).sum::<u64>(), rows.len() as u64, "{files:?}");
        (shards.len() == 2).then_some(files)
    })
    .await;
    for half in [ShardId(0), child] {
        assert!(files.iter().any(|(shard, file)| *shard == half && file.rows > 0), "{files:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_split_is_refused_and_one_node_alone_splits_too() {
    let mut world = World::new(&["ingest,storage,query"], 1);
    world.start(&[0], Some(1)).await;
    let table = world.table().await;
    let mut rows = Rows::new();
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let node = world.node(0).clone();
    for (shard, at) in [(7, None), (0, Some(0))] {
        let error = node.split(ShardId(shard), at).await.unwrap_err();
        assert_eq!(error.kind(), model::ErrorKind::YourRequest, "{error}");
    }
    let child = node.split(ShardId(0), Some(1 << 62)).await.unwrap();
    world.split_is_done(ShardId(0), child).await;
    assert_eq!(node.shard_map().range_of_shard(child).unwrap().start, 1 << 62);
    write(&node, &table, 1, 0..40, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
}

/// What the storage node tells it comes late.
#[tokio::test(flavor = "multi_thread")]
async fn a_flush_reaches_a_shard_of_which_the_asked_node_has_not_heard_yet() {
    let mut world = World::new(&["storage", "query"], 1);
    world.start(&[0], Some(1)).await;
    world.start(&[1], None).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    let (storage, asked, late) = (world.node(0).clone(), world.node(1).clone(), world.late.clone());
    late.send_replace(HashSet::from([(asked.node_id().to_string(), 0)]));
    let child = storage.split(ShardId(0), None).await.unwrap();
    wait("the new shard in the map", || async { storage.shard_map().range_of_shard(child).cloned() }).await;
    write(&storage, &table, 0, 0..40, &mut rows).await;
    assert!(asked.shard_map().range_of_shard(child).is_none());
    let (flushed, ()) = tokio::join!(asked.flush(None), async { drop(late.send_replace(HashSet::new())) });
    flushed.unwrap();
    assert_eq!(storage.files().iter().map(|(_, file)| file.rows).sum::<u64>(), rows.len() as u64);
}

/// Of two replicas one is to go, and the other alone could not begin the new shard.
#[tokio::test(flavor = "multi_thread")]
async fn a_shard_is_split_whose_replica_is_on_its_way_to_another_node() {
    let mut world = World::new(&["storage"; 3], 1);
    world.replicas = Some(2);
    world.start(&[0, 1, 2], Some(3)).await;
    let (shard, table, mut rows) = (ShardId(0), world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    world.node(0).flush(None).await.unwrap();
    let (leader, were) = (world.leader(shard).await, world.node(0).replicas(shard));
    let holds = |i: &usize| were.contains(&world.node(*i).node_id());
    let goes = (0..3).find(|i| *i != leader && holds(i)).expect("two have it");
    let comes = (0..3).find(|i| !holds(i)).expect("one has it not");
    let [stays_id, goes_id, comes_id] = [leader, goes, comes].map(|i| world.node(i).node_id());
    let held = world.files_held.clone();
    held.send_replace(HashSet::from([comes_id.to_string()]));
    world.node(leader).place(shard, were.clone(), vec![stays_id, comes_id]).await.unwrap();
    wait("a file to be on its way", || async {
        let files = world.hosts[comes].disk.files();
        files.iter().any(|(path, _)| path.starts_with("/data/shards/0/data/incoming")).then_some(())
    })
    .await;

    // Should the range be split before the other has gone, that one gets what it would begin the new shard with only when it has.
    let (splits, leaves, held_then) = (world.node(leader).clone(), world.node(goes).clone(), held.clone());
    let held_up = tokio::spawn(async move {
        while splits.read_stale(shard).expect("it stays").0.range_version() == Epoch(1) {
            tokio::task::yield_now().await;
        }
        if leaves.read_stale(shard).is_ok() {
            held_then.send_replace(HashSet::from([goes_id.to_string()]));
            wait("the other to go", || async { leaves.read_stale(shard).is_err().then_some(()) }).await;
        }
        held_then.send_replace(HashSet::new());
    });
    let child = world.node(comes).split(shard, None).await.unwrap();
    for round in 1..20 {
        write(world.node(comes), &table, round, 0..40, &mut rows).await;
    }
    held.send_replace(HashSet::new());
    wait("the new shard in the map", || async { world.node(comes).shard_map().range_of_shard(child).cloned() }).await;
    write(world.node(comes), &table, 20, 0..40, &mut rows).await;
    held_up.await.unwrap();
    assert_eq!(world.rows(&table).await, rows);
}

/// 2 MiB and more with one key, as a node that routes cuts them by the map as it is.
fn large_request(node: &Cluster, table: &TableSchema) -> BTreeMap<ShardId, WritePart> {
    let points: Vec<(i64, f64)> = (0..3_000).map(|time| (time, -1.0)).collect();
    let mut parts = BTreeMap::new();
    for device in 0..40 {
        let (range, one) = part(node, table, u64::MAX, &format!("phone-{device}"), &points);
        parts.entry(range.shard).or_insert(WritePart { batches: Vec::new(), ..one }).batches.extend(one.batches);
    }
    parts
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_request_with_a_key_is_known_again_after_a_split() {
    let mut world = World::new(&["ingest,storage,query"], 1);
    world.start(&[0], Some(1)).await;
    let (node, table) = (world.node(0).clone(), world.table().await);
    let send = || async {
        for (shard, part) in large_request(&node, &table) {
            assert!(matches!(node.write(shard, part).await.unwrap().outcome(), Outcome::Stored { .. }));
        }
    };
    send().await;
    let mut newer = Rows::new();
    write(&node, &table, 0, 0..40, &mut newer).await;
    // The first quarter fits an entry by itself, the rest does not.
    let child = node.split(ShardId(0), Some(1 << 62)).await.unwrap();
    world.split_is_done(ShardId(0), child).await;
    assert_eq!(large_request(&node, &table).len(), 2);
    send().await;
    let mut rows = world.rows(&table).await;
    assert_eq!(rows.len(), 40 * 3_000);
    rows.retain(|(_, time), _| *time == NOW.0);
    assert_eq!(rows, newer, "the old request has undone nothing");
}

/// One node cannot read its replica of the shard, or has found damage in it while it served.
#[tokio::test(flavor = "multi_thread")]
async fn both_halves_are_served_where_one_node_has_lost_its_replica_of_the_whole() {
    for while_it_served in [false, true] {
        let (mut world, table, mut rows) = one_shard_on_three().await;
        let shard = ShardId(0);
        let damaged = match while_it_served {
            true => world.rot_under_leader(shard, &table).await,
            false => (world.leader(shard).await + 1) % 3,
        };
        if !while_it_served {
            world.kill(damaged);
            world.hosts[damaged].disk.flip_bit(&PathBuf::from("/data/shards/0/replica"), 30, 3);
            world.start(&[damaged], None).await;
        }
        let child = world.node(damaged).split(shard, None).await.unwrap();
        wait("the new shard in the map", || async { world.node(damaged).shard_map().range_of_shard(child).cloned() }).await;
        write(world.node(damaged), &table, 2, 0..40, &mut rows).await;
        assert_eq!(world.rows(&table).await, rows);
        let status = world.node(damaged).shard_status();
        assert!(status[0].stopped.as_ref().is_some_and(|why| why.contains("damaged")), "{status:?}");
        wait("the new shard on the damaged node", || async {
            let here = rows_of(&world.node(damaged).read_stale(child).ok()?.0, &table);
            let leader = rows_of(&world.node(world.leader(child).await).read(child).await.ok()?, &table);
            (here == leader).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_reads_while_a_shard_is_split_sees_each_row_once_all_the_time() {
    let (world, table, rows) = one_shard_on_three().await;
    let child = world.node(0).split(ShardId(0), None).await.unwrap();
    let nodes: Vec<_> = (0..3).map(|i| world.node(i).clone()).collect();
    let (mut reads, mut halves) = (0, 0);
    while halves < 3 {
        // As a query does: all by one map, and anew where a shard has another range by now.
        let map = nodes[reads % 3].shard_map();
        let mut seen = Vec::new();
        for range in &map.ranges {
            let views = futures::future::join_all(nodes.iter().map(|node| node.read(range.shard))).await;
            let view = views.into_iter().flatten().find(|view| view.range_version() == range.version);
            seen.extend(view.map(|view| rows_of(&view, &table)));
        }
        reads += 1;
        assert!(reads < 10_000, "it never ends");
        if seen.len() == map.ranges.len() {
            assert_eq!(seen.iter().map(Rows::len).sum::<usize>(), rows.len());
            assert_eq!(seen.into_iter().flatten().collect::<Rows>(), rows);
            halves += usize::from(map.range_of_shard(child).is_some());
        }
    }
}
