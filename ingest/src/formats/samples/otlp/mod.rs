//! The decoder for OTLP metrics in protobuf.
//!
//! ```text
//! request         = 1: ResourceMetrics*
//! ResourceMetrics = 1: (1: KeyValue*)   2: ScopeMetrics*
//! ScopeMetrics    = 1: (1: name   2: version   3: KeyValue*)   2: Metric*
//! Metric          = 1: name   5, 7, 9, 10 or 11, by its kind: (1: point*   2: temporality)
//! ```
//!
//! This module finds the metrics, `attributes` and `point` read their parts, and `rows` appends them.
//! `json` converts a request in JSON to this form.

mod attributes;
mod json;
mod point;
mod rows;

use hashbrown::{HashMap, HashSet};
use model::keyed_hash;

pub use self::json::OtlpJsonDecoder;
use self::point::MetricKind;
use self::rows::{Metric, Origin, RowWriter};
use super::wire::{Fields, Payload};
use crate::error::Error;
use crate::rows::{Decoder, RecordSink};

/// Bytes charged for an entry of a hash table, including spare capacity.
const HASH_ENTRY_BYTES: usize = 64;

/// Decodes an `ExportMetricsServiceRequest`. Each data point is a record, and is rejected at most
/// once, although it may have many rows.
#[derive(Clone, Copy, Debug)]
pub struct OtlpDecoder;

impl Decoder for OtlpDecoder {
    fn decode(&self, body: &[u8], sink: &mut RecordSink<'_>) -> Result<(), Error> {
        let shared_names = find_shared_names(body, sink)?;

        let mut writer = RowWriter::default();
        for_each_metric(body, sink, |origin, mut fields, sink| {
            let name = fields.get_bytes(1)?;
            let is_shared = shared_names.contains(name);
            while !sink.is_done()
                && let Some((number, data)) = fields.next_field()?
            {
                if let Some(kind) = MetricKind::from_field(number) {
                    let points = Fields(data.bytes()?);
                    let metric = Metric {
                        origin,
                        name,
                        kind,
                        temporality: points.get(2)?.map_or(Ok(0), Payload::varint)?,
                        is_shared,
                    };
                    writer.write_points(&metric, points, sink)?;
                }
            }
            Ok(())
        })
    }

    fn settings(&self) -> Vec<&str> {
        vec!["OTLP"]
    }
}

/// Returns the names of the metrics that some resource has in several scopes.
fn find_shared_names<'a>(
    body: &'a [u8],
    sink: &mut RecordSink<'_>,
) -> Result<HashSet<&'a [u8]>, Error> {
    let mut scopes = HashMap::new();
    let mut shared = HashSet::new();
    for_each_metric(body, sink, |origin, metric, sink| {
        let name = metric.get_bytes(1)?;
        sink.charge_bytes(HASH_ENTRY_BYTES);
        let previous = scopes.insert((origin.resource_hash, name), origin.scope_hash);
        if previous.is_some_and(|previous| previous != origin.scope_hash) {
            shared.insert(name);
        }
        Ok(())
    })?;
    Ok(shared)
}

/// Calls `visit` with the fields of each `Metric`, until `sink` is done.
fn for_each_metric<'a>(
    body: &'a [u8],
    sink: &mut RecordSink<'_>,
    mut visit: impl FnMut(&Origin<'_>, Fields<'a>, &mut RecordSink<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut resources = Fields(body);
    while let Some(mut scopes) = resources.next_bytes(1)?.map(Fields) {
        let resource = scopes.get_bytes(1)?;
        let resource_hash = keyed_hash(resource);
        let resource = attributes::read(resource, 1);

        while let Some(mut metrics) = scopes.next_bytes(2)?.map(Fields) {
            let scope = metrics.get_bytes(1)?;
            let scope_attributes = attributes::read(scope, 3);
            let origin = Origin {
                resource: resource.as_deref().map_err(|error| *error),
                resource_hash,
                scope: scope_attributes.as_deref().map_err(|error| *error),
                scope_name: Fields(scope).get_bytes(1)?,
                scope_version: Fields(scope).get_bytes(2)?,
                scope_hash: keyed_hash(scope),
            };

            while let Some(metric) = metrics.next_bytes(2)? {
                visit(&origin, Fields(metric), sink)?;
                if sink.is_done() {
                    return Ok(());
                }
            }
        }
    }
    Ok(())
}
