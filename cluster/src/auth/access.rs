//! The identity of a request's sender, and its permissions.

// A new kind of identity must not inherit the permissions of another.
#![deny(
    clippy::wildcard_enum_match_arm,
    clippy::match_wildcard_for_single_variants
)]

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use model::Timestamp;
use model::policy::covers;
use model::schema::ALERT_HISTORY_TABLE;

use super::issuer::{DeviceToken, Issuer};
use super::{Permission, Token, TokenHash};

/// The sender of a request.
#[derive(Clone, Debug, Default)]
pub enum Identity {
    /// A sender that was not authenticated. It may do nothing.
    #[default]
    Unauthenticated,
    /// Another node, or any client while no tokens exist.
    Unrestricted,
    /// The holder of an access token.
    Token(Arc<Token>),
    /// A device, which may append its own rows to the tables of its issuer.
    Device(Arc<Issuer>, Arc<DeviceToken>),
}

/// The permissions of a request's sender. The default has none.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// The sender.
    pub identity: Identity,
    /// The address of its connection, for the audit log.
    pub address: Option<IpAddr>,
}

impl From<Identity> for Access {
    fn from(identity: Identity) -> Access {
        Access {
            identity,
            address: None,
        }
    }
}

impl Access {
    /// The access that allows everything.
    pub const UNRESTRICTED: Access = Access {
        identity: Identity::Unrestricted,
        address: None,
    };

    /// Returns the access for work that the server does in `database` on behalf of `name`. Its token
    /// is not stored, so no client can present it.
    pub fn internal(name: &str, database: &str, permissions: &[Permission]) -> Access {
        let token = Token {
            permissions: permissions.to_vec(),
            database: Some(database.into()),
            ..Token::admin(name, TokenHash::from_secret(""), Timestamp(0))
        };
        Identity::Token(Arc::new(token)).into()
    }

    /// Sets the address of the sender.
    pub fn with_address(self, address: IpAddr) -> Access {
        Access {
            address: Some(address),
            ..self
        }
    }

    /// Returns whether `permission` is granted on `database`. `None` stands for all databases and
    /// for cluster-wide operations.
    pub fn allows(&self, permission: Permission, database: Option<&str>) -> bool {
        match &self.identity {
            Identity::Unauthenticated => false,
            Identity::Unrestricted => true,
            Identity::Token(token) => token.allows(permission, database),
            Identity::Device(issuer, _) => {
                permission == Permission::Append
                    && database.is_some_and(|name| covers(&issuer.database, name))
            }
        }
    }

    /// Like [`allows`](Self::allows), but returns an error that can be sent to the client.
    pub fn check(
        &self,
        permission: Permission,
        database: Option<&str>,
    ) -> Result<(), AuthorizationError> {
        if self.allows(permission, database) {
            return Ok(());
        }

        let verb = match permission {
            Permission::Read => "read",
            Permission::Append | Permission::Write => "write to",
            Permission::Admin => "administer",
        };
        Err(match database {
            None => self.refuse(&format!("{verb} all databases")),
            Some(name) => AuthorizationError {
                is_wrong_audience: self.device().is_some()
                    && !self.allows(Permission::Append, database),
                ..self.refuse(&format!("{verb} database '{name}'"))
            },
        })
    }

    /// Fails unless the sender may do more than append. Only then may its input reach a parser of
    /// statements, and may it see a schema.
    pub fn check_trusted(&self) -> Result<(), AuthorizationError> {
        let scope = self.only_database().map(|name| &**name);
        if self.allows(Permission::Read, scope) || self.allows(Permission::Write, scope) {
            Ok(())
        } else {
            Err(self.refuse("do this: it only appends rows, through the write routes or MQTT"))
        }
    }

    /// Returns the error that says that the sender may not do `action`.
    pub fn refuse(&self, action: &str) -> AuthorizationError {
        let sender = match &self.identity {
            Identity::Unauthenticated | Identity::Unrestricted => {
                "a request without a token".to_owned()
            }
            Identity::Token(token) => format!("token '{}'", token.name),
            Identity::Device(issuer, token) => {
                format!("device '{}' of issuer '{}'", token.device, issuer.name)
            }
        };
        AuthorizationError {
            message: format!("{sender} may not {action}"),
            is_wrong_audience: false,
        }
    }

    /// Returns whether the permission `append` reaches `table` in the sender's databases.
    #[inline]
    pub fn may_append_to(&self, table: &str) -> bool {
        let is_listed = match &self.identity {
            Identity::Unauthenticated => false,
            Identity::Unrestricted | Identity::Token(_) => true,
            Identity::Device(issuer, _) => issuer.tables.contains(table),
        };
        is_listed && table != ALERT_HISTORY_TABLE
    }

    /// Returns the token of the only device whose rows the sender reaches, if it is so limited.
    #[inline]
    pub fn device(&self) -> Option<&Arc<DeviceToken>> {
        match &self.identity {
            Identity::Unauthenticated | Identity::Unrestricted | Identity::Token(_) => None,
            Identity::Device(_, token) => Some(token),
        }
    }

    /// Returns the name by which the client may refer to `policy`: its name in the catalog, or `D/P`
    /// if the token is for this policy alone. Returns `None` if it is outside the token's database.
    pub fn visible_name<'a>(&'a self, policy: &'a model::DatabaseSchema) -> Option<&'a Arc<str>> {
        match self.only_database() {
            Some(scope) if policy.is_named(scope) => Some(scope),
            Some(scope) => policy.is_within(scope).then_some(&policy.name),
            None => Some(&policy.name),
        }
    }

    /// Returns the only accessible database, or `None` if all are accessible.
    pub fn only_database(&self) -> Option<&Arc<str>> {
        /// No database has the empty name.
        static NO_DATABASE: LazyLock<Arc<str>> = LazyLock::new(Arc::default);
        match &self.identity {
            Identity::Unauthenticated => Some(&NO_DATABASE),
            Identity::Unrestricted => None,
            Identity::Token(token) => token.database.as_ref(),
            Identity::Device(issuer, _) => Some(&issuer.database),
        }
    }

    /// Returns the name of the token or of a device's issuer, or else the empty string.
    pub fn name(&self) -> &str {
        match &self.identity {
            Identity::Unauthenticated | Identity::Unrestricted => "",
            Identity::Token(token) => &token.name,
            Identity::Device(issuer, _) => &issuer.name,
        }
    }

    /// Returns the token's creation time, which distinguishes it from other tokens that had the
    /// same name.
    pub fn created(&self) -> Option<Timestamp> {
        match &self.identity {
            Identity::Unauthenticated | Identity::Unrestricted | Identity::Device(..) => None,
            Identity::Token(token) => Some(token.created),
        }
    }

    /// Returns the time at which the sender's token expires, if it does.
    pub fn expires(&self) -> Option<Timestamp> {
        match &self.identity {
            Identity::Unauthenticated | Identity::Unrestricted => None,
            Identity::Token(token) => token.expires,
            Identity::Device(_, token) => Some(Timestamp::from_seconds(token.expires_s)),
        }
    }
}

/// The error for a valid token without the required permission.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct AuthorizationError {
    message: String,
    /// Whether a device token was used for another database than its own, where it is not valid.
    pub is_wrong_audience: bool,
}
