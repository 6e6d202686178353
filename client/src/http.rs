//! HTTP client for one server, with optional TLS and streamed responses.
//!
//! The client never retries; the caller decides what is safe to resend. It follows no redirects and
//! ignores proxy settings. A truncated response is always reported as an error, never as a shorter
//! result.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Frame;
pub use reqwest::Body;

use crate::connector::CONNECT_TIMEOUT;
use crate::error::{Error, ErrorResponse, root_cause};
use crate::tls::{config_without_trust, load_tls_config};
use crate::url::{build_uri, normalize_base_url};

/// Maximum size of a response body that is buffered in memory.
const MAX_BUFFERED_BODY_BYTES: usize = 16 << 20;

/// Timeout for looking up the error of a query whose response was truncated.
const ERROR_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Extra time to wait after the query timeout. The server reports timeouts itself, so a server that
/// has not responded by then is considered hung.
const TIMEOUT_GRACE: Duration = Duration::from_secs(5);

/// HTTP client for one server, with connection pooling.
#[derive(Clone)]
pub struct Client {
    http: reqwest::Client,
    base_url: String,
    /// Target database of SQL statements.
    pub db: String,
    /// Query timeout. `None` uses the server's default.
    pub timeout: Option<Duration>,
    /// Whether queries may read from any replica (`consistency=stale`).
    pub stale: bool,
    /// Whether a statement that cannot be undone only reports its effect, in the response header
    /// `alluvium-irreversible` (`irreversible=preview`).
    pub previews_irreversible: bool,
    token: Option<String>,
}

impl Client {
    /// Creates a client for the server at `url`. The connection is opened by the first request.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid, or if it uses HTTPS and [`load_tls_config`] fails.
    pub fn new(url: &str, token: Option<String>, ca_file: Option<&Path>) -> Result<Client, Error> {
        let base_url = normalize_base_url(url)?;
        let tls = if base_url.starts_with("https:") {
            Arc::unwrap_or_clone(load_tls_config(ca_file)?)
        } else {
            config_without_trust()
        };

        let builder = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .user_agent(concat!("alluvium/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .retry(reqwest::retry::never());
        // A server that applies backpressure may leave a request body unread for minutes.
        #[cfg(target_os = "linux")]
        let builder = builder.tcp_user_timeout(None);

        Ok(Client {
            http: builder
                .build()
                .map_err(|error| Error::from_transport(&base_url, &error))?,
            base_url,
            db: String::new(),
            timeout: None,
            stale: false,
            previews_irreversible: false,
            token,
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
    ) -> Result<Response<Body>, Error> {
        let uri = build_uri(&self.base_url, path, parameters)?;
        let body: Bytes = body.into();
        let mut request = self.http.request(method, uri.to_string()).body(body);
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }

        let response: Response<Body> = request
            .send()
            .await
            .map_err(|error| Error::from_transport(&self.base_url, &error))?
            .into();
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }

        let retry_after = response
            .headers()
            .get(header::RETRY_AFTER)
            .and_then(|value| value.to_str().ok()?.parse().ok())
            .map(Duration::from_secs);
        let body = read_body(response).await?;
        Err(Error::Rejected(ErrorResponse {
            status,
            retry_after,
            message: extract_error_message(status, &body),
            db: self.db.clone(),
            body,
        }))
    }

    /// Sends a `GET` request and returns the response body, which must be small.
    pub async fn get(&self, path: &str) -> Result<Bytes, Error> {
        read_body(self.send(Method::GET, path, &[], &[], "").await?).await
    }

    /// Sends a `POST` request with a JSON body and returns the response body, which must be small.
    pub async fn post_json(&self, path: &str, body: &serde_json::Value) -> Result<Bytes, Error> {
        let headers = [("content-type", "application/json")];
        let request = self.send(Method::POST, path, &[], &headers, body.to_string());
        read_body(request.await?).await
    }

    /// Executes a SQL statement. The response body contains the rows in `format`.
    pub async fn sql(&self, sql: &str, format: &str) -> Result<Response<Body>, Error> {
        self.send_sql(sql, format, if self.stale { "stale" } else { "" })
            .await
    }

    /// Executes a SQL statement with `consistency=stale`, which works even without a quorum.
    pub async fn stale_sql(&self, sql: &str, format: &str) -> Result<Response<Body>, Error> {
        self.send_sql(sql, format, "stale").await
    }

    /// Returns an [`Error::TruncatedResponse`] with the error that `system.queries` has for the query
    /// with this [`query_id`]. Once a response has started, the server can signal a failure only by
    /// aborting it.
    pub async fn explain_truncation(&self, id: Option<u64>) -> Option<Error> {
        let id = id?;
        let sql =
            format!("SELECT error FROM system.queries WHERE query_id = {id} AND error IS NOT NULL");
        let lookup = async { read_body(self.sql(&sql, "json").await?).await };
        let json = tokio::time::timeout(ERROR_LOOKUP_TIMEOUT, lookup).await;

        let rows: serde_json::Value = serde_json::from_slice(&json.ok()?.ok()?).ok()?;
        let reason = rows[0]["error"].as_str()?;
        Some(Error::TruncatedResponse(reason.to_owned()))
    }

    async fn send_sql(
        &self,
        sql: &str,
        format: &str,
        consistency: &str,
    ) -> Result<Response<Body>, Error> {
        // The server treats empty parameters as absent.
        let timeout = self
            .timeout
            .map(|timeout| format!("{}ms", timeout.as_millis().max(1)))
            .unwrap_or_default();
        let irreversible = if self.previews_irreversible {
            "preview"
        } else {
            ""
        };
        let parameters = [
            ("db", self.db.as_str()),
            ("format", format),
            ("timeout", &timeout),
            ("consistency", consistency),
            ("irreversible", irreversible),
        ];

        // `te: trailers` makes the server send the statistics of a streamed result after its rows.
        let headers = [("content-type", "application/sql"), ("te", "trailers")];
        let request = self.send(Method::POST, "/sql", &parameters, &headers, sql.to_owned());
        let Some(timeout) = self.timeout else {
            return request.await;
        };

        let on_timeout = |_| {
            let reason =
                "no response within the query timeout; the statement may still be executed"
                    .to_owned();
            Err(Error::ConnectionLost {
                url: self.base_url.clone(),
                reason,
            })
        };
        tokio::time::timeout(timeout + TIMEOUT_GRACE, request)
            .await
            .unwrap_or_else(on_timeout)
    }
}

/// Returns the next chunk or the trailers of a streamed response, or `None` at its end.
///
/// # Errors
///
/// Returns [`Error::TruncatedResponse`] if the connection ends before the response does.
pub async fn next_frame(body: &mut Body) -> Result<Option<Frame<Bytes>>, Error> {
    let frame = body.frame().await.transpose();
    frame.map_err(|error| Error::TruncatedResponse(root_cause(&error)))
}

/// Returns the id of the query that `response` is the result of.
pub fn query_id(response: &Response<Body>) -> Option<u64> {
    let id = response.headers().get("alluvium-query-id")?;
    id.to_str().ok()?.parse().ok()
}

/// Reads a small response body into memory.
///
/// # Errors
///
/// Returns [`Error::TruncatedResponse`] if the body is incomplete or larger than 16 MiB.
pub async fn read_body(response: Response<Body>) -> Result<Bytes, Error> {
    let body = Limited::new(response.into_body(), MAX_BUFFERED_BODY_BYTES);
    match body.collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) => Err(Error::TruncatedResponse(root_cause(&*error))),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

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
