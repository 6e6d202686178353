//! Changes of the attribute tables that have [since columns](model::since_column)
//! (docs/design/reasons.md#access).
//!
//! Their values depend on the stored rows, so the leader performs one such change at a time: it reads
//! the rows, completes the change, proposes it and waits until it is applied. Every protocol ends
//! here. A retry is completed again, and then deduplicated like any other.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::schema::{ATTRIBUTE_TIME, sql_name};
use model::{PointBatch, TableId, TableSchema, Timestamp};
use openraft::async_runtime::WatchReceiver;
use storage::{ApplyOutcome, Delete, Entry, FieldUpdate, ReadView, ShardWrite};
use tokio::sync::OwnedMutexGuard;

use super::Replica;
use super::write::ApplyResult;
use crate::data_dir::blocking::run_blocking;
use crate::{Error, Result};

/// The tables of a change, each with the version of its schema that the change uses.
pub(super) type ChangedTables = BTreeMap<TableId, u32>;

/// The stored rows on which a change is based.
struct StoredAssignments {
    view: ReadView,
    /// The tables of the change that have since columns.
    tables: Vec<Arc<TableSchema>>,
    now: Timestamp,
}

/// Returns whether `batch` may belong to an attribute table. This needs no catalog.
pub(super) fn may_have_attributes(batch: &PointBatch) -> bool {
    batch.times.first() == Some(&ATTRIBUTE_TIME.0)
}

/// Returns the tables of `write` that may be attribute tables.
pub(super) fn tables_of_write(write: &ShardWrite) -> ChangedTables {
    let batches = write.batches.iter().filter(|b| may_have_attributes(b));
    batches.map(|b| (b.table, b.schema_version)).collect()
}

/// Returns the tables that `delete` names.
pub(super) fn tables_of_delete(delete: &Delete) -> ChangedTables {
    let tables = delete.predicates.iter().filter_map(|predicate| {
        let version = predicate.update.as_ref().map(FieldUpdate::schema_version);
        Some((predicate.table?, version.unwrap_or(0)))
    });
    tables.collect()
}

impl Replica {
    /// Returns whether one of `tables` has a since column. The sender may know a later schema.
    pub(super) async fn has_since_columns(&self, tables: &ChangedTables) -> Result<bool> {
        let catalog = self.parts.metadata.catalog();
        let is_newer = |(id, version): (&TableId, &u32)| match catalog.table(*id) {
            Some((_, table)) => table.is_attribute_table && table.version < *version,
            None => !catalog.is_dropped(*id),
        };
        if tables.iter().any(is_newer) {
            self.parts.metadata.refresh().await?;
        }
        Ok(!self.tables_with_since_columns(tables).is_empty())
    }

    /// Performs `write` with the values of its since columns.
    pub(super) async fn write_assignments(
        self: &Arc<Replica>,
        tables: ChangedTables,
        mut write: ShardWrite,
    ) -> Result<ApplyResult> {
        let complete = move |stored: StoredAssignments| -> Result<ShardWrite> {
            let view = &stored.view;
            for table in &stored.tables {
                view.set_since_in_write(table, &mut write.batches, stored.now)?;
            }
            Ok(write)
        };
        let (write, lock) = self.complete_change(&tables, complete).await?;

        let replica = self.clone();
        let change = async move { replica.write_chunked(write).await };
        self.finish_change(lock, change).await
    }

    /// Proposes an update together with those of its since columns, or a delete of rows that never
    /// had a customer.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidRequest`] for any other delete.
    pub(super) async fn change_assignments(
        self: &Arc<Replica>,
        tables: ChangedTables,
        mut delete: Delete,
    ) -> Result<ApplyOutcome> {
        let complete = move |stored: StoredAssignments| -> Result<Delete> {
            let view = &stored.view;
            let mut updates = Vec::new();
            for table in &stored.tables {
                let predicates = delete.predicates.iter();
                for predicate in predicates.filter(|p| p.table == Some(table.id)) {
                    if predicate.update.is_some() {
                        updates.extend(view.since_updates(table, predicate, stored.now)?);
                    } else if let Some(id) = view.find_assigned_row(table, &predicate.condition)? {
                        let message = table.describe_refused_delete(&sql_name(&table.name), &id);
                        return Err(Error::InvalidRequest(message));
                    }
                }
            }
            delete.predicates.extend(updates);
            delete.validate().map_err(Error::InvalidRequest)?;
            Ok(delete)
        };
        let (delete, lock) = self.complete_change(&tables, complete).await?;

        let replica = self.clone();
        let change = async move { replica.propose(Entry::Delete(delete)).await };
        self.finish_change(lock, change).await
    }

    /// Waits for the earlier changes, and returns the result of `complete` for the rows after them.
    /// The rows stay as they are while the lock is held.
    async fn complete_change<T: Send + 'static>(
        self: &Arc<Replica>,
        tables: &ChangedTables,
        complete: impl FnOnce(StoredAssignments) -> Result<T> + Send + 'static,
    ) -> Result<(T, OwnedMutexGuard<()>)> {
        let lock = self.assignment_lock.clone().lock_owned().await;
        let mut stored = self.read_assignments(tables).await?;
        if stored
            .tables
            .iter()
            .any(|t| stored.view.has_newer_schema(t))
        {
            self.parts.metadata.refresh().await?;
            stored = self.read_assignments(tables).await?;
        }

        let term = self.current_term();
        let change = run_blocking(move || complete(stored)).await?;
        if self.current_term() != term {
            // Another leader may have changed the rows meanwhile.
            return Err(self.not_leader_error());
        }
        Ok((change, lock))
    }

    /// Runs `change` to its end, even if the caller is cancelled, because the next one must see it.
    async fn finish_change<T: Send + 'static>(
        &self,
        lock: OwnedMutexGuard<()>,
        change: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let task = self.runtime().spawn(async move {
            let _lock = lock;
            change.await
        });
        task.await.unwrap_or_else(|_| {
            Err(Error::OutcomeUnknown {
                shard: self.shard(),
                reason: "the group stopped before responding".to_owned(),
            })
        })
    }

    /// Returns the current rows of `tables`. The shard then rejects every write whose schema lacks
    /// their since columns.
    async fn read_assignments(
        self: &Arc<Replica>,
        tables: &ChangedTables,
    ) -> Result<StoredAssignments> {
        let tables = self.tables_with_since_columns(tables);
        let fences = self.store().schema_fences();
        let missed: Vec<(TableId, u32)> = tables
            .iter()
            .filter(|table| fences.min_version(table.id) < table.min_version)
            .map(|table| (table.id, table.min_version))
            .collect();
        for entry in Entry::schema_fences(&missed) {
            self.propose(entry).await?;
        }

        let view = self.read().await?;
        let now = (self.parts.clock)();
        Ok(StoredAssignments { view, tables, now })
    }

    fn tables_with_since_columns(&self, tables: &ChangedTables) -> Vec<Arc<TableSchema>> {
        let catalog = self.parts.metadata.catalog();
        let known = tables.keys().filter_map(|id| catalog.table(*id));
        let tables = known.filter(|(_, table)| !table.since_columns().is_empty());
        tables.map(|(_, table)| table.clone()).collect()
    }

    pub(super) fn current_term(&self) -> u64 {
        self.raft().metrics().borrow_watched().current_term
    }
}
