//! Creating, revoking and looking up access tokens. The token types are in `auth`.

use std::sync::Arc;

use crate::auth::{Token, TokenHash, check_token_name, find};
use crate::metadata::MetadataClient;
use crate::state::command::Command;
use crate::{Error, Result};

/// Manages the access tokens in the cluster metadata.
pub struct TokenService {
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

    /// Returns whether any token exists, in which case requests must present one.
    pub fn has_tokens(&self) -> bool {
        !self.metadata.state().tokens.is_empty()
    }

    /// Returns the token whose secret has this hash, if any.
    pub fn authorize(&self, hash: &TokenHash) -> Option<Arc<Token>> {
        find(self.metadata.state().tokens.values(), hash).cloned()
    }
}
