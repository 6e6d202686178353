//! Creating, revoking and looking up access tokens and issuers. Their types are in `auth`.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::Timestamp;

use crate::auth::{
    DeviceToken, DeviceTokenError, Issuer, IssuerChange, Token, TokenHash, check_token_name, find,
};
use crate::context::NodeContext;
use crate::metadata::MetadataClient;
use crate::state::command::Command;
use crate::state::issuers::Issuers;
use crate::{Error, Result};

/// The metadata that decides which credentials are valid. Comparing two is cheap if they are equal.
#[derive(PartialEq, Eq)]
pub struct CredentialSnapshot {
    tokens: Arc<BTreeMap<Arc<str>, Arc<Token>>>,
    issuers: Issuers,
}

/// Manages the access tokens and the issuers in the cluster metadata.
pub struct TokenService {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
}

impl TokenService {
    /// Creates an access token and waits until all reachable nodes know it. Succeeds if an
    /// identical token exists.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidTokenName`], [`Error::TokenExists`] or [`Error::TooManyTokens`] if
    /// the token cannot be added.
    pub async fn create_token(&self, token: Token) -> Result<()> {
        check_token_name(&token.name)?;
        let name = token.name.to_string();
        self.commit_token_command(&name, Command::CreateToken { token })
            .await
    }

    /// Creates an access token, replacing any with the same name.
    pub async fn reset_token(&self, token: Token) -> Result<()> {
        let name = token.name.to_string();
        self.commit_token_command(&name, Command::ResetToken { token })
            .await
    }

    /// Revokes an access token. Once this returns, no reachable node accepts it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TokenNotFound`] if it does not exist, and [`Error::AdminTokenRequired`] if it
    /// is the last admin token for all databases.
    pub async fn revoke_token(&self, name: &str) -> Result<()> {
        let is_known = || self.metadata.state().tokens.contains_key(name);
        if !is_known() {
            // Another node may just have created it, and the caller would take "not found" to mean
            // that it is revoked.
            self.metadata.refresh().await?;
        }
        if !is_known() {
            return Err(Error::TokenNotFound {
                name: name.to_owned(),
            });
        }
        self.commit_token_command(name, Command::RevokeToken { name: name.into() })
            .await
    }

    /// Creates an issuer and waits until all reachable nodes know it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Issuer`] if the name is taken or there are too many issuers.
    pub async fn create_issuer(&self, issuer: Arc<Issuer>) -> Result<()> {
        let name = issuer.name.clone();
        self.commit_token_command(&name, Command::CreateIssuer(issuer))
            .await
    }

    /// Changes the issuer `name`. Once this returns, all reachable nodes follow the change.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Issuer`] if the issuer or the key is missing, or a limit is reached.
    pub async fn change_issuer(&self, name: &str, change: IssuerChange) -> Result<()> {
        let request_id = self.context.id_generator.lock().next_id();
        let command = Command::ChangeIssuer {
            name: name.into(),
            change,
            request_id,
        };
        self.commit_token_command(name, command).await
    }

    /// Commits a token command and waits for it to propagate, since the client may present the
    /// token to any node next.
    async fn commit_token_command(&self, name: &str, command: Command) -> Result<()> {
        self.metadata
            .propose(command)
            .await?
            .into_result(name, None)?;
        self.metadata.wait_for_propagation().await;
        Ok(())
    }

    /// Returns all access tokens, sorted by name.
    pub fn tokens(&self) -> Vec<Arc<Token>> {
        self.metadata.state().tokens.values().cloned().collect()
    }

    /// Returns a receiver that is notified whenever this node's copy of the tokens may have changed.
    pub fn subscribe(&self) -> tokio::sync::watch::Receiver<u64> {
        self.metadata.subscribe()
    }

    /// Returns all issuers by name.
    pub fn issuers(&self) -> Arc<BTreeMap<Arc<str>, Arc<Issuer>>> {
        self.metadata.state().issuers.by_name.clone()
    }

    /// Returns the number of entries in the deny list.
    pub fn denial_count(&self) -> usize {
        self.metadata.state().issuers.denial_count()
    }

    /// Returns this node's copy of the tokens, the issuers and the deny list.
    pub fn snapshot(&self) -> CredentialSnapshot {
        let state = self.metadata.state();
        CredentialSnapshot {
            tokens: state.tokens.clone(),
            issuers: state.issuers.clone(),
        }
    }

    /// Returns the time by which tokens expire.
    pub fn now(&self) -> Timestamp {
        (self.context.options.clock)()
    }

    /// Returns whether any token or issuer exists, in which case requests must present a token.
    pub fn has_tokens(&self) -> bool {
        let state = self.metadata.state();
        !state.tokens.is_empty() || !state.issuers.by_name.is_empty()
    }

    /// Returns the issuer of `token`, or the reason why the token is not valid now.
    pub fn authorize_device(
        &self,
        token: &DeviceToken,
    ) -> std::result::Result<Arc<Issuer>, DeviceTokenError> {
        self.metadata
            .state()
            .issuers
            .validate(token, self.now().seconds())
            .cloned()
    }

    /// Returns the token whose secret has this hash, if any. It may have expired.
    pub fn authorize(&self, hash: &TokenHash) -> Option<Arc<Token>> {
        find(self.metadata.state().tokens.values(), hash).cloned()
    }
}
