//! The server that stores the messages. Requests to it are repeated until it responds definitively.

use std::time::Duration;

use bytes::Bytes;
use client::{Client, Error, Retrier, RetryEvent, WriteRequest};

use crate::report::Reporter;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) const JSON_PATH: &str = "/api/v1/write/json";
pub(crate) const LINE_PROTOCOL_PATH: &str = "/api/v3/write_lp";

/// The destination of a subscriber's rows and status lines.
pub struct Destination {
    pub(crate) client: Client,
    pub(crate) reporter: Reporter,
    retrier: Retrier,
}

impl Destination {
    /// Creates a destination that passes status lines to `print`. They may quote a topic or a payload.
    /// `run_id` must be random; see [`Retrier::new`].
    pub fn new(client: Client, run_id: u128, print: fn(&str)) -> Destination {
        Destination {
            client,
            reporter: Reporter(print),
            retrier: Retrier::new(run_id, REQUEST_TIMEOUT, None),
        }
    }

    /// Sends `body` to a write route until it is stored or definitively rejected.
    pub(crate) async fn write(
        &self,
        path: &str,
        parameters: &[(&str, &str)],
        body: Bytes,
    ) -> Result<(), Error> {
        let request = WriteRequest {
            path,
            parameters,
            headers: &[],
            body,
        };
        let on_retry = |event: RetryEvent<'_>| self.report_retry("write", event);
        if let Some(warning) = self.retrier.write(&self.client, request, on_retry).await? {
            self.reporter.report(&format!("warning: {warning}"));
        }
        Ok(())
    }

    /// Repeats `request` after each transient failure, which is reported under the name `action`.
    pub(crate) async fn retry<T, F: Future<Output = Result<T, Error>>>(
        &self,
        action: &str,
        request: impl Fn() -> F,
    ) -> Result<T, Error> {
        self.retrier
            .run(&self.client, request, |event| {
                self.report_retry(action, event)
            })
            .await
    }

    fn report_retry(&self, action: &str, event: RetryEvent<'_>) {
        if let RetryEvent::BackoffStarted(error) = event {
            self.reporter
                .report(&format!("{action} failed: {error}; retrying"));
        }
    }
}
