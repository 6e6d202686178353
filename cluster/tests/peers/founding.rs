//! How a cluster comes into being, and who is taken in.

use cluster::{Permission, Token, TokenHash};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_found_one_cluster_and_agree() {
    let mut world = World::new(&["storage", "storage", "storage"], 3);
    world.start(&[0, 1, 2], Some(3)).await;
    let ids: Vec<u128> = (0..3).map(|i| world.node(i).cluster_id()).collect();
    assert!(ids.iter().all(|id| *id == ids[0]));
    for host in &world.hosts {
        let identity = host.disk.bytes(&PathBuf::from("/data/identity"));
        assert!(!identity.windows(8).any(|text| text == b"founders"), "{} would found it again at its next start", host.name);
    }
    let table = world.table().await;
    for i in 0..3 {
        let node = world.node(i).clone();
        wait("all nodes know the table", || async { node.catalog().database(DATABASE)?.tables.get(TABLE).cloned() }).await;
        assert_eq!(node.nodes().len(), 3);
    }
    let mut rows = Rows::new();
    for i in 0..3 {
        write(world.node(i), &table, i as i64, 0..20, &mut rows).await;
    }
    assert_eq!(world.rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_without_storage_write_and_know_what_was_decided() {
    let mut world = World::new(&["storage", "ingest", "query"], 2);
    world.start(&[0], Some(1)).await;
    world.start(&[1, 2], None).await;
    let table = world.table().await;
    let mut rows = Rows::new();
    let ingest = world.node(1).clone();
    ingest.refresh().await.unwrap();
    assert!(ingest.catalog().database(DATABASE).unwrap().tables.contains_key(TABLE));
    write(&ingest, &table, 0, 0..50, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
    let shard = ingest.shards()[0];
    assert!(matches!(ingest.read(shard).await, Err(cluster::Error::NotHere { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_good_everywhere_once_it_is_made_and_nowhere_once_it_is_revoked() {
    let mut world = World::new(&["storage", "storage", "storage", "ingest"], 1);
    world.start(&[0, 1, 2, 3], Some(3)).await;
    world.node(0).create_token(Token::admin("root", TokenHash::of("root"), NOW)).await.unwrap();
    let hash = TokenHash::of("gate");
    let token = Token { name: "gate".into(), hash: hash.clone(), permissions: vec![Permission::Write], database: None, created: NOW };
    let good_at = |world: &World| (0..4).filter(|&i| world.node(i).authorize(&hash).is_some()).count();
    for round in 0..40 {
        world.node(round % 4).create_token(token.clone()).await.unwrap();
        assert_eq!(good_at(&world), 4, "round {round}");
        world.node((round + 1) % 4).revoke_token("gate").await.unwrap();
        assert_eq!(good_at(&world), 0, "round {round}");
    }
    // Whoever is out of reach holds nobody up for long.
    world.kill(2);
    world.node(0).create_token(token).await.unwrap();
    assert!(world.node(0).authorize(&hash).is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_whole_cluster_that_was_killed_comes_back_with_all_its_rows() {
    let mut world = World::new(&["storage", "storage", "storage", "ingest"], 2);
    world.start(&[0, 1, 2, 3], Some(3)).await;
    let table = world.table().await;
    let mut rows = Rows::new();
    write(world.node(3), &table, 0, 0..40, &mut rows).await;
    for i in 0..4 {
        world.kill(i);
    }
    for (i, host) in world.hosts.iter_mut().enumerate() {
        host.disk = host.disk.power_loss(i as u64);
    }
    world.start(&[3, 2, 1, 0], Some(3)).await;
    assert_eq!(world.rows(&table).await, rows);
    write(world.node(3), &table, 1, 0..40, &mut rows).await;
    assert_eq!(world.rows(&table).await, rows);
}

/// It holds no shard that would tell that it is an old one, and its vote decides.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_lost_what_was_decided_does_not_start_with_an_empty_log() {
    let mut world = World::new(&["storage"; 3], 1);
    world.replicas = Some(1);
    world.start(&[0, 1, 2], Some(3)).await;
    let who = (world.leader(ShardId(0)).await + 1) % 3;
    assert!(world.node(who).read_stale(ShardId(0)).is_err(), "it has no shard");
    world.kill(who);
    let whole = world.hosts[who].disk.clone();
    world.hosts[who].disk = whole.kill();
    world.hosts[who].disk.remove_dir_all(&PathBuf::from("/data/meta")).unwrap();
    let Err(error) = Cluster::start(world.options(who, None)).await else { panic!("it would vote against what it has agreed to") };
    assert!(error.to_string().contains("the metadata (databases, schemas, where shards are) is gone"), "{error}");
    world.hosts[who].disk = whole;
    world.start(&[who], None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_is_one_living_nodes_and_who_was_given_up_takes_nobodys_place() {
    let mut world = World::new(&["storage", "storage", "storage", "storage"], 2);
    world.start(&[0, 1, 2], Some(3)).await;
    let refused = |world: &World| {
        let options = world.options(3, None);
        async move {
            let Err(error) = Cluster::start(options).await else { panic!("it is refused") };
            error.to_string()
        }
    };
    world.hosts[3].name = "n2".to_owned();
    let error = refused(&world).await;
    assert!(error.contains("there is a node n2"), "{error}");
    // The disk of a node is lost, another takes its place, and then the disk is found again.
    world.kill(2);
    let old = std::mem::replace(&mut world.hosts[2].disk, FaultyDisk::new(50));
    world.start(&[2], None).await;
    let new = world.node(2).node_id();
    world.hosts[3].name = "n3".to_owned();
    world.hosts[3].disk = old;
    let error = refused(&world).await;
    assert!(error.contains("has given up the node whose data directory this is"), "{error}");
    world.kill(2);
    let error = refused(&world).await;
    assert!(error.contains("has given up the node whose data directory this is"), "{error}");
    let known = world.node(0).node(new).expect("it is known");
    assert_eq!((known.name.as_str(), known.given_up), ("n3", false));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_running_nodes_directory_does_not_start_beside_it() {
    let mut world = World::new(&["storage"; 4], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    world.hosts[3].disk = world.hosts[2].disk.kill();
    let Err(error) = Cluster::start(world.options(3, None)).await else { panic!("two would be taken for one") };
    assert!(error.to_string().contains(&format!("runs already, at {}", world.hosts[2].address)), "{error}");
    // Moved it is the same node.
    world.kill(2);
    let moved = world.hosts[2].disk.kill();
    world.hosts[3].disk = moved;
    world.start(&[3], None).await;
    // Its old machine boots, be it with nobody to join.
    for has_join in [true, false] {
        let mut options = world.options(2, None);
        options.peers.as_mut().unwrap().join.retain(|_| has_join);
        let Err(error) = Cluster::start(options).await else { panic!("the others would take it for the one that has moved") };
        assert!(error.to_string().contains(&format!("runs already, at {}", world.hosts[3].address)), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_started_under_the_name_of_a_stopped_one_does_not_take_its_place() {
    let mut world = World::new(&["storage"; 3], 1);
    world.start(&[0, 1, 2], Some(3)).await;
    let stopped = world.node(1).node_id();
    world.kill(1);
    world.kill(2);
    world.hosts[2].name = "n2".to_owned();
    // Twice: whoever watches over it starts it again.
    for _ in 0..2 {
        let options = world.options(2, None);
        let closing = world.listen(2, options.peers.as_ref().unwrap().door.clone());
        let Err(error) = Cluster::start(options).await else { panic!("n2 would be given up") };
        assert!(error.to_string().contains("start it with --node-id n3"), "{error}");
        closing.send_replace(true);
        world.hosts[2].disk = world.hosts[2].disk.kill();
    }
    world.hosts[2].name = "new".to_owned();
    world.start(&[1, 2], None).await;
    assert!(!world.node(1).node(stopped).unwrap().given_up);
    assert_eq!(world.node(2).node(world.node(2).node_id()).unwrap().name, "new");
}

/// A cluster is grown by copies of the first machine, which has never had an address.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_node_that_was_alone_does_not_join_it() {
    let mut world = World::new(&["storage"; 2], 1);
    Cluster::start(ClusterOptions { peers: None, ..world.options(0, None) }).await.unwrap().shutdown().await;
    let stopped = world.hosts[0].disk.kill();
    world.hosts[1].disk = stopped.kill();
    world.hosts[0].disk = stopped.kill();
    world.start(&[0], None).await;
    let Err(error) = Cluster::start(world.options(1, None)).await else { panic!("both would answer, each for itself") };
    assert!(error.to_string().contains(&format!("runs already, at {}", world.hosts[0].address)), "{error}");
}

/// Nobody else can say whether it is there.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_alone_does_not_give_itself_up_for_another_of_its_name() {
    let mut world = World::new(&["storage", "storage"], 1);
    world.start(&[0], Some(1)).await;
    world.hosts[1].name = world.hosts[0].name.clone();
    let Err(error) = Cluster::start(world.options(1, None)).await else { panic!("it is refused") };
    assert!(error.to_string().contains("there is a node n1"), "{error}");
    assert!(!world.node(0).nodes()[0].given_up);
    world.table().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_told_to_join_another_cluster_than_its_own_does_not_start() {
    let (mut world, mut other) = (World::new(&["storage"], 1), World::new(&["storage"], 1));
    // Another seed, or they would be one.
    other.hosts[0].starts = 100;
    world.start(&[0], Some(1)).await;
    other.start(&[0], Some(1)).await;
    other.kill(0);
    let mut options = other.options(0, None);
    options.peers.as_mut().unwrap().join = vec![world.hosts[0].address.clone()];
    let Err(error) = Cluster::start(options).await else { panic!("it is refused") };
    assert!(error.to_string().contains("--join names nodes of another cluster"), "{error}");
}
