//! Re-routing. Tracks which rows of a body are not stored yet after a shard was split or a table
//! was dropped or altered.

use std::sync::Arc;
use std::time::Duration;

use cluster::ShardMap;
use cluster::shard_map::ShardRange;
use model::{Column, DatabaseSchema, TableId};

use super::partition::{RowFilter, ShardBatches, partition_by_shard};
use super::request::{WriteRequest, WriteSummary};
use super::service::Ingest;
use crate::error::Error;
use crate::rows::ParsedBatch;

/// Maximum time to wait for the new shard map during a split.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The database that a body is written to, and the rows that it still needs.
pub(super) struct WriteTarget {
    database: Arc<DatabaseSchema>,
    filter: RowFilter,
}

impl WriteTarget {
    /// Creates the target of a body that has no stored rows.
    pub(super) fn new(database: Arc<DatabaseSchema>) -> WriteTarget {
        WriteTarget {
            database,
            filter: RowFilter::All,
        }
    }

    /// Returns the schema to parse with.
    pub(super) fn database(&self) -> &Arc<DatabaseSchema> {
        &self.database
    }

    /// Switches to a newer schema.
    pub(super) fn set_database(&mut self, database: Arc<DatabaseSchema>) {
        if database.id != self.database.id {
            // The database was re-created: devices hash differently, and none of the rows are
            // stored in it.
            self.filter = RowFilter::All;
        }
        if let RowFilter::InRanges { newest_table, .. } = &mut self.filter
            && has_moved_tags(&self.database, &database)
        {
            // Series without the routing tag may now hash to other ranges, so send all rows again.
            *newest_table = TableId(0);
        }
        self.database = database;
    }

    /// Returns whether no row is known to be stored in the database.
    pub(super) fn needs_all_rows(&self) -> bool {
        matches!(self.filter, RowFilter::All)
    }

    /// Groups the rows that are still needed by shard. `batches` must have been parsed with `map`.
    pub(super) fn partition(&self, batches: Vec<ParsedBatch>, map: &ShardMap) -> Vec<ShardBatches> {
        partition_by_shard(batches, map, self.database.id, &self.filter)
    }

    /// Returns the outcome of a body that is rejected as a whole.
    pub(super) fn reject(&self, summary: WriteSummary) -> Result<WriteSummary, Error> {
        match self.filter {
            RowFilter::All => Ok(summary),
            // Other shards have already stored their rows, so the response cannot claim that
            // nothing was stored.
            RowFilter::InRanges { .. } => Err(self.retryable_error()),
        }
    }

    /// Returns the error that makes the client send the body again.
    pub(super) fn retryable_error(&self) -> Error {
        match &self.filter {
            RowFilter::InRanges { ranges, .. } => Error::ShardMoving {
                shard: ranges[0].shard,
            },
            RowFilter::All => Error::SchemaChanging {
                database: self.database.name.to_string(),
            },
        }
    }
}

/// Returns whether `ALTER TABLE` has given the name of a tag in `old` another position in `new`.
fn has_moved_tags(old: &DatabaseSchema, new: &DatabaseSchema) -> bool {
    old.tables.iter().any(|(name, old)| {
        new.tables.get(name).is_some_and(|new| {
            let is_altered = (new.id, new.min_version) != (old.id, old.min_version);
            let has_moved = |tag: &&Column| new.column(&tag.name).map(|c| c.kind) != Some(tag.kind);
            is_altered && new.min_version > 0 && old.tags().iter().any(has_moved)
        })
    })
}

/// Ranges whose writes must be retried because they were routed with stale metadata.
#[derive(Default)]
pub(super) struct StaleRanges {
    /// Ranges to retry with a new shard map.
    pub(super) moved: Vec<ShardRange>,
    /// Ranges to retry with a new catalog, or with the latest erasures.
    pub(super) dropped: Vec<ShardRange>,
}

impl StaleRanges {
    pub(super) fn ranges(&self) -> impl Iterator<Item = &ShardRange> {
        self.moved.iter().chain(&self.dropped)
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.moved.is_empty() && self.dropped.is_empty()
    }
}

impl Ingest {
    /// Refreshes the metadata that was stale, and narrows `target` to the rows in `stale`.
    pub(super) async fn retarget(
        &self,
        request: &WriteRequest<'_>,
        target: &mut WriteTarget,
        stale: &StaleRanges,
    ) -> Result<(), Error> {
        *target = self.resume_target(stale, target.database.clone()).await?;
        if !stale.dropped.is_empty() {
            // The local catalog did not reflect the drop or the erasure yet.
            Box::pin(self.cluster.metadata().refresh()).await?;
            let latest = self.get_or_create_database(request).await?;
            target.set_database(latest);
        }
        Ok(())
    }

    /// Waits until this node has the new shard map, and returns a target with the rows to re-route.
    /// `database` is the schema that they were parsed with.
    pub(super) async fn resume_target(
        &self,
        stale: &StaleRanges,
        database: Arc<DatabaseSchema>,
    ) -> Result<WriteTarget, Error> {
        if !stale.moved.is_empty()
            && !self
                .cluster
                .metadata()
                .wait_for_range_change(&stale.moved, SPLIT_TIMEOUT)
                .await
        {
            return Err(Error::ShardMoving {
                shard: stale.moved[0].shard,
            });
        }

        let newest_table = database
            .tables
            .values()
            .map(|table| table.id)
            .max()
            .expect("the writes had at least one table");
        let filter = RowFilter::InRanges {
            ranges: stale.ranges().cloned().collect(),
            newest_table,
        };
        Ok(WriteTarget { database, filter })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use model::DatabaseId;
    use model::schema::DEFAULT_ROUTING_TAG;

    use super::*;

    fn database(id: u32) -> Arc<DatabaseSchema> {
        Arc::new(DatabaseSchema {
            id: DatabaseId(id),
            name: "d".into(),
            routing_tag: DEFAULT_ROUTING_TAG.into(),
            retention_ns: None,
            options: Default::default(),
            view_names: Default::default(),
            plain_views: Default::default(),
            hidden_tables: Default::default(),
            tables: BTreeMap::new(),
        })
    }

    #[test]
    fn only_a_recreated_database_needs_all_rows_again() {
        let filter = RowFilter::InRanges {
            ranges: ShardMap::even(1).ranges,
            newest_table: TableId(1),
        };
        let mut target = WriteTarget {
            database: database(1),
            filter,
        };
        target.set_database(database(1));
        assert!(!target.needs_all_rows());
        assert!(matches!(
            target.retryable_error(),
            Error::ShardMoving { .. }
        ));
        target.set_database(database(2));
        assert!(target.needs_all_rows());
        assert!(matches!(
            target.retryable_error(),
            Error::SchemaChanging { .. }
        ));
    }
}
