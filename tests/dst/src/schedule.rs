//! Fault schedules: a pure function from a seed to a topology and a sequence of faults.
//!
//! A schedule never destroys more than one disk of a shard between two moments of full health, so a
//! quorum of every shard's disks stays intact.

use std::fmt;
use std::time::Duration;

use cluster::{MoveOptions, SplitOptions};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::world::Topology;

/// Number of faults in a schedule.
const FAULTS: usize = 5;

/// A way in which a storage node loses data.
#[derive(Clone, Copy, Debug)]
pub enum Loss {
    /// The disk is replaced by an empty one.
    EmptyDisk,
    /// The disk is replaced by a snapshot from a few seconds earlier.
    OldDisk,
    /// The directories of all shards disappear.
    ShardDirectories,
    /// A bit flips in every manifest.
    CorruptManifests,
    /// The metadata group's log disappears.
    MetadataLog,
}

/// A fault or an operator's action. Hosts are numbered from 0.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Fault {
    /// The processes on `hosts` are killed and stay down for `duration`.
    Crash {
        hosts: Vec<usize>,
        duration: Duration,
    },
    /// `hosts` lose power once the first of them has done `after_io` more disk operations.
    PowerLoss { hosts: Vec<usize>, after_io: u64 },
    /// `hosts` are cut off from the others for `duration`.
    Partition {
        hosts: Vec<usize>,
        duration: Duration,
    },
    /// The disk of `host` is full for `duration`.
    FullDisk { host: usize, duration: Duration },
    /// `host` loses data. With `stale_peer`, that host misses the last writes and is the only other
    /// one running when `host` starts again.
    DataLoss {
        host: usize,
        loss: Loss,
        stale_peer: Option<usize>,
    },
    /// `host` restarts, and its name resolves to the ingest node for three seconds.
    ReusedAddress { host: usize },
    /// `host` is down for longer than the dead-node timeout.
    LongAbsence { host: usize },
    /// A shard, chosen by `choice`, moves to `host` or makes it its leader.
    Move { choice: usize, host: usize },
    /// A shard, chosen by `choice`, is split.
    Split { choice: usize },
    /// `host` is drained for `duration`.
    Drain { host: usize, duration: Duration },
}

/// A fault, and the time for which the cluster runs before it.
#[derive(Clone, Debug)]
pub struct Step {
    /// The delay. The cluster need not have recovered from the previous fault.
    pub delay: Duration,
    /// The fault.
    pub fault: Fault,
}

/// Everything that happens in one simulation.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// The cluster.
    pub topology: Topology,
    /// The faults, in order.
    pub steps: Vec<Step>,
}

impl Schedule {
    /// Returns the schedule of `seed`.
    pub fn generate(seed: u64) -> Schedule {
        let mut rng = SmallRng::seed_from_u64(seed);
        let topology = Topology {
            // Beyond three nodes, the splits and moves of growth coincide with the first faults.
            storage_nodes: *[3, 3, 4, 4, 5].choose(&mut rng).expect("there are choices"),
            shards: rng.random_range(1..=2),
            ..Topology::default()
        };
        let step = |_| Step {
            delay: random_duration(&mut rng, 4),
            fault: random_fault(&mut rng, topology.storage_nodes),
        };
        let steps = (0..FAULTS).map(step).collect();
        let topology = Topology {
            splits: random_split_options(&mut rng),
            moves: MoveOptions {
                max_per_node: rng.random_range(1..=4),
                bytes_per_second: if rng.random() { 32 << 10 } else { 0 },
            },
            ..topology
        };
        Schedule { topology, steps }
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.topology)?;
        self.steps
            .iter()
            .try_for_each(|step| write!(f, "\n  after {:?}: {:?}", step.delay, step.fault))
    }
}

fn random_duration(rng: &mut SmallRng, max_seconds: u64) -> Duration {
    Duration::from_millis(rng.random_range(0..max_seconds * 1_000))
}

/// Returns limits that the clients exceed: by size, by rate, by both or by neither. The splits are
/// few, because every shard slows the simulation, and far enough apart to meet the faults.
fn random_split_options(rng: &mut SmallRng) -> SplitOptions {
    let bytes = rng.random_range(512..4_096);
    let rows_per_second = rng.random_range(2..8);
    SplitOptions {
        bytes: if rng.random_bool(0.6) { bytes } else { 0 },
        rows_per_second: if rng.random_bool(0.6) {
            rows_per_second
        } else {
            0
        },
        interval: Duration::from_millis(rng.random_range(2_000..10_000)),
        max_shards_per_node: rng.random_range(3..=4),
        follow_nodes_above: 0,
    }
}

fn random_fault(rng: &mut SmallRng, nodes: usize) -> Fault {
    let host = rng.random_range(0..nodes);
    let other = (host + rng.random_range(1..nodes)) % nodes;
    let hosts = [vec![host], vec![host, other], (0..nodes).collect()]
        .choose(rng)
        .expect("there are choices")
        .clone();
    let duration = random_duration(rng, 12);
    let choice = rng.random_range(0..100);

    match rng.random_range(0..16) {
        0 | 1 => Fault::Crash { hosts, duration },
        2..=4 => Fault::PowerLoss {
            hosts,
            after_io: rng.random_range(1..200),
        },
        5 | 6 => Fault::Partition {
            hosts: hosts.into_iter().take(2).collect(),
            duration,
        },
        7 => Fault::FullDisk { host, duration },
        8..=10 => {
            let losses = [
                Loss::EmptyDisk,
                Loss::OldDisk,
                Loss::ShardDirectories,
                Loss::CorruptManifests,
                Loss::MetadataLog,
            ];
            Fault::DataLoss {
                host,
                loss: *losses.choose(rng).expect("there are choices"),
                stale_peer: rng.random_bool(0.6).then_some(other),
            }
        }
        11 => Fault::ReusedAddress { host },
        12 => Fault::LongAbsence { host },
        13 => Fault::Move { choice, host },
        14 => Fault::Split { choice },
        _ if nodes > 3 => Fault::Drain { host, duration },
        _ => Fault::Move { choice, host },
    }
}
