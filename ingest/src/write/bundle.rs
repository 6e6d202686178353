//! Small bodies that arrive together make the journey as one: one parse, one part a shard.
//!
//! A part of one line costs nearly what one of fifty does, in every node and log on its way. There is no timer: a bundle goes when the
//! tasks that are ready have had their turn, and never waits for another bundle. Each body is answered as soon as the shards that it has
//! rows for have answered, and hears nothing of the others.
//!
//! It refuses no line, agrees on no column and sends nothing again: a body that needs any of that goes on alone. See `docs/decisions/0017`.

use std::sync::Arc;

use bytes::Bytes;
use cluster::{Applied, ShardMap};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hashbrown::HashMap;
use model::{DatabaseSchema, Timestamp};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Arrival, Left, Sent, gather};
use crate::Ingest;
use crate::admission::Admitted;
use crate::error::Error;
use crate::line_protocol::{Body, ParsedBundle, Precision, Taken};
use crate::request::WriteRequest;
use crate::route::{Rows, route};

/// Bytes of a body that joins a bundle; a larger one is worth parts of its own.
const SMALL_BODY_BYTES: usize = 16 << 10;
/// Bytes of text with which a bundle is full: the next one may be parsed on another core.
const BUNDLE_BYTES: usize = 128 << 10;
/// Bodies with which it is full, likewise.
const BUNDLE_BODIES: usize = 256;
/// Times that all tasks which are ready get their turn before a bundle goes: see `TURNS` of a shard's queue. More than there: a
/// body that joins here is spared a parse and parts of its own too.
const TURNS: usize = 4;

/// The bundle of each database that bodies may still join.
#[derive(Default)]
pub(crate) struct Bundles {
    forming: Mutex<HashMap<String, Bundle>>,
}

#[derive(Default)]
struct Bundle {
    bodies: Vec<Waiting>,
    bytes: usize,
}

struct Waiting {
    text: Bytes,
    precision: Precision,
    arrival: Timestamp,
    /// Goes back with the answer: the rows of a request that is given up count for as long as they are held.
    share: Admitted,
    answer: oneshot::Sender<(Option<Bundled>, Admitted)>,
}

/// What became of a body that went with a bundle.
pub(super) struct Bundled {
    /// What it was parsed with.
    pub(super) database: Arc<DatabaseSchema>,
    pub(super) taken: Taken,
    /// By the answers of its own shards.
    pub(super) left: Result<Left, Error>,
}

/// A body whose rows are on their way.
struct Proposed {
    body: Waiting,
    taken: Taken,
    /// Its rows whose shard has not answered.
    unanswered: usize,
}

/// A part with its answer.
struct Answered {
    /// The position of its shard in the map.
    owner: u32,
    sent: Sent,
    answer: cluster::Result<Applied>,
}

impl Waiting {
    fn tell(self, bundled: Option<Bundled>) {
        // A writer that went away does not need its answer.
        let _ = self.answer.send((bundled, self.share));
    }
}

impl Ingest {
    /// A key numbers the parts of its own body, and a trace follows them. Where room is short, each body is asked what it would wait for.
    pub(super) fn may_be_bundled(&self, body: &[u8], key: Option<&str>) -> bool {
        body.len() <= SMALL_BODY_BYTES && key.is_none() && cluster::trace::current().is_none() && !self.admission.is_half_full()
    }

    /// Proposes the rows of a body with those of others. `None`: nothing of it was proposed, it has to go alone.
    pub(super) async fn write_bundled(
        self: &Arc<Self>,
        request: &WriteRequest<'_>,
        text: Bytes,
        arrival: Timestamp,
        admitted: &mut Admitted,
    ) -> Result<Option<Bundled>, Error> {
        let (answer, answered) = oneshot::channel();
        self.join(&request.database, Waiting { text, precision: request.precision, arrival, share: admitted.take(), answer });
        let ended = |_| cluster::Error::TryAgain("the write ended without an answer, it may or may not be stored".to_owned());
        let (bundled, share) = answered.await.map_err(ended)?;
        *admitted = share;
        Ok(bundled)
    }

    /// A bundle has a task of its own, so that a writer who goes away leaves nobody waiting.
    fn join(self: &Arc<Self>, database: &str, body: Waiting) {
        let mut is_first = false;
        let mut forming = self.bundles.forming.lock();
        let bundle = forming.entry_ref(database).or_insert_with(|| {
            is_first = true;
            Bundle::default()
        });
        bundle.bytes += body.text.len();
        bundle.bodies.push(body);
        let full = (bundle.bytes >= BUNDLE_BYTES || bundle.bodies.len() >= BUNDLE_BODIES).then(|| std::mem::take(bundle));
        drop(forming);
        if let Some(full) = full {
            tokio::spawn(self.clone().send(database.to_owned(), full.bodies));
        }
        if is_first {
            tokio::spawn(self.clone().send_in_time(database.to_owned()));
        }
    }

    async fn send_in_time(self: Arc<Self>, database: String) {
        for _ in 0..TURNS {
            tokio::task::yield_now().await;
        }
        let bundle = self.bundles.forming.lock().remove(&database).expect("only this task removes it");
        self.send(database, bundle.bodies).await;
    }

    /// Parses, routes and proposes; ends when each body is answered or given up.
    #[tracing::instrument(name = "bundle", level = "debug", skip(self, bodies), fields(bodies = bodies.len()))]
    async fn send(self: Arc<Self>, database: String, mut bodies: Vec<Waiting>) {
        bodies.retain(|body| !body.answer.is_closed());
        let Some(arrived) = bodies.first().map(|body| body.arrival) else { return };
        let Some(database) = self.cluster.catalog().database(&database).cloned() else {
            return bodies.into_iter().for_each(|body| body.tell(None));
        };
        let map = self.cluster.shard_map();
        let ParsedBundle { batches, taken, owners } = self.parse_bundle(&database, &map, &bodies);
        let mut proposed = Vec::with_capacity(bodies.len());
        for (body, taken) in bodies.into_iter().zip(taken) {
            match taken {
                Some(taken) => proposed.push(Proposed { body, unanswered: taken.rows.len(), taken }),
                None => body.tell(None),
            }
        }
        if proposed.is_empty() {
            return;
        }
        self.metrics.bundle_bodies.observe(proposed.len() as f64);
        let write = |part| {
            let (sent, (shard, part)) = self.numbered(part, |_| None, arrived);
            let (owner, cluster) = (map.position(sent.range.start) as u32, &self.cluster);
            async move { Answered { owner, sent, answer: cluster.write(shard, part).await } }
        };
        let parts = route(batches, &map, database.id, &Rows::All).into_iter().map(write).collect();
        tell_each(proposed, parts, &owners, &database).await;
    }

    fn parse_bundle(&self, database: &Arc<DatabaseSchema>, map: &ShardMap, bodies: &[Waiting]) -> ParsedBundle {
        let bodies: Vec<Body<'_>> =
            bodies.iter().map(|body| Body { text: &body.text, precision: body.precision, arrival: body.arrival }).collect();
        let options = self.parse_options(bodies[0].precision, database, map, Arrival { at: bodies[0].arrival, counted_from: None });
        let mut parser = self.parsers.take(database.id);
        let parsed = parser.parse_bundle(&bodies, &options);
        self.parsers.give_back(database.id, parser);
        parsed
    }
}

/// Tells each body what its own shards say, once all of them have. When nobody waits any more, the parts that are left are given up.
async fn tell_each(
    mut proposed: Vec<Proposed>,
    mut parts: FuturesUnordered<impl Future<Output = Answered>>,
    owners: &[u32],
    database: &Arc<DatabaseSchema>,
) {
    let mut answers = Vec::with_capacity(parts.len());
    while let Some(waiting) = proposed.iter_mut().find(|proposed| !proposed.body.answer.is_closed()) {
        let answered = tokio::select! {
            biased;
            answered = parts.next() => answered.expect("each row is in a part"),
            () = waiting.body.answer.closed() => continue,
        };
        let owner = answered.owner;
        answers.push(answered);
        let has_all = |body: &mut Proposed| {
            body.unanswered -= owners[body.taken.rows.clone()].iter().filter(|of_row| **of_row == owner).count();
            body.unanswered == 0
        };
        for Proposed { body, taken, .. } in proposed.extract_if(.., has_all) {
            let own = answers.iter().filter(|answered| owners[taken.rows.clone()].contains(&answered.owner));
            let left = gather(own.map(|own| (own.sent.clone(), own.answer.as_ref().cloned().map_err(cluster::Error::again))));
            body.tell(Some(Bundled { database: database.clone(), taken, left }));
        }
    }
}
