//! The table of a cluster's nodes that is drawn anew each second, on a terminal, and lines that stay above it, anywhere.
//!
//! A terminal may not be read for a while (Ctrl-S, a window that hangs), and then whoever writes to it waits. So a thread of its own
//! writes: the cluster goes on meanwhile, and tables that would come late are left out.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use console::Term;
use http::Method;
use tokio::task::JoinHandle;

use super::members::Member;
use crate::client::{Client, ServerArgs, whole};
use crate::operate::Status;
use crate::print::{Sheet, thousands};

const PERIOD: Duration = Duration::from_secs(1);
/// Where nobody looks, it is enough to see within this time that a node has ended.
const PERIOD_UNSEEN: Duration = Duration::from_millis(100);
/// A node that does not answer within this time is shown without figures.
const ASK_WITHIN: Duration = Duration::from_millis(700);
/// A terminal that is read has taken everything by then.
const WRITTEN_WITHIN: Duration = Duration::from_millis(100);

/// What is known of a node's process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// It runs.
    Running,
    /// It has ended, and how.
    Ended(String),
}

/// The table.
pub(super) struct Live {
    term: Option<Term>,
    /// Lines of the table that is there.
    lines: usize,
    /// What is to stand above the next one.
    said: String,
    /// The last one on its way to the terminal.
    writing: Option<JoinHandle<()>>,
    /// By node: a figure that only grows, and when it was read.
    counted: BTreeMap<String, (u64, Instant)>,
}

impl Live {
    pub(super) fn new() -> Live {
        let term = Term::stdout();
        Live { term: term.is_term().then_some(term), lines: 0, said: String::new(), writing: None, counted: BTreeMap::new() }
    }

    pub(super) fn period(&self) -> Duration {
        if self.term.is_some() { PERIOD } else { PERIOD_UNSEEN }
    }

    /// Has a line printed above the next table, on standard error.
    pub(super) fn say(&mut self, line: &str) {
        self.said.push_str(line);
        self.said.push('\n');
    }

    /// Prints what was said, and draws the table in the place of the last one; without nodes there is none.
    pub(super) async fn show(&mut self, nodes: &[(Member, State)]) {
        if !self.has_written().await {
            return;
        }
        let table = self.table(nodes).await;
        let (term, said) = (self.term.clone(), std::mem::take(&mut self.said));
        let lines = std::mem::replace(&mut self.lines, table.iter().filter(|byte| **byte == b'\n').count());
        if lines > 0 || !said.is_empty() || !table.is_empty() {
            // A terminal that cannot be written to shows nothing anyway.
            self.writing = Some(tokio::task::spawn_blocking(move || drop(write(term.as_ref(), lines, &said, &table))));
        }
    }

    /// Prints what is still to be said, without a table: the end of the process takes with it what is not written yet.
    pub(super) async fn end(&mut self) {
        self.show(&[]).await;
        self.has_written().await;
    }

    /// Whether the terminal has taken what was last shown; it gets a moment for it.
    async fn has_written(&mut self) -> bool {
        if let Some(writing) = &mut self.writing
            && tokio::time::timeout(WRITTEN_WITHIN, writing).await.is_err()
        {
            return false;
        }
        self.writing = None;
        true
    }

    /// The table as a terminal shows it; nothing where there is no terminal or no node.
    async fn table(&mut self, nodes: &[(Member, State)]) -> Vec<u8> {
        let Some(term) = self.term.clone().filter(|_| !nodes.is_empty()) else { return Vec::new() };
        let running: Vec<&Member> = nodes.iter().filter(|(_, state)| *state == State::Running).map(|(m, _)| m).collect();
        let (figures, status) = tokio::join!(
            futures::future::join_all(nodes.iter().map(|(member, state)| async move {
                let runs = *state == State::Running;
                if runs { tokio::time::timeout(ASK_WITHIN, figures(member)).await.ok().flatten() } else { None }
            })),
            status(&running),
        );
        let furthest = furthest(figures.iter().flatten());
        let rows = nodes.iter().zip(figures).map(|((member, state), f)| self.row(member, state, f, status.as_ref(), &furthest)).collect();
        let mut text = Vec::new();
        Sheet::of_words(&["node", "role", "state", "leads", "holds", "rows/s", "lag"], rows)
            .draw_table(&mut text, Some(usize::from(term.size().1).max(20)))
            .expect("writing to memory does not fail");
        text
    }

    fn row(
        &mut self,
        member: &Member,
        state: &State,
        figures: Option<Figures>,
        status: Option<&Status>,
        furthest: &Applied,
    ) -> Vec<String> {
        let shown = match (state, &figures) {
            (State::Ended(how), _) => how.clone(),
            (State::Running, None) => "does not answer".to_owned(),
            (State::Running, Some(figures)) if figures.ready => "ready".to_owned(),
            (State::Running, Some(_)) => "not ready".to_owned(),
        };
        let keeps = member.role == "storage";
        let count = |of: fn(&crate::operate::ShardStatus, &str) -> bool| match status {
            Some(status) if keeps => status.shards.iter().filter(|s| of(s, &member.id)).count().to_string(),
            _ => String::new(),
        };
        let leads = count(|s, id| s.leader.as_deref() == Some(id));
        let holds = count(|s, id| s.replicas.iter().any(|r| r == id));
        let rate = figures.as_ref().and_then(|f| self.rate(&member.id, f.counted)).map(thousands).unwrap_or_default();
        let lag = figures.filter(|_| keeps).map(|f| thousands(f.lag(furthest))).unwrap_or_default();
        vec![member.id.clone(), member.role.clone(), shown, leads, holds, rate, lag]
    }

    fn rate(&mut self, id: &str, counted: u64) -> Option<u64> {
        let now = Instant::now();
        let (before, at) = self.counted.insert(id.to_owned(), (counted, now))?;
        let seconds = now.duration_since(at).as_secs_f64();
        (seconds > 0.0).then(|| (counted.saturating_sub(before) as f64 / seconds) as u64)
    }
}

/// Puts a table in the place of the last one, which has so many lines, and what is said above it.
fn write(term: Option<&Term>, lines: usize, said: &str, table: &[u8]) -> io::Result<()> {
    if let Some(term) = term {
        term.clear_last_lines(lines)?;
    }
    io::stderr().write_all(said.as_bytes())?;
    match term {
        Some(mut term) => term.write_all(table),
        None => Ok(()),
    }
}

/// What a node's `/ready` and `/metrics` say.
struct Figures {
    ready: bool,
    /// Lines taken, rows kept or rows read, by role.
    counted: u64,
    /// How far its replicas are.
    applied: Applied,
}

/// The last entry applied, by shard.
type Applied = BTreeMap<String, u64>;

impl Figures {
    /// Entries that others have applied and this node has not.
    fn lag(&self, furthest: &Applied) -> u64 {
        self.applied.iter().map(|(shard, index)| furthest.get(shard).unwrap_or(index).saturating_sub(*index)).sum()
    }
}

/// How far the furthest replica of each shard is.
fn furthest<'a>(all: impl Iterator<Item = &'a Figures>) -> Applied {
    let mut furthest = Applied::new();
    for (shard, index) in all.flat_map(|figures| &figures.applied) {
        let of = furthest.entry(shard.clone()).or_default();
        *of = (*of).max(*index);
    }
    furthest
}

async fn figures(member: &Member) -> Option<Figures> {
    let client = client_of(member)?;
    let ready = client.send(Method::GET, "/ready", &[], &[], "").await.is_ok();
    let text = whole(client.send(Method::GET, "/metrics", &[], &[], "").await.ok()?).await.ok()?;
    let text = std::str::from_utf8(&text).ok()?;
    let name = match member.role.as_str() {
        "ingest" => "alluvium_ingest_lines_total",
        "query" => "alluvium_query_rows_scanned_total",
        _ => "alluvium_applied_rows_total",
    };
    Some(Figures { ready, counted: sum(text, name).unwrap_or(0), applied: by_label(text, "alluvium_shard_applied_index").collect() })
}

/// A metric's values with their labels as they are written.
fn by_label<'a>(text: &'a str, name: &'a str) -> impl Iterator<Item = (String, u64)> + 'a {
    text.lines().filter_map(move |line| {
        let rest = line.strip_prefix(name)?;
        let (labels, value) = match rest.split_once('}') {
            Some((labels, value)) if labels.starts_with('{') => (&labels[1..], value),
            _ => ("", rest),
        };
        Some((labels.to_owned(), value.strip_prefix(' ')?.parse::<f64>().ok()? as u64))
    })
}

/// The sum of a metric over its labels, if it is there.
fn sum(text: &str, name: &str) -> Option<u64> {
    by_label(text, name).map(|(_, value)| value).reduce(|a, b| a + b)
}

/// The cluster as the first node that answers sees it.
async fn status(running: &[&Member]) -> Option<Status> {
    for member in running {
        let client = client_of(member)?;
        let asked = async { whole(client.send(Method::GET, "/cluster/v1/status", &[], &[], "").await.ok()?).await.ok() };
        if let Ok(Some(text)) = tokio::time::timeout(ASK_WITHIN, asked).await {
            return serde_json::from_slice(&text).ok();
        }
    }
    None
}

fn client_of(member: &Member) -> Option<Client> {
    Client::new(&ServerArgs { url: member.http.clone(), db: String::new(), token: admin_token(), ca_file: None }).ok()
}

/// The token that the nodes were given through the environment, or else the one that commands would show.
fn admin_token() -> Option<String> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let of_file = || std::fs::read_to_string(variable("ALLUVIUM_ADMIN_TOKEN_FILE")?).ok();
    let token = variable("ALLUVIUM_ADMIN_TOKEN").or_else(of_file).or_else(|| variable("ALLUVIUM_TOKEN"))?;
    Some(token.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_came_while_the_terminal_was_not_read_is_printed_at_the_end() {
        let (reader, unread) = std::sync::mpsc::sync_channel::<()>(0);
        let writing = tokio::task::spawn_blocking(move || assert!(unread.recv().is_err()));
        let mut live = Live { term: None, writing: Some(writing), ..Live::new() };
        live.say("storage-1 was killed");
        live.show(&[]).await;
        assert_eq!(live.said, "storage-1 was killed\n");
        drop(reader);
        while !live.writing.as_ref().is_some_and(JoinHandle::is_finished) {
            tokio::task::yield_now().await;
        }
        live.end().await;
        assert_eq!(live.said, "");
    }

    #[test]
    fn a_metric_is_summed_over_its_labels() {
        let text = "# TYPE a_total counter\na_total{x=\"1\"} 2\na_total{x=\"2\"} 3\nab_total 7\nb 1.5\n";
        assert_eq!(sum(text, "a_total"), Some(5));
        assert_eq!(sum(text, "b"), Some(1));
        assert_eq!(sum(text, "a"), None);
        assert_eq!(by_label(text, "a_total").next(), Some(("x=\"1\"".to_owned(), 2)));
    }
}
