//! The write path: decodes line protocol, JSON and Arrow, routes points to shards and acknowledges
//! them once they are durable.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`mod@write`] | the [`Ingest`] service and the stages of a write |
//! | [`formats`] | line protocol, JSON, Arrow, `COPY`, metrics and the records of Kafka |
//! | [`mapping`] | the options and topic templates that map messages and files to rows |
//! | [`rows`] | builds batches from records and reports rejected ones; the [`Decoder`] interface |
//! | [`admission`] | reads bodies within their limits, and rejects excess bytes in flight immediately |
//! | [`rejected_lines`] | recently rejected lines, for `system.rejected_lines` |
//! | [`error`], [`metrics`] | request-level errors; Prometheus metrics |
//!
//! This crate does not depend on HTTP, the file layout or the query engine.

pub mod admission;
pub mod error;
pub mod formats;
pub mod mapping;
pub mod metrics;
pub mod rejected_lines;
pub mod rows;
pub mod write;

pub use crate::error::Error;
pub use crate::formats::arrow::ArrowDecoder;
pub use crate::formats::json::JsonDecoder;
pub use crate::formats::samples::{OtlpDecoder, OtlpJsonDecoder, RemoteWriteDecoder};
pub use crate::metrics::Metrics;
pub use crate::rows::{AttributeRows, Decoder, LineProtocolDecoder, TaggedLines};
pub use crate::write::{BatchOptions, Ingest, IngestOptions, WriteRequest, WriteSummary};
