//! `GET /api/v1/devices/{id}/{table}`: the rows or bucket averages of one device, or its rows of a
//! view, without SQL.
//!
//! The statement is built from names in the schema and numbers, so no text of the client is parsed as
//! SQL. Its scans apply the device and `read_from` (docs/design/reasons.md#access). A result that
//! exceeds a limit is refused, never shortened.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, Request, State};
use axum::response::Response;
use axum::routing::get;
use cluster::auth::{DeviceLimit, limiting_device_column};
use cluster::{Access, AuthorizationError, Identity, Permission};
use http::{HeaderValue, StatusCode, header};
use ingest::mapping::{Mapping, TimeParser};
use ingest::rows::Precision;
use model::text::quote_identifier;
use model::time::{SECOND, Units, parse_duration};
use model::{Column, ColumnKind, ColumnType, Timestamp};
use query::{AccessMode, Engine, Format, ResultStream, RunOptions};
use serde::Deserialize;

use super::sql::{HandlerError, RequestError};
use crate::auth::quota::DeviceQuota;
use crate::http::errors::error_body::json_response;
use crate::http::errors::responses::status_for_forbidden;
use crate::http::request::access_of;
use crate::http::request_id::RequestId;
use crate::http::routes::DEVICE_PATH_PREFIX;

/// Maximum number of rows in a response.
const MAX_ROWS: usize = 10_000;
/// Maximum size of a response in bytes.
const MAX_BYTES: usize = 8 << 20;
/// Number of rows that are encoded between two checks of the size.
const SLICE_ROWS: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(10);

/// Builds the router.
pub(crate) fn router(engine: Arc<Engine>) -> Router {
    Router::new()
        .route(
            &format!("{DEVICE_PATH_PREFIX}{{device}}/{{table}}"),
            get(handle_read),
        )
        .with_state(engine)
}

#[derive(Deserialize)]
struct Target {
    device: String,
    table: String,
}

/// The query string. An empty value counts as absent. A misspelled name would widen the result, so it
/// is an error.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Params {
    /// The credentials of InfluxDB 1, which authentication has read.
    #[serde(rename = "u")]
    _user: String,
    #[serde(rename = "p")]
    _password: String,
    db: String,
    from: String,
    to: String,
    fields: String,
    every: String,
}

async fn handle_read(
    State(engine): State<Arc<Engine>>,
    Extension(id): Extension<RequestId>,
    target: Result<Path<Target>, PathRejection>,
    params: Result<Query<Params>, QueryRejection>,
    request: Request,
) -> Response {
    let access = access_of(&request);
    let quota = request.extensions().get::<Arc<DeviceQuota>>().cloned();
    let operation = async {
        let Path(target) = target.map_err(|error| bad_request(error.body_text()))?;
        let Query(params) = params.map_err(|error| bad_request(error.body_text()))?;
        let _turn = match &quota {
            Some(quota) => Some(quota.start_read().await),
            None => None,
        };
        read(&engine, &access, target, &params).await
    };

    match operation.await {
        Ok(json) => {
            let mut response = json_response(StatusCode::OK, json);
            response
                .headers_mut()
                .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
            response
        }
        Err(error) => error.into_response(id.as_str()),
    }
}

async fn read(
    engine: &Engine,
    access: &Access,
    target: Target,
    params: &Params,
) -> Result<Vec<u8>, HandlerError> {
    let database = match params.db.as_str() {
        "" => access.default_database(),
        name => name,
    };
    let read_from = authorize(access, database, &target)
        .map_err(|error| RequestError(status_for_forbidden(&error), error.to_string()))?;
    let mut reader = match access.device() {
        Some(token) => access.internal_reader(&format!("issuer {}", token.issuer), database),
        None => access.clone(),
    };
    reader.device_limit = Some(Arc::new(DeviceLimit {
        device: target.device,
        read_from,
    }));

    // An acknowledged write may have added the table or a column through another node.
    let refreshed = engine.cluster().metadata().refresh().await;
    refreshed.map_err(query::Error::from)?;
    let restored = engine.cluster().metadata().ensure_not_restoring(database);
    restored.map_err(query::Error::from)?;

    let catalog_version = || engine.cluster().catalog().version;
    loop {
        let version = catalog_version();
        let source = find_source(engine, access, &reader, database, &target.table).await?;
        let sql = build_statement(&source, params, (engine.options().clock)())?;
        let options = RunOptions {
            access: reader.clone(),
            access_mode: AccessMode::ReadOnly,
            timeout: Some(TIMEOUT),
            ..RunOptions::default()
        };

        match engine.run(database, &sql, options).await {
            // A schema change has removed a name since the statement was built.
            Err(error) if error.is_not_found() && catalog_version() != version => {}
            results => return encode(results?).await,
        }
    }
}

/// Checks that the client may read `target`. Returns the time from which it may, if there is one.
fn authorize(
    access: &Access,
    database: &str,
    target: &Target,
) -> Result<Option<Timestamp>, AuthorizationError> {
    let Identity::Device(issuer, token) = &access.identity else {
        return access
            .check(Permission::Read, Some(database))
            .map(|()| None);
    };

    if !access.allows(Permission::Append, Some(database)) {
        access.check(Permission::Read, Some(database))?;
    }
    if token.device != target.device {
        Err(access.refuse("read another device"))
    } else if !access.may_append_to(&target.table) && !issuer.views.contains(&target.table) {
        Err(access.refuse("read a table or view that its issuer does not list"))
    } else if token.read_from.is_none_or(|time| time.0 == i64::MAX) {
        Err(access.refuse("read without the claim read_from, in Unix seconds"))
    } else {
        Ok(token.read_from)
    }
}

/// The columns of the table or view that a request reads.
struct Source {
    name: String,
    is_view: bool,
    tags: Vec<String>,
    fields: Vec<String>,
    /// The fields that have an average.
    numeric_fields: Vec<String>,
}

/// Looks up `name` for the client `access`, whose statement runs as `reader`. A device finds it only
/// as the kind of object that its issuer lists.
async fn find_source(
    engine: &Engine,
    access: &Access,
    reader: &Access,
    database: &str,
    name: &str,
) -> Result<Source, HandlerError> {
    let not_found = || {
        let message = format!(
            "table '{name:.255}' not found among the tables of devices and the views in database \
             '{database:.255}'"
        );
        HandlerError::from(RequestError(StatusCode::NOT_FOUND, message))
    };
    let catalog = access.visible_catalog(engine.cluster().catalog());
    let schema = catalog
        .database(database)
        .filter(|schema| schema.has_name(name));
    let table = schema.ok_or_else(not_found)?.tables.get(name);

    if let Identity::Device(issuer, _) = &access.identity {
        let listed = if table.is_some() {
            &issuer.tables
        } else {
            &issuer.views
        };
        if !listed.contains(name) {
            return Err(not_found());
        }
    }

    let Some(table) = table else {
        let view = engine.describe_device_view(database, name, reader).await;
        let view = view.map_err(|e| {
            if e.is_not_found() {
                not_found()
            } else {
                e.into()
            }
        })?;
        return Ok(Source {
            name: name.to_owned(),
            is_view: true,
            tags: view.tags.clone(),
            fields: view.fields.clone(),
            numeric_fields: Vec::new(),
        });
    };
    if table.is_attribute_table || limiting_device_column(table).is_none() {
        return Err(not_found());
    }

    let name_of = |column: &Column| column.name.to_string();
    let is_numeric = |column: &&Column| matches!(column.kind, ColumnKind::Field(kind) if kind.is_integer() || kind == ColumnType::F64);
    Ok(Source {
        name: name.to_owned(),
        is_view: false,
        tags: table.tags().into_iter().map(name_of).collect(),
        fields: table.fields().map(name_of).collect(),
        numeric_fields: table.fields().filter(is_numeric).map(name_of).collect(),
    })
}

/// Returns the query. It has no condition on the device, which its scans apply.
fn build_statement(
    source: &Source,
    params: &Params,
    now: Timestamp,
) -> Result<String, RequestError> {
    let width_ns = parse_width(&params.every)?;
    if source.is_view && width_ns.is_some() {
        return Err(bad_request(format!(
            "view '{}' takes no every: omit it, or read a table",
            source.name
        )));
    }
    let tags = Vec::from_iter(source.tags.iter().map(|tag| quote_identifier(tag)));
    let tags = tags.join(", ");
    let fields = select_fields(source, &params.fields, width_ns.is_some())?;

    let mut conditions = Vec::new();
    let from = parse_time("from", &params.from, now)?;
    let to = parse_time("to", &params.to, now)?;
    conditions
        .extend(from.map(|time| format!("time >= to_timestamp_nanos({})", time.0.max(-i64::MAX))));
    conditions.extend(to.map(|time| format!("time < to_timestamp_nanos({})", time.0)));
    if !params.fields.is_empty() {
        let present: Vec<String> = fields
            .iter()
            .map(|field| format!("{field} IS NOT NULL"))
            .collect();
        conditions.push(format!("({})", present.join(" OR ")));
    }

    let mut rows = format!("FROM {}", quote_identifier(&source.name));
    if !conditions.is_empty() {
        rows += &format!(" WHERE {}", conditions.join(" AND "));
    }
    let select = match width_ns {
        None => {
            let columns = [vec![tags.clone()], fields].concat();
            format!("time, {} {rows}", columns.join(", "))
        }
        Some(width_ns) => {
            let averages: Vec<String> = fields
                .iter()
                .map(|field| format!("avg({field}) AS {field}"))
                .collect();
            format!(
                "time_bucket(INTERVAL '{} seconds', time) AS time, {tags}, {} {rows} GROUP BY 1, {tags}",
                width_ns / SECOND,
                averages.join(", ")
            )
        }
    };
    Ok(format!(
        "SELECT {select} ORDER BY 1, {tags} LIMIT {}",
        MAX_ROWS + 1
    ))
}

/// Returns the quoted names of the fields in `list`, or of all if it is empty.
fn select_fields(
    source: &Source,
    list: &str,
    is_averaged: bool,
) -> Result<Vec<String>, RequestError> {
    let (usable, kind) = if is_averaged {
        (&source.numeric_fields, "numeric field")
    } else {
        (&source.fields, "field")
    };
    let object = if source.is_view { "view" } else { "table" };

    let mut fields = Vec::new();
    for name in list.split(',').filter(|name| !name.is_empty()) {
        let field = usable.iter().find(|field| *field == name).ok_or_else(|| {
            bad_request(format!(
                "{object} '{}' has no {kind} '{name:.255}': remove it from fields",
                source.name
            ))
        })?;
        if !fields.contains(&field) {
            fields.push(field);
        }
    }
    if fields.is_empty() {
        fields.extend(usable);
    }

    if fields.is_empty() && (is_averaged || !list.is_empty()) {
        let parameter = if is_averaged { "every" } else { "fields" };
        return Err(bad_request(format!(
            "{object} '{}' has no {kind}: omit {parameter}",
            source.name
        )));
    }
    Ok(fields.iter().map(|field| quote_identifier(field)).collect())
}

/// Parses `every` into nanoseconds.
fn parse_width(text: &str) -> Result<Option<i64>, RequestError> {
    match parse_duration(text, Units::Fixed) {
        _ if text.is_empty() => Ok(None),
        Ok(nanos) if nanos > 0 && nanos % SECOND == 0 => Ok(Some(nanos)),
        _ => Err(bad_request(format!(
            "invalid every '{text:.64}': use whole seconds, such as 30s, 5m, 1h or 1d"
        ))),
    }
}

fn parse_time(name: &str, text: &str, now: Timestamp) -> Result<Option<Timestamp>, RequestError> {
    match TimeParser::new(&Mapping::default(), Precision::Auto, now).parse(text) {
        _ if text.is_empty() => Ok(None),
        Ok(time) => Ok(Some(time.earliest())),
        Err(_) => Err(bad_request(format!(
            "invalid {name} '{text:.64}': use a Unix time or RFC 3339, with + written as %2B"
        ))),
    }
}

/// Returns the rows as a JSON array.
async fn encode(mut results: ResultStream) -> Result<Vec<u8>, HandlerError> {
    let mut encoder = Format::Json.encoder(results.schema())?;
    let mut json = Vec::new();
    let mut rows = 0;

    while let Some(batch) = results.next().await.transpose()? {
        rows += batch.num_rows();
        for start in (0..batch.num_rows()).step_by(SLICE_ROWS) {
            let slice = batch.slice(start, SLICE_ROWS.min(batch.num_rows() - start));
            json.extend(encoder.encode_batch(&slice)?);
            if rows > MAX_ROWS || json.len() > MAX_BYTES {
                return Err(bad_request(format!(
                    "result too large: the limit is {MAX_ROWS} rows and {MAX_BYTES} bytes; narrow \
                     from and to, or request averages of a table with a longer every"
                ))
                .into());
            }
            tokio::task::consume_budget().await;
        }
    }

    json.extend(encoder.finish()?);
    Ok(json)
}

fn bad_request(message: String) -> RequestError {
    RequestError(StatusCode::BAD_REQUEST, message)
}
