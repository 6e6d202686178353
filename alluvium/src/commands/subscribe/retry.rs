//! Requests to the server that are repeated until the response is definitive.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use bytes::Bytes;
use client::{Client, Error};
use http::{Method, StatusCode};

use super::report::report;

const RETRY_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(100))
    .with_max_delay(Duration::from_secs(2))
    .without_max_times();
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) const JSON_PATH: &str = "/api/v1/write/json";

/// Sends `body` to a write route until it is stored or definitively rejected.
pub(super) async fn write(
    client: &Client,
    path: &str,
    parameters: &[(&str, &str)],
    body: Bytes,
) -> Result<(), Error> {
    let send = || client.send(Method::POST, path, parameters, &[], body.clone());
    match until_definitive("write", send).await?.status() {
        StatusCode::NO_CONTENT => Ok(()),
        status => Err(Error::UnexpectedResponse {
            url: client.url().to_owned(),
            status,
        }),
    }
}

/// Repeats `request` after each transient failure, which is reported under the name `action`.
pub(super) async fn until_definitive<T, F: Future<Output = Result<T, Error>>>(
    action: &str,
    request: impl Fn() -> F,
) -> Result<T, Error> {
    let mut delays = RETRY_BACKOFF.build();
    loop {
        let failure = match tokio::time::timeout(REQUEST_TIMEOUT, request()).await {
            Ok(Err(error)) if is_transient(&error) => error.to_string(),
            Ok(result) => return result,
            Err(_) => format!("no response within {REQUEST_TIMEOUT:?}"),
        };

        report(&format!("{action} failed: {failure}; retrying"));
        let delay = delays.next().expect("the backoff has no attempt limit");
        tokio::time::sleep(delay).await;
    }
}

fn is_transient(error: &Error) -> bool {
    match error {
        Error::Rejected(response) => matches!(response.status.as_u16(), 408 | 429 | 500..),
        Error::InvalidUrl { .. } | Error::UntrustedCertificate { .. } => false,
        _ => true,
    }
}
