//! Node-level token handling: secret generation, the configured admin token, and offline reset.
//!
//! An admin token from `ALLUVIUM_ADMIN_TOKEN` or `--admin-token-file` is valid only on this node,
//! for as long as it runs with that setting, and is never stored. `alluvium token reset` writes a
//! file to a stopped node's data directory. On the next start the node commits that token to the
//! cluster and deletes the file.
//!
//! `DIR/reset-token` contains one `cluster::Token` as JSON: a name and a hash, never the secret.

use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster::{Cluster, Token, TokenHash};
use model::time::{DurationError, SECOND, Units, parse_duration};
use model::{ErrorKind, Timestamp};
use rand::TryRng;
use rand::rngs::SysRng;

use crate::config::{LoadedConfig, SettingSource};

/// Name of the configured admin token in messages and in `system.queries`.
const CONFIGURED_TOKEN_NAME: &str = "ALLUVIUM_ADMIN_TOKEN";
/// Recommended minimum length of a user-supplied secret. Shorter ones are accepted with a warning.
const RECOMMENDED_SECRET_LEN: usize = 16;
/// Name of the file written by `alluvium token reset`.
const RESET_FILE: &str = "reset-token";
/// Delay between attempts to commit a reset token while the metadata group is unavailable.
const COMMIT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Error loading the configured admin token, or reading or writing a reset token.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A token file could not be read or written.
    #[error("could not {operation} {}: {source}", path.display())]
    File {
        /// Operation that failed.
        operation: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// Underlying error.
        source: io::Error,
    },
    /// The token is empty.
    #[error("invalid admin token in {from}: it is empty; generate one with 'openssl rand -hex 32'")]
    Empty {
        /// Source of the token.
        from: String,
    },
    /// The token contains `:`. In a request, the part before it would be parsed as a username.
    #[error(
        "invalid admin token in {from}: it contains ':', which requests use as the username \
         separator; use only letters and digits"
    )]
    ContainsColon {
        /// Source of the token.
        from: String,
    },
    /// The token contains characters that are invalid in an HTTP header.
    #[error(
        "invalid admin token in {from}: it contains characters that cannot be sent in an HTTP \
         header; use only letters and digits"
    )]
    InvalidCharacters {
        /// Source of the token.
        from: String,
    },
    /// The token is the placeholder that is displayed for redacted secrets.
    #[error(
        "invalid admin token in {from}: it consists only of asterisks, the placeholder for a \
         redacted secret; use the actual token"
    )]
    RedactedPlaceholder {
        /// Source of the token.
        from: String,
    },
    /// `admin_token` and `admin_token_file` have the same precedence but specify different tokens.
    #[error(
        "conflicting admin tokens: admin_token and admin_token_file specify different tokens; \
         set only one of them"
    )]
    Conflicting,
}

/// Generates a secret with 256 random bits and a recognizable `alluvium_` prefix.
pub fn generate_secret() -> String {
    let mut bytes = [0; 32];
    SysRng
        .try_fill_bytes(&mut bytes)
        .expect("the OS random number generator is available");
    let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("alluvium_{digits}")
}

/// Loads the admin token from the node's settings, if there is one. If both `admin_token` and
/// `admin_token_file` are set, the one whose source has higher precedence is used.
///
/// # Errors
///
/// Fails if the file is unreadable, the token is invalid, or both settings have the same precedence
/// and differ.
pub fn load_admin_token(config: &LoadedConfig, now: Timestamp) -> Result<Option<Token>, Error> {
    let token_source = config.source("admin_token");
    let file_source = config.source("admin_token_file");
    let inline_secret =
        Some(config.settings.admin_token.trim()).filter(|secret| !secret.is_empty());
    let file = config
        .settings
        .admin_token_file
        .0
        .as_ref()
        .filter(|_| inline_secret.is_none() || !token_source.overrides(file_source));
    let inline_secret =
        inline_secret.filter(|_| file.is_none() || !file_source.overrides(token_source));

    let (secret, from) = match (inline_secret, file) {
        (None, None) => return Ok(None),
        (Some(secret), None) => (secret.to_owned(), describe_source(token_source)),
        (inline_secret, Some(path)) => {
            let text = std::fs::read_to_string(path).map_err(|source| Error::File {
                operation: "read",
                path: path.clone(),
                source,
            })?;
            if inline_secret.is_some_and(|secret| secret != text.trim()) {
                return Err(Error::Conflicting);
            }
            (text.trim().to_owned(), path.display().to_string())
        }
    };

    validate_secret(&secret, &from)?;
    warn_if_weak(&secret, &format!("the admin token in {from}"));
    Ok(Some(Token::admin(
        CONFIGURED_TOKEN_NAME,
        TokenHash::from_secret(&secret),
        now,
    )))
}

/// Validates the `admin_token` setting without reading any file.
pub fn validate_admin_token(config: &LoadedConfig) -> Result<(), Error> {
    match config.settings.admin_token.trim() {
        "" => Ok(()),
        secret => validate_secret(secret, &describe_source(config.source("admin_token"))),
    }
}

fn validate_secret(secret: &str, from: &str) -> Result<(), Error> {
    let from = || from.to_owned();
    match secret {
        "" => Err(Error::Empty { from: from() }),
        _ if secret.contains(':') => Err(Error::ContainsColon { from: from() }),
        _ if !is_header_safe(secret) => Err(Error::InvalidCharacters { from: from() }),
        _ if secret.bytes().all(|byte| byte == b'*') => {
            Err(Error::RedactedPlaceholder { from: from() })
        }
        _ => Ok(()),
    }
}

/// Returns whether `secret` can be sent unchanged in an HTTP header.
pub(crate) fn is_header_safe(secret: &str) -> bool {
    secret.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

/// Logs a warning if `secret` is short enough to be guessed. `description` names the secret and its
/// source.
pub(crate) fn warn_if_weak(secret: &str, description: &str) {
    if secret.len() < RECOMMENDED_SECRET_LEN {
        tracing::warn!(
            "{description} is shorter than {RECOMMENDED_SECRET_LEN} characters and may be \
             guessed; generate one with 'openssl rand -hex 32'"
        );
    }
}

/// Describes the source of the `admin_token` setting for error messages.
fn describe_source(origin: &SettingSource) -> String {
    match origin {
        SettingSource::Flag => "--admin-token".to_owned(),
        SettingSource::Environment(name) => name.clone(),
        SettingSource::File(path) => path.display().to_string(),
        SettingSource::Default => "the default settings".to_owned(),
    }
}

/// Writes a new admin token to a stopped node's data directory, to be committed on its next start.
/// Returns the secret.
pub fn write_reset_token(data_dir: &Path, name: &str, now: Timestamp) -> Result<String, Error> {
    let secret = generate_secret();
    let token = Token::admin(name, TokenHash::from_secret(&secret), now);
    let path = data_dir.join(RESET_FILE);
    let temp_path = path.with_extension("new");
    let text = serde_json::to_vec(&token).expect("a token serializes to JSON");

    let write_atomically = || {
        let mut file = std::fs::OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&temp_path)?;
        file.write_all(&text)?;
        file.sync_all()?;
        std::fs::rename(&temp_path, &path)?;
        // Sync before the secret is printed. A crash must not bring back the replaced token either.
        sync_dir(data_dir)
    };

    write_atomically().map_err(|source| Error::File {
        operation: "write",
        path: path.clone(),
        source,
    })?;
    Ok(secret)
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    std::fs::File::open(dir)?.sync_all()
}

/// Reads the pending token written by `alluvium token reset`, if there is one.
pub fn read_reset_token(data_dir: &Path) -> Result<Option<Token>, Error> {
    let path = data_dir.join(RESET_FILE);
    let read = std::fs::read(&path)
        .and_then(|text| serde_json::from_slice(&text).map_err(io::Error::other));
    match read {
        Ok(token) => Ok(Some(token)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::File {
            operation: "read",
            path,
            source,
        }),
    }
}

/// Parses the lifetime of a token, such as `90d`, into nanoseconds. The unit `m` means minutes.
pub fn parse_lifetime(text: &str) -> Result<i64, String> {
    match parse_duration(text, Units::Standard) {
        Ok(nanos) if nanos >= SECOND => Ok(nanos),
        Err(reason @ DurationError::Ambiguous(_)) => {
            Err(format!("invalid lifetime '{text:.64}': {reason}"))
        }
        _ => Err(format!(
            "invalid lifetime '{text:.64}': use at least a second, such as 15min, 90d or 1y"
        )),
    }
}

/// Formats a time of a token as RFC 3339 with second precision.
pub fn format_time(time: Timestamp) -> String {
    Timestamp::from_seconds(time.seconds()).to_rfc3339()
}

/// Token that this node accepts although it is not in the cluster metadata.
#[derive(Clone, Debug)]
pub struct LocalToken {
    token: Arc<Token>,
    /// Whether the token has been committed to the cluster, which can then revoke it.
    is_committed: Arc<AtomicBool>,
}

impl LocalToken {
    /// Wraps a token that is not in the cluster metadata.
    pub fn new(token: Token) -> LocalToken {
        LocalToken {
            token: Arc::new(token),
            is_committed: Arc::default(),
        }
    }

    /// Returns the token until it has been committed. After that, the cluster metadata is
    /// authoritative.
    pub fn if_uncommitted(&self) -> Option<&Arc<Token>> {
        (!self.is_committed.load(Ordering::Acquire)).then_some(&self.token)
    }
}

/// Commits a reset token to the cluster, retrying transient errors indefinitely, and then deletes
/// the reset file. Returns whether the token was committed.
pub async fn commit_reset_token(
    cluster: Arc<Cluster>,
    local_token: LocalToken,
    data_dir: PathBuf,
) -> bool {
    let name = local_token.token.name.clone();
    loop {
        match cluster
            .token_service()
            .reset_token(Token::clone(&local_token.token))
            .await
        {
            Ok(()) => break,
            Err(error) if error.kind() == ErrorKind::Unavailable => {
                tracing::warn!(%error, "failed to commit reset token; retrying");
                tokio::time::sleep(COMMIT_RETRY_DELAY).await;
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "failed to commit reset token; it is valid only on this node"
                );
                return false;
            }
        }
    }

    local_token.is_committed.store(true, Ordering::Release);
    match std::fs::remove_file(data_dir.join(RESET_FILE)).and_then(|()| sync_dir(&data_dir)) {
        Ok(()) => tracing::info!(
            token = &*name,
            "committed the token from 'alluvium token reset'"
        ),
        Err(error) => {
            tracing::error!(
                %error,
                "failed to remove {RESET_FILE}; the next start will reset the token again"
            )
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_secrets_are_unique_and_full_length() {
        let a = generate_secret();
        let b = generate_secret();
        assert_ne!(a, b);
        assert_eq!(a.len(), "alluvium_".len() + 64);
    }

    #[test]
    fn admin_token_may_be_short_but_must_be_header_safe() {
        for (secret, is_valid) in [
            ("x", true),
            ("two words", true),
            ("a*", true),
            ("", false),
            ("a:b", false),
            ("a\nb", false),
            ("é", false),
            ("***", false),
        ] {
            assert_eq!(
                validate_secret(secret, "here").is_ok(),
                is_valid,
                "{secret:?}"
            );
        }
    }

    #[test]
    fn admin_token_source_with_higher_precedence_wins() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let inline = "of-the-setting-itself";
        let from_file = "of-the-file-that-is-named";
        std::fs::write(&path, format!("{from_file}\n")).unwrap();
        let file = || SettingSource::File("alluvium.toml".into());

        for (token_source, file_source, expected) in [
            (file(), SettingSource::Flag, Some(from_file)),
            (SettingSource::Flag, file(), Some(inline)),
            (
                SettingSource::Environment("ALLUVIUM_ADMIN_TOKEN".to_owned()),
                file(),
                Some(inline),
            ),
            (file(), file(), None),
        ] {
            let overrides = [
                ("admin_token", inline),
                ("admin_token_file", path.to_str().unwrap()),
            ];
            let mut config = crate::config::load_isolated(&overrides).unwrap();
            for setting in &mut config.effective {
                match setting.key.as_str() {
                    "admin_token" => setting.source = token_source.clone(),
                    "admin_token_file" => setting.source = file_source.clone(),
                    _ => {}
                }
            }

            let token = load_admin_token(&config, Timestamp(1)).ok().flatten();
            let hash = expected.map(TokenHash::from_secret);
            assert_eq!(
                token.is_some(),
                hash.is_some(),
                "{token_source} {file_source}"
            );
            assert!(
                token
                    .zip(hash)
                    .is_none_or(|(token, hash)| token.hash.matches(&hash)),
                "{token_source} {file_source}"
            );
        }
    }

    #[test]
    fn reset_token_round_trips_without_storing_the_secret() {
        let dir = tempfile::tempdir().unwrap();
        assert!(read_reset_token(dir.path()).unwrap().is_none());
        let secret = write_reset_token(dir.path(), "admin", Timestamp(1)).unwrap();
        let token = read_reset_token(dir.path()).unwrap().unwrap();
        assert!(token.hash.matches(&TokenHash::from_secret(&secret)));
        assert!(token.is_admin_of_all());
        assert!(
            !std::fs::read_to_string(dir.path().join(RESET_FILE))
                .unwrap()
                .contains(&secret[9..])
        );
        std::fs::write(dir.path().join(RESET_FILE), "{").unwrap();
        assert!(read_reset_token(dir.path()).is_err());
    }
}
