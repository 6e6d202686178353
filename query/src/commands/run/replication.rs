//! The `REPLICATION` statements, and the notices for what a replication does not carry.

use std::sync::Arc;

use cluster::replication::{Definition, NewReplication};
use model::schema::{ALERT_HISTORY_TABLE, sql_name};
use model::{DatabaseSchema, Timestamp};

use super::CommandContext;
use crate::Result;
use crate::commands::syntax::replication::ReplicationStatement;
use crate::error::Error;
use crate::execution::outcome::CommandOutcome;
use crate::execution::side_effects::Progress;

impl CommandContext<'_> {
    /// Runs `statement`, whose permission has been checked.
    pub(super) async fn run_replication(
        &self,
        statement: ReplicationStatement,
    ) -> Result<CommandOutcome> {
        self.ensure_fresh_catalog().await?;
        let service = self.cluster.replication_service();
        let name = statement.replication().to_owned();
        let exists = service.list().iter().any(|found| *found.name == name);

        match statement {
            ReplicationStatement::Create {
                if_not_exists: true,
                ..
            } if exists => Ok(format!("replication {name} already exists").into()),
            ReplicationStatement::Create { new, .. } => self.create_replication(new).await,
            ReplicationStatement::Resend { from, .. } => self.resend(&name, from).await,
            ReplicationStatement::Drop {
                if_exists: true, ..
            } if !exists => Ok(format!("replication {name} does not exist").into()),
            ReplicationStatement::Drop { .. } => {
                self.side_effects.set(Progress::Started);
                service.remove(&name).await?;
                Ok(format!("dropped replication {name}").into())
            }
        }
    }

    async fn create_replication(&self, new: NewReplication) -> Result<CommandOutcome> {
        let known = &self.execution.executor.options.remotes;
        if !known.contains(&new.remote) {
            return Err(Error::sql(format!(
                "unknown remote '{}' (known: {}): start all nodes with --remote NAME=URL",
                new.remote,
                if known.is_empty() {
                    "none".to_owned()
                } else {
                    known.join(", ")
                }
            )));
        }
        let Some(database) = self.query_ctx.catalog.database(&new.database) else {
            return Err(Error::DatabaseNotFound { name: new.database });
        };
        for name in new.tables.iter().flatten() {
            check_is_carried(database, name)?;
        }

        let omitted = self.describe_omissions(database).await;
        self.query_ctx.release();

        self.side_effects.set(Progress::Started);
        let message = format!("created replication {}", new.name);
        self.cluster.maintenance_service().flush(None).await?;
        self.cluster.replication_service().create(new).await?;

        if omitted.is_empty() {
            return Ok(message.into());
        }
        let notice = format!("not carried to the target: {}", omitted.join(", "));
        Ok(CommandOutcome::MessageWithNotice(message, notice))
    }

    /// Names the data of `database` that cannot be derived from its rows.
    async fn describe_omissions(&self, database: &Arc<DatabaseSchema>) -> Vec<String> {
        let attribute_tables = database
            .tables
            .values()
            .filter(|table| table.is_attribute_table);
        let mut omitted: Vec<String> = attribute_tables
            .map(|table| format!("the attribute table {}", sql_name(&table.name)))
            .collect();

        // A view that cannot be read may have such buckets.
        for (source, view) in database.views() {
            if !matches!(self.frozen_period(database, source, view).await, Ok(None)) {
                let name = sql_name(&view.definition.name);
                omitted.push(format!(
                    "the frozen buckets of the materialized view {name}"
                ));
            }
        }
        omitted
    }

    async fn resend(&self, name: &str, from: Timestamp) -> Result<CommandOutcome> {
        self.side_effects.set(Progress::Started);
        self.cluster.maintenance_service().flush(None).await?;
        self.cluster
            .replication_service()
            .resend(name, from)
            .await?;

        Ok(CommandOutcome::MessageWithNotice(
            format!(
                "replication {name} resends the rows from {} on",
                from.to_rfc3339()
            ),
            "a resend restores rows that were deleted or erased only at the target, so those \
             statements must first be repeated at the source"
                .to_owned(),
        ))
    }

    /// Returns the notice for a change of stored rows, if `is_affected` holds for a replication.
    pub(super) fn replication_notice(
        &self,
        is_affected: impl Fn(&Definition) -> bool,
    ) -> Option<String> {
        let targets = self.replication_targets(is_affected)?;
        Some(format!(
            "a replication does not carry this statement: also run it in {targets}"
        ))
    }

    /// Names the targets of the replications for which `is_affected` holds, if there are any.
    pub(super) fn replication_targets(
        &self,
        is_affected: impl Fn(&Definition) -> bool,
    ) -> Option<String> {
        let replications = self.cluster.replication_service().list();
        let affected = replications.iter().filter(|found| is_affected(found));
        let targets: Vec<String> = affected
            .map(|found| {
                format!(
                    "the database {} at the remote {} (replication {})",
                    found.target_database, found.remote, found.name
                )
            })
            .collect();

        (!targets.is_empty()).then(|| targets.join(" and in "))
    }
}

/// Fails unless `name` is a table of `database` that a replication can send.
fn check_is_carried(database: &DatabaseSchema, name: &str) -> Result<()> {
    let kind = match database.tables.get(name) {
        Some(table) if table.is_attribute_table => "an attribute table",
        Some(_) if name == ALERT_HISTORY_TABLE => "the history of this cluster's alerts",
        Some(_) => return Ok(()),
        None if database.has_name(name) => "a view",
        None => return Err(Error::table_not_found(&database.name, name)),
    };
    Err(Error::sql(format!(
        "{} is {kind}, which a replication does not carry: remove it from the option tables",
        sql_name(name)
    )))
}
