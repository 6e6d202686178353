//! Bytes that rot on one disk and are whole on others.

use super::*;
use model::ErrorKind;
use storage::manifest::FileMeta;

const SHARD: ShardId = ShardId(0);

/// Three replicas of one shard that all have the same file, and its rows.
async fn one_file_on_three() -> (World, Arc<TableSchema>, FileMeta, Rows) {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let leader = world.leader(SHARD).await;
    world.node(leader).flush(None).await.unwrap();
    let (_, file) = world.node(leader).files().pop().expect("it was flushed");
    wait("all to have the file", || async { (0..3).all(|i| world.node(i).files().len() == 1).then_some(()) }).await;
    (world, table, file, rows)
}

fn path_of(file: &FileMeta) -> PathBuf {
    PathBuf::from(format!("/data/shards/{SHARD}/data/{}", file.path))
}

/// What a node's own replica answers.
fn read(node: &Cluster, table: &Arc<TableSchema>) -> storage::Result<Rows> {
    try_rows_of(&node.read_stale(SHARD).expect("it has a replica").0, table)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_file_is_replaced_by_a_whole_one_where_a_replica_leads_and_where_it_follows() {
    let (world, table, file, rows) = one_file_on_three().await;
    let leader = world.leader(SHARD).await;
    for i in [leader, (leader + 1) % 3] {
        let (disk, path) = (&world.hosts[i].disk, path_of(&file));
        let whole = disk.bytes(&path);
        disk.flip_bit(&path, file.bytes / 3, 5);
        let error = read(world.node(i), &table).expect_err("damage is not served");
        assert_eq!(error.kind(), ErrorKind::TryAgain, "{error}");
        assert!(error.to_string().contains(&file.path), "{error}");
        let again = wait("the file to be whole", || async { read(world.node(i), &table).ok() }).await;
        assert_eq!(again, rows);
        assert_eq!(disk.bytes(&path), whole);
    }
    assert_eq!(world.rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_is_cut_short_while_it_is_open_is_replaced() {
    let (world, table, file, rows) = one_file_on_three().await;
    let leader = world.leader(SHARD).await;
    let (node, disk, path) = (world.node(leader), &world.hosts[leader].disk, path_of(&file));
    assert_eq!(read(node, &table).unwrap(), rows);
    disk.set_bytes(&path, disk.bytes(&path)[..10].to_vec());
    let error = read(node, &table).expect_err("damage is not served");
    assert_eq!(error.kind(), ErrorKind::TryAgain, "{error}");
    assert_eq!(wait("the file to be whole", || async { read(node, &table).ok() }).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_cannot_store_a_whole_file_for_its_damaged_one_gives_way() {
    let (world, table, file, rows) = one_file_on_three().await;
    let leader = world.leader(SHARD).await;
    let disk = &world.hosts[leader].disk;
    disk.flip_bit(&path_of(&file), file.bytes / 3, 5);
    disk.refuse_new_files("/data/shards/0/data".as_ref(), std::io::ErrorKind::PermissionDenied);
    read(world.node(leader), &table).expect_err("damage is not served");
    wait("another to lead", || async { (world.leader(SHARD).await != leader).then_some(()) }).await;
    assert_eq!(world.rows(&table).await, rows);
}

/// A disk that has damaged one file may have damaged others, and whoever reads them meets one at a time.
#[tokio::test(flavor = "multi_thread")]
async fn many_damaged_files_are_replaced_one_soon_after_the_other() {
    let mut world = World::new(&["storage", "storage", "storage"], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let mut tables = Vec::new();
    for i in 0..20 {
        let table = world.table_named(&format!("{TABLE}{i}")).await;
        write(world.node(0), &table, i, 0..1, &mut Rows::new()).await;
        tables.push(table);
    }
    let leader = world.leader(SHARD).await;
    let (node, disk) = (world.node(leader), &world.hosts[leader].disk);
    node.flush(None).await.unwrap();
    let files = node.files();
    assert_eq!(files.len(), tables.len());
    files.iter().for_each(|(_, file)| disk.flip_bit(&path_of(file), 20, 3));
    assert!(read(node, &tables[0]).is_err(), "damage is not served");
    wait("all to be whole", || async { tables.iter().try_for_each(|table| read(node, table).map(drop)).ok() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_nobody_has_whole_is_an_error_for_its_rows_and_writes_go_on() {
    let (world, table, file, mut rows) = one_file_on_three().await;
    let leader = world.leader(SHARD).await;
    for host in &world.hosts {
        host.disk.flip_bit(&path_of(&file), 20, 3);
    }
    let node = world.node(leader);
    let error = node.compact(None).await.expect_err("it reads the file");
    assert!(error.to_string().contains(&file.path), "{error}");
    let broken = || async { read(node, &table).err().filter(|error| error.kind() == ErrorKind::Broken) };
    wait("the others to have been asked in vain", broken).await;
    write(node, &table, 1, 0..40, &mut rows).await;
    node.flush(None).await.unwrap();
    assert_eq!(node.shard_status()[0].stopped, None);
    assert_eq!(world.leader(SHARD).await, leader);
    // Whoever does not need its rows does not meet it.
    let newer = node.read(SHARD).await.unwrap();
    let newest = ScanRequest { times: NOW.0 + 1..=i64::MAX, ..all_of(&table) };
    let newest: usize = newer.scan(&newest).unwrap().map(|batch| batch.unwrap().num_rows()).sum();
    assert_eq!(newest, 40);
}

/// Its shard goes on, and has no replica to spare.
#[tokio::test(flavor = "multi_thread")]
async fn every_node_tells_of_a_follower_that_has_started_with_a_damaged_log() {
    let (mut world, table, _, mut rows) = one_file_on_three().await;
    write(world.node(0), &table, 1, 0..40, &mut rows).await;
    let follower = (world.leader(SHARD).await + 1) % 3;
    has_all(world.node(follower), &table, &rows).await;
    world.kill(follower);
    let disk = &world.hosts[follower].disk;
    let (path, at) = place_in_log(disk, SHARD, b"phone-7").expect("it was written");
    disk.flip_bit(&path, at, 3);
    world.start(&[follower], None).await;
    for host in &world.hosts {
        let node = &host.running.as_ref().expect("it runs").node;
        let status = wait("a leader", || async { node.figures().await.0.pop().filter(|status| status.leader.is_some()) }).await;
        let why = status.stopped.expect("one has stopped");
        assert!(why.starts_with(&format!("{}: ", world.hosts[follower].name)) && why.contains("damaged"), "{why}");
    }
    assert_eq!(world.rows(&table).await, rows);
}

/// The shard is moved off that node, and back.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_could_not_be_opened_leaves_and_a_new_one_comes_in_its_place() {
    let mut world = World::new(&["storage"; 4], 1);
    world.start(&[0, 1, 2, 3], Some(4)).await;
    let (table, mut rows) = (world.table().await, Rows::new());
    write(world.node(0), &table, 0, 0..40, &mut rows).await;
    let leader = world.leader(SHARD).await;
    let node = world.node(leader).clone();
    let (ids, were) = ([0, 1, 2, 3].map(|i| world.node(i).node_id()), node.replicas(SHARD));
    let damaged = (0..4).find(|i| *i != leader && were.contains(&ids[*i])).expect("three have it");
    let other = (0..4).find(|i| !were.contains(&ids[*i])).expect("one has it not");
    world.kill(damaged);
    world.hosts[damaged].disk.flip_bit(&PathBuf::from("/data/shards/0/replica"), 30, 3);
    world.start(&[damaged], None).await;
    assert!(world.node(damaged).shard_status()[0].stopped.is_some());

    let elsewhere: Vec<_> = were.iter().map(|id| if *id == ids[damaged] { ids[other] } else { *id }).collect();
    node.place(SHARD, were.clone(), elsewhere.clone()).await.unwrap();
    let kept = || world.hosts[damaged].disk.files().into_iter().any(|(path, _)| path.starts_with("/data/shards/0"));
    wait("what it kept to go", || async { (!kept()).then_some(()) }).await;
    node.place(SHARD, elsewhere, were).await.unwrap();
    has_all(world.node(damaged), &table, &rows).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_log_is_damaged_stops_alone_and_another_takes_over() {
    let (mut world, table, _, mut rows) = one_file_on_three().await;
    let stopped = world.rot_under_leader(SHARD, &table).await;
    write(world.node(stopped), &table, 1, 0..40, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
    assert!(world.node(stopped).read_stale(SHARD).is_err());
}
