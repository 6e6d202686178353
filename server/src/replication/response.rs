//! The meaning of a target's response.
//!
//! A row is skipped only if the response rejects that row for good. Everything else is retried. A
//! failure contains no message of the target, which may quote a row or pose as advice.

use std::collections::BTreeMap;

use cluster::replication::{Failure, FailureClass, Receipt};
use http::{HeaderMap, StatusCode};
use model::text::truncate;
use serde::Deserialize;

use super::body::{Body, Record};
use super::{Product, advice, influxdb};

/// Number of bytes of a target's message that are logged.
const MAX_MESSAGE_BYTES: usize = 500;

pub(super) struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

pub(super) enum Outcome {
    Done(Receipt),
    /// The target has rejected the first `count` records. Any others must be sent again.
    LeadingRejections {
        count: usize,
    },
    /// The target has rejected some of several records, and may not have stored the others.
    UnnamedRejections,
    /// The target needs smaller bodies.
    TooLarge,
    /// The target has named only `listed` of the lines that it rejected.
    TooManyRejections {
        listed: usize,
    },
}

/// The JSON of an error of alluvium or InfluxDB.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorBody {
    error: String,
    message: String,
    /// Only alluvium has these two.
    data: Vec<LineError>,
    rejected_lines: Option<usize>,
}

#[derive(Deserialize)]
struct LineError {
    line_number: usize,
    error_message: String,
}

impl Response {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Fails if the status reports a transient error.
    pub(super) fn ensure_available(&self) -> Result<(), Failure> {
        if self.status.is_server_error() || matches!(self.status.as_u16(), 408 | 429) {
            let message = format!("the response was {}", self.status);
            return Err(Failure::new(FailureClass::Unavailable, message));
        }
        Ok(())
    }

    /// Interprets this response to `body`, which has a record.
    pub(super) fn outcome(&self, body: &Body, product: Product) -> Result<Outcome, Failure> {
        self.ensure_available()?;
        let done = |rejected| Ok(Outcome::Done(body.receipt(body.rows, rejected)));
        let error: ErrorBody = serde_json::from_slice(&self.body).unwrap_or_default();

        let is_web_page = self
            .header("content-type")
            .is_some_and(|t| t.contains("html"));
        let (class, remedy) = match (self.status.as_u16(), &body.records[..]) {
            (204, _) => return done(Vec::new()),
            // The login page of a network is no acknowledgement.
            (200..300, _) if product == Product::Alluvium || is_web_page => (
                FailureClass::Refused,
                "it is not from the target, so check the URL and the network",
            ),
            (200..300, _) => return done(Vec::new()),
            (413, [only]) => return done(vec![only]),
            (413, _) => return Ok(Outcome::TooLarge),
            (400, _) if error.rejected_lines.is_some() => return error.listed_outcome(body),
            (400 | 422, _)
                if product != Product::Alluvium
                    && let Some(outcome) = error.influxdb_outcome(body) =>
            {
                return Ok(outcome);
            }
            (401 | 403, _) => (
                FailureClass::Unauthorized,
                "put a token that may write to the database into the remote's token file",
            ),
            (404, _) => (
                FailureClass::Refused,
                "check the URL, and create the database at the target",
            ),
            _ => (
                FailureClass::Refused,
                "check the target, and any proxy in front of it",
            ),
        };
        if class == FailureClass::Refused
            && body.records.iter().all(|record| body.is_status(record))
        {
            return done(Vec::new());
        }

        if product == Product::Alluvium && error.data.is_empty() && !error.message.is_empty() {
            let reason = truncate(&error.message, MAX_MESSAGE_BYTES);
            tracing::debug!(reason, "the target of a replication refused a request");
        }
        let message = format!("the response was {}; {remedy}", self.status);
        Err(Failure::new(class, message))
    }
}

impl ErrorBody {
    /// Interprets an error of InfluxDB, if it is about single lines.
    fn influxdb_outcome(&self, body: &Body) -> Option<Outcome> {
        let text = if self.error.is_empty() {
            &self.message
        } else {
            &self.error
        };
        let count = influxdb::count_leading_rejections(text, body.lines())?;
        Some(match count {
            0 => Outcome::UnnamedRejections,
            count => Outcome::LeadingRejections { count },
        })
    }

    /// Interprets the rejected lines that an alluvium target lists.
    fn listed_outcome(&self, body: &Body) -> Result<Outcome, Failure> {
        let mut rejected = BTreeMap::<usize, &Record>::new();
        let mut end = body.rows;
        for line in &self.data {
            let after = body
                .records
                .partition_point(|record| record.line_number <= line.line_number);
            let record = &body.records[after.saturating_sub(1)];
            if record.row >= end || body.is_status(record) {
                continue;
            }

            // Rows wait behind the first one that needs a change of the schema.
            match advice::for_rejection(body.table(record), &line.error_message) {
                Some(advice) if record.row == body.records[0].row => {
                    return Err(Failure::new(FailureClass::Schema, advice));
                }
                Some(_) => end = record.row,
                None => drop(rejected.insert(record.row, record)),
            }
        }
        if self.rejected_lines > Some(self.data.len()) && body.records.len() > 1 {
            let listed = self.data.len().min(body.records.len() - 1);
            return Ok(Outcome::TooManyRejections { listed });
        }

        let rejected = rejected.into_values().collect();
        Ok(Outcome::Done(body.receipt(end, rejected)))
    }
}
