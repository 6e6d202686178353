//! Points in: takes lines of devices, answers when they are safe.
//!
//! | file | answers |
//! |---|---|
//! | [`http`] | the write endpoints and the probes; which status an error has |
//! | `databases` | makes, lists and drops databases, as InfluxDB 3 does |
//! | [`request`] | what a write request asks for: dialect, database, precision |
//! | [`body`] | reads a body whole, inflating it, within its limits |
//! | [`admission`] | how many bytes may be in flight; beyond, refuse at once |
//! | [`line_protocol`] | text to batches, plus the lines refused and why |
//! | [`instants`] | nanoseconds for points that bring no time |
//! | `parsers` | parsers that wait for the next body |
//! | [`write`] | the journey: parse, agree on schema, route, propose, gather; of small bodies in bundles |
//! | [`request_id`] | the number by which a request is found again |
//! | `route` | batches to one part per shard |
//! | [`answer`] | the words of errors, as each kind of client expects them |
//! | [`refused`] | the last refused lines, for `system.refused_lines` |
//! | `warnings` | how many refusals a second the log is told of |
//! | `influxql` | the few InfluxQL statements that clients send |
//! | [`error`], [`metrics`] | why a request was not carried out; figures |
//!
//! `ingest` does not know that files exist, nor who can read points.

pub mod admission;
pub mod answer;
pub mod body;
mod databases;
pub mod error;
pub mod http;
mod influxql;
pub mod instants;
pub mod line_protocol;
pub mod metrics;
mod parsers;
pub mod refused;
pub mod request;
pub mod request_id;
mod route;
mod warnings;
pub mod write;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use cluster::{Clock, Cluster};
use model::Timestamp;

use crate::admission::Admission;
pub use crate::error::Error;
pub use crate::influxql::AskSql;
use crate::instants::Instants;
pub use crate::metrics::Metrics;
use crate::parsers::Parsers;
use crate::refused::{RefusedLines, RefusedRow};
pub use crate::request_id::{RequestId, RequestIds};
use crate::write::{Bundles, Written};

/// How points are taken.
#[derive(Clone)]
pub struct IngestOptions {
    /// Whether a write to an unknown database creates it.
    pub auto_create_databases: bool,
    /// Bytes that a body may have, before and after inflation.
    pub max_body_bytes: u64,
    /// Bytes that a line may have.
    pub max_line_bytes: usize,
    /// Bytes of all bodies that are being worked on; beyond it writes are refused at once.
    pub max_in_flight_bytes: u64,
    /// The time of day, for points that bring none.
    pub clock: Clock,
    /// This process's number among all that ever write here; take it at random.
    pub origin: u128,
}

/// This node's way in for points.
pub struct Ingest {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) options: IngestOptions,
    pub(crate) admission: Admission,
    pub(crate) metrics: Metrics,
    request_ids: RequestIds,
    pub(crate) next_sequence: AtomicU64,
    draining: AtomicBool,
    pub(crate) started: Instant,
    /// The same moment as the time of day.
    pub(crate) started_at: Timestamp,
    pub(crate) ask_sql: OnceLock<AskSql>,
    pub(crate) parsers: Parsers,
    pub(crate) bundles: Bundles,
    pub(crate) instants: Instants,
    refused: RefusedLines,
}

impl Ingest {
    /// Writes into `cluster`.
    pub fn new(cluster: Arc<Cluster>, options: IngestOptions) -> Arc<Ingest> {
        let admission = Admission::new(options.max_in_flight_bytes);
        Arc::new(Ingest {
            cluster,
            metrics: Metrics::new(admission.clone()),
            admission,
            request_ids: RequestIds::new(options.origin as u64),
            next_sequence: AtomicU64::new(1),
            draining: AtomicBool::new(false),
            started: Instant::now(),
            started_at: (options.clock)(),
            ask_sql: OnceLock::new(),
            parsers: Parsers::default(),
            bundles: Bundles::default(),
            instants: Instants::default(),
            refused: RefusedLines::default(),
            options,
        })
    }

    /// An id that no other request gets.
    pub fn next_request_id(&self) -> RequestId {
        self.request_ids.next()
    }

    /// Tells who can read points, for `SHOW TAG VALUES` and the like; once.
    pub fn ask_by(&self, ask_sql: AskSql) {
        assert!(self.ask_sql.set(ask_sql).is_ok(), "who can read points is wired once");
    }

    /// Takes no more writes: `/ready` and new writes are answered 503 from here on, those under way are finished.
    pub fn drain(&self) {
        self.draining.store(true, Relaxed);
    }

    /// An error once the node drains.
    pub(crate) fn takes_writes(&self) -> Result<(), Error> {
        if self.draining.load(Relaxed) { Err(Error::ShuttingDown) } else { Ok(()) }
    }

    /// The time of day, as points get it that bring none.
    pub fn now(&self) -> Timestamp {
        (self.options.clock)()
    }

    /// Figures for `/metrics`.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// The bound on bodies in flight, and how much of it is taken.
    pub fn admission(&self) -> &Admission {
        &self.admission
    }

    /// The last refused lines, oldest first; none of a database that was dropped since.
    pub fn refused_lines(&self) -> Vec<RefusedRow> {
        let (catalog, mut rows) = (self.cluster.catalog(), self.refused.snapshot());
        rows.retain(|row| row.database_id.is_none_or(|id| catalog.database(&row.database).is_some_and(|database| database.id == id)));
        rows
    }

    pub(crate) fn keep_refused(&self, database: &str, written: &Written, id: RequestId) {
        let database_id = self.cluster.catalog().database(database).map(|database| database.id);
        let database: Arc<str> = database.into();
        self.refused.keep(written.refused.iter().map(|line| RefusedRow {
            time: written.arrived,
            database: database.clone(),
            database_id,
            line_number: line.line_number as u64,
            line: line.original_line.as_str().into(),
            reason: line.reason.as_str().into(),
            request_id: id.as_str().into(),
        }));
    }
}
