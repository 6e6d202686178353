//! The schema stage of a direct write: creates the database, and adds and alters columns.

use std::collections::BTreeSet;
use std::sync::Arc;

use cluster::{AuditEvent, Identity, ShardMap};
use model::DatabaseSchema;
use model::policy::{DEFAULT_POLICY_ALIAS, FIRST_POLICY, is_default_database, split_policy};

use super::parse::DirectWrite;
use super::request::{WriteRequest, WriteSummary};
use super::service::Ingest;
use super::target::WriteTarget;
use crate::error::Error;
use crate::rows::ParsedBody;

/// Maximum number of attempts to add columns. The request fails if concurrent changes to the same
/// tables outlast them.
const MAX_SCHEMA_UPDATE_ATTEMPTS: usize = 6;

impl Ingest {
    /// Parses the body and commits any new tables and columns. Afterwards `target` has the schema
    /// that the batches refer to.
    pub(super) async fn parse_and_update_schema(
        self: &Arc<Self>,
        write: &mut DirectWrite<'_>,
        target: &mut WriteTarget,
        map: &Arc<ShardMap>,
    ) -> Result<ParsedBody, Error> {
        // The target's own name changes with the default policy of its database.
        let name = write.request.database;
        let was_full = self.cluster.metadata().has_full_schema();
        let mut parsed = self.parse(write, target.database(), map).await?;
        if parsed.has_schema_rejections || refuse_ambiguous_schema(&parsed).is_err() {
            // Clients drop rejected lines, so first check whether the conflicting table or database
            // has been dropped on another node.
            Box::pin(self.cluster.metadata().refresh()).await?;
            let latest = self.get_or_create_database(write.request).await?;

            let before = SchemaState {
                database: target.database(),
                is_catalog_full: was_full,
            };
            let after = SchemaState {
                database: &latest,
                is_catalog_full: self.cluster.metadata().has_full_schema(),
            };
            let may_be_allowed = parsed.erased_rows > 0 && self.has_outdated_erasures(write);
            if may_be_allowed || may_accept_after_refresh(before, after) {
                target.set_database(latest);
                // Free the batches, because the next parse releases their reservation.
                parsed.batches = Vec::new();
                parsed = self.parse(write, target.database(), map).await?;
            }
        }

        // A sender that cannot react is warned only by the parse before the table is created.
        let mut schema_warning = None;
        for _ in 0..MAX_SCHEMA_UPDATE_ATTEMPTS {
            refuse_ambiguous_schema(&parsed)?;
            self.protect_scope_tables(write.request, target.database(), &parsed)?;
            schema_warning = schema_warning.or(parsed.schema_warning.take());
            if !parsed.needs_schema_change() || write.request.refuses(&parsed) {
                return Ok(ParsedBody {
                    schema_warning,
                    ..parsed
                });
            }

            let database = target.database();
            if database.options.policy.is_placeholder && !self.can_auto_create(write.request) {
                target.set_database(self.refresh_and_get_database(name).await?);
                parsed.batches = Vec::new();
                parsed = self.parse(write, target.database(), map).await?;
                continue;
            }

            // Changes that cannot be made are rejected line by line in the next parse, when the
            // catalog shows the conflict.
            let event = AuditEvent::start(
                write.request.access,
                "EXTEND SCHEMA",
                &changed_tables(name, &parsed),
            );
            let committed =
                match event.finish(Box::pin(self.commit_schema_changes(name, parsed)).await) {
                    Ok(()) => self.cluster.catalog().database(name).cloned(),
                    // The database was dropped in the meantime. Re-create it if allowed, as for writes
                    // to existing columns.
                    Err(cluster::Error::DatabaseNotFound { .. }) => None,
                    Err(error) => return Err(error.into()),
                };

            let latest = match committed {
                Some(database) => database,
                None => {
                    Box::pin(self.cluster.metadata().refresh()).await?;
                    self.get_or_create_database(write.request).await?
                }
            };
            target.set_database(latest);
            parsed = self.parse(write, target.database(), map).await?;
        }

        Err(Error::SchemaChanging {
            database: target.database().name.to_string(),
        })
    }

    /// Refuses a body that would assign devices to scopes without the permission, or would create the
    /// table of a scope as an ordinary one (docs/design/reasons.md#access).
    fn protect_scope_tables(
        &self,
        request: &WriteRequest<'_>,
        database: &DatabaseSchema,
        parsed: &ParsedBody,
    ) -> Result<(), Error> {
        let tokens = self.cluster.token_service();
        let check = |table: &str| tokens.check_may_assign(request.access, request.database, table);
        for change in &parsed.column_changes {
            check(&change.table)?;
        }
        for (table, _) in &parsed.schema_changes {
            check(table)?;
            if !database.has_name(table) && tokens.is_scope_table(request.database, table) {
                let reason = format!(
                    "table '{table}' not found, and a write cannot create it, because it assigns \
                     devices to tokens: run CREATE ATTRIBUTE TABLE"
                );
                return Err(Error::AmbiguousSchema { reason });
            }
        }

        if request.decoder.has_attribute_rows() {
            let is_written = |id| parsed.batches.iter().any(|part| part.batch.table == id);
            for table in database
                .tables
                .values()
                .filter(|table| is_written(table.id))
            {
                check(&table.name)?;
            }
        }
        Ok(())
    }

    async fn commit_schema_changes(
        &self,
        database: &str,
        parsed: ParsedBody,
    ) -> cluster::Result<()> {
        let catalog = self.cluster.catalog_service();
        catalog.add_columns(database, parsed.schema_changes).await?;
        if !parsed.column_changes.is_empty() {
            catalog
                .alter_columns(database, &parsed.column_changes)
                .await?;
        }
        Ok(())
    }

    /// Parses a body for a database that does not exist yet. Returns a summary if nothing would be
    /// stored, in which case the database must not be created.
    pub(super) async fn validate_before_auto_create(
        self: &Arc<Self>,
        write: &mut DirectWrite<'_>,
    ) -> Result<Option<WriteSummary>, Error> {
        let request = write.request;
        if split_policy(request.database).1.is_some() {
            // Another node may just have created or dropped the database of the policy.
            Box::pin(self.cluster.metadata().refresh()).await?;
        }
        self.cluster
            .metadata()
            .ensure_not_restoring(request.database)?;
        if !self.can_auto_create(request) {
            return Ok(None);
        }

        let empty = self.cluster.catalog().draft_database(request.database);

        if self.cluster.metadata().has_full_schema() {
            // A full catalog rejects every line, and the local copy may not reflect that space was
            // freed.
            Box::pin(self.cluster.metadata().refresh()).await?;
        }

        let parsed = self
            .parse(write, &Arc::new(empty), &self.cluster.shard_map())
            .await?;
        if let Err(refusal) = refuse_ambiguous_schema(&parsed) {
            // Another node may have created the database, with another device tag or with the table.
            Box::pin(self.cluster.metadata().refresh()).await?;
            let is_created = self.cluster.catalog().database(request.database).is_some();
            return if is_created { Ok(None) } else { Err(refusal) };
        }

        let is_rejected = parsed.rejected_count > 0
            && (!parsed.needs_schema_change() || request.refuses(&parsed));
        Ok(is_rejected.then(|| WriteSummary::new(write.arrival.at, &parsed)))
    }

    /// Returns the current schema of a database, creating the database if it is missing and
    /// auto-creation applies.
    pub(super) async fn get_or_create_database(
        &self,
        request: &WriteRequest<'_>,
    ) -> Result<Arc<DatabaseSchema>, Error> {
        let name = request.database;
        match self.cluster.catalog().database(name) {
            Some(database) => Ok(database.clone()),
            None if self.can_auto_create(request) => {
                let event = AuditEvent::start(request.access, "CREATE DATABASE", name);
                let catalog = self.cluster.catalog_service();
                event
                    .finish(catalog.create_database(name, None, None).await)
                    .map_err(|error| match error {
                        // The database was dropped again concurrently.
                        cluster::Error::DatabaseNotFound { name } => {
                            Error::SchemaChanging { database: name }
                        }
                        error => error.into(),
                    })
            }
            None => self
                .refresh_and_get_database(name)
                .await
                .map_err(|error| retry_if_listed(request, error)),
        }
    }

    /// Returns whether a write creates the database if it is missing. The default database always
    /// appears to exist for queries, so it must for writes too.
    pub(super) fn can_auto_create(&self, request: &WriteRequest<'_>) -> bool {
        let is_enabled = self.options.auto_create_databases && request.may_create_database;
        (is_enabled || is_default_database(request.database))
            && request.appender().is_none()
            && !self.would_add_policy(request.database)
    }

    /// Returns whether creating `name` would give an existing database a policy other than `autogen`.
    /// Such a policy is probably misspelled, and would keep its rows forever.
    fn would_add_policy(&self, name: &str) -> bool {
        let catalog = self.cluster.catalog();
        let (database, policy) = split_policy(name);
        let policy = match catalog.database(name) {
            // A placeholder has the name of the default policy that was dropped.
            Some(found) => &**found.policy_name(),
            None => policy
                .filter(|policy| *policy != DEFAULT_POLICY_ALIAS)
                .unwrap_or(FIRST_POLICY),
        };
        policy != FIRST_POLICY
            && (catalog.database(database).is_some() || is_default_database(database))
    }

    /// Refreshes the catalog and looks up a database that is missing locally. Another node may have
    /// just created it, and clients drop their points on a "not found" error.
    pub(super) async fn refresh_and_get_database(
        &self,
        name: &str,
    ) -> Result<Arc<DatabaseSchema>, Error> {
        // Box this cold path to keep the write future small.
        Box::pin(self.cluster.metadata().refresh()).await?;
        self.cluster.metadata().ensure_not_restoring(name)?;
        let catalog = self.cluster.catalog();
        let (database, policy) = split_policy(name);
        let policy = match (catalog.database(name), policy) {
            (Some(found), _) if found.options.policy.is_placeholder => found.policy_name(),
            (Some(found), _) => return Ok(found.clone()),
            (None, Some(policy))
                if catalog.database(database).is_some() || self.would_add_policy(name) =>
            {
                policy
            }
            (None, _) => {
                let name = database.to_owned();
                return Err(cluster::Error::DatabaseNotFound { name }.into());
            }
        };
        Err(Error::RetentionPolicyNotFound {
            database: database.to_owned(),
            policy: policy.to_owned(),
        })
    }
}

/// Makes `error` retryable if it says that the database of the sender's issuer is missing.
fn retry_if_listed(request: &WriteRequest<'_>, error: Error) -> Error {
    let Identity::Device(issuer, _) = &request.access.identity else {
        return error;
    };
    let is_listed = match error {
        Error::Cluster(cluster::Error::DatabaseNotFound { .. }) => true,
        Error::RetentionPolicyNotFound { .. } => request.database == &*issuer.database,
        _ => false,
    };
    if !is_listed {
        return error;
    }

    // Telegraf would try to create the database after the words "database not found".
    Error::ListedTableMissing {
        reason: format!(
            "database '{}' of issuer '{}' does not exist: create it and its tables",
            issuer.database, issuer.name
        ),
    }
}

/// Lists the tables of `database` that `parsed` creates or alters.
fn changed_tables(database: &str, parsed: &ParsedBody) -> String {
    let extended = parsed.schema_changes.iter().map(|(table, _)| &**table);
    let altered = parsed.column_changes.iter().map(|change| &*change.table);
    let tables: BTreeSet<&str> = extended.chain(altered).collect();
    let names: Vec<String> = tables
        .iter()
        .map(|table| format!("{database}.{table}"))
        .collect();
    names.join(", ")
}

/// The metadata that decides whether a line is rejected for its schema.
#[derive(Clone, Copy, Debug)]
struct SchemaState<'a> {
    database: &'a Arc<DatabaseSchema>,
    is_catalog_full: bool,
}

/// Returns whether lines that were rejected under `before` might be accepted under `latest`.
fn may_accept_after_refresh(before: SchemaState<'_>, latest: SchemaState<'_>) -> bool {
    !Arc::ptr_eq(before.database, latest.database)
        || (before.is_catalog_full && !latest.is_catalog_full)
}

/// Fails if the body needs an option to create its table, and its sender can add one.
fn refuse_ambiguous_schema(parsed: &ParsedBody) -> Result<(), Error> {
    match &parsed.schema_warning {
        Some(warning) if !warning.is_allowed => Err(Error::AmbiguousSchema {
            reason: warning.line.reason.clone(),
        }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use model::DatabaseId;
    use model::schema::{DEFAULT_DATABASE, DEFAULT_ROUTING_TAG};

    use super::*;

    #[test]
    fn rejected_lines_may_be_accepted_once_the_catalog_has_space() {
        let database = |id| {
            Arc::new(DatabaseSchema::empty(
                DatabaseId(id),
                DEFAULT_DATABASE,
                DEFAULT_ROUTING_TAG,
            ))
        };

        let old = database(1);
        let new = database(2);
        let state = |database, is_catalog_full| SchemaState {
            database,
            is_catalog_full,
        };

        let cases = [
            (state(&old, true), state(&old, false), true),
            (state(&old, true), state(&old, true), false),
            (state(&old, false), state(&old, true), false),
            (state(&old, false), state(&old, false), false),
            (state(&old, true), state(&new, true), true),
        ];
        for (before, latest, may_fit) in cases {
            assert_eq!(
                may_accept_after_refresh(before, latest),
                may_fit,
                "{before:?} {latest:?}"
            );
        }
    }
}
