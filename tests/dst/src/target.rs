//! The target of a replication: a map in memory, behind an unreliable link.
//!
//! A body belongs to the link from the moment at which it is sent. The world delivers it, so it also
//! arrives if its request has failed or its sender has been killed.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use arrow::array::AsArray;
use arrow::datatypes::{Float64Type, TimestampNanosecondType};
use cluster::replication::{Definition, Failure, FailureClass, PassBatch, Receipt, Remotes, Sink};
use futures::future::BoxFuture;
use model::Timestamp;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

/// The longest time in milliseconds after which a body takes effect. Senders allow for 30 seconds.
const MAX_DELAY_MS: u64 = 29_000;
/// The shares of requests that meet a fault. Each simulation has one of them.
const FAULT_SHARES: [f64; 3] = [0.01, 0.03, 0.1];

/// A device, a timestamp and the position of a field. A device's id starts with its table's name.
pub(crate) type Cell = (String, i64, usize);
/// The values of one request.
type Body = Vec<(Cell, f64)>;

/// The behavior of the link to the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    /// Every request succeeds.
    Healthy,
    /// Some requests fail or are delayed, and there are outages of several seconds.
    Unreliable,
    /// Every request fails without an effect.
    Down,
}

/// What happens to one request. Times count from its start.
struct Fate {
    /// The time at which the body takes effect, if it ever does.
    effect: Option<Duration>,
    response: Duration,
    failure: Option<FailureClass>,
}

/// The contents of the target, and the state of its link.
pub(crate) struct Target {
    /// The value that has arrived last for each field.
    pub(crate) values: BTreeMap<Cell, f64>,
    pub(crate) link: Link,
    /// The bodies that have yet to take effect, by the time of that.
    in_flight: BTreeMap<Duration, Vec<Body>>,
    /// The present or next outage.
    outage: std::ops::Range<Duration>,
    fault_share: f64,
    /// A digest of the time and size of every body.
    trace: DefaultHasher,
    rng: SmallRng,
}

impl Target {
    /// Applies the bodies that are due at the simulated time `now`, and schedules the next outage.
    pub(crate) fn advance(&mut self, now: Duration) {
        while let Some(due) = self.in_flight.first_entry().filter(|due| *due.key() <= now) {
            self.values.extend(due.remove().into_iter().flatten());
        }

        if now >= self.outage.end {
            let start = now + self.milliseconds(5_000, 90_000);
            self.outage = start..start + self.milliseconds(2_000, 8_000);
        }
    }

    /// Returns whether a body has yet to take effect.
    pub(crate) fn has_bodies_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Returns the number of rows that have a value.
    pub(crate) fn rows(&self) -> usize {
        let mut rows = Vec::from_iter(self.values.keys().map(|(device, time, _)| (device, time)));
        rows.dedup();
        rows.len()
    }

    /// Returns a digest of the time and size of every body.
    pub(crate) fn trace(&self) -> u64 {
        self.trace.finish()
    }

    fn milliseconds(&mut self, min: u64, max: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(min..=max))
    }

    fn is_down(&self, now: Duration) -> bool {
        match self.link {
            Link::Healthy => false,
            Link::Unreliable => self.outage.contains(&now),
            Link::Down => true,
        }
    }

    fn choose_fate(&mut self, now: Duration) -> Fate {
        let latency = self.milliseconds(5, 60);
        let has_fault = self.link == Link::Unreliable && self.rng.random_bool(self.fault_share);
        let delay = self.milliseconds(0, MAX_DELAY_MS);
        let classes = [FailureClass::Unreachable, FailureClass::Unavailable];
        let class = classes.choose(&mut self.rng).copied();

        let (effect, response, failure) = match has_fault.then(|| self.rng.random_range(0..8)) {
            _ if self.is_down(now) => (None, latency, Some(FailureClass::Unreachable)),
            None => (Some(latency), 2 * latency, None),
            Some(0 | 1) => (None, latency, class),
            // The response is lost.
            Some(2 | 3) => (Some(latency), 2 * latency, class),
            // A proxy reports an error, but still forwards the body.
            Some(4..=6) => (Some(delay), latency, class),
            // The target is slow. The sender may time out or be killed meanwhile.
            Some(_) => (Some(delay), delay + latency, None),
        };
        Fate {
            effect,
            response,
            failure,
        }
    }
}

/// A handle to the target, for the world and for every sender.
#[derive(Clone)]
pub(crate) struct SharedTarget(Arc<Mutex<Target>>);

impl SharedTarget {
    /// Returns an empty target with an unreliable link.
    pub(crate) fn new(seed: u64) -> SharedTarget {
        let mut rng = SmallRng::seed_from_u64(seed);
        SharedTarget(Arc::new(Mutex::new(Target {
            values: BTreeMap::new(),
            link: Link::Unreliable,
            in_flight: BTreeMap::new(),
            outage: Duration::ZERO..Duration::ZERO,
            fault_share: *FAULT_SHARES.choose(&mut rng).expect("there are choices"),
            trace: DefaultHasher::new(),
            rng,
        })))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Target> {
        self.0.lock().unwrap()
    }
}

impl Remotes for SharedTarget {
    fn connect(&self, _: &Definition) -> Box<dyn Sink> {
        Box::new(self.clone())
    }
}

impl Sink for SharedTarget {
    fn identify(&mut self) -> BoxFuture<'_, Result<Option<String>, Failure>> {
        Box::pin(async {
            let latency = self.lock().milliseconds(5, 60);
            sleep(latency).await;
            if self.lock().is_down(elapsed()) {
                return Err(Failure::new(FailureClass::Unreachable, "simulated outage"));
            }
            Ok(Some("centre".to_owned()))
        })
    }

    fn send(&mut self, tables: Vec<PassBatch>) -> BoxFuture<'_, Result<Receipt, Failure>> {
        let now = elapsed();
        let offered: usize = tables.iter().map(|rows| rows.batch.num_rows()).sum();
        assert!(offered > 0, "a sender has offered no rows");

        let mut target = self.lock();
        // About half of all requests take every row.
        let rows = target.rng.random_range(1..=2 * offered).min(offered);
        let fate = target.choose_fate(now);
        (now, rows).hash(&mut target.trace);
        let body = body_of(&tables, rows);
        tracing::debug!(effect = ?fate.effect, failure = ?fate.failure, offered, ?body, "sending");
        if let Some(effect) = fate.effect {
            target.in_flight.entry(now + effect).or_default().push(body);
        }
        drop(target);

        Box::pin(async move {
            sleep(fate.response).await;
            // The world's clock can be a tick behind that of a host.
            self.lock().advance(elapsed());
            match fate.failure {
                Some(class) => Err(Failure::new(class, "simulated failure")),
                None => Ok(Receipt {
                    rows,
                    ..Receipt::default()
                }),
            }
        })
    }

    fn report(&mut self, _: Timestamp) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// Returns the simulated time of the calling host.
fn elapsed() -> Duration {
    turmoil::sim_elapsed().expect("senders run on a host")
}

/// Returns the values of the first `count` rows.
fn body_of(tables: &[PassBatch], count: usize) -> Body {
    let rows = tables
        .iter()
        .flat_map(|rows| (0..rows.batch.num_rows()).map(move |row| (rows, row)));

    let mut body = Body::new();
    for (PassBatch { table, batch, .. }, row) in rows.take(count) {
        let times = batch.column(0).as_primitive::<TimestampNanosecondType>();
        let device = batch.column(1).as_string_view().value(row);
        assert!(
            device.starts_with(&*table.name),
            "a row of device {device} was sent to table {}",
            table.name
        );

        for (field, column) in batch.columns()[2..].iter().enumerate() {
            if column.is_valid(row) {
                let value = column.as_primitive::<Float64Type>().value(row);
                body.push(((device.to_owned(), times.value(row), field), value));
            }
        }
    }
    body
}
