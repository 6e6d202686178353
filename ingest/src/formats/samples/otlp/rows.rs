//! Appends the rows of OTLP data points.
//!
//! OTLP distinguishes series that have the same table and tags here, for example by their unit or
//! by the type of an attribute. A point that would overwrite another of its request is rejected.

use hashbrown::HashMap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::HASH_ENTRY_BYTES;
use super::attributes::{self, Attribute, format_float};
use super::point::{MetricKind, read_samples, read_time};
use crate::error::Error;
use crate::formats::samples::series::{Label, Series, TAG_SUFFIX, is_present};
use crate::formats::samples::wire::{Fields, InvalidMessage};
use crate::rows::record::Value;
use crate::rows::{DefaultTags, LineError, Precision, RecordSink};

const SCOPE_NAME_TAG: &str = "otel_scope_name";
const SCOPE_VERSION_TAG: &str = "otel_scope_version";
/// The values of `AggregationTemporality`.
pub(super) const DELTA: u64 = 1;
pub(super) const CUMULATIVE: u64 = 2;

/// The resource and the instrumentation scope of a metric. Invalid attributes reject only the
/// points that inherit them, because a collector combines many senders in one request.
pub(super) struct Origin<'a> {
    pub(super) resource: Result<&'a [Attribute<'a>], InvalidMessage>,
    pub(super) resource_hash: u64,
    pub(super) scope: Result<&'a [Attribute<'a>], InvalidMessage>,
    pub(super) scope_name: &'a [u8],
    pub(super) scope_version: &'a [u8],
    pub(super) scope_hash: u64,
}

/// The properties that the points of a metric share.
pub(super) struct Metric<'a> {
    pub(super) origin: &'a Origin<'a>,
    pub(super) name: &'a [u8],
    pub(super) kind: MetricKind,
    pub(super) temporality: u64,
    /// Whether several scopes of the request use the name.
    pub(super) is_shared: bool,
}

impl<'a> Metric<'a> {
    /// Returns the start of the names of its tables.
    fn table_prefix(&self) -> Result<Vec<u8>, LineError> {
        let reason = match (self.kind, self.temporality) {
            _ if self.name.is_empty() => "the metric has no name",
            (MetricKind::Gauge | MetricKind::Summary, _) | (_, CUMULATIVE) => {
                return Ok(self.name.to_vec());
            }
            (_, DELTA) => return Ok([self.name, b"_delta"].concat()),
            _ => "unknown aggregation_temporality: set it to delta or cumulative",
        };
        Err(LineError::parse(reason.to_owned()))
    }

    /// Returns the attributes of `point`, followed by those of its resource and its scope.
    fn attributes_of(&self, point: &'a [u8]) -> Result<Vec<Attribute<'a>>, InvalidMessage> {
        let scope = self.origin.scope?.iter();
        let mut all = attributes::read(point, self.kind.attributes_field())?;
        attributes::inherit(&mut all, self.origin.resource?);
        all.extend(scope.map(|attribute| attribute.with_prefix("otel_scope_")));

        for attribute in &mut all {
            if self.kind.bound_label() == Some(&*attribute.name) {
                attribute.name.to_mut().extend(TAG_SUFFIX.bytes());
            }
        }
        Ok(all)
    }

    /// Adds the name and the version of the scope to `row` if they tell series apart, or have done
    /// so before in its table.
    fn add_scope_labels(&self, row: &mut Series<'a>, sink: &RecordSink<'_>) {
        let table = str::from_utf8(row.name).unwrap_or_default();
        for (tag, value) in [
            (SCOPE_NAME_TAG, self.origin.scope_name),
            (SCOPE_VERSION_TAG, self.origin.scope_version),
        ] {
            let name = tag.as_bytes();
            let is_needed = !value.is_empty() && (self.is_shared || sink.has_column(table, tag));
            // A metric that has passed through Prometheus has these as attributes.
            if is_needed && row.labels.iter().all(|label| label.name != name) {
                row.labels.push(Label { name, value });
            }
        }
    }
}

/// The state that the points of a request share.
#[derive(Default)]
pub(super) struct RowWriter {
    /// The 1-based position of the current point.
    number: usize,
    /// The value of each row, by the [hash](identify) of its table, tags and time.
    values: HashMap<u128, Value>,
    /// Total size in bytes of the tag values of all rows.
    tag_bytes: usize,
}

impl RowWriter {
    /// Appends or rejects each of `points`.
    pub(super) fn write_points(
        &mut self,
        metric: &Metric<'_>,
        mut points: Fields<'_>,
        sink: &mut RecordSink<'_>,
    ) -> Result<(), Error> {
        while !sink.is_done()
            && let Some(point) = points.next_bytes(1)?
        {
            self.number += 1;
            let attributes = metric.attributes_of(point);
            let series = Series {
                name: metric.name,
                labels: attributes
                    .iter()
                    .flatten()
                    .map(Attribute::as_label)
                    .collect(),
                source: "",
            };
            sink.charge_bytes(series.record_bytes());

            let result = match &attributes {
                Ok(_) => self.write_point(metric, &series.labels, Fields(point), sink),
                Err(invalid) => Err(LineError::from(*invalid)),
            };
            if let Err(error) = result {
                series.reject(sink, self.number, error);
            }
            sink.ensure_can_fit(self.tag_bytes as u64)?;
        }
        Ok(())
    }

    fn write_point(
        &mut self,
        metric: &Metric<'_>,
        labels: &[Label<'_>],
        point: Fields<'_>,
        sink: &mut RecordSink<'_>,
    ) -> Result<(), LineError> {
        // Check the whole point before its first row is appended.
        let mut samples = Vec::new();
        for sample in read_samples(point, metric.kind)? {
            match sample.value {
                Value::F64(float) if !is_present(float, sink)? => {}
                _ => samples.push(sample),
            }
        }
        let time = read_time(point)?;
        let prefix = metric.table_prefix()?;

        for sample in samples {
            let table = [&prefix, sample.suffix.as_bytes()].concat();
            let bound = sample.bound.map(format_float);
            let mut row = Series {
                name: &table,
                labels: labels.to_vec(),
                source: "",
            };
            metric.add_scope_labels(&mut row, sink);
            if let (Some(name), Some(bound)) = (metric.kind.bound_label(), &bound) {
                let value = bound.as_bytes();
                row.labels.push(Label { name, value });
            }

            self.write_row(metric, &row, time, sample.value, sink)?;
            if sink.is_done() {
                break;
            }
        }
        Ok(())
    }

    fn write_row(
        &mut self,
        metric: &Metric<'_>,
        row: &Series<'_>,
        time: i64,
        value: Value,
        sink: &mut RecordSink<'_>,
    ) -> Result<(), LineError> {
        self.tag_bytes += row.labels.iter().map(|tag| tag.value.len()).sum::<usize>();
        sink.charge_bytes(HASH_ENTRY_BYTES);

        let table = str::from_utf8(row.name).unwrap_or_default();
        let identity = identify(row, time, sink.options().default_tags(table));
        // Two equal deltas are not a repetition: their sum counts.
        if let Some(&earlier) = self.values.get(&identity)
            && (metric.temporality == DELTA || !is_same_number(earlier, value))
        {
            return Err(LineError::parse(
                "duplicate point: an earlier one of the request has the same table, tags and time; \
                 add an attribute that tells them apart"
                    .to_owned(),
            ));
        }

        row.append(sink, self.number, (time, Precision::Nanosecond), value)?;
        self.values.insert(identity, value);
        Ok(())
    }
}

/// Hashes the table, the tags in any order, and the time of a row. The result is the same with and
/// without `default_tags`.
fn identify(row: &Series<'_>, time: i64, default_tags: DefaultTags<'_>) -> u128 {
    let defaults =
        default_tags.map(|tag| tag.map(|(name, value)| (name.as_bytes(), value.as_bytes())));
    let is_given = |label: &&Label<'_>| !defaults.contains(&Some((label.name, label.value)));
    let hash = |label: &Label<'_>| xxh3_128_with_seed(label.value, xxh3_64(label.name));
    let table = xxh3_128_with_seed(row.name, xxh3_64(&time.to_le_bytes()));
    let labels = row.labels.iter().filter(is_given);
    labels.map(hash).fold(table, u128::wrapping_add)
}

fn is_same_number(a: Value, b: Value) -> bool {
    match (a, b) {
        (Value::F64(a), Value::F64(b)) => a == b,
        (Value::I64(a), Value::I64(b)) => a == b,
        _ => false,
    }
}
