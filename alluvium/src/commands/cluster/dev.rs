//! `alluvium cluster dev`: a cluster of processes on this machine, one for each node.
//!
//! The nodes are this program's own executable and end with it. One that ends otherwise stays dead, so that one can watch
//! what the others do; `--restart ID` in another terminal asks the running `cluster dev` to start it again. Starting it on
//! the directory of an earlier cluster goes on with that cluster, and with as many nodes as it had.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use storage::disk::DirLock;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use super::live::{Live, State};
use super::members::{ClusterFile, Member, Shape};
use super::running::{Running, how};
use crate::commands::ToldToEnd;
use crate::commands::serve::PARENT;
use crate::exit::Exit;
use crate::print::{Sheet, terminal_width};

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  alluvium cluster dev\n  alluvium cluster dev --ingest 1 --query 1 --shards 6 --base-port 4000\n  \
    kill -9 PID                                     and watch the others take over\n  \
    alluvium cluster dev --restart storage-2        in another terminal\n\n\
    The nodes take their settings from DIR/alluvium.toml, and of the variables only ALLUVIUM_ADMIN_TOKEN* and ALLUVIUM_LOG*.")]
pub(super) struct DevArgs {
    /// Ingest nodes [default: those that the folder has, 3 in a new one]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(0..=100))]
    ingest: Option<u16>,

    /// Storage nodes [default: those that the folder has, 3 in a new one]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=100))]
    storage: Option<u16>,

    /// Query nodes [default: those that the folder has, 3 in a new one]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(0..=100))]
    query: Option<u16>,

    /// Replicas of each shard of a new cluster [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    replicas: Option<u32>,

    /// Shards of a new cluster [default: number of cores]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    shards: Option<u32>,

    /// Folder that holds everything; made if it is missing
    #[arg(long, value_name = "DIR", default_value = "./alluvium-cluster")]
    data_dir: PathBuf,

    /// First of the ports, two for each node [default: free ones]
    #[arg(long, value_name = "PORT")]
    base_port: Option<u16>,

    /// Start a node again in the cluster that runs on this folder, and end
    #[arg(long, value_name = "ID", conflicts_with_all = ["ingest", "storage", "query", "replicas", "shards", "base_port"])]
    restart: Option<String>,
}

/// How long nodes may take to be ready.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// What is said of a node that was started again: it is ready,
const READY: &str = "ready";
/// or cannot be before others are started too.
const WAITS: &str = "waits";
/// Nodes are looked at so often.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

const SETTINGS: &str = "# Settings of all nodes of this cluster; 'alluvium config default' prints all that there are.\n\
                        # Names, addresses, roles and data directories are given by 'alluvium cluster dev'.\n";

pub(super) async fn run(args: DevArgs) -> anyhow::Result<()> {
    if let Some(id) = &args.restart {
        return ask_for_restart(&args.data_dir, id).await;
    }
    let shape = args.shape(ClusterFile::left(&args.data_dir).as_ref());
    let Shape { ingest, storage, query, replicas, .. } = shape;
    if replicas > u32::from(storage) {
        let why = format!("{storage} storage nodes cannot keep {replicas} replicas: --replicas {storage} or --storage {replicas}");
        return Err(Exit::Usage(why).into());
    }
    let ports = 2 * u32::from(ingest + storage + query);
    if let Some(first) = args.base_port.filter(|first| u32::from(*first) + ports > 1 << 16) {
        return Err(Exit::Usage(format!("--base-port {first} leaves no room for {ports} ports: {} does", (1 << 16) - ports)).into());
    }
    let mut dev = Dev::prepare(&args, shape).await?;
    let mut signals = ToldToEnd::listen()?;
    let there = nodes_in(&args.data_dir, "storage");
    if storage < there {
        writeln!(
            std::io::stderr(),
            "{storage} of the folder's {there} storage nodes start; without a majority none gets ready: --storage {there}"
        )?;
    }
    let started = Instant::now();
    let begun = tokio::select! {
        begun = dev.start_all() => begun,
        _ = signals.next() => Err(Exit::Interrupted.into()),
    };
    let followed = match begun {
        Ok(()) => {
            dev.announce(started.elapsed())?;
            dev.follow(&mut signals).await
        }
        Err(error) => Err(error),
    };
    dev.end_all(&mut signals).await;
    followed
}

impl DevArgs {
    /// What the flags ask for; what they leave open is as it was `before`.
    fn shape(&self, before: Option<&ClusterFile>) -> Shape {
        let count = |asked: Option<u16>, role| asked.or_else(|| Some(before?.count(role).max(nodes_in(&self.data_dir, role)))).unwrap_or(3);
        let storage = count(self.storage, "storage");
        // A cluster that is there keeps the number that it was founded with, and may have fewer nodes than a new one.
        let usual = if before.is_some() { u32::from(storage).min(3) } else { 3 };
        Shape {
            ingest: count(self.ingest, "ingest"),
            storage,
            query: count(self.query, "query"),
            replicas: self.replicas.unwrap_or(usual),
            shards: self.shards,
        }
    }
}

/// How many nodes of a role have lived in the folder, also where the last start left some out.
fn nodes_in(dir: &Path, role: &str) -> u16 {
    (1..=100).rev().find(|number| dir.join(format!("{role}-{number}")).join("identity").exists()).unwrap_or(0)
}

/// Whether a variable would give the nodes a setting that is meant for a single one. They follow what is said of logs and of the admin.
fn is_kept_from_nodes(variable: &str) -> bool {
    variable.starts_with("ALLUVIUM_") && !variable.starts_with("ALLUVIUM_LOG") && !variable.starts_with("ALLUVIUM_ADMIN_TOKEN")
}

/// The cluster.
struct Dev {
    dir: PathBuf,
    shape: Shape,
    program: OsString,
    nodes: Vec<Running>,
    control: TcpListener,
    live: Live,
    _lock: DirLock,
}

impl Dev {
    async fn prepare(args: &DevArgs, shape: Shape) -> anyhow::Result<Dev> {
        std::fs::create_dir_all(&args.data_dir).with_context(|| format!("could not make {}", args.data_dir.display()))?;
        let dir = args.data_dir.canonicalize()?;
        if dir.join("identity").exists() {
            let why = format!("{} is the data directory of one node: name another one with --data-dir", dir.display());
            return Err(Exit::Usage(why).into());
        }
        let lock = DirLock::take(&dir).context("is another 'alluvium cluster dev' running there?")?;
        let members = shape.members(&dir, args.base_port, ClusterFile::put_aside(&dir).as_ref())?;
        let settings = dir.join("alluvium.toml");
        if !settings.exists() {
            std::fs::write(&settings, SETTINGS)?;
        }
        let control = TcpListener::bind("127.0.0.1:0").await?;
        let nodes = members.into_iter().map(|member| Running { member, child: None, ended: None }).collect();
        Ok(Dev { dir, shape, program: std::env::current_exe()?.into(), nodes, control, live: Live::new(), _lock: lock })
    }

    async fn start_all(&mut self) -> anyhow::Result<()> {
        let waiting = indicatif::ProgressBar::new(self.nodes.len() as u64).with_style(
            indicatif::ProgressStyle::with_template("{spinner} {pos} of {len} nodes are ready · {elapsed}")
                .expect("the template is constant"),
        );
        waiting.enable_steady_tick(Duration::from_millis(100));
        for at in 0..self.nodes.len() {
            self.spawn(at)?;
        }
        let mut ready = vec![false; self.nodes.len()];
        let until = Instant::now() + READY_WITHIN;
        while ready.contains(&false) {
            for (node, ready) in self.nodes.iter_mut().zip(&mut ready) {
                *ready = *ready || node.is_ready()?;
            }
            waiting.set_position(ready.iter().filter(|ready| **ready).count() as u64);
            if Instant::now() > until {
                let late: Vec<&str> = self.nodes.iter().zip(&ready).filter(|(_, r)| !**r).map(|(n, _)| n.member.id.as_str()).collect();
                return Err(Exit::Failed(format!(
                    "not ready within {READY_WITHIN:?}: {}; their logs are in {}",
                    late.join(", "),
                    self.dir.display()
                ))
                .into());
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        waiting.finish_and_clear();
        self.write_file()
    }

    fn spawn(&mut self, at: usize) -> anyhow::Result<()> {
        let members: Vec<Member> = self.nodes.iter().map(|n| n.member.clone()).collect();
        let node = &mut self.nodes[at];
        let member = &mut node.member;
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&member.log)
            .with_context(|| format!("could not open {}", member.log.display()))?;
        let mut command = Command::new(&self.program);
        for (name, _) in std::env::vars_os().filter(|(name, _)| is_kept_from_nodes(&name.to_string_lossy())) {
            command.env_remove(name);
        }
        command
            .args(member.arguments(&self.dir, &self.shape, &members))
            .env(PARENT, std::process::id().to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            // Ctrl-C is for this process, which then tells the nodes to end.
            .process_group(0)
            .kill_on_drop(true);
        let child = command.spawn().with_context(|| format!("could not start {}", member.id))?;
        member.pid = child.id().unwrap_or_default();
        node.child = Some(child);
        node.ended = None;
        Ok(())
    }

    fn write_file(&self) -> anyhow::Result<()> {
        let nodes = self.nodes.iter().map(|n| n.member.clone()).collect();
        ClusterFile { nodes, control: self.control.local_addr()?.to_string() }.write(&self.dir)
    }

    /// Says where everything is.
    fn announce(&self, took: Duration) -> anyhow::Result<()> {
        let here = std::env::current_dir().unwrap_or_default();
        let short = |path: &Path| path.strip_prefix(&here).unwrap_or(path).display().to_string();
        let width = terminal_width();
        table(self.nodes.iter().map(|node| &node.member), short, width).draw_table(&mut std::io::stdout(), width)?;
        let first = |role: &str| self.nodes.iter().find(|n| n.member.role == role).or(self.nodes.first()).map(|n| n.member.http.clone());
        let urls = |role: &str| {
            let of: Vec<String> =
                self.nodes.iter().filter(|n| n.member.role == role).map(|n| format!("http://{}", n.member.http)).collect();
            of.join(",")
        };
        let (write, ask) = (first("ingest").unwrap_or_default(), first("query").unwrap_or_default());
        let mut err = std::io::stderr();
        writeln!(
            err,
            "ready in {:.1} s · {} nodes in {}: data in ID/, logs in ID.log\n  write  alluvium simulate --url {} --points 100000\n  ask    alluvium sql --url http://{ask}\n  \
             look   alluvium cluster status --url http://{write}\n  kill   kill -9 PID, and start it again with: alluvium cluster dev --data-dir {} --restart ID\n\
             Ctrl-C ends them all; their data stays.",
            took.as_secs_f64(),
            self.nodes.len(),
            short(&self.dir),
            Some(urls("ingest")).filter(|u| !u.is_empty()).unwrap_or(format!("http://{write}")),
            short(&self.dir),
        )?;
        Ok(())
    }

    /// Watches the nodes and takes orders until a signal comes.
    async fn follow(&mut self, signals: &mut ToldToEnd) -> anyhow::Result<()> {
        let mut ticks = tokio::time::interval(self.live.period());
        let mut restarting: Vec<Restarting> = Vec::new();
        loop {
            tokio::select! {
                _ = signals.next() => {
                    for waiting in restarting {
                        answer(waiting.asker, Err(anyhow::anyhow!("this 'alluvium cluster dev' was told to end"))).await;
                    }
                    return Ok(());
                }
                order = self.control.accept() => {
                    let Ok((stream, _)) = order else { continue };
                    if let Some(order) = self.take_order(stream).await {
                        // Whoever asked for the same node before waits for its new process too.
                        restarting.iter_mut().filter(|before| before.at == order.at).for_each(|before| before.until = order.until);
                        restarting.push(order);
                    }
                }
                () = tokio::time::sleep(LOOK_AGAIN), if !restarting.is_empty() => {
                    for waiting in std::mem::take(&mut restarting) {
                        restarting.extend(self.answer_if_ready(waiting).await);
                    }
                }
                _ = ticks.tick() => {
                    self.note_ended()?;
                    let nodes: Vec<(Member, State)> = self.nodes.iter().map(|n| (n.member.clone(), n.state())).collect();
                    self.live.show(&nodes).await;
                }
            }
        }
    }

    fn note_ended(&mut self) -> anyhow::Result<()> {
        for node in &mut self.nodes {
            if node.has_ended()? {
                let (id, how, dir) = (&node.member.id, node.ended.map(how).unwrap_or_default(), self.dir.display());
                self.live.say(&format!("{id} {how}; start it again with: alluvium cluster dev --data-dir {dir} --restart {id}"));
            }
        }
        Ok(())
    }

    /// One order in one line: the name of a node to start again. The answer is one line too, once the node is ready, or runs and cannot be
    /// ready before others are started again.
    async fn take_order(&mut self, stream: TcpStream) -> Option<Restarting> {
        let mut asker = BufReader::new(stream);
        let mut id = String::new();
        let read = tokio::time::timeout(Duration::from_secs(2), asker.read_line(&mut id)).await;
        if !matches!(read, Ok(Ok(_))) {
            return None;
        }
        match self.restart(id.trim()).await {
            Ok(at) => Some(Restarting { at, until: Instant::now() + READY_WITHIN, asker }),
            Err(error) => {
                answer(asker, Err(error)).await;
                None
            }
        }
    }

    /// Tells whoever asked for a node to be started again what has become of it; gives the order back while that is open.
    async fn answer_if_ready(&mut self, waiting: Restarting) -> Option<Restarting> {
        let lacks_others = self.lacks_majority();
        let node = &mut self.nodes[waiting.at];
        let ended = match node.is_ready() {
            Ok(true) => Ok((READY, node.member.pid)),
            // Whoever starts one after the other would wait for those that are still to come.
            Ok(false) if lacks_others && node.listens().await => Ok((WAITS, node.member.pid)),
            Ok(false) if Instant::now() < waiting.until => return Some(waiting),
            Ok(false) => {
                let (id, log) = (&node.member.id, node.member.log.display());
                Err(anyhow::anyhow!(
                    "{id} runs and is not ready within {READY_WITHIN:?}: others may have to be started first; its log is {log}"
                ))
            }
            Err(error) => Err(error),
        };
        answer(waiting.asker, ended).await;
        None
    }

    /// Whether so few of the storage nodes run that nothing can be decided, without which no node becomes ready.
    fn lacks_majority(&self) -> bool {
        let storage = || self.nodes.iter().filter(|node| node.member.role == "storage");
        2 * storage().filter(|node| node.child.is_some()).count() <= storage().count()
    }

    /// Starts a node again; gives its place.
    async fn restart(&mut self, id: &str) -> anyhow::Result<usize> {
        let Some(at) = self.nodes.iter().position(|n| n.member.id == id) else {
            let ids: Vec<&str> = self.nodes.iter().map(|n| n.member.id.as_str()).collect();
            anyhow::bail!("there is no node '{id}': {}", ids.join(", "));
        };
        self.nodes[at].end().await;
        self.spawn(at)?;
        self.write_file()?;
        Ok(at)
    }

    /// Tells all nodes to end, and kills those that take too long or when a second signal comes. Those that keep data are
    /// told last: until then the others can finish what they have begun.
    async fn end_all(&mut self, signals: &mut ToldToEnd) {
        let running = self.nodes.iter().filter(|n| n.child.is_some()).count();
        self.live.say(&format!("stopping {running} nodes; their data stays in {}", self.dir.display()));
        self.live.show(&[]).await;
        let mut another = std::pin::pin!(signals.another());
        for role in ["ingest", "query", "storage"] {
            let of_role = self.nodes.iter_mut().filter(|n| n.member.role == role);
            let ending = futures::future::join_all(of_role.map(Running::end));
            tokio::select! {
                _ = ending => {}
                () = &mut another => return,
            }
        }
        self.live.end().await;
    }
}

/// What a node's line of `cluster.json` has; the last two are paths.
const COLUMNS: [&str; 7] = ["id", "role", "pid", "http", "rpc", "data_dir", "log"];

/// The nodes as `cluster.json` has them. Where that is wider than the terminal, the paths give way and not the addresses: they lie side by
/// side and are named after their nodes.
fn table<'a>(members: impl Iterator<Item = &'a Member>, short: impl Fn(&Path) -> String, width: Option<usize>) -> Sheet {
    let row = |m: &Member| {
        vec![m.id.clone(), m.role.clone(), m.pid.to_string(), m.http.clone(), m.rpc.clone(), short(&m.data_dir), short(&m.log)]
    };
    let mut rows: Vec<Vec<String>> = members.map(row).collect();
    let whole = Sheet::of_words(&COLUMNS, rows.clone());
    if width.is_none_or(|width| whole.width() <= width) {
        return whole;
    }
    let kept = COLUMNS.len() - 2;
    rows.iter_mut().for_each(|row| row.truncate(kept));
    Sheet::of_words(&COLUMNS[..kept], rows)
}

/// A node that was started again, and who waits for it.
struct Restarting {
    at: usize,
    until: Instant,
    asker: BufReader<TcpStream>,
}

async fn answer(mut asker: BufReader<TcpStream>, restarted: anyhow::Result<(&str, u32)>) {
    let answer = match restarted {
        Ok((state, pid)) => format!("{state} {pid}\n"),
        Err(error) => format!("failed {}\n", crate::commands::told(&error)),
    };
    // Whoever asked may have left.
    let _ = asker.write_all(answer.as_bytes()).await;
}

/// Asks the `cluster dev` that runs on a folder to start one of its nodes again.
async fn ask_for_restart(dir: &Path, id: &str) -> anyhow::Result<()> {
    let nobody = || Exit::Unreachable(format!("no 'alluvium cluster dev' is running on {}: start it first", dir.display()));
    let file = ClusterFile::read(dir).ok_or_else(nobody)?;
    let stream = TcpStream::connect(&file.control).await.map_err(|_| nobody())?;
    let mut stream = BufReader::new(stream);
    stream.write_all(format!("{id}\n").as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    match answer.trim().split_once(' ') {
        Some((READY, pid)) => Ok(writeln!(std::io::stderr(), "{id} is ready, process {pid}")?),
        Some((WAITS, pid)) => {
            Ok(writeln!(std::io::stderr(), "{id} runs, process {pid}, and is ready once more storage nodes are started again")?)
        }
        Some((_, why)) => Err(Exit::Failed(why.to_owned()).into()),
        None => Err(nobody().into()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: DevArgs,
    }

    #[test]
    fn the_table_says_what_the_file_says_and_keeps_the_addresses_on_a_narrow_terminal() {
        let shape = Shape { ingest: 1, storage: 2, query: 0, replicas: 1, shards: None };
        let members = shape.members(Path::new("/home/somebody/alluvium-cluster"), None, None).unwrap();
        let drawn = |width| {
            let mut out = Vec::new();
            table(members.iter(), |path| path.display().to_string(), width).draw(&mut out, width).unwrap();
            String::from_utf8(out).unwrap()
        };
        let whole = drawn(None);
        for member in &members {
            let serde_json::Value::Object(line) = serde_json::to_value(member).unwrap() else { unreachable!("it has names") };
            assert_eq!(line.len(), COLUMNS.len());
            for (name, value) in line {
                let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                assert!(whole.contains(&format!(" {name} ")) && whole.contains(&format!(" {value} ")), "{name} {value}: {whole}");
            }
        }
        let narrow = drawn(Some(80));
        assert!(narrow.lines().all(|line| console::measure_text_width(line) <= 80), "{narrow}");
        assert!(members.iter().all(|m| narrow.contains(&m.http) && narrow.contains(&m.rpc)), "{narrow}");
    }

    #[test]
    fn a_cluster_that_is_there_has_the_nodes_that_it_had_unless_flags_say_otherwise() {
        let counts = |flags: &[&str], before| {
            let Shape { ingest, storage, query, replicas, .. } = Line::parse_from([&["dev"][..], flags].concat()).args.shape(before);
            (ingest, storage, query, replicas)
        };
        let dir = Path::new("/d");
        let shape = Shape { ingest: 1, storage: 2, query: 0, replicas: 1, shards: None };
        let before = ClusterFile { nodes: shape.members(dir, None, None).unwrap(), control: String::new() };
        assert_eq!(counts(&[], None), (3, 3, 3, 3));
        assert_eq!(counts(&[], Some(&before)), (1, 2, 0, 2));
        assert_eq!(counts(&["--query", "2", "--replicas", "1"], Some(&before)), (1, 2, 2, 1));
        assert_eq!(counts(&["--storage", "1"], None), (3, 1, 3, 3));
    }
}
