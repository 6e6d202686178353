//! The restore of one database into this cluster (docs/design/reasons.md#backups).
//!
//! The client reads the backup. It begins a run with the definitions, sends the rows and the frozen
//! states, records its progress, and finishes the run. Every request can be repeated.

mod erased;
mod originals;

use std::collections::BTreeSet;
use std::sync::Arc;

use model::schema::{validate_database_name, validate_name};
use model::time::DAY;
use model::{DatabaseId, DatabaseSchema, PointBatch, TableSchema};
use serde::{Deserialize, Serialize};
use storage::Entry;
use storage::manifest::ManifestEdit;
use storage::materialized::ViewSpec;

use self::erased::ErasedSeries;
use self::originals::find_originals;
use super::catalog::CatalogService;
use super::erasure::ErasureService;
use super::rows::RowService;
use crate::backup::RestorePlan;
use crate::metadata::MetadataClient;
use crate::state::ClusterState;
use crate::state::command::{Command, CommandResult, MAX_ENTRY_NAME_BYTES};
use crate::state::restores::{NOT_RUNNING, RestoreCommand, RestoreJob, RestorePosition};
use crate::state::table_size;
use crate::{ClusterVersion, Error, Result};

/// A restore that has begun.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct RestoreRun {
    /// The id by which later requests refer to it.
    pub id: DatabaseId,
    /// The position up to which an interrupted run has stored the rows.
    pub copied_through: Option<RestorePosition>,
    /// Whether the erasures in this cluster's database of the original name reach the copy.
    pub follows_original: bool,
}

/// Restores single databases.
pub struct RestoreService<'a> {
    pub(crate) metadata: &'a Arc<MetadataClient>,
    pub(crate) catalog: &'a CatalogService,
    pub(crate) erasures: &'a ErasureService,
    pub(crate) rows: &'a RowService,
}

impl RestoreService<'_> {
    /// Creates the hidden database of `plan`, or finds that of an interrupted run with the same
    /// source. On return, it accepts rows and states.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidRequest`] if the name is in use, or a scope or an issuer names it.
    pub async fn begin(&self, plan: &RestorePlan) -> Result<RestoreRun> {
        self.metadata.refresh().await?;
        let required = plan.version.max(ClusterVersion::DEFAULTS);
        self.metadata.version().ensure_at_least(required)?;
        validate_plan(plan)?;
        self.abort_if_erasure_is_missed(plan).await?;

        let begin = begin_command(&self.metadata.state(), plan);
        self.commit(begin, &plan.name).await?;
        let run = {
            let state = self.metadata.state();
            let own = state.restore_of(&plan.name);
            let own = own.filter(|(_, job)| job.source == plan.source);
            let (id, job) = own.ok_or_else(not_running)?;
            let copy = state.catalog.stored_database(id).ok_or_else(not_running)?;
            RestoreRun {
                id,
                copied_through: job.copied_through,
                follows_original: copy.is_copy_of(&plan.source.database, |_| false),
            }
        };

        if run.copied_through.is_none() {
            self.copy_definitions(run.id, plan).await?;
            self.freeze_views(run.id, plan).await?;
        }
        Ok(run)
    }

    /// Stores `batches`, which have the backup's ids of tables and views. Leaves out the devices that
    /// this cluster has erased since the backup. Returns the number of stored rows.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidRequest`] if the run `id` has ended, or a batch does not fit its tables.
    pub async fn write(&self, id: DatabaseId, batches: Vec<PointBatch>) -> Result<u64> {
        self.metadata.refresh().await?;
        // The row service applies the erasures after this start, and `state` has the earlier ones.
        let start = self.erasures.start_statement(BTreeSet::new());
        let state = ClusterState::clone(&self.metadata.state());
        let job = state.restores.get(&id).ok_or_else(not_running)?;

        let mut copies = Vec::new();
        for mut batch in batches {
            let found = job.tables.get(&batch.table).and_then(|copied| {
                let (policy, table) = state.catalog.table(copied.id)?;
                Some((copied.original, policy, table))
            });
            let Some((original, policy, table)) = found else {
                let reason = format!("its restore has no table with the id {}", batch.table);
                return Err(refusal(&job.name, &reason));
            };

            (batch.table, batch.schema_version) = (table.id, table.version);
            let erased = ErasedSeries::new(&state, job, policy, table, original);
            copies.extend(erased.remove_from(batch));
        }
        self.rows.write(copies, &start).await
    }

    /// Records that the run `id` has stored all rows up to `through`.
    pub async fn advance(&self, id: DatabaseId, through: RestorePosition) -> Result<()> {
        let name = self.name_of(id).await?;
        self.commit(RestoreCommand::Advance { id, through }, &name)
            .await
    }

    /// Makes the database of the run `id` visible. Returns its policies whose retention is paused.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidRequest`] if a scope or an issuer has come to name it.
    pub async fn finish(&self, id: DatabaseId) -> Result<Vec<Arc<str>>> {
        let name = self.name_of(id).await?;
        self.commit(RestoreCommand::Finish { id }, &name).await?;

        let catalog = self.metadata.catalog();
        let policies = catalog.policies(&name);
        let tables = policies.iter().flat_map(|policy| policy.tables.values());
        let tables = Vec::from_iter(tables);
        self.catalog.fence_old_schemas(tables).await;
        self.metadata.wait_for_propagation().await;

        let mut paused = self.metadata.paused_databases();
        paused.retain(|other| policies.iter().any(|policy| policy.name == *other));
        Ok(paused)
    }

    /// Returns the name of the database of the run `id`, which may have finished.
    pub async fn name_of(&self, id: DatabaseId) -> Result<Arc<str>> {
        self.metadata.refresh().await?;
        let catalog = self.metadata.catalog();
        let database = catalog.stored_database(id).ok_or_else(not_running)?;
        Ok(database.name.clone())
    }

    async fn commit(&self, command: RestoreCommand, name: &str) -> Result<()> {
        let result = self.metadata.propose(Command::Restore(command)).await?;
        result.into_result(name, None)
    }

    /// Purges an interrupted run whose rows may have a device that another cluster has erased since.
    /// An erasure in this cluster has reached those rows.
    async fn abort_if_erasure_is_missed(&self, plan: &RestorePlan) -> Result<()> {
        let outdated = {
            let state = self.metadata.state();
            let is_outdated = |(_, job): &(DatabaseId, &RestoreJob)| {
                job.source == plan.source
                    && job.applied_erasure < plan.applied_erasure
                    && state.cluster != Some(plan.cluster)
            };
            let earlier = state.restore_of(&plan.name).filter(is_outdated);
            earlier.map(|(id, _)| id)
        };

        if let Some(id) = outdated {
            let command = Command::Restore(RestoreCommand::Abort { id });
            if let CommandResult::Dropped { tables, .. } = self.metadata.propose(command).await? {
                self.catalog.retention.drop_rows(&tables).await;
            }
        }
        Ok(())
    }

    async fn copy_definitions(&self, id: DatabaseId, plan: &RestorePlan) -> Result<()> {
        for policy in &plan.policies {
            let tables = split_for_entries(policy.tables.values(), table_size);
            for tables in tables {
                self.commit(RestoreCommand::AddTables { id, tables }, &plan.name)
                    .await?;
            }

            let views = split_for_entries(policy.plain_views.values(), |view| view.size());
            for views in views {
                let policy = policy.id;
                let command = RestoreCommand::AddPlainViews { id, policy, views };
                self.commit(command, &plan.name).await?;
            }
        }
        Ok(())
    }

    /// Freezes the views as in the backup, while they are empty. The hidden rows that one view needs
    /// then give no buckets to another.
    async fn freeze_views(&self, id: DatabaseId, plan: &RestorePlan) -> Result<()> {
        let catalog = self.metadata.catalog();
        let tables = catalog.hidden_policies(id).flat_map(|p| p.tables.values());
        let specs = Vec::from_iter(tables.flat_map(|table| {
            let views = table.views.iter();
            views.map(move |view| ViewSpec::new(table, view))
        }));

        // A view that a shard tracks only after a cutoff lacks the rows of the bucket around it.
        let edits = specs.iter().map(|spec| ManifestEdit::AddView(*spec));
        let entries = Vec::from_iter(edits.map(Entry::Manifest));
        self.catalog.router.broadcast(&entries).await?;
        if plan.cutoffs.is_empty() {
            return Ok(());
        }

        let cutoffs = plan.cutoffs.clone();
        self.commit(RestoreCommand::SetCutoffs { id, cutoffs }, &plan.name)
            .await?;
        self.catalog.retention.propagate().await;
        for spec in specs {
            if self.metadata.hidden_before(spec.database, spec.source).0 > i64::MIN {
                self.rows.freeze(spec.id).await?;
            }
        }
        Ok(())
    }
}

fn refusal(name: &str, reason: &str) -> Error {
    Error::InvalidRequest(format!("cannot restore database '{name}': {reason}"))
}

fn not_running() -> Error {
    Error::InvalidRequest(format!("cannot restore the database: {NOT_RUNNING}"))
}

/// Checks the properties of `plan` on which the metadata and the shards rely.
fn validate_plan(plan: &RestorePlan) -> Result<()> {
    validate_database_name(&plan.name)?;
    if plan.name.contains('/') {
        let reason = "the name is that of a retention policy; choose one without '/'";
        return Err(refusal(&plan.name, reason));
    }

    let policies = &plan.policies;
    let ids = BTreeSet::from_iter(policies.iter().map(|policy| policy.id));
    let names = BTreeSet::from_iter(policies.iter().map(DatabaseSchema::policy_name));
    let defaults = policies.iter().filter(|policy| policy.is_default_policy());
    let mut is_valid =
        defaults.count() == 1 && ids.len() == policies.len() && names.len() == policies.len();

    for policy in policies {
        validate_name("retention policy", policy.policy_name())?;
        for (name, table) in &policy.tables {
            validate_name("table", name)?;
            is_valid &= table.name == *name && table.database == policy.id && is_consistent(table);
        }
    }
    if !is_valid {
        let reason = "its definitions contradict each other; check the backup with --verify";
        return Err(refusal(&plan.name, reason));
    }
    Ok(())
}

/// Returns whether the columns and states of `table` are distinct, and its views have valid buckets.
fn is_consistent(table: &TableSchema) -> bool {
    let columns = table.columns();
    let names = BTreeSet::from_iter(columns.iter().map(|column| &column.name));
    let states = table.views.iter().flat_map(|view| &view.states);
    let ids = columns.iter().map(|column| column.id);
    let ids = Vec::from_iter(ids.chain(states.map(|state| state.id)));

    let mut widths = table.views.iter().map(|view| view.definition.width_ns);
    names.len() == columns.len()
        && BTreeSet::from_iter(&ids).len() == ids.len()
        && widths.all(|width| width > 0 && DAY % width == 0)
}

fn begin_command(state: &ClusterState, plan: &RestorePlan) -> RestoreCommand {
    let originals = Arc::new(find_originals(state, plan));
    let without_objects = |policy: &DatabaseSchema| {
        let mut empty = DatabaseSchema::empty(policy.id, &policy.name, &policy.routing_tag);
        empty.retention_ns = policy.retention_ns;
        empty.options = policy.options.clone();
        empty.options.originals = Some(originals.clone());
        empty
    };
    RestoreCommand::Begin {
        name: plan.name.clone(),
        source: plan.source.clone(),
        known_erasure: last_known_erasure(state, plan),
        applied_erasure: plan.applied_erasure,
        policies: plan.policies.iter().map(without_objects).collect(),
    }
}

/// Returns the id of the last erasure of this cluster that the backup has too. A cluster shares some
/// with the one that it was restored from.
fn last_known_erasure(state: &ClusterState, plan: &RestorePlan) -> u64 {
    let listed = || state.erasures.all();
    let shared = listed().filter(|job| plan.erasure_requests.contains(&job.request.request_id));
    match (shared.last(), listed().next()) {
        (Some(job), _) => job.id,
        // Those of the backup are too old to be listed.
        (None, Some(oldest)) if state.cluster == Some(plan.cluster) => {
            plan.last_erasure.min(oldest.id - 1)
        }
        (None, _) => 0,
    }
}

/// Divides `objects` into lists that each fit in one entry of the metadata log, or have one object.
fn split_for_entries<'a, T: 'a>(
    objects: impl Iterator<Item = &'a Arc<T>>,
    size: impl Fn(&T) -> usize,
) -> Vec<Vec<Arc<T>>> {
    let mut lists: Vec<Vec<Arc<T>>> = Vec::new();
    let mut bytes = 0;
    for object in objects {
        let added = size(object);
        match lists.last_mut() {
            Some(list) if bytes + added <= MAX_ENTRY_NAME_BYTES => list.push(object.clone()),
            _ => {
                lists.push(vec![object.clone()]);
                bytes = 0;
            }
        }
        bytes += added;
    }
    lists
}
