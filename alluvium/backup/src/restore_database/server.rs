//! The requests of a database's restore. Each is repeated after a transient failure.

use std::time::Duration;

use bytes::Bytes;
use client::{Client, Retrier, RetryEvent, read_body};
use cluster::RestoreRun;
use cluster::backup::{RestorePlan, RestorePosition};
use http::{Method, StatusCode};
use model::DatabaseId;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::error::{Error, Result};
use crate::progress::Event;

/// Timeout of one request. The first one creates all tables and freezes their views.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for which a failed request is repeated.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The cluster into which a database is restored.
pub(super) struct Server<'a> {
    client: &'a Client,
    retrier: Retrier,
    on_event: &'a dyn Fn(Event),
}

impl<'a> Server<'a> {
    pub(super) fn new(client: &'a Client, on_event: &'a dyn Fn(Event)) -> Server<'a> {
        Server {
            client,
            // No request needs an idempotency key, and so the id of the run.
            retrier: Retrier::new(0, REQUEST_TIMEOUT, Some(RETRY_TIMEOUT)),
            on_event,
        }
    }

    /// Creates the database of `plan`, or finds that of an interrupted run.
    pub(super) async fn begin(&self, plan: &RestorePlan) -> Result<RestoreRun> {
        let json = serde_json::to_vec(plan).expect("serializing to memory cannot fail");
        match self.post("/cluster/v1/restore/begin", &[], json).await {
            Err(Error::Client(client::Error::Rejected(response)))
                if response.status == StatusCode::NOT_FOUND =>
            {
                let url = self.client.url().to_owned();
                Err(Error::CannotRestoreDatabases { url })
            }
            result => result,
        }
    }

    /// Stores the encoded batches in `body`, and returns the number of their rows that were kept.
    pub(super) async fn write(&self, run: DatabaseId, body: Vec<u8>) -> Result<u64> {
        #[derive(Deserialize)]
        struct Response {
            rows: u64,
        }
        let id = run.to_string();
        let parameters = [("id", id.as_str())];
        let request = self.post("/cluster/v1/restore/rows", &parameters, body);
        let Response { rows } = request.await?;
        Ok(rows)
    }

    /// Records that all rows up to `through` are stored.
    pub(super) async fn advance(&self, run: DatabaseId, through: RestorePosition) -> Result<()> {
        #[derive(Deserialize)]
        struct Response {}
        let json = json!({"id": run, "through": through}).to_string();
        let Response {} = self.post("/cluster/v1/restore/progress", &[], json).await?;
        Ok(())
    }

    /// Makes the database visible, and returns its policies whose retention is paused.
    pub(super) async fn finish(&self, run: DatabaseId) -> Result<Vec<String>> {
        #[derive(Deserialize)]
        struct Response {
            paused: Vec<String>,
        }
        let json = json!({"id": run}).to_string();
        let Response { paused } = self.post("/cluster/v1/restore/finish", &[], json).await?;
        Ok(paused)
    }

    async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        parameters: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Result<T> {
        let body: Bytes = body.into();
        let attempt = || async {
            let request = self
                .client
                .send(Method::POST, path, parameters, &[], body.clone());
            read_body(request.await?).await
        };
        let on_retry = |event: RetryEvent<'_>| {
            if let RetryEvent::BackoffStarted(error) = event {
                (self.on_event)(Event::RequestFailed(error.to_string()));
            }
        };

        let json = self.retrier.run(self.client, attempt, on_retry).await?;
        serde_json::from_slice(&json).map_err(|_| Error::CannotRestoreDatabases {
            url: self.client.url().to_owned(),
        })
    }
}
