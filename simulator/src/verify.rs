//! Reads a fleet's rows back and compares them with the ledger.
//!
//! A query whose response is truncated or stalls is retried, on another server if there is one, for
//! up to `retry_timeout`.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Uri};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use tokio::time::Instant;

use crate::devices::DeviceKind;
use crate::error::{FailureStage, RequestFailure, SendError};
use crate::ledger::{Ledger, VerificationResult, Verifier};
use crate::line::FieldKind;
use crate::mqtt::with_http_urls;
use crate::report::Progress;
use crate::row_decoder::check_line;
use crate::sender::{HttpClient, SendOptions, build_client, build_uris};

/// Delay before a failed query is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Time without data after which the next server is tried. A frozen server keeps its connections
/// open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the total number of rows in the fleet's tables. A table that cannot be queried, for
/// example because it does not exist, counts as empty.
pub async fn count_rows(options: &SendOptions, kinds: &[DeviceKind]) -> Result<u64, SendError> {
    let options = &with_http_urls(options).await?;
    let mut servers = FailoverClient {
        was_reachable: false,
        ..FailoverClient::new(options, IDLE_TIMEOUT)?
    };

    let mut rows = 0;
    for kind in distinct_kinds(kinds) {
        match servers
            .query(&format!("SELECT count(*) AS n FROM {kind}"))
            .await
        {
            Ok(response) => {
                let response = response
                    .collect()
                    .await
                    .map_err(|e| SendError::ReadBack(e.to_string()))?
                    .to_bytes();
                let row: serde_json::Value = serde_json::from_slice(&response)
                    .map_err(|e| SendError::ReadBack(e.to_string()))?;
                rows += row["n"].as_u64().unwrap_or(0);
            }
            Err(SendError::ReadBack(reason)) => {
                tracing::debug!(%kind, reason, "cannot count rows; treating table as empty")
            }
            Err(error) => return Err(error),
        }
    }

    Ok(rows)
}

/// Creates the database and the fleet's tables, which devices with their own tokens cannot do. It is
/// not an error if the token may not create them, because they may exist.
pub async fn create_tables(options: &SendOptions, kinds: &[DeviceKind]) -> Result<(), SendError> {
    let options = &with_http_urls(options).await?;
    let mut servers = FailoverClient {
        was_reachable: false,
        ..FailoverClient::new(options, IDLE_TIMEOUT)?
    };

    let database = model::text::quote_identifier(&options.database);
    let mut statements = vec![format!("CREATE DATABASE IF NOT EXISTS {database}")];
    statements.extend(distinct_kinds(kinds).into_iter().map(table_definition));
    for statement in statements {
        match servers.query(&statement).await {
            Ok(_) => {}
            Err(SendError::ReadBack(reason)) => tracing::debug!(reason, "cannot create a table"),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn table_definition(kind: DeviceKind) -> String {
    let mut columns = "time TIMESTAMP, device_id TAG, model TAG, os TAG, region TAG".to_owned();
    for field in kind.fields() {
        let sql_type = match field.kind {
            FieldKind::Fixed(_) => "DOUBLE",
            FieldKind::Int => "BIGINT",
            FieldKind::Bool => "BOOLEAN",
            FieldKind::Text => "TEXT",
        };
        columns += &format!(", \"{}\" {sql_type}", field.name);
    }
    format!("CREATE TABLE IF NOT EXISTS {kind} ({columns})")
}

fn distinct_kinds(kinds: &[DeviceKind]) -> BTreeSet<DeviceKind> {
    kinds.iter().copied().collect()
}

/// Reads back every row of the fleet's tables and compares it with the ledger. The database should
/// contain no other data.
///
/// # Errors
///
/// Fails if no server is reachable, or if a query fails or returns invalid rows.
pub async fn verify(
    options: &SendOptions,
    kinds: &[DeviceKind],
    ledger: &mut Ledger,
    progress: &Progress,
) -> Result<VerificationResult, SendError> {
    let options = &with_http_urls(options).await?;
    compare(
        FailoverClient::new(options, IDLE_TIMEOUT)?,
        kinds,
        ledger,
        progress,
    )
    .await
}

async fn compare(
    mut servers: FailoverClient<'_>,
    kinds: &[DeviceKind],
    ledger: &mut Ledger,
    progress: &Progress,
) -> Result<VerificationResult, SendError> {
    let mut verifier = ledger.verifier();
    for kind in distinct_kinds(kinds) {
        if !verifier.expects(kind) {
            continue;
        }

        let mut first_failure: Option<Instant> = None;
        loop {
            let response = servers.query(&format!("SELECT * FROM {kind}")).await?;
            let Err(reason) = read_table(
                &mut verifier,
                kind,
                response,
                servers.idle_timeout,
                progress,
            )
            .await?
            else {
                break;
            };

            // A node that is killed truncates its responses. Truncation is detectable, so retry the
            // query.
            if first_failure.get_or_insert_with(Instant::now).elapsed()
                > servers.options.retry_timeout
            {
                return Err(SendError::ReadBack(format!(
                    "response for {kind} was truncated: {reason}"
                )));
            }
            servers.current += 1;
            progress.verified.fetch_sub(verifier.restart(kind), Relaxed);
        }
    }

    Ok(verifier.finish())
}

/// Compares the rows of one response. The inner error is the reason why the response was truncated.
async fn read_table(
    verifier: &mut Verifier<'_>,
    kind: DeviceKind,
    mut body: Incoming,
    idle_timeout: Duration,
    progress: &Progress,
) -> Result<Result<(), String>, SendError> {
    let mut buffer: Vec<u8> = Vec::new();
    loop {
        let frame = match tokio::time::timeout(idle_timeout, body.frame()).await {
            Ok(None) => break,
            Ok(Some(Ok(frame))) => frame,
            Ok(Some(Err(error))) => return Ok(Err(error.to_string())),
            Err(_) => return Ok(Err(idle_timeout_message(idle_timeout))),
        };
        let Some(data) = frame.data_ref() else {
            continue;
        };

        buffer.extend_from_slice(data);
        let complete_len = buffer
            .iter()
            .rposition(|&b| b == b'\n')
            .map_or(0, |p| p + 1);

        let mut rows = 0;
        for line in buffer[..complete_len]
            .split(|&b| b == b'\n')
            .filter(|l| !l.is_empty())
        {
            check_line(verifier, kind, line).map_err(SendError::ReadBack)?;
            rows += 1;
        }
        progress.verified.fetch_add(rows, Relaxed);
        buffer.drain(..complete_len);
    }

    if !buffer.is_empty() {
        check_line(verifier, kind, &buffer).map_err(SendError::ReadBack)?;
    }
    Ok(Ok(()))
}

fn idle_timeout_message(idle_timeout: Duration) -> String {
    format!("no data received from the server for {idle_timeout:?}")
}

/// Query client that fails over between servers.
struct FailoverClient<'a> {
    client: HttpClient,
    options: &'a SendOptions,
    uris: Vec<Uri>,
    /// Index of the current server. It advances only after a failure.
    current: usize,
    idle_timeout: Duration,
    /// Whether any server has been reachable so far.
    was_reachable: bool,
}

impl<'a> FailoverClient<'a> {
    /// Creates a client for servers that the fleet has written to, and that are therefore known to
    /// have been reachable.
    fn new(
        options: &'a SendOptions,
        idle_timeout: Duration,
    ) -> Result<FailoverClient<'a>, SendError> {
        let uris = build_uris(
            options,
            "/sql",
            &[("format", "jsonl"), ("timeout", "3600s")],
        )?;
        Ok(FailoverClient {
            client: build_client(options),
            options,
            uris,
            current: 0,
            idle_timeout,
            was_reachable: true,
        })
    }

    /// Runs `sql`, trying each server once. If any server has been reachable, it may be restarting,
    /// so retries continue for up to `retry_timeout`.
    async fn query(&mut self, sql: &str) -> Result<Incoming, SendError> {
        let started = Instant::now();
        let mut attempts = 0;
        loop {
            let uri = self
                .uris
                .get(self.current % self.uris.len().max(1))
                .ok_or_else(|| SendError::ReadBack("no server URL specified".to_owned()))?;

            let mut request = Request::builder()
                .method(Method::POST)
                .uri(uri)
                .header("content-type", "application/sql");
            if let Some(token) = &self.options.token {
                request = request.header("authorization", format!("Bearer {token}"));
            }
            let request = request
                .body(Full::new(Bytes::from(sql.to_owned())))
                .map_err(|e| SendError::ReadBack(e.to_string()))?;

            let attempt = async {
                let response = self
                    .client
                    .request(request)
                    .await
                    .map_err(|error| (RequestFailure::from_client_error(&error), true))?;
                let status = response.status();
                if status.is_success() {
                    return Ok(response.into_body());
                }

                let text = response
                    .into_body()
                    .collect()
                    .await
                    .map(|b| b.to_bytes())
                    .unwrap_or_default();
                let reason = format!("{status}: {}", String::from_utf8_lossy(&text));
                Err((
                    RequestFailure {
                        reason,
                        stage: FailureStage::Response,
                    },
                    status.is_server_error() && !client::is_query_timeout(status, &text),
                ))
            };

            let (failure, is_retryable) =
                match tokio::time::timeout(self.idle_timeout, attempt).await {
                    Ok(Ok(body)) => {
                        self.was_reachable = true;
                        return Ok(body);
                    }
                    Ok(Err(failure)) => failure,
                    Err(_) => (
                        RequestFailure {
                            reason: idle_timeout_message(self.idle_timeout),
                            stage: FailureStage::Response,
                        },
                        true,
                    ),
                };

            attempts += 1;
            self.was_reachable |= failure.was_connected();
            let waited = started.elapsed();
            if !is_retryable
                || (attempts >= self.uris.len()
                    && (!self.was_reachable || waited > self.options.retry_timeout))
            {
                return Err(match failure.stage {
                    FailureStage::Response => SendError::ReadBack(failure.reason),
                    FailureStage::Connection | FailureStage::Certificate(_) => {
                        failure.into_fatal(uri, waited.as_secs())
                    }
                });
            }

            self.current += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::fleet::PointInfo;
    use crate::line::cell_hash;
    use crate::sender::tests::options;

    /// Starts a server that responds to every request with `response` and then stalls without
    /// closing the connection. Returns its URL.
    async fn server(response: String) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let mut connections = Vec::new();
            loop {
                let (mut client, _) = listener.accept().await.unwrap();
                // The client may have timed out and disconnected.
                if client
                    .read(&mut [0; 4096])
                    .await
                    .is_ok_and(|bytes_read| bytes_read > 0)
                    && client.write_all(response.as_bytes()).await.is_ok()
                {
                    connections.push(client);
                }
            }
        });
        url
    }

    #[tokio::test]
    async fn frozen_server_fails_over_to_the_next() {
        let row = "{\"device_id\":\"phone-0\",\"time\":\"1970-01-01T00:00:00.000000001Z\"}\n";
        let response = |rows: usize| {
            format!(
                "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{row}",
                rows * row.len()
            )
        };

        let urls = vec![
            server(String::new()).await,
            server(response(2)).await,
            server(response(1)).await,
        ];
        let options = SendOptions {
            urls,
            retry_timeout: Duration::from_secs(60),
            ..options()
        };

        let mut ledger = Ledger::default();
        ledger.record(PointInfo {
            kind: DeviceKind::Phone,
            device: 0,
            time_ns: 1,
            hash: cell_hash("device_id", b"phone-0"),
        });

        let servers = FailoverClient::new(&options, Duration::from_millis(100)).unwrap();
        let result = compare(
            servers,
            &[DeviceKind::Phone],
            &mut ledger,
            &Progress::default(),
        )
        .await
        .unwrap();
        assert_eq!(
            result,
            VerificationResult {
                rows: 1,
                ..VerificationResult::default()
            }
        );
    }

    #[tokio::test]
    async fn server_lost_before_verification_is_reported_unreachable() {
        let mut ledger = Ledger::default();
        ledger.record(PointInfo {
            kind: DeviceKind::Phone,
            device: 0,
            time_ns: 1,
            hash: 1,
        });
        // Port 1 is privileged, so no user program listens on it.
        let unreachable = SendOptions {
            urls: vec!["http://127.0.0.1:1".to_owned()],
            ..options()
        };
        let result = verify(
            &unreachable,
            &[DeviceKind::Phone],
            &mut ledger,
            &Progress::default(),
        )
        .await;
        assert!(
            matches!(result, Err(SendError::Unreachable { .. })),
            "{result:?}"
        );
    }

    #[tokio::test]
    async fn row_count_tries_each_unreachable_server_once() {
        let urls = vec![
            "http://127.0.0.1:1".to_owned(),
            "http://127.0.0.1:2".to_owned(),
        ];
        let result = count_rows(
            &SendOptions {
                urls,
                retry_timeout: Duration::from_secs(5),
                ..options()
            },
            &[DeviceKind::Phone],
        )
        .await;
        assert!(
            matches!(result, Err(SendError::Unreachable { seconds: 0, .. })),
            "{result:?}"
        );
    }
}
