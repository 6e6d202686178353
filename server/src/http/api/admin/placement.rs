//! Cluster administration endpoints under `/cluster/v1`. The listener requires an admin token for
//! all databases.
//!
//! ```text
//! GET  status
//! POST move       {"shard": 3, "to": "storage-2", "from": "storage-1"?}
//! POST drain      {"node": "storage-3", "stop": false}
//! POST transfer_leadership {"timeout_ms": 60000}
//! POST split      {"shard": 3, "at": "9223372036854775808"?}
//! POST recover    {"shard": 3, "accept_loss": true}; or "metadata": true or "object_store": true
//! ```
//!
//! `at` is the first routing hash of the new shard, as a string or a number.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use cluster::{Cluster, NodeState};
use futures::future::join_all;
use http::StatusCode;
use model::{NodeId, ShardId};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::admin::{ClusterStatus, NodeStatus, ShardStatus};
use crate::http::errors::responses::{error_response, status_for_kind};
use crate::http::request_id::RequestId;

/// Maximum size of a request body.
const MAX_BODY_BYTES: usize = 64 << 10;
/// Upper limit on the timeout of a leadership transfer.
const MAX_TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);

/// Builds the router. `http` is this node's advertised address, which the metadata of a standalone
/// node does not contain.
pub(crate) fn router(cluster: Arc<Cluster>, http: String) -> Router {
    Router::new()
        .route(
            "/cluster/v1/status",
            get(move |cluster| status(cluster, http)),
        )
        .route("/cluster/v1/move", post(move_shard))
        .route("/cluster/v1/drain", post(drain))
        .route("/cluster/v1/transfer_leadership", post(transfer_leadership))
        .route("/cluster/v1/split", post(split))
        .route("/cluster/v1/recover", post(recover))
        .with_state(cluster)
}

/// Status code and message of a failed admin request.
pub(super) struct AdminError(pub(crate) StatusCode, pub(crate) String);

impl From<cluster::Error> for AdminError {
    fn from(error: cluster::Error) -> AdminError {
        AdminError(status_for_kind(error.kind()), error.to_string())
    }
}

impl AdminError {
    pub(crate) fn bad_request(reason: String) -> AdminError {
        AdminError(StatusCode::BAD_REQUEST, reason)
    }

    pub(super) fn into_response_with_id(self, id: RequestId) -> Response {
        error_response(self.0, &self.1, id)
    }
}

/// Timeout for the metadata group requests made by the status endpoint.
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);

async fn status(State(cluster): State<Arc<Cluster>>, http: String) -> Response {
    let mut status = collect_status(&cluster).await;
    if let [standalone] = &mut status.nodes[..]
        && standalone.http.is_empty()
    {
        standalone.http = http;
    }
    Json(status).into_response()
}

async fn collect_status(cluster: &Cluster) -> ClusterStatus {
    let infos = cluster.metadata().nodes();
    let responsive = join_all(infos.iter().map(|info| async {
        info.state != NodeState::Gone && cluster.probe().is_reachable(info.id).await
    }));
    let refreshed = tokio::time::timeout(METADATA_TIMEOUT, cluster.metadata().refresh());
    let voters = tokio::time::timeout(METADATA_TIMEOUT, cluster.metadata().voters());
    let (responsive, (shards, health), refreshed, voters) = tokio::join!(
        responsive,
        cluster.status_service().cluster_health(),
        refreshed,
        voters
    );

    let storage_nodes: Vec<NodeId> = infos
        .iter()
        .zip(&responsive)
        .filter(|(info, responds)| {
            **responds && info.roles.storage && info.state == NodeState::Active
        })
        .map(|(info, _)| info.id)
        .collect();
    let growth = cluster.placement_service().growth(&storage_nodes);
    let growth = tokio::time::timeout(METADATA_TIMEOUT, growth)
        .await
        .unwrap_or_default();

    let node_name = |node: &NodeId| cluster.metadata().display_name(*node);
    let metadata_voters = voters
        .ok()
        .and_then(Result::ok)
        .map(|voters| voters.iter().map(node_name).collect());
    let metadata_error = match refreshed {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some("the metadata group has no leader with a quorum".to_owned()),
    };

    let mut nodes: Vec<NodeStatus> = infos
        .iter()
        .zip(responsive)
        .map(|(info, responsive)| NodeStatus {
            name: info.name.clone(),
            id: format!("{:016x}", info.id.0),
            roles: info.roles.to_string(),
            http: info.http.clone(),
            rpc: info.rpc.clone(),
            state: info.state.to_string(),
            is_responsive: responsive,
            incarnation: info.incarnation,
            version: info.package_version().to_owned(),
            zone: info.zone.clone(),
        })
        .collect();
    nodes.sort_by(|a, b| (a.state == "gone", &a.name).cmp(&(b.state == "gone", &b.name)));

    let shards = shards
        .into_iter()
        .map(|s| ShardStatus {
            shard: s.shard.0,
            placement: cluster
                .metadata()
                .replicas(s.shard)
                .iter()
                .map(node_name)
                .collect(),
            leader: s.leader,
            unresponsive_leader: None,
            replicas: s.replicas,
            term: s.term.0,
            applied: s.applied.map(|index| index.0),
            rows_in_memory: s.rows_in_memory,
            wal_bytes: s.wal_bytes,
            stopped: s.stopped,
            stalled: s.stalled,
            replication: s.replication,
        })
        .collect();

    let mut status = ClusterStatus {
        cluster: format!("{:032x}", cluster.cluster_id()),
        nodes,
        shards,
        metadata_voters,
        metadata_error,
        cluster_version: cluster.metadata().version().get(),
        health,
        growth,
    };
    status.clear_unresponsive_leaders();
    status.mark_unresponsive_replicas();
    status
}

pub(super) async fn read_json<T: DeserializeOwned>(request: Request) -> Result<T, AdminError> {
    let body = axum::body::to_bytes(request.into_body(), MAX_BODY_BYTES)
        .await
        .map_err(|e| AdminError::bad_request(e.to_string()))?;
    serde_json::from_slice(&body)
        .map_err(|e| AdminError::bad_request(format!("invalid request body: {e}")))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MoveRequest {
    shard: u32,
    to: String,
    #[serde(default)]
    from: Option<String>,
}

async fn move_shard(
    State(cluster): State<Arc<Cluster>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let operation = async {
        let params: MoveRequest = read_json(request).await?;
        let status = collect_status(&cluster).await;
        let placement = status
            .plan_move(params.shard, &params.to, params.from.as_deref())
            .map_err(AdminError::bad_request)?;

        let shard = ShardId(params.shard);
        let ids = placement
            .iter()
            .map(|name| find_node_id(&cluster, name))
            .collect::<Result<Vec<_>, _>>()?;
        cluster
            .placement_service()
            .set_placement(shard, cluster.metadata().replicas(shard), ids)
            .await?;
        Ok::<_, AdminError>(
            serde_json::json!({"placed": placement, "leads_already": status.is_stable_leader(&params.to, params.shard)}),
        )
    };

    match operation.await {
        Ok(body) => (StatusCode::ACCEPTED, Json(body)).into_response(),
        Err(error) => error.into_response_with_id(id),
    }
}

fn find_node_id(cluster: &Cluster, name: &str) -> Result<NodeId, AdminError> {
    let node = cluster
        .metadata()
        .nodes()
        .into_iter()
        .filter(|info| info.name == name && !info.is_removed)
        .min_by_key(|info| info.state == NodeState::Gone);
    node.map(|info| info.id)
        .ok_or_else(|| AdminError::bad_request(format!("node '{name}' not found")))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DrainRequest {
    node: String,
    #[serde(default)]
    stop: bool,
}

async fn drain(
    State(cluster): State<Arc<Cluster>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let operation = async {
        let params: DrainRequest = read_json(request).await?;
        let node = find_node_id(&cluster, &params.node)?;
        let placement = cluster.placement_service();

        if params.stop {
            return Ok(placement.set_node_state(node, NodeState::Active).await?);
        }
        if cluster
            .metadata()
            .node(node)
            .is_some_and(|node| node.state == NodeState::Gone)
        {
            return Ok(placement.remove_node(node).await?);
        }

        loop {
            let already_draining = cluster.metadata().draining_nodes();
            collect_status(&cluster)
                .await
                .check_can_drain(&params.node)
                .map_err(AdminError::bad_request)?;
            let result = placement.drain_node(node, already_draining.clone()).await;

            // If a concurrent drain was committed first, repeat the capacity check without that
            // node.
            let is_outdated = matches!(result, Err(cluster::Error::PreconditionFailed { .. }));
            if !is_outdated
                || cluster.metadata().refresh().await.is_err()
                || cluster
                    .metadata()
                    .draining_nodes()
                    .iter()
                    .all(|node| already_draining.contains(node))
            {
                return result.map_err(AdminError::from);
            }
        }
    };

    match operation.await {
        Ok(()) => StatusCode::ACCEPTED.into_response(),
        Err(error) => error.into_response_with_id(id),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SplitRequest {
    shard: u32,
    #[serde(default)]
    at: Option<RoutingHashParam>,
}

/// Routing hash. Strings are accepted because many JSON implementations cannot represent all 64-bit
/// integers.
#[derive(Deserialize)]
#[serde(untagged)]
enum RoutingHashParam {
    Number(u64),
    Text(String),
}

async fn split(
    State(cluster): State<Arc<Cluster>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let split = async {
        let params: SplitRequest = read_json(request).await?;
        let at = match params.at {
            None => None,
            Some(RoutingHashParam::Number(at)) => Some(at),
            Some(RoutingHashParam::Text(at)) => Some(at.parse().map_err(|_| {
                AdminError::bad_request(format!(
                    "invalid routing hash \"{at}\"; expected an unsigned 64-bit integer"
                ))
            })?),
        };
        Ok::<_, AdminError>(
            cluster
                .placement_service()
                .split_shard(ShardId(params.shard), at)
                .await?,
        )
    };

    match split.await {
        Ok(child) => (
            StatusCode::ACCEPTED,
            Json(serde_json::json!({"new_shard": child.0})),
        )
            .into_response(),
        Err(error) => error.into_response_with_id(id),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TransferLeadershipRequest {
    timeout_ms: u64,
}

async fn transfer_leadership(
    State(cluster): State<Arc<Cluster>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let params: TransferLeadershipRequest = match read_json(request).await {
        Ok(params) => params,
        Err(error) => return error.into_response_with_id(id),
    };

    let timeout = Duration::from_millis(params.timeout_ms).min(MAX_TRANSFER_TIMEOUT);
    let in_time = tokio::time::timeout(timeout, cluster.transfer_leadership())
        .await
        .is_ok();
    let still_leading = cluster.led_groups();
    if still_leading.is_empty() {
        return StatusCode::NO_CONTENT.into_response();
    }

    let reason = if in_time {
        "no other node could take over"
    } else {
        "no other node took over in time"
    };
    let message = format!(
        "leadership transfer incomplete: this node still leads {}: {reason}. Retry if other \
         replicas are responsive; otherwise the data is unavailable while this node is stopped",
        still_leading.join(", ")
    );
    error_response(StatusCode::SERVICE_UNAVAILABLE, &message, id)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RecoverRequest {
    #[serde(default)]
    shard: Option<u32>,
    #[serde(default)]
    metadata: bool,
    #[serde(default)]
    object_store: bool,
    accept_loss: bool,
}

async fn recover(
    State(cluster): State<Arc<Cluster>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let recovered = async {
        let params: RecoverRequest = read_json(request).await?;
        if !params.accept_loss {
            return Err(AdminError::bad_request(
                "recovery may lose data; confirm with \"accept_loss\": true".to_owned(),
            ));
        }
        let recovery = cluster.recovery();
        match (params.shard, params.metadata, params.object_store) {
            (Some(shard), false, false) => {
                Ok(Json(recovery.recover_shard(ShardId(shard)).await?).into_response())
            }
            (None, true, false) => Ok(Json(recovery.recover_metadata().await?).into_response()),
            (None, false, true) => {
                let conflict = recovery.take_over_object_store().await?;
                Ok(Json(serde_json::json!({ "conflict": conflict })).into_response())
            }
            _ => Err(AdminError::bad_request(
                "specify exactly one of \"shard\", \"metadata\" and \"object_store\"".to_owned(),
            )),
        }
    };
    match recovered.await {
        Ok(recovered) => recovered,
        Err(error) => error.into_response_with_id(id),
    }
}
