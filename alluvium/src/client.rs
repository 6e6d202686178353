//! HTTP client for the CLI commands: one server, optional TLS, streamed responses.
//!
//! The client never retries; each command decides what is safe to resend. A truncated response is
//! always reported as an error, never as a shorter result.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use ::client::{Connector, certificate_hint, root_cause};
use bytes::Bytes;
use clap::Args;
use http::{Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client as HyperClient;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use model::schema::DEFAULT_DATABASE;

use server::net::tls;

/// Connection options: server URL, database and credentials.
#[derive(Args, Clone, Debug)]
pub struct ServerArgs {
    /// Server URL
    #[arg(
        long,
        env = "ALLUVIUM_URL",
        value_name = "URL",
        default_value = "http://127.0.0.1:2558"
    )]
    pub url: String,

    /// Database name
    #[arg(
        long,
        env = "ALLUVIUM_DB",
        value_name = "NAME",
        default_value = "default"
    )]
    pub db: String,

    /// Access token, if the server requires one
    #[arg(long, env = "ALLUVIUM_TOKEN", value_name = "TOKEN", hide_env_values = true, value_parser = parse_token)]
    pub token: Option<String>,

    /// CA certificates for verifying an HTTPS server, in PEM format [default: system trust store]
    #[arg(long, env = "ALLUVIUM_CA_FILE", value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
}

/// Parses a token argument by trimming whitespace. Tokens read from files often end in a newline,
/// which is invalid in an HTTP header. The server trims its admin token in the same way.
pub(crate) fn parse_token(text: &str) -> Result<String, Infallible> {
    Ok(text.trim().to_owned())
}

/// Maximum size of a response body that is buffered in memory.
const MAX_BUFFERED_BODY_BYTES: usize = 16 << 20;

/// Extra time to wait after the query timeout. The server reports timeouts itself, so a server that
/// has not responded by then is considered hung.
const TIMEOUT_GRACE: Duration = Duration::from_secs(5);

/// HTTP client for one server, with connection pooling.
#[derive(Clone)]
pub struct Client {
    http: HyperClient<Connector, Full<Bytes>>,
    base_url: String,
    /// Target database of requests.
    pub db: String,
    /// Query timeout. `None` uses the server's default.
    pub timeout: Option<Duration>,
    /// Whether queries may read from any replica (`consistency=stale`).
    pub stale: bool,
    token: Option<String>,
}

/// Error returned by [`Client`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server URL is invalid.
    #[error("invalid server URL '{url}': {reason}; expected a URL such as http://127.0.0.1:2558")]
    InvalidUrl {
        /// The URL as given.
        url: String,
        /// Reason that the URL is invalid.
        reason: String,
    },
    /// The CA certificates for an HTTPS URL could not be loaded.
    #[error(transparent)]
    Tls(#[from] tls::Error),
    /// No connection could be established.
    #[error(
        "could not connect to {url}: {reason}\n  hint: start a server with 'alluvium serve', or \
         select another one with --url or ALLUVIUM_URL"
    )]
    Unreachable {
        /// Server URL.
        url: String,
        /// Underlying connection error.
        reason: String,
    },
    /// The server's certificate failed verification.
    #[error("could not verify the certificate of {url}: {reason}\n  hint: {hint}")]
    UntrustedCertificate {
        /// Server URL.
        url: String,
        /// Underlying verification error.
        reason: String,
        /// Suggested remedy.
        hint: &'static str,
    },
    /// The connection was lost before a response arrived. The outcome of the request is unknown.
    #[error("connection to {url} lost: {reason}")]
    ConnectionLost {
        /// Server URL.
        url: String,
        /// Underlying connection error.
        reason: String,
    },
    /// The response did not come from an alluvium node, for example a proxy's login page.
    #[error(
        "unexpected response from {url}: got {status}, but alluvium acknowledges writes with \
         204; check that --url points to an alluvium node"
    )]
    UnexpectedResponse {
        /// Server URL.
        url: String,
        /// Status code received.
        status: StatusCode,
    },
    /// The response body ended prematurely.
    #[error("response truncated: {0}")]
    TruncatedResponse(String),
    /// The server returned an error status.
    #[error(transparent)]
    Rejected(ErrorResponse),
}

/// Error response returned by the server.
#[derive(Debug, thiserror::Error)]
#[error("{message}{}", format_status_and_hint(*status, *hint))]
pub struct ErrorResponse {
    /// HTTP status code.
    pub status: StatusCode,
    /// Value of the `Retry-After` header, if present.
    pub retry_after: Option<Duration>,
    /// The server's error message.
    pub message: String,
    /// Suggested remedy in terms of CLI flags.
    pub hint: Option<&'static str>,
    /// Raw response body.
    pub body: Bytes,
}

/// Formats the status code and hint that follow the server's error message.
fn format_status_and_hint(status: StatusCode, hint: Option<&str>) -> String {
    let status = match status {
        StatusCode::BAD_REQUEST => String::new(),
        other => format!(" (HTTP {})", other.as_u16()),
    };
    match hint {
        Some(hint) => format!("{status}\n  hint: {hint}"),
        None => status,
    }
}

/// Returns a CLI-specific hint for an error response to a request on database `db`.
fn hint_for_status(status: StatusCode, message: &str, db: &str) -> Option<&'static str> {
    match status {
        StatusCode::UNAUTHORIZED => Some("pass --token TOKEN or set ALLUVIUM_TOKEN"),
        // Usually the user forgot to select a database. The server does not reveal whether the
        // token is scoped to another database or is missing the permission altogether.
        StatusCode::FORBIDDEN
            if db == DEFAULT_DATABASE && message.contains(&format!("database '{db}'")) =>
        {
            Some("if the token is scoped to another database, pass --db NAME or set ALLUVIUM_DB")
        }
        _ => None,
    }
}

impl Client {
    /// Creates a client for `args.url`. The connection is opened by the first request.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid, or if it uses HTTPS and no CA certificates can be loaded.
    pub fn new(args: &ServerArgs) -> Result<Client, Error> {
        let base_url = normalize_base_url(&args.url)?;
        let tls_config = if base_url.starts_with("https:") {
            Some(tls::build_client_config(args.ca_file.as_deref())?)
        } else {
            None
        };
        let http = HyperClient::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .build(Connector::new(tls_config));
        Ok(Client {
            http,
            base_url,
            db: args.db.clone(),
            timeout: None,
            stale: false,
            token: args.token.clone(),
        })
    }

    /// Returns the normalized server URL.
    pub fn url(&self) -> &str {
        &self.base_url
    }

    /// Sends a request and returns the response as soon as its headers have arrived.
    ///
    /// `parameters` are encoded into the query string.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Rejected`] for any status other than 2xx. After [`Error::ConnectionLost`]
    /// the request may or may not have been executed.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        parameters: &[(&str, &str)],
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Result<Response<Incoming>, Error> {
        let query: String = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(parameters)
            .finish();
        let uri = if query.is_empty() {
            format!("{}{path}", self.base_url)
        } else {
            format!("{}{path}?{query}", self.base_url)
        };
        let mut request = Request::builder().method(method).uri(&uri).header(
            header::USER_AGENT,
            concat!("alluvium/", env!("CARGO_PKG_VERSION")),
        );
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let invalid_url = |e: http::Error| Error::InvalidUrl {
            url: uri.clone(),
            reason: e.to_string(),
        };
        let request = request.body(Full::new(body.into())).map_err(invalid_url)?;
        let response = self
            .http
            .request(request)
            .await
            .map_err(|e| self.map_transport_error(e))?;
        if response.status().is_success() {
            Ok(response)
        } else {
            Err(Error::Rejected(
                read_error_response(response, &self.db).await?,
            ))
        }
    }

    /// Executes a SQL statement. The response body contains the rows in `format`.
    pub async fn sql(&self, sql: &str, format: &str) -> Result<Response<Incoming>, Error> {
        self.send_sql(sql, format, if self.stale { "stale" } else { "" })
            .await
    }

    /// Executes a SQL statement with `consistency=stale`, which works even without a quorum.
    pub async fn stale_sql(&self, sql: &str, format: &str) -> Result<Response<Incoming>, Error> {
        self.send_sql(sql, format, "stale").await
    }

    async fn send_sql(
        &self,
        sql: &str,
        format: &str,
        consistency: &str,
    ) -> Result<Response<Incoming>, Error> {
        // The server treats empty parameters as absent.
        let timeout = self
            .timeout
            .map(|timeout| format!("{}ms", timeout.as_millis().max(1)))
            .unwrap_or_default();
        let parameters = [
            ("db", self.db.as_str()),
            ("format", format),
            ("timeout", &timeout),
            ("consistency", consistency),
        ];
        // `te: trailers` makes the server send the statistics of a streamed result after its rows.
        let headers = [("content-type", "application/sql"), ("te", "trailers")];
        let request = self.send(Method::POST, "/sql", &parameters, &headers, sql.to_owned());
        let Some(timeout) = self.timeout else {
            return request.await;
        };
        let on_timeout = |_| {
            let reason =
                "no response within --timeout; the statement may still be executed".to_owned();
            Err(Error::ConnectionLost {
                url: self.base_url.clone(),
                reason,
            })
        };
        tokio::time::timeout(timeout + TIMEOUT_GRACE, request)
            .await
            .unwrap_or_else(on_timeout)
    }

    fn map_transport_error(&self, error: hyper_util::client::legacy::Error) -> Error {
        let (url, reason) = (self.base_url.clone(), root_cause(&error));
        match certificate_hint(&error) {
            Some(hint) => Error::UntrustedCertificate { url, reason, hint },
            None if error.is_connect() => Error::Unreachable { url, reason },
            None if reason.contains("invalid HTTP version") => Error::ConnectionLost {
                url,
                reason: format!("{reason}; if the server uses TLS, use an https:// URL"),
            },
            None => Error::ConnectionLost { url, reason },
        }
    }
}

/// Reads a small response body into memory.
pub async fn read_body(response: Response<Incoming>) -> Result<Bytes, Error> {
    let body = Limited::new(response.into_body(), MAX_BUFFERED_BODY_BYTES)
        .collect()
        .await;
    body.map(|b| b.to_bytes())
        .map_err(|e| Error::TruncatedResponse(e.to_string()))
}

async fn read_error_response(
    response: Response<Incoming>,
    db: &str,
) -> Result<ErrorResponse, Error> {
    let status = response.status();
    let retry_after = response
        .headers()
        .get(header::RETRY_AFTER)
        .and_then(|v| v.to_str().ok())
        .and_then(|v| v.parse().ok());
    let body = read_body(response).await?;
    let message = extract_error_message(status, &body);
    let hint = hint_for_status(status, &message, db);
    Ok(ErrorResponse {
        status,
        retry_after: retry_after.map(Duration::from_secs),
        message,
        hint,
        body,
    })
}

/// Extracts the error message from a response. Tries the JSON fields `message` and `error`, then
/// the plain-text body, then the status code's reason phrase.
fn extract_error_message(status: StatusCode, body: &[u8]) -> String {
    let json: Option<serde_json::Value> = serde_json::from_slice(body).ok();
    let field = |name| {
        json.as_ref()
            .and_then(|j| j.get(name))
            .and_then(|v| v.as_str())
            .filter(|s| !s.is_empty())
    };
    if let Some(message) = field("message").or_else(|| field("error")) {
        return message.to_owned();
    }
    match std::str::from_utf8(body).map(str::trim) {
        Ok(text) if !text.is_empty() => text.to_owned(),
        _ => status
            .canonical_reason()
            .unwrap_or("request rejected")
            .to_owned(),
    }
}

/// Normalizes a user-supplied URL to `scheme://host:port[/path]`. The scheme and a trailing slash
/// are optional in the input.
fn normalize_base_url(url: &str) -> Result<String, Error> {
    let invalid_url = |reason: &str| Error::InvalidUrl {
        url: url.to_owned(),
        reason: reason.to_owned(),
    };
    let with_scheme = if url.contains("://") {
        url.to_owned()
    } else {
        format!("http://{url}")
    };
    let uri: Uri = with_scheme
        .parse()
        .map_err(|e| invalid_url(&format!("{e}")))?;
    let scheme = uri
        .scheme_str()
        .filter(|s| matches!(*s, "http" | "https"))
        .ok_or_else(|| invalid_url("only http and https are supported"))?;
    let authority = uri
        .authority()
        .filter(|a| !a.host().is_empty())
        .ok_or_else(|| invalid_url("missing host"))?;
    // The connector would ignore an invalid port and connect to port 80.
    if authority.port().is_none() && !authority.as_str().ends_with(authority.host()) {
        return Err(invalid_url(
            "the port must be an integer between 0 and 65535",
        ));
    }
    Ok(format!(
        "{scheme}://{authority}{}",
        uri.path().trim_end_matches('/')
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_url_is_normalized() {
        for (input, base_url) in [
            ("http://127.0.0.1:2558", "http://127.0.0.1:2558"),
            ("localhost:2558/", "http://localhost:2558"),
            ("[::1]:2558", "http://[::1]:2558"),
            ("http://gate/alluvium/", "http://gate/alluvium"),
            ("https://gate:443", "https://gate:443"),
        ] {
            assert_eq!(normalize_base_url(input).unwrap(), base_url);
        }
        for invalid_url in [
            "",
            "http://",
            "ftp://x",
            "a b",
            "127.0.0.1:99999",
            "[::1]:x",
        ] {
            assert!(normalize_base_url(invalid_url).is_err(), "{invalid_url:?}");
        }
    }

    #[test]
    fn error_message_is_extracted_from_every_body_format() {
        let extract = |body: &str| extract_error_message(StatusCode::BAD_REQUEST, body.as_bytes());
        assert_eq!(
            extract(r#"{"code":"invalid","message":"no such table","error":"x"}"#),
            "no such table"
        );
        assert_eq!(
            extract(r#"{"error":"database is required"}"#),
            "database is required"
        );
        assert_eq!(extract("plain words\n"), "plain words");
        assert_eq!(extract(""), "Bad Request");
    }
}
