//! `/api/v3/configure/token`: creates, lists and revokes access tokens. The listener requires an
//! admin token for all databases.
//!
//! ```text
//! POST   {"name": "gateway", "permissions": ["write"], "database": "home"}
//!                        201, the same object with the secret in "token" (returned only once)
//! GET                    200, all tokens, without secrets
//! DELETE ?name=gateway   204
//! ```

use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Extension, Query, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use cluster::{Access, Clock, Cluster, Permission, Token, TokenHash, auth};
use http::StatusCode;
use model::schema::validate_database_name;
use serde::Deserialize;
use serde_json::{Value, json};

use super::auth::RequestRejection;
use super::error::{error_response, status_for_kind};
use super::request_id::RequestId;
use crate::auth::tokens::LocalToken;

/// Maximum size of a request body.
const MAX_BODY_BYTES: usize = 64 << 10;

struct TokenApi {
    cluster: Arc<Cluster>,
    clock: Clock,
    /// Admin tokens that are valid only on this node.
    local_tokens: Vec<LocalToken>,
}

impl TokenApi {
    /// Checks against up-to-date metadata that the caller may still manage tokens.
    ///
    /// The listener authenticated the request with possibly stale metadata, before the body
    /// arrived. A token that has been revoked since must not be able to create another one.
    async fn reauthorize(&self, access: &Access, id: RequestId) -> Result<(), Response> {
        self.cluster
            .refresh()
            .await
            .map_err(|error| token_error_response(&error, id))?;
        let rejection = match access {
            Access::Everything if self.cluster.has_tokens() => RequestRejection::MissingToken,
            Access::Token(token) if !self.is_admin(&token.hash) => RequestRejection::UnknownToken,
            _ => return Ok(()),
        };
        Err(error_response(
            StatusCode::UNAUTHORIZED,
            &rejection.to_string(),
            id,
        ))
    }

    fn is_admin(&self, hash: &TokenHash) -> bool {
        let local_token = auth::find(
            self.local_tokens
                .iter()
                .filter_map(LocalToken::if_uncommitted),
            hash,
        )
        .cloned();
        local_token
            .or_else(|| self.cluster.authorize(hash))
            .is_some_and(|token| token.is_admin_of_all())
    }
}

/// Builds the router. `local_tokens` are the admin tokens that are valid only on this node.
pub(super) fn router(cluster: Arc<Cluster>, clock: Clock, local_tokens: Vec<LocalToken>) -> Router {
    let api = Arc::new(TokenApi {
        cluster,
        clock,
        local_tokens,
    });
    Router::new()
        .route(
            "/api/v3/configure/token",
            get(list).post(create).delete(revoke),
        )
        .with_state(api)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CreateTokenRequest {
    name: String,
    permissions: Vec<Permission>,
    #[serde(default)]
    database: Option<String>,
}

#[derive(Deserialize)]
struct RevokeTokenParams {
    name: String,
}

async fn list(State(api): State<Arc<TokenApi>>) -> Response {
    let tokens: Vec<Value> = api
        .cluster
        .tokens()
        .iter()
        .map(|token| token_to_json(token))
        .collect();
    Json(tokens).into_response()
}

async fn create(
    State(api): State<Arc<TokenApi>>,
    Extension(access): Extension<Access>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let bad_request = |message: String| error_response(StatusCode::BAD_REQUEST, &message, id);
    let body = match axum::body::to_bytes(request.into_body(), MAX_BODY_BYTES).await {
        Ok(body) => body,
        Err(error) => return bad_request(format!("could not read the request body: {error}")),
    };
    let params: CreateTokenRequest = match serde_json::from_slice(&body) {
        Ok(params) => params,
        Err(error) => {
            return bad_request(format!(
                "invalid request body: expected {{\"name\", \"permissions\": \
                 [\"read\"|\"write\"|\"admin\"], \"database\"}}: {error}"
            ));
        }
    };
    let mut permissions = params.permissions;
    permissions.sort();
    permissions.dedup();
    if permissions.is_empty() {
        return bad_request(
            "a token needs at least one permission: read, write or admin".to_owned(),
        );
    }
    if let Some(Err(error)) = params.database.as_deref().map(validate_database_name) {
        return bad_request(error.to_string());
    }
    if let Err(rejection) = api.reauthorize(&access, id).await {
        return rejection;
    }
    let secret = crate::auth::tokens::generate_secret();
    let token = Token {
        name: params.name.into(),
        hash: TokenHash::from_secret(&secret),
        permissions,
        database: params.database.map(Into::into),
        created: (api.clock)(),
    };
    // The first token enables authentication, so an admin token must exist to create further ones.
    if !token.is_admin_of_all()
        && api.local_tokens.is_empty()
        && !api.cluster.tokens().iter().any(|t| t.is_admin_of_all())
    {
        return token_error_response(&cluster::Error::LastAdminToken, id);
    }
    let mut response_body = token_to_json(&token);
    response_body["token"] = secret.into();
    match api.cluster.create_token(token).await {
        Ok(()) => (StatusCode::CREATED, Json(response_body)).into_response(),
        Err(error) => token_error_response(&error, id),
    }
}

async fn revoke(
    State(api): State<Arc<TokenApi>>,
    params: Result<Query<RevokeTokenParams>, QueryRejection>,
    Extension(access): Extension<Access>,
    Extension(id): Extension<RequestId>,
) -> Response {
    let Ok(Query(params)) = params else {
        return error_response(
            StatusCode::BAD_REQUEST,
            "specify the token to revoke exactly once: ?name=…",
            id,
        );
    };
    if let Err(rejection) = api.reauthorize(&access, id).await {
        return rejection;
    }
    match api.cluster.revoke_token(&params.name).await {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => token_error_response(&error, id),
    }
}

fn token_error_response(error: &cluster::Error, id: RequestId) -> Response {
    let status = match error {
        cluster::Error::TokenNotFound { .. } => StatusCode::NOT_FOUND,
        cluster::Error::TokenExists { .. } | cluster::Error::LastAdminToken => StatusCode::CONFLICT,
        other => status_for_kind(other.kind()),
    };
    error_response(status, &error.to_string(), id)
}

/// Serializes a token for the API. The hash is not secret, but is omitted because clients have no
/// use for it.
fn token_to_json(token: &Token) -> Value {
    json!({
        "name": token.name,
        "permissions": token.permissions,
        "database": token.database,
        "created": crate::auth::tokens::format_created_at(token),
    })
}
