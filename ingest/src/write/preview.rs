//! Dry runs: decodes a body as a write would, against a copy of the schema, and stores nothing.

use std::sync::Arc;

use model::DatabaseSchema;

use super::parse::Arrival;
use super::request::WriteRequest;
use super::service::Ingest;
use crate::admission::AdmissionPermit;
use crate::error::Error;
use crate::rows::{ParseOptions, ParsedBody, Parser};

/// The outcome that a write would have.
#[derive(Debug)]
pub struct Preview {
    /// The schema of the database before the write.
    pub before: Arc<DatabaseSchema>,
    /// The schema after the write, to which the batches refer.
    pub after: Arc<DatabaseSchema>,
    /// The rows, in the order of the body, and the rejections.
    pub parsed: ParsedBody,
}

impl Ingest {
    /// Returns the rows that `body` would become. It creates and changes nothing.
    ///
    /// # Errors
    ///
    /// Fails if a write of the body would fail as a whole before it reaches a shard.
    pub async fn preview(
        &self,
        request: &WriteRequest<'_>,
        body: &[u8],
        permit: &mut AdmissionPermit,
    ) -> Result<Preview, Error> {
        let name = request.database;
        let before = match self.refresh_and_get_database(name).await {
            Err(Error::Cluster(cluster::Error::DatabaseNotFound { .. }))
            | Err(Error::RetentionPolicyNotFound { .. })
                if self.can_auto_create(request) =>
            {
                Arc::new(self.cluster.catalog().draft_database(name))
            }
            found => found?,
        };

        let map = self.cluster.shard_map();
        let table_cutoffs = self.cluster.metadata().table_cutoffs(&before);
        let arrival = Arrival {
            at: self.now(),
            base_timestamp: None,
        };
        let erasures = self.erasure_block(request, &before)?;
        let options = ParseOptions {
            timestamps: None,
            table_cutoffs: table_cutoffs.as_deref(),
            map: None,
            permit: Some(permit),
            appender: request.appender(),
            erasures: Some(&erasures),
            ..self.parse_options(request.precision, &before, &map, arrival)
        };

        let mut after = before.clone();
        let parsed = Parser::new().dry_run(&**request.decoder, body, &mut after, &options)?;
        Ok(Preview {
            before,
            after,
            parsed,
        })
    }
}
