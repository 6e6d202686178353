//! Checks the JSON decoder on arbitrary bodies against `serde_json`. A body without rejections is
//! valid JSON with one row per object; valid objects cause no syntax error; and the members of a
//! single object keep their values.

use std::collections::BTreeMap;
use std::sync::Arc;

use ingest::JsonDecoder;
use ingest::line_protocol::{
    BYTE_ORDER_MARK, LineLimits, ParseOptions, ParsedBody, Parser, Precision,
};
use model::schema::{DEFAULT_ROUTING_TAG, MAX_COLUMNS_PER_TABLE};
use model::{DatabaseId, DatabaseSchema, TableId, TableSchema, Timestamp, Values};
use serde_json::{Deserializer, Map, Value};

pub(crate) fn check(body: &[u8]) {
    let (parsed, table) = decode(body);
    let body = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body);
    let values: Result<Vec<Value>, serde_json::Error> = Deserializer::from_slice(body)
        .into_iter::<Value>()
        .collect();
    let values = match values {
        Ok(values) => values,
        Err(error) => {
            // The decoder does not evaluate what it ignores or stores as text.
            let is_syntax = !["out of range", "hex escape", "unicode code point"]
                .iter()
                .any(|words| error.to_string().contains(words));
            assert!(
                parsed.rejected_count > 0 || !is_syntax,
                "accepted despite: {error}"
            );
            return;
        }
    };

    let syntax_error = parsed
        .rejected
        .iter()
        .find(|line| line.reason.starts_with("invalid JSON"));
    if values.iter().all(Value::is_object) {
        assert!(
            syntax_error.is_none_or(|line| line.reason.contains("nested")),
            "{syntax_error:?}"
        );
    }

    if parsed.rejected_count == 0 {
        let records = values
            .iter()
            .map(|value| value.as_array().map_or(1, Vec::len));
        assert_eq!(parsed.rows, records.sum::<usize>());
        if let [Value::Object(members)] = &values[..] {
            compare_members(members, &parsed, &table);
        }
    }
}

/// Decodes `body` for an empty table, and again after adding the columns that it needs.
fn decode(body: &[u8]) -> (ParsedBody, TableSchema) {
    let mut table = TableSchema::new(TableId(1), DatabaseId(1), "m".into());
    let mut parser = Parser::new();
    for _ in 0..2 {
        let schema = Arc::new(DatabaseSchema {
            id: table.database,
            name: "d".into(),
            routing_tag: DEFAULT_ROUTING_TAG.into(),
            retention_ns: None,
            options: Default::default(),
            view_names: Default::default(),
            hidden_tables: Default::default(),
            tables: BTreeMap::from([(table.name.clone(), Arc::new(table.clone()))]),
        });
        let options = ParseOptions {
            precision: Precision::Auto,
            arrival: Timestamp(0),
            timestamps: None,
            schema: Some(&schema),
            cutoff: None,
            table_cutoffs: None,
            limits: LineLimits::default(),
            map: None,
            permit: None,
        };

        let parsed = parser
            .decode(&JsonDecoder::new("m"), body, &options)
            .expect("a small body does not exceed the memory limit");
        if !parsed.needs_schema_change() {
            return (parsed, table);
        }
        for column in parsed
            .schema_changes
            .iter()
            .flat_map(|(_, columns)| columns)
        {
            assert_eq!(
                table.add(column, DEFAULT_ROUTING_TAG, MAX_COLUMNS_PER_TABLE),
                Ok(true)
            );
        }
    }

    panic!("the first pass must report all schema changes");
}

fn compare_members(members: &Map<String, Value>, parsed: &ParsedBody, table: &TableSchema) {
    let columns = &parsed.batches[0].batch.columns;
    for (name, theirs) in members {
        if name == "time" || name == DEFAULT_ROUTING_TAG || theirs.is_null() || theirs.is_object() {
            continue;
        }
        let id = table.column(name).expect("every member has a column").id;
        let column = columns.iter().find(|column| column.id == id);
        let ours = &column.expect("every member has a value").values;
        let is_same = match (ours, theirs) {
            (Values::Bool(ours), Value::Bool(theirs)) => ours.get(0) == *theirs,
            (Values::Str(ours), Value::String(theirs)) => ours.get(0) == theirs.as_str(),
            (Values::Str(ours), Value::Array(_)) => {
                serde_json::from_str::<Value>(ours.get(0)).is_ok_and(|ours| ours == *theirs)
            }
            // By default `serde_json` does not round correctly.
            (Values::F64(ours), Value::Number(theirs)) => theirs
                .as_f64()
                .is_some_and(|theirs| (ours[0] - theirs).abs() <= theirs.abs() * 1e-12 + 1e-300),
            _ => false,
        };
        assert!(is_same, "{name} is {ours:?}, but {theirs} in serde_json");
    }
}
