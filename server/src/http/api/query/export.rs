//! `/api/v1/export/plan`: what `alluvium export` needs to know besides the rows.
//!
//! `GET` describes the tables of `db`, or those that `table` parameters name. `POST` also flushes
//! all shards, and adds the fingerprints of the tables' days.

use std::sync::Arc;

use axum::extract::{Extension, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use cluster::export::ExportPlan;
use cluster::{Access, AuditEvent, Cluster, Permission};
use http::Method;

use crate::http::api::query::sql::HandlerError;
use crate::http::request::access_of;
use crate::http::request_id::RequestId;
use crate::http::routes::EXPORT_PLAN_PATH;

/// Builds the router.
pub(crate) fn router(cluster: Arc<Cluster>) -> Router {
    Router::new()
        .route(EXPORT_PLAN_PATH, get(handle_plan).post(handle_plan))
        .with_state(cluster)
}

async fn handle_plan(
    State(cluster): State<Arc<Cluster>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let access = access_of(&request);
    let (request, _) = request.into_parts();
    let query = request.uri.query().unwrap_or_default();

    match plan(&cluster, &access, &request.method, query).await {
        Ok(plan) => Json(plan).into_response(),
        Err(error) => HandlerError::from(error).into_response(id.as_str()),
    }
}

async fn plan(
    cluster: &Cluster,
    access: &Access,
    method: &Method,
    query: &str,
) -> Result<ExportPlan, query::Error> {
    let mut database = access.default_database().to_owned();
    let mut tables = Vec::new();
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match &*name {
            "db" => database = value.into_owned(),
            "table" => tables.push(value.into_owned()),
            _ => {}
        }
    }

    let service = cluster.export_service();
    if method != Method::POST {
        access.check(Permission::Read, Some(&database))?;
        return Ok(service.describe(&database, &tables).await?);
    }

    let event = AuditEvent::start(access, "EXPORT", &database);
    let event = event.authorize(Permission::Read, Some(&database))?;
    Ok(event.finish(service.plan(&database, &tables).await)?)
}
