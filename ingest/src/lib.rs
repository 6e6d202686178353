//! The write path: parses line protocol, routes points to shards and acknowledges them once they
//! are durable.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`write`] | the stages of a write: parse, update the schema, partition, propose, collect results; coalescing of small bodies |
//! | [`line_protocol`] | parses text into batches and reports rejected lines |
//! | [`admission`] | limits the bytes in flight and rejects the excess immediately |
//! | `timestamps` | assigns timestamps to points that have none |
//! | `rejected_lines` | recently rejected lines, for `system.rejected_lines` |
//! | [`error`], [`metrics`] | request-level errors; Prometheus metrics |
//!
//! This crate does not depend on the file layout or on the query engine.

pub mod admission;
pub mod answer;
pub mod body;
mod databases;
pub mod error;
pub mod http;
mod influxql;
pub mod line_protocol;
pub mod metrics;
pub mod rejected_lines;
pub mod request;
pub mod request_id;
pub mod timestamps;
mod warnings;
pub mod write;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use cluster::{Clock, Cluster};
use model::Timestamp;

use crate::admission::AdmissionController;
pub use crate::error::Error;
pub use crate::influxql::SqlRunner;
use crate::line_protocol::pool::ParserPool;
pub use crate::metrics::Metrics;
use crate::rejected_lines::{RejectedLineLog, RejectedLineRecord};
pub use crate::request_id::{RequestId, RequestIdGenerator};
use crate::timestamps::TimestampAllocator;
use crate::write::{WriteCoalescer, WriteSummary};

/// Configuration of the write path.
#[derive(Clone)]
pub struct IngestOptions {
    /// Whether a write to an unknown database creates it.
    pub auto_create_databases: bool,
    /// Maximum body size in bytes, before and after decompression.
    pub max_body_bytes: u64,
    /// Maximum line length in bytes.
    pub max_line_bytes: usize,
    /// Maximum total size in bytes of the bodies in flight. Writes beyond it are rejected
    /// immediately.
    pub max_in_flight_bytes: u64,
    /// Wall clock, used for points without a timestamp.
    pub clock: Clock,
    /// Identifies this process among all that ever write to the cluster. Choose it at random.
    pub producer_id: u128,
}

/// The write service of a node.
pub struct Ingest {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) options: IngestOptions,
    pub(crate) admission: AdmissionController,
    pub(crate) metrics: Metrics,
    request_ids: RequestIdGenerator,
    pub(crate) next_sequence: AtomicU64,
    draining: AtomicBool,
    pub(crate) started: Instant,
    /// Wall-clock equivalent of `started`.
    pub(crate) started_at: Timestamp,
    pub(crate) sql_runner: OnceLock<SqlRunner>,
    pub(crate) parsers: ParserPool,
    pub(crate) coalescer: WriteCoalescer,
    pub(crate) timestamps: TimestampAllocator,
    rejected_log: RejectedLineLog,
}

impl Ingest {
    /// Creates a service that writes to `cluster`.
    pub fn new(cluster: Arc<Cluster>, options: IngestOptions) -> Arc<Ingest> {
        let admission = AdmissionController::new(options.max_in_flight_bytes);
        Arc::new(Ingest {
            cluster,
            metrics: Metrics::new(admission.clone()),
            admission,
            request_ids: RequestIdGenerator::new(options.producer_id as u64),
            next_sequence: AtomicU64::new(1),
            draining: AtomicBool::new(false),
            started: Instant::now(),
            started_at: (options.clock)(),
            sql_runner: OnceLock::new(),
            parsers: ParserPool::default(),
            coalescer: WriteCoalescer::default(),
            timestamps: TimestampAllocator::default(),
            rejected_log: RejectedLineLog::default(),
            options,
        })
    }

    /// Returns a new unique request id.
    pub fn next_request_id(&self) -> RequestId {
        self.request_ids.next()
    }

    /// Sets the callback that runs SQL for InfluxQL statements such as `SHOW TAG VALUES`.
    ///
    /// # Panics
    ///
    /// Panics if called more than once.
    pub fn set_sql_runner(&self, sql_runner: SqlRunner) {
        assert!(
            self.sql_runner.set(sql_runner).is_ok(),
            "the SQL runner is already set"
        );
    }

    /// Starts draining: `/ready` and new writes get a 503, while writes in flight complete.
    pub fn drain(&self) {
        self.draining.store(true, Relaxed);
    }

    /// Returns an error if the node is draining.
    pub(crate) fn ensure_not_draining(&self) -> Result<(), Error> {
        if self.draining.load(Relaxed) {
            Err(Error::ShuttingDown)
        } else {
            Ok(())
        }
    }

    /// Returns the wall-clock time that is used for points without a timestamp.
    pub fn now(&self) -> Timestamp {
        (self.options.clock)()
    }

    /// Returns the metrics exported at `/metrics`.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Returns the admission controller for request bodies.
    pub fn admission(&self) -> &AdmissionController {
        &self.admission
    }

    /// Returns the recently rejected lines, oldest first. Lines of databases that have since been
    /// dropped are omitted.
    pub fn rejected_lines(&self) -> Vec<RejectedLineRecord> {
        let (catalog, mut rows) = (self.cluster.catalog(), self.rejected_log.snapshot());
        rows.retain(|row| {
            row.database_id.is_none_or(|id| {
                catalog
                    .database(&row.database)
                    .is_some_and(|database| database.id == id)
            })
        });
        rows
    }

    pub(crate) fn record_rejected_lines(
        &self,
        database: &str,
        summary: &WriteSummary,
        id: RequestId,
    ) {
        let database_id = self
            .cluster
            .catalog()
            .database(database)
            .map(|database| database.id);
        let database: Arc<str> = database.into();
        self.rejected_log
            .record(summary.rejected.iter().map(|line| RejectedLineRecord {
                time: summary.arrived_at,
                database: database.clone(),
                database_id,
                line_number: line.line_number as u64,
                line: line.original_line.as_str().into(),
                reason: line.reason.as_str().into(),
                request_id: id.as_str().into(),
            }));
    }
}
