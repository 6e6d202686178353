//! Token verification against the cluster's tokens and this node's local tokens.

use std::borrow::Cow;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use cluster::{Access, Cluster, Token, TokenHash, auth};

use super::revocation::{self, Subscribers};
use super::tokens::LocalToken;

/// The reason why a client is not authenticated.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum AuthError {
    /// The request has no token.
    #[error(
        "authentication required: send an access token as 'Authorization: Bearer TOKEN' (or \
         'Token TOKEN', or as the Basic auth password)"
    )]
    MissingToken,
    /// The token does not exist or has been revoked.
    #[error("invalid access token: unknown or revoked")]
    UnknownToken,
}

/// Credential with which a request was authenticated. A body can take minutes to arrive, and the
/// token may be revoked meanwhile, so the credential can be verified again.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Credential {
    /// Authentication was disabled because no tokens existed.
    Anonymous,
    Token(TokenHash),
}

impl Credential {
    pub(crate) fn from_access(access: &Access) -> Credential {
        match access {
            Access::Everything => Credential::Anonymous,
            Access::Token(token) => Credential::Token(token.hash.clone()),
        }
    }
}

/// Determines the access rights of clients.
pub(crate) struct TokenVerifier {
    cluster: Arc<Cluster>,
    /// Tokens that are valid only on this node, in addition to the cluster's tokens.
    local_tokens: Vec<LocalToken>,
    /// Whether the listener is bound to loopback, which is required for running without tokens.
    is_loopback: bool,
    pub(super) subscribers: Subscribers,
}

impl TokenVerifier {
    /// Creates a verifier, and spawns the task that reports revocations while it exists.
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        local_tokens: Vec<LocalToken>,
        is_loopback: bool,
    ) -> Arc<TokenVerifier> {
        let changes = cluster.token_service().subscribe();
        let verifier = Arc::new(TokenVerifier {
            cluster,
            local_tokens,
            is_loopback,
            subscribers: Subscribers::default(),
        });
        tokio::spawn(revocation::run_sweeps(Arc::downgrade(&verifier), changes));
        verifier
    }

    /// Returns the cluster's tokens.
    pub(super) fn cluster_tokens(&self) -> Vec<Arc<Token>> {
        self.cluster.token_service().tokens()
    }

    /// Returns whether clients need no token.
    pub(crate) fn is_auth_disabled(&self) -> bool {
        self.is_loopback
            && self.local_tokens.is_empty()
            && !self.cluster.token_service().has_tokens()
    }

    /// Returns the current access rights of `credential`.
    pub(crate) fn verify(&self, credential: &Credential) -> Result<Access, AuthError> {
        match credential {
            Credential::Anonymous => self
                .is_auth_disabled()
                .then_some(Access::Everything)
                .ok_or(AuthError::MissingToken),
            Credential::Token(hash) => find_token(&self.cluster, &self.local_tokens, hash)
                .map(Access::Token)
                .ok_or(AuthError::UnknownToken),
        }
    }
}

/// Returns the token in the value of an `Authorization` header.
pub(crate) fn parse_authorization(value: &str) -> Option<Cow<'_, str>> {
    let (scheme, rest) = value.trim().split_once(' ')?;
    let rest = rest.trim();
    if scheme.eq_ignore_ascii_case("bearer") || scheme.eq_ignore_ascii_case("token") {
        // InfluxDB 1.x clients send `Token user:password`.
        let password = rest.rsplit_once(':').map_or(rest, |(_, password)| password);
        return Some(password.into());
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    // Arrow's Go client omits the padding.
    let pair = STANDARD_NO_PAD.decode(rest.trim_end_matches('=')).ok()?;
    // The username is ignored. Decode lossily, because many clients encode it as Latin-1.
    let pair = String::from_utf8_lossy(&pair);
    let (_, password) = pair.rsplit_once(':')?;
    Some(password.to_owned().into())
}

/// Looks up a token among `local_tokens`, and then in the cluster metadata.
pub(super) fn find_token(
    cluster: &Cluster,
    local_tokens: &[LocalToken],
    hash: &TokenHash,
) -> Option<Arc<Token>> {
    auth::find(
        local_tokens.iter().filter_map(LocalToken::if_uncommitted),
        hash,
    )
    .cloned()
    .or_else(|| cluster.token_service().authorize(hash))
}
