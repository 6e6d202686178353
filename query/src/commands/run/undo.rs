//! Undoes or purges an entry of `system.dropped` (docs/design/reasons.md#retention).

use std::sync::Arc;

use cluster::Cluster;
use model::policy::{covers, split_policy};
use model::{Catalog, DroppedKind, DroppedObject};

use super::CommandContext;
use crate::Result;
use crate::catalog::materialized_view::materialize;
use crate::commands::syntax::undo::{Undrop, UndropTarget};
use crate::error::Error;
use crate::execution::side_effects::Progress;

/// Maximum number of ids that the error for an ambiguous name lists.
const MAX_LISTED_IDS: usize = 5;

/// Appends the way back to the `message` of a statement, if it can be undone.
pub(super) fn with_undo_hint(message: String, dropped: Option<DroppedObject>) -> String {
    let Some(DroppedObject {
        id, kind, window, ..
    }) = dropped
    else {
        return message;
    };
    let rows = if kind.is_retention() {
        "older rows are hidden, and "
    } else {
        ""
    };
    let until = model::Timestamp(window.purge_at.0 - window.purge_at.0.rem_euclid(1_000_000_000));
    format!(
        "{message}; {rows}until {} this can be undone with UNDROP {id}",
        until.to_rfc3339()
    )
}

/// Runs `UNDROP` for a client that administers one database, or all.
pub(super) async fn undrop(context: &CommandContext<'_>, statement: Undrop) -> Result<String> {
    let cluster = context.cluster;
    let database = context.database;
    let only_database = context.options.access.only_database();
    cluster.metadata().refresh().await?;
    let catalog = cluster.catalog();
    let dropped = match &statement.target {
        UndropTarget::Id(id) => find_by_id(&catalog, *id, only_database)?,
        UndropTarget::Database(name) => match split_policy(name) {
            (_, Some(_)) => find_by_name(&catalog, DroppedKind::Policy, name, name)?,
            (_, None) => find_by_name(&catalog, DroppedKind::Database, name, name)?,
        },
        UndropTarget::Table(kind, name) => {
            let database = name.database.as_deref().unwrap_or(database);
            find_by_name(&catalog, *kind, database, &name.table)?
        }
    };

    let new_name = statement.new_name.as_deref();
    if let (None, Some(only), Some(name)) = (dropped.table, only_database, new_name)
        && !dropped.kind.is_retention()
        && !covers(only, name)
    {
        return Err(Error::sql(format!(
            "the token is restricted to database {only} and cannot create {name}: use an admin \
             token for all databases"
        )));
    }

    if dropped.kind.is_change() && new_name.is_none() {
        return Box::pin(context.undo_change(dropped)).await;
    }

    context.side_effects.set(Progress::Started);
    cluster
        .catalog_service()
        .undrop(dropped.id, new_name)
        .await?;
    let (database, name) = dropped.resolve(&catalog).expect("it is listed");
    let advice = resend_advice(cluster, &dropped);
    if dropped.kind.is_retention() {
        materialize(cluster, &database.name, |_, _| true).await;
        return Ok(format!("restored the retention of {name}{advice}"));
    }
    let name = new_name.unwrap_or(name);
    if dropped.kind.is_change() {
        return Ok(format!("restored the saved rows as table {name}{advice}"));
    }
    Ok(format!("restored {} {name}{advice}", dropped.kind.name()))
}

/// Names the replications that may have left out the rows which `dropped` has hidden.
fn resend_advice(cluster: &Cluster, dropped: &DroppedObject) -> String {
    let kind = dropped.kind;
    let has_rows = kind == DroppedKind::Table || kind.is_retention() || kind.is_change();
    let replications = cluster.replication_service().list();
    let affected = replications
        .iter()
        .filter(|found| has_rows && found.database == dropped.database);
    let advice = affected.map(|found| {
        format!(
            "; the remote {} may lack some of these rows: run ALTER REPLICATION {} RESEND FROM 'DATE'",
            found.remote,
            model::schema::sql_name(&found.name)
        )
    });
    advice.collect()
}

/// Runs `PURGE DROPPED` for a client that administers `only_database`, or all databases.
pub(super) async fn purge(
    cluster: &Cluster,
    only_database: Option<&Arc<str>>,
    id: u64,
) -> Result<String> {
    cluster.metadata().refresh().await?;
    let catalog = cluster.catalog();
    let dropped = find_by_id(&catalog, id, only_database)?;
    cluster.catalog_service().purge_dropped(id).await?;

    let (database, name) = dropped.resolve(&catalog).expect("it is listed");
    if dropped.kind.is_retention() {
        materialize(cluster, &database.name, |_, _| true).await;
        return Ok(format!("purged the expired rows of {name}"));
    }
    if dropped.kind.is_change() {
        return Ok(format!("purged the saved rows of {name}"));
    }
    Ok(format!("purged {} {name}", dropped.kind.name()))
}

fn find_by_id(
    catalog: &Catalog,
    id: u64,
    only_database: Option<&Arc<str>>,
) -> Result<DroppedObject> {
    let is_accessible = |dropped: &&DroppedObject| {
        only_database.is_none_or(|only| dropped.is_within(catalog, only))
    };
    let dropped = catalog.dropped.get(&id).filter(is_accessible).copied();
    dropped.ok_or_else(|| not_listed(&format!("id {id}")))
}

/// Returns the only dropped object of this name.
fn find_by_name(
    catalog: &Catalog,
    kind: DroppedKind,
    database: &str,
    name: &str,
) -> Result<DroppedObject> {
    let has_name = |dropped: &&DroppedObject| {
        let names = dropped.resolve(catalog);
        names.is_some_and(|(schema, own)| schema.is_named(database) && &**own == name)
    };
    let of_kind = catalog
        .dropped
        .values()
        .rev()
        .filter(|dropped| dropped.kind == kind);
    let newest_first: Vec<&DroppedObject> = of_kind.filter(has_name).collect();

    let kind = kind.name();
    match newest_first[..] {
        [] if name == database => Err(not_listed(&format!("{kind} {name}"))),
        [] => Err(not_listed(&format!("{kind} {database}.{name}"))),
        [only] => Ok(*only),
        [newest, ..] => {
            let ids: Vec<String> = newest_first
                .iter()
                .take(MAX_LISTED_IDS)
                .map(|d| format!("id {} at {}", d.id, d.window.dropped_at.to_rfc3339()))
                .collect();
            Err(Error::sql(format!(
                "{kind} {name} is ambiguous, because it was dropped {} times ({}; see \
                 system.dropped): for the latest one, run {}",
                newest_first.len(),
                ids.join(", "),
                newest.undo_statement(catalog)
            )))
        }
    }
}

pub(super) fn not_listed(object: &str) -> Error {
    Error::sql(format!(
        "{object} is not in system.dropped, which lists what can be undone: it was never dropped, \
         or its rows were purged and only a backup has them"
    ))
}
