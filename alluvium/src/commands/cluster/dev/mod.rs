//! `alluvium cluster dev`: runs a local development cluster with one process per node.
//!
//! The nodes are child processes of the same executable and exit with the supervisor. A node that
//! exits is not restarted automatically, so that failover can be observed. Running `--restart ID`
//! in another terminal makes the supervisor restart it. Starting on an existing cluster directory
//! resumes that cluster with the same number of nodes.

mod dashboard;
mod process;
mod temporary;
mod topology;

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use server::config::{self, SettingSource};
use storage::fs::DirLock;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use crate::commands::ShutdownSignals;
use crate::commands::serve::PARENT_PID_ENV;
use crate::exit::ExitError;
use crate::output::table::{TextTable, terminal_width};
use dashboard::{Dashboard, ProcessState};
use process::{NodeProcess, describe_exit};
pub(in crate::commands) use temporary::TemporaryCluster;
use topology::{ClusterFile, Member, Topology};

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium cluster dev\n  \
         alluvium cluster dev --ingest 1 --query 1 --shards 6 --base-port 4000\n  \
         kill -9 PID                                     kill a node to observe failover\n  \
         alluvium cluster dev --restart storage-2        restart it from another terminal\n\n\
         Nodes read their settings from DIR/alluvium.toml, and share the machine's memory unless \
         it sets memory_bytes. The only ALLUVIUM_* environment \
         variables that they inherit are ALLUVIUM_ADMIN_TOKEN* and ALLUVIUM_LOG*.")]
pub(super) struct DevArgs {
    /// Number of ingest nodes [default: 3 for a new cluster, otherwise unchanged]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(0..=100))]
    ingest: Option<u16>,

    /// Number of storage nodes [default: 3 for a new cluster, otherwise unchanged]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=100))]
    storage: Option<u16>,

    /// Number of query nodes [default: 3 for a new cluster, otherwise unchanged]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(0..=100))]
    query: Option<u16>,

    /// Replication factor of a new cluster [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    replicas: Option<u32>,

    /// Number of shards in a new cluster [default: at least one for each storage node]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    shards: Option<u32>,

    /// Directory for the data, logs and configuration of all nodes; created if missing
    #[arg(long, value_name = "DIR", default_value = "./alluvium-cluster")]
    data_dir: PathBuf,

    /// First port to use; each node takes two consecutive ports [default: any free ports]
    #[arg(long, value_name = "PORT")]
    base_port: Option<u16>,

    /// Restart one node of the cluster that is running in --data-dir, then exit
    #[arg(long, value_name = "ID", conflicts_with_all = ["ingest", "storage", "query", "replicas", "shards", "base_port"])]
    restart: Option<String>,
}

/// Maximum time for a node to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Restart status: the node is ready.
const STATUS_READY: &str = "ready";
/// Restart status: the node is running, but cannot become ready until more nodes are started.
const STATUS_WAITING: &str = "waiting";
/// Interval between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

const CONFIG_FILE_HEADER: &str = "# Settings shared by all nodes of this cluster. Run 'alluvium \
     config default' to list all settings.\n\
     # Node names, addresses, roles and data directories are set by 'alluvium cluster dev'.\n";

/// Returns the flag that divides the machine's memory among `nodes` nodes, unless the cluster's
/// configuration file sets `memory_bytes`. The nodes report an invalid file themselves.
fn memory_flag(dir: &Path, nodes: usize) -> Option<String> {
    let loaded = config::load_file_only(Some(&dir.join("alluvium.toml"))).ok()?;
    let bytes = config::default_memory_bytes(nodes as u64);
    (*loaded.source("memory_bytes") == SettingSource::Default)
        .then(|| format!("--memory-bytes={bytes}"))
}

pub(super) async fn run(args: DevArgs) -> anyhow::Result<()> {
    if let Some(id) = &args.restart {
        return request_restart(&args.data_dir, id).await;
    }

    let topology = args.topology(ClusterFile::read_previous(&args.data_dir).as_ref());
    let Topology {
        ingest,
        storage,
        query,
        replicas,
        ..
    } = topology;
    if replicas > u32::from(storage) {
        let reason = format!(
            "not enough storage nodes ({storage}) for {replicas} replicas; use --replicas \
             {storage} or --storage {replicas}"
        );
        return Err(ExitError::Usage(reason).into());
    }

    let ports = 2 * u32::from(ingest + storage + query);
    if let Some(first) = args
        .base_port
        .filter(|first| u32::from(*first) + ports > 1 << 16)
    {
        return Err(ExitError::Usage(format!(
            "--base-port {first} is too high for {ports} consecutive ports; the maximum is {}",
            (1 << 16) - ports
        ))
        .into());
    }

    let mut supervisor = DevCluster::prepare(&args, topology).await?;
    let mut signals = ShutdownSignals::install()?;
    let existing = count_existing_nodes(&args.data_dir, "storage");
    if storage < existing {
        writeln!(
            std::io::stderr(),
            "starting only {storage} of {existing} existing storage nodes; without a quorum no \
             node becomes ready (use --storage {existing} to start all)"
        )?;
    }

    let started = Instant::now();
    let start_result = tokio::select! {
        start_result = supervisor.start_all() => start_result,
        _ = signals.next() => Err(ExitError::Interrupted.into()),
    };
    let result = match start_result {
        Ok(()) => {
            supervisor.print_startup_summary(started.elapsed())?;
            supervisor.supervise(&mut signals).await
        }
        Err(error) => Err(error),
    };

    supervisor.stop_all(&mut signals).await;
    result
}

impl DevArgs {
    /// Returns the requested topology. Counts not given as flags are taken from the `previous` run.
    fn topology(&self, previous: Option<&ClusterFile>) -> Topology {
        let count = |requested: Option<u16>, role| {
            requested
                .or_else(|| {
                    Some(
                        previous?
                            .count_with_role(role)
                            .max(count_existing_nodes(&self.data_dir, role)),
                    )
                })
                .unwrap_or(3)
        };

        let storage = count(self.storage, "storage");
        // An existing cluster keeps the replication factor it was bootstrapped with, and may have
        // fewer storage nodes than the default.
        let default_replicas = if previous.is_some() {
            u32::from(storage).min(3)
        } else {
            3
        };

        Topology {
            ingest: count(self.ingest, "ingest"),
            storage,
            query: count(self.query, "query"),
            replicas: self.replicas.unwrap_or(default_replicas),
            shards: self.shards,
        }
    }
}

/// Returns the number of nodes with `role` that have a data directory in `dir`, including nodes
/// that the last run did not start.
fn count_existing_nodes(dir: &Path, role: &str) -> u16 {
    (1..=100)
        .rev()
        .find(|number| {
            dir.join(format!("{role}-{number}"))
                .join("identity")
                .exists()
        })
        .unwrap_or(0)
}

/// Returns whether an environment variable is withheld from the nodes because it is meant for a
/// standalone node. Logging and admin token variables are inherited.
fn is_withheld_from_nodes(variable: &str) -> bool {
    variable.starts_with("ALLUVIUM_")
        && !variable.starts_with("ALLUVIUM_LOG")
        && !variable.starts_with("ALLUVIUM_ADMIN_TOKEN")
}

/// Supervisor of the node processes of a development cluster.
struct DevCluster {
    dir: PathBuf,
    topology: Topology,
    executable: OsString,
    nodes: Vec<NodeProcess>,
    control: TcpListener,
    dashboard: Dashboard,
    _lock: DirLock,
}

impl DevCluster {
    async fn prepare(args: &DevArgs, topology: Topology) -> anyhow::Result<DevCluster> {
        std::fs::create_dir_all(&args.data_dir)
            .with_context(|| format!("could not create {}", args.data_dir.display()))?;
        let dir = args.data_dir.canonicalize()?;
        if dir.join("identity").exists() {
            let reason = format!(
                "{} is the data directory of a single node; choose another directory with \
                 --data-dir",
                dir.display()
            );
            return Err(ExitError::Usage(reason).into());
        }

        let lock = DirLock::acquire(&dir).context(
            "could not lock the cluster directory (is another 'alluvium cluster dev' running?)",
        )?;
        let members = topology.create_members(
            &dir,
            args.base_port,
            ClusterFile::back_up_previous(&dir).as_ref(),
        )?;

        let settings = dir.join("alluvium.toml");
        if !settings.exists() {
            std::fs::write(&settings, CONFIG_FILE_HEADER)?;
        }
        let control = TcpListener::bind("127.0.0.1:0").await?;
        let nodes = members
            .into_iter()
            .map(|member| NodeProcess {
                member,
                child: None,
                exit_status: None,
            })
            .collect();

        Ok(DevCluster {
            dir,
            topology,
            executable: std::env::current_exe()?.into(),
            nodes,
            control,
            dashboard: Dashboard::new(),
            _lock: lock,
        })
    }

    async fn start_all(&mut self) -> anyhow::Result<()> {
        let progress = indicatif::ProgressBar::new(self.nodes.len() as u64).with_style(
            indicatif::ProgressStyle::with_template(
                "{spinner} {pos} of {len} nodes ready · {elapsed}",
            )
            .expect("the template is constant"),
        );
        progress.enable_steady_tick(Duration::from_millis(100));

        for index in 0..self.nodes.len() {
            self.spawn(index)?;
        }

        let mut ready = vec![false; self.nodes.len()];
        let deadline = Instant::now() + READY_TIMEOUT;
        while ready.contains(&false) {
            for (node, ready) in self.nodes.iter_mut().zip(&mut ready) {
                *ready = *ready || (node.has_started()? && node.is_ready().await);
            }
            progress.set_position(ready.iter().filter(|ready| **ready).count() as u64);

            if Instant::now() > deadline {
                let not_ready: Vec<&str> = self
                    .nodes
                    .iter()
                    .zip(&ready)
                    .filter(|(_, r)| !**r)
                    .map(|(n, _)| n.member.id.as_str())
                    .collect();
                return Err(ExitError::Failed(format!(
                    "nodes not ready after {READY_TIMEOUT:?}: {}; see their logs in {}",
                    not_ready.join(", "),
                    self.dir.display()
                ))
                .into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        progress.finish_and_clear();
        self.write_cluster_file()
    }

    fn spawn(&mut self, index: usize) -> anyhow::Result<()> {
        let members: Vec<Member> = self.nodes.iter().map(|n| n.member.clone()).collect();
        let node = &mut self.nodes[index];
        let member = &mut node.member;
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&member.log)
            .with_context(|| format!("could not open {}", member.log.display()))?;

        let mut command = Command::new(&self.executable);
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| is_withheld_from_nodes(&name.to_string_lossy()))
        {
            command.env_remove(name);
        }
        command
            .args(member.serve_arguments(&self.dir, &self.topology, &members))
            .args(memory_flag(&self.dir, members.len()))
            .env(PARENT_PID_ENV, std::process::id().to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            // Use a separate process group so that Ctrl-C reaches only the supervisor, which then
            // stops the nodes in order.
            .process_group(0)
            .kill_on_drop(true);

        let child = command
            .spawn()
            .with_context(|| format!("could not start {}", member.id))?;
        member.pid = child.id().unwrap_or_default();
        node.child = Some(child);
        node.exit_status = None;
        Ok(())
    }

    fn write_cluster_file(&self) -> anyhow::Result<()> {
        let nodes = self.nodes.iter().map(|n| n.member.clone()).collect();
        ClusterFile {
            nodes,
            control: self.control.local_addr()?.to_string(),
        }
        .write(&self.dir)
    }

    /// Prints the node table and example commands.
    fn print_startup_summary(&self, elapsed: Duration) -> anyhow::Result<()> {
        let current_dir = std::env::current_dir().unwrap_or_default();
        let shorten_path = |path: &Path| {
            path.strip_prefix(&current_dir)
                .unwrap_or(path)
                .display()
                .to_string()
        };
        let width = terminal_width();
        node_table(
            self.nodes.iter().map(|node| &node.member),
            shorten_path,
            width,
        )
        .render_grid(&mut std::io::stdout(), width)?;

        let first = |role: &str| {
            self.nodes
                .iter()
                .find(|n| n.member.role == role)
                .or(self.nodes.first())
                .map(|n| n.member.http.clone())
        };
        let urls = |role: &str| {
            let role_urls: Vec<String> = self
                .nodes
                .iter()
                .filter(|n| n.member.role == role)
                .map(|n| format!("http://{}", n.member.http))
                .collect();
            role_urls.join(",")
        };

        let ingest_addr = first("ingest").unwrap_or_default();
        let query_addr = first("query").unwrap_or_default();
        let mut err = std::io::stderr();
        writeln!(
            err,
            "ready in {:.1} s · {} nodes in {} (data in ID/, logs in ID.log)\n  \
             write    alluvium simulate --url {} --points 100000\n  \
             query    alluvium sql --url http://{query_addr}\n  \
             status   alluvium cluster status --url http://{ingest_addr}\n  \
             kill     kill -9 PID\n  \
             restart  alluvium cluster dev --data-dir {} --restart ID\n\
             Press Ctrl-C to stop all nodes. Their data is preserved.",
            elapsed.as_secs_f64(),
            self.nodes.len(),
            shorten_path(&self.dir),
            Some(urls("ingest"))
                .filter(|u| !u.is_empty())
                .unwrap_or(format!("http://{ingest_addr}")),
            shorten_path(&self.dir),
        )?;
        Ok(())
    }

    /// Monitors the nodes and handles restart requests until a shutdown signal arrives.
    async fn supervise(&mut self, signals: &mut ShutdownSignals) -> anyhow::Result<()> {
        let mut ticks = tokio::time::interval(self.dashboard.refresh_interval());
        let mut pending_restarts: Vec<PendingRestart> = Vec::new();
        loop {
            tokio::select! {
                _ = signals.next() => {
                    for pending in pending_restarts {
                        send_restart_result(pending.connection, Err(anyhow::anyhow!("'alluvium cluster dev' is shutting down"))).await;
                    }
                    return Ok(());
                }
                request = self.control.accept() => {
                    let Ok((stream, _)) = request else { continue };
                    if let Some(request) = self.handle_restart_request(stream).await {
                        // Earlier requests for the same node now wait for the new process too.
                        pending_restarts.iter_mut().filter(|previous| previous.index == request.index).for_each(|previous| previous.deadline = request.deadline);
                        pending_restarts.push(request);
                    }
                }
                () = tokio::time::sleep(POLL_INTERVAL), if !pending_restarts.is_empty() => {
                    for pending in std::mem::take(&mut pending_restarts) {
                        pending_restarts.extend(self.respond_if_ready(pending).await);
                    }
                }
                _ = ticks.tick() => {
                    self.report_exited_nodes()?;
                    let nodes: Vec<(Member, ProcessState)> = self.nodes.iter().map(|n| (n.member.clone(), n.state())).collect();
                    self.dashboard.refresh(&nodes).await;
                }
            }
        }
    }

    fn report_exited_nodes(&mut self) -> anyhow::Result<()> {
        for node in &mut self.nodes {
            if node.poll_exited()? {
                let id = &node.member.id;
                let exit_description = node.exit_status.map(describe_exit).unwrap_or_default();
                let dir = self.dir.display();
                self.dashboard.queue_message(&format!(
                    "{id} {exit_description}; restart it with: alluvium cluster dev --data-dir \
                     {dir} --restart {id}"
                ));
            }
        }
        Ok(())
    }

    /// Reads a restart request (one line with the node ID) and restarts the node.
    ///
    /// The one-line response is sent once the node is ready, or once it is running but cannot
    /// become ready until other nodes are restarted.
    async fn handle_restart_request(&mut self, stream: TcpStream) -> Option<PendingRestart> {
        let mut connection = BufReader::new(stream);
        let mut id = String::new();
        let read =
            tokio::time::timeout(Duration::from_secs(2), connection.read_line(&mut id)).await;
        if !matches!(read, Ok(Ok(_))) {
            return None;
        }
        match self.restart(id.trim()).await {
            Ok(index) => Some(PendingRestart {
                index,
                deadline: Instant::now() + READY_TIMEOUT,
                connection,
            }),
            Err(error) => {
                send_restart_result(connection, Err(error)).await;
                None
            }
        }
    }

    /// Sends the result of a restart to the client. Returns the request if it is still pending.
    async fn respond_if_ready(&mut self, pending: PendingRestart) -> Option<PendingRestart> {
        let is_quorum_missing = self.is_quorum_missing();
        let is_any_down = self.nodes.iter().any(|node| node.child.is_none());
        let node = &mut self.nodes[pending.index];
        let outcome = match node.has_started() {
            // While another node is down, some shard of this one may be unable to catch up.
            Ok(true) if is_any_down || node.is_ready().await => Ok(RestartResponse {
                status: STATUS_READY,
                pid: node.member.pid,
            }),
            // Respond early, or a client that restarts nodes one by one would block on nodes that
            // it has not restarted yet.
            Ok(false) if is_quorum_missing && node.is_listening().await => Ok(RestartResponse {
                status: STATUS_WAITING,
                pid: node.member.pid,
            }),
            Ok(_) if Instant::now() < pending.deadline => return Some(pending),
            Ok(_) => {
                let id = &node.member.id;
                let log = node.member.log.display();
                Err(anyhow::anyhow!(
                    "{id} is running but not ready after {READY_TIMEOUT:?}; other nodes may have \
                     to be started first; see {log}"
                ))
            }
            Err(error) => Err(error),
        };

        send_restart_result(pending.connection, outcome).await;
        None
    }

    /// Returns whether too few storage nodes are running to form a quorum. No node can become ready
    /// without one.
    fn is_quorum_missing(&self) -> bool {
        let storage = || {
            self.nodes
                .iter()
                .filter(|node| node.member.role == "storage")
        };
        2 * storage().filter(|node| node.child.is_some()).count() <= storage().count()
    }

    /// Restarts a node and returns its index in `self.nodes`.
    async fn restart(&mut self, id: &str) -> anyhow::Result<usize> {
        let Some(index) = self.nodes.iter().position(|n| n.member.id == id) else {
            let ids: Vec<&str> = self.nodes.iter().map(|n| n.member.id.as_str()).collect();
            anyhow::bail!("unknown node '{id}'; expected one of: {}", ids.join(", "));
        };
        self.nodes[index].stop().await;
        self.spawn(index)?;
        self.write_cluster_file()?;
        Ok(index)
    }

    /// Stops all nodes gracefully, and kills them after a timeout or a second signal. Storage nodes
    /// are stopped last so that the other nodes can finish their in-flight requests.
    async fn stop_all(&mut self, signals: &mut ShutdownSignals) {
        let running = self.nodes.iter().filter(|n| n.child.is_some()).count();
        self.dashboard.queue_message(&format!(
            "stopping {running} nodes; data is preserved in {}",
            self.dir.display()
        ));
        self.dashboard.refresh(&[]).await;
        let mut second_signal = std::pin::pin!(signals.wait_for_second_signal());
        for role in ["ingest", "query", "storage"] {
            let nodes_with_role = self.nodes.iter_mut().filter(|n| n.member.role == role);
            let stopping = futures::future::join_all(nodes_with_role.map(NodeProcess::stop));
            tokio::select! {
                _ = stopping => {}
                () = &mut second_signal => return,
            }
        }
        self.dashboard.finish().await;
    }
}

/// Fields of a node entry in `cluster.json`. The last two are paths.
const COLUMNS: [&str; 7] = ["id", "role", "pid", "http", "rpc", "data_dir", "log"];

/// Builds the node table with the fields of `cluster.json`. If it is wider than the terminal, the
/// path columns are dropped, since they follow from the node IDs.
fn node_table<'a>(
    members: impl Iterator<Item = &'a Member>,
    shorten_path: impl Fn(&Path) -> String,
    width: Option<usize>,
) -> TextTable {
    let row = |m: &Member| {
        vec![
            m.id.clone(),
            m.role.clone(),
            m.pid.to_string(),
            m.http.clone(),
            m.rpc.clone(),
            shorten_path(&m.data_dir),
            shorten_path(&m.log),
        ]
    };
    let mut rows: Vec<Vec<String>> = members.map(row).collect();
    let full_table = TextTable::from_strings(&COLUMNS, rows.clone());
    if width.is_none_or(|width| full_table.width() <= width) {
        return full_table;
    }
    let column_count = COLUMNS.len() - 2;
    rows.iter_mut().for_each(|row| row.truncate(column_count));
    TextTable::from_strings(&COLUMNS[..column_count], rows)
}

/// Restart request whose client is waiting for the node to become ready.
struct PendingRestart {
    index: usize,
    deadline: Instant,
    connection: BufReader<TcpStream>,
}

/// The response to a successful restart request.
struct RestartResponse {
    /// [`STATUS_READY`] or [`STATUS_WAITING`].
    status: &'static str,
    pid: u32,
}

async fn send_restart_result(
    mut connection: BufReader<TcpStream>,
    restarted: anyhow::Result<RestartResponse>,
) {
    let response = match restarted {
        Ok(RestartResponse { status, pid }) => format!("{status} {pid}\n"),
        Err(error) => format!("failed {}\n", crate::commands::format_error_chain(&error)),
    };
    // The client may have disconnected.
    let _ = connection.write_all(response.as_bytes()).await;
}

/// Sends a restart request to the `cluster dev` supervisor that is running in `dir`.
async fn request_restart(dir: &Path, id: &str) -> anyhow::Result<()> {
    let not_running = || {
        ExitError::Unreachable(format!(
            "'alluvium cluster dev' is not running in {}; start it first",
            dir.display()
        ))
    };

    let file = ClusterFile::read(dir).ok_or_else(not_running)?;
    let stream = TcpStream::connect(&file.control)
        .await
        .map_err(|_| not_running())?;
    let mut stream = BufReader::new(stream);
    stream.write_all(format!("{id}\n").as_bytes()).await?;

    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    match response.trim().split_once(' ') {
        Some((STATUS_READY, pid)) => Ok(writeln!(std::io::stderr(), "{id} is ready (pid {pid})")?),
        Some((STATUS_WAITING, pid)) => Ok(writeln!(
            std::io::stderr(),
            "{id} is running (pid {pid}) and will become ready once more storage nodes are \
             restarted"
        )?),
        Some((_, reason)) => Err(ExitError::Failed(reason.to_owned()).into()),
        None => Err(not_running().into()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: DevArgs,
    }

    #[test]
    fn node_table_matches_cluster_file_and_keeps_addresses_when_narrow() {
        let topology = Topology {
            ingest: 1,
            storage: 2,
            query: 0,
            replicas: 1,
            shards: None,
        };
        let members = topology
            .create_members(Path::new("/home/user/alluvium-cluster"), None, None)
            .unwrap();

        let render = |width| {
            let mut out = Vec::new();
            node_table(members.iter(), |path| path.display().to_string(), width)
                .render(&mut out, width)
                .unwrap();
            String::from_utf8(out).unwrap()
        };

        let full_table = render(None);
        for member in &members {
            let serde_json::Value::Object(line) = serde_json::to_value(member).unwrap() else {
                unreachable!("a member serializes to a JSON object")
            };
            assert_eq!(line.len(), COLUMNS.len());
            for (name, value) in line {
                let value = value
                    .as_str()
                    .map_or_else(|| value.to_string(), str::to_owned);
                assert!(
                    full_table.contains(&format!(" {name} "))
                        && full_table.contains(&format!(" {value} ")),
                    "{name} {value}: {full_table}"
                );
            }
        }

        let narrow = render(Some(80));
        assert!(
            narrow
                .lines()
                .all(|line| console::measure_text_width(line) <= 80),
            "{narrow}"
        );
        assert!(
            members
                .iter()
                .all(|m| narrow.contains(&m.http) && narrow.contains(&m.rpc)),
            "{narrow}"
        );
    }

    #[test]
    fn existing_cluster_keeps_its_topology_unless_flags_override_it() {
        let counts = |flags: &[&str], previous| {
            let Topology {
                ingest,
                storage,
                query,
                replicas,
                ..
            } = TestCli::parse_from([&["dev"][..], flags].concat())
                .args
                .topology(previous);
            (ingest, storage, query, replicas)
        };
        let dir = Path::new("/d");
        let topology = Topology {
            ingest: 1,
            storage: 2,
            query: 0,
            replicas: 1,
            shards: None,
        };
        let previous = ClusterFile {
            nodes: topology.create_members(dir, None, None).unwrap(),
            control: String::new(),
        };
        assert_eq!(counts(&[], None), (3, 3, 3, 3));
        assert_eq!(counts(&[], Some(&previous)), (1, 2, 0, 2));
        assert_eq!(
            counts(&["--query", "2", "--replicas", "1"], Some(&previous)),
            (1, 2, 2, 1)
        );
        assert_eq!(counts(&["--storage", "1"], None), (3, 1, 3, 3));
    }
}
