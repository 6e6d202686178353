//! Handlers for InfluxDB 3's `/api/v3/configure/database`, which creates, lists and drops
//! databases.
//!
//! ```text
//! POST   {"db": "home", "retention_period": "7d"}   200; without a period rows never expire
//! GET                                               200, [{"iox::database": "home"}]
//! DELETE ?db=home                                   200
//! ```

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use cluster::Permission;
use http::StatusCode;
use model::Catalog;
use model::schema::validate_database_name;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Ingest;
use crate::body::read_small;
use crate::error::Error;
use crate::http::{access_of, error_response, json_value_response, query_parameter, request_id_of};
use crate::request::{Dialect, check_encoding};

/// Maximum time to wait for a catalog refresh before listing databases.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CreateDatabaseRequest {
    db: String,
    retention_period: Option<String>,
}

impl CreateDatabaseRequest {
    fn from_json(body: &[u8]) -> Result<CreateDatabaseRequest, Error> {
        serde_json::from_slice(body).map_err(|error| {
            let detail = if error.is_data() {
                format!("{error}; ")
            } else {
                String::new()
            };
            Error::InvalidBody {
                reason: format!(
                    "{detail}expected {{\"db\": \"name\"}}, with \"retention_period\": \"7d\" \
                     where rows expire"
                ),
            }
        })
    }

    /// Returns the retention period in nanoseconds, or `None` if rows never expire.
    fn retention_ns(&self) -> Result<Option<i64>, Error> {
        let Some(text) = self
            .retention_period
            .as_deref()
            .filter(|text| !text.eq_ignore_ascii_case("none"))
        else {
            return Ok(None);
        };
        let duration = humantime::parse_duration(text)
            .ok()
            .and_then(|duration| i64::try_from(duration.as_nanos()).ok());
        let allowed = "use a duration such as 7d, 12h or 1month, or none";
        let duration = duration
            .filter(|ns| *ns > 0)
            .ok_or_else(|| Error::invalid_parameter("retention_period", text, allowed))?;
        Ok(Some(duration))
    }
}

pub(crate) async fn create_database(
    State(ingest): State<Arc<Ingest>>,
    request: Request,
) -> Response {
    let (access, id) = (access_of(&request), request_id_of(&ingest, &request));
    let created = async {
        let body = read_small(&mut request.into_body(), &ingest.admission).await?;
        let definition = CreateDatabaseRequest::from_json(&body)?;
        access.check(Permission::Write, Some(&definition.db))?;
        validate_database_name(&definition.db).map_err(Error::InvalidDatabaseName)?;
        let retention_ns = definition.retention_ns()?;
        match ingest.cluster.catalog().database(&definition.db) {
            Some(existing) => Err(cluster::Error::DatabaseExists {
                name: definition.db,
                routing_tag: existing.routing_tag.to_string(),
            })?,
            None => Ok(ingest
                .cluster
                .create_database(&definition.db, None, retention_ns)
                .await?),
        }
    };
    match created.await {
        Ok(_) => StatusCode::OK.into_response(),
        Err(error) => error_response("create database request", Dialect::InfluxV3, &error, id),
    }
}

/// Returns the latest catalog, or the cached one if the metadata group does not respond in time.
///
/// Clients list databases before they write. Writes to existing tables do not need the metadata
/// group, so the listing must not depend on it either.
pub(crate) async fn latest_or_cached_catalog(ingest: &Ingest) -> Arc<Catalog> {
    if !matches!(
        tokio::time::timeout(REFRESH_TIMEOUT, ingest.cluster.refresh()).await,
        Ok(Ok(()))
    ) {
        tracing::info!("metadata group unavailable; listing databases from the cached catalog");
    }
    ingest.cluster.catalog()
}

/// Lists the databases that the caller has access to.
pub(crate) async fn list_databases(
    State(ingest): State<Arc<Ingest>>,
    request: Request,
) -> Response {
    let access = access_of(&request);
    let catalog = latest_or_cached_catalog(&ingest).await;
    let visible = catalog
        .databases
        .keys()
        .filter(|name| access.only_database().is_none_or(|only| only == *name));
    let names: Vec<Value> = visible.map(|name| json!({"iox::database": name})).collect();
    json_value_response(StatusCode::OK, &Value::Array(names))
}

pub(crate) async fn drop_database(State(ingest): State<Arc<Ingest>>, request: Request) -> Response {
    let (access, id) = (access_of(&request), request_id_of(&ingest, &request));
    let uri = request.uri().clone();
    let dropped = async {
        check_encoding(uri.query().unwrap_or_default().as_bytes())?;
        let name = query_parameter(uri.query(), "db");
        if name.is_empty() {
            return Err(Error::invalid_parameter(
                "db",
                &name,
                "specify the database to drop",
            ));
        }
        access.check(Permission::Admin, Some(&name))?;
        Ok(ingest.cluster.drop_database(&name).await?)
    };
    match dropped.await {
        Ok(()) => StatusCode::OK.into_response(),
        Err(error) => error_response("drop database request", Dialect::InfluxV3, &error, id),
    }
}
