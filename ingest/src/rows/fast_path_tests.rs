//! Property tests that the fast path and the general parser agree on every input.
//!
//! A parser with warm caches is compared with one whose fast path is disabled, on valid, nearly
//! valid and corrupted lines. Multi-body parsing is checked in the same way.

use proptest::prelude::*;

use super::tests::TestDatabase;
use super::*;

/// Generates field names, mostly common ones.
fn name() -> impl Strategy<Value = String> {
    prop_oneof![
        6 => prop::sample::select(&["f", "g", "h", "temperature", "a_name_longer_than_twenty_four_bytes"][..]).prop_map(str::to_owned),
        1 => prop::sample::select(&[r"a\,b", r"c\=d", r"e\ f", r"g\h", "ä", "\"q\"", "time", "", "x\\", "t"][..]).prop_map(str::to_owned),
    ]
}

fn value() -> impl Strategy<Value = String> {
    prop_oneof![
        4 => "-?[0-9]{1,4}\\.[0-9]{1,6}",
        1 => "-?[0-9]{1,20}(\\.[0-9]{1,20})?([eE][+-]?[0-9]{1,3})?",
        3 => "-?[0-9]{1,20}i",
        2 => "[0-9]{1,21}u",
        2 => prop::sample::select(&["t", "T", "true", "True", "TRUE", "f", "F", "false", "False", "FALSE"][..]).prop_map(str::to_owned),
        2 => "\"[a-z, =#é]{0,12}\"",
        1 => prop::sample::select(&[r#""a\"b\\""#, r#""a\b""#, "\"x\ny\"", "\"\"", "\"open", "tr", "nan", ".5", "5.", "", "1i2", "-", "-i", "u", "i"][..])
            .prop_map(str::to_owned),
    ]
}

fn tags() -> impl Strategy<Value = String> {
    prop_oneof![
        8 => prop::sample::select(&["", ",device_id=d1", ",device_id=d2,site=n", ",site=n,device_id=d2", ",device_id=d\\ 3"][..]).prop_map(str::to_owned),
        3 => prop::collection::vec(("[a-c]|t|f|site|device_id", "[a-z]{1,2}|[a-zé=,\"\r\0\\\\ ]{0,3}"), 0..4)
            .prop_map(|tags| tags.iter().map(|(name, value)| format!(",{name}={value}")).collect()),
    ]
}

fn time() -> impl Strategy<Value = String> {
    prop_oneof![
        4 => (1_600_000_000_000_000_000i64..1_700_000_000_000_000_000).prop_map(|t| format!(" {t}")),
        1 => prop::sample::select(
            &["", " ", " 1", " -1", "  5", " 9223372036854775806", " 9223372036854775807", " 9223372036854775808", " 00000000000000000000001", " 1x", " 1 2", " 5 "][..]
        )
        .prop_map(str::to_owned),
    ]
}

fn line() -> impl Strategy<Value = Vec<u8>> {
    let table = prop_oneof![8 => Just("m".to_owned()), 2 => Just("n".to_owned()), 1 => prop::sample::select(&["#m", " m", "a=b", r"m\ n", "", "\tm"][..]).prop_map(str::to_owned)];
    let fields = prop::collection::vec((name(), value()), 1..5);
    let end = prop_oneof![8 => Just("\n"), 1 => Just("\r\n"), 1 => Just("\n\n"), 1 => Just(""), 1 => Just(" \r\n"), 1 => Just("\r")];
    let corruption = prop::option::weighted(
        0.1,
        (
            any::<prop::sample::Index>(),
            prop_oneof![any::<u8>(), prop::sample::select(&b"\\\"\n\r ,=#"[..])],
            0..3u8,
        ),
    );
    (table, tags(), fields, time(), end, corruption).prop_map(
        |(table, tags, fields, time, end, corruption)| {
            let fields: Vec<String> = fields
                .iter()
                .map(|(name, value)| format!("{name}={value}"))
                .collect();
            let mut line = format!("{table}{tags} {}{time}{end}", fields.join(",")).into_bytes();
            if let Some((at, byte, mutation)) = corruption {
                let at = at.index(line.len());
                match mutation {
                    0 => line[at] = byte,
                    1 => line.insert(at, byte),
                    _ => line.truncate(at),
                }
            }
            line
        },
    )
}

/// Generates a body that often has more lines than the lookahead window.
fn body() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(line(), 1..50).prop_map(|lines| lines.concat())
}

/// Generates a small, mostly valid body. It often ends in a partial line that the next body would
/// complete.
fn small_body() -> impl Strategy<Value = Vec<u8>> {
    let fragments = [
        "m s=\"open",
        "closed\" 1\n",
        "m s=\"a\nb\"\n",
        "m,device_id=d\\",
        "m f=1",
        "2",
        "\u{feff}",
        "# no point",
        "\r",
        "\n",
    ];
    let line = prop_oneof![
        4 => "m,device_id=d[0-9] f=[0-9]( [0-9]{1,4})?\n".prop_map(String::into_bytes),
        2 => prop::sample::select(fragments.to_vec()).prop_map(|fragment| fragment.as_bytes().to_vec()),
        1 => line(),
    ];
    prop::collection::vec(line, 0..4).prop_map(|lines| lines.concat())
}

fn precision() -> impl Strategy<Value = Precision> {
    prop::sample::select(
        &[
            Precision::Nanosecond,
            Precision::Auto,
            Precision::Millisecond,
            Precision::Hour,
        ][..],
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn fast_path_matches_general_parser(warm in prop::collection::vec(body(), 0..3), body in body(), precision in precision(), cutoff in prop::option::of(Just(Timestamp(0))), shards in prop::option::of(1..4u32)) {
        let mut database = TestDatabase { precision, cutoff, map: shards.map(ShardMap::even), ..TestDatabase::default() };
        let mut parser = Parser::new();
        for body in &warm {
            database.parse(&mut parser, body);
        }
        let before = database.schema.clone();
        let parsed = database.parse(&mut parser, &body);
        let mut general = Parser::without_fast_path();
        let now = std::mem::replace(&mut database.schema, before.clone());
        prop_assert_eq!(&parsed, &database.parse(&mut general, &body));
        prop_assert_eq!(now, database.schema.clone());
        // Parse again, now that every series of the body is cached.
        prop_assert_eq!(&parsed, &database.parse(&mut parser, &body));
        // Parse as for a fleet that exceeds the cache.
        parser.series = SeriesCache::bypassing();
        prop_assert_eq!(&parsed, &database.parse(&mut parser, &body));
        // Parse with an empty series cache but a complete schema.
        prop_assert_eq!(&parsed, &database.parse(&mut Parser::new(), &body));
        if parsed.rows > 0 {
            prop_assert_eq!(database.rows(&parsed).len(), parsed.rows);
        }
        if database.map.is_some() {
            // Partitioning by shard must not change the set of rows.
            let sorted = |database: &TestDatabase, parsed: &ParsedBody| {
                let mut rows = if parsed.rows > 0 { database.rows(parsed) } else { Vec::new() };
                rows.sort();
                rows
            };
            let partitioned = sorted(&database, &parsed);
            database.map = None;
            let combined = database.parse(&mut parser, &body);
            prop_assert_eq!(partitioned, sorted(&database, &combined));
            prop_assert_eq!(&parsed.rejected, &combined.rejected);
        }
        // State cached from a newer schema must not affect parsing with an older one.
        database.schema = before;
        prop_assert_eq!(parser.parse(&body, &database.options()).unwrap(), general.parse(&body, &database.options()).unwrap());
    }

    #[test]
    fn multi_body_parse_matches_individual_parses(bodies in prop::collection::vec((small_body(), precision(), any::<bool>()), 1..24), shards in 1..4u32) {
        let mut database = TestDatabase { map: Some(ShardMap::even(shards)), cutoff: Some(Timestamp(0)), ..TestDatabase::default() };
        let mut parser = Parser::new();
        database.parse(&mut parser, b"m,device_id=d1 f=1,s=\"\"");
        for (text, ..) in bodies.iter().filter(|(.., has_columns)| *has_columns) {
            database.parse(&mut parser, text);
        }
        let bodies: Vec<BodyInput<'_>> =
            bodies.iter().zip(0..).map(|((text, precision, _), n)| BodyInput { appender: None, text, decoder: &LineProtocolDecoder::Influx, precision: *precision, arrival: Timestamp(n * 1_000) }).collect();
        let combined = parser.parse_bodies(&bodies, &database.options());
        let mut batches = Vec::new();
        for (body, accepted) in bodies.iter().zip(&combined.accepted) {
            let options = ParseOptions { precision: body.precision, arrival: body.arrival, ..database.options() };
            let individual = Parser::without_fast_path().parse(body.text, &options).unwrap();
            prop_assert_eq!(&individual, &parser.parse(body.text, &options).unwrap(), "multi-body parsing must leave no state behind");
            prop_assert_eq!(accepted.is_some(), individual.rows > 0 && individual.rejected_count == 0 && std::str::from_utf8(body.text).is_ok());
            let Some(accepted) = accepted else { continue };
            let mut shard_indexes = [combined.shard_indexes[accepted.rows.clone()].to_vec(), individual.batches.iter().flat_map(|b| vec![b.shard_index; b.batch.rows()]).collect()];
            shard_indexes.iter_mut().for_each(|shard_indexes| shard_indexes.sort_unstable());
            prop_assert_eq!((&shard_indexes[0], accepted.base_timestamp), (&shard_indexes[1], individual.base_timestamp));
            batches.extend(individual.batches);
        }
        let in_order = |mut batches: Vec<ParsedBatch>| {
            batches.sort_by_key(|parsed| (parsed.batch.table, parsed.shard_index));
            database.rows(&ParsedBody { batches, ..ParsedBody::default() })
        };
        prop_assert_eq!(in_order(combined.batches), in_order(batches));
    }

    #[test]
    fn every_line_is_a_row_or_rejected(lines in prop::collection::vec("[a-z]{1,3}(,[a-z]{1,2}=[a-z]{1,2})? [a-z]{1,3}=[0-9]{1,3}[iu]?( [0-9]{1,9})?|[a-z \
             ,=\"0-9]{0,12}|#.{0,9}", 0..20)) {
        let body = lines.iter().map(|l| l.replace('"', "'") + "\n").collect::<String>();
        let mut database = TestDatabase::default();
        let parsed = database.parse(&mut Parser::new(), body.as_bytes());
        let written = body.lines().filter(|l| !l.trim_matches(' ').is_empty() && !l.trim_start_matches(' ').starts_with('#')).count();
        prop_assert_eq!(parsed.rows + parsed.rejected_count, written);
    }
}
