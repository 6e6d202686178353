//! The write path: decodes line protocol, JSON and Arrow, routes points to shards and acknowledges
//! them once they are durable.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`mod@write`] | the [`Ingest`] service and the stages of a write |
//! | [`line_protocol`] | parses text into batches and reports rejected lines; the [`Decoder`] interface |
//! | [`json`], [`arrow_stream`] | the decoders of the other formats |
//! | [`samples`] | the decoders of Prometheus remote write and OTLP metrics |
//! | [`copy`] | decodes the data of PostgreSQL's `COPY` into Arrow batches |
//! | [`framed`], [`record_origin`] | decodes the records of a log such as Kafka; derives their times |
//! | [`mapping`] | the options that map messages and files to rows; times and numbers in text |
//! | [`body`] | reads and decompresses a body within its size limit and admission permit |
//! | [`admission`] | limits the bytes in flight and rejects the excess immediately |
//! | [`timestamps`] | assigns timestamps to points that have none |
//! | [`rejected_lines`] | recently rejected lines, for `system.rejected_lines` |
//! | [`error`], [`metrics`] | request-level errors; Prometheus metrics |
//!
//! This crate does not depend on HTTP, the file layout or the query engine.

pub mod admission;
pub mod arrow_stream;
pub mod body;
pub mod copy;
pub mod error;
pub mod framed;
pub mod json;
pub mod line_protocol;
pub mod mapping;
pub mod metrics;
mod partial_bodies;
mod record_key;
pub mod record_origin;
pub mod rejected_lines;
pub mod samples;
pub mod timestamps;
pub mod write;

pub use crate::arrow_stream::ArrowDecoder;
pub use crate::error::Error;
pub use crate::json::JsonDecoder;
pub use crate::line_protocol::{AttributeRows, Decoder, LineProtocolDecoder};
pub use crate::metrics::Metrics;
pub use crate::samples::{OtlpDecoder, RemoteWriteDecoder};
pub use crate::write::{BatchOptions, Ingest, IngestOptions, WriteRequest, WriteSummary};
