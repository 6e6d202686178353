//! How a node starts: whose directory is this, where are the others, the metadata group, then all shards at once.
//!
//! A node that is alone returns only when every log is replayed and every group leads. A node with peers returns when it
//! belongs to its cluster, knows what the metadata group has decided, and its replicas are open and have what their leaders had
//! when they said that they lead: whoever stops one node after the other then never stops a majority. Groups whose other
//! members are still starting find their leader later. A damaged metadata group keeps the node from starting, because
//! without it no row has a name; a damaged shard does not (`residents/mod.rs`).
//!
//! How nodes find each other and found a cluster is in `bootstrap.rs`.

pub(crate) mod bootstrap;
mod metadata;
mod shared;

use std::sync::{Arc, Weak};
use std::time::Duration;

use model::ErrorKind;
use parking_lot::Mutex;
use storage::compaction::MergeRoom;
use storage::disk::WatchedDisk;
use storage::wal::Syncer;
use tokio::runtime::Handle;

use self::bootstrap::{Belongs, Introduction};
pub(crate) use self::metadata::METADATA_SEGMENT_BYTES;
pub(crate) use self::shared::{Shared, founding_replica, is_empty, make_dir};
use crate::clock::SteadyClock;
use crate::directory::identity::{Chance, Identity, KnownReplicas};
use crate::directory::room::Room;
use crate::directory::watchdog::Watchdog;
use crate::forward::Forwards;
use crate::group::dead_leaders;
use crate::health::Health;
use crate::metrics::Metrics;
use crate::node::Cluster;
use crate::nodes::{NodeInfo, NodeState, Roles};
use crate::options::ClusterOptions;
use crate::peer::Peers;
use crate::peer::client::Runtimes;
use crate::peer::switchboard::Switchboard;
use crate::placement::{members, places};
use crate::residents::memtables::Memtables;
use crate::residents::{self, Residents};
use crate::upkeep::Permits;
use crate::upkeep::cutoffs::Cutoffs;
use crate::{Result, split};

/// Free bytes below which no write is let in.
const RESERVE_BYTES: u64 = 32 << 20;
/// A node with peers whose replicas hear from no leader, or get no further, for so long says that it is ready all the same.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(10);

/// Threads of the groups' runtime: half the cores. What a group hands from task to task then mostly stays on one thread
/// and wakes nobody.
fn group_threads() -> usize {
    cores().div_ceil(2)
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

pub(crate) async fn start(options: ClusterOptions) -> Result<Arc<Cluster>> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(group_threads())
        .thread_name("groups")
        .enable_all()
        .build()
        .map_err(|e| storage::Error::io("start the threads for", &options.data_dir, e))?;
    let mut runtime = Abandoned(Some(runtime));
    let handle = runtime.0.as_ref().expect("just made").handle().clone();
    let runtimes = Runtimes { groups: handle.clone(), clients: Handle::current() };
    let started = handle.spawn(open(options, runtimes)).await;
    let cluster = started.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
    *cluster.runtime.lock() = runtime.0.take();
    Ok(cluster)
}

/// A runtime that nobody may need: whoever starts a node may also lose patience, on a thread that must not wait.
struct Abandoned(Option<tokio::runtime::Runtime>);

impl Drop for Abandoned {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

async fn open(mut options: ClusterOptions, runtimes: Runtimes) -> Result<Arc<Cluster>> {
    let runtime = runtimes.groups.clone();
    let watched = options.peers.as_ref().map(|_| Arc::new(WatchedDisk::new(options.disk.clone())));
    if let Some(watched) = &watched {
        options.disk = watched.clone();
    }
    let disk = options.disk.clone();
    let mut chance = Chance::new(options.seed);
    disk.create_dir_all(&options.data_dir).map_err(|e| storage::Error::io("create", options.data_dir.clone(), e))?;
    let identity = Identity::take(&*disk, &options.data_dir, &options.node, options.peers.is_some(), &mut chance)?;
    let me = this_node(&options, &identity);
    let new_cluster = chance.number();
    let room = Arc::new(Room::new(disk.clone(), options.data_dir.clone(), RESERVE_BYTES));
    let (switchboard, belongs) = match &options.peers {
        None => (None, Belongs::Already),
        Some(with) => {
            let peers = Peers::new(me.id, with.door.security().clone(), runtimes);
            let introduction = Introduction::new(me.clone(), identity.clone(), disk.clone(), options.data_dir.clone(), peers.clone());
            let switchboard = Switchboard::new(introduction, peers, room.clone());
            with.door.open(switchboard.clone());
            switchboard.introduction.refuse_to_be_two(&with.join).await?;
            let belongs = switchboard.introduction.find(&with.join, with.bootstrap_expect, new_cluster).await?;
            (Some(switchboard), belongs)
        }
    };
    let founders = match (&belongs, &switchboard) {
        (Belongs::Founder(founders), _) => founders.clone(),
        // A node that is alone founds its cluster by itself.
        (_, None) => vec![me.clone()],
        _ => Vec::new(),
    };
    let syncer = Syncer::start();
    let metrics = Metrics::new(syncer.metrics().clone());
    let cluster_id = switchboard.as_ref().map_or(identity.cluster, |s| s.introduction.cluster()).expect("it belongs to a cluster now");
    let health = Arc::new(Health::new());
    let watchdog = Watchdog::new(options.data_dir.clone(), health.clone(), metrics.disk_waited_seconds.clone());
    if let Some(watched) = watched {
        watchdog.watch(watched).map_err(|e| storage::Error::io("start the threads for", &options.data_dir, e))?;
    }
    let shared = Arc::new(Shared {
        room,
        merge_room: MergeRoom::new(RESERVE_BYTES),
        memtables: Memtables::new(options.memtable_bytes, options.flush_bytes as u64, metrics.memtable_bytes.clone()),
        permits: Arc::new(Permits::new(cores())),
        health,
        watchdog,
        syncer,
        metrics,
        me,
        cluster: cluster_id,
        switchboard,
        chance: Mutex::new(chance),
        known: KnownReplicas::open(disk.clone(), &options.data_dir)?,
        options,
        runtime,
    });
    let metadata = shared.open_metadata(belongs, &founders).await?;
    shared.refuse_another_cluster(&metadata)?;
    shared.register(&metadata).await?;

    let cluster = Arc::new_cyclic(|weak: &Weak<Cluster>| Cluster {
        metadata: metadata.clone(),
        residents: Residents::default(),
        forwards: Forwards::default(),
        peers: shared.peers().cloned(),
        cutoffs: Cutoffs::new(weak.clone(), SteadyClock::new(shared.options.clock.clone(), metadata.state().time)),
        metrics: shared.metrics.clone(),
        max_waiting_bytes: shared.options.max_waiting_bytes,
        shared: shared.clone(),
        handed_over: Mutex::default(),
        runtime: Mutex::new(None),
    });
    if let Some(switchboard) = &shared.switchboard {
        switchboard.connect_cluster(&cluster);
    }
    cluster.remove_departed();
    cluster.open_placed().await;
    tokio::spawn(residents::keep(Arc::downgrade(&cluster)));
    tokio::spawn(split::keep(Arc::downgrade(&cluster)));
    if shared.switchboard.is_some() {
        tokio::spawn(members::keep(Arc::downgrade(&cluster)));
        tokio::spawn(places::keep(Arc::downgrade(&cluster)));
        tokio::spawn(dead_leaders::watch(Arc::downgrade(&cluster)));
        cluster.wait_for_leaders(LEADERS_TIMEOUT).await;
    } else {
        match cluster.cutoffs.advance(None).await {
            // On a full disk what is kept can be read all the same.
            Err(error) if error.kind() == ErrorKind::TryAgain => tracing::warn!(%error, "retention does not move on yet"),
            advanced => advanced?,
        }
    }
    tokio::spawn(cluster.cutoffs.clone().keep_moving());
    tracing::info!(
        node = shared.me.name,
        id = %shared.me.id,
        incarnation = shared.me.incarnation,
        shards = cluster.residents.all().len(),
        "the node's groups are open"
    );
    Ok(cluster)
}

fn this_node(options: &ClusterOptions, identity: &Identity) -> NodeInfo {
    let (roles, http, rpc) = match &options.peers {
        None => (Roles::ALL, String::new(), String::new()),
        Some(with) => (with.roles, with.http.clone(), with.rpc.clone()),
    };
    NodeInfo {
        given_up: false,
        id: identity.node,
        name: options.node.clone(),
        roles,
        http,
        rpc,
        incarnation: identity.incarnation,
        started: Some((options.clock)()),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        state: NodeState::Active,
    }
}
