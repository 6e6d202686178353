//! What a node that follows the group is told: the commands decided since it last heard, where they are at hand, else the whole
//! state.
//!
//! ```text
//! POST /peer/v1/metadata/after/N?commands  -> {"age_ms": 5, "shown": null, "decided": {"since": N, "next": M, "entries": [[N, [command, …]], …]}}
//! POST /peer/v1/metadata/after/N           -> {"age_ms": 5, "shown": {"next": M, "state": …}}
//! ```
//!
//! The first form may be answered like the second, which is all that older programs ask for and answer.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::command::{Command, OVERHEAD_BYTES, bytes_of};
use super::machine::Shown;
use super::{Member, Metadata, State, follow};
use crate::directory::blocking::blocking;
use crate::{Error, Result, group};

/// Bytes of commands that are kept for those who follow, about. Who lacks more gets the whole state.
const RECENT_BYTES: usize = 4 << 20;

/// What a node says to one that follows it.
#[derive(Serialize, Deserialize)]
pub(crate) struct News {
    /// How old this is: since the group's leader said it.
    pub(crate) age_ms: u64,
    /// The state, if it is newer and its commands are not at hand.
    pub(crate) shown: Option<Shown>,
    /// What has led to the newest state.
    #[serde(default)]
    pub(crate) decided: Option<Decisions>,
}

/// All that was decided by some entries of the group's log.
#[derive(Serialize, Deserialize)]
pub(crate) struct Decisions {
    /// The first entry.
    pub(super) since: u64,
    /// One above the last.
    pub(super) next: u64,
    /// Those with commands.
    pub(super) entries: Vec<Entry>,
}

/// An entry's index, and its commands.
type Entry = (u64, Arc<[Command]>);

/// Whoever asks for news.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listener {
    /// It takes commands.
    Current,
    /// Its program knows whole states only.
    Older,
}

impl Listener {
    /// By the query of its request.
    pub(crate) fn of(query: Option<&str>) -> Listener {
        if query == Some("commands") { Listener::Current } else { Listener::Older }
    }
}

impl Metadata {
    /// Where news of the state show up.
    pub(crate) fn news(&self) -> tokio::sync::watch::Receiver<u64> {
        self.published.next.subscribe()
    }

    /// The state and how far it is.
    pub(super) fn shown(&self) -> Shown {
        // Under the lock of `next`, so that the two belong together.
        let next = self.published.next.borrow();
        Shown { next: *next, state: State::clone(&self.state()) }
    }

    /// The same as text, if it is newer than `after`. It may be long: it is made on a thread of its own, and once for all who ask
    /// at the same time.
    pub(crate) async fn shown_after(&self, after: u64) -> Result<Option<Bytes>> {
        let mut encoded = self.encoded.lock().await;
        let shown = self.shown();
        let next = shown.next;
        if next <= after {
            return Ok(None);
        }
        let at_hand = encoded.as_ref().filter(|(of, _)| *of == next).and_then(|(_, text)| text.upgrade());
        let text = match at_hand {
            Some(text) => text,
            None => blocking(move || Ok(Arc::from(serde_json::to_vec(&shown).expect("writing to memory")))).await?,
        };
        *encoded = Some((next, Arc::downgrade(&text)));
        Ok(Some(Bytes::from_owner(text)))
    }

    /// What is newer than `after`, for a node that follows this one, as soon as there is something. Refused where this node has
    /// not heard of a member that has a leader for too long: nodes that follow each other would all stay as they are.
    pub(crate) async fn news_for_peer(&self, after: u64, listener: Listener) -> Result<Vec<Bytes>> {
        let old = || Error::NoMetadataLeader { why: "this node has heard nothing of the metadata group for too long".to_owned() };
        self.age().ok_or_else(old)?;
        let _ = tokio::time::timeout(follow::PATIENCE, self.news().wait_for(|&next| next > after)).await;
        // What is told grows older while it is written down.
        let (age, since) = (self.age().ok_or_else(old)?, Instant::now());
        let decided = self.published.decided_from(after).filter(|_| listener == Listener::Current);
        let whole = match &decided {
            Some(_) => None,
            None => self.shown_after(after).await?,
        };
        Ok(answer((age + since.elapsed()).as_millis() as u64, whole, decided))
    }

    /// How old at most what this node shows is; `None`: too old to tell others.
    fn age(&self) -> Option<Duration> {
        // A member that was let go, or is cut off, still takes whom it followed for its leader: only the leader itself knows,
        // and as long as a majority says so.
        let of_leader = |member: &Member| group::age_as_leader(&member.raft, &member.log);
        let of_others = || self.published.fresh.lock().map(|fresh| fresh.elapsed());
        self.member.as_ref().and_then(of_leader).or_else(of_others).filter(|age| *age <= follow::TOO_OLD)
    }
}

/// The pieces of an answer; `whole` is a [`Shown`] as text.
fn answer(age_ms: u64, whole: Option<Bytes>, decided: Option<Decisions>) -> Vec<Bytes> {
    match whole {
        Some(whole) => vec![format!("{{\"age_ms\":{age_ms},\"shown\":").into(), whole, Bytes::from_static(b"}")],
        None => vec![serde_json::to_vec(&News { age_ms, shown: None, decided }).expect("writing to memory").into()],
    }
}

/// The newest commands.
#[derive(Default)]
pub(super) struct Recent {
    /// All that was decided by this entry and later ones is here.
    since: u64,
    entries: VecDeque<Entry>,
    bytes: usize,
}

impl Recent {
    /// Of what was decided before this entry nothing is known but what it has led to.
    pub(super) fn begin_at(&mut self, next: u64) {
        *self = Recent { since: next, ..Recent::default() };
    }

    pub(super) fn push(&mut self, index: u64, commands: Arc<[Command]>) {
        if commands.is_empty() {
            return;
        }
        self.bytes += size(&commands);
        self.entries.push_back((index, commands));
        while self.bytes > RECENT_BYTES
            && let Some((index, commands)) = self.entries.pop_front()
        {
            self.bytes -= size(&commands);
            self.since = index + 1;
        }
    }

    /// What was decided by an entry and later ones; `None`: not all of it is here any more.
    pub(super) fn at_hand(&self, first: u64) -> Option<Vec<Entry>> {
        (first >= self.since).then(|| self.entries.iter().filter(|(index, _)| *index >= first).cloned().collect())
    }
}

fn size(commands: &[Command]) -> usize {
    OVERHEAD_BYTES + commands.iter().map(bytes_of).sum::<usize>()
}
