//! The definitions of replications to other clusters (docs/design/reasons.md#replication). Their
//! progress is in the shards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::schema::{ALERT_HISTORY_TABLE, REPLICATION_STATUS_TABLE, SchemaError, sql_name};
use model::{Catalog, DatabaseId, TableChange, TableSchema, Timestamp};
use serde::{Deserialize, Serialize};
use storage::Entry;
use storage::manifest::ManifestEdit;
use storage::replication::CursorEdit;

use super::ClusterState;
use super::command::CommandResult;

/// Maximum number of replications. Each reads all new rows of its database.
const MAX_REPLICATIONS: usize = 4;

/// The replications by name.
pub(crate) type Replications = BTreeMap<Arc<str>, Arc<Definition>>;

/// A replication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    /// The version of the catalog at its creation.
    pub id: u64,
    /// Its name.
    pub name: Arc<str>,
    /// The retention policy whose rows it sends.
    pub database: DatabaseId,
    /// The name of the target in the setting `remote`.
    pub remote: String,
    /// The database at the target, as `D` or `D/P`.
    pub target_database: String,
    /// The tables that it is limited to.
    pub tables: Option<BTreeSet<Arc<str>>>,
    /// The time for which unsent rows outlive their retention, in nanoseconds.
    pub max_hold_ns: i64,
    /// The time of its creation or last resend.
    pub started_at: Timestamp,
    /// The version of the catalog at that time.
    pub(crate) generation: u64,
    /// The time from which that statement sends the rows that were already stored.
    pub(crate) resend_from: Option<Timestamp>,
    /// The id of the cluster in which that statement ran.
    pub(crate) source_cluster: u128,
    /// The id that the target has reported first since then.
    pub(crate) target_cluster: Option<String>,
    /// The reason why it has stopped, if it has.
    pub(crate) stopped: Option<FailureClass>,
}

impl Definition {
    /// Returns whether it sends the rows of `table`.
    pub fn covers(&self, table: &TableSchema) -> bool {
        let is_data =
            !table.is_attribute_table && table.view_source.is_none() && table.saved.is_none();
        table.database == self.database && is_data && self.selects(&table.name)
    }

    /// The status rows of other sources are passed on, so that a cycle returns them to their source.
    fn selects(&self, name: &str) -> bool {
        let is_listed = self
            .tables
            .as_ref()
            .is_none_or(|names| names.contains(name));
        name == REPLICATION_STATUS_TABLE || (is_listed && name != ALERT_HISTORY_TABLE)
    }

    /// Returns the log entry that creates or restarts its cursor.
    pub(crate) fn track_entry(&self) -> Entry {
        Entry::Manifest(ManifestEdit::Cursor(CursorEdit::Track {
            id: self.id,
            generation: self.generation,
            database: self.database,
            resend_from: self.resend_from,
        }))
    }

    /// Returns the reason why it sends nothing until an operator acts.
    pub(crate) fn stop_reason(&self, cluster: u128, catalog: &Catalog) -> Option<Failure> {
        let mut databases = catalog.databases.values();
        let class = if !databases.any(|database| database.id == self.database) {
            FailureClass::DatabaseDropped
        } else if cluster != self.source_cluster {
            FailureClass::SourceRestored
        } else {
            self.stopped?
        };

        let name = sql_name(&self.name);
        let drop = format!("run DROP REPLICATION {name}");
        let resend = format!("run ALTER REPLICATION {name} RESEND FROM 'DATE'");
        let message = match class {
            FailureClass::DatabaseDropped => format!(
                "its database was dropped, and a new one of that name is not replicated; run UNDROP \
                 DATABASE, or {drop}"
            ),
            FailureClass::SourceRestored => format!(
                "this cluster was restored from a backup, and could overwrite newer values at the \
                 target; {resend}, or {drop}"
            ),
            FailureClass::Cycle => format!(
                "its own rows have come back from the target; {drop}, or drop the replication that \
                 returns them and {resend}"
            ),
            _ => format!(
                "the target was restored or replaced, and may lack rows; {resend} with the first \
                 day that it lacks, or {drop}"
            ),
        };
        Some(Failure { class, message })
    }
}

/// The kind of a [`Failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FailureClass {
    /// The target lacks a table or column that the token may not create.
    Schema,
    /// The target does not accept the token.
    Unauthorized,
    /// A node lacks the remote or its token.
    Configuration,
    /// The target has refused a request as a whole.
    Refused,
    /// The target has reported a transient error.
    Unavailable,
    /// There was no response.
    Unreachable,
    /// A shard has no leader or cannot be read.
    Source,
    /// This cluster was restored from a backup.
    SourceRestored,
    /// The target has another cluster id than before.
    TargetReplaced,
    /// The replication has read its own status row.
    Cycle,
    /// The replicated database was dropped.
    DatabaseDropped,
}

impl FailureClass {
    /// Returns the name in `system.replications`.
    pub fn name(self) -> &'static str {
        match self {
            FailureClass::Schema => "schema",
            FailureClass::Unauthorized => "unauthorized",
            FailureClass::Configuration => "configuration",
            FailureClass::Refused => "refused",
            FailureClass::Unavailable => "unavailable",
            FailureClass::Unreachable => "unreachable",
            FailureClass::Source => "source",
            FailureClass::SourceRestored => "source_restored",
            FailureClass::TargetReplaced => "target_replaced",
            FailureClass::Cycle => "cycle",
            FailureClass::DatabaseDropped => "database_dropped",
        }
    }
}

/// The reason why rows are not being sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// Its kind.
    pub class: FailureClass,
    /// The cause and the remedy. It quotes no row.
    pub message: String,
}

impl Failure {
    /// Creates a failure.
    pub fn new(class: FailureClass, message: impl Into<String>) -> Failure {
        let message = message.into();
        Failure { class, message }
    }
}

/// A change to the replications. One that names a generation is ignored after a later resend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReplicationCommand {
    /// Creates a replication, and gives it its id and generation.
    Create(Box<Definition>, u128),
    /// Starts a new generation, which accepts the present clusters at both ends.
    Resend {
        id: u64,
        from: Timestamp,
        now: Timestamp,
    },
    /// Records the id of the target, and stops the replication if it has changed.
    ObserveTarget { generation: u64, target: String },
    /// Stops a replication that has read its own status row.
    StopCycle { generation: u64 },
    /// Removes a replication. Succeeds if it does not exist.
    Drop { id: u64 },
}

impl ClusterState {
    pub(super) fn apply_replication(&mut self, command: &ReplicationCommand) -> CommandResult {
        match *command {
            ReplicationCommand::Create(ref definition, request_id) => {
                return self.apply_once(request_id, |state| state.create_replication(definition));
            }
            ReplicationCommand::Resend { id, from, now } => {
                let generation = self.next_replication_generation();
                let cluster = self.cluster.unwrap_or_default();
                let Some(definition) = self.replication_mut(|found| found.id == id) else {
                    return CommandResult::PreconditionFailed;
                };
                definition.generation = generation;
                definition.started_at = now;
                definition.resend_from = Some(from);
                definition.source_cluster = cluster;
                definition.target_cluster = None;
                definition.stopped = None;
            }
            ReplicationCommand::ObserveTarget {
                generation,
                ref target,
            } => {
                if let Some(found) = self.replication_mut(|found| found.generation == generation)
                    && found.target_cluster.get_or_insert(target.clone()) != target
                {
                    found.stopped = Some(FailureClass::TargetReplaced);
                }
            }
            ReplicationCommand::StopCycle { generation } => {
                if let Some(found) = self.replication_mut(|found| found.generation == generation) {
                    found.stopped = Some(FailureClass::Cycle);
                }
            }
            ReplicationCommand::Drop { id } => {
                self.next_replication_generation();
                Arc::make_mut(&mut self.replications).retain(|_, found| found.id != id);
            }
        }
        CommandResult::Done
    }

    fn create_replication(&mut self, definition: &Definition) -> CommandResult {
        let refusal = if self.replications.contains_key(&definition.name) {
            Some("it already exists; drop it first, or choose another name".to_owned())
        } else if self.replications.len() >= MAX_REPLICATIONS {
            Some(format!(
                "the cluster has {MAX_REPLICATIONS} (limit max_replications, fixed); drop one that \
                 system.replications lists"
            ))
        } else {
            None
        };
        if let Some(reason) = refusal {
            return CommandResult::InvalidReplication(reason);
        }

        let generation = self.next_replication_generation();
        let definition = Definition {
            id: generation,
            generation,
            source_cluster: self.cluster.unwrap_or_default(),
            ..definition.clone()
        };
        Arc::make_mut(&mut self.replications).insert(definition.name.clone(), Arc::new(definition));
        CommandResult::Done
    }

    /// Gives the catalog a new version, which makes shard leaders look for missed changes.
    fn next_replication_generation(&mut self) -> u64 {
        self.catalog_mut().version
    }

    fn replication_mut(
        &mut self,
        is_wanted: impl Fn(&Definition) -> bool,
    ) -> Option<&mut Definition> {
        let mut all = Arc::make_mut(&mut self.replications).values_mut();
        all.find(|found| is_wanted(found)).map(Arc::make_mut)
    }

    /// Returns the log entries that give a shard with `cursors` exactly those of the replications.
    pub(crate) fn missed_cursor_edits(
        &self,
        cursors: &storage::replication::Cursors,
    ) -> Vec<Entry> {
        let is_tracked = |found: &Definition| {
            let cursor = cursors.get(found.id);
            cursor.is_some_and(|cursor| cursor.generation >= found.generation)
        };
        let missed = self
            .replications
            .values()
            .filter(|found| !is_tracked(found));

        // A cursor may be newer than this copy of the metadata.
        let is_dropped = |id: &u64| {
            *id <= self.catalog.version && self.replications.values().all(|found| found.id != *id)
        };
        let dropped = cursors.iter().map(|(id, _)| id).filter(is_dropped);
        let untrack = |id| Entry::Manifest(ManifestEdit::Cursor(CursorEdit::Untrack { id }));
        missed
            .map(|found| found.track_entry())
            .chain(dropped.map(untrack))
            .collect()
    }

    /// Refuses a new name for a replicated table or column, because the target would keep the
    /// earlier rows under the old one. No table may get a replicated name either.
    pub(super) fn check_replications_allow(
        &self,
        table: &TableSchema,
        change: &TableChange,
    ) -> Result<(), SchemaError> {
        let is_affected = |found: &&Arc<Definition>| match change {
            TableChange::RenameColumn(..) => found.covers(table),
            TableChange::Rename(name) if *name != table.name => {
                let mut renamed = table.clone();
                renamed.name = name.clone();
                found.covers(table) || found.covers(&renamed)
            }
            _ => false,
        };
        let Some(found) = self.replications.values().find(is_affected) else {
            return Ok(());
        };

        Err(SchemaError::CannotAlter {
            table: table.name.clone(),
            reason: format!(
                "the replication '{}' does not carry a new name to its target; run DROP REPLICATION \
                 {}, rename at both sites, and create it again",
                found.name,
                sql_name(&found.name)
            ),
        })
    }
}
