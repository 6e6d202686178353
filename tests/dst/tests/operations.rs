//! Ordinary operations that once lost data or availability, each as a fixed scenario.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use cluster::{ClusterVersion, NodeState, SplitOptions};
use dst::runner::inject;
use dst::schedule::{Fault, Loss};
use dst::world::{DATA_DIR, Topology, World, simulate};
use model::Timestamp;
use storage::fs::FaultInjectionFileSystem;

const SECOND: Duration = Duration::from_secs(1);

/// Runs `scenario` on a started cluster of three storage nodes, and verifies the cluster afterwards.
fn with_cluster(scenario: impl FnOnce(&mut World) -> Result<()> + Send) -> Result<()> {
    with_topology(Topology::default(), scenario)
}

fn with_topology(
    topology: Topology,
    scenario: impl FnOnce(&mut World) -> Result<()> + Send,
) -> Result<()> {
    simulate(1, topology, |world| {
        world.start_all()?;
        world.wait_for_writes(20)?;
        scenario(world)?;
        world.verify()
    })
}

fn flush(world: &mut World) -> Result<()> {
    Ok(world.call(world.ingest(), async |node| {
        node.maintenance_service().flush(None).await
    })??)
}

/// Returns the files on a host whose path contains `part`, with their contents.
fn files(world: &World, host: usize, part: &str) -> BTreeSet<(PathBuf, Vec<u8>)> {
    let disk = &world.hosts[host].disk;
    let paths = disk
        .files()
        .into_iter()
        .map(|(path, _)| path)
        .filter(|path| path.to_string_lossy().contains(part));
    paths
        .map(|path| (path.clone(), disk.bytes(&path)))
        .collect()
}

#[test]
fn disks_replaced_in_turn_as_soon_as_each_node_is_ready_lose_nothing() -> Result<()> {
    with_topology(
        Topology {
            shards: 4,
            ..Topology::default()
        },
        |world| {
            for host in 0..3 {
                world.kill(host);
                world.hosts[host].disk = world.new_disk();
                world.start(host);
                world.wait_until("the node is ready", |world| world.is_ready(host))?;
            }
            Ok(())
        },
    )
}

#[test]
fn empty_mount_does_not_replace_the_only_copy() -> Result<()> {
    with_topology(
        Topology {
            shards: 3,
            replicas: 1,
            ..Topology::default()
        },
        |world| {
            world.kill(1);
            let empty = world.new_disk();
            let intact = std::mem::replace(&mut world.hosts[1].disk, empty);
            world.start(1);
            world.run_for(10 * SECOND)?;
            ensure!(world.report(1).is_none(), "the empty node has joined");
            world.kill(1);
            world.hosts[1].disk = intact;
            world.start(1);
            Ok(())
        },
    )
}

#[test]
fn replaced_disk_can_be_brought_back() -> Result<()> {
    with_cluster(|world| {
        let id = world.node(1).expect("it runs").node_id();
        world.kill(1);
        let empty = world.new_disk();
        let old = std::mem::replace(&mut world.hosts[1].disk, empty);
        world.start(1);
        world.wait_until_healthy()?;
        world.kill(1);
        world.hosts[1].disk = old;
        world.start(1);
        world.wait_until_healthy()?;
        ensure!(
            world.node(1).expect("it runs").node_id() == id,
            "the node has lost its identity"
        );
        Ok(())
    })
}

#[test]
fn rolled_back_node_that_a_peer_detects_does_not_vote_and_is_rebuilt() -> Result<()> {
    with_cluster(|world| {
        let id = world.node(1).expect("it runs").node_id();
        inject(
            world,
            &Fault::DataLoss {
                host: 1,
                loss: Loss::OldDisk,
                stale_peer: Some(2),
            },
        )?;
        ensure!(
            world.node(1).expect("it runs").node_id() != id,
            "the node has kept its identity"
        );
        Ok(())
    })
}

#[test]
fn intact_node_keeps_its_data_after_a_rollback_that_no_running_peer_could_see() -> Result<()> {
    expect_divergence(|_| Ok(()))
}

#[test]
fn intact_node_keeps_its_data_after_a_rollback_that_an_operator_has_accepted() -> Result<()> {
    expect_divergence(accept_rollback)
}

fn accept_rollback(disk: &FaultInjectionFileSystem) -> Result<()> {
    Ok(cluster::accept_rollback(
        disk,
        Path::new(DATA_DIR),
        Timestamp(1),
    )?)
}

/// Rolls `s2` back while only the uninformed `s3` runs, and checks the return of `s1`. `prepare`
/// receives the old disk before it is used.
fn expect_divergence(prepare: fn(&FaultInjectionFileSystem) -> Result<()>) -> Result<()> {
    simulate(1, Topology::default(), |world| {
        world.start_all()?;
        world.kill(2);
        let old_disk = world.copy_disk(1);
        world.wait_for_writes(20)?;
        [0, 1, 3].into_iter().for_each(|host| world.kill(host));
        let intact = files(world, 0, "/shards/");
        world.accept_loss();
        prepare(&old_disk)?;
        world.hosts[1].disk = old_disk;
        [1, 2].into_iter().for_each(|host| world.start(host));
        world.wait_for_writes(20)?;

        world.start(0);
        world.wait_until("the status names the diverged node", |world| {
            world.report(2).is_some_and(|report| {
                report
                    .health
                    .diverged
                    .get("s1")
                    .is_some_and(|node| node == "s2")
            })
        })?;
        world.run_for(5 * SECOND)?;
        ensure!(
            world.report(0).is_none(),
            "the diverged node serves requests"
        );
        ensure!(
            files(world, 0, "/shards/") == intact,
            "the data of the diverged node has changed"
        );
        world.wait_for_writes(5)
    })
}

#[test]
fn restored_backup_starts_beside_a_running_ingest_node_once_it_is_accepted() -> Result<()> {
    with_cluster(|world| {
        (0..3).for_each(|host| world.kill(host));
        let backups = [0, 1, 2].map(|host| world.copy_disk(host));
        world.start_all()?;
        (0..3).for_each(|host| world.kill(host));
        world.accept_loss();
        for (host, backup) in backups.into_iter().enumerate() {
            accept_rollback(&backup)?;
            world.hosts[host].disk = backup;
        }
        world.start_all()
    })
}

#[test]
fn absent_node_stays_a_voter_without_a_replacement() -> Result<()> {
    with_topology(
        Topology {
            dead_node_timeout: 5 * SECOND,
            ..Topology::default()
        },
        |world| {
            world.kill(2);
            world.run_for(12 * SECOND)?;
            let nodes = world.node(0).expect("it runs").metadata().nodes();
            ensure!(
                nodes
                    .iter()
                    .any(|node| node.name == "s3" && node.state == NodeState::Gone)
            );
            world.kill(1);
            world.start(2);
            world.wait_for_writes(20)?;
            world.start(1);
            Ok(())
        },
    )
}

#[test]
fn dead_node_loses_its_votes_once_it_is_removed() -> Result<()> {
    with_cluster(|world| {
        let id = world.node(2).expect("it runs").node_id();
        world.kill(2);
        world.call(0, async move |node| {
            node.placement_service().remove_node(id).await
        })??;
        world.wait_until("only the others vote", |world| {
            let metadata = [0, 1]
                .into_iter()
                .find_map(|host| world.report(host)?.health.metadata);
            world.is_healthy() && metadata.is_some_and(|group| group.voters.len() == 2)
        })
    })
}

#[test]
fn returning_node_reuses_the_files_of_shards_that_move_back() -> Result<()> {
    with_topology(
        Topology {
            storage_nodes: 4,
            shards: 4,
            dead_node_timeout: 5 * SECOND,
            ..Topology::default()
        },
        |world| {
            world.set_writing(false);
            world.run_for(SECOND)?;
            world.call(world.ingest(), async |node| {
                node.maintenance_service().compact(None).await
            })??;

            world.kill(2);
            world.wait_until("its replicas are rebuilt", |world| {
                world
                    .leader_reports()
                    .values()
                    .all(|shard| !shard.replicas.contains(&"s3".to_owned()))
                    && world.is_healthy()
            })?;

            let disk = world.hosts[2].disk.clone();
            let before = files(world, 2, ".parquet");
            ensure!(!before.is_empty());
            // A file that is fetched again is created here first.
            let shard_dir: PathBuf = before
                .first()
                .expect("there are files")
                .0
                .iter()
                .take(4)
                .collect();
            disk.fail_file_creation(
                &shard_dir.join("data/incoming"),
                std::io::ErrorKind::PermissionDenied,
            );

            world.start(2);
            world.wait_until("shards have moved back", |world| {
                world
                    .leader_reports()
                    .values()
                    .filter(|shard| shard.replicas.contains(&"s3".to_owned()))
                    .count()
                    == 3
            })?;
            ensure!(
                files(world, 2, ".parquet") == before,
                "files were deleted or fetched"
            );

            disk.clear_faults();
            Ok(())
        },
    )
}

#[test]
fn draining_a_node_frees_its_full_disk() -> Result<()> {
    let topology = Topology {
        storage_nodes: 4,
        ..Topology::default()
    };
    with_topology(topology, |world| {
        flush(world)?;
        ensure!(!files(world, 1, ".parquet").is_empty());
        world.hosts[1].disk.set_capacity(0);

        let id = world.node(1).expect("it runs").node_id();
        world.call(0, async move |node| {
            let service = node.placement_service();
            service.set_node_state(id, NodeState::Draining).await
        })??;
        world.wait_until("its files are deleted", |world| {
            files(world, 1, ".parquet").is_empty()
        })?;

        world.hosts[1].disk.set_capacity(u64::MAX);
        world.wait_until("nothing of its replicas remains", |world| {
            files(world, 1, "/shards/").is_empty()
        })
    })
}

/// Lets one shard split automatically, and cuts the power of a storage node during each split.
fn split_automatically_with_power_losses(bytes: u64, rows_per_second: u64) -> Result<()> {
    let topology = Topology {
        shards: 1,
        splits: SplitOptions {
            bytes,
            rows_per_second,
            interval: 8 * SECOND,
            max_shards_per_node: 3,
            ..SplitOptions::default()
        },
        ..Topology::default()
    };
    with_topology(topology, |world| {
        for host in 0..2 {
            world.wait_until("a split starts", |world| {
                let operations = world.node(host).map(|node| node.metadata().operations());
                let is_split = |kind| kind == cluster::OperationKind::Split;
                operations
                    .is_some_and(|all| all.iter().filter(|op| is_split(op.kind)).count() > host)
            })?;
            world.cut_power(host);
            world.run_for(SECOND)?;
            world.start(host);
            world.wait_until("the split completes", |world| world.splits() > host)?;
        }
        world.run_for(20 * SECOND)?;
        ensure!(world.splits() == 2, "the limit on shards was exceeded");
        Ok(())
    })
}

#[test]
fn automatic_splits_by_size_survive_power_losses() -> Result<()> {
    split_automatically_with_power_losses(512, 0)
}

#[test]
fn automatic_splits_by_rate_survive_power_losses() -> Result<()> {
    split_automatically_with_power_losses(0, 2)
}

#[test]
fn growth_survives_power_losses_and_restarts_add_no_shards() -> Result<()> {
    let topology = Topology {
        storage_nodes: 6,
        shards: 3,
        splits: SplitOptions {
            follow_nodes_above: 0,
            ..SplitOptions::default()
        },
        ..Topology::default()
    };
    with_topology(topology, |world| {
        for host in [0, 4] {
            let splits = world.splits();
            world.wait_until("a split completes", |world| world.splits() > splits.min(2))?;
            inject(
                world,
                &Fault::PowerLoss {
                    hosts: vec![host],
                    after_io: 20,
                },
            )?;
        }
        world.wait_until("every node leads a shard", |world| {
            let leaders: BTreeSet<_> = world
                .leader_reports()
                .into_values()
                .map(|shard| shard.leader)
                .collect();
            leaders.len() == 6
        })?;

        inject(world, &Fault::LongAbsence { host: 5 })?;
        world.run_for(15 * SECOND)?;
        ensure!(world.splits() == 3, "{} splits", world.splits());
        Ok(())
    })
}

#[test]
fn peers_reconnect_after_an_address_was_reused() -> Result<()> {
    with_cluster(|world| inject(world, &Fault::ReusedAddress { host: 1 }))
}

#[test]
fn follower_that_receives_nothing_is_reported() -> Result<()> {
    with_cluster(|world| {
        world.partition(&[2]);
        world.run_for(10 * SECOND)?;
        let reports = world.leader_reports();
        ensure!(reports.len() == 2);
        for group in reports.into_values().filter_map(|shard| shard.replication) {
            let voter = group
                .voters
                .iter()
                .find(|voter| voter.node == "s3")
                .expect("it is a voter");
            ensure!(
                group.is_under_replicated()
                    && voter.lag_entries > 0
                    && voter.last_contact_ms > 5_000,
                "{group:?}"
            );
        }
        world.heal();
        Ok(())
    })
}

#[test]
fn corrupt_replica_is_rebuilt_only_from_an_intact_quorum() -> Result<()> {
    with_cluster(|world| {
        flush(world)?;
        world.run_for(SECOND)?;
        let corrupt_manifests = |world: &mut World, host: usize| {
            world.kill(host);
            let manifests = files(world, host, "MANIFEST");
            for (path, bytes) in &manifests {
                world.hosts[host]
                    .disk
                    .flip_bit(path, bytes.len() as u64 / 2, 0);
            }
            manifests
        };
        let intact = corrupt_manifests(world, 1);
        corrupt_manifests(world, 2);
        let before = files(world, 2, "/shards/");
        [1, 2].into_iter().for_each(|host| world.start(host));
        world.run_for(8 * SECOND)?;
        ensure!(
            files(world, 2, "/shards/") == before,
            "a replica was changed without a quorum"
        );

        world.kill(1);
        for (path, bytes) in intact {
            world.hosts[1].disk.set_bytes(&path, bytes);
        }
        world.start(1);
        world.wait_until_healthy()?;
        ensure!(
            !files(world, 2, "set-aside/manifest").is_empty(),
            "the corrupt manifests were not kept"
        );
        Ok(())
    })
}

#[test]
fn node_that_lost_its_metadata_log_rejoins() -> Result<()> {
    with_cluster(|world| {
        inject(
            world,
            &Fault::DataLoss {
                host: 0,
                loss: Loss::MetadataLog,
                stale_peer: None,
            },
        )
    })
}

#[test]
fn rolling_upgrade_raises_the_version_after_the_last_node() -> Result<()> {
    const OLD: ClusterVersion = ClusterVersion::LATEST;
    const NEW: ClusterVersion = ClusterVersion::NEXT_FOR_TESTS;

    simulate(1, Topology::default(), |world| {
        world.start_all()?;
        let version = |world: &World| world.node(0).expect("it runs").metadata().version();
        for host in 0..4 {
            ensure!(version(world) == OLD, "the upgrade has taken effect early");
            world.kill(host);
            world.hosts[host].max_cluster_version = NEW;
            world.start(host);
            world.wait_until("the node is ready", |world| world.is_ready(host))?;
            world.wait_for_writes(20)?;
        }
        world.wait_until("the version is raised", |world| version(world) == NEW)?;

        world.kill(2);
        world.hosts[2].max_cluster_version = OLD;
        world.start(2);
        world.wait_until("the old node is rejected", |world| {
            world.hosts[2]
                .start_error
                .borrow()
                .as_ref()
                .is_some_and(|error| error.contains("upgrade"))
        })?;
        world.hosts[2].max_cluster_version = NEW;
        world.verify()
    })
}
