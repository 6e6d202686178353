//! The response to a write with `dry_run=true`: the rows and columns that the body would become.

use std::collections::HashSet;

use ingest::admission::AdmissionPermit;
use ingest::write::Preview;
use ingest::{Ingest, WriteRequest};
use model::point::KeyTags;
use model::schema::TIME_COLUMN;
use model::{Column, ColumnKind, PointBatch, TableSchema, Timestamp, Values};
use serde::Serialize;
use serde_json::{Map, Value};

use crate::http::errors::api_error::ApiError;

/// Maximum size of a body, which is parsed several times on a thread of the runtime.
const MAX_BODY_BYTES: usize = 1 << 20;
/// Maximum number of rows that are listed.
const MAX_LISTED_ROWS: usize = 100;

#[derive(Default, Serialize)]
struct PreviewBody<'a> {
    columns: Vec<ColumnEntry<'a>>,
    rows: Vec<Map<String, Value>>,
    row_count: usize,
    /// Number of rows with the time and tags of an earlier one.
    merged_rows: usize,
    uses_arrival_time: bool,
    absent_values: usize,
    rejected: Vec<RejectionEntry<'a>>,
    rejected_count: usize,
    /// The reasons for which a write would be refused over HTTP, but stored over MQTT.
    warnings: Vec<&'a str>,
}

#[derive(Serialize)]
struct ColumnEntry<'a> {
    name: &'a str,
    kind: &'static str,
    #[serde(rename = "type")]
    type_name: &'static str,
    is_new: bool,
}

#[derive(Serialize)]
struct RejectionEntry<'a> {
    line_number: usize,
    original_line: &'a str,
    error_message: &'a str,
}

/// Returns the JSON that describes what a write of `body` to one table would do.
pub(super) async fn dry_run(
    ingest: &Ingest,
    request: &WriteRequest<'_>,
    body: &[u8],
    permit: &mut AdmissionPermit,
) -> Result<Vec<u8>, ApiError> {
    if body.len() > MAX_BODY_BYTES {
        let hint = "send at most 1 MiB, or check a file with 'alluvium write --dry-run'";
        return Err(ApiError::invalid_parameter("dry_run", "true", hint));
    }
    Ok(preview_body(&ingest.preview(request, body, permit).await?))
}

fn preview_body(preview: &Preview) -> Vec<u8> {
    let parsed = &preview.parsed;
    let rejected = parsed.rejected.iter().map(|line| RejectionEntry {
        line_number: line.line_number,
        original_line: &line.original_line,
        error_message: &line.reason,
    });
    let schema_warning = parsed.schema_warning.iter();
    let mut body = PreviewBody {
        row_count: parsed.rows,
        uses_arrival_time: parsed.base_timestamp.is_some(),
        absent_values: parsed.absent_values,
        rejected: rejected.take(MAX_LISTED_ROWS).collect(),
        rejected_count: parsed.rejected_count,
        warnings: schema_warning
            .map(|warning| &*warning.line.reason)
            .collect(),
        ..PreviewBody::default()
    };

    let batches = parsed.batches.iter().map(|parsed| &parsed.batch);
    let table_id = batches.clone().next().map(|batch| batch.table);
    let mut tables = preview.after.tables.values();
    if let Some(table) = tables.find(|table| Some(table.id) == table_id) {
        let rows = batches.flat_map(|batch| (0..batch.rows()).map(move |row| (batch, row)));
        let listed = rows.clone().take(MAX_LISTED_ROWS);
        body.rows = listed
            .map(|(batch, row)| describe_row(table, batch, row))
            .collect();

        let keys = rows.map(|(batch, row)| (series_key(batch, row), batch.times[row]));
        body.merged_rows = parsed.rows - keys.collect::<HashSet<_>>().len();

        let before = preview.before.tables.get(&table.name);
        body.columns = describe_columns(table, before.map(|table| &**table), &body.rows);
    }

    serde_json::to_vec(&body).expect("strings and numbers serialize to JSON")
}

/// Returns the time, and the tags and fields that `rows` use.
fn describe_columns<'a>(
    table: &'a TableSchema,
    before: Option<&TableSchema>,
    rows: &[Map<String, Value>],
) -> Vec<ColumnEntry<'a>> {
    let time = ColumnEntry {
        name: TIME_COLUMN,
        kind: "time",
        type_name: "timestamp",
        is_new: before.is_none(),
    };
    let is_used = |column: &&Column| rows.iter().any(|row| row.contains_key(&*column.name));
    let used = table
        .tags()
        .into_iter()
        .chain(table.fields())
        .filter(is_used);
    let others = used.map(|column| {
        let (kind, type_name) = match column.kind {
            ColumnKind::Tag { .. } => ("tag", "string"),
            ColumnKind::Field(field) => ("field", field.name()),
        };
        ColumnEntry {
            name: &column.name,
            kind,
            type_name,
            is_new: before.is_none_or(|table| table.column(&column.name).is_none()),
        }
    });
    std::iter::once(time).chain(others).collect()
}

fn describe_row(table: &TableSchema, batch: &PointBatch, row: usize) -> Map<String, Value> {
    let time = Timestamp(batch.times[row]).to_rfc3339();
    let mut described = Map::from_iter([(TIME_COLUMN.to_owned(), time.into())]);

    let values: Vec<_> = KeyTags::new(series_key(batch, row)).flatten().collect();
    for column in table.columns() {
        if let ColumnKind::Tag { position } = column.kind
            && let Some(Some(value)) = values.get(usize::from(position))
        {
            described.insert(column.name.to_string(), value.as_ref().into());
        }
    }

    for field in batch.columns.iter().filter(|field| field.is_valid(row)) {
        let value = match &field.values {
            Values::F64(values) => values[row].into(),
            Values::I64(values) => values[row].into(),
            Values::U64(values) => values[row].into(),
            Values::Bool(values) => values.get(row).into(),
            Values::Str(values) => values.get(row).into(),
        };
        if let Some(column) = table.column_by_id(field.id) {
            described.insert(column.name.to_string(), value);
        }
    }
    described
}

fn series_key(batch: &PointBatch, row: usize) -> &[u8] {
    batch.key(batch.row_series[row] as usize)
}
