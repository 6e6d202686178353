//! The metadata of a `DELETE` or an `UPDATE` that saves its rows (docs/design/reasons.md#deletes).

use std::sync::Arc;

use model::{ColumnId, DroppedObject, Expiries, SavedRows, TableId, TableSchema, Timestamp};
use storage::Entry;

use super::catalog::CatalogService;
use super::dropped::Removal;
use crate::state::command::{Command, CommandResult};
use crate::state::saved_changes::{ChangeCommand, KeyedUpdate};
use crate::{ClusterVersion, Error, Result};

/// The place for the rows of one statement.
#[derive(Clone, Debug)]
pub struct SavedChange {
    /// The entry in the list of dropped objects.
    pub entry: DroppedObject,
    /// The hidden table.
    pub table: Arc<TableSchema>,
}

impl CatalogService {
    /// Checks that all nodes know saved changes.
    ///
    /// # Errors
    ///
    /// [`Error::UpgradeIncomplete`] during an upgrade from release 0.3.
    pub fn ensure_changes_can_be_saved(&self) -> Result<()> {
        let version = self.metadata.version();
        version.ensure_at_least(ClusterVersion::DEFAULTS)
    }

    /// Returns whether the setting `undo_window` allows any change to be undone.
    pub fn has_undo_window(&self) -> bool {
        !self.context.options.undo_window.is_zero()
    }

    /// Creates the empty hidden table for `rows` rows of `source`, and lists it for the undo window.
    /// The arguments are the fields of [`SavedRows`].
    ///
    /// # Errors
    ///
    /// Fails if `source` has been dropped, or there is [no undo window](Self::has_undo_window).
    pub async fn save_change(
        &self,
        source: &TableSchema,
        rows: u64,
        assigned: Vec<ColumnId>,
        request: Option<u64>,
    ) -> Result<SavedChange> {
        let Some(window) = self.undo_window(Removal::AfterUndoWindow).await? else {
            return Err(Error::InvalidRequest("undo_window is 0".to_owned()));
        };
        let saved = SavedRows {
            source: source.id,
            rows,
            assigned,
            request,
            proposal: self.next_request_id() as u64,
        };
        let command = Command::Change(ChangeCommand::Save { saved, window });
        let id = self.commit_change(command, &source.name).await?;

        let change = id.and_then(|id| self.saved_change(id)).ok_or_else(|| {
            Error::Unavailable(
                "the entry for the saved rows was purged at once: run the statement again"
                    .to_owned(),
            )
        })?;
        if let Err(error) = self.propagate_own_cutoffs(&change.table).await {
            self.discard_change(change.entry.id).await?;
            return Err(error);
        }
        Ok(change)
    }

    /// Returns the entry `id` of the list of dropped objects, if it has saved rows.
    pub fn saved_change(&self, id: u64) -> Option<SavedChange> {
        let catalog = self.metadata.catalog();
        let entry = *catalog.dropped.get(&id)?;
        let (_, table) = catalog.table(entry.table.filter(|_| entry.kind.is_change())?)?;
        Some(SavedChange {
            entry,
            table: table.clone(),
        })
    }

    /// Purges the saved rows `id`, without waiting for the shards. Succeeds if they are not listed.
    pub async fn discard_change(&self, id: u64) -> Result<()> {
        let command = Command::Purge {
            id,
            now: self.retention.local_time(),
            request_id: self.next_request_id(),
        };
        match self.commit_change(command, "").await {
            Ok(_) | Err(Error::Schema(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the record of an earlier attempt of `request`, from the local copy of the metadata.
    pub fn keyed_update(&self, request: u64, now: Timestamp) -> Option<KeyedUpdate> {
        let state = self.metadata.state();
        let found = state.keyed_updates.iter().find(|u| u.request == request);
        found.copied().filter(|update| update.is_remembered_at(now))
    }

    /// Records `update` in place of `replaced`. Returns `false` if another attempt came first.
    pub async fn record_update(
        &self,
        update: KeyedUpdate,
        replaced: Option<KeyedUpdate>,
    ) -> Result<bool> {
        let command = Command::Change(ChangeCommand::Record { update, replaced });
        Ok(self.metadata.propose(command).await? == CommandResult::Done)
    }

    /// Commits `command`, and returns the id that it has listed. The rows that it has purged are
    /// dropped in the background, so that a statement does not depend on unrelated shards.
    async fn commit_change(&self, command: Command, table: &str) -> Result<Option<u64>> {
        let (id, purged): (_, Vec<TableId>) = match self.metadata.propose(command).await? {
            CommandResult::Dropped { id, tables } => (id, tables),
            other => return other.into_result("", Some(table)).map(|()| None),
        };
        if !purged.is_empty() {
            let retention = self.retention.clone();
            let dropping = async move { retention.drop_rows(&purged).await };
            self.context.runtime.spawn(dropping);
        }
        Ok(id)
    }

    /// Sends the shards the cutoffs of the new `table`, if those of its database would expire rows
    /// that it retains.
    async fn propagate_own_cutoffs(&self, table: &TableSchema) -> Result<()> {
        let expiries = self.metadata.state().expiries.clone();
        let own = expiries.of(table.database, table.id);
        let is_retained_longer = expiries.get(table.database, None).is_some_and(|inherited| {
            own.hidden_before < inherited.hidden_before
                || own.removed_before < inherited.removed_before
        });
        if !is_retained_longer {
            return Ok(());
        }

        let mut update = Expiries::clone(&expiries);
        update.retain(|database, _| database == table.database);
        self.router.broadcast(&[Entry::Retention(update)]).await
    }
}
