//! The restores of single databases that have not ended (docs/design/reasons.md#backups).
//!
//! Such a database is hidden, like a dropped one: shards and erasures know it, and no name leads to
//! it. Its name is reserved. It has no entry in `system.dropped`, and a drop purges it at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::policy::{policy_database, split_policy};
use model::schema::{MAX_SCHEMA_BYTES, SchemaError, sql_name};
use model::text::shell_word;
use model::{
    DatabaseId, DatabaseSchema, Expiry, PlainView, SinceColumn, TableId, TableSchema, Timestamp,
};
use serde::{Deserialize, Serialize};

use super::ClusterState;
use super::command::{CommandResult, OVERHEAD_BYTES};
use super::schema::table_size;
use crate::{Error, Result};

/// The running and the interrupted restores, by the id of their default policy.
pub(crate) type Restores = BTreeMap<DatabaseId, RestoreJob>;

/// The part of a backup that is restored. A run continues only one with the same source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSource {
    /// The id of the backup.
    pub backup: String,
    /// The name of the database in it.
    pub database: Arc<str>,
    /// The names of the selected tables, or none for all.
    pub tables: BTreeSet<String>,
}

/// A place in the order in which a restore copies rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RestorePosition {
    /// The id that a table or materialized view has in the backup.
    pub table: TableId,
    /// A time in it.
    pub time: Timestamp,
}

/// A table or materialized view that a restore has created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CopiedTable {
    pub(crate) id: TableId,
    /// The ids that its policy, and the table or the table of the view, have in the backup.
    pub(crate) original: (DatabaseId, TableId),
}

/// One restore and its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoreJob {
    /// The name of the new database.
    pub(crate) name: Arc<str>,
    pub(crate) source: RestoreSource,
    /// The last of this cluster's erasures that the backup reflects.
    pub(crate) known_erasure: u64,
    /// The last erasure of the backup's cluster that the client removes from the rows.
    pub(crate) applied_erasure: u64,
    /// The new policies, by their ids in the backup.
    policies: Arc<BTreeMap<DatabaseId, DatabaseId>>,
    /// The new tables and materialized views, by their ids in the backup.
    pub(crate) tables: Arc<BTreeMap<TableId, CopiedTable>>,
    /// The tables get these at the end. Until then, leaders store the times of resales as they arrive.
    since_columns: Arc<BTreeMap<TableId, Vec<SinceColumn>>>,
    /// All rows up to this position are stored.
    pub(crate) copied_through: Option<RestorePosition>,
}

/// A step of a restore. Repeating one has no effect. Schemas have the ids of the backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RestoreCommand {
    /// Reserves `name`, and creates the hidden `policies`, which are empty.
    Begin {
        name: Arc<str>,
        source: RestoreSource,
        known_erasure: u64,
        applied_erasure: u64,
        policies: Vec<DatabaseSchema>,
    },
    /// Creates tables with their materialized views.
    AddTables {
        id: DatabaseId,
        tables: Vec<Arc<TableSchema>>,
    },
    /// Creates plain views in one policy.
    AddPlainViews {
        id: DatabaseId,
        policy: DatabaseId,
        views: Vec<Arc<PlainView>>,
    },
    /// Gives tables their retention cutoffs, before which their views are frozen.
    SetCutoffs {
        id: DatabaseId,
        cutoffs: BTreeMap<TableId, Timestamp>,
    },
    /// Records that the rows up to a position are stored.
    Advance {
        id: DatabaseId,
        through: RestorePosition,
    },
    /// Makes the database visible.
    Finish { id: DatabaseId },
    /// Purges the database.
    Abort { id: DatabaseId },
}

impl RestoreCommand {
    /// Returns the approximate encoded size in bytes.
    pub(super) fn estimated_size(&self) -> usize {
        /// The options and the names of a policy.
        const POLICY_BYTES: usize = 1_024;
        match self {
            RestoreCommand::Begin {
                source, policies, ..
            } => {
                let names = source.tables.iter().map(String::len);
                policies.len() * POLICY_BYTES + names.sum::<usize>()
            }
            RestoreCommand::AddTables { tables, .. } => tables.iter().map(|t| table_size(t)).sum(),
            RestoreCommand::AddPlainViews { views, .. } => views.iter().map(|v| v.size()).sum(),
            RestoreCommand::SetCutoffs { cutoffs, .. } => cutoffs.len() * OVERHEAD_BYTES,
            RestoreCommand::Advance { .. }
            | RestoreCommand::Finish { .. }
            | RestoreCommand::Abort { .. } => 0,
        }
    }
}

/// Returns the error for a request to the database of `name` while it is being restored.
pub(super) fn restoring_error(name: &str) -> Error {
    let database = split_policy(name).0;
    Error::Unavailable(format!(
        "database \"{database}\" is being restored: retry when that has ended; if it was \
         interrupted, run 'alluvium restore' again, or DROP DATABASE {}",
        sql_name(database)
    ))
}

/// The reason why a step fails after a drop, or after another run has finished.
pub(crate) const NOT_RUNNING: &str = "it was dropped, or another run has ended its restore";

impl ClusterState {
    /// Returns the restore that has reserved the database of `name`, which is `D` or `D/P`.
    pub(crate) fn restore_of(&self, name: &str) -> Option<(DatabaseId, &RestoreJob)> {
        let database = split_policy(name).0;
        let mut jobs = self.restores.iter();
        jobs.find_map(|(id, job)| (*job.name == *database).then_some((*id, job)))
    }

    /// Fails with [`Error::Unavailable`] if the database of `name` is being restored.
    pub(crate) fn ensure_not_restoring(&self, name: &str) -> Result<()> {
        match self.restore_of(name) {
            Some(_) => Err(restoring_error(name)),
            None => Ok(()),
        }
    }

    /// Returns whether `policy` belongs to a database that is being restored.
    pub(crate) fn is_restoring(&self, policy: DatabaseId) -> bool {
        let default = self.catalog.hidden_with.get(&policy).unwrap_or(&policy);
        self.restores.contains_key(default)
    }

    /// Returns whether `policy` was restored into this cluster while it ran. No drop in it is older
    /// than the pause of its retention.
    pub(super) fn is_restored_here(&self, policy: DatabaseId) -> bool {
        let policy = self.catalog.stored_database(policy);
        let originals = policy.and_then(|policy| policy.options.originals.as_ref());
        originals.is_some_and(|originals| Some(originals.restored_in) == self.cluster)
    }

    pub(super) fn apply_restore(&mut self, command: &RestoreCommand) -> CommandResult {
        match command {
            RestoreCommand::Begin {
                name,
                source,
                known_erasure,
                applied_erasure,
                policies,
            } => {
                let job = RestoreJob {
                    name: name.clone(),
                    source: source.clone(),
                    known_erasure: *known_erasure,
                    applied_erasure: *applied_erasure,
                    policies: Arc::default(),
                    tables: Arc::default(),
                    since_columns: Arc::default(),
                    copied_through: None,
                };
                self.begin_restore(job, policies)
            }
            RestoreCommand::AddTables { id, tables } => {
                self.update_job(*id, |state, job| state.copy_tables(job, tables))
            }
            RestoreCommand::AddPlainViews { id, policy, views } => {
                self.update_job(*id, |state, job| match job.policies.get(policy) {
                    Some(policy) => state.copy_plain_views(*policy, views),
                    None => CommandResult::DatabaseNotFound,
                })
            }
            RestoreCommand::SetCutoffs { id, cutoffs } => {
                self.update_job(*id, |state, job| state.copy_cutoffs(job, cutoffs))
            }
            RestoreCommand::Advance { id, through } => self.update_job(*id, |_, job| {
                job.copied_through = job.copied_through.max(Some(*through));
                CommandResult::Done
            }),
            RestoreCommand::Finish { id } => self.finish_restore(*id),
            RestoreCommand::Abort { id } => self.abort_restore(*id),
        }
    }

    fn update_job(
        &mut self,
        id: DatabaseId,
        update: impl FnOnce(&mut ClusterState, &mut RestoreJob) -> CommandResult,
    ) -> CommandResult {
        let Some(mut job) = Arc::make_mut(&mut self.restores).remove(&id) else {
            return CommandResult::InvalidRestore(NOT_RUNNING.to_owned());
        };
        let result = update(self, &mut job);
        Arc::make_mut(&mut self.restores).insert(id, job);
        result
    }

    /// Exactly one of `policies` is the default.
    fn begin_restore(&mut self, mut job: RestoreJob, policies: &[DatabaseSchema]) -> CommandResult {
        if let Some((_, earlier)) = self.restore_of(&job.name) {
            return if earlier.source == job.source {
                CommandResult::Done
            } else {
                CommandResult::InvalidRestore(describe_other_source(earlier))
            };
        }
        if self.catalog.databases.contains_key(&job.name) {
            let reason = "it exists; choose another name, or drop it first".to_owned();
            return CommandResult::InvalidRestore(reason);
        }
        if let Some(refusal) = self.refuse_name(&job.name, policies.len()) {
            return refusal;
        }
        let Some(position) = policies.iter().position(DatabaseSchema::is_default_policy) else {
            return CommandResult::DatabaseNotFound;
        };

        let default = DatabaseId(self.next_database + position as u32);
        for original in policies {
            let id = DatabaseId(self.next_database);
            self.next_database += 1;
            let mut policy = DatabaseSchema::empty(id, &job.name, &original.routing_tag);
            policy.retention_ns = original.retention_ns;
            policy.options = original.options.clone();

            let catalog = self.catalog_mut();
            if id != default {
                policy.name = policy_database(&job.name, original.policy_name()).into();
                catalog.hidden_with.insert(id, default);
            }
            catalog.hidden_databases.insert(id, Arc::new(policy));
            Arc::make_mut(&mut self.paused_retention).insert(id);
            Arc::make_mut(&mut job.policies).insert(original.id, id);
        }
        Arc::make_mut(&mut self.restores).insert(default, job);
        CommandResult::Done
    }

    /// Returns the reason why a restored database with this number of `policies` cannot be `name`.
    fn refuse_name(&self, name: &str, policies: usize) -> Option<CommandResult> {
        let is_named = |database: &str| split_policy(database).0 == name;
        let scoped = self.tokens.values().filter(|token| token.scope.is_some());
        let tokens = scoped
            .filter(|token| token.database.as_deref().is_some_and(is_named))
            .map(|token| ("token", &token.name));
        let issuers = self.issuers.by_name.values();
        let issuers = issuers
            .filter(|issuer| is_named(&issuer.database))
            .map(|issuer| ("issuer", &issuer.name));

        if let Some((kind, holder)) = tokens.chain(issuers).next() {
            return Some(CommandResult::InvalidRestore(format!(
                "{kind} '{holder}' names it, and would read by the backup's old assignments of \
                 devices; choose another name, or first run alluvium {kind} revoke {}",
                shell_word(holder)
            )));
        }
        self.check_room_for(policies)
            .err()
            .map(CommandResult::Schema)
    }

    fn allocate_table_id(&mut self) -> TableId {
        self.next_table += 1;
        let next_table = self.next_table;
        self.catalog_mut().next_table = next_table;
        TableId(next_table - 1)
    }

    /// Copies `tables` by value, so that their columns and states keep the ids that rows refer to.
    fn copy_tables(&mut self, job: &mut RestoreJob, tables: &[Arc<TableSchema>]) -> CommandResult {
        for table in tables {
            let Some(&policy) = job.policies.get(&table.database) else {
                return CommandResult::DatabaseNotFound;
            };
            if job.tables.contains_key(&table.id) {
                continue;
            }
            if self.has_full_schema() {
                return full_schema();
            }

            let original = (table.database, table.id);
            let mut copy = TableSchema::clone(table);
            copy.database = policy;
            let views = copy.views.iter_mut();
            let view_ids = views.map(|view| &mut Arc::make_mut(view).id);
            for old in std::iter::once(&mut copy.id).chain(view_ids) {
                let id = self.allocate_table_id();
                Arc::make_mut(&mut job.tables).insert(*old, CopiedTable { id, original });
                *old = id;
            }
            let since_columns = copy.replace_since_columns(Vec::new());
            if !since_columns.is_empty() {
                Arc::make_mut(&mut job.since_columns).insert(copy.id, since_columns);
            }

            self.schema_bytes += table_size(&copy);
            let policy = self.stored_database_mut(policy);
            let view_names = copy.visible_views().map(|v| v.definition.name.clone());
            policy.view_names.extend(view_names);
            policy.tables.insert(copy.name.clone(), Arc::new(copy));
        }
        CommandResult::Done
    }

    fn copy_plain_views(&mut self, policy: DatabaseId, views: &[Arc<PlainView>]) -> CommandResult {
        for view in views {
            if self.stored_database_mut(policy).has_name(&view.name) {
                continue;
            }
            if self.has_full_schema() {
                return full_schema();
            }

            let copy = PlainView {
                id: self.allocate_table_id(),
                ..PlainView::clone(view)
            };
            self.schema_bytes += copy.size();
            let views = &mut self.stored_database_mut(policy).plain_views;
            views.insert(copy.name.clone(), Arc::new(copy));
        }
        CommandResult::Done
    }

    fn copy_cutoffs(
        &mut self,
        job: &RestoreJob,
        cutoffs: &BTreeMap<TableId, Timestamp>,
    ) -> CommandResult {
        for (table, &cutoff) in cutoffs {
            let Some(copy) = job.tables.get(table) else {
                return CommandResult::TableNotFound;
            };
            let policy = job.policies[&copy.original.0];
            Arc::make_mut(&mut self.expiries).advance(policy, Some(copy.id), Expiry::at(cutoff));
            Arc::make_mut(&mut self.write_cutoffs).advance(policy, Some(copy.id), cutoff);
        }
        // Leaders look for missed changes whenever the catalog has a new version.
        self.catalog_mut();
        CommandResult::Done
    }

    fn finish_restore(&mut self, id: DatabaseId) -> CommandResult {
        let Some(job) = self.restores.get(&id).cloned() else {
            // The response to an earlier attempt may have been lost.
            let is_visible = self.catalog.databases.values().any(|d| d.id == id);
            return if is_visible {
                CommandResult::Done
            } else {
                CommandResult::InvalidRestore(NOT_RUNNING.to_owned())
            };
        };
        if let Some(refusal) = self.refuse_name(&job.name, job.policies.len()) {
            return refusal;
        }

        for &policy in job.policies.values() {
            for table in self.stored_database_mut(policy).tables.values_mut() {
                let table = Arc::make_mut(table);
                if let Some(since_columns) = job.since_columns.get(&table.id) {
                    table.replace_since_columns(since_columns.clone());
                }
                // A delayed request of the restore must not undo a later write.
                table.fence_earlier_versions();
            }

            let schema = self.catalog.stored_database(policy);
            if !schema.is_some_and(|schema| self.can_expire(schema)) {
                Arc::make_mut(&mut self.paused_retention).remove(&policy);
            }
        }
        Arc::make_mut(&mut self.restores).remove(&id);
        self.show_database(id, job.name);
        CommandResult::Done
    }

    /// Purges the database of the restore `id`, unless that has ended.
    pub(super) fn abort_restore(&mut self, id: DatabaseId) -> CommandResult {
        if Arc::make_mut(&mut self.restores).remove(&id).is_none() {
            return CommandResult::Done;
        }
        CommandResult::Dropped {
            id: None,
            tables: self.purge_hidden(id, None),
        }
    }

    /// Lets every restore copy all its rows again, because the shards may lack some.
    pub(super) fn rewind_restores(&mut self) {
        for job in Arc::make_mut(&mut self.restores).values_mut() {
            job.copied_through = None;
        }
    }

    /// Resumes the retention of the selected policies, except those that are still being restored.
    pub(super) fn resume_retention(
        &mut self,
        is_selected: impl Fn(DatabaseId) -> bool,
    ) -> CommandResult {
        let paused = self.paused_retention.iter().copied();
        let still_paused = paused.filter(|&id| !is_selected(id) || self.is_restoring(id));
        self.paused_retention = Arc::new(still_paused.collect());
        CommandResult::Done
    }
}

fn full_schema() -> CommandResult {
    CommandResult::Schema(SchemaError::SchemaTooLarge {
        limit: MAX_SCHEMA_BYTES,
    })
}

/// Returns the reason for refusing another source than that of `job`, with both remedies.
fn describe_other_source(job: &RestoreJob) -> String {
    let source = &job.source;
    let mut flags = format!(
        "--backup {} --db {}",
        shell_word(&source.backup),
        shell_word(&source.database)
    );
    for table in &source.tables {
        flags += &format!(" --table {}", shell_word(table));
    }
    format!(
        "it holds another restore that has not ended; continue that with {flags}, or run DROP \
         DATABASE {}",
        sql_name(&job.name)
    )
}
