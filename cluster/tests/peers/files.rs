//! Files that a leader makes and the others fetch: what becomes of them when it cannot go on, or they cannot.

use std::collections::BTreeSet;

use super::*;

const SHARD: ShardId = ShardId(0);

impl World {
    /// The Parquet files of the first shard on a host's disk.
    fn on_disk(&self, i: usize) -> BTreeSet<String> {
        let files = self.hosts[i].disk.files();
        let paths = files.iter().filter_map(|(path, _)| path.strip_prefix("/data/shards/0/data").ok()?.to_str());
        paths.filter(|path| path.starts_with("parquet/")).map(str::to_owned).collect()
    }

    /// Those that its manifest names.
    fn live(&self, i: usize) -> BTreeSet<String> {
        self.node(i).files().into_iter().map(|(_, file)| file.path).collect()
    }
}

/// Three nodes with one shard, rows in a file and rows in memory.
async fn one_file_and_rows() -> (World, Arc<TableSchema>, Rows) {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    world.node(0).flush(None).await.unwrap();
    write(world.node(0), &table, 1, 0..40, &mut rows).await;
    (world, table, rows)
}

/// A follower's disk has room for the log and none for files.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_gets_no_files_takes_no_more_rows_than_its_memory_may_hold() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.flush_bytes = 16 << 10;
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    let leader = world.leader(SHARD).await;
    let full = (leader + 1) % 3;
    let used: u64 = world.hosts[full].disk.files().iter().map(|(_, bytes)| bytes).sum();
    world.hosts[full].disk.set_capacity(used);
    let node = world.node(leader);
    for round in 0.. {
        assert!(round < 40, "it takes what it is given");
        let points: Vec<(i64, f64)> = (0..2_000).map(|i| (2_000 * round + i, 0.5)).collect();
        node.write(SHARD, part(node, &table, round as u64, "phone-1", &points).1).await.unwrap();
        rows.extend(points.into_iter().map(|(time, celsius)| (("phone-1".to_owned(), NOW.0 + time), celsius)));
        node.flush(None).await.unwrap();
        if rows_of(&world.node(full).read_stale(SHARD).unwrap().0, &table).len() + 6_000 < rows.len() {
            break;
        }
    }
    world.hosts[full].disk.set_capacity(u64::MAX);
    has_all(world.node(full), &table, &rows).await;
}

/// It has stopped taking entries for its memory's sake, and the next one tells that the files which it lacks are merged.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_lacks_files_which_are_merged_meanwhile_takes_entries_again() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.flush_bytes = 16 << 10;
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    let leader = world.leader(SHARD).await;
    let (lacks, other, node) = ((leader + 1) % 3, (leader + 2) % 3, world.node(leader).clone());
    world.files_held.send_modify(|held| _ = held.insert(world.node(lacks).node_id().to_string()));
    for round in 0..2 {
        let points: Vec<(i64, f64)> = (0..10_000).map(|i| (10_000 * round + i, 0.5)).collect();
        node.write(SHARD, part(&node, &table, round as u64, "phone-1", &points).1).await.unwrap();
        rows.extend(points.into_iter().map(|(time, celsius)| (("phone-1".to_owned(), NOW.0 + time), celsius)));
        node.flush(None).await.unwrap();
    }
    let applied = |node: &Cluster| node.shard_status()[0].applied;
    wait("it has applied all", || async { (applied(world.node(lacks)) == applied(&node)).then_some(()) }).await;
    world.files_refused.store(usize::MAX, Relaxed);
    world.heal();
    // Two looks at both others, and more: the first look has surely ended.
    wait("it has asked in vain", || async { (world.files_refused.load(Relaxed) < usize::MAX - 5).then_some(()) }).await;
    world.files_refused.store(0, Relaxed);
    wait("a merge", || async { node.compact(None).await.ok() }).await;
    // A file stays while it is being sent.
    world.files_refused.store(usize::MAX, Relaxed);
    world.heal();
    let is_tidy = |i: usize| world.live(i).len() == 1 && world.on_disk(i) == world.live(i);
    wait("what was merged to go", || async { (is_tidy(leader) && is_tidy(other)).then_some(()) }).await;
    world.kill(other);
    world.files_held.send_modify(HashSet::clear);
    world.files_refused.store(0, Relaxed);
    let part = part(&node, &table, 2, "phone-2", &[(0, 0.5)]).1;
    let writes = || async { tokio::time::timeout(Duration::from_secs(5), node.write(SHARD, part.clone())).await.ok()?.ok() };
    wait("the two that are left to take a write", writes).await;
    rows.insert(("phone-2".to_owned(), NOW.0), 0.5);
    has_all(world.node(lacks), &table, &rows).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_lacks_files_gives_way_to_a_member_that_has_them() {
    let (world, ..) = one_file_and_rows().await;
    let id = |i: usize| world.node(i).node_id();
    // Of members with equal logs it is the one that is handed to.
    let lacks = (0..3).max_by_key(|&i| id(i)).unwrap();
    let [first, other] = [1, 2].map(|i| (lacks + i) % 3);
    let place = async |order: [usize; 3]| {
        wait("other places", || async { world.node(0).place(SHARD, world.node(0).replicas(SHARD), order.map(id).to_vec()).await.ok() })
            .await
    };
    place([first, other, lacks]).await;
    wait("the first to lead", || async { (world.leader(SHARD).await == first).then_some(()) }).await;
    world.files_held.send_modify(|held| _ = held.insert(id(lacks).to_string()));
    world.node(first).flush(None).await.unwrap();
    place([lacks, other, first]).await;
    let applied = |i: usize| world.node(i).shard_status()[0].applied;
    wait("it has applied all", || async { (applied(lacks) == applied(first)).then_some(()) }).await;
    wait("another to lead", || async {
        world.node(first).hand_over().await;
        (world.leader(SHARD).await == other).then_some(())
    })
    .await;
}

/// Its disk hangs, say: it answers no entry, and its connections stay.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_answers_nothing_does_not_keep_its_leaders_log() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    (world.flush_bytes, world.kept_log_bytes) = (1 << 20, 0);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    let leader = world.leader(SHARD).await;
    let (silent, node) = ((leader + 1) % 3, world.node(leader).clone());
    world.let_hear(|_, to| to != silent);
    let points: Vec<(i64, f64)> = (0..20_000).map(|time| (time, (time as f64).sin())).collect();
    for sequence in 0..40 {
        let part = part(&node, &table, sequence, "phone-1", &points).1;
        wait("room in memory", || async { node.write(SHARD, part.clone()).await.ok() }).await;
    }
    rows.extend(points.into_iter().map(|(time, celsius)| (("phone-1".to_owned(), NOW.0 + time), celsius)));
    wait("the log to be let go of", || async { (node.shard_status()[0].wal_bytes < 8 << 20).then_some(()) }).await;
    world.heal();
    has_all(world.node(silent), &table, &rows).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flushed_table_is_in_files_though_its_leader_has_changed_meanwhile() {
    let (world, table, mut rows) = one_file_and_rows().await;
    let nodes: Vec<_> = (0..3).map(|i| world.node(i).clone()).collect();
    for round in 2..8 {
        let leader = world.leader(SHARD).await;
        write(&nodes[leader], &table, round, 0..10, &mut rows).await;
        let flushes = (0..3).map(|i| {
            let (nodes, table, written) = (&nodes, table.id, rows.len() as u64);
            async move {
                nodes[i].flush(Some(table)).await.unwrap();
                let in_files = |node: &Arc<Cluster>| node.files().iter().map(|(_, file)| file.rows).sum::<u64>();
                let most = nodes.iter().map(in_files).max();
                assert_eq!(most, Some(written), "round {round}: asked of {i}, led by {leader}");
            }
        });
        tokio::join!(nodes[leader].hand_over(), futures::future::join_all(flushes));
    }
}

/// After a restart the leader applies its log again, and in its beginning are many rows of another table.
#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_flushed_whole_though_its_leader_has_not_applied_all_yet() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, other, node) = (world.table().await, world.table_named("watch").await, world.node(0).clone());
    let points: Vec<(i64, f64)> = (0..30_000).map(|time| (time, 0.5)).collect();
    for (sequence, table) in [&other, &other, &other, &table].into_iter().enumerate() {
        node.write(SHARD, part(&node, table, sequence as u64, "phone-1", &points).1).await.unwrap();
    }
    drop(node);
    for i in 0..3 {
        world.kill(i);
    }
    world.start(&[0, 1, 2], None).await;
    let leader = world.node(world.leader(SHARD).await);
    leader.flush(Some(table.id)).await.unwrap();
    let files = leader.files();
    let rows: u64 = files.iter().filter(|(_, file)| file.table == table.id).map(|(_, file)| file.rows).sum();
    assert_eq!(rows, points.len() as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_no_majority_could_fetch_are_offered_again_and_not_made_again() {
    let (world, table, rows) = one_file_and_rows().await;
    for (merges, files) in [(false, 2), (true, 1)] {
        let ask = |node: Arc<Cluster>| async move { if merges { node.compact(None).await } else { node.flush(None).await } };
        world.files_refused.store(usize::MAX, Relaxed);
        let (leader, made) = loop {
            let leader = world.leader(SHARD).await;
            let before = world.on_disk(leader);
            for _ in 0..3 {
                let error = ask(world.node(leader).clone()).await.expect_err("nobody fetches anything");
                assert!(error.to_string().contains("no majority"), "{error}");
            }
            // Another leader makes its own.
            if world.leader(SHARD).await == leader {
                break (leader, world.on_disk(leader).difference(&before).cloned().collect::<BTreeSet<_>>());
            }
        };
        assert_eq!(made.len(), 1, "{made:?}");
        world.files_refused.store(0, Relaxed);
        ask(world.node(leader).clone()).await.unwrap();
        assert_eq!(world.live(leader).len(), files);
        assert!(world.live(leader).is_superset(&made));
    }
    assert_eq!(world.rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_a_leader_could_not_offer_are_gone_once_another_has_made_them() {
    let (world, table, rows) = one_file_and_rows().await;
    for merges in [false, true] {
        let leader = world.leader(SHARD).await;
        let ask = |node: Arc<Cluster>| async move { if merges { node.compact(None).await } else { node.flush(None).await } };
        world.files_refused.store(usize::MAX, Relaxed);
        ask(world.node(leader).clone()).await.expect_err("nobody fetches anything");
        assert!((0..3).any(|i| world.on_disk(i) != world.live(i)));
        world.node(leader).hand_over().await;
        world.files_refused.store(0, Relaxed);
        ask(world.node(leader).clone()).await.unwrap();
        wait("files that nothing names to go", || async {
            (0..3).all(|i| world.on_disk(i) == world.live(i) && world.live(i) == world.live(leader)).then_some(())
        })
        .await;
    }
    assert_eq!(world.rows(&table).await, rows);
}

/// A log is let go of by whole segments, and its newest stays.
#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_gets_no_shorter_by_a_seal_is_not_sealed_again() {
    let mut world = World::new(&["storage"], 1);
    (world.flush_bytes, world.kept_log_bytes) = (16 << 10, 0);
    world.start(&[0], Some(1)).await;
    let (table, node) = (world.table().await, world.node(0));
    let points: Vec<(i64, f64)> = (0..10_000).map(|time| (time, (time as f64).sin())).collect();
    node.write(SHARD, part(node, &table, 0, "phone-1", &points).1).await.unwrap();
    node.flush(None).await.unwrap();
    let last = || node.shard_status()[0].applied.unwrap().0;
    let before = last();
    for _ in 0..50 {
        node.flush(None).await.unwrap();
    }
    assert!(last() < before + 10, "{} entries, and nobody has written", last() - before);
}
