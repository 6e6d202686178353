//! Creates, lists and revokes the cluster's tokens on behalf of an administrator.

use std::sync::Arc;

use cluster::{Access, Clock, Cluster, Permission, Token, TokenHash};
use model::schema::{SchemaError, validate_database_name};

use super::tokens::{LocalToken, generate_secret};
use super::verifier::{AuthError, find_token};

/// Error creating or revoking a token.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenError {
    /// The new token would permit nothing.
    #[error("a token needs at least one permission: read, write or admin")]
    NoPermissions,
    /// The new token is limited to a database with an invalid name.
    #[error(transparent)]
    InvalidDatabaseName(#[from] SchemaError),
    /// The caller may no longer manage tokens.
    #[error(transparent)]
    Unauthenticated(#[from] AuthError),
    /// The metadata group rejected the change or is unavailable.
    #[error(transparent)]
    Cluster(#[from] cluster::Error),
}

/// Token administration. Callers must have been authenticated as an admin for all databases.
pub(crate) struct TokenManager {
    cluster: Arc<Cluster>,
    clock: Clock,
    /// Admin tokens that are valid only on this node.
    local_tokens: Vec<LocalToken>,
}

impl TokenManager {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        clock: Clock,
        local_tokens: Vec<LocalToken>,
    ) -> TokenManager {
        TokenManager {
            cluster,
            clock,
            local_tokens,
        }
    }

    /// Returns the cluster's tokens.
    pub(crate) fn list(&self) -> Vec<Arc<Token>> {
        self.cluster.token_service().tokens()
    }

    /// Creates a token, for all databases unless `database` is given. Returns it with its secret,
    /// which is not stored.
    pub(crate) async fn create(
        &self,
        caller: &Access,
        name: String,
        mut permissions: Vec<Permission>,
        database: Option<String>,
    ) -> Result<(Token, String), TokenError> {
        permissions.sort();
        permissions.dedup();
        if permissions.is_empty() {
            return Err(TokenError::NoPermissions);
        }
        if let Some(database) = &database {
            validate_database_name(database)?;
        }

        self.reauthorize(caller).await?;
        let secret = generate_secret();
        let token = Token {
            name: name.into(),
            hash: TokenHash::from_secret(&secret),
            permissions,
            database: database.map(Into::into),
            created: (self.clock)(),
        };

        // The first token enables authentication, so an admin token must exist to create further
        // ones.
        if !token.is_admin_of_all()
            && self.local_tokens.is_empty()
            && !self.list().iter().any(|t| t.is_admin_of_all())
        {
            return Err(cluster::Error::AdminTokenRequired.into());
        }

        self.cluster
            .token_service()
            .create_token(token.clone())
            .await?;
        Ok((token, secret))
    }

    /// Revokes the token called `name`.
    pub(crate) async fn revoke(&self, caller: &Access, name: &str) -> Result<(), TokenError> {
        self.reauthorize(caller).await?;
        Ok(self.cluster.token_service().revoke_token(name).await?)
    }

    /// Checks against up-to-date metadata that the caller may still manage tokens.
    ///
    /// The listener authenticated the request with possibly stale metadata, before the body
    /// arrived. A token that has been revoked since must not be able to create another one.
    async fn reauthorize(&self, caller: &Access) -> Result<(), TokenError> {
        self.cluster.metadata().refresh().await?;
        let is_admin = |hash: &TokenHash| {
            find_token(&self.cluster, &self.local_tokens, hash)
                .is_some_and(|token| token.is_admin_of_all())
        };
        match caller {
            Access::Everything if self.cluster.token_service().has_tokens() => {
                Err(AuthError::MissingToken.into())
            }
            Access::Token(token) if !is_admin(&token.hash) => Err(AuthError::UnknownToken.into()),
            _ => Ok(()),
        }
    }
}
