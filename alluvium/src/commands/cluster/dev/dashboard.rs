//! Live dashboard of `cluster dev`: a node table that is redrawn every second on a terminal, and
//! event messages that are printed above it (or on their own without a terminal).
//!
//! Terminal writes can block (Ctrl-S, a frozen window), so they run on a blocking thread. The
//! supervisor keeps running meanwhile and skips the frames that it cannot draw.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use client::Client;
use console::Term;
use tokio::task::JoinHandle;

use super::topology::Member;
use crate::output::table::{TextTable, format_thousands};
use server::admin::ClusterStatus;

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Refresh interval without a terminal, where a refresh only has to detect exited nodes.
const HEADLESS_REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for fetching a node's stats. A node that exceeds it is shown without stats.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(700);
/// Time after which a pending terminal write is considered blocked.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);

/// State of a node's process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProcessState {
    /// The process is running.
    Running,
    /// The process has exited. Holds a description of the exit status.
    Exited(String),
}

/// Live table of the nodes of a development cluster.
pub(crate) struct Dashboard {
    term: Option<Term>,
    /// Height of the table currently on screen.
    lines: usize,
    /// Messages to print above the next table.
    messages: String,
    /// Terminal write in progress, if any.
    pending_write: Option<JoinHandle<()>>,
    /// Last sample of each node's row counter.
    last_samples: BTreeMap<String, RowCountSample>,
}

struct RowCountSample {
    row_count: u64,
    at: Instant,
}

impl Dashboard {
    pub(crate) fn new() -> Dashboard {
        let term = Term::stdout();
        Dashboard {
            term: term.is_term().then_some(term),
            lines: 0,
            messages: String::new(),
            pending_write: None,
            last_samples: BTreeMap::new(),
        }
    }

    pub(crate) fn refresh_interval(&self) -> Duration {
        if self.term.is_some() {
            REFRESH_INTERVAL
        } else {
            HEADLESS_REFRESH_INTERVAL
        }
    }

    /// Queues a line to be printed to stderr above the next table.
    pub(crate) fn queue_message(&mut self, line: &str) {
        self.messages.push_str(line);
        self.messages.push('\n');
    }

    /// Prints the queued messages and redraws the table. An empty `nodes` clears the table.
    pub(crate) async fn refresh(&mut self, nodes: &[(Member, ProcessState)]) {
        if !self.wait_for_pending_write().await {
            return;
        }
        let table = self.render_table(nodes).await;
        let term = self.term.clone();
        let messages = std::mem::take(&mut self.messages);
        let lines = std::mem::replace(
            &mut self.lines,
            table.iter().filter(|byte| **byte == b'\n').count(),
        );
        if lines > 0 || !messages.is_empty() || !table.is_empty() {
            // Write errors are ignored: there is nowhere to report them.
            self.pending_write = Some(tokio::task::spawn_blocking(move || {
                drop(redraw(term.as_ref(), lines, &messages, &table))
            }));
        }
    }

    /// Clears the table and flushes the queued messages, which would otherwise be lost at exit.
    pub(crate) async fn finish(&mut self) {
        self.refresh(&[]).await;
        self.wait_for_pending_write().await;
    }

    /// Waits briefly for the pending terminal write and returns whether it has completed.
    async fn wait_for_pending_write(&mut self) -> bool {
        if let Some(pending_write) = &mut self.pending_write
            && tokio::time::timeout(WRITE_TIMEOUT, pending_write)
                .await
                .is_err()
        {
            return false;
        }
        self.pending_write = None;
        true
    }

    /// Renders the table. Returns no bytes if there is no terminal or no node.
    async fn render_table(&mut self, nodes: &[(Member, ProcessState)]) -> Vec<u8> {
        let Some(term) = self.term.clone().filter(|_| !nodes.is_empty()) else {
            return Vec::new();
        };

        let running: Vec<&Member> = nodes
            .iter()
            .filter(|(_, state)| *state == ProcessState::Running)
            .map(|(m, _)| m)
            .collect();
        let (stats, status) = tokio::join!(
            futures::future::join_all(nodes.iter().map(|(member, state)| async move {
                let is_running = *state == ProcessState::Running;
                if is_running {
                    tokio::time::timeout(REQUEST_TIMEOUT, fetch_node_stats(member))
                        .await
                        .ok()
                        .flatten()
                } else {
                    None
                }
            })),
            fetch_cluster_status(&running),
        );

        let max_applied = max_applied_indexes(stats.iter().flatten());
        let rows = nodes
            .iter()
            .zip(stats)
            .map(|((member, state), f)| {
                self.build_row(member, state, f, status.as_ref(), &max_applied)
            })
            .collect();

        let mut text = Vec::new();
        TextTable::from_strings(
            &[
                "node", "role", "state", "leaders", "replicas", "rows/s", "lag",
            ],
            rows,
        )
        .render_grid(&mut text, Some(usize::from(term.size().1).max(20)))
        .expect("writing to a Vec cannot fail");
        text
    }

    fn build_row(
        &mut self,
        member: &Member,
        state: &ProcessState,
        stats: Option<NodeStats>,
        status: Option<&ClusterStatus>,
        max_applied: &AppliedIndexes,
    ) -> Vec<String> {
        let state_label = match (state, &stats) {
            (ProcessState::Exited(description), _) => description.clone(),
            (ProcessState::Running, None) => "unresponsive".to_owned(),
            (ProcessState::Running, Some(stats)) if stats.ready => "ready".to_owned(),
            (ProcessState::Running, Some(_)) => "not ready".to_owned(),
        };

        let is_storage = member.role == "storage";
        let count = |predicate: fn(&server::admin::ShardStatus, &str) -> bool| match status {
            Some(status) if is_storage => status
                .shards
                .iter()
                .filter(|s| predicate(s, &member.id))
                .count()
                .to_string(),
            _ => String::new(),
        };
        let leaders = count(|s, id| s.leader.as_deref() == Some(id));
        let replicas = count(|s, id| s.replicas.iter().any(|r| r == id));

        let rate = stats
            .as_ref()
            .and_then(|f| self.update_rate(&member.id, f.row_count))
            .map(format_thousands)
            .unwrap_or_default();
        let lag = stats
            .filter(|_| is_storage)
            .map(|f| format_thousands(f.lag(max_applied)))
            .unwrap_or_default();

        vec![
            member.id.clone(),
            member.role.clone(),
            state_label,
            leaders,
            replicas,
            rate,
            lag,
        ]
    }

    fn update_rate(&mut self, id: &str, row_count: u64) -> Option<u64> {
        let now = Instant::now();
        let sample = RowCountSample { row_count, at: now };
        let previous = self.last_samples.insert(id.to_owned(), sample)?;
        let seconds = now.duration_since(previous.at).as_secs_f64();
        (seconds > 0.0)
            .then(|| (row_count.saturating_sub(previous.row_count) as f64 / seconds) as u64)
    }
}

/// Erases the previous table, which is `lines` high, then writes the messages and the new table.
fn redraw(term: Option<&Term>, lines: usize, messages: &str, table: &[u8]) -> io::Result<()> {
    if let Some(term) = term {
        term.clear_last_lines(lines)?;
    }
    io::stderr().write_all(messages.as_bytes())?;
    match term {
        Some(mut term) => term.write_all(table),
        None => Ok(()),
    }
}

/// Stats scraped from a node's `/ready` and `/metrics` endpoints.
struct NodeStats {
    ready: bool,
    /// Lines ingested, rows applied or rows scanned, depending on the node's role.
    row_count: u64,
    /// Applied index of each replica on the node.
    applied: AppliedIndexes,
}

/// Applied log index by shard.
type AppliedIndexes = BTreeMap<String, u64>;

impl NodeStats {
    /// Returns the total number of log entries by which this node trails the most advanced
    /// replicas.
    fn lag(&self, max_applied: &AppliedIndexes) -> u64 {
        self.applied
            .iter()
            .map(|(shard, index)| {
                max_applied
                    .get(shard)
                    .unwrap_or(index)
                    .saturating_sub(*index)
            })
            .sum()
    }
}

/// Returns the highest applied index of each shard across all nodes.
fn max_applied_indexes<'a>(all: impl Iterator<Item = &'a NodeStats>) -> AppliedIndexes {
    let mut max_applied = AppliedIndexes::new();
    for (shard, index) in all.flat_map(|stats| &stats.applied) {
        let max_index = max_applied.entry(shard.clone()).or_default();
        *max_index = (*max_index).max(*index);
    }
    max_applied
}

async fn fetch_node_stats(member: &Member) -> Option<NodeStats> {
    let client = client_for(member)?;
    let ready = client.get("/ready").await.is_ok();
    let text = client.get("/metrics").await.ok()?;
    let text = std::str::from_utf8(&text).ok()?;
    let name = match member.role.as_str() {
        "ingest" => "alluvium_ingest_lines_total",
        "query" => "alluvium_query_rows_scanned_total",
        _ => "alluvium_applied_rows_total",
    };
    Some(NodeStats {
        ready,
        row_count: sum_metric(text, name).unwrap_or(0),
        applied: parse_samples(text, "alluvium_shard_applied_index").collect(),
    })
}

/// Parses the samples of a metric into (raw label string, value) pairs.
fn parse_samples<'a>(text: &'a str, name: &'a str) -> impl Iterator<Item = (String, u64)> + 'a {
    text.lines().filter_map(move |line| {
        let rest = line.strip_prefix(name)?;
        let (labels, value) = match rest.split_once('}') {
            Some((labels, value)) if labels.starts_with('{') => (&labels[1..], value),
            _ => ("", rest),
        };
        Some((
            labels.to_owned(),
            value.strip_prefix(' ')?.parse::<f64>().ok()? as u64,
        ))
    })
}

/// Returns the sum of a metric over all label sets, or `None` if the metric is absent.
fn sum_metric(text: &str, name: &str) -> Option<u64> {
    parse_samples(text, name)
        .map(|(_, value)| value)
        .reduce(|a, b| a + b)
}

/// Fetches the cluster status from the first node that responds.
async fn fetch_cluster_status(running: &[&Member]) -> Option<ClusterStatus> {
    for member in running {
        let client = client_for(member)?;
        let request = client.get("/cluster/v1/status");
        if let Ok(Ok(text)) = tokio::time::timeout(REQUEST_TIMEOUT, request).await {
            return serde_json::from_slice(&text).ok();
        }
    }
    None
}

pub(super) fn client_for(member: &Member) -> Option<Client> {
    Client::new(&member.http, admin_token(), None).ok()
}

/// Returns the admin token that the nodes inherit from the environment, falling back to
/// `ALLUVIUM_TOKEN`.
fn admin_token() -> Option<String> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let from_file = || std::fs::read_to_string(variable("ALLUVIUM_ADMIN_TOKEN_FILE")?).ok();
    let token = variable("ALLUVIUM_ADMIN_TOKEN")
        .or_else(from_file)
        .or_else(|| variable("ALLUVIUM_TOKEN"))?;
    Some(token.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_queued_while_terminal_is_blocked_are_flushed_on_finish() {
        let (reader, blocked) = std::sync::mpsc::sync_channel::<()>(0);
        let pending_write = tokio::task::spawn_blocking(move || assert!(blocked.recv().is_err()));
        let mut dashboard = Dashboard {
            term: None,
            pending_write: Some(pending_write),
            ..Dashboard::new()
        };
        dashboard.queue_message("storage-1 was killed");
        dashboard.refresh(&[]).await;
        assert_eq!(dashboard.messages, "storage-1 was killed\n");
        drop(reader);
        while !dashboard
            .pending_write
            .as_ref()
            .is_some_and(JoinHandle::is_finished)
        {
            tokio::task::yield_now().await;
        }
        dashboard.finish().await;
        assert_eq!(dashboard.messages, "");
    }

    #[test]
    fn metric_is_summed_over_labels() {
        let text =
            "# TYPE a_total counter\na_total{x=\"1\"} 2\na_total{x=\"2\"} 3\nab_total 7\nb 1.5\n";
        assert_eq!(sum_metric(text, "a_total"), Some(5));
        assert_eq!(sum_metric(text, "b"), Some(1));
        assert_eq!(sum_metric(text, "a"), None);
        assert_eq!(
            parse_samples(text, "a_total").next(),
            Some(("x=\"1\"".to_owned(), 2))
        );
    }
}
