//! `alluvium demo`: a temporary node or cluster with a simulated fleet, to explore in the console.
//!
//! `live` keeps the fleet writing until Ctrl-C. `tour` is the variant that ends by itself. Both use
//! only the public HTTP API, like any other client. `tokens` gives the customers their logins.

mod live;
mod tokens;
mod tour;

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use server::config;
use server::node::Node;

use self::live::LiveFleet;
use super::cluster::TemporaryCluster;
use super::connection::{ConnectionArgs, ServerArgs, parse_token};
use super::{ShutdownSignals, now_ns};
use crate::exit::ExitError;

/// Name of the database on a temporary node or cluster.
const DATABASE: &str = "demo";

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium demo\n  \
         alluvium demo --cluster\n  \
         alluvium demo --customers\n  \
         alluvium demo --once\n  \
         alluvium demo --url http://127.0.0.1:2558")]
pub(crate) struct DemoArgs {
    /// Run 3 ingest, 3 storage and 3 query nodes instead of one node
    #[arg(long, conflicts_with = "url")]
    cluster: bool,

    /// Require a token, and print one for the operator and for each of two customers
    #[arg(long, conflicts_with_all = ["cluster", "once", "url"])]
    customers: bool,

    /// Write a fixed set of points, run three queries, verify every point and exit
    #[arg(long)]
    once: bool,

    /// Like --once, but in a new database on an existing server
    #[arg(long, value_name = "URL")]
    url: Option<String>,

    /// Access token, if the server at --url requires one
    #[arg(long, env = "ALLUVIUM_TOKEN", value_name = "TOKEN", hide_env_values = true, value_parser = parse_token)]
    token: Option<String>,

    /// CA certificates for verifying an HTTPS server, in PEM format [default: system trust store]
    #[arg(long, env = "ALLUVIUM_CA_FILE", value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

impl DemoArgs {
    fn server(&self, url: &str, db: &str) -> ServerArgs {
        ServerArgs {
            connection: ConnectionArgs {
                url: url.to_owned(),
                token: self.token.clone(),
                ca_file: self.ca_file.clone(),
            },
            db: db.to_owned(),
        }
    }
}

pub(crate) async fn run(args: DemoArgs) -> anyhow::Result<()> {
    // Install the handlers first, so that a signal cannot leave the temporary directory behind.
    let mut signals = ShutdownSignals::install()?;
    if let Some(url) = &args.url {
        return run_on_server(&args, url, &mut signals).await;
    }
    let temp_dir = tempfile::Builder::new()
        .prefix("alluvium-demo-")
        .tempdir()?;
    let dir = temp_dir.path();
    if args.cluster {
        let mut cluster = TemporaryCluster::prepare(dir).await?;
        let result = run_on_cluster(&args, &mut cluster, dir, &mut signals).await;
        cluster.kill().await;
        result
    } else {
        let node = until_signal(&mut signals, start_node(dir)).await?;
        let result = run_on_node(&args, &node, dir, &mut signals).await;
        node.stop().await;
        result
    }
}

async fn run_on_server(
    args: &DemoArgs,
    url: &str,
    signals: &mut ShutdownSignals,
) -> anyhow::Result<()> {
    let mut err = std::io::stderr();
    let db = format!("demo_{:08x}", now_ns() as u32);
    writeln!(err, "alluvium demo · {url} · database {db}")?;
    until_signal(signals, tour::run(&args.server(url, &db))).await?;
    writeln!(
        err,
        "\n\
         The demo database was not deleted. To delete it, run:\n  \
         alluvium sql --url {url} 'DROP DATABASE {db}'"
    )?;
    Ok(())
}

async fn run_on_node(
    args: &DemoArgs,
    node: &Node,
    dir: &Path,
    signals: &mut ShutdownSignals,
) -> anyhow::Result<()> {
    let url = &node.startup_info().url;
    let dir = dir.display();
    writeln!(
        std::io::stderr(),
        "alluvium demo · temporary node at {url} · data in {dir}"
    )?;

    let mut server = args.server(url, DATABASE);
    if args.once {
        return until_signal(signals, tour::run(&server)).await;
    }

    let logins = if args.customers {
        until_signal(signals, tokens::create_all(&mut server)).await?
    } else {
        "To see the console as one of the fleet's two customers, add --customers.".to_owned()
    };

    let mut fleet = LiveFleet::new(vec![server.client()?]);
    until_signal(signals, fleet.load_history()).await?;
    let psql = node
        .startup_info()
        .postgres
        .map(|address| format!("  psql     psql postgresql://{address}/{DATABASE}\n"));
    print_next_steps(url, &format!("{}\n{logins}\n", psql.unwrap_or_default()))?;

    tokio::select! {
        () = fleet.write_forever() => {}
        _ = signals.next() => {}
    }
    Ok(())
}

async fn run_on_cluster(
    args: &DemoArgs,
    cluster: &mut TemporaryCluster,
    dir: &Path,
    signals: &mut ShutdownSignals,
) -> anyhow::Result<()> {
    let dir = dir.display();
    writeln!(
        std::io::stderr(),
        "alluvium demo · temporary cluster of 9 nodes · data in {dir}"
    )?;

    until_signal(signals, cluster.start()).await?;
    let ingest_urls = cluster.urls("ingest");
    let query_urls = cluster.urls("query");
    if args.once {
        let server = args.server(&ingest_urls[0], DATABASE);
        return until_signal(signals, tour::run(&server)).await;
    }

    let clients = ingest_urls
        .iter()
        .map(|url| args.server(url, DATABASE).client());
    let mut fleet = LiveFleet::new(clients.collect::<Result<_, _>>()?);
    until_signal(signals, fleet.load_history()).await?;

    let failover = format!(
        "  kill     kill -9 PID, and watch the Cluster page; the PIDs are in {dir}/cluster.json\n  \
         restart  alluvium cluster dev --data-dir {dir} --restart ID\n"
    );
    print_next_steps(&query_urls[0], &failover)?;
    tokio::select! {
        () = fleet.write_forever() => Ok(()),
        result = cluster.supervise(signals) => result,
    }
}

/// Prints the console's URL and other ways to use the node at `url`. `more` holds further lines.
fn print_next_steps(url: &str, more: &str) -> std::io::Result<()> {
    writeln!(
        std::io::stdout(),
        "\n  \
         console  {url}/\n  \
         shell    alluvium sql --url {url} --db {DATABASE}\n\
         {more}\n\
         The fleet keeps writing. Press Ctrl-C to stop the demo and delete its data."
    )
}

/// Runs `work` until it completes or a signal interrupts it.
async fn until_signal<T>(
    signals: &mut ShutdownSignals,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::select! {
        result = work => result,
        _ = signals.next() => Err(ExitError::Interrupted.into()),
    }
}

/// Starts a node on free ports, with its data below `dir`.
///
/// The node ignores configuration files and the environment, which may point to a real cluster.
async fn start_node(dir: &Path) -> anyhow::Result<Node> {
    let data_dir = dir.join("data");
    let loaded = config::load_isolated(&[
        ("listen", "127.0.0.1:0"),
        ("pg_listen", "127.0.0.1:0"),
        ("data_dir", &*data_dir.to_string_lossy()),
    ])?;
    server::telemetry::init_warnings()?;
    Ok(Node::start(&loaded).await?)
}
