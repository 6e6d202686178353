//! One database of a backup: its definitions, and the manifests of its rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::policy::split_policy;
use model::{DatabaseId, DatabaseSchema, Expiry, TableId, TableSchema, Timestamp};
use serde::{Deserialize, Serialize};
use storage::manifest::Manifest;

use super::erasures::LaterErasures;
use super::index::BackupIndex;
use crate::state::ClusterState;
use crate::state::restores::RestoreSource;
use crate::state::tasks::TaskKind;
use crate::{ClusterVersion, Error, Result};

/// Everything except the rows that a running cluster needs to restore a database.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestorePlan {
    /// The name of the new database.
    pub name: Arc<str>,
    /// The part of the backup.
    pub source: RestoreSource,
    /// The definitions as the backup has them, without dropped objects, in order of id.
    pub policies: Vec<DatabaseSchema>,
    /// The retention cutoffs of the tables whose views have frozen buckets, and of those views.
    pub cutoffs: BTreeMap<TableId, Timestamp>,
    /// The cluster version that the definitions need.
    pub(crate) version: ClusterVersion,
    /// The id of the cluster that was backed up.
    pub(crate) cluster: u128,
    /// The ids of the clusters from which that one descends through whole restores.
    pub(crate) ancestors: BTreeSet<u128>,
    /// The request ids of that cluster's latest erasures in the backup, and the id of the last one.
    pub(crate) erasure_requests: BTreeSet<u128>,
    pub(crate) last_erasure: u64,
    /// The id of the last erasure that the manifests have got for this database, or 0.
    pub(crate) applied_erasure: u64,
}

/// The objects of one kind that belong to a database, and that its restore does not copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeftBehind {
    /// The kind, in the plural.
    pub kind: &'static str,
    /// Their names. There is at least one.
    pub names: Vec<Arc<str>>,
}

/// One database of a backup.
#[derive(Debug)]
pub struct DatabaseBackup {
    /// Its definitions.
    pub plan: RestorePlan,
    /// The manifest of each shard, with only the plan's data files and with all known erasures.
    pub manifests: Vec<Manifest>,
    /// The erasures after the backup.
    pub later_erasures: LaterErasures,
    /// The objects that are not restored.
    pub left_behind: Vec<LeftBehind>,
}

impl BackupIndex {
    /// Selects `source` for a restore as the database `name`. `newest` is the latest backup of the
    /// same cluster, if that is another one.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidRequest`] if the backup lacks the database or a table.
    pub fn into_database(
        mut self,
        source: RestoreSource,
        name: &str,
        newest: Option<BackupIndex>,
    ) -> Result<DatabaseBackup> {
        let erasures = self.metadata.erasures.clone();
        self.metadata.raise_version(ClusterVersion::DEFAULTS);
        // The tokens stay behind, but the copy has the columns that an upgrade gives its original.
        self.metadata.add_since_columns();
        let later_erasures = self.add_later_erasures(newest);

        let state = &self.metadata;
        let mut policies = select_definitions(state, &source)?;
        let mut left_behind = list_left_behind(state, &policies);
        if !source.tables.is_empty() {
            let views = policies
                .iter_mut()
                .map(|p| std::mem::take(&mut p.plain_views));
            left_behind.push(LeftBehind {
                kind: "plain views",
                names: views.flat_map(BTreeMap::into_keys).collect(),
            });
        }
        left_behind.retain(|objects| !objects.names.is_empty());

        let tables = || policies.iter().flat_map(|policy| policy.tables.values());
        let views = tables().flat_map(|table| table.views.iter().map(|view| view.id));
        let ids: BTreeSet<TableId> = tables().map(|table| table.id).chain(views).collect();
        let policy_ids: BTreeSet<DatabaseId> = policies.iter().map(|policy| policy.id).collect();
        let pending = Vec::from_iter(state.erasures.pending().filter(|job| {
            let mut targets = job.request.targets.iter();
            targets.any(|target| policy_ids.contains(&target.database))
        }));

        let mut manifests = Vec::new();
        for shard in self.shards {
            let mut manifest = shard.manifest;
            let files = &mut manifest.files;
            files.retain(|_, file| ids.contains(&file.table) && !file.is_last_values());
            for job in &pending {
                let predicates = job.request.predicates(shard.shard);
                manifest.append_erasure(job.request.request_id, predicates)?;
            }
            manifests.push(manifest);
        }

        let cutoffs = tables().flat_map(|table| view_cutoffs(table, &manifests));
        let cutoffs = cutoffs.collect();
        let plan = RestorePlan {
            name: name.into(),
            source,
            cutoffs,
            policies,
            version: state.version,
            cluster: state.cluster.unwrap_or_default(),
            ancestors: BTreeSet::clone(&state.ancestors),
            erasure_requests: erasures.all().map(|job| job.request.request_id).collect(),
            last_erasure: erasures.last_id(),
            applied_erasure: pending.last().map_or(0, |job| job.id),
        };
        Ok(DatabaseBackup {
            plan,
            manifests,
            later_erasures,
            left_behind,
        })
    }
}

/// Returns the policies of `source` with its tables, and without dropped objects.
fn select_definitions(state: &ClusterState, source: &RestoreSource) -> Result<Vec<DatabaseSchema>> {
    let RestoreSource {
        backup, database, ..
    } = source;
    let stored = state.catalog.databases.values();
    let stored = stored.filter(|policy| *policy.base_name() == **database);
    let mut policies = Vec::from_iter(stored.map(|policy| DatabaseSchema::clone(policy)));
    if policies.is_empty() {
        return Err(Error::InvalidRequest(format!(
            "database '{database}' not found in backup {backup}: check --db, which takes no \
             retention policy, or choose an earlier backup with --backup"
        )));
    }
    policies.sort_by_key(|policy| policy.id);

    for name in &source.tables {
        if !policies
            .iter()
            .any(|p| p.tables.contains_key(name.as_str()))
        {
            return Err(Error::InvalidRequest(format!(
                "table '{name}' not found in database '{database}' of backup {backup}: check \
                 --table, or choose an earlier backup with --backup; a materialized view comes with \
                 its table"
            )));
        }
    }

    let is_selected = |name: &str| source.tables.is_empty() || source.tables.contains(name);
    for policy in &mut policies {
        policy.hidden_tables.clear();
        policy.view_names.clear();
        policy.tables.retain(|name, _| is_selected(name));
        for table in policy.tables.values_mut() {
            Arc::make_mut(table).views.retain(|view| !view.is_hidden);
        }
    }
    Ok(policies)
}

/// Returns the credentials, tasks and replications of `policies`, by kind.
fn list_left_behind(state: &ClusterState, policies: &[DatabaseSchema]) -> Vec<LeftBehind> {
    let is_named = |name: &str| {
        let database = split_policy(name).0;
        policies.iter().any(|policy| policy.base_name() == database)
    };
    let is_own = |id: DatabaseId| policies.iter().any(|policy| policy.id == id);
    let tasks = |kind| -> Vec<Arc<str>> {
        let all = state.tasks.values();
        let own = all.filter(|task| task.kind == kind && is_own(task.database));
        own.map(|task| task.name.clone()).collect()
    };

    let tokens = state.tokens.values();
    let tokens = tokens.filter(|token| token.database.as_deref().is_some_and(is_named));
    let issuers = state.issuers.by_name.values();
    let issuers = issuers.filter(|issuer| is_named(&issuer.database));
    let replications = state.replications.values();
    let replications = replications.filter(|replication| is_own(replication.database));
    let lists = [
        ("tokens", tokens.map(|token| token.name.clone()).collect()),
        ("issuers", issuers.map(|i| i.name.clone()).collect()),
        ("alerts", tasks(TaskKind::Alert)),
        ("continuous queries", tasks(TaskKind::ContinuousQuery)),
        (
            "replications",
            replications.map(|r| r.name.clone()).collect(),
        ),
    ];
    Vec::from(lists.map(|(kind, names)| LeftBehind { kind, names }))
}

/// Returns the cutoffs of `table` and of its views, if any of their buckets is frozen. From the table's
/// cutoff on, every shard shows its rows and has frozen nothing.
fn view_cutoffs(table: &TableSchema, manifests: &[Manifest]) -> BTreeMap<TableId, Timestamp> {
    let mut cutoffs = BTreeMap::new();
    let mut advance = |id, time: Timestamp| {
        if time.0 > i64::MIN {
            let cutoff = cutoffs.entry(id).or_insert(time);
            *cutoff = time.max(*cutoff);
        }
    };
    for manifest in manifests {
        let expiries = &manifest.cutoffs;
        for view in &table.views {
            let frozen_before = manifest.views.get(view.id).map(|p| p.frozen_before);
            let own = expiries.get(table.database, Some(view.id));
            advance(
                table.id,
                expiries.of(table.database, table.id).hidden_before,
            );
            advance(table.id, Timestamp(frozen_before.unwrap_or(i64::MIN)));
            advance(view.id, own.unwrap_or(Expiry::NONE).hidden_before);
        }
    }

    if !cutoffs.contains_key(&table.id) {
        cutoffs.clear();
    }
    cutoffs
}
