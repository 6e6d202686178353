//! Requests that are repeated after transient failures.
//!
//! All attempts of a write carry one `Idempotency-Key`, so the server stores it once even if a
//! response is lost (docs/design/guarantees.md#6).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use backon::{BackoffBuilder, ExponentialBuilder};
use bytes::Bytes;
use http::{Method, StatusCode};

use crate::error::{Error, is_query_timeout};
use crate::http::Client;

/// The delays between attempts, unless the response has a `Retry-After`.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(50))
    .with_max_delay(Duration::from_secs(2))
    .without_max_times();
/// The longest `Retry-After` that is followed, so that one response cannot stall a subscriber.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);

/// A step between two attempts of a request.
#[derive(Clone, Copy, Debug)]
pub enum RetryEvent<'a> {
    /// An attempt has failed with this error, and the delay starts.
    BackoffStarted(&'a Error),
    /// The next attempt starts.
    BackoffEnded,
}

/// A request to one of the server's write routes.
#[derive(Debug)]
pub struct WriteRequest<'a> {
    /// The route, such as `/api/v3/write_lp`.
    pub path: &'a str,
    /// The parameters of the query string.
    pub parameters: &'a [(&'a str, &'a str)],
    /// The headers other than `Idempotency-Key`.
    pub headers: &'a [(&'a str, &'a str)],
    /// The encoded rows.
    pub body: Bytes,
}

/// Repeats the requests of one run of a program.
#[derive(Debug)]
pub struct Retrier {
    run_id: u128,
    attempt_timeout: Duration,
    retry_timeout: Option<Duration>,
    next_write: AtomicU64,
    /// Whether a failure to connect is retried.
    waits_for_server: AtomicBool,
}

impl Retrier {
    /// Creates a retrier. `run_id` starts each idempotency key, and must be random.
    ///
    /// An attempt fails after `attempt_timeout`. A request is repeated for `retry_timeout`, or
    /// without one for ever. With one, a server that was never reachable is an error at once,
    /// because that suggests a wrong URL.
    pub fn new(
        run_id: u128,
        attempt_timeout: Duration,
        retry_timeout: Option<Duration>,
    ) -> Retrier {
        Retrier {
            run_id,
            attempt_timeout,
            retry_timeout,
            next_write: AtomicU64::new(0),
            waits_for_server: AtomicBool::new(retry_timeout.is_none()),
        }
    }

    /// Sends a write until the server has acknowledged it. Returns the server's warning, if any.
    ///
    /// # Errors
    ///
    /// As for [`run`](Self::run). A success other than 204 is [`Error::UnexpectedResponse`].
    pub async fn write(
        &self,
        client: &Client,
        request: WriteRequest<'_>,
        on_retry: impl FnMut(RetryEvent<'_>),
    ) -> Result<Option<String>, Error> {
        let sequence = self.next_write.fetch_add(1, Relaxed);
        let key = format!("{:032x}-{sequence}", self.run_id);
        let headers = [request.headers, &[("idempotency-key", key.as_str())]].concat();

        let attempt = || {
            let body = request.body.clone();
            client.send(
                Method::POST,
                request.path,
                request.parameters,
                &headers,
                body,
            )
        };
        let response = self.run(client, attempt, on_retry).await?;
        let warning = response.headers().get("x-alluvium-warning");
        match response.status() {
            StatusCode::NO_CONTENT => {
                Ok(warning.and_then(|text| Some(text.to_str().ok()?.to_owned())))
            }
            status => Err(Error::UnexpectedResponse {
                url: client.url().to_owned(),
                status,
            }),
        }
    }

    /// Calls `attempt`, a request of `client` that is safe to repeat, until it succeeds.
    ///
    /// # Errors
    ///
    /// Returns the first error that is not transient, or the last one within the retry timeout.
    pub async fn run<T, F: Future<Output = Result<T, Error>>>(
        &self,
        client: &Client,
        attempt: impl Fn() -> F,
        mut on_retry: impl FnMut(RetryEvent<'_>),
    ) -> Result<T, Error> {
        let timed_out = |_| {
            Err(Error::ConnectionLost {
                url: client.url().to_owned(),
                reason: format!("no response within {:?}", self.attempt_timeout),
            })
        };

        let started = Instant::now();
        let mut backoff = BACKOFF.build();
        loop {
            let result = tokio::time::timeout(self.attempt_timeout, attempt())
                .await
                .unwrap_or_else(timed_out);
            if !matches!(result, Err(Error::Unreachable { .. })) {
                self.waits_for_server.store(true, Relaxed);
            }
            let error = match result {
                Err(error) if self.is_transient(&error) => error,
                result => return result,
            };

            let delay = retry_after(&error)
                .or_else(|| backoff.next())
                .expect("the backoff has no attempt limit");
            // The last delay may end after the limit, so that a `Retry-After` as long as it is followed.
            if self
                .retry_timeout
                .is_some_and(|limit| started.elapsed().max(delay) > limit)
            {
                return Err(error);
            }

            on_retry(RetryEvent::BackoffStarted(&error));
            tokio::time::sleep(delay).await;
            on_retry(RetryEvent::BackoffEnded);
        }
    }

    fn is_transient(&self, error: &Error) -> bool {
        match error {
            // 501 comes from a web server that accepts no POST, so the URL is wrong.
            Error::Rejected(response) => {
                matches!(response.status.as_u16(), 408 | 429 | 500 | 502..)
                    && !is_query_timeout(response.status, &response.body)
            }
            Error::ConnectionLost { .. } | Error::TruncatedResponse(_) => true,
            Error::Unreachable { .. } => self.waits_for_server.load(Relaxed),
            _ => false,
        }
    }
}

/// Returns the delay that the server has requested, if any.
fn retry_after(error: &Error) -> Option<Duration> {
    let Error::Rejected(response) = error else {
        return None;
    };
    response
        .retry_after
        .filter(|delay| !delay.is_zero())
        .map(|delay| delay.min(MAX_RETRY_AFTER))
}
