//! `alluvium cluster status|move|split|drain|transfer-leadership|recover|resume-retention`:
//! administration of a running cluster through any of its nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use client::Client;
use cluster::{ClusterHealth, RecoveredMetadata, Replication, ShardRecoveryReport, VoterStatus};
use indicatif::{ProgressBar, ProgressStyle};
use model::Timestamp;
use serde_json::{Value, json};
use storage::fs::LocalFileSystem;

use super::replications;
use crate::commands::connection::ConnectionArgs;
use crate::exit::ExitError;
use crate::output::format::Column::{Number, Text};
use crate::output::format::{self, OutputFormat, OutputSchema};
use crate::output::table::escape_control_chars;
use server::admin::{ClusterStatus, NodeStatus, ShardStatus};
use server::config::HumanDuration;

/// Extra time to wait for the response to a leadership transfer, beyond the requested timeout.
const TRANSFER_TIMEOUT_GRACE: Duration = Duration::from_secs(5);
/// Interval between status polls while waiting for a drain or split.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive polls that must show the node as active before a drain counts as
/// cancelled. The polled node may learn of the drain with a delay.
const POLLS_TO_CONFIRM_CANCEL: u32 = 10;
/// Maximum number of lost objects that the status describes in words.
const MAX_PRINTED_OBJECTS: usize = 20;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium cluster status\n  \
         alluvium cluster status --format json --url http://storage-1:2558")]
pub(super) struct StatusArgs {
    /// Output format: table, json and jsonl list nodes and shards; csv, parquet and arrow list only
    /// nodes [default: table on a terminal, otherwise csv]
    #[arg(long, value_name = "FORMAT", hide_possible_values = true)]
    format: Option<OutputFormat>,

    #[command(flatten)]
    server: ConnectionArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium cluster move 3 storage-4                     move the leader's replica to \
         storage-4\n  \
         alluvium cluster move 3 storage-4 --from storage-2    move the replica on storage-2 \
         instead\n  \
         alluvium cluster move 3 storage-2                     make an existing replica the \
         leader")]
pub(super) struct MoveArgs {
    /// Shard ID
    shard: u32,

    /// Destination node
    node: String,

    /// Source node [default: the shard's leader]
    #[arg(long, value_name = "NODE")]
    from: Option<String>,

    #[command(flatten)]
    server: ConnectionArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium cluster split 3 --wait                      split at the midpoint of the hash \
         range\n  \
         alluvium cluster split 3 --at 6148914691236517205    hashes from this value up go to the \
         new shard")]
pub(super) struct SplitArgs {
    /// Shard ID
    shard: u32,

    /// First routing hash of the new shard [default: midpoint of the shard's hash range]
    #[arg(long, value_name = "HASH")]
    at: Option<u64>,

    /// Wait until the split has completed
    #[arg(long)]
    wait: bool,

    #[command(flatten)]
    server: ConnectionArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium cluster drain storage-3 --wait\n  \
         alluvium cluster drain storage-3 --cancel    cancel the drain")]
pub(super) struct DrainArgs {
    /// Node to drain; a dead node is removed permanently
    node: String,

    /// Wait until the node has no replicas left
    #[arg(long)]
    wait: bool,

    /// Cancel the drain and return the node to service
    #[arg(long, conflicts_with = "wait")]
    cancel: bool,

    #[command(flatten)]
    server: ConnectionArgs,
}

#[derive(Args, Debug)]
#[command(mut_arg("url", |url| url.help("URL of the node to transfer leadership away from")))]
#[command(after_help = "Examples:\n  \
                  alluvium cluster transfer-leadership --timeout 60s    for a Kubernetes preStop \
                  hook")]
pub(super) struct TransferLeadershipArgs {
    /// Maximum time to wait; shards that the node still leads after that elect a new leader once it
    /// stops
    #[arg(long, value_name = "DURATION", default_value = "30s")]
    timeout: HumanDuration,

    /// Minimum time until this command ends, in which load balancers can stop using the node
    #[arg(long, value_name = "DURATION", default_value = "0s")]
    min_duration: HumanDuration,

    #[command(flatten)]
    server: ConnectionArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    alluvium cluster resume-retention\n  \
    alluvium cluster resume-retention --db acme_old")]
pub(super) struct ResumeRetentionArgs {
    /// The only database to resume; ALLUVIUM_DB does not apply [default: all]
    #[arg(long, value_name = "NAME")]
    db: Option<String>,

    #[command(flatten)]
    server: ConnectionArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium cluster recover --accept-loss 3\n  \
         alluvium cluster recover --accept-loss metadata --url http://storage-3:2558\n  \
         alluvium cluster recover --accept-loss metadata --data-dir ./alluvium-data\n\n\
         If the metadata group has lost its quorum (for example, two of three storage nodes are \
         dead), recover it first, then the shards. Use --data-dir if the surviving node cannot \
         start without the dead ones.\n\n\
         A node that is started from an older copy of its data directory is rebuilt from the others. \
         To use the copy as it is, first run 'recover --accept-loss rollback --data-dir DIR'. Storage \
         nodes that have seen it further ahead then count as diverged.\n\n\
         An older copy neither deletes nor uploads objects in the object store of the original. To \
         give it the store, stop the original and run 'recover --accept-loss object-store'. The \
         objects that only the original needs are then deleted.\n\n\
         The surviving replica with the longest log becomes the only voter and is then \
         re-replicated. If no replica survives, the shard restarts empty. The dead nodes are \
         removed permanently and are rejected if they return. Never restart them with their old \
         disks.")]
pub(super) struct RecoverArgs {
    /// Shard ID, or 'metadata' for the metadata group, which must have a quorum before shards can
    /// be recovered, or 'rollback' to use a restored data directory as it is, or 'object-store' to
    /// take the object store over from another copy of the data
    #[arg(value_name = "SHARD|metadata|rollback|object-store")]
    target: RecoveryTarget,

    /// Confirm that the dead nodes will never return, and that data stored only on them is lost
    #[arg(long, required = true)]
    accept_loss: bool,

    /// Recover the metadata offline in the data directory of a stopped node. The node restarts as
    /// the only voter; all other metadata voters are removed without being contacted
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    #[command(flatten)]
    server: ConnectionArgs,
}

/// Raft group that has lost its quorum, a data directory that was rolled back, or its object store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecoveryTarget {
    Metadata,
    Rollback,
    ObjectStore,
    Shard(u32),
}

impl FromStr for RecoveryTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<RecoveryTarget, String> {
        match text {
            "metadata" => Ok(RecoveryTarget::Metadata),
            "rollback" => Ok(RecoveryTarget::Rollback),
            "object-store" => Ok(RecoveryTarget::ObjectStore),
            shard => shard.parse().map(RecoveryTarget::Shard).map_err(|_| {
                "expected a shard ID, 'metadata', 'rollback' or 'object-store'".to_owned()
            }),
        }
    }
}

async fn fetch_status(client: &Client) -> anyhow::Result<ClusterStatus> {
    Ok(serde_json::from_slice(
        &client.get("/cluster/v1/status").await?,
    )?)
}

pub(super) async fn status(args: StatusArgs) -> anyhow::Result<()> {
    let format = OutputFormat::or_default(args.format);
    let client = args.server.client()?;
    let status = fetch_status(&client).await?;
    let replications = replications::fetch(client).await;
    let nodes = node_rows(&status);
    let shards = shard_rows(&status);

    let mut out = std::io::stdout();
    if format == OutputFormat::Json {
        let all = json!({
            "cluster": status.cluster,
            "nodes": nodes,
            "shards": shards,
            "metadata_voters": status.metadata_voters,
            "undecided": status.metadata_error,
            "cluster_version": status.cluster_version,
            "metadata": status.health.metadata,
            "object_store_conflict": status.health.object_store_conflict,
            "lost_objects": status.health.lost_objects,
            "failed_views": status.health.failed_views,
            "growth": status.growth,
            "replications": replications,
        });
        writeln!(out, "{}", serde_json::to_string_pretty(&all)?)?;
    } else {
        format::print(&mut out, format, &NODE_COLUMNS, &nodes)?;
        if matches!(format, OutputFormat::Table | OutputFormat::Jsonl) {
            format::print(&mut out, format, &SHARD_COLUMNS, &shards)?;
        } else {
            // These formats hold a single table, so report unhealthy shards on stderr.
            for shard in &status.shards {
                if let Some(condition) = abnormal_condition(&status, shard) {
                    let condition = escape_control_chars(&condition);
                    writeln!(std::io::stderr(), "shard {}: {condition}", shard.shard)?;
                }
            }
        }
        replications::print(&mut out, format, &replications)?;
    }

    if let Some(progress) = describe_rebalancing(&status) {
        writeln!(std::io::stderr(), "{}", escape_control_chars(&progress))?;
    }
    match describe_problems(&status) {
        None => Ok(()),
        Some(reason) => Err(ExitError::Failed(reason).into()),
    }
}

/// Describes the splits and moves that are under way. Returns `None` if there are none.
fn describe_rebalancing(status: &ClusterStatus) -> Option<String> {
    let growth = &status.growth;
    let total = status.shards.len();
    let moving = status
        .shards
        .iter()
        .filter(|s| s.leader.is_some() && sorted(&s.placement) != sorted(&s.replicas))
        .count();

    let mut steps = Vec::new();
    if growth.missing_shards > 0 {
        steps.push(format!(
            "splitting {total} shards into {}",
            total + growth.missing_shards
        ));
    }
    if growth.rewriting_shards > 0 {
        steps.push(format!(
            "rewriting the files of {} of {total} shards",
            growth.rewriting_shards
        ));
    }
    if moving > 0 {
        steps.push(format!("moving {moving} of {total} shards"));
    }
    if steps.is_empty() {
        return None;
    }

    let nodes = status
        .nodes
        .iter()
        .filter(|node| node.is_storage() && node.state == "active");
    let holders = nodes.clone().filter(|node| {
        status
            .shards
            .iter()
            .any(|shard| shard.replicas.contains(&node.name))
    });
    steps.push(format!(
        "{} of {} storage nodes hold data",
        holders.count(),
        nodes.count()
    ));
    steps.extend(
        growth
            .obstacle
            .iter()
            .map(|obstacle| format!("the next split waits because {obstacle}")),
    );
    Some(format!("rebalancing: {}", steps.join("; ")))
}

/// Describes the cluster's problems and their remedies. Returns `None` if the cluster is healthy.
fn describe_problems(status: &ClusterStatus) -> Option<String> {
    let (unavailable, others): (Vec<_>, Vec<_>) = status
        .shards
        .iter()
        .partition(|s| status.unavailable_reason(s).is_some());
    let degraded = others.iter().filter(|s| s.stopped.is_some()).count();
    let total = status.shards.len();

    let is_only_stalled = |s: &&ShardStatus| {
        status
            .unavailable_reason(&ShardStatus {
                stalled: BTreeMap::new(),
                ..(*s).clone()
            })
            .is_none()
    };
    let and_reads = if unavailable.iter().all(is_only_stalled) {
        ""
    } else {
        " and reads"
    };
    let unavailable = (!unavailable.is_empty()).then(|| {
        format!(
            "{} of {total} shards are unavailable for writes{and_reads}",
            unavailable.len()
        )
    });

    let degraded = (degraded > 0).then(|| {
        format!(
            "{degraded} of {total} shards have a stopped replica and may lose quorum if another \
             node fails. A corrupt replica is rebuilt automatically once the others form a quorum; \
             after any other error, see the log of its node and restart it"
        )
    });

    let stalled: BTreeSet<&str> = status
        .shards
        .iter()
        .flat_map(|s| s.stalled.keys())
        .map(String::as_str)
        .collect();
    let stalled = (!stalled.is_empty()).then(|| {
        format!(
            "writes are stalled on {}: free up space there before stopping another node, or move \
             shards away with 'alluvium cluster move'",
            Vec::from_iter(stalled).join(" ")
        )
    });

    let metadata_problem = status.metadata_error.as_ref().map(|reason| {
        format!(
            "metadata changes (tables, columns, databases, tokens, shard moves) are unavailable: \
             {reason}. Start the unresponsive storage nodes; if they are permanently lost, run: \
             alluvium cluster recover --accept-loss metadata"
        )
    });

    let under_replicated = others
        .iter()
        .filter(|shard| describe_shortfall(shard).is_some())
        .count();
    let under_replicated = (under_replicated > 0).then(|| format!(
    "{under_replicated} of {total} shards are under-replicated: start or replace the unhealthy \
             nodes before stopping another one"));

    let metadata_shortfall = status
        .health
        .metadata
        .as_ref()
        .and_then(Replication::describe_shortfall)
        .map(|shortfall| format!("the metadata group is under-replicated: {shortfall}. Start or replace the node, or \
                 remove a dead one with 'alluvium cluster drain NODE'"));

    let diverged = status.health.diverged.iter().map(|(node, rolled_back)| format!(
    "{node} has diverged and is excluded: {rolled_back} was started from an older copy of its \
             data, so {node} may hold acknowledged writes that the others have lost. Its data is \
             untouched; see \"A node has diverged\" in docs/guides/recover.md"));

    let problems: Vec<String> = diverged
        .chain(describe_object_store_problems(&status.health))
        .chain(unavailable)
        .chain(degraded)
        .chain(under_replicated)
        .chain(metadata_shortfall)
        .chain(stalled)
        .chain(metadata_problem)
        .chain(describe_failed_views(&status.health))
        .collect();
    (!problems.is_empty()).then(|| problems.join("\n"))
}

fn describe_failed_views(health: &ClusterHealth) -> impl Iterator<Item = String> {
    health.failed_views.iter().flat_map(|(database, views)| {
        views.iter().map(move |(view, error)| {
            escape_control_chars(&format!(
                "materialized view '{view}' of database '{database}' cannot be refreshed, so it \
                 keeps expired rows on disk: {error}"
            ))
        })
    })
}

fn describe_object_store_problems(health: &ClusterHealth) -> Vec<String> {
    let conflict = health.object_store_conflict.iter().map(ToString::to_string);
    let lost = health
        .lost_objects
        .iter()
        .take(MAX_PRINTED_OBJECTS)
        .map(|lost| escape_control_chars(&lost.to_string()));
    let omitted = health
        .lost_objects
        .len()
        .saturating_sub(MAX_PRINTED_OBJECTS);
    let omitted =
        (omitted > 0).then(|| format!("{omitted} more objects are lost: see --format json"));
    conflict.chain(lost).chain(omitted).collect()
}

fn describe_shortfall(shard: &ShardStatus) -> Option<String> {
    shard.replication.as_ref()?.describe_shortfall()
}

/// State of an unresponsive node in the machine-readable formats.
const UNRESPONSIVE_STATE: &str = "does not answer";
/// State of a healthy shard in the machine-readable formats.
const HEALTHY_STATE: &str = "fine";

const NODE_COLUMNS: OutputSchema = OutputSchema {
    table_columns: &[
        Text("node"),
        Text("roles"),
        Text("state"),
        Number("leads"),
        Number("holds"),
        Text("http"),
        Text("rpc"),
        Text("version"),
        Text("zone"),
    ],
    hide_first: &["rpc", "version", "http", "zone"],
    extra_columns: &[Text("id"), Number("incarnation"), Text("zone")],
    table_headers: &[("leads", "leaders"), ("holds", "replicas")],
    table_states: &[("gone", "dead"), (UNRESPONSIVE_STATE, "unresponsive")],
};
const SHARD_COLUMNS: OutputSchema = OutputSchema {
    table_columns: &[
        Number("shard"),
        Text("leader"),
        Text("replicas"),
        Number("term"),
        Number("applied"),
        Number("rows_in_memory"),
        Text("state"),
        Text("lag"),
        Text("last_contact"),
    ],
    hide_first: &["rows_in_memory", "term", "applied", "last_contact", "lag"],
    extra_columns: &[
        Text("placed"),
        Number("wal_bytes"),
        Text("lag"),
        Text("last_contact"),
    ],
    table_states: &[(HEALTHY_STATE, "healthy")],
    ..OutputSchema::EMPTY
};

fn node_rows(status: &ClusterStatus) -> Vec<Value> {
    let state_label = |node: &NodeStatus| match (node.state.as_str(), node.is_responsive) {
        ("gone", _) => "gone".to_owned(),
        _ if status.health.diverged.contains_key(&node.name) => "diverged".to_owned(),
        ("active", true) if status.health.unready.contains_key(&node.name) => {
            "catching up".to_owned()
        }
        ("active", true) => "ready".to_owned(),
        (state, true) => state.to_owned(),
        (_, false) => UNRESPONSIVE_STATE.to_owned(),
    };

    let row = |n: &NodeStatus| {
        let leads = status
            .shards
            .iter()
            .filter(|s| s.leader.as_deref() == Some(&n.name))
            .count();
        let holds = status
            .shards
            .iter()
            .filter(|s| s.replicas.contains(&n.name))
            .count();
        let stores_shards = n.is_storage() || leads + holds > 0;

        json!({
            "node": n.name,
            "roles": n.roles,
            "state": state_label(n),
            "leads": stores_shards.then_some(leads),
            "holds": stores_shards.then_some(holds),
            "http": n.http,
            "rpc": n.rpc,
            "version": n.version,
            "zone": n.zone,
            "id": n.id,
            "incarnation": n.incarnation,
        })
    };

    // Hide dead nodes whose name was reused by a node that rejoined with an empty disk.
    let is_replaced = |n: &&NodeStatus| {
        n.state == "gone"
            && status
                .nodes
                .iter()
                .any(|other| other.name == n.name && other.state != "gone")
    };

    status
        .nodes
        .iter()
        .filter(|n| !is_replaced(n))
        .map(row)
        .collect()
}

/// Describes the failure or move that a shard is in. Returns `None` for a healthy, settled shard.
fn abnormal_condition(status: &ClusterStatus, shard: &ShardStatus) -> Option<String> {
    let placement = sorted(&shard.placement);
    Some(
        match (
            status.unavailable_reason(shard),
            &shard.stopped,
            &shard.leader,
        ) {
            (Some(problem), ..) => problem,
            (None, Some(reason), _) => format!("replica stopped: {reason}"),
            (None, None, _) if let Some(stalls) = shard.describe_stalls() => {
                format!("replica stalled: {stalls}")
            }
            (None, None, _) if let Some(shortfall) = describe_shortfall(shard) => {
                format!("under-replicated: {shortfall}")
            }
            (None, None, Some(leader))
                if placement != sorted(&shard.replicas) || !placement.contains(leader) =>
            {
                format!("moving to {}", shard.placement.join(" "))
            }
            (None, None, _) => return None,
        },
    )
}

fn sorted(names: &[String]) -> Vec<String> {
    let mut names = names.to_vec();
    names.sort();
    names
}

/// Lists a value of each replica, in the order of their names.
fn per_replica(shard: &ShardStatus, value: impl Fn(&VoterStatus) -> String) -> Option<String> {
    let mut voters: Vec<&VoterStatus> = shard.replication.as_ref()?.voters.iter().collect();
    voters.sort_by_key(|voter| &voter.node);
    Some(voters.into_iter().map(value).collect::<Vec<_>>().join(" "))
}

fn shard_rows(status: &ClusterStatus) -> Vec<Value> {
    let row = |s: &ShardStatus| {
        json!({
            "shard": s.shard,
            "leader": s.leader,
            "replicas": sorted(&s.replicas).join(" "),
            "term": s.term,
            "applied": s.applied,
            "rows_in_memory": s.rows_in_memory,
            "state": abnormal_condition(status, s).as_deref().unwrap_or(HEALTHY_STATE),
            "placed": s.placement.join(" "),
            "wal_bytes": s.wal_bytes,
            "lag": per_replica(s, |voter| voter.lag_entries.to_string()),
            "last_contact": per_replica(s, |voter| format!("{:.1}s", voter.last_contact_ms as f64 / 1e3)),
        })
    };
    status.shards.iter().map(row).collect()
}

pub(super) async fn move_shard(args: MoveArgs) -> anyhow::Result<()> {
    #[derive(serde::Deserialize)]
    struct MoveResponse {
        leads_already: bool,
    }
    let MoveArgs {
        shard,
        node,
        from,
        server,
    } = args;
    let client = server.client()?;
    let request = serde_json::json!({"shard": shard, "to": node, "from": from});
    let MoveResponse { leads_already } =
        serde_json::from_slice(&client.post_json("/cluster/v1/move", &request).await?)?;
    let message = if leads_already {
        format!("{node} is already the leader of shard {shard}")
    } else {
        format!("moving shard {shard} to {node}; run 'alluvium cluster status' to see progress")
    };
    Ok(writeln!(std::io::stderr(), "{message}")?)
}

pub(super) async fn split(args: SplitArgs) -> anyhow::Result<()> {
    #[derive(serde::Deserialize)]
    struct SplitResponse {
        new_shard: u32,
    }

    let client = args.server.client()?;
    let mut err = std::io::stderr();
    let request = serde_json::json!({"shard": args.shard, "at": args.at.map(|at| at.to_string())});
    let SplitResponse { new_shard } =
        serde_json::from_slice(&client.post_json("/cluster/v1/split", &request).await?)?;

    if !args.wait {
        return Ok(writeln!(
            err,
            "splitting shard {} (new shard: {new_shard}); run 'alluvium cluster status' to see \
             progress",
            args.shard
        )?);
    }

    let bar = ProgressBar::new_spinner().with_message(format!(
        "splitting shard {} (new shard: {new_shard})",
        args.shard
    ));
    bar.enable_steady_tick(POLL_INTERVAL / 4);
    while !fetch_status(&client)
        .await?
        .shards
        .iter()
        .any(|s| s.shard == new_shard && s.leader.is_some())
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    bar.finish_and_clear();

    Ok(writeln!(
        err,
        "shard {} was split (new shard: {new_shard})",
        args.shard
    )?)
}

pub(super) async fn drain(args: DrainArgs) -> anyhow::Result<()> {
    let client = args.server.client()?;
    let mut err = std::io::stderr();
    let request = json!({"node": args.node, "stop": args.cancel});
    client.post_json("/cluster/v1/drain", &request).await?;

    if args.cancel {
        return Ok(writeln!(
            err,
            "drain cancelled; {} is active again",
            args.node
        )?);
    }
    if !args.wait {
        return Ok(writeln!(
            err,
            "draining {}; run 'alluvium cluster status' to see progress",
            args.node
        )?);
    }

    let mut bar = None::<ProgressBar>;
    let mut last_reported = None;
    let mut active_polls = 0;
    loop {
        let status = fetch_status(&client).await?;
        let remaining = status.shards_on(&args.node).count() as u64;
        let bar = bar.get_or_insert_with(|| {
            let template = "{prefix} {wide_bar} {pos} of {len} shards moved · {elapsed}";
            ProgressBar::new(remaining)
                .with_prefix(args.node.clone())
                .with_style(
                    ProgressStyle::with_template(template).expect("the template is constant"),
                )
        });
        bar.set_position(bar.length().unwrap_or(remaining).saturating_sub(remaining));

        if status.is_removable(&args.node) {
            bar.finish_and_clear();
            return Ok(writeln!(
                err,
                "{} is drained and can be removed",
                args.node
            )?);
        }

        let is_active = status
            .nodes
            .iter()
            .any(|node| node.name == args.node && node.state == "active");
        active_polls = if is_active { active_polls + 1 } else { 0 };
        if active_polls == POLLS_TO_CONFIRM_CANCEL {
            bar.finish_and_clear();
            return Err(ExitError::Failed(format!(
                "drain of {} was cancelled; the node is active again and holds {remaining} shards",
                args.node
            ))
            .into());
        }

        let blocker = status.metadata_error.or_else(|| {
            (remaining == 0)
                .then(|| format!("{} is still a member of the metadata group", args.node))
        });
        if let Some(reason) = blocker.as_ref().filter(|_| blocker != last_reported) {
            bar.suspend(|| writeln!(err, "waiting: {reason}"))?;
        }
        last_reported = blocker;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn transfer_leadership(args: TransferLeadershipArgs) -> anyhow::Result<()> {
    let client = args.server.client()?;
    let timeout_ms = u64::try_from(args.timeout.0.as_millis())?;
    let body = json!({"timeout_ms": timeout_ms});
    let request = client.post_json("/cluster/v1/transfer_leadership", &body);
    // A node that is starting accepts connections before it can respond.
    let transfer = tokio::time::timeout(args.timeout.0 + TRANSFER_TIMEOUT_GRACE, request);
    let (outcome, ()) = tokio::join!(transfer, tokio::time::sleep(args.min_duration.0));
    match outcome {
        Ok(result) => result?,
        Err(_) => anyhow::bail!(
            "timed out waiting for {}; the node may be starting or stopping",
            client.url()
        ),
    };
    Ok(writeln!(
        std::io::stderr(),
        "leadership transferred; this node will not be assigned leadership for one minute"
    )?)
}

pub(super) async fn resume_retention(args: ResumeRetentionArgs) -> anyhow::Result<()> {
    #[derive(serde::Deserialize)]
    struct ResumeResponse {
        databases: Vec<String>,
    }
    let client = args.server.client()?;
    let (path, request) = match args.db {
        Some(db) => ("/cluster/v1/restore/resume_retention", json!({ "db": db })),
        None => ("/cluster/v1/resume_retention", json!({})),
    };
    let body = client.post_json(path, &request).await?;
    let response: ResumeResponse = serde_json::from_slice(&body)?;
    let message = if response.databases.is_empty() {
        "retention was not paused".to_owned()
    } else {
        format!("resumed retention in {}", response.databases.join(", "))
    };
    Ok(writeln!(
        std::io::stderr(),
        "{}",
        escape_control_chars(&message)
    )?)
}

pub(super) async fn recover(args: RecoverArgs) -> anyhow::Result<()> {
    let message = match (args.target, args.data_dir) {
        (RecoveryTarget::Metadata, Some(dir)) => {
            let _lock = crate::commands::lock_stopped_data_dir(&dir)?;
            format_metadata_recovery(
                &cluster::recover_metadata_offline(Arc::new(LocalFileSystem), &dir).await?,
                None,
            )
        }
        (RecoveryTarget::Shard(_), Some(_)) => {
            let reason = "--data-dir applies only to metadata recovery; recover a shard through a running \
                 node with --url";
            return Err(ExitError::Usage(reason.to_owned()).into());
        }
        (RecoveryTarget::Rollback, Some(dir)) => {
            let _lock = crate::commands::lock_stopped_data_dir(&dir)?;
            cluster::accept_rollback(&LocalFileSystem, &dir, Timestamp(crate::commands::now_ns()))?;
            format!(
                "{} will be used as it is; writes acknowledged after it was copied may be lost",
                dir.display()
            )
        }
        (RecoveryTarget::Rollback, None) => {
            let reason = "name the restored directory of a stopped node with --data-dir DIR";
            return Err(ExitError::Usage(reason.to_owned()).into());
        }
        (RecoveryTarget::ObjectStore, Some(_)) => {
            let reason = "the object store is taken over through a running node: use --url";
            return Err(ExitError::Usage(reason.to_owned()).into());
        }
        (RecoveryTarget::ObjectStore, None) => {
            let client = args.server.client()?;
            let request = json!({"object_store": true, "accept_loss": args.accept_loss});
            let response = client.post_json("/cluster/v1/recover", &request).await?;
            match serde_json::from_slice::<Value>(&response)?["conflict"]["url"].as_str() {
                Some(url) => format!(
                    "took over {url}; the objects that only the other copy needs will be deleted"
                ),
                None => "there is no conflict over the object store; nothing changed".to_owned(),
            }
        }
        (RecoveryTarget::Metadata, None) => {
            let client = args.server.client()?;
            let request = json!({"metadata": true, "accept_loss": args.accept_loss});
            let response = client.post_json("/cluster/v1/recover", &request).await?;
            format_metadata_recovery(&serde_json::from_slice(&response)?, Some(client.url()))
        }
        (RecoveryTarget::Shard(shard), None) => {
            let request = json!({"shard": shard, "accept_loss": args.accept_loss});
            let response = args
                .server
                .client()?
                .post_json("/cluster/v1/recover", &request)
                .await?;
            format_shard_recovery(&serde_json::from_slice(&response)?)
        }
    };

    Ok(writeln!(std::io::stdout(), "{message}")?)
}

/// Formats the result of a metadata recovery, including the commands that recover the affected
/// shards. `server_url` is the node that performed the recovery, or `None` for offline recovery.
fn format_metadata_recovery(recovered: &RecoveredMetadata, server_url: Option<&str>) -> String {
    let RecoveredMetadata {
        lost,
        node,
        entry,
        shards,
    } = recovered;
    let (next, url_flag) = match server_url {
        _ if shards.is_empty() => (String::new(), String::new()),
        Some(url) => (
            "\nthese shards have also lost quorum and can be recovered now:".to_owned(),
            format!(" --url {url}"),
        ),
        None => (
            format!(
                "\nthese shards have also lost quorum; start {node}, then recover them on its host:"
            ),
            String::new(),
        ),
    };

    let commands: String = shards
        .iter()
        .map(|shard| format!("\n  alluvium cluster recover --accept-loss {shard}{url_flag}"))
        .collect();

    format!(
        "metadata: removed {}\n\
         lost: any changes committed after log entry {entry} (databases, tables, columns, created \
         and revoked tokens, shard placement)\n\
         recovered from the replica on {node}{next}{commands}",
        lost.join(", ")
    )
}

/// Formats the result of a shard recovery, including the data that was lost.
fn format_shard_recovery(recovered: &ShardRecoveryReport) -> String {
    let ShardRecoveryReport {
        shard,
        hash_start,
        hash_last,
        lost,
        node,
        log_end,
    } = recovered;
    let range = format!("routing hashes {hash_start:016x} to {hash_last:016x}");
    let lost = if lost.is_empty() {
        "no nodes".to_owned()
    } else {
        lost.join(", ")
    };

    match log_end {
        None => format!(
            "shard {shard}: removed {lost}\nlost: all rows with {range}\nrestarted empty on {node}"
        ),
        Some(end) => {
            let until = match end.arrived_ns {
                Some(ns) => format!(
                    "log entry {} (last write received at {})",
                    end.index,
                    Timestamp(ns).to_rfc3339()
                ),
                None => format!("log entry {}", end.index),
            };
            format!(
                "shard {shard}: removed {lost}\n\
                 lost: writes after {until} for {range}\n\
                 recovered from the replica on {node}"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use cluster::RecoveredLog;

    use super::*;

    #[test]
    fn status_tables_keep_leader_and_replica_columns_at_width_80() {
        let wide = |columns: &OutputSchema| {
            columns.to_table(&[columns
                .table_columns
                .iter()
                .map(|column| (column.name(), "x".repeat(12)))
                .collect()])
        };
        let nodes = wide(&NODE_COLUMNS);
        assert_eq!(
            nodes.render_grid(&mut Vec::new(), Some(80)).unwrap(),
            ["http", "rpc", "version", "zone"]
        );
        let shards = wide(&SHARD_COLUMNS);
        assert_eq!(
            shards.render_grid(&mut Vec::new(), Some(80)).unwrap(),
            ["term", "applied", "rows_in_memory", "last_contact"]
        );
    }

    #[test]
    fn non_storage_node_shows_its_remaining_replicas() {
        let node = |name: &str, roles: &str| {
            json!({
                "name": name, "id": name, "roles": roles, "http": "", "rpc": "", "state": "active", "answers": true, "incarnation": 1,
                "version": "",
            })
        };
        let status = json!({
            "cluster": "",
            "cluster_version": 0,
            "health": {"unready": {}, "diverged": {}},
            "nodes": [node("keeps", "storage"), node("kept", "ingest"), node("never", "ingest")],
            "shards": [{
                "shard": 7, "leader": "keeps", "replicas": ["keeps", "kept"], "placed": ["keeps"], "term": 1, "applied": null,
                "rows_in_memory": 0, "wal_bytes": 0, "stopped": null,
            }],
        });
        let status: ClusterStatus = serde_json::from_value(status).unwrap();
        let counts: Vec<Value> = node_rows(&status)
            .iter()
            .map(|n| json!([n["leads"], n["holds"]]))
            .collect();
        assert_eq!(counts, [json!([1, 1]), json!([0, 1]), json!([null, null])]);
    }

    #[test]
    fn recovery_target_is_a_shard_id_or_metadata() {
        assert_eq!("metadata".parse(), Ok(RecoveryTarget::Metadata));
        assert_eq!("17".parse(), Ok(RecoveryTarget::Shard(17)));
        assert!(
            "all"
                .parse::<RecoveryTarget>()
                .unwrap_err()
                .contains("'metadata'")
        );
    }

    #[test]
    fn metadata_recovery_report_lists_shard_recovery_commands() {
        let mut recovered = RecoveredMetadata {
            lost: vec!["s1".into(), "s2".into()],
            node: "s3".into(),
            entry: 41,
            shards: vec![0, 2],
        };

        let message = format_metadata_recovery(&recovered, Some("http://s3:2558"));
        assert!(
            message.starts_with(
                "metadata: removed s1, s2\nlost: any changes committed after log entry 41"
            ),
            "{message}"
        );
        let next = [0, 2]
            .map(|shard| {
                format!("\n  alluvium cluster recover --accept-loss {shard} --url http://s3:2558")
            })
            .concat();
        assert!(message.ends_with(&next), "{message}");

        let message = format_metadata_recovery(&recovered, None);
        assert!(
            message.contains(
                "start s3, then recover them on its host:\n  \
                 alluvium cluster recover --accept-loss 0\n"
            ),
            "{message}"
        );

        recovered.shards.clear();
        assert!(
            format_metadata_recovery(&recovered, None)
                .ends_with("recovered from the replica on s3")
        );
    }

    #[test]
    fn shard_recovery_report_states_exact_data_loss() {
        let log_end = Some(RecoveredLog {
            index: 42,
            arrived_ns: Some(1_780_000_000_000_000_007),
        });
        let mut recovered = ShardRecoveryReport {
            shard: 3,
            hash_start: 0,
            hash_last: u64::MAX / 2,
            lost: vec!["s1".into(), "s2".into()],
            node: "s3".into(),
            log_end,
        };
        assert_eq!(
            format_shard_recovery(&recovered),
            "shard 3: removed s1, s2\n\
             lost: writes after log entry 42 (last write received at \
             2026-05-28T20:26:40.000000007Z) for routing hashes 0000000000000000 to \
             7fffffffffffffff\n\
             recovered from the replica on s3"
        );
        recovered.log_end = None;
        assert!(format_shard_recovery(&recovered).contains(
            "lost: all rows with routing hashes 0000000000000000 to 7fffffffffffffff\n\
             restarted empty on s3"
        ));
    }
}
