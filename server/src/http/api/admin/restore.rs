//! The endpoints under `/cluster/v1/restore`, through which a client restores one database. The
//! listener requires an admin token for all databases. Every request can be repeated.
//!
//! ```text
//! POST begin              a RestorePlan                          {"id", "copied_through"}
//! POST rows?id=N          encoded PointBatches, concatenated     {"rows"}
//! POST progress           {"id", "through": {"table", "time"}}   {}
//! POST finish             {"id"}                                 {"paused": […]}
//! POST resume_retention   {"db"}                                 {"databases": […]}
//! ```
//!
//! The last one has its own path, because a node of release 0.3 would ignore a database in the request
//! that resumes all.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Extension, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use cluster::backup::{RestorePlan, RestorePosition};
use cluster::{Access, AuditEvent, Cluster};
use ingest::Ingest;
use ingest::admission::AdmissionPermit;
use ingest::admission::body::{self, Encoding};
use model::{DatabaseId, PointBatch};
use serde::Deserialize;
use serde_json::{Value, json};

use super::placement::{AdminError, read_json};
use crate::http::errors::responses::status_for_kind;
use crate::http::request::body::BodyChunks;
use crate::http::request_id::RequestId;

/// Maximum size of the definitions of a database, and of a body with rows.
const MAX_PLAN_BYTES: u64 = 256 << 20;
const MAX_ROWS_BYTES: u64 = 32 << 20;

/// The services of the handlers.
struct RestoreApi {
    cluster: Arc<Cluster>,
    ingest: Arc<Ingest>,
}

/// Builds the router.
pub(crate) fn router(cluster: Arc<Cluster>, ingest: Arc<Ingest>) -> Router {
    Router::new()
        .route("/cluster/v1/restore/begin", post(begin))
        .route("/cluster/v1/restore/rows", post(rows))
        .route("/cluster/v1/restore/progress", post(progress))
        .route("/cluster/v1/restore/finish", post(finish))
        .route(
            "/cluster/v1/restore/resume_retention",
            post(resume_retention),
        )
        .with_state(Arc::new(RestoreApi { cluster, ingest }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProgressRequest {
    id: DatabaseId,
    through: RestorePosition,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FinishRequest {
    id: DatabaseId,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ResumeRequest {
    db: String,
}

impl From<ingest::Error> for AdminError {
    fn from(error: ingest::Error) -> AdminError {
        AdminError(status_for_kind(error.kind()), error.to_string())
    }
}

fn respond(result: Result<Value, AdminError>, id: RequestId) -> Response {
    match result {
        Ok(value) => Json(value).into_response(),
        Err(error) => error.into_response_with_id(id),
    }
}

impl RestoreApi {
    /// Reads a body of up to `limit` bytes, which count as those of a write while the permit is held.
    async fn read_body(
        &self,
        request: Request,
        limit: u64,
    ) -> Result<(Bytes, AdmissionPermit), AdminError> {
        self.ingest.ensure_not_draining()?;
        let mut permit = self.ingest.admission().admit(0)?;
        let mut body = request.into_body();
        let mut chunks = BodyChunks(&mut body);
        let bytes = body::read(&mut chunks, Encoding::Identity, limit, &mut permit).await?;
        Ok((bytes, permit))
    }
}

async fn begin(
    State(api): State<Arc<RestoreApi>>,
    Extension(access): Extension<Access>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let operation = async {
        let (json, _permit) = api.read_body(request, MAX_PLAN_BYTES).await?;
        let decoded = tokio::task::spawn_blocking(move || decode_plan(&json)).await;
        let plan = decoded.map_err(|_| cluster::Error::ShuttingDown)??;

        let source = &plan.source;
        let object = format!(
            "{} from {} of backup {}",
            plan.name, source.database, source.backup
        );
        let event = AuditEvent::start(&access, "RESTORE DATABASE", &object);
        let run = event.finish(api.cluster.restore_service().begin(&plan).await)?;
        Ok::<_, AdminError>(json!(run))
    };
    respond(operation.await, id)
}

/// Decodes a plan, and makes its plain views read the new database.
fn decode_plan(json: &[u8]) -> Result<RestorePlan, AdminError> {
    let mut plan: RestorePlan = serde_json::from_slice(json)
        .map_err(|error| AdminError::bad_request(format!("invalid request body: {error}")))?;
    query::rename_database_in_views(&mut plan.policies, &plan.name);
    Ok(plan)
}

async fn rows(
    State(api): State<Arc<RestoreApi>>,
    Extension(access): Extension<Access>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let operation = async {
        let run = request.uri().query().and_then(|q| q.strip_prefix("id="));
        let run = run.and_then(|number| number.parse().ok()).ok_or_else(|| {
            AdminError::bad_request("invalid parameter 'id': pass the id of the restore".to_owned())
        })?;
        let (bytes, permit) = api.read_body(request, MAX_ROWS_BYTES).await?;
        let decoded = tokio::task::spawn_blocking(move || decode_batches(&bytes, permit)).await;
        let (batches, _permit) = decoded.map_err(|_| cluster::Error::ShuttingDown)??;

        let service = api.cluster.restore_service();
        let rows = service.write(DatabaseId(run), batches).await?;
        access.usage.add_rows_written(rows);
        Ok::<_, AdminError>(json!({ "rows": rows }))
    };
    respond(operation.await, id)
}

/// Decodes the batches of a body, and charges them to its `permit`.
fn decode_batches(
    mut bytes: &[u8],
    permit: AdmissionPermit,
) -> Result<(Vec<PointBatch>, AdmissionPermit), AdminError> {
    let mut batches = Vec::new();
    let mut decoded_bytes = 0;
    while !bytes.is_empty() {
        let (batch, length) = PointBatch::decode(bytes)
            .map_err(|error| AdminError::bad_request(format!("invalid request body: {error}")))?;
        decoded_bytes += batch.encoded_len_bound();
        permit.reserve(decoded_bytes as u64)?;
        batches.push(batch);
        bytes = &bytes[length..];
    }
    Ok((batches, permit))
}

async fn progress(
    State(api): State<Arc<RestoreApi>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let operation = async {
        let params: ProgressRequest = read_json(request).await?;
        let service = api.cluster.restore_service();
        service.advance(params.id, params.through).await?;
        Ok::<_, AdminError>(json!({}))
    };
    respond(operation.await, id)
}

async fn finish(
    State(api): State<Arc<RestoreApi>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let operation = async {
        let params: FinishRequest = read_json(request).await?;
        let paused = api.cluster.restore_service().finish(params.id).await?;
        Ok::<_, AdminError>(json!({ "paused": paused }))
    };
    respond(operation.await, id)
}

async fn resume_retention(
    State(api): State<Arc<RestoreApi>>,
    Extension(access): Extension<Access>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let operation = async {
        let params: ResumeRequest = read_json(request).await?;
        let event = AuditEvent::start(&access, "RESUME RETENTION", &params.db);
        let service = api.cluster.catalog_service();
        let databases = event.finish(service.resume_retention(Some(&params.db)).await)?;
        Ok::<_, AdminError>(json!({ "databases": databases }))
    };
    respond(operation.await, id)
}
