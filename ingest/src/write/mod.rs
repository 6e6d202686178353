//! The journey of one body: parse, agree on schema, route, propose, gather.
//!
//! Everything that can refuse a line comes before the first propose (docs/rules.md#8), so `accept_partial=false` is decided
//! while nothing is stored. The answer is made of [`Applied`](cluster::Applied) values only: what has none is unknown, and
//! unknown beats refused. A body is atomic per shard: nobody sees some of the rows that it brings to one, and no crash leaves some.
//!
//! Small bodies share the first try with others: `bundle.rs`.

mod bundle;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cluster::shard_map::ShardRange;
use cluster::{Applied, Outcome, RetryWindow, ShardMap, WritePart};
use model::schema::{DEFAULT_DATABASE, DEFAULT_ROUTING_TAG};
use model::{DatabaseId, DatabaseSchema, ErrorKind, ShardId, Timestamp};
use xxhash_rust::xxh3::Xxh3;

use self::bundle::Bundled;
pub(crate) use self::bundle::Bundles;
use crate::Ingest;
use crate::admission::Admitted;
use crate::error::Error;
use crate::line_protocol::{LineLimits, ParseOptions, Parsed, Precision, RefusedLine};
use crate::request::WriteRequest;
use crate::route::{Rows, ShardPart, route};

/// When a body arrived.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    at: Timestamp,
    /// What the times of points that bring none are counted from, once that is known: they are given once, however often the body
    /// is parsed.
    counted_from: Option<Timestamp>,
}

/// What became of a body.
#[derive(Debug)]
pub struct Written {
    /// When the body arrived: the time of points that bring none.
    pub arrived: Timestamp,
    /// Lines that hold a point or were meant to.
    pub lines: u64,
    /// Lines that were refused for what they say.
    pub refused_lines: u64,
    /// The first of them, in order.
    pub refused: Vec<RefusedLine>,
    /// Whether the good lines are stored, durable and visible; otherwise nothing is.
    pub stored: bool,
}

/// Bodies larger than this are parsed beside the connections' threads.
const LARGE_BODY_BYTES: usize = 4 << 20;

/// How long a body waits that was parsed and has stored nothing. It may not have waited at all, and its connection have the next at hand:
/// that would keep the thread from all other sockets. To yield is not enough: hyper wakes its own task, and a busy runtime seldom looks
/// at sockets.
const PAUSE: Duration = Duration::from_millis(1);

/// Times that new columns are asked for: should others keep changing the same tables meanwhile, the request gives up.
const AGREEMENTS: usize = 4;

/// The number of no database: they begin with 1.
const NO_DATABASE: DatabaseId = DatabaseId(0);

/// Times that rows are routed: again by the map that made the one before stale.
const ROUTES: usize = 4;

/// How long rows wait for the new map of a shard that is being split.
const SPLIT_PATIENCE: Duration = Duration::from_secs(10);

impl Ingest {
    /// Stores the points of `body`. Returns when each is durable and visible, or refused, or when that cannot be said.
    ///
    /// `key` is the request's `Idempotency-Key`: within a day, a repeat of the same body with the same key stores nothing again.
    /// `admitted` is the body's share of what may be in flight: it grows with the values that the body becomes.
    pub async fn write(
        self: &Arc<Self>,
        request: &WriteRequest<'_>,
        body: Bytes,
        key: Option<&str>,
        admitted: &mut Admitted,
    ) -> Result<Written, Error> {
        let started = Instant::now();
        let arrived = (self.options.clock)();
        let bundled = match self.may_be_bundled(&body, key) {
            true => self.write_bundled(request, body.clone(), arrived, admitted).await?,
            false => None,
        };
        let written = match bundled {
            Some(Bundled { left: Ok(left), taken, .. }) if left.is_empty() => {
                Written { arrived, lines: taken.rows.len() as u64, refused_lines: 0, refused: Vec::new(), stored: true }
            }
            // Boxed: every small write would hold its room.
            bundled => {
                let written = Box::pin(self.write_alone(request, &body, key, arrived, bundled, admitted)).await;
                if !written.as_ref().is_ok_and(|written| written.stored) {
                    tokio::time::sleep(PAUSE).await;
                }
                written?
            }
        };
        self.metrics.observe(started.elapsed());
        Ok(written)
    }

    /// Stores the points of a body in parts of their own: all, or those that its bundle has left.
    async fn write_alone(
        self: &Arc<Self>,
        request: &WriteRequest<'_>,
        body: &Bytes,
        key: Option<&str>,
        arrived: Timestamp,
        bundled: Option<Bundled>,
        admitted: &mut Admitted,
    ) -> Result<Written, Error> {
        let mut arrival = Arrival { at: arrived, counted_from: bundled.as_ref().and_then(|bundled| bundled.taken.counted_from) };
        let origin = key.map(|key| origin_of(request, key, body));
        let known = self.cluster.catalog().database(&request.database).cloned();
        let (mut rows, mut database) = match (bundled, known) {
            // A dropped table may have been another body's: the metadata is not asked before this one's own parts say so.
            (Some(Bundled { database, left, .. }), _) => (self.rows_left(&left?, &database).await?, database),
            (None, Some(database)) => (Rows::All, database),
            // Boxed: it is seldom asked for, and every write would hold its room.
            (None, None) => match Box::pin(self.refused_before_it_is_there(request, body, &mut arrival, admitted)).await? {
                Some(refused) => return Ok(refused),
                None => (Rows::All, self.database(&request.database).await?),
            },
        };
        // The ranges that have stored a part under the request's key.
        let mut keyed: Vec<ShardRange> = Vec::new();
        for _ in 0..ROUTES {
            let map = self.cluster.shard_map();
            let known = database.id;
            let parsed;
            (parsed, database) = self.parse_agreed(request, database, &map, body, &mut arrival, admitted).await?;
            if database.id != known {
                // In another database of the same name devices have other places, and none of them has been stored.
                rows = Rows::All;
            }
            let rows_parsed = parsed.rows;
            let mut written = nothing_stored(arrival.at, &parsed);
            if written.refused_lines > 0 && !request.accept_partial {
                return match &rows {
                    Rows::All => Ok(written),
                    // Other shards have stored their parts already, so it cannot be said that nothing is stored.
                    Rows::In { ranges, .. } => Err(Error::Moving { shard: ranges[0].shard }),
                };
            }
            // Nothing of the rows: a retry may have fewer, where a table was dropped or a retention has passed since. Only a database
            // that was made anew has never had them.
            let number = origin.map(|origin| (origin, u64::from(database.id.0)));
            let parts = route(parsed.batches, &map, database.id, &rows);
            if matches!(rows, Rows::All) {
                keyed.clear();
            }
            let before = keyed.len();
            keyed.extend(number.iter().flat_map(|_| &parts).map(|part| part.range.clone()));
            // A second part under the same key would be taken for a repeat of the first.
            let is_first =
                |range: &ShardRange| !keyed[..before].iter().any(|stored| stored.start <= range.last && range.start <= stored.last);
            let left = self.propose(parts, |range| number.filter(|_| is_first(range)), arrival.at).await?;
            if left.is_empty() {
                written.stored = rows_parsed > 0;
                return Ok(written);
            }
            let sent = keyed.split_off(before);
            keyed.extend(sent.into_iter().filter(|range| left.ranges().all(|left| left != range)));
            rows = self.rows_left(&left, &database).await?;
            if !left.dropped.is_empty() {
                // This node had not heard of it yet.
                Box::pin(self.cluster.refresh()).await?;
                let before = std::mem::replace(&mut database, self.database(&request.database).await?);
                if before.id != database.id {
                    rows = Rows::All;
                }
            }
        }
        match rows {
            Rows::In { ranges, .. } => Err(Error::Moving { shard: ranges[0].shard }),
            Rows::All => Err(Error::SchemaMoving { database: database.name.to_string() }),
        }
    }

    /// The rows, parsed with `database`, that are to be routed again, once this node knows the map to route them by.
    async fn rows_left(&self, left: &Left, database: &DatabaseSchema) -> Result<Rows, Error> {
        if !left.moved.is_empty() && !self.cluster.wait_for_other_ranges(&left.moved, SPLIT_PATIENCE).await {
            return Err(Error::Moving { shard: left.moved[0].shard });
        }
        let newest_table = database.tables.values().map(|table| table.id).max().expect("the parts were of some table");
        Ok(Rows::In { ranges: left.ranges().cloned().collect(), newest_table })
    }

    /// What is said of a body of which nothing would be stored in a database that is not there: it does not come to be by that.
    async fn refused_before_it_is_there(
        self: &Arc<Self>,
        request: &WriteRequest<'_>,
        body: &Bytes,
        arrival: &mut Arrival,
        admitted: &mut Admitted,
    ) -> Result<Option<Written>, Error> {
        if !self.may_create(&request.database) {
            return Ok(None);
        }
        let empty = DatabaseSchema {
            id: NO_DATABASE,
            name: (&*request.database).into(),
            routing_tag: DEFAULT_ROUTING_TAG.into(),
            retention_ns: None,
            tables: BTreeMap::new(),
        };
        if self.cluster.has_full_schema() {
            // Every line would be refused, and there may be room again without this node having heard of it.
            Box::pin(self.cluster.refresh()).await?;
        }
        let parsed = self.parse(request.precision, &Arc::new(empty), &self.cluster.shard_map(), body, arrival, admitted).await?;
        let decided = parsed.refused_lines > 0 && (parsed.needs.is_empty() || !request.accept_partial);
        Ok(decided.then(|| nothing_stored(arrival.at, &parsed)))
    }

    /// The database as it is agreed now; created where it is not there and may be.
    async fn database(&self, name: &str) -> Result<Arc<DatabaseSchema>, Error> {
        match self.cluster.catalog().database(name) {
            Some(database) => Ok(database.clone()),
            None if self.may_create(name) => self.cluster.create_database(name, None, None).await.map_err(|error| match error {
                // Somebody has dropped it again already.
                cluster::Error::NoDatabase { name } => Error::SchemaMoving { database: name },
                error => error.into(),
            }),
            None => self.known_after_all(name).await,
        }
    }

    /// Whether a write makes a database that is not there. The default one is there for whoever asks, so for whoever writes too.
    fn may_create(&self, name: &str) -> bool {
        self.options.auto_create_databases || name == DEFAULT_DATABASE
    }

    /// A database that this node does not know: another may have made it just now, and a client that is told it is not
    /// there throws its points away.
    async fn known_after_all(&self, name: &str) -> Result<Arc<DatabaseSchema>, Error> {
        // Boxed: it is seldom asked for, and every write would hold its room.
        Box::pin(self.cluster.refresh()).await?;
        let catalog = self.cluster.catalog();
        catalog.database(name).cloned().ok_or_else(|| match name.rsplit_once('/') {
            Some((database, policy)) if catalog.database(database).is_some() => {
                Error::NoPolicy { database: database.to_owned(), policy: policy.to_owned() }
            }
            _ => cluster::Error::NoDatabase { name: name.to_owned() }.into(),
        })
    }

    /// Parses `body` into batches whose columns are all agreed. Also gives the database that they are of: it may have been made anew.
    async fn parse_agreed(
        self: &Arc<Self>,
        request: &WriteRequest<'_>,
        mut database: Arc<DatabaseSchema>,
        map: &Arc<ShardMap>,
        body: &Bytes,
        arrival: &mut Arrival,
        admitted: &mut Admitted,
    ) -> Result<(Parsed, Arc<DatabaseSchema>), Error> {
        let was_full = self.cluster.has_full_schema();
        let mut parsed = self.parse(request.precision, &database, map, body, arrival, admitted).await?;
        if parsed.schema_refuses {
            // Clients throw away what is refused, and what stands in its way may have been dropped without this node having heard of it.
            Box::pin(self.cluster.refresh()).await?;
            let newest = self.database(&database.name).await?;
            if may_fit_since((&database, was_full), (&newest, self.cluster.has_full_schema())) {
                database = newest;
                // The next parse counts its own.
                parsed.batches = Vec::new();
                parsed = self.parse(request.precision, &database, map, body, arrival, admitted).await?;
            }
        }
        for _ in 0..AGREEMENTS {
            let decided = parsed.refused_lines > 0 && !request.accept_partial;
            if parsed.needs.is_empty() || decided {
                return Ok((parsed, database));
            }
            // Columns that cannot be added are refused line by line next time: by then the catalog says what they conflict with.
            let agreed = match self.cluster.add_columns(&database.name, std::mem::take(&mut parsed.needs)).await {
                Ok(agreed) => agreed.catalog.database(&database.name).cloned(),
                // Dropped since this node heard of it: as for rows of known columns, it is made anew where it may be.
                Err(cluster::Error::NoDatabase { .. }) => None,
                Err(error) => return Err(error.into()),
            };
            database = match agreed {
                Some(database) => database,
                None => {
                    Box::pin(self.cluster.refresh()).await?;
                    self.database(&database.name).await?
                }
            };
            parsed = self.parse(request.precision, &database, map, body, arrival, admitted).await?;
        }
        Err(Error::SchemaMoving { database: database.name.to_string() })
    }

    async fn parse(
        self: &Arc<Self>,
        precision: Precision,
        database: &Arc<DatabaseSchema>,
        map: &Arc<ShardMap>,
        body: &Bytes,
        arrival: &mut Arrival,
        admitted: &mut Admitted,
    ) -> Result<Parsed, Error> {
        let parsed = match body.len() {
            ..=LARGE_BODY_BYTES => self.parse_here(precision, database, map, body, *arrival, admitted)?,
            _ => self.parse_beside(precision, database, map, body, *arrival, admitted).await?,
        };
        arrival.counted_from = parsed.counted_from;
        Ok(parsed)
    }

    /// [`parse_here`](Ingest::parse_here), beside the connections' threads.
    async fn parse_beside(
        self: &Arc<Self>,
        precision: Precision,
        database: &Arc<DatabaseSchema>,
        map: &Arc<ShardMap>,
        body: &Bytes,
        arrival: Arrival,
        admitted: &mut Admitted,
    ) -> Result<Parsed, Error> {
        let (ingest, database, map, body) = (self.clone(), database.clone(), map.clone(), body.clone());
        // Should this request be given up meanwhile, the parser holds the share until it is done.
        let share = admitted.take();
        let parsing = tokio::task::spawn_blocking(move || {
            let parsed = ingest.parse_here(precision, &database, &map, &body, arrival, &share);
            (parsed, share)
        });
        let (parsed, share) = parsing.await.expect("the parser does not panic");
        *admitted = share;
        parsed
    }

    fn parse_here(
        &self,
        precision: Precision,
        database: &Arc<DatabaseSchema>,
        map: &ShardMap,
        body: &[u8],
        arrival: Arrival,
        admitted: &Admitted,
    ) -> Result<Parsed, Error> {
        let options = ParseOptions { admitted: Some(admitted), ..self.parse_options(precision, database, map, arrival) };
        let mut parser = self.parsers.take(database.id);
        let parsed = parser.parse(body, &options);
        self.parsers.give_back(database.id, parser);
        parsed
    }

    fn parse_options<'a>(
        &'a self,
        precision: Precision,
        database: &'a Arc<DatabaseSchema>,
        map: &'a ShardMap,
        arrival: Arrival,
    ) -> ParseOptions<'a> {
        ParseOptions {
            precision,
            arrival: arrival.counted_from.unwrap_or(arrival.at),
            instants: arrival.counted_from.is_none().then_some(&self.instants),
            schema: Some(database),
            cutoff: self.cluster.cutoff(database),
            limits: LineLimits {
                line_bytes: self.options.max_line_bytes,
                full_schema: self.cluster.has_full_schema(),
                ..LineLimits::default()
            },
            map: Some(map),
            admitted: None,
        }
    }

    /// Proposes the parts to their shards, all at once. Gives the ranges whose rows are not stored. `number` gives that of a request
    /// with a key, for a range: who numbers it, and its number.
    async fn propose(
        &self,
        mut parts: Vec<ShardPart>,
        number: impl Fn(&ShardRange) -> Option<(u128, u64)>,
        arrived: Timestamp,
    ) -> Result<Left, Error> {
        // A body keeps its share while it waits for a leader: those of one shard must not take the room of all others.
        if self.admission.is_half_full()
            && let Some(part) = parts.iter().find(|part| self.cluster.is_stalled(part.range.shard))
        {
            return Err(Error::Stalled { shard: part.range.shard });
        }
        // A single part, which most requests are, needs no gathering.
        if parts.len() == 1 {
            let (sent, (shard, part)) = self.numbered(parts.remove(0), &number, arrived);
            return gather([(sent, self.cluster.write(shard, part).await)]);
        }
        let (sent, parts): (Vec<Sent>, Vec<_>) = parts.into_iter().map(|part| self.numbered(part, &number, arrived)).unzip();
        gather(sent.into_iter().zip(self.cluster.write_all(parts).await))
    }

    /// A part as its shard takes it, and what is to be known when it is answered.
    fn numbered(
        &self,
        part: ShardPart,
        number: impl Fn(&ShardRange) -> Option<(u128, u64)>,
        arrived: Timestamp,
    ) -> (Sent, (ShardId, WritePart)) {
        let ShardPart { range, batches } = part;
        let number = number(&range);
        let (origin, sequence, retry_window) = match number {
            Some((origin, sequence)) => (origin, sequence, RetryWindow::Day),
            None => (self.options.origin, self.next_sequence.fetch_add(1, Relaxed), RetryWindow::Recent),
        };
        let rows: usize = number.map_or(0, |_| batches.iter().map(|batch| batch.rows()).sum());
        let part = WritePart { origin, sequence, arrived, range_version: range.version, retry_window, batches };
        let shard = range.shard;
        (Sent { range, rows }, (shard, part))
    }
}

/// Whether lines that the schema refused may fit by now. Given are their database as it was and is, and whether all databases together took
/// and take what they may.
fn may_fit_since(before: (&Arc<DatabaseSchema>, bool), newest: (&Arc<DatabaseSchema>, bool)) -> bool {
    !Arc::ptr_eq(before.0, newest.0) || (before.1 && !newest.1)
}

/// What is said of a body until something of it is stored.
fn nothing_stored(arrived: Timestamp, parsed: &Parsed) -> Written {
    Written {
        arrived,
        lines: (parsed.rows + parsed.refused_lines) as u64,
        refused_lines: parsed.refused_lines as u64,
        refused: parsed.refused.clone(),
        stored: false,
    }
}

/// A part that waits for its answer.
#[derive(Clone)]
struct Sent {
    range: ShardRange,
    /// Rows that its shard has to have stored under the number of a request with a key.
    rows: usize,
}

/// Ranges whose parts must be sent again.
#[derive(Default)]
struct Left {
    /// By a new map.
    moved: Vec<ShardRange>,
    /// By a new catalog.
    dropped: Vec<ShardRange>,
}

impl Left {
    fn ranges(&self) -> impl Iterator<Item = &ShardRange> {
        self.moved.iter().chain(&self.dropped)
    }

    fn is_empty(&self) -> bool {
        self.moved.is_empty() && self.dropped.is_empty()
    }
}

/// What must be sent again; an error if there was any, one that may pass before one that stays.
fn gather(answers: impl IntoIterator<Item = (Sent, cluster::Result<Applied>)>) -> Result<Left, Error> {
    let mut left = Left::default();
    let mut worst: Option<Error> = None;
    for (sent, answer) in answers {
        let error = match answer {
            Err(error) => Error::from(error),
            Ok(applied) => match applied.outcome() {
                // A shard that knows the number tells what it has stored under it.
                Outcome::Stored { rows } if (*rows as usize) < sent.rows => Error::AnsweredBefore,
                Outcome::Stored { .. } => continue,
                Outcome::WrongRange { .. } => {
                    left.moved.push(sent.range);
                    continue;
                }
                Outcome::Dropped => {
                    left.dropped.push(sent.range);
                    continue;
                }
                Outcome::Done | Outcome::Ignored => unreachable!("a write is stored, or nothing of it is"),
            },
        };
        if worst.as_ref().is_none_or(|w| w.kind() != ErrorKind::TryAgain) {
            worst = Some(error);
        }
    }
    let first_left = left.ranges().next().map(|range| range.shard);
    match (worst, first_left) {
        // Rows that were never stored are sent again first: whoever is refused throws the body away.
        (Some(Error::AnsweredBefore), Some(shard)) => Err(Error::Moving { shard }),
        (worst, _) => worst.map_or(Ok(left), Err),
    }
}

/// Who numbers the parts of a request that has a key: the same key with another body is another request. Each shard gets one part
/// of it, and a shard that was split off remembers what the whole one has stored.
fn origin_of(request: &WriteRequest<'_>, key: &str, body: &[u8]) -> u128 {
    let mut hash = Xxh3::new();
    for text in [&*request.database, key] {
        hash.update(&(text.len() as u64).to_le_bytes());
        hash.update(text.as_bytes());
    }
    hash.update(&[request.precision as u8, u8::from(request.accept_partial)]);
    hash.update(body);
    hash.digest128()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_lines_may_fit_once_there_is_room_for_the_schema_again() {
        let database = |id| {
            let (name, routing_tag) = (DEFAULT_DATABASE.into(), DEFAULT_ROUTING_TAG.into());
            Arc::new(DatabaseSchema { id: DatabaseId(id), name, routing_tag, retention_ns: None, tables: BTreeMap::new() })
        };
        let (old, new) = (database(1), database(2));
        let cases = [
            ((&old, true), (&old, false), true),
            ((&old, true), (&old, true), false),
            ((&old, false), (&old, true), false),
            ((&old, false), (&old, false), false),
            ((&old, true), (&new, true), true),
        ];
        for (before, newest, may_fit) in cases {
            assert_eq!(may_fit_since(before, newest), may_fit, "{before:?} {newest:?}");
        }
    }
}
