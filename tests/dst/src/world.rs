//! The simulated machines: their disks, the network between them, and a supervisor that restarts a
//! process that exits.
//!
//! Hosts are numbered from 0. The storage nodes `s1`, `s2`, … come first, and the ingest node `i1` is
//! last.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, Once};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow, bail, ensure};
use cluster::rpc::{PeerSecurity, PeerServer};
use cluster::{
    Cluster, ClusterHealth, ClusterOptions, ClusterVersion, MoveOptions, PeerOptions, ShardStatus,
    SplitOptions,
};
use futures::future::LocalBoxFuture;
use model::{ShardId, Term, Timestamp};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use storage::fs::FaultInjectionFileSystem;
use tokio::sync::mpsc;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;

use crate::archive::{ARCHIVE, ArchiveModel};
use crate::backlog::Backlog;
use crate::host::{self, DATABASE, PORT, SimulatedNetwork};
use crate::ledger::{Ledger, Rows};
use crate::replication::ReplicationModel;
use crate::target::{Link, SharedTarget};

/// The data directory on every host.
pub const DATA_DIR: &str = "/data";
/// The granularity of simulated time.
const TICK: Duration = Duration::from_millis(5);
/// Time after which the supervisor restarts a process that has exited.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Time within which the cluster must reach any expected state.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);

thread_local! {
    /// The first panic on this thread. tokio would only end the task in which it occurs.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// The shape of a cluster.
#[derive(Clone, Debug)]
pub struct Topology {
    /// The number of storage nodes. The first three bootstrap the cluster.
    pub storage_nodes: usize,
    /// The number of initial shards.
    pub shards: u32,
    /// The replication factor.
    pub replicas: u32,
    /// The time after which an unreachable node is considered dead.
    pub dead_node_timeout: Duration,
    /// The limits above which shards are split. No simulation reaches the defaults.
    pub splits: SplitOptions,
    /// The limits on replica moves.
    pub moves: MoveOptions,
}

impl Default for Topology {
    fn default() -> Topology {
        Topology {
            storage_nodes: 3,
            shards: 2,
            replicas: 3,
            dead_node_timeout: Duration::from_secs(20),
            splits: SplitOptions::default(),
            moves: MoveOptions::default(),
        }
    }
}

/// The latest status report of a node.
#[derive(Clone, Debug)]
pub struct Report {
    /// Its view of every shard.
    pub shards: Vec<ShardStatus>,
    /// Its view of the cluster's health.
    pub health: ClusterHealth,
    /// Whether `/ready` would return 200.
    pub is_ready: bool,
    /// Whether a move or split is running.
    pub has_running_operations: bool,
}

/// Work for the node on a host. It must run there, because it uses the host's clock and sockets.
type Call = Box<dyn FnOnce(Arc<Cluster>) -> LocalBoxFuture<'static, ()>>;

/// The state of a host that its process and the simulation share.
#[derive(Default)]
pub(crate) struct Process {
    /// The options for the next start, and the receiver of its calls.
    launch: Option<(ClusterOptions, mpsc::Receiver<Call>)>,
    pub(crate) node: Option<Arc<Cluster>>,
    report: Option<Report>,
    has_exited: bool,
}

/// The state that all processes and the simulation share.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) hosts: Vec<Process>,
    pub(crate) ledger: Ledger,
    pub(crate) archive: ArchiveModel,
    pub(crate) backlog: Backlog,
    pub(crate) replication: ReplicationModel,
    /// Whether the clients send new writes.
    pub(crate) is_writing: bool,
    /// Whether the clients also delete points, erase devices, alter and drop tables, and change a
    /// retention.
    pub(crate) has_lifecycle_requests: bool,
    /// Whether acknowledged requests may have been lost, along with their idempotency records.
    pub(crate) has_accepted_loss: bool,
    /// The highest term in which each replica has led its shard, by host and shard.
    led_terms: BTreeMap<(usize, ShardId), Term>,
    /// A digest of every acknowledgement and its time.
    trace: DefaultHasher,
    failure: Option<anyhow::Error>,
}

pub(crate) type Shared = Rc<RefCell<State>>;

impl State {
    pub(crate) fn fail(&mut self, error: anyhow::Error) {
        self.failure.get_or_insert(error);
    }

    pub(crate) fn record_acknowledged(&mut self, rows: &Rows, at: Timestamp) {
        (rows.keys().next(), at.0).hash(&mut self.trace);
        self.ledger.record_acknowledged(rows);
    }

    pub(crate) fn record_report(&mut self, index: usize, report: Report) {
        for status in report
            .shards
            .iter()
            .filter(|status| status.replication.is_some())
        {
            let before = self.led_terms.insert((index, status.shard), status.term);
            if before > Some(status.term) {
                self.fail(anyhow!(
                    "host {index} leads shard {} in term {}, after it led it in {before:?}",
                    status.shard,
                    status.term
                ));
            }
        }
        self.hosts[index].report = Some(report);
    }
}

/// A machine.
pub struct Host {
    /// The node's name, and the host's name on the network.
    pub name: String,
    /// The disk. Replace it only while the host is stopped.
    pub disk: FaultInjectionFileSystem,
    /// The zone for the next start.
    pub zone: Option<String>,
    /// The latest cluster version that the next start supports.
    pub max_cluster_version: ClusterVersion,
    /// The error with which the last start failed, if any.
    pub start_error: Rc<RefCell<Option<String>>>,
    calls: Option<mpsc::Sender<Call>>,
    restart_at: Option<Duration>,
}

/// A simulated cluster with clients.
pub struct World {
    /// The machines.
    pub hosts: Vec<Host>,
    sim: turmoil::Sim<'static>,
    shared: Shared,
    network: Arc<SimulatedNetwork>,
    target: SharedTarget,
    topology: Topology,
    rng: SmallRng,
}

/// Runs `scenario` on a new thread whose randomness derives from `seed`. No node is started yet. Set
/// `RUST_LOG` to see the logs of the nodes.
///
/// # Errors
///
/// Returns the scenario's error, or the first violation that a client has found.
pub fn simulate<T: Send>(
    seed: u64,
    topology: Topology,
    scenario: impl FnOnce(&mut World) -> Result<T> + Send,
) -> Result<T> {
    static INIT: Once = Once::new();
    INIT.call_once(|| {
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            PANIC.with_borrow_mut(|first| _ = first.get_or_insert_with(|| panic.to_string()));
            default_hook(panic);
        }));

        let timer: fn(&mut Writer<'_>) -> std::fmt::Result = |out| {
            write!(
                out,
                "{:8.3}",
                turmoil::sim_elapsed().unwrap_or_default().as_secs_f64()
            )
        };
        let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("off"));
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_timer(timer)
            .with_test_writer()
            .init();
    });

    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .stack_size(64 << 20)
            .spawn_scoped(scope, || {
                crate::entropy::seed_thread(seed);
                crate::system_clock::set_elapsed(Duration::ZERO);
                let mut world = World::new(seed, topology);
                let result = scenario(&mut world)
                    .with_context(|| format!("after {:.1?} of simulated time", world.elapsed()));
                (0..world.hosts.len()).for_each(|host| world.kill(host));
                result
            })?;
        thread
            .join()
            .unwrap_or_else(|_| bail!("the simulation panicked"))
    })
}

impl World {
    fn new(seed: u64, topology: Topology) -> World {
        let mut sim = turmoil::Builder::new()
            .rng_seed(seed)
            .epoch(SystemTime::UNIX_EPOCH)
            .tick_duration(TICK)
            .min_message_latency(Duration::ZERO)
            .max_message_latency(4 * TICK)
            .tcp_capacity(4_096)
            .enable_random_order()
            .build();

        let shared = Shared::default();
        let target = SharedTarget::new(!seed);
        let mut rng = SmallRng::seed_from_u64(seed);
        let names = (1..=topology.storage_nodes)
            .map(|n| format!("s{n}"))
            .chain(["i1".to_owned()]);
        let mut hosts = Vec::new();
        for (index, name) in names.enumerate() {
            shared.borrow_mut().hosts.push(Process::default());
            let state = shared.clone();
            let start_error = Rc::<RefCell<Option<String>>>::default();
            let error = start_error.clone();
            let target = target.clone();
            sim.host(name.as_str(), move || {
                run_host(state.clone(), index, target.clone(), error.clone())
            });
            hosts.push(Host {
                name,
                disk: FaultInjectionFileSystem::new(rng.random()),
                zone: None,
                max_cluster_version: ClusterVersion::LATEST,
                start_error,
                calls: None,
                restart_at: None,
            });
        }

        shared.borrow_mut().is_writing = true;
        World {
            hosts,
            sim,
            shared,
            network: Arc::default(),
            target,
            topology,
            rng,
        }
    }

    /// Returns the simulated time so far.
    pub fn elapsed(&self) -> Duration {
        self.sim.elapsed()
    }

    /// Returns the host of the ingest node.
    pub fn ingest(&self) -> usize {
        self.topology.storage_nodes
    }

    /// Returns the number of acknowledged writes.
    pub fn writes(&self) -> u64 {
        self.shared.borrow().ledger.writes
    }

    /// Returns the number of completed splits that any running node knows of.
    pub fn splits(&self) -> usize {
        let nodes = (0..self.hosts.len()).filter_map(|host| self.node(host));
        let shards = nodes.map(|node| node.shard_map().ranges.len()).max();
        shards.map_or(0, |shards| shards - self.topology.shards as usize)
    }

    /// Returns a digest of all acknowledgements and replicated bodies, and their times.
    pub fn trace(&self) -> u64 {
        self.shared.borrow().trace.finish() ^ self.target.lock().trace()
    }

    /// Declares that any write acknowledged so far may be lost, and terms may repeat.
    pub fn accept_loss(&mut self) {
        let state = &mut *self.shared.borrow_mut();
        state.ledger.acknowledged = Default::default();
        state.led_terms.clear();
        state.has_accepted_loss = true;
    }

    /// Pauses or resumes new writes.
    pub fn set_writing(&mut self, is_writing: bool) {
        self.shared.borrow_mut().is_writing = is_writing;
    }

    /// Makes the clients also delete points, erase devices, alter and drop tables, and change a
    /// retention.
    pub fn enable_lifecycle_requests(&mut self) {
        self.shared.borrow_mut().has_lifecycle_requests = true;
    }

    /// Starts the client whose database is replicated. The link to the target is unreliable.
    pub fn enable_replication(&mut self) {
        self.shared.borrow_mut().replication.is_enabled = true;
    }

    /// Makes that client only write, without a pause.
    pub fn hurry_replicated_writes(&mut self) {
        self.shared.borrow_mut().replication.writes_without_pause = true;
    }

    /// Changes the behavior of the link to the replication's target.
    pub fn set_link(&mut self, link: Link) {
        self.target.lock().link = link;
    }

    /// Returns the number of rows at the replication's target.
    pub fn replicated_rows(&self) -> usize {
        self.target.lock().rows()
    }

    /// Stops the client whose database is replicated, and repairs the link to the target.
    pub fn finish_replicated_writes(&mut self) {
        self.shared.borrow_mut().replication.should_finish = true;
        self.set_link(Link::Healthy);
    }

    /// Returns the numbers of acknowledged deletes and erasures.
    pub fn deletes_and_erasures(&self) -> (usize, usize) {
        let state = self.shared.borrow();
        let erasures = state.ledger.erased_devices.len();
        (
            state.ledger.acknowledged.deletions.len() - erasures,
            erasures,
        )
    }

    /// Waits until all erasures are complete, and returns the devices whose erasure was
    /// acknowledged before the call. Pauses the clients.
    pub fn complete_erasures(&mut self) -> Result<Vec<String>> {
        self.set_writing(false);
        let devices = self.shared.borrow().ledger.erased_devices.clone();
        self.call(self.ingest(), async |node| node.metadata().refresh().await)??;
        self.wait_until("all erasures are complete", |world| {
            world.node(world.ingest()).is_some_and(|node| {
                let erasures = node.erasure_service().list();
                erasures.iter().all(|job| job.completed_at.is_some())
            })
        })?;
        Ok(devices)
    }

    /// Returns the last report of a host, or `None` unless its node has finished starting.
    pub fn report(&self, host: usize) -> Option<Report> {
        self.shared.borrow().hosts[host].report.clone()
    }

    /// Returns whether `/ready` of a host would return 200.
    pub fn is_ready(&self, host: usize) -> bool {
        self.report(host).is_some_and(|report| report.is_ready)
    }

    /// Returns the node of a host, for methods that read only local state and no clock.
    pub fn node(&self, host: usize) -> Option<Arc<Cluster>> {
        self.shared.borrow().hosts[host].node.clone()
    }

    /// Returns whether the host is switched on.
    pub fn is_running(&self, host: usize) -> bool {
        self.hosts[host].calls.is_some() || self.hosts[host].restart_at.is_some()
    }

    /// Returns an empty disk.
    pub fn new_disk(&mut self) -> FaultInjectionFileSystem {
        FaultInjectionFileSystem::new(self.rng.random())
    }

    /// Returns a snapshot of a host's disk, as a volume snapshot would take it.
    pub fn copy_disk(&mut self, host: usize) -> FaultInjectionFileSystem {
        self.hosts[host].disk.power_loss(self.rng.random())
    }

    /// Starts all hosts, and waits until the cluster is healthy and has acknowledged a write.
    pub fn start_all(&mut self) -> Result<()> {
        for host in 0..self.hosts.len() {
            self.start(host);
        }
        self.wait_until_healthy()?;
        self.wait_for_writes(1)
    }

    /// Starts the process on a host, unless it is running.
    pub fn start(&mut self, index: usize) {
        if self.hosts[index].calls.is_some() {
            return;
        }

        let is_storage = index != self.ingest();
        let initial_nodes = self.topology.storage_nodes.min(3);
        let join = self.hosts[..initial_nodes]
            .iter()
            .map(|host| format!("{}:{PORT}", host.name))
            .collect();

        let host = &mut self.hosts[index];
        let peers = PeerOptions {
            roles: if is_storage { "storage" } else { "ingest" }
                .parse()
                .expect("the role exists"),
            zone: host.zone.clone(),

            http: String::new(),
            rpc: format!("{}:{PORT}", host.name),
            join,
            bootstrap_expect: (index < initial_nodes).then_some(initial_nodes as u32),
            replicas: Some(self.topology.replicas),
            election_timeout: cluster::DEFAULT_ELECTION_TIMEOUT,
            dead_node_timeout: self.topology.dead_node_timeout,
            // With this and `flush_bytes`, flushes, compactions and snapshots happen within seconds.
            retained_log_bytes: 16 << 10,
            server: PeerServer::new(PeerSecurity::default()),
            network: self.network.clone(),
        };

        let options = ClusterOptions {
            fs: Arc::new(host.disk.clone()),
            shards: self.topology.shards,
            flush_bytes: 4 << 10,
            erasure_deadline: Duration::from_secs(20),
            // Some nodes cache no last values, and all write last-value files for a few rows.
            last_cache_bytes: [0, 16 << 10][index % 2],
            max_cluster_version: host.max_cluster_version,
            splits: self.topology.splits,
            moves: self.topology.moves,
            peers: Some(peers),
            ..ClusterOptions::standalone(
                &host.name,
                PathBuf::from(DATA_DIR),
                Arc::new(host::now),
                self.rng.random(),
            )
        };

        let (calls, receiver) = mpsc::channel(16);
        (host.calls, host.restart_at) = (Some(calls), None);
        self.shared.borrow_mut().hosts[index].launch = Some((options, receiver));
        self.sim.bounce(host.name.as_str());
    }

    /// Kills the process on a host. What it has written stays in the page cache.
    pub fn kill(&mut self, host: usize) {
        let disk = self.hosts[host].disk.kill();
        self.stop(host, disk);
    }

    /// Cuts the power of a host. It loses a random part of what it has not synced.
    pub fn cut_power(&mut self, host: usize) {
        let disk = self.copy_disk(host);
        self.stop(host, disk);
    }

    fn stop(&mut self, index: usize, disk: FaultInjectionFileSystem) {
        let host = &mut self.hosts[index];
        // Destructors must not clean up on the disk that the next start sees.
        std::mem::replace(&mut host.disk, disk).fail_from(1, ErrorKind::Other);
        (host.calls, host.restart_at) = (None, None);
        let process = std::mem::take(&mut self.shared.borrow_mut().hosts[index]);
        drop(process);
        // An empty process replaces it, so that connections are refused instead of timing out.
        self.sim.bounce(host.name.as_str());
    }

    /// Cuts all links between `side` and the other hosts.
    pub fn partition(&mut self, side: &[usize]) {
        for &inside in side {
            for outside in (0..self.hosts.len()).filter(|host| !side.contains(host)) {
                self.sim.partition(
                    self.hosts[inside].name.as_str(),
                    self.hosts[outside].name.as_str(),
                );
            }
        }
    }

    /// Restores all links.
    pub fn heal(&mut self) {
        for (i, a) in self.hosts.iter().enumerate() {
            for b in &self.hosts[..i] {
                self.sim.repair(a.name.as_str(), b.name.as_str());
            }
        }
    }

    /// Makes the name of `host` resolve to the host `target`.
    pub fn point_name_at(&mut self, host: usize, target: usize) {
        let name = self.hosts[host].name.clone();
        let target = self.hosts[target].name.clone();
        self.network
            .stale_names
            .lock()
            .unwrap()
            .insert(name, target);
    }

    /// Advances the simulation by one tick.
    pub fn step(&mut self) -> Result<()> {
        self.sim.step().map_err(|error| anyhow!("{error}"))?;
        crate::system_clock::set_elapsed(self.elapsed());
        self.target.lock().advance(self.elapsed());
        if let Some(panic) = PANIC.take() {
            bail!("{panic}");
        }
        if let Some(failure) = self.shared.borrow_mut().failure.take() {
            return Err(failure);
        }
        for host in 0..self.hosts.len() {
            if self.shared.borrow().hosts[host].has_exited {
                // Nothing is known about the page cache after a failed sync.
                self.cut_power(host);
                self.hosts[host].restart_at = Some(self.elapsed() + RESTART_DELAY);
            } else if self.hosts[host]
                .restart_at
                .is_some_and(|at| at <= self.elapsed())
            {
                self.start(host);
            }
        }
        Ok(())
    }

    /// Advances the simulation by `duration`.
    pub fn run_for(&mut self, duration: Duration) -> Result<()> {
        let end = self.elapsed() + duration;
        while self.elapsed() < end {
            self.step()?;
        }
        Ok(())
    }

    /// Advances the simulation until `condition` holds, and fails if that takes too long.
    pub fn wait_until(
        &mut self,
        description: &str,
        mut condition: impl FnMut(&World) -> bool,
    ) -> Result<()> {
        let deadline = self.elapsed() + PROGRESS_TIMEOUT;
        while !condition(self) {
            ensure!(
                self.elapsed() < deadline,
                "timed out waiting until {description}:\n{}",
                self.describe()
            );
            self.run_for(10 * TICK)?;
        }
        Ok(())
    }

    fn describe(&self) -> String {
        let describe_host = |(index, host): (usize, &Host)| match self.report(index) {
            None => format!(
                "{}: not started; last error: {:?}\n",
                host.name,
                host.start_error.borrow()
            ),
            Some(report) => {
                let shards = report.shards.iter().map(|s| {
                    format!(
                        "  shard {}: leader {:?}, voters {:?}, applied {:?}, stopped {:?}, {:?}\n",
                        s.shard,
                        s.leader,
                        s.replicas,
                        s.applied,
                        s.stopped,
                        s.replication.as_ref().and_then(|r| r.describe_shortfall())
                    )
                });
                format!(
                    "{}: {:?}, moving: {}\n{}",
                    host.name,
                    report.health.unready,
                    report.has_running_operations,
                    shards.collect::<String>()
                )
            }
        };
        self.hosts.iter().enumerate().map(describe_host).collect()
    }

    /// Waits until `count` more writes are acknowledged.
    pub fn wait_for_writes(&mut self, count: u64) -> Result<()> {
        let target = self.writes() + count;
        self.wait_until("writes are acknowledged", |world| world.writes() >= target)
    }

    /// Returns the status of each shard that has a leader, as that leader reports it.
    pub fn leader_reports(&self) -> BTreeMap<ShardId, ShardStatus> {
        let mut led: Vec<ShardStatus> = (0..self.hosts.len())
            .filter_map(|host| self.report(host))
            .flat_map(|report| report.shards)
            .collect();
        led.retain(|status| status.replication.is_some() && status.leader.is_some());
        led.sort_by_key(|status| status.term);
        led.into_iter()
            .map(|status| (status.shard, status))
            .collect()
    }

    /// Returns whether every running node is ready, nothing moves, and every shard is fully replicated.
    pub fn is_healthy(&self) -> bool {
        let led = self.leader_reports();
        let is_replicated = |status: &ShardStatus| {
            status.stopped.is_none()
                && led
                    .get(&status.shard)
                    .and_then(|status| status.replication.as_ref())
                    .is_some_and(|group| {
                        !group.is_under_replicated()
                            && group
                                .voters
                                .iter()
                                .all(|voter| voter.last_contact_ms < 1_000)
                    })
        };
        (0..self.hosts.len())
            .filter(|host| self.is_running(*host))
            .all(|host| {
                self.report(host).is_some_and(|report| {
                    report.is_ready
                        && !report.has_running_operations
                        && report.health.diverged.is_empty()
                        && report.shards.iter().all(is_replicated)
                })
            })
    }

    /// Waits until the cluster [is healthy](Self::is_healthy) for a second.
    pub fn wait_until_healthy(&mut self) -> Result<()> {
        let mut since = self.elapsed();
        self.wait_until("the cluster is healthy", |world| {
            if !world.is_healthy() {
                since = world.elapsed();
            }
            world.elapsed() - since >= Duration::from_secs(1)
        })
    }

    /// Runs `work` on the node of a host and returns its result.
    pub fn call<T: 'static>(
        &mut self,
        host: usize,
        work: impl AsyncFnOnce(Arc<Cluster>) -> T + 'static,
    ) -> Result<T> {
        self.wait_until("the node has started", |world| world.node(host).is_some())?;
        let result = Rc::new(RefCell::new(None));
        let slot = result.clone();
        let call: Call = Box::new(move |node| {
            Box::pin(async move { drop(slot.replace(Some(work(node).await))) })
        });
        let calls = self.hosts[host]
            .calls
            .as_ref()
            .context("the host is stopped")?;
        calls
            .try_send(call)
            .map_err(|_| anyhow!("the process accepts no calls"))?;
        self.wait_until("a call returns", |_| result.borrow().is_some())?;
        Ok(result.take().expect("the call has returned"))
    }

    /// Checks the healed cluster: it accepts writes and can flush, all replicas of a shard are equal,
    /// and together they match the ledger.
    pub fn verify(&mut self) -> Result<()> {
        self.set_writing(true);
        self.wait_until_healthy()?;
        self.wait_for_writes(10)?;
        self.set_writing(false);
        self.call(self.ingest(), async |node| {
            node.maintenance_service().flush(None).await
        })?
        .context("the final flush failed")?;
        // Writes that are being retried may still arrive.
        let deadline = self.elapsed() + PROGRESS_TIMEOUT;
        let rows = loop {
            self.run_for(Duration::from_secs(1))?;
            let expected = self.shared.borrow().ledger.acknowledged.clone();
            match self.read_all_replicas(DATABASE) {
                Ok(found) => break (expected, found),
                Err(error) if self.elapsed() > deadline => return Err(error),
                Err(_) => {}
            }
        };
        self.set_writing(true);
        self.shared.borrow().ledger.check(&rows.0, &rows.1)
    }

    /// Undoes all drops and shortened retentions, and checks that exactly the rows that were not
    /// purged come back. Returns the number of such changes.
    pub fn verify_archive(&mut self) -> Result<usize> {
        self.shared.borrow_mut().archive.should_finish = true;
        self.wait_until("the last retention is set", |world| {
            world.shared.borrow().archive.has_finished
        })?;

        // A shard that was unavailable receives the cutoffs within a minute.
        let expected = self.shared.borrow().archive.rows.clone();
        let deadline = self.elapsed() + PROGRESS_TIMEOUT;
        loop {
            let found = self.read_all_replicas(ARCHIVE);
            if found.as_ref().is_ok_and(|found| *found == expected) {
                return Ok(self.shared.borrow().archive.changes);
            }
            if self.elapsed() > deadline {
                let found = found?;
                let missing = Vec::from_iter(expected.keys().filter(|k| !found.contains_key(*k)));
                let extra = Vec::from_iter(found.keys().filter(|k| !expected.contains_key(*k)));
                bail!("after undoing, {missing:?} are missing and {extra:?} came back");
            }
            self.run_for(Duration::from_secs(2))?;
        }
    }

    /// Waits until the replication has caught up with its last write and every delayed body has
    /// arrived, and checks that the target equals the model. Pauses the clients.
    pub fn verify_replication(&mut self) -> Result<()> {
        self.finish_replicated_writes();
        self.set_writing(false);
        self.wait_until("the replication has caught up", |world| {
            let model = &world.shared.borrow().replication;
            model.finished_at.is_some() && model.caught_up_at > model.finished_at
        })
        .with_context(|| format!("with {}", self.shared.borrow().replication.status))?;
        self.wait_until("all bodies have arrived", |world| {
            !world.target.lock().has_bodies_in_flight()
        })?;

        let model = &self.shared.borrow().replication;
        let finished_at = model.finished_at.expect("the client has finished");
        model.check(&self.target.lock(), Timestamp(finished_at.0 + 1))
    }

    /// Returns the rows of all shards. Fails if two voters of a shard differ, or if a shard is
    /// split meanwhile.
    fn read_all_replicas(&mut self, database: &'static str) -> Result<Rows> {
        self.wait_until_healthy()?;
        let mut all = Rows::new();
        let ingest = self.node(self.ingest());
        let map = ingest.context("the ingest node is stopped")?.shard_map();
        let leader_reports = self.leader_reports();

        for range in &map.ranges {
            let shard = range.shard;
            let version = range.version;
            let status = leader_reports
                .get(&shard)
                .context("a shard has no leader")?;

            let mut copies = Vec::new();
            for name in &status.replicas {
                let host = self
                    .hosts
                    .iter()
                    .position(|host| host.name == *name)
                    .context("unknown voter")?;
                copies.push(self.call(host, async move |node| {
                    let view = node.router().read_stale(shard)?.0;
                    ensure!(view.range_version() == version, "shard {shard} was split");
                    host::scan(&view, &host::open_table(&node, database).await)
                })??);
            }

            ensure!(
                copies.iter().all(|rows| *rows == copies[0]),
                "the replicas of shard {shard} differ"
            );
            for (key, value) in copies.swap_remove(0) {
                ensure!(
                    all.insert(key.clone(), value).is_none(),
                    "point {key:?} is in two shards"
                );
            }
        }

        Ok(all)
    }
}

/// Runs the process that [`World::start`] has prepared, or nothing if the host is switched off.
async fn run_host(
    shared: Shared,
    index: usize,
    target: SharedTarget,
    start_error: Rc<RefCell<Option<String>>>,
) -> turmoil::Result {
    let launch = shared.borrow_mut().hosts[index].launch.take();
    if let Some((options, mut calls)) = launch {
        let serve_calls = async {
            while let Some(call) = calls.recv().await {
                let node = shared.borrow().hosts[index].node.clone();
                tokio::task::spawn_local(call(node.expect("calls wait for the node")));
            }
        };
        tokio::select! {
            exit = host::run_process(shared.clone(), index, options, target) => {
                tracing::warn!(?exit, "process exited");
                start_error.replace(exit.err().map(|error| error.to_string()));
            }
            () = serve_calls => {}
        }
        shared.borrow_mut().hosts[index].has_exited = true;
    }
    std::future::pending().await
}
