//! `alluvium cluster status|move|split|drain|hand-over|recover`: what an operator asks of a running cluster, at any of its nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use cluster::{Recovered, RecoveredMetadata};
use http::Method;
use indicatif::{ProgressBar, ProgressStyle};
use model::Timestamp;
use serde_json::{Value, json};
use storage::disk::RealDisk;

use crate::client::{self, Client, ServerArgs, whole};
use crate::commands::rows::Column::{Number, Text};
use crate::commands::rows::{self, Columns, Format};
use crate::config::Span;
use crate::exit::Exit;
use crate::operate::{NodeStatus, ShardStatus, Status};
use crate::print::printable;

/// How much longer than asked a node may take to say that others lead.
const HAND_OVER_SLACK: Duration = Duration::from_secs(5);
/// A drain is looked at so often.
const LOOK_AGAIN: Duration = Duration::from_millis(500);
/// The node that is asked may not have heard of a drain yet; after so many looks it has.
const LOOKS_UNTIL_SURE: u32 = 10;

/// Where a node of the cluster is.
#[derive(Args, Debug)]
struct Asked {
    /// Any node of the cluster
    #[arg(long, env = "ALLUVIUM_URL", value_name = "URL", default_value = "http://127.0.0.1:2558")]
    url: String,

    /// An admin token, where the cluster wants one
    #[arg(long, env = "ALLUVIUM_TOKEN", value_name = "TOKEN", hide_env_values = true, value_parser = client::secret)]
    token: Option<String>,

    /// Authorities that may vouch for an https server, PEM [default: the system's]
    #[arg(long, env = "ALLUVIUM_CA_FILE", value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

impl Asked {
    fn client(self) -> Result<Client, client::Error> {
        Client::new(&ServerArgs { url: self.url, db: String::new(), token: self.token, ca_file: self.ca_file })
    }
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  alluvium cluster status\n  alluvium cluster status --format json --url http://storage-1:2558")]
pub(super) struct StatusArgs {
    /// How it is printed: table, json and jsonl have nodes and shards; csv, parquet and arrow are one table, the nodes [default: table on a
    /// terminal, csv otherwise]
    #[arg(long, value_name = "FORMAT", hide_possible_values = true)]
    format: Option<Format>,

    #[command(flatten)]
    server: Asked,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  alluvium cluster move 3 storage-4                      in the place of the node that leads it\n  \
    alluvium cluster move 3 storage-4 --from storage-2\n  \
    alluvium cluster move 3 storage-2                      which holds it already: it leads from now on")]
pub(super) struct MoveArgs {
    /// The shard's number
    shard: u32,

    /// The node that it goes to
    node: String,

    /// The node that it leaves [default: the one that leads it]
    #[arg(long, value_name = "NODE")]
    from: Option<String>,

    #[command(flatten)]
    server: Asked,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  alluvium cluster split 3 --wait                    in the middle\n  \
    alluvium cluster split 3 --at 6148914691236517205  devices whose routing hash is this or more get the new shard")]
pub(super) struct SplitArgs {
    /// The shard's number
    shard: u32,

    /// The first routing hash of the new shard [default: the middle of the shard's range]
    #[arg(long, value_name = "HASH")]
    at: Option<u64>,

    /// Return once both halves are shards of their own
    #[arg(long)]
    wait: bool,

    #[command(flatten)]
    server: Asked,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  alluvium cluster drain storage-3 --wait\n  alluvium cluster drain storage-3 --stop            it stays after all"
)]
pub(super) struct DrainArgs {
    /// The node that gives away what it holds
    node: String,

    /// Return once it holds nothing any more
    #[arg(long)]
    wait: bool,

    /// Let the node take part again instead
    #[arg(long, conflicts_with = "wait")]
    stop: bool,

    #[command(flatten)]
    server: Asked,
}

#[derive(Args, Debug)]
#[command(mut_arg("url", |url| url.help("The node that hands over")))]
#[command(after_help = "Examples:\n  alluvium cluster hand-over --timeout 60s        the node at --url; on Kubernetes before its pod ends")]
pub(super) struct HandOverArgs {
    /// Gives up after so long; what the node still leads is then led by others once it has stopped
    #[arg(long, value_name = "DURATION", default_value = "30s")]
    timeout: Span,

    #[command(flatten)]
    server: Asked,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  alluvium cluster recover --accept-loss 3\n  \
    alluvium cluster recover --accept-loss metadata --url http://storage-3:2558     first, where two of three storage nodes are gone\n  \
    alluvium cluster recover --accept-loss metadata --data-dir ./alluvium-data      the same for a node that does not start without them\n\n\
    Of the replicas that are left the one with the most of its log goes on alone and is replicated anew; where none is left the\n\
    shard begins empty. The nodes that are given up are gone for good: they are not heard if they come back. Never start them again\n\
    with their old disks.")]
pub(super) struct RecoverArgs {
    /// The shard's number, or 'metadata': what all nodes agree on, and shards are recovered by
    #[arg(value_name = "SHARD|metadata")]
    lost: Lost,

    /// What only the lost replicas had is lost, and you know that their nodes never come back
    #[arg(long, required = true)]
    accept_loss: bool,

    /// The metadata of a node that is stopped: its next start goes on alone. All others that keep the metadata are given up unasked
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    #[command(flatten)]
    server: Asked,
}

/// What has lost its majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lost {
    Metadata,
    Shard(u32),
}

impl FromStr for Lost {
    type Err = String;

    fn from_str(text: &str) -> Result<Lost, String> {
        match text {
            "metadata" => Ok(Lost::Metadata),
            shard => shard.parse().map(Lost::Shard).map_err(|_| "a shard's number is wanted, or 'metadata'".to_owned()),
        }
    }
}

async fn status_at(client: &Client) -> anyhow::Result<Status> {
    let text = whole(client.send(Method::GET, "/cluster/v1/status", &[], &[], "").await?).await?;
    Ok(serde_json::from_slice(&text)?)
}

async fn post(client: &Client, path: &str, body: serde_json::Value) -> anyhow::Result<Bytes> {
    let headers = [("content-type", "application/json")];
    Ok(whole(client.send(Method::POST, path, &[], &headers, body.to_string()).await?).await?)
}

pub(super) async fn status(args: StatusArgs) -> anyhow::Result<()> {
    let format = Format::or_usual(args.format);
    let status = status_at(&args.server.client()?).await?;
    let (nodes, shards) = (nodes_of(&status), shards_of(&status));
    let mut out = std::io::stdout();
    if format == Format::Json {
        let all = json!({"cluster": status.cluster, "nodes": nodes, "shards": shards, "metadata_voters": status.metadata_voters, "undecided": status.undecided});
        writeln!(out, "{}", serde_json::to_string_pretty(&all)?)?;
    } else {
        rows::print(&mut out, format, &NODE, &nodes)?;
        if matches!(format, Format::Table | Format::Jsonl) {
            rows::print(&mut out, format, &SHARD, &shards)?;
        } else {
            // One table has no place for them: what is to be known of them is told beside it.
            for shard in shards.iter().filter(|shard| shard["state"] != "fine") {
                let state = shard["state"].as_str().unwrap_or_default();
                writeln!(std::io::stderr(), "shard {}: {}", shard["shard"], printable(state))?;
            }
        }
    }
    match verdict(&status) {
        None => Ok(()),
        Some(why) => Err(Exit::Failed(why).into()),
    }
}

/// What is wrong with a cluster, if anything is, and the way out.
fn verdict(status: &Status) -> Option<String> {
    let (troubled, others): (Vec<_>, Vec<_>) = status.shards.iter().partition(|s| status.trouble(s).is_some());
    let weak = others.iter().filter(|s| s.stopped.is_some()).count();
    let of = status.shards.len();
    let is_only_full = |s: &&ShardStatus| status.trouble(&ShardStatus { stalled: BTreeMap::new(), ..(*s).clone() }).is_none();
    let nor_read = if troubled.iter().all(is_only_full) { "" } else { " or read" };
    let troubled = (!troubled.is_empty()).then(|| format!("{} of {of} shards cannot be written{nor_read}", troubled.len()));
    let weak = (weak > 0).then(|| {
        format!(
            "{weak} of {of} shards go on without a replica that has stopped, and may lose their majority with the next node that ends. Stop the \
             node that is named, remove shards/SHARD from its data directory and start it: the replica is made anew from the others"
        )
    });
    let stalled: BTreeSet<&str> = status.shards.iter().flat_map(|s| s.stalled.keys()).map(String::as_str).collect();
    let stalled = (!stalled.is_empty()).then(|| {
        format!(
            "no room for writes on {}: make room there before another node is stopped, or move shards away with 'alluvium cluster move'",
            Vec::from_iter(stalled).join(" ")
        )
    });
    let undecided = status.undecided.as_ref().map(|why| {
        format!(
            "no new table, column, database, token or move can be decided: {why}. Start the storage nodes that do not answer; if they are \
             gone for ever: alluvium cluster recover --accept-loss metadata"
        )
    });
    let all: Vec<String> = troubled.into_iter().chain(weak).chain(stalled).chain(undecided).collect();
    (!all.is_empty()).then(|| all.join("\n"))
}

const NODE: Columns = Columns {
    shown: &[Text("node"), Text("roles"), Text("state"), Number("leads"), Number("holds"), Text("http"), Text("rpc"), Text("version")],
    spare: &["rpc", "version", "http"],
    more: &[Text("id"), Number("incarnation")],
};
const SHARD: Columns = Columns {
    shown: &[Number("shard"), Text("leader"), Text("replicas"), Number("term"), Number("applied"), Number("rows_in_memory"), Text("state")],
    spare: &["rows_in_memory", "term", "applied"],
    more: &[Text("placed"), Number("wal_bytes")],
};

fn nodes_of(status: &Status) -> Vec<Value> {
    let shown = |node: &NodeStatus| match (node.state.as_str(), node.answers) {
        ("gone", _) => "gone".to_owned(),
        ("active", true) => "ready".to_owned(),
        (state, true) => state.to_owned(),
        (_, false) => "does not answer".to_owned(),
    };
    let row = |n: &NodeStatus| {
        let leads = status.shards.iter().filter(|s| s.leader.as_deref() == Some(&n.name)).count();
        let holds = status.shards.iter().filter(|s| s.replicas.contains(&n.name)).count();
        let keeps = n.is_storage() || leads + holds > 0;
        json!({
            "node": n.name, "roles": n.roles, "state": shown(n), "leads": keeps.then_some(leads), "holds": keeps.then_some(holds),
            "http": n.http, "rpc": n.rpc, "version": n.version, "id": n.id, "incarnation": n.incarnation,
        })
    };
    // One that came back on an empty disk took the name of the one before.
    let is_replaced = |n: &&NodeStatus| n.state == "gone" && status.nodes.iter().any(|other| other.name == n.name && other.state != "gone");
    status.nodes.iter().filter(|n| !is_replaced(n)).map(row).collect()
}

fn shards_of(status: &Status) -> Vec<Value> {
    let row = |s: &ShardStatus| {
        let mut placed = s.placed.clone();
        placed.sort();
        let mut replicas = s.replicas.clone();
        replicas.sort();
        let state = match (status.trouble(s), &s.stopped, &s.leader) {
            (Some(trouble), ..) => trouble,
            (None, Some(why), _) => format!("a replica has stopped: {why}"),
            (None, None, _) if let Some(stalls) = s.stalls() => format!("a replica has no room: {stalls}"),
            (None, None, Some(leader)) if placed != replicas || !placed.contains(leader) => format!("moves to {}", s.placed.join(" ")),
            (None, None, _) => "fine".to_owned(),
        };
        json!({
            "shard": s.shard, "leader": s.leader, "replicas": replicas.join(" "), "term": s.term, "applied": s.applied,
            "rows_in_memory": s.rows_in_memory, "state": state, "placed": s.placed.join(" "), "wal_bytes": s.wal_bytes,
        })
    };
    status.shards.iter().map(row).collect()
}

pub(super) async fn move_shard(args: MoveArgs) -> anyhow::Result<()> {
    #[derive(serde::Deserialize)]
    struct Answer {
        /// A node of an earlier version does not say.
        #[serde(default)]
        leads_already: bool,
    }
    let MoveArgs { shard, node, from, server } = args;
    let client = server.client()?;
    let asked = serde_json::json!({"shard": shard, "to": node, "from": from});
    let Answer { leads_already } = serde_json::from_slice(&post(&client, "/cluster/v1/move", asked).await?)?;
    let told = match leads_already {
        true => format!("{node} leads shard {shard} already"),
        false => format!("shard {shard} is on its way to {node}: 'alluvium cluster status' shows it"),
    };
    Ok(writeln!(std::io::stderr(), "{told}")?)
}

pub(super) async fn split(args: SplitArgs) -> anyhow::Result<()> {
    #[derive(serde::Deserialize)]
    struct Answer {
        new_shard: u32,
    }
    let client = args.server.client()?;
    let mut err = std::io::stderr();
    let asked = serde_json::json!({"shard": args.shard, "at": args.at.map(|at| at.to_string())});
    let Answer { new_shard } = serde_json::from_slice(&post(&client, "/cluster/v1/split", asked).await?)?;
    if !args.wait {
        return Ok(writeln!(err, "shard {} gives a part to shard {new_shard}: 'alluvium cluster status' shows it", args.shard)?);
    }
    let bar = ProgressBar::new_spinner().with_message(format!("shard {} gives a part to shard {new_shard}", args.shard));
    bar.enable_steady_tick(LOOK_AGAIN / 4);
    while !status_at(&client).await?.shards.iter().any(|s| s.shard == new_shard && s.leader.is_some()) {
        tokio::time::sleep(LOOK_AGAIN).await;
    }
    bar.finish_and_clear();
    Ok(writeln!(err, "shard {} has given a part to shard {new_shard}", args.shard)?)
}

pub(super) async fn drain(args: DrainArgs) -> anyhow::Result<()> {
    let client = args.server.client()?;
    let mut err = std::io::stderr();
    post(&client, "/cluster/v1/drain", serde_json::json!({"node": args.node, "stop": args.stop})).await?;
    if args.stop {
        return Ok(writeln!(err, "{} takes part again", args.node)?);
    }
    if !args.wait {
        return Ok(writeln!(err, "{} gives away what it holds: 'alluvium cluster status' shows how far it is", args.node)?);
    }
    let (mut bar, mut told, mut looks_active) = (None::<ProgressBar>, None, 0);
    loop {
        let status = status_at(&client).await?;
        let left = status.held_by(&args.node).count() as u64;
        let bar = bar.get_or_insert_with(|| {
            let template = "{prefix} {wide_bar} {pos} of {len} shards have left · {elapsed}";
            ProgressBar::new(left)
                .with_prefix(args.node.clone())
                .with_style(ProgressStyle::with_template(template).expect("the template is constant"))
        });
        bar.set_position(bar.length().unwrap_or(left).saturating_sub(left));
        if status.does_without(&args.node) {
            bar.finish_and_clear();
            return Ok(writeln!(err, "{} holds nothing any more: it can be taken out", args.node)?);
        }
        let is_active = status.nodes.iter().any(|node| node.name == args.node && node.state == "active");
        looks_active = if is_active { looks_active + 1 } else { 0 };
        if looks_active == LOOKS_UNTIL_SURE {
            bar.finish_and_clear();
            return Err(
                Exit::Failed(format!("the drain of {} was stopped: it takes part again, and holds {left} shards", args.node)).into()
            );
        }
        let waits_for = status.undecided.or_else(|| (left == 0).then(|| format!("{} has yet to leave the metadata group", args.node)));
        if let Some(why) = waits_for.as_ref().filter(|_| waits_for != told) {
            bar.suspend(|| writeln!(err, "waiting: {why}"))?;
        }
        told = waits_for;
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

pub(super) async fn hand_over(args: HandOverArgs) -> anyhow::Result<()> {
    let client = args.server.client()?;
    let timeout_ms = u64::try_from(args.timeout.0.as_millis())?;
    let asked = post(&client, "/cluster/v1/hand_over", serde_json::json!({"timeout_ms": timeout_ms}));
    // A node that is just starting takes connections before it answers.
    match tokio::time::timeout(args.timeout.0 + HAND_OVER_SLACK, asked).await {
        Ok(handed_over) => handed_over?,
        Err(_) => anyhow::bail!("{} did not answer in time: it may be starting or stopping", client.url()),
    };
    Ok(writeln!(std::io::stderr(), "other nodes lead what this one led, and give nothing back for a minute")?)
}

pub(super) async fn recover(args: RecoverArgs) -> anyhow::Result<()> {
    let told = match (args.lost, args.data_dir) {
        (Lost::Metadata, Some(dir)) => {
            let _stopped = crate::commands::take_stopped(&dir)?;
            told_of_metadata(&cluster::recover_stopped(Arc::new(RealDisk), &dir).await?, None)
        }
        (Lost::Shard(_), Some(_)) => {
            let why = "a shard is recovered by a running node: --data-dir is for the metadata";
            return Err(Exit::Usage(why.to_owned()).into());
        }
        (lost, None) => {
            let client = args.server.client()?;
            let asked = match lost {
                Lost::Metadata => json!({"metadata": true, "accept_loss": args.accept_loss}),
                Lost::Shard(shard) => json!({"shard": shard, "accept_loss": args.accept_loss}),
            };
            let answer = post(&client, "/cluster/v1/recover", asked).await?;
            match lost {
                Lost::Metadata => told_of_metadata(&serde_json::from_slice(&answer)?, Some(client.url())),
                Lost::Shard(_) => told(&serde_json::from_slice(&answer)?),
            }
        }
    };
    Ok(writeln!(std::io::stdout(), "{told}")?)
}

/// What was lost of the metadata, in words, and what is to do next, and where: at the server that was `asked`, or, if none was, at the
/// stopped node once it runs.
fn told_of_metadata(recovered: &RecoveredMetadata, asked: Option<&str>) -> String {
    let RecoveredMetadata { lost, node, entry, shards } = recovered;
    let (next, at) = match asked {
        _ if shards.is_empty() => (String::new(), String::new()),
        Some(url) => ("\nthese shards have lost their majority too, and can be recovered now:".to_owned(), format!(" --url {url}")),
        None => (format!("\nthese shards have lost their majority too: start {node}, then recover them on its machine:"), String::new()),
    };
    let commands: String = shards.iter().map(|shard| format!("\n  alluvium cluster recover --accept-loss {shard}{at}")).collect();
    format!(
        "the metadata: given up on {}\nlost: what was decided after entry {entry} of its log, if anything was (databases, tables, columns, \
         tokens made and revoked, places of shards)\nit goes on with what {node} has{next}{commands}",
        lost.join(", ")
    )
}

/// What was lost, in words.
fn told(recovered: &Recovered) -> String {
    let Recovered { shard, hash_start, hash_last, lost, node, held } = recovered;
    let range = format!("routing hashes {hash_start:016x} to {hash_last:016x}");
    let lost = if lost.is_empty() { "no node".to_owned() } else { lost.join(", ") };
    match held {
        None => format!("shard {shard}: given up on {lost}\nlost: every row of {range}\nit begins empty on {node}"),
        Some(held) => {
            let until = match held.arrived_ns {
                Some(ns) => format!("entry {} of its log, whose last write arrived at {}", held.index, Timestamp(ns).to_rfc3339()),
                None => format!("entry {} of its log", held.index),
            };
            format!("shard {shard}: given up on {lost}\nlost: what came after {until}, of {range}\nit goes on with what {node} has")
        }
    }
}

#[cfg(test)]
mod tests {
    use cluster::Held;

    use super::*;

    #[test]
    fn a_terminal_of_80_columns_has_room_for_who_leads_and_holds() {
        let wide = |of: &Columns| of.sheet(&[of.shown.iter().map(|column| (column.name(), "x".repeat(12))).collect()]);
        let nodes = wide(&NODE);
        assert_eq!(nodes.draw_table(&mut Vec::new(), Some(80)).unwrap(), ["http", "rpc", "version"]);
        let shards = wide(&SHARD);
        assert_eq!(shards.draw_table(&mut Vec::new(), Some(80)).unwrap(), ["term", "rows_in_memory"]);
    }

    #[test]
    fn a_node_without_the_role_of_storage_shows_what_it_still_holds() {
        let node = |name: &str, roles: &str| {
            json!({
                "name": name, "id": name, "roles": roles, "http": "", "rpc": "", "state": "active", "answers": true, "incarnation": 1,
                "version": "",
            })
        };
        let status = json!({
            "cluster": "",
            "nodes": [node("keeps", "storage"), node("kept", "ingest"), node("never", "ingest")],
            "shards": [{
                "shard": 7, "leader": "keeps", "replicas": ["keeps", "kept"], "placed": ["keeps"], "term": 1, "applied": null,
                "rows_in_memory": 0, "wal_bytes": 0, "stopped": null,
            }],
        });
        let status: Status = serde_json::from_value(status).unwrap();
        let shown: Vec<Value> = nodes_of(&status).iter().map(|n| json!([n["leads"], n["holds"]])).collect();
        assert_eq!(shown, [json!([1, 1]), json!([0, 1]), json!([null, null])]);
    }

    #[test]
    fn what_is_lost_is_a_shard_or_the_metadata() {
        assert_eq!("metadata".parse(), Ok(Lost::Metadata));
        assert_eq!("17".parse(), Ok(Lost::Shard(17)));
        assert!("all".parse::<Lost>().unwrap_err().contains("'metadata'"));
    }

    #[test]
    fn who_has_recovered_the_metadata_is_told_which_shards_are_next_and_where() {
        let mut recovered = RecoveredMetadata { lost: vec!["s1".into(), "s2".into()], node: "s3".into(), entry: 41, shards: vec![0, 2] };
        let told = told_of_metadata(&recovered, Some("http://s3:2558"));
        assert!(told.starts_with("the metadata: given up on s1, s2\nlost: what was decided after entry 41 of its log"), "{told}");
        let next = [0, 2].map(|shard| format!("\n  alluvium cluster recover --accept-loss {shard} --url http://s3:2558")).concat();
        assert!(told.ends_with(&next), "{told}");
        let told = told_of_metadata(&recovered, None);
        assert!(told.contains("start s3, then recover them on its machine:\n  alluvium cluster recover --accept-loss 0\n"), "{told}");
        recovered.shards.clear();
        assert!(told_of_metadata(&recovered, None).ends_with("it goes on with what s3 has"));
    }

    #[test]
    fn what_is_lost_is_told_exactly() {
        let held = Some(Held { index: 42, arrived_ns: Some(1_780_000_000_000_000_007) });
        let mut recovered =
            Recovered { shard: 3, hash_start: 0, hash_last: u64::MAX / 2, lost: vec!["s1".into(), "s2".into()], node: "s3".into(), held };
        assert_eq!(
            told(&recovered),
            "shard 3: given up on s1, s2\nlost: what came after entry 42 of its log, whose last write arrived at \
             2026-05-28T20:26:40.000000007Z, of routing hashes 0000000000000000 to 7fffffffffffffff\nit goes on with what s3 has"
        );
        recovered.held = None;
        assert!(told(&recovered).contains("lost: every row of routing hashes 0000000000000000 to 7fffffffffffffff\nit begins empty on s3"));
    }
}
