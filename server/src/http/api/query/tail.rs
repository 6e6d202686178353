//! `GET /api/v1/tail`: the rows of a table as they are committed, as Server-Sent Events.
//!
//! A row is an event without a type. An event `gap` stands where rows may be missing.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use cluster::{Access, Cluster, Permission, RowFilter, SubscribeError};
use futures::{FutureExt, StreamExt, stream};
use http::StatusCode;
use model::{Column, DatabaseSchema};

use super::sql::{HandlerError, RequestError};
use crate::http::errors::responses::status_for_forbidden;
use crate::http::request::access_of;
use crate::http::request_id::RequestId;
use crate::http::routes::TAIL_PATH;
use crate::live_rows::{Row, RowReader, WRITE_BYTES};

/// Maximum silence of a stream, which keeps proxies from closing it.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The value of `table` that selects all tables, unless one has this name.
const ALL_TABLES: &str = "*";
/// Maximum number of `tag` parameters.
const MAX_TAG_VALUES: usize = 100;

/// The state of one response.
struct EventStream {
    reader: RowReader,
    /// Whether it covers all tables, so that each event names its own.
    names_tables: bool,
}

/// Builds the router.
pub(crate) fn router(cluster: Arc<Cluster>) -> Router {
    Router::new()
        .route(TAIL_PATH, get(handle_tail))
        .with_state(cluster)
}

async fn handle_tail(
    State(cluster): State<Arc<Cluster>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let access = access_of(&request);
    let (request, _) = request.into_parts();
    let query = request.uri.query().unwrap_or_default();
    let events = match subscribe(&cluster, &access, query).await {
        Ok(events) => events,
        Err(error) => return error.into_response(id.as_str()),
    };

    // `EventSource` reconnects by itself. It then returns the id, and so receives a gap.
    let mut opening = b": subscribed\nid: 0\n\n".to_vec();
    if request.headers.contains_key("last-event-id") {
        write_gap(&mut opening, "the subscriber has reconnected");
    }
    let chunks = stream::iter([opening]).chain(stream::unfold(Some(events), next_chunk));

    let headers = [
        ("content-type", "text/event-stream"),
        ("cache-control", "no-store, no-transform"),
        // nginx buffers responses by default.
        ("x-accel-buffering", "no"),
    ];
    (headers, Body::from_stream(chunks.map(Ok::<_, Infallible>))).into_response()
}

async fn subscribe(
    cluster: &Cluster,
    access: &Access,
    query: &str,
) -> Result<EventStream, HandlerError> {
    let mut filter = parse_filter(query, access)?;
    access
        .check(Permission::Read, Some(&filter.database))
        .map_err(|error| RequestError(status_for_forbidden(&error), error.to_string()))?;

    // An acknowledged write may have added the table or a tag through another node.
    let refreshed = cluster.metadata().refresh().await;
    refreshed.map_err(query::Error::from)?;
    let restored = cluster.metadata().ensure_not_restoring(&filter.database);
    restored.map_err(query::Error::from)?;
    resolve_filter(&mut filter, access, cluster)?;

    let names_tables = filter.table.is_none();
    let subscription = cluster.live_service().subscribe(access, filter).await;
    let subscription = subscription.map_err(|error| match error {
        SubscribeError::Forbidden(error) => HandlerError::from(query::Error::from(error)),
        SubscribeError::TooManyForToken { .. } => {
            RequestError(StatusCode::TOO_MANY_REQUESTS, error.to_string()).into()
        }
        SubscribeError::Cluster(error) => query::Error::from(error).into(),
    })?;
    Ok(EventStream {
        reader: RowReader::new(subscription),
        names_tables,
    })
}

/// Parses the query string. A misspelled name would widen the selection, so it is an error.
fn parse_filter(query: &str, access: &Access) -> Result<RowFilter, RequestError> {
    let database = access.default_database();
    let mut filter = RowFilter {
        database: database.to_owned(),
        ..RowFilter::default()
    };

    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match &*name {
            // Authentication has read the credentials of InfluxDB 1.
            "u" | "p" => {}
            "db" | "table" if value.is_empty() => {}
            "db" => filter.database = value.into_owned(),
            "table" if filter.table.is_none() => filter.table = Some(value.into_owned()),
            "tag" => {
                let pair = value.split_once('=').filter(|(_, value)| !value.is_empty());
                let (tag, value) = pair.ok_or_else(|| {
                    bad_request(format!(
                        "invalid tag '{value:.64}': use NAME=VALUE, as in device_id=w1"
                    ))
                })?;
                let values = filter.tags.entry(tag.to_owned()).or_default();
                values.insert(value.to_owned());
            }
            _ => {
                return Err(bad_request(format!(
                    "unexpected parameter '{name:.64}': use db, one table, and tag=NAME=VALUE"
                )));
            }
        }
    }

    if filter.tags.values().flatten().count() > MAX_TAG_VALUES {
        return Err(bad_request(format!(
            "too many tags: the limit is {MAX_TAG_VALUES}; subscribe to the whole table"
        )));
    }
    Ok(filter)
}

/// Checks that the names in `filter` exist, and turns the values of the routing tag into its devices.
fn resolve_filter(
    filter: &mut RowFilter,
    access: &Access,
    cluster: &Cluster,
) -> Result<(), RequestError> {
    let Some(name) = filter.table.as_deref() else {
        return Err(bad_request(
            "missing parameter 'table': add table=NAME".to_owned(),
        ));
    };

    let catalog = access.visible_catalog(cluster.catalog());
    // Only planning can show whether a plain view is hidden from a scope.
    let has_name = |database: &DatabaseSchema, name: &str| {
        let may_be_hidden = access.scope().is_some() && database.plain_views.contains_key(name);
        database.has_name(name) && !may_be_hidden
    };
    let Some(database) = catalog
        .database(&filter.database)
        .filter(|database| name == ALL_TABLES || has_name(database, name))
    else {
        let message = format!(
            "table '{name:.255}' not found in database '{:.255}': create it or write to it first",
            filter.database
        );
        return Err(RequestError(StatusCode::NOT_FOUND, message));
    };

    let has_tag = |tag: &str| {
        let mut tables = database
            .tables
            .values()
            .filter(|table| name == ALL_TABLES || name == &*table.name);
        tables.any(|table| table.column(tag).is_some_and(Column::is_tag))
    };
    let is_known = |tag: &str| has_tag(tag) || database.implied_tags(name).contains(&tag);
    if let Some(tag) = filter.tags.keys().find(|tag| !is_known(tag)) {
        return Err(bad_request(format!(
            "table '{name}' has no tag '{tag:.255}': system.columns lists its tags"
        )));
    }

    filter
        .table
        .take_if(|name| name == ALL_TABLES && !has_name(database, name));
    if filter.has_routed_devices(&catalog) {
        let devices = filter.tags.remove(&*database.routing_tag);
        filter.devices = devices.unwrap_or_default();
    }
    Ok(())
}

/// Waits for events and encodes those that are ready. Returns the stream unless its subscription has
/// ended.
async fn next_chunk(events: Option<EventStream>) -> Option<(Vec<u8>, Option<EventStream>)> {
    let mut events = events?;
    let mut chunk = Vec::new();
    // A busy subscription shares its thread with writes.
    tokio::task::yield_now().await;

    while chunk.len() < WRITE_BYTES {
        let event = if chunk.is_empty() {
            tokio::time::timeout(KEEP_ALIVE_INTERVAL, events.reader.next())
                .await
                .ok()
        } else {
            events.reader.next().now_or_never()
        };
        match event {
            Some(Ok(row)) => write_row(&mut chunk, &row, events.names_tables),
            Some(Err(gap)) => {
                write_gap(&mut chunk, &gap.to_string());
                if gap.is_final() {
                    return Some((chunk, None));
                }
            }
            None if chunk.is_empty() => chunk.extend(b": keep-alive\n\n"),
            None => break,
        }
    }
    Some((chunk, Some(events)))
}

fn write_row(out: &mut Vec<u8>, row: &Row<'_>, names_table: bool) {
    out.extend(b"data: ");
    if names_table {
        let table = serde_json::Value::from(row.table());
        out.extend(format!(r#"{{"table":{table},"row":"#).as_bytes());
        row.write_json(out);
        out.push(b'}');
    } else {
        row.write_json(out);
    }
    out.extend(b"\n\n");
}

fn write_gap(out: &mut Vec<u8>, reason: &str) {
    let data = serde_json::json!({ "reason": reason });
    out.extend(format!("event: gap\ndata: {data}\n\n").as_bytes());
}

fn bad_request(message: String) -> RequestError {
    RequestError(StatusCode::BAD_REQUEST, message)
}
