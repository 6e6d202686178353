//! The endpoints for backups under `/cluster/v1`. The listener requires an admin token for all
//! databases. No request names a path or URL: the client stores the backup.
//!
//! ```text
//! POST backup/progress   {"id", "state", "files", "bytes", "copied_bytes"}   204
//! POST backup/snapshot   {"id", "kept": [[shard, version], …]?}              the backup's index
//! POST backup/file       {"id", "file": {"shard", "node", "checksum", "bytes"}}   the file
//! POST resume_retention                                                      {"databases": […]}
//! ```

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use cluster::backup::{BackupFile, BackupProgress, ShardVersion};
use cluster::{Access, AuditEvent, Cluster};
use http::{StatusCode, header};
use serde::Deserialize;

use super::placement::{AdminError, read_json};
use crate::http::request_id::RequestId;

/// Builds the router.
pub(crate) fn router(cluster: Arc<Cluster>) -> Router {
    Router::new()
        .route("/cluster/v1/backup/progress", post(progress))
        .route("/cluster/v1/backup/snapshot", post(snapshot))
        .route("/cluster/v1/backup/file", post(file))
        .route("/cluster/v1/resume_retention", post(resume_retention))
        .with_state(cluster)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SnapshotRequest {
    id: String,
    #[serde(default)]
    kept: Option<Vec<ShardVersion>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FileRequest {
    id: String,
    file: BackupFile,
}

fn respond(result: Result<Response, AdminError>, id: RequestId) -> Response {
    result.unwrap_or_else(|error| error.into_response_with_id(id))
}

async fn progress(
    State(cluster): State<Arc<Cluster>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let operation = async {
        let progress: BackupProgress = read_json(request).await?;
        cluster.backup_service().report(progress).await?;
        Ok::<_, AdminError>(StatusCode::NO_CONTENT.into_response())
    };
    respond(operation.await, id)
}

async fn snapshot(
    State(cluster): State<Arc<Cluster>>,
    Extension(access): Extension<Access>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let operation = async {
        let params: SnapshotRequest = read_json(request).await?;
        let event = AuditEvent::start(&access, "BACKUP", &params.id);
        let service = cluster.backup_service();
        let index = event.finish(service.snapshot(&params.id, params.kept.as_deref()).await)?;
        // The index of a large cluster has many megabytes.
        let json = tokio::task::spawn_blocking(move || index.encode())
            .await
            .map_err(|_| cluster::Error::ShuttingDown)?;
        Ok::<_, AdminError>(([(header::CONTENT_TYPE, "application/json")], json).into_response())
    };
    respond(operation.await, id)
}

async fn file(
    State(cluster): State<Arc<Cluster>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let operation = async {
        let params: FileRequest = read_json(request).await?;
        let service = cluster.backup_service();
        let body = service.read_file(&params.id, params.file).await?;
        let headers = [(header::CONTENT_TYPE, "application/vnd.apache.parquet")];
        Ok::<_, AdminError>((headers, Body::new(body)).into_response())
    };
    respond(operation.await, id)
}

async fn resume_retention(
    State(cluster): State<Arc<Cluster>>,
    Extension(access): Extension<Access>,
    Extension(id): Extension<RequestId>,
) -> Response {
    let event = AuditEvent::start(&access, "RESUME RETENTION", "all databases");
    match event.finish(cluster.catalog_service().resume_retention(None).await) {
        Ok(databases) => Json(serde_json::json!({ "databases": databases })).into_response(),
        Err(error) => AdminError::from(error).into_response_with_id(id),
    }
}
