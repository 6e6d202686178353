//! The door for databases, InfluxDB 3's `/api/v3/configure/database`: makes, lists and drops them.
//!
//! ```text
//! POST   {"db": "home", "retention_period": "7d"}   200; without a period rows are kept for ever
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
use model::schema::check_database_name;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Ingest;
use crate::body::read_small;
use crate::error::Error;
use crate::http::{access_of, id_of, json_value, parameter, refusal};
use crate::request::{Dialect, check_encoding};

/// How long a client that connects waits for the newest list of databases.
const NEWEST_WITHIN: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewDatabase {
    db: String,
    retention_period: Option<String>,
}

impl NewDatabase {
    fn read(body: &[u8]) -> Result<NewDatabase, Error> {
        serde_json::from_slice(body).map_err(|error| {
            let what = if error.is_data() { format!("{error}; ") } else { String::new() };
            Error::BadBody { why: format!("{what}expected {{\"db\": \"name\"}}, with \"retention_period\": \"7d\" where rows expire") }
        })
    }

    /// How long rows are kept; `None` is for ever.
    fn retention_ns(&self) -> Result<Option<i64>, Error> {
        let Some(text) = self.retention_period.as_deref().filter(|text| !text.eq_ignore_ascii_case("none")) else { return Ok(None) };
        let span = humantime::parse_duration(text).ok().and_then(|span| i64::try_from(span.as_nanos()).ok());
        let allowed = "write a span of time such as 7d, 12h or 1month, or none";
        let span = span.filter(|ns| *ns > 0).ok_or_else(|| Error::bad_parameter("retention_period", text, allowed))?;
        Ok(Some(span))
    }
}

pub(crate) async fn create_database(State(ingest): State<Arc<Ingest>>, request: Request) -> Response {
    let (access, id) = (access_of(&request), id_of(&ingest, &request));
    let created = async {
        let body = read_small(&mut request.into_body(), &ingest.admission).await?;
        let new = NewDatabase::read(&body)?;
        access.check(Permission::Write, Some(&new.db))?;
        check_database_name(&new.db).map_err(Error::BadDatabase)?;
        let retention_ns = new.retention_ns()?;
        match ingest.cluster.catalog().database(&new.db) {
            Some(there) => Err(cluster::Error::DatabaseExists { name: new.db, routing_tag: there.routing_tag.to_string() })?,
            None => Ok(ingest.cluster.create_database(&new.db, None, retention_ns).await?),
        }
    };
    match created.await {
        Ok(_) => StatusCode::OK.into_response(),
        Err(error) => refusal("a request to create a database", Dialect::InfluxV3, &error, id),
    }
}

/// The catalog for a list that clients ask for before they write: the newest, or this node's where the metadata group does not answer
/// soon, because writes to known tables do without it.
pub(crate) async fn catalog_to_connect(ingest: &Ingest) -> Arc<Catalog> {
    if !matches!(tokio::time::timeout(NEWEST_WITHIN, ingest.cluster.refresh()).await, Ok(Ok(()))) {
        tracing::info!("databases are listed as this node knew them last: the metadata group does not answer");
    }
    ingest.cluster.catalog()
}

/// Those that its asker may do something with.
pub(crate) async fn list_databases(State(ingest): State<Arc<Ingest>>, request: Request) -> Response {
    let access = access_of(&request);
    let catalog = catalog_to_connect(&ingest).await;
    let seen = catalog.databases.keys().filter(|name| access.only_database().is_none_or(|only| only == *name));
    let names: Vec<Value> = seen.map(|name| json!({"iox::database": name})).collect();
    json_value(StatusCode::OK, &Value::Array(names))
}

pub(crate) async fn drop_database(State(ingest): State<Arc<Ingest>>, request: Request) -> Response {
    let (access, id) = (access_of(&request), id_of(&ingest, &request));
    let uri = request.uri().clone();
    let dropped = async {
        check_encoding(uri.query().unwrap_or_default().as_bytes())?;
        let old = parameter(uri.query(), "db");
        if old.is_empty() {
            return Err(Error::bad_parameter("db", &old, "name the database to drop"));
        }
        access.check(Permission::Admin, Some(&old))?;
        Ok(ingest.cluster.drop_database(&old).await?)
    };
    match dropped.await {
        Ok(()) => StatusCode::OK.into_response(),
        Err(error) => refusal("a request to drop a database", Dialect::InfluxV3, &error, id),
    }
}
