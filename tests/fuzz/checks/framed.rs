//! Checks the decoder of framed records on arbitrary bytes. As a body, they cause no panic. As the
//! value of a record, they do not affect the next record.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use ingest::formats::framed::{Frame, FramedDecoder};
use ingest::rows::{LineLimits, ParseOptions, ParsedBody, Parser, Precision};
use ingest::{Error, JsonDecoder};
use model::schema::DEFAULT_ROUTING_TAG;
use model::{DatabaseId, DatabaseSchema, Timestamp};

pub(crate) fn check(data: &[u8]) {
    let json = FramedDecoder::Json {
        decoder: JsonDecoder::new("m").into(),
        key_tag: Some(DEFAULT_ROUTING_TAG.to_owned()),
    };
    let _ = decode(&json, data);
    let _ = decode(&FramedDecoder::LineProtocol, data);

    // The name cannot occur in `data`, so it causes no schema conflict.
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(data);
    let line = format!("m{} v=\"text\"", hash);
    let mut body = Vec::new();
    let [alone, followed] = [data, line.as_bytes()].map(|value| {
        Frame {
            value,
            ..Frame::default()
        }
        .encode(&mut body);
        decode(&FramedDecoder::LineProtocol, &body).expect("the frames are valid")
    });
    assert_eq!(followed.rows, alone.rows + 1);
    assert_eq!(followed.rejected_count, alone.rejected_count);
}

fn decode(decoder: &FramedDecoder, body: &[u8]) -> Result<ParsedBody, Error> {
    let mut schema = Arc::new(DatabaseSchema::empty(
        DatabaseId(1),
        "d",
        DEFAULT_ROUTING_TAG,
    ));
    let options = ParseOptions {
        precision: Precision::Auto,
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
    Parser::new().dry_run(decoder, body, &mut schema, &options)
}
