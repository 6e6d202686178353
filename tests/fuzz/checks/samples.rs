//! Checks the decoders for metrics on arbitrary bodies. Their rows are finite and fit their tables.
//! For remote write, `prost` is the reference: each of its samples is a row, absent or rejected.

use std::sync::Arc;

use ingest::rows::{LineLimits, ParseOptions, ParsedBody, Parser, Precision};
use ingest::{Decoder, Error, OtlpDecoder, OtlpJsonDecoder, RemoteWriteDecoder};
use model::schema::DEFAULT_ROUTING_TAG;
use model::{DatabaseId, DatabaseSchema, Timestamp, Values};
use prost::Message;

#[derive(Message)]
struct WriteRequest {
    #[prost(message, repeated, tag = "1")]
    series: Vec<TimeSeries>,
}

#[derive(Message)]
struct TimeSeries {
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
    #[prost(bytes = "vec", repeated, tag = "4")]
    histograms: Vec<Vec<u8>>,
}

#[derive(Message)]
struct Sample {
    #[prost(double, tag = "1")]
    value: f64,
    #[prost(int64, tag = "2")]
    time_ms: i64,
}

pub(crate) fn check(body: &[u8]) {
    decode(&OtlpDecoder, body);
    decode(&OtlpJsonDecoder, body);
    if let (Some(ours), Ok(theirs)) = (
        decode(&RemoteWriteDecoder, body),
        WriteRequest::decode(body),
    ) {
        compare(&ours, &theirs.series);
    }
}

fn compare(ours: &ParsedBody, theirs: &[TimeSeries]) {
    let samples = || theirs.iter().flat_map(|series| &series.samples);
    let histograms = theirs.iter().flat_map(|series| &series.histograms);
    assert_eq!(
        ours.rows + ours.absent_values + ours.rejected_count,
        samples().count() + histograms.count()
    );

    for parsed in &ours.batches {
        let Values::F64(values) = &parsed.batch.columns[0].values else {
            panic!("the samples are not floats");
        };
        for (time, value) in parsed.batch.times.iter().zip(values) {
            assert!(samples().any(|sent| sent.time_ms == time / 1_000_000 && sent.value == *value));
        }
    }
}

/// Decodes `body` for a database without tables. Returns `None` if it is refused as a whole.
fn decode(decoder: &dyn Decoder, body: &[u8]) -> Option<ParsedBody> {
    let mut schema = Arc::new(DatabaseSchema::empty(
        DatabaseId(1),
        "d",
        DEFAULT_ROUTING_TAG,
    ));
    let options = ParseOptions {
        precision: Precision::Nanosecond,
        arrival: Timestamp(0),
        timestamps: None,
        schema: None,
        cutoff: None,
        table_cutoffs: None,
        limits: LineLimits::default(),
        map: None,
        permit: None,
        appender: None,
        erasures: None,
    };
    let parsed = match Parser::new().dry_run(decoder, body, &mut schema, &options) {
        Err(Error::InvalidBody { .. } | Error::TooSparse) => return None,
        result => result.expect("the schema changes of a body end"),
    };

    for table in schema.tables.values() {
        assert!(table.fields().map(|field| &*field.name).eq(["value"]));
    }
    for column in parsed
        .batches
        .iter()
        .flat_map(|parsed| &parsed.batch.columns)
    {
        assert!(column.valid.is_none());
        if let Values::F64(values) = &column.values {
            assert!(values.iter().all(|value| value.is_finite()));
        }
    }
    Some(parsed)
}
