//! Request authentication.
//!
//! While no tokens exist, the node listens only on loopback and allows every request that passes
//! the host check. Once a token exists, every request except probes must present one:
//! `Authorization: Bearer T`, `Token T` or `Basic any:T`. InfluxDB 1.x endpoints also accept
//! `?p=T`, which takes precedence over the header.
//!
//! Per-database permissions are checked by the handler that knows the request's database, using the
//! [`Access`] in the request's extensions.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use cluster::{Access, AuditEvent, AuthorizationError, Cluster, Permission};
use http::{HeaderMap, Request, Version, header};
use model::text::{EXCERPT_BYTES, truncate};
use thiserror::Error;

use super::host_check::{ForeignOriginError, HostAllowlist};
use super::revocation::ConnectionLogin;
use crate::auth::devices::DeviceRegistry;
use crate::auth::quota::{DeviceQuota, QuotaError};
use crate::auth::tokens::LocalToken;
use crate::auth::verifier::{AuthError, Credential, TokenVerifier, parse_authorization};
use crate::http::routes::{self, AuthRequirement, ROUTES};

/// Reason for rejecting a request before it reaches a handler.
#[derive(Debug, Error)]
pub(crate) enum RequestRejection {
    /// The `Host` header is repeated, or missing where it is required (RFC 9112, section 3.2).
    #[error("invalid request: expected exactly one Host header, found {count}")]
    InvalidHostCount {
        /// Number of `Host` headers.
        count: usize,
    },
    /// The request failed the host or origin check.
    #[error(transparent)]
    ForeignOrigin(#[from] ForeignOriginError),
    /// The request has no valid token.
    #[error(transparent)]
    Unauthenticated(#[from] AuthError),
    /// The token is valid but does not have the required permission.
    #[error(transparent)]
    Forbidden(#[from] AuthorizationError),
    /// The request would authenticate its connection, but the port is full.
    #[error("too many connections: the limit is {limit} (setting max_connections); retry later")]
    TooManyConnections {
        /// Connection limit.
        limit: u32,
    },
    /// The request exceeds a limit of its device.
    #[error(transparent)]
    QuotaExceeded(#[from] QuotaError),
    /// No route matches the path.
    #[error("not found: {path}")]
    NotFound {
        /// Request path.
        path: String,
    },
}

/// Authenticates client requests.
pub struct Authenticator {
    pub(crate) tokens: Arc<TokenVerifier>,
    hosts: HostAllowlist,
}

impl Authenticator {
    /// Creates an authenticator for the cluster's tokens and `local_tokens`. `hosts` lists this
    /// node's hostnames. Requests need no token only if `is_loopback` and no tokens exist.
    pub fn new(
        cluster: Arc<Cluster>,
        local_tokens: Vec<LocalToken>,
        devices: Arc<DeviceRegistry>,
        hosts: HostAllowlist,
        is_loopback: bool,
    ) -> Authenticator {
        Authenticator {
            tokens: TokenVerifier::new(cluster, local_tokens, devices, is_loopback),
            hosts,
        }
    }

    /// Authenticates a request and returns its access rights. `route` is its index in [`ROUTES`].
    /// Unless the route is public, the request also authenticates its connection.
    pub(crate) async fn authenticate<B>(
        &self,
        request: &Request<B>,
        route: Option<usize>,
        login: &ConnectionLogin,
    ) -> Result<Access, RequestRejection> {
        let access = self.determine_access(request, route, login.address).await?;
        if routes::is_protected(route) {
            let credential = Credential::from_access(&access);
            login.record(&self.tokens, &credential).await?;
        }
        Ok(access)
    }

    async fn determine_access<B>(
        &self,
        request: &Request<B>,
        route: Option<usize>,
        address: IpAddr,
    ) -> Result<Access, RequestRejection> {
        let path = request.uri().path();
        let count = request.headers().get_all(header::HOST).iter().count();
        let has_host =
            count == 1 || request.version() != Version::HTTP_11 || request.uri().host().is_some();
        if count > 1 || !has_host {
            return Err(RequestRejection::InvalidHostCount { count });
        }

        let auth_disabled = self.tokens.is_auth_disabled();
        if auth_disabled {
            self.hosts.check(request)?;
        }

        let Some((_, requirement)) = route.map(|route| ROUTES[route]) else {
            return Err(RequestRejection::NotFound {
                path: truncate(path, EXCERPT_BYTES).to_owned(),
            });
        };
        if requirement == AuthRequirement::Public {
            return Ok(Access::default());
        }
        if auth_disabled {
            return Ok(Access::UNRESTRICTED.with_address(address));
        }

        let secret = extract_token(
            request.headers(),
            path,
            request.uri().query().unwrap_or_default(),
        )
        .ok_or(AuthError::MissingToken)?;
        let access = self
            .tokens
            .authenticate(&secret)
            .await?
            .with_address(address);
        if requirement != AuthRequirement::AnyToken {
            access.check_trusted()?;
        }
        if let Err(forbidden) = check_route(&access, requirement, path) {
            if !request.method().is_safe() {
                AuditEvent::start(&access, "ADMINISTER", path).deny();
            }
            return Err(forbidden.into());
        }
        Ok(access)
    }

    /// Counts a request against the quota of its sender, and returns that quota if there is one.
    pub(crate) fn admit(&self, access: &Access) -> Result<Option<Arc<DeviceQuota>>, QuotaError> {
        let quota = self.tokens.devices.quota(access);
        quota.as_deref().map_or(Ok(()), DeviceQuota::admit)?;
        Ok(quota)
    }

    /// Revalidates the credential of an authenticated request and returns its current access
    /// rights.
    pub(crate) fn revalidate(&self, credential: &Credential) -> Result<Access, RequestRejection> {
        Ok(self.tokens.verify(credential)?)
    }
}

/// Checks that a route applies the sender's scope, and that only an admin reaches an admin's route.
fn check_route(
    access: &Access,
    requirement: AuthRequirement,
    path: &str,
) -> Result<(), AuthorizationError> {
    if matches!(
        requirement,
        AuthRequirement::AnyToken | AuthRequirement::ScopedToken
    ) {
        return Ok(());
    }

    access.check_unscoped(&format!("request {}", routes::logged_path(path)))?;
    if requirement == AuthRequirement::GlobalAdmin {
        access.check(Permission::Admin, None)?;
    }
    Ok(())
}

/// Extracts the token from the query string or the `Authorization` header.
fn extract_token<'a>(headers: &'a HeaderMap, path: &str, query: &'a str) -> Option<Cow<'a, str>> {
    if matches!(path, "/write" | "/query") {
        let mut pairs = form_urlencoded::parse(query.as_bytes());
        if let Some((_, password)) = pairs.find(|(name, value)| name == "p" && !value.is_empty()) {
            return Some(password);
        }
    }
    parse_authorization(headers.get(header::AUTHORIZATION)?.to_str().ok()?)
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn token_from_header(value: &'static str) -> Option<String> {
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, HeaderValue::from_static(value));
        extract_token(&headers, "/sql", "").map(Cow::into_owned)
    }

    #[test]
    fn token_is_extracted_from_every_supported_location() {
        for value in [
            "Bearer T1",
            "bearer  T1",
            "Token T1",
            "token T1",
            "Token user:T1",
            "Basic YW55OlQx",
            "BASIC OlQx",
            "Basic YTpiOlQx",
            "Basic YTpUMQ==",
            "Basic YTpUMQ",
        ] {
            assert_eq!(token_from_header(value).as_deref(), Some("T1"), "{value}");
        }
        assert_eq!(
            token_from_header("Basic avxyZ2VuOlQx").as_deref(),
            Some("T1"),
            "Latin-1 username"
        );

        for value in ["T1", "Digest T1", "Basic T1", "Basic YW55", ""] {
            assert_eq!(token_from_header(value), None, "{value}");
        }

        let none = HeaderMap::new();
        for path in ["/write", "/query"] {
            assert_eq!(
                extract_token(&none, path, "db=d&u=any&p=T%2B1").as_deref(),
                Some("T+1")
            );
            assert_eq!(extract_token(&none, path, "db=d&u=any&p="), None);
        }
        assert_eq!(extract_token(&none, "/sql", "p=T1"), None);

        let mut headers = HeaderMap::new();
        headers.insert(
            header::AUTHORIZATION,
            HeaderValue::from_static("Bearer other"),
        );
        for (path, query, token) in [
            ("/write", "u=any&p=T1", "T1"),
            ("/query", "p=T1", "T1"),
            ("/write", "p=", "other"),
            ("/api/v2/write", "p=T1", "other"),
        ] {
            assert_eq!(
                extract_token(&headers, path, query).as_deref(),
                Some(token),
                "{path}?{query}"
            );
        }
    }
}
